//! Admission control for writes that delete or replace many keys. The KV and lease services get a [`Reservation`] from
//! [`Deletes`] before they propose such a write. If the reservation fails, they refuse the write.
//!
//! This file calls every such write a delete, and calls a proposed request a command. A delete needs disk space,
//! because the history keeps a copy of the old values, unless they are large. It also needs memory, because a command becomes one write batch of the
//! database. Both must be checked before the proposal, because every member has to apply a committed command. If the
//! command crashed a member, the member would find the same command in its log after each restart.
//!
//! Bookmarks add to the cost. A bookmark is a named position of a watch on a key range. The cluster stores the bookmark
//! so that a client can resume the watch even after a compaction (see `docs/guides/bookmarks.md`). For this, the events in the
//! range are copied to a journal, which compaction does not remove. So for each key, the write batch gets one more row
//! per journal whose range contains the key. A reservation includes these rows.
//!
//! A reservation is either estimated, from a cheap upper bound, or measured, by reading the keys. An estimate never
//! causes a refusal: if the estimate exceeds the available disk space or memory, the keys are measured.
//!
//! The values of typical Kubernetes objects cost this member nothing if it stores them separately. But another member
//! may hold them inline, or run 0.4.0, which reads them in apply. So they count, unless every member confirms that the
//! delete fits.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use daymark_api::etcdserverpb::TxnRequest;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::LeaseExpire;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::memory::{self, Announcement, Pressure, Use};
use daymark_core::messages::all_ops;
use daymark_core::request::Request;
use daymark_raft::Handle;
use daymark_state::apply::state::{bookmarks, lease};
use daymark_state::published::Published;
use daymark_state::published::journals::{JournalRanges, Overlap};
use daymark_state::query;
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::layout::LARGE_VALUE_BYTES_MIN;
use daymark_storage::mvcc::{KeyRange, Keyspace, ReadError, ReadTxn};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::COMMAND_BATCH_COUNT_MAX;
use super::Proposer;
use crate::config::requests::Settings;
use crate::peers::{Deleted, PeerRequest, ask_member};
use crate::pool::Payer;
use crate::pool::Pool;
use crate::pool::long_work::LongWork;
use crate::pool::{CancelCheck, CancelOnDrop};

/// The memory that a delete needs for each key until the delete is written, in addition to twice the size of the key
/// and its value.
pub const DELETED_KEY_MEMORY_BYTES: u64 = 800;
/// The disk space that a deleted key takes in history and in the current state, in addition to the size of the key and
/// its value.
pub const DELETED_KEY_DISK_BYTES: u64 = 128;
/// If a delete removes at least this many bytes, the member reads the keys before it proposes the delete. Then apply
/// finds the keys in memory, and other writes do not wait for the disk.
pub const DELETE_READ_FIRST_BYTES: u64 = 16 << 20;
/// Before leases are revoked, their keys are counted to reserve memory and disk space for the delete. The net thread
/// counts up to this many leases and keys together, which takes at most a millisecond. If there are more, another
/// thread counts them.
pub const LEASE_KEYS_COUNTED_INLINE_MAX: usize = 256;

/// The memory of a journal's row until it is written, in addition to twice the size of the keys and the value in it.
const JOURNAL_ROW_MEMORY_BYTES: u64 = 400;

/// The size of a delete.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
struct DeleteSize {
    keys: u64,
    /// The rows that the delete adds to journals.
    journal_rows: u64,
    /// The bytes of the keys and their values, and of their copies in journals.
    bytes: u64,
}

impl DeleteSize {
    fn cost(self, per_key: u64, per_row: u64) -> u64 {
        let overhead = self.keys.saturating_mul(per_key).saturating_add(self.journal_rows.saturating_mul(per_row));
        overhead.saturating_add(self.bytes.saturating_mul(2))
    }

    fn memory_bytes(self) -> usize {
        self.cost(DELETED_KEY_MEMORY_BYTES, JOURNAL_ROW_MEMORY_BYTES) as usize
    }

    fn plus(self, other: Self) -> Self {
        Self {
            keys: self.keys.saturating_add(other.keys),
            journal_rows: self.journal_rows.saturating_add(other.journal_rows),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            keys: self.keys - other.keys,
            journal_rows: self.journal_rows - other.journal_rows,
            bytes: self.bytes - other.bytes,
        }
    }
}

