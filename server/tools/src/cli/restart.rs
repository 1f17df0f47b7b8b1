//! `daymark restart`: a rolling restart of a cluster.
//!
//! The operator supplies a shell command that restarts one member. `daymark restart` runs that command for one member
//! at a time, replicas and learners first and the leader last, and waits until each member has caught up with the leader. Before the leader is
//! restarted, its leadership is moved to another voter. The rolling restart stops if the cluster would lose its quorum
//! without the next member.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use daymark_core::values::{duration_text, parse_url};
use daymark_diagnostics::health::finding::listing;
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_diagnostics::health::survey::{Member, Survey};
use serde_json::json;

use super::connection::{Connection, ConnectionArgs};
use super::output::{self, Form};
use super::status::survey;
use crate::client_flags::duration;

const POLL: Duration = Duration::from_millis(250);
/// How long a cluster may take to become safe for the next restart, as after an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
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

/// A rolling restart under way.
struct Rollout<'a> {
    arguments: &'a RestartArgs,
    connection: &'a Connection,
    /// One endpoint of each member that takes part.
    endpoints: Vec<String>,
    /// The ids of the members that are still to be restarted.
    pending: Vec<u64>,
    /// The name and the shell command of each member that has been restarted.
    done: Vec<(String, String)>,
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
            let mut rollout =
                Rollout { arguments: self, connection, endpoints: Vec::new(), pending: Vec::new(), done: Vec::new() };
            let outcome = rollout.run().await;
            let members: Vec<_> =
                rollout.done.iter().map(|(name, command)| json!({ "name": name, "command": command })).collect();
            let error = outcome.as_ref().err().map(|error| format!("{error:#}"));
            self.connection
                .write_out
                .print("", &json!({ "dry_run": self.dry_run, "members": members, "error": error }))?;
            outcome.map(|()| ExitCode::SUCCESS)
        })
    }

    /// Fills in the placeholders of `--command` for one member. The values come from the cluster, so this refuses
    /// values with characters that the shell would interpret.
    fn command_for(&self, member: &Member) -> anyhow::Result<String> {
        let url = member.listed.peer_ur_ls.first().and_then(|url| parse_url(url).ok());
        let host = url.as_ref().and_then(|url| url.host_and_port()).map(|(host, _)| host.to_owned());
        let endpoint = member.report.as_ref().map(|report| report.endpoint.clone());
        let values =
            [member.name(), host.unwrap_or_default(), format!("{:x}", member.listed.id), endpoint.unwrap_or_default()];
        let mut command = self.command.clone();
        for (placeholder, value) in PLACEHOLDERS.iter().zip(values).filter(|(used, _)| self.command.contains(**used)) {
            let is_plain = value.chars().all(|letter| letter.is_alphanumeric() || "._-:/@[]".contains(letter));
            ensure!(
                is_plain && !value.is_empty() && !value.starts_with('-'),
                "{placeholder} of member {:x} is {value:?}, which is not safe in a shell command: use {{id}}",
                member.listed.id
            );
            command = command.replace(placeholder, &value);
        }
        Ok(command)
    }
}

