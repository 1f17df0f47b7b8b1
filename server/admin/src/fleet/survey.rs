//! [`Survey`]: what the directory says, beside what the cells have.

use std::collections::BTreeMap;

use daymark_api::etcdserverpb::AlarmType;
use daymark_client::tenant::{FenceState, ListTenantsRequest, ListTenantsResponse, ListedTenant};
use daymark_proxy::directory::Contents;
use daymark_proxy::records::{Place, Stage, Tenant};
use daymark_state::published::tenancy::{self, fence_state};
use futures_util::future::join_all;

use super::placement::{Load, Pool};
use super::{Event, Fleet, check_not_outside, has_part, is_resident, unfenced_part, whole_name};
use crate::tenants::with_access_of;
use crate::{Context, Progress, Result};

/// The tenants of one cell.
pub struct Listing {
    cluster_id: u64,
    pub list: ListTenantsResponse,
    /// The position in the list of each complete tenant.
    by_name: BTreeMap<String, usize>,
}

/// A whole fleet at about one moment.
pub struct Survey {
    pub contents: Contents,
    /// For each cell its tenants, or why they are unknown.
    pub cells: BTreeMap<String, Result<Listing>>,
    progress: Progress<Event>,
}

/// Something that an operator has to do.
pub struct Finding {
    pub problem: String,
    pub remedy: String,
}

/// What the tenant `listed` takes.
pub fn load_of(listed: &ListedTenant) -> Load {
    let (bytes, requests_per_second) = listed.usage.as_ref().map_or((0, 0.0), |it| (it.bytes, it.requests_per_second));
    Load { tenants: 1.0, bytes: bytes as f64, requests_per_second }
}

impl Listing {
    /// The complete tenant with this name.
    pub fn get(&self, name: &str) -> Option<&ListedTenant> {
        self.by_name.get(name).map(|at| &self.list.tenants[*at])
    }

    fn serves(&self, name: &str) -> bool {
        self.get(name).and_then(|listed| listed.tenant.as_ref()).is_some_and(is_resident)
    }

    /// What the cell's tenants take, without those that have moved away.
    pub fn load(&self) -> Load {
        let stays =
            |listed: &&ListedTenant| listed.tenant.as_ref().is_some_and(|it| fence_state(it) != FenceState::Moved);
        self.list.tenants.iter().filter(stays).map(load_of).fold(Load::default(), std::ops::Add::add)
    }
}

impl Fleet {
    /// Reads the directory, and asks all cells at once.
    pub async fn survey(&self) -> Result<Survey> {
        let contents = self.directory.read(false).await?;
        let cells = self.list_cells(contents.cells.keys().cloned().collect()).await;
        Ok(Survey { contents, cells, progress: self.progress.clone() })
    }

    /// Everything that an operator has to do about the fleet of `survey`.
    pub async fn findings(&self, survey: &Survey) -> Result<Vec<Finding>> {
        let mut findings = self.unreached_cells(survey).await;
        let has_protected_cell = survey.contents.cells.values().any(|cell| !cell.allow_unprotected);
        if has_protected_cell && !self.is_directory_protected().await? {
            findings.push(Finding {
                problem: "the directory has no authentication, so any client can change the routes of all tenants"
                    .into(),
                remedy:
                    "add root there, and a user for the proxies that may read /daymark/fleet/; then run `daymark auth \
                         enable`"
                        .into(),
            });
        }
        findings.extend(survey.findings());
        Ok(findings)
    }

    pub(super) async fn is_directory_protected(&self) -> Result<bool> {
        match self.directory.client.auth().status().await {
            // Only a cluster with authentication denies anything.
            Err(error) if error.refusal() == Some(daymark_client::Refusal::PermissionDenied) => Ok(true),
            status => Ok(status.context("the fleet directory")?.enabled),
        }
    }

    /// Asks the cells with these names at once.
    pub(super) async fn list_cells(&self, names: Vec<String>) -> BTreeMap<String, Result<Listing>> {
        let list = |name: String| async move {
            let cell = self.cell(&name).await?;
            let request = ListTenantsRequest { all_members: true, ..Default::default() };
            let list = cell.root.tenants().list_with(request).await.with_context(|| format!("the cell {name}"))?;
            let named = list.tenants.iter().enumerate().filter_map(|(at, listed)| Some((listed.tenant.as_ref()?, at)));
            let by_name =
                named.filter(|(tenant, _)| !tenant.filling).map(|(tenant, at)| (tenant.name.clone(), at)).collect();
            Ok(Listing { cluster_id: cell.cluster_id, list, by_name })
        };
        let listings = join_all(names.clone().into_iter().map(list)).await;
        names.into_iter().zip(listings).collect()
    }
}

