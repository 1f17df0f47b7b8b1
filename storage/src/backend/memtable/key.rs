//! [`Key`], the part of a memtable entry by which entries are ordered. RocksDB defines the layout.
//!
//! ```text
//! entry   length of the next two, varint32 | user key | tag, u64 little-endian: sequence << 8 | type | value
//! order   user keys ascend by their bytes; entries of one user key descend by sequence
//! ```

use std::cmp::Ordering;

use super::sync::note_read;

/// Bytes of an entry's tag.
const TAG_BYTES: usize = 8;

/// What entries are ordered by.
#[derive(Copy, Clone)]
pub(super) struct Key<'a> {
    pub user: &'a [u8],
    pub sequence: u64,
}

impl<'a> Key<'a> {
    /// Splits RocksDB's internal key, a user key followed by a tag.
    pub fn of_internal(bytes: &'a [u8]) -> Self {
        let (user, tag) = bytes.split_at(bytes.len() - TAG_BYTES);
        let tag = u64::from_le_bytes(tag.try_into().expect("eight bytes were split off"));
        Self { user, sequence: tag >> 8 }
    }

    /// The key of an entry, or of a lookup key, which begins like an entry.
    ///
    /// # Safety
    /// `entry` must point to one of these, which stays unchanged for `'a`.
    pub unsafe fn of_entry(entry: *const u8) -> Self {
        note_read(entry);
        let (mut length, mut shift, mut at) = (0, 0, entry);
        loop {
            // SAFETY: a varint ends within the entry.
            let byte = unsafe { *at };
            // SAFETY: the key follows it.
            at = unsafe { at.add(1) };
            length |= usize::from(byte & 127) << shift;
            if byte < 128 {
                break;
            }
            shift += 7;
        }
        // SAFETY: so many bytes follow the length.
        Self::of_internal(unsafe { std::slice::from_raw_parts(at, length) })
    }

    /// Whether it is the same key at the same sequence.
    pub fn is(&self, other: &Key<'_>) -> bool {
        self.compare(other).is_eq()
    }

    pub fn compare(&self, other: &Key<'_>) -> Ordering {
        self.user.cmp(other.user).then(other.sequence.cmp(&self.sequence))
    }

    /// The eight bytes after the first `skip`, as a number with the same order. Different keys may have equal words.
    pub fn word(&self, skip: usize) -> u64 {
        let rest = self.user.get(skip..).unwrap_or_default();
        if let Some(first) = rest.first_chunk() {
            return u64::from_be_bytes(*first);
        }
        let mut word = [0; 8];
        word[..rest.len()].copy_from_slice(rest);
        u64::from_be_bytes(word)
    }
}
