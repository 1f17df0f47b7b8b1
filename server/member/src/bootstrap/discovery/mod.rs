//! Finds the founders of a new cluster, that is, its initial members, if `--initial-cluster` does not name them. As in
//! etcd, a member finds the founders either in DNS SRV records (`dns`) or through a discovery service (`service`). That
//! service is another running cluster, in which each founder registers. A member uses [`find_founders`] at its first
//! start, and treats the result as its `--initial-cluster`.

mod dns;
mod service;

use daymark_core::values::Founders;
use daymark_raft::MemberInfo;

use crate::bootstrap::start_error::StartError;
use crate::config::discovery::Discovery;

/// Returns the names and peer URLs of all founders, including this member, `me`. With a discovery service, this
/// registers `me` and blocks until all founders have registered.
pub fn find_founders(discovery: &Discovery, me: &MemberInfo) -> Result<Founders, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| StartError::new(error, "see the limits of this process"))?;
    runtime.block_on(async {
        match discovery {
            Discovery::Service(options) => service::find_founders(options, me).await,
            Discovery::Dns(options) => dns::find_founders(options, me).await,
        }
    })
}
