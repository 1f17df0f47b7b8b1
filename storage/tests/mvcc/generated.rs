//! Random sequences of all operations of a keyspace, compared with the model after each write batch. The same sequences
//! run on both backends. Each start chooses other caches, whose indexes are built a few records at a time in between.
//!
//! A failing run prints its seed. `DAYMARK_SEED=<seed>` repeats it, `DAYMARK_CASES=<n>` sets how many seeds are run.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use daymark_storage::LogId;
use daymark_storage::backend::{Backend, Family, MemBackend, Span, WriteBatch, for_each};
use daymark_storage::mvcc::hash::{self, verify};
use daymark_storage::mvcc::layout::{self, Meta, Record, Value};
use daymark_storage::mvcc::{
    Caches, Indexer, KeyRange, Keyspace, Pin, RangeEnd, RangeOptions, ReadError, Revision, TxnChanges, Waiting, Writer,
};
use daymark_test_support::{seeds, setting, size};

use super::model::{Model, Version};

#[test]
fn mem_agrees_with_model() {
    run_seeds(size(12, 60), 120, || Box::new(MemStore { backend: MemBackend::new() }));
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocks_agrees_with_model() {
    run_seeds(size(2, 5), 80, || Box::new(rocks::RocksStore::new()));
}

/// A backend that can be opened again after a stop or a crash.
trait Store {
    fn backend(&self) -> Arc<dyn Backend>;
    /// Nothing else may hold the backend.
    fn reopen(&mut self);
    fn crash(&mut self);
    /// Lets the backend do all of its background work.
    fn settle(&self);
    /// Sets whether the backend refuses writes that must not wait.
    fn stall(&self, _is_stalled: bool) {}
    /// Copies all rows into `copy`, and goes on with that. Returns false if it cannot.
    fn adopt(&mut self, _copy: &Arc<MemBackend>) -> bool {
        false
    }
}

struct MemStore {
    backend: Arc<MemBackend>,
}

impl Store for MemStore {
    fn backend(&self) -> Arc<dyn Backend> {
        self.backend.clone()
    }

    fn reopen(&mut self) {}

    fn stall(&self, is_stalled: bool) {
        self.backend.set_slow(is_stalled);
    }

    fn adopt(&mut self, copy: &Arc<MemBackend>) -> bool {
        let mut batch = WriteBatch::default();
        for family in Family::ALL {
            let put = &mut |key: &[u8], row: &[u8]| {
                batch.put(family, key, row);
                ControlFlow::Continue(())
            };
            for_each(&*self.backend, family, Span::ALL, put).unwrap();
        }
        copy.write(&mut batch).unwrap();
        copy.flush().unwrap();
        self.backend = copy.clone();
        true
    }

    fn crash(&mut self) {
        self.backend = self.backend.crash();
    }

    fn settle(&self) {
        self.backend.flush().unwrap();
    }
}

#[cfg(feature = "rocksdb")]
mod rocks {
    use std::io::ErrorKind;
    use std::path::{Path, PathBuf};

    use daymark_storage::backend::{RocksBackend, RocksOptions};

    use super::*;

    pub struct RocksStore {
        root: tempfile::TempDir,
        generation: u32,
        backend: Option<Arc<RocksBackend>>,
    }

    impl RocksStore {
        pub fn new() -> Self {
            let mut store = Self { root: tempfile::tempdir().unwrap(), generation: 0, backend: None };
            store.open();
            store
        }

        fn dir(&self) -> PathBuf {
            self.root.path().join(self.generation.to_string())
        }

        fn open(&mut self) {
            let options = RocksOptions { memory_budget_bytes: 32 << 20, ..RocksOptions::new(self.dir()) };
            self.backend = Some(RocksBackend::open(options).unwrap());
        }
    }

    impl Store for RocksStore {
        fn backend(&self) -> Arc<dyn Backend> {
            self.backend.clone().unwrap()
        }

        fn reopen(&mut self) {
            assert_eq!(self.backend.take().map(|backend| Arc::strong_count(&backend)), Some(1));
            self.open();
        }

        /// The files are what a crash leaves; the memtables are lost with the process.
        fn crash(&mut self) {
            self.backend.as_ref().unwrap().wait_for_compactions().unwrap();
            let from = self.dir();
            self.generation += 1;
            copy_files(&from, &self.dir());
            self.backend = None;
            self.open();
        }

        fn settle(&self) {
            let backend = self.backend.as_ref().unwrap();
            backend.flush().unwrap();
            backend.drop_old_tombstones();
            backend.wait_for_compactions().unwrap();
        }
    }

    fn copy_files(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        for file in std::fs::read_dir(from).unwrap() {
            let file = file.unwrap();
            // RocksDB removes unneeded files some time later.
            match std::fs::copy(file.path(), to.join(file.file_name())) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                copied => drop(copied.unwrap()),
            }
        }
    }
}

