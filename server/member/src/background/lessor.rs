//! The lessor tracks the deadlines of leases on the leader's clock, like etcd's type of the same name. The Lease
//! service calls the lessor to renew leases and to read their remaining time. The task in [`super::expiry`] asks the
//! lessor which leases have expired, and proposes their revocation.
//!
//! Renewals are kept only in the leader's memory. Grants, revocations and checkpoints go through Raft into the
//! replicated lease table. A checkpoint records the remaining time of a lease, so that a new leader does not restart
//! the full TTL. The lessor of every member follows the changes of the lease table.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daymark_core::command::LeaseCheckpoint;
use daymark_state::apply::state::lease;
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::Result;
use parking_lot::{Mutex, MutexGuard};

use super::lease_times::LeaseTimes;

/// The result of a renewal.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease has its full TTL again.
    Renewed { ttl_secs: i64 },
    /// The lease has expired and cannot be renewed, but its revocation has not been applied yet.
    Over(GrantedLease),
    /// There is no such lease.
    Unknown,
}

/// The TTL of a lease, and how much of it is left.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Remaining {
    /// The TTL with which the lease was granted.
    pub granted_secs: i64,
    /// The time until the lease expires, rounded down. It is 0 for an expired lease.
    pub remaining_secs: i64,
}

/// A lease id and a grant number. Each grant gets a new number, which tells apart leases that have used the same id.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GrantedLease {
    pub id: i64,
    pub grant: u64,
}

/// The deadlines of all leases. A member has one lessor, and all threads that serve clients share it.
///
/// Methods that take a `term: u64` may only be called on the leader of that term. Methods fail only if the lease table
/// cannot be read from storage.
pub struct Lessor {
    published: Arc<Published>,
    /// Extra time for each lease when this member becomes leader, because it does not know the renewals of the previous
    /// leader. It is longer than the time for which that leader can still renew leases after it was replaced.
    grace: Duration,
    begin: Instant,
    times: Mutex<LeaseTimes>,
    /// Whether the store had no clients when the lessor last led, because of a move.
    was_without_clients: AtomicBool,
    counts: Counts,
}

/// Totals since the start, for metrics.
#[derive(Default)]
struct Counts {
    renewed: AtomicU64,
    expired: AtomicU64,
}

impl Lessor {
    /// Creates a lessor that makes no checkpoints. The lessor follows the lease table in `published`, the member's
    /// shared state. `election` is the election timeout; a new leader extends every lease by that time.
    pub fn new(published: Arc<Published>, election: Duration) -> Arc<Self> {
        Self::with_checkpoints(published, election, None)
    }

    /// Like [`Lessor::new`]. If `interval` is set, each lease whose TTL exceeds it gets a checkpoint once per interval.
    pub fn with_checkpoints(published: Arc<Published>, election: Duration, interval: Option<Duration>) -> Arc<Self> {
        let checkpoint_ms = interval.map(|interval| interval.as_millis() as u64);
        Arc::new(Self {
            published,
            grace: election,
            begin: Instant::now(),
            times: Mutex::new(LeaseTimes::new(checkpoint_ms)),
            was_without_clients: AtomicBool::new(false),
            counts: Counts::default(),
        })
    }

    /// Renews a lease, as leader of `term`.
    pub fn renew(&self, id: i64, term: u64) -> Result<Renewal> {
        let (mut times, now) = self.lead(term)?;
        let renewal = times.renew(id, now);
        if matches!(renewal, Renewal::Renewed { .. }) {
            self.counts.renewed.fetch_add(1, Ordering::Relaxed);
        }
        Ok(renewal)
    }

    /// The number of renewals that this member has served since it started, for metrics.
    pub fn renewed(&self) -> u64 {
        self.counts.renewed.load(Ordering::Relaxed)
    }

    /// The number of expired leases that this member has revoked since it started, for metrics.
    pub fn expired(&self) -> u64 {
        self.counts.expired.load(Ordering::Relaxed)
    }

    /// The TTL and remaining time of a lease, or `None` if it does not exist.
    pub fn remaining(&self, id: i64, term: u64) -> Result<Option<Remaining>> {
        let (times, now) = self.lead(term)?;
        Ok(times.remaining(id, now))
    }

    /// Catches up with the changes of the lease table. The TTL of a newly granted lease starts when the lessor sees the
    /// grant. `term` is the current term if this member leads, and otherwise `None`.
    pub fn look(&self, term: Option<u64>) -> Result<()> {
        match term {
            Some(term) => self.lead(term).map(drop),
            None => self.follow(&mut self.times.lock()).map(|_| ()),
        }
    }

    /// Whether an expired lease still exists and will be revoked soon. False if the revocation waits for disk space.
    pub fn is_ending(&self, lease: GrantedLease) -> Result<bool> {
        let mut times = self.times.lock();
        self.follow(&mut times)?;
        Ok(times.contains(lease)
            && !times.without_space.contains(&lease)
            && self.published.disk_space() != DiskSpace::Exhausted)
    }

