//! Keeps a connection from this member to every other member. The task [`watch_peers`] uses these connections to detect
//! three situations that Raft's own messages do not reveal:
//!
//! - This member gets no connection to the leader, not even a reverse one, but heartbeats still arrive on an older
//!   connection. Its next request would be late, so it complains now (see `service`).
//! - Another follower has failed. Followers send no Raft messages to each other, so only their idle connections
//!   show such a failure in logs and metrics.
//! - This member was removed from the cluster. The leader stops sending to a removed member at once, so this member may
//!   never receive the entry with its removal. A member without a leader therefore connects to the others. Any member
//!   that knows of the removal refuses the connection's handshake, and gives the removal as the reason.
//!
//! Upstream: openraft only knows whether its own messages arrive, so this file is permanent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;

use super::service;
use crate::leadership::ClusterView;
use crate::runtime;
use crate::shared::Shared;
use crate::transport::hello::Kind;
use crate::transport::peers::Peers;

/// Every so many election timeouts, a member tries the direct way to those whose reverse connections it uses. As often,
/// a member without a leader asks the replicas whether it was removed.
const PROBE_ELECTIONS: u32 = 5;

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
    /// Set if a quorum is too far away for the election timeout.
    pub too_far: Option<TooFar>,
}

/// A round trip to a quorum that is too long for the election timeout. Displayed with the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooFar {
    pub round_trip: Duration,
    pub election: Duration,
}

impl TooFar {
    /// Votes and heartbeats have to be answered within an election timeout, with a margin for the members' own work.
    fn of(round_trip: Duration, election: Duration) -> Option<Self> {
        (round_trip > election * 9 / 10).then_some(Self { round_trip, election })
    }

    /// The election timeout that etcd advises for this distance: ten round trips.
    fn advised_election(&self) -> Duration {
        Duration::from_secs(((10 * self.round_trip).as_secs_f64().ceil() as u64).min(50))
    }
}

impl fmt::Display for TooFar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (round_trip, election) = (self.round_trip.as_millis(), self.election.as_millis());
        let advised = self.advised_election().as_millis();
        write!(
            f,
            "a round trip to the other members takes {round_trip} ms, too long for an election timeout of {election} ms: \
             give all members --election-timeout={advised} --heartbeat-interval={}",
            advised / 10
        )
    }
}

impl fmt::Display for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { voters, missing, too_far } = self;
        write!(f, "{} of {voters} members reachable", voters - missing.len())?;
        if !missing.is_empty() {
            write!(f, " ({} missing)", missing.join(", "))?;
        }
        write!(f, "; {} are needed", voters / 2 + 1)?;
        too_far.map_or(Ok(()), |too_far| write!(f, "; {too_far}"))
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
    Reachability { voters: view.voters.len(), missing, too_far: too_far(peers) }
}

/// Whether this member is too far from a quorum to lead it. That does no harm while another member leads steadily.
pub(crate) fn too_far(peers: &Peers) -> Option<TooFar> {
    let shared = &peers.context.shared;
    let view = shared.leadership.view();
    let is_led = !view.is_elected && view.leader.is_some();
    TooFar::of(peers.quorum_round_trip().filter(|_| !is_led)?, shared.election)
}

