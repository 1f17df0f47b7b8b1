//! The gRPC client with which the benchmarks call etcd's methods. It is written to need little CPU time, because it
//! shares the machine with the server that it measures. The `h2` crate speaks HTTP/2; this file adds gRPC's framing,
//! without a task for each call.
//!
//! Open a [`Connection`], and get a [`Client`] from it for each task that makes calls.

use std::{
    collections::HashMap,
    future::poll_fn,
    io,
    marker::PhantomData,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::{Buf, Bytes, BytesMut};
use daymark_api::{
    Method,
    etcdserverpb::{DefragmentRequest, MoveLeaderRequest},
};
use daymark_client::dial::{Dialer, Stream};
use daymark_core::error::Error as ServerError;
use h2::{Ping, Reason, RecvStream, SendStream, client};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use percent_encoding::percent_decode;
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Mutex,
    task::JoinHandle,
    time,
};

/// Windows so large that a server never waits for the load generator.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a broken connection is opened again.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// The most attempts of a call that the server refuses to process.
const ATTEMPTS_MAX: u32 = 10;
/// How long a call stays open after its deadline. The server's own error then arrives, which says more than a timeout.
const LATE_ERROR_WAIT: Duration = Duration::from_millis(100);

/// Bytes before each gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The largest buffer that is allocated for a message before it has arrived.
const ALLOCATED_BYTES_MAX: usize = 256 << 20;

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The server answered with a gRPC error code and its message.
    Status { code: u32, message: String },
    /// The connection or the stream broke.
    Broken(String),
    /// The server has reset the stream.
    Reset(Reason),
    /// The server has not processed the call, so even a write may be sent again (RFC 9113, 8.7).
    Unprocessed {
        /// `true` if the server has sent GOAWAY, and so accepts no more calls on this connection. `false` if it has
        /// refused only this stream.
        leaves: bool,
    },
    /// The response is not what the protocol or the load expects.
    Protocol(&'static str),
    /// The response has come after the deadline.
    Late,
    /// No response has come.
    TimedOut,
}

impl CallError {
    /// Whether the server has answered with this error.
    pub fn is(&self, error: &ServerError) -> bool {
        matches!(self, Self::Status { message, .. } if ServerError::of_text(message).as_ref() == Some(error))
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Status { code, message } => write!(f, "{message} (code {code})"),
            Self::Broken(what) => write!(f, "connection: {what}"),
            Self::Reset(reason) => write!(f, "connection: stream error received: {reason}"),
            Self::Unprocessed { leaves: true } => f.write_str("the server sent GOAWAY"),
            Self::Unprocessed { leaves: false } => f.write_str("the server refuses the stream"),
            Self::Protocol(what) => write!(f, "protocol: {what}"),
            Self::Late | Self::TimedOut => f.write_str("no response within the deadline"),
        }
    }
}

impl std::error::Error for CallError {}

impl From<h2::Error> for CallError {
    fn from(error: h2::Error) -> Self {
        // h2 reports a GOAWAY, whatever its reason, only to the calls that it excludes and to new ones.
        let is_refusal = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        if error.is_remote() && is_refusal {
            return Self::Unprocessed { leaves: error.is_go_away() };
        }
        match error.reason() {
            Some(reason) if error.is_remote() && error.is_reset() => Self::Reset(reason),
            _ => Self::Broken(error.to_string()),
        }
    }
}

/// A server, and who the load is there.
#[derive(Clone)]
pub struct Address {
    pub dialer: Dialer,
    /// The headers with the tenant and the token, for each call.
    pub headers: HeaderMap,
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.dialer.fmt(f)
    }
}

/// One HTTP/2 connection, which several clients may share. [`Client::reconnect`] replaces it after it has broken.
pub struct Connection {
    dialer: Dialer,
    headers: HeaderMap,
    window_bytes: u32,
    current: Mutex<Sender>,
}

/// A handle to the connection, valid until that is opened again.
#[derive(Clone)]
struct Sender {
    requests: client::SendRequest<Bytes>,
    /// How often the connection had been opened before.
    generation: u64,
}

impl Connection {
    /// Connects to the server at `address`.
    pub async fn open(address: &Address) -> Result<Arc<Self>, CallError> {
        Self::open_with_window(address, STREAM_WINDOW_BYTES).await
    }

    /// As [`Connection::open`], with `window_bytes` as the flow-control window of each stream.
    pub async fn open_with_window(address: &Address, window_bytes: u32) -> Result<Arc<Self>, CallError> {
        Ok(Self::new(address, window_bytes, connect(&address.dialer, window_bytes).await?))
    }

