//! Opens and reopens an outgoing connection to another member. This member keeps one [`Link`] for each peer and each
//! [`Kind`] of traffic, such as log entries or heartbeats. Code that wants to send calls [`Link::connection`], which
//! connects on demand. After a failed attempt the link pauses before the next one, with exponential backoff.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::connection::Connection;
use super::context::Context;
use super::hello::{Accepted, Kind};
use super::stats::PeerStats;
use crate::runtime::{self, Instant};

/// Pause after the first failure; each further one doubles it, up to an election timeout.
const FIRST_PAUSE: Duration = Duration::from_millis(10);

/// Manages the connection to one member for one kind of traffic. A link has three states:
///
/// ```text
///  Down --- connection() after the pause ---> Opening --- handshake ---> Up
///   ^                                            |                        |
///   +------------------ failed ------------------+-------- lost ----------+
/// ```
pub(crate) struct Link {
    context: Arc<Context>,
    stats: Arc<PeerStats>,
    target: u64,
    kind: Kind,
    state: Mutex<LinkState>,
    changed: Notify,
}

enum LinkState {
    /// There is no connection, and none is opened before `until`.
    Down {
        until: Instant,
        failures: u32,
        why: String,
    },
    Opening,
    Up(Arc<Connection>),
}

impl Link {
    /// Creates a link to the member with the id `target`. It does not connect yet.
    pub(crate) fn new(context: Arc<Context>, stats: Arc<PeerStats>, target: u64, kind: Kind) -> Arc<Self> {
        let state = LinkState::Down { until: runtime::now(), failures: 0, why: "not tried yet".into() };
        Arc::new(Self { context, stats, target, kind, state: Mutex::new(state), changed: Notify::new() })
    }

    /// Returns the open connection. If there is none, connects and waits for at most two election timeouts. A slower
    /// attempt goes on, for later callers. During the pause after a failure, the call fails at once. The error is the
    /// reason for the last failure.
    pub(crate) async fn connection(self: &Arc<Self>) -> Result<Arc<Connection>, String> {
        if let LinkState::Up(connection) = &*self.state.lock()
            && connection.is_open()
        {
            return Ok(connection.clone());
        }
        let patience = self.context.patience();
        let connected = Box::pin(runtime::timeout(patience, self.connect())).await;
        connected.unwrap_or_else(|| Err(format!("no connection within {patience:?}; the attempt goes on")))
    }

    /// Whether there is an open connection.
    pub(crate) fn is_up(&self) -> bool {
        matches!(&*self.state.lock(), LinkState::Up(connection) if connection.is_open())
    }

    async fn connect(self: &Arc<Self>) -> Result<Arc<Connection>, String> {
        let mut has_waited = false;
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.state.lock();
                match &*state {
                    LinkState::Up(connection) if connection.is_open() => return Ok(connection.clone()),
                    LinkState::Up(_) | LinkState::Opening => {}
                    LinkState::Down { until, why, .. } if has_waited || runtime::now() < *until => {
                        return Err(why.clone());
                    }
                    LinkState::Down { failures, .. } => {
                        let failures = *failures;
                        *state = LinkState::Opening;
                        let link = self.clone();
                        runtime::spawn(async move { link.open_and_run(failures).await });
                    }
                }
            }
            changed.await;
            has_waited = true;
        }
    }

    /// Waits until the pause after a failure is over.
    pub(crate) async fn wait_for_next_try(&self) {
        loop {
            let changed = self.changed.notified();
            let left = match &*self.state.lock() {
                LinkState::Down { until, .. } => until.saturating_duration_since(runtime::now()),
                _ => return,
            };
            if left.is_zero() {
                return;
            }
            runtime::timeout(left, changed).await;
        }
    }

    /// Ends the pause after a failure. Called when the other member has connected to this one, and so is probably
    /// reachable again.
    pub(crate) fn end_pause(&self) {
        if let LinkState::Down { until, .. } = &mut *self.state.lock() {
            *until = runtime::now();
            self.changed.notify_waiters();
        }
    }

    /// Closes the current connection, if there is one, with the reason `why`. The link can connect again later.
    pub(crate) fn close(&self, why: &str) {
        let connection = match &*self.state.lock() {
            LinkState::Up(connection) => connection.clone(),
            _ => return,
        };
        connection.close(why);
    }

    async fn open_and_run(self: Arc<Self>, failures: u32) {
        let context = &self.context;
        let Accepted { reader, writer, id } = match context.open(self.target, self.kind).await {
            Ok(opened) => opened,
            Err(error) => {
                self.stats.lock().sent_failures += 1;
                let until = runtime::now() + context.pause(FIRST_PAUSE, failures);
                let (failures, why) = (failures.saturating_add(1), error.to_string());
                return self.set(LinkState::Down { until, failures, why });
            }
        };
        let connection = Connection::new(context.clone(), self.target, self.kind, id, self.stats.clone());
        context.note_open(self.target, &self.stats);
        self.set(LinkState::Up(connection.clone()));
        let why = connection.run(reader, writer).await;
        context.note_lost(self.target, self.kind, &self.stats, &why);
        context.shared.pending.note_closed(connection.number);
        // A short pause, because the other member may accept connections and drop them.
        let until = runtime::now() + context.pause(FIRST_PAUSE, 0);
        self.set(LinkState::Down { until, failures: 1, why });
    }

    fn set(&self, state: LinkState) {
        *self.state.lock() = state;
        self.changed.notify_waiters();
    }
}
