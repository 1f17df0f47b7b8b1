//! Members whose files are damaged: `repair` tests the self-repair and the scrub, and `matrix` tries each fault
//! on every kind of file. This file has the store that both begin with, and `files` the damage.

mod files;
mod matrix;
mod repair;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use daymark_client::{Client, Config, KeyRange, kv::GetOptions};
use daymark_tests::{cluster::Cluster, wait::WAIT_MAX};
use rand::{RngExt, SeedableRng, rngs::StdRng};

const POLL: Duration = Duration::from_millis(20);
const REPAIRED: &str = "\"msg\":\"repaired the state\"";

/// The value and the revision of each key.
type Keys = BTreeMap<Vec<u8>, (Vec<u8>, i64)>;

/// A cluster, and what it has acknowledged.
struct Store {
    members: Cluster,
    /// The revision and the keys after each call of [`Store::write`].
    states: Vec<(i64, Keys)>,
    random: StdRng,
}

/// How a member has dealt with damage. Anything else fails the test.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// It serves everything without a repair.
    Right,
    /// It serves everything after a repair.
    Repaired,
    /// It has stopped with a cause and a remedy.
    Refused,
}

impl Store {
    async fn start(size: usize, seed: u64, flags: &[&str]) -> Self {
        let times = ["--heartbeat-interval=50", "--election-timeout=500"];
        let members = Cluster::builder(size).in_memory().flags(&times).flags(flags).build();
        let mut store = Self { members, states: Vec::new(), random: StdRng::seed_from_u64(seed) };
        store.run(0..size).await;
        store
    }

    /// Starts these members, and waits until they serve.
    async fn run(&mut self, places: impl Iterator<Item = usize> + Clone) {
        places.clone().for_each(|place| self.members.spawn(place));
        for place in places {
            self.members.wait_healthy_async(place, WAIT_MAX).await;
        }
    }

    /// Stops all members in order, which flushes their states.
    async fn stop(&mut self) {
        for place in 0..self.members.size() {
            self.members.terminate_async(place).await;
        }
    }

    fn client(&self, place: usize) -> Client {
        let config = Config::new([self.members.endpoint(place)]);
        Client::new(Config { request_timeout: Some(WAIT_MAX), read_retries: 0, ..config }).expect("a valid endpoint")
    }

    /// Gives the first `count` keys new values through the first member.
    async fn write(&mut self, count: usize) {
        let (client, (mut revision, mut keys)) = (self.client(0), self.states.last().cloned().unwrap_or_default());
        for number in 0..count {
            let (key, mut value) = (format!("key/{number:03}").into_bytes(), vec![0; 1000]);
            self.random.fill(&mut value[..]);
            let put = client.kv().put(key.clone(), value.clone()).await.expect("a put");
            revision = put.header.expect("a header").revision;
            keys.insert(key, (value, revision));
        }
        self.states.push((revision, keys));
    }

    /// Reads the newest state and all earlier ones from a member. False if a call fails; a wrong response panics.
    async fn serves_all(&self, place: usize) -> bool {
        let newest = self.states.last().map(|(_, keys)| (0, keys));
        for (revision, keys) in newest.into_iter().chain(self.states.iter().map(|(revision, keys)| (*revision, keys))) {
            let (kv, options) = (self.client(place).kv(), GetOptions { revision, ..GetOptions::default() });
            let Ok(read) = kv.get_with(KeyRange::prefix("key/"), options).await else { return false };
            let found: Keys =
                read.kvs.iter().map(|kv| (kv.key.to_vec(), (kv.value.to_vec(), kv.mod_revision))).collect();
            assert!(found == *keys && read.count == keys.len() as i64, "m{place} is wrong at revision {revision}");
        }
        true
    }

    fn repairs(&self, place: usize) -> usize {
        self.members.log(place).matches(REPAIRED).count()
    }

    /// Waits until a member that was started serves everything, or has stopped. It had `repairs` before.
    async fn outcome(&mut self, place: usize, repairs: usize) -> Outcome {
        let begun = Instant::now();
        while self.members.is_running(place) {
            if self.serves_all(place).await {
                return if self.repairs(place) > repairs { Outcome::Repaired } else { Outcome::Right };
            }
            assert!(begun.elapsed() < WAIT_MAX, "m{place} neither serves nor stops");
            tokio::time::sleep(POLL).await;
        }
        self.last_words(place);
        Outcome::Refused
    }

    /// Waits until a member stops with a remedy, and returns that line of its log.
    fn last_words(&mut self, place: usize) -> String {
        assert_eq!(self.members.wait_end(place).code(), Some(1));
        let log = self.members.log(place);
        let line = log.lines().rfind(|line| line.contains("\"level\":\"fatal\"")).expect("a fatal line");
        assert!(line.contains("replace this member") && !line.contains("panicked"), "no clear refusal: {line}");
        line.to_owned()
    }

    /// Begins to write and read other keys through these members.
    fn load(&self, places: impl Iterator<Item = usize>) -> Load {
        let (is_over, calls) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let task = |place| {
            let (kv, is_over, calls) = (self.client(place).kv(), is_over.clone(), calls.clone());
            tokio::spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    kv.put(format!("load/{place}"), "value").await.expect("no put fails at an intact member");
                    kv.get(format!("load/{place}")).await.expect("no read fails at an intact member");
                    calls.fetch_add(2, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
            })
        };
        Load { tasks: places.map(task).collect(), is_over, calls }
    }
}

/// Clients whose calls must not fail.
struct Load {
    tasks: Vec<tokio::task::JoinHandle<()>>,
    is_over: Arc<AtomicBool>,
    calls: Arc<AtomicU64>,
}

impl Load {
    /// Returns the number of calls.
    async fn end(self) -> u64 {
        self.is_over.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("no call has failed");
        }
        self.calls.load(Ordering::Relaxed)
    }
}
