//! Serves calls of the JSON gateway over WebSockets, as etcd does. One WebSocket carries one call: the client's
//! messages form the request body, and each line of the response is sent as one message. Browsers cannot set headers on
//! a WebSocket, so the auth token may come as a subprotocol or a cookie.
//!
//! The HTTP router detects an upgrade request with [`is_wanted`] and answers it with [`accept`]. Once that response is
//! sent, the HTTP/1 connection passes its socket to [`run`].

use std::cell::Cell;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use ::http::header::{self, HeaderValue};
use ::http::{HeaderMap, Method, Response, StatusCode, request};
use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::request::Caller;
use futures_util::{SinkExt, Stream, StreamExt, stream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message, Utf8Bytes};

use super::GatewayRequest;
use super::pieces::MessageSplitter;
use crate::handler::Handler;
use crate::http::body::{RequestBody, ResponseBody, next_piece};
use crate::listen::socket::drain;
use crate::thread::NetThread;

/// The server reads each WebSocket message of a client in pieces of at most this many bytes.
pub(super) const PIECE_BYTES_MAX: usize = 4096;
/// The maximum number of pieces that wait for the call to read them.
const QUEUE_MAX: usize = 4;
/// How long a client may take to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// An accepted upgrade request: the path, the headers and the client's address. [`run`] needs them to start the call.
pub(crate) struct Upgrade {
    path: String,
    headers: HeaderMap,
    caller: Caller,
}

/// Whether these request headers ask for an upgrade to a WebSocket.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    has_token(headers, header::CONNECTION, "upgrade") && has_token(headers, header::UPGRADE, "websocket")
}

fn has_token(headers: &HeaderMap, name: header::HeaderName, wanted: &str) -> bool {
    let values = headers.get_all(name);
    let mut values = values.iter().filter_map(|value| value.to_str().ok());
    values.any(|value| value.split(',').any(|token| token.trim().eq_ignore_ascii_case(wanted)))
}

/// Answers an upgrade request. `path` is the requested path of the gateway, and `caller` describes the client. If the
/// request is valid, stores an [`Upgrade`] in `slot` and returns `101 Switching Protocols`. The HTTP/1 connection later
/// takes the `Upgrade` from `slot`. An invalid request gets an error response.
pub(crate) fn accept(
    head: &request::Parts,
    path: String,
    caller: Caller,
    slot: &Cell<Option<Upgrade>>,
) -> Response<ResponseBody> {
    let key = head.headers.get(header::SEC_WEBSOCKET_KEY).filter(|key| !key.is_empty());
    // After a broken body, the HTTP library gives up the socket although the response may be unsent.
    let has_body = head.headers.contains_key(header::TRANSFER_ENCODING)
        || head.headers.get(header::CONTENT_LENGTH).is_some_and(|length| length != "0");
    let refusal = match key {
        _ if head.method != Method::GET => StatusCode::METHOD_NOT_ALLOWED,
        _ if has_body => StatusCode::BAD_REQUEST,
        Some(_) if !has_token(&head.headers, header::SEC_WEBSOCKET_VERSION, "13") => StatusCode::BAD_REQUEST,
        None => StatusCode::BAD_REQUEST,
        Some(key) => {
            slot.set(Some(Upgrade { path, headers: forwarded(&head.headers), caller }));
            return switching(key, &head.headers);
        }
    };
    let text = format!("{}\n", refusal.canonical_reason().unwrap_or_default());
    let mut response = Response::new(ResponseBody::Whole(text.into()));
    *response.status_mut() = refusal;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    response
}

