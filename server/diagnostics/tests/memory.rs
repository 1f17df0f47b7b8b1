//! When a member's use of memory becomes a finding. Waiting calls are counted for the whole process, so only one test
//! here may have any.

#![allow(clippy::disallowed_methods, reason = "waits take real time")]

use std::time::{Duration, Instant};

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::Memory;
use daymark_api::etcdserverpb as pb;
use daymark_core::memory::{Need, WaitingCall};
use daymark_core::metrics::memory::{status, time_waits};
use daymark_diagnostics::health::finding::{Finding, Severity};
use daymark_diagnostics::health::memory;
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::{Member, Survey};
use tokio::time::sleep;

fn finding(memory: Memory) -> Option<Finding> {
    let facts = MemberStatus { member_id: 1, memory: Some(memory), ..Default::default() };
    let report = Some(Report { facts, ..Report::default() });
    let listed = pb::Member { id: 1, name: "a".into(), ..Default::default() };
    let member = Member { listed, has_served: true, report, peer_certificate_expiry: None };
    memory::findings(&Survey { cluster_id: None, members: vec![member], strays: Vec::new() }).pop()
}

fn own_finding() -> Option<Finding> {
    finding(status())
}

#[test]
fn a_member_close_to_its_limit_gets_a_warning() {
    let using = |bytes| finding(Memory { limit_bytes: 1000, used_bytes: Some(bytes), ..Default::default() });
    assert!(using(849).is_none());
    let found = using(850).expect("a finding");
    assert!(found.severity == Severity::Warning);
    assert_eq!([found.summary, found.cause], ["a is close to its memory limit.", "It uses 850 B of 1000 B."]);
}

async fn until(condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < Duration::from_secs(60), "the finding has not changed");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn only_a_lasting_wait_is_a_finding() {
    tokio::spawn(time_waits());
    let (begun, calls) = (Instant::now(), [Need::Response, Need::Response, Need::Delete].map(WaitingCall::new));
    until(|| own_finding().is_some()).await;
    assert!(begun.elapsed().as_secs() >= memory::WAITING_SECS_MAX);
    let cause = own_finding().expect("a finding").cause;
    assert!(cause.ends_with("B. 2 responses are waiting. 1 delete is waiting."), "{cause}");
    drop(calls);
    until(|| own_finding().is_none()).await;

    let (begun, _call) = (Instant::now(), WaitingCall::new(Need::Request));
    until(|| own_finding().is_some()).await;
    assert!(begun.elapsed().as_secs() >= memory::WAITING_SECS_MAX, "the earlier wait does not count");
}
