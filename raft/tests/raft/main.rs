//! Raft over a real log: openraft's own test suite, one voter on a real disk and on a failing one, clusters, and
//! measurements. The replicated state is a small one for tests, which loses in a crash what was not flushed.

#![allow(clippy::disallowed_methods, reason = "tests use real files and real time")]

mod catch_up;
mod cluster;
mod conformance;
mod faults;
mod hostile;
mod net;
mod one_voter;
mod snapshots;
mod speed;
mod support;
