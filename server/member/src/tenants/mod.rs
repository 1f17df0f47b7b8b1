//! Serves tenants: stores of their own inside one cluster, see `docs/guides/tenants.md`. A tenant gets the same front end and
//! the same services as the store outside the tenants, *tenant zero*, but built on its own state. This module selects
//! the tenant of each call, and holds it to its limits. [`crate::jobs`] does the periodic work of all stores.
//!
//! ```text
//! net -> Router -> select -> Gate (rate, connections) -> Guest (turns) -> the tenant's Frontend
//!            `---> tenant zero's Frontend, or Admin for the service Tenants
//! ```
//!
//! Reading order: this file (what the threads share), [`router`], `select`, [`gate`] with `shares`, `guest`, [`admin`]
//! with `branch`, `listing` and `whole`, `kamaji`.

pub mod admin;
mod branch;
pub mod gate;
mod guest;
mod kamaji;
mod listing;
mod proxies;
mod receipts;
pub mod router;
mod select;
mod shares;
pub mod store;
mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use daymark_core::error::Error;
use daymark_core::response::ResponseMemory;
use daymark_state::apply::registry::{Registry, Slot};
use daymark_storage::StorageError;
use parking_lot::Mutex;

use crate::background::lessor::Lessor;
use crate::config::requests::Settings;
use crate::frontend::{Shared, SharedWork};
use gate::Gate;

/// The memory that the deletes of one tenant may take. It bounds how long all others wait for one of them: some 60,000
/// small keys, or 32 MiB of values below 2 KiB.
const DELETE_MEMORY_BYTES_MAX: u64 = 64 << 20;

/// The flags of the member that its tenants follow.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The interval of lease checkpoints, if there are any.
    pub checkpoints: Option<Duration>,
    /// Whether the control planes of an unchanged Kamaji get tenants.
    pub kamaji: bool,
    /// Whether some proxy may call for others.
    pub trusts_proxies: bool,
}

/// The tenants of a member, as its net threads share them.
pub struct Tenants {
    pub registry: Arc<Registry>,
    pub options: Options,
    zero: Arc<Shared>,
    settings: Arc<Settings>,
    /// The queues of slow jobs that tenants have in common.
    work: SharedWork,
    /// Those that have had a call or periodic work.
    hosted: Mutex<BTreeMap<u64, Arc<Hosted>>>,
    proxies: Mutex<proxies::Heartbeats>,
}

/// What the net threads share of one tenant.
struct Hosted {
    slot: Arc<Slot>,
    shared: Arc<Shared>,
    gate: Arc<Gate>,
    /// Counts the responses that the clients of this tenant have not read.
    responses: Arc<ResponseMemory>,
}

impl Tenants {
    /// `zero` is what the front ends of tenant zero share.
    pub fn new(zero: Arc<Shared>, registry: Arc<Registry>, options: Options) -> Arc<Self> {
        let delete_memory_bytes_max = zero.settings.delete_memory_bytes_max.min(DELETE_MEMORY_BYTES_MAX);
        // Apply enforces the quota of a tenant.
        let settings =
            Arc::new(Settings { quota_bytes: -1, delete_memory_bytes_max, ..Settings::clone(&zero.settings) });
        let work = SharedWork { exports: zero.work.exports.clone(), ..SharedWork::default() };
        Arc::new(Self { registry, options, zero, settings, work, hosted: Mutex::default(), proxies: Mutex::default() })
    }

    /// Call this every few seconds. It samples the rates of the tenants.
    pub fn sample(&self) {
        self.hosted.lock().values().for_each(|hosted| hosted.gate.sample());
    }

    /// Lets go of deleted tenants, whose rows stay for as long as anything has them open.
    pub fn forget_closed(&self) {
        self.hosted.lock().retain(|_, hosted| !hosted.slot.tenancy.is_closed());
    }

    /// Stops the clocks of the leases of the store `id`. When its lessor leads again, it adds the time of its rest.
    pub fn rest_lessor(&self, id: u64) {
        let all = self.hosted.lock();
        let shared = if id == 0 { Some(&self.zero) } else { all.get(&id).map(|hosted| &hosted.shared) };
        shared.iter().for_each(|shared| shared.lessor.rest());
    }

    /// Returns what the threads share of the tenant in `slot`, and opens it if necessary.
    async fn host(&self, slot: Arc<Slot>) -> Result<Arc<Hosted>, Error> {
        let id = slot.tenancy.id;
        if let Some(hosted) = self.hosted.lock().get(&id).filter(|hosted| Arc::ptr_eq(&hosted.slot, &slot)) {
            return Ok(hosted.clone());
        }
        let (opening, election, checkpoints) = (slot.clone(), self.settings.election, self.options.checkpoints);
        let published = match slot.opened() {
            Some(published) => published.clone(),
            None => match daymark_core::threads::spawn_blocking(move || opening.open()).await {
                Ok(Err(StorageError::Stopped)) => return Err(Error::TenantChanged),
                Ok(opened) => opened?,
                Err(_) => return Err(Error::Stopped),
            },
        };
        let mut all = self.hosted.lock();
        if slot.tenancy.is_closed() {
            return Err(Error::TenantChanged);
        }
        // Another thread may have been faster. There must be only one lessor, because it consumes the lease changes.
        if let Some(hosted) = all.get(&id).filter(|hosted| Arc::ptr_eq(&hosted.slot, &slot)) {
            return Ok(hosted.clone());
        }
        let shared = Arc::new(Shared {
            lessor: Lessor::with_checkpoints(published.clone(), election, checkpoints),
            published,
            raft: self.zero.raft.clone(),
            settings: self.settings.clone(),
            passwords: self.zero.passwords.clone(),
            snapshots: self.zero.snapshots.clone(),
            work: SharedWork { reserved: Arc::default(), ..self.work.clone() },
            on_fatal: self.zero.on_fatal.clone(),
        });
        let responses = self.zero.published.responses.of_tenant();
        let hosted = Arc::new(Hosted { gate: Arc::new(Gate::new(slot.tenancy.clone())), slot, shared, responses });
        all.insert(id, hosted.clone());
        drop(all);
        // The leases that exist now may have been renewed by an earlier leader, and get their grace only if they are
        // known before the lessor leads.
        hosted.shared.lessor.look(None)?;
        Ok(hosted)
    }
}
