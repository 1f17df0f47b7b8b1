//! The memory of the responses that clients have not read: short responses, and the keys and plans of long ones.
//!
//! A response that exists is always counted, and never refused. Instead, a call begins only if its connection and its
//! tenant hold no more than a multiple of what is free. So whoever does not read stops only itself, and leaves room.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;

use crate::budget::Budget;
use crate::error::Error;
use crate::eviction::EvictionQueue;
use crate::memory::{self, Need, WaitingCall};

/// A connection may hold twice what is free, and a tenant four times.
const CONNECTION_PER_FREE: usize = 2;
const TENANT_PER_FREE: usize = 4;
/// Calls that have begun together may take more than was free. Even then, a connection may hold so much, and a tenant this
/// fraction of the limit.
const CONNECTION_GUARANTEED_BYTES: usize = 64 << 10;
const TENANT_GUARANTEED_DIVISOR: usize = 16;
/// The memory of a call that waits, beside its request.
const WAITING_CALL_BYTES: usize = 4 << 10;
/// The first call of a connection that waits looks for room at growing intervals. Waking all of them whenever a response
/// is sent would cost more.
const LOOK_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(100)];

/// The responses of a process, or those of one of its tenants or connections.
pub struct ResponseMemory {
    process: Arc<Process>,
    tenant: Option<Arc<Tenant>>,
    connection_bytes: Option<AtomicUsize>,
    /// Held by the call that has waited longest.
    first: tokio::sync::Mutex<()>,
}

struct Process {
    bytes_max: usize,
    used: AtomicUsize,
    /// The part of `used` that belongs to no tenant.
    outside_tenants: AtomicUsize,
    waiting: Arc<Budget>,
    read_ahead: Arc<EvictionQueue>,
}

struct Tenant {
    used: AtomicUsize,
    /// Half of [`Process::waiting`], so that other tenants' calls can still wait.
    waiting: Arc<Budget>,
}

impl Default for ResponseMemory {
    fn default() -> Self {
        Self::new(memory::Use::Responses.bytes())
    }
}

impl std::fmt::Debug for ResponseMemory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} bytes", self.used(), self.bytes_max())
    }
}

impl ResponseMemory {
    /// Allows a process `bytes_max`. It may use a quarter as much for reading ahead, and for calls that wait.
    pub fn new(bytes_max: usize) -> Self {
        let read_ahead = EvictionQueue::with(move |total, bytes| memory::is_exhausted(total, bytes_max / 4, bytes));
        let process = Process {
            bytes_max,
            used: 0.into(),
            outside_tenants: 0.into(),
            waiting: Budget::new(bytes_max / 4),
            read_ahead,
        };
        Self { process: Arc::new(process), tenant: None, connection_bytes: None, first: Default::default() }
    }

    /// Adds a tenant to this process.
    pub fn of_tenant(&self) -> Arc<Self> {
        let waiting = Budget::new(self.process.waiting.bytes_max() / 2);
        self.part(Some(Arc::new(Tenant { used: 0.into(), waiting })), None)
    }

    /// Adds a connection to this process or tenant.
    pub fn of_connection(&self) -> Arc<Self> {
        self.part(self.tenant.clone(), Some(0.into()))
    }

    fn part(&self, tenant: Option<Arc<Tenant>>, connection_bytes: Option<AtomicUsize>) -> Arc<Self> {
        Arc::new(Self { process: self.process.clone(), tenant, connection_bytes, first: Default::default() })
    }

    /// The limit of the process.
    pub fn bytes_max(&self) -> usize {
        self.process.bytes_max
    }

    /// The most that one call is sure to get if it waits.
    pub fn call_bytes_max(&self) -> usize {
        self.bytes_max() / 4 * 3
    }

    /// What the whole process holds, without [`Self::read_ahead`].
    #[inline]
    pub fn used(&self) -> usize {
        self.process.used.load(Relaxed)
    }

    /// The windows of the process, by what they have read ahead.
    pub fn read_ahead(&self) -> &Arc<EvictionQueue> {
        &self.process.read_ahead
    }

    pub fn has_waiters(&self) -> bool {
        self.process.waiting.used() > 0
    }

    /// Whether a response should keep `bytes` that it could also read again.
    pub fn is_ample(&self, bytes: usize) -> bool {
        self.used() + bytes <= self.bytes_max() / 4 && !self.has_waiters() && !memory::is_short(bytes)
    }

