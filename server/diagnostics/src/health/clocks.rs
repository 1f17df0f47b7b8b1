//! The part of the health rules that finds a clock which has jumped, or differs from those of the other members.

use super::finding::Severity::Warning;
use super::finding::{Finding, span};
use super::remedies;
use super::survey::{Member, Survey};

/// A larger jump or difference is reported. etcd logs the same difference.
pub const DIFFERENCE_SECS_MAX: f64 = 1.0;

/// Returns at most one finding for each member.
pub fn findings(survey: &Survey) -> Vec<Finding> {
    survey.members.iter().filter_map(|member| Some(of_member(survey, member)?.about(member.listed.id))).collect()
}

fn of_member(survey: &Survey, member: &Member) -> Option<Finding> {
    let name = member.label();
    let amount = |secs: f64| span(secs.abs().round() as u64);
    let ahead_secs = ahead_secs(survey, member);
    let differs = ahead_secs.map(|secs| format!("{} {}", amount(secs), if secs > 0.0 { "ahead of" } else { "behind" }));
    let jump_secs = member.answer().map_or(0.0, |report| report.facts.clock_jump_seconds);
    let (kind, summary, cause) = if jump_secs.abs() > DIFFERENCE_SECS_MAX {
        let direction = if jump_secs > 0.0 { "forward" } else { "back" };
        let now =
            differs.map(|differs| format!(" It is now {differs} those of the other members.")).unwrap_or_default();
        let cause = format!("It was set, or the machine was suspended, within the last 15 minutes.{now}");
        ("clock-jumped", format!("The clock of {name} has jumped {} {direction}.", amount(jump_secs)), cause)
    } else {
        let cause = format!("It is {} those of the other members.", differs?);
        ("clock-differs", format!("The clock of {name} differs."), cause)
    };
    Some(Warning.of(kind, summary, cause, remedies::set_clock(&name)))
}

/// How far the clock of `member` is ahead, if it differs from those of most others. Each link counts once, whichever of its
/// ends has answered.
fn ahead_secs(survey: &Survey, member: &Member) -> Option<f64> {
    let seen = |by: &Member, of: &Member| {
        // The round trip shows that the clocks were compared: etcd and Daymark 0.7.0 report neither.
        let peer = by.answer()?.peer(of.listed.id).filter(|it| it.is_connected && it.round_trip_seconds.is_some())?;
        Some(peer.clock_ahead_seconds)
    };
    let others = survey.members.iter().filter(|other| other.listed.id != member.listed.id);
    let (differing, agreeing): (Vec<_>, Vec<_>) = others
        .filter_map(|other| seen(other, member).or_else(|| Some(-seen(member, other)?)))
        .partition(|secs| secs.abs() > DIFFERENCE_SECS_MAX);
    differing.first().copied().filter(|_| differing.len() > agreeing.len())
}
