//! [`Tree`], a B+ tree of entries that lie in an arena.
//!
//! Readers are optimistic (Leis et al., "The ART of practical synchronization", DaMoN 2016). Each node has a version,
//! which is odd while the writer changes the node. A reader loads the version, reads, and loads it again. If it has
//! changed, the reader begins anew. A split locks the parent together with the child, so a reader notices if it has
//! reached the child by the parent's old state. Nothing is removed or freed, so every pointer that a reader ever loads
//! leads to an entry or a node.
//!
//! Invariants: the entries of a leaf ascend, and lie between its bounds; each leaf but the first begins with its lower
//! bound; only an empty tree has an empty leaf; bounds only narrow; an inner node has one more child than entries.

use std::cell::Cell;
use std::ptr;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use super::key::Key;
use super::node::{Arena, Bounds, Changed, Node, SLOTS, again, allocate_node};
use super::sync::{AtomicPtr, note_write};

/// The greatest depth. Even with half-filled nodes, such a tree has more keys than memory has bytes.
const DEPTH_MAX: usize = 16;

/// A sorted set of entries. One thread inserts, while any number of threads read without a lock.
pub(super) struct Tree {
    arena: Arena,
    root: AtomicPtr<Node>,
    /// The first leaf. It never changes, because a split leaves the lower half where it is.
    pub first: *const Node,
    /// The last leaf, which takes keys that arrive in order without a search. Only the writer uses this field.
    last: Cell<*const Node>,
    /// The leaf of the writer's latest search, and whether the search before had found it, too. Then keys probably
    /// arrive in order, as those of a deleted range do, and the next one is tried there first.
    recent: Cell<(*const Node, bool)>,
}

// SAFETY: readers touch atomics and what is constant; `last` and `recent` belong to the one who calls `insert`, one at a time.
unsafe impl Sync for Tree {}
// SAFETY: nothing in it belongs to a thread.
unsafe impl Send for Tree {}

/// A step of the writer's path to a leaf: from `node` to the child that follows `place` entries.
#[derive(Copy, Clone)]
struct Step<'a> {
    node: &'a Node,
    place: usize,
    bounds: Bounds,
}

impl Tree {
    /// Creates an empty tree.
    ///
    /// # Safety
    /// The arena must live as long as the tree, and give memory to nobody but its one writer at a time.
    pub unsafe fn new(arena: Arena) -> Self {
        let first = allocate_node(arena, 0);
        Self { arena, root: AtomicPtr::new(first), first, last: Cell::new(first), recent: Cell::new((first, false)) }
    }

    /// Inserts an entry. Returns false if the tree has one with the same key and sequence.
    ///
    /// # Safety
    /// `entry` must be an entry in the arena that never changes again. Calls must not overlap.
    pub unsafe fn insert(&self, entry: *const u8) -> bool {
        note_write(entry);
        // SAFETY: as above.
        let key = unsafe { Key::of_entry(entry) };
        // SAFETY: the arena keeps nodes as long as the tree.
        let last = unsafe { &*self.last.get() };
        let len = last.len();
        if len > 0 && len < SLOTS {
            // SAFETY: the writer's own entries.
            let tail = unsafe { Key::of_entry(last.entries[len - 1].load(Relaxed)) };
            if tail.compare(&key).is_lt() {
                self.put(last, len, &key, entry);
                return true;
            }
        }
        loop {
            let leaf = self.leaf_to_change(&key);
            let place = alone(leaf.before(&key, false));
            if leaf.has(place, &key) {
                return false;
            }
            if leaf.len() < SLOTS {
                self.put(leaf, place, &key, entry);
                return true;
            }
            let (way, bounds) = self.way(&key);
            let is_append = place == SLOTS && bounds.high.is_null();
            if self.split(&way, leaf, bounds, is_append.then_some(entry)) {
                return true;
            }
        }
    }

