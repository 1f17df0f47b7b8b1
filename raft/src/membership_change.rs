//! Adds, promotes, demotes and removes members, one at a time, on the leader. The server decides whether a change is
//! safe and calls `Handle::change_members`. Each change takes effect in one log entry, and is refused if the membership
//! has changed since the caller read it.
//!
//! A member that is added as a voter starts without a vote, so that the addition does not make a quorum harder to
//! reach. The task `watch_members` promotes the member once the member has caught up with the log.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::entry::EntryPayload;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::raft::{ClientWriteResponse, Precondition};
use openraft::{ChangeMembers, Instant as _};

use daymark_base::raft_error::ChangeError;
use daymark_storage::LogId;

use crate::config;
use crate::membership;
use crate::runtime::{self, Instant, Runtime};
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::types::{MemberNode, RaftMembership, TypeConfig, log_id, raft_log_id};

/// How often a leader checks which members answer and which have caught up.
pub(crate) const MEMBERS_INTERVAL: Duration = Duration::from_millis(100);

/// A new member may get its vote while it still lacks this many log entries. The leader can send that many entries in
/// one or two round trips.
pub const PROMOTION_LAG_MAX: u64 = 128;

/// A new member may also lack the entries that were committed within the last
/// `election timeout / PROMOTION_LAG_DIVISOR`, because a busy leader commits more than [`PROMOTION_LAG_MAX`] entries
/// before the first acknowledgement arrives.
const PROMOTION_LAG_DIVISOR: u32 = 2;

/// A change of the membership. `id` is the id of the member that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a member without a vote.
    AddLearner { id: u64, peer_urls: Vec<String> },
    /// Adds a member that gets its vote once it has caught up.
    AddVoter { id: u64, peer_urls: Vec<String> },
    /// Adds a replica.
    AddReplica { id: u64, peer_urls: Vec<String> },
    /// Gives a vote to a member that has none.
    Promote { id: u64 },
    /// Makes a member a replica, and takes its vote away if it has one. The leader cannot demote itself.
    Demote { id: u64 },
    /// Removes a member. The server remembers the id, which is never used again.
    Remove { id: u64 },
}

/// Makes `change`, provided that the newest membership is still the one in the log entry `based_on`, and logs the
/// outcome. Returns the log id of the new membership once that entry is committed and queued for the server's apply
/// thread.
pub(crate) async fn change(
    raft: &DaymarkRaft,
    shared: &Shared,
    change: MemberChange,
    based_on: LogId,
) -> Result<LogId, ChangeError> {
    let result = make(raft, shared, &change, based_on).await;
    match &result {
        Ok(id) => tracing::info!(?change, entry = %id, "changed the membership"),
        Err(error) => tracing::warn!(?change, %error, "did not change the membership"),
    }
    result
}

async fn make(
    raft: &DaymarkRaft,
    shared: &Shared,
    change: &MemberChange,
    mut based_on: LogId,
) -> Result<LogId, ChangeError> {
    let (id, membership) = effective(raft);
    if id != Some(based_on) {
        return Err(ChangeError::Stale);
    }
    let next = next_membership(&membership, change).ok_or(ChangeError::Unfit)?;
    if let MemberChange::Demote { id } = *change {
        if id == shared.member_id {
            return Err(ChangeError::Unfit);
        }
        // openraft changes a member's data only in an entry that moves no vote. If the second entry never follows, the
        // flag of the voter has no effect.
        let node = next.get_node(&id).cloned().ok_or(ChangeError::Unfit)?;
        if membership.get_node(&id) != Some(&node) {
            let marking = ChangeMembers::SetNodes([(id, node)].into());
            based_on = committed(shared, raft.change_membership_if(marking, true, follows(based_on))).await?;
        }
    }
    committed(shared, raft.append_membership(next, EntryPayload::Blank, follows(based_on))).await
}

