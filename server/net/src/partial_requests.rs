//! Limits the memory of partial requests: requests whose bodies are still arriving. The body readers of gRPC and of the
//! JSON gateway create a [`PartialRequest`] for each body. They poll the `PartialRequest` while they wait for data. The
//! limits apply to each net thread (a thread that serves client connections) separately.
//!
//! A request is "large" if it exceeds the initial HTTP/2 flow-control window, and "small" otherwise. Each kind has its
//! own memory limit. The body of a small request is read without delay. If the small requests together exceed their
//! limit, those that have waited longest for their clients are refused. A large request must first reserve its memory.
//! Until then flow control stops the client. There is no timeout: a request whose client stops sending is refused only
//! when other requests need its memory.
//!
//! A distant client would wait a round trip for each such reservation. So while memory is ample, a few connections get
//! an *advance*, and send large requests unasked. They are so few that all which they may send has room to wait.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::{limits, machine};
use futures_util::future::LocalBoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use super::PARTIAL_REQUESTS_BYTES_MAX;
use super::http2::LARGE_CONNECTION_WINDOW_BYTES;
use super::listen::eviction::{EvictionQueue, Waiter};

/// The memory that is counted for a partial request in addition to its body.
pub(crate) const PARTIAL_REQUEST_OVERHEAD_BYTES: usize = 4 * 1024;
/// The maximum number of large requests of one net thread that wait for memory. Further ones are refused. Each may
/// already have sent one flow-control window of data.
const WAITING_MAX: usize = 1024;
/// What such a request holds if it has kept to the usual window. The gateway reads one more piece.
const UNASKED_BYTES_MAX: usize = 128 << 10;
/// A client is distant if a large request has taken this long to arrive.
const DISTANT: Duration = Duration::from_millis(20);
/// While other requests wait for memory, a large request must receive at least `PROGRESS_BYTES` in each interval of
/// this length. Even a slow client achieves that: if it sends 40 such requests at once, a frame of 16 KiB for each in
/// turn, it needs only 0.3 Mbit/s.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
const PROGRESS_BYTES: usize = 8 * 1024;

/// The memory limits that all partial requests of one net thread share.
pub(crate) struct PartialRequests {
    /// Small requests that wait for their clients. Their weight is their size in bytes.
    waiting: Arc<EvictionQueue>,
    /// The free memory for large requests, in bytes.
    memory: Arc<Semaphore>,
    memory_bytes: usize,
    /// The advances that are left.
    advances: Arc<Semaphore>,
    /// Large requests that have come unasked, and wait for memory. Only clients that ignore the end of their advance
    /// can fill this queue.
    unasked: Arc<EvictionQueue>,
    waiting_for_memory: Cell<usize>,
    progress_interval: Duration,
}

impl Default for PartialRequests {
    fn default() -> Self {
        let machine_bytes = machine::memory_bytes();
        let memory_bytes = limits::queue_bytes(limits::LARGE_REQUESTS_BYTES_MAX, machine_bytes);
        Self {
            waiting: EvictionQueue::new(limits::queue_bytes(PARTIAL_REQUESTS_BYTES_MAX, machine_bytes)),
            memory: Arc::new(Semaphore::new(memory_bytes)),
            memory_bytes,
            advances: Arc::new(Semaphore::new(memory_bytes / LARGE_CONNECTION_WINDOW_BYTES as usize)),
            unasked: EvictionQueue::new(memory_bytes),
            waiting_for_memory: Cell::new(0),
            progress_interval: PROGRESS_INTERVAL,
        }
    }
}

#[cfg(test)]
impl PartialRequests {
    /// The total size of the small requests that wait for more data from their clients.
    pub fn bytes(&self) -> usize {
        self.waiting.weight()
    }
}

/// The request message of a unary or server-streaming call, after it has arrived completely.
#[derive(Debug)]
pub(crate) struct Received {
    /// The message, encoded as protobuf.
    pub message: Bytes,
    /// The memory reserved for a large request; `None` for a small one. The caller keeps the reservation until the
    /// request is answered, because a write request needs as much memory again on its way to the Raft log.
    pub memory: Option<MemoryPermit>,
}

impl From<Bytes> for Received {
    fn from(message: Bytes) -> Self {
        Self { message, memory: None }
    }
}

