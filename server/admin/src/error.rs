//! [`Error`], the failure of an operation. Programs decide by its [`ErrorKind`]; its text is only for people.

use std::fmt::{self, Display};

use daymark_client::ClientError;
use daymark_core::error::{Code, Error as ServerError};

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
    /// A file or a stored record is damaged.
    Corrupt,
    /// A local failure, such as a full disk.
    Io,
    /// A server has broken the protocol, or a task has panicked.
    Internal,
}

/// The failure of an operation. Its text includes all causes.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    client: Option<ClientError>,
}

impl Error {
    /// Creates an error that no failed call has caused.
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string(), client: None }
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
            ClientError::Unreachable(_) => ErrorKind::Unavailable,
            _ if error.outcome_unknown() => ErrorKind::Unavailable,
            _ if daymark_client::tenant::is_unknown(&error) || has_code(Code::NotFound) => ErrorKind::NotFound,
            _ if has_code(Code::PermissionDenied) || has_code(Code::Unauthenticated) => ErrorKind::PermissionDenied,
            _ => ErrorKind::FailedPrecondition,
        };
        Self { kind, message: error.to_string(), client: Some(error) }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self::new(ErrorKind::Io, error)
    }
}

impl From<daymark_storage::StorageError> for Error {
    fn from(error: daymark_storage::StorageError) -> Self {
        use daymark_storage::StorageError::{Corrupt, Format};
        let is_damage = matches!(error, Corrupt { .. } | Format { .. });
        Self::new(if is_damage { ErrorKind::Corrupt } else { ErrorKind::Io }, error)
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
