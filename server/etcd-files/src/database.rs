//! Reads an etcd snapshot file, or the database in etcd's data directory.
//!
//! The file is a bbolt database, normally followed by its SHA-256. [`EtcdFile`] verifies that checksum and decodes
//! etcd's buckets: the changes of keys, leases, users and alarms. [`BboltReader`] reads and checks the pages that hold
//! these buckets.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest;
use daymark_api::daymark::v1::Tenant;
use daymark_api::{authpb, etcdserverpb as pb, mvccpb};
use daymark_state::apply::state::auth::StoredAuth;
use daymark_state::apply::state::directory;
use daymark_state::published::tenancy::is_unfinished;
use daymark_state::snapshot_writer::{Lease, TENANTS_BUCKET};
use daymark_storage::StorageError;
use daymark_storage::backend::scope::{self, DIRECTORY};
use daymark_storage::backend::{Backend, Family, MemBackend, WriteBatch};
use daymark_storage::bbolt::{BboltReader, Bucket};
use daymark_storage::disk::{Disk, DiskFile, OpenMode, RealDisk};
use daymark_storage::mvcc::{Revision, layout};
use prost::Message;

use crate::{Error, Result};

/// The checksum after the database in a saved file.
const CHECKSUM_BYTES: u64 = 32;
/// The size of a database is a multiple of this. So a file has a checksum if its size leaves a remainder of
/// `CHECKSUM_BYTES`.
const SECTOR_BYTES: u64 = 512;

/// Bytes that are read at once for the checksum.
const READ_BYTES: usize = 4 << 20;
/// The first bytes of compressed files, and the tools that decompress them.
const PACKED: [(&[u8], &str); 6] = [
    (b"\x1f\x8b", "gunzip"),
    (b"\x28\xb5\x2f\xfd", "unzstd"),
    (b"\xfd7zXZ\0", "unxz"),
    (b"BZh", "bunzip2"),
    (b"\x04\x22\x4d\x18", "unlz4"),
    (b"PK\x03\x04", "unzip"),
];

/// An open snapshot file.
pub struct EtcdFile {
    /// Reads the raw content of the buckets.
    pub reader: BboltReader,
    /// The top-level buckets of the database.
    pub buckets: Vec<Bucket>,
    path: PathBuf,
    /// With [`Checksum::InBackground`], the result of the background check: an error text, or `None` if the checksum
    /// matches.
    damage: Option<Arc<OnceLock<Option<String>>>>,
}

/// A put or a delete of one key.
pub struct Change {
    /// The revision of the change, and its position within that revision.
    pub at: Revision,
    /// The key after the change. For a delete, only `key` is meaningful.
    pub kv: mvccpb::KeyValue,
    pub is_delete: bool,
}

/// Chooses whether and when `EtcdFile::open` verifies the checksum of a file.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Checksum {
    /// The file must have a checksum, which is verified before [`EtcdFile::open`] returns.
    Required,
    /// The file must have a checksum, which another thread verifies while the file is read. The caller must get the
    /// result from [`EtcdFile::check`].
    InBackground,
    /// The checksum is verified if the file has one.
    IfPresent,
    /// The checksum is not verified, and may be missing.
    Ignored,
}

/// The outcome of opening a file: whether its checksum is verified.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// The checksum matches. With [`Checksum::InBackground`], this holds only once [`EtcdFile::check`] has succeeded.
    Checked,
    /// The checksum is missing or was ignored.
    Unknown,
}

