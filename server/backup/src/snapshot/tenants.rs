//! The tenants in a restore. A snapshot of a whole cluster has their rows in one bucket, as the member stores them.
//! [`TenantImport`] writes these rows into a new database, or builds a tenant from a plain snapshot and later changes.
//! It also writes one tenant of that database as a plain snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest;
use daymark_admin::snapshot::{EtcdFile, Numbering, PieceWriter};
use daymark_admin::{ErrorKind, Progress, Result};
use daymark_api::daymark::v1::Tenant;
use daymark_api::etcdserverpb::AlarmMember;
use daymark_core::error::Error as ServerError;
use daymark_core::limits::EXPORT_SORT_BYTES;
use daymark_etcd_files::tenants::{self, BATCH_BYTES};
use daymark_state::apply::state::{alarms, auth, directory};
use daymark_state::published::members::MemberList;
use daymark_state::snapshot_writer::{Export, Exported};
use daymark_storage::backend::scope::{DIRECTORY, Scope};
use daymark_storage::backend::{Backend, Direction, Family, Span, WriteBatch};
use daymark_storage::disk::{Disk, RealDisk};
use daymark_storage::mvcc::Keyspace;

use super::import::{self, LaterChanges};
use crate::error::OfKind;
use crate::event::{Event, Meter, Stage};

/// Adds tenants to the database of a restore. The database is opened only if there are any.
pub struct TenantImport {
    dir: PathBuf,
    backend: Option<Arc<dyn Backend>>,
    digest: u32,
    progress: Progress<Event>,
}

impl TenantImport {
    /// `dir` has the database, which nobody has open, or is missing.
    pub fn new(dir: &Path, progress: &Progress<Event>) -> Self {
        Self { dir: dir.into(), backend: None, digest: 0, progress: progress.clone() }
    }

    /// The directory of the database. It may also take temporary files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes all tenants of `file`, and completes the import. `numbering` applies to each.
    pub fn copy_all(&mut self, file: &EtcdFile, numbering: Numbering) -> Result<()> {
        let tenants = file.tenants()?;
        self.copy(file, &tenants.iter().map(|tenant| tenant.id).collect())?;
        tenants.iter().try_for_each(|tenant| self.renumber(tenant.id, numbering))?;
        self.finish(file, &tenants, &[], numbering.bump(0), &BTreeMap::new(), None)?;
        if !tenants.is_empty() {
            self.progress.report(Event::TenantsCopied { count: tenants.len() });
        }
        Ok(())
    }

