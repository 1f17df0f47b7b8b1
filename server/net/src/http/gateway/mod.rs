//! The JSON gateway: etcd's API as JSON over HTTP, with the paths, field names and errors of etcd's gRPC gateway. The
//! HTTP router passes each request below `/v3/` to [`serve`]. That function converts the JSON body to protobuf, runs a
//! [`Call`] (the same code that executes a gRPC request), and converts the result back to JSON.
//!
//! A unary request is one JSON object (a "document"), and so is its response. A streaming response has one document on
//! each line.
//!
//! Reading order: this file, `routes`, `metadata` (headers), `document` and `reader` (bodies), `parse`, `print` and
//! `long_text` (messages), `websocket` and `pieces`.

mod document;
pub(crate) mod internals;
mod long_text;
mod metadata;
mod parse;
mod pieces;
mod print;
mod reader;
mod routes;
pub(crate) mod websocket;

use std::cell::RefCell;
use std::future::{poll_fn, ready};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::{Duration, Instant};

use ::http::header::{self, HeaderName, HeaderValue};
use ::http::{HeaderMap, Method, Response, StatusCode};
use bytes::Bytes;
use daymark_core::error::{Code, Error};
use daymark_core::request::{Caller, MessageParts, NextMessage};
use daymark_core::response::{Piece, ResponseMemory};
use daymark_core::rpc::RpcKind;
use futures_util::{StreamExt, stream};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tokio::task::JoinHandle;

use super::body::{OfWrite, RequestBody, ResponseBody, TextStream};
use crate::grpc::call::{Call, StreamingCall};
use crate::grpc::framing::PREFIX_BYTES;
use crate::grpc::schema;
use crate::grpc::status::Status;
use crate::handler::Handler;
use crate::thread::NetThread;
pub(crate) use metadata::Metadata;
use print::Message;
use reader::Reader;
pub(crate) use routes::{PREFIX, find, waits};

/// Larger documents and messages are converted on Tokio's blocking pool, so that they do not delay other connections.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// A larger message of a stream is printed while it is sent.
const LINE_BYTES_MAX: usize = 32 << 10;
/// The text of an event with two values of the default maximum size.
const EVENT_TEXT_BYTES_MAX: usize = 5 << 20;
const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// etcd's gateway is a gRPC client and returns the content type of its call in this header.
const GRPC_CONTENT_TYPE: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-metadata-content-type"), HeaderValue::from_static("application/grpc"));
const FORM: &str = "application/x-www-form-urlencoded";

/// An HTTP request to the gateway, without its body.
pub(crate) struct GatewayRequest<'a> {
    pub method: &'a Method,
    /// The percent-decoded path, which begins with [`PREFIX`].
    pub path: &'a str,
    pub headers: &'a HeaderMap,
    /// What the connection knows about the caller. [`serve`] adds the auth token and the other metadata from `headers`.
    pub caller: Caller,
    /// Whether the request body stays open until the response has ended, as on a WebSocket. If so, a call with one
    /// request message begins without waiting for the end of the body.
    pub is_duplex: bool,
    /// Whether each line of a stream should be one HTTP/1 chunk, as in etcd. Clients such as etcd3gw parse each chunk.
    pub has_whole_lines: bool,
}

