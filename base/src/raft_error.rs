//! Why Raft did not carry out a write, a read, a leadership transfer or a change of the membership.

/// Why a batch was not applied, or why a read barrier (the wait before a linearizable read) got no read index.
///
/// Only [`NoLeader`](Self::NoLeader), [`TooManyRequests`](Self::TooManyRequests) and [`DiskFull`](Self::DiskFull) prove
/// that a batch was not proposed. After any other error its commands may still take effect, so the batch must not be
/// proposed again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// There is no leader, or the member that was asked does not lead.
    #[error("no leader")]
    NoLeader,
    /// The leader changed while it confirmed a read index. Only reads may fail with this error, because clients retry a
    /// request that fails with it.
    #[error("leader changed")]
    LeaderChanged,
    /// The batch was sent to a leader that has been replaced, and this member cannot prove whether it was committed.
    #[error("the leader was lost before the outcome was known")]
    LeaderLost,
    /// The outcome was not known in time.
    #[error("request timed out")]
    TimedOut,
    /// The leader is overloaded: too many entries wait to be written to its log, or too many reads are in progress. If
    /// the leader refuses a batch for this reason, Raft sends the batch again and does not fail its waiter. A
    /// waiter gets this error only if its batch exceeds `BATCH_BYTES_MAX`.
    #[error("too many requests")]
    TooManyRequests,
    /// The leader's disk has no space for the batch.
    #[error("the leader's disk is full")]
    DiskFull,
    /// This member is stopping.
    #[error("server stopped")]
    Stopped,
}

/// Why leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member does not lead. Also returned if a different member than the target was elected.
    #[error("not leader")]
    NotLeader,
    /// The target is a learner or unknown.
    #[error("member {member_id:x} has no vote")]
    NotVoter { member_id: u64 },
    /// This member is the only voter, or is stopping and has no connections to a quorum.
    #[error("there is no other voter")]
    NoTarget,
    /// The target did not take over in time. This member or another one may lead now.
    #[error("leadership was not taken over in time")]
    TimedOut,
    /// This member is stopping.
    #[error("server stopped")]
    Stopped,
}

/// Why a change was not made, or may not have been made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This member does not lead. Nothing was proposed.
    #[error("this member does not lead")]
    NotLeader,
    /// The membership has changed since the caller read it. Nothing was proposed.
    #[error("the membership has changed")]
    Stale,
    /// Another change is in progress, or the leader has not committed an entry in its term yet. Nothing was proposed.
    #[error("another change is under way")]
    Busy,
    /// The change is impossible: the member is unknown, exists already, or is the last voter. Nothing was proposed.
    #[error("the change does not fit the membership")]
    Unfit,
    /// The leader changed meanwhile; the change may still take effect.
    #[error("the leader was lost before the outcome was known")]
    LeaderLost,
    /// The outcome was not known in time; the change may still take effect.
    #[error("timed out")]
    TimedOut,
    /// This member is stopping.
    #[error("server stopped")]
    Stopped,
}
