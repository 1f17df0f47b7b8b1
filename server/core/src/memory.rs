//! The memory limit of a member, which is the memory of its container or machine.
//!
//! Each [`Use`] that grows with the load has a ceiling. The ceilings add up to more than the limit, and miss RocksDB and
//! the allocator's overhead. So the memory in use is also measured, as an emergency brake: while it [`is_short`], each
//! use keeps to the [`guaranteed`] part of its ceiling. The brake is local to a member, and must never influence the
//! replicated state.
//!
//! The limit may change while the member runs, see [`follow_limit`]. Ceilings keep the sizes that they had at the start, but
//! the brake and the guaranteed parts follow it.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{LazyLock, OnceLock};

use tokio::sync::Notify;

use crate::machine;

/// The limit at the start.
static MACHINE_BYTES: LazyLock<u64> = LazyLock::new(machine::memory_bytes);
static GAUGE: OnceLock<Gauge> = OnceLock::new();
/// How often the limit has been halved since the start, rounded up.
static HALVINGS: AtomicU32 = AtomicU32::new(0);

/// Measures the memory in use, about once for each 64th of the budget that is drawn.
struct Gauge {
    budget_bytes: AtomicUsize,
    measure: Box<dyn Fn() -> usize + Send + Sync>,
    reclaim: Box<dyn Fn() + Send + Sync>,
    /// The bytes that may be drawn before the next measurement. It is 0 while memory is short.
    credit: AtomicUsize,
    /// The lowest measurement since `reclaim` last ran.
    reclaimed_to: AtomicUsize,
}

impl Gauge {
    fn new(
        budget_bytes: usize,
        measure: impl Fn() -> usize + Send + Sync + 'static,
        reclaim: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let [credit, reclaimed_to] = [0; 2].map(AtomicUsize::new);
        Self {
            budget_bytes: budget_bytes.into(),
            measure: Box::new(measure),
            reclaim: Box::new(reclaim),
            credit,
            reclaimed_to,
        }
    }

    fn set_budget(&self, bytes: usize) {
        if bytes < self.budget_bytes.swap(bytes, Ordering::Relaxed) {
            self.credit.store(0, Ordering::Relaxed);
        }
    }

    #[inline]
    fn is_short(&self, bytes: usize) -> bool {
        let rest = |credit: usize| (credit > bytes).then(|| credit - bytes);
        self.credit.try_update(Ordering::Relaxed, Ordering::Relaxed, rest).is_err() && self.measures_short(bytes)
    }

    #[cold]
    fn measures_short(&self, bytes: usize) -> bool {
        let budget_bytes = self.budget_bytes.load(Ordering::Relaxed);
        let (step, used_max) = (budget_bytes / 64, (budget_bytes / 8 * 7).saturating_sub(bytes));
        let mut used = (self.measure)();
        let has_grown = used > self.reclaimed_to.fetch_min(used, Ordering::Relaxed) + step;
        // The allocator returns its free memory well before the brake would act on it.
        if used > used_max || (has_grown && used > budget_bytes / 4 * 3) {
            (self.reclaim)();
            used = (self.measure)();
            self.reclaimed_to.store(used, Ordering::Relaxed);
        }
        self.credit.store((used_max.saturating_sub(used) / 8).min(step), Ordering::Relaxed);
        used > used_max
    }
}

/// Makes this process keep to its budget. `reclaim` returns the allocator's free memory to the kernel. Without this call,
/// as in a simulation, only the ceilings apply.
pub fn enforce(reclaim: fn()) -> std::io::Result<()> {
    let measure = machine::anonymous_memory()?;
    GAUGE.get_or_init(|| Gauge::new(*MACHINE_BYTES as usize, measure, reclaim));
    Ok(())
}

/// The emergency brake: whether `bytes` more would take the process above 7/8 of its limit.
#[inline]
pub fn is_short(bytes: usize) -> bool {
    GAUGE.get().is_some_and(|gauge| gauge.is_short(bytes))
}

