//! Everything that a Daymark member keeps on disk: the write-ahead log, and the multi-version keyspace in RocksDB. The
//! raft crate and the server build on this crate. The raft crate stores its log and vote here. The server stores the
//! keys, and replicated tables such as leases and users. All interfaces are synchronous, and the contents of log
//! entries are opaque bytes.
//!
//! Reading order: [`disk`] (the interface to the file system), [`wal`] (raft's log and vote), [`backend`] (the
//! interface to RocksDB), [`mvcc`] (the keyspace that clients see), [`snapshot`] (a copy of the state for another
//! member), [`bbolt`] (the format of etcd's snapshot file).

pub mod codec;
pub mod cores;
pub mod disk;
pub mod log_id;
pub mod sim_disk;
pub mod wal;

pub mod bbolt;

pub mod backend;
pub mod mvcc;
pub mod scrub;

pub mod snapshot;

pub use daymark_base::{priority, storage_error as error};
pub use error::{Result, StorageError};
pub use log_id::LogId;

/// The allocator that RocksDB is linked with. The server also uses it as Rust's global allocator.
#[cfg(feature = "rocksdb")]
pub use tikv_jemallocator::Jemalloc;
