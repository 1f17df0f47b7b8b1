//! The list of all gRPC methods that clients can call. The macro `rpcs!` generates three enums from one table: [`Rpc`]
//! names each method, and [`Request`] and [`Reply`] hold the messages of the unary methods. The table also says for each
//! method where it is served ([`Scope`]), whether it needs a read [`Barrier`], and what it [`Writes`]. For a stream, it
//! also gives the [`Lifetime`]. None of these has a default.
//!
//! The gRPC server finds the method with [`Rpc::from_path`]; the JSON gateway has its own table of paths. Both decode
//! the request with [`Request::decode`], pass it on to the services, and encode their reply with [`Reply::encode`].

mod long_reply;

use bytes::Buf;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::{v3electionpb, v3lockpb};
use prost::{DecodeError, Message};

pub use long_reply::LongReply;

/// Whether a method has one response, a stream of responses, or streams in both directions.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum RpcKind {
    Unary,
    ServerStream,
    BidiStream,
}

impl RpcKind {
    /// The name of the kind in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

/// Where a method is served.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// In every store: outside the tenants, and in each of them.
    Store,
    /// Only outside the tenants, because it concerns the whole cluster.
    Cluster,
    /// Only outside the tenants, by the service that administers them.
    Tenants,
    /// In no store: the transport answers it. Of the admission, only the rule for learners applies.
    Transport,
}

/// Whether a call waits for Raft's read index before its caller is authorized.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Barrier {
    /// It goes through the log, asks the leader by itself, or is about this member.
    Never,
    Always,
    /// A field of the request decides.
    ByRequest,
}

/// What a method writes. That decides whether an alarm or a full disk refuses it, and which turn it takes in a tenant.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Writes {
    Nothing,
    /// It may add data.
    Data,
    /// It deletes keys, which adds to history until a compaction.
    History,
    /// A few bytes in a table, which no lack of space may refuse.
    Tables,
    /// Users, roles or tokens.
    Users,
    /// Its own calls of other methods write.
    Indirectly,
    /// The operations of the transaction decide.
    ByRequest,
}

/// Whether the server ends a call by itself. That decides what a graceful stop does with the call.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// It ends with its last response. A stop lets it finish, because clients do not resume it.
    Finite,
    /// It lasts until its client leaves. A stop ends it at once, so that the client resumes it elsewhere.
    Endless,
}

