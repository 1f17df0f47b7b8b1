//! Records whether this member suspects that its leader has failed. Such a suspicion is called a doubt. A member with a
//! doubt grants votes to other candidates without waiting for the election timeout. The module `failover` decides when
//! a doubt begins, and checks for a doubt at each vote request.

use std::time::Duration;

use parking_lot::Mutex;

use crate::runtime::{self, Instant};
use crate::types::RaftVote;

/// Why a leader is doubted.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The leader's process has ended.
    ProcessEnded,
    /// The leader serves much worse than the others could.
    Slow,
}

/// This member's doubt about the current leader, if it has one.
#[derive(Default)]
pub(crate) struct LeaderDoubt {
    /// The leader whose failure is being checked. A flag would not do, because the next leader may fail before the
    /// check is over.
    investigated: Mutex<Option<u64>>,
    doubt: Mutex<Option<Doubt>>,
    /// The last leader that was doubted as slow, and when it last was. This outlasts the doubt, which ends with that
    /// leader's term.
    slow: Mutex<Option<(u64, Instant)>>,
}

struct Doubt {
    /// The vote by which the leader leads.
    vote: RaftVote,
    reason: Reason,
    since: Instant,
}

impl LeaderDoubt {
    /// Records the start of an investigation, in which `failover` checks whether the member `leader` has failed.
    /// Returns false if that member is already being investigated.
    pub(crate) fn begin_investigation(&self, leader: u64) -> bool {
        self.investigated.lock().replace(leader) != Some(leader)
    }

    /// Records that the investigation of `leader` is over.
    pub(crate) fn end_investigation(&self, leader: u64) {
        self.investigated.lock().take_if(|investigated| *investigated == leader);
    }

    /// Begins to doubt the leader that was elected with `vote`. Does nothing if that leader is already doubted with
    /// [`Reason::Slow`].
    pub(crate) fn begin(&self, vote: RaftVote, reason: Reason) {
        if reason == Reason::Slow {
            *self.slow.lock() = Some((vote.leader_id.voted_for, runtime::now()));
        }
        let mut doubt = self.doubt.lock();
        // A slow leader may still send heartbeats, which end the other kind of doubt.
        let lasts = doubt.as_ref().is_some_and(|doubt| doubt.vote == vote && doubt.reason == Reason::Slow);
        if !lasts {
            *doubt = Some(Doubt { vote, reason, since: runtime::now() });
        }
    }

    /// Ends the doubt, whatever its reason.
    pub(crate) fn clear(&self) {
        *self.doubt.lock() = None;
    }

    /// Ends a doubt whose reason is [`Reason::Slow`].
    pub(crate) fn acquit(&self) {
        self.doubt.lock().take_if(|doubt| doubt.reason == Reason::Slow);
    }

    /// The last leader that was doubted as slow, and how long ago.
    pub(crate) fn last_slow(&self) -> Option<(u64, Duration)> {
        self.slow.lock().map(|(leader, at)| (leader, at.elapsed()))
    }

    /// Whether `member` was doubted as a slow leader at most `within` ago.
    pub(crate) fn was_slow(&self, member: u64, within: Duration) -> bool {
        self.last_slow().is_some_and(|(leader, ago)| leader == member && ago < within)
    }

    /// Why this member doubts the leader that was elected with `vote`; `None` if it has no doubt. A doubt about another
    /// leader is discarded.
    ///
    /// `last_contact` is when the leader's last append or heartbeat arrived. A doubt whose reason is
    /// [`Reason::ProcessEnded`] ends if such a message arrives more than `grace` after the doubt began. An earlier
    /// message does not count, because the leader may have sent it before dying.
    pub(crate) fn reason(&self, vote: RaftVote, last_contact: Option<Instant>, grace: Duration) -> Option<Reason> {
        let mut doubt = self.doubt.lock();
        let is_over = |doubt: &mut Doubt| {
            let is_back = last_contact.is_some_and(|at| at > doubt.since + grace);
            doubt.vote != vote || doubt.reason == Reason::ProcessEnded && is_back
        };
        doubt.take_if(is_over);
        doubt.as_ref().map(|doubt| doubt.reason)
    }
}
