//! Reads past events from disk for watchers that are behind. The module `catch_up` puts the key ranges and filters of
//! these watchers into [`Interests`], and calls [`Chunk::read`] on a thread pool. The resulting [`Chunk`] holds the
//! events, and tells which group wants which of them. A *group* is the set of all watchers with the same key range and
//! options, and is identified by a [`SlotKey`].

use std::sync::Arc;

use daymark_core::memory::Use;
use daymark_core::response::PIECE_BYTES;
use daymark_storage::mvcc::{Event, KeyHistoryBounds, Keyspace, Pin, ReadError};
use hashbrown::HashMap;

use super::SlotKey;
use super::large_revision::{EventSpan, GroupEvents};
use super::watcher::{Flags, Interest};
use crate::draft::event_len;
use crate::matcher::Matcher;

/// A sorted list of *matches*. A match is a pair of a group and the index of an event that the group wants.
pub type Matches = Vec<(SlotKey, u32)>;

/// A chunk ends once its [`Matches`] list has about this many entries. A limit on the number of events would not be
/// enough, because any number of groups may want the same event.
pub const MATCHES_MAX: usize = 1 << 16;

/// History is read by key only for more revisions than this. A scan of fewer takes a few milliseconds.
const BY_KEY_REVISIONS_MIN: usize = 4096;
/// A change that is looked up by key costs about as much as this many in a scan.
const LOOK_UP_COST: usize = 4;

/// Where chunks are read from.
pub struct History {
    pub keyspace: Arc<Keyspace>,
    pub pin: Arc<Pin>,
    /// Whether the streams have room for encoded events.
    pub has_room: bool,
}

/// The key ranges and filters of the groups that are served together.
#[derive(Default)]
pub struct Interests {
    groups: HashMap<SlotKey, Interest>,
    matcher: Matcher<SlotKey>,
    /// Whether some group wants previous values.
    with_prev: bool,
}

impl Interests {
    /// Adds a group unless it is there already.
    pub fn add(&mut self, group: SlotKey, interest: &Interest) {
        self.groups.entry(group).or_insert_with(|| {
            self.matcher.insert(&interest.range(), group);
            self.with_prev |= interest.flags.has(Flags::PREV_KV);
            interest.clone()
        });
    }

    /// Finds which groups want which of `events`, which must be in revision order. Stops after the revision that brings
    /// the number of matches to `matches_max`. Returns the matches, and how many of `events` were examined.
    pub fn match_events(&self, events: &[&Event], matches_max: usize) -> (Matches, usize) {
        let mut matches = Matches::new();
        let mut index = 0_u32;
        for of_revision in events.chunk_by(|one, next| one.kv.mod_revision == next.kv.mod_revision) {
            if matches.len() >= matches_max {
                break;
            }
            for event in of_revision {
                self.matcher.find(&event.kv.key, |group| {
                    if self.groups[&group].wants(event) {
                        matches.push((group, index));
                    }
                });
                index += 1;
            }
        }
        matches.sort_unstable();
        (matches, index as usize)
    }

    fn wants(&self, key: &[u8]) -> bool {
        let mut is_wanted = false;
        self.matcher.find(key, |group| is_wanted |= self.groups[&group].contains(key));
        is_wanted
    }
}

/// The result of one read of history: the events that a set of groups wants from a range of revisions.
///
/// Invariant: if a group occurs in `matches`, the chunk has every event in `from..next_revision` that the group wants.
#[derive(Default)]
pub struct Chunk {
    /// The first revision that the chunk covers.
    pub from: i64,
    /// The revision after the last one that the chunk covers.
    pub next_revision: i64,
    pub events: Vec<Event>,
    /// Which group wants which element of `events`.
    pub matches: Matches,
    pub source: Source,
    /// Whether `events` include a large revision, which only a read by key leaves there.
    pub needs_room: bool,
    /// If the chunk is one large revision, it has its events here instead.
    pub large: HashMap<SlotKey, GroupEvents>,
}

