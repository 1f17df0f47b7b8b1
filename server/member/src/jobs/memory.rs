//! [`MemoryUpkeep`] keeps the caches within the memory that the member has now, and lets their values age.

use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_core::{limits, memory};
use daymark_storage::Result;
use daymark_storage::backend::BackendMemory;
use daymark_storage::mvcc::{Caches, Keyspace};

/// About the time that a member takes to notice a new memory limit.
const INTERVAL: Duration = Duration::from_secs(2);

/// Divides the budget for reads. Key indexes come first, then the filters and indexes of RocksDB's files, and then values.
pub struct MemoryUpkeep {
    keyspace: Arc<Keyspace>,
    /// `--daymark-memory-budget-bytes`.
    given_bytes: u64,
    next_step: Instant,
    aged: Instant,
}

impl MemoryUpkeep {
    /// `keyspace` is that of tenant zero, whose backend and caches all stores share.
    pub fn new(keyspace: Arc<Keyspace>, given_bytes: u64) -> Self {
        Self { keyspace, given_bytes, next_step: Instant::now(), aged: Instant::now() }
    }

    /// Does what is due. This may wait for the disk.
    pub fn step(&mut self) -> Result<()> {
        if Instant::now() < self.next_step {
            return Ok(());
        }
        self.next_step = Instant::now() + INTERVAL;
        let bytes_before = memory::limit_bytes();
        memory::follow_limit();
        let (bytes, budget_bytes) =
            (memory::limit_bytes(), limits::memory_budget(self.given_bytes, memory::limit_bytes()));
        // The memory of a virtual machine may vary a little all the time.
        if bytes.abs_diff(bytes_before) > bytes_before / 64 {
            tracing::info!(bytes, bytes_before, budget_bytes, "the memory limit has changed");
        }
        let split = limits::split_memory(budget_bytes);
        let (caches, read_bytes) = (self.keyspace.caches(), split.read_cache_bytes as usize);
        let lent_bytes = self.keyspace.backend().fit_to(BackendMemory {
            budget_bytes: split.backend_bytes as usize,
            spare_bytes: read_bytes.saturating_sub(caches.usage().index_bytes),
            page_cache_bytes: memory::page_cache_bytes(),
        })?;
        caches.resize(read_bytes, lent_bytes);
        if self.aged.elapsed() >= Caches::TICK {
            self.aged = Instant::now();
            caches.age();
        }
        Ok(())
    }
}
