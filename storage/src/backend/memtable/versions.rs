//! [`VersionTree`], the memtable's tree with a chain of versions at each key, behind a safe interface. The key index of
//! the module `mvcc` is one. Nothing is ever removed from it, so readers need neither locks nor reference counts.
//!
//! ```text
//! entry     pointer to the newest version | what `Key::of_entry` reads, with the sequence 0
//! version   Header | record
//! ```

use std::ffi::c_void;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::ptr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use parking_lot::Mutex;

use super::cursor::Cursor;
use super::key::Key;
use super::node::{Arena, prefetch};
use super::sync::{AtomicPtr, note_read, note_write};
use super::tree::Tree;
use crate::backend::{Direction, Span};
use crate::codec::put_varint;

const WORD: usize = size_of::<u64>();
/// A chunk has an eighth of the size of all earlier ones, within these bounds. Most tenants are small.
const CHUNK_BYTES_MIN: usize = 2 << 10;
const CHUNK_BYTES_MAX: usize = 1 << 20;
/// A search for an old version passes so many with one step.
const VERSIONS_PER_JUMP: u8 = 32;
/// A scan requests the newest version of a key so many keys ahead, because each one is a cache miss.
const KEYS_AHEAD: usize = 6;

/// Keys in order, each with its versions. Any number of threads read while one appends.
pub(crate) struct VersionTree {
    tree: Tree,
    /// Readers never take this lock.
    appender: Mutex<Appender>,
    bytes: AtomicUsize,
}

struct Appender {
    /// Owned. It is a raw pointer because the tree has it, too.
    chunks: *mut Chunks,
    scratch: Vec<u8>,
}

// SAFETY: nothing in the chunks belongs to a thread.
unsafe impl Send for Appender {}

impl Drop for Appender {
    fn drop(&mut self) {
        // SAFETY: it comes from a box, and the tree goes with it.
        drop(unsafe { Box::from_raw(self.chunks) });
    }
}

#[derive(Default)]
struct Chunks {
    chunks: Vec<Vec<MaybeUninit<u64>>>,
    /// Of the last chunk.
    used_words: usize,
    bytes: usize,
}

/// # Safety
/// `context` must point to [`Chunks`] that no other call uses.
unsafe extern "C" fn allocate(context: *mut c_void, bytes: usize) -> *mut u8 {
    // SAFETY: as above.
    let (own, words) = (unsafe { &mut *context.cast::<Chunks>() }, bytes.div_ceil(WORD));
    if own.chunks.last().is_none_or(|last| own.used_words + words > last.capacity()) {
        let capacity = words.max((own.bytes / 8).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX) / WORD);
        own.chunks.push(Vec::with_capacity(capacity));
        (own.used_words, own.bytes) = (0, own.bytes + capacity * WORD);
    }
    own.used_words += words;
    own.chunks.last_mut().expect("one has room").as_mut_ptr().wrapping_add(own.used_words - words).cast()
}

/// Invariant: `jump.revision <= older.revision <= revision`, where these are not null.
struct Header {
    older: *const Header,
    /// The nearest older version whose `number` is a multiple of [`VERSIONS_PER_JUMP`].
    jump: *const Header,
    revision: i64,
    value_len: u32,
    record_len: u8,
    number: u8,
}

/// One version of a key. It never changes.
#[derive(Copy, Clone)]
pub(crate) struct Version<'a>(*const Header, PhantomData<&'a VersionTree>);

impl<'a> Version<'a> {
    fn new(header: *const Header) -> Option<Self> {
        (!header.is_null()).then_some(Self(header, PhantomData))
    }

    fn header(self) -> &'a Header {
        note_read(self.0);
        // SAFETY: it was written before its address was published, and stays as long as the tree.
        unsafe { &*self.0 }
    }

    pub fn revision(self) -> i64 {
        self.header().revision
    }

    pub fn value_len(self) -> usize {
        self.header().value_len as usize
    }

    pub fn record(self) -> &'a [u8] {
        // SAFETY: it was written behind the header, in the same allocation.
        unsafe { std::slice::from_raw_parts(self.0.add(1).cast(), self.header().record_len.into()) }
    }

    pub fn older(self) -> Option<Self> {
        Self::new(self.header().older)
    }

    /// The oldest version above `revision`, among this one and the older ones. Adds the length of the way to `steps`.
    #[inline]
    pub fn first_after(self, revision: i64, steps: &mut usize) -> Option<Self> {
        let later = |header| Self::new(header).filter(|version| version.revision() > revision);
        let mut first = later(self.0)?;
        while let Some(older) = later(first.header().jump).or_else(|| later(first.header().older)) {
            first = older;
            *steps += 1;
        }
        Some(first)
    }
}

