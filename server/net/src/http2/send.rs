//! The sending half of the HTTP/2 protocol: the methods of [`Streams`] that turn responses into frames. These methods
//! are called by the connection and by the services, the code that answers the requests. The frames go into a write
//! buffer, the [`FrameWriter`], which the connection writes to the socket.
//!
//! Data enters the buffer at once if the flow-control windows and the size of the buffer allow it. Otherwise the data
//! waits in the [`Queue`] of its stream. Streams with a queue are served round-robin, one frame each.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::task::Poll;

use bytes::{Buf, Bytes};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::response::Reservation;
use daymark_core::window::Window;

use super::frame::{self, ConnectionError, Reason, WINDOW_MAX, WINDOW_TOO_LARGE};
use super::hpack;
use super::pings::{HOLD_BYTES_MAX, PROBE};
use super::streams::{Owner, Streams};

/// No more data is added to the write buffer of a connection once it has this size.
pub(super) const WRITE_BUFFER_BYTES: usize = 64 * 1024;
/// Closed streams are purged from the round-robin list, `Streams::send_order`, when its length exceeds twice the number
/// of open streams plus this value.
pub(super) const SEND_ORDER_SLACK: usize = 64;

/// Header fields, encoded by [`hpack::put_field`].
pub(crate) type Fields = Cow<'static, [u8]>;

/// The part of a response that waits to be sent. A queue always contains body data. Headers and trailers are not
/// subject to flow control, so trailers wait here only if data precedes them.
#[derive(Default)]
pub(super) struct Queue {
    pieces: VecDeque<Bytes>,
    /// What follows `pieces`.
    rest: Option<Box<Rest>>,
    end: Option<End>,
    /// The reservation for `pieces` in the server's memory budget for responses.
    share: Option<Charge>,
    /// The queue already existed at the last call of [`Streams::unread_answers`].
    is_old: bool,
    is_in_send_order: bool,
}

/// A long message. Each frame is copied from its window into the write buffer, so nothing of it waits in between.
pub(crate) struct Rest {
    pub window: Window,
    /// Makes the trailers if the message fails.
    pub error_trailers: Box<dyn Fn(Error) -> Vec<u8>>,
}

/// The memory of a unary response that waits, and whether its call has only read.
pub(crate) type Charge = (Reservation, bool);

/// How a response ends.
pub(super) enum End {
    /// With its last DATA frame, without trailers.
    Data,
    Trailers(Fields),
}

/// The write buffer of a connection: encoded frames that wait to be written to the socket.
pub(crate) struct FrameWriter {
    pub(super) bytes: Vec<u8>,
    /// No header block has been written yet.
    is_first_block: bool,
    /// Headers or data were written since the last call of [`FrameWriter::take_has_answered`].
    has_answered: bool,
    /// Bytes of data that were written since the client's last probe, see [`Probes`](super::pings::Probes).
    pub(super) bytes_since_probe: usize,
    /// The answer to that probe is held back.
    pub(super) holds_pong: bool,
}

impl Default for FrameWriter {
    fn default() -> Self {
        Self { bytes: Vec::new(), is_first_block: true, has_answered: false, bytes_since_probe: 0, holds_pong: false }
    }
}

impl FrameWriter {
    /// The number of buffered bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Exchanges the buffer with the vector `empty`. Afterwards that vector holds the buffered frames.
    pub fn swap(&mut self, empty: &mut Vec<u8>) {
        std::mem::swap(&mut self.bytes, empty);
    }

    /// Whether headers or data were written since the last call of this method.
    pub fn take_has_answered(&mut self) -> bool {
        std::mem::take(&mut self.has_answered)
    }

    /// Writes a keepalive PING.
    pub fn put_ping(&mut self, payload: &[u8; 8]) {
        frame::put(&mut self.bytes, frame::PING, 0, 0, payload);
    }

    /// Answers a PING, after an earlier one whose answer was held back.
    pub fn put_pong(&mut self, payload: &[u8; 8]) {
        self.release_pong();
        frame::put(&mut self.bytes, frame::PING, frame::ACK, 0, payload);
    }

    /// Writes the answer to a probe, if one is held back.
    pub fn release_pong(&mut self) {
        if std::mem::take(&mut self.holds_pong) {
            self.put_pong(&PROBE);
        }
    }

