//! Adds a cell to a fleet with the tenants that it has, closes it, and removes it.

use daymark_client::ClientError;
use daymark_client::tenant::{FenceAction, FenceRequest, ListTenantsRequest};
use daymark_core::tenant_settings;
use daymark_proxy::records;

use super::{Cell, Event, Fleet, is_resident, not_found, now};
use crate::{Context, Progress, Result};

/// Records that are written at once.
pub(super) const WRITES_MAX: usize = 64;

/// The pool of a cell, unless the operator names another one.
pub const DEFAULT_POOL: &str = "default";

/// What `daymark fleet add-cell` gets. For a cell that the fleet has, what is missing stays as it is.
pub struct NewCell {
    pub endpoints: Vec<String>,
    pub pool: Option<String>,
    /// Whether it may get tenants although its authentication is off.
    pub allow_unprotected: bool,
}

impl Fleet {
    /// Adds the cell `name` or changes it, and takes over its tenants. Returns their number. This also rebuilds a lost
    /// directory, and follows a cell that was restored.
    pub async fn add_cell(&self, name: &str, new: NewCell) -> Result<usize> {
        let NewCell { endpoints, pool, allow_unprotected } = new;
        let names = [Some(name), pool.as_deref()];
        require!(
            names.into_iter().flatten().all(tenant_settings::is_name),
            InvalidArgument,
            "{}",
            tenant_settings::NAME_RULE
        );
        let (mut record, revision) =
            self.directory.cell(name).await?.map_or_else(Default::default, |known| (known.record, known.revision));
        if !endpoints.is_empty() {
            record.endpoints = endpoints;
        }
        require!(
            !record.endpoints.is_empty(),
            InvalidArgument,
            "the fleet has no cell {name} yet: give its members with --at"
        );
        let connected = Cell::connect(name, self.access.at(&record.endpoints), self.timeout).await;
        let cell = connected.with_context(|| format!("the cell {name}"))?;
        cell.check_members(&self.progress).await?;
        let listed = cell.root.tenants().list().await.with_context(|| format!("the cell {name}"))?;
        let tenants: Vec<_> = listed.into_iter().filter_map(|listed| listed.tenant).filter(is_resident).collect();
        // A cell without authentication has tenants only if its operator has allowed that.
        let is_protected = cell.root.auth().status().await.with_context(|| format!("the cell {name}"))?.enabled;
        record.allow_unprotected =
            !is_protected && (record.allow_unprotected || allow_unprotected || !tenants.is_empty());
        require!(
            is_protected || record.allow_unprotected,
            FailedPrecondition,
            "{name} has no authentication, so anybody could use and delete its tenants: run `daymark auth enable` there, \
             or accept that with --allow-unprotected"
        );
        let contents = self.directory.read(false).await?;
        if let Some((other, _)) =
            contents.cells.iter().find(|(it, known)| *it != name && known.cluster_id == cell.cluster_id)
        {
            fail!(AlreadyExists, "this cluster is in the fleet already, as the cell {other}");
        }
        // After a typing error in --at, the routes of all its tenants would lead nowhere.
        let has_routes =
            contents.tenants.iter().any(|(whole, it)| it.record.places(whole).any(|(_, at)| at.cell == name));
        require!(
            revision == 0 || record.cluster_id == cell.cluster_id || !has_routes || !tenants.is_empty(),
            FailedPrecondition,
            "this is another cluster than {name} was, and it has no tenants; if {name} is lost for good, run `daymark \
             fleet remove-cell {name} --lost` first"
        );
        let takeover = self.plan_takeover(contents, &cell, &tenants).await;
        // A cell of the fleet that was restored has other tenants, whose clients wait.
        if let Some(clash) = takeover.clashes.first().filter(|_| revision == 0) {
            fail!(AlreadyExists, "the cell was not added: {clash}");
        }
        cell.prepare_fences().await.with_context(|| format!("the cell {name}"))?;
        record.pool = pool.or(Some(record.pool).filter(|pool| !pool.is_empty())).unwrap_or(DEFAULT_POOL.into());
        record.cluster_id = cell.cluster_id;
        require!(
            self.directory.put_cell(name, &record, revision).await?,
            Conflict,
            "the cell has just changed: try again"
        );
        self.cells.lock().remove(name);
        self.take_over(&cell, &takeover).await?;
        let skipped = [takeover.clashes, takeover.strays].concat();
        skipped.iter().for_each(|why| self.progress.report(Event::TenantSkipped(why.clone())));
        if is_protected && !self.is_directory_protected().await? {
            self.progress.report(Event::DirectoryUnprotected);
        }
        Ok(tenants.len() - skipped.len())
    }

