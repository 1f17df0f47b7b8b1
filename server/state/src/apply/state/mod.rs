//! The replicated state machine: what each command does to the keys, leases, alarms, members, users and bookmarks. A
//! command is a write request in the raft log. It comes from a client or from a member. The apply thread passes each
//! committed command to [`ReplicatedState::apply`], which returns the reply and adds the changes to the open write
//! batch of the backend (the database). A bookmark is a named position from which a watch can resume.
//!
//! The same commands in the same order must give the same state and the same replies on every member, no matter how the
//! commands are grouped into write batches. So this module uses no clock, no random numbers and no configuration.
//!
//! Reading order: this file, `txn`, then the tables [`lease`], [`alarms`], [`members`], [`auth`] and [`bookmarks`].

pub mod alarms;
pub mod auth;
pub mod bookmarks;
pub mod directory;
pub mod fence;
mod fill;
pub mod lease;
mod lease_permissions;
pub mod members;
mod names;
pub mod rows;
mod txn;
mod writes;

pub(super) use writes::ReplyMeter;

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use daymark_core::command::{
    BookmarkCommand, Command, FormatStep, Identity, LeaseCheckpoint, LeaseExpire, MemberPeerUrls,
};
use daymark_core::error::Error;
use daymark_core::request::Reply;
use daymark_storage::mvcc::layout::FORMAT_VERSION_MAX;
use daymark_storage::mvcc::times::Times;
use daymark_storage::mvcc::{ENTRY_BYTES, Event, Keyspace, ReadError, TxnOptions, WriteTxn, Writer};
use daymark_storage::{LogId, Result, StorageError};

use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use prost::Message;

use crate::auth::authorize;
use crate::auth::table::AuthTable;
use crate::published::headers::header;
use crate::published::journals::JournalRanges;
use crate::published::leases::{LeaseChange, LeaseRecord};
use crate::published::mailbox::{self, CommandResult, Mailbox};
use crate::published::members::MemberList;
use crate::query;

use alarms::Alarms;
use auth::{Auth, TokenChange};
use bookmarks::Bookmarks;
use lease::{LeaseMove, LeaseTable};
use lease_permissions::LeasePermissions;
use members::Members;

/// Why a command failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The client gets this error. It is the same on every member.
    Client(Error),
    /// Storage failed, or an invariant is broken. This stops the member.
    Member(StorageError),
}

/// The result of a command, or of a part of it.
pub(super) type Outcome<T> = std::result::Result<T, Failure>;

/// What the commands of one write batch have changed. The apply thread commits the batch and passes these effects on to
/// watchers, metrics and other threads.
#[derive(Default)]
pub struct Effects {
    /// Changes of keys, in order. Empty unless [`ReplicatedState::set_wants_events`] asked for them.
    pub events: Vec<Event>,
    /// The compact revision before and after the last compactions, if nothing else has raised it between them.
    pub compacted: Option<(i64, i64)>,
    /// Bytes of keys and values that were put.
    pub put_bytes: u64,
    /// The number of keys that were deleted because their lease ended.
    pub keys_revoked: u64,
    /// Changes of the lease table, in order.
    pub leases: Vec<LeaseChange>,
    /// The new alarms, if they have changed.
    pub alarms: Option<Arc<Vec<pb::AlarmMember>>>,
    /// The new member list, if it has changed.
    pub members: Option<Arc<MemberList>>,
    /// The new users and roles, if they have changed.
    pub auth: Option<Arc<AuthTable>>,
    /// Changes of etcd's "simple" auth tokens, in order.
    pub tokens: Vec<TokenChange>,
    /// Whether a bookmark was deleted, or became unusable ("lost") because it lagged too far.
    pub has_bookmark_ended: bool,
    /// Whether a bookmark was created, maybe in place of a lost one.
    pub has_new_bookmark: bool,
    /// The key ranges of the journals, if these ranges may have changed. A journal stores a copy of the events of one
    /// range for bookmarks.
    pub journals: Option<Arc<JournalRanges>>,
}

