//! Copies the database of a running etcd without its help, and so without a client's credentials.
//!
//! bbolt never overwrites a page of its last committed transaction. So whatever was read between two looks at the file
//! is valid if both have found the same transaction. etcd commits about every 100 ms, and after each revoked lease, which is
//! too short for a whole database. The first step therefore reads only the small buckets and the last revision. Short steps
//! then copy the records up to that revision, each step from the transaction of its moment. These records are the same in
//! all transactions, unless a compaction removes some. The copy then starts again.
//!
//! Leases that do not fit into the first step are read in the next ones, and so may be slightly newer than the keys.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_state::snapshot_writer::TENANTS_BUCKET;
use daymark_storage::StorageError;
use daymark_storage::bbolt::{BboltReader, BboltWriter};
use daymark_storage::disk::{Disk, DiskFile, OpenMode, unnamed_file};

use crate::{Checksum, Error, EtcdFile, Result};

/// A step reads this much at most. The amount is halved after each failure, and doubled after each success.
const STEP_BYTES: usize = 256 << 10;
/// A step fails after so many attempts. Each one brings more of its pages into the page cache.
const ATTEMPTS_MAX: u32 = 1000;
/// How long compactions may keep a copy from starting. etcd removes about 50,000 records a second.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The buckets that are read in steps. etcd never changes the second one.
const LARGE_BUCKETS: [&[u8]; 2] = [b"key", TENANTS_BUCKET.as_bytes()];
const LEASE_BUCKET: &[u8] = b"lease";

/// How much of a database is copied.
#[derive(Copy, Clone, PartialEq, Eq)]
pub enum Scope {
    Whole,
    /// The small buckets, some of the leases, and the last revision without its value.
    Summary,
}

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// What the first step has read.
struct Moment {
    small_buckets: BTreeMap<Vec<u8>, Rows>,
    /// The last key of each large bucket.
    last_keys: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The leases among the small buckets may end before this one.
    last_lease: Option<Vec<u8>>,
}

/// Copies the database at `path`, as it is at one moment, into a file without a name in the directory `scratch`.
pub fn copy(disk: &dyn Disk, path: &Path, scratch: &Path, scope: Scope) -> Result<EtcdFile> {
    let deadline = Instant::now() + COMPACTION_TIMEOUT;
    while Instant::now() < deadline {
        let source = Source::new(disk.open(path, OpenMode::Read)?, path);
        let target = unnamed_file(disk, scratch)?;
        if source.copy(&*target, scope)? {
            return Ok(EtcdFile::of([target.clone(), target], path, Checksum::Ignored)?.0);
        }
        std::thread::sleep(COMPACTION_POLL_INTERVAL);
    }
    Err(Error::Changing(path.into()))
}

struct Source<'a> {
    file: Arc<dyn DiskFile>,
    path: &'a Path,
    /// How much the next step reads.
    step_bytes: Cell<usize>,
}

impl<'a> Source<'a> {
    fn new(file: Arc<dyn DiskFile>, path: &'a Path) -> Self {
        Self { file, path, step_bytes: Cell::new(STEP_BYTES) }
    }

    /// Returns false if a compaction has interfered.
    fn copy(&self, target: &dyn DiskFile, scope: Scope) -> Result<bool> {
        let (first, Moment { mut small_buckets, last_keys, last_lease }) =
            self.step(|reader, bytes| Ok((reader.transaction(), Moment::read(reader, bytes)?)))?;
        if let (Scope::Whole, Some(leases)) = (scope, small_buckets.get_mut(LEASE_BUCKET)) {
            self.complete_leases(leases, last_lease.as_ref())?;
        }
        let [scheduled, finished] = compaction(small_buckets.get(&b"meta"[..]).unwrap_or(&Rows::new()));
        let mut writer = BboltWriter::without_draft();
        let mut written = 0;
        for (name, rows) in &small_buckets {
            let mut bucket = writer.bucket(name);
            rows.iter().for_each(|(key, value)| bucket.put(key, value));
            bucket.finish();
        }
        for (name, last) in last_keys {
            let mut bucket = writer.bucket(&name);
            let mut copied = None;
            if let (Scope::Summary, Some(last)) = (scope, &last) {
                bucket.put(last, b"");
            }
            while scope == Scope::Whole && copied < last {
                let (transaction, meta, rows) = self.step(|reader, bytes| {
                    let meta = rows_of(reader, b"meta", None, usize::MAX)?;
                    Ok((reader.transaction(), meta, rows_of(reader, &name, copied.as_deref(), bytes)?))
                })?;
                // etcd may commit the end of a compaction much later, so the copy does not wait for it.
                if compaction(&meta)[0] != scheduled || scheduled > finished && transaction != first {
                    return Ok(false);
                }
                rows.iter()
                    .filter(|(key, _)| Some(*key) <= last.as_ref())
                    .for_each(|(key, value)| bucket.put(key, value));
                copied = rows.into_keys().next_back();
                require!(copied.is_some(), "{} has lost records while it was copied", self.path.display());
                let bytes = bucket.take_finished(1);
                target.write_at(&bytes, written)?;
                written += bytes.len() as u64;
            }
            bucket.finish();
        }
        let (extent, rest) = writer.finish();
        target.write_at(&rest, written)?;
        target.write_at(&extent.meta_pages(), 0)?;
        Ok(true)
    }

