//! Keeps the key count index up to date. The index divides the keyspace into many intervals and holds the number of
//! keys in each. With the index, a `Range` request can count keys without reading its whole range. While the index is
//! out of date, counting takes longer, but the results are still correct.
//!
//! A dedicated timer thread calls [`KeyCountKeeper::step`] regularly, because a step reads from the disk.

use std::sync::Arc;

use daymark_state::published::Published;
use daymark_storage::Result;

/// The keys that one step reads, at about 0.3 µs each, which takes a twentieth of a core. Large keys count as several.
const READS_PER_STEP: usize = 8192;
/// Written bytes after which the index is stored. A start after a crash reads up to twice as much to update it.
const STORE_AFTER_BYTES: u64 = 32 << 20;

/// Updates the key count index in small steps, and writes it to storage from time to time.
pub struct KeyCountKeeper {
    published: Arc<Published>,
    /// The written bytes of the keyspace when the index was last stored.
    stored_at: u64,
}

impl KeyCountKeeper {
    /// Creates a keeper for the keyspace in `published`, the member's shared state.
    pub fn new(published: Arc<Published>) -> Self {
        let stored_at = published.keyspace.written_bytes();
        Self { published, stored_at }
    }

    /// Updates a part of the index. Also stores the index, if many bytes were written to the keyspace since the index
    /// was last stored.
    pub fn step(&mut self) -> Result<()> {
        let keyspace = &self.published.keyspace;
        if keyspace.maintain_key_counts(READS_PER_STEP)? {
            self.published.activity.note();
        }
        let written = keyspace.written_bytes();
        if written - self.stored_at > STORE_AFTER_BYTES {
            keyspace.store_key_counts()?;
            self.stored_at = written;
        }
        Ok(())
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
        let mut keeper = KeyCountKeeper::new(Published::new(keyspace.clone(), 1, 1, Vec::new()));
        let mut row = Vec::new();
        for index in 1.. {
            let mut txn = writer.begin();
            txn.put("key".into(), vec![b'v'; 1 << 20].into(), 0).expect("put");
            txn.finish();
            writer.commit(LogId { term: 1, index }).expect("committed");
            writer.publish();
            keeper.step().expect("a step");
            let is_stored = backend.get(Family::Meta, layout::KEY_COUNTS_KEY, &mut row).expect("read");
            assert_eq!(is_stored, keyspace.written_bytes() > STORE_AFTER_BYTES);
            if is_stored {
                break;
            }
        }
    }
}
