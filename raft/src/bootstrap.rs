//! Defines the ways in which a member's Raft node can start: as a founder (an initial member of a new cluster), as a
//! member that was added to a running cluster, or from existing data.
//!
//! The server chooses a [`Bootstrap`]. Before openraft runs, the module `driver` uses the functions here to check that
//! the write-ahead log fits the state. The state is the database to which committed entries are applied. `driver` then
//! calls `begin`, which writes the first membership of a new cluster and may start an election.

use std::collections::BTreeMap;
use std::io;

use openraft::errors::{InitializeError, RaftError};

use daymark_storage::wal::{Recovered, Vote, Wal};
use daymark_storage::{LogId, StorageError};

use crate::membership::MemberInfo;
use crate::state_machine::{Applied, DaymarkRaft};
use crate::types::MemberNode;

/// How a member starts.
#[derive(Clone, Debug)]
pub enum Bootstrap {
    /// The log is empty, and this member founds a new cluster. Every founder gets the same `members`, all of them
    /// voters.
    New { members: Vec<MemberInfo> },
    /// The log is empty, and a running cluster has added this member. The leader sends the log to this member.
    Joining,
    /// The member has run before, and its log or state contains the membership.
    Restarted,
    /// Like `Restarted`, but all other members are removed from the cluster (`--force-new-cluster`).
    ForceNewCluster,
}

impl Bootstrap {
    /// Chooses how to start, given what was found in the write-ahead log. Returns `anew`, the choice for a first start,
    /// if the log has neither entries nor a vote. An interrupted earlier start may have left such a log, but the member
    /// cannot have promised anything to others then.
    ///
    /// A member with a vote but an empty log starts as `Joining`. The member has voted for another founder, and will
    /// receive the first membership from the leader.
    pub fn from_recovered(recovered: &Recovered, anew: Self) -> Self {
        let is_empty = recovered.last.is_none() && recovered.released.is_none();
        let has_voted = recovered.vote.as_ref().is_some_and(|vote| vote.term > 0);
        match (is_empty, has_voted) {
            (false, _) => Self::Restarted,
            (true, true) => Self::Joining,
            (true, false) => anew,
        }
    }
}

/// Why raft did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// openraft rejects the heartbeat interval or the election timeout.
    #[error("heartbeat and election times do not fit together: {0}")]
    Config(String),
    /// The operating system could not create the thread or its async runtime.
    #[error("starting the thread \"raft\" failed: {0}")]
    Thread(#[from] io::Error),
    /// The log or the state cannot be used.
    #[error("{0}")]
    Open(String),
    /// The log or the state cannot be read.
    #[error("{0}")]
    Storage(daymark_storage::StorageError),
    /// The state has not applied some entries that were already released, that is, dropped from the log. `applied` is
    /// `None` if the state is empty.
    #[error(
        "the state ends at log id {} but the log begins behind {released}",
        applied.map_or("none".to_string(), |id| id.to_string())
    )]
    StateBehindLog { applied: Option<LogId>, released: LogId },
    /// The log lacks entries that were applied. It may also lack later entries that this member had acknowledged.
    /// `last` is `None` if the log is empty.
    #[error("the log ends at log id {} but the state has applied {applied}", last.map_or("none".to_string(), |id| id.to_string()))]
    LogBehindState { applied: LogId, last: Option<LogId> },
    /// The log has entries of a later term than the vote, which is stored in the log's superblock. A vote becomes
    /// durable before the first entry of its term. So the superblock is outdated, and later votes are lost.
    #[error("the vote is of term {voted} but the log holds entries of term {}: the superblock is older than the log", last.term)]
    VoteBehindLog { voted: u64, last: LogId },
    /// A new cluster was requested, but the log already belongs to a cluster.
    #[error("the log already belongs to a running cluster: start it as restarted, or use an empty data directory")]
    NotNew,
    /// A restart was requested, but the log is empty.
    #[error("the log is empty: nothing to go on with")]
    NotInitialized,
    /// This member is not among the initial members of the new cluster, or an initial member is not a voter.
    #[error("member {member_id:x} is not among the founders of the cluster, or one of them has no vote")]
    Members { member_id: u64 },
}

/// Fails if the stored vote is of an earlier term than the last log entry, which means that later votes were lost.
pub(crate) fn check_vote(wal: &Wal) -> Result<(), StartError> {
    let voted = wal.vote().map_or(0, |vote| vote.term);
    match wal.last().max(wal.released()) {
        Some(last) if last.term > voted => Err(StartError::VoteBehindLog { voted, last }),
        _ => Ok(()),
    }
}

