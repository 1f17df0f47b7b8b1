//! The services of the API, one file each. A service answers a request that the front end has checked and
//! authorized. It reads through a [`Reader`](crate::read::Reader), writes through a
//! [`Proposer`](crate::propose::Proposer), and knows no transport.

pub mod auth;
pub mod bookmark;
pub mod bookmark_watch;
pub mod cluster;
pub mod corruption;
mod election;
mod inner_watch;
pub mod kv;
pub mod lease;
mod lock;
pub mod maintenance;
pub mod queue;
mod range_stream;
pub mod reconfigure;
pub mod snapshot;
pub mod watch;
