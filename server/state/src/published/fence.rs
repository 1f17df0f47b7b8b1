//! [`PublishedFence`], where a store stands in a move, as all threads of a member see it. Tenant zero has one, too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use daymark_api::daymark::v1;
pub use daymark_api::daymark::v1::fence::State as FenceState;

/// So many numbers for states fit beside the count of changes.
const STATES: u64 = 4;

/// The fence of one store. Apply sets it after the revisions that come before it, and before the applied index.
#[derive(Default)]
pub struct PublishedFence {
    fence: ArcSwapOption<v1::Fence>,
    /// The number of changes times [`STATES`], plus the state.
    version: AtomicU64,
}

impl PublishedFence {
    /// Called by apply. Returns whether the fence has changed.
    pub fn set(&self, fence: Option<&v1::Fence>) -> bool {
        if self.fence.load().as_deref() == fence {
            return false;
        }
        self.fence.store(fence.cloned().map(Arc::new));
        let state = fence.map_or(FenceState::Serving, v1::Fence::state);
        self.version.store((self.version() / STATES + 1) * STATES + state as u64, Ordering::SeqCst);
        true
    }

    /// The fence; `None` while the store serves as usual.
    pub fn load(&self) -> Option<Arc<v1::Fence>> {
        self.fence.load_full()
    }

    /// A number that changes whenever the fence does. Costs one atomic load.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// The state. Costs one atomic load.
    #[inline]
    pub fn state(&self) -> FenceState {
        FenceState::try_from((self.version() % STATES) as i32).unwrap_or_default()
    }

    /// Whether the clients of the store are elsewhere, so that its leases must not run out.
    pub fn is_without_clients(&self) -> bool {
        matches!(self.state(), FenceState::Moved | FenceState::Arriving)
    }
}
