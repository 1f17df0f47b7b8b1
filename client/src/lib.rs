//! Client library for Daymark and etcd, made for controllers, schedulers and service registries. It uses etcd's v3 gRPC
//! API, so it works with both servers. Only bookmarks, feeds and tenants need Daymark.
//!
//! This controller survives failed members, compactions and its own restart. If several copies of it run, only the
//! elected one does the work:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use daymark_client::{Client, Config, Controller, Error, Next};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct App {
//!     replicas: u32,
//!     ready: u32,
//! }
//!
//! # async fn example() -> Result<(), Error> {
//! let client = Client::new(Config::new(["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]))?;
//! let apps = client.store("apps/").json::<App>().await?;
//! Controller::new(&apps)
//!     .elect("app-controller", "host-1", Duration::from_secs(10))
//!     .run(async |app, client| {
//!         if app.value.ready != app.value.replicas {
//!             let scaled = App { ready: app.value.replicas, ..app.value };
//!             client.update_json(&app, &scaled).await?;
//!         }
//!         Ok(Next::OnChange)
//!     })
//!     .await
//! # }
//! ```
//!
//! The library has two levels. The high-level API starts at [`Namespace`], whose methods every [`Client`] has. They
//! lead to caches ([`Store`]), leases ([`Session`]), locks and elections ([`Term`]), transactions ([`Stm`]) and service
//! discovery ([`Service`]), and fail with [`Error`]. The low-level API, in modules such as [`kv`] and [`lease`], offers
//! etcd's services call by call. It returns their protobuf messages, and fails with [`ClientError`].
//!
//! The feature `tls`, which is on by default, allows encrypted endpoints. The library reports retries, silent members
//! and lost sessions through `tracing`.

mod builder;
mod high_level;
mod low_level;

pub use builder::ClientBuilder;
pub use daymark_api as api;
#[doc(hidden)]
pub use high_level::position;
pub use high_level::{
    attempt::CallReport,
    checkpoint::ListReason,
    controller::{Controller, Next, Reconciled},
    entry::{Entry, Key},
    events::{Event, Events},
    failure::Error,
    feed::{Batch, Feed, FeedStart},
    namespace::Namespace,
    observe::{Observation, Observed},
    queue::{Work, WorkQueue},
    read::{Get, List, Listing},
    registry::{Registration, Service},
    session::Session,
    stm::Stm,
    store::{Change, Changes, OpenStore, Store},
    term::Term,
    write::{Write, Written},
};
#[doc(hidden)]
pub use low_level::channel;
pub use low_level::{
    auth, bookmark, cluster, config, dial, election, error, history, key_range, kv, lease, lock, maintenance, raw,
    tenant, txn, watch,
};
pub use {
    config::Config,
    error::{ClientError, Result},
    key_range::KeyRange,
    low_level::refusal::Refusal,
};

use crate::low_level::channel::Pool;

/// A client of one cluster. It dereferences to the [`Namespace`] of all keys. Cloning is cheap; clones share the
/// connections.
///
/// ```no_run
/// # use daymark_client::{Client, Config, Error};
/// # async fn example() -> Result<(), Error> {
/// let client = Client::new(Config::new(["127.0.0.1:2379"]).with_user("scheduler", "secret"))?;
/// client.put("jobs/1", "waiting").await?;
///
/// // etcd's services, call by call.
/// let (kv, watch, lease, auth) = (client.kv(), client.watch(), client.lease(), client.auth());
/// let (lock, election, bookmarks) = (client.lock(), client.election(), client.bookmarks());
/// let members = client.cluster().member_list(true).await?.members;
/// let alarms = client.maintenance().alarm_list().await?.alarms;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    pool: Pool,
    root: Namespace,
}

impl std::ops::Deref for Client {
    type Target = Namespace;

    fn deref(&self) -> &Namespace {
        &self.root
    }
}

impl Client {
    /// Creates a client, which connects when it is first used.
    ///
    /// # Errors
    /// [`ClientError::Config`] for an endpoint that cannot be parsed, or when there is none.
    ///
    /// # Panics
    /// Outside a tokio runtime. The client works only as long as that runtime does.
    pub fn new(config: Config) -> Result<Self> {
        Self::builder(config).build()
    }

    /// As [`Client::new`], but with an existing token, such as a JWT, instead of the configuration's user. The client
    /// does not renew it.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Config, Result};
    /// # async fn example(jwt: &str) -> Result<()> {
    /// let client = Client::with_token(Config::new(["127.0.0.1:2379"]), jwt)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Client::new`], or for a token that cannot be sent.
    pub fn with_token(config: Config, token: &str) -> Result<Self> {
        Self::builder(config).token(token).build()
    }

    /// Returns a builder for a client whose certificates or token are in memory. See [`ClientBuilder`] for an example.
    pub fn builder(config: Config) -> ClientBuilder {
        ClientBuilder::new(config)
    }

