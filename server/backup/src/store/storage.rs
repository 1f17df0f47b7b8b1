//! [`Storage`], a local directory or a prefix in a bucket, with the same blocking operations on the bytes of files for both.
//! A file gets its final name only after all its content is written.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use bytes::Bytes;
use daymark_admin::snapshot::PieceWriter;
use daymark_admin::{Context, Result};

use super::bucket::Bucket;
use crate::snapshot::output::{Output, save_to};

/// Bytes that are read from a directory at once.
pub const READ_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub enum Storage {
    Directory(PathBuf),
    Bucket(Box<Bucket>),
}

impl Storage {
    /// The storage `name` inside this one.
    pub fn inner(&self, name: &str) -> Self {
        match self {
            Self::Directory(dir) => Self::Directory(dir.join(name)),
            Self::Bucket(bucket) => Self::Bucket(Box::new(bucket.inner(name))),
        }
    }

    /// Creates the directory if it is missing, with access for its owner only, and durably if it `is_inner`. Does nothing
    /// for a bucket: the bucket must already exist.
    pub fn create(&self, is_inner: bool) -> Result<()> {
        let Self::Directory(dir) = self else { return Ok(()) };
        let create = || {
            let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            let mut parents = dir.ancestors().skip(1).take(missing).filter(|_| is_inner);
            parents.try_for_each(|parent| File::open(parent)?.sync_all())
        };
        create().with_context(|| format!("could not create {self}"))
    }

    /// Returns the name and the size in bytes of every file. A directory that `may_be_missing` is then empty.
    pub fn list(&self, may_be_missing: bool) -> Result<Vec<(String, u64)>> {
        let dir = match self {
            Self::Directory(dir) => dir,
            Self::Bucket(bucket) => return bucket.list(),
        };
        let mut files = Vec::new();
        let entries = match fs::read_dir(dir) {
            // A foreign file may have the name.
            Err(error) if may_be_missing && matches!(error.kind(), NotFound | NotADirectory) => return Ok(files),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            // A link that cannot be followed is listed as it is. If it has the name of a backup, reading it fails.
            match fs::metadata(entry.path()).or_else(|_| entry.metadata()) {
                Ok(found) => files.push((entry.file_name().to_string_lossy().into_owned(), found.len())),
                // It was renamed or has expired meanwhile.
                Err(error) if error.kind() == NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(files)
    }

    /// Writes the file `name` durably. If `fill` fails, no file remains.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut PieceWriter) -> Result<()>) -> Result<()> {
        match self {
            Self::Directory(dir) => Output::open(&dir.join(name)).and_then(|output| save_to(output, fill)),
            Self::Bucket(bucket) => bucket.write(name, fill),
        }
    }

    /// Opens the file `name`.
    pub fn read(&self, name: &str) -> Result<Box<dyn BufRead + '_>> {
        Ok(match self {
            Self::Directory(dir) => Box::new(BufReader::with_capacity(READ_BYTES, File::open(dir.join(name))?)),
            Self::Bucket(bucket) => Box::new(bucket.read(name)?),
        })
    }

    /// A part of the file `name`, or less if the file ends before.
    pub fn read_range(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        match self {
            Self::Directory(dir) => {
                let (mut file, mut bytes) = (File::open(dir.join(name))?, Vec::new());
                file.seek(SeekFrom::Start(range.start))?;
                file.take(range.end - range.start).read_to_end(&mut bytes)?;
                Ok(bytes.into())
            }
            Self::Bucket(bucket) => bucket.read_range(name, range),
        }
    }

    /// Deletes a file, if it exists.
    pub fn delete(&self, name: &str) -> Result<()> {
        match self {
            Self::Directory(dir) => match fs::remove_file(dir.join(name)) {
                Err(error) if error.kind() != NotFound => Err(error.into()),
                _ => Ok(()),
            },
            Self::Bucket(bucket) => bucket.delete(name),
        }
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(dir) => dir.display().fmt(f),
            Self::Bucket(bucket) => bucket.fmt(f),
        }
    }
}
