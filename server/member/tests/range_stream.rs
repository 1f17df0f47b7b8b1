//! RangeStream: its pieces together equal the response of a Range at one revision, and its memory is bounded by what
//! the client has not read.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::{Code, Error};
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink, StreamRequest};
use daymark_core::response::ResponseMemory;
use daymark_member::frontend::Frontend;
use daymark_member::services::STREAM_FIRST_PAIRS;
use daymark_storage::backend::Family;
use futures_util::FutureExt;
use futures_util::future::join_all;
use prost::Message;

use crate::member::{TestMember, long_timeout};

const KEYS: usize = 400;

async fn call(frontend: &Rc<Frontend>, request: Request) -> Reply {
    frontend.call(&Context::default(), request).await.expect("an answer").into_whole().await.expect("its pairs")
}

async fn fill(frontend: &Rc<Frontend>) {
    let puts = (0..KEYS).map(|n| {
        let value = vec![b'v'; 5000 + n].into();
        let put = pb::PutRequest { key: format!("k{n:04}").into(), value, ..Default::default() };
        call(frontend, Request::Put(put))
    });
    join_all(puts).await;
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn serve(frontend: &Rc<Frontend>, request: pb::RangeRequest) -> Sink {
    let sink = Sink::new(limits::STREAM_QUEUE_BYTES_MAX);
    let (frontend, to) = (frontend.clone(), sink.clone());
    let request = StreamRequest::RangeStream(request);
    tokio::task::spawn_local(async move { frontend.serve_stream(Context::default(), request, to).await });
    sink
}

/// The next message, or the end of the call.
async fn next(sink: &Sink) -> Result<Option<Bytes>, Error> {
    std::future::poll_fn(|context| match sink.take(context.waker()) {
        NextMessage::Message(parts) => std::task::Poll::Ready(Ok(Some(parts.concat().into()))),
        NextMessage::End(end) => std::task::Poll::Ready(end.map(|()| None)),
        NextMessage::Long(long) => std::task::Poll::Ready(long.read_blocking().map(Some)),
        NextMessage::Pending => std::task::Poll::Pending,
    })
    .await
}

async fn pieces(frontend: &Rc<Frontend>, request: pb::RangeRequest) -> Result<Vec<pb::RangeResponse>, Error> {
    let (sink, mut pieces) = (serve(frontend, request), Vec::new());
    while let Some(bytes) = next(&sink).await? {
        pieces.push(pb::RangeStreamResponse::decode(bytes).expect("a piece").range_response.expect("a part"));
    }
    Ok(pieces)
}

#[test]
fn the_pieces_together_equal_a_range() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        fill(&frontend).await;
        let mut requests = vec![
            pb::RangeRequest { key: "k0007".into(), ..Default::default() },
            pb::RangeRequest { key: "none".into(), ..Default::default() },
            pb::RangeRequest { key: "l".into(), range_end: "k".into(), ..Default::default() },
            pb::RangeRequest { count_only: true, ..all() },
            pb::RangeRequest { keys_only: true, ..all() },
            pb::RangeRequest { revision: 50, ..all() },
            pb::RangeRequest { sort_order: 1, serializable: true, ..all() },
            pb::RangeRequest { range_end: Bytes::from_static(&[0]), ..all() },
        ];
        requests.extend([-1, 1, 9, 10, 11, 399, 400, 401].map(|limit| pb::RangeRequest { limit, ..all() }));
        requests.push(all());
        for request in requests {
            let Reply::Range(expected) = call(&frontend, Request::Range(request.clone())).await else {
                panic!("a range")
            };
            let pieces = pieces(&frontend, request.clone()).await.expect("pieces");
            let (last, others) = pieces.split_last().expect("at least one");
            for piece in others {
                assert!(piece.header.is_none() && piece.count == 0 && !piece.more && !piece.kvs.is_empty());
                assert!(piece.encoded_len() <= (256 << 10) + (64 << 10), "{}", piece.encoded_len());
            }
            assert!(pieces[0].kvs.len() <= STREAM_FIRST_PAIRS);
            assert!(last.header.as_ref().is_some_and(|header| header.member_id != 0));
            let bytes: Vec<u8> = pieces.iter().flat_map(Message::encode_to_vec).collect();
            assert_eq!(pb::RangeResponse::decode(&bytes[..]).expect("merged"), expected, "{request:?}");
        }
    });
    member.stop();
}

