//! [`Link`], one HTTP/2 connection from a net thread of the proxy to a member. The `h2` crate speaks HTTP/2, and this
//! file adds gRPC's framing and status. Messages pass as bytes.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use daymark_client::dial::{Dialer, Stream};
use daymark_core::error::{Code, Error, Limited};
use daymark_core::response::{self, ResponseMemory};
use daymark_core::rpc::Rpc;
use daymark_core::{limits, machine};
use h2::{Reason, RecvStream, SendStream, client};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Method, Request, Uri, Version};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::fair_share::{Account, Reservation};

/// The window of a stream is what the proxy holds if the client does not read. It starts small, and grows with the
/// round-trip time of the link, so that one response can arrive at [`STREAM_BYTES_PER_SECOND`].
const STREAM_WINDOW_BYTES_MIN: u32 = 256 << 10;
const STREAM_WINDOW_BYTES_MAX: u32 = 16 << 20;
const STREAM_BYTES_PER_SECOND: f64 = 100e6;
/// The streams of a link that are kept for the proxy's own probes and heartbeats.
const OWN_STREAMS: usize = 2;
/// The largest window that HTTP/2 has, so that unread streams do not stall the others.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
/// Bytes before each gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// A longer message counts against the memory for responses while it arrives.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

/// Why a call has no response.
#[derive(Debug)]
pub enum Failure {
    /// The member has not seen the call, or has refused its stream (RFC 9113, 8.7).
    Unsent,
    /// The connection or the stream broke. The member may have applied the call.
    Broken,
    /// The member has answered with this error.
    Status(Error),
}

/// One connection to a member.
pub struct Link {
    requests: client::SendRequest<Bytes>,
    scheme: Scheme,
    authority: Authority,
    /// The calls and streams that are under way.
    pub calls: Cell<usize>,
    was_used: Cell<bool>,
    has_received: Rc<Cell<bool>>,
    stream_window: watch::Sender<u32>,
    /// Notified when it takes no further calls.
    pub closed: Rc<Notify>,
    connection: AbortHandle,
}

/// A request message with gRPC's prefix. `encode` appends its `length` bytes.
pub fn frame(length: usize, encode: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend_from_slice(&(length as u32).to_be_bytes());
    encode(&mut bytes);
    bytes.into()
}

/// As [`frame`], for a message of the API.
pub fn frame_of(message: &impl Message) -> Bytes {
    frame(message.encoded_len(), |bytes| message.encode_raw(bytes))
}