/// Reads the limit again, if it is enforced. Kubernetes, systemd and Docker can change it without a restart.
pub fn follow_limit() {
    let Some((gauge, Ok(bytes))) = GAUGE.get().map(|gauge| (gauge, machine::read_memory_bytes())) else { return };
    HALVINGS.store(MACHINE_BYTES.div_ceil(bytes.max(1)).next_power_of_two().ilog2(), Ordering::Relaxed);
    gauge.set_budget(bytes as usize);
}

/// The memory that this process may use now.
pub fn limit_bytes() -> u64 {
    GAUGE.get().map_or_else(|| *MACHINE_BYTES, |gauge| gauge.budget_bytes.load(Ordering::Relaxed) as u64)
}

/// How much of this process's files the kernel can cache. A quarter is left for the log, and for what others cache.
pub fn page_cache_bytes() -> u64 {
    let of_limit = limit_bytes().saturating_sub(used_bytes().unwrap_or(0) as u64);
    machine::available_bytes().unwrap_or(0).min(of_limit) / 4 * 3
}

/// The anonymous resident memory of this process, if the limit is enforced.
pub fn used_bytes() -> Option<usize> {
    GAUGE.get().map(|gauge| (gauge.measure)())
}

/// What a call needs memory for.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Need {
    Request,
    Response,
    Delete,
}

static WAITING_CALLS: [AtomicUsize; 3] = [const { AtomicUsize::new(0) }; 3];
static FIRST_WAITS: Notify = Notify::const_new();

/// Counts a call as waiting for memory, until this is dropped.
#[derive(Debug)]
pub struct WaitingCall(Need);

impl WaitingCall {
    pub fn new(need: Need) -> Self {
        if WAITING_CALLS[need as usize].fetch_add(1, Ordering::Relaxed) == 0 {
            FIRST_WAITS.notify_waiters();
        }
        Self(need)
    }

    /// Returns once a call waits.
    pub(crate) async fn any() {
        let notified = FIRST_WAITS.notified();
        if WAITING_CALLS.iter().all(|count| count.load(Ordering::Relaxed) == 0) {
            notified.await;
        }
    }

    /// How many calls of this process wait now.
    pub fn count(need: Need) -> usize {
        WAITING_CALLS[need as usize].load(Ordering::Relaxed)
    }
}

impl Drop for WaitingCall {
    fn drop(&mut self) {
        WAITING_CALLS[self.0 as usize].fetch_sub(1, Ordering::Relaxed);
    }
}

/// The part of a ceiling that is available even while memory is short.
#[inline]
pub fn guaranteed(ceiling: usize) -> usize {
    (ceiling / 16) >> HALVINGS.load(Ordering::Relaxed)
}

/// Whether something that has `used` of its `ceiling` has no room for `bytes` more.
#[inline]
pub fn is_exhausted(used: usize, ceiling: usize, bytes: usize) -> bool {
    used > guaranteed(ceiling) && (used > ceiling || is_short(bytes))
}

/// Something that takes more memory under load.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Use {
    /// The bytes that have arrived of requests without a reservation.
    PartialRequests,
    /// Requests over 2 KiB until they are answered. Fast and slow uploads each have as much again.
    Requests,
    /// Large messages that were decompressed.
    InflatedRequests,
    /// Requests on streams that no service has read yet.
    UnreadRequests,
    /// The state of streaming calls.
    Streams,
    /// Writes that wait to be proposed. This includes the admitted requests, so those are slowed down before
    /// any is refused here.
    WaitingWrites,
    /// Each of Raft's two queues: to the log, and to apply.
    RaftQueue,
    /// One write batch. It is copied twice, and each of three memtables may exceed its size by one. Its events may hold
    /// as much of previous values, and as much for deleted keys.
    WriteBatch,
    /// See [`ResponseMemory`](crate::response::ResponseMemory).
    Responses,
    /// Events that wait for the net threads. The tenants together have as much again, also for their recent events.
    AppliedEvents,
    /// Encoded events that wait for their clients.
    UnreadEvents,
    /// What one job reads into memory at once: the keys that a snapshot sorts, or a step of history.
    JobBuffer,
    /// Watchers. Most take a fifth of what they are counted as.
    Watchers,
    /// Candidates for locks and elections that are being withdrawn.
    Withdrawals,
}

