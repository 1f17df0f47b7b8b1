//! Checks that a tenant has got the access and the protection that were asked for, and that a copy is current.

use daymark_client::tenant::{Fence, FenceState, ListTenantsRequest, SharedName, Tenant, TenantSettings};
use daymark_client::{Client, ClientError};

use crate::Result;

/// Fails if `tenant` lacks the protection that was `asked` for. A member of 0.3.0 drops that setting in silence.
pub fn check_protection(tenant: &Tenant, asked: &TenantSettings) -> Result<()> {
    let has_it = tenant.settings.as_ref().is_some_and(|settings| settings.protected);
    require!(
        has_it || !asked.protected,
        FailedPrecondition,
        "the tenant {} is NOT protected, because a member runs Daymark 0.3.0; its other settings are stored",
        tenant.name
    );
    Ok(())
}

/// The client names of `tenant` that do not reach it by themselves.
pub async fn shared_names(root: &Client, tenant: &Tenant) -> Result<Vec<SharedName>, ClientError> {
    let names = tenant.settings.iter().flat_map(|settings| &settings.client_names);
    if tenant.replaces || daymark_state::published::tenancy::is_part(tenant) || names.clone().next().is_none() {
        return Ok(Vec::new());
    }
    if tenant.epoch != 0 {
        let request = ListTenantsRequest { name: tenant.name.clone(), ..Default::default() };
        let mut listed = root.tenants().list_with(request).await?.tenants.into_iter();
        let own = listed.find(|listed| listed.tenant.as_ref().is_some_and(|listed| listed.id == tenant.id));
        return Ok(own.map(|own| own.shared_names).unwrap_or_default());
    }
    // A member of 0.3.0 does not say which tenant has got a name first. The oldest one is the best guess.
    let mut older: Vec<_> = root.tenants().list().await?.into_iter().filter_map(|listed| listed.tenant).collect();
    older.retain(|other| other.id < tenant.id && !other.replaces);
    let shared = |name: &String| {
        let has_name = |other: &&Tenant| other.settings.as_ref().is_some_and(|it| it.client_names.contains(name));
        let first = older.iter().filter(has_name).min_by_key(|other| other.id)?;
        Some(SharedName { client_name: name.clone(), reaches: first.name.clone() })
    };
    Ok(names.filter_map(shared).collect())
}

/// Fails if a client name of `tenant` would lead its certificate elsewhere, unless it is one of `shared`.
pub async fn check_client_names(root: &Client, tenant: &Tenant, shared: &[String]) -> Result<()> {
    let taken = shared_names(root, tenant).await?.into_iter().find(|name| !shared.contains(&name.client_name));
    let Some(SharedName { client_name, reaches }) = taken else { return Ok(()) };
    let there = if reaches.is_empty() { "no tenant".to_owned() } else { format!("the tenant {reaches}") };
    fail!(
        ClientNameTaken,
        "a certificate with the client name {client_name:?} would reach {there}, and not {}: give one of the tenants \
         another client name",
        tenant.name
    )
}

/// Fails if `tenant` is only one side of a move, while another cluster has its current keys.
pub fn check_not_moved(tenant: &Tenant) -> Result<()> {
    let name = &tenant.name;
    match &tenant.fence {
        Some(fence @ Fence { revision, destination, .. }) if fence.state() == FenceState::Moved => {
            fail!(TenantMoved, "the tenant {name} has moved at revision {revision}, to {destination}")
        }
        Some(fence) if fence.state() == FenceState::Arriving => {
            let source = tenant.origin.as_ref().map_or("another cluster", |origin| &origin.source);
            fail!(TenantMoved, "the tenant {name} is the unfinished copy of {source}")
        }
        _ => Ok(()),
    }
}
