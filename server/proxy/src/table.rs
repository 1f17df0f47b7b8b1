//! [`Table`], a proxy's copy of the fleet directory. All net threads read it. It may be outdated or have too much, and
//! neither does harm: a cell refuses a call for a tenant that it does not have.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use daymark_core::error::Error;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::request::{Backlog, Route};
use daymark_core::{limits, machine, tenant_settings};
use hashbrown::HashMap;
use parking_lot::RwLock;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};

use crate::directory::{Contents, Directory, DirectoryError, Stored};
use crate::fair_share::{Account, Resource};
use crate::records::{CLIENTS, Cell, Tenant};

/// How long a call waits for the directory.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call that has a route waits for a better one, before it tries again.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The record of one tenant is read again at most this often.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Questions about unknown tenants that are under way at once. Anybody can cause them.
const LOOKUPS_MAX: usize = 16;

/// One version of the record of a tenant.
pub(crate) struct Entry {
    pub name: String,
    pub record: Tenant,
    /// Whether `record` has a switch that the directory lacks.
    pub has_switched: bool,
    /// 0 if it is from an earlier history of the directory.
    revision: AtomicI64,
    pub usage: Arc<Usage>,
}

/// What all versions of a tenant's record share.
pub(crate) struct Usage {
    /// Held while the snapshots of its parts are joined, which takes memory and temporary files.
    pub snapshot_turn: Arc<tokio::sync::Mutex<()>>,
    /// Its connections to this proxy.
    pub connections: AtomicI64,
    pub backlog: Arc<Backlog>,
    /// The bytes of its requests that wait for a cell.
    pub requests: Arc<Account>,
    /// The bytes of its large responses, and of those that its stalled streams have not read.
    pub responses: Arc<Account>,
    /// Held while its record is read again. Has the time at which the last such read began.
    refreshed: Mutex<Option<Instant>>,
    /// Likewise, while its cells are asked whether a move or a split has switched.
    pub looked_for_switch: Mutex<Option<Instant>>,
}

/// The addresses of a cell, and what this proxy has counted there.
#[derive(Default)]
pub(crate) struct CellEntry {
    pub name: String,
    pub endpoints: Vec<String>,
    pub calls: AtomicU64,
    /// Calls that were sent again, because the cell had not applied them.
    pub repeats: AtomicU64,
    /// The connections, of all threads, whose member is down or has no leader.
    pub doubted: AtomicI64,
}

#[derive(Default)]
struct Entries {
    cells: HashMap<String, Arc<CellEntry>>,
    tenants: HashMap<String, Arc<Entry>>,
    /// The tenant of each client name.
    clients: HashMap<String, String>,
    /// The cluster id and the last known revision of the directory.
    history: (u64, i64),
}

/// The memory that all tenants share; see [`Usage`].
struct Memory {
    backlog: Arc<Backlog>,
    requests: Arc<Resource>,
    responses: Arc<Resource>,
}

/// The routes of a proxy.
pub struct Table {
    pub(crate) directory: Directory,
    entries: RwLock<Entries>,
    memory: Memory,
    lookups: Semaphore,
    pub(crate) is_following: AtomicBool,
}

impl Entries {
    fn remove(&mut self, name: &str) -> Option<Arc<Entry>> {
        let old = self.tenants.remove(name)?;
        for client in &old.record.client_names {
            if self.clients.get(client).is_some_and(|holder| holder == name) {
                self.clients.remove(client);
            }
        }
        Some(old)
    }

    fn put(&mut self, name: &str, Stored { mut record, revision }: Stored<Tenant>, memory: &Memory) {
        if self.tenants.get(name).is_some_and(|known| known.revision.load(Ordering::Relaxed) >= revision) {
            return;
        }
        if let Some(known) = self.tenants.get(name) {
            record.keep_routes_of(&known.record, known.revision.load(Ordering::Relaxed) == 0);
        }
        let new = || Usage {
            snapshot_turn: Arc::default(),
            connections: AtomicI64::new(0),
            backlog: memory.backlog.quarter(),
            requests: memory.requests.account(),
            responses: memory.responses.account(),
            refreshed: Mutex::new(None),
            looked_for_switch: Mutex::new(None),
        };
        let usage = self.remove(name).map_or_else(|| Arc::new(new()), |old| old.usage.clone());
        self.clients.extend(record.client_names.iter().map(|client| (client.clone(), name.to_owned())));
        let entry =
            Entry { name: name.to_owned(), record, has_switched: false, revision: AtomicI64::new(revision), usage };
        self.tenants.insert(name.to_owned(), Arc::new(entry));
    }

