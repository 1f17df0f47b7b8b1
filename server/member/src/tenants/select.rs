//! Decides in which tenant a call is served, and as whom. This is the one door: a [`Guest`] is handed to a client's call
//! nowhere else.
//!
//! 1. A certificate name that is bound to tenants gets the first of them, or another of them by name, and nothing else.
//! 2. A name grants nothing. The tenant must be open, or the caller must be its user or root of tenant zero.
//! 3. Everything else is for tenant zero.
//!
//! Whether a tenant does not exist or is somebody else's, the caller gets the same error.

use std::rc::Rc;
use std::sync::Arc;

use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request, Route};
use daymark_state::apply::registry::Slot;
use daymark_state::auth::authorize;
use daymark_state::published::tenancy::settings;
use tokio::sync::watch;

use super::guest::Guest;
use super::kamaji::Kamaji;
use super::router::Router;

/// The user as whom root of tenant zero acts in a tenant. Authentication cannot be enabled without it.
const ROOT: &str = "root";

/// A call that may enter a tenant.
pub(super) struct Selected {
    pub guest: Rc<Guest>,
    /// The caller, as the tenant sees it.
    pub context: Context,
    /// Whether the caller is root of tenant zero. The tenant's limits do not hold it back.
    pub is_operator: bool,
    /// Changes when the caller may have lost the right to be here.
    pub access: watch::Receiver<()>,
}

/// Where a route leads, whoever the caller is.
enum Found {
    Zero,
    /// By the certificate, which is proof enough.
    Bound(Option<Arc<Slot>>),
    Named(Option<Arc<Slot>>),
}

impl Router {
    /// Returns the tenant of a call; `None` for tenant zero.
    pub(super) async fn select(&self, context: &Context) -> Result<Option<Selected>, Error> {
        let Some(route) = &context.route else { return Ok(None) };
        if let Some(user) = route.client_name.as_deref().filter(|_| self.tenants.options.kamaji) {
            Box::pin(Kamaji(self).admit(context, user)).await?;
        }
        let selected = match self.select_now(context, route).await {
            // The tenant, the token or the setting may be in an entry that this member has not applied.
            Err(Error::NoSuchTenant | Error::InvalidAuthToken | Error::TenantSuspended | Error::TenantChanged) => {
                self.zero.check_context(context)?;
                self.zero.reader.read_barrier().await?;
                self.select_now(context, route).await
            }
            selected => selected,
        };
        let Some(selected) = selected? else { return Ok(None) };
        selected.guest.hosted.gate.seat(route, selected.is_operator)?;
        Ok(Some(selected))
    }

    /// Lets a caller who is known to be root of tenant zero into the tenant in `slot`.
    pub(super) async fn enter_as_operator(&self, slot: Arc<Slot>, context: &Context) -> Result<Selected, Error> {
        let (access, guest) = (slot.tenancy.follow_access(), self.guest(slot).await?);
        let context = Context { token: None, certificate_name: Some(ROOT.into()), ..context.clone() };
        Ok(Selected { guest, context, is_operator: true, access })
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
        let Some(route) = &context.route else { return self.zero.call(context, request).await };
        self.zero.check_context(context)?;
        self.zero.reader.read_barrier().await?;
        let (slot, is_bound) = match self.find(route) {
            Found::Zero => return self.zero.call(context, request).await,
            Found::Bound(slot) => (slot, true),
            Found::Named(slot) => (slot, false),
        };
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
        if !is_bound && self.is_operator(context) {
            return Ok(Some(Selected { access, ..self.enter_as_operator(slot, context).await? }));
        }
        let guest = self.guest(slot).await?;
        // Anybody with a certificate of the same authority could have the name of one of the tenant's users.
        let inside =
            Context { certificate_name: context.certificate_name.clone().filter(|_| is_bound), ..context.clone() };
        let is_let_in = is_bound
            || settings.open
            || !self.zero.access.auth_enabled()
            || guest.frontend.access.known_caller(&inside).is_some();
        match (is_let_in, settings.suspended) {
            (false, _) => Err(self.refusal(context)),
            (true, true) => Err(Error::TenantSuspended),
            (true, false) => Ok(Some(Selected { guest, context: inside, is_operator: false, access })),
        }
    }

    fn find(&self, route: &Route) -> Found {
        let index = self.tenants.registry.index();
        let named = route.name.as_deref().map(|name| index.by_name.get(name));
        let bound = route
            .client_name
            .as_deref()
            .and_then(|name| index.clients.get(name).filter(|ids| !ids.is_empty() || !self.is_user(name)));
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
        let has_bad_token = context.token.is_some() && access.auth_enabled() && access.known_caller(context).is_none();
        if has_bad_token { Error::InvalidAuthToken } else { Error::NoSuchTenant }
    }
}
