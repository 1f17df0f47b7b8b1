//! Checks whether a user may attach keys to a lease, or revoke the lease. Both actions influence when the keys of the
//! lease are deleted, so the user needs write permission for every key that is already attached. While authentication
//! is enabled, the state machine runs this check before it applies a command.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use daymark_core::command::{Command, Identity};
use daymark_storage::mvcc::Writer;

use super::Outcome;
use super::lease::LeaseTable;
use crate::auth::authorize;
use crate::auth::table::AuthTable;

/// The last successful check is remembered for at most this many leases, some 100 bytes each.
const REMEMBERED_MAX: usize = 65_536;

/// A cache that remembers, for each lease, the user who last passed the check. Without the cache, attaching n keys to a
/// lease would take n² checks. The cache is only in memory.
///
/// Invariant: the remembered user may write every key of the lease, according to the users and roles at the time of the
/// check. All keys that were attached since the check were attached by this user.
#[derive(Default)]
pub struct LeasePermissions(BTreeMap<i64, Checked>);

struct Checked {
    user: Bytes,
    /// The auth revision at the time of the check.
    table_revision: u64,
}

impl LeasePermissions {
    /// Finds the leases that `command` revokes, or to which it attaches something. Checks that the user `who` may write
    /// all keys of these leases. If not, returns the error for the client. `table` has the users and roles. `who` is
    /// `None` if the request carried no identity; such a caller passes only if the leases have no keys.
    pub fn check(
        &mut self,
        writer: &Writer,
        leases: &LeaseTable,
        table: &AuthTable,
        who: Option<&Identity>,
        command: &Command,
    ) -> Outcome<()> {
        let ids = authorize::leases_of(command);
        if ids.is_empty() {
            return Ok(());
        }
        if authorize::is_root(table, who) {
            // Root needs no check. But it may attach keys that the remembered user must not write, so the cached checks
            // of these leases no longer hold.
            ids.iter().for_each(|id| self.forget(*id));
            return Ok(());
        }
        for id in ids {
            if who.is_some_and(|who| self.is_remembered(id, who, table.revision())) {
                continue;
            }
            let mut permitted = Ok(());
            leases.visit_keys(writer, id, &mut |key| {
                permitted = authorize::write_key(table, who, key);
                if permitted.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            permitted?;
            match who.filter(|who| who.auth_revision == table.revision()) {
                Some(who) => self.remember(id, who, table.revision()),
                None => self.forget(id),
            }
        }
        Ok(())
    }

    fn is_remembered(&self, lease: i64, who: &Identity, table_revision: u64) -> bool {
        let is_user = |checked: &Checked| checked.user == who.user && checked.table_revision == table_revision;
        // An identity of an older revision is refused when its first key is checked.
        who.auth_revision == table_revision && self.0.get(&lease).is_some_and(is_user)
    }

    fn remember(&mut self, lease: i64, who: &Identity, table_revision: u64) {
        if self.0.len() >= REMEMBERED_MAX {
            self.0.clear();
        }
        // The name is copied, because it is a slice that keeps its whole log entry in memory.
        self.0.insert(lease, Checked { user: Bytes::copy_from_slice(&who.user), table_revision });
    }

    fn forget(&mut self, lease: i64) {
        self.0.remove(&lease);
    }

    /// Forgets all checks. Called while authentication is disabled, because anybody may attach keys then.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(user: &str, auth_revision: u64) -> Identity {
        Identity { user: Bytes::copy_from_slice(user.as_bytes()), auth_revision }
    }

    #[test]
    fn a_check_holds_for_one_user_and_one_table_revision() {
        let mut permissions = LeasePermissions::default();
        let (alice, bob) = (identity("alice", 3), identity("bob", 3));
        permissions.remember(1, &alice, 3);
        assert!(permissions.is_remembered(1, &alice, 3));
        assert!(!permissions.is_remembered(2, &alice, 3) && !permissions.is_remembered(1, &bob, 3));
        assert!(!permissions.is_remembered(1, &alice, 4), "the table has changed");
        assert!(!permissions.is_remembered(1, &identity("alice", 2), 3), "the identity is older than the table");
        permissions.remember(1, &bob, 3);
        assert!(permissions.is_remembered(1, &bob, 3) && !permissions.is_remembered(1, &alice, 3));
        permissions.forget(1);
        assert!(!permissions.is_remembered(1, &bob, 3));
    }

    #[test]
    fn a_remembered_user_does_not_keep_the_log_entry() {
        let (mut permissions, entry) = (LeasePermissions::default(), Bytes::from(vec![b'a'; 1 << 20]));
        permissions.remember(1, &Identity { user: entry.slice(..5), auth_revision: 1 }, 1);
        assert!(entry.is_unique());
    }

    #[test]
    fn remembered_leases_are_bounded() {
        let (mut permissions, alice) = (LeasePermissions::default(), identity("alice", 1));
        (0..=REMEMBERED_MAX as i64).for_each(|lease| permissions.remember(lease, &alice, 1));
        assert_eq!(permissions.0.len(), 1);
    }
}