#[test]
fn sort_orders_and_revision_filters_are_refused() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        let order = "RangeStream does not support custom sort orders";
        let filters = "RangeStream does not support revision filters";
        let refusals = [
            (pb::RangeRequest { sort_order: 2, ..all() }, Code::Unimplemented, order),
            (pb::RangeRequest { sort_order: 1, sort_target: 3, ..all() }, Code::Unimplemented, order),
            (pb::RangeRequest { min_mod_revision: 1, ..all() }, Code::Unimplemented, filters),
            (pb::RangeRequest { max_create_revision: -1, ..all() }, Code::Unimplemented, filters),
            (pb::RangeRequest { sort_order: 2, max_mod_revision: 1, ..all() }, Code::Unimplemented, order),
            (pb::RangeRequest { sort_order: 9, ..all() }, Code::InvalidArgument, "etcdserver: invalid sort option"),
            (pb::RangeRequest::default(), Code::InvalidArgument, "etcdserver: key is not provided"),
            (
                pb::RangeRequest { revision: 9, ..all() },
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            ),
        ];
        for (request, code, text) in refusals {
            let error = pieces(&frontend, request.clone()).await.expect_err("refused");
            assert_eq!((error.code(), &error.text()[..]), (code, text), "{request:?}");
        }
        assert!(pieces(&frontend, pb::RangeRequest { sort_target: 3, ..all() }).await.is_ok());
    });
    member.stop();
}

/// The stream does not contain writes that come meanwhile, and fails if a compaction comes meanwhile.
#[test]
fn a_stream_reads_one_revision_until_that_is_compacted() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        fill(&frontend).await;
        let current = frontend.shared.published.keyspace.current_revision();
        for compacts in [false, true] {
            let sink = serve(&frontend, all());
            let first = next(&sink).await.expect("no error").expect("a piece");
            let put = pb::PutRequest { key: "k9".into(), ..Default::default() };
            call(&frontend, Request::Put(put)).await;
            if compacts {
                let revision = frontend.shared.published.keyspace.current_revision();
                call(&frontend, Request::Compact(pb::CompactionRequest { revision, physical: false })).await;
            }
            let mut bytes = vec![first];
            let end = loop {
                match next(&sink).await {
                    Ok(Some(piece)) => bytes.push(piece),
                    Ok(None) => break None,
                    Err(error) => break Some(error),
                }
            };
            assert_eq!(end, compacts.then_some(Error::Compacted));
            let last = pb::RangeStreamResponse::decode(bytes.pop().expect("some")).expect("a piece");
            if !compacts {
                let last = last.range_response.expect("a part");
                assert_eq!((last.header.expect("a header").revision, last.count), (current, KEYS as i64));
            }
        }
    });
    member.stop();
}

#[test]
fn a_stream_stops_reading_for_a_slow_client() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        fill(&frontend).await;
        let sink = serve(&frontend, all());
        while sink.credit() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // A stream without a bound would have queued more by now.
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(sink.credit(), 0);
        assert!(matches!(sink.take(Waker::noop()), NextMessage::Message(_)), "the first few pairs");
        assert!(matches!(sink.take(Waker::noop()), NextMessage::Long(_)) && !sink.has_message());
        assert!(next(&sink).await.is_ok_and(|piece| piece.is_some()), "the stream continues once the client reads");
    });
    member.stop();
}

