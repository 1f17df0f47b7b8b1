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
pub mod registry;
mod replies;
mod space;
#[deny(clippy::disallowed_methods, reason = "all members must get the same state")]
pub mod state;
mod tenants;
mod thread;
mod warm;

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::command::{self, Command, Identity};
use daymark_core::error::Error;
use daymark_core::machine::unix_secs;
use daymark_core::memory::Use;
use daymark_core::request::Reply;
use daymark_raft::{Applied, AppliedProgress, Committed, EntryBody, Waiter};
use daymark_storage::backend::CopyMode;
use daymark_storage::mvcc::times::Clock;
use daymark_storage::mvcc::{Keyspace, Waiting, Writer};
use daymark_storage::snapshot::Received;
use daymark_storage::wal::Wal;
use daymark_storage::{LogId, Result, StorageError};

use crate::published::Published;
use crate::published::mailbox::{Answer, BatchOutcome, BatchReplies, JoinedReplyTo, Mailbox, ReplyTo};

use log_lines::AuthLine;
use registry::Registry;
use space::Space;
use state::ReplicatedState;
use tenants::Tenants;
pub use thread::{ApplyQueue, start};

/// A write batch is committed once count-only range reads have looked at this many of its changes. Each such read
/// may look at all changes, so a larger batch would make them slow.
const COUNTED_CHANGES_MAX: usize = 1 << 16;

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
    batch_bytes_max: usize,
    /// The store outside the tenants. Its writer commits for all.
    zero: Space,
    tenants: Tenants,
    /// The time that leaders have put into the log.
    clock: Clock,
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
    /// See [`JoinedReplyTo::guard`].
    guards: Vec<Box<dyn Send>>,
    replies: Vec<(ReplyTo, Vec<Answer>)>,
    /// Reused for the commands of each entry.
    decoded: Vec<(Option<Identity>, Command)>,
    /// For each net thread, by number: whether to wake it. Reused for each write batch.
    wakes: Vec<bool>,
}

impl Applier {
    /// Creates the applier, which changes the database through `writer`. Loads users, members and alarms from the
    /// database and stores them in `published`. The applier reports its applied index to Raft through `progress`.
    pub fn open(writer: Writer, published: Arc<Published>, progress: AppliedProgress) -> Result<Self> {
        let (last, log_end) = (writer.keyspace().applied(), writer.keyspace().log_end()?);
        let (zero, wakes) = (Space::open(writer, published.clone())?, vec![false; published.mailboxes.len()]);
        let tenants = Tenants::open(&zero)?;
        let applier = Self {
            published,
            progress,
            slow_after: Duration::MAX,
            batch_bytes_max: Use::WriteBatch.bytes(),
            clock: Clock::open(zero.writer.keyspace())?,
            zero,
            tenants,
            last,
            log: None,
            log_end,
            replay_end: 0,
            is_open: false,
            opened: Instant::now(),
            commands: 0,
            command_bytes: 0,
            guards: Vec::new(),
            replies: Vec::new(),
            decoded: Vec::new(),
            wakes,
        };
        applier.publish_members_and_applied();
        Ok(applier)
    }

    /// The tenants, for the other threads.
    pub fn registry(&self) -> Arc<Registry> {
        self.tenants.registry.clone()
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
        self.published.diagnosis.follow_log(log.clone());
        self.log = Some(log);
    }

    /// Returns the last applied entry and the membership. Raft resumes from these two values. Both are durable if this
    /// applier has not applied an entry yet.
    pub fn applied(&self) -> Applied {
        Applied { id: self.last, membership: self.zero.state.members().membership(), log_end: self.log_end }
    }

