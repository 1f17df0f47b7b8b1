//! Tracks the elections in progress, so that a slow election is not interrupted by the next one. A vote takes one or
//! two syncs of the voter's disk, which may last seconds. The network code and the log store record votes in
//! [`Campaign`]. The module `failover`, which answers vote requests, consults `Campaign` and refuses pre-votes while
//! this member is a candidate that may still win.
//!
//! In openraft, a candidate grants every pre-vote. Suppose that a candidate still waits for the vote of a member with a
//! slow disk. A member with a fast disk has already voted. It times out, gets the candidate's pre-vote, and starts the
//! next election. The slow disk then has to save another vote, and this can repeat forever.
//!
//! One refusal does not decide an election: of five members, two may be candidates, and the slow vote of a third one
//! settles it. But a vote that is missing may also be that of a dead machine. So a candidate that was refused waits only
//! as long as votes have lately taken, twice over, and meanwhile neither grants pre-votes nor asks for them. With fast
//! disks that is some milliseconds.
//!
//! Upstream: not reported. This file can be removed when `Engine::handle_pre_vote_req` refuses pre-votes while the
//! member is a candidate that may still win.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::config::leader_lease;
use crate::runtime::{self, Instant, VOTE_TIMEOUT};
use crate::types::RaftVote;

/// For so long, a slow vote is taken as a sign that the next one will be slow.
const SLOW_VOTE_MEMORY: Duration = VOTE_TIMEOUT.saturating_mul(2);

/// The progress of the elections in which this member is a candidate or a voter.
#[derive(Default)]
pub(crate) struct Campaign {
    /// The last election in which this member was a candidate.
    own: Mutex<Election>,
    /// Until this time, the last election in which this member has voted may still be undecided.
    undecided_until: Mutex<Option<Instant>>,
    /// The number of votes that are not durable yet.
    unsaved_votes: AtomicUsize,
    /// The longest time that a vote has lately taken, this member's own or an answer, and when that vote ended.
    slowest_vote: Mutex<Option<(Duration, Instant)>>,
    /// Until this time, this member leaves elections to the target of its leadership transfer.
    abstains_until: Mutex<Option<Instant>>,
    /// Whether this member is stopping.
    is_retired: AtomicBool,
}

#[derive(Default)]
struct Election {
    term: u64,
    /// When this member asked for the votes.
    asked_at: Option<Instant>,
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
    asked_at: Instant,
}

