//! `daymark bench watch-latency` measures the latency of events while one key is put at a steady rate. It accepts the
//! flags of etcd's `benchmark watch-latency`, and translates them into a run of `bench watch`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, builder::ArgPredicate};

use crate::{
    cli::CommonArgs,
    loads::watch,
    report::Report,
    store::{Growth, put_bytes},
};

/// Bytes that follow the padding in a key.
const KEY_SUFFIX_BYTES: u32 = "000000/00000000".len() as u32;

/// Flags of `bench watch-latency`.
#[derive(Args, Clone, Debug)]
pub struct WatchLatencyArgs {
    /// --conns is the number of connections of the streams; --total and --rate are here called --put-total and --put-rate.
    #[command(flatten)]
    pub common: CommonArgs,
    /// Watch streams in all, spread over the connections.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    streams: u32,
    /// Watchers on each stream.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    watchers_per_stream: u32,
    /// Ask for the previous pair with each event.
    #[arg(long)]
    prevkv: bool,
    /// Puts in all; 0, which is the default with --duration: as many as fit into that time.
    #[arg(long, default_value_t = 1000, default_value_if("duration", ArgPredicate::IsPresent, "0"))]
    put_total: u64,
    /// Puts per second.
    #[arg(long, default_value_t = 100.0)]
    put_rate: f64,
    /// Bytes of the key.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    key_size: u32,
    /// Bytes of a value, 16 or more.
    #[arg(long, default_value_t = 32, value_parser = crate::cli::size(16..=16_777_216))]
    val_size: u32,
}

impl WatchLatencyArgs {
    pub fn growth(&self) -> Growth {
        Growth::new(&self.puts(), 0, put_bytes(self.key_size, self.val_size))
    }

    fn puts(&self) -> CommonArgs {
        CommonArgs { conns: 1, total: self.put_total, rate: self.put_rate, ..self.common.clone() }
    }
}

/// Runs `bench watch-latency`, and returns its report.
pub fn run(args: &WatchLatencyArgs) -> Result<Report> {
    ensure!(args.common.rate == 0.0, "--rate is called --put-rate here");
    let watch_conns = args.common.conns;
    watch::load(
        "watch-latency",
        &watch::WatchArgs {
            common: args.puts(),
            watchers: args.streams * args.watchers_per_stream,
            streams: args.streams,
            watch_conns,
            watch_endpoints: Vec::new(),
            prefixes: 1,
            keys_per_prefix: 1,
            key_prefix: args.common.scope.prefix.clone() + &"w".repeat((args.key_size - KEY_SUFFIX_BYTES) as usize),
            never_reading: 0,
            prev_kv: args.prevkv,
            val_size: args.val_size,
            settle_timeout: Duration::from_secs(10),
        },
    )
}
