//! Requests through the front end that need concurrency, disconnecting callers, or time. Scripts cover the rest.

use std::rc::Rc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::command::Kind;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink};
use daymark_member::config::requests::Settings;
use daymark_member::frontend::Frontend;
use daymark_member::read::READ_TRIES_MAX;
use daymark_net::handler::Handler as _;
use daymark_state::published::DiskSpace;
use daymark_storage::backend::{Family, WriteBatch};
use daymark_storage::mvcc::Revision;
use daymark_storage::mvcc::layout::revision_key;
use daymark_test_support::time_limit;
use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::stream;
use prost::Message;
use std::task::Waker;

use crate::member::{TestMember, keep_alive, long_timeout};

fn put(key: String) -> Request {
    Request::Put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
}

async fn revision(frontend: &Rc<Frontend>, request: Request) -> i64 {
    match frontend.call(&Context::default(), request).await {
        Ok(Reply::Put(put)) => put.header.expect("a header").revision,
        other => panic!("{other:?}"),
    }
}

/// Writes more than a range reads on the net thread.
const LONG: usize = 3 * limits::RANGE_INLINE_BYTES_MAX / 1000;

async fn put_long_list(frontend: &Rc<Frontend>, fill: u8) -> i64 {
    let puts = (0..LONG).map(|n| {
        let put =
            pb::PutRequest { key: format!("list/{n:04}").into(), value: vec![fill; 1000].into(), ..Default::default() };
        revision(frontend, Request::Put(put))
    });
    join_all(puts).await.into_iter().max().expect("some")
}

fn long_list() -> pb::RangeRequest {
    pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() }
}

/// Leaves more tombstones below `prefix` than the net thread passes, also for a count. Live keys lie between them, so no
/// scan can skip them. Returns the number of these.
async fn leave_tombstones(frontend: &Rc<Frontend>, prefix: &str) -> usize {
    let (key, kept) = (|n: usize| format!("{prefix}{n:04}"), limits::RANGE_INLINE_STEPS_MAX / 100 + 1);
    join_all((0..100 * kept).map(|n| revision(frontend, put(key(n))))).await;
    for n in (0..100 * kept).step_by(100) {
        let delete = pb::DeleteRangeRequest { key: key(n).into(), range_end: key(n + 99).into(), ..Default::default() };
        frontend.call(&Context::default(), Request::DeleteRange(delete)).await.expect("deleted");
    }
    kept
}

/// Starts `read`, and runs `meanwhile` before the pool begins with it.
async fn while_it_waits_for_the_pool(
    frontend: &Rc<Frontend>,
    read: Request,
    meanwhile: impl AsyncFnOnce(),
) -> Result<Reply, Error> {
    let (release, held) = mpsc::channel::<()>();
    let occupied = tokio::task::spawn_blocking(move || held.recv());
    let context = Context::default();
    let mut read = Box::pin(frontend.call(&context, read));
    assert!((&mut read).now_or_never().is_none(), "it is read on the pool");
    meanwhile().await;
    release.send(()).expect("it is held");
    let answer = read.await;
    occupied.await.expect("no panic").expect("released");
    answer
}

/// Long reads may occupy the whole pool, and clients that wait for a lock read its queue with such ranges.
#[test]
fn a_small_range_is_read_at_once_in_any_order() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let first = revision(&frontend, put("list/b".into())).await;
        for key in ["list/c", "list/a"] {
            revision(&frontend, put(key.into())).await;
        }
        let context = Context::default();
        let at_once = |range| match frontend.call(&context, Request::Range(range)).now_or_never() {
            Some(Ok(Reply::Range(range))) => {
                let keys: Vec<_> = range.kvs.iter().map(|kv| kv.key[5]).collect();
                (String::from_utf8(keys).expect("letters"), range.more, range.count)
            }
            other => panic!("{other:?}"),
        };
        let descending = |target: SortTarget| pb::RangeRequest {
            sort_order: SortOrder::Descend as i32,
            sort_target: target as i32,
            ..long_list()
        };
        assert_eq!(at_once(descending(SortTarget::Key)), ("cba".into(), false, 3));
        assert_eq!(at_once(descending(SortTarget::Create)), ("acb".into(), false, 3));
        let last_before =
            pb::RangeRequest { limit: 1, max_create_revision: first + 1, ..descending(SortTarget::Create) };
        assert_eq!(at_once(last_before), ("c".into(), true, 3));
        assert_eq!(at_once(pb::RangeRequest { min_mod_revision: first + 1, ..long_list() }), ("ac".into(), false, 3));
        assert_eq!(at_once(pb::RangeRequest { limit: 1, ..long_list() }), ("a".into(), true, 3));
        assert_eq!(at_once(pb::RangeRequest { count_only: true, ..long_list() }), (String::new(), false, 3));
    });
    member.stop();
}

