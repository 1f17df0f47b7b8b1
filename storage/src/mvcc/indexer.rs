//! [`Indexer`], the background work of the [`Caches`]. It builds key indexes, one at a time and in short steps, and drops
//! the values whose memory they take.
//!
//! A build collects what a store was up to one revision: from the backend, or from the index in use if that has garbage.
//! The writer meanwhile puts its changes into a backlog, which the build appends at its end.

use std::mem;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed};

use bytes::Bytes;

use super::caches::Caches;
use super::caches::index::{self, KeyIndex};
use super::caches::store::BuildStart;
use super::layout::Record;
use super::pin::Pin;
use super::range::KeyRange;
use super::read::ReadTxn;
use super::revision::Revision;
use super::rewind::Source;
use super::{KeyspaceState, ReadResult, history};
use crate::backend::{Direction, Span};

/// The least that a key and a version take in an index.
const KEY_BYTES_MIN: usize = 40;
const VERSION_BYTES_MIN: usize = 40;
/// These count as one more record of work: so many bytes from the backend, and a look at a store.
const BYTES_PER_RECORD: usize = 1 << 10;
const RECORDS_PER_STORE: usize = 4;
/// The backlog is taken so often before the writer has to wait for the rest. Each time it is a fraction of the last.
const CATCH_UP_ROUNDS: usize = 4;

/// Maintains the caches of all stores of a member. There must be only one.
pub struct Indexer {
    caches: Arc<Caches>,
    build: Option<Build>,
}

struct Build {
    shared: Arc<KeyspaceState>,
    index: KeyIndex,
    /// Later changes are in the backlog.
    revision: i64,
    /// Tombstones up to this revision are left out.
    history_floor: i64,
    origin: Origin,
    /// `None` after the last key.
    next_key: Option<Bytes>,
}

enum Origin {
    /// History gives each key its replaced versions in order. The keys come afterwards, with their last versions.
    Backend {
        next_change: Option<Revision>,
        _pin: Pin,
    },
    Index(Arc<KeyIndex>),
}

impl Indexer {
    pub fn new(caches: Arc<Caches>) -> Self {
        Self { caches, build: None }
    }

    /// Handles about so many `records`, and returns whether work is left. This may wait for the disk.
    pub fn step(&mut self, mut records: usize) -> bool {
        while records > 0 {
            if self.build.is_none() {
                let Some(store) = self.caches.due.lock().pop_front() else { break };
                self.build = store.upgrade().and_then(Build::begin);
            }
            self.build = self.build.take().and_then(|build| build.advance(&mut records));
            if self.build.is_some() {
                break;
            }
            self.caches.building_bytes.store(0, Relaxed);
            records = records.saturating_sub(RECORDS_PER_STORE);
        }
        self.caches.values.trim(self.caches.value_bytes_max());
        self.build.is_some() || !self.caches.due.lock().is_empty()
    }
}

impl Build {
    fn begin(shared: Arc<KeyspaceState>) -> Option<Self> {
        // This comes first, so that the floor cannot pass the compact revision of the start.
        let pin = loop {
            if let Ok(pin) = ReadTxn::new(shared.clone(), shared.revisions().1.max(0)).pin() {
                break pin;
            }
        };
        let (history_floor, (current, compact)) = (shared.history_floor.load(Acquire), shared.revisions());
        let keys = shared.key_counts.total().unwrap_or(0).max(0) as usize;
        let bytes_min = keys * KEY_BYTES_MIN + keys.max((current - compact) as usize) * VERSION_BYTES_MIN;
        let BuildStart { revision, compact_revision, old } = shared.caches.begin_build(history_floor, bytes_min)?;
        let (floor, origin) = match old {
            Some(old) => (history_floor, Origin::Index(old)),
            None => {
                let next_change =
                    Some(Revision::first_of(compact_revision.max(1) + 1)).filter(|at| at.main <= revision);
                (compact_revision.max(0), Origin::Backend { next_change, _pin: pin })
            }
        };
        let index = KeyIndex { floor, ..KeyIndex::default() };
        Some(Self { shared, index, revision, history_floor, origin, next_key: Some(Bytes::new()) })
    }