impl Default for VersionTree {
    fn default() -> Self {
        let chunks = Box::into_raw(Box::<Chunks>::default());
        // SAFETY: the chunks live as long as the tree, and are used only under the lock.
        let tree = unsafe { Tree::new(Arena { allocate, context: chunks.cast() }) };
        Self { tree, appender: Mutex::new(Appender { chunks, scratch: Vec::new() }), bytes: CHUNK_BYTES_MIN.into() }
    }
}

impl VersionTree {
    /// The memory that it takes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Makes each of `versions` in turn the newest one of `key`. Each has a revision, a short record and the length of a
    /// value. Revisions must not fall.
    pub fn append<'r>(&self, key: &[u8], versions: impl IntoIterator<Item = (i64, &'r [u8], usize)>) {
        let Appender { chunks, scratch } = &mut *self.appender.lock();
        let chunks = *chunks;
        let link = self.find(key).map(|entry| self.link(entry));
        let mut newest = link.map_or(ptr::null_mut(), |link| link.load(Relaxed));
        for (revision, record, value_len) in versions {
            let older = Version::new(newest).map(Version::header);
            assert!(older.is_none_or(|older| older.revision <= revision), "versions are appended in order");
            let header = Header {
                older: newest,
                jump: older.filter(|it| it.number % VERSIONS_PER_JUMP != 0).map_or(newest.cast_const(), |it| it.jump),
                revision,
                value_len: value_len.try_into().expect("values are far below 4 GiB"),
                record_len: record.len().try_into().expect("a record without its value is short"),
                number: older.map_or(1, |older| older.number.wrapping_add(1)),
            };
            // SAFETY: the lock is held. The allocation is aligned, and has room for both parts.
            newest = unsafe { place(chunks, header, record) };
            note_write(newest);
        }
        match link {
            Some(link) => link.store(newest, Release),
            None if newest.is_null() => {}
            None => {
                scratch.clear();
                put_varint(scratch, (key.len() + WORD) as u64);
                scratch.extend_from_slice(key);
                scratch.extend_from_slice(&[0; WORD]);
                // SAFETY: the lock is held, and what follows the link is an entry that never changes.
                unsafe { self.tree.insert(place(chunks, AtomicPtr::new(newest), scratch).add(1).cast()) };
            }
        }
        // SAFETY: the lock is held.
        self.bytes.store(unsafe { (*chunks).bytes }, Relaxed);
    }

    /// The newest version of `key`.
    pub fn newest(&self, key: &[u8]) -> Option<Version<'_>> {
        Version::new(self.link(self.find(key)?).load(Acquire))
    }

    /// The keys of `span` with their newest versions. It has all that was appended before this call, and perhaps more.
    pub fn scan<'a>(&'a self, span: Span<'a>, direction: Direction) -> impl Iterator<Item = (&'a [u8], Version<'a>)> {
        // SAFETY: the result borrows the tree.
        let mut cursor = unsafe { Cursor::new(&self.tree) };
        match (direction, span.end) {
            (Direction::Forward, _) => cursor.seek(&Key { user: span.start, sequence: 0 }),
            // A higher sequence comes first, so this excludes the end.
            (Direction::Backward, Some(end)) => cursor.seek_for_prev(&Key { user: end, sequence: 1 }),
            (Direction::Backward, None) => cursor.seek_to_last(),
        }
        std::iter::from_fn(move || {
            let entry = cursor.entry()?;
            let key = self.key(entry);
            let is_inside = match direction {
                Direction::Forward => {
                    if let Some(ahead) = cursor.ahead(KEYS_AHEAD) {
                        prefetch(self.link(ahead).load(Relaxed).cast());
                    }
                    cursor.next();
                    span.end.is_none_or(|end| key < end)
                }
                Direction::Backward => {
                    cursor.prev();
                    key >= span.start
                }
            };
            is_inside.then_some((key, Version::new(self.link(entry).load(Acquire))?))
        })
    }

    fn find(&self, key: &[u8]) -> Option<*const u8> {
        // Each leaf begins with its lower bound, so an equal key is never in a further leaf.
        self.tree.find(&Key { user: key, sequence: 0 }).filter(|entry| self.key(*entry) == key)
    }

    fn key(&self, entry: *const u8) -> &[u8] {
        // SAFETY: the callers pass entries of this tree.
        unsafe { Key::of_entry(entry) }.user
    }

    fn link(&self, entry: *const u8) -> &AtomicPtr<Header> {
        // SAFETY: the callers pass entries of this tree, each of which `append` has placed behind its link.
        unsafe { &*entry.cast::<AtomicPtr<Header>>().sub(1) }
    }
}

