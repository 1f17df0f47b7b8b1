//! The replicated directory of tenants, and what each [`TenantCommand`] does to it. Its rows are in the scope
//! [`DIRECTORY`], beside the rows of the tenants:
//!
//! ```text
//! kind meta:  "client/" name    -> the ids of its tenants, u64 BE each, in the order in which they got the name
//!             "defaults"        -> daymark.v1.TenantSettings
//!             "fence"           -> daymark.v1.Fence, that of tenant zero
//!             "last-id"         -> u64 BE
//!             "last/" name      -> the mark of a name, see `names`
//!             "tenant/" id BE   -> daymark.v1.Tenant
//!             "unprotected"     -> ()
//! ```
//!
//! The row of a client name stays when its last tenant goes. Its certificate would otherwise reach tenant zero. If its
//! first tenant goes and others stay, [`NOBODY`] takes that place: the certificate must not slip into one of them.
//! The format is frozen, see `docs/formats/tables.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_core::command::{AuthCommand, Command, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_storage::Result;
use daymark_storage::backend::scope::{self, DIRECTORY, Scope};
use daymark_storage::backend::{self, Backend, Family, Span, WriteBatch};
use daymark_storage::mvcc::Writer;
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::layout::{FORMAT_FENCES, FORMAT_TENANTS};
use daymark_storage::mvcc::tenants::RECORD_PREFIX;
use prost::Message;

use super::names::{self, Mark, Marks};
use super::rows::undecodable;
use super::{Outcome, fence, fill};
use crate::auth::table::AuthTable;
use crate::published::fence::FenceState;
use crate::published::tenancy::{self, fence_state, is_part, is_unfinished, settings};

const CLIENT_PREFIX: &[u8] = b"client/";
const DEFAULTS: &[u8] = b"defaults";
const FENCE: &[u8] = b"fence";
const LAST_ID: &[u8] = b"last-id";
const MARK_PREFIX: &[u8] = b"last/";
const UNPROTECTED: &[u8] = b"unprotected";

/// All members must decide alike, so this bound is part of the format.
const TENANTS_MAX: usize = 100_000;

/// In place of the first tenant of a client name: no tenant has this id.
pub const NOBODY: u64 = 0;

/// The directory as apply sees it, including changes that are not committed yet.
#[derive(Default)]
pub struct Directory {
    pub records: BTreeMap<u64, Arc<v1::Tenant>>,
    /// The tenants of each client name.
    pub clients: BTreeMap<String, Vec<u64>>,
    pub last_id: u64,
    /// The defaults of the cluster for the settings of tenants.
    pub defaults: Option<v1::TenantSettings>,
    /// The fence of tenant zero.
    pub fence: Option<v1::Fence>,
    marks: Marks,
    /// Whether the format is [`FORMAT_FENCES`] or later. Log entries from before that format keep their effect.
    has_fences: bool,
    /// The id for a name and for whether the tenant is being filled.
    ids: BTreeMap<(String, bool), u64>,
    /// Whether the operator has allowed tenants without authentication in tenant zero.
    pub is_unprotected: bool,
    /// What has changed in the open write batch.
    pub changed: Changed,
}

/// The ids and the client names whose rows have changed.
#[derive(Default)]
pub struct Changed {
    pub ids: BTreeSet<u64>,
    pub clients: BTreeSet<String>,
    /// The part of `ids` that has got rows of its own, which cannot be read before the batch is committed.
    pub filled: BTreeSet<u64>,
    /// The part of `ids` that a split has taken keys from. Their watchers must be stopped before their next revision.
    pub split: BTreeSet<u64>,
    /// Whether the defaults or the fence of tenant zero have changed.
    pub cluster: bool,
    marks: BTreeSet<String>,
}

/// What a command needs to know beside the directory.
pub(in crate::apply) struct Surroundings<'a> {
    /// The writer of tenant zero.
    pub writer: &'a mut Writer,
    /// The users of tenant zero.
    pub auth: &'a AuthTable,
    /// The id of the cluster.
    pub cluster_id: u64,
    /// Returns the latest revision of a tenant whose rows are committed.
    pub revision_of: &'a dyn Fn(u64) -> Result<i64>,
}

