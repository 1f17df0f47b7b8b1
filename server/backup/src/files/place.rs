//! The files of `daymark backup`. A [`Place`] lists, writes, reads and deletes them by name, in a [`Storage`]. That of a
//! tenant also has the tenant's files in [`Bundles`].
//!
//! A place with public keys encrypts all that it writes. It recognises an encrypted file by its first bytes when it
//! reads, so a file has the same name with and without encryption.

use std::fmt;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use daymark_admin::snapshot::{Checksum, EtcdFile, PieceWriter, TemporaryFile};
use daymark_admin::{Context, ErrorKind, Progress, Result, fail, require};
use tokio::runtime::Handle;

use super::bundles::{Bundles, Period};
use super::catalog::Entry;
use super::decrypted::Decrypted;
use super::encryption::{Envelope, HEADER_BYTES_MAX, Identities, Label, MAGIC, Recipients, Unreadable, is_encrypted};
use super::roster::TenantKey;
use crate::error::OrFail;
use crate::event::{Event, Meter, Stage};
use crate::store::bucket::Bucket;
use crate::store::clouds;
use crate::store::s3::StoreOptions;
use crate::store::storage::{READ_BYTES, Storage};

/// The place inside that of the cluster which holds the bundles.
const BUNDLES: &str = "bundles";

/// Where the backups of one cluster are stored: the value of `--to` or `--from`.
#[derive(Clone)]
pub struct Place {
    storage: Storage,
    /// Whether this place is inside another one. It is then empty until something is written.
    is_inner: bool,
    recipients: Option<Arc<Recipients>>,
    identities: Arc<Identities>,
    /// Those of the cluster.
    bundles: Arc<Bundles>,
    /// Set for the place of a tenant.
    tenant: Option<TenantKey>,
    /// Receives the events of the operation that has opened the place.
    pub progress: Progress<Event>,
}

impl Place {
    /// Parses `text`, which is a path or `SCHEME://BUCKET/PREFIX`. `options` and `runtime` are used only for a bucket.
    /// This does not check that the directory or bucket exists.
    pub fn open(text: &str, options: &StoreOptions, runtime: &Handle, progress: Progress<Event>) -> Result<Self> {
        let storage = match text.split_once("://") {
            None if !text.is_empty() => Storage::Directory(text.into()),
            Some((scheme @ ("s3" | "gs" | "az"), location)) => {
                Storage::Bucket(Box::new(Bucket::open(scheme, location, runtime, |name| match scheme {
                    "s3" => options.open(name, &progress),
                    "gs" => clouds::google(name, options.other_transport()?),
                    _ => clouds::azure(name, options.other_transport()?),
                })?))
            }
            _ => fail!(
                InvalidArgument,
                "{text:?} is neither a directory nor s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
            ),
        };
        let bundles = Arc::new(Bundles::new(storage.inner(BUNDLES), progress.clone()));
        Ok(Self {
            storage,
            is_inner: false,
            recipients: None,
            identities: Arc::default(),
            bundles,
            tenant: None,
            progress,
        })
    }

    /// Makes the place encrypt what it writes to `recipients`, and decrypt what it reads with `identities`.
    pub fn with_keys(self, recipients: Option<Arc<Recipients>>, identities: Arc<Identities>) -> Self {
        Self { recipients, identities, ..self }
    }

    /// The place `name` inside this one, with the same keys.
    pub fn inner(&self, name: &str) -> Self {
        Self { storage: self.storage.inner(name), is_inner: true, tenant: None, ..self.clone() }
    }

    /// The same place, as that of the tenant `key`.
    pub fn of_tenant(self, key: TenantKey) -> Self {
        Self { tenant: Some(key), ..self }
    }

    /// The bundles of the cluster.
    pub fn bundles(&self) -> &Bundles {
        &self.bundles
    }

    /// Whether [`Place::inner`] has made this place.
    pub fn is_inner(&self) -> bool {
        self.is_inner
    }

    /// Returns names that include those of all places inside this one.
    pub fn places(&self) -> Result<Vec<String>> {
        match &self.storage {
            Storage::Directory(_) => Ok(self.list()?.into_iter().map(|(name, _)| name).collect()),
            Storage::Bucket(bucket) => bucket.prefixes(),
        }
    }

    /// Removes the directory, unless it has files.
    pub fn remove_if_empty(&self) {
        if let Storage::Directory(dir) = &self.storage {
            // Files of other programs keep it.
            let _ = fs::remove_dir(dir);
        }
    }

    /// Creates the directory if it is missing, with access for its owner only. Does nothing for a bucket: the bucket
    /// must already exist.
    pub fn create(&self) -> Result<()> {
        self.storage.create(self.is_inner)
    }