/// A count reads up to a thousand keys at each end of its range.
#[test]
fn a_count_does_not_wait_for_long_reads() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        join_all((0..2000).map(|n| revision(&frontend, put(format!("list/{n:04}"))))).await;
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let (key, range_end) = ("list/0001".into(), "list/1999".into());
        let count = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        match frontend.call(&Context::default(), Request::Range(count)).now_or_never() {
            Some(Ok(Reply::Range(range))) => assert_eq!(range.count, 1998),
            other => panic!("{other:?}"),
        }
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
    });
    member.stop();
}

/// Clients continue with a watch from the next revision.
#[test]
fn a_list_is_complete_at_the_revision_in_its_header() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let kept = leave_tombstones(&frontend, "list/old").await;
        let listed = put_long_list(&frontend, b'a').await;
        let requests = [
            long_list(),
            pb::RangeRequest { limit: 5, ..long_list() },
            pb::RangeRequest { count_only: true, ..long_list() },
            pb::RangeRequest { revision: listed, ..long_list() },
        ];
        for (round, request) in requests.into_iter().enumerate() {
            let (before, key) = (frontend.shared.published.keyspace.current_revision(), format!("list/new{round}"));
            let answer = while_it_waits_for_the_pool(&frontend, Request::Range(request.clone()), async || {
                revision(&frontend, put(key)).await;
            });
            let Ok(Reply::Range(list)) = answer.await.expect("a list").into_whole().await else {
                panic!("{request:?}")
            };
            assert_eq!(list.header.expect("a header").revision, before, "{request:?}");
            let keys = LONG + kept + if request.revision > 0 { 0 } else { round };
            assert_eq!(list.count, keys as i64, "{request:?}");
        }
    });
    member.stop();
}

/// Only a request with a revision may fail because that is compacted.
#[test]
fn a_read_of_the_current_revision_is_never_compacted() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let range = pb::request_op::Request::RequestRange(long_list());
        let txn =
            pb::TxnRequest { success: vec![pb::RequestOp { request: Some(range.clone()) }], ..Default::default() };
        let mut old = put_long_list(&frontend, b'a').await;
        for (fill, read) in [(b'b', Request::Range(long_list())), (b'c', Request::Txn(txn))] {
            let changed = async || {
                old = put_long_list(&frontend, fill).await;
                let compact = pb::CompactionRequest { revision: old, physical: false };
                frontend.call(&Context::default(), Request::Compact(compact)).await.expect("compacted");
                frontend.shared.published.keyspace.drop_history().expect("dropped");
            };
            let list =
                match while_it_waits_for_the_pool(&frontend, read, changed).await.expect("a list").into_whole().await {
                    Ok(Reply::Range(list)) => list,
                    Ok(Reply::Txn(mut txn)) => match txn.responses.pop().and_then(|response| response.response) {
                        Some(pb::response_op::Response::ResponseRange(list)) => list,
                        other => panic!("{other:?}"),
                    },
                    other => panic!("{other:?}"),
                };
            assert_eq!(list.header.expect("a header").revision, old);
            assert!(list.kvs.len() == LONG && list.kvs.iter().all(|kv| kv.value[0] == fill));
        }
        let named = pb::RangeRequest { revision: old - 1, ..long_list() };
        assert_eq!(frontend.call(&Context::default(), Request::Range(named)).await.err(), Some(Error::Compacted));
    });
    member.stop();
}

/// Its compares may read long ranges.
#[test]
fn a_transaction_with_a_compacted_revision_fails_at_once() {
    let member = TestMember::new();
    for _ in 0..2 {
        member.call(put("k".into())).expect("put");
    }
    let revision = member.frontend.shared.published.keyspace.current_revision();
    member.call(Request::Compact(pb::CompactionRequest { revision, physical: false })).expect("compacted");
    let old = pb::RangeRequest { key: "k".into(), revision: revision - 1, ..Default::default() };
    let greater = pb::compare::CompareResult::Greater as i32;
    let txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: "k".into(), result: greater, ..Default::default() }],
        success: vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(old)) }],
        ..Default::default()
    };
    let before = member.backend.looked_up();
    assert_eq!(member.call(Request::Txn(txn)).err(), Some(Error::Compacted));
    let looked_up = member.backend.looked_up() - before;
    assert!((1..READ_TRIES_MAX as u64).contains(&looked_up), "{looked_up}");
    member.stop();
}

