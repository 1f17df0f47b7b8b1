//! What a Daymark member is told before it starts. [`config`] reads and checks flags, variables and the file of
//! settings, and [`logging`] sends log lines where these say. [`saved`] reads the files that users save, also for the
//! commands.

#![deny(clippy::unwrap_used)]

#[allow(clippy::disallowed_methods, reason = "it reads its file")]
pub mod config;
#[allow(clippy::disallowed_methods, reason = "lines have a time, and go to files")]
pub mod logging;
#[allow(clippy::disallowed_methods, reason = "it reads files")]
pub mod saved;
