//! Everything before a connection can be served: listeners, accepting, TLS with client certificates, and the eviction
//! of pending connections when there are too many. This module knows no HTTP.
//!
//! Reading order: [`listener`] opens sockets, [`accept`] accepts connections and distributes them, `handshake`
//! encrypts them with the configuration of [`tls`].

pub mod accept;
pub(crate) mod caller;
pub mod early;
pub(crate) mod eviction;
pub(crate) mod handshake;
pub mod listener;
pub(crate) mod rejections;
pub(crate) mod socket;
pub mod tls;

use std::time::Duration;

/// How long a client may take until its first byte, and until the end of the head of its first HTTP/1 request. etcd
/// waits as long for a head, because clients open connections before they need them. If there are too many connections,
/// those that have been pending longest are closed earlier.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
