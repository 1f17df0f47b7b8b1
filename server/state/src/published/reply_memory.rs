//! Limits the memory of large replies to writes, such as deletes with `prev_kv`.
//!
//! The size of a reply is known only after its write is applied, and apply never waits for a client. But the values in a
//! reply are also in the history. So when too many replies wait, apply drops the values of further ones and pins the
//! history. The net thread reads them again once its clients have made room.

use std::sync::Arc;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_api::mvccpb;
use daymark_core::budget::{Budget, Share};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::memory::{self, Pressure};
use daymark_core::request::Reply;
use daymark_storage::mvcc::{Keyspace, Pin};

use crate::published::mailbox::Answer;

/// A reply whose key-value pairs take at most this many bytes is not charged to the budget. Its call takes as much.
pub(crate) const UNCOUNTED_REPLY_BYTES: usize = 2 << 10;

/// The memory of a large reply on its way to the transport.
pub struct HeldReply {
    /// The memory of its pairs, with their values.
    pub bytes: usize,
    /// If this is set, the result of the [`Answer`] is [`Error::AnswerLost`], for callers that do not complete it.
    pub incomplete: Option<Box<IncompleteReply>>,
    _share: Share,
}

/// A reply without the values that were stored before its write.
pub struct IncompleteReply {
    reply: Reply,
    /// Pairs from this revision on have kept their values.
    own_revision: i64,
    pin: Pin,
    /// The oldest revision of the pin.
    floor: i64,
}

impl IncompleteReply {
    /// Reads the values again. This may wait for the disk.
    pub fn complete(self) -> Result<Reply, Error> {
        let Self { mut reply, own_revision, pin, floor } = self;
        let mut result = Ok(());
        for_each_pair(&mut reply, &mut |pair| {
            if pair.mod_revision >= own_revision || pair.value.is_empty() || result.is_err() {
                return;
            }
            // The pair has existed from its own revision until one that apply could read.
            match pin.read(pair.mod_revision.max(floor)).get(&pair.key) {
                Ok(Some(stored)) if stored.mod_revision == pair.mod_revision => pair.value = stored.value,
                Ok(_) => result = Err(Error::AnswerLost),
                Err(error) => result = Err(error.into()),
            }
        });
        result.map(|()| reply)
    }
}

/// Takes the place of a dropped value. An empty one stays empty, because the client may have asked only for keys.
const DROPPED: Bytes = Bytes::from_static(b"?");

/// Charges a reply with `bytes` of pairs to `budget`. Complete replies may take a quarter of it. The reply is lost only
/// if not even its keys fit. `keyspace` is that of the write, whose batch must not be published yet.
pub(crate) fn hold(mut reply: Reply, bytes: usize, budget: &Arc<Budget>, keyspace: &Keyspace) -> Answer {
    let mut share = budget.share();
    let used = budget.used();
    if used == 0 || (used + bytes <= budget.bytes_max() / 4 && memory::draw(bytes) == Pressure::Low) {
        share.grow_unchecked(bytes.min(budget.bytes_max() / 4));
        return Answer {
            result: Ok(reply),
            held: Some(Box::new(HeldReply { bytes, incomplete: None, _share: share })),
        };
    }
    // A transaction may read what it has put and then replace it. No revision has that pair.
    let own_revision = match &reply {
        Reply::Txn(txn) if has_put(txn) => txn.header.as_ref().map_or(0, |header| header.revision),
        _ => i64::MAX,
    };
    for_each_pair(&mut reply, &mut |pair| {
        // The key may share a buffer with values.
        pair.key = Bytes::copy_from_slice(&pair.key);
        if pair.mod_revision < own_revision && !pair.value.is_empty() {
            pair.value = DROPPED;
        }
    });
    let kept_bytes = pairs_bytes(&mut reply);
    if kept_bytes > UNCOUNTED_REPLY_BYTES {
        if used >= budget.bytes_max() {
            return Err(Error::AnswerLost).into();
        }
        share.grow_unchecked(kept_bytes);
    }
    let incomplete = IncompleteReply { reply, own_revision, pin: keyspace.pin(), floor: keyspace.compact_revision() };
    let held = HeldReply { bytes, incomplete: Some(Box::new(incomplete)), _share: share };
    Answer { result: Err(Error::AnswerLost), held: Some(Box::new(held)) }
}

