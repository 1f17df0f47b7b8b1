//! Everything that happens to a connection before HTTP is spoken on it: opening the listening sockets, accepting the
//! connection, assigning it to a thread, and the TLS handshake. When too many connections are open, those whose clients
//! have not begun a request yet ("pending" connections) are closed first. The listener for other members reuses several
//! of these parts.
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

/// How long a client may take to send its first byte, and to complete the headers of its first HTTP/1 request. etcd
/// waits as long for headers, because clients open connections before they need them. If too many connections are open,
/// the longest-waiting ones are closed earlier.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
