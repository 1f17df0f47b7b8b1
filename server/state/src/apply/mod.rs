//! Applies committed Raft entries to the member's state. Raft queues the entries for the thread "apply", which runs the
//! [`Applier`]. The applier executes the commands in these entries and writes the changes to the database as one atomic
//! write batch. The applier then publishes the new state, that is, makes it visible to other threads through
//! [`Published`]. Last, it sends watch events and replies to the net threads, which serve the connections of clients.
//!
//! Every member must reach the same state, so this code reads the clock only for logs and metrics. The applier never
//! proposes a command and never waits for a client.

mod counts;
mod log_lines;
mod quick;
mod reply_memory;
#[deny(clippy::disallowed_methods, reason = "all members must get the same state")]
pub mod state;
mod thread;

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::budget::Budget;
use daymark_core::command::{self, Command, Identity};
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::request::Reply;
use daymark_raft::{Applied, AppliedProgress, Committed, EntryBody, Waiter};
use daymark_storage::backend::CopyMode;
use daymark_storage::mvcc::{Event, Keyspace, Waiting, Writer};
use daymark_storage::snapshot::Received;
use daymark_storage::wal::Wal;
use daymark_storage::{LogId, Result, StorageError};

use crate::auth::table::AuthTable;
use crate::published::Published;
use crate::published::leases::LeaseChange;
use crate::published::mailbox::{Answer, AppliedBatch, BatchReplies, Mailbox, ReplyTo};

use log_lines::AuthLine;
use state::ReplicatedState;
use state::auth::TokenChange;
pub use thread::{ApplyQueue, start};

/// A write batch is committed once it has this many bytes.
const WRITE_BATCH_BYTES_MAX: usize = 8 << 20;
/// A write batch is also committed once count-only range reads have looked at this many of its changes. Each such read
/// may look at all changes, so a larger batch would make them slow.
const COUNTED_CHANGES_MAX: usize = 1 << 16;
/// What a store without keys counts against the quota. Tools divide by the size, and etcd's is never 0.
const EMPTY_STORE_BYTES: u64 = 4096;

/// Applies entries in log order, each once. The module `thread` decides on which thread the applier runs. Simulation
/// tests call [`Applier::step`] and [`Applier::step_at_once`] directly.
///
/// ```text
/// committed entries --> ReplicatedState::apply, for each command
///                   --> commit the write batch, with the id of its last entry
///                   --> publish the new revisions
///                   --> send events to watchers and replies to callers
///                   --> wake each net thread that got something, once
/// ```
///
/// Invariant: a revision is written to the database before it is published, and published before a watcher or caller
/// learns of it.
pub struct Applier {
    published: Arc<Published>,
    progress: AppliedProgress,
    /// A write batch that takes longer is logged and counted as slow.
    slow_after: Duration,
    writer: Writer,
    state: ReplicatedState,
    /// The last applied entry.
    last: Option<LogId>,
    /// This member's log. It may be behind `last`, because a quorum of other members can commit an entry.
    log: Option<Wal>,
    /// Where the log may end although the state is newer, see [`Applied::log_end`].
    log_end: Option<u64>,
    /// Where the log ended at the start. Entries before this index are being replayed after a restart.
    replay_end: u64,
    /// Whether a write batch is open. The fields from here to `replies` belong to it.
    is_open: bool,
    opened: Instant,
    commands: u64,
    command_bytes: u64,
    base_revision: i64,
    replies: Vec<(Box<ReplyTo>, BatchReplies)>,
    /// Memory for large replies that their callers have not taken.
    reply_budget: Arc<Budget>,
    /// Reused for the commands of each entry.
    decoded: Vec<(Option<Identity>, Command)>,
    /// For each net thread, by number: whether to wake it. Reused for each write batch.
    wakes: Vec<bool>,
}

