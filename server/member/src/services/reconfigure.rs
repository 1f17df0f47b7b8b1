//! The leader's side of adding, removing, promoting and demoting members. The Cluster service of any member sends such a
//! [`Change`] to the leader, which runs [`Cluster::lead_change`].
//!
//! The leader checks the change against etcd's [`Rules`], in etcd's order, and proposes it to Raft. If another change
//! is committed first, the leader checks the rules again with the new member list.

use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::request::Context;
use daymark_raft::{ChangeError, MemberChange};
use daymark_state::auth::authorize;
use daymark_state::published::members::{MemberList, Role};
use tokio::time::Instant;

use super::CHANGE_RETRY_PAUSE;
use super::cluster::Cluster;
use crate::bootstrap::ids::derive_member_id;
use crate::peers::{Change, Changed};

/// A member counts as healthy in a membership change once it has answered the leader for this long. etcd requires five
/// seconds since the member has connected, and scripts wait that long. The leader notices a new member only by a
/// heartbeat, a little later, so this is half a second less.
pub const STEADY_MEMBER_TIME: Duration = Duration::from_millis(4500);
/// How long a promotion waits until the learner has the last entries. The wait must be shorter than the timeouts of
/// clients (kubeadm: two seconds). A client that has timed out would repeat the request, and fail because the learner
/// is already promoted.
pub const LEARNER_WAIT: Duration = Duration::from_millis(300);

/// How long a removal waits until enough of the remaining voters have the committed entries. It is long enough for a
/// slow disk, and shorter than the five seconds after which etcdctl gives up.
const REMOVAL_WAIT: Duration = Duration::from_secs(2);

/// etcd's rules for membership changes, with the facts about the cluster on which they depend. A member has *started*
/// if it has a name in the member list. The member that checks the rules is always *healthy*. Any other member is
/// healthy if it has answered the checking member for [`STEADY_MEMBER_TIME`] without interruption.
pub struct Rules<'a> {
    /// The current members.
    pub list: &'a MemberList,
    /// The id of the member that checks the rules, normally the leader.
    pub member_id: u64,
    /// The most learners that the cluster may have (`--max-learners`).
    pub learners_max: usize,
    /// Whether changes that endanger the quorum are refused (`--strict-reconfig-check`).
    pub strict: bool,
    /// The ids of the members that vote in Raft now. A *voter* is any member of `list` that is not a learner. A voter
    /// may be missing here, because a new voter gets its vote only after it has caught up with the log.
    pub votes: &'a [u64],
    /// Returns how long the member with this id has answered the checking member without interruption, or `None` if it
    /// does not answer.
    pub answering_for: &'a dyn Fn(u64) -> Option<Duration>,
}

