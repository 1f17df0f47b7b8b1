//! Lets two members work together although only one can connect to the other, as behind a firewall or NAT. The member
//! that can connect opens *reverse connections*, which the other one uses as if it had opened them. [`Reverse`] holds
//! the state of both sides. `context` takes connections from it, and `accept` opens and stores them.
//!
//! ```text
//!  A, which cannot connect to B                     B
//!                                            <-   ping on its control connection
//!    pong: wants reverse connections         ->
//!                                            <-   hello of the kind Reverse, on a new connection
//!    answer; keeps the connection as a spare ->
//!    hello of any kind, when A needs one     ->   serves it as if A had connected, and opens the next spare
//! ```
//!
//! Nothing of this happens between members that reach each other. A goes on trying the direct way, so that status shows
//! the fault while it lasts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::hello::Halves;
use super::interface::PeerStream;
use crate::runtime::{self, Instant};

/// How many spare connections a member keeps open to one that wants them. A new leader needs one for its appends, and
/// often one for calls in the same moment.
pub(crate) const SPARES: usize = 2;

/// Takes a spare connection from the task that watches it.
type Claim = oneshot::Sender<oneshot::Sender<PeerStream>>;

/// The reverse connections of one member, in both roles.
pub(crate) struct Reverse {
    /// The members to which this one cannot connect.
    wanted: Mutex<BTreeMap<u64, Wanted>>,
    arrived: Notify,
    /// The number of control connections that each member has open to this one. They carry the wish for spares.
    controls: watch::Sender<BTreeMap<u64, usize>>,
    /// The members that cannot connect to this one.
    pub(crate) asking: watch::Sender<BTreeSet<u64>>,
}

#[derive(Default)]
struct Wanted {
    /// The newest is last.
    spares: VecDeque<Claim>,
    /// Whether a spare has been taken.
    is_used: bool,
    /// When the direct way was last tried only to see whether it works again.
    probed: Option<Instant>,
}

impl Reverse {
    pub(crate) fn new() -> Self {
        let (wanted, arrived, controls, asking) = Default::default();
        Self { wanted, arrived, controls, asking }
    }

    /// Asks `member` for reverse connections, in the answer to its next ping.
    pub(crate) fn want(&self, member: u64) {
        self.wanted.lock().entry(member).or_default();
    }

    pub(crate) fn is_wanted(&self, member: u64) -> bool {
        self.wanted.lock().contains_key(&member)
    }

    /// Whether this member has used a reverse connection of `member` since it last connected to it.
    pub(crate) fn is_used(&self, member: u64) -> bool {
        self.wanted.lock().get(&member).is_some_and(|wanted| wanted.is_used)
    }

    /// Wants no more from `member`, and closes its spares. Connections in use stay.
    pub(crate) fn forget(&self, member: u64) {
        self.wanted.lock().remove(&member);
    }

    /// The members whose reverse connections are used, and to which the direct way was not tried for `interval`.
    pub(crate) fn due_for_probe(&self, interval: Duration) -> Vec<u64> {
        let mut wanted = self.wanted.lock();
        let is_due = |wanted: &Wanted| wanted.is_used && wanted.probed.is_none_or(|at| at.elapsed() >= interval);
        let due = wanted.iter_mut().filter(|(_, wanted)| is_due(wanted)).map(|(member, wanted)| {
            wanted.probed = Some(runtime::now());
            *member
        });
        due.collect()
    }

    /// Keeps a connection that `member` has opened as a spare, until it is taken, ends, or is not wanted.
    pub(crate) async fn keep(&self, member: u64, (mut reader, writer): Halves) {
        let (claim, claimed) = oneshot::channel();
        {
            let mut wanted = self.wanted.lock();
            let Some(Wanted { spares, .. }) = wanted.get_mut(&member) else { return };
            spares.retain(|spare| !spare.is_closed());
            // More than the member keeps open: the oldest is dead, as after a power cut.
            if spares.len() == SPARES {
                spares.pop_front();
            }
            spares.push_back(claim);
        }
        self.arrived.notify_waiters();
        let taker = tokio::select! {
            biased;
            // The other member sends nothing on a spare, so this is its end.
            _ = reader.fill() => return,
            taker = claimed => taker,
        };
        if let (Ok(taker), Ok(stream)) = (taker, reader.into_stream(writer)) {
            // The taker may have connected directly meanwhile.
            let _ = taker.send(stream);
        }
    }

    /// Takes the newest spare of `member`, if there is one.
    pub(crate) async fn try_take(&self, member: u64) -> Option<PeerStream> {
        loop {
            let claim = self.wanted.lock().get_mut(&member)?.spares.pop_back()?;
            let (taker, taken) = oneshot::channel();
            if claim.send(taker).is_ok()
                && let Ok(stream) = taken.await
            {
                self.wanted.lock().entry(member).and_modify(|wanted| wanted.is_used = true);
                return Some(stream);
            }
        }
    }

    /// Waits for a spare of `member`, and takes it.
    pub(crate) async fn take(&self, member: u64) -> PeerStream {
        loop {
            let arrived = self.arrived.notified();
            if let Some(stream) = self.try_take(member).await {
                return stream;
            }
            arrived.await;
        }
    }

    /// Counts a control connection of `member` while `serving` runs.
    pub(crate) async fn connected_during<T>(&self, member: u64, serving: impl Future<Output = T>) -> T {
        self.controls.send_modify(|controls| *controls.entry(member).or_default() += 1);
        // It is cancelled only when Raft stops.
        let served = serving.await;
        self.controls.send_modify(|controls| {
            controls.entry(member).and_modify(|count| *count -= 1);
            controls.retain(|_, count| *count > 0);
        });
        served
    }

    /// Whether `member` has a control connection to this one, so that spares can be expected.
    pub(crate) fn is_connected(&self, member: u64) -> bool {
        self.controls.borrow().contains_key(&member)
    }

    pub(crate) async fn wait_until_disconnected(&self, member: u64) {
        // Cannot fail, because the sender is in `self`.
        let _ = self.controls.subscribe().wait_for(|controls| !controls.contains_key(&member)).await;
    }

    /// Records whether `member` asks this one for reverse connections.
    pub(crate) fn set_asking(&self, member: u64, is_asking: bool) {
        self.asking.send_if_modified(|asking| if is_asking { asking.insert(member) } else { asking.remove(&member) });
    }
}