#[test]
fn a_canceled_transaction_stops_its_compares() {
    const COMPARES: usize = 500_000;
    let member = TestMember::with_settings(Settings { max_txn_ops: COMPARES, ..long_timeout() });
    member.wait(async |frontend| {
        put_long_list(&frontend, b'a').await;
        // Each pair has a version above 0, so each compare reads all of them.
        let greater = pb::compare::CompareResult::Greater as i32;
        let list = long_list();
        let compare = pb::Compare { key: list.key, range_end: list.range_end, result: greater, ..Default::default() };
        let txn = pb::TxnRequest { compare: vec![compare; COMPARES], ..Default::default() };
        let context = Context::default();
        let mut read = Box::pin(frontend.call(&context, Request::Txn(txn)));
        assert!((&mut read).now_or_never().is_none(), "it is read on the pool");
        // The pool has begun by then.
        assert!(tokio::time::timeout(Duration::from_millis(50), &mut read).await.is_err());
        drop(read);
        let list = frontend.call(&context, Request::Range(long_list()));
        let list = tokio::time::timeout(time_limit(Duration::from_secs(2)), list).await;
        assert!(list.expect("the pool is free").is_ok());
    });
    member.stop();
}

#[test]
fn many_callers_share_log_entries() {
    let member = TestMember::new();
    let before = member.frontend.shared.published.applied_index();
    let mut revisions = member.wait(async |frontend| {
        join_all((0..3000).map(|n| {
            let frontend = frontend.clone();
            async move { revision(&frontend, put(format!("k{n:04}"))).await }
        }))
        .await
    });
    let in_order = revisions.is_sorted();
    revisions.sort_unstable();
    assert_eq!(revisions, (2..3002).collect::<Vec<_>>());
    assert!(in_order, "commands of one thread are applied in order");
    let entries = member.frontend.shared.published.applied_index() - before;
    assert!(entries < 20, "3000 puts took {entries} log entries");
    member.stop();
}

#[test]
fn a_canceled_write_does_not_affect_others() {
    let member = TestMember::new();
    let last = member.wait(async |frontend| {
        // Waits for a leader, because writes that are canceled earlier are never proposed.
        assert_eq!(revision(&frontend, put("first".into())).await, 2);
        for round in 0..20 {
            let context = Context::default();
            let mut gone = Box::pin(frontend.call(&context, put(format!("gone{round}"))));
            assert!((&mut gone).now_or_never().is_none(), "it has to be committed first");
            let stays = revision(&frontend, put("stays".into()));
            drop(gone);
            assert_eq!(stays.await, 4 + 2 * round, "the canceled write was already proposed and takes effect");
        }
        revision(&frontend, put("last".into())).await
    });
    assert_eq!(last, 43);
    member.stop();
}

/// A read may pass far more records than it returns, and would delay all others on its net thread.
#[test]
fn a_read_that_passes_many_records_runs_on_the_pool() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let context = Context::default();
        let found = |answer: Result<Reply, Error>| match answer {
            Ok(Reply::Range(range)) => (range.kvs.len(), range.count),
            other => panic!("{other:?}"),
        };
        let at_once =
            |range| found(frontend.call(&context, Request::Range(range)).now_or_never().expect("read at once"));
        let on_pool =
            async |range| found(while_it_waits_for_the_pool(&frontend, Request::Range(range), async || {}).await);

        let first = revision(&frontend, put("k".into())).await;
        let of_key = |revision| pb::RangeRequest { key: "k".into(), revision, ..Default::default() };
        join_all((0..100).map(|_| revision(&frontend, put("k".into())))).await;
        assert_eq!(at_once(of_key(first)), (1, 1), "a few changes back");
        join_all((0..2000).map(|_| revision(&frontend, put("k".into())))).await;
        assert_eq!(at_once(of_key(first)), (1, 1), "many changes back, with a shortcut");
        assert_eq!(at_once(of_key(0)), (1, 1));

        let list = || pb::RangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };
        join_all((0..5000).map(|n| revision(&frontend, put(format!("list/{n}"))))).await;
        let delete = pb::DeleteRangeRequest { key: "list/".into(), range_end: "list0".into(), ..Default::default() };
        frontend.call(&context, Request::DeleteRange(delete)).await.expect("deleted");
        assert_eq!(on_pool(list()).await, (0, 0), "the read passes the tombstones");
        revision(&frontend, put("list/9999".into())).await;
        assert_eq!(at_once(list()), (1, 1), "the next read skips them");
        let keys = leave_tombstones(&frontend, "list/old").await + 1;
        assert_eq!(on_pool(list()).await, (keys, keys as i64));
        assert_eq!(on_pool(pb::RangeRequest { limit: 1, ..list() }).await, (1, keys as i64));
    });
    member.stop();
}

