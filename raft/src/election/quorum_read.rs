//! Confirms this member's leadership before the member gives out a read index. The member sends heartbeats and waits
//! until a quorum has answered them (Raft thesis, section 6.4). The module `read_barrier` calls [`confirm`] for
//! linearizable reads, and the module `failover` uses [`ask_quorum`] for its pre-votes.
//!
//! openraft has the same check, but it has only one heartbeat in flight to each member. Between distant members a
//! periodic one is always under way, so a read would wait for that one first: half a round trip more on average.
//!
//! Upstream: not reported. `confirm` can be removed when openraft sends a read's heartbeat without waiting for the
//! answer to the last one.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::AppendEntriesRequest;

use crate::batch::ProposeError;
use crate::config::propose_timeout;
use crate::runtime;
use crate::transport::message::{HeartbeatAnswer, Wire, tag};
use crate::transport::peers::Peers;
use crate::types::{LeaderId, RaftVote};

/// Checks that this member still leads in `term`. Fails with `LeaderChanged` if a voter reports a higher vote
/// (openraft's pair of term and candidate), and with `TimedOut` if no quorum answers in the time
/// that a request may take.
pub(crate) async fn confirm(peers: &Peers, term: u64) -> Result<(), ProposeError> {
    let voters = peers.context.shared.leadership.view().voters.clone();
    let vote = RaftVote { leader_id: LeaderId { term, voted_for: peers.context.identity.member_id }, committed: true };
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let heartbeat = heartbeat.encode();
    let agrees = |answer| match Wire::decode(answer) {
        Ok(HeartbeatAnswer::HigherVote(_)) => Err(ProposeError::LeaderChanged),
        answer => Ok(answer.is_ok()),
    };
    let asking = ask_quorum(peers, voters.len(), voters.iter(), tag::HEARTBEAT, heartbeat, agrees);
    match runtime::timeout(propose_timeout(peers.context.shared.election), asking).await.unwrap_or(Ok(false))? {
        true => Ok(()),
        false => Err(ProposeError::TimedOut),
    }
}

/// Sends `body` as a request of the message type `tag` to all `members`, and returns whether a quorum agrees. A silent
/// member is given up when its connection ends. `voters` is the number of voters in the cluster.
///
/// This member counts as agreeing if it is one of `members`. `agrees` decodes each answer and returns whether the
/// answering member agrees. If `agrees` fails, this function returns its error at once.
pub(crate) async fn ask_quorum<E>(
    peers: &Peers,
    voters: usize,
    members: impl Iterator<Item = &u64> + Clone,
    tag: u8,
    body: Bytes,
    agrees: impl Fn(Bytes) -> Result<bool, E>,
) -> Result<bool, E> {
    let own = peers.context.identity.member_id;
    let needed = voters / 2 + 1;
    let mut granted = usize::from(members.clone().any(|id| *id == own));
    let others = members.filter(|id| **id != own).map(|id| peers.peer(*id));
    let mut answers: FuturesUnordered<_> = others
        .map(|peer| {
            let body = body.clone();
            async move { peer.control.connection().await.ok()?.request(tag, body).await.ok() }
        })
        .collect();
    while granted < needed {
        match answers.next().await {
            Some(answer) => granted += usize::from(answer.map_or(Ok(false), &agrees)?),
            None => return Ok(false),
        }
    }
    Ok(true)
}