fn run_seeds(cases: u64, batches: u64, store: impl Fn() -> Box<dyn Store>) {
    for seed in seeds(setting("DAYMARK_CASES", cases)) {
        let run = std::panic::AssertUnwindSafe(|| Run::new(seed, store()).run(batches));
        if let Err(panic) = std::panic::catch_unwind(run) {
            eprintln!("failed with seed {seed}; repeat with DAYMARK_SEED={seed} and the name of the test");
            std::panic::resume_unwind(panic);
        }
    }
}

/// A generator that never changes, so that a seed always gives the same run (SplitMix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    fn between(&mut self, low: i64, high: i64) -> i64 {
        low + self.below((high - low + 1).max(1) as u64) as i64
    }

    /// Few keys, some of which are prefixes of others, with the bytes that are special in ranges.
    fn key(&mut self) -> Bytes {
        const PARTS: [&[u8]; 6] = [b"a", b"b", b"\0", b"\xff", b"k/", b"lease"];
        let mut key = Vec::new();
        for _ in 0..1 + self.below(3) {
            key.extend_from_slice(PARTS[self.below(6) as usize]);
        }
        key.into()
    }

    fn value(&mut self) -> Bytes {
        if self.one_in(8) {
            // Around the size from which a value is stored separately, or so large that the usage gets a note soon.
            let bound = if self.one_in(2) { layout::SEPARATE_VALUE_BYTES_MIN } else { layout::LARGE_VALUE_BYTES_MIN };
            let len = if self.one_in(4) { 300_000 } else { bound - 1 + self.below(3) as usize };
            return self.next().to_le_bytes().repeat(len / 8 + 1)[..len].to_vec().into();
        }
        let len = if self.one_in(20) { 5000 } else { self.below(40) as usize };
        (0..len).map(|_| self.next() as u8).collect()
    }

    fn range(&mut self) -> KeyRange {
        match self.below(6) {
            0 => KeyRange::all(),
            1 => KeyRange::point(self.key()),
            2 => KeyRange::prefix(&self.key()),
            3 => KeyRange { start: self.key(), end: RangeEnd::Open },
            _ => KeyRange { start: self.key(), end: RangeEnd::Before(self.key()) },
        }
    }

    fn options(&mut self, revision: i64) -> RangeOptions {
        let bound = |random: &mut Self| if random.one_in(4) { random.between(1, revision + 1) } else { 0 };
        RangeOptions {
            defers_values: false,
            min_mod: bound(self),
            max_mod: bound(self),
            min_create: bound(self),
            max_create: bound(self),
            limit: if self.one_in(2) { self.below(6) as usize } else { 0 },
            keys_only: self.one_in(4),
            count_only: self.one_in(5),
            descending: self.one_in(3),
            bytes_max: if self.one_in(4) { 1 + self.below(200) as usize } else { 0 },
            without_count: false,
        }
    }
}

/// A log entry, with everything that a replay needs.
#[derive(Clone, Debug)]
enum Command {
    Txn {
        steps: Vec<Step>,
        abort: bool,
    },
    Compact(i64),
    Row(Bytes, Option<Bytes>),
    /// Raises the format, and stores the large values of these keys separately.
    Separate(Vec<Bytes>),
}

#[derive(Clone, Debug)]
enum Step {
    Put(Bytes, Bytes, i64),
    Delete(Bytes),
    DeleteRange(KeyRange),
    Get(Bytes),
    Range(KeyRange, RangeOptions, i64),
}

struct Run {
    random: Random,
    store: Box<dyn Store>,
    open: Option<(Arc<Keyspace>, Writer)>,
    indexer: Option<Indexer>,
    /// A pin that outlasts compactions, and its revision.
    pinned: Option<(Pin, i64)>,
    model: Model,
    rows: std::collections::BTreeMap<Bytes, Bytes>,
    /// Write batches by log index, from 1 on, with the results of their transactions.
    log: Vec<(Vec<Command>, Vec<TxnChanges>)>,
}

