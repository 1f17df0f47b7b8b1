//! [`Error`], the failure of an operation. Programs decide by its [`ErrorKind`]; its text is only for people.

use std::fmt::{self, Display};

use daymark_client::ClientError;
use daymark_core::error::{Code, Error as ServerError};
use daymark_proxy::directory::DirectoryError;

/// Returns an [`Error`] with the given [`ErrorKind`] and a formatted message.
#[doc(hidden)]
#[macro_export]
macro_rules! fail {
    ($kind:ident, $($message:tt)+) => {
        return Err($crate::Error::new($crate::ErrorKind::$kind, format!($($message)+)).into())
    };
}

/// Calls [`fail!`] unless the condition holds.
#[doc(hidden)]
#[macro_export]
macro_rules! require {
    ($condition:expr, $kind:ident, $($message:tt)+) => {
        if !$condition {
            $crate::fail!($kind, $($message)+);
        }
    };
}

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The options are invalid, whatever the state of the cluster.
    InvalidArgument,
    /// A tenant, cell or member does not exist.
    NotFound,
    /// A name is already in use.
    AlreadyExists,
    /// A restore would replace a tenant, and was not allowed to.
    DataExists,
    /// A client name would lead its certificate to another tenant.
    ClientNameTaken,
    /// The credentials are wrong, or lack a permission.
    PermissionDenied,
    /// The current state does not allow the operation. Retrying does not help until that state is changed.
    FailedPrecondition,
    /// A concurrent operation has interfered, or is still running. Retry later.
    Conflict,
    /// A cluster did not respond, or cannot serve now. Retry later.
    Unavailable,
    /// Somebody else has ended the transfer, or removed one of its stores.
    Canceled,
    /// The target of a transfer is no longer a copy of its source. Remove it, and start again.
    Diverged,
    /// A take-back would lose changes that only the target has.
    TargetChanged,
    /// The store is only the home or a part of a split tenant.
    TenantSplit,
    /// The tenant has moved to another cluster, or has not arrived from there yet.
    TenantMoved,
    /// The proxies of the fleet cannot use a cell.
    UnreachableByProxies,
    /// A file or a stored record is damaged.
    Corrupt,
    /// The backups do not cover the requested time, revision or series.
    NotBackedUp,
    /// The full backup that began by the requested revision already has later changes.
    BackupTooNew,
    /// A backup or a restore would lack changes, for example because files are missing.
    Incomplete,
    /// A restored state differs from the hash that the cluster had.
    StateMismatch,
    /// A backup is encrypted, and none of the private keys fits.
    MissingKey,
    /// A local failure, such as a full disk.
    Io,
    /// A server has broken the protocol, or a task has panicked.
    Internal,
}

/// What the caller can do about an error. Each command words it with its own flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remedy {
    /// Run the operation again, so that it resumes.
    Rerun,
    /// Do not claim that the target exists.
    DoNotResume,
    /// Choose another name for the target.
    Rename,
    /// Choose another name, or state that the existing tenant is the copy.
    RenameOrResume,
    /// If the target is gone for good, take the transfer back without it.
    DeclareLost,
    /// Give the target a higher quota.
    RaiseQuota,
    /// Allow the target more leases.
    RaiseMaxLeases,
    /// Read compacted history from a backup.
    ReadBackup,
    /// Vouch for a backup that cannot be compared with the store.
    TrustBackup,
    /// Choose one series of backups.
    ChooseSeries,
    /// Name the tenant that a certificate leads to.
    NameTenant,
    /// Restore a separate copy, and take the keys from there.
    RestoreCopy,
    /// Select changes by their revisions.
    NameRevisions,
    /// Select the revisions of each part of a split tenant.
    NamePartRevisions,
    /// Undo all changes from this revision on.
    UndoSince(i64),
    /// Stop kube-controller-manager, or accept the risk.
    StopControllers,
}

/// The failure of an operation. Its text includes all causes.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    client: Option<ClientError>,
    remedy: Option<Remedy>,
    tenant: Option<Box<str>>,
}

