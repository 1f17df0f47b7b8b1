//! Periodic work of a member: lease expiry, compaction, disk space, release of the log, corruption
//! checks. It proposes commands like any client and is never part of apply.

pub mod bookmark_ticks;
pub mod compactor;
pub mod corruption;
pub mod disk_space;
pub mod expiry;
pub mod full_leader;
pub mod key_counts;
mod lease_times;
pub mod lessor;
pub mod peer_monitor;
pub mod timer;
pub mod tombstones;
pub mod upkeep;
