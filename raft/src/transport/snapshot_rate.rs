//! Limits the rate at which a leader sends a snapshot, so that the transfer does not slow down client requests. The
//! module `snapshot` creates a [`Pace`] for each transfer, and calls [`Pace::wait`] before it sends each piece.

use std::time::Duration;

use daymark_storage::wal::{Wal, WalStats};

use crate::runtime::{self, Instant};

/// The rate while no client suffers, which in practice is no limit.
const BYTES_PER_SEC_MAX: u64 = 1 << 30;
/// The rate after the first sign that clients suffer: a quarter of a gigabit link, which also leaves most of a disk's
/// throughput.
const BYTES_PER_SEC_CAUTIOUS: u64 = 32 << 20;
/// A cluster counts as idle after so many adjustments without a write.
const IDLE_ADJUSTMENTS: u32 = 5;
/// The usual minimum, however slow the log is: a transfer has to end.
const BYTES_PER_SEC_MIN: u64 = 4 << 20;

/// For a large snapshot the rates are raised, so that it arrives within this time at the cautious rate, and within
/// [`TIME_MAX`] at the minimum rate. `kubeadm join` gives a new member two minutes, in which the snapshot is also made,
/// checked and installed.
const TIME: Duration = Duration::from_secs(45);
const TIME_MAX: Duration = Duration::from_secs(90);
/// The rates grow only up to this size, the largest quota that etcd recommends. Larger snapshots take longer, which
/// bounds the load on the sender.
const IN_TIME_BYTES_MAX: u64 = 8 << 30;

/// How often the rate is adjusted.
const ADJUST_INTERVAL: Duration = Duration::from_millis(200);

/// The thread counts as slowed down if it was woken later than requested by more than this.
const WAKE_LATE_MAX: Duration = Duration::from_millis(5);

/// The log counts as slowed down if its syncs take more than this many times as long as on average, and longer than
/// [`SLOW_SYNC_MIN`].
const SYNC_GROWTH_MAX: u32 = 2;
const SLOW_SYNC_MIN: Duration = Duration::from_millis(1);

/// How often progress is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The rate limiter of one transfer. It adjusts the rate five times a second. It at least halves the rate if there were
/// writes, and the leader's write-ahead log has synced more slowly than usual or the thread that runs Raft has woken late
/// from a sleep. Both delay client requests. Otherwise the limiter raises the rate by an eighth, and in an idle cluster at
/// once to its maximum.
pub(super) struct Pace<'a> {
    log: Option<&'a Wal>,
    peer: &'a str,
    total: u64,
    sent: u64,
    logged: Instant,
    /// When the next bytes may be sent.
    due: Instant,
    rate: Rate,
    adjusted: Instant,
    /// The syncs up to `adjusted`.
    syncs: Syncs,
    /// The longest time by which the thread has overslept since `adjusted`.
    late: Duration,
}

/// Number and total duration of the log's syncs.
#[derive(Copy, Clone, Debug, Default)]
struct Syncs {
    count: u64,
    total: Duration,
    /// Whether a write waits for the disk.
    is_waiting: bool,
}

/// Bytes per second, with bounds.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Rate {
    now: u64,
    min: u64,
    cautious: u64,
    /// The adjustments since the last write.
    idle: u32,
}

impl<'a> Pace<'a> {
    /// Creates the limiter for a snapshot of `total` bytes. `peer` names the receiver in log lines. The limiter watches
    /// the sync times of `log`, the write-ahead log. Only tests pass `None`.
    pub(super) fn new(total: u64, peer: &'a str, log: Option<&'a Wal>) -> Self {
        let now = runtime::now();
        let syncs = log.map(|log| Syncs::of(&log.stats())).unwrap_or_default();
        let rate = Rate::of(total);
        Self { log, peer, total, sent: 0, logged: now, due: now, rate, adjusted: now, syncs, late: Duration::ZERO }
    }

