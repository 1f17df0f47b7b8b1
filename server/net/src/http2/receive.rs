//! The receiving half of the HTTP/2 protocol (RFC 9113). The connection passes the bytes that it has read to
//! [`Receiver::next`]. The receiver parses and validates the frames, updates the connection's [`Streams`], and returns
//! an [`Event`] for whatever the connection must act on, such as a new request. The receiver also detects clients that
//! flood the server with frames. It does no I/O and reads no clock.

use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::{
    self, ConnectionError, FRAME_HEADER_BYTES, FrameHeader, PAYLOAD_BYTES_MAX, Reason, WINDOW_MAX, WINDOW_TOO_LARGE,
};
use super::head::Head;
use super::hpack::{self, Decoder};
use super::streams::{Event, Owner, PACE_CUT_BYTES, Pace, Streams};
pub(crate) use crate::listen::socket::PREFACE;

// A client that exceeds one of the limits below loses its connection. Each is far above what official clients do.

/// Limits how many streams a client may cancel in one second. The client may cancel this many, plus as many as were
/// open at the start of that second. The limit is high because thousands of calls may reach their deadline together.
pub(super) const CANCELLED_STREAMS_MAX: usize = 10_000;
/// After a pause of the server, the cancellations of several seconds arrive at once. So the limit grows with the length
/// of the pause, up to this many seconds.
const CANCELS_ACCUMULATED_SECS_MAX: u64 = 60;
/// The errors of a client in a second that each reset one stream.
const STREAM_ERRORS_MAX: usize = 10_000;
/// The most empty DATA frames that a client may send in a row.
pub(super) const EMPTY_FRAMES_MAX: usize = 10_000;
/// The most SETTINGS frames that a client may send in a second. Clients send one, and a few more while they measure
/// their bandwidth.
pub(super) const SETTINGS_FRAMES_MAX: usize = 1000;
/// Limits the work that a client causes by raising `SETTINGS_INITIAL_WINDOW_SIZE`. After each raise, the server checks
/// the send window of every open stream. This is the most such checks in a second. One check takes about 20 ns. The
/// limit thus keeps this work to about 40 ms a second.
pub(super) const WINDOW_UPDATES_MAX: usize = 2_000_000;
/// The maximum size of a header block before it is decoded.
const HEADER_BLOCK_BYTES_MAX: usize = 256 * 1024;
/// The most frames that one header block may have. Official clients send one frame.
pub(super) const HEADER_BLOCK_FRAMES_MAX: usize = 64;

/// The outcome of a frame: an event, nothing, or the end of the connection.
type Outcome<T> = Result<Option<Event<T>>, ConnectionError>;

/// A header block whose end has not arrived.
struct PartialBlock {
    stream: u32,
    ends_stream: bool,
    depends_on_itself: bool,
    bytes: Vec<u8>,
    frames: usize,
}

/// A decoded header block. Clients repeat the same block for each call of a method, unless it has a timeout.
struct KnownBlock {
    bytes: Box<[u8]>,
    /// See [`Decoder::table_version`]. The block itself has not changed the table.
    table_version: u64,
    head: Rc<Head>,
}

/// Counts what a client does in one second. Limits for a whole connection would not work, because connections live for
/// months.
struct Rates {
    second: u64,
    stream_errors: usize,
    settings_frames: usize,
    cancels_left: usize,
    window_updates_left: usize,
    /// Whether the client is a proxy, whose cancellations and window updates are those of any number of clients.
    is_shared: bool,
}

impl Rates {
    /// Starts the counts of a new second.
    fn on_second(&mut self, second: u64, open_streams: usize) {
        if self.second != second {
            let seconds = (second - self.second).min(CANCELS_ACCUMULATED_SECS_MAX) as usize;
            self.cancels_left = CANCELLED_STREAMS_MAX * seconds + open_streams;
            self.window_updates_left = WINDOW_UPDATES_MAX;
            (self.second, self.settings_frames, self.stream_errors) = (second, 0, 0);
        }
        if self.is_shared {
            (self.cancels_left, self.window_updates_left) = (usize::MAX, usize::MAX);
        }
    }
}

/// Reads the frames of one connection and applies them to its [`Streams`].
pub(crate) struct Receiver {
    preface_left: usize,
    has_settings: bool,
    decoder: Decoder,
    last_block: Option<KnownBlock>,
    partial_block: Option<PartialBlock>,
    /// Empty DATA frames in a row.
    empty_frames: usize,
    rates: Rates,
}

