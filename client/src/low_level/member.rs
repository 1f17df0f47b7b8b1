//! The client's view of one cluster member: the connections to it, and whether it currently responds.
//!
//! The pool in `channel` has one [`Member`] for each endpoint, and sends calls to those with the best
//! [rank](Member::rank). Connections are opened by background tasks, so an attempt outlives the call that began it.

use std::{
    io,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::BoxFuture;
use hyper::{
    Request, Response, Uri,
    header::{HeaderValue, USER_AGENT},
};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tonic::{
    ConnectError,
    body::Body,
    codegen::{Service, StdError},
};

use super::{
    config::Config,
    connection::{Activity, Connection, ObservedBody},
    dial::Dialer,
    error::ClientError,
};

/// The rank of a member; calls prefer the lowest. A member that nobody has tried to reach yet is `GOOD`.
const GOOD: u8 = 0;
const CONNECTING: u8 = 1;
const LOST: u8 = 2;

/// A dial that has timed out continues for this many further connect timeouts, so that a retry can use it. Otherwise a
/// slow link would never get a connection. With the default, that makes the 20 seconds that gRPC allows.
const LATE_DIAL_TIMEOUTS: u32 = 9;

/// The address, the connections and the health of one member.
#[derive(Debug)]
pub(crate) struct Member {
    dialer: Dialer,
    origin: Uri,
    config: Arc<Config>,
    /// See [`ClientBuilder::operator`](crate::ClientBuilder::operator).
    is_operator: bool,
    /// The runtime of the connections and of `tasks`.
    runtime: Handle,
    rank: AtomicU8,
    slots: Vec<watch::Sender<Slot>>,
    is_searching: AtomicBool,
    tasks: Mutex<JoinSet<()>>,
}

/// The place of one connection.
#[derive(Debug, Default)]
struct Slot {
    connection: Option<Connection>,
    is_dialing: bool,
    /// When the last attempt to connect ended, and its result.
    last_dial: Option<(Instant, Result<(), String>)>,
}

impl Member {
    /// Creates a member with room for `slots` connections, without connecting. Must be called inside a tokio runtime.
    pub(crate) fn new(
        dialer: Dialer,
        config: Arc<Config>,
        slots: usize,
        is_operator: bool,
    ) -> Result<Self, ClientError> {
        let origin = format!("{}://{}", dialer.scheme(), dialer.authority()).parse();
        Ok(Self {
            origin: origin.map_err(|error| ClientError::Config(format!("endpoint {dialer}: {error}")))?,
            dialer,
            config,
            is_operator,
            runtime: Handle::current(),
            rank: AtomicU8::new(GOOD),
            slots: (0..slots).map(|_| watch::Sender::default()).collect(),
            is_searching: AtomicBool::new(false),
            tasks: Mutex::default(),
        })
    }

    /// The health of the member: 0 if it is healthy or untried, 1 while a connection is being opened, and 2 if it [is
    /// lost](Self::is_lost). Calls prefer the members with the lowest rank.
    pub(crate) fn rank(&self) -> u8 {
        self.rank.load(Ordering::Relaxed)
    }

    /// Whether calls should avoid the member, because the last attempt to connect has failed or a caller has
    /// [suspected](Self::suspect) it since.
    pub(crate) fn is_lost(&self) -> bool {
        self.rank() == LOST
    }

    /// Marks the member as lost, because it has been silent for too long, has no leader or is a learner. Calls prefer
    /// other members until it answers on a new connection or serves a call again.
    pub(crate) fn suspect(&self) {
        self.rank.store(LOST, Ordering::Relaxed);
    }

    /// Marks the member as healthy, because it has served a call.
    pub(crate) fn trust(&self) {
        self.rank.store(GOOD, Ordering::Relaxed);
    }

    /// The member's address, for log lines and error texts.
    pub(crate) fn address(&self) -> &Dialer {
        &self.dialer
    }

    pub(crate) fn is_connected(&self, slot: usize) -> bool {
        self.slots[slot].borrow().connection.as_ref().is_some_and(Connection::is_usable)
    }

    /// Returns the connection in `slot`, which is opened first if necessary, or the reason why there is none.
    pub(crate) async fn connect(self: &Arc<Self>, slot: usize) -> Result<Connection, String> {
        if !self.is_connected(slot) {
            self.dial(slot).await?;
        }
        Ok(self.slots[slot].borrow().connection.clone().expect("a successful dial leaves a connection"))
    }

    /// Returns whether the member answers on a new connection, which distinguishes a slow member from a frozen one. The
    /// result of a dial that has ended after `since` is reused, so that many slow calls share one probe.
    pub(crate) async fn probe(self: &Arc<Self>, since: Instant) -> bool {
        let last_dial = self.slots[0].borrow().last_dial.clone();
        match last_dial {
            Some((ended, result)) if ended > since => result.is_ok(),
            _ => matches!(timeout(self.config.connect_timeout, self.dial(0)).await, Ok(Ok(()))),
        }
    }

    /// Checks in the background, after a pause, whether a member that calls avoid answers again.
    pub(crate) fn search(self: &Arc<Self>, slot: usize) {
        if self.is_searching.swap(true, Ordering::Relaxed) {
            return;
        }
        let member = self.clone();
        self.spawn(async move {
            sleep(member.config.backoff_max).await;
            if member.rank() != GOOD {
                // The dial records its result in the rank.
                let _ = member.dial(slot).await;
            }
            member.is_searching.store(false, Ordering::Relaxed);
        });
    }

    /// Ends the background tasks, which keep the member alive.
    pub(crate) fn shut_down(&self) {
        self.tasks().abort_all();
    }

    /// Begins an attempt to connect unless one is in progress, and waits for the next result.
    async fn dial(self: &Arc<Self>, slot: usize) -> Result<(), String> {
        let mut results = self.slots[slot].subscribe();
        let mut was_dialing = false;
        self.slots[slot].send_if_modified(|slot| {
            was_dialing = std::mem::replace(&mut slot.is_dialing, true);
            false
        });
        if !was_dialing {
            // A lost member stays lost until a connection succeeds.
            let _ = self.rank.compare_exchange(GOOD, CONNECTING, Ordering::Relaxed, Ordering::Relaxed);
            self.spawn(self.clone().open(slot));
        }
        results.changed().await.expect("the member has the sender");
        results.borrow().last_dial.clone().expect("only results are announced").1
    }

    async fn open(self: Arc<Self>, slot: usize) {
        let limit = self.config.connect_timeout;
        let mut dialed = pin!(self.dialer.connect());
        let Ok(stream) = timeout(limit, &mut dialed).await else {
            self.record(slot, Err(io::Error::other(format!("no connection within {limit:?}"))));
            let late = async { Connection::establish(dialed.await?, &self.config, self.is_operator).await };
            if let Ok(Ok(connection)) = timeout(limit.saturating_mul(LATE_DIAL_TIMEOUTS), late).await {
                self.record(slot, Ok(connection));
            }
            return;
        };
        // A starting member sends its preface late. It may stay silent as long as an established connection may.
        let silence_max = self.config.keepalive_interval.saturating_add(self.config.keepalive_timeout).max(limit);
        let established =
            timeout(silence_max, async { Connection::establish(stream?, &self.config, self.is_operator).await });
        let established = when_overdue(limit, || self.suspect(), established).await;
        let silent = |_| Err(io::Error::other(format!("no answer within {silence_max:?}")));
        self.record(slot, established.unwrap_or_else(silent));
    }

    /// Announces the result of a dial. A new connection replaces one that has stalled, for example because a firewall
    /// has forgotten it.
    fn record(&self, slot: usize, dialed: io::Result<Connection>) {
        self.rank.store(if dialed.is_ok() { GOOD } else { LOST }, Ordering::Relaxed);
        self.slots[slot].send_modify(|slot| {
            slot.is_dialing = false;
            slot.last_dial = Some((Instant::now(), dialed.as_ref().map(|_| ()).map_err(ToString::to_string)));
            if dialed.is_ok() && slot.connection.as_ref().is_none_or(|old| !old.is_usable() || old.is_stalled()) {
                slot.connection = dialed.ok();
            }
        });
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_on(task, &self.runtime);
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Awaits `future` to its end, and calls `react` if it is still pending after `limit`.
pub(crate) async fn when_overdue<T>(limit: Duration, react: impl FnOnce(), future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    if let Ok(output) = timeout(limit, &mut future).await {
        return output;
    }
    react();
    future.await
}

/// The transport for one attempt of a call: one connection of one member. Tonic's clients send their requests to it.
#[derive(Clone, Debug)]
pub(crate) struct Channel {
    pub(crate) member: Arc<Member>,
    pub(crate) slot: usize,
    pub(crate) activity: Arc<Activity>,
}

impl Channel {
    /// Reports that a response is overdue. New calls avoid the member, but those in progress continue.
    pub(crate) fn report_silence(&self) {
        if let Some(connection) = &self.member.slots[self.slot].borrow().connection {
            connection.mark_stalled();
        }
        self.member.suspect();
        self.member.search(self.slot);
    }

    /// Whether nothing has arrived on the connection since [`Self::report_silence`].
    pub(crate) fn is_stalled(&self) -> bool {
        self.member.slots[self.slot].borrow().connection.as_ref().is_some_and(Connection::is_stalled)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<ObservedBody>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        const AGENT: &str = concat!("daymark-client/", env!("CARGO_PKG_VERSION"));
        let Self { member, slot, activity } = self.clone();
        Box::pin(async move {
            let mut uri = member.origin.clone().into_parts();
            uri.path_and_query = request.uri().path_and_query().cloned();
            *request.uri_mut() = Uri::from_parts(uri)?;
            request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
            let connection = member.connect(slot).await.map_err(|cause| ConnectError(cause.into()))?;
            Ok(connection.send(request, activity).await?)
        })
    }
}