#[test]
fn a_stalled_stream_returns_its_memory() {
    let budget = Arc::new(ResponseMemory::new(1 << 30));
    let member = TestMember::with_settings(Default::default());
    member.wait(async |frontend| {
        fill(&frontend).await;
        // Its queue is so short that the client has half a second.
        let sink = Sink::new(256);
        let request = StreamRequest::RangeStream(all());
        let mut serving = Box::pin(frontend.serve_stream(crate::member::counted_in(&budget), request, sink.clone()));
        let mut most = 0;
        std::future::poll_fn(|context| {
            let served = serving.as_mut().poll(context);
            most = most.max(budget.used());
            served
        })
        .await;
        assert!(most > 0, "{most}");
        assert_eq!(budget.used(), 0);
        assert!(matches!(sink.take(Waker::noop()), NextMessage::End(Err(Error::AnswerUnread))));
    });
    member.stop();
}

/// Only a few reads fit on the pool at a time.
#[test]
fn a_canceled_stream_stops_reading() {
    const MANY: usize = 5000;
    let member = TestMember::with_settings(long_timeout());
    let backend = member.backend.clone();
    member.wait(async |frontend| {
        let put = |n| pb::PutRequest { key: format!("k{n}").into(), ..Default::default() };
        join_all((0..MANY).map(|n| call(&frontend, Request::Put(put(n))))).await;
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        call(&frontend, Request::DeleteRange(delete)).await;

        // The read passes more tombstones than the net thread may.
        let (release, held) = mpsc::channel::<()>();
        let occupied = tokio::task::spawn_blocking(move || held.recv());
        let request = StreamRequest::RangeStream(pb::RangeRequest { serializable: true, ..all() });
        let sink = Sink::new(limits::STREAM_QUEUE_BYTES_MAX);
        let mut serving = Box::pin(frontend.serve_stream(Context::default(), request, sink));
        assert!((&mut serving).now_or_never().is_none(), "it is read on the pool");

        // The client disconnects when the read begins.
        let (tell_begun, begun) = mpsc::channel();
        let (go_on, may_go_on) = mpsc::channel();
        backend.before_next_iteration(Family::Current, move || {
            tell_begun.send(()).expect("somebody waits");
            may_go_on.recv().expect("somebody lets it go on");
        });
        release.send(()).expect("it is held");
        occupied.await.expect("no panic").expect("released");
        begun.recv().expect("it begins");
        drop(serving);
        let before = backend.rows_visited();
        go_on.send(()).expect("it waits");
        tokio::task::spawn_blocking(|| ()).await.expect("the pool has one thread, which is free again");
        let passed = backend.rows_visited() - before;
        assert!(passed < MANY as u64 / 2, "{passed} records were read after the client had disconnected");
    });
    member.stop();
}

/// The range is longer than the pairs that a sorted read keeps in memory.
#[test]
fn a_limited_sorted_range_is_the_start_of_the_whole() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        const MANY: usize = 5000;
        let puts = (0..MANY).map(|n| {
            // Keys and values are not in the order of revisions, and many values are equal.
            let key = format!("s{:04}", n * 2477 % MANY).into();
            let put = pb::PutRequest { key, value: format!("{:02}", n * 31 % 97).into(), ..Default::default() };
            call(&frontend, Request::Put(put))
        });
        join_all(puts).await;
        for (sort_order, sort_target) in [(1, 3), (2, 3), (1, 4), (2, 4), (2, 2), (1, 1)] {
            let sorted = pb::RangeRequest {
                key: "s".into(),
                range_end: "t".into(),
                sort_order,
                sort_target,
                min_mod_revision: 9,
                ..Default::default()
            };
            let Reply::Range(whole) = call(&frontend, Request::Range(sorted.clone())).await else { panic!("a range") };
            assert_eq!((whole.kvs.len(), whole.count), (MANY - 7, MANY as i64));
            for limit in [1, 7, 600, 4000, MANY as i64] {
                let request = Request::Range(pb::RangeRequest { limit, ..sorted.clone() });
                let Reply::Range(part) = call(&frontend, request).await else { panic!("a range") };
                let some = whole.kvs.len().min(limit as usize);
                assert_eq!(part.kvs, whole.kvs[..some], "{sort_order} {sort_target} {limit}");
                assert_eq!((part.more, part.count), (some < whole.kvs.len(), MANY as i64));
            }
        }
    });
    member.stop();
}

