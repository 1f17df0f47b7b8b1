//! The low-level API: a client for each of etcd's services, and the settings, connections, logins and retries below
//! them. Its calls return protobuf messages and fail with `ClientError`. `lib.rs` exports the public modules at the
//! root of the crate.

pub mod auth;
pub mod bookmark;
mod bookmark_watch;
pub mod channel;
pub mod cluster;
pub mod config;
pub(crate) mod connection;
pub mod dial;
pub mod election;
pub mod error;
pub mod history;
pub mod key_range;
pub mod kv;
pub mod lease;
pub mod lock;
pub(crate) mod login;
pub mod maintenance;
pub(crate) mod member;
pub mod raw;
pub(crate) mod refusal;
pub(crate) mod retry;
pub mod tenant;
pub mod txn;
pub(crate) mod unary;
pub mod watch;
