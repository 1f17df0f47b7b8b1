//! Starts a RocksDB compaction for files that contain many tombstones of deleted keys. Daymark calls a RocksDB
//! compaction a merge, to distinguish it from etcd's compaction of the key history.
//!
//! Tombstones slow down reads and deletes, which must skip each one. Transactions are applied one at a time, so a
//! transaction that meets many tombstones delays all later writes. The keyspace records the key range in which a read
//! or a delete has met many tombstones. [`super::upkeep`] regularly calls [`TombstoneMerger::step`], which merges the
//! files of that range.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use daymark_state::published::{DiskSpace, Published};

/// Merges take at most a tenth of the time: each is followed by a pause of this many times its
/// duration, and of this length at least.
const PAUSE_FACTOR: u32 = 9;
const PAUSE_MIN: Duration = Duration::from_secs(60);

/// Runs one merge at a time, with pauses in between.
pub struct TombstoneMerger {
    published: Arc<Published>,
    /// The thread of the last merge and of the pause after it. A merge may take minutes, so a member that stops does
    /// not wait for this thread.
    merge: Option<JoinHandle<()>>,
}

impl TombstoneMerger {
    /// Creates a merger for the keyspace in `published`, the member's shared state.
    pub fn new(published: Arc<Published>) -> Self {
        Self { published, merge: None }
    }

    /// Starts a merge on a new thread if the keyspace has recorded a range with many tombstones. Starts none while the
    /// previous merge or the pause after it lasts, or if the disk has too little space for a merge.
    pub fn step(&mut self) {
        let keyspace = self.published.keyspace.clone();
        if !keyspace.has_tombstones_to_merge() {
            return;
        }
        let is_busy = self.merge.as_ref().is_some_and(|merge| !merge.is_finished());
        if is_busy || self.published.disk_space() != DiskSpace::Ok || !self.published.has_space_to_merge() {
            // The tombstones may be gone before a merge could begin.
            return keyspace.discard_tombstone_report();
        }
        let work = move || {
            let begun = Instant::now();
            match keyspace.merge_tombstones() {
                Ok(()) => tracing::info!("merged files that were full of deleted keys"),
                Err(error) => {
                    tracing::warn!(%error, "deleted keys stay in the files: reads of their range take longer")
                }
            }
            drop(keyspace);
            thread::sleep((PAUSE_FACTOR * begun.elapsed()).max(PAUSE_MIN));
        };
        match thread::Builder::new().name("merge".into()).spawn(work) {
            Ok(merge) => self.merge = Some(merge),
            Err(error) => tracing::warn!(%error, "the thread \"merge\" could not be started"),
        }
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::LogId;
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::{KeyRange, Keyspace, Writer};

    use super::*;
    use daymark_core::limits;

    /// Writes many tombstones, and reads past them.
    fn meet_tombstones(published: &Published, writer: &mut Writer, index: u64) {
        let mut txn = writer.begin();
        for number in 0..20_000_u32 {
            txn.put(number.to_be_bytes().to_vec().into(), "value".into(), 0).expect("put");
        }
        txn.finish();
        let mut txn = writer.begin();
        assert_eq!(txn.delete_range(&KeyRange::all()).expect("deleted").len(), 20_000);
        txn.finish();
        writer.compact(writer.latest_revision()).expect("compacted");
        writer.commit(LogId { term: 1, index }).expect("committed");
        writer.publish();
        published.keyspace.drop_history().expect("dropped");
        assert!(!published.keyspace.has_tombstones_to_merge(), "no read has met them");
        assert!(writer.begin().delete_range(&KeyRange::all()).expect("read").is_empty());
        assert!(published.keyspace.has_tombstones_to_merge());
    }

    #[test]
    fn merges_need_free_disk_space_and_pauses() {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        let mut keeper = TombstoneMerger::new(published.clone());
        let mut check = || {
            keeper.step();
            keeper.merge.as_ref().map(|merge| merge.thread().id())
        };
        meet_tombstones(&published, &mut writer, 1);
        published.set_free_bytes(limits::DISK_HARD_RESERVE_BYTES);
        assert_eq!(check(), None, "there is not enough disk space");
        published.set_free_bytes(u64::MAX);
        assert_eq!(check(), None, "no read has met tombstones since");
        meet_tombstones(&published, &mut writer, 2);
        let merge = check();
        assert!(merge.is_some());
        while published.keyspace.has_tombstones_to_merge() {
            thread::yield_now();
        }
        meet_tombstones(&published, &mut writer, 3);
        assert_eq!(check(), merge, "the pause has not ended");
    }
}
