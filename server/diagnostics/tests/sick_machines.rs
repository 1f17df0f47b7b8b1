//! The health rules name the machine that is slow, pauses or has a wrong clock.

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::{Lateness, Peer, Unreachable};
use daymark_api::etcdserverpb as pb;
use daymark_diagnostics::health::finding::{Finding, Severity};
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::{Member, Survey};
use daymark_diagnostics::health::{clocks, lateness, peers};

/// A cluster of the members `a`, `b` and so on, whose ids are their letters. `fill` gets each member's view of another one.
fn cluster(size: u8, fill: impl Fn(char, char, &mut Peer)) -> Survey {
    let names = || (b'a'..b'a' + size).map(char::from);
    let member = |name: char| {
        let peer = |other: char| {
            let mut peer =
                Peer { id: other.into(), is_connected: true, round_trip_seconds: Some(0.001), ..Peer::default() };
            fill(name, other, &mut peer);
            peer
        };
        let peers = names().filter(|other| *other != name).map(peer).collect();
        let facts = MemberStatus { member_id: name.into(), has_leader: true, peers, ..MemberStatus::default() };
        let listed = pb::Member { id: name.into(), name: name.into(), ..pb::Member::default() };
        let report = Some(Report { facts, ..Report::default() });
        Member { listed, has_served: true, report, peer_certificate_expiry: None }
    };
    Survey { cluster_id: None, members: names().map(member).collect(), strays: Vec::new() }
}

/// Each row has a member, another one, and the seconds in which the first has waited for the second.
fn late(size: u8, rows: &[(char, char, u32)]) -> Survey {
    cluster(size, |by, of, peer| {
        let row = rows.iter().find(|row| (row.0, row.1) == (by, of));
        peer.lateness = row.map(|row| Lateness { seconds: row.2, longest_seconds: 0.5 });
    })
}

fn facts(survey: &mut Survey, at: usize) -> &mut MemberStatus {
    &mut survey.members[at].report.as_mut().unwrap().facts
}

fn summaries(findings: Vec<Finding>) -> Vec<String> {
    findings.into_iter().map(|finding| finding.summary).collect()
}

#[test]
fn late_answers_are_blamed_on_what_they_have_in_common() {
    let cases: [(u8, &[_], &[&str]); _] = [
        (3, &[('a', 'c', 4), ('b', 'c', 4)], &[]),
        (3, &[('a', 'c', 15), ('c', 'b', 2)], &["of c"]),
        (3, &[('c', 'a', 15), ('c', 'b', 15), ('a', 'b', 1)], &["of c"]),
        (3, &[('a', 'c', 15), ('b', 'c', 15), ('a', 'b', 6)], &["of c", "between a and b"]),
        (3, &[('a', 'c', 15), ('b', 'c', 15), ('a', 'b', 3)], &["of c"]),
        (3, &[('a', 'c', 15), ('b', 'c', 2), ('a', 'b', 2)], &["between a and c"]),
        (3, &[('a', 'c', 15)], &["between a and c"]),
        (2, &[('b', 'a', 15)], &["between a and b"]),
        (3, &[('a', 'b', 9), ('a', 'c', 9), ('b', 'c', 9)], &["between all members"]),
        (4, &[('a', 'd', 9), ('b', 'd', 9), ('c', 'd', 9), ('a', 'b', 9)], &["of d", "between a and b"]),
    ];
    for (size, rows, networks) in cases {
        let expected: Vec<_> =
            networks.iter().map(|it| format!("The network {it} is slow or loses packets.")).collect();
        assert_eq!(summaries(lateness::findings(&late(size, rows), &[])), expected, "{rows:?}");
    }
}

#[test]
fn a_member_that_pauses_or_has_another_problem_explains_its_late_answers() {
    let mut survey = late(3, &[('a', 'c', 15), ('b', 'c', 15)]);
    let hangs = Severity::Problem.of("log-hangs", String::new(), "", "").about('c'.into());
    assert!(lateness::findings(&survey, &[hangs]).is_empty());
    facts(&mut survey, 2).pauses = Some(Lateness { seconds: 12, longest_seconds: 0.7 });
    assert_eq!(summaries(lateness::findings(&survey, &[])), ["c stands still again and again."]);
}

#[test]
fn a_leader_that_a_majority_has_replaced_is_named_for_a_while() {
    let after = |doubters: &str, secs, leader| {
        let mut survey = cluster(3, |by, of, peer| {
            peer.slow_leader_seconds_ago = (of == 'c' && doubters.contains(by)).then_some(secs);
        });
        facts(&mut survey, leader).is_leader = true;
        summaries(lateness::findings(&survey, &[]))
    };
    assert_eq!(after("ab", 40, 0), ["c was replaced as leader 40 seconds ago."]);
    assert!([after("a", 40, 0), after("ab", 400, 0), after("ab", 40, 2)].iter().all(Vec::is_empty));
}

#[test]
fn a_dead_link_between_two_followers_is_a_problem() {
    let mut survey = cluster(3, |by, of, peer| peer.is_connected = by == 'a' || of == 'a');
    let failed = |of: char| vec![Unreachable { id: of.into(), ..Unreachable::default() }];
    facts(&mut survey, 1).unreachable = failed('c');
    assert!(peers::findings(&survey, false, 0).is_empty(), "c may have just started");
    facts(&mut survey, 2).unreachable = failed('b');
    assert_eq!(summaries(peers::findings(&survey, false, 0)), ["There is no connection between b and c."]);
}

#[test]
fn the_clock_that_differs_from_most_is_named() {
    let ahead = |name| if name == 'b' { 7200.0 } else { 0.0 };
    let mut survey = cluster(3, |by, of, peer| peer.clock_ahead_seconds = ahead(of) - ahead(by));
    assert_eq!(summaries(clocks::findings(&survey)), ["The clock of b differs."]);
    facts(&mut survey, 1).clock_jump_seconds = 7200.0;
    assert_eq!(summaries(clocks::findings(&survey)), ["The clock of b has jumped 2 hours forward."]);
    survey.members[0].report = None;
    assert_eq!(clocks::findings(&survey).len(), 1, "the link to a counts, although only its other end has answered");
    assert!(clocks::findings(&cluster(3, |_, _, peer| peer.clock_ahead_seconds = 0.9)).is_empty());
}