/// The result of a command.
pub(in crate::apply) struct Done {
    /// The tenant. For tenant zero it has the id 0, and only its fence or the defaults.
    pub record: Arc<v1::Tenant>,
    /// If set, the caller must make the store [skip](Writer::skip_to) to this revision.
    pub first_revision: Option<i64>,
}

impl From<Arc<v1::Tenant>> for Done {
    fn from(record: Arc<v1::Tenant>) -> Self {
        Self { record, first_revision: None }
    }
}

/// What a list of the tenants has shown beside their records, later than the snapshot that is restored.
#[derive(Copy, Clone)]
pub struct Listed<'a> {
    pub defaults: Option<&'a v1::TenantSettings>,
    /// For each client name that does not reach all its tenants, the name of the one that it reaches, or an empty one.
    pub first_tenants: &'a BTreeMap<String, String>,
}

/// The records of all tenants in `backend`, by id.
pub fn read(backend: &dyn Backend) -> Result<Vec<v1::Tenant>> {
    Ok(Directory::open(backend)?.records.into_values().map(Arc::unwrap_or_clone).collect())
}

/// For a restore: makes `tenants`, whose rows must be in `backend`, the only ones in its directory. The ids and client
/// names of `absent` and of the earlier tenants stay used. Names may have gone on after the backup: their marks rise by
/// `bump`, and to at least what `used` says for the name of a tenant. The result needs [`FORMAT_FENCES`].
///
/// Returns the shared client names whose tenants have changed, each with the name of its first tenant. That one is a
/// guess, because records do not say which one it was.
pub fn restore(
    backend: &dyn Backend,
    tenants: &[v1::Tenant],
    absent: &[v1::Tenant],
    bump: i64,
    used: &BTreeMap<String, i64>,
    listed: Option<Listed<'_>>,
) -> Result<Vec<(String, String)>> {
    let mut directory = Directory::open(backend)?;
    if let Some(listed) = listed {
        directory.defaults = listed.defaults.cloned();
    }
    let (before, clients) = (directory.records.clone(), directory.clients.clone());
    before.keys().for_each(|id| drop(directory.remove(*id)));
    for record in absent {
        settings(record).client_names.iter().for_each(|name| _ = directory.tenants_of(name));
    }
    for record in tenants {
        // The restored cluster has another history, and no move is under way in it.
        let fence = record.fence.clone().filter(|fence| fence.state() != FenceState::Frozen);
        directory.bind(record);
        directory.put(v1::Tenant { cluster_id: 0, fence, ..record.clone() });
    }
    directory.last_id = tenants.iter().chain(absent).map(|record| record.id).fold(directory.last_id, u64::max);
    directory.restore_marks(bump, used, before.values().map(Arc::as_ref).chain(absent));
    let mut guessed = Vec::new();
    for (name, ids) in &mut directory.clients {
        let earlier = clients.get(name).map_or(&[][..], Vec::as_slice);
        // A tenant that has replaced another has its name and its place. New ones come last.
        let place = |id: &u64| {
            let has_name = |old: &u64| before.get(old).is_some_and(|old| old.name == directory.records[id].name);
            let place = earlier.iter().position(|old| old == id).or_else(|| earlier.iter().position(has_name));
            (place.unwrap_or(usize::MAX), *id)
        };
        ids.sort_by_key(place);
        if let Some(first) = listed.and_then(|listed| listed.first_tenants.get(name)).filter(|_| !ids.is_empty()) {
            match ids.iter().position(|id| directory.records[id].name == *first) {
                Some(place) => ids[..=place].rotate_right(1),
                None => ids.insert(0, NOBODY),
            }
            continue;
        }
        match ids[..] {
            [_] if listed.is_some() => {}
            [first, ..] if (1..usize::MAX).contains(&place(&first).0) => ids.insert(0, NOBODY),
            [first, _, ..] if ids != earlier => guessed.push((name.clone(), directory.records[&first].name.clone())),
            _ => {}
        }
    }
    (directory.fence, directory.changed.cluster) = (None, true);
    let mut batch = WriteBatch::default();
    scope::move_rows(DIRECTORY, &mut directory.rows(&directory.changed), &mut batch);
    backend.write(&mut batch)?;
    Ok(guessed)
}