    /// As [`Connection::open`], but waits until the server speaks HTTP/2, which a listening socket alone does not show.
    /// The task ends when the connection does.
    pub async fn open_confirmed(address: &Address) -> Result<(Arc<Self>, JoinHandle<()>), CallError> {
        let (requests, mut connection) = handshake(&address.dialer, STREAM_WINDOW_BYTES).await?;
        let mut pings = connection.ping_pong().expect("it is taken once");
        let task = tokio::spawn(async { _ = connection.await });
        pings.ping(Ping::opaque()).await?;
        Ok((Self::new(address, STREAM_WINDOW_BYTES, requests), task))
    }

    fn new(address: &Address, window_bytes: u32, requests: client::SendRequest<Bytes>) -> Arc<Self> {
        let Address { dialer, headers } = address.clone();
        Arc::new(Self { dialer, headers, window_bytes, current: Mutex::new(Sender { requests, generation: 0 }) })
    }

    /// Creates a client that uses this connection. If `timeout` is given, its unary calls send it as `grpc-timeout`,
    /// and fail if the response takes longer.
    pub async fn client(self: &Arc<Self>, timeout: Option<Duration>) -> Client {
        let sender = self.current.lock().await.clone();
        Client { connection: self.clone(), sender, heads: HashMap::new(), timeout, received_bytes: 0 }
    }

    /// The HTTP headers of every request of one method.
    fn head(&self, path: &str) -> Request<()> {
        let uri = Uri::builder().scheme(self.dialer.scheme()).authority(self.dialer.authority()).path_and_query(path);
        let mut head = Request::post(uri.build().expect("address and path were checked"))
            .version(http::Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in &self.headers {
            head = head.header(name, value);
        }
        head.body(()).expect("constant headers are valid")
    }
}

/// A socket without vectored writes. With them, `h2` writes each message of more than 256 bytes separately. Without
/// them, it copies messages of up to 1024 bytes into its buffer, and writes all that are ready at once.
struct OneBuffer(Stream);

impl AsyncRead for OneBuffer {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for OneBuffer {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

async fn handshake(
    dialer: &Dialer,
    window_bytes: u32,
) -> Result<(client::SendRequest<Bytes>, client::Connection<OneBuffer>), CallError> {
    let socket = dialer.connect().await.map_err(|error| CallError::Broken(error.to_string()))?;
    Ok(client::Builder::new()
        .initial_window_size(window_bytes)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .enable_push(false)
        // Each late response to a call that was given up would count.
        .max_local_error_reset_streams(None)
        .handshake(OneBuffer(socket))
        .await?)
}

async fn connect(dialer: &Dialer, window_bytes: u32) -> Result<client::SendRequest<Bytes>, CallError> {
    let attempt = async {
        let (requests, connection) = handshake(dialer, window_bytes).await?;
        // If it fails, every call that is under way gets the error.
        tokio::spawn(connection);
        Ok(requests)
    };
    let outcome = time::timeout(CONNECT_TIMEOUT, attempt).await;
    outcome.unwrap_or_else(|_| Err(CallError::Broken(format!("no connection within {CONNECT_TIMEOUT:?}"))))
}

/// Makes calls on a [`Connection`], which other clients may use at the same time.
pub struct Client {
    connection: Arc<Connection>,
    sender: Sender,
    /// HTTP headers by the path of the method.
    heads: HashMap<&'static str, Request<()>>,
    timeout: Option<Duration>,
    /// The total size of the response messages of this client's unary calls.
    pub received_bytes: u64,
}

impl Client {
    /// Makes a unary call, and returns its response. The request is sent again only if the server reports that it has
    /// not processed it.
    pub async fn call<C: Method>(&mut self, request: &C) -> Result<C::Response, CallError> {
        let (begun, timeout) = (Instant::now(), self.timeout);
        let attempts = self.attempts(C::PATH, frame(request));
        let message = match timeout {
            None => attempts.await?,
            Some(timeout) => match time::timeout(timeout.saturating_add(LATE_ERROR_WAIT), attempts).await {
                Ok(Ok(_)) if begun.elapsed() > timeout => return Err(CallError::Late),
                Ok(outcome) => outcome?,
                Err(_) => return Err(CallError::TimedOut),
            },
        };
        self.received_bytes += message.len() as u64;
        decode::<C>(message)
    }

