//! Writes at a steady pace, timed from when each was due, and what they took in idle and in crowded windows.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::wire::runtime;

/// Distance between the writes of one writer.
const PACE: Duration = Duration::from_millis(10);
const WRITERS: usize = 4;
/// Fewer tell nothing about a 99th percentile.
const WRITES_MIN: usize = 300;

/// One write.
#[derive(Copy, Clone, Debug)]
struct Write {
    due: Instant,
    took: Duration,
}

/// Writers on a thread of their own.
pub struct Writers {
    end: Arc<OnceLock<Instant>>,
    thread: JoinHandle<Vec<Write>>,
}

impl Writers {
    /// Begins to write keys below `w/`.
    pub fn start(config: Config) -> Self {
        let end = Arc::new(OnceLock::new());
        let until = end.clone();
        let thread = thread::spawn(move || runtime().block_on(write(config, &until)));
        Self { end, thread }
    }

    /// Ends them, once all is written that is due by now.
    pub fn stop(self) -> Writes {
        self.end.set(Instant::now()).expect("nobody else ends them");
        Writes(self.thread.join().expect("every write is answered"))
    }
}

async fn write(config: Config, end: &OnceLock<Instant>) -> Vec<Write> {
    let client = Client::new(config).expect("a valid configuration");
    let begun = Instant::now();
    let writers = (0..WRITERS).map(|number| {
        let kv = client.kv();
        async move {
            let mut writes = Vec::new();
            // Out of step with one another. A write that comes late because of an earlier one counts as late.
            let mut due = begun + PACE.mul_f64(number as f64 / WRITERS as f64);
            while end.get().is_none_or(|end| due < *end) {
                tokio::time::sleep_until(due.into()).await;
                kv.put(format!("w/{number}"), "value").await.expect("the writer may write");
                writes.push(Write { due, took: due.elapsed() });
                due += PACE;
            }
            writes
        }
    });
    futures_util::future::join_all(writers).await.concat()
}

/// Everything that was written.
pub struct Writes(Vec<Write>);

impl Writes {
    /// What writes took that were due in these windows.
    pub fn compare(&self, idle: &[Range<Instant>], crowded: &[Range<Instant>]) -> Comparison {
        let measure = |windows: &[Range<Instant>]| windows.iter().map(|window| self.p99(window)).collect();
        Comparison { idle: measure(idle), crowded: measure(crowded), count: self.0.len() as u64 }
    }

    fn p99(&self, window: &Range<Instant>) -> Duration {
        let mut times: Vec<_> =
            self.0.iter().filter(|write| window.contains(&write.due)).map(|write| write.took).collect();
        assert!(times.len() >= WRITES_MIN, "{} writes in a window of {:?}", times.len(), window.end - window.start);
        times.sort_unstable();
        times[times.len() * 99 / 100]
    }
}

/// The 99th percentile of each window.
pub struct Comparison {
    idle: Vec<Duration>,
    crowded: Vec<Duration>,
    /// All writes, also those between the windows.
    pub count: u64,
}

impl Comparison {
    /// The quietest crowded window, in quietest idle ones. What else the machine does only adds, to some windows much
    /// and to some nothing; what the crowd costs is in each of them.
    pub fn ratio(&self) -> f64 {
        quietest(&self.crowded).as_secs_f64() / quietest(&self.idle).as_secs_f64()
    }

    /// The difference between the same two windows.
    pub fn delay(&self) -> Duration {
        quietest(&self.crowded).saturating_sub(quietest(&self.idle))
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (idle, crowded) = (quietest(&self.idle), quietest(&self.crowded));
        write!(f, "p99 of writes in the quietest window {crowded:?}, idle {idle:?}, ratio {:.2}", self.ratio())?;
        write!(f, "; by median {:?}, idle {:?}", median(&self.crowded), median(&self.idle))?;
        write!(f, " (windows {:?}, idle {:?})", self.crowded, self.idle)
    }
}

fn quietest(times: &[Duration]) -> Duration {
    times.iter().copied().min().expect("there are windows")
}

fn median(times: &[Duration]) -> Duration {
    let mut times = times.to_vec();
    times.sort_unstable();
    times[times.len() / 2]
}
