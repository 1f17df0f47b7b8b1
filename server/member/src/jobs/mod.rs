//! The periodic work that every store needs. Tenant zero is one of the stores, so whatever protects it protects each
//! tenant. The steps themselves are in [`crate::background`]; this module decides for which store they run, and when.
//!
//! [`supervisor`] has the work that goes through Raft, on a net thread. [`upkeep`] has that which may wait for the disk.
//! [`memory`] looks after the caches, which all stores share.

pub mod memory;
pub mod supervisor;
pub mod upkeep;
