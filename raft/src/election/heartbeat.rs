//! Lets a follower answer a heartbeat as soon as openraft has accepted it. The transport calls [`answer_heartbeat`] for
//! each heartbeat that arrives.
//!
//! openraft would answer only when all earlier entries are durable. On a slow disk the leader's lease ends before that,
//! and the leader refuses reads and writes although all members follow it.
//!
//! Upstream: openraft 0.10.2 waits only for the entry that the heartbeat names, which is durable already. With that
//! version `Raft::append_entries` can replace this.

use std::pin::pin;
use std::task::Poll;

use futures_util::poll;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use crate::state_machine::DaymarkRaft;
use crate::types::TypeConfig;

/// Passes a heartbeat to openraft and returns the answer without waiting for the disk. Returns `None` if openraft has
/// stopped.
pub(crate) async fn answer_heartbeat(
    raft: &DaymarkRaft,
    heartbeat: AppendEntriesRequest<TypeConfig>,
) -> Option<AppendEntriesResponse<TypeConfig>> {
    let vote = heartbeat.vote;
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
