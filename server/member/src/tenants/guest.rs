//! [`Guest`], one tenant on one net thread: its front end, and its turns at the queues that it shares with all others.
//! A guest is made at the tenant's first call on the thread, and dropped when it has been idle for a while.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::memory::Use;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::rpc::{Scope, Writes};
use daymark_state::auth::table::ITEM_BYTES;
use daymark_state::check;
use daymark_state::published::tenancy;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::AbortHandle;

use super::Hosted;
use crate::frontend::Frontend;

/// A tenant has at most so many writes between its queue and their answers, times its weight. So whenever the log is
/// the bottleneck, each batch has the same share of every busy tenant, and a quiet one waits for few commands.
const WINDOW_WRITES: u32 = 64;
/// The weight of a tenant while no other one writes on its thread. Small batches would cost it half as much CPU again.
const WEIGHT_ALONE: u32 = 16;
/// The users and roles of a tenant take at most this much, within its quota. Every member keeps them in memory.
const USERS_BYTES_MAX: u64 = 8 << 20;
/// A write counts once more for each so many bytes.
const WINDOW_WRITE_BYTES: usize = 2 << 10;

/// Whether several tenants write on one net thread.
#[derive(Default)]
pub(super) struct Writers {
    /// The id of the tenant that wrote last.
    last: Cell<u64>,
    /// For so many more sweeps they count as several.
    rivalry: Cell<u32>,
}

impl Writers {
    /// Call this about once a second.
    pub fn sweep(&self) {
        self.rivalry.set(self.rivalry.get().saturating_sub(1));
    }

    /// Notes a write of the tenant `id`, and returns whether others have lately written, too.
    fn has_rivals(&self, id: u64) -> bool {
        if ![0, id].contains(&self.last.replace(id)) {
            self.rivalry.set(2);
        }
        self.rivalry.get() > 0
    }
}

/// A tenant on this net thread.
pub(super) struct Guest {
    pub hosted: Arc<Hosted>,
    pub frontend: Rc<Frontend>,
    /// Sweeps since the last use.
    pub idle_sweeps: Cell<u32>,
    writers: Rc<Writers>,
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
    pub fn new(zero: &Frontend, hosted: Arc<Hosted>, writers: Rc<Writers>) -> Self {
        let frontend = zero.for_tenant(hosted.shared.clone());
        let events = tokio::task::spawn_local(frontend.clone().run_for_tenant()).abort_handle();
        let (idle_sweeps, waiting_bytes, streams) = Default::default();
        let window = RefCell::new((0, Arc::new(Semaphore::new(0))));
        Self { hosted, frontend, idle_sweeps, writers, window, waiting_bytes, streams, events }
    }

    /// Answers a call that has passed the gate.
    pub async fn call(&self, context: &Context, request: Request) -> Result<Reply, Error> {
        let gate = &self.hosted.gate;
        if request.rpc().scope() != Scope::Store {
            return Err(Error::NotInTenant);
        }
        let _window = match written_bytes(&request) {
            Some(bytes) => Some(self.turn_to_write(bytes).await?),
            None => None,
        };
        let _users = match request.rpc().writes() == Writes::Users && !context.caller.is_host {
            true => Some(Box::pin(self.turn_to_change_users(&request)).await?),
            false => None,
        };
        match self.frontend.call(context, request).await {
            Ok(Reply::MemberList(mut list)) => {
                if let Some(host) = context.caller.route.as_ref().and_then(|route| route.host.as_deref()) {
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

    /// Waits for the tenant's earlier logins and changes of users, and fails if it has no space for what `request` adds.
    async fn turn_to_change_users(&self, request: &Request) -> Result<SemaphorePermit<'_>, Error> {
        let (gate, published) = (&self.hosted.gate, &self.hosted.shared.published);
        let turn = gate.users.acquire().await.map_err(|_| Error::Stopped)?;
        let added_bytes = match request {
            Request::UserAdd(add) => add.encoded_len(),
            Request::UserChangePassword(change) if change.hashed_password.len() > ITEM_BYTES => change.encoded_len(),
            Request::UserGrantRole(grant) => grant.encoded_len(),
            Request::RoleAdd(add) => add.encoded_len(),
            Request::RoleGrantPermission(grant) => grant.encoded_len(),
            _ => return Ok(turn),
        };
        let bytes = (published.auth.load().bytes() + ITEM_BYTES + added_bytes) as u64;
        let quota_bytes = gate.tenancy.setting(|settings| tenancy::limit(settings.quota_bytes));
        match () {
            () if bytes > USERS_BYTES_MAX => Err(gate.refuse(Error::TooManyUsers, "users")),
            () if published.size.data_bytes() + bytes > quota_bytes => Err(gate.refuse(Error::NoSpace, "quota_bytes")),
            () => Ok(turn),
        }
    }

    /// Counts a stream for as long as the result is held.
    pub fn open_stream(&self) -> Result<Counted<'_>, Error> {
        let streams_max = daymark_net::streams_of_thread_max(self.hosted.shared.published.threads.len()) / 4;
        Counted::within(&self.streams, 1, streams_max)
            .ok_or_else(|| self.hosted.gate.refuse(Error::TooManyStreams, "streams"))
    }

    async fn turn_to_write(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Error> {
        let gate = &self.hosted.gate;
        let weight = || gate.tenancy.setting(|settings| settings.weight.max(1) as u32);
        let has_rivals = self.writers.has_rivals(gate.tenancy.id);
        let size = WINDOW_WRITES * if has_rivals { weight() } else { WEIGHT_ALONE };
        if self.window.borrow().0 != size {
            self.window.replace((size, Arc::new(Semaphore::new(size as usize))));
        }
        // A larger request keeps its memory in the transport while it waits, so flow control slows its client down.
        let waiting = Counted::within(&self.waiting_bytes, WINDOW_WRITE_BYTES, Use::WaitingWrites.bytes());
        let _waiting = waiting.ok_or_else(|| gate.refuse(Error::TooManyRequests, "weight"))?;
        let (places, window) = (size.min(1 + (bytes / WINDOW_WRITE_BYTES) as u32), self.window.borrow().1.clone());
        match window.clone().try_acquire_many_owned(places) {
            Ok(turn) => Ok(turn),
            Err(_) => Box::pin(window.acquire_many_owned(places)).await.map_err(|_| Error::Stopped),
        }
    }

    /// Whether the tenant's own alarm refuses its writes, and not a full disk.
    fn is_at_quota(&self) -> bool {
        self.hosted.shared.published.alarms.load().iter().any(|alarm| alarm.alarm == pb::AlarmType::Nospace as i32)
    }
}

/// About what a request adds to the log; `None` if it needs no turn in the window.
pub(super) fn written_bytes(request: &Request) -> Option<usize> {
    match request {
        Request::Put(put) => Some(put.key.len() + put.value.len()),
        Request::DeleteRange(delete) => Some(delete.key.len() + delete.range_end.len()),
        Request::Txn(txn) => (!check::is_read_only(txn)).then(|| txn.encoded_len()),
        // There are no more of these than grants, and they may come before other writes.
        Request::LeaseRevoke(_) => None,
        request => match request.rpc().writes() {
            Writes::Data | Writes::History | Writes::Tables | Writes::ByRequest => Some(0),
            // Changes of users take turns of their own, and a lock may wait for days.
            Writes::Nothing | Writes::Users | Writes::Indirectly => None,
        },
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
