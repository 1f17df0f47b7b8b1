//! How many writes share a log entry on a member with little memory, and which deletes it admits.

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::{FormatStep, Kind};
use daymark_core::request::{Context, Request};
use daymark_member::config::requests::Settings;
use daymark_storage::mvcc::layout::FORMAT_LARGE_VALUES;
use futures_util::future::join_all;

use crate::member::{TestMember, long_timeout};

const MEMORY_BYTES: u64 = 32 << 20;
const LARGE_VALUES: usize = 20;

fn start(is_separate: bool) -> TestMember {
    let settings = Settings { delete_memory_bytes_max: MEMORY_BYTES, strict_changes: false, ..long_timeout() };
    let member = TestMember::with_settings(settings);
    if is_separate {
        let step = FormatStep { version: FORMAT_LARGE_VALUES, large_keys: Vec::new() };
        member.wait(async |frontend| frontend.proposer.propose_own(Kind::Format, &step).await).expect("raised");
    }
    member
}

fn filled(is_separate: bool, has_bookmark: bool) -> TestMember {
    let member = start(is_separate);
    entries(&member, LARGE_VALUES, |n| Request::Put(put("large", n, 1_000_000)));
    if has_bookmark {
        let (name, key, range_end) = ("all".into(), "a".into(), "z".into());
        let create = v1::CreateRequest { name, key, range_end, prev_kv: true, ..Default::default() };
        member.call(Request::BookmarkCreate(create)).expect("created");
    }
    member.wait(async |_| tokio::time::sleep(3 * daymark_core::limits::NET_TICK).await);
    member
}

fn key(prefix: &str, n: usize) -> Bytes {
    format!("{prefix}{n:04}").into()
}

fn put(prefix: &str, n: usize, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key(prefix, n), value: vec![b'v'; bytes].into(), ..Default::default() }
}

fn rewrite(prefix: &str, n: usize) -> Request {
    Request::Put(pb::PutRequest { ignore_value: true, ..put(prefix, n, 0) })
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, ..Default::default() })
}

/// Makes `count` calls at once, and returns how many log entries they take.
fn entries(member: &TestMember, count: usize, request: impl Fn(usize) -> Request) -> u64 {
    member.wait(async |frontend| {
        let (before, context) = (frontend.shared.published.applied_index(), Context::default());
        let calls = join_all((0..count).map(|n| frontend.call(&context, request(n))));
        for result in tokio::task::unconstrained(calls).await {
            result.expect("it is served");
        }
        frontend.shared.published.applied_index() - before
    })
}

#[test]
fn small_writes_share_an_entry_beside_large_values() {
    let kinds: [fn(usize) -> Request; 8] = [
        |n| Request::LeaseGrant(pb::LeaseGrantRequest { id: n as i64 + 1, ttl: 1000 }),
        |n| Request::Put(put("s", n, 1)),
        |n| rewrite("s", n),
        |n| Request::Put(pb::PutRequest { prev_kv: true, lease: n as i64 + 1, ..put("s", n, 1) }),
        |n| {
            let ops = ["t", "u"].map(|prefix| pb::RequestOp { request: Some(Op::RequestPut(put(prefix, n, 1))) });
            Request::Txn(pb::TxnRequest { success: ops.into(), ..Default::default() })
        },
        |n| delete(key("t", n), Bytes::new()),
        |n| delete(key("u", n), key("u", n + 1)),
        |n| Request::LeaseRevoke(pb::LeaseRevokeRequest { id: n as i64 + 1 }),
    ];
    for (is_separate, has_bookmark) in [(false, false), (true, false), (true, true)] {
        let member = filled(is_separate, has_bookmark);
        assert_eq!(kinds.map(|kind| entries(&member, 200, kind)), [1; 8], "{is_separate}, {has_bookmark}");
        member.stop();
    }
}

#[test]
fn only_large_values_that_apply_copies_fill_an_entry() {
    for (is_separate, has_bookmark, expected) in [(false, false, 4..=7), (true, false, 1..=1), (true, true, 4..=7)] {
        let member = filled(is_separate, has_bookmark);
        assert!(entries(&member, 9, |n| rewrite("large", n)) >= 3);
        let entries = entries(&member, LARGE_VALUES, |n| Request::Put(put("large", n, 1)));
        assert!(expected.contains(&entries), "{entries} with {is_separate}, {has_bookmark}");
        member.stop();
    }
}

#[test]
fn rewrites_of_a_value_that_is_about_to_grow_are_spread() {
    let member = filled(true, false);
    member.call(Request::Put(put("s", 0, 1))).expect("put");
    assert!(entries(&member, 31, |n| if n == 0 { Request::Put(put("s", 0, 1_000_000)) } else { rewrite("s", 0) }) >= 4);
    member.stop();
}

#[test]
fn separate_values_are_deleted_while_a_member_is_down() {
    let member = start(true);
    entries(&member, 1200, |n| Request::Put(put("pod", n, 15_000)));
    let add = pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".into()], is_learner: true };
    member.call(Request::MemberAdd(add)).expect("added");
    member.call(delete("p".into(), "q".into())).expect("deleted");
    member.stop();
}
