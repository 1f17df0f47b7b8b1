//! Keeps this member's main statistics of the last hour, for the charts of the web console. A sample holds the values
//! of all these statistics at one moment. The member calls [`take`] at each [`INTERVAL`] and stores the returned sample
//! in [`Samples`]. Counters are stored as running totals; the web page turns them into rates.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use daymark_core::metrics::process::Process;
use daymark_core::metrics::{Metrics, NetCounters};
use daymark_storage::wal::Wal;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::member::report::Reporter;

/// Time between two samples.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
/// Enough samples for an hour, including both ends. They take 75 KB.
const SAMPLES_MAX: usize = 3600 / INTERVAL.as_secs() as usize + 1;

/// The names of the statistics in a sample, in the order of [`take`].
const COLUMNS: [&str; 13] = [
    "time",
    "writes",
    "reads",
    "events",
    "syncs",
    "syncSeconds",
    "cpuSeconds",
    "memoryBytes",
    "dataBytes",
    "keys",
    "watchers",
    "slowWatchers",
    "connections",
];

/// One value for each of the [`COLUMNS`]. A value that is not known is NaN, which becomes `null` in JSON.
type Sample = [f64; COLUMNS.len()];

/// The latest samples, the oldest first.
#[derive(Default)]
pub(super) struct Samples(Mutex<VecDeque<Sample>>);

impl Samples {
    /// Adds a sample, and drops the oldest one if it is more than an hour old.
    pub fn push(&self, sample: Sample) {
        let mut ring = self.0.lock();
        if ring.len() == SAMPLES_MAX {
            ring.pop_front();
        }
        ring.push_back(sample);
    }

    /// All samples as a table: `columns` has the names of the statistics, and `rows` has one array for each sample.
    pub fn to_json(&self) -> Value {
        json!({ "columns": COLUMNS, "rows": *self.0.lock() })
    }
}

/// Takes a sample: reads the current value of every statistic.
pub(super) fn take(reporter: &Reporter, metrics: &Metrics, wal: &Wal) -> Sample {
    let (published, log, process) = (&reporter.shared.published, wal.stats(), Process::read());
    let counters = &published.counters;
    [
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64(),
        (counters.puts.value() + counters.deletes.value()) as f64,
        (counters.ranges.value() + metrics.total(NetCounters::ranges)) as f64,
        reporter.watch_total(|thread| &thread.events_sent) as f64,
        log.sync_count as f64,
        log.sync_total.as_secs_f64(),
        process.cpu_seconds,
        process.resident_bytes as f64,
        published.size.data_bytes() as f64,
        published.keyspace.key_count().map_or(f64::NAN, |keys| keys as f64),
        reporter.watch_total(|thread| &thread.watchers) as f64,
        reporter.watch_total(|thread| &thread.behind) as f64,
        metrics.total(|net| net.connections.load(Ordering::Relaxed)) as f64,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_keeps_the_last_hour() {
        let samples = Samples::default();
        (0..2000).for_each(|step| samples.push([f64::from(step) * INTERVAL.as_secs_f64(); COLUMNS.len()]));
        let json = samples.to_json();
        let times: Vec<_> = json["rows"].as_array().expect("rows").iter().filter_map(|row| row[0].as_f64()).collect();
        assert_eq!((times[0], times[times.len() - 1]), (9995.0 - 3600.0, 9995.0));
    }
}