    /// Adds the leases up to `last`, unless they are revoked meanwhile.
    fn complete_leases(&self, leases: &mut Rows, last: Option<&Vec<u8>>) -> Result<()> {
        while let Some(after) = leases.keys().next_back().filter(|after| Some(*after) < last) {
            let rows = self.step(|reader, bytes| rows_of(reader, LEASE_BUCKET, Some(after), bytes))?;
            if rows.is_empty() {
                break;
            }
            leases.extend(rows);
        }
        leases.retain(|id, _| Some(id) <= last);
        Ok(())
    }

    /// Repeats `read` until no transaction was committed meanwhile. Its second argument says how much to read.
    fn step<T>(&self, read: impl Fn(&BboltReader, usize) -> daymark_storage::Result<T>) -> Result<T> {
        let open = || BboltReader::of(self.file.clone(), self.path, self.file.len()?);
        // The file may grow between the look at its length and that at its first pages.
        let open = || open().or_else(|_| open());
        for _ in 0..ATTEMPTS_MAX {
            let reader = open()?;
            // Overwritten pages look like damage, so an error counts only for an unchanged file, too.
            let bytes = self.step_bytes.get();
            let result = read(&reader, bytes);
            if open()?.transaction() == reader.transaction() {
                self.step_bytes.set(STEP_BYTES.min(2 * bytes));
                return Ok(result?);
            }
            self.step_bytes.set(bytes.div_ceil(2));
        }
        Err(Error::Changing(self.path.into()))
    }
}

impl Moment {
    fn read(reader: &BboltReader, lease_bytes_max: usize) -> daymark_storage::Result<Self> {
        let mut moment = Self { small_buckets: BTreeMap::new(), last_keys: BTreeMap::new(), last_lease: None };
        for bucket in reader.buckets()? {
            if LARGE_BUCKETS.contains(&&bucket.name[..]) {
                moment.last_keys.insert(bucket.name.clone(), reader.last_key(&bucket)?);
            } else if bucket.name == LEASE_BUCKET {
                moment.last_lease = reader.last_key(&bucket)?;
                moment.small_buckets.insert(bucket.name, rows_of(reader, LEASE_BUCKET, None, lease_bytes_max)?);
            } else {
                moment.small_buckets.insert(bucket.name.clone(), rows_of(reader, &bucket.name, None, usize::MAX)?);
            }
        }
        Ok(moment)
    }
}

/// The rows of a bucket that follow the key `after`, up to the first one that exceeds `bytes_max`.
fn rows_of(reader: &BboltReader, name: &[u8], after: Option<&[u8]>, bytes_max: usize) -> daymark_storage::Result<Rows> {
    let mut rows = Rows::new();
    let Some(bucket) = reader.buckets()?.into_iter().find(|bucket| bucket.name == name) else { return Ok(rows) };
    let mut bytes = 0;
    let scanned = reader.for_each_after(&bucket, after, &mut |key, value| {
        // bbolt has no empty keys, and the writer would panic at one.
        if key.is_empty() {
            return Ok(());
        }
        rows.insert(key.to_vec(), value.to_vec());
        bytes += key.len() + value.len();
        if bytes > bytes_max { Err(StorageError::Stopped) } else { Ok(()) }
    });
    match scanned {
        Ok(()) | Err(StorageError::Stopped) => Ok(rows),
        Err(error) => Err(error),
    }
}