    /// The leaf where `key` belongs. Only for the writer.
    fn leaf_to_change(&self, key: &Key<'_>) -> &Node {
        let (recent, was_repeated) = self.recent.get();
        // SAFETY: the arena keeps nodes as long as the tree.
        let recent = unsafe { &*recent };
        if was_repeated && recent.surrounds(key) {
            return recent;
        }
        let (leaf, _) = alone(self.leaf_for(key, false));
        self.recent.set((leaf, ptr::eq(leaf, recent)));
        leaf
    }

    /// Puts an entry into a leaf that has room.
    fn put(&self, leaf: &Node, place: usize, key: &Key<'_>, entry: *const u8) {
        let (len, word) = (leaf.len(), key.word(leaf.skip.load(Relaxed) as usize));
        if place == len {
            // No lock is needed: nothing moves, and a reader may miss an entry that is newer than its read.
            leaf.set(place, word, entry);
            leaf.set_len(len + 1);
            return;
        }
        leaf.lock();
        leaf.shift(place);
        leaf.set(place, word, entry);
        leaf.set_len(len + 1);
        leaf.unlock();
    }

    /// The inner nodes on the way to the leaf where `key` belongs, from the root on, and the leaf's bounds. Only for
    /// the writer.
    fn way(&self, key: &Key<'_>) -> (Vec<Step<'_>>, Bounds) {
        let mut way = Vec::with_capacity(DEPTH_MAX);
        // SAFETY: the arena keeps nodes as long as the tree.
        let mut node = unsafe { &*self.root.load(Relaxed) };
        let mut bounds = Bounds::OPEN;
        while !node.is_leaf() {
            let place = alone(node.before(key, true));
            let child = alone(node.child(place));
            way.push(Step { node, place, bounds });
            if place > 0 {
                bounds.low = node.entries[place - 1].load(Relaxed);
            }
            if place < node.len() {
                bounds.high = node.entries[place].load(Relaxed);
            }
            node = child;
        }
        (way, bounds)
    }

