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
//!
//! The code is in six crates below this one, whose modules are gathered here: `daymark-core`, `daymark-net`,
//! `daymark-state`, `daymark-config`, `daymark-member` and, with the feature `rocksdb`, `daymark-tools`.

pub mod limits;

pub use daymark_core::version::{CLUSTER_VERSION, ETCD_VERSION, VERSION};
pub use daymark_core::{budget, command, error, machine, request, rpc, threads, version};
pub use daymark_member::{
    access, background, bootstrap, config, frontend, logging, member, peers, pool, propose, read, services, tenants,
};
pub use daymark_net as net;
pub use daymark_state::{apply, auth, check, matcher, published, query, watch};
#[cfg(feature = "rocksdb")]
pub use daymark_tools::{backup, blocking, cli, client_flags, etcd_snapshot, migrate, source};

/// The metrics of a member.
pub mod metrics {
    pub use daymark_core::metrics::*;
    pub use daymark_member::member::traffic;
}

/// Without the feature `rocksdb`, this module has only the writer, which a member needs to answer `Snapshot` calls.
#[cfg(not(feature = "rocksdb"))]
pub mod etcd_snapshot {
    pub use daymark_state::snapshot_writer as writer;
}
