//! Histograms for the member's Prometheus metrics, with the same buckets as etcd's. The measured code records values in
//! a [`Histogram`]. A request to `/metrics` copies the counts into a [`HistogramSample`], which is then printed.

use std::time::Duration;

use parking_lot::Mutex;

use super::Counter;

/// Nanoseconds of a second: the unit of durations.
const SECOND: u64 = 1_000_000_000;

/// `N` bounds from `first` on, each twice the one before.
const fn doubling<const N: usize>(first: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut i = 1;
    while i < N {
        bounds[i] = 2 * bounds[i - 1];
        i += 1;
    }
    bounds
}

/// The upper bounds of a histogram's buckets. They have the same unit as the recorded values, usually nanoseconds. For
/// output, the bounds and the sum of the values are divided by `unit`, which usually converts them to seconds.
#[derive(Debug)]
pub struct Bounds {
    ends: &'static [u64],
    unit: u64,
}

/// Buckets for requests and for writes to the database, doubling from 1 ms to about 8 s.
pub static MILLIS: Bounds = Bounds { ends: &doubling::<14>(1_000_000), unit: SECOND };
/// Buckets for reads and applied commands, doubling from a tenth of a millisecond to about 52 s.
pub static TENTHS: Bounds = Bounds { ends: &doubling::<20>(100_000), unit: SECOND };
/// Buckets for the TTLs of leases, doubling from 1 s to about 97 days. Values are recorded in seconds.
pub static TTLS: Bounds = Bounds { ends: &doubling::<24>(1), unit: 1 };
/// Buckets for compactions, doubling from 100 ms to about 14 minutes. The bounds are printed in milliseconds.
pub static COMPACTIONS: Bounds = Bounds { ends: &doubling::<14>(100_000_000), unit: SECOND / 1000 };
/// Defragmentations: 100 ms x 2^i.
static DEFRAGS: Bounds = Bounds { ends: &doubling::<13>(100_000_000), unit: SECOND };
/// Hashes of the data: 10 ms x 2^i.
static HASHES: Bounds = Bounds { ends: &doubling::<15>(10_000_000), unit: SECOND };
/// Snapshots: 10 ms x 2^i.
static SNAPSHOTS: Bounds = Bounds { ends: &doubling::<17>(10_000_000), unit: SECOND };
/// The default buckets of Prometheus' client libraries, from 5 ms to 10 s.
pub static USUAL: Bounds = Bounds {
    ends: &[
        SECOND / 200,
        SECOND / 100,
        SECOND / 40,
        SECOND / 20,
        SECOND / 10,
        SECOND / 4,
        SECOND / 2,
        SECOND,
        SECOND * 5 / 2,
        SECOND * 5,
        SECOND * 10,
    ],
    unit: SECOND,
};

/// A histogram. Only one thread at a time may record values in it, but any thread may read it.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static Bounds,
    buckets: Box<[Counter]>,
    count: Counter,
    sum: Counter,
}

impl Histogram {
    /// An empty histogram.
    pub fn new(bounds: &'static Bounds) -> Self {
        let buckets = bounds.ends.iter().map(|_| Counter::default()).collect();
        Self { bounds, buckets, count: Counter::default(), sum: Counter::default() }
    }

    /// Records a value, given in the same unit as the upper bounds of the buckets. Calls must not overlap.
    pub fn observe(&self, value: u64) {
        let bucket = self.bounds.ends.partition_point(|end| *end < value);
        if let Some(bucket) = self.buckets.get(bucket) {
            bucket.add(1);
        }
        self.count.add(1);
        self.sum.add(value);
    }

