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
use daymark_core::limits;
use daymark_core::request::Sink;
use daymark_state::query::{self, Plan};
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::{KeyRange, RangeEnd, RangeOptions, ReadError, ReadTxn};
use prost::Message;
use smallvec::smallvec;

use super::STREAM_FIRST_PAIRS;
use super::kv::Kv;
use crate::pool::CancelCheck;

/// The state of a stream.
struct Progress {
    view: ReadTxn,
    plan: Plan,
    /// The part of the range that remains to be read.
    rest: KeyRange,
    /// The limit of the request.
    limit: usize,
    /// The revision in the header: the current one when the stream began.
    current: i64,
    /// The number of keys that were sent.
    sent: usize,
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
        let (mut progress, mut piece) = self.begin_stream(&request).await?;
        let mut share = self.answers.share();
        if piece.header.is_none() {
            // There are more pieces. This is the most memory that the stream takes at any time.
            share.grow(limits::STREAM_QUEUE_BYTES_MAX + 2 * limits::RANGE_PIECE_BYTES)?;
        }
        loop {
            self.access.confirm(caller.as_ref())?;
            let is_last = piece.header.is_some();
            let response = pb::RangeStreamResponse { range_response: Some(piece) };
            sink.push(smallvec![Bytes::from(response.encode_to_vec())]);
            if is_last {
                return Ok(());
            }
            // The server reads no faster than the client does.
            sink.wait_for_reader().await;
            if sink.is_closed() {
                return Ok(());
            }
            piece = self.next_piece(&mut progress).await?;
        }
    }

    /// Reads the first piece.
    async fn begin_stream(&self, request: &pb::RangeRequest) -> Result<(Progress, pb::RangeResponse), Error> {
        self.reader
            .at_current_revision(async |now| {
                let current = now.revision();
                let view = self.reader.view_at(now, request.revision)?;
                let plan = Plan::new(&pb::RangeRequest { sort_order: 0, limit: 0, ..request.clone() });
                let rest = KeyRange::from_wire(&request.key, &request.range_end);
                let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                let mut progress = Progress { view, plan, rest, limit, current, sent: 0 };
                let piece = self.next_piece(&mut progress).await?;
                Ok((progress, piece))
            })
            .await
    }

    async fn next_piece(&self, progress: &mut Progress) -> Result<pb::RangeResponse, Error> {
        // Clients get this error whether or not the data is still on the disk.
        if progress.view.revision() < self.reader.keyspace().compact_revision() {
            return Err(Error::Compacted);
        }
        if progress.plan.options.count_only {
            let count = self.count_rest(progress).await?;
            return Ok(pb::RangeResponse {
                header: Some(self.reader.full_header(progress.current)),
                count,
                ..Default::default()
            });
        }
        let left = progress.limit - progress.sent;
        let is_first = progress.sent == 0;
        let options = RangeOptions {
            limit: if is_first { left.min(STREAM_FIRST_PAIRS) } else { left },
            bytes_max: if is_first { limits::RANGE_INLINE_BYTES_MAX } else { limits::RANGE_PIECE_BYTES },
            without_count: true,
            ..progress.plan.options
        };
        let (view, range) = (progress.view.clone(), progress.rest.clone());
        let short = || view.clone().within(limits::RANGE_INLINE_STEPS_MAX).range(&range, &options);
        let found = match is_first.then(|| at_once(short)).flatten() {
            None | Some(Err(ReadError::TooLong)) => {
                let read =
                    move |caller: &CancelCheck| Ok(view.while_wanted(caller.is_waiting()).range(&range, &options)?);
                self.pool.run(read).await?
            }
            Some(found) => found?,
        };
        progress.sent += found.kvs.len();
        if let Some(last) = found.kvs.last().filter(|_| progress.rest.end != RangeEnd::Point) {
            progress.rest.start = query::successor(&last.key);
        }
        let (more, cut_by_limit) = (found.more, found.more && found.kvs.len() == left);
        if more {
            progress.plan.keep_key_order();
        }
        let mut piece = progress.plan.finish(found);
        (piece.count, piece.more) = (0, false);
        if more && !cut_by_limit {
            return Ok(piece);
        }
        let behind = if more { self.count_rest(progress).await? } else { 0 };
        (piece.count, piece.more) = (progress.sent as i64 + behind, more);
        piece.header = Some(self.reader.full_header(progress.current));
        Ok(piece)
    }

    async fn count_rest(&self, progress: &Progress) -> Result<i64, Error> {
        let (view, range) = (progress.view.clone(), progress.rest.clone());
        match at_once(|| view.clone().within(limits::RANGE_INLINE_STEPS_MAX).count(&range)) {
            None | Some(Err(ReadError::TooLong)) => {
                let read = move |caller: &CancelCheck| Ok(view.while_wanted(caller.is_waiting()).count(&range)?);
                self.pool.run(read).await
            }
            Some(count) => Ok(count?),
        }
    }
}
