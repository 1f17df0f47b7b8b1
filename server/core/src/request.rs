//! The types in which a transport (gRPC or the JSON gateway) hands calls to the rest of the server, so that no service
//! depends on a transport.
//!
//! A call consists of a [`Context`] and a [`Request`] or [`StreamRequest`]. A unary call
//! returns a [`Reply`]. A streaming call pushes its responses into a [`Sink`], from which the transport takes them. A
//! call stays on the thread that serves its connection, so sinks and request streams are not `Send`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::etcdserverpb as pb;
use daymark_api::v3electionpb;
use futures_util::stream::LocalBoxStream;
use smallvec::SmallVec;

pub use crate::context::{Awareness, Caller, Context, HangUp, Route};
use crate::error::Error;
use crate::limits;
use crate::response::{LongMessage, PieceReader};
pub use crate::rpc::{Reply, Request};
use crate::subject::Client;

/// The request of a server-streaming call. Each method has a variant with etcd's request message.
#[derive(Clone, Debug)]
pub enum StreamRequest {
    RangeStream(pb::RangeRequest),
    Observe(v3electionpb::LeaderRequest),
    Snapshot(pb::SnapshotRequest),
}

/// The messages that the client sends in a streaming call. The stream ends after the client's last message. If the
/// stream yields an error, that error is the last item. It means that a message could not be decoded, or that the
/// client has disconnected.
pub type RequestStream<T> = LocalBoxStream<'static, Result<T, Error>>;

/// One encoded protobuf message, split into parts so that several streams can share a part. For example, many watchers
/// may receive the same event. The message is the concatenation of the parts. The transport adds its own framing.
pub type MessageParts = SmallVec<Bytes, 3>;

/// Counts the bytes that wait in a set of [`Sink`]s, to limit the memory that slow clients take together. A buffer that
/// several sinks share counts once, until the last of them drops it.
pub struct Backlog {
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The backlog of which this one is a part.
    whole: Option<Arc<Backlog>>,
}

impl Backlog {
    /// Creates an empty backlog. While the count is `bytes_max` or more, each sink of the backlog has room for only one
    /// message at a time.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes: AtomicUsize::new(0), bytes_max, whole: None })
    }

    /// Creates a backlog for one tenant, who may take a quarter of this one. Its bytes count in both.
    pub fn quarter(self: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { bytes: AtomicUsize::new(0), bytes_max: self.bytes_max / 4, whole: Some(self.clone()) })
    }

    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.whole.iter().for_each(|whole| _ = whole.bytes.fetch_add(bytes, Ordering::Relaxed));
    }

    fn remove(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.whole.iter().for_each(|whole| _ = whole.bytes.fetch_sub(bytes, Ordering::Relaxed));
    }

    /// The bytes that are counted at the moment.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds the size of `bytes` to the count, until the last clone of the returned `Bytes` is dropped.
    pub fn count(self: &Arc<Self>, bytes: Vec<u8>) -> Bytes {
        self.add(bytes.len());
        Bytes::from_owner(Counted { bytes, backlog: self.clone() })
    }

    /// How many bytes may be added before the limit is reached.
    pub fn room(&self) -> usize {
        let room = |backlog: &Self| backlog.bytes_max.saturating_sub(backlog.bytes());
        room(self).min(self.whole.as_deref().map_or(usize::MAX, room))
    }
}

struct Counted {
    bytes: Vec<u8>,
    backlog: Arc<Backlog>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.backlog.remove(self.bytes.len());
    }
}

/// The responses of a streaming call: a queue of encoded messages. The producer (a service) pushes messages, and the
/// transport takes them as fast as the client reads. Clones are handles of the same queue.
///
/// The queue has a size limit, but does not enforce it. The [credit](Sink::credit) is the number of bytes that the
/// producer may still push. The producer must check the credit, and wait while the credit is 0.
#[derive(Clone)]
pub struct Sink {
    shared: Rc<RefCell<SinkState>>,
}

