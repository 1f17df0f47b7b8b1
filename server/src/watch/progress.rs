//! Progress responses: they tell a client up to which revision it has received everything. They carry the cursor of the
//! thread, never the published revision, and are sent only after all events up to the cursor.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::net::SocketAddr;

use hashbrown::DefaultHashBuilder;

use super::watcher::{Flags, Interest};
use super::{Engine, Key, NO_ID, StreamId};

/// The watchers of key ranges that want progress, by their reader: a hash of their connection and their first key.
#[derive(Default)]
pub(super) struct Readers {
    pub watchers: BTreeSet<(u64, Key)>,
    hasher: DefaultHashBuilder,
}

impl Readers {
    /// The reader of a watcher; `None` if no read concerns it.
    pub fn of_watcher(&self, peer: Option<SocketAddr>, flags: Flags, interest: &Interest) -> Option<u64> {
        Some(self.of(peer.filter(|_| flags.has(Flags::PROGRESS))?, interest.start_of_range()?))
    }

    /// Kubernetes watches `/registry/pods/`, and reads `/registry/pods` to learn the current revision.
    fn of(&self, peer: SocketAddr, key: &[u8]) -> u64 {
        self.hasher.hash_one((peer, key.strip_suffix(b"/").unwrap_or(key)))
    }
}

impl Engine {
    /// Called after a linearizable read that begins at `key`. Sends progress to the watchers of the same connection that
    /// want it and whose range begins there, too. Their client probably waits until its cache has reached the revision
    /// of the read, and would otherwise have to ask for progress.
    pub fn on_read(&mut self, peer: SocketAddr, key: &[u8]) {
        if self.readers.watchers.is_empty() {
            return;
        }
        let reader = self.readers.of(peer, key);
        let found = self.readers.watchers.range((reader, Key::least())..).take_while(|(of, _)| *of == reader);
        let watchers: Vec<Key> = found.map(|(_, key)| *key).collect();
        if !watchers.is_empty() {
            self.take_applied();
        }
        for watcher in watchers.into_iter().filter_map(|key| self.watchers.get(key)) {
            if watcher.has_seen(self.cursor) && self.streams[watcher.stream].sink.credit() > 0 {
                self.respond(watcher.stream, self.headers.progress(self.cursor, watcher.watch_id));
            }
        }
    }

    /// Answers a progress request for the whole stream if all of its watchers are up to date.
    /// Otherwise there is no answer, as in etcd, and the client asks again.
    pub(super) fn handle_progress(&mut self, stream: StreamId) {
        // Published batches are already in the mailbox. Taking them now lets a client that waits
        // for an acknowledged revision succeed with its first request.
        self.take_applied();
        let Some(state) = self.streams.get(stream.0) else { return };
        let is_current = |key: &Key| self.watchers[*key].has_seen(self.cursor);
        if !state.watchers.is_empty() && state.watchers.values().all(is_current) {
            self.respond(stream.0, self.headers.progress(self.cursor, NO_ID));
        }
    }

    /// Called when the progress interval of the stream is over: sends progress to watchers that want it and have
    /// received nothing since the last time. A stream without credit gets none, because its client still has responses
    /// to read.
    pub fn on_progress_timeout(&mut self, stream: StreamId) {
        let Some(state) = self.streams.get(stream.0) else { return };
        let wants = |(_, key): &(&i64, &Key)| self.watchers[**key].flags.has(Flags::PROGRESS);
        let watchers: Vec<(i64, Key)> = state.watchers.iter().filter(wants).map(|(id, key)| (*id, *key)).collect();
        for (watch_id, key) in watchers {
            let watcher = &self.watchers[key];
            let is_due = watcher.flags.has(Flags::QUIET) && watcher.has_seen(self.cursor);
            if is_due && self.streams[stream.0].sink.credit() > 0 {
                self.respond(stream.0, self.headers.progress(self.cursor, watch_id));
            }
            self.watchers[key].flags.set(Flags::QUIET, true);
        }
    }
}
