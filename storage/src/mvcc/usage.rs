//! Counts the size of the data, for the quota. [`Usage`] is a function of the keys and their history alone. It does not
//! depend on files, on compression or on when garbage is removed, so all members count the same.
//!
//! ```text
//! a put     counts its key, its value and ENTRY_BYTES, until a later change of the key is compacted
//! a delete  counts its key and ENTRY_BYTES, until it is compacted
//! ```
//!
//! So each change *releases* some bytes, which stop counting once the change is compacted. The writer keeps their
//! running total in a [`Meter`]. A compaction needs that total at its own revision. It takes the last *note* before that
//! revision, which is a stored total, and adds the few undo records in between.
//!
//! The meter is stored with each note, and not with each write batch. A start adds the changes since then. If an older
//! program has written much meanwhile, the start counts everything once.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::layout::{self, Op, Position, Record, UndoRecord, Value};
use super::overlay::Overlay;
use super::revision::Revision;
use super::rewind::{self, Source};
use super::{Keyspace, KeyspaceState};
use crate::backend::{Direction, Family, Span, WriteBatch};
use crate::codec::u64_at;
use crate::error::{Result, StorageError};

/// What a change counts in addition to its key and its value. etcd's file needs at least 36 bytes for the same.
pub const ENTRY_BYTES: u64 = 32;

/// A note follows once this much work has gathered, where a change counts [`CHANGE_WORK`] and the bytes of its
/// records. That bounds what a compaction and a start read: at most a thousand changes, or a MiB.
const NOTE_WORK: u64 = 1 << 20;
const CHANGE_WORK: u64 = 1 << 10;

/// See [`Usage::was_undercounted`].
const UNDERCOUNTED_BYTES_MIN: u64 = 16 << 20;

/// The size of a keyspace.
#[derive(Copy, Clone, Default, PartialEq, Eq, Debug)]
pub struct Usage {
    /// What the existing keys count.
    pub live_bytes: u64,
    /// What the replaced values and the deletes above the compact revision count.
    pub history_bytes: u64,
    /// The part of `live_bytes` that is in separate values.
    pub separate_bytes: u64,
    /// The number of existing keys whose value is large, but not separate.
    pub large_inline_values: u64,
    /// Whether an older program has left much more data than its files take. That program counted the compressed files
    /// against the quota.
    pub was_undercounted: bool,
}

impl Usage {
    /// What counts against the quota.
    pub fn bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

/// The usage, as the writer or an import keeps it up to date.
///
/// Invariant: `usage.history_bytes <= released`. Their difference is the total at the compact revision.
#[derive(Copy, Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Meter {
    pub usage: Usage,
    /// The running total of released bytes. Only differences of it mean something.
    released: u64,
    /// The work since the last note.
    work: u64,
}

impl Meter {
    /// Counts a change above the compact revision.
    pub fn change(&mut self, key: &[u8], newest: &Record<'_>, previous: &Record<'_>) {
        self.replace(key, newest, previous);
        self.release(key, matches!(newest, Record::Live(..)), previous);
        // A start reads the new record, too.
        self.work += newest.inline().len() as u64;
    }

    /// Counts a new record of an existing key, without history.
    pub fn replace(&mut self, key: &[u8], newest: &Record<'_>, previous: &Record<'_>) {
        let (usage, [added, removed]) = (&mut self.usage, [newest, previous].map(|record| live(key, record)));
        usage.live_bytes = usage.live_bytes + added.live_bytes - removed.live_bytes;
        usage.separate_bytes = usage.separate_bytes + added.separate_bytes - removed.separate_bytes;
        usage.large_inline_values = usage.large_inline_values + added.large_inline_values - removed.large_inline_values;
    }

    /// Counts the history of a change.
    pub fn release(&mut self, key: &[u8], is_put: bool, previous: &Record<'_>) {
        let bytes = released(key, is_put, previous);
        self.usage.history_bytes += bytes;
        self.released += bytes;
        self.work += CHANGE_WORK + (key.len() + previous.inline().len()) as u64;
    }

    /// Whether [`Meter::note`] has to be called at the end of this revision.
    pub fn is_note_due(&self) -> bool {
        self.work >= NOTE_WORK
    }

    /// Passes the rows of `meta` to `put` that store the meter and a note. The meter must have counted all changes up
    /// to `revision`.
    pub fn note(&mut self, revision: i64, compact: i64, mut put: impl FnMut(&[u8], &[u8])) {
        self.work = 0;
        put(&note_key(revision), &self.released.to_le_bytes());
        put(layout::USAGE_KEY, &self.encode(revision, compact));
    }

