//! The high-level API, built on the low-level one: `Namespace` and the caches, sessions, locks, transactions and
//! controllers that it leads to. Its calls fail with `Error`. `lib.rs` exports the public types at the root of the
//! crate.

pub(crate) mod attempt;
pub(crate) mod checkpoint;
mod checkpoint_file;
pub(crate) mod controller;
pub(crate) mod entry;
pub(crate) mod events;
pub(crate) mod failure;
pub(crate) mod feed;
mod mirror;
pub(crate) mod namespace;
pub(crate) mod observe;
pub mod position;
pub(crate) mod queue;
pub(crate) mod read;
pub(crate) mod registry;
pub(crate) mod session;
pub(crate) mod stm;
pub(crate) mod store;
mod task;
pub(crate) mod term;
pub(crate) mod write;
