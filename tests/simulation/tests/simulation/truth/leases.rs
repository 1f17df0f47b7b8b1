//! What has become of each lease, and what its holder was promised. No id is used twice.
//!
//! - A lease expires no earlier than its TTL after its last acknowledged grant or renewal was sent.
//! - Once all is well, a lease that nobody renews ends within its TTL and [`END_DELAY_MAX`].
//! - A lease ends together with all of its keys, in one revision.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use daymark_core::command::Command;
use daymark_state::apply::state::lease;
use daymark_storage::mvcc::{Event, EventKind, Keyspace};

use crate::journal::{self, fail};
use crate::{machine, tally};

/// The lessor counts whole milliseconds.
pub const ROUNDING: Duration = Duration::from_millis(1);
/// The grace of a new leader, the interval of its checks, that of the supervisor of tenants, and a commit.
const END_DELAY_MAX: Duration = Duration::from_secs(3);

#[derive(Default)]
struct Lease {
    ttl: Duration,
    /// When its grant was first applied.
    granted_at: Option<Duration>,
    /// When its end was first applied.
    ended_at: Option<Duration>,
    /// Whether the log has a client's revocation.
    is_revoked: bool,
    promised_until: Duration,
    /// When the last attempt to renew it was over.
    tried_at: Duration,
    keys: BTreeSet<Bytes>,
}

/// A command of the log about a lease.
enum Change {
    Grant,
    Revoke,
    Expire,
}

#[derive(Default)]
pub struct Leases {
    all: BTreeMap<i64, Lease>,
    /// Those that are granted and have not ended.
    live: BTreeSet<i64>,
    /// Those that have ended in the present step of a member.
    ending: Vec<i64>,
    /// The lease of each key that has one.
    attached: BTreeMap<Bytes, i64>,
    /// Committed commands that no member has applied yet: index, lease and change.
    committed: VecDeque<(u64, i64, Change)>,
    /// A disk was filled. An expired lease is then said to be gone while its keys wait for space.
    pub may_lack_space: bool,
}

impl Leases {
    /// Returns the id for a lease that a client is about to ask for.
    pub fn plan(&mut self, ttl: Duration) -> i64 {
        let id = self.newest() + 1;
        self.all.insert(id, Lease { ttl, ..Lease::default() });
        id
    }

    pub fn newest(&self) -> i64 {
        self.all.len() as i64
    }

    pub fn ended_at(&self, id: i64) -> Option<Duration> {
        self.all[&id].ended_at
    }

    pub fn promised_until(&self, id: i64) -> Duration {
        self.all[&id].promised_until
    }

    pub fn is_any_live(&self) -> bool {
        !self.live.is_empty()
    }

    /// A grant or a renewal that was sent at `begun` is acknowledged.
    pub fn note_promise(&mut self, id: i64, begun: Duration, ttl_secs: i64) {
        let lease = self.lease(id);
        if lease.granted_at.is_none() || lease.ttl.as_secs() as i64 != ttl_secs {
            fail(format_args!("lease {id} gets {ttl_secs} s; granted: {:?} for {:?}", lease.granted_at, lease.ttl));
        }
        lease.promised_until = lease.promised_until.max(begun + lease.ttl);
        lease.check_promise(id);
    }

    /// An attempt to renew a lease is over, with any result.
    pub fn note_attempt(&mut self, id: i64) {
        self.lease(id).tried_at = machine::elapsed();
    }

    /// A client is told that a lease, whose grant was acknowledged, does not exist.
    pub fn note_gone(&self, what: &str, id: i64) {
        let lease = &self.all[&id];
        let waits_for_space = self.may_lack_space && lease.promised_until <= machine::elapsed() + ROUNDING;
        if lease.ended_at.is_none() && !waits_for_space {
            fail(format_args!("{what}: lease {id} is said to be gone, but it has not ended"));
        }
    }

    /// Nothing has gone wrong since `calm_at`, so no lease may be overdue.
    pub fn check_none_overdue(&self, calm_at: Duration) {
        for (id, lease) in self.live.iter().map(|id| (id, &self.all[id])) {
            let since = calm_at.max(lease.tried_at).max(lease.granted_at.unwrap_or_default());
            if machine::elapsed() > since + lease.ttl + END_DELAY_MAX {
                fail(format_args!("lease {id} of {:?} is abandoned and does not end, since {since:?}", lease.ttl));
            }
        }
    }

