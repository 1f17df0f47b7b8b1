//! Runs `Range` requests and read-only transactions. A [`Read`] begins on the net thread, and goes on from where it is on
//! another thread if it needs the disk or takes long. A short response has its pairs. A longer one is a [`LongMessage`].
//!
//! While memory is ample, each piece of a list in key order keeps its keys, and lacks only its separate values.
//! Otherwise it keeps only its first and last key, and is scanned again when it is sent. So such a list never waits for
//! memory here. Only a list in another order has to keep all its keys.

use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::lists::PAIRS_TAG;
use daymark_core::request::Reply;
use daymark_core::response::{LongMessage, PIECE_BYTES, Piece, Reservation, ResponseMemory, changed};
use daymark_core::rpc::LongReply;
use daymark_state::draft::{self, Draft};
use daymark_state::query;
use daymark_state::scan::{Pairs, STEP_PAIRS_MAX, Scan};
use daymark_storage::mvcc::{Keyspace, Pin, ReadTxn};

use super::header;
use crate::pool::CancelCheck;

/// With more ranges than this, a transaction is not tried on the net thread: even an empty range
/// may contain many tombstones.
const SHORT_TXN_RANGES_MAX: usize = 4;
/// The size of a step over separate values. Each step opens a cursor, which costs as much as passing 30 keys.
const LONG_STEP_BYTES: usize = 16 * PIECE_BYTES;
/// Other steps leave room for the revisions of their pairs, so that they fit into one piece.
const STEP_SLACK_BYTES: usize = 20 * STEP_PAIRS_MAX;

/// A read that can move between threads.
pub trait Read: Send + 'static {
    /// Reads to the end. After [`Error::ReadTooLong`], or a refusal to wait for the disk, the next call continues.
    fn advance(&mut self, bounds: &mut Bounds<'_>) -> Result<(), Error>;
}

/// What a [`Read`] may do on the calling thread.
pub struct Bounds<'a> {
    memory: &'a Arc<ResponseMemory>,
    /// Set on the pool, where a read goes on for as long as its caller waits. Elsewhere it has about a millisecond.
    caller: Option<&'a CancelCheck>,
    /// How many more bytes of pairs are returned with their values.
    inline_bytes: usize,
    /// For the pairs that are being sorted.
    pub sort_memory: Option<Reservation>,
}

impl<'a> Bounds<'a> {
    pub fn new(memory: &'a Arc<ResponseMemory>, caller: Option<&'a CancelCheck>) -> Self {
        let inline_bytes =
            if memory.is_tight() { limits::SMALL_RESPONSE_BYTES } else { limits::RANGE_INLINE_BYTES_MAX };
        Self { memory, caller, inline_bytes, sort_memory: None }
    }

    fn limit(&self, view: &ReadTxn) -> ReadTxn {
        match self.caller {
            Some(caller) => view.clone().while_wanted(caller.is_waiting()),
            None => view.clone().within(limits::RANGE_INLINE_STEPS_MAX),
        }
    }
}

/// One `Range` request.
pub struct ListRead {
    view: ReadTxn,
    pub scan: Scan,
    is_point: bool,
    /// The field of the response that holds the pairs.
    pub tag: u32,
    /// The most pairs of one step.
    pub step_pairs_max: usize,
    /// [`Read::advance`] pauses once the response has so many bytes.
    pub pause_bytes: usize,
    /// The bytes of the response that the caller has taken.
    taken_bytes: usize,
    /// Set once the read or its response is long.
    pin: Option<Arc<Pin>>,
    pub pieces: LongMessage,
}

impl ListRead {
    /// The read fails if the pairs exceed `bytes_max`.
    pub fn new(view: ReadTxn, request: &pb::RangeRequest, bytes_max: usize) -> Self {
        Self {
            view,
            scan: Scan::new(request, bytes_max),
            is_point: request.range_end.is_empty(),
            tag: PAIRS_TAG,
            step_pairs_max: STEP_PAIRS_MAX,
            pause_bytes: usize::MAX,
            taken_bytes: 0,
            pin: None,
            pieces: LongMessage::default(),
        }
    }

    pub fn revision(&self) -> i64 {
        self.view.revision()
    }

    /// Takes what has been read. The pairs are either in the response or in the message. Only the response at the end
    /// has the `header`, the count and `more`.
    fn take(&mut self, header: Option<pb::ResponseHeader>) -> (pb::RangeResponse, LongMessage) {
        let kvs = std::mem::take(&mut self.scan.found.kvs).into_iter().map(query::pair).collect();
        self.taken_bytes = self.scan.bytes;
        let response = match self.scan.is_done() {
            true => pb::RangeResponse { header, kvs, more: self.scan.more, count: self.scan.count },
            false => pb::RangeResponse { kvs, ..Default::default() },
        };
        (response, std::mem::take(&mut self.pieces))
    }

