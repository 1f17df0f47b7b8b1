//! The protocol between members. It carries openraft's messages, the writes and reads that followers forward to the
//! leader, and calls. A call is a request from one member's server to another's; the server is the layer above this
//! crate. The server also resolves addresses, does TLS and supplies plain byte streams (see `interface`). This module
//! defines what is sent over those streams (`docs/formats/peer.md`).
//!
//! ```text
//!  openraft -- network ------+                                      +-- inbound --> openraft, server
//!  proposals, read_barrier --+--> link --> connection === frames === accept
//!  server -- call -----------+                                      +-- snapshot -> openraft
//! ```
//!
//! A member opens separate connections to each other member: one for log entries, one for votes and heartbeats, one for
//! forwarded writes and reads, one for calls, and one for each snapshot. So a heartbeat never waits behind a large
//! message. If only one of two members can connect, it opens the connections of both; see `reverse`.

pub(crate) mod interface;

mod fences;
pub(crate) mod frame;
pub(crate) mod hello;
mod liveness;
pub(crate) mod message;
mod pacing;
pub(crate) mod recode;
mod reverse;
mod snapshot_turns;
pub(crate) mod stats;
mod window;

pub(crate) mod connection;
pub(crate) mod context;
mod link;
pub(crate) mod peers;

pub(crate) mod accept;
mod append_receiver;
mod appends;
pub(crate) mod call;
mod commit_feed;
mod heartbeats;
mod inbound;
pub(crate) mod network;

pub(crate) mod snapshot;
mod snapshot_rate;
