//! [`KeyIndex`], the keys of one store with the records of their versions. A record lacks its inline value here.

use crate::backend::{Version, VersionTree};
use crate::mvcc::layout::{self, Record, Value};

/// Invariants, once it is in use:
/// - it has each version that a key has had from `floor` up to the writer's last batch;
/// - it has the newest record of each key, except for tombstones up to the history floor. The writer copies that record
///   into an undo record, and a pinned read below `floor` finds the key's past only through it.
#[derive(Default)]
pub(in crate::mvcc) struct KeyIndex {
    pub floor: i64,
    pub tree: VersionTree,
}

impl KeyIndex {
    /// Makes `record` the newest one of `key`.
    pub fn append(&self, key: &[u8], record: Record<'_>, scratch: &mut Vec<u8>) {
        let Some(modified) = record.modified() else { return };
        let head = match record {
            Record::Live(meta, Value::Inline(_)) => Record::Live(meta, Value::Inline(b"")),
            record => record,
        };
        scratch.clear();
        layout::encode_record(&head, scratch);
        self.tree.append(key, [(modified.main, &scratch[..], record.inline().len())]);
    }

    /// Appends `versions` of another index, which come newest first.
    pub fn copy(&self, key: &[u8], versions: &[Version<'_>]) {
        self.tree.append(key, versions.iter().rev().map(|it| (it.revision(), it.record(), it.value_len())));
    }
}

/// The record of `version`. It lacks [`Version::value_len`] bytes of an inline value.
#[inline]
pub(in crate::mvcc) fn record_of(version: Version<'_>) -> Record<'_> {
    layout::decode_record(version.record()).expect("the index has encoded it")
}

/// `newest`, and then all older versions.
pub(in crate::mvcc) fn chain(newest: Version<'_>) -> impl Iterator<Item = Version<'_>> {
    std::iter::successors(Some(newest), |version| version.older())
}
