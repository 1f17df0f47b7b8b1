//! [`StoreUpkeep`], the maintenance of the data of all stores, on a thread that may wait for the disk: opening tenants
//! after a start, key counts, key indexes, compacted history, the rows of deleted tenants, and merges. It visits only
//! tenants that have changed.
//!
//! Rows may be dropped only once the compaction or the deletion is durable. A flush for each would mean several a second
//! with a thousand API servers, so they wait together for the next flush. Space then returns by merges: of one tenant's
//! range if it has much garbage, or of all tenants once a quarter of their rows is garbage.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use daymark_state::apply::registry::{Registry, Slot};
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::backend::Family;
use daymark_storage::mvcc::tenants::Care;
use daymark_storage::mvcc::{Indexer, Merge};
use daymark_storage::{Result, StorageError};

use crate::background::key_counts::KeyCountKeeper;
use crate::background::merges::Merger;

/// One step adds so many records to key indexes, which takes 5 to 20 ms.
const INDEXED_PER_STEP: usize = 16_384;
/// One step opens tenants for at most this long.
const OPENING_TIME_MAX: Duration = Duration::from_millis(25);
/// How long compacted history, and a deleted tenant, wait for a flush before they cause one.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);
const DELETION_WAIT: Duration = Duration::from_secs(2);
/// How often garbage is weighed.
const WEIGH_INTERVAL: Duration = Duration::from_secs(1);
/// A range gets a merge of its own for this much garbage, which also rewrites the files at both of its ends. The smaller
/// bound is for deleted tenants, for `Defragment`, and for a disk that is nearly full.
const RANGE_GARBAGE_BYTES: u64 = 64 << 20;
const RANGE_GARBAGE_BYTES_MIN: u64 = 8 << 20;

/// Work that may begin once the entry `index` is durable.
struct Waiting<T> {
    what: T,
    index: u64,
    since: Instant,
}

/// What is known of one open tenant.
#[derive(Default)]
struct Known {
    /// Weak, because the rows of a deleted tenant stay for as long as anything has it open.
    slot: Weak<Slot>,
    /// The compact revision that was last queued.
    compact_revision: i64,
    key_counts: KeyCountKeeper,
    garbage_bytes: u64,
}

/// Maintains the data of all stores.
pub struct StoreUpkeep {
    key_counts: KeyCountKeeper,
    indexer: Indexer,
    merger: Merger,
    /// When tenant zero's garbage is next looked at.
    next_look: Instant,
    /// Whether tenant zero has had the last merge. Then the tenants come first.
    has_zero_merged: bool,
    tenants: TenantUpkeep,
}

impl StoreUpkeep {
    /// `zero` is the state of tenant zero, whose backend has the rows of all tenants.
    pub fn new(zero: Arc<Published>, registry: Arc<Registry>) -> Self {
        Self {
            key_counts: KeyCountKeeper::default(),
            indexer: Indexer::new(zero.keyspace.caches()),
            merger: Merger::default(),
            next_look: Instant::now(),
            has_zero_merged: false,
            tenants: TenantUpkeep::new(zero, registry),
        }
    }

    /// Does what is due. Call this about twenty times a second while the member is busy.
    pub fn step(&mut self) -> Result<()> {
        let zero = self.tenants.zero.clone();
        self.key_counts.step(&zero)?;
        self.tenants.step()?;
        if self.indexer.step(INDEXED_PER_STEP) {
            zero.activity.note();
        }
        if let Some(has_succeeded) = self.merger.take_ended().filter(|_| !self.has_zero_merged) {
            self.tenants.note_merged(has_succeeded)?;
        }
        if !self.merger.is_free() {
            // An idle member would take its next step much later.
            zero.activity.note();
            return Ok(());
        }
        for is_zero in [!self.has_zero_merged, self.has_zero_merged] {
            let is_urgent = zero.disk_space() != DiskSpace::Ok || (!is_zero && !self.tenants.purged.is_empty());
            let merge = if is_zero { self.merge_of_zero(&zero, is_urgent)? } else { self.tenants.next_merge()? };
            if let Some(merge) = merge {
                self.merger.start(&zero, merge, is_urgent);
                self.has_zero_merged = is_zero;
                break;
            }
        }
        Ok(())
    }

    /// Tenant zero has files of its own, among which its keyspace chooses.
    fn merge_of_zero(&mut self, zero: &Published, is_urgent: bool) -> Result<Option<Merge>> {
        if Instant::now() < self.next_look {
            return Ok(None);
        }
        self.next_look = Instant::now() + daymark_core::limits::UPKEEP_INTERVAL;
        zero.keyspace.merges().next(zero.size.held_bytes(), zero.free_bytes(), is_urgent)
    }
}