    fn of(pool: Pool) -> Self {
        Self { root: Namespace::root(&pool), pool }
    }

    /// The client of etcd's KV service: get, put, delete, transactions and compaction.
    pub fn kv(&self) -> kv::Kv {
        kv::Kv::new(self.pool.clone())
    }

    /// The client of etcd's Watch service.
    pub fn watch(&self) -> watch::Watch {
        watch::Watch::new(self.pool.clone())
    }

    /// The client of Daymark's Bookmarks service: named watch positions that the cluster stores.
    pub fn bookmarks(&self) -> bookmark::Bookmarks {
        bookmark::Bookmarks::new(self.pool.clone())
    }

    /// The client of Daymark's Tenants service, with which root of the cluster manages tenants.
    ///
    /// ```no_run
    /// # async fn example(root: daymark_client::Client) -> daymark_client::Result<()> {
    /// root.tenants().create("blue", Default::default()).await?;
    /// # Ok(()) }
    /// ```
    pub fn tenants(&self) -> tenant::Tenants {
        tenant::Tenants::new(self.pool.clone())
    }

    /// A client of the tenant `name` that shares the connections and the login of this one. So root of the cluster
    /// needs one login for all tenants. To log in as a user of a tenant, see [`ClientBuilder::tenant`].
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(root: Client) -> Result<(), Error> {
    /// root.in_tenant("blue")?.put("greeting", "hello").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Config`] for a text that cannot be a name.
    pub fn in_tenant(&self, name: &str) -> Result<Self> {
        Ok(Self::of(self.pool.selecting(Some(tenant::Selection::new(name)?.into()))))
    }

    /// A client of the same tenant whose calls say that they are of a tool of the host, such as a backup. Root of the
    /// cluster can then enter a tenant that is arriving in a move. In a cluster without authentication, the calls do not
    /// count against the tenant's limits. Outside the tenants, this changes nothing.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(root: Client) -> Result<(), Error> {
    /// let backup = root.in_tenant("blue")?.as_host();
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn as_host(&self) -> Self {
        Self::of(self.pool.selecting(self.pool.tenant().map(|tenant| tenant.for_host().into())))
    }

    /// A client that may delete, replace, copy or reconfigure the home or a part of a split tenant on its own, which a
    /// cell otherwise refuses. The caller is responsible for the other parts. Derived clients inherit this.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(root: Client) -> Result<(), Error> {
    /// root.aware_of_parts().tenants().delete("big.pods").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn aware_of_parts(&self) -> Self {
        let mut pool = self.pool.clone();
        pool.aware.parts = true;
        Self::of(pool)
    }

    /// A client with which root of the cluster can read the outdated copy that a moved tenant has left behind. Derived
    /// clients inherit this.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(root: Client) -> Result<(), Error> {
    /// let old_copy = root.in_tenant("blue")?.as_host().aware_of_remains();
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn aware_of_remains(&self) -> Self {
        let mut pool = self.pool.clone();
        pool.aware.remains = true;
        Self::of(pool)
    }

    /// The addresses of the members that this client calls.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// for endpoint in client.endpoints() {
    ///     println!("{}", client.maintenance().status(&endpoint).await?.version);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn endpoints(&self) -> Vec<String> {
        self.pool.endpoints().map(|(endpoint, _)| endpoint.clone()).collect()
    }

    /// Tells whether the keys in `range` still have the history that a follower has read. See
    /// [`Fingerprint`](history::Fingerprint) for an example.
    pub fn history(&self, range: impl Into<KeyRange>) -> history::History {
        history::History::new(self.pool.clone(), range.into())
    }

    /// The client of etcd's Lease service.
    pub fn lease(&self) -> lease::Lease {
        lease::Lease::new(self.pool.clone())
    }

    /// The client of etcd's Auth service: users, roles and permissions.
    pub fn auth(&self) -> auth::Auth {
        auth::Auth::new(self.pool.clone())
    }

    /// The client of etcd's Lock service.
    pub fn lock(&self) -> lock::Lock {
        lock::Lock::new(self.pool.clone())
    }

    /// The client of etcd's Election service.
    pub fn election(&self) -> election::Election {
        election::Election::new(self.pool.clone())
    }

    /// The client of etcd's Cluster service, which lists and changes the members.
    pub fn cluster(&self) -> cluster::Cluster {
        cluster::Cluster::new(self.pool.clone())
    }

    /// The client of etcd's Maintenance service: status, alarms, snapshots, defragmentation and leader transfer.
    pub fn maintenance(&self) -> maintenance::Maintenance {
        maintenance::Maintenance::new(self.pool.clone())
    }

    /// Calls any unary method with encoded messages. See [`raw::Raw`] for an example.
    pub fn raw(&self) -> raw::Raw {
        raw::Raw::new(self.pool.clone())
    }
}

/// Compiles the example of the README. The crate `daymark-testing` compiles those of the guide.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Documents;
