//! Reads and writes etcd's snapshot file, a bbolt database with the state of a cluster. Daymark stores its data in
//! RocksDB, but uses etcd's format for backups, so that Daymark and etcd can restore each other's snapshots. These
//! files are not the snapshots that Raft sends to a member that is far behind.
//!
//! A member uses the module `writer` to create such a file when a client calls `Snapshot`. The sub-command
//! `daymark snapshot` (module `cli`) saves, checks and restores such files. `docs/formats/etcd-snapshot.md` describes
//! the format.

#![allow(
    clippy::disallowed_methods,
    reason = "the tools wait and read files; `writer`, which runs in a member, may not"
)]

pub mod cli;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod restore;
mod salvage;
pub(crate) mod save;
pub(crate) mod status;

pub(crate) use daymark_admin::snapshot as reader;
pub use daymark_state::snapshot_writer as writer;
