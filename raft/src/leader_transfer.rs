//! Transfers leadership to another voter, called the target (Raft thesis, section 3.10). A transfer has three steps:
//!
//! 1. Wait until the target answers a new heartbeat and has the entries that were committed when the transfer was
//!    requested. Writes continue, so a target that is down or far behind costs clients nothing.
//! 2. Hold proposals back until the target has the whole log on its disk. This member still leads: it sends heartbeats,
//!    serves reads and renews leases. If the target takes too long, the proposals are released and nothing has changed.
//! 3. Tell the target to campaign, and wait for the next leader. openraft cannot cancel this step: if the target fails
//!    now, the cluster has no leader until the next election.
//!
//! Held proposals go to the next leader. Every earlier proposal is in the target's log, so a transfer fails no write.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use daymark_base::raft_error::TransferError;
use daymark_storage::LogId;

use crate::config;
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::transport::peers::Peers;
use crate::types::log_id;

/// How many election timeouts the target gets for each step. A step takes up to two syncs of a disk.
const STEP_ELECTIONS: u32 = 2;
/// A leader whose disk hangs holds proposals back for at most the election timeout divided by this number.
const HOLD_SHARE: u32 = 10;
/// How often the progress of a transfer is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// The longest time that [`retire`] returns, whatever the election timeout is.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// See [`Handle::transfer_leader`](crate::Handle::transfer_leader).
pub(crate) async fn transfer(raft: DaymarkRaft, shared: Arc<Shared>, to: Option<u64>) -> Result<u64, TransferError> {
    let view = shared.leadership.view();
    match to {
        // Not `is_leader`: the lease of an overloaded leader lapses again and again, which is a reason for a transfer.
        _ if !view.is_elected => return Err(TransferError::NotLeader),
        Some(to) if to == shared.member_id => return view.is_leader.then_some(to).ok_or(TransferError::NotLeader),
        Some(to) if !view.voters.contains(&to) => return Err(TransferError::NotVoter { member_id: to }),
        None if view.is_sole_voter => return Err(TransferError::NoTarget),
        _ => {}
    }
    let steps = async {
        // The target may have just restarted, while replication to it is pausing after failures.
        raft.trigger().reset_backoff(to).await.map_err(|_| TransferError::Stopped)?;
        let committed = shared.committed_index();
        wait_for_target(&raft, &shared, view.term, to, || committed).await?;
        let _hold = shared.leadership.hold_proposals();
        // The log may still grow, by a proposal that openraft has already taken or by a change of the membership.
        let last = || shared.last_log_id().map(|last| last.index);
        let target = wait_for_target(&raft, &shared, view.term, to, last).await?;
        hand_over(raft.clone(), shared.clone(), target).await
    };
    let leader = match steps.await {
        // An election or another transfer came first, which the target may win.
        Err(TransferError::NotLeader) => next_leader(&shared, view.term).await?,
        outcome => outcome?,
    };
    if to.is_none_or(|to| to == leader) { Ok(leader) } else { Err(TransferError::NotLeader) }
}

/// See [`Handle::retire`](crate::Handle::retire).
pub(crate) async fn retire(peers: Arc<Peers>) -> Duration {
    let shared = &peers.context.shared;
    shared.campaign.retire();
    let view = shared.leadership.view();
    let Some(raft) = peers.raft().filter(|_| view.is_elected && !view.is_sole_voter) else { return Duration::ZERO };
    // The last members of a cluster that is being stopped would otherwise wait for the whole timeout.
    let quorum_has_gone = async {
        while is_quorum(shared, |id| peers.member(id).is_some_and(|peer| peer.stats.lock().open > 0)) {
            runtime::sleep(CHECK_INTERVAL).await;
        }
    };
    tracing::info!("local-member-id" = format!("{:x}", shared.member_id), "leadership transfer starting");
    let outcome = tokio::select! {
        biased;
        outcome = transfer(raft, shared.clone(), None) => outcome,
        () = quorum_has_gone => Err(TransferError::NoTarget),
    };
    match outcome {
        Ok(leader) => {
            tracing::info!("new-leader-member-id" = format!("{leader:x}"), "leadership transfer finished");
            (shared.election / 4).min(LINGER_MAX)
        }
        Err(error) => {
            tracing::warn!(%error, "leadership was not handed over: the others elect a leader");
            Duration::ZERO
        }
    }
}