/// The disk space and memory that deletes may take.
#[derive(Copy, Clone, Debug)]
struct Capacity {
    disk_bytes: u64,
    memory_bytes: u64,
}

impl Capacity {
    /// Whether the member's other work leaves too little memory for deletes of this size at the moment.
    fn is_taken(&self, size: DeleteSize) -> bool {
        let bytes = size.memory_bytes();
        bytes > memory::guaranteed(self.memory_bytes as usize) && memory::draw(bytes) == Pressure::Critical
    }

    /// Fails if a delete of this size does not fit.
    fn check(&self, size: DeleteSize) -> Result<(), Error> {
        // The data takes disk space twice: once for the flush, and once for the merge that follows, which removes the
        // old files last.
        if size.cost(2 * DELETED_KEY_DISK_BYTES, 2 * DELETED_KEY_DISK_BYTES) > self.disk_bytes {
            return Err(Error::NoSpace);
        }
        match size.memory_bytes() as u64 > self.memory_bytes {
            true => Err(Error::DeleteTooLarge(self.memory_bytes)),
            false => Ok(()),
        }
    }
}

/// The total of all current [`Reservation`]s on this member. All threads that serve clients share it.
#[derive(Default)]
pub struct Reserved {
    totals: Mutex<Totals>,
    /// Notified when a reservation ends.
    released: Notify,
}

#[derive(Default)]
struct Totals {
    measured: DeleteSize,
    /// An upper bound. It never causes a refusal: if it leaves no capacity, the next delete is measured and may have to
    /// wait.
    estimated: DeleteSize,
}

impl Totals {
    /// Whether the measured reservations fit even if the estimated ones are fully used.
    fn fit(&self, capacity: Capacity) -> bool {
        self.estimated == DeleteSize::default() || capacity.check(self.measured.plus(self.estimated)).is_ok()
    }
}

/// Disk space and memory that are set aside for one delete. Dropping the reservation frees both, so the caller must
/// keep the reservation until the command is applied or has failed.
pub struct Reservation {
    reserved: Arc<Reserved>,
    size: DeleteSize,
    is_estimate: bool,
    _announcement: Option<Announcement>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut totals = self.reserved.totals.lock();
        let total = if self.is_estimate { &mut totals.estimated } else { &mut totals.measured };
        *total = total.minus(self.size);
        drop(totals);
        self.reserved.released.notify_waiters();
    }
}

/// Which values count towards the size of a delete.
#[derive(Clone, Copy)]
enum Counted {
    /// Those that this member stores inline.
    Inline,
    /// Also those that another member may hold in memory when it applies the delete.
    OnAnyMember,
    /// All of them, because apply reads them.
    All,
}

/// The next step in revoking a list of expired leases, as planned by [`Deletes::measure_expired`]. The step covers the
/// first leases of the list; the other leases are left for later steps.
pub struct ExpiryStep {
    /// The command to propose. Leases are added to it in order, until they have [`limits::LEASE_KEYS_PER_COMMAND`] keys
    /// together or the next one does not fit into memory. If the first lease alone does not fit, the command deletes
    /// only a part of its keys. The command is empty if all leases of the list are in `without_space`.
    pub expire: LeaseExpire,
    /// Ids of the leases that have to wait, because the disk has no space for deleting their keys.
    pub without_space: Vec<i64>,
    size: DeleteSize,
}

/// Reserves disk space and memory for deletes. Each thread that serves clients has its own `Deletes`.
pub struct Deletes {
    /// Gives access to the keyspace, the settings and the threads for long reads.
    pub published: Arc<Published>,
    pub settings: Arc<Settings>,
    pub pool: Pool,
    pub raft: Handle,
    /// The member's memory limit for deletes. That in `settings` is lower in a tenant.
    pub member_memory_bytes: u64,
    /// Gives access to the limit on the number of keys that the commands of one log entry may write. The thread's event
    /// loop regularly sets that limit to [`Deletes::keys_per_batch`].
    pub proposer: Rc<Proposer>,
    /// The reservations of all threads.
    pub reserved: Arc<Reserved>,
    /// Runs the measurements of expired leases in the background, one at a time.
    pub expired: LongWork,
}

