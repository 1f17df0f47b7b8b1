//! The protocol state of one HTTP/2 connection: its open streams, their flow-control windows, and the progress of a
//! graceful shutdown. `receive.rs` updates [`Streams`] for each received frame, and `send.rs` adds the methods that
//! send responses. Nothing here does I/O: outgoing frames go into a buffer, which the connection writes to the socket.
//!
//! Received data is *held* until the service, the code that answers the request, has consumed it. The data is then
//! *released*, and a later WINDOW_UPDATE lets the client send that much again.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use hashbrown::{HashMap, HashSet};

use super::advance::Advance;
use super::frame::{self, ConnectionError, PAYLOAD_BYTES_MAX, Reason, WINDOW_DEFAULT, WINDOW_MAX, WINDOW_TOO_LARGE};
use super::head::{HEADER_LIST_BYTES_MAX, Head};
use super::send::{FrameWriter, Queue};
use crate::partial_requests::{SMALL_BYTES_MAX, UNASKED_BYTES_MAX};

/// The initial receive window of a stream: how many bytes a client may send before the service reads any.
pub(crate) const STREAM_WINDOW_BYTES: u32 = UNASKED_BYTES_MAX as u32;
/// The receive window of a stream once the service is reading the body. This window is large enough for distant
/// clients: with a round trip of 100 ms, they can send 80 Mbit/s.
pub(super) const READ_WINDOW_BYTES: u32 = 1 << 20;
/// The receive window of a connection, which all of its streams share.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// The receive window of a proxy's connection. Streams that wait, as those of a tenant at its rate do, must never fill it.
/// Their own windows, which do not grow, and the thread's limit on unread requests bound what they hold.
pub(super) const SHARED_CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// What a pace takes from the window of a stream.
pub(super) const PACE_CUT_BYTES: u32 = STREAM_WINDOW_BYTES - SMALL_BYTES_MAX as u32;

/// The server remembers the ids of the streams that it has reset, up to this many. It ignores frames for these streams,
/// because the client may have sent them before it saw the reset.
pub(super) const RESET_STREAMS_REMEMBERED_MAX: usize = 10_000;
/// An idle connection keeps memory for at most this many streams, about a hundred bytes each.
const STREAMS_KEPT_MAX: usize = 256;
/// The payload of the PING that follows the first GOAWAY of a graceful shutdown.
const SHUTDOWN_PING: [u8; 8] = *b"lastcall";

/// A value that the connection stores with each stream, to reach the code that serves the stream.
pub(crate) trait Owner: Default {
    /// Called when a service that waits to send should check its stream again: the queued data has been sent, the send
    /// window has opened, or the response has ended.
    fn on_writable(&self) {}
}

impl Owner for () {}

/// Something that the client has done and the connection must act on. `T` is the [`Owner`] of a stream.
#[derive(Debug)]
pub(crate) enum Event<T> {
    /// The client has opened a stream. If `ends` is set, the request has no body.
    Head { stream: u32, head: Rc<Head>, ends: bool },
    /// A part of a request body. If `ends` is set, this is the last part, and it may be empty. The data counts against
    /// the receive windows until it is released or its stream is closed.
    Data { stream: u32, data: Bytes, ends: bool },
    /// A stream was closed: the client has reset the stream, has violated the protocol on it, or has ended a request
    /// whose response was already complete. The value is the stream's owner, whose work must be cancelled.
    Reset(T),
    /// The client has sent a PING with this payload. The connection has to answer it.
    Ping([u8; 8]),
    /// The client has answered the PING of the server that had this payload.
    Pong([u8; 8]),
}

/// What the pace of its connection means for a stream.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Pace {
    Applies,
    /// It gets back what a pace takes from its window.
    Exempt,
    /// It has got that. It keeps it, so this also holds for later paces.
    Compensated,
}

