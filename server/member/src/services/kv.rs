//! etcd's KV service: `Range`, `Put`, `DeleteRange`, `Txn` and `Compact`. The front end (`Frontend`) is the layer that
//! validates and authorizes every client request. It then calls [`Kv`].
//!
//! Reads are answered from this member's data, see [`crate::read`]. Writes are proposed to Raft and answered once they
//! are applied. Every member must apply a committed write, whatever the cost. So the service makes two checks before it
//! proposes a write. First, the ranges and compares in a writing transaction must be quick to read, because all other
//! writes wait for them. Second, a large delete must fit into memory and on the disk. Applying a delete copies the
//! small deleted values into the stored history of old revisions, in one RocksDB write batch.

use std::any::Any;
use std::rc::Rc;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::{Identity, Kind};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::messages::all_ops;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::published::Published;
use daymark_storage::StorageError;
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::Keyspace;

use crate::access::Access;
use crate::pool::CancelOnDrop;
use crate::pool::Pool;
use crate::pool::long_work::LongWork;
use crate::propose::Proposer;
use crate::propose::deletes::{Deletes, Reservation};
use crate::read::{Reader, rehearsal};

/// Records that the ranges and historical reads of a writing transaction may visit, which takes about a second.
/// The member counts these records before it proposes the transaction, because all other writes wait while apply runs
/// the transaction.
pub const TXN_READ_STEPS_MAX: usize = 1 << 22;
/// The same in a tenant, where those other writes are those of strangers.
const TENANT_TXN_READ_STEPS_MAX: usize = 1 << 17;
/// So many values of the default maximum size fit into any reply.
const FEW_OPS: usize = 40;
/// A transaction that returns more single pairs makes room for them, at this size each. Larger values are read later.
const FEW_PAIRS: usize = 4;
const SINGLE_PAIR_BYTES: usize = 1 << 10;
/// A larger transaction is not kept for [`Kv::write_oversized`].
const KEPT_REQUEST_BYTES_MAX: usize = 32 << 10;

/// The KV service. Each net thread (a thread that serves client connections) has its own instance.
///
/// The methods take the user whom the front end has authorized, in a parameter named `caller` or `identity`. That
/// parameter is `None` while authentication is disabled.
pub struct Kv {
    pub reader: Rc<Reader>,
    pub published: Arc<Published>,
    pub pool: Pool,
    pub proposer: Rc<Proposer>,
    /// Checks after a read that the permissions which allowed the read have not changed meanwhile.
    pub access: Rc<Access>,
    /// Reserves the memory and disk space that large deletes need.
    pub deletes: Rc<Deletes>,
    /// Runs the jobs that remove history from the disk, one at a time, for compactions with `physical` set.
    pub compactions: LongWork,
}

impl Kv {
    /// Answers a `Range`. If the request is linearizable, the front end has already waited for a read barrier
    /// (ReadIndex). Fails with [`Error::OldAuthRevision`] if users or permissions have changed since `caller` was
    /// authorized, because the data may then be newer than the permissions that allowed the read.
    pub async fn range(
        &self,
        context: &Context,
        caller: Option<Identity>,
        request: &pb::RangeRequest,
    ) -> Result<Reply, Error> {
        let _step = context.step("read");
        let reply = self.reader.range(context, request).await?;
        self.access.confirm(caller.as_ref())?;
        Ok(reply)
    }

    /// Answers a transaction that only reads. The read barrier and `caller` are handled as in [`Kv::range`].
    pub async fn read_only_txn(
        &self,
        context: &Context,
        caller: Option<Identity>,
        request: pb::TxnRequest,
    ) -> Result<Reply, Error> {
        let _step = context.step("read");
        let reply = self.reader.txn(context, request).await?;
        self.access.confirm(caller.as_ref())?;
        Ok(reply)
    }

    /// Replicates a `Put`, a `DeleteRange` or a transaction that writes, and returns the reply once this member has
    /// applied the write. Panics for any other request.
    pub async fn write(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: Box<Request>,
    ) -> Result<Reply, Error> {
        let returns_much =
            matches!(&*request, Request::Txn(txn) if rehearsal::has_long_reads(txn) || single_pairs_bytes(txn) > 0);
        if self.proposer.batcher.delays(|| context.deadline.time_left()) {
            Box::pin(self.proposer.batcher.wait_for_room(context.deadline.time_left())).await;
        }
        let (weight, reserved) = match self.deletes.usual_weight(&request).filter(|_| !returns_much) {
            Some(weight) => (weight, None),
            None => Box::pin(self.reserve(context, &request)).await?,
        };
        // Only small requests are kept, and only a range or many keys make a reply oversized.
        let is_kept = match &*request {
            Request::DeleteRange(delete) => delete.prev_kv && !delete.range_end.is_empty(),
            Request::Txn(txn) => {
                (reserved.is_some() || txn.success.len() + txn.failure.len() > FEW_OPS)
                    && request.encoded_len() <= KEPT_REQUEST_BYTES_MAX
            }
            _ => false,
        };
        let kept = is_kept.then(|| Box::new((identity.clone(), Request::clone(&request))));
        // This drops the request before it waits for the answer, because the batch has a copy of its bytes.
        let submitted = match *request {
            Request::Put(put) => self.proposer.submit(context, Kind::Put, weight, identity, &put, reserved),
            Request::DeleteRange(delete) => {
                self.proposer.submit(context, Kind::DeleteRange, weight, identity, &delete, reserved)
            }
            Request::Txn(txn) => self.proposer.submit(context, Kind::Txn, weight, identity, &txn, reserved),
            other => unreachable!("{other:?} writes no keys"),
        };
        let kept = match (self.proposer.answer(&mut submitted?).await, kept) {
            (Err(Error::AnswerTooLarge(_)), Some(kept)) => kept,
            (result, _) => return result,
        };
        Box::pin(self.write_oversized(context, kept.0, kept.1)).await
    }

