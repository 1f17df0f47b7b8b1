//! Reads the users and roles of a running store, with the hashes of their passwords, for backups and replacements.

mod sieve;

use daymark_api::daymark::v1::ExportAuthResponse;
use daymark_client::{Client, Refusal};
use daymark_state::apply::state::auth::StoredAuth;
use prost::Message;

use self::sieve::Sieve;
use crate::{Result, snapshot, source};

/// The current users and roles, without a header. etcd has to send a whole snapshot, for which the first
/// of `endpoints` is preferred.
pub async fn export(client: &Client, endpoints: &[String]) -> Result<ExportAuthResponse> {
    match call(client).await? {
        Some(table) => Ok(table),
        None => from_snapshot(client, &current_member(client, endpoints).await?).await,
    }
}

/// Like [`export`], but returns `None` instead of reading the snapshot of a database above `bytes_max`.
pub async fn export_within(
    client: &Client,
    endpoints: &[String],
    bytes_max: i64,
) -> Result<Option<ExportAuthResponse>> {
    if let Some(table) = call(client).await? {
        return Ok(Some(table));
    }
    let endpoint = current_member(client, endpoints).await?;
    if client.maintenance().status(&endpoint).await?.db_size > bytes_max {
        return Ok(None);
    }
    from_snapshot(client, &endpoint).await.map(Some)
}

/// `table` in the form that a snapshot has.
pub fn stored(table: &ExportAuthResponse) -> StoredAuth {
    StoredAuth {
        is_enabled: table.enabled,
        revision: table.auth_revision,
        users: table.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect(),
        roles: table.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect(),
    }
}

/// Returns `None` for etcd, which lacks the call.
async fn call(client: &Client) -> Result<Option<ExportAuthResponse>> {
    match source::call_backup(client, "ExportAuth").await {
        Err(error) if error.refusal() == Some(Refusal::Unimplemented) => Ok(None),
        table => Ok(Some(ExportAuthResponse { header: None, ..table? })),
    }
}

async fn current_member(client: &Client, endpoints: &[String]) -> Result<String> {
    source::member_with(client, endpoints, &source::header(client).await?).await
}

async fn from_snapshot(client: &Client, endpoint: &str) -> Result<ExportAuthResponse> {
    let mut sieve = Sieve::default();
    snapshot::receive(client, endpoint, |piece, _| sieve.add(piece)).await?;
    let auth = sieve.auth()?;
    Ok(ExportAuthResponse {
        header: None,
        enabled: auth.is_enabled,
        auth_revision: auth.revision,
        users: auth.users.values().map(|record| Message::decode(&record[..])).collect::<Result<_, _>>()?,
        roles: auth.roles.values().map(|record| Message::decode(&record[..])).collect::<Result<_, _>>()?,
    })
}
