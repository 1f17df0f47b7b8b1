//! The watch engine delivers events to watchers. This module defines the data that the engine keeps about them. An
//! [`Interest`] is what a client watches: a key range and options. Watchers with the same interest form a [`Group`], so
//! that an event is matched and encoded once for all of them. A [`Watcher`] records up to which revision a single
//! watcher has received its events.
//!
//! The engine's *cursor* is the last revision that the engine has processed. A watcher is *live* if it has received all
//! of its events up to the cursor, and *behind* if it still needs some of them.

use std::num::NonZeroU32;

use bytes::Bytes;
use daymark_api::etcdserverpb::WatchCreateRequest;
use daymark_api::etcdserverpb::watch_create_request::FilterType;
use daymark_storage::mvcc::{Event, EventKind, KeyRange, RangeEnd};
use slotmap::SlotMap;
use smallvec::SmallVec;

use super::{Options, SlotKey};
use crate::matcher::Matcher;

/// The memory that is charged for a watcher, without its key range. This is the worst case, right after the tables of
/// watchers have grown. Before the tables grow, a watcher takes some 200 bytes, or 100 if many have the same range.
pub const WATCHER_BYTES: usize = 1024;

/// A set of options and state bits. Those marked "Group" are stored in [`Interest::flags`], and those marked "Watcher"
/// in [`Watcher::flags`].
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flags(u16);

impl Flags {
    /// Group: put events are filtered out.
    pub const NO_PUT: Self = Self(1);
    /// Group: delete events are filtered out.
    pub const NO_DELETE: Self = Self(2);
    /// Group: events carry the previous value.
    pub const PREV_KV: Self = Self(4);
    /// Group: large responses may be split into fragments.
    pub const FRAGMENT: Self = Self(8);
    /// Watcher: the client has set `progress_notify`.
    pub const PROGRESS: Self = Self(16);
    /// Watcher: it has received no event in the current interval between periodic progress responses. If it also has
    /// `PROGRESS`, a progress response is due at the end of the interval.
    pub const QUIET: Self = Self(32);
    /// Watcher: its start revision did not exist yet when the watcher was created. The bit is cleared when the watcher
    /// receives an event or a progress response, or falls behind.
    pub const FUTURE: Self = Self(64);
    /// Watcher: it is behind, and looking up the history of its keys one by one has proved too expensive. Until it is
    /// live again, its events are found by scanning all changes.
    pub const SCANS: Self = Self(128);
    /// Watcher: it serves a bookmark (a stored position from which a client resumes) and gets events only while it is
    /// live. The bookmark service keeps a stored copy of the events, and sends any missed events from that copy.
    pub const BOOKMARK: Self = Self(256);

    /// Whether all bits of `other` are set.
    pub fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Sets or clears the bits of `other`.
    pub fn set(&mut self, other: Self, on: bool) {
        self.0 = if on { self.0 | other.0 } else { self.0 & !other.0 };
    }

    /// Whether the filters of the group let an event of this kind through.
    pub fn lets_through(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.has(Self::NO_PUT),
            EventKind::Delete => !self.has(Self::NO_DELETE),
        }
    }
}

/// Where the next events of a watcher come from.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum WatcherState {
    /// It is up to date and receives new events as soon as they reach the engine.
    Live,
    /// Its start revision is later than the revision after the cursor, so there is nothing to deliver yet.
    Future,
    /// It is behind, and waits in the queue of `CatchUp` to be served from recent events in memory or from disk.
    Queued,
    /// It is behind, and gets its events from a read of history. That read may be in preparation, running or finished.
    Scanned,
    /// It is behind, and the send queue of its stream is full. The watcher waits until its client reads responses.
    Parked,
    /// A compaction cancelled it. Only its id is still in use.
    Compacted,
    /// It has [`Flags::BOOKMARK`] and has fallen behind. The engine sends it nothing more, and the bookmark service
    /// takes over.
    HandedBack,
}