    /// Takes what has been read as the reply to a `Range`, or as the next part of it.
    pub fn take_reply(&mut self, header: Option<pb::ResponseHeader>) -> Reply {
        let (response, mut pieces) = self.take(header);
        if pieces.is_empty() {
            return Reply::Range(response);
        }
        Reply::Long(LongReply::new(Reply::Range(response), &mut |_, _| std::mem::take(&mut pieces)))
    }

    fn pin(&mut self) -> Result<Arc<Pin>, Error> {
        let pin = self.pin.take().map_or_else(|| self.view.pin().map(Arc::new), Ok)?;
        Ok(self.pin.insert(pin).clone())
    }

    /// Turns the pairs that the scan has found into pieces.
    pub fn store(&mut self, memory: &Arc<ResponseMemory>) -> Result<(), Error> {
        let (pin, revision, tag) = (self.pin()?, self.revision(), self.tag);
        let pairs = std::mem::take(&mut self.scan.found).joined().map(|(kv, unread)| (query::pair(kv), unread));
        for (draft, [first, last]) in draft::of_pairs(tag, pairs) {
            if !self.scan.is_in_key_order() || memory.is_ample(draft.memory_bytes()) {
                let reservation = memory.count(draft.memory_bytes());
                self.pieces.push(draft.into_piece(&pin, Some(reservation)));
                continue;
            }
            let (pin, repeat, len) = (pin.clone(), self.scan.repetition(&first, &last), draft.byte_len());
            self.pieces.push(Piece::stored(len, move |range| {
                let (mut scan, mut view, mut draft) = (repeat(), pin.read(revision), Draft::default());
                while !scan.is_done() && (draft.byte_len() < range.end || range.end == len) {
                    scan.step(&mut view, STEP_PAIRS_MAX, range.end)?;
                    let found = std::mem::take(&mut scan.found).joined();
                    found.for_each(|(kv, unread)| draft.put_pair(tag, &query::pair(kv), unread));
                }
                if scan.is_done() && draft.byte_len() != len {
                    return Err(changed(len, draft.byte_len()));
                }
                draft.complete(&pin, range)
            }));
        }
        Ok(())
    }

    /// Takes a step on the pool.
    fn long_step(&mut self, view: &mut ReadTxn, bounds: &mut Bounds<'_>) -> Result<(), Error> {
        self.pin()?;
        // Separate values take no memory here. If the last step has found only such, the next one may pass many more.
        let Pairs { kvs, unread } = &self.scan.found;
        let bytes_max = match self.is_point {
            true => bounds.inline_bytes,
            false if !kvs.is_empty() && kvs.len() == unread.len() => LONG_STEP_BYTES,
            false => PIECE_BYTES - STEP_SLACK_BYTES,
        };
        if self.scan.bytes - self.taken_bytes > limits::RANGE_INLINE_BYTES_MAX {
            self.store(bounds.memory)?;
        }
        self.scan.step(view, self.step_pairs_max, bytes_max)?;
        // Few sorts run at once, so a short one need not wait for memory that slow clients hold.
        if self.scan.sorted_bytes() > PIECE_BYTES {
            let reservation = bounds.sort_memory.get_or_insert_with(|| bounds.memory.count(0));
            reservation.grow_to(self.scan.sorted_bytes())?;
            if !bounds.memory.is_ample(PIECE_BYTES) {
                self.scan.sort_without_values();
            }
        }
        Ok(())
    }
}

impl Read for ListRead {
    fn advance(&mut self, bounds: &mut Bounds<'_>) -> Result<(), Error> {
        let mut view = bounds.limit(&self.view);
        while !self.scan.is_done() && (self.scan.bytes < self.pause_bytes || !self.scan.has_pairs_left()) {
            match bounds.caller {
                Some(caller) => caller.check().and_then(|()| self.long_step(&mut view, bounds))?,
                None if self.scan.count > 0 && self.scan.has_pairs_left() => return Err(Error::ReadTooLong),
                None => self.scan.step(&mut view, self.step_pairs_max, bounds.inline_bytes)?,
            }
        }
        let (bytes, Pairs { kvs, unread }) = (self.scan.bytes - self.taken_bytes, &mut self.scan.found);
        if bytes > bounds.inline_bytes || !self.pieces.is_empty() || unread.iter().any(|value| value.is_by_key) {
            self.store(bounds.memory)?;
            // Half a piece is not worth a second turn on the pool.
            self.pieces.is_quick = bounds.caller.is_none() || self.scan.bytes <= PIECE_BYTES / 2;
        } else if !unread.is_empty() {
            // This may fail halfway, and the scan's pairs must then still lack all their values.
            let mut complete = kvs.clone();
            view.read_values(&mut unread.clone(), &mut complete)?;
            self.scan.found = Pairs { kvs: complete, unread: Vec::new() };
        }
        bounds.inline_bytes = bounds.inline_bytes.saturating_sub(bytes);
        Ok(())
    }
}