macro_rules! rpcs {
    (
        unary { $($unary:ident $service:literal $method:literal [$scope:ident $barrier:ident $writes:ident] ($request:ty) -> $reply:ty;)* }
        others { $($other:ident $kind:ident $other_service:literal $other_method:literal [$other_scope:ident $other_barrier:ident $other_writes:ident $lifetime:ident];)* }
    ) => {
        /// A gRPC method of the client API.
        #[derive(Copy, Clone, Debug, PartialEq, Eq)]
        #[repr(u8)]
        #[allow(missing_docs)]
        pub enum Rpc { $($unary,)* $($other,)* }

        impl Rpc {
            /// All methods. The position of a method in this list is `rpc as usize`.
            pub const ALL: &[Self] = &[$(Self::$unary,)* $(Self::$other,)*];

            /// Finds the method for an HTTP path such as `/etcdserverpb.KV/Put`.
            pub fn from_path(path: &str) -> Option<Self> {
                match path {
                    $(concat!("/", $service, "/", $method) => Some(Self::$unary),)*
                    $(concat!("/", $other_service, "/", $other_method) => Some(Self::$other),)*
                    _ => None,
                }
            }

            /// The HTTP path of the method.
            pub fn path(self) -> &'static str {
                match self {
                    $(Self::$unary => concat!("/", $service, "/", $method),)*
                    $(Self::$other => concat!("/", $other_service, "/", $other_method),)*
                }
            }

            /// The full name of the method's service, such as `etcdserverpb.KV`.
            pub fn service(self) -> &'static str {
                match self { $(Self::$unary => $service,)* $(Self::$other => $other_service,)* }
            }

            /// The name of the method within its service, such as `Put`.
            pub fn method(self) -> &'static str {
                match self { $(Self::$unary => $method,)* $(Self::$other => $other_method,)* }
            }

            /// A name that no method of another service has, such as `Put` or `BookmarkList`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$unary => stringify!($unary),)* $(Self::$other => stringify!($other),)* }
            }

            /// Whether the method is unary or streams.
            pub fn kind(self) -> RpcKind {
                match self { $(Self::$other => RpcKind::$kind,)* _ => RpcKind::Unary }
            }

            /// Where the method is served.
            #[inline]
            pub fn scope(self) -> Scope {
                match self { $(Self::$unary => Scope::$scope,)* $(Self::$other => Scope::$other_scope,)* }
            }

            /// Whether it needs a read barrier.
            #[inline]
            pub fn barrier(self) -> Barrier {
                match self { $(Self::$unary => Barrier::$barrier,)* $(Self::$other => Barrier::$other_barrier,)* }
            }

            /// What it writes.
            #[inline]
            pub fn writes(self) -> Writes {
                match self { $(Self::$unary => Writes::$writes,)* $(Self::$other => Writes::$other_writes,)* }
            }

            /// Whether the server ends its calls. For unary methods, also see [`Request::waits_for_others`].
            pub fn lifetime(self) -> Lifetime {
                match self { $(Self::$other => Lifetime::$lifetime,)* _ => Lifetime::Finite }
            }
        }

        /// The decoded request of a unary method. The health checks have no variant, because the transport answers
        /// them.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Request { $($unary($request),)* }

        /// The response to the [`Request`] variant of the same name.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Reply { $($unary($reply),)* Long(Box<LongReply>) }

        impl Request {
            /// The method of this request.
            #[inline]
            pub fn rpc(&self) -> Rpc {
                match self { $(Self::$unary(_) => Rpc::$unary,)* }
            }

            /// Decodes the request message of `rpc`. Returns `None` if `Request` has no variant for that method.
            pub fn decode(rpc: Rpc, message: impl Buf) -> Option<Result<Self, DecodeError>> {
                match rpc {
                    $(Rpc::$unary => Some(<$request>::decode(message).map(Self::$unary)),)*
                    _ => None,
                }
            }

            /// The length of the encoded protobuf message in bytes.
            pub fn encoded_len(&self) -> usize {
                match self { $(Self::$unary(request) => request.encoded_len(),)* }
            }

            /// Appends the encoded protobuf message to `bytes`.
            pub fn encode(&self, bytes: &mut Vec<u8>) {
                match self { $(Self::$unary(request) => request.encode_raw(bytes),)* }
            }
        }

        impl Reply {
            /// Decodes the response message of `rpc`. Returns `None` if `Reply` has no variant for that method.
            pub fn decode(rpc: Rpc, message: impl Buf) -> Option<Result<Self, DecodeError>> {
                match rpc {
                    $(Rpc::$unary => Some(<$reply>::decode(message).map(Self::$unary)),)*
                    _ => None,
                }
            }

            /// The method of this reply.
            pub fn rpc(&self) -> Rpc {
                match self { $(Self::$unary(_) => Rpc::$unary,)* Self::Long(long) => long.outline.rpc() }
            }

            /// The response header.
            pub fn header_mut(&mut self) -> &mut Option<pb::ResponseHeader> {
                match self { $(Self::$unary(reply) => &mut reply.header,)* Self::Long(long) => long.outline.header_mut() }
            }

            /// The length of the encoded protobuf message in bytes. That of a long reply lacks its header.
            pub fn encoded_len(&self) -> usize {
                match self { $(Self::$unary(reply) => reply.encoded_len(),)* Self::Long(long) => long.body.byte_len() }
            }

            /// Appends the encoded protobuf message to `bytes`.
            pub fn encode(&self, bytes: &mut Vec<u8>) {
                match self { $(Self::$unary(reply) => reply.encode_raw(bytes),)* Self::Long(_) => panic!("a long reply") }
            }
        }
    };
}

