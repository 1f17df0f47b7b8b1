//! [`Context`], all that the code of a call may know beside its request. The transport makes it, and each layer passes
//! it on as an argument.

use std::any::Any;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::error::Error;
use crate::response::{PIECE_BYTES, Reservation, ResponseMemory};
use crate::timeline::{OpenStep, Timeline};

/// How long a call waits at most until its client has read earlier responses.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(300);

/// One call. The default is the member's own work, which is never shed and has no rate.
#[derive(Clone, Default)]
pub struct Context {
    pub caller: Rc<Caller>,
    pub deadline: Deadline,
    /// Set if the call is traced.
    pub trace: Option<Rc<Timeline>>,
    /// Set if the rate of a tenant holds the call back.
    pub account: Option<Arc<dyn Account>>,
    /// The transport's reservation for a request of more than 2 KiB.
    pub request_memory: Weak<Cell<Option<OwnedSemaphorePermit>>>,
}

/// When the client of a call probably gives up. This may refuse work that has not begun, and must not end any.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Deadline {
    /// A stream, or the member's own work. No queue refuses it.
    #[default]
    Exempt,
    /// A unary call without a timeout.
    Never,
    At(Instant),
}

impl Deadline {
    /// The time until the deadline, if there is one.
    #[allow(clippy::disallowed_methods, reason = "only the member that serves the call asks")]
    pub fn time_left(self) -> Option<Duration> {
        let Self::At(deadline) = self else { return None };
        Some(deadline.saturating_duration_since(tokio::time::Instant::now().into_std()))
    }
}

impl From<Caller> for Context {
    fn from(caller: Caller) -> Self {
        Self { caller: Rc::new(caller), ..Self::default() }
    }
}

impl Context {
    /// The same call, with a caller that `change` has altered.
    pub fn with_caller(&self, change: impl FnOnce(&mut Caller)) -> Self {
        let mut context = self.clone();
        change(Rc::make_mut(&mut context.caller));
        context
    }

    /// The part of the context that other threads need.
    pub fn payer(&self) -> Payer {
        Payer { connection: self.caller.peer, account: self.account.clone() }
    }

    /// Begins a step in the trace, which ends when the result is dropped.
    #[inline]
    pub fn step(&self, name: &'static str) -> Option<OpenStep> {
        self.trace.as_ref()?.step(name)
    }

    /// Gives up the reservation for the request, and returns its size. A call does this before it waits for its own
    /// client or rate, because the requests of others wait for that memory.
    pub fn release_request(&self) -> usize {
        self.request_memory.upgrade().and_then(|memory| memory.take()).map_or(0, |permit| permit.num_permits())
    }

    /// Reserves `bytes` for the response. While too much is unread, this waits for up to half of the call's time.
    pub async fn reserve_response(&self, bytes: usize) -> Result<Reservation, Error> {
        let wait = self.deadline.time_left().map_or(RESPONSE_WAIT_MAX, |left| RESPONSE_WAIT_MAX.min(left / 2));
        self.caller.responses().reserve(bytes, wait, || self.release_request()).await
    }

    /// Takes the `result` of work whose response grows, such as a sort. Such work must not wait with what it holds, or two
    /// would wait for each other. So if it ran out of memory, this waits for more than last time, and runs it `again`.
    pub async fn retry_with_more_memory<T>(
        &self,
        mut result: Result<T, Error>,
        again: impl AsyncFn(Reservation) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let memory = self.caller.responses();
        let mut bytes = PIECE_BYTES.min(memory.bytes_max() / 8);
        while matches!(result, Err(Error::AnswersTooLarge(_))) && bytes < memory.call_bytes_max() {
            bytes = memory.call_bytes_max().min(8 * bytes);
            result = again(self.reserve_response(bytes).await?).await;
        }
        result
    }
}

/// Whose turns and rate a long read uses. The default is the member's own work.
#[derive(Clone, Default)]
pub struct Payer {
    pub connection: Option<SocketAddr>,
    pub account: Option<Arc<dyn Account>>,
}

/// What long reads cost a client with a rate.
pub trait Account: Send + Sync {
    /// Waits until the client has paid for its earlier long reads. Call the result with the time that this one took.
    fn begin_long_read(self: Arc<Self>) -> BoxFuture<'static, Box<dyn FnOnce(Duration) + Send>>;
    /// Charges the time of a read that has not waited.
    fn charge(&self, took: Duration);
}

