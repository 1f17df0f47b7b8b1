//! The responses that were last built for watchers that are behind. The watchers of a stream take turns at its credit,
//! so they need the same events one after the other. This module knows no watchers.

use std::collections::BTreeMap;
use std::mem;

use super::Key;
use super::encode::Payload;

/// Most bytes of the kept events. They count twice in the backlog, as a list and in one piece.
const BYTES_MAX: usize = 4 << 20;
/// Payloads are kept only while the backlog has this much room, so that they take no credit from streams.
pub const ROOM_BYTES_MIN: usize = 4 * BYTES_MAX;

/// Payloads by group and first revision.
///
/// Invariant: a payload has all events of its group from its first revision to before its next revision.
#[derive(Default)]
pub struct Packed {
    payloads: BTreeMap<(Key, i64), (Payload, i64)>,
    bytes: usize,
    /// The compact revision when they were built. It decides which events have a previous pair.
    compact_revision: i64,
    is_used: bool,
}

impl Packed {
    /// Keeps the events of a group from `revision` to before `next_revision`.
    pub fn insert(
        &mut self,
        (group, revision): (Key, i64),
        payload: Payload,
        next_revision: i64,
        compact_revision: i64,
    ) {
        if self.bytes >= BYTES_MAX || self.compact_revision != compact_revision {
            *self = Self { compact_revision, ..Self::default() };
        }
        self.bytes += payload.byte_len();
        self.payloads.insert((group, revision), (payload, next_revision));
        self.is_used = true;
    }

    /// The payload that begins at `revision`, and the revision after it.
    pub fn get(&mut self, group: Key, revision: i64, compact_revision: i64) -> Option<(&Payload, i64)> {
        let found = self.payloads.get(&(group, revision)).filter(|_| self.compact_revision == compact_revision);
        self.is_used |= found.is_some();
        found.map(|(payload, next_revision)| (payload, *next_revision))
    }

    /// Where the first payload after `revision` begins. A new one ends there, so that its watchers go on with that one.
    pub fn start_after(&self, group: Key, revision: i64) -> i64 {
        let mut later = self.payloads.range((group, revision + 1)..=(group, i64::MAX));
        later.next().map_or(i64::MAX, |((_, start), _)| *start)
    }

    /// Drops all payloads if none was used since the last tick.
    pub fn on_tick(&mut self) {
        if !mem::take(&mut self.is_used) {
            *self = Self::default();
        }
    }
}
