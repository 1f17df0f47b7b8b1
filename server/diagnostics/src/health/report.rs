//! [`Report`]: what one member has said about itself, or why it has not answered. The member may be one of etcd.
//!
//! The methods of the report take their value from the answer to etcd's `Status` if there is one, and from the member's
//! facts otherwise. They return `None` if neither has the value. The rules read all other facts by field.

use std::time::Duration;

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::Peer;
use daymark_api::etcdserverpb as pb;
use daymark_tls::Time;

use super::status_errors::StatusError;

/// Everything that one endpoint has answered. Any part may be missing.
#[derive(Default)]
pub struct Report {
    pub endpoint: String,
    /// Whether the endpoint has accepted a connection.
    pub is_listening: bool,
    /// What the member tells without a login. Its `member_id` is 0 if that could not be read.
    pub facts: MemberStatus,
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
    /// The endpoint's certificate has expired. Its facts were read without verifying the certificate.
    ExpiredCertificate,
    /// The TLS settings of the command and of the endpoint do not match.
    Tls(String),
    /// The member has refused the call. Usually authentication is enabled, and the login is missing or has failed.
    Login(String),
}

impl Report {
    /// The id of the member at this endpoint. `None` if neither the status nor the facts could be read.
    pub fn id(&self) -> Option<u64> {
        self.header().map(|header| header.member_id).or(Some(self.facts.member_id).filter(|id| *id != 0))
    }

    /// The id of the member's cluster. For an etcd member, only the status has this id.
    pub fn cluster_id(&self) -> Option<u64> {
        self.header().map(|header| header.cluster_id).or(Some(self.facts.cluster_id).filter(|id| *id != 0))
    }

    fn header(&self) -> Option<&pb::ResponseHeader> {
        self.status.as_ref()?.header.as_ref()
    }

    /// The members of the cluster as this member knows them. The boolean says whether the listed member has ever served
    /// clients. If `MemberList` has not succeeded, the list comes from the facts. The list then lacks the peer URLs,
    /// and for etcd it has only the ids.
    pub fn members(&self) -> Vec<(pb::Member, bool)> {
        if !self.listed.is_empty() {
            return self.listed.iter().map(|member| (member.clone(), !member.client_ur_ls.is_empty())).collect();
        }
        // An unverified server must not choose where the password goes.
        let is_trusted = self.failure != Some(Failure::ExpiredCertificate);
        let known = self.facts.members.iter().map(|it| {
            let client_ur_ls = if is_trusted { it.client_urls.clone() } else { Vec::new() };
            let name = it.name.clone();
            let member = pb::Member { id: it.id, name, is_learner: it.is_learner, client_ur_ls, ..Default::default() };
            (member, it.has_served)
        });
        let mut members: Vec<_> = known.collect();
        if let Some(id) = self.id().filter(|id| members.iter().all(|(member, _)| member.id != *id)) {
            members.push((pb::Member { id, ..Default::default() }, true));
        }
        members
    }

    /// Whether the member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.status.as_ref().map_or(self.facts.has_leader, |status| status.leader != 0)
    }

    /// Whether the member considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.status.as_ref().map_or(self.facts.is_leader, |status| Some(status.leader) == self.id())
    }

    /// The member's current revision.
    pub fn revision(&self) -> Option<u64> {
        self.header().map(|header| header.revision as u64).or(self.facts.revision)
    }

    /// The index of the last log entry that the member knows to be committed.
    pub fn committed_index(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.raft_index).or(self.facts.committed_index)
    }

    /// The index of the last log entry that the member has applied.
    pub fn applied_index(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.raft_applied_index).or(self.facts.applied_index)
    }

    /// The size of the member's database.
    pub fn size_bytes(&self) -> Option<u64> {
        self.status.as_ref().map(|status| status.db_size as u64).or(self.facts.data_bytes)
    }

    /// The member's `--quota-backend-bytes`; `None` if there is no quota or it is unknown. The facts are preferred,
    /// because etcd's status has the quota only from version 3.6 on, and only if the quota is not the default.
    pub fn quota_bytes(&self) -> Option<u64> {
        let quota = self.facts.quota_bytes.or(self.status.as_ref().map(|status| status.db_size_quota));
        quota.filter(|bytes| *bytes > 0).map(|bytes| bytes as u64)
    }

    /// Whether the member refuses writes for lack of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.facts.is_disk_full || self.errors().any(|error| error == StatusError::Disk)
    }

    /// Whether the disk of the log does not finish a write or a sync.
    pub fn does_log_hang(&self) -> bool {
        self.facts.log_stalled_seconds >= LOG_STALL_SECS_MAX
    }

    /// Whether the caller's calls are answered, outside the tenants or in its own.
    pub fn takes_calls(&self) -> bool {
        self.status.is_some() || self.in_tenant.is_some()
    }

    /// The program and its version, such as `etcd 3.5.21`. If the program is unknown, this returns only the version of
    /// the API.
    pub fn version(&self) -> Option<String> {
        if !self.facts.version.is_empty() {
            return Some(format!("Daymark {}", self.facts.version));
        }
        let version = self.status.as_ref().map_or(&self.facts.api_version, |status| &status.version);
        (!version.is_empty()).then(|| format!("{} {version}", if self.is_etcd() { "etcd" } else { "API" }))
    }

    /// Whether the facts are those of etcd, which has no version of Daymark.
    pub fn is_etcd(&self) -> bool {
        self.facts.member_id != 0 && self.facts.version.is_empty()
    }

    /// Whether this member has a connection to the member `id`. `None` if it does not say.
    pub fn is_connected_to(&self, id: u64) -> Option<bool> {
        self.peer(id).map(|peer| peer.is_connected)
    }

    /// What this member says about its connections to the member `id`.
    pub fn peer(&self, id: u64) -> Option<&Peer> {
        self.facts.peers.iter().find(|peer| peer.id == id)
    }

    /// The errors in the member's status.
    pub fn errors(&self) -> impl Iterator<Item = StatusError<'_>> {
        self.status.iter().flat_map(|status| &status.errors).map(|text| StatusError::decode(text))
    }

    /// The active alarms of the cluster, each with the id of its member and a name such as `NOSPACE`.
    pub fn alarms(&self) -> impl Iterator<Item = (u64, &str)> {
        let of_status = self.errors().filter_map(|error| match error {
            StatusError::Alarm { member_id, name } => Some((member_id, name)),
            _ => None,
        });
        let of_facts = self.facts.alarms.iter().filter(|_| self.status.is_none());
        of_status.chain(of_facts.map(|alarm| (alarm.member_id, alarm.alarm().as_str_name())))
    }

    /// Whether the data has reached its quota.
    pub fn has_no_space_alarm(&self) -> bool {
        self.alarms().any(|(_, name)| name == "NOSPACE")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_and_facts_show_the_same_alarms() {
        let status = pb::StatusResponse { errors: vec!["memberID:10 alarm:NOSPACE".into()], ..Default::default() };
        let alarms = vec![pb::AlarmMember { member_id: 10, alarm: pb::AlarmType::Nospace.into() }];
        let facts = MemberStatus { alarms, ..Default::default() };
        for report in [Report { status: Some(status), ..Report::default() }, Report { facts, ..Report::default() }] {
            assert_eq!(Vec::from_iter(report.alarms()), [(10, "NOSPACE")]);
        }
    }
}
