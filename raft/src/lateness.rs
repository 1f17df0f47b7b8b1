//! [`Lateness`] remembers in which of the last seconds something was late: the answers of another member, or this
//! member's own timers. `daymark status` names a sick machine by it.

use std::time::Duration;

use crate::runtime::{self, Instant};

/// How many seconds are remembered.
pub const LATENESS_SECS: u32 = 15;

/// A wait may always take the election timeout divided by this number. A request may first have to wait for an
/// earlier one, so by default requests are then late after 100 ms.
pub(crate) const MARGIN_SHARE: u32 = 20;

/// The recent seconds in which something was late. Counting seconds, and not events, makes the figure independent of how
/// many messages were sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lateness {
    /// The beginning of the second that bit 0 of `seconds` stands for. Bit n is the nth second before that one.
    newest: Option<Instant>,
    seconds: u64,
    /// The longest wait since there was last no late second.
    longest: Duration,
}

impl Lateness {
    /// Records a wait that is too long, and has lasted for `waited` by now.
    pub(crate) fn note(&mut self, waited: Duration) {
        let now = runtime::now();
        let (newest, seconds) = match (self.newest, self.recent(now)) {
            (Some(newest), seconds @ 1..) => (newest + Duration::from_secs((now - newest).as_secs()), seconds),
            _ => (now, 0),
        };
        let earlier_secs = waited.saturating_sub(now - newest).as_secs().min(LATENESS_SECS.into());
        let longest = if seconds == 0 { waited } else { self.longest.max(waited) };
        *self = Self { newest: Some(newest), seconds: seconds | ((2 << earlier_secs) - 1), longest };
    }

    /// In how many of the last [`LATENESS_SECS`] seconds something was late.
    pub fn seconds(&self) -> u32 {
        self.recent(runtime::now()).count_ones()
    }

    /// The longest wait of the present spell of lateness; zero if there is none.
    pub fn longest(&self) -> Duration {
        if self.seconds() == 0 { Duration::ZERO } else { self.longest }
    }

    /// The bits of the remembered seconds, with bit 0 for the one that `now` lies in.
    fn recent(&self, now: Instant) -> u64 {
        let age_secs = self.newest.map_or(0, |newest| now.saturating_duration_since(newest).as_secs());
        (self.seconds << age_secs.min(LATENESS_SECS.into())) & ((1 << LATENESS_SECS) - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_late_second_counts_once_and_is_forgotten() {
        let (mut lateness, millis) = (Lateness::default(), Duration::from_millis);
        for _ in 0..30 {
            lateness.note(millis(60));
            runtime::sleep(millis(100)).await;
        }
        assert_eq!((lateness.seconds(), lateness.longest()), (3, millis(60)));
        runtime::sleep(millis(6000)).await;
        lateness.note(millis(2500));
        assert_eq!((lateness.seconds(), lateness.longest()), (6, millis(2500)));
        runtime::sleep(millis(9000)).await;
        assert_eq!(lateness.seconds(), 3);
        runtime::sleep(millis(6000)).await;
        assert_eq!((lateness.seconds(), lateness.longest()), (0, Duration::ZERO));
        lateness.note(Duration::from_hours(2));
        assert_eq!(lateness.seconds(), LATENESS_SECS);
    }
}
