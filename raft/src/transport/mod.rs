//! The protocol between members. It carries openraft's messages, the writes and reads that followers forward to the
//! leader, and requests between servers. The server resolves addresses, does TLS and supplies plain byte streams (see
//! `interface`); this module defines what is sent over them (`docs/formats/peer.md`).
//!
//! ```text
//!  openraft -- network ------+                                      +-- inbound --> openraft, server
//!  proposals, read_barrier --+--> link --> connection === frames === accept
//!  server -- call -----------+                                      +-- snapshot -> openraft
//! ```
//!
//! Each member opens one connection for each purpose to every other member: for log entries, for votes and heartbeats,
//! for forwarded batches, for calls of the server, and for each snapshot. So a heartbeat never waits behind a large
//! message.

pub(crate) mod interface;

pub(crate) mod frame;
pub(crate) mod hello;
pub(crate) mod message;
pub(crate) mod stats;

pub(crate) mod connection;
pub(crate) mod context;
mod link;
pub(crate) mod peers;

pub(crate) mod accept;
pub(crate) mod call;
mod inbound;
pub(crate) mod network;

pub(crate) mod snapshot;
mod snapshot_rate;
