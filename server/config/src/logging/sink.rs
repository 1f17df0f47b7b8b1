//! Writes log lines in the background. Any thread that logs pushes its formatted line into the queue of a [`Sink`], and
//! the thread named "log" writes the lines to stderr, stdout or files. So a slow disk, or a pipe that nobody reads,
//! never delays the code that logs. If the queue is full, lines are dropped and counted.

use std::io::{self, Write};
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use super::rotation::LogFile;
use crate::config::{LogOutput, LogRotation};

/// Most lines and bytes that wait for the outputs. Lines that do not fit are dropped and counted. Each place in the
/// code logs some 100 lines a second at most, so the queue is full only after an output was blocked for seconds.
const QUEUE_LINES_MAX: usize = 4096;
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// How often a caller that waits for the outputs tries to get into a full queue.
const FULL_QUEUE_RETRY: Duration = Duration::from_millis(1);

enum Entry {
    Line(String),
    /// Gets an answer when every earlier line is written.
    Flush(SyncSender<()>),
}

/// The sending end of the queue of log lines. Cheap to clone.
#[derive(Clone)]
pub struct Sink {
    queue: SyncSender<Entry>,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct Counters {
    queued_bytes: AtomicUsize,
    /// Since the start.
    dropped: AtomicU64,
    /// Lines that were dropped because the queue was full, and that the log does not mention yet.
    unreported: AtomicU64,
}

impl Sink {
    /// Opens the outputs and starts the thread that writes to them. `rotation` applies to the outputs that are files.
    pub fn start(outputs: &[LogOutput], rotation: Option<&LogRotation>) -> io::Result<Self> {
        let mut outputs = open(outputs, rotation)?;
        let (sink, queue) = Self::with_queue();
        let counters = sink.counters.clone();
        thread::Builder::new().name("log".into()).spawn(move || write_all(&queue, &counters, &mut outputs))?;
        Ok(sink)
    }

    fn with_queue() -> (Self, Receiver<Entry>) {
        let (queue, entries) = mpsc::sync_channel(QUEUE_LINES_MAX);
        (Self { queue, counters: Arc::default() }, entries)
    }

    /// Queues a line, which must end with a newline, and never blocks. Returns `false` if the queue is full; the line
    /// is then dropped and counted.
    pub fn push(&self, line: String) -> bool {
        let is_queued = self.try_queue(line);
        if !is_queued {
            self.counters.unreported.fetch_add(1, Ordering::Relaxed);
            self.count_dropped();
        }
        is_queued
    }

    /// Queues a line if there is room, and returns whether there was.
    fn try_queue(&self, line: String) -> bool {
        let (bytes, queued_bytes) = (line.len(), &self.counters.queued_bytes);
        let has_room = queued_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= QUEUE_BYTES_MAX;
        if has_room && self.queue.try_send(Entry::Line(line)).is_ok() {
            return true;
        }
        queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        false
    }

