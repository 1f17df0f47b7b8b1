//! The loads: a file for each sub-command, with its flags and its operation.

pub mod lease;
pub mod put;
pub mod range;
pub mod stm;
pub mod txn_mixed;
pub mod txn_put;
pub mod updates;
pub mod watch;
pub mod watch_get;
pub mod watch_latency;
pub mod watch_progress;
pub mod watch_resume;
