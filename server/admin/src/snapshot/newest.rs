//! [`NewestChanges`], which tells the current version of a key in a snapshot from its history.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use daymark_storage::mvcc::Revision;

use super::{Change, EtcdFile};
use crate::Result;

/// The position of each key's last change before the compact revision. A file has earlier ones, too, if its compaction
/// was under way, or if the restore raises the revision. Keys are held as hashes of 128 bits, so that a store with long
/// keys needs no more memory.
#[derive(Default)]
pub struct NewestChanges {
    hashers: [RandomState; 2],
    positions: BTreeMap<[u64; 2], Revision>,
}

/// Calls `visit` with the last put of each key that exists at the revision of `file`.
pub(crate) fn current_keys(file: &EtcdFile, mut visit: impl FnMut(Change) -> Result<()>) -> Result<()> {
    let newest = NewestChanges::before(file, i64::MAX)?;
    file.changes(|change| {
        // A raised revision is a record with an empty key.
        let exists = !change.is_delete && !change.kv.key.is_empty() && newest.contains(&change);
        if exists { visit(change) } else { Ok(()) }
    })
}

impl NewestChanges {
    pub fn before(file: &EtcdFile, compact: i64) -> Result<Self> {
        let mut newest = Self::default();
        if compact > 0 {
            file.changes(|change| -> Result<()> {
                if change.at.main < compact {
                    newest.positions.insert(newest.hash(&change), change.at);
                }
                Ok(())
            })?;
        }
        Ok(newest)
    }

    pub fn contains(&self, change: &Change) -> bool {
        self.positions.get(&self.hash(change)) == Some(&change.at)
    }

    fn hash(&self, change: &Change) -> [u64; 2] {
        self.hashers.each_ref().map(|hasher| hasher.hash_one(&change.kv.key))
    }
}