impl Receiver {
    /// Creates the receiver of a new connection. `second` is the current time, as for [`Self::next`].
    pub fn new(second: u64) -> Self {
        Self {
            preface_left: PREFACE.len(),
            has_settings: false,
            decoder: Decoder::default(),
            last_block: None,
            partial_block: None,
            empty_frames: 0,
            rates: Rates {
                second,
                stream_errors: 0,
                settings_frames: 0,
                cancels_left: CANCELLED_STREAMS_MAX,
                window_updates_left: WINDOW_UPDATES_MAX,
                is_shared: false,
            },
        }
    }

    /// Lifts the limits that the many clients of a proxy could reach together.
    pub fn shared(mut self, is_shared: bool) -> Self {
        self.rates.is_shared = is_shared;
        self
    }

    /// Consumes frames from `read` until a frame causes an event, and returns that event. Returns `None` if more bytes
    /// are needed, and an error if the connection must be closed. Replies that the protocol requires, such as
    /// acknowledgements, are written to `streams.out`, the connection's write buffer.
    ///
    /// `second` is the current time in whole seconds on a monotonic clock. It is used for the rate limits.
    pub fn next<T: Owner>(&mut self, streams: &mut Streams<T>, read: &mut BytesMut, second: u64) -> Outcome<T> {
        self.rates.on_second(second, streams.open.len());
        if self.preface_left > 0 && !self.take_preface(read)? {
            return Ok(None);
        }
        while let Some(head) = FrameHeader::read(read) {
            if head.length > PAYLOAD_BYTES_MAX {
                return Err(ConnectionError::size("a frame larger than allowed"));
            }
            if !self.has_settings && (head.kind != frame::SETTINGS || head.has(frame::ACK)) {
                return Err(ConnectionError::protocol("the first frame is not SETTINGS"));
            }
            if let Some(block) = &self.partial_block
                && (head.kind != frame::CONTINUATION || head.stream != block.stream)
            {
                return Err(ConnectionError::protocol("a frame within a header block"));
            }
            if read.len() < FRAME_HEADER_BYTES + head.length {
                break;
            }
            let event = if head.kind == frame::DATA {
                read.advance(FRAME_HEADER_BYTES);
                let payload = read.split_to(head.length).freeze();
                self.on_data(streams, &head, payload)?
            } else {
                let event = self.on_frame(streams, &head, &read[FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + head.length]);
                read.advance(FRAME_HEADER_BYTES + head.length);
                event?
            };
            if event.is_some() {
                return Ok(event);
            }
        }
        // This happens once for all bytes that were read. They may set the initial window thousands of times, and each
        // update visits all streams.
        if streams.peer.initial_window > streams.peer.least_window {
            let left = self.rates.window_updates_left.checked_sub(streams.open.len());
            self.rates.window_updates_left =
                left.ok_or(ConnectionError::calm("initial windows that grow too often"))?;
            streams.on_initial_window()?;
        }
        Ok(None)
    }

    /// Consumes the preface. Returns false while it is incomplete.
    fn take_preface(&mut self, read: &mut BytesMut) -> Result<bool, ConnectionError> {
        let start = PREFACE.len() - self.preface_left;
        let length = self.preface_left.min(read.len());
        if read[..length] != PREFACE[start..start + length] {
            return Err(ConnectionError::protocol("not the preface of HTTP/2"));
        }
        read.advance(length);
        self.preface_left -= length;
        Ok(self.preface_left == 0)
    }

    fn on_frame<T: Owner>(&mut self, streams: &mut Streams<T>, head: &FrameHeader, payload: &[u8]) -> Outcome<T> {
        match head.kind {
            frame::HEADERS => self.on_headers(streams, head, payload),
            frame::CONTINUATION => self.on_continuation(streams, head, payload),
            frame::RST_STREAM => self.on_reset(streams, head, payload),
            frame::WINDOW_UPDATE => self.on_window_update(streams, head, payload),
            frame::SETTINGS => self.on_settings(streams, head, payload).map(|()| None),
            frame::PING => self.on_ping(streams, head, payload),
            frame::PRIORITY if head.stream == 0 => Err(ConnectionError::protocol("PRIORITY without a stream")),
            frame::PRIORITY => match payload.first_chunk::<5>() {
                Some(priority) if payload.len() == 5 && depends_on(priority) != head.stream => Ok(None),
                Some(_) if payload.len() == 5 => self.fail_stream(streams, head.stream, Reason::PROTOCOL_ERROR),
                _ => self.fail_stream(streams, head.stream, Reason::FRAME_SIZE_ERROR),
            },
            frame::GOAWAY if head.stream != 0 => Err(ConnectionError::protocol("GOAWAY on a stream")),
            frame::GOAWAY if payload.len() < 8 => Err(ConnectionError::size("a short GOAWAY")),
            frame::PUSH_PROMISE => Err(ConnectionError::protocol("PUSH_PROMISE of a client")),
            // The server opens no streams, so GOAWAY changes nothing. Unknown frames are ignored.
            _ => Ok(None),
        }
    }

