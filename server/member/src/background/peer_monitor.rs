//! The background task that tells the operator about problems between members. It logs these problems:
//!
//! - This member has seen no leader since it started. The message lists the unreachable members.
//! - A snapshot from the leader takes long to arrive.
//! - A peer belongs to another cluster. The cause and the remedy also appear in the metrics.
//! - A peer's clock differs from this member's clock, or this member's has jumped.
//! - The other members are too far away for the election timeout.
//!
//! Each problem is logged when it appears, and again at long intervals. The task also stops a replica that a restore
//! has left behind.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use daymark_core::failure::OnFatal;
use daymark_core::limits::{WAIT_LOG_INTERVAL, WAIT_LOGGED_AFTER};
use daymark_core::messages::member_name;
use daymark_core::values::duration_text;
use daymark_diagnostics::health::clocks::DIFFERENCE_SECS_MAX;
use daymark_raft::{Handle, Unreachable};
use daymark_state::published::Published;
use daymark_state::published::members::Role;
use hashbrown::HashMap;
use tokio::time::Instant;

use super::left_behind;
use crate::bootstrap::cluster_mismatch::{self, ClusterInfo, LocalMember};
use crate::peers::ask;
use crate::peers::tls::PeerTls;

/// Time between two checks.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two messages about a problem that stays until an operator solves it.
const REMINDER: Duration = Duration::from_secs(600);
/// Time between two questions to a member of another cluster.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member of another cluster may take to answer.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The inputs of the monitoring task. A member fills them in at startup and spawns [`PeerMonitor::run`].
pub struct PeerMonitor {
    /// The member's shared state. The task reads the member list from it. If a peer belongs to another cluster, the
    /// task stores the cause and the remedy there for the metrics.
    pub published: Arc<Published>,
    pub raft: Handle,
    /// The TLS settings with which the task connects to a peer to ask for the peer's cluster. `None` without peer TLS.
    pub tls: Option<Arc<PeerTls>>,
    /// This member as its command-line flags describe it. The task uses this to suggest remedies in log messages.
    pub me: LocalMember,
    /// The election timeout.
    pub election: Duration,
    /// Ends a replica that seems to be left behind. That counts as a failure, so that a supervisor starts it again: its
    /// cluster may only have been out of reach.
    pub on_left_behind: OnFatal,
}

/// The time at which each problem was logged last.
#[derive(Default)]
struct LogTimes(HashMap<Subject, Instant>);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Subject {
    NoLeader,
    Snapshot,
    /// Asking a member which cluster it belongs to.
    Question(u64),
    /// The remedy for a member of another cluster. It changes when one of the clusters begins to serve.
    OtherCluster(u64, String),
    Clock(u64),
    TooFar,
    /// Asking whether this replica is left behind.
    LeftBehind,
}

impl LogTimes {
    /// Whether the problem must be logged now, perhaps again.
    fn is_due(&mut self, subject: Subject, reminder: Duration) -> bool {
        let now = Instant::now();
        let is_due = self.0.get(&subject).is_none_or(|logged| now.duration_since(*logged) >= reminder);
        if is_due {
            self.0.insert(subject, now);
        }
        is_due
    }
}

/// A reading of the wall clock, between two of the monotonic clock. The process may stand still between any two of them.
#[derive(Clone, Copy)]
struct Clocks {
    before: Instant,
    wall: SystemTime,
    after: Instant,
}

impl Clocks {
    fn read() -> Self {
        Self { before: Instant::now(), wall: SystemTime::now(), after: Instant::now() }
    }

    /// By how many seconds the wall clock has at least jumped since `earlier`; negative if it went back.
    fn jump_secs_since(self, earlier: Self) -> f64 {
        let wall_secs = self
            .wall
            .duration_since(earlier.wall)
            .map_or_else(|back| -back.duration().as_secs_f64(), |it| it.as_secs_f64());
        let [least, most] = [self.before - earlier.after, self.after - earlier.before].map(|it| it.as_secs_f64());
        wall_secs - wall_secs.clamp(least, most)
    }
}

