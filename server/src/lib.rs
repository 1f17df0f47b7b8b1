//! One member of a Daymark cluster, as a library. Daymark is a replicated key-value store with etcd's v3 API. The
//! program `daymark` in `main.rs` uses this library to run a member and its sub-commands.
//!
//! To learn the code, follow a write through these modules:
//!
//! - [`net`] receives the request and decodes it into the transport-independent types of [`request`].
//! - [`frontend`] validates and authorizes the request, and passes it to one of the [`services`].
//! - [`propose`] encodes the write as a [`command`] and proposes it to Raft.
//! - [`apply`] executes the committed command on every member.
//! - [`published`] makes the new state and the reply available to the threads that serve clients.
//! - [`watch`] sends the change to watchers.
//!
//! [`member`] builds, starts and stops all of these parts.

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(feature = "rocksdb"), allow(dead_code, reason = "some items serve only the sub-commands"))]

pub mod budget;
pub mod check;
#[allow(clippy::disallowed_methods, reason = "it reads certificates")]
#[cfg(feature = "rocksdb")]
pub mod client_flags;
pub mod command;
#[allow(clippy::disallowed_methods, reason = "it reads its file")]
pub mod config;
pub mod error;
mod go_duration;
pub mod limits;
#[allow(clippy::disallowed_methods, reason = "lines have a time, and go to files")]
pub mod logging;
#[allow(clippy::disallowed_methods, reason = "it reads the clock, and limits from files")]
pub mod machine;
pub mod matcher;
#[allow(clippy::disallowed_methods, reason = "what the system says of the process is in files")]
pub mod metrics;
pub mod published;
pub mod query;
pub mod request;
pub mod rpc;
pub mod version;

#[allow(clippy::disallowed_methods, reason = "commands wait for members, and read files")]
#[cfg(feature = "rocksdb")]
pub mod cli;
#[cfg(feature = "rocksdb")]
pub mod etcd_snapshot;
/// Without the feature `rocksdb`, this module has only the writer, which a member needs to answer `Snapshot` calls.
#[cfg(not(feature = "rocksdb"))]
pub mod etcd_snapshot {
    pub mod writer;
}

#[allow(clippy::disallowed_methods, reason = "backups have times, and are files")]
#[cfg(feature = "rocksdb")]
pub mod backup;
#[cfg(feature = "rocksdb")]
pub mod blocking;
#[allow(clippy::disallowed_methods, reason = "it waits for two clusters")]
#[cfg(feature = "rocksdb")]
pub mod migrate;
#[cfg(feature = "rocksdb")]
pub mod source;

pub mod auth;

#[allow(clippy::disallowed_methods, reason = "times for metrics and warnings, which decide nothing")]
pub mod apply;

#[allow(clippy::disallowed_methods, reason = "reads and callers have time-outs")]
pub mod access;
#[allow(clippy::disallowed_methods, reason = "it looks at time and then proposes")]
pub mod background;
pub mod bootstrap;
#[allow(clippy::disallowed_methods, reason = "the net thread has ticks")]
pub mod frontend;
#[allow(clippy::disallowed_methods, reason = "other members take time to answer")]
pub mod peers;
#[allow(clippy::disallowed_methods, reason = "it starts threads")]
pub mod pool;
#[allow(clippy::disallowed_methods, reason = "command batches have time-outs")]
pub mod propose;
#[allow(clippy::disallowed_methods, reason = "read barriers have time-outs")]
pub mod read;
#[allow(
    clippy::disallowed_methods,
    reason = "callers wait, and what needs a clock or chance is decided before it is proposed"
)]
pub mod services;
pub mod watch;

#[allow(clippy::disallowed_methods, reason = "it starts and stops everything")]
pub mod member;
#[allow(clippy::disallowed_methods, reason = "connections have time-outs, and certificates are files")]
pub mod net;

pub use version::{CLUSTER_VERSION, ETCD_VERSION, VERSION};
