//! Runs `Range` requests and read-only transactions within bounds on time and memory.
//!
//! The [`Reader`](super::Reader) first calls [`range`] or [`txn`] with [`Short`] bounds on the net thread. That thread
//! serves the client's connection and many other connections. If the read exceeds the bounds, the reader repeats the
//! read on a thread pool with [`Long`] bounds. The functions here neither check permissions nor wait for Raft's read
//! index.

use daymark_core::budget::Share;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_state::query::{self, Meter};
use daymark_storage::mvcc::{Keyspace, ReadTxn};

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_api::etcdserverpb::response_op::Response;

use super::header;
use crate::pool::CancelCheck;

/// With more ranges than this, a transaction is not tried on the net thread: even an empty range
/// may contain many tombstones.
const SHORT_TXN_RANGES_MAX: usize = 4;

/// See [`Meter::unread_bytes_max`]. This is more than a page of 10,000 Pods.
const UNREAD_BYTES_MAX: usize = 64 << 20;

/// The bounds of one read. The [`Meter`] restricts the size of the response. The method `limit` restricts the work in
/// the keyspace.
pub trait Bounds: Meter {
    /// Returns `view`, set up so that its reads stop when they exceed these bounds.
    fn limit(&self, view: ReadTxn) -> ReadTxn;
}

/// The bounds for a read on a net thread. Such a read delays all other calls on that thread. A read that takes more
/// than about a millisecond fails with [`Error::ReadTooLong`].
pub struct Short {
    pieces_left: usize,
    bytes_left: usize,
}

impl Short {
    /// Creates bounds that allow `pieces` accesses to the keyspace. A request needs at least one access for each range
    /// and each compare.
    pub fn new(pieces: usize) -> Self {
        Self { pieces_left: pieces, bytes_left: limits::RANGE_INLINE_BYTES_MAX }
    }
}

impl Bounds for Short {
    fn limit(&self, view: ReadTxn) -> ReadTxn {
        view.within(limits::RANGE_INLINE_STEPS_MAX)
    }
}

impl Meter for Short {
    fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        Ok(())
    }

    fn give_back(&mut self, _bytes: usize) {}

    fn next_piece(&mut self) -> Result<usize, Error> {
        if self.pieces_left == 0 || self.bytes_left == 0 {
            return Err(Error::ReadTooLong);
        }
        self.pieces_left -= 1;
        Ok(self.bytes_left)
    }
}

/// The bounds for a read on the thread pool. Such a read has no time limit, but it stops soon after the client has
/// stopped waiting. The size of the response is limited.
pub struct Long<'a> {
    /// Tells whether the client still waits for the response.
    pub caller: &'a CancelCheck,
    /// The reservation for the response in the member's memory budget.
    pub share: Share,
    /// The encoded size of the key-value pairs in the response so far.
    pub bytes: usize,
    /// The limit for `bytes`. Above this limit, the read fails with [`Error::ResponseTooLarge`].
    pub bytes_max: usize,
}

impl Bounds for Long<'_> {
    fn limit(&self, view: ReadTxn) -> ReadTxn {
        view.while_wanted(self.caller.is_waiting())
    }
}

impl Meter for Long<'_> {
    fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(Error::ResponseTooLarge(self.bytes, self.bytes_max));
        }
        self.share.grow_for_read(query::memory(bytes))
    }

    fn give_back(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.share.shrink(query::memory(bytes));
    }

    fn next_piece(&mut self) -> Result<usize, Error> {
        self.caller.check()?;
        Ok(limits::RANGE_PIECE_BYTES)
    }

    fn unread_bytes_max(&self) -> usize {
        // Unread values do not show in the measured memory yet, and several reads may run at once.
        daymark_core::memory::spare_bytes().map_or(UNREAD_BYTES_MAX, |spare| UNREAD_BYTES_MAX.min(spare / 64))
    }
}

/// Answers a Range, without the response header.
pub fn range(view: &ReadTxn, request: &pb::RangeRequest, bounds: &mut impl Bounds) -> Result<pb::RangeResponse, Error> {
    query::range_in_pieces(&mut bounds.limit(view.clone()), request, bounds)
}

/// Whether a read-only transaction is worth trying with [`Short`] bounds. That is the case if the transaction compares
/// only single keys and reads only a few key ranges.
pub fn may_be_short(request: &pb::TxnRequest) -> bool {
    let ranges = |ops: &[pb::RequestOp]| ranges(ops).filter(|range| !range.range_end.is_empty()).count();
    request.compare.iter().all(|compare| compare.range_end.is_empty())
        && ranges(&request.success).max(ranges(&request.failure)) <= SHORT_TXN_RANGES_MAX
}

/// Answers a read-only transaction at the revision of `now`. Ranges may name another revision.
pub fn txn(
    keyspace: &Keyspace,
    now: &ReadTxn,
    request: &pb::TxnRequest,
    bounds: &mut impl Bounds,
) -> Result<pb::TxnResponse, Error> {
    let (revision, compact_revision) = (now.revision(), keyspace.compact_revision());
    let mut view = bounds.limit(now.clone());
    let mut succeeded = true;
    for compare in &request.compare {
        bounds.next_piece()?;
        succeeded = query::all_hold(&mut view, std::slice::from_ref(compare))?;
        if !succeeded {
            break;
        }
    }
    let ops = if succeeded { &request.success } else { &request.failure };
    ranges(ops).try_for_each(|range| query::check_revision_in_txn(range.revision, revision, compact_revision))?;
    let mut responses = Vec::with_capacity(ops.len());
    for request in ranges(ops) {
        let other = if request.revision > 0 { Some(keyspace.read(request.revision)?) } else { None };
        let mut response = range(other.as_ref().unwrap_or(now), request, bounds)?;
        response.header = header(revision);
        responses.push(pb::ResponseOp { response: Some(Response::ResponseRange(response)) });
    }
    Ok(pb::TxnResponse { header: header(revision), succeeded, responses })
}

