//! Limits how often a client may send HTTP/2 PING frames, by the rules of grpc-go's keepalive enforcement. The
//! connection reports each PING to its [`PingPolicy`], and closes with a GOAWAY frame if the client pings too often.
//! The connection's [`Probes`] decide which PINGs are answered late, to make them rarer.

use std::time::{Duration, Instant};

/// The debug data of the GOAWAY after too many pings. gRPC clients recognize this text and then ping less often.
pub(super) const TOO_MANY_PINGS: &[u8] = b"too_many_pings";

/// The least interval of pings, if none is configured.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(300);
/// The least interval while no call is open.
const INTERVAL_IDLE: Duration = Duration::from_secs(2 * 3600);
/// Early pings that are tolerated.
const STRIKES_MAX: u32 = 2;

/// Counts the pings of one connection that arrive too soon after the previous one.
pub(crate) struct PingPolicy {
    interval: Duration,
    last: Option<Instant>,
    strikes: u32,
}

impl PingPolicy {
    /// Allows one ping per `interval` while the connection has an open stream (a call), and one every two hours
    /// otherwise. An `interval` of zero means the default of five minutes.
    pub fn new(interval: Duration) -> Self {
        Self { interval: if interval.is_zero() { INTERVAL_DEFAULT } else { interval }, last: None, strikes: 0 }
    }

    /// Records a ping, and returns true if the client has now pinged too often. `has_calls` says whether the connection
    /// has open streams. `has_answered` says whether the server has sent headers or data since the previous ping; if
    /// so, the ping is always allowed and the count of early pings returns to zero.
    pub(super) fn is_excessive(&mut self, now: Instant, has_calls: bool, has_answered: bool) -> bool {
        let last = self.last.replace(now);
        if has_answered {
            self.strikes = 0;
            return false;
        }
        let interval = if has_calls { self.interval } else { INTERVAL_IDLE };
        if last.is_some_and(|last| now < last + interval) {
            self.strikes += 1;
        }
        self.strikes > STRIKES_MAX
    }
}

/// The payload of the PING with which grpc-go measures how much data is under way, to size its windows.
pub(super) const PROBE: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
/// The longest time for which the answer to a probe is held back.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(100);
/// The answer is held back only while less data than this is sent. grpc-go enlarges its window, at first 64 KiB, once
/// two thirds of it arrive between a probe and the answer. So a transfer that needs a larger window is measured truly.
pub(super) const HOLD_BYTES_MAX: usize = 32 << 10;

/// grpc-go sends a probe whenever it receives data and no probe is unanswered. Under a light load, each response or
/// event would so cost another wake-up, read and write. Holding the answer back stops further probes, and delays no
/// call. All other PINGs, such as those of keepalives, are answered at once.
#[derive(Default)]
pub(super) struct Probes {
    last: Option<Instant>,
}

impl Probes {
    /// Records a probe, and returns whether to hold its answer back. `data_bytes` were sent since the last probe.
    pub fn should_hold(&mut self, now: Instant, data_bytes: usize) -> bool {
        // For a rare probe, the timer would cost more than it saves.
        let is_frequent = self.last.replace(now).is_some_and(|last| now < last + 2 * HOLD_MAX);
        is_frequent && data_bytes < 2 * HOLD_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of the first excessive ping at this interval, if it is among the first ten.
    fn excessive_ping(interval_secs: u64, has_calls: bool, has_answered: bool) -> Option<u64> {
        let mut policy = PingPolicy::new(Duration::from_secs(5));
        let begin = Instant::now();
        (1..=10).find(|number| {
            policy.is_excessive(begin + Duration::from_secs(interval_secs * number), has_calls, has_answered)
        })
    }

    #[test]
    fn pings_without_answers_between_them_are_limited() {
        assert_eq!(excessive_ping(4, true, false), Some(4), "the first one is free, and two strikes are");
        assert_eq!(excessive_ping(5, true, false), None);
        assert_eq!(excessive_ping(60, false, false), Some(4), "without a call");
        assert_eq!(excessive_ping(7200, false, false), None);
        assert_eq!(excessive_ping(0, true, true), None, "after answers");
    }
}
