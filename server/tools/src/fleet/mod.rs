//! What the commands do to a fleet: several ordinary clusters, the *cells*, behind proxies. See `docs/guides/fleet.md`.
//!
//! There is no controller. Each command first writes its intent into the fleet directory, then acts in the cells, and
//! then writes the result. So it can be killed at any moment and repeated. The cells alone decide who owns a key, by the
//! fence of `migrate`; the directory only follows them.
//!
//! `cells` adds and removes cells, and `takeover` lets the directory follow what they have. `tenants` creates, changes
//! and deletes tenants, `transfer` moves and splits them. `placement` chooses cells from what `survey` has found, and
//! `rebalance` runs many moves.

pub mod cells;
pub mod placement;
pub mod rebalance;
pub mod resource;
pub mod survey;
mod takeover;
pub mod tenants;
pub mod transfer;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context, bail, ensure};
use daymark_client::Client;
use daymark_client::tenant::{self, FenceState, ListedTenant};
use daymark_proxy::directory::Directory;
use daymark_proxy::records::{Part, Place, Stage, Tenant};
use daymark_state::published::tenancy::{self, departures, fence_state};
use tokio::sync::OnceCell;

use crate::client_flags::{ClientFlags, new_client};

/// The directory and the cells of a fleet, as root sees them. All take the same credentials.
pub struct Fleet {
    pub directory: Directory,
    flags: ClientFlags,
    cells: RefCell<BTreeMap<String, Rc<OnceCell<Cell>>>>,
}

/// A cell that has answered.
#[derive(Clone)]
pub struct Cell {
    pub name: String,
    pub flags: ClientFlags,
    pub endpoints: Vec<String>,
    /// A client outside its tenants.
    pub root: Client,
    pub cluster_id: u64,
    pub allow_unprotected: bool,
}

impl Cell {
    async fn connect(name: &str, flags: ClientFlags) -> anyhow::Result<Self> {
        let (config, caller) = flags.settings()?;
        let (endpoints, root) = (config.endpoints.clone(), new_client(config, caller)?.aware_of_parts());
        let members = tokio::time::timeout(flags.answer_timeout(), root.cluster().member_list(true)).await;
        let cluster_id = members.context("no answer")??.header.unwrap_or_default().cluster_id;
        let flags = flags.with_endpoints(endpoints.clone());
        Ok(Self { name: name.to_owned(), flags, endpoints, root, cluster_id, allow_unprotected: false })
    }

    /// The cluster id in the headers of `tenant`.
    pub fn store_of(&self, tenant: &tenant::Tenant) -> u64 {
        tenancy::cluster_id(self.cluster_id, tenant)
    }

    /// The complete tenant with this name, in any state of a move.
    pub async fn find(&self, name: &str) -> anyhow::Result<Option<ListedTenant>> {
        let found = self.root.tenants().get(name).await.with_context(|| format!("the cell {}", self.name))?;
        Ok(found.filter(|listed| listed.tenant.as_ref().is_some_and(|tenant| !tenant.filling)))
    }

    /// Whether the clients of the tenant `name` are served here.
    pub async fn serves(&self, name: &str) -> anyhow::Result<bool> {
        Ok(self.find(name).await?.and_then(|listed| listed.tenant).is_some_and(|tenant| is_resident(&tenant)))
    }

    /// The tenant `name` that `place` describes; `None` if the cell has none of this name.
    pub async fn find_at(&self, name: &str, place: &Place) -> anyhow::Result<Option<tenant::Tenant>> {
        let found = self.find(name).await?.and_then(|listed| listed.tenant);
        ensure!(
            found.as_ref().is_none_or(|tenant| [0, self.store_of(tenant)].contains(&place.store)),
            "the cell {0} has another {name} than the directory knows, as after a restore: `daymark fleet add-cell {0}` \
             takes it over",
            self.name
        );
        Ok(found)
    }

    /// As [`Cell::find_at`], but the tenant must exist.
    pub async fn expect(&self, name: &str, place: &Place) -> anyhow::Result<tenant::Tenant> {
        let found = self.find_at(name, place).await?;
        found.with_context(|| format!("the cell {} has no tenant {name}; see `daymark fleet status`", self.name))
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
    /// `flags` lead to the directory.
    pub async fn connect(flags: &ClientFlags) -> anyhow::Result<Self> {
        let flags = flags.for_directory();
        let (config, caller) = flags.settings()?;
        let client = new_client(config, caller)?;
        flags.check_answer(&client).await.context("the fleet directory")?;
        Ok(Self { directory: Directory { client }, flags, cells: RefCell::default() })
    }

    /// Connects to the cell `name`, once.
    pub async fn cell(&self, name: &str) -> anyhow::Result<Cell> {
        ensure!(!name.is_empty(), "its cell is lost, or was not added yet: restore it, or see `daymark fleet status`");
        let known = self.cells.borrow_mut().entry(name.to_owned()).or_default().clone();
        let connect = async || {
            let found = self.directory.cell(name).await?;
            let found = found.with_context(|| format!("the fleet has no cell {name:?}; see `daymark fleet status`"))?;
            let flags = self.flags.with_endpoints(found.record.endpoints);
            let cell = Cell::connect(name, flags).await.with_context(|| format!("the cell {name}"))?;
            Ok(Cell { allow_unprotected: found.record.allow_unprotected, ..cell })
        };
        known.get_or_try_init(connect).await.cloned()
    }

    /// The tenant that has this name, or a part with this name, and its own name.
    pub async fn find(&self, name: &str) -> anyhow::Result<(String, Tenant)> {
        let found = self.directory.whole_of(name).await?;
        found.with_context(|| format!("the fleet has no tenant {name:?}; `daymark tenant list --fleet` shows all"))
    }

    /// Lets `change` edit the record of the tenant `whole`, which must exist.
    async fn edit(&self, whole: &str, change: impl Fn(&mut Tenant) -> anyhow::Result<()>) -> anyhow::Result<Tenant> {
        let deleted = || format!("the tenant {whole} was deleted");
        let edited = self.directory.update(whole, |record| change(record.as_mut().with_context(deleted)?)).await?;
        edited.with_context(deleted)
    }

    /// Makes the directory say that `cell` serves `tenant`, with the settings that it has there.
    pub async fn register(&self, cell: &Cell, tenant: &tenant::Tenant) -> anyhow::Result<()> {
        let describe = |record: &mut Option<Tenant>| describe(record.get_or_insert_default(), cell, tenant);
        self.directory.update(whole_name(tenant), describe).await.map(drop)
    }
}

/// Puts into `record` what `cell` knows of `tenant`, which is its home or one of its parts. Fails if the record has that
/// in another cell, or if it is a home from before a split.
fn describe(record: &mut Tenant, cell: &Cell, tenant: &tenant::Tenant) -> anyhow::Result<()> {
    if let Some(part) = unfenced_part(record, tenant) {
        bail!("{} is from before the split of {}, and would serve its old keys", tenant.name, part.name);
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
        bail!("the fleet has a tenant {} already, in the cell {}", tenant.name, place.cell);
    }
    Ok(())
}

/// A part in `record` whose keys `tenant`, if it is their home, does not refuse.
fn unfenced_part<'a>(record: &'a Tenant, tenant: &tenant::Tenant) -> Option<&'a Part> {
    let is_fenced = |part: &Part| departures(tenant).iter().any(|departure| departure.name == part.name);
    record.parts.iter().find(|part| !tenancy::is_part(tenant) && part.stage != Stage::Splitting && !is_fenced(part))
}

/// The time for the records of the directory.
fn now() -> i64 {
    daymark_core::machine::unix_secs() as i64
}
