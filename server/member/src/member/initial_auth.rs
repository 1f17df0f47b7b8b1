//! Enables authentication with the root password in a store that never had keys, users or tenants. A starting member
//! does this after it has caught up and before it publishes its client URLs, and so before it serves clients.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use daymark_api::etcdserverpb as pb;
use daymark_core::command::Kind;
use daymark_core::error::Error;
use daymark_diagnostics::health::remedies;
use daymark_state::apply::registry::Registry;
use daymark_state::auth::table::{self, AuthTable, ROOT_ROLE, ROOT_USER};
use daymark_state::published::Published;

use super::PUBLISH_RETRY_PAUSE;
use crate::config::root_password::RootPassword;
use crate::frontend::Frontend;
use crate::propose::batcher::Terms;

/// The change consists of ordinary commands in a single log entry. So a crash cannot leave half of it. If several
/// members propose it, the first entry wins: the commands of the others carry no identity, and are refused.
///
/// Other members may serve meanwhile, so a client's first write can come between the decision and the entry. That write
/// stays, and the store is closed all the same: a client must not keep it open by being fast.
#[derive(Clone)]
pub(super) struct InitialAuth {
    pub(super) password: RootPassword,
    pub(super) tenants: Arc<Registry>,
    /// Whether this is the first start of an initial member.
    pub(super) is_founding: bool,
}

impl InitialAuth {
    /// Enables authentication if the store is unused. Otherwise warns if the password does not protect it.
    pub(super) async fn establish(&self, frontend: &Frontend) -> Result<(), Error> {
        let shared = &frontend.shared;
        if self.applies_to(&shared.published) {
            let password = self.password.expose().map_err(Error::internal)?;
            let hash = shared.passwords.hash(password, shared.settings.bcrypt_cost).await?;
            while never_had_users(&shared.published.auth.load()) {
                match enable(frontend, &hash).await {
                    Ok(()) => {
                        tracing::info!("enabled authentication with the configured root password");
                        return Ok(());
                    }
                    Err(Error::Stopped) => return Err(Error::Stopped),
                    // A move has stopped the store. Only a member that serves can end that.
                    Err(Error::Frozen | Error::Moved) => break,
                    Err(error) => {
                        tokio::time::sleep(PUBLISH_RETRY_PAUSE).await;
                        if never_had_users(&shared.published.auth.load()) {
                            tracing::warn!(%error, "failed to enable authentication; retrying");
                        }
                    }
                }
            }
        }
        self.warn_if_ineffective(frontend).await;
        shared.work.is_root_password_applied.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// The replicated state decides, so a restart, a join, a restore and a take-over are alike. At its very first
    /// start, an initial member also closes a store that members without the password have let clients write to.
    fn applies_to(&self, published: &Published) -> bool {
        let has_served =
            published.members.load().get(published.member_id).is_some_and(|it| !it.client_ur_ls.is_empty());
        let is_unused = published.keyspace.current_revision() <= 1 && !self.tenants.is_used();
        never_had_users(&published.auth.load()) && (is_unused || (self.is_founding && !has_served))
    }

    async fn warn_if_ineffective(&self, frontend: &Frontend) {
        let table = frontend.shared.published.auth.load_full();
        if !table.is_enabled() {
            tracing::warn!(
                remedy = remedies::ROOT_PASSWORD_IGNORED,
                "authentication is disabled, so the store is open to all clients: ETCD_ROOT_PASSWORD applies only to a \
                 store that never had keys, users or tenants"
            );
            return;
        }
        let (Ok(password), Some(root)) = (self.password.expose(), table.user(ROOT_USER.as_bytes())) else { return };
        let hash = String::from_utf8_lossy(root.password_hash()).into_owned();
        if frontend.shared.passwords.verify(password.into(), hash).await == Ok(false) {
            tracing::warn!(
                remedy = "give all members the same password; to change root's, run `daymark user passwd root`",
                "ETCD_ROOT_PASSWORD is ignored, because root already has a different password"
            );
        }
    }
}

/// Every change of users raises the auth revision, and so does `auth disable`.
pub(super) fn never_had_users(table: &AuthTable) -> bool {
    table.revision() <= AuthTable::default().revision()
}

async fn enable(frontend: &Frontend, hash: &str) -> Result<(), Error> {
    let hashed_password = table::encode_hash(hash);
    let user = pb::AuthUserAddRequest { name: ROOT_USER.into(), hashed_password, ..Default::default() };
    let role = pb::AuthRoleAddRequest { name: ROOT_ROLE.into() };
    let grant = pb::AuthUserGrantRoleRequest { user: ROOT_USER.into(), role: ROOT_ROLE.into() };
    // These share a batch, because nothing is awaited between them and no client fills the batcher yet.
    let batcher = &frontend.proposer.batcher;
    let commands = [
        batcher.submit(0, Kind::UserAdd, 0, None, &user, Terms::default())?,
        batcher.submit(0, Kind::RoleAdd, 0, None, &role, Terms::default())?,
        batcher.submit(0, Kind::UserGrantRole, 0, None, &grant, Terms::default())?,
        batcher.submit(0, Kind::AuthEnable, 0, None, &pb::AuthEnableRequest::default(), Terms::default())?,
    ];
    for command in commands {
        command.await?;
    }
    Ok(())
}
