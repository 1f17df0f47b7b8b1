//! What the API servers of `bench kubernetes` do beside their writes: consistent lists, compactions, and filling a cache.
//! They have a thread and a connection of their own, so that decoding a large page delays no write in the load generator.

use std::{
    cell::RefCell,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use daymark_api::etcdserverpb::{CompactionRequest, RangeRequest};
use daymark_client::KeyRange;
use tokio::{
    runtime,
    sync::watch,
    time::{Instant, sleep_until},
};

use super::objects::Resource;
use crate::{
    grpc::{Address, CallError, Client, Connection},
    interrupt,
    keys::fraction,
    recorder::Recorder,
    stalls::ChoreLog,
};

/// One in this many lists reads the Pods of a namespace from the store. For the others, an API server only asks for the
/// current revision, and answers from its cache.
const LISTS_PER_NAMESPACE: u64 = 10;

/// When something happens: for the first time, and from then on.
#[derive(Copy, Clone)]
pub struct Times {
    pub first: Duration,
    pub period: Duration,
}

/// The chores of a run.
pub struct Plan {
    /// What a cache holds. The Pods are last.
    pub cached: [Arc<Resource>; 3],
    pub lists: Times,
    pub compactions: Option<Times>,
    pub restarts: Option<Times>,
    /// The revision before the run.
    pub revision: i64,
    pub seed: u64,
    pub log: ChoreLog,
}

/// Running chores.
pub struct Chores {
    stop: watch::Sender<bool>,
    thread: JoinHandle<Recorder>,
}

impl Chores {
    pub fn start(address: &Address, plan: Plan) -> Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let connection = runtime.block_on(Connection::open(address));
        let connection = connection.with_context(|| format!("cannot connect to {address}"))?;
        let (stop, stopped) = watch::channel(false);
        let work = move || {
            let run = Run { plan, connection, stopped, recorder: RefCell::new(Recorder::new()) };
            runtime.block_on(run.all());
            run.recorder.into_inner()
        };
        Ok(Self { stop, thread: thread::Builder::new().name("chores".to_owned()).spawn(work)? })
    }

    /// Lets the chores that have begun end, and adds their latencies and errors to `recorder`.
    pub fn finish(self, recorder: &mut Recorder) -> Result<()> {
        self.stop.send_replace(true);
        recorder.add_kinds_and_errors(self.thread.join().map_err(|_| anyhow!("a thread has panicked"))?);
        Ok(())
    }
}

/// How long a chore may go on after the run.
const LAST_CHORE_MAX: Duration = Duration::from_secs(60);

struct Run {
    plan: Plan,
    connection: Arc<Connection>,
    stopped: watch::Receiver<bool>,
    recorder: RefCell<Recorder>,
}

impl Run {
    async fn all(&self) {
        let (Plan { cached, seed, log, .. }, mut earlier) = (&self.plan, self.plan.revision);
        let lists = self.repeat(Some(self.plan.lists), async |client, round| {
            if round % LISTS_PER_NAMESPACE != LISTS_PER_NAMESPACE - 1 {
                return cached[0].store_revision(client).await.map(|_| "revision");
            }
            let pods = &cached[2];
            let pod = (fraction(*seed, round) * pods.revisions.len() as f64) as usize;
            let (key, range_end) = KeyRange::prefix(pods.namespace(pod)).into_wire();
            client.call(&RangeRequest { key, range_end, limit: 500, ..Default::default() }).await.map(|_| "list")
        });
        // As in kube-apiserver, a compaction leaves the history since the one before.
        let compactions = self.repeat(self.plan.compactions, async |client, _| {
            let revision = std::mem::replace(&mut earlier, cached[0].store_revision(client).await?);
            match log.record("compaction", client.call(&CompactionRequest { revision, physical: false })).await {
                // Somebody else has compacted as much.
                Ok(_) | Err(CallError::Status { code: OUT_OF_RANGE, .. }) => Ok("compaction"),
                Err(error) => Err(error),
            }
        });
        let restarts = self.repeat(self.plan.restarts, async |client, _| {
            let fill = async {
                for resource in cached {
                    resource.list(client, false, |_, _| {}).await?;
                }
                Ok("cache fill")
            };
            log.record("full list", fill).await
        });
        let too_late = async {
            self.stopped().await;
            tokio::time::sleep(LAST_CHORE_MAX).await;
        };
        tokio::select! {
            _ = async { tokio::join!(lists, compactions, restarts) } => {}
            () = interrupt::grace_is_over() => {}
            () = too_late => self.recorder.borrow_mut().fail(format!("a read has not ended {LAST_CHORE_MAX:?} after the run")),
        }
    }

    async fn stopped(&self) {
        let _ = self.stopped.clone().wait_for(|is_stopped| *is_stopped).await;
    }

    /// Runs `chore` at `times`, one at a time. It gets the number of its round, and returns its kind.
    async fn repeat(
        &self,
        times: Option<Times>,
        mut chore: impl AsyncFnMut(&mut Client, u64) -> Result<&'static str, CallError>,
    ) {
        let Some(Times { first, period }) = times else { return };
        let (mut client, mut due) = (self.connection.client(None).await, Instant::now() + first);
        for round in 0.. {
            tokio::select! {
                biased;
                () = self.stopped() => return,
                () = sleep_until(due) => {}
            }
            let begun = Instant::now();
            match chore(&mut client, round).await {
                Ok(kind) => self.recorder.borrow_mut().note_kind(kind, begun.elapsed()),
                Err(error) => {
                    self.recorder.borrow_mut().fail(error.to_string());
                    if !matches!(error, CallError::Status { .. }) {
                        // The next round tells whether this has helped.
                        let _ = client.reconnect().await;
                    }
                }
            }
            due = (due + period).max(Instant::now());
        }
    }
}

/// gRPC's code for a revision that is compacted.
const OUT_OF_RANGE: u32 = 11;