/// All other writes would wait while apply reads, on every member.
#[test]
fn a_writing_transaction_may_read_far_back_but_not_endlessly() {
    let member = TestMember::with_settings(Settings { max_txn_ops: 100_000, ..long_timeout() });
    member.wait(async |frontend| {
        let first = revision(&frontend, put("k".into())).await;
        join_all((0..2000).map(|_| revision(&frontend, put("k".into())))).await;
        let last = frontend.shared.published.keyspace.current_revision();
        let call = async |reads: usize, revision| {
            let read = pb::RangeRequest { key: "k".into(), revision, ..Default::default() };
            let op = |request| pb::RequestOp { request: Some(request) };
            let mut success = vec![op(pb::request_op::Request::RequestRange(read)); reads];
            success.push(op(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: "l".into(),
                ..Default::default()
            })));
            let txn = pb::TxnRequest { success, ..Default::default() };
            frontend.call(&Context::default(), Request::Txn(txn)).await.map(|_| ())
        };
        assert_eq!(call(90_000, first).await, Err(Error::ReadTooLong));
        assert_eq!(frontend.shared.published.keyspace.current_revision(), last, "nothing is written");
        assert_eq!(call(100, first).await, Ok(()), "200,000 changes");
        assert_eq!(call(100, last).await, Ok(()));
        assert_eq!(call(1, last + 100).await, Err(Error::FutureRevision));
    });
    member.stop();
}

#[test]
fn headers_name_the_cluster_the_member_and_the_term() {
    let member = TestMember::new();
    let header = member.wait(async |frontend| match frontend.call(&Context::default(), put("k".into())).await {
        Ok(Reply::Put(put)) => put.header,
        other => panic!("{other:?}"),
    });
    let header = header.expect("a header");
    assert_eq!((header.cluster_id, header.member_id), (crate::member::CLUSTER, crate::member::MEMBER));
    assert!(header.raft_term > 0);
    member.stop();
}

/// This test waits for a real lease, whose shortest TTL is two seconds.
#[test]
fn a_full_disk_delays_deletes_and_lease_ends() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let call = async |request| frontend.call(&Context::default(), request).await.map(|_| ());
        call(Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 2 })).await.expect("a lease");
        revision(&frontend, put("k".into())).await;
        let delete = || Request::DeleteRange(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
        let published = frontend.shared.published.clone();
        published.set_disk_space(DiskSpace::Exhausted);
        assert_eq!(call(put("k".into())).await, Err(Error::NoSpace));
        assert_eq!(call(delete()).await, Err(Error::NoSpace));
        let compact = pb::CompactionRequest { revision: 2, physical: true };
        assert_eq!(call(Request::Compact(compact)).await, Ok(()));
        assert_eq!(call(Request::Range(long_list())).await, Ok(()));
        let kept = keep_alive(&frontend, &Context::default(), pb::LeaseKeepAliveRequest { id: 1 }).await;
        assert_eq!(kept.expect("it leads").ttl, 2);
        let leases = async || match frontend.call(&Context::default(), Request::LeaseLeases(Default::default())).await {
            Ok(Reply::LeaseLeases(reply)) => reply.leases.len(),
            other => panic!("{other:?}"),
        };
        let over = async {
            // Longer than the TTL, the grace and the check interval of the lessor.
            tokio::time::sleep(Duration::from_millis(4200)).await;
            assert_eq!(leases().await, 1, "its end would add to history");
            published.set_disk_space(DiskSpace::Low);
            while leases().await > 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert_eq!(call(delete()).await, Ok(()));
            assert_eq!(call(put("k".into())).await, Err(Error::NoSpace));
            published.set_disk_space(DiskSpace::Ok);
            assert_eq!(call(put("k".into())).await, Ok(()));
        };
        tokio::select! {
            () = over => {}
            () = frontend.run_lessor() => panic!("the lessor has stopped"),
        }
    });
    member.stop();
}

