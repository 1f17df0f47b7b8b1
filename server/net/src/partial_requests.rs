//! Limits the memory of requests, and slows their clients down when it runs short. The body readers of gRPC and of the
//! JSON gateway create a [`PartialRequest`] for each body that has not arrived at once. All net threads share the limits.
//!
//! | request | size | reserves memory until it is answered |
//! |---|---|---|
//! | small | up to [`SMALL_BYTES_MAX`] | never |
//! | medium | up to the initial HTTP/2 window | once it is complete, so a silent client delays no other |
//! | large | more | before flow control lets its client send the rest |
//!
//! Until it has a reservation, a request *waits*, either for its client or for memory. The more the waiting requests
//! hold, the more is done about it:
//!
//! 1. Above a quarter of their limit, the connections that hold much are paced, see `http2/pacing.rs`.
//! 2. Above half, such connections are read one at a time, until their clients have learned of the pace.
//! 3. Above the limit, the requests that have made no progress for longest are refused. There is no timeout. While
//!    it is the member that holds requests back, they may first borrow spare memory.
//!
//! A distant client would wait a round trip for the reservation of each large request. So while memory is ample, a few
//! connections get an *advance*, and send large requests unasked. They are so few that all they may send has room to wait.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::memory::{self, Pressure, Use};
use futures_util::future::{LocalBoxFuture, OptionFuture};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use super::listen::eviction::{EvictionQueue, Waiter};

/// The memory that is counted for a request in addition to its body.
pub(crate) const PARTIAL_REQUEST_OVERHEAD_BYTES: usize = 4 * 1024;
/// The largest body that never waits for memory or for a window. Reads, lease calls and most writes are smaller.
pub const SMALL_BYTES_MAX: usize = 2 << 10;
/// The most that a connection with an advance may send unasked: 12 MB a second at a round trip of 500 ms.
pub(crate) const ADVANCE_BYTES: usize = 8 << 20;
/// A paced connection may always send two medium requests at a time. One whose requests hold less is never paced.
pub(crate) const PACE_BYTES_MIN: usize = 128 << 10;
/// Before the next connection is read in a crowd, the requests of the last one have this long to complete.
const CROWD_PAUSE: Duration = Duration::from_millis(20);
/// With borrowed memory, the waiting requests take at most this many times their limit.
const BORROWED_LIMITS_MAX: usize = 3;
/// A client is distant if a large request has taken this long to arrive.
const DISTANT: Duration = Duration::from_millis(20);
/// While other requests wait for memory, a large request must receive at least `PROGRESS_BYTES` in each interval of
/// this length. Even a slow client achieves that: if it sends 40 such requests at once, a frame of 16 KiB for each in
/// turn, it needs only 0.3 Mbit/s.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
const PROGRESS_BYTES: usize = 8 * 1024;

/// Bytes that requests reserve in the order in which they ask.
struct MemoryPool {
    free: Arc<Semaphore>,
    bytes: usize,
    waiters: AtomicUsize,
}

impl MemoryPool {
    fn new(bytes: usize) -> Arc<Self> {
        Arc::new(Self { free: Arc::new(Semaphore::new(bytes)), bytes, waiters: AtomicUsize::new(0) })
    }

    /// A request that is larger than the pool waits until it can have all of it. Under pressure, requests count several
    /// times, so fewer are in progress.
    fn permits(&self, bytes: usize) -> u32 {
        let weight = match memory::draw(bytes) {
            Pressure::Low => 1,
            Pressure::High => 2,
            Pressure::Critical => 16,
        };
        (weight * bytes).min(self.bytes) as u32
    }

    fn try_reserve(&self, bytes: usize) -> Option<MemoryPermit> {
        self.free.clone().try_acquire_many_owned(self.permits(bytes)).ok().map(MemoryPermit)
    }

