//! [`Node`], a leaf or an inner node of the tree, with the steps that readers and the writer take on one node.
//!
//! A node stores eight bytes of each key, those after the prefix that all keys between its bounds share. So most searches
//! compare numbers that lie side by side, and read no entry. Entries are far apart, and each one is a cache miss.

use std::cmp::Ordering;
use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::key::Key;
pub(super) use super::sync::SLOTS;
use super::sync::{AtomicPtr, AtomicU16, AtomicU32, AtomicU64, fence, note_retry, spin_loop};

/// How often a reader checks a locked node before it yields its core.
const SPINS: u32 = 64;

/// An allocator whose memory stays until the whole tree is dropped.
#[derive(Copy, Clone)]
pub(super) struct Arena {
    /// Returns memory that is aligned for a pointer, and never null.
    pub allocate: unsafe extern "C" fn(context: *mut c_void, bytes: usize) -> *mut u8,
    pub context: *mut c_void,
}

/// The writer has changed a node while it was read. The reader has to begin again.
pub(super) struct Changed;

#[cfg(test)]
thread_local! {
    /// Runs between two steps of a reader, so that tests can let the writer overtake it anywhere.
    pub(super) static BETWEEN: std::cell::RefCell<Option<Box<dyn FnMut()>>> = const { std::cell::RefCell::new(None) };
}

/// Marks a point at which the writer may overtake a reader.
pub(super) fn between() {
    #[cfg(test)]
    if let Some(mut happens) = BETWEEN.take() {
        happens();
        BETWEEN.set(Some(happens));
    }
}

/// A leaf, or an inner node.
pub(super) struct Node {
    /// Odd while the writer changes the node.
    version: AtomicU32,
    len: AtomicU16,
    /// 0 for a leaf. It never changes.
    pub level: u16,
    /// The length of the prefix that all keys between the node's bounds share.
    pub skip: AtomicU32,
    /// In a leaf, the next leaf. In an inner node, the child before the first entry.
    pub link: AtomicPtr<Node>,
    /// Null in a leaf. The pointer never changes.
    children: *const Children,
    /// For each entry, [`Key::word`] after the shared prefix.
    pub words: [AtomicU64; SLOTS],
    pub entries: [AtomicPtr<u8>; SLOTS],
}

/// Each child follows the entry with the same index.
pub(super) type Children = [AtomicPtr<Node>; SLOTS];

/// The entries between which all keys of a node lie. Null means unbounded.
#[derive(Copy, Clone)]
pub(super) struct Bounds {
    pub low: *const u8,
    pub high: *const u8,
}

impl Bounds {
    pub const OPEN: Self = Self { low: ptr::null(), high: ptr::null() };

    /// The length of the prefix that all keys between the bounds share.
    pub fn shared(&self) -> usize {
        if self.low.is_null() || self.high.is_null() {
            return 0;
        }
        // SAFETY: bounds are entries of the tree.
        let (low, high) = unsafe { (Key::of_entry(self.low), Key::of_entry(self.high)) };
        low.user.iter().zip(high.user).take_while(|(a, b)| a == b).count()
    }
}

impl Node {
    pub fn is_leaf(&self) -> bool {
        self.level == 0
    }

    pub fn children(&self) -> &Children {
        // SAFETY: null, or allocated with the node for as long.
        unsafe { self.children.as_ref() }.expect("a leaf has no children")
    }

    pub fn len(&self) -> usize {
        between();
        usize::from(self.len.load(Acquire)).min(SLOTS)
    }

    pub fn entry(&self, place: usize) -> Result<*const u8, Changed> {
        let entry = self.entries[place].load(Acquire);
        if entry.is_null() { Err(Changed) } else { Ok(entry) }
    }

    /// The child that follows the first `place` entries.
    pub fn child(&self, place: usize) -> Result<&Node, Changed> {
        between();
        let child = match place.checked_sub(1) {
            None => self.link.load(Acquire),
            Some(before) => self.children()[before].load(Acquire),
        };
        // SAFETY: nodes stay as long as the tree, which outlives the borrow of this one.
        unsafe { child.as_ref() }.ok_or(Changed)
    }

