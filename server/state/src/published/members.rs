//! The list of the cluster's members. The thread that applies Raft entries builds the list from Raft's membership and
//! from the names and URLs that members have announced. Other threads read the list as an immutable value from
//! `Published::members`.

use std::collections::BTreeSet;

use daymark_api::etcdserverpb as pb;
use daymark_storage::LogId;

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberList {
    /// The current members, ordered by id. A member that was added as a voter has no vote in Raft until it has caught
    /// up, but this list shows it as a voter from the start.
    pub members: Vec<pb::Member>,
    /// The ids of the replicas. `members` shows them as learners.
    pub replicas: BTreeSet<u64>,
    /// The ids of removed members. These ids are never used again.
    pub removed: BTreeSet<u64>,
    /// The log id of the Raft membership that this list was built from; `None` before the first membership is applied.
    pub based_on: Option<LogId>,
    /// The take-over from which the state comes, if it comes from one since 0.7.0.
    pub origin: Option<Origin>,
}

/// Identifies one conversion of etcd's data. Every copy of the converted state has it.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Random, and never 0.
    pub id: u64,
    /// The last revision that etcd has made.
    pub revision: i64,
}

impl Origin {
    pub fn encode(self) -> Vec<u8> {
        [self.id.to_be_bytes(), self.revision.to_be_bytes()].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk()?;
        Some(Self { id: u64::from_be_bytes(*id), revision: i64::from_be_bytes(*rest.first_chunk()?) })
    }
}

impl MemberList {
    /// The member with that id.
    pub fn get(&self, id: u64) -> Option<&pb::Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The role of one of the members.
    pub fn role(&self, member: &pb::Member) -> Role {
        Role::of(member, self.replicas.contains(&member.id))
    }
}

/// Whether a member votes, and which calls it serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It votes, or will once it has caught up.
    #[default]
    Voter,
    /// It has no vote and refuses nearly all calls, as in etcd.
    Learner,
    /// It has no vote and serves all calls.
    Replica,
}

impl Role {
    /// The role of a member of etcd's list, which does not tell replicas from learners.
    pub fn of(member: &pb::Member, is_replica: bool) -> Self {
        match (member.is_learner, is_replica) {
            (false, _) => Self::Voter,
            (true, false) => Self::Learner,
            (true, true) => Self::Replica,
        }
    }

    /// Its name in tables, JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Replica => "replica",
        }
    }
}
