//! Admission control for writes that delete or replace stored keys. The KV and lease services ask [`Deletes`] before
//! they propose a write.
//!
//! A log entry becomes one write batch of the database, so a few bytes of commands can need much memory and disk space.
//! Every member has to apply a committed entry. If that crashed a member, it would find the same entry after each
//! restart. Two rules bound an entry:
//!
//! - Writes of single keys have a *weight*, which stands for their memory. The batcher bounds the weight of an entry.
//!   Most need no read for this, because large values are stored separately, and replacing one does not copy it.
//! - Deletes of ranges, ends of leases, and transactions that outweigh a whole entry are measured, and need a
//!   [`Reservation`]. The measurement also brings their keys into the cache, so that apply does not wait for the disk.
//!
//! The member that proposes a write assumes that the others have as much memory and disk space.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::LeaseExpire;
use daymark_core::error::Error;
use daymark_core::limits;
use daymark_core::memory::{self, Need, WaitingCall};
use daymark_core::messages::all_ops;
use daymark_core::request::{Context, Request};
use daymark_state::published::Published;
use daymark_storage::backend::at_once;
use daymark_storage::mvcc::layout::LARGE_VALUE_BYTES_MIN;
use daymark_storage::mvcc::{KeyRange, RangeEnd};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::COMMAND_BATCH_COUNT_MAX;
use super::batcher::Batcher;
use super::size::{Size, SizeMeter};
use crate::config::requests::Settings;
use crate::pool::long_work::LongWork;
use crate::pool::{CancelOnDrop, Pool};

/// The total of all current [`Reservation`]s. All threads that serve clients share it.
#[derive(Default)]
pub struct Reserved {
    total: Mutex<Size>,
    released: Notify,
}

/// Disk space and memory that are set aside for one command. Keep it until the command is applied or has failed.
pub struct Reservation {
    reserved: Arc<Reserved>,
    size: Size,
}

impl Reservation {
    /// The memory of a response that lists the deleted keys.
    pub fn listed_bytes(&self) -> usize {
        self.size.listed as usize
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut total = self.reserved.total.lock();
        *total = total.minus(self.size);
        drop(total);
        self.reserved.released.notify_waiters();
    }
}

/// The next step in revoking a list of expired leases. It covers the first leases of the list.
pub struct ExpiryStep {
    /// The command to propose. Leases are added to it in order, until they have [`limits::LEASE_KEYS_PER_COMMAND`] keys
    /// together or the next one does not fit into memory. If the first lease alone does not fit, the command deletes
    /// only a part of its keys. The command is empty if all leases of the list are in `without_space`.
    pub expire: LeaseExpire,
    /// Ids of the leases that have to wait, because the disk has no space for deleting their keys.
    pub without_space: Vec<i64>,
}

/// Weighs writes, and reserves for deletes. Each thread that serves clients has one for each store.
pub struct Deletes {
    pub published: Arc<Published>,
    pub settings: Arc<Settings>,
    pub pool: Pool,
    /// The member's memory limit for deletes. That in `settings` is lower in a tenant.
    pub member_memory_bytes: u64,
    pub batcher: Rc<Batcher>,
    pub reserved: Arc<Reserved>,
    /// Runs the measurements of expired leases in the background, one at a time.
    pub expired: LongWork,
    /// A value of [`Batcher::ticks`], and the weight of any key at that time, unless it depends on the key.
    pub key_weight: Cell<(u64, Option<usize>)>,
}

impl Deletes {
    /// The weight of a put, a delete or a transaction that cannot need much memory. Others need [`Deletes::admit`].
    #[inline]
    pub fn usual_weight(&self, request: &Request) -> Option<usize> {
        if self.key_weight.get().0 != self.batcher.ticks() {
            self.renew_key_weight();
        }
        let (key_weight, mut weight, mut is_usual) = (self.key_weight.get().1?, 0, true);
        visit_writes(request, |_, range_end, is_rewritten| {
            weight += key_weight;
            is_usual &= range_end.is_empty() && !is_rewritten;
        });
        (is_usual && weight <= self.batcher.weight_max()).then_some(weight)
    }

    #[cold]
    fn renew_key_weight(&self) {
        let usual_max = self.key_weight_min().max(Size::of_key(LARGE_VALUE_BYTES_MIN as u64).memory as usize);
        let weight = Some(self.key_weight_max(false)).filter(|weight| *weight <= usual_max);
        self.key_weight.set((self.batcher.ticks(), weight));
    }

    /// This bounds the number of keys in an entry, and so the time that it takes.
    fn key_weight_min(&self) -> usize {
        self.batcher.weight_max() / COMMAND_BATCH_COUNT_MAX
    }

    /// The weight of replacing the largest value that the store may have.
    fn key_weight_max(&self, is_rewritten: bool) -> usize {
        self.weight_of_value(self.published.keyspace.largest_record_bytes(), is_rewritten)
    }

