//! The client of the Tenants service, which Daymark has and etcd does not, and the selection of the tenant that a
//! client's calls go to.
//!
//! A tenant is an etcd of its own inside a cluster: keys, revisions, leases, users, alarms, bookmarks and quota.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use daymark_api::daymark::v1::{
    BranchTenantRequest, DeleteTenantRequest, UpdateTenantRequest, tenants_client::TenantsClient,
};
use tonic::{
    Code, Request,
    metadata::{Ascii, MetadataValue},
};

pub use daymark_api::daymark::v1::{
    CreateTenantRequest, Departure, Fence, FenceRequest, FillChange, FillLease, FillTenantRequest, ListTenantsRequest,
    ListTenantsResponse, ListedTenant, MoveOrigin, SharedName, Tenant, TenantLayout, TenantResponse, TenantSettings,
    TenantUsage, fence::State as FenceState, fence_request::Action as FenceAction, list_tenants_request::Order,
};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    login::is_token_refused,
    member::Channel,
    refusal::Refusal,
    retry, unary,
};

/// See [`is_unsupported`].
const UNSUPPORTED: &str = "a tenant is selected, but the server has no tenants: it is etcd";

/// How often [`Tenants::update`] reads the settings again because somebody else has changed them.
const UPDATE_ATTEMPTS_MAX: u32 = 8;

/// Creates, changes, copies and deletes tenants. `Client::tenants` returns it. The client must be root of the cluster,
/// and must not have selected a tenant. etcd refuses all calls as unimplemented.
///
/// ```no_run
/// # use daymark_client::{Client, Error, tenant::TenantSettings};
/// # async fn example(root: Client) -> Result<(), Error> {
/// let settings = TenantSettings { client_names: vec!["blue-apiserver".into()], ..Default::default() };
/// root.tenants().create("blue", settings).await?;
/// root.in_tenant("blue")?.put("greeting", "hello").await?;
///
/// root.tenants().branch("blue", "blue-test", 0, None).await?;
/// root.tenants().update("blue-test", |settings| settings.open = true).await?;
/// root.tenants().rename("blue-test", "play").await?;
/// println!("{:?} of {}", root.tenants().get("play").await?, root.tenants().list().await?.len());
/// root.tenants().delete("play").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Tenants {
    pool: Pool,
}

impl Tenants {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Creates an empty tenant. A limit of 0 in `settings` selects its default, and a negative one means no limit.
    pub async fn create(&self, name: &str, settings: TenantSettings) -> Result<Tenant> {
        let (name, settings) = (name.to_owned(), Some(settings));
        self.create_with(CreateTenantRequest { name, settings, ..Default::default() }).await
    }