#[test]
fn an_oversized_write_returns_the_pairs_of_a_revision() {
    let member = TestMember::with_settings(long_timeout());
    member.wait(async |frontend| {
        let value = vec![b'v'; 1 << 20];
        for n in 0..70 {
            let put =
                pb::PutRequest { key: format!("k{n:02}").into(), value: value.clone().into(), ..Default::default() };
            call(&frontend, Request::Put(put)).await;
        }
        let before = frontend.shared.published.keyspace.current_revision();
        let op = |request| pb::RequestOp { request: Some(request) };
        let put = pb::PutRequest { key: "other".into(), ..Default::default() };
        let put = op(pb::request_op::Request::RequestPut(put));
        let range = |limit| op(pb::request_op::Request::RequestRange(pb::RangeRequest { limit, ..all() }));
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
        let put_of = |key: &'static str| {
            op(pb::request_op::Request::RequestPut(pb::PutRequest {
                key: key.into(),
                prev_kv: true,
                ..Default::default()
            }))
        };
        // The branch that is not taken may name any revision.
        let future = op(pb::request_op::Request::RequestRange(pb::RangeRequest { revision: 1000, ..all() }));
        let txn =
            |success| Request::Txn(pb::TxnRequest { success, failure: vec![future.clone()], ..Default::default() });
        let between_writes =
            frontend.call(&Context::default(), txn(vec![put_of("k00"), range(0), put_of("k01")])).await;
        assert_eq!(between_writes.err(), Some(Error::AnswerTooLarge(limits::TXN_ANSWER_BYTES_MAX)));
        assert_eq!(frontend.shared.published.keyspace.current_revision(), before);
        let Reply::Txn(around) = call(&frontend, txn(vec![range(40), put_of("k69"), range(0)])).await else {
            panic!("a transaction")
        };
        let large = |kvs: &[daymark_api::mvccpb::KeyValue]| kvs.iter().filter(|kv| kv.value == value).count();
        let found = around.responses.iter().map(|op| match &op.response {
            Some(pb::response_op::Response::ResponseRange(it)) => (large(&it.kvs), it.kvs.len(), it.more, it.count),
            Some(pb::response_op::Response::ResponsePut(put)) => (large(put.prev_kv.as_slice()), 1, false, 0),
            other => panic!("{other:?}"),
        });
        assert_eq!(Vec::from_iter(found), [(40, 40, true, 70), (1, 1, false, 0), (69, 70, false, 70)]);
        assert_eq!(frontend.shared.published.keyspace.current_revision(), before + 1);
        // Only the newest pair is in the reply, so the pairs that were read to find it do not count.
        let newest = pb::RangeRequest { limit: 1, sort_order: 2, sort_target: 3, ..all() };
        let newest = op(pb::request_op::Request::RequestRange(newest));
        let txn = pb::TxnRequest { success: vec![put.clone(), newest], ..Default::default() };
        let Reply::Txn(answer) = call(&frontend, Request::Txn(txn)).await else { panic!("a transaction") };
        let Some(pb::response_op::Response::ResponseRange(newest)) = &answer.responses[1].response else {
            panic!("a range")
        };
        assert_eq!((newest.kvs.len(), &newest.kvs[0].key[..], newest.count), (1, &b"k69"[..], 70));
        call(&frontend, Request::Txn(pb::TxnRequest { success: vec![put, range(60)], ..Default::default() })).await;
        let Reply::DeleteRange(deleted) = call(&frontend, Request::DeleteRange(delete)).await else {
            panic!("a delete")
        };
        assert_eq!((deleted.deleted, deleted.prev_kvs.len(), large(&deleted.prev_kvs)), (70, 70, 69));
        assert_eq!(deleted.header.expect("a header").revision, before + 4);
    });
    member.stop();
}

