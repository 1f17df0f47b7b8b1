//! [`SortedImport`] passes the changes of a snapshot to an [`Import`] in the order in which RocksDB has to write each byte
//! only once. The changes arrive in revision order. That is the order of history and of separate values, so these are
//! written at once. The records from before the compact revision are sorted by key first, as far as the disk has room for a
//! second copy of them.

use std::ops::Range;
use std::sync::mpsc;

use bytes::Bytes;

use super::import::{Import, Imported};
use super::layout::{self, Meta, Record, Value};
use super::revision::Revision;
use crate::bbolt::{Sorted, Sorter};
use crate::error::{Result, StorageError};

/// More than the sorter needs for a record, besides its key and its value.
const SORT_OVERHEAD_BYTES: usize = 128 + layout::HEAD_BYTES_MAX;
/// Sorted records pass from the thread that merges them to the import in parts of this size. Tests have few records.
const PART_BYTES: usize = if cfg!(test) { 100 } else { 512 << 10 };
/// So many parts may wait, which keeps the merge going while the import waits for a flush.
const PARTS_AHEAD: usize = 32;

/// An import that takes all changes in revision order.
pub struct SortedImport<'a> {
    import: Import,
    /// `None` after the sorted records were written.
    sorter: Option<Sorter<'a, Bytes>>,
    /// The bytes of large values that may still be written before it is known whether a later change replaces them.
    early_bytes_left: u64,
    record: Vec<u8>,
}

impl<'a> SortedImport<'a> {
    /// `import` must be new and not staged. `snapshot_bytes` is the size of the snapshot, for which the disk must have
    /// room. Changes beyond that size, as from an incremental backup, mostly replace each other, so they are sorted whole.
    pub fn new(import: Import, sorter: Sorter<'a, Bytes>, snapshot_bytes: u64) -> Self {
        Self { import, sorter: Some(sorter), early_bytes_left: snapshot_bytes, record: Vec::new() }
    }

    /// As [`Import::change`].
    pub fn change(&mut self, at: Revision, key: &[u8], change: Imported<'_>) -> Result<()> {
        let value_len = if let Imported::Put { value, .. } = change { value.len() } else { 0 };
        let (_, compact) = self.import.position();
        let bytes = key.len() + value_len + SORT_OVERHEAD_BYTES;
        let Some(sorter) = self.sorter.as_mut().filter(|sorter| at.main < compact && sorter.has_space_for(bytes))
        else {
            self.write_sorted()?;
            return self.import.change(at, key, change);
        };
        self.import.check(at, key, &change)?;
        self.early_bytes_left = self.early_bytes_left.saturating_sub(value_len as u64);
        let reference;
        let record = match change {
            Imported::Put { value, create_revision, version, lease } => {
                let meta = Meta { modified: at, create_revision, version, lease };
                reference = self.import.separate(key, meta, value, self.early_bytes_left > 0);
                Record::Live(meta, reference.as_ref().map_or(Value::Inline(value), Value::Separate))
            }
            Imported::Delete => Record::Tombstone(at),
        };
        self.record.clear();
        layout::encode_record(&record, &mut self.record);
        sorter.push(Bytes::copy_from_slice(key), &self.record, self.record.len())?;
        self.import.write_if_due()
    }

    /// Writes what is left, and returns the import for the rows of the tables.
    pub fn finish(mut self) -> Result<Import> {
        self.write_sorted()?;
        Ok(self.import)
    }

