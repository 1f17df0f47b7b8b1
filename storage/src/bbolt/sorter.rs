//! An external merge sort for more records than fit into memory. The server needs it to save and restore etcd snapshot
//! files, because etcd orders key-value pairs by revision and Daymark orders them by key.
//!
//! [`Sorter`] writes sorted batches of records (runs) to temporary files, and returns a [`Sorted`]. Each pass over the
//! `Sorted` merges the runs. The caller gives the sorter a disk budget. A run that exceeds it holds only the beginning
//! of each record, and the caller has to read the rest from the original data.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::codec::{u32_at, u64_at};
use crate::disk::{Disk, DiskFile, unnamed_file};
use crate::error::{Result, StorageError};

/// Number of bytes that are read ahead from each run.
const READ_AHEAD_BYTES: usize = 64 << 10;
/// Size of a record's head in a run: length of the key, length, stored length. The key follows.
const HEAD_BYTES: usize = 12;

/// Collects records in any order, each with a sort key. The sort is stable: records with equal keys keep their order. A
/// record is an opaque byte string of less than 4 GiB.
pub struct Sorter<'a, K = Key> {
    disk: &'a dyn Disk,
    dir: PathBuf,
    memory_bytes: usize,
    /// Disk space that is left for runs with complete records.
    space_bytes: u64,
    places: Vec<BufferedRecord<K>>,
    bytes: Vec<u8>,
    /// Memory that the keys in `places` point to.
    key_bytes: usize,
    runs: Vec<RunFile>,
}

/// The default sort key: two numbers, such as the main and the sub part of a revision.
pub type Key = (i64, u32);

/// A key by which a [`Sorter`] can order records.
pub trait SortKey: Ord + Clone {
    /// Encodes the key for a temporary file, and appends the result to `out`.
    fn encode(&self, out: &mut Vec<u8>);
    /// Reads what [`SortKey::encode`] has written.
    fn decode(bytes: &[u8]) -> Self;
    /// Returns the number of bytes that the key owns on the heap. They count toward the sorter's memory limit.
    fn heap_bytes(&self) -> usize;
}

impl SortKey for Key {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes());
        out.extend_from_slice(&self.1.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Self {
        (u64_at(bytes, 0).cast_signed(), u32_at(bytes, 8))
    }

    fn heap_bytes(&self) -> usize {
        0
    }
}

impl SortKey for Bytes {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn decode(bytes: &[u8]) -> Self {
        Self::copy_from_slice(bytes)
    }

    fn heap_bytes(&self) -> usize {
        self.len()
    }
}

/// A record in memory.
struct BufferedRecord<K> {
    key: K,
    at: usize,
    length: u32,
    /// The number of leading bytes that are written even if disk space is short.
    kept: u32,
    /// The number of leading bytes that the sorter was given.
    given: u32,
}

/// A run: the heads of all records, and then their bytes. So a pass that needs only lengths reads little.
struct RunFile {
    file: Arc<dyn DiskFile>,
    count: usize,
    records_at: u64,
}

/// The result of a [`Sorter`]: its records in the order of their keys. They can be read any number of times.
pub struct Sorted<K = Key> {
    places: Vec<BufferedRecord<K>>,
    bytes: Vec<u8>,
    runs: Vec<RunFile>,
}

/// One record, as it is read from [`Sorted`].
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Record<'a, K = Key> {
    pub key: K,
    /// The content of the record, or only its beginning if disk space was short.
    pub bytes: &'a [u8],
    /// The length of the complete record in bytes.
    pub length: usize,
}

impl<K> Record<'_, K> {
    /// Whether `bytes` holds the complete record.
    pub fn is_whole(&self) -> bool {
        self.bytes.len() == self.length
    }
}

