//! Limits the memory of requests, and slows their clients down when it runs short. The body readers of gRPC and of the
//! JSON gateway create a [`PartialRequest`] for each body that has not arrived at once. All net threads share the limits.
//!
//! A request of more than [`SMALL_BYTES_MAX`] takes two steps:
//!
//! 1. It gets a *grant* from its connection's allowance, the oldest request first. A request that arrives unasked needs
//!    none. The client of a *large* request, which exceeds the initial HTTP/2 window, may then send it in *steps*. A
//!    step is at most a few times what has arrived, and has a reservation only for a moment. So the announced size
//!    of a slow upload costs nobody else anything.
//! 2. Once it is complete, it is *admitted*: it exchanges the grant for memory that it keeps until it is answered. So
//!    that memory never waits for a client.
//!
//! The bytes of a request without a reservation count as *waiting*. If there are many, `http2/pacing.rs` keeps clients
//! from sending unasked, and slow uploads take turns, so that some complete. Above their limit, the requests that have made no progress for longest are refused.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::memory::{self, Need, Use, WaitingCall};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::sync::{Mutex, Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep, timeout};

use daymark_core::eviction::{EvictionQueue, Waiter};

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
/// The smallest step, and how many times what has arrived a step may reach while memory is idle.
const PROBE_BYTES: usize = 16 << 10;
const IDLE_GROWTH: usize = 4;
/// A step keeps its reservation for a quarter of this. An upload is slow once so many steps in a row have taken longer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LATE_STEPS_MAX: u8 = 2;
/// A request has stalled if it takes so many checks for [`PROGRESS_BYTES`].
const STALL_CHECKS: u32 = 20;
const PROGRESS_BYTES: usize = 8 * 1024;

/// The memory limits of all requests. Clones share them.
#[derive(Clone)]
pub(crate) struct PartialRequests {
    /// Requests without a reservation. Their weight is their size in bytes.
    waiting: Arc<EvictionQueue>,
    share_bytes: usize,
    /// The free memory for steps, for whole slow uploads in a crowd, and for admitted requests. Each has `pool_bytes`.
    arriving: Arc<Semaphore>,
    slow: Arc<Semaphore>,
    admitted: Arc<Semaphore>,
    pool_bytes: usize,
    /// Held by the request whose step is next.
    stepping: Arc<Mutex<()>>,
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
            slow: Arc::new(Semaphore::new(pool_bytes)),
            admitted: Arc::new(Semaphore::new(pool_bytes)),
            pool_bytes,
            stepping: Arc::default(),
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

    fn is_idle(&self) -> bool {
        !self.is_crowded() && self.arriving.available_permits() > self.pool_bytes / 2
    }

    /// A connection's allowance for requests of `bytes`. It is a part of what is left, so some stays for the next one.
    fn allowance(&self, bytes: usize) -> usize {
        let parts = if bytes > UNASKED_BYTES_MAX { 3 } else { 48 };
        (self.arriving.available_permits() / parts).clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX)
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
    /// How much of it the client may have sent at the end of this step.
    allowed_bytes: usize,
    memory: Option<(Reserved, Option<OwnedSemaphorePermit>)>,
    late_steps: u8,
    given_at: Instant,
    check: Option<Pin<Box<Sleep>>>,
    /// When the request was last seen to make progress, its size then, and that of the connection's waiting requests.
    progress: (Instant, usize, usize),
}

/// What a large request has a reservation for. It loses all but the last if its step is late.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Reserved {
    /// Only the bytes of a small step, which shows whether the client is fast.
    Probe,
    /// All that it has at the end of the step.
    Step,
    Body,
    SlowBody,
}

impl Grant {
    async fn wait(all: Rc<PartialRequests>, connection: Rc<ConnectionRequests>, bytes: usize) -> Self {
        let queue = connection.queue(bytes);
        let first = queue.first.lock().await;
        while queue.granted_bytes.get() > all.allowance(bytes).saturating_sub(bytes) {
            queue.returned.notified().await;
        }
        queue.granted_bytes.update(|granted| granted + bytes);
        drop(first);
        let (now, (allowed_bytes, memory, late_steps, check)) = (Instant::now(), Default::default());
        Self { all, connection, bytes, allowed_bytes, memory, late_steps, given_at: now, check, progress: (now, 0, 0) }
    }

