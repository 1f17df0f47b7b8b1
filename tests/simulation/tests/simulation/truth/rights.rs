//! A model of users, roles and tokens, which follows the committed log. Each command about them makes a new *version*.
//!
//! A call sees the versions from the newest at its beginning to the newest at its end, and one of them has to explain
//! its answer. A change is committed before it is acknowledged. So no call that begins after the acknowledgement of a
//! revocation can use the right, and none that begins after a grant can miss it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use daymark_api::authpb::permission::Type;
use daymark_core::command::{AuthCommand, Command, Identity};
use daymark_storage::mvcc::KeyValue;

use crate::journal::fail;
use crate::serving::ROOT;

/// A new user has the first one.
pub const PASSWORDS: [&str; 2] = ["first", "second"];

#[derive(Clone)]
pub struct User {
    pub password: &'static str,
    /// The version that made the user or set its password. Older tokens are revoked.
    pub since: usize,
    pub roles: BTreeSet<String>,
}

/// The type of each permission of a role, by key and end of its range.
type Role = BTreeMap<(Bytes, Bytes), Type>;

#[derive(Clone, Default)]
pub struct Version {
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, Role>,
}

impl Version {
    /// Whether `user` has the right `wanted`, to read or to write, on `key`.
    pub fn permits(&self, user: &str, wanted: Type, key: &[u8]) -> bool {
        let roles = self.users.get(user).into_iter().flat_map(|user| &user.roles);
        roles.filter_map(|role| self.roles.get(role)).flatten().any(|((start, end), given)| {
            let contains = start == key || (&start[..]..&end[..]).contains(&key);
            contains && [wanted, Type::Readwrite].contains(given)
        })
    }
}

pub struct Rights {
    versions: Vec<Version>,
    /// The log has only hashes. This is that of the second password.
    pub second_hash: String,
    /// The values of the puts whose user had no right at their place in the log.
    forbidden: BTreeSet<Bytes>,
}

impl Default for Rights {
    fn default() -> Self {
        Self { versions: vec![Version::default()], second_hash: String::new(), forbidden: BTreeSet::new() }
    }
}

impl Rights {
    /// The number of the newest version.
    pub fn version(&self) -> usize {
        self.versions.len() - 1
    }

    pub fn newest(&self) -> &Version {
        &self.versions[self.version()]
    }

    /// The versions from the number `first` on.
    pub fn since(&self, first: usize) -> &[Version] {
        &self.versions[first..]
    }

    /// The next committed command is this one.
    pub(super) fn note_command(&mut self, who: Option<&Identity>, command: &Command) {
        match (command, who) {
            (Command::Auth(AuthCommand::AssignToken(_)), _) => {}
            (Command::Auth(change), _) => {
                let mut next = self.newest().clone();
                self.change(&mut next, change);
                self.versions.push(next);
            }
            (Command::Put(put), Some(Identity { user, .. }))
                if user != ROOT && !self.newest().permits(&String::from_utf8_lossy(user), Type::Write, &put.key) =>
            {
                self.forbidden.insert(put.value.clone());
            }
            _ => {}
        }
    }

    /// A pair is written. This also covers the puts whose clients get no answer.
    pub(super) fn check_write(&self, written: &KeyValue) {
        if self.forbidden.contains(&written.value) {
            fail(format_args!("{written:?} is written without the right"));
        }
    }

    /// Returns `None` if the user or the role does not exist.
    fn change(&self, Version { users, roles }: &mut Version, change: &AuthCommand) -> Option<()> {
        let since = self.versions.len();
        match change {
            AuthCommand::UserAdd(add) => {
                users.entry(add.name.clone()).or_insert(User { password: PASSWORDS[0], since, roles: BTreeSet::new() });
            }
            AuthCommand::UserDelete(delete) => _ = users.remove(&delete.name),
            AuthCommand::UserChangePassword(change) => {
                let user = users.get_mut(&change.name)?;
                (user.password, user.since) =
                    (PASSWORDS[usize::from(change.hashed_password == self.second_hash)], since);
            }
            AuthCommand::UserGrantRole(grant) => {
                roles.get(&grant.role)?;
                users.get_mut(&grant.user)?.roles.insert(grant.role.clone());
            }
            AuthCommand::UserRevokeRole(revoke) => _ = users.get_mut(&revoke.name)?.roles.remove(&revoke.role),
            AuthCommand::RoleAdd(add) => _ = roles.entry(add.name.clone()).or_default(),
            AuthCommand::RoleDelete(delete) => {
                roles.remove(&delete.role)?;
                users.values_mut().for_each(|user| _ = user.roles.remove(&delete.role));
            }
            AuthCommand::RoleGrantPermission(grant) => {
                let given = grant.perm.as_ref()?;
                roles.get_mut(&grant.name)?.insert((given.key.clone(), given.range_end.clone()), given.perm_type());
            }
            AuthCommand::RoleRevokePermission(revoke) => {
                roles.get_mut(&revoke.role)?.remove(&(revoke.key.clone(), revoke.range_end.clone()));
            }
            AuthCommand::Enable | AuthCommand::Disable | AuthCommand::AssignToken(_) => {}
        }
        Some(())
    }
}
