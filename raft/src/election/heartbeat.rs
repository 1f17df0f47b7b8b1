//! Lets a follower answer a heartbeat as soon as openraft has accepted the heartbeat. The transport calls
//! [`answer_heartbeat`] for each heartbeat that arrives.
//!
//! openraft would answer only when all earlier entries are durable. But a leader serves reads and writes only during
//! its lease, a fixed time after the last answer of a quorum. If the followers' disks are slow, the lease would end
//! although all members follow the leader.
//!
//! Even after the early answer, openraft prepares its own answer to each heartbeat, and keeps that answer in an
//! unbounded queue until the entries are durable. A leader may send thousands of extra heartbeats a second to confirm
//! linearizable reads (see `quorum_read`). So the follower answers those extra heartbeats without passing them to
//! openraft, where that is safe.
//!
//! Upstream: openraft 0.10.2 waits only for the entry at the heartbeat's `prev_log_id`, and that entry is already
//! durable. After an upgrade to that version, `Raft::append_entries` can replace this file.

use std::pin::pin;
use std::task::Poll;

use futures_util::poll;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use crate::state_machine::DaymarkRaft;
use crate::types::{RaftVote, TypeConfig, log_id};

/// Returns the answer to a heartbeat without waiting for the disk. Returns `None` if openraft has stopped.
pub(crate) async fn answer_heartbeat(
    raft: &DaymarkRaft,
    heartbeat: AppendEntriesRequest<TypeConfig>,
) -> Option<AppendEntriesResponse<TypeConfig>> {
    let vote = heartbeat.vote;
    let is_bare = heartbeat.prev_log_id.is_none() && heartbeat.leader_commit.is_none() && heartbeat.entries.is_empty();
    if is_bare && follows_established_leader(raft, vote).await? {
        return Some(AppendEntriesResponse::Success);
    }
    let mut taking = pin!(raft.append_entries(heartbeat));
    // The first poll queues the heartbeat. openraft has one queue, so it answers `with_raft_state` only after it has
    // handled the heartbeat.
    if let Poll::Ready(answer) = poll!(&mut taking) {
        return answer.ok();
    }
    let is_followed = raft.with_raft_state(move |state| *state.vote_ref() == vote).await.ok()?;
    match poll!(&mut taking) {
        Poll::Ready(answer) => answer.ok(),
        // Only an accepted heartbeat waits for the disk.
        Poll::Pending if is_followed => Some(AppendEntriesResponse::Success),
        Poll::Pending => taking.await.ok(),
    }
}

/// Whether this member follows the leader with `vote`, and has heard from it that an entry of its term is committed.
///
/// A heartbeat without log ids then needs no more than this check. It does not renew the leader lease here, but the
/// leader counts only openraft's own heartbeats for its lease. Those lack both log ids only if they were made before
/// the leader's first commit, and the later message that reported the commit has renewed the lease.
async fn follows_established_leader(raft: &DaymarkRaft, vote: RaftVote) -> Option<bool> {
    let checking = raft.with_raft_state(move |state| {
        let committed_term = state.cluster_committed().map(|id| log_id(id).term);
        *state.vote_ref() == vote && committed_term == Some(vote.leader_id.term)
    });
    checking.await.ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use openraft::Instant as _;

    use daymark_storage::LogId;
    use daymark_storage::sim_disk::SimDisk;
    use daymark_storage::wal::{Identity, Wal, WalOptions, run};

    use super::*;
    use crate::log_store::LogStore;
    use crate::shared::{AppliedProgress, Shared};
    use crate::state_machine::{NoState, StateMachine};
    use crate::transport::network::Factory;
    use crate::transport::peers::Peers;
    use crate::types::{LeaderId, raft_log_id};
    use crate::{PeerOptions, config, runtime};

    /// A member with an empty log, which follows any leader and never campaigns.
    async fn follower() -> DaymarkRaft {
        let (identity, election) = (Identity { cluster_id: 1, member_id: 2 }, Duration::from_secs(1));
        let (wal, worker, _) = Wal::open(Arc::new(SimDisk::new(0)), WalOptions::new("/wal", identity)).unwrap();
        run(worker, |error| panic!("{error}"));
        let shared = Arc::new(Shared::new(2, election, AppliedProgress::default()));
        let config = Arc::new(config::openraft_config(election / 10, election).unwrap());
        let network = Factory(Peers::new(identity, PeerOptions::none(), shared.clone()));
        let (log, state) = (LogStore::new(wal, shared.clone()), StateMachine::new(Box::new(NoState), shared));
        DaymarkRaft::new(2, config, network, log, state).await.unwrap()
    }

    /// Sends a heartbeat of the leader of `term`. Returns whether it is accepted, and whether it renews the lease.
    async fn send(raft: &DaymarkRaft, term: u64, committed_term: Option<u64>) -> (bool, bool) {
        let renewed = async || raft.with_raft_state(|state| state.vote_last_modified()).await.unwrap();
        let before = renewed().await;
        // A renewal shows only if the clock has moved.
        while before.is_some_and(|at| at.elapsed().is_zero()) {}
        let vote = RaftVote { leader_id: LeaderId { term, voted_for: 1 }, committed: true };
        let leader_commit = committed_term.map(|term| raft_log_id(LogId { term, index: term }));
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit };
        let answer = answer_heartbeat(raft, heartbeat).await.unwrap();
        (answer.is_success(), renewed().await != before)
    }

    #[test]
    fn only_heartbeats_that_confirm_reads_bypass_openraft() {
        runtime::build().unwrap().block_on(async {
            let raft = follower().await;
            assert_eq!(send(&raft, 3, None).await, (true, true), "a new leader");
            assert_eq!(send(&raft, 3, Some(2)).await, (true, true));
            assert_eq!(send(&raft, 3, None).await, (true, true), "it may still count this one for its lease");
            assert_eq!(send(&raft, 3, Some(3)).await, (true, true));
            assert_eq!(send(&raft, 3, None).await, (true, false), "this one confirms a read");
            assert_eq!(send(&raft, 3, Some(3)).await, (true, true));
            assert_eq!(send(&raft, 4, None).await, (true, true), "the next term");
            assert_eq!(send(&raft, 3, None).await, (false, false), "a deposed leader");
            raft.shutdown().await.unwrap();
        });
    }
}