#[test]
fn only_sorts_and_writes_that_return_many_pairs_wait_for_memory() {
    let memory = Arc::new(ResponseMemory::new(4 << 20));
    let (member, context) = (TestMember::with_settings(Default::default()), crate::member::counted_in(&memory));
    member.wait(async |frontend| {
        fill(&frontend).await;
        let call = async |request| frontend.call(&context, request).await.expect("a reply").encoded_len();
        let op = |request| pb::RequestOp { request: Some(request) };
        let list = op(pb::request_op::Request::RequestRange(all()));
        let put = op(pb::request_op::Request::RequestPut(pb::PutRequest { key: "a".into(), ..Default::default() }));
        let txn = |success| Request::Txn(pb::TxnRequest { success, ..Default::default() });
        let delete = pb::DeleteRangeRequest { key: all().key, range_end: all().range_end, prev_kv: true };
        let by_value = Request::Range(pb::RangeRequest { sort_target: 4, ..all() });
        for request in [by_value, txn(vec![put, list.clone()]), Request::DeleteRange(delete)] {
            let (held, before) = (memory.count(4 << 20), frontend.reader.keyspace().current_revision());
            assert!(call(txn(vec![list.clone(); 3])).await > 6_000_000);
            let release = async {
                while !memory.has_waiters() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                assert_eq!(frontend.reader.keyspace().current_revision(), before, "nothing is written yet");
                drop(held);
            };
            assert!(tokio::join!(call(request), release).0 > 2_000_000);
        }
    });
    member.stop();
    assert_eq!(memory.used(), 0);
}

#[test]
fn while_memory_is_full_a_short_sort_is_served_and_the_keys_of_a_lease_wait() {
    let memory = Arc::new(ResponseMemory::new(4 << 20));
    let (member, context) = (TestMember::with_settings(Default::default()), crate::member::counted_in(&memory));
    member.wait(async |frontend| {
        let call = async |request| frontend.call(&context, request).await.expect("a reply").encoded_len();
        call(Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 600, id: 7 })).await;
        for number in 0..64 {
            let key = format!("k{number:02000}").into();
            call(Request::Put(pb::PutRequest { key, lease: 7, ..Default::default() })).await;
        }
        let held = memory.count(4 << 20);
        let sorted = call(Request::Range(pb::RangeRequest { sort_target: 3, ..all() }));
        assert!(tokio::time::timeout(Duration::from_secs(30), sorted).await.expect("it does not wait") > 128_000);
        let release = async {
            while !memory.has_waiters() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            drop(held);
        };
        let keys = call(Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 7, keys: true }));
        assert!(tokio::join!(keys, release).0 > 128_000);
    });
    member.stop();
}

/// The transport has found room for these calls, but others have taken it since.
#[test]
fn calls_of_a_burst_look_for_room_when_they_have_their_turn() {
    let memory = Arc::new(ResponseMemory::new(4 << 20));
    let (member, mut context) = (TestMember::with_settings(Default::default()), crate::member::counted_in(&memory));
    context.deadline = daymark_core::context::Deadline::Never;
    member.wait(async |frontend| {
        let op = |request| pb::RequestOp { request: Some(request) };
        let get = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let gets = vec![op(pb::request_op::Request::RequestRange(get)); 100];
        let put = op(pb::request_op::Request::RequestPut(pb::PutRequest { key: "k".into(), ..Default::default() }));
        let txn = |success| Request::Txn(pb::TxnRequest { success, ..Default::default() });
        for request in [txn([vec![put], gets.clone()].concat()), txn(gets), Request::Range(all())] {
            let held = memory.count(9 << 20);
            let mut call = std::pin::pin!(frontend.call(&context, request));
            while !memory.has_waiters() {
                let early = tokio::time::timeout(Duration::from_millis(5), &mut call).await;
                assert!(early.is_err(), "it is served without room");
            }
            drop(held);
            call.await.expect("a reply");
        }
    });
    member.stop();
}