    /// The entry stays if the endpoints do, because the connections of the threads live as long as it does.
    fn put_cell(&mut self, name: &str, Cell { endpoints, .. }: Cell) {
        if self.cells.get(name).is_none_or(|known| known.endpoints != endpoints) {
            let entry = CellEntry { name: name.to_owned(), endpoints, ..CellEntry::default() };
            self.cells.insert(name.to_owned(), Arc::new(entry));
        }
    }

    /// The tenant of a caller, by the rules of a member: a client name leads to its tenant and to no other.
    fn select(&self, route: &Route) -> Option<&Arc<Entry>> {
        let bound = route.client_name.as_deref().and_then(|client| self.clients.get(client)).map(String::as_str);
        let name = route.name.as_deref().or(bound).filter(|name| bound.is_none_or(|bound| bound == *name))?;
        self.tenants.get(name).filter(|entry| entry.record.home.store != 0)
    }
}

impl Table {
    pub(crate) fn new(directory: Directory) -> Arc<Self> {
        let backlog = Backlog::new(limits::large_work_memory(machine::memory_bytes()).min(512 << 20) as usize);
        let (entries, is_following) = Default::default();
        // More than the transport admits at once, so that it slows down the clients of a healthy cell first.
        let requests = Resource::new((machine::memory_bytes() / 8) as usize);
        let responses = Resource::new(limits::large_work_memory(machine::memory_bytes()) as usize);
        let memory = Memory { backlog, requests, responses };
        Arc::new(Self { directory, entries, memory, lookups: Semaphore::new(LOOKUPS_MAX), is_following })
    }

    /// The numbers of cells and of tenants.
    pub fn counts(&self) -> (usize, usize) {
        let entries = self.entries.read();
        (entries.cells.len(), entries.tenants.len())
    }

    /// Takes over the whole directory. One that has lost its data, or is being rebuilt, takes no routes away.
    pub(crate) fn replace(&self, contents: Contents) {
        let mut entries = self.entries.write();
        let (cluster_id, revision) = std::mem::replace(&mut entries.history, (contents.cluster_id, contents.revision));
        if cluster_id == contents.cluster_id && revision <= contents.revision {
            let is_kept = |entry: &Entry| entry.revision.load(Ordering::Relaxed) == 0;
            let gone = entries.tenants.values().filter(|it| !contents.tenants.contains_key(&it.name) && !is_kept(it));
            for name in Vec::from_iter(gone.map(|entry| entry.name.clone())) {
                entries.remove(&name);
            }
        } else {
            entries.tenants.values().for_each(|entry| entry.revision.store(0, Ordering::Relaxed));
        }
        contents.cells.into_iter().for_each(|(name, cell)| entries.put_cell(&name, cell));
        contents.tenants.into_iter().for_each(|(name, tenant)| entries.put(&name, tenant, &self.memory));
    }

    /// Takes over one change, which the directory has made at `revision`. `None` stands for a delete.
    pub(crate) fn set_tenant(&self, name: &str, tenant: Option<Tenant>, revision: i64) {
        let mut entries = self.entries.write();
        entries.history.1 = entries.history.1.max(revision);
        match tenant {
            Some(record) => entries.put(name, Stored { record, revision }, &self.memory),
            None if entries.tenants.get(name).is_some_and(|it| it.revision.load(Ordering::Relaxed) > revision) => {}
            None => drop(entries.remove(name)),
        }
    }

    /// Takes over `record`, in which the move or split of `entry` has switched, until the directory has a later one.
    pub(crate) fn set_switched(&self, entry: &Entry, record: Tenant) {
        if let Some(known) = self.entries.write().tenants.get_mut(&entry.name).filter(|it| std::ptr::eq(&***it, entry))
        {
            let (name, usage, revision) =
                (entry.name.clone(), entry.usage.clone(), entry.revision.load(Ordering::Relaxed));
            *known = Arc::new(Entry { name, record, has_switched: true, revision: revision.into(), usage });
        }
    }

    /// The tenants whose move or split may switch at any moment.
    pub(crate) fn changing(&self) -> Vec<Arc<Entry>> {
        self.entries.read().tenants.values().filter(|it| it.record.is_changing() && !it.has_switched).cloned().collect()
    }

    /// As [`Table::set_tenant`], for a cell.
    pub(crate) fn set_cell(&self, name: &str, cell: Option<Cell>) {
        let mut entries = self.entries.write();
        match cell {
            Some(cell) => entries.put_cell(name, cell),
            None => drop(entries.cells.remove(name)),
        }
    }

    pub(crate) fn cell(&self, name: &str) -> Option<Arc<CellEntry>> {
        self.entries.read().cells.get(name).cloned()
    }

    pub(crate) fn cells(&self) -> Vec<Arc<CellEntry>> {
        self.entries.read().cells.values().cloned().collect()
    }

