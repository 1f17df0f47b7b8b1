//! `daymark status`: prints a table of the members, followed by findings. A finding is a problem or a warning, with its
//! cause and remedy. The command works with clusters of Daymark and of etcd.
//!
//! `daymark_admin::cluster::survey` collects the reports of all members. The rules in `daymark_diagnostics::health`
//! examine the reports and return `Finding`s. The module `trial` tries a commit and a read, and `certificates`,
//! `consumers`, `tenants` and `backups` fetch what the reports lack. This file runs these steps and prints the result.

mod backups;
mod certificates;
mod consumers;
mod tenants;
mod trial;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use daymark_admin::cluster::{probe, survey};
use daymark_api::daymark::v1::Trouble;
use daymark_client::bookmark::Bookmark;
use daymark_core::machine::unix_secs;
use daymark_core::text;
use daymark_diagnostics::health::finding::{Finding, Severity, count, millis, size};
use daymark_diagnostics::health::report::{Report, Trial};
use daymark_diagnostics::health::survey::{Member, Survey};
use daymark_diagnostics::health::tenants::known_totals;
use daymark_diagnostics::health::{self, Evidence, calls, peers};
use daymark_diagnostics::load::troubles::WINDOW;
use serde_json::{Value, json};

use super::connection::ConnectionArgs;
use super::output::{self, paragraph};
use crate::backup::BackupsFlags;
use crate::client_flags::duration;

/// The pause before the members are queried again if the first answers show a lag or slow watchers. Both are often over
/// in a moment.
const SECOND_LOOK: Duration = Duration::from_secs(1);

const CALLS_UNSEEN: &str =
    "Some calls in this cluster go wrong. Only root of the cluster sees whether those of this tenant are among them.\n";