    fn on_data<T: Owner>(&mut self, streams: &mut Streams<T>, head: &FrameHeader, payload: Bytes) -> Outcome<T> {
        let length = payload.len() as i64;
        let Some(data) = frame::without_padding(head, &payload) else {
            return Err(ConnectionError::protocol("padding longer than its frame"));
        };
        if streams.is_idle(head.stream) {
            return Err(ConnectionError::protocol("DATA on an idle stream"));
        }
        let data = if head.has(frame::PADDED) { payload.slice_ref(data) } else { payload };
        let ends = head.has(frame::END_STREAM);
        self.empty_frames = if data.is_empty() && !ends { self.empty_frames + 1 } else { 0 };
        if self.empty_frames > EMPTY_FRAMES_MAX {
            return Err(ConnectionError::calm("too many empty frames"));
        }
        if length > streams.receive_window {
            return Err(ConnectionError::new(Reason::FLOW_CONTROL_ERROR, "more data than the connection's window"));
        }
        streams.receive_window -= length;
        let Some(stream) = streams.open.get_mut(&head.stream).filter(|stream| stream.receives) else {
            streams.release_connection(length);
            return self.on_closed(streams, head.stream);
        };
        let excess = length - stream.receive_window - streams.advance.overdraft_max;
        if excess > 0 && (stream.pace != Pace::Compensated || excess > i64::from(PACE_CUT_BYTES)) {
            streams.release_connection(length);
            return self.fail_stream(streams, head.stream, Reason::FLOW_CONTROL_ERROR);
        }
        stream.receive_window -= length;
        stream.held += length;
        stream.receives = !ends;
        if let Some(left) = &mut stream.content_left {
            match left.checked_sub(data.len() as u64) {
                Some(rest) if rest == 0 || !ends => *left = rest,
                _ => return self.fail_stream(streams, head.stream, Reason::PROTOCOL_ERROR),
            }
        }
        // The service never gets the padding, so it is released here.
        let padding = length - data.len() as i64;
        if padding > 0 {
            let is_fixed = stream.window_bytes == 0;
            streams.release(head.stream, padding as usize);
            if is_fixed {
                streams.open_window(head.stream, padding as usize);
            }
        }
        if ends {
            return Ok(Some(streams.end_request(head.stream, data)));
        }
        Ok((!data.is_empty()).then_some(Event::Data { stream: head.stream, data, ends }))
    }

