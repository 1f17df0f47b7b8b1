//! [`StorageError`], the error type of the disk, the write-ahead log, the backend (RocksDB) and snapshots. The error is
//! cheap to clone, because one failed write is reported to every caller that waits for it. The server decides whether
//! an error stops the member, and which status a client gets.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

/// The result type of storage.
pub type Result<T> = std::result::Result<T, StorageError>;

/// How a read reports lost data: a bad sector, or a wrong checksum in ZFS or btrfs; damaged metadata in ext4 or XFS.
pub const UNREADABLE: [Errno; 3] = [Errno::IO, Errno::BADMSG, Errno::UCLEAN];

/// A failure of storage. Each message states the cause and, where there is one, the remedy. No variant has a
/// `source()`, because a logger that prints the chain of sources would repeat the cause.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// The operating system refused the operation `what` on `path`.
    #[error("{what} failed on {}: {cause}{}", path.display(), remedy(cause))]
    Io { what: &'static str, path: PathBuf, cause: Arc<io::Error> },
    /// The bytes on disk are not what was written. A torn write at the end of the write-ahead log does not count as
    /// corruption.
    #[error("corrupt data in {} at offset {offset}: {what}", path.display())]
    Corrupt { path: PathBuf, offset: u64, what: String },
    /// A file or a column family of the database in `path` is missing, or the disk cannot read it. Some file systems
    /// report a flipped bit in this way.
    #[error("{} has lost a part of its data: {what}", path.display())]
    Lost { path: PathBuf, what: String },
    /// The operating system refused an operation of RocksDB in the directory `path`. `what` is RocksDB's message.
    #[error("backend: {}: {what}", path.display())]
    System { path: PathBuf, errno: Errno, what: String },
    /// The disk has no space left. The call can be retried once space is free.
    #[error("no space left for {}: free space on its file system, or raise its quota", path.display())]
    Full { path: PathBuf },
    /// A raft entry is larger than a segment file of the write-ahead log. Nothing was appended.
    #[error("an entry of {bytes} bytes does not fit into a log segment (at most {bytes_max}): split it")]
    TooLarge { bytes: u64, bytes_max: u64 },
    /// Too many bytes are waiting to be written to the write-ahead log. Nothing was appended, and the call can be
    /// retried.
    #[error("the log's queue holds {bytes} bytes already: the disk is slower than the writers")]
    QueueFull { bytes: u64 },
    /// The backend (RocksDB) reported an error, or the member is already sending the maximum number of snapshots.
    #[error("backend: {what}")]
    Backend { what: String },
    /// A snapshot from another member cannot be accepted now, because the same or another snapshot has been received
    /// and is still being checked or installed. The sender should offer its snapshot again later.
    #[error("a snapshot that has been received is being checked or installed: ask again later")]
    SnapshotBusy,
    /// Another process uses the directory `path`.
    #[error("{} is in use by another process", path.display())]
    InUse { path: PathBuf },
    /// The directory or file belongs to another program or has another format version.
    #[error("{} is not usable: {what}", path.display())]
    Format { path: PathBuf, what: String },
    /// An internal invariant is violated, or stored data contradicts itself.
    #[error("broken invariant: {what}")]
    Invariant { what: String },
    /// The write-ahead log has been stopped, or the operation, such as a snapshot transfer, was cancelled.
    #[error("storage has stopped")]
    Stopped,
}

impl StorageError {
    /// Wraps an error of the operating system. `what` names the operation, such as "opening". A full file system or an
    /// exceeded quota becomes [`StorageError::Full`].
    pub fn io(what: &'static str, path: &Path, cause: io::Error) -> Self {
        match cause.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { path: path.into() },
            _ => Self::Io { what, path: path.into(), cause: Arc::new(cause) },
        }
    }

    /// The file or directory whose stored data is damaged, if that is what this error means.
    pub fn damaged_path(&self) -> Option<&Path> {
        match self {
            Self::Corrupt { path, .. } | Self::Lost { path, .. } => Some(path),
            _ => None,
        }
    }

    /// The error number of the operating system, if this error has one.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Io { cause, .. } => Errno::from_io_error(cause),
            Self::System { errno, .. } => Some(*errno),
            Self::Full { .. } => Some(Errno::NOSPC),
            _ => None,
        }
    }

    /// For the error of a read from a database's file: makes it [`StorageError::Lost`] if the data is unreadable.
    pub fn of_read(self) -> Self {
        match &self {
            Self::Io { path, .. } if self.errno().is_some_and(|errno| UNREADABLE.contains(&errno)) => {
                Self::Lost { path: path.clone(), what: self.to_string() }
            }
            _ => self,
        }
    }

    /// Shorthand for [`StorageError::Corrupt`].
    pub fn corrupt(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Corrupt { path: path.into(), offset, what: what.into() }
    }
}

/// Why a read of the keyspace failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// The revision is below the compact revision.
    #[error("the revision has been compacted")]
    Compacted,
    /// The revision is above the current one.
    #[error("the revision is a future one")]
    Future,
    /// The read has exceeded its limit on work, or the caller has cancelled it. See `ReadTxn::within` and
    /// `ReadTxn::while_wanted`.
    #[error("the read takes too long")]
    TooLong,
    /// Storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<ReadError> for StorageError {
    /// For reads that can only fail if storage does, because their revision is in use.
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Storage(error) => error,
            other => Self::Invariant { what: format!("a revision that is in use cannot be read: {other}") },
        }
    }
}

/// A remedy for errors whose text does not suggest one.
fn remedy(cause: &io::Error) -> &'static str {
    let is = |errno: Errno| cause.raw_os_error() == Some(errno.raw_os_error());
    match cause.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            ": mount it for writing again; if nobody has changed that, see the kernel's log"
        }
        _ if is(Errno::MFILE) || is(Errno::NFILE) => ": raise the limit of open files",
        _ if is(Errno::NOLCK) => ": the file system has no locks; choose one that has, or start its lock service",
        _ if is(Errno::IO) => ": the disk has failed; see the kernel's log",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_the_system_have_a_remedy() {
        let text = |errno: Errno| StorageError::io("syncing", Path::new("/data/log"), errno.into()).to_string();
        assert!(text(Errno::ROFS).contains("os error 30): mount it for writing"), "{}", text(Errno::ROFS));
        assert!(text(Errno::MFILE).ends_with("raise the limit of open files"));
        assert!(text(Errno::DQUOT).contains("raise its quota") && text(Errno::NOSPC) == text(Errno::DQUOT));
        assert!(text(Errno::ACCESS).ends_with("(os error 13)"));
    }
}