impl Rules<'_> {
    /// Checks whether a member may be added. With `strict`, there must be enough healthy voters for a quorum, even if
    /// the cluster had one more voter. A cluster with a single voter is exempt, and so is a replica, which is not
    /// meant to get a vote.
    pub fn add(&self, id: u64, peer_urls: &[String], role: Role) -> Result<(), Error> {
        let voters = self.voters();
        if self.strict && role != Role::Replica {
            let started = voters.clone().filter(|member| is_started(member)).count();
            let count = voters.clone().count();
            if role == Role::Voter && started < quorum(count + 1) && !(started == 1 && count == 1) {
                return Err(Error::NotEnoughStartedMembers);
            }
            if count != 1 && self.steady(voters) < quorum(count + 1) {
                return Err(Error::Unhealthy);
            }
        }
        if self.list.removed.contains(&id) {
            return Err(Error::MemberNotFound);
        }
        if self.list.get(id).is_some() {
            return Err(Error::MemberExists);
        }
        let mut taken = self.list.members.iter().flat_map(|member| &member.peer_ur_ls);
        if taken.any(|url| peer_urls.contains(url)) {
            return Err(Error::PeerUrlsExist);
        }
        self.has_place_for(role)
    }

    /// Checks whether a member may become a replica. For the quorum, that is the same as its removal.
    pub fn demote(&self, id: u64) -> Result<(), Error> {
        if self.list.replicas.contains(&id) {
            return Ok(());
        }
        if self.votes == [id] {
            return Err(Error::LastVoter);
        }
        self.remove(id)?;
        self.has_place_for(Role::Replica)
    }

    fn has_place_for(&self, role: Role) -> Result<(), Error> {
        let count = self.list.members.iter().filter(|member| self.list.role(member) == role).count();
        match role {
            Role::Learner if count >= self.learners_max => Err(Error::TooManyLearners),
            Role::Replica if count >= daymark_raft::limits::REPLICAS_MAX => Err(Error::TooManyReplicas),
            _ => Ok(()),
        }
    }

    /// Checks whether a member may be removed. With `strict`, a voter may be removed only if a quorum of the remaining
    /// voters has started. If the voter to be removed still answers, enough voters must also be healthy.
    pub fn remove(&self, id: u64) -> Result<(), Error> {
        let is_learner = self.list.get(id).is_some_and(|member| member.is_learner);
        if self.strict && !is_learner {
            let rest = self.voters().filter(|member| member.id != id);
            let started = rest.clone().filter(|member| is_started(member)).count();
            if started < quorum(rest.count()) {
                return Err(Error::NotEnoughStartedMembers);
            }
            let is_down = id != self.member_id && (self.answering_for)(id).is_none();
            let voters = self.voters();
            if !is_down && self.steady(voters.clone()) < quorum(voters.count() - 1) + 1 {
                return Err(Error::Unhealthy);
            }
            // A member without a vote does not help to reach a quorum.
            let votes_left = self.votes.iter().filter(|voter| **voter != id);
            if !is_down && self.votes.contains(&id) {
                let steady = votes_left.clone().filter(|voter| self.is_steady(**voter)).count();
                if steady < quorum(votes_left.count()) {
                    return Err(Error::Unhealthy);
                }
            }
        }
        if self.list.get(id).is_none() { Err(Error::MemberNotFound) } else { Ok(()) }
    }

    /// Checks whether a learner may be promoted. `matched` is the last log index that the learner is known to have, or
    /// `None` if the leader does not know the learner. `last` is the leader's last log index.
    pub fn promote(&self, id: u64, matched: Option<u64>, last: u64) -> Result<(), Error> {
        let Some(matched) = matched else { return Err(Error::MemberNotFound) };
        if !is_in_sync(matched, last) {
            return Err(Error::LearnerNotReady);
        }
        let started = self.voters().filter(|member| is_started(member)).count();
        if self.strict && started + 1 < quorum(self.voters().count() + 1) {
            return Err(Error::NotEnoughStartedMembers);
        }
        match self.list.get(id) {
            None => Err(Error::MemberNotFound),
            Some(member) if !member.is_learner => Err(Error::MemberNotLearner),
            // A learner that has stopped still seems to be in sync, but would enlarge the quorum without helping it.
            Some(_) if self.strict && (self.answering_for)(id).is_none() => Err(Error::LearnerNotReady),
            Some(_) => Ok(()),
        }
    }

    fn voters(&self) -> impl Iterator<Item = &pb::Member> + Clone {
        self.list.members.iter().filter(|member| !member.is_learner)
    }

    /// How many of `members` have answered for some time. This member always counts as one that has.
    fn steady<'a>(&self, members: impl Iterator<Item = &'a pb::Member>) -> usize {
        members.filter(|member| self.is_steady(member.id)).count()
    }

    fn is_steady(&self, id: u64) -> bool {
        id == self.member_id || (self.answering_for)(id).is_some_and(|time| time >= STEADY_MEMBER_TIME)
    }
}

/// Whether the member counts as started. As in etcd, it does if it has a name. Members of the
/// initial cluster have their names before they start.
fn is_started(member: &pb::Member) -> bool {
    !member.name.is_empty()
}

/// Whether a learner that has the log up to `matched` is in sync. As in etcd, it is if it has nine tenths of the log.
fn is_in_sync(matched: u64, last: u64) -> bool {
    matched.saturating_mul(10) >= last.saturating_mul(9)
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Waits until `condition` holds. Returns false if it still does not hold after `timeout`.
async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
    }
    true
}

