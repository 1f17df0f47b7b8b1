//! One HTTP/2 stream as seen by the service, the code that answers a request. The service reads the request body from a
//! [`RecvStream`] and writes the response to a [`SendStream`]. Both are handles of a [`Pipe`], into which the
//! connection pushes received data. The service and the connection run on the same thread, so they share state without
//! locks.
//!
//! To *release* received bytes means to return them to the flow-control windows, so that the client may send more.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use daymark_core::error::Error;
use daymark_core::window::Window;
use futures_util::future::AbortHandle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use super::frame::Reason;
use super::head::Head;
use super::hpack::put_field;
use super::send::Rest;
use super::streams::{Owner, STREAM_WINDOW_BYTES, Streams, exempt_from_pace};
use crate::listen::socket::REFUSED_BODY_BYTES_MAX;
use crate::partial_requests::{ALLOWANCE_BYTES_MAX, ConnectionRequests};

/// After a request has been answered, its stream is reset if the client sends nothing for this long.
const REFUSED_BODY_SILENCE_MAX: Duration = Duration::from_secs(10);

/// The code that serves a stream. The connection stores a `ServedBy` with each open stream, and uses it to deliver
/// received data and to cancel the work.
#[derive(Default)]
pub(crate) enum ServedBy {
    /// No code needs the rest of the request.
    #[default]
    Nobody,
    /// The request has not been passed to the service yet. The connection first handles all bytes that it has read from
    /// the socket, because those bytes may contain the rest of the body.
    NotBegun { head: Rc<Head>, body: Bytes },
    /// A unary call. The connection polls the call's future, and can abort that future with `call`. `body` is set if
    /// the service reads the body as a stream, for example because the body did not arrive together with the headers.
    Call { call: AbortHandle, body: Option<Rc<Pipe>> },
    /// A separate task, such as that of a streaming call.
    Task(Rc<Pipe>),
}

impl Owner for ServedBy {
    fn on_writable(&self) {
        if let Self::Task(pipe) = self {
            pipe.on_writable();
        }
    }
}

