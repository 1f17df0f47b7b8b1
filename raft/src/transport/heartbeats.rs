//! Sends a leader's heartbeats to one member, without waiting for the answer to the last one. The module `network` keeps
//! a [`Heartbeats`] for each member.
//!
//! openraft has one heartbeat in flight, counts its lease from the sending of the last answered one, and refuses writes
//! without that lease. So two round trips would have to fit into the lease. Here a heartbeat that is not answered within
//! its interval stays in flight, and its answer is reported as that of a later one. openraft's lease then says whether
//! answers keep arriving, as etcd's check of the quorum does. Nothing that must be correct may rely on that lease:
//! `Leadership::is_confirmed` has the true times.
//!
//! Upstream: not reported. This file can be removed when openraft pipelines heartbeats.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::AppendError;

use super::appends::{Append, AppendResult, RpcError, unreachable};
use super::frame::FrameError;
use super::message::{HeartbeatAnswer, Wire, tag};
use super::peers::Peer;
use crate::runtime::{self, Instant};
use crate::shared::Shared;
use crate::types::RaftLogId;

/// The heartbeats of one term that are on their way to one member. Each ends within an election timeout.
#[derive(Default)]
pub(super) struct Heartbeats {
    in_flight: FuturesUnordered<Pin<Box<dyn Future<Output = Ended> + Send + Sync>>>,
    sent: u64,
}

struct Ended {
    number: u64,
    sent_at: Instant,
    /// The entry that the member was believed to have.
    prev: Option<RaftLogId>,
    answer: Result<Bytes, RpcError>,
}

impl Heartbeats {
    /// Sends `request`, and returns its answer. After `interval`, returns that of an earlier heartbeat instead.
    pub(super) async fn send(
        &mut self,
        shared: &Shared,
        peer: &Arc<Peer>,
        request: Append,
        interval: Duration,
    ) -> Result<AppendResult, RpcError> {
        self.sent += 1;
        let number = self.sent;
        let sent_at = runtime::now();
        let prev = request.prev_log_id;
        let asking = peer.clone().request(shared.election, tag::HEARTBEAT, request.encode());
        self.in_flight.push(Box::pin(async move { Ended { number, sent_at, prev, answer: asking.await } }));
        let term = request.vote.leader_id.term;
        let mut result = Err(unreachable("no answer in time".into()));
        let time_left = || interval.saturating_sub(sent_at.elapsed());
        while let Some(Some(ended)) = runtime::timeout(time_left(), self.in_flight.next()).await {
            let is_own = ended.number == number;
            let answer = match ended.answer {
                // An older answer has waited in the socket while this process stood still.
                Ok(answer) if ended.sent_at.elapsed() < shared.election => answer,
                Err(error) if is_own => return Err(error),
                Ok(_) | Err(_) => continue,
            };
            result = Ok(match (peer.decoded(HeartbeatAnswer::decode(answer))?, ended.prev) {
                (HeartbeatAnswer::HigherVote(vote), _) => return Ok(Err(AppendError::HigherVote(vote))),
                (HeartbeatAnswer::Conflict, Some(log_id)) if ended.prev == prev => {
                    peer.note_missing(term, log_id.index());
                    Err(AppendError::Conflict { log_id, hint: None })
                }
                (HeartbeatAnswer::Conflict, None) => {
                    return peer.decoded(Err(FrameError::Malformed("a conflict where nothing can conflict")));
                }
                // A conflict about another entry has been resolved meanwhile.
                (HeartbeatAnswer::Accepted | HeartbeatAnswer::Conflict, _) => Ok(prev),
            });
            shared.leadership.note_confirmed(term, peer.id, ended.sent_at);
            if is_own {
                break;
            }
        }
        result
    }
}
