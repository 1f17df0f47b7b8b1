//! `daymark bench updates` imitates the load of a Kubernetes control plane. Most operations update one object (a key)
//! in a transaction that compares its mod revision. A few read a page of a list or renew a lease instead. Meanwhile,
//! watchers of all objects receive each update with the previous value.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use daymark_api::etcdserverpb::{
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, request_op::Request,
};
use daymark_client::KeyRange;
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client, Connection},
    guarded, interrupt,
    keys::fraction,
    loads::lease::{Keepalives, LEASE_BYTES, Renewing},
    report::Report,
    store::{Growth, put_bytes},
    target,
    watchers::{MarkedValues, Watchers},
};

const PREFIX: &str = "/registry/bench/";
/// The most that is written in one transaction before the run: etcd allows 128 objects, and 1.5 MiB.
const FILL_OBJECTS: usize = 100;
const FILL_BYTES: usize = 1 << 20;
/// One in this many operations reads a page of a list. API servers answer nearly all lists from their caches.
const OPS_PER_PAGE: u64 = 1000;
const PAGE_KEYS: i64 = 500;
/// One in this many operations renews a lease. Heartbeats of nodes are not among them: they are updates of objects.
const OPS_PER_RENEWAL: u64 = 100;
const LEASE_TTL_SECS: i64 = 3600;
/// How long to wait for the next event after the last update.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags of `bench updates`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct UpdatesArgs {
    /// A control plane has many connections, and its load does not wait for the store: --conns 20 --clients 200 --rate
    /// 1000.
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Objects, which are written before the run.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    objects: u32,
    /// Bytes of an object, 16 or more.
    #[arg(long, default_value_t = 1024, value_parser = crate::cli::size(16..=1_048_576))]
    val_size: u32,
    /// Watchers of all objects, each on a stream and a connection of its own.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    watchers: u32,
}

impl UpdatesArgs {
    pub fn growth(&self) -> Growth {
        let object = put_bytes(24, self.val_size);
        let before = u64::from(self.objects) * object + u64::from(self.common.clients) * LEASE_BYTES;
        Growth::new(&self.common, before, object)
    }
}

struct Updates {
    prefix: String,
    /// The last known mod revision of each object, as in the cache of an API server.
    revisions: Vec<AtomicI64>,
    values: Arc<MarkedValues>,
    watchers: Watchers,
    renewals: Keepalives,
    updated: AtomicU64,
    seed: u64,
}

impl Load for Updates {
    type ClientData = Renewing;

    async fn open(&self, number: u32, client: &mut Client) -> Result<Renewing, CallError> {
        self.renewals.open(number, client).await
    }

    async fn perform(&self, lease: &mut Renewing, client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let object = (fraction(self.seed, op) * self.revisions.len() as f64) as usize;
        // The offset keeps these operations apart from those that renew a lease.
        if op % OPS_PER_PAGE == OPS_PER_RENEWAL / 2 {
            let (_, range_end) = KeyRange::prefix(self.prefix.clone()).into_wire();
            let page = RangeRequest {
                key: key(&self.prefix, object).into(),
                range_end,
                limit: PAGE_KEYS,
                ..Default::default()
            };
            let keys = client.call(&page).await?.kvs.len() as u64;
            return Ok(OpResult { keys, kind: Some("page"), ..OpResult::default() });
        }
        if op.is_multiple_of(OPS_PER_RENEWAL) {
            let done = self.renewals.perform(lease, client, op).await?;
            return Ok(OpResult { kind: Some("renewal"), ..done });
        }
        let put = || put(&self.prefix, object, &self.values, op);
        let retries =
            guarded::write(client, &key(&self.prefix, object).into(), &self.revisions[object], put).await?.retries;
        self.updated.fetch_add(1, Ordering::Relaxed);
        Ok(OpResult { retries, kind: Some("update"), ..OpResult::default() })
    }

    fn settle(&self) {
        let events = self.updated.load(Ordering::Relaxed) * self.watchers.count() as u64;
        self.watchers.settle(events, SETTLE_TIMEOUT);
    }
}

fn key(prefix: &str, object: usize) -> String {
    format!("{prefix}{object:08}")
}

fn put(prefix: &str, object: usize, values: &MarkedValues, number: u64) -> Request {
    let put = PutRequest { key: key(prefix, object).into(), value: values.mark(number), ..Default::default() };
    Request::RequestPut(put)
}

/// Writes all objects; returns their revisions.
fn fill(args: &UpdatesArgs, prefix: &str, values: &MarkedValues) -> Result<Vec<AtomicI64>> {
    let batch = (FILL_BYTES / args.val_size as usize).min(FILL_OBJECTS);
    interrupt::block_on(async {
        let address = &target::addresses(&args.common)?[0];
        let connection = Connection::open(address).await.with_context(|| format!("cannot connect to {address}"))?;
        let (mut client, mut revisions, objects) = (connection.client(None).await, Vec::new(), args.objects as usize);
        while revisions.len() < objects {
            let puts =
                (revisions.len()..objects).take(batch).map(|object| put(prefix, object, values, !(object as u64)));
            let puts = puts.map(|put| RequestOp { request: Some(put) });
            let answer = client.call(&TxnRequest { success: puts.collect(), ..Default::default() }).await?;
            let revision = answer.header.map_or(0, |header| header.revision);
            revisions.extend(answer.responses.iter().map(|_| AtomicI64::new(revision)));
        }
        Ok(revisions)
    })
}

/// Runs `bench updates`: writes the objects, starts the watchers, runs the operations, and returns the report.
pub fn run(args: &UpdatesArgs) -> Result<Report> {
    let UpdatesArgs { common, val_size, watchers, .. } = args;
    let values = Arc::new(MarkedValues::new(*val_size, common.seed));
    let prefix = format!("{}{PREFIX}", common.scope.prefix);
    let revisions = fill(args, &prefix, &values)?;
    let (key, range_end) = KeyRange::prefix(prefix.clone()).into_wire();
    // A watcher may be at a member that has not applied all of the objects yet.
    let last_revision = revisions.iter().map(|revision| revision.load(Ordering::Relaxed)).max();
    let start_revision = last_revision.unwrap_or_default() + 1;
    let watch = WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    let latency = {
        let values = values.clone();
        move |_: usize, event: &_, _| values.read(event).map(|(latency, _)| Some(latency))
    };
    let load = Arc::new(Updates {
        prefix,
        revisions,
        values,
        watchers: Watchers::start(common, *watchers, *watchers, &vec![watch; *watchers as usize], latency)?,
        renewals: Keepalives {
            leases: 0,
            ttl: LEASE_TTL_SECS,
            seed: common.seed,
            granted: common.scope.leases.clone(),
        },
        updated: AtomicU64::new(0),
        seed: common.seed,
    });
    let mut outcome = driver::run(common, load.clone())?;
    let watch = load.watchers.report(&mut outcome, |_| load.updated.load(Ordering::Relaxed));
    Ok(Report { watch: Some(watch), ..Report::new("updates", common, args, outcome) })
}
