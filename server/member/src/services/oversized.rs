//! Serves a write that returns more than [`limits::TXN_ANSWER_BYTES_MAX`]. Apply refuses it and changes nothing, by a rule
//! that is part of the format. But its pairs are usually those of the revision before it or after it. So the write is
//! proposed again without asking for pairs, and they are listed afterwards.
//!
//! The refusal has shown that the caller may read them. If permissions change meanwhile, apply refuses its identity.

use daymark_api::etcdserverpb::{self as pb, request_op::Request as Op, response_op::Response};
use daymark_core::command::Identity;
use daymark_core::context::Deadline;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::response::LongMessage;
use daymark_core::rpc::LongReply;
use daymark_storage::mvcc::{KeyRange, Pin};

use super::kv::Kv;
use crate::read::scan::ListRead;

const REFUSAL: Error = Error::AnswerTooLarge(limits::TXN_ANSWER_BYTES_MAX);
/// The field `prev_kvs` of a `DeleteRangeResponse`.
const DELETED_TAG: u32 = 3;

/// The pairs that one operation returns.
struct LaterList {
    request: pb::RangeRequest,
    /// Whether they are those before the write. A revision in the request goes first.
    is_before: bool,
}

/// Makes the operations of a branch return no pairs, and returns what each has asked for. Returns `None` if the branch has a
/// nested transaction, or reads a state that no revision has.
fn take_lists(ops: &mut [pb::RequestOp]) -> Option<Vec<Option<LaterList>>> {
    let written = |op: &pb::RequestOp| match op.request.as_ref()? {
        Op::RequestPut(put) => Some(KeyRange::point(put.key.clone())),
        Op::RequestDeleteRange(delete) => Some(KeyRange::from_wire(&delete.key, &delete.range_end)),
        Op::RequestRange(_) | Op::RequestTxn(_) => None,
    };
    let writes: Vec<_> = ops.iter().map(written).collect();
    let take = |(place, op): (usize, &mut pb::RequestOp)| {
        let of_keys = |key, range_end| pb::RangeRequest { key, range_end, ..Default::default() };
        let (request, is_wanted) = match op.request.as_mut()? {
            Op::RequestRange(range) => (range.clone(), !std::mem::replace(&mut range.count_only, true)),
            Op::RequestPut(put) => (of_keys(put.key.clone(), Default::default()), std::mem::take(&mut put.prev_kv)),
            Op::RequestDeleteRange(it) => {
                (of_keys(it.key.clone(), it.range_end.clone()), std::mem::take(&mut it.prev_kv))
            }
            Op::RequestTxn(_) => return None,
        };
        let range = KeyRange::from_wire(&request.key, &request.range_end);
        let is_written = |writes: &[Option<KeyRange>]| {
            writes.iter().flatten().any(|other| other.contains(&range.start) || range.contains(&other.start))
        };
        let is_before = !is_written(&writes[..place]);
        let is_known = !is_wanted || request.revision > 0 || is_before || !is_written(&writes[place..]);
        is_known.then(|| is_wanted.then_some(LaterList { request, is_before }))
    };
    ops.iter_mut().enumerate().map(take).collect()
}

impl Kv {
    /// Serves `request`, which apply has refused for the size of its reply, or fails with that refusal.
    pub(super) async fn write_oversized(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: Request,
    ) -> Result<Reply, Error> {
        let is_txn = matches!(request, Request::Txn(_));
        let mut txn = match request {
            Request::Txn(txn) => txn,
            Request::DeleteRange(delete) => {
                let success = vec![pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }];
                pb::TxnRequest { success, ..Default::default() }
            }
            _ => return Err(REFUSAL),
        };
        let branches = [take_lists(&mut txn.failure).ok_or(REFUSAL)?, take_lists(&mut txn.success).ok_or(REFUSAL)?];
        // A reply that no client would accept is refused while nothing is written.
        for branch in &branches {
            let mut bytes = 0;
            for list in branch.iter().flatten() {
                bytes += match self.reader.range(context, &list.request).await {
                    // Apply refuses these if it takes this branch.
                    Err(Error::Compacted | Error::FutureRevision) => 0,
                    reply => reply?.encoded_len(),
                };
            }
            if bytes > self.reader.pairs_bytes_max() {
                return Err(Error::ResponseTooLarge(bytes, self.reader.pairs_bytes_max()));
            }
        }
        let pin = self.published.keyspace.pin();
        let Reply::Txn(mut txn) = self.write(context, identity, Box::new(Request::Txn(txn))).await? else {
            unreachable!("it returns no pairs")
        };
        let branch = &branches[usize::from(txn.succeeded)];
        let mut lists = match self.list_pairs(context, &pin, branch, &mut txn).await {
            Ok(lists) => lists.into_iter(),
            Err(error @ Error::Internal(_)) => return Err(error),
            Err(_) => return Err(Error::AnswerLost),
        };
        let reply = match txn.responses.pop_if(|_| !is_txn).and_then(|op| op.response) {
            Some(Response::ResponseDeleteRange(delete)) => Reply::DeleteRange(delete),
            _ => Reply::Txn(txn),
        };
        Ok(Reply::Long(LongReply::new(reply, &mut |_, _| lists.next().unwrap_or_default())))
    }

    /// Returns the pairs of each operation of the applied `txn`. `pin` is older than that.
    async fn list_pairs(
        &self,
        context: &Context,
        pin: &Pin,
        branch: &[Option<LaterList>],
        txn: &mut pb::TxnResponse,
    ) -> Result<Vec<LongMessage>, Error> {
        if !pin.is_of(&self.published.keyspace) {
            return Err(Error::AnswerLost);
        }
        let has_written = txn.responses.iter().any(|op| match &op.response {
            Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
            response => matches!(response, Some(Response::ResponsePut(_))),
        });
        let (after, mut lists) = (txn.header.map_or(0, |header| header.revision), Vec::new());
        for (list, op) in branch.iter().zip(&mut txn.responses) {
            let Some(LaterList { request, is_before }) = list else {
                lists.push(LongMessage::default());
                continue;
            };
            let revision =
                if request.revision > 0 { request.revision } else { after - i64::from(*is_before && has_written) };
            let is_delete = matches!(op.response, Some(Response::ResponseDeleteRange(_)));
            let begin = || {
                let mut read = ListRead::new(pin.read(revision), request, self.reader.pairs_bytes_max());
                read.tag = if is_delete { DELETED_TAG } else { read.tag };
                read
            };
            // The write is applied, so no queue may shed this.
            let mut read = self.reader.read(&Context { deadline: Deadline::Exempt, ..context.clone() }, begin).await?;
            read.store(context.caller.responses())?;
            if let Some(Response::ResponseRange(range)) = &mut op.response {
                range.more = read.scan.more;
            }
            lists.push(read.pieces);
        }
        Ok(lists)
    }
}
