//! `daymark bench`: gives the loads of the crate `daymark-benches` the connection flags of all commands.

use std::process::ExitCode;

use clap::Args;
use daymark_benches::cli::{self as loads, Target};

use crate::blocking::Background;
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
        self.measure().map_or_else(
            |error| {
                errln!("daymark bench: {error:#}");
                ExitCode::FAILURE
            },
            |()| ExitCode::SUCCESS,
        )
    }

    fn measure(self) -> anyhow::Result<()> {
        let (config, caller) = self.flags.settings()?;
        let (token, tenant) = (caller.token.map(str::to_owned), caller.tenant.map(str::to_owned));
        let work = move || loads::run(&self.load, Target { config, token, tenant });
        if self.flags.command_timeout().is_none() {
            return work();
        }
        let (done, outcome) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || done.send(work()));
        Background::start()?.wait(self.flags.within_timeout(outcome))??
    }
}
