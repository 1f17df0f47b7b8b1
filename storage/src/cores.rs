//! The number of cores for which this process sizes its threads. Every part of a server asks here, so that
//! `--daymark-cores` applies to all of them.

use std::num::NonZeroUsize;
use std::sync::OnceLock;
use std::thread;

static ASSUMED: OnceLock<NonZeroUsize> = OnceLock::new();

/// The assumed number, or else the cores that the CPU affinity and the CPU quota allow. It is at least 1.
pub fn count() -> usize {
    ASSUMED.get().copied().or_else(|| thread::available_parallelism().ok()).map_or(1, usize::from)
}

/// Overrides the detected number. Call this once, before the server starts.
pub fn assume(cores: NonZeroUsize) {
    ASSUMED.get_or_init(|| cores);
}
