//! The tests of this crate that need more than one part of it, in one binary.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use real files and real time")]

mod admission;
mod auth;
mod barrier;
mod batches;
mod bookmarks;
mod commands;
mod coordination;
mod frontend;
mod health;
mod language;
mod leases;
mod long_replies;
mod maintenance;
mod member;
mod members;
mod pages;
mod peer_port;
mod range_stream;
mod reads_beside_writes;
mod replay;
mod scripts;
mod snapshot;
mod txn_size;