impl Run {
    fn new(seed: u64, store: Box<dyn Store>) -> Self {
        let mut random = Random(seed);
        let open = open(&*store, &mut random);
        let (rows, indexer, pinned) = Default::default();
        Self { random, store, open: Some(open), indexer, pinned, model: Model::new(), rows, log: Vec::new() }
    }

    fn run(mut self, batches: u64) {
        for _ in 0..batches {
            self.write_batch();
            if self.random.one_in(3) {
                // Key counts are correct however often they are maintained.
                let reads_max = 1 + self.random.below(20) as usize;
                self.keyspace().maintain_key_counts(reads_max).unwrap();
            }
            if self.random.one_in(4) {
                self.count_again();
            }
            self.index_some();
            self.check_pinned();
            self.check_reads();
            self.check_history();
            self.check_hash();
            self.check_usage();
            match self.random.below(24) {
                0 | 1 => self.keyspace().flush().unwrap(),
                2 | 3 => self.keyspace().drop_history().unwrap(),
                4 => self.store.settle(),
                5 | 6 => self.restart(true),
                7 => self.restart(false),
                8 => self.keyspace().reclaim().unwrap(),
                9 => self.check_versions(),
                10 => self.install(),
                11 | 12 => self.pinned = Some((self.keyspace().pin(), self.model.revision)),
                13 => self.pinned = None,
                _ => {}
            }
        }
        self.check_everything();
        self.restart(true);
        self.check_everything();
        // Nothing is left of the values that history does not need.
        self.keyspace().reclaim().unwrap();
        let mut rows = 0;
        let count = &mut |_: &[u8], _: &[u8]| {
            rows += 1;
            ControlFlow::Continue(())
        };
        self.keyspace().table_scan(Family::Large, b"", b"", count).unwrap();
        let is_large = |(_, (.., kv)): &(_, Version)| {
            kv.as_ref().is_some_and(|kv| kv.value.len() >= layout::SEPARATE_VALUE_BYTES_MIN)
        };
        assert!(rows <= self.model.versions().into_iter().filter(is_large).count());
        self.check_everything();
    }

    fn keyspace(&self) -> &Arc<Keyspace> {
        &self.open.as_ref().unwrap().0
    }

    /// Sometimes values also age, or the memory changes.
    fn index_some(&mut self) {
        let (caches, records) = (self.keyspace().caches(), 1 << self.random.below(10));
        match self.random.below(40) {
            0 => (0..1 << self.random.below(4)).for_each(|_| caches.age()),
            1 => {
                caches.resize([0, 12 << 10, 24 << 10, 60 << 10, 64 << 20][self.random.below(5) as usize], records << 4)
            }
            _ => {}
        }
        self.indexer.get_or_insert_with(|| Indexer::new(caches)).step(records);
    }

    /// Replaces the state, as a Raft snapshot does. The new one shares the caches with what the old one has left.
    fn install(&mut self) {
        let copy = MemBackend::new();
        if self.store.adopt(&copy) {
            let (keyspace, writer) = self.open.as_mut().unwrap();
            *writer = keyspace.replace(copy).unwrap();
        }
    }

    fn check_pinned(&self) {
        let Some((pin, revision)) = &self.pinned else { return };
        let (all, options) = (KeyRange::all(), RangeOptions::default());
        assert_eq!(pin.read(*revision).range(&all, &options).unwrap(), self.model.range(&all, &options, *revision));
    }