#[derive(Args)]
pub struct StatusArgs {
    /// A consumer lags if an event of its bookmark has waited for this long.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = health::consumers::LAG_TIME_TEXT)]
    max_lag_time: Duration,
    /// With --backups: they are stale if they hold nothing of this long.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = health::BACKUP_AGE_TEXT)]
    #[arg(requires = "backups")]
    max_backup_age: Duration,
    #[command(flatten)]
    backups: BackupsFlags,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl StatusArgs {
    /// Runs `daymark status`. The exit code is 1 if any finding is a problem, and 0 if there are only warnings or no
    /// findings.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let newest_backup = self.backups.newest();
        self.connection.run(async |connection| {
            // An invalid endpoint or TLS flag is an error of the command, not a finding about the cluster.
            connection.endpoints().iter().try_for_each(|endpoint| connection.dialer(endpoint).map(drop))?;
            let (mut survey, mut earlier) = (survey::take(connection, connection.endpoints()).await, None);
            trial::run(connection, &mut survey).await;
            let may_pass =
                |report: &Report| report.facts.slow_watchers > 0 || survey.lag(report) > Some(peers::LAG_ENTRIES_MAX);
            let has_failed = |report: &Report| report.trial.as_ref().is_some_and(|it| it.commit.is_err());
            let needs_pause = survey.answers().any(|(_, report)| may_pass(report));
            // While a commit was failing, the members may have learned why.
            if needs_pause || survey.answers().any(|(_, report)| has_failed(report)) {
                tokio::time::sleep(if needs_pause { SECOND_LOOK } else { Duration::ZERO }).await;
                let first = std::mem::replace(&mut survey, survey::take(connection, connection.endpoints()).await);
                for member in &mut survey.members {
                    let tried = first.answers().find(|(same, _)| same.listed.id == member.listed.id);
                    member.report.iter_mut().for_each(|report| report.trial = tried.and_then(|it| it.1.trial.clone()));
                }
                earlier = needs_pause.then_some(first);
            }
            trial::watch_logs(connection, &mut survey).await;
            let (top, tenant) = (trial::top(connection, &survey).await, tenants::selected(connection, &survey));
            certificates::look_at_peers(connection, &mut survey).await;
            let bookmarks = consumers::bookmarks(connection, &survey).await;
            let (lag_time, now_secs) = (self.max_lag_time, unix_secs() as i64);
            let tenants = if tenant.is_none() { tenants::list(connection, &survey).await } else { None };
            let bookmarks_of_tenants =
                &consumers::of_tenants(connection, &survey, tenants.as_deref().unwrap_or_default()).await;
            let (earlier, tenants) = (earlier.as_ref(), tenants.as_deref());
            let totals = known_totals(&survey, tenants, now_secs).filter(|_| tenant.is_none());
            let evidence = Evidence {
                survey: &survey,
                earlier,
                top: top.as_ref(),
                tenant,
                bookmarks: &bookmarks,
                tenants,
                bookmarks_of_tenants,
                lag_time,
                now_secs,
            };
            let mut findings = health::findings(&evidence, certificates::of_files(connection, now_secs));
            if let Some(newest) = &newest_backup {
                findings.extend(backups::findings(connection, &survey, newest, self.max_backup_age).await);
            }
            if !survey.is_stopped() {
                let is_explained = findings.iter().any(|it| it.severity == Severity::Problem && is_of_store(it));
                // No remedy works in a tenant that is suspended.
                match tenants::of_selected(connection, &survey).await {
                    Some((finding, true)) => findings.insert(0, finding),
                    Some((finding, false)) if !is_explained => findings.push(finding),
                    _ => {}
                }
            }
            let troubles = calls::troubles(&survey, top.as_ref(), tenant);
            let [failed, refused, limited, slow] = calls::counts(&troubles);
            let sees_calls = tenant.is_none() || !calls::any_go_wrong(&survey) || top.is_some_and(|top| !top.restricted);
            let backup = newest_backup.iter().flatten().next();
            findings.sort_by_key(|finding| finding.severity);
            let healthy = findings.iter().all(|finding| finding.severity != Severity::Problem);
            let json = json!({
                "healthy": healthy,
                "cluster_id": survey.cluster_id.map(|id| format!("{id:x}")),
                "leader": survey.leader().map(|(member, _)| member.name()),
                "tenant": tenant,
                "calls": sees_calls.then(|| json!({ "failed": failed, "refused": refused, "limited": limited, "slow": slow })),
                "members": survey.members.iter().map(|member| member_json(&survey, member, tenant.is_some())).collect::<Vec<_>>(),
                "bookmarks": bookmarks.iter().map(bookmark_json).collect::<Vec<_>>(),
                "tenants": tenants::json(totals, tenants),
                "backup": backup.map(backups::json),
                "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(),
            });
            let text = overview(&survey, tenant, &bookmarks)
                + &results(&survey, &troubles)
                + if sees_calls { "" } else { CALLS_UNSEEN }
                + &tenants::text(totals, tenants)
                + &backup.map(backups::text).unwrap_or_default()
                + &findings_text(&findings);
            self.connection.write_out.print(&text, &json)?;
            Ok(output::exit_code(healthy))
        })
    }
}

/// Whether a finding says why the caller's tenant does not serve.
fn is_of_store(finding: &Finding) -> bool {
    ["tenant-quota-reached", "tenant-corrupt", "moved", "migrated"].contains(&finding.kind)
}

/// The revision, the size and the quota of the caller's store on a member.
fn figures(report: &Report, is_in_tenant: bool) -> [Option<u64>; 3] {
    let of_tenant = Report { status: report.in_tenant.clone(), ..Report::default() };
    let report = if is_in_tenant { &of_tenant } else { report };
    [report.revision(), report.size_bytes(), report.quota_bytes()]
}

/// What has become of the trials, and of the calls of clients.
fn results(survey: &Survey, troubles: &[Trouble]) -> String {
    let trials: Vec<_> = survey.answers().filter_map(|(_, report)| report.trial.as_ref()).collect();
    let slowest = |what: &str, of: fn(&Trial) -> &Result<Duration, String>| {
        let times: Vec<_> = trials.iter().filter_map(|trial| of(trial).clone().ok()).collect();
        match (times.iter().max(), trials.len() - times.len()) {
            (Some(time), 0) => format!("{what} took up to {}", millis(*time)),
            (_, failed) => format!("{what} failed through {failed} of {}", count(trials.len() as u64, "member")),
        }
    };
    let mut text = String::new();
    if !trials.is_empty() {
        text += &format!("\n{}; {}.\n", slowest("A commit", |it| &it.commit), slowest("a read", |it| &it.read));
    }
    if !troubles.is_empty() {
        text += &format!("Clients had {} in the last {} seconds.\n", calls::counts_text(troubles), WINDOW.as_secs());
    }
    text
}

