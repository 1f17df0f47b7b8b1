//! The part of the health rules that names a sick machine: a member that stands still again and again, or a network that
//! is slow or loses packets. Each member reports its own pauses, and the late answers of the others. A late answer does not
//! say which end is at fault, so the links are compared: a member is named if all of its links are late, and the
//! other links much less so.

use std::time::Duration;

use daymark_api::daymark::v1::member_status::Lateness;

use super::finding::Severity::{Problem, Warning};
use super::finding::{Finding, listing, millis, span};
use super::remedies;
use super::survey::{Member, Survey};

/// The kinds of the findings that explain why calls are slow now.
pub(super) const KINDS: [&str; 2] = ["member-pauses", "slow-link"];
/// The time over which members count late seconds.
pub const WINDOW_SECS: u32 = 15;
/// So many late seconds are a finding. A single hiccup has fewer.
pub const LATE_SECS_MIN: u32 = 5;
/// So many on each of a member's other links show that the fault is at that member. Only the leader's links carry
/// heartbeats, so the others have fewer messages that could be lost.
const CONFIRMING_SECS_MIN: u32 = 2;

/// For so long, a leader that was replaced for its slowness is reported.
const REPLACED_SECS_MAX: u64 = 5 * 60;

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
    let mut links: Vec<_> = pairs.filter_map(Link::between).collect();
    while let Some(member) = at_fault(&members, &links) {
        let own: Vec<_> = links.extract_if(.., |link| link.touches(member)).collect();
        findings.extend(slow_network(&format!("of {}", member.label()), &own).map(|it| it.about(member.listed.id)));
    }
    let is_general = findings.is_empty() && links.len() > 1 && links.iter().all(Link::is_late);
    links.retain(Link::is_late);
    let whose = if is_general { "between all members".to_owned() } else { listing(links.iter().map(Link::name)) };
    findings.extend(slow_network(&whose, &links));
    members.retain(|member| findings.iter().all(|finding| finding.member_id != Some(member.listed.id)));
    findings.extend(members.into_iter().filter_map(|member| replaced(survey, member)));
    findings
}

/// Reports a leader that a majority has found slow. A fault that slows every request may hardly show on a follower.
fn replaced(survey: &Survey, member: &Member) -> Option<Finding> {
    let doubts = survey.answers().filter_map(|(_, report)| report.peer(member.listed.id)?.slow_leader_seconds_ago);
    let doubts: Vec<_> = doubts.filter(|secs| *secs < REPLACED_SECS_MAX).collect();
    let has_successor = survey.leader().is_some_and(|(leader, _)| leader.listed.id != member.listed.id);
    let ago = span(*doubts.iter().min().filter(|_| has_successor && doubts.len() >= survey.quorum())?);
    let name = member.label();
    let summary = format!("{name} was replaced as leader {ago} ago.");
    let cause = "It answered much more slowly than the other members.";
    let remedy =
        format!("Check the network of {name} for delay, loss and a low bandwidth, and its machine for pauses.");
    Some(Warning.of("slow-leader", summary, cause, remedy).about(member.listed.id))
}

/// The member whose best link is worst, if that is at least twice as late as the best link between the others.
fn at_fault<'a>(members: &[&'a Member], links: &[Link]) -> Option<&'a Member> {
    let late_secs = |member: &'a Member| {
        let (own, others): (Vec<_>, Vec<_>) = links.iter().partition(|link| link.touches(member));
        let least = |links: &[&Link]| links.iter().map(|link| link.lateness.seconds).min().unwrap_or(0);
        let stands_out = least(&own) >= CONFIRMING_SECS_MIN.max(2 * least(&others));
        (own.len() > 1 && own.iter().any(|link| link.is_late()) && stands_out).then(|| (least(&own), member))
    };
    members.iter().copied().filter_map(late_secs).max_by_key(|(secs, _)| *secs).map(|(_, member)| member)
}

fn pauses(member: &Member) -> Option<Finding> {
    let pauses = member.answer()?.facts.pauses.filter(|pauses| pauses.seconds >= LATE_SECS_MIN)?;
    let name = member.label();
    let summary = format!("{name} stands still again and again.");
    let cause = format!("It has paused {}.", how_often(pauses));
    Some(Warning.of("member-pauses", summary, cause, remedies::member_pauses(&name)).about(member.listed.id))
}

/// The finding about the network `whose`, with the figures of the worst of its `links`.
fn slow_network(whose: &str, links: &[Link]) -> Option<Finding> {
    let worst = links.iter().max_by_key(|link| link.lateness.seconds)?;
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