    /// Whether even short responses should go through windows, and unread responses to reads should be dropped.
    #[inline]
    pub fn is_tight(&self) -> bool {
        self.has_waiters() || memory::is_exhausted(self.used(), self.bytes_max() / 2, 0)
    }

    /// Whether a call may begin that needs `bytes` for its response.
    #[inline]
    pub fn has_room(&self, bytes: usize) -> bool {
        self.has_room_beside(0, bytes)
    }

    /// As [`Self::has_room`], for a call that already holds `held` of these bytes.
    #[inline]
    fn has_room_beside(&self, held: usize, bytes: usize) -> bool {
        let (used, bytes_max) = (self.used() - held, self.bytes_max());
        if used <= memory::guaranteed(bytes_max) {
            return true;
        }
        let tenant = self.tenant_bytes().load(Relaxed) - held;
        let connection = self.connection_bytes.as_ref().map_or(0, |bytes| bytes.load(Relaxed) - held);
        let is_short = memory::is_short(bytes - held);
        let free = if is_short { 0 } else { bytes_max.saturating_sub(used) };
        let has_share =
            connection < CONNECTION_PER_FREE * free && (self.tenant.is_none() || tenant < TENANT_PER_FREE * free);
        let is_small = connection + bytes <= CONNECTION_GUARANTEED_BYTES && used <= 2 * bytes_max;
        let is_modest = tenant + bytes <= bytes_max / TENANT_GUARANTEED_DIVISOR && used <= 3 * bytes_max && !is_short;
        (has_share && bytes.min(self.call_bytes_max()) <= free)
            || is_modest
            || (is_small && !self.is_tenant_over(bytes_max))
    }

    /// Whether `bytes` fit that should not wait for other connections, such as those of one event.
    pub fn is_below_limits(&self, bytes: usize) -> bool {
        !memory::is_short(bytes) && self.used() < self.bytes_max() && !self.is_tenant_over(self.call_bytes_max())
    }

    fn is_tenant_over(&self, bytes: usize) -> bool {
        self.tenant.as_ref().is_some_and(|tenant| tenant.used.load(Relaxed) > bytes)
    }

    /// Counts `bytes` that are already in memory, even beyond the limit.
    pub fn count(self: &Arc<Self>, bytes: usize) -> Reservation {
        let mut reservation = Reservation { memory: self.clone(), bytes: 0 };
        reservation.add(bytes);
        reservation
    }

    /// Counts `bytes` as soon as there is room for them, or fails after `wait`. Before it waits, it calls `held_bytes`,
    /// which returns the size of the request.
    pub async fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        wait: Duration,
        held_bytes: impl FnOnce() -> usize,
    ) -> Result<Reservation, Error> {
        if !self.has_room(bytes) {
            let budgets = || self.tenant.iter().map(|tenant| &tenant.waiting).chain([&self.process.waiting]);
            if budgets().any(|budget| budget.used() > budget.bytes_max()) {
                return Err(Error::TooManyRequests);
            }
            let (call_bytes, _counted) = (WAITING_CALL_BYTES + held_bytes(), WaitingCall::new(Need::Response));
            let mut shares: Vec<_> = budgets().map(|budget| budget.share()).collect();
            shares.iter_mut().for_each(|share| share.grow_unchecked(call_bytes));
            let room = async {
                let (_first, [mut interval, interval_max]) = (self.first.lock().await, LOOK_INTERVALS);
                while !self.has_room(bytes) {
                    tokio::time::sleep(interval).await;
                    interval = interval_max.min(2 * interval);
                }
            };
            tokio::time::timeout(wait, room).await.map_err(|_| Error::AnswersTooLarge(self.bytes_max()))?;
        }
        Ok(self.count(bytes))
    }

    fn tenant_bytes(&self) -> &AtomicUsize {
        self.tenant.as_ref().map_or(&self.process.outside_tenants, |tenant| &tenant.used)
    }

    fn counts(&self) -> impl Iterator<Item = &AtomicUsize> {
        [&self.process.used, self.tenant_bytes()].into_iter().chain(&self.connection_bytes)
    }
}

/// Bytes of a [`ResponseMemory`], which are released when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    memory: Arc<ResponseMemory>,
    bytes: usize,
}

impl Reservation {
    /// Makes it at least `bytes`, unless that would have to wait.
    pub fn grow_to(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes > self.memory.call_bytes_max() {
            return Err(Error::AnswerTooLarge(self.memory.call_bytes_max()));
        }
        if bytes > self.bytes && !self.memory.has_room_beside(self.bytes, bytes) {
            return Err(Error::AnswersTooLarge(self.memory.bytes_max()));
        }
        self.add(bytes.saturating_sub(self.bytes));
        Ok(())
    }