/// Serves one request and returns the HTTP response. `thread` is the state of the thread that serves the connection.
/// Errors become responses, too. For a streaming method, this function returns as soon as the first response message is
/// ready. The response body then yields that message and all later ones.
pub(crate) async fn serve<D: Handler>(
    thread: &Rc<NetThread<D>>,
    request: GatewayRequest<'_>,
    body: RequestBody,
) -> Response<ResponseBody> {
    let Some(rpc) = routes::find(request.path) else {
        return failure(&Status::new(Code::NotFound, "Not Found"));
    };
    let (is_post, body) = match overriding_method(&request) {
        // As in etcd, the body has been read as a form, so the call gets an empty one.
        Some(method) => (method.eq_ignore_ascii_case("POST"), RequestBody::new(stream::empty(), None)),
        None => (request.method == Method::POST, body),
    };
    if !is_post {
        return failure(&Status::new(Code::Unimplemented, "Method Not Allowed"));
    }
    let metadata = match Metadata::read(request.headers, request.caller) {
        Ok(metadata) => metadata,
        Err(status) => return failure(&status),
    };
    // Every method is described, as a test of the schema checks.
    let Some(method) = schema::method(rpc) else {
        return failure(&Error::UnknownMethod(format!("/{}/{}", rpc.service(), rpc.method())).into());
    };
    let response = method.output();
    let (bytes_max, all) = (thread.options.transport.message_bytes_max, thread.partial_requests.clone());
    let reader = Reader::new(body, method.input(), bytes_max, all, !request.is_duplex);
    let open = || {
        let (headers, Metadata { caller, timeout }) = (request.headers, metadata);
        let header = |name: &str| headers.get(name).or_else(|| headers.get(format!("grpc-metadata-{name}")));
        let tracer = thread.options.tracer.as_ref();
        let trace = tracer.and_then(|tracer| tracer.sample(|name| header(name).map(HeaderValue::as_bytes)));
        Call::open(thread, rpc, Rc::new(caller), timeout, Instant::now(), trace)
    };
    match rpc.kind() {
        RpcKind::Unary => unary(open, reader, response).await,
        RpcKind::ServerStream => match reader.only().await {
            Ok(received) => {
                let messages = stream::once(ready(Ok(received.message))).boxed_local();
                begin(open().stream(messages), response, request.has_whole_lines).await
            }
            Err(status) => failure(&status),
        },
        RpcKind::BidiStream => {
            let messages = reader.messages().boxed_local();
            begin(open().stream(messages), response, request.has_whole_lines).await
        }
    }
}

/// The HTTP method that replaces POST, if the request is a form and names one in a header.
fn overriding_method<'a>(request: &GatewayRequest<'a>) -> Option<&'a str> {
    let is_form = request.headers.get(header::CONTENT_TYPE).is_some_and(|value| value == FORM);
    let method = request.headers.get("x-http-method-override")?.to_str().ok()?;
    (is_form && request.method == Method::POST && !method.is_empty()).then_some(method)
}

async fn unary<D: Handler>(
    open: impl FnOnce() -> Call<D>,
    reader: Reader,
    response: MessageDescriptor,
) -> Response<ResponseBody> {
    let received = match reader.only().await {
        Ok(received) => received,
        Err(status) => return failure(&status),
    };
    let mut call = open();
    // The connection drops this call when the client disconnects.
    let framed = match call.unary(ready(Ok(received))).await {
        Ok(framed) => framed,
        Err(status) => return failure(&status),
    };
    match printed(&mut call, response, framed).await {
        Ok(body) => {
            let (name, value) = GRPC_CONTENT_TYPE;
            let mut answer = answer(StatusCode::OK, body);
            answer.headers_mut().insert(name, value);
            if !call.only_reads() {
                answer.extensions_mut().insert(OfWrite);
            }
            answer
        }
        Err(status) => failure(&status),
    }
}