/// The state of one open stream. Windows count bytes. They are signed numbers, because new settings may make a window
/// negative.
pub(super) struct Stream<T> {
    pub owner: T,
    /// The send window minus the client's initial window size. Storing the difference lets a new initial size apply to
    /// all streams at once.
    pub send_credit: i64,
    /// How many bytes the client may still send, apart from an advance, a pace and its compensation.
    pub receive_window: i64,
    /// The full size of the receive window. Releasing data refills the window up to this size. The value 0 means that
    /// only [`Streams::open_window`] opens the window.
    pub window_bytes: i64,
    pub pace: Pace,
    /// Bytes that were received and not released. They count against the connection's window until they are released or
    /// the stream is closed.
    pub held: i64,
    /// Bytes that were released and not yet announced by a WINDOW_UPDATE.
    pub released: i64,
    /// The client has not ended the request.
    pub receives: bool,
    /// The request is received to its end even if the response ends first.
    pub receives_after_response: bool,
    /// The server has ended the response.
    pub is_answered: bool,
    /// How many bytes of the announced `content-length` have not arrived yet. `None` if no length was announced.
    pub content_left: Option<u64>,
    /// Response data that waits for a flow-control window or for room in the write buffer.
    pub queue: Option<Box<Queue>>,
}

/// The client's settings.
pub(super) struct PeerSettings {
    /// `SETTINGS_INITIAL_WINDOW_SIZE`: the send window with which each stream begins.
    pub initial_window: i64,
    /// The smallest value of `initial_window` since the last call of `Streams::on_initial_window`, which resumes
    /// waiting streams. If `initial_window` is now larger than this value, some streams may be able to send again.
    pub least_window: i64,
    /// `SETTINGS_MAX_FRAME_SIZE`: the largest frame payload that the client accepts.
    pub payload_max: usize,
}

impl PeerSettings {
    /// Applies one setting. The header table size is ignored, because responses do not use HPACK's dynamic table.
    pub fn apply(&mut self, name: u16, value: u32) -> Result<(), ConnectionError> {
        match name {
            frame::SETTINGS_ENABLE_PUSH if value > 1 => {
                return Err(ConnectionError::protocol("SETTINGS_ENABLE_PUSH is not 0 or 1"));
            }
            frame::SETTINGS_INITIAL_WINDOW_SIZE => {
                if i64::from(value) > WINDOW_MAX {
                    return Err(WINDOW_TOO_LARGE);
                }
                self.initial_window = i64::from(value);
                self.least_window = self.least_window.min(self.initial_window);
            }
            frame::SETTINGS_MAX_FRAME_SIZE => {
                let payload_max = value as usize;
                if !(PAYLOAD_BYTES_MAX..=frame::PAYLOAD_BYTES_LIMIT).contains(&payload_max) {
                    return Err(ConnectionError::protocol("SETTINGS_MAX_FRAME_SIZE is out of range"));
                }
                self.payload_max = payload_max;
            }
            _ => {}
        }
        Ok(())
    }
}

/// How far the shutdown of a connection has progressed.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Shutdown {
    #[default]
    None,
    /// The first GOAWAY has asked the client to open no more streams. Streams that were already in flight are served.
    Draining,
    /// The final GOAWAY has been sent. New streams are ignored.
    Closing,
}

/// Streams that the server has reset, the oldest first.
#[derive(Default)]
pub(super) struct ResetStreams {
    order: VecDeque<u32>,
    numbers: HashSet<u32>,
}

impl ResetStreams {
    pub fn contains(&self, stream: u32) -> bool {
        self.numbers.contains(&stream)
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        assert_eq!(self.order.len(), self.numbers.len());
        self.order.len()
    }

    fn insert(&mut self, stream: u32) {
        if self.numbers.insert(stream) {
            self.order.push_back(stream);
        }
        if self.order.len() > RESET_STREAMS_REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.numbers.remove(&oldest);
        }
    }
}

