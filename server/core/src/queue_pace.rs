//! Decides whether a call may join a queue. Under overload a queue grows until each call reaches its head only after
//! the client has given up, and then the member works for nobody. So a call is refused at once if the queue ahead of it
//! would use up its time. The queue then stays shorter than the deadlines.
//!
//! The owner of a queue keeps a [`QueuePace`]. A queue that is empty, or merely stands still, refuses nobody.

use std::time::{Duration, Instant};

use crate::error::Error;

/// The pace of a queue is taken from this many steps.
const STEPS: usize = 32;
/// A step counts for this long, or for a few times its own length if that is longer. So does the pace. A slow spell
/// must not judge the calls after it.
const MEMORY: Duration = Duration::from_secs(2);

/// The pace at which a queue has moved since [`QueuePace::clear`]. It is unknown with fewer than `STEPS_MIN` steps, which
/// has to be at least 2. Entries that differ much need more.
#[derive(Default)]
pub struct QueuePace<const STEPS_MIN: usize> {
    /// When the latest entry has left the queue, if others stayed.
    moved: Option<Instant>,
    /// A ring of the times between two such moments, each with its end.
    steps: [Option<(Duration, Instant)>; STEPS],
    count: usize,
    /// The usual step in seconds, and until when that is believed.
    pace: Option<(f64, Instant)>,
}

impl<const STEPS_MIN: usize> QueuePace<STEPS_MIN> {
    /// Notes that the head of the queue has got its turn, and that others still wait.
    pub fn advance(&mut self, now: Instant) {
        let Some(moved) = self.moved.replace(now) else { return };
        let latest = now.saturating_duration_since(moved);
        self.steps[self.count % STEPS] = Some((latest, now));
        self.count += 1;
        // Slow steps often alternate with instant ones, and several are needed.
        let counts =
            |(step, end): &&(Duration, Instant)| now <= *end + MEMORY.max(STEPS_MIN as u32 * latest.max(*step));
        let (mut count, mut sum, mut longest) = (0, Duration::ZERO, Duration::ZERO);
        for (step, _) in self.steps.iter().flatten().filter(counts) {
            (count, sum, longest) = (count + 1, sum + *step, longest.max(*step));
        }
        // Without the longest step: one pause of the disk, or one election, says nothing about the pace.
        let pace = (count >= STEPS_MIN).then(|| (sum - longest) / (count - 1) as u32);
        self.pace = pace.map(|pace| (pace.as_secs_f64(), now + MEMORY.max(2 * pace)));
    }

    /// Notes that the queue is empty, but the work behind it goes on. The time until the next step does not count.
    pub fn pause(&mut self) {
        self.moved = None;
    }

    /// Notes that nothing waits. The next backlog may have other work, so it learns its own pace.
    pub fn clear(&mut self) {
        if self.moved.is_some() || self.count > 0 {
            *self = Self::default();
        }
    }

    /// Fails if a call with so much time left would spend more than half of it behind `queued` entries. The rest is for
    /// its time in the sockets, for the work itself, and for the error of the estimate.
    pub fn admit(&self, queued: usize, time_left: Duration, now: Instant) -> Result<(), Error> {
        match self.pace {
            Some((pace, until)) if now <= until && pace * queued as f64 > 0.5 * time_left.as_secs_f64() => {
                Err(Error::TooManyRequests)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A backlog, and the time of its last step.
    struct Timed(QueuePace<6>, Instant);

    impl Timed {
        fn admit(&self, queued: usize, time_left: Duration) -> Result<(), Error> {
            self.0.admit(queued, time_left, self.1)
        }
    }

    fn after(steps_ms: impl IntoIterator<Item = u64>) -> Timed {
        let (mut backlog, mut now) = (QueuePace::default(), Instant::now());
        backlog.advance(now);
        for step in steps_ms {
            now += Duration::from_millis(step);
            backlog.advance(now);
        }
        Timed(backlog, now)
    }

    #[test]
    fn only_a_call_that_would_be_late_is_refused() {
        let backlog = after([10; 8]);
        assert_eq!(backlog.admit(49, SECOND), Ok(()));
        assert_eq!(backlog.admit(51, SECOND), Err(Error::TooManyRequests));
        assert_eq!(backlog.admit(51, 2 * SECOND), Ok(()));
        assert_eq!(after([1500; 8]).admit(1, SECOND), Err(Error::TooManyRequests), "slow steps count, too");
    }

    #[test]
    fn a_pause_or_an_earlier_backlog_refuses_nobody() {
        assert_eq!(after([10, 10, 5000, 10, 10, 10, 10]).admit(45, SECOND), Ok(()));
        assert_eq!(after([500; 3]).admit(1000, SECOND), Ok(()), "the pace is unknown");
        assert_eq!(after([500; 9].into_iter().chain([1; STEPS])).admit(450, SECOND), Ok(()));
        let mut earlier = after([500; 9]);
        earlier.0.clear();
        assert_eq!(earlier.admit(1000, SECOND), Ok(()));
    }

    #[test]
    fn a_slow_spell_is_forgotten_although_work_goes_on() {
        let Timed(mut backlog, mut now) = after([1500; 8]);
        assert_eq!(backlog.admit(1, SECOND, now + 4 * SECOND), Ok(()));
        // Once a second, two entries wait for a moment.
        for _ in 0..10 {
            now += SECOND;
            backlog.pause();
            backlog.advance(now);
            backlog.advance(now + Duration::from_millis(5));
        }
        assert_eq!(backlog.admit(3, SECOND, now), Ok(()));
    }

    #[test]
    fn entries_that_leave_in_pairs_count_with_their_mean() {
        let backlog = after([0, 20].repeat(STEPS));
        assert_eq!((backlog.admit(45, SECOND), backlog.admit(55, SECOND)), (Ok(()), Err(Error::TooManyRequests)));
    }
}
