//! The unary gRPC methods that the library calls. The type of a request determines its path and its response.

use daymark_api::{daymark::v1, etcdserverpb, v3electionpb, v3lockpb};
use prost::Message;

/// The request of a unary method.
pub(crate) trait Method: Message {
    const PATH: &'static str;
    type Response: Message + Default;
}

macro_rules! methods {
    ($package:ident: $($path:literal $request:ident => $response:ident,)*) => {$(
        impl Method for $package::$request {
            const PATH: &'static str = $path;
            type Response = $package::$response;
        }
    )*};
}

methods! {
    etcdserverpb:
    "/etcdserverpb.KV/Range" RangeRequest => RangeResponse,
    "/etcdserverpb.KV/Put" PutRequest => PutResponse,
    "/etcdserverpb.KV/DeleteRange" DeleteRangeRequest => DeleteRangeResponse,
    "/etcdserverpb.KV/Txn" TxnRequest => TxnResponse,
    "/etcdserverpb.KV/Compact" CompactionRequest => CompactionResponse,
    "/etcdserverpb.Lease/LeaseGrant" LeaseGrantRequest => LeaseGrantResponse,
    "/etcdserverpb.Lease/LeaseRevoke" LeaseRevokeRequest => LeaseRevokeResponse,
    "/etcdserverpb.Lease/LeaseTimeToLive" LeaseTimeToLiveRequest => LeaseTimeToLiveResponse,
    "/etcdserverpb.Lease/LeaseLeases" LeaseLeasesRequest => LeaseLeasesResponse,
    "/etcdserverpb.Cluster/MemberAdd" MemberAddRequest => MemberAddResponse,
    "/etcdserverpb.Cluster/MemberRemove" MemberRemoveRequest => MemberRemoveResponse,
    "/etcdserverpb.Cluster/MemberUpdate" MemberUpdateRequest => MemberUpdateResponse,
    "/etcdserverpb.Cluster/MemberList" MemberListRequest => MemberListResponse,
    "/etcdserverpb.Cluster/MemberPromote" MemberPromoteRequest => MemberPromoteResponse,
    "/etcdserverpb.Maintenance/Alarm" AlarmRequest => AlarmResponse,
    "/etcdserverpb.Maintenance/Status" StatusRequest => StatusResponse,
    "/etcdserverpb.Maintenance/Defragment" DefragmentRequest => DefragmentResponse,
    "/etcdserverpb.Maintenance/MoveLeader" MoveLeaderRequest => MoveLeaderResponse,
    "/etcdserverpb.Auth/AuthEnable" AuthEnableRequest => AuthEnableResponse,
    "/etcdserverpb.Auth/AuthDisable" AuthDisableRequest => AuthDisableResponse,
    "/etcdserverpb.Auth/AuthStatus" AuthStatusRequest => AuthStatusResponse,
    "/etcdserverpb.Auth/UserAdd" AuthUserAddRequest => AuthUserAddResponse,
    "/etcdserverpb.Auth/UserGet" AuthUserGetRequest => AuthUserGetResponse,
    "/etcdserverpb.Auth/UserList" AuthUserListRequest => AuthUserListResponse,
    "/etcdserverpb.Auth/UserDelete" AuthUserDeleteRequest => AuthUserDeleteResponse,
    "/etcdserverpb.Auth/UserChangePassword" AuthUserChangePasswordRequest => AuthUserChangePasswordResponse,
    "/etcdserverpb.Auth/UserGrantRole" AuthUserGrantRoleRequest => AuthUserGrantRoleResponse,
    "/etcdserverpb.Auth/UserRevokeRole" AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse,
    "/etcdserverpb.Auth/RoleAdd" AuthRoleAddRequest => AuthRoleAddResponse,
    "/etcdserverpb.Auth/RoleGet" AuthRoleGetRequest => AuthRoleGetResponse,
    "/etcdserverpb.Auth/RoleList" AuthRoleListRequest => AuthRoleListResponse,
    "/etcdserverpb.Auth/RoleDelete" AuthRoleDeleteRequest => AuthRoleDeleteResponse,
    "/etcdserverpb.Auth/RoleGrantPermission" AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse,
    "/etcdserverpb.Auth/RoleRevokePermission" AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse,
}

methods! {
    v3electionpb:
    "/v3electionpb.Election/Campaign" CampaignRequest => CampaignResponse,
    "/v3electionpb.Election/Proclaim" ProclaimRequest => ProclaimResponse,
    "/v3electionpb.Election/Leader" LeaderRequest => LeaderResponse,
    "/v3electionpb.Election/Resign" ResignRequest => ResignResponse,
}

methods! {
    v3lockpb:
    "/v3lockpb.Lock/Lock" LockRequest => LockResponse,
    "/v3lockpb.Lock/Unlock" UnlockRequest => UnlockResponse,
}

methods! {
    v1:
    "/daymark.v1.Bookmarks/Create" CreateRequest => CreateResponse,
    "/daymark.v1.Bookmarks/Advance" AdvanceRequest => AdvanceResponse,
    "/daymark.v1.Bookmarks/List" ListRequest => ListResponse,
    "/daymark.v1.Bookmarks/Delete" DeleteRequest => DeleteResponse,
    "/daymark.v1.Bookmarks/Rewind" RewindRequest => RewindResponse,
    "/daymark.v1.Load/Top" TopRequest => TopResponse,
    "/daymark.v1.Replicas/Add" AddReplicaRequest => ReplicasResponse,
    "/daymark.v1.Replicas/Demote" DemoteRequest => ReplicasResponse,
    "/daymark.v1.Replicas/List" ListReplicasRequest => ReplicasResponse,
    "/daymark.v1.Tenants/Create" CreateTenantRequest => TenantResponse,
    "/daymark.v1.Tenants/Update" UpdateTenantRequest => TenantResponse,
    "/daymark.v1.Tenants/Delete" DeleteTenantRequest => TenantResponse,
    "/daymark.v1.Tenants/List" ListTenantsRequest => ListTenantsResponse,
    "/daymark.v1.Tenants/Branch" BranchTenantRequest => TenantResponse,
    "/daymark.v1.Tenants/Fill" FillTenantRequest => TenantResponse,
    "/daymark.v1.Tenants/Fence" FenceRequest => TenantResponse,
}
