//! Decides when the batcher of a member that is far from its quorum proposes one more batch. With a fixed number in
//! flight, a write would wait for a part of the round trip of others, and the round trip would bound the throughput.
//!
//! The network's delay is known from pings, and no load changes it. A batch that takes much longer has met a queue, at
//! a disk or on a narrow link. More batches would only join that queue, where they can be neither merged nor refused.
//!
//! A disk with slow syncs bounds the throughput in the same way, but only once batches are so large that they cannot grow.

use std::time::Duration;

use tokio::time::Instant;

/// Syncs of this length limit large writes. Longer ones point to a disk that is short of bandwidth, or stalls.
const SLOW_SYNCS: std::ops::Range<Duration> = Duration::from_millis(20)..Duration::from_millis(500);
/// The most batches in flight because of slow syncs.
const SLOW_IN_FLIGHT_MAX: usize = 8;
/// A shorter delay is that of one data centre, where larger batches gain more than earlier ones.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// A batch that is not full follows the last one after the delay divided by this number, so a write waits for under 1 %
/// of it on average. But not sooner than after [`INTERVAL_MIN`].
const INTERVALS: u32 = 64;
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// A batch is on time for so many delays.
const DELAYS_ON_TIME: u32 = 2;
/// The most batches in flight. Only full ones get this far.
const IN_FLIGHT_MAX: usize = 256;

/// How far a batcher is from its quorum. The default is near, and allows nothing more.
#[derive(Default)]
pub(super) struct Distance {
    delay: Option<Duration>,
    last_proposed: Option<Instant>,
    /// The last totals of the syncs, and the length of the latest ones if they were slow.
    syncs: (u64, Duration),
    slow_sync: Option<Duration>,
}

impl Distance {
    /// Sets how long the network delays the commit of a batch.
    pub(super) fn set(&mut self, delay: Duration) {
        self.delay = Some(delay).filter(|delay| *delay >= DELAY_MIN);
    }

    /// Sets how many syncs the log has made so far, and how long they took together.
    pub(super) fn set_syncs(&mut self, (count, time): (u64, Duration)) {
        let (count_before, time_before) = std::mem::replace(&mut self.syncs, (count, time));
        if let Some(each) = time.saturating_sub(time_before).checked_div(count.saturating_sub(count_before) as u32) {
            self.slow_sync = Some(each).filter(|each| SLOW_SYNCS.contains(each));
        }
    }

    /// As [`Self::allows_more`], for a batch of the greatest size. A batch waits for the running sync and for its own.
    pub(super) fn allows_large(&self, in_flight: usize, oldest: Option<Instant>) -> bool {
        let is_on_time = |(sync, oldest): (Duration, Instant)| oldest.elapsed() < DELAYS_ON_TIME * sync;
        in_flight < SLOW_IN_FLIGHT_MAX && self.slow_sync.zip(oldest).is_some_and(is_on_time)
    }

    /// Records that a batch is proposed now, and returns that time. A near member does not read the clock.
    pub(super) fn note_proposed(&mut self) -> Option<Instant> {
        self.last_proposed = self.delay.or(self.slow_sync).map(|_| Instant::now());
        self.last_proposed
    }

    /// Whether a batch may follow `in_flight` others, of which the first was proposed at `oldest`.
    pub(super) fn allows_more(&self, in_flight: usize, oldest: Option<Instant>) -> bool {
        let is_on_time = |(delay, oldest): (Duration, Instant)| oldest.elapsed() < DELAYS_ON_TIME * delay;
        in_flight < IN_FLIGHT_MAX && self.delay.zip(oldest).is_some_and(is_on_time)
    }

    /// When a batch that is not full may follow the last one.
    pub(super) fn next_due(&self) -> Option<Instant> {
        Some(self.last_proposed? + (self.delay? / INTERVALS).max(INTERVAL_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_syncs_let_more_large_batches_fly() {
        let mut distance = Distance::default();
        let fresh = Some(Instant::now() + Duration::from_secs(3600));
        for (count, millis, allows) in [(10, 10, false), (12, 210, true), (12, 210, true), (13, 3000, false)] {
            distance.set_syncs((count, Duration::from_millis(millis)));
            assert_eq!(distance.allows_large(2, fresh), allows);
            assert!(!distance.allows_large(SLOW_IN_FLIGHT_MAX, fresh) && !distance.allows_more(2, fresh));
        }
    }
}
