//! Implements openraft's network traits, that is, the sending side of Raft's RPCs. openraft gets a [`Network`] for each
//! other member from the [`Factory`], and uses that client to send entries, heartbeats, vote requests and snapshots.
//! The module `inbound` is the receiving side.
//!
//! Appends (AppendEntries requests) are pipelined on a connection of their own, and each snapshot gets a new
//! connection. Heartbeats, votes and leader transfers share one more connection, the control connection, so they never
//! wait behind large messages.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse};

use super::appends::{Append, AppendResult, AppendStream, RpcError, unreachable};
use super::heartbeats::Heartbeats;
use super::hello::Kind;
use super::message::{Wire, tag};
use super::peers::{Peer, Peers};
use super::snapshot::{self, RaftSnapshot, StateAsSnapshot};
use super::snapshot_turns::Turn;
use super::stats::Transfer;
use crate::election::quiet_leader::is_quiet;
use crate::runtime::{self, Instant, VOTE_TIMEOUT};
use crate::types::{MemberNode, RaftVote, TypeConfig};

/// Pause of a replication stream after a failure; doubles up to half an election timeout.
const FIRST_PAUSE: Duration = Duration::from_millis(20);

/// Pause after a snapshot could not be made or was refused. It doubles each time, up to the maximum, because the cause
/// may last, such as a full disk.
const SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(1);
const SNAPSHOT_RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The maximum is at least this many times as long as the last attempt took, because each attempt may read the whole
/// state.
const SNAPSHOT_RETRY_PAUSE_ATTEMPTS: u32 = 10;

/// Creates a [`Network`] client whenever openraft needs one for another member.
pub(crate) struct Factory(pub(crate) Arc<Peers>);

/// Sends openraft's messages to one member. openraft may hold several such clients for that member, and they all use
/// the same connections.
pub(crate) struct Network {
    peers: Arc<Peers>,
    peer: Arc<Peer>,
    /// Whether this client sends heartbeats. openraft passes them to it as appends without entries.
    is_heartbeat: bool,
    /// When this client was created. A heartbeat client is created when this member is elected or the peer is added.
    made: Instant,
    heartbeats: Heartbeats,
    /// When the last heartbeat was answered or had timed out.
    heartbeat_ended: Option<Instant>,
    /// The pause after the last snapshot that was refused. openraft makes a new client for each snapshot that it needs
    /// to send.
    refusal_pause: Duration,
}

impl Factory {
    fn client(&self, target: u64, is_heartbeat: bool) -> Network {
        let (peers, peer) = (self.0.clone(), self.0.peer(target));
        let (made, refusal_pause) = (runtime::now(), Duration::ZERO);
        Network {
            peers,
            peer,
            is_heartbeat,
            made,
            heartbeats: Heartbeats::default(),
            heartbeat_ended: None,
            refusal_pause,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _node: &MemberNode) -> Network {
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &MemberNode) -> Network {
        self.client(target, true)
    }
}

/// The pause after a snapshot was refused. `last` is the pause before, `took` the duration of the attempt.
fn pause_after_refusal(last: Duration, took: Duration) -> Duration {
    let longest = SNAPSHOT_RETRY_PAUSE_MAX.max(SNAPSHOT_RETRY_PAUSE_ATTEMPTS * took);
    (2 * last).clamp(SNAPSHOT_RETRY_PAUSE, longest)
}

impl Network {
    /// Sends a request that the peer can answer without its disk, and waits for at most one election timeout. openraft's
    /// own limits are too short for distant members.
    async fn request(&self, tag: u8, body: Bytes) -> Result<Bytes, RpcError> {
        self.peer.clone().request(self.peers.context.shared.election, tag, body).await
    }

    /// Waits until a snapshot may be sent to the peer. Only a replica has to wait.
    async fn snapshot_turn(&self) -> Result<Turn<'_>, Unreachable<TypeConfig>> {
        if !self.peer.pacing.is_replica() {
            return Ok(Turn::default());
        }
        // Replicas that are down must not fill the queue.
        self.peer.control.connection().await.map_err(Unreachable::from_string)?;
        Ok(self.peers.snapshot_turns.wait().await)
    }

