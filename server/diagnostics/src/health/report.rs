//! [`Report`]: what one member has said about itself, or why it has not answered. The member may be one of etcd.
//!
//! Most methods of the report take their value from the answer to `Status` if there is one, and from the metrics
//! otherwise. They return `None` if neither source has the value.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_tls::Time;

use super::metrics::Metrics;
use super::status_errors::StatusError;

/// Everything that one endpoint has answered. Any part may be missing.
#[derive(Default)]
pub struct Report {
    pub endpoint: String,
    /// Whether the endpoint has accepted a connection.
    pub is_listening: bool,
    /// The `/metrics` page. Empty if it could not be read.
    pub metrics: Metrics,
    /// The answer to the `Status` call, if the call has succeeded.
    pub status: Option<pb::StatusResponse>,
    /// The answer to the `MemberList` call. Empty if the call has failed.
    pub listed: Vec<pb::Member>,
    /// When the endpoint's TLS certificate expires. `None` without TLS.
    pub certificate_expiry: Option<Time>,
    /// The answer to `Status` within the caller's tenant. A user of a tenant gets no other.
    pub in_tenant: Option<pb::StatusResponse>,
    /// Why neither of the two is there. `None` if one is.
    pub failure: Option<Failure>,
    /// Whether that failure is because the caller's tenant is suspended.
    pub is_tenant_suspended: bool,
    /// What has become of a commit and a read through this member, if they were tried.
    pub trial: Option<Trial>,
}

/// How long a commit and a linearizable read have taken, or why they have failed.
#[derive(Clone, Debug)]
pub struct Trial {
    pub commit: Result<Duration, String>,
    pub read: Result<Duration, String>,
}

/// A log in which entries have waited for this long hangs.
pub const LOG_STALL_SECS_MAX: f64 = 2.0;
/// A member that does not tell whether its log is full has a full one with less free space than this.
const LOG_FREE_BYTES_MIN: u64 = 1 << 20;

/// Why an endpoint has not returned its status. The strings are details for the operator.
#[derive(Clone, Debug, PartialEq)]
pub enum Failure {
    /// The connection fails: nothing listens at the address, or the network is broken.
    Down(String),
    /// The member through which the console asks has no connection to this one.
    NoPeerConnection(String),
    /// A different member answers at this member's client URL, as when all advertise a local address.
    OtherMember,
    /// The endpoint does not answer in time.
    Silent,
    /// The member runs, but still waits for its cluster and does not serve clients yet.
    Waiting,
    /// The endpoint's certificate has expired. The endpoint's metrics were read without verifying the certificate.
    ExpiredCertificate,
    /// The TLS settings of the command and of the endpoint do not match.
    Tls(String),
    /// The member has refused the call. Usually authentication is enabled, and the login is missing or has failed.
    Login(String),
}

impl Report {
    /// The id of the member at this endpoint. `None` if neither the status nor the metrics could be read.
    pub fn id(&self) -> Option<u64> {
        let of_metrics = || self.metrics.series("etcd_server_id").next()?.id("server_id");
        self.header().map(|header| header.member_id).or_else(of_metrics)
    }

    /// The id of the member's cluster. For an etcd member, only the status has this id, not the metrics.
    pub fn cluster_id(&self) -> Option<u64> {
        let of_metrics = || self.metrics.series("daymark_member_info").next()?.id("cluster_id");
        self.header().map(|header| header.cluster_id).or_else(of_metrics)
    }

    fn header(&self) -> Option<&pb::ResponseHeader> {
        self.status.as_ref()?.header.as_ref()
    }

