//! `--daymark-kamaji`: gives each control plane of an unchanged Kamaji a tenant, see `docs/hosting.md`. Kamaji keeps a
//! control plane below a prefix `/X/` of one shared etcd, and sends these requests as root:
//!
//! ```text
//! set up    UserAdd U, RoleAdd X, RoleGrantPermission X /X/, UserGrantRole U X
//! migrate   Range /X/ at the source; a Put for each key at the target, before the set-up there
//! delete    RoleDelete X, DeleteRange /X/, UserDelete U
//! ```
//!
//! Users and roles stay in tenant zero, so Kamaji finds what it has made. Only the keys go to the tenant X. The mode
//! touches no tenant that it has not created, and hides no key of tenant zero.

use std::sync::Arc;

use daymark_api::authpb::permission::Type;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::TenantChange;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::apply::registry::Slot;
use daymark_state::published::tenancy::settings;

use super::admin::{self, Actor};
use super::router::Router;

/// Kamaji turns the compaction of its API servers off. This is what they would keep.
const KEEP_SECONDS: i64 = 300;

/// The Kamaji mode of a router.
#[derive(Clone, Copy)]
pub(super) struct Kamaji<'a>(pub &'a Router);

impl Kamaji<'_> {
    /// Runs before the tenant of a certificate is selected. Binds a granted user who has no tenant yet, and refuses a
    /// bound one whose grant is gone.
    pub async fn admit(self, context: &Context, user: &str) -> Result<(), Error> {
        if self.0.is_operator(context) {
            return Ok(());
        }
        let is_revoked = || {
            let is_user = self.0.zero.shared.published.auth.load().user(user.as_bytes()).is_some();
            let first = self.tenants_of(user).into_iter().next();
            first.map(|tenant| tenant.kamaji && is_user && self.granted(user).as_ref() != Some(&tenant.name))
        };
        if is_revoked() == Some(false) {
            return Ok(());
        }
        // A member that lacks the grant would let the first write of a control plane into tenant zero.
        self.0.zero.check_context(context)?;
        self.0.zero.reader.read_barrier().await?;
        match is_revoked() {
            Some(true) => Err(Error::PermissionDenied),
            Some(false) => Ok(()),
            None => self.bind(context, user).await,
        }
    }

    /// Answers a call of root that has selected no tenant.
    pub async fn call(self, context: &Context, request: Request) -> Result<Reply, Error> {
        let zero = &self.0.zero;
        let name = match &request {
            Request::Range(range) => name_of(&range.key, &range.range_end),
            Request::DeleteRange(delete) => name_of(&delete.key, &delete.range_end),
            Request::Put(put) => name_of(&put.key, b""),
            Request::UserGrantRole(grant) => {
                let user = grant.user.clone();
                let reply = zero.call(context, request).await?;
                // Kamaji could not repeat the call. The user's first call makes up for a failure.
                if let Err(error) = self.bind(context, &user).await {
                    tracing::warn!(user, %error, "failed to give a user of Kamaji its tenant");
                }
                return Ok(reply);
            }
            Request::UserDelete(delete) => {
                // This comes first, because Kamaji repeats the call only while the user exists.
                self.unbind(context, &delete.name).await?;
                None
            }
            _ => None,
        };
        let Some(name) = name.map(str::to_owned) else { return zero.call(context, request).await };
        if self.slot(&name).is_none() {
            zero.reader.read_barrier().await?;
            if matches!(request, Request::Put(_)) {
                self.create(context, &name, Vec::new()).await?;
            }
        }
        let Some(slot) = self.slot(&name) else { return zero.call(context, request).await };
        if let Request::DeleteRange(delete) = &request
            && is_whole(&name, &delete.key, &delete.range_end)
            && !delete.prev_kv
            && let Some(reply) = self.discard(context, &slot).await?
        {
            return Ok(reply);
        }
        self.0.enter_as_operator(slot, context).await?.call(request).await
    }

    /// X, if the only right of `user` is to read and write the prefix `/X/`.
    fn granted(self, user: &str) -> Option<String> {
        let table = self.0.zero.shared.published.auth.load();
        let user = table.user(user.as_bytes()).filter(|user| table.is_enabled() && !user.is_root())?;
        let roles = user.roles().iter().filter_map(|role| table.role(role.as_bytes()));
        let mut rights = roles.flat_map(|role| &role.key_permission);
        let (Some(right), None) = (rights.next(), rights.next()) else { return None };
        let name = name_of(&right.key, &right.range_end)?;
        (right.perm_type() == Type::Readwrite && is_whole(name, &right.key, &right.range_end)).then(|| name.to_owned())
    }

    /// The tenant with this name, if this mode has made it.
    fn slot(self, name: &str) -> Option<Arc<Slot>> {
        self.0.tenants.registry.index().by_name.get(name).filter(|slot| slot.tenancy.record().kamaji).cloned()
    }

    fn tenants_of(self, user: &str) -> Vec<Arc<v1::Tenant>> {
        let index = self.0.tenants.registry.index();
        let ids = index.clients.get(user).into_iter().flatten();
        ids.filter_map(|id| Some(index.by_id.get(id)?.tenancy.record())).collect()
    }

    async fn change(self, context: &Context, change: TenantChange) -> Result<v1::Tenant, Error> {
        let caller = self.0.actor(context, None);
        self.0
            .change(&Actor { kamaji: true, text: format!("the Kamaji mode for {}", caller.text), ..caller }, change)
            .await
    }

    /// Creates the tenant `name`, unless it exists or its prefix has keys in tenant zero.
    async fn create(self, context: &Context, name: &str, client_names: Vec<String>) -> Result<(), Error> {
        let is_taken = self.0.tenants.registry.index().by_name.contains_key(name);
        if is_taken || self.0.zero.reader.range(&count_of(name)).await?.count > 0 {
            return Ok(());
        }
        let settings = Some(v1::TenantSettings { client_names, keep_seconds: KEEP_SECONDS, ..Default::default() });
        let create = v1::CreateTenantRequest { name: name.into(), settings, ..Default::default() };
        match self.change(context, TenantChange::Create(create)).await {
            Ok(_) | Err(Error::TenantExists) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes `user` a client of the tenant of its grant, if it has such a grant and no tenant.
    async fn bind(self, context: &Context, user: &str) -> Result<(), Error> {
        let Some(name) = self.granted(user) else { return Ok(()) };
        if self.tenants_of(user).is_empty() {
            self.create(context, &name, vec![user.into()]).await?;
        }
        while let Some(slot) = self.slot(&name).filter(|_| self.tenants_of(user).is_empty()) {
            match self.set_clients(context, &slot.tenancy.record(), |names| names.push(user.into())).await {
                // An API server makes many first calls at once.
                Err(Error::TenantVersion) => {}
                done => return done,
            }
        }
        Ok(())
    }

    /// Takes `user` from its tenants, and deletes those that have neither keys nor other clients.
    async fn unbind(self, context: &Context, user: &str) -> Result<(), Error> {
        self.0.zero.reader.read_barrier().await?;
        for tenant in self.tenants_of(user) {
            let Some(slot) = self.slot(&tenant.name) else { continue };
            if settings(&tenant).client_names.len() == 1 && self.count(context, &slot).await? == 0 {
                self.delete(context, &tenant).await?;
            } else {
                self.set_clients(context, &tenant, |names| names.retain(|name| name != user)).await?;
            }
        }
        Ok(())
    }

    /// Answers the delete of a whole prefix that no client may use any more. The tenant is replaced by an empty one,
    /// or deleted if it has no client, because a delete of its keys could exceed the limit of one request.
    async fn discard(self, context: &Context, slot: &Arc<Slot>) -> Result<Option<Reply>, Error> {
        let tenant = slot.tenancy.record();
        let (clients, table) = (&settings(&tenant).client_names, self.0.zero.shared.published.auth.load_full());
        let is_revoked = |user: &String| table.user(user.as_bytes()).is_some() && self.granted(user).is_none();
        if settings(&tenant).open || !clients.iter().all(is_revoked) {
            return Ok(None);
        }
        let deleted = self.count(context, slot).await?;
        if clients.is_empty() {
            self.delete(context, &tenant).await?;
        } else {
            let name = tenant.name.clone();
            let create = v1::CreateTenantRequest { name, fill: true, replace: true, ..Default::default() };
            let v1::Tenant { id, version, .. } = self.change(context, TenantChange::Create(create)).await?;
            let finish = v1::FillTenantRequest { id, version, finish: true, ..Default::default() };
            self.change(context, TenantChange::Fill(finish)).await?;
        }
        let header = Some(self.0.zero.reader.full_header(1));
        Ok(Some(Reply::DeleteRange(pb::DeleteRangeResponse { header, deleted, ..Default::default() })))
    }

    /// The number of keys that a tenant has in its prefix.
    async fn count(self, context: &Context, slot: &Arc<Slot>) -> Result<i64, Error> {
        let request = Request::Range(count_of(&slot.tenancy.record().name));
        match self.0.enter_as_operator(slot.clone(), context).await?.call(request).await? {
            Reply::Range(response) => Ok(response.count),
            _ => unreachable!("a range is answered with a range"),
        }
    }

    async fn delete(self, context: &Context, tenant: &v1::Tenant) -> Result<(), Error> {
        let delete = v1::DeleteTenantRequest { name: tenant.name.clone(), id: tenant.id };
        self.change(context, TenantChange::Delete(delete)).await.map(drop)
    }

    async fn set_clients(
        self,
        context: &Context,
        tenant: &v1::Tenant,
        edit: impl FnOnce(&mut Vec<String>),
    ) -> Result<(), Error> {
        let mut settings = settings(tenant).clone();
        edit(&mut settings.client_names);
        let (name, version, settings) = (tenant.name.clone(), tenant.version, Some(settings));
        let update = v1::UpdateTenantRequest { name, version, settings, ..Default::default() };
        self.change(context, TenantChange::Update(update)).await.map(drop)
    }
}

/// X, if the range lies within `/X/` and X is a valid name of a tenant.
fn name_of<'a>(key: &'a [u8], range_end: &[u8]) -> Option<&'a str> {
    let rest = key.strip_prefix(b"/")?;
    let name = std::str::from_utf8(&rest[..rest.iter().position(|byte| *byte == b'/')?]).ok()?;
    let is_within =
        range_end.is_empty() || matches!(range_end.strip_prefix(&key[..=name.len()]), Some(b"0" | [b'/', ..]));
    (is_within && admin::check_name(name).is_ok()).then_some(name)
}

/// Whether a range within `/name/` is all of it.
fn is_whole(name: &str, key: &[u8], range_end: &[u8]) -> bool {
    key.len() == name.len() + 2 && range_end.len() == key.len() && range_end.ends_with(b"0")
}

fn count_of(name: &str) -> pb::RangeRequest {
    let (key, range_end) = (format!("/{name}/").into(), format!("/{name}0").into());
    pb::RangeRequest { key, range_end, count_only: true, ..Default::default() }
}
