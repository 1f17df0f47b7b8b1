//! The flags and the frame that the operator commands share (`daymark status`, `health`, `member`, `alarm` and others).
//! A command calls [`ConnectionArgs::run`] and receives a [`Connection`].

use std::process::ExitCode;

use clap::Args;
use daymark_client::ClientError;

use super::output::Form;
use crate::client_flags::ClientFlags;
pub use crate::connection::{Connection, Contact};

#[derive(Args)]
#[command(mut_arg("command_timeout", |flag| flag.help("How long a member may take to answer. Default: 5s")))]
pub struct ConnectionArgs {
    /// Output format.
    #[arg(short, long, value_enum, default_value = "simple")]
    pub write_out: Form,
    #[command(flatten, next_help_heading = "Connection")]
    flags: ClientFlags,
}

impl ConnectionArgs {
    /// Runs `command` on a new tokio runtime, with a [`Connection`] built from the flags, and returns the command's
    /// exit code. If the command fails with a `ClientError`, this function adds a remedy for the operator where one is
    /// known.
    pub fn run(&self, command: impl AsyncFnOnce(&Connection) -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        let connection = crate::connection::open(&self.flags)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let outcome = runtime.block_on(command(&connection));
        // A lookup of a host name may still block. Dropping the runtime would wait for it.
        runtime.shutdown_background();
        outcome.map_err(|error| match error.downcast::<ClientError>() {
            Ok(error) => {
                let is_silent = !matches!(error, ClientError::Refused { .. } | ClientError::Config(_));
                let error = self.flags.explain(error, "this command needs a user with the role root");
                match is_silent && error.chain().count() == 1 {
                    true => anyhow::anyhow!("{error}; `daymark status` shows why"),
                    false => error,
                }
            }
            Err(error) => error,
        })
    }
}

/// Returns the failed call behind `error`, if there is one, so that [`ConnectionArgs::run`] can add its remedy.
pub fn failed_call(error: daymark_admin::Error) -> anyhow::Error {
    error.client_error().cloned().map_or_else(|| error.into(), Into::into)
}
