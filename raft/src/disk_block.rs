//! Decides when a follower is *blocked by its disk*: the disk hangs, and the member can no longer keep up without it. The
//! server then refuses requests and fails its readiness probe, so that clients turn to other members instead of waiting
//! for their timeouts. The module `status` calls [`DiskBlock::check`] several times per election timeout.
//!
//! A member keeps up until the memory for unwritten entries is used up. It falls behind earlier if apply needs the disk,
//! to read a key or to flush the memtables.
//!
//! The state may have a disk of its own. When that hangs, the only sign is that apply stands still, as it also does for a
//! large entry or a slow flush. So a member refuses only after the time at which requests fail anyway. A leader hands
//! over after half of it, because the other members' lease renewals wait for it, and a transfer fails no request.

use std::time::Duration;

use crate::config::propose_timeout;
use crate::runtime::{self, Instant};
use crate::shared::Shared;

/// A voter that has not counted towards the quorum for this long is not ready. Ordinary disks stall for less.
const UNCOUNTED_MAX: Duration = Duration::from_secs(10);

/// What the checks remember.
#[derive(Default)]
pub(crate) struct DiskBlock {
    is_blocked: bool,
    standstill: Option<Standstill>,
    /// A committed entry that is not durable here, and since when this is known.
    unstored: Option<(u64, Instant)>,
}

/// A time in which committed entries wait, and none is applied.
struct Standstill {
    next_index: u64,
    checked_at: Instant,
    lasted: Duration,
    /// What `lasted` was at the last attempt to hand over, or zero.
    handed_over_after: Duration,
}

impl DiskBlock {
    /// Whether the member is blocked now. It stays so until it has caught up, which takes a moment after the disk is
    /// back. A leader does not become blocked: it hands over if another member can do better.
    pub(crate) fn check(&mut self, shared: &Shared, is_elected: bool) -> bool {
        let now = runtime::now();
        self.time_apply(shared, now);
        let log_hangs = shared.log_stalled_for() >= shared.election;
        let behind_for = shared.lag.behind_for(shared.applied.next_index(), now);
        let is_behind = behind_for >= shared.election || log_hangs && shared.is_log_behind();
        let stands_still = self.standstill.as_ref().is_some_and(|it| it.lasted >= propose_timeout(shared.election));
        let is_blocked = match is_elected {
            true => self.is_blocked && stands_still,
            false => is_behind && (log_hangs || self.is_blocked) || stands_still,
        };
        let remedy = "repair the disk; the member resumes by itself";
        match (std::mem::replace(&mut self.is_blocked, is_blocked), is_blocked) {
            (false, true) if log_hangs => tracing::error!(
                remedy,
                "refusing requests: the disk of the log hangs, and this member can no longer keep up without it"
            ),
            (false, true) => {
                tracing::error!(remedy, "refusing requests: no entry is applied; the disk of the data may hang");
            }
            (true, false) => tracing::info!("serving requests again: this member has caught up"),
            _ => {}
        }
        is_blocked
    }

    /// Whether the others have long been committing without this member's disk, or waiting for it.
    pub(crate) fn is_uncounted(&mut self, shared: &Shared) -> bool {
        self.unstored.take_if(|(index, _)| shared.is_durable(*index));
        let newest = shared.committed_index().filter(|index| !shared.is_durable(*index));
        self.unstored = self.unstored.or_else(|| Some((newest?, runtime::now())));
        self.unstored.is_some_and(|(_, since)| since.elapsed() >= UNCOUNTED_MAX)
            || shared.log_stalled_for() >= UNCOUNTED_MAX
    }

    /// Whether this member, which leads, should hand over now because it applies nothing. This recurs while the standstill
    /// lasts, since a transfer may fail, and another one may make this member the leader again.
    pub(crate) fn take_hand_over(&mut self, shared: &Shared) -> bool {
        let Some(standstill) = &mut self.standstill else { return false };
        let is_due = standstill.lasted >= standstill.handed_over_after + propose_timeout(shared.election) / 2;
        if is_due {
            standstill.handed_over_after = standstill.lasted;
        }
        is_due
    }

    fn time_apply(&mut self, shared: &Shared, now: Instant) {
        let next_index = shared.applied.next_index();
        match &mut self.standstill {
            _ if shared.committed_index() < Some(next_index) => self.standstill = None,
            Some(standstill) if standstill.next_index == next_index => {
                // After a longer gap between two checks, the whole process has stood still.
                standstill.lasted += (now - standstill.checked_at).min(shared.election);
                standstill.checked_at = now;
            }
            other => {
                *other = Some(Standstill {
                    next_index,
                    checked_at: now,
                    lasted: Duration::ZERO,
                    handed_over_after: Duration::ZERO,
                })
            }
        }
    }
}
