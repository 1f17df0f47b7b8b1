//! Keeps loads from harming a store that is in use, which is one with keys that no load is known to have written. There,
//! all keys go under [`PREFIX`], nothing is compacted, and a load must leave a fifth of the quota to the application.
//!
//! Each load states its [`Growth`]. [`Store::survey`] asks the servers, and [`Store::admit`] decides.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use daymark_admin::cluster::http;
use daymark_api::etcdserverpb::{RangeRequest, StatusRequest};
use daymark_client::{ClientError, KeyRange, Refusal, kv::GetOptions};
use daymark_core::version;
use daymark_diagnostics::health::{finding::size, metrics::Metrics};
use serde::Serialize;
use tokio::{runtime, time::timeout};

use crate::{
    cli::CommonArgs,
    grpc::{Address, CallError, Client, Connection},
    interrupt,
    stalls::ChoreLog,
    target::{self, Target},
};

/// What all keys begin with in a store that is in use.
pub const PREFIX: &str = "/daymark-bench/";
/// The prefixes of the keys that loads leave. The random keys of `bench put` cannot be told from those of an application.
const OWN_PREFIXES: [&str; 6] = [
    PREFIX,
    "/registry/bench-kubernetes/",
    "/registry/bench/",
    "bench-resume/",
    "bench-resume-others/",
    "bench-watch/",
];
/// The one key of `bench watch-get`.
pub const WATCHED_KEY: &str = "bench-watch-get";

/// The share of the quota up to which a load may fill a store that is in use.
const QUOTA_PERCENT_MAX: u64 = 80;
/// What a load may add if the servers do not tell their quota or their size.
const UNKNOWN_ROOM_BYTES: u64 = 64 << 20;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(10);
/// Keys in one delete. A larger one would hold up the writes of the application.
const DELETED_KEYS_MAX: i64 = 5000;

/// What a load may use of a store.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// What its keys begin with.
    pub prefix: String,
    /// The run stops after so many operations, because more might not fit into the quota.
    pub ops_max: Option<u64>,
    /// The leases that it has granted to its clients or objects.
    pub leases: Leases,
    /// The background work of the run, also that which others do beside the load.
    pub chores: ChoreLog,
}

/// The ids of leases. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Leases(Arc<Mutex<Vec<i64>>>);

impl Leases {
    pub fn add(&self, id: i64) {
        self.0.lock().expect("no client panicked").push(id);
    }

    pub fn take(&self) -> Vec<i64> {
        std::mem::take(&mut self.0.lock().expect("no client panicked"))
    }
}

/// What a load adds to a store that nobody compacts.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// What it writes before the run.
    bytes_before: u64,
    bytes_per_op: u64,
    /// The most operations that it performs; `None` if only the speed of the store limits them.
    ops: Option<u64>,
    /// Whether a slow store makes it perform fewer.
    may_end_early: bool,
    compacts: bool,
}

impl Growth {
    pub fn new(args: &CommonArgs, bytes_before: u64, bytes_per_op: u64) -> Self {
        let scheduled = args.duration.filter(|_| args.rate > 0.0).map(|time| (time.as_secs_f64() * args.rate).ceil());
        let ops = [scheduled.map(|ops| ops as u64), (args.total > 0).then_some(args.total)].into_iter().flatten().min();
        let may_end_early = args.duration.is_some() && scheduled.is_none();
        Self { bytes_before, bytes_per_op, ops, may_end_early, compacts: false }
    }

    /// Marks a load that compacts the whole store.
    pub fn compacting(self, compacts: bool) -> Self {
        Self { compacts, ..self }
    }

    /// The most that it adds; `u64::MAX` if that has no bound.
    pub fn bytes_max(&self) -> u64 {
        self.bytes_before.saturating_add(self.bytes_per_op.saturating_mul(self.ops.unwrap_or(u64::MAX)))
    }
}

/// The most that a put adds to either server. etcd leaves up to half of a page of 4 KiB unused for each entry.
pub fn put_bytes(key_bytes: u32, value_bytes: u32) -> u64 {
    /// The prefix, the revisions and the framing.
    const OVERHEAD_BYTES: u64 = 128;
    let entry = u64::from(key_bytes) + u64::from(value_bytes) + OVERHEAD_BYTES;
    entry + entry.min(2048)
}

/// The program that serves a store. The version of the API does not tell, because Daymark reports that of etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Product {
    /// "Daymark" or "etcd".
    pub name: &'static str,
    pub version: Option<String>,
}

impl Product {
    /// What holds for all `members`. During an upgrade, that is only the name.
    fn common_to(members: &[Self]) -> Option<Self> {
        let first = members.first().filter(|first| members.iter().all(|member| member.name == first.name))?;
        let version = first.version.clone().filter(|_| members.iter().all(|member| member == first));
        Some(Self { name: first.name, version })
    }
}

impl std::fmt::Display for Product {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)?;
        self.version.iter().try_for_each(|version| write!(f, " {version}"))
    }
}

