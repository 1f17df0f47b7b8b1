//! [`ClientError`], the error of the low-level clients of etcd's services, and its conversion from a gRPC status. It
//! tells whether the server refused a call, whether the outcome is unknown, and whether another attempt may help.

use std::time::Duration;

use h2::Reason;
use tonic::{Code, ConnectError, Status};

use super::refusal::{Incident, Recovery, Refusal};

/// Result of a client call.
///
/// ```
/// # use daymark_client::Client;
/// async fn count_members(client: &Client) -> daymark_client::Result<usize> {
///     Ok(client.cluster().member_list(true).await?.members.len())
/// }
/// ```
pub type Result<T, E = ClientError> = std::result::Result<T, E>;

/// Why a call of one of etcd's services failed, such as [`Kv::get`](crate::kv::Kv::get). The calls of a
/// [`Namespace`](crate::Namespace) return [`Error`](crate::Error).
///
/// ```no_run
/// # use daymark_client::{Client, ClientError, Result};
/// # async fn example(client: Client) -> Result<()> {
/// match client.kv().put("jobs/1", "waiting").await {
///     Ok(_) => println!("written"),
///     Err(error) if error.outcome_unknown() => println!("read the key to find out"),
///     Err(ClientError::Refused { message, .. }) => println!("refused: {message}"),
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The configuration cannot be used.
    #[error("bad client configuration: {0}")]
    Config(String),
    /// The server answered with an error.
    #[error("{message} ({code:?})")]
    Refused {
        /// gRPC code.
        code: Code,
        /// The server's message. It has exactly etcd's text, so programs may compare it. Only if a tenant's limit
        /// has refused the call, the text is followed by [that limit](ClientError::limit) in brackets.
        message: String,
    },
    /// No member has executed the call: no connection could be opened, no login succeeded, or the member has refused to
    /// take it. A write has not happened.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// No member could serve the call now, or the connection broke. The outcome of a write is unknown, unless the
    /// error is a [refusal](ClientError::refusal).
    #[error("unavailable: {0}")]
    Unavailable(String),
    /// No answer in time. The outcome of a write is unknown.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    /// The history that a watch needs is gone: it was compacted, or the cluster was restored from a backup that is
    /// older than what the watch has seen. Read the current state and watch from there, or accept the gap and start at
    /// `compact_revision`.
    #[error("revisions before {compact_revision} have been compacted")]
    Compacted {
        /// Oldest revision that can still be watched.
        compact_revision: i64,
    },
    /// The server refused a watch, or ended it for a reason of its own.
    #[error("watch canceled: {0}")]
    WatchCanceled(String),
    /// The lease does not exist.
    #[error("lease {0:x} not found")]
    LeaseNotFound(i64),
    /// An error of this process, such as a received snapshot that could not be written.
    #[error("{0}")]
    Local(String),
    /// An answer that breaks the protocol.
    #[error("unexpected answer: {0}")]
    Protocol(&'static str),
}

impl ClientError {
    /// The limit of a tenant that has refused the call, as the server names it: `tenant=blue limit=quota_bytes`.
    ///
    /// ```no_run
    /// # async fn example(client: daymark_client::Client) {
    /// if let Err(error) = client.kv().put("jobs/1", "waiting").await {
    ///     println!("{}", error.limit().unwrap_or("no limit of a tenant"));
    /// }
    /// # }
    /// ```
    pub fn limit(&self) -> Option<&str> {
        let (Self::Refused { message, .. } | Self::Unavailable(message)) = self else { return None };
        message.strip_suffix(']')?.rsplit_once(" [").map(|(_, limit)| limit).filter(|it| it.starts_with("tenant="))
    }