    fn write_batch(&mut self) {
        let mut commands = Vec::new();
        let mut changes = Vec::new();
        for _ in 0..self.random.below(5) {
            self.index_some();
            let command = self.command();
            let expected = self.expected_keys(&command);
            let (_, writer) = self.open.as_mut().unwrap();
            if let Some(keys) = expected {
                writer.read_ahead(keys.into_iter()).unwrap();
            }
            changes.extend(apply(writer, &command, Some(&mut self.model)));
            if let Command::Row(key, value) = &command {
                match value {
                    Some(value) => self.rows.insert(key.clone(), value.clone()),
                    None => self.rows.remove(key),
                };
                assert_rows(writer, &self.rows);
            }
            commands.push(command);
        }
        self.log.push((commands, changes));
        let (keyspace, writer) = self.open.as_mut().unwrap();
        let before = (keyspace.current_revision(), keyspace.compact_revision());
        let applied = LogId { term: 1, index: self.log.len() as u64 };
        // Readers at the old revision see neither a batch that waits for the backend, nor one that is not published.
        let expected = self.model.range(&KeyRange::all(), &RangeOptions::default(), before.0);
        for waiting in [Waiting::Forbidden, Waiting::Allowed] {
            self.store.stall(waiting == Waiting::Forbidden);
            let is_written = writer.commit_with_log(applied, u64::MAX, waiting).unwrap();
            self.store.stall(false);
            assert_eq!((keyspace.current_revision(), keyspace.compact_revision()), before, "commit does not publish");
            self.indexer.as_mut().map(|indexer| indexer.step(30));
            let read = keyspace.read(before.0).unwrap();
            assert_eq!(read.range(&KeyRange::all(), &RangeOptions::default()).unwrap(), expected);
            if is_written {
                break;
            }
        }
        writer.publish();
        assert_eq!(keyspace.current_revision(), self.model.revision);
        assert_eq!(keyspace.compact_revision(), self.model.compact);
        assert_eq!(keyspace.applied(), Some(applied));
    }

    /// Sometimes reads the keys of the next command ahead, perhaps with some of the batch before, in any order.
    fn expected_keys(&mut self, command: &Command) -> Option<Vec<Bytes>> {
        let Command::Txn { steps, .. } = command else { return None };
        let puts = steps.iter().filter_map(|step| match step {
            Step::Put(key, ..) => Some(key.clone()),
            _ => None,
        });
        let mut keys: Vec<Bytes> = puts.collect();
        match self.random.below(4) {
            0 => return None,
            1 => keys.reverse(),
            2 => keys.insert(0, Bytes::from_static(b"of a command that was refused")),
            _ => {}
        }
        Some(keys)
    }

    fn command(&mut self) -> Command {
        if self.log.len() > 30 && self.random.one_in(20) {
            let from = self.random.key();
            return Command::Separate(self.keyspace().large_inline_keys(&from, 100_000).unwrap().0);
        }
        let (random, model) = (&mut self.random, &self.model);
        match random.below(14) {
            0 => Command::Compact(random.between(model.compact - 1, model.revision + 1)),
            1 => Command::Row(random.key(), (!random.one_in(3)).then(|| random.value())),
            _ => {
                let count = if random.one_in(2) { 1 } else { 1 + random.below(6) };
                let steps = (0..count).map(|_| step(random, model.revision)).collect();
                Command::Txn { steps, abort: random.one_in(6) }
            }
        }
    }

    fn check_reads(&mut self) {
        for _ in 0..4 {
            let (current, compact) = (self.model.revision, self.model.compact);
            let revision = self.random.between(compact - 2, current + 1);
            let (range, options) = (self.random.range(), self.random.options(current));
            let key = self.random.key();
            let read = self.keyspace().read(revision);
            if revision > current {
                assert!(matches!(read, Err(ReadError::Future)));
            } else if revision > 0 && revision < compact {
                assert!(matches!(read, Err(ReadError::Compacted)));
            } else {
                let read = read.unwrap();
                let revision = if revision <= 0 { current } else { revision };
                assert_eq!(read.revision(), revision);
                let expected = self.model.range(&range, &options, revision);
                assert_eq!(read.range(&range, &options).unwrap(), expected, "{range:?} {options:?} at {revision}");
                assert_eq!(read.get(&key).unwrap(), self.model.get(&key, revision), "{key:?} at {revision}");
                assert_eq!(read.count(&range).unwrap(), expected.count);
                for _ in 0..4 {
                    let range = self.random.range();
                    let count = self.model.range(&range, &RangeOptions::default(), revision).count;
                    let read = self.keyspace().read(revision).unwrap();
                    assert_eq!(read.count(&range).unwrap(), count, "{range:?} at {revision}");
                }
            }
        }
    }

    /// Counts while the index is maintained a little at a time.
    fn count_again(&mut self) {
        let range = self.random.range();
        let count = self.model.range(&range, &RangeOptions::default(), self.model.revision).count;
        for _ in 0..4 {
            assert_eq!(self.keyspace().read(0).unwrap().count(&range).unwrap(), count, "{range:?}");
            let reads_max = 1 + self.random.below(20) as usize;
            self.keyspace().maintain_key_counts(reads_max).unwrap();
        }
    }

