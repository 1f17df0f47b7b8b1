//! [`WriteBatch`], an ordered list of puts and deletes in any column families. Each put or delete is a *change*. The
//! module `mvcc` collects the changes of many transactions in one batch, and passes the batch to `Backend::write`,
//! which applies all changes to the database atomically.
//!
//! The batch is independent of the database. It lets the caller read values back and roll back to a savepoint, a
//! [`Mark`].

use super::Family;

/// The location of a value in a write batch, for [`WriteBatch::value`]. The location is valid until the value is
/// removed from the batch.
#[derive(Copy, Clone, Debug)]
pub struct ValueRef {
    block: u32,
    start: u32,
    len: u32,
}

#[derive(Copy, Clone, Debug)]
struct Change {
    family: Family,
    block: u32,
    /// Offset of the key in its block. The value follows the key.
    start: u32,
    key_len: u32,
    /// Length of the value; [`DELETED`] for a deletion.
    value_len: u32,
}

/// Marks a deletion in [`Change::value_len`].
const DELETED: u32 = u32::MAX;

/// Size of a block. A change that is larger gets a block of its own.
const BLOCK_BYTES: usize = 1 << 20;

/// Number of changes for which memory is kept from batch to batch.
const CHANGES_KEPT_MAX: usize = 1 << 16;

/// An ordered list of changes; the last change of a key wins. Keys and values are stored in blocks of memory of about 1
/// MiB, so that a large batch is never moved to a larger buffer and can be freed piece by piece. The first block is
/// reused from batch to batch.
#[derive(Default)]
pub struct WriteBatch {
    blocks: Vec<Vec<u8>>,
    changes: Vec<Change>,
    byte_len: usize,
}

/// One change of a write batch: family, key, and the new value, or none for a deletion.
pub type ChangeRef<'a> = (Family, &'a [u8], Option<&'a [u8]>);

/// A savepoint in a write batch. [`WriteBatch::mark`] creates it, and [`WriteBatch::rollback_to`] rolls back to it.
#[derive(Copy, Clone, Debug)]
pub struct Mark {
    blocks: usize,
    /// Bytes in the last of these blocks.
    bytes: usize,
    changes: usize,
    byte_len: usize,
}

impl WriteBatch {
    /// Adds a change that sets `key` to `value`. Returns the location of the value in the batch.
    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> ValueRef {
        self.put_with(family, key, value.len(), |out| out.extend_from_slice(value))
    }

    /// Like [`WriteBatch::put`], but `write` encodes the value directly into the batch, which saves a copy. `write`
    /// must append at most `bytes_max` bytes to the buffer that it receives.
    pub fn put_with(
        &mut self,
        family: Family,
        key: &[u8],
        bytes_max: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> ValueRef {
        let change = self.begin(family, key, bytes_max);
        let filled = &mut self.blocks[change.block as usize];
        let start = filled.len();
        write(filled);
        let len = filled.len() - start;
        let value_len = u32::try_from(len).ok().filter(|len| *len != DELETED).expect("values are far below 4 GiB");
        self.byte_len += len;
        self.changes.push(Change { value_len, ..change });
        ValueRef { block: change.block, start: start as u32, len: value_len }
    }

    /// Adds a change that removes `key`.
    pub fn delete(&mut self, family: Family, key: &[u8]) {
        let change = self.begin(family, key, 0);
        self.changes.push(change);
    }

    /// Returns the value that an earlier put has stored at `at`.
    pub fn value(&self, at: ValueRef) -> &[u8] {
        &self.blocks[at.block as usize][at.start as usize..][..at.len as usize]
    }

    /// The changes in order.
    pub fn changes(&self) -> impl Iterator<Item = ChangeRef<'_>> {
        self.changes.iter().map(|change| {
            let (key, value) = change.read(&self.blocks[change.block as usize]);
            (change.family, key, value)
        })
    }