    fn put_data(&mut self, stream: u32, data: &[u8]) {
        self.has_answered = true;
        self.bytes_since_probe = self.bytes_since_probe.saturating_add(data.len());
        if self.bytes_since_probe >= HOLD_BYTES_MAX {
            self.release_pong();
        }
        frame::put(&mut self.bytes, frame::DATA, 0, stream, data);
    }

    fn put_fields(&mut self, stream: u32, fields: &[u8], ends: bool, payload_max: usize) {
        self.has_answered = true;
        if std::mem::take(&mut self.is_first_block) {
            let block = [&[hpack::TABLE_SIZE_ZERO], fields].concat();
            return frame::put_block(&mut self.bytes, stream, &block, ends, payload_max);
        }
        frame::put_block(&mut self.bytes, stream, fields, ends, payload_max);
    }
}

/// Goes on with the long message of `stream`. If that has failed, the response ends, whatever flow control allows.
pub(super) fn resume<T: Owner>(streams: &mut Streams<T>, stream: u32) {
    let rest = streams.open.get(&stream).and_then(|state| state.queue.as_ref()?.rest.as_ref());
    match rest.and_then(|rest| rest.window.error().map(&rest.error_trailers)) {
        Some(trailers) => streams.abort(stream, trailers.into()),
        None => streams.on_window(stream),
    }
}

impl<T: Owner> Streams<T> {
    /// Sends a whole response: the encoded headers `head`, the body `data`, and `trailers`. The server has a memory
    /// budget that limits the total size of its responses. `share` is the reservation for `data` in that budget, and is
    /// kept for as long as `data` is queued. If the body has a `rest` after `data`, then `data` must not be empty.
    pub fn send_response(
        &mut self,
        stream: u32,
        head: &[u8],
        (data, rest): (Bytes, Option<Box<Rest>>),
        trailers: Fields,
        share: Option<Charge>,
    ) {
        if !self.is_open(stream) {
            return;
        }
        let goes_at_once = rest.is_none() && self.goes_at_once(stream, data.len());
        self.out.put_fields(stream, head, false, self.peer.payload_max);
        if goes_at_once {
            // The stream ends here, so its own window need not be updated.
            self.send_window -= data.len() as i64;
            self.out.put_data(stream, &data);
            self.put_end(stream, End::Trailers(trailers));
        } else {
            self.enqueue(stream, (data, rest), Some(End::Trailers(trailers)), share);
        }
    }

    /// Whether `bytes` of data can be sent on `stream` now, in one frame. The flow-control windows and the write buffer
    /// must have room, and the stream must have no queued data.
    pub fn goes_at_once(&self, stream: u32, bytes: usize) -> bool {
        let Some(state) = self.open.get(&stream) else { return false };
        // Some clients accept frames of 16 MiB. Such a frame would exceed the buffer, and all other streams would wait
        // for it.
        let frame_max = self.peer.payload_max.min(WRITE_BUFFER_BYTES);
        let window = self.send_window.min(state.send_credit + self.peer.initial_window);
        state.queue.is_none() && self.out.len() < WRITE_BUFFER_BYTES && bytes <= frame_max && bytes as i64 <= window
    }

    /// Sends the encoded headers of a response. If `ends` is set, they also end the response.
    pub fn send_head(&mut self, stream: u32, fields: &[u8], ends: bool) {
        if !self.is_open(stream) {
            return;
        }
        self.out.put_fields(stream, fields, ends, self.peer.payload_max);
        if ends {
            self.finish(stream);
        }
    }

    /// Sends data. If `ends` is set, the data also ends the response.
    pub fn send_data(&mut self, stream: u32, data: Bytes, ends: bool) {
        if !ends
            && self.goes_at_once(stream, data.len())
            && let Some(state) = self.open.get_mut(&stream)
        {
            state.send_credit -= data.len() as i64;
            self.send_window -= data.len() as i64;
            return self.out.put_data(stream, &data);
        }
        self.enqueue(stream, (data, None), ends.then_some(End::Data), None);
    }

    /// Ends a response with trailers.
    pub fn send_trailers(&mut self, stream: u32, fields: Fields) {
        self.enqueue(stream, (Bytes::new(), None), Some(End::Trailers(fields)), None);
    }

