//! Decides, when a member starts, which cluster it belongs to, which id it has, and who the other members are. The
//! module `member` calls this module before Raft starts. Most of the code here matters only at the first start, with an
//! empty data directory.
//!
//! The submodule `identity` makes these decisions, and `ids` derives the ids. `discovery` finds the initial members if
//! the flags do not name them. `dns_client` looks up DNS records, and `host_names` resolves the host
//! names in peer URLs. `cluster_mismatch` and `start_error` tell the operator why a member cannot start and what to do.
//! `pairing` makes sure that the log belongs to the state, and `etcd_files` recognises what etcd has left.

pub mod cluster_mismatch;
#[allow(clippy::disallowed_methods, reason = "it waits for other members")]
pub mod discovery;
pub mod etcd_files;
#[allow(clippy::disallowed_methods, reason = "it retries for a while")]
pub mod host_names;
pub mod identity;
pub mod ids;
pub mod pairing;
pub mod recovery_request;
pub mod start_error;
