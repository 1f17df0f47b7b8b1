//! The engine of `daymark bench`. A sub-command describes its operation as a [`Load`] and calls [`run`], which performs
//! the operation many times and returns the measurements as an [`Outcome`]. In a closed loop, each client begins its
//! next operation when the last one is answered. In an open loop (`--rate`), operations follow a fixed schedule.
//!
//! A client is one task that performs one operation at a time. Each thread has its own runtime, and a part of the
//! connections and clients. All clients draw operation numbers from one counter.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use tokio::{
    runtime::{self, Runtime},
    sync::Semaphore,
    task::JoinSet,
    time,
};

use crate::{
    cli::CommonArgs,
    grpc::{CallError, Client, Connection},
    interrupt,
    pacing::{Schedule, Timer},
    proc::Sample,
    progress::{PERIOD, Progress},
    recorder::Recorder,
    report::{Cost, Meter},
    stalls::Alarm,
    target,
};

/// A workload: the operation that a benchmark repeats. One operation may consist of several gRPC calls.
pub trait Load: Send + Sync + 'static {
    /// The state that a client keeps between its operations.
    type ClientData: Default + Send;

    /// Prepares the client with the given number, and returns its state. Called before the run, and again after the
    /// client's connection has broken.
    fn open(
        &self,
        _number: u32,
        _client: &mut Client,
    ) -> impl Future<Output = Result<Self::ClientData, CallError>> + Send {
        async { Ok(Self::ClientData::default()) }
    }

    /// Performs one operation. `op` counts the operations of all clients from 0; loads derive keys and values from it.
    fn perform(
        &self,
        state: &mut Self::ClientData,
        client: &mut Client,
        op: u64,
    ) -> impl Future<Output = Result<OpResult, CallError>> + Send;

    /// Whether the load wants to end the run now, before `--total` or `--duration` is reached.
    fn is_over(&self) -> bool {
        false
    }

    /// Called once after the last operation. Blocks until outstanding effects, such as watch events, have arrived, so
    /// that their cost is measured, too.
    fn settle(&self) {}
}

type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T, CallError>> + Send + 'a>>;

/// A [`Load`] without its type, so that the driver and its tasks are compiled once instead of for each load.
pub trait AnyLoad: Send + Sync {
    fn open_worker(self: Arc<Self>, number: u32, client: &mut Client) -> Pending<'_, Box<dyn Worker>>;
    fn is_over(&self) -> bool;
    fn settle(&self);
}

/// A load together with the state of one of its clients.
pub trait Worker: Send {
    fn perform<'a>(&'a mut self, client: &'a mut Client, op: u64) -> Pending<'a, OpResult>;
}

impl<L: Load> AnyLoad for L {
    fn open_worker(self: Arc<Self>, number: u32, client: &mut Client) -> Pending<'_, Box<dyn Worker>> {
        Box::pin(async move {
            let state = self.open(number, client).await?;
            Ok(Box::new((self, state)) as Box<dyn Worker>)
        })
    }

    fn is_over(&self) -> bool {
        Load::is_over(self)
    }

    fn settle(&self) {
        Load::settle(self);
    }
}

impl<L: Load> Worker for (Arc<L>, L::ClientData) {
    fn perform<'a>(&'a mut self, client: &'a mut Client, op: u64) -> Pending<'a, OpResult> {
        let (load, state) = self;
        Box::pin(load.perform(state, client, op))
    }
}

/// The result of a successful operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpResult {
    /// The number of keys in the operation's answers.
    pub keys: u64,
    /// How often the operation was retried before it succeeded.
    pub retries: u64,
    /// A label such as "read" or "write", if the load mixes several kinds of operations. The report shows the latencies
    /// of each kind.
    pub kind: Option<&'static str>,
}

/// The results of a run.
pub struct Outcome {
    /// The latencies, counts and errors of the operations.
    pub recorder: Recorder,
    /// When the run began, after all clients had connected.
    pub start: Instant,
    /// The time from `start` until the last client ended.
    pub elapsed: Duration,
    /// The CPU time, memory and disk writes of the servers and of the load generator.
    pub cost: Cost,
    /// The resource usage of the servers at the end of each second; empty without `--pid`.
    pub samples: Vec<Sample>,
    /// Why the run has ended early.
    pub stopped: Option<String>,
}

