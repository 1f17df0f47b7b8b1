//! Counts the delete markers and replaced rows that RocksDB steps over for a cursor on the server's tables, such as the
//! former keys of a lease. Only RocksDB's per-thread counters show them, and those are off at all other times.

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use crate::backend::{Family, Span, Waste, WastedScans, scope};

/// The count of one cursor, which is reported when the cursor is dropped.
pub(super) struct HiddenRows<'a> {
    scans: &'a WastedScans,
    counters: PerfContext,
    waste: Option<Waste>,
}

impl<'a> HiddenRows<'a> {
    /// Returns `None` unless `span` is a part of a table. Keys and history are never deleted row by row.
    pub fn of(scans: &'a WastedScans, family: Family, span: Span<'_>) -> Option<Self> {
        let kind = if family == Family::Tenants { scope::split(span.start)?.1 } else { family };
        let end = span.end.filter(|_| matches!(kind, Family::Lease | Family::Meta))?;
        let waste = Some(Waste { family, first: span.start.to_vec(), last: end.to_vec(), steps: 0 });
        Some(Self { scans, counters: PerfContext::default(), waste })
    }

    /// Counts what the cursor passes during `step`.
    pub fn count(&mut self, step: impl FnOnce()) {
        let before = self.total();
        set_perf_stats(PerfStatsLevel::EnableCount);
        step();
        set_perf_stats(PerfStatsLevel::Disable);
        // RocksDB may also count the row that the cursor leaves.
        let steps = (self.total() - before).saturating_sub(1);
        self.waste.iter_mut().for_each(|waste| waste.steps += steps as usize);
    }

    fn total(&self) -> u64 {
        self.counters.metric(PerfMetric::InternalDeleteSkippedCount)
            + self.counters.metric(PerfMetric::InternalKeySkippedCount)
    }
}

impl Drop for HiddenRows<'_> {
    fn drop(&mut self) {
        self.waste.take().into_iter().for_each(|waste| self.scans.add(waste));
    }
}
