//! Applies the committed commands that change users, roles and tokens. [`AuthTable`] has the rules for these changes.
//! This module calls the table, builds the reply, and stores the changed users and roles as rows in the column family
//! `meta`:
//!
//! ```text
//! family meta:  "auth/config"      -> format u8 = 1 | enabled u8 | auth revision u64 BE
//!               "auth/role/" name  -> authpb.Role
//!               "auth/user/" name  -> authpb.User
//! ```
//! The format is frozen, see `docs/formats/tables.md`.

use std::collections::BTreeMap;
use std::sync::Arc;

use daymark_core::command::{AssignToken, AuthCommand};
use daymark_core::error::Error;
use daymark_core::request::Reply;
use daymark_storage::Result;
use daymark_storage::backend::Family;
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::{Keyspace, PinnedTables, Writer};
use prost::Message;

use daymark_api::authpb;
use daymark_api::etcdserverpb as pb;

use super::header;
use super::rows::{Tables, undecodable};
use crate::auth::table::{AuthTable, Touched};

const CONFIG: &[u8] = b"auth/config";
/// Key ranges of rows: the prefix, which is the inclusive start, and the exclusive end.
const ROLES: [&[u8]; 2] = [b"auth/role/", b"auth/role0"];
const USERS: [&[u8]; 2] = [b"auth/user/", b"auth/user0"];
const FORMAT: u8 = 1;

/// A change of etcd's "simple" auth tokens. Tokens are not stored in the database; every member keeps them in memory.
/// The apply thread, which executes committed commands, applies each `TokenChange` to the tokens in memory.
#[derive(Clone, PartialEq, Eq)]
pub enum TokenChange {
    /// A user has logged in and received a token.
    Assigned {
        token: String,
        user: String,
        /// The index of the log entry with the login.
        index: u64,
        /// The time of the login in milliseconds since 1970, or 0 if it is unknown. See [`AssignToken`].
        unix_ms: u64,
    },
    /// All tokens of this user are invalid, because the user was deleted or has a new password.
    UserDropped(String),
    /// All tokens are invalid, because authentication was disabled.
    AllDropped,
}

/// The table of users and roles that the apply thread owns and changes. Other threads get immutable copies from
/// [`Auth::take_changed`].
#[derive(Default)]
pub struct Auth {
    table: AuthTable,
    is_changed: bool,
}

impl Auth {
    /// Reads the table from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let (enabled, revision) = read_config(keyspace)?;
        let users = keyspace.decoded(Family::Meta, USERS, |_, value| authpb::User::decode(value).ok())?;
        let roles = keyspace.decoded(Family::Meta, ROLES, |_, value| authpb::Role::decode(value).ok())?;
        Ok(Self { table: AuthTable::restore(enabled, revision, users, roles), is_changed: false })
    }

    /// Returns the current table, including changes that other threads have not received yet.
    pub fn table(&self) -> &AuthTable {
        &self.table
    }

    /// Returns a copy of the table for other threads, or `None` if the table has not changed since the last call.
    pub fn take_changed(&mut self) -> Option<Arc<AuthTable>> {
        std::mem::take(&mut self.is_changed).then(|| Arc::new(self.table.clone()))
    }

    /// Applies `command`, which is part of the log entry at `index`, and returns the reply. Appends any change of
    /// simple tokens to `tokens`. The caller must first check that the client may run the command. A refused command
    /// changes nothing.
    pub fn apply(
        &mut self,
        writer: &mut Writer,
        command: AuthCommand,
        index: u64,
        tokens: &mut Vec<TokenChange>,
    ) -> std::result::Result<Reply, Error> {
        let header = header(writer.latest_revision());
        let (touched, reply) = match command {
            AuthCommand::Enable => (self.table.enable()?, Reply::AuthEnable(pb::AuthEnableResponse { header })),
            AuthCommand::Disable => {
                let touched = self.table.disable();
                tokens.extend(touched.config.then_some(TokenChange::AllDropped));
                (touched, Reply::AuthDisable(pb::AuthDisableResponse { header }))
            }
            AuthCommand::AssignToken(assign) => {
                let token = self.assign_token(assign, index, tokens)?;
                (Touched::default(), Reply::Authenticate(pb::AuthenticateResponse { header, token }))
            }
            AuthCommand::UserAdd(request) => {
                (self.table.add_user(&request)?, Reply::UserAdd(pb::AuthUserAddResponse { header }))
            }
            AuthCommand::UserDelete(request) => {
                let touched = self.table.delete_user(&request.name)?;
                tokens.push(TokenChange::UserDropped(request.name));
                (touched, Reply::UserDelete(pb::AuthUserDeleteResponse { header }))
            }
            AuthCommand::UserChangePassword(request) => {
                let touched = self.table.change_password(&request)?;
                tokens.push(TokenChange::UserDropped(request.name));
                (touched, Reply::UserChangePassword(pb::AuthUserChangePasswordResponse { header }))
            }
            AuthCommand::UserGrantRole(request) => {
                let touched = self.table.grant_role(&request.user, &request.role)?;
                (touched, Reply::UserGrantRole(pb::AuthUserGrantRoleResponse { header }))
            }
            AuthCommand::UserRevokeRole(request) => {
                let touched = self.table.revoke_role(&request.name, &request.role)?;
                (touched, Reply::UserRevokeRole(pb::AuthUserRevokeRoleResponse { header }))
            }
            AuthCommand::RoleAdd(request) => {
                (self.table.add_role(&request.name)?, Reply::RoleAdd(pb::AuthRoleAddResponse { header }))
            }
            AuthCommand::RoleDelete(request) => {
                (self.table.delete_role(&request.role)?, Reply::RoleDelete(pb::AuthRoleDeleteResponse { header }))
            }
            AuthCommand::RoleGrantPermission(request) => {
                let touched = self.table.grant_permission(&request)?;
                (touched, Reply::RoleGrantPermission(pb::AuthRoleGrantPermissionResponse { header }))
            }
            AuthCommand::RoleRevokePermission(request) => {
                let touched = self.table.revoke_permission(&request)?;
                (touched, Reply::RoleRevokePermission(pb::AuthRoleRevokePermissionResponse { header }))
            }
        };
        self.write_rows(writer, &touched);
        Ok(reply)
    }

    /// Creates a simple token. The user is checked again, because it may have changed after its password was checked.
    fn assign_token(
        &self,
        assign: AssignToken,
        index: u64,
        tokens: &mut Vec<TokenChange>,
    ) -> std::result::Result<String, Error> {
        if !self.table.is_enabled() {
            return Err(Error::AuthNotEnabled);
        }
        let user = self.table.user(assign.user.as_bytes()).ok_or(Error::AuthenticationFailed)?;
        if user.has_no_password() {
            return Err(Error::AuthenticationFailed);
        }
        let token = format!("{}.{index}", assign.letters);
        let AssignToken { user, unix_ms, .. } = assign;
        tokens.push(TokenChange::Assigned { token: token.clone(), user, index, unix_ms });
        Ok(token)
    }

    /// Writes the rows that have changed.
    fn write_rows(&mut self, writer: &mut Writer, touched: &Touched) {
        if !touched.config {
            return;
        }
        self.is_changed = true;
        let config = encode_config(self.table.is_enabled(), self.table.revision());
        writer.table_put(Family::Meta, CONFIG, &config);
        for name in &touched.users {
            let record = self.table.user(name).map(|user| user.record().encode_to_vec());
            put_row(writer, &[USERS[0], name].concat(), record);
        }
        for name in &touched.roles {
            let record = self.table.role(name).map(Message::encode_to_vec);
            put_row(writer, &[ROLES[0], name].concat(), record);
        }
    }
}