/// A member that cannot apply a committed command would fail again after each start.
#[test]
fn a_delete_that_needs_too_much_memory_is_refused() {
    let settings = Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() };
    let member = TestMember::with_settings(settings);
    member.wait(async |frontend| {
        let call = async |request| frontend.call(&Context::default(), request).await.map(|_| ());
        for n in 0..100 {
            let put = pb::PutRequest {
                key: format!("k{n:02}").into(),
                value: vec![b'v'; 100_000].into(),
                ..Default::default()
            };
            revision(&frontend, Request::Put(put)).await;
        }
        let delete = |start: &'static str, end: &'static str| pb::DeleteRangeRequest {
            key: start.into(),
            range_end: end.into(),
            ..Default::default()
        };
        let txn = |delete: pb::DeleteRangeRequest| {
            let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) };
            Request::Txn(pb::TxnRequest { success: vec![op], ..Default::default() })
        };
        let published = frontend.shared.published.clone();
        let current = || published.keyspace.current_revision();
        let before = current();
        // 10 MB of values need twice as much memory or disk space.
        let needs_memory = Err(Error::DeleteTooLarge(16 << 20));
        assert_eq!(call(Request::DeleteRange(delete("k", "l"))).await, needs_memory);
        assert_eq!(call(txn(delete("k", "l"))).await, needs_memory);
        published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES + (4 << 20));
        assert_eq!(call(Request::DeleteRange(delete("k", "l"))).await, Err(Error::NoSpace));
        assert_eq!(call(txn(delete("k", "l"))).await, Err(Error::NoSpace));
        assert_eq!(current(), before, "nothing is deleted");
        assert_eq!(call(Request::DeleteRange(delete("k0", "k1"))).await, Ok(()));
        assert_eq!(call(txn(delete("k1", "k2"))).await, Ok(()));
        assert_eq!(current(), before + 2);
        published.set_free_bytes(0);
        assert_eq!(call(Request::DeleteRange(delete("k2", ""))).await, Ok(()), "a single key is not measured");
    });
    member.stop();
}

/// The size limit may have been larger before, or may be larger on another member.
#[test]
fn values_above_the_request_limit_are_measured() {
    let settings = Settings { delete_memory_bytes_max: 16 << 20, max_request_bytes: 10_000, ..Settings::default() };
    let member = TestMember::with_settings(settings);
    member.wait(async |frontend| {
        for n in 0..100 {
            let value = vec![b'v'; 100_000].into();
            let put = pb::PutRequest { key: format!("k{n:02}").into(), value, ..Default::default() };
            // A member with a larger limit would propose this.
            frontend.proposer.propose_own(Kind::Put, &put).await.expect("put");
        }
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let answer = frontend.call(&Context::default(), Request::DeleteRange(delete)).await.map(|_| ());
        assert_eq!(answer, Err(Error::DeleteTooLarge(16 << 20)));
    });
    member.stop();
}

/// History keeps replaced values, so applying a few bytes can need gigabytes, again at each start.
#[test]
fn writes_that_replace_large_values_share_a_budget() {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    member.wait(async |frontend| {
        let put = |n, bytes| pb::PutRequest {
            key: format!("k{n:02}").into(),
            value: vec![b'v'; bytes].into(),
            ..Default::default()
        };
        join_all((0..100).map(|n| revision(&frontend, Request::Put(put(n, 100_000))))).await;
        // Each of them checks the size of the data.
        tokio::time::sleep(3 * limits::NET_TICK).await;
        let all = |bytes| {
            let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n, bytes))) };
            Request::Txn(pb::TxnRequest { success: (0..100).map(op).collect(), ..Default::default() })
        };
        let before = frontend.shared.published.keyspace.current_revision();
        let refused = frontend.call(&Context::default(), all(1)).await.map(|_| ());
        assert_eq!(refused, Err(Error::DeleteTooLarge(16 << 20)));
        assert_eq!(frontend.shared.published.keyspace.current_revision(), before);
        let entries = frontend.shared.published.applied_index();
        join_all((0..100).map(|n| revision(&frontend, Request::Put(put(n, 1))))).await;
        let entries = frontend.shared.published.applied_index() - entries;
        assert!(entries >= 3, "{entries}: each has memory for 8 MiB");
    });
    member.stop();
}

/// Runs a transaction. Returns its result, and how often the thread has run other tasks meanwhile.
async fn in_turns(frontend: &Rc<Frontend>, txn: pb::TxnRequest) -> (Result<(), Error>, usize) {
    let (context, mut turns) = (Context::default(), 0);
    let mut call = Box::pin(frontend.call(&context, Request::Txn(txn)));
    let answer = std::future::poll_fn(|cx| {
        turns += 1;
        call.as_mut().poll(cx)
    });
    (answer.await.map(|_| ()), turns)
}

