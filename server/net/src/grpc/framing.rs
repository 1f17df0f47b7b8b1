//! gRPC's message framing. In the body of a request or response, each protobuf message follows a prefix of five bytes:
//! a compression flag, and the length of the message as a big-endian `u32`.
//!
//! The gRPC server uses a [`MessageReader`] to split an HTTP/2 request body into messages. The free functions decode
//! messages, and encode responses with their prefix.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use daymark_core::error::Error;
use futures_util::Stream;
use futures_util::future::LocalBoxFuture;
use prost::{DecodeError, Message};

use super::compression::{self, Inflater};
use crate::http2::{RecvStream, STREAM_WINDOW_BYTES};
use crate::partial_requests::{
    PARTIAL_REQUEST_OVERHEAD_BYTES, PartialRequest, PartialRequests, Received, SMALL_BYTES_MAX,
};

/// The length of the prefix before each message.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Splits a request body into messages and decompresses them. If the client sends a single message, the caller uses
/// [`Self::only_message`]. If the client streams messages, the caller uses the reader as a `Stream`.
pub(crate) struct MessageReader {
    body: RecvStream,
    /// Received bytes that are not taken yet. A client cannot make the buffer large by announcing a long message: that
    /// space is reserved only after the request has got memory.
    buffer: BytesMut,
    /// The buffer may share its memory with messages that have been taken.
    is_shared: bool,
    message_bytes_max: usize,
    /// Decompresses messages. `None` if the client has announced no compression.
    inflater: Option<Inflater>,
    /// Counts the memory of the bytes that wait here.
    request: PartialRequest,
    /// For a call with a single message: the size of the message, or 0 until it has arrived.
    single_message_bytes: Option<usize>,
    inflating: Option<Inflating>,
}

/// A message as received.
struct Framed {
    bytes: Bytes,
    is_compressed: bool,
}

/// A message that is being decompressed or waits for that.
struct Inflating {
    message: LocalBoxFuture<'static, Result<Bytes, Error>>,
    /// The memory that the message takes meanwhile.
    bytes: usize,
}

impl Inflating {
    fn poll(&mut self, request: &mut PartialRequest, cx: &mut Context<'_>) -> Poll<Result<Bytes, Error>> {
        match self.message.as_mut().poll(cx) {
            Poll::Pending => request.poll_evicted(self.bytes, cx).map(Err),
            message => message,
        }
    }
}

impl MessageReader {
    /// Creates a reader that refuses messages larger than `message_bytes_max`. Without an `inflater`, which does the
    /// decompression, the reader also refuses compressed messages. `all` limits the total memory of the calling
    /// thread's requests whose bodies are still arriving.
    pub fn new(
        body: RecvStream,
        message_bytes_max: usize,
        inflater: Option<Inflater>,
        all: Rc<PartialRequests>,
    ) -> Self {
        Self {
            body,
            buffer: BytesMut::new(),
            is_shared: false,
            message_bytes_max,
            inflater,
            request: PartialRequest::new(all),
            single_message_bytes: None,
            inflating: None,
        }
    }

    /// Refuses messages larger than `message_bytes` from now on. If the reader's limit is already lower, it stays.
    pub fn accept_at_most(&mut self, message_bytes: usize) {
        self.message_bytes_max = self.message_bytes_max.min(message_bytes);
    }

