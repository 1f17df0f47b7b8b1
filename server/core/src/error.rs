//! The errors with which requests fail. Every part of the server returns an [`Error`], and the transport sends its
//! [`Error::code`] and [`Error::text`] to the client as a gRPC status.
//!
//! Clients recognise an error by its exact text, so the errors that etcd also has use etcd's code and text. Texts that
//! begin with `daymark:` are Daymark's own. The call of the macro `errors!` lists the variants that carry no value,
//! each with its code and its text.

use daymark_api::daymark::v1::trouble::Outcome;

use crate::failure::Failure;

/// gRPC status codes, by their numbers on the wire.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Code {
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// The code with this number. Those that Daymark never sends become `Unknown`.
    pub fn of_number(number: u8) -> Self {
        use Code::*;
        let early = [Canceled, InvalidArgument, DeadlineExceeded, NotFound, PermissionDenied, ResourceExhausted];
        let late = [FailedPrecondition, OutOfRange, Unimplemented, Internal, Unavailable, DataLoss, Unauthenticated];
        early.into_iter().chain(late).find(|code| *code as u8 == number).unwrap_or(Unknown)
    }
}

/// A refusal by a limit of a tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limited {
    pub error: Error,
    /// Names the tenant and the setting, as in `tenant=blue limit=quota_bytes`.
    pub whose: String,
}

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident, $code:ident, $text:expr;)*) => {
        /// Why a request was refused or has failed.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Error {
            $($(#[$doc])* $name,)*
            /// Daymark does not have the requested gRPC method. Contains the path of the request.
            UnknownMethod(String),
            /// The message could not be decoded. Contains the decoder's text.
            Malformed(String),
            /// The message is larger than the receive limit. Contains its size and the limit.
            MessageTooLarge(usize, usize),
            /// The reply has grown larger than clients accept. Contains the size that it has reached, and the limit.
            ResponseTooLarge(usize, usize),
            /// The decompressed message is larger than the receive limit. Contains the limit.
            InflatedTooLarge(usize),
            /// One reply needs more memory than a single reply may take. Contains the limit in bytes.
            AnswerTooLarge(usize),
            /// All replies in progress together need more memory than they may take. Contains the limit in bytes.
            AnswersTooLarge(usize),
            /// The key-value pairs that a write deletes or replaces need too much memory. Contains the limit in bytes.
            DeleteTooLarge(u64),
            /// The message is compressed with an unsupported algorithm. Contains the name of the algorithm.
            Compression(String),
            /// A long job, such as a snapshot, has failed, but the member keeps running. Contains the cause.
            File(String),
            /// The Lock or Election service has called another service, and that call has failed. Contains the error of
            /// the call. As in etcd, the code becomes `Unknown`.
            Inner(Box<Error>),
            /// One of a tenant's own limits has caused the error. Code and text are those of the error itself, because
            /// clients compare them.
            Limited(Box<Limited>),
            /// A cell has answered a proxy with this code and this text, which is not that of a variant without a value.
            Foreign(Code, String),
            /// The settings or the data for a tenant are not valid. Contains what is wrong.
            TenantInvalid(String),
            /// The client has violated gRPC's framing. Contains what is wrong. The error ends only this call.
            Protocol(String),
            /// Storage has failed or an invariant is broken, so the member stops. Contains the cause.
            Internal(Box<Failure>),
        }

        impl Error {
            /// All variants without a value.
            #[cfg(test)]
            fn plain() -> Vec<Self> {
                vec![$(Self::$name),*]
            }

            /// The gRPC code.
            pub fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                    Self::UnknownMethod(_) | Self::Compression(_) => Code::Unimplemented,
                    Self::Inner(_) | Self::File(_) => Code::Unknown,
                    Self::Limited(limited) => limited.error.code(),
                    Self::Foreign(code, _) => *code,
                    Self::TenantInvalid(_) => Code::InvalidArgument,
                    Self::Malformed(_) | Self::Protocol(_) | Self::Internal(_) => Code::Internal,
                    Self::MessageTooLarge(..)
                    | Self::InflatedTooLarge(_)
                    | Self::ResponseTooLarge(..)
                    | Self::AnswerTooLarge(_)
                    | Self::AnswersTooLarge(_)
                    | Self::DeleteTooLarge(_) => Code::ResourceExhausted,
                }
            }

            /// Returns the error that has exactly this text, or `None`. Only variants that carry no value are found.
            /// Members send errors to each other as texts.
            pub fn of_text(text: &str) -> Option<Self> {
                $(if text == $text {
                    return Some(Self::$name);
                })*
                None
            }

            /// The text for the client.
            pub fn text(&self) -> std::borrow::Cow<'static, str> {
                match self {
                    $(Self::$name => $text.into(),)*
                    Self::UnknownMethod(path) => unknown_method(path).into(),
                    Self::Malformed(what) => format!("grpc: error unmarshalling request: {what}").into(),
                    Self::MessageTooLarge(size, limit) => {
                        format!("grpc: received message larger than max ({size} vs. {limit})").into()
                    }
                    Self::InflatedTooLarge(limit) => {
                        format!("grpc: received message after decompression larger than max {limit}").into()
                    }
                    Self::ResponseTooLarge(size, limit) => {
                        format!("grpc: trying to send message larger than max ({size} vs. {limit})").into()
                    }
                    Self::Compression(name) => {
                        format!("grpc: Decompressor is not installed for grpc-encoding \"{name}\"").into()
                    }
                    Self::AnswerTooLarge(limit) => {
                        format!("daymark: the answer needs more than {limit} bytes of memory: ask for fewer keys").into()
                    }
                    Self::AnswersTooLarge(limit) => format!(
                        "daymark: the answers under way need more than {limit} bytes of memory: try again later, or ask \
                         for fewer keys if it is a long list"
                    )
                    .into(),
                    Self::DeleteTooLarge(limit) => format!(
                        "daymark: what is deleted or replaced needs more than {limit} bytes of memory: write in parts, of \
                         narrower ranges or fewer keys"
                    )
                    .into(),
                    Self::Inner(error) => error.text(),
                    Self::Limited(limited) => limited.error.text(),
                    Self::TenantInvalid(what) => format!("daymark: not valid for a tenant: {what}").into(),
                    Self::File(what) | Self::Protocol(what) | Self::Foreign(_, what) => what.clone().into(),
                    Self::Internal(failure) => failure.facts.clone().into(),
                }
            }
        }
    };
}

