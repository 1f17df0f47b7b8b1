//! The health rule for a member that is short of memory. It only warns, because waiting is how a member stays within its
//! limit. If calls fail meanwhile, the rules about calls report that as a problem.

use daymark_core::metrics::memory::{LIMIT_BYTES, USED_BYTES, WAITING_CALLS, WAITING_SECS};

use super::finding::Severity::Warning;
use super::finding::{Finding, count, size, span};
use super::metrics::Metrics;
use super::remedies;
use super::survey::{Member, Survey};

/// This is a little below the 7/8 at which a member holds back new work.
pub const USED_PERCENT_MAX: u64 = 85;
/// Shorter waits are normal during a burst.
pub const WAITING_SECS_MAX: u64 = 3;

/// Returns at most one finding for each member. Members before 0.6.0 lack the metrics, and get none.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    survey.answers().filter_map(|(member, report)| of_member(member, &report.metrics)).collect()
}

fn of_member(member: &Member, metrics: &Metrics) -> Option<Finding> {
    let (limit, used) = (metrics.value(LIMIT_BYTES)?, metrics.value(USED_BYTES));
    let waiting_secs = metrics.value(WAITING_SECS)? as u64;
    let name = member.label();
    let summary = if waiting_secs >= WAITING_SECS_MAX {
        format!("Calls to {name} have been waiting for memory for {}.", span(waiting_secs))
    } else if used? * 100.0 >= limit * USED_PERCENT_MAX as f64 {
        format!("{name} is close to its memory limit.")
    } else {
        return None;
    };
    let mut cause = match used {
        Some(used) => format!("It uses {} of {}.", size(used as u64), size(limit as u64)),
        None => format!("Its limit is {}.", size(limit as u64)),
    };
    for calls in metrics.series(WAITING_CALLS).filter(|calls| calls.value > 0.0) {
        let verb = if calls.value > 1.0 { "are" } else { "is" };
        cause += &format!(" {} {verb} waiting.", count(calls.value as u64, calls.label("need")));
    }
    Some(Warning.of("memory-low", summary, cause, remedies::MEMORY_LOW).about(member.listed.id))
}
