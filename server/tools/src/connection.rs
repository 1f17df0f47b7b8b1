//! Creates a [`Connection`] from the flags, for the commands that must work while members are down.

use daymark_admin::Access;
pub use daymark_admin::cluster::{Connection, Contact};
use daymark_client::ClientError;

use crate::client_flags::ClientFlags;

/// Reads the settings from `flags`. This opens no socket.
pub fn open(flags: &ClientFlags) -> anyhow::Result<Connection> {
    let (config, caller) = flags.settings()?;
    Ok(Connection::new(Access::of(config, caller), flags.answer_timeout()))
}

/// Returns `flags` with only one endpoint, for a command that reads the state of one member. Of several members, it
/// takes the first that shows that it is up to date: one that is cut off from the others may have old data.
pub async fn with_one_member(flags: &ClientFlags) -> anyhow::Result<ClientFlags> {
    let connection = open(flags)?;
    if connection.endpoints().len() == 1 {
        return Ok(flags.clone());
    }
    match connection.members(true).await {
        Ok(Contact { endpoint, .. }) => Ok(flags.with_endpoint(endpoint)),
        Err(error @ (ClientError::Refused { .. } | ClientError::Config(_))) => {
            Err(flags.explain(error, "this command needs a user with the role root"))
        }
        Err(error) => anyhow::bail!(
            "no member of --endpoints is in touch with a quorum: {error}; to take the state of one member as it is, \
             give only that one"
        ),
    }
}
