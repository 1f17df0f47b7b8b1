//! [`LogId`], the id of an entry in raft's log. The log, the keyspace and snapshots use such ids to say which entries
//! they contain. A `LogId` is unrelated to the revisions of the keyspace.

use std::fmt;

/// Term and index of a log entry. A term has one leader (Raft thesis 3.4), so the term identifies
/// the leader that made the entry.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct LogId {
    /// Term of the leader that made the entry.
    pub term: u64,
    /// Index in the log. Entry 0 holds the first membership.
    pub index: u64,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.term, self.index)
    }
}