    /// Whether a write that failed with this error may have been executed. That includes the error for an exceeded
    /// quota, because the write that exceeds it is executed.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            _ if self.refusal().is_some() => false,
            Self::Unavailable(_) | Self::TimedOut(_) | Self::Protocol(_) => true,
            Self::Refused { code, message } => {
                matches!(code, Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal)
                    || Incident::from_message(message).is_some()
            }
            _ => false,
        }
    }

    /// Why the server has refused the call, if this library knows the reason. See [`Refusal`] for an example.
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused { code: Code::Unimplemented, .. } => Some(Refusal::Unimplemented),
            Self::Refused { code: Code::PermissionDenied, message } => {
                Refusal::from_message(message).or(Some(Refusal::PermissionDenied))
            }
            Self::Refused { message, .. } | Self::Unavailable(message) | Self::WatchCanceled(message) => {
                Refusal::from_message(message)
            }
            Self::Compacted { .. } => Some(Refusal::Compacted),
            Self::LeaseNotFound(_) => Some(Refusal::LeaseNotFound),
            _ => None,
        }
    }

    /// Whether the same call may succeed later without anybody's intervention: a member or the network has failed, or
    /// the cluster is busy or electing a leader. See [`Refusal`] for an example.
    ///
    /// A write is only safe to retry if it is idempotent, or if [`outcome_unknown`](Self::outcome_unknown) is false.
    pub fn is_retryable(&self) -> bool {
        self.recovery() == Recovery::Automatic
    }

    /// Whether the error [is retryable](Self::is_retryable), or the tenant is suspended or has moved, which lasts until
    /// an operator acts. Watches, sessions and other tasks that run indefinitely wait for that, too.
    ///
    /// ```
    /// let error = daymark_client::ClientError::Unavailable("daymark: the tenant is suspended".into());
    /// assert!(error.is_transient() && !error.is_retryable());
    /// ```
    pub fn is_transient(&self) -> bool {
        self.recovery() != Recovery::None
    }

    fn recovery(&self) -> Recovery {
        if let Some(refusal) = self.refusal() {
            return refusal.recovery();
        }
        match self {
            Self::Unreachable(_) | Self::Unavailable(_) | Self::TimedOut(_) => Recovery::Automatic,
            Self::Refused { code: Code::Cancelled | Code::DeadlineExceeded | Code::Internal, .. } => {
                Recovery::Automatic
            }
            Self::Refused { message, .. } if Incident::from_message(message) == Some(Incident::Interrupted) => {
                Recovery::Automatic
            }
            _ => Recovery::None,
        }
    }
}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        if causes(&status).any(|cause| is_before_sending(cause) || is_unprocessed(cause)) {
            return Self::Unreachable(describe(&status));
        }
        // An error that a server has sent has no cause. A broken stream or connection has one, and its code varies.
        if status.code() == Code::Unavailable || causes(&status).next().is_some() {
            return Self::Unavailable(describe(&status));
        }
        Self::Refused { code: status.code(), message: describe(&status) }
    }
}

/// Whether a call failed because there was no connection, or because that closed while the call still waited to be
/// sent.
fn is_before_sending(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.is::<ConnectError>() || cause.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
}

/// Whether the server reports that it has not processed a call, and will not: the stream was refused, or is above the
/// last one that a GOAWAY names. Such a call may be sent again, whatever it does (RFC 9113, 8.7).
fn is_unprocessed(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.downcast_ref::<h2::Error>().is_some_and(|error| {
        // A stream gets the error of a GOAWAY only if it is above that. Others break when the connection ends.
        error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
    })
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(std::error::Error::source(status), |&cause| cause.source())
}

/// The server's message, or the root cause of a failed connection. The layers in between add nothing for a reader.
fn describe(status: &Status) -> String {
    let mut text = match causes(status).last() {
        Some(cause) if causes(status).any(|cause| cause.is::<ConnectError>()) => cause.to_string(),
        Some(cause) => format!("the connection has failed: {cause}"),
        None => status.message().to_owned(),
    };
    // Programs construct and match `ClientError` with all its fields, so the text is the only place for the trailer.
    if let Some(limit) = status.metadata().get("daymark-limit").and_then(|limit| limit.to_str().ok()) {
        text.push_str(&format!(" [{limit}]"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_writes_have_an_unknown_outcome_and_refused_ones_have_not() {
        assert!(ClientError::from(Status::unavailable("etcdserver: request timed out")).outcome_unknown());
        assert!(ClientError::TimedOut(Duration::from_secs(1)).outcome_unknown());
        let refused = ClientError::from(Status::invalid_argument("etcdserver: key is not provided"));
        assert!(!refused.outcome_unknown());
        assert_eq!(refused.to_string(), "etcdserver: key is not provided (InvalidArgument)");
    }

    #[test]
    fn retries_and_outcomes_do_not_depend_on_the_code_that_the_lock_service_replaces() {
        for (code, message, recovery, is_unknown) in [
            (Code::Unavailable, "etcdserver: no leader", Recovery::Automatic, false),
            (Code::Unavailable, "etcdserver: request timed out", Recovery::Automatic, true),
            (Code::Unavailable, "daymark: the store has moved to another cluster", Recovery::ByOperator, false),
            (Code::NotFound, "etcdserver: requested lease not found", Recovery::None, false),
            (Code::Unknown, "mutex: session is expired", Recovery::None, true),
        ] {
            for code in [code, Code::Unknown] {
                let error = ClientError::from(Status::new(code, message));
                assert_eq!((error.recovery(), error.outcome_unknown()), (recovery, is_unknown), "{error}");
            }
        }
    }

    #[test]
    fn a_refusal_by_a_tenants_limit_names_it() {
        let mut status = Status::resource_exhausted("etcdserver: too many requests");
        assert_eq!(ClientError::from(status.clone()).limit(), None);
        status.metadata_mut().insert("daymark-limit", "tenant=blue limit=weight".parse().expect("ASCII"));
        let error = ClientError::from(status);
        assert_eq!(error.limit(), Some("tenant=blue limit=weight"));
        assert!(error.is_transient() && error.to_string().contains("too many requests [tenant=blue"), "{error}");
    }
}
