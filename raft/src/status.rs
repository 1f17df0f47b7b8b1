//! Tracks the leader, the term and the membership. [`follow`] runs as a task on the thread "raft", which also runs
//! openraft. The task turns openraft's metrics into a [`ClusterView`], which other threads can read. The task also
//! enables the fast path for linearizable reads while this member is alone in its cluster.
//!
//! The module also defines [`RaftStatus`], which the server gets from `Handle::status`. Log indexes change too often to
//! be part of the view, so the handle reads them separately.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::{RaftMetrics, RaftServerMetrics};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, ServerState};

use daymark_storage::LogId;

use crate::config;
use crate::disk_block::DiskBlock;
use crate::election::disk_watch::DiskWatch;
use crate::election::service;
use crate::lateness::MARGIN_SHARE;
use crate::leader_transfer;
use crate::leadership::{CHECKS_PER_ELECTION, ClusterView};
use crate::membership::{is_alone, is_sole_voter, replica_ids, stored_id};
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;
use crate::transport::peers::Peers;
use crate::types::TypeConfig;

/// The state of a member's Raft node at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The id of this member.
    pub member_id: u64,
    /// The id of the leader. `None` if there is no leader, or if this member has lost contact with it.
    pub leader: Option<u64>,
    /// Whether this member is the leader. False while no quorum confirms its leadership, and during a leader transfer.
    pub is_leader: bool,
    /// The current term.
    pub term: u64,
    /// The index of the newest entry in the log, which may not be durable yet. `None` if the log is empty.
    pub last_index: Option<u64>,
    /// The index of the newest committed entry that was passed to the state machine, if there is one.
    pub committed_index: Option<u64>,
    /// The ids of the voters, sorted.
    pub voters: Arc<[u64]>,
    /// The ids of the members without a vote, sorted: learners, replicas, and new voters that have not caught up yet.
    pub learners: Arc<[u64]>,
    /// How long `leader` has had its current value; `None` without a leader.
    pub leader_for: Option<Duration>,
    /// Whether this member lost contact with its leader and then found the same leader again.
    pub leader_came_back: bool,
    /// How often this member has found a leader since it started. Finding the same leader again after a loss of contact
    /// counts, too.
    pub leader_changes_seen: u64,
}

/// Stores a new [`ClusterView`] in `shared.leadership` whenever the term, the leader or the membership changes. Runs
/// until openraft ends.
pub(crate) async fn follow(raft: &DaymarkRaft, shared: &Arc<Shared>, peers: &Arc<Peers>) {
    let leadership = &shared.leadership;
    let mut server = raft.server_metrics();
    let mut disk = DiskWatch::default();
    let mut block = DiskBlock::default();
    loop {
        let before = leadership.view();
        let seen = server.borrow_and_update().clone();
        let mut view = view(&raft.metrics().borrow_watched(), &before, shared);
        view.is_blocked_by_disk = block.check(shared, view.is_elected);
        view.is_uncounted = block.is_uncounted(shared) && view.voters.contains(&shared.member_id);
        update_readiness(shared, &view, leadership.last_blank());
        if before.is_leader {
            shared.lag.note_leading();
        }
        if !view.is_elected {
            leadership.set_transferring(false);
        }
        if view != *before {
            if (&view.voters, &view.learners, &view.replicas) != (&before.voters, &before.learners, &before.replicas) {
                peers.keep_only(&[&view.voters[..], &view.learners[..]].concat());
                peers.set_replicas(&view.replicas);
            }
            log_leader(shared, &before, &view);
            // openraft's ticks time elections and heartbeats. A lone leader needs neither.
            raft.runtime_config().tick(!view.leads_alone());
            leadership.publish(view.clone());
            if (view.leader, view.term) != (before.leader, before.term) {
                shared.pending.leader_changed.notify_waiters();
            }
        }
        service::check(peers);
        if view.is_leader && !view.is_sole_voter {
            disk.check(raft, shared);
            if block.take_hand_over(shared) {
                tracing::warn!("no entry is applied; the disk of the data may hang: handing leadership over");
                let transfer = leader_transfer::transfer(raft.clone(), shared.clone(), None);
                runtime::spawn(async move { _ = transfer.await });
            }
        }
        // Poll as well, because openraft sends no notification when a quorum stops answering or heartbeats stop
        // arriving.
        let interval = shared.election / CHECKS_PER_ELECTION;
        let (due, _) = shared.ticks.upcoming(interval);
        tokio::select! {
            is_running = role_changed(&mut server, &seen) => if !is_running { return },
            () = leadership.may_have_changed.notified() => {}
            _ = shared.ticks.next(interval), if !view.is_sole_voter => {}
        }
        // The same margin as for answers, so that a pause which makes those late is not blamed on the network.
        let pause = due.elapsed();
        if pause > shared.election / MARGIN_SHARE && !view.is_sole_voter {
            shared.pauses.lock().note(pause);
        }
    }
}

/// Waits until vote, leader or membership differ from `seen`. Returns false if openraft has ended. On a follower, these
/// metrics also change with each append, because they have the time of the last one.
async fn role_changed(
    server: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    seen: &RaftServerMetrics<TypeConfig>,
) -> bool {
    while server.changed().await.is_ok() {
        let now = server.borrow_watched();
        if (now.vote, now.state, now.current_leader) != (seen.vote, seen.state, seen.current_leader)
            || !Arc::ptr_eq(&now.membership_config, &seen.membership_config)
            || !Arc::ptr_eq(&now.committed_membership_config, &seen.committed_membership_config)
        {
            return true;
        }
    }
    false
}