    /// Fails if the place would write in the clear although its newest backup is encrypted, or cannot be read. A
    /// forgotten flag must not publish a cluster's secrets. `files` has the names and sizes of the backups, the newest
    /// first.
    pub fn check_stays_encrypted(&self, files: impl Iterator<Item = (String, u64)>) -> Result<()> {
        let mut damaged = None;
        // A file that was cut to nearly nothing does not tell.
        for (name, _) in files.filter(|(_, bytes)| !self.encrypts() && *bytes >= MAGIC.len() as u64) {
            let beginning = self.beginning(&name).with_context(|| {
                format!(
                    "nothing is written in the clear to {self} until {name} shows that its backups are not encrypted"
                )
            })?;
            require!(
                !is_encrypted(&beginning),
                FailedPrecondition,
                "the backups in {self} are encrypted: give --encrypt-to, or another place for backups in the clear"
            );
            if is_in_the_clear(&beginning) {
                return Ok(());
            }
            damaged.get_or_insert(name);
        }
        let Some(name) = damaged else { return Ok(()) };
        fail!(
            FailedPrecondition,
            "nothing is written in the clear to {self}, because {name} is damaged and no backup there shows whether they \
             were encrypted: give --encrypt-to, or another place"
        )
    }

    /// Returns the name and the size in bytes of every file.
    pub fn list(&self) -> Result<Vec<(String, u64)>> {
        self.list_within(&|_| true)
    }

    /// Like [`Place::list`], but files in bundles from outside `period` may be missing.
    pub fn list_within(&self, period: Period<'_>) -> Result<Vec<(String, u64)>> {
        // A file that leaves its bundle is stored on its own first, so in this order it cannot be missed.
        let mut files = self.tenant.map(|key| self.bundles.list(key, period)).transpose()?.unwrap_or_default();
        files.extend(self.storage.list(self.is_inner)?);
        files.sort_unstable();
        files.dedup();
        Ok(files)
    }

