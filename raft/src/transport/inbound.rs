//! The receiving side of the protocol between members. When another member has connected and finished the handshake,
//! the module `accept` calls [`serve`], which reads that member's requests and writes the answers.
//!
//! Each connection carries one [`Kind`] of traffic. Heartbeats and votes go to openraft, and so do the batches of
//! commands that followers forward. Appends go to the module `append_receiver`, and requests for a read index to the
//! module `read_barrier`. Requests that are not part of Raft ("calls") go to the server's callbacks. The module
//! `snapshot` receives snapshots.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use tokio::io::WriteHalf;
use tokio::sync::Semaphore;

use super::append_receiver::AppendReceiver;
use super::call::CALLS_MAX;
use super::frame::{Frame, FrameError, FrameReader, Outbox};
use super::hello::Kind;
use super::interface::{CallReply, PeerStream};
use super::liveness::CHECKS;
use super::message::{self, Fence, HeartbeatAnswer, Pong, Wire, call_outcome, ping_flag, tag};
use super::peers::{Peer, Peers};
use crate::batch::{BATCH_BYTES_MAX, ProposeError, RefusalHandler, SealedBatch};
use crate::election::failover;
use crate::proposals;
use crate::read_barrier;
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::types::{LeaderId, RaftVote};

/// Votes, heartbeats and read barriers of one connection that may be in progress.
const CONTROLS_MAX: usize = 256;

/// Bytes of answers that may wait to be sent. Above this nothing is read from the connection.
const OUTBOX_BYTES_MAX: usize = 16 << 20;

/// Another member may send nothing for this time, or for three election timeouts if that is longer.
const SILENCE_MIN: Duration = Duration::from_secs(5);

/// A connection that another member has opened, after the handshake.
struct Inbound {
    peers: Arc<Peers>,
    raft: DaymarkRaft,
    from: u64,
    /// `None` if this member knew nothing of `from` when it connected. A leader knows all members.
    peer: Option<Arc<Peer>>,
    outbox: Arc<Outbox>,
    appends: AppendReceiver,
    /// Permits for requests in progress.
    permits: Arc<Semaphore>,
}

/// Serves the requests that the member with the id `from` sends on one connection. Returns `Ok` when that member closes
/// the connection. Fails on an I/O error, on a malformed message, or if the member is silent for too long.
pub(crate) async fn serve(
    peers: &Arc<Peers>,
    raft: DaymarkRaft,
    from: u64,
    kind: Kind,
    mut reader: FrameReader,
    writer: WriteHalf<PeerStream>,
) -> Result<(), FrameError> {
    let requests_max = if matches!(kind, Kind::Call | Kind::Ask) { CALLS_MAX } else { CONTROLS_MAX };
    let permits = Arc::new(Semaphore::new(requests_max));
    let peer = peers.member(from);
    let stats = peer.as_ref().map(|peer| peer.stats.clone());
    let outbox = Arc::<Outbox>::default();
    let appends = AppendReceiver::new(peers.context.shared.clone(), outbox.clone());
    let inbound = Arc::new(Inbound { peers: peers.clone(), raft, from, peer, outbox, appends, permits });
    let _close = CloseOnDrop(inbound.outbox.clone());
    let note_sent = |bytes: usize| {
        if let Some(stats) = &stats {
            stats.lock().sent_bytes += bytes as u64;
        }
    };
    let note_received = |bytes: usize| {
        if let Some(stats) = &stats {
            stats.lock().received_bytes += bytes as u64;
        }
    };
    tokio::select! {
        never = inbound.appends.answer_when_durable(), if kind == Kind::Append => match never {},
        written = inbound.outbox.write_to(writer, note_sent) => written,
        read = inbound.read(kind, &mut reader, note_received) => read,
    }
}

