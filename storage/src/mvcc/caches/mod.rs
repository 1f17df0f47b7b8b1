//! What lets a member answer from memory: a key index for each store, and one cache of values for all of them. The
//! backend remains the truth. Either may be missing at any time, and no result depends on them.
//!
//! The *key index* has every key of a store in order, with the metadata of its uncompacted versions. The *value cache* has
//! values by the revision of their put, so its entries are never outdated.
//!
//! ```text
//! 5 put a=x    6 put b=y    7 put a=z    8 delete b
//!
//! key index     a -> put 7 -> put 5          value cache   5: x   7: z        (6 was read only once)
//!               b -> delete 8 -> put 6
//! ```
//!
//! A list at revision 6 follows each chain to the first version up to 6. That is put 5 for `a`, whose value is cached. For
//! `b` it is put 6, whose value is not. The index shows that change 8 has replaced it, so it takes one lookup of that undo
//! record. A list of keys needs no values, and a put of `c` learns without the backend that its key is new.
//!
//! The writer only appends to an index, and does so before it publishes a revision. After a compaction at 8, the `Indexer`
//! copies `a -> put 7` into a new index in the background. Readers finish in the old one, and the value 5 ages out.
//!
//! Reading order: `values`, `index`, `store`, and then the modules `cached_scan` and `indexer` beside this one.

pub(super) mod index;
mod recent;
pub(super) mod store;
pub(super) mod values;

use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::KeyspaceState;
use values::ValueCache;

/// The memory that the stores of a member share for their key indexes and values. Values get what the indexes leave.
pub struct Caches {
    bytes_max: AtomicUsize,
    /// What the backend uses of that. Only values give way to it.
    lent_bytes: AtomicUsize,
    has_indexes: bool,
    pub(super) values: ValueCache,
    /// The indexes in use, and the one that is being built.
    index_bytes: AtomicUsize,
    pub(super) building_bytes: AtomicUsize,
    stores_too_large: AtomicUsize,
    /// The stores that the `Indexer` should look at, each at most once.
    pub(super) due: Mutex<VecDeque<Weak<KeyspaceState>>>,
}

/// How [`Caches`] are used.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct CacheUsage {
    pub index_bytes: usize,
    pub value_bytes: usize,
    /// The stores whose index was given up.
    pub stores_too_large: usize,
}

impl Caches {
    /// How often [`Caches::age`] has to be called.
    pub const TICK: Duration = values::TICK;

    /// Takes memory only as it is filled. Without `has_indexes`, every store works as one whose index does not fit.
    pub fn new(bytes_max: usize, has_indexes: bool) -> Arc<Self> {
        let (lent_bytes, index_bytes, building_bytes, stores_too_large, due) = Default::default();
        let (bytes_max, values) = (bytes_max.into(), ValueCache::new(bytes_max));
        Arc::new(Self {
            bytes_max,
            lent_bytes,
            has_indexes,
            values,
            index_bytes,
            building_bytes,
            stores_too_large,
            due,
        })
    }

    /// Changes the memory to `bytes_max`, of which values must leave `lent_bytes` to the backend. Values are dropped at
    /// once, and an index that no longer fits at the next write to its store. For background work, which may wait.
    pub fn resize(&self, bytes_max: usize, lent_bytes: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
        self.lent_bytes.store(lent_bytes, Relaxed);
        self.values.trim(self.value_bytes_max());
    }

    /// Drops the values that have not been needed for some minutes. For background work, which may wait.
    pub fn age(&self) {
        self.values.age();
    }

    pub fn usage(&self) -> CacheUsage {
        CacheUsage {
            index_bytes: self.index_bytes.load(Relaxed) + self.building_bytes.load(Relaxed),
            value_bytes: self.values.bytes(),
            stores_too_large: self.stores_too_large.load(Relaxed),
        }
    }

    /// What the indexes leave.
    fn spare_bytes(&self) -> usize {
        let index_bytes = self.index_bytes.load(Relaxed) + self.building_bytes.load(Relaxed);
        self.bytes_max.load(Relaxed).saturating_sub(index_bytes)
    }

    pub(super) fn value_bytes_max(&self) -> usize {
        self.spare_bytes().saturating_sub(self.lent_bytes.load(Relaxed))
    }

    /// How large an index may be that has `own_bytes` now. Each gets seven eighths of what the others leave, so the
    /// largest gives way first.
    fn index_bytes_max(&self, own_bytes: usize) -> usize {
        (self.bytes_max.load(Relaxed) + own_bytes).saturating_sub(self.index_bytes.load(Relaxed)) / 8 * 7
    }
}
