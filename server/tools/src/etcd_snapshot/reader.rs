//! Reads an etcd snapshot file, for restores, `daymark snapshot status` and migrations.
//!
//! The file is a bbolt database, normally followed by its SHA-256. [`EtcdFile`] verifies that checksum and decodes
//! etcd's buckets: the changes of keys, leases, users and alarms. [`BboltReader`] reads and checks the pages that hold
//! these buckets.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail, ensure};
use aws_lc_rs::digest;
use daymark_api::{authpb, etcdserverpb as pb, mvccpb};
use daymark_state::apply::state::auth::StoredAuth;
use daymark_storage::StorageError;
use daymark_storage::bbolt::{BboltReader, Bucket};
use daymark_storage::disk::{Disk, DiskFile, OpenMode, RealDisk};
use daymark_storage::mvcc::Revision;
use prost::Message;

use super::progress::Progress;
use super::writer::{FENCES_BUCKET, Lease, TENANTS_BUCKET};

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
    pub fn open(path: &Path, checksum: Checksum) -> anyhow::Result<(Self, Integrity)> {
        let disk = RealDisk::new();
        if let Ok(found) = std::fs::metadata(path) {
            ensure!(found.is_file(), "{} is no regular file: it cannot be read from any place on", path.display());
        }
        Self::of([disk.open(path, OpenMode::Read)?, disk.open(path, OpenMode::Read)?], path, checksum)
    }

    /// Like [`Self::open`], for a file that is open twice: for its checksum and for its pages, so that each has its own
    /// read-ahead. `path` names it in errors.
    pub fn of(
        [file, pages]: [Arc<dyn DiskFile>; 2],
        path: &Path,
        checksum: Checksum,
    ) -> anyhow::Result<(Self, Integrity)> {
        let length = file.len()?;
        refuse_packed(&*file, path)?;
        let has_checksum = length % SECTOR_BYTES == CHECKSUM_BYTES;
        let database = if has_checksum { length - CHECKSUM_BYTES } else { length };
        if !has_checksum && !matches!(checksum, Checksum::IfPresent | Checksum::Ignored) {
            // The flag helps only with a whole database.
            BboltReader::of(pages, path, database)?;
            bail!(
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
            std::thread::spawn(move || {
                damage.set(compare(&*file, database, None).err().map(|error| error.to_string()))
            });
        } else if integrity == Integrity::Checked {
            compare(&*file, database, Some(&Progress::begin("checking", database)))?;
        }
        let reader = BboltReader::of(pages, path, database)?;
        let buckets = reader.buckets()?;
        Ok((Self { reader, buckets, path: path.into(), damage }, integrity))
    }

    /// Waits for the background check of [`Checksum::InBackground`], and fails if the file is damaged. Do not make
    /// anything from the file permanent before this call has succeeded. With any other `Checksum`, the call succeeds at
    /// once.
    pub fn check(&self) -> anyhow::Result<()> {
        match self.damage.as_ref().and_then(|damage| damage.wait().as_ref()) {
            Some(damage) => bail!("{damage}"),
            None => Ok(()),
        }
    }

    fn bucket(&self, name: &str) -> Option<&Bucket> {
        self.buckets.iter().find(|bucket| bucket.name == name.as_bytes())
    }

    /// Visits all pairs of a bucket. A missing bucket is empty.
    fn rows(&self, name: &str, mut visit: impl FnMut(&[u8], &[u8]) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let Some(bucket) = self.bucket(name) else { return Ok(()) };
        let mut refused = None;
        let read = self.reader.for_each(bucket, &mut |key, value| {
            visit(key, value).map_err(|error| {
                refused = Some(error);
                StorageError::Stopped
            })
        });
        match refused {
            Some(error) => Err(error.context(format!("bucket {name} of {}", self.path.display()))),
            None => Ok(read?),
        }
    }

    /// Calls `visit` for each row of the tenants, until it breaks: those of the directory, and then each tenant's in
    /// order. Stops at the first error.
    pub fn tenant_rows(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> anyhow::Result<ControlFlow<()>>,
    ) -> anyhow::Result<()> {
        let mut has_ended = false;
        let read = [FENCES_BUCKET, TENANTS_BUCKET].into_iter().try_for_each(|bucket| {
            self.rows(bucket, |key, value| {
                has_ended = visit(key, value)?.is_break();
                ensure!(!has_ended, "the visit has ended");
                Ok(())
            })
        });
        if has_ended { Ok(()) } else { read }
    }

    /// Calls `visit` for each change in the file, in the order of revisions. Stops at the first error.
    pub fn changes(&self, mut visit: impl FnMut(Change) -> anyhow::Result<()>) -> anyhow::Result<()> {
        ensure!(self.bucket("key").is_some(), "{} has no bucket of keys: it is no snapshot", self.path.display());
        self.rows("key", |key, value| {
            let (at, is_delete) = revision(key).with_context(|| format!("{key:02x?} is no revision"))?;
            let kv = mvccpb::KeyValue::decode(value).with_context(|| format!("the record of revision {at}"))?;
            visit(Change { at, kv, is_delete })
        })
    }

    /// The revision of the snapshot: that of its last change, or the compact revision if that is higher.
    pub fn revision(&self) -> anyhow::Result<i64> {
        let last = match self.bucket("key").map(|bucket| self.reader.last_key(bucket)).transpose()?.flatten() {
            Some(key) => revision(&key).with_context(|| format!("{key:02x?} is no revision"))?.0.main,
            None => 1,
        };
        Ok(last.max(self.compact_revision()?))
    }

    /// The compact revision, or -1 if the history was never compacted.
    pub fn compact_revision(&self) -> anyhow::Result<i64> {
        let mut compact = -1;
        self.rows("meta", |key, value| {
            if key == b"scheduledCompactRev" || key == b"finishedCompactRev" {
                compact = compact.max(revision(value).context("the compact revision cannot be read")?.0.main);
            }
            Ok(())
        })?;
        Ok(compact)
    }

    /// etcd's storage version, such as `3.6.0`, or `None` if the file does not record one.
    pub fn version(&self) -> anyhow::Result<Option<String>> {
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
    pub fn leases(&self) -> anyhow::Result<Vec<Lease>> {
        let mut leases = Vec::new();
        self.rows("lease", |key, value| {
            let lease = Lease::decode(value).context("a lease cannot be read")?;
            ensure!(
                key == lease.id.to_be_bytes() && lease.id != 0,
                "a lease under {key:02x?} calls itself {:x}",
                lease.id
            );
            ensure!(lease.ttl > 0 && lease.remaining_ttl >= 0, "lease {:x} lasts {} seconds", lease.id, lease.ttl);
            leases.push(lease);
            Ok(())
        })?;
        Ok(leases)
    }

    /// Users, roles, and whether authentication is enabled.
    pub fn auth(&self) -> anyhow::Result<StoredAuth> {
        let mut auth =
            StoredAuth { is_enabled: false, revision: 1, users: Default::default(), roles: Default::default() };
        self.rows("auth", |key, value| {
            match key {
                b"authEnabled" => auth.is_enabled = value == [1],
                b"authRevision" => {
                    auth.revision = u64::from_be_bytes(value.try_into().context("the auth revision cannot be read")?);
                }
                _ => {}
            }
            Ok(())
        })?;
        self.rows("authUsers", |name, value| {
            let user = authpb::User::decode(value).context("a user cannot be read")?;
            ensure!(user.name == name, "a user is kept under another's name");
            auth.users.insert(name.to_vec(), value.to_vec());
            Ok(())
        })?;
        self.rows("authRoles", |name, value| {
            let role = authpb::Role::decode(value).context("a role cannot be read")?;
            ensure!(role.name == name, "a role is kept under another's name");
            auth.roles.insert(name.to_vec(), value.to_vec());
            Ok(())
        })?;
        Ok(auth)
    }

    /// The active alarms.
    pub fn alarms(&self) -> anyhow::Result<Vec<pb::AlarmMember>> {
        let mut alarms = Vec::new();
        self.rows("alarm", |key, _| {
            alarms.push(pb::AlarmMember::decode(key).context("an alarm cannot be read")?);
            Ok(())
        })?;
        Ok(alarms)
    }
}

/// Refuses empty and compressed files. Otherwise the error would be a missing checksum.
fn refuse_packed(file: &dyn DiskFile, path: &Path) -> anyhow::Result<()> {
    let mut beginning = [0; 8];
    let count = file.read_at(&mut beginning, 0)?;
    ensure!(count > 0, "{} is empty: the backup has failed, or was not copied", path.display());
    ensure!(&beginning != b"age-encr", "{} is encrypted: decrypt it first, with age --decrypt", path.display());
    for (magic, unpack) in PACKED {
        ensure!(!beginning[..count].starts_with(magic), "{} is packed: unpack it first, with {unpack}", path.display());
    }
    Ok(())
}

/// Compares the SHA-256 of the database with the one stored after it.
fn compare(file: &dyn DiskFile, length: u64, progress: Option<&Progress>) -> anyhow::Result<()> {
    let (mut hasher, mut at) = (digest::Context::new(&digest::SHA256), 0);
    let mut buffer = vec![0; READ_BYTES];
    while at < length {
        let wanted = buffer.len().min((length - at) as usize);
        let count = file.read_at(&mut buffer[..wanted], at)?;
        if count == 0 {
            bail!("the file became shorter while it was read");
        }
        hasher.update(&buffer[..count]);
        at += count as u64;
        if let Some(progress) = progress {
            progress.add(count as u64);
        }
    }
    let mut expected = vec![0; CHECKSUM_BYTES as usize];
    file.read_at(&mut expected, length)?;
    let (expected, found) = (hex(&expected), hex(hasher.finish().as_ref()));
    ensure!(found == expected, "expected sha256 {expected}, got {found}; the file is not what was sent: save it again");
    Ok(())
}

/// Formats `bytes` as lower-case hexadecimal digits, two for each byte.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes etcd's key of a revision: main, `_`, sub, and `t` for a delete.
fn revision(key: &[u8]) -> Option<(Revision, bool)> {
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
