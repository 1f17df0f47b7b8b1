//! The replicated directory of tenants, and what each [`TenantCommand`] does to it. Its rows are in the scope
//! [`DIRECTORY`], beside the rows of the tenants:
//!
//! ```text
//! kind meta:  "client/" name    -> the ids of its tenants, u64 BE each, in the order in which they got the name
//!             "last-id"         -> u64 BE
//!             "tenant/" id BE   -> daymark.v1.Tenant
//!             "unprotected"     -> ()
//! ```
//!
//! The row of a client name stays when its last tenant goes. Its certificate would otherwise reach tenant zero.
//! The format is frozen, see `docs/formats/tables.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_core::command::{AuthCommand, TenantChange, TenantCommand};
use daymark_core::error::Error;
use daymark_storage::Result;
use daymark_storage::backend::scope::{self, DIRECTORY, Scope};
use daymark_storage::backend::{self, Backend, Family, Span, WriteBatch};
use daymark_storage::mvcc::Writer;
use daymark_storage::mvcc::import::Import;
use daymark_storage::mvcc::layout::FORMAT_TENANTS;
use daymark_storage::mvcc::tenants::RECORD_PREFIX;
use prost::Message;

use super::rows::undecodable;
use super::{Outcome, fill};
use crate::auth::table::AuthTable;
use crate::published::tenancy::settings;

const CLIENT_PREFIX: &[u8] = b"client/";
const LAST_ID: &[u8] = b"last-id";
const UNPROTECTED: &[u8] = b"unprotected";

/// All members must decide alike, so this bound is part of the format.
const TENANTS_MAX: usize = 100_000;

/// The directory as apply sees it, including changes that are not committed yet.
#[derive(Default)]
pub struct Directory {
    pub records: BTreeMap<u64, Arc<v1::Tenant>>,
    /// The tenants of each client name.
    pub clients: BTreeMap<String, Vec<u64>>,
    pub last_id: u64,
    /// The id for a name and for whether the tenant is being filled.
    ids: BTreeMap<(String, bool), u64>,
    /// Whether the operator has allowed tenants without authentication in tenant zero.
    is_unprotected: bool,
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
}

/// The records of all tenants in `backend`, by id.
pub fn read(backend: &dyn Backend) -> Result<Vec<v1::Tenant>> {
    Ok(Directory::open(backend)?.records.into_values().map(Arc::unwrap_or_clone).collect())
}

