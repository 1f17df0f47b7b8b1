//! The write side of the keyspace. The server's apply thread executes the commands in Raft's log entries. That thread
//! owns the only [`Writer`] and runs each command in a [`WriteTxn`]. A transaction that changes a key creates one new
//! revision. The changes of many transactions are collected in one write batch. In this file, to *commit* is to write
//! that batch atomically to the backend (RocksDB). This is unrelated to Raft's commit.
//!
//! The writer also stores the server's tables, such as leases and users. Their rows have no revisions and no history.
//! In this file, a pair is a [`KeyValue`], and a record is the encoded form in which the backend holds a key's state.

mod txn;

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use hashbrown::hash_map::Entry;

use super::caches::store::KeyChange;
use super::event::Event;
use super::layout::{self, Meta, Position, Record, Value};
use super::overlay::{Overlay, TxnMark};
use super::range::Unread;
use super::revision::Revision;
use super::rewind::{self, Source};
use super::usage::{Meter, Usage};
use super::{Keyspace, KeyspaceState, ReadError, ReadResult, hash, warm};
use crate::backend::{Direction, Family, Span, VisitRow, WriteBatch, scope};
use crate::error::{Result, StorageError};
use crate::log_id::LogId;

/// The only way to change a keyspace.
///
/// Transactions, compactions and table rows gather in a write batch. `commit` writes the batch to the backend, together
/// with the id of the last applied Raft entry. `publish` then makes the changes visible to readers. Between the two
/// calls, a reader may meet a record that is newer than the revision of the read. The reader then finds the older state
/// in the key's history.
///
/// Invariants: `published <= committed <= latest`, where `latest` includes the batch in progress. This holds for the
/// revision, the compact revision and the applied id. The compact revision is at most the revision. A transaction that
/// is dropped leaves nothing in the batch.
pub struct Writer {
    keyspace: Arc<Keyspace>,
    /// The state that this writer changes. The keyspace may have replaced it since.
    shared: Arc<KeyspaceState>,
    overlay: Overlay,
    /// Key changes that counts have looked through since the batch began.
    counted_changes: usize,
    /// The memory of the events of the keys that the batch deletes.
    deleted_event_bytes: usize,
    /// The position with everything in the batch; `applied` is that of the last commit.
    latest: Position,
    committed: Position,
    /// Bytes that were committed since the last publication.
    unpublished_bytes: u64,
    /// Hash of the latest state, see [`hash`].
    hash: u128,
    /// The size of the latest state, and that of the committed one.
    meter: Meter,
    committed_usage: Usage,
    /// The latest format version, and the committed one.
    format: u32,
    committed_format: u32,
    /// See [`Writer::separate_values`].
    to_separate: Vec<Bytes>,
    /// The keys whose values the sealed batch separates, with their new records.
    separated: Vec<(Bytes, Meta, layout::Reference)>,
    /// See [`Keyspace::largest_record_bytes`].
    largest_record_bytes: u64,
    /// The error of a batch that could not be written. The state in the backend is unknown since then.
    failed: Option<StorageError>,
    /// A buffer to be reused.
    scratch: Vec<u8>,
}

/// Whether the calling thread may wait for a disk.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Waiting {
    Allowed,
    Forbidden,
}

/// Options of a transaction.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnOptions {
    /// Leaves [`TxnChanges::events`] empty. Set this to save memory if nobody watches, because an event holds both the
    /// new pair and the previous one.
    pub without_events: bool,
}

/// The result of a finished transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnChanges {
    /// The revision that the transaction created, or the previous revision if it changed nothing.
    pub revision: i64,
    /// One event for each change, in order; empty with [`TxnOptions::without_events`].
    pub events: Vec<Event>,
    /// Whether some of them are missing or incomplete, see [`WriteTxn::limit_deletes`].
    pub lacks_events: bool,
    /// Bytes of the keys and values that the transaction has put.
    pub put_bytes: u64,
    /// The events whose previous pair may lack its value, in order. See [`WriteTxn::limit_previous`].
    /// [`Writer::read_previous`] completes an event.
    pub unread: Vec<UnreadValue>,
}

