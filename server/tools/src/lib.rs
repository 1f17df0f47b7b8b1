//! The operator's tools, which are the sub-commands of the program `daymark`: status and maintenance ([`cli`]),
//! [`backup`], etcd's snapshot files ([`etcd_snapshot`]) and the live migration ([`migrate`]).
//! The operations behind the commands are in `daymark-admin` and `daymark-backup`.

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

#[macro_use]
mod terminal;

#[allow(clippy::disallowed_methods, reason = "backups have times, and are files")]
pub mod backup;
pub mod blocking;
#[allow(clippy::disallowed_methods, reason = "commands wait for members, and read files")]
pub mod cli;
#[allow(clippy::disallowed_methods, reason = "it reads certificates")]
pub mod client_flags;
mod connection;
pub mod etcd_snapshot;
mod fleet;
pub mod migrate;
#[allow(clippy::disallowed_methods, reason = "it is not simulated")]
mod page_server;
#[allow(clippy::disallowed_methods, reason = "it measures a lag")]
mod shadow;
#[allow(clippy::disallowed_methods, reason = "it waits for a cluster")]
pub mod tenant_fill;
mod times;

use daymark_admin::source;