    /// As [`Meter::note`], as part of the writer's batch.
    pub fn note_in(&mut self, overlay: &mut Overlay, latest: &Position) {
        let put = |key: &[u8], value: &[u8]| overlay.table_change(Family::Meta, key, Some(value));
        self.note(latest.current_revision, latest.compact_revision, put);
    }

    /// Counts a compaction that has raised the compact revision from `before` to that of `latest`, and deletes the notes
    /// that it has passed.
    pub fn compact(
        &mut self,
        shared: &KeyspaceState,
        overlay: &mut Overlay,
        before: i64,
        latest: &Position,
    ) -> Result<()> {
        let compact = latest.compact_revision;
        self.note_in(overlay, latest);
        let (mut after, mut total) = (before.max(0), self.released - self.usage.history_bytes);
        let (start, end, mut passed) = (note_key(after), note_key(compact + 1), Vec::new());
        let own = overlay.table_rows(Family::Meta, &start, Some(&end)).into_iter();
        let stored =
            shared.backend.iterate(Family::Meta, Span { start: &start, end: Some(&end) }, Direction::Forward)?;
        rewind::merge(stored, own, Direction::Forward, &mut |key, value| {
            let note = layout::revision_of_row(key).zip(value.try_into().ok().map(u64::from_le_bytes));
            let (at, noted) = note.ok_or_else(|| rewind::undecodable(shared, "record", key))?;
            (after, total) = (at.main, noted);
            passed.push(at.main);
            Ok::<_, StorageError>(ControlFlow::Continue(()))
        })?;
        let of = |undo: &UndoRecord<'_>| released(undo.key, undo.op != Op::Delete, &undo.previous);
        shared.visit_undos(after, compact, &mut |_, undo| {
            total += of(undo);
            Ok::<_, StorageError>(ControlFlow::Continue(()))
        })?;
        total += overlay.undos(after, compact).map(|undo| of(&undo)).sum::<u64>();
        self.usage.history_bytes = self.released.checked_sub(total).ok_or_else(|| StorageError::Invariant {
            what: format!("the history up to revision {compact} is larger than all of history"),
        })?;
        self.note_in(overlay, latest);
        passed.into_iter().for_each(|at| overlay.table_change(Family::Meta, &note_key(at), None));
        Ok(())
    }

    /// Returns the meter of a keyspace that is being opened at `position`.
    pub fn open(shared: &KeyspaceState, position: &Position) -> Result<Self> {
        let mut bytes = Vec::new();
        let (revision, compact, stored) = match shared.backend.get(Family::Meta, layout::USAGE_KEY, &mut bytes)? {
            true => Self::decode(&bytes).ok_or_else(|| rewind::undecodable(shared, "record", layout::USAGE_KEY))?,
            false => (Keyspace::EMPTY.current_revision, Keyspace::EMPTY.compact_revision, Self::default()),
        };
        let is_usable = compact == position.compact_revision && revision <= position.current_revision;
        if is_usable && let Some(meter) = stored.with_changes(shared, revision, position.current_revision)? {
            return Ok(meter);
        }
        tracing::info!("counting the size of the data once, which takes a while if there is much");
        Self::count(shared, position, stored.usage.was_undercounted)
    }

