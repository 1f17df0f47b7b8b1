//! Runs in a tenant. All clients, watchers and consumers then use the tenant [`CHECKED`], while neighbours write the
//! same keys in other tenants and outside them, use the same ids of leases, compact, reach their quota, and are deleted
//! and created anew. A write that strays into the checked tenant is one that nobody has asked for.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::journal::fail;
use super::lies::Lie;
use super::serving::Serving;

pub const CHECKED: &str = "checked";
pub const BEFORE: &str = "before";
/// Each of them is a neighbour. `None` is the store outside the tenants.
const NEIGHBOURS: [Option<&str>; 3] = [Some(BEFORE), Some("after"), None];
/// It is reached now and then.
const QUOTA_BYTES: i64 = 8 << 10;
const ANSWER_MAX: Duration = Duration::from_secs(2);

fn creation(cluster: &Cluster, name: &str) -> Request {
    let quota_bytes = if name == "after" { QUOTA_BYTES } else { 0 };
    let open = cluster.setup.lies(Lie::OpenNeighbour);
    let settings = Some(v1::TenantSettings { quota_bytes, open, ..Default::default() });
    let request =
        v1::CreateTenantRequest { name: name.into(), settings, allow_unprotected: true, ..Default::default() };
    Request::TenantCreate(Box::new(request))
}

/// Creates the checked tenant between its neighbours, in a cluster that is starting.
pub async fn create_tenants(cluster: &Cluster) {
    for name in [BEFORE, CHECKED, "after"] {
        for tries in 0.. {
            sleep(Duration::from_millis(50)).await;
            let answer = match cluster.nodes()[0].serving() {
                Some(serving) => serving.call_in(None, creation(cluster, name)).await,
                None => None,
            };
            match answer {
                Some(Ok(_) | Err(Error::TenantExists)) => break,
                _ if tries < 600 => {}
                _ => fail(format_args!("the tenant {name} is not created: {answer:?}")),
            }
        }
    }
    let serving = cluster.nodes()[0].serving().expect("it has answered");
    cluster.truth().tenant_id = Some(serving.registry.index().by_name[CHECKED].tenancy.id);
}

/// Keeps the neighbours busy until it is over. Returns the number of their acknowledged writes.
pub async fn run(cluster: Rc<Cluster>, mut random: StdRng) -> u64 {
    let mut writes = 0;
    while !cluster.is_over() {
        sleep(Duration::from_millis(random.random_range(1..20))).await;
        let Some(serving) = cluster.any_node(&mut random).serving() else { continue };
        let ask = async |tenant, request| timeout(ANSWER_MAX, serving.call_in(tenant, request)).await.ok().flatten();
        let tenant = *NEIGHBOURS.choose(&mut random).expect("there are some");
        if random.random_ratio(1, 40) {
            let id = (cluster.truth().leases.newest() + random.random_range(-4..3)).max(1);
            let request = match random.random() {
                true => Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 2 }),
                false => Request::LeaseRevoke(pb::LeaseRevokeRequest { id }),
            };
            ask(tenant, request).await;
        }
        let (key, value) = (format!("k{}", random.random_range(0..8)).into(), "of a neighbour".into());
        match (ask(tenant, Request::Put(pb::PutRequest { key, value, ..Default::default() })).await, tenant) {
            (Some(Ok(Reply::Put(reply))), _) => {
                writes += 1;
                let revision = reply.header.map_or(0, |header| header.revision);
                if random.random_range(0..50) == 0 {
                    ask(tenant, Request::Compact(pb::CompactionRequest { revision, physical: false })).await;
                }
            }
            (Some(Err(Error::NoSuchTenant)), Some(name)) => drop(ask(None, creation(&cluster, name)).await),
            (Some(Err(Error::Limited(_))), Some(name)) => {
                ask(None, Request::TenantDelete(Box::new(v1::DeleteTenantRequest { name: name.into(), id: 0 }))).await;
            }
            _ => {}
        }
    }
    writes
}

/// All members have to come to the same tenants, with the same rows, sizes and alarms.
pub async fn check_equal(all: &[Serving]) {
    let describe = |serving: &Serving| {
        let tenants = serving.registry.all().into_iter().map(|slot| slot.open().unwrap_or_else(|error| fail(error)));
        let describe = |published: std::sync::Arc<daymark_state::published::Published>| {
            let hash =
                published.keyspace.hash_everything(|_, row| row.len(), &|| false).unwrap_or_else(|error| fail(error));
            let tenant = published.tenant.as_ref().map(|tenant| (tenant.record(), published.size.data_bytes()));
            format!("{tenant:?} {hash:x?} {:?}", published.alarms.load())
        };
        tenants.chain([serving.published.clone()]).map(describe).collect::<Vec<_>>()
    };
    let mut states = Vec::new();
    // A write whose client has given up may still be on its way.
    for _ in 0..100 {
        states = all.iter().map(describe).collect();
        if states.iter().all(|state| *state == states[0]) {
            return;
        }
        sleep(Duration::from_millis(100)).await;
    }
    fail(format_args!("the members' tenants differ: {states:#?}"));
}