    /// Waits until the next `bytes` may be sent. Logs the progress every few seconds.
    pub(super) async fn wait(&mut self, bytes: usize) {
        self.sent += bytes as u64;
        let now = runtime::now();
        // At most one interval of lost time is made up for, because more would be a burst.
        self.due = self.due.max(now.checked_sub(ADJUST_INTERVAL).unwrap_or(now));
        // A transfer that never has to wait sleeps briefly before each adjustment, to see how busy the thread is.
        let is_probe = self.adjusted.elapsed() >= ADJUST_INTERVAL;
        let wake = if is_probe { self.due.max(now + Duration::from_millis(1)) } else { self.due };
        if wake > now {
            runtime::sleep(wake - now).await;
            self.late = self.late.max(runtime::now().saturating_duration_since(wake));
        }
        self.due += self.rate.time_of(bytes);
        self.adjust();
        if self.logged.elapsed() >= PROGRESS_INTERVAL {
            self.logged = runtime::now();
            let (peer, sent, of, rate_limit_bytes_per_sec) = (self.peer, self.sent, self.total, self.rate.now);
            tracing::info!(peer, sent, of, rate_limit_bytes_per_sec, "sending a snapshot");
        }
    }

    fn adjust(&mut self) {
        if self.adjusted.elapsed() < ADJUST_INTERVAL {
            return;
        }
        let now = self.log.map(|log| Syncs::of(&log.stats())).unwrap_or_default();
        let is_too_fast = now.are_slower_since(self.syncs) || self.late > WAKE_LATE_MAX;
        self.rate = self.rate.adjusted(now.count > self.syncs.count || now.is_waiting, is_too_fast);
        (self.adjusted, self.syncs, self.late) = (runtime::now(), now, Duration::ZERO);
    }
}

impl Syncs {
    fn of(stats: &WalStats) -> Self {
        Self { count: stats.sync_count, total: stats.sync_total, is_waiting: stats.unfinished_ops > 0 }
    }

    /// Whether the syncs since `before` were slow compared with the average up to then.
    fn are_slower_since(self, before: Self) -> bool {
        let mean = |count: u64, total: Duration| total.checked_div(u32::try_from(count).unwrap_or(u32::MAX));
        let (usual, recent) =
            (mean(before.count, before.total), mean(self.count - before.count, self.total - before.total));
        let most = usual.unwrap_or_default() * SYNC_GROWTH_MAX;
        // A stalled disk finishes no sync at all.
        recent.map_or(before.is_waiting && self.is_waiting, |recent| recent > most.max(SLOW_SYNC_MIN))
    }
}

impl Rate {
    /// The bounds for a transfer of `total` bytes, which begins with the maximum.
    fn of(total: u64) -> Self {
        let in_time = |time: Duration| total.min(IN_TIME_BYTES_MAX) / time.as_secs();
        let min = in_time(TIME_MAX).max(BYTES_PER_SEC_MIN);
        let cautious = in_time(TIME).max(BYTES_PER_SEC_CAUTIOUS);
        Self { now: BYTES_PER_SEC_MAX, min, cautious, idle: 0 }
    }

    fn adjusted(self, has_writes: bool, is_too_fast: bool) -> Self {
        match (has_writes, is_too_fast) {
            (true, true) => Self { idle: 0, ..self.slower() },
            (true, false) => Self { idle: 0, ..self.faster() },
            (false, _) if self.idle + 1 < IDLE_ADJUSTMENTS => Self { idle: self.idle + 1, ..self.faster() },
            (false, _) => Self { now: BYTES_PER_SEC_MAX, ..self },
        }
    }

