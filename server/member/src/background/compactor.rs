//! Automatic compaction of the key history (`--auto-compaction-mode`). It keeps either a fixed number of the newest
//! revisions, or all revisions of a recent period. Every member runs the task [`run`], but only the leader proposes
//! compactions. [`Plan`] decides when to compact, and at which revision. The caller passes the time to the plan, so
//! tests need no clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_core::error::Error;
use daymark_raft::Handle;
use daymark_storage::mvcc::Keyspace;

use crate::config::AutoCompaction;

/// How often the revision mode compacts, as in etcd.
const REVISION_INTERVAL: Duration = Duration::from_secs(300);
/// Periodic compactions are at most this far apart, as in etcd.
const PERIODIC_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Samples of the revision in one period, as in etcd.
const SAMPLES: u32 = 10;

/// Samples the current revision of a store regularly, and compacts according to `plan` while this member leads.
/// `keyspace` returns `None` while the store is not open. `compact` proposes a compaction at the given revision and
/// waits for its result. `tenant` is for the log. Never returns.
pub async fn run(
    mut plan: Plan,
    tenant: Option<String>,
    keyspace: impl Fn() -> Option<Arc<Keyspace>>,
    raft: Handle,
    compact: impl AsyncFn(i64) -> std::result::Result<(), Error>,
) {
    let mode = if matches!(plan, Plan::Periodic { .. }) { "periodic" } else { "revision" };
    // Thousands of tenants would fill the log.
    let note = |revision: i64, took: Option<Duration>, step: &str| match (&tenant, took.map(tracing::field::debug)) {
        (None, took) => tracing::info!(revision, took, "{step} auto {mode} compaction"),
        (Some(tenant), took) => tracing::debug!(tenant, revision, took, "{step} auto {mode} compaction"),
    };
    // A tenant's setting has just been made, and its owner expects an effect. The flags wait as in etcd.
    let mut is_due = tenant.is_some() && matches!(plan, Plan::Revision { .. });
    loop {
        if !std::mem::take(&mut is_due) {
            tokio::time::sleep(plan.interval()).await;
        }
        let (now, Some(keyspace)) = (Instant::now(), keyspace()) else { continue };
        // Every member takes samples, so that a new leader knows the period before its election.
        let Some(revision) = plan.on_sample(now, keyspace.current_revision()) else { continue };
        // A tenant that was never written is not worth an entry.
        if revision > keyspace.compact_revision().max(i64::from(tenant.is_some())) {
            // The compaction stays due, because the leader may be lost before it has done it.
            if !raft.status().is_leader {
                continue;
            }
            note(revision, None, "starting");
            match Box::pin(compact(revision)).await {
                Ok(()) | Err(Error::Compacted) => note(revision, Some(now.elapsed()), "completed"),
                Err(error) => {
                    tracing::warn!(tenant, revision, %error, "failed auto {mode} compaction, to be tried again");
                    continue;
                }
            }
        }
        plan.on_compacted(now);
    }
}

/// When to compact, and at which revision.
#[derive(Debug)]
pub enum Plan {
    /// Keep the newest `keep` revisions.
    Revision { keep: i64 },
    /// Keep the revisions of the last `period`. `samples` records which revision was current at which time, oldest
    /// first. The list holds the samples of the last `period` and one earlier sample. The next compaction is due at
    /// `next`, which is `None` before the first sample.
    Periodic { period: Duration, samples: VecDeque<(Instant, i64)>, next: Option<Instant> },
}

impl Plan {
    /// The plan for a configuration. `None` if automatic compaction is off.
    pub fn of(config: AutoCompaction) -> Option<Self> {
        match config {
            AutoCompaction::Off => None,
            AutoCompaction::Revision(keep) => Some(Self::Revision { keep }),
            AutoCompaction::Periodic(period) => Some(Self::Periodic { period, samples: VecDeque::new(), next: None }),
        }
    }

    /// The time to wait between two calls of [`Plan::on_sample`].
    pub fn interval(&self) -> Duration {
        match self {
            Self::Revision { .. } => REVISION_INTERVAL,
            Self::Periodic { period, .. } => (*period).min(PERIODIC_INTERVAL_MAX) / SAMPLES,
        }
    }

