//! Checks whether a member serves, and whether an address leads to the member that it is listed for.

use daymark_api::etcdserverpb as pb;
use daymark_client::dial::{Dialer, Stream};
use daymark_diagnostics::health::report::Report;
use futures_util::future::select_ok;
use serde_json::Value;

use super::{Connection, http};
use crate::{Error, ErrorKind, Result};

/// Returns an address at which `member` itself answers. Its first client URL may lead to another member, for example
/// if all advertise a local address. Its other URLs and the caller's endpoints are tried then.
pub async fn locate(connection: &Connection, member: &pb::Member) -> Result<String> {
    let Some((first, others)) = member.client_ur_ls.split_first() else { fail!(Unavailable, "it has never started") };
    if identify(connection, first).await? == member.id {
        return Ok(first.clone());
    }
    let mut attempts = Vec::new();
    for endpoint in others.iter().chain(connection.endpoints()) {
        attempts.push(Box::pin(async move {
            identify(connection, endpoint).await.is_ok_and(|id| id == member.id).then_some(endpoint).ok_or(())
        }));
    }
    if !attempts.is_empty()
        && let Ok((endpoint, _)) = select_ok(attempts).await
    {
        return Ok(endpoint.clone());
    }
    fail!(NotFound, "another member answers at its client URL, and none of the endpoints leads to it")
}

/// The id of the member at `endpoint`. Its facts come first, because a login needs a quorum.
async fn identify(connection: &Connection, endpoint: &str) -> Result<u64> {
    let asking = async {
        let dialer = connection.dialer(endpoint)?;
        let facts = http::facts(&dialer, connect(&dialer).await?, dialer.scheme() == "https").await;
        let mut report = Report { facts, ..Report::default() };
        if report.id().is_none() {
            report.status = Some(connection.client(endpoint)?.maintenance().status(endpoint).await?);
        }
        report.id().ok_or_else(|| Error::new(ErrorKind::Internal, "its answer names no member"))
    };
    connection.in_time(async { Ok(asking.await) }).await?
}

async fn connect(dialer: &Dialer) -> Result<Stream> {
    dialer.connect().await.map_err(|error| Error::new(ErrorKind::Unavailable, error))
}

/// As [`check`], for a listed member and with a timeout. Returns the address at which it has answered.
pub async fn check_member(connection: &Connection, member: &pb::Member) -> Result<String> {
    let endpoint = locate(connection, member).await?;
    connection.in_time(async { Ok(check(connection, &endpoint).await) }).await??;
    Ok(endpoint)
}

/// A member is healthy if it has a leader, has no alarm, and serves a linearizable read.
pub async fn check(connection: &Connection, endpoint: &str) -> Result<()> {
    // A member that rejects new clients must not pass.
    let connection = &connection.ordinary();
    // The page knows nothing of a tenant.
    if let Some(name) = connection.tenant() {
        check_by_grpc(connection, endpoint).await?;
        // Only root of the cluster gets this far in a suspended tenant, and only root gets an answer here.
        let listed = connection.outside(endpoint)?.tenants().get(name).await.ok().flatten();
        require!(
            !listed.and_then(|it| it.tenant?.settings).is_some_and(|it| it.suspended),
            FailedPrecondition,
            "the tenant is suspended"
        );
        return Ok(());
    }
    let dialer = connection.dialer(endpoint)?;
    let page = http::get(&dialer, connect(&dialer).await?, "/health", "daymark-health").await;
    let Some(page) = page.ok().and_then(|(_, body)| serde_json::from_str::<Value>(&body).ok()) else {
        return check_by_grpc(connection, endpoint).await;
    };
    match page["reason"].as_str().unwrap_or("it gives no reason") {
        _ if page["health"] == "true" => Ok(()),
        "RAFT NO LEADER" => fail!(Unavailable, "it has no leader"),
        "ALARM NOSPACE" => fail!(Unavailable, "it refuses writes: its disk is full, or the data has reached its quota"),
        "ALARM CORRUPT" => fail!(Unavailable, "the alarm CORRUPT is active: the data of the members differs"),
        reason => fail!(Unavailable, "{reason}"),
    }
}

/// Checks a tenant, or a member whose client port serves only gRPC and has no `/health` page. That is the case if the
/// member has `--listen-client-http-urls`.
async fn check_by_grpc(connection: &Connection, endpoint: &str) -> Result<()> {
    let alarms = connection.client(endpoint)?.maintenance().alarm_list().await;
    match alarms.map(|answer| answer.alarms.first().map(pb::AlarmMember::alarm)) {
        Ok(None) => Ok(()),
        Ok(Some(alarm)) => fail!(Unavailable, "the alarm {} is active", alarm.as_str_name()),
        Err(error) => Err(error.into()),
    }
}
