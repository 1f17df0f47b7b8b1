//! Chooses the files that are worth a merge, so that space returns by itself after a compaction. ("Merge" is RocksDB's
//! compaction here; "compaction" is etcd's.) RocksDB merges only as new data arrives, and knows nothing of garbage.
//!
//! The server asks [`Merges::next`] regularly, runs [`Merges::run`] on a thread of its own, and pauses in
//! between. A merge is chosen only if it frees a fixed share of what it rewrites, or saves scans as much time as it
//! takes. So merges cost at most a constant factor of the writes and reads that have made them necessary.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::revision::Revision;
use super::{Keyspace, KeyspaceState, large, layout};
use crate::backend::{DataFile, DeadValue, Family, Span, Waste};
use crate::error::Result;

/// Less garbage in a family is left alone, and so is garbage below this part of the family's files.
const RELAXED: Threshold = Threshold { bytes_min: 8 << 20, part: 5, uses_savings: true };
/// The same while the disk is nearly full.
const URGENT: Threshold = Threshold { bytes_min: 1 << 20, part: 25, uses_savings: false };

/// One merge of large values reads about this much at most.
const LARGE_MERGE_BYTES_MAX: u64 = 256 << 20;
/// A merge of large values frees this part of their files beyond what it must. Single files would only shrink, and a large
/// store would end up with more of them than can stay open.
const FREED_EARLY_PART: u64 = 16;
/// This many neighbouring files of large values are joined if each is smaller than [`SMALL_FILE_BYTES`].
const SMALL_FILES_MIN: usize = 16;
const SMALL_FILE_BYTES: u64 = 1 << 20;

/// `cur` is also merged if its tombstones and replaced records outnumber the live ones by so many.
const DEAD_ROWS_MIN: u64 = 1 << 15;

/// A merge rewrites about this many bytes in the time in which a scan passes one tombstone.
const BYTES_PER_WASTED_STEP: u64 = 32;
/// Even a merge of little data takes as long as passing this many tombstones, because it begins with a flush.
const WASTED_STEPS_MIN: usize = 1 << 16;
/// An early flush adds a file, and every ten of them cause a merge of the first level, which has half of
/// `Search::bytes_max`.
const FLUSHES_PER_MERGE: u64 = 10;

#[derive(Copy, Clone)]
struct Threshold {
    bytes_min: u64,
    part: u64,
    /// Whether dead large values may also take the space that compression has saved, up to half of the files. Each merge
    /// then frees more space for the same work, and the files still stay below the size of the live values.
    uses_savings: bool,
}

impl Threshold {
    fn is_reached(self, garbage_bytes: u64, file_bytes: u64) -> bool {
        garbage_bytes >= self.bytes_min.max(file_bytes / self.part)
    }
}

/// A merge that is worth its cost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Merge {
    pub family: Family,
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    /// About the free space that the merge needs.
    pub space_bytes: u64,
}

impl Merge {
    /// A merge of the rows of these tenants.
    pub fn of_tenants(ids: Range<u64>, space_bytes: u64) -> Self {
        let [start, end] = [ids.start, ids.end].map(|id| id.to_be_bytes().to_vec());
        Self { family: Family::Tenants, start, end: Some(end), space_bytes }
    }
}

