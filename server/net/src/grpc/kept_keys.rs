//! Keeps the key range of a unary call until its end, because only then is it known whether the call was slow or is
//! sampled. The request cannot be kept for this: it shares the thread's read buffer, which could then not be reused.

use std::cell::RefCell;

use daymark_core::subject::KEY_BYTES_MAX;

/// The most buffers that a thread keeps for later calls. It is enough for the full command batches of a thread.
const SPARE_MAX: usize = 4096;

/// The buffers of calls that have ended. With them, a call allocates nothing for its keys.
#[derive(Default)]
pub(crate) struct SpareBuffers(RefCell<Vec<Vec<u8>>>);

/// A key and a range end, each cut after [`KEY_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct KeptKeys {
    both: Vec<u8>,
    key_len: usize,
}

impl KeptKeys {
    /// Copies a range into one of the `spare` buffers.
    #[inline]
    pub fn keep(&mut self, (key, range_end): (&[u8], &[u8]), spare: &SpareBuffers) {
        self.both = spare.0.borrow_mut().pop().unwrap_or_default();
        self.key_len = key.len().min(KEY_BYTES_MAX);
        self.both.extend_from_slice(&key[..self.key_len]);
        if !range_end.is_empty() {
            self.both.extend_from_slice(&range_end[..range_end.len().min(KEY_BYTES_MAX)]);
        }
    }

    /// The key and the range end. Both are empty before [`KeptKeys::keep`].
    #[inline]
    pub fn range(&self) -> (&[u8], &[u8]) {
        self.both.split_at(self.key_len)
    }

    /// Forgets the range, and gives the buffer back.
    #[inline]
    pub fn release(&mut self, spare: &SpareBuffers) {
        let (Self { mut both, .. }, mut spare) = (std::mem::take(self), spare.0.borrow_mut());
        if both.capacity() > 0 && spare.len() < SPARE_MAX {
            both.clear();
            spare.push(both);
        }
    }
}
