//! The client's view of one cluster member: how to connect to it, and whether it currently responds.
//!
//! The connection pool in `channel` has one [`Member`] for each endpoint, and sends calls to those with the best
//! [rank](Member::rank). Tonic opens its connections through [`Connector`], so every attempt to connect updates the
//! rank.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::Handle,
    task::JoinHandle,
    time::Instant,
};
use tonic::codegen::{Service, http::Uri};

use super::{
    config::Config,
    dial::{Dialer, Stream},
};

/// The rank of a member; calls prefer the lowest. A member that nobody has tried to reach yet is `GOOD`.
const GOOD: u8 = 0;
const CONNECTING: u8 = 1;
const LOST: u8 = 2;

/// By how much an attempt may exceed its time limit. If it takes longer, nobody has polled it for a while.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The first bytes of an HTTP/2 client: the preface and empty settings. A server answers with its own settings.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The greeting before a new connection may take the limit of a connection divided by this. Silence says nothing: a
/// member that is starting answers later.
const GREETING_SHARE: u32 = 4;

/// The address and the health of one member. All connections to that member share this value.
#[derive(Debug)]
pub(crate) struct Member {
    dialer: Dialer,
    /// How long an attempt to connect may take. Tonic's own limit is not used, because its error does not say that
    /// nothing was sent.
    limit: Duration,
    /// Pause before each background check; see [`Member::search`].
    pause: Duration,
    /// The runtime on which the background check runs.
    runtime: Handle,
    rank: AtomicU8,
    /// When the last attempt ended, if it ran out of time.
    timed_out_at: Mutex<Option<Instant>>,
    /// The task that checks whether the member answers again.
    search: Mutex<Option<JoinHandle<()>>>,
    /// Locked during a probe. Has the end and the outcome of the last one.
    probe: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

impl Member {
    /// Creates a member that counts as healthy, without connecting to it. Must be called inside a tokio runtime.
    pub(crate) fn new(dialer: Dialer, config: &Config) -> Self {
        Self {
            dialer,
            limit: config.connect_timeout,
            pause: config.backoff_max,
            runtime: Handle::current(),
            rank: AtomicU8::new(GOOD),
            timed_out_at: Mutex::default(),
            search: Mutex::default(),
            probe: tokio::sync::Mutex::default(),
        }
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
    /// other members until it accepts a connection or serves a call again.
    pub(crate) fn suspect(&self) {
        self.rank.store(LOST, Ordering::Relaxed);
    }

    /// Marks the member as healthy, because it has served a call.
    pub(crate) fn trust(&self) {
        self.rank.store(GOOD, Ordering::Relaxed);
    }

    /// Returns whether the member answers on a new connection, which distinguishes a slow member from a frozen one.
    /// Calls avoid the member during the probe. If another probe has ended after `since`, its result is reused, so that
    /// many slow calls share one probe.
    pub(crate) async fn probe(&self, since: Instant) -> bool {
        let mut last = self.probe.lock().await;
        if let Some((_, has_answered)) = last.filter(|(ended, _)| *ended > since) {
            return has_answered;
        }
        self.suspect();
        let has_answered = self.connect(true).await.is_ok();
        *last = Some((Instant::now(), has_answered));
        has_answered
    }

    /// The member's address, for log lines and error texts.
    pub(crate) fn address(&self) -> &Dialer {
        &self.dialer
    }

    /// Starts a background task that checks, after a pause, whether a member that calls avoid answers again. That way
    /// no call has to wait for the check. Does nothing if such a task is already running.
    pub(crate) fn search(self: &Arc<Self>) {
        let mut search = self.search.lock().expect("nobody panics while holding it");
        if search.as_ref().is_some_and(|search| !search.is_finished()) {
            return;
        }
        let member = self.clone();
        *search = Some(self.runtime.spawn(async move {
            tokio::time::sleep(member.pause).await;
            if member.rank() != GOOD {
                // `connect` records the outcome.
                let _ = member.connect(true).await;
            }
        }));
    }

    /// Opens a connection. With `greets` it also waits for the server's first byte, because the system accepts
    /// connections even for a frozen process.
    async fn open(&self, greets: bool) -> io::Result<Stream> {
        let mut stream = self.dialer.connect().await?;
        if greets {
            stream.write_all(GREETING).await?;
            stream.read_u8().await?;
        }
        Ok(stream)
    }

    /// Like [`Member::open`], within the time limit. Records the outcome as the member's rank.
    async fn connect(&self, greets: bool) -> io::Result<Stream> {
        let outcome = loop {
            let begun = Instant::now();
            let outcome = tokio::time::timeout(self.limit, self.open(greets)).await;
            // Tonic polls an attempt only while a call waits for it. An attempt that was not polled for a while says
            // nothing about the member, so it is repeated.
            if begun.elapsed() <= self.limit.saturating_add(DELAY_MAX) {
                break outcome;
            }
        };
        let timed_out_at = outcome.is_err().then(Instant::now);
        *self.timed_out_at.lock().expect("nobody panics while holding it") = timed_out_at;
        let outcome = outcome.unwrap_or_else(|_| Err(self.too_late()));
        self.rank.store(if outcome.is_ok() { GOOD } else { LOST }, Ordering::Relaxed);
        outcome
    }

    fn has_just_timed_out(&self) -> bool {
        let timed_out_at = *self.timed_out_at.lock().expect("nobody panics while holding it");
        timed_out_at.is_some_and(|at| at.elapsed() < self.limit / 10)
    }

    fn too_late(&self) -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {:?}", self.limit))
    }
}

/// The connector that a tonic channel calls whenever it needs a new connection to the member.
#[derive(Clone, Debug)]
pub(crate) struct Connector {
    member: Arc<Member>,
    /// Whether the channel has asked for a connection before.
    is_used: bool,
}

impl Connector {
    pub(crate) fn new(member: Arc<Member>) -> Self {
        Self { member, is_used: false }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<Stream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (member, is_again) = (self.member.clone(), std::mem::replace(&mut self.is_used, true));
        Box::pin(async move {
            // Several calls may wait for one attempt. If it times out, all of them fail, instead of each waiting for
            // another attempt.
            if member.has_just_timed_out() {
                return Err(member.too_late());
            }
            // A lost member stays lost until a connection succeeds.
            let was_good = member.rank.compare_exchange(GOOD, CONNECTING, Ordering::Relaxed, Ordering::Relaxed).is_ok();
            // A member that has ended a connection may be stopping, while its listener still takes new ones for a moment.
            // A call is sent without waiting for the server, and its outcome would be unknown after the reset. So a
            // connection without a call goes first.
            if is_again
                && was_good
                && let Ok(Err(error)) = tokio::time::timeout(member.limit / GREETING_SHARE, member.open(true)).await
            {
                member.suspect();
                return Err(error);
            }
            member.connect(false).await.map(TokioIo::new)
        })
    }
}