    /// How many entries come before `key`; with `or_equal` also those that are equal to it.
    pub fn before(&self, key: &Key<'_>, or_equal: bool) -> Result<usize, Changed> {
        let (len, skip) = (self.len(), self.skip.load(Relaxed) as usize);
        let word = key.word(skip);
        between();
        let words = &self.words[..len];
        let mut low = words.partition_point(|other| other.load(Relaxed) < word);
        let mut high = low + words[low..].partition_point(|other| other.load(Relaxed) == word);
        // If the word has the whole rest of the key, equal words are nearly always its older versions, which follow it.
        if high - low > 1 && key.user.len() <= skip + size_of::<u64>() {
            // SAFETY: it is an entry, whatever place it had.
            if unsafe { Key::of_entry(self.entry(low)?) }.compare(key).is_gt() {
                return Ok(low);
            }
        }
        // Keys with long common parts have equal words. The first two comparisons then wait for memory only once.
        if high - low > 2 {
            for quarter in 1..4 {
                let entry = self.entries[low + (high - low) * quarter / 4].load(Relaxed);
                prefetch(entry);
                prefetch(entry.wrapping_add(key.user.len()));
            }
        }
        while low < high {
            let middle = low + (high - low) / 2;
            // SAFETY: it is an entry, whatever place it had.
            let other = unsafe { Key::of_entry(self.entry(middle)?) };
            match other.compare(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal if or_equal => low = middle + 1,
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// Requests all cache lines of the node at once. A search would otherwise wait for one after the other.
    pub fn prefetch(&self) {
        let start = ptr::from_ref(self).cast::<u8>();
        (0..size_of::<Self>()).step_by(64).for_each(|offset| prefetch(start.wrapping_add(offset)));
    }

    // What readers do.

    /// Waits until the node is unlocked, and returns its version.
    pub fn stable(&self) -> u32 {
        between();
        let mut spins = 0;
        loop {
            let version = self.version.load(Acquire);
            if version.is_multiple_of(2) {
                return version;
            }
            spins += 1;
            if spins % SPINS == 0 {
                // The writer may have been preempted while it holds the lock.
                std::thread::yield_now();
            }
            spin_loop();
        }
    }

    /// Fails if the node has changed since it had `version`.
    pub fn check(&self, version: u32) -> Result<(), Changed> {
        between();
        fence(Acquire);
        if self.version.load(Relaxed) == version { Ok(()) } else { Err(Changed) }
    }

    // What the writer does.

    /// Whether the entry at `place` has `key`. Reads the entry, a cache miss, only if the words are equal.
    pub fn has(&self, place: usize, key: &Key<'_>) -> bool {
        let may_be =
            place < self.len() && self.words[place].load(Relaxed) == key.word(self.skip.load(Relaxed) as usize);
        // SAFETY: the writer's own entries.
        may_be && unsafe { Key::of_entry(self.entries[place].load(Relaxed)) }.is(key)
    }

    /// Whether `key` lies after the first entry of this leaf, and before that of the next leaf.
    pub fn surrounds(&self, key: &Key<'_>) -> bool {
        // SAFETY: the writer's own entries. Only the leaf of an empty tree has none.
        let first = |leaf: &Self| unsafe { Key::of_entry(leaf.entries[0].load(Relaxed)) };
        // SAFETY: nodes stay as long as the tree.
        let next = unsafe { self.link.load(Relaxed).as_ref() };
        self.len() > 0 && first(self).compare(key).is_lt() && next.is_none_or(|next| first(next).compare(key).is_gt())
    }

    pub fn lock(&self) {
        self.version.store(self.version.load(Relaxed) + 1, Relaxed);
        fence(Release);
    }

    pub fn unlock(&self) {
        self.version.store(self.version.load(Relaxed).wrapping_add(1), Release);
    }

    pub fn set(&self, place: usize, word: u64, entry: *const u8) {
        self.words[place].store(word, Relaxed);
        self.entries[place].store(entry.cast_mut(), Release);
    }

    pub fn set_len(&self, len: usize) {
        self.len.store(len as u16, Release);
    }

    /// Makes room at `place`. The node must be locked, and not full.
    pub fn shift(&self, place: usize) {
        for at in (place..self.len()).rev() {
            self.set(at + 1, self.words[at].load(Relaxed), self.entries[at].load(Relaxed));
        }
    }

    /// Adapts the words to narrower bounds. The node must be locked, or not linked yet.
    pub fn narrow(&self, bounds: Bounds) {
        let shared = bounds.shared();
        if self.skip.load(Relaxed) as usize == shared {
            return;
        }
        self.skip.store(shared as u32, Relaxed);
        for place in 0..self.len() {
            // SAFETY: the writer's own entries.
            let key = unsafe { Key::of_entry(self.entries[place].load(Relaxed)) };
            self.words[place].store(key.word(shared), Relaxed);
        }
    }

    /// Inserts an entry and the child that follows it. The node must be an inner one, locked, and not full.
    pub fn insert_child(&self, place: usize, entry: *const u8, child: *mut Node) {
        // SAFETY: an entry of the tree.
        let word = unsafe { Key::of_entry(entry) }.word(self.skip.load(Relaxed) as usize);
        let children = self.children();
        self.shift(place);
        for at in (place..self.len()).rev() {
            children[at + 1].store(children[at].load(Relaxed), Release);
        }
        children[place].store(child, Release);
        self.set(place, word, entry);
        self.set_len(self.len() + 1);
    }
}

/// The children of an inner node follow it in the same allocation.
pub(super) fn node_bytes(level: u16) -> usize {
    size_of::<Node>() + if level == 0 { 0 } else { size_of::<Children>() }
}

pub(super) fn allocate_node(arena: Arena, level: u16) -> *mut Node {
    // SAFETY: the arena gives memory that is aligned and of that size.
    unsafe {
        let node = (arena.allocate)(arena.context, node_bytes(level)).cast::<Node>();
        let mut children = ptr::null_mut::<Children>();
        if level > 0 {
            children = node.add(1).cast();
            children.write(Default::default());
        }
        let (version, len, skip, link, words, entries) = Default::default();
        node.write(Node { version, len, level, skip, link, children, words, entries });
        node
    }
}

/// Repeats a read until the writer has not disturbed it.
pub(super) fn again<T>(mut attempt: impl FnMut() -> Result<T, Changed>) -> T {
    loop {
        if let Ok(done) = attempt() {
            return done;
        }
        note_retry();
    }
}

/// Asks the processor to load the cache line of `address`.
pub(super) fn prefetch(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch changes nothing, and ignores an invalid address.
    unsafe {
        std::arch::x86_64::_mm_prefetch(address.cast(), std::arch::x86_64::_MM_HINT_T0);
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