errors! {
    EmptyKey, InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound, InvalidArgument, "etcdserver: key not found";
    ValueProvided, InvalidArgument, "etcdserver: value is provided";
    LeaseProvided, InvalidArgument, "etcdserver: lease is provided";
    TooManyOps, InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey, InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidClientApiVersion, InvalidArgument, "etcdserver: invalid client api version";
    InvalidSortOption, InvalidArgument, "etcdserver: invalid sort option";
    Compacted, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    RequestTooLarge, InvalidArgument, "etcdserver: request is too large";
    /// etcd sends the code `Unknown`, although its client library lists this error as `ResourceExhausted`.
    TooManyRequests, Unknown, "etcdserver: too many requests";
    /// The limit on watchers is reached. etcd has no such limit.
    TooManyWatchers, ResourceExhausted, "daymark: too many watchers: cancel some, or spread them over connections and members";
    Corrupt, DataLoss, "etcdserver: corrupt cluster";
    LeaseNotFound, NotFound, "etcdserver: requested lease not found";
    LeaseExists, FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge, OutOfRange, "etcdserver: too large lease TTL";
    /// Only the leader can serve this request, for example a lease renewal. This member cannot confirm that it is the
    /// leader.
    NotPrimaryLessor, Unknown, "not a primary lessor";
    NoLeader, Unavailable, "etcdserver: no leader";
    NotLeader, FailedPrecondition, "etcdserver: not leader";
    /// Clients retry even a write after this error. So a member may return the error only if nothing was written.
    LeaderChanged, Unavailable, "etcdserver: leader changed";
    NotCapable, FailedPrecondition, "etcdserver: not capable";
    Stopped, Unavailable, "etcdserver: server stopped";
    TimedOut, Unavailable, "etcdserver: request timed out";
    TimedOutByLeaderLoss, Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    TimedOutByConnection, Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// etcd takes this text from its bcrypt library, so the text has no `etcdserver:` prefix.
    PasswordTooLong, Unknown, "bcrypt: password length exceeds 72 bytes";
    /// This member cannot issue JSON web tokens, because it has only a public key.
    TokenVerifyOnly, Unknown, "auth: token signing attempted with verify-only key";
    /// The call `RangeStream` returns keys only in ascending order.
    StreamSortOrder, Unimplemented, "RangeStream does not support custom sort orders";
    StreamRevisionFilters, Unimplemented, "RangeStream does not support revision filters";
    /// The election has no candidate.
    ElectionNoLeader, Unknown, "election: no leader";
    /// The caller's leader key in the Election service was deleted or replaced.
    ElectionNotLeader, Unknown, "election: not leader";
    /// A `Proclaim` or `Resign` request has no leader key.
    LeaderMissing, Unknown, "\"leader\" field must be provided";
    /// While the caller waited for the lock, its lock key was deleted.
    SessionExpired, Unknown, "mutex: session is expired";
    RootUserMissing, FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleMissing, FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists, FailedPrecondition, "etcdserver: user name already exists";
    UserNameEmpty, InvalidArgument, "etcdserver: user name is empty";
    UserNotFound, FailedPrecondition, "etcdserver: user name not found";
    RoleExists, FailedPrecondition, "etcdserver: role name already exists";
    RoleNameEmpty, InvalidArgument, "etcdserver: role name is empty";
    RoleNotFound, FailedPrecondition, "etcdserver: role name not found";
    /// The user is unknown or the password is wrong. Both cases get this error, so a client cannot learn which users
    /// exist.
    AuthenticationFailed, InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven, InvalidArgument, "etcdserver: permission not given";
    PermissionDenied, PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted, FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted, FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled, FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken, Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthManagement, InvalidArgument, "etcdserver: invalid auth management";
    OldAuthRevision, InvalidArgument, "etcdserver: revision of auth store is old";
    /// A login names a user without a password, or a password hash is not valid base64. etcd assigns
    /// no code to this error, and so sends `Unknown`.
    NoPasswordUser, Unknown, "auth: authentication failed, password was given for no password user";
    Canceled, Canceled, "context canceled";
    DeadlineExceeded, DeadlineExceeded, "context deadline exceeded";
    /// The client has not finished sending its request, and other requests need the memory that the received part
    /// takes. Nothing was written. etcd would wait without a limit.
    BodyStalled, Unavailable, "daymark: the rest of the request did not come while others waited for its memory: try again";
    /// The member has dropped a reply that the client did not read, because other replies needed the memory. The call
    /// has written nothing.
    AnswerUnread, Unavailable, "daymark: the answer was given up, as nobody read it while others needed its memory: try again";
    /// The request has succeeded, but there is no memory for its reply. Clients do not retry after this code.
    AnswerLost, FailedPrecondition, "daymark: the request was carried out, but there is no memory for its response: do not retry it";
    /// The limit on open streams is reached. The code is `Unavailable`, because clients give up a watch after most
    /// other codes.
    TooManyStreams, Unavailable, "daymark: too many streams: try again later";
    ReflectionNothingAsked, InvalidArgument, "daymark: a reflection request must ask something";
    MemberUrlsInvalid, InvalidArgument, "etcdserver: given member URLs are invalid";
    MemberNotFound, NotFound, "etcdserver: member not found";
    /// A member id is derived from the peer URLs and the current second, so only a `MemberAdd` that is repeated within
    /// one second causes this error.
    MemberExists, FailedPrecondition, "etcdserver: member ID already exist";
    LearnerNotReady, FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    TooManyLearners, FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// A membership change is refused, because too few members have been reachable without a recent interruption.
    Unhealthy, Unavailable, "etcdserver: unhealthy cluster";
    NotForLearners, FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// etcd assigns no code to this error, and so sends `Unknown`.
    TransferTimedOut, Unknown, "etcdserver: request timed out, leader transfer took too long";
    MemberNotLearner, FailedPrecondition, "etcdserver: can only promote a learner member";
    TooManyReplicas, FailedPrecondition, "daymark: the cluster has 32 replicas, which is the most: remove one first";
    FormatNotEverywhere, FailedPrecondition, "daymark: this needs a newer storage format, which all members must be running to confirm";
    LastVoter, FailedPrecondition, "daymark: the last voter cannot become a replica: promote another member first";
    PeerUrlsExist, FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// etcd sends the code `Unknown`, although its client library lists this error as `FailedPrecondition`.
    NotEnoughStartedMembers, Unknown, "etcdserver: re-configuration failed due to not enough started members";
    BadLeaderTransferee, FailedPrecondition, "etcdserver: bad leader transferee";
    /// A `Downgrade` request has an unknown action.
    UnknownAction, Unknown, "etcdserver: unknown method";
    ClusterVersionUnavailable, FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    WrongDowngradeVersionFormat, InvalidArgument, "etcdserver: wrong downgrade target version format";
    InvalidDowngradeTargetVersion, InvalidArgument, "etcdserver: invalid downgrade target version";
    /// Daymark refuses to enable a downgrade, because no earlier version could read the data.
    DowngradeImpossible, FailedPrecondition, "daymark: no earlier version of Daymark can read this data: to go back to etcd, restore a snapshot with etcdutl";
    /// A transaction has both reads and writes, and its reads take too long. Every member would run those reads while
    /// all other writes wait.
    ReadTooLong, ResourceExhausted, "daymark: what the transaction reads beside its writes takes too long, as all other writes wait for it: read narrower ranges or a newer revision, or read before the transaction";
    /// No bookmark has this name. A bookmark is a named position from which a watch can resume; etcd has no bookmarks.
    BookmarkNotFound, NotFound, "daymark: bookmark not found";
    BookmarkLost, OutOfRange, "daymark: the bookmark is lost, because it exceeded its maximum lag: create it again and list its range";
    BookmarkAhead, OutOfRange, "daymark: the bookmark has advanced beyond the start revision";
    BookmarkExists, FailedPrecondition, "daymark: a bookmark with this name has another range or prev_kv: delete it first";
    BookmarkNameInvalid, InvalidArgument, "daymark: the name of a bookmark has 1 to 256 bytes and no control characters";
    BookmarkRangeInvalid, InvalidArgument, "daymark: the range of a bookmark is not empty, and its keys have at most 4096 bytes";
    BookmarkLagInvalid, InvalidArgument, "daymark: the maximum lag of a bookmark is not negative";
    BookmarkWatchOrder, InvalidArgument, "daymark: the first request of a watch names the bookmark, and all others acknowledge";
    TooManyBookmarks, ResourceExhausted, "daymark: there are 10000 bookmarks: delete some";
    BookmarksOverlap, ResourceExhausted, "daymark: a key of this range is in 8 other ranges of bookmarks: use one of these ranges";
    BookmarkOriginInvalid, InvalidArgument, "daymark: the start revision and the id of a bookmark are not negative, and its owner has at most 4096 bytes";
    BookmarkEventsInvalid, InvalidArgument, "daymark: a bookmark moves back to a positive revision, with the events of its range from there to its own revision, in order";
    BookmarkPeekAcknowledged, InvalidArgument, "daymark: a peek at a bookmark takes no acknowledgement: watch it instead";
    BookmarkTooFarBack, OutOfRange, "daymark: the events after this revision exceed the maximum lag of the bookmark, or 16 MiB in one revision: raise the maximum, or list its range";
    BookmarksHoldTooMuch, ResourceExhausted, "daymark: the quota has no room for the past events of this bookmark: advance or delete others, or list its range";
    /// The same for an unknown tenant as for that of somebody else, so that nobody learns which exist.
    NoSuchTenant, PermissionDenied, "daymark: no such tenant, or the caller may not use it";
    TenantSuspended, Unavailable, "daymark: the tenant is suspended";
    /// Ends the streams of a tenant whose clients have to be selected anew. Nothing was written.
    TenantChanged, Unavailable, "daymark: the tenant has changed: try again";
    NotInTenant, PermissionDenied, "daymark: this call concerns the whole cluster, and is not served in a tenant";
    TenantNotFound, NotFound, "daymark: tenant not found";
    TenantExists, FailedPrecondition, "daymark: a tenant with this name exists";
    TenantVersion, FailedPrecondition, "daymark: the tenant has another version: read it again";
    TenantNotFilling, FailedPrecondition, "daymark: the tenant is not being filled";
    TenantsUnprotected, FailedPrecondition, "daymark: tenants need authentication outside them, or anybody may use and delete all of them";
    TenantProtected, FailedPrecondition, "daymark: the tenant is protected: end that first";
    /// Nothing was written.
    Frozen, Unavailable, "daymark: the store is being moved, and takes no writes for a moment";
    /// Nothing was written.
    Moved, Unavailable, "daymark: the store has moved to another cluster";
    Arriving, Unavailable, "daymark: the tenant is being moved here, and does not serve yet";
    FenceChanged, FailedPrecondition, "daymark: the store is in another state of a move: read its fence";
    NotAProxy, PermissionDenied, "daymark: only a proxy may call for others: see --daymark-proxy-names";
    CellUnreachable, Unavailable, "daymark: no member of the tenant's cell answers the proxy";
    DirectoryUnreachable, Unavailable, "daymark: the proxy does not know the tenant, and the fleet directory does not answer";
    AcrossParts, FailedPrecondition, "daymark: the tenant is split, and these keys are in several parts: ask for one resource at a time";
    NeedsWholeTenant, FailedPrecondition, "daymark: the tenant is split, and so has no renewals, revocations, locks, elections, users, bookmarks or times";
    /// The request does not declare that its caller handles parts.
    TenantSplit, FailedPrecondition, "daymark: the tenant is split, and this request would affect only its home or one part";
    TooManyUsers, ResourceExhausted, "daymark: the users and roles of the tenant take too much space: delete some";
    SnapshotTooSlow, ResourceExhausted, "daymark: the tenant has written more than its quota while the snapshot was read: read it faster";
    KamajiUserTaken, FailedPrecondition, "daymark: this user has the tenant of another control plane: give each its own dataStoreUsername";
    ClientNameIsUser, FailedPrecondition, "daymark: the client name of a tenant cannot also be a user outside the tenants";
    TooManyTenants, ResourceExhausted, "daymark: there are 100000 tenants: delete some";
    TooManyLeases, ResourceExhausted, "daymark: the tenant has too many leases: revoke some";
    TooManyConnections, Unavailable, "daymark: the tenant has too many connections to this member: close some";
    /// A snapshot would fill the disk.
    NoSpaceForSnapshot, ResourceExhausted, "daymark: the disk has not enough room to make a snapshot: free some, or back up with less history after a compaction";
    /// A defragmentation would fill the disk.
    NoSpaceToMerge, ResourceExhausted, "daymark: the disk has not enough room to defragment, which writes new files before it removes the old ones: free some";
    /// A compaction with `physical` has to flush the database first, and the disk is too full for that.
    NoSpaceToCompact, ResourceExhausted, "daymark: the revision is compacted, but the disk has not enough room to remove its history yet: free some";
}