impl Deletes {
    /// Reserves disk space and memory for a put, a delete or a transaction. `keys` is the number of puts and single-key
    /// deletes in the request. Returns `None` if no reservation is needed: the request deletes no range, and `keys` is
    /// within [`Deletes::keys_per_batch`]. Fails if there is not enough disk space or memory.
    ///
    /// An estimate from the number of keys is usually enough. The keys are read and measured if the estimate does not
    /// fit. The keys of a large delete are always read, so that they are in the database's cache when the command is
    /// applied.
    pub async fn reserve_for(&self, request: &Request, keys: usize) -> Result<Option<Reservation>, Error> {
        let has_many = keys > self.proposer.batcher.keys_max();
        // Apply bounds a response by a constant, which is too much for a small machine.
        let is_small = self.member_memory_bytes < 2 * limits::TXN_ANSWER_BYTES_MAX as u64;
        if let Request::Txn(txn) = request
            && (keys > 1 || is_small)
            && let Some(held) = self.many_held_values(txn, is_small)
        {
            return Box::pin(self.measure_with_held(request, held, has_many)).await.map(Some);
        }
        let mut ranges = query::replaced_ranges(request, false);
        if ranges.is_empty() && !has_many {
            return Ok(None);
        }
        if is_small && query::returns_deleted_range(request) {
            let deleted = Deleted::Ranges(query::replaced_ranges(request, has_many));
            let size = Box::pin(self.size_of(deleted, Counted::All)).await?;
            return Box::pin(self.reserve_when_free(size)).await.map(Some);
        }
        let in_ranges = ranges.iter().map(|range| self.published.keyspace.keys_at_most(range)).sum::<Option<i64>>();
        let overlap = self.overlap_of(&ranges, keys);
        let reservation =
            in_ranges.and_then(|in_ranges| self.estimate(in_ranges.unsigned_abs() + keys as u64, overlap));
        let is_much = in_ranges.is_some_and(|keys| self.usual_bytes(keys) >= DELETE_READ_FIRST_BYTES);
        if reservation.is_some() && !is_much {
            return Ok(reservation);
        }
        drop(reservation);
        if has_many {
            ranges = query::replaced_ranges(request, true);
        }
        Box::pin(self.measure(Deleted::Ranges(ranges))).await.map(Some)
    }

    /// The single keys whose stored values apply holds for `txn`, if these may be too large to go without a reservation.
    /// It holds those that it writes again. Those that it returns count if `with_returned` is set.
    fn many_held_values(&self, txn: &TxnRequest, with_returned: bool) -> Option<Vec<KeyRange>> {
        let held = || {
            all_ops(txn).filter_map(|op| match op {
                Op::RequestPut(put) => (put.ignore_value || (with_returned && put.prev_kv)).then_some(&put.key),
                Op::RequestDeleteRange(delete) if with_returned && delete.range_end.is_empty() => {
                    delete.prev_kv.then_some(&delete.key)
                }
                Op::RequestRange(get) if with_returned && get.range_end.is_empty() => {
                    (!get.keys_only && !get.count_only).then_some(&get.key)
                }
                _ => None,
            })
        };
        let count = held().count();
        let is_much =
            count > 1 && count * self.published.keyspace.largest_record_bytes() as usize > Use::RaftQueue.bytes();
        is_much.then(|| held().cloned().map(KeyRange::point).collect())
    }

    /// Reserves for the values of the keys `held`, and for all else that `request` deletes or replaces.
    async fn measure_with_held(
        &self,
        request: &Request,
        held: Vec<KeyRange>,
        has_many: bool,
    ) -> Result<Reservation, Error> {
        // A tenant's lower limit applies only to what it deletes.
        let capacity = Capacity { memory_bytes: self.member_memory_bytes, ..self.capacity() };
        let mut held = self.size_within(capacity, Deleted::Ranges(held), Counted::All).await?;
        // Such a value is read before it is copied twice.
        held.bytes += held.bytes / 2;
        let counted = if query::returns_deleted_range(request) { Counted::All } else { Counted::OnAnyMember };
        let size = held.plus(self.size_of(Deleted::Ranges(query::replaced_ranges(request, has_many)), counted).await?);
        capacity.check(size)?;
        self.reserve_within(capacity.memory_bytes, size).await
    }

    /// As how many keys a request counts in its batch because it rewrites stored values. Such a request is
    /// small, but apply holds the values of a whole batch at once. So if the store has large values, fewer share a batch.
    #[inline]
    pub fn weight_of_rewritten_values(&self, request: &Request) -> usize {
        let values = rewritten_values(request);
        if values == 0 {
            return 0;
        }
        let bytes = values * self.published.keyspace.largest_record_bytes() as usize;
        (bytes * self.proposer.batcher.keys_max()).div_ceil(Use::RaftQueue.bytes() / 2)
    }

