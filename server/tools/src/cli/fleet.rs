//! `daymark fleet`: adds and drains cells, moves and splits tenants, and shows the state of a fleet. `--endpoints` is the
//! fleet directory. See `docs/guides/fleet.md`.

use std::process::ExitCode;

use anyhow::ensure;
use clap::{Args, Subcommand};
use daymark_admin::fleet::cells::NewCell;
use daymark_admin::fleet::rebalance::{Pace, Plan};
use daymark_admin::fleet::transfer::Outcome;
use daymark_admin::fleet::{Fleet, resource};
use indicatif::BinaryBytes;
use serde_json::json;

use super::output::{self, Form};
use crate::blocking::Background;
use crate::client_flags::{self, ClientFlags};
use crate::tenant_fill;

/// `status` prints at most so many findings as text. A restored cell has one for each tenant.
const FINDINGS_SHOWN_MAX: usize = 20;

#[derive(Args)]
#[command(mut_arg("selected_tenant", |flag| flag.hide(true)), mut_arg("in_fleet", |flag| flag.hide(true)))]
#[command(mut_arg("selected_cell", |flag| flag.hide(true)))]
pub struct FleetArgs {
    #[command(subcommand)]
    command: Command,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "simple", global = true)]
    write_out: Form,
    #[command(flatten, next_help_heading = "Connection to the fleet directory; cells take the same credentials")]
    reach: ClientFlags,
}

#[derive(Subcommand)]
enum Command {
    /// Add a cluster to the fleet as a cell, or update a cell, and register its tenants.
    AddCell {
        name: String,
        /// Client addresses of its members or replicas, separated by commas.
        #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', value_parser = client_flags::endpoint)]
        at: Vec<String>,
        /// Tenants are placed, drained and balanced within a pool. Default: default.
        #[arg(long, value_name = "NAME")]
        pool: Option<String>,
        /// Allow tenants there although it has no authentication, so that anybody may use and delete all of them.
        #[arg(long)]
        allow_unprotected: bool,
    },
    /// Remove an empty cell from the fleet.
    RemoveCell {
        name: String,
        /// Its data is gone for good. Its tenants keep their names, and can be restored into other cells.
        #[arg(long)]
        lost: bool,
    },
    /// Show the cells, diagnose problems and suggest fixes. Exits with 1 if there is a problem.
    Status,
    /// Move a tenant or a part to another cell, while its clients run.
    Move {
        name: String,
        #[arg(long, value_name = "CELL")]
        to: String,
        /// Move it even if some clients bypass the proxies, or some proxies do not reach the cell. Those clients lose access.
        #[arg(long)]
        force: bool,
    },
    /// Move one Kubernetes resource of a live tenant into a separate store. Only a restore joins them again.
    Split {
        name: String,
        /// As in leases, events, pods or argoproj.io/workflows.
        resource: String,
        #[arg(long, value_name = "CELL")]
        to: String,
        /// The flag of the same name of the API servers.
        #[arg(long, value_name = "PREFIX", default_value = "/registry")]
        etcd_prefix: String,
        /// Split even if the resource has no keys, or some clients bypass the proxy.
        #[arg(long)]
        force: bool,
    },
    /// Close a cell, and move its tenants to the other cells of its pool.
    Drain {
        name: String,
        #[command(flatten)]
        moves: MoveFlags,
    },
    /// Allow new tenants in a drained cell again.
    Undrain { name: String },
    /// Move tenants until the cells of each pool are about equally full.
    Balance {
        /// Only this pool.
        #[arg(long, value_name = "NAME")]
        pool: Option<String>,
        #[command(flatten)]
        moves: MoveFlags,
    },
    /// Finish or roll back an interrupted move or split.
    Settle { name: String },
}

#[derive(Args)]
struct MoveFlags {
    /// Only show the moves.
    #[arg(long)]
    dry_run: bool,
    /// Tenants that move at once.
    #[arg(long, value_name = "NUMBER", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    parallel: u8,
    /// Also tenants that clients reach without a proxy. These clients lose them.
    #[arg(long)]
    force: bool,
}