impl PeerMonitor {
    /// Checks the other members at intervals and logs problems, until this member has to stop.
    pub async fn run(self) {
        let (mut logged, mut led) = (LogTimes::default(), Instant::now());
        let mut receiving_since = None;
        let mut clocks = Clocks::read();
        loop {
            self.published.activity.pause(LOOK_INTERVAL).await;
            let mut unreachable = self.raft.unreachable();
            unreachable.sort_by_key(|member| member.member_id);
            // If there was a leader before, raft logs its loss.
            if !self.raft.is_leaderless() || self.raft.status().leader_changes_seen > 0 {
                led = Instant::now();
                logged.0.remove(&Subject::NoLeader);
            } else if led.elapsed() >= WAIT_LOGGED_AFTER.max(2 * self.election)
                && logged.is_due(Subject::NoLeader, WAIT_LOG_INTERVAL)
            {
                self.log_leaderless(&unreachable);
            }
            for member in unreachable.iter().filter(|member| member.is_of_other_cluster) {
                if logged.is_due(Subject::Question(member.member_id), ASK_INTERVAL) {
                    self.explain(member.member_id, &mut logged).await;
                }
            }
            self.follow_snapshot(&mut receiving_since, &mut logged);
            self.compare_clocks(&mut logged);
            self.follow_own_clock(&mut clocks);
            self.check_distance(&mut logged);
            if self.published.role() == Role::Replica
                && self.raft.is_leaderless()
                && logged.is_due(Subject::LeftBehind, ASK_INTERVAL)
                && let Some(why) =
                    left_behind::check(&self.published, &self.raft, self.tls.as_deref(), 2 * self.election).await
                && self.raft.is_leaderless()
            {
                return (self.on_left_behind)(why.into());
            }
        }
    }

    fn log_leaderless(&self, unreachable: &[Unreachable]) {
        let members = self.published.known_members();
        let why = |member: &Unreachable| {
            let known = members.iter().find(|known| known.id == member.member_id)?;
            Some(format!("{}: {}", member_name(known), member.why))
        };
        let why: Vec<_> = unreachable.iter().filter_map(why).collect();
        match self.raft.reachability() {
            // A new member knows no other one before it receives a log.
            reachability if reachability.voters == 0 => {
                tracing::warn!(
                    unreachable = ?why,
                    "peer-urls" = ?self.me.peer_urls,
                    remedy = "let these URLs lead from the other machines to --listen-peer-urls of this member; the \
                              log of the leader says why it cannot connect",
                    "still waiting for the cluster to reach this member"
                );
            }
            reachability => tracing::warn!(unreachable = ?why, "still waiting for a leader: {reachability}"),
        }
    }

    /// Logs a snapshot that takes long to arrive or to be installed. Only its sender logs the bytes and the speed.
    fn follow_snapshot(&self, since: &mut Option<Instant>, logged: &mut LogTimes) {
        let traffic = self.raft.peer_traffic();
        let Some(sender) = traffic.iter().find(|peer| peer.received_snapshots.under_way > 0) else {
            *since = None;
            return;
        };
        let waited = since.get_or_insert_with(Instant::now).elapsed();
        if waited >= WAIT_LOGGED_AFTER && logged.is_due(Subject::Snapshot, WAIT_LOG_INTERVAL) {
            let from =
                self.published.member_name(sender.member_id).unwrap_or_else(|| format!("{:x}", sender.member_id));
            tracing::info!(
                waited_secs = waited.as_secs(),
                "still waiting for a snapshot from {from}, whose log shows the progress"
            );
        }
    }

