//! Divides a resource of the proxy, such as memory or streams, among tenants.
//!
//! A tenant may hold at most three times as much as it leaves free. These are the dynamic thresholds with which network
//! switches share their buffers: one tenant can use three quarters, and even all tenants of a cell that is down leave
//! room for a tenant that holds little.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const HELD_PER_FREE_MAX: usize = 3;

/// What all tenants share.
pub struct Resource {
    free: AtomicUsize,
}

/// What one tenant holds of a [`Resource`].
pub struct Account {
    resource: Arc<Resource>,
    held: AtomicUsize,
}

/// An amount that returns to its [`Resource`] when this is dropped.
pub struct Reservation {
    account: Arc<Account>,
    amount: usize,
}

impl Resource {
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { free: AtomicUsize::new(capacity) })
    }

    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Arc::new(Account { resource: self.clone(), held: AtomicUsize::new(0) })
    }
}

impl Account {
    /// Returns `None` if the tenant has had its share. Its first reservation only has to fit.
    pub fn reserve(self: &Arc<Self>, amount: usize) -> Option<Reservation> {
        let take = |free: usize| {
            let held = self.held();
            free.checked_sub(amount).filter(|left| held == 0 || held + amount <= left.saturating_mul(HELD_PER_FREE_MAX))
        };
        self.resource.free.try_update(Relaxed, Relaxed, take).ok()?;
        self.held.fetch_add(amount, Relaxed);
        Some(Reservation { account: self.clone(), amount })
    }

    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// The most that the tenant may hold at the moment.
    pub fn limit(&self) -> usize {
        (self.held() + self.resource.free.load(Relaxed)) / (HELD_PER_FREE_MAX + 1) * HELD_PER_FREE_MAX
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.account.held.fetch_sub(self.amount, Relaxed);
        self.account.resource.free.fetch_add(self.amount, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_tenants_leave_room_for_another() {
        let resource = Resource::new(1000);
        for (tenants, held) in [(1, 750), (10, 968), (1, 750)] {
            let greedy: Vec<_> = (0..tenants).map(|_| resource.account()).collect();
            let taken: Vec<_> = greedy.iter().cycle().take(2000).filter_map(|account| account.reserve(1)).collect();
            assert!(taken.len().abs_diff(held) <= 1, "{} of {held}", taken.len());
            assert!(resource.account().reserve(30).is_some());
        }
        assert!(resource.account().reserve(1000).is_some() && resource.account().reserve(1001).is_none());
    }
}