    /// Records a duration in nanoseconds. Calls must not overlap.
    pub fn observe_duration(&self, duration: Duration) {
        self.observe(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }

    /// The number of recorded values.
    pub fn count(&self) -> u64 {
        self.count.value()
    }

    /// The current counts.
    pub fn sample(&self) -> HistogramSample {
        HistogramSample::sum([self])
    }
}

/// The durations of the member's maintenance calls. A `Histogram` allows only one writer at a time, but any thread may
/// record these durations. So each histogram has a mutex.
#[derive(Debug)]
pub struct MemberDurations {
    /// Calls of `Defragment`.
    pub defrag: Mutex<Histogram>,
    /// Calls of `Hash`, which hashes all stored data except history.
    pub hash: Mutex<Histogram>,
    /// Calls of `HashKV`, which hashes the keys at a revision.
    pub hash_rev: Mutex<Histogram>,
    /// Calls of `Snapshot`, each measured until the member has sent the whole snapshot.
    pub snapshot: Mutex<Histogram>,
}

impl Default for MemberDurations {
    fn default() -> Self {
        let [defrag, hash, hash_rev, snapshot] =
            [&DEFRAGS, &HASHES, &HASHES, &SNAPSHOTS].map(Histogram::new).map(Mutex::new);
        Self { defrag, hash, hash_rev, snapshot }
    }
}

/// The counts of a histogram at one moment, converted to the unit in which they are printed.
#[derive(Clone, Debug, Default)]
pub struct HistogramSample {
    /// For each bucket in ascending order: its upper bound, and the number of values up to that bound.
    pub cumulative: Vec<(f64, u64)>,
    /// The number of all values, including those above the last bound.
    pub count: u64,
    /// The sum of all values.
    pub sum: f64,
}

impl HistogramSample {
    /// Adds up histograms, for example one from each thread. All histograms must have the same bounds.
    pub fn sum<'a>(all: impl IntoIterator<Item = &'a Histogram>) -> Self {
        let all: Vec<&Histogram> = all.into_iter().collect();
        let Some(Bounds { ends, unit }) = all.first().map(|one| one.bounds) else { return Self::default() };
        let mut cumulative = 0;
        let buckets = ends.iter().enumerate().map(|(i, end)| {
            cumulative += all.iter().map(|one| one.buckets[i].value()).sum::<u64>();
            (*end as f64 / *unit as f64, cumulative)
        });
        Self {
            cumulative: buckets.collect(),
            count: all.iter().map(|one| one.count.value()).sum(),
            sum: all.iter().map(|one| one.sum.value()).sum::<u64>() as f64 / *unit as f64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_observation_counts_in_the_bucket_that_bounds_it() {
        let durations = Histogram::new(&MILLIS);
        for micros in [1, 1000, 1001, 2000, 8_192_000, 9_000_000] {
            durations.observe_duration(Duration::from_micros(micros));
        }
        let sample = durations.sample();
        let counts: Vec<u64> = sample.cumulative.iter().map(|(_, count)| *count).collect();
        assert_eq!(counts[0], 2, "up to 1 ms");
        assert_eq!(counts[1], 4, "up to 2 ms");
        assert_eq!(counts[13], 5, "up to 8.192 s");
        assert_eq!(sample.count, 6);
        assert!((sample.sum - 17.196_002).abs() < 1e-6, "{}", sample.sum);
    }

    #[test]
    fn bounds_are_etcds() {
        let ends = |bounds: &'static Bounds| -> Vec<f64> {
            Histogram::new(bounds).sample().cumulative.iter().map(|(end, _)| *end).collect()
        };
        assert_eq!(ends(&MILLIS)[0], 0.001);
        assert_eq!(*ends(&MILLIS).last().expect("bounds"), 8.192);
        assert_eq!(ends(&TENTHS)[0], 0.0001);
        assert_eq!(*ends(&TENTHS).last().expect("bounds"), 52.4288);
        assert_eq!(*ends(&TTLS).last().expect("bounds"), 8_388_608.0);
        assert_eq!(ends(&COMPACTIONS)[0], 100.0);
        assert_eq!(*ends(&COMPACTIONS).last().expect("bounds"), 819_200.0);
        assert_eq!(ends(&USUAL), [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0]);
    }
}
