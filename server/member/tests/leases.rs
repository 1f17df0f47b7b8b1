//! Leases over the life of a member: late ends, checkpoints across restarts, and leases with many keys.

use std::sync::mpsc;
use std::task::Waker;
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{Kind, LeaseCheckpoint, LeaseExpire};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink};
use daymark_member::background::LEASE_CHECK_INTERVAL;
use daymark_member::background::lessor::{GrantedLease, Renewal};
use daymark_member::config::requests::Settings;
use daymark_member::frontend::Frontend;
use daymark_net::handler::Handler as _;
use daymark_state::apply::state::lease;
use daymark_state::published::leases::LeaseRecord;
use daymark_test_support::time_limit;
use prost::Message;

use crate::member::{TestMember, keep_alive};

fn grant(member: &TestMember, id: i64, ttl: i64) {
    member.call(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl })).expect("granted");
}

fn put(member: &TestMember, key: &'static str, lease: i64) {
    let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
    member.call(Request::Put(put)).expect("put");
}

fn exists(member: &TestMember, key: &'static str) -> bool {
    match member.call(Request::Range(pb::RangeRequest { key: key.into(), ..Default::default() })) {
        Ok(Reply::Range(range)) => range.count == 1,
        other => panic!("{other:?}"),
    }
}

fn record(member: &TestMember, wanted: i64) -> Option<LeaseRecord> {
    let mut found = None;
    let keyspace = &member.frontend.shared.published.keyspace;
    let visit = &mut |fact: LeaseRecord| found = found.or((fact.id == wanted).then_some(fact));
    lease::scan_records(keyspace, visit).expect("records");
    found
}

fn expire(member: &TestMember, ids: Vec<i64>, grants: Vec<u64>) {
    let expire = LeaseExpire { ids, grants, ..Default::default() };
    member.wait(async |frontend| frontend.proposer.propose_own(Kind::LeaseExpire, &expire).await).expect("applied");
}

/// The end of a lease is proposed. Before it is applied, a client revokes the lease and grants another one with its id.
#[test]
fn a_late_end_does_not_hit_the_next_lease_with_that_id() {
    let mut member = TestMember::new();
    grant(&member, 7, 100);
    let first = record(&member, 7).expect("it is there").grant;
    member.call(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 })).expect("revoked");
    // Grants have different numbers, also after a restart.
    member.flush();
    member = member.kill();
    grant(&member, 7, 100);
    put(&member, "k", 7);
    let second = record(&member, 7).expect("it is there").grant;
    assert!(second > first, "{second} after {first}");
    expire(&member, vec![7], vec![first]);
    assert!(exists(&member, "k") && record(&member, 7).is_some());
    let before = member.frontend.shared.published.keyspace.current_revision();
    expire(&member, vec![7, 8], vec![second, 9]);
    assert!(!exists(&member, "k") && record(&member, 7).is_none());
    assert_eq!(member.frontend.shared.published.keyspace.current_revision(), before + 1);
    member.stop();
}

#[test]
fn a_checkpoint_survives_a_restart_until_a_renewal() {
    let mut member = TestMember::new();
    grant(&member, 7, 1000);
    grant(&member, 8, 1000);
    let checkpoint = LeaseCheckpoint {
        unix_secs: 0,
        ids: vec![7, 8, 9],
        grants: vec![record(&member, 7).expect("it is there").grant, 99, 1],
        remaining_secs: vec![400, 300, 200],
        term: 0,
    };
    member
        .wait(async |frontend| frontend.proposer.propose_own(Kind::LeaseCheckpoint, &checkpoint).await)
        .expect("applied");
    assert_eq!(record(&member, 8).expect("another grant").remaining_secs, 0);
    member = member.kill();
    let left = |member: &TestMember, id| match member
        .call(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id, keys: false }))
    {
        Ok(Reply::LeaseTimeToLive(left)) => (left.ttl, left.granted_ttl),
        other => panic!("{other:?}"),
    };
    let (ttl, granted) = left(&member, 7);
    assert!((390..=402).contains(&ttl) && granted == 1000, "{ttl} of {granted}");
    assert!((990..=1002).contains(&left(&member, 8).0));
    let renew = pb::LeaseKeepAliveRequest { id: 7 };
    let renewed =
        member.wait(async |frontend| keep_alive(&frontend, &Default::default(), renew).await).expect("renewed");
    assert_eq!(renewed.ttl, 1000);
    assert_eq!(record(&member, 7).expect("it is there").remaining_secs, 0, "the renewal has reset the checkpoint");
    member = member.kill();
    assert!((990..=1002).contains(&left(&member, 7).0));
    member.stop();
}