impl Campaign {
    /// Records that this member asks another one for its vote in `term`. The vote counts as outstanding until the
    /// returned guard is dropped.
    pub(crate) fn await_vote(&self, term: u64) -> AwaitedVote<'_> {
        let (mut election, asked_at) = (self.own.lock(), runtime::now());
        if election.term != term {
            *election = Election { term, asked_at: Some(asked_at), ..Election::default() };
        }
        election.votes_awaited += 1;
        AwaitedVote { campaign: self, term, asked_at }
    }

    /// Whether this member's last election is that of `term`, and votes are outstanding.
    pub(crate) fn awaits_votes(&self, term: u64) -> bool {
        let election = self.own.lock();
        election.term == term && election.votes_awaited > 0
    }

    /// Whether this member is a candidate that may still win: some votes are outstanding, and either none was refused
    /// or they are not late yet. `vote` is this member's current vote.
    pub(crate) fn is_open(&self, own_id: u64, vote: &RaftVote) -> bool {
        let election = self.own.lock();
        let is_candidate =
            !vote.committed && (vote.leader_id.voted_for, vote.leader_id.term) == (own_id, election.term);
        is_candidate && election.votes_awaited > 0 && (!election.is_refused || self.are_votes_due(&election))
    }

    /// Whether votes of `election` are outstanding, and may be missing only because disks are slow.
    fn are_votes_due(&self, election: &Election) -> bool {
        let (now, patience) = (runtime::now(), 2 * self.slowest_vote());
        election.votes_awaited > 0 && election.asked_at.is_some_and(|asked_at| now < asked_at + patience)
    }

    fn slowest_vote(&self) -> Duration {
        let recent = self.slowest_vote.lock().filter(|(_, ended)| runtime::now() < *ended + SLOW_VOTE_MEMORY);
        recent.map_or(Duration::ZERO, |(took, _)| took)
    }

    fn note_vote_took(&self, took: Duration) {
        // A disk may hang for hours, but no candidate waits longer than this.
        let took = took.min(VOTE_TIMEOUT);
        if took >= self.slowest_vote() {
            *self.slowest_vote.lock() = Some((took, runtime::now()));
        }
    }

    /// Keeps this member from starting elections for `time`, which replaces any earlier period. It still votes.
    pub(crate) fn abstain_for(&self, time: Duration) {
        *self.abstains_until.lock() = Some(runtime::now() + time);
    }

    /// Keeps this member from ever starting an election again. It still votes.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Whether this member must not ask for pre-votes.
    pub(crate) fn abstains(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed) || self.awaits_target()
    }

    /// Whether the period of [`Self::abstain_for`] is running.
    pub(crate) fn awaits_target(&self) -> bool {
        self.abstains_until.lock().is_some_and(|until| runtime::now() < until)
    }

    /// Called by the log store before it queues a vote.
    pub(crate) fn begin_saving_vote(&self) {
        self.unsaved_votes.fetch_add(1, Ordering::Relaxed);
    }

    /// Called by the log store when that vote is durable.
    pub(crate) fn end_saving_vote(&self) {
        self.unsaved_votes.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether a vote is being written to the disk right now.
    pub(crate) fn is_saving_vote(&self) -> bool {
        self.unsaved_votes.load(Ordering::Relaxed) > 0
    }

    /// Records that this member has saved a vote. `took` is the time that saving took, and `election` is the election
    /// timeout. The election counts as undecided for twice `took`, because other disks may be as slow and the winner
    /// then has to send its first heartbeat. The upper limit is the leader lease, 0.65 election timeouts.
    pub(crate) fn note_voted(&self, took: Duration, election: Duration) {
        *self.undecided_until.lock() = Some(runtime::now() + (2 * took).min(leader_lease(election)));
        self.note_vote_took(took);
    }

    /// Whether the last election in which this member has voted may still produce a leader. While this is true,
    /// openraft's pre-vote requests are not sent, and those of others are refused.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_saving_vote()
            || self.undecided_until.lock().is_some_and(|until| runtime::now() < until)
            || self.are_votes_due(&self.own.lock())
    }
}

impl AwaitedVote<'_> {
    fn election(&self, change: impl FnOnce(&mut Election)) {
        let mut election = self.campaign.own.lock();
        if election.term == self.term {
            change(&mut election);
        }
    }

    /// Records the other member's answer. One that comes after the next election has begun still tells how long votes
    /// take.
    pub(crate) fn note_answer(self, is_granted: bool) {
        self.campaign.note_vote_took(runtime::now().duration_since(self.asked_at));
        self.election(|election| election.is_refused |= !is_granted);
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
        slow.note_answer(false);
        assert!(campaign.is_open(1, &vote(5, 1, false)), "the refusal was late");
        next.note_answer(false);
        assert!(!campaign.is_open(1, &vote(5, 1, false)));
    }

    #[test]
    fn a_vote_on_a_hung_disk_counts_as_one_that_timed_out() {
        let campaign = Campaign::default();
        campaign.note_voted(Duration::from_secs(3600), Duration::from_secs(1));
        assert_eq!(campaign.slowest_vote(), VOTE_TIMEOUT);
    }

    #[test]
    fn a_refused_candidate_waits_only_where_votes_are_slow() {
        let own = RaftVote { leader_id: LeaderId { term: 4, voted_for: 1 }, committed: false };
        let waits = |took_secs, age_secs| {
            let ended = runtime::now().checked_sub(Duration::from_secs(age_secs)).expect("the clock is that old");
            let slowest_vote = Mutex::new(Some((Duration::from_secs(took_secs), ended)));
            let campaign = Campaign { slowest_vote, ..Campaign::default() };
            let (missing, refusing) = (campaign.await_vote(4), campaign.await_vote(4));
            refusing.election(|election| election.is_refused = true);
            let waits = (campaign.is_open(1, &own), campaign.is_undecided());
            drop((missing, refusing));
            assert!(!campaign.is_open(1, &own) && !campaign.is_undecided(), "no vote is missing");
            waits
        };
        assert_eq!(waits(10, 0), (true, true));
        assert_eq!(waits(0, 0), (false, false), "the missing vote is that of a dead machine");
        assert_eq!(waits(10, SLOW_VOTE_MEMORY.as_secs()), (false, false), "the disks were slow long ago");
    }
}