struct SinkState {
    /// `queued_bytes` is the sum of the sizes of its messages.
    queue: VecDeque<MessageParts>,
    /// Each has a message without parts in its place in `queue`.
    long: VecDeque<LongMessage>,
    queued_bytes: usize,
    /// See [`Sink::progress`].
    progress: u32,
    bytes_max: usize,
    /// The count that this sink shares with others. It includes the memory of the messages in `queue`.
    backlog: Option<Arc<Backlog>>,
    /// The connection is closed: nothing more will be sent.
    closed: bool,
    /// How the call ends after the queue is empty. Set once.
    end: Option<Result<(), Error>>,
    /// Whether the call ends without waiting for the client to read.
    is_given_up: bool,
    /// The transport, if it waits for a message.
    reader: Option<Waker>,
    /// Called when credit returns after it was used up, and when the connection closes.
    on_credit: Option<Rc<dyn Fn()>>,
    /// Whether the credit was used up and has not returned yet. Then `queue` is not empty.
    awaits_credit: bool,
    /// Who reads the responses, for `daymark top`.
    client: Client,
    /// Reads the long messages.
    piece_reader: Option<Arc<dyn PieceReader>>,
    /// The sum of the sizes of all messages so far.
    pushed_bytes: usize,
    /// See [`Sink::set_meter`].
    meter: Option<Rc<EventMeter>>,
}

/// Gets the bytes of events that a stream is sent, and whether they are live, as opposed to read from history.
pub type EventMeter = dyn Fn(usize, bool);

/// An empty queue keeps its memory up to this capacity.
const KEPT_CAPACITY: usize = 16;

/// The memory of a message beside its bytes. A long list of parts is on the heap.
fn message_bytes(parts: &MessageParts) -> usize {
    let list_bytes = if parts.spilled() { parts.capacity() * size_of::<Bytes>() } else { 0 };
    size_of::<MessageParts>() + list_bytes
}

fn bytes_of(parts: &MessageParts) -> usize {
    message_bytes(parts) + parts.iter().map(Bytes::len).sum::<usize>()
}

impl SinkState {
    fn bytes_max_now(&self) -> usize {
        // If the shared backlog is full, a client that reads still gets one message at a time.
        if self.backlog.as_ref().is_some_and(|backlog| backlog.room() == 0) { 1 } else { self.bytes_max }
    }

    fn forget_message(&self, parts: &MessageParts) {
        if let Some(backlog) = &self.backlog {
            backlog.remove(message_bytes(parts));
        }
    }

    fn clear(&mut self) {
        self.queue.iter().for_each(|parts| self.forget_message(parts));
        self.queue = VecDeque::new();
        self.long = VecDeque::new();
        self.queued_bytes = 0;
    }
}

