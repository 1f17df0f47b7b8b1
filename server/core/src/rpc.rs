//! The list of all gRPC methods that clients can call. The macro `rpcs!` generates three enums from one table: [`Rpc`]
//! names each method, and [`Request`] and [`Reply`] hold the messages of the unary methods.
//!
//! The gRPC server finds the method with [`Rpc::from_path`]; the JSON gateway has its own table of paths. Both decode
//! the request with [`Request::decode`], pass it on to the services, and encode their reply with [`Reply::encode`].

use bytes::Buf;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::{v3electionpb, v3lockpb};
use prost::{DecodeError, Message};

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

macro_rules! rpcs {
    (
        unary { $($unary:ident $service:literal $method:literal ($request:ty) -> $reply:ty;)* }
        others { $($other:ident $kind:ident $other_service:literal $other_method:literal;)* }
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
        }

        /// The decoded request of a unary method. The health checks have no variant, because the transport answers
        /// them.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Request { $($unary($request),)* }

        /// The response to the [`Request`] variant of the same name.
        #[derive(Clone, Debug)]
        #[allow(missing_docs)]
        pub enum Reply { $($unary($reply),)* }

        impl Request {
            /// Decodes the request message of `rpc`. Returns `None` if `Request` has no variant for that method.
            pub fn decode(rpc: Rpc, message: impl Buf) -> Option<Result<Self, DecodeError>> {
                match rpc {
                    $(Rpc::$unary => Some(<$request>::decode(message).map(Self::$unary)),)*
                    _ => None,
                }
            }
        }

        impl Reply {
            /// The response header.
            pub fn header_mut(&mut self) -> &mut Option<pb::ResponseHeader> {
                match self { $(Self::$unary(reply) => &mut reply.header,)* }
            }

            /// The length of the encoded protobuf message in bytes.
            pub fn encoded_len(&self) -> usize {
                match self { $(Self::$unary(reply) => reply.encoded_len(),)* }
            }

            /// Appends the encoded protobuf message to `bytes`.
            pub fn encode(&self, bytes: &mut Vec<u8>) {
                match self { $(Self::$unary(reply) => reply.encode_raw(bytes),)* }
            }
        }
    };
}