    /// Makes one attempt of a unary call. It sends the timeout to the server, but does not enforce it.
    pub async fn call_once<C: Method>(&mut self, request: &C) -> Result<C::Response, CallError> {
        decode::<C>(self.unary(C::PATH, frame(request)).await?)
    }

    /// Whether the connection still takes calls.
    pub async fn is_ready(&mut self) -> bool {
        poll_fn(|cx| self.sender.requests.poll_ready(cx)).await.is_ok()
    }

    async fn attempts(&mut self, path: &'static str, framed: Bytes) -> Result<Bytes, CallError> {
        let mut attempts = 1;
        loop {
            match self.unary(path, framed.clone()).await {
                Err(CallError::Unprocessed { leaves }) if attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                    if leaves {
                        self.reconnect().await?;
                    }
                }
                outcome => return outcome,
            }
        }
    }

    async fn unary(&mut self, path: &'static str, framed: Bytes) -> Result<Bytes, CallError> {
        let mut head = self.head(path);
        if let Some(timeout) = self.timeout {
            head.headers_mut().insert("grpc-timeout", deadline(timeout));
        }
        let (_upload, mut messages) = self.start(head, framed, true).await?;
        let message = messages.next().await?.ok_or(CallError::Protocol("answer without a message"))?;
        match messages.next().await? {
            None => Ok(message),
            Some(_) => Err(CallError::Protocol("answer of several messages")),
        }
    }

    /// Opens a bidirectional stream, and sends `first` as its first request.
    pub async fn stream<C: Method>(&mut self, first: &C) -> Result<Duplex<C>, CallError> {
        let head = self.head(C::PATH);
        let (upload, messages) = self.start(head, frame(first), false).await?;
        Ok(Duplex { upload, messages, call: PhantomData })
    }

    /// Replaces a broken connection. The first client that calls this opens a new one, and the others share it.
    pub async fn reconnect(&mut self) -> Result<(), CallError> {
        let mut current = self.connection.current.lock().await;
        if current.generation == self.sender.generation {
            time::sleep(RECONNECT_PAUSE).await;
            let requests = connect(&self.connection.dialer, self.connection.window_bytes).await?;
            *current = Sender { requests, generation: current.generation + 1 };
        }
        self.sender = current.clone();
        Ok(())
    }

    fn head(&mut self, path: &'static str) -> Request<()> {
        self.heads.entry(path).or_insert_with(|| self.connection.head(path)).clone()
    }

    async fn start(
        &mut self,
        head: Request<()>,
        first: Bytes,
        ends: bool,
    ) -> Result<(SendStream<Bytes>, Messages), CallError> {
        poll_fn(|cx| self.sender.requests.poll_ready(cx)).await?;
        let (answer, mut upload) = self.sender.requests.send_request(head, false)?;
        // Sent before the answer is awaited: a server may send its headers only with its first message.
        let sent = upload.send_data(first, ends);
        // If it could not be sent, the answer says why.
        let (parts, body) = answer.await?.into_parts();
        sent?;
        if parts.headers.contains_key(GRPC_STATUS) {
            check_status(&parts.headers)?;
        }
        Ok((upload, Messages { body, buffer: BytesMut::new() }))
    }
}

/// The value of the header `grpc-timeout`. Real clients subtract the time that has passed since the call began, so the
/// value differs from call to call. Subtracting up to 63 us has the same effect.
fn deadline(timeout: Duration) -> HeaderValue {
    let passed = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.subsec_nanos() % 64);
    let left = timeout.saturating_sub(Duration::from_micros(passed.into()));
    let text = match left.as_micros() {
        micros @ 1..=99_999_999 => format!("{micros}u"),
        _ => format!("{}S", left.as_secs().clamp(1, 99_999_999)),
    };
    text.try_into().expect("digits and a letter")
}

/// An open bidirectional stream, such as a watch, whose requests have the type `C`.
pub struct Duplex<C> {
    upload: SendStream<Bytes>,
    messages: Messages,
    call: PhantomData<C>,
}

impl<C: Method> Duplex<C> {
    /// Queues a request on the stream, without waiting.
    pub fn send(&mut self, request: &C) -> Result<(), CallError> {
        Ok(self.upload.send_data(frame(request), false)?)
    }

