//! Keeps the key count index up to date. The index divides the keyspace into many intervals and holds the number of
//! keys in each. With the index, a `Range` request can count keys without reading its whole range. While the index is
//! out of date, counting takes longer, but the results are still correct.
//!
//! A timer thread calls [`KeyCountKeeper::step`] for each store that has changed, because a step reads from the disk.

use daymark_state::published::Published;
use daymark_storage::Result;

/// The keys that one step reads, at about 0.3 µs each, which takes a twentieth of a core. Large keys count as several.
const READS_PER_STEP: usize = 8192;
/// Written bytes after which the index is stored. A start after a crash reads up to twice as much to update it.
const STORE_AFTER_BYTES: u64 = 32 << 20;
/// A tenant has this part of both, because a member opens many of them.
const TENANT_PARTS: u64 = 8;

/// Updates the key count index of one store in small steps, and writes it to storage from time to time.
#[derive(Default)]
pub struct KeyCountKeeper {
    /// The written bytes of the keyspace when the index was last stored.
    stored_at: u64,
    /// The compact revision at the last step.
    compact_revision: i64,
}

impl KeyCountKeeper {
    /// Updates a part of the index, and stores it if it would otherwise take long to make. Returns whether work is left.
    pub fn step(&mut self, published: &Published) -> Result<bool> {
        let (keyspace, parts) = (&published.keyspace, if published.tenant.is_some() { TENANT_PARTS } else { 1 });
        let was_counted = keyspace.key_count().is_some();
        let has_more = keyspace.maintain_key_counts(READS_PER_STEP / parts as usize)?;
        if has_more {
            published.activity.note();
        }
        let (written, compact_revision) = (keyspace.written_bytes(), keyspace.compact_revision());
        // Without the history since it was stored, the index would have to be made anew. Tenant zero's flushes store its
        // index, and a tenant has none of its own.
        let has_compacted = std::mem::replace(&mut self.compact_revision, compact_revision) < compact_revision;
        let is_at_risk = published.tenant.is_some() && ((has_compacted && written > 0) || !was_counted);
        if is_at_risk || written - self.stored_at > STORE_AFTER_BYTES / parts {
            keyspace.store_key_counts()?;
            self.stored_at = written;
        }
        Ok(has_more)
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::LogId;
    use daymark_storage::backend::{Backend, Family, MemBackend};
    use daymark_storage::mvcc::{Keyspace, layout};

    use super::*;

    #[test]
    fn the_index_is_stored_after_many_written_bytes() {
        let backend = MemBackend::new();
        let (keyspace, mut writer) = Keyspace::open(backend.clone()).expect("an empty keyspace");
        let (mut keeper, published) = (KeyCountKeeper::default(), Published::new(keyspace.clone(), 1, 1, Vec::new()));
        let mut row = Vec::new();
        for index in 1.. {
            let mut txn = writer.begin();
            txn.put("key".into(), vec![b'v'; 1 << 20].into(), 0).expect("put");
            txn.finish();
            writer.commit(LogId { term: 1, index }).expect("committed");
            writer.publish();
            keeper.step(&published).expect("a step");
            let is_stored = backend.get(Family::Meta, layout::KEY_COUNTS_KEY, &mut row).expect("read");
            assert_eq!(is_stored, keyspace.written_bytes() > STORE_AFTER_BYTES);
            if is_stored {
                break;
            }
        }
    }
}