impl Rollout<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        let survey = survey::take(self.connection, self.connection.endpoints()).await;
        let (members, absent) = self.plan(&survey).await?;
        self.endpoints = members.iter().filter_map(|member| Some(member.answer()?.endpoint.clone())).collect();
        self.pending = members.iter().map(|member| member.listed.id).collect();
        if self.arguments.dry_run {
            for member in members {
                let (name, command) = (member.name(), self.arguments.command_for(member)?);
                let first = if is_leader(member) { "move the leadership away, then " } else { "" };
                self.say(&format!("{name}: would {first}run: {command}"));
                self.done.push((name, command));
            }
        } else {
            while !self.pending.is_empty() {
                let step = self.restart_next().await;
                step.with_context(|| format!("stopped after {} of {} members", self.done.len(), self.endpoints.len()))?;
            }
            self.say(&format!("Restarted {}.", listing(self.done.iter().map(|(name, _)| name.clone()))));
        }
        ensure!(absent.is_empty(), "left out because they do not serve: {absent}");
        Ok(())
    }

    /// Checks everything that can be checked before the first restart. Returns the members in the order of their
    /// restarts, and a text that names the members that are skipped because they do not serve.
    async fn plan<'s>(&self, survey: &'s Survey) -> anyhow::Result<(Vec<&'s Member>, String)> {
        // A learner refuses every login, so its failure says nothing about the user.
        for (_, report) in survey.answers().filter(|(member, _)| !member.listed.is_learner) {
            if let Some(Failure::Login(why)) = report.failure.as_ref().filter(|_| report.has_leader()) {
                bail!("the cluster has users: give --user with a user who has the role root ({why})");
            }
        }
        let (leader, report) = survey
            .leader()
            .with_context(|| format!("no leader answers within {:?}; see `daymark status`", self.connection.timeout))?;
        let (mut members, absent): (Vec<_>, Vec<_>) = survey.members.iter().partition(|member| serves(member));
        members.sort_by_key(|member| turn(member));
        let mut commands = BTreeSet::new();
        for member in &members {
            keeps_quorum(survey, member)?;
            let command = self.arguments.command_for(member)?;
            ensure!(
                commands.insert(command.clone()),
                "several members have the command {command:?}: add {{name}} or {{id}}"
            );
            ensure!(
                member.answer().and_then(start_time).is_some(),
                "{} serves no metrics on its client port, so its restart cannot be verified",
                member.name()
            );
        }
        // Moving the leadership to the leader itself changes nothing, but checks the user's permission for a real move.
        self.move_leader(report, leader).await?;
        Ok((members, listing(absent.iter().map(|member| member.name()))))
    }

    /// Restarts a follower, or the leader if no follower is left.
    async fn restart_next(&mut self) -> anyhow::Result<()> {
        let settle_by = Instant::now() + SETTLE_TIMEOUT;
        let (id, name, command, started) = loop {
            match self.prepare_next().await {
                Ok(next) => break next,
                Err(error) if Instant::now() >= settle_by => return Err(error),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        };
        self.say(&format!("{name}: running: {command}"));
        let begun = Instant::now();
        self.execute(&command, begun).await.with_context(|| format!("the command for {name} has failed"))?;
        self.wait_caught_up(id, started, begun).await.with_context(|| format!("{name} is not back"))?;
        self.say(&format!("{name}: restarted and caught up after {:.1} s", begun.elapsed().as_secs_f64()));
        self.pending.retain(|pending| *pending != id);
        self.done.push((name, command));
        Ok(())
    }

    /// Chooses the next member and takes the leadership from it. Returns its id, name, command and start time.
    async fn prepare_next(&self) -> anyhow::Result<(u64, String, String, f64)> {
        let survey = survey::take(self.connection, &self.endpoints).await;
        let pending = survey.members.iter().filter(|member| self.pending.contains(&member.listed.id));
        let member = pending.min_by_key(|member| turn(member)).context("a member has left the cluster")?;
        let name = member.name();
        let report = member.answer().filter(|_| serves(member)).with_context(|| format!("{name} does not serve"))?;
        keeps_quorum(&survey, member)?;
        if report.is_leader() {
            let others = survey.voters().filter(|other| serves(other) && other.listed.id != member.listed.id);
            let heir = others
                .max_by_key(|other| other.answer().and_then(Report::applied_index))
                .context("no other voter serves")?;
            self.move_leader(report, heir).await.with_context(|| format!("{name} keeps the leadership"))?;
            self.say(&format!("{name}: moved the leadership to {}", heir.name()));
        }
        let started = start_time(report).with_context(|| format!("{name} does not tell when it started"))?;
        Ok((member.listed.id, name, self.arguments.command_for(member)?, started))
    }

    async fn move_leader(&self, leader: &Report, heir: &Member) -> anyhow::Result<()> {
        let maintenance = self.connection.client(&leader.endpoint)?.maintenance();
        Ok(self.connection.in_time(maintenance.move_leader(&leader.endpoint, heir.listed.id)).await?)
    }

    async fn execute(&self, command: &str, begun: Instant) -> anyhow::Result<()> {
        // Stdout is for the result alone.
        let mut shell =
            Command::new("sh").arg("-c").arg(command).stdout(std::io::stderr()).spawn().context("cannot run sh")?;
        loop {
            if let Some(status) = shell.try_wait()? {
                ensure!(status.success(), "{status}");
                return Ok(());
            }
            if begun.elapsed() >= self.arguments.member_timeout {
                // Killing it could leave the member half restarted.
                bail!(
                    "it still runs after {}, as process {}",
                    duration_text(self.arguments.member_timeout),
                    shell.id()
                );
            }
            tokio::time::sleep(POLL / 5).await;
        }
    }

    /// Waits until member `id` runs as a new process, and has applied all entries that were committed when that process
    /// first served. `started` is the start time of the old process.
    async fn wait_caught_up(&self, id: u64, started: f64, begun: Instant) -> anyhow::Result<()> {
        let mut goal = None;
        loop {
            let survey = survey::take(self.connection, &self.endpoints).await;
            let why = match survey.answers().find(|(member, _)| member.listed.id == id) {
                None => "it does not answer",
                Some((_, report)) if start_time(report).is_none_or(|time| time == started) => {
                    "its old process still runs, so the command has not restarted it"
                }
                Some((member, _)) if !serves(member) => "it runs, but does not serve",
                Some((_, report)) => {
                    goal = goal.or(survey.leader().and_then(|(_, leader)| leader.committed_index()));
                    if goal.is_some() && report.applied_index() >= goal {
                        return Ok(());
                    }
                    "it has not caught up with the leader"
                }
            };
            let timeout = self.arguments.member_timeout;
            ensure!(begun.elapsed() < timeout, "after {}, {why}", duration_text(timeout));
            tokio::time::sleep(POLL).await;
        }
    }

    /// Reports progress.
    fn say(&self, line: &str) {
        match self.arguments.connection.write_out {
            // A closed stdout does not stop the restart.
            Form::Simple => drop(output::print(&format!("{line}\n"))),
            Form::Json => errln!("{line}"),
        }
    }
}

