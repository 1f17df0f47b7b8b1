//! Delivers new events to live watchers, which are the watchers that are up to date. Each thread that serves client
//! connections has an [`Engine`], which owns the watchers of those connections. The *apply thread* applies committed
//! Raft entries in batches, and puts the events of each batch, as an [`AppliedBatch`], into a queue, the engine's
//! *mailbox*. The engine matches and encodes each event once, and then pushes the event to the stream of every watcher
//! that wants it. If the send queue of that stream is full, the watcher falls behind, and [`super::catch_up`] serves
//! the watcher later.
//!
//! The engine's *cursor* is the last revision that the engine has processed. A *group* is the set of all watchers with
//! the same key range and options.

use std::mem;
use std::num::NonZeroU32;

use daymark_core::response::PIECE_BYTES;
use slotmap::SlotMap;

use super::encode::{EventBytes, Payload, Prefixes};
use super::watcher::{Flags, Groups, Watcher, WatcherState};
use super::{Engine, SlotKey, large_revision};
use crate::published::mailbox::{AppliedBatch, lacks_previous};

impl Engine {
    /// Delivers the revisions of `batch` above the cursor to live watchers, in one response per revision and watcher.
    pub(super) fn deliver(&mut self, batch: &AppliedBatch) {
        let mut touched: Vec<(SlotKey, Payload)> = Vec::new();
        // Watchers that get the whole revision from history: it has no room, or lacks a previous value that they need.
        let mut behind = Vec::new();
        for events in batch.events.chunk_by(|one, next| one.kv.mod_revision == next.kv.mod_revision) {
            let revision = events[0].kv.mod_revision;
            debug_assert!((batch.first_revision..=batch.last_revision).contains(&revision));
            // These events were already read from history. Skipping them here saves the matching.
            if revision <= self.cursor {
                continue;
            }
            self.cursor = revision - 1;
            self.start_future_watchers();
            let lacks_room = batch.bytes > PIECE_BYTES && large_revision::lacks_room(events, &self.backlog);
            let Groups { rows, matcher, .. } = &mut self.groups;
            for event in events {
                let mut bytes = EventBytes::new(event, &self.backlog);
                matcher.find(&event.kv.key, |key| {
                    let group = &mut rows[key];
                    if group.live.is_empty() || !group.interest.wants(event) {
                        return;
                    }
                    if lacks_room || (lacks_previous(event) && group.interest.flags.has(Flags::PREV_KV)) {
                        return behind.extend(mem::take(&mut group.live));
                    }
                    let position = *group.payload.get_or_insert_with(|| {
                        touched.push((key, Payload::default()));
                        NonZeroU32::new(touched.len() as u32).expect("the list is not empty")
                    });
                    let (_, payload) = &mut touched[position.get() as usize - 1];
                    payload.push(bytes.get(group.interest.flags.has(Flags::PREV_KV)));
                });
            }
            if !touched.is_empty() {
                let mut prefixes = self.headers.prefixes(revision);
                for (group, payload) in touched.drain(..) {
                    self.deliver_to_group(group, payload, revision, &mut prefixes);
                }
            }
            while let Some(key) = behind.pop() {
                self.cursor = revision;
                self.groups.live -= 1;
                self.watchers[key].next_revision = revision;
                self.update_state(key);
            }
        }
    }

    fn deliver_to_group(&mut self, group: SlotKey, mut payload: Payload, revision: i64, prefixes: &mut Prefixes) {
        self.groups.rows[group].payload = None;
        let fragment_bytes = self.groups.fragment_bytes(group, &self.options);
        payload.join(self.groups.rows[group].live.len(), &self.backlog);
        let mut index = 0;
        while let Some(&key) = self.groups.rows[group].live.get(index) {
            let watcher = &mut self.watchers[key];
            debug_assert!(watcher.next_revision <= revision);
            let stream = &mut self.streams[watcher.stream];
            if stream.sink.credit() == 0 {
                watcher.next_revision = revision;
                stream.parked.push_back(key);
                leave_live(&mut self.groups, &mut self.watchers, key);
                self.watchers[key].state = WatcherState::Parked;
                continue;
            }
            // The fragments of a bookmark have other headers than etcd's, so its service sends them.
            if watcher.flags.has(Flags::BOOKMARK) && payload.byte_len() > self.options.fragment_bytes / 2 {
                watcher.next_revision = revision;
                stream.changed.notify_one();
                leave_live(&mut self.groups, &mut self.watchers, key);
                self.watchers[key].state = WatcherState::HandedBack;
                continue;
            }
            watcher.next_revision = revision + 1;
            watcher.flags.set(Flags::QUIET, false);
            watcher.flags.set(Flags::FUTURE, false);
            let prefix = prefixes.get(watcher.watch_id);
            self.events_sent += payload.len() as u64;
            (self.on_events)(&stream.sink, payload.byte_len(), true, &|| self.groups.rows[group].interest.range());
            payload.fragments(prefix, fragment_bytes, |parts| stream.sink.push(parts));
            index += 1;
        }
    }

    /// Moves the cursor to `revision`, past revisions whose events have not arrived from the apply thread. All live
    /// watchers fall behind and get the events from history. So do watchers that start at one of the skipped revisions.
    pub(super) fn skip_to(&mut self, revision: i64) {
        let first_missing = self.cursor + 1;
        self.cursor = revision;
        let groups: Vec<SlotKey> = self.groups.rows.keys().collect();
        for group in groups {
            let live = mem::take(&mut self.groups.rows[group].live);
            self.groups.live -= live.len();
            for key in live {
                let watcher = &mut self.watchers[key];
                watcher.next_revision = watcher.next_revision.max(first_missing);
                self.update_state(key);
            }
        }
        self.start_future_watchers();
    }

    /// Detects applied batches that are missing from the mailbox, even if no later batch reveals the gap. Moves the
    /// cursor past the missing batches. Does nothing while the mailbox holds batches, because a batch that seems to be
    /// missing may be among them.
    ///
    /// The apply thread reports the batches that it has not queued, for example because the mailbox was full. The
    /// cursor moves past those batches at once. Without such a report, a batch may just be late, because the current
    /// revision of the keyspace rises before the batch is queued. So the cursor moves only if the batch is still
    /// missing after several ticks of the event loop's timer.
    pub(super) fn detect_gap(&mut self) {
        let published = self.keyspace.current_revision();
        if self.watchers.is_empty() || published <= self.cursor || self.mailbox.has_applied() {
            self.missing = None;
            return;
        }
        let left_out = self.mailbox.left_out();
        if self.mailbox.last_allowed().is_some() {
            return;
        }
        if left_out > self.cursor {
            self.missing = None;
            return self.skip_to(left_out);
        }
        let (revision, ticks) = *self.missing.get_or_insert((published, 0));
        if ticks >= MISSING_TICKS_MAX {
            self.missing = None;
            self.skip_to(revision);
        }
    }
}

/// For how many consecutive ticks the current revision of the keyspace may be ahead of the mailbox.
const MISSING_TICKS_MAX: u32 = 3;

/// Removes a watcher from the live watchers of its group. The caller sets the watcher's new state.
pub(super) fn leave_live(groups: &mut Groups, watchers: &mut SlotMap<SlotKey, Watcher>, key: SlotKey) {
    let watcher = &watchers[key];
    assert_eq!(watcher.state, WatcherState::Live);
    let index = watcher.live_index;
    let live = &mut groups.rows[watcher.group].live;
    assert_eq!(live.swap_remove(index as usize), key);
    groups.live -= 1;
    if let Some(moved) = live.get(index as usize) {
        watchers[*moved].live_index = index;
    }
}