#[test]
fn each_expired_lease_gets_a_revision_of_its_own() {
    const LEASES: i64 = 1200;
    let member = TestMember::new();
    member.wait(async |frontend| {
        let grants = (1..=LEASES).map(|id| {
            let frontend = frontend.clone();
            async move {
                let grant = Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 1 });
                frontend.call(&Context::default(), grant).await.expect("granted");
                for name in ["a", "b"] {
                    let key = format!("{name}{id}").into();
                    let put = Request::Put(pb::PutRequest { key, lease: id, ..Default::default() });
                    frontend.call(&Context::default(), put).await.expect("put");
                }
            }
        });
        futures_util::future::join_all(grants).await;
        let before = frontend.shared.published.keyspace.current_revision();
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        let all = pb::RangeRequest { key: "a".into(), range_end: "c".into(), count_only: true, ..Default::default() };
        loop {
            match frontend.call(&Context::default(), Request::Range(all.clone())).await {
                Ok(Reply::Range(range)) if range.count == 0 => break,
                Ok(Reply::Range(range)) => assert_eq!(range.count % 2, 0, "both keys of a lease are deleted together"),
                other => panic!("{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(frontend.shared.published.keyspace.current_revision(), before + LEASES);
        assert!(frontend.shared.lessor.list().expect("it can be read").is_empty());
        lessor.abort();
    });
    member.stop();
}

/// All other requests wait while a command is applied.
#[test]
fn leases_with_many_keys_end_a_few_at_a_time() {
    const LEASES: i64 = 5;
    // Two of these leases fill a command.
    const KEYS_OF_EACH: i64 = limits::LEASE_KEYS_PER_COMMAND as i64 / 2 + 1;
    let member = TestMember::new();
    (1..=LEASES).for_each(|id| grant(&member, id, 2));
    member.wait(async |frontend| {
        let puts = (0..KEYS_OF_EACH * LEASES).map(|n| {
            let frontend = frontend.clone();
            async move {
                let (key, lease) = (format!("k{n}").into(), 1 + n % LEASES);
                let put = Request::Put(pb::PutRequest { key, lease, ..Default::default() });
                frontend.call(&Context::default(), put).await.expect("put");
            }
        });
        futures_util::future::join_all(puts).await;
        let before = frontend.shared.published.applied_index();
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        while frontend.shared.lessor.expired() < LEASES as u64 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let commands = frontend.shared.published.applied_index() - before;
        assert!(commands >= 3, "{commands} for {KEYS_OF_EACH} keys of each");
        assert_eq!(count_keys(&frontend).await, 0);
        lessor.abort();
    });
    member.stop();
}

/// The leader of another term may have renewed the lease meanwhile.
#[test]
fn lease_commands_of_another_term_have_no_effect() {
    let mut member = TestMember::new();
    let led = member.frontend.shared.raft.term();
    grant(&member, 7, 1000);
    member = member.kill();
    let leads = member.frontend.shared.raft.term();
    assert!(leads > led);
    let (ids, grants) = (vec![7], vec![record(&member, 7).expect("it is there").grant]);
    let expire = |term| LeaseExpire { ids: ids.clone(), grants: grants.clone(), term, keys_max: 0 };
    let checkpoint = |term| LeaseCheckpoint {
        ids: ids.clone(),
        grants: grants.clone(),
        remaining_secs: vec![5],
        term,
        unix_secs: 0,
    };
    for (term, left) in [(led, 0), (leads, 5)] {
        let note = checkpoint(term);
        member
            .wait(async |frontend| frontend.proposer.propose_own(Kind::LeaseCheckpoint, &note).await)
            .expect("applied");
        assert_eq!(record(&member, 7).expect("it is there").remaining_secs, left, "term {term}");
    }
    for (term, ended) in [(led, false), (leads, true)] {
        let end = expire(term);
        member.wait(async |frontend| frontend.proposer.propose_own(Kind::LeaseExpire, &end).await).expect("applied");
        assert_eq!(record(&member, 7).is_none(), ended, "term {term}");
    }
    member.stop();
}

/// Writes ten megabytes of values. Deleting them needs twice as much disk space or memory.
pub async fn put_large_values(frontend: &Frontend, lease: i64) {
    for n in 0..100 {
        let (key, value) = (format!("k{n:02}").into(), vec![b'v'; 100_000].into());
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        frontend.call(&Context::default(), Request::Put(put)).await.expect("put");
    }
}

async fn count_keys(frontend: &Frontend) -> i64 {
    count_keys_at(frontend, 0).await
}

async fn count_keys_at(frontend: &Frontend, revision: i64) -> i64 {
    let (key, range_end) = ("a".into(), "z".into());
    let all = pb::RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    match frontend.call(&Context::default(), Request::Range(all)).await {
        Ok(Reply::Range(range)) => range.count,
        other => panic!("{other:?}"),
    }
}

/// A member that cannot apply a committed command would fail again after each start.
#[test]
fn a_lease_with_more_keys_than_can_be_deleted_is_not_revoked() {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    grant(&member, 7, 1000);
    grant(&member, 8, 1000);
    put(&member, "other", 8);
    member.wait(async |frontend| put_large_values(&frontend, 7).await);
    let revoke = |id| member.call(Request::LeaseRevoke(pb::LeaseRevokeRequest { id })).map(|_| ());
    assert_eq!(revoke(7), Err(Error::DeleteTooLarge(16 << 20)));
    let published = member.frontend.shared.published.clone();
    published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES + (4 << 20));
    assert_eq!(revoke(7), Err(Error::NoSpace));
    assert!(exists(&member, "k00") && record(&member, 7).is_some(), "nothing has changed");
    assert_eq!(revoke(8), Ok(()), "its only key is small");
    assert_eq!(revoke(9), Err(Error::LeaseNotFound));
    published.set_free_bytes(u64::MAX);
    let some = pb::DeleteRangeRequest { key: "k0".into(), range_end: "k3".into(), ..Default::default() };
    member.call(Request::DeleteRange(some)).expect("deleted");
    assert_eq!(revoke(7), Ok(()));
    assert_eq!(member.wait(async |frontend| count_keys(&frontend).await), 0);
    member.stop();
}