    fn time_of(self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.now as f64)
    }

    fn slower(self) -> Self {
        Self { now: (self.now / 2).clamp(self.min, self.cautious), ..self }
    }

    fn faster(self) -> Self {
        Self { now: (self.now + self.now / 8).min(BYTES_PER_SEC_MAX), ..self }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tracing::span::{Attributes, Id, Record};

    use super::*;

    const PIECE_BYTES: usize = 256 << 10;

    #[test]
    fn the_rate_falls_fast_and_rises_slowly_within_its_bounds() {
        let mut rate = Rate::of(100 << 20);
        assert_eq!((rate.now, rate.faster()), (BYTES_PER_SEC_MAX, rate));
        assert_eq!([rate.slower().now, rate.slower().slower().now * 2], [BYTES_PER_SEC_CAUTIOUS; 2]);
        (0..50).for_each(|_| rate = rate.slower());
        assert_eq!(rate.now, BYTES_PER_SEC_MIN);
        let steps = (0..200).take_while(|_| {
            rate = rate.faster();
            rate.now < BYTES_PER_SEC_CAUTIOUS
        });
        assert!((10..40).contains(&steps.count()));
    }

    #[test]
    fn a_busy_machine_slows_a_transfer_only_beside_writes() {
        let after =
            |rate: Rate, has_writes| (0..IDLE_ADJUSTMENTS).fold(rate, |rate, _| rate.adjusted(has_writes, true));
        let slowed = after(Rate::of(100 << 20), true);
        assert_eq!([slowed.now, after(slowed, false).now], [BYTES_PER_SEC_MIN, BYTES_PER_SEC_MAX]);
    }

    #[test]
    fn a_large_snapshot_arrives_within_the_timeout_of_kubeadm() {
        for gib in [4_usize, 8] {
            let bytes = gib << 30;
            let rate = Rate::of(bytes as u64);
            let slowest = (0..50).fold(rate, |rate, _| rate.slower());
            let (soon, late) = (rate.slower().time_of(bytes), slowest.time_of(bytes));
            assert!(
                soon <= Duration::from_secs(48) && late <= Duration::from_secs(95),
                "{gib} GiB: {soon:?}, {late:?}"
            );
        }
        assert_eq!(Rate::of(100 << 30), Rate::of(8 << 30), "the load on the leader is bounded");
    }

    #[test]
    fn syncs_are_slow_compared_with_their_average() {
        let micros = |count, total| Syncs { count, total: Duration::from_micros(total), is_waiting: false };
        let waiting = Syncs { is_waiting: true, ..micros(100, 400_000) };
        for (before, now, are_slow) in [
            // On average 0.2 ms, but less than a millisecond is never slow.
            (micros(100, 20_000), micros(110, 28_000), false),
            (micros(100, 20_000), micros(110, 35_000), true),
            // On average 4 ms, so 6 ms are not slow, but 10 ms are.
            (micros(100, 400_000), micros(110, 460_000), false),
            (micros(100, 400_000), micros(110, 500_000), true),
            (micros(100, 400_000), micros(100, 400_000), false),
            (micros(0, 0), micros(0, 0), false),
            (micros(100, 400_000), waiting, false),
            (waiting, waiting, true),
        ] {
            assert_eq!(now.are_slower_since(before), are_slow, "{before:?} {now:?}");
        }
    }

    /// Checks only the maximum, because a busy machine may be slower.
    #[tokio::test]
    async fn the_rate_is_kept_and_lost_time_is_not_made_up_for() {
        // Taken before the first bytes are due, because a pause of the machine in between would make them look too
        // fast.
        let mut begun = runtime::now();
        let mut pace = Pace::new(1 << 30, "7", None);
        let (pieces, piece) = (48, 32 * PIECE_BYTES);
        let least = Duration::from_secs_f64(((pieces - 1) * piece) as f64 / BYTES_PER_SEC_MAX as f64);
        for lost in [Duration::ZERO, ADJUST_INTERVAL] {
            if !lost.is_zero() {
                runtime::sleep(5 * lost).await;
                begun = runtime::now();
            }
            for _ in 0..pieces {
                pace.wait(piece).await;
            }
            let took = begun.elapsed();
            assert!(took + lost >= least * 9 / 10, "{took:?} after a loss, {least:?} without");
        }
    }

    /// Sends the names of the fields of each log line.
    struct FieldNames(mpsc::Sender<Vec<&'static str>>);

    impl tracing::Subscriber for FieldNames {
        fn event(&self, event: &tracing::Event<'_>) {
            let _ = self.0.send(event.fields().map(|field| field.name()).collect());
        }
        fn enabled(&self, _: &tracing::Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[tokio::test]
    async fn the_progress_line_calls_the_rate_a_limit() {
        let (sender, lines) = mpsc::channel();
        let _subscribed = tracing::subscriber::set_default(FieldNames(sender));
        let mut pace = Pace::new(1 << 30, "7", None);
        pace.logged -= PROGRESS_INTERVAL;
        pace.wait(PIECE_BYTES).await;
        let names: Vec<_> = lines.try_iter().flatten().collect();
        assert!(names.contains(&"rate_limit_bytes_per_sec"), "{names:?}");
    }
}
