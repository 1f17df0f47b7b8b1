//! The background task that moves leadership away from a member whose disk is full. Such a leader refuses the writes of
//! the whole cluster. Once a member with free space leads, only writes sent to the member with the full disk fail.

use std::sync::Arc;
use std::time::Duration;

use daymark_raft::Handle;
use daymark_state::published::{DiskSpace, Published};
use tokio::time::Instant;

use crate::peers::{PeerReply, PeerRequest, ask_member};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member may take to report its disk space.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// Watches this member's disk space. If the disk is full while this member leads, transfers leadership to an up-to-date
/// voter with free space. Never returns.
pub async fn run(published: Arc<Published>, raft: Handle) {
    loop {
        published.activity.pause(CHECK_INTERVAL).await;
        if published.disk_space() != DiskSpace::Exhausted {
            continue;
        }
        let Some(to) = voter_with_space(&raft).await else { continue };
        tracing::warn!(
            to = format!("{to:x}"),
            "the disk is full: handing leadership over to a member with free disk space"
        );
        if let Err(error) = raft.transfer_leader(Some(to)).await {
            tracing::warn!(%error, "leadership was not handed over, to be tried again");
        }
    }
}

/// A voter that has enough disk space and all entries of the log. A voter that is behind may need a
/// snapshot, which a leader with a full disk cannot make. `None` if this member does not lead.
async fn voter_with_space(raft: &Handle) -> Option<u64> {
    let status = raft.status();
    if !status.is_leader {
        return None;
    }
    for voter in status.voters.iter().copied().filter(|voter| *voter != status.member_id) {
        let asked = ask_member(raft, voter, &PeerRequest::DiskSpace, Instant::now() + ASK_TIMEOUT).await;
        if matches!(asked, Ok(PeerReply::DiskSpace { is_ok: true })) && raft.matched_index(voter) >= status.last_index {
            return Some(voter);
        }
    }
    None
}
