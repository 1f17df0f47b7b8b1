//! Explains the stalls of a run. A stall is a span of time throughout which some operation was waiting that took longer
//! than the limit of the p99.
//!
//! `spans` finds them, `chore_log` records the load's own background work, and `observer` samples the metrics of the
//! `members` and the threads on the `host`. [`Stalls::explain`] puts these side by side.

mod chore_log;
mod host;
mod members;
mod observer;
mod spans;

use std::{
    cmp::Reverse,
    time::{Duration, Instant},
};

use serde::Serialize;

use chore_log::Chore;
pub use chore_log::ChoreLog;
use host::HostActivity;
use members::MemberActivity;
use observer::Observations;
pub use observer::{Alarm, Observer};
use spans::Span;
pub use spans::Spans;

/// The JSON explains so many stalls, and the text so many. Those that have affected the most operations are chosen.
const EXPLAINED_MAX: usize = 100;
const PRINTED_MAX: usize = 8;
/// A chore causes work after it has ended: a compaction is answered at once, and a file is written back later.
const AFTERMATH_SECONDS: f64 = 5.0;

/// The stalls of a run. Times count from its start.
#[derive(Clone, Debug, Serialize)]
pub struct Stalls {
    /// An operation that takes longer is slow.
    pub limit_millis: f64,
    pub count: usize,
    pub slow_operations: u64,
    /// Those with the most slow operations, in descending order.
    pub largest: Vec<Stall>,
    /// All chores of the run, also those that have caused no stall.
    pub chores: Vec<Chore>,
}

/// One stall, and what else happened then.
#[derive(Clone, Debug, Serialize)]
pub struct Stall {
    pub start_seconds: f64,
    pub duration_seconds: f64,
    pub slow_operations: u64,
    pub slowest_millis: f64,
    /// Those that were running, or had just ended.
    pub chores: Vec<Chore>,
    /// Without members that show no metrics.
    pub members: Vec<MemberActivity>,
    /// `None` unless the servers run on this machine.
    pub host: Option<HostActivity>,
}

impl Stalls {
    /// `origin` is the start of the run.
    pub fn explain(limit: Duration, spans: &Spans, origin: Instant, log: &ChoreLog, seen: &Observations) -> Self {
        let chores = log.since(origin);
        let mut spans = spans.all().to_vec();
        spans.sort_by_key(|span| Reverse((span.operations, span.slowest)));
        let explain = |span: &Span| Stall {
            start_seconds: span.start.as_secs_f64(),
            duration_seconds: (span.end - span.start).as_secs_f64(),
            slow_operations: span.operations,
            slowest_millis: span.slowest.as_secs_f64() * 1e3,
            chores: chores.iter().filter(|chore| is_near(chore, span)).copied().collect(),
            members: seen.members(origin, origin + span.start, origin + span.end),
            host: seen.host(origin, origin + span.start, origin + span.end),
        };
        Self {
            limit_millis: limit.as_secs_f64() * 1e3,
            count: spans.len(),
            slow_operations: spans.iter().map(|span| span.operations).sum(),
            largest: spans.iter().take(EXPLAINED_MAX).map(explain).collect(),
            chores,
        }
    }

    /// A summary, and then the largest stalls in the order of time.
    pub fn lines(&self) -> Vec<String> {
        let Self { limit_millis, count, slow_operations, .. } = self;
        let mut summary = format!("{count}, with {slow_operations} operations of more than {limit_millis} ms");
        if *count > PRINTED_MAX {
            summary += &format!("; the {PRINTED_MAX} largest follow");
        }
        let mut printed: Vec<_> = self.largest.iter().take(PRINTED_MAX).collect();
        printed.sort_by(|a, b| a.start_seconds.total_cmp(&b.start_seconds));
        [summary].into_iter().chain(printed.into_iter().flat_map(Stall::lines)).collect()
    }
}

impl Stall {
    fn lines(&self) -> Vec<String> {
        let Self { start_seconds, duration_seconds, slow_operations, slowest_millis, .. } = self;
        let head = format!(
            "at {start_seconds:.2} s for {duration_seconds:.2} s: {slow_operations} operations, the slowest \
             {slowest_millis:.0} ms"
        );
        let chore = |chore: &Chore| {
            let when = if chore.end_seconds < *start_seconds { "after" } else { "during" };
            format!("{when} the {} ({:.2} to {:.2} s)", chore.name, chore.start_seconds, chore.end_seconds)
        };
        let chores: Vec<_> = self.chores.iter().map(chore).collect();
        let chores = if chores.is_empty() { "no chore was running".to_owned() } else { chores.join(", ") };
        let members = self.members.iter().map(MemberActivity::to_string);
        let details = [chores].into_iter().chain(members).chain(self.host.iter().flat_map(HostActivity::lines));
        [head].into_iter().chain(details.map(|line| format!("  {line}"))).collect()
    }
}

fn is_near(chore: &Chore, span: &Span) -> bool {
    chore.start_seconds <= span.end.as_secs_f64() && chore.end_seconds + AFTERMATH_SECONDS >= span.start.as_secs_f64()
}

/// Negative before `origin`.
fn seconds_since(origin: Instant, time: Instant) -> f64 {
    time.saturating_duration_since(origin).as_secs_f64() - origin.saturating_duration_since(time).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_names_chores_that_ran_then_or_shortly_before() {
        let [start, end, slowest] = [20, 21, 1].map(Duration::from_secs);
        let span = Span { start, end, operations: 1, slowest };
        let near =
            |[start_seconds, end_seconds]: [f64; 2]| is_near(&Chore { name: "", start_seconds, end_seconds }, &span);
        let chores = [[1.0, 14.0], [1.0, 16.0], [1.0, 99.0], [20.5, 20.6], [21.5, 22.0]];
        assert_eq!(chores.map(near), [false, true, true, true, false]);
    }
}
