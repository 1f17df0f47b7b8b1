//! Collects what the page "Last hour" of any member's console shows about this member: its statistics, and the changes
//! of leader that it sees. Both tasks run on the first net thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use daymark_core::machine::unix_secs;
use daymark_core::metrics::process::Process;
use daymark_core::metrics::{HistogramSample, Metrics, NetCounters};
use daymark_diagnostics::health::peers::ELECTIONS_SECS;
use daymark_diagnostics::load::samples::{INTERVAL, Sample};
use daymark_state::published::Published;
use daymark_storage::wal::Wal;
use serde_json::json;

use super::report::Reporter;
use crate::frontend::Shared;

/// Takes a sample now, and at each multiple of the interval, so that those of all members can be added. Never returns.
pub(super) async fn keep_samples(reporter: Reporter, metrics: Arc<Metrics>, wal: Wal) {
    let mut before = metrics.key_calls();
    loop {
        let calls = metrics.key_calls();
        reporter.shared.work.samples.push(take(&reporter, &metrics, &wal, &calls, p99(&before, &calls)));
        before = calls;
        let past = Duration::from_millis((since_1970().as_millis() % INTERVAL.as_millis()) as u64);
        tokio::time::sleep(INTERVAL - past).await;
    }
}

fn since_1970() -> Duration {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// The bound of the bucket within which 99 % of the calls between two looks have ended; NaN without calls.
fn p99(before: &HistogramSample, after: &HistogramSample) -> f64 {
    let (calls, buckets) = (after.count - before.count, after.cumulative.iter().zip(&before.cumulative));
    let mut bounds = buckets.filter(|((_, now), (_, then))| now.saturating_sub(*then) * 100 >= calls * 99);
    let bound = bounds.next().map(|(bucket, _)| bucket).or(after.cumulative.last());
    bound.filter(|_| calls > 0).map_or(f64::NAN, |(bound, _)| *bound)
}

fn take(reporter: &Reporter, metrics: &Metrics, wal: &Wal, calls: &HistogramSample, p99_secs: f64) -> Sample {
    let (published, log, process) = (&reporter.shared.published, wal.stats(), Process::read());
    let counters = &published.counters;
    [
        since_1970().as_secs_f64(),
        (counters.puts.value() + counters.deletes.value()) as f64,
        (counters.ranges.value() + metrics.total(NetCounters::ranges)) as f64,
        reporter.watch_total(|thread| &thread.events_sent) as f64,
        log.sync_count as f64,
        log.sync_total.as_secs_f64(),
        process.cpu_seconds,
        process.resident_bytes as f64,
        published.size.data_bytes() as f64,
        published.keyspace.key_count().map_or(f64::NAN, |keys| keys as f64),
        reporter.watch_total(|thread| &thread.watchers) as f64,
        reporter.watch_total(|thread| &thread.behind) as f64,
        metrics.total(|net| net.connections.load(Ordering::Relaxed)) as f64,
        calls.count as f64,
        calls.sum,
        reporter.shared.work.top.troubles.errors() as f64,
        p99_secs,
    ]
}

/// Adds this member's start, its last repair, and each change of its leader to its timeline. Never returns.
pub(super) async fn note_leaders(shared: Arc<Shared>, name: String) {
    let (published, mut changed, mut known) = (&shared.published, shared.raft.status_changed(), None::<u64>);
    if let Some(time) = super::repair::last_secs() {
        let text = format!("{name} has replaced its damaged database by that of another member.");
        published.happenings.note("repair", json!({ "time": time, "text": text }));
    }
    published.happenings.tell("start", format!("{name} has started."));
    let mut noted_term = 0;
    loop {
        let raft = shared.raft.status();
        if known.is_some() && raft.leader.is_none() {
            published.happenings.tell("election", format!("{name} knows no leader."));
        }
        if let Some(id) = raft.leader {
            let other = || published.member_name(id).filter(|name| !name.is_empty());
            let leader = if id == raft.member_id { Some(name.clone()) } else { other() };
            let is_unnamed = leader.is_none();
            let leader = leader.unwrap_or_else(|| format!("{id:x}"));
            // Every member notes an election, because a leader that crashes forgets its own.
            if raft.term > noted_term {
                noted_term = raft.term;
                let text = format!("{leader} leads, in term {noted_term}.");
                published
                    .happenings
                    .note("election", json!({ "text": text, "term": noted_term, "isUnnamed": is_unnamed }));
            } else if known.is_none() {
                published.happenings.tell("election", format!("{name} knows {leader} as leader again."));
            }
        }
        known = raft.leader;
        // This cannot fail, because the sender lives as long as this member.
        let _ = changed.changed().await;
    }
}

/// How many elections the timeline has within the last [`ELECTIONS_SECS`].
pub(super) fn recent_elections(published: &Published) -> usize {
    let since = unix_secs().saturating_sub(ELECTIONS_SECS);
    let happenings = published.happenings.to_json();
    happenings
        .as_array()
        .into_iter()
        .flatten()
        .filter(|it| it["term"].is_u64() && it["time"].as_u64() > Some(since))
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p99_is_that_of_the_calls_between_two_samples() {
        let sample = |counts: [u64; 3]| {
            let cumulative = [0.001, 0.01, 0.1].into_iter().zip(counts).collect();
            HistogramSample { cumulative, count: counts[2], sum: 0.0 }
        };
        let before = sample([0, 0, 500]);
        assert_eq!([p99(&before, &sample([99, 99, 600])), p99(&before, &sample([98, 99, 600]))], [0.001, 0.01]);
        assert!(p99(&before, &before).is_nan());
    }
}