    /// The most journals that contain one key of a request. It deletes `ranges`, and writes `keys` single keys, which
    /// may be anywhere.
    fn overlap_of(&self, ranges: &[KeyRange], keys: usize) -> Overlap {
        let journals = self.published.journals.load();
        if keys > 0 {
            return journals.overlap();
        }
        ranges.iter().map(|range| journals.overlap_in(range)).fold(Overlap::default(), Overlap::max)
    }

    /// The bytes of this many keys of average size.
    fn usual_bytes(&self, keys: i64) -> u64 {
        let all = self.published.keyspace.key_count().unwrap_or(0).max(1);
        let usage = self.published.keyspace.usage();
        let each = (usage.live_bytes - usage.separate_bytes) / all;
        keys.unsigned_abs().min(all).saturating_mul(each)
    }

    /// How many keys the commands of one batch (one log entry) may write without a reservation. The number assumes that
    /// each write replaces a value of the maximum size. These values may take half of the memory limit for deletes,
    /// because other deletes may need the other half at the same time.
    pub fn keys_per_batch(&self) -> usize {
        let capacity = Capacity { disk_bytes: u64::MAX, memory_bytes: self.settings.delete_memory_bytes_max / 2 };
        // Only journals with `prev_kv` copy the replaced values. All else that journals copy is in the commands, whose
        // size is limited.
        let copies = self.published.journals.load().overlap().with_prev_kv;
        let fits = |keys: &usize| capacity.check(self.size_at_most(*keys as u64, copies, copies)).is_ok();
        let halves = std::iter::successors(Some(COMMAND_BATCH_COUNT_MAX), |keys| Some(keys / 2));
        halves.take_while(|keys| *keys > 0).find(fits).unwrap_or(1)
    }