    /// Returns the build unless it has ended.
    fn advance(mut self, records: &mut usize) -> Option<Self> {
        if self.shared.committed_revision.load(Acquire) < self.revision {
            return Some(self);
        }
        if let Err(error) = self.collect(records) {
            // Damage is for the scrub to report, or for the read that needs those records.
            tracing::warn!(%error, "the key index of a store could not be built; its keys are read from disk");
            self.shared.caches.take_backlog(false);
            return None;
        }
        if !self.shared.caches.may_build(self.index.tree.bytes()) {
            return None;
        }
        if self.next_key.is_some() {
            return Some(self);
        }
        for _ in 0..CATCH_UP_ROUNDS {
            catch_up(&self.index, &*self.shared.caches.take_backlog(true)?);
        }
        self.shared.caches.end_build(self.index, catch_up);
        None
    }

    fn collect(&mut self, records: &mut usize) -> ReadResult<()> {
        let (source, mut scratch, mut rewound) = (Source::uncached(&self.shared), Vec::new(), Vec::new());
        let next_change = match &mut self.origin {
            Origin::Backend { next_change, .. } => next_change,
            Origin::Index(old) => {
                let old = old.clone();
                self.next_key = self.copy(&old, records);
                return Ok(());
            }
        };
        let mut has_time_for = |record: &[u8]| {
            let left = records.saturating_sub(1 + record.len() / BYTES_PER_RECORD);
            mem::replace(records, left) > 0
        };
        if let Some(from) = next_change.take() {
            let reader = history::Reader { source: &source, compact: self.index.floor, with_prev: false };
            reader.walk(from, self.revision, (&|_| false, false), &mut |at, record| {
                if !has_time_for(record) {
                    *next_change = Some(at);
                    return Ok(ControlFlow::Break(()));
                }
                let undo = self.shared.decode_undo(at, record)?;
                append_checked(&source, &self.index, undo.key, undo.previous, &mut scratch)
            })?;
        }
        let Some(start) = self.next_key.take_if(|_| next_change.is_none()) else { return Ok(()) };
        // With the revision 0, it passes all tombstones. A step thus ends among millions of them, too.
        source.newest_in(&KeyRange { start, ..KeyRange::all() }, Direction::Forward, 0, &mut |key, record| {
            if !has_time_for(record) {
                self.next_key = Some(Bytes::copy_from_slice(key));
                return Ok(ControlFlow::Break(()));
            }
            let record = self.shared.decode_record(key, record)?;
            let record = match (record, record.modified()) {
                (_, Some(at)) if at.main > self.revision => source.rewind(key, at, self.revision, &mut rewound)?,
                (Record::Tombstone(at), _) if at.main <= self.history_floor => Record::None,
                _ => record,
            };
            append_checked(&source, &self.index, key, record, &mut scratch)
        })
    }

    /// Copies the next keys of `old` without their compacted versions. Returns the key at which it has stopped.
    fn copy(&self, old: &KeyIndex, records: &mut usize) -> Option<Bytes> {
        let mut kept = Vec::new();
        for (key, newest) in old.tree.scan(Span { start: self.next_key.as_ref()?, end: None }, Direction::Forward) {
            if *records == 0 {
                return Some(Bytes::copy_from_slice(key));
            }
            kept.clear();
            for version in index::chain(newest).skip_while(|version| version.revision() > self.revision) {
                *records = records.saturating_sub(1);
                let is_old = version.revision() <= self.history_floor;
                if !is_old || index::record_of(version).live().is_some() {
                    kept.push(version);
                }
                if is_old {
                    break;
                }
            }
            self.index.copy(key, &kept);
        }
        None
    }
}

/// Appends a record of the backend, unless one is missing before it. A read must not take lost history for an absent key.
fn append_checked(
    source: &Source<'_>,
    index: &KeyIndex,
    key: &[u8],
    record: Record<'_>,
    scratch: &mut Vec<u8>,
) -> ReadResult<ControlFlow<()>> {
    let Some(at) = record.modified() else { return Ok(ControlFlow::Continue(())) };
    let before = index.tree.newest(key).map(index::record_of);
    let puts = before.and_then(Record::live).map_or(0, |(meta, _)| meta.version);
    let is_next = record.live().map_or(puts > 0, |(meta, _)| meta.version == puts + 1);
    if before.and_then(|before| before.modified()) >= Some(at) || (at.main > index.floor && !is_next) {
        return Err(source.broken(format!("the record of {at} does not follow the last one of its key")));
    }
    index.append(key, record, scratch);
    Ok(ControlFlow::Continue(()))
}

fn catch_up(index: &KeyIndex, backlog: &KeyIndex) {
    for (key, newest) in backlog.tree.scan(Span::ALL, Direction::Forward) {
        index.copy(key, &index::chain(newest).collect::<Vec<_>>());
    }
}