/// What the tenants need beyond tenant zero, because they share their files and their flushes.
struct TenantUpkeep {
    zero: Arc<Published>,
    registry: Arc<Registry>,
    known: BTreeMap<u64, Known>,
    unopened: VecDeque<Weak<Slot>>,
    compacted: VecDeque<Waiting<u64>>,
    deleted: Vec<Waiting<Range<u64>>>,
    /// Purged ranges that are worth a merge, and the bytes of those that are not.
    purged: Vec<Range<u64>>,
    purged_bytes: u64,
    /// Whether the garbage of an earlier run is yet to be estimated.
    has_old_garbage: bool,
    /// The history floors at the start of the running merge.
    merging: Vec<(Weak<Slot>, i64)>,
    next_weighing: Instant,
}

impl TenantUpkeep {
    fn new(zero: Arc<Published>, registry: Arc<Registry>) -> Self {
        let (known, unopened, compacted, deleted, purged) = Default::default();
        let (purged_bytes, has_old_garbage, merging, next_weighing) = (0, true, Vec::new(), Instant::now());
        Self {
            zero,
            registry,
            known,
            unopened,
            compacted,
            deleted,
            purged,
            purged_bytes,
            has_old_garbage,
            merging,
            next_weighing,
        }
    }

    fn step(&mut self) -> Result<()> {
        if !self.registry.is_used() {
            return Ok(());
        }
        let news = self.registry.take_news();
        if news.is_new_state {
            *self = Self::new(self.zero.clone(), self.registry.clone());
        }
        // Tenant zero publishes its entry before the tenants publish theirs, so this includes all of the news.
        let (index, since) = (self.zero.keyspace.applied().map_or(0, |id| id.index), Instant::now());
        for ids in news.deleted {
            let gone: Vec<u64> = self.known.range(ids.clone()).map(|(id, _)| *id).collect();
            gone.iter().for_each(|id| drop(self.known.remove(id)));
            self.deleted.push(Waiting { what: ids, index, since });
        }
        self.unopened.extend(news.unopened.iter().map(Arc::downgrade));
        drop(news.unopened);
        while since.elapsed() < OPENING_TIME_MAX
            && let Some(slot) = self.unopened.pop_front()
        {
            match slot.upgrade().map(|slot| slot.open().map(|_| slot)) {
                Some(Ok(slot)) => self.registry.note_changed(&slot),
                None | Some(Err(StorageError::Stopped)) => {}
                Some(Err(error)) => return Err(error),
            }
        }
        for slot in news.changed {
            self.visit(&slot, index, since)?;
        }
        self.drop_durable()?;
        if !(self.unopened.is_empty() && self.deleted.is_empty() && self.purged.is_empty()) {
            self.zero.activity.note();
        }
        Ok(())
    }

    /// Maintains a tenant that was opened or has changed, by the entry `index` at the latest.
    fn visit(&mut self, slot: &Arc<Slot>, index: u64, since: Instant) -> Result<()> {
        let Some(published) = slot.opened().filter(|_| !slot.tenancy.is_closed()) else { return Ok(()) };
        let (keyspace, id) = (&published.keyspace, slot.tenancy.id);
        let known = self.known.entry(id).or_insert_with(|| Known { slot: Arc::downgrade(slot), ..Known::default() });
        if known.key_counts.step(published)? {
            self.registry.note_changed(slot);
        }
        Care::of(keyspace).forget_recent_keys();
        let compact_revision = keyspace.compact_revision();
        if compact_revision > known.compact_revision {
            known.compact_revision = compact_revision;
            // The compaction was published before now, but maybe after `index` was read.
            let index = self.zero.keyspace.applied().map_or(index, |id| id.index);
            self.compacted.push_back(Waiting { what: id, index, since });
        }
        Ok(())
    }

