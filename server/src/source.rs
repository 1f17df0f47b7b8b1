//! The questions that a backup and a migration ask of the cluster that they copy, which is Daymark or etcd from 3.4 on.

use std::collections::BTreeSet;

use anyhow::anyhow;
use bytes::Bytes;
use daymark_api::etcdserverpb::ResponseHeader;
use daymark_api::mvccpb::Event;
use daymark_client::kv::GetOptions;
use daymark_client::{Client, ClientError, Config, KeyRange};
use futures_util::{StreamExt, TryStreamExt, stream};

/// The key for reads of which only the header counts.
pub const ANY_KEY: Bytes = Bytes::from_static(&[0]);

/// Calls about leases that run at once.
pub const LEASE_CALLS_MAX: usize = 64;

/// The TTL that a lease gets if it ended before it was asked for. Its keys are deleted by events that follow.
pub const ENDED_LEASE_TTL_SECS: i64 = 60;

/// A client whose watches leave a member that is cut off. It needs a tokio runtime.
pub fn connect(config: Config, token: Option<&str>) -> Result<Client, ClientError> {
    let config = Config { require_leader: true, ..config };
    match token {
        Some(token) => Client::with_token(config, token),
        None => Client::new(config),
    }
}

/// The id and the current revision of a cluster.
pub async fn header(client: &Client) -> Result<ResponseHeader, ClientError> {
    let options = GetOptions { count_only: true, ..GetOptions::default() };
    let answer = client.kv().get_with(KeyRange::Key(ANY_KEY), options).await?;
    answer.header.ok_or(ClientError::Protocol("an answer without a header"))
}

/// A number that changes with users and roles, and when authentication is enabled, which takes no revision.
pub fn auth_version_of(revision: u64, is_enabled: bool) -> u64 {
    2 * revision + u64::from(is_enabled)
}

/// The cluster's [`auth_version_of`]; `None` for etcd 3.4, which has no `AuthStatus`.
pub async fn auth_version(client: &Client) -> Result<Option<u64>, ClientError> {
    match client.auth().status().await {
        Ok(status) => Ok(Some(auth_version_of(status.auth_revision, status.enabled))),
        Err(error) if says(&error, "unknown method") => Ok(None),
        Err(error) => Err(error),
    }
}

/// The first of the endpoints whose member has reached a revision, so that its snapshot has that, too.
pub async fn member_with(client: &Client, endpoints: &[String], header: &ResponseHeader) -> anyhow::Result<String> {
    let mut failure = anyhow!("no member has reached revision {}", header.revision);
    for endpoint in endpoints {
        match client.maintenance().status(endpoint).await.map(|status| status.header.unwrap_or_default()) {
            Ok(own) if own.cluster_id == header.cluster_id && own.revision >= header.revision => {
                return Ok(endpoint.clone());
            }
            Ok(_) => {}
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

/// The leases that events attach keys to.
pub fn leases_of<'a>(events: impl IntoIterator<Item = &'a Event>) -> impl Iterator<Item = i64> {
    events.into_iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.lease).filter(|id| *id != 0)
}

/// The ids of leases with their granted TTLs in seconds, which are 0 for those that have ended.
pub async fn granted_ttls(client: &Client, ids: BTreeSet<i64>) -> Result<Vec<(i64, i64)>, ClientError> {
    let ask = async |id| {
        let granted = client.lease().time_to_live(id, false).await?.granted_ttl;
        Ok((id, granted.max(0)))
    };
    stream::iter(ids).map(ask).buffer_unordered(LEASE_CALLS_MAX).try_collect().await
}

/// Whether the server has refused a call with these words.
pub fn says(error: &ClientError, words: &str) -> bool {
    matches!(error, ClientError::Refused { message, .. } if message.contains(words))
}

/// Whether a read or a watch has failed because its revision is compacted.
pub fn is_compacted(error: &ClientError) -> bool {
    matches!(error, ClientError::Compacted { .. }) || says(error, "has been compacted")
}