/// How a chunk was read.
#[derive(Default)]
pub enum Source {
    /// By scanning all changes in revision order. The chunk covers all requested groups.
    #[default]
    Scan,
    /// Like `Scan`, because a read by key (see `Keys`) has exceeded its bounds.
    ScanInstead,
    /// By key, that is, by looking up the history of each watched key. The chunk covers only
    /// these groups. Beside each are the bytes of its events.
    Keys(HashMap<SlotKey, usize>),
}

impl Chunk {
    /// Reads the events that `interests` want in the revisions `from..=to`. Looks up the history of each watched key if
    /// `may_read_by_key` is set and the lookups are cheaper than a scan. Otherwise scans all changes.
    ///
    /// A scan stops at about `bytes_max` bytes of events, so its chunk may end before `to`. A chunk that was read by key
    /// may omit groups instead, see [`Source::Keys`].
    pub fn read(
        history: &History,
        (from, to): (i64, i64),
        interests: &Interests,
        may_read_by_key: bool,
        bytes_max: usize,
    ) -> Result<Self, ReadError> {
        let keyspace = &*history.keyspace;
        let revisions = (to + 1 - from).max(0) as usize;
        // At the compact revision only a scan finds the deletes. The next chunk may be read by key.
        if !may_read_by_key || revisions < BY_KEY_REVISIONS_MIN || from <= keyspace.compact_revision() {
            return Self::scan(history, from, to, interests, bytes_max);
        }
        // All groups together may cost as much as the scan that they would share.
        let share = revisions / interests.groups.len().max(1);
        let changes_max = revisions / LOOK_UP_COST;
        let bounds = KeyHistoryBounds {
            unchanged_keys_max: share,
            changes_max,
            // The more ranges are read together, the more of them lie in the same block of history.
            bytes_wanted: Use::JobBuffer.bytes() / 8 * 3,
            bytes_max: Use::JobBuffer.bytes() / 2,
        };
        // Neighbouring ranges share blocks of the backend.
        let mut groups: Vec<_> = interests.groups.iter().collect();
        groups.sort_unstable_by_key(|(_, interest)| *interest);
        let ranges = groups.iter().map(|(_, interest)| (interest.range(), interest.flags.has(Flags::PREV_KV)));
        let found = keyspace.history_by_key(ranges, from..=to, bounds)?;
        // A compaction may have come in between, and have taken previous values that the pin still has.
        if from <= keyspace.compact_revision() {
            return Self::scan(history, from, to, interests, bytes_max);
        }
        let events = Vec::with_capacity(found.iter().map(Vec::len).sum());
        let (mut chunk, mut read) = (Self { from, next_revision: to + 1, events, ..Self::default() }, HashMap::new());
        for ((group, interest), events) in groups.into_iter().zip(found) {
            let bytes = read.entry(*group).or_default();
            for event in events.into_iter().filter(|event| interest.wants(event)) {
                *bytes += event.byte_len();
                chunk.matches.push((*group, chunk.events.len() as u32));
                chunk.events.push(event);
            }
        }
        let is_large = |matches: &[(SlotKey, u32)]| {
            matches.iter().map(|(_, index)| chunk.events[*index as usize].byte_len()).sum::<usize>() > PIECE_BYTES
        };
        let revision = |(group, index): &(SlotKey, u32)| (*group, chunk.events[*index as usize].kv.mod_revision);
        chunk.needs_room = chunk.matches.chunk_by(|one, next| revision(one) == revision(next)).any(is_large);
        if read.is_empty() || (chunk.needs_room && !history.has_room) {
            let chunk = Self::scan(history, from, to, interests, bytes_max)?;
            return Ok(Self { source: Source::ScanInstead, ..chunk });
        }
        chunk.matches.sort_unstable();
        Ok(Self { source: Source::Keys(read), ..chunk })
    }

