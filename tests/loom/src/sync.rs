//! Takes the place of `storage/src/backend/memtable/sync.rs`.
//!
//! Loom sees only its own types, so each piece of plain data gets a cell that is written and read with it. Nodes need
//! none: loom already fails if an atomic is loaded before its creation is visible.

use std::cell::RefCell;
use std::collections::BTreeMap;

use loom::cell::UnsafeCell;
pub use loom::hint::spin_loop;
pub use loom::sync::atomic::{AtomicPtr, AtomicU16, AtomicU32, AtomicU64, fence};

/// Small, so that a few keys split inner nodes.
pub const SLOTS: usize = 3;

thread_local! {
    /// By address. All threads of a model run in one real thread and share this, without synchronizing by it. An
    /// execution writes each address before it can read it, which replaces the cell of an earlier execution.
    static CELLS: RefCell<BTreeMap<usize, UnsafeCell<()>>> = RefCell::default();
}

pub fn note_write<T>(data: *const T) {
    let cell = UnsafeCell::new(());
    cell.with_mut(|_| ());
    CELLS.with_borrow_mut(|cells| cells.insert(data.addr(), cell));
}

pub fn note_read<T>(data: *const T) {
    CELLS.with_borrow(|cells| cells[&data.addr()].with(|_| ()));
}

/// Lets the rest of this execution run in only one way. A second attempt can load nothing that a first one could not,
/// and exploring both would multiply their executions.
pub fn note_retry() {
    loom::skip_branch();
}
