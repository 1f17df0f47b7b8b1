//! The load during an incident: an API server that sends guarded writes and linearizable reads in turn.
//!
//! It does not use `driver`, whose clients wait for their responses and whose runs have a known length. Here each request
//! is a task that starts on schedule, and the run lasts until the store has recovered.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use bytes::Bytes;
use daymark_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
};
use tokio::{sync::oneshot, task::JoinSet};

use super::{
    audit::{self, Write},
    client::RetryingClient,
    leases::{LeaseCounts, LeaseHolders},
    plan::Incident,
    retry::Mutability,
};
use crate::{
    grpc::{Address, CallError},
    interrupt,
    keys::Values,
    pacing::{Schedule, Timer},
};

/// A request that takes longer is late, as is one that fails.
pub const LATENCY_MAX: Duration = Duration::from_millis(100);

/// A request that has ended.
#[derive(Clone, Debug)]
pub struct Sample {
    /// When it was due, since the start of the load.
    pub due: Duration,
    /// From then until its response or its failure.
    pub latency: Duration,
    pub error: Option<String>,
}

impl Sample {
    pub fn is_late(&self) -> bool {
        self.error.is_some() || self.latency > LATENCY_MAX
    }
}

/// What the load has seen.
#[derive(Default)]
pub struct History {
    pub samples: Vec<Sample>,
    pub writes: Vec<Write>,
    /// Reads that did not find a write that had been acknowledged before.
    pub stale_reads: u64,
    pub leases: LeaseCounts,
    last_acknowledged: Option<Bytes>,
    /// The latest time at which a request was due that was late, or that was served in time.
    last_late: Duration,
    last_punctual: Duration,
    /// The requests that are under way: when each was due, and its number.
    pending: BTreeSet<(Duration, u64)>,
    is_stopped: bool,
}

/// A running load. Dropping it ends it without waiting for its requests.
pub struct Load {
    shared: Arc<Shared>,
    thread: JoinHandle<Result<()>>,
    _alive: oneshot::Sender<()>,
}

struct Shared {
    start: Instant,
    values: Values,
    history: Mutex<History>,
}

impl Load {
    pub fn start(incident: Incident, addresses: Vec<Address>, per_second: f64) -> Result<Self> {
        let values = Values::like_objects(incident.value_bytes(), 1);
        let shared = Arc::new(Shared { start: Instant::now(), values, history: Mutex::default() });
        let requests = shared.clone().run(addresses, Schedule::new(per_second), incident.leases());
        let (alive, dropped) = oneshot::channel();
        let run = async {
            tokio::select! {
                outcome = requests => outcome,
                _ = dropped => Ok(()),
            }
        };
        let thread = thread::Builder::new().name("load".to_owned()).spawn(|| interrupt::block_on(run))?;
        Ok(Self { shared, thread, _alive: alive })
    }

    pub fn elapsed(&self) -> Duration {
        self.shared.start.elapsed()
    }

    /// For how long requests have been served in time, counted from `since` at the earliest.
    pub fn punctual_for(&self, since: Duration) -> Duration {
        let history = self.shared.history();
        let overdue = history.pending.range(..(self.elapsed().saturating_sub(LATENCY_MAX), 0)).next_back();
        let last_late = overdue.map_or(history.last_late, |(due, _)| history.last_late.max(*due));
        history.last_punctual.saturating_sub(last_late.max(since))
    }

    /// Sends no more requests, and waits for those that are under way.
    pub fn finish(self) -> Result<History> {
        self.shared.history().is_stopped = true;
        self.thread.join().map_err(|_| anyhow!("the load has panicked"))??;
        Ok(std::mem::take(&mut self.shared.history()))
    }
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no request panicked")
    }

    async fn run(self: Arc<Self>, addresses: Vec<Address>, schedule: Schedule, leases: u32) -> Result<()> {
        let client = RetryingClient::start(addresses);
        let holders = LeaseHolders::start(&client, leases);
        let mut timer = Timer::new()?;
        let mut requests = JoinSet::new();
        for number in 0.. {
            let due = schedule.due(number);
            timer.wait_until(self.start + due).await?;
            if self.history().is_stopped {
                break;
            }
            requests.spawn(self.clone().request(client.clone(), number, due));
            while let Some(ended) = requests.try_join_next() {
                ended?;
            }
        }
        requests.join_all().await;
        let leases = holders.finish().await?;
        self.history().leases = leases;
        Ok(())
    }

    async fn request(self: Arc<Self>, client: Arc<RetryingClient>, number: u64, due: Duration) {
        self.history().pending.insert((due, number));
        let outcome = match number.is_multiple_of(2) {
            true => self.write(&client, number).await.map_err(|error| format!("write: {error}")),
            false => self.read(&client).await.map_err(|error| format!("read: {error}")),
        };
        let sample = Sample { due, latency: self.start.elapsed().saturating_sub(due), error: outcome.err() };
        let mut history = self.history();
        history.pending.remove(&(due, number));
        let last = if sample.is_late() { &mut history.last_late } else { &mut history.last_punctual };
        *last = due.max(*last);
        history.samples.push(sample);
    }

    /// Creates a key. The guard would hide a second application, so the other branch puts the key, too, and its version
    /// counts the applications.
    async fn write(&self, client: &RetryingClient, number: u64) -> Result<(), CallError> {
        let key = Bytes::from(format!("{}{number:09}", audit::PREFIX));
        let is_new = Compare {
            key: key.clone(),
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Default::default()
        };
        let put = PutRequest { key: key.clone(), value: self.values.for_op(number), ..Default::default() };
        let put = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { compare: vec![is_new], success: put.clone(), failure: put };
        let called = client.call(&txn, Mutability::Mutable).await;
        let is_acknowledged = called.outcome.is_ok();
        let mut history = self.history();
        if is_acknowledged {
            history.last_acknowledged = Some(key.clone());
        }
        history.writes.push(Write { key, sent: called.sent, is_acknowledged });
        called.outcome.map(drop)
    }

    async fn read(&self, client: &RetryingClient) -> Result<(), CallError> {
        let written = self.history().last_acknowledged.clone();
        let request = RangeRequest { key: written.clone().unwrap_or(audit::PREFIX.into()), ..Default::default() };
        let response = client.call(&request, Mutability::Immutable).await.outcome?;
        self.history().stale_reads += u64::from(written.is_some() && response.kvs.is_empty());
        Ok(())
    }
}
