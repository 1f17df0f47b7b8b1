//! Tells occasional work from a flood. Logins and TLS handshakes are expensive, and anybody may ask for them. A flood
//! of them runs at low priority, so that it does not delay requests. But low priority also yields to every other
//! program on the machine, so work within an [`Allowance`] keeps the normal one.

use std::time::{Duration, Instant};

/// A token bucket: `burst` jobs at once, and one more for each `interval`.
#[derive(Debug)]
pub struct Allowance {
    burst: u32,
    interval: Duration,
    /// When the bucket will be full again.
    full_at: Option<Instant>,
}

impl Allowance {
    pub fn new(burst: u32, interval: Duration) -> Self {
        Self { burst, interval, full_at: None }
    }

    /// Counts a job that begins `now`, if the allowance covers it.
    pub fn take(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + self.interval;
        let is_covered = full_at <= now + self.burst * self.interval;
        if is_covered {
            self.full_at = Some(full_at);
        }
        is_covered
    }

    /// Takes one job out of the count, which has turned out to be no part of a flood.
    pub fn give_back(&mut self) {
        self.full_at = self.full_at.and_then(|at| at.checked_sub(self.interval));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_one_burst_and_then_the_rate() {
        let (mut allowance, start) = (Allowance::new(8, Duration::from_secs(1)), Instant::now());
        let mut covered = |millis: std::ops::Range<u64>| {
            millis.filter(|millis| allowance.take(start + Duration::from_millis(*millis))).count()
        };
        assert_eq!([covered(0..1000), covered(1000..6000), covered(60_000..60_500)], [8, 5, 8]);
    }
}
