//! Tests whether the index knows a number without reading keys. Tests from outside cannot see this.

use bytes::Bytes;

use super::*;
use crate::backend::MemBackend;
use crate::log_id::LogId;
use crate::mvcc::{Keyspace, RangeEnd, Writer};

/// A new index would have to read every remaining key, and until then every count reads its whole range.
#[test]
fn the_index_survives_the_deletion_of_very_many_keys() {
    let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
    let commit = |writer: &mut Writer, index: u64| {
        writer.commit(LogId { term: 1, index }).unwrap();
        writer.publish();
    };
    // The keys are so long that they do not fit into the feed.
    let key = |number: u32| Bytes::from(format!("{number:02000}"));
    let mut txn = writer.begin();
    (0..5_000).for_each(|number| drop(txn.put(key(number), Bytes::new(), 0).unwrap()));
    txn.finish();
    commit(&mut writer, 1);
    while keyspace.maintain_key_counts(4_096).unwrap() {}
    let mut txn = writer.begin();
    txn.delete_range(&KeyRange { start: key(0), end: RangeEnd::Before(key(2_400)) }).unwrap();
    txn.finish();
    commit(&mut writer, 2);
    assert_eq!(keyspace.key_count(), None, "there is a gap");
    keyspace.maintain_key_counts(1).unwrap();
    assert_eq!(keyspace.key_count(), Some(2_600));
}
