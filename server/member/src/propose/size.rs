//! Measures the memory and the disk space that apply needs to delete or replace keys, for [`deletes`](super::deletes).
//!
//! History gets a copy of each key and of its value, unless the value is stored separately. Each journal whose range
//! contains the key gets a row, too. A journal keeps the events for bookmarks, see `docs/guides/bookmarks.md`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_state::apply::state::{bookmarks, lease};
use daymark_state::published::Published;
use daymark_state::published::journals::JournalRanges;
use daymark_storage::mvcc::{KeyRange, Keyspace, ReadError, ReadTxn, warm};

use crate::pool::CancelCheck;

/// The memory of a changed key until it is written, in addition to the copies of its bytes.
const KEY_MEMORY_BYTES: u64 = 800;
/// The same for a journal's row.
const ROW_MEMORY_BYTES: u64 = 400;
/// The disk space of either, in addition to its bytes.
const ROW_DISK_BYTES: u64 = 128;
/// A short measurement takes about a millisecond. It may read this many bytes, and each lookup and key counts as more.
const SHORT_WORK_BYTES: usize = 2 << 20;
const LOOKUP_WORK_BYTES: usize = 6 << 10;
const KEY_WORK_BYTES: usize = 1 << 10;
/// A slow disk reads this many single keys side by side.
const WARMED_KEYS: usize = 256;

/// What a write needs, or may take, in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    pub disk: u64,
    pub memory: u64,
    /// The part of `memory` that is not for rewritten values. A tenant has a lower limit on it.
    pub deleted: u64,
    /// The memory of a response that lists the keys. It has no capacity here.
    pub listed: u64,
}

impl Size {
    pub const UNLIMITED: Self = Self { disk: u64::MAX, memory: u64::MAX, deleted: u64::MAX, listed: 0 };

    /// A key whose record has `bytes`.
    pub const fn of_key(bytes: u64) -> Self {
        Self::of_copy(KEY_MEMORY_BYTES, bytes)
    }

    pub const fn of_journal_row(bytes: u64) -> Self {
        Self::of_copy(ROW_MEMORY_BYTES, bytes)
    }

    /// The bytes are in the write batch and in the memtable. They are on the disk twice, too, because the merge that
    /// follows the flush removes the old files last.
    const fn of_copy(overhead: u64, bytes: u64) -> Self {
        let memory = overhead + 2 * bytes;
        Self { disk: 2 * (ROW_DISK_BYTES + bytes), memory, deleted: memory, listed: 0 }
    }

    /// A value that a put with `ignore_value` reads, and writes again.
    pub const fn of_rewritten(bytes: u64) -> Self {
        Self { disk: 2 * bytes, memory: 3 * bytes, deleted: 0, listed: 0 }
    }

    /// The sum, if it is within `capacity`.
    pub fn plus(self, other: Self, capacity: Self) -> Result<Self, Error> {
        let (disk, memory, deleted) =
            (self.disk + other.disk, self.memory + other.memory, self.deleted + other.deleted);
        if disk > capacity.disk {
            Err(Error::NoSpace)
        } else if deleted > capacity.deleted {
            Err(Error::DeleteTooLarge(capacity.deleted))
        } else if memory > capacity.memory {
            Err(Error::DeleteTooLarge(capacity.memory))
        } else {
            Ok(Self { disk, memory, deleted, listed: self.listed })
        }
    }

    pub fn minus(self, other: Self) -> Self {
        Self {
            disk: self.disk - other.disk,
            memory: self.memory - other.memory,
            deleted: self.deleted - other.deleted,
            ..self
        }
    }
}

/// Adds up the sizes of stored keys, and fails at the first one that exceeds the capacity.
pub(super) struct SizeMeter<'a> {
    pub size: Size,
    pub keys: u64,
    keyspace: &'a Keyspace,
    now: &'a ReadTxn,
    journals: &'a JournalRanges,
    capacity: Size,
    /// `None` in a short measurement.
    caller: Option<&'a CancelCheck>,
    work_bytes: usize,
    /// The bytes that the current revision copies into each journal, by the journal's id.
    copied_bytes: BTreeMap<i64, u64>,
}

