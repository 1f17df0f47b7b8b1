//! The maintenance of the tenants' data, on a thread that may wait for the disk: opening tenants after a start, their key
//! counts, their compacted history, and the rows of deleted ones. It visits only tenants that have changed.
//!
//! Rows may be dropped only once the compaction or the deletion is durable. A flush for each would mean several a second
//! with a thousand API servers, so they wait together for the next flush. Space then returns by merges: of one tenant's
//! range if it has much garbage, or of all tenants once a quarter of their rows is garbage.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use daymark_state::apply::registry::{Registry, Slot};
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::backend::Family;
use daymark_storage::mvcc::Merge;
use daymark_storage::mvcc::tenants::Care;
use daymark_storage::{Result, StorageError};

/// One step opens tenants for at most this long.
const OPENING_TIME_MAX: Duration = Duration::from_millis(25);
/// The keys that one step reads for the key counts of one tenant.
const COUNT_READS: usize = 2048;
/// The key counts of a tenant are stored after it has written so much. Opening it reads up to twice as much.
const STORE_AFTER_BYTES: u64 = 4 << 20;
/// How long compacted history, and a deleted tenant, wait for a flush before they cause one.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);
const DELETION_WAIT: Duration = Duration::from_secs(2);
/// How often garbage is weighed.
const WEIGH_INTERVAL: Duration = Duration::from_secs(1);
/// A range gets a merge of its own for this much garbage, which also rewrites the files at both of its ends. The smaller
/// bound is for deleted tenants, for `Defragment`, and for a disk that is nearly full.
const RANGE_GARBAGE_BYTES: u64 = 64 << 20;
const RANGE_GARBAGE_BYTES_MIN: u64 = 8 << 20;
/// Merges of compacted history take at most a quarter of the time.
const PAUSE_FACTOR: u32 = 3;
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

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
    /// Its written bytes when its key counts were last stored.
    stored_at: u64,
    garbage_bytes: u64,
}

/// A running merge: the history floors at its start, and its thread, which returns the pause after it.
type Merging = (Vec<(Weak<Slot>, i64)>, JoinHandle<Option<Duration>>);

/// Maintains the data of all tenants.
pub struct TenantUpkeep {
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
    merging: Option<Merging>,
    next_weighing: Instant,
}

impl TenantUpkeep {
    /// `zero` is the state of tenant zero, whose backend has the rows of all tenants.
    pub fn new(zero: Arc<Published>, registry: Arc<Registry>) -> Self {
        let (known, unopened, compacted, deleted, purged) = Default::default();
        let (purged_bytes, has_old_garbage, merging, next_weighing) = (0, true, None, Instant::now());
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

    /// Does what is due. Call this about twenty times a second while the member is busy.
    pub fn step(&mut self) -> Result<()> {
        if !self.registry.is_used() {
            return Ok(());
        }
        let news = self.registry.take_news();
        if news.is_new_state {
            let merging = self.merging.take();
            *self = Self { merging, ..Self::new(self.zero.clone(), self.registry.clone()) };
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
        self.merge()?;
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
        let was_counted = keyspace.key_count().is_some();
        if keyspace.maintain_key_counts(COUNT_READS)? {
            self.registry.note_changed(slot);
            self.zero.activity.note();
        }
        Care::of(keyspace).forget_recent_keys();
        let (compact_revision, written) = (keyspace.compact_revision(), keyspace.written_bytes());
        let has_compacted = compact_revision > known.compact_revision;
        if has_compacted {
            known.compact_revision = compact_revision;
            // The compaction was published before now, but maybe after `index` was read.
            let index = self.zero.keyspace.applied().map_or(index, |id| id.index);
            self.compacted.push_back(Waiting { what: id, index, since });
        }
        // Without the history since they were stored, the counts would have to be made anew.
        if (has_compacted && written > 0) || !was_counted || written - known.stored_at > STORE_AFTER_BYTES {
            keyspace.store_key_counts()?;
            known.stored_at = written;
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

    /// Ends the running merge, or starts one that is worth its cost.
    fn merge(&mut self) -> Result<()> {
        if let Some((floors, thread)) = self.merging.take_if(|(_, thread)| thread.is_finished()) {
            let pause = thread.join().ok().flatten();
            self.next_weighing = Instant::now() + pause.unwrap_or(FAILURE_PAUSE);
            self.has_old_garbage |= pause.is_none();
            for (slot, floor) in floors.iter().filter_map(|(slot, floor)| Some((slot.upgrade()?, *floor))) {
                if let Some(published) = slot.opened().filter(|_| pause.is_some()) {
                    Care::of(&published.keyspace).note_merged(floor)?;
                }
            }
        }
        if self.merging.is_some() || Instant::now() < self.next_weighing {
            return Ok(());
        }
        self.next_weighing = Instant::now() + WEIGH_INTERVAL;
        let is_urgent = self.zero.disk_space() != DiskSpace::Ok || !self.purged.is_empty();
        let Some((ids, kept_bytes)) = self.choose()? else { return Ok(()) };
        let size = self.zero.keyspace.size()?;
        // The files at the ends of the range are rewritten, too.
        let space_bytes = (kept_bytes + size.merge_bytes / 6).min(size.merge_bytes);
        if self.zero.free_bytes() < space_bytes + size.flush_bytes_min() {
            return Ok(());
        }
        self.purged.retain(|purged| !ids.contains(&purged.start));
        if ids.start == 0 {
            self.purged_bytes = 0;
        }
        let mut floors = Vec::new();
        for known in self.known.range_mut(ids.clone()).map(|(_, known)| known) {
            let published = known.slot.upgrade().and_then(|slot| slot.opened().cloned());
            floors.extend(
                published.map(|it| (known.slot.clone(), it.keyspace.history_floor())).filter(|(_, floor)| *floor > 0),
            );
            known.garbage_bytes = 0;
        }
        let (merges, merge) = (self.zero.keyspace.merges(), Merge::of_tenants(ids.clone(), space_bytes));
        let work = move || {
            let begun = Instant::now();
            merges
                .run(&merge)
                .inspect_err(|error| tracing::warn!(%error, "garbage of tenants stays in the files, to be tried again"))
                .ok()?;
            tracing::debug!(?ids, took = ?begun.elapsed(), "merged files with garbage of tenants");
            Some(if is_urgent { Duration::ZERO } else { PAUSE_FACTOR * begun.elapsed() })
        };
        match thread::Builder::new().name("merge".into()).spawn(work) {
            Ok(thread) => self.merging = Some((floors, thread)),
            Err(error) => tracing::warn!(%error, "the thread \"merge\" could not be started"),
        }
        Ok(())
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
