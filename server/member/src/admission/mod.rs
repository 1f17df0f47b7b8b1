//! The admission of requests. Every call, and every message on a stream that asks for something, passes
//! [`Admission::admit`], whichever transport has brought it and whichever store serves it. Only that function makes an
//! [`Admitted`], which the front end needs to serve a call, and a service to act on a message.
//!
//! A new rule goes into one of its steps, and is written for [`AnyRequest`]. That gives the method, and with it the row
//! of [the table](daymark_core::rpc), and the [keys](AnyRequest::visit_ranges), including those of watchers and of
//! nested transactions. A rule may read the context, the settings, and the published state, which may be behind the
//! log. A rule that all members must decide alike belongs into apply.

pub mod quota;

use std::rc::Rc;
use std::sync::Arc;

use daymark_core::any_request::{AnyRequest, AsAnyRequest};
use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::parts::{self, WireRange};
use daymark_core::request::{Context, Request, StreamRequest};
use daymark_core::rpc::{Rpc, Scope, Writes};
use daymark_raft::Handle;
use daymark_state::check;
use daymark_state::published::Published;
use daymark_state::published::fence::FenceState;
use daymark_state::published::members::Role;
use daymark_state::published::tenancy::is_split;
use tokio::time::Instant;

use crate::access::Access;
use crate::config::requests::Settings;
use crate::peers::wait_leader;
use crate::read::Reader;
use quota::Quota;

const ALL_KEYS: WireRange<'static> = (&[0], &[0]);

/// A member that is cut off holds a call for the election timeout divided by this number, and then gives it back.
const GIVE_BACK_SHARE: u32 = 12;

/// A request that has passed [`Admission::admit`].
#[derive(Debug)]
pub struct Admitted<R> {
    request: R,
    identity: Option<Identity>,
    adds_data: bool,
}

impl<R> Admitted<R> {
    pub fn request(&self) -> &R {
        &self.request
    }

    /// Whether the request counts against the quota.
    pub fn adds_data(&self) -> bool {
        self.adds_data
    }

    pub fn into_request(self) -> R {
        self.request
    }

    /// The request and its user. There is none while authentication is disabled, or if the request needs none.
    pub fn into_parts(self) -> (R, Option<Identity>) {
        (self.request, self.identity)
    }

    /// For the unit tests of services, which have no member.
    #[cfg(test)]
    pub fn unchecked(request: R) -> Self {
        Self { request, identity: None, adds_data: false }
    }
}

/// Whether there is space for what a request may add.
#[derive(Copy, Clone, PartialEq, Eq)]
enum Space {
    AddsNothing,
    Fits,
    OverQuota,
    DiskFull,
}

/// Admits the requests of one store on one net thread.
pub struct Admission {
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    pub reader: Rc<Reader>,
    pub access: Rc<Access>,
    pub quota: Quota,
}

impl Admission {
    /// Decides whether `request` is served. The steps have etcd's order, so that a request with several faults gets the
    /// same error. The router has selected the store by now, and has held the caller to the rate of its tenant.
    #[inline]
    pub async fn admit<R: AsAnyRequest>(&self, context: &Context, request: R) -> Result<Admitted<R>, Error> {
        self.check_is_served(context, request.as_any_request())?;
        // Only etcd's Go client names its API version.
        if context.caller.client_api_version.is_some() && self.raft.is_cut_off() {
            Box::pin(self.give_back(request.as_any_request())).await?;
        }
        let space = self.space_for(request.as_any_request());
        if let Space::OverQuota | Space::DiskFull = space {
            Box::pin(self.admit_without_space(context, request.as_any_request(), space)).await?;
        }
        check::any_request(request.as_any_request(), self.settings.max_txn_ops)?;
        if check::any_needs_read_barrier(request.as_any_request()) {
            self.catch_up(context, request.as_any_request().rpc()).await?;
        }
        let identity = self.access.authorize(context, request.as_any_request()).await?;
        self.check_is_not_split_off(context, request.as_any_request())?;
        Ok(Admitted { request, identity, adds_data: space == Space::Fits })
    }

    /// Whether this member serves such a request now.
    #[inline]
    fn check_is_served(&self, context: &Context, request: AnyRequest<'_>) -> Result<(), Error> {
        if self.published.role() == Role::Learner && !check::is_for_learners(request) {
            return Err(Error::NotForLearners);
        }
        match request {
            AnyRequest::Method(rpc) if rpc.scope() == Scope::Transport => Ok(()),
            // A unary call learns of a move from its barrier or from apply. A snapshot is the state of this member.
            AnyRequest::Unary(_) | AnyRequest::ServerStream(StreamRequest::Snapshot(_)) => self.check_context(context),
            AnyRequest::ServerStream(_) | AnyRequest::Method(_) => {
                self.check_not_moved(context)?;
                self.check_context(context)
            }
            // An open stream outlasts an election. The front end ends it if the store moves or no leader is found.
            AnyRequest::WatchCreate(_) | AnyRequest::LeaseRenewal(_) | AnyRequest::BookmarkStart(_) => Ok(()),
        }
    }

