//! `daymark bench watch` puts keys under prefixes that many watchers follow. It measures the time from sending a put to
//! receiving its event, and checks that each watcher receives each event exactly once.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use daymark_api::etcdserverpb::{PutRequest, WatchCreateRequest};
use daymark_client::KeyRange;
use serde::Serialize;

use crate::{
    cli::CommonArgs,
    driver::{self, Load, OpResult},
    grpc::{CallError, Client},
    report::{Report, WatchReport},
    store::{Growth, put_bytes},
    watchers::{self, MarkedValues, Watchers},
};

const KEY_PREFIX: &str = "bench-watch/";

/// Flags of `bench watch`.
#[derive(Args, Clone, Debug, Serialize)]
pub struct WatchArgs {
    /// --conns, --clients, --total and --rate are those of the puts.
    #[command(flatten)]
    #[serde(skip)]
    pub common: CommonArgs,
    /// Watchers in all, spread over the streams and over the prefixes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    pub watchers: u32,
    /// Watch streams in all, spread over the connections.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub streams: u32,
    /// Connections for the streams.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub watch_conns: u32,
    /// Where the watchers connect, such as replicas. Default: --endpoints.
    #[arg(long, value_delimiter = ',')]
    pub watch_endpoints: Vec<String>,
    /// Different prefixes that are watched; the puts go round over them.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    pub prefixes: u32,
    /// Different keys under each prefix.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys_per_prefix: u64,
    /// What all keys begin with. Nobody else may write there during the run.
    #[arg(long, default_value = KEY_PREFIX)]
    pub key_prefix: String,
    /// Further clients that watch all prefixes and never read, each on a connection of its own.
    #[arg(long, default_value_t = 0)]
    pub never_reading: u32,
    /// Ask for the previous pair with each event.
    #[arg(long)]
    pub prev_kv: bool,
    /// Bytes of a value, 16 or more.
    #[arg(long, default_value_t = 256, value_parser = crate::cli::size(16..=16_777_216))]
    pub val_size: u32,
    /// After the last put, wait for events until none has come for this many seconds.
    #[arg(long, value_name = "SECONDS", value_parser = crate::cli::seconds, default_value = "10")]
    #[serde(skip)]
    pub settle_timeout: Duration,
}

impl WatchArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.common, 0, put_bytes(self.key_prefix.len() as u32 + 16, self.val_size))
    }

    /// The prefix of watcher number `watcher`; every stream has watchers of several.
    fn prefix_of(&self, watcher: usize) -> usize {
        let streams = self.streams as usize;
        let place = if self.prefixes < self.watchers { watcher / streams + watcher % streams } else { watcher };
        place % self.prefixes as usize
    }

    fn prefix(&self, number: usize) -> String {
        format!("{}{number:06}/", self.key_prefix)
    }
}

struct WatchedPuts {
    args: WatchArgs,
    values: Arc<MarkedValues>,
    watchers: Watchers,
    /// Puts that succeeded, by prefix.
    acknowledged: Vec<AtomicU64>,
}

impl WatchedPuts {
    /// Events that a watcher must get.
    fn expected(&self, watcher: usize) -> u64 {
        self.acknowledged[self.args.prefix_of(watcher)].load(Ordering::Relaxed)
    }
}

impl Load for WatchedPuts {
    type ClientData = ();

    async fn perform(&self, (): &mut (), client: &mut Client, op: u64) -> Result<OpResult, CallError> {
        let prefixes = self.acknowledged.len() as u64;
        let (prefix, round) = ((op % prefixes) as usize, op / prefixes);
        let key = format!("{}{:08}", self.args.prefix(prefix), round % self.args.keys_per_prefix);
        client.call(&PutRequest { key: key.into(), value: self.values.mark(op), ..Default::default() }).await?;
        self.acknowledged[prefix].fetch_add(1, Ordering::Relaxed);
        Ok(OpResult::default())
    }

    fn settle(&self) {
        let events = (0..self.args.watchers as usize).map(|watcher| self.expected(watcher)).sum();
        self.watchers.settle(events, self.args.settle_timeout);
    }
}

/// Runs `bench watch`, and returns its report.
pub fn run(args: &WatchArgs) -> Result<Report> {
    let mut args = args.clone();
    if args.key_prefix == KEY_PREFIX {
        args.key_prefix.insert_str(0, &args.common.scope.prefix);
    } else {
        // The user has chosen the place.
        args.common.scope.prefix.clear();
    }
    load("watch", &args)
}

/// Runs the benchmark, and returns its report under the name `command`. `bench watch-latency` uses this, too.
pub fn load(command: &'static str, args: &WatchArgs) -> Result<Report> {
    let watches = (0..args.watchers as usize).map(|watcher| {
        let (key, range_end) = KeyRange::prefix(args.prefix(args.prefix_of(watcher))).into_wire();
        WatchCreateRequest { key, range_end, prev_kv: args.prev_kv, ..Default::default() }
    });
    let values = Arc::new(MarkedValues::new(args.val_size, args.common.seed));
    let latency = {
        let (args, values) = (args.clone(), values.clone());
        move |watcher: usize, event: &_, _| {
            let (latency, op) = values.read(event)?;
            let is_own = args.prefix_of(watcher) as u64 == op % u64::from(args.prefixes);
            if is_own { Ok(Some(latency)) } else { Err("event of another prefix") }
        }
    };
    let watches: Vec<_> = watches.collect();
    let (key, range_end) = KeyRange::prefix(args.key_prefix.clone()).into_wire();
    let everything = WatchCreateRequest { key, range_end, ..Default::default() };
    let mut watched = args.common.clone();
    if !args.watch_endpoints.is_empty() {
        watched.target.config.endpoints.clone_from(&args.watch_endpoints);
    }
    let _never_reading = watchers::never_read(&watched, args.never_reading, everything)?;
    let load = Arc::new(WatchedPuts {
        watchers: Watchers::start(&watched, args.watch_conns, args.streams, &watches, latency)?,
        args: args.clone(),
        values,
        acknowledged: (0..args.prefixes).map(|_| AtomicU64::new(0)).collect(),
    });
    let mut outcome = driver::run(&args.common, load.clone())?;
    let watch = load.watchers.report(&mut outcome, |watcher| load.expected(watcher));
    let watch = WatchReport { prefixes: args.prefixes, ..watch };
    Ok(Report { watch: Some(watch), ..Report::new(command, &args.common, args, outcome) })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: WatchArgs,
    }

    #[test]
    fn watchers_are_spread_evenly_over_prefixes_and_within_streams() {
        let args = Cli::parse_from(["watch", "--watchers", "1000"]).args;
        let watchers = |prefix| (0..1000).filter(|watcher| args.prefix_of(*watcher) == prefix).count();
        assert!((0..10).all(|prefix| watchers(prefix) == 100));
        let of_first_stream = (0..1000).step_by(10).map(|watcher| args.prefix_of(watcher));
        assert_eq!(of_first_stream.collect::<std::collections::HashSet<_>>().len(), 10);
    }
}
