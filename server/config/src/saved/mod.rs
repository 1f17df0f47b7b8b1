//! Reads the files that users save: settings, passwords, tenant files, manifests, keys of backups and transactions.
//! All of them go through here, so they accept the same forms. [`text`] turns bytes into text, and [`yaml`] turns text
//! into values.

pub mod text;
pub mod yaml;
