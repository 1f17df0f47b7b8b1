//! The names, formats and encryption of backup files. The parsers are public only for the fuzzers.

pub mod bundle;
mod bundles;
pub mod catalog;
pub mod changes;
mod decrypted;
pub(crate) mod encryption;
pub(crate) mod place;
pub mod roster;
pub mod sizes;
pub mod users;