/// Each range may pass many records.
#[test]
fn a_transaction_with_many_ranges_does_not_block_others() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        revision(&frontend, put("list/a".into())).await;
        let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(long_list())) };
        let txn = pb::TxnRequest { success: vec![op; 20], ..Default::default() };
        let (answer, turns) = in_turns(&frontend, txn).await;
        assert_eq!(answer, Ok(()));
        assert!(turns > 1, "it is read on the pool");
    });
    member.stop();
}

#[test]
fn a_transaction_with_many_large_keys_does_not_block_others() {
    let member = TestMember::with_settings(Default::default());
    member.wait(async |frontend| {
        for n in 0..20 {
            let value = vec![b'v'; 1 << 20].into();
            let put = pb::PutRequest { key: format!("k{n:02}").into(), value, ..Default::default() };
            revision(&frontend, Request::Put(put)).await;
        }
        let read = async |keys: usize| {
            let get = |n| {
                let range = pb::RangeRequest { key: format!("k{n:02}").into(), ..Default::default() };
                pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
            };
            let txn = pb::TxnRequest { success: (0..keys).map(get).collect(), ..Default::default() };
            in_turns(&frontend, txn).await
        };
        let (answer, turns) = read(10).await;
        assert_eq!(answer, Ok(()));
        assert!(turns > 1, "they are read on the pool");
    });
    member.stop();
}

#[test]
fn large_replies_to_writes_keep_only_their_keys() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        let value = || vec![b'v'; 1 << 20].into();
        let put = |n| pb::PutRequest { key: format!("k{n:02}").into(), value: value(), ..Default::default() };
        join_all((0..60).map(|n| revision(&frontend, Request::Put(put(n))))).await;
        let all = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        // Small requests, so that one write batch may have all of them.
        let small = pb::PutRequest { key: "k".into(), ..Default::default() };
        let ops = [pb::request_op::Request::RequestPut(small), pb::request_op::Request::RequestRange(all)];
        let success = ops.map(|op| pb::RequestOp { request: Some(op) }).into();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let before = frontend.shared.published.keyspace.current_revision();
        let memory = &frontend.shared.published.responses;
        let _others = memory.count(memory.bytes_max() / 2);
        let context = Context::default();
        // They are proposed in one turn and share a log entry, so no reply is taken before the last one is built.
        let answers = join_all((0..10).map(|_| frontend.proposer.propose(&context, Kind::Txn, None, &txn))).await;
        assert_eq!(frontend.shared.published.keyspace.current_revision(), before + 10, "all writes have succeeded");
        assert!(memory.used() - memory.bytes_max() / 2 < 1 << 20);
        for reply in answers {
            assert!(reply.expect("a reply").into_whole().await.expect("its values").encoded_len() > 60 << 20);
        }
    });
    member.stop();
}

/// They could share a log entry and thus a write batch.
#[test]
fn concurrent_deletes_share_a_budget() {
    // Two of these deletes need more memory than the budget has, so the second waits for the first.
    let answers = [Ok(()), Ok(())];
    assert_eq!(delete_at_once(100, 100_000, [("k0", "k5"), ("k5", "l")]), (answers.into(), 2));
    // The first delete fits in any case. The others must be measured. The second one fits as well, but not in the log
    // entry of the first.
    let answers = [Ok(()), Ok(()), Ok(())];
    assert_eq!(delete_at_once(5, 1_100_000, [("k", "l"); 3]), (answers.into(), 3));
}

