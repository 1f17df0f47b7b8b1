//! [`Peers`], the table of the other members. A [`Peer`] holds this member's outgoing connections to one other member,
//! and the statistics of the traffic with that member. Code that sends a message looks up the receiver here by member
//! id.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use daymark_storage::wal::Identity;

use super::appends::{RpcError, lost, unreachable};
use super::context::Context;
use super::fences::Fences;
use super::frame::FrameError;
use super::hello::Kind;
use super::interface::PeerOptions;
use super::link::Link;
use super::pacing::Pacing;
use super::snapshot_turns::SnapshotTurns;
use super::stats::{PeerStats, PeerTraffic};
use super::window::Window;
use crate::runtime;
use crate::shared::Shared;
use crate::state_machine::DaymarkRaft;

/// How many connections other members may have open to this one. Each member needs up to five, one for each kind of
/// traffic, and may have older ones that are about to end.
const INCOMING_MAX: usize = 256;

/// The most replicas of one cluster. Each has up to three connections to the leader, and all together must leave the
/// voters their share of the leader's 256.
pub const REPLICAS_MAX: usize = 32;

/// The table of the other members by id, and the state that all connections share. Each member has one `Peers`.
pub(crate) struct Peers {
    /// Opens connections, and gives access to the state of this member's Raft node.
    pub(crate) context: Arc<Context>,
    peers: Mutex<HashMap<u64, Arc<Peer>>>,
    /// Limits incoming connections. Each such connection holds a permit.
    pub(crate) incoming: Semaphore,
    /// The incoming connections on which other members forward batches.
    pub(crate) fences: Fences,
    /// Lets the snapshots for replicas take turns.
    pub(crate) snapshot_turns: SnapshotTurns,
    /// None before raft is open and after it was closed. Closing has to clear it, because openraft and the connections
    /// refer to each other.
    raft: Mutex<Option<DaymarkRaft>>,
}

/// One other member. Each [`Link`] field maintains one connection to that member, and opens that connection on demand.
/// Between voters, `reachability` keeps all of them open.
pub(crate) struct Peer {
    context: Arc<Context>,
    pub(crate) id: u64,
    pub(crate) stats: Arc<PeerStats>,
    /// For log entries, while this member leads.
    pub(crate) append: Arc<Link>,
    /// For votes, heartbeats and leader transfers.
    pub(crate) control: Arc<Link>,
    /// For the writes and read index requests that this member forwards while the peer leads.
    pub(crate) forward: Arc<Link>,
    /// For requests that the server (the layer above Raft) sends to the peer's server, such as lease renewals.
    pub(crate) call: Arc<Link>,
    /// Whether the peer is a replica, and when it gets its next append if so.
    pub(crate) pacing: Pacing,
    /// How many bytes of appends may be on their way to the peer.
    pub(crate) window: Mutex<Window>,
    /// The term of a leader, and one past the last of its entries that this peer has acknowledged.
    acknowledged: Mutex<(u64, u64)>,
}

impl Peer {
    fn new(context: &Arc<Context>, id: u64) -> Arc<Self> {
        let stats = Arc::new(PeerStats::default());
        stats.lock().member_id = id;
        let link = |kind| Link::new(context.clone(), stats.clone(), id, kind);
        let (append, control) = (link(Kind::Append), link(Kind::Control));
        let (forward, call) = (link(Kind::Forward), link(Kind::Call));
        let (context, acknowledged) = (context.clone(), Mutex::default());
        let (pacing, window) =
            (Pacing::default(), Mutex::new(Window::new(context.shared.election, context.shared.queue_bytes)));
        Arc::new(Self { context, id, stats, append, control, forward, call, pacing, window, acknowledged })
    }

    /// Records that the peer has acknowledged all entries before `next_index` to this member, the leader of `term`.
    pub(crate) fn note_acknowledged(&self, term: u64, next_index: u64) {
        let mut known = self.acknowledged.lock();
        let before = if known.0 == term { known.1 } else { 0 };
        *known = (term, before.max(next_index));
    }

    /// Called when the peer tells this member, the leader of `term`, that it lacks the entry at `index`. Logs an error
    /// if the peer had acknowledged that entry, because the peer has then lost a part of its log. Raft sends the
    /// entries again, but cannot restore a vote that the peer may have lost with them.
    pub(crate) fn note_missing(&self, term: u64, index: u64) {
        let mut known = self.acknowledged.lock();
        if known.0 != term || index >= known.1 {
            return;
        }
        let acknowledged = std::mem::replace(&mut *known, (term, 0)).1 - 1;
        tracing::error!(
            peer = self.context.shared.label(self.id),
            acknowledged,
            lacking = index,
            remedy = "it gets them again; if an older copy of its data directory was put back, or its disk forgets what was \
                      synced, its votes are lost as well: remove it from the cluster and add it with an empty data directory",
            "a member has lost log entries that it had acknowledged"
        );
    }

    /// Sends a request on the control connection, and waits for at most `timeout`.
    pub(super) async fn request(self: Arc<Self>, timeout: Duration, tag: u8, body: Bytes) -> Result<Bytes, RpcError> {
        let mut was_sent = false;
        let asking = async {
            let connection = self.control.connection().await.map_err(unreachable)?;
            was_sent = true;
            connection.request(tag, body).await.map_err(lost)
        };
        let answer = runtime::timeout(timeout, asking).await;
        let is_late = answer.is_none() && was_sent;
        let answer = answer.unwrap_or_else(|| Err(unreachable("no answer in time".into())));
        if answer.is_err() && !is_late {
            self.stats.lock().sent_failures += 1;
        }
        answer
    }

