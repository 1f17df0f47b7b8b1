//! Fast failover: when the leader's process has ended, followers elect a new leader at once, not after an election
//! timeout. The transport calls [`suspect`] when a connection ends, and [`vote`] for each vote request.
//!
//! There are two signs of an ended process: the leader's connections have broken, and nothing listens at the leader's
//! URL. Each follower checks both signs itself. If both are present, the follower records a suspicion, called a doubt
//! (see `doubt`). A follower that doubts its leader asks for pre-votes, and grants votes to other candidates. A member
//! that still has contact with the leader refuses its vote, so one member with a broken network cannot depose a leader
//! (Raft thesis, section 9.6). A leader that hangs, or whose machine has failed, cannot be detected this way; the
//! election timeout covers it.
//!
//! Followers also doubt and replace a leader that is slow, even though its heartbeats arrive: see `comparison`.
//!
//! Upstream: openraft offers no way to report a failed leader. Its followers refuse votes and pre-votes during the
//! leader lease, a fixed time after the leader's last message. This file can be removed when the application can end
//! that lease early, for both votes and pre-votes.

use std::io::ErrorKind;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};

use super::doubt::Reason;
use super::quorum_read;
use crate::runtime;
use crate::state_machine::DaymarkRaft;
use crate::transport::context::Context;
use crate::transport::frame::FrameError;
use crate::transport::hello::{Kind, OpenError};
use crate::transport::message::{Wire, tag};
use crate::transport::peers::Peers;
use crate::types::{LeaderId, RaftLogId, RaftVote, TypeConfig, raft_log_id};

/// Rounds of pre-votes that a follower tries before it falls back on the election timeout. One round is not enough,
/// because the other members may notice the failure later.
const ROUNDS: u32 = 6;

/// An election timeout is divided into this many time slots. Followers begin one slot apart, in the order of their ids,
/// so that one is elected before the next begins.
const SLOTS: u32 = 25;

/// How many slots a round waits for answers, beyond a round trip. This keeps a member that does not answer from delaying
/// the next round.
const ANSWER_SLOTS: u32 = 7;

/// How many entries a candidate may lack and still get a pre-vote while a slow leader keeps writing. A
/// candidate that lacks more would end the leader's term without being elected.
const GROWTH_MAX: u64 = 1024;

/// For so many election timeouts, a slow leader gets no pre-vote after its term. The others need two of them to
/// elect one of their own. After that it is better than no leader.
const PASSED_OVER_ELECTIONS: u32 = 4;

/// Called when an incoming connection from `member` has ended. If `member` is the leader, starts a task that checks
/// whether the leader's process has ended. If so, the task tries to replace the leader.
pub(crate) fn suspect(peers: &Arc<Peers>, member: u64) {
    replace(peers, member, Reason::ProcessEnded);
}

/// Starts a task that tries to replace `leader`. Called for as long as the leader is much slower than the others.
pub(super) fn replace_slow(peers: &Arc<Peers>, leader: u64) {
    if let Some(raft) = peers.raft() {
        begin_doubt(peers, &raft, leader, Reason::Slow);
    }
    replace(peers, leader, Reason::Slow);
}

fn replace(peers: &Arc<Peers>, member: u64, reason: Reason) {
    let shared = &peers.context.shared;
    let leads = shared.leadership.view().leader == Some(member);
    if !leads || shared.is_closed() || !shared.doubt.begin_investigation(member) {
        return;
    }
    let peers = peers.clone();
    runtime::spawn(async move {
        if let Some(raft) = peers.raft()
            && let Err(fatal) = investigate(&peers, &raft, member, reason).await
        {
            // The driver reports the end of openraft.
            tracing::debug!(%fatal, "gave up looking for the leader");
        }
        peers.context.shared.doubt.end_investigation(member);
    });
}