fn serves(member: &Member) -> bool {
    member.answer().is_some_and(|report| report.status.is_some() && report.has_leader())
}

/// The order of the restarts. If a new version or setting does not work, that shows first on a member without a vote.
fn turn(member: &Member) -> (bool, bool) {
    (!member.listed.is_learner, is_leader(member))
}

fn is_leader(member: &Member) -> bool {
    member.answer().is_some_and(Report::is_leader)
}

/// When the member's process started, in seconds since 1970. `None` if the metric is missing, or if a load balancer has
/// sent the request for metrics and the status call to different members.
fn start_time(report: &Report) -> Option<f64> {
    let of_metrics = report.metrics.series("etcd_server_id").next()?.id("server_id");
    report.metrics.value("process_start_time_seconds").filter(|_| of_metrics == report.id())
}

/// Fails if the serving voters other than `member` are fewer than a quorum.
fn keeps_quorum(survey: &Survey, member: &Member) -> anyhow::Result<()> {
    let others = survey.voters().filter(|other| other.listed.id != member.listed.id);
    let (serving, absent): (Vec<_>, Vec<_>) = others.partition(|other| serves(other));
    let remedy = match absent.is_empty() {
        true => "a rolling restart needs at least 3 voters".to_owned(),
        false => format!("bring back {} first", listing(absent.iter().map(|other| other.name()))),
    };
    let (name, needed, left) = (member.name(), survey.quorum(), serving.len());
    ensure!(left >= needed, "a restart of {name} would lose the quorum, which is {needed}, with {left} left: {remedy}");
    Ok(())
}