/// The state machine. It owns the replicated tables (leases, alarms, members, auth, bookmarks). Its methods change
/// these tables and the keyspace through a [`Writer`] that the caller passes in.
///
/// Invariants: the tables in memory equal those in the backend plus the open write batch; the newest version of a key
/// names its lease, and the lease table attaches the key to that lease only.
pub struct ReplicatedState {
    leases: LeaseTable,
    alarms: Alarms,
    members: Members,
    auth: Auth,
    bookmarks: Bookmarks,
    /// The log entry of the current command.
    entry: LogId,
    /// The time of the current command, or 0 if it has none. The caller sets it.
    pub(super) unix_secs: i64,
    times: Times,
    effects: Effects,
    wants_events: bool,
    /// Their watchers decide which previous values the events get. With `None`, they get all.
    pub(super) mailboxes: Option<Vec<Arc<Mailbox>>>,
    /// How many more bytes of separate values the events may get. The caller sets it for each write batch.
    pub(super) previous_bytes_left: usize,
    /// The most memory for the events of the keys that a write batch deletes, except those that journals need.
    pub(super) deleted_bytes_max: usize,
    /// The pairs in the reply to the last put, delete or transaction.
    pub(super) reply: ReplyMeter,
    /// Keys that the current command attaches to other leases. They are written after the command has succeeded.
    moves: Vec<LeaseMove>,
    lease_permissions: LeasePermissions,
    /// `None` for tenant zero, whose quota is a setting of each member.
    limits: Option<Limits>,
}

/// The replicated limits of a tenant.
#[derive(Copy, Clone, Debug)]
pub struct Limits {
    pub quota_bytes: u64,
    pub leases: u64,
}

/// What a store without keys counts against the quota. Tools divide by the size, and etcd's is never 0.
const EMPTY_STORE_BYTES: u64 = 4096;

