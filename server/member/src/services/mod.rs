//! The gRPC services of the API: etcd's KV, Watch, Lease, Cluster, Maintenance, Auth, Lock and Election, and Daymark's
//! Bookmarks. Most submodules implement one service. The others hold a part of a service, or code that several services
//! use.
//!
//! The front end is the layer between the transport and the services. It validates and authorizes each request, and
//! then passes the request to a service. A service reads through a [`Reader`](crate::read::Reader), and writes through
//! a [`Proposer`](crate::propose::Proposer), which sends commands to Raft. A service works in the same way whether the
//! request came by gRPC or as JSON.

pub mod auth;
pub mod bookmark;
mod bookmark_rewind;
pub mod bookmark_watch;
pub mod cluster;
mod consumers;
pub mod corruption;
mod election;
mod history;
mod inner_watch;
pub mod kv;
pub mod lease;
mod lock;
pub mod maintenance;
mod oversized;
pub mod queue;
mod range_stream;
pub mod reconfigure;
mod replicas;
pub mod snapshot;
pub(crate) mod tenant_image;
pub mod top;
pub mod watch;

use std::time::Duration;

/// Bytes of encoded events queued in the internal watch of a Lock, Campaign or Observe call. One message may exceed it.
pub const INNER_WATCH_BYTES_MAX: usize = 64 * 1024;
/// Pairs in the first piece of a RangeStream, as in etcd. The piece is small enough to be read on the net thread,
/// without waiting for the pool.
pub const STREAM_FIRST_PAIRS: usize = 10;
/// The pause before a membership change is repeated because another one came first.
pub const CHANGE_RETRY_PAUSE: Duration = Duration::from_millis(50);