    /// As [`create`](Self::create), with all options: for a cluster without authentication, or for a tenant whose data
    /// [`fill`](Self::fill) brings.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, tenant::{CreateTenantRequest, Tenants}};
    /// # async fn example(tenants: Tenants) -> Result<()> {
    /// let request = CreateTenantRequest { name: "play".into(), allow_unprotected: true, ..Default::default() };
    /// tenants.create_with(request).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_with(&self, message: CreateTenantRequest) -> Result<Tenant> {
        let answer = unary::write(&self.pool, message);
        tenant_of(answer.await?)
    }

    /// Returns the tenant with this name and what it uses, or `None` if there is none. While one tenant is being filled
    /// to replace another, this is the one that serves.
    pub async fn get(&self, name: &str) -> Result<Option<ListedTenant>> {
        // The empty name would select all tenants.
        if name.is_empty() {
            return Ok(None);
        }
        let listed = self.list_with(ListTenantsRequest { name: name.to_owned(), ..Default::default() }).await?.tenants;
        Ok(listed.into_iter().min_by_key(|listed| listed.tenant.as_ref().is_none_or(|tenant| tenant.filling)))
    }

    /// Returns all tenants by name, with what they use.
    pub async fn list(&self) -> Result<Vec<ListedTenant>> {
        Ok(self.list_with(ListTenantsRequest::default()).await?.tenants)
    }

    /// Returns some tenants, and the sums over all.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, tenant::{ListTenantsRequest, Order, Tenants}};
    /// # async fn example(tenants: Tenants) -> Result<()> {
    /// let request = ListTenantsRequest { order: Order::Largest.into(), limit: 10, ..Default::default() };
    /// println!("{:?}", tenants.list_with(request).await?.tenants);
    /// # Ok(()) }
    /// ```
    pub async fn list_with(&self, message: ListTenantsRequest) -> Result<ListTenantsResponse> {
        unary::read(&self.pool, message).await
    }

    /// Reads the settings of a tenant, lets `change` edit them, and stores them. If somebody else changes the tenant
    /// meanwhile, `change` runs again on the new settings, so neither change is lost.
    pub async fn update(&self, name: &str, mut change: impl FnMut(&mut TenantSettings)) -> Result<Tenant> {
        let read = async || {
            let message = format!("daymark: no tenant has the name {name:?}");
            let found = self.get(name).await?.and_then(|listed| listed.tenant);
            found.ok_or(ClientError::Refused { code: Code::NotFound, message })
        };
        let (mut tenant, mut attempts) = (read().await?, 1);
        loop {
            let mut settings = tenant.settings.clone().unwrap_or_default();
            change(&mut settings);
            let (name, version, settings) = (name.to_owned(), tenant.version, Some(settings));
            match self.send_update(UpdateTenantRequest { name, version, settings, ..Default::default() }).await {
                Err(error) if !error.outcome_unknown() && attempts < UPDATE_ATTEMPTS_MAX => {
                    tenant = read().await?;
                    if tenant.version == version {
                        return Err(error);
                    }
                    attempts += 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Gives a tenant another name. Its streams end. Clients that select it by name need the new one.
    pub async fn rename(&self, name: &str, new_name: &str) -> Result<Tenant> {
        // The server would keep the name, and report success.
        if new_name.is_empty() {
            return Err(ClientError::Config("the new name of the tenant is empty".to_owned()));
        }
        let (name, new_name) = (name.to_owned(), new_name.to_owned());
        self.send_update(UpdateTenantRequest { name, new_name, ..Default::default() }).await
    }

    async fn send_update(&self, message: UpdateTenantRequest) -> Result<Tenant> {
        let answer = unary::write(&self.pool, message);
        tenant_of(answer.await?)
    }

    /// Deletes a tenant with all its data, and returns it as it was. The space returns in the background.
    pub async fn delete(&self, name: &str) -> Result<Tenant> {
        self.delete_exactly(name, 0).await
    }

    /// As [`delete`](Self::delete), but only the tenant with this id. It tells a tenant that is being filled from the
    /// one that it shall replace.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, tenant::{Tenant, Tenants}};
    /// # async fn example(tenants: Tenants, unfinished: Tenant) -> Result<()> {
    /// tenants.delete_exactly(&unfinished.name, unfinished.id).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_exactly(&self, name: &str, id: u64) -> Result<Tenant> {
        let answer = unary::write(&self.pool, DeleteTenantRequest { name: name.to_owned(), id });
        tenant_of(answer.await?)
    }

    /// Creates the tenant `new_name` with the keys that `name` had at `revision`, and with its leases and users. A
    /// revision of 0 means the current one. Without `settings`, the copy gets those of the original, but no client
    /// names. The call has no timeout, because its duration grows with the data.
    pub async fn branch(
        &self,
        name: &str,
        new_name: &str,
        revision: i64,
        settings: Option<TenantSettings>,
    ) -> Result<Tenant> {
        let message = BranchTenantRequest { name: name.to_owned(), new_name: new_name.to_owned(), revision, settings };
        let answer = unary::wait(&self.pool, message);
        tenant_of(answer.await?)
    }

    /// Adds the next part of its data to a tenant that was created with `fill`. Each call needs the version that the
    /// previous one has returned. A repetition has no further effect, so the call is retried through an election.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, tenant::{CreateTenantRequest, FillChange, FillTenantRequest, Tenants}};
    /// # async fn example(tenants: Tenants, parts: Vec<Vec<FillChange>>) -> Result<()> {
    /// let request = CreateTenantRequest { name: "blue".into(), fill: true, ..Default::default() };
    /// let mut tenant = tenants.create_with(request).await?;
    /// for changes in parts {
    ///     let (id, version) = (tenant.id, tenant.version);
    ///     tenant = tenants.fill(FillTenantRequest { id, version, changes, ..Default::default() }).await?;
    /// }
    /// let (id, version) = (tenant.id, tenant.version);
    /// tenants.fill(FillTenantRequest { id, version, finish: true, ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn fill(&self, message: FillTenantRequest) -> Result<Tenant> {
        let mut attempt = 0;
        loop {
            let answer = unary::write(&self.pool, message.clone());
            match answer.await {
                Err(error) if error.is_retryable() && attempt < self.pool.config().read_retries => attempt += 1,
                outcome => return tenant_of(outcome?),
            }
            // An election takes about a second.
            tokio::time::sleep(self.pool.backoff(attempt).max(Duration::from_millis(250))).await;
        }
    }

    /// Adds the next `changes` of its original to the tenant `id`, which is arriving in a move. They are whole revisions,
    /// whose leases it must have. Returns its revision. The call may be repeated.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result, tenant::FillChange};
    /// # async fn example(root: Client, id: u64, changes: Vec<FillChange>) -> Result<()> {
    /// let revision = root.tenants().append(id, changes).await?;
    /// # Ok(()) }
    /// ```
    pub async fn append(&self, id: u64, changes: Vec<FillChange>) -> Result<i64> {
        // No part has this version, so a tenant that is not arriving refuses it.
        let message = FillTenantRequest { id, version: -1, changes, ..Default::default() };
        let answer = unary::write(&self.pool, message);
        Ok(answer.await?.revision)
    }

    /// Reads or changes the fence of a tenant, or of the store outside the tenants. `daymark tenant move` does that; a
    /// wrong step can give a store two copies that take writes. Each call may be repeated.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result, tenant::FenceRequest};
    /// # async fn example(root: Client, id: u64) -> Result<()> {
    /// let answer = root.tenants().fence(FenceRequest { id, ..Default::default() }).await?;
    /// println!("{:?} at revision {}", answer.tenant.and_then(|tenant| tenant.fence), answer.revision);
    /// # Ok(()) }
    /// ```
    pub async fn fence(&self, message: FenceRequest) -> Result<TenantResponse> {
        unary::read(&self.pool, message).await
    }

    /// Replaces the cluster's defaults for limits and history. They hold wherever a later request has a 0, and change no
    /// tenant. [`Tenants::list_with`] returns them.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Result, tenant::TenantSettings};
    /// # async fn example(root: Client) -> Result<()> {
    /// root.tenants().set_defaults(TenantSettings { requests_per_second: 500, ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn set_defaults(&self, settings: TenantSettings) -> Result<()> {
        let message = UpdateTenantRequest { defaults: true, settings: Some(settings), ..Default::default() };
        self.send_update(message).await.map(drop)
    }
}

