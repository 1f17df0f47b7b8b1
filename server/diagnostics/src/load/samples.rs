//! Keeps a member's main statistics of the last hour, for the plots of the console. A sample holds the values of all
//! these statistics at one moment. Counters are stored as running totals; the page turns them into rates.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

/// Time between two samples.
pub const INTERVAL: Duration = Duration::from_secs(5);
/// Enough samples for an hour, including both ends. They take 100 KB.
const SAMPLES_MAX: usize = 3600 / INTERVAL.as_secs() as usize + 1;

/// The names of the statistics in a sample. Members of other versions read them, so each keeps its meaning.
const COLUMNS: [&str; 17] = [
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
    "requests",
    "requestSeconds",
    "errors",
    "p99Seconds",
];

/// One value for each of the columns. A value that is not known is NaN, which becomes `null` in JSON.
pub type Sample = [f64; COLUMNS.len()];

/// The latest samples, the oldest first.
#[derive(Default)]
pub struct Samples(Mutex<VecDeque<Sample>>);

impl Samples {
    /// Adds a sample, and drops the oldest one if it is more than an hour old.
    pub fn push(&self, sample: Sample) {
        let mut ring = self.0.lock();
        if ring.len() == SAMPLES_MAX {
            ring.pop_front();
        }
        ring.push_back(sample);
    }

    /// The mean duration of the syncs of the log between the last two samples, if there were any.
    pub fn recent_sync_secs(&self) -> Option<f64> {
        let ring = self.0.lock();
        let (last, before) = (ring.back()?, ring.get(ring.len().checked_sub(2)?)?);
        let growth = |name| COLUMNS.iter().position(|column| *column == name).map(|at| last[at] - before[at]);
        Some(growth("syncSeconds")? / growth("syncs").filter(|syncs| *syncs > 0.0)?)
    }

    /// All samples as a table: `columns` has the names of the statistics, and `rows` has one array for each sample.
    pub fn to_json(&self) -> Value {
        json!({ "columns": COLUMNS, "rows": *self.0.lock() })
    }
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