    /// Returns the next message, decompressed and without its prefix, or `None` at the end of the body.
    pub fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        let mut inflating = match self.inflating.take() {
            Some(inflating) => inflating,
            None => match ready!(self.poll_received(cx)) {
                Some(Ok(Framed { bytes, is_compressed: true })) => self.inflate(bytes),
                received => return Poll::Ready(received.map(|received| received.map(|message| message.bytes))),
            },
        };
        let message = inflating.poll(&mut self.request, cx);
        if message.is_pending() {
            self.inflating = Some(inflating);
        } else {
            self.request.on_message();
        }
        message.map(Some)
    }

    fn poll_received(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Framed, Error>>> {
        loop {
            match self.take_message() {
                Ok(Some(message)) => return Poll::Ready(Some(Ok(message))),
                Ok(None) => {}
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
            match self.body.poll_data(cx) {
                Poll::Ready(Some(Ok(chunk))) => self.push(chunk),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) if self.buffer.is_empty() => return Poll::Ready(None),
                Poll::Ready(None) => return Poll::Ready(Some(Err(Error::Protocol("unexpected EOF".into())))),
                Poll::Pending => {
                    self.ask_for_rest(cx);
                    return self.poll_wait(cx).map(|error| Some(Err(error)));
                }
            }
        }
    }

    /// Opens the window for the next step of an incomplete message. Until then, it is read as far as it arrives.
    fn ask_for_rest(&mut self, cx: &mut Context<'_>) {
        let Ok(Some((_, length))) = self.prefix() else { return };
        let (window, body_bytes) = (self.body.window(), PREFIX_BYTES + length);
        if body_bytes <= SMALL_BYTES_MAX {
            return;
        }
        loop {
            match self.request.poll_grant(self.buffer.len(), body_bytes, cx) {
                Poll::Ready(Some(allowed_bytes)) => {
                    let missing = allowed_bytes.saturating_sub(self.buffer.len());
                    window.open(missing);
                    // The space of a step is reserved at once, because a buffer that grows is copied.
                    self.buffer.reserve(if self.request.has_memory() { missing } else { 0 });
                }
                Poll::Pending if body_bytes > STREAM_WINDOW_BYTES as usize => return window.withdraw_advance(),
                _ => return,
            }
        }
    }

    /// Called while the reader waits for more data. Returns an error if the request is refused because other requests
    /// need its memory, and is pending otherwise.
    fn poll_wait(&mut self, cx: &mut Context<'_>) -> Poll<Error> {
        // A streaming call may wait for days between two messages. Meanwhile it counts no memory.
        let of_call =
            self.single_message_bytes.map_or(0, |message_bytes| PARTIAL_REQUEST_OVERHEAD_BYTES + message_bytes);
        let had_memory = self.request.has_memory();
        let refusal = self.request.poll_wait(self.buffer.len() + of_call, cx);
        if std::mem::take(&mut self.is_shared) || had_memory != self.request.has_memory() {
            // The remaining bytes must not keep the memory of earlier messages, or space that is no longer reserved.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        refusal
    }

    /// Reads the request of a unary or server-streaming call. Fails unless the body has exactly one message. To check
    /// that, the reader waits for the end of the body. Some clients end the body with a separate, empty HTTP/2 frame.
    ///
    /// Most calls need no reader, because their whole message arrives at once. The returned future is boxed, so that it
    /// does not enlarge the futures of those calls.
    pub fn only_message(mut self) -> LocalBoxFuture<'static, Result<Received, Error>> {
        let none = "cardinality violation: received no request message from non-client-streaming RPC";
        let several = "cardinality violation: received multiple request messages for non-client-streaming RPC";
        self.single_message_bytes = Some(0);
        self.request.join(self.body.window().fix());
        Box::pin(async move {
            let received = poll_fn(|cx| self.poll_received(cx)).await;
            let received = received.unwrap_or_else(|| Err(Error::Protocol(none.into())))?;
            self.single_message_bytes = Some(received.bytes.len());
            if let Some(advances) = self.request.deserved_advances() {
                self.body.window().advance(PREFIX_BYTES + received.bytes.len(), advances);
            }
            if !self.body.is_end_stream() {
                // The message may have used up the window. Some clients, such as grpc-js, then hold back even the empty
                // frame that ends the body.
                self.body.window().open(1);
            }
            let mut rest = !self.buffer.is_empty();
            while !rest && !self.body.is_end_stream() {
                let more = poll_fn(|cx| match self.body.poll_data(cx) {
                    Poll::Pending => self.poll_wait(cx).map(|error| Some(Err(error))),
                    more => more,
                });
                rest = more.await.transpose()?.is_some_and(|more| !more.is_empty());
            }
            if rest {
                return Err(Error::Protocol(several.into()));
            }
            let message = match received.is_compressed {
                false => received.bytes,
                // Decompression waits for the end of the body. Otherwise a client that never ends it would occupy much
                // more memory than it has sent.
                true => {
                    let mut inflating = self.inflate(received.bytes);
                    poll_fn(|cx| inflating.poll(&mut self.request, cx)).await?
                }
            };
            // The bytes are counted as a request now, and must not also hold the window of the connection.
            drop(self.body);
            self.request.admit(message).await
        })
    }

    fn inflate(&self, message: Bytes) -> Inflating {
        let bytes = PARTIAL_REQUEST_OVERHEAD_BYTES + message.len();
        // There always is an inflater here, because `prefix` refuses compressed messages without one.
        let inflater = self.inflater.clone().unwrap_or_default();
        Inflating { message: Box::pin(inflater.inflate(message, self.message_bytes_max)), bytes }
    }

    fn push(&mut self, chunk: Bytes) {
        if self.buffer.is_empty() {
            self.buffer = chunk.into();
        } else {
            self.buffer.extend_from_slice(&chunk);
        }
    }

    fn take_message(&mut self) -> Result<Option<Framed>, Error> {
        let Some((is_compressed, length)) = self.prefix()? else { return Ok(None) };
        if self.buffer.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(PREFIX_BYTES);
        let bytes = self.buffer.split_to(length).freeze();
        self.is_shared = true;
        self.request.on_message();
        Ok(Some(Framed { bytes, is_compressed }))
    }

    /// Whether the next message is compressed, and its length; `None` while its prefix is incomplete.
    fn prefix(&self) -> Result<Option<(bool, usize)>, Error> {
        let [flag, length @ ..] = &self.buffer[..] else { return Ok(None) };
        match flag {
            0 => {}
            1 if self.inflater.is_some() => {}
            1 => return Err(Error::Protocol("grpc: compressed flag set with identity or empty encoding".into())),
            other => return Err(Error::Protocol(format!("grpc: received unexpected payload format {other}"))),
        }
        let Some(length) = length.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.message_bytes_max {
            return Err(Error::MessageTooLarge(length, self.message_bytes_max));
        }
        Ok(Some((*flag == 1, length)))
    }
}