/// Closes the outbox when the connection ends, so that tasks that are still running discard their answers.
struct CloseOnDrop(Arc<Outbox>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Tells the member that has forwarded a batch that the batch was refused.
impl RefusalHandler for Outbox {
    fn refused(self: Arc<Self>, sequence: u64, why: ProposeError) {
        self.push(tag::REFUSED, &[message::encode_refused(sequence, why)]);
    }
}

impl Inbound {
    fn shared(&self) -> &Shared {
        &self.peers.context.shared
    }

    async fn read(
        self: &Arc<Self>,
        kind: Kind,
        reader: &mut FrameReader,
        note_received: impl Fn(usize),
    ) -> Result<(), FrameError> {
        // The other member pings once within two of its election timeouts, which are about as long as this member's.
        let silence_max = (3 * self.shared().election).max(SILENCE_MIN);
        let handshake_bytes = reader.read_bytes() - reader.buffered().len() as u64;
        let (interval, mut arriving_since) = (self.shared().election / CHECKS, runtime::now());
        let mut last_arrived = arriving_since;
        loop {
            let Some(frame) = reader.next_buffered()? else {
                let is_within_frame = !reader.buffered().is_empty();
                match runtime::timeout(silence_max, reader.fill()).await {
                    Some(Ok(true)) => {}
                    Some(ended) => return ended.map(drop),
                    None => return Err(FrameError::silence(silence_max)),
                }
                // On a narrow link a ping waits behind the other bytes, so their progress is reported unasked. On a
                // control connection that would falsify the round trip.
                let now = runtime::now();
                if now - std::mem::replace(&mut last_arrived, now) > interval / 2 && !is_within_frame {
                    arriving_since = now;
                } else if now - arriving_since >= interval && kind != Kind::Control {
                    arriving_since = now;
                    self.pong(reader.read_bytes() - handshake_bytes, Bytes::new());
                }
                continue;
            };
            note_received(frame.payload.len());
            self.outbox.wait_for_space(OUTBOX_BYTES_MAX).await;
            if frame.tag == tag::PING {
                self.ping(frame.payload, reader.read_bytes() - handshake_bytes);
                continue;
            }
            match kind {
                // Nothing is read meanwhile, so the end of the connection would go unnoticed.
                Kind::Append => runtime::timeout(silence_max, self.append(frame)).await.ok_or_else(log_is_stuck)??,
                Kind::Control => self.control(frame)?,
                Kind::Forward => self.forwarded(frame).await?,
                Kind::Call | Kind::Ask => self.call(kind, frame)?,
                Kind::Snapshot | Kind::Fetch | Kind::Reverse => {
                    return Err(FrameError::Malformed("not a connection for frames"));
                }
            }
        }
    }

    fn ping(&self, payload: Bytes, received_bytes: u64) {
        let flags = payload.first().copied().unwrap_or_default();
        if flags & ping_flag::COMPLAINT != 0 {
            self.shared().service.note_complaint();
        }
        self.pong(received_bytes, if flags & ping_flag::ECHO != 0 { payload } else { Bytes::new() });
    }

    fn pong(&self, received_bytes: u64, echo: Bytes) {
        let wants_reverse = self.peers.context.reverse.is_wanted(self.from);
        let pong = Pong { clock: runtime::wall_clock(), received_bytes, wants_reverse };
        self.outbox.push(tag::PONG, &[pong.encode(), echo]);
    }

    /// The leader that openraft follows, which may be this member.
    fn followed(&self) -> Option<LeaderId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.current_leader.map(|voted_for| LeaderId { term: metrics.current_term, voted_for })
    }

    /// Works on a request in a new task. False if too many are in progress; the request then gets no answer.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> bool {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else { return false };
        // An async block would hold `work` twice.
        runtime::spawn(work.map(move |()| drop(permit)));
        true
    }

    /// Answers request `number`.
    fn answer(&self, tag: u8, number: u64, body: Bytes) {
        self.outbox.push(tag, &[number.encode(), body]);
    }

    /// Records contact with a leader that openraft already follows; returns false for a new one, which openraft has to
    /// accept first. This does not wait for the answer to an append, which comes when the entries are durable, and the
    /// disk may hang.
    fn note_contact(&self, leader: LeaderId) -> bool {
        let is_followed = self.followed() == Some(leader);
        if is_followed {
            self.shared().leadership.note_contact(leader.voted_for);
        }
        is_followed
    }

    async fn append(&self, frame: Frame) -> Result<(), FrameError> {
        if frame.tag != tag::APPEND {
            return Err(FrameError::Malformed("not an append"));
        }
        let (session, number, request) = message::decode_append(frame.payload)?;
        let leader = request.vote.leader_id;
        let is_followed = self.note_contact(leader);
        let result = self.appends.take(&self.raft, session, number, request).await;
        if !is_followed && result.is_some_and(|result| !matches!(result, Err(AppendError::HigherVote(_)))) {
            self.shared().leadership.note_contact(leader.voted_for);
        }
        Ok(())
    }

    fn control(self: &Arc<Self>, frame: Frame) -> Result<(), FrameError> {
        let mut body = frame.payload;
        let number = u64::take(&mut body)?;
        let inbound = self.clone();
        match frame.tag {
            tag::HEARTBEAT => {
                let request = AppendEntriesRequest::decode(body)?;
                let leader = request.vote.leader_id;
                let is_followed = self.note_contact(leader);
                if is_followed && let Some(committed) = &request.leader_commit {
                    let shared = self.shared();
                    shared.lag.note_heartbeat(committed.index(), shared.applied.next_index(), runtime::now());
                }
                self.spawn(async move {
                    let Ok(answer) = inbound.raft.append_entries(request).await.map(HeartbeatAnswer::from) else {
                        return;
                    };
                    if !is_followed && !matches!(answer, HeartbeatAnswer::HigherVote(_)) {
                        inbound.shared().leadership.note_contact(leader.voted_for);
                    }
                    inbound.answer(tag::CONTROL_ANSWER, number, answer.encode());
                });
            }
            tag::VOTE | tag::PRE_VOTE => {
                let mut request = VoteRequest::decode(body)?;
                message::name_transferring_leader(&mut request, self.followed());
                self.spawn(async move {
                    let is_pre_vote = frame.tag == tag::PRE_VOTE;
                    let answer = failover::vote(&inbound.peers, &inbound.raft, request, is_pre_vote).await;
                    if let Ok(answer) = answer {
                        inbound.answer(tag::CONTROL_ANSWER, number, answer.encode());
                    }
                });
            }
            tag::TRANSFER => {
                let request = TransferLeaderRequest::decode(body)?;
                self.spawn(async move {
                    let Ok(answer) = inbound.raft.handle_transfer_leader(request).await else { return };
                    if let Err(why) = &answer {
                        tracing::info!(%why, "does not take over as leader");
                    }
                    inbound.answer(tag::CONTROL_ANSWER, number, answer.is_ok().encode());
                });
            }
            _ => return Err(FrameError::Malformed("a request of an unknown kind")),
        }
        Ok(())
    }

    /// Handles a command batch, a fence or a request for a read index that a follower has sent.
    async fn forwarded(self: &Arc<Self>, frame: Frame) -> Result<(), FrameError> {
        let mut body = frame.payload;
        match frame.tag {
            tag::PROPOSE => self.propose(u64::take(&mut body)?, body).await,
            tag::FENCE => {
                let number = u64::take(&mut body)?;
                self.fence(number, Fence::decode(body)?).await;
                Ok(())
            }
            tag::READ => {
                let number = u64::take(&mut body)?;
                let inbound = self.clone();
                let is_taken = self.spawn(async move {
                    let index = read_barrier::read_index(&inbound.raft, &inbound.peers).await;
                    inbound.peer.iter().for_each(|peer| peer.pacing.note_read());
                    inbound.answer(tag::READ_AT, number, index.encode());
                });
                if !is_taken {
                    self.answer(tag::READ_AT, number, Err(ProposeError::TooManyRequests).encode());
                }
                Ok(())
            }
            _ => Err(FrameError::Malformed("a request of an unknown kind")),
        }
    }

    /// Ends the connection that `fence` names, and answers with the end of the log. openraft takes requests in order, so
    /// that end includes every batch which the connection has passed to it.
    async fn fence(&self, number: u64, fence: Fence) {
        self.peers.fences.fence(self.from, fence.connection);
        let leader_id = LeaderId { term: fence.term, voted_for: self.shared().member_id };
        let vote = RaftVote { leader_id, committed: true };
        let last =
            self.raft.with_raft_state(move |state| state.log_ids.last().copied().filter(|_| *state.vote_ref() == vote));
        self.answer(tag::FENCED, number, last.await.ok().flatten().encode());
    }

    async fn propose(&self, term: u64, payload: Bytes) -> Result<(), FrameError> {
        if payload.len() > BATCH_BYTES_MAX {
            return Err(FrameError::Malformed("a command batch that is too large"));
        }
        // Copied, because the log keeps the batch longer than the buffer that it arrived in.
        let batch = SealedBatch::from_payload(Bytes::copy_from_slice(&payload));
        let batch = batch.ok_or(FrameError::Malformed("a command batch without its id"))?;
        let id = batch.id();
        if id.member_id != self.from {
            return Err(FrameError::Malformed("a command batch of another member"));
        }
        self.peer.iter().for_each(|peer| peer.pacing.note_write());
        let (shared, calls) = (self.shared(), &self.peers.context.options.calls);
        let refusal = if shared.is_log_behind() {
            Some(ProposeError::TooManyRequests)
        } else if !calls.has_disk_space_for(batch.commands()) {
            Some(ProposeError::DiskFull)
        } else {
            None
        };
        if let Some(why) = refusal {
            // If this member does not lead any more, the next leader may take the batch.
            let why = if shared.leadership.view().is_leader { why } else { ProposeError::NoLeader };
            self.outbox.clone().refused(id.sequence, why);
        } else if proposals::append(&self.raft, shared, batch, term, self.outbox.clone()).await.is_err() {
            // openraft has ended before it took the batch.
            self.outbox.clone().refused(id.sequence, ProposeError::NoLeader);
        }
        Ok(())
    }

    fn call(self: &Arc<Self>, kind: Kind, frame: Frame) -> Result<(), FrameError> {
        if frame.tag != tag::CALL {
            return Err(FrameError::Malformed("a request of an unknown kind"));
        }
        let mut body = frame.payload;
        let number = u64::take(&mut body)?;
        let (reply, answer) = CallReply::channel();
        let inbound = self.clone();
        let is_taken = self.spawn(async move {
            match answer.await {
                Ok(body) => inbound.answer_call(number, call_outcome::ANSWERED, body),
                Err(_) => inbound.answer_call(number, call_outcome::NOT_SERVED, Bytes::new()),
            }
        });
        let calls = &self.peers.context.options.calls;
        match (is_taken, kind) {
            (false, _) => self.answer_call(number, call_outcome::BUSY, Bytes::new()),
            (true, Kind::Ask) => calls.ask(body, reply),
            (true, _) => calls.serve(self.from, body, reply),
        }
        Ok(())
    }

    fn answer_call(&self, number: u64, outcome: u8, body: Bytes) {
        self.outbox.push(tag::CALLED, &[number.encode(), outcome.encode(), body]);
    }
}

fn log_is_stuck() -> FrameError {
    io::Error::new(io::ErrorKind::TimedOut, "the log takes no more entries: its disk hangs or is full").into()
}
