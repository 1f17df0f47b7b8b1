//! Sends the responses of a streaming gRPC call over HTTP/2. The gRPC server spawns a task with [`serve`] for each such
//! call. The task polls the future that implements the method, and that future queues response messages. The task adds
//! gRPC's length prefix to each queued message and writes the message to the HTTP/2 stream as soon as flow control
//! allows. At the end, the task sends the status in the trailers.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use daymark_core::error::Error;
use daymark_core::request::{MessageParts, NextMessage};
use daymark_core::window::Window;

use super::call::{Call, MessageStream, StreamingCall};
use super::compression::DEFLATE_BYTES_MAX;
use super::framing::{self, PREFIX_BYTES};
use super::status::{Status, message_head};
use crate::handler::Handler;
use crate::http2::SendStream;

/// Queued messages are collected until they reach this size, and are then sent together.
pub(crate) const GATHER_BYTES: usize = 16 * 1024;
/// Smaller parts of messages are copied into one chunk. Larger ones are sent without a copy.
const COPIED_BYTES_MAX: usize = 4096;
/// The connection gets about this much at a time, so the call knows whether its client reads a larger message.
const HANDED_BYTES_MAX: usize = 256 << 10;

/// Serves a streaming call until it ends or the client cancels it. `messages` are the client's requests. The responses
/// are written to `send`. With `is_gzip`, responses may be compressed.
pub(super) async fn serve<D: Handler>(call: Call<D>, messages: MessageStream, is_gzip: bool, mut send: SendStream) {
    let call = match call.stream(messages) {
        Ok(call) => call,
        Err(status) => return send.send_head(&status.head(), true),
    };
    send.send_head(message_head(is_gzip), false);
    let (chunks, parts) = (VecDeque::new(), MessageParts::new().into_iter());
    StreamSender { call, send, is_gzip, chunks, chunk_bytes: 0, long: None, parts, end: None }.run().await;
}

struct StreamSender<D: Handler> {
    call: StreamingCall<D>,
    send: SendStream,
    is_gzip: bool,
    /// Framed messages that were taken from the call and not sent yet.
    chunks: VecDeque<Bytes>,
    /// The sum of the lengths in `chunks`.
    chunk_bytes: usize,
    /// The long message that follows `chunks`.
    long: Option<Window>,
    /// The rest of the message that has begun. Many streams share its parts, so each copies only a few.
    parts: <MessageParts as IntoIterator>::IntoIter,
    end: Option<Result<(), Error>>,
}

impl<D: Handler> StreamSender<D> {
    async fn run(mut self) {
        let end = poll_fn(|cx| {
            self.call.poll_service(cx);
            self.poll_send(cx)
        });
        // Nobody waits for the end of a cancelled call.
        let Some(end) = end.await else { return };
        let is_given_up = self.call.is_given_up();
        let trailers = self.call.end(end).trailers();
        if is_given_up { self.send.abort(trailers) } else { self.send.send_trailers(trailers) }
    }

