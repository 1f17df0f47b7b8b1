//! Serves a client connection that speaks HTTP/1: health checks, metrics, the JSON gateway and the web console. The
//! library `hyper` implements the protocol, and the module `routes` answers each request. This file adds the upgrade to
//! a WebSocket and the orderly close of the connection. It also disconnects clients that stay idle or stop reading.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ::http::header::CONNECTION;
use ::http::{HeaderValue, Request};
use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::response::ResponseMemory;
use futures_util::{FutureExt, StreamExt};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::server::conn::http1::{Builder, Connection};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep, timeout};

use super::body::{self, ResponseBody};
use super::gateway::websocket::{self, Upgrade};
use super::routes;
use crate::handler::Handler;
use crate::listen::FIRST_REQUEST_TIMEOUT;
use crate::listen::client::ClientConnection;
use crate::listen::socket::{Socket, drain};
use crate::thread::NetThread;

/// How long a connection may wait until the head of its next request is complete. Clients and proxies keep idle
/// connections for up to an hour. If the server closed one earlier, it could lose a request that is on its way.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// The maximum size of the request line and headers together.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long a client may take to read the end of its last response.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Short pieces of a response share a write until they have this size.
const GATHER_BYTES: usize = 8 << 10;

/// A client that leaves so much of one line unread for so long is disconnected if others wait for that memory.
const LONG_LINE_BYTES: usize = 256 << 10;
const LONG_LINE_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that an HTTP/1 connection shares with the module `routes`. Each connection has one `Http1Exchange` and
/// passes it to `routes` with every request. The code that answers the request sets the fields, and the connection
/// reads them.
#[derive(Default)]
pub(crate) struct Http1Exchange {
    /// Set if the connection becomes a WebSocket after the current response.
    pub upgrade: Cell<Option<Upgrade>>,
    /// Whether the current call may run indefinitely, like a watch or a call that waits for a lock. Such a call is
    /// cancelled when the client closes its sending side of the socket.
    pub waits: Cell<bool>,
    /// Whether the client has closed that side.
    pub may_have_gone: Rc<Cell<bool>>,
}

/// Serves one connection until it closes or the member stops. `received` holds the bytes
/// that were already read from `socket` to detect the protocol.
pub(crate) async fn serve<D: Handler>(
    thread: Rc<NetThread<D>>,
    socket: Socket,
    received: Bytes,
    client: Rc<ClientConnection>,
) {
    let (socket, hang_up) =
        (Http1Socket::new(socket, received, thread.options.answers.clone()), client.routes.hang_up.clone());
    let (has_request, exchange) = (Rc::new(Cell::new(false)), Rc::<Http1Exchange>::default());
    let service = {
        let (thread, exchange, has_request) = (thread.clone(), exchange.clone(), has_request.clone());
        let socket = socket.clone();
        hyper::service::service_fn(move |request: Request<Incoming>| {
            let (head, body) = request.into_parts();
            let (pieces, has_body_ended) = body::pieces(body);
            let request = Request::from_parts(head, pieces);
            has_request.set(true);
            let (thread, client, exchange, socket) = (thread.clone(), client.clone(), exchange.clone(), socket.clone());
            let response = async move {
                let mut response = routes::respond(&thread, &client, Some(&exchange), request).await;
                socket.0.borrow_mut().is_of_write = response.extensions().get::<body::OfWrite>().is_some();
                // If the body ends after its response, the library goes on to the next request while that response may
                // be unsent, and would write its refusal of a malformed one into the middle of it.
                if !has_body_ended.get() {
                    response.headers_mut().entry(CONNECTION).or_insert(HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response.map(|body| Http1Body { body, socket }))
            };
            response.boxed_local()
        })
    };
    let mut connection = Builder::new()
        .timer(TokioTimer::new())
        // This timeout begins at the end of the previous request, so it also limits the time between requests.
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // Otherwise the library copies each line of a stream into a buffer that never shrinks. A line may have
        // megabytes.
        .writev(true)
        // A client may close its side after its request, as `nc -N` does, and wait for the response.
        .half_close(true)
        .serve_connection(TokioIo::new(socket.clone()), service);
    // Returns `None` if the client has closed its side. The library does not close the socket, which may become a
    // WebSocket.
    let drive = |connection: &mut Connection<_, _>, cx: &mut Context<'_>| {
        let ended = connection.poll_without_shutdown(cx);
        if ended.is_pending() && (exchange.may_have_gone.get() || socket.poll_closed(cx)) {
            exchange.may_have_gone.set(true);
            // Some responses may take days. As in etcd, such a request ends when its client closes its side.
            if exchange.waits.get() {
                return Poll::Ready(None);
            }
        }
        ended.map(Some)
    };
    let sends_nothing = async {
        tokio::time::sleep(FIRST_REQUEST_TIMEOUT).await;
        if has_request.get() {
            std::future::pending::<()>().await;
        }
    };
    let (mut stopping, mut is_hung_up) = (thread.stopping.clone(), false);
    let ended = tokio::select! {
        ended = poll_fn(|cx| drive(&mut connection, cx)) => Some(ended),
        () = sends_nothing => return,
        _ = stopping.wait_for(|stop| *stop) => None,
        () = hang_up.wait() => {
            is_hung_up = true;
            None
        }
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            Pin::new(&mut connection).graceful_shutdown();
            poll_fn(|cx| drive(&mut connection, cx)).await
        }
    };
    match ended {
        None => return,
        Some(Err(error)) => {
            tracing::debug!(%error, "HTTP/1 connection ended");
            // The library has answered a malformed request. After any other error, nobody reads a response.
            if !error.is_parse() {
                return;
            }
        }
        Some(Ok(())) => {}
    }
    if let Some(upgrade) = exchange.upgrade.take() {
        return websocket::run(&thread, upgrade, socket, connection.into_parts().read_buf).await;
    }
    let sent = timeout(LAST_RESPONSE_TIMEOUT, &mut connection).await;
    // A hang-up has to free the connection's place at once, and the client may never close its side.
    if matches!(sent, Ok(Ok(()))) && !is_hung_up {
        // The rest of a refused request may still arrive. Draining fails if the client closes the connection first.
        let _ = drain(&mut socket.clone()).await;
    }
}

