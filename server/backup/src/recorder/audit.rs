//! Checks again and again that the newest state could be restored, as `daymark status` does. The recorder only knows what
//! it has written, so the metric is 0 unless this check passes.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::RETRY_PAUSE_MAX;
use crate::event::{Event, RecorderEvent};
use crate::files::place::Place;
use crate::newest::newest_in;

/// A pause is this many times as long as the check before it, but at most [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 5;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Each tenant costs a few requests, which object stores bill. So a check that has passed is repeated after one interval
/// for this many tenants, but after at most [`INTERVALS_MAX`].
const TENANTS_PER_INTERVAL: usize = 32;
const INTERVALS_MAX: usize = 30;
/// The files of a tenant may arrive a moment after the cluster's file that counts on them.
const SECOND_LOOK_PAUSE: Duration = Duration::from_millis(500);

/// The outcome of the checks.
#[derive(Debug, Default)]
pub(super) struct Audit {
    pub has_passed: AtomicBool,
    /// Rises when a check has failed after one that had passed, and at growing intervals while checks keep failing,
    /// because one loss hides the next. Each time, the tenants look for lost files.
    pub losses: AtomicU32,
    failures_in_a_row: AtomicU32,
}

impl Audit {
    /// Checks `place` on a thread, once in `every` and whenever the returned sender reports a new file. The thread ends
    /// with the sender.
    pub fn start(self: Arc<Self>, place: Place, every: Duration) -> std::io::Result<mpsc::SyncSender<()>> {
        let (sender, written) = mpsc::sync_channel(1);
        let work = move || {
            loop {
                let (shortest, longest) = self.check(&place, every);
                let ended = Instant::now();
                let mut pause = longest.max(shortest);
                while let Some(left) = pause.checked_sub(ended.elapsed()) {
                    match written.recv_timeout(left) {
                        Err(mpsc::RecvTimeoutError::Disconnected) => return,
                        _ => pause = shortest,
                    }
                }
            }
        };
        std::thread::Builder::new().name("audit".into()).spawn(work)?;
        Ok(sender)
    }

    /// Returns the pause until the next check: if a file is written meanwhile, and otherwise.
    fn check(&self, place: &Place, every: Duration) -> (Duration, Duration) {
        let begun = Instant::now();
        let mut newest = newest_in(place);
        let pause = (begun.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        if newest.is_err() && self.has_passed.load(Ordering::Relaxed) {
            std::thread::sleep(SECOND_LOOK_PAUSE);
            newest = newest_in(place);
        }
        let had_passed = self.has_passed.swap(newest.is_ok(), Ordering::Relaxed);
        match newest {
            Ok(newest) => {
                self.failures_in_a_row.store(0, Ordering::Relaxed);
                let intervals = (newest.tenants / TENANTS_PER_INTERVAL).min(INTERVALS_MAX) as u32;
                (pause.max(every.saturating_mul(intervals)), every.saturating_add(RETRY_PAUSE_MAX.min(every)))
            }
            Err(error) => {
                if self.failures_in_a_row.fetch_add(1, Ordering::Relaxed).wrapping_add(1).is_power_of_two() {
                    self.losses.fetch_add(1, Ordering::Relaxed);
                }
                if had_passed {
                    place.progress.report(Event::Recorder { tenant: None, event: RecorderEvent::NotRestorable(error) });
                }
                (pause, RETRY_PAUSE_MAX.min(every))
            }
        }
    }
}