    /// Reserves `bytes`. While that is pending, `asks` holds the place in the queue. Of the requests that have the same
    /// `line`, only one is in that queue at a time.
    fn poll_reserve(
        self: &Arc<Self>,
        asks: &mut Option<MemoryRequest>,
        bytes: usize,
        line: Option<&Rc<ConnectionRequests>>,
        cx: &mut Context<'_>,
    ) -> Poll<MemoryPermit> {
        if asks.is_none()
            && line.is_none_or(|connection| connection.asking.try_lock().is_ok())
            && let Some(permit) = self.try_reserve(bytes)
        {
            return Poll::Ready(permit);
        }
        let request = asks.get_or_insert_with(|| {
            self.waiters.fetch_add(1, Ordering::Relaxed);
            let pool = self.clone();
            let line = line.cloned();
            let permit = Box::pin(async move {
                let _first = OptionFuture::from(line.as_ref().map(|connection| connection.asking.lock())).await;
                let permit = pool.free.clone().acquire_many_owned(pool.permits(bytes));
                MemoryPermit(permit.await.expect("it is never closed"))
            });
            MemoryRequest { pool: self.clone(), permit }
        });
        let permit = ready!(request.permit.as_mut().poll(cx));
        *asks = None;
        Poll::Ready(permit)
    }
}

/// A place in the queue of a [`MemoryPool`].
struct MemoryRequest {
    pool: Arc<MemoryPool>,
    permit: LocalBoxFuture<'static, MemoryPermit>,
}

