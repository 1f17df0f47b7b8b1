//! Checks that a tenant has got the access that was asked for, and that a copy is current.

use daymark_client::tenant::{Fence, FenceState, ListTenantsRequest, SharedName, Tenant};
use daymark_client::{Client, ClientError};
use daymark_state::published::tenancy::{is_part, settings};

use crate::Result;

/// The client names of `tenant` that do not reach it by themselves.
pub async fn shared_names(root: &Client, tenant: &Tenant) -> Result<Vec<SharedName>, ClientError> {
    if tenant.replaces || is_part(tenant) || settings(tenant).client_names.is_empty() {
        return Ok(Vec::new());
    }
    let request = ListTenantsRequest { name: tenant.name.clone(), ..Default::default() };
    let mut listed = root.tenants().list_with(request).await?.tenants.into_iter();
    let own = listed.find(|listed| listed.tenant.as_ref().is_some_and(|listed| listed.id == tenant.id));
    Ok(own.map(|own| own.shared_names).unwrap_or_default())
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
