//! Holds what this member currently knows about term, leader and membership, as an immutable [`ClusterView`]. The
//! module `status` runs on the thread "raft", together with openraft. That module computes each view from openraft's
//! metrics and stores the view in [`Leadership`]. Any thread may read the view or wait for it to change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use daymark_storage::LogId;

use crate::config::leader_lease;
use crate::runtime::{self, Instant};

/// How many times per election timeout a follower checks for missing heartbeats, and a leader checks for missing
/// answers to its heartbeats.
pub(crate) const CHECKS_PER_ELECTION: u32 = 8;

/// Term, leader and membership. Replaced as a whole when any of them changes; a commit changes nothing here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterView {
    /// The leader, as long as this member has contact with it, that is, receives its appends or heartbeats. A leader
    /// names itself here only while a quorum answers its heartbeats.
    pub(crate) leader: Option<u64>,
    /// The last known leader, also after contact was lost.
    pub(crate) last_leader: Option<u64>,
    /// Since when `leader` has had its current value; `None` without a leader.
    pub(crate) leader_since: Option<Instant>,
    /// Since when there has been no `leader`, if there was one before.
    pub(crate) leaderless_since: Option<Instant>,
    /// Whether `leader` is the same member that led before contact was lost.
    pub(crate) leader_came_back: bool,
    /// Whether `leader` is this member: it is elected, a quorum answers its heartbeats, and it is not transferring
    /// leadership.
    pub(crate) is_leader: bool,
    /// Whether openraft regards this member as the leader. This stays true after the quorum is lost, until the member
    /// learns of another leader.
    pub(crate) is_elected: bool,
    pub(crate) term: u64,
    /// When this member has last seen the term rise. A candidate raises it only after a quorum has granted pre-votes.
    pub(crate) term_since: Option<Instant>,
    /// Whether this member cannot keep up with the leader because its disk hangs; see the module `disk_block`.
    pub(crate) is_blocked_by_disk: bool,
    /// Whether this member is a voter whose disk has not counted towards the quorum for a long time.
    pub(crate) is_uncounted: bool,
    /// Whether this member is the only voter. There may be learners.
    pub(crate) is_sole_voter: bool,
    /// Whether there is no other member, not even a learner.
    pub(crate) is_alone: bool,
    /// The log id of the newest membership, committed or not.
    pub(crate) membership_id: Option<LogId>,
    /// The ids of the voters, sorted.
    pub(crate) voters: Arc<[u64]>,
    /// The ids of the members without a vote, sorted. This includes new voters that have not caught up yet.
    pub(crate) learners: Arc<[u64]>,
    /// The ids of those `learners` that are replicas, sorted.
    pub(crate) replicas: Arc<[u64]>,
    /// How often this member has found a leader since the process started. Finding the same leader again after a loss
    /// of contact counts, too.
    pub(crate) leader_changes_seen: u64,
}

impl ClusterView {
    /// Whether this member leads a cluster without other members.
    pub(crate) fn leads_alone(&self) -> bool {
        self.is_leader && self.is_alone
    }
}

/// The current [`ClusterView`], and those inputs of the next view that do not come from openraft's metrics.
pub(crate) struct Leadership {
    election: Duration,
    view: ArcSwap<ClusterView>,
    version: watch::Sender<u64>,
    /// The last leader that sent an append or a heartbeat, and when.
    contact: Mutex<Option<(u64, Instant)>>,
    /// Leadership is being transferred to another member. Nothing is proposed here meanwhile.
    is_transferring: AtomicBool,
    /// The number of [`ProposalHold`]s.
    holds: AtomicUsize,
    /// The last blank entry that was committed and queued for the apply thread.
    blank: Mutex<Option<LogId>>,
    /// On a leader: for each other member, the term and the sending time of the last heartbeat that it has accepted.
    confirmed: Mutex<BTreeMap<u64, (u64, Instant)>>,
    /// Notified when the view may have changed although openraft's metrics have not.
    pub(crate) may_have_changed: Notify,
    /// On a leader: for each other member that answers heartbeats, since when it has done so without interruption.
    pub(crate) answering: ArcSwap<BTreeMap<u64, Instant>>,
}

