//! The I/O loop of one HTTP/2 connection. [`serve`] reads frames from the socket, passes each request to a [`Service`],
//! and writes the responses. The loop polls the futures of unary calls itself, so that one system call writes all
//! responses that are ready. Other requests, such as streaming calls, run as tasks of their own.
//!
//! Many connections share one thread, the *net thread*, which runs a single-threaded runtime. One poll of a connection
//! is called a *turn*. In each turn, the connection does a bounded amount of work and then yields to the other
//! connections.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::memory;
use daymark_core::request::HangUp;
use daymark_core::response::ResponseMemory;
use futures_util::future::{Abortable, LocalBoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::watch;

use super::frame::Reason;
use super::head::Head;
use super::lag::Lag;
use super::pacing::Pacer;
use super::pings::{self, PingPolicy, Probes, TOO_MANY_PINGS};
use super::receive::Receiver;
use super::send::{Fields, WRITE_BUFFER_BYTES};
use super::service::{Answer, Body, Service};
use super::stream::{ConnectionHandle, ServedBy};
use super::streams::{CONNECTION_WINDOW_BYTES, Event, SHARED_CONNECTION_WINDOW_BYTES, Streams};
use crate::listen::socket::{CLOSE_TIMEOUT, Socket, close};
use crate::options::TransportOptions;
use crate::partial_requests::PartialRequests;

/// After a hang-up, the calls under way have this long to end.
const HANG_UP_GRACE: Duration = Duration::from_secs(1);
/// The size of the read buffer, and the least free space for a read.
const READ_BYTES: usize = 32 * 1024;
const READ_BYTES_MIN: usize = 8 * 1024;
/// Reads of one connection before others have their turns.
const READS_PER_TURN: usize = 2;
/// So many queued responses each add to what a connection may write in one turn.
const RESPONSES_PER_TURN_MAX: usize = 32;
/// Events between two checks of the time. Most events take a microsecond, some a millisecond.
const EVENTS_PER_CHECK: u32 = 16;
/// When a net thread has more than its limit of received data that no service has read, each
/// connection with more unread bytes than this resets the streams that have most. One turn receives less than this, so
/// a connection whose services keep reading is not affected.
const UNREAD_BYTES_OF_CONNECTION: usize = 256 << 10;
/// The memory of a stream whose response waits, beside that response.
const QUEUE_OVERHEAD_BYTES: usize = 512;
/// Checks for silence in one keepalive interval. A PING is late by at most the time between two checks.
const KEEPALIVE_CHECKS: u32 = 4;

/// The settings, memory limits and buffers that all HTTP/2 connections of one net thread share.
pub(crate) struct ThreadContext {
    transport: TransportOptions,
    /// Bounds the memory of answers that wait to be sent.
    answers: Arc<ResponseMemory>,
    /// Turns true when the member stops.
    stopping: watch::Receiver<bool>,
    /// How often a connection checks whether its client is reading the responses that wait to be sent.
    pub(super) answer_check_interval: Duration,
    /// The number of request bytes that the thread's connections have received but that no `Service` has read yet.
    pub(super) unread_bytes: Cell<usize>,
    unread_bytes_max: usize,
    requests: Rc<PartialRequests>,
    started: Instant,
    /// Buffers for the connection whose turn it is. An idle connection has none.
    read_buffer: Cell<BytesMut>,
    write_buffer: Cell<Vec<u8>>,
}

impl ThreadContext {
    /// Creates the context of one thread. `answers` limits the memory of responses that wait to be sent. When
    /// `stopping` turns true, the connections shut down gracefully.
    pub fn new(
        transport: TransportOptions,
        answers: Arc<ResponseMemory>,
        requests: Rc<PartialRequests>,
        unread_bytes_max: usize,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        Self {
            transport,
            answers,
            stopping,
            answer_check_interval: limits::ANSWER_CHECK_INTERVAL,
            unread_bytes: Cell::new(0),
            // One client that keeps to its window loses no stream.
            unread_bytes_max: unread_bytes_max.max(CONNECTION_WINDOW_BYTES as usize),
            requests,
            started: Instant::now(),
            read_buffer: Cell::default(),
            write_buffer: Cell::default(),
        }
    }

    fn give_back_write_buffer(&self, mut buffer: Vec<u8>) {
        // The memory of one large answer must not be kept.
        if (1..=4 * WRITE_BUFFER_BYTES).contains(&buffer.capacity()) {
            buffer.clear();
            self.write_buffer.set(buffer);
        }
    }
}

/// Why a connection ends.
pub(super) enum End {
    /// The client has closed the connection, the client has not answered a PING, or the socket has failed.
    Lost,
    /// The server closes the connection, after a graceful shutdown or an error of the client. The last frames may still
    /// have to be written.
    Closed,
}

/// Serves a connection until it ends. `received` holds the bytes that the caller has already read from `socket`. These
/// bytes include at least the HTTP/2 preface. `pings` limits how often the client may ping; `None` means no limit.
pub(crate) async fn serve<S: Service>(
    service: S,
    thread: Rc<ThreadContext>,
    socket: Socket,
    received: Bytes,
    pings: Option<PingPolicy>,
) {
    let hang_up = service.hang_up();
    let mut connection = Connection::new(service, thread, socket, received.into(), pings);
    let (handle, thread) = (connection.handle.clone(), connection.thread.clone());
    // The set polls its future only when that was woken, and not at each turn.
    let mut supervising = FuturesUnordered::from_iter([supervise::<S>(&handle, &thread, hang_up)]);
    let end = tokio::select! {
        biased;
        Some(end) = supervising.next() => end,
        end = poll_fn(|cx| connection.poll(cx)) => end,
    };
    connection.cancel_all();
    if matches!(end, End::Closed) {
        let unsent = connection.take_unsent();
        // A client that does not read in time misses the GOAWAY.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close(&mut connection.socket, &unsent)).await;
    }
}

/// The state of one connection: its socket, its streams, its unary calls and its buffers.
pub(super) struct Connection<S> {
    service: S,
    thread: Rc<ThreadContext>,
    receiver: Receiver,
    handle: Rc<ConnectionHandle>,
    socket: Socket,
    pings: Option<PingPolicy>,
    probes: Probes,
    lag: Lag,
    pacer: Pacer,
    /// Unary calls with their streams. The client may cancel them.
    calls: FuturesUnordered<Abortable<LocalBoxFuture<'static, (u32, Answer)>>>,
    /// Bytes that were read but not handled yet. Unless `has_unhandled` is set, they are less than a whole frame.
    received: Vec<u8>,
    has_unhandled: bool,
    /// New streams whose requests are not complete yet. Empty once everything that was read is handled.
    started_calls: Vec<u32>,
    /// The buffer that is being written to the socket. Its first `written` bytes are already written.
    writing: Vec<u8>,
    written: usize,
    /// TLS may hold written bytes back until a flush.
    needs_flush: bool,
    /// The part of the thread's unread bytes that this connection holds.
    unread_bytes: usize,
    /// The server has sent GOAWAY because of an error, and reads no more.
    has_failed: bool,
    turn: Turn,
}

/// A turn of a connection, for which all others of its thread wait.
struct Turn {
    started: Instant,
    events: u32,
    written_bytes: usize,
    /// Whether queued responses have to wait for the next turn.
    has_written_enough: bool,
    is_over: bool,
}

impl Turn {
    fn start() -> Self {
        Self { started: Instant::now(), events: 0, written_bytes: 0, has_written_enough: false, is_over: false }
    }

    /// Whether the turn may write more of so many queued `responses`. The allowance grows with their number. Otherwise
    /// a busy thread would start reads faster than it sends their results, until all of them miss their deadlines.
    fn may_write(&mut self, responses: usize) -> bool {
        let allowance = limits::TURN_WRITE_BYTES_MAX * responses.clamp(1, RESPONSES_PER_TURN_MAX);
        self.has_written_enough |= self.written_bytes >= allowance;
        !self.has_written_enough
    }

    fn count_event(&mut self) {
        self.events += 1;
        if self.events.is_multiple_of(EVENTS_PER_CHECK) {
            self.is_over = self.started.elapsed() >= limits::TURN_TIME_MAX;
        }
    }
}

impl<S: Service> Connection<S> {
    /// Creates a connection that has not handled any bytes yet. The arguments are those of [`serve`].
    pub(super) fn new(
        service: S,
        thread: Rc<ThreadContext>,
        socket: Socket,
        received: Vec<u8>,
        pings: Option<PingPolicy>,
    ) -> Self {
        let mut streams = Streams::new(thread.transport.max_concurrent_streams as usize);
        if service.carries_many_clients() {
            streams.widen_connection(SHARED_CONNECTION_WINDOW_BYTES);
        }
        Self {
            receiver: Receiver::new(thread.started.elapsed().as_secs()).shared(service.carries_many_clients()),
            service,
            thread,
            handle: ConnectionHandle::new(streams),
            socket,
            pings,
            probes: Probes::default(),
            lag: Lag::default(),
            pacer: Pacer::default(),
            calls: FuturesUnordered::new(),
            received,
            has_unhandled: true,
            started_calls: Vec::new(),
            writing: Vec::new(),
            written: 0,
            needs_flush: false,
            unread_bytes: 0,
            has_failed: false,
            turn: Turn::start(),
        }
    }

    /// Runs one turn: polls the unary calls, reads requests and writes responses. Returns `Ready` when the connection
    /// ends.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        self.handle.task.borrow_mut().clone_from(cx.waker());
        self.turn = Turn::start();
        self.lend_write_buffer();
        let end = self.poll_turn(cx);
        self.take_back_write_buffer();
        let held = self.handle.streams.borrow().held();
        self.count_unread(held);
        end
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        self.poll_calls(cx);
        let mut has_more = true;
        for _ in 0..READS_PER_TURN {
            if self.turn.is_over {
                break;
            }
            // While the client does not read its answers, no further requests are read.
            let is_full = self.unwritten() >= WRITE_BUFFER_BYTES;
            let may_read = self.pacer.may_read(&self.handle, &self.thread.requests, cx);
            let read = if is_full || self.has_failed || !may_read { Poll::Pending } else { self.poll_read(cx) };
            match read {
                Poll::Ready(true) => {}
                Poll::Ready(false) => return Poll::Ready(End::Lost),
                Poll::Pending => match self.poll_write(cx) {
                    Err(_) => return Poll::Ready(End::Lost),
                    Ok(true) if is_full => {}
                    Ok(_) => {
                        has_more = false;
                        break;
                    }
                },
            }
        }
        if has_more {
            if let Some(payload) = self.lag.note_behind(self.turn.started) {
                self.handle.streams.borrow_mut().out.put_ping(&payload);
            }
            if self.poll_write(cx).is_err() {
                return Poll::Ready(End::Lost);
            }
        }
        // After a busy turn, this lets the runtime check all sockets and run Raft before the next turn.
        if self.turn.has_written_enough || (has_more && (self.turn.is_over || self.turn.events >= EVENTS_PER_CHECK)) {
            let _ = pin!(daymark_core::threads::yield_turn()).poll(cx);
        } else if has_more {
            cx.waker().wake_by_ref();
        }
        let mut streams = self.handle.streams.borrow_mut();
        streams.trim();
        // The answer of an ended stream may still be in a buffer.
        let is_drained = streams.is_drained() && self.writing.len() == self.written && streams.out.len() == 0;
        if self.has_failed || is_drained { Poll::Ready(End::Closed) } else { Poll::Pending }
    }

    /// Lets the streams write into the buffer of the thread.
    fn lend_write_buffer(&mut self) {
        let mut streams = self.handle.streams.borrow_mut();
        if streams.out.len() == 0 {
            streams.out.swap(&mut self.thread.write_buffer.take());
        }
    }

    /// Returns the buffer to the thread if the connection has nothing left to send.
    fn take_back_write_buffer(&mut self) {
        let mut streams = self.handle.streams.borrow_mut();
        if streams.out.len() == 0 {
            let mut buffer = Vec::new();
            streams.out.swap(&mut buffer);
            self.thread.give_back_write_buffer(buffer);
        }
    }

    fn count_unread(&mut self, bytes: usize) {
        let all = &self.thread.unread_bytes;
        all.set(all.get() - self.unread_bytes + bytes);
        self.unread_bytes = bytes;
    }

    /// The number of buffered bytes that have not been written to the socket yet.
    pub(super) fn unwritten(&self) -> usize {
        self.writing.len() - self.written + self.handle.streams.borrow().out.len()
    }

    /// Polls the calls that were woken or have just begun, and sends the answers.
    fn poll_calls(&mut self, cx: &mut Context<'_>) {
        while !self.turn.is_over
            && let Poll::Ready(Some(ended)) = self.calls.poll_next_unpin(cx)
        {
            self.turn.count_event();
            // A cancelled call has no answer.
            if let Ok((stream, answer)) = ended {
                self.answer(stream, answer);
            }
        }
    }

    /// Handles the frames that wait, or reads once if there are none. False if the client has closed the connection.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut buffer = self.thread.read_buffer.take();
        let room = self.received.len() + if self.has_unhandled { 0 } else { READ_BYTES_MIN };
        if buffer.capacity() < room {
            buffer.reserve(room.max(READ_BYTES));
        }
        buffer.extend_from_slice(&self.received);
        let read = match self.has_unhandled {
            true => Poll::Ready(Ok(None)),
            false => pin!(self.socket.read_buf(&mut buffer)).poll(cx).map_ok(Some),
        };
        let outcome = match read {
            Poll::Pending => {
                self.lag.note_caught_up();
                Poll::Pending
            }
            Poll::Ready(Ok(Some(0)) | Err(_)) => Poll::Ready(false),
            Poll::Ready(Ok(bytes)) => {
                let received_bytes = &self.handle.received_bytes;
                received_bytes.set(received_bytes.get() + bytes.unwrap_or(0) as u64);
                self.handle_frames(&mut buffer, cx);
                // The rest, mostly nothing, is copied, so that an idle connection does not keep a large buffer.
                self.received = buffer.to_vec();
                Poll::Ready(true)
            }
        };
        buffer.clear();
        self.thread.read_buffer.set(buffer);
        outcome
    }

    /// Handles all complete frames, unless the turn is over or answers fill the buffer.
    fn handle_frames(&mut self, buffer: &mut BytesMut, cx: &mut Context<'_>) {
        let now = Instant::now();
        let second = (now - self.thread.started).as_secs();
        self.has_unhandled = false;
        while !self.has_failed {
            let mut streams = self.handle.streams.borrow_mut();
            if streams.out.len() >= WRITE_BUFFER_BYTES || self.turn.is_over {
                self.has_unhandled = true;
                return;
            }
            let event = self.receiver.next(&mut streams, buffer, second);
            drop(streams);
            self.turn.count_event();
            match event {
                Ok(Some(event)) => self.on_event(event, now, cx),
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(error = error.message, "closing an HTTP/2 connection");
                    self.fail(error.reason, error.message.as_bytes());
                }
            }
        }
        // The rest of these requests may take long. They begin now, because their deadlines count from now.
        for stream in std::mem::take(&mut self.started_calls) {
            let request = self.handle.streams.borrow_mut().owner_mut(stream).and_then(ServedBy::take_not_begun);
            if let Some((head, body)) = request {
                self.begin(stream, &head, body, false, now, cx);
            }
        }
    }

    fn fail(&mut self, reason: Reason, message: &[u8]) {
        self.handle.streams.borrow_mut().close(reason, message);
        self.has_failed = true;
    }

    fn on_event(&mut self, event: Event<ServedBy>, now: Instant, cx: &mut Context<'_>) {
        match event {
            Event::Head { stream, head, ends: true } => self.begin(stream, &head, Bytes::new(), true, now, cx),
            Event::Head { stream, head, ends: false } => {
                if let Some(served_by) = self.handle.streams.borrow_mut().owner_mut(stream) {
                    *served_by = ServedBy::NotBegun { head, body: Bytes::new() };
                }
                self.started_calls.push(stream);
            }
            Event::Data { stream, data, ends } => self.on_data(stream, data, ends, now, cx),
            Event::Reset(served_by) => served_by.cancel(),
            Event::Ping(payload) => self.on_ping(&payload, now),
            Event::Pong(payload) if self.lag.note_pong(payload) => {}
            Event::Pong(_) => self.handle.pong.notify_one(),
        }
    }

    fn on_data(&mut self, stream: u32, data: Bytes, ends: bool, now: Instant, cx: &mut Context<'_>) {
        let mut streams = self.handle.streams.borrow_mut();
        let Some(served_by) = streams.owner_mut(stream) else { return };
        if let Some((head, body)) = served_by.take_not_begun() {
            if body.is_empty() && !ends {
                // The request does not begin yet, because the end of the body mostly comes with the same read.
                *served_by = ServedBy::NotBegun { head, body: data };
                return;
            }
            drop(streams);
            if body.is_empty() || data.is_empty() {
                let body = if body.is_empty() { data } else { body };
                return self.begin(stream, &head, body, ends, now, cx);
            }
            self.begin(stream, &head, body, false, now, cx);
            return self.on_data(stream, data, ends, now, cx);
        }
        let is_taken = match served_by {
            ServedBy::Task(pipe) | ServedBy::Call { body: Some(pipe), .. } => pipe.push(&data, ends),
            _ => false,
        };
        if !is_taken {
            return streams.release(stream, data.len());
        }
        let has_much = streams.held() > UNREAD_BYTES_OF_CONNECTION;
        drop(streams);
        if has_much && memory::is_exhausted(self.thread.unread_bytes.get(), self.thread.unread_bytes_max, 0) {
            self.reset_heaviest();
        }
    }

    /// Resets the streams that hold most of the unread bytes. The stream that has just received data may hold little: a
    /// client may send very many lease keepalives on one stream, and have all of its watches on another.
    fn reset_heaviest(&mut self) {
        let is_task = |served_by: &ServedBy| matches!(served_by, ServedBy::Task(_));
        // Going down to half of the connection's limit keeps the next frame from causing another search.
        let streams_to_reset = self.handle.streams.borrow().streams_to_reset(UNREAD_BYTES_OF_CONNECTION / 2, is_task);
        for stream in streams_to_reset {
            let served_by = self.handle.streams.borrow_mut().reset(stream, Reason::ENHANCE_YOUR_CALM);
            served_by.unwrap_or_default().cancel();
        }
    }

    /// Has the service begin a request whose body so far is `received`.
    fn begin(
        &mut self,
        stream: u32,
        head: &Rc<Head>,
        received: Bytes,
        is_complete: bool,
        now: Instant,
        cx: &mut Context<'_>,
    ) {
        let (lag, is_flooded) = (self.lag.at(now), self.lag.note_request());
        let body = Body { connection: &self.handle, stream, received, is_complete, lag, is_flooded };
        let Some(call) = self.service.begin(head, body, now) else { return };
        // Tokio's cooperative budget is meant for one task, but many calls share this task. So they are exempt from it.
        let call = tokio::task::unconstrained(call).map(move |answer| (stream, answer));
        let (call, abort) = abortable(call.boxed_local());
        if let Some(served_by) = self.handle.streams.borrow_mut().owner_mut(stream) {
            let body = match std::mem::take(served_by) {
                ServedBy::Task(pipe) => Some(pipe),
                _ => None,
            };
            *served_by = ServedBy::Call { call: abort, body };
        }
        self.calls.push(call);
        self.poll_calls(cx);
    }

    /// Sends the answer to a unary call.
    fn answer(&mut self, stream: u32, answer: Answer) {
        let mut streams = self.handle.streams.borrow_mut();
        let (head, data, rest, trailers, only_reads, caller) = match answer {
            Answer::Message { head, data, rest, trailers, only_reads, caller } => {
                (head, data, rest, trailers, only_reads, caller)
            }
            Answer::Head(fields) => return streams.send_head(stream, &fields, true),
        };
        let mut share = None;
        // An answer that cannot be sent at once takes memory until the client reads.
        if rest.is_some() || !streams.goes_at_once(stream, data.len()) {
            share = Some((caller.responses().count(QUEUE_OVERHEAD_BYTES + data.len()), only_reads));
            self.handle.answer_waits.notify_one();
        }
        let error_trailers: fn(Error) -> Vec<u8> = S::error_trailers;
        let error_trailers = move |error: Error| error_trailers(error.of_unsent_response(only_reads));
        let rest = rest.map(|window| self.handle.rest(stream, window, error_trailers));
        streams.send_response(stream, head, (data, rest), Fields::Borrowed(trailers), share);
    }

    fn on_ping(&mut self, payload: &[u8; 8], now: Instant) {
        let mut streams = self.handle.streams.borrow_mut();
        let out = &mut streams.out;
        if *payload == pings::PROBE && self.probes.should_hold(now, std::mem::take(&mut out.bytes_since_probe)) {
            out.release_pong();
            out.holds_pong = true;
            self.handle.pong_held.notify_one();
        } else {
            out.put_pong(payload);
        }
        let Some(pings) = &mut self.pings else { return };
        let has_answered = streams.out.take_has_answered();
        if pings.is_excessive(now, !streams.open.is_empty(), has_answered) {
            drop(streams);
            tracing::debug!("closing an HTTP/2 connection that pings too often");
            self.fail(Reason::ENHANCE_YOUR_CALM, TOO_MANY_PINGS);
        }
    }

    /// Writes what is queued, as far as the turn allows. True if the buffers are empty.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> std::io::Result<bool> {
        loop {
            if self.written == self.writing.len() {
                self.thread.give_back_write_buffer(std::mem::take(&mut self.writing));
                self.written = 0;
                let mut streams = self.handle.streams.borrow_mut();
                if self.turn.may_write(streams.send_order.len()) {
                    streams.send_queued();
                }
                if streams.out.len() == 0 {
                    break;
                }
                streams.out.swap(&mut self.writing);
            }
            match Pin::new(&mut self.socket).poll_write(cx, &self.writing[self.written..]) {
                Poll::Ready(Ok(0)) => return Err(std::io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(bytes)) => {
                    self.written += bytes;
                    self.turn.written_bytes += bytes;
                }
                Poll::Ready(Err(error)) => return Err(error),
                Poll::Pending => return Ok(false),
            }
            self.needs_flush = true;
        }
        if self.needs_flush {
            match Pin::new(&mut self.socket).poll_flush(cx) {
                Poll::Ready(flushed) => flushed?,
                Poll::Pending => return Ok(false),
            }
            self.needs_flush = false;
        }
        Ok(true)
    }

    /// Takes all bytes that the socket has not taken.
    fn take_unsent(&mut self) -> Vec<u8> {
        let mut queued = Vec::new();
        self.handle.streams.borrow_mut().out.swap(&mut queued);
        let mut unsent = self.writing.split_off(self.written);
        unsent.append(&mut queued);
        unsent
    }

    /// Closes all streams, and cancels the calls and tasks that serve them.
    pub(super) fn cancel_all(&mut self) {
        let closed = self.handle.streams.borrow_mut().close_all();
        closed.into_iter().for_each(ServedBy::cancel);
        self.calls.clear();
        self.pacer = Pacer::default();
        self.count_unread(0);
    }
}