    /// Makes room in a full leaf, or in the topmost of the full nodes above it. `appended` is an entry that follows all
    /// others. It then begins a new leaf, so that keys in order fill their leaves. Returns whether it was inserted.
    fn split(&self, way: &[Step<'_>], leaf: &Node, bounds: Bounds, appended: Option<*const u8>) -> bool {
        // The lowest node that is not full.
        let open = way.iter().rposition(|step| step.node.len() < SLOTS);
        let Some(open) = open else {
            self.grow();
            return false;
        };
        let parent = &way[open];
        match way.get(open + 1) {
            Some(child) => {
                self.split_inner(parent, child.node, child.bounds);
                false
            }
            None => {
                self.split_leaf(parent, leaf, bounds, appended);
                appended.is_some()
            }
        }
    }

    /// Adds a new root above the present one.
    fn grow(&self) {
        let root = self.root.load(Relaxed);
        // SAFETY: the arena keeps nodes as long as the tree.
        let level = unsafe { (*root).level } + 1;
        assert!(usize::from(level) < DEPTH_MAX, "more keys than memory has bytes");
        let new = allocate_node(self.arena, level);
        // SAFETY: made just now.
        unsafe { (*new).link.store(root, Relaxed) };
        self.root.store(new, Release);
    }

    fn split_leaf(&self, parent: &Step<'_>, leaf: &Node, bounds: Bounds, appended: Option<*const u8>) {
        let made = allocate_node(self.arena, 0);
        // SAFETY: made just now, known to nobody.
        let right = unsafe { &*made };
        let kept = if appended.is_some() { SLOTS } else { SLOTS / 2 };
        for place in kept..SLOTS {
            right.set(place - kept, leaf.words[place].load(Relaxed), leaf.entries[place].load(Relaxed));
        }
        right.skip.store(leaf.skip.load(Relaxed), Relaxed);
        right.set_len(SLOTS - kept);
        if let Some(entry) = appended {
            // SAFETY: an entry of the tree.
            right.set(0, unsafe { Key::of_entry(entry) }.word(right.skip.load(Relaxed) as usize), entry);
            right.set_len(1);
        }
        let border = right.entries[0].load(Relaxed).cast_const();
        right.narrow(Bounds { low: border, ..bounds });
        right.link.store(leaf.link.load(Relaxed), Relaxed);

        parent.node.lock();
        leaf.lock();
        leaf.set_len(kept);
        leaf.narrow(Bounds { high: border, ..bounds });
        leaf.link.store(made, Release);
        parent.node.insert_child(parent.place, border, made);
        leaf.unlock();
        parent.node.unlock();
        if ptr::eq(leaf, self.last.get()) {
            self.last.set(made);
        }
    }

    fn split_inner(&self, parent: &Step<'_>, node: &Node, bounds: Bounds) {
        const KEPT: usize = SLOTS / 2;
        let made = allocate_node(self.arena, node.level);
        // SAFETY: made just now, known to nobody.
        let right = unsafe { &*made };
        let (from, to) = (node.children(), right.children());
        // The entry in the middle goes up; its child is the first one of the right half.
        let border = node.entries[KEPT].load(Relaxed).cast_const();
        right.link.store(from[KEPT].load(Relaxed), Relaxed);
        for (at, (place, child)) in from.iter().enumerate().skip(KEPT + 1).enumerate() {
            right.set(at, node.words[place].load(Relaxed), node.entries[place].load(Relaxed));
            to[at].store(child.load(Relaxed), Relaxed);
        }
        right.skip.store(node.skip.load(Relaxed), Relaxed);
        right.set_len(SLOTS - KEPT - 1);
        right.narrow(Bounds { low: border, ..bounds });

        parent.node.lock();
        node.lock();
        node.set_len(KEPT);
        node.narrow(Bounds { high: border, ..bounds });
        parent.node.insert_child(parent.place, border, made);
        node.unlock();
        parent.node.unlock();
    }

    /// The leaf between whose bounds `key` lies, and its version. With `strictly` the upper bound counts as inside and the
    /// lower one does not: the leaf has what comes before `key`.
    pub fn leaf_for(&self, key: &Key<'_>, strictly: bool) -> Result<(&Node, u32), Changed> {
        self.descend(|node| node.before(key, !strictly))
    }

    /// Descends to a leaf, and returns it with its version. `choose` gives the place of the child in each inner node.
    pub fn descend(&self, choose: impl Fn(&Node) -> Result<usize, Changed>) -> Result<(&Node, u32), Changed> {
        let root = self.root.load(Acquire);
        // SAFETY: the arena keeps nodes as long as the tree.
        let mut node = unsafe { &*root };
        let mut version = node.stable();
        if self.root.load(Acquire) != root {
            return Err(Changed);
        }
        while !node.is_leaf() {
            let child = node.child(choose(node)?)?;
            child.prefetch();
            let below = child.stable();
            node.check(version)?;
            (node, version) = (child, below);
        }
        Ok((node, version))
    }

    /// The leaf where `key` belongs, with its version, and the place there of the first entry that is not before `key`. None:
    /// that is in a further leaf, if there is one.
    ///
    /// An entry that is appended to a leaf changes no version. So the length is read before anything is compared. An
    /// entry that arrives later may be before `key`, and must not be taken for the answer.
    pub fn place_for(&self, key: &Key<'_>) -> Result<(&Node, u32, Option<usize>), Changed> {
        let (leaf, version) = self.leaf_for(key, false)?;
        let len = leaf.len();
        let place = leaf.before(key, false)?;
        Ok((leaf, version, (place < len).then_some(place)))
    }

    /// The first entry that is not before `key`, without a cursor. None also if it may be in a further leaf.
    pub fn find(&self, key: &Key<'_>) -> Option<*const u8> {
        again(|| {
            let (leaf, version, place) = self.place_for(key)?;
            let entry = place.map(|place| leaf.entry(place)).transpose()?;
            leaf.check(version)?;
            Ok(entry)
        })
    }
}

/// The result of a read by the writer, which nobody disturbs.
fn alone<T>(read: Result<T, Changed>) -> T {
    read.unwrap_or_else(|_| unreachable!("only the writer changes nodes"))
}