/// The body as `hyper` sends it. Each item of a stream becomes one HTTP chunk.
///
/// The next piece is made only when the socket has taken the last. Otherwise `hyper` would hold [`HEAD_BYTES_MAX`] and a
/// piece for each slow client, and TLS as much again. That memory cannot be taken back.
struct Http1Body {
    body: ResponseBody,
    socket: Http1Socket,
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        if self.socket.0.borrow().unflushed_bytes >= GATHER_BYTES {
            // The library now flushes the socket, which wakes this task.
            return Poll::Pending;
        }
        let data = match &mut self.body {
            ResponseBody::Stream { text, rest } if text.is_empty() => ready!(rest.poll_next_unpin(cx)),
            ResponseBody::Stream { text, .. } => Some(Ok(std::mem::take(text))),
            body => ready!(body.poll_piece(cx)).transpose(),
        };
        if let Some(Ok(piece)) = &data {
            self.socket.0.borrow_mut().unflushed_bytes += piece.len();
        }
        Poll::Ready(data.map(|data| data.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.length() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.length().map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// The socket that `hyper` reads and writes. Meanwhile, this file checks whether the client has closed its side or
/// stopped reading.
#[derive(Clone)]
struct Http1Socket(Rc<RefCell<SocketState>>);

struct SocketState {
    socket: Socket,
    /// Bytes that were read from the socket before `hyper` asked for them.
    received: Bytes,
    /// While this is tight, a response must be read, unless it `is_of_write`.
    memory: Arc<ResponseMemory>,
    is_of_write: bool,
    /// The timer that runs while the client reads nothing.
    unread: Option<Pin<Box<Sleep>>>,
    unread_timeout: Duration,
    /// Whether the last write was of a long line, and for how long the client has read nothing.
    has_long_line: bool,
    unread_for: Duration,
    /// The bytes that were written since the connection last let others run.
    turn_bytes: usize,
    /// What `hyper` has taken from an [`Http1Body`] since it last flushed the socket.
    unflushed_bytes: usize,
}

impl Http1Socket {
    fn new(socket: Socket, received: Bytes, memory: Arc<ResponseMemory>) -> Self {
        let unread_timeout = limits::ANSWER_CHECK_INTERVAL;
        Self(Rc::new(RefCell::new(SocketState {
            socket,
            received,
            memory,
            is_of_write: false,
            unread: None,
            unread_timeout,
            has_long_line: false,
            unread_for: Duration::ZERO,
            turn_bytes: 0,
            unflushed_bytes: 0,
        })))
    }

    /// Whether the client has closed its side. To find out, this reads at most 1 KiB ahead.
    fn poll_closed(&self, cx: &mut Context<'_>) -> bool {
        let mut state = self.0.borrow_mut();
        if !state.received.is_empty() {
            return false;
        }
        let mut bytes = [0; 1024];
        let mut read = ReadBuf::new(&mut bytes);
        match Pin::new(&mut state.socket).poll_read(cx, &mut read) {
            Poll::Ready(Ok(())) if !read.filled().is_empty() => {
                state.received = Bytes::copy_from_slice(read.filled());
                // The library may wait for these bytes.
                cx.waker().wake_by_ref();
                false
            }
            Poll::Ready(_) => true,
            Poll::Pending => false,
        }
    }

    /// As [`Self::poll_write_by`], for data. Lets other connections and Raft run between the pieces of a large response.
    fn poll_write_data(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.0.borrow().turn_bytes >= limits::TURN_WRITE_BYTES_MAX {
            self.0.borrow_mut().turn_bytes = 0;
            ready!(std::pin::pin!(daymark_core::threads::yield_turn()).poll(cx));
        }
        let written = ready!(self.poll_write_by(cx, write))?;
        self.0.borrow_mut().turn_bytes += written;
        Poll::Ready(Ok(written))
    }

    /// Calls `write`. Fails if the client has read nothing for too long.
    fn poll_write_by<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Socket>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let state = &mut *self.0.borrow_mut();
        let written = write(Pin::new(&mut state.socket), cx);
        if written.is_ready() {
            (state.unread, state.unread_for) = (None, Duration::ZERO);
            return written;
        }
        loop {
            let interval = state.unread_timeout.min(LONG_LINE_TIMEOUT);
            let timer = state.unread.get_or_insert_with(|| Box::pin(sleep(interval)));
            ready!(timer.as_mut().poll(cx));
            state.unread_for += interval;
            let is_late = state.unread_for >= state.unread_timeout && state.memory.is_tight();
            if !state.is_of_write && (is_late || (state.has_long_line && state.memory.has_waiters())) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            state.unread = None;
        }
    }
}

impl AsyncRead for Http1Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.borrow_mut();
        if state.received.is_empty() {
            return Pin::new(&mut state.socket).poll_read(cx, buffer);
        }
        let length = state.received.len().min(buffer.remaining());
        buffer.put_slice(&state.received.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Http1Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_data(cx, |socket, cx| socket.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.borrow_mut().has_long_line = parts.iter().any(|part| part.len() >= LONG_LINE_BYTES);
        self.poll_write_data(cx, |socket, cx| socket.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.borrow().socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_by(cx, |socket, cx| socket.poll_flush(cx)))?;
        if std::mem::take(&mut self.0.borrow_mut().unflushed_bytes) >= GATHER_BYTES {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_write_by(cx, |socket, cx| socket.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::HANG_TIMEOUT;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_response_is_made_only_as_fast_as_its_client_reads() {
        let (mut client, socket) = tokio::io::duplex(1000);
        let (socket, made) = (Http1Socket::new(Box::new(socket), Bytes::new(), Arc::default()), Rc::new(Cell::new(0)));
        let service = hyper::service::service_fn(|_| {
            let made = made.clone();
            let pieces = futures_util::stream::repeat(Ok(Bytes::from(vec![b'~'; GATHER_BYTES]))).take(100);
            let rest = pieces.inspect(move |_| made.set(made.get() + 1)).boxed_local();
            let body = Http1Body { body: ResponseBody::Stream { text: Bytes::new(), rest }, socket: socket.clone() };
            std::future::ready(Ok::<_, Infallible>(::http::Response::new(body)))
        });
        let read = async {
            client.write_all(b"GET / HTTP/1.1\r\nconnection: close\r\n\r\n").await.expect("written");
            // The paused clock advances only when the connection can do no more.
            sleep(Duration::from_secs(1)).await;
            assert_eq!(made.get(), 1);
            let mut text = String::new();
            timeout(HANG_TIMEOUT, client.read_to_string(&mut text)).await.expect("it goes on").expect("read");
            assert_eq!(text.matches('~').count(), 100 * GATHER_BYTES);
        };
        let (served, ()) = tokio::join!(Builder::new().serve_connection(TokioIo::new(socket.clone()), service), read);
        served.expect("served");
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_long_line_soon_gives_way_to_others() {
        let (memory, line) = (Arc::new(ResponseMemory::new(1)), vec![0; 8 << 20]);
        let (_other, socket) = UnixStream::pair().expect("sockets");
        let (mut socket, _held) = (Http1Socket::new(Box::new(socket), Bytes::new(), memory.clone()), memory.count(1));
        tokio::select! {
            () = async { while socket.write_vectored(&[IoSlice::new(&line)]).await.is_ok() {} } => {}
            _ = memory.reserve(1 << 20, Duration::from_secs(30), || 0) => panic!("it holds on"),
        }
    }

    #[test]
    fn only_the_response_to_a_write_may_stay_unread_while_memory_is_tight() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        runtime.block_on(async {
            for (is_tight, is_of_write) in [(true, false), (false, false), (true, true)] {
                let must_be_read = is_tight && !is_of_write;
                let (_other, socket) = UnixStream::pair().expect("sockets");
                let memory = Arc::new(ResponseMemory::new(1000));
                let _unread = memory.count(if is_tight { 1000 } else { 0 });
                let mut socket = Http1Socket::new(Box::new(socket), Bytes::new(), memory);
                socket.0.borrow_mut().unread_timeout = Duration::from_millis(20);
                socket.0.borrow_mut().is_of_write = is_of_write;
                let large = vec![0; 8 << 20];
                let wait = if must_be_read { HANG_TIMEOUT } else { Duration::from_millis(200) };
                let written = timeout(wait, socket.write_all(&large)).await;
                let failure = written.ok().map(|written| written.expect_err("too large").kind());
                assert_eq!(failure, must_be_read.then_some(io::ErrorKind::TimedOut));
            }
        });
    }
}
