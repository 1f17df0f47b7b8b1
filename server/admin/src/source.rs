//! Client functions for `daymark backup`, `daymark migrate` and `daymark mirror`. Each of these commands copies data
//! from a cluster, which is called the *source*. The source may be Daymark, or etcd 3.4 or later. These functions use
//! only etcd's API, except to ask for tenants and users.

use std::collections::BTreeSet;

use bytes::Bytes;
use daymark_api::daymark::v1::{ListTenantsResponse, ListedTenant};
use daymark_api::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader, StatusResponse};
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::kv::GetOptions;
use daymark_client::{Client, ClientError, Config, KeyRange};
use daymark_core::error::{Code, Error};
use daymark_core::messages::SWITCH_MEMBER_ID;
use daymark_diagnostics::health::status_errors::StatusError;
use daymark_diagnostics::health::stopped::Stop;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use crate::{Caller, ErrorKind, new_client, server_error};

/// How long [`member_with`] waits for one member, which may be frozen, before it also asks the next.
const HEAD_START: std::time::Duration = std::time::Duration::from_millis(250);

/// The smallest possible key. It is used for reads in which the key does not matter, such as a read that only fetches
/// the response header.
pub const ANY_KEY: Bytes = Bytes::from_static(&[0]);

/// The maximum number of concurrent lease calls to one cluster.
pub const LEASE_CALLS_MAX: usize = 64;

/// Stops a source at the cutover. etcd has no fence, and only this alarm also stops deletes and the expiry of leases.
/// Its member id distinguishes it from real corruption.
pub const SWITCH_ALARM: AlarmMember = AlarmMember { member_id: SWITCH_MEMBER_ID, alarm: AlarmType::Corrupt as i32 };

/// Describes a snapshot that has [`SWITCH_ALARM`].
pub const HANDED_OVER: &str =
    "this state was saved after its source was handed over to another cluster, and lacks all later writes";

/// Creates a client that requires a leader, so that a watch moves to another member if its current member is cut off
/// from the cluster. Must be called within a tokio runtime.
pub fn connect(config: Config, caller: Caller<'_>) -> Result<Client, ClientError> {
    new_client(Config { require_leader: true, ..config }, caller)
}

/// Makes a linearizable read and returns the response header, which has the cluster id and the current revision.
pub async fn header(client: &Client) -> Result<ResponseHeader, ClientError> {
    let options = GetOptions { count_only: true, ..GetOptions::default() };
    let answer = client.kv().get_with(KeyRange::Key(ANY_KEY), options).await?;
    answer.header.ok_or(ClientError::Protocol("an answer without a header"))
}

/// How a cutover has handed a source over to another cluster. Such a source may still serve reads and snapshots, which
/// lack all later writes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HandOver {
    /// The destination that its fence names. `None` if it has no fence, and [`SWITCH_ALARM`] has stopped it.
    pub fenced_to: Option<String>,
    /// Its cluster id and its last revision.
    pub header: ResponseHeader,
}

impl HandOver {
    /// The refusal to treat the source as current, with the kind [`ErrorKind::TenantMoved`].
    pub fn error(&self) -> crate::Error {
        let place = self.fenced_to.as_deref().unwrap_or("another cluster");
        crate::Error::new(
            ErrorKind::TenantMoved,
            format!(
                "the source was handed over to {place}, and lacks all later writes: use the new cluster's endpoints"
            ),
        )
    }
}

/// Asks the source whether it has been handed over. This needs no quorum.
pub async fn hand_over(client: &Client) -> crate::Result<Option<HandOver>> {
    let status = StatusResponse::decode(client.raw().read("/etcdserverpb.Maintenance/Status", Bytes::new()).await?)?;
    let fenced_to = match Stop::of_hand_over(status.errors.iter().map(|text| StatusError::decode(text))) {
        Some(Stop::Moved(place)) => Some(place),
        Some(_) => None,
        None => return Ok(None),
    };
    Ok(Some(HandOver { fenced_to, header: status.header.unwrap_or_default() }))
}

/// Fails if the source has been [handed over](HandOver).
pub async fn check_not_handed_over(client: &Client) -> crate::Result<()> {
    hand_over(client).await?.map_or(Ok(()), |hand_over| Err(hand_over.error()))
}