impl<'a, K: SortKey> Sorter<'a, K> {
    /// Creates a sorter that uses about `memory_bytes` of memory, and unnamed temporary files in `dir`. It writes
    /// complete records until they take about `space_bytes` on disk. After that it writes only the beginning of each
    /// record, see [`Sorter::push`].
    pub fn new(disk: &'a dyn Disk, dir: &Path, memory_bytes: usize, space_bytes: u64) -> Self {
        let (places, bytes, runs) = (Vec::new(), Vec::new(), Vec::new());
        Self { disk, dir: dir.into(), memory_bytes, space_bytes, places, bytes, key_bytes: 0, runs }
    }

    /// Adds a record. If disk space is short, only its first `kept` bytes are stored. `kept` must not exceed the length
    /// of the record.
    pub fn push(&mut self, key: K, record: &[u8], kept: usize) -> Result<()> {
        self.push_beginning(key, record, kept, record.len())
    }

    /// As [`Sorter::push`], but `record` is only the beginning of a record of `length` bytes.
    pub fn push_beginning(&mut self, key: K, record: &[u8], kept: usize, length: usize) -> Result<()> {
        if !self.places.is_empty() && self.waiting_bytes() + record.len() > self.memory_bytes {
            self.write_run()?;
        }
        self.key_bytes += key.heap_bytes();
        let (length, kept, given) = (length as u32, kept as u32, record.len() as u32);
        self.places.push(BufferedRecord { key, at: self.bytes.len(), length, kept, given });
        self.bytes.extend_from_slice(record);
        Ok(())
    }

    /// Whether the sorter can take another record of `bytes` bytes without cutting it or the records in memory short.
    /// That is so if all of them fit into what is left of the disk budget. Before the first run is written, it is also
    /// enough that they fit into the memory limit.
    pub fn has_space_for(&self, bytes: usize) -> bool {
        let waiting = self.waiting_bytes() + bytes;
        (self.runs.is_empty() && waiting <= self.memory_bytes) || waiting as u64 <= self.space_bytes
    }

    /// Ends the input and returns the sorted records.
    pub fn finish(mut self) -> Result<Sorted<K>> {
        if !self.runs.is_empty() {
            self.write_run()?;
            return Ok(Sorted { places: Vec::new(), bytes: Vec::new(), runs: self.runs });
        }
        self.sort();
        // Free unused memory, because the result may be kept for long.
        self.places.shrink_to_fit();
        self.bytes.shrink_to_fit();
        Ok(Sorted { places: self.places, bytes: self.bytes, runs: self.runs })
    }

    /// Memory that the buffered records take. In a run they take less.
    fn waiting_bytes(&self) -> usize {
        self.bytes.len() + self.key_bytes + self.places.len() * size_of::<BufferedRecord<K>>()
    }

    fn sort(&mut self) {
        self.places
            .sort_unstable_by(|one, other| (&one.key, one.at, one.length).cmp(&(&other.key, other.at, other.length)));
    }

    fn write_run(&mut self) -> Result<()> {
        let waiting = self.waiting_bytes() as u64;
        let is_whole = waiting <= self.space_bytes;
        if is_whole {
            self.space_bytes -= waiting;
        }
        self.sort();
        let file = unnamed_file(self.disk, &self.dir)?;
        let (mut out, mut offset) = (Vec::with_capacity(READ_AHEAD_BYTES * 2), 0);
        let mut append = |bytes: &[u8], least: usize| {
            out.extend_from_slice(bytes);
            if out.len() >= least {
                file.write_at(&out, offset)?;
                offset += out.len() as u64;
                out.clear();
            }
            Ok::<_, StorageError>(offset)
        };
        let stored = |place: &BufferedRecord<K>| if is_whole { place.given } else { place.kept };
        let mut head = Vec::new();
        for place in &self.places {
            head.clear();
            head.extend_from_slice(&[0; HEAD_BYTES]);
            place.key.encode(&mut head);
            for (at, field) in [(0, (head.len() - HEAD_BYTES) as u32), (4, place.length), (8, stored(place))] {
                head[at..at + 4].copy_from_slice(&field.to_le_bytes());
            }
            append(&head, READ_AHEAD_BYTES)?;
        }
        let records_at = append(&[], 0)?;
        for place in &self.places {
            append(&self.bytes[place.at..][..stored(place) as usize], READ_AHEAD_BYTES)?;
        }
        append(&[], 0)?;
        self.runs.push(RunFile { file, count: self.places.len(), records_at });
        self.places.clear();
        self.bytes.clear();
        self.key_bytes = 0;
        Ok(())
    }
}

