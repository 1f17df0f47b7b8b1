//! The file with one version of a store's users and roles: an [`ExportAuthResponse`] in gzip.
//!
//! Each mark names the *auth version* of its moment (see [`auth_version_of`]), and a series has one such file for each
//! version. The file's name has the version, a digest and a checksum. So no private key is needed to see whether the
//! file is there, whether it is intact, and whether a store still has these users.

use std::io::Write;

use daymark_admin::source::auth_version_of;
use daymark_admin::{Context, Result, require, users};
use daymark_api::daymark::v1::ExportAuthResponse;
use daymark_core::machine;
use daymark_state::apply::state::auth::StoredAuth;
use prost::Message;
use sha2::{Digest, Sha256};

use super::changes::{pack, unpack};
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
    /// See [`digest_of`].
    pub digest: u64,
    /// The hash of the stored bytes, which may be encrypted.
    pub checksum: u64,
}

impl UsersFile {
    pub fn name(&self) -> String {
        let Self { series, auth_version, time, digest, checksum } = self;
        format!("{}-{series:08x}-{auth_version}-{digest:016x}-{checksum:016x}.users", time.in_name())
    }

    /// Returns `None` for the name of another kind of file.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let parts: Vec<_> = name.strip_suffix(".users")?.split('-').collect();
        let [time, series, auth_version, digest, checksum] = parts[..] else { return None };
        let file = Self {
            series: u32::from_str_radix(series, 16).ok()?,
            auth_version: auth_version.parse().ok()?,
            time: Time::from_name(time)?,
            digest: u64::from_str_radix(digest, 16).ok()?,
            checksum: u64::from_str_radix(checksum, 16).ok()?,
        };
        (file.name() == name).then_some(file)
    }

    /// Saves `table` as a file of `series`.
    pub(crate) fn write(place: &Place, series: u32, table: &ExportAuthResponse) -> Result<Self> {
        let stored = place.encode(&pack(table)?)?;
        let file = Self {
            series,
            auth_version: auth_version_of(table.auth_revision, table.enabled),
            time: Time::now(),
            digest: digest_of(table),
            checksum: hash(&stored),
        };
        place.store(&file.name(), |write| Ok(write(&stored, 0)?))?;
        Ok(file)
    }

    /// Whether the file still has the bytes that were written. This needs no private key.
    pub(crate) fn is_intact(&self, place: &Place) -> Result<bool> {
        Ok(hash(&place.stored(&self.name())?) == self.checksum)
    }

    /// The error has the kind `Corrupt` if the file is damaged.
    pub(crate) fn read(&self, place: &Place) -> Result<StoredAuth> {
        let read = || -> Result<StoredAuth> {
            let mut packed = Vec::new();
            place.read(&self.name(), &mut |piece| packed.write_all(piece)).map_err(Unreadable::into_error)?;
            let bytes = unpack(&packed, machine::memory_bytes() / 4)?;
            let auth = users::stored(&ExportAuthResponse::decode(&bytes[..]).context("it is damaged")?);
            require!(version_of(&auth) == self.auth_version, Corrupt, "it has another version than its name says");
            Ok(auth)
        };
        let read = read().or_else(|error| {
            // A damaged header looks like a wrong key.
            require!(self.is_intact(place).unwrap_or(true), Corrupt, "it is damaged");
            Err(error)
        });
        read.with_context(|| format!("could not read {} in {place}", self.name()))
    }
}

/// Tells the users of two clusters apart that have reached the same auth version. It is no help in guessing a password,
/// because the salt of each hash stays secret.
pub fn digest_of(table: &ExportAuthResponse) -> u64 {
    hash(&table.encode_to_vec())
}

/// The first 8 bytes of the SHA-256.
fn hash(bytes: &[u8]) -> u64 {
    Sha256::digest(bytes)[..8].iter().fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}

/// The auth version of `auth`.
pub fn version_of(auth: &StoredAuth) -> u64 {
    auth_version_of(auth.revision, auth.is_enabled)
}
