//! Workarounds for weaknesses in openraft's elections and leadership, one in each file. Each header has a paragraph
//! "Upstream" that says which change in openraft would make the file unnecessary.
//!
//! - `campaign`: a candidate waits for the votes of members with slow disks.
//! - `failover`, with its state in `doubt`: followers replace a leader whose process has ended, without waiting for an
//!   election timeout.
//! - `reachability`: followers replace a leader whose heartbeats arrive but that they cannot connect to.
//! - `heartbeat`: a follower answers a heartbeat without waiting for its disk.
//! - `quorum_read`: a leader confirms with a quorum that it still leads before it answers a linearizable read.
//! - `quiet_leader`: a leader without a quorum pauses its heartbeats, so that the others can elect a new leader.
//! - `disk_watch`: a leader whose disk hangs transfers leadership.

pub(crate) mod campaign;
pub(crate) mod disk_watch;
pub(crate) mod doubt;
pub(crate) mod failover;
pub(crate) mod heartbeat;
pub(crate) mod quiet_leader;
pub(crate) mod quorum_read;
pub(crate) mod reachability;