// Frequent methods come first, because paths are compared in this order.
rpcs! {
    unary {
        Put "etcdserverpb.KV" "Put" (pb::PutRequest) -> pb::PutResponse;
        Range "etcdserverpb.KV" "Range" (pb::RangeRequest) -> pb::RangeResponse;
        Txn "etcdserverpb.KV" "Txn" (pb::TxnRequest) -> pb::TxnResponse;
        DeleteRange "etcdserverpb.KV" "DeleteRange" (pb::DeleteRangeRequest) -> pb::DeleteRangeResponse;
        Compact "etcdserverpb.KV" "Compact" (pb::CompactionRequest) -> pb::CompactionResponse;
        LeaseGrant "etcdserverpb.Lease" "LeaseGrant" (pb::LeaseGrantRequest) -> pb::LeaseGrantResponse;
        LeaseRevoke "etcdserverpb.Lease" "LeaseRevoke" (pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse;
        LeaseTimeToLive "etcdserverpb.Lease" "LeaseTimeToLive" (pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse;
        LeaseLeases "etcdserverpb.Lease" "LeaseLeases" (pb::LeaseLeasesRequest) -> pb::LeaseLeasesResponse;
        MemberAdd "etcdserverpb.Cluster" "MemberAdd" (pb::MemberAddRequest) -> pb::MemberAddResponse;
        MemberRemove "etcdserverpb.Cluster" "MemberRemove" (pb::MemberRemoveRequest) -> pb::MemberRemoveResponse;
        MemberUpdate "etcdserverpb.Cluster" "MemberUpdate" (pb::MemberUpdateRequest) -> pb::MemberUpdateResponse;
        MemberList "etcdserverpb.Cluster" "MemberList" (pb::MemberListRequest) -> pb::MemberListResponse;
        MemberPromote "etcdserverpb.Cluster" "MemberPromote" (pb::MemberPromoteRequest) -> pb::MemberPromoteResponse;
        ReplicaAdd "daymark.v1.Replicas" "Add" (v1::AddReplicaRequest) -> v1::ReplicasResponse;
        ReplicaDemote "daymark.v1.Replicas" "Demote" (v1::DemoteRequest) -> v1::ReplicasResponse;
        ReplicaList "daymark.v1.Replicas" "List" (v1::ListReplicasRequest) -> v1::ReplicasResponse;
        Alarm "etcdserverpb.Maintenance" "Alarm" (pb::AlarmRequest) -> pb::AlarmResponse;
        Status "etcdserverpb.Maintenance" "Status" (pb::StatusRequest) -> pb::StatusResponse;
        Defragment "etcdserverpb.Maintenance" "Defragment" (pb::DefragmentRequest) -> pb::DefragmentResponse;
        Hash "etcdserverpb.Maintenance" "Hash" (pb::HashRequest) -> pb::HashResponse;
        HashKv "etcdserverpb.Maintenance" "HashKV" (pb::HashKvRequest) -> pb::HashKvResponse;
        MoveLeader "etcdserverpb.Maintenance" "MoveLeader" (pb::MoveLeaderRequest) -> pb::MoveLeaderResponse;
        Downgrade "etcdserverpb.Maintenance" "Downgrade" (pb::DowngradeRequest) -> pb::DowngradeResponse;
        AuthEnable "etcdserverpb.Auth" "AuthEnable" (pb::AuthEnableRequest) -> pb::AuthEnableResponse;
        AuthDisable "etcdserverpb.Auth" "AuthDisable" (pb::AuthDisableRequest) -> pb::AuthDisableResponse;
        AuthStatus "etcdserverpb.Auth" "AuthStatus" (pb::AuthStatusRequest) -> pb::AuthStatusResponse;
        Authenticate "etcdserverpb.Auth" "Authenticate" (pb::AuthenticateRequest) -> pb::AuthenticateResponse;
        UserAdd "etcdserverpb.Auth" "UserAdd" (pb::AuthUserAddRequest) -> pb::AuthUserAddResponse;
        UserGet "etcdserverpb.Auth" "UserGet" (pb::AuthUserGetRequest) -> pb::AuthUserGetResponse;
        UserList "etcdserverpb.Auth" "UserList" (pb::AuthUserListRequest) -> pb::AuthUserListResponse;
        UserDelete "etcdserverpb.Auth" "UserDelete" (pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse;
        UserChangePassword "etcdserverpb.Auth" "UserChangePassword" (pb::AuthUserChangePasswordRequest) -> pb::AuthUserChangePasswordResponse;
        UserGrantRole "etcdserverpb.Auth" "UserGrantRole" (pb::AuthUserGrantRoleRequest) -> pb::AuthUserGrantRoleResponse;
        UserRevokeRole "etcdserverpb.Auth" "UserRevokeRole" (pb::AuthUserRevokeRoleRequest) -> pb::AuthUserRevokeRoleResponse;
        RoleAdd "etcdserverpb.Auth" "RoleAdd" (pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse;
        RoleGet "etcdserverpb.Auth" "RoleGet" (pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse;
        RoleList "etcdserverpb.Auth" "RoleList" (pb::AuthRoleListRequest) -> pb::AuthRoleListResponse;
        RoleDelete "etcdserverpb.Auth" "RoleDelete" (pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse;
        RoleGrantPermission "etcdserverpb.Auth" "RoleGrantPermission" (pb::AuthRoleGrantPermissionRequest) -> pb::AuthRoleGrantPermissionResponse;
        RoleRevokePermission "etcdserverpb.Auth" "RoleRevokePermission" (pb::AuthRoleRevokePermissionRequest) -> pb::AuthRoleRevokePermissionResponse;
        Lock "v3lockpb.Lock" "Lock" (v3lockpb::LockRequest) -> v3lockpb::LockResponse;
        Unlock "v3lockpb.Lock" "Unlock" (v3lockpb::UnlockRequest) -> v3lockpb::UnlockResponse;
        Campaign "v3electionpb.Election" "Campaign" (v3electionpb::CampaignRequest) -> v3electionpb::CampaignResponse;
        Proclaim "v3electionpb.Election" "Proclaim" (v3electionpb::ProclaimRequest) -> v3electionpb::ProclaimResponse;
        Leader "v3electionpb.Election" "Leader" (v3electionpb::LeaderRequest) -> v3electionpb::LeaderResponse;
        Resign "v3electionpb.Election" "Resign" (v3electionpb::ResignRequest) -> v3electionpb::ResignResponse;
        BookmarkCreate "daymark.v1.Bookmarks" "Create" (v1::CreateRequest) -> v1::CreateResponse;
        BookmarkAdvance "daymark.v1.Bookmarks" "Advance" (v1::AdvanceRequest) -> v1::AdvanceResponse;
        BookmarkList "daymark.v1.Bookmarks" "List" (v1::ListRequest) -> v1::ListResponse;
        BookmarkDelete "daymark.v1.Bookmarks" "Delete" (v1::DeleteRequest) -> v1::DeleteResponse;
        BookmarkRewind "daymark.v1.Bookmarks" "Rewind" (v1::RewindRequest) -> v1::RewindResponse;
        TenantCreate "daymark.v1.Tenants" "Create" (Box<v1::CreateTenantRequest>) -> Box<v1::TenantResponse>;
        TenantUpdate "daymark.v1.Tenants" "Update" (Box<v1::UpdateTenantRequest>) -> Box<v1::TenantResponse>;
        TenantDelete "daymark.v1.Tenants" "Delete" (Box<v1::DeleteTenantRequest>) -> Box<v1::TenantResponse>;
        TenantList "daymark.v1.Tenants" "List" (Box<v1::ListTenantsRequest>) -> Box<v1::ListTenantsResponse>;
        TenantBranch "daymark.v1.Tenants" "Branch" (Box<v1::BranchTenantRequest>) -> Box<v1::TenantResponse>;
        TenantFill "daymark.v1.Tenants" "Fill" (Box<v1::FillTenantRequest>) -> Box<v1::TenantResponse>;
        Top "daymark.v1.Load" "Top" (v1::TopRequest) -> Box<v1::TopResponse>;
    }
    others {
        RangeStream ServerStream "etcdserverpb.KV" "RangeStream";
        Watch BidiStream "etcdserverpb.Watch" "Watch";
        LeaseKeepAlive BidiStream "etcdserverpb.Lease" "LeaseKeepAlive";
        Snapshot ServerStream "etcdserverpb.Maintenance" "Snapshot";
        Observe ServerStream "v3electionpb.Election" "Observe";
        BookmarkWatch BidiStream "daymark.v1.Bookmarks" "Watch";
        HealthCheck Unary "grpc.health.v1.Health" "Check";
        HealthList Unary "grpc.health.v1.Health" "List";
        HealthWatch ServerStream "grpc.health.v1.Health" "Watch";
        ReflectionV1 BidiStream "grpc.reflection.v1.ServerReflection" "ServerReflectionInfo";
        ReflectionV1Alpha BidiStream "grpc.reflection.v1alpha.ServerReflection" "ServerReflectionInfo";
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
