//! A thread that samples the members and the machine during a run, so that a stall can be explained afterwards.
//!
//! A scrape costs the members CPU time, which the report counts. They are therefore scraped rarely, and again whenever
//! the load has seen a slow operation.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use tokio::{
    runtime,
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    host::{HostActivity, HostReader},
    members::{MemberActivity, Scrape},
    seconds_since,
};
use crate::{grpc::Address, store};

const PERIOD_MIN: Duration = Duration::from_millis(500);
/// A run of more than an hour has a longer period, which bounds the memory.
const SAMPLES_MAX: u32 = 7200;
/// Without slow operations, the members are scraped once in so many periods.
const PERIODS_PER_SCRAPE: u32 = 10;
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);

/// A running observer.
pub struct Observer {
    stop: watch::Sender<bool>,
    thread: JoinHandle<Observations>,
    alarm: Alarm,
}

/// Tells the observer that an operation was slow. There is a flag for each member.
#[derive(Clone)]
pub struct Alarm(Arc<[AtomicBool]>);

/// The samples of a run, in the order of time.
pub struct Observations {
    members: Vec<(String, Vec<TimedScrape>)>,
    /// Each reading covers the time since the one before. Empty unless the servers run on this machine.
    host: Vec<(Instant, HostActivity)>,
}

/// The member has read its counters at some time between the request and the response.
struct TimedScrape {
    requested: Instant,
    received: Instant,
    scrape: Scrape,
}

impl Alarm {
    pub fn raise(&self) {
        self.0.iter().for_each(|flag| flag.store(true, Ordering::Relaxed));
    }
}

impl Observer {
    /// Takes the first samples, and starts the thread. `pids` are those of the servers, if they run on this machine.
    pub fn start(addresses: &[Address], pids: &[u32], run_length: Duration) -> Result<Self> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let period = PERIOD_MIN.max(run_length / SAMPLES_MAX);
        let (stop, stopped) = watch::channel(false);
        let alarm = Alarm(addresses.iter().map(|_| AtomicBool::new(false)).collect());
        let mut members = JoinSet::new();
        for (index, address) in addresses.iter().enumerate() {
            // A server that hides its metrics is not asked again.
            if let Some(first) = runtime.block_on(scrape(address)) {
                let scraper = Scraper { address: address.clone(), alarm: alarm.clone(), index, period };
                members.spawn_on(scraper.run(first, stopped.clone()), runtime.handle());
            }
        }
        let reader = (!pids.is_empty()).then(|| (Instant::now(), HostReader::new(pids)));
        let observe = async move {
            let host = match reader {
                Some((begun, reader)) => read_host(reader, begun, period, stopped).await,
                None => Vec::new(),
            };
            let mut members = members.join_all().await;
            members.sort_by(|a, b| a.0.cmp(&b.0));
            Observations { members, host }
        };
        let thread = thread::Builder::new().name("observer".to_owned()).spawn(move || runtime.block_on(observe))?;
        Ok(Self { stop, thread, alarm })
    }

    pub fn alarm(&self) -> Alarm {
        self.alarm.clone()
    }

    /// Takes the last samples.
    pub fn finish(self) -> Result<Observations> {
        self.stop.send_replace(true);
        self.thread.join().map_err(|_| anyhow!("a thread has panicked"))
    }
}

/// Sleeps for `period`, or until the run ends. Returns whether it has ended.
async fn pause(period: Duration, stopped: &mut watch::Receiver<bool>) -> bool {
    tokio::select! {
        () = sleep(period) => false,
        _ = stopped.wait_for(|is_stopped| *is_stopped) => true,
    }
}

async fn read_host(
    mut reader: HostReader,
    begun: Instant,
    period: Duration,
    mut stopped: watch::Receiver<bool>,
) -> Vec<(Instant, HostActivity)> {
    let mut readings = vec![(begun, HostActivity::default())];
    loop {
        let has_ended = pause(period, &mut stopped).await;
        readings.push((Instant::now(), reader.read()));
        if has_ended {
            return readings;
        }
    }
}

async fn scrape(address: &Address) -> Option<TimedScrape> {
    let requested = Instant::now();
    let metrics = timeout(SCRAPE_TIMEOUT, store::metrics(address)).await.ok()??;
    metrics.value("etcd_server_is_leader")?;
    Some(TimedScrape { requested, received: Instant::now(), scrape: Scrape::of(&metrics) })
}

/// Scrapes one member, so that one that hangs does not delay the others.
struct Scraper {
    address: Address,
    alarm: Alarm,
    index: usize,
    period: Duration,
}

impl Scraper {
    async fn run(self, first: TimedScrape, mut stopped: watch::Receiver<bool>) -> (String, Vec<TimedScrape>) {
        let mut scrapes = vec![first];
        for round in 1_u32.. {
            let has_ended = pause(self.period, &mut stopped).await;
            let was_slow = self.alarm.0[self.index].swap(false, Ordering::Relaxed);
            if has_ended || was_slow || round.is_multiple_of(PERIODS_PER_SCRAPE) {
                scrapes.extend(scrape(&self.address).await);
            }
            if has_ended {
                break;
            }
        }
        (self.address.to_string(), scrapes)
    }
}

impl Observations {
    /// What each member reports between its last scrape before `start` and its first one after `end`.
    pub fn members(&self, origin: Instant, start: Instant, end: Instant) -> Vec<MemberActivity> {
        let activity = |(endpoint, scrapes): &(String, Vec<TimedScrape>)| {
            let before = scrapes.iter().rfind(|it| it.received <= start)?;
            let after = scrapes.iter().find(|it| it.requested >= end)?;
            let between = [before.requested, after.received].map(|time| seconds_since(origin, time));
            Some(after.scrape.since(&before.scrape, endpoint, between))
        };
        self.members.iter().filter_map(activity).collect()
    }

    /// The same for the machine.
    pub fn host(&self, origin: Instant, start: Instant, end: Instant) -> Option<HostActivity> {
        let before = self.host.iter().rposition(|(time, _)| *time <= start)?;
        let after = self.host.iter().position(|(time, _)| *time >= end)?;
        let between = [before, after].map(|index| seconds_since(origin, self.host[index].0));
        Some(HostActivity::sum(self.host.get(before + 1..=after)?.iter().map(|(_, reading)| reading), between))
    }
}
