//! [`Space`], the state of one tenant as apply holds it, and how its changes become visible to other threads. Tenant zero
//! is one, too. The applier decides when, and what else belongs to the same write batch.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use daymark_core::memory;
use daymark_storage::Result;
use daymark_storage::mvcc::{Event, Writer};

use super::log_lines;
use super::state::ReplicatedState;
use super::state::auth::TokenChange;
use crate::published::Published;
use crate::published::leases::LeaseChange;
use crate::published::mailbox::{AppliedBatch, Compaction};

/// The keys and tables of one tenant.
pub(super) struct Space {
    pub published: Arc<Published>,
    pub writer: Writer,
    pub state: ReplicatedState,
    /// The revision before the open write batch.
    base_revision: i64,
}

impl Space {
    /// Loads the tables of the keyspace of `writer`, and publishes them.
    pub fn open(writer: Writer, published: Arc<Published>) -> Result<Self> {
        let state = ReplicatedState::open(writer.keyspace())?;
        published.publish_auth(Arc::new(state.auth().clone()));
        let space = Self { base_revision: writer.latest_revision(), published, writer, state };
        space.publish_tables();
        Ok(space)
    }

    /// Call this before the first command of a write batch. Events are collected only if a net thread has watchers. A
    /// net thread that gets its first watcher later reads the events from history.
    pub fn begin_batch(&mut self) {
        self.base_revision = self.writer.latest_revision();
        if self.state.mailboxes.is_none() {
            self.state.mailboxes = Some(self.published.mailboxes.clone());
            self.state.deleted_bytes_max = memory::Use::WriteBatch.bytes();
        }
        self.state.set_wants_events(self.published.mailboxes.iter().any(|mailbox| mailbox.wants_events()));
    }

    /// Publishes the committed write batch, and returns its events. The order matters. Entries before the index
    /// `replay_end` are being replayed after a restart.
    pub fn publish(&mut self, replay_end: u64) -> Vec<Event> {
        let (effects, published) = (self.state.take_effects(), &*self.published);
        // Permissions come before the data that was written under them. Tokens come before the table: a revoked token
        // must not be valid for the new table.
        for change in effects.tokens {
            match change {
                TokenChange::Assigned { token, user, index, unix_ms } if index < replay_end && unix_ms > 0 => {
                    published.tokens.assign_simple_at(&token, &user, unix_ms);
                }
                TokenChange::Assigned { token, user, .. } => published.tokens.assign_simple(&token, &user),
                TokenChange::UserDropped(user) => published.tokens.drop_user(&user),
                TokenChange::AllDropped => published.tokens.drop_all(),
            }
        }
        if let Some(table) = effects.auth {
            published.publish_auth(table);
        }
        if let Some((from, to)) = effects.compacted.filter(|(from, _)| *from == published.keyspace.compact_revision()) {
            let compaction = Compaction { from, to, pin: Arc::new(published.keyspace.pin()) };
            published.mailboxes.iter().for_each(|mailbox| mailbox.push_compaction(&compaction));
        }
        self.writer.publish();
        if let Some(tenant) = published.tenant.as_ref().filter(|_| !effects.leases.is_empty())
            && tenant.leases.load(Ordering::Relaxed) == 0
        {
            // The applied term is still that of the entry before these. The leases of a copy are older than their grants.
            let term = if published.fence.is_without_clients() { 0 } else { published.applied_term() };
            tenant.leases_since_term.store(term, Ordering::SeqCst);
        }
        self.publish_size();
        let counters = &published.counters;
        counters.put_bytes.add(effects.put_bytes);
        counters.deletes.add(effects.keys_revoked);
        if let Some(alarms) = effects.alarms {
            log_lines::alarms(published, &alarms);
            published.alarms.store(alarms);
        }
        if let Some(members) = effects.members {
            log_lines::members(published, &members.members);
            published.publish_members(members);
        }
        if let Some(journals) = effects.journals {
            published.journals.store(journals);
        }
        if effects.has_bookmark_ended {
            published.bookmark_ended.send_replace(());
        }
        if effects.has_bookmark_ended || effects.has_new_bookmark {
            self.publish_lost_bookmarks();
        }
        for change in effects.leases {
            match change {
                LeaseChange::Granted(lease) => counters.granted(lease.ttl_secs),
                LeaseChange::Revoked(_) => counters.leases_revoked.add(1),
                LeaseChange::Checkpointed(_) => {}
            }
            published.leases.push(change);
        }
        effects.events
    }

    /// Publishes all tables of the tenant but users and roles. Asks the lessor, which keeps the deadlines of leases, to
    /// read the lease table again.
    pub fn publish_tables(&self) {
        self.published.alarms.store(self.state.alarms().list());
        self.published.journals.store(self.state.journal_ranges());
        self.published.tenant.iter().for_each(|tenant| tenant.leases_since_term.store(0, Ordering::SeqCst));
        self.publish_size();
        self.published.leases.request_reload();
        self.published.bookmark_ended.send_replace(());
        self.publish_lost_bookmarks();
    }

    fn publish_lost_bookmarks(&self) {
        if let Some(tenant) = &self.published.tenant {
            tenant.lost_bookmarks.store(self.state.lost_bookmarks() as u64, Ordering::Relaxed);
        }
    }

    fn publish_size(&self) {
        self.published.size.set_data(self.state.data_bytes(&self.writer), self.state.held_bytes());
        if let Some(tenant) = &self.published.tenant {
            let (leases, has_bookmarks) = self.state.leases_and_bookmarks();
            tenant.leases.store(leases, Ordering::Relaxed);
            tenant.has_bookmarks.store(has_bookmarks, Ordering::Relaxed);
        }
    }

    /// Sends the published `events` to the net threads that have watchers, and calls `wake` with the number of each
    /// thread that has to be woken. The events keep `entry_bytes` of log entries in memory.
    pub fn send_events(&self, events: Vec<Event>, entry_bytes: usize, mut wake: impl FnMut(usize)) {
        let last_revision = self.writer.latest_revision();
        let budget = self.published.tenant.as_ref().map(|_| &self.published.tenant_events);
        // A follower admits no requests, so this is where its writes draw on the memory.
        let is_short = memory::is_short(entry_bytes);
        let has_room = || !is_short && budget.is_none_or(|budget| budget.used() < budget.bytes_max());
        let batch = (!events.is_empty() && has_room()).then(|| {
            let events_bytes: usize = events.iter().map(|event| event.byte_len() + size_of::<Event>()).sum();
            let bytes = events_bytes.max(entry_bytes);
            let mut share = budget.map(|budget| budget.share());
            share.iter_mut().for_each(|share| share.grow_unchecked(bytes));
            Arc::new(AppliedBatch { first_revision: self.base_revision + 1, last_revision, events, bytes, share })
        });
        let has_changed = last_revision > self.base_revision;
        for (thread, mailbox) in self.published.mailboxes.iter().enumerate() {
            let wakes = match &batch {
                Some(batch) => mailbox.push_applied(batch),
                // The events were left out, or the thread has got its first watcher after this write batch was opened.
                None => has_changed && mailbox.leave_out(last_revision),
            };
            if wakes {
                wake(thread);
            }
        }
    }
}