impl ReplicatedState {
    /// Loads the tables that are stored in the backend of `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        Ok(Self {
            leases: LeaseTable::open(keyspace)?,
            alarms: Alarms::open(keyspace)?,
            members: Members::open(keyspace)?,
            auth: Auth::open(keyspace)?,
            bookmarks: Bookmarks::open(keyspace)?,
            entry: LogId::default(),
            unix_secs: 0,
            times: Times::open(keyspace)?,
            effects: Effects::default(),
            wants_events: true,
            mailboxes: None,
            previous_bytes_left: usize::MAX,
            deleted_bytes_max: usize::MAX,
            reply: ReplyMeter::default(),
            moves: Vec::new(),
            lease_permissions: LeasePermissions::default(),
            limits: None,
        })
    }

    /// Sets whether [`Effects::events`] is filled. Only watchers need the events.
    pub fn set_wants_events(&mut self, want: bool) {
        self.wants_events = want;
    }

    /// Tells the state machine which log entry the following commands belong to.
    pub fn begin_entry(&mut self, entry: LogId) {
        self.entry = entry;
    }

    /// Returns the effects that were collected since the last call.
    pub fn take_effects(&mut self) -> Effects {
        self.effects.auth = self.auth.take_changed();
        self.effects.has_bookmark_ended = self.bookmarks.take_ended();
        if self.bookmarks.take_new_journal() || self.effects.has_bookmark_ended {
            self.effects.journals = Some(self.journal_ranges());
        }
        mem::take(&mut self.effects)
    }

    /// Whether the open write batch changes alarms or members. The log tells how these differ from one batch to the next,
    /// so the batch has to end before the next entry can take the change back.
    pub fn has_news(&self) -> bool {
        self.effects.alarms.is_some() || self.effects.members.is_some()
    }

    /// What the keys of `writer` and the leases count against the quota.
    pub fn data_bytes(&self, writer: &Writer) -> u64 {
        EMPTY_STORE_BYTES + writer.latest_bytes() + self.leases.count() as u64 * ENTRY_BYTES
    }

    /// The number of leases, and whether there are bookmarks or their events.
    pub fn leases_and_bookmarks(&self) -> (u64, bool) {
        (self.leases.count() as u64, !self.bookmarks.is_empty())
    }

    /// The number of bookmarks that are lost.
    pub fn lost_bookmarks(&self) -> usize {
        self.bookmarks.lost_count()
    }

    /// Sets the limits of a tenant. If they are new and leave room, they end the alarm that the old quota has raised.
    pub fn set_limits(&mut self, writer: &mut Writer, limits: Limits) {
        let is_raised = self.limits.replace(limits).is_some_and(|old| old.quota_bytes < limits.quota_bytes);
        if is_raised && self.data_bytes(writer) + self.held_bytes() < limits.quota_bytes {
            self.set_no_space(writer, AlarmAction::Deactivate);
        }
    }

    /// The bytes of the events that bookmarks hold. They count against the quota.
    pub fn held_bytes(&self) -> u64 {
        self.bookmarks.held_bytes().unsigned_abs()
    }

    /// Returns the current users and roles.
    pub fn auth(&self) -> &AuthTable {
        self.auth.table()
    }

    /// Returns the active alarms.
    pub fn alarms(&self) -> &Alarms {
        &self.alarms
    }

    /// Returns the members of the cluster.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Returns the key ranges of the journals, which store copies of events for bookmarks.
    pub fn journal_ranges(&self) -> Arc<JournalRanges> {
        Arc::new(self.bookmarks.journal_ranges())
    }

    /// Applies a membership entry of the log. `bytes` is the membership as raft has encoded it.
    pub fn set_membership(&mut self, writer: &mut Writer, bytes: Bytes) -> Result<()> {
        self.members.set_membership(writer, bytes)?;
        self.effects.members = Some(self.members.list());
        Ok(())
    }

    /// Applies one command on behalf of the user `identity`, which is `None` if the request carried no identity.
    ///
    /// The outer error is a failure of storage, which stops the member. The inner result goes to the client: either the
    /// reply or the reason for a refusal. The header of the reply contains only the revision. A refused command changes
    /// nothing.
    pub fn apply(
        &mut self,
        writer: &mut Writer,
        identity: Option<&Identity>,
        command: Command,
    ) -> Result<CommandResult> {
        match self.try_apply(writer, identity, command) {
            Ok(reply) => Ok(Ok(reply)),
            Err(Failure::Client(error)) => Ok(Err(error)),
            Err(Failure::Member(error)) => Err(error),
        }
    }

    fn try_apply(&mut self, writer: &mut Writer, identity: Option<&Identity>, command: Command) -> Outcome<Reply> {
        // As in etcd, an alarm is reported before a missing permission.
        self.check_alarms(&command)?;
        self.check_permission(writer, identity, &command)?;
        if let Some(limits) = self.limits {
            self.check_limits(writer, limits, &command)?;
        }
        match command {
            Command::Put(put) => {
                let mut meter = ReplyMeter::default();
                let (prev_kv, revision) =
                    self.write(writer, |txn, leases, moves| writes::put_alone(txn, put, leases, moves, &mut meter))?;
                self.reply = meter;
                Ok(Reply::Put(pb::PutResponse { header: header(revision), prev_kv }))
            }
            Command::DeleteRange(delete) => {
                let mut meter = ReplyMeter::default();
                let (mut response, revision) =
                    self.write(writer, |txn, _, moves| writes::delete(txn, &delete, moves, &mut meter))?;
                (self.reply, response.header) = (meter, header(revision));
                Ok(Reply::DeleteRange(response))
            }
            Command::Txn(request) => {
                let (compact_revision, mut meter) = (writer.latest_compact_revision(), ReplyMeter::default());
                let (mut response, revision) = self.write(writer, |txn, leases, moves| {
                    txn::execute(txn, request, leases, compact_revision, moves, &mut meter)
                })?;
                (self.reply, response.header) = (meter, header(revision));
                Ok(Reply::Txn(response))
            }
            Command::Compact(compact) => {
                let before = writer.latest_compact_revision();
                writer.compact(compact.revision)?;
                let from = self.effects.compacted.filter(|(_, to)| *to == before).map_or(before, |(from, _)| from);
                self.effects.compacted = Some((from, compact.revision));
                Ok(Reply::Compact(pb::CompactionResponse { header: header(writer.latest_revision()) }))
            }
            Command::LeaseGrant(grant) => self.lease_grant(writer, &grant),
            Command::LeaseRevoke(revoke) => self.lease_revoke(writer, revoke.id),
            Command::LeaseExpire(expire) => self.lease_expire(writer, &expire),
            Command::LeaseCheckpoint(checkpoint) => self.lease_checkpoint(writer, &checkpoint),
            Command::Alarm(alarm) => {
                let (alarms, has_changed) = self.alarms.apply(writer, &alarm);
                if has_changed {
                    self.effects.alarms = Some(self.alarms.list());
                }
                Ok(Reply::Alarm(pb::AlarmResponse { header: header(writer.latest_revision()), alarms }))
            }
            Command::MemberAttributes(attributes) => {
                self.members.set_attributes(writer, attributes);
                let members = self.members_changed();
                Ok(Reply::MemberList(pb::MemberListResponse { header: header(0), members }))
            }
            Command::MemberUpdate(update) => self.member_update(writer, update),
            Command::Format(step) => format_step(writer, step),
            Command::Auth(command) => {
                Ok(self.auth.apply(writer, command, self.entry.index, &mut self.effects.tokens)?)
            }
            Command::Bookmark(command) => self.bookmark(writer, identity, command),
            // The applier does not pass these on.
            Command::Tenants(_) | Command::InTenant(..) => Err(Error::NotInTenant.into()),
        }
    }

    /// Adds whole revisions of another store to its copy, and skips those that the copy has. A revision that does not
    /// fit is refused and changes nothing, but those before it stay.
    pub(super) fn append(&mut self, writer: &mut Writer, changes: Vec<v1::FillChange>) -> Outcome<()> {
        // The time of the copy is not that of the revisions.
        self.unix_secs = 0;
        let number = |change: &v1::FillChange| change.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        for revision in changes.chunk_by(|one, next| number(one) == number(next)) {
            if !(1..=writer.latest_revision()).contains(&number(&revision[0])) {
                self.write(writer, |txn, leases, moves| writes::copy_revision(txn, revision, leases, moves))?;
            }
        }
        Ok(())
    }

    /// CORRUPT refuses all writes, NOSPACE those that add data. Commands that repair the cluster are always accepted.
    fn check_alarms(&self, command: &Command) -> std::result::Result<(), Error> {
        let adds_data = match command {
            Command::Put(_) | Command::LeaseGrant(_) => true,
            Command::Txn(txn) => query::contains_put(txn),
            Command::DeleteRange(_) | Command::Compact(_) | Command::LeaseRevoke(_) | Command::LeaseExpire(_) => false,
            // A consumer repeats `Create` at each start, and must get past it to acknowledge events and free space.
            Command::Bookmark(BookmarkCommand::Create(create)) => !self.bookmarks.is_live(&create.name),
            Command::Bookmark(BookmarkCommand::Rewind(_)) => true,
            Command::Bookmark(_) => false,
            Command::LeaseCheckpoint(_) | Command::Alarm(_) | Command::Auth(_) => return Ok(()),
            Command::MemberAttributes(_) | Command::MemberUpdate(_) | Command::Format(_) => return Ok(()),
            Command::Tenants(_) | Command::InTenant(..) => return Ok(()),
        };
        if self.alarms.corrupt() {
            return Err(Error::Corrupt);
        }
        if adds_data && self.alarms.no_space() { Err(Error::NoSpace) } else { Ok(()) }
    }

    /// Refuses a command that would take a tenant beyond its limits. For the quota that raises its alarm, as in etcd.
    /// This is decided here, so that all members refuse the same commands, however many arrive at once.
    fn check_limits(&mut self, writer: &mut Writer, limits: Limits, command: &Command) -> Outcome<()> {
        let added_bytes = match command {
            Command::Put(put) => put.key.len() + put.value.len(),
            Command::Txn(txn) if query::contains_put(txn) => txn.encoded_len(),
            Command::LeaseGrant(_) if self.leases.count() as u64 >= limits.leases => {
                return Err(Error::TooManyLeases.into());
            }
            Command::LeaseGrant(_) => 0,
            Command::Bookmark(BookmarkCommand::Create(create)) if !self.bookmarks.is_live(&create.name) => 0,
            _ => return Ok(()),
        };
        if self.data_bytes(writer) + self.held_bytes() + ENTRY_BYTES + added_bytes as u64 <= limits.quota_bytes {
            return Ok(());
        }
        self.set_no_space(writer, AlarmAction::Activate);
        Err(Error::NoSpace.into())
    }

    /// Raises or ends the alarm about a tenant's quota, which belongs to no member.
    fn set_no_space(&mut self, writer: &mut Writer, action: AlarmAction) {
        let request = pb::AlarmRequest { action: action as i32, member_id: 0, alarm: pb::AlarmType::Nospace as i32 };
        if self.alarms.apply(writer, &request).1 {
            self.effects.alarms = Some(self.alarms.list());
        }
    }

    /// Checks the caller again, because permissions may have changed since the command was proposed.
    fn check_permission(&mut self, writer: &Writer, who: Option<&Identity>, command: &Command) -> Outcome<()> {
        let table = self.auth.table();
        if !table.is_enabled() {
            self.lease_permissions.clear();
            return Ok(());
        }
        authorize::command(table, who, command)?;
        let permit = |bookmark| authorize::bookmark(table, who, bookmark);
        match command {
            // The member proposes this by itself, for the id of a bookmark that its caller may use.
            Command::Bookmark(BookmarkCommand::Rewind(_)) => {}
            Command::Bookmark(command) => self.bookmarks.get(command.name()).map_or(Ok(()), permit)?,
            Command::LeaseRevoke(revoke) => self.bookmarks.of_lease(revoke.id).try_for_each(permit)?,
            _ => {}
        }
        self.lease_permissions.check(writer, &self.leases, table, who, command)
    }

    /// Runs `write` in a transaction, and returns its result and the new revision. If `write` fails, it changes
    /// nothing.
    fn write<T>(
        &mut self,
        writer: &mut Writer,
        write: impl FnOnce(&mut WriteTxn<'_>, &LeaseTable, &mut Vec<LeaseMove>) -> Outcome<T>,
    ) -> Outcome<(T, i64)> {
        let has_journals = self.bookmarks.wants_events();
        let wants_previous = |key: &[u8]| wants_previous(self.mailboxes.as_deref(), key);
        let need_of = |key: &[u8]| self.bookmarks.need_of(key);
        let mut txn = writer.begin_with(TxnOptions { without_events: !self.wants_events && !has_journals });
        txn.limit_previous(&wants_previous, self.previous_bytes_left);
        txn.limit_deletes(&need_of, self.deleted_bytes_max);
        let result = write(&mut txn, &self.leases, &mut self.moves).inspect_err(|_| self.moves.clear())?;
        self.previous_bytes_left = txn.previous_bytes_left();
        let (has_changed, mut changes) = (txn.changed(), txn.finish());
        if has_changed {
            self.times.note(writer, self.unix_secs);
        }
        if !self.moves.is_empty() {
            self.leases.move_keys(writer, &mut self.moves);
        }
        if has_journals {
            self.bookmarks.append(writer, &mut changes)?;
        }
        if changes.lacks_events {
            // Watchers read the whole write batch from history.
            (self.effects.events, self.wants_events) = (Vec::new(), false);
        }
        if self.wants_events {
            changes.unread.iter().for_each(|unread| mailbox::leave_out_previous(&mut changes.events[unread.event]));
            self.effects.events.extend(changes.events);
        }
        self.effects.put_bytes += changes.put_bytes;
        Ok((result, changes.revision))
    }

    fn lease_grant(&mut self, writer: &mut Writer, request: &pb::LeaseGrantRequest) -> Outcome<Reply> {
        let lease = self.leases.grant(writer, request.id, request.ttl)?;
        self.effects.leases.push(LeaseChange::Granted(lease));
        let header = header(writer.latest_revision());
        let (id, ttl, error) = (lease.id, lease.ttl_secs, String::new());
        Ok(Reply::LeaseGrant(pb::LeaseGrantResponse { header, id, ttl, error }))
    }

    fn lease_revoke(&mut self, writer: &mut Writer, id: i64) -> Outcome<Reply> {
        if !self.leases.contains(id) {
            return Err(Error::LeaseNotFound.into());
        }
        self.revoke(writer, id, usize::MAX)?;
        Ok(lease_reply(writer))
    }

    /// Ends expired leases. A lease ends only if its grant number matches, because the leader may propose the same
    /// expiry twice, or after a client has revoked the lease and granted another one with the same id.
    fn lease_expire(&mut self, writer: &mut Writer, expire: &LeaseExpire) -> Outcome<Reply> {
        let is_current = self.is_current_term(expire.term);
        let keys_max = if expire.keys_max == 0 { usize::MAX } else { expire.keys_max as usize };
        for (position, id) in expire.ids.iter().enumerate().filter(|_| is_current) {
            let exists = match expire.grants.get(position) {
                Some(grant) => self.leases.granted_as(writer, *id, *grant)?.is_some(),
                None => self.leases.contains(*id),
            };
            if exists {
                self.revoke(writer, *id, keys_max)?;
            }
        }
        Ok(lease_reply(writer))
    }

    /// Stores the remaining time of leases, except those that have ended or lost keys meanwhile.
    fn lease_checkpoint(&mut self, writer: &mut Writer, checkpoint: &LeaseCheckpoint) -> Outcome<Reply> {
        let LeaseCheckpoint { ids, grants, remaining_secs, term, .. } = checkpoint;
        let is_current = self.is_current_term(*term);
        for ((id, grant), remaining_secs) in ids.iter().zip(grants).zip(remaining_secs).filter(|_| is_current) {
            if let Some(lease) = self.leases.granted_as(writer, *id, *grant)?.filter(|lease| !lease.is_expired()) {
                let lease = LeaseRecord { remaining_secs: *remaining_secs, ..lease };
                self.leases.checkpoint(writer, lease);
                self.effects.leases.push(LeaseChange::Checkpointed(lease));
            }
        }
        Ok(lease_reply(writer))
    }

    /// Whether a command that the leader of `term` has derived from its own clock may take effect. It may only in an
    /// entry of the same term, because a later leader may have renewed the leases. A `term` of 0 matches every entry.
    fn is_current_term(&self, term: u64) -> bool {
        term == 0 || term == self.entry.term
    }

    /// Ends an existing lease: deletes its bookmarks, and deletes its keys in one revision. If the lease has more than
    /// `keys_max` keys, only that many are deleted. The lease then cannot be renewed, and a later command deletes the
    /// rest.
    fn revoke(&mut self, writer: &mut Writer, id: i64, keys_max: usize) -> Outcome<()> {
        let keys = self.leases.revoke(writer, id, keys_max)?;
        let change = match self.leases.contains(id) {
            true => LeaseChange::Checkpointed(self.leases.record(writer, id)?),
            false => LeaseChange::Revoked(id),
        };
        let bookmarks: Vec<String> = self.bookmarks.of_lease(id).map(|bookmark| bookmark.name.clone()).collect();
        for name in bookmarks {
            self.bookmarks.delete(writer, &name);
        }
        self.effects.leases.push(change);
        if !keys.is_empty() {
            self.effects.keys_revoked += keys.len() as u64;
            writer.warm(&keys, self.previous_bytes_left > 0 && wants_previous(self.mailboxes.as_deref(), &keys[0]));
            self.write(writer, |txn, _, moves| writes::delete_attached(txn, &keys, id, moves))?;
        }
        Ok(())
    }

    fn bookmark(&mut self, writer: &mut Writer, who: Option<&Identity>, command: BookmarkCommand) -> Outcome<Reply> {
        let header = header(writer.latest_revision());
        Ok(match command {
            BookmarkCommand::Create(create) => {
                if create.lease != 0 && !self.leases.contains(create.lease) {
                    return Err(Error::LeaseNotFound.into());
                }
                let bookmark = Some(self.bookmarks.create(writer, create, who.map_or(&[], |who| &who.user))?);
                self.effects.has_new_bookmark = true;
                Reply::BookmarkCreate(v1::CreateResponse { header, bookmark })
            }
            BookmarkCommand::Advance(advance) => {
                let bookmark = Some(self.bookmarks.advance(writer, &advance)?);
                Reply::BookmarkAdvance(v1::AdvanceResponse { header, bookmark })
            }
            BookmarkCommand::Rewind(rewind) => {
                let bookmark = Some(self.bookmarks.rewind(writer, rewind)?);
                Reply::BookmarkRewind(v1::RewindResponse { header, bookmark })
            }
            BookmarkCommand::Delete(delete) => match self.bookmarks.delete(writer, &delete.name) {
                true => Reply::BookmarkDelete(v1::DeleteResponse { header }),
                false => return Err(Error::BookmarkNotFound.into()),
            },
            BookmarkCommand::Tick(tick) => {
                self.bookmarks.set_quota(writer, tick.quota_bytes);
                self.bookmarks.tick(writer, tick.unix_secs)?;
                // No client gets this reply.
                Reply::BookmarkDelete(v1::DeleteResponse { header })
            }
        })
    }

    fn member_update(&mut self, writer: &mut Writer, update: MemberPeerUrls) -> Outcome<Reply> {
        self.members.set_peer_urls(writer, update)?;
        let members = self.members_changed();
        Ok(Reply::MemberUpdate(pb::MemberUpdateResponse { header: header(0), members }))
    }

    /// Adds the new member list to the effects, and returns its members.
    fn members_changed(&mut self) -> Vec<pb::Member> {
        let list = self.members.list();
        self.effects.members = Some(list.clone());
        list.members.clone()
    }
}

