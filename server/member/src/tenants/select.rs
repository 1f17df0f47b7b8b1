//! Decides in which tenant a call is served, and as whom. This is the one door: a [`Guest`] is handed to a client's call
//! nowhere else.
//!
//! 1. A certificate name that is bound to tenants gets the first of them, or another of them by name, and nothing else.
//! 2. A name grants nothing. The tenant must be open, or the caller must be its user or root of tenant zero.
//! 3. Everything else is for tenant zero.
//!
//! Whether a tenant does not exist or is somebody else's, the caller gets the same error.
//!
//! A call that a proxy has forwarded goes through the same rules, with the proxy's client as the caller. It is never for
//! tenant zero, and never of the host.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, Route};
use daymark_state::apply::registry::Slot;
use daymark_state::auth::authorize;
use daymark_state::published::fence::FenceState;
use daymark_state::published::tenancy::{self, settings};
use tokio::sync::watch;

use super::gate::Seat;
use super::guest::Guest;
use super::kamaji::Kamaji;
use super::router::Router;

/// The user as whom root of tenant zero acts in a tenant. Authentication cannot be enabled without it.
const ROOT: &str = "root";

/// A connection to a tenant that has moved is closed, so that its client asks the load balancer or the name server
/// again. The delay keeps a client that comes back here from doing so in a tight loop.
const MOVED_HANG_UP_DELAY: Duration = Duration::from_secs(1);

/// A call that may enter a tenant.
pub(super) struct Selected {
    pub guest: Rc<Guest>,
    /// The caller, as the tenant sees it.
    pub context: Context,
    pub seat: Arc<Seat>,
    /// Changes when the caller may have lost the right to be here.
    pub access: watch::Receiver<()>,
}

/// Where a route leads, whoever the caller is.
enum Found {
    Zero,
    /// By the certificate, which is proof enough.
    Bound(Option<Arc<Slot>>),
    Named(Option<Arc<Slot>>),
    /// A proxy asks for a tenant that is not here, so its route is outdated.
    Elsewhere,
}

impl Router {
    /// Returns the tenant of a call; `None` for tenant zero.
    pub(super) async fn select(&self, context: &Context) -> Result<Option<Selected>, Error> {
        let Some(route) = &context.caller.route else { return Ok(None) };
        if let Some(user) =
            route.client_name.as_deref().filter(|_| self.tenants.options.kamaji && route.forwarded_to.is_none())
        {
            Box::pin(Kamaji(self).admit(context, user)).await?;
        }
        match self.select_now(context, route).await {
            // The tenant, the token, the setting or the fence may be in an entry that this member has not applied.
            Err(
                Error::NoSuchTenant
                | Error::InvalidAuthToken
                | Error::TenantSuspended
                | Error::TenantChanged
                | Error::Arriving
                | Error::Moved,
            ) => Box::pin(self.select_after_barrier(context, route)).await,
            selected => selected,
        }
    }

    async fn select_after_barrier(&self, context: &Context, route: &Route) -> Result<Option<Selected>, Error> {
        self.zero.admission.check_context(context)?;
        self.zero.reader.read_barrier(context).await?;
        let selected = self.select_now(context, route).await;
        // A connection that names its tenant in a header may have others, too.
        if matches!(selected, Err(Error::Moved)) && (route.name.is_none() || route.host.is_some()) {
            route.hang_up.order(MOVED_HANG_UP_DELAY);
        }
        selected
    }

    /// Lets a caller who is known to be root of tenant zero into the tenant in `slot`. It acts for a client of the
    /// tenant, so it is refused like one during a move.
    pub(super) async fn enter_as_operator(&self, slot: Arc<Slot>, context: &Context) -> Result<Selected, Error> {
        check_fence(&slot, false, false)?;
        let (access, guest) = (slot.tenancy.follow_access(), self.guest(slot).await?);
        let seat = guest.hosted.gate.new_seat(true, false).1;
        Ok(Selected { guest, context: as_root(context, true), seat, access })
    }