/// What all clients share.
struct Run {
    load: Arc<dyn AnyLoad>,
    total: u64,
    /// An operation that takes longer belongs to a stall.
    latency_max: Option<Duration>,
    alarm: Option<Alarm>,
    /// The operations that fit into the quota.
    ops_max: u64,
    deadline: Option<Duration>,
    /// In open loop: releases operations when they are due.
    pace: Option<Pace>,
    start: Instant,
    recorder: Mutex<Recorder>,
    /// Next operation number to draw.
    next: AtomicU64,
    /// Operations that have ended, for the progress bar.
    ended: AtomicU64,
    /// Operations that the server has answered, with success or an error. If this stops growing, the run is aborted.
    answered: AtomicU64,
    /// Why no further operation may begin.
    stopped: OnceLock<String>,
    /// Whether the operations that are under way are abandoned, too.
    given_up: AtomicBool,
}

/// Operations that are due at a steady rate.
struct Pace {
    schedule: Schedule,
    /// One permit for each operation that is due and has not begun.
    due: Semaphore,
    begun: AtomicU64,
}

/// One client with the state that its load keeps.
struct LoadClient {
    number: u32,
    client: Client,
    worker: Box<dyn Worker>,
}

/// Connects the clients, and runs `load` until `--total` or `--duration` is reached, the load ends the run, or the
/// servers stall. Failed operations and an early end are noted in the outcome; they do not make this function fail.
pub fn run(args: &CommonArgs, load: Arc<dyn AnyLoad>) -> Result<Outcome> {
    run_with_alarm(args, load, None)
}

/// As [`run`], and raises `alarm` whenever an operation has taken longer than `--max-p99`.
pub fn run_with_alarm(args: &CommonArgs, load: Arc<dyn AnyLoad>, alarm: Option<Alarm>) -> Result<Outcome> {
    ensure!(args.total > 0 || args.duration.is_some(), "--total 0 needs --duration");
    ensure!(args.rate >= 0.0 && args.rate.is_finite(), "--rate must not be negative");
    ensure!(
        args.threads <= args.conns && args.threads <= args.clients,
        "--threads needs as many --conns and --clients"
    );
    let threads = (0..args.threads).map(|thread| {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let clients = runtime.block_on(interrupt::or_fail(open_clients(args, thread, &load)))?;
        Ok((runtime, clients))
    });
    let threads = threads.collect::<Result<Vec<_>>>()?;
    let mut meter = Meter::start(&args.pid)?;
    let run = Arc::new(Run {
        load: load.clone(),
        total: if args.total == 0 { u64::MAX } else { args.total },
        latency_max: args.max_p99,
        alarm,
        ops_max: args.scope.ops_max.unwrap_or(u64::MAX),
        deadline: args.duration,
        pace: (args.rate > 0.0).then(|| Pace::new(args.rate)),
        start: Instant::now(),
        recorder: Mutex::new(Recorder::new()),
        next: AtomicU64::new(0),
        ended: AtomicU64::new(0),
        answered: AtomicU64::new(0),
        stopped: OnceLock::new(),
        given_up: AtomicBool::new(false),
    });
    // The threads wait until this is unlocked, because the context switches of an ended thread cannot be counted.
    let measured = Arc::new(Mutex::new(()));
    let stay = measured.lock().expect("new");
    let (done, are_done) = mpsc::channel();
    for (number, (runtime, clients)) in threads.into_iter().enumerate() {
        let (run, done, measured) = (run.clone(), done.clone(), measured.clone());
        thread::Builder::new().name(format!("load {number}")).spawn(move || {
            let paces = number == 0;
            let _ = done.send(run.drive(&runtime, clients, paces));
            drop(done);
            drop(measured.lock());
        })?;
    }
    // Now only the threads have a sender. If one panics, the channel closes before all of them have reported.
    drop(done);
    let samples = watch_over(args, &run, &mut meter, &are_done)?;
    let elapsed = run.start.elapsed();
    let mut recorder = std::mem::replace(&mut *run.recorder.lock().expect("no client panicked"), Recorder::new());
    run.count_waiting(&mut recorder, elapsed);
    load.settle();
    if run.given_up.load(Ordering::Relaxed) && run.stopped.get().is_none() {
        recorder.fail(format!("given up: nothing was answered for {:?}", args.stall_timeout));
    }
    run.read_servers(&mut meter);
    let cost = meter.finish(recorder.succeeded)?;
    drop(stay);
    Ok(Outcome { recorder, start: run.start, elapsed, cost, samples, stopped: run.stopped.get().cloned() })
}

