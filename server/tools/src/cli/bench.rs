//! `daymark bench`: gives the loads of the crate `daymark-benches` the connection flags of all commands.

use std::process::ExitCode;
use std::thread;
use std::time::Instant;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use daymark_benches::cli::{self as loads, Target};
use daymark_benches::{compare, interrupt};
use daymark_client::Config;

use crate::client_flags::{Caller, ClientFlags, TargetFlags, is_on_command_line};

#[derive(Args)]
#[command(mut_arg("endpoints", |flag| {
    flag.help("Client addresses of the servers, Daymark or etcd, separated by commas. Connections go to them in turn")
}))]
pub struct BenchArgs {
    #[command(subcommand)]
    command: Command,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum Command {
    /// Compare Daymark with etcd, and write a report with plots.
    ///
    /// It starts both servers itself. With --to it compares two existing clusters instead, of which --endpoints is the
    /// baseline. There it writes under one prefix, removes its keys, and never compacts.
    Compare(Comparison),
    #[command(flatten)]
    Load(loads::Command),
}

#[derive(Args)]
#[command(
    mut_args(|flag| {
        let is_detail = ["to_tenant", "to_cacert", "to_cert", "to_key", "to_user"].contains(&flag.get_id().as_str());
        if is_detail { flag.requires("to") } else { flag }
    }),
    mut_arg("to", |flag| flag.required(false).help("Compare --endpoints with the cluster that has these client addresses"))
)]
struct Comparison {
    #[command(flatten)]
    args: compare::CompareArgs,
    #[command(flatten, next_help_heading = "Existing clusters")]
    to: TargetFlags,
}

impl Comparison {
    /// The existing clusters. Without `--to`, variables such as `ETCDCTL_ENDPOINTS` have no effect.
    fn clusters(&self, flags: &ClientFlags) -> anyhow::Result<Option<[Target; 2]>> {
        if !self.to.is_given() {
            for flag in ["endpoints", "tenant", "fleet", "cell", "user", "cacert", "cert"] {
                ensure!(!is_on_command_line(flag), "--{flag} is for existing clusters: name the second one with --to");
            }
            return Ok(None);
        }
        let (config, caller) = flags.settings()?;
        let candidate = target((self.to.settings(&config)?, self.to.caller(caller)));
        Ok(Some([target((config, caller)), candidate]))
    }
}

fn target((config, caller): (Config, Caller<'_>)) -> Target {
    Target { config, token: caller.token.map(str::to_owned), tenant: caller.tenant.map(str::to_owned) }
}

impl BenchArgs {
    /// Runs the load, and prints its report or its error.
    pub fn run(self) -> ExitCode {
        let outcome = self.measure().inspect_err(|error| errln!("daymark bench: {error:#}"));
        ExitCode::from(interrupt::exit_code().unwrap_or(outcome.is_err().into()))
    }

    fn measure(self) -> anyhow::Result<()> {
        match self.command {
            Command::Compare(comparison) => {
                let clusters = comparison.clusters(&self.flags)?;
                until_interrupted(&self.flags, || compare::run(&comparison.args, clusters))
            }
            Command::Load(load) => {
                let target = target(self.flags.settings()?);
                until_interrupted(&self.flags, || loads::run(load, target))
            }
        }
    }
}

/// Runs `work`, which a signal or `--command-timeout` asks to end.
fn until_interrupted(flags: &ClientFlags, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    interrupt::listen()?;
    let Some(limit) = flags.command_timeout() else { return work() };
    let begun = Instant::now();
    thread::spawn(move || {
        thread::sleep(limit);
        interrupt::request();
    });
    let outcome = work();
    if begun.elapsed() < limit {
        return outcome;
    }
    outcome.with_context(|| format!("the {limit:?} of --command-timeout have passed"))
}
