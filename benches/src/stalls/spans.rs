//! Merges slow operations into stalls. The recorder calls it for each operation that exceeds the latency limit.

use std::time::Duration;

/// A span of a run throughout which at least one slow operation was waiting. Times count from the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub start: Duration,
    pub end: Duration,
    pub operations: u64,
    pub slowest: Duration,
}

/// Spans in the order of time, which do not overlap. Each is longer than the latency limit, which bounds their number.
#[derive(Clone, Debug, Default)]
pub struct Spans(Vec<Span>);

impl Spans {
    /// Adds an operation that was due at `start`.
    pub fn add(&mut self, start: Duration, end: Duration) {
        let first = self.0.partition_point(|span| span.end < start);
        let after = self.0.partition_point(|span| span.start <= end);
        let alone = Span { start, end, operations: 1, slowest: end.saturating_sub(start) };
        let merged = self.0.drain(first..after).fold(alone, |merged, span| Span {
            start: merged.start.min(span.start),
            end: merged.end.max(span.end),
            operations: merged.operations + span.operations,
            slowest: merged.slowest.max(span.slowest),
        });
        self.0.insert(first, merged);
    }

    pub fn all(&self) -> &[Span] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_operations_form_one_stall_in_any_order() {
        let mut spans = Spans::default();
        for [start, end] in [[900, 1100], [100, 300], [500, 700], [250, 550], [2000, 2200], [950, 1060]] {
            spans.add(Duration::from_millis(start), Duration::from_millis(end));
        }
        let millis = |span: &Span| {
            [span.start.as_millis(), span.end.as_millis(), span.operations.into(), span.slowest.as_millis()]
        };
        let found: Vec<_> = spans.all().iter().map(millis).collect();
        assert_eq!(found, [[100, 700, 3, 300], [900, 1100, 2, 200], [2000, 2200, 1, 200]]);
    }
}