/// The members of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterSize {
    pub voters: usize,
    pub learners: usize,
}

impl ClusterSize {
    /// Asks for the member list, because the endpoints may name only some members. `None` if it is not shown.
    pub fn of(target: &Target) -> Option<Self> {
        let members = interrupt::block_on(async {
            Ok(timeout(SURVEY_TIMEOUT, target.client()?.cluster().member_list(false)).await??.members)
        });
        let members = members.ok().filter(|members| !members.is_empty())?;
        let learners = members.iter().filter(|member| member.is_learner).count();
        Some(Self { voters: members.len() - learners, learners })
    }
}

impl std::fmt::Display for ClusterSize {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = |count, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        match self.learners {
            0 => f.write_str(&count(self.voters, "member")),
            _ => write!(f, "{} and {}", count(self.voters, "voting member"), count(self.learners, "learner")),
        }
    }
}

/// What the servers have told before a run.
#[derive(Clone, Debug)]
pub struct Store {
    pub product: Option<Product>,
    /// The endpoint of the leader.
    pub leader: Option<String>,
    /// What may be added to the fullest member.
    room_bytes: Option<u64>,
}

impl Store {
    /// Asks each endpoint. What a server refuses or fails to tell stays unknown.
    pub fn survey(args: &CommonArgs) -> Result<Self> {
        let addresses = target::addresses(args)?;
        interrupt::block_on(async {
            let mut store = Self { product: None, leader: None, room_bytes: None };
            let mut products = Vec::new();
            for (endpoint, address) in args.target.config.endpoints.iter().zip(&addresses) {
                let Ok(mut client) = connect(address, SURVEY_TIMEOUT).await else { continue };
                let status = match client.call(&StatusRequest {}).await {
                    Err(CallError::TimedOut) => continue,
                    status => status.ok(),
                };
                // etcd tells its status only to root, and its quota only since 3.6. The metrics are not a tenant's.
                let metrics = timeout(SURVEY_TIMEOUT, metrics(address)).await.ok().flatten().unwrap_or_default();
                let metric = |name| metrics.value(name).filter(|_| args.target.tenant.is_none()).map(|it| it as i64);
                let quota = status.as_ref().map(|status| status.db_size_quota).filter(|quota| *quota != 0);
                let quota = quota.or_else(|| metric("etcd_server_quota_backend_bytes"));
                let used = status.as_ref().map(|status| status.db_size);
                let used = used.or_else(|| metric("etcd_mvcc_db_total_size_in_bytes"));
                let room = quota.zip(used).map(|(quota, used)| room_bytes(quota, used));
                store.room_bytes = store.room_bytes.into_iter().chain(room).min();
                if status.as_ref().is_some_and(|it| it.header.is_some_and(|header| header.member_id == it.leader)) {
                    store.leader = Some(endpoint.clone());
                }
                products.extend(product(args, &metrics, status.map(|status| status.version)).await);
            }
            store.product = Product::common_to(&products);
            Ok(store)
        })
    }

    /// Fails unless `bytes` fit into this store, which is in use. Returns the room that is left then.
    pub fn check_room(&self, bytes: u64) -> Result<u64> {
        let room = self.room_bytes.unwrap_or(UNKNOWN_ROOM_BYTES);
        let why = match self.room_bytes {
            Some(_) => format!("only {} are left below {QUOTA_PERCENT_MAX} % of the quota", size(room)),
            None => format!("the limit is {} because the servers do not tell this user their quota", size(room)),
        };
        ensure!(bytes <= room, "it may add {}, and {why}", size(bytes));
        Ok(room - bytes)
    }

    /// Decides what a load may use. Fails if it would harm the store.
    pub fn admit(&self, args: &CommonArgs, growth: Growth) -> Result<Scope> {
        let addresses = target::addresses(args)?;
        // The endpoints may belong to different stores. One that does not show all its keys may have others.
        let is_in_use = interrupt::block_on(async {
            for (place, address) in addresses.iter().enumerate() {
                let mut client = match connect(address, SURVEY_TIMEOUT).await {
                    // A load with few connections does not need it.
                    Err(_) if place > 0 => continue,
                    client => client?,
                };
                if has_other_keys(&mut client).await.unwrap_or(true) {
                    return Ok(true);
                }
            }
            Ok(false)
        })?;
        if !is_in_use {
            return Ok(Scope::default());
        }
        ensure!(
            !growth.compacts,
            "the store has other keys, or hides them from this user, and this load would compact their history: use an \
             empty store, or give --compact-every 0"
        );
        let has_known_end = growth.ops.is_some() && !growth.may_end_early;
        let needed = if has_known_end { growth.bytes_max() } else { growth.bytes_before + growth.bytes_per_op };
        let left = self.check_room(needed).context("the store has other keys, and this load is too large for it")?;
        let ops_max = left.checked_div(growth.bytes_per_op).filter(|_| !has_known_end).map(|more| more + 1);
        Ok(Scope { prefix: PREFIX.to_owned(), ops_max, ..Scope::default() })
    }
}