/// Opens the connections of one thread, and then all its clients at once.
async fn open_clients(args: &CommonArgs, thread: u32, load: &Arc<dyn AnyLoad>) -> Result<Vec<LoadClient>> {
    let addresses = target::addresses(args)?;
    let mut connections = Vec::new();
    for number in share(args.conns, args.threads, thread) {
        let address = &addresses[number as usize % addresses.len()];
        let opened = Connection::open(address).await;
        connections.push(opened.with_context(|| format!("cannot connect to {address}"))?);
    }
    let mut opening = JoinSet::new();
    for (place, number) in share(args.clients, args.threads, thread).enumerate() {
        let connection = connections[place % connections.len()].clone();
        let (load, timeout) = (load.clone(), args.call_timeout);
        opening.spawn(async move {
            let mut client = connection.client(timeout).await;
            let worker = load.open_worker(number, &mut client).await?;
            Ok::<_, CallError>(LoadClient { number, client, worker })
        });
    }
    let mut clients = Vec::new();
    while let Some(opened) = opening.join_next().await {
        clients.push(opened.context("a client panicked")?.context("cannot prepare a client")?);
    }
    Ok(clients)
}

/// The numbers out of `0..all` that belong to thread `number`.
fn share(all: u32, threads: u32, number: u32) -> impl Iterator<Item = u32> {
    (number..all).step_by(threads as usize)
}

