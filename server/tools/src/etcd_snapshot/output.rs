//! The destination to which `daymark snapshot save`, `daymark backup` or `daymark migrate` writes a file.
//!
//! A regular file is written as `NAME.part` and renamed when it is complete, so a failed command never replaces a good
//! file. Symbolic links are followed. A stream (a pipe, a device or standard output) gets the data directly.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

/// Most symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// An open destination. After writing, call [`Output::keep`] or [`Output::discard`].
pub enum Output {
    /// A regular file. It is written under the temporary name `part`, and renamed to `path` at the end.
    File { file: File, part: PathBuf, path: PathBuf },
    /// Standard output, a pipe or a device.
    Stream(File),
}

impl Output {
    /// Opens `path` for writing; `-` means standard output. Refuses a terminal, a directory, and a file that another
    /// `Output`, usually in another process, is writing.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new("-") {
            let stream = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            ensure!(!stream.is_terminal(), "standard output is a terminal: send it to a file or a program");
            return Ok(Self::Stream(stream));
        }
        let shown = path.display();
        let kind = match fs::metadata(path) {
            Ok(found) => found.file_type(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::begin(&behind_links(path)?),
            Err(error) => return Err(error).with_context(|| format!("could not open {shown}")),
        };
        if kind.is_file() {
            return Self::begin(&fs::canonicalize(path)?);
        }
        ensure!(!kind.is_dir(), "{shown} is a directory: name a file in it");
        ensure!(kind.is_fifo() || kind.is_char_device(), "{shown} is neither a file nor a pipe: it is left as it is");
        let stream = OpenOptions::new().write(true).open(path).with_context(|| format!("could not open {shown}"))?;
        ensure!(!stream.is_terminal(), "{shown} is a terminal: name a file");
        Ok(Self::Stream(stream))
    }

    /// Opens an empty file and locks it, because two runs would mix their data. Unlike a unique name, a lock
    /// leaves nothing behind if the process is killed.
    fn begin(path: &Path) -> anyhow::Result<Self> {
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = PathBuf::from(part);
        // Only the owner may read it: it contains all data and the hashes of passwords.
        let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&part);
        let file = opened.with_context(|| format!("could not open {}", part.display()))?;
        // Other errors do not matter, because some file systems have no locks.
        let is_locked = matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        // If another run has just ended, the open file was renamed or removed.
        let held = file.metadata()?;
        let has_name = fs::metadata(&part).is_ok_and(|named| (named.dev(), named.ino()) == (held.dev(), held.ino()));
        ensure!(
            !is_locked && has_name,
            "another run is writing {}: wait for its end, or choose another file",
            part.display()
        );
        file.set_len(0)?;
        Ok(Self::File { file, part, path: path.into() })
    }

    /// The open file or stream.
    pub fn writer(&self) -> &File {
        match self {
            Self::File { file, .. } | Self::Stream(file) => file,
        }
    }

    /// The directory of the file; `None` for a stream.
    pub fn dir(&self) -> Option<&Path> {
        match self {
            Self::File { path, .. } => Some(dir_of(path)),
            Self::Stream(_) => None,
        }
    }

    /// Completes the output: syncs a regular file and renames it to its final name. Does nothing for a stream.
    pub fn keep(self) -> anyhow::Result<()> {
        if let Self::File { file, part, path } = self {
            file.sync_all()?;
            fs::rename(&part, &path).with_context(|| format!("renaming to {}", path.display()))?;
            File::open(dir_of(&path))?.sync_all()?;
        }
        Ok(())
    }

    /// Removes the incomplete file. Does nothing for a stream.
    pub fn discard(self) {
        if let Self::File { part, .. } = self {
            // The caller reports the first error.
            let _ = fs::remove_file(part);
        }
    }
}

fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Follows symbolic links to the path of a file that does not exist yet, which `fs::canonicalize` cannot do.
fn behind_links(path: &Path) -> anyhow::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = dir_of(&path).join(target),
            Err(_) => return Ok(path),
        }
    }
    bail!("{} leads from link to link", path.display())
}