/// A quota that is not positive is disabled.
fn room_bytes(quota: i64, used: i64) -> u64 {
    match quota {
        ..=0 => u64::MAX,
        _ => (quota.unsigned_abs() / 100 * QUOTA_PERCENT_MAX).saturating_sub(used.unsigned_abs()),
    }
}

/// A client on a connection of its own, whose calls fail after `timeout`.
pub async fn connect(address: &Address, timeout: Duration) -> Result<Client> {
    let connection = Connection::open(address).await.with_context(|| format!("cannot connect to {address}"))?;
    Ok(connection.client(Some(timeout)).await)
}

/// The page of metrics, if the server shows it.
pub async fn metrics(address: &Address) -> Option<Metrics> {
    let stream = address.dialer.connect().await.ok()?;
    let (_, page) = http::get(&address.dialer, stream, "/metrics", "daymark-bench").await.ok()?;
    Some(Metrics::parse(&page))
}

async fn product(args: &CommonArgs, metrics: &Metrics, api_version: Option<String>) -> Option<Product> {
    let label = |name, label| metrics.label(name, label).map(str::to_owned);
    if let Some(version) = label("daymark_member_info", "version") {
        return Some(Product { name: version::NAME, version: Some(version) });
    }
    let etcd = Product { name: "etcd", version: api_version.or(label("etcd_server_version", "server_version")) };
    // A proxy, or a member that serves its metrics elsewhere, is known by a call that only Daymark has.
    match timeout(SURVEY_TIMEOUT, args.target.client().ok()?.bookmarks().list()).await.ok()? {
        Err(error) if error.refusal() == Some(Refusal::Unimplemented) => Some(etcd),
        Ok(_) | Err(ClientError::Refused { .. }) => Some(Product { name: version::NAME, version: None }),
        Err(_) => None,
    }
}

/// Whether the store has a key that no load has written.
pub async fn has_other_keys(client: &mut Client) -> Result<bool, CallError> {
    // In etcd's protocol one zero byte stands for the first key, and as an end for "no end".
    let zero = Bytes::from_static(&[0]);
    let mut next = RangeRequest { key: zero.clone(), range_end: zero, limit: 1, keys_only: true, ..Default::default() };
    while let Some(first) = client.call(&next).await?.kvs.first() {
        next.key = match OWN_PREFIXES.into_iter().find(|own| first.key.starts_with(own.as_bytes())) {
            Some(own) => KeyRange::prefix(own).into_wire().1,
            None if first.key == WATCHED_KEY => format!("{WATCHED_KEY}\0").into(),
            None => return Ok(true),
        };
    }
    Ok(false)
}

/// Fails unless all endpoints answer, and belong to one cluster.
pub fn check_one_cluster(args: &CommonArgs) -> Result<()> {
    let (addresses, mut ids) = (target::addresses(args)?, BTreeSet::new());
    let read = RangeRequest { key: format!("{}none", args.scope.prefix).into(), ..Default::default() };
    interrupt::block_on(async {
        for address in &addresses {
            let answer = connect(address, SURVEY_TIMEOUT).await?.call(&read).await;
            ids.extend(answer.with_context(|| format!("cannot read from {address}"))?.header.map(|it| it.cluster_id));
        }
        ensure!(ids.len() <= 1, "these endpoints belong to different clusters");
        Ok(())
    })
}

/// Deletes the keys and revokes the leases of `args.scope`. An interrupt does not end this.
pub fn clean_up(args: &CommonArgs) -> Result<()> {
    release(args, true)
}

/// As [`clean_up`], but leaves the keys that have no lease.
pub fn revoke_leases(args: &CommonArgs) -> Result<()> {
    release(args, false)
}

fn release(args: &CommonArgs, deletes_keys: bool) -> Result<()> {
    let Scope { prefix, leases, .. } = &args.scope;
    assert!(prefix.starts_with(PREFIX), "{prefix:?} may hold keys of others");
    let mut leases = leases.take();
    // Unlike the client of the loads, the library finds a member that works, and logs in there.
    let mut attempt = async || {
        let client = args.target.client()?;
        let page = || GetOptions { limit: DELETED_KEYS_MAX, keys_only: true, ..GetOptions::default() };
        while deletes_keys
            && let Some(last) = client.kv().get_with(KeyRange::prefix(prefix.clone()), page()).await?.kvs.last()
        {
            client.kv().delete(KeyRange::between(prefix.clone(), [&last.key[..], &[0]].concat())).await?;
        }
        while let Some(&id) = leases.last() {
            match client.lease().revoke(id).await {
                Err(error) if error.refusal() != Some(Refusal::LeaseNotFound) => return Err(error.into()),
                _ => leases.pop(),
            };
        }
        anyhow::Ok(())
    };
    runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut outcome = attempt().await;
        // The library does not repeat a write whose member has failed.
        for _ in &args.target.config.endpoints {
            if outcome.is_err() {
                outcome = attempt().await;
            }
        }
        outcome
    })
}
