//! Implements `--force-new-cluster`, with which one member continues alone after the cluster has lost its quorum for
//! good. No quorum can commit a change of membership any more, so the module `driver` calls [`make`] before openraft
//! starts. `make` writes a new membership directly to the log. All entries in the log are kept, even those that were
//! never committed.

use daymark_storage::wal::{EntryKind, LogEntry, Vote, Wal};
use daymark_storage::{LogId, StorageError};

use crate::entry::READ_CHUNK_BYTES;
use crate::log_store::durably;
use crate::membership;
use crate::state_machine::Applied;
use crate::types::{MemberNode, RaftMembership};

/// Appends, in a new term, a membership that contains only `member_id`. The other members then count as removed, and
/// this member refuses their connections. Does nothing if the newest membership already contains only `member_id`.
/// `applied` holds the last applied entry and membership.
pub(crate) async fn make(wal: &Wal, applied: &Applied, member_id: u64) -> Result<(), String> {
    let newest = newest_membership(wal, applied)?;
    if membership::is_alone(&newest, member_id) {
        tracing::warn!("--force-new-cluster has nothing to do: this member is alone; take the flag away");
        return Ok(());
    }
    let node = newest.get_node(&member_id).cloned();
    let node = node.ok_or_else(|| "this member does not take part in its cluster any more".to_owned())?;
    let last = wal.last().max(wal.released());
    let last = last.ok_or_else(|| "there is nothing in the log to go on with".to_owned())?;
    let voted = wal.vote().map_or(0, |vote| vote.term);
    let term = voted.max(last.term) + 1;
    let alone = RaftMembership::new(
        vec![[member_id].into()],
        std::collections::BTreeMap::from([(member_id, MemberNode { peer_urls: node.peer_urls, ..Default::default() })]),
    );
    let payload = membership::encode(&alone.map_err(|error| error.to_string())?);
    let id = LogId { term, index: last.index + 1 };
    let entry = LogEntry { id, kind: EntryKind::Membership, payload };
    let failed = |error: StorageError| format!("writing the new membership failed: {error}");
    let vote = Vote { term, voted_for: Some(member_id), committed: true };
    durably(|done| wal.save_vote(vote, done)).await.map_err(failed)?;
    durably(|done| wal.append(vec![entry], done)).await.map_err(failed)?;
    tracing::warn!(entry = %id, "goes on alone: every other member of the cluster is removed");
    Ok(())
}

/// The last membership in the log, or else that of the state.
fn newest_membership(wal: &Wal, applied: &Applied) -> Result<RaftMembership, String> {
    let unreadable = |error: &dyn std::fmt::Display| format!("who takes part cannot be read: {error}");
    let mut newest = match &applied.membership {
        Some(bytes) => {
            let stored = membership::decode_stored(bytes).map_err(|error| unreadable(&error))?;
            stored.membership().clone()
        }
        None => RaftMembership::default(),
    };
    let end = wal.last().map_or(0, |last| last.index + 1);
    let mut next = applied.id.max(wal.released()).map_or(0, |id| id.index + 1);
    while next < end {
        let entries = wal.entries(next, end, READ_CHUNK_BYTES).map_err(|error| unreadable(&error))?;
        let Some(last) = entries.last() else { return Err(unreadable(&"the log has a gap")) };
        next = last.id.index + 1;
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Membership) {
            newest = membership::decode(&entry.payload).map_err(|error| unreadable(&error))?;
        }
    }
    Ok(newest)
}