impl EtcdFile {
    /// Opens the snapshot at `path`, which must be a regular file. Also returns whether the checksum is verified.
    /// Verifying the checksum reads the whole file.
    pub fn open(path: &Path, checksum: Checksum) -> Result<(Self, Integrity)> {
        let disk = RealDisk::new();
        if std::fs::metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(Error::NotSeekable(path.into()));
        }
        Self::of([disk.open(path, OpenMode::Read)?, disk.open(path, OpenMode::Read)?], path, checksum)
    }

    /// Like [`Self::open`], for a file that is open twice: for its checksum and for its pages, so that each has its own
    /// read-ahead. `path` names it in errors.
    pub fn of([file, pages]: [Arc<dyn DiskFile>; 2], path: &Path, checksum: Checksum) -> Result<(Self, Integrity)> {
        let length = file.len()?;
        refuse_packed(&*file, path)?;
        let has_checksum = length % SECTOR_BYTES == CHECKSUM_BYTES;
        let database = if has_checksum { length - CHECKSUM_BYTES } else { length };
        if !has_checksum && !matches!(checksum, Checksum::IfPresent | Checksum::Ignored) {
            // The flag helps only with a whole database.
            BboltReader::of(pages, path, database)?;
            damaged!(
                "snapshot missing hash but --skip-hash-check=false; a file that was copied out of a data directory has \
                 none, give --skip-hash-check for one"
            );
        }
        let integrity = match has_checksum && checksum != Checksum::Ignored {
            true => Integrity::Checked,
            false => Integrity::Unknown,
        };
        let damage = (checksum == Checksum::InBackground).then(Arc::<OnceLock<_>>::default);
        if let Some(damage) = damage.clone() {
            std::thread::spawn(move || damage.set(compare(&*file, database).err().map(|error| error.to_string())));
        } else if integrity == Integrity::Checked {
            compare(&*file, database)?;
        }
        let reader = BboltReader::of(pages, path, database)?;
        let buckets = reader.buckets()?;
        Ok((Self { reader, buckets, path: path.into(), damage }, integrity))
    }

    /// Waits for the background check of [`Checksum::InBackground`], and fails if the file is damaged. Do not make
    /// anything from the file permanent before this call has succeeded. With any other `Checksum`, the call succeeds at
    /// once.
    pub fn check(&self) -> Result<()> {
        match self.damage.as_ref().and_then(|damage| damage.wait().as_ref()) {
            Some(damage) => damaged!("{damage}"),
            None => Ok(()),
        }
    }

    fn bucket(&self, name: &str) -> Option<&Bucket> {
        self.buckets.iter().find(|bucket| bucket.name == name.as_bytes())
    }

    /// Visits the pairs of a bucket until `visit` breaks, and returns the value of that break. A missing bucket is empty.
    fn scan<B>(&self, name: &str, mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<B>>) -> Result<Option<B>> {
        let Some(bucket) = self.bucket(name) else { return Ok(None) };
        let mut last = Ok(None);
        let read = self.reader.for_each(bucket, &mut |key, value| {
            last = visit(key, value).map(ControlFlow::break_value);
            if matches!(last, Ok(None)) { Ok(()) } else { Err(StorageError::Stopped) }
        });
        match last.map_err(|error| Error::damage_in(format!("bucket {name} of {}", self.path.display()), error))? {
            None => Ok(read.map(|()| None)?),
            broken => Ok(broken),
        }
    }

    /// Visits all pairs of a bucket.
    pub fn rows(&self, name: &str, mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        self.scan::<()>(name, |key, value| visit(key, value).map(ControlFlow::Continue)).map(drop)
    }

    /// Calls `visit` for each row of the tenants, until it breaks: those of the directory, and then each tenant's in
    /// order. Stops at the first error.
    pub fn tenant_rows<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, E>,
    ) -> Result<(), E> {
        // Snapshots of 0.4.0 to 0.7.0 have some rows of the directory in a bucket of their own.
        for bucket in ["daymark.fences", TENANTS_BUCKET] {
            let ended = self.scan(bucket, |key, value| {
                Ok(visit(key, value).map_or_else(|error| ControlFlow::Break(Err(error)), |flow| flow.map_break(Ok)))
            })?;
            if let Some(outcome) = ended {
                return outcome;
            }
        }
        Ok(())
    }

    /// The tenants in the file, without those that were being filled. Reads only the directory, which comes first.
    pub fn tenants(&self) -> Result<Vec<Tenant>> {
        let mut batch = WriteBatch::default();
        self.tenant_rows(|row, value| -> Result<_> {
            let Some((id, ..)) = scope::split(row) else { damaged!("{row:02x?} is no row of a tenant") };
            if id != DIRECTORY {
                return Ok(ControlFlow::Break(()));
            }
            batch.put(Family::Tenants, row, value);
            Ok(ControlFlow::Continue(()))
        })?;
        let rows = MemBackend::new();
        rows.write(&mut batch)?;
        Ok(directory::read(&*rows)?.into_iter().filter(|tenant| !is_unfinished(tenant)).collect())
    }

    /// The revision of each tenant, by its id. Reads all their rows.
    pub fn tenant_revisions(&self) -> Result<BTreeMap<u64, i64>> {
        let mut revisions = BTreeMap::new();
        self.tenant_rows(|row, value| -> Result<_> {
            if let Some((id, Family::Meta, layout::POSITION_KEY)) = scope::split(row) {
                revisions.extend(layout::decode_position(value).map(|position| (id, position.current_revision)));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(revisions)
    }

    /// Calls `visit` for each change in the file, in the order of revisions. Stops at the first error.
    pub fn changes<E: From<Error>>(&self, mut visit: impl FnMut(Change) -> Result<(), E>) -> Result<(), E> {
        require!(self.bucket("key").is_some(), "{} has no bucket of keys: it is no snapshot", self.path.display());
        let failed = self.scan("key", |key, value| {
            let (at, is_delete) = revision(key)?;
            let kv = mvccpb::KeyValue::decode(value)
                .map_err(|error| Error::damage_in(format!("the record of revision {at}"), error))?;
            Ok(visit(Change { at, kv, is_delete }).map_or_else(ControlFlow::Break, ControlFlow::Continue))
        })?;
        failed.map_or(Ok(()), Err)
    }

    /// The revision of the snapshot: that of its last change, or the compact revision if that is higher.
    pub fn revision(&self) -> Result<i64> {
        Ok(self.last_change()?.unwrap_or(1).max(self.compact_revision()?))
    }

    /// The revision of the last change, if there is one.
    pub(crate) fn last_change(&self) -> Result<Option<i64>> {
        let last = self.bucket("key").map(|bucket| self.reader.last_key(bucket)).transpose()?.flatten();
        last.map(|key| Ok(revision(&key)?.0.main)).transpose()
    }

    /// The compact revision, or -1 if the history was never compacted.
    pub fn compact_revision(&self) -> Result<i64> {
        let mut compact = -1;
        self.rows("meta", |key, value| {
            if key == b"scheduledCompactRev" || key == b"finishedCompactRev" {
                compact = compact.max(
                    revision(value)
                        .map_err(|error| Error::damage_in("the compact revision cannot be read", error))?
                        .0
                        .main,
                );
            }
            Ok(())
        })?;
        Ok(compact)
    }

    /// etcd's storage version, such as `3.6.0`, or `None` if the file does not record one.
    pub fn version(&self) -> Result<Option<String>> {
        let mut version = None;
        self.rows("meta", |key, value| {
            if key == b"storageVersion" {
                version = Some(String::from_utf8_lossy(value).into_owned());
            }
            Ok(())
        })?;
        Ok(version)
    }

    /// All leases, sorted by their unsigned ids.
    pub fn leases(&self) -> Result<Vec<Lease>> {
        let mut leases = Vec::new();
        self.rows("lease", |key, value| {
            let lease = Lease::decode(value).map_err(|error| Error::damage_in("a lease cannot be read", error))?;
            require!(
                key == lease.id.to_be_bytes() && lease.id != 0,
                "a lease under {key:02x?} calls itself {:x}",
                lease.id
            );
            require!(lease.ttl > 0 && lease.remaining_ttl >= 0, "lease {:x} lasts {} seconds", lease.id, lease.ttl);
            leases.push(lease);
            Ok(())
        })?;
        Ok(leases)
    }

    /// Users, roles, and whether authentication is enabled.
    pub fn auth(&self) -> Result<StoredAuth> {
        let mut auth =
            StoredAuth { is_enabled: false, revision: 1, users: Default::default(), roles: Default::default() };
        self.rows("auth", |key, value| {
            match key {
                b"authEnabled" => auth.is_enabled = value == [1],
                b"authRevision" => {
                    let Ok(bytes) = value.try_into() else { damaged!("the auth revision cannot be read") };
                    auth.revision = u64::from_be_bytes(bytes);
                }
                _ => {}
            }
            Ok(())
        })?;
        self.rows("authUsers", |name, value| {
            let user = authpb::User::decode(value).map_err(|error| Error::damage_in("a user cannot be read", error))?;
            require!(user.name == name, "a user is kept under another's name");
            auth.users.insert(name.to_vec(), value.to_vec());
            Ok(())
        })?;
        self.rows("authRoles", |name, value| {
            let role = authpb::Role::decode(value).map_err(|error| Error::damage_in("a role cannot be read", error))?;
            require!(role.name == name, "a role is kept under another's name");
            auth.roles.insert(name.to_vec(), value.to_vec());
            Ok(())
        })?;
        Ok(auth)
    }

    /// The active alarms.
    pub fn alarms(&self) -> Result<Vec<pb::AlarmMember>> {
        let mut alarms = Vec::new();
        self.rows("alarm", |key, _| {
            alarms.push(
                pb::AlarmMember::decode(key).map_err(|error| Error::damage_in("an alarm cannot be read", error))?,
            );
            Ok(())
        })?;
        Ok(alarms)
    }
}

/// Refuses empty and compressed files. Otherwise the error would be a missing checksum.
fn refuse_packed(file: &dyn DiskFile, path: &Path) -> Result<()> {
    let mut beginning = [0; 8];
    let count = file.read_at(&mut beginning, 0)?;
    require!(count > 0, "{} is empty: the backup has failed, or was not copied", path.display());
    require!(&beginning != b"age-encr", "{} is encrypted: decrypt it first, with age --decrypt", path.display());
    for (magic, unpack) in PACKED {
        require!(
            !beginning[..count].starts_with(magic),
            "{} is packed: unpack it first, with {unpack}",
            path.display()
        );
    }
    Ok(())
}

/// Compares the SHA-256 of the database with the one stored after it.
fn compare(file: &dyn DiskFile, length: u64) -> Result<()> {
    let (mut hasher, mut at) = (digest::Context::new(&digest::SHA256), 0);
    let mut buffer = vec![0; READ_BYTES];
    while at < length {
        let wanted = buffer.len().min((length - at) as usize);
        let count = file.read_at(&mut buffer[..wanted], at)?;
        if count == 0 {
            damaged!("the file became shorter while it was read");
        }
        hasher.update(&buffer[..count]);
        at += count as u64;
    }
    let mut expected = vec![0; CHECKSUM_BYTES as usize];
    file.read_at(&mut expected, length)?;
    let (expected, found) = (hex(&expected), hex(hasher.finish().as_ref()));
    require!(
        found == expected,
        "expected sha256 {expected}, got {found}; the file is not what was sent: save it again"
    );
    Ok(())
}

/// Formats `bytes` as lower-case hexadecimal digits, two for each byte.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes etcd's key of a revision: main, `_`, sub, and `t` for a delete.
pub(crate) fn revision(key: &[u8]) -> Result<(Revision, bool)> {
    parse_revision(key).ok_or_else(|| Error::Damaged(format!("{key:02x?} is no revision")))
}

fn parse_revision(key: &[u8]) -> Option<(Revision, bool)> {
    let (main, rest) = key.split_first_chunk::<8>()?;
    let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
    let number = |bytes: &[u8; 8]| i64::try_from(u64::from_be_bytes(*bytes)).ok();
    let at = Revision { main: number(main)?, sub: number(sub)? };
    match rest {
        b"" => Some((at, false)),
        b"t" => Some((at, true)),
        _ => None,
    }
}