    /// Writes the file `name` durably. `fill` produces the content, and passes it piece by piece to the given
    /// `PieceWriter`. If `fill` fails, no file remains.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> Result<()>) -> Result<()> {
        self.write_with_note(name, &[], fill).map(drop)
    }

    /// Like [`Place::write`]. An encrypted file also gets `note`, for a reader without the private key. Anybody can
    /// read a note, so it must hold no key and no value of the cluster. Returns the size of the stored file.
    pub fn write_with_note(
        &self,
        name: &str,
        note: &[u8],
        fill: impl FnOnce(&mut PieceWriter) -> Result<()>,
    ) -> Result<u64> {
        let mut stored_bytes = 0;
        let fill = |write: &mut PieceWriter| {
            let mut count = |piece: &[u8], remaining| {
                stored_bytes += piece.len() as u64;
                write(piece, remaining)
            };
            match &self.recipients {
                Some(recipients) => recipients.encrypt(note, fill, &mut count),
                None => fill(&mut count),
            }
        };
        if let Some((key, entry)) = self.tenant.zip(self.bundles.takes(name)) {
            let mut bytes = Vec::new();
            fill(&mut |piece, _| io::Write::write_all(&mut bytes, piece))?;
            self.bundles.stage(key, entry, bytes)?;
        } else {
            self.store(name, fill)?;
        }
        Ok(stored_bytes)
    }

    /// The bytes that [`Place::write`] would store for `content`.
    pub fn encode(&self, content: &[u8]) -> Result<Vec<u8>> {
        let Some(recipients) = &self.recipients else { return Ok(content.to_vec()) };
        let mut bytes = Vec::new();
        let mut append = |piece: &[u8], _| io::Write::write_all(&mut bytes, piece);
        recipients.encrypt(&[], |write| Ok(write(content, 0)?), &mut append)?;
        Ok(bytes)
    }

    /// The bytes of the file `name`, which is in no bundle, as they are stored.
    pub fn stored(&self, name: &str) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.storage.read(name).and_then(|mut file| Ok(file.read_to_end(&mut bytes)?));
        read.with_context(|| format!("could not read {name} in {self}"))?;
        Ok(bytes)
    }

    /// Writes the file `name` on its own, with the bytes that `fill` produces as they are.
    pub fn store(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> Result<()>) -> Result<()> {
        if self.is_inner {
            self.create()?;
        }
        let written = self.storage.write(name, fill);
        written.with_context(|| format!("could not write {name} in {self}"))
    }

    /// Returns the envelope of the listed `file`, or `None` if it is not encrypted.
    pub fn envelope(&self, file: &Entry) -> Result<Option<Envelope>> {
        let name = file.name();
        let beginning = self.beginning(&name).with_context(|| format!("could not read {name} in {self}"))?;
        Ok(Envelope::read(&beginning, file.bytes))
    }

    /// Whether the place encrypts what it writes.
    pub fn encrypts(&self) -> bool {
        self.recipients.is_some()
    }

    /// Fails unless the file `name` is encrypted as this place would encrypt it. A series is continued only then, so
    /// that one private key restores all of it.
    pub fn check_same_keys(&self, name: &str) -> Result<()> {
        let beginning = self.beginning(name).with_context(|| format!("could not read {name} in {self}"))?;
        let Some(recipients) = &self.recipients else {
            require!(!is_encrypted(&beginning), FailedPrecondition, "it is encrypted");
            return Ok(());
        };
        require!(is_encrypted(&beginning), FailedPrecondition, "it is not encrypted");
        let label =
            Label::read(&beginning).or_fail_with(ErrorKind::Corrupt, || format!("the header of {name} is damaged"))?;
        require!(recipients.are_those_of(&label), FailedPrecondition, "it is encrypted to other keys");
        Ok(())
    }

    /// Opens the file `name`, which is a full backup (an etcd snapshot) of size `bytes`. A file that is in
    /// a bucket is first copied to a temporary file in `temporary_dir`. The outer error means that the download has
    /// failed or the key is wrong, the inner one that the file is unusable.
    ///
    /// The snapshot's checksum is verified in the background. The caller must wait for the result with
    /// [`EtcdFile::check`].
    pub fn snapshot(&self, name: &str, bytes: u64, temporary_dir: &Path) -> Result<Result<EtcdFile>> {
        let opened = match &self.storage {
            Storage::Bucket(_) => {
                let (copy, progress) =
                    (TemporaryFile::create(temporary_dir)?, Meter::begin(&self.progress, Stage::Downloading, bytes));
                let copied = self.read(name, &mut |piece| {
                    progress.add(piece.len() as u64);
                    copy.write(piece)
                });
                drop(progress);
                copied.map(|()| copy.open(Checksum::InBackground))
            }
            Storage::Directory(dir) if self.beginning(name).is_ok_and(|bytes| is_encrypted(&bytes)) => {
                let path = dir.join(name);
                let open = || Decrypted::open(&path, &self.identities);
                open().and_then(|file| {
                    Ok(EtcdFile::of([file, open()?], &path, Checksum::InBackground).map_err(Into::into))
                })
            }
            Storage::Directory(dir) => Ok(EtcdFile::open(&dir.join(name), Checksum::InBackground).map_err(Into::into)),
        };
        match opened {
            Ok(opened) => Ok(opened.map(|(file, _)| file)),
            Err(Unreadable::Damaged(error)) => Ok(Err(error)),
            Err(Unreadable::NoKey(error) | Unreadable::Failed(error)) => {
                Err(error.context(format!("could not read {name} in {self}")))
            }
        }
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, name: &str) -> Result<()> {
        self.storage.delete(name).with_context(|| format!("could not delete {name} in {self}"))
    }

    /// Gives up those of the files `names` that are in bundles, and returns the others, which are yet to be deleted.
    pub fn forget_bundled(&self, names: &[String]) -> Vec<String> {
        self.tenant.map_or_else(|| names.to_vec(), |key| self.bundles.forget(key, names))
    }

    /// At most `bytes_max` from the beginning of the file `name`, if it is in a bundle.
    fn bundled(&self, name: &str, bytes_max: u64) -> Result<Option<Bytes>> {
        self.tenant.map_or(Ok(None), |key| self.bundles.read(key, name, bytes_max))
    }

    /// The first bytes of the file `name` as it is stored. They include the header of an encrypted file.
    fn beginning(&self, name: &str) -> Result<Vec<u8>> {
        match self.bundled(name, HEADER_BYTES_MAX)? {
            Some(bytes) => Ok(bytes.into()),
            None => Ok(self.storage.read_range(name, 0..HEADER_BYTES_MAX)?.into()),
        }
    }

    /// Reads the file `name` and passes its content to `take`, in one or more pieces.
    pub fn read(&self, name: &str, take: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<(), Unreadable> {
        let failed = |error: io::Error| Unreadable::Failed(error.into());
        let mut file: Box<dyn BufRead + '_> = match self.bundled(name, u64::MAX).map_err(Unreadable::Failed)? {
            Some(bytes) => Box::new(io::Cursor::new(bytes)),
            None => self.storage.read(name).map_err(Unreadable::Failed)?,
        };
        if is_encrypted(file.fill_buf().map_err(failed)?) {
            file = Box::new(BufReader::with_capacity(READ_BYTES, self.identities.decrypt(file)?));
        }
        loop {
            let piece = file.fill_buf().map_err(Unreadable::from_io)?;
            if piece.is_empty() {
                return Ok(());
            }
            take(piece).map_err(failed)?;
            let count = piece.len();
            file.consume(count);
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.storage.fmt(f)
    }
}

/// Whether a file begins as gzip, which files of changes are, or as a snapshot. That has bbolt's magic number after the
/// header of its first page.
fn is_in_the_clear(beginning: &[u8]) -> bool {
    beginning.starts_with(b"\x1f\x8b") || beginning.get(16..20) == Some(&0xED0C_DAED_u32.to_le_bytes())
}