/// Who makes a call, and in which tenant, from the connection and from the gRPC metadata. The calls of a connection share
/// one caller for as long as they have the same metadata.
#[derive(Clone, Default)]
pub struct Caller {
    /// The remote address. Unix sockets and simulations have none.
    pub peer: Option<SocketAddr>,
    /// The auth token. It comes from the metadata `token`, or else from the metadata `authorization` with the prefix
    /// `Bearer ` removed.
    pub token: Option<Bytes>,
    /// The common name of the verified client certificate. Connections without a certificate and calls through the JSON
    /// gateway have none. As in etcd, the name identifies the user if there is no token.
    ///
    /// `access::context_of_user` also sets this field, to the name of a user who is already authenticated, possibly by
    /// a token. So a name here does not prove that the client has a certificate.
    pub certificate_name: Option<Arc<str>>,
    /// Whether the call must fail instead of waiting if there is no leader (metadata `hasleader: true`).
    pub requires_leader: bool,
    /// The metadata `client-api-version`. `Err` holds the raw bytes of a value that is not UTF-8.
    pub client_api_version: Option<Result<String, Bytes>>,
    /// What may select a tenant; `None` if there is nothing of the kind.
    pub route: Option<Arc<Route>>,
    /// Whether the call is in a tenant, and of the host: root of the cluster. Only the code that selects tenants sets
    /// this. The tenant's limits do not count for the host.
    pub is_host: bool,
    /// The states of a tenant that the caller says it handles.
    pub aware: Awareness,
    /// See [`Caller::responses`].
    pub connection_responses: Option<Arc<ResponseMemory>>,
    /// Set once an HTTP/1 client has closed its side of the connection. It may still wait for the response, so its call
    /// goes on. But its write is dropped if it is lost, or still queued at a change of leader.
    pub may_have_gone: Option<Rc<Cell<bool>>>,
}

impl Caller {
    /// Where the responses count that this caller has not read.
    #[inline]
    pub fn responses(&self) -> &Arc<ResponseMemory> {
        static OF_MEMBER: LazyLock<Arc<ResponseMemory>> = LazyLock::new(Arc::default);
        let in_tenant = self.route.as_ref().and_then(|route| route.responses.get());
        in_tenant.or(self.connection_responses.as_ref()).unwrap_or_else(|| &OF_MEMBER)
    }

    /// Whether the caller may read what a moved tenant has left behind.
    pub fn reads_remains(&self) -> bool {
        self.is_host && self.aware.remains
    }

    /// Decides about a call that needs what a split has taken from its store. [`Error::Moved`] makes a proxy look for
    /// the part.
    pub fn check_split_off(&self) -> Result<(), Error> {
        match (self.is_host, self.aware.parts) {
            (true, true) => Ok(()),
            (true, false) => Err(Error::TenantSplit),
            (false, _) => Err(Error::Moved),
        }
    }
}

/// The states of a tenant that a caller handles, from the metadata [`Awareness::HEADER`]. It grants no permission. It
/// lifts the refusals that keep other callers from mistaking a piece or an old copy for the whole, current tenant.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Awareness {
    /// The tenant may be the home or a part of a split tenant.
    pub parts: bool,
    /// The tenant may be what a move has left behind.
    pub remains: bool,
}

impl Awareness {
    /// The name of the metadata.
    pub const HEADER: &str = "daymark-aware";

    /// Parses a list that is separated by commas. Unknown words are ignored.
    pub fn parse(value: &[u8]) -> Self {
        let has = |word: &[u8]| value.split(|byte| *byte == b',').any(|given| given.trim_ascii() == word);
        Self { parts: has(b"parts"), remains: has(b"remains") }
    }
}

/// What a connection says about the tenant that it wants. Its calls share one route for as long as they say the same.
#[derive(Debug, Default)]
pub struct Route {
    /// The name in the header `daymark-tenant`, or else in the host name. It grants nothing.
    pub name: Option<Box<str>>,
    /// The host name, if `name` comes from it.
    pub host: Option<Box<str>>,
    /// The common name of the connection's verified certificate, even where that identifies no user.
    pub client_name: Option<Arc<str>>,
    /// Whether the metadata `daymark-host` says that the caller is a tool of the host. It grants nothing.
    pub claims_host: bool,
    /// Set if a proxy has forwarded the call: the cluster id that the tenant must have. The other fields then describe
    /// the proxy's client.
    pub forwarded_to: Option<u64>,
    /// Closes the connection.
    pub hang_up: Arc<HangUp>,
    /// Belongs to the code that selects tenants. It is dropped with the route, which is how connections are counted.
    pub seat: Mutex<Option<Box<dyn Any + Send>>>,
    /// Set when the route first leads into a tenant, so that its unread responses also count for that tenant.
    pub responses: OnceLock<Arc<ResponseMemory>>,
}

/// Tells the transport to close one connection, after the responses that are under way.
#[derive(Debug, Default)]
pub struct HangUp {
    delay: OnceLock<Duration>,
    ordered: Notify,
}

impl HangUp {
    /// Has the connection closed after `delay`. Only the first order counts.
    pub fn order(&self, delay: Duration) {
        if self.delay.set(delay).is_ok() {
            self.ordered.notify_one();
        }
    }

    /// For the transport: completes when the connection is to be closed.
    #[allow(clippy::disallowed_methods, reason = "only the transport waits here")]
    pub async fn wait(&self) {
        self.ordered.notified().await;
        Box::pin(tokio::time::sleep(self.delay.get().copied().unwrap_or_default())).await;
    }
}

impl std::fmt::Debug for Caller {
    /// The token is left out, because it is as good as a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Caller");
        shown.field("peer", &self.peer).field("has_token", &self.token.is_some());
        shown.field("certificate_name", &self.certificate_name).finish_non_exhaustive()
    }
}