impl<K: SortKey> Sorted<K> {
    /// Returns a reader that starts at the first record.
    pub fn read(&self) -> Result<Merge<'_, K>> {
        self.merge(true)
    }

    /// Like [`Sorted::read`], for a caller that needs only keys and lengths. Records may come without their bytes.
    pub fn read_lengths(&self) -> Result<Merge<'_, K>> {
        self.merge(false)
    }

    fn merge(&self, with_bytes: bool) -> Result<Merge<'_, K>> {
        let mut runs = self.runs.iter().map(|run| Run::open(run, with_bytes)).collect::<Result<Vec<Run<K>>>>()?;
        let heads = runs.iter_mut().enumerate().filter_map(|(run, at)| Some(Reverse((at.key.take()?, run)))).collect();
        Ok(Merge { sorted: self, next_place: 0, runs, heads, shown: None })
    }

    fn record(&self, place: &BufferedRecord<K>) -> Record<'_, K> {
        let bytes = &self.bytes[place.at..][..place.given as usize];
        Record { key: place.key.clone(), bytes, length: place.length as usize }
    }
}

/// Reads the records of a [`Sorted`] in order, by merging its runs.
pub struct Merge<'a, K = Key> {
    sorted: &'a Sorted<K>,
    /// Index of the next record, if there are no runs.
    next_place: usize,
    runs: Vec<Run<K>>,
    /// The current key of each run, except for the run whose record was returned last.
    heads: BinaryHeap<Reverse<(K, usize)>>,
    /// The run whose record was returned last.
    shown: Option<usize>,
}

impl<K: SortKey> Merge<'_, K> {
    /// Returns the next record, or `None` after the last one.
    pub fn next_record(&mut self) -> Result<Option<Record<'_, K>>> {
        if self.runs.is_empty() {
            let sorted = self.sorted;
            let place = sorted.places.get(self.next_place);
            self.next_place += 1;
            return Ok(place.map(|place| sorted.record(place)));
        }
        if let Some(run) = self.shown.take() {
            self.runs[run].advance()?;
            self.heads.extend(self.runs[run].key.take().map(|key| Reverse((key, run))));
        }
        let Some(Reverse((key, run))) = self.heads.pop() else { return Ok(None) };
        self.shown = Some(run);
        let Run { records, stored, length, .. } = &mut self.runs[run];
        let bytes = records.as_mut().map_or(Ok(&[][..]), |records| records.take(*stored))?;
        Ok(Some(Record { key, bytes, length: *length }))
    }
}

/// A position in one sorted run.
struct Run<K> {
    heads: FileReader,
    /// None if the bytes of the records are not wanted.
    records: Option<FileReader>,
    /// The number of heads that were not read yet.
    left: usize,
    /// None at the end, and after it was taken.
    key: Option<K>,
    /// The length of the record, and of the part of it that is in the file.
    length: usize,
    stored: usize,
}

impl<K: SortKey> Run<K> {
    fn open(of: &RunFile, with_bytes: bool) -> Result<Self> {
        let reader = |offset, step| FileReader { file: of.file.clone(), offset, step, ahead: Vec::new(), used: 0 };
        let heads = reader(0, READ_AHEAD_BYTES / 8);
        let records = with_bytes.then(|| reader(of.records_at, READ_AHEAD_BYTES));
        let mut run = Self { heads, records, left: of.count, key: None, length: 0, stored: 0 };
        run.advance()?;
        Ok(run)
    }

