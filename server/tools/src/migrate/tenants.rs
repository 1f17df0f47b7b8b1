//! What a migration does about tenants.
//!
//! If the new side is a tenant, nobody restores a cluster: [`Arrival`] fills the tenant from the snapshot while its
//! cluster serves. Both clusters record the move, so a command that is repeated finds out where it stands. The old side
//! must not be a whole cluster with tenants, whose changes the migration would not see.

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use daymark_client::Client;
use daymark_client::tenant::{
    FenceState, ListTenantsRequest, ListedTenant, MoveOrigin, Tenant, TenantLayout, TenantSettings,
};
use daymark_core::error::Error as ServerError;
use daymark_core::tenant_settings::with_defaults;
use futures_util::future::LocalBoxFuture;

use super::fence::{Fence, is_unavailable_to_caller, state_of};
use crate::blocking::Background;
use crate::client_flags::server_error;
use crate::etcd_snapshot::import::Numbering;
use crate::etcd_snapshot::reader::EtcdFile;
use crate::tenant_fill::{self, Destination};

/// What `daymark tenant move` decides about the tenant in the new cluster.
pub struct NewTenant<'a> {
    /// Makes its settings from those of the old tenant, or from the defaults.
    pub settings: &'a dyn Fn(TenantSettings) -> TenantSettings,
    /// Whether the new cluster may have tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Whether an earlier run has filled it. This matters only where the new cluster does not record that.
    pub exists: bool,
    /// Set within a fleet. Both sides must then use their fences: proxies cannot follow the alarm that stands in for one.
    pub in_fleet: Option<&'a Consent>,
    /// Set if it gets only a part of the old tenant, which then serves on without these keys.
    pub part: Option<&'a NewPart>,
}

/// Fails if the switch is no longer wanted. It is asked after the version of the old tenant was read.
pub type Consent = dyn Fn() -> LocalBoxFuture<'static, anyhow::Result<()>>;

/// The keys that a split takes from a tenant.
#[derive(Clone)]
pub struct NewPart {
    /// The name of that tenant.
    pub whole: String,
    pub prefix: Bytes,
}

/// A tenant on its way into the new cluster.
pub(super) struct Arrival<'a> {
    /// A client of the new cluster's root.
    pub root: Client,
    pub name: &'a str,
    pub new: &'a NewTenant<'a>,
    /// The old store, and the name of its tenant if its record can be read.
    pub old: (&'a Fence, Option<&'a str>),
    pub origin: MoveOrigin,
}

/// The tenant `name`, unless it is missing or being filled.
pub(super) async fn find(root: &Client, name: &str) -> Result<Option<ListedTenant>, daymark_client::ClientError> {
    Ok(root.tenants().get(name).await?.filter(|listed| listed.tenant.as_ref().is_some_and(|tenant| !tenant.filling)))
}

/// Whether `tenant` is a copy of the store `origin`.
pub(super) fn is_copy_of(tenant: &Tenant, origin: &MoveOrigin) -> bool {
    tenant.origin.as_ref().is_some_and(|its| (its.cluster_id, its.epoch) == (origin.cluster_id, origin.epoch))
}

/// Deletes exactly `tenant`, and returns its last record. `None` if another command was faster, maybe a killed one.
pub async fn delete_if_there(root: &Client, tenant: &Tenant) -> Result<Option<Tenant>, daymark_client::ClientError> {
    match root.tenants().delete_exactly(&tenant.name, tenant.id).await {
        Err(error) if server_error(&error) == Some(ServerError::TenantNotFound) => Ok(None),
        deleted => deleted.map(Some),
    }
}

