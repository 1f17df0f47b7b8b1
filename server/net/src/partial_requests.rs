//! Limits the memory of requests, and slows their clients down when it runs short. The body readers of gRPC and of the
//! JSON gateway create a [`PartialRequest`] for each body that has not arrived at once. All net threads share the limits.
//!
//! A request of more than [`SMALL_BYTES_MAX`] takes two steps:
//!
//! 1. It gets a *grant* from its connection's allowance, the oldest request first. Flow control then lets its client
//!    send the rest. For a *large* request, which exceeds the initial HTTP/2 window, the grant also reserves memory, but
//!    only while the client sends quickly. A request that arrives unasked needs no grant.
//! 2. Once it is complete, it is *admitted*: it exchanges the grant for memory that it keeps until it is answered. So
//!    that memory never waits for a client.
//!
//! The bytes of a request without a reservation count as *waiting*. If there are many, `http2/pacing.rs` keeps clients
//! from sending unasked. Above their limit, the requests that have made no progress for longest are refused.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::memory::{self, Need, Use, WaitingCall};
use futures_util::future::LocalBoxFuture;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use super::listen::eviction::{EvictionQueue, Waiter};

/// The memory that is counted for a request in addition to its body.
pub(crate) const PARTIAL_REQUEST_OVERHEAD_BYTES: usize = 4 * 1024;
/// The largest body that never waits for memory or for a window. Reads, lease calls and most writes are smaller.
pub const SMALL_BYTES_MAX: usize = 2 << 10;
/// The most that a client usually sends of a body without a grant.
pub(crate) const UNASKED_BYTES_MAX: usize = 64 << 10;
/// The range of a connection's allowance. The largest is enough for 12 MB a second at a round trip of 500 ms.
pub(crate) const ALLOWANCE_BYTES_MIN: usize = 128 << 10;
pub(crate) const ALLOWANCE_BYTES_MAX: usize = 8 << 20;
/// Bursts may take this many times the share of waiting requests. Streams get only the share.
const BURST_SHARES: usize = 3;
/// A client is distant if a large request has taken this long to arrive.
const DISTANT: Duration = Duration::from_millis(20);
/// A request is slow if less than a quarter of it arrives in this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A request has stalled if it takes so many checks for [`PROGRESS_BYTES`].
const STALL_CHECKS: u32 = 20;
const PROGRESS_BYTES: usize = 8 * 1024;

/// The memory limits of all requests. Clones share them.
#[derive(Clone)]
pub(crate) struct PartialRequests {
    /// Requests without a reservation. Their weight is their size in bytes.
    waiting: Arc<EvictionQueue>,
    share_bytes: usize,
    /// The free memory for grants, and for admitted requests. Each has `pool_bytes` in all.
    arriving: Arc<Semaphore>,
    admitted: Arc<Semaphore>,
    pool_bytes: usize,
    /// The size of all large grants, with or without a reservation.
    granted_bytes: Arc<AtomicUsize>,
    /// See `http2/advance.rs`. They are so few that all they let in has room to wait.
    pub advances: Arc<Semaphore>,
    /// Held by the connection that is read in a crowd.
    pub reading: Arc<Mutex<()>>,
    check_interval: Duration,
}

impl Default for PartialRequests {
    fn default() -> Self {
        Self::of_threads(1)
    }
}

impl PartialRequests {
    /// The limits of a server with so many net threads.
    pub fn of_threads(threads: usize) -> Self {
        Self::new(Use::PartialRequests.bytes_of_threads(threads), Use::Requests.bytes_of_threads(threads))
    }

    pub fn new(share_bytes: usize, pool_bytes: usize) -> Self {
        let is_too_much = move |total, bytes| {
            total > BURST_SHARES * share_bytes || (total > share_bytes / 2 && memory::is_short(bytes))
        };
        Self {
            waiting: EvictionQueue::with(is_too_much),
            share_bytes,
            arriving: Arc::new(Semaphore::new(pool_bytes)),
            admitted: Arc::new(Semaphore::new(pool_bytes)),
            pool_bytes,
            granted_bytes: Arc::default(),
            advances: Arc::new(Semaphore::new(pool_bytes / 2 / ALLOWANCE_BYTES_MAX)),
            reading: Arc::default(),
            check_interval: CHECK_INTERVAL,
        }
    }

    /// The total size of the requests that wait.
    pub fn bytes(&self) -> usize {
        self.waiting.weight()
    }

    /// Whether connections that hold much should be paced.
    pub fn is_short(&self) -> bool {
        self.bytes() > self.share_bytes / 4 || memory::is_short(0)
    }

    /// Whether connections that hold much should be read one at a time.
    pub fn is_crowded(&self) -> bool {
        self.bytes() > self.share_bytes / 2
    }