fn overview(survey: &Survey, tenant: Option<&str>, bookmarks: &[Bookmark]) -> String {
    if survey.members.is_empty() {
        return "No member answers.\n".into();
    }
    let header = ["NAME", "ENDPOINT", "ROLE", "STATE", "VERSION", "REVISION", "LAG", "SIZE", "DISK FREE"];
    let mut rows = vec![header.map(String::from)];
    for member in &survey.members {
        let cell =
            |of: &dyn Fn(&Report) -> Option<String>| member.report.as_ref().and_then(of).map_or("-".into(), text::name);
        let data = |report: &Report| {
            let [_, bytes, quota] = figures(report, tenant.is_some());
            Some(size(bytes?) + &quota.map(|quota| format!(" of {}", size(quota))).unwrap_or_default())
        };
        rows.push([
            member.label(),
            cell(&|report| Some(report.endpoint.clone())),
            survey.role(member).into(),
            survey.state(member).into(),
            cell(&Report::version),
            cell(&|report| Some(figures(report, tenant.is_some())[0]?.to_string())),
            cell(&|report| Some(survey.lag(report)?.to_string())),
            cell(&data),
            cell(&|report| Some(size(report.facts.disk_free_bytes?))),
        ]);
    }
    let id = survey.cluster_id.map(|id| format!(" {id:x}")).unwrap_or_default();
    let members = count(survey.members.len() as u64, "member");
    let store =
        tenant.map(|name| format!("; revision and size of the tenant {}", text::name(name))).unwrap_or_default();
    let mut text = format!("Cluster{id}: {members}, quorum {}{store}\n\n{}", survey.quorum(), output::table(&rows));
    let revisions = |bookmark: &Bookmark| bookmark.lag.unwrap_or_default().revisions as u64;
    if let Some(last) = bookmarks.iter().max_by_key(|bookmark| revisions(bookmark)) {
        let behind = match revisions(last) {
            0 => String::new(),
            lag => format!("; \"{}\" is furthest behind, by {}", text::name(&last.name), count(lag, "revision")),
        };
        text += &format!("\n{}{behind}\n", count(bookmarks.len() as u64, "bookmark"));
    }
    text
}

fn findings_text(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "\nNo problems found.\n".into();
    }
    let text = |Finding { severity, summary, cause, remedy, .. }: &Finding| {
        let label = if *severity == Severity::Problem { "PROBLEM: " } else { "Warning: " };
        format!("\n{}{}{}", paragraph(label, summary), paragraph("  Cause: ", cause), paragraph("  Remedy:", remedy))
    };
    findings.iter().map(text).collect()
}

fn member_json(survey: &Survey, member: &Member, is_in_tenant: bool) -> Value {
    let answer = member.answer();
    let [revision, size_bytes, quota_bytes] = answer.map_or([None; 3], |report| figures(report, is_in_tenant));
    let trial = answer.and_then(|report| report.trial.as_ref());
    let result = |result: &Result<Duration, String>| match result {
        Ok(took) => json!({ "seconds": took.as_secs_f64() }),
        Err(why) => json!({ "error": why }),
    };
    json!({
        "name": member.name(),
        "id": format!("{:x}", member.listed.id),
        "endpoint": member.report.as_ref().map(|report| &report.endpoint),
        "role": survey.role(member),
        "state": survey.state(member),
        "version": answer.and_then(Report::version),
        "revision": revision,
        "lag_entries": answer.and_then(|report| survey.lag(report)),
        "lag_seconds": answer.and_then(|report| report.facts.replica_lag_seconds),
        "size_bytes": size_bytes,
        "quota_bytes": quota_bytes,
        "disk_free_bytes": answer.and_then(|report| report.facts.disk_free_bytes),
        "commit": trial.map(|trial| result(&trial.commit)),
        "read": trial.map(|trial| result(&trial.read)),
    })
}

fn bookmark_json(bookmark: &Bookmark) -> Value {
    let lag = bookmark.lag.unwrap_or_default();
    json!({ "name": bookmark.name, "lag_revisions": lag.revisions, "lag_bytes": lag.bytes, "lag_seconds": lag.seconds })
}