    /// Asks the other member about its cluster, and logs what differs.
    async fn explain(&self, member_id: u64, logged: &mut LogTimes) {
        let members = self.published.known_members();
        let Some(member) = members.iter().find(|member| member.id == member_id) else { return };
        for url in &member.peer_ur_ls {
            let Ok(mut theirs) = ask::ask(url, self.tls.as_deref(), ASK_TIMEOUT).await else { continue };
            let ours =
                ClusterInfo { cluster_id: self.published.cluster_id, members: members.clone(), ..Default::default() };
            if theirs.cluster_id != ours.cluster_id {
                let them = format!("{} ({url})", member_name(member));
                // A new member whose initial cluster names only itself serves at once. If it has never served in this
                // cluster, it is the one that is misconfigured.
                let serves_alone = theirs.members.len() == 1
                    && member.client_ur_ls.is_empty()
                    && cluster_mismatch::is_serving(&theirs)
                    && cluster_mismatch::is_serving(&ours);
                if serves_alone {
                    theirs.members[0].client_ur_ls.clear();
                }
                let (error, mut remedy) = cluster_mismatch::explain(&ours, &theirs, &them, &self.me);
                if serves_alone {
                    remedy
                        .push_str("; it serves as a cluster of its own, so first save what clients have written to it");
                }
                self.published.diagnosis.note_other_cluster(member_id, &error, &remedy);
                if logged.is_due(Subject::OtherCluster(member_id, remedy.clone()), REMINDER) {
                    tracing::error!(error, remedy, "a member does not belong to this cluster");
                }
            }
            return;
        }
    }

    fn check_distance(&self, logged: &mut LogTimes) {
        if let Some(too_far) = self.raft.too_far()
            && logged.is_due(Subject::TooFar, REMINDER)
        {
            tracing::warn!("a leader cannot stay in office: {too_far}");
        }
    }

    fn follow_own_clock(&self, last: &mut Clocks) {
        let now = Clocks::read();
        let jump_secs = now.jump_secs_since(std::mem::replace(last, now));
        if jump_secs.abs() > DIFFERENCE_SECS_MAX {
            self.published.diagnosis.note_clock_jump(jump_secs, now.after.into_std());
            tracing::warn!(jump_secs = jump_secs.round() as i64, "the clock of this machine has jumped");
        }
    }

    fn compare_clocks(&self, logged: &mut LogTimes) {
        for peer in self.raft.peer_traffic() {
            let ahead_ms = peer.clock_ahead_ms().unwrap_or(0);
            let difference = Duration::from_millis(ahead_ms.unsigned_abs());
            if difference.as_secs_f64() > DIFFERENCE_SECS_MAX && logged.is_due(Subject::Clock(peer.member_id), REMINDER)
            {
                let members = self.published.known_members();
                let member = members.iter().find(|member| member.id == peer.member_id);
                tracing::warn!(
                    "remote-peer-id" = format!("{:x}", peer.member_id),
                    name = member.map(member_name),
                    "clock-drift" = duration_text(difference),
                    "is-ahead" = ahead_ms > 0,
                    remedy = "set the clocks of both machines, as by NTP: certificates and tokens depend on them",
                    "prober found high clock drift"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_no_jump_of_the_clock() {
        let (start, secs) = (Clocks::read(), Duration::from_secs);
        let start = Clocks { after: start.before, ..start };
        let later = |before, wall, after| Clocks {
            before: start.before + secs(before),
            wall,
            after: start.before + secs(after),
        };
        assert_eq!(later(1, start.wall + secs(7201), 1).jump_secs_since(start), 7200.0);
        assert_eq!(later(1, start.wall - secs(59), 1).jump_secs_since(start), -60.0);
        assert_eq!(later(1, start.wall + secs(30), 30).jump_secs_since(start), 0.0);
    }

    #[test]
    fn a_lasting_problem_is_logged_rarely() {
        let mut logged = LogTimes::default();
        assert!(logged.is_due(Subject::Clock(1), REMINDER) && !logged.is_due(Subject::Clock(1), REMINDER));
        assert!(logged.is_due(Subject::Clock(2), REMINDER) && logged.is_due(Subject::Question(1), REMINDER));
        assert!(logged.is_due(Subject::Clock(1), Duration::ZERO));
    }
}
