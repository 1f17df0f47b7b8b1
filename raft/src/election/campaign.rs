//! Tracks the elections in progress, so that a slow election is not interrupted by the next one. A vote takes one or
//! two syncs of the voter's disk, which may last seconds. The network code and the log store record votes in
//! [`Campaign`]. The module `failover`, which answers vote requests, consults `Campaign` and refuses pre-votes while
//! this member is a candidate that may still win.
//!
//! In openraft, a candidate grants every pre-vote. Suppose that a candidate still waits for the vote of a member with a
//! slow disk. A member with a fast disk has already voted. It times out, gets the candidate's pre-vote, and starts the
//! next election. The slow disk then has to save another vote, and this can repeat forever. Refusing pre-votes does not
//! delay the election of a leader, because the candidate stops refusing as soon as another member denies it a vote.
//!
//! Upstream: not reported. This file can be removed when `Engine::handle_pre_vote_req` refuses pre-votes while the
//! member is a candidate that may still win.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::leader_lease;
use crate::runtime::{self, Instant};
use crate::types::RaftVote;

/// The progress of the elections in which this member is a candidate or a voter.
#[derive(Default)]
pub(crate) struct Campaign {
    /// The last election in which this member was a candidate.
    own: Mutex<Election>,
    /// Until this time, the last election in which this member has voted may still be undecided.
    undecided_until: Mutex<Option<Instant>>,
    /// Whether openraft is waiting for a vote to become durable.
    is_saving_vote: AtomicBool,
}

#[derive(Default)]
struct Election {
    term: u64,
    /// Number of members that have not answered yet.
    votes_awaited: usize,
    /// A member has refused its vote: it has voted for another candidate, or its log is longer. So another candidate
    /// may win.
    is_refused: bool,
}

/// Guard for a vote request that has no answer yet. The caller drops it when the request is answered or has failed.
pub(crate) struct AwaitedVote<'a> {
    campaign: &'a Campaign,
    term: u64,
}

impl Campaign {
    /// Records that this member asks another one for its vote in `term`. The vote counts as outstanding until the
    /// returned guard is dropped.
    pub(crate) fn await_vote(&self, term: u64) -> AwaitedVote<'_> {
        let mut election = self.own.lock();
        if election.term != term {
            *election = Election { term, ..Election::default() };
        }
        election.votes_awaited += 1;
        AwaitedVote { campaign: self, term }
    }

    /// Whether this member is a candidate that may still win: some votes are outstanding, and none was refused. `vote`
    /// is this member's current vote.
    pub(crate) fn is_open(&self, own_id: u64, vote: &RaftVote) -> bool {
        let election = self.own.lock();
        let is_candidate =
            !vote.committed && (vote.leader_id.voted_for, vote.leader_id.term) == (own_id, election.term);
        is_candidate && election.votes_awaited > 0 && !election.is_refused
    }

    /// Called by the log store before and after it makes a vote durable.
    pub(crate) fn set_saving_vote(&self, is_saving: bool) {
        self.is_saving_vote.store(is_saving, Ordering::Relaxed);
    }

    /// Whether a vote is being written to the disk right now.
    pub(crate) fn is_saving_vote(&self) -> bool {
        self.is_saving_vote.load(Ordering::Relaxed)
    }

    /// Records that this member has saved a vote. `took` is the time that saving took, and `election` is the election
    /// timeout. The election counts as undecided for twice `took`, because other disks may be as slow and the winner
    /// then has to send its first heartbeat. The upper limit is the leader lease, 0.65 election timeouts.
    pub(crate) fn note_voted(&self, took: Duration, election: Duration) {
        *self.undecided_until.lock() = Some(runtime::now() + (2 * took).min(leader_lease(election)));
    }

    /// Whether the last election in which this member has voted may still produce a leader. While this is true,
    /// openraft's pre-vote requests are not sent.
    pub(crate) fn is_undecided(&self) -> bool {
        self.undecided_until.lock().is_some_and(|until| runtime::now() < until)
    }
}

impl AwaitedVote<'_> {
    fn election(&self, change: impl FnOnce(&mut Election)) {
        let mut election = self.campaign.own.lock();
        if election.term == self.term {
            change(&mut election);
        }
    }

    /// Records that the other member has refused its vote.
    pub(crate) fn note_refusal(&self) {
        self.election(|election| election.is_refused = true);
    }
}

impl Drop for AwaitedVote<'_> {
    fn drop(&mut self) {
        self.election(|election| election.votes_awaited -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    #[test]
    fn an_election_is_open_while_votes_may_come_and_none_is_refused() {
        let vote = |term, voted_for, committed| RaftVote { leader_id: LeaderId { term, voted_for }, committed };
        let (campaign, own) = (Campaign::default(), vote(4, 1, false));
        assert!(!campaign.is_open(1, &own), "nobody was asked");
        let (slow, fast) = (campaign.await_vote(4), campaign.await_vote(4));
        drop(fast);
        assert!(campaign.is_open(1, &own));
        assert!(!campaign.is_open(1, &vote(4, 1, true)), "it is won");
        assert!(!campaign.is_open(1, &vote(5, 2, false)), "another member is a candidate in a later term");
        let next = campaign.await_vote(5);
        slow.note_refusal();
        drop(slow);
        assert!(campaign.is_open(1, &vote(5, 1, false)), "the refusal was late");
        next.note_refusal();
        assert!(!campaign.is_open(1, &vote(5, 1, false)));
    }
}