    /// Reserves an upper bound for deleting the keys of the leases `ids`. Returns `None` if the bound does not fit, or
    /// if their keys cannot be counted quickly, in memory. The caller then has to measure the keys.
    ///
    /// `most` is the largest number of keys that the caller wants to delete in one command. If the whole store has no
    /// more keys than that, and deleting them all fits, the function reserves that amount and reads nothing.
    /// Otherwise the keys of the leases are counted, up to [`LEASE_KEYS_COUNTED_INLINE_MAX`].
    pub fn estimate_leases(&self, ids: &[i64], most: u64) -> Result<Option<Reservation>, Error> {
        let keyspace = &self.published.keyspace;
        let overlap = self.published.journals.load().overlap();
        let all = keyspace.keys_at_most(&KeyRange::all()).map(i64::unsigned_abs);
        if let Some(reservation) = all.filter(|keys| *keys <= most).and_then(|keys| self.estimate(keys, overlap)) {
            return Ok(Some(reservation));
        }
        let (mut keys, keys_max) = (0, LEASE_KEYS_COUNTED_INLINE_MAX.saturating_sub(ids.len()));
        for id in ids {
            if keys >= keys_max {
                return Ok(None);
            }
            let mut count = |_: &[u8]| {
                keys += 1;
                if keys < keys_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            if at_once(|| lease::visit_keys_of(keyspace, *id, &mut count)).transpose()?.is_none() {
                return Ok(None);
            }
        }
        Ok(if keys < keys_max { self.estimate(keys as u64, overlap) } else { None })
    }

    /// Reserves the upper bound for deleting this many keys, if it fits. `overlap` bounds the journals of each key.
    fn estimate(&self, keys: u64, overlap: Overlap) -> Option<Reservation> {
        // Each journal copies the key, which may be most of the pair. With `prev_kv` it copies the whole pair as well.
        let size = self.size_at_most(keys, overlap.journals, overlap.journals + overlap.with_prev_kv);
        let mut totals = self.reserved.totals.lock();
        let estimated = totals.estimated.plus(size);
        let capacity = self.capacity();
        let all = totals.measured.plus(estimated);
        if capacity.check(all).is_err() || capacity.is_taken(all) {
            return None;
        }
        totals.estimated = estimated;
        Some(Reservation { reserved: self.reserved.clone(), size, is_estimate: true, _announcement: None })
    }

    /// The upper bound for `keys` keys. Each key adds `rows` rows to journals, and its pair is copied `copies` times.
    ///
    /// Some values may be larger than the current limit on requests: they were written under another limit, through
    /// another member, or in the etcd cluster that the data comes from.
    fn size_at_most(&self, keys: u64, rows: u64, copies: u64) -> DeleteSize {
        let keyspace = &self.published.keyspace;
        let largest = keyspace.largest_record_bytes().max(self.settings.max_request_bytes as u64);
        let (usage, of_keys) = (keyspace.usage(), keys.saturating_mul(largest));
        // History gets no copy of a large separate value, but a journal does.
        let not_large = usage.separate_bytes.min(keys.saturating_mul(LARGE_VALUE_BYTES_MIN as u64));
        let in_history = of_keys.min(usage.live_bytes - usage.separate_bytes + not_large);
        let bytes = in_history.saturating_add(of_keys.min(usage.live_bytes).saturating_mul(copies));
        DeleteSize { keys, journal_rows: keys.saturating_mul(rows), bytes }
    }

    /// Reads the keys on another thread to get their exact size, and reserves what deleting them needs. Fails with
    /// `NoSpace` if the disk is too full, with `DeleteTooLarge` if the delete exceeds the memory limit, and with
    /// `TooManyRequests` if other deletes keep that memory for the whole request timeout.
    pub async fn measure(&self, deleted: Deleted) -> Result<Reservation, Error> {
        let size = match self.size_of(deleted.clone(), Counted::OnAnyMember).await {
            Err(Error::DeleteTooLarge(_)) => {
                let size = self.size_of(deleted.clone(), Counted::Inline).await?;
                self.ask_others(deleted).await?;
                size
            }
            size => size?,
        };
        self.reserve_when_free(size).await
    }

    async fn reserve_when_free(&self, size: DeleteSize) -> Result<Reservation, Error> {
        self.reserve_within(self.capacity().memory_bytes, size).await
    }

    /// Waits until `size` and all other reservations fit into `memory_bytes`.
    async fn reserve_within(&self, memory_bytes: u64, size: DeleteSize) -> Result<Reservation, Error> {
        let deadline = tokio::time::Instant::now() + self.settings.request_timeout();
        loop {
            // It gets the notifications from here on.
            let released = self.reserved.released.notified();
            match self.reserve(memory_bytes, size).await {
                Err(Error::TooManyRequests) if tokio::time::Instant::now() < deadline => {}
                result => return result,
            }
            // Other work releases its memory without a notification.
            let _ = tokio::time::timeout(limits::NET_TICK, released).await;
        }
    }

    /// Answers [`PeerRequest::CheckDelete`]: fails if this member lacks the memory or the disk space to apply the delete.
    pub async fn check(&self, deleted: Deleted) -> Result<(), Error> {
        let size = self.size_of(deleted, Counted::Inline).await?;
        self.reserve_when_free(size).await.map(drop)
    }

    async fn size_of(&self, deleted: Deleted, counted: Counted) -> Result<DeleteSize, Error> {
        self.size_within(self.capacity(), deleted, counted).await
    }

    async fn size_within(&self, capacity: Capacity, deleted: Deleted, counted: Counted) -> Result<DeleteSize, Error> {
        let keyspace = self.published.keyspace.clone();
        let journals = self.published.journals.load_full();
        let work = move |caller: &CancelCheck| measure(&keyspace, &journals, &deleted, counted, capacity, caller);
        self.pool.run_for_write(work).await
    }

    /// Fails unless all other members confirm that they can apply the delete.
    async fn ask_others(&self, deleted: Deleted) -> Result<(), Error> {
        let request = &PeerRequest::CheckDelete(deleted).about(self.published.tenant_id());
        let deadline = tokio::time::Instant::now() + self.settings.request_timeout() / 2;
        let members = self.published.members.load_full();
        let others = members.members.iter().filter(|member| member.id != self.published.member_id);
        let answers = others.map(|member| async move {
            ask_member(&self.raft, member.id, request, deadline).await.map_err(|_| Error::DeleteUnconfirmed(member.id))
        });
        try_join_all(answers).await.map(drop)
    }

    /// Measures the keys of the expired leases in `due`. Returns the next step in revoking them, and the reservation
    /// for that step. The reservation is `None` if other deletes are using the memory at the moment.
    ///
    /// If deleting the keys of a lease needs too much memory, the lease is revoked in several steps. An expiry cannot
    /// be refused, and deleting all of the keys at once could make every member run out of memory.
    pub async fn measure_expired(&self, due: LeaseExpire) -> Result<(ExpiryStep, Option<Reservation>), Error> {
        let keyspace = self.published.keyspace.clone();
        let mut capacity = self.capacity();
        let ceiling = capacity.memory_bytes as usize;
        capacity.memory_bytes =
            memory::spare_bytes().unwrap_or(ceiling).clamp(memory::guaranteed(ceiling), ceiling) as u64;
        let journals = self.published.journals.load_full();
        let (_waits, caller) = CancelOnDrop::begin();
        // This does not run on the pool, because all expired leases of the cluster would wait there behind long reads.
        let portion =
            self.expired.run_for_write(move || measure_expired(&keyspace, &journals, &due, capacity, &caller)).await?;
        match self.reserve(ceiling as u64, portion.size).await {
            Ok(reservation) => Ok((portion, Some(reservation))),
            Err(Error::TooManyRequests) => Ok((portion, None)),
            Err(error) => Err(error),
        }
    }

    /// Reserves a measured size, and waits until it fits beside the estimated reservations. Meanwhile, no new estimate
    /// is granted that does not fit beside this size, because it counts already.
    async fn reserve(&self, memory_bytes: u64, size: DeleteSize) -> Result<Reservation, Error> {
        let capacity = || Capacity { disk_bytes: self.published.spare_bytes(), memory_bytes };
        let reservation = {
            let mut totals = self.reserved.totals.lock();
            let measured = totals.measured.plus(size);
            capacity().check(measured).map_err(|error| match error {
                // The delete would fit if it were the only one.
                Error::DeleteTooLarge(_) => Error::TooManyRequests,
                error => error,
            })?;
            if capacity().is_taken(measured) {
                return Err(Error::TooManyRequests);
            }
            totals.measured = measured;
            let announcement = Some(Announcement::new(size.memory_bytes()));
            Reservation { reserved: self.reserved.clone(), size, is_estimate: false, _announcement: announcement }
        };
        loop {
            let mut done = pin!(self.reserved.released.notified());
            // From here on, no notification is missed.
            done.as_mut().enable();
            if self.reserved.totals.lock().fit(capacity()) {
                return Ok(reservation);
            }
            done.await;
        }
    }

    fn capacity(&self) -> Capacity {
        // The host has to repeat in a tenant whatever its original has taken.
        let memory_bytes = match self.published.tenant.is_some() && Payer::current().is_host {
            true => self.member_memory_bytes,
            false => self.settings.delete_memory_bytes_max,
        };
        Capacity { disk_bytes: self.published.spare_bytes(), memory_bytes }
    }
}

/// The size of the deleted keys. Stops reading as soon as they do not fit.
fn measure(
    keyspace: &Keyspace,
    journals: &JournalRanges,
    deleted: &Deleted,
    counted: Counted,
    capacity: Capacity,
    caller: &CancelCheck,
) -> Result<DeleteSize, Error> {
    keyspace.read_current(|now| {
        let mut scale = SizeMeter { counted, ..SizeMeter::new(journals, capacity, caller) };
        let verdict = match deleted {
            Deleted::Ranges(ranges) => scale.add_ranges(now, ranges)?,
            Deleted::Lease(id) => scale.add_lease(keyspace, now, *id)?,
        };
        Ok(verdict.map(|()| scale.size))
    })?
}

fn measure_expired(
    keyspace: &Keyspace,
    journals: &JournalRanges,
    due: &LeaseExpire,
    capacity: Capacity,
    caller: &CancelCheck,
) -> Result<ExpiryStep, Error> {
    keyspace.read_current(|now| {
        let mut scale = SizeMeter::new(journals, capacity, caller);
        let mut expire = LeaseExpire { term: due.term, ..LeaseExpire::default() };
        let mut without_space = Vec::new();
        for (id, grant) in due.ids.iter().zip(&due.grants) {
            let before = scale.size;
            match scale.add_lease(keyspace, now, *id)? {
                Ok(()) => {}
                Err(Error::NoSpace) => {
                    scale.size = before;
                    without_space.push(*id);
                    continue;
                }
                Err(Error::DeleteTooLarge(_)) if expire.ids.is_empty() => expire.keys_max = scale.size.keys.max(1),
                Err(Error::DeleteTooLarge(_)) => {
                    scale.size = before;
                    break;
                }
                Err(error) => return Ok(Err(error)),
            }
            expire.ids.push(*id);
            expire.grants.push(*grant);
            if expire.keys_max > 0 || scale.size.keys >= limits::LEASE_KEYS_PER_COMMAND {
                break;
            }
        }
        Ok(Ok(ExpiryStep { expire, without_space, size: scale.size }))
    })?
}

/// Adds up the sizes of keys as long as they fit.
struct SizeMeter<'a> {
    journals: &'a JournalRanges,
    capacity: Capacity,
    caller: &'a CancelCheck,
    size: DeleteSize,
    /// The bytes that the current revision copies into each journal, by the journal's id.
    copied_bytes: BTreeMap<i64, u64>,
    counted: Counted,
}

