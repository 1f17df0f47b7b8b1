//! [`RecentUses`], the evidence on which the value cache admits: what has been used once, and when.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

/// The table remembers about a million uses, unless that would take more than this part of the caches' memory.
const SHARE: usize = 4;
const BYTES_MAX: usize = 4 << 20;

/// One line of the processor's cache. A slot has 16 bits of a hash and the tick of its use, or is 0.
#[repr(align(64))]
struct Set {
    slots: [AtomicU32; 15],
    /// The slot that was filled longest ago.
    oldest: AtomicU32,
}

/// A table of fixed size that forgets its oldest uses. So no amount of data that is used once makes it report more: it
/// takes a first use for a second one in about one case of 4,000. Threads may overwrite each other, which forgets a use.
pub(super) struct RecentUses {
    sets: Box<[Set]>,
}

impl RecentUses {
    /// For caches of `cache_bytes`. The table takes memory only as it is filled.
    pub fn new(cache_bytes: usize) -> Self {
        let sets = ((cache_bytes / SHARE).min(BYTES_MAX) / size_of::<Set>()).max(1);
        // SAFETY: a set consists of integers.
        Self { sets: unsafe { Box::new_zeroed_slice(sets).assume_init() } }
    }

    /// Notes a use of the thing with this `hash` at the tick `now`. Returns how many ticks ago it was last used.
    pub fn note(&self, hash: u64, now: u16) -> Option<u16> {
        let set = &self.sets[(((hash >> 32) * self.sets.len() as u64) >> 32) as usize];
        let mark = (hash as u32 & 0xffff).max(1);
        let noted = mark << 16 | u32::from(now);
        if let Some(slot) = set.slots.iter().find(|slot| slot.load(Relaxed) >> 16 == mark) {
            let then = slot.load(Relaxed) as u16;
            slot.store(noted, Relaxed);
            return Some(now.wrapping_sub(then));
        }
        let oldest = set.oldest.load(Relaxed);
        set.slots[oldest as usize].store(noted, Relaxed);
        set.oldest.store((oldest + 1) % set.slots.len() as u32, Relaxed);
        None
    }
}