/// The cells of `listings` that proxies can use. Those that do not answer get a warning.
pub(super) fn pool_of<'a>(
    listings: impl Iterator<Item = (&'a String, &'a Result<Listing>)>,
    progress: &Progress<Event>,
) -> Pool {
    let load = |(name, listing): (&String, &Result<Listing>)| {
        listing
            .as_ref()
            .inspect_err(|&error| progress.report(Event::CellSkipped(error.clone())))
            .ok()
            .filter(|it| it.list.trusts_proxies)
            .map(|it| (name.clone(), it.load()))
    };
    Pool(listings.filter_map(load).collect())
}

impl Survey {
    /// The open cells of `pool` that answer.
    pub fn pool(&self, pool: &str) -> Pool {
        let is_open = |name: &String| self.contents.cells.get(name).is_some_and(|it| it.pool == pool && !it.closed);
        pool_of(self.cells.iter().filter(|(name, _)| is_open(name)), &self.progress)
    }

    /// The tenant or part `name` in the cell `cell`.
    pub fn listed(&self, cell: &str, name: &str) -> Option<&ListedTenant> {
        self.cells.get(cell)?.as_ref().ok()?.get(name)
    }

    /// Where the directory and the cells disagree, and what a command has left unfinished.
    fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut add = |problem: String, remedy: String| findings.push(Finding { problem, remedy });
        for key in &self.contents.damaged {
            add(
                format!("the record {key} is damaged"),
                "delete it, and run `daymark fleet add-cell` for its cell".into(),
            );
        }
        for (name, listing) in &self.cells {
            let listing = match listing {
                Ok(listing) => listing,
                Err(error) => {
                    add(error.to_string(), format!("`daymark status --cell {name}` shows why"));
                    continue;
                }
            };
            for copy in listing.list.tenants.iter().filter_map(|listed| listed.tenant.as_ref()) {
                let is_expected = self.contents.tenants.get(whole_name(copy)).is_none_or(|it| it.record.is_changing());
                if fence_state(copy) == FenceState::Arriving && !is_expected {
                    add(
                        format!("{name} has an unfinished copy of {}", copy.name),
                        format!(
                            "unless a move has just begun: `daymark tenant delete {} --unfinished --cell {name}`",
                            copy.name
                        ),
                    );
                }
            }
            if !listing.list.trusts_proxies {
                add(format!("{name} refuses the proxies"), "start its members with --daymark-proxy-names".into());
            }
            for tenant in
                listing.list.tenants.iter().filter_map(|listed| listed.tenant.as_ref()).filter(|it| is_resident(it))
            {
                let place = self.contents.tenants.get(whole_name(tenant)).map(|known| known.record.place(&tenant.name));
                match place.filter(|place| !place.cell.is_empty()) {
                    _ if self.is_former_part(tenant) => add(
                        format!("{name} has {}, which is no longer a part of {}", tenant.name, whole_name(tenant)),
                        format!(
                            "if {name} was restored, delete the old copy: `daymark tenant delete {} --cell {name}`",
                            tenant.name
                        ),
                    ),
                    Some(place) if place.cells().any(|cell| cell == name) => {}
                    Some(Place { cell, .. }) => add(
                        format!("{} serves in {name}, but the fleet has it in {cell}", tenant.name),
                        match self.cells.get(cell) {
                            Some(Ok(there)) if there.serves(&tenant.name) => format!(
                                "it serves in both. If {name} was restored, delete the old copy: `daymark tenant delete \
                                 {} --cell {name}`",
                                tenant.name
                            ),
                            Some(Ok(_)) => format!("`daymark fleet add-cell {name}` takes it over"),
                            _ => format!("bring {cell} back, which may have it, too"),
                        },
                    ),
                    None => add(
                        format!("{} serves in {name}, and no proxy knows it", tenant.name),
                        format!("`daymark fleet add-cell {name}` takes it over"),
                    ),
                }
            }
        }
        for (whole, known) in &self.contents.tenants {
            findings.extend(
                known.record.places(whole).filter_map(|(name, at)| self.finding(whole, &known.record, name, at)),
            );
        }
        findings
    }

    /// Whether `tenant` is a part that neither the directory nor the serving home has.
    fn is_former_part(&self, tenant: &daymark_client::tenant::Tenant) -> bool {
        let whole = whole_name(tenant);
        let known = self
            .contents
            .tenants
            .get(whole)
            .filter(|it| whole != tenant.name && it.record.part(&tenant.name).is_none());
        let home = known.and_then(|known| self.listed(&known.record.home.cell, whole)?.tenant.as_ref());
        home.is_some_and(|home| is_resident(home) && !has_part(home, &tenant.name))
    }

    /// What is wrong with the home or the part `name` of the tenant `whole`.
    fn finding(&self, whole: &str, record: &Tenant, name: &str, place: &Place) -> Option<Finding> {
        let found = |problem: String, remedy: String| Some(Finding { problem, remedy });
        let (cell, stage) = (&place.cell, record.part(name).map(|part| part.stage).unwrap_or_default());
        let settle = format!("unless its command still runs, repeat that, or run `daymark fleet settle {whole}`");
        let restore =
            format!("restore it: `daymark backup restore --fleet --from PLACE --tenant {name} --into-tenant {name}`");
        if let Some(next) = &place.next {
            return found(format!("{name} is being moved from {cell} to {next}"), settle);
        } else if stage != Stage::Done {
            return found(format!("{name} is being split off into {cell}"), settle);
        } else if let Some(left) = &place.left {
            return found(format!("{left} still has an old copy of {name}"), settle);
        } else if cell.is_empty() {
            return found(format!("{name} has no cell"), format!("add the cell that has it, or {restore}"));
        } else if place.store == 0 {
            return found(format!("{name} is being created"), "unless its command still runs, repeat that".into());
        }
        let listing = self.cells.get(cell)?.as_ref().ok()?;
        let Some(tenant) = listing.get(name).and_then(|listed| listed.tenant.as_ref()).filter(|it| is_resident(it))
        else {
            // Then that cell has a finding.
            let is_elsewhere = self.cells.values().flatten().any(|other| other.serves(name));
            let copy = listing.get(name).and_then(|listed| listed.tenant.as_ref());
            let remedy = match copy.map(|copy| check_not_outside(place, cell, copy)) {
                Some(Err(moved)) => format!("{moved}: add that cell, or run `daymark tenant delete {whole} --fleet`"),
                _ => format!("add the cell that has it, or {restore}"),
            };
            return found(format!("{name} is missing in {cell}, or has left it"), remedy).filter(|_| !is_elsewhere);
        };
        if let Some(part) = unfenced_part(record, tenant) {
            if matches!(self.cells.get(&part.place.cell), Some(Ok(there)) if there.get(&part.name).is_none()) {
                return found(
                    format!("{name} has the keys of {}, which exists only in the directory", part.name),
                    format!("`daymark fleet add-cell {cell}` takes it over"),
                );
            }
            return found(
                format!("{name} in {cell} is from before the split of {}", part.name),
                format!("run `daymark tenant delete {name} --cell {cell}`, and {restore}"),
            );
        }
        let settings = tenancy::settings(tenant);
        let home = self.listed(&record.home.cell, whole).and_then(|it| it.tenant.as_ref()).map(tenancy::settings);
        let mut alarms = listing.get(name)?.usage.iter().flat_map(|usage| &usage.alarms);
        let problem = if tenancy::cluster_id(listing.cluster_id, tenant) != place.store {
            format!("{name} was restored or replaced in {cell}, and proxies do not reach it")
        } else if name == whole
            && (&settings.client_names, settings.max_connections) != (&record.client_names, record.max_connections)
        {
            format!("proxies have other settings of {name} than {cell}")
        } else if let Some(home) = home.filter(|home| with_access_of(settings, home) != *settings) {
            return found(
                format!("the part {name} has other client names or access settings than {whole}"),
                format!("`daymark tenant update {whole} --open={} --fleet` copies them to all parts", home.open),
            );
        } else if alarms.any(|alarm| alarm.alarm() == AlarmType::Nospace) {
            return found(
                format!("{name} has reached its quota, and refuses writes (NOSPACE)"),
                format!("`daymark status --cell {cell}` shows how to free space or raise the quota"),
            );
        } else {
            return None;
        };
        found(problem, format!("`daymark fleet add-cell {cell}` takes it over"))
    }
}