impl<'a> SizeMeter<'a> {
    fn new(journals: &'a JournalRanges, capacity: Capacity, caller: &'a CancelCheck) -> Self {
        Self {
            journals,
            capacity,
            caller,
            size: DeleteSize::default(),
            copied_bytes: BTreeMap::new(),
            counted: Counted::OnAnyMember,
        }
    }

    /// `inline_len` is 0 for a large value that is stored separately, and otherwise equals `value_len`.
    fn add(&mut self, key: &[u8], inline_len: usize, value_len: usize) -> Result<(), Error> {
        let pair_bytes = (key.len() + value_len) as u64;
        let mut size = self.size.plus(DeleteSize { keys: 1, journal_rows: 0, bytes: (key.len() + inline_len) as u64 });
        for journal in self.journals.of_key(key) {
            let copied_bytes = self.copied_bytes.entry(journal.id).or_default();
            // Above this limit, the bookmarks of the journal become lost, and it gets no more rows.
            if *copied_bytes <= bookmarks::REVISION_BYTES_MAX.unsigned_abs() {
                let bytes = key.len() as u64 + if journal.prev_kv { pair_bytes } else { 0 };
                *copied_bytes += bytes;
                size = size.plus(DeleteSize { keys: 0, journal_rows: 1, bytes });
            }
        }
        self.capacity.check(size)?;
        self.size = size;
        self.caller.check()
    }