/// Checks that the applied state lies within the log: `released <= applied <= last`, where `released` is the last entry
/// that was dropped from the log. Otherwise acknowledged entries are missing.
///
/// After a crash the log may lack the state's last entry, for two reasons. First, entries are applied once a quorum has
/// them, even if this member's disk does not. The disk may then also lack the term of their leader, and the truncation
/// with which that leader has removed older entries. Second, a received snapshot replaces the state before the log is
/// reset. A reset drops all entries, and the log then continues after the state's last entry.
///
/// [`Applied::log_end`] says how far the log must reach even after a crash. If the log reaches that far but lacks the
/// state's last entry, this function resets the log. That is safe, because the whole state is committed, and entries that
/// conflict with it never will be. openraft would reset the log only if the log's last term is not later than the state's.
pub(crate) fn align_log(wal: &Wal, state: &Applied, own_id: u64) -> Result<(), StartError> {
    let (released, last) = (wal.released(), wal.last());
    let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    if let Some(released) = released.filter(|_| next(state.id) < next(released)) {
        return Err(StartError::StateBehindLog { applied: state.id, released });
    }
    let Some(applied) = state.id else { return Ok(()) };
    let in_log = wal.log_id(applied.index);
    if in_log.map_or(next(last) > applied.index && last >= Some(applied), |id| id == applied) {
        return Ok(());
    }
    if state.log_end.is_none_or(|durable| next(last) < durable) {
        return Err(StartError::LogBehindState { applied, last });
    }
    tracing::warn!(%applied, ?last, "a crash came before the log had all of the state: it is reset to the state");
    reset_log(wal, applied, own_id).map_err(|error| StartError::Open(error.to_string()))
}

/// Queues the writes that make the log continue after `applied`. A crash between them leaves a log that is reset again.
fn reset_log(wal: &Wal, applied: LogId, own_id: u64) -> Result<(), StorageError> {
    if wal.vote().is_none_or(|vote| vote.term < applied.term) {
        // That term has had its leader, so it does not matter whom the vote names.
        wal.save_vote(Vote { term: applied.term, voted_for: Some(own_id), committed: false }, Box::new(drop))?;
    }
    if wal.last().is_some_and(|last| last.index >= applied.index) {
        let before = applied.index.checked_sub(1).and_then(|index| wal.log_id(index));
        wal.truncate_after(before, Box::new(drop))?;
    }
    wal.release(applied)
}

/// Checks that `bootstrap` fits the data: a new cluster needs an empty log and this member among its voters, and a
/// restart needs an existing log. Writes nothing.
pub(crate) async fn check(raft: &DaymarkRaft, bootstrap: &Bootstrap, member_id: u64) -> Result<(), StartError> {
    let is_initialized = raft.is_initialized().await.map_err(|fatal| StartError::Open(fatal.to_string()))?;
    match bootstrap {
        Bootstrap::New { .. } if is_initialized => Err(StartError::NotNew),
        Bootstrap::New { members } => {
            let is_founder = members.iter().any(|member| member.id == member_id);
            match is_founder && members.iter().all(|member| member.has_vote) {
                true => Ok(()),
                false => Err(StartError::Members { member_id }),
            }
        }
        Bootstrap::Restarted | Bootstrap::ForceNewCluster if !is_initialized => Err(StartError::NotInitialized),
        Bootstrap::Joining | Bootstrap::Restarted | Bootstrap::ForceNewCluster => Ok(()),
    }
}

/// Writes the first membership if the cluster is new. Then starts an election at once if this member is the only voter,
/// or if it is the founder with the lowest id in a new cluster. A lone voter thus leads within milliseconds.
pub(crate) async fn begin(raft: &DaymarkRaft, bootstrap: Bootstrap, member_id: u64) -> Result<(), String> {
    let is_new = matches!(bootstrap, Bootstrap::New { .. });
    if let Bootstrap::New { members } = bootstrap {
        write_first_membership(raft, members).await?;
    }
    let voters: Vec<u64> = raft.voter_ids().collect();
    // Of several founders only the first campaigns at once. Otherwise all would campaign after the same timeout. The
    // other founders may start later.
    if voters == [member_id] || (is_new && voters.first() == Some(&member_id)) {
        let with_pre_vote = voters.len() > 1;
        raft.trigger().elect(with_pre_vote).await.map_err(|fatal| fatal.to_string())?;
    }
    Ok(())
}

/// Every founder writes the same first entry, unless it has already received that entry from another founder.
async fn write_first_membership(raft: &DaymarkRaft, members: Vec<MemberInfo>) -> Result<(), String> {
    let node = |mut peer_urls: Vec<String>| {
        peer_urls.sort();
        MemberNode { peer_urls, ..MemberNode::default() }
    };
    let nodes: BTreeMap<u64, MemberNode> =
        members.into_iter().map(|member| (member.id, node(member.peer_urls))).collect();
    match raft.initialize(nodes).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(format!("writing the first membership failed: {error}")),
    }
}
