//! Prepares client connections for HTTP. This module opens the listening sockets, accepts each connection, assigns it
//! to a thread, and performs the TLS handshake. A connection is "pending" until its client begins a request. When too
//! many connections are open, pending ones are closed to make room. The listener for other members reuses several of
//! the submodules.
//!
//! Reading order: [`listener`] opens sockets, [`accept`] accepts connections and distributes them, `handshake`
//! encrypts them with the configuration of [`tls`].

pub mod accept;
pub(crate) mod client;
pub mod early;
pub mod forwarding;
pub mod handshake;
pub mod listener;
pub mod rejections;
pub(crate) mod reserve;
pub(crate) mod routes;
pub mod socket;
pub mod tls;

use std::time::Duration;

/// How long a client may take to send its first byte, and to complete the headers of its first HTTP/1 request. The time
/// is long because clients open connections before they need them. etcd has the same timeout for headers. If too many
/// connections are open, the oldest pending ones are closed before this time has passed.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