    /// The stored hash is that of the model's pairs, at any readable revision.
    fn check_hash(&mut self) {
        let (current, compact) = (self.model.revision, self.model.compact);
        let revision = self.random.between(compact - 2, current + 1);
        let hash = self.keyspace().hash(revision, &|| false);
        if revision > current {
            assert!(matches!(hash, Err(ReadError::Future)));
        } else if revision > 0 && revision < compact {
            assert!(matches!(hash, Err(ReadError::Compacted)));
        } else {
            let hash = hash.unwrap().unwrap();
            let at = if revision <= 0 { current } else { revision };
            assert_eq!((hash.revision, hash.compact_revision), (at, compact));
            assert_eq!(hash.sum, model_hash(&self.model, at), "at {at}");
            assert_eq!(verify(self.keyspace(), revision).unwrap(), hash);
        }
    }

    fn check_usage(&self) {
        let (usage, mut large) = (self.keyspace().usage(), [0, 0]);
        assert_eq!(usage.bytes(), self.model.counted_bytes());
        let count = &mut |_: &[u8], kv: daymark_storage::mvcc::KvRef<'_>| {
            large[0] += (kv.value_len - kv.value.len()) as u64;
            large[1] += u64::from(kv.value.len() >= layout::LARGE_VALUE_BYTES_MIN);
            ControlFlow::Continue(())
        };
        self.keyspace().read(0).unwrap().for_each_head(&KeyRange::all(), count).unwrap();
        assert_eq!([usage.separate_bytes, usage.large_inline_values], large);
    }

    /// What a snapshot reads.
    fn check_versions(&self) {
        let (pin, compact, mut found) = (self.keyspace().pin(), self.model.compact.max(0), Vec::new());
        let visited = pin.for_each_version(compact, self.model.revision, &mut |at, key, kv| {
            let pair = kv.map(|_| pin.pair_of(compact, at, key).unwrap().unwrap());
            assert_eq!(kv.map(|kv| kv.value_len), pair.as_ref().map(|pair| pair.value.len()));
            found.push((Bytes::copy_from_slice(key), (at.main, at.sub, pair)));
            ControlFlow::Continue(())
        });
        visited.unwrap();
        found.sort_by_key(|(_, (main, sub, _))| (*main, *sub));
        assert!(found == self.model.versions());
    }

    fn check_history(&mut self) {
        let (current, compact) = (self.model.revision, self.model.compact);
        let from = self.random.between(compact - 2, current + 2);
        let to = self.random.between(from, current + 2);
        let range = (!self.random.one_in(3)).then(|| self.random.range());
        let with_prev = self.random.one_in(2);
        let bytes_max = if self.random.one_in(2) { usize::MAX } else { self.random.below(300) as usize };
        if from < compact {
            let chunk = self.keyspace().history(from, to, range.as_ref(), with_prev, bytes_max);
            assert!(matches!(chunk, Err(ReadError::Compacted)));
            return;
        }
        let mut found = Vec::new();
        let mut next = from;
        while next <= to.min(current) {
            let chunk = self.keyspace().history(next, to, range.as_ref(), with_prev, bytes_max).unwrap();
            assert!(chunk.next_revision > next, "each chunk gets on");
            assert!(chunk.events_by_revision.iter().all(|(main, _)| *main < chunk.next_revision));
            next = chunk.next_revision;
            found.extend(chunk.events_by_revision);
        }
        let expected = self.model.history(from, to.min(current), range.as_ref(), with_prev);
        assert_eq!(found, expected, "from {from} to {to} {range:?} prev {with_prev}");
    }

    /// Every readable revision, and all of history.
    fn check_everything(&self) {
        let keyspace = self.keyspace();
        for revision in self.model.compact.max(1)..=self.model.revision {
            let found = keyspace.read(revision).unwrap().range(&KeyRange::all(), &RangeOptions::default()).unwrap();
            assert_eq!(found, self.model.range(&KeyRange::all(), &RangeOptions::default(), revision));
        }
        let (from, to) = (self.model.compact, self.model.revision);
        assert_eq!(keyspace.key_counts_rebuilt(), 0);
        let chunk = keyspace.history(from, to, None, true, usize::MAX).unwrap();
        assert_eq!(chunk.events_by_revision, self.model.history(from, to, None, true));
        assert_eq!(chunk.next_revision, to + 1);
    }

    fn overwrite_key_counts(&self, row: Option<&[u8]>) {
        let mut batch = WriteBatch::default();
        match row {
            Some(row) => drop(batch.put(Family::Meta, layout::KEY_COUNTS_KEY, row)),
            None => batch.delete(Family::Meta, layout::KEY_COUNTS_KEY),
        }
        self.store.backend().write(&mut batch).unwrap();
    }

    /// Opens the store again and replays the log, which must give the same results as the first time.
    fn restart(&mut self, crash: bool) {
        let durable = self.keyspace().durable_applied().unwrap();
        (self.open, self.indexer, self.pinned) = (None, None, None);
        if self.random.one_in(4) {
            // A store of a version without hashes.
            let mut batch = WriteBatch::default();
            batch.delete(Family::Meta, layout::HASH_KEY);
            self.store.backend().write(&mut batch).unwrap();
        }
        if self.random.one_in(4) {
            // A store of a version that did not count its data.
            let mut batch = WriteBatch::default();
            batch.delete(Family::Meta, layout::USAGE_KEY);
            self.store.backend().write(&mut batch).unwrap();
        }
        match self.random.below(8) {
            // A store of a version without key counts, or with another encoding of them.
            0 => self.overwrite_key_counts(None),
            1 => self.overwrite_key_counts(Some(&[9, 9, 9])),
            _ => {}
        }
        if crash {
            self.store.crash()
        } else {
            self.store.reopen()
        }
        let (keyspace, mut writer) = open(&*self.store, &mut self.random);
        assert!(keyspace.applied() >= durable, "what was durable is there");
        if crash {
            assert_eq!(keyspace.applied(), durable, "what was not is not");
            assert_eq!(keyspace.durable_applied().unwrap(), durable);
        }
        let first = keyspace.applied().map_or(0, |applied| applied.index as usize);
        for (place, (commands, changes)) in self.log.iter().enumerate().skip(first) {
            let again: Vec<TxnChanges> =
                commands.iter().flat_map(|command| apply(&mut writer, command, None)).collect();
            assert_eq!(&again, changes, "entry {} does the same again", place + 1);
            writer.commit(LogId { term: 1, index: place as u64 + 1 }).unwrap();
        }
        writer.publish();
        assert_eq!(keyspace.current_revision(), self.model.revision);
        assert_eq!(keyspace.compact_revision(), self.model.compact);
        assert_rows(&writer, &self.rows);
        self.open = Some((keyspace, writer));
    }
}

