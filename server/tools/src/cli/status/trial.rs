//! Tries for `daymark status` whether the cluster serves: a commit and a linearizable read through each member. It also
//! asks who loads the cluster, if calls of clients go wrong.
//!
//! The commit revokes the lease 0, which cannot exist. That goes through the log of etcd and of Daymark, changes no key
//! and no revision, needs no permission, and passes the quota. The read lists the alarms.

use std::time::{Duration, Instant};

use daymark_api::daymark::v1::top_request::Order;
use daymark_api::daymark::v1::{TopRequest, TopResponse};
use daymark_client::ClientError;
use daymark_core::error::Error;
use daymark_diagnostics::health;
use daymark_diagnostics::health::report::{Report, Trial};
use daymark_diagnostics::health::survey::Survey;
use futures_util::future::{join, join_all};

use super::probe;
use crate::cli::connection::Connection;
use crate::client_flags::server_error;

/// The pause between two looks at a log in which entries wait.
const LOG_LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Tries each member that knows a leader and serves clients, and notes the results in `survey`.
pub async fn run(connection: &Connection, survey: &mut Survey) {
    let serves: Vec<_> = survey.members.iter().map(|it| !it.listed.is_learner || survey.is_replica(it)).collect();
    let reports =
        survey.members.iter_mut().zip(serves).filter_map(|(it, serves)| it.report.as_mut().filter(|_| serves));
    let tries = reports.filter(|report| report.takes_calls() && report.has_leader()).map(async |report| {
        report.trial = attempt(connection, report).await;
    });
    join_all(tries).await;
}

/// Returns `None` if the member has refused the caller, which says nothing about other clients.
async fn attempt(connection: &Connection, report: &Report) -> Option<Trial> {
    let client = connection.client(&report.endpoint).ok()?;
    // The connection and the login are not what is timed.
    let connected = connection.in_time(client.maintenance().status(&report.endpoint)).await;
    if let Err(error) = connected {
        let why = judge(Err(error), Duration::ZERO)?;
        return Some(Trial { commit: why.clone(), read: why });
    }
    let begun = Instant::now();
    let commit = async { judge(connection.in_time(client.lease().revoke(0)).await.map(drop), begun.elapsed()) };
    let read = async { judge(connection.in_time(client.maintenance().alarm_list()).await.map(drop), begun.elapsed()) };
    let (commit, read) = join(commit, read).await;
    Some(Trial { commit: commit?, read: read? })
}

fn judge(result: Result<(), ClientError>, took: Duration) -> Option<Result<Duration, String>> {
    let Err(error) = result else { return Some(Ok(took)) };
    match (server_error(&error), &error) {
        // Apply gives these answers, so the command was committed.
        (Some(Error::LeaseNotFound | Error::Corrupt | Error::Frozen), _) | (_, ClientError::LeaseNotFound(_)) => {
            Some(Ok(took))
        }
        // These have findings of their own.
        (Some(Error::Moved | Error::TenantSuspended | Error::Arriving), _) => None,
        (Some(Error::NoSpace | Error::TooManyRequests), _) => Some(Err(error.to_string())),
        (_, ClientError::Refused { .. }) if !error.outcome_unknown() => None,
        _ => Some(Err(error.to_string())),
    }
}

/// Follows each log in which entries wait, until one becomes durable or the log counts as hanging. In a quiet cluster,
/// the trial's own entry may be the first that meets a hung disk.
pub async fn watch_logs(connection: &Connection, survey: &mut Survey) {
    let reports = survey.members.iter_mut().filter_map(|member| member.report.as_mut());
    let watched = reports.filter(|report| !report.facts.version.is_empty());
    join_all(watched.map(async |report| {
        let mut stalled_secs = -1.0;
        probe::renew_facts(report, connection).await;
        while report.facts.log_unsynced_entries > 0
            && report.facts.log_stalled_seconds > stalled_secs
            && !report.does_log_hang()
        {
            stalled_secs = report.facts.log_stalled_seconds;
            tokio::time::sleep(LOG_LOOK_INTERVAL).await;
            probe::renew_facts(report, connection).await;
        }
    }))
    .await;
}

/// The load of the whole cluster, if calls go wrong and a member tells it to the caller.
pub async fn top(connection: &Connection, survey: &Survey) -> Option<TopResponse> {
    let reports = survey.leader().into_iter().chain(survey.answers()).map(|(_, report)| report);
    let report = reports.into_iter().find(|report| report.takes_calls()).filter(|_| health::needs_top(survey))?;
    let request = TopRequest { order: Order::Time.into(), ..TopRequest::default() };
    connection.in_time(async { connection.outside(&report.endpoint)?.maintenance().top(request).await }).await.ok()
}