    /// The entry `index` is committed, and has this command.
    pub(super) fn note_command(&mut self, index: u64, command: &Command) {
        match command {
            Command::LeaseGrant(grant) => self.committed.push_back((index, grant.id, Change::Grant)),
            Command::LeaseRevoke(revoke) => self.committed.push_back((index, revoke.id, Change::Revoke)),
            Command::LeaseExpire(it) => self.committed.extend(it.ids.iter().map(|id| (index, *id, Change::Expire))),
            _ => {}
        }
    }

    /// A member has applied the log up to `index`. If it is the first to apply a command about leases, its table says
    /// which have ended. The events of the step and [`Leases::end_step`] have to follow.
    pub(super) fn begin_step(&mut self, index: u64, keyspace: &Keyspace) {
        if self.committed.front().is_none_or(|(first, ..)| *first > index) {
            return;
        }
        let now = machine::elapsed();
        while let Some((_, id, change)) = self.committed.pop_front_if(|(first, ..)| *first <= index) {
            let lease = self.lease(id);
            match change {
                Change::Grant if lease.granted_at.is_some() => fail(format_args!("lease {id} is granted twice")),
                Change::Grant => {
                    lease.granted_at = Some(now);
                    self.live.insert(id);
                }
                Change::Revoke => lease.is_revoked |= lease.ended_at.is_none(),
                Change::Expire => {}
            }
        }
        let mut table = BTreeSet::new();
        lease::scan_records(keyspace, &mut |record| _ = table.insert(record.id)).unwrap_or_else(|error| fail(error));
        if let Some(id) = table.iter().find(|id| !self.live.contains(id) || self.all[id].is_revoked) {
            fail(format_args!("lease {id} exists, although it has ended or was never granted"));
        }
        self.ending = self.live.difference(&table).copied().collect();
        for id in self.ending.clone() {
            let lease = self.lease(id);
            lease.ended_at = Some(now);
            let how = if lease.is_revoked { "revoked" } else { "expired" };
            journal::tell(format_args!("lease {id} has ended: {how}"));
            tally::count("leases", how);
            lease.check_promise(id);
        }
    }

    /// Whether these are the deletes of all keys of a lease that ends in this step.
    pub(super) fn ends_with(&self, events: &[Event]) -> bool {
        let deleted = || events.iter().map(|event| (event.kind == EventKind::Delete).then_some(&event.kv.key));
        self.ending.iter().any(|id| deleted().eq(self.all[id].keys.iter().map(Some)))
    }

    pub(super) fn is_attached(&self, key: &Bytes) -> bool {
        self.attached.contains_key(key)
    }

    pub(super) fn note_event(&mut self, event: &Event) {
        let (key, id) = (&event.kv.key, event.kv.lease);
        if let Some(previous) = self.attached.remove(key) {
            self.lease(previous).keys.remove(key);
        }
        if event.kind == EventKind::Put && id != 0 {
            if !self.live.contains(&id) {
                fail(format_args!("{key:?} is attached to lease {id}, which does not exist"));
            }
            self.attached.insert(key.clone(), id);
            self.lease(id).keys.insert(key.clone());
        }
    }

    pub(super) fn end_step(&mut self) {
        for id in std::mem::take(&mut self.ending) {
            self.live.remove(&id);
            let keys = &self.all[&id].keys;
            if !keys.is_empty() {
                fail(format_args!("{keys:?} do not go with their lease in one revision: {id} has ended"));
            }
        }
    }

    fn lease(&mut self, id: i64) -> &mut Lease {
        self.all.get_mut(&id).unwrap_or_else(|| fail(format_args!("nobody has asked for lease {id}")))
    }
}

impl Lease {
    /// The acknowledgement of a renewal may arrive after the end, so both call this.
    fn check_promise(&self, id: i64) {
        if let Some(ended_at) = self.ended_at.filter(|at| !self.is_revoked && *at + ROUNDING < self.promised_until) {
            fail(format_args!(
                "lease {id} expired at {ended_at:?}, but it was promised until {:?}",
                self.promised_until
            ));
        }
    }
}
