//! `--daymark-kamaji`: gives each control plane of an unchanged Kamaji a tenant, see `docs/guides/tenants.md`. Kamaji keeps a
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

use daymark_api::authpb::Permission;
use daymark_api::authpb::permission::Type;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::command::TenantChange;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::apply::registry::Slot;
use daymark_state::published::fence::FenceState;
use daymark_state::published::tenancy::{fence_state, settings};

use super::admin::Actor;
use super::router::Router;

/// Kamaji turns the compaction of its API servers off. This is what they would keep.
const KEEP_SECONDS: i64 = 300;
/// The keys of a tenant up to this size are deleted as in etcd, with an event for each.
const DELETED_BYTES_MAX: u64 = 4 << 20;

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
            first.map(|tenant| tenant.kamaji && is_user && !self.has_grant(user, &tenant.name))
        };
        if is_revoked() == Some(false) {
            return Ok(());
        }
        // A member that lacks the grant would let the first write of a control plane into tenant zero.
        self.0.zero.admission.check_context(context)?;
        self.0.zero.reader.read_barrier(context).await?;
        match is_revoked() {
            Some(true) => Err(Error::PermissionDenied),
            Some(false) => Ok(()),
            None if self.has_lost_tenant(context, user).await? => Err(Error::NoSuchTenant),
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
                self.check_second_grant(context, grant).await?;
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
            zero.reader.read_barrier(context).await?;
            if matches!(request, Request::Put(_)) {
                self.create(context, &name, Vec::new()).await?;
            }
        }
        let Some(slot) = self.slot(&name) else { return zero.call(context, request).await };
        let deletes_all =
            matches!(&request, Request::DeleteRange(it) if is_whole(&name, &it.key, &it.range_end) && !it.prev_kv);
        if deletes_all && (self.is_abandoned(&slot.tenancy.record()) || self.is_large(context, &slot).await?) {
            return self.discard(context, &slot).await;
        }
        self.0.enter_as_operator(slot, context).await?.call(request).await
    }

    /// Whether `user` has had a tenant that somebody has deleted, as after its move. A new one would be an empty store
    /// under a running control plane, and so would be its prefix outside the tenants. Only Kamaji's next grant or
    /// migration makes one.
    async fn has_lost_tenant(self, context: &Context, user: &str) -> Result<bool, Error> {
        let was_client = self.0.tenants.registry.index().clients.contains_key(user);
        let Some(name) = self.granted(user).filter(|name| was_client && self.slot(name).is_none()) else {
            return Ok(false);
        };
        Ok(self.0.zero.reader.count(context, &count_of(&name)).await? == 0)
    }

    /// Refuses to grant a second prefix to a user that has a tenant. Its certificate reaches only one.
    async fn check_second_grant(self, context: &Context, grant: &pb::AuthUserGrantRoleRequest) -> Result<(), Error> {
        self.0.zero.reader.read_barrier(context).await?;
        let table = self.0.zero.shared.published.auth.load();
        let rights = table.role(grant.role.as_bytes()).into_iter().flat_map(|role| &role.key_permission);
        let mut names = rights.filter_map(whole_prefix);
        let tenant =
            self.tenants_of(&grant.user).into_iter().find(|it| it.kamaji && self.has_grant(&grant.user, &it.name));
        if tenant.is_some_and(|tenant| names.any(|name| name != tenant.name)) {
            Err(Error::KamajiUserTaken)
        } else {
            Ok(())
        }
    }

    /// Whether `user` may read and write the prefix `/name/`, whatever else it may.
    fn has_grant(self, user: &str, name: &str) -> bool {
        let (table, all) = (self.0.zero.shared.published.auth.load(), count_of(name));
        let user = table.user(user.as_bytes());
        user.is_some_and(|user| user.may_read(&all.key, &all.range_end) && user.may_write(&all.key, &all.range_end))
    }

    /// X, if the only right of `user` is to read and write the prefix `/X/`.
    fn granted(self, user: &str) -> Option<String> {
        let table = self.0.zero.shared.published.auth.load();
        let user = table.user(user.as_bytes()).filter(|user| table.is_enabled() && !user.is_root())?;
        let roles = user.roles().iter().filter_map(|role| table.role(role.as_bytes()));
        let mut rights = roles.flat_map(|role| &role.key_permission);
        let (Some(right), None) = (rights.next(), rights.next()) else { return None };
        whole_prefix(right).map(str::to_owned)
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
        let caller = self.0.admin.actor(context, None);
        self.0
            .admin
            .change(&Actor { kamaji: true, text: format!("the Kamaji mode for {}", caller.text), ..caller }, change)
            .await
    }

    /// Creates the tenant `name`, unless it exists or its prefix has keys in tenant zero.
    async fn create(self, context: &Context, name: &str, client_names: Vec<String>) -> Result<(), Error> {
        let is_taken = self.0.tenants.registry.index().by_name.contains_key(name);
        if is_taken || self.0.zero.reader.count(context, &count_of(name)).await? > 0 {
            return Ok(());
        }
        let defaults = self.0.tenants.registry.index().defaults.clone().unwrap_or_default();
        let keep_seconds = if (defaults.keep_seconds, defaults.keep_revisions) == (0, 0) { KEEP_SECONDS } else { 0 };
        let settings = Some(v1::TenantSettings { client_names, keep_seconds, ..Default::default() });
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
        self.0.zero.reader.read_barrier(context).await?;
        for tenant in self.tenants_of(user) {
            let Some(slot) = self.slot(&tenant.name) else { continue };
            let is_last = settings(&tenant).client_names.len() == 1 && !settings(&tenant).protected;
            if is_last && (fence_state(&tenant) == FenceState::Moved || self.count(context, &slot).await? == 0) {
                self.delete(context, &tenant).await?;
            } else {
                self.set_clients(context, &tenant, |names| names.retain(|name| name != user)).await?;
            }
        }
        Ok(())
    }

    /// Whether no client may use `tenant` any more.
    fn is_abandoned(self, tenant: &v1::Tenant) -> bool {
        let table = self.0.zero.shared.published.auth.load_full();
        let is_revoked = |user: &String| table.user(user.as_bytes()).is_some() && !self.has_grant(user, &tenant.name);
        let has_moved = fence_state(tenant) == FenceState::Moved;
        has_moved || (!settings(tenant).open && settings(tenant).client_names.iter().all(is_revoked))
    }

    /// Whether a delete of all keys of a tenant would keep its neighbours waiting.
    async fn is_large(self, context: &Context, slot: &Arc<Slot>) -> Result<bool, Error> {
        let entered = self.0.enter_as_operator(slot.clone(), context).await?;
        Ok(entered.guest.hosted.shared.published.size.data_bytes() > DELETED_BYTES_MAX)
    }

    /// Answers the delete of a whole prefix without deleting keys, which could exceed the limit of one request. The
    /// tenant is replaced by an empty one, whose revision is higher, so its watchers read again. One that has moved, or
    /// is closed and has no client, is deleted.
    async fn discard(self, context: &Context, slot: &Arc<Slot>) -> Result<Reply, Error> {
        let tenant = slot.tenancy.record();
        let has_moved = fence_state(&tenant) == FenceState::Moved;
        let deleted = if has_moved { 0 } else { self.count(context, slot).await? };
        if has_moved || (settings(&tenant).client_names.is_empty() && !settings(&tenant).open) {
            self.delete(context, &tenant).await?;
        } else {
            let name = tenant.name.clone();
            let create = v1::CreateTenantRequest { name, fill: true, replace: true, ..Default::default() };
            let v1::Tenant { id, version, .. } = self.change(context, TenantChange::Create(create)).await?;
            let finish = v1::FillTenantRequest { id, version, finish: true, ..Default::default() };
            self.change(context, TenantChange::Fill(finish)).await?;
        }
        let revision = slot.opened().map_or(1, |published| published.keyspace.current_revision() + 1);
        let header = Some(self.0.zero.reader.full_header(revision));
        Ok(Reply::DeleteRange(pb::DeleteRangeResponse { header, deleted, ..Default::default() }))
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
    (is_within && daymark_core::tenant_settings::is_name(name)).then_some(name)
}

/// X, if `right` is to read and write exactly the prefix `/X/`.
fn whole_prefix(right: &Permission) -> Option<&str> {
    let name = name_of(&right.key, &right.range_end)?;
    (right.perm_type() == Type::Readwrite && is_whole(name, &right.key, &right.range_end)).then_some(name)
}

/// Whether a range within `/name/` is all of it.
fn is_whole(name: &str, key: &[u8], range_end: &[u8]) -> bool {
    key.len() == name.len() + 2 && range_end.len() == key.len() && range_end.ends_with(b"0")
}

fn count_of(name: &str) -> pb::RangeRequest {
    let (key, range_end) = (format!("/{name}/").into(), format!("/{name}0").into());
    pb::RangeRequest { key, range_end, count_only: true, ..Default::default() }
}
