//! Turns the errors of RocksDB, which are mostly texts, into those of this crate.

use std::io;
use std::path::{Path, PathBuf};

use rocksdb::ErrorKind;
use rustix::io::Errno;

use crate::error::{StorageError, UNREADABLE};

/// Converts an error of RocksDB.
pub(super) fn explain(dir: &Path, error: rocksdb::Error) -> StorageError {
    let message = error.to_string();
    match error.kind() {
        ErrorKind::Corruption => corruption(dir, &message),
        // A caller that waited for a failed flush gets this error, too, as "incomplete".
        ErrorKind::IOError | ErrorKind::Incomplete if is_full(&message) => StorageError::Full { path: dir.into() },
        ErrorKind::IOError if is_in_use(&message) => StorageError::InUse { path: dir.into() },
        _ => of_system(dir, message),
    }
}

/// Converts the error of a read that has come from C++ as a text.
pub(super) fn explain_text(dir: &Path, message: String) -> StorageError {
    if message.starts_with("Corruption:") { corruption(dir, &message) } else { of_system(dir, message) }
}

fn corruption(dir: &Path, message: &str) -> StorageError {
    let (path, offset) = place_of_damage(message).map_or((dir.into(), 0), |(file, offset)| (dir.join(file), offset));
    StorageError::Corrupt { path, offset, what: format!("{message}; restore the member from its peers or a snapshot") }
}

/// Converts a message that ends with the system's text for an error number. RocksDB keeps no more of that number.
pub(super) fn of_system(dir: &Path, what: String) -> StorageError {
    let others = [Errno::NOENT, Errno::ACCESS, Errno::ROFS, Errno::MFILE, Errno::NFILE, Errno::NOTDIR];
    let is_named = |errno: &Errno| {
        let text = io::Error::from(*errno).to_string();
        what.contains(&format!(": {}", text.split(" (os error").next().unwrap_or_default()))
    };
    // The operation follows "While", as in "While pread offset 0 len 9: /data/1.sst: Input/output error".
    let operation = what.split(": ").find(|part| part.starts_with("While ")).unwrap_or_default();
    let (path, is_read) = (dir.into(), operation.contains("read"));
    match UNREADABLE.into_iter().chain(others).find(is_named) {
        Some(errno) if errno == Errno::NOENT || is_read && UNREADABLE.contains(&errno) => {
            StorageError::Lost { path, what }
        }
        Some(errno) => StorageError::System { path, errno, what },
        None => StorageError::Backend { what: format!("{}: {what}", dir.display()) },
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

/// The name of the file and the offset in a message such as "block checksum mismatch: stored = 1, computed = 2,
/// type = 4 in /data/000123.sst offset 4096 size 8192". The directory may have any name, so it is not parsed.
pub(super) fn place_of_damage(message: &str) -> Option<(PathBuf, u64)> {
    let (before, after) = message.rsplit_once(" offset ")?;
    let (_, file) = before.rsplit_once('/')?;
    let offset = after.split(|c: char| !c.is_ascii_digit()).next()?;
    Some((file.into(), offset.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages are those of RocksDB's `env/io_posix.cc` and `env/fs_posix.cc`.
    #[test]
    fn only_a_failed_read_or_a_missing_file_is_damage() {
        for (message, is_damage, errno) in [
            ("IO error: While pread offset 0 len 9: /d/1.sst: Input/output error", true, None),
            ("IO error: While reading file sequentially: /d/MANIFEST-1: Input/output error", true, None),
            ("IO error: While open a file for random read: /d/1.sst: Structure needs cleaning", true, None),
            ("IO error: No such file or directory: While open a file for random read: /d/1.sst", true, None),
            ("IO error: While appending to file: /ready/1.sst: Input/output error", false, Some(Errno::IO)),
            ("IO error: While fsync: /d/1.sst: Input/output error", false, Some(Errno::IO)),
            ("IO error: While open a file for random read: /d/1.sst: Too many open files", false, Some(Errno::MFILE)),
            ("IO error: While open a file for random read: /d/1.sst: Permission denied", false, Some(Errno::ACCESS)),
            ("Invalid argument: something else", false, None),
        ] {
            let error = of_system(Path::new("/d"), message.into());
            assert_eq!((error.damaged_path().is_some(), error.errno()), (is_damage, errno), "{message}");
        }
    }
}
