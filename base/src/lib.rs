//! What `daymark-core` has to know of storage and replication: their errors, which it turns into etcd's, and the threads
//! that it shares with them. Because these stand below all three, a change of storage or Raft does not compile the
//! network layer or the proxy again.

#[cfg(feature = "host")]
pub mod host;
pub mod priority;
pub mod raft_error;
pub mod storage_error;