    fn write_sorted(&mut self) -> Result<()> {
        let Some(sorter) = self.sorter.take() else { return Ok(()) };
        let sorted = sorter.finish()?;
        std::thread::scope(|scope| {
            let (sender, parts) = mpsc::sync_channel(PARTS_AHEAD);
            let merging = scope.spawn(move || merge_newest(&sorted, &sender));
            for Part { records, bytes, replaced } in parts {
                replaced.into_iter().try_for_each(|(put, len)| self.import.discard_value(put, len))?;
                for (key, place) in records {
                    if let Record::Live(meta, value) = decode(&bytes[place])? {
                        self.import.compacted_record(&key, meta, value)?;
                    }
                }
            }
            merging.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// Records in the order of their keys.
#[derive(Default)]
struct Part {
    /// Each key, and the place of its record in `bytes`.
    records: Vec<(Bytes, Range<usize>)>,
    bytes: Vec<u8>,
    /// The put and the length of each separate value that these records have replaced.
    replaced: Vec<(Revision, usize)>,
}

fn decode(record: &[u8]) -> Result<Record<'_>> {
    let damaged = || StorageError::Invariant { what: "a temporary file of the import is damaged".into() };
    layout::decode_record(record).ok_or_else(damaged)
}

/// Sends the last record of each key. It has a thread of its own, because it waits for the disk as often as the import.
fn merge_newest(sorted: &Sorted<Bytes>, parts: &mpsc::SyncSender<Part>) -> Result<()> {
    let send = |part| parts.send(part).map_err(|_| StorageError::Stopped);
    let (mut merge, mut part) = (sorted.read()?, Part::default());
    while let Some(next) = merge.next_record()? {
        if let Some((_, older)) = part.records.pop_if(|(key, _)| *key == next.key) {
            if let Record::Live(meta, value @ Value::Separate(_)) = decode(&part.bytes[older.clone()])? {
                part.replaced.push((meta.modified, value.byte_len()));
            }
            part.bytes.truncate(older.start);
        } else if part.bytes.len() >= PART_BYTES {
            send(std::mem::replace(&mut part, Part { bytes: Vec::with_capacity(2 * PART_BYTES), ..Part::default() }))?;
        }
        part.records.push((next.key, part.bytes.len()..part.bytes.len() + next.bytes.len()));
        part.bytes.extend_from_slice(next.bytes);
    }
    send(part)
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::path::Path;
    use std::sync::Arc;

    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::backend::{self, Family, MemBackend, Span};
    use crate::disk::Disk;
    use crate::log_id::LogId;
    use crate::mvcc::{KeyRange, Keyspace, RangeOptions, hash};
    use crate::sim_disk::SimDisk;

    const APPLIED: LogId = LogId { term: 1, index: 1 };

    /// Each step puts a value of this length, or deletes the key if the length is 0.
    fn written(steps: &[(u8, usize)]) -> Arc<Keyspace> {
        let (keyspace, mut writer) = Keyspace::open(MemBackend::new()).unwrap();
        for (number, &(key, len)) in steps.iter().enumerate() {
            let mut txn = writer.begin();
            if len > 0 || txn.delete(&[key]).unwrap().is_none() {
                txn.put(vec![key].into(), vec![number as u8; len].into(), 7).unwrap();
            }
            txn.finish();
        }
        writer.commit(APPLIED).unwrap();
        writer.publish();
        keyspace
    }

    fn imported(original: &Keyspace, compact: i64, space: u64, snapshot_bytes: u64) -> Arc<MemBackend> {
        let (backend, disk) = (MemBackend::new(), SimDisk::new(1));
        disk.create_dir_all(Path::new("/sort")).unwrap();
        let sorter = Sorter::new(&disk, Path::new("/sort"), 400, space);
        let mut import = SortedImport::new(Import::begin(backend.clone(), compact).unwrap(), sorter, snapshot_bytes);
        for (main, events) in original.history(1, i64::MAX, None, false, usize::MAX).unwrap().events_by_revision {
            let kv = &events[0].kv;
            let (create_revision, version, lease) = (kv.create_revision, kv.version, kv.lease);
            let put = Imported::Put { value: &kv.value, create_revision, version, lease };
            import
                .change(Revision::first_of(main), &kv.key, if version == 0 { Imported::Delete } else { put })
                .unwrap();
        }
        import.finish().unwrap().finish(APPLIED, 0).unwrap();
        backend
    }

    proptest! {
        #![proptest_config(cases!(100))]

        /// The sorter spills after a few records, and may run out of space.
        #[test]
        fn an_import_equals_its_original_and_leaks_no_value(
            steps in prop::collection::vec((1..5_u8, prop::sample::select(&[0, 9, 2047, 2048, 3000][..])), 1..40),
            compact in 1..42_i64,
            space in prop::option::of(0..20_000_u64),
            snapshot_bytes in 0..60_000_u64,
        ) {
            let original = written(&steps);
            let (current, compact) = (original.current_revision(), compact.min(original.current_revision()));
            let backend = imported(&original, compact, space.unwrap_or(1 << 30), snapshot_bytes);
            let (copy, mut writer) = Keyspace::open(backend.clone()).unwrap();
            copy.reclaim().unwrap();
            for revision in compact..=current {
                let [expected, found] = [&original, &copy].map(|keyspace| {
                    let pairs = keyspace.read(revision).unwrap().range(&KeyRange::all(), &RangeOptions::default());
                    (pairs.unwrap(), keyspace.history(revision, revision, None, revision > compact, 1).unwrap())
                });
                prop_assert_eq!(found, expected);
            }
            prop_assert_eq!(hash::verify(&copy, 0).unwrap().sum, hash::verify(&original, 0).unwrap().sum);
            // Members restore on different disks, and have to agree on the format.
            prop_assert_eq!(copy.format() == layout::FORMAT_LARGE_VALUES, steps.iter().any(|(_, len)| *len >= 2048));
            prop_assert!(space.is_some() || copy.large_inline_keys(&Bytes::new(), usize::MAX).unwrap().0.is_empty());

            let mut txn = writer.begin();
            txn.delete_range(&KeyRange::all()).unwrap();
            txn.put("other".into(), Bytes::new(), 0).unwrap();
            txn.finish();
            writer.compact(current + 1).unwrap();
            writer.commit(APPLIED).unwrap();
            writer.publish();
            copy.reclaim().unwrap();
            let leaked = &mut |put: &[u8], _: &[u8]| -> ControlFlow<()> { panic!("the value of {put:?} is left") };
            backend::for_each(&*backend, Family::Large, Span::ALL, leaked).unwrap();
        }
    }
}