/// The streams of one connection, as the server sees them.
///
/// ```text
/// bytes -> Receiver -> Head, Data, Reset, Ping, Pong -> owner of the stream
/// owner -> send_*(), reset(), release() -> queue of the stream -> send_queued() -> out
/// ```
///
/// A stream is `open` from the arrival of its headers until both sides have ended it or one side has reset it. When the
/// response ends before the request, the server resets the stream and ignores the stream's frames that are still in
/// flight. But if `receives_after_response` is set, the stream stays open until the request ends.
///
/// Invariants:
/// - `open.len() <= streams_max`
/// - a stream is in `send_order` at most once, and only with a queue
/// - `receive_window + released + sum of held == window_bytes`
/// - `last_stream` only grows
pub(crate) struct Streams<T> {
    /// The maximum number of concurrent streams.
    pub(super) streams_max: usize,
    /// The open streams, by id.
    pub(super) open: HashMap<u32, Stream<T>>,
    /// The highest stream id that the client has opened.
    pub(super) last_stream: u32,
    /// Streams with a higher id are ignored. The final GOAWAY announces this id to the client. Before that, the value
    /// is `u32::MAX`.
    pub(super) accepts_up_to: u32,
    pub(super) reset_streams: ResetStreams,
    /// The full size of the connection's receive window.
    window_bytes: u32,
    pub(super) advance: Advance,
    /// How many bytes the client may still send on the whole connection.
    pub(super) receive_window: i64,
    /// Bytes of all streams that were released and not yet announced by a WINDOW_UPDATE for the connection.
    pub(super) released: i64,
    pub(super) peer: PeerSettings,
    /// How many bytes of data the server may still send on the whole connection.
    pub(super) send_window: i64,
    /// The round-robin list of streams that have queued data and a send window for it.
    pub(super) send_order: VecDeque<u32>,
    /// Queued bytes that were sent since the last call of [`Streams::unread_answers`].
    pub(super) queued_bytes_sent: usize,
    /// Frames that wait to be written to the socket.
    pub out: FrameWriter,
    shutdown: Shutdown,
}

impl<T: Owner> Streams<T> {
    /// Creates the state of a new connection that allows `streams_max` concurrent streams. The server's SETTINGS frame
    /// is already queued in `out`.
    pub fn new(streams_max: usize) -> Self {
        let mut out = FrameWriter::default();
        let settings = [
            (frame::SETTINGS_MAX_CONCURRENT_STREAMS, streams_max as u32),
            (frame::SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES),
            (frame::SETTINGS_MAX_HEADER_LIST_SIZE, HEADER_LIST_BYTES_MAX as u32),
        ];
        frame::put_settings(&mut out.bytes, &settings);
        let more = CONNECTION_WINDOW_BYTES - WINDOW_DEFAULT as u32;
        frame::put_number(&mut out.bytes, frame::WINDOW_UPDATE, 0, more);
        Self {
            streams_max,
            open: HashMap::new(),
            last_stream: 0,
            accepts_up_to: u32::MAX,
            reset_streams: ResetStreams::default(),
            window_bytes: CONNECTION_WINDOW_BYTES,
            advance: Advance::new(STREAM_WINDOW_BYTES),
            receive_window: i64::from(CONNECTION_WINDOW_BYTES),
            released: 0,
            peer: PeerSettings {
                initial_window: WINDOW_DEFAULT,
                least_window: WINDOW_DEFAULT,
                payload_max: PAYLOAD_BYTES_MAX,
            },
            send_window: WINDOW_DEFAULT,
            send_order: VecDeque::new(),
            queued_bytes_sent: 0,
            out,
            shutdown: Shutdown::default(),
        }
    }

    /// Returns the owner of a stream, or `None` if the stream is not open.
    pub fn owner_mut(&mut self, stream: u32) -> Option<&mut T> {
        self.open.get_mut(&stream).map(|stream| &mut stream.owner)
    }

    /// Keeps the stream open until the client has ended its request, even if the response ends first.
    pub fn receive_to_end(&mut self, stream: u32) {
        if let Some(stream) = self.open.get_mut(&stream) {
            stream.receives_after_response = true;
        }
    }

    pub fn is_open(&self, stream: u32) -> bool {
        self.open.contains_key(&stream)
    }

    /// Shrinks the map of open streams if it is empty and a burst of streams has left it large.
    pub fn trim(&mut self) {
        if self.open.is_empty() && self.open.capacity() > STREAMS_KEPT_MAX {
            self.open.shrink_to(STREAMS_KEPT_MAX / 2);
        }
    }

    /// Closes all streams of a connection that has ended, and returns their owners.
    pub fn close_all(&mut self) -> Vec<T> {
        self.send_order.clear();
        self.open.drain().map(|(_, stream)| stream.owner).collect()
    }

