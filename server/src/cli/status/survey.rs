//! Asks all members of a cluster, beginning with some endpoints. It judges nothing.

use daymark_api::etcdserverpb as pb;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::probe::{Failure, Report};
use crate::cli::connection::{self, Connection};

/// A cluster at one moment.
pub struct Survey {
    pub cluster_id: Option<u64>,
    /// Ordered by name.
    pub members: Vec<Member>,
    /// Given endpoints that lead to none of these members: they do not answer, or belong to another cluster.
    pub strays: Vec<Report>,
}

/// A member, and what it has said.
pub struct Member {
    pub listed: pb::Member,
    /// Whether it has ever served in this cluster.
    pub has_served: bool,
    /// `None` if its address is unknown.
    pub report: Option<Report>,
}

impl Member {
    pub fn name(&self) -> String {
        connection::name(&self.listed)
    }

    /// Its report, if it has answered in any way.
    pub fn answer(&self) -> Option<&Report> {
        self.report.as_ref().filter(|report| report.id().is_some())
    }
}

impl Survey {
    pub async fn take(connection: &Connection, endpoints: &[String]) -> Self {
        let mut reports = join_all(endpoints.iter().map(|endpoint| Report::of(connection, endpoint))).await;
        // If the endpoints disagree, a cluster that works counts.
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

    /// The members that have answered.
    pub fn answers(&self) -> impl Iterator<Item = (&Member, &Report)> {
        self.members.iter().filter_map(|member| Some((member, member.answer()?)))
    }

    /// A deposed leader may not know it yet, so the newest term counts.
    pub fn leader(&self) -> Option<(&Member, &Report)> {
        let leaders = self.answers().filter(|(_, report)| report.is_leader());
        leaders.max_by_key(|(_, report)| report.status.as_ref().map(|status| status.raft_term))
    }

    pub fn has_leader(&self) -> bool {
        self.answers().any(|(_, report)| report.has_leader())
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.listed.is_learner)
    }

    /// The number of voters that a cluster needs.
    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The log entries that the leader has applied and this member has not.
    pub fn lag(&self, report: &Report) -> Option<u64> {
        Some(self.leader()?.1.applied_index()?.saturating_sub(report.applied_index()?))
    }

    /// Whether a member answers, or another member has a connection to it.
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
