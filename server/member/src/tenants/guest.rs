//! [`Guest`], one tenant on one net thread: its front end, and its turns at the queues that it shares with all others.
//! A guest is made at the tenant's first call on the thread, and dropped when it has been idle for a while.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::check;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;

use super::Hosted;
use crate::frontend::Frontend;

/// A tenant has at most so many writes between its queue and their answers, times its weight. So whenever the log is
/// the bottleneck, each batch has the same share of every busy tenant, and a quiet one waits for few commands.
const WINDOW_WRITES: u32 = 64;
/// A write counts once more for each so many bytes.
const WINDOW_WRITE_BYTES: usize = 2 << 10;
/// The bytes of a tenant's writes that may wait for its window. Each counts at least [`WINDOW_WRITE_BYTES`].
const WAITING_BYTES_MAX: usize = 32 << 20;
/// A quarter of the streams of a thread.
const STREAMS_MAX: usize = daymark_net::STREAMS_OF_THREAD_MAX / 4;

/// A tenant on this net thread.
pub(super) struct Guest {
    pub hosted: Arc<Hosted>,
    pub frontend: Rc<Frontend>,
    /// Ticks since the last use.
    pub idle_ticks: Cell<u32>,
    /// The size of the window, and its free places.
    window: RefCell<(u32, Arc<Semaphore>)>,
    waiting_bytes: Cell<usize>,
    streams: Cell<usize>,
    events: AbortHandle,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.events.abort();
    }
}

/// Takes an amount off a count when it is dropped.
pub(super) struct Counted<'a>(&'a Cell<usize>, usize);

impl<'a> Counted<'a> {
    fn within(count: &'a Cell<usize>, amount: usize, max: usize) -> Option<Self> {
        (count.get() < max).then(|| {
            count.set(count.get() + amount);
            Self(count, amount)
        })
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

impl Guest {
    /// Makes the tenant `hosted` a guest of the thread whose tenant zero has the front end `zero`.
    pub fn new(zero: &Frontend, hosted: Arc<Hosted>) -> Self {
        let frontend = zero.for_tenant(hosted.shared.clone());
        let (record, gate) = (frontend.engine.borrow().on_events.clone(), hosted.gate.clone());
        frontend.engine.borrow_mut().on_events = Rc::new(move |sink, bytes, range| {
            record(sink, bytes, range);
            gate.charge(bytes);
        });
        let events = tokio::task::spawn_local(frontend.clone().run_for_tenant()).abort_handle();
        let (idle_ticks, waiting_bytes, streams) = Default::default();
        let window = RefCell::new((0, Arc::new(Semaphore::new(0))));
        Self { hosted, frontend, idle_ticks, window, waiting_bytes, streams, events }
    }

    /// Answers a call that has passed the gate.
    pub async fn call(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        let gate = &self.hosted.gate;
        let (_window, _login) = match &request {
            Request::MemberAdd(_) | Request::MemberRemove(_) | Request::MemberUpdate(_) => {
                return Err(Error::NotInTenant);
            }
            Request::MemberPromote(_) | Request::MoveLeader(_) | Request::Downgrade(_) => {
                return Err(Error::NotInTenant);
            }
            Request::ReplicaAdd(_) | Request::ReplicaDemote(_) | Request::ReplicaList(_) => {
                return Err(Error::NotInTenant);
            }
            Request::Top(_) => return Err(Error::NotInTenant),
            request if super::admin::is_for_tenants(request) => return Err(Error::NotInTenant),
            Request::Authenticate(_) | Request::UserAdd(_) | Request::UserChangePassword(_) => {
                (None, gate.logins.acquire().await.ok())
            }
            request => match written_bytes(request) {
                Some(bytes) => (Some(self.turn_to_write(bytes).await?), None),
                None => (None, None),
            },
        };
        match self.frontend.call(context, request).await {
            Ok(Reply::MemberList(mut list)) => {
                if let Some(host) = context.route.as_ref().and_then(|route| route.host.as_deref()) {
                    list.members
                        .iter_mut()
                        .flat_map(|member| &mut member.client_ur_ls)
                        .for_each(|url| put_host(url, host));
                }
                Ok(Reply::MemberList(list))
            }
            Err(Error::TooManyLeases) => Err(gate.refuse(Error::TooManyLeases, "max_leases")),
            Err(Error::NoSpace) if self.is_at_quota() => Err(gate.refuse(Error::NoSpace, "quota_bytes")),
            answer => answer,
        }
    }

    /// Counts a stream for as long as the result is held.
    pub fn open_stream(&self) -> Result<Counted<'_>, Error> {
        Counted::within(&self.streams, 1, STREAMS_MAX)
            .ok_or_else(|| self.hosted.gate.refuse(Error::TooManyStreams, "streams"))
    }

    async fn turn_to_write(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Error> {
        let gate = &self.hosted.gate;
        let size = WINDOW_WRITES * gate.tenancy.setting(|settings| settings.weight.max(1) as u32);
        if self.window.borrow().0 != size {
            self.window.replace((size, Arc::new(Semaphore::new(size as usize))));
        }
        let waiting = Counted::within(&self.waiting_bytes, bytes.max(WINDOW_WRITE_BYTES), WAITING_BYTES_MAX);
        let _waiting = waiting.ok_or_else(|| gate.refuse(Error::TooManyRequests, "weight"))?;
        let (places, window) = (size.min(1 + (bytes / WINDOW_WRITE_BYTES) as u32), self.window.borrow().1.clone());
        window.acquire_many_owned(places).await.map_err(|_| Error::Stopped)
    }

    /// Whether the tenant's own alarm refuses its writes, and not a full disk.
    fn is_at_quota(&self) -> bool {
        self.hosted.shared.published.alarms.load().iter().any(|alarm| alarm.alarm == pb::AlarmType::Nospace as i32)
    }
}

/// About what a frequent write adds to the log; `None` for any other request. Revocations need no turn.
fn written_bytes(request: &Request) -> Option<usize> {
    match request {
        Request::Put(put) => Some(put.key.len() + put.value.len()),
        Request::DeleteRange(delete) => Some(delete.key.len() + delete.range_end.len()),
        Request::Txn(txn) if !check::is_read_only(txn) => Some(txn.encoded_len()),
        Request::LeaseGrant(_) | Request::Compact(_) | Request::BookmarkAdvance(_) => Some(0),
        _ => None,
    }
}

/// Replaces the host in a member's `url`. A client that takes its endpoints from the member list would otherwise leave
/// its tenant.
fn put_host(url: &mut String, host: &str) {
    if let Some((scheme, port)) =
        url.split_once("://").zip(url.rsplit_once(':')).map(|((scheme, _), (_, port))| (scheme, port))
        && scheme.starts_with("http")
    {
        *url = format!("{scheme}://{host}:{port}");
    }
}