    /// Replaces the state by a snapshot, which is a later state of the same history. Running reads continue on the old
    /// state. Watchers get no events here for the revisions between the two states. They read those revisions from the
    /// MVCC history, or learn that the revisions are compacted.
    pub fn install(&mut self, received: Received) -> Result<()> {
        self.commit_batch(Waiting::Allowed)?;
        let begun = Instant::now();
        let keyspace = self.zero.writer.keyspace().clone();
        let before = keyspace.current_revision();
        // From here on, a restart finds the new state.
        let live = keyspace.backend().open_copy(&received.install()?, CopyMode::ReadWrite)?;
        // Permissions must be published before the data that was written under them. Replacing the keyspace publishes
        // the data, so the tables are first read through a temporary keyspace.
        let (aside, writer) = Keyspace::open(live.clone())?;
        (self.zero.state, self.clock) = (ReplicatedState::open(&aside)?, Clock::open(&aside)?);
        drop((aside, writer));
        let auth = self.zero.state.auth();
        if auth.revision() != self.published.auth.load().revision() {
            // Some tokens may have been revoked meanwhile, and the snapshot does not contain tokens.
            self.published.tokens.drop_all();
        }
        self.published.publish_auth(Arc::new(auth.clone()));
        self.zero.writer = self.published.size.replace_and_measure(&keyspace, || keyspace.replace(live))?;
        (self.last, self.log_end) = (keyspace.applied(), Some(0));
        log_lines::alarms(&self.published, &self.zero.state.alarms().list());
        log_lines::members(&self.published, &self.zero.state.members().list().members);
        self.zero.publish_tables();
        self.tenants.reopen(&self.zero)?;
        self.publish_members_and_applied();
        let revision = keyspace.current_revision();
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
        let (mut entries, mut warmed) = (Vec::from_iter(entries).into_iter(), 0_usize);
        while let Some(entry) = entries.next() {
            if warmed == 0 && self.zero.writer.are_reads_slow() {
                let is_watched =
                    |key: &[u8]| self.published.mailboxes.iter().any(|mailbox| mailbox.wants_previous(key));
                let next = std::iter::once(&entry).chain(entries.as_slice());
                warmed = warm::entries(self.zero.writer.keyspace(), next, is_watched);
            }
            warmed = warmed.saturating_sub(1);
            if let EntryBody::Commands { bytes, .. } = &entry.body {
                self.decode(entry.id, bytes)?;
                self.zero
                    .writer
                    .read_ahead(self.decoded.iter().filter_map(|(_, command)| written_key(command)).cloned())?;
            }
            self.apply_entry(entry)?;
            let (writer, tenants) = (&self.zero.writer, &self.tenants);
            if writer.batch_bytes() + tenants.batch_bytes >= self.batch_bytes_max
                || writer.counted_changes() + tenants.counted_changes >= COUNTED_CHANGES_MAX
                || writer.has_values_to_separate()
                || self.zero.state.previous_bytes_left.min(tenants.previous_bytes_left) <= self.batch_bytes_max / 2
                || tenants.ends_batch()
                || self.zero.state.has_news()
            {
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
            let (mut keys, checks_leases) = (quick::Keys::new(), self.zero.state.auth().is_enabled());
            let (mut is_quick, mut of_tenants) = (true, 0);
            for (_, command) in &self.decoded {
                is_quick = match command {
                    Command::InTenant(id, command) => {
                        self.tenants.prepare_quick(*id, command)?.map(|keys| of_tenants += keys).is_some()
                    }
                    command => quick::is_quick(command, checks_leases, &mut keys),
                };
                if !is_quick {
                    break;
                }
            }
            let used = (keys.len() + of_tenants).max(self.decoded.len());
            if !is_quick || used > keys_left || !self.zero.writer.read_ahead_at_once(keys.into_iter())? {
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
            EntryBody::Membership(bytes) => self.zero.state.set_membership(&mut self.zero.writer, bytes)?,
            EntryBody::Commands { bytes, waiter } => self.apply_commands(entry.id, bytes, waiter)?,
        }
        self.last = Some(entry.id);
        Ok(())
    }

    fn apply_commands(&mut self, id: LogId, bytes: Bytes, waiter: Option<Box<dyn Waiter>>) -> Result<()> {
        self.command_bytes += bytes.len() as u64;
        if let [(_, Command::LeaseCheckpoint(stamp))] = &self.decoded[..]
            && stamp.unix_secs != 0
        {
            self.clock.set(&mut self.zero.writer, stamp.term, stamp.unix_secs);
            return Ok(());
        }
        let unix_secs_of_entry = self.clock.in_term(id.term);
        self.zero.state.begin_entry(id);
        self.zero.state.unix_secs = unix_secs_of_entry;
        let mut commands = std::mem::take(&mut self.decoded);
        let mut results = Vec::with_capacity(if waiter.is_some() { commands.len() } else { 0 });
        let mut last = Instant::now();
        for (identity, command) in commands.drain(..) {
            let (operation, line) = (counts::operation(&command), AuthLine::of(&command));
            let who = identity.as_ref();
            let mut in_tenant = None;
            let result = match command {
                Command::InTenant(tenant, command) => {
                    in_tenant = Some(tenant);
                    self.tenants.apply_in(tenant, (id, unix_secs_of_entry), who, *command)?
                }
                Command::Tenants(_) => self.tenants.administer(&mut self.zero, who, command)?,
                _ => match self.tenants.directory.permits(&command) {
                    Ok(()) => self.zero.state.apply(&mut self.zero.writer, who, command)?,
                    Err(error) => Err(error),
                },
            };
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
                results.push(match result {
                    Ok(reply) if replies::has_pairs(&reply) => match in_tenant {
                        Some(tenant) => self.tenants.change(tenant, |space| replies::prepare(reply, space))?,
                        None => replies::prepare(reply, &mut self.zero),
                    },
                    result => result.into(),
                });
            }
        }
        self.decoded = commands;
        self.keep_replies(id, waiter, results)
    }

    /// Keeps the replies of an entry until its write batch is committed.
    fn keep_replies(&mut self, id: LogId, waiter: Option<Box<dyn Waiter>>, results: Vec<Answer>) -> Result<()> {
        let Some(waiter) = waiter else { return Ok(()) };
        match (waiter as Box<dyn Any>).downcast::<ReplyTo>().map_err(|other| other.downcast::<JoinedReplyTo>()) {
            Ok(to) => self.replies.push((*to, results)),
            Err(Ok(joined)) => {
                let mut results = results.into_iter();
                self.replies
                    .extend(joined.parts.into_iter().map(|(to, count)| (to, results.by_ref().take(count).collect())));
                self.guards.push(joined.guard);
            }
            Err(Err(_)) => {
                return Err(StorageError::Invariant { what: format!("entry {id} has a waiter of unknown type") });
            }
        }
        Ok(())
    }

    /// Opens the next write batch.
    fn open_batch(&mut self) {
        self.is_open = true;
        self.opened = Instant::now();
        self.commands = 0;
        self.command_bytes = 0;
        self.zero.state.previous_bytes_left = self.batch_bytes_max;
        self.tenants.previous_bytes_left = self.batch_bytes_max;
        self.zero.begin_batch();
    }

    /// Commits the open write batch, publishes it, and sends its events and replies. The order matters. Returns
    /// false if the batch stays open, because the commit would have to wait.
    fn commit_batch(&mut self, waiting: Waiting) -> Result<bool> {
        let (true, Some(last)) = (self.is_open, self.last) else { return Ok(true) };
        let committing = Instant::now();
        let log_end = self.log.as_ref().map_or(u64::MAX, Wal::durable_end);
        let has_tenants = self.tenants.is_in_batch();
        if has_tenants {
            self.tenants.commit_into(&mut self.zero.writer)?;
        }
        if !self.zero.writer.commit_with_log(last, log_end, waiting)? {
            return Ok(false);
        }
        self.log_end = (log_end <= last.index).then_some(log_end);
        let events = self.zero.publish(self.replay_end);
        if has_tenants {
            self.tenants.publish(self.replay_end)?;
        }
        self.measure(committing);
        self.published.add_applied_bytes(self.command_bytes);
        self.publish_applied();
        for (mailbox, wake) in self.published.mailboxes.iter().zip(&mut self.wakes) {
            *wake = mailbox.wants_applied();
        }
        // Keys and values are slices of the log entries, and each slice keeps its whole entry in memory.
        self.zero.send_events(events, self.command_bytes as usize, |thread| self.wakes[thread] = true);
        self.send_replies();
        self.published.activity.note();
        self.is_open = false;
        Ok(true)
    }

    fn publish_members_and_applied(&self) {
        self.published.publish_members(self.zero.state.members().list());
        self.publish_applied();
    }

    fn publish_applied(&self) {
        if let Some(last) = self.last {
            self.published.set_applied(last);
            self.progress.set(last.index);
        }
    }

    /// Counts a write batch, and logs a slow one. The message must not contain keys or values, which may be secret.
    fn measure(&self, committing: Instant) {
        let (counters, now) = (&self.published.counters, Instant::now());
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

    /// Sends the replies, and wakes the net threads.
    fn send_replies(&mut self) {
        self.guards.clear();
        for (to, results) in self.replies.drain(..) {
            if let Some(clock) = &to.clock {
                clock.stamp(|times| &mut times.applied);
            }
            to.mailbox.push_replies(BatchReplies { batch: to.batch, outcome: BatchOutcome::Applied(results) });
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
