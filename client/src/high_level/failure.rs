//! [`Error`], the error of the high-level API ([`Namespace`](crate::Namespace) and the types built on it). Its variants
//! are divided by what the caller can do about them. This file derives them from the low-level [`ClientError`].
//! The module `attempt` uses them to decide which calls are retried.

use tonic::Code;

use super::entry::{Entry, Key};
use crate::low_level::{
    error::ClientError,
    refusal::{Incident, Refusal},
};

/// Why a call failed. A write that fails has not been executed, unless [`outcome_unknown`](Self::outcome_unknown) says
/// that it may have been.
///
/// ```no_run
/// # use daymark_client::{Client, Error};
/// # async fn example(client: Client) -> Result<(), Error> {
/// match client.put("owner", "me").if_absent().await {
///     Ok(_) => println!("mine"),
///     Err(Error::Conflict(Some(owner))) => println!("taken at revision {}", owner.mod_revision),
///     Err(error) if error.outcome_unknown() => println!("read the key to find out"),
///     Err(error) if error.is_transient() => println!("not written; try again later"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No member could be reached.
    #[error("cannot reach {}: {reason}", endpoints.join(", "))]
    #[non_exhaustive]
    Unreachable {
        /// The endpoints that do not answer, as the configuration names them.
        endpoints: Vec<String>,
        /// Why the last attempt failed.
        reason: String,
    },
    /// The members that answer have no leader.
    #[error("the cluster has no leader")]
    NoLeader,
    /// No member could serve the call now, for another reason.
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// A write was sent, and its answer is missing. It may have been executed, and it may still be executed later.
    #[error("the outcome of the write is unknown: {0}")]
    OutcomeUnknown(String),
    /// A condition of the write does not hold. The variant contains the current entry of the condition's key, or `None`
    /// if that key does not exist.
    #[error("the key has changed")]
    Conflict(Option<Entry>),
    /// The lease has expired or was revoked.
    #[error("the lease is gone")]
    LeaseGone,
    /// The [`Term`](crate::Term) has ended, so somebody else may lead or hold the lock.
    #[error("the term is over")]
    TermOver,
    /// The history that the call needs is gone: it was compacted, or the cluster was restored from a backup.
    #[error("the revision has been compacted")]
    Compacted,
    /// The source of a copy was restored, rebuilt or exchanged, so the copy cannot be continued.
    #[error("{0}")]
    HistoryReplaced(String),
    /// The login failed, or the user lacks a permission.
    #[error("denied: {0}")]
    Denied(String),
    /// The cluster or the client's tenant has exceeded its quota, or the disk of a member is nearly full. The one write
    /// that exceeds the quota is executed and gets this error, too.
    #[error("the cluster has exceeded its quota")]
    NoSpace,
    /// A value could not be decoded or encoded.
    #[error("invalid value of {key}: {reason}")]
    #[non_exhaustive]
    InvalidValue {
        /// The key of the value.
        key: Key,
        /// The error of the decoder or encoder.
        reason: String,
    },
    /// The server refused the call for another reason, such as its size.
    #[error("{message} ({code:?})")]
    #[non_exhaustive]
    Refused {
        /// The gRPC code.
        code: Code,
        /// The server's message.
        message: String,
    },
    /// An error of this process, such as a configuration that cannot be used.
    #[error("{0}")]
    Local(String),
}

impl Error {
    /// Whether nothing was executed and the same call may succeed later. Repeating it is safe.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::NoLeader | Self::Unavailable(_))
    }

    /// Whether the write may have been executed.
    pub fn outcome_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown(_) | Self::NoSpace)
    }

    /// Whether a member or the network has failed: the error is transient, or the answer to a write is missing. A call
    /// that is safe to execute twice should then be retried.
    pub(crate) fn is_fault(&self) -> bool {
        self.is_transient() || matches!(self, Self::OutcomeUnknown(_))
    }

    /// Converts the error of a read. A read changes nothing, so a missing answer becomes [`Error::Unavailable`] instead
    /// of [`Error::OutcomeUnknown`].
    pub(crate) fn of_read(error: ClientError) -> Self {
        match error.into() {
            Self::OutcomeUnknown(reason) => Self::Unavailable(reason),
            error => error,
        }
    }
}

/// A `ClientError` does not say whether its call was a write, so this assumes that it was.
impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let text = match &error {
            ClientError::Refused { message: text, .. }
            | ClientError::Unavailable(text)
            | ClientError::WatchCanceled(text) => text.clone(),
            other => other.to_string(),
        };
        match error.refusal() {
            Some(Refusal::NoLeader) => return Self::NoLeader,
            Some(Refusal::Compacted) => return Self::Compacted,
            Some(Refusal::LeaseNotFound) => return Self::LeaseGone,
            Some(Refusal::PermissionDenied | Refusal::InvalidToken | Refusal::AuthenticationFailed) => {
                return Self::Denied(text);
            }
            Some(_) if error.is_transient() => return Self::Unavailable(text),
            _ => {}
        }
        match error {
            ClientError::Config(_) | ClientError::Local(_) => Self::Local(text),
            ClientError::Unreachable(reason) => Self::Unreachable { endpoints: Vec::new(), reason },
            error if error.outcome_unknown() => match Incident::from_message(&text) {
                Some(Incident::NoSpace) => Self::NoSpace,
                _ => Self::OutcomeUnknown(text),
            },
            ClientError::Refused { code: Code::PermissionDenied | Code::Unauthenticated, .. } => Self::Denied(text),
            ClientError::Refused { code, message } => Self::Refused { code, message },
            _ => Self::Refused { code: Code::FailedPrecondition, message: text },
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_a_write_that_was_not_executed_is_transient() {
        for (code, text, is_transient, is_unknown) in [
            (Code::Unavailable, "etcdserver: no leader", true, false),
            (Code::Unavailable, "daymark: the store has moved to another cluster", true, false),
            (Code::Unknown, "etcdserver: too many requests", true, false),
            (Code::Unavailable, "etcdserver: request timed out", false, true),
            (Code::Unavailable, "etcdserver: server stopped", false, true),
            (Code::DeadlineExceeded, "context deadline exceeded", false, true),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", false, true),
            (Code::FailedPrecondition, "daymark: the request was carried out, but there is no memory", false, true),
            (Code::InvalidArgument, "etcdserver: request is too large", false, false),
            (Code::NotFound, "etcdserver: requested lease not found", false, false),
        ] {
            let error = ClientError::from(Status::new(code, text));
            assert!(!matches!(Error::of_read(error.clone()), Error::OutcomeUnknown(_)), "{text}");
            assert_eq!(error.outcome_unknown(), is_unknown, "{text}");
            let error = Error::from(error);
            assert_eq!((error.is_transient(), error.outcome_unknown()), (is_transient, is_unknown), "{text}");
        }
    }
}
