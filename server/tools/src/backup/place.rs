//! The storage for `daymark backup`. A [`Place`] is a local directory or a prefix in an S3 bucket, and offers the same
//! blocking operations for both: list, write, read and delete files by name. A file gets its final name only after all
//! its content is written.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::s3::{self, Bucket};
use crate::blocking::Background;
use crate::etcd_snapshot::input::TemporaryFile;
use crate::etcd_snapshot::output::Output;
use crate::etcd_snapshot::progress::Progress;
use crate::etcd_snapshot::reader::{Checksum, EtcdFile};
use crate::etcd_snapshot::save::{PieceWriter, save_to};

/// Where the backups of one cluster are stored: the value of `--to` or `--from`.
#[derive(Clone)]
pub enum Place {
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

impl Place {
    /// Parses `text`, which is a path or `s3://BUCKET/PREFIX`. `flags` and `runtime` are used only for a bucket. This
    /// does not check that the directory or bucket exists.
    pub fn open(text: &str, flags: &s3::Flags, runtime: &Background) -> anyhow::Result<Self> {
        if let Some(location) = text.strip_prefix("s3://") {
            return Ok(Self::Bucket(Box::new(Bucket::open(location, flags, runtime)?)));
        }
        ensure!(!text.is_empty() && !text.contains("://"), "{text:?} is neither a directory nor s3://BUCKET/PREFIX");
        Ok(Self::Directory(text.into()))
    }

    /// Creates the directory if it is missing, with access for its owner only. Does nothing for a bucket: the bucket
    /// must already exist.
    pub fn create(&self) -> anyhow::Result<()> {
        let Self::Directory(dir) = self else { return Ok(()) };
        DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| format!("could not create {self}"))
    }

    /// Returns the name and the size in bytes of every file.
    pub fn list(&self) -> anyhow::Result<Vec<(String, u64)>> {
        let dir = match self {
            Self::Directory(dir) => dir,
            Self::Bucket(bucket) => return bucket.list(),
        };
        let mut files = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            match fs::metadata(entry.path()) {
                Ok(found) => files.push((entry.file_name().to_string_lossy().into_owned(), found.len())),
                // It was renamed or has expired meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(files)
    }

    /// Writes the file `name` durably. `fill` produces the content, and passes it piece by piece to the given
    /// `PieceWriter`. If `fill` fails, no file remains.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let written = match self {
            Self::Directory(dir) => Output::open(&dir.join(name)).and_then(|output| save_to(output, fill)),
            Self::Bucket(bucket) => bucket.write(name, fill),
        };
        written.with_context(|| format!("could not write {name} in {self}"))
    }

    /// Reads the file `name` and passes its content to `take`, in one or more pieces.
    pub fn read(&self, name: &str, take: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> anyhow::Result<()> {
        match self {
            Self::Directory(dir) => {
                let mut bytes = Vec::new();
                File::open(dir.join(name))?.read_to_end(&mut bytes)?;
                Ok(take(&bytes)?)
            }
            Self::Bucket(bucket) => bucket.read(name, take),
        }
    }

    /// Opens the file `name`, which is a full backup (an etcd snapshot) of size `bytes`. A file in a bucket is first
    /// downloaded to a temporary file in `temporary_dir`. The outer error means that the download has failed, the inner
    /// one that the file is unusable.
    ///
    /// The snapshot's checksum is verified in the background. The caller must wait for the result with
    /// [`EtcdFile::check`].
    pub fn snapshot(&self, name: &str, bytes: u64, temporary_dir: &Path) -> anyhow::Result<anyhow::Result<EtcdFile>> {
        if let Self::Directory(dir) = self {
            return Ok(EtcdFile::open(&dir.join(name), Checksum::InBackground).map(|(file, _)| file));
        }
        let (copy, progress) = (TemporaryFile::create(temporary_dir)?, Progress::begin("downloading", bytes));
        self.read(name, &mut |piece| {
            progress.add(piece.len() as u64);
            copy.write(piece)
        })?;
        drop(progress);
        Ok(copy.open(Checksum::InBackground).map(|(file, _)| file))
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, name: &str) -> anyhow::Result<()> {
        let deleted = match self {
            Self::Directory(dir) => match fs::remove_file(dir.join(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            },
            Self::Bucket(bucket) => bucket.delete(name),
        };
        deleted.with_context(|| format!("could not delete {name} in {self}"))
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => dir.display().fmt(f),
            Self::Bucket(bucket) => bucket.fmt(f),
        }
    }
}
