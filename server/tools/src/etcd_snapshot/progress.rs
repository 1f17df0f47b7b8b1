//! Shows the progress of a long step of `daymark snapshot` or `daymark backup` on stderr, in bytes. If stderr is a
//! terminal, the module draws a progress bar. Otherwise it prints a line every five seconds.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use super::status::size;

/// Time between two lines.
const INTERVAL: Duration = Duration::from_secs(5);

/// The progress display of one step. Dropping this value ends the display.
pub struct Progress {
    bar: ProgressBar,
    /// Dropping it ends the thread that writes lines.
    _running: mpsc::Sender<()>,
}

impl Progress {
    /// Starts to show progress under the label `what`. `bytes` is the total, or 0 if that is not known.
    pub fn begin(what: &'static str, bytes: u64) -> Self {
        let style = ProgressStyle::with_template("{msg} [{bar:40}] {bytes}/{total_bytes} {eta}");
        // The template is valid.
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::new(bytes).with_message(what).with_style(style);
        let (running, ended) = mpsc::channel();
        if bar.is_hidden() {
            let (bar, begun) = (bar.clone(), Instant::now());
            std::thread::spawn(move || {
                while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    let (done, all) = (bar.position(), bar.length().unwrap_or(0));
                    let of = if all > done { format!(" of {}", size(all)) } else { String::new() };
                    let amount = if done > 0 { format!("{}{of}", size(done)) } else { "still running".to_owned() };
                    errln!("{what}: {amount} after {} s", begun.elapsed().as_secs());
                }
            });
        }
        Self { bar, _running: running }
    }

    /// Records that `bytes` more bytes are done.
    pub fn add(&self, bytes: u64) {
        self.bar.inc(bytes);
    }

    /// Sets the total number of bytes, once it is known.
    pub fn set_length(&self, bytes: u64) {
        self.bar.set_length(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
