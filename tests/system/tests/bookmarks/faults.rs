//! Consumers and plain watchers in a cluster with random faults and a compaction every 100 ms. Each one keeps a copy of
//! the keys, and each event must continue that copy.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use bytes::Bytes;
use daymark_api::mvccpb::{Event, KeyValue, event::EventType};
use daymark_client::{
    Client, ClientError, Config, KeyRange,
    bookmark::{Bookmark, BookmarkOptions, Lag},
    txn::{Op, Txn},
    watch::{Update, WatchOptions},
};
use daymark_tests::{cluster::Cluster, nemesis::Nemesis, seed, setting};
use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::index::sample};
use tokio::time::{sleep, timeout};

use super::WAIT_MAX;

const KEYS: usize = 500;
const CONSUMERS: u64 = 4;
const COMPACTION_INTERVAL: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(200);

fn range() -> KeyRange {
    KeyRange::prefix("keys/")
}

/// The keys as a client knows them from events.
#[derive(Default)]
struct Copy {
    pairs: BTreeMap<Bytes, KeyValue>,
    /// The copy is complete up to this revision.
    revision: i64,
    revisions: BTreeSet<i64>,
}

impl Copy {
    /// Takes whole revisions. Returns the number of events.
    fn take(&mut self, events: Vec<Event>, has_prev: bool) -> u64 {
        let (before, count) = (self.revision, events.len() as u64);
        for event in events {
            let pair = event.kv.clone().expect("a pair");
            assert!(pair.mod_revision > before && pair.mod_revision >= self.revision, "{event:?} after {before}");
            self.revision = pair.mod_revision;
            self.revisions.insert(self.revision);
            let known = self.pairs.remove(&pair.key);
            assert!(!has_prev || event.prev_kv == known, "{event:?} follows {known:?}");
            if event.r#type() == EventType::Put {
                assert_eq!(pair.version, known.map_or(1, |known| known.version + 1), "{event:?}");
                self.pairs.insert(pair.key.clone(), pair);
            } else {
                assert!(known.is_some(), "{event:?} deletes nothing");
            }
        }
        count
    }
}

struct Run {
    client: Client,
    /// Revisions of the writes that have succeeded.
    written: RefCell<BTreeSet<i64>>,
    checked: Cell<u64>,
    is_writing: Cell<bool>,
    /// The revision of the last write, once it is known.
    end: Cell<i64>,
}

