//! [`Registry`], the tenants as all threads of a member see them. Apply keeps it equal to the committed directory.
//!
//! A start reads only the directory. The data of a tenant is opened by the first thread that needs it, under a lock of
//! that tenant. Apply has to open it, too, before it changes it. So whoever opens it finds all of its committed rows, and
//! no others are on their way.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use daymark_api::daymark::v1;
use daymark_storage::backend::Backend;
use daymark_storage::backend::scope::Scope;
use daymark_storage::mvcc::Keyspace;
use daymark_storage::{Result, StorageError};
use hashbrown::HashMap;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::space::Space;
use super::state::Limits;
use super::state::directory::{Changed, Directory};
use crate::published::Published;
use crate::published::fence::FenceState;
use crate::published::tenancy::{self, Tenancy};

/// The tenants of a member.
pub struct Registry {
    zero: Arc<Published>,
    index: RwLock<Index>,
    /// False while there is neither a tenant nor a client name.
    is_used: AtomicBool,
    /// Grows with each change of `index`.
    version: AtomicU64,
    news: Mutex<News>,
}

/// Finds tenants.
#[derive(Default)]
pub struct Index {
    pub by_id: BTreeMap<u64, Arc<Slot>>,
    /// Without those that are being filled.
    pub by_name: HashMap<String, Arc<Slot>>,
    /// The tenants of each client name, its first one first. The list is empty once they are all gone.
    pub clients: HashMap<String, Vec<u64>>,
    /// The defaults of the cluster for the settings of tenants.
    pub defaults: Option<v1::TenantSettings>,
    /// Whether the operator has allowed tenants without authentication outside them.
    pub is_unprotected: bool,
}

/// What has happened since the last [`Registry::take_news`], for the thread that maintains the data.
#[derive(Default)]
pub struct News {
    /// Whether the state is another one, after a start or a Raft snapshot. Earlier news are void then.
    pub is_new_state: bool,
    /// Tenants that are yet to be opened.
    pub unopened: Vec<Arc<Slot>>,
    /// Tenants that were opened or written.
    pub changed: Vec<Arc<Slot>>,
    /// Ids that have no tenant any more.
    pub deleted: Vec<Range<u64>>,
}

/// One tenant, whose data may not be open yet.
pub struct Slot {
    pub tenancy: Arc<Tenancy>,
    zero: Arc<Published>,
    /// The member's backend when the slot was made. A Raft snapshot replaces both.
    backend: Arc<dyn Backend>,
    opened: OnceLock<Arc<Published>>,
    space: Mutex<Option<Box<Space>>>,
    /// Whether it is in [`News::changed`].
    is_news: AtomicBool,
}

impl Slot {
    /// The tenant's state, if it is open.
    pub fn opened(&self) -> Option<&Arc<Published>> {
        self.opened.get()
    }

    /// Opens the tenant's state, which may wait for a disk. The tenant must not be one that is being filled.
    /// Fails with [`StorageError::Stopped`] if it was closed before anybody opened it.
    pub fn open(&self) -> Result<Arc<Published>> {
        match self.opened() {
            Some(published) => Ok(published.clone()),
            None => Ok(self.space()?.published.clone()),
        }
    }

    /// As [`Slot::open`], for apply. Once the tenant is open, nobody else takes this lock for long.
    pub(super) fn space(&self) -> Result<MappedMutexGuard<'_, Space>> {
        let mut space = self.space.lock();
        if space.is_none() {
            // The rows of a deleted tenant are dropped only while it has no scope, so the scope comes first.
            let scope = Scope::new(self.backend.clone(), self.tenancy.id);
            if self.tenancy.is_closed() {
                return Err(StorageError::Stopped);
            }
            let (keyspace, writer) = Keyspace::open_with(scope, self.zero.keyspace.caches())?;
            let mut opened = Space::open(writer, self.zero.for_tenant(self.tenancy.clone(), keyspace))?;
            opened.state.set_limits(&mut opened.writer, limits(&self.tenancy.record()));
            self.opened.get_or_init(|| opened.published.clone());
            *space = Some(Box::new(opened));
        }
        Ok(MutexGuard::map(space, |space| &mut **space.as_mut().expect("it was opened")))
    }
}

/// The limits of the tenant `record` that apply enforces.
pub(super) fn limits(record: &v1::Tenant) -> Limits {
    // A copy has to take all that its original has.
    if tenancy::fence_state(record) == FenceState::Arriving {
        return Limits { quota_bytes: u64::MAX, leases: u64::MAX };
    }
    let settings = tenancy::settings(record);
    Limits { quota_bytes: tenancy::limit(settings.quota_bytes), leases: tenancy::limit(settings.max_leases) }
}

