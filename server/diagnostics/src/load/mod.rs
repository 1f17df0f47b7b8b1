//! Finds out who and what loads the cluster, for `daymark top`.
//!
//! A member keeps no counter for each client or prefix, because there may be any number of them. It keeps a bounded,
//! weighted sample of its requests instead. The sum over any subset of the sample is an unbiased estimate, and the
//! heavier the subset, the more exact it is. So dimensions, filters, prefixes and the caller's rights are all applied
//! when somebody asks, and cost a request nothing.
//!
//! ```text
//! request -> sampler -> recorder of the net thread -> report of the member -> summary of all members
//! ```
//!
//! Reading order: [`sampler`], [`recorder`], [`report`], [`summary`], [`prefixes`]. `services::top` asks the members.
//! Calls that go wrong are counted exactly, in [`troubles`]. [`samples`] has the totals for the console's plots.

pub mod prefixes;
pub mod recorder;
pub mod report;
pub mod sampler;
pub mod samples;
pub mod summary;
pub mod troubles;

use std::iter::Sum;
use std::ops::{Add, Mul};

/// What a request or a set of requests has used.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct Amounts {
    pub requests: f64,
    pub bytes: f64,
    pub seconds: f64,
}

impl Amounts {
    fn combine(self, other: Self, with: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            requests: with(self.requests, other.requests),
            bytes: with(self.bytes, other.bytes),
            seconds: with(self.seconds, other.seconds),
        }
    }

    /// Each amount as a part of that of `total`.
    fn shares_of(self, total: Self) -> Self {
        self.combine(total, |part, total| if total > 0.0 { part / total } else { 0.0 })
    }

    #[inline]
    fn sum(self) -> f64 {
        self.requests + self.bytes + self.seconds
    }

    fn largest(self) -> f64 {
        self.requests.max(self.bytes).max(self.seconds)
    }
}

impl Add for Amounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, f64::add)
    }
}

impl Mul<f64> for Amounts {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        self.combine(self, |amount, _| amount * factor)
    }
}

impl Sum for Amounts {
    fn sum<I: Iterator<Item = Self>>(amounts: I) -> Self {
        amounts.fold(Self::default(), Self::add)
    }
}
