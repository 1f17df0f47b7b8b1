//! Decides whether another member would serve better than the leader. After a complaint (see `service`), each follower
//! sends the same probe to all voters at the same time, and keeps an account of the leader's [`Debt`]. If that grows too
//! large, the follower doubts the leader, and `failover` elects another one as soon as a majority does.
//! `docs/decisions/0038-judge-a-leader-by-comparison.md` has the rule and its reasons.
//!
//! Upstream: openraft only knows whether its own messages arrive, so this file is permanent.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::failover;
use crate::leadership::ClusterView;
use crate::runtime::{self, Instant};
use crate::transport::connection::PROBE_BYTES;
use crate::transport::peers::{Peer, Peers};

/// The leader has to be this many times as slow as the others. Equal links differ by less than that.
const SLOWER_MIN: u32 = 3;

/// The share of the passing time by which a debt or a credit shrinks. A leader may be late for that share of the time.
const FORGIVEN: f64 = 1.0 / 16.0;

/// While the leader has a debt, a probe begins this many times per election timeout.
const PROBES_PER_ELECTION: u32 = 8;

/// Otherwise the pause is this many times as long as the probe, so that probes take little of a narrow link.
const PAUSE_PROBES: u32 = 8;

/// Pause before a probe tries again to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(20);

/// The result of one probe of all voters. A probe that was given up counts with the time that it has had.
#[derive(Clone, Copy, Debug)]
struct Round {
    leader: Duration,
    /// Until enough voters had answered to form a quorum without the leader.
    others: Duration,
    /// What this member has exchanged with the leader meanwhile, including the probe.
    carried_bytes: u64,
}

/// The time that the leader has made this member wait, less what the others would have taken, in election timeouts.
///
/// Invariant: `-1 <= debt <= 1 + FORGIVEN`. The credit keeps a cluster whose members are slow in turns from blaming the
/// leader for its turn. The upper bound ends a doubt one election timeout after the leader has recovered.
#[derive(Clone, Copy, Debug, Default)]
struct Debt(f64);

impl Debt {
    /// `limit` is the longest probe of the leader that is not late.
    fn add(&mut self, round: Round, limit: Duration, election: Duration) {
        if round.leader.max(round.others) <= limit {
            return;
        }
        let late = if round.leader > limit { round.leader } else { Duration::ZERO };
        // The leader's link also had the real traffic, which another leader would have to carry, too.
        let loads = (round.carried_bytes as f64 / (2 * PROBE_BYTES) as f64).max(1.0);
        let excused = (SLOWER_MIN * round.others).div_duration_f64(election) * loads;
        self.0 = (self.0 + late.div_duration_f64(election) - excused).clamp(-1.0, 1.0 + FORGIVEN);
    }

    fn forgive(&mut self, time: Duration, election: Duration) {
        let forgiven = FORGIVEN * time.div_duration_f64(election);
        self.0 -= self.0.clamp(-forgiven, forgiven);
    }

    fn is_due(self) -> bool {
        self.0 >= 1.0
    }

    /// How much longer a probe has to be late to make the debt due.
    fn time_left(self, election: Duration) -> Duration {
        election.mul_f64(1.0 + FORGIVEN - self.0)
    }
}

/// Judges each leader for as long as this member follows it. Never returns.
pub(crate) async fn judge_leaders(peers: Arc<Peers>) -> String {
    let shared = &peers.context.shared;
    let followed = |view: &ClusterView| {
        let leader = view.leader.filter(|leader| *leader != shared.member_id)?;
        view.voters.contains(&shared.member_id).then_some((leader, view.term))
    };
    loop {
        let (leader, term) = shared.leadership.wait_until(followed).await;
        shared.leadership.while_leading(leader, term, judge(&peers, leader)).await;
    }
}

async fn judge(peers: &Arc<Peers>, leader: u64) {
    let shared = &peers.context.shared;
    let election = shared.election;
    let mut debt = Debt::default();
    let mut booked_at = runtime::now();
    // It may be the same leader, found again.
    shared.doubt.acquit();
    loop {
        if debt.0 <= 0.0 {
            shared.service.wait_for_complaint(election).await;
        }
        let limit = peers.peer(leader).stats.time_max(2, election);
        let round = probe_all(peers, leader, debt.time_left(election).max(2 * limit)).await;
        let was_due = debt.is_due();
        debt.forgive(booked_at.elapsed(), election);
        booked_at = runtime::now();
        debt.add(round, limit, election);
        if debt.is_due() && !was_due {
            let Round { leader: took, others: others_took, .. } = round;
            tracing::warn!(leader = shared.label(leader), ?took, ?others_took, "the leader is slower than the others");
        }
        match debt.is_due() {
            true => failover::replace_slow(peers, leader),
            false => shared.doubt.acquit(),
        }
        let pause = match debt.0 > 0.0 {
            true => (election / PROBES_PER_ELECTION).saturating_sub(round.leader),
            false => (PAUSE_PROBES * round.leader).clamp(election / 2, 2 * election),
        };
        runtime::sleep(pause).await;
    }
}

