//! The load of a store in long use, for Daymark and etcd alike: rewrites, queues, expiring leases, locks, lists and
//! watchers, with values from 200 B to 1 MB and compactions as Kubernetes makes them. The data stays at one size while
//! many times the quota passes through. The load checks every answer, and measures each kind of request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_client::kv::{GetOptions, PutOptions};
use daymark_client::txn::{Compare, Is, Op, Txn};
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, ClientError, Config, KeyRange, Result};
use futures_util::future::{try_join, try_join_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const WORKERS: usize = 4;
/// The sizes of values, each with the thousandths of the quota that its keys take, and with how often in 64 rewrites it
/// is chosen. A rewrite has between half of the size and all of it.
const CLASSES: [(usize, u64, u32); 4] = [(200, 2, 24), (4000, 80, 20), (60_000, 200, 12), (1_000_000, 300, 8)];
/// The thousandths of the quota that are written between two compactions. Each compaction keeps the last interval.
const INTERVAL_THOUSANDTHS: u64 = 80;
/// The items in each worker's queue.
const QUEUE_LENGTH: u64 = 20;

/// What a run has measured.
#[derive(Debug, Default)]
pub struct Figures {
    /// The largest `dbSize` of any member.
    pub size_bytes_max: u64,
    /// The keys and values that exist at the end.
    pub live_bytes: u64,
    /// The p99 of each kind of request in the first and in the last quarter of the run.
    pub p99: BTreeMap<&'static str, [Duration; 2]>,
}

struct Soak<'a> {
    client: Client,
    quota_bytes: u64,
    is_done: &'a dyn Fn(u64) -> bool,
    /// Values are slices of these random bytes. They do not compress, because a slice is larger than a window of LZ4 or
    /// is not stored next to a similar one.
    noise: Bytes,
    written_bytes: Cell<u64>,
    /// The number of rewrites, and the revision of the last one.
    rewrites: Cell<(u64, i64)>,
    /// For each watcher, the same of the events that it has got.
    watched: [Cell<(u64, i64)>; 2],
    latencies: RefCell<BTreeMap<&'static str, Vec<Duration>>>,
}

/// A key that one worker rewrites: its revision and its value.
type Owned = (Bytes, i64, Bytes);

/// Fills the cluster, and runs the load until `is_done`, which gets the bytes that were written since the filling. Ends
/// with a compaction. Returns the first error of any call, such as a refusal for lack of space.
///
/// # Panics
/// At a wrong answer.
pub async fn run(endpoints: &[String], quota_bytes: u64, is_done: &dyn Fn(u64) -> bool) -> Result<Figures> {
    let mut noise = vec![0; 64 << 20];
    StdRng::seed_from_u64(1).fill(&mut noise[..]);
    let client = Client::new(Config { request_timeout: Some(Duration::from_secs(60)), ..Config::new(endpoints) })?;
    let (written_bytes, rewrites, watched, latencies) = Default::default();
    let soak = Soak { client, quota_bytes, is_done, noise: noise.into(), written_bytes, rewrites, watched, latencies };
    let mut owned = try_join_all((0..WORKERS).map(|worker| soak.fill(worker))).await?;
    soak.written_bytes.set(0);
    let start_revision = soak.revision().await? + 1;
    let watch = async |(prev_kv, seen)| {
        let options = WatchOptions { start_revision, prev_kv, ..WatchOptions::default() };
        follow(soak.client.watch().start(KeyRange::prefix("objects/"), options).await?, prev_kv, seen).await
    };
    let size_bytes_max = Cell::new(0);
    let work = async {
        try_join_all(owned.iter_mut().enumerate().map(|(worker, keys)| soak.work(worker, keys))).await?;
        while soak.watched.iter().any(|seen| seen.get().1 < soak.rewrites.get().1) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, ClientError>(())
    };
    let beside = try_join(
        soak.compact(endpoints, &size_bytes_max),
        try_join_all([false, true].into_iter().zip(&soak.watched).map(watch)),
    );
    tokio::select! {
        done = work => done?,
        failed = beside => drop(failed?),
    }
    assert!(soak.watched.iter().all(|seen| seen.get() == soak.rewrites.get()), "a watcher has missed events");
    soak.client.kv().compact(soak.revision().await?, false).await?;
    let mut live_bytes = 0;
    for (key, revision, value) in owned.iter().flatten().flatten() {
        let found = soak.client.kv().get(key.clone()).await?.kvs;
        assert!(found[0].mod_revision == *revision && found[0].value == value, "{key:?} has lost its last write");
        live_bytes += (key.len() + value.len()) as u64;
    }
    let p99 = soak.latencies.take().into_iter().map(|(kind, all)| {
        let quarter = all.len().div_ceil(4);
        (kind, [&all[..quarter], &all[all.len() - quarter..]].map(|part| p99(part.to_vec())))
    });
    Ok(Figures { size_bytes_max: size_bytes_max.get(), live_bytes, p99: p99.collect() })
}