    /// Discards the queued data of a response and ends it with the trailers `fields`. They are sent at once, because
    /// trailers are not subject to flow control. RST_STREAM would be wrong here: that frame does not say whether the
    /// request was carried out, and some clients would repeat the request.
    pub fn abort(&mut self, stream: u32, fields: Fields) {
        if let Some(state) = self.open.get_mut(&stream) {
            state.queue = None;
            self.put_end(stream, End::Trailers(fields));
        }
    }

    /// Returns how many bytes the service of a stream may pass to [`Self::send_data`] now. Returns 0 while the stream
    /// has a queue or the stream's send window is exhausted. Returns `None` if the response has ended.
    pub fn room(&self, stream: u32) -> Option<usize> {
        let state = self.open.get(&stream).filter(|state| !state.is_answered)?;
        let window = state.send_credit + self.peer.initial_window;
        if state.queue.is_some() || window <= 0 {
            return Some(0);
        }
        // When the connection's window opens, only streams with a queue are resumed. So this returns at least 1 even if
        // that window is closed: the service then sends its data, which waits in a queue.
        Some(window.min(self.send_window).max(1) as usize)
    }

    /// Finds the responses ("answers") to reads that must be aborted because the client does not read them. Returns their
    /// stream ids. The connection calls this periodically.
    ///
    /// A response is chosen if three conditions hold. It was already queued at the previous call of this method. The
    /// memory for responses `is_tight`. The whole connection has sent hardly any queued data since
    /// the previous call. The last condition is about the connection, because on a slow network each single response
    /// may advance very little.
    pub fn unread_answers(&mut self, is_tight: bool) -> Vec<u32> {
        let is_reading = std::mem::take(&mut self.queued_bytes_sent) >= limits::ANSWER_PROGRESS_BYTES;
        let mut unread = Vec::new();
        for (id, stream) in &mut self.open {
            let Some(queue) = &mut stream.queue else { continue };
            let waits_for_client = queue.rest.as_ref().is_none_or(|rest| !rest.window.is_behind());
            let was_old = std::mem::replace(&mut queue.is_old, waits_for_client) && waits_for_client;
            if was_old && !is_reading && is_tight && matches!(queue.share, Some((_, true))) {
                unread.push(*id);
            }
        }
        unread.sort_unstable();
        unread
    }

    /// Whether any queued response has reserved memory in the budget for responses, so that [`Self::unread_answers`]
    /// has something to check.
    pub fn has_waiting_answers(&self) -> bool {
        self.open.values().any(|stream| stream.queue.as_ref().is_some_and(|queue| queue.share.is_some()))
    }

    /// Called after the client has raised `SETTINGS_INITIAL_WINDOW_SIZE`. Resumes the streams whose send window was
    /// exhausted and is open now. Fails if a window exceeds the protocol's maximum.
    pub(super) fn on_initial_window(&mut self) -> Result<(), ConnectionError> {
        let window = self.peer.initial_window;
        let before = std::mem::replace(&mut self.peer.least_window, window);
        let mut ready = Vec::new();
        for (id, stream) in &self.open {
            if stream.send_credit + window > WINDOW_MAX {
                return Err(WINDOW_TOO_LARGE);
            }
            // A stream that had a window all the time does not wait.
            if stream.send_credit + before <= 0 && stream.send_credit + window > 0 {
                ready.push(*id);
            }
        }
        // The order of a hash map is random. Sorting makes the same input always have the same effect.
        ready.sort_unstable();
        ready.into_iter().for_each(|stream| self.on_window(stream));
        Ok(())
    }

    /// Called after the send window of a stream has grown. If the window is open now, schedules the stream's queued
    /// data, or wakes the stream's service if no data is queued.
    pub(super) fn on_window(&mut self, stream: u32) {
        let Some(state) = self.open.get_mut(&stream) else { return };
        if state.send_credit + self.peer.initial_window <= 0 {
            return;
        }
        match &state.queue {
            None => state.owner.on_writable(),
            Some(_) => self.join_send_order(stream),
        }
    }