/// What is needed of the event of a deleted key.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventNeed {
    Nothing,
    WithoutPrevious,
    Whole,
}

/// The value of a previous pair that a transaction has not read.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct UnreadValue {
    /// The index in [`TxnChanges::events`].
    pub event: usize,
    written: Revision,
}

/// A transaction in progress. Its reads see its writes. If the transaction is dropped without [`WriteTxn::finish`], its
/// changes are discarded.
pub struct WriteTxn<'a> {
    writer: &'a mut Writer,
    mark: TxnMark,
    main: i64,
    /// Number of changes so far.
    changes: i64,
    /// What the changes add to the hash of the keyspace.
    hash: u128,
    /// The writer's meter, with the changes.
    meter: Meter,
    unread: Vec<UnreadValue>,
    /// See [`WriteTxn::limit_previous`].
    wants_previous: &'a dyn Fn(&[u8]) -> bool,
    previous_bytes_left: usize,
    /// See [`WriteTxn::limit_deletes`].
    need_of: &'a dyn Fn(&[u8]) -> EventNeed,
    deleted_bytes_max: usize,
    lacks_events: bool,
    last_unread: Option<Unread>,
    /// Size of the largest record that the changes have written.
    largest_record_bytes: u64,
    /// One event for each change, or none at all.
    events: Vec<Event>,
    put_bytes: u64,
    options: TxnOptions,
    finished: bool,
}

impl Writer {
    /// Creates the writer. `shared` is the current state of `keyspace`. `position` holds the revisions and the last
    /// applied entry of that state, `hash` is the hash of its keys and values, and `meter` has their size.
    pub(super) fn new(
        keyspace: Arc<Keyspace>,
        shared: Arc<KeyspaceState>,
        position: Position,
        hash: u128,
        meter: Meter,
    ) -> Self {
        let largest_record_bytes = shared.largest_record_bytes.load(Ordering::Relaxed);
        let format = shared.format.load(Ordering::Relaxed);
        Self {
            keyspace,
            shared,
            overlay: Overlay::default(),
            counted_changes: 0,
            deleted_event_bytes: 0,
            latest: position,
            committed: position,
            hash,
            meter,
            committed_usage: meter.usage,
            format,
            committed_format: format,
            to_separate: Vec::new(),
            separated: Vec::new(),
            largest_record_bytes,
            unpublished_bytes: 0,
            failed: None,
            scratch: Vec::new(),
        }
    }

    /// The keyspace that is written.
    pub fn keyspace(&self) -> &Arc<Keyspace> {
        &self.keyspace
    }

    /// The newest revision, including changes that are not committed yet.
    pub fn latest_revision(&self) -> i64 {
        self.latest.current_revision
    }

    /// The compact revision, including compactions that are not committed yet.
    pub fn latest_compact_revision(&self) -> i64 {
        self.latest.compact_revision
    }

    /// The format version, including a step that is not committed yet.
    pub fn latest_format(&self) -> u32 {
        self.format
    }

    /// What counts against the quota, including changes that are not committed yet.
    pub fn latest_bytes(&self) -> u64 {
        self.meter.usage.bytes()
    }

    /// Bytes in the write batch so far.
    pub fn batch_bytes(&self) -> usize {
        self.overlay.batch.byte_len()
    }

    /// Measures the work that count-only range reads have done since the last commit. Each such read examines all
    /// creations and deletions in the batch. The result is the number of examined changes, summed over all those reads.
    /// The caller should commit when the number gets large.
    pub fn counted_changes(&self) -> usize {
        self.counted_changes
    }