fn tenant_of(response: TenantResponse) -> Result<Tenant> {
    response.tenant.ok_or(ClientError::Protocol("no tenant"))
}

fn client(channel: Channel) -> TenantsClient<Channel> {
    TenantsClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// The states of a tenant that a client declares to handle.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Awareness {
    pub(crate) parts: bool,
    pub(crate) remains: bool,
}

impl Awareness {
    pub(crate) fn add_to<T>(self, request: &mut Request<T>, tenant: Option<&Selection>) {
        let value = match (self.parts, self.remains) {
            (true, true) => "parts,remains",
            (true, false) => "parts",
            (false, true) => "remains",
            // Without the header, a member of 0.7.0 assumes that a tool of the host handles both.
            (false, false) if tenant.is_some_and(|tenant| tenant.claims_host) => "none",
            (false, false) => return,
        };
        request.metadata_mut().insert("daymark-aware", MetadataValue::from_static(value));
    }
}

/// The tenant that a client names in its calls.
#[derive(Debug)]
pub(crate) struct Selection {
    name: MetadataValue<Ascii>,
    /// Whether the cluster is known to obey the name.
    is_obeyed: AtomicBool,
    /// Whether the calls say that they are of a tool of the host.
    claims_host: bool,
}

impl Selection {
    pub(crate) fn new(name: &str) -> Result<Self> {
        // An empty name must not lead outside the tenants.
        let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic());
        let value = MetadataValue::try_from(name).ok().filter(|_| is_name);
        let name = value.ok_or_else(|| ClientError::Config(format!("{name:?} cannot be the name of a tenant")))?;
        Ok(Self { name, is_obeyed: AtomicBool::new(false), claims_host: false })
    }

    /// The same tenant, for a tool of the host.
    pub(crate) fn for_host(&self) -> Self {
        Self { name: self.name.clone(), is_obeyed: AtomicBool::new(self.is_obeyed()), claims_host: true }
    }

    /// Names the tenant in `request`.
    pub(crate) fn add_to<T>(&self, request: &mut Request<T>) {
        request.metadata_mut().insert("daymark-tenant", self.name.clone());
        if self.claims_host {
            request.metadata_mut().insert("daymark-host", MetadataValue::from_static("true"));
        }
    }

    /// Whether [`Selection::check`] has succeeded.
    pub(crate) fn is_obeyed(&self) -> bool {
        self.is_obeyed.load(Ordering::Relaxed)
    }

    /// Fails if the cluster would ignore the name, as etcd does. A call for the tenant would then read or delete the
    /// keys of the whole cluster.
    ///
    /// Only a server with tenants has their service. Inside a tenant it refuses that service, which is proof enough.
    /// Once a tenant exists, no member is etcd, so the first proof holds for good.
    pub(crate) async fn check(&self, pool: &Pool) -> Result<()> {
        let ask = |channel: Channel| {
            let request = pool.request(ListTenantsRequest { limit: 1, serializable: true, ..Default::default() });
            retry::answer(async move { client(channel).list(request).await })
        };
        match retry::in_time(pool, retry::until_sent(pool, &|| retry::hedged(pool, &ask))).await {
            Err(ClientError::Refused { code: Code::Unimplemented, .. }) => {
                return Err(ClientError::Config(UNSUPPORTED.to_owned()));
            }
            // The tenant may not exist, so the other endpoints may be those of etcd, as during a take-over.
            Err(error) if is_unknown(&error) || is_token_refused(&error) => return Err(error),
            Ok(_) | Err(ClientError::Refused { .. }) => {}
            Err(error) if is_suspended(&error) => {}
            Err(error) => return Err(error),
        }
        self.is_obeyed.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Whether a call was refused because its tenant is suspended.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) {
/// let waits = client.kv().get("jobs/1").await.is_err_and(|error| daymark_client::tenant::is_suspended(&error));
/// # }
/// ```
pub fn is_suspended(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::Suspended)
}

/// Whether a call was refused because its tenant does not exist, or because the caller may not use it. The server does
/// not reveal which.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) {
/// let is_gone = client.kv().get("jobs/1").await.is_err_and(|error| daymark_client::tenant::is_unknown(&error));
/// # }
/// ```
pub fn is_unknown(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::NoSuchTenant)
}

/// Whether a call was not sent because it selects a tenant, and the server has no tenants.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) {
/// let is_etcd = client.kv().get("jobs/1").await.is_err_and(|error| daymark_client::tenant::is_unsupported(&error));
/// # }
/// ```
pub fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Config(text) if text == UNSUPPORTED)
}