    /// Refuses a call of etcd's Go client that needs the leader which this member has lost. That client takes turns among
    /// its endpoints, so it would keep sending a share of its calls here. It retries even a write after `DeadlineExceeded`,
    /// at its next endpoint, up to 100 times. Because each attempt waits a moment first, a client without another endpoint
    /// goes on for longer than the request timeout.
    async fn give_back(&self, request: AnyRequest<'_>) -> Result<(), Error> {
        let needs_leader = match request {
            AnyRequest::Unary(Request::Txn(txn)) => !(check::is_read_only(txn) && check::is_serializable(txn)),
            // Their services turn to the leader themselves.
            AnyRequest::Unary(Request::MemberList(list)) => list.linearizable,
            AnyRequest::Unary(Request::LeaseTimeToLive(_)) => true,
            // An operator learns more from the checks of a reconfiguration, which name the lost quorum at once.
            AnyRequest::Unary(Request::MemberAdd(_) | Request::MemberRemove(_) | Request::MemberPromote(_)) => false,
            AnyRequest::Unary(unary) => unary.rpc().writes() != Writes::Nothing || check::needs_read_barrier(unary),
            _ => false,
        };
        if !needs_leader {
            return Ok(());
        }
        let deadline = Instant::now() + self.settings.election / GIVE_BACK_SHARE;
        wait_leader(&self.raft, deadline).await.map(drop).map_err(|_| Error::DeadlineExceeded)
    }

    /// Fails if the client's API version is invalid, or if the call requires a leader and there is none. While a
    /// majority is changing its leader, the call waits for the new one like any other.
    pub fn check_context(&self, context: &Context) -> Result<(), Error> {
        if matches!(context.caller.client_api_version, Some(Err(_))) {
            return Err(Error::InvalidClientApiVersion);
        }
        if context.caller.requires_leader && !self.raft.is_changing_leader() && !self.reader.has_leader() {
            return Err(Error::NoLeader);
        }
        Ok(())
    }

    /// Fails if the store has moved, unless the host looks at what a tenant has left.
    #[inline]
    pub fn check_not_moved(&self, context: &Context) -> Result<(), Error> {
        let has_moved = self.published.fence.state() == FenceState::Moved;
        if has_moved && !context.caller.reads_remains() { Err(Error::Moved) } else { Ok(()) }
    }

    #[inline]
    fn space_for(&self, request: AnyRequest<'_>) -> Space {
        // Streams write only through unary calls of their own.
        let AnyRequest::Unary(request) = request else { return Space::AddsNothing };
        if check::disk_space(request, self.published.disk_space()).is_err() {
            return Space::DiskFull;
        }
        match quota::added_bytes(request) {
            0 => Space::AddsNothing,
            bytes if self.quota.fits(bytes) => Space::Fits,
            _ => Space::OverQuota,
        }
    }

    /// Refuses a request for which there is no space, unless it is a `Create` of a bookmark that exists and is not
    /// lost. That adds no data. A consumer begins with it, and frees space only afterwards, by acknowledging events.
    async fn admit_without_space(&self, context: &Context, request: AnyRequest<'_>, space: Space) -> Result<(), Error> {
        let AnyRequest::Unary(unary) = request else { return Err(Error::NoSpace) };
        check::any_request(request, self.settings.max_txn_ops).map_err(|_| Error::NoSpace)?;
        if let Request::BookmarkCreate(create) = unary {
            // A caller without the right does not learn whether the bookmark exists.
            self.access.authorize(context, request).await?;
            if self.reader.is_bookmark_live(context, &create.name).await? {
                return Ok(());
            }
        }
        // The alarm stops all writes of the cluster, so only a request that would have been served raises it.
        if space == Space::OverQuota && self.access.authorize(context, request).await.is_ok() {
            self.quota.report_refusal(quota::added_bytes(unary)).await;
        }
        Err(Error::NoSpace)
    }

    /// Waits until the state is current. That includes the rights of the caller, and whether the store has moved.
    async fn catch_up(&self, context: &Context, rpc: Rpc) -> Result<(), Error> {
        self.reader.read_barrier(context).await?;
        // Root has to log in to take a move back.
        let is_login = matches!(rpc, Rpc::Authenticate | Rpc::AuthStatus);
        if !is_login && rpc.scope() == Scope::Store { self.check_not_moved(context) } else { Ok(()) }
    }

    /// Fails if a stream needs keys that a split has taken from this tenant, unless the host looks at what is left. A
    /// long response is checked again at its end.
    #[inline]
    pub fn check_is_not_split_off(&self, context: &Context, request: AnyRequest<'_>) -> Result<(), Error> {
        let Some(tenancy) = &self.published.tenant else { return Ok(()) };
        let mut is_elsewhere = false;
        match request {
            // The router sends such a call on before it takes a turn of this tenant, see `tenants/whole.rs`.
            AnyRequest::Unary(_) => {}
            AnyRequest::ServerStream(StreamRequest::Snapshot(_)) => {
                if is_split(&tenancy.record()) && !context.caller.aware.parts {
                    let is_forwarded = context.caller.route.as_ref().is_some_and(|route| route.forwarded_to.is_some());
                    return Err(if is_forwarded { Error::Moved } else { Error::TenantSplit });
                }
            }
            _ if parts::needs_whole_tenant(request.rpc()) => is_elsewhere = tenancy.check_range(ALL_KEYS).is_err(),
            _ => request.visit_ranges(&mut |range| is_elsewhere |= tenancy.check_range(range).is_err()),
        }
        if is_elsewhere { context.caller.check_split_off() } else { Ok(()) }
    }
}