    fn advance(&mut self) -> Result<()> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(()) };
        let head = self.heads.take(HEAD_BYTES)?;
        let [key_bytes, length, stored] = [0, 4, 8].map(|at| u32_at(head, at) as usize);
        (self.left, self.length, self.stored) = (left, length, stored);
        self.key = Some(K::decode(self.heads.take(key_bytes)?));
        Ok(())
    }
}

/// Reads a file from front to back, and lends the bytes from its buffer.
struct FileReader {
    file: Arc<dyn DiskFile>,
    /// Where the bytes of `ahead` end in the file.
    offset: u64,
    /// The usual size of `ahead`.
    step: usize,
    ahead: Vec<u8>,
    used: usize,
}

impl FileReader {
    fn take(&mut self, bytes: usize) -> Result<&[u8]> {
        let rest = self.ahead.len() - self.used;
        if rest < bytes {
            self.ahead.copy_within(self.used.., 0);
            self.ahead.resize(bytes.max(self.step), 0);
            // Each of many runs may have had a large record.
            self.ahead.shrink_to_fit();
            let read = self.file.read_at(&mut self.ahead[rest..], self.offset)?;
            self.ahead.truncate(rest + read);
            (self.offset, self.used) = (self.offset + read as u64, 0);
            if rest + read < bytes {
                return Err(StorageError::Invariant { what: "a sorted run ends inside a record".into() });
            }
        }
        self.used += bytes;
        Ok(&self.ahead[self.used - bytes..self.used])
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::{cases, size};
    use proptest::prelude::*;

    use super::*;
    use crate::sim_disk::SimDisk;

    proptest! {
        #![proptest_config(cases!(size(64, 256)))]

        #[test]
        fn records_are_sorted_with_any_memory_and_disk_space(
            records in prop::collection::btree_map((0..1000_i64, 0..4_u32), prop_oneof![60 => 0..300_usize, 1 => 0..3 * READ_AHEAD_BYTES], 0..200),
            memory_bytes in 1..20_000_usize,
            space_bytes in prop_oneof![0..40_000_u64, 0..1_000_000_u64],
            order: u64,
        ) {
            let disk = SimDisk::new(1);
            disk.create_dir_all(Path::new("/data")).unwrap();
            let mut shuffled: Vec<_> = records.iter().collect();
            shuffled.sort_by_key(|(key, _)| (key.0 as u64 ^ order).wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let mut sorter = Sorter::new(&disk, Path::new("/data"), memory_bytes, space_bytes);
            let (mut kept_bytes, mut had_room) = (0, true);
            for (key, length) in shuffled {
                had_room &= sorter.has_space_for(*length + size_of::<BufferedRecord<Key>>());
                sorter.push(*key, &vec![key.1 as u8; *length], *length / 3).unwrap();
                kept_bytes += HEAD_BYTES + 12 + *length / 3;
            }
            let sorted = sorter.finish().unwrap();
            prop_assert!(disk.written_bytes() <= space_bytes + kept_bytes as u64);
            for with_bytes in [true, false, true] {
                let merge = if with_bytes { sorted.read() } else { sorted.read_lengths() };
                let (mut merge, mut found) = (merge.unwrap(), Vec::new());
                while let Some(record) = merge.next_record().unwrap() {
                    prop_assert!(record.bytes.iter().all(|byte| *byte == record.key.1 as u8));
                    let is_cut = !had_room && record.bytes.len() == record.length / 3;
                    prop_assert!(!with_bytes || record.is_whole() || is_cut);
                    found.push((record.key, record.length));
                }
                prop_assert_eq!(found, records.clone().into_iter().collect::<Vec<_>>());
            }
            prop_assert!(disk.list(Path::new("/data")).unwrap().is_empty());
        }
    }
}