/// Connects to the other members twice per election timeout, and handles the three situations in the file header. Never
/// returns: `driver` cancels the task when raft stops.
pub(crate) async fn watch_peers(shared: Arc<Shared>, peers: Arc<Peers>) -> String {
    let now = runtime::now();
    // When there was last a leader.
    let mut led_at = now;
    let (mut lost_at, mut logged_at) = (now, now);
    let (mut of_voters, mut of_replicas) = (Questions::new(1), Questions::new(PROBE_ELECTIONS));
    let mut connecting = JoinSet::new();
    loop {
        if shared.leadership.view().leads_alone() {
            shared.leadership.wait_for_others().await;
            [led_at, lost_at, logged_at] = [runtime::now(); 3];
        }
        shared.ticks.next(shared.election / 2).await;
        let view = shared.leadership.view();
        connect_to_all(&peers, &view, &mut connecting);
        probe_direct_ways(&peers);
        let Some(leader) = view.leader else {
            // After a start the server logs whom it waits for.
            if view.leader_changes_seen > 0 && logged_at.elapsed() >= LEADERLESS_LOG_INTERVAL {
                logged_at = runtime::now();
                let lost_secs = lost_at.elapsed().as_secs();
                tracing::warn!(lost_secs, "still waiting for a leader: {}", reachability(&peers));
            }
            if led_at.elapsed() >= shared.election {
                // The log of a member that joins may not have a membership yet.
                let others = peers.context.options.dialer.members().into_iter().filter(|id| *id != shared.member_id);
                let (replicas, voters) = others.partition(|id| view.replicas.contains(id));
                of_voters.ask(&peers, voters, true);
                // One of them may have founded a new cluster. They need not be reachable from here.
                of_replicas.ask(&peers, replicas, false);
            }
            continue;
        };
        (lost_at, logged_at) = (runtime::now(), runtime::now());
        // The connection for forwarded batches, which stays open.
        if leader != shared.member_id && peers.peer(leader).forward.connection().await.is_err() {
            service::complain(&peers);
        }
        led_at = runtime::now();
    }
}

/// Opens missing connections without waiting for them, unless the last attempt has just failed. As in etcd every member
/// has a connection to every other one, which `etcd_network_active_peers` counts. Replicas have none to each other,
/// because they may be in networks that reach only the voters.
///
/// Voters also keep the connections that they need only after an election. By then it may be impossible to open new
/// ones, for example because the certificates have expired or were renewed with a mistake.
fn connect_to_all(peers: &Peers, view: &ClusterView, connecting: &mut JoinSet<()>) {
    while connecting.try_join_next().is_some() {}
    let own = peers.context.identity.member_id;
    let mut members = [&view.voters[..], &view.learners[..]].concat();
    if !members.contains(&own) {
        // This member joins. If the leader cannot connect to it, only these connections bring it the log.
        members = peers.context.options.dialer.members();
    }
    for member in members.into_iter().filter(|id| is_connected(view, own, *id)) {
        let peer = peers.peer(member);
        let are_voters = view.voters.contains(&own) && view.voters.contains(&member);
        runtime::spawn_in(connecting, async move {
            if peer.control.connection().await.is_ok() && are_voters {
                join_all([&peer.append, &peer.forward, &peer.call].map(|link| link.connection())).await;
            }
        });
    }
}

/// Tries to connect to the members whose reverse connections this one uses. The context records the outcome.
fn probe_direct_ways(peers: &Peers) {
    for member in peers.context.reverse.due_for_probe(PROBE_ELECTIONS * peers.context.shared.election) {
        let context = peers.context.clone();
        runtime::spawn(async move { drop(context.open_directly(member, Kind::Control).await) });
    }
}

/// Whether the member `own` keeps a connection to `other`.
fn is_connected(view: &ClusterView, own: u64, other: u64) -> bool {
    own != other && !(view.replicas.contains(&own) && view.replicas.contains(&other))
}

/// Handshakes with other members, whose only purpose is the refusal that reports that this member was removed.
struct Questions {
    /// The pause between two rounds, in election timeouts.
    elections: u32,
    asked: Option<runtime::Instant>,
    /// The round that is under way. A slow lookup must neither hold up the caller nor pile up rounds.
    round: JoinSet<()>,
}

impl Questions {
    fn new(elections: u32) -> Self {
        Self { elections, asked: None, round: JoinSet::new() }
    }

    /// Asks `members` side by side, if a round is due. Failures are recorded only if they `must_be_reachable`.
    fn ask(&mut self, peers: &Peers, members: Vec<u64>, must_be_reachable: bool) {
        let context = peers.context.clone();
        self.round.try_join_next();
        if !self.round.is_empty()
            || self.asked.is_some_and(|at| at.elapsed() < self.elections * context.shared.election)
        {
            return;
        }
        self.asked = Some(runtime::now());
        runtime::spawn_in(&mut self.round, async move {
            let ask = async |member| match must_be_reachable {
                true => drop(context.open_directly(member, Kind::Control).await),
                false => drop(context.try_open(member, Kind::Control).await),
            };
            join_all(members.into_iter().map(ask)).await;
        });
    }
}