/// The memory of the key-value pairs in a reply.
pub(crate) fn pairs_bytes(reply: &mut Reply) -> usize {
    let mut bytes = 0;
    for_each_pair(reply, &mut |pair| bytes += pair.key.len() + pair.value.len() + limits::PAIR_OVERHEAD_BYTES);
    bytes
}

fn has_put(txn: &pb::TxnResponse) -> bool {
    txn.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponseTxn(nested)) => has_put(nested),
        response => matches!(response, Some(Response::ResponsePut(_))),
    })
}

fn for_each_pair(reply: &mut Reply, visit: &mut impl FnMut(&mut mvccpb::KeyValue)) {
    match reply {
        Reply::DeleteRange(delete) => delete.prev_kvs.iter_mut().for_each(visit),
        Reply::Put(put) => put.prev_kv.iter_mut().for_each(visit),
        Reply::Txn(txn) => for_each_pair_in(txn, visit),
        _ => {}
    }
}

fn for_each_pair_in(txn: &mut pb::TxnResponse, visit: &mut impl FnMut(&mut mvccpb::KeyValue)) {
    for operation in &mut txn.responses {
        match &mut operation.response {
            Some(Response::ResponseRange(range)) => range.kvs.iter_mut().for_each(&mut *visit),
            Some(Response::ResponseDeleteRange(delete)) => delete.prev_kvs.iter_mut().for_each(&mut *visit),
            Some(Response::ResponsePut(put)) => put.prev_kv.iter_mut().for_each(&mut *visit),
            Some(Response::ResponseTxn(nested)) => for_each_pair_in(nested, visit),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::LogId;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Writer;

    use super::*;
    use crate::query;

    fn deleted(prev_kvs: Vec<mvccpb::KeyValue>, budget: &Arc<Budget>, keyspace: &Keyspace) -> Answer {
        let mut reply = Reply::DeleteRange(pb::DeleteRangeResponse { prev_kvs, ..Default::default() });
        let bytes = pairs_bytes(&mut reply);
        hold(reply, bytes, budget, keyspace)
    }

    #[test]
    fn dropped_values_are_read_again_despite_compactions() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let compact = |writer: &mut Writer| {
            writer.compact(writer.latest_revision()).expect("compacted");
            writer.commit(LogId { term: 1, index: 1 }).expect("committed");
            writer.publish();
            keyspace.drop_history().expect("dropped");
        };
        for key in ["a", "b"] {
            let mut txn = writer.begin();
            txn.put(key.into(), key.repeat(5000).into(), 0).expect("put");
            txn.finish();
        }
        compact(&mut writer);
        let mut txn = writer.begin();
        let pair = query::pair(txn.delete(b"a").expect("deleted").expect("it was there"));
        txn.finish();
        let pairs = vec![mvccpb::KeyValue { value: Bytes::new(), ..pair.clone() }, pair];
        let budget = Budget::new(12_000, usize::MAX);
        let [first, second] = [(); 2].map(|()| deleted(pairs.clone(), &budget, &keyspace));
        compact(&mut writer);
        assert!(first.result.is_ok());
        let reply = second.held.and_then(|held| held.incomplete).expect("it has not fitted").complete();
        assert!(matches!(reply, Ok(Reply::DeleteRange(delete)) if delete.prev_kvs == pairs));
    }

    #[test]
    fn the_keys_of_replies_are_bounded() {
        let (keyspace, _) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let budget = Budget::new(12_000, usize::MAX);
        let answers = [(); 3].map(|()| deleted(vec![mvccpb::KeyValue::default(); 1000], &budget, &keyspace));
        let kept = answers.map(|answer| (answer.result.is_ok(), answer.held.is_some()));
        assert_eq!((kept, budget.used()), ([(true, true), (false, true), (false, false)], 0));
    }
}
