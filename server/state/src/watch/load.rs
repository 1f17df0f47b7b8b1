//! What `daymark top` learns from a watch [`Engine`]: the events that it sends, and the streams that are behind.

use std::rc::Rc;

use daymark_core::request::Sink;
use daymark_storage::mvcc::KeyRange;
use hashbrown::HashMap;

use super::watcher::{Watcher, WatcherState};
use super::{Engine, SlotKey};

/// Is called for each response with events. It gets the stream's sink, the bytes of the events, whether they are
/// live, and a function that returns the watcher's range. It must not use the engine.
pub type OnEvents = Rc<dyn Fn(&Sink, usize, bool, &dyn Fn() -> KeyRange)>;

/// A stream with watchers that are behind.
pub struct SlowStream {
    pub sink: Sink,
    /// How many of its watchers are behind.
    pub watchers: u64,
    /// The range of the one that is furthest behind, and the number of revisions that it has not seen.
    pub range: KeyRange,
    pub revisions_behind: i64,
    /// Whether that watcher waits for the client to read.
    pub is_blocked: bool,
}

/// Returns at most `count_max` streams, the one that is furthest behind first. If any watcher is behind, this looks at
/// all of them.
pub fn slow_streams(engine: &Engine, count_max: usize) -> Vec<SlowStream> {
    if engine.stats().behind == 0 {
        return Vec::new();
    }
    let is_behind = |watcher: &&Watcher| {
        matches!(watcher.state, WatcherState::Parked | WatcherState::Queued | WatcherState::Scanned)
    };
    let mut streams: HashMap<SlotKey, (u64, &Watcher)> = HashMap::new();
    for watcher in engine.watchers.values().filter(is_behind) {
        let (count, last) = streams.entry(watcher.stream).or_insert((0, watcher));
        *count += 1;
        if watcher.next_revision < last.next_revision {
            *last = watcher;
        }
    }
    let mut streams: Vec<_> = streams.into_values().collect();
    streams.sort_unstable_by_key(|(_, last)| (last.next_revision, last.stream));
    let current = engine.keyspace.current_revision();
    let describe = |(watchers, last): (u64, &Watcher)| SlowStream {
        sink: engine.streams[last.stream].sink.clone(),
        watchers,
        range: engine.groups.rows[last.group].interest.range(),
        revisions_behind: current + 1 - last.next_revision,
        is_blocked: last.state == WatcherState::Parked,
    };
    streams.into_iter().take(count_max).map(describe).collect()
}
