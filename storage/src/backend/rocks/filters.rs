//! The compaction filters, with which RocksDB drops what no read needs whenever it merges files. In this file a
//! compaction is such a merge, not etcd's Compact request.

use std::ffi::CStr;
use std::sync::Arc;

use rocksdb::compaction_filter::{CompactionFilter, Decision};
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use crate::backend::Family;
use crate::backend::scope::{Droppable, Scopes, Sieve};

const NAME: &CStr = c"daymark.garbage";

/// What the filters of one database may drop.
#[derive(Default)]
pub(super) struct Garbage {
    pub own: Droppable,
    pub scopes: Scopes,
}

/// Makes the filter for each compaction of one column family.
pub(super) struct Filters {
    pub family: Family,
    pub garbage: Arc<Garbage>,
}

impl CompactionFilterFactory for Filters {
    type Filter = Filter;

    fn create(&mut self, context: CompactionFilterContext) -> Filter {
        let reaches_last_level = context.is_full_compaction || context.is_manual_compaction;
        Filter { family: self.family, garbage: self.garbage.clone(), sieve: Sieve::default(), reaches_last_level }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// The filter of one compaction.
pub(super) struct Filter {
    family: Family,
    garbage: Arc<Garbage>,
    sieve: Sieve,
    /// Above the last level, RocksDB replaces a dropped row by a marker of its own. A scan pays for that marker as for a
    /// tombstone, but cannot see it, and so could neither bound nor skip it.
    reaches_last_level: bool,
}

impl CompactionFilter for Filter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> Decision {
        let is_garbage = match self.family {
            Family::Tenants => self.sieve.is_garbage(&self.garbage.scopes, key, value, self.reaches_last_level),
            family => self.garbage.own.has(family, key, value, self.reaches_last_level),
        };
        if is_garbage { Decision::Remove } else { Decision::Keep }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