    /// Closes the control connection if an answer cannot be decoded, because later ones cannot be trusted either.
    pub(super) fn decoded<T>(&self, answer: Result<T, FrameError>) -> Result<T, RpcError> {
        answer.map_err(|error| {
            self.control.close(&error.to_string());
            lost(error)
        })
    }

    fn links(&self) -> [&Arc<Link>; 4] {
        [&self.append, &self.control, &self.forward, &self.call]
    }
}

impl Peers {
    pub(crate) fn new(identity: Identity, options: PeerOptions, shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::new(Context::new(identity, options, shared)),
            peers: Mutex::default(),
            incoming: Semaphore::new(INCOMING_MAX),
            fences: Fences::default(),
            snapshot_turns: SnapshotTurns::new(),
            raft: Mutex::default(),
        })
    }

    /// Returns the peer with this id, and creates it if it is unknown. Does not connect.
    pub(crate) fn peer(&self, id: u64) -> Arc<Peer> {
        self.peers.lock().entry(id).or_insert_with(|| Peer::new(&self.context, id)).clone()
    }

    /// Forgets all peers whose ids are not in `members`, and closes the connections to them.
    pub(crate) fn keep_only(&self, members: &[u64]) {
        let removed: Vec<_> = self.peers.lock().extract_if(|id, _| !members.contains(id)).collect();
        for (id, peer) in removed {
            self.context.reverse.forget(id);
            peer.links().iter().for_each(|link| link.close("it is no member any more"));
        }
    }

    /// Marks the peers with these ids as replicas, and all others as not. A replica forgets the other replicas, because
    /// it keeps no connections to them.
    pub(crate) fn set_replicas(&self, replicas: &[u64]) {
        let is_replica = replicas.contains(&self.context.identity.member_id);
        for id in replicas {
            if !is_replica {
                self.peer(*id);
                continue;
            }
            let known = self.peers.lock().remove(id);
            known.iter().flat_map(|peer| peer.links()).for_each(|link| link.close("both are replicas"));
            self.context.note_reached(*id);
        }
        self.peers.lock().values().for_each(|peer| peer.pacing.set_replica(replicas.contains(&peer.id)));
    }

    /// Called when the member `id` has connected to this one. Member `id` is then probably reachable, so the next
    /// attempt to connect to it skips the backoff that follows a failed attempt.
    pub(crate) fn note_incoming(&self, id: u64) {
        let known = self.peers.lock().get(&id).cloned();
        if let Some(peer) = known {
            peer.links().iter().for_each(|link| link.end_pause());
        }
    }

    /// The peer with this id; `None` if it is not in the current membership.
    pub(crate) fn member(&self, id: u64) -> Option<Arc<Peer>> {
        let view = self.context.shared.leadership.view();
        let is_member = view.voters.contains(&id) || view.learners.contains(&id);
        is_member.then(|| self.peer(id))
    }

    /// A copy of the traffic statistics of all peers, ordered by id.
    pub(crate) fn traffic(&self) -> Vec<PeerTraffic> {
        let mut traffic: Vec<_> = self.peers.lock().values().map(|peer| peer.stats.lock().clone()).collect();
        traffic.sort_by_key(|peer| peer.member_id);
        traffic
    }

    /// The round trips to the other voters, where they are known, shortest first.
    fn round_trips(&self, voters: &[u64]) -> Vec<Duration> {
        let peers = self.peers.lock();
        let mut round_trips: Vec<_> = voters.iter().filter_map(|id| peers.get(id)?.stats.round_trip()).collect();
        round_trips.sort_unstable();
        round_trips
    }

    /// How long it takes to hear from a quorum, if this member votes and enough others answer.
    pub(crate) fn quorum_round_trip(&self) -> Option<Duration> {
        let voters = self.context.shared.leadership.view().voters.clone();
        let others_needed =
            (voters.len() / 2).checked_sub(1).filter(|_| voters.contains(&self.context.identity.member_id));
        self.round_trips(&voters).get(others_needed?).copied()
    }

    /// How long the network delays a write that this member proposes: one round trip to a quorum on the leader, and two
    /// elsewhere. A follower cannot know how far the leader is from the others, so it counts the farthest voter.
    pub(crate) fn commit_distance(&self) -> Duration {
        let view = self.context.shared.leadership.view();
        match view.is_leader {
            true => self.quorum_round_trip().unwrap_or_default(),
            false => 2 * self.round_trips(&view.voters).pop().unwrap_or_default(),
        }
    }

    /// The running openraft instance; `None` before it has started and after it has stopped.
    pub(crate) fn raft(&self) -> Option<DaymarkRaft> {
        self.raft.lock().clone()
    }

    /// Sets the openraft instance when it has started, and clears it with `None` when it stops.
    pub(crate) fn set_raft(&self, raft: Option<DaymarkRaft>) {
        let before = std::mem::replace(&mut *self.raft.lock(), raft);
        drop(before);
    }
}
