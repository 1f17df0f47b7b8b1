//! A short-lived cache of encoded events, for watchers that are behind (that still need events of past revisions).
//!
//! Watchers with the same key range and options (a *group*) need the same events. These watchers often cannot be served
//! at the same moment, because the send queue of a stream has room for only a few responses. So the module `catch_up`
//! encodes the events for the first watchers and stores the result here. The other watchers get that result later, and
//! nothing is read or encoded again.

use std::collections::BTreeMap;
use std::mem;

use super::SlotKey;
use super::encode::Payload;

/// The cache is emptied when its events have reached this size. They may count twice in the backlog: as separate
/// buffers, and joined into one.
const BYTES_MAX: usize = 4 << 20;
/// The unsent responses of all streams share one memory budget, the backlog, and cached events count against it too.
/// The caller adds to the cache only while the backlog has this many bytes free. Otherwise the cache would take memory
/// that the streams need.
pub const ROOM_BYTES_MIN: usize = 4 * BYTES_MAX;

/// The cached payloads, by group and first revision. A [`Payload`] holds the encoded events of one response.
///
/// Invariant: a payload that is stored for `revision..next_revision` has all events of its group in that range.
#[derive(Default)]
pub struct PayloadCache {
    payloads: BTreeMap<(SlotKey, i64), (Payload, i64)>,
    bytes: usize,
    /// The compact revision when the payloads were built. It decides which events include their previous value.
    compact_revision: i64,
    is_used: bool,
}

impl PayloadCache {
    /// Stores `payload`, which holds the events of `group` in `revision..next_revision`. First empties the cache if it
    /// is full, or if `compact_revision`, the revision up to which history is compacted, has changed.
    pub fn insert(
        &mut self,
        (group, revision): (SlotKey, i64),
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

    /// Returns the payload of `group` that begins at `revision`, with its `next_revision`. Returns `None` if there is
    /// no such payload, or if the compact revision has changed since the payload was built.
    pub fn get(&mut self, group: SlotKey, revision: i64, compact_revision: i64) -> Option<(&Payload, i64)> {
        let found = self.payloads.get(&(group, revision)).filter(|_| self.compact_revision == compact_revision);
        self.is_used |= found.is_some();
        found.map(|(payload, next_revision)| (payload, *next_revision))
    }

    /// Returns the first revision of the group's next cached payload after `revision`, or `i64::MAX` if there is none.
    /// The caller ends a new payload before that revision, so that the watchers can continue with the cached payload.
    pub fn start_after(&self, group: SlotKey, revision: i64) -> i64 {
        let mut later = self.payloads.range((group, revision + 1)..=(group, i64::MAX));
        later.next().map_or(i64::MAX, |((_, start), _)| *start)
    }

    /// Called periodically. Empties the cache if it has not been used since the previous call.
    pub fn on_tick(&mut self) {
        if !mem::take(&mut self.is_used) {
            *self = Self::default();
        }
    }
}