/// Runs deletes concurrently on a member with a budget of 16 MiB. Returns their results and the number of log entries.
fn delete_at_once<const N: usize>(
    keys: usize,
    value_bytes: usize,
    ranges: [(&'static str, &'static str); N],
) -> (Vec<Result<(), Error>>, u64) {
    let member = TestMember::with_settings(Settings { delete_memory_bytes_max: 16 << 20, ..Settings::default() });
    let answers = member.wait(async |frontend| {
        let put = |n| pb::PutRequest {
            key: format!("k{n:02}").into(),
            value: vec![b'v'; value_bytes].into(),
            ..Default::default()
        };
        join_all((0..keys).map(|n| revision(&frontend, Request::Put(put(n))))).await;
        while frontend.shared.published.keyspace.maintain_key_counts(1_000).expect("it can be read") {}
        let context = Context::default();
        let before = frontend.shared.published.applied_index();
        let delete = |start: &'static str, end: &'static str| {
            let (key, range_end) = (start.into(), end.into());
            let delete = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
            Box::pin(frontend.call(&context, Request::DeleteRange(delete)))
        };
        // The pool measures all of them before this thread proposes the first one.
        let mut deletes = ranges.map(|(start, end)| delete(start, end));
        assert!(deletes.iter_mut().all(|delete| delete.now_or_never().is_none()));
        let (tell, measured) = mpsc::channel();
        tokio::task::spawn_blocking(move || tell.send(()).expect("somebody waits"));
        measured.recv().expect("the pool has one thread");
        let answers: Vec<_> = join_all(deletes).await.into_iter().map(|answer| answer.map(|_| ())).collect();
        let entries = frontend.shared.published.applied_index() - before;
        let (start, end) = *ranges.last().expect("there is one");
        assert!(delete(start, end).await.is_ok(), "the other deletes have returned their memory");
        (answers, entries)
    });
    member.stop();
    answers
}

#[test]
fn the_reads_of_a_transaction_share_one_budget() {
    let settings =
        Settings { response_bytes_max: limits::MESSAGE_OVERHEAD_BYTES + 3 * LONG * 1050, ..Settings::default() };
    let member = TestMember::with_settings(settings);
    member.wait(async |frontend| {
        put_long_list(&frontend, b'a').await;
        let read = async |times: usize| {
            let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(long_list())) };
            let txn = pb::TxnRequest { success: vec![op; times], ..Default::default() };
            frontend.call(&Context::default(), Request::Txn(txn)).await.map(|_| ())
        };
        assert_eq!(read(3).await, Ok(()));
        assert!(matches!(read(4).await, Err(Error::ResponseTooLarge(..))));
    });
    member.stop();
}

/// The shortest TTL is two seconds.
#[test]
fn a_lease_ends_with_its_keys_unless_it_is_renewed() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let begin = Instant::now();
        for id in [1, 2] {
            let grant = pb::LeaseGrantRequest { id, ttl: 2 };
            frontend.call(&Context::default(), Request::LeaseGrant(grant)).await.expect("a lease");
            let put = pb::PutRequest { key: format!("k{id}").into(), lease: id, ..Default::default() };
            revision(&frontend, Request::Put(put)).await;
        }
        let renewed = async {
            let mut ended_after = None;
            while ended_after.is_none() || begin.elapsed() < Duration::from_secs(5) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let request = pb::LeaseKeepAliveRequest { id: 2 };
                let kept = keep_alive(&frontend, &Context::default(), request).await.expect("it leads");
                assert_eq!(kept.ttl, 2);
                let get = pb::RangeRequest { key: "k1".into(), range_end: "k3".into(), ..Default::default() };
                let Ok(Reply::Range(left)) = frontend.call(&Context::default(), Request::Range(get)).await else {
                    panic!("no answer")
                };
                let keys: Vec<_> = left.kvs.iter().map(|kv| kv.key.clone()).collect();
                assert!(keys.contains(&"k2".into()), "renewed, and gone after {:?}", begin.elapsed());
                if keys.len() == 1 && ended_after.is_none() {
                    ended_after = Some(begin.elapsed());
                }
            }
            ended_after.expect("the other lease has ended")
        };
        let ended_after = tokio::select! {
            ended_after = renewed => ended_after,
            () = frontend.run_lessor() => panic!("the lessor has stopped"),
        };
        // The lease is younger than the leadership, so it gets no grace. The lessor checks every half second.
        assert!(ended_after >= Duration::from_millis(1950), "{ended_after:?}");
        assert!(ended_after < time_limit(Duration::from_millis(4000)), "{ended_after:?}");
        let request = pb::LeaseKeepAliveRequest { id: 1 };
        assert_eq!(keep_alive(&frontend, &Context::default(), request).await.expect("it leads").ttl, 0);
    });
    member.stop();
}

#[test]
fn a_keep_alive_stream_answers_each_message() {
    let member = TestMember::new();
    let sink = Sink::new(1 << 20);
    member.wait(async |frontend| {
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        frontend.call(&Context::default(), Request::LeaseGrant(grant)).await.expect("a lease");
        let requests = [7, 8, 7].map(|id| Ok(pb::LeaseKeepAliveRequest { id }));
        frontend.lease_keep_alive(Context::default(), Box::pin(stream::iter(requests)), sink.clone()).await;
    });
    for (id, ttl) in [(7, 60), (8, 0), (7, 60)] {
        let NextMessage::Message(parts) = sink.take(Waker::noop()) else { panic!("an answer is missing") };
        let response = pb::LeaseKeepAliveResponse::decode(&parts.concat()[..]).expect("a response");
        assert_eq!((response.id, response.ttl), (id, ttl));
        assert!(response.header.is_some_and(|header| header.member_id == crate::member::MEMBER));
    }
    assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Ok(()))));
    member.stop();
}