    /// Waits for the next response. Fails with [`CallError::Broken`] if the server ends the stream without an error.
    pub async fn next(&mut self) -> Result<C::Response, CallError> {
        let message = self.messages.next().await?;
        decode::<C>(message.ok_or_else(|| CallError::Broken("the server ended the stream".to_owned()))?)
    }
}

/// The messages of an answer.
struct Messages {
    body: RecvStream,
    /// Received and not yet returned.
    buffer: BytesMut,
}

impl Messages {
    /// The next message; `None` after the server has ended the stream without an error.
    async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some(message) = take_message(&mut self.buffer)? {
                return Ok(Some(message));
            }
            let Some(chunk) = self.body.data().await else {
                let trailers = self.body.trailers().await?.ok_or(CallError::Protocol("answer without trailers"))?;
                return check_status(&trailers).map(|()| None);
            };
            let chunk = chunk?;
            self.body.flow_control().release_capacity(chunk.len())?;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

/// A message as it goes over the wire.
fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.push(0);
    bytes.extend_from_slice(&u32::try_from(length).expect("messages are far below 4 GiB").to_be_bytes());
    message.encode_raw(&mut bytes);
    bytes.into()
}

/// Takes the first message out of what has arrived, if it is whole.
fn take_message(buffer: &mut BytesMut) -> Result<Option<Bytes>, CallError> {
    let length = match **buffer {
        [0, a, b, c, d, ..] => PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize,
        [0, ..] | [] => return Ok(None),
        _ => return Err(CallError::Protocol("compressed answer")),
    };
    if buffer.len() < length {
        // Reserves the whole length, so that a large message is not copied again with each chunk.
        buffer.reserve(length.min(ALLOCATED_BYTES_MAX).saturating_sub(buffer.len()));
        return Ok(None);
    }
    let mut message = buffer.split_to(length).freeze();
    message.advance(PREFIX_BYTES);
    Ok(Some(message))
}

fn decode<C: Method>(message: Bytes) -> Result<C::Response, CallError> {
    let has_header = [DefragmentRequest::PATH, MoveLeaderRequest::PATH].contains(&C::PATH) || has_header(&message);
    let response = C::Response::decode(message).map_err(|_| CallError::Protocol("answer cannot be decoded"))?;
    if has_header { Ok(response) } else { Err(CallError::Protocol("answer without a header")) }
}

/// Each response that a load gets has etcd's `ResponseHeader`, as field 1. Those of `Defragment` and `MoveLeader` are empty.
fn has_header(mut message: &[u8]) -> bool {
    while let Ok((number, kind)) = decode_key(&mut message) {
        if number == 1 || skip_field(kind, number, &mut message, DecodeContext::default()).is_err() {
            return number == 1;
        }
    }
    false
}

fn check_status(headers: &HeaderMap) -> Result<(), CallError> {
    let status = headers.get(GRPC_STATUS).ok_or(CallError::Protocol("answer without grpc-status"))?;
    if status.as_bytes() == b"0" {
        return Ok(());
    }
    let code = status.to_str().ok().and_then(|text| text.parse().ok());
    let message = headers.get(GRPC_MESSAGE).map_or(&b""[..], HeaderValue::as_bytes);
    Err(CallError::Status {
        code: code.ok_or(CallError::Protocol("grpc-status is not a number"))?,
        message: percent_decode(message).decode_utf8_lossy().into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_cut_out_of_any_chunks() {
        let mut wire = BytesMut::new();
        for text in ["", "a", "longer than a prefix"] {
            wire.extend_from_slice(&frame(&text.to_owned()));
        }
        let (mut buffer, mut messages) = (BytesMut::new(), Vec::new());
        for byte in wire {
            buffer.extend_from_slice(&[byte]);
            while let Some(message) = take_message(&mut buffer).expect("valid") {
                messages.push(String::decode(message).expect("a string message"));
            }
        }
        assert_eq!(messages, ["", "a", "longer than a prefix"]);
        assert!(buffer.is_empty());
        assert!(take_message(&mut BytesMut::from(&[1, 0, 0, 0, 0][..])).is_err(), "compressed");
    }

    #[test]
    fn status_carries_the_servers_words() {
        let mut headers = HeaderMap::new();
        assert!(check_status(&headers).is_err());
        headers.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(check_status(&headers), Ok(()));
        headers.insert("grpc-status", HeaderValue::from_static("3"));
        headers.insert("grpc-message", HeaderValue::from_static("etcdserver: 100%25 wrong"));
        let expected = CallError::Status { code: 3, message: "etcdserver: 100% wrong".to_owned() };
        assert_eq!(check_status(&headers), Err(expected));
    }
}
