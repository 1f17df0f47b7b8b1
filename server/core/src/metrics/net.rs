//! Metrics of client traffic: connections, gRPC calls and the durations of requests. The net threads (the threads that
//! serve client connections) do the counting. A `Counter` allows only one writer, so each net thread has its own
//! [`NetCounters`]. The threads therefore do not compete for cache lines. For a request to `/metrics`, `expose` adds up
//! the counters of all threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Counter;
use super::exposition::{Exposition, Labels};
use super::histogram::{self, Histogram, HistogramSample};
use crate::rpc::{Rpc, RpcKind};

/// The names of the gRPC status codes as the label `grpc_code` spells them, indexed by the number of the code.
pub const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The counters of one gRPC method on one thread.
#[derive(Debug, Default)]
pub struct RpcCounters {
    /// Calls that have begun.
    pub started: Counter,
    /// Messages received from clients.
    pub received: Counter,
    /// Messages sent to clients.
    pub sent: Counter,
    /// Calls that have ended, indexed by the number of their gRPC code.
    pub handled: [Counter; CODE_NAMES.len()],
}

/// The number of values of the label for the client API version: `3.0` to `3.9`, and `unknown` for all others. The
/// values are fixed, so that clients cannot create new time series.
const API_VERSIONS: usize = 11;

/// Methods whose requests are timed, with etcd's names for them.
const REQUESTS: &[(Rpc, &str)] = &[
    (Rpc::Range, "Range"),
    (Rpc::Put, "Put"),
    (Rpc::DeleteRange, "DeleteRange"),
    (Rpc::Txn, "Txn"),
    (Rpc::Compact, "Compaction"),
    (Rpc::LeaseGrant, "LeaseGrant"),
    (Rpc::LeaseRevoke, "LeaseRevoke"),
    (Rpc::Alarm, "Alarm"),
    (Rpc::Authenticate, "Authenticate"),
    (Rpc::AuthEnable, "AuthEnable"),
    (Rpc::AuthDisable, "AuthDisable"),
    (Rpc::AuthStatus, "AuthStatus"),
    (Rpc::UserAdd, "AuthUserAdd"),
    (Rpc::UserDelete, "AuthUserDelete"),
    (Rpc::UserGet, "AuthUserGet"),
    (Rpc::UserChangePassword, "AuthUserChangePassword"),
    (Rpc::UserGrantRole, "AuthUserGrantRole"),
    (Rpc::UserRevokeRole, "AuthUserRevokeRole"),
    (Rpc::UserList, "AuthUserList"),
    (Rpc::RoleList, "AuthRoleList"),
    (Rpc::RoleAdd, "AuthRoleAdd"),
    (Rpc::RoleDelete, "AuthRoleDelete"),
    (Rpc::RoleGet, "AuthRoleGet"),
    (Rpc::RoleGrantPermission, "AuthRoleGrantPermission"),
    (Rpc::RoleRevokePermission, "AuthRoleRevokePermission"),
];
/// The name of transactions that only read. Their histograms follow those of [`REQUESTS`].
const READ_ONLY_TXN: &str = "ReadonlyTxn";

/// The counters of one net thread.
#[derive(Debug)]
pub struct NetCounters {
    rpcs: Vec<RpcCounters>,
    /// By unary or stream, and by client API version.
    client_requests: [[Counter; API_VERSIONS]; 2],
    /// The total size of the gRPC messages received from clients.
    pub received_bytes: Counter,
    /// The total size of the gRPC messages sent to clients.
    pub sent_bytes: Counter,
    /// Requests to `/health` that found the member healthy.
    pub health_success: Counter,
    /// Requests to `/health` that found the member unhealthy.
    pub health_failures: Counter,
    /// Requests by kind of [`REQUESTS`]: failed, succeeded.
    requests: Vec<[Histogram; 2]>,
    /// Range requests: failed, succeeded.
    ranges: [Histogram; 2],
    /// Ranges in transactions that only read, and such transactions with more than one range.
    txn_ranges: Counter,
    txns: Counter,
    /// The duration of calls by method, with `--metrics=extensive`.
    handling: Option<Vec<Histogram>>,
    /// Reads that took longer than `--warning-apply-duration`.
    pub slow_reads: Counter,
    /// Requests to `/metrics`.
    pub scrapes: Counter,
    /// The number of open connections of this net thread. A [`Counter`] allows only one writer, but both the net thread
    /// and the thread that accepts connections change this number.
    pub connections: AtomicU64,
    /// Successful TLS handshakes with clients.
    pub handshakes: Counter,
    /// Failed TLS handshakes with clients.
    pub handshake_failures: Counter,
}