    /// Lets merges drop what is durably compacted or deleted. Flushes if something has waited for long.
    fn drop_durable(&mut self) -> Result<()> {
        if self.compacted.is_empty() && self.deleted.is_empty() {
            return Ok(());
        }
        let (keyspace, backend) = (&self.zero.keyspace, self.zero.keyspace.backend());
        let durable = keyspace.durable_applied()?.map_or(0, |id| id.index);
        while let Some(Waiting { what: id, .. }) = self.compacted.pop_front_if(|waiting| waiting.index <= durable) {
            let Some(known) = self.known.get_mut(&id) else { continue };
            if let Some(published) = known.slot.upgrade().and_then(|slot| slot.opened().cloned()) {
                known.garbage_bytes += Care::of(&published.keyspace).drop_durable_history()?;
                // A pin holds history back.
                if published.keyspace.has_history_to_drop() {
                    self.compacted.push_back(Waiting { what: id, index: durable + 1, since: Instant::now() });
                }
            }
        }
        let is_purged = |waiting: &mut Waiting<Range<u64>>| {
            waiting.index <= durable && backend.scopes().purge(waiting.what.clone())
        };
        for Waiting { what: ids, .. } in self.deleted.extract_if(.., is_purged) {
            backend.drop_files_of(ids.clone())?;
            let [start, end] = [ids.start, ids.end].map(|id| backend.bytes_below(Family::Tenants, &id.to_be_bytes()));
            match end.saturating_sub(start) {
                RANGE_GARBAGE_BYTES_MIN.. => self.purged.push(ids),
                bytes => self.purged_bytes += bytes,
            }
        }
        let applied = keyspace.applied().map_or(0, |id| id.index);
        let is_late = |index: u64, since: Instant, wait| durable < index && index <= applied && since.elapsed() >= wait;
        let is_due = self.compacted.front().is_some_and(|it| is_late(it.index, it.since, COMPACTION_WAIT))
            || self.deleted.iter().any(|it| is_late(it.index, it.since, DELETION_WAIT));
        if is_due && self.zero.free_bytes() >= keyspace.size()?.flush_bytes_min() {
            self.zero.size.sample(keyspace);
            match keyspace.flush() {
                Ok(()) | Err(StorageError::Full { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Records the end of the merge that [`TenantUpkeep::next_merge`] has returned.
    fn note_merged(&mut self, has_succeeded: bool) -> Result<()> {
        self.has_old_garbage |= !has_succeeded;
        for (slot, floor) in self.merging.drain(..).filter(|_| has_succeeded) {
            if let Some(published) = slot.upgrade().as_ref().and_then(|slot| slot.opened()) {
                Care::of(&published.keyspace).note_merged(floor)?;
            }
        }
        Ok(())
    }

    /// A merge that is worth its cost, and for which the disk has space. The caller must run it.
    fn next_merge(&mut self) -> Result<Option<Merge>> {
        if !self.registry.is_used() || Instant::now() < self.next_weighing {
            return Ok(None);
        }
        self.next_weighing = Instant::now() + WEIGH_INTERVAL;
        let Some((ids, kept_bytes)) = self.choose()? else { return Ok(None) };
        let size = self.zero.keyspace.size()?;
        // The files at the ends of the range are rewritten, too.
        let space_bytes = (kept_bytes + size.merge_bytes / 6).min(size.merge_bytes);
        if self.zero.free_bytes() < space_bytes + size.flush_bytes_min() {
            return Ok(None);
        }
        // The next one may follow at once.
        self.next_weighing = Instant::now();
        self.purged.retain(|purged| !ids.contains(&purged.start));
        if ids.start == 0 {
            self.purged_bytes = 0;
        }
        for known in self.known.range_mut(ids.clone()).map(|(_, known)| known) {
            let published = known.slot.upgrade().and_then(|slot| slot.opened().cloned());
            self.merging.extend(
                published.map(|it| (known.slot.clone(), it.keyspace.history_floor())).filter(|(_, floor)| *floor > 0),
            );
            known.garbage_bytes = 0;
        }
        Ok(Some(Merge::of_tenants(ids, space_bytes)))
    }

    /// The ids to merge next, and about how many bytes they keep.
    fn choose(&mut self) -> Result<Option<(Range<u64>, u64)>> {
        if let Some(ids) = self.purged.last() {
            return Ok(Some((ids.clone(), 0)));
        }
        let is_urgent = self.zero.disk_space() != DiskSpace::Ok;
        let (mut all_garbage, mut all_kept, mut chosen) = (self.purged_bytes, 0, None);
        for (id, known) in &self.known {
            let Some(slot) = known.slot.upgrade() else { continue };
            let kept_bytes = slot.opened().map_or(0, |published| published.size.data_bytes());
            (all_garbage, all_kept) = (all_garbage + known.garbage_bytes, all_kept + kept_bytes);
            // A request stays in force until there is enough garbage, which may not be durable yet.
            let wants_merge = &slot.tenancy.wants_merge;
            let is_asked = is_urgent || wants_merge.load(Ordering::Relaxed);
            let (bytes_min, part) = if is_asked { (RANGE_GARBAGE_BYTES_MIN, 10) } else { (RANGE_GARBAGE_BYTES, 2) };
            if chosen.is_none() && known.garbage_bytes >= bytes_min.max(kept_bytes / part) {
                wants_merge.store(false, Ordering::Relaxed);
                chosen = Some((*id..id + 1, kept_bytes));
            }
        }
        if self.has_old_garbage && self.unopened.is_empty() && self.compacted.is_empty() {
            self.has_old_garbage = false;
            let files = self.zero.keyspace.backend().files()?;
            let file_bytes: u64 =
                files.iter().filter(|file| file.family == Family::Tenants).map(|file| file.bytes).sum();
            // Without compression, rows take up to half as much again as they count.
            self.purged_bytes += file_bytes.saturating_sub(all_kept + all_kept / 2 + all_garbage);
        }
        let bytes_min = if is_urgent { RANGE_GARBAGE_BYTES_MIN } else { RANGE_GARBAGE_BYTES / 2 };
        Ok(chosen.or_else(|| (all_garbage >= bytes_min.max(all_kept / 3)).then_some((0..u64::MAX, all_kept))))
    }
}