impl SizeMeter<'_> {
    /// Runs `count` on the current revision, and returns its result and the size. Without a `caller`, the measurement
    /// fails unless it is short.
    pub fn run<T>(
        published: &Published,
        capacity: Size,
        caller: Option<&CancelCheck>,
        count: impl Fn(&mut SizeMeter<'_>) -> Result<T, Error>,
    ) -> Result<(T, Size), Error> {
        let (keyspace, journals) = (&*published.keyspace, &*published.journals.load_full());
        keyspace.read_current(|now| {
            let (size, keys, work_bytes, copied_bytes) = Default::default();
            let mut meter =
                SizeMeter { size, keys, keyspace, now, journals, capacity, caller, work_bytes, copied_bytes };
            match count(&mut meter) {
                Err(Error::Compacted) => Err(ReadError::Compacted),
                result => Ok(result.map(|result| (result, meter.size))),
            }
        })?
    }

    /// Adds the keys in `ranges`. With `is_rewritten`, their values are written again.
    pub fn add_ranges(&mut self, ranges: &[KeyRange], is_rewritten: bool) -> Result<(), Error> {
        // This bounds the tombstones, which the scan does not report.
        let steps = self.caller.map_or(limits::RANGE_INLINE_STEPS_MAX / ranges.len().max(1), |_| usize::MAX);
        let now = self.now.clone().within(steps);
        for ranges in ranges.chunks(WARMED_KEYS) {
            self.warm(ranges);
            for range in ranges {
                let mut verdict = self.work(LOOKUP_WORK_BYTES);
                now.for_each_head(range, &mut |key, kv| {
                    verdict = self.add(key, kv.value.len(), kv.value_len as u64, is_rewritten);
                    if verdict.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                })?;
                verdict?;
            }
        }
        Ok(())
    }

    /// Adds the keys of a lease, which are deleted in a revision of their own.
    pub fn add_lease(&mut self, id: i64) -> Result<(), Error> {
        self.work(LOOKUP_WORK_BYTES)?;
        self.copied_bytes.clear();
        let (mut keys, mut bytes, mut verdict) = (Vec::new(), 0, Ok(()));
        lease::visit_keys_of(self.keyspace, id, &mut |key| {
            keys.push(KeyRange::point(Bytes::copy_from_slice(key)));
            bytes += key.len();
            if keys.len() == WARMED_KEYS || bytes > SHORT_WORK_BYTES {
                (verdict, bytes) = (self.add_ranges(&std::mem::take(&mut keys), false), 0);
            }
            if verdict.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        verdict?;
        self.add_ranges(&keys, false)
    }

    fn add(&mut self, key: &[u8], inline_len: usize, value_len: u64, is_rewritten: bool) -> Result<(), Error> {
        self.work(KEY_WORK_BYTES + key.len() + inline_len)?;
        let (key_len, rewritten_len) = (key.len() as u64, if is_rewritten { value_len } else { 0 });
        let mut size = self.size.plus(Size::of_key(key_len + inline_len as u64), self.capacity)?;
        size = size.plus(Size::of_rewritten(rewritten_len), self.capacity)?;
        for journal in self.journals.of_key(key) {
            let copied_bytes = self.copied_bytes.entry(journal.id).or_default();
            // Above this limit, the bookmarks of the journal become lost, and it gets no more rows.
            if *copied_bytes <= bookmarks::REVISION_BYTES_MAX.unsigned_abs() {
                let bytes = key_len + rewritten_len + if journal.prev_kv { key_len + value_len } else { 0 };
                *copied_bytes += bytes;
                size = size.plus(Size::of_journal_row(bytes), self.capacity)?;
            }
        }
        size.listed += key_len + limits::PAIR_OVERHEAD_BYTES as u64;
        (self.size, self.keys) = (size, self.keys + 1);
        Ok(())
    }

    fn work(&mut self, bytes: usize) -> Result<(), Error> {
        self.work_bytes += bytes;
        match self.caller {
            None if self.work_bytes > SHORT_WORK_BYTES => Err(Error::Canceled),
            caller => caller.map_or(Ok(()), CancelCheck::check),
        }
    }

    fn warm(&self, ranges: &[KeyRange]) {
        // The records are in memory together, so they must be small.
        if self.caller.is_some()
            && self.keyspace.backend().are_reads_slow()
            && self.keyspace.usage().large_inline_values == 0
        {
            let wanted = ranges.iter().map(|range| warm::Wanted { tenant: None, key: &range.start, with_value: false });
            warm::keys(self.keyspace, &wanted.collect::<Vec<_>>());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use daymark_state::published::journals::JournalRef;
    use daymark_storage::backend::MemBackend;

    use super::*;

    #[test]
    fn a_journal_counts_only_up_to_its_limit_for_a_revision() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("it is empty");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        let journals = JournalRanges::new(&[(&KeyRange::all(), JournalRef { id: 1, prev_kv: true })]);
        published.journals.store(Arc::new(journals));
        // With the key twice, each row has 1 MiB.
        let count = |meter: &mut SizeMeter<'_>| (0..200).try_for_each(|_| meter.add(b"k", 0, (1 << 20) - 2, false));
        let ((), size) = SizeMeter::run(&published, Size::UNLIMITED, None, count).expect("it fits");
        assert_eq!(size.memory, 200 * Size::of_key(1).memory + 65 * Size::of_journal_row(1 << 20).memory);
    }
}