/// A reservation of memory for one large request. Dropping the permit releases the memory.
#[derive(Debug)]
pub(crate) struct MemoryPermit(#[expect(dead_code, reason = "held until it is dropped")] OwnedSemaphorePermit);

/// Accounts for the memory of one request while its body is being received.
pub(crate) struct PartialRequest {
    all: Rc<PartialRequests>,
    waiter: Waiter,
    asks: Option<MemoryRequest>,
    memory: Option<MemoryPermit>,
    /// When it has got that memory.
    served_at: Option<Instant>,
    /// The timer of the next progress check, and the size of the request at the last one.
    progress: Option<(Pin<Box<Sleep>>, usize)>,
}

/// A large request that waits for memory.
struct MemoryRequest {
    all: Rc<PartialRequests>,
    permit: LocalBoxFuture<'static, Option<MemoryPermit>>,
    unasked: Waiter,
}

impl Drop for MemoryRequest {
    fn drop(&mut self) {
        self.all.waiting_for_memory.set(self.all.waiting_for_memory.get() - 1);
    }
}

impl PartialRequest {
    /// Starts to account for a request. `all` holds the limits of the request's net thread.
    pub fn new(all: Rc<PartialRequests>) -> Self {
        let waiter = Waiter::new(&all.waiting);
        Self { all, waiter, asks: None, memory: None, served_at: None, progress: None }
    }

    /// Whether [`Self::poll_memory`] has reserved memory for this request.
    pub fn has_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Whether [`Self::poll_memory`] is pending.
    pub fn waits_for_memory(&self) -> bool {
        self.asks.is_some()
    }

    /// Whether this is a large request of a distant client, and at least half of the memory for such is free.
    pub fn deserves_advance(&self) -> bool {
        self.served_at.is_some_and(|at| at.elapsed() >= DISTANT)
            && self.all.memory.available_permits() >= self.all.memory_bytes / 2
    }

    /// Takes one of the net thread's advances, if one is left.
    pub fn grant_advance(&self) -> Option<OwnedSemaphorePermit> {
        self.all.advances.clone().try_acquire_owned().ok()
    }

    /// Reserves `bytes` of memory for a large request, and is pending until that much is free. Fails only if
    /// `WAITING_MAX` other requests are already waiting.
    pub fn poll_memory(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.asks.is_none() {
            if self.all.waiting_for_memory.get() >= WAITING_MAX {
                return Poll::Ready(Err(Error::TooManyRequests));
            }
            self.waiter.leave();
            self.all.waiting_for_memory.set(self.all.waiting_for_memory.get() + 1);
            // A request that is larger than all of the memory waits until no other request has any.
            let permit = self.all.memory.clone().acquire_many_owned(bytes.min(self.all.memory_bytes) as u32);
            let permit = Box::pin(async { permit.await.ok().map(MemoryPermit) });
            self.asks = Some(MemoryRequest { all: self.all.clone(), permit, unasked: Waiter::new(&self.all.unasked) });
        }
        if let Some(asks) = &mut self.asks {
            self.memory = ready!(asks.permit.as_mut().poll(cx));
        }
        (self.asks, self.served_at) = (None, Some(Instant::now()));
        Poll::Ready(Ok(()))
    }

    /// Checks whether the request has to be refused because other requests need its memory. The body reader calls this
    /// whenever it waits for more data. `bytes` is the memory that the request occupies so far. Returns the error for
    /// the client if the request is refused, and is pending otherwise.
    pub fn poll_wait(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        if let Some(asks) = &mut self.asks {
            let unasked_bytes = bytes.saturating_sub(UNASKED_BYTES_MAX);
            return asks.unasked.poll_evicted(unasked_bytes, cx).map(|()| Error::BodyStalled);
        }
        if self.memory.is_some() {
            return self.poll_stalled(bytes, cx);
        }
        self.waiter.poll_evicted(bytes, cx).map(|()| Error::BodyStalled)
    }

    /// Returns an error if the client sends hardly anything while others wait for memory.
    fn poll_stalled(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        let interval = self.all.progress_interval;
        let (check, before) = self.progress.get_or_insert_with(|| (Box::pin(sleep(interval)), bytes));
        while check.as_mut().poll(cx).is_ready() {
            if self.all.waiting_for_memory.get() > 0 && bytes < *before + PROGRESS_BYTES {
                return Poll::Ready(Error::BodyStalled);
            }
            *before = bytes;
            check.as_mut().reset(Instant::now() + interval);
        }
        Poll::Pending
    }

    /// Records that the request has arrived completely. After that, the limits on partial requests cannot refuse it.
    /// For a large request, returns the reservation. The caller keeps the reservation with the received message.
    pub fn end(&mut self) -> Option<MemoryPermit> {
        self.waiter.leave();
        (self.asks, self.progress) = (None, None);
        self.memory.take()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;

    use super::*;

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        runtime.expect("a runtime").block_on(test);
    }

    #[test]
    fn all_that_advances_let_in_has_room_to_wait() {
        run(async {
            let all = Rc::<PartialRequests>::default();
            let mut first = PartialRequest::new(all.clone());
            let advances: Vec<_> = std::iter::from_fn(|| first.grant_advance()).take(1000).collect();
            poll_fn(|cx| first.poll_memory(all.memory_bytes, cx)).await.expect("all of it");
            // Small requests have memory of their own.
            let mut small = PartialRequest::new(all.clone());
            assert!(poll_fn(|cx| small.poll_wait(all.memory_bytes, cx)).now_or_never().is_none());
            let is_refused = |request: &mut PartialRequest| {
                assert!(poll_fn(|cx| request.poll_memory(1 << 20, cx)).now_or_never().is_none());
                poll_fn(|cx| request.poll_wait(1 << 20, cx)).now_or_never().is_some()
            };
            let mut unasked = Vec::new();
            for may_be_refused in [false, true] {
                let more = advances.len() * (LARGE_CONNECTION_WINDOW_BYTES >> 20) as usize;
                unasked.extend((0..more).map(|_| PartialRequest::new(all.clone())));
                unasked.iter_mut().for_each(|request| _ = is_refused(request));
                assert_eq!(unasked.iter_mut().any(is_refused), may_be_refused, "{} advances", advances.len());
            }
        });
    }

    #[test]
    fn large_requests_wait_for_memory_in_their_order() {
        run(async {
            let all = Rc::<PartialRequests>::default();
            let mut requests = [(); 4].map(|()| PartialRequest::new(all.clone()));
            let half = limits::LARGE_REQUESTS_BYTES_MAX / 2;
            let has_memory = |request: &mut PartialRequest, bytes| {
                let memory = poll_fn(|cx| request.poll_memory(bytes, cx)).now_or_never();
                assert!(memory.is_none_or(|memory| memory.is_ok()));
                request.has_memory()
            };
            let [first, second, third, fourth] = &mut requests;
            assert!(has_memory(first, half) && has_memory(second, half));
            assert!(!has_memory(third, 10 * half) && !has_memory(fourth, 1));
            let memory = first.end();
            assert!(!has_memory(third, 10 * half), "the memory goes with the message");
            drop(memory);
            assert!(!has_memory(third, 10 * half) && !has_memory(fourth, 1), "nobody overtakes");
            second.end();
            assert!(has_memory(third, 10 * half) && !has_memory(fourth, 1));
            third.end();
            assert!(has_memory(fourth, 1));
            assert_eq!(all.waiting_for_memory.get(), 0);
        });
    }

    #[test]
    fn only_stalled_requests_make_room_for_others() {
        run(async {
            let interval = Duration::from_millis(10);
            let all = Rc::new(PartialRequests { progress_interval: interval, ..PartialRequests::default() });
            let [mut slow, mut other] = [(); 2].map(|()| PartialRequest::new(all.clone()));
            poll_fn(|cx| slow.poll_memory(limits::LARGE_REQUESTS_BYTES_MAX, cx)).await.expect("memory");
            // Each poll finds at most one check due, however late it comes.
            let mut wait = async |bytes| {
                sleep(2 * interval).await;
                poll_fn(|cx| slow.poll_wait(bytes, cx)).now_or_never()
            };
            assert!(wait(1).await.is_none(), "the first interval begins");
            assert!(wait(1).await.is_none() && wait(1).await.is_none(), "nobody needs its memory");
            assert!(poll_fn(|cx| other.poll_memory(1, cx)).now_or_never().is_none());
            for checks in 1..4 {
                assert!(wait(1 + checks * 2 * PROGRESS_BYTES).await.is_none(), "it makes progress");
            }
            assert_eq!(wait(1 + 6 * PROGRESS_BYTES).await, Some(Error::BodyStalled));
        });
    }
}
