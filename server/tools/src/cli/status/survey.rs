//! Collects the state of all members of a cluster for `daymark status` and `daymark restart`.
//!
//! [`Survey::take`] queries the given endpoints, learns the member list from their answers, and then queries the
//! remaining members at their client URLs. Each query yields a `Report`, which holds the endpoint's gRPC status and
//! metrics as far as they could be read, and any failure. The callers decide what the reports mean.

use daymark_api::etcdserverpb as pb;
use daymark_state::published::members::name;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::probe::{Failure, Report};
use crate::cli::connection::Connection;

/// The members of a cluster and their answers at one moment.
pub struct Survey {
    /// The id of the cluster. `None` if no endpoint has reported it.
    pub cluster_id: Option<u64>,
    /// All members of the cluster, ordered by name. Empty if no endpoint has answered.
    pub members: Vec<Member>,
    /// The reports of those endpoints that were passed to `take` but match none of `members`. Such an endpoint has not
    /// answered, or belongs to another cluster.
    pub strays: Vec<Report>,
}

/// One member of the cluster, and the result of querying it.
pub struct Member {
    /// The member's entry in the member list.
    pub listed: pb::Member,
    /// Whether the member has ever served clients in this cluster.
    pub has_served: bool,
    /// The result of the query, which may be a failure. `None` if the member's client URL is unknown.
    pub report: Option<Report>,
}

impl Member {
    /// The member's name, or its id in hexadecimal if it has no name yet.
    pub fn name(&self) -> String {
        name(&self.listed)
    }

    /// The member's report, or `None` if the member has not answered. A gRPC status counts as an answer, and so do
    /// metrics alone.
    pub fn answer(&self) -> Option<&Report> {
        self.report.as_ref().filter(|report| report.id().is_some())
    }
}

impl Survey {
    /// Queries `endpoints`, and then all other members of their cluster. Failures are recorded in the reports.
    pub async fn take(connection: &Connection, endpoints: &[String]) -> Self {
        let mut reports = join_all(endpoints.iter().map(|endpoint| Report::of(connection, endpoint))).await;
        // If the endpoints disagree about the members, prefer one that has a leader.
        let weight = |report: &&Report| {
            (report.has_leader(), report.members().len(), !report.listed.is_empty(), report.applied_index())
        };
        let best = reports.iter().filter(|report| report.id().is_some()).max_by_key(weight);
        let (cluster_id, listed) = (best.and_then(Report::cluster_id), best.map(Report::members).unwrap_or_default());
        let is_ours = |report: &Report| report.cluster_id().zip(cluster_id).is_none_or(|(one, other)| one == other);
        let mut members = Vec::new();
        for (listed, has_served) in listed {
            let answered = reports.iter().position(|report| report.id() == Some(listed.id) && is_ours(report));
            let is_its =
                |report: &Report| listed.client_ur_ls.iter().any(|url| address(url) == address(&report.endpoint));
            let failed = || reports.iter().position(|report| report.id().is_none() && is_its(report));
            let report = answered.or_else(failed).map(|at| reports.remove(at));
            members.push(Member { listed, has_served, report });
        }
        let unasked = members.iter_mut().filter(|member| member.report.is_none());
        join_all(unasked.map(async |member| member.report = ask(connection, &member.listed, cluster_id).await)).await;
        members.sort_by_key(Member::name);
        // Two endpoints may lead to one member.
        reports.retain(|report| !is_ours(report) || members.iter().all(|member| Some(member.listed.id) != report.id()));
        Self { cluster_id, members, strays: reports }
    }

    /// The members that have answered, each with its report.
    pub fn answers(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.members.iter().filter_map(|member| Some((member, member.answer()?)))
    }

    /// The leader, if it has answered. A deposed leader may still believe that it leads. So if several members claim to
    /// lead, this returns the one with the highest term.
    pub fn leader(&self) -> Option<(&Member, &Report)> {
        let leaders = self.answers().filter(|(_, report)| report.is_leader());
        leaders.max_by_key(|(_, report)| report.status.as_ref().map(|status| status.raft_term))
    }

    /// Whether any member that has answered knows a leader. The leader itself need not have answered.
    pub fn has_leader(&self) -> bool {
        self.answers().any(|(_, report)| report.has_leader())
    }

    /// All members that are not learners, whether they have answered or not.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.listed.is_learner)
    }

    /// The number of voters that form a majority.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The number of log entries by which the applied index in `report` is behind the leader's applied index. `None` if
    /// either index is unknown.
    pub fn lag(&self, report: &Report) -> Option<u64> {
        Some(self.leader()?.1.applied_index()?.saturating_sub(report.applied_index()?))
    }

    /// Whether `member` seems to be running: it has answered, or another member has a connection to it. Connections do
    /// not count if the query of `member` has timed out.
    pub fn runs(&self, member: &Member) -> bool {
        let is_connected = || self.answers().any(|(_, report)| report.is_connected_to(member.listed.id) == Some(true));
        match member.report.as_ref() {
            Some(report) if report.id().is_some() => true,
            // The connections of a frozen process stay open for a while.
            Some(Report { failure: Some(Failure::Silent), .. }) => false,
            _ => is_connected(),
        }
    }
}

/// Asks a member at all of its client URLs, and returns the first answer.
async fn ask(connection: &Connection, member: &pb::Member, cluster_id: Option<u64>) -> Option<Report> {
    let mut asked: FuturesUnordered<_> = member.client_ur_ls.iter().map(|url| Report::of(connection, url)).collect();
    let mut failed = None;
    while let Some(report) = asked.next().await {
        let is_of_other_cluster = report.cluster_id().zip(cluster_id).is_some_and(|(one, other)| one != other);
        failed = Some(match report.id() {
            Some(id) if id == member.id && !is_of_other_cluster => return Some(report),
            Some(_) => {
                let failure = Failure::Down("another member answers there; see its --advertise-client-urls".into());
                Report { endpoint: report.endpoint, failure: Some(failure), ..Report::default() }
            }
            None => report,
        });
    }
    failed
}

/// An endpoint without its scheme.
fn address(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, address)| address).trim_end_matches('/')
}
