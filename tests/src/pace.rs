//! Whether the machine was held up: by its disk, by whoever lends its processors, by other work. Then a program may be
//! late that is not slow. Knows no programs.

use std::{
    os::unix::fs::FileExt,
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

/// Pause before each look.
const PAUSE: Duration = Duration::from_millis(100);
/// A look that takes longer, with its pause, has been held up, and so has everybody else.
const LATE: Duration = Duration::from_millis(400);

/// Writes a byte to a disk again and again, as long as this exists, and looks at the clock.
pub struct Pace {
    looks: Arc<Mutex<Looks>>,
}

struct Looks {
    /// When the present one began.
    begun: Instant,
    /// When the last one ended that was held up.
    late: Option<Instant>,
}

impl Looks {
    fn is_late(&self) -> bool {
        self.begun.elapsed() > LATE
    }
}

impl Pace {
    /// On the disk that holds this directory.
    ///
    /// # Panics
    /// When no file can be made there.
    pub fn of(directory: &Path) -> Self {
        let file = tempfile::tempfile_in(directory).expect("a temporary file");
        let looks = Arc::new(Mutex::new(Looks { begun: Instant::now(), late: None }));
        let weak = Arc::downgrade(&looks);
        thread::spawn(move || {
            loop {
                thread::sleep(PAUSE);
                // A disk that refuses is not slow.
                let _ = file.write_all_at(b".", 0).and_then(|()| file.sync_data());
                let Some(looks) = weak.upgrade() else { return };
                let mut looks = looks.lock().expect("no holder panics");
                let now = Instant::now();
                if looks.is_late() {
                    looks.late = Some(now);
                }
                looks.begun = now;
            }
        });
        Self { looks }
    }

    /// Whether it was held up at any time since then.
    pub fn was_held_up_since(&self, since: Instant) -> bool {
        let looks = self.looks.lock().expect("no holder panics");
        looks.is_late() || looks.late.is_some_and(|ended| ended >= since)
    }
}