/// Draws the progress bar and samples the servers each second until all threads have ended. Aborts the run when the
/// servers have answered nothing for the stall timeout, or soon after it was stopped.
fn watch_over(
    args: &CommonArgs,
    run: &Run,
    meter: &mut Meter,
    done: &mpsc::Receiver<Result<()>>,
) -> Result<Vec<Sample>> {
    let mut progress = Progress::new(args.total);
    let (mut threads, mut samples) = (args.threads, Vec::new());
    let (mut answered_last, mut since) = (0, Instant::now());
    let mut stopped_at = None;
    while threads > 0 {
        match done.recv_timeout(PERIOD) {
            Ok(outcome) => {
                outcome?;
                threads -= 1;
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return Err(anyhow!("a load thread panicked")),
        }
        progress.update(run.ended.load(Ordering::Relaxed));
        if !args.pid.is_empty() && run.start.elapsed().as_secs() > samples.len() as u64 {
            samples.extend(run.read_servers(meter));
        }
        if interrupt::is_requested() {
            run.stop("the run was interrupted");
        }
        if run.stopped.get().is_some() && stopped_at.get_or_insert_with(Instant::now).elapsed() > interrupt::GRACE {
            run.given_up.store(true, Ordering::Relaxed);
        }
        let answered = run.answered.load(Ordering::Relaxed);
        if answered != answered_last {
            (answered_last, since) = (answered, Instant::now());
        }
        if since.elapsed() > args.stall_timeout {
            run.given_up.store(true, Ordering::Relaxed);
        }
    }
    progress.finish();
    Ok(samples)
}

impl Run {
    fn stop(&self, why: &str) {
        self.stopped.get_or_init(|| why.to_owned());
    }

    /// Samples the servers, and stops the run if one has ended.
    fn read_servers(&self, meter: &mut Meter) -> Option<Sample> {
        let servers = meter.read_servers().map_err(|pid| self.stop(&format!("process {pid} has ended")));
        Some(Sample::sum(servers.ok()?, self.start.elapsed()))
    }

    /// Runs the clients of one thread until all of them have ended or the run is aborted.
    fn drive(self: &Arc<Self>, runtime: &Runtime, clients: Vec<LoadClient>, paces: bool) -> Result<()> {
        runtime.block_on(async {
            let mut tasks = JoinSet::new();
            for client in clients {
                tasks.spawn(self.clone().drive_client(client));
            }
            if paces && self.pace.is_some() {
                tasks.spawn(self.clone().release());
            }
            let mut look = time::interval(PERIOD);
            while !self.given_up.load(Ordering::Relaxed) {
                tokio::select! {
                    ended = tasks.join_next() => match ended {
                        Some(outcome) => outcome.context("a client panicked")?,
                        None => break,
                    },
                    _ = look.tick() => {}
                }
            }
            Ok(())
        })
    }

    /// Runs one client, which does one operation after the other.
    async fn drive_client(self: Arc<Self>, mut client: LoadClient) {
        let mut now = self.start.elapsed();
        loop {
            let mut due = now;
            if let Some(pace) = &self.pace {
                // The semaphore is closed at the end of the run.
                let Ok(permit) = pace.due.acquire().await else { return };
                permit.forget();
                due = pace.schedule.due(pace.begun.fetch_add(1, Ordering::Relaxed));
                now = self.start.elapsed();
            }
            if self.is_over(now) {
                // The operation that was due does not begin any more.
                self.pace.iter().for_each(|pace| _ = pace.begun.fetch_sub(1, Ordering::Relaxed));
                return;
            }
            let op = self.next.fetch_add(1, Ordering::Relaxed);
            if op >= self.total {
                return;
            }
            if op >= self.ops_max {
                return self.stop("more operations might exhaust the quota of a store that has other keys");
            }
            let before = client.client.received_bytes;
            let outcome = client.worker.perform(&mut client.client, op).await;
            now = self.start.elapsed();
            let broken =
                matches!(outcome, Err(CallError::Broken(_) | CallError::Reset(_) | CallError::Unprocessed { .. }));
            let is_answered = !broken && !matches!(outcome, Err(CallError::TimedOut));
            self.answered.fetch_add(is_answered.into(), Ordering::Relaxed);
            self.record(outcome, client.client.received_bytes - before, due, now);
            if broken {
                if let Err(error) = self.reopen(&mut client).await {
                    self.recorder.lock().expect("no client panicked").fail(format!("reconnecting: {error}"));
                }
                // The next operation begins now: reconnecting is not its latency.
                now = self.start.elapsed();
            }
        }
    }

    async fn reopen(&self, client: &mut LoadClient) -> Result<(), CallError> {
        client.client.reconnect().await?;
        client.worker = self.load.clone().open_worker(client.number, &mut client.client).await?;
        Ok(())
    }

    fn record(&self, outcome: Result<OpResult, CallError>, bytes: u64, due: Duration, now: Duration) {
        self.ended.fetch_add(1, Ordering::Relaxed);
        let mut recorder = self.recorder.lock().expect("no client panicked");
        self.note_if_slow(&mut recorder, due, now);
        match outcome {
            Ok(done) => {
                let latency = now.saturating_sub(due);
                recorder.succeed(latency, now);
                recorder.answer_bytes += bytes;
                recorder.answer_keys += done.keys;
                recorder.retries += done.retries;
                if let Some(kind) = done.kind {
                    recorder.note_kind(kind, latency);
                }
            }
            Err(error) => recorder.fail(error.to_string()),
        }
    }

    fn note_if_slow(&self, recorder: &mut Recorder, due: Duration, end: Duration) {
        if self.latency_max.is_some_and(|max| end.saturating_sub(due) > max) {
            recorder.stalls.add(due, end);
            self.alarm.iter().for_each(Alarm::raise);
        }
    }

    /// Whether no further operation may begin.
    fn is_over(&self, elapsed: Duration) -> bool {
        self.next.load(Ordering::Relaxed) >= self.total
            || self.deadline.is_some_and(|deadline| elapsed >= deadline)
            || self.stopped.get().is_some()
            || self.load.is_over()
    }

    /// Open loop: releases operations when they are due, until the run is over.
    async fn release(self: Arc<Self>) {
        let pace = self.pace.as_ref().expect("an open loop");
        let mut timer = Timer::new().expect("the kernel has timers");
        let mut released = 0;
        while !self.is_over(self.start.elapsed()) {
            let due = pace.schedule.count_due(released, self.start.elapsed());
            pace.due.add_permits((due - released) as usize);
            released = due;
            let next = pace.schedule.due(released).min(self.deadline.unwrap_or(Duration::MAX));
            timer.wait_until(self.start + next).await.expect("the timer works");
        }
        pace.due.close();
    }

    /// Counts the operations that were due but had not begun when the run ended, because they may have waited longest.
    /// The run ended at its deadline or after `elapsed`.
    fn count_waiting(&self, recorder: &mut Recorder, elapsed: Duration) {
        // If the run was ended on purpose, no operation is missing.
        let Some(pace) = self.pace.as_ref().filter(|_| !self.load.is_over() && self.stopped.get().is_none()) else {
            return;
        };
        let end = self.deadline.map_or(elapsed, |deadline| deadline.min(elapsed));
        let left = self.total.saturating_sub(self.next.load(Ordering::Relaxed));
        let waiting = (pace.begun.load(Ordering::Relaxed)..).map(|op| pace.schedule.due(op));
        for due in waiting.take_while(|due| *due < end).take(usize::try_from(left).unwrap_or(usize::MAX)) {
            recorder.leave(end - due);
            self.note_if_slow(recorder, due, end);
        }
    }
}

impl Pace {
    fn new(per_second: f64) -> Self {
        Self { schedule: Schedule::new(per_second), due: Semaphore::new(0), begun: AtomicU64::new(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_connection_and_client_belongs_to_one_thread() {
        let mut all: Vec<_> = (0..3).flat_map(|number| share(10, 3, number)).collect();
        all.sort_unstable();
        assert_eq!(all, (0..10).collect::<Vec<_>>());
        assert_eq!(share(10, 3, 2).count(), 3);
    }
}
