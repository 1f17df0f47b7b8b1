//! Workarounds for weaknesses in the elections and leadership of openraft, the Raft library that Daymark uses. Each
//! workaround has its own file. A paragraph "Upstream" in the file's header says which change in openraft, if any,
//! would make the workaround unnecessary.
//!
//! - `campaign`: a candidate waits for the votes of members with slow disks.
//! - `failover`: followers replace a leader whose process has ended, without waiting for an election timeout. The
//!   module `doubt` holds the state of this workaround.
//! - `service`, `comparison`: followers replace a leader that serves much worse than they could, even though its
//!   heartbeats arrive.
//! - `reachability`: members keep connections to each other, and find out whether they were removed.
//! - `quorum_read`: before a leader answers a linearizable read, it asks a quorum to confirm its leadership.
//! - `quiet_leader`: a leader without a quorum pauses its heartbeats, so that the others can elect a new leader.
//! - `disk_watch`: a leader whose disk hangs transfers leadership.

pub(crate) mod campaign;
pub(crate) mod comparison;
pub(crate) mod disk_watch;
pub(crate) mod doubt;
pub(crate) mod failover;
pub(crate) mod quiet_leader;
pub(crate) mod quorum_read;
pub(crate) mod reachability;
pub(crate) mod service;