    async fn appends<S>(&self, input: S) -> Result<AppendStream<S>, RpcError> {
        let connection = match self.peer.append.connection().await {
            Ok(connection) => connection,
            Err(why) => {
                // openraft pauses before the next request of a stream, but there was none: without this it would open
                // streams without a pause as long as the member cannot be reached.
                self.peer.append.wait_for_next_try().await;
                return Err(unreachable(why));
            }
        };
        Ok(AppendStream::new(self.peer.clone(), self.peers.clone(), connection, input))
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = StateAsSnapshot;

    /// Always fails. openraft sends all appends through `stream_append` instead.
    async fn append_entries(&mut self, _request: Append, _option: RPCOption) -> Result<AppendResult, RpcError> {
        Err(unreachable("entries go in streams".into()))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult, RpcError>>, RpcError>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if !self.is_heartbeat {
                return Ok(self.appends(input).await?.into_stream());
            }
            let Some(request) = input.next().await else { return Ok(Box::pin(stream::empty()) as BoxStream<'s, _>) };
            // As in etcd a heartbeat is late only if this leader was slow, not if the last one was not answered.
            // openraft sends one in each interval, and the time limit that it gives is that interval.
            let late = 2 * option.hard_ttl();
            if self.heartbeat_ended.take().is_some_and(|ended| ended.elapsed() > late) {
                self.peer.stats.lock().late_heartbeats += 1;
            }
            if is_quiet(&self.peers, self.made, self.peer.pacing.is_replica()) {
                return Err(unreachable("no majority confirms this leader: it is quiet for a while".into()));
            }
            let answer = self.heartbeats.send(&self.peers.context.shared, &self.peer, request, option.hard_ttl()).await;
            self.heartbeat_ended = Some(runtime::now());
            Ok(Box::pin(stream::iter([Ok(answer?)])) as BoxStream<'s, _>)
        })
    }

    /// The answer comes when the vote is durable on the other member.
    ///
    /// No new election begins while this one waits for a vote, which may be that of a hung disk. So for that long, a
    /// request that has failed is repeated whenever there is a connection again.
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let (campaign, term) = (&self.peers.context.shared.campaign, request.vote.leader_id.term);
        let (request, begun) = (request.encode(), runtime::now());
        let time_left = || VOTE_TIMEOUT.saturating_sub(begun.elapsed());
        let (awaited, answer) = loop {
            let awaited = campaign.await_vote(term);
            let error = match self.peer.clone().request(time_left(), tag::VOTE, request.clone()).await {
                Ok(answer) => break (awaited, answer),
                Err(error) => error,
            };
            drop(awaited);
            loop {
                self.peer.control.wait_for_next_try().await;
                let is_connected = self.peer.control.connection().await.is_ok();
                if !campaign.awaits_votes(term) || time_left().is_zero() {
                    return Err(error);
                }
                if is_connected {
                    break;
                }
            }
        };
        let answer = self.peer.decoded(VoteResponse::decode(answer))?;
        awaited.note_answer(answer.vote_granted);
        Ok(answer)
    }

    /// Replaces openraft's default implementation, which would count a missing answer as a granted vote. The default
    /// would also let a new election begin while members with slow disks are still saving their votes. Each election
    /// would then end before it is decided.
    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        if self.peers.context.shared.campaign.is_undecided() {
            return Err(unreachable("the last election may still be decided".into()));
        }
        if self.peers.context.shared.abstains() {
            return Err(unreachable("this member leaves the election to the others".into()));
        }
        let answer = self.request(tag::PRE_VOTE, request.encode()).await?;
        self.peer.decoded(VoteResponse::decode(answer))
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let context = &self.peers.context;
        let Some(snapshots) = &context.shared.snapshots else {
            return Err(Unreachable::from_string("this member makes no snapshots").into());
        };
        let mut cancel = pin!(cancel);
        let turn = tokio::select! {
            biased;
            turn = self.snapshot_turn() => turn?,
            closed = cancel.as_mut() => return Err(closed.into()),
        };
        let opened = tokio::select! {
            biased;
            opened = context.open(self.peer.id, Kind::Snapshot) => opened,
            closed = cancel.as_mut() => return Err(closed.into()),
        };
        let opened = opened.and_then(|opened| Ok(opened.reader.into_stream(opened.writer)?));
        let stream = opened.map_err(|error| Unreachable::from_string(error.to_string()))?;
        // Counted only from here on: a member that cannot be reached has not failed to install a snapshot.
        let transfer = Transfer::begin(&self.peer.stats, |traffic| &mut traffic.sent_snapshots);
        let label = context.shared.label(self.peer.id);
        let begun = runtime::now();
        let log = context.shared.log.as_ref();
        let sent =
            turn.hold_during(snapshot::send(stream, snapshots, log, &label, vote, snapshot, cancel.as_mut())).await;
        transfer.end(sent.is_ok());
        if matches!(sent, Err(StreamingError::Unreachable(_))) {
            self.refusal_pause = pause_after_refusal(self.refusal_pause, begun.elapsed());
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                () = runtime::sleep(self.refusal_pause) => {}
            }
        }
        sent
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        // openraft tells all voters, which shortens their election timeouts. That helps if the target may lack entries.
        // After proposals were held it lacks none, and the others would only compete with it.
        if *request.to_node_id() != self.peer.id && self.peers.context.shared.leadership.holds_proposals() {
            return Ok(Ok(()));
        }
        let answer = self.request(tag::TRANSFER, request.encode()).await?;
        match self.peer.decoded(bool::decode(answer))? {
            true => Ok(Ok(())),
            false => Err(unreachable("it does not take over: its vote or its log differs".into())),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let longest = self.peers.context.shared.election / 2;
        let pauses = std::iter::successors(Some(FIRST_PAUSE), move |pause| Some((*pause * 2).min(longest)));
        Some(Backoff::new(pauses.map(|pause| pause / 2 + runtime::random_part(pause / 2))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_each_time_a_snapshot_is_refused() {
        let pauses = |took| {
            let next = move |last: &Duration| Some(pause_after_refusal(*last, Duration::from_secs(took)));
            let pauses = std::iter::successors(Some(Duration::ZERO), next).skip(1);
            pauses.map(|pause| pause.as_secs()).take(9).collect::<Vec<_>>()
        };
        assert_eq!(pauses(0), [1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(pauses(20), [1, 2, 4, 8, 16, 32, 64, 128, 200], "the whole state is read each time");
    }
}
