//! The periodic work of a member, such as expiring leases, compacting history, monitoring disk space, truncating the
//! Raft log and checking for corruption. The member starts all of it at startup.
//!
//! Work that may block on a disk runs on [`timer`] threads, and the rest runs as async tasks. To change the replicated
//! state, a task proposes a command to Raft, just as the handler of a client's request does.

pub mod bookmark_ticks;
mod bookmark_time;
pub mod compactor;
pub mod corruption;
pub mod disk_space;
pub mod expiry;
pub mod formats;
pub mod full_leader;
pub mod key_counts;
mod lease_times;
mod left_behind;
pub mod lessor;
pub mod merges;
pub mod peer_monitor;
pub mod timer;
pub mod upkeep;

use std::time::Duration;

/// The interval at which the leader looks for expired leases.
pub const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
