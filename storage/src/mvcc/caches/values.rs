//! [`ValueCache`], the values of all stores by the revision of their put. It evicts by the CLOCK algorithm.
//!
//! Requests never wait for its locks. A reader of low priority may lose its core while it holds one, and apply would then
//! stall. A shard that stays busy counts as a miss, or does not get the value.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use hashbrown::HashTable;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxBuildHasher;

use crate::mvcc::revision::Revision;

/// Enough that a table of a large cache grows within a millisecond.
pub(in crate::mvcc) const SHARDS: usize = 512;
const LOCK_TRIES: usize = 64;
/// What an entry takes besides its value.
const ENTRY_BYTES: usize = 96;
/// The clock's hand moves by this odd number. Moving by one would leave a crowded stretch of the table ahead of it.
const HAND_STRIDE: usize = 0x9e37_79b9;
/// An eviction spares at most so many used entries.
const SECOND_CHANCES_MAX: usize = 16;
/// A value may take this part of the cache.
const VALUE_SHARE: usize = 8;
/// A value up to this size may be copied while its shard is locked.
pub(in crate::mvcc) const COPIED_BYTES_MAX: usize = 1 << 10;

/// The id of a store's state, and a put in it.
pub(in crate::mvcc) type ValueKey = (u64, Revision);

pub(in crate::mvcc) struct Entry {
    key: ValueKey,
    pub bytes: Arc<[u8]>,
    /// Whether the backend is known to have it as a row of its own.
    pub is_separate: bool,
    /// Whether it was added or read since the hand passed.
    is_used: bool,
}

impl Entry {
    /// The value for a request. A short one is copied, which costs less than sharing it with another thread.
    pub fn to_bytes(&self) -> Bytes {
        match self.bytes.len() {
            ..=COPIED_BYTES_MAX => Bytes::copy_from_slice(&self.bytes),
            _ => Bytes::from_owner(self.bytes.clone()),
        }
    }

    /// The allocator rounds sizes up by an eighth on average.
    fn weight(&self) -> usize {
        ENTRY_BYTES + self.bytes.len() + self.bytes.len() / 8
    }
}

#[derive(Default)]
struct Shard {
    entries: HashTable<Entry>,
    hand: usize,
}

pub(in crate::mvcc) struct ValueCache {
    shards: Box<[Mutex<Shard>]>,
    /// The sum of the weights.
    bytes: AtomicUsize,
    evictions: AtomicUsize,
}

impl Default for ValueCache {
    fn default() -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect(), bytes: 0.into(), evictions: 0.into() }
    }
}

