//! Serves tenants: stores of their own inside one cluster, see `docs/tenants.md`. A tenant gets the same front end and
//! the same services as the store outside the tenants, *tenant zero*, but built on its own state. This module selects
//! the tenant of each call, holds it to its limits, and does its periodic work.
//!
//! ```text
//! net -> Router -> select -> Gate (rate, connections) -> Guest (turns) -> the tenant's Frontend
//!            `---> tenant zero's Frontend, or `admin` for the service Tenants
//! ```
//!
//! Reading order: this file (what the threads share), [`router`], `select`, [`gate`], `guest`, `admin` with `branch`,
//! `supervisor` (leases, bookmarks and compactions), [`upkeep`] (files).

mod admin;
mod branch;
pub mod gate;
mod guest;
mod kamaji;
pub mod router;
mod select;
mod supervisor;
pub mod upkeep;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::list_tenants_request::Order;
use daymark_core::error::Error;
use daymark_state::apply::registry::{Registry, Slot};
use daymark_state::published::tenancy::settings;
use daymark_storage::StorageError;
use parking_lot::Mutex;

use crate::background::lessor::Lessor;
use crate::config::AutoCompaction;
use crate::config::requests::Settings;
use crate::frontend::{Shared, SharedWork};
use crate::peers::HashSource;
use gate::Gate;

/// The memory that the deletes of one tenant may take. It bounds how long all others wait for one of them: some 60,000
/// small keys, or 32 MiB of values below 16 KiB.
const DELETE_MEMORY_BYTES_MAX: u64 = 64 << 20;

/// The flags of the member that its tenants follow.
#[derive(Clone, Debug)]
pub struct Options {
    /// For tenants that have no such setting.
    pub auto_compaction: AutoCompaction,
    /// The interval of lease checkpoints, if there are any.
    pub checkpoints: Option<Duration>,
    /// The periodic comparisons with the other members.
    pub corruption_checks: Vec<(Duration, HashSource)>,
    /// Whether the control planes of an unchanged Kamaji get tenants.
    pub kamaji: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { auto_compaction: AutoCompaction::Off, checkpoints: None, corruption_checks: Vec::new(), kamaji: false }
    }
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
}

/// What the net threads share of one tenant.
struct Hosted {
    slot: Arc<Slot>,
    shared: Arc<Shared>,
    gate: Arc<Gate>,
}

impl Tenants {
    /// `zero` is what the front ends of tenant zero share.
    pub fn new(zero: Arc<Shared>, registry: Arc<Registry>, options: Options) -> Arc<Self> {
        let delete_memory_bytes_max = zero.settings.delete_memory_bytes_max.min(DELETE_MEMORY_BYTES_MAX);
        // Apply enforces the quota of a tenant.
        let settings =
            Arc::new(Settings { quota_bytes: -1, delete_memory_bytes_max, ..Settings::clone(&zero.settings) });
        let work = SharedWork { exports: zero.work.exports.clone(), ..SharedWork::default() };
        Arc::new(Self { registry, options, zero, settings, work, hosted: Mutex::default() })
    }

    /// Answers `List` from this member's state, without a header. Never waits for a disk, so a tenant that is not open
    /// yet has no usage. After a start they are all opened within seconds.
    pub fn list(&self, request: &v1::ListTenantsRequest) -> v1::ListTenantsResponse {
        let (slots, mut response) = (self.registry.all(), v1::ListTenantsResponse::default());
        let mut listed = Vec::new();
        for slot in &slots {
            let record = slot.tenancy.record();
            let bytes = slot.opened().map_or(0, |published| published.size.data_bytes() as i64);
            let quota_bytes = settings(&record).quota_bytes;
            response.count += 1;
            response.bytes += bytes;
            response.quota_bytes =
                response.quota_bytes.saturating_add(if quota_bytes < 0 { bytes } else { quota_bytes });
            if request.name.is_empty() || request.name == record.name {
                listed.push((record, self.usage(slot)));
            }
        }
        listed.sort_by(|(one, _), (other, _)| (&one.name, one.filling).cmp(&(&other.name, other.filling)));
        listed.sort_by_cached_key(|(record, usage)| {
            Reverse(usage.as_ref().map_or((0, 0), |usage| rank(request.order(), record, usage)))
        });
        listed.truncate(usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX));
        let listed = listed
            .into_iter()
            .map(|(record, usage)| v1::ListedTenant { tenant: Some(Arc::unwrap_or_clone(record)), usage });
        v1::ListTenantsResponse { tenants: listed.collect(), ..response }
    }

    fn usage(&self, slot: &Slot) -> Option<v1::TenantUsage> {
        let (published, tenancy) = (slot.opened()?, &slot.tenancy);
        let [watchers, watchers_behind] = tenancy.watchers().map(|count| count as i64);
        let of_gate = self.hosted.lock().get(&tenancy.id).map(|hosted| hosted.gate.usage());
        Some(v1::TenantUsage {
            revision: published.keyspace.current_revision(),
            compact_revision: published.keyspace.compact_revision(),
            bytes: published.size.data_bytes() as i64,
            keys: published.keyspace.key_count().map_or(-1, |keys| keys as i64),
            leases: tenancy.leases.load(Ordering::Relaxed) as i64,
            held_bytes: published.size.held_bytes() as i64,
            alarms: published.alarms.load().to_vec(),
            cluster_id: published.cluster_id,
            watchers,
            watchers_behind,
            ..of_gate.unwrap_or_default()
        })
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
            answers: self.zero.answers.quarter(),
            snapshots: self.zero.snapshots.clone(),
            work: SharedWork { reserved: Arc::default(), ..self.work.clone() },
            on_fatal: self.zero.on_fatal.clone(),
        });
        let hosted = Arc::new(Hosted { gate: Arc::new(Gate::new(slot.tenancy.clone())), slot, shared });
        all.insert(id, hosted.clone());
        drop(all);
        // The leases that exist now may have been renewed by an earlier leader, and get their grace only if they are
        // known before the lessor leads.
        hosted.shared.lessor.look(None)?;
        Ok(hosted)
    }
}

/// The key by which `order` sorts, the greatest first.
fn rank(order: Order, record: &v1::Tenant, usage: &v1::TenantUsage) -> (i64, i64) {
    match order {
        Order::Name => (0, 0),
        Order::Largest => (usage.bytes, 0),
        Order::Busiest => ((usage.requests_per_second * 1e3) as i64, usage.requests as i64),
        Order::Lagging => (usage.watchers_behind, usage.held_bytes),
        Order::Fullest => ((usage.bytes as f64 / settings(record).quota_bytes as f64 * 1e12).max(0.0) as i64, 0),
    }
}