/// Allocates `head`, followed by `rest`.
///
/// # Safety
/// As for [`allocate`].
unsafe fn place<T>(chunks: *mut Chunks, head: T, rest: &[u8]) -> *mut T {
    const { assert!(align_of::<T>() <= align_of::<u64>()) };
    // SAFETY: the allocation is new, is aligned for `T`, and has room for both.
    unsafe {
        let start = allocate(chunks.cast(), size_of::<T>() + rest.len()).cast::<T>();
        start.write(head);
        ptr::copy_nonoverlapping(rest.as_ptr(), start.add(1).cast(), rest.len());
        start
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::AtomicI64;

    use daymark_test_support::cases;
    use proptest::prelude::*;

    use super::*;

    /// Some keys are prefixes of others, and some are larger than a chunk.
    fn key(number: u16) -> Vec<u8> {
        format!("prefix/{number}").repeat(if number % 97 == 1 { 300 } else { 1 }).into()
    }

    proptest! {
        #![proptest_config(cases!(8))]

        #[test]
        fn it_equals_a_map_of_lists(
            keys in prop::collection::vec(prop_oneof![0..2_u16, 0..3000_u16], 0..3000),
            reads in prop::collection::vec((0..3000_u16, prop::option::of(0..3000_u16), 0..1500_i64), 10),
        ) {
            let (tree, mut model) = (VersionTree::default(), BTreeMap::<_, Vec<usize>>::new());
            for (place, key) in keys.into_iter().map(key).enumerate() {
                tree.append(&key, [(place as i64 / 2, &place.to_le_bytes()[..], place)]);
                model.entry(key).or_default().push(place);
            }
            for (start, end, revision) in reads {
                let (start, end) = (key(start), end.map(key));
                let span = Span { start: &start, end: end.as_deref() };
                let inside = model.keys().filter(|key| **key >= start && end.as_ref().is_none_or(|end| *key < end));
                prop_assert!(tree.scan(span, Direction::Forward).map(|(key, _)| key).eq(inside.clone()));
                prop_assert!(tree.scan(span, Direction::Backward).map(|(key, _)| key).eq(inside.rev()));
                prop_assert_eq!(tree.newest(&start).is_some(), model.contains_key(&start));
                for (key, places) in &model {
                    let mut steps = 0;
                    let first = tree.newest(key).unwrap().first_after(revision, &mut steps);
                    let expected = places.iter().copied().find(|place| *place as i64 / 2 > revision);
                    prop_assert_eq!(first.map(Version::value_len), expected);
                    prop_assert!(first.is_none_or(|it| it.record() == it.value_len().to_le_bytes()) && steps < 64);
                }
            }
        }
    }

    #[test]
    fn a_reader_sees_all_that_was_appended_before_it_began() {
        const KEYS: i64 = 5003;
        let (tree, published) = (VersionTree::default(), AtomicI64::new(0));
        let key_at = |revision: i64| key((revision * 1237 % KEYS) as u16);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for revision in 1..=2 * KEYS {
                    tree.append(&key_at(revision), [(revision, &b""[..], 0)]);
                    published.store(revision, Release);
                }
            });
            for direction in [Direction::Forward, Direction::Backward].repeat(20) {
                let revision = published.load(Acquire);
                let existed = |newest: Version<'_>| newest.older().unwrap_or(newest).revision() <= revision;
                let found = tree.scan(Span::ALL, direction).filter(|(_, newest)| existed(*newest));
                assert_eq!(found.count() as i64, revision.min(KEYS));
                assert!((1..=revision).step_by(50).all(|revision| tree.newest(&key_at(revision)).is_some()));
            }
        });
    }
}
