//! Decides when a follower is *blocked by its disk*: the disk hangs, and the member can no longer keep up without it. The
//! server then refuses requests and fails its readiness probe, so that clients turn to other members instead of waiting
//! for their timeouts. The module `status` calls [`DiskBlock::check`] several times per election timeout.
//!
//! A member keeps up until the memory for unwritten entries is used up. It falls behind earlier if apply needs the disk,
//! to read a key or to flush the memtables, or if its leader is older than 0.7.0.

use std::time::Duration;

use crate::runtime::{self, Instant};
use crate::shared::Shared;

/// What the checks remember.
#[derive(Default)]
pub(crate) struct DiskBlock {
    /// How many operations the log had finished when further ones were first seen to wait, and when that was.
    waiting: Option<(u64, Instant)>,
    is_blocked: bool,
}

impl DiskBlock {
    /// Whether the member is blocked now. It stays so until it has caught up, which takes a moment after the disk is
    /// back. A leader is never blocked: it hands over if another member can do better.
    pub(crate) fn check(&mut self, shared: &Shared, is_elected: bool) -> bool {
        let hangs = self.stalled_for(shared) >= shared.election;
        let behind_for = shared.lag.behind_for(shared.applied.next_index(), runtime::now());
        let is_behind = behind_for >= shared.election || hangs && shared.is_log_behind();
        let is_blocked = !is_elected && is_behind && (hangs || self.is_blocked);
        match (std::mem::replace(&mut self.is_blocked, is_blocked), is_blocked) {
            (false, true) => tracing::error!(
                remedy = "repair the disk; the member resumes by itself",
                "refusing requests: the disk of the log hangs, and this member can no longer keep up without it"
            ),
            (true, false) => tracing::info!("serving requests again: this member has caught up"),
            _ => {}
        }
        is_blocked
    }

    /// For how long the log has had operations to write, and has finished none.
    fn stalled_for(&mut self, shared: &Shared) -> Duration {
        let stats = shared.log.as_ref().map(|log| log.stats()).unwrap_or_default();
        let known = self.waiting.filter(|(finished, _)| *finished == stats.finished_ops);
        self.waiting = (stats.unfinished_ops > 0).then(|| known.unwrap_or((stats.finished_ops, runtime::now())));
        self.waiting.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}