    /// Scans up to revision `to`, or as far as `bytes_max` allows. A large revision gets a chunk of its own.
    fn scan(history: &History, from: i64, to: i64, interests: &Interests, bytes_max: usize) -> Result<Self, ReadError> {
        let (History { keyspace, pin, .. }, wants) = (history, |key: &[u8]| interests.wants(key));
        let history = pin.history_where(keyspace, from..=to, &wants, interests.with_prev, bytes_max, PIECE_BYTES)?;
        if history.next_revision == from && from <= to {
            return Self::large_revision(pin, from, interests);
        }
        let mut next_revision = history.next_revision;
        let mut events: Vec<Event> = history.events_by_revision.into_iter().flat_map(|(_, events)| events).collect();
        let (matches, covered) = interests.match_events(&events.iter().collect::<Vec<_>>(), MATCHES_MAX);
        if let Some(event) = events.get(covered) {
            next_revision = event.kv.mod_revision;
            events.truncate(covered);
        }
        Ok(Self { from, next_revision, events, matches, ..Self::default() })
    }

    fn large_revision(pin: &Arc<Pin>, revision: i64, interests: &Interests) -> Result<Self, ReadError> {
        let mut spans = HashMap::<SlotKey, Vec<EventSpan>>::new();
        pin.for_each_event(revision, 0..=i64::MAX, &|key| interests.wants(key), interests.with_prev, &mut |outline| {
            interests.matcher.find(&outline.event.kv.key, |group| {
                let interest = &interests.groups[&group];
                if interest.wants(&outline.event) {
                    let bytes = event_len(&outline, interest.flags.has(Flags::PREV_KV));
                    EventSpan::add(spans.entry(group).or_default(), outline.event.sub, bytes);
                }
            });
        })?;
        let events = |(group, spans)| (group, GroupEvents::new(pin, revision, &interests.groups[&group], spans));
        let large = spans.into_iter().map(events).collect();
        Ok(Self { from: revision, next_revision: revision + 1, large, ..Self::default() })
    }

    /// The bytes of the events that only `group` gets. That is 0 after a scan, whose events are few and shared.
    pub fn own_bytes(&self, group: SlotKey) -> usize {
        match &self.source {
            Source::Keys(groups) => groups.get(&group).copied().unwrap_or(0),
            Source::Scan | Source::ScanInstead => 0,
        }
    }

    /// Whether the chunk can serve a watcher that belongs to `group` and needs the events from `next_revision` on.
    pub fn has_next_events(&self, group: SlotKey, next_revision: i64) -> bool {
        let is_covered = (self.from..self.next_revision).contains(&next_revision);
        is_covered
            && (self.matches.binary_search_by_key(&group, |(group, _)| *group).is_ok()
                || self.large.contains_key(&group))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use daymark_storage::mvcc::{EventKind, KeyRange, KeyValue, RangeEnd};
    use slotmap::SlotMap;

    use super::*;

    fn event(key: &'static str, mod_revision: i64) -> Event {
        let kv = KeyValue { key: Bytes::from_static(key.as_bytes()), mod_revision, ..KeyValue::default() };
        Event { kind: EventKind::Put, kv, prev: None, sub: 0 }
    }

    #[test]
    fn matching_ends_after_a_whole_revision() {
        let (mut names, mut interests) = (SlotMap::<SlotKey, ()>::default(), Interests::default());
        for number in 0..MATCHES_MAX / 2 {
            let flags = if number == 0 { Flags::NO_PUT } else { Flags::default() };
            let end = RangeEnd::Before(format!("a{number:06}").into());
            let range = KeyRange { start: Bytes::from_static(b"a"), end };
            interests.add(names.insert(()), &Interest::new(&range, flags));
        }
        let events = [event("a", 2), event("b", 2), event("a", 2), event("a", 4), event("a", 5)];
        let (matches, covered) = interests.match_events(&events.iter().collect::<Vec<_>>(), MATCHES_MAX);
        assert_eq!((matches.len(), covered), (3 * (MATCHES_MAX / 2 - 1), 4));
        assert!(matches.is_sorted() && matches.iter().all(|(_, index)| [0, 2, 3].contains(index)));
    }
}
