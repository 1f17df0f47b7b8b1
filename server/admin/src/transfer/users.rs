//! Copies users and roles from the old cluster to the new cluster for `daymark migrate`. The new cluster is restored
//! from a snapshot of the old one, so it starts with the same users and roles. But users and roles may change in the
//! old cluster afterwards, and no watch reports such changes.
//!
//! So before the clients switch to the new cluster, [`Users::copy`] checks for changes. If there are any, that method
//! takes another snapshot of the old cluster, because only a snapshot has the password hashes. The method then applies
//! the differences to the new cluster through the Auth API.

use base64::prelude::{BASE64_STANDARD, Engine};
use daymark_api::authpb::{self, permission::Type};
use daymark_client::auth::{Access, Auth};
use daymark_client::{Client, KeyRange};
use daymark_core::error::Error as ServerError;
use daymark_state::apply::state::auth::StoredAuth;
use prost::Message;

use super::Event;
use super::copier::Ends;
use crate::{Context, Result, server_error, source};

/// The users and roles that the new cluster is known to have.
#[derive(Default)]
pub struct Users {
    /// The users and roles that were copied last. `None` if they are unknown, as when a migration is resumed.
    copied: Option<StoredAuth>,
    /// The version of users and roles in the old cluster when they were last found equal.
    version: Option<u64>,
}

impl Users {
    /// Records that the new cluster has the users and roles in `auth`. The caller has read `auth` from a snapshot.
    pub fn copied(auth: StoredAuth) -> Self {
        Self { version: Some(source::auth_version_of(auth.revision, auth.is_enabled)), copied: Some(auth) }
    }

    /// Whether the users and roles of the cluster `old` are unchanged since [`Users::copy`]. Always true if `old` runs
    /// etcd 3.4, which lacks the `AuthStatus` call that reveals such changes.
    pub async fn are_current(&self, old: &Client) -> Result<bool> {
        Ok(source::auth_version(old).await?.is_none_or(|version| Some(version) == self.version))
    }

    /// Makes the users and roles of the new cluster equal to those of the old one, and enables or disables
    /// authentication to match.
    pub(super) async fn copy(&mut self, ends: &Ends) -> Result<()> {
        let version = source::auth_version(&ends.old.store).await?;
        if version.is_some() && version == self.version {
            return Ok(());
        }
        let (old, new) = (ends.old.store.auth(), ends.new.store.auth());
        if [old.user_list().await?, old.role_list().await?, new.user_list().await?, new.role_list().await?]
            .concat()
            .is_empty()
        {
            self.version = version;
            return Ok(());
        }
        ends.progress.report(Event::CopyingUsers);
        let wanted = ends.old.download(&ends.progress).await?.auth()?;
        // It is taken out, because a copy that fails halfway leaves the new cluster with unknown users.
        let present = match self.copied.take() {
            Some(copied) => copied,
            None => ends.new.read_auth(&ends.progress).await?,
        };
        let copy = async {
            copy_roles(&wanted, &new).await?;
            copy_users(&wanted, &present, &ends.new.store).await?;
            remove_others(&wanted, &new).await
        };
        copy.await.context("could not copy users and roles")?;
        // Both calls are refused, or change nothing, if the state is right already.
        let switched = if wanted.is_enabled { new.enable().await } else { new.disable().await };
        switched.or_else(|error| {
            if server_error(&error) == Some(ServerError::AuthNotEnabled) { Ok(()) } else { Err(error) }
        })?;
        *self = Self::copied(wanted);
        Ok(())
    }
}

fn text(name: &[u8]) -> Result<&str> {
    let Ok(text) = str::from_utf8(name) else { fail!(Corrupt, "the name {} is not UTF-8", name.escape_ascii()) };
    Ok(text)
}

/// Adds and changes users in `cluster`, which has those of `present`, until it has all of `wanted`.
async fn copy_users(wanted: &StoredAuth, present: &StoredAuth, cluster: &Client) -> Result<()> {
    let new = cluster.auth();
    let existing = new.user_list().await?;
    for (key, record) in &wanted.users {
        let (user, name) = (authpb::User::decode(&record[..])?, text(key)?);
        let mut exists = existing.iter().any(|other| other == name);
        let known = present.users.get(key).map(|record| authpb::User::decode(&record[..])).transpose()?;
        // Whether a user has a password is fixed when the user is added.
        if exists && known.as_ref().is_some_and(|known| has_password(known) != has_password(&user)) {
            // The migration may be logged in as this user, and would lock itself out.
            require!(
                !present.is_enabled || !new.user_get(name).await?.iter().any(|role| role == "root"),
                Diverged,
                "{name} has the role root, and has a password in only one of the clusters"
            );
            new.user_delete(name).await?;
            exists = false;
        }
        if !exists {
            match has_password(&user) {
                true => new.user_add(name, &format!("{:x}", rand::random::<u128>())).await?,
                false => new.user_add_without_password(name).await?,
            }
        }
        if has_password(&user) && (!exists || known.is_none_or(|known| known.password != user.password)) {
            // etcd 3.4 would ignore the hash, and set an empty password.
            let takes_hashes = source::auth_version(cluster).await?.is_some();
            require!(takes_hashes, Diverged, "etcd 3.4 cannot take the new password of {name}");
            new.user_change_password_hash(name, &BASE64_STANDARD.encode(&user.password)).await?;
        }
        let roles = new.user_get(name).await?;
        for role in user.roles.iter().filter(|role| !roles.contains(role)) {
            new.user_grant_role(name, role).await?;
        }
        for role in roles.iter().filter(|role| !user.roles.contains(role)) {
            new.user_revoke_role(name, role).await?;
        }
    }
    Ok(())
}

fn has_password(user: &authpb::User) -> bool {
    !user.options.is_some_and(|options| options.no_password)
}

async fn copy_roles(wanted: &StoredAuth, new: &Auth) -> Result<()> {
    let existing = new.role_list().await?;
    for (name, record) in &wanted.roles {
        let (role, name) = (authpb::Role::decode(&record[..])?, text(name)?);
        if !existing.iter().any(|other| other == name) {
            new.role_add(name).await?;
        }
        // The role root may do everything, and shows a permission that is not stored.
        let permissions = if name == "root" { continue } else { new.role_get(name).await? };
        for permission in permissions.iter().filter(|permission| !role.key_permission.contains(permission)) {
            new.role_revoke_permission(name, range(permission)).await?;
        }
        for permission in role.key_permission.iter().filter(|permission| !permissions.contains(permission)) {
            let access = match permission.perm_type() {
                Type::Read => Access::Read,
                Type::Write => Access::Write,
                Type::Readwrite => Access::ReadWrite,
            };
            new.role_grant_permission(name, access, range(permission)).await?;
        }
    }
    Ok(())
}

async fn remove_others(wanted: &StoredAuth, new: &Auth) -> Result<()> {
    for name in new.user_list().await?.iter().filter(|name| !wanted.users.contains_key(name.as_bytes())) {
        new.user_delete(name).await?;
    }
    for name in new.role_list().await?.iter().filter(|name| !wanted.roles.contains_key(name.as_bytes())) {
        new.role_delete(name).await?;
    }
    Ok(())
}

fn range(permission: &authpb::Permission) -> KeyRange {
    let key = permission.key.clone();
    match &permission.range_end[..] {
        [] => KeyRange::Key(key),
        [0] => KeyRange::From(key),
        _ => KeyRange::Between(key, permission.range_end.clone()),
    }
}