impl Drop for MemoryRequest {
    fn drop(&mut self) {
        self.pool.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The memory limits of all requests. Clones share them.
#[derive(Clone)]
pub(crate) struct PartialRequests {
    /// Requests without a reservation. Their weight is their size in bytes.
    waiting: Arc<EvictionQueue>,
    waiting_bytes_max: usize,
    medium: Arc<MemoryPool>,
    large: Arc<MemoryPool>,
    /// The advances that are left.
    advances: Arc<Semaphore>,
    /// Has one permit, for the connection that is read in a crowd.
    reading: Arc<Semaphore>,
    progress_interval: Duration,
}

impl Default for PartialRequests {
    fn default() -> Self {
        Self::of_threads(1)
    }
}

impl PartialRequests {
    /// The limits of a server with so many net threads.
    pub fn of_threads(threads: usize) -> Self {
        let bytes = |of: Use| of.bytes_of_threads(threads);
        Self::new(bytes(Use::PartialRequests), bytes(Use::MediumRequests), bytes(Use::LargeRequests))
    }

    pub fn new(waiting_bytes_max: usize, medium_bytes: usize, large_bytes: usize) -> Self {
        let [medium, large] = [medium_bytes, large_bytes].map(MemoryPool::new);
        let pools = [medium.clone(), large.clone()];
        let is_too_much = move |total: usize, bytes: usize| {
            if total <= waiting_bytes_max {
                return total > waiting_bytes_max / 2 && memory::draw(bytes) == Pressure::Critical;
            }
            let may_borrow = total / BORROWED_LIMITS_MAX <= waiting_bytes_max
                && pools.iter().any(|pool| pool.waiters.load(Ordering::Relaxed) > 0)
                && memory::spare_bytes().is_some();
            !may_borrow || memory::draw(bytes) == Pressure::Critical
        };
        Self {
            waiting: EvictionQueue::with(is_too_much),
            waiting_bytes_max,
            medium,
            large,
            advances: Arc::new(Semaphore::new(large_bytes / ADVANCE_BYTES)),
            reading: Arc::new(Semaphore::new(1)),
            progress_interval: PROGRESS_INTERVAL,
        }
    }

    /// The total size of the requests that wait.
    pub fn bytes(&self) -> usize {
        self.waiting.weight()
    }

    /// Whether connections that hold much should be paced.
    pub fn is_short(&self) -> bool {
        self.bytes() > self.waiting_bytes_max / 4 || memory::draw(0) != Pressure::Low
    }

    /// Whether connections that hold much should wait for [`Self::turn_to_read`].
    pub fn is_crowded(&self) -> bool {
        self.bytes() > self.waiting_bytes_max / 2
    }

    /// Waits until the connections that asked earlier have been read, and their complete requests have got memory.
    pub async fn turn_to_read(&self) -> impl Sized {
        let turn = self.reading.acquire().await;
        sleep(CROWD_PAUSE).await;
        drop(self.medium.free.acquire().await);
        turn
    }

    /// For a request that has arrived at once: its reservation, if it needs one. `None` if it has to wait.
    #[inline]
    pub fn try_admit(&self, bytes: usize) -> Option<Option<MemoryPermit>> {
        match bytes {
            ..=SMALL_BYTES_MAX => Some(None),
            _ => self.medium.try_reserve(PARTIAL_REQUEST_OVERHEAD_BYTES + bytes).map(Some),
        }
    }
}

/// The waiting requests of one connection.
#[derive(Default)]
pub(crate) struct ConnectionRequests {
    bytes: Cell<usize>,
    /// For the medium requests that may be on their way while the connection is paced.
    pace: std::cell::OnceCell<Arc<MemoryPool>>,
    /// Held by the large request that asks for memory. So connections take turns, however many requests each has.
    asking: Mutex<()>,
}

impl ConnectionRequests {
    /// Their total size.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }
}

/// The request message of a unary or server-streaming call, after it has arrived completely.
#[derive(Debug)]
pub(crate) struct Received {
    /// The message, encoded as protobuf.
    pub message: Bytes,
    /// `None` for a small request. The caller keeps the reservation until the request is answered, because a write
    /// request needs as much memory again on its way to the Raft log.
    pub memory: Option<MemoryPermit>,
}

impl From<Bytes> for Received {
    fn from(message: Bytes) -> Self {
        Self { message, memory: None }
    }
}

/// A reservation of memory for one request. Dropping the permit releases the memory.
#[derive(Debug)]
pub(crate) struct MemoryPermit(#[expect(dead_code, reason = "held until it is dropped")] OwnedSemaphorePermit);

/// Accounts for the memory of one request until it is complete and has its reservation.
pub(crate) struct PartialRequest {
    all: Rc<PartialRequests>,
    waiter: Waiter,
    /// Its connection, if that can pace it, and what it counts there.
    connection: Option<(Rc<ConnectionRequests>, usize)>,
    asks_for_turn: Option<MemoryRequest>,
    turn: Option<MemoryPermit>,
    asks: Option<MemoryRequest>,
    memory: Option<MemoryPermit>,
    /// When a large request has got its memory.
    served_at: Option<Instant>,
    /// The timer of the next progress check, and the size of the request at the last one.
    progress: Option<(Pin<Box<Sleep>>, usize)>,
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.count_in_connection(0);
    }
}

impl PartialRequest {
    /// Starts to account for a request.
    pub fn new(all: Rc<PartialRequests>) -> Self {
        Self {
            waiter: Waiter::new(&all.waiting),
            all,
            connection: None,
            asks_for_turn: None,
            turn: None,
            asks: None,
            memory: None,
            served_at: None,
            progress: None,
        }
    }

    /// Makes it one of the requests of `connection`. Call this before it waits.
    pub fn join(&mut self, connection: Rc<ConnectionRequests>) {
        self.connection = Some((connection, 0));
    }

    fn count_in_connection(&mut self, bytes: usize) {
        if let Some((connection, counted)) = &mut self.connection {
            connection.bytes.set(connection.bytes() + bytes - std::mem::replace(counted, bytes));
        }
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
            && self.all.large.free.available_permits() >= self.all.large.bytes / 2
    }

    /// Takes one of the advances, if one is left.
    pub fn grant_advance(&self) -> Option<OwnedSemaphorePermit> {
        self.all.advances.clone().try_acquire_owned().ok()
    }

    /// Ready once a medium request of `bytes` may be sent even if its connection is paced. It keeps its turn until
    /// [`Self::end`], so a connection gets no further while its complete requests wait for memory.
    pub fn poll_turn(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        if let (Some((connection, _)), None) = (&self.connection, &self.turn) {
            let new_pace = || MemoryPool::new((self.all.waiting_bytes_max / 128).max(PACE_BYTES_MIN));
            let pace = connection.pace.get_or_init(new_pace);
            self.turn = Some(ready!(pace.poll_reserve(&mut self.asks_for_turn, bytes, None, cx)));
        }
        Poll::Ready(())
    }

    /// Reserves `bytes` of memory for a large request. While this is pending, call [`Self::poll_wait`], too.
    pub fn poll_memory(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let line = self.connection.as_ref().map(|(connection, _)| connection);
        self.memory = Some(ready!(self.all.large.poll_reserve(&mut self.asks, bytes, line, cx)));
        self.served_at = Some(Instant::now());
        self.waiter.leave();
        self.count_in_connection(0);
        Poll::Ready(())
    }

    /// Checks whether the request has to be refused because other requests need its memory. The body reader calls this
    /// whenever it waits. `bytes` is the memory that the request occupies so far. Returns the error for the client if
    /// the request is refused, and is pending otherwise.
    pub fn poll_wait(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        if self.memory.is_some() {
            return self.poll_stalled(bytes, cx);
        }
        self.count_in_connection(bytes);
        ready!(self.waiter.poll_evicted(bytes, cx));
        let is_held_back = self.asks.is_some() || self.asks_for_turn.is_some();
        Poll::Ready(if is_held_back { Error::TooManyRequests } else { Error::BodyStalled })
    }

    /// Returns an error if the client sends hardly anything while others wait for memory.
    fn poll_stalled(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        let interval = self.all.progress_interval;
        let (check, before) = self.progress.get_or_insert_with(|| (Box::pin(sleep(interval)), bytes));
        while check.as_mut().poll(cx).is_ready() {
            if self.all.large.waiters.load(Ordering::Relaxed) > 0 && bytes < *before + PROGRESS_BYTES {
                return Poll::Ready(Error::BodyStalled);
            }
            *before = bytes;
            check.as_mut().reset(Instant::now() + interval);
        }
        Poll::Pending
    }

    /// Waits until the complete `message` of a call has the reservation that it needs.
    pub async fn admit(&mut self, message: Bytes) -> Result<Received, Error> {
        if self.memory.is_none() && message.len() > SMALL_BYTES_MAX {
            self.asks = None;
            let bytes = PARTIAL_REQUEST_OVERHEAD_BYTES + message.len();
            let reserve = |cx: &mut Context<'_>| match self.all.medium.poll_reserve(&mut self.asks, bytes, None, cx) {
                Poll::Ready(memory) => Poll::Ready(Ok(memory)),
                Poll::Pending => self.poll_wait(bytes, cx).map(Err),
            };
            self.memory = Some(std::future::poll_fn(reserve).await?);
        }
        Ok(Received { message, memory: self.end() })
    }

    /// Ends the wait, after which these limits cannot refuse the request. Returns its reservation, if it has one.
    pub fn end(&mut self) -> Option<MemoryPermit> {
        self.waiter.leave();
        self.count_in_connection(0);
        (self.asks, self.asks_for_turn, self.turn, self.progress) = (None, None, None, None);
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
            poll_fn(|cx| first.poll_memory(all.large.bytes, cx)).await;
            // Other requests wait, too.
            let mut small = PartialRequest::new(all.clone());
            assert!(poll_fn(|cx| small.poll_wait(all.large.bytes, cx)).now_or_never().is_none());
            let is_refused = |request: &mut PartialRequest| {
                assert!(poll_fn(|cx| request.poll_memory(1 << 20, cx)).now_or_never().is_none());
                poll_fn(|cx| request.poll_wait(1 << 20, cx)).now_or_never().is_some()
            };
            let mut unasked = Vec::new();
            for may_be_refused in [false, true] {
                let more = if may_be_refused { all.waiting_bytes_max } else { advances.len() * ADVANCE_BYTES } >> 20;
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
            let half = all.large.bytes / 2;
            let has_memory = |request: &mut PartialRequest, bytes| {
                poll_fn(|cx| request.poll_memory(bytes, cx)).now_or_never().is_some()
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
            assert_eq!(all.large.waiters.load(Ordering::Relaxed), 0);
        });
    }

    #[test]
    fn connections_take_turns_at_the_memory_for_large_requests() {
        let all = Rc::<PartialRequests>::default();
        let has_memory = |request: &mut PartialRequest| {
            poll_fn(|cx| request.poll_memory(all.large.bytes, cx)).now_or_never().is_some()
        };
        let [flooding, quiet] = [(); 2].map(|()| Rc::<ConnectionRequests>::default());
        let mut requests = [&flooding, &flooding, &flooding, &quiet].map(|connection| {
            let mut request = PartialRequest::new(all.clone());
            request.join(connection.clone());
            has_memory(&mut request);
            request
        });
        for (done, next) in [(0, 1), (1, 3), (3, 2)] {
            requests[done].end();
            assert!(has_memory(&mut requests[next]), "request {next}");
        }
    }

    #[test]
    fn only_stalled_requests_make_room_for_others() {
        run(async {
            let interval = Duration::from_millis(10);
            let all = Rc::new(PartialRequests { progress_interval: interval, ..PartialRequests::default() });
            let [mut slow, mut other] = [(); 2].map(|()| PartialRequest::new(all.clone()));
            poll_fn(|cx| slow.poll_memory(all.large.bytes, cx)).await;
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
