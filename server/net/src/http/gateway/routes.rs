//! Maps the URL paths of the JSON gateway, such as `/v3/kv/put`, to the methods of the gRPC API. The paths are those of
//! etcd's gateway, plus `/v3/bookmark/...` for Daymark's own bookmark service. A bookmark is a named position from
//! which a client resumes a watch. All paths take POST requests.

use daymark_core::rpc::Rpc;

/// The prefix of all paths of the gateway.
pub(crate) const PREFIX: &str = "/v3/";

/// Returns the gRPC method for a full path, or `None` if the gateway has no such path.
pub(crate) fn find(path: &str) -> Option<Rpc> {
    let path = path.strip_prefix(PREFIX)?;
    ROUTES.iter().find(|route| route.0 == path).map(|route| route.1)
}

/// Whether the method at this path may run indefinitely, like a watch or a call that waits for a lock. An HTTP/1
/// connection cancels such a call when the client closes its sending side of the socket.
pub(crate) fn waits(path: &str) -> bool {
    matches!(find(path), Some(Rpc::Watch | Rpc::BookmarkWatch | Rpc::Observe | Rpc::Lock | Rpc::Campaign))
}

/// Paths without [`PREFIX`]. Some methods have two.
const ROUTES: &[(&str, Rpc)] = &[
    ("kv/put", Rpc::Put),
    ("kv/range", Rpc::Range),
    ("kv/txn", Rpc::Txn),
    ("kv/deleterange", Rpc::DeleteRange),
    ("kv/compaction", Rpc::Compact),
    ("watch", Rpc::Watch),
    ("lease/grant", Rpc::LeaseGrant),
    ("lease/revoke", Rpc::LeaseRevoke),
    ("kv/lease/revoke", Rpc::LeaseRevoke),
    ("lease/keepalive", Rpc::LeaseKeepAlive),
    ("lease/timetolive", Rpc::LeaseTimeToLive),
    ("kv/lease/timetolive", Rpc::LeaseTimeToLive),
    ("lease/leases", Rpc::LeaseLeases),
    ("kv/lease/leases", Rpc::LeaseLeases),
    ("cluster/member/add", Rpc::MemberAdd),
    ("cluster/member/remove", Rpc::MemberRemove),
    ("cluster/member/update", Rpc::MemberUpdate),
    ("cluster/member/list", Rpc::MemberList),
    ("cluster/member/promote", Rpc::MemberPromote),
    ("replica/add", Rpc::ReplicaAdd),
    ("replica/demote", Rpc::ReplicaDemote),
    ("replica/list", Rpc::ReplicaList),
    ("maintenance/alarm", Rpc::Alarm),
    ("maintenance/status", Rpc::Status),
    ("maintenance/defragment", Rpc::Defragment),
    ("maintenance/hash", Rpc::Hash),
    ("maintenance/hashkv", Rpc::HashKv),
    ("maintenance/snapshot", Rpc::Snapshot),
    ("maintenance/transfer-leadership", Rpc::MoveLeader),
    ("maintenance/downgrade", Rpc::Downgrade),
    ("auth/enable", Rpc::AuthEnable),
    ("auth/disable", Rpc::AuthDisable),
    ("auth/status", Rpc::AuthStatus),
    ("auth/authenticate", Rpc::Authenticate),
    ("auth/user/add", Rpc::UserAdd),
    ("auth/user/get", Rpc::UserGet),
    ("auth/user/list", Rpc::UserList),
    ("auth/user/delete", Rpc::UserDelete),
    ("auth/user/changepw", Rpc::UserChangePassword),
    ("auth/user/grant", Rpc::UserGrantRole),
    ("auth/user/revoke", Rpc::UserRevokeRole),
    ("auth/role/add", Rpc::RoleAdd),
    ("auth/role/get", Rpc::RoleGet),
    ("auth/role/list", Rpc::RoleList),
    ("auth/role/delete", Rpc::RoleDelete),
    ("auth/role/grant", Rpc::RoleGrantPermission),
    ("auth/role/revoke", Rpc::RoleRevokePermission),
    ("lock/lock", Rpc::Lock),
    ("lock/unlock", Rpc::Unlock),
    ("election/campaign", Rpc::Campaign),
    ("election/proclaim", Rpc::Proclaim),
    ("election/leader", Rpc::Leader),
    ("election/observe", Rpc::Observe),
    ("election/resign", Rpc::Resign),
    ("bookmark/create", Rpc::BookmarkCreate),
    ("bookmark/advance", Rpc::BookmarkAdvance),
    ("bookmark/list", Rpc::BookmarkList),
    ("bookmark/delete", Rpc::BookmarkDelete),
    ("bookmark/rewind", Rpc::BookmarkRewind),
    ("bookmark/watch", Rpc::BookmarkWatch),
    ("bookmark/check", Rpc::ConsumerCheck),
    ("bookmark/consumers", Rpc::ConsumerList),
    ("tenant/create", Rpc::TenantCreate),
    ("tenant/update", Rpc::TenantUpdate),
    ("tenant/delete", Rpc::TenantDelete),
    ("tenant/list", Rpc::TenantList),
    ("tenant/branch", Rpc::TenantBranch),
    ("tenant/proxies", Rpc::TenantProxies),
    ("tenant/fill", Rpc::TenantFill),
    ("tenant/fence", Rpc::TenantFence),
    ("load/top", Rpc::Top),
    ("diagnostics/status", Rpc::MemberStatus),
    ("history/times", Rpc::Times),
    ("backup/auth", Rpc::ExportAuth),
    ("backup/tenants", Rpc::TenantAuthStatus),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_but_those_without_a_path_is_found() {
        for rpc in Rpc::ALL {
            let service = rpc.service();
            let has_path = !service.starts_with("grpc.") && *rpc != Rpc::RangeStream;
            assert_eq!(ROUTES.iter().any(|route| route.1 == *rpc), has_path, "{rpc:?}");
        }
        assert_eq!(find("/v3/kv/lease/revoke"), Some(Rpc::LeaseRevoke));
        assert_eq!((find("/v3/kv/range/"), find("/kv/range"), find("/v3/")), (None, None, None));
    }
}
