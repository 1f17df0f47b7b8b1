//! Delivers new events to the client of a bookmark. A bookmark is a named position in the events of a key range. The
//! cluster stores that position, so that a client can resume from there.
//!
//! The service that streams a bookmark starts a [`BookmarkWatcher`]. The watch [`Engine`] then serves this watcher like
//! any other watcher that is up to date. If the watcher falls behind, the engine does not read history, which may be
//! compacted. Instead, the service reads the missed events from the bookmark's *journal*, a stored copy of the events
//! of the key range.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use daymark_core::request::{Backlog, Sink};
use daymark_storage::mvcc::KeyRange;
use tokio::sync::Notify;

use super::watcher::{Flags, Interest, WatcherState};
use super::{Engine, SlotKey, StreamId};

/// A watcher that has a watch stream of its own in the [`Engine`]. The watcher receives the events after revision
/// [`BookmarkWatcher::after`] until it falls behind. Dropping the watcher removes the stream from the engine, but does
/// not end the client's call.
pub struct BookmarkWatcher {
    engine: Rc<RefCell<Engine>>,
    stream: StreamId,
    watcher: SlotKey,
    changed: Rc<Notify>,
    /// The revision that was current when the watcher started. The engine sends only later events. To keep events in
    /// order, the caller must push the events up to this revision into the sink (the client's send queue) before its
    /// next `await`. If the caller cannot do so, it must drop the watcher.
    pub after: i64,
}

impl BookmarkWatcher {
    /// Starts a watcher that sends to `sink` the events of `range` after the current revision. The events include their
    /// previous values if `prev_kv` is set. `sink` must have been passed to [`share_backlog`] before.
    /// The watcher falls behind at a revision that may need fragments.
    pub fn start(engine: &Rc<RefCell<Engine>>, sink: &Sink, range: &KeyRange, prev_kv: bool) -> Self {
        let mut flags = Flags::default();
        flags.set(Flags::PREV_KV, prev_kv);
        let mut this = engine.borrow_mut();
        let stream = this.open(sink.clone());
        this.subscribe();
        let after = this.keyspace.current_revision();
        let watcher = this.add_watcher(stream.0, 0, Interest::new(range, flags), after + 1, Flags::BOOKMARK);
        this.update_state(watcher);
        Self { engine: engine.clone(), stream, watcher, changed: this.streams[stream.0].changed.clone(), after }
    }

    /// Sends a progress response, unless the watcher is behind or its client has responses left to read.
    pub fn send_progress(&self) {
        let mut engine = self.engine.borrow_mut();
        engine.take_applied();
        let is_current = engine.watchers.get(self.watcher).is_some_and(|watcher| watcher.has_seen(engine.cursor));
        if is_current && engine.streams[self.stream.0].sink.credit() > 0 {
            engine.respond(self.stream.0, engine.headers.progress(engine.cursor, 0));
        }
    }

    /// Waits until the watcher has fallen behind, and returns the first revision that it has not received. Returns
    /// `None` if the stream has ended.
    pub async fn fall_behind(&self) -> Option<i64> {
        loop {
            let (state, next_revision) = self
                .engine
                .borrow()
                .watchers
                .get(self.watcher)
                .map(|watcher| (watcher.state, watcher.next_revision))?;
            if state == WatcherState::HandedBack {
                return Some(next_revision);
            }
            self.changed.notified().await;
        }
    }
}

impl Drop for BookmarkWatcher {
    fn drop(&mut self) {
        self.engine.borrow_mut().close(self.stream);
    }
}

/// Adds `sink`, which must be empty, to the engine's [`Backlog`], which counts and limits the unsent bytes of all watch
/// streams of the engine. Returns the backlog, so that the caller can add its own buffers to the count.
pub fn share_backlog(engine: &Engine, sink: &Sink) -> Arc<Backlog> {
    sink.join_backlog(&engine.backlog);
    engine.backlog.clone()
}
