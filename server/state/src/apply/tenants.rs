//! The applier's part for tenants: it passes each command to its tenant or to the directory, and puts the changes of
//! all of them into the one write batch of tenant zero.
//!
//! The rows that the directory gives a tenant cannot be read back from that batch. So the applier commits after each
//! entry that changes the directory, and such a tenant takes no commands in the same entry. Both depend on the entries
//! alone, so all members agree however they group them.

use std::collections::BTreeMap;
use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_core::command::{AuthCommand, Command, Identity, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_core::request::Reply;
use daymark_storage::backend::scope::DIRECTORY;
use daymark_storage::mvcc::{Event, Writer};
use daymark_storage::{LogId, Result};

use super::quick;
use super::registry::{self, Registry, Slot};
use super::space::Space;
use super::state::Failure;
use super::state::directory::Directory;
use crate::auth::authorize;
use crate::published::mailbox::CommandResult;
use crate::published::tenancy::settings;

/// The tenants, as the applier holds them.
pub(super) struct Tenants {
    pub registry: Arc<Registry>,
    pub directory: Directory,
    /// The tenants that the open write batch may change.
    touched: BTreeMap<u64, Arc<Slot>>,
    /// What they have added to it, and how many changes their counts have looked through.
    pub batch_bytes: usize,
    pub counted_changes: usize,
}

impl Tenants {
    /// Reads the directory beside the data of `zero`.
    pub fn open(zero: &Space) -> Result<Self> {
        let (registry, directory) = (Arc::new(Registry::new(zero.published.clone())), Directory::default());
        let mut tenants = Self { registry, directory, touched: BTreeMap::new(), batch_bytes: 0, counted_changes: 0 };
        tenants.reopen(zero)?;
        Ok(tenants)
    }

    /// As [`Tenants::open`], after a Raft snapshot has replaced the data.
    pub fn reopen(&mut self, zero: &Space) -> Result<()> {
        self.directory = Directory::open(&*zero.writer.keyspace().backend())?;
        self.registry.reset(&self.directory);
        Ok(())
    }

    /// Whether the open write batch changes the directory, and so has to be committed after this entry.
    pub fn has_changed_directory(&self) -> bool {
        !self.directory.changed.ids.is_empty()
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

    /// Applies a command of the entry `entry` in the tenant `id`.
    pub fn apply_in(
        &mut self,
        id: u64,
        entry: LogId,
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
        let slot = self.touch(id)?;
        let Space { writer, state, .. } = &mut *slot.space()?;
        let (bytes, counted) = (writer.batch_bytes(), writer.counted_changes());
        state.begin_entry(entry);
        let result = state.apply(writer, who, command);
        self.batch_bytes += writer.batch_bytes() - bytes;
        self.counted_changes += writer.counted_changes() - counted;
        result
    }

    /// Applies a command of the directory.
    pub fn administer(&mut self, zero: &mut Space, who: Option<&Identity>, command: Command) -> Result<CommandResult> {
        if let Err(error) = authorize::command(zero.state.auth(), who, &command) {
            return Ok(Err(error));
        }
        let Command::Tenants(command) = command else { return Ok(Err(Error::NotInTenant)) };
        let (line, actor) = (log_line(&command), command.actor.clone());
        let is_update = matches!(command.change, Some(TenantChange::Update(_)));
        let record = match self.directory.apply(&mut zero.writer, zero.state.auth(), *command) {
            Ok(record) => record,
            Err(Failure::Client(error)) => return Ok(Err(error)),
            Err(Failure::Member(error)) => return Err(error),
        };
        if is_update && !self.directory.changed.filled.contains(&record.id) {
            let slot = self.touch(record.id)?;
            let Space { writer, state, .. } = &mut *slot.space()?;
            state.set_limits(writer, registry::limits(&record));
        }
        if let Some((message, was)) = line {
            let (tenant, id, settings) = (&record.name, record.id, settings(&record));
            tracing::info!(tenant, id, by = actor, "previous-name" = was, ?settings, "{message}");
        }
        let response =
            v1::TenantResponse { header: Some(Default::default()), tenant: Some(v1::Tenant::clone(&record)) };
        // The proposer knows which call this answers.
        Ok(Ok(Reply::TenantUpdate(Box::new(response))))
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
        (self.batch_bytes, self.counted_changes) = (0, 0);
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
        let slot = self.registry.get(id).expect("the registry follows each commit");
        slot.space()?.begin_batch();
        self.touched.insert(id, slot.clone());
        Ok(slot)
    }
}

/// The message that every member logs if `command` succeeds, and the name that it takes from the tenant.
fn log_line(command: &TenantCommand) -> Option<(&'static str, Option<String>)> {
    Some(match command.change.as_ref()? {
        TenantChange::Create(create) if create.fill => ("began to fill a tenant", None),
        TenantChange::Create(_) => ("created a tenant", None),
        TenantChange::Update(update) if update.new_name.is_empty() => ("changed a tenant", None),
        TenantChange::Update(update) => ("renamed a tenant", Some(update.name.clone())),
        TenantChange::Delete(_) => ("deleted a tenant", None),
        TenantChange::Fill(part) if part.finish => ("filled a tenant", None),
        TenantChange::Fill(_) => return None,
    })
}