/// The condition that the newest membership is still the one in the log entry `based_on`.
fn follows(based_on: LogId) -> [Precondition<TypeConfig>; 1] {
    [Precondition::LastMembershipLogId { last_membership_log_id: Some(raft_log_id(based_on)) }]
}

/// Waits for the commit of a membership, and returns the id of its log entry.
async fn committed(
    shared: &Shared,
    appending: impl Future<Output = Result<ClientWriteResponse<TypeConfig>, WriteError>>,
) -> Result<LogId, ChangeError> {
    match runtime::timeout(config::propose_timeout(shared.election), appending).await {
        None => Err(ChangeError::TimedOut),
        Some(Ok(written)) => Ok(log_id(&written.log_id)),
        Some(Err(error)) => Err(change_error(error)),
    }
}

/// The newest membership in the log, committed or not, and its log entry.
fn effective(raft: &DaymarkRaft) -> (Option<LogId>, RaftMembership) {
    let stored = raft.metrics().borrow_watched().membership_config.clone();
    (membership::stored_id(&stored), stored.membership().clone())
}

/// The membership after a change; none if the change is impossible.
fn next_membership(membership: &RaftMembership, change: &MemberChange) -> Option<RaftMembership> {
    let [voters] = &membership.get_joint_config()[..] else { return None };
    let mut voters: BTreeSet<u64> = voters.clone();
    let mut nodes: BTreeMap<u64, MemberNode> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
    let mut add = |id: &u64, peer_urls: &[String], flags: MemberNode| {
        nodes.insert(*id, MemberNode { peer_urls: peer_urls.to_vec(), ..flags }).is_none()
    };
    let plain = MemberNode::default();
    let fits = match change {
        MemberChange::AddLearner { id, peer_urls } => add(id, peer_urls, plain),
        MemberChange::AddVoter { id, peer_urls } => add(id, peer_urls, MemberNode { joins_as_voter: true, ..plain }),
        MemberChange::AddReplica { id, peer_urls } => add(id, peer_urls, MemberNode { is_replica: true, ..plain }),
        MemberChange::Promote { id } => nodes.contains_key(id) && voters.insert(*id),
        MemberChange::Demote { id } => {
            let node = nodes.get_mut(id)?;
            (node.joins_as_voter, node.is_replica) = (false, true);
            voters.remove(id);
            !voters.is_empty()
        }
        MemberChange::Remove { id } => {
            voters.remove(id);
            nodes.remove(id).is_some() && !voters.is_empty()
        }
    };
    if !fits {
        return None;
    }
    RaftMembership::new(vec![voters], nodes).ok()
}

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;

fn change_error(error: WriteError) -> ChangeError {
    match error {
        RaftError::Fatal(Fatal::Stopped | Fatal::StorageError(_) | Fatal::Panicked) => ChangeError::Stopped,
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => ChangeError::LeaderLost,
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => ChangeError::Stale,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => match error {
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_) => ChangeError::Busy,
            _ => ChangeError::Unfit,
        },
    }
}

/// On a leader: records since when each other member has been answering heartbeats, and promotes new voters that have
/// caught up. Never returns: the module `driver` cancels the task when the Raft node stops.
pub(crate) async fn watch_members(raft: DaymarkRaft, shared: Arc<Shared>) -> String {
    let (mut answering, mut commits) = (BTreeMap::new(), RecentCommits::new());
    let started = runtime::now();
    loop {
        shared.leadership.wait_for_others().await;
        runtime::sleep(MEMBERS_INTERVAL).await;
        let view = shared.leadership.view();
        if !view.is_leader {
            if !answering.is_empty() {
                answering.clear();
                shared.leadership.answering.store(Arc::default());
            }
            continue;
        }
        if view.voters.len() + view.learners.len() == 1 {
            continue;
        }
        // A member that answers a new leader at once was presumably running before. Followers exchange no messages, so
        // its time counts from the start of this member. Otherwise each change of leader would delay the next change of
        // the membership.
        let now = runtime::now();
        let is_new = view.leader_since.is_some_and(|since| now.saturating_duration_since(since) <= shared.election);
        note_answers(&raft, &shared, &mut answering, if is_new { started } else { now });
        if let Some((id, based_on)) = promotable(&raft, &shared, &mut commits) {
            let member = shared.label(id);
            match make(&raft, &shared, &MemberChange::Promote { id }, based_on).await {
                Ok(entry) => tracing::info!(member, %entry, "a new member has its vote"),
                Err(error) => tracing::info!(member, %error, "a new member gets its vote later"),
            }
        }
    }
}

