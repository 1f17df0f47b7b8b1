//! [`StoreCaches`], one store's part of the [`Caches`]: what its readers and its writer use, and when it has an index.
//!
//! ```text
//! unused --used--> being built --> in use --compacted--> in use and being copied, or being built --> in use ...
//!                       ^  \          |
//!        fits with a margin \--> given up, because it has outgrown its memory
//! ```

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};

use arc_swap::{ArcSwapOption, Guard};
use parking_lot::Mutex;

use super::Caches;
use super::index::KeyIndex;
use super::values::{COPIED_BYTES_MAX, Offer};
use crate::mvcc::KeyspaceState;
use crate::mvcc::layout::{self, Position, Record, Value};
use crate::mvcc::revision::Revision;

/// A store gets an index once so many of its records were read or written. So idle tenants take no memory.
const USES_MIN: usize = 64;
/// An index is copied once compactions have freed data of this part of its size. That bounds its garbage, and the
/// cost of copying for each write.
const GARBAGE_SHARE: u64 = 5;
/// With keys of usual lengths, an index takes at most so many times its least size, and so much more for each change.
const RECORD_BYTES_FACTOR: usize = 4;
const CHANGE_BYTES_MAX: usize = 320;
/// A larger value is cached only when it is read. Its copy would delay other writes, and saves little of a read.
const WRITTEN_BYTES_MAX: usize = 64 << 10;

/// A change of a key, as the writer tells it to the caches.
pub(in crate::mvcc) struct KeyChange<'a> {
    pub key: &'a [u8],
    pub record: Record<'a>,
    /// The value of `record`, if that only refers to it.
    pub separate: Option<&'a [u8]>,
    /// The put whose value the key has had before.
    pub replaced: Option<Revision>,
}

pub(in crate::mvcc) struct StoreCaches {
    pub all: Arc<Caches>,
    id: u64,
    state: Weak<KeyspaceState>,
    /// Changes only under the lock of `feed`.
    index: ArcSwapOption<KeyIndex>,
    /// Shared by the writer and the `Indexer`, but not by readers.
    feed: Mutex<IndexFeed>,
    /// Counts up to [`USES_MIN`].
    uses: AtomicUsize,
    /// Whether the store is in [`Caches::due`].
    is_due: AtomicBool,
    is_given_up: AtomicBool,
}

/// What the writer tells the `Indexer`. Sizes of *data* are those that count against the quota.
#[derive(Default)]
struct IndexFeed {
    /// After the writer's last batch, which may not be in the backend yet.
    revision: i64,
    compact_revision: i64,
    data_bytes: u64,
    /// The most data since the last compaction, and between that one and the one before.
    peak_bytes: [u64; 2],
    /// The number of changes in the same two periods.
    changes: [usize; 2],
    /// The data that is compacted, but still in the index.
    garbage_bytes: u64,
    /// During a build: the changes that it has yet to take.
    backlog: Option<Box<KeyIndex>>,
    /// This store's part of [`Caches::index_bytes`].
    index_bytes: usize,
    /// How often the index was given up, and its size for each byte of data the last time.
    failures: u32,
    density: f64,
}

/// What a build begins with. Later changes gather in the backlog.
pub(in crate::mvcc) struct BuildStart {
    pub revision: i64,
    pub compact_revision: i64,
    /// The index in use.
    pub old: Option<Arc<KeyIndex>>,
}

impl StoreCaches {
    pub fn new(all: Arc<Caches>, id: u64, state: Weak<KeyspaceState>) -> Self {
        let (index, feed, uses, is_due, is_given_up) = Default::default();
        Self { all, id, state, index, feed, uses, is_due, is_given_up }
    }

    /// An index that is no longer in use gets no changes. So choose the revision first, and keep this for one read.
    #[inline]
    pub fn index(&self) -> Guard<Option<Arc<KeyIndex>>> {
        self.index.load()
    }

    #[inline]
    pub fn value(&self, put: Revision, is_replaced: bool) -> Option<Arc<[u8]>> {
        self.all.values.get((self.id, put), is_replaced)
    }

