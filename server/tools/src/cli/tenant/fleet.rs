//! `daymark tenant --fleet`: the commands for the tenants of a fleet. Those that only read run in the tenant's cell.

use anyhow::{bail, ensure};
use daymark_admin::fleet::tenants::Wish;
use daymark_admin::fleet::whole::{Image, RestoreOptions, Restored};
use daymark_admin::fleet::{Cell, Fleet};
use daymark_admin::tenants::Profile;
use daymark_client::KeyRange;
use daymark_client::tenant::{CreateTenantRequest, ListedTenant, Tenant};
use daymark_proxy::records;
use daymark_state::published::tenancy::is_split;
use serde_json::json;

use super::{Cluster, Command, RestoreArgs, TenantArgs, settings_of, view};
use crate::blocking::Background;

fn cluster(runtime: &Background, cell: &Cell) -> Cluster {
    Cluster { runtime: runtime.clone(), root: cell.root.clone(), endpoints: cell.endpoints.clone() }
}

impl TenantArgs {
    pub(super) async fn execute_in_fleet(&self, runtime: &Background) -> anyhow::Result<()> {
        let fleet = crate::fleet::connect(&self.reach).await?;
        if let Some(given) = self.reach.cell()
            && let Command::Show { name }
            | Command::Save { name, .. }
            | Command::Update { name, .. }
            | Command::Suspend { name }
            | Command::Resume { name }
            | Command::Delete { name, .. } = &self.command
        {
            let cell = fleet.find(name).await?.1.place(name).cell.clone();
            ensure!(cell == given, "the fleet has {name} in {cell:?}; for a copy in {given}, leave out --fleet");
        }
        let (text, tenant) = match &self.command {
            Command::Create { name, more, new } => {
                let (settings, allow_unprotected) = (Some(new.settings()), new.allow_unprotected);
                let request = CreateTenantRequest { settings, allow_unprotected, ..Default::default() };
                return self
                    .create_in_fleet(&fleet, &[std::slice::from_ref(name), more].concat(), &request, self.wish(new))
                    .await;
            }
            Command::List { .. } if self.reach.cell().is_some() => {
                return self
                    .execute(&cluster(runtime, &fleet.cell(self.reach.cell().unwrap_or_default()).await?))
                    .await;
            }
            Command::List { sort, limit } => return self.list_fleet(&fleet, *sort, limit.unwrap_or(0)).await,
            Command::Save { name, file } => {
                let text = format!("saved tenant {name} at {}", file.display());
                let (tenant, is_file) = crate::etcd_snapshot::save::save_in_fleet(&fleet, runtime, name, file).await?;
                if !is_file {
                    errln!("{text}");
                    return Ok(());
                }
                (text, Some(tenant))
            }
            Command::Show { name } => {
                let (whole, record) = fleet.find(name).await?;
                let cell = fleet.cell(&record.place(name).cell).await?;
                errln!("{name} is in the cell {}", cell.name);
                for part in record.parts.iter().filter(|_| whole == *name) {
                    errln!("without {}: that is the part {}, in {}", part.prefix, part.name, part.place.cell);
                }
                return self.execute(&cluster(runtime, &cell)).await;
            }
            Command::Update { name, remove_client_name, settings } => {
                let (_, record) = fleet.find(name).await?;
                let cell = cluster(runtime, &fleet.cell(&record.place(name).cell).await?);
                let change = cell.change_of(name, remove_client_name, settings).await?;
                (format!("updated tenant {name}"), Some(fleet.update(name, &change).await?))
            }
            Command::Suspend { name } => {
                (format!("suspended tenant {name}"), Some(fleet.update(name, &|it| it.suspended = true).await?))
            }
            Command::Resume { name } => {
                (format!("resumed tenant {name}"), Some(fleet.update(name, &|it| it.suspended = false).await?))
            }
            Command::Delete { name, unfinished: false } => {
                (format!("deleted tenant {name}"), fleet.delete(name).await?)
            }
            Command::Restore(arguments) => {
                let (tenant, revision, cell) = self.restore_in_fleet(&fleet, runtime, arguments).await?;
                let access = view::access(&settings_of(&tenant));
                (
                    format!("restored tenant {} in {cell} at revision {revision}; access: {access}", tenant.name),
                    Some(tenant),
                )
            }
            Command::Move(_) => bail!("`daymark fleet move` moves a tenant within a fleet"),
            Command::Delete { .. } => bail!("`daymark fleet settle` removes what a move or a split has left"),
            Command::Apply(_)
            | Command::Defaults(_)
            | Command::Rename { .. }
            | Command::Branch { .. }
            | Command::Adopt { .. } => {
                bail!(
                    "this command works within one cell: give --cell in the place of --fleet. Afterwards `daymark fleet \
                     add-cell CELL` shows new tenants to the proxies"
                )
            }
        };
        self.write_out.print(&(text + "\n"), &view::json(&ListedTenant { tenant, ..Default::default() }))
    }

    fn wish<'a>(&'a self, new: &'a super::NewFlags) -> Wish<'a> {
        Wish { pool: new.pool.as_deref(), cell: self.reach.cell() }
    }

