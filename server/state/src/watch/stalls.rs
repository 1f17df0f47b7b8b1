//! Ends the streams of clients that have stopped reading, if they hold what the member needs. Each such stream keeps a
//! response or two in memory, and a [large revision](super::large_revision) also keeps compacted history on the disk. The
//! client resumes its watchers on a new stream.

use daymark_core::memory;

use super::{Engine, StreamId};

/// A stream with a large revision ends if its client reads nothing for so many ticks (5 minutes).
pub(super) const TICKS_MAX: u32 = 3000;
/// The same for any stream while the member is running out of memory (5 s).
const CRITICAL_TICKS_MAX: u32 = 50;

/// A stream that is observed until its client has read everything.
#[derive(Default)]
pub(super) struct Stall {
    progress: u32,
    ticks: u32,
}

pub(super) fn on_tick(engine: &mut Engine) {
    let is_critical = !engine.streams.is_empty() && memory::is_short(0);
    if is_critical {
        for (key, _) in engine.streams.iter().filter(|(_, stream)| stream.sink.progress().is_some()) {
            engine.stalls.entry(key).or_default();
        }
    }
    let mut stalled = Vec::new();
    engine.stalls.retain(|key, stall| {
        let Some(progress) = engine.streams.get(*key).and_then(|stream| stream.sink.progress()) else { return false };
        *stall = Stall { progress, ticks: if progress == stall.progress { stall.ticks + 1 } else { 0 } };
        if stall.ticks >= if is_critical { CRITICAL_TICKS_MAX } else { TICKS_MAX } {
            stalled.push(*key);
        }
        true
    });
    for key in stalled {
        engine.streams[key].sink.give_up();
        engine.close(StreamId(key));
    }
}