fn wants_previous(mailboxes: Option<&[Arc<Mailbox>]>, key: &[u8]) -> bool {
    mailboxes.is_none_or(|mailboxes| mailboxes.iter().any(|mailbox| mailbox.wants_previous(key)))
}

fn format_step(writer: &mut Writer, step: FormatStep) -> Outcome<Reply> {
    if step.version > FORMAT_VERSION_MAX {
        let what = format!(
            "the cluster has the format {}, this program reads up to {FORMAT_VERSION_MAX}: use a newer one",
            step.version
        );
        return Err(StorageError::Invariant { what }.into());
    }
    writer.raise_format(step.version);
    writer.separate_values(step.large_keys);
    // No client gets this reply.
    Ok(lease_reply(writer))
}

/// The reply to a revocation, also used for expiry and checkpoints, which have no client.
fn lease_reply(writer: &Writer) -> Reply {
    Reply::LeaseRevoke(pb::LeaseRevokeResponse { header: header(writer.latest_revision()) })
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            // `Error` has no other variant for a failure of the backend.
            Error::Internal(failure) => Self::Member(match failure.cause {
                daymark_core::failure::Cause::Damage(path) => StorageError::Lost { path, what: failure.facts },
                _ => StorageError::Invariant { what: failure.facts },
            }),
            error => Self::Client(error),
        }
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        Self::Member(error)
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Compacted => Self::Client(Error::Compacted),
            ReadError::Future => Self::Client(Error::FutureRevision),
            // Apply sets no bound on its reads.
            error @ ReadError::TooLong => Self::Member(StorageError::Invariant { what: error.to_string() }),
            ReadError::Storage(error) => Self::Member(error),
        }
    }
}
