//! Pauses a leader's heartbeats from time to time after the leader has lost its quorum. Otherwise the members that
//! still receive the heartbeats would follow that leader forever. They would refuse to vote, and a new leader may need
//! their votes. The transport asks [`is_quiet`] before it sends a heartbeat.
//!
//! Upstream: databendlabs/openraft#2080, solved by `Config::quorum_loss_probe_interval`. That option stops the
//! heartbeats as soon as no quorum has answered for one leader lease (0.65 election timeouts). It thus causes needless
//! elections when the leader's process is only slow for a moment. This file can be removed when openraft first waits
//! for several lost heartbeats.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use crate::runtime::{self, Instant};
use crate::transport::peers::Peers;

/// Length of a phase, in election timeouts. A leader without a quorum sends heartbeats for one phase, and none for the
/// next. The pause is twice as long as the other members need to elect a new leader.
const PHASE_ELECTIONS: u32 = 3;

/// Whether this leader must skip its heartbeats now. Without a quorum, the leader alternates between sending them and
/// pausing, for `PHASE_ELECTIONS` election timeouts each. The first sending phase begins at the last answer of a
/// quorum. If no quorum has answered yet, that phase begins at `elected`, the time of this leader's election. A sole
/// voter is its own quorum, and never pauses.
///
/// A replica gets none after one election timeout without a quorum. Its answers cannot bring the quorum back, and the
/// heartbeats would tell it that its state is current.
pub(crate) fn is_quiet(peers: &Peers, elected: Instant, to_replica: bool) -> bool {
    let context = &peers.context;
    let Some(raft) = peers.raft() else { return false };
    let confirmed = raft.metrics().borrow_watched().last_quorum_acked.map(|at| at.elapsed());
    let unconfirmed = confirmed.unwrap_or_else(|| runtime::now().duration_since(elected));
    let phase = PHASE_ELECTIONS * context.shared.election;
    let is_sole_voter = context.shared.leadership.view().is_sole_voter;
    let is_pausing = match to_replica {
        true => unconfirmed >= context.shared.election,
        false => unconfirmed.as_nanos() / phase.as_nanos() % 2 == 1,
    };
    !is_sole_voter && is_pausing
}