    /// The members of the cluster as this member knows them. The boolean says whether the listed member has ever served
    /// clients. If `MemberList` has not succeeded, the list comes from the metrics. The list then lacks the peer URLs,
    /// and for etcd it has only the ids.
    pub fn members(&self) -> Vec<(pb::Member, bool)> {
        if !self.listed.is_empty() {
            return self.listed.iter().map(|member| (member.clone(), !member.client_ur_ls.is_empty())).collect();
        }
        let named = self.metrics.series("daymark_cluster_member").filter_map(|series| {
            let (name, is_learner) = (series.label("name").to_owned(), series.label("role") != "voter");
            // An unverified server must not choose where the password goes.
            let is_trusted = self.failure != Some(Failure::ExpiredCertificate);
            let urls = series.label("client_urls").split(',').filter(|url| is_trusted && !url.is_empty());
            let client_ur_ls = urls.map(str::to_owned).collect();
            let member = pb::Member { id: series.id("id")?, name, is_learner, client_ur_ls, ..Default::default() };
            Some((member, series.value > 0.0))
        });
        let mut members: Vec<_> = named.collect();
        let known = self.metrics.series("etcd_network_known_peers").filter(|series| series.value > 0.0);
        for id in known.filter_map(|series| series.id("Remote")).chain(self.id()) {
            if members.iter().all(|(member, _)| member.id != id) {
                members.push((pb::Member { id, ..Default::default() }, true));
            }
        }
        members
    }

    /// Returns `of_status` of the gRPC status if there is one, and otherwise the value of `metric`.
    fn figure(&self, of_status: fn(&pb::StatusResponse) -> u64, metric: &str) -> Option<u64> {
        self.status.as_ref().map(of_status).or_else(|| self.metrics.value(metric).map(|value| value as u64))
    }