fn ranges(ops: &[pb::RequestOp]) -> impl Iterator<Item = &pb::RangeRequest> {
    ops.iter().filter_map(|op| if let Some(Op::RequestRange(range)) = &op.request { Some(range) } else { None })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use daymark_core::budget::Budget;
    use daymark_storage::LogId;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::ReadError;
    use prost::Message;

    use super::*;

    const KEYS: i64 = 40;

    /// A keyspace that is read in several pieces. All keys have version 1, but different revisions and value lengths.
    fn keyspace() -> Arc<Keyspace> {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        for n in 0..KEYS {
            let mut txn = writer.begin();
            let value = vec![b'v'; limits::RANGE_PIECE_BYTES / 8 + (n as usize * 7) % 5];
            txn.put(format!("k{:02}", (n * 11) % KEYS).into(), value.into(), 0).expect("put");
            let _changes = txn.finish();
        }
        writer.commit(LogId { term: 1, index: 1 }).expect("committed");
        writer.publish();
        keyspace
    }

    fn all() -> pb::RangeRequest {
        pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
    }

    fn scan(keyspace: &Keyspace, request: &pb::RangeRequest, bytes_max: usize) -> Result<pb::RangeResponse, Error> {
        let (view, share) = (keyspace.read(0).expect("the current revision"), Arc::<Budget>::default().share());
        range(&view, request, &mut Long { caller: &CancelCheck::waits(), share, bytes: 0, bytes_max })
    }

    /// The keyspace can also read everything at once, as it does in transactions.
    fn at_once(keyspace: &Keyspace, request: &pb::RangeRequest) -> Result<pb::RangeResponse, ReadError> {
        query::range(&mut keyspace.read(0).expect("the current revision"), request)
    }

    #[test]
    fn in_pieces_the_answer_is_what_it_is_at_once() {
        let keyspace = keyspace();
        for limit in [0, 1, 7, 8, 9, 39, 40, 41, i64::MAX] {
            for (sort_order, sort_target) in [(0, 0), (1, 0), (2, 0), (0, 3), (1, 3), (2, 4), (2, 2)] {
                for (min_mod_revision, max_mod_revision) in [(0, 0), (20, 0), (0, 9), (12, 15), (99, 0)] {
                    for (keys_only, count_only) in [(false, false), (true, false), (false, true)] {
                        let request = pb::RangeRequest {
                            limit,
                            sort_order,
                            sort_target,
                            min_mod_revision,
                            max_mod_revision,
                            keys_only,
                            count_only,
                            ..all()
                        };
                        let expected = at_once(&keyspace, &request).expect("an answer");
                        assert_eq!(scan(&keyspace, &request, usize::MAX), Ok(expected), "{request:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn an_answer_that_cannot_be_sent_is_refused_while_it_is_built() {
        let keyspace = keyspace();
        let length = at_once(&keyspace, &all()).expect("an answer").encoded_len();
        // The rest is the number of keys.
        let pairs = length - pb::RangeResponse { count: KEYS, ..Default::default() }.encoded_len();
        assert!(scan(&keyspace, &all(), pairs).is_ok());
        let error = scan(&keyspace, &all(), pairs - 1).expect_err("too large");
        assert_eq!(error, Error::ResponseTooLarge(pairs, pairs - 1));
        assert_eq!(error.code(), daymark_core::error::Code::ResourceExhausted);
        let words = format!("grpc: trying to send message larger than max ({pairs} vs. {})", pairs - 1);
        assert_eq!(error.text(), words);
        assert!(scan(&keyspace, &pb::RangeRequest { keys_only: true, ..all() }, 2000).is_ok());
        // For a sorted answer, only the requested pairs and one more count.
        let oldest = |limit| pb::RangeRequest { limit, sort_order: 1, sort_target: 3, ..all() };
        let room = 3 * limits::RANGE_PIECE_BYTES / 8 + 1000;
        assert_eq!(scan(&keyspace, &oldest(2), room).map(|answer| answer.kvs.len()), Ok(2));
        assert!(matches!(scan(&keyspace, &oldest(3), room), Err(Error::ResponseTooLarge(..))));
    }

    #[test]
    fn nothing_more_is_read_for_a_caller_that_has_gone() {
        let keyspace = keyspace();
        let (view, share) = (keyspace.read(0).expect("the current revision"), Arc::<Budget>::default().share());
        let mut bounds = Long { caller: &CancelCheck::gone(), share, bytes: 0, bytes_max: usize::MAX };
        assert_eq!(range(&view, &all(), &mut bounds), Err(Error::Canceled));
    }

    #[test]
    fn an_answer_that_needs_too_much_memory_is_refused() {
        let keyspace = keyspace();
        let view = keyspace.read(0).expect("the current revision");
        let budget = Budget::new(1 << 30, 4 * limits::RANGE_PIECE_BYTES);
        let read = |request| {
            let share = budget.share();
            range(&view, &request, &mut Long { caller: &CancelCheck::waits(), share, bytes: 0, bytes_max: usize::MAX })
        };
        assert_eq!(read(all()), Err(Error::AnswerTooLarge(4 * limits::RANGE_PIECE_BYTES)));
        assert!(read(pb::RangeRequest { keys_only: true, ..all() }).is_ok());
        assert_eq!(budget.used(), 0);
    }
}
