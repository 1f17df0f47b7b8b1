//! The destination to which `daymark snapshot save`, `daymark backup` or `daymark migrate` writes a file.
//!
//! A regular file is written as `NAME.part` and renamed when it is complete, so a failed command never replaces a good
//! file. Symbolic links are followed. A stream (a pipe, a device or standard output) gets the data directly.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, IsTerminal, Seek, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use daymark_admin::snapshot::PieceWriter;
use daymark_admin::{Context, Error, Progress, Result, fail, require};
use daymark_client::Client;
use daymark_storage::disk::{Disk, RealDisk};

use crate::event::{Event, Meter, Stage};
use crate::units::size;

/// Most symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;
/// A file is synced each time that it has grown by this much.
const SYNC_BYTES: u64 = 4 << 20;

/// An open destination. After writing, call [`Output::keep`] or [`Output::discard`].
#[non_exhaustive]
pub enum Output {
    /// A regular file. It is written under the temporary name `part`, and renamed to `path` at the end.
    File { file: File, part: PathBuf, path: PathBuf },
    /// Standard output, a pipe or a device.
    Stream(File),
}

impl Output {
    /// Opens `path` for writing. Refuses a terminal, a directory, and a file that another
    /// `Output`, usually in another process, is writing.
    pub fn open(path: &Path) -> Result<Self> {
        let shown = path.display();
        let kind = match fs::metadata(path) {
            Ok(found) => found.file_type(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::begin(&behind_links(path)?),
            Err(error) => return Err(error).with_context(|| format!("could not open {shown}")),
        };
        if kind.is_file() {
            return Self::begin(&fs::canonicalize(path)?);
        }
        require!(!kind.is_dir(), InvalidArgument, "{shown} is a directory: name a file in it");
        require!(
            kind.is_fifo() || kind.is_char_device(),
            InvalidArgument,
            "{shown} is neither a file nor a pipe: it is left as it is"
        );
        let stream = OpenOptions::new().write(true).open(path).with_context(|| format!("could not open {shown}"))?;
        require!(!stream.is_terminal(), InvalidArgument, "{shown} is a terminal: name a file");
        Ok(Self::Stream(stream))
    }

    /// Opens an empty file and locks it, because two runs would mix their data. Unlike a unique name, a lock
    /// leaves nothing behind if the process is killed.
    fn begin(path: &Path) -> Result<Self> {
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
        require!(
            !is_locked && has_name,
            Conflict,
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

    /// Writes `bytes`, and syncs a regular file in small portions. The kernel would otherwise write hundreds of megabytes
    /// at once, and the WAL syncs of a member on the same disk would wait for all of them.
    pub(crate) fn append(&self, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.writer();
        file.write_all(bytes)?;
        if matches!(self, Self::File { .. }) && file.stream_position()? % SYNC_BYTES < bytes.len() as u64 {
            file.sync_data()?;
        }
        Ok(())
    }

    /// The directory of the file; `None` for a stream.
    pub fn dir(&self) -> Option<&Path> {
        match self {
            Self::File { path, .. } => Some(dir_of(path)),
            Self::Stream(_) => None,
        }
    }

    /// Completes the output: syncs a regular file and renames it to its final name. Does nothing for a stream.
    pub fn keep(self) -> Result<()> {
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
fn behind_links(path: &Path) -> Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = dir_of(&path).join(target),
            Err(_) => return Ok(path),
        }
    }
    fail!(InvalidArgument, "{} leads from link to link", path.display())
}

/// Calls `fill` with a function that writes to `output`, and returns the result of `fill`. The file is kept only if
/// `fill` succeeds. A write fails early if the disk has too little space for the rest of the file. The first size that
/// `fill` announces may be an estimate, so each larger one is checked, too.
pub fn save_to<T, E: From<Error>>(output: Output, fill: impl FnOnce(&mut PieceWriter) -> Result<T, E>) -> Result<T, E> {
    let (mut written_bytes, mut checked_bytes) = (0, 0);
    let filled = fill(&mut |piece, remaining| {
        let unwritten_bytes = remaining.saturating_add(piece.len() as u64);
        if unwritten_bytes.saturating_add(written_bytes) > checked_bytes {
            check_disk_space(&output, unwritten_bytes)?;
            checked_bytes = unwritten_bytes.saturating_add(written_bytes);
        }
        written_bytes += piece.len() as u64;
        output.append(piece)
    });
    match filled {
        Ok(_) => output.keep()?,
        Err(_) => output.discard(),
    }
    filled
}

/// Downloads a snapshot from the member at `endpoint`. Passes the snapshot to `write` and verifies the checksum.
/// Returns the version that the member reports, which may be empty.
///
/// `write` may block, so another thread must run the connections of `client`.
pub async fn receive(
    client: &Client,
    endpoint: &str,
    write: &mut PieceWriter<'_>,
    progress: &Progress<Event>,
) -> Result<String> {
    let mut meter = Meter::begin(progress, Stage::Saving, 0);
    let each = |piece: &[u8], remaining: u64| {
        meter.set_remaining(remaining.saturating_add(piece.len() as u64));
        meter.add(piece.len() as u64);
        write(piece, remaining)
    };
    daymark_admin::snapshot::receive(client, endpoint, each).await
}

/// Fails early if the disk has too little space.
fn check_disk_space(output: &Output, bytes: u64) -> std::io::Result<()> {
    let Some(dir) = output.dir() else { return Ok(()) };
    // If the free space is unknown, continue. A full disk then makes a later write fail.
    let free = RealDisk::new().free_bytes(dir).unwrap_or(u64::MAX);
    if free >= bytes {
        return Ok(());
    }
    let text = format!("the snapshot has {}, and {} are free in {}", size(bytes), size(free), dir.display());
    Err(std::io::Error::new(std::io::ErrorKind::StorageFull, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel counts the unwritten pages of a truncated file as cancelled writes.
    #[test]
    fn a_large_file_leaves_few_pages_unwritten() {
        let cancelled_bytes = || -> u64 {
            let counts = fs::read_to_string("/proc/thread-self/io").expect("the thread's I/O counters");
            let count = counts.lines().find_map(|line| line.strip_prefix("cancelled_write_bytes: "));
            count.expect("a counter").parse().expect("a number")
        };
        // The temporary directory may be in memory, where nothing is counted.
        let program = std::env::current_exe().expect("the test's own path");
        let dir = tempfile::tempdir_in(dir_of(&program)).expect("a directory");
        let (output, before) = (Output::open(&dir.path().join("file")).expect("opened"), cancelled_bytes());
        let file = output.writer().try_clone().expect("a second handle");
        let saved: Result<()> = save_to(output, |write| {
            (0..200).try_for_each(|_| write(&[7; 100_000], 0)).expect("written");
            Ok(file.set_len(0)?)
        });
        saved.expect("saved");
        assert!(cancelled_bytes() - before < 2 * SYNC_BYTES);
    }

    #[test]
    fn the_size_after_an_estimate_is_checked_too() {
        let dir = tempfile::tempdir().expect("a directory");
        let output = Output::open(&dir.path().join("file")).expect("opened");
        let saved: Result<()> = save_to(output, |write| {
            write(b"", 4_134).expect("the estimate fits");
            Ok(write(b"data", 1 << 62)?)
        });
        assert!(saved.expect_err("no disk is so large").to_string().contains("are free in"));
    }
}
