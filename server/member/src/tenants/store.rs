//! [`Store`], tenant zero or a tenant, for the code that treats all of them alike.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use daymark_state::apply::registry::{Registry, Slot};
use daymark_state::published::Published;
use daymark_state::published::fence::PublishedFence;
use daymark_storage::Result;

/// One store of a member. The data of a tenant may not be open yet.
#[derive(Clone)]
pub enum Store {
    Zero(Arc<Published>),
    Tenant(Arc<Slot>),
}

impl Store {
    /// All stores that are not being filled, tenant zero first.
    pub fn all(zero: &Arc<Published>, registry: &Registry) -> Vec<Self> {
        let tenants = registry.all().into_iter().filter(|slot| !slot.tenancy.record().filling);
        [Self::Zero(zero.clone())].into_iter().chain(tenants.map(Self::Tenant)).collect()
    }

    /// The id of a tenant; 0 for tenant zero.
    pub fn id(&self) -> u64 {
        self.slot().map_or(0, |slot| slot.tenancy.id)
    }

    /// The name of a tenant, for the log.
    pub fn name(&self) -> Option<String> {
        self.slot().map(|slot| slot.tenancy.record().name.clone())
    }

    /// `None` for tenant zero.
    pub fn slot(&self) -> Option<&Arc<Slot>> {
        match self {
            Self::Zero(_) => None,
            Self::Tenant(slot) => Some(slot),
        }
    }

    /// Its state, if that is open.
    pub fn opened(&self) -> Option<&Arc<Published>> {
        match self {
            Self::Zero(published) => Some(published),
            Self::Tenant(slot) => slot.opened(),
        }
    }

    /// Opens its state, which may wait for a disk.
    pub fn open(&self) -> Result<Arc<Published>> {
        match self {
            Self::Zero(published) => Ok(published.clone()),
            Self::Tenant(slot) => slot.open(),
        }
    }

    /// Whether its data no longer follows the log.
    pub fn is_closed(&self) -> bool {
        self.slot().is_some_and(|slot| slot.tenancy.is_closed())
    }

    /// Where it stands in a move.
    pub fn fence(&self) -> &PublishedFence {
        match self {
            Self::Zero(published) => &published.fence,
            Self::Tenant(slot) => &slot.tenancy.fence,
        }
    }

    /// Whether no client can use it now. Its leases, bookmarks and history then stay as they are.
    pub fn stands_still(&self) -> bool {
        self.fence().is_without_clients() || self.slot().is_some_and(|slot| slot.tenancy.setting(|it| it.suspended))
    }

    /// Whether it may have leases, and whether it may have bookmarks. Tenant zero is not counted, because there is only one.
    pub fn may_have_leases_and_bookmarks(&self) -> (bool, bool) {
        let Some(tenancy) = self.slot().map(|slot| &slot.tenancy) else { return (true, true) };
        (tenancy.leases.load(Ordering::Relaxed) > 0, tenancy.has_bookmarks.load(Ordering::Relaxed))
    }
}
