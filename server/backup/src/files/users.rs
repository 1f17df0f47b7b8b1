//! The file with one version of a store's users and roles: an [`ExportAuthResponse`] in gzip.
//!
//! Each mark names the *auth version* of its moment (see [`auth_version_of`]), and a series has one such file for each
//! version. The version is in the file's name, so a listing shows without a private key whether it is there.

use std::io::Write;

use daymark_admin::source::auth_version_of;
use daymark_admin::{Context, Result, require};
use daymark_api::daymark::v1::ExportAuthResponse;
use daymark_core::machine;
use daymark_state::apply::state::auth::StoredAuth;
use prost::Message;

use super::changes::unpack;
use super::encryption::Unreadable;
use super::place::Place;
use crate::time::Time;

/// Stands for the auth version in backups before 0.6.0, and in those of etcd 3.4, which does not report it.
pub const UNRECORDED: u64 = 0;
/// The auth version of a store that has never had a user or a role. Only higher versions have a file.
pub const INITIAL: u64 = 2;

/// A file of users, as its name describes it.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UsersFile {
    pub series: u32,
    pub auth_version: u64,
    /// When it was written.
    pub time: Time,
}

impl UsersFile {
    pub fn name(&self) -> String {
        format!("{}-{:08x}-{}.users", self.time.in_name(), self.series, self.auth_version)
    }

    pub(crate) fn read(&self, place: &Place) -> Result<StoredAuth> {
        let read = || -> Result<StoredAuth> {
            let mut packed = Vec::new();
            place.read(&self.name(), &mut |piece| packed.write_all(piece)).map_err(Unreadable::into_error)?;
            let bytes = unpack(&packed, machine::memory_bytes() / 4)?;
            let table = ExportAuthResponse::decode(&bytes[..]).context("it is damaged")?;
            let is_named =
                (table.auth_revision, u64::from(table.enabled)) == (self.auth_version / 2, self.auth_version % 2);
            require!(is_named, Corrupt, "it has another version than its name says");
            Ok(StoredAuth {
                is_enabled: table.enabled,
                revision: table.auth_revision,
                users: table.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect(),
                roles: table.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect(),
            })
        };
        read().with_context(|| format!("could not read {} in {place}", self.name()))
    }
}

/// The auth version of `auth`.
pub fn version_of(auth: &StoredAuth) -> u64 {
    auth_version_of(auth.revision, auth.is_enabled)
}
