//! `daymark restart`: a [`RollingRestart`] in which a shell command of the operator restarts each member.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use clap::Args;
use daymark_admin::cluster::restart::{Event, Restarter, RollingRestart, Target};
use daymark_admin::{Context, Error, ErrorKind, Progress, require};
use daymark_core::values::{duration_text, parse_url};
use daymark_diagnostics::health::finding::listing;
use parking_lot::Mutex;
use serde_json::json;

use super::connection::{Connection, ConnectionArgs};
use super::member_changes;
use super::output::{self, Form};
use crate::client_flags::duration;

const POLL: Duration = Duration::from_millis(50);
const PLACEHOLDERS: [&str; 4] = ["{name}", "{host}", "{id}", "{endpoint}"];

#[derive(Args)]
pub struct RestartArgs {
    /// The shell command that restarts one member. It may contain {name}, {host}, {id} and {endpoint}, as in
    /// 'ssh {host} systemctl restart daymark'. The host is that of the member's peer URL.
    #[arg(long)]
    command: String,
    /// Check the cluster and print the commands, but run none.
    #[arg(long)]
    dry_run: bool,
    /// How long one member may take to restart and to catch up.
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    member_timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl RestartArgs {
    /// Runs the rolling restart, or with `--dry-run` prints its steps. Stops as soon as the restart of a member fails.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let names_member = PLACEHOLDERS.iter().any(|placeholder| self.command.contains(placeholder));
        ensure!(names_member, "--command must name the member by one of {}", PLACEHOLDERS.join(", "));
        self.connection.run(async |connection| {
            ensure!(
                connection.tenant().is_none(),
                "a restart concerns all tenants: leave out --tenant and its variable"
            );
            let done = Arc::default();
            let outcome = self.roll(connection, &done).await;
            let member_json =
                |target: &Target| json!({ "name": target.name(), "command": self.command_for(target).ok() });
            let members: Vec<_> = done.lock().iter().map(member_json).collect();
            let error = outcome.as_ref().err().map(|error| format!("{error:#}"));
            self.connection
                .write_out
                .print("", &json!({ "dry_run": self.dry_run, "members": members, "error": error }))?;
            outcome.map(|()| ExitCode::SUCCESS)
        })
    }

    /// Adds each member to `done` once it has been restarted.
    async fn roll(&self, connection: &Connection, done: &Arc<Mutex<Vec<Target>>>) -> anyhow::Result<()> {
        let form = self.connection.write_out;
        let mut restart = RollingRestart::plan(connection).await.map_err(explain)?;
        restart.member_timeout = self.member_timeout;
        let mut commands = BTreeSet::new();
        for target in restart.targets() {
            let command = self.command_for(target)?;
            ensure!(
                commands.insert(command.clone()),
                "several members have the command {command:?}: add {{name}} or {{id}}"
            );
        }
        if self.dry_run {
            for target in restart.targets() {
                let first = if target.is_leader { "move the leadership away, then " } else { "" };
                say(form, &format!("{}: would {first}run: {}", target.name(), self.command_for(target)?));
                done.lock().push(target.clone());
            }
        } else {
            let restarted = done.clone();
            let progress = Progress::new(move |event| match event {
                Event::MovedLeadership { from, to } => say(form, &format!("{from}: moved the leadership to {to}")),
                Event::Restarted { target, took } => {
                    say(form, &format!("{}: restarted and caught up after {:.1} s", target.name(), took.as_secs_f64()));
                    restarted.lock().push(target);
                }
                _ => {}
            });
            restart.run(self, &progress).await?;
            say(form, &format!("Restarted {}.", listing(done.lock().iter().map(Target::name))));
        }
        ensure!(restart.absent.is_empty(), "left out because they do not serve: {}", listing(restart.absent));
        Ok(())
    }

    /// Fills in the placeholders of `--command` for one member. The values come from the cluster, so this refuses
    /// values with characters that the shell would interpret.
    fn command_for(&self, target: &Target) -> daymark_admin::Result<String> {
        let url = target.member.peer_ur_ls.first().and_then(|url| parse_url(url).ok());
        let host = url.as_ref().and_then(|url| url.host_and_port()).map(|(host, _)| host.to_owned());
        let values =
            [target.name(), host.unwrap_or_default(), format!("{:x}", target.member.id), target.endpoint.clone()];
        let mut command = self.command.clone();
        for (placeholder, value) in PLACEHOLDERS.iter().zip(values).filter(|(used, _)| self.command.contains(**used)) {
            let is_plain = value.chars().all(|letter| letter.is_alphanumeric() || "._-:/@[]".contains(letter));
            require!(
                is_plain && !value.is_empty() && !value.starts_with('-'),
                InvalidArgument,
                "{placeholder} of member {:x} is {value:?}, which is not safe in a shell command: use {{id}}",
                target.member.id
            );
            command = command.replace(placeholder, &value);
        }
        Ok(command)
    }
}

impl Restarter for RestartArgs {
    async fn restart(&self, target: &Target, timeout: Duration) -> daymark_admin::Result<()> {
        let command = self.command_for(target)?;
        say(self.connection.write_out, &format!("{}: running: {command}", target.name()));
        execute(&command, timeout).await.with_context(|| format!("the command for {} has failed", target.name()))
    }
}

async fn execute(command: &str, timeout: Duration) -> daymark_admin::Result<()> {
    let begun = Instant::now();
    // Stdout is for the result alone.
    let mut shell =
        Command::new("sh").arg("-c").arg(command).stdout(std::io::stderr()).spawn().context("cannot run sh")?;
    loop {
        if let Some(status) = shell.try_wait()? {
            require!(status.success(), Io, "{status}");
            return Ok(());
        }
        // Killing it could leave the member half restarted.
        require!(
            begun.elapsed() < timeout,
            Io,
            "it still runs after {}, as process {}",
            duration_text(timeout),
            shell.id()
        );
        tokio::time::sleep(POLL).await;
    }
}

/// Adds the remedy to an error of the plan.
fn explain(error: Error) -> anyhow::Error {
    match (error.kind(), error.client_error()) {
        (ErrorKind::PermissionDenied, None) => {
            anyhow!("the cluster has users: give --user with a user who has the role root ({error})")
        }
        _ => member_changes::explain(error),
    }
}

/// Reports progress.
fn say(form: Form, line: &str) {
    match form {
        // A closed stdout does not stop the restart.
        Form::Simple => drop(output::print(&format!("{line}\n"))),
        Form::Json => errln!("{line}"),
    }
}
