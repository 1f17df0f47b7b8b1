//! Daymark's administrative operations, for the `daymark` command and for programs such as a Kubernetes operator.
//!
//! An operation takes clients and plain options, and returns a `Send` future for the caller's Tokio runtime. It reports
//! events to a [`Progress`], and fails with an [`Error`] whose [`ErrorKind`] tells a program what to do next. Nothing
//! here parses flags, prints or starts a runtime.

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]
#![allow(clippy::disallowed_methods, reason = "operations wait for clusters and read files; none applies the log")]

#[macro_use]
mod error;

mod access;
pub mod cluster;
pub mod fleet;
pub mod positions;
mod progress;
pub mod snapshot;
pub mod source;
pub mod tenants;
pub mod transfer;
pub mod users;

pub use access::{Access, Caller, new_client};
pub use error::{Context, Error, ErrorKind, Remedy, Result, server_error};
pub use progress::Progress;
