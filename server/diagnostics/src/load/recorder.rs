//! Keeps the sampled and the slow requests of one net thread for a minute. Only that thread touches a [`Recorder`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_core::subject::{Client, Subject};
use tokio::time::Instant;

use super::Amounts;
use super::sampler::{Sampler, thin};

/// How long samples and slow requests are kept.
pub const KEPT: Duration = Duration::from_secs(60);
/// The shortest period.
const PERIOD: Duration = Duration::from_secs(1);
/// The most samples of a period. Only the first period of a flood reaches it.
const SAMPLES_MAX: usize = 512;
/// The newest periods keep all samples, and the older ones `OLD_SAMPLES_MAX` each.
const NEW_PERIODS: usize = 10;
const OLD_SAMPLES_MAX: usize = 32;
/// A period keeps this many of its slowest requests.
const SLOW_REQUESTS_MAX: usize = 8;

/// Who has asked for what.
#[derive(Clone)]
pub struct Source {
    pub client: Client,
    /// A copy, which keeps no message in memory. The key is empty if the request has none.
    pub subject: Subject,
    pub method: &'static str,
}

impl Source {
    /// Keeps the keys of a tenant apart from those of other stores.
    pub(super) fn shown(self) -> Self {
        if self.client.is_tenant { Self { subject: self.subject.of_tenant(&self.client.user), ..self } } else { self }
    }
}

/// A request that stands for `amounts`.
#[derive(Clone)]
pub struct Sample {
    at: Instant,
    pub source: Source,
    pub amounts: Amounts,
}

/// A slow request. `details` lacks what the other fields say.
#[derive(Clone)]
pub struct SlowRequest {
    pub at: Instant,
    pub source: Source,
    pub details: v1::SlowRequest,
}

/// The recent requests of one net thread.
///
/// Invariant: there are at most `NEW_PERIODS * SAMPLES_MAX + 51 * OLD_SAMPLES_MAX` samples, each of at most 700 bytes.
/// That is 5 MB. A steady load with Kubernetes' keys takes 0.7 MB.
pub struct Recorder {
    sampler: Sampler,
    /// The newest first. There is always one.
    periods: RefCell<VecDeque<Period>>,
}

struct Period {
    begun: Instant,
    samples: Vec<Sample>,
    slow: Vec<SlowRequest>,
}

impl Period {
    fn new(begun: Instant) -> Self {
        Self { begun, samples: Vec::new(), slow: Vec::new() }
    }
}

impl Default for Recorder {
    fn default() -> Self {
        Self { sampler: Sampler::default(), periods: RefCell::new([Period::new(Instant::now())].into()) }
    }
}

impl Recorder {
    /// Counts a request, or a response with events. Calls `source` only if it is sampled. Otherwise this method
    /// allocates nothing and reads no clock.
    #[inline]
    pub fn count(&self, amounts: Amounts, source: impl FnOnce() -> Source) {
        if let Some(amounts) = self.sampler.offer(amounts) {
            self.keep(source().shown(), amounts);
        }
    }

    fn keep(&self, source: Source, amounts: Amounts) {
        let samples = &mut self.periods.borrow_mut()[0].samples;
        if samples.len() >= SAMPLES_MAX {
            thin(samples, SAMPLES_MAX / 2, |sample| &mut sample.amounts);
        }
        samples.push(Sample { at: Instant::now(), source, amounts });
    }

    /// Notes a request that took too long. Calls `describe` only if it is among the slowest of its period.
    pub fn note_slow(&self, took: Duration, describe: impl FnOnce() -> (Source, v1::SlowRequest)) {
        let (slow, took_micros) = (&mut self.periods.borrow_mut()[0].slow, took.as_micros() as u64);
        let place = slow.partition_point(|request| request.details.took_micros >= took_micros);
        if place < SLOW_REQUESTS_MAX {
            let (source, details) = describe();
            let details = v1::SlowRequest { took_micros, ..details };
            slow.truncate(SLOW_REQUESTS_MAX - 1);
            slow.insert(place, SlowRequest { at: Instant::now(), source: source.shown(), details });
        }
    }

    /// Begins a new period if one is due, and drops what is too old. Call this about once a second or more often.
    pub fn tick(&self, now: Instant) {
        let mut periods = self.periods.borrow_mut();
        let elapsed = now.saturating_duration_since(periods[0].begun);
        if elapsed < PERIOD {
            return;
        }
        self.sampler.begin_period(elapsed);
        periods.push_front(Period::new(now));
        if let Some(old) = periods.get_mut(NEW_PERIODS) {
            thin(&mut old.samples, OLD_SAMPLES_MAX, |sample| &mut sample.amounts);
        }
        while periods.len() > 1 && now - periods[periods.len() - 2].begun >= KEPT {
            periods.pop_back();
        }
    }

    /// The samples that are younger than `window`.
    pub fn samples(&self, window: Duration) -> Vec<Sample> {
        let (periods, now) = (self.periods.borrow(), Instant::now());
        let samples = periods.iter().flat_map(|period| &period.samples);
        samples.filter(|sample| now - sample.at < window).cloned().collect()
    }

    /// The slow requests that are younger than [`KEPT`].
    pub fn slow_requests(&self) -> Vec<SlowRequest> {
        let (periods, now) = (self.periods.borrow(), Instant::now());
        periods.iter().flat_map(|period| &period.slow).filter(|slow| now - slow.at < KEPT).cloned().collect()
    }
}
