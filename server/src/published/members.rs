//! The list of the cluster's members. The thread that applies Raft entries builds it from Raft's membership and from
//! the names and URLs that members have announced. Other threads read it as an immutable value from
//! `Published::members`.

use std::collections::BTreeSet;

use daymark_api::etcdserverpb as pb;
use daymark_storage::LogId;

/// The members of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MemberList {
    /// The current members, ordered by id. A member that was added as a voter is not marked as a learner, even while it
    /// is still catching up and has no vote.
    pub members: Vec<pb::Member>,
    /// Ids of removed members, which are never used again.
    pub removed: BTreeSet<u64>,
    /// The log id of the Raft membership that this list was built from; `None` before the first one is applied.
    pub based_on: Option<LogId>,
}

impl MemberList {
    /// The member with that id.
    pub fn get(&self, id: u64) -> Option<&pb::Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// Returns the name of a member, or its id in hexadecimal if it has no name because it has never started.
pub fn name(member: &pb::Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}
