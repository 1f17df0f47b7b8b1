//! The applier's part for tenants: it passes each command to its tenant or to the directory, and puts the changes of
//! all of them into the one write batch of tenant zero.
//!
//! The rows that the directory gives a tenant cannot be read back from that batch. So the applier commits after each
//! entry that changes the directory, and such a tenant takes no commands in the same entry. Both depend on the entries
//! alone, so all members agree however they group them.

use std::collections::BTreeMap;
use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::etcdserverpb::DeleteRangeRequest;
use daymark_core::command::{AuthCommand, Command, Identity, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_core::parts::{self, Overlap};
use daymark_core::request::Reply;
use daymark_storage::backend::scope::DIRECTORY;
use daymark_storage::mvcc::{Event, Writer};
use daymark_storage::{LogId, Result};

use super::quick;
use super::registry::{self, Registry, Slot};
use super::space::Space;
use super::state::directory::{Directory, Done, Surroundings};
use super::state::{Failure, Outcome, fence};
use crate::auth::authorize;
use crate::published::fence::FenceState;
use crate::published::mailbox::CommandResult;
use crate::published::tenancy::{departures, fence_state, settings};

/// The tenants, as the applier holds them.
pub(super) struct Tenants {
    pub registry: Arc<Registry>,
    pub directory: Directory,
    /// The tenants that the open write batch may change.
    touched: BTreeMap<u64, Arc<Slot>>,
    /// What they have added to it, and how many changes their counts have looked through.
    pub batch_bytes: usize,
    pub counted_changes: usize,
    /// How many more bytes of previous values their events may get in it.
    pub previous_bytes_left: usize,
    /// Whether one of them [has news](super::state::ReplicatedState::has_news).
    has_news: bool,
}

impl Tenants {
    /// Reads the directory beside the data of `zero`.
    pub fn open(zero: &Space) -> Result<Self> {
        let (registry, directory) = (Arc::new(Registry::new(zero.published.clone())), Directory::default());
        let (touched, batch_bytes, counted_changes, has_news) = Default::default();
        let mut tenants =
            Self { registry, directory, touched, batch_bytes, counted_changes, has_news, previous_bytes_left: 0 };
        tenants.reopen(zero)?;
        Ok(tenants)
    }

    /// As [`Tenants::open`], after a Raft snapshot has replaced the data.
    pub fn reopen(&mut self, zero: &Space) -> Result<()> {
        self.directory = Directory::open(&*zero.writer.keyspace().backend())?;
        self.registry.reset(&self.directory);
        Ok(())
    }

    /// Whether the open write batch has to be committed after this entry, as it changes the directory or an alarm.
    pub fn ends_batch(&self) -> bool {
        self.has_news || self.has_changed_directory()
    }

    fn has_changed_directory(&self) -> bool {
        !self.directory.changed.ids.is_empty() || self.directory.changed.cluster
    }

    /// Whether the open write batch has anything of tenants.
    #[inline]
    pub fn is_in_batch(&self) -> bool {
        !self.touched.is_empty() || self.has_changed_directory()
    }

    /// As `Writer::read_ahead_at_once`, for a command of the tenant `id`. Returns how many keys it names, or `None` if
    /// it is not quick.
    pub fn prepare_quick(&self, id: u64, command: &Command) -> Result<Option<usize>> {
        let Some(slot) = self.registry.get(id).filter(|slot| slot.opened().is_some()) else { return Ok(None) };
        let (mut space, mut keys) = (slot.space()?, quick::Keys::new());
        if !quick::is_quick(command, space.state.auth().is_enabled(), &mut keys) {
            return Ok(None);
        }
        let count = keys.len();
        Ok(space.writer.read_ahead_at_once(keys.into_iter())?.then_some(count))
    }

    /// Applies a command of the entry `entry`, whose time is `unix_secs`, in the tenant `id`.
    pub fn apply_in(
        &mut self,
        id: u64,
        (entry, unix_secs): (LogId, i64),
        who: Option<&Identity>,
        command: Command,
    ) -> Result<CommandResult> {
        let record = self.directory.records.get(&id);
        let Some(record) = record.filter(|record| !record.filling && !self.directory.changed.filled.contains(&id))
        else {
            return Ok(Err(Error::TenantChanged));
        };
        match command {
            Command::MemberAttributes(_) | Command::MemberUpdate(_) | Command::Format(_) => {
                return Ok(Err(Error::NotInTenant));
            }
            Command::Auth(AuthCommand::AssignToken(_)) => {}
            _ if settings(record).suspended => return Ok(Err(Error::TenantSuspended)),
            _ => {}
        }
        if let Some(Err(error)) = record.fence.as_ref().map(|fence| fence::permits(fence, &command)) {
            return Ok(Err(error));
        }
        if record.layout.is_some() {
            let is_just_split = self.directory.changed.split.contains(&id);
            if let Err(error) = if is_just_split { Err(Error::Frozen) } else { fence::permits_keys(record, &command) } {
                return Ok(Err(error));
            }
        }
        self.change(id, |Space { writer, state, .. }| {
            state.begin_entry(entry);
            state.unix_secs = unix_secs;
            state.apply(writer, who, command)
        })?
    }

    /// Runs `change` in the tenant `id`, whose rows must be committed, as a part of the open write batch.
    pub fn change<T>(&mut self, id: u64, change: impl FnOnce(&mut Space) -> T) -> Result<T> {
        let slot = self.touch(id)?;
        let space = &mut *slot.space()?;
        let (bytes, counted) = (space.writer.batch_bytes(), space.writer.counted_changes());
        space.state.previous_bytes_left = self.previous_bytes_left;
        let result = change(space);
        self.previous_bytes_left = space.state.previous_bytes_left;
        self.batch_bytes += space.writer.batch_bytes() - bytes;
        self.counted_changes += space.writer.counted_changes() - counted;
        self.has_news |= space.state.has_news();
        Ok(result)
    }

    /// Applies a command of the directory.
    pub fn administer(&mut self, zero: &mut Space, who: Option<&Identity>, command: Command) -> Result<CommandResult> {
        if let Err(error) = authorize::command(zero.state.auth(), who, &command) {
            return Ok(Err(error));
        }
        let Command::Tenants(command) = command else { return Ok(Err(Error::NotInTenant)) };
        let (line, actor) = (log_line(&command), command.actor.clone());
        let (record, revision) = match self.change_directory(zero, *command) {
            Ok(changed) => changed,
            Err(Failure::Client(error)) => return Ok(Err(error)),
            Err(Failure::Member(error)) => return Err(error),
        };
        if let Some((message, was)) = line {
            let (tenant, id, settings) = (&record.name, record.id, record.settings.as_ref().map(tracing::field::debug));
            let fence = record.fence.as_ref().map(tracing::field::debug);
            tracing::info!(tenant, id, by = actor, "previous-name" = was, settings, fence, "{message}");
        }
        let (header, tenant) = (Some(Default::default()), Some(v1::Tenant::clone(&record)));
        // The proposer knows which call this answers.
        Ok(Ok(Reply::TenantUpdate(Box::new(v1::TenantResponse { header, tenant, revision }))))
    }

    /// Returns the tenant after `command`, and its revision if that can be read already.
    fn change_directory(&mut self, zero: &mut Space, command: TenantCommand) -> Outcome<(Arc<v1::Tenant>, i64)> {
        let command = match command.change {
            Some(TenantChange::Fill(part)) if !part.finish && self.is_arriving(part.id) => return self.append(part),
            Some(TenantChange::Fence(request)) if request.action() == Action::Purge => return self.purge(request),
            change => TenantCommand { change, ..command },
        };
        let is_of_store = matches!(command.change, Some(TenantChange::Update(_) | TenantChange::Fence(_)));
        let registry = &self.registry;
        let revision_of = |id| Ok(slot_of(registry, id).space()?.writer.latest_revision());
        let (writer, auth, cluster_id) = (&mut zero.writer, zero.state.auth(), zero.published.cluster_id);
        let mut around = Surroundings { writer, auth, cluster_id, revision_of: &revision_of };
        let Done { record, first_revision } = self.directory.apply(&mut around, command)?;
        let follow = |Space { writer, state, .. }: &mut Space| {
            if record.id != 0 {
                state.set_limits(writer, registry::limits(&record));
            }
            first_revision.map_or(Ok(()), |first| writer.skip_to(first)).map(|()| writer.latest_revision())
        };
        let revision = match record.id {
            _ if !is_of_store || self.directory.changed.filled.contains(&record.id) => 0,
            0 => follow(zero)?,
            id => self.change(id, follow)??,
        };
        Ok((record, revision))
    }

    fn is_arriving(&self, id: u64) -> bool {
        self.directory.records.get(&id).is_some_and(|record| fence_state(record) == FenceState::Arriving)
    }

    /// Adds the next revisions of its original to the copy of a move.
    fn append(&mut self, part: v1::FillTenantRequest) -> Outcome<(Arc<v1::Tenant>, i64)> {
        if self.directory.changed.filled.contains(&part.id) {
            return Err(Error::TenantVersion.into());
        }
        if [part.compacted.len(), part.leases.len(), part.users.len(), part.roles.len()] != [0; 4] {
            return Err(Error::TenantNotFilling.into());
        }
        let append = |Space { writer, state, .. }: &mut Space| {
            state.append(writer, part.changes).map(|()| writer.latest_revision())
        };
        let revision = self.change(part.id, append)??;
        Ok((self.directory.records[&part.id].clone(), revision))
    }

    /// Deletes keys that a split has handed to a part. No other command may name them.
    fn purge(&mut self, request: v1::FenceRequest) -> Outcome<(Arc<v1::Tenant>, i64)> {
        let v1::FenceRequest { id, key, range_end, .. } = request;
        let (records, changed) = (&self.directory.records, &self.directory.changed);
        let record = records.get(&id).filter(|record| !record.filling).ok_or(Error::TenantNotFound)?.clone();
        let has_left = |it: &v1::Departure| parts::overlap(&it.prefix, (&key, &range_end)) == Overlap::Inside;
        if record.fence.is_some() || changed.ids.contains(&id) || !departures(&record).iter().any(has_left) {
            return Err(Error::FenceChanged.into());
        }
        let delete = |Space { writer, state, .. }: &mut Space| {
            let command = Command::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false });
            state.unix_secs = 0;
            state.apply(writer, None, command).map(|reply| reply.map(|_| writer.latest_revision()))
        };
        Ok((record, self.change(id, delete)???))
    }

    /// Moves the changes of the tenants and of the directory into the batch of `outer`. This may be repeated.
    pub fn commit_into(&mut self, outer: &mut Writer) -> Result<()> {
        for (id, slot) in &self.touched {
            slot.space()?.writer.commit_into(*id, outer)?;
        }
        if self.has_changed_directory() {
            outer.add_rows_of(DIRECTORY, &mut self.directory.rows(&self.directory.changed));
        }
        Ok(())
    }

    /// Publishes what was committed, and sends its events.
    pub fn publish(&mut self, replay_end: u64) -> Result<()> {
        (self.batch_bytes, self.counted_changes, self.has_news) = (0, 0, false);
        while let Some((_, slot)) = self.touched.pop_first() {
            let mut space = slot.space()?;
            space.writer.note_written();
            let events: Vec<Event> = space.publish(replay_end);
            space.send_events(events, 0, |thread| space.published.mailboxes[thread].wake());
            self.registry.note_changed(&slot);
        }
        if self.has_changed_directory() {
            let changed = std::mem::take(&mut self.directory.changed);
            self.registry.follow(&self.directory, &changed);
        }
        Ok(())
    }

    /// Adds the tenant `id`, whose rows must be committed, to the open write batch.
    fn touch(&mut self, id: u64) -> Result<Arc<Slot>> {
        if let Some(slot) = self.touched.get(&id) {
            return Ok(slot.clone());
        }
        let slot = slot_of(&self.registry, id);
        slot.space()?.begin_batch();
        self.touched.insert(id, slot.clone());
        Ok(slot)
    }
}

