//! The flags, metrics and summary of `daymark migrate --shadow`. [`Tally`] derives the last two from the events.

use std::fmt::Write;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use daymark_admin::transfer::{Event, Footprint, Migration, Shadow, ShadowEnd};
use daymark_admin::{Error, ErrorKind, Progress};
use daymark_core::values::{self, duration_text};
use daymark_diagnostics::health::finding::size;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::blocking::Background;
use crate::{client_flags, page_server};

/// The time between two lines about the lag.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const START_OVER: &str = "the old cluster is unchanged. If the shadow was stopped for a while, a lease may have expired in \
                          the copy, or the old cluster may have compacted its history. To start over, delete the data of \
                          the new cluster, and run this command with --snapshot";

/// The flags for a shadow.
#[derive(Args, Clone, Debug)]
pub struct ShadowFlags {
    /// Only follow and compare, until Ctrl-C or --command-timeout. Never switches, and never writes to the old cluster.
    #[arg(long = "shadow", id = "shadow", conflicts_with_all = ["at_once", "then", "take_back"])]
    pub is_wanted: bool,
    /// The time between two comparisons of all keys.
    #[arg(long, value_name = "DURATION", default_value = "10m", requires = "shadow", value_parser = client_flags::duration)]
    compare_every: Duration,
    /// The most that a comparison reads from the old cluster in a second.
    #[arg(long, value_name = "SIZE", default_value = "4MiB", requires = "shadow", value_parser = rate)]
    compare_rate: NonZeroU64,
    /// Serve the lag and the differences at /metrics on this address, as in 127.0.0.1:2384.
    #[arg(long, value_name = "ADDRESS", requires = "shadow")]
    listen_metrics: Option<SocketAddr>,
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    NonZeroU64::new(values::size(text)?).ok_or_else(|| "the rate must be above 0".to_owned())
}

impl ShadowFlags {
    /// Runs `migration` as a shadow until a signal or the `timeout`, and prints the summary. Succeeds only if all keys
    /// were compared, and none has differed. `explain` adds the remedies that a migration shares.
    pub fn run(
        &self,
        mut migration: Migration,
        timeout: Option<Duration>,
        runtime: &Background,
        explain: impl Fn(Error) -> anyhow::Error,
    ) -> anyhow::Result<()> {
        let tally = Arc::new(Mutex::new(Tally::new(Instant::now())));
        if let Some(address) = self.listen_metrics {
            let listener =
                runtime.wait(TcpListener::bind(address)).with_context(|| format!("could not listen on {address}"))?;
            let tally = tally.clone();
            runtime.spawn(page_server::serve(listener, move |_| Some(tally.lock().metrics(Instant::now()))));
        }
        let display = migration.progress.clone();
        let counted = tally.clone();
        migration.progress = Progress::new(move |event| {
            if counted.lock().count(&event, Instant::now()) {
                display.report(event);
            }
        });
        let mut interrupt = runtime.wait(async { signal(SignalKind::interrupt()) })?;
        let mut terminate = runtime.wait(async { signal(SignalKind::terminate()) })?;
        let stop = async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                () = tokio::time::sleep(timeout.unwrap_or(Duration::MAX)) => {}
            }
            errln!("stopping the shadow");
        };
        let explain = |error: Error| match error.kind() {
            ErrorKind::Diverged => anyhow!("{error}; {START_OVER}"),
            _ => explain(error),
        };
        let shadow = Shadow::new(self.compare_every, self.compare_rate);
        let end = runtime.wait(migration.shadow(shadow, stop)).map_err(explain)?;
        let tally = tally.lock();
        outln!("{}\n{}", tally.summary(Instant::now()), footprints(&end));
        if let Some(error) = end.failure {
            return Err(explain(error).context("the shadow has failed"));
        }
        ensure!(!tally.has_differed, "the copy has differed from the old cluster; keep its data for a bug report");
        ensure!(tally.comparisons > 0, "the shadow was stopped before it had compared all keys");
        Ok(())
    }
}

/// What a shadow has done since the command started.
struct Tally {
    started_at: Instant,
    logged_at: Option<Instant>,
    /// The first and the latest revision of the copy.
    revisions: Option<[i64; 2]>,
    lag_revisions: i64,
    lag_revisions_max: i64,
    /// The copy has everything that the source had at this time.
    current_at: Instant,
    /// A revision that the source had at that time, and that the copy has yet to reach.
    awaited: Option<(i64, Instant)>,
    comparisons: u64,
    last: Option<Comparison>,
    /// The differences of the last comparison, or those that the running one has named if they are more.
    differences: usize,
    named: usize,
    has_differed: bool,
}

#[derive(Clone, Copy)]
struct Comparison {
    keys: usize,
    differences: usize,
    revision: i64,
    ended_at: SystemTime,
}