    /// Waits until the requests that are complete now have been admitted.
    pub async fn catch_up(&self) {
        drop(self.reserve(&self.admitted, 1).await);
    }

    /// For a request that has arrived at once: its reservation, if it needs one. `None` if it has to wait.
    #[inline]
    pub fn try_admit(&self, bytes: usize) -> Option<Option<OwnedSemaphorePermit>> {
        match bytes {
            ..=SMALL_BYTES_MAX => Some(None),
            _ => self.admitted.clone().try_acquire_many_owned(self.permits(bytes)).ok().map(Some),
        }
    }

    async fn reserve(&self, pool: &Arc<Semaphore>, bytes: usize) -> OwnedSemaphorePermit {
        let _waiting = WaitingCall::new(Need::Request);
        pool.clone().acquire_many_owned(self.permits(bytes)).await.expect("it is never closed")
    }

    /// A request that is larger than a pool takes all of it. The emergency brake leaves a sixteenth of each pool.
    fn permits(&self, bytes: usize) -> u32 {
        let bytes = (PARTIAL_REQUEST_OVERHEAD_BYTES + bytes) * if memory::is_short(bytes) { 16 } else { 1 };
        bytes.min(self.pool_bytes).try_into().unwrap_or(u32::MAX)
    }

    fn granted_bytes(&self) -> usize {
        self.granted_bytes.load(Ordering::Relaxed)
    }

    /// A connection's allowance for requests of `bytes`. It is a part of what is left, so some stays for the next one.
    fn allowance(&self, bytes: usize) -> usize {
        let parts = if bytes > UNASKED_BYTES_MAX { 3 } else { 48 };
        (self.pool_bytes.saturating_sub(self.granted_bytes()) / parts).clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX)
    }
}

/// The requests of one connection that are not admitted yet.
#[derive(Default)]
pub(crate) struct ConnectionRequests {
    waiting_bytes: Cell<usize>,
    /// Large requests have their own queue, so the ordinary writes of a proxy's other clients do not wait behind them.
    queues: [GrantQueue; 2],
}

#[derive(Default)]
struct GrantQueue {
    /// Held by the oldest request without a grant. Only that one asks for memory, so connections take turns.
    first: Mutex<()>,
    granted_bytes: Cell<usize>,
    returned: Notify,
}

impl ConnectionRequests {
    /// The total size of those that wait.
    pub fn bytes(&self) -> usize {
        self.waiting_bytes.get()
    }

    fn queue(&self, bytes: usize) -> &GrantQueue {
        &self.queues[usize::from(bytes > UNASKED_BYTES_MAX)]
    }
}

/// A part of a connection's allowance: the permission to send a body of `bytes`.
struct Grant {
    all: Rc<PartialRequests>,
    connection: Rc<ConnectionRequests>,
    bytes: usize,
    memory: Option<OwnedSemaphorePermit>,
    given_at: Instant,
    /// The timer of the next check, and the size of the request at the last one.
    check: Option<(Pin<Box<Sleep>>, usize)>,
    /// When the request was last seen to make progress, its size then, and that of the connection's waiting requests.
    progress: (Instant, usize, usize),
}

