//! The concrete types with which this crate instantiates openraft ([`TypeConfig`]), and short aliases for them.
//!
//! openraft and the write-ahead log each have their own types for log ids and votes. The functions at the end convert
//! between the two. Log entries are converted in the module `entry`.

use std::io;
use std::sync::Arc;

use openraft::entry::EntryPayload;
use openraft::impls::leader_id_std;
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use openraft::{OptionalSend, RaftTypeConfig};

use daymark_storage::LogId;
use daymark_storage::wal::Vote;

use crate::batch::{ProposeError, RefusalHandler, SealedBatch};
use crate::runtime::Runtime;

/// The types that openraft works with. Leader ids follow standard Raft, which allows at most one leader in each term.
/// So term and index identify an entry.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = SealedBatch;
    type R = ();
    type NodeId = u64;
    type Node = MemberNode;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = openraft::Vote<LeaderId>;
    type Membership = RaftMembership;
    type MembershipEdit = openraft::ChangeMembers<u64, MemberNode>;
    type Payload = EntryPayload<SealedBatch, RaftMembership>;
    type Entry = openraft::Entry<<LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = BatchResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// A term, and the id of the member that leads or campaigns in it.
pub(crate) type LeaderId = leader_id_std::LeaderId<u64, u64>;
pub(crate) type RaftLogId = openraft::alias::LogIdOf<TypeConfig>;
/// openraft's vote: a term and a candidate, and the flag `committed`, which says that the candidate has won. A
/// committed vote thus identifies a leader. Appends and heartbeats carry such a vote in place of Raft's term.
pub type RaftVote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type RaftMembership = openraft::Membership<u64, MemberNode>;
/// A membership together with the log id of the entry that introduced it.
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// The data that Raft's membership stores for each member, apart from the id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberNode {
    /// The URLs at which other members connect to this member.
    pub peer_urls: Vec<String>,
    /// Whether the request that added the member asked for a voter. Such a member still starts as a learner and is
    /// promoted as soon as it has caught up. The flag stays set after that, because openraft does not allow a member's
    /// data to change.
    pub joins_as_voter: bool,
    /// Whether the member is a replica whenever it has no vote. A promotion leaves the flag set, and a demotion sets it
    /// before it takes the vote away. So each of them moves the vote in one log entry.
    pub is_replica: bool,
}

/// Receives openraft's result for one command batch, that is, for commands that were proposed as one log entry. If
/// openraft refuses the batch, the responder tells the batch's origin. The origin is this member's table of pending
/// batches, or the connection of the follower that forwarded the batch. Success is ignored here, because the server
/// answers its clients when it applies the entry.
pub struct BatchResponder<T> {
    origin: Arc<dyn RefusalHandler>,
    sequence: u64,
    /// Extracts the refusal from openraft's result, if it is one. This is a field because openraft requires a responder
    /// for every `T`, and only the proposer knows the actual result type.
    refusal_of: fn(T) -> Option<ProposeError>,
}

impl<T> BatchResponder<T> {
    /// Creates the responder for the batch that `origin` knows by the number `sequence`. If `refusal_of` returns an
    /// error for openraft's result, that error is passed to `origin`.
    pub(crate) fn new(
        origin: Arc<dyn RefusalHandler>,
        sequence: u64,
        refusal_of: fn(T) -> Option<ProposeError>,
    ) -> Self {
        Self { origin, sequence, refusal_of }
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for BatchResponder<T> {
    fn on_commit(&mut self, _log_id: RaftLogId) {}

    fn on_complete(self, result: T) {
        if let Some(why) = (self.refusal_of)(result) {
            self.origin.refused(self.sequence, why);
        }
    }
}

/// Converts a log id of the write-ahead log to openraft's.
pub(crate) fn raft_log_id(id: LogId) -> RaftLogId {
    RaftLogId::new(openraft::alias::CommittedLeaderIdOf::<TypeConfig>::new(id.term), id.index)
}

/// Converts openraft's log id to that of the write-ahead log.
pub(crate) fn log_id(id: &RaftLogId) -> LogId {
    LogId { term: **id.committed_leader_id(), index: id.index }
}

/// Converts a stored vote to openraft's. Fails if the stored vote names no candidate. Daymark never stores such a vote,
/// because openraft's votes always name a candidate.
pub(crate) fn raft_vote(vote: Vote) -> io::Result<RaftVote> {
    let voted_for = vote.voted_for.ok_or_else(|| io::Error::other("the log's vote names no member"))?;
    let leader_id = LeaderId { term: vote.term, voted_for };
    Ok(RaftVote { leader_id, committed: vote.committed })
}

/// Converts openraft's vote to the form that the write-ahead log stores.
pub(crate) fn wal_vote(vote: &RaftVote) -> Vote {
    Vote { term: vote.leader_id.term, voted_for: Some(vote.leader_id.voted_for), committed: vote.committed }
}