    fn weight_of_value(&self, largest: u64, is_rewritten: bool) -> usize {
        let (keyspace, overlap) = (&self.published.keyspace, self.published.journals.load().overlap());
        let inline_max = if keyspace.usage().large_inline_values > 0 { u64::MAX } else { LARGE_VALUE_BYTES_MIN as u64 };
        let row = Size::of_journal_row(largest).memory;
        let rewritten = if is_rewritten { Size::of_rewritten(largest).memory + overlap.journals * row } else { 0 };
        let bytes = Size::of_key(largest.min(inline_max)).memory + overlap.with_prev_kv * row + rewritten;
        self.key_weight_min().max(bytes as usize)
    }

    /// Returns the weight of a write, and its reservation if it needs one. Fails as [`Self::reserve_lease`] does.
    /// Submit the write without waiting for anything else.
    pub async fn admit(&self, context: &Context, request: &Request) -> Result<(usize, Option<Reservation>), Error> {
        let (mut replaced, mut rewritten) = (Vec::new(), Vec::new());
        visit_writes(request, |key, range_end, is_rewritten| {
            if is_rewritten { &mut rewritten } else { &mut replaced }.push(KeyRange::from_wire(key, range_end));
        });
        let ranges = replaced.iter().filter(|range| range.end != RangeEnd::Point).count();
        let keys = replaced.len() - ranges + rewritten.len();
        let (worst, weight_max) = (keys * self.key_weight_max(!rewritten.is_empty()), self.batcher.weight_max());
        // A value may grow before this write is applied. Many rewrites of its key would multiply the error.
        let of_repeated = || {
            let repeated = rewritten.iter().filter(|key| self.batcher.note_rewrite(&key.start)).count();
            repeated * self.key_weight_max(true).max(self.weight_of_value(self.settings.max_request_bytes as u64, true))
        };
        // While the batch is nearly empty, the worst case delays nobody, and saves the reads.
        if ranges == 0 && self.batcher.open_weight() + worst <= weight_max / 4 {
            return Ok((worst.max(of_repeated()), None));
        }
        let capacity = match (ranges, keys) {
            // The client could not write this in smaller parts.
            (0, 1) => Size::UNLIMITED,
            (0, ..=COMMAND_BATCH_COUNT_MAX) => Size { memory: self.capacity(context).memory, ..Size::UNLIMITED },
            _ => self.capacity(context),
        };
        let again = rewritten.clone();
        let count = move |meter: &mut SizeMeter<'_>| {
            meter.add_ranges(&replaced, false)?;
            meter.add_ranges(&again, true)
        };
        let size = self.measure(context, capacity, ranges + keys == 1, count).await?;
        // Unlike a worst case, this memory is really used, so it may fill only half of what an entry is allowed.
        let weight = (keys * self.key_weight_min()).max(if ranges == 0 { 2 * size.memory as usize } else { 0 });
        let reservation = match ranges > 0 || (keys > 1 && weight > weight_max) {
            true => Some(self.reserve(size, capacity).await?),
            false => None,
        };
        Ok((weight.max(of_repeated()), reservation))
    }

    /// Reserves what deleting the keys of the lease `id` needs. Fails with `NoSpace` if the disk is too full, with
    /// `DeleteTooLarge` if the delete exceeds the memory limit, and with `TooManyRequests` if other work keeps that
    /// memory for the whole request timeout.
    pub async fn reserve_lease(&self, context: &Context, id: i64) -> Result<Reservation, Error> {
        let count = move |meter: &mut SizeMeter<'_>| meter.add_lease(id);
        let capacity = self.capacity(context);
        self.reserve(self.measure(context, capacity, false, count).await?, capacity).await
    }

    /// Reserves for the keys of the leases `ids`, if they are few, are in the cache, and fit now.
    pub fn reserve_leases_at_once(&self, context: &Context, ids: &[i64]) -> Option<Reservation> {
        let count = |meter: &mut SizeMeter<'_>| ids.iter().try_for_each(|id| meter.add_lease(*id));
        let capacity = self.capacity(context);
        let ((), size) = at_once(|| SizeMeter::run(&self.published, capacity, None, count))?.ok()?;
        self.try_reserve(size, capacity).ok()?
    }

    /// Measures the keys of the expired leases in `due`. Returns the next step in revoking them, and the reservation
    /// for that step. The reservation is `None` if other work is using the memory at the moment.
    ///
    /// An expiry cannot be refused. So if the keys of a lease need too much memory, it is revoked in several steps.
    pub async fn measure_expired(&self, due: LeaseExpire) -> Result<(ExpiryStep, Option<Reservation>), Error> {
        let (published, capacity) = (self.published.clone(), self.capacity(&Context::default()));
        let mut free = capacity;
        while is_short(free.deleted, capacity) {
            free.deleted /= 2;
        }
        let (_waits, caller) = CancelOnDrop::begin();
        let plan = move || SizeMeter::run(&published, free, Some(&caller), |meter| plan_expiry(meter, &due));
        // This does not run on the pool, because all expired leases of the cluster would wait there behind long reads.
        let (step, size) = self.expired.run_for_write(plan).await?;
        Ok((step, self.try_reserve(size, capacity)?))
    }

    /// Runs `count` on this thread if it is short and needs no disk, and otherwise on the pool. If it `is_one_lookup`,
    /// it waits for the disk side by side with other calls.
    async fn measure(
        &self,
        context: &Context,
        capacity: Size,
        is_one_lookup: bool,
        count: impl Fn(&mut SizeMeter<'_>) -> Result<(), Error> + Clone + Send + 'static,
    ) -> Result<Size, Error> {
        let mut short = at_once(|| SizeMeter::run(&self.published, capacity, None, &count));
        if short.is_none() && is_one_lookup {
            let (published, count) = (self.published.clone(), count.clone());
            short = Some(
                self.pool.run_cold(context.payer(), move || SizeMeter::run(&published, capacity, None, count)).await,
            );
        }
        if let Some(Ok(((), size))) = short {
            return Ok(size);
        }
        let published = self.published.clone();
        Ok(self
            .pool
            .run_for_write(context.payer(), move |caller| SizeMeter::run(&published, capacity, Some(caller), count))
            .await?
            .1)
    }

    /// Waits until `size` fits beside the other reservations.
    async fn reserve(&self, size: Size, capacity: Size) -> Result<Reservation, Error> {
        let deadline = Instant::now() + self.settings.request_timeout();
        loop {
            // It gets the notifications from here on.
            let released = self.reserved.released.notified();
            if let Some(reservation) = self.try_reserve(size, capacity)? {
                return Ok(reservation);
            }
            if Instant::now() >= deadline {
                return Err(Error::TooManyRequests);
            }
            let _waiting = WaitingCall::new(Need::Delete);
            // Other work releases its memory without a notification.
            let _ = tokio::time::timeout(limits::NET_TICK, released).await;
        }
    }

    /// Returns `None` if the memory is in use, and fails if the disk is too full.
    fn try_reserve(&self, size: Size, capacity: Size) -> Result<Option<Reservation>, Error> {
        let mut total = self.reserved.total.lock();
        match total.plus(size, Size { disk: self.published.spare_bytes(), ..capacity }) {
            Ok(sum) if !is_short(sum.memory, capacity) => *total = sum,
            Ok(_) | Err(Error::DeleteTooLarge(_)) => return Ok(None),
            Err(error) => return Err(error),
        }
        Ok(Some(Reservation { reserved: self.reserved.clone(), size }))
    }

    fn capacity(&self, context: &Context) -> Size {
        // The host has to repeat in a tenant whatever its original has taken.
        let is_host = self.published.tenant.is_some() && context.caller.is_host;
        let deleted = if is_host { self.member_memory_bytes } else { self.settings.delete_memory_bytes_max };
        let memory = within_limit(self.member_memory_bytes);
        Size { disk: self.published.spare_bytes(), memory, deleted: deleted.min(memory), listed: 0 }
    }
}

