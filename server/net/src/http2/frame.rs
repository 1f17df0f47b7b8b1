//! The wire format of HTTP/2 frames (RFC 9113, 4 and 6): constants, error codes, and functions without state. The code
//! that receives frames parses their headers with [`FrameHeader::read`]. The code that sends frames appends them to a
//! connection's write buffer with the `put` functions.

/// The length of a frame header.
pub(super) const FRAME_HEADER_BYTES: usize = 9;
/// The largest payload that this server accepts. The server sends larger payloads only if the client allows them.
pub(super) const PAYLOAD_BYTES_MAX: usize = 16_384;
/// The highest value that the protocol allows for `SETTINGS_MAX_FRAME_SIZE`, the limit on a frame's payload.
pub(super) const PAYLOAD_BYTES_LIMIT: usize = (1 << 24) - 1;
/// The largest flow-control window.
pub(super) const WINDOW_MAX: i64 = (1 << 31) - 1;
/// The initial size of a flow-control window, unless SETTINGS change it.
pub(super) const WINDOW_DEFAULT: i64 = 65_535;
/// The default size of HPACK's dynamic table. This server does not change it.
pub(super) const TABLE_BYTES_DEFAULT: usize = 4096;

// Frame types.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
pub(super) const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

// Frame flags. The meaning of a bit depends on the frame type.
pub(super) const ACK: u8 = 0x1;
pub(super) const END_STREAM: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const HAS_PRIORITY: u8 = 0x20;

// The identifiers of the parameters in a SETTINGS frame.
pub(super) const SETTINGS_ENABLE_PUSH: u16 = 2;
pub(super) const SETTINGS_MAX_CONCURRENT_STREAMS: u16 = 3;
pub(super) const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
pub(super) const SETTINGS_MAX_FRAME_SIZE: u16 = 5;
pub(super) const SETTINGS_MAX_HEADER_LIST_SIZE: u16 = 6;

/// An HTTP/2 error code, which RST_STREAM and GOAWAY frames carry (RFC 9113, 7).
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reason(pub u32);

impl Reason {
    pub const NO_ERROR: Self = Self(0);
    pub const PROTOCOL_ERROR: Self = Self(1);
    pub const INTERNAL_ERROR: Self = Self(2);
    pub const FLOW_CONTROL_ERROR: Self = Self(3);
    pub const STREAM_CLOSED: Self = Self(5);
    pub const FRAME_SIZE_ERROR: Self = Self(6);
    pub const REFUSED_STREAM: Self = Self(7);
    pub const COMPRESSION_ERROR: Self = Self(9);
    pub const ENHANCE_YOUR_CALM: Self = Self(11);
}

/// An error that ends the connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionError {
    pub reason: Reason,
    /// A description of the error. The server logs it and sends it as the debug data of the GOAWAY frame.
    pub message: &'static str,
}

impl ConnectionError {
    pub(super) const fn new(reason: Reason, message: &'static str) -> Self {
        Self { reason, message }
    }

    /// An error with the code `PROTOCOL_ERROR`.
    pub(super) const fn protocol(message: &'static str) -> Self {
        Self::new(Reason::PROTOCOL_ERROR, message)
    }

    /// An error with the code `FRAME_SIZE_ERROR`.
    pub(super) const fn size(message: &'static str) -> Self {
        Self::new(Reason::FRAME_SIZE_ERROR, message)
    }

    /// An error with the code `ENHANCE_YOUR_CALM`, for a client that causes excessive load.
    pub(super) const fn calm(message: &'static str) -> Self {
        Self::new(Reason::ENHANCE_YOUR_CALM, message)
    }
}

/// The error for a client that raises a flow-control window above [`WINDOW_MAX`].
pub(super) const WINDOW_TOO_LARGE: ConnectionError =
    ConnectionError::new(Reason::FLOW_CONTROL_ERROR, "a window larger than allowed");

/// The header of a frame.
#[derive(Copy, Clone, Debug)]
pub(super) struct FrameHeader {
    /// The length of the payload in bytes.
    pub length: usize,
    /// The frame type, such as [`DATA`].
    pub kind: u8,
    pub flags: u8,
    /// The stream id, or 0 for a frame that concerns the whole connection.
    pub stream: u32,
}

impl FrameHeader {
    /// Reads the frame header at the start of `bytes`. Returns `None` if the header is incomplete.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, d, e, f, g] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        Some(Self { length, kind, flags, stream: u32::from_be_bytes([d & 0x7f, e, f, g]) })
    }

    /// Whether `flag`, such as [`END_STREAM`], is set.
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Writes a frame header.
pub(super) fn put_frame_header(out: &mut Vec<u8>, length: usize, kind: u8, flags: u8, stream: u32) {
    let [_, a, b, c] = (length as u32).to_be_bytes();
    let [d, e, f, g] = stream.to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags, d, e, f, g]);
}

/// Writes a frame with a payload.
pub(super) fn put(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.reserve(FRAME_HEADER_BYTES + payload.len());
    put_frame_header(out, payload.len(), kind, flags, stream);
    out.extend_from_slice(payload);
}

/// Writes a frame whose payload is one 32-bit number: RST_STREAM or WINDOW_UPDATE.
pub(super) fn put_number(out: &mut Vec<u8>, kind: u8, stream: u32, number: u32) {
    put(out, kind, 0, stream, &number.to_be_bytes());
}

/// Writes a GOAWAY frame. `last_stream` is the highest stream id that may still be served, and `message` is the debug
/// data.
pub(super) fn put_goaway(out: &mut Vec<u8>, last_stream: u32, reason: Reason, message: &[u8]) {
    put_frame_header(out, 8 + message.len(), GOAWAY, 0, 0);
    out.extend_from_slice(&last_stream.to_be_bytes());
    out.extend_from_slice(&reason.0.to_be_bytes());
    out.extend_from_slice(message);
}

/// Writes a SETTINGS frame with these pairs of identifier and value.
pub(super) fn put_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    put_frame_header(out, 6 * settings.len(), SETTINGS, 0, 0);
    for (name, value) in settings {
        out.extend_from_slice(&name.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Writes an HPACK-encoded header block as a HEADERS frame. If the block exceeds `payload_max`, the client's maximum
/// frame size, the rest follows in CONTINUATION frames.
pub(super) fn put_block(out: &mut Vec<u8>, stream: u32, block: &[u8], ends_stream: bool, payload_max: usize) {
    let end = if ends_stream { END_STREAM } else { 0 };
    if block.len() <= payload_max {
        return put(out, HEADERS, end | END_HEADERS, stream, block);
    }
    let (mut kind, mut flags, last) = (HEADERS, end, (block.len() - 1) / payload_max);
    for (number, piece) in block.chunks(payload_max).enumerate() {
        if number == last {
            flags |= END_HEADERS;
        }
        put(out, kind, flags, stream, piece);
        (kind, flags) = (CONTINUATION, 0);
    }
}

/// Returns the payload without its padding, or `None` if the padding is too long.
pub(super) fn without_padding<'a>(head: &FrameHeader, payload: &'a [u8]) -> Option<&'a [u8]> {
    if !head.has(PADDED) {
        return Some(payload);
    }
    let (length, rest) = payload.split_first()?;
    rest.get(..rest.len().checked_sub(usize::from(*length))?)
}
