//! Decides whether two servers differ, from pairs of measurements that were taken next to each other.
//!
//! A machine's speed drifts, but it affects both measurements of a pair alike, and by a factor. The estimate is
//! therefore the mean of the logarithms of the pairs' ratios, and its interval is that of Student's paired t-test.

use serde::Serialize;

/// The confidence of an interval. Equal servers fall outside it in one row of 100, which leaves a margin for
/// measurements that are not quite normal or independent.
pub const CONFIDENCE_PERCENT: u32 = 99;
/// The 0.995 quantile of Student's t for 1 to 20 degrees of freedom. The last is conservative for more.
const T_QUANTILES: [f64; 20] = [
    63.657, 9.925, 5.841, 4.604, 4.032, 3.707, 3.499, 3.355, 3.250, 3.169, 3.106, 3.055, 3.012, 2.977, 2.947, 2.921,
    2.898, 2.878, 2.861, 2.845,
];
/// Fewer pairs say too little about their spread, especially since clocks count CPU time in steps.
pub const PAIRS_MIN: usize = 3;

/// The candidate's value divided by the baseline's.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Ratio {
    /// The geometric mean over the pairs.
    pub estimate: f64,
    /// The confidence interval, if there are enough pairs.
    pub interval: Option<[f64; 2]>,
}

impl Ratio {
    /// `None` without pairs, or if a value is not positive.
    pub fn of(pairs: &[[f64; 2]]) -> Option<Self> {
        let logs: Vec<_> = pairs.iter().map(|[baseline, candidate]| (candidate / baseline).ln()).collect();
        let count = logs.len() as f64;
        let mean = Some(logs.iter().sum::<f64>() / count).filter(|mean| mean.is_finite())?;
        let interval = (logs.len() >= PAIRS_MIN).then(|| {
            let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (count - 1.0);
            let margin = T_QUANTILES[(logs.len() - 1).min(T_QUANTILES.len()) - 1] * (variance / count).sqrt();
            [(mean - margin).exp(), (mean + margin).exp()]
        });
        Some(Self { estimate: mean.exp(), interval })
    }

    /// Whether the interval excludes 1.
    pub fn is_significant(&self) -> bool {
        self.interval.is_some_and(|[low, high]| low > 1.0 || high < 1.0)
    }
}

/// The geometric mean, which agrees with [`Ratio`]. If a value is 0, the arithmetic mean.
pub fn mean(values: &[f64]) -> Option<f64> {
    let count = (!values.is_empty()).then_some(values.len() as f64)?;
    Some(match values.iter().all(|value| *value > 0.0) {
        true => (values.iter().map(|value| value.ln()).sum::<f64>() / count).exp(),
        false => values.iter().sum::<f64>() / count,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::fraction;

    /// In how many of 2,000 comparisons the difference is significant. The machine drifts by a factor of up to 3, each
    /// measurement varies by 20 %, and one in ten is an outlier of up to five times its value.
    fn found(rounds: usize, factor: f64, has_outliers: bool) -> usize {
        let mut draws = 0..;
        let mut draw = move || fraction(7, draws.next().expect("endless"));
        let mut pair = || {
            let drift = 1.0 + 2.0 * draw();
            [1.0, factor].map(|value| {
                let outlier = if has_outliers && draw() < 0.1 { 1.0 + 4.0 * draw() } else { 1.0 };
                value * drift * (0.9 + 0.2 * draw()) * outlier
            })
        };
        let mut compare = || Ratio::of(&(0..rounds).map(|_| pair()).collect::<Vec<_>>()).expect("positive values");
        (0..2000).filter(|_| compare().is_significant()).count()
    }

    #[test]
    fn equal_servers_differ_in_far_less_than_one_row_of_20() {
        for rounds in [3, 4, 6, 30] {
            for has_outliers in [false, true] {
                let found = found(rounds, 1.0, has_outliers);
                assert!(found < 2000 / 40, "{found} of 2000 with {rounds} rounds");
            }
        }
    }

    #[test]
    fn a_difference_of_a_half_is_found_in_spite_of_the_drift() {
        assert!(found(6, 1.5, false) > 1990);
    }

    #[test]
    fn the_interval_is_that_of_the_t_test() {
        // The logarithms are 1, 2 and 3: their mean is 2, and its standard error 1 / sqrt(3).
        let ratio = Ratio::of(&[1.0, 2.0, 3.0].map(|log: f64| [10.0, 10.0 * log.exp()])).expect("a ratio");
        let [low, high] = ratio.interval.expect("three pairs").map(f64::ln);
        assert!((low + 3.730).abs() < 1e-3 && (high - 7.730).abs() < 1e-3, "{low} to {high}");
        assert!(Ratio::of(&[[1.0, 2.0]; 2]).is_some_and(|ratio| !ratio.is_significant()));
        assert!(Ratio::of(&[]).is_none() && Ratio::of(&[[0.0, 1.0]]).is_none() && Ratio::of(&[[0.0, 0.0]]).is_none());
    }
}