    /// The ids of all leases, ordered by deadline.
    pub fn list(&self) -> Result<Vec<i64>> {
        let mut times = self.times.lock();
        self.follow(&mut times)?;
        // Equal deadlines are ordered by grant.
        let mut leases = times.list();
        drop(times);
        leases.sort_unstable();
        Ok(leases.into_iter().map(|(_, _, id)| id).collect())
    }

    /// Returns the command that resets the checkpoint of lease `id`, or `None` if the lease has neither an applied nor
    /// a proposed checkpoint. The command must be replicated before a renewal is acknowledged. Otherwise a new leader
    /// would shorten the renewed lease to the time in the checkpoint.
    pub fn stale_checkpoint(&self, id: i64) -> Result<Option<LeaseCheckpoint>> {
        let mut times = self.times.lock();
        self.follow(&mut times)?;
        let grant = times.stale_checkpoint(id);
        Ok(grant.map(|grant| LeaseCheckpoint {
            ids: vec![id],
            grants: vec![grant],
            remaining_secs: vec![0],
            ..Default::default()
        }))
    }

    /// Dequeues the due checkpoints of at most `max` leases. Returns them as one command, which the caller must
    /// propose.
    pub fn take_checkpoints(&self, term: u64, max: usize) -> Result<LeaseCheckpoint> {
        let (mut times, now) = self.lead(term)?;
        Ok(times.take_checkpoints(now, max))
    }

    /// Records that this member does not lead. No leases expire and no checkpoints are due here until it leads again.
    pub fn rest(&self) {
        self.times.lock().rest();
    }

    /// Removes at most `max` leases from the expiry queue, and returns them ordered by id. That queue holds the leases
    /// in the order in which they are due, and only expired ones are removed. The caller proposes their revocation, and
    /// then passes each lease to [`Lessor::finish_expiry`] or [`Lessor::hold_back`].
    pub fn take_expired(&self, term: u64, max: usize) -> Result<Vec<GrantedLease>> {
        let (mut times, now) = self.lead(term)?;
        Ok(times.take_expired(now, max))
    }