/// As much of `bytes` as deletes may have under the present memory limit, which can change while the member runs.
pub(super) fn within_limit(bytes: u64) -> u64 {
    bytes.min(limits::large_work_memory(memory::limit_bytes()))
}

/// Whether the member's other work leaves less than `bytes`. Deletes always get a part of their capacity.
fn is_short(bytes: u64, capacity: Size) -> bool {
    bytes > capacity.memory.min(capacity.deleted) / 16 && memory::is_short(bytes as usize)
}

/// Calls `visit` with the `key`, `range_end` and `ignore_value` of the puts and deletes in all branches of a request.
#[inline]
fn visit_writes(request: &Request, mut visit: impl FnMut(&Bytes, &Bytes, bool)) {
    static NO_END: Bytes = Bytes::new();
    match request {
        Request::Put(put) => visit(&put.key, &NO_END, put.ignore_value),
        Request::DeleteRange(delete) => visit(&delete.key, &delete.range_end, false),
        Request::Txn(txn) => all_ops(txn).for_each(|op| match op {
            Op::RequestPut(put) => visit(&put.key, &NO_END, put.ignore_value),
            Op::RequestDeleteRange(delete) => visit(&delete.key, &delete.range_end, false),
            _ => {}
        }),
        _ => {}
    }
}

fn plan_expiry(meter: &mut SizeMeter<'_>, due: &LeaseExpire) -> Result<ExpiryStep, Error> {
    let mut expire = LeaseExpire { term: due.term, ..LeaseExpire::default() };
    let mut without_space = Vec::new();
    for (id, grant) in due.ids.iter().zip(&due.grants) {
        let before = (meter.size, meter.keys);
        match meter.add_lease(*id) {
            Ok(()) => {}
            Err(Error::NoSpace) => {
                (meter.size, meter.keys) = before;
                without_space.push(*id);
                continue;
            }
            Err(Error::DeleteTooLarge(_)) if expire.ids.is_empty() => expire.keys_max = meter.keys.max(1),
            Err(Error::DeleteTooLarge(_)) => {
                (meter.size, meter.keys) = before;
                break;
            }
            Err(error) => return Err(error),
        }
        expire.ids.push(*id);
        expire.grants.push(*grant);
        if expire.keys_max > 0 || meter.keys >= limits::LEASE_KEYS_PER_COMMAND {
            break;
        }
    }
    Ok(ExpiryStep { expire, without_space })
}