impl Error {
    /// Creates an error that no failed call has caused.
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string(), client: None, remedy: None, tenant: None }
    }

    /// Why the operation failed.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the same operation may succeed later without anybody's intervention.
    pub fn is_retryable(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::Conflict)
    }

    /// The failed call that caused this error, if any.
    pub fn client_error(&self) -> Option<&ClientError> {
        self.client.as_ref()
    }

    /// The server's refusal that caused this error, if any.
    pub fn server_error(&self) -> Option<ServerError> {
        self.client_error().and_then(server_error)
    }

    /// Puts `context` before the message.
    #[must_use]
    pub fn context(self, context: impl Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// What the caller can do, if that does not follow from the kind.
    pub fn remedy(&self) -> Option<Remedy> {
        self.remedy
    }

    /// Says what the caller can do.
    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        Self { remedy: Some(remedy), ..self }
    }

    /// The tenant or part to which the remedy applies, if the operation has named one.
    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    /// Sets [`Error::tenant`].
    #[must_use]
    pub fn with_tenant(self, name: Option<&str>) -> Self {
        Self { tenant: name.map(Into::into), ..self }
    }

    /// Replaces the kind, where the caller knows better what a failure means.
    #[must_use]
    pub fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let has_code = |wanted: Code| matches!(error, ClientError::Refused { code, .. } if code as u8 == wanted as u8);
        let kind = match &error {
            ClientError::Config(_) => ErrorKind::InvalidArgument,
            ClientError::Local(_) => ErrorKind::Io,
            _ if error.is_retryable() => ErrorKind::Unavailable,
            // The write may have been executed, but another attempt would get the same response.
            _ if matches!(server_error(&error), Some(ServerError::NoSpace | ServerError::AnswerLost)) => {
                ErrorKind::FailedPrecondition
            }
            // The client has logged in again, but the users and roles have changed once more.
            _ if server_error(&error) == Some(ServerError::OldAuthRevision) => ErrorKind::Unavailable,
            _ if error.outcome_unknown() => ErrorKind::Unavailable,
            _ if daymark_client::tenant::is_unknown(&error) || has_code(Code::NotFound) => ErrorKind::NotFound,
            _ if has_code(Code::PermissionDenied) || has_code(Code::Unauthenticated) => ErrorKind::PermissionDenied,
            _ => ErrorKind::FailedPrecondition,
        };
        Self { kind, message: error.to_string(), client: Some(error), remedy: None, tenant: None }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        // A reader or writer that is built on an operation wraps its error.
        error.downcast().unwrap_or_else(|error| Self::new(ErrorKind::Io, error))
    }
}

impl From<daymark_storage::StorageError> for Error {
    fn from(error: daymark_storage::StorageError) -> Self {
        use daymark_storage::StorageError::{Corrupt, Format};
        let is_damage = matches!(error, Corrupt { .. } | Format { .. });
        Self::new(if is_damage { ErrorKind::Corrupt } else { ErrorKind::Io }, error)
    }
}

impl From<daymark_etcd_files::Error> for Error {
    fn from(error: daymark_etcd_files::Error) -> Self {
        use daymark_etcd_files::Error::{Changing, Damaged, NotSeekable, Storage};
        match error {
            Storage(error) => error.into(),
            Damaged(_) => Self::new(ErrorKind::Corrupt, error),
            NotSeekable(_) => Self::new(ErrorKind::InvalidArgument, error),
            Changing(_) => Self::new(ErrorKind::Conflict, error),
        }
    }
}

impl From<DirectoryError> for Error {
    fn from(error: DirectoryError) -> Self {
        match error {
            DirectoryError::Call(cause) => Self::from(cause).context("the fleet directory"),
            DirectoryError::Damaged(_) => Self::new(ErrorKind::Corrupt, error),
            DirectoryError::Refused(_) => Self::new(ErrorKind::FailedPrecondition, error),
        }
    }
}

impl From<prost::DecodeError> for Error {
    fn from(error: prost::DecodeError) -> Self {
        Self::new(ErrorKind::Corrupt, error)
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::new(ErrorKind::Internal, error)
    }
}

/// Adds to the error of a result what was being done. The kind stays the same.
pub trait Context<T>: Sized {
    /// Puts `context` before the error's message.
    fn context(self, context: impl Display) -> Result<T> {
        self.with_context(|| context)
    }

    /// Like [`Context::context`], but calls `context` only after a failure.
    fn with_context<C: Display>(self, context: impl FnOnce() -> C) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for Result<T, E> {
    fn with_context<C: Display>(self, context: impl FnOnce() -> C) -> Result<T> {
        self.map_err(|error| error.into().context(context()))
    }
}

/// The server's error, if `error` is one. etcd's API identifies an error by its whole text, which thus cannot contain
/// a key or a name.
pub fn server_error(error: &ClientError) -> Option<ServerError> {
    let (ClientError::Refused { message, .. } | ClientError::Unavailable(message)) = error else { return None };
    ServerError::of_text(message.split(" [tenant=").next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_a_change_of_the_users_has_outdated_is_retried() {
        let refused = |error: ServerError| ClientError::Refused {
            code: (error.code() as i32).into(),
            message: error.to_string(),
        };
        assert!(Error::from(refused(ServerError::OldAuthRevision)).is_retryable());
        assert!(!Error::from(refused(ServerError::UserNameEmpty)).is_retryable());
    }
}