fn log_leader(shared: &Shared, before: &ClusterView, view: &ClusterView) {
    if view.leader == before.leader && view.term == before.term {
        return;
    }
    // The messages are those of etcd, which runbooks search for.
    let (id, term, leader) = (shared.member_id, view.term, view.leader.map(|leader| shared.label(leader)));
    if view.leader == Some(id) {
        tracing::info!("{id:x} became leader at term {term}");
    } else if before.leader == Some(id) {
        tracing::info!("{id:x} became follower at term {term}");
    }
    match (before.leader, view.leader) {
        (Some(old), Some(new)) if old != new => {
            tracing::info!(leader, term, "raft.node: {id:x} changed leader from {old:x} to {new:x} at term {term}");
        }
        (_, Some(new)) => tracing::info!(leader, term, "raft.node: {id:x} elected leader {new:x} at term {term}"),
        (Some(old), None) => tracing::warn!(term, "raft.node: {id:x} lost leader {old:x} at term {term}"),
        (None, None) => {}
    }
}

/// Opens the read gate, the fast path for linearizable reads, if this member leads alone. Also marks a leader as ready
/// for clients once `blank`, the first entry of its term, is committed, because all earlier entries are then committed,
/// too.
fn update_readiness(shared: &Shared, view: &ClusterView, blank: Option<LogId>) {
    let blank = blank.filter(|blank| view.is_leader && blank.term == view.term);
    let is_committed = |membership: &LogId| shared.committed_index() >= Some(membership.index);
    let alone_since = view.membership_id.filter(|membership| view.is_alone && is_committed(membership));
    match (blank, alone_since) {
        (Some(blank), Some(since)) => shared.read_gate.open(blank.index, since.index),
        _ => shared.read_gate.close(),
    }
    if let Some(blank) = blank {
        shared.ready.send_if_modified(|ready| ready.replace(blank.index) != Some(blank.index));
    }
}

/// Computes the view from openraft's full metrics. Their term is the one in memory. The server metrics have the term of
/// the durable vote, which is late during an election. But the server metrics change less often, so [`follow`] waits
/// for those.
fn view(metrics: &RaftMetrics<TypeConfig>, before: &ClusterView, shared: &Shared) -> ClusterView {
    let membership = metrics.membership_config.membership();
    let is_sole_voter = is_sole_voter(membership, metrics.id);
    let is_elected = metrics.state == ServerState::Leader;
    // openraft accepts proposals for the same time after the last answer of a quorum.
    let lease = config::leader_lease(shared.election);
    let has_quorum = || metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < lease);
    let is_leader = is_elected && !shared.leadership.is_transferring() && (is_sole_voter || has_quorum());
    let leader = match metrics.current_leader {
        Some(leader) if leader == metrics.id => is_leader.then_some(leader),
        other => other.filter(|leader| shared.leadership.has_contact(*leader)),
    };
    // As in etcd, the same leader counts again after a time without one.
    let is_found = leader.is_some() && leader != before.leader;
    let (leader_since, leader_came_back) = match leader == before.leader {
        true => (before.leader_since, before.leader_came_back),
        false => (leader.map(|_| runtime::now()), is_found && leader == before.last_leader),
    };
    ClusterView {
        leader,
        leader_since,
        leaderless_since: match (leader, before.leader) {
            (Some(_), _) => None,
            (None, Some(_)) => Some(runtime::now()),
            (None, None) => before.leaderless_since,
        },
        leader_came_back,
        last_leader: leader.or(before.last_leader),
        is_leader,
        is_elected,
        term: metrics.current_term,
        term_since: if metrics.current_term == before.term { before.term_since } else { Some(runtime::now()) },
        is_blocked_by_disk: before.is_blocked_by_disk,
        is_uncounted: before.is_uncounted,
        is_sole_voter,
        is_alone: is_alone(membership, metrics.id),
        membership_id: stored_id(&metrics.membership_config),
        voters: membership.voter_ids().collect(),
        learners: membership.non_write_voter_ids().collect(),
        replicas: replica_ids(membership).collect(),
        leader_changes_seen: before.leader_changes_seen + u64::from(is_found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::AppliedProgress;

    fn leading(term: u64) -> ClusterView {
        let membership_id = Some(LogId { term: 0, index: 0 });
        let view = ClusterView { leader: Some(1), is_leader: true, is_elected: true, term, ..ClusterView::default() };
        ClusterView { is_sole_voter: true, is_alone: true, membership_id, ..view }
    }

    #[test]
    fn the_read_gate_opens_only_for_a_leader_that_is_alone() {
        let blank = Some(LogId { term: 3, index: 8 });
        let with_peer = ClusterView { is_sole_voter: false, is_alone: false, ..leading(3) };
        let with_learner = ClusterView { is_alone: false, ..leading(3) };
        let deposed = ClusterView { is_leader: false, ..leading(3) };
        let alone_since = |index| ClusterView { membership_id: Some(LogId { term: 3, index }), ..leading(3) };
        for (view, blank, open) in [
            (leading(3), blank, Some(8)),
            (leading(3), None, None),
            (leading(4), blank, None),
            (with_peer, blank, None),
            (with_learner, blank, None),
            (deposed, blank, None),
            (alone_since(9), blank, Some(9)),
            (alone_since(10), blank, None),
        ] {
            let shared = Shared::new(1, Duration::from_secs(1), AppliedProgress::default());
            shared.note_committed(LogId { term: 3, index: 9 });
            shared.read_gate.open(1, 0);
            update_readiness(&shared, &view, blank);
            assert_eq!(shared.read_gate.index(), open, "{view:?} {blank:?}");
        }
    }
}
