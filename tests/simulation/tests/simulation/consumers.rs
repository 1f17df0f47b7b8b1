//! Consumers of bookmarks: each gets every event of its range once and in order, from any member, however long it was
//! away and whatever was compacted meanwhile.

use std::rc::Rc;
use std::time::Duration;

use daymark_api::daymark::v1 as pb;
use daymark_api::etcdserverpb::WatchResponse;
use daymark_core::error::Error;
use daymark_core::request::{Reply, Request};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::cluster::Cluster;
use super::journal::fail;
use super::tally;
use super::watchers::is_same;

/// Half of the keys that clients write.
const RANGE: (&str, &str) = ("k0", "k4");
/// For how long a consumer watches one member, and for how long it is away.
const STAY_MILLIS: std::ops::Range<u64> = 100..4_000;

pub struct Consumer {
    cluster: Rc<Cluster>,
    name: String,
    random: StdRng,
    /// It has got all events up to this revision.
    revision: i64,
}

impl Consumer {
    /// Creates the bookmark. All members must serve.
    pub async fn new(cluster: Rc<Cluster>, number: usize, random: StdRng) -> Self {
        let mut consumer = Self { cluster, name: number.to_string(), random, revision: 0 };
        let (name, key, range_end) = (consumer.name.clone(), RANGE.0.into(), RANGE.1.into());
        let create = Request::BookmarkCreate(pb::CreateRequest { name, key, range_end, ..Default::default() });
        match consumer.ask(create).await {
            Some(Ok(Reply::BookmarkCreate(created))) => {
                consumer.revision = created.bookmark.expect("it is there").revision
            }
            other => fail(format_args!("the bookmark is not created: {other:?}")),
        }
        consumer
    }

    async fn ask(&mut self, request: Request) -> Option<Result<Reply, Error>> {
        let serving = self.cluster.any_node(&mut self.random).serving()?;
        timeout(Duration::from_secs(2), serving.call(request)).await.ok()?
    }

    /// Consumes until it is over and all has been seen.
    pub async fn run(mut self) {
        while !self.cluster.is_over() || self.revision < self.cluster.truth().last() {
            if !self.cluster.is_calm() {
                sleep(Duration::from_millis(self.random.random_range(STAY_MILLIS))).await;
            }
            let advance = pb::AdvanceRequest { name: self.name.clone(), id: 0, revision: self.revision };
            let start_revision = match self.ask(Request::BookmarkAdvance(advance)).await {
                Some(Ok(_)) => 0,
                Some(Err(error @ (Error::BookmarkLost | Error::BookmarkNotFound | Error::FutureRevision))) => {
                    fail(error)
                }
                _ => self.revision + 1,
            };
            let start = pb::WatchStart { name: self.name.clone(), id: 0, start_revision, ..Default::default() };
            let until = Instant::now() + Duration::from_millis(self.random.random_range(STAY_MILLIS));
            let serving = self.cluster.any_node(&mut self.random).serving();
            if let Some(mut told) = serving.and_then(|serving| serving.resume(start)) {
                while let Ok(Some(response)) = timeout_at(until, told.recv()).await {
                    self.look_at(&response);
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// A response has exactly the events of the range up to the revision in its header.
    fn look_at(&mut self, response: &WatchResponse) {
        let (revision, truth) = (response.header.map_or(0, |header| header.revision), self.cluster.truth());
        let all = (self.revision + 1..=revision).flat_map(|revision| truth.events(revision));
        let expected: Vec<_> =
            all.filter(|event| (RANGE.0.as_bytes()..RANGE.1.as_bytes()).contains(&&event.kv.key[..])).collect();
        let are_same = response.events.iter().zip(&expected).all(|(told, expected)| is_same(told, expected));
        if revision < self.revision || response.events.len() != expected.len() || !are_same {
            fail(format_args!("consumer {} got {response:?} after {}: {expected:?}", self.name, self.revision));
        }
        tally::add("watches", "events of bookmarks", expected.len() as u64);
        self.revision = revision;
    }
}
