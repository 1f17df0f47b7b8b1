//! Sends a revision that is too large to be built for each watcher that is behind, such as the delete of a range. One
//! pass over its undo records gives the lengths of its events, and each stream then reads them as it sends them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::error::Error;
use daymark_core::request::Backlog;
use daymark_core::response::{PIECE_BYTES, Piece, changed};
use daymark_storage::mvcc::{Event, Pin};

use super::watcher::{Flags, Interest};
use super::{Engine, SlotKey, encode};
use crate::draft::Draft;

/// Whether the `events` of one revision, which are in memory, have no room to be encoded there, too.
#[inline]
pub(super) fn lacks_room<'a>(events: impl IntoIterator<Item = &'a Event>, backlog: &Backlog) -> bool {
    let bytes: usize = events.into_iter().map(Event::byte_len).sum();
    bytes > PIECE_BYTES && bytes > backlog.room()
}

/// Consecutive events of one revision, which become one piece.
#[derive(Copy, Clone)]
pub struct EventSpan {
    pub first_sub: i64,
    pub last_sub: i64,
    pub events: usize,
    pub bytes: usize,
}

impl EventSpan {
    /// Adds the event at the position `sub`, which takes `bytes` in a response, to the last of `spans` or to a new one.
    pub fn add(spans: &mut Vec<Self>, sub: i64, bytes: usize) {
        match spans.last_mut().filter(|last| last.bytes + bytes <= PIECE_BYTES) {
            Some(last) => *last = Self { last_sub: sub, events: last.events + 1, bytes: last.bytes + bytes, ..*last },
            None => spans.push(Self { first_sub: sub, last_sub: sub, events: 1, bytes }),
        }
    }

    fn read(self, pin: &Pin, revision: i64, interest: &Interest, range: Range<usize>) -> Result<Bytes, Error> {
        let (mut draft, with_prev) = (Draft::default(), interest.flags.has(Flags::PREV_KV));
        let wants = |key: &[u8]| interest.contains(key);
        pin.for_each_event(revision, self.first_sub..=self.last_sub, &wants, with_prev, &mut |outline| {
            if interest.wants(&outline.event) {
                draft.put_event(outline);
            }
        })?;
        if draft.byte_len() == self.bytes {
            draft.complete(pin, range)
        } else {
            Err(changed(self.bytes, draft.byte_len()))
        }
    }
}

/// The events of a large revision for one group.
#[derive(Default)]
pub struct GroupEvents {
    pieces: Vec<Piece>,
    count: usize,
}

impl GroupEvents {
    pub(super) fn new(pin: &Arc<Pin>, revision: i64, interest: &Interest, spans: Vec<EventSpan>) -> Self {
        let count = spans.iter().map(|span| span.events).sum();
        let piece = |span: EventSpan| {
            let (pin, interest) = (pin.clone(), interest.clone());
            Piece::stored(span.bytes, move |range| span.read(&pin, revision, &interest, range))
        };
        Self { pieces: spans.into_iter().map(piece).collect(), count }
    }

    /// Sends them to the watcher `key`, which must need their revision next.
    pub(super) fn send(&self, engine: &mut Engine, key: SlotKey) {
        let watcher = &mut engine.watchers[key];
        let (sink, group) = (&engine.streams[watcher.stream].sink, watcher.group);
        let prefix = engine.headers.prefixes(watcher.next_revision).get(watcher.watch_id);
        let bytes_max = engine.groups.fragment_bytes(group, &engine.options);
        for message in encode::long_fragments(prefix.clone(), prefix, &self.pieces, bytes_max) {
            (engine.on_events)(sink, message.byte_len(), false, &|| engine.groups.rows[group].interest.range());
            sink.push_long(message);
        }
        engine.events_sent += self.count as u64;
        watcher.flags.set(Flags::QUIET, false);
        engine.stalls.entry(watcher.stream).or_default();
    }
}
