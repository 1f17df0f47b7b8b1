//! Limits the memory of large replies to writes, such as deletes with `prev_kv`. The apply thread executes committed
//! writes and produces their replies. Other threads send the replies to clients. The apply thread does not wait for
//! those threads, so replies could pile up. It therefore passes each reply through [`reserve`], which charges the reply
//! to a [`Budget`] of bytes or replaces the reply with an error.

use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_api::mvccpb;
use daymark_core::budget::Budget;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::machine;
use daymark_core::memory::Use;
use daymark_core::request::Reply;

use crate::published::mailbox::{Answer, CommandResult};

/// A reply whose key-value pairs take at most this many bytes is not charged to the budget.
const UNCOUNTED_REPLY_BYTES: usize = 16 << 10;

/// Creates the budget that all large replies to writes share on one member.
pub(super) fn budget() -> Arc<Budget> {
    Budget::new(Use::WriteReplies.bytes().max(returned_by_deletes(machine::memory_bytes())), usize::MAX)
}

/// The bytes that the deletes which are admitted together may return. They have reserved twice as much.
fn returned_by_deletes(machine_bytes: u64) -> usize {
    ((limits::large_work_memory(machine_bytes) / 2) as usize).min(4 * limits::TXN_ANSWER_BYTES_MAX)
}

/// Charges a large reply to `budget`. The charge lasts until the field `share` of the returned [`Answer`] is dropped.
/// Small replies and errors pass unchanged. If the budget is used up, the reply is replaced with `Error::AnswerLost`,
/// which tells the client that its write succeeded but the reply was dropped.
pub(super) fn reserve(result: CommandResult, budget: &Arc<Budget>) -> Answer {
    let bytes = result.as_ref().map_or(0, pairs_bytes);
    match result {
        Ok(reply) if bytes > UNCOUNTED_REPLY_BYTES => {
            let mut share = budget.share();
            // The overhead of very many small pairs may exceed the whole budget. Such a reply still fits if it is
            // alone: otherwise its write would report a lost reply every time.
            match share.grow(bytes.min(budget.bytes_max())) {
                Ok(()) => Answer { result: Ok(reply), share: Some(share) },
                Err(_) => Err(Error::AnswerLost).into(),
            }
        }
        result => result.into(),
    }
}

/// The memory of the key-value pairs in a reply.
fn pairs_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::DeleteRange(response) => response.prev_kvs.iter().map(pair_bytes).sum(),
        Reply::Put(response) => response.prev_kv.as_ref().map_or(0, pair_bytes),
        Reply::Txn(response) => pairs_bytes_in(response),
        _ => 0,
    }
}

fn pairs_bytes_in(response: &pb::TxnResponse) -> usize {
    let bytes = response.responses.iter().map(|operation| match &operation.response {
        Some(Response::ResponseRange(range)) => range.kvs.iter().map(pair_bytes).sum(),
        Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs.iter().map(pair_bytes).sum(),
        Some(Response::ResponsePut(put)) => put.prev_kv.as_ref().map_or(0, pair_bytes),
        Some(Response::ResponseTxn(nested)) => pairs_bytes_in(nested),
        None => 0,
    });
    bytes.sum()
}

fn pair_bytes(pair: &mvccpb::KeyValue) -> usize {
    pair.key.len() + pair.value.len() + limits::PAIR_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replies_of_admitted_deletes_fit_on_a_small_machine() {
        assert_eq!([192, 512, 8192].map(|mebibytes| returned_by_deletes(mebibytes << 20) >> 20), [30, 128, 256]);
    }

    #[test]
    fn a_reply_of_very_many_small_pairs_fits_if_it_is_alone() {
        let pair = mvccpb::KeyValue { key: "k".into(), ..Default::default() };
        let budget = budget();
        let reply_with = |pairs: usize| {
            let prev_kvs = vec![pair.clone(); pairs];
            reserve(Ok(Reply::DeleteRange(pb::DeleteRangeResponse { prev_kvs, ..Default::default() })), &budget)
        };
        let alone = reply_with(1_100_000);
        let another = reply_with(1000);
        assert!(matches!(another.result, Err(Error::AnswerLost)), "the first reply takes the whole budget");
        assert!(alone.result.is_ok());
        drop(alone);
        assert_eq!(budget.used(), 0);
    }
}
