//! The Prometheus metrics of a member, under etcd's names. Each event is counted by the thread on which it happens. For
//! a request to `/metrics` (a scrape), [`Metrics::text`] adds up the counts and prints them.
//!
//! This module holds the counters for requests, applied Raft commands and health checks. Other parts of the member own
//! further values, such as the state of Raft or the size of the database. A callback, [`MemberMetrics`], adds those
//! values to each scrape.
//!
//! Some of etcd's metrics have no meaning in Daymark. They are omitted, because a value of zero would be misleading.
//! `docs/reference/compatibility.md` lists them.

pub mod admission;
pub mod applied;
pub mod exposition;
pub mod histogram;
pub mod memory;
pub mod net;
pub mod process;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use admission::Admission;
pub use applied::{AppliedCounters, FailureCounters, PromotionCounters};
use exposition::Exposition;
pub use histogram::{HistogramSample, MemberDurations};
pub use net::{CODE_NAMES, NetCounters};

/// A counter. Only one thread at a time may increment it, but any thread may read it.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `count`. Calls must not overlap, because this method uses a separate load and store. These are cheaper than
    /// an atomic addition.
    pub fn add(&self, count: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(count), Ordering::Relaxed);
    }

    /// The count so far.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The names of the checks that `/livez` and `/readyz` can run.
pub const CHECKS: [&str; 4] = ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];

/// The results of one health check.
#[derive(Debug, Default)]
struct Check {
    succeeded: AtomicU64,
    failed: AtomicU64,
    /// Whether the last one succeeded.
    is_good: AtomicBool,
}

/// A callback that writes the metrics of the other parts of the member: Raft, the Raft log, the data and the watchers.
/// The callback runs once for each scrape, on the thread that serves the scrape.
pub type MemberMetrics = Arc<dyn Fn(&Metrics, &mut Exposition) + Send + Sync>;

/// The metrics of one member. All net threads (the threads that serve client connections) share this value, and each
/// increments only its own [`NetCounters`].
pub struct Metrics {
    /// Rejected clients and open connections. The [`MemberMetrics`] have to expose them.
    pub admission: Arc<Admission>,
    /// The source of the typed form of `/metrics`. Only a member has one.
    pub status: Option<Arc<crate::status::Source>>,
    net: Vec<Arc<NetCounters>>,
    member: MemberMetrics,
    /// `livez` and `readyz`, by the order of [`CHECKS`].
    checks: [[Check; CHECKS.len()]; 2],
    start: SystemTime,
}

impl Metrics {
    /// Creates the metrics of a member with `net_threads` net threads. With `is_extensive` (`--metrics=extensive`),
    /// each gRPC method also gets a histogram of its call durations.
    pub fn new(net_threads: usize, is_extensive: bool, member: MemberMetrics) -> Arc<Self> {
        Self::of_member(net_threads, is_extensive, member, Arc::default(), None)
    }

    /// As [`Metrics::new`], for a server that has a status and also rejects clients outside the network layer.
    pub fn of_member(
        net_threads: usize,
        is_extensive: bool,
        member: MemberMetrics,
        admission: Arc<Admission>,
        status: Option<Arc<crate::status::Source>>,
    ) -> Arc<Self> {
        let net = (0..net_threads).map(|_| NetCounters::new(is_extensive)).collect();
        Arc::new(Self { admission, status, net, member, checks: Default::default(), start: SystemTime::now() })
    }

    /// Returns the counters of the net thread with this number, counted from 0.
    pub fn net(&self, thread: usize) -> &Arc<NetCounters> {
        &self.net[thread]
    }

    /// Calls `count` with the counters of each net thread, and returns the sum.
    pub fn total(&self, count: fn(&NetCounters) -> u64) -> u64 {
        self.net.iter().map(|net| count(net)).sum()
    }

    /// The durations of all calls for keys that have begun.
    pub fn key_calls(&self) -> HistogramSample {
        HistogramSample::sum(self.net.iter().flat_map(|net| net.key_calls()))
    }

    /// Counts the result of the health check `name`: for `/readyz` if `is_readyz` is set, otherwise for `/livez`.
    pub fn check(&self, is_readyz: bool, name: &str, succeeded: bool) {
        let Some(index) = CHECKS.iter().position(|check| *check == name) else { return };
        let check = &self.checks[usize::from(is_readyz)][index];
        if succeeded { &check.succeeded } else { &check.failed }.fetch_add(1, Ordering::Relaxed);
        check.is_good.store(succeeded, Ordering::Relaxed);
    }

    /// Returns the current values of all metrics in Prometheus' text format: the body of `/metrics`.
    pub fn text(&self) -> String {
        self.expose(Exposition::default())
    }

