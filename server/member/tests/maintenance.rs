//! The quota and its alarm, and maintenance requests while the member is busy or its disk is full.

use std::sync::mpsc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_core::command::Kind;
use daymark_core::error::{Code, Error};
use daymark_core::limits;
use daymark_core::request::{Context, Reply, Request};
use daymark_member::config::requests::Settings;

use crate::member::{MEMBER, TestMember};

fn put(key: &str, bytes: usize) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), ..Default::default() })
}

fn alarm(action: AlarmAction) -> Request {
    let (action, alarm) = (action as i32, pb::AlarmType::Nospace as i32);
    Request::Alarm(pb::AlarmRequest { action, member_id: MEMBER, alarm })
}

fn alarms(member: &TestMember) -> Vec<(u64, i32)> {
    match member.call(alarm(AlarmAction::Get)).expect("alarms") {
        Reply::Alarm(response) => response.alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect(),
        other => panic!("{other:?}"),
    }
}

fn member(quota_bytes: i64) -> TestMember {
    TestMember::with_settings(Settings { quota_bytes, ..Settings::default() })
}

/// The writes are refused until the data was deleted, its history was compacted and the alarm was disarmed.
#[test]
fn a_full_member_refuses_writes_until_it_is_disarmed() {
    let member = member(200_000);
    let accepted = (0..100).take_while(|n| member.call(put(&format!("k{n}"), 10_000)).is_ok()).count();
    assert!((5..20).contains(&accepted), "{accepted}");
    assert_eq!(alarms(&member), [(MEMBER, 1)]);
    assert_eq!(member.call(put("k", 1)).err(), Some(Error::NoSpace));
    let grant = Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 100, id: 5 });
    assert_eq!(member.call(grant.clone()).err(), Some(Error::NoSpace));
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let Ok(Reply::DeleteRange(deleted)) = member.call(Request::DeleteRange(delete)) else { panic!("refused") };
    let revision = deleted.header.expect("a header").revision;
    member.call(Request::Compact(pb::CompactionRequest { revision, physical: true })).expect("compacted");
    assert_eq!(member.call(put("k", 1)).err(), Some(Error::NoSpace), "the alarm is still active");
    member.call(alarm(AlarmAction::Deactivate)).expect("disarmed");
    member.call(put("k", 10_000)).expect("there is room");
    member.call(grant).expect("there is room");
    assert_eq!(alarms(&member), []);
    member.stop();
}

/// It would take the disk space that all other work needs.
#[test]
fn a_defragmentation_needs_enough_disk_space() {
    let member = TestMember::new();
    let defragment = || member.call(Request::Defragment(pb::DefragmentRequest {})).map(|_| ());
    let published = member.frontend.shared.published.clone();
    published.set_free_bytes(1 << 20);
    assert_eq!(defragment(), Err(Error::NoSpaceToMerge));
    published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES);
    assert_eq!(defragment(), Ok(()));
    member.stop();
}

/// Long reads may occupy the whole pool.
#[test]
fn a_physical_compaction_does_not_wait_behind_long_reads() {
    let member = TestMember::new();
    member.call(put("k", 1)).expect("put");
    member.wait(async |frontend| {
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let revision = frontend.shared.published.keyspace.current_revision();
        let compact = Request::Compact(pb::CompactionRequest { revision, physical: true });
        frontend.call(&Context::default(), compact).await.expect("compacted");
        assert!(!frontend.shared.published.keyspace.has_history_to_drop());
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
    });
    member.stop();
}

/// A merge fails like this if the disk fills up meanwhile.
#[test]
fn a_failed_defragmentation_does_not_stop_the_member() {
    let member = TestMember::new();
    member.backend.fail_to_reclaim();
    let error = member.call(Request::Defragment(pb::DefragmentRequest {})).expect_err("it fails");
    assert_eq!((error.code(), &error.text()[..]), (Code::Unknown, "backend: merging files has failed"));
    member.call(put("k", 1)).expect("served");
    member.stop();
}

/// The write that exceeds the quota takes effect, but its client gets an error.
#[test]
fn a_write_that_exceeds_the_quota_raises_the_alarm() {
    let member = member(50_000);
    member.call(put("k", 29_000)).expect("there is room");
    // The request is small, but history keeps the value once more.
    let again = pb::PutRequest { key: "k".into(), ignore_value: true, ..Default::default() };
    assert_eq!(member.call(Request::Put(again)).err(), Some(Error::NoSpace));
    let Ok(Reply::Range(range)) =
        member.call(Request::Range(pb::RangeRequest { key: "k".into(), ..Default::default() }))
    else {
        panic!("reads go on");
    };
    assert_eq!(range.kvs[0].version, 2);
    assert_eq!(alarms(&member), [(MEMBER, 1)]);
    member.stop();
}

/// Other members may have larger quotas, and accept writes that do not fit here.
#[test]
fn writes_through_other_members_raise_the_alarm_once() {
    let member = member(50_000);
    let put = pb::PutRequest { key: "k".into(), value: vec![0; 60_000].into(), ..Default::default() };
    member.wait(async |frontend| {
        let looking = frontend.clone();
        tokio::task::spawn_local(async move { looking.follow_quota().await });
        tokio::task::yield_now().await;
        frontend.proposer.propose_own(Kind::Put, &put).await.expect("nobody looks at the limit");
        while frontend.shared.published.alarms.load().is_empty() {
            tokio::time::sleep(limits::UPKEEP_INTERVAL / 10).await;
        }
    });
    assert_eq!(alarms(&member), [(MEMBER, 1)]);
    member.call(alarm(AlarmAction::Deactivate)).expect("disarmed");
    member.wait(async |_| tokio::time::sleep(3 * limits::UPKEEP_INTERVAL).await);
    assert_eq!(alarms(&member), [], "no data was added since it was disarmed");
    member.stop();
}

/// The quota is checked before the request itself, and only for writes that add data.
#[test]
fn the_quota_is_checked_first_and_can_be_disabled() {
    let full = member(1);
    assert_eq!(full.call(put("", 0)).err(), Some(Error::NoSpace));
    assert_eq!(full.call(Request::DeleteRange(Default::default())).err(), Some(Error::EmptyKey));
    assert_eq!(full.call(Request::Txn(Default::default())).err(), None);
    full.stop();
    let unlimited = member(-1);
    unlimited.call(put("k", 100_000)).expect("served");
    let Ok(Reply::Status(status)) = unlimited.call(Request::Status(pb::StatusRequest {})) else { panic!("no status") };
    assert_eq!(status.db_size_quota, -1);
    assert!(status.db_size >= 100_000 && status.db_size_in_use <= status.db_size);
    unlimited.stop();
}

#[test]
fn deletes_and_rewrites_count_only_what_they_add() {
    let member = member(1_000_000);
    let size = || match member.call(Request::Status(pb::StatusRequest {})) {
        Ok(Reply::Status(status)) => status.db_size - 4096,
        other => panic!("{other:?}"),
    };
    let compact = || {
        let revision = member.frontend.shared.published.keyspace.current_revision();
        member.call(Request::Compact(pb::CompactionRequest { revision, physical: false })).expect("compacted");
    };
    for _ in 0..10 {
        (10..50).for_each(|n| drop(member.call(put(&format!("k{n}"), 10_000)).expect("there is room")));
        compact();
        assert_eq!(size(), 40 * (3 + 10_000 + 32));
    }
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    member.call(Request::DeleteRange(delete)).expect("deleted");
    assert_eq!(size(), 40 * (3 + 10_000 + 32) + 40 * (3 + 32));
    compact();
    assert_eq!(size(), 0);
    member.stop();
}