impl Grant {
    async fn wait(all: Rc<PartialRequests>, connection: Rc<ConnectionRequests>, bytes: usize) -> Self {
        let queue = connection.queue(bytes);
        let first = queue.first.lock().await;
        while queue.granted_bytes.get() > all.allowance(bytes).saturating_sub(bytes) {
            queue.returned.notified().await;
        }
        let mut memory = None;
        if bytes > UNASKED_BYTES_MAX {
            memory = Some(all.reserve(&all.arriving, bytes).await);
            // Otherwise slow requests, which have no reservation, would pile up while the disk stalls.
            all.catch_up().await;
            all.granted_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        queue.granted_bytes.update(|granted| granted + bytes);
        drop(first);
        let now = Instant::now();
        Self { all, connection, bytes, memory, given_at: now, check: None, progress: (now, 0, 0) }
    }

    fn is_large(&self) -> bool {
        self.bytes > UNASKED_BYTES_MAX
    }

    /// Whether other requests wait for this allowance, or get much less because of all grants.
    fn is_contended(&self) -> bool {
        self.connection.queue(self.bytes).first.try_lock().is_err()
            || self.all.granted_bytes() > self.all.pool_bytes / 2
    }

    /// Takes the reservation from a slow request. Ready if the request has stalled and is in the way of others.
    fn poll_stalled(&mut self, received: usize, of_others: usize, cx: &mut Context<'_>) -> Poll<()> {
        let interval = self.all.check_interval;
        loop {
            let (timer, before) = self.check.get_or_insert_with(|| (Box::pin(sleep(interval)), received));
            ready!(timer.as_mut().poll(cx));
            // Further slow requests are let in only while all of them have room to complete.
            let has_room = self.all.granted_bytes() <= (BURST_SHARES - 1) * self.all.share_bytes;
            if received <= *before + if has_room { self.bytes / 4 } else { 0 } {
                self.memory = None;
            }
            self.check = None;
            // A slow link may be busy with the beginnings of the connection's other requests.
            let (at, own, others) = self.progress;
            if received >= own + PROGRESS_BYTES || of_others >= others + PROGRESS_BYTES {
                self.progress = (Instant::now(), received, of_others);
            } else if at.elapsed() >= STALL_CHECKS * interval && self.is_contended() {
                return Poll::Ready(());
            }
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if self.is_large() {
            self.all.granted_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
        let queue = self.connection.queue(self.bytes);
        queue.granted_bytes.update(|granted| granted - self.bytes);
        queue.returned.notify_waiters();
    }
}

/// The request message of a unary or server-streaming call, after it has arrived completely.
#[derive(Debug)]
pub(crate) struct Received {
    /// The message, encoded as protobuf.
    pub message: Bytes,
    /// `None` for a small request. The caller keeps the reservation until the request is answered, because a write
    /// request needs as much memory again on its way to the Raft log.
    pub memory: Option<OwnedSemaphorePermit>,
}

impl From<Bytes> for Received {
    fn from(message: Bytes) -> Self {
        Self { message, memory: None }
    }
}

/// Accounts for the memory of one request until it is admitted, or for the incomplete message of a stream.
pub(crate) struct PartialRequest {
    all: Rc<PartialRequests>,
    waiter: Waiter,
    /// Its connection, and what it counts there. `None` for a stream.
    connection: Option<(Rc<ConnectionRequests>, usize)>,
    asks: Option<LocalBoxFuture<'static, Grant>>,
    grant: Option<Grant>,
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.count_in_connection(0);
    }
}

impl PartialRequest {
    pub fn new(all: Rc<PartialRequests>) -> Self {
        Self { waiter: Waiter::new(&all.waiting), all, connection: None, asks: None, grant: None }
    }

    /// Makes it the only message of a call on `connection`. Call this before it waits.
    pub fn join(&mut self, connection: Rc<ConnectionRequests>) {
        self.connection = Some((connection, 0));
    }

    fn count_in_connection(&mut self, bytes: usize) {
        if let Some((connection, counted)) = &mut self.connection {
            connection.waiting_bytes.set(connection.bytes() + bytes - std::mem::replace(counted, bytes));
        }
    }

    /// Whether memory is reserved for the whole body.
    pub fn has_memory(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.memory.is_some())
    }

    /// The advances, if this is a large request of a distant client that competes with few others.
    pub fn deserved_advances(&self) -> Option<&Arc<Semaphore>> {
        let grant = self.grant.as_ref().filter(|grant| grant.is_large())?;
        (grant.given_at.elapsed() >= DISTANT && !grant.is_contended()).then_some(&self.all.advances)
    }

    /// Waits until the client may send a body of `bytes`. Returns true once, when the window has to be opened for it.
    /// While this is pending, call [`Self::poll_wait`], too.
    pub fn poll_grant(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<bool> {
        let (Some((connection, _)), None) = (&self.connection, &self.grant) else { return Poll::Ready(false) };
        let asks = self.asks.get_or_insert_with(|| Box::pin(Grant::wait(self.all.clone(), connection.clone(), bytes)));
        self.grant = Some(ready!(asks.as_mut().poll(cx)));
        self.asks = None;
        Poll::Ready(true)
    }

    /// Notes that the message is complete. A call then needs no grant any more, and a stream counts no memory.
    pub fn on_message(&mut self) {
        self.asks = None;
        if self.connection.is_none() {
            self.waiter.leave();
        }
    }

    /// The body reader calls this whenever it waits for the body. `bytes` is the memory that the request occupies so far.
    /// Returns the error for the client if the request is refused for the sake of others, and is pending otherwise.
    pub fn poll_wait(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        let of_others = self.connection.as_ref().map_or(0, |(connection, own)| connection.bytes() - own);
        let large = self.grant.as_mut().filter(|grant| grant.is_large());
        if large.is_none_or(|grant| grant.poll_stalled(bytes, of_others, cx).is_pending()) {
            ready!(self.poll_evicted(bytes, cx));
        }
        Poll::Ready(if self.asks.is_some() { Error::TooManyRequests } else { Error::BodyStalled })
    }

    /// As [`Self::poll_wait`], while a complete message waits for the member.
    pub fn poll_evicted(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Error> {
        let bytes = if self.has_memory() { 0 } else { bytes };
        self.count_in_connection(bytes);
        let weight = if self.connection.is_some() { bytes } else { BURST_SHARES * bytes };
        self.waiter.poll_evicted(weight, cx).map(|()| Error::TooManyRequests)
    }

    /// Waits until the complete `message` of a call has the reservation that it needs.
    pub async fn admit(mut self, message: Bytes) -> Result<Received, Error> {
        if message.len() <= SMALL_BYTES_MAX {
            return Ok(message.into());
        }
        let all = self.all.clone();
        let mut reserve = pin!(all.reserve(&all.admitted, message.len()));
        let memory = poll_fn(|cx| match reserve.as_mut().poll(cx) {
            Poll::Pending => self.poll_evicted(PARTIAL_REQUEST_OVERHEAD_BYTES + message.len(), cx).map(Err),
            memory => memory.map(Ok),
        });
        Ok(Received { memory: Some(memory.await?), message })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(2);
    const MB: usize = 1_000_000;

    /// The limits of a member with 256 MiB.
    fn limits() -> Rc<PartialRequests> {
        Rc::new(PartialRequests { check_interval: INTERVAL, ..PartialRequests::new(32 << 20, 21 << 20) })
    }

    /// Requests of one connection.
    fn requests<const N: usize>(all: &Rc<PartialRequests>) -> [PartialRequest; N] {
        let connection = Rc::<ConnectionRequests>::default();
        let mut requests = [(); N].map(|()| PartialRequest::new(all.clone()));
        requests.iter_mut().for_each(|request| request.join(connection.clone()));
        requests
    }

    fn is_granted(request: &mut PartialRequest, bytes: usize) -> bool {
        unconstrained(poll_fn(|cx| request.poll_grant(bytes, cx))).now_or_never().is_some()
    }

    fn refusal(request: &mut PartialRequest, bytes: usize) -> Option<Error> {
        unconstrained(poll_fn(|cx| request.poll_wait(bytes, cx))).now_or_never()
    }

    #[test]
    fn all_that_advances_let_in_has_room_to_wait() {
        for all in [limits(), Rc::default()] {
            assert!((1..=all.share_bytes / 2).contains(&(all.advances.available_permits() * ALLOWANCE_BYTES_MAX)));
        }
    }

    #[test]
    fn an_allowance_goes_to_the_oldest_requests() {
        let all = limits();
        let [mut first, mut second, mut third, mut ordinary] = requests(&all);
        assert!(is_granted(&mut first, 4 * MB) && !is_granted(&mut second, 4 * MB) && !is_granted(&mut third, MB));
        assert!(is_granted(&mut ordinary, 5000) && is_granted(&mut requests::<1>(&all)[0], 4 * MB));
        let received = first.admit(vec![0; 4 * MB].into()).now_or_never();
        assert!(received.as_ref().is_some_and(Result::is_ok));
        assert!(is_granted(&mut second, 4 * MB) && is_granted(&mut third, MB), "before the first is answered");
    }

    #[test]
    fn connections_take_turns_at_the_memory_for_large_requests() {
        let all = limits();
        let ([mut first, mut second], [mut other]) = (requests(&all), requests(&all));
        assert_eq!([&mut first, &mut second, &mut other].map(|it| is_granted(it, 30 * MB)), [true, false, false]);
        drop(first);
        assert!(!is_granted(&mut second, 30 * MB) && is_granted(&mut other, 30 * MB));
        drop(other);
        assert!(is_granted(&mut second, 30 * MB));
    }

    #[tokio::test]
    async fn slow_requests_are_let_in_while_they_have_room_to_complete() {
        let all = limits();
        let mut slow: Vec<_> = (0..200).flat_map(|_| requests::<1>(&all)).collect();
        for second in 0..10 {
            for request in &mut slow {
                assert!(!is_granted(request, MB) || refusal(request, second * MB / 10).is_none());
            }
            sleep(2 * INTERVAL).await;
        }
        assert!((2 * all.share_bytes..3 * all.share_bytes).contains(&all.granted_bytes()));
    }

    #[tokio::test]
    async fn only_stalled_requests_make_room_for_others() {
        let [mut slow, mut other] = requests(&limits());
        assert!(is_granted(&mut slow, 4 * MB));
        let mut wait = async |bytes| {
            sleep(STALL_CHECKS * INTERVAL).await;
            refusal(&mut slow, bytes)
        };
        assert!(wait(1).await.is_none() && wait(1).await.is_none(), "nobody needs its grant");
        assert!(!is_granted(&mut other, 4 * MB));
        for checks in 1..4 {
            assert!(wait(checks * PROGRESS_BYTES).await.is_none(), "it makes progress");
        }
        assert_eq!(wait(1 + 3 * PROGRESS_BYTES).await, Some(Error::BodyStalled));
    }
}
