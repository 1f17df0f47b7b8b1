//! A digest of what etcd's hash of the keys leaves out: users, roles and leases. Members that were restored from different
//! snapshots of one revision differ only in these.

use daymark_api::authpb;
use daymark_etcd_files::EtcdData;
use daymark_storage::codec::crc32c_append;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::convert::may_change_tables;

/// So many entries are searched for the last change. That covers the lag between healthy members, and delays nothing.
const ENTRIES_MAX: usize = 10_000;

/// These tables have no revisions. So the digest comes with the stretch of the log in which they did not change, and two
/// digests are compared only if their stretches overlap.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TablesDigest {
    /// The tables were the same after each of the committed entries `first..=last`.
    first: u64,
    last: u64,
    hash: u32,
}

impl TablesDigest {
    /// `None` if the tables cannot be read, or if the log has a change after the database's index. etcd 3.4 does not
    /// record each such change in that index, so the database may or may not have it.
    pub fn of(data: &EtcdData) -> Option<Self> {
        let applied = data.database.applied.index;
        if data.log.after(applied).iter().any(|entry| may_change_tables(data, entry)) {
            return None;
        }
        let mut first = applied;
        for entry in data.log.entries.iter().rev().filter(|entry| entry.id.index <= applied).take(ENTRIES_MAX) {
            if entry.id.index != first || may_change_tables(data, entry) {
                break;
            }
            first -= 1;
        }
        Some(Self { first, last: data.committed(), hash: hash(data)? })
    }

    /// Whether both members have the same tables. `None` if that is unknown.
    pub fn equals(self, other: Self) -> Option<bool> {
        (self.first.max(other.first) <= self.last.min(other.last)).then_some(self.hash == other.hash)
    }
}

/// Leaves out what may differ among healthy members: etcd 3.4 salts a password on each of them, its auth revision drifts,
/// and the least TTL of a lease depends on a member's flags.
fn hash(data: &EtcdData) -> Option<u32> {
    let (auth, leases) = (data.database.file.auth().ok()?, data.database.file.leases().ok()?);
    let mut hash = u32::from(auth.is_enabled);
    for user in auth.users.values() {
        let authpb::User { name, roles, .. } = authpb::User::decode(&user[..]).ok()?;
        hash = crc32c_append(hash, &authpb::User { name, roles, ..Default::default() }.encode_to_vec());
    }
    hash = auth.roles.values().fold(hash, |hash, role| crc32c_append(hash, role));
    Some(leases.iter().fold(hash, |hash, lease| crc32c_append(hash, &lease.id.to_be_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_compared_only_at_a_common_entry() {
        let own = TablesDigest { first: 5, last: 9, hash: 1 };
        for (first, last, hash, expected) in
            [(9, 12, 1, Some(true)), (2, 5, 2, Some(false)), (10, 12, 2, None), (2, 4, 2, None)]
        {
            assert_eq!(own.equals(TablesDigest { first, last, hash }), expected);
        }
    }
}
