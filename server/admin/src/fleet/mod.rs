//! Operations on a fleet: several ordinary clusters, the *cells*, behind proxies. See `docs/guides/fleet.md`.
//!
//! There is no controller. Each command first writes its intent into the fleet directory, then acts in the cells, and
//! then writes the result. So it can be killed at any moment and repeated. The cells alone decide who owns a key, by the
//! fence of a transfer; the directory only follows them.
//!
//! `cells` adds and removes cells, and `takeover` lets the directory follow what they have. `tenants` creates, changes
//! and deletes tenants, `transfer` moves and splits them. `placement` chooses cells from what `survey` has found, and
//! `rebalance` runs many moves.

pub mod cells;
mod event;
pub mod placement;
mod proxies;
pub mod rebalance;
pub mod resource;
pub mod survey;
mod takeover;
pub mod tenants;
pub mod transfer;
pub mod whole;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use daymark_client::tenant::{self, FenceState, ListedTenant};
use daymark_client::{Client, ClientError};
use daymark_core::error::Error as ServerError;
use daymark_proxy::directory::Directory;
use daymark_proxy::records::{Part, Place, Stage, Tenant};
use daymark_state::published::tenancy::{self, departures, fence_state};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

pub use self::event::Event;
use crate::{Access, Context, Error, ErrorKind, Progress, Result, server_error};

/// The directory and the cells of a fleet, as root sees them. All take the same credentials. It remembers the
/// addresses of cells, so a long-running program creates one for each reconciliation.
pub struct Fleet {
    pub directory: Directory,
    access: Access,
    timeout: Duration,
    progress: Progress<Event>,
    cells: Mutex<BTreeMap<String, Arc<OnceCell<Cell>>>>,
}

/// A cell that has answered.
#[derive(Clone)]
pub struct Cell {
    pub name: String,
    pub access: Access,
    pub endpoints: Vec<String>,
    /// A client outside its tenants.
    pub root: Client,
    pub cluster_id: u64,
    pub allow_unprotected: bool,
    /// A client for each of `endpoints`.
    members: Vec<Client>,
    timeout: Duration,
}

impl Cell {
    async fn connect(name: &str, access: Access, timeout: Duration) -> Result<Self> {
        let root = access.client()?.aware_of_parts();
        let endpoints = access.config.endpoints.clone();
        let members = endpoints.chunks(1).map(|one| access.at(one).client()).collect::<Result<_, _>>()?;
        let listed = tokio::time::timeout(timeout, root.cluster().member_list(true)).await;
        let cluster_id = listed.unwrap_or(Err(ClientError::TimedOut(timeout)))?.header.unwrap_or_default().cluster_id;
        Ok(Self {
            name: name.to_owned(),
            access,
            endpoints,
            root,
            cluster_id,
            allow_unprotected: false,
            members,
            timeout,
        })
    }

    /// Deletes exactly `tenant`, and returns its last record. `None` if another command was faster, maybe a killed one.
    pub async fn delete(&self, tenant: &tenant::Tenant) -> Result<Option<tenant::Tenant>> {
        match self.root.tenants().delete_exactly(&tenant.name, tenant.id).await {
            Err(error) if server_error(&error) == Some(ServerError::TenantNotFound) => Ok(None),
            deleted => Ok(Some(deleted?)),
        }
    }

    /// The cluster id in the headers of `tenant`.
    pub fn store_of(&self, tenant: &tenant::Tenant) -> u64 {
        tenancy::cluster_id(self.cluster_id, tenant)
    }

    /// The complete tenant with this name, in any state of a move.
    pub async fn find(&self, name: &str) -> Result<Option<ListedTenant>> {
        let found = self.root.tenants().get(name).await.with_context(|| format!("the cell {}", self.name))?;
        Ok(found.filter(|listed| listed.tenant.as_ref().is_some_and(|tenant| !tenant.filling)))
    }

    /// Whether the clients of the tenant `name` are served here.
    pub async fn serves(&self, name: &str) -> Result<bool> {
        Ok(self.find(name).await?.and_then(|listed| listed.tenant).is_some_and(|tenant| is_resident(&tenant)))
    }