async fn investigate(peers: &Peers, raft: &DaymarkRaft, leader: u64, reason: Reason) -> Result<(), Fatal<TypeConfig>> {
    let shared = &peers.context.shared;
    let voters = shared.leadership.view().voters.clone();
    if !voters.contains(&shared.member_id) || reason == Reason::ProcessEnded && !has_ended(&peers.context, leader).await
    {
        return Ok(());
    }
    if reason == Reason::ProcessEnded {
        begin_doubt(peers, raft, leader, reason);
        tracing::warn!(leader = shared.label(leader), why = ?reason, "asking for votes to replace the leader");
    }
    let slot = shared.election / SLOTS;
    let earlier = voters.iter().filter(|id| **id != leader && **id < shared.member_id).count();
    runtime::sleep(slot * u32::try_from(earlier).unwrap_or(ROUNDS)).await;
    for _ in 0..ROUNDS {
        let Some((vote, _)) = doubted(peers, raft) else { break };
        let patience = ANSWER_SLOTS * slot + peers.quorum_round_trip().unwrap_or_default();
        let wins =
            !shared.abstains() && runtime::timeout(patience, would_win(peers, &voters, vote)).await == Some(true);
        // An election is under way while a vote is saved, although `doubted` still sees the old vote. Another member
        // may also lead by now, or the old leader may be back. A new election would end any of that.
        if wins && !shared.campaign.is_saving_vote() && doubted(peers, raft).is_some_and(|(now, _)| now == vote) {
            // openraft knows the new vote before it is durable. A member that asks for a pre-vote meanwhile must not
            // get it and begin another election.
            shared.doubt.clear();
            return raft.trigger().elect(false).await;
        }
        runtime::sleep(slot / 2 + runtime::random_part(slot)).await;
    }
    Ok(())
}

fn begin_doubt(peers: &Peers, raft: &DaymarkRaft, leader: u64, reason: Reason) {
    let vote = raft.metrics().borrow_watched().vote;
    if vote.is_committed() && vote.leader_id().voted_for == leader {
        peers.context.shared.doubt.begin(vote, reason);
    }
}

/// If this member doubts the current leader: the vote with which that leader was elected, and the reason.
fn doubted(peers: &Peers, raft: &DaymarkRaft) -> Option<(RaftVote, Reason)> {
    let shared = &peers.context.shared;
    let vote = raft.metrics().borrow_watched().vote;
    let last_contact = shared.leadership.last_contact(vote.leader_id().voted_for);
    shared.doubt.reason(vote, last_contact, shared.election / SLOTS).map(|reason| (vote, reason))
}

/// Asks for pre-votes, and returns whether a quorum would vote for this member now. openraft's own pre-votes cannot be
/// used, because each entry that still arrives from the old leader cancels them.
async fn would_win(peers: &Peers, voters: &[u64], old: RaftVote) -> bool {
    let shared = &peers.context.shared;
    let leader_id = LeaderId { term: old.leader_id.term + 1, voted_for: shared.member_id };
    let vote = RaftVote { leader_id, committed: false };
    let request = VoteRequest::new(vote, shared.last_log_id().map(raft_log_id)).encode();
    // The leader would refuse.
    let others = voters.iter().filter(|id| **id != old.leader_id.voted_for);
    let is_granted = |answer| Ok::<_, ()>(VoteResponse::decode(answer).is_ok_and(|answer| answer.vote_granted));
    quorum_read::ask_quorum(peers, voters.len(), others, tag::PRE_VOTE, request, is_granted).await == Ok(true)
}

/// Answers another member's request for a vote or a pre-vote. A vote is answered once it is durable.
pub(crate) async fn vote(
    peers: &Arc<Peers>,
    raft: &DaymarkRaft,
    request: VoteRequest<TypeConfig>,
    is_pre_vote: bool,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    let shared = &peers.context.shared;
    let answer = decide_vote(peers, raft, request, is_pre_vote).await?;
    if !is_pre_vote && (answer.vote_granted || shared.campaign.is_saving_vote()) {
        shared.durability.wait_for_queued().await;
    }
    Ok(answer)
}

/// If this member doubts its leader, the leader lease is ignored; openraft alone would refuse votes and pre-votes until
/// the lease has ended.
async fn decide_vote(
    peers: &Arc<Peers>,
    raft: &DaymarkRaft,
    request: VoteRequest<TypeConfig>,
    is_pre_vote: bool,
) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
    if is_pre_vote && let Some(refusal) = refuse_pre_vote(peers, raft, &request) {
        return Ok(refusal);
    }
    let Some((vote, reason)) = doubted(peers, raft) else {
        return if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    };
    if is_pre_vote {
        let last_log_id = peers.context.shared.last_log_id().map(raft_log_id);
        // A slow leader still writes, so each log has grown by the time that another one is compared with it.
        // The vote itself then decides by the exact logs.
        let next = |id: &Option<RaftLogId>| id.as_ref().map_or(0, |id| id.index + 1);
        let is_close = next(&request.last_log_id) + GROWTH_MAX >= next(&last_log_id);
        let has_enough = request.last_log_id >= last_log_id || reason == Reason::Slow && is_close;
        let is_granted = has_enough && request.vote.leader_id.term > vote.leader_id.term;
        return Ok(VoteResponse::new(vote, last_log_id, is_granted));
    }
    // openraft ends the lease of a leader that transfers leadership. The target is the leader itself, so that nobody
    // takes over. If openraft refuses, there is another vote by now.
    let end_lease = TransferLeaderRequest::new(vote, vote.leader_id().voted_for, None);
    raft.handle_transfer_leader(end_lease).await.map(drop).map_err(RaftError::Fatal)?;
    let answer = raft.vote(request).await?;
    if !answer.vote_granted {
        runtime::spawn(outbid(peers.clone(), raft.clone(), vote));
    }
    Ok(answer)
}

