//! The load generator behind `daymark bench`. It sends requests to Daymark or etcd over gRPC, and reports throughput,
//! latency, and the CPU time and memory that the servers used. It often shares a machine with those servers, so it
//! reports its own cost, too.
//!
//! The `daymark` program calls [`cli::run`]. Each sub-command in `loads` defines an operation, `driver` runs that
//! operation many times, and `report` prints the results. `store` protects a store that is in use, and `stalls`
//! explains slow spells.
//! [`compare`] runs several loads on two stores.

pub mod cli;
pub mod compare;
mod driver;
mod grpc;
mod guarded;
pub mod interrupt;
mod keys;
mod loads;
pub mod pacing;
mod proc;
mod progress;
mod recorder;
mod report;
mod stalls;
mod store;
mod target;
mod verdict;
mod watchers;