impl Run {
    async fn write(&self, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        while self.is_writing.get() {
            let op = |(place, number): (usize, usize)| match place % 5 {
                4 => Op::delete(format!("keys/{number}"), Default::default()),
                _ => Op::put(format!("keys/{number}"), seed.to_string(), Default::default()),
            };
            let count = random.random_range(1..100);
            let txn = Txn::new().then(sample(&mut random, KEYS, count).into_iter().enumerate().map(op));
            if let Ok(Ok(answer)) = timeout(5 * POLL, self.client.kv().txn(txn)).await {
                self.written.borrow_mut().insert(answer.header.expect("a header").revision);
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn compact(&self) {
        while self.is_writing.get() {
            sleep(COMPACTION_INTERVAL).await;
            let revision = self.written.borrow().last().copied().unwrap_or(1);
            // It fails during a fault, and if there was no write since the last one.
            let _ = timeout(POLL, self.client.kv().compact(revision, false)).await;
        }
    }

    /// Consumes a bookmark, and stops for a while again and again.
    async fn consume(&self, bookmark: &Bookmark, seed: u64) -> Copy {
        let (mut random, bookmarks) = (StdRng::seed_from_u64(seed), self.client.bookmarks());
        let mut copy = Copy { revision: bookmark.revision, ..Copy::default() };
        while copy.revision < self.end.get() {
            // By name alone if the bookmark is certainly where the copy is.
            let is_stored = random.random() && bookmarks.advance(bookmark, copy.revision).await.is_ok();
            let mut watcher = bookmarks.watch_from(bookmark, if is_stored { 0 } else { copy.revision + 1 });
            let stop = Instant::now() + Duration::from_millis(random.random_range(100..4000));
            while Instant::now() < stop && copy.revision < self.end.get() {
                let Ok(update) = timeout(POLL, watcher.next()).await else { continue };
                if let Update::Events(events) = update.expect("the bookmark stays") {
                    self.checked.set(self.checked.get() + copy.take(events, true));
                }
                copy.revision = watcher.revision();
                watcher.acknowledge();
            }
            drop(watcher);
            sleep(Duration::from_millis(random.random_range(0..1000))).await;
        }
        copy
    }

    /// Lists and watches without a bookmark. Returns how often it had to list.
    async fn list_and_watch(&self) -> u64 {
        let mut lists = 0;
        while self.is_writing.get() {
            let Ok(list) = self.client.kv().get(range()).await else { continue };
            let pairs = list.kvs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
            let mut copy = Copy { pairs, revision: list.header.expect("a header").revision, ..Copy::default() };
            lists += 1;
            let options = WatchOptions { start_revision: copy.revision + 1, ..Default::default() };
            let Ok(mut watcher) = self.client.watch().start(range(), options).await else { continue };
            while self.is_writing.get() {
                match timeout(POLL, watcher.next()).await {
                    Ok(Ok(Some(Update::Events(events)))) => {
                        self.checked.set(self.checked.get() + copy.take(events, false))
                    }
                    Ok(Err(ClientError::Compacted { .. })) => break,
                    Ok(Err(error)) => panic!("{error}"),
                    Ok(Ok(_)) | Err(_) => {}
                }
            }
        }
        lists
    }
}

/// `DAYMARK_BOOKMARK_EVENTS` (200,000) sets how many events are checked at least, `DAYMARK_SEED` repeats the faults.
#[tokio::test]
async fn no_event_is_missed_or_repeated_under_faults() {
    let (seed, events_min) = (seed(), setting("DAYMARK_BOOKMARK_EVENTS", 200_000));
    println!("seed {seed}");
    let mut cluster = Cluster::builder(3).relays().start();
    let client = Client::new(Config::new(cluster.endpoints())).expect("endpoints");
    let mut bookmarks = Vec::new();
    for number in 0..CONSUMERS {
        let options = BookmarkOptions { prev_kv: true, lease: 0, max_lag: Lag::default() };
        bookmarks.push(client.bookmarks().create(&number.to_string(), range(), options).await.expect("created"));
    }
    let (written, checked, is_writing, end) = (RefCell::default(), Cell::new(0), Cell::new(true), Cell::new(i64::MAX));
    let (run, mut nemesis) = (Run { client, written, checked, is_writing, end }, Nemesis::new(seed));
    let faults = async {
        for _ in 0..events_min.div_ceil(20_000) {
            nemesis.run(&mut cluster, Duration::from_secs(20), || false).await;
            if run.checked.get() >= events_min {
                break;
            }
        }
        for place in 0..3 {
            cluster.wait_healthy_async(place, WAIT_MAX).await;
        }
        run.is_writing.set(false);
    };
    let writes = async {
        tokio::join!(faults, run.compact(), join_all((0..2).map(|number| run.write(seed ^ number))));
        while run.client.kv().put("keys/end", "").await.is_err() {
            sleep(POLL).await;
        }
        let list = run.client.kv().get(range()).await.expect("a healthy cluster");
        run.end.set(list.header.expect("a header").revision);
        list.kvs
    };
    let consumers = join_all((2..).zip(&bookmarks).map(|(number, bookmark)| run.consume(bookmark, seed ^ number)));
    let all = async { tokio::join!(writes, consumers, run.list_and_watch()) };
    let (pairs, copies, lists) = timeout(WAIT_MAX * (5 + events_min as u32 / 50_000), all).await.expect("all catch up");
    let checked = run.checked.get();
    println!("{checked} events checked, {} faults; the plain watcher listed {lists} times", nemesis.seen.len());
    for copy in copies {
        assert!(copy.pairs.values().eq(&pairs) && copy.revisions.is_superset(&run.written.borrow()));
    }
    assert!(checked >= events_min && nemesis.seen.len() >= 3);
}