#[test]
fn one_command_deletes_a_bounded_number_of_lease_keys() {
    let member = TestMember::new();
    grant(&member, 7, 1000);
    ["a", "b", "c"].into_iter().for_each(|key| put(&member, key, 7));
    let expire = LeaseExpire { ids: vec![7], keys_max: 2, ..Default::default() };
    let revision = || member.frontend.shared.published.keyspace.current_revision();
    let before = revision();
    for (part, keys, is_there) in [(1, 1, true), (2, 0, false)] {
        member.wait(async |frontend| frontend.proposer.propose_own(Kind::LeaseExpire, &expire).await).expect("applied");
        assert_eq!(member.wait(async |frontend| count_keys(&frontend).await), keys, "the first keys are deleted first");
        assert_eq!((record(&member, 7).is_some(), revision()), (is_there, before + part));
    }
    member.stop();
}

#[test]
fn a_lease_that_has_lost_keys_is_expired_for_a_new_leader() {
    let mut member = TestMember::new();
    grant(&member, 7, 1000);
    ["a", "b", "c"].into_iter().for_each(|key| put(&member, key, 7));
    let lease = GrantedLease { id: 7, grant: record(&member, 7).expect("it is there").grant };
    let expire = LeaseExpire { ids: vec![7], keys_max: 1, ..Default::default() };
    // A renewal that was faster resets the checkpoint like this.
    let renewed =
        LeaseCheckpoint { ids: vec![7], grants: vec![lease.grant], remaining_secs: vec![0], ..Default::default() };
    member.wait(async |frontend| {
        frontend.proposer.propose_own(Kind::LeaseExpire, &expire).await.expect("applied");
        frontend.proposer.propose_own(Kind::LeaseCheckpoint, &renewed).await.expect("applied");
    });
    for leader in ["the same", "the next"] {
        let (term, lessor) = (member.frontend.shared.raft.term(), member.frontend.shared.lessor.clone());
        assert_eq!(lessor.renew(7, term).expect("followed"), Renewal::Over(lease), "{leader}");
        assert_eq!(lessor.take_expired(term, 10).expect("followed"), [lease], "{leader}");
        member = member.kill();
    }
    member.stop();
}

