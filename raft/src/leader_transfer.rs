//! Transfers leadership to another voter, called the target. A transfer begins when the server asks for one, or when
//! the disk of the leader's log hangs. If the server names a target, this module first waits until the target has
//! caught up with the log. Otherwise the target is the connected voter with the most entries. The module then lets
//! openraft do the transfer, and waits for the next leader.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use daymark_storage::LogId;

use crate::config;
use crate::leadership::ClusterView;
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::types::log_id;

/// Why leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member does not lead. Also returned if a different member than the target was elected.
    #[error("not leader")]
    NotLeader,
    /// The target is a learner or unknown.
    #[error("member {member_id:x} has no vote")]
    NotVoter { member_id: u64 },
    /// This member is the only voter, or has no connection to another one.
    #[error("there is no other voter")]
    NoTarget,
    /// The target did not take over in time. This member or another one may lead now.
    #[error("leadership was not taken over in time")]
    TimedOut,
    /// This member is stopping.
    #[error("server stopped")]
    Stopped,
}

/// See [`Handle::transfer_leader`](crate::Handle::transfer_leader). `connected` are the members to which a connection
/// is open.
pub(crate) async fn transfer(
    raft: DaymarkRaft,
    shared: Arc<Shared>,
    to: Option<u64>,
    connected: Vec<u64>,
) -> Result<u64, TransferError> {
    let view = shared.leadership.view();
    if !view.is_leader {
        return Err(TransferError::NotLeader);
    }
    let Some(to) = to else {
        return hand_over_to_any(raft, shared, &connected).await;
    };
    if to == shared.member_id {
        return Ok(to);
    }
    if !view.voters.contains(&to) {
        return Err(TransferError::NotVoter { member_id: to });
    }
    let leader = if can_take_over(&raft, &shared, to).await {
        hand_over(raft, shared, to).await?
    } else if shared.leadership.view().is_elected {
        return Err(TransferError::TimedOut);
    } else {
        // Another member was elected meanwhile, perhaps the target.
        next_leader(&shared, view.term).await?
    };
    if leader == to { Ok(leader) } else { Err(TransferError::NotLeader) }
}

/// The voter with the most entries may be one that has just ended or hangs. If it does not take over, the others may
/// lack entries and elect this member again, which then tries the next voter.
async fn hand_over_to_any(raft: DaymarkRaft, shared: Arc<Shared>, connected: &[u64]) -> Result<u64, TransferError> {
    let mut tried = Vec::new();
    loop {
        let next = most_advanced(&raft, &shared, |id| connected.contains(&id) && !tried.contains(&id));
        let next = next.ok_or(if tried.is_empty() { TransferError::NoTarget } else { TransferError::TimedOut })?;
        let term = shared.leadership.term();
        match hand_over(raft.clone(), shared.clone(), next).await {
            Err(TransferError::TimedOut) if is_elected_again(&shared.leadership.view(), term) => tried.push(next),
            outcome => return outcome,
        }
    }
}

fn is_elected_again(view: &ClusterView, term_before: u64) -> bool {
    view.is_elected && view.term > term_before
}

/// Transfers leadership to `to` without checking whether `to` has caught up, and returns the id of the next leader.
/// This member proposes nothing during the transfer. openraft stops this member's heartbeats, so that another member is
/// elected if `to` does not take over.
pub(crate) async fn hand_over(raft: DaymarkRaft, shared: Arc<Shared>, to: u64) -> Result<u64, TransferError> {
    let term = shared.leadership.term();
    shared.leadership.set_transferring(true);
    raft.trigger().transfer_leader(to).await.map_err(|_| TransferError::Stopped)?;
    let leader = next_leader(&shared, term).await;
    shared.leadership.set_transferring(false);
    leader
}

/// Waits until another member leads, and returns its id. Fails at once if this member, which led in `term`, is elected
/// again.
async fn next_leader(shared: &Shared, term: u64) -> Result<u64, TransferError> {
    let next = shared.leadership.wait_until(|view| match view.leader.filter(|leader| *leader != shared.member_id) {
        Some(leader) => Some(Ok(leader)),
        None => is_elected_again(view, term).then_some(Err(TransferError::TimedOut)),
    });
    // This may take as long as a request, because votes have to be saved, perhaps on slow disks.
    runtime::timeout(config::propose_timeout(shared.election), next).await.unwrap_or(Err(TransferError::TimedOut))
}

/// Waits until `member` answers and keeps up with the log; false if that takes too long or this member stops leading.
/// openraft cannot cancel a transfer: if the target is behind, the cluster has no leader until the next election.
async fn can_take_over(raft: &DaymarkRaft, shared: &Shared, member: u64) -> bool {
    // After a transfer has begun, openraft on the target waits about this long for entries that it still lacks.
    let lag_max = shared.election / 4;
    let catching_up = async {
        loop {
            let (begun, last) = (runtime::now(), shared.last_log_id());
            while !shared.leadership.answering.load().contains_key(&member) || acknowledged(raft, member) < last {
                if !shared.leadership.view().is_elected {
                    return false;
                }
                runtime::sleep(lag_max / 10).await;
            }
            if begun.elapsed() <= lag_max {
                return true;
            }
        }
    };
    runtime::timeout(2 * shared.election, catching_up).await.unwrap_or(false)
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