impl Registry {
    pub(super) fn new(zero: Arc<Published>) -> Self {
        let (index, is_used, version, news) = Default::default();
        Self { zero, index, is_used, version, news }
    }

    /// Whether there has ever been a tenant. Costs one atomic load.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// A number that changes whenever a tenant is created, changed or deleted.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The tenants. Apply waits while the result is held.
    pub fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read()
    }

    /// The tenant with this id, which may be one that is being filled.
    pub fn get(&self, id: u64) -> Option<Arc<Slot>> {
        self.index().by_id.get(&id).cloned()
    }

    /// All tenants, by id.
    pub fn all(&self) -> Vec<Arc<Slot>> {
        self.index().by_id.values().cloned().collect()
    }

    /// Returns what has happened since the last call. Only one thread may call this.
    pub fn take_news(&self) -> News {
        let news = std::mem::take(&mut *self.news.lock());
        // A swap, so that the caller sees each change for which `note_changed` has found the flag still set.
        news.changed.iter().for_each(|slot| _ = slot.is_news.swap(false, Ordering::SeqCst));
        news
    }

    /// Adds a tenant to [`News::changed`]. Call this after the change is published.
    pub fn note_changed(&self, slot: &Arc<Slot>) {
        if !slot.is_news.swap(true, Ordering::SeqCst) {
            self.news.lock().changed.push(slot.clone());
        }
    }

    /// Closes all tenants, and takes those of `directory`, which must be durable in the present backend of tenant zero.
    pub(super) fn reset(&self, directory: &Directory) {
        let (mut index, mut news) = (Index::default(), News { is_new_state: true, ..News::default() });
        let mut next = 1;
        for id in directory.records.keys().copied().chain([directory.last_id + 1]) {
            news.deleted.extend((next < id).then_some(next..id));
            next = id + 1;
        }
        directory.records.values().for_each(|record| self.put(&mut index, &mut news, record));
        index.clients = directory.clients.clone().into_iter().collect();
        let old = std::mem::replace(&mut *self.index.write(), index);
        old.by_id.values().for_each(|slot| slot.tenancy.close());
        *self.news.lock() = news;
        self.note_version(directory);
    }

    /// Follows the changes of `directory` that were just committed.
    pub(super) fn follow(&self, directory: &Directory, changed: &Changed) {
        let (mut index, mut news) = (self.index.write(), self.news.lock());
        // One name may pass from one tenant to another, so all old ones go first.
        for id in &changed.ids {
            if let Some(old) = index.by_id.get(id).map(|slot| slot.tenancy.record()).filter(|old| !old.filling) {
                index.by_name.remove(&old.name);
            }
        }
        for id in &changed.ids {
            match directory.records.get(id) {
                Some(record) => self.put(&mut index, &mut news, record),
                None => {
                    index.by_id.remove(id).inspect(|slot| slot.tenancy.close());
                    news.deleted.push(*id..id + 1);
                }
            }
        }
        for name in &changed.clients {
            index.clients.insert(name.clone(), directory.clients[name].clone());
        }
        drop((index, news));
        self.note_version(directory);
    }

    fn put(&self, index: &mut Index, news: &mut News, record: &Arc<v1::Tenant>) {
        let slot = index.by_id.entry(record.id).or_insert_with(|| {
            let tenancy = Arc::new(Tenancy::new(record.clone(), self.zero.threads.len()));
            let (opened, space, is_news) = Default::default();
            Arc::new(Slot {
                tenancy,
                zero: self.zero.clone(),
                backend: self.zero.keyspace.backend(),
                opened,
                space,
                is_news,
            })
        });
        let (fence, splits) = (slot.tenancy.fence.version(), slot.tenancy.splits());
        slot.tenancy.set_record(record.clone());
        if let Some((published, departure)) = slot.opened().zip(tenancy::departures(record).get(splits)) {
            published.mailboxes.iter().for_each(|mailbox| mailbox.stop_after(departure.revision));
        }
        if let Some(published) = slot.opened().filter(|_| slot.tenancy.fence.version() != fence) {
            published.mailboxes.iter().for_each(|mailbox| mailbox.wake());
        }
        if !record.filling {
            news.unopened.extend(slot.opened().is_none().then(|| slot.clone()));
            index.by_name.insert(record.name.clone(), slot.clone());
        }
    }

    /// Publishes what the directory has about the whole cluster.
    fn note_version(&self, directory: &Directory) {
        self.index.write().defaults.clone_from(&directory.defaults);
        self.index.write().is_unprotected = directory.is_unprotected;
        if self.zero.fence.set(directory.fence.as_ref()) {
            self.zero.mailboxes.iter().for_each(|mailbox| mailbox.wake());
        }
        self.is_used.store(directory.last_id > 0, Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
    }
}
