//! Defines [`Context`], the state that is common to all of this member's connections with other members. The context
//! dials other members and does the handshake. It also remembers why another member could not be reached, and why this
//! member refused another member's connection. So a reason is not logged again at every retry.
//!
//! Some lines have etcd's words, because the entry script of Bitnami's image starts a member on trial and waits for one
//! of them. After a line that says that the member does not belong to the cluster, the script deletes its data. So such
//! a line is logged only if the fault is this member's.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use daymark_storage::wal::Identity;

use super::hello::{self, Accepted, Hello, Kind, OpenError, PROTOCOL, Refusal};
use super::interface::{PeerOptions, PeerStream, Unreachable};
use super::reverse::Reverse;
use super::stats::PeerStats;
use crate::runtime::{self, Instant};
use crate::shared::Shared;

/// How many different reasons are remembered for each member that cannot be reached.
const REASONS_MAX: usize = 8;

/// How long a refusal of the same member for the same reason is not logged again.
const REFUSAL_REMINDER: Duration = Duration::from_secs(600);

/// How many refusals are remembered for [`REFUSAL_REMINDER`]. Further ones are not logged, because whoever connects can
/// claim any id.
const REFUSALS_REMEMBERED_MAX: usize = 64;

/// A direct attempt to connect runs alone for the election timeout divided by this number. Then a reverse connection
/// may win.
const HEAD_START_SHARE: u32 = 4;

/// This member's identity, its means to open connections, and the recent failures to connect.
pub(crate) struct Context {
    /// The ids of this cluster and this member.
    pub(crate) identity: Identity,
    /// What the server provides: the dialer, the handler of calls, and the program's version.
    pub(crate) options: PeerOptions,
    /// The state of this member's Raft node.
    pub(crate) shared: Arc<Shared>,
    /// The connections for members that only one of two can open.
    pub(crate) reverse: Reverse,

    failures: Mutex<HashMap<u64, Failures>>,
    /// Refused members with the reason, and when that was logged.
    refused: Mutex<HashMap<(u64, Refusal), Instant>>,
    /// Number of connections that this member has opened.
    opened: AtomicU64,
}

/// Failed attempts to reach a member since it was last reached.
#[derive(Default)]
struct Failures {
    /// The reasons, newest first. They may alternate: the system reports a missing machine after three seconds, and not
    /// every attempt waits that long.
    reasons: Vec<String>,
    /// The last attempt reached a member of another cluster.
    is_of_other_cluster: bool,
}

impl Context {
    pub(crate) fn new(identity: Identity, options: PeerOptions, shared: Arc<Shared>) -> Self {
        let (failures, refused) = (Mutex::default(), Mutex::default());
        Self { identity, options, shared, reverse: Reverse::new(), failures, refused, opened: AtomicU64::new(0) }
    }

    /// Opens a connection of this `kind` to the member `target` and does the handshake. If this member cannot connect,
    /// it takes a connection that `target` has opened for that purpose. The error is that of the direct way.
    pub(crate) async fn open(&self, target: u64, kind: Kind) -> Result<Accepted, OpenError> {
        let hello = self.hello(target, kind);
        let mut direct = pin!(self.open_directly(target, kind));
        let reversed = async {
            if !self.reverse.is_used(target) {
                runtime::sleep(self.shared.election / HEAD_START_SHARE).await;
                self.reverse.want(target);
            }
            loop {
                if let Ok(accepted) = self.greet(self.reverse.take(target).await, &hello).await {
                    return accepted;
                }
            }
        };
        let mut reversed = pin!(reversed);
        let error = tokio::select! {
            biased;
            opened = &mut direct => match opened {
                Ok(accepted) => return Ok(accepted),
                Err(error) => error,
            },
            accepted = &mut reversed => return Ok(accepted),
        };
        if error.refusal_of(&hello).is_some() {
            return Err(error);
        }
        self.reverse.want(target);
        if self.reverse.is_used(target) && self.reverse.is_connected(target) {
            // A firewall may reject at once. The next spare is on its way, or its handshake has begun.
            let is_gone = self.reverse.wait_until_disconnected(target);
            return tokio::select! {
                biased;
                accepted = runtime::timeout(self.patience(), reversed) => accepted.ok_or(error),
                () = is_gone => Err(error),
            };
        }
        match self.reverse.try_take(target).await {
            Some(stream) => self.greet(stream, &hello).await.map_err(|_| error),
            None => Err(error),
        }
    }