    /// Returns how the call ended, once everything is sent or the client has stopped reading. Returns `None` if the
    /// client has cancelled the call.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Error>>> {
        loop {
            if self.send.poll_cancelled(cx) {
                return Poll::Ready(None);
            }
            if self.call.is_given_up()
                && let NextMessage::End(end) = self.call.take(cx)
            {
                return Poll::Ready(Some(end));
            }
            // A message that cannot be read at all does not begin.
            if let Some(long) = &self.long
                && self.chunks.is_empty()
            {
                if let Err(error) = ready!(long.poll_take(cx, 0)) {
                    return Poll::Ready(Some(Err(error)));
                }
                if ready!(self.send.poll_room(cx)).is_none() {
                    return Poll::Ready(None);
                }
                let mut prefix = Vec::new();
                framing::put_prefix(&mut prefix, long.bytes_left());
                self.send
                    .send_long(prefix.into(), self.long.take().expect("it is ready"), |it| Status::from(it).trailers());
            }
            if self.chunks.is_empty() {
                // Unread messages stay in the queue of the call, where they are counted.
                // But a long one is read while the one before it is sent.
                let has_more = self.parts.len() > 0 || (self.call.has_message() && !self.call.sink().is_long_next());
                let room = if has_more { ready!(self.send.poll_room(cx)) } else { Some(1) };
                let Some(room) = room else { return Poll::Ready(None) };
                self.gather(cx, room);
            }
            if self.chunks.is_empty() && self.long.is_some() {
                continue;
            }
            if self.chunks.is_empty() {
                return self.end.take().map_or(Poll::Pending, |end| Poll::Ready(Some(end)));
            }
            if ready!(self.send.poll_room(cx)).is_none() {
                return Poll::Ready(None);
            }
            if self.chunk_bytes > 2 * HANDED_BYTES_MAX {
                self.send_part();
                continue;
            }
            self.chunk_bytes = 0;
            for chunk in self.chunks.drain(..) {
                self.send.send_data(chunk, false);
            }
        }
    }

    /// Sends the beginning of `chunks`.
    fn send_part(&mut self) {
        let mut left = HANDED_BYTES_MAX;
        while left > 0
            && let Some(chunk) = self.chunks.front_mut()
        {
            let part = chunk.split_to(left.min(chunk.len()));
            self.chunks.pop_front_if(|chunk| chunk.is_empty());
            left -= part.len();
            self.chunk_bytes -= part.len();
            self.send.send_data(part, false);
        }
        self.call.sink().note_progress();
    }

    /// Takes messages until they fill a frame or the window.
    fn gather(&mut self, cx: &mut Context<'_>, room: usize) {
        let mut small = BytesMut::new();
        while self.end.is_none() && self.chunk_bytes < room.min(GATHER_BYTES) {
            if let Some(part) = self.parts.next() {
                self.call.sink().note_progress();
                self.add_part(part, &mut small);
                if self.parts.len() == 0 {
                    self.parts = MessageParts::new().into_iter();
                }
                continue;
            }
            let parts = match self.call.take(cx) {
                NextMessage::Message(parts) => parts,
                NextMessage::Long(long) => {
                    self.long = Some(self.call.open(long));
                    break;
                }
                NextMessage::End(end) => {
                    self.end = Some(end);
                    break;
                }
                NextMessage::Pending => break,
            };
            let length = parts.iter().map(Bytes::len).sum::<usize>();
            // Only messages that are sent at once are compressed. All watchers share the memory of an event, but each
            // watcher that does not read would keep a compressed copy of its own.
            if self.is_gzip && self.chunk_bytes + length <= room.min(DEFLATE_BYTES_MAX) {
                let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
                framing::put_prefix(&mut framed, length);
                parts.iter().for_each(|part| framed.extend_from_slice(part));
                let framed = framing::compressed(&framed.freeze());
                self.chunk_bytes += framed.len();
                small.extend_from_slice(&framed);
                continue;
            }
            let copied = parts.iter().map(Bytes::len).filter(|bytes| *bytes < COPIED_BYTES_MAX).sum::<usize>();
            small.reserve(PREFIX_BYTES + copied.min(GATHER_BYTES));
            framing::put_prefix(&mut small, length);
            self.chunk_bytes += PREFIX_BYTES;
            match copied {
                ..=GATHER_BYTES => parts.into_iter().for_each(|part| self.add_part(part, &mut small)),
                _ => self.parts = parts.into_iter(),
            }
        }
        if !small.is_empty() {
            self.chunks.push_back(small.freeze());
        }
    }

    #[inline]
    fn add_part(&mut self, part: Bytes, small: &mut BytesMut) {
        self.chunk_bytes += part.len();
        if part.len() < COPIED_BYTES_MAX {
            return small.extend_from_slice(&part);
        }
        // An empty chunk would be sent as an empty frame.
        if !small.is_empty() {
            self.chunks.push_back(small.split().freeze());
        }
        self.chunks.push_back(part);
    }
}