/// The tenant `id`, whose record must be committed.
fn slot_of(registry: &Registry, id: u64) -> Arc<Slot> {
    registry.get(id).expect("the registry follows each commit")
}

/// The message that every member logs if `command` succeeds, and the name that it takes from the tenant.
fn log_line(command: &TenantCommand) -> Option<(&'static str, Option<String>)> {
    Some(match command.change.as_ref()? {
        TenantChange::Create(create) if create.fill => ("began to fill a tenant", None),
        TenantChange::Create(_) => ("created a tenant", None),
        TenantChange::Update(update) if update.defaults => ("changed the defaults of tenants", None),
        TenantChange::Update(update) if update.new_name.is_empty() => ("changed a tenant", None),
        TenantChange::Update(update) => ("renamed a tenant", Some(update.name.clone())),
        TenantChange::Delete(_) => ("deleted a tenant", None),
        TenantChange::Fill(part) if part.finish => ("filled a tenant", None),
        TenantChange::Fill(_) => return None,
        TenantChange::Fence(request) => match request.action() {
            Action::Read | Action::Purge => return None,
            Action::Split => ("handed keys of a tenant over to a part", None),
            Action::Freeze => ("froze a store for its move", None),
            Action::Thaw => ("ended an attempt to move a store", None),
            Action::HandOver => ("handed a store over to its copy", None),
            Action::TakeBack => ("took a moved store back", None),
            Action::Open => ("opened a tenant that has moved here", None),
        },
    })
}