impl Applier {
    /// Creates the applier, which changes the database through `writer`. Loads users, members and alarms from the
    /// database and stores them in `published`. The applier reports its applied index to Raft through `progress`.
    pub fn open(writer: Writer, published: Arc<Published>, progress: AppliedProgress) -> Result<Self> {
        let state = ReplicatedState::open(writer.keyspace())?;
        published.publish_auth(Arc::new(state.auth().clone()));
        let last = writer.keyspace().applied();
        let (base_revision, wakes) = (writer.latest_revision(), vec![false; published.mailboxes.len()]);
        let log_end = writer.keyspace().log_end()?;
        let applier = Self {
            published,
            progress,
            slow_after: Duration::MAX,
            writer,
            state,
            last,
            log: None,
            log_end,
            replay_end: 0,
            is_open: false,
            opened: Instant::now(),
            commands: 0,
            command_bytes: 0,
            base_revision,
            replies: Vec::new(),
            reply_budget: reply_memory::budget(),
            decoded: Vec::new(),
            wakes,
        };
        applier.publish_tables();
        Ok(applier)
    }

    /// Sets how long a write batch may take before it counts as slow.
    pub fn warn_above(&mut self, slow_after: Duration) {
        self.slow_after = slow_after;
    }

    /// Called at the start. `installed` is the last entry of the snapshot that the state comes from, or `None` if the
    /// state comes from no snapshot. After a member installs a snapshot, it resets its Raft log to continue after that
    /// snapshot. If no entry was applied after `installed`, the member may have crashed before this reset.
    /// [`Applier::applied`] then tells Raft to accept a log that ends before `installed`.
    pub fn set_installed_snapshot(&mut self, installed: Option<LogId>) {
        if installed.is_some() && installed == self.last {
            self.log_end = Some(0);
        }
    }

    /// Gives the applier this member's Raft log. Other members can commit an entry, so this member may apply the entry
    /// before its own log has synced it. The write batch then records where the durable part of the log ends. At a
    /// restart, the log may end before the last applied entry. The record then shows whether the log was only behind or
    /// has lost entries. Call this function before the first entry is applied. Without this call, the applier assumes
    /// that the log has synced every applied entry.
    pub fn follow_log(&mut self, log: Wal) {
        self.replay_end = log.durable_end();
        self.log = Some(log);
    }

    /// Returns the last applied entry and the membership. Raft resumes from these two values. Both are durable if this
    /// applier has not applied an entry yet.
    pub fn applied(&self) -> Applied {
        Applied { id: self.last, membership: self.state.members().membership(), log_end: self.log_end }
    }

    /// Replaces the state by a snapshot, which is a later state of the same history. Running reads continue on the old
    /// state. Watchers get no events here for the revisions between the two states. They read those revisions from the
    /// MVCC history, or learn that the revisions are compacted.
    pub fn install(&mut self, received: Received) -> Result<()> {
        self.commit_batch(Waiting::Allowed)?;
        let begun = Instant::now();
        let keyspace = self.writer.keyspace().clone();
        let before = keyspace.current_revision();
        // From here on, a restart finds the new state.
        let live = keyspace.backend().open_copy(&received.install()?, CopyMode::ReadWrite)?;
        // Permissions must be published before the data that was written under them. Replacing the keyspace publishes
        // the data, so the tables are first read through a temporary keyspace.
        let (aside, writer) = Keyspace::open(live.clone())?;
        self.state = ReplicatedState::open(&aside)?;
        drop((aside, writer));
        let auth = self.state.auth();
        if auth.revision() != self.published.auth.load().revision() {
            // Some tokens may have been revoked meanwhile, and the snapshot does not contain tokens.
            self.published.tokens.drop_all();
        }
        self.published.publish_auth(Arc::new(auth.clone()));
        self.writer = self.published.size.replace_and_measure(&keyspace, || keyspace.replace(live))?;
        (self.last, self.log_end) = (keyspace.applied(), Some(0));
        log_lines::alarms(&self.published, &self.state.alarms().list());
        log_lines::members(&self.published, &self.state.members().list().members);
        self.publish_tables();
        let revision = keyspace.current_revision();
        self.base_revision = revision;
        for mailbox in &self.published.mailboxes {
            mailbox.leave_out(revision);
            mailbox.wake();
        }
        self.published.activity.note();
        let took_ms = begun.elapsed().as_millis() as u64;
        tracing::info!(before, revision, took_ms, "applied snapshot");
        Ok(())
    }

