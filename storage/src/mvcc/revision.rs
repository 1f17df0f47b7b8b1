//! [`Revision`], the position of one change in the history of the keyspace, as in etcd's MVCC store. The history is
//! ordered by revision. Revisions are unrelated to the ids of raft's log entries.

use std::fmt;

/// A position in the history of the keyspace: `main` grows by one with each transaction, `sub`
/// orders the changes within it. Clients see `main` only.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct Revision {
    /// The revision that clients see. An empty store is at 1, so the first write transaction has 2.
    pub main: i64,
    /// The position of the change within its transaction, counted from 0.
    pub sub: i64,
}

impl Revision {
    /// The revision of the first change of transaction `main`.
    pub fn first_of(main: i64) -> Self {
        Self { main, sub: 0 }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.main, self.sub)
    }
}