    /// Whether the caller shows a token or a certificate of a user with the role root in tenant zero.
    pub(super) fn is_operator(&self, context: &Context) -> bool {
        let caller = self.zero.access.known_caller(context);
        caller.is_some() && authorize::is_root(&self.zero.shared.published.auth.load(), caller.as_ref())
    }

    /// Whether the certificate name `name` leads into tenants, or has done so and is no user of tenant zero.
    pub(super) fn is_bound(&self, name: &str) -> bool {
        let has_tenants = self.tenants.registry.index().clients.get(name).map(|ids| !ids.is_empty());
        has_tenants.is_some_and(|has_tenants| has_tenants || !self.is_user(name))
    }

    /// Answers a login. With a tenant's name it is one of that tenant's user, or else of root of tenant zero. A client
    /// such as etcdctl has one address for its login and its calls.
    pub(super) async fn log_in(&self, context: &Context, login: pb::AuthenticateRequest) -> Result<Reply, Error> {
        let name = login.name.clone();
        let request = Request::Authenticate(login);
        let Some(route) = &context.caller.route else { return self.zero.call(context, request).await };
        self.zero.admission.check_context(context)?;
        self.zero.reader.read_barrier(context).await?;
        let (slot, is_bound) = match self.find(route) {
            Found::Zero => return self.zero.call(context, request).await,
            Found::Bound(slot) => (slot, true),
            Found::Named(slot) => (slot, false),
            Found::Elsewhere => return Err(Error::Moved),
        };
        if let Some(slot) = slot.as_ref().filter(|_| route.forwarded_to.is_some()) {
            check_fence(slot, false, false)?;
        }
        let is_protected = !is_bound && self.zero.access.auth_enabled();
        let mut refusal = if is_protected { Error::AuthenticationFailed } else { Error::NoSuchTenant };
        if let Some(slot) = slot {
            let (is_open, is_suspended) = slot.tenancy.setting(|settings| (settings.open, settings.suspended));
            match self.guest(slot).await?.call(context, request.clone()).await {
                Ok(_) if is_suspended => refusal = Error::TenantSuspended,
                Ok(reply) => return Ok(reply),
                Err(Error::AuthNotEnabled | Error::NoPasswordUser) if is_protected && !is_open => {}
                Err(error) => refusal = error,
            }
        }
        let is_root =
            || self.zero.shared.published.auth.load().user(name.as_bytes()).is_some_and(|user| user.is_root());
        if !is_protected || !is_root() {
            return Err(refusal);
        }
        match self.zero.call(context, request).await {
            Err(Error::AuthenticationFailed | Error::NoPasswordUser) => Err(refusal),
            answer => answer,
        }
    }

    async fn select_now(&self, context: &Context, route: &Route) -> Result<Option<Selected>, Error> {
        let (slot, is_bound) = match self.find(route) {
            Found::Zero => return Ok(None),
            Found::Bound(slot) => (slot.ok_or(Error::NoSuchTenant)?, true),
            Found::Named(slot) => (slot.ok_or_else(|| self.refusal(context))?, false),
            Found::Elsewhere => return Err(Error::Moved),
        };
        // From here on no change is missed, so the record is read afterwards, and checked again.
        let (access, record) = (slot.tenancy.follow_access(), slot.tenancy.record());
        let settings = settings(&record);
        let has_client = |name: &Arc<str>| settings.client_names.iter().any(|bound| **bound == **name);
        if slot.tenancy.is_closed()
            || route.name.as_ref().is_some_and(|name| **name != record.name)
            || (is_bound && !route.client_name.as_ref().is_some_and(has_client))
        {
            return Err(Error::TenantChanged);
        }
        // The proxy has to learn that the tenant is elsewhere, also for a caller whose token is only valid there.
        let is_forwarded = route.forwarded_to.is_some();
        if is_forwarded {
            check_fence(&slot, false, false)?;
        }
        let guest = self.guest(slot).await?;
        let (is_open_to_all, is_operator) = (!self.zero.access.auth_enabled(), !is_bound && self.is_operator(context));
        let inside = if is_operator {
            // The host may read what a move or a split has left behind. Through a proxy it would take that for current.
            as_root(context, !is_forwarded)
        } else {
            // Anybody with a certificate of the same authority could have the name of one of the tenant's users.
            let certificate_name = context.caller.certificate_name.clone().filter(|_| is_bound);
            // Without authentication anybody may administer the tenants, so the claim is enough.
            let is_host = route.claims_host && is_open_to_all && !is_bound;
            context.with_caller(|caller| (caller.certificate_name, caller.is_host) = (certificate_name, is_host))
        };
        let is_let_in = inside.caller.is_host
            || is_operator
            || is_bound
            || settings.open
            || is_open_to_all
            || guest.frontend.access.known_caller(&inside).is_some();
        if !is_let_in {
            return Err(self.refusal(context));
        }
        if settings.suspended && !inside.caller.is_host {
            return Err(Error::TenantSuspended);
        }
        check_fence(&guest.hosted.slot, inside.caller.reads_remains(), inside.caller.is_host && route.claims_host)?;
        let seat = guest.hosted.gate.seat(route, inside.caller.is_host)?;
        route.responses.get_or_init(|| guest.hosted.responses.of_connection());
        Ok(Some(Selected { guest, context: inside, seat, access }))
    }

