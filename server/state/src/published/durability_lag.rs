//! Estimates how many bytes were written to the database but are not flushed to its files yet. The database reports
//! only the last Raft log entry that is durable (flushed), so [`DurabilityLag`] keeps samples that translate log
//! indexes to bytes. The estimate is added to the size of the files to get the size of the member's data.
//! `background/upkeep.rs` also uses it to decide when a flush is due.

use std::collections::VecDeque;

use daymark_storage::LogId;

/// Samples of the applied log index, each with the total bytes written up to that index. If the last durable entry lies
/// between two samples, all bytes after the earlier sample count as not durable. So the estimate is never too low, and
/// more samples make it more exact.
///
/// Invariant: the index and the total bytes both grow from each sample to the next.
#[derive(Default)]
pub struct DurabilityLag {
    samples: VecDeque<(u64, u64)>,
}

impl DurabilityLag {
    /// Records that at least `bytes` had been written in total when the entry `index` was applied. Does nothing if
    /// `index` has not grown since the last sample.
    pub fn sample(&mut self, index: u64, bytes: u64) {
        if self.samples.back().is_none_or(|(last, _)| *last < index) {
            self.samples.push_back((index, bytes));
        }
    }

    /// Returns how many bytes were written after the entry `durable`. That is the last durable entry, or `None` if
    /// there is none yet. `bytes` is the total written so far. Drops the samples that later calls cannot need.
    pub fn bytes_behind(&mut self, durable: Option<LogId>, bytes: u64) -> u64 {
        let durable = durable.map_or(0, |id| id.index);
        // The newest sample that is durable stays as the base.
        while self.samples.get(1).is_some_and(|(index, _)| *index <= durable) {
            self.samples.pop_front();
        }
        let base = self.samples.front().filter(|(index, _)| *index <= durable);
        bytes - base.map_or(0, |(_, base)| *base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn durable(index: u64) -> Option<LogId> {
        Some(LogId { term: 1, index })
    }

    #[test]
    fn bytes_count_from_the_sample_before_the_durable_index() {
        let mut behind = DurabilityLag::default();
        assert_eq!(behind.bytes_behind(None, 0), 0);
        behind.sample(10, 100);
        assert_eq!(behind.bytes_behind(None, 100), 100, "nothing is durable: everything since the start");
        behind.sample(20, 250);
        behind.sample(20, 270);
        behind.sample(30, 300);
        assert_eq!(behind.bytes_behind(durable(5), 300), 300);
        assert_eq!(behind.bytes_behind(durable(10), 300), 200);
        assert_eq!(behind.bytes_behind(durable(29), 300), 50, "from 20 on, as it was seen first");
        assert_eq!(behind.bytes_behind(durable(30), 300), 0);
        behind.sample(40, 900);
        assert_eq!(behind.bytes_behind(durable(30), 950), 650, "up to now");
        assert_eq!(behind.samples.len(), 2);
    }
}