impl Error {
    /// An error that stops the member.
    pub fn internal(failure: impl Into<Failure>) -> Self {
        Self::Internal(Box::new(failure.into()))
    }

    /// What the client gets if its response fails with this error. Most errors would invite it to repeat a write.
    pub fn of_unsent_response(self, only_reads: bool) -> Self {
        if only_reads { self } else { Self::AnswerLost }
    }

    /// How `daymark status` counts a call with this error. `None` if the request itself is the cause.
    pub fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Limited(_) | Self::TenantSuspended | Self::Arriving => Some(Outcome::Limited),
            Self::TooManyRequests | Self::AnswersTooLarge(_) | Self::NoSpace | Self::Corrupt => Some(Outcome::Refused),
            // The caller is sent elsewhere, or has to wait for a moment that an operator has chosen.
            Self::TenantChanged | Self::Frozen | Self::Moved => None,
            Self::Canceled | Self::DeadlineExceeded | Self::AnswerLost => Some(Outcome::Failed),
            error => (error.code() == Code::Unavailable).then_some(Outcome::Failed),
        }
    }

    /// Wraps the error in [`Error::Inner`], which changes its code to `Unknown`. The Lock and Election services return
    /// their errors this way. As in etcd, internal errors and expired deadlines stay unchanged.
    pub fn inside(self) -> Self {
        match self {
            Self::Internal(_) | Self::Inner(_) | Self::DeadlineExceeded => self,
            error => Self::Inner(Box::new(error)),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Internal(failure) => *failure,
            other => other.to_string().into(),
        }
    }
}

