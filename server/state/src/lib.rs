//! The replicated state of a Daymark member. [`apply`] executes committed commands, [`published`] makes the result
//! available to other threads, and [`watch`] sends it to watchers. Nothing here knows a socket or a flag.

#![deny(clippy::unwrap_used)]

#[allow(clippy::disallowed_methods, reason = "times for metrics and warnings, which decide nothing")]
pub mod apply;
pub mod auth;
pub mod check;
pub mod draft;
pub mod matcher;
pub mod published;
pub mod query;
pub mod scan;
pub mod snapshot_writer;
pub mod watch;
