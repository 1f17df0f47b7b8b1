//! Queries one endpoint, of Daymark or etcd, for `daymark status` and `daymark restart`. The result is a [`Report`].
//!
//! [`report`] reads the member's facts over plain HTTP first. That needs no login, so it works even without a quorum,
//! when logins fail. Then the function makes the gRPC calls `MemberList` and `Status`.

use std::io::ErrorKind;

use daymark_api::Method;
use daymark_api::daymark::v1::{MemberStatus, MemberStatusRequest, MemberStatusResponse};
use daymark_client::dial::Dialer;
use daymark_client::{Client, ClientError, Refusal};
use daymark_core::error::Error;
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_tls::Time;
use prost::Message;
use tokio::time::timeout;

use super::{Connection, handshake, http};
use crate::server_error;

/// Queries `endpoint`. This takes at most three times `connection.timeout`. An error is recorded in `failure`.
pub async fn report(connection: &Connection, endpoint: &str) -> Report {
    let mut report = Report { endpoint: endpoint.to_owned(), ..Report::default() };
    let mut outcome = timeout(connection.timeout, read_facts(&mut report, connection)).await;
    if outcome == Ok(Ok(())) {
        outcome = timeout(connection.timeout, call(&mut report, connection)).await;
    }
    if let (Ok(Err(Failure::Down(_))), Ok(dialer)) = (&outcome, connection.dialer(endpoint))
        && let Ok(Some(error)) = timeout(connection.timeout, handshake::tls_error(&dialer)).await
    {
        outcome = Ok(Err(Failure::Tls(error.to_string())));
    }
    report.failure = outcome.unwrap_or(Err(Failure::Silent)).err();
    report
}

async fn read_facts(report: &mut Report, connection: &Connection) -> Result<(), Failure> {
    let dialer = connection.dialer(&report.endpoint).map_err(|error| Failure::Tls(error.to_string()))?;
    let (opened, outcome) = match handshake::open(&dialer, connection.tls()).await {
        Ok(opened) => (opened, Ok(())),
        Err(error) if refusal(&error).is_some_and(|refused| refused.is_expired) => {
            let opened = handshake::open(&dialer, Some(&handshake::unverified(connection.tls()))).await;
            (opened.map_err(|_| Failure::Tls(error.to_string()))?, Err(Failure::ExpiredCertificate))
        }
        Err(error) if refusal(&error).is_some() => return Err(Failure::Tls(error.to_string())),
        // The client library has better words for the other errors of TLS.
        Err(error) if error.kind() == ErrorKind::InvalidData => return Ok(()),
        Err(error) => return Err(down(&error.to_string())),
    };
    (report.is_listening, report.certificate_expiry) = (true, opened.certificate_expiry);
    report.facts = http::facts(&dialer, opened.stream, opened.is_http2).await;
    if report.facts.is_waiting { outcome.and(Err(Failure::Waiting)) } else { outcome }
}

async fn call(report: &mut Report, connection: &Connection) -> Result<(), Failure> {
    let client = connection.anonymous(&report.endpoint).map_err(|error| Failure::Tls(error.to_string()))?;
    match call_with(report, &client, false).await.map_err(failure) {
        Err(Failure::Login(_)) if report.id().is_some() && !report.has_leader() => {
            Err(Failure::Login("a login needs a leader".into()))
        }
        Err(Failure::Login(_)) => {
            let client = connection.client(&report.endpoint).map_err(failure)?;
            match call_with(report, &client, connection.tenant().is_some()).await {
                // A learner takes no logins. Its facts have to do.
                Err(error) if error.refusal() == Some(Refusal::Learner) && report.id().is_some() => Ok(()),
                outcome => outcome.map_err(failure),
            }
        }
        Ok(()) if connection.tenant().is_some() && report.has_leader() => {
            // The cluster answers, whatever the tenant does. If it refuses, that is a finding of its own.
            let status = async { connection.client(&report.endpoint)?.maintenance().status(&report.endpoint).await };
            report.in_tenant = timeout(connection.timeout / 2, status).await.ok().and_then(Result::ok);
            Ok(())
        }
        outcome => outcome,
    }
}

/// `names_tenant` says that `client` asks for a tenant. A certificate may lead into one without that.
async fn call_with(report: &mut Report, client: &Client, names_tenant: bool) -> Result<(), ClientError> {
    // A learner of etcd refuses this call.
    let listed = client.cluster().member_list(false).await;
    report.listed = listed.map(|answer| answer.members).unwrap_or_default();
    let status = client.maintenance().status(&report.endpoint).await;
    report.is_tenant_suspended = status.as_ref().is_err_and(daymark_client::tenant::is_suspended);
    let status = status?;
    // The size and the alarms of a tenant must not pass for those of the cluster. Only the facts tell these.
    let ids = report.cluster_id().zip(status.header.map(|header| header.cluster_id));
    if names_tenant || ids.is_some_and(|(of_cluster, of_store)| of_cluster != of_store) {
        report.in_tenant = Some(status.clone());
    }
    if report.in_tenant.is_none() || report.id().is_none() {
        report.status = Some(status);
    }
    // A port may serve gRPC only.
    if report.facts.member_id == 0
        && let Some(facts) = facts_by_grpc(client).await
    {
        report.facts = facts;
    }
    Ok(())
}

async fn facts_by_grpc(client: &Client) -> Option<MemberStatus> {
    let response = client.raw().read(MemberStatusRequest::PATH, Default::default()).await.ok()?;
    MemberStatusResponse::decode(response).ok()?.status
}

/// Reads the facts of a member again. It keeps the earlier ones if that fails.
pub async fn renew_facts(report: &mut Report, connection: &Connection) {
    let mut again = Report { endpoint: report.endpoint.clone(), ..Report::default() };
    if timeout(connection.timeout, read_facts(&mut again, connection)).await.is_ok() && again.id().is_some() {
        report.facts = again.facts;
    }
}

fn failure(error: ClientError) -> Failure {
    let text = match error {
        // The certificate has led into that tenant. The member itself works.
        _ if server_error(&error) == Some(Error::TenantSuspended) => {
            return Failure::Login(Error::TenantSuspended.text().into_owned());
        }
        ClientError::Refused { message, .. } => return Failure::Login(message),
        ClientError::TimedOut(_) => return Failure::Silent,
        ClientError::Unreachable(text) | ClientError::Unavailable(text) => text,
        other => other.to_string(),
    };
    down(&text)
}

fn refusal(error: &std::io::Error) -> Option<&handshake::Refused> {
    error.get_ref()?.downcast_ref()
}

fn down(cause: &str) -> Failure {
    Failure::Down(cause.split(" (os error").next().unwrap_or_default().to_lowercase())
}

/// Connects to the peer URL `url` and returns the expiry time of the certificate presented there. This is needed for
/// members that do not report that time. `None` if the URL has no TLS or the handshake fails.
pub async fn peer_certificate_expiry(connection: &Connection, url: &str) -> Option<Time> {
    let tls = handshake::unverified(connection.tls());
    let dialer = Dialer::new(url, Some(&tls)).ok().filter(|dialer| dialer.scheme() == "https")?;
    timeout(connection.timeout, handshake::open(&dialer, Some(&tls))).await.ok()?.ok()?.certificate_expiry
}
