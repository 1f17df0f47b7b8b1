//! The part of the health rules that looks for problems with storage: a disk that is full, slow or hangs, data at or
//! near its quota, the alarm CORRUPT, and other errors in a member's status. This module makes no calls itself. It
//! evaluates a [`Survey`], which holds each member's status.

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, size, span};
use super::remedies;
use super::report::Report;
use super::status_errors::StatusError;
use super::stopped::Stop;
use super::survey::{Member, Survey};

/// A disk is nearly full if its free space is less than this many times its reserve, at which writes are refused.
pub const FREE_RESERVES_MIN: u64 = 2;
/// Data that fills at least this percentage of the quota causes a warning.
pub const QUOTA_PERCENT_MAX: u64 = 80;

/// Syncs of the log that take this long on average are slow.
const SYNC_SECS_MAX: f64 = 0.1;

/// Returns the findings about disks, and errors. Only members that have answered are checked.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    let of_member =
        |(member, report): (&Member, _)| Some(disk(survey, &member.label(), report)?.about(member.listed.id));
    let mut findings: Vec<_> = survey.answers().filter_map(of_member).collect();
    for (member, report) in survey.answers() {
        for error in report.errors() {
            let StatusError::Other(error) = error else { continue };
            let summary = format!("{} reports an error.", member.label());
            findings.push(
                Problem.of("member-error", summary, error, "See the log of that member.").about(member.listed.id),
            );
        }
    }
    findings
}

/// Returns the findings about the store outside the tenants: its quota and its alarms.
pub fn of_store(survey: &Survey) -> Vec<Finding> {
    let stop = current(survey).filter_map(|(_, report)| Stop::of_report(report)).max();
    stop.map(|stop| stop.finding(survey, None)).into_iter().chain(quota(survey)).collect()
}

/// The members that follow the log, if any does. The others may show an alarm that has been disarmed since.
fn current(survey: &Survey) -> impl Iterator<Item = (&Member, &Report)> {
    let follows = |report: &Report| report.has_leader() && !report.does_log_hang() && !report.facts.is_log_full;
    let any_follows = survey.answers().any(|(_, report)| follows(report));
    survey.answers().filter(move |(_, report)| !any_follows || follows(report))
}

/// Returns a warning for each member whose disk is slow. That matters only while calls suffer.
pub fn slow_disks(survey: &Survey) -> Vec<Finding> {
    let of_member = |(member, report): (&Member, &Report)| {
        let secs = Some(report.facts.log_sync_seconds).filter(|secs| *secs >= SYNC_SECS_MAX)?;
        let (name, millis) = (member.label(), (secs * 1000.0) as u64);
        let cause = format!("A sync of its log takes {millis} ms. A write waits for the syncs of a quorum.");
        let remedy = format!("Stop other programs that load the disk of {name}, or give it a faster one.");
        Some(Warning.of("disk-slow", format!("The disk of {name} is slow."), cause, remedy).about(member.listed.id))
    };
    survey.answers().filter_map(of_member).collect()
}

fn disk(survey: &Survey, name: &str, report: &Report) -> Option<Finding> {
    let free =
        report.facts.disk_free_bytes.map(|bytes| format!("Its data directory has {} of free space. ", size(bytes)));
    let free = free.unwrap_or_default();
    let reserve = report.facts.disk_reserve_bytes;
    if report.is_disk_full() {
        // A compaction needs a commit, and gives up the history. It is not worth that for a small store.
        let may_compact = !survey.is_stopped() && !report.facts.is_log_full && report.size_bytes() > Some(reserve / 4);
        let effect = match report.facts.is_log_full {
            true => "It cannot extend its log, so it will stop counting towards the quorum. ".to_owned(),
            false if reserve == 0 => String::new(),
            false => format!("It keeps {} free to merge its files. ", size(reserve)),
        };
        return Some(Problem.of(
            "disk-full",
            format!("The disk of {name} is full. {name} refuses writes."),
            format!("{free}{effect}It answers writes with `database space exceeded`."),
            if may_compact { remedies::disk_full(name) } else { remedies::disk_low(name) },
        ));
    }
    if report.does_log_hang() {
        let time = span(report.facts.log_stalled_seconds as u64);
        let cause = format!("Its log has made no entry durable for {time}, so it does not count towards the quorum.");
        return Some(Problem.of("log-hangs", format!("The disk of {name} hangs."), cause, remedies::log_hangs(name)));
    }
    if report.facts.is_blocked_by_disk {
        let summary = format!("{name} refuses requests because of its disk.");
        let cause = "Its log works, but the disk of its data hangs, or it is still catching up after a hang.";
        return Some(Problem.of("data-hangs", summary, cause, remedies::log_hangs(name)));
    }
    let (summary, cause) =
        (format!("The disk of {name} is nearly full."), format!("{free}It will soon refuse writes."));
    let is_low = report.facts.disk_free_bytes? / FREE_RESERVES_MIN < reserve;
    is_low.then(|| Warning.of("disk-low", summary, cause, remedies::disk_low(name)))
}

fn quota(survey: &Survey) -> Option<Finding> {
    let sizes =
        current(survey).filter_map(|(member, report)| Some((member, report.size_bytes()?, report.quota_bytes()?)));
    let fullest =
        sizes.map(|(member, size, quota)| (size * 100 / quota, member, size, quota)).max_by_key(|size| size.0);
    let figures = fullest.map(|(_, member, bytes, quota)| {
        format!("{} has {} of data, and --quota-backend-bytes allows {}.", member.label(), size(bytes), size(quota))
    });
    if current(survey).any(|(_, report)| report.has_no_space_alarm()) {
        let has_hung_disk = survey.answers().any(|(_, report)| report.does_log_hang());
        return Some(Problem.of(
            "quota-reached",
            "The data has reached its quota. The cluster refuses writes.".into(),
            format!("The alarm NOSPACE is active until it is disarmed. {}", figures.unwrap_or_default()).trim_end(),
            if has_hung_disk { remedies::quota_reached_without_defrag() } else { remedies::quota_reached() },
        ));
    }
    let (percent, ..) = fullest.filter(|(percent, ..)| *percent >= QUOTA_PERCENT_MAX)?;
    let cause = format!("{} At the quota the cluster refuses writes.", figures?);
    Some(Warning.of("quota-near", format!("The data fills {percent} % of its quota."), cause, remedies::quota_near()))
}
