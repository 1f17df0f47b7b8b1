//! The part of `daymark status` that looks for problems with storage: a disk that is full or nearly full, data at or
//! near its quota, the alarm CORRUPT, and other errors in a member's status. This module makes no calls itself. It
//! evaluates a [`Survey`], which holds each member's status and metrics.

use indicatif::BinaryBytes;

use super::finding::Finding;
use super::finding::Severity::{Problem, Warning};
use super::probe::Report;
use super::survey::Survey;

/// Less free disk space than this causes a warning. Writes may soon be refused then, because a member reserves up to
/// this much for its own work.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Data that fills at least this percentage of the quota causes a warning.
const QUOTA_PERCENT_MAX: u64 = 80;
const SHRINK: &str = "Run `daymark compact`, then `daymark defrag --cluster`";
const SHRINK_MORE: &str = "If that frees too little, delete keys first, or raise --quota-backend-bytes on all members.";

/// Returns the findings about disks, the quota, alarms and errors. Only members that have answered are checked.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    let mut findings: Vec<_> = survey.answers().filter_map(|(member, report)| disk(&member.name(), report)).collect();
    findings.extend(quota(survey));
    if survey.answers().any(|(_, report)| report.has_alarm("CORRUPT")) {
        findings.push(Problem.of(
            "corrupt",
            "The alarm CORRUPT is active. The cluster refuses reads and writes.".into(),
            "The data of a member differs from that of the others. `daymark alarm list` names the member.",
            "Stop that member and run `daymark alarm disarm`. Then remove the member, delete its data directory and \
             add it again.",
        ));
    }
    let is_explained =
        |error: &&String| ["alarm:", "no leader", "the disk is"].iter().any(|known| error.contains(known));
    for (member, report) in survey.answers() {
        for error in report.status.iter().flat_map(|status| &status.errors).filter(|error| !is_explained(error)) {
            let summary = format!("{} reports an error.", member.name());
            findings.push(Problem.of("member-error", summary, error, "See the log of that member."));
        }
    }
    findings
}

/// Whether the member that gave `report` refuses writes for lack of disk space.
pub fn is_disk_full(report: &Report) -> bool {
    report.metrics.value("daymark_disk_writes_refused") == Some(1.0)
        || report.status.iter().flat_map(|status| &status.errors).any(|error| error.contains("the disk is"))
}

fn disk(name: &str, report: &Report) -> Option<Finding> {
    let free =
        report.free_bytes().map(|bytes| format!("Its data directory has {} of free space. ", BinaryBytes(bytes)));
    let free = free.unwrap_or_default();
    let remedy = format!("Delete other files on the volume of {name}, or enlarge that volume.");
    if is_disk_full(report) {
        return Some(Problem.of(
            "disk-full",
            format!("The disk of {name} is full. {name} refuses writes."),
            format!("{free}The member needs that much to merge its files, so it answers writes with `database space exceeded`."),
            format!("{remedy} If the data is large, `daymark compact` deletes its history. Writes resume without a restart."),
        ));
    }
    let (summary, cause) =
        (format!("The disk of {name} is nearly full."), format!("{free}It will soon refuse writes."));
    (report.free_bytes()? < FREE_BYTES_MIN).then(|| Warning.of("disk-low", summary, cause, remedy))
}

fn quota(survey: &Survey) -> Option<Finding> {
    let sizes =
        survey.answers().filter_map(|(member, report)| Some((member, report.size_bytes()?, report.quota_bytes()?)));
    let fullest =
        sizes.map(|(member, size, quota)| (size * 100 / quota, member, size, quota)).max_by_key(|size| size.0);
    let figures = fullest.map(|(_, member, size, quota)| {
        format!(
            "{} has {} of data, and --quota-backend-bytes allows {}.",
            member.name(),
            BinaryBytes(size),
            BinaryBytes(quota)
        )
    });
    if survey.answers().any(|(_, report)| report.has_alarm("NOSPACE")) {
        return Some(Problem.of(
            "quota-reached",
            "The data has reached its quota. The cluster refuses writes.".into(),
            format!("The alarm NOSPACE is active until it is disarmed. {}", figures.unwrap_or_default()).trim_end(),
            format!("{SHRINK}, then `daymark alarm disarm`. {SHRINK_MORE}"),
        ));
    }
    let (percent, ..) = fullest.filter(|(percent, ..)| *percent >= QUOTA_PERCENT_MAX)?;
    let cause = format!("{} At the quota the cluster refuses writes.", figures?);
    Some(Warning.of(
        "quota-near",
        format!("The data fills {percent} % of its quota."),
        cause,
        format!("{SHRINK}. {SHRINK_MORE}"),
    ))
}