    /// Keeps the reservation until the last slice of `bytes` is dropped.
    pub fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        struct Attached<T> {
            bytes: T,
            _reservation: Reservation,
        }
        impl<T: AsRef<[u8]>> AsRef<[u8]> for Attached<T> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        Bytes::from_owner(Attached { bytes, _reservation: self })
    }

    fn add(&mut self, bytes: usize) {
        self.memory.counts().for_each(|count| _ = count.fetch_add(bytes, Relaxed));
        self.bytes += bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.counts().for_each(|count| _ = count.fetch_sub(self.bytes, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Responses that are never read, for as long as calls are taken.
    fn fill(memory: &Arc<ResponseMemory>) -> Vec<Reservation> {
        std::iter::from_fn(|| memory.has_room(MIB / 4).then(|| memory.count(MIB / 4))).collect()
    }

    #[test]
    fn a_connection_or_tenant_that_does_not_read_leaves_room() {
        let process = ResponseMemory::new(64 * MIB);
        let (tenant, mut unread) = (process.of_tenant(), Vec::new());
        let first = tenant.of_connection();
        unread.extend(fill(&first));
        assert!(!first.has_room(0) && tenant.of_connection().has_room(16 * MIB));
        (0..100).for_each(|_| unread.extend(fill(&tenant.of_connection())));
        assert!(tenant.of_connection().has_room(4096) && !tenant.of_connection().has_room(MIB));
        assert!(process.of_tenant().of_connection().has_room(12 * MIB) && process.of_connection().has_room(12 * MIB));
        drop(unread);
        assert_eq!((process.used(), first.has_room(64 * MIB)), (0, true));
    }

    #[test]
    fn a_tenant_whose_calls_have_exceeded_the_limit_together_stops_only_itself() {
        let process = ResponseMemory::new(64 * MIB);
        let slow = process.of_tenant();
        let mut unread = vec![slow.of_connection().count(65 * MIB)];
        assert!(!slow.of_connection().has_room(0));
        unread.push(slow.of_connection().count(80 * MIB));
        for other in [process.of_tenant().of_connection(), process.of_connection()] {
            assert!(other.has_room(3 * MIB) && !other.has_room(5 * MIB));
        }
    }

    #[test]
    fn one_call_may_grow_beyond_the_share_of_its_connection() {
        let process = ResponseMemory::new(64 * MIB);
        let (_others, mut sort) = (process.of_connection().count(10 * MIB), process.of_connection().count(0));
        assert!((1..=48).all(|size| sort.grow_to(size * MIB).is_ok()));
        assert_eq!(sort.grow_to(49 * MIB), Err(Error::AnswerTooLarge(48 * MIB)));
        assert_eq!(process.of_connection().count(0).grow_to(7 * MIB), Err(Error::AnswersTooLarge(64 * MIB)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_waiting_calls_of_one_tenant_let_those_of_another_wait() {
        let (process, wait) = (ResponseMemory::new(64 * MIB), Duration::from_secs(5));
        let [slow, other] = [(); 2].map(|()| process.of_tenant().of_connection());
        let unread = fill(&slow);
        let mut calls: Vec<_> = (0..100).map(|_| Box::pin(slow.reserve(0, wait, || MIB))).collect();
        calls.retain_mut(|call| call.now_or_never().is_none());
        let mut sort = Box::pin(other.reserve(40 * MIB, wait, || 0));
        assert!((&mut sort).now_or_never().is_none());
        drop(unread);
        assert!(sort.await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_until_their_client_reads_and_only_so_many_wait() {
        let memory = ResponseMemory::new(64 * MIB).of_connection();
        let (unread, wait) = (fill(&memory), Duration::from_secs(5));
        assert_eq!(memory.reserve(0, wait, || 0).await.err(), Some(Error::AnswersTooLarge(64 * MIB)));
        let mut calls: Vec<_> = (0..16).map(|_| Box::pin(memory.reserve(0, wait, || MIB))).collect();
        assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
        assert_eq!(memory.reserve(0, wait, || 0).await.err(), Some(Error::TooManyRequests));
        drop(unread);
        assert!(futures_util::future::join_all(calls).await.iter().all(Result::is_ok) && !memory.has_waiters());
    }
}
