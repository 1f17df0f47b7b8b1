//! Serves HTTP/2 requests other than gRPC: health checks, metrics, the JSON gateway and the web console. The HTTP/2
//! connection calls [`begin`] for each stream that carries such a request. This file converts the stream to a `Request`
//! of the `http` crate and passes that to the module `routes`. When `routes` has answered, this file sends the response
//! as fast as flow control allows.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::SystemTime;

use ::http::header::{self, HeaderName, HeaderValue};
use ::http::{Method, Request, Response, Uri};
use bytes::Bytes;
use daymark_core::limits;
use daymark_core::response::ResponseMemory;
use futures_util::stream;
use tokio::time::timeout;

use super::body::{OfWrite, RequestBody, ResponseBody};
use super::routes;
use crate::handler::Handler;
use crate::http2::{Body, Head, Reason, RecvStream, SendStream, put_field};
use crate::listen::client::ClientConnection;
use crate::thread::NetThread;

/// Spawns a task that serves the request with the headers `head` and this `body`. Resets the stream instead if the
/// headers are malformed.
pub(crate) fn begin<D: Handler>(thread: &Rc<NetThread<D>>, client: &Rc<ClientConnection>, head: &Head, body: Body<'_>) {
    let (body, mut send) = body.open(true);
    match request(head) {
        Some(request) => {
            let (thread, client) = (thread.clone(), client.clone());
            tokio::task::spawn_local(serve(thread, client, request.map(|()| body), send));
        }
        None => send.reset(Reason::PROTOCOL_ERROR),
    }
}

/// Converts the head of a request. Returns `None` if a part of it is malformed.
fn request(head: &Head) -> Option<Request<()>> {
    let mut uri = Uri::builder().path_and_query(head.path());
    if !head.authority().is_empty() {
        uri = uri.authority(head.authority()).scheme(head.scheme());
    }
    let mut request = Request::builder().version(::http::Version::HTTP_2).method(head.method()).uri(uri.build().ok()?);
    let headers = request.headers_mut()?;
    for (name, value) in head.fields() {
        headers.append(HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value).ok()?);
    }
    request.body(()).ok()
}

async fn serve<D: Handler>(
    thread: Rc<NetThread<D>>,
    client: Rc<ClientConnection>,
    request: Request<RecvStream>,
    mut send: SendStream,
) {
    let wants_body = request.method() != Method::HEAD;
    let expected = request.headers().get(header::EXPECT);
    let is_expected = expected.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    // The client waits for `100 Continue` before it sends the body.
    let waits = Rc::new(Cell::new(is_expected));
    let reader_waits = waits.clone();
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    let request = request.map(|mut body| {
        let window = body.window();
        let pieces = stream::poll_fn(move |cx| {
            if reader_waits.take() {
                body.send_continue();
            }
            body.poll_data(cx)
        });
        RequestBody { window: Some(window), ..RequestBody::new(pieces, length) }
    });
    let mut response = pin!(routes::respond(&thread, &client, None, request));
    let response = poll_fn(|cx| match response.as_mut().poll(cx) {
        Poll::Ready(response) => Poll::Ready(Some(response)),
        Poll::Pending if send.poll_cancelled(cx) => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    });
    let Some(response) = response.await else { return };
    waits.set(false);
    if send_response(&mut send, response, wants_body, &client.responses).await.is_some() {
        send.drain().await;
    }
}

/// Sends a response. Returns `None` if the client has cancelled the request, or has to give way.
async fn send_response(
    stream: &mut SendStream,
    response: Response<ResponseBody>,
    wants_body: bool,
    memory: &ResponseMemory,
) -> Option<()> {
    let (mut head, mut body) = response.into_parts();
    let gives_way_to = head.extensions.get::<OfWrite>().is_none().then_some(memory);
    // HTTP/2 does not allow these headers.
    for name in [header::CONNECTION, header::TRANSFER_ENCODING] {
        head.headers.remove(name);
    }
    if let Ok(date) = HeaderValue::from_str(&httpdate::fmt_http_date(SystemTime::now())) {
        head.headers.insert(header::DATE, date);
    }
    let length = body.length();
    if let Some(length) = length {
        head.headers.insert(header::CONTENT_LENGTH, length.into());
    }
    // The response to HEAD has the length of the body, but no body. Over HTTP/1, `hyper` does the same.
    let is_empty = !wants_body || length == Some(0);
    let mut fields = Vec::new();
    put_field(&mut fields, ":status", head.status.as_str().as_bytes());
    head.headers.iter().for_each(|(name, value)| put_field(&mut fields, name.as_str(), value.as_bytes()));
    stream.send_head(&fields, is_empty);
    if is_empty {
        return Some(());
    }
    loop {
        let piece = poll_fn(|cx| match body.poll_piece(cx) {
            Poll::Pending if stream.poll_cancelled(cx) => Poll::Ready(None),
            other => other.map(Some),
        });
        let Some(piece) = piece.await?.ok()? else { break };
        // Sends no faster than the client reads.
        wait_for_room(stream, gives_way_to).await?;
        stream.send_data(piece, false);
    }
    stream.send_data(Bytes::new(), true);
    // The body counts as memory until all of it is sent.
    wait_for_room(stream, gives_way_to).await;
    Some(())
}

/// Returns `None` if the stream has ended. It is reset if its client reads nothing while `gives_way_to` is tight.
async fn wait_for_room(stream: &mut SendStream, gives_way_to: Option<&ResponseMemory>) -> Option<usize> {
    loop {
        match timeout(limits::ANSWER_CHECK_INTERVAL, poll_fn(|cx| stream.poll_room(cx))).await {
            Ok(room) => return room,
            Err(_) if gives_way_to.is_some_and(ResponseMemory::is_tight) => {
                stream.reset(Reason::INTERNAL_ERROR);
                return None;
            }
            Err(_) => {}
        }
    }
}