    /// Records that `revision` is current at `now`. Returns the revision to compact at, if a compaction is due. The
    /// compaction stays due until the caller calls [`Plan::on_compacted`].
    pub fn on_sample(&mut self, now: Instant, revision: i64) -> Option<i64> {
        match self {
            Self::Revision { keep } => Some(revision - *keep).filter(|revision| *revision > 0),
            Self::Periodic { period, samples, next } => {
                samples.push_back((now, revision));
                while samples.get(1).is_some_and(|(at, _)| now.duration_since(*at) >= *period) {
                    samples.pop_front();
                }
                let next = next.get_or_insert(now + *period);
                let (at, revision) = samples.front()?;
                (now >= *next && now.duration_since(*at) >= *period).then_some(*revision)
            }
        }
    }

    /// Records that the due compaction is done. `now` is the time of the sample at which it was found to be due.
    pub fn on_compacted(&mut self, now: Instant) {
        if let Self::Periodic { period, next, .. } = self {
            *next = Some(now + (*period).min(PERIODIC_INTERVAL_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_of_revisions_is_kept() {
        let mut plan = Plan::of(AutoCompaction::Revision(100)).expect("it is on");
        assert_eq!(plan.interval(), Duration::from_secs(300));
        assert_eq!(plan.on_sample(Instant::now(), 100), None);
        assert_eq!(plan.on_sample(Instant::now(), 101), Some(1));
        assert_eq!(plan.on_sample(Instant::now(), 1000), Some(900));
    }

    #[test]
    fn off_is_no_plan() {
        assert!(Plan::of(AutoCompaction::Off).is_none());
    }

    /// The first compaction comes after a whole period, the others follow each period or each hour,
    /// whichever is shorter. None of them removes revisions that are younger than the period.
    #[test]
    fn a_period_is_kept() {
        for (period_secs, step_secs) in [(600, 60), (3600, 360), (36_000, 360)] {
            let period = Duration::from_secs(period_secs);
            let mut plan = Plan::of(AutoCompaction::Periodic(period)).expect("it is on");
            assert_eq!(plan.interval(), Duration::from_secs(step_secs));
            let start = Instant::now();
            let mut compactions = Vec::new();
            for second in (0..=2 * period_secs).step_by(step_secs as usize) {
                // Each revision is one second after the previous one.
                let revision = 1 + second as i64;
                if let Some(at) = plan.on_sample(start + Duration::from_secs(second), revision) {
                    assert!(at - 1 <= second as i64 - period_secs as i64, "{at} is younger than the period");
                    assert!(at - 1 > second as i64 - period_secs as i64 - step_secs as i64, "{at} is too old");
                    plan.on_compacted(start + Duration::from_secs(second));
                    compactions.push(second);
                }
            }
            assert_eq!(compactions.first(), Some(&period_secs));
            let gaps: Vec<_> = compactions.windows(2).map(|pair| pair[1] - pair[0]).collect();
            assert!(gaps.iter().all(|gap| *gap == period_secs.min(3600)), "{gaps:?}");
        }
    }

    /// On a follower this may go on for weeks.
    #[test]
    fn a_compaction_stays_due_until_it_is_done() {
        let mut plan = Plan::of(AutoCompaction::Periodic(Duration::from_secs(3600))).expect("it is on");
        let start = Instant::now();
        let time = |second: u64| start + Duration::from_secs(second);
        let sample = |plan: &mut Plan, second: u64| plan.on_sample(time(second), 1 + second as i64);
        for second in (0..3600).step_by(360) {
            assert_eq!(sample(&mut plan, second), None);
        }
        for second in (3600..1_000_000).step_by(360) {
            assert_eq!(sample(&mut plan, second), Some(1 + second as i64 - 3600));
        }
        let Plan::Periodic { samples, .. } = &plan else { unreachable!("it is periodic") };
        assert_eq!(samples.len(), 11);
        let last = (3600..1_000_000).step_by(360).last().expect("some");
        plan.on_compacted(time(last));
        for second in (last + 360..last + 3600).step_by(360) {
            assert_eq!(sample(&mut plan, second), None);
        }
        assert_eq!(sample(&mut plan, last + 3600), Some(1 + last as i64));
    }
}