fn put_row(writer: &mut Writer, key: &[u8], record: Option<Vec<u8>>) {
    match record {
        Some(record) => writer.table_put(Family::Meta, key, &record),
        None => writer.table_delete(Family::Meta, key),
    }
}

/// The whole auth table in its stored form, as it is written to an etcd snapshot file or read from one.
#[derive(Clone)]
pub struct StoredAuth {
    /// Whether authentication is enabled.
    pub is_enabled: bool,
    /// The auth revision, which grows with each change of users and roles.
    pub revision: u64,
    /// The encoded `authpb::User` messages, by user name.
    pub users: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The encoded `authpb::Role` messages, by role name.
    pub roles: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Reads the auth table from a point-in-time view of the database, to save it in an etcd snapshot file.
pub fn pinned(tables: &PinnedTables<'_>) -> Result<StoredAuth> {
    let (is_enabled, revision) = read_config(tables)?;
    let rows = |range: [&[u8]; 2]| -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let name_and_record = |key: &[u8], value: &[u8]| Some((key[range[0].len()..].to_vec(), value.to_vec()));
        Ok(tables.decoded(Family::Meta, range, name_and_record)?.into_iter().collect())
    };
    Ok(StoredAuth { is_enabled, revision, users: rows(USERS)?, roles: rows(ROLES)? })
}

/// Whether authentication is enabled, and the auth revision.
fn read_config(tables: &impl Tables) -> Result<(bool, u64)> {
    match tables.meta(CONFIG)? {
        Some(row) => decode_config(&row).ok_or_else(|| undecodable(CONFIG)),
        None => Ok((AuthTable::default().is_enabled(), AuthTable::default().revision())),
    }
}

/// Adds the auth table to the state that is being imported from an etcd snapshot file.
pub fn import(import: &mut Import, auth: &StoredAuth) -> Result<()> {
    import.row(Family::Meta, CONFIG, &encode_config(auth.is_enabled, auth.revision))?;
    for (prefix, rows) in [(USERS[0], &auth.users), (ROLES[0], &auth.roles)] {
        for (name, record) in rows {
            import.row(Family::Meta, &[prefix, name].concat(), record)?;
        }
    }
    Ok(())
}

fn encode_config(enabled: bool, revision: u64) -> [u8; 10] {
    let mut config = [FORMAT; 10];
    config[1] = u8::from(enabled);
    config[2..].copy_from_slice(&revision.to_be_bytes());
    config
}

fn decode_config(row: &[u8]) -> Option<(bool, u64)> {
    let ([format, enabled], revision) = row.split_first_chunk::<2>()?;
    let revision = u64::from_be_bytes(revision.try_into().ok()?);
    (*format == FORMAT && *enabled <= 1).then_some((*enabled == 1, revision))
}