/// The shortest TTL is two seconds, and a lease that waits for disk space is tried again every five seconds.
#[test]
fn a_large_lease_waits_for_disk_space_and_ends_in_parts() {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    grant(&member, 7, 2);
    grant(&member, 8, 2);
    put(&member, "other", 8);
    let published = member.frontend.shared.published.clone();
    member.wait(async |frontend| {
        put_large_values(&frontend, 7).await;
        published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES + (4 << 20));
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        let wait_for_end = async |id| wait_for_end(&frontend, id).await;
        wait_for_end(8).await;
        // Some more checks of the lessor.
        tokio::time::sleep(4 * LEASE_CHECK_INTERVAL).await;
        assert_eq!(count_keys(&frontend).await, 100);
        let (renew, asked) = (pb::LeaseKeepAliveRequest { id: 7 }, Instant::now());
        let renewed = keep_alive(&frontend, &Context::default(), renew).await.expect("answered");
        assert_eq!(renewed.ttl, 0, "it has expired nevertheless");
        assert!(asked.elapsed() < time_limit(Duration::from_secs(2)), "the renewal does not wait for the end");
        let before = published.keyspace.current_revision();
        published.set_free_bytes(u64::MAX);
        wait_for_end(7).await;
        assert_eq!((count_keys(&frontend).await, published.keyspace.current_revision()), (0, before + 2));
        while frontend.shared.lessor.expired() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(frontend.shared.lessor.expired(), 2);
        lessor.abort();
    });
    member.stop();
}

#[test]
fn a_lease_that_ends_in_parts_delays_no_other() {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    (6..=8).for_each(|id| grant(&member, id, 2));
    put(&member, "one", 6);
    put(&member, "other", 8);
    member.wait(async |frontend| {
        put_large_values(&frontend, 7).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        for id in 6..=8 {
            wait_for_end(&frontend, id).await;
        }
        let last = frontend.shared.published.keyspace.current_revision();
        assert_eq!(count_keys_at(&frontend, last).await, 0);
        let left = count_keys_at(&frontend, last - 1).await;
        assert!((1..100).contains(&left), "{left} keys were left for the last part");
        let others =
            pb::RangeRequest { key: "o".into(), range_end: "p".into(), revision: last - 1, ..Default::default() };
        match frontend.call(&Context::default(), Request::Range(others)).await {
            Ok(Reply::Range(range)) => assert_eq!(range.count, 0, "the other leases have ended earlier"),
            other => panic!("{other:?}"),
        }
        lessor.abort();
    });
    member.stop();
}

