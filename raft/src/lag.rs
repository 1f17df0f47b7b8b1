//! Measures how far a member's applied state is behind the cluster. Each heartbeat tells the leader's commit index. Once
//! the member has applied that index, its state is known to be as new as the heartbeat. So the lag needs no common
//! clock, and it also grows while the member hears nothing. The module `inbound` reports the heartbeats to the
//! [`LagMeter`], and the server reads it through `Handle::lag`.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};

/// How many heartbeats are remembered until their commits are applied. Beyond it, each one replaces the last, and the
/// lag may seem longer than it is.
const AWAITED_MAX: usize = 1024;

/// How far a member is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// Entries that the member knows to be committed, and has not applied. A member that is cut off knows of none.
    pub entries: u64,
    /// The time since the arrival of the newest heartbeat whose commit index is applied, or since the member's start. A
    /// member that keeps up has about one heartbeat interval.
    pub time: Duration,
}

/// The heartbeats that a member has received, as far as its lag depends on them.
pub(crate) struct LagMeter(Mutex<Heartbeats>);

struct Heartbeats {
    /// When the newest heartbeat whose commit index is applied has arrived.
    current_at: Instant,
    /// The commit index and the arrival of later heartbeats, oldest first.
    awaited: VecDeque<(u64, Instant)>,
}

impl LagMeter {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(Heartbeats { current_at: runtime::now(), awaited: VecDeque::new() }))
    }

    /// Records a heartbeat. `applied_next` is the first index that is not applied.
    pub(crate) fn note_heartbeat(&self, committed: u64, applied_next: u64, now: Instant) {
        let mut heartbeats = self.0.lock();
        heartbeats.settle(applied_next);
        heartbeats.awaited.truncate(AWAITED_MAX - 1);
        heartbeats.awaited.push_back((committed, now));
    }

    /// Records that this member has led until now. A leader receives no heartbeats, but lacks nothing.
    pub(crate) fn note_leading(&self) {
        *self.0.lock() = Heartbeats { current_at: runtime::now(), awaited: VecDeque::new() };
    }

    /// The lag at `now`. `applied_next` is the first index that is not applied.
    pub(crate) fn lag(&self, applied_next: u64, now: Instant) -> Lag {
        let mut heartbeats = self.0.lock();
        heartbeats.settle(applied_next);
        let entries = heartbeats.awaited.back().map_or(0, |(newest, _)| (newest + 1).saturating_sub(applied_next));
        Lag { entries, time: now.saturating_duration_since(heartbeats.current_at) }
    }

    /// For how long this member has known of a commit that it has not applied. Unlike [`Lag::time`], it does not grow
    /// while the member hears nothing.
    pub(crate) fn behind_for(&self, applied_next: u64, now: Instant) -> Duration {
        let mut heartbeats = self.0.lock();
        heartbeats.settle(applied_next);
        heartbeats.awaited.front().map_or(Duration::ZERO, |(_, arrived)| now.saturating_duration_since(*arrived))
    }
}

impl Heartbeats {
    fn settle(&mut self, applied_next: u64) {
        while let Some((_, arrived)) = self.awaited.pop_front_if(|(committed, _)| *committed < applied_next) {
            self.current_at = arrived;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_grows_with_slow_apply_and_with_silence() {
        let (meter, start) = (LagMeter::new(), runtime::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let lag = |applied_next, seconds| {
            let Lag { entries, time } = meter.lag(applied_next, at(seconds));
            (entries, time.as_secs())
        };
        for (committed, seconds) in [(10, 1), (20, 2), (30, 3)] {
            meter.note_heartbeat(committed, 11, at(seconds));
        }
        assert_eq!(lag(11, 3), (20, 2));
        assert_eq!(lag(20, 4), (11, 3), "entry 20 is not applied yet");
        assert_eq!(lag(21, 4), (10, 2));
        assert_eq!(lag(31, 4), (0, 1));
        assert_eq!(lag(31, 60), (0, 57), "it is cut off");
        for second in 0..2 * AWAITED_MAX as u64 {
            meter.note_heartbeat(100 + second, 31, at(100 + second));
        }
        assert_eq!(meter.0.lock().awaited.len(), AWAITED_MAX);
        assert_eq!(lag(u64::MAX, 100 + 2 * AWAITED_MAX as u64), (0, 1), "the newest one is kept");
    }
}
