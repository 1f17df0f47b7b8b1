//! Fills an empty backend with the history of another store, change by change in order. The import
//! writes records directly and not in transactions, because most changes before the compact
//! revision are missing. Knows no file formats.

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;

use super::Keyspace;
use super::layout::{self, Meta, Op, Position, Record, UndoRecord};
use super::revision::Revision;
use crate::backend::{Backend, Direction, Family, Span, WriteBatch};
use crate::error::{Result, StorageError};
use crate::log_id::LogId;

/// Size of a write batch.
const BATCH_BYTES: usize = 4 << 20;

/// Keys that are read at once for the key count index.
const COUNT_READS: usize = 1 << 20;

/// A change.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Imported<'a> {
    /// The key was put.
    Put {
        /// The new value.
        value: &'a [u8],
        /// Main revision of the put that created the key.
        create_revision: i64,
        /// Number of changes since the creation, including it.
        version: i64,
        /// Lease, or 0.
        lease: i64,
    },
    /// The key was deleted.
    Delete,
}

/// A keyspace that is being imported.
///
/// Up to the compact revision only the newest change of each key is given. Above it every change is.
pub struct Import {
    backend: Arc<dyn Backend>,
    compact_revision: i64,
    last: Option<Revision>,
    batch: WriteBatch,
    /// The newest records of the keys in the batch.
    newest: HashMap<Bytes, Vec<u8>>,
    // Buffers.
    before: Vec<u8>,
    record: Vec<u8>,
    undo: Vec<u8>,
}