/// Whether `body` is one complete message with its prefix, neither compressed nor too large. This is the usual case.
pub(crate) fn is_whole_message(body: &[u8], message_bytes_max: usize) -> bool {
    let Some(([0, length @ ..], message)) = body.split_first_chunk::<PREFIX_BYTES>() else { return false };
    let length = u32::from_be_bytes(*length) as usize;
    length == message.len() && length <= message_bytes_max
}

/// Decodes a protobuf message that has no prefix. If the input is a `Bytes`, the byte fields of the message share the
/// input's memory. If the input is a `&[u8]`, those fields are copied.
pub(crate) fn decode<M: Message + Default>(bytes: impl Buf) -> Result<M, Error> {
    M::decode(bytes).map_err(|error| malformed(&error))
}

/// Converts a protobuf decoding error into the error for the client.
pub(crate) fn malformed(error: &DecodeError) -> Error {
    let text = error.to_string();
    // Only transactions nest. The decoder's text is not used, because it names every level.
    if text.ends_with("recursion limit reached") { Error::TooManyOps } else { Error::Malformed(text) }
}

/// Encodes a message with its prefix.
pub(crate) fn encode(message: &impl Message) -> Bytes {
    encode_with(message.encoded_len(), |bytes| message.encode_raw(bytes))
}

/// Returns a message with its prefix. The closure `encode` must append the message, exactly `length` bytes long.
pub(crate) fn encode_with(length: usize, encode: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    // A `BytesMut` would be slower, because it takes a call for each byte of a number.
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut bytes, length);
    encode(&mut bytes);
    bytes.into()
}

/// Writes the prefix of an uncompressed message.
pub(crate) fn put_prefix(bytes: &mut impl BufMut, length: usize) {
    bytes.put_u8(0);
    bytes.put_u32(length as u32);
}

/// Takes an uncompressed message with its prefix. Returns the message compressed with gzip, behind a new prefix. A
/// message that is empty or larger than `DEFLATE_BYTES_MAX` is returned unchanged.
pub(crate) fn compressed(framed: &Bytes) -> Bytes {
    let Some(message) = compression::deflate(&framed[PREFIX_BYTES..]) else { return framed.clone() };
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    bytes.put_u8(1);
    bytes.put_u32(message.len() as u32);
    bytes.extend_from_slice(&message);
    bytes.freeze()
}

impl Stream for MessageReader {
    type Item = Result<Bytes, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_message(cx)
    }
}