    /// Counts a line as dropped. The logger calls this for each line that exceeds the rate limit for logging.
    pub fn count_dropped(&self) {
        self.counters.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Queues the final line of an exiting process and waits until that line is written. If the queue is full, first
    /// waits until the queue is empty. Each of the two waits takes at most `limit`. Returns whether the line was
    /// written in time.
    pub fn push_last(&self, line: &str, limit: Duration) -> bool {
        let is_added = self.try_queue(line.to_owned()) || (self.flush(limit) && self.push(line.to_owned()));
        is_added && self.flush(limit)
    }

    /// Waits at most `limit` until all lines that were queued so far are written. Returns whether they were written in
    /// time.
    pub fn flush(&self, limit: Duration) -> bool {
        let end = Instant::now() + limit;
        let (done, written) = mpsc::sync_channel(1);
        while let Err(TrySendError::Full(_)) = self.queue.try_send(Entry::Flush(done.clone())) {
            if Instant::now() >= end {
                return false;
            }
            thread::sleep(FULL_QUEUE_RETRY);
        }
        written.recv_timeout(end.saturating_duration_since(Instant::now())).is_ok()
    }

    /// The number of lines that a full queue or the rate limit has dropped since this sink was started.
    pub fn dropped(&self) -> u64 {
        self.counters.dropped.load(Ordering::Relaxed)
    }
}

/// Writes everything that waits with one write for each output, until nobody can log any more.
fn write_all(queue: &Receiver<Entry>, counters: &Counters, outputs: &mut [Output]) {
    while let Ok(first) = queue.recv() {
        let (mut text, mut flushes) = (String::new(), Vec::new());
        for entry in iter::once(first).chain(queue.try_iter()).take(QUEUE_LINES_MAX) {
            match entry {
                Entry::Line(line) => text.push_str(&line),
                Entry::Flush(done) => flushes.push(done),
            }
        }
        counters.queued_bytes.fetch_sub(text.len(), Ordering::Relaxed);
        let dropped = counters.unreported.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            text.insert_str(0, &report(dropped));
        }
        for output in &mut *outputs {
            // A log that cannot be written must not stop the member.
            let _ = output.write(text.as_bytes());
        }
        for done in flushes {
            // The caller may have given up.
            let _ = done.try_send(());
        }
    }
}

fn report(dropped: u64) -> String {
    let now = super::timestamp(SystemTime::now());
    format!(
        "{{\"level\":\"warn\",\"ts\":\"{now}\",\"caller\":\"logging/sink.rs:0\",\"msg\":\"log lines were dropped: the outputs \
         are too slow\",\"dropped\":{dropped}}}\n"
    )
}

enum Output {
    Stderr,
    Stdout,
    File(LogFile),
}

impl Output {
    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        match self {
            Self::Stderr => io::stderr().lock().write_all(text),
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(text)?;
                stdout.flush()
            }
            Self::File(file) => file.write(text),
        }
    }
}

fn open(outputs: &[LogOutput], rotation: Option<&LogRotation>) -> io::Result<Vec<Output>> {
    let output = |output: &LogOutput| match output {
        LogOutput::Stderr => Ok(Output::Stderr),
        LogOutput::Stdout => Ok(Output::Stdout),
        LogOutput::File(path) => LogFile::open(path.clone(), rotation.cloned()).map(Output::File),
    };
    outputs.iter().map(output).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_bounds_are_dropped_and_counted() {
        let (sink, queue) = Sink::with_queue();
        sink.push("x".repeat(QUEUE_BYTES_MAX + 1));
        assert_eq!(sink.dropped(), 1, "too many bytes");
        for number in 0..QUEUE_LINES_MAX + 7 {
            sink.push(format!("{number}\n"));
        }
        assert_eq!(sink.dropped(), 8);
        assert!(!sink.flush(Duration::from_millis(1)), "nobody writes");
        assert!(!sink.push_last("last", Duration::from_millis(1)));
        assert_eq!(queue.try_iter().count(), QUEUE_LINES_MAX);
    }

    #[test]
    fn the_last_line_is_not_counted_as_dropped_while_it_waits_for_room() {
        let (sink, queue) = Sink::with_queue();
        assert!(sink.push("x".repeat(QUEUE_BYTES_MAX)));
        let counters = sink.counters.clone();
        // The writer starts only when `push_last` has found the queue full and waits for a flush.
        thread::spawn(move || {
            let waiting: Vec<_> = queue.iter().take(2).collect();
            let Entry::Flush(done) = &waiting[1] else { panic!("the last line had no room") };
            counters.queued_bytes.store(0, Ordering::Relaxed);
            done.send(()).expect("the caller waits");
            write_all(&queue, &counters, &mut []);
        });
        assert!(sink.push_last("last\n", Duration::from_secs(60)));
        assert_eq!(sink.dropped(), 0);
    }

    #[test]
    fn the_last_line_waits_for_room_and_until_it_is_written() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("log");
        let (sink, queue) = Sink::with_queue();
        while sink.push("early\n".into()) {}
        let counters = sink.counters.clone();
        let mut outputs = open(&[LogOutput::File(path.clone())], None).expect("opens");
        thread::spawn(move || write_all(&queue, &counters, &mut outputs));
        assert!(sink.push_last("last\n", Duration::from_secs(10)));
        let text = std::fs::read_to_string(path).expect("log");
        assert_eq!(text.matches("early\n").count(), QUEUE_LINES_MAX);
        assert!(text.contains("\"dropped\":") && text.ends_with("last\n"), "{text}");
    }
}
