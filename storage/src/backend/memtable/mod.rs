//! The memtable, in which RocksDB keeps rows until it flushes them: a B+ tree in place of RocksDB's skip list. See
//! `docs/decisions/0024-keep-unflushed-rows-in-a-b-tree.md`.
//!
//! Reading order: `key`, `node`, `tree`, `cursor`. `bridge.cc` is the class that RocksDB needs, and `bridge.rs` has the
//! functions that it calls. `tests/runner/memcheck.sh` runs the tests under valgrind.

mod bridge;
mod cursor;
mod key;
mod node;
#[cfg(test)]
mod tests;
mod tree;

pub(super) use bridge::{option, skipping_replaced};