    /// Queues `data`. After a `rest`, no further data may follow until the stream has room again.
    pub(super) fn enqueue(
        &mut self,
        stream: u32,
        (data, rest): (Bytes, Option<Box<Rest>>),
        end: Option<End>,
        share: Option<Charge>,
    ) {
        let Some(state) = self.open.get_mut(&stream) else { return };
        if data.is_empty() && state.queue.is_none() {
            if let Some(end) = end {
                self.put_end(stream, end);
            }
            return;
        }
        let queue = state.queue.get_or_insert_default();
        if !data.is_empty() {
            queue.pieces.push_back(data);
        }
        queue.rest = rest.or(queue.rest.take());
        queue.end = end.or(queue.end.take());
        queue.share = share.or(queue.share.take());
        self.join_send_order(stream);
    }

    /// Puts a stream with a queue into the send order.
    fn join_send_order(&mut self, stream: u32) {
        let queue = self.open.get_mut(&stream).and_then(|state| state.queue.as_mut());
        if queue.is_none_or(|queue| std::mem::replace(&mut queue.is_in_send_order, true)) {
            return;
        }
        // Closed streams leave the send order only at their turn, and no turn comes while the connection has no window.
        if self.send_order.len() > 2 * self.open.len() + SEND_ORDER_SLACK {
            self.send_order.retain(|stream| self.open.contains_key(stream));
        }
        self.send_order.push_back(stream);
    }

    /// Moves queued data into the buffer as far as the windows and the buffer allow. The streams take turns, one frame
    /// each.
    pub fn send_queued(&mut self) {
        while self.out.len() < WRITE_BUFFER_BYTES {
            let Some(stream) = self.send_order.pop_front() else { return };
            if !self.send_queued_frame(stream) {
                self.send_order.push_front(stream);
                return;
            }
        }
    }

    /// Sends one frame of a stream. False if the connection has no window.
    fn send_queued_frame(&mut self, stream: u32) -> bool {
        let Some(state) = self.open.get_mut(&stream) else { return true };
        let Some(queue) = &mut state.queue else { return true };
        let window = state.send_credit + self.peer.initial_window;
        if window <= 0 {
            // The stream joins the send order again when its window opens.
            queue.is_in_send_order = false;
            return true;
        }
        if self.send_window <= 0 {
            return false;
        }
        let mut length = self.peer.payload_max.min(WRITE_BUFFER_BYTES).min(window.min(self.send_window) as usize);
        if let Some(piece) = queue.pieces.front_mut() {
            length = length.min(piece.len());
            self.out.put_data(stream, &piece[..length]);
            piece.advance(length);
            queue.pieces.pop_front_if(|piece| piece.is_empty());
        } else if let Some(rest) = &queue.rest {
            match rest.window.take(length) {
                Poll::Ready(Ok(data)) => {
                    length = data.len();
                    self.out.put_data(stream, &data);
                    queue.rest.take_if(|rest| rest.window.bytes_left() == 0);
                }
                Poll::Ready(Err(_)) => {
                    resume(self, stream);
                    return true;
                }
                Poll::Pending => {
                    // The stream joins the send order again when the next piece has been read.
                    queue.is_in_send_order = false;
                    return true;
                }
            }
        }
        state.send_credit -= length as i64;
        self.send_window -= length as i64;
        self.queued_bytes_sent += length;
        if !queue.pieces.is_empty() || queue.rest.is_some() {
            self.send_order.push_back(stream);
            return true;
        }
        let end = queue.end.take();
        state.queue = None;
        match end {
            Some(end) => self.put_end(stream, end),
            None => state.owner.on_writable(),
        }
        true
    }

    fn put_end(&mut self, stream: u32, end: End) {
        match end {
            End::Data => frame::put_frame_header(&mut self.out.bytes, 0, frame::DATA, frame::END_STREAM, stream),
            End::Trailers(fields) => self.out.put_fields(stream, &fields, true, self.peer.payload_max),
        }
        self.finish(stream);
    }

    /// Closes a stream after its response, unless the rest of the request is still wanted.
    fn finish(&mut self, stream: u32) {
        if let Some(state) = self.open.get_mut(&stream)
            && state.receives
            && state.receives_after_response
        {
            state.is_answered = true;
            return state.owner.on_writable();
        }
        let Some(state) = self.remove(stream) else { return };
        if state.receives {
            // This asks the client not to send the rest of the request (RFC 9113, 8.1).
            self.put_reset(stream, Reason::NO_ERROR);
        }
        // This wakes a service that waits, so that it sees that its stream is closed.
        state.owner.on_writable();
    }
}
