//! The part of the health rules that names the members which have repaired a damaged state. They serve again, but their
//! disks may be failing.

use super::finding::Severity::Warning;
use super::finding::{Finding, span};
use super::survey::Survey;

/// For how long a repair is reported, and counts against [`REPAIRS_MAX`].
pub const REPAIRS_PERIOD_SECS: u64 = 24 * 3600;
/// The most repairs within that period. A disk that needs more has to be replaced.
pub const REPAIRS_MAX: usize = 3;

/// Returns a warning for each member with a recent repair.
pub fn findings(survey: &Survey, now_secs: i64) -> Vec<Finding> {
    let recent = survey.answers().filter_map(|(member, report)| {
        let ago = now_secs.abs_diff(Some(report.facts.last_repair_unix_seconds).filter(|at| *at > 0)? as i64);
        let name = member.label();
        let finding = Warning.of(
            "member-repaired",
            format!("{name} has repaired its damaged database {} ago.", span(ago)),
            format!("It has fetched the data from another member. It does so at most {REPAIRS_MAX} times a day."),
            format!(
                "Check the disk of {name}. Then delete only the folder member/damaged-state in its data directory."
            ),
        );
        (ago < REPAIRS_PERIOD_SECS).then(|| finding.about(member.listed.id))
    });
    recent.collect()
}