impl Directory {
    /// Reads the directory from the member's `backend`.
    pub fn open(backend: &dyn Backend) -> Result<Self> {
        let (mut directory, mut broken) = (Self::default(), None);
        let [start, end] = [DIRECTORY, DIRECTORY + 1].map(u64::to_be_bytes);
        backend::for_each(backend, Family::Tenants, Span { start: &start, end: Some(&end) }, &mut |row, value| {
            if scope::split(row).and_then(|(.., key)| directory.load(key, value)).is_some() {
                return ControlFlow::Continue(());
            }
            broken = Some(undecodable(row));
            ControlFlow::Break(())
        })?;
        directory.changed = Changed::default();
        broken.map_or(Ok(directory), Err)
    }

    fn load(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        if let Some(name) = key.strip_prefix(CLIENT_PREFIX) {
            let (ids, []) = value.as_chunks() else { return None };
            self.clients
                .insert(String::from_utf8(name.to_vec()).ok()?, ids.iter().copied().map(u64::from_be_bytes).collect());
        } else if key.starts_with(RECORD_PREFIX) {
            self.put(v1::Tenant::decode(value).ok().filter(|record| record.settings.is_some())?);
        } else if let Some(name) = key.strip_prefix(MARK_PREFIX) {
            self.marks.insert(String::from_utf8(name.to_vec()).ok()?, Mark::decode(value)?);
        } else if key == DEFAULTS {
            self.defaults = Some(Message::decode(value).ok()?);
        } else if key == FENCE {
            self.fence = Some(Message::decode(value).ok()?);
        } else if key == LAST_ID {
            self.last_id = u64::from_be_bytes(value.try_into().ok()?);
        } else {
            self.is_unprotected = (key == UNPROTECTED).then_some(true)?;
        }
        Some(())
    }

