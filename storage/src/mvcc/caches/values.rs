//! [`ValueCache`], the values of all stores by the revision of their put. The page cache already holds the data, so this
//! cache has one rule: **it keeps what was needed twice within [`LIFETIME`], for as long as that goes on.** A value is
//! needed by each client that reads it, and by the put that replaces it, which moves it into history and into its event.
//!
//! ```text
//!                    recent uses     cache
//! 5  put a=x                                       a new key shows nothing
//!    get a           value 5                       nor does one read, or one list of everything
//!    get a                           5: x          read again
//! 6  put b=1
//! 7  put b=2         key b
//! 8  put b=3                         5: x  8: 3    replaced again, so the next put will need this one
//! 9  put b=4                         5: x  9: 4    a put takes the place of the value that it replaces
//! 10 put a=y                        10: y  9: 4
//!    three minutes in which only b is put
//! 99 put b=5                        99: 5          nobody has read a
//! ```
//!
//! A full cache evicts nothing for a newcomer, which gets in once others have aged out. So a list that is larger than the
//! cache keeps the part that fits, and does not evict its own beginning or what writes need.
//!
//! Requests never wait for its locks. A reader of low priority may lose its core while it holds one, and apply would then
//! stall. A shard that stays busy counts as a miss, or does not get the value.

use std::hash::{BuildHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU16, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashTable;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxBuildHasher;

use super::recent::RecentUses;
use crate::mvcc::revision::Revision;

/// The cache measures time in ticks of this length, see [`ValueCache::age`].
pub(super) const TICK: Duration = Duration::from_secs(30);
/// Kubernetes repeats its node reports and its consistency checks every five minutes, which is too rare to be worth memory.
pub(super) const LIFETIME: Duration = Duration::from_secs(180);
const LIFETIME_TICKS: u16 = (LIFETIME.as_secs() / TICK.as_secs()) as u16;

/// The most that is kept for writes, within half of the cache. They save a tenth of their CPU time by it, whereas a list saves two thirds.
const WRITTEN_BYTES_MAX: usize = 64 << 20;
/// Reads leave this part of the cache to writes. No value may be larger than that part.
const RESERVED_SHARE: usize = 8;

/// Enough that a table of a large cache grows within a millisecond.
const SHARDS: usize = 512;
const LOCK_TRIES: usize = 64;
/// What an entry takes besides its value.
const ENTRY_BYTES: usize = 96;
/// A value up to this size may be copied while its shard is locked.
pub(in crate::mvcc) const COPIED_BYTES_MAX: usize = 1 << 10;

/// The id of a store's state, and a put in it.
pub(in crate::mvcc) type ValueKey = (u64, Revision);

/// A value that is offered to the cache.
#[derive(Copy, Clone)]
pub(super) struct Offer<'a> {
    pub key: ValueKey,
    pub value: &'a [u8],
    /// See [`Entry::is_separate`].
    pub is_separate: bool,
}

/// Who has needed an entry twice. Only they keep it from ageing out.
#[derive(Copy, Clone, PartialEq, Eq)]
enum KeptFor {
    Reads,
    Writes,
}

pub(in crate::mvcc) struct Entry {
    key: ValueKey,
    pub bytes: Arc<[u8]>,
    /// Whether the backend is known to have it as a row of its own.
    pub is_separate: bool,
    kept_for: KeptFor,
    used_at: u16,
}

impl Entry {
    /// The value for a request. A short one is copied, which costs less than sharing it with another thread.
    pub fn to_bytes(&self) -> Bytes {
        match self.bytes.len() {
            ..=COPIED_BYTES_MAX => Bytes::copy_from_slice(&self.bytes),
            _ => Bytes::from_owner(self.bytes.clone()),
        }
    }
}

/// The allocator rounds sizes up by an eighth on average.
fn weight(value: &[u8]) -> usize {
    ENTRY_BYTES + value.len() + value.len() / 8
}

pub(in crate::mvcc) struct ValueCache {
    shards: Box<[Mutex<HashTable<Entry>>]>,
    recent: RecentUses,
    /// The sum of the weights, by [`KeptFor`].
    bytes: [AtomicUsize; 2],
    tick: AtomicU16,
    /// How many shards [`Self::trim`] has emptied.
    trimmed: AtomicUsize,
}

/// Eight puts in a row get neighbouring buckets, so apply and history miss the processor's cache once for all of them.
fn hash((store, Revision { main, sub }): ValueKey) -> u64 {
    let (run, place) = if sub == 0 { ((main / 8, -1), main as u64 % 8) } else { ((main, sub / 8), sub as u64 % 8) };
    mixed((store, run)) ^ place ^ place << 61
}

