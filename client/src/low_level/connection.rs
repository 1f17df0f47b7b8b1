//! [`Connection`], one HTTP/2 connection to a member, and [`Activity`], which tells a slow response from a missing one.
//!
//! A connection exists only once the server has sent its preface, as in gRPC's own libraries. The operating system
//! accepts TCP connections even for a frozen or stopping process, and a write that was sent there could not be retried
//! elsewhere.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::{
    HeaderMap, Request, Response,
    body::{Body, Frame, Incoming},
    client::conn::http2::{Builder, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    time::Instant,
};
use tonic::Status;

use super::{config::Config, dial::Stream, refusal::Refusal};

/// Bytes that a stream may receive before they are read.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The maximum, because streams that nobody reads must not block the other calls on the connection.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;
/// The value of `SETTINGS_MAX_HEADER_LIST_SIZE` by which a Daymark server recognizes an operator's connection.
const OPERATOR_MARK: u32 = 19_787;
/// A connection that leads to the wrong cluster is kept for this long, so that a busy client does not dial for each call.
const LIFETIME_MIN: Duration = Duration::from_millis(100);

/// An established connection. Dropping it does not end the calls that are in progress.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    requests: SendRequest<tonic::body::Body>,
    opened_at: Instant,
    health: Arc<Health>,
}

#[derive(Debug, Default)]
struct Health {
    /// A response is overdue, and no byte has arrived since.
    is_stalled: AtomicBool,
    /// The server does not have a tenant. A new connection asks the name server or the load balancer again.
    is_misrouted: AtomicBool,
}

impl Connection {
    /// Starts HTTP/2 on `stream`, and waits for the server's preface.
    pub(crate) async fn establish(stream: Stream, config: &Config, is_operator: bool) -> io::Result<Self> {
        let health = Arc::<Health>::default();
        let (preface, received) = oneshot::channel();
        let socket = ObservedSocket { stream, preface: Some(preface), health: health.clone() };
        let mut builder = Builder::new(TokioExecutor::new());
        if is_operator {
            builder.max_header_list_size(OPERATOR_MARK);
        }
        let handshake = builder
            .timer(TokioTimer::new())
            .keep_alive_interval(config.keepalive_interval)
            .keep_alive_timeout(config.keepalive_timeout)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(TokioIo::new(socket));
        let (requests, driver) = handshake.await.map_err(|_| closed())?;
        tokio::spawn(driver);
        received.await.map_err(|_| closed())??;
        Ok(Self { requests, opened_at: Instant::now(), health })
    }

    /// Whether new calls may use the connection.
    pub(crate) fn is_usable(&self) -> bool {
        let is_retired = self.health.is_misrouted.load(Ordering::Relaxed) && self.opened_at.elapsed() > LIFETIME_MIN;
        !is_retired && !self.requests.is_closed()
    }

    /// Whether nothing has arrived since [`Self::mark_stalled`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.health.is_stalled.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_stalled(&self) {
        self.health.is_stalled.store(true, Ordering::Relaxed);
    }

    /// Makes one call. `activity` records each piece of the response.
    pub(crate) async fn send(
        mut self,
        request: Request<tonic::body::Body>,
        activity: Arc<Activity>,
    ) -> hyper::Result<Response<ObservedBody>> {
        let response = self.requests.send_request(request).await?;
        self.health.inspect_status(response.headers());
        Ok(response.map(|body| ObservedBody { body, activity, health: self.health }))
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the server has closed the connection")
}

impl Health {
    fn inspect_status(&self, headers: &HeaderMap) {
        if headers.get("grpc-message").is_some_and(|message| !message.is_empty())
            && let Some(status) = Status::from_header_map(headers)
            && let Some(Refusal::Moved | Refusal::NoSuchTenant) = Refusal::from_message(status.message())
        {
            self.is_misrouted.store(true, Ordering::Relaxed);
        }
    }
}

/// When a piece of a response last arrived.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    last: Mutex<Option<Instant>>,
    /// The activity of the list or watch to which this call belongs.
    parent: Option<Arc<Activity>>,
}

impl Activity {
    pub(crate) fn within(parent: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self { last: Mutex::default(), parent })
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        *self.lock()
    }

    /// Whether a piece has arrived in the last `period`.
    pub(crate) fn is_recent(&self, period: Duration) -> bool {
        self.last().is_some_and(|last| last.elapsed() < period)
    }

    pub(crate) fn clear(&self) {
        *self.lock() = None;
    }

    fn record(&self) {
        *self.lock() = Some(Instant::now());
        if let Some(parent) = &self.parent {
            parent.record();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The body of a response, which reports its progress and its final status.
pub(crate) struct ObservedBody {
    body: Incoming,
    activity: Arc<Activity>,
    health: Arc<Health>,
}

impl Body for ObservedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            match frame.trailers_ref() {
                Some(trailers) => self.health.inspect_status(trailers),
                None => self.activity.record(),
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// A socket that reports the server's preface, and every later sign of life.
struct ObservedSocket {
    stream: Stream,
    preface: Option<oneshot::Sender<io::Result<()>>>,
    health: Arc<Health>,
}

impl AsyncRead for ObservedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buffer));
        self.health.is_stalled.store(false, Ordering::Relaxed);
        if let Some(preface) = self.preface.take() {
            let _ = preface.send(match (&read, buffer.filled().get(before)) {
                // TLS errors have this kind, and explain themselves.
                (Err(error), _) if error.kind() == io::ErrorKind::InvalidData => {
                    Err(io::Error::other(error.to_string()))
                }
                (Err(_), _) | (_, None) => Err(closed()),
                // The high byte of the length of a SETTINGS frame.
                (_, Some(0)) => Ok(()),
                _ => Err(io::Error::other("the server does not speak gRPC")),
            });
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for ObservedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
