//! Clients that watch all keys: each sees everything that happens once and in order, from whichever member it is told,
//! and goes on elsewhere where it was left.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_api::mvccpb;
use daymark_storage::mvcc::{Event, EventKind};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::Cluster;
use super::journal::fail;
use super::tally;

/// For how long one member is watched at most.
const STAY_MILLIS: std::ops::Range<u64> = 500..8_000;
/// While all is well, nobody keeps for so long to itself what others know: a disk may still hang for some seconds, and
/// who was held up by it may need an election.
const SILENCE_MAX: Duration = Duration::from_secs(15);

pub struct Watcher {
    cluster: Rc<Cluster>,
    number: usize,
    random: StdRng,
    /// The revision that comes next, and how many of its events have come.
    next: i64,
    seen: usize,
}

impl Watcher {
    pub fn new(cluster: Rc<Cluster>, number: usize, random: StdRng) -> Self {
        // The first revision is the empty store.
        Self { cluster, number, random, next: 2, seen: 0 }
    }

    /// Watches until it is over and all has been seen.
    pub async fn run(mut self) {
        while !self.has_seen_all() {
            let node = self.cluster.any_node(&mut self.random);
            let stay = Duration::from_millis(self.random.random_range(STAY_MILLIS));
            // Now and then much of it once more: some of that may be compacted.
            if self.random.random_range(0..4) == 0 {
                self.next = (self.next - self.random.random_range(0..300)).max(2);
            }
            // What was seen of a revision comes again.
            self.seen = 0;
            if let Some(told) = node.serving().and_then(|serving| serving.watch(self.next)) {
                self.watch(node.id, told, Instant::now() + stay).await;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Watches one member, until it is time to move on to another one.
    async fn watch(&mut self, member: u64, mut told: UnboundedReceiver<pb::WatchResponse>, until: Instant) {
        while !self.has_seen_all() {
            let (last, is_calm) = (self.cluster.truth().last(), self.cluster.is_calm());
            match timeout(SILENCE_MAX, told.recv()).await {
                Ok(Some(response)) if self.look_at(&response) => {}
                Ok(_) => return,
                Err(_) if is_calm && self.next <= last => {
                    let (number, next) = (self.number, self.next);
                    fail(format_args!("all is well, and {member} does not tell watcher {number} of revision {next}"));
                }
                Err(_) => {}
            }
            // Once all is well it stays, so that it notices who has fallen silent.
            if Instant::now() >= until && !self.cluster.is_calm() {
                return;
            }
        }
    }

    fn has_seen_all(&self) -> bool {
        self.cluster.is_over() && self.next > self.cluster.truth().last()
    }

    /// False if nothing more comes.
    fn look_at(&mut self, response: &pb::WatchResponse) -> bool {
        if response.canceled {
            if response.compact_revision == 0 {
                fail(format_args!("watcher {} was ended: {response:?}", self.number));
            }
            self.next = self.next.max(response.compact_revision);
            return false;
        }
        let mut truth = self.cluster.truth();
        for event in &response.events {
            let (revision, expected) = (self.next, truth.events(self.next));
            if !expected.get(self.seen).is_some_and(|expected| is_same(event, expected)) {
                let (number, seen) = (self.number, self.seen);
                fail(format_args!("watcher {number} got {event:?} after {seen} events of {revision}: {expected:?}"));
            }
            self.seen += 1;
            if self.seen == expected.len() {
                (self.next, self.seen) = (self.next + 1, 0);
            }
        }
        tally::add("watches", "events of watchers", response.events.len() as u64);
        // Whoever asks from now on has to be told of that as well.
        truth.note_answer("a watch", 0, self.next - 1);
        true
    }
}

pub fn is_same(told: &mvccpb::Event, expected: &Event) -> bool {
    let Some(pair) = &told.kv else { return false };
    let is_put = expected.kind == EventKind::Put;
    let kv = &expected.kv;
    is_put == (told.r#type == mvccpb::event::EventType::Put as i32)
        && (&pair.key, &pair.value, pair.mod_revision) == (&kv.key, &kv.value, kv.mod_revision)
        && (!is_put || (pair.create_revision, pair.version) == (kv.create_revision, kv.version))
}
