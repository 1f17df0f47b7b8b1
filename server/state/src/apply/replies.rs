//! Prepares the replies to writes that return pairs, such as deletes with `prev_kv`. Apply never waits for a client or
//! for memory. But the values in a reply are also in the history, so a large reply keeps only its keys and a pin.

use std::sync::Arc;

use daymark_api::etcdserverpb::{self as pb, response_op::Response};
use daymark_core::limits;
use daymark_core::request::Reply;
use daymark_core::response::PIECE_BYTES;
use daymark_core::rpc::LongReply;
use daymark_storage::mvcc::Unread;

use super::space::Space;
use super::state::ReplyMeter;
use crate::draft;
use crate::published::mailbox::Answer;

/// A reply with at most so many pairs is read like a get.
const QUICK_PAIRS_MAX: usize = 16;

/// Whether `reply` needs [`prepare`].
#[inline]
pub(super) fn has_pairs(reply: &Reply) -> bool {
    match reply {
        Reply::Put(put) => put.prev_kv.is_some(),
        Reply::DeleteRange(delete) => !delete.prev_kvs.is_empty(),
        Reply::Txn(txn) => has_operation(txn, |response| match response {
            Response::ResponseRange(range) => !range.kvs.is_empty(),
            Response::ResponsePut(put) => put.prev_kv.is_some(),
            Response::ResponseDeleteRange(delete) => !delete.prev_kvs.is_empty(),
            Response::ResponseTxn(_) => false,
        }),
        _ => false,
    }
}

/// Takes the reply to the last command of `space`, whose batch must not be published yet. Its proposer has made
/// room for it.
pub(super) fn prepare(reply: Reply, space: &mut Space) -> Answer {
    let (ReplyMeter { bytes, pairs, unread }, memory) =
        (std::mem::take(&mut space.state.reply), &space.published.responses);
    let unread_bytes: usize = unread.iter().map(|value| value.len).sum();
    let memory_bytes = bytes - unread_bytes + pairs * limits::PAIR_OVERHEAD_BYTES;
    if unread.is_empty() && memory_bytes <= limits::SMALL_RESPONSE_BYTES {
        return Ok(reply).into();
    }
    let keeps_values = memory.is_ample(memory_bytes);
    if keeps_values && unread.is_empty() && (pairs == 1 || bytes <= PIECE_BYTES) {
        return Answer { result: Ok(reply), held: Some(Box::new(memory.count(memory_bytes))) };
    }
    // A transaction may read what it has put and then replace it. No revision has that pair.
    let own_revision = match &reply {
        Reply::Txn(txn) if has_operation(txn, |response| matches!(response, Response::ResponsePut(_))) => {
            txn.header.map_or(0, |header| header.revision)
        }
        _ => i64::MAX,
    };
    let pin = Arc::new(space.writer.keyspace().pin());
    let (mut unread, mut places, mut kept_bytes) = (unread.into_iter().peekable(), 0.., 0);
    let mut long = LongReply::new(reply, &mut |tag, pairs| {
        let pairs = pairs.into_iter().zip(&mut places).map(|(mut pair, place)| {
            let mut value = unread.next_if(|value| value.place == place);
            if value.is_none() && !keeps_values && pair.mod_revision < own_revision {
                value = Unread::instead_of(&mut pair.value, pair.mod_revision);
            }
            (pair, value)
        });
        let drafts = draft::of_pairs(tag, pairs).inspect(|(draft, _)| kept_bytes += draft.memory_bytes());
        drafts.map(|(draft, _)| draft.into_piece(&pin, None)).collect()
    });
    (long.body.is_quick, long.body.uncounted_bytes) = (pairs <= QUICK_PAIRS_MAX, kept_bytes);
    Answer { result: Ok(Reply::Long(long)), held: Some(Box::new(memory.count(kept_bytes))) }
}

fn has_operation(txn: &pb::TxnResponse, is_wanted: impl Fn(&Response) -> bool + Copy) -> bool {
    txn.responses.iter().flat_map(|operation| &operation.response).any(|response| match response {
        Response::ResponseTxn(nested) => has_operation(nested, is_wanted),
        response => is_wanted(response),
    })
}