/// The sum of the hashes of all pairs at a revision.
fn model_hash(model: &Model, revision: i64) -> u128 {
    let mut sum = 0_u128;
    for (sub, kv) in model.live(revision) {
        let modified = Revision { main: kv.mod_revision, sub };
        let (create_revision, version, lease) = (kv.create_revision, kv.version, kv.lease);
        let mut record = Vec::new();
        layout::encode_record(
            &Record::Live(Meta { modified, create_revision, version, lease }, Value::Inline(&kv.value)),
            &mut record,
        );
        sum = sum.wrapping_add(hash::of_record(&kv.key, &record, &mut Vec::new()));
    }
    sum
}

/// With small intervals of the key count index. The caches are none, values alone, so small that the index is given up, so
/// small that values are evicted, or ample.
fn open(store: &dyn Store, random: &mut Random) -> (Arc<Keyspace>, Writer) {
    let choices = [(0, false), (1 << 20, false), (24 << 10, true), (60 << 10, true), (1 << 20, true), (64 << 20, true)];
    let (bytes, has_indexes) = choices[random.below(6) as usize];
    let (keyspace, writer) = Keyspace::open_with(store.backend(), Caches::new(bytes, has_indexes)).unwrap();
    keyspace.set_keys_per_interval(2);
    (keyspace, writer)
}

fn step(random: &mut Random, revision: i64) -> Step {
    match random.below(10) {
        0..=4 => {
            let lease = if random.one_in(4) { random.between(-2, 9) } else { 0 };
            Step::Put(random.key(), random.value(), lease)
        }
        5 => Step::Delete(random.key()),
        6 => Step::DeleteRange(random.range()),
        7 => Step::Get(random.key()),
        _ => {
            let at = if random.one_in(2) { 0 } else { random.between(0, revision + 1) };
            Step::Range(random.range(), random.options(revision), at)
        }
    }
}