    /// Notes that a client has read the value of `put` from the backend. The put must belong to a finished batch, because
    /// the revision of an aborted transaction is used again.
    pub fn note_read(&self, put: Revision, value: &[u8], is_separate: bool) {
        if let Some(offer) = self.offer(put, value, is_separate) {
            self.all.values.note_read(offer, self.all.value_bytes_max());
        }
    }

    fn offer<'a>(&self, put: Revision, value: &'a [u8], is_separate: bool) -> Option<Offer<'a>> {
        // Without an index, an inline value is read together with its key.
        let is_of_use = is_separate || (self.all.has_indexes && !self.is_given_up.load(Relaxed));
        is_of_use.then_some(Offer { key: (self.id, put), value, is_separate })
    }

    /// Counts records that an index might have served.
    #[inline]
    pub fn note_use(&self, records: usize) {
        if self.uses.load(Relaxed) < USES_MIN && self.uses.fetch_add(records, Relaxed) + records >= USES_MIN {
            self.call_indexer();
        }
    }

    /// Lets the `Indexer` look at this store.
    pub fn call_indexer(&self) {
        if self.all.has_indexes && self.uses.load(Relaxed) >= USES_MIN && !self.is_due.swap(true, Relaxed) {
            self.all.due.lock().push_back(self.state.clone());
        }
    }

    // What the writer does.

    /// The newest encoded record of `key`, or `Some(None)` if it has none. `None` if that takes the backend.
    pub fn newest(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let index = self.index();
        let Some(newest) = index.as_ref()?.tree.newest(key) else { return Some(None) };
        if newest.value_len() == 0 {
            return Some(Some(newest.record().to_vec()));
        }
        // An inline value is the end of its record.
        let (put, whole) = (layout::modified_of(newest.record())?, |value: &[u8]| [newest.record(), value].concat());
        Some(Some(match newest.value_len() {
            ..=COPIED_BYTES_MAX => self.all.values.inspect((self.id, put), true, |entry| whole(&entry.bytes))?,
            _ => whole(&self.value(put, true)?),
        }))
    }

    /// Adds `changes`, after which the store is at `position`.
    pub fn add_changes<'a>(
        &self,
        changes: impl Iterator<Item = KeyChange<'a>>,
        position: &Position,
        data_bytes: u64,
        scratch: &mut Vec<u8>,
    ) {
        let feed = &mut *self.feed.lock();
        let index = self.index();
        for KeyChange { key, record, separate, replaced } in changes {
            for index in [index.as_deref(), feed.backlog.as_deref()].into_iter().flatten() {
                index.append(key, record, scratch);
            }
            if let Some(old) = replaced {
                let new = match (record, separate) {
                    (Record::Live(meta, Value::Inline(value)), _) | (Record::Live(meta, _), Some(value))
                        if value.len() <= WRITTEN_BYTES_MAX =>
                    {
                        self.offer(meta.modified, value, separate.is_some())
                    }
                    _ => None,
                };
                self.all.values.note_replaced(key, (self.id, old), new, self.all.value_bytes_max());
            }
            self.note_use(1);
            feed.changes[0] += 1;
        }
        (feed.revision, feed.compact_revision) = (position.current_revision, position.compact_revision);
        (feed.data_bytes, feed.peak_bytes[0]) = (data_bytes, data_bytes.max(feed.peak_bytes[0]));
        let bytes = index.as_deref().or(feed.backlog.as_deref()).map_or(0, |index| index.tree.bytes());
        if bytes > 0 && self.fits(feed, bytes) && index.is_some() && bytes > feed.index_bytes {
            self.count_index(feed, bytes);
        }
    }

    /// Notes a compaction that has freed `data_bytes`.
    pub fn note_compacted(&self, data_bytes: u64) {
        let mut feed = self.feed.lock();
        (feed.peak_bytes, feed.changes) = ([0, feed.peak_bytes[0]], [0, feed.changes[0]]);
        feed.garbage_bytes += data_bytes;
    }

    // What the `Indexer` does.

    /// Begins a backlog if an index should be built now. A first index would have at least `bytes_min`.
    pub fn begin_build(&self, history_floor: i64, bytes_min: usize) -> Option<BuildStart> {
        self.is_due.store(false, Relaxed);
        let feed = &mut *self.feed.lock();
        let mut old = self.index.load_full();
        match &old {
            Some(old) if history_floor <= old.floor => return None,
            Some(_) if feed.garbage_bytes < feed.index_bytes as u64 / GARBAGE_SHARE => return None,
            // Some garbage stays, because a pin or a flush holds the floor back.
            Some(_) if history_floor < feed.compact_revision => feed.garbage_bytes /= 2,
            Some(_) => feed.garbage_bytes = 0,
            None => {
                feed.garbage_bytes = 0;
                // The peak counts, or each compaction would bring back an index that does not last until the next one.
                let expected = feed.density * feed.peak_bytes[0].max(feed.peak_bytes[1]) as f64;
                // The density is that of the last failure, and a few large values may have replaced many small ones since.
                let of_records =
                    bytes_min * RECORD_BYTES_FACTOR + (feed.changes[0] + feed.changes[1]) * CHANGE_BYTES_MAX;
                let expected = expected.min(of_records as f64);
                let margin = 1.0 + f64::from(feed.failures) / 3.0;
                if expected * margin > self.all.index_bytes_max(0) as f64 || !self.fits(feed, bytes_min) {
                    return None;
                }
            }
        }
        // Without room for a copy beside it, the index is built from the backend again. Reads go there meanwhile.
        if old.take_if(|_| self.all.spare_bytes() < feed.index_bytes).is_some() {
            self.index.store(None);
            self.count_index(feed, 0);
        }
        feed.backlog = Some(Box::default());
        Some(BuildStart { revision: feed.revision, compact_revision: feed.compact_revision, old })
    }

    /// Whether a build may go on that has reached `bytes`.
    pub fn may_build(&self, bytes: usize) -> bool {
        let feed = &mut *self.feed.lock();
        let Some(backlog) = &feed.backlog else { return false };
        let bytes = bytes + backlog.tree.bytes();
        self.all.building_bytes.store(bytes, Relaxed);
        // A copy has a part of what the index in use has, and the writer watches that one.
        feed.index_bytes > 0 || self.fits(feed, bytes)
    }

    /// Takes the changes since the last call. Without `goes_on`, this ends the build.
    pub fn take_backlog(&self, goes_on: bool) -> Option<Box<KeyIndex>> {
        let mut feed = self.feed.lock();
        let backlog = feed.backlog.take()?;
        feed.backlog = goes_on.then(Box::default);
        Some(backlog)
    }

    /// Puts `index` to use, after `catch_up` has given it the last changes. The writer waits meanwhile.
    pub fn end_build(&self, index: KeyIndex, catch_up: impl FnOnce(&KeyIndex, &KeyIndex)) {
        let feed = &mut *self.feed.lock();
        let Some(backlog) = feed.backlog.take() else { return };
        catch_up(&index, &backlog);
        self.count_index(feed, index.tree.bytes());
        self.index.store(Some(Arc::new(index)));
        if self.is_given_up.swap(false, Relaxed) {
            self.all.stores_too_large.fetch_sub(1, Relaxed);
            tracing::info!(bytes = feed.index_bytes, "the key index of a store fits into memory again");
        }
    }

    /// Gives the index up if it may not have `bytes`.
    fn fits(&self, feed: &mut IndexFeed, bytes: usize) -> bool {
        let limit = self.all.index_bytes_max(feed.index_bytes);
        if bytes <= limit {
            return true;
        }
        self.index.store(None);
        self.count_index(feed, 0);
        feed.backlog = None;
        feed.density = bytes as f64 / (feed.data_bytes + feed.garbage_bytes).max(1) as f64;
        if !self.is_given_up.swap(true, Relaxed) {
            feed.failures += 1;
            self.all.stores_too_large.fetch_add(1, Relaxed);
            tracing::info!(limit, "the key index of a store exceeds the memory budget; its keys are read from disk");
        }
        false
    }

    fn count_index(&self, feed: &mut IndexFeed, bytes: usize) {
        self.all.index_bytes.fetch_add(bytes.wrapping_sub(feed.index_bytes), Relaxed);
        feed.index_bytes = bytes;
    }
}

impl Drop for StoreCaches {
    fn drop(&mut self) {
        self.count_index(&mut self.feed.lock(), 0);
        self.all.stores_too_large.fetch_sub(self.is_given_up.load(Relaxed).into(), Relaxed);
    }
}
