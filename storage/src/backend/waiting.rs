//! Lets a thread read without waiting for a disk. A thread that serves many clients tries a read in [`at_once`], and
//! hands it to another thread if it needs a file. The setting belongs to the thread, so it covers every lookup and cursor
//! of the read, in whichever layer they are made.

use std::cell::Cell;

use crate::error::StorageError;

#[derive(Copy, Clone, PartialEq)]
enum Mode {
    Waits,
    AtOnce,
    Refused,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Waits) };
}

/// Puts the mode back, also after a panic.
struct Restore(Mode);

impl Drop for Restore {
    fn drop(&mut self) {
        MODE.set(self.0);
    }
}

/// Runs `read`, whose reads of a backend fail instead of waiting for a disk. Returns `None` if one of them has.
#[inline]
pub fn at_once<T>(read: impl FnOnce() -> T) -> Option<T> {
    let _restore = Restore(MODE.replace(Mode::AtOnce));
    let result = read();
    (MODE.get() == Mode::AtOnce).then_some(result)
}

/// Whether the calling thread is in [`at_once`].
#[inline]
pub(super) fn is_forbidden() -> bool {
    MODE.get() != Mode::Waits
}

/// The error that ends a read which would have to wait. [`at_once`] discards it.
pub(super) fn refuse() -> StorageError {
    MODE.set(Mode::Refused);
    StorageError::Stopped
}
