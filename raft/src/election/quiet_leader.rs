//! Makes a leader that has lost its quorum pause its heartbeats from time to time. Otherwise the members that it still
//! reaches would follow it forever, and the others may need their votes to elect a new leader. The transport asks
//! [`is_quiet`] before it sends a heartbeat.
//!
//! Upstream: databendlabs/openraft#2080, solved by `Config::quorum_loss_probe_interval`. That option stops the
//! heartbeats as soon as the leader lease has ended, even if this process was only slow for a moment, which causes
//! needless elections. This file can be removed when openraft first waits for several lost heartbeats.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::runtime::{self, Instant};
use crate::transport::peers::Peers;

/// Length of a phase, in election timeouts. A leader without a quorum sends heartbeats for one phase, and none for the
/// next. The pause is twice as long as the other members need to elect a new leader.
const PHASE_ELECTIONS: u32 = 3;

/// Whether this leader must skip its heartbeats now. Without a quorum, it alternates between sending them and pausing,
/// for `PHASE_ELECTIONS` election timeouts each. It counts from the last answer of a quorum, or from `elected`, the
/// time of this leader's election, if no quorum has answered yet. A sole voter is its own quorum, and never pauses.
pub(crate) fn is_quiet(peers: &Peers, elected: Instant) -> bool {
    let context = &peers.context;
    let Some(raft) = peers.raft() else { return false };
    let confirmed = raft.metrics().borrow_watched().last_quorum_acked.map(|at| at.elapsed());
    let unconfirmed = confirmed.unwrap_or_else(|| runtime::now().duration_since(elected));
    let phase = PHASE_ELECTIONS * context.shared.election;
    let is_sole_voter = context.shared.leadership.view().is_sole_voter;
    !is_sole_voter && unconfirmed.as_nanos() / phase.as_nanos() % 2 == 1
}
