//! What `tests/loom` replaces when it compiles the tree: it has a module of its own in place of this one, with loom's
//! atomics and small nodes. An atomic that publishes anything must come from here, or the models do not see it.

pub(super) use std::hint::spin_loop;
pub(super) use std::sync::atomic::{AtomicPtr, AtomicU16, AtomicU32, AtomicU64, fence};

/// The most entries of a node.
pub(super) const SLOTS: usize = 32;

/// Tells the models that plain data has been written at this address, and is not published yet.
#[inline(always)]
pub(super) fn note_write<T>(_: *const T) {}

/// Tells the models that the plain data at this address is read. They fail unless its write happens before that.
#[inline(always)]
pub(super) fn note_read<T>(_: *const T) {}

/// Tells the models that a reader begins again.
#[inline(always)]
pub(super) fn note_retry() {}