    /// Adds a new stream. `ends` says that the request has no body, and `content_left` is its `content-length`.
    pub(super) fn open_stream(&mut self, id: u32, ends: bool, content_left: Option<u64>) {
        let stream = Stream {
            owner: T::default(),
            send_credit: 0,
            receive_window: i64::from(STREAM_WINDOW_BYTES),
            window_bytes: i64::from(STREAM_WINDOW_BYTES),
            pace: Pace::Applies,
            held: 0,
            released: 0,
            receives: !ends,
            receives_after_response: false,
            is_answered: false,
            content_left,
            queue: None,
        };
        self.open.insert(id, stream);
    }

    /// Returns the event for the last `data` of a request. If the response has already ended, closes the stream and
    /// returns [`Event::Reset`] instead.
    pub(super) fn end_request(&mut self, stream: u32, data: Bytes) -> Event<T> {
        if self.open.get(&stream).is_some_and(|state| state.is_answered)
            && let Some(state) = self.remove(stream)
        {
            return Event::Reset(state.owner);
        }
        Event::Data { stream, data, ends: true }
    }

    /// Whether this stream is idle, which means in HTTP/2 that nobody has opened it yet.
    pub(super) fn is_idle(&self, stream: u32) -> bool {
        stream.is_multiple_of(2) || (stream > self.last_stream && stream <= self.accepts_up_to)
    }

    /// Sends RST_STREAM and closes the stream. Returns its owner, or `None` if the stream was not open.
    pub fn reset(&mut self, stream: u32, reason: Reason) -> Option<T> {
        self.put_reset(stream, reason);
        self.remove(stream).map(|stream| stream.owner)
    }

    /// Writes RST_STREAM and remembers the stream as reset, but does not remove it from `open`.
    pub(super) fn put_reset(&mut self, stream: u32, reason: Reason) {
        frame::put_number(&mut self.out.bytes, frame::RST_STREAM, stream, reason.0);
        self.reset_streams.insert(stream);
    }

    /// Releases received bytes of a stream, so that the client may send as much again. Does nothing for a closed
    /// stream, whose bytes were released when it closed.
    pub fn release(&mut self, stream: u32, bytes: usize) {
        let Some(state) = self.open.get_mut(&stream) else { return };
        let bytes = state.held.min(bytes as i64);
        state.held -= bytes;
        if state.receives && state.window_bytes > 0 {
            state.released += bytes;
            let is_first = state.pace == Pace::Applies;
            if state.released >= state.window_bytes / 2 {
                // The service reads the body, so the window grows.
                let grows = self.window_bytes < SHARED_CONNECTION_WINDOW_BYTES;
                let window = if grows { i64::from(READ_WINDOW_BYTES) } else { state.window_bytes };
                let larger_by = window - std::mem::replace(&mut state.window_bytes, window);
                let more = std::mem::take(&mut state.released) + larger_by;
                self.open_window(stream, more as usize);
            }
            if is_first {
                exempt_from_pace(self, stream);
            }
        }
        self.release_connection(bytes);
    }

    /// From now on, releasing data does not reopen the receive window of `stream`. Only [`Self::open_window`] does.
    pub fn fix_window(&mut self, stream: u32) {
        let Some(state) = self.open.get_mut(&stream) else { return };
        state.window_bytes = 0;
        // This is released padding. Without it, the window would be too small for the end of the request.
        let released = std::mem::take(&mut state.released);
        if released > 0 {
            self.open_window(stream, released as usize);
        }
    }

    /// Sends a WINDOW_UPDATE that lets the client send `bytes` more on a stream, unless the request has ended.
    pub fn open_window(&mut self, stream: u32, bytes: usize) {
        if let Some(state) = self.open.get_mut(&stream).filter(|state| state.receives) {
            state.receive_window += bytes as i64;
            frame::put_number(&mut self.out.bytes, frame::WINDOW_UPDATE, stream, bytes as u32);
        }
    }

