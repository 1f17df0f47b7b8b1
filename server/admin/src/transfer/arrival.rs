//! [`Arrival`], which creates the new tenant of a move or a split, and gives it the profile of the old one.

use std::sync::Arc;

use daymark_client::Client;
use daymark_client::tenant::{ListTenantsRequest, ListedTenant, Tenant};
use daymark_core::tenant_settings::with_defaults;

use super::copier::Ends;
use super::site::is_unavailable_to_caller;
use super::{Event, NewTenant};
use crate::snapshot::{EtcdFile, Numbering};
use crate::tenants::{self, Destination, Profile};
use crate::{Context, Error, ErrorKind, Remedy, Result};

/// A tenant on its way into the new cluster.
pub struct Arrival<'a> {
    pub ends: &'a Ends,
    pub options: &'a NewTenant,
}

impl Arrival<'_> {
    /// The profile for the new tenant, and the current record of the old one.
    pub async fn profile(&self) -> Result<(Profile, Tenant)> {
        let Ends { old, new, source, prefix, .. } = self.ends;
        let listed = old.listed(&source.tenant).await.context("the old cluster")?;
        let mut profile = Profile::of_listed(&listed);
        require!(
            !profile.settings.suspended,
            FailedPrecondition,
            "the tenant {0} is suspended: resume it, or copy it with `daymark tenant save {0} FILE`",
            old.name()
        );
        profile.kamaji &= old.name() == new.name();
        profile.settings = (self.options.settings)(profile.settings);
        if let Some(prefix) = prefix {
            profile = profile.for_part(old.name(), prefix.clone());
        }
        Ok((profile, listed.tenant.unwrap_or_default()))
    }

    /// Creates the tenant from a snapshot of the old side.
    pub async fn fill(&self, file: EtcdFile) -> Result<Tenant> {
        let Ends { new, source, prefix, progress, .. } = self.ends;
        let (mut profile, _) = self.profile().await?;
        profile.settings.protected = false;
        let destination = Destination {
            name: new.name().to_owned(),
            profile,
            replace: false,
            allow_unprotected: self.options.allow_unprotected,
            origin: Some(source.as_origin(new.in_fleet)),
            only: prefix.clone(),
        };
        let filling = progress.nested(Event::Filling);
        let filled = tenants::fill(&new.root, &destination, Arc::new(file), Numbering::Keep, &filling).await;
        let (tenant, revision) = filled.context("the new cluster")?;
        progress.report(Event::Created { name: tenant.name.clone(), revision });
        Ok(tenant)
    }

    /// Fails unless the limits of `copy` would let it serve.
    pub async fn check_limits(&self, copy: &Tenant) -> Result<()> {
        let (wanted, old) = self.profile().await?;
        let ListedTenant { tenant, usage, .. } = self.find_again(copy).await?;
        let settings = with_defaults(&wanted.settings, &tenant.and_then(|tenant| tenant.settings).unwrap_or_default());
        let usage = usage.unwrap_or_default();
        let before = old.settings.unwrap_or_default();
        for (remedy, unit, used, limit, old_limit) in [
            (Remedy::RaiseQuota, "bytes", usage.bytes, settings.quota_bytes, before.quota_bytes),
            (Remedy::RaiseMaxLeases, "leases", usage.leases, settings.max_leases, before.max_leases),
        ] {
            // A tenant that is full already is no worse off.
            if (0..=used).contains(&limit) && !(1..=limit).contains(&old_limit) {
                let message = format!("{} uses {used} of {limit} {unit} and would refuse writes", copy.name);
                return Err(Error::new(ErrorKind::FailedPrecondition, message).with_remedy(remedy));
            }
        }
        Ok(())
    }

    /// Somebody may have given the move up, and its name to another tenant.
    async fn find_again(&self, copy: &Tenant) -> Result<ListedTenant> {
        let listed = self.ends.new.listed(copy).await.context("the new cluster")?;
        let is_unchanged = listed.tenant.as_ref().is_some_and(|tenant| tenant.fence == copy.fence);
        require!(is_unchanged, Canceled, "the copy of {} in the new cluster was opened or given up", copy.name);
        Ok(listed)
    }

    /// Gives `copy` the settings that the old tenant has now. Returns their version, or 0.
    pub async fn copy_settings(&self, copy: &Tenant) -> Result<i64> {
        let (profile, old) = self.profile().await?;
        // The Kamaji mark never changes, users are copied separately, and the copy continues the same history.
        let Profile { settings, shared_names, layout, kamaji: _, users: _, used_revision: _ } = profile;
        require!(copy.layout == layout, Diverged, "the old tenant was split after the copy had begun");
        self.find_again(copy).await?;
        let root = &self.ends.new.root;
        let updated = root.tenants().update(&copy.name, |present| present.clone_from(&settings)).await;
        let tenant = updated.context("the new cluster")?;
        tenants::check_client_names(root, &tenant, &shared_names).await?;
        Ok(old.version)
    }
}

/// Fails if the tenant of `client` has something that cannot be divided among parts.
pub async fn check_splittable(client: &Client) -> Result<()> {
    let users = client.auth().user_list().await?;
    require!(users.is_empty(), FailedPrecondition, "the tenant has users, and a split one can have none");
    let bookmarks = client.bookmarks().list().await?;
    require!(bookmarks.is_empty(), FailedPrecondition, "the tenant has bookmarks, and a split one can have none");
    Ok(())
}

/// Fails if `old` is a whole cluster with tenants.
pub async fn check_no_tenants(old: &Client) -> Result<()> {
    let count = match old.tenants().list_with(ListTenantsRequest { limit: 1, ..Default::default() }).await {
        // etcd lacks the call, and a tenant refuses it.
        Err(error) if is_unavailable_to_caller(&error) => 0,
        listed => listed?.count,
    };
    require!(
        count == 0,
        FailedPrecondition,
        "the old cluster has {count} tenants, whose changes this migration would lose: first move each with `daymark \
         tenant move`, and delete it there"
    );
    Ok(())
}
