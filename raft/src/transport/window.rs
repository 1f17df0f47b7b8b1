//! Decides how many bytes of appends may be on their way to one member. The module `appends` asks the [`Window`] before
//! each append, and reports what has arrived.
//!
//! TCP alone would fill every queue of a narrow link. Heartbeats share those queues although they have a connection of
//! their own, so a member that catches up would lose its leader. The window therefore doubles in each round trip while
//! it is the limit, and halves when the pings of the control connection are delayed.

use std::time::Duration;

/// The window of a member that has got nothing yet. A link of 2 Mbit/s carries it in a quarter of a second.
const BYTES_FIRST: u64 = 64 << 10;
const BYTES_MIN: u64 = 16 << 10;
/// The largest window is the bound of Raft's queues divided by this number: 16 MiB, or 160 MB a second at a round trip
/// of 100 ms. A follower holds several times as much while it catches up. So a leader on a small machine sends less,
/// because its followers are probably like it.
const QUEUE_SHARE: u64 = 4;

/// Pings may be delayed by the election timeout divided by this number.
const DELAY_SHARE: u32 = 8;

/// The bytes that may have been sent to a member and not have arrived. One log entry may exceed it.
pub(crate) struct Window {
    bytes: u64,
    bytes_max: u64,
    delay_max: Duration,
    /// The round trip of the link with empty queues.
    round_trip: Duration,
    /// The last ping, which must count only once.
    last_ping: Option<Duration>,
    is_delaying: bool,
}

impl Window {
    pub(crate) fn new(election: Duration, queue_bytes: u64) -> Self {
        let (delay_max, bytes_max) = (election / DELAY_SHARE, (queue_bytes / QUEUE_SHARE).max(BYTES_FIRST));
        Self {
            bytes: BYTES_FIRST,
            bytes_max,
            delay_max,
            round_trip: Duration::MAX,
            last_ping: None,
            is_delaying: false,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records that `arrived` of `under_way` bytes have reached the member. `pings` are the round trips of the last
    /// pings, newest first.
    pub(crate) fn note_arrived(&mut self, arrived: u64, under_way: u64, pings: &[Option<Duration>]) {
        if let Some(&Some(ping)) = pings.first()
            && self.last_ping.replace(ping) != Some(ping)
        {
            self.round_trip = pings.iter().flatten().fold(self.round_trip, |least, ping| least.min(*ping));
            self.is_delaying = ping > self.round_trip + self.delay_max;
            if self.is_delaying && (self.bytes == BYTES_MIN || under_way < BYTES_MIN) {
                // So few bytes are not the cause: the route has changed, or others fill the link.
                (self.round_trip, self.is_delaying) = (ping, false);
            } else if self.is_delaying {
                self.bytes = (self.bytes.min(under_way) / 2).max(BYTES_MIN);
            }
        }
        // A window that is not used says nothing about the link.
        if !self.is_delaying && under_way >= self.bytes / 2 {
            self.bytes = (self.bytes + arrived).min(self.bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::QUEUE_BYTES_MAX;

    /// Keeps the window full for 30 round trips on a link with this rate and a queue without an end. Returns the
    /// longest delay in the queue, and the part of the rate that the last ten round trips have used.
    fn fill(window: &mut Window, bytes_per_sec: u64, round_trip_ms: u64) -> (Duration, f64) {
        let (round_trip, mut longest, mut carried, mut took) =
            (Duration::from_millis(round_trip_ms), Duration::ZERO, 0, Duration::ZERO);
        for round in 0..30 {
            let bytes = window.bytes();
            let ping = Duration::from_secs_f64(bytes as f64 / bytes_per_sec as f64).max(round_trip);
            longest = longest.max(ping - round_trip);
            window.note_arrived(bytes, bytes, &[Some(ping + Duration::from_nanos(round)), Some(round_trip)]);
            if round >= 20 {
                (carried, took) = (carried + bytes, took + ping);
            }
        }
        (longest, carried as f64 / took.as_secs_f64() / bytes_per_sec as f64)
    }

    #[test]
    fn the_window_fills_a_link_and_keeps_its_queue_short() {
        for (bytes_per_sec, round_trip_ms) in [(250_000, 20), (1_250_000, 100), (12_500_000, 100), (100_000_000, 1)] {
            let (delay, used) =
                fill(&mut Window::new(Duration::from_secs(1), QUEUE_BYTES_MAX), bytes_per_sec, round_trip_ms);
            assert!(delay < Duration::from_millis(400) && used > 0.9, "{bytes_per_sec}: {delay:?}, {used}");
        }
    }

    #[test]
    fn a_longer_route_is_not_taken_for_a_queue_for_ever() {
        let mut window = Window::new(Duration::from_secs(1), QUEUE_BYTES_MAX);
        fill(&mut window, 10_000_000, 1);
        let (_, used) = fill(&mut window, 10_000_000, 300);
        assert!(used > 0.7, "{used}");
    }

    #[test]
    fn light_traffic_does_not_open_the_window() {
        let mut window = Window::new(Duration::from_secs(1), QUEUE_BYTES_MAX);
        (0..10_000).for_each(|_| window.note_arrived(1000, 3000, &[Some(Duration::from_millis(1))]));
        assert_eq!(window.bytes(), BYTES_FIRST);
    }
}