    /// The tenant that `route` leads to, as far as this proxy knows.
    #[inline]
    pub(crate) fn select(&self, route: &Route) -> Option<Arc<Entry>> {
        self.entries.read().select(route).cloned()
    }

    /// Whether this proxy knows no later record than `entry`.
    pub(crate) fn is_current(&self, entry: &Entry) -> bool {
        self.entries.read().tenants.get(&entry.name).is_some_and(|known| std::ptr::eq(&**known, entry))
    }

    /// As [`Table::select`], but asks the directory first. The tenant may have been created a moment ago.
    pub(crate) async fn look_up(&self, route: &Route) -> Result<Arc<Entry>, Error> {
        let ask = async {
            let _turn = self.lookups.acquire().await;
            let bound = match route.client_name.as_deref() {
                Some(client) => self.directory.holder(CLIENTS, client).await?,
                None => None,
            };
            let known =
                route.client_name.as_deref().and_then(|client| self.entries.read().clients.get(client).cloned());
            let named = route.name.as_deref().filter(|name| tenant_settings::is_name(name));
            for name in bound.as_deref().into_iter().chain(known.as_deref()).chain(named) {
                self.fetch(name).await?;
            }
            Ok::<_, DirectoryError>(())
        };
        let is_answered = matches!(timeout(LOOKUP_TIMEOUT, ask).await, Ok(Ok(())));
        self.select(route).ok_or(if is_answered { Error::NoSuchTenant } else { Error::DirectoryUnreachable })
    }

    /// Reads the record of `entry` again, because a cell has contradicted it. Calls that ask together share one read.
    pub(crate) async fn refresh(&self, entry: &Entry) {
        let asked = Instant::now();
        let read = async {
            let mut refreshed = entry.usage.refreshed.lock().await;
            if refreshed.is_none_or(|begun| begun < asked) {
                // All tenants of a cell that is down come here again and again.
                sleep_until(refreshed.map_or(asked, |begun| begun + REFRESH_INTERVAL)).await;
                let begun = Instant::now();
                *refreshed = self.fetch(&entry.name).await.ok().map(|()| begun);
            }
        };
        // Without an answer the old route stays. The cell may be back before the directory is.
        let _ = timeout(REFRESH_TIMEOUT, read).await;
    }

    /// Reads one tenant, and those of its cells that are unknown.
    async fn fetch(&self, name: &str) -> Result<(), DirectoryError> {
        let before = self.entries.read().tenants.get(name).map(|known| known.revision.load(Ordering::Relaxed));
        let Some(Stored { record, revision }) = self.directory.tenant(name).await? else {
            // A directory that is being rebuilt does not know the tenant yet.
            before.filter(|revision| *revision > 0).into_iter().for_each(|at| self.set_tenant(name, None, at));
            return Ok(());
        };
        let cells = record.places(name).flat_map(|(_, place)| place.cells());
        for cell in Vec::from_iter(cells.filter(|cell| self.cell(cell).is_none())) {
            self.set_cell(cell, self.directory.cell(cell).await?.map(|found| found.record));
        }
        self.entries.write().put(name, Stored { record, revision }, &self.memory);
        Ok(())
    }

    pub(crate) fn expose(&self, out: &mut Exposition) {
        let (entries, load) = (self.entries.read(), |count: &AtomicU64| count.load(Ordering::Relaxed));
        let is_following = u8::from(self.is_following.load(Ordering::Relaxed));
        out.gauge("daymark_proxy_directory_up", "1 while the fleet directory answers this proxy", is_following);
        out.gauge("daymark_proxy_tenants", "tenants that this proxy has routes for", entries.tenants.len());
        let unsettled = entries.tenants.values().filter(|entry| entry.has_switched).count();
        out.gauge("daymark_proxy_unsettled_switches", "moves and splits that the fleet directory lacks", unsettled);
        out.gauge("daymark_proxy_backlog_bytes", "responses that wait for slow clients", self.memory.backlog.bytes());
        let mut cells: Vec<_> = entries.cells.values().collect();
        cells.sort_by_key(|cell| &cell.name);
        let mut calls = out.counters("daymark_proxy_calls_total", "calls and streams that were sent to a cell");
        cells.iter().for_each(|cell| calls.row(&[("cell", &cell.name)], load(&cell.calls)));
        let mut repeats =
            out.counters("daymark_proxy_repeats_total", "calls that a cell did not apply, so that they waited");
        cells.iter().for_each(|cell| repeats.row(&[("cell", &cell.name)], load(&cell.repeats)));
        let mut doubted = out.gauges("daymark_proxy_links_down", "connections whose member is down or has no leader");
        cells.iter().for_each(|cell| doubted.row(&[("cell", &cell.name)], cell.doubted.load(Ordering::Relaxed)));
    }
}