/// One watcher of a watch stream. It takes only tens of bytes, because it has no queue of events: it records which
/// revision it needs next.
///
/// Invariants: `next_revision` only grows; every matching event below `next_revision` was handed to the stream; a live
/// watcher has received everything up to the engine's cursor.
#[derive(Debug)]
pub struct Watcher {
    // These fields never change.
    /// The stream that receives its responses.
    pub stream: SlotKey,
    /// Its group in [`Groups::rows`].
    pub group: SlotKey,
    /// The id by which the client knows it.
    pub watch_id: i64,
    // These fields change.
    /// The first revision that it may still need. For a live watcher, this advances only when it gets an event or a
    /// progress response.
    pub next_revision: i64,
    pub state: WatcherState,
    /// Its index in [`Group::live`], while it is live.
    pub live_index: u32,
    pub flags: Flags,
}

impl Watcher {
    /// Whether the watcher is live and has received every event up to `cursor`, so that it may get a progress response
    /// with that revision. False if the watcher has `Flags::FUTURE` and `cursor` is below its start revision. Also
    /// false if the watcher was created without a start revision and `cursor` is below the revision in its `created`
    /// response.
    pub fn has_seen(&self, cursor: i64) -> bool {
        let is_future = self.flags.has(Flags::FUTURE);
        let least = if is_future { self.next_revision } else { self.next_revision - 1 };
        self.state == WatcherState::Live && cursor >= least
    }

    /// Records that it gets a progress response with the revision `cursor`.
    pub fn note_progress(&mut self, cursor: i64) {
        debug_assert!(self.has_seen(cursor));
        self.next_revision = cursor + 1;
        self.flags.set(Flags::FUTURE, false);
    }
}

/// What the watchers of a group have in common: a key range and options. The range takes a third of the memory of a
/// [`KeyRange`]. This matters because most groups have only one watcher.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interest {
    /// The start of the range, followed by its end if that is [`End::Before`].
    keys: Box<[u8]>,
    start_len: u32,
    end: End,
    /// The options: only `NO_PUT`, `NO_DELETE`, `PREV_KV` and `FRAGMENT` may be set.
    pub flags: Flags,
}

/// The kinds of [`RangeEnd`]. The end of a prefix follows from its start.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Point,
    Prefix,
    Before,
    Open,
}

/// The requested key range is empty.
#[derive(Debug, PartialEq, Eq)]
pub struct EmptyRange;

impl Interest {
    /// Creates an interest in `range` with the group options in `flags`. The keys are copied, because they are slices
    /// of a request. Otherwise the whole request, which may be large, would stay in memory as long as the watcher.
    pub fn new(range: &KeyRange, flags: Flags) -> Self {
        let (end, end_key) = match &range.end {
            RangeEnd::Point => (End::Point, &[][..]),
            end if *end == KeyRange::prefix(&range.start).end => (End::Prefix, &[][..]),
            RangeEnd::Before(end) => (End::Before, &end[..]),
            RangeEnd::Open => (End::Open, &[][..]),
        };
        Self { keys: [&range.start[..], end_key].concat().into(), start_len: range.start.len() as u32, end, flags }
    }

    /// Takes the range and options from a create request. An empty key means the first possible key, and unknown
    /// filters are ignored.
    pub fn from_request(create: &WatchCreateRequest) -> Result<Self, EmptyRange> {
        let key = if create.key.is_empty() { &Bytes::from_static(&[0]) } else { &create.key };
        let range = KeyRange::from_wire(key, &create.range_end);
        if range.is_empty() {
            return Err(EmptyRange);
        }
        let mut flags = Flags::default();
        flags.set(Flags::NO_PUT, create.filters.contains(&(FilterType::Noput as i32)));
        flags.set(Flags::NO_DELETE, create.filters.contains(&(FilterType::Nodelete as i32)));
        flags.set(Flags::PREV_KV, create.prev_kv);
        flags.set(Flags::FRAGMENT, create.fragment);
        Ok(Self::new(&range, flags))
    }

    /// A copy of the key range.
    pub fn range(&self) -> KeyRange {
        let mut start = Bytes::copy_from_slice(&self.keys);
        let end = match self.end {
            End::Point => RangeEnd::Point,
            End::Prefix => return KeyRange::prefix(&start),
            End::Before => RangeEnd::Before(start.split_off(self.start_len as usize)),
            End::Open => RangeEnd::Open,
        };
        KeyRange { start, end }
    }

