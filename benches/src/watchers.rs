//! The watchers of the benchmarks that measure events, such as `bench watch` and `bench updates`. They run on a thread
//! of their own, measure how late events arrive, and check that each watcher gets every event once and in order.
//!
//! A benchmark calls [`Watchers::start`], waits for the events with [`Watchers::settle`], and gets the results from
//! [`Watchers::report`]. It can put [`MarkedValues`], so that each event tells when its put was sent.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use daymark_api::{
    etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
    mvccpb::Event,
};
use tokio::{runtime, sync::oneshot, task::JoinSet, time};

use crate::{
    cli::CommonArgs,
    driver::Outcome,
    grpc::{Connection, Duplex},
    interrupt,
    keys::Values,
    recorder::Recorder,
    report::WatchReport,
    target,
};

/// How often `settle` looks whether all events have arrived.
const SETTLE_PERIOD: Duration = Duration::from_millis(2);

/// HTTP/2's default. With a larger window the load generator would be busy storing what nobody reads.
const NEVER_READ_WINDOW_BYTES: u32 = 65_535;

/// Running watchers. They end when this is dropped.
pub struct Watchers {
    connections: u32,
    streams: u32,
    created_in: Duration,
    received: Arc<Mutex<Received>>,
    _stop: oneshot::Sender<()>,
}

/// What all watchers have received.
pub struct Received {
    watchers: Vec<Watcher>,
    /// The number of events of all watchers together, without repetitions.
    pub events: u64,
    /// When the last event arrived.
    pub last: Instant,
    recorder: Recorder,
}

#[derive(Clone, Default)]
struct Watcher {
    /// Events, each counted once.
    events: u64,
    /// Events whose revision was not above the last one's.
    repeated: u64,
    last_revision: i64,
}

/// A function that computes the latency of an event. Its arguments are the index of the watcher, the event, and the
/// number of events that the watcher has received, including this one. It returns `None` to record no latency, or an
/// error text if the event is wrong.
pub trait Latency: Fn(usize, &Event, u64) -> Result<Option<Duration>, &'static str> + Send + Sync + 'static {}

impl<F: Fn(usize, &Event, u64) -> Result<Option<Duration>, &'static str> + Send + Sync + 'static> Latency for F {}

impl Watchers {
    /// Creates a watcher for each of `watches`, and returns when the server has confirmed all of them. The watchers are
    /// spread over `streams` watch streams, and the streams over `connections` connections.
    pub fn start(
        args: &CommonArgs,
        connections: u32,
        streams: u32,
        watches: &[WatchCreateRequest],
        latency: impl Latency,
    ) -> Result<Self> {
        ensure!(streams as usize <= watches.len(), "--streams needs at least as many --watchers");
        let start = Instant::now();
        let received = Received {
            watchers: vec![Watcher::default(); watches.len()],
            events: 0,
            last: start,
            recorder: Recorder::new(),
        };
        let (received, latency) = (Arc::new(Mutex::new(received)), Arc::new(latency));
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let mut following = runtime.block_on(interrupt::or_fail(async {
            let addresses = target::addresses(args)?;
            let mut opened = Vec::new();
            for number in 0..connections as usize {
                let address = &addresses[number % addresses.len()];
                let connection = Connection::open(address).await;
                opened.push(connection.with_context(|| format!("cannot connect to {address}"))?);
            }
            let mut creating = JoinSet::new();
            for number in 0..streams as usize {
                let connection = opened[number % opened.len()].clone();
                let watches = watches.iter().cloned().enumerate().skip(number).step_by(streams as usize);
                let (received, latency) = (received.clone(), latency.clone());
                creating.spawn(Stream::open(connection, watches.collect(), received, latency, args.stall_timeout));
            }
            let mut following = JoinSet::new();
            while let Some(stream) = creating.join_next().await {
                following.spawn(stream.context("a watch stream panicked")??.follow());
            }
            anyhow::Ok(following)
        }))?;
        let created_in = start.elapsed();
        let (stop, stopped) = oneshot::channel();
        thread::Builder::new().name("watchers".to_owned()).spawn(move || {
            let ended = async { while following.join_next().await.is_some() {} };
            runtime.block_on(async {
                tokio::select! { _ = stopped => {}, () = ended => {} }
            });
        })?;
        Ok(Self { connections, streams, created_in, received, _stop: stop })
    }

