//! Derives from two scrapes of a member how slow its disk was between them. etcd and Daymark have the same metrics.

use daymark_diagnostics::health::metrics::Metrics;
use serde::Serialize;

/// The counters of a member at one moment.
#[derive(Clone, Debug)]
pub struct Scrape {
    syncs: Buckets,
    log_writes: Buckets,
    commits: Buckets,
    leader_changes: f64,
    is_leader: bool,
}

/// The upper bounds of a histogram in seconds, in ascending order, each with its cumulative count.
#[derive(Clone, Debug)]
struct Buckets(Vec<(f64, f64)>);

/// The bucket of a histogram that holds a duration.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Bounds {
    pub above_millis: f64,
    /// `None` in the last bucket.
    pub at_most_millis: Option<f64>,
}

/// What a member has reported for the time between the two scrapes that enclose a stall.
#[derive(Clone, Debug, Serialize)]
pub struct MemberActivity {
    pub endpoint: String,
    pub is_leader: bool,
    pub between_seconds: [f64; 2],
    pub leader_changes: u64,
    pub slowest_sync: Option<Bounds>,
    pub slowest_log_write: Option<Bounds>,
    pub slowest_commit: Option<Bounds>,
}

impl Scrape {
    pub fn of(metrics: &Metrics) -> Self {
        Self {
            syncs: Buckets::of(metrics, "etcd_disk_wal_fsync_duration_seconds_bucket"),
            log_writes: Buckets::of(metrics, "etcd_disk_wal_write_duration_seconds_bucket"),
            commits: Buckets::of(metrics, "etcd_disk_backend_commit_duration_seconds_bucket"),
            leader_changes: metrics.value("etcd_server_leader_changes_seen_total").unwrap_or(0.0),
            is_leader: metrics.value("etcd_server_is_leader") == Some(1.0),
        }
    }

    pub fn since(&self, before: &Self, endpoint: &str, between_seconds: [f64; 2]) -> MemberActivity {
        MemberActivity {
            endpoint: endpoint.to_owned(),
            is_leader: self.is_leader,
            between_seconds,
            leader_changes: (self.leader_changes - before.leader_changes) as u64,
            slowest_sync: self.syncs.slowest_since(&before.syncs),
            slowest_log_write: self.log_writes.slowest_since(&before.log_writes),
            slowest_commit: self.commits.slowest_since(&before.commits),
        }
    }
}

impl Buckets {
    fn of(metrics: &Metrics, name: &str) -> Self {
        Self(metrics.series(name).filter_map(|series| Some((series.label("le").parse().ok()?, series.value))).collect())
    }

    /// The highest bucket that has grown; `None` if none has.
    fn slowest_since(&self, before: &Self) -> Option<Bounds> {
        let added: Vec<_> = self.0.iter().zip(&before.0).map(|(now, before)| now.1 - before.1).collect();
        let all = *added.last().filter(|all| **all > 0.0)?;
        let index = added.iter().position(|count| *count >= all)?;
        Some(Bounds {
            above_millis: index.checked_sub(1).map_or(0.0, |below| self.0[below].0 * 1e3),
            at_most_millis: Some(self.0[index].0 * 1e3).filter(|bound| bound.is_finite()),
        })
    }
}

impl std::fmt::Display for Bounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.at_most_millis {
            Some(at_most) => write!(f, "{:.0} to {at_most:.0} ms", self.above_millis),
            None => write!(f, "over {:.0} ms", self.above_millis),
        }
    }
}

impl std::fmt::Display for MemberActivity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [from, to] = self.between_seconds;
        let role = if self.is_leader { "leader" } else { "follower" };
        write!(f, "{role} {}, {from:.1} to {to:.1} s: ", self.endpoint)?;
        match self.slowest_sync {
            Some(bounds) => write!(f, "slowest sync {bounds}")?,
            None => f.write_str("no sync has ended")?,
        }
        self.slowest_log_write.iter().try_for_each(|bounds| write!(f, ", log write {bounds}"))?;
        self.slowest_commit.iter().try_for_each(|bounds| write!(f, ", backend commit {bounds}"))?;
        if self.leader_changes > 0 {
            write!(f, ", leader changes: {}", self.leader_changes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(counts: [u32; 4]) -> Scrape {
        let line = |(bound, count)| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{bound}\"}} {count}\n");
        let page: String = ["0.001", "0.128", "0.256", "+Inf"].into_iter().zip(counts).map(line).collect();
        Scrape::of(&Metrics::parse(&page))
    }

    #[test]
    fn the_slowest_sync_is_one_between_the_two_scrapes() {
        let before = scrape([10, 10, 10, 11]);
        let slowest = |counts| scrape(counts).since(&before, "a", [0.0, 1.0]).slowest_sync.map(|it| it.to_string());
        assert_eq!(slowest([10, 10, 10, 11]), None);
        assert_eq!(slowest([50, 50, 50, 51]).as_deref(), Some("0 to 1 ms"));
        assert_eq!(slowest([50, 52, 53, 54]).as_deref(), Some("128 to 256 ms"));
        assert_eq!(slowest([50, 50, 50, 52]).as_deref(), Some("over 256 ms"));
    }
}
