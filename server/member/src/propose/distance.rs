//! Decides when the batcher of a member that is far from its quorum proposes one more batch. With a fixed number in
//! flight, a write would wait for a part of the round trip of others, and the round trip would bound the throughput.
//!
//! The network's delay is known from pings, and no load changes it. A batch that takes much longer has met a queue, at
//! a disk or on a narrow link. More batches would only join that queue, where they can be neither merged nor refused.

use std::time::Duration;

use tokio::time::Instant;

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
}

impl Distance {
    /// Sets how long the network delays the commit of a batch.
    pub(super) fn set(&mut self, delay: Duration) {
        self.delay = Some(delay).filter(|delay| *delay >= DELAY_MIN);
    }

    /// Records that a batch is proposed now, and returns that time. A near member does not read the clock.
    pub(super) fn note_proposed(&mut self) -> Option<Instant> {
        self.last_proposed = self.delay.map(|_| Instant::now());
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
