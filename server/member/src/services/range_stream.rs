//! The `RangeStream` method of the KV service. It answers a `Range` request with a stream of responses,
//! so that neither the server nor the client needs memory for the whole result. All responses are read at the same
//! revision.
//!
//! Keys come in ascending order. The exception is a request that has a sort target but no sort order. If the result of
//! such a request fits into one response, Daymark sorts the result by that target, as etcd does. If the result needs
//! several responses, etcd sorts each response and loses keys, whereas Daymark returns all keys in ascending order.

use daymark_api::etcdserverpb as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Sink};
use daymark_core::response::PIECE_BYTES;
use daymark_state::scan::STEP_PAIRS_MAX;
use prost::Message;

use super::STREAM_FIRST_PAIRS;
use super::kv::Kv;
use crate::read::scan::ListRead;

/// One visit to the pool plans responses of so many bytes. Each response is one piece.
const PLANNED_BYTES: usize = 8 * PIECE_BYTES;

impl Kv {
    /// Pushes the result of `request` into `sink`, a response at a time and no faster than the client reads. Only the last
    /// response has the header, the count and `more`. If the request is linearizable, this member must have applied the
    /// entries up to Raft's read index before this method is called.
    ///
    /// `caller` is the authorized user, or `None` while authentication is disabled. The stream fails with
    /// [`Error::OldAuthRevision`] if users or permissions change before the last response is sent.
    pub async fn range_stream(
        &self,
        context: &Context,
        caller: Option<Identity>,
        request: pb::RangeRequest,
        sink: &Sink,
    ) -> Result<(), Error> {
        let (mut list, revision) = self.begin_stream(context, &request).await?;
        loop {
            self.access.confirm(caller.as_ref())?;
            match list.pieces.split_first() {
                Some(pairs) => sink.push_long(pairs.into_field(1)),
                None => self.push(context, list.take_reply(Some(self.reader.full_header(revision))), sink),
            }
            // This also limits how long the last response keeps its pin in the queue.
            sink.wait_for_reader().await;
            if (list.scan.is_done() && list.pieces.is_empty()) || sink.is_closed() {
                return Ok(());
            }
            // As in etcd, although the pin still has the data.
            if list.revision() < self.reader.keyspace().compact_revision() {
                return Err(Error::Compacted);
            }
            if list.pieces.is_empty() {
                (list.step_pairs_max, list.pause_bytes) = (STEP_PAIRS_MAX, list.scan.bytes + PLANNED_BYTES);
                list = self.reader.advance(context, list).await?;
            }
        }
    }

    fn push(&self, context: &Context, reply: Reply, sink: &Sink) {
        match reply {
            Reply::Long(long) => sink.push_long(long.into_message().into_field(1)),
            Reply::Range(range) => {
                let message = pb::RangeStreamResponse { range_response: Some(range) }.encode_to_vec();
                sink.push([context.caller.responses().count(message.len()).attach(message)].into());
            }
            other => unreachable!("{other:?} is no range"),
        }
    }

    /// Reads the first response. Also returns the revision that is current now, for the header of the last one.
    async fn begin_stream(&self, context: &Context, request: &pb::RangeRequest) -> Result<(ListRead, i64), Error> {
        self.reader
            .at_current_revision(async |now| {
                let revision = now.revision();
                let view = self.reader.view_at(now, request.revision)?;
                let by_key = pb::RangeRequest { sort_target: 0, ..request.clone() };
                let mut list = ListRead::new(view.clone(), &by_key, usize::MAX);
                (list.step_pairs_max, list.pause_bytes) = (STREAM_FIRST_PAIRS, 1);
                list = self.reader.advance(context, list).await?;
                if request.sort_target != 0 && list.scan.is_done() && !list.scan.more {
                    list = self.reader.advance(context, ListRead::new(view, request, usize::MAX)).await?;
                }
                Ok((list, revision))
            })
            .await
    }
}
