//! [`Refusal`], the reason why a server has not executed a call.
//!
//! etcd's protocol identifies an error by its text alone: the gRPC code is too coarse, differs between versions, and is
//! replaced with `Unknown` by the Lock and Election services. This file maps the texts to a type.

/// Why the server has refused a call. A refused call has not been executed.
///
/// ```no_run
/// # use daymark_client::{Client, Refusal};
/// # async fn example(client: Client) {
/// if let Err(error) = client.kv().put("jobs/1", "waiting").await {
///     match error.refusal() {
///         Some(Refusal::Suspended) => println!("ask the operator to resume the tenant"),
///         _ if error.is_retryable() => println!("try again later"),
///         _ => println!("{error}"),
///     }
/// }
/// # }
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Refusal {
    /// The member has no leader.
    NoLeader,
    /// The member is a learner. A voting member serves the call.
    Learner,
    /// The member is overloaded, or the tenant has reached its limit of requests, streams or connections.
    Busy,
    /// The store is being moved, and accepts no writes for a moment.
    Frozen,
    /// The store has moved to another cluster.
    Moved,
    /// The tenant is being moved to this cluster, and does not serve clients yet.
    Arriving,
    /// The tenant is suspended.
    Suspended,
    /// The tenant's name or access has changed during the call.
    TenantChanged,
    /// The tenant does not exist, or the caller may not use it.
    NoSuchTenant,
    /// The proxy cannot reach the tenant's cell or the fleet directory.
    NoRoute,
    /// The auth token is missing, invalid or outdated.
    InvalidToken,
    /// The user or the password is wrong.
    AuthenticationFailed,
    /// Authentication is disabled, so there is no need to log in.
    AuthNotEnabled,
    /// The user lacks a permission.
    PermissionDenied,
    /// The revision has been compacted.
    Compacted,
    /// The member has not reached the revision.
    FutureRevision,
    /// The lease does not exist.
    LeaseNotFound,
    /// The key whose value or lease a put should keep does not exist.
    KeyNotFound,
    /// The request has too many bytes.
    TooLarge,
    /// The transaction has too many operations.
    TooManyOps,
    /// The bookmark has advanced beyond the start revision.
    BookmarkAhead,
    /// The server does not have this service, method or option.
    Unimplemented,
}

/// How each message begins.
const MESSAGES: &[(&str, Refusal)] = &[
    ("etcdserver: no leader", Refusal::NoLeader),
    ("etcdserver: rpc not supported for learner", Refusal::Learner),
    ("etcdserver: too many requests", Refusal::Busy),
    ("daymark: too many streams", Refusal::Busy),
    ("daymark: the answers under way need more than", Refusal::Busy),
    ("daymark: the rest of the request did not come", Refusal::Busy),
    ("daymark: the tenant has too many connections", Refusal::Busy),
    ("daymark: the store is being moved", Refusal::Frozen),
    ("daymark: the store has moved", Refusal::Moved),
    ("daymark: the tenant is being moved here", Refusal::Arriving),
    ("daymark: the tenant is suspended", Refusal::Suspended),
    ("daymark: the tenant has changed", Refusal::TenantChanged),
    ("daymark: no such tenant", Refusal::NoSuchTenant),
    ("daymark: no member of the tenant's cell answers", Refusal::NoRoute),
    ("daymark: the proxy does not know the tenant", Refusal::NoRoute),
    ("etcdserver: invalid auth token", Refusal::InvalidToken),
    ("etcdserver: revision of auth store is old", Refusal::InvalidToken),
    // The call was sent without a token, because authentication was off.
    ("etcdserver: user name is empty", Refusal::InvalidToken),
    ("etcdserver: authentication failed", Refusal::AuthenticationFailed),
    ("etcdserver: authentication is not enabled", Refusal::AuthNotEnabled),
    ("etcdserver: permission denied", Refusal::PermissionDenied),
    ("etcdserver: mvcc: required revision has been compacted", Refusal::Compacted),
    ("etcdserver: mvcc: required revision is a future revision", Refusal::FutureRevision),
    ("etcdserver: requested lease not found", Refusal::LeaseNotFound),
    ("etcdserver: key not found", Refusal::KeyNotFound),
    ("etcdserver: request is too large", Refusal::TooLarge),
    ("grpc: received message larger than max", Refusal::TooLarge),
    ("etcdserver: too many operations in txn request", Refusal::TooManyOps),
    ("daymark: the bookmark has advanced beyond", Refusal::BookmarkAhead),
];

impl Refusal {
    /// Recognizes the server's `message`, such as that of [`Error::Refused`](crate::Error::Refused).
    ///
    /// ```
    /// # use daymark_client::Refusal;
    /// assert_eq!(Refusal::from_message("etcdserver: no leader"), Some(Refusal::NoLeader));
    /// ```
    pub fn from_message(message: &str) -> Option<Self> {
        decode(MESSAGES, message)
    }

    pub(crate) fn recovery(self) -> Recovery {
        match self {
            Self::NoLeader
            | Self::Learner
            | Self::Busy
            | Self::Frozen
            | Self::Arriving
            | Self::TenantChanged
            | Self::NoRoute => Recovery::Automatic,
            Self::Moved | Self::Suspended => Recovery::ByOperator,
            Self::NoSuchTenant
            | Self::InvalidToken
            | Self::AuthenticationFailed
            | Self::AuthNotEnabled
            | Self::PermissionDenied
            | Self::Compacted
            | Self::FutureRevision
            | Self::LeaseNotFound
            | Self::KeyNotFound
            | Self::TooLarge
            | Self::TooManyOps
            | Self::BookmarkAhead
            | Self::Unimplemented => Recovery::None,
        }
    }
}

/// An error of the server after which the call may have been executed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    Interrupted,
    NoSpace,
    /// The call was executed, but its response is lost.
    ResponseLost,
}

const INCIDENTS: &[(&str, Incident)] = &[
    ("etcdserver: request timed out", Incident::Interrupted),
    ("etcdserver: leader changed", Incident::Interrupted),
    ("etcdserver: server stopped", Incident::Interrupted),
    ("context deadline exceeded", Incident::Interrupted),
    ("context canceled", Incident::Interrupted),
    ("raft proposal dropped", Incident::Interrupted),
    ("raft: stopped", Incident::Interrupted),
    ("not a primary lessor", Incident::Interrupted),
    ("etcdserver: mvcc: database space exceeded", Incident::NoSpace),
    ("daymark: the request was carried out", Incident::ResponseLost),
];

impl Incident {
    pub(crate) fn from_message(message: &str) -> Option<Self> {
        decode(INCIDENTS, message)
    }
}

fn decode<T: Copy>(table: &[(&str, T)], message: &str) -> Option<T> {
    // The reason of a canceled watch is a status as Go prints it.
    let wrapped = message.strip_prefix("rpc error: ").and_then(|status| status.split_once(" desc = "));
    let message = wrapped.map_or(message, |(_, message)| message);
    table.iter().find(|(start, _)| message.starts_with(start)).map(|(_, meaning)| *meaning)
}

/// How the cause of a failure goes away.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// With time, or at another member.
    Automatic,
    /// When an operator resumes the tenant, or points the endpoints at its new cluster.
    ByOperator,
    /// The same call will fail again.
    None,
}
