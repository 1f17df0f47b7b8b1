//! Tries out the long reads of a transaction that writes, before the transaction is proposed. The long reads are those
//! that cover a key range or an earlier revision. Once the transaction is committed, every member must run these reads
//! to their end while all other writes wait.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::response::PIECE_BYTES;
use daymark_state::query::{self, View};
use daymark_state::scan::{STEP_PAIRS_MAX, Scan};
use daymark_storage::mvcc::{KeyRange, KeyValue, Keyspace, RangeOptions, RangeResult, ReadError, ReadTxn};

use crate::pool::CancelCheck;

/// For `TXN_READ_STEPS_MAX`, this many bytes of pairs count as one more record, and each read counts as
/// `TXN_READ_STEPS_EACH` records. These weights reflect the time that the work takes.
pub const TXN_READ_BYTES_PER_STEP: usize = 512;
pub const TXN_READ_STEPS_EACH: usize = 16;

/// Whether a transaction has long reads, in any branch.
pub fn has_long_reads(txn: &pb::TxnRequest) -> bool {
    let is_long = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => is_long(range),
        Some(Op::RequestTxn(nested)) => has_long_reads(nested),
        _ => false,
    };
    txn.compare.iter().any(|compare| !compare.range_end.is_empty())
        || txn.success.iter().chain(&txn.failure).any(is_long)
}

fn is_long(range: &pb::RangeRequest) -> bool {
    range.revision > 0 || !range.range_end.is_empty()
}

/// Fails with [`Error::ReadTooLong`] if the long reads of `txn` take more than `steps_max` steps. Of two branches, the
/// more expensive one counts. A step is roughly one record visited, see `TXN_READ_STEPS_MAX`. It also fails if apply
/// would need more than `memory_bytes_max` for the pairs of a range.
///
/// Returns the memory that the keys of these reads take until the client has read them.
///
/// With `is_final`, deleted keys count no steps. This run makes the keyspace remember them, so that apply skips them.
pub fn rehearse(
    keyspace: &Keyspace,
    txn: &pb::TxnRequest,
    steps_max: usize,
    is_final: bool,
    memory_bytes_max: usize,
    caller: &CancelCheck,
) -> Result<usize, Error> {
    let (steps, listed_bytes) = (Steps { taken: Arc::default(), max: steps_max }, Cell::new(0));
    let rehearsal =
        Rehearsal { keyspace, memory_bytes_max, listed_bytes, caller, steps, is_final, puts: Puts::of(txn) };
    rehearsal.txn(txn).map(|()| rehearsal.listed_bytes.get())
}

struct Rehearsal<'a> {
    keyspace: &'a Keyspace,
    memory_bytes_max: usize,
    listed_bytes: Cell<usize>,
    caller: &'a CancelCheck,
    steps: Steps,
    is_final: bool,
    puts: Puts<'a>,
}