impl Use {
    /// The number by which the memory is divided, and the MiB beyond which one thread gains nothing.
    const fn share(self) -> (u64, u64) {
        match self {
            Self::PartialRequests => (8, 128),
            Self::Requests => (12, 128),
            Self::InflatedRequests => (24, 64),
            Self::UnreadRequests => (16, 64),
            Self::Streams => (4, 640),
            Self::WaitingWrites => (8, 192),
            Self::RaftQueue => (16, 64),
            Self::WriteBatch => (128, 8),
            Self::Responses => (4, 16_384),
            Self::AppliedEvents => (32, 32),
            Self::UnreadEvents => (16, 64),
            Self::JobBuffer => (32, 32),
            Self::Watchers => (3, 65_536),
            Self::Withdrawals => (64, 32),
        }
    }

    /// The bound of something that a process has once.
    pub fn bytes(self) -> usize {
        self.bytes_of_threads(1)
    }

    /// The bound of something that so many net threads share.
    pub fn bytes_of_threads(self, threads: usize) -> usize {
        self.bytes_on(*MACHINE_BYTES, threads)
    }

    /// The bound of something that each of so many net threads has.
    pub fn bytes_per_thread(self, threads: usize) -> usize {
        self.bytes_of_threads(threads) / threads.max(1)
    }

    fn bytes_on(self, machine_bytes: u64, threads: usize) -> usize {
        let (divisor, mebibytes_max) = self.share();
        (machine_bytes / divisor).min((mebibytes_max << 20) * threads.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::limits;

    #[test]
    fn all_uses_draw_on_what_is_measured() {
        let used = Arc::new(AtomicUsize::new(0));
        let measured = used.clone();
        let gauge = Gauge::new(6400, move || measured.load(Ordering::Relaxed), || {});
        while !gauge.is_short(10) {
            // With a copy that nobody has drawn.
            assert!(used.fetch_add(20, Ordering::Relaxed) < 5600);
        }
        assert_eq!(used.swap(1000, Ordering::Relaxed), 5600);
        assert_eq!([0, 4000, 5000].map(|bytes| gauge.is_short(bytes)), [false, false, true]);
    }

    #[test]
    fn a_lowered_limit_takes_back_the_credit() {
        let gauge = Gauge::new(64_000, || 3000, || {});
        assert!(!gauge.is_short(10));
        gauge.set_budget(3200);
        assert!(gauge.is_short(10));
    }

    #[test]
    fn free_memory_of_the_allocator_is_no_pressure() {
        let used = Arc::new(AtomicUsize::new(6000));
        let measured = used.clone();
        let gauge =
            Gauge::new(6400, move || measured.load(Ordering::Relaxed), move || used.store(9, Ordering::Relaxed));
        assert!(!gauge.is_short(10));
    }

    #[test]
    fn a_stalled_write_path_fits_with_any_number_of_threads() {
        for machine in [192, 256, 512, 2048, 1 << 20].map(|mebibytes: u64| mebibytes << 20) {
            for threads in [1, 4, limits::NET_THREADS_MAX] {
                let sum = |uses: &[Use]| uses.iter().map(|it| it.bytes_on(machine, threads) as u64).sum::<u64>();
                assert!(sum(&[Use::Requests]) < sum(&[Use::WaitingWrites]));
                let writes = sum(&[Use::PartialRequests, Use::WaitingWrites, Use::RaftQueue, Use::RaftQueue]);
                let events = sum(&[Use::WriteBatch, Use::WriteBatch, Use::AppliedEvents, Use::UnreadEvents]);
                assert!(limits::memory_budget(0, machine) + writes + events <= machine, "{machine}, {threads}");
            }
        }
    }
}