impl Cluster {
    /// Checks and makes a membership change as the leader, and waits until this member has applied the change. Returns
    /// the id of the affected member and the log index of the change. [`Error::NotLeader`] means that nothing was
    /// proposed, so the change may be sent to another member.
    pub async fn lead_change(&self, caller: Option<&Identity>, change: &Change) -> Result<Changed, Error> {
        let (raft, published) = (&self.raft, &self.published);
        let _turn = self.changes.lock().await;
        let deadline = Instant::now() + self.settings.request_timeout();
        loop {
            // From here on, the list and the rights include everything that was acknowledged before.
            self.reader.confirm_leadership(&Context::default()).await.map_err(|error| match error {
                Error::NotPrimaryLessor => Error::NotLeader,
                error => error,
            })?;
            authorize::change_of_members(&published.auth.load(), caller)?;
            // The leader needs a moment to notice that a learner has just started, and what it has. In a new cluster,
            // one entry is more than a tenth of the log. The rules judge the outcome.
            if let Change::Promote { id } = *change
                && raft.status().learners.contains(&id)
            {
                let last = raft.status().last_index.unwrap_or(0);
                let has_log = || raft.matched_index(id).is_some_and(|matched| is_in_sync(matched, last));
                wait_until(LEARNER_WAIT, || raft.answering_for(id).is_some() && has_log()).await;
            }
            // A new leader may not have heard from a member yet. That does not mean that the member is unavailable.
            while !raft.knows_who_answers() {
                if !raft.status().is_leader {
                    return Err(Error::NotLeader);
                }
                tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
            }
            let list = published.members.load_full();
            let (id, allowed) = self.allow(change, &list)?;
            let Some(based_on) = list.based_on else { return Err(Error::NotLeader) };
            if let MemberChange::Promote { id } = allowed
                && !self.catches_up(id).await
            {
                return Err(Error::LearnerNotReady);
            }
            if let MemberChange::Remove { id } | MemberChange::Demote { id } = allowed
                && self.settings.strict_changes
                && !self.can_commit_without(id).await
            {
                return Err(if raft.status().is_leader { Error::Unhealthy } else { Error::NotLeader });
            }
            if allowed == (MemberChange::Demote { id: published.member_id }) {
                // openraft lets a leader without a vote go on leading. So the next leader makes this change.
                raft.transfer_leader(None).await?;
                return Err(Error::NotLeader);
            }
            match raft.change_members(allowed, based_on).await {
                Ok(entry) => {
                    self.reader.wait_applied(entry.index).await;
                    return Ok(Changed { id, index: entry.index });
                }
                // Another change came first, or the leader has just given a vote to a member.
                Err(ChangeError::Stale | ChangeError::Busy) if Instant::now() < deadline => {
                    tokio::time::sleep(CHANGE_RETRY_PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Waits a moment until a learner has almost all committed entries. Returns false if it does
    /// not catch up. A quorum that includes it would have to wait for it.
    async fn catches_up(&self, id: u64) -> bool {
        let raft = &self.raft;
        let committed = raft.status().committed_index.unwrap_or(0);
        let has_caught_up = || {
            let matched = raft.matched_index(id).unwrap_or(0);
            matched + daymark_raft::limits::PROMOTION_LAG_MAX >= committed
        };
        wait_until(LEARNER_WAIT, has_caught_up).await
    }

    /// Waits a moment until a quorum of the voters other than `id` has all entries that are committed now. Returns
    /// false if that does not happen: the removal of `id` would then stop all writes. Heartbeats do not show this,
    /// because a member also answers them while its disk hangs or while it receives a snapshot.
    async fn can_commit_without(&self, id: u64) -> bool {
        let raft = &self.raft;
        let status = raft.status();
        // A member without a vote is part of no quorum, and Raft itself refuses to remove the last voter.
        if !status.voters.contains(&id) || status.voters.len() == 1 {
            return true;
        }
        let rest = status.voters.iter().filter(|voter| **voter != id);
        let is_current = |voter: &&u64| raft.matched_index(**voter) >= status.committed_index;
        wait_until(REMOVAL_WAIT, || rest.clone().filter(is_current).count() >= quorum(status.voters.len() - 1)).await
    }

    /// Checks a change while there is no leader. Fails only if too few members are healthy or have started, as
    /// [`Rules`] defines these words. The other rules are checked later, once there is a leader.
    pub fn refuse_without_leader(&self, change: &Change) -> Result<(), Error> {
        // Only a leader knows how much of the log a learner has.
        if matches!(change, Change::Promote { .. }) {
            return Ok(());
        }
        match self.allow(change, &self.published.members.load()) {
            Err(error @ (Error::Unhealthy | Error::NotEnoughStartedMembers)) => Err(error),
            _ => Ok(()),
        }
    }

    /// Checks the rules. Returns the id of the affected member and the change to propose to Raft.
    fn allow(&self, change: &Change, list: &MemberList) -> Result<(u64, MemberChange), Error> {
        let raft = &self.raft;
        let settings = &self.settings;
        let votes = raft.status().voters.clone();
        let rules = Rules {
            list,
            member_id: self.published.member_id,
            learners_max: settings.learners_max,
            strict: settings.strict_changes,
            votes: &votes,
            answering_for: &|id| raft.answering_for(id),
        };
        Ok(match change {
            Change::Add { peer_urls, role } => {
                let (id, peer_urls) = (derive_member_id(peer_urls, &unix_secs().to_string()), peer_urls.clone());
                rules.add(id, &peer_urls, *role)?;
                match role {
                    Role::Voter => (id, MemberChange::AddVoter { id, peer_urls }),
                    Role::Learner => (id, MemberChange::AddLearner { id, peer_urls }),
                    Role::Replica => (id, MemberChange::AddReplica { id, peer_urls }),
                }
            }
            Change::Demote { id } => {
                rules.demote(*id)?;
                (*id, MemberChange::Demote { id: *id })
            }
            Change::Promote { id } => {
                let last = raft.status().last_index.unwrap_or(0);
                let matched = if *id == rules.member_id { Some(last) } else { raft.matched_index(*id) };
                rules.promote(*id, matched, last)?;
                (*id, MemberChange::Promote { id: *id })
            }
            Change::Remove { id } => {
                rules.remove(*id)?;
                (*id, MemberChange::Remove { id: *id })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether member 1, which leads, may remove `id`. All members have started; those in `answering` answer.
    fn remove(id: u64, voters: &[u64], votes: &[u64], answering: &[u64]) -> Result<(), Error> {
        let member = |id: &u64| pb::Member { id: *id, name: format!("m{id}"), ..Default::default() };
        let list = MemberList { members: voters.iter().map(member).collect(), ..Default::default() };
        let answering_for = |id| answering.contains(&id).then_some(STEADY_MEMBER_TIME);
        let rules =
            Rules { list: &list, member_id: 1, learners_max: 1, strict: true, votes, answering_for: &answering_for };
        rules.remove(id)
    }

    #[test]
    fn a_member_without_a_vote_yet_is_no_help_to_the_others() {
        let four = [1, 2, 3, 4];
        // Without member 2, the votes of 1 and 3 would be needed.
        assert_eq!(remove(2, &four, &[1, 2, 3], &[2, 4]), Err(Error::Unhealthy));
        assert_eq!(remove(2, &four, &[1, 2, 3, 4], &[2, 4]), Ok(()));
        assert_eq!(remove(2, &four, &[1, 2, 3], &[2, 3]), Ok(()));
        assert_eq!(remove(3, &four, &[1, 2, 3], &[2, 4]), Ok(()), "one that is down");
        assert_eq!(remove(4, &four, &[1, 2, 3], &[2, 4]), Ok(()), "one without a vote");
    }

    #[test]
    fn replicas_have_a_limit_of_their_own_and_need_no_healthy_voters() {
        let most = daymark_raft::limits::REPLICAS_MAX as u64;
        assert!(Error::TooManyReplicas.text().contains(&most.to_string()));
        let check = |replicas: u64, question: &dyn Fn(&Rules) -> Result<(), Error>| {
            let member = |id| pb::Member { id, name: format!("m{id}"), is_learner: id > 3, ..Default::default() };
            let (members, replicas) = ((1..4 + replicas).map(member).collect(), (4..4 + replicas).collect());
            let list = MemberList { members, replicas, ..Default::default() };
            // Member 3 is down.
            let answering_for = &|id| (id != 3).then_some(STEADY_MEMBER_TIME);
            question(&Rules {
                list: &list,
                member_id: 1,
                learners_max: 1,
                strict: true,
                votes: &[1, 2, 3],
                answering_for,
            })
        };
        assert_eq!(check(most - 1, &|rules| rules.add(99, &[], Role::Replica)), Ok(()));
        assert_eq!(check(most, &|rules| rules.add(99, &[], Role::Replica)), Err(Error::TooManyReplicas));
        assert_eq!(check(most, &|rules| rules.demote(3)), Err(Error::TooManyReplicas));
        assert_eq!(check(most, &|rules| rules.has_place_for(Role::Learner)), Ok(()));
        assert_eq!(check(5, &|rules| rules.add(99, &[], Role::Voter)), Err(Error::Unhealthy), "they are no help");
        assert_eq!(check(5, &|rules| rules.demote(2)), Err(Error::Unhealthy));
        assert_eq!(check(5, &|rules| rules.demote(3)), Ok(()));
    }

    #[test]
    fn a_learner_that_does_not_answer_is_not_promoted() {
        let member = |id| pb::Member { id, name: format!("m{id}"), is_learner: id == 2, ..Default::default() };
        let list = MemberList { members: vec![member(1), member(2)], ..Default::default() };
        let promote = |id, strict, time: Option<Duration>| {
            let rules =
                Rules { list: &list, member_id: 1, learners_max: 1, strict, votes: &[1], answering_for: &|_| time };
            rules.promote(id, Some(10), 10)
        };
        assert_eq!(promote(2, true, None), Err(Error::LearnerNotReady));
        assert_eq!(promote(2, true, Some(Duration::ZERO)), Ok(()), "it has just started");
        assert_eq!(promote(2, false, None), Ok(()), "the check is turned off");
        assert_eq!(promote(1, true, None), Err(Error::MemberNotLearner));
    }
}