/// Converts the response of a unary call to JSON. `framed` is the result of [`Call::unary`].
async fn printed<D: Handler>(
    call: &mut Call<D>,
    descriptor: MessageDescriptor,
    framed: Bytes,
) -> Result<ResponseBody, Status> {
    let message = call.join_rest(framed, INLINE_BYTES_MAX).await?.slice(PREFIX_BYTES..);
    if let Some(window) = call.rest.take() {
        let buffers = call.caller().responses().count(long_text::BUFFERED_BYTES);
        let rest = long_text::print(descriptor, window, ["", ""]).inspect(move |_| {
            let _held = &buffers;
        });
        return Ok(ResponseBody::Stream { text: Bytes::new(), rest: rest.boxed_local() });
    }
    // An estimate: most of a large answer is base64, which takes 4/3 of the bytes, and field names add some more.
    let (is_large, text_bytes) = (message.len() > INLINE_BYTES_MAX, message.len() * 3 / 2);
    let reservation = call.caller().responses().count(text_bytes);
    let print = move || {
        let mut text = Vec::with_capacity(text_bytes);
        print(&mut text, &Message { descriptor: &descriptor, bytes: &message });
        reservation.attach(text)
    };
    Ok(ResponseBody::Whole(match is_large {
        // This fails only when the runtime ends.
        true => daymark_core::threads::spawn_blocking(print).await.map_err(|_| Error::Stopped)?,
        false => print(),
    }))
}

/// Waits for the first message of a stream, which decides the HTTP status, and passes on the others.
async fn begin<D: Handler>(
    call: Result<StreamingCall<D>, Status>,
    response: MessageDescriptor,
    has_whole_lines: bool,
) -> Response<ResponseBody> {
    let lines = match call {
        Ok(call) => Lines::new(call, response, has_whole_lines),
        Err(status) => return stream_failure(&status),
    };
    let first = match lines.next().await {
        Ok(line) => line,
        Err(status) if status == Status::OK => return Response::new(ResponseBody::Whole(Bytes::new())),
        Err(status) => return stream_failure(&status),
    };
    let lines = stream::unfold(Some(lines), |lines| async {
        let lines = lines?;
        match lines.next().await {
            Ok(line) => Some((line, Some(lines))),
            Err(status) => (status != Status::OK).then(|| (once(error_line(&status)), None)),
        }
    });
    let rest = first.chain(lines.flatten()).boxed_local();
    let mut answer = Response::new(ResponseBody::Stream { text: Bytes::new(), rest });
    let (name, value) = GRPC_CONTENT_TYPE;
    answer.headers_mut().insert(header::CONTENT_TYPE, JSON);
    answer.headers_mut().insert(name, value);
    // Otherwise nginx delays the end of each line until more data arrives.
    answer.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    answer
}

/// The messages of a stream as JSON, one a line. The next line is created only when the client reads. The service runs
/// on a task of its own, so that it notices when the client stops reading.
struct Lines<D: Handler> {
    /// `None` once the call has ended. The task has a second reference.
    call: Rc<RefCell<Option<StreamingCall<D>>>>,
    task: JoinHandle<()>,
    response: MessageDescriptor,
    are_whole: bool,
}

impl<D: Handler> Lines<D> {
    fn new(call: StreamingCall<D>, response: MessageDescriptor, are_whole: bool) -> Self {
        let call = Rc::new(RefCell::new(Some(call)));
        let shared = call.clone();
        let service = poll_fn(move |cx| {
            let given_up = shared.borrow_mut().take_if(|call| {
                call.poll_service(cx);
                call.is_given_up()
            });
            if given_up.is_some() { Poll::Ready(()) } else { Poll::Pending }
        });
        Self { call, task: tokio::task::spawn_local(service), response, are_whole }
    }

    /// The next line, or how the stream has ended.
    async fn next(&self) -> Result<TextStream, Status> {
        poll_fn(|cx| self.poll_line(cx)).await
    }