fn mixed(what: impl Hash) -> u64 {
    let hash = FxBuildHasher.hash_one(what);
    let hash = (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^ hash >> 32
}

/// A table uses the lowest and the highest bits.
fn shard_of(hash: u64) -> usize {
    (hash >> 40) as usize % SHARDS
}

impl ValueCache {
    /// `bytes_max` only sizes the memory of first uses. Each offer names the bound of the moment.
    pub(super) fn new(bytes_max: usize) -> Self {
        let (shards, (bytes, tick, trimmed)) = ((0..SHARDS).map(|_| Mutex::default()).collect(), Default::default());
        Self { shards, recent: RecentUses::new(bytes_max), bytes, tick, trimmed }
    }

    pub fn bytes(&self) -> usize {
        self.bytes[0].load(Relaxed) + self.bytes[1].load(Relaxed)
    }

    /// A value that is looked up because it `is_replaced` does not count as read.
    pub fn get(&self, key: ValueKey, is_replaced: bool) -> Option<Arc<[u8]>> {
        self.inspect(key, is_replaced, |entry| entry.bytes.clone())
    }

    /// As [`Self::get`], for a caller that may not need the bytes. Counting a reference to them is a cache miss.
    pub fn inspect<T>(&self, key: ValueKey, is_replaced: bool, look: impl FnOnce(&Entry) -> T) -> Option<T> {
        let hash = hash(key);
        let mut shard = self.try_lock(hash)?;
        let entry = shard.find_mut(hash, |entry| entry.key == key)?;
        if !is_replaced && entry.kept_for == KeptFor::Reads {
            entry.used_at = self.tick.load(Relaxed);
        }
        Some(look(entry))
    }

    /// Notes that a client has read a value from the backend.
    pub(super) fn note_read(&self, read: Offer<'_>, bytes_max: usize) {
        let (store, Revision { main, sub }) = read.key;
        if self.is_needed_again((store, main, sub)) {
            self.insert(read, KeptFor::Reads, self.tick.load(Relaxed), bytes_max);
        }
    }

    /// Notes that a change of `key` has replaced the value `old`. A delete has no `new` one.
    pub(super) fn note_replaced(&self, key: &[u8], old: ValueKey, new: Option<Offer<'_>>, bytes_max: usize) {
        let (old, Some(new)) = (self.remove(old), new) else { return };
        match old {
            Some(Entry { kept_for: KeptFor::Reads, used_at, .. }) => {
                self.insert(new, KeptFor::Reads, used_at, bytes_max);
            }
            None if !self.is_needed_again((new.key.0, key)) => {}
            _ => self.insert(new, KeptFor::Writes, self.tick.load(Relaxed), bytes_max),
        }
    }

    fn is_needed_again(&self, what: impl Hash) -> bool {
        self.recent.note(mixed(what), self.tick.load(Relaxed)).is_some_and(|ticks| ticks <= LIFETIME_TICKS)
    }

    /// Adds a copy of the value if there is room.
    fn insert(&self, Offer { key, value, is_separate }: Offer<'_>, kept_for: KeptFor, used_at: u16, bytes_max: usize) {
        let (weight, reserved, own) = (weight(value), bytes_max / RESERVED_SHARE, &self.bytes[kept_for as usize]);
        let own_max =
            if kept_for == KeptFor::Reads { bytes_max - reserved } else { WRITTEN_BYTES_MAX.min(bytes_max / 2) };
        if value.len() >= reserved || own.load(Relaxed) + weight > own_max || self.bytes() + weight > bytes_max {
            return;
        }
        let hash = hash(key);
        let Some(mut shard) = self.try_lock(hash) else { return };
        shard.entry(hash, |entry| entry.key == key, |entry| self::hash(entry.key)).or_insert_with(|| {
            own.fetch_add(weight, Relaxed);
            Entry { key, bytes: value.into(), is_separate, kept_for, used_at }
        });
    }

    fn remove(&self, key: ValueKey) -> Option<Entry> {
        let hash = hash(key);
        let (entry, _) = self.try_lock(hash)?.find_entry(hash, |entry| entry.key == key).ok()?.remove();
        self.release(&entry);
        Some(entry)
    }

    /// Begins the next tick, and drops what has not been needed for [`LIFETIME`]. That includes compacted values, and
    /// those of closed stores. For background work, which may wait.
    pub(super) fn age(&self) {
        let now = self.tick.fetch_add(1, Relaxed).wrapping_add(1);
        (0..SHARDS).for_each(|shard| self.drop_where(shard, |entry| now.wrapping_sub(entry.used_at) > LIFETIME_TICKS));
    }

    /// Drops arbitrary values until the cache has at most `bytes_max`. For background work.
    pub fn trim(&self, bytes_max: usize) {
        for _ in (0..SHARDS).take_while(|_| self.bytes() > bytes_max) {
            self.drop_where(self.trimmed.fetch_add(1, Relaxed) % SHARDS, |_| true);
        }
    }

    fn drop_where(&self, shard: usize, is_dropped: impl Fn(&Entry) -> bool) {
        let mut shard = self.shards[shard].lock();
        shard.extract_if(|entry| is_dropped(entry)).for_each(|entry| self.release(&entry));
        if shard.capacity() > 4 * shard.len() {
            shard.shrink_to_fit(|entry| hash(entry.key));
        }
    }

    fn release(&self, entry: &Entry) {
        self.bytes[entry.kept_for as usize].fetch_sub(weight(&entry.bytes), Relaxed);
    }

    #[inline]
    fn try_lock(&self, hash: u64) -> Option<MutexGuard<'_, HashTable<Entry>>> {
        for _ in 0..LOCK_TRIES {
            if let Some(guard) = self.shards[shard_of(hash)].try_lock() {
                return Some(guard);
            }
            std::hint::spin_loop();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1 << 30;

    fn key(main: i64) -> ValueKey {
        (1, Revision::first_of(main))
    }

    fn offer(main: i64, value: &[u8]) -> Offer<'_> {
        Offer { key: key(main), value, is_separate: false }
    }

    fn cached(cache: &ValueCache, puts: std::ops::Range<i64>) -> Vec<i64> {
        puts.filter(|main| cache.get(key(*main), true).is_some()).collect()
    }

    #[test]
    fn the_example_of_this_module_holds() {
        let cache = ValueCache::new(BYTES_MAX);
        let put = |name: &[u8], old, new| cache.note_replaced(name, key(old), Some(offer(new, b"value")), BYTES_MAX);
        let all = || cached(&cache, 0..100);
        for expected in [&[][..], &[5]] {
            cache.note_read(offer(5, b"x"), BYTES_MAX);
            assert_eq!(all(), expected);
        }
        for (name, old, new, expected) in
            [(b"b", 6, 7, &[5][..]), (b"b", 7, 8, &[5, 8]), (b"b", 8, 9, &[5, 9]), (b"a", 5, 10, &[9, 10])]
        {
            put(name, old, new);
            assert_eq!(all(), expected);
        }
        for (old, new) in [9, 93, 94, 95, 96, 97, 98].into_iter().zip(93..) {
            assert!(all().contains(&10));
            put(b"b", old, new);
            cache.age();
        }
        assert_eq!(all(), [99]);
        cache.note_replaced(b"b", key(99), None, BYTES_MAX);
        assert_eq!(cache.bytes(), 0);
    }

    #[test]
    fn a_use_every_five_minutes_is_no_reuse() {
        let cache = ValueCache::new(BYTES_MAX);
        for main in 10..15 {
            cache.note_read(offer(1, b"value"), BYTES_MAX);
            cache.note_replaced(b"node", key(main - 1), Some(offer(main, b"value")), BYTES_MAX);
            assert_eq!(cache.bytes(), 0);
            (0..300 / TICK.as_secs()).for_each(|_| cache.age());
        }
    }

    #[test]
    fn a_flood_of_first_uses_admits_next_to_nothing() {
        let cache = ValueCache::new(512 << 10);
        (0..300_000).for_each(|main| cache.note_read(offer(main, b""), BYTES_MAX));
        assert!(cache.bytes() / ENTRY_BYTES < 150, "{}", cache.bytes());
        (0..2).for_each(|_| (-5000..0).for_each(|main| cache.note_read(offer(main, b""), BYTES_MAX)));
        assert_eq!(cached(&cache, -5000..0).len(), 5000);
    }

    #[test]
    fn a_list_beyond_the_cache_keeps_its_part_and_spares_writes() {
        let (cache, bytes_max) = (ValueCache::new(BYTES_MAX), 1 << 20);
        let list = || (0..2000).for_each(|main| cache.note_read(offer(main, &[7; 1000]), bytes_max));
        (0..2).for_each(|_| list());
        let kept = cached(&cache, 0..2000);
        list();
        assert!(kept.len() > 700 && kept == cached(&cache, 0..2000));
        (3000..3002)
            .for_each(|main| cache.note_replaced(b"k", key(main - 1), Some(offer(main, &[7; 9000])), bytes_max));
        assert!(cache.get(key(3001), true).is_some() && cache.bytes() <= bytes_max);
        cache.trim(bytes_max / 2);
        assert!((bytes_max / 3..=bytes_max / 2).contains(&cache.bytes()));
    }

    #[test]
    fn writes_alone_do_not_fill_the_cache() {
        for (bytes_max, written) in [(BYTES_MAX, WRITTEN_BYTES_MAX), (50 << 20, 25 << 20)] {
            let (cache, value) = (ValueCache::new(bytes_max), vec![7; 50_000]);
            for main in 0..6000_i64 {
                cache.note_replaced(
                    &(main % 2000).to_le_bytes(),
                    key(main - 2000),
                    Some(offer(main, &value)),
                    bytes_max,
                );
            }
            assert!((written - 60_000..=written).contains(&cache.bytes()));
        }
    }

    #[test]
    fn nobody_waits_for_a_busy_shard() {
        let cache = ValueCache::new(BYTES_MAX);
        (0..2).for_each(|_| cache.note_read(offer(1, b"value"), 1000));
        let busy = cache.shards[shard_of(hash(key(1)))].lock();
        cache.note_read(offer(1, b"value"), 1000);
        cache.note_replaced(b"key", key(1), None, 1000);
        assert!(cache.get(key(1), false).is_none());
        drop(busy);
        assert!(cache.get(key(1), false).is_some());
    }
}
