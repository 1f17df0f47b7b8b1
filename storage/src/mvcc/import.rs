//! Fills an empty backend (the database of a member) with the keys and the history of another store. The server uses
//! this to restore an etcd snapshot file. The server decodes the file and passes each change to [`Import`].
//!
//! The import writes records directly, because transactions could not reproduce the original revisions: most changes
//! before the compact revision are missing from the imported store.
//!
//! A tenant is imported while the member runs, one log entry at a time. Such an import is *staged*: it writes nothing
//! itself, but hands each part to the writer of the member, together with a row from which the next part goes on.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use super::layout::{self, Meta, Op, Position, Record, Reference, UndoRecord, Value};
use super::revision::Revision;
use super::usage::Meter;
use super::{Keyspace, hash, large};
use crate::backend::{Backend, Direction, Family, Span, WriteBatch};
use crate::codec::u64_at;
use crate::error::{Result, StorageError};
use crate::log_id::LogId;

/// Size in bytes at which a write batch is written.
const BATCH_BYTES: usize = 4 << 20;

/// Keys that are read at once for the key count index.
const COUNT_READS: usize = 1 << 20;

/// One change of a key in the store that is imported.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Imported<'a> {
    /// The key was put.
    Put {
        /// The new value.
        value: &'a [u8],
        /// Revision of the put that created the key.
        create_revision: i64,
        /// The version of the key: 1 after the put that created it, and one more with each later put.
        version: i64,
        /// The id of the key's lease, or 0 for none.
        lease: i64,
    },
    /// The key was deleted.
    Delete,
}

/// Returns a revision that two pairs of the staged import in `scope` have, if there is one. The value cache and the
/// separate values know a pair by its revision alone, so such an import must not be completed. Once `is_over`, it
/// compares only the pairs that it has read.
pub fn repeated_revision(scope: &dyn Backend, is_over: &dyn Fn() -> bool) -> Result<Option<Revision>> {
    let mut revisions = Vec::new();
    for family in [Family::Current, Family::Undo] {
        let mut rows = scope.iterate_once(family, Span::ALL, Direction::Forward)?;
        while let Some((_, row)) = rows.item().filter(|_| !is_over()) {
            // Each put is either the newest record of its key, or the previous one in exactly one undo record.
            let record = match family {
                Family::Undo => layout::decode_undo(Revision::default(), row).map(|undo| undo.previous),
                _ => layout::decode_record(row),
            };
            if let Some(Record::Live(meta, _)) = record {
                revisions.push(meta.modified);
            }
            rows.advance()?;
        }
    }
    revisions.sort_unstable();
    Ok(revisions.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0]))
}

/// An import in progress. Create it with [`Import::begin`], add the changes of keys and the rows of the server's tables
/// (such as leases and users), and then call [`Import::finish`].
///
/// Up to the compact revision, the caller need only supply the newest change of each key. Above it, the caller must
/// supply every change.
pub struct Import {
    backend: Arc<dyn Backend>,
    compact_revision: i64,
    last: Option<Revision>,
    batch: WriteBatch,
    /// The newest records of the keys in the batch.
    newest: HashMap<Bytes, Vec<u8>>,
    // Kept up to date with each change, because computing any of these at the end would read all records.
    /// The live keys that have a lease.
    leased: BTreeMap<Bytes, i64>,
    hash: u128,
    meter: Meter,
    largest_record_bytes: usize,
    /// Whether the format has been raised for a large value.
    has_large_values: bool,
    /// Set if the import is staged: the keys whose leases have changed, each with the old lease and the new one.
    staged: Option<Vec<(Bytes, i64, i64)>>,
    // Buffers.
    before: Vec<u8>,
    record: Vec<u8>,
    undo: Vec<u8>,
    scratch: Vec<u8>,
}