    fn find(&self, route: &Route) -> Found {
        let index = self.tenants.registry.index();
        let named = route.name.as_deref().map(|name| index.by_name.get(name));
        let bound = route
            .client_name
            .as_deref()
            .and_then(|name| index.clients.get(name).filter(|ids| !ids.is_empty() || !self.is_user(name)));
        if let Some(store) = route.forwarded_to {
            let found = named.flatten().map(|slot| (slot, slot.tenancy.record()));
            let cluster_id = self.zero.shared.published.cluster_id;
            let Some((slot, record)) = found.filter(|(_, record)| tenancy::cluster_id(cluster_id, record) == store)
            else {
                return Found::Elsewhere;
            };
            // By the record, because the client names of a part are not in the index.
            let is_client = |name: &str| settings(&record).client_names.iter().any(|client| client == name);
            return match route.client_name.as_deref().is_some_and(is_client) {
                true => Found::Bound(Some(slot.clone())),
                false if bound.is_some() => Found::Bound(None),
                false => Found::Named(Some(slot.clone())),
            };
        }
        match (bound, named) {
            (None, None) => Found::Zero,
            (None, Some(slot)) => Found::Named(slot.cloned()),
            (Some(ids), Some(slot)) => Found::Bound(slot.filter(|slot| ids.contains(&slot.tenancy.id)).cloned()),
            (Some(ids), None) => {
                let first = ids.first().and_then(|id| index.by_id.get(id));
                Found::Bound(first.filter(|slot| !slot.tenancy.record().filling).cloned())
            }
        }
    }

    fn is_user(&self, name: &str) -> bool {
        self.zero.shared.published.auth.load().user(name.as_bytes()).is_some()
    }

    /// The error for a caller who names a tenant that it cannot have. If its token has expired, it has to learn that,
    /// because only then does it log in again.
    fn refusal(&self, context: &Context) -> Error {
        let access = &self.zero.access;
        let has_bad_token =
            context.caller.token.is_some() && access.auth_enabled() && access.known_caller(context).is_none();
        if has_bad_token { Error::InvalidAuthToken } else { Error::NoSuchTenant }
    }
}

/// The caller of `context`, who is root of tenant zero, as a tenant sees it.
fn as_root(context: &Context, is_host: bool) -> Context {
    context.with_caller(|caller| {
        (caller.token, caller.certificate_name, caller.is_host) = (None, Some(ROOT.into()), is_host)
    })
}

/// The host may read a tenant that has moved, if it asks for that. Only its tools enter one that is arriving.
fn check_fence(slot: &Slot, reads_remains: bool, is_tool_of_host: bool) -> Result<(), Error> {
    match slot.tenancy.fence.state() {
        FenceState::Moved if !reads_remains => Err(Error::Moved),
        FenceState::Arriving if !is_tool_of_host => Err(Error::Arriving),
        _ => Ok(()),
    }
}
