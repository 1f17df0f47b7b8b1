//! Progress responses (etcd's progress notifications), which tell a client up to which revision it has received all
//! events. The watch [`Engine`] sends these responses on request, periodically, and after the read with which
//! kube-apiserver learns the current revision.
//!
//! A progress response carries the engine's *cursor*, the last revision whose events the engine has delivered. The
//! store's current revision may be newer, and is not used. Only watchers that have received all of their events up to
//! the cursor get a progress response.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::net::SocketAddr;

use daymark_api::etcdserverpb::RangeRequest;
use hashbrown::DefaultHashBuilder;

use super::watcher::{Flags, Interest};
use super::{Engine, NO_ID, SlotKey, StreamId};

/// An index with which [`Engine::on_read`] finds the watchers to notify after a read. The index holds the watchers that
/// have set `progress_notify` and watch a range rather than a single key. They are indexed by their *reader hash*, a
/// hash of the client's address and the start of the range.
#[derive(Default)]
pub(super) struct Readers {
    /// Pairs of a reader hash and a watcher.
    pub watchers: BTreeSet<(u64, SlotKey)>,
    hasher: DefaultHashBuilder,
}

impl Readers {
    /// Returns the reader hash of a watcher whose client has the address `peer`. Returns `None` if the watcher does not
    /// belong in the index, or if the address is unknown.
    pub fn of_watcher(&self, peer: Option<SocketAddr>, flags: Flags, interest: &Interest) -> Option<u64> {
        Some(self.of(peer.filter(|_| flags.has(Flags::PROGRESS))?, interest.start_of_range()?))
    }

    /// Computes a reader hash. A trailing slash is ignored, because Kubernetes watches `/registry/pods/` but reads
    /// `/registry/pods` to learn the current revision.
    fn of(&self, peer: SocketAddr, key: &[u8]) -> u64 {
        self.hasher.hash_one((peer, key.strip_suffix(b"/").unwrap_or(key)))
    }
}

impl Engine {
    /// Called after the client at address `peer` has made a `read`. kube-apiserver reads the prefix of a watch as a
    /// single key to learn the current revision, and then waits for its cache to reach that revision. This sends it a
    /// progress response at once, so that it need not wait for its next progress request.
    ///
    /// Other clients read again after each watch response, and would never come to rest. So a watcher of that
    /// connection gets the response only if all of these hold:
    ///
    /// - It has set `progress_notify`, and its range begins at the key of the read.
    /// - Its stream has sent a progress request before.
    /// - The read is linearizable and of a single key. A library or a proxy may put several clients on one stream, so
    ///   the progress request may have been that of another client. One that reloads reads the whole range.
    /// - The response has a later revision than the watcher has reached.
    pub fn on_read(&mut self, peer: SocketAddr, read: &RangeRequest) {
        if self.readers.watchers.is_empty() || read.serializable || !read.range_end.is_empty() {
            return;
        }
        let reader = self.readers.of(peer, &read.key);
        let found = self.readers.watchers.range((reader, SlotKey::least())..).take_while(|(of, _)| *of == reader);
        let has_asked = |key: &SlotKey| self.streams[self.watchers[*key].stream].has_requested_progress;
        let watchers: Vec<SlotKey> = found.map(|(_, key)| *key).filter(has_asked).collect();
        if !watchers.is_empty() {
            self.take_applied();
        }
        for key in watchers {
            let Some(watcher) = self.watchers.get(key) else { continue };
            let is_news = watcher.next_revision <= self.cursor;
            if is_news && watcher.has_seen(self.cursor) && self.streams[watcher.stream].sink.credit() > 0 {
                self.send_progress(key);
            }
        }
    }

    /// Sends a progress response to one watcher, which must have seen the cursor.
    fn send_progress(&mut self, key: SlotKey) {
        self.watchers[key].note_progress(self.cursor);
        let watcher = &self.watchers[key];
        self.respond(watcher.stream, self.headers.progress(self.cursor, watcher.watch_id));
    }

    /// Answers a progress request for the whole stream if all of its watchers are up to date.
    /// Otherwise there is no answer, as in etcd, and the client asks again.
    pub(super) fn handle_progress(&mut self, stream: StreamId) {
        // Published batches are already in the mailbox. Taking them now lets a client that waits
        // for an acknowledged revision succeed with its first request.
        self.take_applied();
        let Some(state) = self.streams.get_mut(stream.0) else { return };
        state.has_requested_progress = true;
        let is_current = |key: &SlotKey| self.watchers[*key].has_seen(self.cursor);
        if !state.watchers.is_empty() && state.watchers.values().all(is_current) {
            state.watchers.values().for_each(|key| self.watchers[*key].note_progress(self.cursor));
            self.respond(stream.0, self.headers.progress(self.cursor, NO_ID));
        }
    }

    /// Called when the periodic progress timer of a stream fires. Sends a progress response to each of the stream's
    /// watchers that has set `progress_notify`, is up to date, and has received no event since the previous call. Sends
    /// none while the stream's send queue is full, because the client still has responses to read. The queue is checked
    /// only once, so these responses may overfill it. A check before each response would skip the same watchers each
    /// time.
    pub fn on_progress_timeout(&mut self, stream: StreamId) {
        self.take_applied();
        let Some(state) = self.streams.get(stream.0) else { return };
        let wants = |key: &SlotKey| self.watchers[*key].flags.has(Flags::PROGRESS);
        let watchers: Vec<SlotKey> = state.watchers.values().copied().filter(wants).collect();
        let has_credit = state.sink.credit() > 0;
        for key in watchers {
            let watcher = &self.watchers[key];
            if has_credit && watcher.flags.has(Flags::QUIET) && watcher.has_seen(self.cursor) {
                self.send_progress(key);
            }
            self.watchers[key].flags.set(Flags::QUIET, true);
        }
    }
}
