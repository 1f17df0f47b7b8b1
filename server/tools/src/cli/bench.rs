//! `daymark bench`: gives the loads of the crate `daymark-benches` the connection flags of all commands.

use std::process::ExitCode;
use std::thread;
use std::time::Instant;

use anyhow::Context;
use clap::Args;
use daymark_benches::cli::{self as loads, Target};
use daymark_benches::interrupt;

use crate::client_flags::ClientFlags;

#[derive(Args)]
#[command(mut_arg("endpoints", |flag| {
    flag.help("Client addresses of the servers, Daymark or etcd, separated by commas. Connections go to them in turn")
}))]
// clap names a group after each struct, and the flattened one has the same name.
#[group(skip)]
pub struct BenchArgs {
    #[command(flatten)]
    load: loads::BenchArgs,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

impl BenchArgs {
    /// Runs the load, and prints its report or its error.
    pub fn run(self) -> ExitCode {
        let outcome = self.measure().inspect_err(|error| errln!("daymark bench: {error:#}"));
        ExitCode::from(interrupt::exit_code().unwrap_or(outcome.is_err().into()))
    }

    fn measure(self) -> anyhow::Result<()> {
        let (config, caller) = self.flags.settings()?;
        let (token, tenant) = (caller.token.map(str::to_owned), caller.tenant.map(str::to_owned));
        interrupt::listen()?;
        let limit = self.flags.command_timeout();
        let begun = Instant::now();
        if let Some(limit) = limit {
            thread::spawn(move || {
                thread::sleep(limit);
                interrupt::request();
            });
        }
        let outcome = loads::run(&self.load, Target { config, token, tenant });
        match limit.filter(|limit| begun.elapsed() >= *limit) {
            Some(limit) => outcome.with_context(|| format!("the {limit:?} of --command-timeout have passed")),
            None => outcome,
        }
    }
}