    fn add_ranges(&mut self, now: &ReadTxn, ranges: &[KeyRange]) -> Result<Result<(), Error>, ReadError> {
        let mut verdict = Ok(());
        for range in ranges {
            now.for_each_head(range, &mut |key, kv| {
                let counted_len = match self.counted {
                    Counted::All => kv.value_len,
                    Counted::OnAnyMember if kv.value_len < LARGE_VALUE_BYTES_MIN => kv.value_len,
                    Counted::OnAnyMember | Counted::Inline => kv.value.len(),
                };
                verdict = self.add(key, counted_len, kv.value_len);
                if verdict.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if verdict.is_err() {
                break;
            }
        }
        Ok(verdict)
    }

    fn add_lease(&mut self, keyspace: &Keyspace, now: &ReadTxn, id: i64) -> Result<Result<(), Error>, ReadError> {
        // The keys of each lease are deleted in a revision of their own.
        self.copied_bytes.clear();
        let mut verdict = Ok(Ok(()));
        lease::visit_keys_of(keyspace, id, &mut |key| {
            verdict = self.add_ranges(now, &[KeyRange::point(key.to_vec())]);
            if matches!(verdict, Ok(Ok(()))) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        verdict
    }
}

/// The number of operations in `request` that write a stored value again.
#[inline]
fn rewritten_values(request: &Request) -> usize {
    match request {
        Request::Put(put) => usize::from(put.ignore_value),
        Request::Txn(txn) => all_ops(txn).filter(|op| matches!(op, Op::RequestPut(put) if put.ignore_value)).count(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use daymark_state::published::journals::JournalRef;

    #[test]
    fn a_journal_counts_only_up_to_its_limit_for_a_revision() {
        let journals = JournalRanges::new(&[(&KeyRange::all(), JournalRef { id: 1, prev_kv: true })]);
        let (_waits, caller) = CancelOnDrop::begin();
        let mut meter = SizeMeter::new(&journals, Capacity { disk_bytes: u64::MAX, memory_bytes: u64::MAX }, &caller);
        // With the key twice, each row has 1 MiB.
        let value_len = (1 << 20) - 2;
        (0..200).for_each(|_| meter.add(b"k", value_len, value_len).expect("it fits"));
        assert_eq!(meter.size, DeleteSize { keys: 200, journal_rows: 65, bytes: ((200 + 65) << 20) - 200 });
    }
}