/// Runs concurrently with the I/O loop of a connection. Begins the graceful shutdown when the member stops or the
/// service hangs up, aborts responses that the client does not read, sends keepalive PINGs, and answers PINGs that were
/// held back. Returns only if the client does not answer a keepalive PING, or stays after a hang-up.
pub(super) async fn supervise<S: Service>(
    handle: &ConnectionHandle,
    thread: &ThreadContext,
    hang_up: Arc<HangUp>,
) -> End {
    let mut stopping = thread.stopping.clone();
    let drain = async {
        // This fails only when the sender is dropped, which also means a stop.
        let _ = stopping.wait_for(|stop| *stop).await;
        handle.streams.borrow_mut().drain();
        pending().await
    };
    let hung_up = async {
        hang_up.wait().await;
        handle.streams.borrow_mut().drain();
        Box::pin(tokio::time::sleep(HANG_UP_GRACE)).await;
        End::Lost
    };
    let end_unread = async {
        loop {
            handle.answer_waits.notified().await;
            while handle.streams.borrow().has_waiting_answers() {
                tokio::time::sleep(thread.answer_check_interval).await;
                let mut streams = handle.streams.borrow_mut();
                for stream in streams.unread_answers(thread.answers.is_tight()) {
                    streams.abort(stream, S::error_trailers(Error::AnswerUnread).into());
                }
            }
        }
    };
    let release_pongs = async {
        loop {
            handle.pong_held.notified().await;
            tokio::time::sleep(pings::HOLD_MAX).await;
            handle.streams.borrow_mut().out.release_pong();
        }
    };
    tokio::select! {
        end = release_pongs => end,
        () = keep_alive(handle, thread.transport) => End::Lost,
        end = drain => end,
        end = hung_up => end,
        end = end_unread => end,
    }
}

/// Sends a PING when nothing was received for the keepalive interval. Returns when the client does not answer in time.
async fn keep_alive(handle: &ConnectionHandle, transport: TransportOptions) {
    let interval = transport.keepalive_interval.max(Duration::from_secs(1));
    let (mut before, mut silent_looks) = (handle.received_bytes.get(), 0);
    loop {
        tokio::time::sleep(interval / KEEPALIVE_CHECKS).await;
        silent_looks += 1;
        if handle.received_bytes.get() != before {
            (before, silent_looks) = (handle.received_bytes.get(), 0);
        }
        if silent_looks < KEEPALIVE_CHECKS {
            continue;
        }
        silent_looks = 0;
        handle.streams.borrow_mut().out.put_ping(b"daymark?");
        let pong = tokio::time::timeout(transport.keepalive_timeout, handle.pong.notified()).await;
        if pong.is_err() && handle.received_bytes.get() == before {
            tracing::debug!("closing an HTTP/2 connection that does not answer a PING");
            return;
        }
    }
}

#[cfg(test)]
mod tests;
