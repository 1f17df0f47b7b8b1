//! Transactions that write, and also read ranges or earlier revisions. All other writes wait while apply runs these
//! reads, so the front end measures them before it proposes the transaction.

use std::sync::Arc;
use std::sync::mpsc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::compare::CompareResult;
use daymark_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::error::Error;
use daymark_core::request::{Context, Request};
use daymark_core::response::ResponseMemory;
use daymark_member::config::requests::Settings;
use daymark_test_support::size;
use futures_util::future::join_all;

use crate::member::{TestMember, long_timeout};

fn put(key: String, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![b'v'; bytes].into(), ..Default::default() }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// A range that returns only the newest pair, but must read all of them.
fn newest() -> pb::RangeRequest {
    let (sort_order, sort_target) = (SortOrder::Descend as i32, SortTarget::Mod as i32);
    pb::RangeRequest { limit: 1, sort_order, sort_target, ..all() }
}

/// A transaction with `times` reads and a put.
fn txn(times: usize, read: pb::RangeRequest, written: pb::PutRequest) -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let mut success = vec![op(Op::RequestRange(read)); times];
    success.push(op(Op::RequestPut(written)));
    pb::TxnRequest { success, ..Default::default() }
}

#[test]
fn a_writing_transaction_with_long_reads_is_refused() {
    // Few large pairs, and many small ones. It takes millions of the small ones to reach the limit, so without
    // optimisation that case runs only with the other seeds of the long suite `crates`.
    let cases = if daymark_test_support::seed() == 1 { size(1, 2) } else { 2 };
    for (keys, bytes) in [(10, 1 << 20), (5_000, 10)].into_iter().take(cases) {
        let member = TestMember::with_settings(Settings { max_txn_ops: 2000, ..long_timeout() });
        member.wait(async |frontend| {
            let context = Context::default();
            let puts = (0..keys).map(|n| frontend.call(&context, Request::Put(put(format!("k{n:04}"), bytes))));
            assert!(join_all(puts).await.iter().all(Result::is_ok));
        });
        // Each has the whole time of a call, because a refusal takes seconds in memory.
        let call = |txn| member.call(Request::Txn(txn)).map(|_| ());
        let revision = || member.wait(async |frontend| frontend.shared.published.keyspace.current_revision());
        let before = revision();
        let small = || put("other".into(), 1);
        // Compares their versions with 0.
        let compare = |result: CompareResult| {
            let pb::RangeRequest { key, range_end, .. } = all();
            pb::Compare { key, range_end, result: result as i32, ..Default::default() }
        };
        let nested = Op::RequestTxn(txn(1200, newest(), small()));
        let refused = [
            txn(1200, newest(), small()),
            txn(1200, pb::RangeRequest { keys_only: true, ..newest() }, small()),
            txn(1200, pb::RangeRequest { max_create_revision: 1, ..all() }, small()),
            // Another write may create that revision in time.
            txn(1200, pb::RangeRequest { revision: before + 1, ..newest() }, small()),
            pb::TxnRequest { compare: vec![compare(CompareResult::Greater); 1200], ..txn(0, all(), small()) },
            pb::TxnRequest { failure: vec![pb::RequestOp { request: Some(nested) }], ..Default::default() },
        ];
        for txn in refused {
            assert_eq!(call(txn), Err(Error::ReadTooLong), "{keys} keys");
        }
        assert_eq!(revision(), before, "nothing is written");
        for times in [1, 10] {
            assert_eq!(call(txn(times, newest(), small())), Ok(()), "{times} of {keys} keys");
        }
        // The first key shows that the range is not empty.
        let if_none = vec![compare(CompareResult::Equal); 100];
        assert_eq!(call(pb::TxnRequest { compare: if_none, ..txn(0, all(), small()) }), Ok(()));
        member.stop();
    }
}

/// The measurement finds nothing in the store, but the reads find the values that the transaction puts.
#[test]
fn the_puts_of_a_transaction_count_for_its_reads() {
    let member = TestMember::with_settings(Settings { max_txn_ops: 4_000, ..long_timeout() });
    let call = |times| member.call(Request::Txn(txn(times, newest(), put("k".into(), 1 << 20)))).map(|_| ());
    assert_eq!(call(3600), Err(Error::ReadTooLong));
    assert_eq!(call(100), Ok(()));
    let elsewhere = pb::RangeRequest { key: "x".into(), range_end: "y".into(), ..newest() };
    assert!(member.call(Request::Txn(txn(3600, elsewhere, put("k".into(), 1 << 20)))).is_ok(), "no read finds the put");
    member.stop();
}

/// Each branch alone is within the bound, and only one of them runs.
#[test]
fn only_the_costlier_branch_counts() {
    let member = TestMember::with_settings(Settings { max_txn_ops: 4_000, ..long_timeout() });
    let success = txn(1500, newest(), put("k".into(), 1 << 19)).success;
    let both = pb::TxnRequest { success: success.clone(), failure: success, ..Default::default() };
    assert_eq!(member.call(Request::Txn(both)).map(|_| ()), Ok(()));
    member.stop();
}

/// Long reads may occupy the whole pool.
#[test]
fn a_transaction_with_small_reads_does_not_wait_for_long_ones() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        for times in [1, 100] {
            let txn = txn(times, newest(), put("k".into(), 1));
            assert!(frontend.call(&Context::default(), Request::Txn(txn)).await.is_ok());
        }
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
    });
    member.stop();
}

/// Clients that wait for a lock send such transactions.
#[test]
fn a_transaction_with_small_reads_needs_no_reply_memory() {
    let member = TestMember::with_settings(Default::default());
    let context = crate::member::counted_in(&Arc::new(ResponseMemory::new(0)));
    for times in [0, 10] {
        let txn = txn(times, newest(), put("k".into(), 1));
        assert_eq!(member.call_as(context.clone(), Request::Txn(txn)).map(|_| ()), Ok(()), "{times}");
    }
    member.stop();
}