impl Arrival<'_> {
    /// Checks that the move may use the tenant `found` in the new cluster, and returns it unless a new one has to be
    /// filled. The old store must not have been handed over.
    pub async fn take_up(&self, found: Option<Tenant>) -> anyhow::Result<Option<Tenant>> {
        let name = self.name;
        self.settings().await?;
        let Some(tenant) = found else {
            ensure!(!self.new.exists, "the new cluster has no complete tenant {name}: start again without --resume");
            return Ok(None);
        };
        let other_name = "choose another name with --to-tenant";
        let left_by_it = self.root.tenants().get(name).await?.and_then(|listed| listed.usage).map(|it| it.cluster_id);
        let went_to = tenant.fence.as_ref().map(|fence| fence.destination_epoch);
        let has_gone_there = (self.origin.is_tenant && left_by_it == Some(self.origin.cluster_id))
            || went_to == Some(self.origin.cluster_id);
        match state_of(&tenant) {
            FenceState::Arriving if is_copy_of(&tenant, &self.origin) => errln!("continuing the move of {name}"),
            FenceState::Arriving => bail!(
                "the new cluster has an unfinished copy of another store under the name {name}: end that move, remove \
                 the copy with `daymark tenant delete {name} --unfinished`, or {other_name}"
            ),
            FenceState::Moved if has_gone_there => {
                errln!("deleting what {name} has left in the new cluster when it moved away");
                delete_if_there(&self.root, &tenant).await.context("the new cluster")?;
                return Ok(None);
            }
            FenceState::Moved => bail!(
                "the new cluster has the remains of another tenant {name}, which has moved away: delete them, or \
                 {other_name}"
            ),
            _ if tenant.origin.is_none() && self.new.exists && tenant.fence.is_none() => {}
            _ if is_copy_of(&tenant, &self.origin) => bail!(
                "{name} has been moved before, and the old store takes writes again; compare the two, because each may \
                 have writes that the other lacks"
            ),
            _ => bail!(
                "the new cluster has a tenant {name} already: {other_name}. If an earlier move has filled it and has \
                 not switched, --resume continues that. If it is what this store has left there, delete it first"
            ),
        }
        Ok(Some(tenant))
    }

    /// Creates the tenant from a snapshot of the old side. It has no rate until the switch: a cluster of 0.3.0 would
    /// hold the move to it.
    pub async fn fill(&self, runtime: &Background, file: EtcdFile) -> anyhow::Result<Tenant> {
        let (settings, shared_names, old) = self.settings().await?;
        let mut destination = Destination {
            name: self.name.to_owned(),
            profile: daymark_admin::tenants::Profile {
                settings: TenantSettings { requests_per_second: -1, protected: false, ..settings },
                shared_names,
                kamaji: old.kamaji && old.name == self.name,
                layout: self.layout(&old),
                users: None,
                used_revision: 0,
            },
            replace: false,
            allow_unprotected: self.new.allow_unprotected,
            origin: Some(MoveOrigin { in_fleet: self.new.in_fleet.is_some(), ..self.origin.clone() }),
            only: self.new.part.map(|part| part.prefix.clone()),
        };
        let file = std::sync::Arc::new(file);
        let (runtime, root, needs_fences) = (runtime.clone(), self.root.clone(), self.new.in_fleet.is_some());
        let fill = move || loop {
            let filled = runtime.wait(tenant_fill::fill(&root, &destination, file.clone(), Numbering::Keep));
            let refusal = filled.as_ref().err().and_then(|error| error.server_error());
            if refusal != Some(ServerError::FencesNotEverywhere) || needs_fences || destination.origin.take().is_none()
            {
                return filled;
            }
        };
        let (tenant, revision) = tokio::task::spawn_blocking(fill).await?.context("the new cluster")?;
        let advice = if tenant.fence.is_some() { "no client reaches it" } else { "keep clients away from it" };
        errln!("created tenant {} at revision {revision}; {advice} until the switch", tenant.name);
        Ok(tenant)
    }

    /// Fails unless the new cluster still has the `copy` that this command has made or taken up, and its limits would
    /// let it serve. Call this before the old store is stopped.
    pub async fn check(&self, copy: &Tenant) -> anyhow::Result<()> {
        let (name, (wanted, _, old)) = (self.name, self.settings().await?);
        let ListedTenant { tenant, usage, .. } = self.find_again(copy).await?;
        let settings = with_defaults(&wanted, &tenant.and_then(|tenant| tenant.settings).unwrap_or_default());
        let (usage, before) = (usage.unwrap_or_default(), old.settings.unwrap_or_default());
        for (flag, used, limit, old_limit) in [
            ("--quota-bytes", usage.bytes, settings.quota_bytes, before.quota_bytes),
            ("--max-leases", usage.leases, settings.max_leases, before.max_leases),
        ] {
            // A tenant that is full already is no worse off.
            ensure!(
                limit < 0 || used < limit || (1..=limit).contains(&old_limit),
                "{name} uses {used} of {limit} and would refuse writes: repeat the command with a higher {flag}"
            );
        }
        Ok(())
    }

    /// Somebody may have given the move up, and its name to another tenant.
    async fn find_again(&self, copy: &Tenant) -> anyhow::Result<ListedTenant> {
        let is_copy = |tenant: &Tenant| tenant.id == copy.id && state_of(tenant) == state_of(copy);
        let found = find(&self.root, self.name).await.context("the new cluster")?;
        let found = found.filter(|listed| listed.tenant.as_ref().is_some_and(is_copy));
        found.with_context(|| format!("the copy of {} in the new cluster was deleted, renamed or opened", self.name))
    }

    /// Gives the `copy` the settings that the old tenant has now. Returns the version of these, or 0.
    pub async fn copy_settings(&self, copy: &Tenant) -> anyhow::Result<i64> {
        let (settings, shared_names, old) = self.settings().await?;
        ensure!(copy.layout == self.layout(&old), "the old tenant was split after the copy had begun");
        if let Some(consent) = self.new.in_fleet {
            consent().await?;
        }
        self.find_again(copy).await?;
        let tenant = self.root.tenants().update(self.name, |present| present.clone_from(&settings)).await;
        let tenant = tenant.context("the new cluster")?;
        tenant_fill::check_client_names(&self.root, &tenant, &shared_names).await?;
        tenant_fill::check_protection(&tenant, &settings).unwrap_or_else(|error| errln!("warning: {error}"));
        Ok(old.version)
    }

    /// The layout of the new tenant, if the old one has the record `old`.
    fn layout(&self, old: &Tenant) -> Option<TenantLayout> {
        let of_part = |part: &NewPart| TenantLayout {
            whole: part.whole.clone(),
            prefix: part.prefix.clone(),
            departures: Vec::new(),
        };
        self.new.part.map(of_part).or_else(|| old.layout.clone())
    }

    /// The settings for the new tenant, the client names that have not led to the old one by themselves, and its record.
    async fn settings(&self) -> anyhow::Result<(TenantSettings, Vec<String>, Tenant)> {
        let mut old = ListedTenant::default();
        if let (fence, Some(name)) = self.old {
            old = find(&fence.root, name).await.context("the old cluster")?.context("the old tenant was deleted")?;
        }
        let (shared, tenant) = (old.shared_names.into_iter().map(|it| it.client_name), old.tenant.unwrap_or_default());
        let (name, settings) = (&tenant.name, tenant.settings.clone().unwrap_or_default());
        ensure!(tenant.epoch == self.origin.epoch, "the old tenant was replaced");
        ensure!(
            !settings.suspended,
            "the tenant {name} is suspended: resume it, or copy it with `daymark tenant save`"
        );
        Ok(((self.new.settings)(settings), shared.collect(), tenant))
    }
}

/// Fails if the tenant of `client` has something that cannot be divided among parts.
pub async fn check_splittable(client: &Client) -> anyhow::Result<()> {
    ensure!(client.auth().user_list().await?.is_empty(), "the tenant has users, and a split one can have none");
    ensure!(client.bookmarks().list().await?.is_empty(), "the tenant has bookmarks, and a split one can have none");
    Ok(())
}

/// Fails if `old` is a whole cluster with tenants.
pub(super) async fn check_none(old: &Client) -> anyhow::Result<()> {
    let count = match old.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await {
        // etcd lacks the call, and a tenant refuses it.
        Err(error) if is_unavailable_to_caller(&error) => 0,
        listed => listed?.count,
    };
    ensure!(
        count == 0,
        "the old cluster has {count} tenants, whose changes this migration would lose: first move each with `daymark \
         tenant move`, and delete it there"
    );
    Ok(())
}
