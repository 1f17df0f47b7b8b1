//! [`Error`], the failure to read or import a file of etcd.

use std::fmt::Display;
use std::path::PathBuf;

use daymark_storage::StorageError;

/// Returns [`Error::Damaged`] with a formatted message.
macro_rules! damaged {
    ($($message:tt)+) => { return Err($crate::Error::Damaged(format!($($message)+)).into()) };
}

/// Calls `damaged!` unless the condition holds.
macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            damaged!($($message)+);
        }
    };
}

/// The result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a file of etcd cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written, or its pages or frames are invalid.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The content is not what etcd writes.
    #[error("{0}")]
    Damaged(String),
    #[error("{} is not a regular file, so it is not seekable", .0.display())]
    NotSeekable(PathBuf),
    /// A running etcd has changed this database too often for a consistent copy.
    #[error("etcd changes or compacts {} faster than it can be copied", .0.display())]
    Changing(PathBuf),
}

impl Error {
    /// Damage that `cause` has revealed in `what`.
    pub(crate) fn damage_in(what: impl Display, cause: impl Display) -> Self {
        Self::Damaged(format!("{what}: {cause}"))
    }
}