    /// Adds the changes after the revision `after`. Returns `None` if this program would have stored a note meanwhile.
    fn with_changes(mut self, shared: &KeyspaceState, after: i64, to: i64) -> Result<Option<Self>> {
        let (source, mut scratch) = (Source::uncached(shared), Vec::new());
        shared.visit_undos(after, to, &mut |at, undo| {
            let newest = match undo.op {
                Op::Put(_) => source.record_written_by(at, undo.key, at.main, &mut scratch)?,
                Op::Delete => Record::Tombstone(at),
            };
            self.change(undo.key, &newest, &undo.previous);
            Ok::<_, StorageError>(if self.is_note_due() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok((!self.is_note_due()).then_some(self))
    }

    /// Reads all keys and all of history, and stores the result with new notes.
    fn count(shared: &KeyspaceState, position: &Position, was_undercounted: bool) -> Result<Self> {
        let (mut meter, mut batch) = (Self::default(), WriteBatch::default());
        let (start, end) = (note_key(0), note_key(i64::MAX));
        crate::backend::for_each(
            &*shared.backend,
            Family::Meta,
            Span { start: &start, end: Some(&end) },
            &mut |key, _| {
                batch.delete(Family::Meta, key);
                ControlFlow::Continue(())
            },
        )?;
        let mut cursor = shared.backend.iterate_once(Family::Current, Span::ALL, Direction::Forward)?;
        while let Some((key, record)) = cursor.item() {
            meter.replace(key, &shared.decode_record(key, record)?, &Record::None);
            cursor.advance()?;
        }
        let Position { current_revision, compact_revision, .. } = *position;
        shared.visit_undos(compact_revision, current_revision, &mut |at, undo| {
            if at.sub == 0 && meter.is_note_due() {
                meter.work = 0;
                batch.put(Family::Meta, &note_key(at.main - 1), &meter.released.to_le_bytes());
            }
            meter.release(undo.key, undo.op != Op::Delete, &undo.previous);
            Ok::<_, StorageError>(ControlFlow::Continue(()))
        })?;
        let file_bytes = shared.backend.size()?.on_disk_bytes;
        meter.usage.was_undercounted = was_undercounted || meter.usage.bytes() > file_bytes + UNDERCOUNTED_BYTES_MIN;
        meter.note(current_revision, compact_revision, |key, value| _ = batch.put(Family::Meta, key, value));
        shared.backend.write(&mut batch)?;
        Ok(meter)
    }

    /// The whole meter, for an import that goes on later. Its revision may be incomplete, so this is no note.
    pub fn suspend(&self) -> Vec<u8> {
        self.encode(self.work as i64, 0)
    }

    /// The reverse of [`Meter::suspend`].
    pub fn resume(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).map(|(work, _, meter)| Self { work: work as u64, ..meter })
    }

    /// Eight numbers of eight bytes, little-endian.
    fn encode(&self, revision: i64, compact: i64) -> Vec<u8> {
        let Usage { live_bytes, history_bytes, separate_bytes, large_inline_values, was_undercounted } = self.usage;
        let position = [revision as u64, compact as u64, self.released];
        let usage = [live_bytes, history_bytes, separate_bytes, large_inline_values, was_undercounted.into()];
        position.into_iter().chain(usage).flat_map(u64::to_le_bytes).collect()
    }

    /// Returns the revision, the compact revision and the meter.
    fn decode(bytes: &[u8]) -> Option<(i64, i64, Self)> {
        let bytes: &[u8; 64] = bytes.try_into().ok()?;
        let [revision, compact, released, live_bytes, history_bytes, separate_bytes, large_inline_values, flag] =
            std::array::from_fn(|place| u64_at(bytes, 8 * place));
        let usage =
            Usage { live_bytes, history_bytes, separate_bytes, large_inline_values, was_undercounted: flag == 1 };
        (history_bytes <= released).then_some((revision as i64, compact as i64, Self { usage, released, work: 0 }))
    }
}

/// What `record` counts while it is the newest one of `key`.
fn live(key: &[u8], record: &Record<'_>) -> Usage {
    let Record::Live(_, value) = record else { return Usage::default() };
    Usage {
        live_bytes: ENTRY_BYTES + (key.len() + value.byte_len()) as u64,
        separate_bytes: if let Value::Separate(_) = value { value.byte_len() as u64 } else { 0 },
        large_inline_values: (value.inline().len() >= layout::LARGE_VALUE_BYTES_MIN).into(),
        ..Usage::default()
    }
}

/// What stops counting once a change of `key` is compacted.
fn released(key: &[u8], is_put: bool, previous: &Record<'_>) -> u64 {
    live(key, previous).live_bytes + if is_put { 0 } else { ENTRY_BYTES + key.len() as u64 }
}

fn note_key(revision: i64) -> Vec<u8> {
    layout::revision_row(layout::USAGE_NOTE_PREFIX, Revision::first_of(revision))
}

/// The usage at the published revision, for all threads. The fields are stored one by one, so a reader may combine
/// those of two neighbouring write batches.
#[derive(Default)]
pub(super) struct PublishedUsage {
    bytes: AtomicU64,
    live_bytes: AtomicU64,
    separate_bytes: AtomicU64,
    large_inline_values: AtomicU64,
    was_undercounted: AtomicBool,
}

impl PublishedUsage {
    pub fn store(&self, usage: &Usage) {
        self.bytes.store(usage.bytes(), Ordering::Relaxed);
        self.live_bytes.store(usage.live_bytes, Ordering::Relaxed);
        self.separate_bytes.store(usage.separate_bytes, Ordering::Relaxed);
        self.large_inline_values.store(usage.large_inline_values, Ordering::Relaxed);
        self.was_undercounted.store(usage.was_undercounted, Ordering::Relaxed);
    }

    pub fn load(&self) -> Usage {
        let bytes = self.bytes.load(Ordering::Relaxed);
        let live_bytes = self.live_bytes.load(Ordering::Relaxed).min(bytes);
        Usage {
            live_bytes,
            history_bytes: bytes - live_bytes,
            separate_bytes: self.separate_bytes.load(Ordering::Relaxed).min(live_bytes),
            large_inline_values: self.large_inline_values.load(Ordering::Relaxed),
            was_undercounted: self.was_undercounted.load(Ordering::Relaxed),
        }
    }
}
