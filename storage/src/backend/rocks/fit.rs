//! Adapts an open [`RocksBackend`] to the memory of its member and to the size of its files, which both change.

use std::sync::atomic::{AtomicBool, Ordering};

use super::{RocksBackend, RocksOptions};
use crate::backend::{BackendMemory, Family, readers};
use crate::error::Result;

/// Filters and indexes take at most about this part of a file that has a Bloom filter, and of one that has none.
const FILTERED_SHARE: u64 = 16;
const UNFILTERED_SHARE: u64 = 128;

/// Whether the page cache has room for all files of the member's database. Like the page cache, this is one for the process.
static DO_FILES_FIT: AtomicBool = AtomicBool::new(false);

/// Whether the calling thread may read a whole file into the page cache, see `read_times.cc`. A write or a short read must
/// not wait for that, and files that do not fit would only evict each other.
#[unsafe(no_mangle)]
extern "C" fn daymark_may_read_through() -> bool {
    readers::is_in_bulk() && DO_FILES_FIT.load(Ordering::Relaxed)
}

impl RocksBackend {
    /// See [`Backend::fit_to`](crate::backend::Backend::fit_to).
    pub(super) fn fit(&self, memory: BackendMemory) -> Result<usize> {
        let (mut file_bytes, mut filter_bytes) = (0, 0);
        for family in self.families() {
            let bytes = self.property(family, "rocksdb.live-sst-files-size")?;
            let has_filter = matches!(family, Family::Current | Family::Tenants | Family::Next);
            file_bytes += bytes;
            filter_bytes += bytes / if has_filter { FILTERED_SHARE } else { UNFILTERED_SHARE };
        }
        DO_FILES_FIT.store(file_bytes <= memory.page_cache_bytes, Ordering::Relaxed);
        // Without this room, each lookup in a large store would read filters of a megabyte or more.
        let borrowed = memory.spare_bytes.min(filter_bytes as usize);
        let memory_budget_bytes = memory.budget_bytes.min(self.options.memory_budget_bytes);
        self.cache.clone().set_capacity(memory_budget_bytes + borrowed);
        let lowered = RocksOptions { memory_budget_bytes, ..self.options.clone() };
        self.memtables.set_buffer_size(lowered.memtable_bytes(u64::MAX).min(self.sizes.memtable_bytes));
        Ok(borrowed)
    }
}
