//! The public items that 0.4.0 (commit 461b6bc1) added to the client library. This is compiled and never run.

#![allow(dead_code)]

use daymark_client::{
    Client, Result,
    api::daymark::v1::{FenceRequest, TenantResponse},
    dial::Dialer,
    tenant::{FillChange, TenantSettings, Tenants},
};

fn client_as_host(this: &Client) -> Client {
    Client::as_host(this)
}
fn dialer_host(this: &Dialer) -> &str {
    Dialer::host(this)
}
async fn tenants_append(this: &Tenants, id: u64, changes: Vec<FillChange>) -> Result<i64> {
    Tenants::append(this, id, changes).await
}
async fn tenants_fence(this: &Tenants, message: FenceRequest) -> Result<TenantResponse> {
    Tenants::fence(this, message).await
}
async fn tenants_set_defaults(this: &Tenants, settings: TenantSettings) -> Result<()> {
    Tenants::set_defaults(this, settings).await
}