impl Link {
    /// Connects. The member has not answered yet when this returns.
    pub async fn open(dialer: &Dialer) -> io::Result<Rc<Self>> {
        let (scheme, authority) = (dialer.scheme().parse(), dialer.authority().parse());
        let (scheme, authority) = (scheme.map_err(io::Error::other)?, authority.map_err(io::Error::other)?);
        let has_received = Rc::<Cell<bool>>::default();
        let (requests, mut connection) = client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES_MIN)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .enable_push(false)
            // Clients cancel as they like, and the responses that were under way must not end the connection.
            .max_local_error_reset_streams(None)
            .handshake(Socket { stream: dialer.connect().await?, has_received: has_received.clone() })
            .await
            .map_err(io::Error::other)?;
        let closed = Rc::new(Notify::new());
        let ended = closed.clone();
        let (stream_window, mut wanted_window) = watch::channel(STREAM_WINDOW_BYTES_MIN);
        let connection = tokio::task::spawn_local(async move {
            let mut window = STREAM_WINDOW_BYTES_MIN;
            loop {
                tokio::select! {
                    biased;
                    // Every call that is under way gets the error.
                    _ = &mut connection => break,
                    Ok(()) = wanted_window.changed() => {}
                }
                // It never shrinks. A change fails while the previous one is unacknowledged; the next measurement
                // repeats it.
                let wanted = *wanted_window.borrow();
                if wanted > window && connection.set_initial_window_size(wanted).is_ok() {
                    window = wanted;
                }
            }
            ended.notify_one();
        });
        Ok(Rc::new(Self {
            requests,
            scheme,
            authority,
            calls: Cell::new(0),
            was_used: Cell::new(false),
            has_received,
            stream_window,
            closed,
            connection: connection.abort_handle(),
        }))
    }

    /// Whether a call has begun since the last call of this method.
    pub fn take_used(&self) -> bool {
        self.was_used.take()
    }

    /// Whether any bytes have arrived since the last call of this method.
    pub fn take_received(&self) -> bool {
        self.has_received.take()
    }

    /// Whether another call can begin without waiting for the member's limit of streams.
    pub fn has_room(&self) -> bool {
        self.calls.get() < self.requests.current_max_send_streams().saturating_sub(OWN_STREAMS).max(1)
    }

    /// Sizes the windows of all streams for a link with this `round_trip` time.
    pub fn fit_windows(&self, round_trip: Duration) {
        static RESPONSES_BYTES_MAX: LazyLock<usize> =
            LazyLock::new(|| limits::large_work_memory(machine::memory_bytes()) as usize);
        self.stream_window.send_replace(window_for(round_trip, *RESPONSES_BYTES_MAX));
    }

    /// Ends the connection with all its calls.
    pub fn abort(&self) {
        self.connection.abort();
    }

    /// Begins a call of `rpc`, and waits for the head of the response. If there is an `only` message, the call has no
    /// further ones.
    pub async fn call(
        self: Rc<Self>,
        rpc: Rpc,
        headers: HeaderMap,
        only: Option<Bytes>,
    ) -> Result<(Upload, Download), Failure> {
        let mut head = Request::new(());
        let uri = Uri::builder().scheme(self.scheme.clone()).authority(self.authority.clone());
        *head.uri_mut() =
            uri.path_and_query(PathAndQuery::from_static(rpc.path())).build().map_err(|_| Failure::Unsent)?;
        (*head.method_mut(), *head.version_mut(), *head.headers_mut()) = (Method::POST, Version::HTTP_2, headers);
        let (call, mut requests) = (Counted::new(self.clone()), self.requests.clone());
        let begun = poll_fn(|cx| requests.poll_ready(cx)).await.and_then(|()| requests.send_request(head, false));
        let Ok((response, mut stream)) = begun else {
            self.closed.notify_one();
            return Err(Failure::Unsent);
        };
        // If it cannot be sent, the response says why.
        let _ = only.map(|message| stream.send_data(message, true));
        let (parts, body) = response.await.map_err(|error| self.failure(&error))?.into_parts();
        let status = parts.headers.contains_key("grpc-status").then(|| status_of(&parts.headers));
        let is_ended = status.transpose()?.is_some();
        let download = Download {
            body,
            chunk: Bytes::new(),
            partial: Vec::new(),
            share: None,
            account: None,
            reservation: None,
            is_ended,
            _call: call,
        };
        Ok((Upload { stream, is_full: false }, download))
    }

    fn failure(&self, error: &h2::Error) -> Failure {
        if error.is_go_away() {
            self.closed.notify_one();
        }
        // h2 reports a GOAWAY only to the streams above its last one. A connection that ends after an error reports that
        // to all streams, so only the orderly kind counts.
        let is_unprocessed = match error.is_go_away() {
            true => error.reason() == Some(Reason::NO_ERROR),
            false => error.reason() == Some(Reason::REFUSED_STREAM),
        };
        if error.is_remote() && is_unprocessed { Failure::Unsent } else { Failure::Broken }
    }
}

/// The bandwidth-delay product, but only a small part of the memory for all responses.
fn window_for(round_trip: Duration, responses_bytes_max: usize) -> u32 {
    let in_flight = (round_trip.as_secs_f64() * STREAM_BYTES_PER_SECOND) as usize;
    let bytes = in_flight.next_power_of_two().min(responses_bytes_max / 32);
    bytes.clamp(STREAM_WINDOW_BYTES_MIN as usize, STREAM_WINDOW_BYTES_MAX as usize) as u32
}

/// Counts a call of a link.
struct Counted(Rc<Link>);

impl Counted {
    fn new(link: Rc<Link>) -> Self {
        link.calls.set(link.calls.get() + 1);
        link.was_used.set(true);
        Self(link)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.calls.set(self.0.calls.get() - 1);
    }
}

/// The requests of a stream. Failures show in its [`Download`].
pub struct Upload {
    stream: SendStream<Bytes>,
    /// Whether it is unknown if the member's window has room.
    is_full: bool,
}

impl Upload {
    /// Queues a message. Wait for [`Upload::poll_room`] first, or the queue has no bound.
    pub fn send(&mut self, message: &impl Message) {
        self.is_full = self.stream.send_data(frame_of(message), false).is_ok();
    }

    /// Says that no further message follows.
    pub fn end(&mut self) {
        let _ = self.stream.send_data(Bytes::new(), true);
    }

    /// Ready once the member's window has taken all earlier messages.
    pub fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_full {
            self.stream.reserve_capacity(1);
            while self.stream.capacity() == 0 && matches!(ready!(self.stream.poll_capacity(cx)), Some(Ok(_))) {}
            // Idle streams must not hold the window of the connection.
            self.stream.reserve_capacity(0);
            self.is_full = false;
        }
        Poll::Ready(())
    }
}

/// The responses of a call. Dropping it and its [`Upload`] cancels the call.
pub struct Download {
    body: RecvStream,
    /// Received, and not looked at yet.
    chunk: Bytes,
    /// The beginning of a message that came in several chunks, with its prefix.
    partial: Vec<u8>,
    share: Option<response::Reservation>,
    account: Option<Arc<Account>>,
    /// What `partial` has reserved in `account`.
    reservation: Option<Reservation>,
    is_ended: bool,
    _call: Counted,
}

