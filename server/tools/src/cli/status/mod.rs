//! `daymark status`: prints a table of the members, followed by findings. A finding is a problem or a warning, with its
//! cause and remedy. The command works with clusters of Daymark and of etcd.
//!
//! The module `probe` queries one endpoint and returns a `Report`. The module `survey` collects the reports of all
//! members. The modules `certificates`, `space`, `peers` and `consumers` examine the reports and return `Finding`s.
//! This file runs these steps and prints the result.

mod backups;
mod certificates;
mod consumers;
mod finding;
mod handshake;
mod metrics;
mod peers;
pub mod probe;
mod space;
pub mod survey;

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use daymark_client::bookmark::Bookmark;
use indicatif::BinaryBytes;
use serde_json::{Value, json};

use super::connection::ConnectionArgs;
use super::output::{self, paragraph};
use crate::backup::BackupsFlags;
use crate::client_flags::duration;
pub use finding::listing;
use finding::{Finding, Severity, count};
use probe::{Failure, Report};
use survey::{Member, Survey};

/// The pause before the members are queried again if the first answers show a lag or slow watchers. Both are often over
/// in a moment.
const SECOND_LOOK: Duration = Duration::from_secs(1);

#[derive(Args)]
pub struct StatusArgs {
    /// A consumer lags if an event of its bookmark has waited for this long.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    max_lag_time: Duration,
    /// With --backups: they are stale if they hold nothing of this long.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1h", requires = "backups")]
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
            let (mut survey, mut earlier) = (Survey::take(connection, connection.endpoints()).await, None);
            let may_pass =
                |report: &Report| report.slow_watchers() > 0 || survey.lag(report) > Some(peers::LAG_ENTRIES_MAX);
            if survey.answers().any(|(_, report)| may_pass(report)) {
                tokio::time::sleep(SECOND_LOOK).await;
                earlier = Some(std::mem::replace(&mut survey, Survey::take(connection, connection.endpoints()).await));
            }
            let (mut findings, bookmarks) =
                tokio::join!(certificates::findings(connection, &survey), consumers::bookmarks(connection, &survey));
            // Causes come before their effects.
            let has_expired = findings.iter().any(|finding| finding.severity == Severity::Problem);
            findings.extend(space::findings(&survey));
            findings.extend(peers::findings(&survey, has_expired));
            findings.extend(consumers::findings(&survey, earlier.as_ref(), &bookmarks, self.max_lag_time));
            if let Some(newest) = &newest_backup {
                findings.extend(backups::findings(connection, &survey, newest, self.max_backup_age).await);
            }
            let backup = newest_backup.iter().flatten().next();
            findings.sort_by_key(|finding| finding.severity);
            let healthy = findings.iter().all(|finding| finding.severity != Severity::Problem);
            let json = json!({
                "healthy": healthy,
                "cluster_id": survey.cluster_id.map(|id| format!("{id:x}")),
                "leader": survey.leader().map(|(member, _)| member.name()),
                "members": survey.members.iter().map(|member| member_json(&survey, member)).collect::<Vec<_>>(),
                "bookmarks": bookmarks.iter().map(bookmark_json).collect::<Vec<_>>(),
                "backup": backup.map(backups::json),
                "findings": findings,
            });
            let text = overview(&survey, &bookmarks)
                + &backup.map(backups::text).unwrap_or_default()
                + &findings_text(&findings);
            self.connection.write_out.print(&text, &json)?;
            Ok(output::exit_code(healthy))
        })
    }
}

fn role(member: &Member) -> &'static str {
    match member.answer() {
        _ if member.listed.is_learner => "learner",
        Some(report) if report.is_leader() => "leader",
        Some(report) if report.has_leader() => "follower",
        _ => "voter",
    }
}

/// The state of a member in a word or two.
fn state(survey: &Survey, member: &Member) -> &'static str {
    let Some(report) = &member.report else {
        return match survey.runs(member) {
            false if !member.has_served => "not joined",
            false if !survey.has_leader() || survey.leader().is_some() => "missing",
            _ => "not asked",
        };
    };
    match report.failure {
        Some(Failure::Down(_)) => "down",
        Some(Failure::Silent) => "no answer",
        Some(Failure::Waiting) => "waiting",
        Some(Failure::ExpiredCertificate) => "certificate expired",
        Some(Failure::Tls(_)) => "TLS fails",
        _ if !report.has_leader() => "no leader",
        _ if space::is_disk_full(report) => "disk full",
        _ if report.has_alarm("") => "alarm",
        _ => "ok",
    }
}

fn overview(survey: &Survey, bookmarks: &[Bookmark]) -> String {
    if survey.members.is_empty() {
        return "No member answers.\n".into();
    }
    let header = ["NAME", "ENDPOINT", "ROLE", "STATE", "VERSION", "REVISION", "LAG", "SIZE", "DISK FREE"];
    let mut rows = vec![header.map(String::from)];
    for member in &survey.members {
        let cell = |of: &dyn Fn(&Report) -> Option<String>| member.report.as_ref().and_then(of).unwrap_or("-".into());
        let size = |report: &Report| {
            let quota = report.quota_bytes().map(|quota| format!(" of {}", BinaryBytes(quota)));
            Some(format!("{}{}", BinaryBytes(report.size_bytes()?), quota.unwrap_or_default()))
        };
        rows.push([
            member.name(),
            cell(&|report| Some(report.endpoint.clone())),
            role(member).into(),
            state(survey, member).into(),
            cell(&Report::version),
            cell(&|report| Some(report.revision()?.to_string())),
            cell(&|report| Some(survey.lag(report)?.to_string())),
            cell(&size),
            cell(&|report| Some(BinaryBytes(report.free_bytes()?).to_string())),
        ]);
    }
    let id = survey.cluster_id.map(|id| format!(" {id:x}")).unwrap_or_default();
    let members = count(survey.members.len() as u64, "member");
    let mut text = format!("Cluster{id}: {members}, quorum {}\n\n{}", survey.quorum(), output::table(&rows));
    let revisions = |bookmark: &Bookmark| bookmark.lag.unwrap_or_default().revisions as u64;
    if let Some(last) = bookmarks.iter().max_by_key(|bookmark| revisions(bookmark)) {
        let behind = match revisions(last) {
            0 => String::new(),
            lag => format!("; \"{}\" is furthest behind, by {}", last.name, count(lag, "revision")),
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
        "role": role(member),
        "state": state(survey, member),
        "version": answer.and_then(Report::version),
        "revision": answer.and_then(Report::revision),
        "lag_entries": answer.and_then(|report| survey.lag(report)),
        "size_bytes": answer.and_then(Report::size_bytes),
        "quota_bytes": answer.and_then(Report::quota_bytes),
        "disk_free_bytes": answer.and_then(Report::free_bytes),
    })
}

fn bookmark_json(bookmark: &Bookmark) -> Value {
    let lag = bookmark.lag.unwrap_or_default();
    json!({ "name": bookmark.name, "lag_revisions": lag.revisions, "lag_bytes": lag.bytes, "lag_seconds": lag.seconds })
}