/// Updates `answering`, which says since when each member has been answering. A member is taken out after an election
/// timeout of silence. A member that is not in it yet enters with the time `since`.
fn note_answers(raft: &DaymarkRaft, shared: &Shared, answering: &mut BTreeMap<u64, Instant>, since: Instant) {
    let answers = raft.metrics().borrow_watched().heartbeat.clone().unwrap_or_default();
    let silence = |at: <Runtime as openraft::AsyncRuntime>::Instant| at.elapsed();
    let answers_now = |id: &u64| answers.get(id).is_some_and(|at| at.is_some_and(|at| silence(*at) <= shared.election));
    answering.retain(|id, _| answers_now(id));
    for id in answers.keys().filter(|id| answers_now(id)) {
        answering.entry(*id).or_insert(since);
    }
    shared.leadership.answering.store(Arc::new(answering.clone()));
}

/// See [`Handle::wait_promotable`](crate::Handle::wait_promotable).
pub(crate) async fn wait_promotable(shared: &Shared) {
    /// After this time the member serves although its disk hangs, as other members do.
    const TIMEOUT: Duration = Duration::from_secs(10);
    const CHECK_INTERVAL: Duration = Duration::from_millis(2);
    let Some(log) = &shared.log else { return };
    let end = || log.last().map_or(0, |last| last.index + 1);
    let wanted = end();
    let begun = runtime::now();
    // A new leader may truncate the log meanwhile.
    while log.durable_end() < wanted.min(end()) && begun.elapsed() < TIMEOUT {
        runtime::sleep(CHECK_INTERVAL).await;
    }
}

/// The commit index at some recent moments, in order.
type RecentCommits = VecDeque<(Instant, u64)>;

/// A new voter that has caught up and has no vote yet, and the log entry of the present membership.
fn promotable(raft: &DaymarkRaft, shared: &Shared, commits: &mut RecentCommits) -> Option<(u64, LogId)> {
    let committed = shared.committed_index()?;
    let needed = needed_index(commits, runtime::now(), committed, shared.election / PROMOTION_LAG_DIVISOR);
    let (id, membership) = effective(raft);
    // Only a committed membership is changed.
    let based_on = id.filter(|id| id.index <= committed)?;
    let joining = membership.nodes().filter(|(_, node)| node.joins_as_voter).map(|(id, _)| *id);
    let mut joining = joining.filter(|id| !membership.voter_ids().any(|voter| voter == *id));
    let replication = raft.metrics().borrow_watched().replication.clone()?;
    let has_caught_up = |id: &u64| {
        let matched = replication.get(id).and_then(|matched| matched.as_ref()).map(|matched| matched.index);
        matched.is_some_and(|matched| matched >= based_on.index.max(needed))
    };
    joining.find(has_caught_up).map(|id| (id, based_on))
}