/// A read-only transaction at the revision of `now`. Its ranges may name another revision.
pub struct TxnRead {
    keyspace: Arc<Keyspace>,
    now: ReadTxn,
    request: Arc<pb::TxnRequest>,
    /// How many compares have held.
    compared: usize,
    succeeded: bool,
    /// The ranges that are done, and the one in progress.
    responses: Vec<(pb::RangeResponse, LongMessage)>,
    list: Option<ListRead>,
    /// What is left of the largest response.
    bytes_left: usize,
}

impl TxnRead {
    pub fn new(keyspace: Arc<Keyspace>, now: ReadTxn, request: Arc<pb::TxnRequest>, bytes_left: usize) -> Self {
        Self { keyspace, now, request, compared: 0, succeeded: true, responses: Vec::new(), list: None, bytes_left }
    }

    /// Whether it compares only single keys, and reads only a few key ranges.
    fn may_be_short(&self) -> bool {
        let ranges = |ops: &[pb::RequestOp]| ranges(ops).filter(|range| !range.range_end.is_empty()).count();
        self.request.compare.iter().all(|compare| compare.range_end.is_empty())
            && ranges(&self.request.success).max(ranges(&self.request.failure)) <= SHORT_TXN_RANGES_MAX
    }

    pub fn into_reply(self, memory: &Arc<ResponseMemory>) -> Reply {
        let operation = |range| pb::ResponseOp { response: Some(Response::ResponseRange(range)) };
        let (responses, lists): (Vec<_>, Vec<_>) =
            self.responses.into_iter().map(|(range, pieces)| (operation(range), pieces)).unzip();
        let reply =
            Reply::Txn(pb::TxnResponse { header: header(self.now.revision()), succeeded: self.succeeded, responses });
        if lists.iter().all(LongMessage::is_empty) {
            return reply;
        }
        let is_quick = lists.iter().all(|pieces| pieces.is_empty() || pieces.is_quick)
            && (lists.iter().filter(|pieces| !pieces.is_empty()).count() <= SHORT_TXN_RANGES_MAX);
        let mut lists = lists.into_iter();
        let mut long = LongReply::new(reply, &mut |_, kvs| {
            let short = prost::Message::encode_to_vec(&pb::RangeResponse { kvs, ..Default::default() });
            lists.next().unwrap_or_default().after(memory.count(short.len()).attach(short))
        });
        long.body.is_quick = is_quick;
        Reply::Long(long)
    }
}

impl Read for TxnRead {
    fn advance(&mut self, bounds: &mut Bounds<'_>) -> Result<(), Error> {
        if bounds.caller.is_none() && !self.may_be_short() {
            return Err(Error::ReadTooLong);
        }
        while let Some(compare) = self.request.compare.get(self.compared).filter(|_| self.succeeded) {
            bounds.caller.map(CancelCheck::check).transpose()?;
            self.succeeded = query::all_hold(&mut bounds.limit(&self.now), std::slice::from_ref(compare))?;
            self.compared += 1;
        }
        let (revision, compact_revision) = (self.now.revision(), self.keyspace.compact_revision());
        let ops = if self.succeeded { &self.request.success } else { &self.request.failure };
        ranges(ops).try_for_each(|range| query::check_revision_in_txn(range.revision, revision, compact_revision))?;
        for request in ranges(ops).skip(self.responses.len()) {
            if bounds.caller.is_none() && bounds.inline_bytes == 0 {
                return Err(Error::ReadTooLong);
            }
            let list = match &mut self.list {
                Some(list) => list,
                None => {
                    let other = (request.revision > 0).then(|| self.keyspace.read(request.revision)).transpose()?;
                    let view = other.unwrap_or_else(|| self.now.clone());
                    self.list.insert(ListRead::new(view, request, self.bytes_left))
                }
            };
            list.advance(bounds)?;
            self.bytes_left -= list.scan.bytes;
            self.responses.push(list.take(header(revision)));
            // The keys of a sorted range now count as its pieces, so the next one has to find memory of its own.
            if list.scan.sorted_bytes() > PIECE_BYTES {
                bounds.sort_memory = None;
            }
            self.list = None;
        }
        Ok(())
    }
}

fn ranges(ops: &[pb::RequestOp]) -> impl Iterator<Item = &pb::RangeRequest> {
    ops.iter().filter_map(|op| if let Some(Op::RequestRange(range)) = &op.request { Some(range) } else { None })
}

#[cfg(test)]
mod tests;