    /// Prefetches the records of `keys`, which the caller is about to change. One read of many keys costs less than
    /// many single reads. The records are kept until the next call or the next commit.
    pub fn read_ahead(&mut self, keys: impl Iterator<Item = Bytes>) -> Result<()> {
        self.overlay.ahead.clear();
        let mut wanted = Vec::new();
        for key in keys {
            if self.overlay.newest(&key).is_none() {
                match self.shared.caches.newest(&key) {
                    Some(record) => drop(self.overlay.ahead.insert(key, record.map(Bytes::from))),
                    None => wanted.push(key),
                }
            }
        }
        if wanted.is_empty() {
            return Ok(());
        }
        wanted.sort_unstable();
        wanted.dedup();
        let sorted: Vec<&[u8]> = wanted.iter().map(|key| &key[..]).collect();
        self.overlay.ahead.reserve(wanted.len());
        self.shared.backend.get_many(Family::Current, &sorted, &mut |place, record| {
            self.overlay.ahead.insert(wanted[place].clone(), record.map(Bytes::copy_from_slice));
        })
    }

    /// As [`Writer::read_ahead`], but never waits for a disk. Returns whether the newest states of all `keys` are in
    /// memory and are not large. If so, transactions on these keys alone read nothing from the backend.
    pub fn read_ahead_at_once<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>) -> Result<bool> {
        self.overlay.ahead.clear();
        for key in keys {
            let stored = match self.overlay.newest(key) {
                Some(stored) => Some(stored),
                None => {
                    // A key that is there already was checked when it was added.
                    let Entry::Vacant(place) = self.overlay.ahead.entry(key.clone()) else { continue };
                    let record = match self.shared.caches.newest(key) {
                        Some(record) => record.map(Bytes::from),
                        None => match self.shared.backend.get_at_once(Family::Current, key)? {
                            Some(record) => record.map(Bytes::from),
                            None => return Ok(false),
                        },
                    };
                    place.insert(record).as_deref()
                }
            };
            let record = stored.map(|stored| self.shared.decode_record(key, stored)).transpose()?;
            let Some((Meta { modified: put, .. }, value)) = record.and_then(Record::live) else { continue };
            let len = value.byte_len();
            if len >= layout::LARGE_VALUE_BYTES_MIN {
                return Ok(false);
            }
            if matches!(value, Value::Separate(_))
                && self.overlay.separate(put).is_none()
                && !self.overlay.values_ahead.contains_key(&put)
            {
                if let Some(cached) = self.shared.caches.value(put, true) {
                    self.overlay.values_ahead.insert(put, Bytes::from_owner(cached));
                    continue;
                }
                match self.shared.backend.get_at_once(Family::Large, &layout::revision_key(put))? {
                    Some(Some(read)) if read.len() == len => {
                        self.overlay.values_ahead.insert(put, read.into());
                    }
                    _ => return Ok(false),
                }
            }
        }
        Ok(true)
    }

    /// Lets the disk read `keys` side by side if it is slow. The caller is about to change them one by one.
    pub fn warm(&self, keys: &[Bytes], with_value: bool) {
        if self.shared.backend.are_reads_slow() {
            let wanted: Vec<_> = keys.iter().map(|key| warm::Wanted { tenant: None, key, with_value }).collect();
            warm::keys(&self.keyspace, &wanted);
        }
    }

    /// Whether lookups have lately waited for the disk.
    pub fn are_reads_slow(&self) -> bool {
        self.shared.backend.are_reads_slow()
    }

    /// Begins a transaction. If the transaction changes a key, it creates the next revision.
    pub fn begin(&mut self) -> WriteTxn<'_> {
        self.begin_with(TxnOptions::default())
    }

    /// Like [`Writer::begin`], with options. They do not affect what is written.
    pub fn begin_with(&mut self, options: TxnOptions) -> WriteTxn<'_> {
        let mark = self.overlay.mark();
        let main = self.latest.current_revision + 1;
        WriteTxn {
            meter: self.meter,
            unread: Vec::new(),
            last_unread: None,
            wants_previous: &|_| true,
            previous_bytes_left: usize::MAX,
            need_of: &|_| EventNeed::Whole,
            deleted_bytes_max: usize::MAX,
            lacks_events: false,
            writer: self,
            mark,
            main,
            changes: 0,
            hash: 0,
            largest_record_bytes: 0,
            events: Vec::new(),
            put_bytes: 0,
            options,
            finished: false,
        }
    }

    /// Raises the compact revision, as part of the batch. [`Keyspace::drop_history`] frees the space later. Fails if
    /// `revision` is already compacted or lies in the future.
    pub fn compact(&mut self, revision: i64) -> ReadResult<()> {
        // etcd checks in this order.
        if revision <= self.latest.compact_revision {
            return Err(ReadError::Compacted);
        }
        if revision > self.latest.current_revision {
            return Err(ReadError::Future);
        }
        let before = mem::replace(&mut self.latest.compact_revision, revision);
        let history_bytes = self.meter.usage.history_bytes;
        self.meter.compact(&self.shared, &mut self.overlay, before, &self.latest)?;
        self.shared.garbage.note_compacted(history_bytes - self.meter.usage.history_bytes);
        self.shared.caches.note_compacted(history_bytes - self.meter.usage.history_bytes);
        Ok(())
    }

    /// Makes all revisions below `revision` compacted ones, and raises the current revision to it if that is lower. No
    /// key changes. Whoever has seen one of the lower revisions has to read the keys again.
    pub fn skip_to(&mut self, revision: i64) -> ReadResult<()> {
        if revision <= self.latest.compact_revision {
            return Ok(());
        }
        self.latest.current_revision = self.latest.current_revision.max(revision);
        self.compact(revision)
    }

    /// Sets a row of one of the server's tables, as part of the batch. `family` must be `Lease` or `Meta`. Keys of
    /// `Meta` that begin with `mvcc/` are reserved for the keyspace.
    pub fn table_put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        check_table(family, key);
        self.overlay.table_change(family, key, Some(value));
    }

    /// Raises the store's format version to at least `version`, as part of the batch. Older programs then refuse to open
    /// the store, so every member must know that version.
    pub fn raise_format(&mut self, version: u32) {
        assert!(version <= layout::FORMAT_VERSION_MAX, "this program does not know the format {version}");
        if version > self.format {
            self.format = version;
            self.overlay.batch.put(Family::Meta, layout::FORMAT_KEY, &version.to_le_bytes());
        }
    }

    /// Makes the next commit store the values of `keys` separately, where they are large and the format allows it. That
    /// changes no revision and no hash. [`Keyspace::large_inline_keys`] finds such keys.
    pub fn separate_values(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        if self.format >= layout::FORMAT_LARGE_VALUES {
            self.to_separate.extend(keys);
        }
    }

    /// Whether the next commit separates values. [`Writer::batch_bytes`] does not count them.
    pub fn has_values_to_separate(&self) -> bool {
        !self.to_separate.is_empty()
    }

    /// Fills in the value that the previous pair of `event` lacks. Call this before the next transaction or compaction.
    pub fn read_previous(&self, event: &mut Event, unread: UnreadValue) -> Result<()> {
        let previous = event.prev.as_mut().expect("the event has a previous pair");
        previous.value = self.source().separate_value(unread.written, self.latest.current_revision, false)?;
        Ok(())
    }

    /// Removes a row of a table, as part of the batch.
    pub fn table_delete(&mut self, family: Family, key: &[u8]) {
        check_table(family, key);
        self.overlay.table_change(family, key, None);
    }

    /// Returns the value of a row of a table, or `None` if there is no such row. Sees the changes of this batch.
    pub fn table_get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(row) = self.overlay.table_row(family, key) {
            return Ok(row.map(<[u8]>::to_vec));
        }
        let mut value = Vec::new();
        Ok(self.shared.backend.get(family, key, &mut value)?.then_some(value))
    }

    /// Calls `visit` for each row from `start` up to but not including `end`, in key order. An empty `end` means no
    /// upper bound. Stops early if `visit` returns `Break`. Includes the changes of this batch.
    pub fn table_scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()> {
        let end = (!end.is_empty()).then_some(end);
        let own = self.overlay.table_rows(family, start, end).into_iter();
        let cursor = self.shared.backend.iterate(family, Span { start, end }, Direction::Forward)?;
        rewind::merge(cursor, own, Direction::Forward, &mut |key, value| Ok::<_, StorageError>(visit(key, value)))
    }

    /// Like [`Writer::commit`], for a member that may apply entries before they are durable in its own Raft log.
    /// `log_end` is one past the last durable index of that log. If `applied` is not durable there yet, `log_end` is
    /// stored with the batch. After a restart, that value shows whether a short log was merely behind or has lost
    /// durable entries.
    ///
    /// Returns false if `waiting` forbids it to wait, and the backend cannot take the batch at once. Nothing was written
    /// then, and the next call on this writer must be another commit.
    pub fn commit_with_log(&mut self, applied: LogId, log_end: u64, waiting: Waiting) -> Result<bool> {
        if log_end <= applied.index {
            let row = layout::encode_log_end(applied.index, log_end);
            self.overlay.batch.put(Family::Meta, layout::LOG_END_KEY, &row);
        }
        self.write_batch(applied, waiting)
    }

    /// Writes the batch to the backend, together with `applied`. That is the id of the last Raft entry whose changes
    /// are in the batch. The batch becomes durable only when the backend is flushed. After a crash, the server replays
    /// the entries that follow [`Keyspace::durable_applied`]. After an error nothing can be written any more.
    pub fn commit(&mut self, applied: LogId) -> Result<()> {
        self.write_batch(applied, Waiting::Allowed).map(drop)
    }

    fn write_batch(&mut self, applied: LogId, waiting: Waiting) -> Result<bool> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if self.committed.applied.is_some_and(|before| before.index > applied.index) {
            return Err(StorageError::Invariant {
                what: format!("entry {applied} is applied after {:?}", self.committed.applied),
            });
        }
        self.latest.applied = Some(applied);
        self.seal()?;
        let (backend, bytes) = (&self.shared.backend, self.overlay.batch.byte_len() as u64);
        let written = match waiting {
            Waiting::Allowed => backend.write(&mut self.overlay.batch).map(|()| true),
            Waiting::Forbidden => backend.write_at_once(&mut self.overlay.batch),
        };
        if !written.inspect_err(|error| self.failed = Some(error.clone()))? {
            return Ok(false);
        }
        self.unpublished_bytes += bytes;
        self.note_written();
        Ok(true)
    }

    /// For the writer of the tenant `id`, in place of a commit: moves the batch into that of `outer`, the writer of the
    /// member. So one atomic write has the changes of all tenants and the id of their last entry. Once `outer` has
    /// committed, the next call on this writer must be [`Writer::note_written`].
    pub fn commit_into(&mut self, id: u64, outer: &mut Writer) -> Result<()> {
        self.seal()?;
        self.unpublished_bytes += self.overlay.batch.byte_len() as u64;
        outer.add_rows_of(id, &mut self.overlay.batch);
        // Thousands of tenants must not each keep the buffers of their largest batch.
        self.overlay = Overlay::with_key_changes(mem::take(&mut self.overlay.key_changes));
        self.scratch = Vec::new();
        Ok(())
    }

    /// Moves `rows`, which are those of the tenant `id`, into the batch. This writer cannot read them back.
    pub fn add_rows_of(&mut self, id: u64, rows: &mut WriteBatch) {
        scope::move_rows(id, rows, &mut self.overlay.batch);
    }

    /// Notes that the batch is in the backend.
    pub fn note_written(&mut self) {
        // These records have published revisions, so the index gets them only now that their values are written.
        if !self.separated.is_empty() {
            let separated = mem::take(&mut self.separated);
            let changes = separated.iter().map(|(key, meta, it)| KeyChange {
                key,
                record: Record::Live(*meta, Value::Separate(it)),
                separate: None,
                replaced: None,
            });
            self.shared.caches.add_changes(changes, &self.latest, self.meter.usage.bytes(), &mut self.scratch);
            self.shared.garbage.note_new();
        }
        // Pushed before the revision is published, so that a reader of that revision finds it.
        self.shared.key_counts.feed().push(self.latest.current_revision, &mut self.overlay.key_changes);
        self.shared.committed_revision.store(self.latest.current_revision, Ordering::Release);
        (self.committed, self.committed_usage, self.committed_format) = (self.latest, self.meter.usage, self.format);
    }

    /// Adds the last rows to the batch, after which only its write may follow.
    fn seal(&mut self) -> Result<()> {
        let position = layout::encode_position(&self.latest);
        self.overlay.batch.put(Family::Meta, layout::POSITION_KEY, &position);
        if self.latest.current_revision != self.committed.current_revision {
            let hash = layout::encode_hash(self.latest.current_revision, self.hash);
            self.overlay.batch.put(Family::Meta, layout::HASH_KEY, &hash);
        }
        if self.largest_record_bytes > self.shared.largest_record_bytes.load(Ordering::Relaxed) {
            self.overlay.batch.put(Family::Meta, layout::LARGEST_KEY, &self.largest_record_bytes.to_le_bytes());
            // Stored before any reader can see the record.
            self.shared.largest_record_bytes.store(self.largest_record_bytes, Ordering::Relaxed);
        }
        self.write_separated().inspect_err(|error| self.failed = Some(error.clone()))?;
        // This comes before the write, because a pin reads a revision as soon as the backend has it.
        self.shared.caches.add_changes(
            self.overlay.changes(),
            &self.latest,
            self.meter.usage.bytes(),
            &mut self.scratch,
        );
        // So does this, so that the memory of a large batch is free before the backend makes its copy.
        self.overlay.finish();
        (self.counted_changes, self.deleted_event_bytes) = (0, 0);
        Ok(())
    }

    /// Adds the rows for [`Writer::separate_values`] to the batch. The overlay does not index these records, so nothing but
    /// the commit may follow.
    fn write_separated(&mut self) -> Result<()> {
        let mut keys = mem::take(&mut self.to_separate);
        keys.sort_unstable();
        keys.dedup();
        for key in keys {
            let Some(stored) = self.newest(&key)? else { continue };
            let inline = self.shared.decode_record(&key, &stored)?;
            let Record::Live(meta, Value::Inline(value)) = inline else { continue };
            if value.len() < layout::SEPARATE_VALUE_BYTES_MIN {
                continue;
            }
            let reference = layout::reference(value.len(), hash::of_pair(&key, meta, value, &mut self.scratch));
            let record = Record::Live(meta, Value::Separate(&reference));
            let batch = &mut self.overlay.batch;
            batch.put(Family::Large, &layout::revision_key(meta.modified), value);
            batch.put_with(Family::Current, &key, layout::HEAD_BYTES_MAX, |out| layout::encode_record(&record, out));
            self.meter.replace(&key, &record, &inline);
            self.separated.push((key, meta, reference));
        }
        if !self.separated.is_empty() {
            self.meter.note_in(&mut self.overlay, &self.latest);
        }
        Ok(())
    }

    /// Makes what was committed visible to readers.
    pub fn publish(&mut self) {
        self.shared.usage.store(&self.committed_usage);
        self.shared.format.store(self.committed_format, Ordering::Relaxed);
        self.shared.publish(&self.committed);
        // This comes last, so that a thread that sees the new number also sees the new state.
        let bytes = std::mem::take(&mut self.unpublished_bytes);
        self.keyspace.written_bytes.fetch_add(bytes, Ordering::Release);
    }

    fn source(&self) -> Source<'_> {
        Source::new(&self.shared, Some(&self.overlay))
    }

    /// The newest record of `key`, including the changes of this batch.
    fn newest(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        if let Some(record) = self.overlay.newest(key) {
            return Ok(Some(Bytes::copy_from_slice(record)));
        }
        if let Some(record) = self.overlay.ahead.get(key) {
            return Ok(record.clone());
        }
        if let Some(record) = self.shared.caches.newest(key) {
            return Ok(record.map(Bytes::from));
        }
        let mut record = Vec::new();
        Ok(self.shared.backend.get(Family::Current, key, &mut record)?.then(|| record.into()))
    }
}

fn check_table(family: Family, key: &[u8]) {
    assert!(matches!(family, Family::Lease | Family::Meta), "{family:?} holds no tables of others");
    let reserved = family == Family::Meta && key.starts_with(layout::RESERVED_PREFIX);
    assert!(
        !reserved || key.starts_with(layout::TIMES_PREFIX),
        "keys of meta that begin with mvcc/ belong to the keyspace"
    );
}