    /// As [`Self::open`], without reverse connections. Records the outcome for status, and logs a new kind of failure.
    pub(crate) async fn open_directly(&self, target: u64, kind: Kind) -> Result<Accepted, OpenError> {
        let opened = self.try_open(target, kind).await;
        match &opened {
            Ok(_) => self.note_reached(target),
            Err(error) => self.note_failure(target, error),
        }
        opened
    }

    /// As [`Self::open_directly`], for a member that this one need not be able to reach.
    pub(crate) async fn try_open(&self, target: u64, kind: Kind) -> Result<Accepted, OpenError> {
        let (dialer, hello, begun) = (&self.options.dialer, self.hello(target, kind), runtime::now());
        let stream = dialer.dial(target, self.patience()).await.map_err(OpenError::Dial)?;
        let opened = self.greet(stream, &hello).await;
        if opened.as_ref().is_err_and(|error| error.refusal_of(&hello).is_none()) {
            dialer.note_dead_end(target, begun.elapsed());
        }
        opened
    }

    /// How long one step of opening a connection may take.
    pub(crate) fn patience(&self) -> Duration {
        2 * self.shared.election
    }

    fn hello(&self, target: u64, kind: Kind) -> Hello {
        let Identity { cluster_id, member_id: sender } = self.identity;
        let (version, take_over_id) = (self.options.version.clone(), self.options.calls.take_over_id());
        Hello { protocol: PROTOCOL, kind: Ok(kind), cluster_id, sender, target, version, take_over_id }
    }

    /// Does the handshake. If the other member answers that this one was removed, makes the Raft node stop.
    async fn greet(&self, stream: PeerStream, hello: &Hello) -> Result<Accepted, OpenError> {
        let greeted = runtime::timeout(self.patience(), hello::handshake(stream, hello)).await;
        let greeted = greeted.unwrap_or(Err(OpenError::TimedOut(self.patience())));
        if greeted.as_ref().is_err_and(|error| error.refusal_of(hello) == Some(Refusal::Removed))
            && self.shared.removed_by.send_replace(Some(hello.target)).is_none()
        {
            let peer = self.shared.label(hello.target);
            tracing::warn!(peer, "the member has been permanently removed from the cluster");
        }
        greeted
    }

