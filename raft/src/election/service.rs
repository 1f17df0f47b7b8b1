//! Notices that this member's requests wait for the leader, and tells the other voters. Such a *complaint* proves
//! nothing: the cause may be a disk, the load, or this member. It only makes the followers compare the leader with each
//! other, which the module `comparison` does. So a cluster whose requests are served in time sends no probes.
//!
//! Upstream: openraft only knows whether its own messages arrive, so this file is permanent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::{self, Instant};
use crate::transport::peers::Peers;

/// A complaint lasts for this many election timeouts, so that a fault that comes and goes is watched throughout.
const COMPLAINT_ELECTIONS: u32 = 3;

/// What waits for the leader at this member, and the last complaint.
#[derive(Default)]
pub(crate) struct Service {
    /// When each request has begun, by a number that counts up. Command batches are in the table of pending batches.
    waits: Mutex<BTreeMap<u64, Instant>>,
    /// When this member or another one has last complained.
    complained_at: Mutex<Option<Instant>>,
    complaint: Notify,
    /// When this member has last told the others.
    told_at: Mutex<Option<Instant>>,
}

/// Counts as a request that waits for the leader until it is dropped.
pub(crate) struct Wait<'a> {
    service: &'a Service,
    number: u64,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.service.waits.lock().remove(&self.number);
    }
}

impl Service {
    pub(crate) fn begin_wait(&self) -> Wait<'_> {
        let mut waits = self.waits.lock();
        let number = waits.last_key_value().map_or(0, |(last, _)| last + 1);
        waits.insert(number, runtime::now());
        Wait { service: self, number }
    }

    /// Records a complaint of this member or another one.
    pub(crate) fn note_complaint(&self) {
        *self.complained_at.lock() = Some(runtime::now());
        self.complaint.notify_one();
    }

    /// Waits until a member has complained lately.
    pub(super) async fn wait_for_complaint(&self, election: Duration) {
        while self.complained_at.lock().is_none_or(|at| at.elapsed() >= COMPLAINT_ELECTIONS * election) {
            self.complaint.notified().await;
        }
    }
}

/// Complains if the oldest request is late. The module `status` calls this several times per election timeout.
pub(crate) fn check(peers: &Arc<Peers>) {
    let shared = &peers.context.shared;
    let oldest_wait = shared.service.waits.lock().first_key_value().map(|(_, begun)| *begun);
    let Some(oldest) = oldest_wait.into_iter().chain(shared.pending.oldest()).min() else { return };
    // This limit is for one round trip and a request needs two, but the check seldom meets a request at its end.
    let view = shared.leadership.view();
    let mut others = view.voters.iter().filter(|id| **id != shared.member_id);
    if others.all(|id| oldest.elapsed() > peers.peer(*id).stats.time_max(1, shared.election)) {
        complain(peers);
    }
}

/// Has the leader compared by all voters, including those without requests of their own.
pub(crate) fn complain(peers: &Arc<Peers>) {
    let shared = &peers.context.shared;
    let view = shared.leadership.view();
    // A leader whose quorum answers late no longer names itself.
    let Some(leader) = view.leader.or(view.is_elected.then_some(shared.member_id)) else { return };
    shared.service.note_complaint();
    let mut told_at = shared.service.told_at.lock();
    if told_at.is_some_and(|at| at.elapsed() < shared.election) {
        return;
    }
    *told_at = Some(runtime::now());
    for id in view.voters.iter().filter(|id| ![leader, shared.member_id].contains(id)) {
        let peer = peers.peer(*id);
        runtime::spawn(async move {
            if let Ok(connection) = peer.forward.connection().await {
                connection.complain();
            }
        });
    }
}