    /// Called after the revocation of these expired leases was proposed. Adds the revoked leases to the count that
    /// `expired` returns, and puts the others back into the expiry queue.
    pub fn finish_expiry(&self, leases: &[GrantedLease]) -> Result<()> {
        let ended = self.put_back(leases)?;
        self.counts.expired.fetch_add(ended as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Sets expired leases aside because the disk has no space for deleting their keys. They stay out of the expiry
    /// queue until the next call of [`Lessor::try_held_back`].
    pub fn hold_back(&self, leases: impl Iterator<Item = GrantedLease>) {
        self.times.lock().without_space.extend(leases);
    }

    /// The number of leases that [`Lessor::hold_back`] has set aside.
    pub fn held_back(&self) -> usize {
        self.times.lock().without_space.len()
    }

    /// Puts the leases that [`Lessor::hold_back`] has set aside into the expiry queue again.
    pub fn try_held_back(&self) -> Result<()> {
        let leases: Vec<GrantedLease> = self.times.lock().without_space.drain().collect();
        self.put_back(&leases).map(drop)
    }

    /// Makes those that still exist due again. Returns how many do not.
    fn put_back(&self, leases: &[GrantedLease]) -> Result<usize> {
        let mut times = self.times.lock();
        self.follow(&mut times)?;
        Ok(times.put_back(leases))
    }

    /// The times as leader of `term`, and the current time.
    fn lead(&self, term: u64) -> Result<(MutexGuard<'_, LeaseTimes>, u64)> {
        let mut times = self.times.lock();
        let is_without_clients = self.published.fence.is_without_clients();
        if self.was_without_clients.swap(is_without_clients, Ordering::Relaxed) && !is_without_clients {
            // Their owners have renewed them elsewhere until now.
            times.forget_leadership();
        }
        // This comes before `follow`: the leases that `follow` adds need no grace, because no other leader has
        // renewed them.
        times.lead(term, self.now_ms(), self.grace_in(term));
        let now = self.follow(&mut times)?;
        Ok((times, now))
    }

    /// A tenant's lessor leads only once there are leases, maybe days after the election. No earlier leader has known those.
    fn grace_in(&self, term: u64) -> Duration {
        let since = self.published.tenant.as_ref().map(|tenant| tenant.leases_since_term.load(Ordering::SeqCst));
        if since == Some(term) { Duration::ZERO } else { self.grace }
    }

    /// Applies the published changes and returns the current time. It reads the clock after each wait for the lock or
    /// the table: with an earlier time, a lease granted meanwhile would end too early.
    fn follow(&self, times: &mut LeaseTimes) -> Result<u64> {
        if self.published.leases.take_overflow() {
            while self.published.leases.pop().is_some() {}
            let mut leases = Vec::new();
            lease::scan_records(&self.published.keyspace, &mut |lease| leases.push(lease))?;
            times.replace(leases, self.now_ms());
        }
        while let Some(change) = self.published.leases.pop() {
            times.handle_change(change, self.now_ms());
        }
        Ok(self.now_ms())
    }

    fn now_ms(&self) -> u64 {
        self.begin.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Keyspace;

    use super::*;
    use daymark_state::published::leases::{LeaseChange, LeaseRecord};

    fn record(id: i64, ttl_secs: i64) -> LeaseRecord {
        LeaseRecord { id, ttl_secs, grant: 1, remaining_secs: 0 }
    }

    fn due(id: i64) -> GrantedLease {
        GrantedLease { id, grant: 1 }
    }

    #[test]
    fn a_busy_lessor_does_not_shorten_a_new_lease() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("a keyspace");
        let published = Published::new(keyspace, 1, 2, Vec::new());
        let lessor = Lessor::new(published.clone(), Duration::ZERO);
        lessor.look(Some(1)).expect("followed");
        let busy = lessor.times.lock();
        let granted = std::thread::scope(|scope| {
            let looks = scope.spawn(|| lessor.look(Some(1)));
            // The thread first waits for the lock, and then more than a second longer.
            std::thread::sleep(Duration::from_millis(1500));
            let granted = Instant::now();
            published.leases.push(LeaseChange::Granted(record(7, 2)));
            drop(busy);
            looks.join().expect("no panic").expect("followed");
            granted
        });
        let left = lessor.remaining(7, 1).expect("followed").expect("granted");
        assert!(left.remaining_secs >= 1 || granted.elapsed() > Duration::from_millis(990), "{left:?}");
    }

    #[test]
    fn leases_with_equal_deadlines_are_listed_by_grant() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("a keyspace");
        let published = Published::new(keyspace, 1, 2, Vec::new());
        let lessor = Lessor::new(published.clone(), Duration::ZERO);
        for (grant, id) in [(1, 30), (2, 10), (3, 20)] {
            published.leases.push(LeaseChange::Granted(LeaseRecord { grant, ..record(id, 60) }));
        }
        assert_eq!(lessor.list().expect("followed"), [30, 10, 20]);
    }

    /// A renewal waits for the end of an expired lease, and the client's whole stream waits with it.
    #[test]
    fn a_renewal_waits_only_for_an_end_that_will_come() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("a keyspace");
        let published = Published::new(keyspace, 1, 2, Vec::new());
        let lessor = Lessor::new(published.clone(), Duration::ZERO);
        let is_ending = |lease| lessor.is_ending(lease).expect("followed");
        published.leases.push(LeaseChange::Granted(record(7, 2)));
        assert!(is_ending(due(7)));
        lessor.hold_back([due(7)].into_iter());
        assert!(!is_ending(due(7)), "the disk has no space for it");
        lessor.try_held_back().expect("followed");
        assert!(is_ending(due(7)));
        published.set_disk_space(DiskSpace::Exhausted);
        assert!(!is_ending(due(7)), "the disk is full");
        published.set_disk_space(DiskSpace::Ok);
        published.leases.push(LeaseChange::Revoked(7));
        published.leases.push(LeaseChange::Granted(LeaseRecord { grant: 2, ..record(7, 2) }));
        assert!(!is_ending(due(7)), "its id has been granted again");
        assert!(is_ending(GrantedLease { id: 7, grant: 2 }));
    }

    #[test]
    fn a_renewal_resets_a_checkpoint_that_comes_later() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("a keyspace");
        let published = Published::new(keyspace, 1, 2, Vec::new());
        let lessor = Lessor::with_checkpoints(published.clone(), Duration::ZERO, Some(Duration::from_secs(10)));
        let is_stale = || lessor.stale_checkpoint(7).expect("followed").is_some();
        published.leases.push(LeaseChange::Granted(record(7, 100)));
        lessor.look(Some(1)).expect("followed");
        assert!(!is_stale());
        assert_eq!(lessor.times.lock().take_checkpoints(50_000, 10).ids, [7]);
        assert!(is_stale());
        published.leases.push(LeaseChange::Checkpointed(record(7, 100)));
        assert!(!is_stale());
        // The checkpoint arrives only now: the renewal was faster.
        published.leases.push(LeaseChange::Checkpointed(LeaseRecord { remaining_secs: 50, ..record(7, 100) }));
        assert!(is_stale());
        let again = lessor.times.lock().take_checkpoints(50_000, 10);
        assert_eq!((again.ids, again.grants, again.remaining_secs), (vec![7], vec![1], vec![0]));
        published.leases.push(LeaseChange::Checkpointed(record(7, 100)));
        assert!(!is_stale());
        assert_eq!(lessor.times.lock().take_checkpoints(50_000, 10).ids, [0; 0]);
    }
}
