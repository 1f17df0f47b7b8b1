//! Collects the state of all members of a cluster for `daymark status` and `daymark restart`.
//!
//! [`take`] queries the given endpoints, learns the member list from their answers, and then queries the
//! remaining members at their client URLs. Each query yields a `Report`, which holds the endpoint's gRPC status and
//! facts as far as they could be read, and any failure. The callers decide what the reports mean.

use daymark_api::etcdserverpb as pb;
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_diagnostics::health::survey::{Member, Survey};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::{Connection, probe};

/// Queries `endpoints`, and then all other members of their cluster. Failures are recorded in the reports.
pub async fn take(connection: &Connection, endpoints: &[String]) -> Survey {
    let mut reports = join_all(endpoints.iter().map(|endpoint| probe::report(connection, endpoint))).await;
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
        let is_its = |report: &Report| listed.client_ur_ls.iter().any(|url| address(url) == address(&report.endpoint));
        let failed = || reports.iter().position(|report| report.id().is_none() && is_its(report));
        let report = answered.or_else(failed).map(|at| reports.remove(at));
        members.push(Member { listed, has_served, report, peer_certificate_expiry: None });
    }
    let unasked = members.iter_mut().filter(|member| member.report.is_none());
    let questions: Vec<_> = unasked
        .map(|member| async move { member.report = ask(connection, &member.listed, cluster_id).await })
        .collect();
    join_all(questions).await;
    members.sort_by_key(Member::name);
    // Two endpoints may lead to one member.
    reports.retain(|report| !is_ours(report) || members.iter().all(|member| Some(member.listed.id) != report.id()));
    Survey { cluster_id, members, strays: reports }
}

/// Asks a member at all of its client URLs, and returns the first answer.
async fn ask(connection: &Connection, member: &pb::Member, cluster_id: Option<u64>) -> Option<Report> {
    let mut asked: FuturesUnordered<_> = member.client_ur_ls.iter().map(|url| probe::report(connection, url)).collect();
    let mut failed = None;
    while let Some(report) = asked.next().await {
        let is_of_other_cluster = report.cluster_id().zip(cluster_id).is_some_and(|(one, other)| one != other);
        failed = Some(match report.id() {
            Some(id) if id == member.id && !is_of_other_cluster => return Some(report),
            Some(_) => Report { endpoint: report.endpoint, failure: Some(Failure::OtherMember), ..Report::default() },
            None => report,
        });
    }
    failed
}

/// An endpoint without its scheme.
fn address(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, address)| address).trim_end_matches('/')
}