    /// Waits for the next step of a request of which `received` bytes have arrived.
    async fn step(mut self, received: usize) -> Self {
        let (all, base, was_prompt) = (self.all.clone(), received.max(UNASKED_BYTES_MAX), self.memory.is_some());
        self.late_steps = if was_prompt || self.allowed_bytes == 0 { 0 } else { self.late_steps.saturating_add(1) };
        self.memory.take_if(|(reserved, _)| *reserved < Reserved::Body);
        self.allowed_bytes = if self.is_large() { self.bytes.min(2 * base) } else { self.bytes };
        // In a crowd, steps alone would fill the memory with halves of requests. So some get room to complete.
        if self.late_steps >= LATE_STEPS_MAX {
            let mut turn = pin!(all.reserve(&all.slow, self.bytes));
            while self.memory.is_none() && all.is_crowded() {
                let Ok(permit) = timeout(all.check_interval, &mut turn).await else { continue };
                (self.memory, self.allowed_bytes) = (Some((Reserved::SlowBody, Some(permit))), self.bytes);
            }
        }
        if self.memory.is_none() && self.late_steps > 0 && !all.is_idle() {
            // A client that was slow would only keep the memory from those behind it.
            (self.memory, self.allowed_bytes) = (Some((Reserved::Probe, None)), self.bytes.min(base + PROBE_BYTES));
        }
        if self.memory.is_none() && self.is_large() {
            let _first = all.stepping.lock().await;
            let (reserved, allowed_bytes) = match was_prompt {
                _ if all.is_idle() => (Reserved::Step, IDLE_GROWTH * base),
                true => (if all.is_crowded() { Reserved::Body } else { Reserved::Step }, 2 * base),
                false => (Reserved::Probe, base + PROBE_BYTES),
            };
            self.allowed_bytes = self.bytes.min(allowed_bytes);
            let bytes = match reserved {
                Reserved::Probe => self.allowed_bytes.saturating_sub(received),
                Reserved::Step => self.allowed_bytes,
                Reserved::Body | Reserved::SlowBody => self.bytes,
            };
            self.memory = Some((reserved, Some(all.reserve(&all.arriving, bytes).await)));
        }
        if self.is_large() {
            // Otherwise requests without a reservation would pile up while the disk stalls.
            all.catch_up().await;
            (self.check, self.progress.0) = (Some(Box::pin(sleep(all.check_interval / 4))), Instant::now());
        }
        self
    }

    fn is_large(&self) -> bool {
        self.bytes > UNASKED_BYTES_MAX
    }

    /// Whether other requests wait for this allowance, or may wait for memory.
    fn is_contended(&self) -> bool {
        self.connection.queue(self.bytes).first.try_lock().is_err() || !self.all.is_idle()
    }

