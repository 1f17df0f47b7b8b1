//! The boundary between transports and services: who calls ([`Context`]), calls ([`Request`]), answers ([`Reply`]) and
//! streams of answers ([`Sink`]). This module knows no transport, no raft and no storage.
//!
//! Everything here belongs to one net thread and is not `Send`.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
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

use crate::error::Error;
use crate::limits;
pub use crate::rpc::{Reply, Request};

/// The caller, as far as the transport knows it.
#[derive(Clone, Default)]
pub struct Context {
    /// The remote address. Unix sockets and simulations have none.
    pub peer: Option<SocketAddr>,
    /// The auth token, from the metadata `token`, or else `authorization` without `Bearer `.
    pub token: Option<Bytes>,
    /// The common name of the verified client certificate. Connections without a certificate and calls through the JSON
    /// gateway have none. As in etcd, it identifies the user if there is no token.
    pub certificate_name: Option<Arc<str>>,
    /// Whether the call must fail instead of waiting if there is no leader (metadata `hasleader: true`).
    pub requires_leader: bool,
    /// The metadata `client-api-version`, or its bytes if they are not UTF-8.
    pub client_api_version: Option<Result<String, Bytes>>,
}

impl std::fmt::Debug for Context {
    /// The token is left out, because it is as good as a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Context");
        shown.field("peer", &self.peer).field("has_token", &self.token.is_some());
        shown.field("certificate_name", &self.certificate_name).finish_non_exhaustive()
    }
}

/// A call with a stream of answers. Each method has a variant with the message of etcd.
#[derive(Clone, Debug)]
pub enum StreamRequest {
    RangeStream(pb::RangeRequest),
    Observe(v3electionpb::LeaderRequest),
    Snapshot(pb::SnapshotRequest),
}

/// The messages of a streaming call. The stream ends when the client has sent its last message. An
/// error is the last item: the message could not be decoded, or the client is gone.
pub type RequestStream<T> = LocalBoxStream<'static, Result<T, Error>>;

/// An encoded message in parts. Streams share parts, such as an event that many watchers receive.
/// Together, the parts are the protobuf bytes; the transport adds its own framing.
pub type MessageParts = SmallVec<[Bytes; 3]>;

/// Counts the unread bytes of many sinks. Bytes that sinks share count once, as long as one of them has them.
pub struct Backlog {
    bytes: AtomicUsize,
    bytes_max: usize,
}

impl Backlog {
    /// An empty count. Above `bytes_max`, a sink has credit only while it is empty.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes: AtomicUsize::new(0), bytes_max })
    }

    /// The counted bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Adds the size of `bytes` to the count, until the last clone of the returned `Bytes` is dropped.
    pub fn count(self: &Arc<Self>, bytes: Vec<u8>) -> Bytes {
        self.bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        Bytes::from_owner(Counted { bytes, backlog: self.clone() })
    }

    /// How many more bytes fit.
    pub fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes())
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
        self.backlog.bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

/// The responses of a streaming call: a queue of encoded messages. Its producer bounds it by asking
/// for [`Sink::credit`]. Clones are handles of the same queue.
#[derive(Clone)]
pub struct Sink {
    shared: Rc<RefCell<SinkState>>,
}

struct SinkState {
    /// `queued_bytes` is the sum of the sizes of its messages.
    queue: VecDeque<MessageParts>,
    queued_bytes: usize,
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
}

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
            backlog.bytes.fetch_sub(message_bytes(parts), Ordering::Relaxed);
        }
    }

    fn clear(&mut self) {
        self.queue.iter().for_each(|parts| self.forget_message(parts));
        self.queue = VecDeque::new();
        self.queued_bytes = 0;
    }
}

impl Drop for SinkState {
    fn drop(&mut self) {
        self.clear();
    }
}

/// What the transport gets from a [`Sink`].
pub enum NextMessage {
    /// The next message.
    Message(MessageParts),
    /// The call has ended.
    End(Result<(), Error>),
    /// There is nothing yet. The sink calls the given waker later.
    Pending,
}

impl Sink {
    /// A sink for about `bytes_max` bytes. One message may exceed it.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            shared: Rc::new(RefCell::new(SinkState {
                queue: VecDeque::new(),
                queued_bytes: 0,
                bytes_max,
                backlog: None,
                closed: false,
                end: None,
                is_given_up: false,
                reader: None,
                on_credit: None,
                awaits_credit: false,
            })),
        }
    }

    /// Bounds the credit by `backlog`, too. The sink must be empty.
    pub fn share(&self, backlog: &Arc<Backlog>) {
        self.shared.borrow_mut().backlog = Some(backlog.clone());
    }

    /// Waits for credit. This is for streams that hold memory or disk space which others need: if the client has
    /// stopped reading, the call ends.
    pub async fn wait_for_reader(&self) {
        if tokio::time::timeout(self.read_timeout(), self.wait_for_credit()).await.is_err() {
            self.give_up();
        }
    }

    /// The credit: how many bytes may be pushed now. If it is 0, the producer must wait for the callback that
    /// `on_credit` sets.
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

    /// Queues a message. It is dropped if the connection is closed or the call has ended.
    pub fn push(&self, parts: MessageParts) {
        let waker = {
            let mut state = self.shared.borrow_mut();
            if state.closed || state.end.is_some() {
                return;
            }
            state.queued_bytes += bytes_of(&parts);
            if let Some(backlog) = &state.backlog {
                backlog.bytes.fetch_add(message_bytes(&parts), Ordering::Relaxed);
            }
            state.queue.push_back(parts);
            state.reader.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Ends the call after the queued messages. Only the first call counts.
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

    /// Waits for credit, or until the sink is closed. Only for streams with one producer that sets no callback, because
    /// this replaces the callback.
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

    /// How long the client may take to read half of a full queue. This follows from the lowest rate at which a client
    /// must read any answer. A shorter time would end streams on slow links, whose windows and buffers take some
    /// hundred kilobytes at once.
    pub fn read_timeout(&self) -> Duration {
        let bytes = self.shared.borrow().bytes_max / 2;
        limits::ANSWER_CHECK_INTERVAL.mul_f64(bytes as f64 / limits::ANSWER_PROGRESS_BYTES as f64)
    }

    /// Ends the call without the queued messages, because the client has stopped reading. The
    /// transport ends it at once, since an orderly end would wait for the client, too.
    pub fn give_up(&self) {
        {
            let mut state = self.shared.borrow_mut();
            state.clear();
            state.is_given_up = true;
        }
        self.finish(Err(Error::AnswerUnread));
    }

    /// For the transport: whether the call ends without the queued messages.
    pub fn is_given_up(&self) -> bool {
        self.shared.borrow().is_given_up
    }

    /// For the transport: whether there is a message.
    pub fn has_message(&self) -> bool {
        !self.shared.borrow().queue.is_empty()
    }

    /// For the transport: the next message or the end, if there is one.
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
                    let refill = state.awaits_credit && state.queued_bytes <= state.bytes_max_now() / 2;
                    let call = if refill { state.on_credit.clone() } else { None };
                    state.awaits_credit &= !refill;
                    (NextMessage::Message(parts), call)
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

    /// For the transport: closes the sink, because the connection is closed.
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
