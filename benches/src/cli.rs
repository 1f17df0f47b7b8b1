//! The command line of `daymark bench`: its sub-commands, and the flags that they share. The `daymark` program parses
//! a [`Command`] and calls [`run`], which starts the chosen benchmark. Flags have the names of etcd's `benchmark` tool
//! where that tool has them. The flags of the connection are those of all commands: the program makes a [`Target`] of them.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use clap::{Args, Subcommand, builder::ArgPredicate};
use serde::Serialize;

use crate::loads::{
    kubernetes, lease, put, range, stm, txn_mixed, txn_put, updates, watch, watch_get, watch_latency, watch_progress,
    watch_resume,
};
pub use crate::target::Target;
use crate::{
    report::Report,
    store::{self, Growth, Scope, Store},
};

/// The number of operations without --total and --duration.
pub(crate) const DEFAULT_TOTAL: u64 = 10_000;

/// A load of `daymark bench`, with its flags.
#[derive(Subcommand, Clone, Debug)]
pub enum Command {
    /// Play the API servers of a Kubernetes cluster with --nodes nodes. Compacts the store.
    Kubernetes(kubernetes::KubernetesArgs),
    /// Put keys.
    Put(put::PutArgs),
    /// Read keys or ranges.
    Range(range::RangeArgs),
    /// Put several keys in one transaction.
    TxnPut(txn_put::TxnPutArgs),
    /// Mix transactions that read and others that write.
    TxnMixed(txn_mixed::TxnMixedArgs),
    /// Read some keys and write some of them if they have not changed, again and again until it succeeds.
    Stm(stm::StmArgs),
    /// Update objects as a Kubernetes control plane does, beside watchers, lists and lease renewals.
    Updates(updates::UpdatesArgs),
    /// Make leases.
    LeaseGrant(lease::GrantArgs),
    /// Renew leases.
    LeaseKeepalive(lease::KeepaliveArgs),
    /// Read a key while many watchers catch up with the past.
    WatchGet(watch_get::WatchGetArgs),
    /// Put one key at a steady rate and time its events.
    WatchLatency(watch_latency::WatchLatencyArgs),
    /// Ask watch streams for progress.
    WatchProgress(watch_progress::WatchProgressArgs),
    /// Let watchers of many prefixes catch up with their few events among many others.
    WatchResume(watch_resume::WatchResumeArgs),
    /// Put keys under watched prefixes and time their events.
    Watch(watch::WatchArgs),
}

impl Command {
    pub(crate) fn common(&mut self) -> &mut CommonArgs {
        match self {
            Self::Kubernetes(args) => &mut args.common,
            Self::Put(args) => &mut args.common,
            Self::Range(args) => &mut args.common,
            Self::TxnPut(args) => &mut args.common,
            Self::TxnMixed(args) => &mut args.common,
            Self::Stm(args) => &mut args.common,
            Self::Updates(args) => &mut args.common,
            Self::LeaseGrant(args) => &mut args.common,
            Self::LeaseKeepalive(args) => &mut args.common,
            Self::WatchGet(args) => &mut args.common,
            Self::WatchLatency(args) => &mut args.common,
            Self::WatchProgress(args) => &mut args.common,
            Self::WatchResume(args) => &mut args.common,
            Self::Watch(args) => &mut args.common,
        }
    }

    /// What the load adds to the store; `None` if it only reads.
    pub(crate) fn growth(&self) -> Option<Growth> {
        Some(match self {
            Self::Kubernetes(args) => args.growth(),
            Self::Put(args) => args.growth(),
            Self::TxnPut(args) => args.growth(),
            Self::TxnMixed(args) => args.growth(),
            Self::Stm(args) => args.growth(),
            Self::Updates(args) => args.growth(),
            Self::LeaseGrant(args) => args.growth(),
            Self::LeaseKeepalive(args) => args.growth(),
            Self::WatchGet(args) => args.growth(),
            Self::WatchLatency(args) => args.growth(),
            Self::WatchResume(args) => args.growth(),
            Self::Watch(args) => args.growth(),
            Self::Range(_) | Self::WatchProgress(_) => return None,
        })
    }

    /// Runs the load within the scope that its flags have.
    pub(crate) fn measure(&self) -> Result<Report> {
        let report = match self {
            Self::Kubernetes(args) => kubernetes::run(args),
            Self::Put(args) => put::run(args),
            Self::Range(args) => range::run(args),
            Self::TxnPut(args) => txn_put::run(args),
            Self::TxnMixed(args) => txn_mixed::run(args),
            Self::Stm(args) => stm::run(args),
            Self::Updates(args) => updates::run(args),
            Self::LeaseGrant(args) => lease::grant(args),
            Self::LeaseKeepalive(args) => lease::keepalive(args),
            Self::WatchGet(args) => watch_get::run(args),
            Self::WatchLatency(args) => watch_latency::run(args),
            Self::WatchProgress(args) => watch_progress::run(args),
            Self::WatchResume(args) => watch_resume::run(args),
            Self::Watch(args) => watch::run(args),
        };
        report.map(Report::judged)
    }
}

