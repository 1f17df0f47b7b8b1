//! Decides whether the servers have carried a load: nothing failed, the rate was kept, and the latency was in bounds.

use std::time::Duration;

use serde::Serialize;

use crate::report::Report;

/// An open loop has kept its rate if it took at most this much longer than its operations were scheduled to take. The
/// fixed part allows for the last responses.
const LATE_SHARE_MAX: f64 = 0.05;
const LATE_SECONDS_MAX: f64 = 0.5;

/// The judgement of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verdict {
    pub passed: bool,
    /// Why it has not passed.
    pub reasons: Vec<String>,
}

impl Verdict {
    pub fn of(report: &Report) -> Self {
        let mut reasons = Vec::from_iter(report.stopped.clone());
        let missing = report.watch.map_or(0, |watch| watch.events_missing);
        let failed = report.failed.saturating_sub(missing);
        let ended = report.succeeded + failed;
        if failed > 0 {
            reasons.push(format!("{failed} of {ended} operations failed"));
        }
        if missing > 0 {
            reasons.push(format!("{missing} events are missing"));
        }
        let allowed_seconds = ended as f64 / report.rate * (1.0 + LATE_SHARE_MAX) + LATE_SECONDS_MAX;
        if report.rate > 0.0 && report.stopped.is_none() && report.elapsed_seconds > allowed_seconds {
            let cause = match report.generator_limited {
                true => "the load generator was the limit",
                false => "the servers are too slow, or more --clients are needed",
            };
            reasons.push(format!("{:.0}/s of the {}/s were reached: {cause}", report.per_second, report.rate));
        }
        let of_events = report.watch.as_ref().map_or(0.0, |watch| watch.latency_micros.p99);
        let limits = [("", report.latency_micros.p99, report.max_p99), (" of events", of_events, report.max_event_p99)];
        for (what, micros, limit) in limits {
            if let Some(limit) = limit.filter(|limit| Duration::from_secs_f64(micros / 1e6) > *limit) {
                reasons.push(format!("the p99{what} of {:.1} ms exceeds {limit:?}", micros / 1e3));
            }
        }
        Self { passed: reasons.is_empty(), reasons }
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.passed { f.write_str("passed") } else { write!(f, "FAILED: {}", self.reasons.join("; ")) }
    }
}