impl Import {
    /// Begins an import into `backend`, which must be empty. `compact_revision` is that of the imported store, or -1 if
    /// it was never compacted.
    pub fn begin(backend: Arc<dyn Backend>, compact_revision: i64) -> Result<Self> {
        for family in Family::ALL {
            if backend.iterate(family, Span::ALL, Direction::Forward)?.item().is_some() {
                return Err(StorageError::Format { path: backend.path().into(), what: "it is not empty".into() });
            }
        }
        let mut import = Self::new(backend, compact_revision);
        import.batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_VERSION.to_le_bytes());
        Ok(import)
    }

    /// Begins a staged import into the scope of a new tenant. [`Import::suspend`] or [`Import::complete`] ends each part.
    pub fn stage(scope: Arc<dyn Backend>, compact_revision: i64) -> Self {
        let mut import = Self { staged: Some(Vec::new()), ..Self::new(scope, compact_revision) };
        import.batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_OF_TENANT.to_le_bytes());
        import
    }

    /// Begins the next part of a staged import. The earlier parts must have been written to `scope`.
    pub fn resume(scope: Arc<dyn Backend>) -> Result<Self> {
        let mut row = Vec::new();
        scope.get(Family::Meta, layout::IMPORT_KEY, &mut row)?;
        let parts = row.split_first_chunk::<48>().and_then(|(head, meter)| Some((head, Meter::resume(meter)?)));
        let (head, meter) = parts.ok_or_else(|| StorageError::corrupt(scope.path(), 0, "an import cannot go on"))?;
        let [compact, main, sub, largest, low, high] = std::array::from_fn(|place| u64_at(head, 8 * place));
        Ok(Self {
            last: (main != 0).then_some(Revision { main: main as i64, sub: sub as i64 }),
            hash: u128::from(high) << 64 | u128::from(low),
            largest_record_bytes: largest as usize,
            meter,
            staged: Some(Vec::new()),
            ..Self::new(scope, compact as i64)
        })
    }

    /// Ends a part of a staged import, and returns its rows.
    pub fn suspend(mut self) -> WriteBatch {
        let Revision { main, sub } = self.last.unwrap_or_default();
        let head = [self.compact_revision, main, sub, self.largest_record_bytes as i64].map(i64::to_le_bytes);
        let row = [head.as_flattened(), &self.hash.to_le_bytes(), &self.meter.suspend()].concat();
        self.batch.put(Family::Meta, layout::IMPORT_KEY, &row);
        self.batch
    }

    /// Ends a staged import, and returns its last rows. `bump` is as for [`Import::finish`].
    pub fn complete(mut self, bump: i64) -> Result<WriteBatch> {
        self.add_position(None, bump)?;
        self.batch.delete(Family::Meta, layout::IMPORT_KEY);
        Ok(self.batch)
    }

    /// For a staged import, in place of [`Import::leased`]: the changes of leases since the last call, in order. Each
    /// is a key, its old lease and its new one, where 0 is none.
    pub fn take_lease_moves(&mut self) -> Vec<(Bytes, i64, i64)> {
        self.staged.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Removes a row of one of the server's tables.
    pub fn delete_row(&mut self, family: Family, key: &[u8]) {
        self.batch.delete(family, key);
    }

    fn new(backend: Arc<dyn Backend>, compact_revision: i64) -> Self {
        Self {
            backend,
            compact_revision: compact_revision.max(-1),
            has_large_values: false,
            staged: None,
            last: None,
            batch: WriteBatch::default(),
            newest: HashMap::new(),
            leased: BTreeMap::new(),
            hash: 0,
            meter: Meter::default(),
            largest_record_bytes: 0,
            before: Vec::new(),
            record: Vec::new(),
            undo: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Adds the change of `key` at the revision `at`. Revisions must ascend from call to call, and must have no gaps
    /// above the compact revision.
    pub fn change(&mut self, at: Revision, key: &[u8], change: Imported<'_>) -> Result<()> {
        self.check(at, key, &change)?;
        if at.sub == 0 && self.meter.is_note_due() {
            self.note_usage(at.main - 1, self.compact_revision);
        }
        self.read_before(key)?;
        let before = std::mem::take(&mut self.before);
        let previous = layout::decode_record(&before).expect("this import has written it");
        self.add(at, key, change, previous);
        self.before = before;
        self.last = Some(at);
        self.write_if_due()
    }

    /// A faster form of [`Import::change`] for a change below the compact revision. Of the key's changes below that
    /// revision, it must be the newest. These calls must come before all calls of `change`, with each key at most once.
    /// Any order works, but key order is the fastest, because the backend then need not merge its files.
    pub fn compacted_change(&mut self, at: Revision, key: &[u8], change: Imported<'_>) -> Result<()> {
        if self.last.is_some() || at.main >= self.compact_revision {
            return Err(self.wrong(&format!("revision {at} is not among the first, compacted ones")));
        }
        self.check(at, key, &change)?;
        // These changes come from a client, and a second record of a key would make the hash wrong.
        if self.staged.is_some() {
            self.read_before(key)?;
            if layout::decode_record(&self.before) != Some(Record::None) {
                return Err(self.wrong(&format!("the key of revision {at} is among the compacted ones twice")));
            }
        }
        if change != Imported::Delete {
            self.add(at, key, change, Record::None);
        }
        self.write_if_due()
    }

    /// As [`Import::compacted_change`], for a put that has been checked, and whose value may have been stored already.
    pub(super) fn compacted_record(&mut self, key: &[u8], meta: Meta, value: Value<'_>) -> Result<()> {
        let reference = self.separate(key, meta, value.inline(), true);
        self.replace(key, &Record::None, &Record::Live(meta, reference.as_ref().map_or(value, Value::Separate)));
        self.write_if_due()
    }

    /// Stores a large value separately if `is_wanted`, and returns what its record has instead. The format is raised in
    /// either case, so that it depends on the data alone. A staged import keeps all values inline, because a member of an
    /// earlier version may continue it.
    pub(super) fn separate(&mut self, key: &[u8], meta: Meta, value: &[u8], is_wanted: bool) -> Option<Reference> {
        if value.len() < layout::SEPARATE_VALUE_BYTES_MIN || self.staged.is_some() {
            return None;
        }
        if !std::mem::replace(&mut self.has_large_values, true) {
            self.batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_LARGE_VALUES.to_le_bytes());
        }
        is_wanted.then(|| {
            self.batch.put(Family::Large, &layout::revision_key(meta.modified), value);
            layout::reference(value.len(), hash::of_pair(key, meta, value, &mut self.scratch))
        })
    }

    /// Lets merges drop the separate value of `put`, which was replaced before the compact revision.
    pub(super) fn discard_value(&mut self, put: Revision, len: usize) -> Result<()> {
        large::note_replaced(&mut self.batch, put, put, len);
        self.write_if_due()
    }

    /// Writes a row of one of the server's tables, such as a lease or a user. Such rows have no history.
    pub fn row(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        self.batch.put(family, key, value);
        self.write_if_due()
    }

    /// Returns the revision that was last passed to [`Import::change`]. Before the first such call the result is 1, the
    /// revision of an empty store.
    pub fn revision(&self) -> i64 {
        self.last.map_or(1, |last| last.main)
    }

    /// Returns each existing key that has a lease, with the id of that lease, in key order.
    pub fn leased(&self) -> Vec<(Bytes, i64)> {
        self.leased.iter().map(|(key, lease)| (key.clone(), *lease)).collect()
    }

    /// Detaches an existing key from its lease, as if the key's last put had named none. This is for keys whose lease
    /// is missing in the imported store.
    pub fn detach_lease(&mut self, key: &[u8]) -> Result<()> {
        // The undo record may still be in the batch.
        if self.newest.contains_key(key) {
            self.write()?;
        }
        self.read_before(key)?;
        let before = std::mem::take(&mut self.before);
        let Some(previous @ Record::Live(meta, value)) = layout::decode_record(&before) else {
            return Err(self.wrong(&format!("there is no key {}", key.escape_ascii())));
        };
        let meta = Meta { lease: 0, ..meta };
        let (at, mut reference) = (layout::revision_key(meta.modified), None);
        // The hash in a reference covers the lease.
        if matches!(value, Value::Separate(_)) && self.backend.get(Family::Large, &at, &mut self.undo)? {
            reference =
                Some(layout::reference(self.undo.len(), hash::of_pair(key, meta, &self.undo, &mut self.scratch)));
        }
        self.replace(key, &previous, &Record::Live(meta, reference.as_ref().map_or(value, Value::Separate)));
        // The event of that change also names the lease, unless history does not have the event.
        if self.backend.get(Family::Undo, &at, &mut self.undo)?
            && let Some(undo) = layout::decode_undo(meta.modified, &self.undo)
        {
            self.record.clear();
            layout::encode_undo(&UndoRecord { op: Op::Put(meta), ..undo }, &mut self.record);
            self.batch.put(Family::Undo, &at, &self.record);
        }
        self.write_if_due()
    }

    /// Completes the import and makes it durable. `applied` is stored as the last applied log entry. `bump` is added to
    /// the current revision, as with `etcdutl snapshot restore --bump-revision`. If `bump` is positive, everything up
    /// to the new revision counts as compacted.
    pub fn finish(mut self, applied: LogId, bump: i64) -> Result<()> {
        self.add_position(Some(applied), bump)?;
        self.write()?;
        self.backend.flush()?;
        let (keyspace, writer) = Keyspace::open(self.backend.clone())?;
        drop(writer);
        // Counts the keys.
        while keyspace.maintain_key_counts(COUNT_READS)? {}
        if bump > 0 {
            keyspace.drop_history()?;
        }
        keyspace.flush()
    }

    /// The current and the compact revision that the keyspace would have without a bump.
    pub fn position(&self) -> (i64, i64) {
        (self.revision().max(self.compact_revision), self.compact_revision)
    }

    fn add_position(&mut self, applied: Option<LogId>, bump: i64) -> Result<()> {
        let (revision, _) = self.position();
        let too_large = || self.wrong(&format!("revision {revision} cannot be raised by {bump}"));
        let current_revision = revision.checked_add(bump).filter(|raised| *raised < i64::MAX).ok_or_else(too_large)?;
        let compact_revision = if bump > 0 { current_revision } else { self.compact_revision };
        let position = Position { applied, current_revision, compact_revision };
        if bump > 0 {
            self.meter.usage.history_bytes = 0;
        }
        self.note_usage(current_revision, compact_revision);
        self.batch.put(Family::Meta, layout::POSITION_KEY, &layout::encode_position(&position));
        self.batch.put(Family::Meta, layout::HASH_KEY, &layout::encode_hash(current_revision, self.hash));
        self.batch.put(Family::Meta, layout::LARGEST_KEY, &(self.largest_record_bytes as u64).to_le_bytes());
        Ok(())
    }

    pub(super) fn check(&self, at: Revision, key: &[u8], change: &Imported<'_>) -> Result<()> {
        if key.is_empty() || !(0..i64::from(u32::MAX)).contains(&at.sub) || at.main < 2 {
            return Err(self.wrong(&format!("revision {at} with a key of {} bytes cannot be", key.len())));
        }
        let follows = match self.last {
            Some(last) if last >= at => false,
            _ if at.main <= self.compact_revision => true,
            Some(last) if last.main == at.main => at.sub == last.sub + 1,
            last => {
                let before = last.map_or(1, |last| last.main).max(self.compact_revision);
                at == Revision::first_of(before + 1)
            }
        };
        if !follows {
            let last = self.last.unwrap_or_default();
            return Err(self.wrong(&format!("revision {at} comes after {last}: history is not whole")));
        }
        if let Imported::Put { create_revision, version, .. } = change
            && !((1..=at.main).contains(create_revision) && *version >= 1)
        {
            let what = format!("revision {at} is version {version} of what was created at {create_revision}");
            return Err(self.wrong(&what));
        }
        Ok(())
    }

    fn read_before(&mut self, key: &[u8]) -> Result<()> {
        if let Some(record) = self.newest.get(key) {
            self.before.clone_from(record);
            return Ok(());
        }
        if !self.backend.get(Family::Current, key, &mut self.before)? {
            self.before.clear();
            layout::encode_record(&Record::None, &mut self.before);
        }
        Ok(())
    }

    fn add(&mut self, at: Revision, key: &[u8], change: Imported<'_>, previous: Record<'_>) {
        let reference;
        let (newest, op) = match change {
            Imported::Put { value, create_revision, version, lease } => {
                let meta = Meta { modified: at, create_revision, version, lease };
                // Any number of later changes may replace a compacted value. RocksDB drops an inline one by itself.
                reference = self.separate(key, meta, value, at.main >= self.compact_revision);
                (Record::Live(meta, reference.as_ref().map_or(Value::Inline(value), Value::Separate)), Op::Put(meta))
            }
            // No read needs the tombstone, because none is below the compact revision.
            Imported::Delete if at.main <= self.compact_revision => (Record::None, Op::Delete),
            Imported::Delete => (Record::Tombstone(at), Op::Delete),
        };
        self.replace(key, &previous, &newest);
        if let Record::Live(meta, value @ Value::Separate(_)) = previous {
            large::note_replaced(&mut self.batch, at, meta.modified, value.byte_len());
        }
        if at.main < self.compact_revision {
            return;
        }
        if at.main > self.compact_revision {
            self.meter.release(key, op != Op::Delete, &previous);
            if matches!(previous, Record::Live(..)) && layout::has_shortcut(at) {
                self.batch.put(Family::Meta, &layout::shortcut_key(key, at), b"");
            }
        }
        let from = match previous {
            Record::Live(meta, _) if meta.modified.main >= self.compact_revision => Some(meta.modified),
            _ => None,
        };
        let is_kept = at.main > self.compact_revision || from.is_some();
        let previous = if is_kept { previous } else { Record::None };
        self.undo.clear();
        layout::encode_undo(&UndoRecord { key, op, previous }, &mut self.undo);
        self.batch.put(Family::Undo, &layout::revision_key(at), &self.undo);
        if let Some(from) = from {
            self.batch.put(Family::Next, &layout::revision_key(from), &layout::revision_key(at));
        }
    }

    /// Sets the newest record of a key.
    fn replace(&mut self, key: &[u8], previous: &Record<'_>, newest: &Record<'_>) {
        self.meter.replace(key, newest, previous);
        let [from, to] =
            [previous, newest].map(|record| if let Record::Live(meta, _) = record { meta.lease } else { 0 });
        if let Some(moves) = self.staged.as_mut().filter(|_| from != to) {
            moves.push((Bytes::copy_from_slice(key), from, to));
        }
        if let Record::Live(..) = previous {
            self.record.clear();
            layout::encode_record(previous, &mut self.record);
            self.hash = self.hash.wrapping_sub(hash::of_record(key, &self.record, &mut self.scratch));
            self.leased.remove(key);
        }
        self.record.clear();
        layout::encode_record(newest, &mut self.record);
        if let Record::Live(meta, _) = newest {
            self.hash = self.hash.wrapping_add(hash::of_record(key, &self.record, &mut self.scratch));
            if meta.lease != 0 {
                self.leased.insert(Bytes::copy_from_slice(key), meta.lease);
            }
        }
        let separate_bytes = newest.live().map_or(0, |(_, value)| value.byte_len() - value.inline().len());
        self.largest_record_bytes = self.largest_record_bytes.max(key.len() + self.record.len() + separate_bytes);
        match newest {
            Record::None => self.batch.delete(Family::Current, key),
            _ => drop(self.batch.put(Family::Current, key, &self.record)),
        }
        self.newest.insert(Bytes::copy_from_slice(key), self.record.clone());
    }

    fn note_usage(&mut self, revision: i64, compact: i64) {
        self.meter.note(revision, compact, |key, value| _ = self.batch.put(Family::Meta, key, value));
    }

    pub(super) fn write_if_due(&mut self) -> Result<()> {
        if self.batch.byte_len() >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<()> {
        if self.staged.is_some() {
            return Ok(());
        }
        self.newest.clear();
        if self.batch.is_empty() { Ok(()) } else { self.backend.write(&mut self.batch) }
    }

    fn wrong(&self, what: &str) -> StorageError {
        StorageError::Format { path: self.backend.path().into(), what: what.into() }
    }
}

#[cfg(test)]
mod tests {
    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;
    use crate::backend::mem::MemBackend;

    proptest! {
        #![proptest_config(cases!(64))]

        /// Each step changes one of four keys. It deletes the key, or puts it with a lease and a value of some length.
        #[test]
        fn leases_hash_and_largest_record_match_the_records(
            steps in prop::collection::vec((1..5_u8, prop::option::of((0..3_i64, 0..4000_usize))), 1..40),
            compact in -1..2_i64,
            bump in 0..2_i64,
        ) {
            let backend = MemBackend::new();
            let compact = compact * (steps.len() as i64 + 1);
            let (mut import, mut live) = (Import::begin(backend.clone(), compact).unwrap(), BTreeMap::new());
            for (main, &(key, put)) in (2..).zip(&steps) {
                let (lease, length) = put.or(live.remove(&key).is_none().then_some((0, 0))).unzip();
                let value = vec![key; length.unwrap_or(0)];
                let put = lease.map(|lease| Imported::Put { value: &value, create_revision: 2, version: 1, lease });
                import.change(Revision::first_of(main), &[key], put.unwrap_or(Imported::Delete)).unwrap();
                live.extend(lease.map(|lease| (key, (lease, value.len()))));
            }
            let leased = live.iter().filter(|(_, (lease, _))| *lease != 0);
            let leased: Vec<_> = leased.map(|(key, (lease, _))| (Bytes::from(vec![*key]), *lease)).collect();
            prop_assert_eq!(import.leased(), leased.clone());
            for (key, _) in leased.iter().filter(|(_, lease)| *lease == 1) {
                import.detach_lease(key).unwrap();
            }
            import.finish(LogId { term: 1, index: 1 }, bump).unwrap();
            let (keyspace, _writer) = Keyspace::open(backend).unwrap();
            hash::verify(&keyspace, 0).unwrap();
            let usage = keyspace.usage();
            prop_assert_eq!(usage.live_bytes, live.values().map(|(_, length)| 33 + *length as u64).sum::<u64>());
            // Without its row, the usage is counted from the records.
            let mut batch = WriteBatch::default();
            batch.delete(Family::Meta, layout::USAGE_KEY);
            keyspace.backend().write(&mut batch).unwrap();
            prop_assert_eq!(Keyspace::open(keyspace.backend()).unwrap().0.usage(), usage);
            prop_assert!(live.values().all(|(_, length)| keyspace.largest_record_bytes() > *length as u64));
        }
    }
}
