//! [`Cursor`], with which RocksDB's iterators walk a [`Tree`] while it grows.

use std::ptr;
use std::sync::atomic::Ordering::Acquire;

use super::key::Key;
use super::node::{Changed, Node, SLOTS, again, between, prefetch};
use super::tree::Tree;

/// A search from the root costs about as much as passing so many leaves.
const LEAVES_PER_SEEK: usize = 3;

/// A position in a tree. A cursor works on a copy of one leaf, so it sees every entry that was inserted before its seek,
/// and perhaps later ones. `bridge.cc` has the same layout.
#[repr(C)]
pub(super) struct Cursor {
    tree: *const Tree,
    /// The leaf after the copied one.
    next: *const Node,
    /// The index in `entries`. From `len` on, the cursor is at no entry.
    place: u32,
    len: u32,
    entries: [*const u8; SLOTS],
}

impl Cursor {
    /// Creates a cursor that is at no entry.
    ///
    /// # Safety
    /// The tree must outlive it.
    pub unsafe fn new(tree: *const Tree) -> Self {
        Self { tree, next: ptr::null(), place: 0, len: 0, entries: [ptr::null(); SLOTS] }
    }

    /// The entry that the cursor is at.
    pub fn entry(&self) -> Option<*const u8> {
        self.ahead(0)
    }

    /// The entry so many `places` further, if it is in the same leaf.
    pub fn ahead(&self, places: usize) -> Option<*const u8> {
        self.entries[..self.len as usize].get(self.place as usize + places).copied()
    }

    fn tree<'a>(&self) -> &'a Tree {
        // SAFETY: promised by whoever made it.
        unsafe { &*self.tree }
    }

    /// The first entry.
    pub fn seek_to_first(&mut self) {
        self.take(self.tree().first);
        self.place = 0;
    }

    /// The last entry.
    pub fn seek_to_last(&mut self) {
        let tree = self.tree();
        again(|| {
            let (leaf, version) = tree.descend(|node| Ok(node.len()))?;
            self.copy(leaf, version)
        });
        self.place = self.len.saturating_sub(1);
    }

    /// The first entry that is not before `key`.
    pub fn seek(&mut self, key: &Key<'_>) {
        let tree = self.tree();
        let place = again(|| {
            let (leaf, version, place) = tree.place_for(key)?;
            self.copy(leaf, version)?;
            Ok(place)
        });
        match place {
            Some(place) => self.place = place as u32,
            None => self.next_leaf(),
        }
    }

    /// The last entry that is not behind `key`.
    pub fn seek_for_prev(&mut self, key: &Key<'_>) {
        self.seek_before(key, true);
    }

    /// One entry further.
    pub fn next(&mut self) {
        self.place += 1;
        if self.place >= self.len {
            self.next_leaf();
        }
    }

    /// As [`Cursor::next`], but passes all older entries of the current key if the current one's sequence is at most
    /// `visible`.
    pub fn next_unreplaced(&mut self, visible: u64) {
        // SAFETY: entries stay as long as the tree.
        let key_of = |entry: *const u8| unsafe { Key::of_entry(entry) };
        let Some(key) = self.entry().map(key_of) else { return };
        // Neighbours mostly differ in their last byte.
        let is_same = |user: &[u8]| user.last() == key.user.last() && user == key.user;
        let is_older = |entry: &*const u8| is_same(key_of(*entry).user);
        self.next();
        if key.sequence > visible || !self.entry().as_ref().is_some_and(is_older) {
            return;
        }
        for _ in 0..LEAVES_PER_SEEK {
            let rest = &self.entries[self.place as usize..self.len as usize];
            if !rest.last().is_some_and(is_older) {
                self.place += rest.partition_point(is_older) as u32;
                return;
            }
            self.next_leaf();
        }
        self.seek(&Key { sequence: 0, ..key });
    }

    /// The first entry of the next leaf.
    pub fn next_leaf(&mut self) {
        match self.next.is_null() {
            true => self.len = 0,
            false => {
                self.take(self.next);
                self.fetch();
            }
        }
        self.place = 0;
    }

    /// One entry back.
    pub fn prev(&mut self) {
        if self.place > 0 {
            self.place -= 1;
            return;
        }
        let Some(entry) = self.entry() else { return };
        // SAFETY: entries stay as long as the tree.
        let key = unsafe { Key::of_entry(entry) };
        self.seek_before(&key, false);
    }

    /// The last entry before `key`, or equal to it.
    fn seek_before(&mut self, key: &Key<'_>, or_equal: bool) {
        let tree = self.tree();
        let before = again(|| {
            let (leaf, version) = tree.leaf_for(key, !or_equal)?;
            let before = leaf.before(key, or_equal)?;
            self.copy(leaf, version)?;
            Ok(before as u32)
        });
        match before.checked_sub(1) {
            Some(place) => self.place = place,
            // Only the first leaf may have nothing that is small enough.
            None => (self.place, self.len, self.next) = (0, 0, ptr::null()),
        }
    }

    /// Prefetches the beginnings of all entries. A reader that goes from leaf to leaf needs most of them.
    fn fetch(&self) {
        self.entries[..self.len as usize].iter().for_each(|entry| prefetch(*entry));
    }

    fn take(&mut self, leaf: *const Node) {
        // SAFETY: the arena keeps nodes as long as the tree.
        let leaf = unsafe { &*leaf };
        again(|| self.copy(leaf, leaf.stable()));
    }

    fn copy(&mut self, leaf: &Node, version: u32) -> Result<(), Changed> {
        let len = leaf.len();
        between();
        for (to, from) in self.entries[..len].iter_mut().zip(&leaf.entries) {
            *to = from.load(Acquire);
        }
        between();
        self.next = leaf.link.load(Acquire);
        leaf.check(version)?;
        self.len = len as u32;
        Ok(())
    }
}