fn unknown_method(path: &str) -> String {
    match path.trim_start_matches('/').split_once('/') {
        Some((service, method)) => format!("unknown method {method} for service {service}"),
        None => format!("malformed method name: \"{path}\""),
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text())
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const PAGE: &str = include_str!("../../../docs/reference/errors.md");

    fn all() -> Vec<Error> {
        let (text, bytes) = (String::new, 7);
        let others = [
            Error::UnknownMethod(text()),
            Error::Malformed(text()),
            Error::MessageTooLarge(bytes, bytes),
            Error::ResponseTooLarge(bytes, bytes),
            Error::InflatedTooLarge(bytes),
            Error::AnswerTooLarge(bytes),
            Error::AnswersTooLarge(bytes),
            Error::DeleteTooLarge(7),
            Error::Compression(text()),
            Error::File(text()),
            Error::Inner(Box::new(Error::EmptyKey)),
            Error::Protocol(text()),
            Error::TenantInvalid("REASON".into()),
            Error::internal(text()),
        ];
        Error::plain().into_iter().chain(others).collect()
    }

    /// Whether a write that returns this error may have succeeded.
    fn may_have_succeeded(error: &Error) -> bool {
        match error {
            Error::TimedOut
            | Error::TimedOutByLeaderLoss
            | Error::TimedOutByConnection
            | Error::TransferTimedOut
            | Error::Stopped
            | Error::AnswerLost
            | Error::Internal(_)
            // The client has canceled the call, or its deadline has expired.
            | Error::Canceled
            | Error::DeadlineExceeded => true,
            Error::Inner(error) => may_have_succeeded(error),
            _ => false,
        }
    }

    /// clientv3 retries every call after these codes, also writes, until its own deadline.
    #[test]
    fn no_write_that_may_have_succeeded_is_retried() {
        let retried = all().into_iter().filter(|error| matches!(error.code(), Code::Canceled | Code::DeadlineExceeded));
        assert_eq!(
            retried.collect::<Vec<_>>(),
            [Error::Canceled, Error::DeadlineExceeded],
            "the client has ended the call"
        );
        assert_eq!(Error::AnswerLost.code(), Code::FailedPrecondition, "no client retries this code");
    }

    /// The page has each error by text, with its code and whether a write may have succeeded.
    #[test]
    fn the_page_about_errors_matches_the_code() {
        let is_listed = |error: &Error| {
            let code = matches!(error.code(), Code::Canceled | Code::DeadlineExceeded | Code::Unavailable);
            let passes = matches!(error, Error::TooManyRequests | Error::NoSpace | Error::TransferTimedOut);
            code || passes || error.text().starts_with("daymark:")
        };
        let actual: BTreeMap<_, _> = all()
            .iter()
            .filter(|error| is_listed(error))
            .map(|error| {
                (error.text().replace(" 7 ", " N "), (format!("{:?}", error.code()), may_have_succeeded(error)))
            })
            .collect();
        let (_, calls) = PAGE.split_once("## What a call ends with").expect("its heading");
        let (calls, _) = calls.split_once("\n## ").expect("another heading");
        let rows = calls.lines().filter_map(|line| line.strip_prefix("| `")?.strip_suffix(" |"));
        let listed: BTreeMap<_, _> = rows
            .map(|row| {
                let (text, rest) = row.split_once("` | ").expect("a text");
                let (code, done) = rest.split_once(" | ").expect("a code");
                (text.to_owned(), (code.to_owned(), done.starts_with("perhaps") || done.starts_with("**yes**")))
            })
            .collect();
        assert_eq!(actual, listed);
    }
}
