//! Communication between the members of a cluster. This module opens and accepts the connections that Raft uses. It
//! also defines the requests that members send each other outside the Raft protocol: for example, a follower forwards a
//! lease renewal to the leader, and a new member asks who belongs to the cluster.
//!
//! A member sends a [`PeerRequest`] with [`ask_member`]. The other member receives the request in the module [`serve`],
//! and sends back a [`PeerReply`]. The encoding must stay compatible between versions; see
//! `docs/formats/peer-calls.md`.
//!
//! Reading order: this file, `wire` (the encoding), `serve`, `ask` (the request for the member list). Connections are
//! in `connect`, `dial`, `accept` and `tls`.

pub mod accept;
pub mod ask;
pub mod connect;
pub mod dial;
pub mod serve;
#[doc(hidden)]
pub mod wire;

use bytes::Bytes;
use daymark_api::daymark::v1::{Consumer, MemberStatus, TopRequest};
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::limits;
pub use daymark_net::peer_tls as tls;
use daymark_raft::{CallError, Handle};
use daymark_state::published::members::Role;
use tokio::time::Instant;

/// A request to another member of the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerRequest {
    /// Asks the leader to renew the lease `id`.
    LeaseRenew { id: i64 },
    /// Asks the leader for the remaining time of the lease `id`.
    LeaseTimeToLive { id: i64 },
    /// Asks the leader to validate a membership change and to carry it out. `caller` is the user who requested the
    /// change, or `None` while authentication is disabled.
    Change { caller: Option<Identity>, change: Change },
    /// Asks for the hash of the member's keys at `revision`, where 0 means the newest. A member that has not reached
    /// the revision yet waits briefly for it.
    Hash { revision: i64, source: HashSource },
    /// Asks whether the member has enough disk space to accept all writes.
    DiskSpace,
    /// A replica has refused a write of `added_bytes` for its quota. Asks the leader to raise the alarm NOSPACE if its
    /// own quota has no space for that either.
    Quota { added_bytes: u64 },
    /// Asks for the newest version of the data format that the member can write.
    Format,
    /// Asks for the member's status, for the web console.
    Status,
    /// The console of Daymark 0.7.0 asks this instead of [`Self::Status`]. It gets an empty [`PeerReply::Report`], and
    /// then shows the member as not asked. Without an answer, it could take the member for down.
    Report,
    /// Asks for the load that this request selects.
    Load(TopRequest),
    /// Asks what the tenants use on that member. The answer is [`PeerReply::Load`] with a `ListTenantsResponse`.
    TenantLoad,
    /// Asks for the member's statistics of the last hour, and its timeline. The answer is [`PeerReply::Report`].
    LastHour,
    /// Asks the member to answer once it has applied the entry `index`.
    Applied { index: u64 },
    /// Asks whether the member `id` belongs to the cluster. The answer is linearizable.
    HasMember { id: u64 },
    /// Asks who watches bookmarks at that member.
    Consumers,
    /// A question about the leases, the hash or the consumers of the tenant with this id.
    InTenant(u64, Box<PeerRequest>),
}

impl PeerRequest {
    /// The same question about the tenant with the id `tenant`, which is 0 outside the tenants.
    pub fn about(self, tenant: u64) -> Self {
        if tenant == 0 { self } else { Self::InTenant(tenant, Box::new(self)) }
    }
}

/// A membership change that an operator has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a member with these peer URLs.
    Add { peer_urls: Vec<String>, role: Role },
    /// Makes the learner or replica `id` a voter.
    Promote { id: u64 },
    /// Makes the member `id` a replica.
    Demote { id: u64 },
    /// Removes the member `id`.
    Remove { id: u64 },
}

/// How a member obtains the hash of its keys.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum HashSource {
    /// Use the running hash that the member keeps and updates with every write. This is cheap.
    Kept,
    /// Compute the hash anew by reading all records from the database.
    Records,
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum PeerReply {
    /// The request has failed. The asking member passes this error on to its client.
    Refused(Error),
    /// Answers [`PeerRequest::LeaseRenew`].
    LeaseRenewed {
        /// The TTL of the renewed lease; 0 if there is no such lease.
        ttl_secs: i64,
    },
    /// Answers [`PeerRequest::LeaseTimeToLive`].
    LeaseTime {
        /// The remaining time; negative if there is no such lease.
        ttl_secs: i64,
        /// The TTL with which the lease was granted.
        granted_secs: i64,
    },
    /// Answers [`PeerRequest::Change`].
    Changed(Changed),
    /// Answers [`PeerRequest::Hash`].
    Hash(MemberHash),
    /// Answers [`PeerRequest::DiskSpace`] and [`PeerRequest::Quota`].
    DiskSpace {
        /// Whether there is enough space for all writes.
        is_ok: bool,
    },
    /// Answers [`PeerRequest::Format`] with the version of the format.
    Format(u64),
    /// Answers [`PeerRequest::Status`].
    Status(Box<MemberStatus>),
    /// Answers [`PeerRequest::LastHour`] with a JSON object.
    Report(String),
    /// Answers [`PeerRequest::Load`] with an encoded `load::report::Report`.
    Load(Bytes),
    /// Answers [`PeerRequest::Applied`].
    Applied,
    /// Answers [`PeerRequest::HasMember`].
    HasMember(bool),
    /// Answers [`PeerRequest::Consumers`].
    Consumers(Vec<Consumer>),
}

/// The result of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The id of the member that was added, promoted, demoted or removed.
    pub id: u64,
    /// The index of the Raft log entry with the new membership.
    pub index: u64,
}

/// The hash of the data that a member has at a revision.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct MemberHash {
    /// The hashed revision.
    pub revision: i64,
    /// The newest revision of the member after hashing.
    pub current_revision: i64,
    /// The revision up to which the member has compacted its history.
    pub compact_revision: i64,
    /// The hash value.
    pub sum: u128,
}

impl PeerReply {
    /// Handles a reply that is of the wrong kind for its request: logs the reply, and returns the error for the client.
    /// That error is a timeout, because the outcome of the request is unknown.
    pub fn unexpected(self) -> Error {
        tracing::error!(reply = ?self, "a member answered something else than it was asked");
        Error::TimedOut
    }
}

/// Sends `request` to the member `member_id` over Raft's transport, and waits for the reply until `deadline`. If the
/// reply is [`PeerReply::Refused`], returns the error that it contains.
///
/// [`Error::NotLeader`] means that the request was certainly not carried out, for example because the member is
/// unreachable. The caller may then ask again, or ask another member.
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

/// Waits until this member knows a leader, and returns the leader's id. The leader may be this member. Fails with
/// [`Error::NoLeader`] at `deadline`.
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