fn switching(key: &HeaderValue, asked: &HeaderMap) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Whole(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    // Base64 is always valid in a header.
    if let Ok(accept) = HeaderValue::from_str(&derive_accept_key(key.as_bytes())) {
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    }
    if asked.get(header::SEC_WEBSOCKET_PROTOCOL).is_some_and(|value| value.as_bytes().starts_with(b"Bearer")) {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// The headers for the gateway request that comes over a WebSocket.
fn forwarded(asked: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for name in [header::ORIGIN, header::REFERER] {
        if let Some(value) = asked.get(&name) {
            headers.insert(name, value.clone());
        }
    }
    let protocol = asked.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    let bearer = protocol.and_then(|value| value.split_once("Bearer,")).map(|(_, token)| token.trim());
    let cookies = asked.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    let cookie = cookies.flat_map(|value| value.split(';')).find_map(|pair| pair.trim().strip_prefix("token="));
    // As in etcd, a cookie takes precedence.
    if let Some(token) = cookie.or(bearer)
        && let Ok(value) = HeaderValue::from_str(&format!("Bearer {token}"))
    {
        headers.insert(header::AUTHORIZATION, value);
    }
    headers
}

/// Serves the call that `upgrade` describes. Uses the socket `io` until the call ends or either side closes the
/// WebSocket. `received` holds bytes that were already read from `io`.
pub(crate) async fn run<D: Handler>(
    thread: &Rc<NetThread<D>>,
    upgrade: Upgrade,
    io: impl AsyncRead + AsyncWrite + Unpin + 'static,
    received: Bytes,
) {
    let config = WebSocketConfig::default()
        .max_message_size(Some(PIECE_BYTES_MAX))
        .max_frame_size(Some(PIECE_BYTES_MAX))
        .read_buffer_size(PIECE_BYTES_MAX);
    let socket =
        WebSocketStream::from_raw_socket(MessageSplitter::new(io, &received), Role::Server, Some(config)).await;
    let (mut out, mut messages) = socket.split();
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let has_request = Cell::new(false);
    let write = async {
        let body = stream::unfold(receiver, |mut receiver| async move {
            receiver.recv().await.map(|message: Bytes| (Ok::<_, Error>(message), receiver))
        });
        let Upgrade { path, headers, caller } = upgrade;
        let request = GatewayRequest {
            method: &Method::POST,
            path: &path,
            headers: &headers,
            caller,
            is_duplex: true,
            has_whole_lines: false,
        };
        let response = super::serve(thread, request, RequestBody::new(body, None)).await;
        // This fails if the client has disconnected.
        let _ = send_lines(&mut out, response.into_body()).await;
    };
    let mut stopping = thread.stopping.clone();
    let stop_idle = async {
        let _ = stopping.wait_for(|stop| *stop).await;
        // A call in progress ends by itself.
        if has_request.get() {
            std::future::pending::<()>().await;
        }
    };
    let code = tokio::select! {
        // The order matters: when the member stops or the client closes, the call ends at the same moment.
        biased;
        () = stop_idle => CloseCode::Away,
        code = receive(&mut messages, sender, &has_request) => code,
        // Another thread may have announced the stop after `stop_idle` was polled.
        () = write => if *thread.stopping.borrow() && !has_request.get() { CloseCode::Away } else { CloseCode::Normal },
    };
    // This cannot fail, because both halves belong to one socket.
    if let Ok(mut socket) = out.reunite(messages) {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close(&mut socket, code)).await;
    }
}

/// Closes a WebSocket as both ends should (RFC 6455, 7.1): each sends a close frame, then the server closes the
/// connection.
async fn close(
    socket: &mut WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    code: CloseCode,
) -> Result<(), SocketError> {
    // This fails if the client closes first. Then the second call answers its close frame.
    if socket.close(Some(CloseFrame { code, reason: Utf8Bytes::default() })).await.is_err() {
        SinkExt::<Message>::close(socket).await?;
    }
    // The library leaves its last frame in the buffer.
    socket.get_mut().flush().await?;
    while let Some(Ok(_)) = socket.next().await {}
    socket.get_mut().shutdown().await?;
    Ok(drain(socket.get_mut()).await?)
}

/// Passes on what the client sends, until it closes the socket, disconnects or violates the protocol. Returns the code
/// for the server's close frame.
async fn receive(
    messages: &mut (impl Stream<Item = Result<Message, SocketError>> + Unpin),
    sender: mpsc::Sender<Bytes>,
    has_request: &Cell<bool>,
) -> CloseCode {
    while let Some(message) = messages.next().await {
        match message {
            Ok(Message::Binary(piece)) => {
                has_request.set(true);
                // This fails if the call reads no more requests. The rest of the response is still sent.
                let _ = sender.send(piece).await;
            }
            Ok(Message::Close(_)) => break,
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "a WebSocket ended");
                return CloseCode::Protocol;
            }
        }
    }
    CloseCode::Normal
}

async fn send_lines(
    out: &mut (impl SinkExt<Message, Error = SocketError> + Unpin),
    body: ResponseBody,
) -> Result<(), SocketError> {
    let (text, rest, read_timeout) = match body {
        // The response holds memory that other calls need, so the client must keep reading.
        ResponseBody::Whole(text) => (text, None, limits::ANSWER_CHECK_INTERVAL),
        ResponseBody::Stream { text, rest } => (text, Some(rest), Duration::MAX),
    };
    let (is_whole, mut kind) = (rest.is_none(), Data::Text);
    let mut texts = stream::iter([Ok(text)]).chain(stream::iter(rest).flatten());
    while let Some(text) = texts.next().await {
        let mut text = text.map_err(|_| SocketError::Io(ErrorKind::UnexpectedEof.into()))?;
        let ends_line = text.ends_with(b"\n");
        text.truncate(text.len() - usize::from(ends_line));
        // A large message is sent as several frames, because the library keeps a buffer as large as the largest frame.
        while let Some(piece) = next_piece(&mut text, limits::ANSWER_PROGRESS_BYTES) {
            let is_final = text.is_empty() && (ends_line || is_whole);
            let frame = Frame::message(piece, OpCode::Data(kind), is_final);
            let sent = tokio::time::timeout(read_timeout, out.send(Message::Frame(frame))).await;
            sent.map_err(|_| SocketError::Io(ErrorKind::TimedOut.into()))??;
            kind = if is_final { Data::Text } else { Data::Continue };
        }
    }
    if kind == Data::Continue {
        out.send(Message::Frame(Frame::message(Bytes::new(), OpCode::Data(kind), true))).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pairs =
            pairs.iter().map(|(name, value)| (header::HeaderName::from_static(name), HeaderValue::from_static(value)));
        pairs.collect()
    }

    #[test]
    fn tokens_come_as_a_sub_protocol_or_a_cookie() {
        for (given, wanted) in [
            (&[][..], None),
            (&[("sec-websocket-protocol", "Bearer, abc")], Some("Bearer abc")),
            (&[("sec-websocket-protocol", "Bearer,abc")], Some("Bearer abc")),
            (&[("sec-websocket-protocol", "chat")], None),
            (&[("cookie", "a=b; token=xyz")], Some("Bearer xyz")),
            (&[("cookie", "token=xyz"), ("sec-websocket-protocol", "Bearer, abc")], Some("Bearer xyz")),
            (&[("authorization", "abc")], None),
        ] {
            let forwarded = forwarded(&headers(given));
            let authorization = forwarded.get(header::AUTHORIZATION).map(|value| value.to_str().expect("text"));
            assert_eq!(authorization, wanted, "{given:?}");
        }
    }

    #[test]
    fn an_upgrade_needs_both_headers() {
        assert!(is_wanted(&headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "WebSocket")])));
        assert!(!is_wanted(&headers(&[("connection", "keep-alive"), ("upgrade", "websocket")])));
        assert!(!is_wanted(&headers(&[("connection", "upgrade"), ("upgrade", "h2c")])));
    }
}
