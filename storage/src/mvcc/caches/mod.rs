//! What lets a member answer from memory: a key index for each store, and one cache of values for all of them. The
//! backend remains the truth. Either may be missing at any time, and no result depends on them.
//!
//! The *key index* has every key of a store in order, with the metadata of its uncompacted versions. The *value cache* has
//! values by the revision of their put, so its entries are never outdated.
//!
//! ```text
//! 5 put a=x    6 put b=y    7 put a=z    8 delete b
//!
//! key index     a -> put 7 -> put 5          value cache   5: x   7: z        (6 was evicted)
//!               b -> delete 8 -> put 6
//! ```
//!
//! A list at revision 6 follows each chain to the first version up to 6. That is put 5 for `a`, whose value is cached. For
//! `b` it is put 6, whose value is not. The index shows that change 8 has replaced it, so it takes one lookup of that undo
//! record. A list of keys needs no values, and a put of `c` learns without the backend that its key is new.
//!
//! The writer only appends to an index, and does so before it publishes a revision. After a compaction at 8, the `Indexer`
//! copies `a -> put 7` into a new index in the background, and removes the value 5. Readers finish in the old one.
//!
//! Reading order: `values`, `index`, `store`, and then the modules `cached_scan` and `indexer` beside this one.

pub(super) mod index;
pub(super) mod store;
pub(super) mod values;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::KeyspaceState;
use values::ValueCache;

/// The memory that the stores of a member share for their key indexes and values. Values get what the indexes leave.
pub struct Caches {
    bytes_max: usize,
    has_indexes: bool,
    pub(super) values: ValueCache,
    /// The indexes in use, and the one that is being built.
    index_bytes: AtomicUsize,
    pub(super) building_bytes: AtomicUsize,
    stores_too_large: AtomicUsize,
    /// The stores that the `Indexer` should look at, each at most once.
    pub(super) due: Mutex<VecDeque<Weak<KeyspaceState>>>,
    /// The ids of closed stores that have left values.
    pub(super) closed: Mutex<BTreeSet<u64>>,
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
    /// Takes memory only as it is filled. Without `has_indexes`, every store works as one whose index does not fit.
    pub fn new(bytes_max: usize, has_indexes: bool) -> Arc<Self> {
        let (values, index_bytes, building_bytes, stores_too_large, due, closed) = Default::default();
        Arc::new(Self { bytes_max, has_indexes, values, index_bytes, building_bytes, stores_too_large, due, closed })
    }

    pub fn usage(&self) -> CacheUsage {
        CacheUsage {
            index_bytes: self.index_bytes.load(Relaxed) + self.building_bytes.load(Relaxed),
            value_bytes: self.values.bytes(),
            stores_too_large: self.stores_too_large.load(Relaxed),
        }
    }

    pub(super) fn value_bytes_max(&self) -> usize {
        self.bytes_max.saturating_sub(self.usage().index_bytes)
    }

    /// How large an index may be that has `own_bytes` now. All indexes together get three fifths of the memory, and each
    /// two thirds of what the others leave. So the largest gives way first, and there is room to copy any one of them.
    fn index_bytes_max(&self, own_bytes: usize) -> usize {
        (self.bytes_max / 5 * 3 + own_bytes).saturating_sub(self.index_bytes.load(Relaxed)) / 3 * 2
    }
}
