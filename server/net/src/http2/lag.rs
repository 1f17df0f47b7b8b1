//! Measures how long the requests of a connection have waited in the sockets. A call's timeout counts from its sending,
//! but says nothing about that wait. Under overload it may be seconds, and the member would work for callers that have
//! long given up.
//!
//! A connection that cannot keep up with its socket sends PINGs. The client answers each behind what it has already
//! sent. So a request that is read before the answer was sent before the client saw the PING, and is at least as old as
//! the PING, less the way there. The response will need that way, too. If the PING was held up, the result is too long,
//! so it may refuse a call that has not begun, but never end one.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A connection pings once it has been behind for so long, and then at this interval.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// No further PING is sent while so many are unanswered.
const UNANSWERED_MAX: usize = 64;
/// A connection is flooded once so many requests have followed the answer to a PING, and it has still not caught up. The
/// client then keeps sending, whereas a single burst ends before the first answer and may well finish in time.
const FLOOD_REQUESTS: usize = 1000;
/// Begins the payload of these PINGs. Their number follows.
const TAG: [u8; 4] = *b"lag?";

/// How far a connection is behind its client.
#[derive(Default)]
pub(super) struct Lag {
    /// When the next PING is due. `None` while the connection keeps up.
    next_ping: Option<Instant>,
    /// When each unanswered PING was sent. The last one has the number `sent`.
    unanswered: VecDeque<Instant>,
    sent: u32,
    /// The requests that were read since the first answer to a PING. `None` until then.
    requests: Option<usize>,
}

impl Lag {
    /// Notes that a turn has left requests unread. Returns the payload of a PING if one has to be sent.
    pub fn note_behind(&mut self, now: Instant) -> Option<[u8; 8]> {
        let next_ping = self.next_ping.get_or_insert(now + PING_INTERVAL);
        if now < *next_ping || self.unanswered.len() >= UNANSWERED_MAX {
            return None;
        }
        *next_ping = now + PING_INTERVAL;
        self.unanswered.push_back(now);
        self.sent = self.sent.wrapping_add(1);
        let mut payload = [0; 8];
        payload[..4].copy_from_slice(&TAG);
        payload[4..].copy_from_slice(&self.sent.to_be_bytes());
        Some(payload)
    }

    /// Notes that the socket is empty. What comes now has not waited, even if the client is slow to answer a PING.
    #[inline]
    pub fn note_caught_up(&mut self) {
        if self.next_ping.take().is_some() {
            (self.unanswered, self.requests) = (VecDeque::new(), None);
        }
    }

    /// Notes the answer to a PING. False if that was not one of [`Self::note_behind`].
    pub fn note_pong(&mut self, payload: [u8; 8]) -> bool {
        let Some(number) = payload.strip_prefix(&TAG) else { return false };
        let later = self.sent.wrapping_sub(u32::from_be_bytes(number.try_into().expect("four bytes are left")));
        let answered = self.unanswered.len().saturating_sub(later as usize);
        if answered > 0 {
            self.unanswered.drain(..answered);
            self.requests.get_or_insert(0);
        }
        true
    }

    /// Counts a request. Returns whether requests keep arriving faster than they are read.
    #[inline]
    pub fn note_request(&mut self) -> bool {
        let Some(requests) = &mut self.requests else { return false };
        *requests += 1;
        *requests > FLOOD_REQUESTS
    }

    /// How long a request that is read `now` has probably waited.
    #[inline]
    pub fn at(&self, now: Instant) -> Duration {
        self.unanswered.front().map_or(Duration::ZERO, |sent| now.saturating_duration_since(*sent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_unanswered_ping() {
        let (mut lag, start) = (Lag::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        let pings = [0, 99, 100, 150, 200, 300].map(|millis| lag.note_behind(at(millis)));
        let [None, None, Some(first), None, Some(second), Some(third)] = pings else { panic!("{pings:?}") };
        assert_eq!(lag.at(at(350)).as_millis(), 250);
        assert!(!lag.note_pong(*b"daymark?"));
        assert!(lag.note_pong(second) && lag.note_pong(first));
        assert_eq!(lag.at(at(350)).as_millis(), 50);

        lag.note_caught_up();
        assert_eq!((lag.at(at(400)), lag.note_behind(at(400))), (Duration::ZERO, None));
        assert!(lag.note_behind(at(500)).is_some() && lag.note_pong(third));
        assert_eq!(lag.at(at(600)).as_millis(), 100, "that answer was to an earlier PING");
    }

    #[test]
    fn a_flood_lasts_until_the_connection_catches_up() {
        let mut lag = Lag::default();
        let flooded = |lag: &mut Lag| (0..FLOOD_REQUESTS + 5).filter(|_| lag.note_request()).count();
        assert_eq!(flooded(&mut lag), 0);
        lag.note_behind(Instant::now());
        let ping = lag.note_behind(Instant::now() + PING_INTERVAL).expect("a PING is due");
        assert_eq!(flooded(&mut lag), 0, "a single burst is no flood");
        lag.note_pong(ping);
        assert_eq!(flooded(&mut lag), 5);
        lag.note_caught_up();
        lag.note_pong(ping);
        assert_eq!(flooded(&mut lag), 0);
    }

    #[test]
    fn a_client_that_never_answers_gets_a_bounded_number_of_pings() {
        let (mut lag, start) = (Lag::default(), Instant::now());
        let pings = (0..1000).filter_map(|round| lag.note_behind(start + round * PING_INTERVAL));
        assert_eq!(pings.count(), UNANSWERED_MAX);
    }
}
