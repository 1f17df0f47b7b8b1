//! Decides whose users a tenant has after a restore has replaced it.
//!
//! The settings say who reaches a tenant, and its users say what they may do there. A replacement combines the current
//! settings with the users of a snapshot. A password is sufficient by itself, so it gives what it gave in the snapshot.
//! But `open` and a client name may have been added in reliance on the current users:
//!
//! | authentication now | in the snapshot | the tenant gets |
//! |---|---|---|
//! | off | any | the snapshot's users: whoever reaches it may already do everything |
//! | on | off | the current users |
//! | on | on | the snapshot's users, unless they give a client name a permission that it lacks now |

use std::collections::BTreeSet;

use daymark_api::authpb;
use daymark_client::Client;
use daymark_state::apply::state::auth::StoredAuth;
use daymark_state::published::tenancy::settings;
use prost::Message;

use crate::{Result, users};

/// The tenant that a restore replaces, and the users of its snapshot.
pub struct Replacement {
    root: Client,
    store: Client,
    name: String,
    saved: StoredAuth,
    basis: Option<Basis>,
}

/// The current state on which the decision depends.
#[derive(PartialEq)]
struct Basis {
    id: u64,
    auth_revision: u64,
    /// The client names that are users in the snapshot.
    client_names: Vec<String>,
}

impl Replacement {
    pub async fn begin(root: &Client, name: &str, saved: StoredAuth) -> Result<Self> {
        let store = root.in_tenant(name)?.as_host().aware_of_parts().aware_of_remains();
        let mut this = Self { root: root.clone(), store, name: name.to_owned(), saved, basis: None };
        this.basis = this.read_basis().await?;
        Ok(this)
    }

    /// `None` if the snapshot's users are safe, whatever the current ones may do.
    async fn read_basis(&self) -> Result<Option<Basis>> {
        let listed = self.root.tenants().get(&self.name).await?;
        let Some(tenant) = listed.and_then(|it| it.tenant).filter(|it| !it.filling) else { return Ok(None) };
        let mut client_names = settings(&tenant).client_names.clone();
        client_names.retain(|name| self.saved.users.contains_key(name.as_bytes()));
        if self.saved.is_enabled && client_names.is_empty() {
            return Ok(None);
        }
        let status = self.store.auth().status().await?;
        Ok(status.enabled.then_some(Basis { id: tenant.id, auth_revision: status.auth_revision, client_names }))
    }

    /// The current users, if the tenant has to keep them.
    pub async fn kept_users(&self) -> Result<Option<StoredAuth>> {
        let Some(basis) = &self.basis else { return Ok(None) };
        let current = users::stored(&users::export(&self.store, &self.store.endpoints()).await?);
        require!(
            current.is_enabled && current.revision == basis.auth_revision,
            Conflict,
            "the users of {} have just changed",
            self.name
        );
        let mut gives_more = !self.saved.is_enabled;
        for name in &basis.client_names {
            let now = grants(&current, name)?;
            gives_more |= !now.contains(&Grant::Root) && !grants(&self.saved, name)?.is_subset(&now);
        }
        Ok(gives_more.then_some(current))
    }

    /// Fails if the decision is outdated.
    pub async fn check_unchanged(&self) -> Result<()> {
        let is_same = self.read_basis().await? == self.basis;
        require!(is_same, Conflict, "the users or client names of {} were changed during the restore", self.name);
        Ok(())
    }
}

/// Whether a certificate with `client_name` may do anything in a tenant with the users `auth`.
pub fn gives_access(auth: &StoredAuth, client_name: &str) -> Result<bool> {
    Ok(!auth.is_enabled || !grants(auth, client_name)?.is_empty())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Grant {
    Root,
    /// An encoded `authpb::Permission`.
    Keys(Vec<u8>),
}

fn grants(auth: &StoredAuth, user: &str) -> Result<BTreeSet<Grant>> {
    let mut all = BTreeSet::new();
    let Some(user) = auth.users.get(user.as_bytes()) else { return Ok(all) };
    for name in authpb::User::decode(&user[..])?.roles {
        all.extend((name == "root").then_some(Grant::Root));
        if let Some(role) = auth.roles.get(name.as_bytes()) {
            all.extend(
                authpb::Role::decode(&role[..])?.key_permission.iter().map(|it| Grant::Keys(it.encode_to_vec())),
            );
        }
    }
    Ok(all)
}
