//! `daymark bench watch-get` measures the latency of reads of one key while many watchers, which start at an old
//! revision, catch up. The run ends when each watcher has received every event.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use daymark_api::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client, Connection},
    interrupt,
    report::Report,
    store::{Growth, WATCHED_KEY, put_bytes},
    target,
    watchers::Watchers,
};

/// Longer than any run.
const ENDLESS: Duration = Duration::from_secs(u32::MAX as u64);

/// Flags of `bench watch-get`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct WatchGetArgs {
    /// --conns and --clients are those of the reads; as many of them are done as fit, --total is not looked at.
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Watchers in all, spread over the streams.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    watchers: u32,
    /// Watch streams in all, spread over the connections.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    streams: u32,
    /// Connections for the streams.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    watch_conns: u32,
    /// Events that each watcher is to catch up with.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..))]
    events: u32,
    /// The key that is watched. Nobody else may write it during the run.
    #[arg(long, default_value = WATCHED_KEY)]
    watched_key: String,
}

impl WatchGetArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, u64::from(self.events) * put_bytes(self.watched_key.len() as u32, 10), 0)
    }
}

/// Serializable reads of a key that is not watched.
#[derive(Default)]
struct Gets {
    have_begun: AtomicBool,
    /// The watchers have received all events, or none for too long.
    are_over: AtomicBool,
}

impl Load for Gets {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, _op: u64) -> Result<OpResult, CallError> {
        self.have_begun.store(true, Ordering::Relaxed);
        client.call(&RangeRequest { key: "abc".into(), serializable: true, ..Default::default() }).await?;
        Ok(OpResult::default())
    }

    fn is_over(&self) -> bool {
        self.are_over.load(Ordering::Relaxed)
    }
}

/// Runs `bench watch-get`: puts the events, starts the reads and then the watchers, and returns the report.
pub fn run(args: &WatchGetArgs) -> Result<Report> {
    let args = &mut args.clone();
    if args.watched_key == WATCHED_KEY {
        args.watched_key.insert_str(0, &args.common.scope.prefix);
    } else {
        // The user has chosen the place.
        args.common.scope.prefix.clear();
    }
    let duration = args.common.duration.or(Some(ENDLESS));
    let common = CommonArgs { total: 0, duration, ..args.common.clone() };
    let start_revision = put_events(args)?;
    let create = WatchCreateRequest { key: args.watched_key.clone().into(), start_revision, ..Default::default() };
    let watches = vec![create; args.watchers as usize];
    let events = u64::from(args.events);
    let gets = Arc::new(Gets::default());
    let reads = {
        let (common, gets) = (common.clone(), gets.clone());
        thread::spawn(move || driver::run(&common, gets))
    };
    while !gets.have_begun.load(Ordering::Relaxed) && !reads.is_finished() {
        thread::sleep(Duration::from_millis(1));
    }
    let begin = Instant::now();
    let latency = move |_: usize, _: &_, nth| Ok((nth == events).then(|| begin.elapsed()));
    let watchers = Watchers::start(&common, args.watch_conns, args.streams, &watches, latency);
    if let Ok(watchers) = &watchers {
        watchers.settle(events * u64::from(args.watchers), common.stall_timeout);
    }
    gets.are_over.store(true, Ordering::Relaxed);
    let mut outcome = reads.join().map_err(|_| anyhow!("the reads panicked"))??;
    let watch = watchers?.report_catch_up(&mut outcome, begin, events);
    Ok(Report { watch: Some(watch), ..Report::new("watch-get", &common, args, outcome) })
}

/// Puts the watched key once for each event; returns the revision of the first put.
fn put_events(args: &WatchGetArgs) -> Result<i64> {
    interrupt::block_on(async {
        let address = &target::addresses(&args.common)?[0];
        let connection = Connection::open(address).await.with_context(|| format!("cannot connect to {address}"))?;
        let (mut client, mut first) = (connection.client(None).await, None);
        for number in 0..args.events {
            let (key, value) = (args.watched_key.clone().into(), number.to_string().into());
            let answer = client.call(&PutRequest { key, value, ..Default::default() }).await?;
            first = first.or(answer.header.map(|header| header.revision));
        }
        first.context("no events")
    })
}