impl Tally {
    fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            logged_at: None,
            revisions: None,
            lag_revisions: 0,
            lag_revisions_max: 0,
            current_at: now,
            awaited: None,
            comparisons: 0,
            last: None,
            differences: 0,
            named: 0,
            has_differed: false,
        }
    }

    /// Returns whether `event` is worth a line in a log that runs for days.
    fn count(&mut self, event: &Event, now: Instant) -> bool {
        match *event {
            Event::Following { revision, ref source_revision } => {
                self.reach(revision);
                if let Ok(source) = *source_revision {
                    self.note_lag(revision, source, now);
                }
                if self.logged_at.is_some_and(|at| now - at < LOG_INTERVAL) {
                    return false;
                }
                self.logged_at = Some(now);
            }
            Event::KeyDiffers { .. } => {
                self.named += 1;
                self.differences = self.differences.max(self.named);
                self.has_differed = true;
            }
            Event::Compared { keys, revision } => self.end_comparison(keys, 0, revision),
            Event::ComparedUnequal { keys, differences, revision } => self.end_comparison(keys, differences, revision),
            _ => {}
        }
        true
    }

    fn reach(&mut self, revision: i64) {
        let [_, latest] = self.revisions.get_or_insert([revision; 2]);
        *latest = revision.max(*latest);
    }

    fn note_lag(&mut self, revision: i64, source_revision: i64, now: Instant) {
        self.lag_revisions = (source_revision - revision).max(0);
        self.lag_revisions_max = self.lag_revisions_max.max(self.lag_revisions);
        if let Some((_, at)) = self.awaited.take_if(|(awaited, _)| *awaited <= revision) {
            self.current_at = at;
        }
        if self.lag_revisions == 0 {
            self.current_at = now;
        } else {
            self.awaited.get_or_insert((source_revision, now));
        }
    }

    fn end_comparison(&mut self, keys: usize, differences: usize, revision: i64) {
        self.reach(revision);
        self.comparisons += 1;
        self.last = Some(Comparison { keys, differences, revision, ended_at: SystemTime::now() });
        self.differences = differences;
        self.named = 0;
    }

    fn metrics(&self, now: Instant) -> String {
        let compared_at = self.last.and_then(|last| last.ended_at.duration_since(UNIX_EPOCH).ok());
        let metrics = [
            ("lag_revisions", "gauge", self.lag_revisions as u64, "Revisions that the copy lacked at the last check."),
            ("lag_seconds", "gauge", (now - self.current_at).as_secs(), "The most that the copy may be behind."),
            ("differences", "gauge", self.differences as u64, "Keys that differed in the last comparison."),
            ("comparisons_total", "counter", self.comparisons, "Completed comparisons of all keys."),
            (
                "last_comparison_timestamp_seconds",
                "gauge",
                compared_at.unwrap_or_default().as_secs(),
                "When the last comparison ended; 0 before the first.",
            ),
        ];
        let mut page = String::new();
        for (name, kind, value, help) in metrics {
            let name = format!("daymark_shadow_{name}");
            let _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
        }
        page
    }

    fn summary(&self, now: Instant) -> String {
        let whole_seconds = |time: Duration| duration_text(Duration::from_secs(time.as_secs()));
        let mut text = format!("Shadowed for {}", whole_seconds(now - self.started_at));
        if let Some([first, last]) = self.revisions {
            let _ = write!(text, ", from revision {first} to {last}, at most {} behind", self.lag_revisions_max);
        }
        let _ = write!(text, ".\nComparisons: {}.", self.comparisons);
        if let Some(Comparison { keys, differences, revision, ended_at }) = self.last {
            let age = whole_seconds(ended_at.elapsed().unwrap_or_default());
            let _ = match differences {
                0 => write!(text, " In the last, {age} ago, all {keys} keys were equal at revision {revision}."),
                _ => write!(text, " In the last, {age} ago, {differences} of {keys} keys differed."),
            };
        }
        if self.has_differed && self.last.is_none_or(|last| last.differences == 0) {
            text.push_str(" Keys have differed in another one.");
        }
        text + "\n"
    }
}

fn footprints(end: &ShadowEnd) -> String {
    let mut text = String::new();
    let mut add = |store: &str, [data, files, memory]: [String; 3], endpoint: &str| {
        let _ = writeln!(text, "{store:7}{data:13}{files:16}{memory:13}{endpoint}");
    };
    add("STORE", ["DATA", "DATABASE FILES", "MEMORY"].map(String::from), "ENDPOINT");
    for (store, members) in [("old", &end.source), ("copy", &end.target)] {
        for Footprint { endpoint, data_bytes, file_bytes, memory_bytes, .. } in members {
            add(store, [data_bytes, file_bytes, memory_bytes].map(|bytes| bytes.map_or("?".into(), size)), endpoint);
        }
    }
    text + "The copy has served no clients, and would need more memory for them. The sizes exclude write-ahead logs."
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_in_seconds_grows_until_the_copy_catches_up() {
        let start = Instant::now();
        let mut tally = Tally::new(start);
        let silent = Err(Error::new(ErrorKind::Unavailable, "no response"));
        for (seconds, revision, source_revision, lag_seconds) in [
            (5, 10, Ok(10), 0),
            (10, 19, Ok(20), 5),
            (15, 29, Ok(30), 5),
            (20, 29, Ok(40), 10),
            (25, 29, silent, 15),
            (30, 50, Ok(50), 0),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(tally.count(&Event::Following { revision, source_revision }, now), seconds == 5);
            assert!(tally.metrics(now).contains(&format!("\ndaymark_shadow_lag_seconds {lag_seconds}\n")), "{seconds}");
        }
        assert!(tally.summary(start).contains("from revision 10 to 50, at most 11 behind"));
    }
}