impl Import {
    /// Begins an import into `backend`, which must be empty. The compact revision is -1 if there was no compaction.
    pub fn begin(backend: Arc<dyn Backend>, compact_revision: i64) -> Result<Self> {
        for family in Family::ALL {
            if backend.iterate(family, Span::ALL, Direction::Forward)?.item().is_some() {
                return Err(StorageError::Format { path: backend.path().into(), what: "it is not empty".into() });
            }
        }
        let mut batch = WriteBatch::default();
        batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_VERSION.to_le_bytes());
        Ok(Self {
            backend,
            compact_revision: compact_revision.max(-1),
            last: None,
            batch,
            newest: HashMap::new(),
            before: Vec::new(),
            record: Vec::new(),
            undo: Vec::new(),
        })
    }

    /// Adds the change `at`, which must follow all previous ones.
    pub fn change(&mut self, at: Revision, key: &[u8], change: Imported<'_>) -> Result<()> {
        self.check(at, key, &change)?;
        self.read_before(key)?;
        let before = std::mem::take(&mut self.before);
        let previous = layout::decode_record(&before).expect("this import has written it");
        self.add(at, key, change, previous);
        self.before = before;
        self.last = Some(at);
        if self.batch.byte_len() >= BATCH_BYTES {
            self.write()?;
        }
        Ok(())
    }

    /// Adds the newest change of a key below the compact revision. Such changes come before all others, each key once,
    /// in any order. In the order of their keys, the backend need not merge them.
    pub fn compacted_change(&mut self, at: Revision, key: &[u8], change: Imported<'_>) -> Result<()> {
        if self.last.is_some() || at.main >= self.compact_revision {
            return Err(self.wrong(&format!("revision {at} is not among the first, compacted ones")));
        }
        self.check(at, key, &change)?;
        if change != Imported::Delete {
            self.add(at, key, change, Record::None);
        }
        if self.batch.byte_len() >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    /// Sets a row in a table of another module.
    pub fn row(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        self.batch.put(family, key, value);
        if self.batch.byte_len() >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    /// The newest revision so far; 1 before the first change.
    pub fn revision(&self) -> i64 {
        self.last.map_or(1, |last| last.main)
    }

    /// Calls `visit` with each live key that has a lease, and that lease.
    pub fn leased(&mut self, visit: &mut dyn FnMut(&[u8], i64) -> Result<()>) -> Result<()> {
        self.write()?;
        let mut cursor = self.backend.iterate(Family::Current, Span::ALL, Direction::Forward)?;
        while let Some((key, record)) = cursor.item() {
            if let Some(Record::Live(meta, _)) = layout::decode_record(record)
                && meta.lease != 0
            {
                visit(key, meta.lease)?;
            }
            cursor.advance()?;
        }
        Ok(())
    }

    /// Removes the lease from a key that [`Import::leased`] has visited, as if the key's last put had no lease.
    pub fn take_lease(&mut self, key: &[u8]) -> Result<()> {
        self.read_before(key)?;
        let Some(Record::Live(meta, value)) = layout::decode_record(&self.before) else {
            return Err(self.wrong(&format!("there is no key {}", key.escape_ascii())));
        };
        let meta = Meta { lease: 0, ..meta };
        self.record.clear();
        layout::encode_record(&Record::Live(meta, value), &mut self.record);
        self.batch.put(Family::Current, key, &self.record);
        // The event of that change also names the lease, unless history does not have the event.
        let at = layout::revision_key(meta.modified);
        if self.backend.get(Family::Undo, &at, &mut self.undo)?
            && let Some(undo) = layout::decode_undo(meta.modified, &self.undo)
        {
            self.record.clear();
            layout::encode_undo(&UndoRecord { op: Op::Put(meta), ..undo }, &mut self.record);
            self.batch.put(Family::Undo, &at, &self.record);
        }
        if self.batch.byte_len() >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    /// Completes the import durably, with `applied` as the last log entry. `bump` is added to the revision. If `bump`
    /// is not 0, everything up to the new revision counts as compacted.
    pub fn finish(mut self, applied: LogId, bump: i64) -> Result<()> {
        let revision = self.revision().max(self.compact_revision);
        let too_large = || self.wrong(&format!("revision {revision} cannot be raised by {bump}"));
        let current_revision = revision.checked_add(bump).ok_or_else(too_large)?;
        let compact_revision = if bump > 0 { current_revision } else { self.compact_revision };
        let position = Position { applied: Some(applied), current_revision, compact_revision };
        self.batch.put(Family::Meta, layout::POSITION_KEY, &layout::encode_position(&position));
        self.write()?;
        self.backend.flush()?;
        // Opening the keyspace also computes the hash and the size of the largest record.
        let (keyspace, writer) = Keyspace::open(self.backend.clone())?;
        drop(writer);
        // Counts the keys.
        while keyspace.maintain_key_counts(COUNT_READS)? {}
        if bump > 0 {
            keyspace.drop_history()?;
        }
        keyspace.flush()
    }

    fn check(&self, at: Revision, key: &[u8], change: &Imported<'_>) -> Result<()> {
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
        let (newest, op) = match change {
            Imported::Put { value, create_revision, version, lease } => {
                let meta = Meta { modified: at, create_revision, version, lease };
                (Record::Live(meta, value), Op::Put(meta))
            }
            // No read needs the tombstone, because none is below the compact revision.
            Imported::Delete if at.main <= self.compact_revision => (Record::None, Op::Delete),
            Imported::Delete => (Record::Tombstone(at), Op::Delete),
        };
        self.record.clear();
        layout::encode_record(&newest, &mut self.record);
        match newest {
            Record::None => self.batch.delete(Family::Current, key),
            _ => drop(self.batch.put(Family::Current, key, &self.record)),
        }
        self.newest.insert(Bytes::copy_from_slice(key), self.record.clone());
        if at.main < self.compact_revision {
            return;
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

    fn write(&mut self) -> Result<()> {
        self.newest.clear();
        if self.batch.is_empty() { Ok(()) } else { self.backend.write(&mut self.batch) }
    }

    fn wrong(&self, what: &str) -> StorageError {
        StorageError::Format { path: self.backend.path().into(), what: what.into() }
    }
}