/// Campaigns against a candidate whose log was too short for this member's vote, unless the others elect it first. That
/// candidate would campaign again and again, and refuse this member's pre-votes as outdated. `old` is the vote of the
/// doubted leader.
async fn outbid(peers: Arc<Peers>, raft: DaymarkRaft, old: RaftVote) {
    let shared = &peers.context.shared;
    let slot = shared.election / SLOTS;
    runtime::sleep(slot + runtime::random_part(2 * slot)).await;
    if doubted(&peers, &raft).is_some_and(|(now, _)| now == old) && !shared.abstains() {
        shared.doubt.clear();
        // In the next term the candidate has voted for itself, so that one is skipped. The driver reports a fatal error.
        for _ in 0..2 {
            let _ = raft.trigger().elect(false).await;
        }
    }
}

/// Returns a refusal for a pre-vote in five cases:
///
/// - This member has just told a voter with the whole log to take over, which may still be saving its own vote.
/// - The last election may still be won, by this member or by the one that it has just voted for, and the other
///   member's log is not ahead of its own.
/// - The disk is saving a vote, which may take seconds. The candidate that waits for the vote would begin the next
///   election, and the vote would come too late, again and again.
/// - The disk hangs, so the vote itself would not come. The candidate would end the term of a leader that it needs.
/// - The candidate has just lost its office because it was slow, and has no successor yet. With the
///   longest log and the earliest timeout, it would win every election that is meant to replace it.
fn refuse_pre_vote(
    peers: &Peers,
    raft: &DaymarkRaft,
    request: &VoteRequest<TypeConfig>,
) -> Option<VoteResponse<TypeConfig>> {
    let shared = &peers.context.shared;
    let (vote, last_log_id) = (raft.metrics().borrow_watched().vote, shared.last_log_id().map(raft_log_id));
    let may_be_won = shared.campaign.is_open(shared.member_id, &vote) || shared.campaign.is_undecided();
    let has_to_wait = shared.campaign.is_saving_vote() || may_be_won && request.last_log_id <= last_log_id;
    let candidate = request.vote.leader_id.voted_for;
    let is_passed_over = shared.doubt.was_slow(candidate, PASSED_OVER_ELECTIONS * shared.election)
        && shared.leadership.view().last_leader == Some(candidate);
    let has_successor = shared.leadership.holds_proposals() && shared.campaign.awaits_target();
    let does_hang = shared.log_stalled_for() >= shared.election;
    (has_successor || has_to_wait || does_hang || is_passed_over).then(|| VoteResponse::new(vote, last_log_id, false))
}

/// Whether the process of a member has ended: connections are refused, or end before the handshake.
///
/// The system closes the sockets of a process one by one. So an attempt may still find the listener, and then fail in
/// another way: with a reset before it is established, or in the TLS handshake. Such an attempt is repeated.
async fn has_ended(context: &Context, member: u64) -> bool {
    let is_end =
        |kind| matches!(kind, ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe);
    let (begun, slot) = (runtime::now(), context.shared.election / SLOTS);
    loop {
        match context.open(member, Kind::Control).await {
            Ok(_) => return false,
            Err(OpenError::Dial(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            Err(OpenError::Ended | OpenError::Frame(FrameError::Cut)) => return true,
            Err(OpenError::Frame(FrameError::Io(error))) if is_end(error.kind()) => return true,
            Err(_) if begun.elapsed() >= ANSWER_SLOTS * slot => return false,
            // Short at first, and then longer, in case the error lasts.
            Err(_) => runtime::sleep(begun.elapsed().max(slot / 8)).await,
        }
    }
}