/// What a keyspace remembers to choose merges.
#[derive(Default)]
pub(super) struct Garbage {
    /// Whether there may be new garbage, or a merge may have left some.
    is_new: AtomicBool,
    /// What compactions have taken off the usage lately.
    compacted_bytes: AtomicU64,
    state: Mutex<Known>,
    /// Held during a merge.
    merging: Mutex<()>,
    /// Whether merges are aborted, which the backend does not report.
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct Known {
    /// The arguments of the last search for a merge.
    searched: Option<(u64, bool)>,
    /// Whether `cur` was merged since the last compaction. What is left in it then are tombstones that reads still need.
    is_current_merged: bool,
    /// The history floor at the last merge of `log` and of `fwd`.
    merged_floors: [i64; 2],
    /// How much larger than the caller's rows the files of `meta` were after their last merge.
    meta_rest_bytes: Option<u64>,
}

impl Garbage {
    /// Notes that a compaction has taken `bytes` off the usage.
    pub fn note_compacted(&self, bytes: u64) {
        self.compacted_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes of [`Garbage::note_compacted`] since the last call.
    pub fn take_compacted(&self) -> u64 {
        self.compacted_bytes.swap(0, Ordering::Relaxed)
    }

    /// Notes that a compaction has left garbage, or that large values have left `cur`.
    pub fn note_new(&self) {
        self.state.lock().is_current_merged = false;
        self.is_new.fetch_or(true, Ordering::Release);
    }
}

/// The merges of a keyspace's current state.
pub struct Merges(Arc<KeyspaceState>);

impl Keyspace {
    /// Gives access to the merges that free the space of garbage.
    pub fn merges(&self) -> Merges {
        Merges(self.shared())
    }
}

impl Merges {
    /// Returns a merge that is worth its cost now and fits into `free_bytes` of disk space. `table_bytes` is the size of
    /// the large rows that the caller keeps in [`Family::Meta`]. With `is_urgent`, less garbage is enough. The call is
    /// cheap if nothing has changed since it last returned `None`.
    pub fn next(&self, table_bytes: u64, free_bytes: u64, is_urgent: bool) -> Result<Option<Merge>> {
        let shared = &*self.0;
        let (garbage, size) = (&shared.garbage, shared.backend.size()?);
        let searched = Some((size.on_disk_bytes, is_urgent));
        let is_same = mem::replace(&mut garbage.state.lock().searched, searched) == searched;
        let wasteful = shared.backend.wasteful_ranges(WASTED_STEPS_MIN);
        if !garbage.is_new.swap(false, Ordering::Acquire) && is_same && wasteful.is_empty() {
            return Ok(None);
        }
        let threshold = if is_urgent { URGENT } else { RELAXED };
        let search = Search { shared, files: shared.backend.files()?, threshold, bytes_max: size.merge_bytes };
        let due =
            [search.large()?, search.history(), search.current(), search.wasteful(&wasteful), search.meta(table_bytes)];
        // A merge that does not fit now may fit later.
        garbage.is_new.fetch_or(due.iter().any(Option::is_some), Ordering::Relaxed);
        let spare_bytes = free_bytes.saturating_sub(size.flush_bytes_min());
        Ok(due.into_iter().flatten().find(|merge| merge.space_bytes <= spare_bytes))
    }

    /// Runs a merge. Reads and writes continue, but share the disk with this work. The call may take minutes.
    pub fn run(&self, merge: &Merge) -> Result<()> {
        let shared = &*self.0;
        let _merging = shared.garbage.merging.lock();
        let (span, floor) =
            (Span { start: &merge.start, end: merge.end.as_deref() }, shared.history_floor.load(Ordering::Acquire));
        let is_all_of_current = merge.family == Family::Current && span.end.is_none();
        // Set first, so that a compaction during the merge is not forgotten.
        shared.garbage.state.lock().is_current_merged |= is_all_of_current;
        let dead = if merge.family == Family::Large { shared.backend.dead_values().within(span) } else { Vec::new() };
        shared.backend.merge(merge.family, span).inspect_err(|_| shared.garbage.note_new())?;
        // A merge of history ends at the floor for which it was chosen. The floor may have risen since.
        let merged_floor = span.end.and_then(layout::decode_revision_key).map_or(floor, |end| end.main - 1);
        match merge.family {
            Family::Large if shared.garbage.is_stopped.load(Ordering::SeqCst) => {}
            Family::Large => large::forget_merged(shared, &dead).and_then(|()| large::forget_dropped(shared, span))?,
            Family::Current => shared.deleted_runs.forget(span, floor),
            Family::Undo => shared.garbage.state.lock().merged_floors[0] = merged_floor,
            Family::Next => shared.garbage.state.lock().merged_floors[1] = merged_floor,
            Family::Meta if span.end.is_none() => shared.garbage.state.lock().meta_rest_bytes = Some(u64::MAX),
            Family::Meta | Family::Lease | Family::Tenants => {}
        }
        Ok(())
    }

    /// Aborts all merges, and waits until they have ended. Call this last, before the keyspace is dropped.
    pub fn stop(&self) {
        let shared = &*self.0;
        shared.garbage.is_stopped.store(true, Ordering::SeqCst);
        shared.backend.stop_merging();
        drop(shared.garbage.merging.lock());
    }
}

/// One search for a merge.
struct Search<'a> {
    shared: &'a KeyspaceState,
    files: Vec<DataFile>,
    threshold: Threshold,
    /// RocksDB splits a larger merge into parts that need at most this space.
    bytes_max: u64,
}

/// A file of large values, and the estimated part of its bytes that is dead.
type Rated<'a> = (&'a DataFile, u64);

/// A dead value with its key.
type Dead = ([u8; 12], DeadValue);

fn dead_bytes(dead: &[Dead]) -> u64 {
    dead.iter().map(|(_, value)| u64::from(value.bytes)).sum()
}

/// The places of those in `dead`, which is sorted, that lie between the first and the last key of `file`.
fn places_in(file: &DataFile, dead: &[Dead]) -> Range<usize> {
    let first = dead.partition_point(|(key, _)| key[..] < file.first[..]);
    first..dead.partition_point(|(key, _)| key[..] <= file.last[..]).max(first)
}

