//! Limits how often a client may send HTTP/2 PING frames, by the rules of grpc-go's keepalive enforcement. The
//! connection reports each PING to its [`PingPolicy`], and closes with a GOAWAY frame if the client pings too often.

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
