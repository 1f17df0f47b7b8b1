//! One member of a Daymark cluster: joins the network layer, Raft and the replicated state. [`frontend`] passes
//! a request through the [`admission`] to one of the [`services`], which [`read`] or [`propose`]. [`member`] builds,
//! starts and stops all parts from a [`config`].

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(feature = "rocksdb"), allow(dead_code, reason = "some items serve only a member on disk"))]

#[allow(clippy::disallowed_methods, reason = "reads and callers have time-outs")]
pub mod access;
#[allow(clippy::disallowed_methods, reason = "it asks the leader about the quota")]
pub mod admission;
#[allow(clippy::disallowed_methods, reason = "it looks at time and then proposes")]
pub mod background;
pub mod bootstrap;
#[allow(clippy::disallowed_methods, reason = "the net thread has ticks")]
pub mod frontend;
#[allow(clippy::disallowed_methods, reason = "they are due at times")]
pub mod jobs;
#[allow(clippy::disallowed_methods, reason = "it starts and stops everything")]
pub mod member;
#[allow(clippy::disallowed_methods, reason = "other members take time to answer")]
pub mod peers;
#[allow(clippy::disallowed_methods, reason = "it starts threads")]
pub mod pool;
#[allow(clippy::disallowed_methods, reason = "command batches have time-outs")]
pub mod propose;
#[allow(clippy::disallowed_methods, reason = "read barriers have time-outs")]
pub mod read;
#[cfg(feature = "rocksdb")]
pub mod salvage;
#[allow(
    clippy::disallowed_methods,
    reason = "callers wait, and what needs a clock or chance is decided before it is proposed"
)]
pub mod services;
#[cfg(feature = "rocksdb")]
#[allow(clippy::disallowed_methods, reason = "it locks files, and waits for other members")]
pub mod take_over;
#[allow(clippy::disallowed_methods, reason = "tenants have rates, and periodic work")]
pub mod tenants;

pub use daymark_config::{config, logging, saved};
