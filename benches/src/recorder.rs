//! Collects the measurements of a benchmark. The driver adds each finished operation to a [`Recorder`], and the report
//! reads latency percentiles, throughput for each second, and error counts from it.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::stalls::Spans;

/// Bounds of the latencies that the histograms distinguish.
const NANOS_MIN: u64 = 1_000;
const NANOS_MAX: u64 = 3_600_000_000_000;

/// The latencies, counts and errors of the operations of one run.
#[derive(Clone, Debug)]
pub struct Recorder {
    latency: Histogram<u64>,
    /// The number of successful operations that ended in each second of the run.
    pub seconds: Vec<u64>,
    /// The number of successful operations.
    pub succeeded: u64,
    /// The number of failures for each error text.
    pub errors: BTreeMap<String, u64>,
    /// The total size of the response messages of successful unary calls.
    pub answer_bytes: u64,
    /// The number of keys in the responses, for the loads that count them.
    pub answer_keys: u64,
    /// Number of retries of all operations.
    pub retries: u64,
    /// The number of operations that were due under `--rate`, but had not begun when the run ended. The time that they
    /// had waited counts as their latency.
    pub never_begun: u64,
    /// The longest latency, in nanoseconds, by the second in which the operation ended.
    pub slowest: Vec<u64>,
    /// When operations took longer than `--max-p99`.
    pub stalls: Spans,
    /// Latencies by kind, if the load has several.
    kinds: BTreeMap<&'static str, Histogram<u64>>,
}

/// The mean, percentiles and maximum of latencies, in microseconds. `p999` is the 99.9th percentile.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Latency {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// The number and the latencies of the successful operations of one kind, such as the reads of a mixed load.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct KindLatency {
    pub succeeded: u64,
    pub latency_micros: Latency,
}

impl Recorder {
    pub fn new() -> Self {
        Self {
            latency: histogram(),
            seconds: Vec::new(),
            succeeded: 0,
            errors: BTreeMap::new(),
            answer_bytes: 0,
            answer_keys: 0,
            retries: 0,
            never_begun: 0,
            slowest: Vec::new(),
            stalls: Spans::default(),
            kinds: BTreeMap::new(),
        }
    }

    /// Counts a successful operation that took `latency` and ended `at` after the start.
    pub fn succeed(&mut self, latency: Duration, at: Duration) {
        let nanos = latency.as_nanos().try_into().unwrap_or(u64::MAX);
        self.latency.saturating_record(nanos);
        self.succeeded += 1;
        let second = at.as_secs() as usize;
        if second >= self.seconds.len() {
            self.seconds.resize(second + 1, 0);
            self.slowest.resize(second + 1, 0);
        }
        self.seconds[second] += 1;
        self.slowest[second] = self.slowest[second].max(nanos);
    }

    /// Counts an operation that had not begun when the run ended, with the time that it had waited. Its latency would
    /// have been longer.
    pub fn leave(&mut self, waited: Duration) {
        self.latency.saturating_record(waited.as_nanos().try_into().unwrap_or(u64::MAX));
        self.never_begun += 1;
    }

    /// Records a latency under a kind of operation, such as "read". Call it in addition to [`Recorder::succeed`].
    pub fn note_kind(&mut self, kind: &'static str, latency: Duration) {
        let nanos = latency.as_nanos().try_into().unwrap_or(u64::MAX);
        self.kinds.entry(kind).or_insert_with(histogram).saturating_record(nanos);
    }

    /// Takes over the kinds and the errors of calls that were made beside the operations.
    pub fn add_kinds_and_errors(&mut self, beside: Self) {
        self.kinds.extend(beside.kinds);
        for (text, count) in beside.errors {
            *self.errors.entry(text).or_default() += count;
        }
    }

    /// Number and latencies of each kind.
    pub fn by_kind(&self) -> BTreeMap<&'static str, KindLatency> {
        let of =
            |histogram: &Histogram<u64>| KindLatency { succeeded: histogram.len(), latency_micros: read(histogram) };
        self.kinds.iter().map(|(kind, histogram)| (*kind, of(histogram))).collect()
    }

    /// Counts a failure with this error text.
    pub fn fail(&mut self, text: impl Into<String>) {
        *self.errors.entry(text.into()).or_default() += 1;
    }

    /// The total number of failures.
    pub fn failed(&self) -> u64 {
        self.errors.values().sum()
    }

    /// The latencies of all successful operations, and of those that never began.
    pub fn latency(&self) -> Latency {
        read(&self.latency)
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(NANOS_MIN, NANOS_MAX, 3).expect("constant bounds are valid")
}

fn read(histogram: &Histogram<u64>) -> Latency {
    let micros = |nanos: u64| nanos as f64 / 1e3;
    let at = |quantile: f64| micros(histogram.value_at_quantile(quantile));
    Latency {
        mean: histogram.mean() / 1e3,
        p50: at(0.5),
        p90: at(0.9),
        p99: at(0.99),
        p999: at(0.999),
        max: micros(histogram.max()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_counted_by_second_and_by_kind() {
        let mut recorder = Recorder::new();
        for i in 1..=1000_u64 {
            let latency = Duration::from_micros(i * 10);
            recorder.succeed(latency, Duration::from_millis(i * 2));
            recorder.note_kind(if i % 4 == 0 { "read" } else { "write" }, latency);
        }
        recorder.fail("broken");
        recorder.fail("slow");
        assert_eq!((recorder.succeeded, recorder.failed()), (1000, 2));
        assert_eq!(recorder.seconds, [499, 500, 1]);
        assert_eq!(recorder.by_kind()["read"].succeeded, 250);
        let p99 = recorder.latency().p99;
        assert!((9_900.0..9_920.0).contains(&p99), "{p99}");
    }

    #[test]
    fn nothing_recorded_reports_zeros() {
        assert_eq!(Recorder::new().latency().max, 0.0);
    }
}
