//! The memtable, in which RocksDB keeps rows until it flushes them: a B+ tree in place of RocksDB's skip list. See
//! `docs/decisions/0024-keep-unflushed-rows-in-a-b-tree.md`.
//!
//! Reading order: `key`, `node`, `tree`, `cursor`. `bridge.cc` is the class that RocksDB needs, and `bridge.rs` has the
//! functions that it calls. `versions` uses the same tree for the key index.
//! `tests/runner/memcheck.sh` runs the tests under valgrind, and the models of `tests/loom`, which check the orderings.

#[cfg(feature = "rocksdb")]
mod bridge;
mod cursor;
mod key;
mod node;
mod sync;
#[cfg(all(test, feature = "rocksdb"))]
mod tests;
mod tree;
mod versions;

#[cfg(feature = "rocksdb")]
pub(super) use bridge::{option, skipping_replaced};
pub(crate) use versions::{Version, VersionTree};
