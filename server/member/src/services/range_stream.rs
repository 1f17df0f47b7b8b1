//! The `RangeStream` method of the KV service. It answers a `Range` request with a stream of responses, called pieces
//! here, so that neither the server nor the client needs memory for the whole result. All pieces are read at the same
//! revision.
//!
//! Keys come in ascending order. The exception is a request that has a sort target but no sort order. If the result of
//! such a request fits into one piece, Daymark sorts the result by that target, as etcd does. If the result needs
//! several pieces, etcd sorts each piece and loses keys, whereas Daymark returns all keys in ascending order.

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::request::Sink;
use daymark_core::{limits, lists};
use daymark_state::query::{self, Plan};
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::{KeyRange, RangeEnd, RangeOptions, ReadError, ReadTxn};
use smallvec::smallvec;

use super::STREAM_FIRST_PAIRS;
use super::kv::Kv;
use crate::pool::CancelCheck;

/// While memory is plentiful, one visit to the pool reads so many pieces more. That saves waking two threads for each.
const PIECES_AHEAD: usize = 3;

/// The state of a stream.
#[derive(Clone)]
struct Progress {
    view: ReadTxn,
    plan: Plan,
    /// The part of the range that remains to be read.
    rest: KeyRange,
    /// The limit of the request.
    limit: usize,
    /// Its revision is the current one when the stream began. The last piece takes it.
    header: Option<pb::ResponseHeader>,
    /// The number of keys that were read.
    read: usize,
}

impl Kv {
    /// Pushes the result of `request` into `sink`, a piece at a time and no faster than the client reads. Only the last
    /// piece has the header, the count and `more`. If the request is linearizable, this member must have applied the
    /// entries up to Raft's read index before this method is called.
    ///
    /// `caller` is the authorized user, or `None` while authentication is disabled. The stream fails with
    /// [`Error::OldAuthRevision`] if users or permissions change before the last piece is sent.
    pub async fn range_stream(
        &self,
        caller: Option<Identity>,
        request: pb::RangeRequest,
        sink: &Sink,
    ) -> Result<(), Error> {
        let (mut progress, mut pieces) = self.begin_stream(&request).await?;
        let mut share = self.answers.share();
        if !progress.has_ended() {
            // This is the memory that the stream needs to go on with one piece at a time.
            share.grow(limits::STREAM_QUEUE_BYTES_MAX + 2 * limits::RANGE_PIECE_BYTES)?;
        }
        let mut ahead = self.answers.share();
        loop {
            let count = pieces.len();
            for (number, piece) in (1..).zip(pieces) {
                self.access.confirm(caller.as_ref())?;
                sink.push(smallvec![piece]);
                if progress.has_ended() && number == count {
                    return Ok(());
                }
                // The server reads no faster than the client does.
                sink.wait_for_reader().await;
                if sink.is_closed() {
                    return Ok(());
                }
                self.check_compaction(&progress)?;
            }
            ahead.shrink(ahead.bytes());
            let bytes = PIECES_AHEAD * limits::RANGE_PIECE_BYTES;
            let has_room = !ahead.is_budget_tight() && ahead.grow(bytes).is_ok();
            (progress, pieces) = self.read_pieces(progress, if has_room { bytes } else { 0 }).await?;
        }
    }

    /// Reads the first piece.
    async fn begin_stream(&self, request: &pb::RangeRequest) -> Result<(Progress, Vec<Bytes>), Error> {
        self.reader
            .at_current_revision(async |now| {
                let header = Some(self.reader.full_header(now.revision()));
                let view = self.reader.view_at(now, request.revision)?;
                let plan = Plan::new(&pb::RangeRequest { sort_order: 0, limit: 0, ..request.clone() });
                let rest = KeyRange::from_wire(&request.key, &request.range_end);
                let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                let progress = Progress { view, plan, rest, limit, header, read: 0 };
                self.check_compaction(&progress)?;
                let (mut tried, short) =
                    (progress.clone(), progress.view.clone().within(limits::RANGE_INLINE_STEPS_MAX));
                match at_once(|| tried.next_piece(&short)) {
                    None | Some(Err(ReadError::TooLong)) => self.read_pieces(progress, 0).await,
                    Some(piece) => Ok((tried, vec![piece?])),
                }
            })
            .await
    }

    /// Clients get this error whether or not the data is still on the disk.
    fn check_compaction(&self, progress: &Progress) -> Result<(), Error> {
        if progress.view.revision() < self.reader.keyspace().compact_revision() {
            return Err(Error::Compacted);
        }
        Ok(())
    }

    /// Reads pieces on the pool until they exceed `ahead_bytes`. They are encoded there, too, while their values are still
    /// in the cache of that core.
    async fn read_pieces(&self, mut progress: Progress, ahead_bytes: usize) -> Result<(Progress, Vec<Bytes>), Error> {
        let read = move |caller: &CancelCheck| {
            let (view, mut pieces, mut bytes) =
                (progress.view.clone().while_wanted(caller.is_waiting()), Vec::new(), 0);
            while bytes <= ahead_bytes && !progress.has_ended() {
                let piece = progress.next_piece(&view)?;
                bytes += piece.len();
                pieces.push(piece);
            }
            Ok((progress, pieces))
        };
        self.pool.run(read).await
    }
}

impl Progress {
    fn has_ended(&self) -> bool {
        self.header.is_none()
    }

    /// Reads and encodes a piece. `view` is the stream's own, with the bounds of the calling thread. The stream cannot go on
    /// after an error.
    fn next_piece(&mut self, view: &ReadTxn) -> Result<Bytes, ReadError> {
        let piece = if self.plan.options.count_only {
            pb::RangeResponse { count: view.count(&self.rest)?, header: self.header.take(), ..Default::default() }
        } else {
            self.next_pairs(view)?
        };
        Ok(lists::stream_response(&piece).into())
    }

    fn next_pairs(&mut self, view: &ReadTxn) -> Result<pb::RangeResponse, ReadError> {
        let (left, is_first) = (self.limit - self.read, self.read == 0);
        let options = RangeOptions {
            limit: if is_first { left.min(STREAM_FIRST_PAIRS) } else { left },
            bytes_max: if is_first { limits::RANGE_INLINE_BYTES_MAX } else { limits::RANGE_PIECE_BYTES },
            without_count: true,
            ..self.plan.options
        };
        let found = view.range(&self.rest, &options)?;
        self.read += found.kvs.len();
        if let Some(last) = found.kvs.last().filter(|_| self.rest.end != RangeEnd::Point) {
            self.rest.start = query::successor(&last.key);
        }
        let (more, cut_by_limit) = (found.more, found.more && found.kvs.len() == left);
        if more {
            self.plan.keep_key_order();
        }
        let kvs = self.plan.finish(found).kvs;
        if more && !cut_by_limit {
            return Ok(pb::RangeResponse { kvs, ..Default::default() });
        }
        let behind = if more { view.count(&self.rest)? } else { 0 };
        Ok(pb::RangeResponse { header: self.header.take(), kvs, more, count: self.read as i64 + behind })
    }
}