/// Waits until `to`, or else any other voter, has answered a new heartbeat and has the log up to `index` on its disk.
/// Returns that voter. An earlier answer would not do, because the voter with the most entries may have just ended.
/// A quorum has to answer, too, or the target could not win.
///
/// Fails with `NotLeader` as soon as this member's leadership in `term` is ending.
async fn wait_for_target(
    raft: &DaymarkRaft,
    shared: &Shared,
    term: u64,
    to: Option<u64>,
    index: impl Fn() -> Option<u64>,
) -> Result<u64, TransferError> {
    let begun = runtime::now();
    raft.trigger().heartbeat().await.map_err(|_| TransferError::Stopped)?;
    while begun.elapsed() < STEP_ELECTIONS * shared.election {
        runtime::sleep(CHECK_INTERVAL).await;
        let view = shared.leadership.view();
        if !view.is_elected || view.term != term || shared.leadership.is_transferring() {
            return Err(TransferError::NotLeader);
        }
        // These are the times at which the answered messages were sent.
        let answers = raft.metrics().borrow_watched().heartbeat.clone().unwrap_or_default();
        let has_answered = |id| answers.get(&id).is_some_and(|at| at.is_some_and(|at| at.elapsed() <= begun.elapsed()));
        if let Some(target) = most_advanced(raft, shared, |id| to.is_none_or(|to| to == id) && has_answered(id))
            && acknowledged(raft, target).map(|last| last.index) >= index()
            && is_quorum(shared, has_answered)
        {
            return Ok(target);
        }
    }
    Err(TransferError::TimedOut)
}

/// Whether this member and the other voters that `counts` accepts are a quorum.
fn is_quorum(shared: &Shared, counts: impl Fn(u64) -> bool) -> bool {
    let view = shared.leadership.view();
    view.voters.iter().filter(|id| **id == shared.member_id || counts(**id)).count() > view.voters.len() / 2
}

/// A transfer that must not be put off, because this member's disk hangs. A target that lacks an entry would decline,
/// and clients would wait for an election timeout. So proposals are held until it has them all, but only for a moment.
pub(crate) async fn hand_over_soon(raft: DaymarkRaft, shared: Arc<Shared>, to: u64) -> Result<u64, TransferError> {
    let hold = shared.leadership.hold_proposals();
    let term = shared.leadership.term();
    let has_all = async {
        // At least one pause, because the log may still grow by a proposal that openraft has already taken.
        runtime::sleep(CHECK_INTERVAL).await;
        while acknowledged(&raft, to) < shared.last_log_id() {
            runtime::sleep(CHECK_INTERVAL).await;
        }
    };
    let _hold = runtime::timeout(shared.election / HOLD_SHARE, has_all).await.map(|()| hold);
    let view = shared.leadership.view();
    if !view.is_elected || view.term != term {
        return Err(TransferError::NotLeader);
    }
    hand_over(raft.clone(), shared.clone(), to).await
}

/// The last step of a transfer: tells `to` to campaign, and returns the id of the next leader. openraft stops this
/// member's proposals and heartbeats, so that there is an election even if `to` does not take over.
async fn hand_over(raft: DaymarkRaft, shared: Arc<Shared>, to: u64) -> Result<u64, TransferError> {
    let term = shared.leadership.term();
    shared.leadership.set_transferring(true);
    // openraft would let this member campaign after as little as a quarter of an election timeout. A target with a slow
    // disk is then still saving its own vote.
    shared.campaign.abstain_for(STEP_ELECTIONS * shared.election);
    raft.trigger().transfer_leader(to).await.map_err(|_| TransferError::Stopped)?;
    let leader = next_leader(&shared, term).await;
    shared.campaign.abstain_for(Duration::ZERO);
    shared.leadership.set_transferring(false);
    leader
}

/// Waits until another member leads, and returns its id. Fails at once if this member, which led in `term`, is elected
/// again.
async fn next_leader(shared: &Shared, term: u64) -> Result<u64, TransferError> {
    let next = shared.leadership.wait_until(|view| match view.leader.filter(|leader| *leader != shared.member_id) {
        Some(leader) => Some(Ok(leader)),
        None => (view.is_elected && view.term > term).then_some(Err(TransferError::TimedOut)),
    });
    // This may take as long as a request, because votes have to be saved, perhaps on slow disks.
    runtime::timeout(config::propose_timeout(shared.election), next).await.unwrap_or(Err(TransferError::TimedOut))
}

/// On a leader: the other voter that has acknowledged the most log entries; a tie goes to the voter that answered most
/// recently. `None` if no other voter `is_eligible`.
pub(crate) fn most_advanced(raft: &DaymarkRaft, shared: &Shared, is_eligible: impl Fn(u64) -> bool) -> Option<u64> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let view = shared.leadership.view();
    let replicated = |id: &u64| metrics.replication.as_ref().and_then(|matching| matching.get(id).copied().flatten());
    let answered = |id: &u64| metrics.heartbeat.as_ref().and_then(|answered| answered.get(id).copied().flatten());
    let others = view.voters.iter().copied().filter(|id| *id != shared.member_id && is_eligible(*id));
    others.max_by_key(|id| (replicated(id), answered(id).map(|at| *at)))
}

/// On a leader: the last entry that the member `id` is known to have on its disk.
pub(crate) fn acknowledged(raft: &DaymarkRaft, id: u64) -> Option<LogId> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(log_id)
}
