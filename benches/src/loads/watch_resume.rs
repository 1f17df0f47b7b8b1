//! `daymark bench watch-resume` measures how fast watchers catch up from an old revision. It first writes a history in
//! which each watched prefix has a few events among many changes of other keys. Then it starts one watcher for each
//! prefix at the beginning of that history.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Instant,
};

use anyhow::{Result, ensure};
use clap::Args;
use daymark_api::etcdserverpb::{PutRequest, WatchCreateRequest};
use daymark_client::KeyRange;
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    keys::Values,
    report::{Report, WatchReport},
    store::{Growth, put_bytes},
    watchers::Watchers,
};

/// Flags of `bench watch-resume`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct WatchResumeArgs {
    /// --conns and --clients are those of the puts. --total counts the puts of other keys.
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Watchers, each of a prefix of its own.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    watchers: u32,
    /// Watch streams in all, each on a connection of its own.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    streams: u32,
    /// Events that each watcher has missed.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    events: u32,
    /// Resume from the events of an earlier run that began at this revision, and put only other keys.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    start_revision: Option<i64>,
    /// Bytes of a value.
    #[arg(long, default_value_t = 256, value_parser = crate::cli::size(0..=16_777_216))]
    val_size: u32,
}

impl WatchResumeArgs {
    pub fn growth(&self) -> Growth {
        let put = put_bytes(26, self.val_size);
        Growth::new(&self.common, self.own_puts().saturating_mul(put), put)
    }

    /// The puts under the watched prefixes.
    fn own_puts(&self) -> u64 {
        if self.start_revision.is_some() { 0 } else { u64::from(self.watchers) * u64::from(self.events) }
    }
}

/// Keys of each watched prefix, and other keys.
const OWN_KEYS: u64 = 20;
const OTHER_KEYS: u64 = 100_000;

/// A prime above any number of watchers, which shuffles the order in which prefixes are written. Otherwise neighbouring
/// prefixes would also be neighbours in the history, which would make catching up unrealistically fast.
const SCATTER: u64 = 2_654_435_761;

fn prefix(scope: &str, watcher: u64) -> String {
    format!("{scope}bench-resume/{watcher:06}/")
}

/// The puts that the watchers miss. Those of the watched prefixes are spread evenly among the others.
struct Missed {
    scope: String,
    watchers: u64,
    own: u64,
    total: u64,
    values: Values,
    first_revision: AtomicI64,
}

impl Load for Missed {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let own_before = |op: u64| (u128::from(op) * u128::from(self.own) / u128::from(self.total)) as u64;
        let key = match own_before(op) {
            own if own < own_before(op + 1) => {
                let watcher = own % self.watchers * SCATTER % self.watchers;
                format!("{}{}", prefix(&self.scope, watcher), own / self.watchers % OWN_KEYS)
            }
            _ => format!("{}bench-resume-others/{:06}", self.scope, op % OTHER_KEYS),
        };
        let answer =
            client.call(&PutRequest { key: key.into(), value: self.values.for_op(op), ..Default::default() }).await?;
        self.first_revision.fetch_min(answer.header.map_or(i64::MAX, |header| header.revision), Ordering::Relaxed);
        Ok(OpResult::default())
    }
}

/// Runs `bench watch-resume`, and returns its report.
pub fn run(args: &WatchResumeArgs) -> Result<Report> {
    ensure!(args.common.duration.is_none(), "this load has no --duration: it makes --total puts of other keys");
    let (watchers, events) = (u64::from(args.watchers), u64::from(args.events));
    let own = args.own_puts();
    let common = CommonArgs { total: args.common.total + own, ..args.common.clone() };
    let (values, first_revision) =
        (Values::new(args.val_size, common.seed), AtomicI64::new(args.start_revision.unwrap_or(i64::MAX)));
    let missed = Arc::new(Missed {
        scope: common.scope.prefix.clone(),
        watchers,
        own,
        total: common.total,
        values,
        first_revision,
    });
    let mut outcome = driver::run(&common, missed.clone())?;
    if outcome.stopped.is_some() {
        return Ok(Report::new("watch-resume", &common, args, outcome));
    }
    let start_revision = missed.first_revision.load(Ordering::Relaxed);
    let watch = |watcher| {
        let (key, range_end) = KeyRange::prefix(prefix(&missed.scope, watcher)).into_wire();
        WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
    };
    let (watches, begin) = ((0..watchers).map(watch).collect::<Vec<_>>(), Instant::now());
    let latency = move |_: usize, _: &_, nth| Ok((nth == events).then(|| begin.elapsed()));
    let streams = args.streams.min(args.watchers);
    let resumed = Watchers::start(&common, streams, streams, &watches, latency)?;
    resumed.settle(watchers * events, common.stall_timeout);
    let watch = WatchReport { prefixes: args.watchers, ..resumed.report_catch_up(&mut outcome, begin, events) };
    Ok(Report { watch: Some(watch), ..Report::new("watch-resume", &common, args, outcome) })
}
