//! Defines three groups of counters. A member has one instance of each group. [`AppliedCounters`] counts the work of
//! the apply thread, which executes the commands (the write requests) in committed Raft entries. [`FailureCounters`]
//! counts failed proposals and failed or slow read index requests. [`PromotionCounters`] counts the requests to promote
//! a learner.
//!
//! For each request to `/metrics`, the `expose` method of each group writes the values under etcd's metric names.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::exposition::{Exposition, Labels};
use super::histogram::{self, Histogram};
use super::{Counter, Metrics, NetCounters};
use crate::error::Error;

macro_rules! operations {
    ($($variant:ident $name:literal;)*) => {
        /// The kind of an applied command: the label `op` of `etcd_server_apply_duration_seconds`.
        #[derive(Copy, Clone, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub enum Operation { $($variant,)* }

        impl Operation {
            /// All operations, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The value of the label, as etcd spells it.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

operations! {
    Put "Put";
    DeleteRange "DeleteRange";
    Txn "Txn";
    Compaction "Compaction";
    LeaseGrant "LeaseGrant";
    LeaseRevoke "LeaseRevoke";
    LeaseCheckpoint "LeaseCheckpoint";
    Alarm "Alarm";
    MemberAttributes "ClusterMemberAttrSet";
    ClusterVersion "ClusterVersionSet";
    Authenticate "Authenticate";
    AuthEnable "AuthEnable";
    AuthDisable "AuthDisable";
    UserAdd "AuthUserAdd";
    UserDelete "AuthUserDelete";
    UserChangePassword "AuthUserChangePassword";
    UserGrantRole "AuthUserGrantRole";
    UserRevokeRole "AuthUserRevokeRole";
    RoleAdd "AuthRoleAdd";
    RoleDelete "AuthRoleDelete";
    RoleGrantPermission "AuthRoleGrantPermission";
    RoleRevokePermission "AuthRoleRevokePermission";
    Other "Other";
}

/// The results of requests to promote a learner.
#[derive(Debug, Default)]
pub struct PromotionCounters {
    succeeded: AtomicU64,
    /// By etcd's text of the reason, in the order of [`PROMOTION_FAILURES`].
    failed: [AtomicU64; PROMOTION_FAILURES.len()],
}

/// etcd's error texts for a failed promotion. The last entry stands for all other errors.
const PROMOTION_FAILURES: [&str; 5] = [
    "etcdserver: can only promote a learner member which is in sync with leader",
    "etcdserver: can only promote a learner member",
    "etcdserver: member not found",
    "etcdserver: re-configuration failed due to not enough started members",
    "other",
];

impl PromotionCounters {
    /// Counts a request to promote a learner. `error` is `None` if it succeeded.
    pub fn count(&self, error: Option<&Error>) {
        let counter = match error {
            None => &self.succeeded,
            Some(error) => {
                let text = error.text();
                let place = PROMOTION_FAILURES.iter().position(|known| *known == text);
                &self.failed[place.unwrap_or(PROMOTION_FAILURES.len() - 1)]
            }
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes the counts to `out`. A reason for failure appears only after it has occurred.
    pub fn expose(&self, out: &mut Exposition) {
        let succeeded = self.succeeded.load(Ordering::Relaxed);
        out.counter("etcd_server_learner_promote_successes", "promoted learners", succeeded);
        let mut failures = out.counters("etcd_server_learner_promote_failures", "failed promotions by reason");
        for (reason, count) in PROMOTION_FAILURES.iter().zip(&self.failed) {
            match count.load(Ordering::Relaxed) {
                0 => {}
                count => failures.row(&[("Reason", reason)], count),
            }
        }
    }
}

/// What the apply thread has done since the member started. Only that thread may change these counters, because a
/// `Counter` supports only one writer.
#[derive(Debug)]
pub struct AppliedCounters {
    /// Put operations, including those in transactions.
    pub puts: Counter,
    /// Delete operations, including those in transactions, plus the keys that were deleted with their leases.
    pub deletes: Counter,
    /// Range operations in applied transactions. Other reads do not pass through the apply thread.
    pub ranges: Counter,
    /// Transactions that executed more than one operation. As in etcd, other transactions do not count.
    pub txns: Counter,
    pub leases_granted: Counter,
    /// Revoked leases, including expired ones.
    pub leases_revoked: Counter,
    /// The total size of the keys and values that were put.
    pub put_bytes: Counter,
    /// The number of batches that took longer than `--warning-apply-duration`. A batch is a group of commands whose
    /// changes are written to the database together.
    pub slow: Counter,
    /// Time to live of granted leases.
    lease_ttls: Histogram,
    /// By operation: failed, succeeded.
    operations: Vec<[Histogram; 2]>,
    /// Writes of a batch to the backend.
    commits: Histogram,
    /// Compactions, and when the last one was, in seconds since 1970.
    compactions: Histogram,
    last_compaction: AtomicU64,
}

impl Default for AppliedCounters {
    fn default() -> Self {
        let pair = || [Histogram::new(&histogram::TENTHS), Histogram::new(&histogram::TENTHS)];
        Self {
            puts: Counter::default(),
            deletes: Counter::default(),
            ranges: Counter::default(),
            txns: Counter::default(),
            leases_granted: Counter::default(),
            leases_revoked: Counter::default(),
            put_bytes: Counter::default(),
            slow: Counter::default(),
            lease_ttls: Histogram::new(&histogram::TTLS),
            operations: Operation::ALL.iter().map(|_| pair()).collect(),
            commits: Histogram::new(&histogram::MILLIS),
            compactions: Histogram::new(&histogram::COMPACTIONS),
            last_compaction: AtomicU64::new(0),
        }
    }
}

impl AppliedCounters {
    /// Records how long it took to apply one command of the kind `operation`.
    pub fn applied(&self, operation: Operation, succeeded: bool, took: Duration) {
        self.operations[operation as usize][usize::from(succeeded)].observe_duration(took);
    }

    /// Records how long it took to write the changes of one batch to the database.
    pub fn committed(&self, took: Duration) {
        self.commits.observe_duration(took);
    }

    /// Counts a granted lease and records its TTL.
    pub fn granted(&self, ttl_secs: i64) {
        self.leases_granted.add(1);
        self.lease_ttls.observe(u64::try_from(ttl_secs).unwrap_or(0));
    }

    /// Records how long a compaction took, and the Unix time at which it happened.
    pub fn compacted(&self, took: Duration, unix_secs: u64) {
        self.compactions.observe_duration(took);
        self.last_compaction.store(unix_secs, Ordering::Relaxed);
    }

    /// Writes the counts to `out`. `metrics` has the counts of the reads that bypass the apply thread. Those counts are
    /// added to the values of `ranges`, `txns` and `slow`.
    pub fn expose(&self, metrics: &Metrics, out: &mut Exposition) {
        out.counter("etcd_mvcc_put_total", "puts", self.puts.value());
        out.counter("etcd_mvcc_delete_total", "deletes", self.deletes.value());
        let ranges = self.ranges.value() + metrics.total(NetCounters::ranges);
        out.counter("etcd_mvcc_range_total", "ranges", ranges);
        let txns = self.txns.value() + metrics.total(NetCounters::txns);
        out.counter("etcd_mvcc_txn_total", "transactions", txns);
        let slow = self.slow.value() + metrics.total(|net| net.slow_reads.value());
        out.counter("etcd_server_slow_apply_total", "write batches and reads above --warning-apply-duration", slow);
        let name = "etcd_debugging_mvcc_total_put_size_in_bytes";
        out.gauge(name, "bytes of keys and values that were put", self.put_bytes.value());
        out.counter("etcd_debugging_lease_granted_total", "granted leases", self.leases_granted.value());
        out.counter("etcd_debugging_lease_revoked_total", "revoked and expired leases", self.leases_revoked.value());
        let ttls = self.lease_ttls.sample();
        out.histogram("etcd_debugging_lease_ttl_total", "time to live of granted leases in seconds", &ttls);
        let name = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds";
        out.histogram(name, "duration of compactions", &self.compactions.sample());
        let last = self.last_compaction.load(Ordering::Relaxed);
        out.gauge("etcd_debugging_mvcc_db_compaction_last", "last compaction in seconds since 1970", last);
        let name = "etcd_disk_backend_commit_duration_seconds";
        out.histogram(name, "duration of write batches", &self.commits.sample());
        let mut operations = out.histograms("etcd_server_apply_duration_seconds", "duration of commands in apply");
        for (operation, histograms) in Operation::ALL.iter().zip(&self.operations) {
            for (succeeded, histogram) in [false, true].into_iter().zip(histograms) {
                if histogram.count() > 0 {
                    let labels: Labels<'_> = &[("op", &operation.name()), ("success", &succeeded), ("version", &"v3")];
                    operations.histogram(labels, &histogram.sample());
                }
            }
        }
    }
}

/// Counts failed proposals, and read index requests that failed or were slow. Any thread may change these counters.
#[derive(Debug, Default)]
pub struct FailureCounters {
    proposals: AtomicU64,
    read_indexes: PerRound,
    slow_read_indexes: PerRound,
}

impl FailureCounters {
    /// Counts a proposed command that was not applied in time.
    pub fn proposal(&self) {
        self.proposals.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a read index request that no quorum confirmed. Many linearizable reads share one request. Each read calls
    /// this method and passes in `begun` the time at which the read began to wait. The request is counted only once.
    pub fn read_index(&self, begun: Instant) {
        self.read_indexes.count(begun);
    }

    /// Counts a slow read index request. As in [`Self::read_index`], a shared request is counted only once. Returns
    /// `true` for the first caller that reports the request.
    pub fn slow_read_index(&self, begun: Instant) -> bool {
        self.slow_read_indexes.count(begun)
    }

    /// Writes the counts to `out`.
    pub fn expose(&self, out: &mut Exposition) {
        for (name, help, count) in [
            ("etcd_server_proposals_failed_total", "commands that were not applied in time", &self.proposals),
            ("etcd_server_read_indexes_failed_total", "read barriers without a quorum", &self.read_indexes.count),
            ("etcd_server_slow_read_indexes_total", "slow read barriers", &self.slow_read_indexes.count),
        ] {
            out.counter(name, help, count.load(Ordering::Relaxed));
        }
    }
}

/// Counts an event only once, although all callers of a read barrier report it.
#[derive(Debug, Default)]
struct PerRound {
    count: AtomicU64,
    /// When the last one was counted.
    counted: Mutex<Option<Instant>>,
}

impl PerRound {
    /// Counts the report of a caller that has waited since `begun`. Returns false if the report of another caller was
    /// counted since then.
    fn count(&self, begun: Instant) -> bool {
        let mut counted = self.counted.lock();
        let is_first = counted.is_none_or(|at| at < begun);
        if is_first {
            *counted = Some(Instant::now());
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn callers_of_one_read_barrier_count_once() {
        let failures = FailureCounters::default();
        let begun = Instant::now();
        assert_eq!([begun, begun].map(|begun| failures.slow_read_index(begun)), [true, false]);
        let later = Instant::now() + Duration::from_secs(1);
        assert!(failures.slow_read_index(later), "another one");
        [begun, begun].iter().for_each(|begun| failures.read_index(*begun));
        let mut out = Exposition::default();
        failures.expose(&mut out);
        let text = out.finish();
        for line in ["etcd_server_read_indexes_failed_total 1\n", "etcd_server_slow_read_indexes_total 2\n"] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[test]
    fn only_operations_that_occurred_show() {
        let counters = AppliedCounters::default();
        counters.applied(Operation::Put, true, Duration::from_micros(3));
        counters.applied(Operation::Txn, false, Duration::from_millis(1));
        counters.granted(60);
        counters.compacted(Duration::from_millis(5), 7);
        let mut out = Exposition::default();
        counters.expose(&Metrics::new(1, false, Arc::new(|_, _| {})), &mut out);
        let text = out.finish();
        for line in [
            "etcd_server_apply_duration_seconds_bucket{op=\"Put\",success=\"true\",version=\"v3\",le=\"0.0001\"} 1",
            "etcd_server_apply_duration_seconds_count{op=\"Txn\",success=\"false\",version=\"v3\"} 1",
            "etcd_debugging_lease_ttl_total_sum 60",
            "etcd_debugging_mvcc_db_compaction_last 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is missing:\n{text}");
        }
        for absent in ["{op=\"Put\",success=\"false\"", "{op=\"Txn\",success=\"true\"", "{op=\"DeleteRange\""] {
            assert!(!text.contains(absent), "{absent} shows:\n{text}");
        }
    }
}
