//! Counts the bytes of something that several threads fill, such as waiting writes or watchers. Its users compare the
//! count with the ceiling before they add to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A ceiling, and the bytes in use. The default has no limit.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    used: AtomicUsize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { bytes_max: usize::MAX, used: AtomicUsize::new(0) }
    }
}

impl Budget {
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, ..Self::default() })
    }

    /// Returns a share of zero bytes.
    pub fn share(self: &Arc<Self>) -> Share {
        Share { budget: self.clone(), bytes: 0 }
    }

    /// The limit for all shares together.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The bytes of all shares together.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// Bytes that count in a [`Budget`] until this is dropped.
#[derive(Debug)]
pub struct Share {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Share {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Releases `bytes`. Panics if the share has fewer.
    pub fn shrink(&mut self, bytes: usize) {
        assert!(bytes <= self.bytes, "a share returns at most what it has");
        self.bytes -= bytes;
        self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Counts `bytes` more, even beyond the ceiling.
    pub fn grow_unchecked(&mut self, bytes: usize) {
        self.budget.used.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