impl Drop for SinkState {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The result of [`Sink::take`].
pub enum NextMessage {
    /// The next message.
    Message(MessageParts),
    /// The next message, which the transport reads as it sends it.
    Long(LongMessage),
    /// The queue is empty and the call has ended with this status.
    End(Result<(), Error>),
    /// The queue is empty. The sink wakes the waker that was passed to `take` when a message arrives or the call ends.
    Pending,
}

impl Sink {
    /// Creates a sink that queues about `bytes_max` bytes. The last message that is pushed may exceed the limit.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            shared: Rc::new(RefCell::new(SinkState {
                queue: VecDeque::new(),
                long: VecDeque::new(),
                queued_bytes: 0,
                progress: 0,
                bytes_max,
                backlog: None,
                closed: false,
                end: None,
                is_given_up: false,
                reader: None,
                on_credit: None,
                awaits_credit: false,
                client: Client::default(),
                piece_reader: None,
                pushed_bytes: 0,
                meter: None,
            })),
        }
    }

    /// Notes who reads the responses.
    pub fn set_client(&self, client: Client) {
        self.shared.borrow_mut().client = client;
    }

    /// Sets the [`LongMessage::reader`] of all long messages.
    pub fn set_piece_reader(&self, reader: Arc<dyn PieceReader>) {
        self.shared.borrow_mut().piece_reader = Some(reader);
    }

    /// What was passed to [`Sink::set_client`].
    pub fn client(&self) -> Client {
        self.shared.borrow().client.clone()
    }

    /// Sets what [`Sink::meter_events`] calls.
    pub fn set_meter(&self, meter: Rc<EventMeter>) {
        self.shared.borrow_mut().meter = Some(meter);
    }

    /// Reports events to the meter, if there is one.
    pub fn meter_events(&self, bytes: usize, is_live: bool) {
        self.shared.borrow().meter.iter().for_each(|meter| meter(bytes, is_live));
    }

    /// The bytes of all messages that were queued so far.
    pub fn pushed_bytes(&self) -> usize {
        self.shared.borrow().pushed_bytes
    }

    /// Adds this sink to `backlog`. The backlog's limit then also restricts the sink's credit. The sink must be empty.
    pub fn join_backlog(&self, backlog: &Arc<Backlog>) {
        self.shared.borrow_mut().backlog = Some(backlog.clone());
    }

    /// Like [`Sink::wait_for_credit`], but ends the call with [`Sink::give_up`] if the client reads nothing for a
    /// [`Sink::read_timeout`]. Use this method for a stream that holds memory or disk space that other calls need.
    pub async fn wait_for_reader(&self) {
        let mut progress = self.shared.borrow().progress;
        while tokio::time::timeout(self.read_timeout(), self.wait_for_credit()).await.is_err() {
            let before = std::mem::replace(&mut progress, self.shared.borrow().progress);
            if before == progress {
                self.give_up();
            }
        }
    }

    /// Returns how many bytes the producer may push now. After a result of 0, the credit stays 0 until the queue has
    /// drained to half of its limit. The sink then calls the callback that was set with [`Sink::on_credit`].
    pub fn credit(&self) -> usize {
        let mut state = self.shared.borrow_mut();
        // There is no credit until the callback, even if other sinks make room. Otherwise the
        // producer would be refused and called back over and over.
        if state.awaits_credit {
            return 0;
        }
        let credit = state.bytes_max_now().saturating_sub(state.queued_bytes);
        state.awaits_credit = credit == 0;
        credit
    }

    /// Queues a message. The message is dropped if the connection is closed or the call has ended.
    pub fn push(&self, parts: MessageParts) {
        let waker = {
            let mut state = self.shared.borrow_mut();
            if state.closed || state.end.is_some() {
                return;
            }
            let bytes = bytes_of(&parts);
            state.queued_bytes += bytes;
            state.pushed_bytes += bytes - message_bytes(&parts);
            if let Some(backlog) = &state.backlog {
                backlog.add(message_bytes(&parts));
            }
            state.queue.push_back(parts);
            state.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Queues a long message, which uses up the credit. The producer must not push messages without parts.
    pub fn push_long(&self, mut message: LongMessage) {
        if self.is_closed() {
            return;
        }
        {
            let mut state = self.shared.borrow_mut();
            message.reader.clone_from(&state.piece_reader);
            state.queued_bytes += limits::STREAM_QUEUE_BYTES_MAX;
            state.pushed_bytes += message.byte_len();
            state.long.push_back(message);
        }
        self.push(MessageParts::new());
    }

    /// A number that changes as long as the client reads; `None` if the transport waits for a message.
    pub fn progress(&self) -> Option<u32> {
        let state = self.shared.borrow();
        state.reader.is_none().then_some(state.progress)
    }

    /// For the transport: notes that the client has read a piece of a message.
    pub fn note_progress(&self) {
        let mut state = self.shared.borrow_mut();
        state.progress = state.progress.wrapping_add(1);
    }

    /// Ends the call with the status `end`, after the queued messages are sent. Only the first status counts.
    pub fn finish(&self, end: Result<(), Error>) {
        let waker = {
            let mut state = self.shared.borrow_mut();
            if state.end.is_none() {
                state.end = Some(end);
            }
            state.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether the connection is closed or the call has ended.
    pub fn is_closed(&self) -> bool {
        let state = self.shared.borrow();
        state.closed || state.end.is_some()
    }

    /// Sets the callback for when credit returns after it was 0, and for when the connection closes.
    pub fn on_credit(&self, call: Rc<dyn Fn()>) {
        self.shared.borrow_mut().on_credit = Some(call);
    }

    /// Waits for credit, or until the sink is closed. This method replaces the `on_credit` callback. So use it only if
    /// the stream has one producer, and that producer sets no callback.
    pub async fn wait_for_credit(&self) {
        poll_fn(|context| {
            if self.is_closed() || self.credit() > 0 {
                return Poll::Ready(());
            }
            let waker = context.waker().clone();
            self.on_credit(Rc::new(move || waker.wake_by_ref()));
            Poll::Pending
        })
        .await;
    }

    /// How long the client may take to read half of a full queue. The time follows from the minimum reading rate that
    /// the server demands of every client. A shorter time would end streams on slow links. Flow-control windows and
    /// buffers accept several hundred kilobytes at once, so on a slow link the server sees progress only rarely.
    pub fn read_timeout(&self) -> Duration {
        let bytes = self.shared.borrow().bytes_max / 2;
        limits::ANSWER_CHECK_INTERVAL.mul_f64(bytes as f64 / limits::ANSWER_PROGRESS_BYTES as f64)
    }

    /// Discards the queued messages and ends the call with [`Error::AnswerUnread`], because the client has stopped
    /// reading. The transport aborts the stream at once, because an orderly end would require the client to read.
    pub fn give_up(&self) {
        self.abort(Error::AnswerUnread);
    }

    /// As [`Sink::give_up`], with any error. It replaces the status of a call that has ended with messages in its queue.
    pub fn abort(&self, error: Error) {
        {
            let mut state = self.shared.borrow_mut();
            state.clear();
            (state.is_given_up, state.end) = (true, None);
        }
        self.finish(Err(error));
        let producer = self.shared.borrow().on_credit.clone();
        producer.into_iter().for_each(|call| call());
    }

    /// For the transport: whether [`Sink::give_up`] was called.
    pub fn is_given_up(&self) -> bool {
        self.shared.borrow().is_given_up
    }

    /// For the transport: whether a message is queued.
    pub fn has_message(&self) -> bool {
        !self.shared.borrow().queue.is_empty()
    }

    /// For the transport: whether the next message is a long one.
    pub fn is_long_next(&self) -> bool {
        self.shared.borrow().queue.front().is_some_and(MessageParts::is_empty)
    }

    /// For the transport: removes and returns the next message. If there is none, returns the final status of the call,
    /// or registers `waker` if the call has not ended.
    pub fn take(&self, waker: &Waker) -> NextMessage {
        let (taken, call) = {
            let mut state = self.shared.borrow_mut();
            match state.queue.pop_front() {
                Some(parts) => {
                    state.queued_bytes -= bytes_of(&parts);
                    state.forget_message(&parts);
                    if state.queue.is_empty() && state.queue.capacity() > KEPT_CAPACITY {
                        state.queue = VecDeque::new();
                    }
                    state.progress = state.progress.wrapping_add(1);
                    let message = if parts.is_empty()
                        && let Some(long) = state.long.pop_front()
                    {
                        state.queued_bytes -= limits::STREAM_QUEUE_BYTES_MAX;
                        NextMessage::Long(long)
                    } else {
                        NextMessage::Message(parts)
                    };
                    let refill = state.awaits_credit && state.queued_bytes <= state.bytes_max_now() / 2;
                    let call = if refill { state.on_credit.clone() } else { None };
                    state.awaits_credit &= !refill;
                    (message, call)
                }
                None => match &state.end {
                    Some(end) => (NextMessage::End(end.clone()), None),
                    None => {
                        state.reader = Some(waker.clone());
                        (NextMessage::Pending, None)
                    }
                },
            }
        };
        if let Some(call) = call {
            call();
        }
        taken
    }

    /// For the transport: discards the queued messages and notifies the producer, because the connection is closed.
    pub fn close(&self) {
        let call = {
            let mut state = self.shared.borrow_mut();
            state.closed = true;
            state.clear();
            state.on_credit.clone()
        };
        if let Some(call) = call {
            call();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_messages_count_with_their_overhead() {
        const BYTES: usize = 10_000;
        let (sink, mut messages) = (Sink::new(BYTES), 0);
        while sink.credit() > 0 {
            sink.push(MessageParts::from_iter([Bytes::from_static(b"x")]));
            messages += 1;
        }
        assert!(messages <= BYTES / size_of::<MessageParts>() + 1, "{messages} messages");
    }
}
