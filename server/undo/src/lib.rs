//! Reads the history of a key range, and takes changes back by writing new revisions. `daymark history` and
//! `daymark undo` are built on this library. It is an ordinary client, so it also works with etcd.
//!
//! ```text
//! Store::all -> Options::timelines -> Undo::plan -> Undo::preview                    a dry run
//!                                                -> Undo::prepare -> Prepared::write
//!                                                -> Undo::missing                    a check afterwards
//! ```
//!
//! An undo stores nothing. A key that is as it was before needs no write, so an interrupted undo is simply repeated.
//! Each write is guarded by the revision at which the plan has seen its key.
//!
//! Operations report each [`Event`] to a `Progress`, and fail with the `Error` of `daymark-admin`. Their futures block
//! while they read a backup, and are not `Send`: run them with `Handle::block_on` on a thread that may block.
//!
//! Reading order: `operation`, `choice`, `plan` with `log`, and `apply`. `objects`, `earlier`, `readable` and
//! `controllers` have the rules for Kubernetes.

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]
#![allow(clippy::disallowed_methods, reason = "an undo waits for clusters and reads backups")]

mod apply;
pub mod changes;
mod choice;
mod controllers;
mod earlier;
mod event;
mod log;
mod objects;
mod operation;
mod plan;
mod readable;
mod session;
mod stores;
mod timeline;
pub mod times;

pub use choice::{Choice, Revisions};
pub use event::Event;
pub use log::{Beginning, Deletion};
pub use objects::{Container, Encoding, Phase};
pub use operation::{Prepared, Undo};
pub use plan::{Fate, Options, Plan, Step};
pub use session::Session;
pub use stores::{Source, Store};
pub use timeline::{Backups, Batch, Reader, Timeline};