fn p99(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

async fn follow(mut watcher: Watcher, prev_kv: bool, seen: &Cell<(u64, i64)>) -> Result<()> {
    loop {
        let Update::Events(events) = watcher.next().await?.expect("nobody cancels it") else { continue };
        for event in events {
            let ((count, last), kv) = (seen.get(), event.kv.expect("a pair"));
            assert!(kv.mod_revision > last, "revision {} comes after {last}", kv.mod_revision);
            assert!(
                !prev_kv || event.prev_kv.is_some_and(|prev| prev.version == kv.version - 1 && !prev.value.is_empty())
            );
            seen.set((count + 1, kv.mod_revision));
        }
    }
}

impl Soak<'_> {
    fn value(&self, rng: &mut StdRng, bytes_max: usize) -> Bytes {
        let bytes = rng.random_range(bytes_max / 2..=bytes_max);
        let start = rng.random_range(0..self.noise.len() - bytes);
        self.written_bytes.set(self.written_bytes.get() + bytes as u64);
        self.noise.slice(start..start + bytes)
    }

    async fn revision(&self) -> Result<i64> {
        Ok(self.client.kv().get("none").await?.header.expect("a header").revision)
    }

    async fn timed<T>(&self, kind: &'static str, call: impl Future<Output = Result<T>>) -> Result<T> {
        let begun = Instant::now();
        let answer = call.await?;
        self.latencies.borrow_mut().entry(kind).or_default().push(begun.elapsed());
        Ok(answer)
    }

    /// Creates a worker's keys. Returns them by class.
    async fn fill(&self, worker: usize) -> Result<Vec<Vec<Owned>>> {
        let (mut rng, mut classes) = (StdRng::seed_from_u64(worker as u64), Vec::new());
        for (bytes, thousandths, _) in CLASSES {
            let count = (self.quota_bytes * thousandths / 1000 / (bytes * 3 / 4 * WORKERS) as u64).max(1);
            let key = |number| Bytes::from(format!("objects/{bytes}/{worker}/{number:07}"));
            let mut keys: Vec<Owned> = (0..count).map(|number| (key(number), 0, self.value(&mut rng, bytes))).collect();
            for part in keys.chunks_mut((1_000_000 / bytes).min(100)) {
                let puts =
                    part.iter().map(|(key, _, value)| Op::put(key.clone(), value.clone(), PutOptions::default()));
                let revision = self.client.kv().txn(Txn::new().then(puts)).await?.header.expect("a header").revision;
                part.iter_mut().for_each(|owned| owned.1 = revision);
            }
            classes.push(keys);
        }
        Ok(classes)
    }

    async fn work(&self, worker: usize, classes: &mut [Vec<Owned>]) -> Result<()> {
        let mut rng = StdRng::seed_from_u64((WORKERS + worker) as u64);
        for turn in (0..).take_while(|_| !(self.is_done)(self.written_bytes.get())) {
            let mut chosen = rng.random_range(0..64_u32);
            let class =
                CLASSES.iter().position(|(.., often)| chosen.checked_sub(*often).map(|rest| chosen = rest).is_none());
            let (class, keys) = class.map(|class| (class, &mut classes[class])).expect("they add up to 64");
            let place = rng.random_range(0..keys.len());
            self.rewrite(&mut keys[place], self.value(&mut rng, CLASSES[class].0)).await?;
            let (key, revision, _) = &keys[rng.random_range(0..keys.len())];
            assert_eq!(self.timed("read", self.client.kv().get(key.clone())).await?.kvs[0].mod_revision, *revision);
            self.queue(worker, turn, self.value(&mut rng, 30_000)).await?;
            match turn % 4 {
                0 => {
                    self.timed(
                        "lease",
                        self.lease(format!("events/{:016x}", rng.random::<u64>()), self.value(&mut rng, 1000)),
                    )
                    .await?
                }
                1 => self.lock(worker).await?,
                2 => self.list(worker, 200, classes[0].len(), false).await?,
                _ => self.list(worker, 60_000, classes[2].len(), true).await?,
            }
        }
        Ok(())
    }

    async fn rewrite(&self, (key, revision, stored): &mut Owned, value: Bytes) -> Result<()> {
        let txn = Txn::new().when([Compare::mod_revision(key.clone(), Is::Equal, *revision)]);
        let txn = txn.then([Op::put(key.clone(), value.clone(), PutOptions::default())]);
        let answer = self.timed("rewrite", self.client.kv().txn(txn)).await?;
        assert!(answer.succeeded, "{key:?} has lost its last write");
        (*revision, *stored) = (answer.header.expect("a header").revision, value);
        let (count, last) = self.rewrites.get();
        self.rewrites.set((count + 1, last.max(*revision)));
        Ok(())
    }

    /// Adds an item, and takes the oldest one.
    async fn queue(&self, worker: usize, turn: u64, value: Bytes) -> Result<()> {
        let (kv, item) = (self.client.kv(), |number: u64| format!("queues/{worker}/{number:012}"));
        self.timed("enqueue", kv.put(item(turn), value)).await?;
        if let Some(oldest) = turn.checked_sub(QUEUE_LENGTH) {
            let (all, first) =
                (KeyRange::prefix(format!("queues/{worker}/")), GetOptions { limit: 1, ..GetOptions::default() });
            let head = self.timed("queue-head", kv.get_with(all, first)).await?;
            assert!(head.kvs[0].key == item(oldest) && head.count == QUEUE_LENGTH as i64 + 1, "the queue is wrong");
            assert_eq!(self.timed("delete", kv.delete(item(oldest))).await?.deleted, 1);
        }
        Ok(())
    }

    /// Puts a key that expires. Its lease outlasts a change of leaders.
    async fn lease(&self, key: String, value: Bytes) -> Result<()> {
        let lease = self.client.lease().grant(10, 0).await?.id;
        self.client.kv().put_with(key, value, PutOptions { lease, ..PutOptions::default() }).await.map(drop)
    }

    /// Takes a lock with a new session, as the mutex of etcd's client does, and ends the session.
    async fn lock(&self, worker: usize) -> Result<()> {
        use daymark_client::api::etcdserverpb::range_request::{SortOrder, SortTarget};
        let (lease, prefix) = (self.client.lease().grant(600, 0).await?.id, format!("locks/{worker}/"));
        let own = format!("{prefix}{lease:x}");
        let oldest =
            GetOptions { limit: 1, sort: Some((SortTarget::Create, SortOrder::Ascend)), ..GetOptions::default() };
        let holder = Op::get(KeyRange::prefix(prefix), oldest);
        let put = Op::put(own.clone(), "", PutOptions { lease, ..PutOptions::default() });
        let txn = Txn::new().when([Compare::missing(own)]).then([put, holder.clone()]).or_else([holder]);
        assert!(self.timed("lock", self.client.kv().txn(txn)).await?.succeeded);
        self.timed("unlock", self.client.lease().revoke(lease)).await.map(drop)
    }

    /// Reads the first page of a worker's keys of one class.
    async fn list(&self, worker: usize, bytes: usize, count: usize, keys_only: bool) -> Result<()> {
        let all = KeyRange::prefix(format!("objects/{bytes}/{worker}/"));
        let (kv, options) = (self.client.kv(), GetOptions { limit: 500, keys_only, ..GetOptions::default() });
        let page = self.timed(if keys_only { "list-keys" } else { "list" }, kv.get_with(all, options)).await?;
        assert_eq!((page.count as usize, page.kvs.len()), (count, count.min(500)));
        Ok(())
    }

    /// Compacts to the revision of one interval ago, as kube-apiserver does, and notes the sizes before each compaction.
    /// Returns only with an error.
    async fn compact(&self, endpoints: &[String], size_bytes_max: &Cell<u64>) -> Result<()> {
        let (mut compacted, mut noted) = (0, self.revision().await?);
        loop {
            let due = self.written_bytes.get() + self.quota_bytes * INTERVAL_THOUSANDTHS / 1000;
            while self.written_bytes.get() < due {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            for endpoint in endpoints {
                // A member may be restarting. Waiting for it would let history grow.
                let status =
                    tokio::time::timeout(Duration::from_millis(100), self.client.maintenance().status(endpoint)).await;
                let size_bytes = status.ok().and_then(Result::ok).map_or(0, |status| status.db_size.unsigned_abs());
                size_bytes_max.set(size_bytes_max.get().max(size_bytes));
            }
            // A watcher that resumes must find its events and their previous pairs.
            let revision = self.watched.iter().map(|seen| seen.get().1).fold(noted, i64::min);
            if revision > compacted {
                compacted = revision;
                self.client.kv().compact(revision, false).await?;
            }
            noted = self.revision().await?;
        }
    }
}
