//! [`WastedScans`], the key ranges in which scans step over rows that a merge would remove. Cursors report the delete
//! markers and replaced rows that RocksDB hides from them, and the module `mvcc` reports its own tombstones. That module
//! merges a range once the scans have taken as long as the merge will.

use parking_lot::Mutex;

use super::{Family, Span};

/// A scan that has wasted fewer steps is not recorded.
const STEPS_MIN: usize = 32;
/// The number of ranges that are remembered.
const RANGES_MAX: usize = 64;

/// A range of `family`, including both ends, in which scans have wasted `steps`.
#[derive(Clone, Debug)]
pub struct Waste {
    pub family: Family,
    pub first: Vec<u8>,
    pub last: Vec<u8>,
    pub steps: usize,
}

/// The most wasteful ranges of a backend. They do not overlap.
#[derive(Default)]
pub struct WastedScans(Mutex<Vec<Waste>>);

impl WastedScans {
    /// Adds the waste of one scan.
    pub fn add(&self, mut new: Waste) {
        if new.steps < STEPS_MIN {
            return;
        }
        let mut ranges = self.0.lock();
        while let Some(place) =
            ranges.iter().position(|old| old.family == new.family && old.first <= new.last && new.first <= old.last)
        {
            let Waste { family, first, last, steps } = ranges.swap_remove(place);
            new = Waste { family, first: new.first.min(first), last: new.last.max(last), steps: new.steps + steps };
        }
        if ranges.len() == RANGES_MAX {
            // The two closest ranges of a family become one, so that the waste of thousands of leases adds up.
            ranges.sort_unstable_by(|a, b| (a.family, &a.first).cmp(&(b.family, &b.first)));
            let closeness = |place: &usize| {
                let (before, after) = (&ranges[place - 1], &ranges[*place]);
                let shared = before.first.iter().zip(&after.last).take_while(|(a, b)| a == b).count();
                (before.family == after.family, shared)
            };
            let place = (1..RANGES_MAX).max_by_key(closeness).expect("there are several ranges");
            let Waste { last, steps, .. } = ranges.remove(place);
            ranges[place - 1].last = last;
            ranges[place - 1].steps += steps;
            drop(ranges);
            return self.add(new);
        }
        ranges.push(new);
    }

    /// The ranges with at least so many wasted steps.
    pub fn above(&self, steps: usize) -> Vec<Waste> {
        self.0.lock().iter().filter(|waste| waste.steps >= steps).cloned().collect()
    }

    /// Forgets the ranges that overlap with a `span` that was merged.
    pub fn forget(&self, family: Family, span: Span<'_>) {
        self.0.lock().retain(|waste| {
            waste.family != family
                || waste.last[..] < *span.start
                || span.end.is_some_and(|end| *end <= waste.first[..])
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waste_of_many_ranges_adds_up_within_each_family() {
        let scans = WastedScans::default();
        for number in 0..1000_u16 {
            let (family, key) = ([Family::Lease, Family::Meta][usize::from(number % 2)], number.to_le_bytes().to_vec());
            scans.add(Waste { family, first: key.clone(), last: key, steps: 100 });
        }
        assert!(scans.above(0).len() <= RANGES_MAX);
        scans.forget(Family::Meta, Span::ALL);
        assert_eq!(scans.above(0).iter().map(|waste| waste.steps).sum::<usize>(), 50_000);
    }
}
