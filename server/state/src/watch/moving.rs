//! What the watchers of a store are told when it moves to another cluster.

use daymark_core::error::Error;

use super::Engine;
use super::watcher::Flags;

/// Sends a progress response to each watcher that has set `progress_notify` and is up to date. Call this when the
/// store takes no more writes. A quiet watcher would otherwise resume in the new place from its last periodic
/// response, whose revision may be compacted by now.
pub fn send_last_progress(engine: &mut Engine) {
    engine.take_applied();
    for watcher in engine.watchers.values().filter(|watcher| watcher.flags.has(Flags::PROGRESS)) {
        if watcher.has_seen(engine.cursor) {
            engine.respond(watcher.stream, engine.headers.progress(engine.cursor, watcher.watch_id));
        }
    }
}

/// Ends all streams, after the responses that they have queued.
pub fn end_streams(engine: &mut Engine) {
    for stream in Vec::from_iter(engine.streams.keys()) {
        engine.end(stream, Err(Error::Moved));
    }
}
