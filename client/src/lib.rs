//! Client library for Daymark and etcd, for controllers, schedulers and registries. It speaks etcd's gRPC API and knows
//! nothing of how a server works.
//!
//! This controller survives lost members, compactions and its own restart, and only one of its copies works:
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
//!             client.put_json(&app.key, &scaled).if_unchanged(&app).await?;
//!         }
//!         Ok(Next::OnChange)
//!     })
//!     .await
//! # }
//! ```
//!
//! Start at [`Namespace`], whose methods every [`Client`] has. They lead to [`Store`], [`Session`], [`Term`], [`Stm`]
//! and [`Service`], and fail with [`Error`]. The modules have etcd's services call by call, with their wire messages
//! and [`ClientError`].
//!
//! The feature `tls`, which is on by default, allows encrypted endpoints. The library reports retries, silent members
//! and lost sessions through `tracing`.

mod attempt;
pub mod auth;
pub mod bookmark;
mod builder;
#[doc(hidden)]
pub mod channel;
pub mod cluster;
pub mod config;
mod controller;
pub mod dial;
pub mod election;
mod entry;
pub mod error;
mod events;
mod failure;
mod feed;
pub mod key_range;
pub mod kv;
pub mod lease;
pub mod lock;
mod login;
pub mod maintenance;
mod member;
mod mirror;
mod namespace;
mod queue;
mod read;
mod registry;
mod retry;
mod session;
mod stm;
mod store;
mod task;
mod term;
pub mod txn;
pub mod watch;
mod write;

pub use attempt::CallReport;
pub use builder::ClientBuilder;
pub use config::Config;
pub use controller::{Controller, Next, Reconciled};
pub use daymark_api as api;
pub use entry::{Entry, Key};
pub use error::{ClientError, Result};
pub use events::{Event, Events};
pub use failure::Error;
pub use feed::{Batch, Feed};
pub use key_range::KeyRange;
pub use namespace::Namespace;
pub use queue::{Work, WorkQueue};
pub use read::{Get, List, Listing};
pub use registry::{Registration, Service};
pub use session::Session;
pub use stm::Stm;
pub use store::{Change, Changes, OpenStore, Store};
pub use term::Term;
pub use write::{Observed, Write, Written};

use crate::channel::Pool;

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
    /// A client that connects when it is first used.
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

    /// Begins a client whose certificates are in memory. See [`ClientBuilder`] for an example.
    pub fn builder(config: Config) -> ClientBuilder {
        ClientBuilder::new(config)
    }

    fn of(pool: Pool) -> Self {
        Self { root: Namespace::root(&pool), pool }
    }

    /// Keys and transactions.
    pub fn kv(&self) -> kv::Kv {
        kv::Kv::new(self.pool.clone())
    }

    /// Watches.
    pub fn watch(&self) -> watch::Watch {
        watch::Watch::new(self.pool.clone())
    }

    /// Named bookmarks.
    pub fn bookmarks(&self) -> bookmark::Bookmarks {
        bookmark::Bookmarks::new(self.pool.clone())
    }

    /// Leases.
    pub fn lease(&self) -> lease::Lease {
        lease::Lease::new(self.pool.clone())
    }

    /// Users, roles and permissions.
    pub fn auth(&self) -> auth::Auth {
        auth::Auth::new(self.pool.clone())
    }

    /// Locks.
    pub fn lock(&self) -> lock::Lock {
        lock::Lock::new(self.pool.clone())
    }

    /// Elections.
    pub fn election(&self) -> election::Election {
        election::Election::new(self.pool.clone())
    }

    /// The members of the cluster.
    pub fn cluster(&self) -> cluster::Cluster {
        cluster::Cluster::new(self.pool.clone())
    }

    /// State and alarms of single members.
    pub fn maintenance(&self) -> maintenance::Maintenance {
        maintenance::Maintenance::new(self.pool.clone())
    }
}

/// Compiles the examples of the guide and of the README.
#[cfg(doctest)]
#[doc = include_str!("../../docs/client.md")]
#[doc = include_str!("../README.md")]
struct Documents;