    /// Writes the tenants `ids` as `file` has them.
    pub fn copy(&mut self, file: &EtcdFile, ids: &BTreeSet<u64>) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let backend = self.backend()?;
        let meter = Meter::begin(&self.progress, Stage::RestoringTenants, 0);
        Ok(tenants::copy_rows(file, &*backend, ids, &|bytes| meter.add(bytes))?)
    }

    /// Builds the tenant `id` from the plain snapshot `file` and the `later` changes. They replace an earlier attempt.
    pub fn import(
        &mut self,
        id: u64,
        file: &EtcdFile,
        later: Option<&dyn LaterChanges>,
        numbering: Numbering,
    ) -> Result<()> {
        let scope = self.scope(id)?;
        for family in Family::ALL {
            let (mut cursor, mut batch) =
                (scope.iterate(family, Span::ALL, Direction::Forward)?, WriteBatch::default());
            while let Some((key, _)) = cursor.item() {
                batch.delete(family, key);
                cursor.advance()?;
                if batch.byte_len() >= BATCH_BYTES || cursor.item().is_none() {
                    scope.write(&mut batch)?;
                }
            }
        }
        import::import_keyspace(file, later, &scope, &self.dir, None, numbering, &self.progress)?;
        Ok(alarms::end_no_space(&*scope)?)
    }

    /// The revision of a tenant that was written.
    pub fn revision(&mut self, id: u64) -> Result<i64> {
        Ok(Keyspace::open(self.scope(id)?)?.0.current_revision())
    }

    /// The users and the alarms of a tenant that was written.
    pub fn tables(&mut self, id: u64) -> Result<(auth::StoredAuth, Vec<AlarmMember>)> {
        let (keyspace, _) = Keyspace::open(self.scope(id)?)?;
        let pin = keyspace.pin();
        let tables = pin.tables()?;
        Ok((auth::pinned(&tables)?, alarms::pinned(&tables)?))
    }

    /// Replaces the alarms `old` of a tenant that was written.
    pub fn replace_alarms(&mut self, id: u64, old: &[AlarmMember], new: Option<AlarmMember>) -> Result<()> {
        Ok(alarms::replace(&*self.scope(id)?, old, new)?)
    }

    /// Raises the revision of a tenant that was copied.
    pub fn renumber(&mut self, id: u64, numbering: Numbering) -> Result<()> {
        Ok(tenants::renumber(&self.backend()?, id, numbering)?)
    }

    /// Writes the directory, and makes everything durable. It has `tenants`, whose rows must have been written, and
    /// what else the directory in `file` remembers, such as the ids that were used.
    /// The clients of the `absent` tenants are refused.
    ///
    /// The last revisions of names rise by `bump`, and to at least what `used` says.
    pub fn finish(
        &mut self,
        file: &EtcdFile,
        tenants: &[Tenant],
        absent: &[Tenant],
        bump: i64,
        used: &BTreeMap<String, i64>,
        listed: Option<directory::Listed<'_>>,
    ) -> Result<()> {
        let has_directory = listed.is_some_and(|listed| listed.defaults.is_some()) || tenants::has_directory(file)?;
        if !has_directory && tenants.is_empty() && absent.is_empty() && used.is_empty() {
            return Ok(());
        }
        let guessed = tenants::restore_directory(file, &*self.backend()?, tenants, absent, bump, used, listed)?;
        for (client, first) in guessed {
            self.progress.report(Event::FirstTenantGuessed { client_name: client, tenant: first });
        }
        for id in tenants.iter().map(|tenant| tenant.id).chain([DIRECTORY]) {
            self.digest = self.digest.rotate_left(1) ^ import::digest(&*self.scope(id)?)?;
        }
        Ok(())
    }

    /// Closes the database. Returns a digest of the tenants, which is 0 if there are none.
    pub fn close(self) -> u32 {
        self.digest
    }

    /// Passes a plain snapshot of the tenant `id`, with its checksum, to `write`.
    pub fn export(&mut self, id: u64, write: &mut PieceWriter<'_>) -> Result<()> {
        let (disk, (keyspace, _)) = (RealDisk::new(), Keyspace::open(self.scope(id)?)?);
        let export = Export {
            disk: &disk,
            dir: &self.dir,
            memory_bytes: EXPORT_SORT_BYTES,
            disk_bytes_max: disk.free_bytes(&self.dir).unwrap_or(0) / 4,
            keyspace: &keyspace,
            members: &MemberList::default(),
            check_cancelled: &|| Ok(()),
        };
        write_exported(&export.prepare().of_kind(ErrorKind::Io)?, write, &self.progress)
    }

    fn backend(&mut self) -> Result<Arc<dyn Backend>> {
        match &self.backend {
            Some(backend) => Ok(backend.clone()),
            None => Ok(self.backend.insert(import::open(&self.dir)?).clone()),
        }
    }

    fn scope(&mut self, id: u64) -> Result<Arc<dyn Backend>> {
        Ok(Scope::new(self.backend()?, id))
    }
}

/// Passes a prepared snapshot and its checksum to `write`.
pub fn write_exported(exported: &Exported, write: &mut PieceWriter<'_>, progress: &Progress<Event>) -> Result<()> {
    let mut hasher = digest::Context::new(&digest::SHA256);
    let meter = Meter::begin(progress, Stage::Saving, exported.byte_len());
    let mut remaining = exported.byte_len() + digest::SHA256_OUTPUT_LEN as u64;
    exported
        .write(&|| Ok(()), &mut |pages| {
            hasher.update(&pages);
            meter.add(pages.len() as u64);
            remaining -= pages.len() as u64;
            write(&pages, remaining).map_err(|error| ServerError::File(error.to_string()))
        })
        .of_kind(ErrorKind::Io)?;
    Ok(write(hasher.finish().as_ref(), 0)?)
}