/// Eight puts in a row get neighbouring buckets, so apply and history miss the processor's cache once for all of them.
fn hash((store, Revision { main, sub }): ValueKey) -> u64 {
    let (run, place) = if sub == 0 { ((main / 8, -1), main as u64 % 8) } else { ((main, sub / 8), sub as u64 % 8) };
    let hash = FxBuildHasher.hash_one((store, run));
    (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ place ^ place << 61
}

/// A table uses the lowest and the highest bits.
fn shard_of(key: ValueKey) -> usize {
    (hash(key) >> 40) as usize % SHARDS
}

impl ValueCache {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// A value that is read because it `is_replaced` will probably not be read again.
    pub fn get(&self, key: ValueKey, is_replaced: bool) -> Option<Arc<[u8]>> {
        self.inspect(key, is_replaced, |entry| entry.bytes.clone())
    }

    /// As [`Self::get`], for a caller that may not need the bytes. Counting a reference to them is a cache miss.
    pub fn inspect<T>(&self, key: ValueKey, is_replaced: bool, look: impl FnOnce(&Entry) -> T) -> Option<T> {
        let mut shard = self.try_lock(shard_of(key))?;
        let entry = shard.entries.find_mut(hash(key), |entry| entry.key == key)?;
        entry.is_used = !is_replaced;
        Some(look(entry))
    }

    /// Adds a copy of `value`, and evicts others until the cache has at most `bytes_max`.
    pub fn insert(&self, key: ValueKey, value: &[u8], is_separate: bool, bytes_max: usize) {
        if value.len() >= bytes_max / VALUE_SHARE {
            return;
        }
        let Some(mut shard) = self.try_lock(shard_of(key)) else { return };
        shard.entries.entry(hash(key), |entry| entry.key == key, |entry| hash(entry.key)).or_insert_with(|| {
            let entry = Entry { key, bytes: value.into(), is_separate, is_used: true };
            self.bytes.fetch_add(entry.weight(), Relaxed);
            entry
        });
        drop(shard);
        self.trim(bytes_max);
    }

    /// Evicts values until the cache has at most `bytes_max`.
    pub fn trim(&self, bytes_max: usize) {
        let mut in_vain = 0;
        while self.bytes() > bytes_max && in_vain < SHARDS {
            // The fuller of two. Taking turns alone would let their sizes drift apart, until some keep nothing for long.
            let turn = self.evictions.fetch_add(1, Relaxed);
            let choices = [turn % SHARDS, shard_of((turn as u64, Revision::default()))];
            let shard = choices.into_iter().filter_map(|shard| self.try_lock(shard)).max_by_key(|it| it.entries.len());
            let evicted = shard.and_then(|mut shard| shard.evict());
            in_vain = if evicted.is_some() { 0 } else { in_vain + 1 };
            evicted.iter().for_each(|entry| self.release(entry));
        }
    }

    /// For background work, which may wait.
    pub fn remove(&self, key: ValueKey) {
        let mut shard = self.shards[shard_of(key)].lock();
        if let Ok(entry) = shard.entries.find_entry(hash(key), |entry| entry.key == key) {
            self.release(&entry.remove().0);
            shard.shrink();
        }
    }

    /// Removes the values of closed stores from one shard. For background work.
    pub fn sweep(&self, shard: usize, is_closed: impl Fn(u64) -> bool) {
        let mut shard = self.shards[shard].lock();
        shard.entries.extract_if(|entry| is_closed(entry.key.0)).for_each(|entry| self.release(&entry));
        shard.shrink();
    }

    fn release(&self, entry: &Entry) {
        self.bytes.fetch_sub(entry.weight(), Relaxed);
    }

    #[inline]
    fn try_lock(&self, shard: usize) -> Option<MutexGuard<'_, Shard>> {
        for _ in 0..LOCK_TRIES {
            if let Some(guard) = self.shards[shard].try_lock() {
                return Some(guard);
            }
            std::hint::spin_loop();
        }
        None
    }
}

impl Shard {
    fn evict(&mut self) -> Option<Entry> {
        self.shrink();
        let mut spared = 0;
        while !self.entries.is_empty() {
            self.hand = self.hand.wrapping_add(HAND_STRIDE) % self.entries.num_buckets();
            let Ok(mut entry) = self.entries.get_bucket_entry(self.hand) else { continue };
            if !std::mem::take(&mut entry.get_mut().is_used) || spared == SECOND_CHANCES_MAX {
                return Some(entry.remove().0);
            }
            spared += 1;
        }
        None
    }

    /// A few large values may have taken the place of many small ones.
    fn shrink(&mut self) {
        if self.entries.num_buckets() > 5 * self.entries.len() + 8 {
            self.entries.shrink_to_fit(|entry| hash(entry.key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(main: i64) -> ValueKey {
        (1, Revision::first_of(main))
    }

    #[test]
    fn replaced_values_go_before_those_that_are_read() {
        let (cache, bytes_max) = (ValueCache::default(), 4 << 20);
        for main in 0..60_000 {
            cache.insert(key(main), &[7; 100], false, bytes_max);
            cache.get(key(main), main >= 1000);
            cache.get(key(main % 1000), false);
            assert!(cache.bytes() <= bytes_max);
        }
        assert!((0..1000).filter(|main| cache.get(key(*main), false).is_some()).count() > 900);
        (0..SHARDS).for_each(|shard| cache.sweep(shard, |store| store == 1));
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn nobody_waits_for_a_busy_shard() {
        let cache = ValueCache::default();
        cache.insert(key(1), b"value", false, 1000);
        let busy = cache.shards[shard_of(key(1))].lock();
        cache.insert(key(1), b"value", false, 1000);
        cache.trim(0);
        assert!(cache.get(key(1), false).is_none());
        drop(busy);
        assert!(cache.get(key(1), false).is_some());
    }
}