    /// The number of watchers.
    pub fn count(&self) -> usize {
        self.received().watchers.len()
    }

    /// Locks and returns what has arrived so far. The watchers are blocked while the guard is held.
    pub fn received(&self) -> MutexGuard<'_, Received> {
        self.received.lock().expect("no watcher panicked")
    }

    /// Blocks until the watchers together have received `events` events, or until none has arrived for `timeout`.
    pub fn settle(&self, events: u64, timeout: Duration) {
        let begin = Instant::now();
        while {
            let received = self.received();
            let is_cut_short = interrupt::is_requested() && begin.elapsed() > interrupt::GRACE;
            received.events < events && !is_cut_short && received.last.max(begin).elapsed() < timeout
        } {
            thread::sleep(SETTLE_PERIOD);
        }
    }

    /// Reports what the watchers have received. `expected` maps the index of a watcher to the number of events that it
    /// should have. Missing and repeated events are added to the errors in `outcome`.
    pub fn report(&self, outcome: &mut Outcome, expected: impl Fn(usize) -> u64) -> WatchReport {
        let received = self.received();
        let watchers = || received.watchers.iter().enumerate();
        let missing = watchers().map(|(number, watcher)| expected(number).saturating_sub(watcher.events)).sum();
        let repeated = watchers().map(|(_, watcher)| watcher.repeated).sum();
        let errors = &mut outcome.recorder.errors;
        for (text, count) in [("events missing", missing), ("events repeated or out of order", repeated)] {
            if count > 0 {
                *errors.entry(text.to_owned()).or_default() += count;
            }
        }
        for (text, count) in &received.recorder.errors {
            *errors.entry(text.clone()).or_default() += count;
        }
        let receiving = received.last.saturating_duration_since(outcome.start);
        WatchReport {
            watchers: received.watchers.len() as u32,
            streams: self.streams,
            connections: self.connections,
            prefixes: 1,
            created_in_seconds: Some(self.created_in.as_secs_f64()),
            caught_up_in_seconds: None,
            events: received.events,
            events_expected: watchers().map(|(number, _)| expected(number)).sum(),
            events_missing: missing,
            events_repeated: repeated,
            events_per_second: received.events as f64 / receiving.as_secs_f64().max(1e-9),
            server_cpu_micros_per_event: outcome.cost.server_cpu_seconds() * 1e6 / received.events.max(1) as f64,
            latency_is: "put to event",
            latency_micros: received.recorder.latency(),
        }
    }

    /// As [`Watchers::report`], for watchers that had to catch up from an old revision. `begin` is when they were
    /// started, and `events` is the number of events that each should have.
    pub fn report_catch_up(&self, outcome: &mut Outcome, begin: Instant, events: u64) -> WatchReport {
        let caught_up_in = (self.received().last - begin).as_secs_f64();
        let watch = self.report(outcome, |_| events);
        WatchReport {
            created_in_seconds: None,
            caught_up_in_seconds: Some(caught_up_in),
            events_per_second: watch.events as f64 / caught_up_in.max(1e-9),
            latency_is: "caught up",
            ..watch
        }
    }
}

/// Simulates stuck clients: opens `count` connections, each with the watch `create`, and never reads their events. The
/// connections close when the returned sender is dropped.
pub fn never_read(args: &CommonArgs, count: u32, create: WatchCreateRequest) -> Result<oneshot::Sender<()>> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let streams = runtime.block_on(interrupt::or_fail(async {
        let mut streams = Vec::new();
        for address in target::addresses(args)?.iter().cycle().take(count as usize) {
            let connection = Connection::open_with_window(address, NEVER_READ_WINDOW_BYTES)
                .await
                .with_context(|| format!("cannot connect to {address}"))?;
            let mut stream = connection.client(None).await.stream(&request).await?;
            ensure!(!stream.next().await?.canceled, "the watch is refused");
            streams.push((connection, stream));
        }
        anyhow::Ok(streams)
    }))?;
    let (stop, stopped) = oneshot::channel();
    // The connections still answer pings.
    thread::Builder::new().name("never read".to_owned()).spawn(move || drop((runtime.block_on(stopped), streams)))?;
    Ok(stop)
}

/// One watch stream.
struct Stream<F> {
    answers: Duplex<WatchRequest>,
    /// Numbers of the watchers whose creation has not been answered; answers come in the order of the requests.
    creating: VecDeque<usize>,
    /// Numbers of the watchers by watch id.
    watchers: HashMap<i64, usize>,
    received: Arc<Mutex<Received>>,
    latency: Arc<F>,
}