    fn poll_line(&self, cx: &mut task::Context<'_>) -> Poll<Result<TextStream, Status>> {
        let mut slot = self.call.borrow_mut();
        let Some(call) = &mut *slot else { return Poll::Ready(Err(Error::Canceled.into())) };
        let message = call.take(cx);
        let long = |message| {
            let (window, memory) = (call.open(message), call.response_memory().clone());
            let text_bytes = window.bytes_left() / 2 * 3;
            let mut line = long_text::print(self.response.clone(), window, ["{\"result\":", "}\n"]);
            if self.are_whole && text_bytes <= memory.call_bytes_max() {
                line = stream::once(joined(line, text_bytes, memory)).boxed_local();
            }
            Poll::Ready(Ok(line))
        };
        match message {
            NextMessage::Message(parts) if parts.iter().map(Bytes::len).sum::<usize>() <= LINE_BYTES_MAX => {
                Poll::Ready(Ok(once(result_line(&self.response, &parts))))
            }
            NextMessage::Message(parts) => long(parts.into_iter().map(Piece::Ready).collect()),
            NextMessage::Long(message) => long(message),
            NextMessage::End(end) => Poll::Ready(Err(slot.take().map_or(Status::OK, |call| call.end(end)))),
            NextMessage::Pending => Poll::Pending,
        }
    }
}

impl<D: Handler> Drop for Lines<D> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn once(line: Bytes) -> TextStream {
    stream::iter([Ok(line)]).boxed_local()
}

/// Joins the `pieces` of a line of about `bytes`. Some clients take each chunk for a line, so it rather waits than is split.
/// Meanwhile, memory counts as tight, which disconnects the clients that hold it without reading.
async fn joined(mut pieces: TextStream, bytes: usize, memory: Arc<ResponseMemory>) -> Result<Bytes, Error> {
    // One event, or a chunk of a range, does not wait for other clients.
    let reservation = match bytes <= EVENT_TEXT_BYTES_MAX && memory.is_below_limits(bytes) {
        true => memory.count(bytes),
        false => memory.reserve(bytes, Duration::MAX, || 0).await?,
    };
    let mut line = Vec::with_capacity(bytes);
    while let Some(piece) = pieces.next().await {
        line.extend_from_slice(&piece?);
        daymark_core::threads::yield_turn().await;
    }
    Ok(reservation.attach(line))
}

fn result_line(descriptor: &MessageDescriptor, parts: &MessageParts) -> Bytes {
    let message = match &parts[..] {
        [part] => part.clone(),
        parts => Bytes::from(parts.concat()),
    };
    let mut line = Vec::with_capacity(message.len() * 3 / 2 + 16);
    line.extend_from_slice(b"{\"result\":");
    print(&mut line, &Message { descriptor, bytes: &message });
    line.extend_from_slice(b"}\n");
    line.into()
}

fn print(out: &mut Vec<u8>, message: &Message<'_>) {
    // Writing to memory does not fail.
    let _ = serde_json::to_writer(out, message);
}

fn error_line(status: &Status) -> Bytes {
    format!("{}\n", json!({ "error": json_status(status) })).into()
}

fn json_status(status: &Status) -> serde_json::Value {
    match &*status.text {
        "" => json!({ "code": status.code }),
        text => json!({ "code": status.code, "message": text }),
    }
}

/// Returns the response to a failed call: the gRPC code and message as JSON, with the matching HTTP status.
pub(crate) fn failure(status: &Status) -> Response<ResponseBody> {
    let text = json_status(status).to_string();
    let mut answer = answer(http_status(status.code), ResponseBody::Whole(text.into()));
    if status.code == Code::Unauthenticated as u8
        && let Ok(challenge) = HeaderValue::from_bytes(status.text.as_bytes())
    {
        answer.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    answer
}

/// The response to a streaming call that failed before its first message.
fn stream_failure(status: &Status) -> Response<ResponseBody> {
    answer(http_status(status.code), ResponseBody::Whole(error_line(status)))
}

fn answer(status: StatusCode, body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

/// The HTTP status of a gRPC code, as in grpc-gateway.
fn http_status(code: u8) -> StatusCode {
    let status = match code {
        0 => 200,
        1 => 499,
        3 | 9 | 11 => 400,
        4 => 504,
        5 => 404,
        6 | 10 => 409,
        7 => 403,
        8 => 429,
        12 => 501,
        14 => 503,
        16 => 401,
        _ => 500,
    };
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
