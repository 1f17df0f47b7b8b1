//! The part of the health rules that names a sick machine: a member that stands still again and again, or a network that
//! is slow or loses packets. Each member reports its own pauses, and the late answers of the others. A late answer does not
//! say which end is at fault, so the links are compared: a member is named if all of its links are late.

use std::time::Duration;

use daymark_api::daymark::v1::member_status::Lateness;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, listing, millis};
use super::remedies;
use super::survey::{Member, Survey};

/// The kinds of these findings.
pub(super) const KINDS: [&str; 2] = ["member-pauses", "slow-link"];
/// The time over which members count late seconds.
pub const WINDOW_SECS: u32 = 15;
/// So many late seconds are a finding. A single hiccup has fewer.
pub const LATE_SECS_MIN: u32 = 5;
/// So many on each of a member's other links show that the fault is at that member. Only the leader's links carry
/// heartbeats, so the others have fewer messages that could be lost.
const CONFIRMING_SECS_MIN: u32 = 2;

/// The connections between two members, as reported by the end that has waited more often.
struct Link<'a> {
    ends: [&'a Member; 2],
    lateness: Lateness,
    round_trip_secs: Option<f64>,
}

impl<'a> Link<'a> {
    /// `None` if neither end reports a connection.
    fn between(ends: [&'a Member; 2]) -> Option<Self> {
        let [first, second] = ends;
        let seen = [[first, second], [second, first]].map(|[by, of]| by.answer()?.peer(of.listed.id));
        let connected = seen.into_iter().flatten().filter(|peer| peer.is_connected);
        let peer = connected.max_by_key(|peer| peer.lateness.unwrap_or_default().seconds)?;
        let lateness = peer.lateness.unwrap_or_default();
        Some(Self { ends, lateness, round_trip_secs: peer.round_trip_seconds })
    }

    fn touches(&self, member: &Member) -> bool {
        self.ends.iter().any(|end| end.listed.id == member.listed.id)
    }

    fn is_late(&self) -> bool {
        self.lateness.seconds >= LATE_SECS_MIN
    }

    fn name(&self) -> String {
        format!("between {} and {}", self.ends[0].label(), self.ends[1].label())
    }
}

/// Returns the findings about the members that have no problem among `causes`, the findings of other rules.
pub fn findings(survey: &Survey, causes: &[Finding]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut members = Vec::new();
    for member in survey.members.iter().filter(|member| survey.runs(member)) {
        let has_problem = causes.iter().any(|it| it.severity == Problem && it.member_id == Some(member.listed.id));
        match pauses(member) {
            Some(finding) => findings.push(finding),
            None if has_problem => {}
            None => members.push(member),
        }
    }
    let pairs =
        members.iter().enumerate().flat_map(|(at, first)| members[at + 1..].iter().map(|second| [*first, *second]));
    let links: Vec<_> = pairs.filter_map(Link::between).collect();
    let links_of = |member| links.iter().filter(move |link| link.touches(member));
    let is_at_fault = |member| {
        links_of(member).count() > 1
            && links_of(member).any(Link::is_late)
            && links_of(member).all(|link| link.lateness.seconds >= CONFIRMING_SECS_MIN)
    };
    let at_fault: Vec<_> = members.iter().copied().filter(|member| is_at_fault(member)).collect();
    if at_fault.len() == members.len() {
        findings.extend(slow_network("between all members", links.iter()));
        return findings;
    }
    for member in &at_fault {
        let finding = slow_network(&format!("of {}", member.label()), links_of(member));
        findings.extend(finding.map(|it| it.about(member.listed.id)));
    }
    let others = links.iter().filter(|link| link.is_late() && !at_fault.iter().any(|member| link.touches(member)));
    findings.extend(slow_network(&listing(others.clone().map(Link::name)), others));
    findings
}

fn pauses(member: &Member) -> Option<Finding> {
    let pauses = member.answer()?.facts.pauses.filter(|pauses| pauses.seconds >= LATE_SECS_MIN)?;
    let name = member.label();
    let summary = format!("{name} stands still again and again.");
    let cause = format!("It has paused {}.", how_often(pauses));
    Some(Warning.of("member-pauses", summary, cause, remedies::member_pauses(&name)).about(member.listed.id))
}

/// The finding about the network `whose`, with the figures of the worst of its `links`.
fn slow_network<'a>(whose: &str, links: impl Iterator<Item = &'a Link<'a>>) -> Option<Finding> {
    let worst = links.max_by_key(|link| link.lateness.seconds)?;
    let mut cause = format!("Answers {} were late {}.", worst.name(), how_often(worst.lateness));
    if let Some(secs) = worst.round_trip_secs {
        cause += &format!(" The fastest recent round trip of a small message took {}.", time(secs));
    }
    Some(Warning.of("slow-link", format!("The network {whose} is slow or loses packets."), cause, remedies::SLOW_LINK))
}

fn how_often(lateness: Lateness) -> String {
    format!("in {} of the last {WINDOW_SECS} seconds, for up to {}", lateness.seconds, time(lateness.longest_seconds))
}

fn time(secs: f64) -> String {
    millis(Duration::try_from_secs_f64(secs).unwrap_or_default())
}
