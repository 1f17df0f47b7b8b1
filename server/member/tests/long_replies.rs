//! Replies to writes and events of bookmarks that are read while they are sent, after their data is gone.

use std::future::poll_fn;
use std::task::Poll;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb::{self as pb, request_op::Request as Op, response_op::Response};
use daymark_core::command::{FormatStep, Kind};
use daymark_core::limits;
use daymark_core::request::{Context, NextMessage, Reply, Request, Sink};
use daymark_net::handler::Handler;
use daymark_storage::mvcc::layout;
use futures_util::{StreamExt, stream};
use prost::Message;

use crate::member::TestMember;

const KEYS: usize = 30;

fn put(number: usize, fill: u8) -> pb::PutRequest {
    let value = vec![fill + number as u8; [10, 1500, 50_000][number % 3]].into();
    pb::PutRequest { key: format!("k{number:02}").into(), value, prev_kv: true, ..Default::default() }
}

fn filled() -> TestMember {
    let (member, step) =
        (TestMember::new(), FormatStep { version: layout::FORMAT_LARGE_VALUES, large_keys: Vec::new() });
    member.wait(async |frontend| frontend.proposer.propose_own(Kind::Format, &step).await).expect("raised");
    (0..KEYS).for_each(|number| drop(member.call(Request::Put(put(number, 0))).expect("put")));
    member
}

fn delete_all() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect(),
        ..Default::default()
    }
}

fn values(txn: pb::TxnResponse) -> Vec<bytes::Bytes> {
    let of_response = |response| match response {
        Response::ResponseRange(range) => range.kvs.into_iter().map(|kv| kv.value).collect(),
        Response::ResponsePut(put) => put.prev_kv.into_iter().map(|kv| kv.value).collect(),
        Response::ResponseDeleteRange(delete) => delete.prev_kvs.into_iter().map(|kv| kv.value).collect(),
        Response::ResponseTxn(nested) => values(nested),
    };
    txn.responses.into_iter().flat_map(|op| op.response).flat_map(of_response).collect()
}

#[test]
fn the_reply_to_a_write_outlives_a_compaction() {
    for others_bytes in [0, daymark_core::memory::Use::Responses.bytes() / 2] {
        let member = filled();
        let memory = member.frontend.shared.published.responses.clone();
        let _others = memory.count(others_bytes);
        let list = pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let request = txn([
            Op::RequestRange(pb::RangeRequest { keys_only: true, ..list.clone() }),
            Op::RequestRange(pb::RangeRequest { key: "k05".into(), ..Default::default() }),
            Op::RequestTxn(txn((0..3).map(|number| Op::RequestPut(put(number, 100))))),
            Op::RequestRange(list),
            Op::RequestDeleteRange(pb::DeleteRangeRequest { key: "k03".into(), ..delete_all() }),
        ]);
        let reply = member.wait(async |frontend| frontend.call(&Context::default(), Request::Txn(request)).await);
        assert!(memory.used() - others_bytes < if others_bytes == 0 { 50_000 } else { 10_000 }, "{}", memory.used());
        member.call(Request::DeleteRange(delete_all())).expect("deleted");
        let revision = member.frontend.shared.published.keyspace.current_revision();
        member.call(Request::Compact(pb::CompactionRequest { revision, physical: true })).expect("compacted");
        member.frontend.shared.published.keyspace.reclaim().expect("reclaimed");
        let Ok(Reply::Txn(response)) = member.wait(async |_| reply?.into_whole().await) else { panic!("no reply") };
        let spans = [(5..6, 0), (0..3, 0), (0..3, 100), (3..KEYS, 0), (3..KEYS, 0)];
        let expected = spans.into_iter().flat_map(|(numbers, fill)| numbers.map(move |number| put(number, fill).value));
        assert!(values(response).into_iter().eq(std::iter::repeat_n(Default::default(), KEYS).chain(expected)));
        member.stop();
    }
}

#[test]
fn a_large_revision_outlives_its_bookmark() {
    let (member, sink) = (filled(), Sink::new(limits::STREAM_QUEUE_BYTES_MAX));
    let (name, key, range_end) = (|| "b".to_owned(), "k".into(), "l".into());
    let create = v1::CreateRequest { name: name(), key, range_end, prev_kv: true, ..Default::default() };
    member.call(Request::BookmarkCreate(create)).expect("created");
    member.call(Request::DeleteRange(delete_all())).expect("deleted");
    let message = member.wait(async |frontend| {
        let start = v1::watch_request::Request::Start(v1::WatchStart { name: name(), ..Default::default() });
        let requests = stream::iter([Ok(v1::WatchRequest { request: Some(start) })]).boxed_local();
        let long = poll_fn(|cx| {
            loop {
                match sink.take(cx.waker()) {
                    NextMessage::Long(long) => return Poll::Ready(long),
                    NextMessage::Message(parts) => assert!(parts.concat().len() < 100, "it is in memory"),
                    NextMessage::End(_) | NextMessage::Pending => return Poll::Pending,
                }
            }
        });
        tokio::select! {
            long = long => long,
            () = frontend.watch_bookmark(Context::default(), requests, sink.clone()) => panic!("the watch has ended"),
        }
    });
    member.call(Request::BookmarkDelete(v1::DeleteRequest { name: name() })).expect("deleted");
    let events = pb::WatchResponse::decode(message.read_blocking().expect("read")).expect("a response").events;
    let values = events.into_iter().flat_map(|event| event.prev_kv).map(|kv| kv.value);
    assert!(values.eq((0..KEYS).map(|number| put(number, 0).value)));
    member.stop();
}