    /// Calls `visit` with each change in order, and leaves the batch empty. Memory is freed block by block meanwhile.
    pub fn drain(&mut self, mut visit: impl FnMut(ChangeRef<'_>)) {
        let mut reached = 0;
        for change in &self.changes {
            let block = change.block as usize;
            self.blocks[reached..block].fill(Vec::new());
            reached = block;
            let (key, value) = change.read(&self.blocks[block]);
            visit((change.family, key, value));
        }
        self.clear();
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether there is no change.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether there is a change of [`Family::Tenants`].
    pub fn has_tenants(&self) -> bool {
        self.changes.iter().any(|change| change.family == Family::Tenants)
    }

    /// The total size of the keys and values in the batch.
    pub fn byte_len(&self) -> usize {
        self.byte_len
    }

    /// Marks the present length of the batch, so that `rollback_to` can truncate to it.
    pub fn mark(&self) -> Mark {
        let bytes = self.blocks.last().map_or(0, Vec::len);
        Mark { blocks: self.blocks.len(), bytes, changes: self.changes.len(), byte_len: self.byte_len }
    }

    /// Removes every change that was added after `mark`.
    pub fn rollback_to(&mut self, mark: Mark) {
        assert!(mark.byte_len <= self.byte_len && mark.changes <= self.changes.len());
        self.blocks.truncate(mark.blocks);
        if let Some(last) = self.blocks.last_mut() {
            last.truncate(mark.bytes);
        }
        self.changes.truncate(mark.changes);
        self.byte_len = mark.byte_len;
    }

    /// Removes every change. If the batch was unusually large, its extra memory is freed.
    pub fn clear(&mut self) {
        self.blocks.truncate(1);
        if let Some(first) = self.blocks.first_mut() {
            first.clear();
            first.shrink_to(BLOCK_BYTES);
        }
        self.changes.clear();
        self.changes.shrink_to(CHANGES_KEPT_MAX);
        self.byte_len = 0;
    }

    /// Stores a key where a value of `value_bytes_max` bytes can follow it. The returned change is
    /// a deletion until it gets a value.
    fn begin(&mut self, family: Family, key: &[u8], value_bytes_max: usize) -> Change {
        let bytes = key.len() + value_bytes_max;
        if self.blocks.last().is_none_or(|last| !last.is_empty() && last.len() + bytes > BLOCK_BYTES) {
            // The first block grows as needed and keeps its size, because most batches are small.
            let capacity = if self.blocks.is_empty() { 0 } else { BLOCK_BYTES.max(bytes) };
            self.blocks.push(Vec::with_capacity(capacity));
        }
        let block = self.blocks.len() - 1;
        let filled = &mut self.blocks[block];
        let start = filled.len() as u32;
        filled.extend_from_slice(key);
        self.byte_len += key.len();
        let key_len = u32::try_from(key.len()).expect("keys are far below 4 GiB");
        Change { family, block: block as u32, start, key_len, value_len: DELETED }
    }
}

impl Change {
    fn read<'a>(&self, block: &'a [u8]) -> (&'a [u8], Option<&'a [u8]>) {
        let (key, rest) = block[self.start as usize..].split_at(self.key_len as usize);
        (key, (self.value_len != DELETED).then(|| &rest[..self.value_len as usize]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Owned = (Family, Vec<u8>, Option<Vec<u8>>);

    fn owned((family, key, value): ChangeRef<'_>) -> Owned {
        (family, key.to_vec(), value.map(<[u8]>::to_vec))
    }

    /// Small and large changes, which fill several blocks.
    fn fill(batch: &mut WriteBatch, from: usize, to: usize) -> Vec<(Owned, Option<ValueRef>)> {
        let change = |number: usize| {
            let key = number.to_be_bytes();
            if number % 7 == 3 {
                batch.delete(Family::Next, &key);
                return ((Family::Next, key.to_vec(), None), None);
            }
            let value = vec![number as u8; [0, 10, 1000, 70_000][number % 4]];
            let at = batch.put(Family::Current, &key, &value);
            ((Family::Current, key.to_vec(), Some(value)), Some(at))
        };
        (from..to).map(change).collect()
    }

    #[test]
    fn changes_come_back_in_order_from_any_block() {
        let mut batch = WriteBatch::default();
        // Several times, because an emptied batch reuses its first block.
        for round in 1..4 {
            let kept = fill(&mut batch, round, 100);
            let mark = batch.mark();
            fill(&mut batch, 100, 200);
            batch.rollback_to(mark);
            for ((_, _, value), at) in &kept {
                assert_eq!(at.map(|at| batch.value(at)), value.as_deref());
            }
            let expected: Vec<Owned> = kept.into_iter().map(|(change, _)| change).collect();
            let bytes = expected.iter().map(|(_, key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum();
            assert_eq!((batch.len(), batch.byte_len()), (expected.len(), bytes));
            assert!(batch.changes().map(owned).eq(expected.iter().cloned()));
            let mut drained = Vec::new();
            batch.drain(|change| drained.push(owned(change)));
            assert!(drained == expected && batch.is_empty() && batch.byte_len() == 0);
            assert!(batch.blocks.iter().map(Vec::capacity).sum::<usize>() <= 2 * BLOCK_BYTES);
        }
    }

    #[test]
    fn a_mark_at_the_start_cuts_everything() {
        let mut batch = WriteBatch::default();
        let mark = batch.mark();
        fill(&mut batch, 0, 9);
        batch.rollback_to(mark);
        assert!(batch.is_empty() && batch.changes().next().is_none());
        fill(&mut batch, 0, 9);
        assert_eq!(batch.len(), 9);
    }
}
