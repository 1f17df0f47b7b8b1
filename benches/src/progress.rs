//! The progress bar that the driver shows during a benchmark. It is drawn on standard error, and only if that is a
//! terminal.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// How often the driver updates the bar, and checks whether the run has stalled.
pub const PERIOD: Duration = Duration::from_millis(200);

/// A bar that shows the number of finished operations and their current rate.
pub struct Progress {
    bar: ProgressBar,
    /// The time and the count of the previous update.
    last: (Instant, u64),
}

impl Progress {
    /// Creates a bar for `total` operations; 0 if their number is unknown.
    pub fn new(total: u64) -> Self {
        // indicatif draws on standard error, and hides itself where that is not a terminal.
        let (bar, template) = match total {
            0 => (ProgressBar::no_length(), "{elapsed_precise} {human_pos} done, {msg}"),
            total => {
                (ProgressBar::new(total), "{elapsed_precise} [{bar:40}] {human_pos}/{human_len}, {msg}, {eta} left")
            }
        };
        bar.set_style(
            ProgressStyle::with_template(template).expect("constant template is valid").progress_chars("=> "),
        );
        Self { bar, last: (Instant::now(), 0) }
    }

    /// Shows that `done` operations have finished since the start of the run.
    pub fn update(&mut self, done: u64) {
        let (then, before) = std::mem::replace(&mut self.last, (Instant::now(), done));
        let per_second = (done - before) as f64 / then.elapsed().as_secs_f64().max(1e-9);
        self.bar.set_message(format!("{per_second:.0}/s"));
        self.bar.set_position(done);
    }

    /// Removes the bar from the terminal.
    pub fn finish(self) {
        self.bar.finish_and_clear();
    }
}