/// Probes all voters. The leader gets `patience` more than the others excuse.
async fn probe_all(peers: &Peers, leader: u64, patience: Duration) -> Round {
    let shared = &peers.context.shared;
    let voters = shared.leadership.view().voters.clone();
    let leader = peers.peer(leader);
    let carried = || {
        let traffic = leader.stats.lock();
        traffic.sent_bytes + traffic.received_bytes
    };
    let carried_before = carried();
    let begun = runtime::now();
    let mut of_leader = pin!(probe(leader.clone(), begun).fuse());
    let others = voters.iter().filter(|id| ![leader.id, shared.member_id].contains(id));
    let others: FuturesUnordered<_> = others.map(|id| probe(peers.peer(*id), begun)).collect();
    // This member is the first of the quorum. Two voters have none without the leader.
    let mut of_quorum = others.skip((voters.len() / 2).saturating_sub(1));
    let mut of_others = pin!(runtime::timeout(shared.election, of_quorum.next()));
    let mut answered = None;
    let others = loop {
        tokio::select! {
            biased;
            took = &mut of_leader => answered = Some((took, carried())),
            took = &mut of_others => break took.flatten().unwrap_or(shared.election),
        }
    };
    if answered.is_none() {
        let time_left = (SLOWER_MIN * others + patience).saturating_sub(begun.elapsed());
        answered = runtime::timeout(time_left, of_leader).await.map(|took| (took, carried()));
    }
    // A probe that has no connection waits behind no traffic, however much the leader sends on its own connections.
    let given_up = || (begun.elapsed(), if leader.forward.is_up() { carried() } else { carried_before });
    let (took, carried_after) = answered.unwrap_or_else(given_up);
    Round { leader: took, others, carried_bytes: carried_after - carried_before }
}

/// Returns the time from `begun` until `peer` has answered a probe, on the connection that would carry requests to it.
async fn probe(peer: Arc<Peer>, begun: Instant) -> Duration {
    loop {
        if let Ok(connection) = peer.forward.connection().await
            && connection.probe().await.is_ok()
        {
            return begun.elapsed();
        }
        runtime::sleep(CONNECT_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION: Duration = Duration::from_secs(1);

    /// After how many seconds the debt is due, if within a minute. Each round has the milliseconds of the leader and of
    /// the others, and the rounds repeat.
    fn due_after(rounds: &[(u64, u64)], carried_bytes: u64) -> Option<f64> {
        let mut debt = Debt::default();
        let mut time = Duration::ZERO;
        for (leader_ms, others_ms) in rounds.iter().cycle() {
            let leader = Duration::from_millis(*leader_ms);
            let round = Round { leader, others: Duration::from_millis(*others_ms), carried_bytes };
            let took = leader.max(round.others).max(ELECTION / PROBES_PER_ELECTION);
            time += took;
            debt.forgive(took, ELECTION);
            debt.add(round, ELECTION / 20, ELECTION);
            if debt.is_due() || time > Duration::from_mins(1) {
                break;
            }
        }
        debt.is_due().then_some(time.as_secs_f64())
    }

    #[test]
    fn a_leader_that_alone_is_late_becomes_due() {
        let now_and_then = [(300, 1), (1, 1), (1, 1), (1, 1)];
        for rounds in [&[(500, 1)][..], &[(70, 1)], &[(900, 150)], &now_and_then] {
            assert!(due_after(rounds, 0).is_some_and(|secs| secs < 4.0), "{rounds:?}");
        }
    }

    #[test]
    fn a_leader_that_is_quick_or_like_the_others_stays() {
        let once = [&[(900, 1)][..], &[(1, 1); 160]].concat();
        for rounds in [&[(45, 1)][..], &[(300, 300)], &[(500, 200)], &[(600, 1), (1, 600)], &once] {
            assert_eq!(due_after(rounds, 0), None, "{rounds:?}");
        }
    }

    #[test]
    fn the_time_for_real_traffic_is_excused() {
        assert!(due_after(&[(200, 1)], 100_000).is_some());
        assert_eq!(due_after(&[(200, 1)], 2_000_000), None);
    }
}