impl Rehearsal<'_> {
    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), Error> {
        // As in apply, a compare stops at the first key for which it fails. But all compares are
        // tried, because an earlier one may hold when the transaction is applied.
        for compare in txn.compare.iter().filter(|compare| !compare.range_end.is_empty()) {
            // Compares come before puts.
            self.steps.take(TXN_READ_STEPS_EACH)?;
            let Some(mut view) = self.view(0) else { continue };
            match query::all_hold(&mut view, std::slice::from_ref(compare)) {
                Ok(_) | Err(ReadError::Compacted) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let before = self.steps.taken.load(Ordering::Relaxed);
        self.branch(&txn.success)?;
        let after_success = self.steps.taken.swap(before, Ordering::Relaxed);
        self.branch(&txn.failure)?;
        self.steps.taken.fetch_max(after_success, Ordering::Relaxed);
        Ok(())
    }

    fn branch(&self, ops: &[pb::RequestOp]) -> Result<(), Error> {
        ops.iter().try_for_each(|op| match &op.request {
            Some(Op::RequestRange(range)) if is_long(range) => self.range(range),
            Some(Op::RequestTxn(nested)) => self.txn(nested),
            _ => Ok(()),
        })
    }

    fn range(&self, request: &pb::RangeRequest) -> Result<(), Error> {
        let own = self.puts.steps_in(&KeyRange::from_wire(&request.key, &request.range_end));
        self.steps.take(TXN_READ_STEPS_EACH + own)?;
        let Some(mut view) = self.view(request.revision) else { return Ok(()) };
        let mut scan = Scan::new(request, limits::TXN_ANSWER_BYTES_MAX);
        let mut memory_bytes = 0;
        while !scan.is_done() {
            self.caller.check()?;
            match scan.step(&mut view, STEP_PAIRS_MAX, PIECE_BYTES) {
                // Apply will refuse these, too.
                Err(Error::Compacted | Error::ResponseTooLarge(..)) => return Ok(()),
                stepped => stepped?,
            }
            for (kv, _) in std::mem::take(&mut scan.found).joined() {
                memory_bytes += kv.key.len() + kv.value.len() + limits::PAIR_OVERHEAD_BYTES;
                self.listed_bytes.update(|bytes| bytes + kv.key.len() + limits::PAIR_OVERHEAD_BYTES);
            }
            if memory_bytes.max(scan.sorted_bytes()) > self.memory_bytes_max {
                return Err(Error::AnswerTooLarge(self.memory_bytes_max));
            }
        }
        Ok(())
    }

    /// `None` if the revision is compacted, which apply will refuse.
    fn view(&self, revision: i64) -> Option<Rehearsed<'_>> {
        let view = match self.keyspace.read(revision) {
            // The revision may exist when the transaction is applied, and the range may be as long then as it is now.
            Err(ReadError::Future) => self.keyspace.read(0),
            view => view,
        };
        let (is_waiting, steps) = (self.caller.is_waiting(), self.steps.clone());
        let view = view
            .ok()?
            .as_writer_would()
            .while_wanted(Arc::new(move || is_waiting() && steps.take(ReadTxn::STEPS_PER_CHECK).is_ok()));
        Some(Rehearsed { view: if self.is_final { view.as_rehearsal() } else { view }, steps: &self.steps })
    }
}

/// The keys that a transaction puts in any branch, in order. A read in the transaction also meets those in its range.
struct Puts<'a> {
    /// Each key, with the steps of all puts before it.
    keys: Vec<(&'a Bytes, usize)>,
    steps: usize,
}

impl<'a> Puts<'a> {
    fn of(txn: &'a pb::TxnRequest) -> Self {
        let puts = query::all_ops(txn).filter_map(|op| if let Op::RequestPut(put) = op { Some(put) } else { None });
        let mut keys: Vec<_> =
            puts.map(|put| (&put.key, 1 + (put.key.len() + put.value.len()) / TXN_READ_BYTES_PER_STEP)).collect();
        keys.sort_unstable();
        let mut steps = 0;
        for (_, own) in &mut keys {
            steps += std::mem::replace(own, steps);
        }
        Self { keys, steps }
    }

    fn steps_in(&self, range: &KeyRange) -> usize {
        let first = self.keys.partition_point(|(key, _)| **key < range.start);
        let end = first + self.keys[first..].partition_point(|(key, _)| range.contains(key));
        let before = |place: usize| self.keys.get(place).map_or(self.steps, |(_, before)| *before);
        before(end) - before(first)
    }
}

/// The steps of all reads of a transaction.
#[derive(Clone)]
struct Steps {
    taken: Arc<AtomicUsize>,
    max: usize,
}

impl Steps {
    fn take(&self, steps: usize) -> Result<(), ReadError> {
        let taken = self.taken.fetch_add(steps, Ordering::Relaxed) + steps;
        if taken > self.max { Err(ReadError::TooLong) } else { Ok(()) }
    }
}

/// A view that counts additional steps for what is read. The view itself counts none for the first
/// records of each read, and few for large ones.
struct Rehearsed<'a> {
    view: ReadTxn,
    steps: &'a Steps,
}

impl View for Rehearsed<'_> {
    fn get(&mut self, key: &[u8], wants_value: bool) -> Result<Option<KeyValue>, ReadError> {
        View::get(&mut self.view, key, wants_value)
    }

    fn range(&mut self, range: &KeyRange, options: &RangeOptions) -> Result<RangeResult, ReadError> {
        let piece = self.view.range(range, options)?;
        let bytes: usize = piece.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let first = piece.kvs.len().min(ReadTxn::STEPS_PER_CHECK);
        self.steps.take(first + bytes / TXN_READ_BYTES_PER_STEP)?;
        Ok(piece)
    }

    fn count(&mut self, range: &KeyRange) -> Result<i64, ReadError> {
        self.steps.take(ReadTxn::STEPS_PER_CHECK)?;
        self.view.count(range)
    }
}