/// Calls a method of Daymark's Backup service.
pub async fn call_backup<R: Message + Default>(client: &Client, method: &str) -> Result<R, ClientError> {
    let response = client.raw().read(&format!("/daymark.v1.Backup/{method}"), Bytes::new()).await?;
    R::decode(response).map_err(|_| ClientError::Protocol("an invalid response"))
}

/// Combines etcd's auth revision and the flag `is_enabled` into one number, the *auth version*. The auth revision rises
/// whenever users or roles change, but not when authentication is turned on. The auth version changes in both cases.
pub fn auth_version_of(revision: u64, is_enabled: bool) -> u64 {
    2 * revision + u64::from(is_enabled)
}

/// Whether authentication is enabled at the auth version `version`.
pub fn is_auth_enabled(version: u64) -> bool {
    version % 2 == 1
}

/// Returns the current auth version of the cluster (see [`auth_version_of`]), or `None` for etcd 3.4, which has no
/// `AuthStatus` call.
pub async fn auth_version(client: &Client) -> Result<Option<u64>, ClientError> {
    match client.auth().status().await {
        Ok(status) => Ok(Some(auth_version_of(status.auth_revision, status.enabled))),
        Err(error) if error.refusal() == Some(daymark_client::Refusal::Unimplemented) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the tenants of the source. Returns `None` if it can have none: etcd lacks the call, and a tenant refuses it
/// even to its root. Fails for any other user, who cannot know whether there are tenants.
pub async fn tenants(client: &Client) -> Result<Option<Vec<ListedTenant>>, ClientError> {
    Ok(tenant_list(client).await?.map(|list| list.tenants))
}

/// Like [`tenants`], with the rest of the response.
pub async fn tenant_list(client: &Client) -> Result<Option<ListTenantsResponse>, ClientError> {
    match client.tenants().list_with(Default::default()).await {
        Err(ClientError::Refused { code, .. }) if code as u8 == Code::Unimplemented as u8 => Ok(None),
        Err(ClientError::Refused { code, .. }) if code as u8 == Code::PermissionDenied as u8 => {
            client.auth().role_list().await.map(|_| None)
        }
        listed => listed.map(Some),
    }
}

/// Returns the first of `endpoints` whose member belongs to the cluster of `header` and has reached the revision of
/// `header`. A snapshot of that member contains this revision.
pub async fn member_with(client: &Client, endpoints: &[String], header: &ResponseHeader) -> crate::Result<String> {
    let mut failure =
        crate::Error::new(ErrorKind::Unavailable, format!("no member has reached revision {}", header.revision));
    let maintenance = &client.maintenance();
    let mut statuses = stream::FuturesUnordered::new();
    for (turn, endpoint) in (0..).zip(endpoints) {
        statuses.push(async move {
            tokio::time::sleep(HEAD_START * turn).await;
            (endpoint, maintenance.status(endpoint).await)
        });
    }
    while let Some((endpoint, status)) = statuses.next().await {
        match status.map(|status| status.header.unwrap_or_default()) {
            Ok(own) if own.cluster_id == header.cluster_id && own.revision >= header.revision => {
                return Ok(endpoint.clone());
            }
            Ok(_) => {}
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

/// Returns the ids of the leases that the keys of `events` are attached to. An id may repeat.
pub fn leases_of<'a>(events: impl IntoIterator<Item = &'a Event>) -> impl Iterator<Item = i64> {
    events.into_iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.lease).filter(|id| *id != 0)
}

/// Returns `(lease id, granted TTL in seconds)` for each of `ids`, in any order. The TTL is 0 if the lease has ended.
pub async fn granted_ttls(client: &Client, ids: BTreeSet<i64>) -> Result<Vec<(i64, i64)>, ClientError> {
    let ask = |id| async move {
        let granted = client.lease().time_to_live(id, false).await?.granted_ttl;
        Ok((id, granted.max(0)))
    };
    stream::iter(ids).map(ask).buffer_unordered(LEASE_CALLS_MAX).try_collect().await
}

/// A copy of `pair` that keeps no larger buffer in memory.
pub fn owned(pair: &KeyValue) -> KeyValue {
    KeyValue { key: Bytes::copy_from_slice(&pair.key), value: Bytes::copy_from_slice(&pair.value), ..*pair }
}

/// Whether a read or a watch has failed because its revision is compacted.
pub fn is_compacted(error: &ClientError) -> bool {
    matches!(error, ClientError::Compacted { .. }) || server_error(error) == Some(Error::Compacted)
}