/// Applies `command`, and compares all results with those of the model if there is one.
fn apply(writer: &mut Writer, command: &Command, model: Option<&mut Model>) -> Option<TxnChanges> {
    match command {
        Command::Row(key, Some(value)) => writer.table_put(Family::Lease, key, value),
        Command::Row(key, None) => writer.table_delete(Family::Lease, key),
        Command::Separate(keys) => {
            writer.raise_format(layout::FORMAT_LARGE_VALUES);
            writer.separate_values(keys.iter().cloned());
        }
        Command::Compact(revision) => {
            let result = writer.compact(*revision);
            if let Some(model) = model {
                if *revision <= model.compact {
                    assert!(matches!(result, Err(ReadError::Compacted)));
                } else if *revision > model.revision {
                    assert!(matches!(result, Err(ReadError::Future)));
                } else {
                    result.unwrap();
                    model.compact = *revision;
                }
            }
        }
        Command::Txn { steps, abort } => return apply_txn(writer, steps, *abort, model),
    }
    None
}

fn apply_txn(writer: &mut Writer, steps: &[Step], abort: bool, model: Option<&mut Model>) -> Option<TxnChanges> {
    let mut shadow = model.as_ref().map(|model| model.begin());
    let mut txn = writer.begin();
    for step in steps {
        apply_step(&mut txn, step, model.as_deref(), shadow.as_mut());
    }
    if abort {
        drop(txn);
        return None;
    }
    let changes = txn.finish();
    if let (Some(model), Some(shadow)) = (model, shadow) {
        let (state, events) = shadow.finish();
        *model = state;
        let put_bytes = changes.put_bytes;
        assert_eq!(
            changes,
            TxnChanges { lacks_events: false, revision: model.revision, events, put_bytes, unread: Vec::new() }
        );
    }
    Some(changes)
}

fn apply_step(
    txn: &mut daymark_storage::mvcc::WriteTxn<'_>,
    step: &Step,
    before: Option<&Model>,
    shadow: Option<&mut super::model::ModelTxn>,
) {
    match step {
        Step::Put(key, value, lease) => {
            let previous = txn.put(key.clone(), value.clone(), *lease).unwrap();
            if let Some(shadow) = shadow {
                assert_eq!(previous, shadow.put(key, value, *lease));
            }
        }
        Step::Delete(key) => {
            let previous = txn.delete(key).unwrap();
            if let Some(shadow) = shadow {
                assert_eq!(previous, shadow.delete(key));
            }
        }
        Step::DeleteRange(range) => {
            let previous = txn.delete_range(range).unwrap();
            if let Some(shadow) = shadow {
                assert_eq!(previous, shadow.delete_range(range));
            }
        }
        Step::Get(key) => {
            let found = txn.get(key).unwrap();
            if let Some(shadow) = shadow {
                assert_eq!(found, shadow.state.get(key, i64::MAX));
            }
        }
        Step::Range(range, options, revision) => {
            let found = txn.range(range, options, *revision);
            let count_only = RangeOptions { count_only: true, ..RangeOptions::default() };
            let counted = txn.range(range, &count_only, *revision).map(|found| found.count);
            if let (Some(before), Some(shadow)) = (before, shadow) {
                if let Ok(found) = txn.range(range, &RangeOptions::default(), *revision) {
                    assert_eq!(counted.unwrap(), found.kvs.len() as i64, "{range:?} at {revision}");
                }
                if *revision <= 0 {
                    assert_eq!(found.unwrap(), shadow.state.range(range, options, i64::MAX));
                } else if *revision > before.revision {
                    assert!(matches!(found, Err(ReadError::Future)));
                } else if *revision < before.compact {
                    assert!(matches!(found, Err(ReadError::Compacted)));
                } else {
                    assert_eq!(found.unwrap(), before.range(range, options, *revision));
                }
            }
        }
    }
}

fn assert_rows(writer: &Writer, rows: &std::collections::BTreeMap<Bytes, Bytes>) {
    let mut found = Vec::new();
    let scanned = writer.table_scan(Family::Lease, b"", b"", &mut |key, value| {
        found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    assert!(found.iter().map(|(key, value)| (key, value)).eq(rows.iter()));
    for (key, value) in rows {
        assert_eq!(writer.table_get(Family::Lease, key).unwrap().as_deref(), Some(&value[..]));
    }
}