    async fn create_in_fleet(
        &self,
        fleet: &Fleet,
        names: &[String],
        request: &CreateTenantRequest,
        wish: Wish<'_>,
    ) -> anyhow::Result<()> {
        let has_clients = request.settings.as_ref().is_some_and(|settings| !settings.client_names.is_empty());
        ensure!(names.len() == 1 || !has_clients, "a client name leads to one tenant: create one at a time");
        let mut failed = 0;
        for (name, created) in names.iter().zip(fleet.create(names, request, wish).await?) {
            match created {
                Ok((cell, tenant)) => {
                    let text =
                        format!("created tenant {name} in {cell}; access: {}\n", view::access(&settings_of(&tenant)));
                    self.write_out
                        .print(&text, &in_cell(&ListedTenant { tenant: Some(tenant), ..Default::default() }, &cell))?;
                }
                Err(error) if names.len() == 1 => return Err(error.into()),
                Err(error) => {
                    errln!("cannot create {name}: {error:#}");
                    failed += 1;
                }
            }
        }
        ensure!(failed == 0, "{failed} of {} tenants were not created", names.len());
        Ok(())
    }

    /// One table for each cell.
    async fn list_fleet(&self, fleet: &Fleet, sort: super::Sort, limit: i64) -> anyhow::Result<()> {
        let list = async |name: &String| {
            anyhow::Ok(fleet.cell(name).await?.root.tenants().list_with(sort.request(limit)).await?)
        };
        let cells = fleet.directory.cells().await?;
        let lists = futures_util::future::join_all(cells.keys().map(list)).await;
        let (mut texts, mut tenants, mut missing) = (Vec::new(), Vec::new(), Vec::new());
        for (name, list) in cells.keys().zip(lists) {
            match list {
                Ok(list) => {
                    let table = if list.count == 0 { "no tenants\n".to_owned() } else { view::table(&list) };
                    texts.push(format!("cell {name}:\n{table}"));
                    tenants.extend(list.tenants.iter().map(|listed| in_cell(listed, name)));
                }
                Err(error) => {
                    errln!("{error:#}");
                    missing.push(name);
                }
            }
        }
        self.write_out.print(&texts.join("\n"), &json!({ "tenants": tenants, "cells_missing": missing }))?;
        ensure!(!cells.is_empty(), "the fleet has no cells: `daymark fleet add-cell` adds one");
        ensure!(missing.is_empty(), "the tenants of {missing:?} are missing in this list");
        Ok(())
    }

    async fn restore_in_fleet(
        &self,
        fleet: &Fleet,
        runtime: &Background,
        arguments: &RestoreArgs,
    ) -> anyhow::Result<(Tenant, i64, String)> {
        let name = &arguments.name;
        if let Some((_, record)) = fleet.directory.whole_of(name).await?
            && let Some(cell) = Some(&record.place(name).cell).filter(|cell| arguments.replace && !cell.is_empty())
        {
            arguments.check_flags(fleet.cell(cell).await?.serves(name).await?)?;
        }
        let image =
            Image::new(name, arguments.open().await?, arguments.numbering(), Profile::new(arguments.new.settings()));
        let mut options = RestoreOptions::default();
        options.replace = arguments.replace;
        options.allow_unprotected = arguments.new.allow_unprotected;
        options.wish = self.wish(&arguments.new);
        options.progress = crate::tenant_fill::progress();
        let mut restored = fleet.restore(image, &options).await?;
        drop(options);
        for Restored { tenant, cell, .. } in &restored {
            cluster(runtime, cell).warn_if_over_quota(tenant).await;
        }
        let Restored { tenant, revision, cell, .. } = restored.remove(0);
        restored.iter().for_each(|part| errln!("restored the part {} in {}", part.tenant.name, part.cell.name));
        Ok((tenant, revision, cell.name))
    }

    /// Whether the tenant `name` of `--cell` is an old copy of a home or a part, which may be deleted on its own.
    pub(super) async fn is_stray(&self, cluster: &Cluster, name: &str) -> anyhow::Result<bool> {
        let piece = cluster.find(name).await?.tenant.filter(is_split);
        let Some((cell, piece)) = self.reach.cell().zip(piece) else { return Ok(false) };
        Ok(crate::fleet::connect(&self.reach).await?.is_stray(cell, &piece).await?)
    }
}

impl Cluster {
    /// Warns if new tenants would land in the directory of a fleet. The command itself reports any failure.
    pub(super) async fn warn_if_directory(&self) {
        let Ok(cells) = self.root.kv().get(KeyRange::prefix(records::CELLS)).await else { return };
        let own = cells.header.unwrap_or_default().cluster_id;
        let is_own = |value: &[u8]| serde_json::from_slice::<records::Cell>(value).is_ok_and(|it| it.cluster_id == own);
        if !cells.kvs.is_empty() && !cells.kvs.iter().any(|pair| is_own(&pair.value)) {
            errln!(
                "warning: this is the directory of a fleet, and no proxy reaches tenants in it; did you mean --fleet or --cell?"
            );
        }
    }
}

fn in_cell(listed: &ListedTenant, cell: &str) -> serde_json::Value {
    let mut json = view::json(listed);
    json["cell"] = cell.into();
    json
}