/// The revisions of the last compaction that has begun, and of the last one that has finished.
fn compaction(meta: &Rows) -> [Option<Vec<u8>>; 2] {
    [&b"scheduledCompactRev"[..], b"finishedCompactRev"].map(|name| meta.get(name).cloned())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use daymark_storage::bbolt::PAGE_BYTES;
    use daymark_storage::sim_disk::SimDisk;

    use super::*;

    const FIRST_RECORDS: u64 = 300;
    /// They take more pages than can be read between two commits.
    const LEASES: u64 = 8000;

    /// A database that gets another record after every so many reads. Each transaction moves all pages.
    struct Running {
        versions: Vec<Vec<u8>>,
        reads: AtomicU64,
        reads_per_commit: u64,
    }

    fn record(revision: u64) -> (Vec<u8>, Vec<u8>) {
        ([&revision.to_be_bytes()[..], b"_", &[0; 8]].concat(), vec![revision as u8; 3000])
    }

    fn lease(id: u64) -> (Vec<u8>, Vec<u8>) {
        (id.to_be_bytes().into(), vec![id as u8; 20])
    }

    fn version(transaction: u64, compact: u64) -> Vec<u8> {
        let mut writer = BboltWriter::without_draft();
        let mut meta = writer.bucket(b"meta");
        meta.put(b"finishedCompactRev", &record(compact).0);
        meta.put(b"padding", &vec![0; transaction as usize * PAGE_BYTES]);
        meta.put(b"scheduledCompactRev", &record(compact).0);
        meta.finish();
        let mut keys = writer.bucket(b"key");
        (compact..FIRST_RECORDS + transaction).map(record).for_each(|(key, value)| keys.put(&key, &value));
        keys.finish();
        let mut leases = writer.bucket(LEASE_BUCKET);
        (0..LEASES).map(lease).for_each(|(key, value)| leases.put(&key, &value));
        leases.finish();
        let (extent, mut bytes) = writer.finish();
        bytes[..2 * PAGE_BYTES].copy_from_slice(&extent.meta_pages());
        let meta = &mut bytes[PAGE_BYTES + 16..];
        meta[48..56].copy_from_slice(&(transaction + 1).to_le_bytes());
        let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let checksum = meta[..56].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        meta[56..64].copy_from_slice(&checksum.to_le_bytes());
        bytes.resize(2 << 20, 0);
        bytes
    }

    impl DiskFile for Running {
        fn len(&self) -> daymark_storage::Result<u64> {
            Ok(2 << 20)
        }

        fn read_at(&self, buffer: &mut [u8], offset: u64) -> daymark_storage::Result<usize> {
            let commits = self.reads.fetch_add(1, Ordering::Relaxed) / self.reads_per_commit;
            let version = &self.versions[(self.versions.len() - 1).min(commits as usize)];
            buffer.copy_from_slice(&version[offset as usize..][..buffer.len()]);
            Ok(buffer.len())
        }

        fn write_at(&self, _: &[u8], _: u64) -> daymark_storage::Result<()> {
            panic!("the source is only read")
        }

        fn sync_data(&self) -> daymark_storage::Result<()> {
            panic!("the source is only read")
        }

        fn sync_all(&self) -> daymark_storage::Result<()> {
            panic!("the source is only read")
        }

        fn allocate(&self, _: u64) -> daymark_storage::Result<()> {
            panic!("the source is only read")
        }
    }

    /// The records and the leases.
    fn copy_of(versions: Vec<Vec<u8>>) -> Option<[Rows; 2]> {
        let disk = SimDisk::new(1);
        disk.create_dir_all("/tmp".as_ref()).unwrap();
        let target = disk.open("/tmp/copy".as_ref(), OpenMode::CreateNew).unwrap();
        let file = Arc::new(Running { versions, reads: AtomicU64::new(0), reads_per_commit: 60 });
        Source::new(file, "db".as_ref()).copy(&*target, Scope::Whole).unwrap().then(|| {
            let reader = BboltReader::of(target.clone(), "copy".as_ref(), target.len().unwrap()).unwrap();
            [&b"key"[..], LEASE_BUCKET].map(|name| rows_of(&reader, name, None, usize::MAX).unwrap())
        })
    }

    #[test]
    fn a_copy_shows_one_moment_of_a_changing_database() {
        let [records, leases] = copy_of((0..40).map(|transaction| version(transaction, 2)).collect()).unwrap();
        // The first step is repeated until it is short enough.
        let count = records.len() as u64;
        assert!((FIRST_RECORDS..FIRST_RECORDS + 5).contains(&(count + 2)), "{count}");
        assert!(records == (2..count + 2).map(record).collect());
        assert!(leases == (0..LEASES).map(lease).collect());
    }

    #[test]
    fn a_compaction_voids_the_copy() {
        let versions = (0..7).map(|transaction| version(transaction, if transaction < 6 { 2 } else { 200 }));
        assert!(copy_of(versions.collect()).is_none());
    }
}