impl NetCounters {
    /// Creates counters that are all zero. With `is_extensive` (`--metrics=extensive`), each gRPC method also gets a
    /// histogram of its call durations.
    pub(super) fn new(is_extensive: bool) -> Arc<Self> {
        let pair = |bounds| [Histogram::new(bounds), Histogram::new(bounds)];
        let calls = || Rpc::ALL.iter().map(|_| Histogram::new(&histogram::USUAL)).collect();
        Arc::new(Self {
            rpcs: Rpc::ALL.iter().map(|_| RpcCounters::default()).collect(),
            client_requests: Default::default(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
            health_success: Counter::default(),
            health_failures: Counter::default(),
            requests: (0..=REQUESTS.len()).map(|_| pair(&histogram::MILLIS)).collect(),
            ranges: pair(&histogram::TENTHS),
            txn_ranges: Counter::default(),
            txns: Counter::default(),
            handling: is_extensive.then(calls),
            slow_reads: Counter::default(),
            scrapes: Counter::default(),
            connections: AtomicU64::new(0),
            handshakes: Counter::default(),
            handshake_failures: Counter::default(),
        })
    }

    /// The counters of one method.
    pub fn rpc(&self, rpc: Rpc) -> &RpcCounters {
        &self.rpcs[rpc as usize]
    }

    /// Records the duration of a unary call in `etcd_server_request_duration_seconds`. A Range is also recorded in
    /// `etcd_server_range_duration_seconds`. If `is_read_only_txn` is set, the call is labelled `ReadonlyTxn` instead
    /// of `Txn`. Does nothing if `rpc` is not listed in `REQUESTS`.
    pub fn request(&self, rpc: Rpc, is_read_only_txn: bool, succeeded: bool, took: Duration) {
        let Some(kind) = REQUESTS.iter().position(|(timed, _)| *timed == rpc) else { return };
        let kind = if is_read_only_txn { REQUESTS.len() } else { kind };
        self.requests[kind][usize::from(succeeded)].observe_duration(took);
        if rpc == Rpc::Range {
            self.ranges[usize::from(succeeded)].observe_duration(took);
        }
    }

    /// The histograms of `Range`, `Put`, `DeleteRange` and `Txn`.
    pub(super) fn key_calls(&self) -> impl Iterator<Item = &Histogram> {
        self.requests[..4].iter().chain(self.requests.last()).flatten()
    }

    /// Counts a read-only transaction that has `ranges` range operations. Transactions that write are not counted here,
    /// but by the thread that applies them.
    pub fn read_only_txn(&self, ranges: usize) {
        self.txn_ranges.add(ranges as u64);
        self.txns.add(u64::from(ranges > 1));
    }

    /// Whether [`Self::call`] records durations. This is true only with `--metrics=extensive`.
    pub fn times_calls(&self) -> bool {
        self.handling.is_some()
    }

    /// Records the duration of a unary or streaming call in `grpc_server_handling_seconds`.
    pub fn call(&self, rpc: Rpc, took: Duration) {
        if let Some(handling) = &self.handling {
            handling[rpc as usize].observe_duration(took);
        }
    }

    /// Counts a call in `etcd_server_client_requests_total`, by its kind (unary or streaming) and by `version`.
    /// `version` is the value of `client-api-version` in the call's metadata. A missing version counts as `unknown`.
    pub fn client_request(&self, kind: RpcKind, version: Option<&str>) {
        let known = version.and_then(|version| match version.as_bytes() {
            [b'3', b'.', minor @ b'0'..=b'9'] => Some(usize::from(minor - b'0')),
            _ => None,
        });
        self.client_requests[usize::from(kind != RpcKind::Unary)][known.unwrap_or(API_VERSIONS - 1)].add(1);
    }

    /// The number of range reads that this thread has served, including those in read-only transactions. As in etcd,
    /// each message of a `RangeStream` counts as one.
    pub fn ranges(&self) -> u64 {
        self.rpc(Rpc::Range).handled[0].value() + self.rpc(Rpc::RangeStream).sent.value() + self.txn_ranges.value()
    }

    /// The number of read-only transactions that had more than one range.
    pub fn txns(&self) -> u64 {
        self.txns.value()
    }
}

/// Adds up the counters of all net threads and writes the metrics to `out`.
pub(super) fn expose(threads: &[Arc<NetCounters>], out: &mut Exposition) {
    let total = |count: fn(&NetCounters) -> &Counter| threads.iter().map(|net| count(net).value()).sum::<u64>();
    out.counter("etcd_server_health_success", "successful health checks", total(|net| &net.health_success));
    out.counter("etcd_server_health_failures", "failed health checks", total(|net| &net.health_failures));
    let bytes = total(|net| &net.received_bytes);
    out.counter("etcd_network_client_grpc_received_bytes_total", "bytes received from gRPC clients", bytes);
    let bytes = total(|net| &net.sent_bytes);
    out.counter("etcd_network_client_grpc_sent_bytes_total", "bytes sent to gRPC clients", bytes);
    let connections = threads.iter().map(|net| net.connections.load(Ordering::Relaxed)).sum::<u64>();
    out.gauge("daymark_net_connections", "open client connections", connections);
    out.counter("daymark_tls_handshakes_total", "TLS handshakes with clients", total(|net| &net.handshakes));
    let failures = total(|net| &net.handshake_failures);
    out.counter("daymark_tls_handshake_failures_total", "failed TLS handshakes with clients", failures);
    let mut scrapes = out.counters("promhttp_metric_handler_requests_total", "scrapes by HTTP status code");
    for (code, count) in [(200, total(|net| &net.scrapes)), (500, 0), (503, 0)] {
        scrapes.row(&[("code", &code)], count);
    }
    out.gauge("promhttp_metric_handler_requests_in_flight", "scrapes under way, including this one", 1);
    requests(threads, out);
    calls(threads, out);
}

fn requests(threads: &[Arc<NetCounters>], out: &mut Exposition) {
    let mut requests = out.histograms("etcd_server_request_duration_seconds", "duration of requests");
    for (kind, name) in REQUESTS.iter().map(|(_, name)| *name).chain([READ_ONLY_TXN]).enumerate() {
        for succeeded in [false, true] {
            let sample = HistogramSample::sum(threads.iter().map(|net| &net.requests[kind][usize::from(succeeded)]));
            if sample.count > 0 {
                requests.histogram(&[("success", &succeeded), ("type", &name)], &sample);
            }
        }
    }
    let mut ranges = out.histograms("etcd_server_range_duration_seconds", "duration of range requests");
    for succeeded in [false, true] {
        let sample = HistogramSample::sum(threads.iter().map(|net| &net.ranges[usize::from(succeeded)]));
        if sample.count > 0 {
            ranges.histogram(&[("success", &succeeded)], &sample);
        }
    }
    let mut versions = out.counters("etcd_server_client_requests_total", "requests by client API version");
    for (kind, name) in ["unary", "stream"].into_iter().enumerate() {
        for version in 0..API_VERSIONS {
            let count: u64 = threads.iter().map(|net| net.client_requests[kind][version].value()).sum();
            let version = if version + 1 == API_VERSIONS { "unknown".into() } else { format!("3.{version}") };
            if count > 0 {
                versions.row(&[("client_api_version", &version), ("type", &name)], count);
            }
        }
    }
}

/// The metrics of go-grpc-prometheus, which etcd serves. All methods and codes appear from the start.
fn calls(threads: &[Arc<NetCounters>], out: &mut Exposition) {
    let total = |rpc: Rpc, count: &dyn Fn(&RpcCounters) -> &Counter| -> u64 {
        threads.iter().map(|net| count(net.rpc(rpc)).value()).sum()
    };
    let all = || Rpc::ALL.iter().map(|rpc| (*rpc, rpc.method(), rpc.service(), rpc.kind().label()));
    type Count = fn(&RpcCounters) -> &Counter;
    let plain: [(&str, &str, Count); 3] = [
        ("grpc_server_started_total", "started calls", |rpc| &rpc.started),
        ("grpc_server_msg_received_total", "messages received", |rpc| &rpc.received),
        ("grpc_server_msg_sent_total", "messages sent", |rpc| &rpc.sent),
    ];
    for (name, help, count) in plain {
        let mut rows = out.counters(name, help);
        for (rpc, method, service, kind) in all() {
            let labels: Labels<'_> = &[("grpc_method", &method), ("grpc_service", &service), ("grpc_type", &kind)];
            rows.row(labels, total(rpc, &count));
        }
    }
    let mut handled = out.counters("grpc_server_handled_total", "finished calls by code");
    for (rpc, method, service, kind) in all() {
        for (code, name) in CODE_NAMES.iter().enumerate() {
            let count = total(rpc, &|rpc| &rpc.handled[code]);
            let labels: Labels<'_> =
                &[("grpc_code", name), ("grpc_method", &method), ("grpc_service", &service), ("grpc_type", &kind)];
            handled.row(labels, count);
        }
    }
    let mut durations = out.histograms("grpc_server_handling_seconds", "duration of calls");
    for (rpc, method, service, kind) in all() {
        let timed = threads.iter().filter_map(|net| net.handling.as_ref()?.get(rpc as usize));
        let sample = HistogramSample::sum(timed);
        if !sample.cumulative.is_empty() {
            let labels: Labels<'_> = &[("grpc_method", &method), ("grpc_service", &service), ("grpc_type", &kind)];
            durations.histogram(labels, &sample);
        }
    }
}
