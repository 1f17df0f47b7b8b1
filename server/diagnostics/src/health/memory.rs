//! The health rule for a member that is short of memory. It only warns, because waiting is how a member stays within its
//! limit. If calls fail meanwhile, the rules about calls report that as a problem.

use daymark_api::daymark::v1::member_status::Memory;
use daymark_core::metrics::memory::waiting_calls;

use super::finding::Severity::Warning;
use super::finding::{Finding, count, size, span};
use super::remedies;
use super::survey::{Member, Survey};

/// This is a little below the 7/8 at which a member holds back new work.
pub const USED_PERCENT_MAX: u64 = 85;
/// Shorter waits are normal during a burst.
pub const WAITING_SECS_MAX: u64 = 3;

/// Returns at most one finding for each member.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    survey.answers().filter_map(|(member, report)| of_member(member, &report.facts.memory?)).collect()
}

fn of_member(member: &Member, memory: &Memory) -> Option<Finding> {
    let waiting_secs = memory.waiting_seconds as u64;
    let name = member.label();
    let summary = if waiting_secs >= WAITING_SECS_MAX {
        format!("Calls to {name} have been waiting for memory for {}.", span(waiting_secs))
    } else if memory.used_bytes?.saturating_mul(100) >= memory.limit_bytes.saturating_mul(USED_PERCENT_MAX) {
        format!("{name} is close to its memory limit.")
    } else {
        return None;
    };
    let mut cause = match memory.used_bytes {
        Some(used) => format!("It uses {} of {}.", size(used), size(memory.limit_bytes)),
        None => format!("Its limit is {}.", size(memory.limit_bytes)),
    };
    for (need, calls) in waiting_calls(memory).into_iter().filter(|(_, calls)| *calls > 0) {
        let verb = if calls > 1 { "are" } else { "is" };
        cause += &format!(" {} {verb} waiting.", count(calls, need));
    }
    Some(Warning.of("memory-low", summary, cause, remedies::MEMORY_LOW).about(member.listed.id))
}