impl ServedBy {
    /// If `self` is `NotBegun`, returns the headers and the body received so far, and sets `self` to `Nobody`.
    /// Otherwise changes nothing.
    pub(super) fn take_not_begun(&mut self) -> Option<(Rc<Head>, Bytes)> {
        match std::mem::take(self) {
            Self::NotBegun { head, body } => Some((head, body)),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Stops the service, because the client has cancelled the stream or the connection is lost.
    pub(super) fn cancel(self) {
        let pipe = match self {
            Self::Nobody | Self::NotBegun { .. } => None,
            Self::Task(pipe) => Some(pipe),
            Self::Call { call, body } => {
                call.abort();
                body
            }
        };
        if let Some(pipe) = pipe {
            pipe.cancel();
        }
    }
}

/// What a connection shares with the code that serves its streams.
pub(crate) struct ConnectionHandle {
    pub streams: RefCell<Streams<ServedBy>>,
    /// The waker of the connection's task. A service wakes that task after queueing something to send.
    pub task: RefCell<Waker>,
    /// The total number of bytes read from the socket. The keepalive check uses this number to detect a silent client.
    pub received_bytes: Cell<u64>,
    /// Notified when the client has answered a PING.
    pub pong: Notify,
    /// Notified when a unary response cannot be sent at once. The connection then checks periodically whether the
    /// client reads its responses.
    pub answer_waits: Notify,
    /// Notified when the answer to a PING is held back.
    pub pong_held: Notify,
    pub requests: Rc<ConnectionRequests>,
}

impl ConnectionHandle {
    /// Makes `window` resume `stream` whenever it has read what that waits for.
    pub fn rest(
        self: &Rc<Self>,
        stream: u32,
        window: Window,
        error_trailers: impl Fn(Error) -> Vec<u8> + 'static,
    ) -> Box<Rest> {
        let connection = Rc::downgrade(self);
        window.on_ready(move || {
            if let Some(connection) = connection.upgrade() {
                super::send::resume(&mut connection.streams.borrow_mut(), stream);
                connection.task.borrow().wake_by_ref();
            }
        });
        Box::new(Rest { window, error_trailers: Box::new(error_trailers) })
    }

    pub fn new(streams: Streams<ServedBy>) -> Rc<Self> {
        Rc::new(Self {
            streams: RefCell::new(streams),
            task: RefCell::new(Waker::noop().clone()),
            received_bytes: Cell::new(0),
            pong: Notify::new(),
            answer_waits: Notify::new(),
            pong_held: Notify::new(),
            requests: Rc::default(),
        })
    }
}

/// The state that the connection shares with the service of one stream: the received data that the service has not read
/// yet, and the wakers of the service.
pub(crate) struct Pipe {
    connection: Rc<ConnectionHandle>,
    stream: u32,
    state: RefCell<PipeBuffers>,
}

#[derive(Default)]
struct PipeBuffers {
    /// Received bytes that the service has not taken yet. They are copied, because a small piece would otherwise keep
    /// the large buffer that it arrived in.
    received: BytesMut,
    /// The length of the piece that the service took last. It counts against the windows until the service asks for the
    /// next piece. Otherwise a client that reads no answers could send ever more requests.
    unreleased_bytes: usize,
    /// The service has dropped the body. Further data is counted in `discarded` and thrown away.
    is_unwanted: bool,
    discarded: usize,
    has_ended: bool,
    is_cancelled: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// The writer waits for room, not only for the end of the stream.
    waits_for_window: bool,
}

impl Pipe {
    pub fn new(connection: &Rc<ConnectionHandle>, stream: u32) -> Rc<Self> {
        Rc::new(Self { connection: connection.clone(), stream, state: RefCell::default() })
    }

    /// Called by the connection to add received data. If `ends` is set, the data ends the request. Returns false if the
    /// service has dropped its `RecvStream`. In that case the connection releases the data at once.
    pub(super) fn push(&self, data: &[u8], ends: bool) -> bool {
        let mut state = self.state.borrow_mut();
        if state.is_unwanted {
            state.discarded += data.len();
        } else {
            state.received.extend_from_slice(data);
        }
        state.has_ended |= ends;
        wake(&mut state.reader);
        !state.is_unwanted
    }

    /// For the connection: the stream is closed.
    fn cancel(&self) {
        let mut state = self.state.borrow_mut();
        state.is_cancelled = true;
        wake(&mut state.reader);
        wake(&mut state.writer);
    }

    /// For the connection: wakes a writer that waits to send more.
    fn on_writable(&self) {
        let mut state = self.state.borrow_mut();
        if std::mem::take(&mut state.waits_for_window) {
            wake(&mut state.writer);
        }
    }

    /// Releases the piece that was taken last.
    fn release(&self) {
        let unreleased_bytes = std::mem::take(&mut self.state.borrow_mut().unreleased_bytes);
        if unreleased_bytes > 0 {
            self.change_windows(|streams| streams.release(self.stream, unreleased_bytes));
        }
    }

    /// Runs `change`, and wakes the connection if that has written a frame.
    fn change_windows(&self, change: impl FnOnce(&mut Streams<ServedBy>)) {
        let mut streams = self.connection.streams.borrow_mut();
        let before = streams.out.len();
        change(&mut streams);
        if streams.out.len() > before {
            self.connection.task.borrow().wake_by_ref();
        }
    }

    fn send(&self, send: impl FnOnce(&mut Streams<ServedBy>)) {
        send(&mut self.connection.streams.borrow_mut());
        self.connection.task.borrow().wake_by_ref();
    }
}

/// The body of a request. After the `RecvStream` is dropped, the rest of the body is discarded and released as it
/// arrives, because other streams need the connection's flow-control window.
pub(crate) struct RecvStream(Rc<Pipe>);

impl RecvStream {
    pub fn new(pipe: Rc<Pipe>) -> Self {
        Self(pipe)
    }

    /// Returns the next piece of the body, or `None` at its end. Releases the previous piece, so that the client may
    /// send as much again. Fails only if the stream was reset or the connection lost.
    pub fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>> {
        self.0.release();
        let mut state = self.0.state.borrow_mut();
        if state.received.is_empty() {
            if state.has_ended {
                return Poll::Ready(None);
            }
            if state.is_cancelled {
                return Poll::Ready(Some(Err(Error::Canceled)));
            }
            keep(&mut state.reader, cx);
            return Poll::Pending;
        }
        let data = std::mem::take(&mut state.received).freeze();
        state.unreleased_bytes = data.len();
        Poll::Ready(Some(Ok(data)))
    }

    /// Sends `100 Continue`, for which some clients wait before they send the body.
    pub fn send_continue(&self) {
        let mut fields = Vec::new();
        put_field(&mut fields, ":status", b"100");
        self.0.send(|streams| streams.send_head(self.0.stream, &fields, false));
    }

    pub fn window(&self) -> RecvWindow {
        RecvWindow(self.0.clone())
    }

    /// Whether the service has read the whole body.
    pub fn is_end_stream(&self) -> bool {
        let state = self.0.state.borrow();
        state.has_ended && state.received.is_empty()
    }
}

impl Drop for RecvStream {
    fn drop(&mut self) {
        let mut state = self.0.state.borrow_mut();
        state.is_unwanted = true;
        state.unreleased_bytes += std::mem::take(&mut state.received).len();
        drop(state);
        self.0.release();
    }
}

/// The receive window of a stream, with which a reader holds its client back until the request has a grant.
pub(crate) struct RecvWindow(Rc<Pipe>);

impl RecvWindow {
    /// From now on, reading the body does not reopen the window. Returns the requests of the stream's connection.
    pub fn fix(&self) -> Rc<ConnectionRequests> {
        self.0.change_windows(|streams| streams.fix_window(self.0.stream));
        self.0.connection.requests.clone()
    }

    /// Undoes [`Self::fix`].
    pub fn unfix(&self) {
        self.0.change_windows(|streams| {
            let Some(state) = streams.open.get_mut(&self.0.stream).filter(|state| state.window_bytes == 0) else {
                return;
            };
            state.window_bytes = i64::from(STREAM_WINDOW_BYTES);
            state.released = (state.window_bytes - state.receive_window - state.held).max(0);
            streams.release(self.0.stream, 0);
        });
    }

    /// Lets the client send at least `bytes` beyond what has arrived, even if the connection is paced.
    pub fn open(&self, bytes: usize) {
        self.0.change_windows(|streams| {
            exempt_from_pace(streams, self.0.stream);
            let missing = streams.open.get(&self.0.stream).map_or(0, |state| bytes as i64 - state.receive_window);
            if missing > 0 {
                streams.open_window(self.0.stream, missing as usize);
            }
        });
    }

    /// Lets later requests of the connection send a body of `body_bytes` without waiting for [`Self::open`].
    pub fn advance(&self, body_bytes: usize, advances: &Arc<Semaphore>) {
        self.0.change_windows(|streams| {
            if streams.advance.grow(body_bytes, advances, &mut streams.out.bytes) {
                streams.widen_connection(ALLOWANCE_BYTES_MAX as u32);
            }
        });
    }

    /// Undoes [`Self::advance`].
    pub fn withdraw_advance(&self) {
        self.0.change_windows(|streams| streams.advance.withdraw(&mut streams.out.bytes));
    }
}

/// Sends the response to a request. Headers and trailers must be HPACK-encoded by `put_field`. Dropping the
/// `SendStream` before the response has ended resets the stream.
pub(crate) struct SendStream {
    pipe: Rc<Pipe>,
    has_ended: bool,
}

impl SendStream {
    pub fn new(pipe: Rc<Pipe>) -> Self {
        Self { pipe, has_ended: false }
    }

    /// Returns true if the stream was reset or the connection lost. Otherwise returns false, and the calling task is
    /// woken when either happens.
    pub fn poll_cancelled(&mut self, cx: &mut Context<'_>) -> bool {
        let mut state = self.pipe.state.borrow_mut();
        keep(&mut state.writer, cx);
        state.is_cancelled
    }

    /// Waits until the stream has no queued data and its send window is open. Returns how many bytes may be sent, at
    /// least 1, or `None` if the stream is closed.
    pub fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<Option<usize>> {
        if self.poll_cancelled(cx) {
            return Poll::Ready(None);
        }
        let room = self.pipe.connection.streams.borrow().room(self.pipe.stream);
        if room == Some(0) {
            self.pipe.state.borrow_mut().waits_for_window = true;
            return Poll::Pending;
        }
        Poll::Ready(room)
    }

    /// Sends the response headers. If `ends` is set, they also end the response.
    pub fn send_head(&mut self, fields: &[u8], ends: bool) {
        self.pipe.send(|streams| streams.send_head(self.pipe.stream, fields, ends));
        self.has_ended |= ends;
    }

    /// Sends data. Data that cannot be sent yet is queued. The queue has no limit, so the caller should first wait for
    /// [`Self::poll_room`]. If `ends` is set, the data also ends the response.
    pub fn send_data(&mut self, data: Bytes, ends: bool) {
        self.pipe.send(|streams| streams.send_data(self.pipe.stream, data, ends));
        self.has_ended |= ends;
    }

    /// Sends a long message after its `prefix`. Wait for [`Self::poll_room`] before and after this.
    pub fn send_long(&mut self, prefix: Bytes, window: Window, error_trailers: fn(Error) -> Vec<u8>) {
        let rest = self.pipe.connection.rest(self.pipe.stream, window, error_trailers);
        self.pipe.send(|streams| streams.enqueue(self.pipe.stream, (prefix, Some(rest)), None, None));
    }

    /// Ends the response with trailers.
    pub fn send_trailers(mut self, fields: Vec<u8>) {
        self.pipe.send(|streams| streams.send_trailers(self.pipe.stream, fields.into()));
        self.has_ended = true;
    }

    /// Discards the queued data and ends the response with trailers.
    pub fn abort(mut self, fields: Vec<u8>) {
        self.pipe.send(|streams| streams.abort(self.pipe.stream, fields.into()));
        self.has_ended = true;
    }

    /// Sends RST_STREAM with `reason`, unless the stream is already closed.
    pub fn reset(&mut self, reason: Reason) {
        if self.pipe.connection.streams.borrow().is_open(self.pipe.stream) {
            self.pipe.send(|streams| drop(streams.reset(self.pipe.stream, reason)));
        }
        self.has_ended = true;
    }

    /// Receives and discards the rest of a request that has been answered. This is needed because some clients, such as
    /// curl 7.88, read no response before they have sent their whole request. Resets the stream once
    /// `REFUSED_BODY_BYTES_MAX` bytes are discarded, or if the client is silent for `REFUSED_BODY_SILENCE_MAX`.
    pub async fn drain(mut self) {
        let mut left = REFUSED_BODY_BYTES_MAX;
        while left > 0 {
            let more = timeout(REFUSED_BODY_SILENCE_MAX, poll_fn(|cx| self.poll_discarded(cx)));
            let Ok(Some(bytes)) = more.await else { break };
            left = left.saturating_sub(bytes);
        }
        self.reset(Reason::NO_ERROR);
    }

    /// Waits for more of an unwanted body and returns its length; `None` at the end of the request.
    fn poll_discarded(&self, cx: &mut Context<'_>) -> Poll<Option<usize>> {
        let mut state = self.pipe.state.borrow_mut();
        match std::mem::take(&mut state.discarded) {
            0 if state.has_ended || state.is_cancelled => Poll::Ready(None),
            0 => {
                keep(&mut state.reader, cx);
                Poll::Pending
            }
            bytes => Poll::Ready(Some(bytes)),
        }
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        if !self.has_ended {
            // With `CANCEL`, clients would think that they had cancelled the request themselves, and some would repeat
            // it.
            self.reset(Reason::INTERNAL_ERROR);
        }
    }
}

fn keep(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}