impl<F: Latency> Stream<F> {
    /// Opens a stream and creates its watches, which may have events at once.
    async fn open(
        connection: Arc<Connection>,
        watches: Vec<(usize, WatchCreateRequest)>,
        received: Arc<Mutex<Received>>,
        latency: Arc<F>,
        stall_timeout: Duration,
    ) -> Result<Self> {
        let creating = watches.iter().map(|(number, _)| *number).collect();
        let mut requests = watches
            .into_iter()
            .map(|(_, create)| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let first = requests.next().context("a stream without watchers")?;
        let mut client = connection.client(None).await;
        let mut answers = client.stream(&first).await.context("cannot open a watch stream")?;
        requests.try_for_each(|request| answers.send(&request)).context("cannot create a watch")?;
        let mut stream = Self { answers, creating, watchers: HashMap::new(), received, latency };
        while !stream.creating.is_empty() {
            time::timeout(stall_timeout, stream.receive()).await.context("the server creates no watch")??;
        }
        Ok(stream)
    }

    /// Receives until the stream breaks.
    async fn follow(mut self) {
        loop {
            if let Err(error) = self.receive().await {
                return self.received.lock().expect("no watcher panicked").recorder.fail(format!("{error:#}"));
            }
        }
    }

    async fn receive(&mut self) -> Result<()> {
        let answer = self.answers.next().await.context("watch stream")?;
        if answer.canceled {
            bail!("watch canceled: {}", answer.cancel_reason);
        }
        if answer.created {
            let watcher = self.creating.pop_front().context("a watch that nobody asked for")?;
            ensure!(self.watchers.insert(answer.watch_id, watcher).is_none(), "two watches have the same id");
        }
        let number = *self.watchers.get(&answer.watch_id).context("event for a watch that does not exist")?;
        let mut received = self.received.lock().expect("no watcher panicked");
        let Received { watchers, events, last, recorder } = &mut *received;
        let watcher = &mut watchers[number];
        for event in &answer.events {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision <= watcher.last_revision {
                watcher.repeated += 1;
                continue;
            }
            watcher.last_revision = revision;
            watcher.events += 1;
            *events += 1;
            *last = Instant::now();
            match (self.latency)(number, event, watcher.events) {
                Ok(latency) => latency.into_iter().for_each(|latency| recorder.succeed(latency, Duration::ZERO)),
                Err(fault) => recorder.fail(fault),
            }
        }
        Ok(())
    }
}

/// Generates values that begin with a mark: the time at which they were sent, and a number such as that of the
/// operation. A watcher computes the latency of an event from the mark.
pub struct MarkedValues {
    /// The times in the values count from here.
    origin: Instant,
    filler: Values,
}

impl MarkedValues {
    /// The size of the mark: 8 bytes for the time in nanoseconds, and 8 for the number.
    pub const MARK_BYTES: u32 = 16;

    /// Creates a generator of values of `size` bytes, which must be at least [`Self::MARK_BYTES`].
    pub fn new(size: u32, seed: u64) -> Self {
        Self::around(Values::new(size - Self::MARK_BYTES, seed))
    }

    /// Creates a generator of values that have one of `filler` after their mark.
    pub fn around(filler: Values) -> Self {
        Self { origin: Instant::now(), filler }
    }

    /// Returns a value that is marked with the current time and with `number`.
    pub fn mark(&self, number: u64) -> Bytes {
        let filler = self.filler.for_op(number);
        let mut value = BytesMut::with_capacity(Self::MARK_BYTES as usize + filler.len());
        value.put_u64(self.origin.elapsed().as_nanos() as u64);
        value.put_u64(number);
        value.put(filler);
        value.freeze()
    }

    /// Reads the mark in the value of `event`. Returns how long ago the value was sent, and its number. Fails if the
    /// value is too short to have a mark.
    pub fn read(&self, event: &Event) -> Result<(Duration, u64), &'static str> {
        match event.kv.as_ref().map(|kv| &kv.value[..]) {
            Some(mut value) if value.len() >= Self::MARK_BYTES as usize => {
                let sent = Duration::from_nanos(value.get_u64());
                Ok((self.origin.elapsed().saturating_sub(sent), value.get_u64()))
            }
            _ => Err("event that this run has not caused"),
        }
    }
}