    /// Takes the reservation from a late step. Ready if the request has stalled and is in the way of others.
    fn poll_stalled(&mut self, received: usize, of_others: usize, cx: &mut Context<'_>) -> Poll<()> {
        let interval = self.all.check_interval;
        while let Some(timer) = &mut self.check {
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + interval);
            self.memory.take_if(|(reserved, _)| *reserved < Reserved::SlowBody);
            // A slow link may be busy with the beginnings of the connection's other requests.
            let (at, own, others) = self.progress;
            if received >= own + PROGRESS_BYTES || of_others >= others + PROGRESS_BYTES {
                self.progress = (Instant::now(), received, of_others);
            } else if at.elapsed() >= STALL_CHECKS * interval && self.is_contended() {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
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

    /// Whether memory is reserved for all that the client may send.
    pub fn has_memory(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.memory.as_ref().is_some_and(|(it, _)| *it > Reserved::Probe))
    }

    /// The advances, if this is a large request of a distant client that competes with few others.
    pub fn deserved_advances(&self) -> Option<&Arc<Semaphore>> {
        let grant = self.grant.as_ref().filter(|grant| grant.is_large())?;
        (grant.given_at.elapsed() >= DISTANT && !grant.is_contended()).then_some(&self.all.advances)
    }

    /// Waits until the client may send more of a body of `bytes`, of which `received` have arrived. If the window has to
    /// be opened, returns how much of the body may have arrived then. While this is pending, call [`Self::poll_wait`], too.
    pub fn poll_grant(&mut self, received: usize, bytes: usize, cx: &mut Context<'_>) -> Poll<Option<usize>> {
        let has_step = self.grant.as_ref().is_some_and(|it| received < it.allowed_bytes || it.allowed_bytes == bytes);
        let Some((connection, _)) = self.connection.as_ref().filter(|_| !has_step) else { return Poll::Ready(None) };
        let asks = self.asks.get_or_insert_with(|| match self.grant.take() {
            Some(grant) => Box::pin(grant.step(received)),
            None => {
                Box::pin(Grant::wait(self.all.clone(), connection.clone(), bytes).then(move |it| it.step(received)))
            }
        });
        let grant = ready!(asks.as_mut().poll(cx));
        self.asks = None;
        Poll::Ready(Some(self.grant.insert(grant).allowed_bytes))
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
        if self.grant.as_mut().is_none_or(|grant| grant.poll_stalled(bytes, of_others, cx).is_pending()) {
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

    /// The end of the step that a request gets now, if it gets one.
    fn step(request: &mut PartialRequest, received: usize, bytes: usize) -> Option<usize> {
        unconstrained(poll_fn(|cx| request.poll_grant(received, bytes, cx))).now_or_never().flatten()
    }

    fn is_granted(request: &mut PartialRequest, bytes: usize) -> bool {
        step(request, 0, bytes).is_some()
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

    #[tokio::test]
    async fn an_allowance_goes_to_the_oldest_requests() {
        let all = limits();
        let [mut first, mut second, mut third, mut ordinary] = requests(&all);
        assert!(is_granted(&mut first, 4 * MB) && !is_granted(&mut second, 4 * MB) && !is_granted(&mut third, MB));
        assert!(is_granted(&mut ordinary, 5000) && is_granted(&mut requests::<1>(&all)[0], 4 * MB));
        let received = first.admit(vec![0; 4 * MB].into()).now_or_never();
        assert!(received.as_ref().is_some_and(Result::is_ok));
        assert!(is_granted(&mut second, 4 * MB) && is_granted(&mut third, MB), "before the first is answered");
    }

    /// Uploads of 3 MB on connections of their own, whose clients send all that they may once in each round, and late.
    async fn trickle(slow: &mut [(PartialRequest, usize)], rounds: usize) {
        for _ in 0..rounds {
            for (request, received) in &mut *slow {
                assert!(refusal(request, *received).is_none());
                *received = step(request, *received, 3 * MB).unwrap_or(*received);
            }
            sleep(INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_uploads_hold_what_they_have_sent_and_delay_no_fast_one() {
        for (count, rounds) in [(24, 2), (800, 12)] {
            let all = limits();
            let mut slow: Vec<_> = (0..count).flat_map(|_| requests::<1>(&all)).map(|it| (it, 70_000)).collect();
            trickle(&mut slow, rounds).await;
            slow.iter_mut().for_each(|(request, received)| assert!(refusal(request, *received).is_none()));
            assert!(all.bytes() <= slow.iter().map(|(_, received)| received).sum());
            let ([mut fast], mut received) = (requests(&all), UNASKED_BYTES_MAX);
            while received < 2 * MB {
                received = step(&mut fast, received, 2 * MB).expect("it does not wait");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_of_slow_uploads_completes_in_turns() {
        let all = limits();
        let mut slow: Vec<_> = (0..300).flat_map(|_| requests::<1>(&all)).map(|it| (it, 70_000)).collect();
        for _ in 0..1000 {
            trickle(&mut slow, 1).await;
            slow.retain(|(_, received)| *received < 3 * MB);
        }
        assert_eq!(slow.len(), 0);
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