/// The index that a member must have reached to count as caught up: it may lack a few entries, or those of the last
/// `moment`.
fn needed_index(commits: &mut RecentCommits, now: Instant, committed: u64, moment: Duration) -> u64 {
    commits.push_back((now, committed));
    while now.duration_since(commits[0].0) > moment {
        commits.pop_front();
    }
    commits[0].1.min(committed.saturating_sub(PROMOTION_LAG_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(url: &str, joins_as_voter: bool) -> MemberNode {
        MemberNode { peer_urls: vec![url.into()], joins_as_voter, is_replica: false }
    }

    fn membership(voters: &[u64], nodes: &[(u64, bool)]) -> RaftMembership {
        let nodes = nodes.iter().map(|(id, joins)| (*id, node(&format!("u{id}"), *joins)));
        RaftMembership::new(vec![voters.iter().copied().collect()], nodes.collect::<BTreeMap<_, _>>()).unwrap()
    }

    #[test]
    fn each_change_moves_at_most_one_vote() {
        let three = membership(&[1, 2, 3], &[(1, false), (2, false), (3, false)]);
        let urls = || vec!["u4".to_string()];
        let added = |joins| membership(&[1, 2, 3], &[(1, false), (2, false), (3, false), (4, joins)]);
        let with_four = membership(&[1, 2, 3, 4], &[(1, false), (2, false), (3, false), (4, true)]);
        for (before, change, after) in [
            (&three, MemberChange::AddLearner { id: 4, peer_urls: urls() }, Some(added(false))),
            (&three, MemberChange::AddVoter { id: 4, peer_urls: urls() }, Some(added(true))),
            (&three, MemberChange::AddVoter { id: 3, peer_urls: urls() }, None),
            (&added(true), MemberChange::Promote { id: 4 }, Some(with_four.clone())),
            (&with_four, MemberChange::Promote { id: 4 }, None),
            (&three, MemberChange::Promote { id: 4 }, None),
            (&added(false), MemberChange::Remove { id: 4 }, Some(three.clone())),
            (&three, MemberChange::Remove { id: 9 }, None),
            (&three, MemberChange::Remove { id: 3 }, Some(membership(&[1, 2], &[(1, false), (2, false)]))),
            (&membership(&[1], &[(1, false), (2, false)]), MemberChange::Remove { id: 1 }, None),
        ] {
            assert_eq!(next_membership(before, &change), after, "{change:?}");
        }
    }

    #[test]
    fn a_demoted_member_does_not_get_its_vote_back_by_itself() {
        let roles = |membership: &RaftMembership| -> Vec<_> {
            membership::members_in(membership).iter().map(|member| (member.has_vote, member.is_replica)).collect()
        };
        let joined = membership(&[1, 2], &[(1, false), (2, true)]);
        let demoted = next_membership(&joined, &MemberChange::Demote { id: 2 }).unwrap();
        assert_eq!(roles(&demoted), [(true, false), (false, true)]);
        assert!(!demoted.get_node(&2).unwrap().joins_as_voter);
        let promoted = next_membership(&demoted, &MemberChange::Promote { id: 2 }).unwrap();
        assert_eq!(roles(&promoted), [(true, false), (true, false)]);
        assert_eq!(next_membership(&demoted, &MemberChange::Demote { id: 1 }), None, "the last voter");
        assert_eq!(next_membership(&demoted, &MemberChange::Demote { id: 9 }), None);
    }

    #[test]
    fn no_change_begins_while_the_voters_change() {
        let nodes: BTreeMap<u64, MemberNode> = BTreeMap::from([(1, node("a", false)), (2, node("b", false))]);
        let joint = RaftMembership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], nodes).unwrap();
        assert_eq!(next_membership(&joint, &MemberChange::Remove { id: 2 }), None);
    }

    /// A busy leader cannot know that a member has the newest entries.
    #[test]
    fn a_member_may_lack_the_newest_commits_of_a_busy_leader() {
        let (begun, moment) = (runtime::now(), Duration::from_millis(500));
        let mut commits = RecentCommits::new();
        for (at_ms, committed, expected) in [
            (0, 1000, 872),
            (100, 5000, 1000),
            (500, 9000, 1000),
            (600, 10_000, 5000),
            (700, 10_100, 9000),
            (2000, 20_000, 19_872),
        ] {
            let now = begun + Duration::from_millis(at_ms);
            assert_eq!(needed_index(&mut commits, now, committed, moment), expected, "after {at_ms} ms");
        }
    }
}