/// A client must not be able to stop the member. `stop` fails if the member had a fatal error.
#[test]
fn an_invalid_message_ends_only_its_keep_alive_stream() {
    let member = TestMember::new();
    for error in [
        Error::Protocol("unexpected EOF".into()),
        Error::Malformed("bits".into()),
        Error::MessageTooLarge(2, 1),
        Error::Canceled,
    ] {
        let sink = Sink::new(1 << 20);
        let requests = Box::pin(stream::iter([Err(error.clone())]));
        member.wait(async |frontend| frontend.lease_keep_alive(Context::default(), requests, sink.clone()).await);
        assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(end)) if end == error));
    }
    member.stop();
}

#[test]
fn the_ttl_begins_with_the_reply_to_the_grant() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let left = async || {
            let ask = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
            match frontend.call(&Context::default(), Request::LeaseTimeToLive(ask)).await {
                Ok(Reply::LeaseTimeToLive(left)) => left.ttl,
                other => panic!("{other:?}"),
            }
        };
        // The leadership begins before the grant, so the lease gets no grace.
        assert_eq!(left().await, -1);
        let begun = Instant::now();
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 60 };
        frontend.call(&Context::default(), Request::LeaseGrant(grant)).await.expect("a lease");
        // The clock of the lessor has a resolution of one millisecond.
        tokio::time::sleep(Duration::from_millis(5)).await;
        let left = left().await;
        let least = 59 - (begun.elapsed() + Duration::from_millis(1)).as_secs() as i64;
        assert!((least..=59).contains(&left), "{left} s is not 60 s minus the elapsed time, rounded down");
    });
    member.stop();
}

/// Otherwise its clients would repeat the watch for ever.
#[test]
fn a_watch_that_needs_damaged_history_stops_the_member() {
    let member = TestMember::new();
    let engine = member.engine.clone();
    member.wait(async |frontend| {
        let start_revision = revision(&frontend, put("a".into())).await;
        revision(&frontend, put("a".into())).await;
        let mut damage = WriteBatch::default();
        damage.delete(Family::Undo, &revision_key(Revision::first_of(start_revision)));
        frontend.shared.published.keyspace.backend().write(&mut damage).expect("maps can be written");
        let sink = Sink::new(1 << 10);
        let stream = engine.borrow_mut().open(sink.clone());
        let create = pb::WatchCreateRequest { key: "a".into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        engine.borrow_mut().handle_request(stream, request);
        while !sink.is_closed() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    let facts = member.last_words();
    assert!(facts.contains("history has no record of revision"), "{facts}");
    member.stop();
}

#[test]
fn operations_of_apply_and_the_lessor_are_counted() {
    let member = TestMember::new();
    member.wait(async |frontend| {
        let call = async |request| frontend.call(&Context::default(), request).await.expect("it is served");
        call(put("a".into())).await;
        let ops = [
            pb::request_op::Request::RequestPut(pb::PutRequest { key: "b".into(), ..Default::default() }),
            pb::request_op::Request::RequestRange(pb::RangeRequest { key: "a".into(), ..Default::default() }),
            pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: "a".into(),
                ..Default::default()
            }),
        ];
        let success = ops.map(|op| pb::RequestOp { request: Some(op) }).to_vec();
        call(Request::Txn(pb::TxnRequest { success, ..Default::default() })).await;
        for id in [1, 2] {
            call(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })).await;
        }
        call(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 2 })).await;
        for id in [1, 2] {
            let request = pb::LeaseKeepAliveRequest { id };
            keep_alive(&frontend, &Context::default(), request).await.expect("it leads");
        }
        let counters = &frontend.shared.published.counters;
        let counts = [&counters.puts, &counters.deletes, &counters.ranges, &counters.txns].map(|one| one.value());
        assert_eq!(counts, [2, 1, 1, 1], "puts, deletes, ranges, transactions");
        assert_eq!((counters.leases_granted.value(), counters.leases_revoked.value()), (2, 1));
        assert_eq!(frontend.shared.lessor.renewed(), 1);
    });
    member.stop();
}
