//! Continuous backups and point-in-time recovery, for the `daymark` command and for programs such as a Kubernetes
//! operator. A [`Recorder`] saves every change of a cluster in a [`Location`], and a [`Restore`] rebuilds the state at
//! any recorded revision or second. The recorder is an ordinary client, so it can also back up etcd.
//!
//! An operation takes plain options, reports each [`Event`] to a [`Progress`], and fails with the [`Error`] of
//! `daymark-admin`. Nothing here prints, handles signals or starts a runtime. The operations compress, sort and sync
//! files, so they block: async code calls them in [`tokio::task::spawn_blocking`].
//!
//! The recorder writes full backups, which are etcd snapshots, and files of changes, which hold watch events.
//!
//! ```text
//! revisions   100 ─────────── 180 ─────────── 260 ─────────── 340
//! changes     ├── 101..180 ──┤├── 181..260 ──┤├── 261..340 ──┤       one file a minute, without gaps
//! full        ▲ 100                     ▲ 231                         one file a day
//! ```
//!
//! A restore starts from the newest full backup before the wanted revision, and applies the changes that follow that
//! backup. `docs/formats/backup.md` describes the files. Each tenant has such files of its own.

#![deny(clippy::unwrap_used)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]
#![allow(clippy::disallowed_methods, reason = "backups have times, and are files")]

mod error;
mod event;
#[doc(hidden)]
pub mod files;
mod list;
mod location;
mod newest;
mod past;
mod recorder;
mod restore;
pub mod snapshot;
mod store;
mod time;
#[doc(hidden)]
pub mod units;

pub use daymark_admin::snapshot::Numbering;
pub use daymark_admin::{Access, Error, ErrorKind, Progress, Result};
pub use event::{Compared, Event, RecorderEvent, Stage};
pub use files::catalog::Span;
pub use files::encryption::{Identities, Recipients};
pub use list::{Listing, TenantBackups, list};
pub use location::Location;
pub use newest::{NewestBackup, newest};
pub use past::{KeyFilter, Recording};
pub use recorder::{INCOMPLETE, Recorder, Schedule, Success};
pub use restore::{Choice, FleetRestore, Restore, RestoredTenant, TenantOptions};
pub use store::s3::{AddressingStyle, StoreOptions};
pub use time::Time;