    /// Decides whether the cell `name` gets further tenants. Returns its record.
    pub async fn set_closed(&self, name: &str, closed: bool) -> Result<records::Cell> {
        loop {
            let found = self.directory.cell(name).await?;
            let found = found
                .ok_or_else(|| not_found(format!("the fleet has no cell {name:?}; see `daymark fleet status`")))?;
            let record = records::Cell { closed, ..found.record.clone() };
            if record == found.record || self.directory.put_cell(name, &record, found.revision).await? {
                return Ok(record);
            }
        }
    }

    /// Takes the cell `name` out of the fleet. It must be empty, unless it `is_lost`. Returns the tenants and parts that
    /// are lost with it; they keep their names and their past cells, so that they can be restored.
    pub async fn remove_cell(&self, name: &str, is_lost: bool) -> Result<Vec<String>> {
        if is_lost && let Ok(cell) = self.cell(name).await {
            let count = cell.root.tenants().list().await.map_or(0, |tenants| tenants.len());
            require!(
                count == 0,
                FailedPrecondition,
                "{name} answers and has {count} tenants, so it is not lost: drain it, or stop it first"
            );
        }
        let mut lost = Vec::new();
        loop {
            let contents = self.directory.read(false).await?;
            require!(
                contents.cells.contains_key(name),
                NotFound,
                "the fleet has no cell {name:?}; see `daymark fleet status`"
            );
            let is_there = |record: &records::Tenant| record.places("").any(|(_, at)| at.cells().any(|it| it == name));
            let there: Vec<_> = contents.tenants.iter().filter(|(_, tenant)| is_there(&tenant.record)).collect();
            if there.is_empty() && self.directory.delete_cell(name, contents.revision).await? {
                self.cells.lock().remove(name);
                return Ok(lost);
            }
            require!(
                is_lost || there.is_empty(),
                FailedPrecondition,
                "{name} has {} of the fleet's tenants: run `daymark fleet drain {name}`, or give --lost if its data is \
                 gone for good",
                there.len()
            );
            for (whole, _) in there {
                lost.extend(lose(self, whole, name).await.with_context(|| format!("the tenant {whole}"))?);
            }
        }
    }
}

/// Takes the lost `cell` out of the record of the tenant `whole`. Returns the names of what was there.
async fn lose(fleet: &Fleet, whole: &str, cell: &str) -> Result<Vec<String>> {
    fleet.settle_without(whole, cell).await?;
    let (_, record) = fleet.find(whole).await?;
    let lost: Vec<_> =
        record.places(whole).filter(|(_, at)| at.cell == cell).map(|(name, _)| name.to_owned()).collect();
    let forget = |record: &mut records::Tenant| {
        for place in record.parts.iter_mut().map(|part| &mut part.place).chain([&mut record.home]) {
            place.left.take_if(|left| left == cell);
            if place.cell == cell {
                place.go_to("", now());
            }
        }
        Ok(())
    };
    fleet.edit(whole, forget).await.map(|_| lost)
}

impl Cell {
    /// Raises the cell's format to that of fences, for which a member of 0.7.0 needs all others. So its tenants can
    /// later leave it while a member is down. A thaw of an attempt that never was changes nothing else.
    async fn prepare_fences(&self) -> Result<(), ClientError> {
        self.root
            .tenants()
            .fence(FenceRequest { action: FenceAction::Thaw.into(), ..Default::default() })
            .await
            .map(drop)
    }

    /// Fails if one of the endpoints that answer leads to another cluster, or would refuse the proxies.
    pub(super) async fn check_members(&self, progress: &Progress<Event>) -> Result<()> {
        let ask = |index: usize| async move {
            let endpoint = &self.endpoints[index];
            let tenants = self.members[index].tenants();
            let asked = tenants.list_with(ListTenantsRequest { limit: 1, ..Default::default() });
            let Ok(Ok(list)) = tokio::time::timeout(self.timeout, asked).await else {
                progress.report(Event::MemberSilent { endpoint: endpoint.clone() });
                return Ok(());
            };
            let cluster_id = list.header.unwrap_or_default().cluster_id;
            require!(cluster_id == self.cluster_id, InvalidArgument, "--at names members of several clusters");
            require!(
                list.trusts_proxies,
                UnreachableByProxies,
                "{endpoint} would refuse the proxies: start it with --daymark-proxy-names"
            );
            Ok(())
        };
        futures_util::future::try_join_all((0..self.members.len()).map(ask)).await.map(drop)
    }
}