/// While this guard exists, a leader appends no proposals, so that the target of a transfer can catch up.
pub(crate) struct ProposalHold<'a>(&'a Leadership);

impl Drop for ProposalHold<'_> {
    fn drop(&mut self) {
        self.0.holds.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Leadership {
    /// Starts with an empty view. `election` is the election timeout.
    pub(crate) fn new(election: Duration) -> Self {
        Self {
            election,
            view: ArcSwap::default(),
            version: watch::Sender::new(0),
            contact: Mutex::new(None),
            is_transferring: AtomicBool::new(false),
            holds: AtomicUsize::new(0),
            blank: Mutex::new(None),
            confirmed: Mutex::default(),
            may_have_changed: Notify::new(),
            answering: ArcSwap::default(),
        }
    }

    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.view.load_full()
    }

    /// The current term. Every request needs the term, so this method takes no lock and does not allocate.
    pub(crate) fn term(&self) -> u64 {
        self.view.load().term
    }

    /// The term and [`ClusterView::leader`] of one view. As cheap as [`Self::term`].
    pub(crate) fn term_and_leader(&self) -> (u64, Option<u64>) {
        let view = self.view.load();
        (view.term, view.leader)
    }

    /// See [`ClusterView::is_blocked_by_disk`]. As cheap as [`Self::term`].
    pub(crate) fn is_blocked_by_disk(&self) -> bool {
        self.view.load().is_blocked_by_disk
    }

    /// See [`Handle::is_cut_off`](crate::Handle::is_cut_off). As cheap as [`Self::term`] while there is a leader.
    pub(crate) fn is_cut_off(&self) -> bool {
        let view = self.view.load();
        // A new term shows that a quorum is electing.
        view.leaderless_since
            .is_some_and(|since| since.max(view.term_since.unwrap_or(since)).elapsed() >= self.election)
    }

    /// Returns a receiver that is notified of each new view. The receiver's value counts the views.
    pub(crate) fn version(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Replaces the view and wakes all tasks that wait for a change.
    pub(crate) fn publish(&self, view: ClusterView) {
        self.view.store(Arc::new(view));
        self.version.send_modify(|version| *version += 1);
    }

    /// Stores a view without a leader. Called when this member's Raft node has stopped.
    pub(crate) fn close(&self) {
        let before = self.view();
        self.publish(ClusterView { leader: None, is_leader: false, is_elected: false, ..(*before).clone() });
    }

    /// Records that a blank entry, the first entry of a leader's term, was committed and queued for the apply thread.
    pub(crate) fn note_blank(&self, entry: LogId) {
        *self.blank.lock() = Some(entry);
        self.may_have_changed.notify_one();
    }

    /// The entry that was last passed to [`note_blank`](Self::note_blank).
    pub(crate) fn last_blank(&self) -> Option<LogId> {
        *self.blank.lock()
    }

    /// Records that `leader` has sent an append or a heartbeat. openraft must already have accepted that member as
    /// leader.
    pub(crate) fn note_contact(&self, leader: u64) {
        let now = runtime::now();
        let before = self.contact.lock().replace((leader, now));
        if before.is_none_or(|(of, at)| of != leader || now.duration_since(at) > self.contact_timeout()) {
            self.may_have_changed.notify_one();
        }
    }

    /// When the last append or heartbeat of `leader` arrived; `None` if another leader has sent one since.
    pub(crate) fn last_contact(&self, leader: u64) -> Option<Instant> {
        self.contact.lock().filter(|(of, _)| *of == leader).map(|(_, at)| at)
    }

    /// Whether an append or a heartbeat of `leader` has arrived within the last one and a half election timeouts. That
    /// period is longer than a follower waits before it starts an election.
    pub(crate) fn has_contact(&self, leader: u64) -> bool {
        self.last_contact(leader).is_some_and(|at| runtime::now().duration_since(at) <= self.contact_timeout())
    }

    /// Longer than a follower waits for a heartbeat before it starts an election.
    fn contact_timeout(&self) -> Duration {
        self.election * 3 / 2
    }

    /// Records that `member` has accepted a heartbeat that this member has sent at `sent_at` as the leader of `term`.
    pub(crate) fn note_confirmed(&self, term: u64, member: u64, sent_at: Instant) {
        let mut confirmed = self.confirmed.lock();
        let known = confirmed.entry(member).or_insert((term, sent_at));
        *known = (term, sent_at).max(*known);
    }

    /// Whether a quorum has accepted heartbeats that the member `own_id` has sent within the leader lease, as the leader
    /// of `view`.
    pub(crate) fn is_confirmed(&self, own_id: u64, view: &ClusterView) -> bool {
        let confirmed = self.confirmed.lock();
        let is_recent = |(term, at): &(u64, Instant)| *term == view.term && at.elapsed() < leader_lease(self.election);
        let confirms = |id: &&u64| **id == own_id || confirmed.get(id).is_some_and(is_recent);
        view.voters.iter().filter(confirms).count() > view.voters.len() / 2
    }

    /// Whether this member is transferring its leadership. It proposes nothing meanwhile.
    pub(crate) fn is_transferring(&self) -> bool {
        self.is_transferring.load(Ordering::Relaxed)
    }

    pub(crate) fn set_transferring(&self, is_transferring: bool) {
        if self.is_transferring.swap(is_transferring, Ordering::Relaxed) != is_transferring {
            self.may_have_changed.notify_one();
        }
    }

    pub(crate) fn hold_proposals(&self) -> ProposalHold<'_> {
        self.holds.fetch_add(1, Ordering::Relaxed);
        ProposalHold(self)
    }

    pub(crate) fn holds_proposals(&self) -> bool {
        self.holds.load(Ordering::Relaxed) > 0
    }

    /// Waits until `check` returns a value for the view, and returns that value.
    pub(crate) async fn wait_until<T>(&self, check: impl Fn(&ClusterView) -> Option<T>) -> T {
        let mut version = self.version();
        loop {
            version.borrow_and_update();
            if let Some(found) = check(&self.view()) {
                return found;
            }
            // Cannot fail, because the sender is in `self`.
            let _ = version.changed().await;
        }
    }

    /// Waits while this member is the leader of a one-member cluster. Tasks that deal with other members wait here, so
    /// that they cost a lone member nothing.
    pub(crate) async fn wait_for_others(&self) {
        self.wait_until(|view| (!view.leads_alone()).then_some(())).await;
    }

    /// Waits until a leader is known. Returns its id and its term.
    pub(crate) async fn wait_for_leader(&self) -> (u64, u64) {
        self.wait_until(|view| view.leader.map(|leader| (leader, view.term))).await
    }

    /// Runs `work`, which depends on `leader`. Returns `None` as soon as the known leader or the term differs from
    /// `leader` and `term`. A frozen leader answers nothing, and no caller may wait for it longer than the election does.
    pub(crate) async fn while_leading<T>(&self, leader: u64, term: u64, work: impl Future<Output = T>) -> Option<T> {
        let deposed = self.wait_until(|view| ((view.leader, view.term) != (Some(leader), term)).then_some(()));
        tokio::select! {
            biased;
            () = deposed => None,
            output = work => Some(output),
        }
    }

    /// Waits until the view changes, but not longer than `pause`.
    pub(crate) async fn wait_for_change(&self, pause: Duration) {
        let mut version = self.version();
        runtime::timeout(pause, version.changed()).await;
    }
}