/// Flags that every load has.
#[derive(Args, Clone, Debug)]
pub struct CommonArgs {
    /// [`run`] fills this in.
    #[arg(skip)]
    pub target: Target,
    /// [`run`] fills this in.
    #[arg(skip)]
    pub(crate) scope: Scope,
    /// Number of HTTP/2 connections.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub conns: u32,
    /// Number of clients, spread over the connections. Each sends one operation at a time. With --rate, the default is 100.
    #[arg(long, default_value_t = 1, default_value_ifs([("rate", ArgPredicate::from("0"), "1"), ("rate", ArgPredicate::IsPresent, "100")]),
          value_parser = clap::value_parser!(u32).range(1..))]
    pub clients: u32,
    /// Number of operations; 0, which is the default with --duration: as many as fit into that time.
    #[arg(long, default_value_t = DEFAULT_TOTAL, default_value_if("duration", ArgPredicate::IsPresent, "0"))]
    pub total: u64,
    /// Stop after this many seconds even if operations are left.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub duration: Option<Duration>,
    /// Operations per second (open loop). They follow a schedule, whether or not earlier ones have been answered.
    /// Latency counts from the scheduled time; operations that were due and never sent count with the time that they
    /// had waited at the end. Needs enough --clients. 0: each client sends its next operation when the last one is
    /// answered (closed loop).
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// Threads of the load generator. One is enough unless the load generator limits the throughput.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub threads: u32,
    /// Seed of all random choices: the same seed gives the same keys and values.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Process ids of the servers, separated by commas, if they run on this machine. Adds their CPU time, memory, disk
    /// traffic and context switches to the report.
    #[arg(long, value_delimiter = ',')]
    pub pid: Vec<u32>,
    /// Also write the report, with the throughput of every second, as JSON into this file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Exit with success even if operations failed. The report counts them in any case.
    #[arg(long)]
    pub allow_errors: bool,
    /// Exit with 1 if the verdict is negative: an operation failed, --rate was missed, or a p99 exceeds its limit.
    #[arg(long)]
    pub check: bool,
    /// The highest p99 latency of operations that passes. The default for `kubernetes` is 0.1, except at full speed.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub max_p99: Option<Duration>,
    /// The same for watch events. The default for `kubernetes` is 1, except at full speed.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub max_event_p99: Option<Duration>,
    /// The store holds nothing of value: do not look for other keys. The load may then write anywhere, compact, and
    /// exhaust the quota.
    #[arg(long)]
    pub disposable: bool,
    /// Deadline of each unary call, in seconds. A later response counts as a failure. Real clients send the remaining
    /// time, so that HTTP/2 cannot compress this header; so does this one.
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub call_timeout: Option<Duration>,
    /// Give up when no operation has been answered for this many seconds.
    #[arg(long, value_name = "SECONDS", value_parser = seconds, default_value = "30")]
    pub stall_timeout: Duration,
}

/// Flags that say which keys and values are used.
#[derive(Args, Clone, Debug, Serialize)]
pub struct KeyArgs {
    /// Size of a key in bytes.
    #[arg(long, default_value_t = 8, value_parser = size(1..=65_536))]
    pub key_size: u32,
    /// Number of different keys, from which each operation picks one at random; 0: as many as --total, each used once.
    /// Equal --key-space-size, --key-size and --seed mean the same keys in every sub-command.
    #[arg(long, default_value_t = 0)]
    pub key_space_size: u64,
    /// Use the keys in their order instead of random keys in random order.
    #[arg(long)]
    pub sequential_keys: bool,
}

/// Runs a load against `target`, and prints its report.
///
/// # Errors
/// Bad flags, no connection, a load that would harm the store, or a run that has failed or ended early.
pub fn run(mut command: Command, target: Target) -> Result<()> {
    let growth = command.growth();
    let common = command.common();
    common.target = target;
    let mut product = None;
    if !common.disposable {
        let store = Store::survey(common)?;
        if let Some(growth) = growth {
            common.scope = store.admit(common, growth)?;
        }
        product = store.product;
    }
    let common = common.clone();
    let published = command.measure().and_then(|report| Report { product, ..report }.publish(&common));
    if common.scope.prefix.is_empty() {
        return published;
    }
    // The application may need them: a tenant can have a limit.
    published.and(store::revoke_leases(&common).context("leases of the load remain until they expire"))
}

/// Parses the value of a flag as a number of seconds, which may have a fraction and must be greater than 0.
pub fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| format!("{text:?} is not a number of seconds"))?;
    match Duration::try_from_secs_f64(seconds) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        _ => Err("must be more than 0 seconds".to_owned()),
    }
}

/// A parser for a flag whose value is a size within `range`.
pub fn size(range: RangeInclusive<u32>) -> impl Fn(&str) -> Result<u32, String> + Clone {
    move |text| match daymark_core::values::size(text)? {
        bytes if range.contains(&bytes) => Ok(bytes),
        bytes => Err(format!("{bytes} is not in {range:?}")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// clap checks this in debug builds only. In a release build the later of two equal flags would read the other's
    /// value.
    #[test]
    fn no_command_has_a_flag_twice() {
        let bench = Command::augment_subcommands(clap::Command::new("bench"));
        let mut commands = 0;
        for command in bench.get_subcommands() {
            let (mut ids, mut names) = (HashSet::new(), HashSet::new());
            for argument in command.get_arguments() {
                assert!(ids.insert(argument.get_id()), "{}: {} twice", command.get_name(), argument.get_id());
                let name = argument.get_long();
                assert!(name.is_none_or(|name| names.insert(name)), "{}: {name:?} twice", command.get_name());
            }
            commands += 1;
        }
        assert!(commands > 10, "{commands} commands");
    }
}