// Frequent methods come first, because paths are compared in this order. The brackets have scope, barrier and writes,
// and in the second part also the lifetime.
// Some writes have a barrier: only the front end checks the caller of `BookmarkRewind`, and the others may raise the
// format or look at the directory before they are proposed.
rpcs! {
    unary {
        Put "etcdserverpb.KV" "Put" [Store Never Data] (pb::PutRequest) -> pb::PutResponse;
        Range "etcdserverpb.KV" "Range" [Store ByRequest Nothing] (pb::RangeRequest) -> pb::RangeResponse;
        Txn "etcdserverpb.KV" "Txn" [Store ByRequest ByRequest] (pb::TxnRequest) -> pb::TxnResponse;
        DeleteRange "etcdserverpb.KV" "DeleteRange" [Store Never History] (pb::DeleteRangeRequest) -> pb::DeleteRangeResponse;
        Compact "etcdserverpb.KV" "Compact" [Store Never Tables] (pb::CompactionRequest) -> pb::CompactionResponse;
        LeaseGrant "etcdserverpb.Lease" "LeaseGrant" [Store Never Data] (pb::LeaseGrantRequest) -> pb::LeaseGrantResponse;
        LeaseRevoke "etcdserverpb.Lease" "LeaseRevoke" [Store Never History] (pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse;
        LeaseTimeToLive "etcdserverpb.Lease" "LeaseTimeToLive" [Store ByRequest Nothing] (pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse;
        LeaseLeases "etcdserverpb.Lease" "LeaseLeases" [Store Never Nothing] (pb::LeaseLeasesRequest) -> pb::LeaseLeasesResponse;
        MemberAdd "etcdserverpb.Cluster" "MemberAdd" [Cluster Never Tables] (pb::MemberAddRequest) -> pb::MemberAddResponse;
        MemberRemove "etcdserverpb.Cluster" "MemberRemove" [Cluster Never Tables] (pb::MemberRemoveRequest) -> pb::MemberRemoveResponse;
        MemberUpdate "etcdserverpb.Cluster" "MemberUpdate" [Cluster Never Tables] (pb::MemberUpdateRequest) -> pb::MemberUpdateResponse;
        MemberList "etcdserverpb.Cluster" "MemberList" [Store Never Nothing] (pb::MemberListRequest) -> pb::MemberListResponse;
        MemberPromote "etcdserverpb.Cluster" "MemberPromote" [Cluster Never Tables] (pb::MemberPromoteRequest) -> pb::MemberPromoteResponse;
        ReplicaAdd "daymark.v1.Replicas" "Add" [Cluster Always Tables] (v1::AddReplicaRequest) -> v1::ReplicasResponse;
        ReplicaDemote "daymark.v1.Replicas" "Demote" [Cluster Always Tables] (v1::DemoteRequest) -> v1::ReplicasResponse;
        ReplicaList "daymark.v1.Replicas" "List" [Cluster Never Nothing] (v1::ListReplicasRequest) -> v1::ReplicasResponse;
        Alarm "etcdserverpb.Maintenance" "Alarm" [Store Never Tables] (pb::AlarmRequest) -> pb::AlarmResponse;
        Status "etcdserverpb.Maintenance" "Status" [Store Never Nothing] (pb::StatusRequest) -> pb::StatusResponse;
        Defragment "etcdserverpb.Maintenance" "Defragment" [Store Never Nothing] (pb::DefragmentRequest) -> pb::DefragmentResponse;
        Hash "etcdserverpb.Maintenance" "Hash" [Store Never Nothing] (pb::HashRequest) -> pb::HashResponse;
        HashKv "etcdserverpb.Maintenance" "HashKV" [Store Never Nothing] (pb::HashKvRequest) -> pb::HashKvResponse;
        MoveLeader "etcdserverpb.Maintenance" "MoveLeader" [Cluster Never Nothing] (pb::MoveLeaderRequest) -> pb::MoveLeaderResponse;
        Downgrade "etcdserverpb.Maintenance" "Downgrade" [Cluster Never Nothing] (pb::DowngradeRequest) -> pb::DowngradeResponse;
        AuthEnable "etcdserverpb.Auth" "AuthEnable" [Store Never Users] (pb::AuthEnableRequest) -> pb::AuthEnableResponse;
        AuthDisable "etcdserverpb.Auth" "AuthDisable" [Store Never Users] (pb::AuthDisableRequest) -> pb::AuthDisableResponse;
        AuthStatus "etcdserverpb.Auth" "AuthStatus" [Store Always Nothing] (pb::AuthStatusRequest) -> pb::AuthStatusResponse;
        Authenticate "etcdserverpb.Auth" "Authenticate" [Store Always Users] (pb::AuthenticateRequest) -> pb::AuthenticateResponse;
        UserAdd "etcdserverpb.Auth" "UserAdd" [Store Never Users] (pb::AuthUserAddRequest) -> pb::AuthUserAddResponse;
        UserGet "etcdserverpb.Auth" "UserGet" [Store Always Nothing] (pb::AuthUserGetRequest) -> pb::AuthUserGetResponse;
        UserList "etcdserverpb.Auth" "UserList" [Store Always Nothing] (pb::AuthUserListRequest) -> pb::AuthUserListResponse;
        UserDelete "etcdserverpb.Auth" "UserDelete" [Store Never Users] (pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse;
        UserChangePassword "etcdserverpb.Auth" "UserChangePassword" [Store Never Users] (pb::AuthUserChangePasswordRequest) -> pb::AuthUserChangePasswordResponse;
        UserGrantRole "etcdserverpb.Auth" "UserGrantRole" [Store Never Users] (pb::AuthUserGrantRoleRequest) -> pb::AuthUserGrantRoleResponse;
        UserRevokeRole "etcdserverpb.Auth" "UserRevokeRole" [Store Never Users] (pb::AuthUserRevokeRoleRequest) -> pb::AuthUserRevokeRoleResponse;
        RoleAdd "etcdserverpb.Auth" "RoleAdd" [Store Never Users] (pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse;
        RoleGet "etcdserverpb.Auth" "RoleGet" [Store Always Nothing] (pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse;
        RoleList "etcdserverpb.Auth" "RoleList" [Store Always Nothing] (pb::AuthRoleListRequest) -> pb::AuthRoleListResponse;
        RoleDelete "etcdserverpb.Auth" "RoleDelete" [Store Never Users] (pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse;
        RoleGrantPermission "etcdserverpb.Auth" "RoleGrantPermission" [Store Never Users] (pb::AuthRoleGrantPermissionRequest) -> pb::AuthRoleGrantPermissionResponse;
        RoleRevokePermission "etcdserverpb.Auth" "RoleRevokePermission" [Store Never Users] (pb::AuthRoleRevokePermissionRequest) -> pb::AuthRoleRevokePermissionResponse;
        Lock "v3lockpb.Lock" "Lock" [Store Never Indirectly] (v3lockpb::LockRequest) -> v3lockpb::LockResponse;
        Unlock "v3lockpb.Lock" "Unlock" [Store Never Indirectly] (v3lockpb::UnlockRequest) -> v3lockpb::UnlockResponse;
        Campaign "v3electionpb.Election" "Campaign" [Store Never Indirectly] (v3electionpb::CampaignRequest) -> v3electionpb::CampaignResponse;
        Proclaim "v3electionpb.Election" "Proclaim" [Store Never Indirectly] (v3electionpb::ProclaimRequest) -> v3electionpb::ProclaimResponse;
        Leader "v3electionpb.Election" "Leader" [Store Never Nothing] (v3electionpb::LeaderRequest) -> v3electionpb::LeaderResponse;
        Resign "v3electionpb.Election" "Resign" [Store Never Indirectly] (v3electionpb::ResignRequest) -> v3electionpb::ResignResponse;
        BookmarkCreate "daymark.v1.Bookmarks" "Create" [Store ByRequest Data] (v1::CreateRequest) -> v1::CreateResponse;
        BookmarkAdvance "daymark.v1.Bookmarks" "Advance" [Store Never Tables] (v1::AdvanceRequest) -> v1::AdvanceResponse;
        BookmarkList "daymark.v1.Bookmarks" "List" [Store Always Nothing] (v1::ListRequest) -> v1::ListResponse;
        BookmarkDelete "daymark.v1.Bookmarks" "Delete" [Store Never Tables] (v1::DeleteRequest) -> v1::DeleteResponse;
        BookmarkRewind "daymark.v1.Bookmarks" "Rewind" [Store Always Data] (v1::RewindRequest) -> v1::RewindResponse;
        ConsumerCheck "daymark.v1.Consumers" "Check" [Store Always Nothing] (v1::CheckPositionRequest) -> v1::CheckPositionResponse;
        ConsumerList "daymark.v1.Consumers" "List" [Store Always Nothing] (v1::ListConsumersRequest) -> v1::ListConsumersResponse;
        TenantCreate "daymark.v1.Tenants" "Create" [Tenants Always Data] (Box<v1::CreateTenantRequest>) -> Box<v1::TenantResponse>;
        TenantUpdate "daymark.v1.Tenants" "Update" [Tenants Always Tables] (Box<v1::UpdateTenantRequest>) -> Box<v1::TenantResponse>;
        TenantDelete "daymark.v1.Tenants" "Delete" [Tenants Always Tables] (Box<v1::DeleteTenantRequest>) -> Box<v1::TenantResponse>;
        TenantList "daymark.v1.Tenants" "List" [Tenants ByRequest Nothing] (Box<v1::ListTenantsRequest>) -> Box<v1::ListTenantsResponse>;
        TenantBranch "daymark.v1.Tenants" "Branch" [Tenants Always Data] (Box<v1::BranchTenantRequest>) -> Box<v1::TenantResponse>;
        TenantFill "daymark.v1.Tenants" "Fill" [Tenants Never Data] (Box<v1::FillTenantRequest>) -> Box<v1::TenantResponse>;
        TenantFence "daymark.v1.Tenants" "Fence" [Tenants Always Tables] (Box<v1::FenceRequest>) -> Box<v1::TenantResponse>;
        TenantProxies "daymark.v1.Tenants" "Proxies" [Tenants Never Nothing] (Box<v1::ProxiesRequest>) -> Box<v1::ProxiesResponse>;
        Top "daymark.v1.Load" "Top" [Cluster Never Nothing] (Box<v1::TopRequest>) -> Box<v1::TopResponse>;
        Times "daymark.v1.History" "Times" [Store ByRequest Nothing] (v1::TimesRequest) -> v1::TimesResponse;
        ExportAuth "daymark.v1.Backup" "ExportAuth" [Store Always Nothing] (v1::ExportAuthRequest) -> Box<v1::ExportAuthResponse>;
        TenantAuthStatus "daymark.v1.Backup" "TenantAuthStatus" [Tenants Always Nothing] (v1::TenantAuthStatusRequest) -> v1::TenantAuthStatusResponse;
        MemberStatus "daymark.v1.Diagnostics" "MemberStatus" [Cluster Never Nothing]
            (v1::MemberStatusRequest) -> Box<v1::MemberStatusResponse>;
    }
    others {
        RangeStream ServerStream "etcdserverpb.KV" "RangeStream" [Store ByRequest Nothing Finite];
        Watch BidiStream "etcdserverpb.Watch" "Watch" [Store Never Nothing Endless];
        LeaseKeepAlive BidiStream "etcdserverpb.Lease" "LeaseKeepAlive" [Store Never Nothing Endless];
        Snapshot ServerStream "etcdserverpb.Maintenance" "Snapshot" [Store Never Nothing Finite];
        Observe ServerStream "v3electionpb.Election" "Observe" [Store Never Nothing Endless];
        BookmarkWatch BidiStream "daymark.v1.Bookmarks" "Watch" [Store Never Indirectly Endless];
        HealthCheck Unary "grpc.health.v1.Health" "Check" [Transport Never Nothing Finite];
        HealthList Unary "grpc.health.v1.Health" "List" [Transport Never Nothing Finite];
        HealthWatch ServerStream "grpc.health.v1.Health" "Watch" [Transport Never Nothing Endless];
        ReflectionV1 BidiStream "grpc.reflection.v1.ServerReflection" "ServerReflectionInfo" [Transport Never Nothing Endless];
        ReflectionV1Alpha BidiStream "grpc.reflection.v1alpha.ServerReflection" "ServerReflectionInfo" [Transport Never Nothing Endless];
    }
}

impl Request {
    /// Whether the call may wait indefinitely for other clients, as `Lock` and `Campaign` do. When a member shuts down,
    /// it ends such calls instead of waiting for them.
    pub fn waits_for_others(&self) -> bool {
        matches!(self, Self::Lock(_) | Self::Campaign(_))
    }
}

/// Whether `name` is the full name of a service of the API, such as `etcdserverpb.KV`.
pub fn is_service(name: &str) -> bool {
    Rpc::ALL.iter().any(|rpc| rpc.service() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_paths_and_names_agree() {
        for (number, rpc) in Rpc::ALL.iter().enumerate() {
            assert_eq!(*rpc as usize, number);
            assert_eq!(Rpc::from_path(&format!("/{}/{}", rpc.service(), rpc.method())), Some(*rpc));
        }
        assert_eq!(Rpc::from_path("/etcdserverpb.KV/Nothing"), None);
        assert!(is_service("etcdserverpb.Auth") && !is_service("etcdserverpb"));
    }
}
