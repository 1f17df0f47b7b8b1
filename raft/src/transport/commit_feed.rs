//! Keeps a member whose disk hangs supplied with committed entries while openraft waits for it.
//!
//! A new leader first probes where a member's log ends, and sends nothing else until each probe is acknowledged. A member
//! whose disk hangs accepts the probe, but must not acknowledge it. It would get no more entries, and its clients would
//! wait for the disk. This is the usual case for a leader that has handed over because of its disk. So the module `appends`
//! continues an unanswered probe with [`committed_after`], and keeps the answers to those appends from openraft.
//!
//! Upstream: not reported. This file can be removed when openraft lets a member answer a probe with "accepted, but not
//! durable yet".

use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, stream};

use super::appends::Append;
use super::peers::Peers;
use crate::log_store::LogReader;
use crate::runtime;
use crate::types::{RaftLogId, RaftVote, log_id};

/// The most entries in one append. Their bytes are limited by the reader of the log.
const ENTRIES_MAX: u64 = 1024;

/// Waits for `delay`, and then yields appends with the entries after `prev` as they are committed. `vote` is the one by
/// which this member leads. The stream ends when another leader commits, or when the entries have been released.
///
/// Committed entries are never replaced, so these appends are valid even if this member no longer leads.
pub(super) fn committed_after(
    peers: Arc<Peers>,
    vote: RaftVote,
    prev: Option<RaftLogId>,
    delay: Duration,
) -> impl Stream<Item = Append> {
    stream::unfold(Feed { peers, vote, prev, announced: None, delay: Some(delay) }, |mut feed| async move {
        Some((feed.next().await?, feed))
    })
}

struct Feed {
    peers: Arc<Peers>,
    vote: RaftVote,
    /// The last entry that was sent.
    prev: Option<RaftLogId>,
    /// The commit index that was sent with it.
    announced: Option<RaftLogId>,
    delay: Option<Duration>,
}

impl Feed {
    async fn next(&mut self) -> Option<Append> {
        if let Some(delay) = self.delay.take() {
            runtime::sleep(delay).await;
        }
        let (term, announced) = (self.vote.leader_id.term, self.announced);
        let from = self.prev.map_or(0, |prev| prev.index + 1);
        let is_new = |id: RaftLogId| log_id(&id).term >= term && (id.index >= from || Some(id) != announced);
        let mut commits = self.peers.raft()?.watch_commit_progress();
        let committed = commits.wait_until(|committed| committed.is_some_and(is_new)).await.ok()??;
        if log_id(&committed).term != term {
            return None;
        }
        let shared = &self.peers.context.shared;
        let to = (committed.index + 1).min(from + ENTRIES_MAX);
        let entries = LogReader::new(shared.log.clone()?, shared.clone()).read_chunk(from, to).await.ok()?;
        if from < to && entries.first()?.log_id.index != from {
            return None;
        }
        let prev_log_id = self.prev;
        self.prev = entries.last().map(|entry| entry.log_id).or(prev_log_id);
        self.announced = Some(committed);
        Some(Append { vote: self.vote, prev_log_id, entries, leader_commit: Some(committed) })
    }
}