/// Long reads may occupy the whole pool.
#[test]
fn leases_end_while_long_reads_wait() {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    grant(&member, 7, 2);
    grant(&member, 8, 2);
    put(&member, "other", 8);
    member.wait(async |frontend| {
        // With these values, the memory for the end of a lease can only be found by reading its keys.
        put_large_values(&frontend, 0).await;
        for n in 0..300 {
            let put = pb::PutRequest { key: format!("l{n}").into(), lease: 7, ..Default::default() };
            frontend.call(&Context::default(), Request::Put(put)).await.expect("put");
        }
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        wait_for_end(&frontend, 7).await;
        wait_for_end(&frontend, 8).await;
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
        assert_eq!(count_keys(&frontend).await, 100);
        lessor.abort();
    });
    member.stop();
}

async fn wait_for_end(frontend: &Frontend, id: i64) {
    while frontend.shared.lessor.list().expect("it can be read").contains(&id) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A leader in a cluster with a learner, which does not run.
pub fn member_with_learner() -> TestMember {
    let member = TestMember::with_settings(Settings { strict_changes: false, ..Settings::default() });
    let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://b:1".into()], is_learner: true };
    member.call(Request::MemberAdd(add)).expect("added");
    member
}

/// Pauses apply, with a committed command before it.
async fn keep_apply_busy(member: &TestMember) {
    let put = Request::Put(pb::PutRequest { key: "other".into(), ..Default::default() });
    member.hold_request(Context::default(), put).await;
}

/// The shortest TTL is two seconds.
#[test]
fn a_renewed_lease_survives_a_busy_apply() {
    let member = member_with_learner();
    grant(&member, 7, 2);
    put(&member, "k", 7);
    member.wait(async |frontend| {
        let lessor = frontend.clone();
        let lessor = tokio::task::spawn_local(async move { lessor.run_lessor().await });
        keep_apply_busy(&member).await;
        for _ in 0..8 {
            let renew = pb::LeaseKeepAliveRequest { id: 7 };
            let renewed = keep_alive(&frontend, &Context::default(), renew).await.expect("it leads");
            assert_eq!(renewed.ttl, 2);
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        member.release_apply();
        // Also after the next check of the lessor.
        tokio::time::sleep(2 * LEASE_CHECK_INTERVAL).await;
        lessor.abort();
    });
    assert!(exists(&member, "k"));
    member.stop();
}

/// An unknown lease may have been granted by a command that is not applied yet.
#[test]
fn a_waiting_renewal_does_not_delay_the_next_ones() {
    const OTHERS: usize = 200;
    let ids = || std::iter::once(8).chain([7; OTHERS]);
    let member = member_with_learner();
    grant(&member, 7, 60);
    let sink = Sink::new(1 << 20);
    member.wait(async |frontend| {
        keep_apply_busy(&member).await;
        let requests = ids().map(|id| Ok(pb::LeaseKeepAliveRequest { id }));
        let (serving, answers) = (frontend.clone(), sink.clone());
        let served = tokio::task::spawn_local(async move {
            serving.lease_keep_alive(Context::default(), Box::pin(futures_util::stream::iter(requests)), answers).await;
        });
        let begun = Instant::now();
        while frontend.shared.lessor.renewed() < OTHERS as u64 {
            assert!(
                begun.elapsed() < time_limit(Duration::from_secs(5)),
                "only {} are renewed",
                frontend.shared.lessor.renewed()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(matches!(sink.take(Waker::noop()), NextMessage::Pending), "answers keep the order of the requests");
        member.release_apply();
        served.await.expect("no panic");
    });
    for (id, ttl) in ids().map(|id| (id, if id == 7 { 60 } else { 0 })) {
        let NextMessage::Message(parts) = sink.take(Waker::noop()) else { panic!("an answer is missing") };
        let response = pb::LeaseKeepAliveResponse::decode(&parts.concat()[..]).expect("a response");
        assert_eq!((response.id, response.ttl), (id, ttl));
    }
    assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Ok(()))));
    member.stop();
}
