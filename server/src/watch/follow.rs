//! Live events for the stream of a bookmark. The engine delivers them as to any watcher. It never reads history for such
//! a stream, because history may be compacted: the caller takes missed events from the bookmark's journal.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use daymark_storage::mvcc::KeyRange;
use tokio::sync::Notify;

use super::watcher::{Flags, Interest, WatcherState};
use super::{Engine, Key, StreamId};
use crate::request::{Backlog, Sink};

/// A stream with one watcher, which gets the events after [`Follower::after`] until it falls behind. Dropping it removes
/// the stream from the engine, but does not end the call.
pub struct Follower {
    engine: Rc<RefCell<Engine>>,
    stream: StreamId,
    watcher: Key,
    changed: Rc<Notify>,
    /// The caller must push the events up to this revision before it awaits anything, or drop the follower.
    pub after: i64,
}

impl Follower {
    /// Begins at the current revision. `sink` must have been prepared with [`share_backlog`].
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

    /// Waits until the watcher has fallen behind, and returns the first revision that it has not got. Returns `None` if
    /// the stream has ended.
    pub async fn fall_behind(&self) -> Option<i64> {
        loop {
            let (state, next_revision) = self
                .engine
                .borrow()
                .watchers
                .get(self.watcher)
                .map(|watcher| (watcher.state, watcher.next_revision))?;
            if state == WatcherState::Returned {
                return Some(next_revision);
            }
            self.changed.notified().await;
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.engine.borrow_mut().close(self.stream);
    }
}

/// Makes the unread bytes of an empty sink count with those of all watch streams, and returns that count.
pub fn share_backlog(engine: &Engine, sink: &Sink) -> Arc<Backlog> {
    sink.share(&engine.backlog);
    engine.backlog.clone()
}