    /// The tenant `name` that `place` describes; `None` if the cell has none of this name.
    pub async fn find_at(&self, name: &str, place: &Place) -> Result<Option<tenant::Tenant>> {
        let found = self.find(name).await?.and_then(|listed| listed.tenant);
        require!(
            found.as_ref().is_none_or(|tenant| [0, self.store_of(tenant)].contains(&place.store)),
            FailedPrecondition,
            "the cell {0} has another {name} than the directory knows, as after a restore: `daymark fleet add-cell {0}` \
             takes it over",
            self.name
        );
        Ok(found)
    }

    /// As [`Cell::find_at`], but the tenant must exist.
    pub async fn expect(&self, name: &str, place: &Place) -> Result<tenant::Tenant> {
        let found = self.find_at(name, place).await?;
        found.ok_or_else(|| {
            not_found(format!("the cell {} has no tenant {name}; see `daymark fleet status`", self.name))
        })
    }
}

/// Whether the clients of `tenant` are served in its cell, now or after a freeze.
pub fn is_resident(tenant: &tenant::Tenant) -> bool {
    !tenant.filling && matches!(fence_state(tenant), FenceState::Serving | FenceState::Frozen)
}

/// The name under which the directory has `tenant`: its own, or for a part that of the whole tenant.
pub fn whole_name(tenant: &tenant::Tenant) -> &str {
    tenant.layout.as_ref().map(|layout| layout.whole.as_str()).filter(|whole| !whole.is_empty()).unwrap_or(&tenant.name)
}

impl Fleet {
    /// `access` leads to the directory. A cell that does not respond within `timeout` counts as unreachable. Must be
    /// called within a Tokio runtime.
    pub fn new(access: &Access, timeout: Duration, progress: Progress<Event>) -> Result<Self> {
        let access = access.outside();
        Ok(Self {
            directory: Directory { client: access.client()? },
            access,
            timeout,
            progress,
            cells: Mutex::default(),
        })
    }

    /// Connects to the cell `name`, once.
    pub async fn cell(&self, name: &str) -> Result<Cell> {
        require!(
            !name.is_empty(),
            AlreadyExists,
            "its cell is lost, or was not added yet: restore it, or see `daymark fleet status`"
        );
        let known = self.cells.lock().entry(name.to_owned()).or_default().clone();
        let connect = || async {
            let found = self.directory.cell(name).await?;
            let found = found
                .ok_or_else(|| not_found(format!("the fleet has no cell {name:?}; see `daymark fleet status`")))?;
            let access = self.access.at(&found.record.endpoints);
            let cell = Cell::connect(name, access, self.timeout).await.with_context(|| format!("the cell {name}"))?;
            Ok(Cell { allow_unprotected: found.record.allow_unprotected, ..cell })
        };
        known.get_or_try_init(connect).await.cloned()
    }

    /// The tenant that has this name, or a part with this name, and its own name.
    pub async fn find(&self, name: &str) -> Result<(String, Tenant)> {
        let found = self.directory.whole_of(name).await?;
        found.ok_or_else(|| {
            not_found(format!("the fleet has no tenant {name:?}; `daymark tenant list --fleet` shows all"))
        })
    }

    /// Lets `change` edit the record of the tenant `whole`, which must exist.
    async fn edit(&self, whole: &str, change: impl Fn(&mut Tenant) -> Result<()>) -> Result<Tenant> {
        let deleted = || not_found(format!("the tenant {whole} was deleted"));
        let edited = self.directory.update(whole, |record| change(record.as_mut().ok_or_else(deleted)?)).await?;
        edited.ok_or_else(deleted)
    }

    /// Makes the directory say that `cell` serves `tenant`, with the settings that it has there.
    pub async fn register(&self, cell: &Cell, tenant: &tenant::Tenant) -> Result<()> {
        let describe = |record: &mut Option<Tenant>| describe(record.get_or_insert_default(), cell, tenant);
        self.directory.update(whole_name(tenant), describe).await.map(drop)
    }
}

