//! The compaction filters, with which RocksDB drops what no read needs whenever it merges files. In this file a
//! compaction is such a merge, not etcd's Compact request.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::backend::{DeadValues, Family};
use crate::mvcc::layout;

const NAME: &CStr = c"daymark.garbage";

/// What the filters of one database may drop.
#[derive(Default)]
pub(super) struct Droppable {
    /// The history floor, the oldest revision whose records must be kept.
    pub floor: AtomicI64,
    pub values: DeadValues,
}

/// Makes the filter for each compaction of one column family.
pub(super) struct Filters {
    pub family: Family,
    pub droppable: Arc<Droppable>,
}

impl CompactionFilterFactory for Filters {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        let reaches_last_level = context.is_full_compaction || context.is_manual_compaction;
        Filter { family: self.family, droppable: self.droppable.clone(), reaches_last_level }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The filter of one compaction.
pub(super) struct Filter {
    family: Family,
    droppable: Arc<Droppable>,
    /// Above the last level, RocksDB replaces a dropped row by a marker of its own. A scan pays for that marker as for a
    /// tombstone, but cannot see it, and so could neither bound nor skip it.
    reaches_last_level: bool,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        let floor = self.droppable.floor.load(Ordering::Acquire);
        let is_garbage = match self.family {
            Family::Current => self.reaches_last_level && layout::is_old_tombstone(value, floor),
            Family::Undo | Family::Next => layout::is_below_floor(key, floor),
            Family::Meta => layout::is_old_shortcut(key, floor),
            Family::Large => self.droppable.values.contains(key),
            Family::Lease => false,
        };
        if is_garbage { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
