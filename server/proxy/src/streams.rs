//! Forwards streaming calls. A stream stays with the member at which it has begun. When its tenant moves or is split, it
//! ends with `Unavailable`, as at a restart, and its client resumes it.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, MessageParts, RequestStream, Sink, StreamRequest};
use daymark_core::rpc::Rpc;
use futures_util::StreamExt;
use prost::Message;

use crate::forward::{Attempt, Call, Forwarder, cause, error_of};
use crate::link::{Download, Failure, Upload, frame_of};
use crate::session;
use crate::table::Entry;
use crate::targets::Reach;

/// A client whose stream has ended for a move comes back at once. If the route has not changed, it first waits this long.
const OUTDATED_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two counts of a stalled stream's memory doubles from the first of these to the second.
const STALL_PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// Opens a stream in both directions at the store that has `reach`.
pub async fn open(
    forwarder: &Forwarder,
    context: &Context,
    rpc: Rpc,
    reach: Reach<'_>,
) -> Result<((Upload, Download), Arc<Entry>), Error> {
    let is_changing = forwarder.select(context).await?.record.is_changing();
    let attempt = async |Attempt { link, headers }| {
        // A member refuses a stream only after its head, when the client's messages are gone. So while the tenant has two
        // possible places, a read finds out first. Any other refusal of it is no reason against the stream.
        if is_changing {
            let key = if let Reach::Range((key, _)) = reach { Bytes::copy_from_slice(key) } else { "\0".into() };
            let read = frame_of(&pb::RangeRequest { key, count_only: true, ..Default::default() });
            if let Err(Failure::Status(error @ (Error::Moved | Error::Arriving | Error::TenantChanged))) =
                link.clone().call(Rpc::Range, headers.clone(), Some(read)).await
            {
                return Err(Failure::Status(error));
            }
        }
        link.call(rpc, headers, None).await
    };
    Box::pin(forwarder.deliver(Call { context, reach, is_repeatable: true }, attempt)).await
}

/// Passes the messages of a stream on in both directions, until the member ends it.
pub async fn relay<M: Message>(
    forwarder: &Forwarder,
    context: &Context,
    rpc: Rpc,
    mut requests: RequestStream<M>,
    sink: &Sink,
) -> Result<(), Error> {
    let _admitted = forwarder.admit_stream(context).await?;
    let ((mut upload, mut download), entry) = open(forwarder, context, rpc, Reach::Stream(rpc)).await?;
    sink.join_backlog(&entry.usage.backlog);
    let uploading = async {
        while let Some(request) = requests.next().await {
            upload.send(&request?);
            poll_fn(|cx| upload.poll_room(cx)).await;
        }
        upload.end();
        std::future::pending().await
    };
    tokio::select! {
        biased;
        ended = pass_on(forwarder, context, &entry, &mut download, sink) => ended,
        failed = uploading => failed,
    }
}

/// Forwards a call with one request and a stream of responses. Up to the first response it is repeated like a read.
pub async fn download(
    forwarder: &Forwarder,
    context: &Context,
    request: &StreamRequest,
    sink: &Sink,
) -> Result<(), Error> {
    let _admitted = forwarder.admit_stream(context).await?;
    let (rpc, message, reach) = match request {
        StreamRequest::RangeStream(it) => (Rpc::RangeStream, frame_of(it), Reach::Range((&it.key, &it.range_end))),
        StreamRequest::Observe(it) => (Rpc::Observe, frame_of(it), Reach::Stream(Rpc::Observe)),
        StreamRequest::Snapshot(it) => (Rpc::Snapshot, frame_of(it), Reach::Stream(Rpc::Snapshot)),
    };
    let attempt = async |Attempt { link, headers }| {
        let (_upload, mut download) = link.call(rpc, headers, Some(message.clone())).await?;
        Ok((download.next(&forwarder.answers).await?, download))
    };
    let ((first, mut download), entry) =
        forwarder.deliver(Call { context, reach, is_repeatable: true }, attempt).await?;
    session::count(context, &entry)?;
    sink.join_backlog(&entry.usage.backlog);
    first.into_iter().for_each(|message| push(&entry, message.into(), sink));
    pass_on(forwarder, context, &entry, &mut download, sink).await
}

/// Reads responses only as fast as the client does, so the member's own rules for slow readers hold.
async fn pass_on(
    forwarder: &Forwarder,
    context: &Context,
    entry: &Entry,
    download: &mut Download,
    sink: &Sink,
) -> Result<(), Error> {
    let mut is_first = true;
    loop {
        if !has_reader(sink, entry, || download.unread_bytes()).await? {
            return Ok(());
        }
        match download.next(&forwarder.answers).await {
            Ok(Some(message)) => {
                if std::mem::take(&mut is_first) {
                    session::count(context, entry)?;
                }
                push(entry, message.into(), sink);
            }
            Ok(None) => return Ok(()),
            Err(failure) => return Err(Box::pin(end_with(forwarder, entry, failure)).await),
        }
    }
}

/// Waits until the client has made room. Returns false if it has gone, or has not read for minutes.
///
/// The member fills the stream's window meanwhile. These `unread_bytes` count for the tenant of `entry`, and the stream
/// fails if that has had its share of the memory.
pub async fn has_reader(sink: &Sink, entry: &Entry, mut unread_bytes: impl FnMut() -> usize) -> Result<bool, Error> {
    if sink.credit() == 0 {
        let mut reader = Box::pin(sink.wait_for_reader());
        let [mut pause, pause_max] = STALL_PAUSES;
        let mut reservation = None;
        while Box::pin(tokio::time::timeout(pause, &mut reader)).await.is_err() {
            drop(reservation.take());
            if let bytes @ 1.. = unread_bytes() {
                reservation = Some(entry.usage.responses.reserve(bytes).ok_or(Error::AnswerUnread)?);
            }
            pause = pause_max.min(2 * pause);
        }
    }
    Ok(!sink.is_closed())
}

/// Queues a response for the client. It counts for its tenant until it is sent.
pub fn push(entry: &Entry, message: Vec<u8>, sink: &Sink) {
    sink.push(MessageParts::from_iter([entry.usage.backlog.count(message)]));
}

/// The error for a client whose stream has ended with `failure`. After a move, the route is read again first.
pub async fn end_with(forwarder: &Forwarder, entry: &Entry, failure: Failure) -> Error {
    let error = match error_of(failure) {
        // Other tenants may have caused it, and clients resume a watch only after `Unavailable`.
        Error::AnswersTooLarge(_) => Error::AnswerUnread,
        error => error,
    };
    if !matches!(cause(&error), Error::Moved | Error::Arriving) {
        return error;
    }
    // The record of the stream may be days old.
    if forwarder.table.is_current(entry) {
        forwarder.table.refresh(entry).await;
        if forwarder.table.is_current(entry) && !entry.record.is_changing() {
            tokio::time::sleep(OUTDATED_PAUSE).await;
        }
    }
    Error::TenantChanged
}