    /// Applies `entries`, publishes the result, and sends events and replies. Puts the entries into one write batch,
    /// and begins another only when a batch grows too large. An error stops the member. In that case no part of the
    /// unfinished write batch has been published.
    pub fn step(&mut self, entries: impl IntoIterator<Item = Committed>) -> Result<()> {
        // `step_at_once` may have left a write batch that the backend did not take.
        self.commit_batch(Waiting::Allowed)?;
        for entry in entries {
            if let EntryBody::Commands { bytes, .. } = &entry.body {
                self.decode(entry.id, bytes)?;
                self.writer.read_ahead(self.decoded.iter().filter_map(|(_, command)| written_key(command)).cloned())?;
            }
            self.apply_entry(entry)?;
            let writer = &self.writer;
            if writer.batch_bytes() >= WRITE_BATCH_BYTES_MAX || writer.counted_changes() >= COUNTED_CHANGES_MAX {
                self.commit_batch(Waiting::Allowed)?;
            }
        }
        self.commit_batch(Waiting::Allowed).map(drop)
    }

    /// As [`Applier::step`], for a thread that must neither wait for a disk nor work for long. Takes entries from the
    /// front of `entries` while that is possible. Returns whether everything is done. Otherwise the next call must be
    /// one of `step`, with the entries that are left, even if there are none.
    pub fn step_at_once(&mut self, entries: &mut VecDeque<Committed>) -> Result<bool> {
        let bytes_of = |entry: &Committed| match &entry.body {
            EntryBody::Commands { bytes, .. } => bytes.len(),
            EntryBody::Blank | EntryBody::Membership(_) => usize::MAX,
        };
        if entries.iter().map(bytes_of).fold(0, usize::saturating_add) > quick::BYTES_MAX {
            return Ok(false);
        }
        let mut keys_left = quick::KEYS_MAX;
        while let Some(Committed { id, body: EntryBody::Commands { bytes, .. } }) = entries.front()
            && command::count(bytes) <= keys_left
        {
            self.decode(*id, bytes)?;
            let (mut keys, checks_leases) = (quick::Keys::new(), self.state.auth().is_enabled());
            let is_quick = self.decoded.iter().all(|(_, command)| quick::is_quick(command, checks_leases, &mut keys));
            let used = keys.len().max(self.decoded.len());
            if !is_quick || used > keys_left || !self.writer.read_ahead_at_once(keys.into_iter())? {
                break;
            }
            keys_left -= used;
            self.apply_entry(entries.pop_front().expect("it was looked at"))?;
        }
        Ok(self.commit_batch(Waiting::Forbidden)? && entries.is_empty())
    }

    /// Puts the commands of the entry `id` into `decoded`.
    fn decode(&mut self, id: LogId, bytes: &Bytes) -> Result<()> {
        self.decoded.clear();
        for command in command::commands(bytes.clone()) {
            let broken = |error: Error| StorageError::Invariant { what: format!("entry {id}: {error}") };
            self.decoded.push(command.map_err(broken)?);
        }
        Ok(())
    }

    /// Applies an entry, whose commands must be in `decoded`.
    fn apply_entry(&mut self, entry: Committed) -> Result<()> {
        // A gap would lose acknowledged writes, and a repetition would apply them twice. An empty state accepts any
        // first entry, because only raft knows where its log begins.
        if let Some(last) = self.last.filter(|last| entry.id.index != last.index + 1) {
            let what = format!("apply was given entry {} after entry {last}", entry.id);
            return Err(StorageError::Invariant { what });
        }
        if !self.is_open {
            self.open_batch();
        }
        match entry.body {
            EntryBody::Blank => {}
            EntryBody::Membership(bytes) => self.state.set_membership(&mut self.writer, bytes)?,
            EntryBody::Commands { bytes, waiter } => self.apply_commands(entry.id, bytes, waiter)?,
        }
        self.last = Some(entry.id);
        Ok(())
    }

