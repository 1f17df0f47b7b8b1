//! Chooses which requests are kept, and with which weight. An item that is kept with the probability `p` counts `1 / p`
//! times (Horvitz and Thompson), so every sum stays unbiased.

use std::cell::Cell;
use std::time::Duration;

use rand::RngExt;
use rand::seq::SliceRandom;

use super::Amounts;

/// How many requests a net thread keeps in a second. Up to this rate it keeps all. With the 640 of five seconds, a
/// share of a half is known within 4 % of itself, and one of a tenth within 12 %.
pub const SAMPLES_PER_SECOND: f64 = 128.0;

/// Factors with which every request is kept.
const ALL: Amounts = Amounts { requests: 1e9, bytes: 1e9, seconds: 0.0 };

/// Samples the requests of one thread.
///
/// Each request has a size `x`: the number of samples that it deserves by its share of the requests, of the bytes and
/// of the time of a second. The requests lie end to end on a line with random marks, on average one in each unit. A
/// request is kept if it covers a mark, which has the probability `1 - exp(-x)` whatever came before. So one that is
/// much larger or slower than the others is always kept, and one that is not kept costs a sum and a compare.
pub struct Sampler {
    /// The distance to the next mark.
    distance: Cell<f64>,
    /// What each amount adds to the size.
    factors: Cell<Amounts>,
    /// The estimated flow of the period so far, and that of a second in the previous period.
    current: Cell<Flow>,
    previous: Cell<Flow>,
}

#[derive(Copy, Clone, Default)]
struct Flow {
    /// How many items were offered. Events are items, but no requests.
    items: f64,
    amounts: Amounts,
}

impl Default for Sampler {
    fn default() -> Self {
        Self { distance: 1.0.into(), factors: ALL.into(), current: Cell::default(), previous: Cell::default() }
    }
}

impl Sampler {
    /// Offers a request. Returns its weighted amounts if it is to be kept.
    #[inline]
    pub fn offer(&self, amounts: Amounts) -> Option<Amounts> {
        let size = amounts.combine(self.factors.get(), |amount, factor| amount * factor).sum();
        self.distance.set(self.distance.get() - size);
        (self.distance.get() < 0.0).then(|| self.keep(amounts, size))
    }

    #[inline(never)]
    fn keep(&self, amounts: Amounts, size: f64) -> Amounts {
        self.distance.set(-(1.0 - rand::rng().random::<f64>()).ln());
        let weight = -1.0 / (-size).exp_m1();
        let (flow, weighted) = (self.current.get(), amounts * weight);
        self.current.set(Flow { items: flow.items + weight, amounts: flow.amounts + weighted });
        self.tune();
        weighted
    }

    /// Begins a period. The previous one has taken `elapsed`, which should be about a second.
    pub fn begin_period(&self, elapsed: Duration) {
        let (Flow { items, amounts }, per_second) = (self.current.take(), 1.0 / elapsed.as_secs_f64());
        self.previous.set(Flow { items: items * per_second, amounts: amounts * per_second });
        self.tune();
    }

    /// Gives each of the three amounts a third of the samples. A flood that begins within a period lowers the factors
    /// as it goes, so the number of its samples grows only with the logarithm of its requests.
    fn tune(&self) {
        let (current, previous) = (self.current.get(), self.previous.get());
        let factor = |current: f64, previous: f64| SAMPLES_PER_SECOND / 3.0 / current.max(previous).max(1e-9);
        let is_quiet = current.items.max(previous.items) < SAMPLES_PER_SECOND;
        self.factors.set(if is_quiet { ALL } else { current.amounts.combine(previous.amounts, factor) });
    }
}

/// Reduces a weighted sample to at most `count_max` items, and raises their weights to match. The chance of an item
/// follows its shares of the three totals, so heavy ones stay as they are.
pub fn thin<T>(items: &mut Vec<T>, count_max: usize, amounts_of: impl Fn(&mut T) -> &mut Amounts) {
    if items.len() <= count_max {
        return;
    }
    let total: Amounts = items.iter_mut().map(|item| *amounts_of(item)).sum();
    let per_share = count_max as f64 / total.shares_of(total).sum();
    // Marks at equal distances bound the count. Unshuffled, they could hit only one of two alternating clients.
    items.shuffle(&mut rand::rng());
    let mut distance = rand::rng().random::<f64>();
    items.retain_mut(|item| {
        let amounts = amounts_of(item);
        let chance = (amounts.shares_of(total).sum() * per_share).min(1.0);
        distance -= chance;
        let is_kept = distance < 0.0;
        if is_kept {
            distance += 1.0;
            *amounts = *amounts * (1.0 / chance);
        }
        is_kept
    });
    items.shrink_to_fit();
}
