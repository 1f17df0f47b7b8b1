//! Builds the header of every response of a store. Clients decide by these fields: Patroni, for example, takes a lower
//! term under the same cluster id for a stale member, and rejects its responses.

use daymark_api::etcdserverpb::ResponseHeader;

use super::tenancy::Tenancy;

/// A member's Raft term, and the leader that it knows. Read them when a response is sent, because they may change
/// during any wait.
pub type TermAndLeader = (u64, Option<u64>);

/// The part of a response header that is fixed for one store on one member.
///
/// The terms of different Raft groups are unrelated, so only the group that has created a cluster id reports its term
/// under that id. A tenant that has brought its id along in a move or a split reports none (decision 33).
#[derive(Copy, Clone, Debug)]
pub struct Responder {
    cluster_id: u64,
    member_id: u64,
    /// All ones if the store reports the term, and otherwise 0.
    term_mask: u64,
}

impl Responder {
    /// The responder of `tenant`, or of the store outside the tenants.
    pub fn new(cluster_id: u64, member_id: u64, tenant: Option<&Tenancy>) -> Self {
        let has_brought_id = tenant.is_some_and(|tenant| tenant.record().cluster_id != 0);
        Self { cluster_id, member_id, term_mask: if has_brought_id { 0 } else { u64::MAX } }
    }

    /// The header for `revision`.
    #[inline]
    pub fn header(&self, revision: i64, (term, leader): TermAndLeader) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term: term & self.term_mask,
            leader_id: leader.unwrap_or(0),
        }
    }
}

/// A header that has only the revision. The thread that sends a unary reply completes it with [`Responder::header`].
#[inline]
pub fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}