/// For a restore: makes `tenants`, whose rows must be in `backend`, the only ones in its directory. The ids and client
/// names of `absent` and of the earlier tenants stay used. Returns the shared client names whose tenants have changed,
/// each with the name of its first tenant, because records do not say which one that was.
pub fn restore(backend: &dyn Backend, tenants: &[v1::Tenant], absent: &[v1::Tenant]) -> Result<Vec<(String, String)>> {
    let mut directory = Directory::open(backend)?;
    let (before, clients) = (directory.records.clone(), directory.clients.clone());
    before.keys().for_each(|id| drop(directory.remove(*id)));
    for record in absent {
        settings(record).client_names.iter().for_each(|name| _ = directory.tenants_of(name));
    }
    for record in tenants {
        directory.bind(record);
        directory.put(record.clone());
    }
    directory.last_id = tenants.iter().chain(absent).map(|record| record.id).fold(directory.last_id, u64::max);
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
        if let [first, _, ..] = ids[..]
            && ids != earlier
        {
            guessed.push((name.clone(), directory.records[&first].name.clone()));
        }
    }
    let mut batch = WriteBatch::default();
    scope::move_rows(DIRECTORY, &mut directory.rows(&directory.changed), &mut batch);
    backend.write(&mut batch).map(|()| guessed)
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
        } else if key == LAST_ID {
            self.last_id = u64::from_be_bytes(value.try_into().ok()?);
        } else {
            self.is_unprotected = (key == UNPROTECTED).then_some(true)?;
        }
        Some(())
    }

    /// Refuses a change of tenant zero's users that would leave the tenants to everybody, or one name with two meanings.
    pub fn permits(&self, command: &AuthCommand) -> std::result::Result<(), Error> {
        match command {
            AuthCommand::Disable if !self.records.is_empty() && !self.is_unprotected => Err(Error::TenantsUnprotected),
            AuthCommand::UserAdd(user) => {
                let mut tenants = self.clients.get(&user.name).into_iter().flatten();
                if tenants.any(|id| !self.records[id].kamaji) { Err(Error::ClientNameIsUser) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }

    /// Applies `command`, and returns the tenant. `writer` and `auth` are those of tenant zero. The caller must add
    /// [`Directory::rows`] to the write batch, and commit it before the next entry.
    pub(in crate::apply) fn apply(
        &mut self,
        writer: &mut Writer,
        auth: &AuthTable,
        command: TenantCommand,
    ) -> Outcome<Arc<v1::Tenant>> {
        match command.change.ok_or(Error::TenantNotFound)? {
            TenantChange::Create(request) => {
                let record = v1::Tenant {
                    created_unix_seconds: command.unix_secs,
                    kamaji: command.kamaji,
                    ..Default::default()
                };
                self.create(writer, auth, request, record)
            }
            TenantChange::Update(request) => Ok(self.update(auth, request)?),
            TenantChange::Delete(v1::DeleteTenantRequest { name, id }) => {
                let found = if id == 0 { self.named(&name) } else { self.records.get(&id) };
                let id = found.filter(|record| record.name == name).ok_or(Error::TenantNotFound)?.id;
                Ok(self.remove(id))
            }
            TenantChange::Fill(part) => self.fill(writer, &part),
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
        rows.put(Family::Meta, LAST_ID, &self.last_id.to_be_bytes());
        if self.is_unprotected {
            rows.put(Family::Meta, UNPROTECTED, b"");
        }
        rows
    }

    fn create(
        &mut self,
        writer: &mut Writer,
        auth: &AuthTable,
        request: v1::CreateTenantRequest,
        record: v1::Tenant,
    ) -> Outcome<Arc<v1::Tenant>> {
        if writer.latest_format() < FORMAT_TENANTS {
            return Err(Error::TenantsNotEverywhere.into());
        }
        if !auth.is_enabled() && !self.is_unprotected && !request.allow_unprotected {
            return Err(Error::TenantsUnprotected.into());
        }
        let (filling, replaces) = (request.fill, request.fill && request.replace);
        let (serving, unfinished) = (self.id_of(&request.name, false), self.id_of(&request.name, true));
        if (serving.is_some() && !replaces) || (unfinished.is_some() && !filling) {
            return Err(Error::TenantExists.into());
        }
        if self.records.len() >= TENANTS_MAX {
            return Err(Error::TooManyTenants.into());
        }
        let (id, settings) = (self.last_id + 1, Some(request.settings.unwrap_or_default()));
        let record = v1::Tenant { id, name: request.name, settings, version: 1, filling, replaces, ..record };
        check_clients(auth, &record, &[])?;
        let compact_revision = if filling && request.compact_revision > 0 { request.compact_revision } else { -1 };
        let import = Import::stage(Scope::new(writer.keyspace().backend(), id), compact_revision);
        writer.add_rows_of(id, &mut if filling { import.suspend() } else { import.complete(0)? });
        unfinished.map(|id| self.remove(id));
        (self.last_id, self.is_unprotected) = (id, self.is_unprotected || request.allow_unprotected);
        self.changed.filled.insert(id);
        self.bind(&record);
        Ok(self.put(record))
    }

    fn update(
        &mut self,
        auth: &AuthTable,
        request: v1::UpdateTenantRequest,
    ) -> std::result::Result<Arc<v1::Tenant>, Error> {
        let old = self.named(&request.name).ok_or(Error::TenantNotFound)?.clone();
        if request.version != 0 && request.version != old.version {
            return Err(Error::TenantVersion);
        }
        let name = if request.new_name.is_empty() { request.name } else { request.new_name };
        if name != old.name && self.named(&name).is_some() {
            return Err(Error::TenantExists);
        }
        // The version of an unfinished tenant counts its parts.
        if old.filling {
            return Err(Error::TenantInvalid("it is still being filled".into()));
        }
        let settings = request.settings.or_else(|| old.settings.clone());
        let record = v1::Tenant { name, settings, version: old.version + 1, ..v1::Tenant::clone(&old) };
        check_clients(auth, &record, &self::settings(&old).client_names)?;
        self.unbind(&old, &self::settings(&record).client_names);
        self.bind(&record);
        Ok(self.put(record))
    }

    fn fill(&mut self, writer: &mut Writer, part: &v1::FillTenantRequest) -> Outcome<Arc<v1::Tenant>> {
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
        let mut rows = fill::rows(Scope::new(writer.keyspace().backend(), part.id), part)?;
        writer.add_rows_of(part.id, &mut rows);
        self.changed.filled.insert(part.id);
        let mut record = v1::Tenant { version: old.version + 1, ..v1::Tenant::clone(&old) };
        if part.finish {
            if let Some(id) = self.id_of(&record.name, false) {
                // The new tenant takes the place of the old one with each of its clients.
                let replaced = self.records[&id].clone();
                for name in &settings(&replaced).client_names {
                    self.tenants_of(name).iter_mut().filter(|bound| **bound == id).for_each(|bound| *bound = part.id);
                }
                self.remove(id);
                (record.settings, record.kamaji) = (replaced.settings.clone(), replaced.kamaji);
            }
            (record.filling, record.replaces) = (false, false);
            self.bind(&record);
        }
        Ok(self.put(record))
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

    /// Adds the tenant to those of its client names. One that is to replace another gets its clients only then.
    fn bind(&mut self, record: &v1::Tenant) {
        for name in settings(record).client_names.iter().filter(|_| !record.replaces) {
            let tenants = self.tenants_of(name);
            if !tenants.contains(&record.id) {
                tenants.push(record.id);
            }
        }
    }

    fn unbind(&mut self, record: &v1::Tenant, kept: &[String]) {
        for name in settings(record).client_names.iter().filter(|name| !record.replaces && !kept.contains(name)) {
            self.tenants_of(name).retain(|id| *id != record.id);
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