    /// Raises the full size of the connection's receive window to at least `window_bytes`.
    pub fn widen_connection(&mut self, window_bytes: u32) {
        let more = window_bytes.saturating_sub(self.window_bytes);
        self.window_bytes += more;
        if more > 0 {
            self.receive_window += i64::from(more);
            frame::put_number(&mut self.out.bytes, frame::WINDOW_UPDATE, 0, more);
        }
    }

    /// Removes a stream. Its unreleased bytes go back to the connection's window. Otherwise that window would lose them
    /// permanently.
    pub(super) fn remove(&mut self, stream: u32) -> Option<Stream<T>> {
        let state = self.open.remove(&stream)?;
        self.release_connection(state.held);
        Some(state)
    }

    /// Bytes that were received on all streams and are not released.
    pub fn held(&self) -> usize {
        (i64::from(self.window_bytes) - self.receive_window - self.released) as usize
    }

    /// Returns the streams to reset so that the remaining ones hold at most `bytes` of unreleased data. The streams
    /// that hold most are chosen. Only streams for which `may_reset` is true are counted or chosen.
    pub fn streams_to_reset(&self, bytes: usize, may_reset: impl Fn(&T) -> bool) -> Vec<u32> {
        let those = self.open.iter().filter(|(_, stream)| may_reset(&stream.owner));
        let mut streams: Vec<(i64, u32)> = those.map(|(id, stream)| (stream.held, *id)).collect();
        streams.sort_unstable();
        let mut left = bytes as i64;
        let stays = |(held, _): &(i64, u32)| {
            left -= *held;
            left >= 0
        };
        let stay = streams.iter().copied().take_while(stays).count();
        streams.into_iter().skip(stay).map(|(_, id)| id).collect()
    }

    /// Releases `bytes` for the connection's window only. Sends a WINDOW_UPDATE once half of the first window is
    /// released.
    pub(super) fn release_connection(&mut self, bytes: i64) {
        self.released += bytes;
        if self.released >= i64::from(CONNECTION_WINDOW_BYTES / 2) {
            let released = std::mem::take(&mut self.released);
            self.receive_window += released;
            frame::put_number(&mut self.out.bytes, frame::WINDOW_UPDATE, 0, released as u32);
        }
    }

    /// Begins a graceful shutdown. Sends GOAWAY, which asks the client to open no more streams, and then a PING. The
    /// answer to the PING shows that the client has received the GOAWAY.
    pub fn drain(&mut self) {
        if self.shutdown == Shutdown::None {
            self.shutdown = Shutdown::Draining;
            frame::put_goaway(&mut self.out.bytes, WINDOW_MAX as u32, Reason::NO_ERROR, b"");
            frame::put(&mut self.out.bytes, frame::PING, 0, 0, &SHUTDOWN_PING);
        }
    }

    /// Handles the acknowledgement of a PING. If it answers the PING of [`Self::drain`], sends the final GOAWAY.
    pub(super) fn on_pong(&mut self, payload: &[u8]) {
        if payload == SHUTDOWN_PING && self.shutdown == Shutdown::Draining {
            self.close(Reason::NO_ERROR, b"");
        }
    }

    /// Sends the final GOAWAY. New streams are ignored from now on.
    pub fn close(&mut self, reason: Reason, message: &[u8]) {
        frame::put_goaway(&mut self.out.bytes, self.last_stream, reason, message);
        self.accepts_up_to = self.last_stream;
        self.shutdown = Shutdown::Closing;
    }

    /// Whether the final GOAWAY was sent and all open streams are answered.
    pub fn is_drained(&self) -> bool {
        self.shutdown == Shutdown::Closing && self.open.values().all(|stream| stream.is_answered)
    }
}

/// Lets `stream` keep its usual window whenever the connection is paced.
#[inline(never)]
pub(super) fn exempt_from_pace(streams: &mut Streams<impl Owner>, stream: u32) {
    let Some(state) = streams.open.get_mut(&stream).filter(|state| state.pace != Pace::Compensated) else { return };
    state.pace = Pace::Exempt;
    if streams.advance.is_paced() && state.receives {
        state.pace = Pace::Compensated;
        frame::put_number(&mut streams.out.bytes, frame::WINDOW_UPDATE, stream, PACE_CUT_BYTES);
    }
}
