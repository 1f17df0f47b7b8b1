//! Reads the files of etcd 3.4 to 3.7, and never changes them. Restores, migrations and the take-over share this code.
//!
//! [`EtcdFile`] is a database: a snapshot, or `member/snap/db`. [`import`] makes Daymark's state from one. [`EtcdData`]
//! is a whole data directory, with its log and its members. [`History`] compares the content of two members.

#![deny(clippy::unwrap_used)]

#[macro_use]
mod error;

mod data_directory;
mod database;
mod history;
pub mod import;
#[allow(clippy::disallowed_methods, reason = "it waits for a running etcd")]
pub mod live_copy;
mod log;
mod members;
pub mod tenants;
mod v2;

pub use data_directory::{Database, EtcdData, MINOR_VERSION_MAX};
pub use database::{Change, Checksum, EtcdFile, Integrity, hex};
pub use error::{Error, Result};
pub use history::{History, Sample, Verdict};
pub use import::Numbering;
pub use log::{Entry, EtcdLog, log_files};
pub use members::EtcdMembers;
