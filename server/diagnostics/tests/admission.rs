//! When rejected clients, elections, hung disks and a member that cannot be connected to become findings.

#![allow(clippy::disallowed_methods, reason = "any instant serves")]

use std::time::{Duration, Instant};

use daymark_api::daymark::v1::member_status::{Unreachable, unreachable::Kind};
use daymark_api::daymark::v1::{MemberStatus, TopResponse};
use daymark_api::etcdserverpb as pb;
use daymark_core::metrics::admission::{Admission, Stage};
use daymark_diagnostics::health::finding::{Finding, Severity};
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::{Member, Survey};
use daymark_diagnostics::health::{admission, calls, peers, space};

/// Members with the ids 1, 2, ..., a leader and these facts.
fn survey<const N: usize>(facts: [MemberStatus; N]) -> Survey {
    let member = |(id, facts): (u64, MemberStatus)| {
        let facts = MemberStatus { member_id: id, has_leader: true, ..facts };
        let report = Some(Report { facts, ..Report::default() });
        Member {
            listed: pb::Member { id, ..Default::default() },
            has_served: true,
            report,
            peer_certificate_expiry: None,
        }
    };
    Survey { cluster_id: None, members: (1..).zip(facts).map(member).collect(), strays: Vec::new() }
}

fn finding(admission: &Admission, now: Instant) -> Option<Finding> {
    let survey = survey([MemberStatus { admission: Some(admission.status(now)), ..Default::default() }]);
    let top = TopResponse { troubles: admission.troubles(1, now), ..Default::default() };
    assert_eq!(calls::troubles(&survey, Some(&top), None), [], "a rejection is not also a failed call");
    admission::findings(&survey, Some(&top), None).pop()
}

#[test]
fn a_client_is_reported_while_it_keeps_trying() {
    use Severity::{Problem, Warning};
    let start = Instant::now();
    for (what, stage, name, attempts, pause_secs, silence_secs, expected) in [
        ("one mistyped command", Stage::Handshake, "admin", 20, 0, 0, None),
        ("a few", Stage::Login, "admin", 3, 2, 0, Some(Warning)),
        ("a program", Stage::Handshake, "api", 10, 1, 0, Some(Problem)),
        ("a program that was repaired", Stage::Handshake, "api", 10, 1, 6, None),
        ("gRPC's longest backoff", Stage::Handshake, "api", 10, 120, 140, Some(Problem)),
        ("a scanner", Stage::Handshake, "", 100, 1, 0, Some(Warning)),
        ("no credentials", Stage::Login, "", 10, 1, 0, Some(Problem)),
        ("the user of a tenant", Stage::Login, "tenant/blue", 100, 1, 0, Some(Warning)),
    ] {
        let admission = Admission::default();
        let at = |attempt: u64| start + Duration::from_secs(attempt * pause_secs);
        (1..=attempts).for_each(|attempt| admission.reject(stage, None, name, "why", at(attempt)));
        let found = finding(&admission, at(attempts) + Duration::from_secs(silence_secs));
        assert!(found.map(|finding| finding.severity) == expected, "{what}");
    }
}

#[test]
fn any_number_of_clients_is_counted_in_a_bounded_table() {
    let (admission, start) = (Admission::default(), Instant::now());
    for number in 0..3000 {
        let name = format!("\x1b{}", number % 1000);
        admission.reject(Stage::Login, None, &name, "why", start + Duration::from_millis(number));
    }
    let now = start + Duration::from_secs(3);
    assert_eq!(admission.troubles(1, now).len(), 33);
    let found = finding(&admission, now).unwrap();
    assert!(found.severity == Severity::Problem && found.summary.contains("3000 attempts"), "{}", found.summary);
    assert!(found.cause.contains("lists more") && !found.cause.contains('\x1b'), "{}", found.cause);
}

#[test]
fn the_host_with_most_connections_is_named_before_the_limit() {
    let admission = std::sync::Arc::new(Admission::default());
    admission.set_limit(10);
    let open = |host| admission.open(Some(([127, 0, 0, host], 1).into()));
    let mut connections = Vec::from([1, 2, 2, 2, 2, 2, 3, 3].map(open));
    let found = finding(&admission, Instant::now()).unwrap();
    assert_eq!(found.kind, "connection-limit-near");
    assert_eq!(found.cause, "8 of at most 10 connections are open. 127.0.0.2 holds 5 connections.");
    connections.pop();
    assert!(finding(&admission, Instant::now()).is_none());
}

#[test]
fn a_firewall_is_not_blamed_while_dns_may_be_stale() {
    let blamed = |url: &str, now_secs| {
        let unreachable = vec![Unreachable { id: 2, kind: Kind::OneWay.into(), ..Default::default() }];
        let started = MemberStatus { start_unix_seconds: Some(0.0), ..Default::default() };
        let mut survey = survey([MemberStatus { unreachable, ..Default::default() }, started]);
        survey.members[1].listed.peer_ur_ls = vec![url.into()];
        let remedy = peers::findings(&survey, false, now_secs).remove(0).remedy;
        ["DNS", "firewall"].map(|word| remedy.contains(word))
    };
    assert_eq!(blamed("http://b.example.org:2380", 20), [true, false]);
    assert_eq!(blamed("http://b.example.org:2380", 600), [true, true]);
    assert_eq!(blamed("http://[::1]:2380", 20), [false, true]);
}

#[test]
fn the_disk_that_blocks_a_member_is_named() {
    let blocked = MemberStatus { is_blocked_by_disk: true, ..Default::default() };
    let facts = [MemberStatus::default(), blocked.clone(), MemberStatus { log_stalled_seconds: 9.0, ..blocked }];
    let kinds: Vec<_> = space::findings(&survey(facts)).into_iter().map(|finding| finding.kind).collect();
    assert_eq!(kinds, ["data-hangs", "log-hangs"]);
}