    fn apply_commands(&mut self, id: LogId, bytes: Bytes, waiter: Option<Box<dyn Waiter>>) -> Result<()> {
        self.command_bytes += bytes.len() as u64;
        self.state.begin_entry(id);
        let mut commands = std::mem::take(&mut self.decoded);
        let mut results = Vec::with_capacity(if waiter.is_some() { commands.len() } else { 0 });
        let mut last = Instant::now();
        for (identity, command) in commands.drain(..) {
            let (operation, line) = (counts::operation(&command), AuthLine::of(&command));
            let result = self.state.apply(&mut self.writer, identity.as_ref(), command)?;
            if let Some(line) = line.filter(|_| result.is_ok()) {
                line.log();
            }
            let now = Instant::now();
            self.commands += 1;
            let counters = &self.published.counters;
            // As in etcd, compacting a revision that is already compacted counts as a success.
            let has_succeeded = matches!(result, Ok(_) | Err(Error::Compacted));
            counters.applied(operation, has_succeeded, now - last);
            match &result {
                Ok(Reply::Compact(_)) => counters.compacted(now - last, unix_secs()),
                Ok(reply) => counts::count(counters, reply),
                Err(_) => {}
            }
            last = now;
            if waiter.is_some() {
                results.push(reply_memory::reserve(result, &self.reply_budget));
            }
        }
        self.decoded = commands;
        self.keep_replies(id, waiter, results)
    }

    /// Keeps the replies of an entry until its write batch is committed.
    fn keep_replies(&mut self, id: LogId, waiter: Option<Box<dyn Waiter>>, results: Vec<Answer>) -> Result<()> {
        let Some(waiter) = waiter else { return Ok(()) };
        let to = (waiter as Box<dyn Any>).downcast::<ReplyTo>();
        let to =
            to.map_err(|_| StorageError::Invariant { what: format!("entry {id} has a waiter of unknown type") })?;
        let batch = to.batch;
        self.replies.push((to, BatchReplies { batch, results: Ok(results) }));
        Ok(())
    }

    /// Opens the next write batch. Events are collected only if a net thread has watchers. A net thread that gets its
    /// first watcher later reads the events from history.
    fn open_batch(&mut self) {
        self.is_open = true;
        self.opened = Instant::now();
        self.commands = 0;
        self.command_bytes = 0;
        self.base_revision = self.writer.latest_revision();
        self.state.set_wants_events(self.published.mailboxes.iter().any(|mailbox| mailbox.wants_events()));
    }

    /// Commits the open write batch, publishes it, and sends its events and replies. The order matters. Returns
    /// false if the batch stays open, because the commit would have to wait.
    fn commit_batch(&mut self, waiting: Waiting) -> Result<bool> {
        let (true, Some(last)) = (self.is_open, self.last) else { return Ok(true) };
        let committing = Instant::now();
        let log_end = self.log.as_ref().map_or(u64::MAX, Wal::durable_end);
        if !self.writer.commit_with_log(last, log_end, waiting)? {
            return Ok(false);
        }
        self.log_end = (log_end <= last.index).then_some(log_end);
        let effects = self.state.take_effects();
        self.publish_auth(effects.auth, effects.tokens);
        self.writer.publish();
        self.publish_size();
        self.measure(committing, effects.put_bytes);
        self.published.counters.deletes.add(effects.keys_revoked);
        if let Some(alarms) = effects.alarms {
            log_lines::alarms(&self.published, &alarms);
            self.published.alarms.store(alarms);
        }
        if let Some(members) = effects.members {
            log_lines::members(&self.published, &members.members);
            self.published.publish_members(members);
        }
        if let Some(journals) = effects.journals {
            self.published.journals.store(journals);
        }
        if effects.has_bookmark_ended {
            self.published.bookmark_ended.send_replace(());
        }
        for change in effects.leases {
            let counters = &self.published.counters;
            match change {
                LeaseChange::Granted(lease) => counters.granted(lease.ttl_secs),
                LeaseChange::Revoked(_) => counters.leases_revoked.add(1),
                LeaseChange::Checkpointed(_) => {}
            }
            self.published.leases.push(change);
        }
        self.published.add_applied_bytes(self.command_bytes);
        self.publish_applied();
        self.send_events(if effects.are_events_left_out { Vec::new() } else { effects.events });
        self.send_replies();
        self.published.activity.note();
        self.is_open = false;
        Ok(true)
    }

    /// Publishes changes of tokens and permissions. This comes before the data that was written under them. Tokens come
    /// before the table: a revoked token must not be valid for the new table.
    fn publish_auth(&self, table: Option<Arc<AuthTable>>, changes: Vec<TokenChange>) {
        let tokens = &self.published.tokens;
        for change in changes {
            match change {
                TokenChange::Assigned { token, user, index, unix_ms } if index < self.replay_end && unix_ms > 0 => {
                    tokens.assign_simple_at(&token, &user, unix_ms);
                }
                TokenChange::Assigned { token, user, .. } => tokens.assign_simple(&token, &user),
                TokenChange::UserDropped(user) => tokens.drop_user(&user),
                TokenChange::AllDropped => tokens.drop_all(),
            }
        }
        if let Some(table) = table {
            self.published.publish_auth(table);
        }
    }

