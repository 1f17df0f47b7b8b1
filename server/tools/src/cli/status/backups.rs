//! The part of `daymark status` that checks the backups of `--backups`: whether their newest state can be restored,
//! how old it is, and whether it belongs to the history of this cluster.

use std::time::Duration;

use daymark_backup::NewestBackup;
use daymark_client::KeyRange;
use daymark_client::history::Verdict;
use daymark_diagnostics::health::finding::Severity::{Problem, Warning};
use daymark_diagnostics::health::finding::{Finding, span};
use daymark_diagnostics::health::remedies::RUN_BACKUP;
use daymark_diagnostics::health::survey::Survey;
use serde_json::{Value, json};

use crate::cli::connection::Connection;

/// Returns what is wrong with `newest`, the state that a restore would give.
pub async fn findings(
    connection: &Connection,
    survey: &Survey,
    newest: &anyhow::Result<NewestBackup>,
    age_max: Duration,
) -> Vec<Finding> {
    let newest = match newest {
        Ok(newest) => newest,
        Err(error) => {
            let summary = "The newest state cannot be restored from the backups.".to_owned();
            return vec![Problem.of("no-backup", summary, format!("{error:#}."), RUN_BACKUP)];
        }
    };
    let mut findings = Vec::new();
    match newest.age {
        Some(age) if age <= age_max => {}
        Some(age) => {
            let summary = format!("The backups hold nothing of the last {}.", span(age.as_secs()));
            findings.push(Problem.of("backup-stale", summary, format!("They end at {}.", newest.time), RUN_BACKUP));
        }
        None => {
            let (summary, cause) = ("The age of the backups is unknown.", format!("They are dated {}.", newest.time));
            let remedy = "Correct the clock of this machine, or of the one that runs the backup.";
            findings.push(Problem.of("backup-stale", summary.to_owned(), cause, remedy));
        }
    }
    let verdict = async {
        let fingerprint = newest.fingerprint.as_ref().ok_or("They have no fingerprint of their cluster.")?;
        let (_, report) = survey.leader().ok_or("The cluster has no leader that answers.")?;
        let check = async { connection.client(&report.endpoint)?.history(KeyRange::All).check(fingerprint).await };
        connection.in_time(check).await.map_err(|error| format!("The cluster cannot be read: {error}."))
    };
    let unknown = |cause: String| {
        let summary = "It is unknown whether the backups are of this cluster.".to_owned();
        Warning.of("backup-unchecked", summary, cause, "Ask again as root, after the backup has written its next file.")
    };
    match verdict.await {
        Ok(Verdict::Same | Verdict::Compacted { is_related: true }) => {}
        Ok(Verdict::Compacted { is_related: false }) => {
            findings.push(unknown("The cluster has compacted their last revision.".to_owned()));
        }
        Ok(Verdict::Replaced(how)) => {
            let summary = "A restore would not give the keys of this cluster.".to_owned();
            let cause = format!("The newest series, {}, is of another history: {how}.", newest.series);
            let remedy = format!("If this cluster has lost its data, restore that series. Otherwise: {RUN_BACKUP}");
            findings.push(Problem.of("backup-other-history", summary, cause, remedy));
        }
        Err(cause) => findings.push(unknown(cause)),
    }
    findings
}

/// The line below the table of members.
pub fn text(NewestBackup { series, revision, time, .. }: &NewestBackup) -> String {
    format!("\nThe backups reach revision {revision} of {time}, in series {series}.\n")
}

/// The field `backup` of the JSON form.
pub fn json(NewestBackup { series, revision, time, .. }: &NewestBackup) -> Value {
    json!({ "series": series, "revision": revision, "time": time })
}