    /// The start of the range, or `None` if the client watches a single key.
    pub fn start_of_range(&self) -> Option<&[u8]> {
        (self.end != End::Point).then(|| &self.keys[..self.start_len as usize])
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        let (start, end) = self.keys.split_at(self.start_len as usize);
        match self.end {
            End::Point => key == start,
            End::Prefix => key.starts_with(start),
            End::Before => start <= key && key < end,
            End::Open => start <= key,
        }
    }

    /// Whether the event is in the range and passes the filters.
    pub fn wants(&self, event: &Event) -> bool {
        self.flags.lets_through(event.kind) && self.contains(&event.kv.key)
    }

    /// An upper bound on the memory of one watcher with this interest. This amount counts against the memory limits for
    /// the watchers of a stream and of an engine.
    pub fn bytes(&self) -> usize {
        WATCHER_BYTES + self.keys.len()
    }
}

/// Watchers with the same interest. They share matching and encoding.
pub struct Group {
    pub interest: Interest,
    /// Its live watchers, in no order.
    pub live: SmallVec<SlotKey, 1>,
    /// The number of all its watchers. The group is removed with the last one.
    pub watchers: u32,
    /// While the engine delivers a revision, it builds a list with the encoded events of each matching group. This is
    /// the position of this group in that list, counted from 1. `None` at all other times.
    pub payload: Option<NonZeroU32>,
}

/// All groups of one engine.
#[derive(Default)]
pub struct Groups {
    /// The groups, by the [`SlotKey`] with which watchers refer to them.
    pub rows: SlotMap<SlotKey, Group>,
    /// Finds the groups whose range may contain the key of an event.
    pub matcher: Matcher<SlotKey>,
    /// The number of live watchers in all groups.
    pub live: usize,
}

impl Groups {
    /// Counts one more watcher in the group of `interest`, and creates that group if needed. Returns the group's key.
    pub fn join(&mut self, interest: Interest) -> SlotKey {
        let range = interest.range();
        if let Some(key) = self.matcher.similar(&range).find(|key| self.rows[*key].interest == interest) {
            self.rows[key].watchers += 1;
            return key;
        }
        let key = self.rows.insert(Group { interest, live: SmallVec::new(), watchers: 1, payload: None });
        self.matcher.insert(&range, key);
        key
    }

    /// Returns the size at which a response to `group` is split, or `usize::MAX` if the group has not asked for
    /// fragments.
    pub fn fragment_bytes(&self, group: SlotKey, options: &Options) -> usize {
        let splits = self.rows[group].interest.flags.has(Flags::FRAGMENT);
        if splits { options.fragment_bytes } else { usize::MAX }
    }

    /// Counts one watcher less in the group `key`. The group is removed with its last watcher.
    pub fn leave(&mut self, key: SlotKey) {
        self.rows[key].watchers -= 1;
        if self.rows[key].watchers == 0 {
            let group = self.rows.remove(key).expect("its last watcher leaves it now");
            assert!(group.live.is_empty());
            self.matcher.remove(&group.interest.range(), key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_takes_tens_of_bytes() {
        assert!(size_of::<Watcher>() <= 40, "{}", size_of::<Watcher>());
        assert!(size_of::<Group>() <= 56, "{}", size_of::<Group>());
    }

    /// Right after a hash table has grown, it is half empty.
    #[test]
    fn a_lone_watcher_takes_no_more_memory_than_counted() {
        let in_stream = size_of::<(i64, SlotKey)>();
        let in_matcher = size_of::<(u64, SlotKey)>();
        let bytes = 2 * (size_of::<Watcher>() + in_stream + in_matcher + size_of::<Group>());
        assert!(bytes <= WATCHER_BYTES, "{bytes}");
    }

    #[test]
    fn groups_end_with_their_last_watcher() {
        let mut groups = Groups::default();
        let interest = Interest::new(&KeyRange::prefix(b"a"), Flags::PREV_KV);
        let group = groups.join(interest.clone());
        assert_eq!(groups.join(interest.clone()), group);
        assert_ne!(groups.join(Interest { flags: Flags::default(), ..interest.clone() }), group);
        groups.leave(group);
        assert!(groups.rows.get(group).is_some());
        groups.leave(group);
        assert!(groups.rows.get(group).is_none() && groups.rows.len() == 1);
        assert_ne!(groups.join(interest), group, "a new group has a new name");
    }
}
