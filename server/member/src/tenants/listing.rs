//! Answers `List`: the tenants, what they use, and where their client names lead.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::list_tenants_request::Order;
use daymark_state::apply::registry::Slot;
use daymark_state::published::tenancy::{is_part, settings};

use super::Tenants;

impl Tenants {
    /// Answers `List` from this member's state, without a header. Never waits for a disk, so a tenant that is not open
    /// yet has no usage. After a start they are all opened within seconds.
    pub fn list(&self, request: &v1::ListTenantsRequest) -> v1::ListTenantsResponse {
        self.list_with(request, Vec::new())
    }

    /// As [`Tenants::list`], and adds what [`Tenants::load`] has returned on other members.
    pub(super) fn list_with(
        &self,
        request: &v1::ListTenantsRequest,
        loads: Vec<v1::ListTenantsResponse>,
    ) -> v1::ListTenantsResponse {
        let mut elsewhere = BTreeMap::new();
        for (tenant, load) in loads.into_iter().flat_map(|it| it.tenants).filter_map(|it| it.tenant.zip(it.usage)) {
            add_load(elsewhere.entry(tenant.id).or_default(), &load);
        }
        let defaults = self.registry.index().defaults.clone();
        let (mut response, mut listed) = (v1::ListTenantsResponse { defaults, ..Default::default() }, Vec::new());
        for slot in self.registry.all() {
            let record = slot.tenancy.record();
            let bytes = slot.opened().map_or(0, |published| published.size.data_bytes() as i64);
            let quota_bytes = settings(&record).quota_bytes;
            response.count += 1;
            response.bytes += bytes;
            response.quota_bytes =
                response.quota_bytes.saturating_add(if quota_bytes < 0 { bytes } else { quota_bytes });
            if request.name.is_empty() || request.name == record.name {
                let mut usage = self.usage(&slot);
                usage.as_mut().zip(elsewhere.get(&record.id)).into_iter().for_each(|(sum, load)| add_load(sum, load));
                listed.push((record, usage));
            }
        }
        listed.sort_by(|(one, _), (other, _)| (&one.name, one.filling).cmp(&(&other.name, other.filling)));
        listed.sort_by_cached_key(|(record, usage)| {
            Reverse(usage.as_ref().map_or((0, 0), |usage| rank(request.order(), record, usage)))
        });
        listed.truncate(usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX));
        let listed = listed.into_iter().map(|(record, usage)| v1::ListedTenant {
            shared_names: self.shared_names(&record),
            tenant: Some(v1::Tenant::clone(&record)),
            usage,
        });
        v1::ListTenantsResponse { tenants: listed.collect(), trusts_proxies: self.options.trusts_proxies, ..response }
    }

    /// The requests, connections and watchers of the tenants that this member has served. Each has only its id.
    pub(super) fn load(&self) -> v1::ListTenantsResponse {
        let hosted: Vec<_> = self.hosted.lock().values().cloned().collect();
        let tenants = hosted.iter().map(|hosted| v1::ListedTenant {
            tenant: Some(v1::Tenant { id: hosted.slot.tenancy.id, ..Default::default() }),
            usage: Some(self.load_of(&hosted.slot)),
            shared_names: Vec::new(),
        });
        v1::ListTenantsResponse { tenants: tenants.collect(), ..Default::default() }
    }

    fn load_of(&self, slot: &Slot) -> v1::TenantUsage {
        let [watchers, watchers_behind] = slot.tenancy.watchers().map(|count| count as i64);
        let of_gate = self.hosted.lock().get(&slot.tenancy.id).map(|hosted| hosted.gate.usage());
        v1::TenantUsage { watchers, watchers_behind, ..of_gate.unwrap_or_default() }
    }

    fn usage(&self, slot: &Slot) -> Option<v1::TenantUsage> {
        let (published, tenancy) = (slot.opened()?, &slot.tenancy);
        Some(v1::TenantUsage {
            revision: published.keyspace.current_revision(),
            compact_revision: published.keyspace.compact_revision(),
            bytes: published.size.data_bytes() as i64,
            keys: published.keyspace.key_count().map_or(-1, |keys| keys as i64),
            leases: tenancy.leases.load(Ordering::Relaxed) as i64,
            held_bytes: published.size.held_bytes() as i64,
            lost_bookmarks: tenancy.lost_bookmarks.load(Ordering::Relaxed) as i64,
            alarms: published.alarms.load().to_vec(),
            cluster_id: published.cluster_id,
            ..self.load_of(slot)
        })
    }

    /// The client names of `record` that lead elsewhere. One that replaces another tenant has none of its own.
    fn shared_names(&self, record: &v1::Tenant) -> Vec<v1::SharedName> {
        let index = self.registry.index();
        let shared = |name: &String| {
            let first = *index.clients.get(name)?.first().filter(|first| **first != record.id && !record.replaces)?;
            let reaches = index.by_id.get(&first).map(|slot| slot.tenancy.record().name.clone());
            Some(v1::SharedName { client_name: name.clone(), reaches: reaches.unwrap_or_default() })
        };
        settings(record).client_names.iter().filter(|_| !is_part(record)).filter_map(shared).collect()
    }
}

/// Adds the figures that each member counts for itself.
fn add_load(sum: &mut v1::TenantUsage, load: &v1::TenantUsage) {
    sum.requests += load.requests;
    sum.requests_per_second += load.requests_per_second;
    sum.refused += load.refused;
    sum.waited_seconds += load.waited_seconds;
    sum.connections += load.connections;
    sum.watchers += load.watchers;
    sum.watchers_behind += load.watchers_behind;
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