/// Puts into `record` what `cell` knows of `tenant`, which is its home or one of its parts. Fails if the record has that
/// in another cell, or if it is a home from before a split.
fn describe(record: &mut Tenant, cell: &Cell, tenant: &tenant::Tenant) -> Result<()> {
    if let Some(part) = unfenced_part(record, tenant) {
        fail!(
            FailedPrecondition,
            "{} is from before the split of {}, and would serve its old keys",
            tenant.name,
            part.name
        );
    }
    let mut add_part = |name: &String, prefix: &[u8], since: i64| {
        if record.part(name).is_none() {
            let prefix = String::from_utf8_lossy(prefix).into_owned();
            record.parts.push(Part { name: name.clone(), prefix, ..Part::default() });
        }
        record.parts.iter_mut().filter(|it| it.name == *name && it.since == 0).for_each(|it| it.since = since);
    };
    match tenant.layout.as_ref().filter(|_| tenancy::is_part(tenant)) {
        Some(layout) => add_part(&tenant.name, &layout.prefix, 0),
        None => {
            departures(tenant).iter().for_each(|it| add_part(&it.name, &it.prefix, it.unix_seconds));
            let settings = tenancy::settings(tenant);
            (record.client_names, record.max_connections) = (settings.client_names.clone(), settings.max_connections);
        }
    }
    let (place, store) = (record.place_mut(&tenant.name), cell.store_of(tenant));
    if place.cell.is_empty() || place.cell == cell.name {
        // Until now, only the backups of its lost cell have had it.
        place.stays.last_mut().filter(|_| place.cell.is_empty()).into_iter().for_each(|stay| stay.until = now());
        (place.cell, place.store) = (cell.name.clone(), store);
    } else if (place.next.as_ref(), place.store) != (Some(&cell.name), store) {
        fail!(AlreadyExists, "the fleet has a tenant {} already, in the cell {}", tenant.name, place.cell);
    }
    Ok(())
}

/// A part in `record` whose keys `tenant`, if it is their home, does not refuse.
fn unfenced_part<'a>(record: &'a Tenant, tenant: &tenant::Tenant) -> Option<&'a Part> {
    record
        .parts
        .iter()
        .find(|part| !tenancy::is_part(tenant) && part.stage != Stage::Splitting && !has_part(tenant, &part.name))
}

/// Fails if `copy`, which `cell` has at `place`, belongs to a move out of the fleet or into it. The tenant then serves
/// outside. A restored cell may also have copies from the fleet's own moves, which are harmless.
fn check_not_outside(place: &Place, cell: &str, copy: &tenant::Tenant) -> Result<()> {
    let is_of_fleet =
        match copy.fence.as_ref().filter(|it| it.state() == FenceState::Moved && it.destination_epoch != 0) {
            Some(fence) => place.stays.iter().any(|stay| stay.cell == cell && stay.until >= fence.unix_seconds),
            None => copy.origin.as_ref().is_some_and(|origin| origin.in_fleet),
        };
    if is_of_fleet { Ok(()) } else { crate::tenants::check_not_moved(copy) }
}

/// Whether `home` has given keys to the part `name`. It has not if it was joined or created anew since.
fn has_part(home: &tenant::Tenant, name: &str) -> bool {
    departures(home).iter().any(|departure| departure.name == name)
}

/// Fails if `record` lacks a part of `home`, as after the directory was restored.
fn check_parts_listed(record: &Tenant, home: &tenant::Tenant) -> Result<()> {
    require!(
        departures(home).iter().all(|departure| record.part(&departure.name).is_some()),
        Conflict,
        "{} has a part that the directory did not list: try again, or see `daymark fleet status`",
        home.name
    );
    Ok(())
}

fn not_found(message: String) -> Error {
    Error::new(ErrorKind::NotFound, message)
}

/// The time for the records of the directory.
fn now() -> i64 {
    daymark_core::machine::unix_secs() as i64
}