impl Search<'_> {
    fn files_of(&self, family: Family) -> impl Iterator<Item = &DataFile> {
        self.files.iter().filter(move |file| file.family == family)
    }

    fn bytes_of(&self, family: Family) -> u64 {
        self.files_of(family).map(|file| file.bytes).sum()
    }

    /// A merge from the key `first` up to and including `last` that keeps `kept_bytes`.
    fn merge(&self, family: Family, first: &[u8], last: Option<&[u8]>, kept_bytes: u64) -> Merge {
        let end = last.map(|last| [last, &[0]].concat());
        Merge { family, start: first.to_vec(), end, space_bytes: kept_bytes.min(self.bytes_max) }
    }

    /// The file of large values with the greatest share of dead ones, or a series of small files.
    fn large(&self) -> Result<Option<Merge>> {
        let mut files: Vec<&DataFile> = self.files_of(Family::Large).collect();
        files.sort_unstable_by_key(|file| &file.first);
        let (dead, file_bytes) = (self.dead_values_in(&files)?, self.bytes_of(Family::Large));
        // The files may be compressed.
        let live_bytes = self.shared.usage.load().separate_bytes;
        let raw_bytes = (live_bytes + dead_bytes(&dead)).max(file_bytes).max(1);
        let on_disk =
            |dead: &[Dead]| (u128::from(dead_bytes(dead)) * u128::from(file_bytes) / u128::from(raw_bytes)) as u64;
        let rate = |file: &DataFile| {
            let dead = &dead[places_in(file, &dead)];
            // This finds the garbage in a file that compresses worse than the others.
            let by_rows = (file.bytes * dead.len() as u64).checked_div(file.rows).unwrap_or(0).min(dead_bytes(dead));
            on_disk(dead).max(by_rows).min(file.bytes)
        };
        let rated: Vec<Rated<'_>> = files.into_iter().map(|file| (file, rate(file))).collect();
        // Not just the sum of the ratings: values that RocksDB has dropped by itself from one file lower those of all others.
        // Here they count as garbage instead, until the merge of that file forgets them.
        let garbage_bytes = on_disk(&dead).max(rated.iter().map(|(_, dead)| dead).sum());
        let kept_bytes = file_bytes - garbage_bytes;
        let spare_bytes =
            if self.threshold.uses_savings { live_bytes.saturating_sub(kept_bytes).min(kept_bytes) } else { 0 };
        let chosen = match self.threshold.is_reached(garbage_bytes, file_bytes) && garbage_bytes >= spare_bytes {
            true => self.around_the_deadest(&rated, garbage_bytes - spare_bytes + file_bytes / FREED_EARLY_PART),
            false => {
                rated.split(|(file, _)| file.bytes >= SMALL_FILE_BYTES).find(|small| small.len() >= SMALL_FILES_MIN)
            }
        };
        Ok(chosen.map(|chosen| {
            let last = chosen.iter().map(|(file, _)| &file.last[..]).max();
            let kept_bytes = chosen.iter().map(|(file, dead)| file.bytes - dead).sum();
            self.merge(Family::Large, &chosen[0].0.first, last, kept_bytes)
        }))
    }

    /// The dead values that lie between the keys of one of `files`, in order. Forgets those of the others that are gone.
    /// They were dropped just before a crash, or by a merge that RocksDB has chosen itself.
    fn dead_values_in(&self, files: &[&DataFile]) -> Result<Vec<Dead>> {
        let dead = self.shared.backend.dead_values().within(Span::ALL);
        let mut is_in_file = vec![false; dead.len()];
        files.iter().for_each(|file| is_in_file[places_in(file, &dead)].fill(true));
        let mut first = 0;
        for run in is_in_file.chunk_by(|a, b| a == b) {
            if !run[0] {
                let end = [&dead[first + run.len() - 1].0[..], &[0]].concat();
                large::forget_dropped(self.shared, Span { start: &dead[first].0, end: Some(&end) })?;
            }
            first += run.len();
        }
        Ok(dead.into_iter().zip(is_in_file).filter_map(|(value, is_in_file)| is_in_file.then_some(value)).collect())
    }

    /// The file with the greatest share of garbage, and those of its neighbours that are mostly garbage, too. Once
    /// `excess_bytes` are freed, a neighbour must be nearly all garbage: the longer it waits, the less of it is rewritten.
    fn around_the_deadest<'f>(&self, rated: &'f [Rated<'f>], excess_bytes: u64) -> Option<&'f [Rated<'f>]> {
        let deadest = (0..rated.len()).max_by_key(|place| (rated[*place].1 << 10) / rated[*place].0.bytes.max(1))?;
        let (mut read, mut kept) = (rated[deadest].0.bytes, rated[deadest].0.bytes - rated[deadest].1);
        let mut joins = |(file, dead): &&Rated<'_>| {
            let live_bytes_max = file.bytes / if read - kept < excess_bytes { 2 } else { 8 };
            let joins = file.bytes - dead <= live_bytes_max
                && read + file.bytes <= LARGE_MERGE_BYTES_MAX
                && kept + file.bytes - dead <= self.bytes_max / 8;
            if joins {
                (read, kept) = (read + file.bytes, kept + file.bytes - dead);
            }
            joins
        };
        let before = rated[..deadest].iter().rev().take_while(&mut joins).count();
        let after = rated[deadest + 1..].iter().take_while(&mut joins).count();
        Some(&rated[deadest - before..=deadest + after])
    }

    /// The history below the floor that shares its files with newer history, or whose files RocksDB does not drop because
    /// they were flushed recently.
    fn history(&self) -> Option<Merge> {
        let floor = self.shared.dropped_below.load(Ordering::Acquire);
        let merged_floors = self.shared.garbage.state.lock().merged_floors;
        // The floor's own revision is included, because `forget_before` has made garbage of its previous records.
        let end = layout::revision_key(Revision::first_of(floor + 1));
        [Family::Undo, Family::Next].into_iter().zip(merged_floors).find_map(|(family, merged_floor)| {
            let file_bytes = self.files_of(family).filter(|file| file.first[..] < end[..]).map(|file| file.bytes).sum();
            let is_possible = floor > merged_floor && file_bytes >= self.threshold.bytes_min;
            let garbage_bytes = if is_possible { self.shared.backend.bytes_below(family, &end) } else { 0 };
            let space_bytes = u64::saturating_sub(file_bytes, garbage_bytes).min(self.bytes_max);
            let merge = Merge { family, start: Vec::new(), end: Some(end.to_vec()), space_bytes };
            self.threshold.is_reached(garbage_bytes, file_bytes).then_some(merge)
        })
    }

    /// All of `cur`, if its files are much larger than the live records. The rest is tombstones and replaced records.
    fn current(&self) -> Option<Merge> {
        let (usage, file_bytes) = (self.shared.usage.load(), self.bytes_of(Family::Current));
        let live_bytes = usage.live_bytes - usage.separate_bytes;
        // Without compactions, history is larger than this garbage, and RocksDB's own merges are enough.
        let has_cause = self.shared.history_floor.load(Ordering::Acquire) > 0 || usage.separate_bytes > 0;
        // Tombstones take little space, but each snapshot and each hash has to pass them.
        let rows: u64 = self.files_of(Family::Current).map(|file| file.rows).sum();
        let has_many_rows =
            || self.shared.key_counts.total().is_some_and(|keys| rows >= 2 * keys.unsigned_abs() + DEAD_ROWS_MIN);
        let is_due = has_cause
            && !self.shared.garbage.state.lock().is_current_merged
            && (self.threshold.is_reached(file_bytes.saturating_sub(live_bytes), file_bytes) || has_many_rows());
        is_due.then(|| self.merge(Family::Current, b"", None, live_bytes))
    }

    /// The first of `ranges` in which scans have wasted as much time as its merge takes.
    fn wasteful(&self, ranges: &[Waste]) -> Option<Merge> {
        let level_bytes = (self.bytes_of(Family::Current) + self.bytes_of(Family::Tenants)).min(self.bytes_max / 2);
        ranges.iter().find_map(|waste| {
            let overlaps = |file: &&DataFile| file.first <= waste.last && waste.first <= file.last;
            let bytes: u64 = self.files_of(waste.family).filter(overlaps).map(|file| file.bytes).sum();
            let is_due = waste.steps as u64 * BYTES_PER_WASTED_STEP >= bytes.max(level_bytes / FLUSHES_PER_MERGE);
            is_due.then(|| self.merge(waste.family, &waste.first, Some(&waste.last), bytes))
        })
    }

    /// All of `meta`, if its files have grown much beyond the caller's rows and what the last merge has left.
    fn meta(&self, table_bytes: u64) -> Option<Merge> {
        let file_bytes = self.bytes_of(Family::Meta);
        let excess_bytes = file_bytes.saturating_sub(table_bytes);
        let rest_bytes = self.shared.garbage.state.lock().meta_rest_bytes.as_mut().map_or(0, |rest| {
            *rest = excess_bytes.min(*rest);
            *rest
        });
        let is_due = self.threshold.is_reached(excess_bytes - rest_bytes, file_bytes);
        is_due.then(|| self.merge(Family::Meta, b"", None, table_bytes + rest_bytes))
    }
}