    /// The same for a listener of `--listen-metrics-urls`, see [`Exposition::private`].
    pub fn private_text(&self) -> String {
        self.expose(Exposition::private())
    }

    fn expose(&self, mut out: Exposition) -> String {
        (self.member)(self, &mut out);
        net::expose(&self.net, &mut out);
        self.health_checks(&mut out);
        process::expose(self.start, &mut out);
        out.finish()
    }

    /// Writes only the checks that have run.
    fn health_checks(&self, out: &mut Exposition) {
        let all = || {
            let kinds = ["livez", "readyz"].into_iter().zip(&self.checks);
            kinds.flat_map(|(kind, checks)| CHECKS.iter().zip(checks).map(move |(name, check)| (kind, name, check)))
        };
        let count = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let mut last = out.gauges("etcd_server_healthcheck", "last result of each health check: 1 is good");
        for (kind, name, check) in all().filter(|(.., check)| count(&check.succeeded) + count(&check.failed) > 0) {
            last.row(&[("name", name), ("type", &kind)], u8::from(check.is_good.load(Ordering::Relaxed)));
        }
        let mut totals = out.counters("etcd_server_healthchecks_total", "health checks by result");
        for (kind, name, check) in all() {
            for (status, count) in [("error", count(&check.failed)), ("success", count(&check.succeeded))] {
                if count > 0 {
                    totals.row(&[("name", name), ("status", &status), ("type", &kind)], count);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::rpc::{Rpc, RpcKind};

    fn metrics(is_extensive: bool) -> Arc<Metrics> {
        Metrics::new(2, is_extensive, Arc::new(|metrics, out| AppliedCounters::default().expose(metrics, out)))
    }

    fn assert_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "{line} is missing:\n{text}");
        }
    }

    #[test]
    fn threads_are_summed_and_combinations_start_at_zero() {
        let metrics = metrics(false);
        for thread in 0..2 {
            metrics.net(thread).rpc(Rpc::Put).started.add(2);
            metrics.net(thread).rpc(Rpc::Put).handled[8].add(1);
            metrics.net(thread).rpc(Rpc::Range).handled[0].add(1);
            metrics.net(thread).rpc(Rpc::RangeStream).sent.add(10);
            metrics.net(thread).read_only_txn(1);
            metrics.net(thread).read_only_txn(100);
            metrics.net(thread).client_request(RpcKind::Unary, Some("3.7"));
            metrics.net(thread).client_request(RpcKind::BidiStream, Some("../../etc"));
        }
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        assert_lines(
            &metrics.text(),
            &[
                &format!("grpc_server_started_total{{{put}}} 4"),
                &format!("grpc_server_handled_total{{grpc_code=\"ResourceExhausted\",{put}}} 2"),
                &format!("grpc_server_handled_total{{grpc_code=\"OK\",{put}}} 0"),
                "etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"unary\"} 2",
                "etcd_server_client_requests_total{client_api_version=\"unknown\",type=\"stream\"} 2",
                "etcd_mvcc_range_total 224",
                "etcd_mvcc_txn_total 2",
            ],
        );
    }

    #[test]
    fn requests_are_timed_by_kind_and_calls_only_if_extensive() {
        let metrics = metrics(false);
        let took = Duration::from_micros(1500);
        metrics.net(0).request(Rpc::Txn, true, true, took);
        metrics.net(1).request(Rpc::Txn, false, false, took);
        metrics.net(1).request(Rpc::Range, false, true, took);
        metrics.net(1).request(Rpc::MemberList, false, true, took);
        metrics.net(0).call(Rpc::Put, took);
        metrics.check(true, "non_learner", false);
        let text = metrics.text();
        assert_lines(
            &text,
            &[
                "etcd_server_request_duration_seconds_bucket{success=\"true\",type=\"ReadonlyTxn\",le=\"0.002\"} 1",
                "etcd_server_request_duration_seconds_count{success=\"false\",type=\"Txn\"} 1",
                "etcd_server_range_duration_seconds_bucket{success=\"true\",le=\"0.0016\"} 1",
                "etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"} 0",
                "etcd_server_healthchecks_total{name=\"non_learner\",status=\"error\",type=\"readyz\"} 1",
            ],
        );
        assert!(!text.contains("MemberList\"} 1") && !text.contains("grpc_server_handling_seconds"));
        let extensive = self::metrics(true);
        extensive.net(0).call(Rpc::Put, took);
        let put = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
        let bucket = format!("grpc_server_handling_seconds_bucket{{{put},le=\"0.005\"}} 1");
        assert_lines(&extensive.text(), &[&bucket]);
    }
}