    /// Returns a new number that identifies a connection of this member; never 0.
    pub(crate) fn next_connection(&self) -> u64 {
        self.opened.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// How long to wait before the next attempt to connect, after `failures` failed ones. The pause starts at `first`
    /// and doubles up to an election timeout. A random part, up to half, is subtracted from the pause, so that two
    /// members do not retry at the same moments.
    pub(crate) fn pause(&self, first: Duration, failures: u32) -> Duration {
        let whole = first.saturating_mul(1 << failures.min(16)).min(self.shared.election);
        whole / 2 + runtime::random_part(whole / 2)
    }

    /// Records a failed attempt to connect to `target`, and logs the reason if it is new.
    fn note_failure(&self, target: u64, error: &OpenError) {
        let text = error.to_string();
        let is_of_other_cluster = matches!(error, OpenError::Refused { refusal: Refusal::OtherCluster, .. });
        let is_new = self.is_new_reason(target, &text, is_of_other_cluster);
        // The log has a new member a moment before the applied list of members has its URL.
        if is_new && self.options.dialer.members().contains(&target) {
            tracing::warn!(peer = self.shared.label(target), error = text, "cannot reach a member");
            if self.is_among_strangers() {
                tracing::warn!(error = "cluster ID mismatch", "only members of another cluster answer");
            }
        }
    }

    /// Whether this member reaches none of the other voters, and another cluster answers in the place of one of them.
    fn is_among_strangers(&self) -> bool {
        let (view, unreachable) = (self.shared.leadership.view(), self.unreachable());
        // A member that joins knows no voters yet.
        let voters = if view.voters.is_empty() { self.options.dialer.members() } else { view.voters.to_vec() };
        let is_lost = |id: u64| unreachable.iter().any(|member| member.member_id == id && !member.is_one_way);
        voters.iter().all(|id| *id == self.identity.member_id || is_lost(*id))
            && unreachable.iter().any(|member| member.is_of_other_cluster && voters.contains(&member.member_id))
    }

    /// Whether a hello from this cluster is meant for a member that has taken over this one's peer URL. A hello for a
    /// present or former member has only gone to an outdated address.
    pub(crate) fn is_for_successor(&self, hello: &Hello) -> bool {
        let is_former = |id| self.options.calls.is_removed(id);
        let is_present = |id| id == self.identity.member_id || self.options.dialer.members().contains(&id);
        !is_present(hello.target) && !is_former(hello.target) && !is_former(hello.sender)
    }

    /// Records a failed attempt. Returns whether the reason is a new one since the member was last reached.
    fn is_new_reason(&self, target: u64, reason: &str, is_of_other_cluster: bool) -> bool {
        let mut failures = self.failures.lock();
        let failures = failures.entry(target).or_default();
        failures.is_of_other_cluster = is_of_other_cluster;
        let known = failures.reasons.iter().position(|known| known == reason);
        match known {
            Some(place) => failures.reasons[..=place].rotate_right(1),
            None => {
                failures.reasons.truncate(REASONS_MAX - 1);
                failures.reasons.insert(0, reason.to_string());
            }
        }
        known.is_none()
    }

    /// Records that `target` was reached, and forgets the failures to connect to it.
    pub(crate) fn note_reached(&self, target: u64) {
        self.failures.lock().remove(&target);
        self.reverse.forget(target);
    }

    /// The members that could not be reached at the last attempt, each with the latest reason.
    pub(crate) fn unreachable(&self) -> Vec<Unreachable> {
        let failures = self.failures.lock();
        let unreachable = |(id, failures): (&u64, &Failures)| Unreachable {
            member_id: *id,
            why: failures.reasons.first().cloned().unwrap_or_default(),
            is_of_other_cluster: failures.is_of_other_cluster,
            is_one_way: self.reverse.is_used(*id) && self.reverse.is_connected(*id),
        };
        failures.iter().map(unreachable).collect()
    }

    /// Records that this member has refused a connection from `sender`, and returns whether to log the refusal. A
    /// refused member may retry several times a second, so the same refusal is logged only once in ten minutes.
    pub(crate) fn is_new_refusal(&self, sender: u64, refusal: Refusal) -> bool {
        let (mut refused, now) = (self.refused.lock(), runtime::now());
        refused.retain(|_, logged| now.saturating_duration_since(*logged) < REFUSAL_REMINDER);
        let is_new = refused.len() < REFUSALS_REMEMBERED_MAX && !refused.contains_key(&(sender, refusal));
        if is_new {
            refused.insert((sender, refusal), now);
        }
        is_new
    }

    /// Counts a new connection to `target` in that member's `stats`. Logs a message if no other connection to `target`
    /// is open.
    pub(crate) fn note_open(&self, target: u64, stats: &PeerStats) {
        let is_first = {
            let mut traffic = stats.lock();
            traffic.open += 1;
            traffic.open == 1
        };
        if !is_first {
            return;
        }
        let peer = self.shared.label(target);
        if self.reverse.is_used(target) {
            tracing::warn!(peer, "cannot connect to a member: using connections that it opens instead");
        }
        tracing::info!(peer, "established TCP streaming connection with remote peer");
    }

    /// Counts the end of a connection to `target` in that member's `stats`, and logs `why` unless the Raft node is
    /// stopping.
    pub(crate) fn note_lost(&self, target: u64, kind: Kind, stats: &PeerStats, why: &str) {
        {
            let mut traffic = stats.lock();
            traffic.open -= 1;
            traffic.losses += u64::from(traffic.open == 0);
        }
        if !self.shared.is_closed() {
            let (peer, connection) = (self.shared.label(target), kind.name());
            tracing::warn!(peer, connection, error = why, "lost a connection to a member");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::AppliedProgress;

    fn context() -> Context {
        let shared = Arc::new(Shared::new(1, Duration::from_secs(1), AppliedProgress::default()));
        Context::new(Identity { cluster_id: 7, member_id: 1 }, PeerOptions::none(), shared)
    }

    #[test]
    fn each_reason_is_new_once_until_the_member_is_reached() {
        let context = context();
        let is_new = |reason| context.is_new_reason(2, reason, false);
        assert!(is_new("no connection within 2s") && is_new("no route to host"));
        assert!(!is_new("no connection within 2s") && !is_new("no route to host"));
        let unreachable = context.unreachable();
        assert_eq!((unreachable.len(), &*unreachable[0].why), (1, "no route to host"), "the last one counts");
        context.note_reached(2);
        assert!(context.unreachable().is_empty());
        assert!(is_new("no route to host"));
    }

    #[test]
    fn a_repeated_refusal_is_new_once() {
        let context = context();
        let is_new = |sender, refusal| context.is_new_refusal(sender, refusal);
        assert!(is_new(2, Refusal::OtherCluster) && !is_new(2, Refusal::OtherCluster));
        assert!(is_new(2, Refusal::Removed), "for another reason");
        let logged = (100..1000).filter(|sender| is_new(*sender, Refusal::OtherCluster)).count();
        assert_eq!(logged, REFUSALS_REMEMBERED_MAX - 2, "strangers cannot fill the log");
    }
}