    /// Publishes all tables but users and roles, and then the applied index. Asks the lessor, which keeps the deadlines
    /// of leases, to read the lease table again.
    fn publish_tables(&self) {
        self.published.alarms.store(self.state.alarms().list());
        self.published.publish_members(self.state.members().list());
        self.published.journals.store(self.state.journal_ranges());
        self.publish_size();
        self.published.leases.request_reload();
        self.published.bookmark_ended.send_replace(());
        self.publish_applied();
    }

    fn publish_size(&self) {
        let bytes = EMPTY_STORE_BYTES + self.writer.latest_bytes() + self.state.lease_bytes();
        self.published.size.set_data(bytes, self.state.held_bytes());
    }

    fn publish_applied(&self) {
        if let Some(last) = self.last {
            self.published.set_applied(last);
            self.progress.set(last.index);
        }
    }

    /// Counts a write batch, and logs a slow one. The message must not contain keys or values, which may be secret.
    fn measure(&self, committing: Instant, put_bytes: u64) {
        let (counters, now) = (&self.published.counters, Instant::now());
        counters.put_bytes.add(put_bytes);
        counters.committed(now - committing);
        let took = now - self.opened;
        if took > self.slow_after {
            counters.slow.add(1);
            let (commands, bytes, commit) = (self.commands, self.command_bytes, now - committing);
            tracing::warn!(
                ?took, "expected-duration" = ?self.slow_after, commands, bytes, ?commit, "apply request took too long"
            );
        }
    }

    /// Sends events to the net threads that have watchers, and notes which threads to wake.
    fn send_events(&mut self, events: Vec<Event>) {
        let last_revision = self.writer.latest_revision();
        let batch = (!events.is_empty()).then(|| {
            let events_bytes: usize = events.iter().map(|event| event.byte_len() + size_of::<Event>()).sum();
            // Keys and values are slices of the log entries, and each slice keeps its whole entry in memory.
            let bytes = events_bytes.max(self.command_bytes as usize);
            Arc::new(AppliedBatch { first_revision: self.base_revision + 1, last_revision, events, bytes })
        });
        let has_changed = last_revision > self.base_revision;
        for (mailbox, wake) in self.published.mailboxes.iter().zip(&mut self.wakes) {
            *wake = mailbox.wants_applied();
            *wake |= match &batch {
                Some(batch) => mailbox.push_applied(batch),
                // The events were left out, or the thread has got its first watcher after this write batch was opened.
                None => has_changed && mailbox.leave_out(last_revision),
            };
        }
    }

    /// Sends the replies, and wakes the net threads.
    fn send_replies(&mut self) {
        for (to, replies) in self.replies.drain(..) {
            if let Some(clock) = &to.clock {
                clock.stamp(|times| &mut times.applied);
            }
            to.mailbox.push_replies(replies);
            match self.published.mailboxes.iter().position(|mailbox| Arc::ptr_eq(mailbox, &to.mailbox)) {
                Some(thread) => self.wakes[thread] = true,
                None => to.mailbox.wake(),
            }
        }
        let woken = self.published.mailboxes.iter().zip(&self.wakes).filter(|(_, wake)| **wake);
        woken.for_each(|(mailbox, _): (&Arc<Mailbox>, _)| mailbox.wake());
    }
}

/// The single key that a command probably writes, to be read ahead with those of other commands. Keys that are only
/// compared are left out, because no bound limits their memory.
fn written_key(command: &Command) -> Option<&Bytes> {
    let txn = match command {
        Command::Put(put) => return Some(&put.key),
        Command::Txn(txn) => txn,
        _ => return None,
    };
    // Transactions with several operations are left out: they may write none of their keys, and the records of all keys
    // would take memory at once.
    let [op] = &txn.success[..] else { return None };
    match &op.request {
        Some(Op::RequestPut(put)) => Some(&put.key),
        Some(Op::RequestDeleteRange(delete)) if delete.range_end.is_empty() => Some(&delete.key),
        _ => None,
    }
}