/// The length of the message that `bytes` begin with, with its prefix.
fn framed_length(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES + u32::from_be_bytes(length) as usize)
}

/// A message that counts for its tenant until the last slice of it is dropped.
struct ChargedMessage {
    bytes: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ChargedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Download {
    /// Counts long messages in a tenant's `account`, too.
    pub fn charge_to(&mut self, account: Arc<Account>) {
        self.account = Some(account);
    }

    /// The bytes that have arrived, and wait in the connection.
    pub fn unread_bytes(&mut self) -> usize {
        self.body.flow_control().used_capacity()
    }

    /// The next message; `None` once the member has ended the call without an error. A long one counts in `answers`
    /// until the next call of this method.
    pub async fn next(&mut self, answers: &Arc<ResponseMemory>) -> Result<Option<Bytes>, Failure> {
        poll_fn(|cx| self.poll_next(cx, answers)).await
    }

    /// As [`Download::next`].
    pub fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        answers: &Arc<ResponseMemory>,
    ) -> Poll<Result<Option<Bytes>, Failure>> {
        self.share.take_if(|_| self.partial.is_empty());
        while !self.is_ended {
            if let Some(mut message) = self.take_message(answers).map_err(Failure::Status)? {
                message.advance(PREFIX_BYTES);
                return Poll::Ready(Ok(Some(message)));
            }
            let Some(chunk) = ready!(self.body.poll_data(cx)) else {
                let trailers = ready!(self.body.poll_trailers(cx)).ok().flatten().ok_or(Failure::Broken)?;
                self.is_ended = true;
                return Poll::Ready(status_of(&trailers).map(|()| None));
            };
            self.chunk = chunk.map_err(|_| Failure::Broken)?;
            self.body.flow_control().release_capacity(self.chunk.len()).map_err(|_| Failure::Broken)?;
        }
        Poll::Ready(Ok(None))
    }

    /// Returns a whole message with its prefix, or else uses up the chunk.
    fn take_message(&mut self, answers: &Arc<ResponseMemory>) -> Result<Option<Bytes>, Error> {
        if let Some(length) = framed_length(&self.chunk).filter(|it| self.partial.is_empty() && *it <= self.chunk.len())
        {
            return Ok(Some(self.chunk.split_to(length)));
        }
        while !self.chunk.is_empty() {
            let wanted = framed_length(&self.partial).unwrap_or(PREFIX_BYTES);
            if wanted > UNCOUNTED_BYTES_MAX && self.share.is_none() {
                self.share.insert(answers.count(0)).grow_to(wanted)?;
                if let Some(account) = &self.account {
                    self.reservation = Some(account.reserve(wanted).ok_or(Error::AnswersTooLarge(account.limit()))?);
                }
            }
            let missing = wanted - self.partial.len();
            self.partial.reserve_exact(missing);
            self.partial.extend_from_slice(&self.chunk.split_to(missing.min(self.chunk.len())));
            if framed_length(&self.partial) == Some(self.partial.len()) {
                let bytes = std::mem::take(&mut self.partial);
                return Ok(Some(match self.reservation.take() {
                    Some(reservation) => Bytes::from_owner(ChargedMessage { bytes, _reservation: reservation }),
                    None => bytes.into(),
                }));
            }
        }
        // An empty chunk would still keep the connection's buffer.
        self.chunk = Bytes::new();
        Ok(None)
    }
}

/// The status in the trailers of a response, with its code, its text and the limit that it names.
fn status_of(trailers: &HeaderMap) -> Result<(), Failure> {
    let text = |name| trailers.get(name).map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy());
    let code = match text("grpc-status").and_then(|number| number.parse().ok()).ok_or(Failure::Broken)? {
        0 => return Ok(()),
        number => Code::of_number(number),
    };
    let message = text("grpc-message").unwrap_or_default();
    let error = match Error::of_text(&message) {
        Some(known) if known.code() == code => known,
        Some(known) if code == Code::Unknown => Error::Inner(Box::new(known)),
        _ => Error::Foreign(code, message.into_owned()),
    };
    Err(Failure::Status(match text("daymark-limit") {
        Some(whose) => Error::Limited(Box::new(Limited { error, whose: whose.into_owned() })),
        None => error,
    }))
}

/// A socket without vectored writes. With them, `h2` makes a system call for each message of more than 256 bytes.
/// Without them, it copies messages of up to 1 KiB into its buffer, and writes all that are ready at once.
struct Socket {
    stream: Stream,
    has_received: Rc<Cell<bool>>,
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer).map_ok(|()| self.has_received.set(true))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_grow_with_the_round_trip_within_the_memory() {
        let window = |millis, memory| window_for(Duration::from_millis(millis), memory);
        assert_eq!([1, 40, 500].map(|millis| window(millis, 4 << 30)), [256 << 10, 4 << 20, 16 << 20]);
        assert_eq!(window(500, 64 << 20), 2 << 20);
    }
}