impl MoveFlags {
    fn pace(&self) -> Pace {
        Pace { parallel: self.parallel.into(), force: self.force }
    }
}

impl FleetArgs {
    /// Runs the sub-command. The result goes to stdout, and progress to stderr.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        ensure!(self.reach.tenant().is_none() && self.reach.cell().is_none(), "leave out --tenant and --cell");
        let done = Background::start()?.wait(self.reach.within_timeout(async {
            let fleet = crate::fleet::connect(&self.reach).await?;
            match self.command {
                Command::Status => self.status(&fleet).await,
                _ => self.execute(&fleet).await.map(|()| ExitCode::SUCCESS),
            }
        }));
        done?.map_err(|error| tenant_fill::explain(&self.reach, error))
    }

    async fn execute(&self, fleet: &Fleet) -> anyhow::Result<()> {
        let (text, json) = match &self.command {
            Command::AddCell { name, at, pool, allow_unprotected } => {
                let endpoints = at.iter().filter(|endpoint| !endpoint.is_empty()).cloned().collect();
                let count = fleet
                    .add_cell(name, NewCell { endpoints, pool: pool.clone(), allow_unprotected: *allow_unprotected })
                    .await?;
                (format!("{name} is a cell of the fleet; tenants: {count}"), json!({ "cell": name, "tenants": count }))
            }
            Command::RemoveCell { name, lost } => {
                let lost = fleet.remove_cell(name, *lost).await?;
                let note = if lost.is_empty() { String::new() } else { format!("; lost with it: {}", lost.join(", ")) };
                (format!("removed the cell {name}{note}"), json!({ "cell": name, "lost": lost }))
            }
            Command::Move { name, to, force } => transferred(name, to, fleet.move_to(name, to, *force).await?),
            Command::Split { name, resource, to, etcd_prefix, force } => {
                let (prefix, part) = (resource::prefix(etcd_prefix, resource)?, resource::part_name(name, resource));
                transferred(
                    &part,
                    to,
                    fleet.split(name, (&part, &prefix), &resource::root(etcd_prefix), to, *force).await?,
                )
            }
            Command::Drain { name, moves } if moves.dry_run => planned(&fleet.survey().await?.plan_drain(name)?),
            Command::Drain { name, moves } => {
                let count = fleet.drain(name, moves.pace()).await?;
                let text = format!("{name} is empty; moves: {count}. `daymark fleet remove-cell {name}` takes it out");
                (text, json!({ "cell": name, "moved": count }))
            }
            Command::Undrain { name } => {
                fleet.set_closed(name, false).await?;
                (
                    format!("{name} gets tenants again; `daymark fleet balance` moves some there"),
                    json!({ "cell": name }),
                )
            }
            Command::Balance { pool, moves } => {
                let plan = fleet.survey().await?.plan_balance(pool.as_deref())?;
                if moves.dry_run {
                    planned(&plan)
                } else {
                    let count = fleet.run_plan(&plan, moves.pace()).await?;
                    (format!("balanced; moves: {count}"), json!({ "moved": count }))
                }
            }
            Command::Settle { name } => {
                let (word, text) = match fleet.settle(name).await? {
                    Outcome::GivenUp => ("given up", "had not switched, and is taken back"),
                    Outcome::Unneeded => ("none", "is complete"),
                    Outcome::Completed | Outcome::Switched(_) => ("completed", "had switched, and is complete now"),
                };
                (format!("the last move or split of {name} {text}"), json!({ "name": name, "transfer": word }))
            }
            Command::Status => unreachable!("it has an exit code of its own"),
        };
        self.write_out.print(&format!("{}\n", text.trim_end()), &json)
    }

    async fn status(&self, fleet: &Fleet) -> anyhow::Result<ExitCode> {
        let survey = fleet.survey().await?;
        let mut rows = vec![["CELL", "POOL", "STATE", "TENANTS", "SIZE", "REQUESTS/S", "ENDPOINTS"].map(String::from)];
        let mut cells = Vec::new();
        for (name, cell) in &survey.contents.cells {
            let load = survey.cells.get(name).and_then(|listing| listing.as_ref().ok()).map(|listing| listing.load());
            let state = load.map_or("unreachable", |_| if cell.closed { "drained" } else { "open" });
            let [tenants, bytes, requests] = [
                load.map(|load| load.tenants as u64),
                load.map(|load| load.bytes as u64),
                load.map(|load| load.requests_per_second as u64),
            ];
            let number = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
            let size = bytes.map_or("-".to_owned(), |bytes| BinaryBytes(bytes).to_string());
            let (pool, endpoints) = (cell.pool.clone(), cell.endpoints.join(","));
            rows.push([name.clone(), pool, state.to_owned(), number(tenants), size, number(requests), endpoints]);
            cells.push(json!({
                "name": name, "pool": cell.pool, "state": state, "endpoints": cell.endpoints, "tenants": tenants,
                "bytes": bytes, "requests_per_second": requests,
            }));
        }
        let mut text = match cells.is_empty() {
            true => "no cells; `daymark fleet add-cell NAME --at ENDPOINTS` adds one\n".to_owned(),
            false => output::table(&rows),
        };
        let parts = survey.contents.tenants.values().flat_map(|known| &known.record.parts);
        let parts: Vec<_> =
            parts.map(|part| [part.name.clone(), part.prefix.clone(), part.place.cell.clone()]).collect();
        if !parts.is_empty() {
            text += &format!(
                "\n{}",
                output::table(&[vec![["PART", "PREFIX", "CELL"].map(String::from)], parts.clone()].concat())
            );
        }
        let findings = fleet.findings(&survey).await?;
        for finding in findings.iter().take(FINDINGS_SHOWN_MAX) {
            text += &format!(
                "\n{}{}",
                output::paragraph("problem:", &finding.problem),
                output::paragraph("remedy: ", &finding.remedy)
            );
        }
        if findings.len() > FINDINGS_SHOWN_MAX {
            text += &format!("\n{} more problems; -w json shows all\n", findings.len() - FINDINGS_SHOWN_MAX);
        }
        let parts: Vec<_> =
            parts.iter().map(|[name, prefix, cell]| json!({ "name": name, "prefix": prefix, "cell": cell })).collect();
        let problems: Vec<_> =
            findings.iter().map(|it| json!({ "problem": it.problem, "remedy": it.remedy })).collect();
        let json =
            json!({ "cells": cells, "tenants": survey.contents.tenants.len(), "parts": parts, "problems": problems });
        self.write_out.print(&text, &json).map(|()| output::exit_code(findings.is_empty()))
    }
}

fn transferred(name: &str, cell: &str, outcome: Outcome) -> (String, serde_json::Value) {
    let pause = if let Outcome::Switched(pause) = outcome { Some(pause.as_secs_f64()) } else { None };
    let waited = pause.map(|pause| format!("; writes have waited for at most {pause:.2} s")).unwrap_or_default();
    (format!("{name} is in {cell}{waited}"), json!({ "name": name, "cell": cell, "pause_seconds": pause }))
}

fn planned(plan: &Plan) -> (String, serde_json::Value) {
    let moves = || plan.values().flatten();
    let rows = moves().map(|one| [one.tenant.clone(), one.from.clone(), one.to.clone()]);
    let rows: Vec<_> = [["TENANT", "FROM", "TO"].map(String::from)].into_iter().chain(rows).collect();
    let json: Vec<_> = moves().map(|one| json!({ "name": one.tenant, "from": one.from, "to": one.to })).collect();
    (if plan.is_empty() { "nothing has to move".to_owned() } else { output::table(&rows) }, json!({ "moves": json }))
}
