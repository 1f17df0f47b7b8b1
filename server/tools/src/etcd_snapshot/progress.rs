//! Shows the events of `daymark snapshot` and `daymark backup`. A long step gets a progress bar if stderr is a
//! terminal, and otherwise a line every five seconds.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use daymark_backup::units::size;
use daymark_backup::{Event, RecorderEvent, Time};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// Time between two lines.
const INTERVAL: Duration = Duration::from_secs(5);

/// Prints results to stdout, and all other events to stderr.
pub fn display() -> daymark_backup::Progress<Event> {
    let steps = Mutex::new(BTreeMap::new());
    daymark_backup::Progress::new(move |event: Event| match &event {
        Event::Step { id, stage, bytes, total_bytes } => {
            let mut steps = steps.lock();
            let step = steps.entry(*id).or_insert_with(|| Progress::begin(stage.label(), *total_bytes));
            if step.bar.length() != Some(*total_bytes) {
                step.bar.set_length(*total_bytes);
            }
            if *bytes > 0 {
                step.bar.set_position(*bytes);
            }
        }
        Event::StepEnded { id, .. } => drop(steps.lock().remove(id)),
        Event::Verified { .. } => outln!("{event}"),
        Event::Recorder { event: inner, .. } => match inner {
            RecorderEvent::Saved { .. } => outln!("{event}"),
            RecorderEvent::Started { .. } => errln!("{event}; stop it with Ctrl-C"),
            RecorderEvent::SeriesEnded { .. } | RecorderEvent::SeriesBegan { .. } | RecorderEvent::Incomplete(_) => {
                errln!("{event}");
            }
            _ => errln!("{} {event}", Time::now()),
        },
        _ => errln!("{event}"),
    })
}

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
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