    /// Refuses a command of tenant zero that its fence forbids, or a change of its users that would leave the tenants to
    /// everybody, or one name with two meanings.
    #[inline]
    pub fn permits(&self, command: &Command) -> std::result::Result<(), Error> {
        if let Some(fence) = &self.fence {
            fence::permits(fence, command)?;
        }
        let Command::Auth(command) = command else { return Ok(()) };
        match command {
            AuthCommand::Disable if !self.records.is_empty() && !self.is_unprotected => Err(Error::TenantsUnprotected),
            AuthCommand::UserAdd(user) => {
                let mut tenants =
                    self.clients.get(&user.name).into_iter().flatten().filter_map(|id| self.records.get(id));
                if tenants.any(|tenant| !tenant.kamaji) { Err(Error::ClientNameIsUser) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    /// Applies `command`. The caller must add [`Directory::rows`] to the write batch, and commit it before the next entry.
    pub(in crate::apply) fn apply(&mut self, around: &mut Surroundings<'_>, command: TenantCommand) -> Outcome<Done> {
        self.has_fences = around.writer.latest_format() >= FORMAT_FENCES;
        match command.change.ok_or(Error::TenantNotFound)? {
            TenantChange::Create(request) => {
                let record = v1::Tenant {
                    created_unix_seconds: command.unix_secs,
                    kamaji: command.kamaji,
                    epoch: command.epoch,
                    ..Default::default()
                };
                self.create(around, request, record).map(Done::from)
            }
            TenantChange::Update(v1::UpdateTenantRequest { defaults: true, settings, .. }) => {
                (self.defaults, self.changed.cluster) = (settings.clone(), true);
                Ok(Arc::new(v1::Tenant { settings, ..Default::default() }).into())
            }
            TenantChange::Update(request) => self.update(around, request),
            TenantChange::Delete(v1::DeleteTenantRequest { name, id }) => {
                let found = if id == 0 { self.named(&name) } else { self.records.get(&id) };
                let record = found.filter(|record| record.name == name).ok_or(Error::TenantNotFound)?.clone();
                check_unprotected(&record)?;
                self.mark(around, &record, self.names_of(&record))?;
                Ok(self.remove(record.id).into())
            }
            TenantChange::Fill(part) => self.fill(around, &part).map(Done::from),
            TenantChange::Fence(request) => self.set_fence(around, &request, command.unix_secs),
        }
    }

    /// The rows of the directory that `changed` names.
    pub fn rows(&self, changed: &Changed) -> WriteBatch {
        let mut rows = WriteBatch::default();
        for id in &changed.ids {
            let key = [RECORD_PREFIX, &id.to_be_bytes()].concat();
            match self.records.get(id) {
                Some(record) => drop(rows.put(Family::Meta, &key, &record.encode_to_vec())),
                None => rows.delete(Family::Meta, &key),
            }
        }
        for name in &changed.clients {
            let ids: Vec<u8> = self.clients[name].iter().flat_map(|id| id.to_be_bytes()).collect();
            rows.put(Family::Meta, &[CLIENT_PREFIX, name.as_bytes()].concat(), &ids);
        }
        for name in &changed.marks {
            rows.put(Family::Meta, &[MARK_PREFIX, name.as_bytes()].concat(), &self.marks[name].encode());
        }
        if changed.cluster {
            let defaults = self.defaults.as_ref().map(Message::encode_to_vec);
            for (key, value) in [(DEFAULTS, defaults), (FENCE, self.fence.as_ref().map(Message::encode_to_vec))] {
                match value {
                    Some(value) => drop(rows.put(Family::Meta, key, &value)),
                    None => rows.delete(Family::Meta, key),
                }
            }
        }
        rows.put(Family::Meta, LAST_ID, &self.last_id.to_be_bytes());
        if self.is_unprotected {
            rows.put(Family::Meta, UNPROTECTED, b"");
        }
        rows
    }

    fn create(
        &mut self,
        around: &mut Surroundings<'_>,
        request: v1::CreateTenantRequest,
        record: v1::Tenant,
    ) -> Outcome<Arc<v1::Tenant>> {
        if around.writer.latest_format() < FORMAT_TENANTS {
            return Err(Error::FormatNotEverywhere.into());
        }
        if !around.auth.is_enabled() && !self.is_unprotected && !request.allow_unprotected {
            return Err(Error::TenantsUnprotected.into());
        }
        // A migration of the cluster would leave the tenant behind.
        if self.fence.is_some() {
            return Err(Error::FenceChanged.into());
        }
        let (filling, replaces) = (request.fill, request.fill && request.replace);
        let (serving, unfinished) = (self.id_of(&request.name, false), self.id_of(&request.name, true));
        if (serving.is_some() && !replaces) || (unfinished.is_some() && !filling) {
            return Err(Error::TenantExists.into());
        }
        serving.map_or(Ok(()), |id| check_unprotected(&self.records[&id]))?;
        if self.records.len() >= TENANTS_MAX {
            return Err(Error::TooManyTenants.into());
        }
        let (id, settings) = (self.last_id + 1, Some(request.settings.unwrap_or_default()));
        let cluster_id = request.origin.as_ref().filter(|origin| origin.is_tenant).map_or(0, |it| it.cluster_id);
        let record = v1::Tenant { id, name: request.name, settings, version: 1, filling, replaces, ..record };
        let record = v1::Tenant { cluster_id, origin: request.origin, layout: request.layout, ..record };
        check_clients(around.auth, &record, &[])?;
        unfinished.map(|id| self.remove(id));
        (self.last_id, self.is_unprotected) = (id, self.is_unprotected || request.allow_unprotected);
        self.changed.filled.insert(id);
        self.bind(&record);
        let compact_revision = if filling && request.compact_revision > 0 { request.compact_revision } else { -1 };
        let import = Import::stage(Scope::new(around.writer.keyspace().backend(), id), compact_revision);
        let first_revision = self.first_revision(around, &record, 1, &self.names_of(&record));
        let mut rows = if filling { import.suspend() } else { fill::complete(import, 0, first_revision)? };
        around.writer.add_rows_of(id, &mut rows);
        Ok(self.put(record))
    }

    fn update(&mut self, around: &Surroundings<'_>, request: v1::UpdateTenantRequest) -> Outcome<Done> {
        let old = self.named(&request.name).ok_or(Error::TenantNotFound)?.clone();
        if request.version != 0 && request.version != old.version {
            return Err(Error::TenantVersion.into());
        }
        let name = if request.new_name.is_empty() { request.name } else { request.new_name };
        if name != old.name && self.named(&name).is_some() {
            return Err(Error::TenantExists.into());
        }
        // The version of an unfinished tenant counts its parts.
        if old.filling {
            return Err(Error::TenantInvalid("it is still being filled".into()).into());
        }
        let settings = request.settings.or_else(|| old.settings.clone());
        let record = v1::Tenant { name, settings, version: old.version + 1, ..v1::Tenant::clone(&old) };
        check_clients(around.auth, &record, &self::settings(&old).client_names)?;
        self.replace(around, &old, record)
    }

    fn set_fence(&mut self, around: &Surroundings<'_>, request: &v1::FenceRequest, unix_secs: i64) -> Outcome<Done> {
        let old = match request.id {
            // Its copy would lack the tenants.
            0 if request.action() == Action::Freeze && !self.records.is_empty() => Err(Error::FenceChanged),
            0 => Ok(Arc::new(v1::Tenant { fence: self.fence.clone(), ..Default::default() })),
            id => self.records.get(&id).filter(|record| !record.filling).cloned().ok_or(Error::TenantNotFound),
        }?;
        fence::check_version(&old, request)?;
        if self.changed.filled.contains(&old.id) {
            return Err(Error::TenantVersion.into());
        }
        let revision = if old.id == 0 { around.writer.latest_revision() } else { (around.revision_of)(old.id)? };
        if request.action() == Action::Split {
            let Some(record) = fence::split(&old, request, revision, unix_secs)? else { return Ok(old.into()) };
            self.changed.split.insert(record.id);
            return Ok(self.put(record).into());
        }
        let fence = fence::step(old.fence.as_ref(), request, revision, unix_secs)?;
        let is_lost = request.other_is_lost && fence_state(&old) != FenceState::Serving && fence.is_none();
        let past_copy =
            Mark { revision, has_moved: true, ..Mark::default() }.first_revision(1, None, 0).filter(|_| is_lost);
        let record = v1::Tenant { fence, ..v1::Tenant::clone(&old) };
        if old.id == 0 {
            (self.fence, self.changed.cluster) = (record.fence.clone(), true);
            return Ok(Done { record: Arc::new(record), first_revision: past_copy });
        }
        let done = self.replace(around, &old, record)?;
        let is_from_cell = request.action() == Action::Open && old.origin.as_ref().is_some_and(|it| it.in_fleet);
        Ok(Done { first_revision: done.first_revision.filter(|_| !is_from_cell).max(past_copy), ..done })
    }

    /// Makes `record` the next version of `old`. Its names may differ.
    fn replace(&mut self, around: &Surroundings<'_>, old: &v1::Tenant, record: v1::Tenant) -> Outcome<Done> {
        // Its revision cannot be read or raised before its rows are committed.
        if self.has_fences && self.changed.filled.contains(&old.id) {
            return Err(Error::TenantVersion.into());
        }
        let before = self.names_of(old);
        self.unbind(old, &settings(&record).client_names);
        self.bind(&record);
        let after = self.names_of(&record);
        let (lost, gained) = (&before - &after, &after - &before);
        self.mark(around, old, lost.clone())?;
        let first_revision = match gained.is_empty() {
            true => None,
            false => self.first_revision(around, &record, (around.revision_of)(old.id)?, &gained),
        };
        for key in lost {
            let revision = self.marks[&key].revision.max(first_revision.unwrap_or(0));
            self.set_mark(key.clone(), Mark { revision, lives_on: true, ..self.marks[&key] });
        }
        Ok(Done { record: self.put(record), first_revision })
    }

    fn fill(&mut self, around: &mut Surroundings<'_>, part: &v1::FillTenantRequest) -> Outcome<Arc<v1::Tenant>> {
        let old = self.records.get(&part.id).ok_or(Error::TenantNotFound)?.clone();
        // The caller repeats a part whose answer it has not got.
        if part.version == old.version - 1 && part.version > 0 && part.finish != old.filling {
            return Ok(old);
        }
        if !old.filling {
            return Err(Error::TenantNotFilling.into());
        }
        if part.version != old.version || self.changed.filled.contains(&part.id) {
            return Err(Error::TenantVersion.into());
        }
        let replaced = self.id_of(&old.name, false).filter(|_| part.finish).map(|id| self.records[&id].clone());
        replaced.as_deref().map_or(Ok(()), check_unprotected)?;
        let import = fill::import(Scope::new(around.writer.keyspace().backend(), part.id), part)?;
        self.changed.filled.insert(part.id);
        let mut record = v1::Tenant { version: old.version + 1, ..v1::Tenant::clone(&old) };
        if let Some(replaced) = replaced {
            self.mark(around, &replaced, self.names_of(&replaced))?;
            // The new tenant takes the place of the old one with each of its clients.
            for name in &settings(&replaced).client_names {
                let places = self.tenants_of(name).iter_mut().filter(|bound| **bound == replaced.id);
                places.for_each(|bound| *bound = part.id);
            }
            self.remove(replaced.id);
            (record.settings, record.kamaji) = (replaced.settings.clone(), replaced.kamaji);
            record.layout.clone_from(&replaced.layout);
            // The tenant lives in another cluster, and must not come to life here as well.
            record.fence = replaced.fence.clone().filter(|fence| fence.state() == FenceState::Moved);
        }
        let mut rows = if part.finish {
            (record.filling, record.replaces) = (false, false);
            if record.origin.is_some() {
                record.fence = Some(v1::Fence { state: FenceState::Arriving.into(), ..Default::default() });
            }
            self.bind(&record);
            let first_revision = self.first_revision(around, &record, import.position().0, &self.names_of(&record));
            fill::complete(import, part.bump_revision, first_revision)?
        } else {
            import.suspend()
        };
        around.writer.add_rows_of(part.id, &mut rows);
        Ok(self.put(record))
    }

    /// The keys of the names that lead clients to the tenant of `record` by themselves.
    fn names_of(&self, record: &v1::Tenant) -> BTreeSet<String> {
        if !self.has_fences || is_unfinished(record) {
            return BTreeSet::new();
        }
        let is_first = |name: &&String| self.clients.get(*name).and_then(|ids| ids.first()) == Some(&record.id);
        let clients = settings(record).client_names.iter().filter(is_first).map(|name| names::of_client(name));
        clients.chain([names::of_tenant(&record.name)]).collect()
    }

    /// Records that the names with these keys leave the tenant of `record`.
    fn mark(&mut self, around: &Surroundings<'_>, record: &v1::Tenant, keys: BTreeSet<String>) -> Result<()> {
        // No client has seen a tenant that was made in this entry.
        if keys.is_empty() || self.changed.filled.contains(&record.id) {
            return Ok(());
        }
        let (revision, cluster_id) = ((around.revision_of)(record.id)?, tenancy::cluster_id(around.cluster_id, record));
        let moved = record.fence.as_ref().filter(|fence| fence.state() == FenceState::Moved);
        let (has_moved, destination) = (moved.is_some(), moved.map_or(0, |fence| fence.destination_epoch));
        let origin = record.origin.as_ref().map(|origin| origin.cluster_id);
        for key in keys {
            // The tenant has begun there when it got the name.
            let first = self.marks.get(&key).and_then(|before| before.first_revision(cluster_id, origin, i64::MAX));
            let others_below = first.unwrap_or(0).min(revision);
            self.set_mark(key, Mark { revision, cluster_id, destination, has_moved, lives_on: false, others_below });
        }
        Ok(())
    }

    fn set_mark(&mut self, key: String, mark: Mark) {
        self.changed.marks.insert(key.clone());
        self.marks.insert(key, mark);
    }

    /// The first revision that the tenant of `record`, which is at `revision`, may show under the names with these keys.
    fn first_revision(
        &self,
        around: &Surroundings<'_>,
        record: &v1::Tenant,
        revision: i64,
        keys: &BTreeSet<String>,
    ) -> Option<i64> {
        let cluster_id = tenancy::cluster_id(around.cluster_id, record);
        let origin = record.origin.as_ref().map(|origin| origin.cluster_id);
        keys.iter().filter_map(|key| self.marks.get(key)?.first_revision(cluster_id, origin, revision)).max()
    }

    /// See [`restore`]. The client names of those of `earlier` that are gone get the mark of their tenant's name.
    fn restore_marks<'a>(
        &mut self,
        bump: i64,
        used: &BTreeMap<String, i64>,
        earlier: impl Iterator<Item = &'a v1::Tenant>,
    ) {
        for (key, mark) in self.marks.clone() {
            self.set_mark(
                key,
                Mark { revision: mark.revision.saturating_add(bump), cluster_id: 0, destination: 0, ..mark },
            );
        }
        let is_free = |name: &str| self.named(name).is_none();
        let mut keys: Vec<_> =
            used.iter().filter(|(name, _)| is_free(name)).map(|(name, last)| (names::of_tenant(name), *last)).collect();
        for record in earlier.filter(|record| is_free(&record.name)) {
            let clients = settings(record).client_names.iter();
            keys.extend(clients.filter_map(|name| Some((names::of_client(name), *used.get(&record.name)?))));
        }
        for (key, last) in keys {
            let mark = self.marks.get(&key).copied().unwrap_or_default();
            self.set_mark(key, Mark { revision: mark.revision.max(last), ..mark });
        }
    }

    fn id_of(&self, name: &str, is_filling: bool) -> Option<u64> {
        self.ids.get(&(name.to_owned(), is_filling)).copied()
    }

    /// The tenant that serves under `name`, or else the one that is being filled.
    fn named(&self, name: &str) -> Option<&Arc<v1::Tenant>> {
        self.records.get(&self.id_of(name, false).or_else(|| self.id_of(name, true))?)
    }

    fn put(&mut self, record: v1::Tenant) -> Arc<v1::Tenant> {
        let record = Arc::new(record);
        if let Some(old) = self.records.insert(record.id, record.clone()) {
            self.ids.remove(&(old.name.clone(), old.filling));
        }
        self.ids.insert((record.name.clone(), record.filling), record.id);
        self.changed.ids.insert(record.id);
        record
    }

    fn remove(&mut self, id: u64) -> Arc<v1::Tenant> {
        let record = self.records.remove(&id).expect("the caller has found it");
        self.ids.remove(&(record.name.clone(), record.filling));
        self.unbind(&record, &[]);
        self.changed.ids.insert(id);
        record
    }

    /// Adds the tenant to those of its client names. One that is to replace another gets its clients only then. A part
    /// never gets them: a client that came without a proxy would take it for the whole tenant.
    fn bind(&mut self, record: &v1::Tenant) {
        for name in settings(record).client_names.iter().filter(|_| !record.replaces && !is_part(record)) {
            let tenants = self.tenants_of(name);
            match tenants.first() {
                _ if tenants.contains(&record.id) => {}
                Some(&NOBODY) => tenants[0] = record.id,
                _ => tenants.push(record.id),
            }
        }
    }

    fn unbind(&mut self, record: &v1::Tenant, kept: &[String]) {
        let is_bound = !record.replaces && !is_part(record);
        for name in settings(record).client_names.iter().filter(|name| is_bound && !kept.contains(name)) {
            let keeps_place = self.has_fences;
            let tenants = self.tenants_of(name);
            if keeps_place && tenants.first() == Some(&record.id) {
                tenants[0] = NOBODY;
            }
            tenants.retain(|id| *id != record.id);
            if *tenants == [NOBODY] {
                tenants.clear();
            }
        }
    }

    fn tenants_of(&mut self, client: &str) -> &mut Vec<u64> {
        self.changed.clients.insert(client.to_owned());
        self.clients.entry(client.to_owned()).or_default()
    }
}

/// Refuses a new client name that would lock a user of tenant zero out, such as root. Kamaji makes such users on purpose.
fn check_clients(auth: &AuthTable, record: &v1::Tenant, known: &[String]) -> std::result::Result<(), Error> {
    let mut users = settings(record)
        .client_names
        .iter()
        .filter(|name| !known.contains(name))
        .filter_map(|name| auth.user(name.as_bytes()));
    if users.any(|user| !record.kamaji || user.is_root()) { Err(Error::ClientNameIsUser) } else { Ok(()) }
}

/// Refuses the end of a protected tenant. What has moved away, or has not arrived, is only a copy.
fn check_unprotected(record: &v1::Tenant) -> std::result::Result<(), Error> {
    let is_copy = is_unfinished(record) || fence_state(record) == FenceState::Moved;
    if settings(record).protected && !is_copy { Err(Error::TenantProtected) } else { Ok(()) }
}