    /// Whether the member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.figure(|status| status.leader, "etcd_server_has_leader").is_some_and(|leader| leader != 0)
    }

    /// Whether the member considers itself the leader.
    pub fn is_leader(&self) -> bool {
        match &self.status {
            Some(status) => Some(status.leader) == self.id(),
            None => self.metrics.value("etcd_server_is_leader") == Some(1.0),
        }
    }

    /// The member's current revision.
    pub fn revision(&self) -> Option<u64> {
        let revision = |status: &pb::StatusResponse| status.header.as_ref().map_or(0, |header| header.revision as u64);
        self.figure(revision, "etcd_debugging_mvcc_current_revision")
    }

    /// The index of the last log entry that the member knows to be committed.
    pub fn committed_index(&self) -> Option<u64> {
        self.figure(|status| status.raft_index, "etcd_server_proposals_committed_total")
    }

    /// The index of the last log entry that the member has applied.
    pub fn applied_index(&self) -> Option<u64> {
        self.figure(|status| status.raft_applied_index, "etcd_server_proposals_applied_total")
    }

    /// The size of the member's database.
    pub fn size_bytes(&self) -> Option<u64> {
        self.figure(|status| status.db_size as u64, "etcd_mvcc_db_total_size_in_bytes")
    }

    /// The member's `--quota-backend-bytes`; `None` if there is no quota or it is unknown. The metric is preferred,
    /// because etcd's status has the quota only from version 3.6 on, and only if the quota is not the default.
    pub fn quota_bytes(&self) -> Option<u64> {
        let of_status = || self.status.as_ref().map(|status| status.db_size_quota as f64);
        let quota = self.metrics.value("etcd_server_quota_backend_bytes").or_else(of_status);
        quota.filter(|bytes| *bytes > 0.0).map(|bytes| bytes as u64)
    }

    /// The free space on the volume of the data directory. Only Daymark reports it.
    pub fn free_bytes(&self) -> Option<u64> {
        self.metrics.value("daymark_disk_free_bytes").map(|bytes| bytes as u64)
    }

    /// The free space below which the member refuses writes. Daymark reports it from version 0.3.0 on.
    pub fn reserve_bytes(&self) -> Option<u64> {
        self.metrics.value("daymark_disk_reserve_bytes").map(|bytes| bytes as u64)
    }

    /// Whether the member refuses writes for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.metrics.value("daymark_disk_writes_refused") == Some(1.0)
            || self.errors().any(|error| error == StatusError::Disk)
    }

    /// Whether the disk has no space for more of the log than its present segment takes.
    pub fn is_log_full(&self) -> bool {
        match self.metrics.value("daymark_log_is_full") {
            Some(is_full) => is_full > 0.0,
            None => self.free_bytes().is_some_and(|free| free < LOG_FREE_BYTES_MIN),
        }
    }

    /// For how many seconds entries have waited in the log while none became durable.
    pub fn log_stalled_secs(&self) -> f64 {
        self.metrics.value("daymark_log_stalled_seconds").unwrap_or(0.0)
    }

    /// Whether the disk of the log does not finish a write or a sync.
    pub fn does_log_hang(&self) -> bool {
        self.log_stalled_secs() >= LOG_STALL_SECS_MAX
    }

    /// Whether the member refuses requests because a disk hangs, or has not caught up since.
    pub fn is_blocked_by_disk(&self) -> bool {
        self.metrics.value("daymark_blocked_by_disk") == Some(1.0)
    }

    /// Whether the caller's calls are answered, outside the tenants or in its own.
    pub fn takes_calls(&self) -> bool {
        self.status.is_some() || self.in_tenant.is_some()
    }

    /// For a replica: how many seconds ago it was last known to be current.
    pub fn replica_lag_secs(&self) -> Option<f64> {
        self.metrics.value("daymark_replica_lag_seconds")
    }

    /// The number of watchers on this member that are behind with their events; 0 if the number is unknown.
    pub fn slow_watchers(&self) -> u64 {
        self.metrics.value("etcd_debugging_mvcc_slow_watcher_total").unwrap_or(0.0) as u64
    }

    /// The program and its version, such as `etcd 3.5.21`. If the program is unknown, this returns only the version of
    /// the API.
    pub fn version(&self) -> Option<String> {
        if let Some(version) = self.metrics.label("daymark_member_info", "version") {
            return Some(format!("Daymark {version}"));
        }
        let of_status = self.status.as_ref().map(|status| status.version.as_str());
        let version = of_status.or(self.metrics.label("etcd_server_version", "server_version"))?;
        Some(match self.metrics.value("daymark_log_lines_dropped_total") {
            // The first release does not tell its version.
            Some(_) => "Daymark 0.1".to_owned(),
            None if self.is_etcd() => format!("etcd {version}"),
            None => format!("API {version}"),
        })
    }

    /// Whether the metrics show that the program is etcd.
    pub fn is_etcd(&self) -> bool {
        self.metrics.value("go_info").is_some() && self.metrics.value("daymark_member_info").is_none()
    }

    /// Whether this member has a connection to the member `id`. `None` if its metrics do not say.
    pub fn is_connected_to(&self, id: u64) -> Option<bool> {
        let mut peers = self.metrics.series("etcd_network_active_peers");
        peers.find(|series| series.id("Remote") == Some(id)).map(|series| series.value > 0.0)
    }

    /// The errors in the member's status.
    pub fn errors(&self) -> impl Iterator<Item = StatusError<'_>> {
        self.status.iter().flat_map(|status| &status.errors).map(|text| StatusError::decode(text))
    }

    /// Whether the alarm `name`, such as `NOSPACE`, is active in the cluster. An empty name matches any alarm.
    pub fn has_alarm(&self, name: &str) -> bool {
        match &self.status {
            Some(_) => {
                self.errors().any(|it| matches!(it, StatusError::Alarm { name: own, .. } if ["", own].contains(&name)))
            }
            None => {
                let mut alarms = self.metrics.series("etcd_debugging_server_alarms");
                alarms.any(|series| series.label("alarm_type").starts_with(name) && series.value > 0.0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_metrics_show_the_same_alarms() {
        let found = |report: Report| ["", "NOSPACE", "CORRUPT"].map(|name| report.has_alarm(name));
        let status = pb::StatusResponse { errors: vec!["memberID:10 alarm:NOSPACE".into()], ..Default::default() };
        assert_eq!(found(Report { status: Some(status), ..Report::default() }), [true, true, false]);

        let of_metrics = |value: u32| {
            let page = format!("etcd_debugging_server_alarms{{alarm_type=\"NOSPACE\",server_id=\"a\"}} {value}\n");
            Report { metrics: Metrics::parse(&page), ..Report::default() }
        };
        assert_eq!(found(of_metrics(1)), [true, true, false]);
        assert_eq!(found(of_metrics(0)), [false; 3], "a disarmed alarm");
    }
}
