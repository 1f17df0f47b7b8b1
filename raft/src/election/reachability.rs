//! Keeps a connection from this member to every other member. The task [`watch_peers`] uses these connections to detect
//! three situations that Raft's own messages do not reveal:
//!
//! - This member cannot connect to the leader, but heartbeats still arrive on a connection that the leader has opened.
//!   The leader would stay in office although its followers cannot forward requests to it. So this member tries to
//!   replace the leader (see `failover`). The attempt succeeds only if a quorum has the same problem.
//! - Another follower has failed. Followers send no Raft messages to each other, so their connections exist only to
//!   show such a failure in logs and metrics.
//! - This member was removed from the cluster. The leader stops sending to a removed member at once, so this member may
//!   never receive the entry with its removal. A member without a leader therefore connects to the others. Any member
//!   that knows of the removal refuses the connection's handshake, and gives the removal as the reason.
//!
//! Upstream: openraft only knows whether its own messages arrive, so this file is permanent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::failover;
use crate::leadership::ClusterView;
use crate::runtime;
use crate::shared::Shared;
use crate::transport::hello::Kind;
use crate::transport::peers::Peers;

/// Maximum pause between two attempts to replace an unreachable leader, in election timeouts. The pause doubles each
/// time, because the others refuse if only one member cannot reach the leader.
const REPLACE_PAUSE_MAX: u32 = 64;

/// How often a member without a leader logs which members are missing.
const LEADERLESS_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Which voters this member can connect to. Displayed as `1 of 3 members reachable (b, c missing); 2 are needed`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reachability {
    /// Number of voters in the cluster.
    pub voters: usize,
    /// Sorted names of the voters that this member has no connection to. If a voter's name is unknown, its id is
    /// listed.
    pub missing: Vec<String>,
}

impl fmt::Display for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { voters, missing } = self;
        write!(f, "{} of {voters} members reachable", voters - missing.len())?;
        if !missing.is_empty() {
            write!(f, " ({} missing)", missing.join(", "))?;
        }
        write!(f, "; {} are needed", voters / 2 + 1)
    }
}

/// Reports which voters are reachable now, that is, have an open connection from this member.
pub(crate) fn reachability(peers: &Peers) -> Reachability {
    let shared = &peers.context.shared;
    let view = shared.leadership.view();
    let is_missing = |id: &&u64| **id != shared.member_id && peers.peer(**id).stats.lock().open == 0;
    let name = |id: &u64| shared.name_of(*id).unwrap_or_else(|| format!("{id:x}"));
    let mut missing: Vec<_> = view.voters.iter().filter(is_missing).map(name).collect();
    // The list was in the order of ids.
    missing.sort_unstable();
    Reachability { voters: view.voters.len(), missing }
}

/// Connects to the other members twice per election timeout, and handles the three situations in the file header. Never
/// returns: `driver` cancels the task when raft stops.
pub(crate) async fn watch_peers(shared: Arc<Shared>, peers: Arc<Peers>) -> String {
    let now = runtime::now();
    // When there was last a leader, and when this member could last connect to it.
    let (mut led_at, mut reached_at) = (now, now);
    let (mut lost_at, mut logged_at) = (now, now);
    let mut pause = shared.election;
    loop {
        if shared.leadership.view().leads_alone() {
            shared.leadership.wait_for_others().await;
            [led_at, reached_at, lost_at, logged_at] = [runtime::now(); 4];
        }
        runtime::sleep(shared.election / 2).await;
        let view = shared.leadership.view();
        connect_to_all(&peers, &view);
        let Some(leader) = view.leader else {
            reached_at = runtime::now();
            // After a start the server logs whom it waits for.
            if view.leader_changes_seen > 0 && logged_at.elapsed() >= LEADERLESS_LOG_INTERVAL {
                logged_at = reached_at;
                let lost_secs = lost_at.elapsed().as_secs();
                tracing::warn!(lost_secs, "still waiting for a leader: {}", reachability(&peers));
            }
            if reached_at.saturating_duration_since(led_at) >= shared.election {
                check_removal(&peers).await;
                led_at = runtime::now();
            }
            continue;
        };
        (lost_at, logged_at) = (runtime::now(), runtime::now());
        // The connection for forwarded batches, which stays open.
        let is_reached = leader == shared.member_id
            || peers.peer(leader).forward.connection().await.is_ok()
            || shared.leadership.view().leader != Some(leader);
        led_at = runtime::now();
        if is_reached {
            (reached_at, pause) = (led_at, shared.election);
            shared.doubt.note_reached();
        } else if led_at.saturating_duration_since(reached_at) >= pause {
            (reached_at, pause) = (led_at, (2 * pause).min(REPLACE_PAUSE_MAX * shared.election));
            failover::replace_unreachable(&peers, leader);
        }
    }
}

/// Opens missing connections without waiting for them, unless the last attempt has just failed. As in etcd every member
/// has a connection to every other one, which `etcd_network_active_peers` counts. Replicas have none to each other,
/// because they may be in networks that reach only the voters.
fn connect_to_all(peers: &Peers, view: &ClusterView) {
    let own = peers.context.identity.member_id;
    for member in view.voters.iter().chain(view.learners.iter()).filter(|id| is_connected(view, own, **id)) {
        // The first poll starts a task that connects.
        let _ = peers.peer(*member).control.connection().now_or_never();
    }
}

/// Whether the member `own` keeps a connection to `other`.
fn is_connected(view: &ClusterView, own: u64, other: u64) -> bool {
    own != other && !(view.replicas.contains(&own) && view.replicas.contains(&other))
}

/// Does a handshake with every member that has a known URL, because the log of a member that joins may not have a
/// membership yet. A refusal reports that this member was removed.
async fn check_removal(peers: &Peers) {
    let context = &peers.context;
    let (view, own) = (context.shared.leadership.view(), context.identity.member_id);
    // Each replica that is down would delay the question to the next voter.
    let is_asked = |id: &u64| *id != own && !view.replicas.contains(id);
    for member in context.options.dialer.members().into_iter().filter(is_asked) {
        match context.open(member, Kind::Control).await {
            Ok(_) => context.note_reached(member),
            Err(error) => context.note_failure(member, &error),
        }
    }
}
