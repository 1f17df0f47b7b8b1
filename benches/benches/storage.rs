//! The store without a server: appending to the log, and the keyspace on RocksDB. No raft, no network.
//!
//! `cargo bench -p daymark-benches --bench storage [FILTER]`; its files are in TMPDIR, or /tmp.

use std::hint::black_box;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use daymark_storage::LogId;
use daymark_storage::backend::{RocksBackend, RocksOptions};
use daymark_storage::disk::RealDisk;
use daymark_storage::mvcc::{KeyRange, Keyspace, RangeEnd, RangeOptions, Writer};
use daymark_storage::wal::{EntryKind, Identity, LogEntry, Wal, WalOptions, WalWorker};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

#[global_allocator]
static ALLOCATOR: daymark_storage::Jemalloc = daymark_storage::Jemalloc;

/// About one command batch of a single small put.
const ENTRY_BYTES: usize = 300;
/// Entries between two releases, so that segments are recycled as in service.
const RELEASE_EVERY: u64 = 100_000;

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;
/// Puts in one write batch: what a thousand clients give under load.
const BATCH: usize = 250;

struct Log {
    wal: Wal,
    worker: WalWorker,
    next: u64,
    payload: Bytes,
}

impl Log {
    fn open(dir: &Path, unsafe_no_fsync: bool) -> Self {
        let options = WalOptions { unsafe_no_fsync, ..WalOptions::new(dir.join("wal"), Identity::default()) };
        let (wal, worker, _) = Wal::open(Arc::new(RealDisk::new()), options).expect("a fresh directory");
        Self { wal, worker, next: 0, payload: Bytes::from(vec![7; ENTRY_BYTES]) }
    }

    /// What one turn of the raft thread and one step of the log's worker do.
    fn append(&mut self, count: u64) {
        for _ in 0..count {
            let id = LogId { term: 1, index: self.next };
            self.next += 1;
            let entry = LogEntry { id, kind: EntryKind::Commands, payload: self.payload.clone() };
            self.wal.append(vec![entry], Box::new(|result| result.expect("durable"))).expect("accepted");
        }
        black_box(self.worker.step().expect("written"));
        if self.next / RELEASE_EVERY != (self.next - count) / RELEASE_EVERY {
            self.wal.release(LogId { term: 1, index: self.next - 1 }).expect("accepted");
        }
    }
}

fn log(criterion: &mut Criterion) {
    for (name, unsafe_no_fsync) in [("wal/append_and_sync", false), ("wal/append_without_sync", true)] {
        let mut group = criterion.benchmark_group(name);
        for count in [1, 16, 256] {
            group.throughput(Throughput::Elements(count));
            group.bench_function(BenchmarkId::from_parameter(count), |bencher| {
                let dir = tempfile::tempdir().expect("a temporary directory");
                let mut log = Log::open(dir.path(), unsafe_no_fsync);
                bencher.iter(|| log.append(count));
            });
        }
        group.finish();
    }
}

struct Store {
    _dir: tempfile::TempDir,
    keyspace: Arc<Keyspace>,
    writer: Writer,
    index: u64,
}

impl Store {
    /// Has `KEYS` keys, three quarters of which were changed after the revision that is returned.
    fn new() -> (Self, i64) {
        let dir = tempfile::tempdir().expect("a directory for the store");
        let backend = RocksBackend::open(RocksOptions::new(dir.path())).expect("the store opens");
        let (keyspace, writer) = Keyspace::open(backend).expect("the keyspace opens");
        let mut store = Self { _dir: dir, keyspace, writer, index: 0 };
        store.put((0..KEYS).map(key));
        let old = store.keyspace.current_revision();
        store.put((0..KEYS).filter(|number| number % 4 != 0).map(key));
        store.keyspace.flush().expect("the flush succeeds");
        (store, old)
    }

    /// Puts in one write batch.
    fn put(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        let mut random = SmallRng::seed_from_u64(self.index);
        for key in keys {
            let mut value = vec![0; VALUE_BYTES];
            random.fill_bytes(&mut value);
            let mut txn = self.writer.begin();
            txn.put(key, value.into(), 0).expect("the put succeeds");
            black_box(txn.finish());
        }
        self.index += 1;
        self.writer.commit(LogId { term: 1, index: self.index }).expect("the batch is written");
        self.writer.publish();
    }
}

fn key(number: u64) -> Bytes {
    format!("/registry/pods/default/{number:010}").into()
}

fn keyspace(criterion: &mut Criterion) {
    let (mut store, old) = Store::new();
    // Reads first: the writes would lengthen the way back to the old revision.
    let mut group = criterion.benchmark_group("keyspace");
    let mut random = SmallRng::seed_from_u64(13);
    for (name, revision) in [("current", 0), ("old", old)] {
        let read = || store.keyspace.read(revision).expect("the revision is readable");
        group.bench_function(format!("get_{name}"), |bencher| {
            bencher.iter(|| read().get(&key(random.random_range(0..KEYS))).expect("read").expect("the key exists"));
        });
        group.bench_function(format!("count_all_{name}"), |bencher| {
            bencher.iter(|| read().count(&KeyRange::all()).expect("counted"));
        });
        group.bench_function(format!("range_100_{name}"), |bencher| {
            bencher.iter(|| {
                let first = random.random_range(0..KEYS - 100);
                let range = KeyRange { start: key(first), end: RangeEnd::Before(key(first + 100)) };
                read().range(&range, &RangeOptions::default()).expect("the read succeeds")
            });
        });
    }
    group.throughput(Throughput::Elements(BATCH as u64));
    for (name, keys) in [("put_new", u64::MAX), ("put_update", KEYS)] {
        group.bench_function(name, |bencher| {
            let batch = || (0..BATCH).map(|_| key(random.random_range(0..keys))).collect::<Vec<_>>();
            bencher.iter_batched(batch, |keys| store.put(keys), BatchSize::SmallInput);
        });
    }
    group.finish();
}

criterion_group!(benches, log, keyspace);
criterion_main!(benches);
