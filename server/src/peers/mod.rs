//! Connections between members, and what members ask each other beside raft: a follower forwards what only the leader
//! can do, and a new member asks who belongs to the cluster. This module knows no services: the function that answers
//! is passed to [`serve`]. The bytes are frozen, see `docs/formats/peer-calls.md`.
//!
//! Reading order: this file (questions and answers), `wire` (their bytes), `serve`, `ask` (members that do not know
//! each other yet). Connections are in `connect`, `dial`, `accept`, `tls` and `offers`.

pub mod accept;
pub mod ask;
pub mod connect;
pub mod dial;
pub mod offers;
pub mod serve;
pub mod tls;
mod wire;

use daymark_raft::{CallError, Handle};
use tokio::time::Instant;

use crate::command::Identity;
use crate::error::Error;
use crate::limits;

/// A question to another member.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerRequest {
    /// Renew a lease.
    LeaseRenew { id: i64 },
    /// The remaining time of a lease.
    LeaseTimeToLive { id: i64 },
    /// Make a change of members, unless the rules forbid it. There is no caller while authentication is disabled.
    Change { caller: Option<Identity>, change: Change },
    /// The hash of the keyspace at a revision. The member waits for the revision for a moment.
    Hash { revision: i64, source: HashSource },
    /// Whether the asked member has disk space for all writes.
    DiskSpace,
    /// The newest format of the keyspace that the asked member can write. Members before format 2 do not answer.
    Format,
    /// The state of the asked member, for the console. Members before version 0.2.0 do not answer.
    Report,
}

/// A change of members as an operator asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Add { peer_urls: Vec<String>, is_learner: bool },
    Promote { id: u64 },
    Remove { id: u64 },
}

/// How to get the hash of the keyspace.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum HashSource {
    /// Take the hash that every change keeps up to date.
    Kept,
    /// Read all records.
    Records,
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum PeerReply {
    /// The error for the client.
    Refused(Error),
    /// The TTL; 0 if there is no such lease.
    LeaseRenewed {
        ttl_secs: i64,
    },
    /// The remaining time; below 0 if there is no such lease.
    LeaseTime {
        ttl_secs: i64,
        granted_secs: i64,
    },
    Changed(Changed),
    Hash(MemberHash),
    DiskSpace {
        is_ok: bool,
    },
    Format(u64),
    /// A JSON object.
    Report(String),
}

/// The result of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The changed member.
    pub id: u64,
    /// The log entry with the new membership.
    pub index: u64,
}

/// The hash of the data that a member has at a revision.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MemberHash {
    /// The hashed revision.
    pub revision: i64,
    /// The newest revision of the member after hashing.
    pub current_revision: i64,
    pub compact_revision: i64,
    pub sum: u128,
}

impl PeerReply {
    /// The error for an answer that does not belong to the question.
    pub fn unexpected(self) -> Error {
        tracing::error!(reply = ?self, "a member answered something else than it was asked");
        Error::TimedOut
    }
}

/// Asks another member, which answers by [`serve`]. [`Error::NotLeader`] means that nothing was
/// done, so another member may be asked.
pub async fn ask_member(
    raft: &Handle,
    member_id: u64,
    request: &PeerRequest,
    deadline: Instant,
) -> Result<PeerReply, Error> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let asked = raft.call(member_id, wire::encode_request(request), timeout).await;
    let reply = asked.map_err(|error| match error {
        CallError::Unreachable { .. } | CallError::Busy | CallError::NotServed => Error::NotLeader,
        CallError::TimedOut => Error::TimedOut,
        CallError::Stopped => Error::Stopped,
    })?;
    match wire::decode_reply(reply) {
        Ok(PeerReply::Refused(error)) => Err(error),
        Ok(reply) => Ok(reply),
        Err(why) => {
            tracing::error!(member = format!("{member_id:x}"), why, "a member's answer cannot be read");
            Err(Error::TimedOut)
        }
    }
}

/// Waits until this member knows a leader, which may be itself.
pub async fn wait_leader(raft: &Handle, deadline: Instant) -> Result<u64, Error> {
    loop {
        if let Some(leader) = raft.status().leader {
            return Ok(leader);
        }
        if Instant::now() >= deadline {
            return Err(Error::NoLeader);
        }
        tokio::time::sleep(limits::LEADER_POLL).await;
    }
}
