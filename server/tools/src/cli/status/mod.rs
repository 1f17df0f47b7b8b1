//! `daymark status`: prints a table of the members, followed by findings. A finding is a problem or a warning, with its
//! cause and remedy. The command works with clusters of Daymark and of etcd.
//!
//! The module `probe` queries one endpoint and returns a `Report`. The module `survey` collects the reports of all
//! members. The rules in `daymark_diagnostics::health` examine the reports and return `Finding`s. The modules
//! `certificates`, `consumers`, `tenants` and `backups` fetch what the reports lack. This file runs these steps and
//! prints the result.

mod backups;
mod certificates;
mod consumers;
mod handshake;
mod probe;
pub mod survey;
mod tenants;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use daymark_client::bookmark::Bookmark;
use daymark_core::machine::unix_secs;
use daymark_core::text;
use daymark_diagnostics::health::finding::{Finding, Severity, count, size};
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::{Member, Survey};
use daymark_diagnostics::health::tenants::Totals;
use daymark_diagnostics::health::{self, Evidence, peers};
use serde_json::{Value, json};

use super::connection::ConnectionArgs;
use super::output::{self, paragraph};
use crate::backup::BackupsFlags;
use crate::client_flags::duration;

/// The pause before the members are queried again if the first answers show a lag or slow watchers. Both are often over
/// in a moment.
const SECOND_LOOK: Duration = Duration::from_secs(1);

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
            let may_pass =
                |report: &Report| report.slow_watchers() > 0 || survey.lag(report) > Some(peers::LAG_ENTRIES_MAX);
            if survey.answers().any(|(_, report)| may_pass(report)) {
                tokio::time::sleep(SECOND_LOOK).await;
                earlier = Some(std::mem::replace(&mut survey, survey::take(connection, connection.endpoints()).await));
            }
            certificates::look_at_peers(connection, &mut survey).await;
            let bookmarks = consumers::bookmarks(connection, &survey).await;
            let (lag_time, now_secs) = (self.max_lag_time, unix_secs() as i64);
            let tenants = tenants::list(connection, &survey).await;
            let bookmarks_of_tenants =
                &consumers::of_tenants(connection, &survey, tenants.as_deref().unwrap_or_default()).await;
            let (earlier, tenants) = (earlier.as_ref(), tenants.as_deref());
            let totals = Totals::known(&survey, tenants, now_secs);
            let evidence = Evidence {
                survey: &survey,
                earlier,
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
            findings.extend(tenants::of_selected(connection, &survey).await);
            let backup = newest_backup.iter().flatten().next();
            findings.sort_by_key(|finding| finding.severity);
            let healthy = findings.iter().all(|finding| finding.severity != Severity::Problem);
            let json = json!({
                "healthy": healthy,
                "cluster_id": survey.cluster_id.map(|id| format!("{id:x}")),
                "leader": survey.leader().map(|(member, _)| member.name()),
                "members": survey.members.iter().map(|member| member_json(&survey, member)).collect::<Vec<_>>(),
                "bookmarks": bookmarks.iter().map(bookmark_json).collect::<Vec<_>>(),
                "tenants": tenants::json(totals, tenants),
                "backup": backup.map(backups::json),
                "findings": findings.iter().map(Finding::to_json).collect::<Vec<_>>(),
            });
            let text = overview(&survey, &bookmarks)
                + &tenants::text(totals, tenants)
                + &backup.map(backups::text).unwrap_or_default()
                + &findings_text(&findings);
            self.connection.write_out.print(&text, &json)?;
            Ok(output::exit_code(healthy))
        })
    }
}

fn overview(survey: &Survey, bookmarks: &[Bookmark]) -> String {
    if survey.members.is_empty() {
        return "No member answers.\n".into();
    }
    let header = ["NAME", "ENDPOINT", "ROLE", "STATE", "VERSION", "REVISION", "LAG", "SIZE", "DISK FREE"];
    let mut rows = vec![header.map(String::from)];
    for member in &survey.members {
        let cell =
            |of: &dyn Fn(&Report) -> Option<String>| member.report.as_ref().and_then(of).map_or("-".into(), text::name);
        let data = |report: &Report| {
            let quota = report.quota_bytes().map(|quota| format!(" of {}", size(quota)));
            Some(format!("{}{}", size(report.size_bytes()?), quota.unwrap_or_default()))
        };
        rows.push([
            member.label(),
            cell(&|report| Some(report.endpoint.clone())),
            survey.role(member).into(),
            survey.state(member).into(),
            cell(&Report::version),
            cell(&|report| Some(report.revision()?.to_string())),
            cell(&|report| Some(survey.lag(report)?.to_string())),
            cell(&data),
            cell(&|report| Some(size(report.free_bytes()?))),
        ]);
    }
    let id = survey.cluster_id.map(|id| format!(" {id:x}")).unwrap_or_default();
    let members = count(survey.members.len() as u64, "member");
    let mut text = format!("Cluster{id}: {members}, quorum {}\n\n{}", survey.quorum(), output::table(&rows));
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

fn member_json(survey: &Survey, member: &Member) -> Value {
    let answer = member.answer();
    json!({
        "name": member.name(),
        "id": format!("{:x}", member.listed.id),
        "endpoint": member.report.as_ref().map(|report| &report.endpoint),
        "role": survey.role(member),
        "state": survey.state(member),
        "version": answer.and_then(Report::version),
        "revision": answer.and_then(Report::revision),
        "lag_entries": answer.and_then(|report| survey.lag(report)),
        "lag_seconds": answer.and_then(Report::replica_lag_secs),
        "size_bytes": answer.and_then(Report::size_bytes),
        "quota_bytes": answer.and_then(Report::quota_bytes),
        "disk_free_bytes": answer.and_then(Report::free_bytes),
    })
}

fn bookmark_json(bookmark: &Bookmark) -> Value {
    let lag = bookmark.lag.unwrap_or_default();
    json!({ "name": bookmark.name, "lag_revisions": lag.revisions, "lag_bytes": lag.bytes, "lag_seconds": lag.seconds })
}
