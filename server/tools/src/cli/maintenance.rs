//! `daymark alarm`, `daymark compact` and `daymark defrag`, which work like their counterparts in etcdctl.
//!
//! An operator needs all three when the data has reached its quota: compact the history, defragment to free the space,
//! and disarm the alarm NOSPACE.

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use daymark_admin::cluster::health::locate;
use daymark_api::etcdserverpb as pb;
use daymark_client::Client;
use daymark_core::error::Error;
use daymark_core::messages::member_name;
use daymark_undo::times;
use indicatif::BinaryBytes;
use serde_json::json;

use super::connection::{Connection, ConnectionArgs, Contact, failed_call};
use super::output::{self, Form};
use crate::client_flags::server_error;

#[derive(Args)]
pub struct AlarmArgs {
    #[command(subcommand)]
    command: AlarmCommand,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand, PartialEq)]
enum AlarmCommand {
    /// Show the active alarms.
    List,
    /// Clear all alarms. An alarm is raised again if its cause remains.
    Disarm,
}

impl AlarmArgs {
    /// Runs `daymark alarm`: lists the active alarms, or disarms all of them.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        self.connection.run(async |connection| {
            let Contact { client, members, .. } = connection.members(true).await?;
            let alarms = client.maintenance().alarm_list().await?.alarms;
            let (mut rows, mut list) = (vec![["MEMBER", "ALARM", "MEANING"].map(String::from)], Vec::new());
            for alarm in &alarms {
                if self.command == AlarmCommand::Disarm {
                    client.maintenance().alarm_disarm(*alarm).await?;
                }
                let (id, kind) = (format!("{:x}", alarm.member_id), alarm.alarm().as_str_name());
                let member = members.iter().find(|member| member.id == alarm.member_id).map_or(id.clone(), member_name);
                let meaning = match alarm.alarm() {
                    pb::AlarmType::Nospace => "the data has reached its quota",
                    pb::AlarmType::Corrupt => "its data differs from that of the other members",
                    pb::AlarmType::None => "",
                };
                list.push(json!({ "member": member, "id": id, "alarm": kind }));
                rows.push([member, kind.into(), meaning.into()]);
            }
            let text = match self.command {
                _ if alarms.is_empty() => "No alarms.\n".to_owned(),
                AlarmCommand::List => output::table(&rows),
                AlarmCommand::Disarm => {
                    rows[1..].iter().map(|[member, kind, _]| format!("Disarmed {kind} of {member}.\n")).collect()
                }
            };
            self.connection.write_out.print(&text, &json!({ "alarms": list }))?;
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// How long `daymark compact` waits for a member to remove the history from its disk.
const REMOVAL_WAIT: std::time::Duration = std::time::Duration::from_secs(30);

#[derive(Args)]
pub struct CompactArgs {
    /// The oldest revision that stays readable. Default: the current one.
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Do not ask. Outside a terminal, the command never asks.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl CompactArgs {
    /// Runs `daymark compact`, and waits until the history is removed. The command also succeeds if the revision is
    /// already compacted.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        self.connection.run(async |connection| {
            let Contact { client, endpoint, .. } = connection.members(true).await?;
            let revision = match self.revision {
                Some(revision) => revision,
                None => client.maintenance().status(&endpoint).await?.header.map_or(1, |header| header.revision),
            };
            if !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
                confirm_compaction(connection, &client, revision).await?;
            }
            // The answer waits for the removal, because a defragmentation that follows would free less without it.
            let compacted = match tokio::time::timeout(REMOVAL_WAIT, client.kv().compact(revision, true)).await {
                Ok(compacted) => compacted.map(drop),
                // The asked member's disk may hang. The compaction counts once it is committed, so that is confirmed.
                Err(_) => match client.kv().compact(revision, false).await {
                    Err(error) if server_error(&error) != Some(Error::Compacted) => Err(error),
                    _ => {
                        errln!("A member is slow to remove the history from its disk, and goes on in the background.");
                        Ok(())
                    }
                },
            };
            let text = match compacted {
                Ok(()) => format!("Compacted the history before revision {revision}.\n"),
                Err(error) if server_error(&error) == Some(Error::Compacted) => {
                    format!("The history before revision {revision} is compacted already.\n")
                }
                Err(error) => return Err(error.into()),
            };
            self.connection.write_out.print(&text, &json!({ "revision": revision }))?;
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Says what a compaction at `revision` gives up, and fails unless the user agrees.
async fn confirm_compaction(connection: &Connection, client: &Client, revision: i64) -> anyhow::Result<()> {
    let oldest = connection.in_time(times::ask(client, Default::default())).await?.map(|times| times.oldest_revision);
    if oldest >= Some(revision) {
        return Ok(());
    }
    // Revision 1 is the empty store, and has no time.
    let ends = [oldest.unwrap_or(1).max(2), revision];
    let known = connection.in_time(times::of(client, &ends)).await?;
    let when = |end: usize| known[end].map(|time| format!(" ({time})")).unwrap_or_default();
    let store = connection.tenant().map(|name| format!(" of the tenant {name}")).unwrap_or_default();
    let from = oldest.map(|oldest| format!(" from revision {oldest}{}", when(0))).unwrap_or_default();
    errln!(
        "This gives up the history{store}{from} up to revision {revision}{}.\nOnly a backup can undo those changes \
         afterwards, and a watcher that is further behind has to list again.\nGo on? [y/N]",
        when(1)
    );
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await??;
    let agrees = answer.is_some_and(|answer| ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()));
    anyhow::ensure!(agrees, "nothing was compacted");
    Ok(())
}

#[derive(Args)]
pub struct DefragArgs {
    /// Defragment all members of the cluster, one after the other, not only --endpoints.
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl DefragArgs {
    /// Runs `daymark defrag` on one member after the other. The exit code is 1 if any defragmentation fails.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        self.connection.run(async |connection| {
            let members = connection.members(false).await?.members;
            let targets: Vec<_> = match self.cluster {
                true => {
                    output::warn_of_skipped(&members);
                    members.iter().filter_map(|member| Some((member.client_ur_ls.first()?, Some(member)))).collect()
                }
                false => connection.endpoints().iter().map(|endpoint| (endpoint, None)).collect(),
            };
            let (mut list, mut is_done) = (Vec::new(), true);
            for (endpoint, listed) in targets {
                let outcome = defragment(connection, endpoint, listed).await;
                let id = listed.map(|member| member.id).or(outcome.as_ref().ok().map(|(id, ..)| *id));
                let member = members
                    .iter()
                    .find(|member| id.map_or(member.client_ur_ls.contains(endpoint), |id| id == member.id));
                let member = member.map_or(endpoint.clone(), member_name);
                let line = match outcome {
                    Ok((_, before, after)) => {
                        list.push(json!({ "member": member, "size_bytes_before": before, "size_bytes": after }));
                        format!("Defragmented {member}: {} before, {} now.\n", BinaryBytes(before), BinaryBytes(after))
                    }
                    // Every other member would refuse this user, too.
                    Err(error) if error.server_error() == Some(Error::PermissionDenied) => {
                        return Err(failed_call(error));
                    }
                    Err(error) => {
                        is_done = false;
                        list.push(json!({ "member": member, "error": error.to_string() }));
                        format!("Failed to defragment {member}: {error}\n")
                    }
                };
                if self.connection.write_out == Form::Simple {
                    output::print(&line)?;
                }
            }
            self.connection.write_out.print("", &json!({ "members": list }))?;
            Ok(output::exit_code(is_done))
        })
    }
}

/// Defragments one member. Returns its id, and its database size in bytes before and after. The work has no timeout; if
/// the member freezes meanwhile, the next keepalive ping ends the connection.
/// With `listed`, it has to be that member.
async fn defragment(
    connection: &Connection,
    endpoint: &str,
    listed: Option<&pb::Member>,
) -> daymark_admin::Result<(u64, u64, u64)> {
    let endpoint = &match listed {
        Some(member) => locate(connection, member).await?,
        None => endpoint.to_owned(),
    };
    let maintenance = connection.client(endpoint)?.maintenance();
    let before = connection.in_time(maintenance.status(endpoint)).await?;
    maintenance.defragment(endpoint).await?;
    let after = connection.in_time(maintenance.status(endpoint)).await?;
    Ok((after.header.map_or(0, |header| header.member_id), before.db_size as u64, after.db_size as u64))
}