    fn on_headers<T: Owner>(&mut self, streams: &mut Streams<T>, head: &FrameHeader, payload: &[u8]) -> Outcome<T> {
        if head.stream.is_multiple_of(2) {
            return Err(ConnectionError::protocol("HEADERS on a stream that clients cannot open"));
        }
        let Some(mut block) = frame::without_padding(head, payload) else {
            return Err(ConnectionError::protocol("padding longer than its frame"));
        };
        let mut depends_on_itself = false;
        if head.has(frame::HAS_PRIORITY) {
            let too_short = ConnectionError::size("HEADERS too short for their priority");
            let (priority, rest) = block.split_first_chunk::<5>().ok_or(too_short)?;
            depends_on_itself = depends_on(priority) == head.stream;
            block = rest;
        }
        let ends_stream = head.has(frame::END_STREAM);
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(streams, head.stream, ends_stream, depends_on_itself, block);
        }
        let bytes = block.to_vec();
        self.partial_block =
            Some(PartialBlock { stream: head.stream, ends_stream, depends_on_itself, bytes, frames: 1 });
        Ok(None)
    }

    fn on_continuation<T: Owner>(
        &mut self,
        streams: &mut Streams<T>,
        head: &FrameHeader,
        payload: &[u8],
    ) -> Outcome<T> {
        let Some(mut block) = self.partial_block.take() else {
            return Err(ConnectionError::protocol("CONTINUATION without HEADERS"));
        };
        block.bytes.extend_from_slice(payload);
        block.frames += 1;
        if block.bytes.len() > HEADER_BLOCK_BYTES_MAX || block.frames > HEADER_BLOCK_FRAMES_MAX {
            return Err(ConnectionError::calm("a header block without end"));
        }
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(
                streams,
                block.stream,
                block.ends_stream,
                block.depends_on_itself,
                &block.bytes,
            );
        }
        self.partial_block = Some(block);
        Ok(None)
    }

    /// Handles a complete header block: a request or trailers. Every block is decoded, even if it is then ignored,
    /// because later blocks may refer to its fields.
    fn on_header_block<T: Owner>(
        &mut self,
        streams: &mut Streams<T>,
        id: u32,
        ends: bool,
        depends_on_itself: bool,
        block: &[u8],
    ) -> Outcome<T> {
        let head = self.decode(block)?;
        if let Some(stream) = streams.open.get_mut(&id) {
            if !stream.receives {
                return Err(ConnectionError::new(Reason::STREAM_CLOSED, "HEADERS after the end of a request"));
            }
            let is_short = stream.content_left.is_some_and(|left| left > 0);
            if !ends || is_short || head.check_trailers().is_err() || head.is_too_large() {
                return self.fail_stream(streams, id, Reason::PROTOCOL_ERROR);
            }
            stream.receives = false;
            return Ok(Some(streams.end_request(id, Bytes::new())));
        }
        if id <= streams.last_stream {
            return match streams.reset_streams.contains(id) {
                true => Ok(None),
                false if id == streams.last_stream => {
                    Err(ConnectionError::new(Reason::STREAM_CLOSED, "HEADERS on a closed stream"))
                }
                false => Err(ConnectionError::protocol("HEADERS on a stream older than the last")),
            };
        }
        if id > streams.accepts_up_to {
            return Ok(None);
        }
        streams.last_stream = id;
        if depends_on_itself {
            return self.fail_stream(streams, id, Reason::PROTOCOL_ERROR);
        }
        if streams.open.len() >= streams.streams_max {
            streams.put_reset(id, Reason::REFUSED_STREAM);
            return Ok(None);
        }
        if head.is_too_large() {
            streams.open_stream(id, ends, None);
            // Other servers answer with this status, too.
            let mut fields = Vec::new();
            hpack::put_field(&mut fields, ":status", b"431");
            streams.send_head(id, &fields, true);
            return Ok(None);
        }
        let length = head.content_length();
        if head.check_request().is_err() || (ends && length.is_some_and(|length| length > 0)) {
            return self.fail_stream(streams, id, Reason::PROTOCOL_ERROR);
        }
        streams.open_stream(id, ends, length);
        Ok(Some(Event::Head { stream: id, head, ends }))
    }

    /// Decodes a header block, unless it is the same as the one before.
    fn decode(&mut self, block: &[u8]) -> Result<Rc<Head>, ConnectionError> {
        let table_version = self.decoder.table_version();
        if let Some(last) = &self.last_block
            && (last.table_version, &*last.bytes) == (table_version, block)
        {
            return Ok(last.head.clone());
        }
        let mut head = Head::with_room();
        let is_whole = self.decoder.decode(block, |name, value| head.add(name, value));
        if !is_whole.map_err(|error| ConnectionError::new(Reason::COMPRESSION_ERROR, error.0))? {
            return Err(ConnectionError::calm("headers far larger than allowed"));
        }
        let head = Rc::new(head);
        let may_repeat = head.is_small() && self.decoder.table_version() == table_version;
        self.last_block = may_repeat.then(|| KnownBlock { bytes: block.into(), table_version, head: head.clone() });
        Ok(head)
    }

    fn on_reset<T: Owner>(&mut self, streams: &mut Streams<T>, head: &FrameHeader, payload: &[u8]) -> Outcome<T> {
        if payload.len() != 4 {
            return Err(ConnectionError::size("RST_STREAM of another length"));
        }
        if head.stream.is_multiple_of(2) {
            return Err(ConnectionError::protocol("RST_STREAM on a stream that clients cannot open"));
        }
        // The stream is closed already or was never opened, so nothing is cancelled. RFC 9113 makes the second case a
        // connection error. But gRPC's C core before 1.72 sends only RST_STREAM for a call that is cancelled before its
        // HEADERS are written, and the other calls of the connection must not fail because of that.
        if !streams.is_open(head.stream) {
            return Ok(None);
        }
        let left = self.rates.cancels_left.checked_sub(1);
        self.rates.cancels_left = left.ok_or(ConnectionError::calm("too many cancelled streams"))?;
        Ok(streams.remove(head.stream).map(|stream| Event::Reset(stream.owner)))
    }

    fn on_window_update<T: Owner>(
        &mut self,
        streams: &mut Streams<T>,
        head: &FrameHeader,
        payload: &[u8],
    ) -> Outcome<T> {
        let Ok(more) = <[u8; 4]>::try_from(payload) else {
            return Err(ConnectionError::size("WINDOW_UPDATE of another length"));
        };
        let more = i64::from(u32::from_be_bytes(more) & 0x7fff_ffff);
        if head.stream == 0 {
            if more == 0 {
                return Err(ConnectionError::protocol("WINDOW_UPDATE of zero"));
            }
            streams.send_window += more;
            return if streams.send_window > WINDOW_MAX { Err(WINDOW_TOO_LARGE) } else { Ok(None) };
        }
        if streams.is_idle(head.stream) {
            return Err(ConnectionError::protocol("WINDOW_UPDATE on an idle stream"));
        }
        let Some(stream) = streams.open.get_mut(&head.stream) else { return Ok(None) };
        if more == 0 {
            return self.fail_stream(streams, head.stream, Reason::PROTOCOL_ERROR);
        }
        stream.send_credit += more;
        if stream.send_credit + streams.peer.initial_window > WINDOW_MAX {
            return self.fail_stream(streams, head.stream, Reason::FLOW_CONTROL_ERROR);
        }
        streams.on_window(head.stream);
        Ok(None)
    }

    fn on_settings<T: Owner>(
        &mut self,
        streams: &mut Streams<T>,
        head: &FrameHeader,
        payload: &[u8],
    ) -> Result<(), ConnectionError> {
        if head.stream != 0 {
            return Err(ConnectionError::protocol("SETTINGS on a stream"));
        }
        if head.has(frame::ACK) {
            streams.advance.on_acknowledged();
            return if payload.is_empty() {
                Ok(())
            } else {
                Err(ConnectionError::size("SETTINGS acknowledged with data"))
            };
        }
        if !payload.len().is_multiple_of(6) {
            return Err(ConnectionError::size("SETTINGS of another length"));
        }
        self.rates.settings_frames += 1;
        if self.rates.settings_frames > SETTINGS_FRAMES_MAX {
            return Err(ConnectionError::calm("too many SETTINGS"));
        }
        self.has_settings = true;
        for setting in payload.as_chunks::<6>().0 {
            let name = u16::from_be_bytes([setting[0], setting[1]]);
            let value = u32::from_be_bytes([setting[2], setting[3], setting[4], setting[5]]);
            streams.peer.apply(name, value)?;
        }
        frame::put_frame_header(&mut streams.out.bytes, 0, frame::SETTINGS, frame::ACK, 0);
        Ok(())
    }

    fn on_ping<T: Owner>(&mut self, streams: &mut Streams<T>, head: &FrameHeader, payload: &[u8]) -> Outcome<T> {
        if head.stream != 0 {
            return Err(ConnectionError::protocol("PING on a stream"));
        }
        let Ok(payload) = <[u8; 8]>::try_from(payload) else {
            return Err(ConnectionError::size("PING of another length"));
        };
        if !head.has(frame::ACK) {
            return Ok(Some(Event::Ping(payload)));
        }
        streams.on_pong(&payload);
        Ok(Some(Event::Pong(payload)))
    }

    /// Handles a frame for a closed stream.
    fn on_closed<T: Owner>(&mut self, streams: &mut Streams<T>, stream: u32) -> Outcome<T> {
        if stream > streams.accepts_up_to || streams.reset_streams.contains(stream) {
            return Ok(None);
        }
        self.fail_stream(streams, stream, Reason::STREAM_CLOSED)
    }

    /// Resets a stream because its client made an error.
    fn fail_stream<T: Owner>(&mut self, streams: &mut Streams<T>, stream: u32, reason: Reason) -> Outcome<T> {
        self.rates.stream_errors += 1;
        if self.rates.stream_errors > STREAM_ERRORS_MAX {
            return Err(ConnectionError::calm("too many errors"));
        }
        Ok(streams.reset(stream, reason).map(Event::Reset))
    }
}

/// The stream that a priority depends on. Priorities are ignored, but a stream must not depend on itself.
fn depends_on(priority: &[u8; 5]) -> u32 {
    u32::from_be_bytes([priority[0] & 0x7f, priority[1], priority[2], priority[3]])
}