    /// Measures a write that may need much memory or return many pairs. Returns its weight, and what is reserved for it.
    /// A response cannot be refused once its write is applied, so this is where it waits for room.
    async fn reserve(&self, context: &Context, request: &Request) -> Result<(usize, Option<Box<dyn Any>>), Error> {
        let (memory, mut awaited) = (context.caller.responses(), None);
        let lists_deleted = |op: &Op| matches!(op, Op::RequestDeleteRange(delete) if delete.prev_kv);
        let (txn, lists_deleted) = match request {
            Request::Txn(txn) => {
                (Some(txn).filter(|txn| rehearsal::has_long_reads(txn)), all_ops(txn).any(lists_deleted))
            }
            request => (None, matches!(request, Request::DeleteRange(delete) if delete.prev_kv)),
        };
        let single_bytes = if let Request::Txn(txn) = request { single_pairs_bytes(txn) } else { 0 };
        loop {
            let read_bytes = single_bytes + if let Some(txn) = txn { self.check_reads(context, txn).await? } else { 0 };
            let (weight, deleted) = match self.deletes.usual_weight(request) {
                Some(weight) => (weight, None),
                None => self.deletes.admit(context, request).await?,
            };
            let bytes = read_bytes + deleted.as_ref().filter(|_| lists_deleted).map_or(0, Reservation::listed_bytes);
            if awaited.is_some() || bytes == 0 || memory.has_room(bytes) {
                let is_measured = bytes > 0 || txn.is_some() || deleted.is_some();
                return Ok((weight, is_measured.then(|| Box::new((deleted, memory.count(bytes))) as _)));
            }
            // Nothing is held while the client reads, and the measurements are old afterwards.
            drop(deleted);
            awaited = Some(context.reserve_response(bytes).await?);
        }
    }

    /// Refuses a transaction whose reads take too long. Every member runs these reads when it applies the transaction,
    /// while all other writes wait. So they are tried here first: on the net thread if they are short, as most are,
    /// otherwise on the pool. Returns the memory of their keys in the response.
    async fn check_reads(&self, context: &Context, txn: &pb::TxnRequest) -> Result<usize, Error> {
        let (_waits, caller) = CancelOnDrop::begin();
        let steps_max = limits::RANGE_INLINE_STEPS_MAX;
        let short = move |keyspace: &Keyspace, txn: &pb::TxnRequest| {
            rehearsal::rehearse(keyspace, txn, steps_max, false, usize::MAX, &caller)
        };
        let rehearsed = match at_once(|| short(self.reader.keyspace(), txn)) {
            Some(result) => result,
            None => {
                let (keyspace, txn) = (self.published.keyspace.clone(), txn.clone());
                Box::pin(self.pool.run_cold(context.payer(), move || short(&keyspace, &txn))).await
            }
        };
        if rehearsed.is_ok() {
            return rehearsed;
        }
        let (keyspace, bytes_max) = (self.published.keyspace.clone(), context.caller.responses().bytes_max());
        let is_guest = self.published.tenant.is_some() && !context.caller.is_host;
        let steps_max = if is_guest { TENANT_TXN_READ_STEPS_MAX } else { TXN_READ_STEPS_MAX };
        let txn = txn.clone();
        self.pool
            .run_for_write(context.payer(), move |caller| {
                rehearsal::rehearse(&keyspace, &txn, steps_max, true, bytes_max, caller)
            })
            .await
    }

    /// Replicates a compaction. If the request sets `physical`, this method also waits until the compacted history is
    /// removed from the disk.
    pub async fn compact(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: pb::CompactionRequest,
    ) -> Result<Reply, Error> {
        let result = self.proposer.propose(context, Kind::Compact, identity, &request).await;
        // As in etcd, this includes a revision that was compacted before: its history may still be on the disk.
        if request.physical && matches!(result, Ok(_) | Err(Error::Compacted)) {
            let keyspace = self.published.keyspace.clone();
            // A flush may take long and continues after the caller has gone. On the pool it would delay long reads.
            let drop_history = move || match keyspace.drop_history() {
                // Any other storage error stops the member.
                Err(StorageError::Full { .. }) => Err(Error::NoSpaceToCompact),
                dropped => Ok(dropped?),
            };
            self.compactions.run(drop_history).await?;
        }
        result
    }
}

/// The room that the response to `txn` needs for the pairs of single keys, or 0 if they are few.
fn single_pairs_bytes(txn: &pb::TxnRequest) -> usize {
    let returns_pair = |op: &&Op| match op {
        Op::RequestRange(range) => range.range_end.is_empty(),
        Op::RequestPut(put) => put.prev_kv,
        Op::RequestDeleteRange(delete) => delete.prev_kv,
        Op::RequestTxn(_) => false,
    };
    match all_ops(txn).filter(returns_pair).count() {
        ..=FEW_PAIRS => 0,
        pairs => pairs * SINGLE_PAIR_BYTES,
    }
}
