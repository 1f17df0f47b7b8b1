//! The part of the health rules that looks for problems with storage: a disk that is full or nearly full, data at or
//! near its quota, the alarm CORRUPT, and other errors in a member's status. This module makes no calls itself. It
//! evaluates a [`Survey`], which holds each member's status and metrics.

use daymark_core::error::Error;
use daymark_core::messages::is_disk_error;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, size};
use super::remedies;
use super::report::Report;
use super::stopped::Stop;
use super::survey::Survey;

/// A disk is nearly full if its free space is less than this many times its reserve, at which writes are refused.
pub const FREE_RESERVES_MIN: u64 = 2;
/// The reserve of a member that does not report one.
pub const RESERVE_BYTES_ASSUMED: u64 = 512 << 20;
/// Data that fills at least this percentage of the quota causes a warning.
pub const QUOTA_PERCENT_MAX: u64 = 80;

/// Returns the findings about disks, the quota, alarms and errors. Only members that have answered are checked.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    let disks =
        survey.answers().filter_map(|(member, report)| Some(disk(&member.label(), report)?.about(member.listed.id)));
    let mut findings: Vec<_> = disks.collect();
    findings.extend(quota(survey));
    findings
        .extend(survey.answers().filter_map(|(_, report)| Stop::of_report(report)).max().map(|it| it.finding(None)));
    let is_explained = |error: &&String| {
        error.contains(" alarm:")
            || error.starts_with(&*Error::Moved.text())
            || Error::of_text(error) == Some(Error::NoLeader)
            || is_disk_error(error)
    };
    for (member, report) in survey.answers() {
        for error in report.status.iter().flat_map(|status| &status.errors).filter(|error| !is_explained(error)) {
            let summary = format!("{} reports an error.", member.label());
            findings.push(
                Problem.of("member-error", summary, error, "See the log of that member.").about(member.listed.id),
            );
        }
    }
    findings
}

fn disk(name: &str, report: &Report) -> Option<Finding> {
    let free = report.free_bytes().map(|bytes| format!("Its data directory has {} of free space. ", size(bytes)));
    let free = free.unwrap_or_default();
    if report.is_disk_full() {
        return Some(Problem.of(
            "disk-full",
            format!("The disk of {name} is full. {name} refuses writes."),
            format!("{free}The member needs that much to merge its files, so it answers writes with `database space exceeded`."),
            remedies::disk_full(name),
        ));
    }
    let (summary, cause) =
        (format!("The disk of {name} is nearly full."), format!("{free}It will soon refuse writes."));
    let is_low = report.free_bytes()? / FREE_RESERVES_MIN < report.reserve_bytes().unwrap_or(RESERVE_BYTES_ASSUMED);
    is_low.then(|| Warning.of("disk-low", summary, cause, remedies::disk_low(name)))
}

fn quota(survey: &Survey) -> Option<Finding> {
    let sizes =
        survey.answers().filter_map(|(member, report)| Some((member, report.size_bytes()?, report.quota_bytes()?)));
    let fullest =
        sizes.map(|(member, size, quota)| (size * 100 / quota, member, size, quota)).max_by_key(|size| size.0);
    let figures = fullest.map(|(_, member, bytes, quota)| {
        format!("{} has {} of data, and --quota-backend-bytes allows {}.", member.label(), size(bytes), size(quota))
    });
    if survey.answers().any(|(_, report)| report.has_alarm("NOSPACE")) {
        return Some(Problem.of(
            "quota-reached",
            "The data has reached its quota. The cluster refuses writes.".into(),
            format!("The alarm NOSPACE is active until it is disarmed. {}", figures.unwrap_or_default()).trim_end(),
            remedies::quota_reached(),
        ));
    }
    let (percent, ..) = fullest.filter(|(percent, ..)| *percent >= QUOTA_PERCENT_MAX)?;
    let cause = format!("{} At the quota the cluster refuses writes.", figures?);
    Some(Warning.of("quota-near", format!("The data fills {percent} % of its quota."), cause, remedies::quota_near()))
}
