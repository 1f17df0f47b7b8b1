//! Turns the errors of RocksDB, which are mostly texts, into those of this crate.

use std::io;
use std::path::{Path, PathBuf};

use rocksdb::ErrorKind;

use crate::error::StorageError;

/// Converts an error of RocksDB.
pub(super) fn explain(dir: &Path, error: rocksdb::Error) -> StorageError {
    let message = error.to_string();
    let refused = |kind| StorageError::io("opening or writing a file", dir, io::Error::new(kind, message.clone()));
    match error.kind() {
        ErrorKind::Corruption => {
            let (path, offset) = place_of_damage(&message).unwrap_or((dir.into(), 0));
            let what = format!("{message}; restore the member from its peers or a snapshot");
            StorageError::Corrupt { path, offset, what }
        }
        // A caller that waited for a failed flush gets this error, too, as "incomplete".
        ErrorKind::IOError | ErrorKind::Incomplete if is_full(&message) => StorageError::Full { path: dir.into() },
        ErrorKind::IOError if is_in_use(&message) => StorageError::InUse { path: dir.into() },
        ErrorKind::IOError if message.contains("Permission denied") => refused(io::ErrorKind::PermissionDenied),
        ErrorKind::IOError if message.contains("Read-only file system") => refused(io::ErrorKind::ReadOnlyFilesystem),
        _ => StorageError::Backend { what: format!("{}: {message}", dir.display()) },
    }
}

/// Whether RocksDB has refused a write, before it began it, only because the write would have had to wait.
pub(super) fn is_stall(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::Incomplete && error.as_ref().ends_with("Write stall")
}

/// Whether a message reports a full disk or quota.
pub(super) fn is_full(message: &str) -> bool {
    ["No space left", "Disk quota exceeded"].iter().any(|text| message.contains(text))
}

/// Whether a message reports that another process has locked the directory. A lock file that cannot
/// be opened is another error.
pub(super) fn is_in_use(message: &str) -> bool {
    message.contains("lock hold by current process")
        || (message.contains("While lock file") && message.contains("Resource temporarily unavailable"))
}

/// The file and the offset in a message such as "block checksum mismatch: stored = 1, computed = 2,
/// type = 4 in /data/000123.sst offset 4096 size 8192".
pub(super) fn place_of_damage(message: &str) -> Option<(PathBuf, u64)> {
    let (before, after) = message.rsplit_once(" offset ")?;
    let (_, file) = before.rsplit_once(" in ")?;
    let offset = after.split(|c: char| !c.is_ascii_digit()).next()?;
    Some((file.into(), offset.parse().ok()?))
}
