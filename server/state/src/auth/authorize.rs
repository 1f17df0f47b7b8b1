//! The authorization rules: which user may make which request. The member that receives a call checks it with
//! [`any_request`]. A write request then becomes a command in the Raft log, and every member checks it again
//! with [`command`] before applying it. Each function takes the [`AuthTable`] of users and roles and the caller's
//! identity, and returns `Ok` or etcd's error. The identity is `None` if the caller has not authenticated. The `match`
//! expressions are exhaustive, so a new kind of request does not compile until it has a rule.
//!
//! Each change of users or roles raises the table's auth revision. An identity holds a user name and the auth revision
//! at which the caller was authenticated.
//!
//! Three checks need data that the request does not contain. The code that serves the request runs these checks itself:
//!
//! - May the caller access the keys that are attached to a lease? See [`leases_of`], [`write_key`] and [`read_key`].
//! - May the caller use a bookmark, a named position from which a watch resumes? See [`bookmark`].
//! - Is the auth revision still the same after a read? See [`confirm`].

use daymark_api::daymark::v1::Bookmark;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::alarm_request::AlarmAction;
use daymark_api::etcdserverpb::request_op::Request as Op;
use daymark_core::any_request::{AnyRequest, watched_range};
use daymark_core::command::{AuthCommand, BookmarkCommand, Command, Identity};
use daymark_core::error::Error;
use daymark_core::request::{Request, StreamRequest};
use daymark_core::rpc::Rpc;
use smallvec::SmallVec;

use super::table::{AuthTable, User};

/// Checks that the caller may send a unary request. A write request is checked again with [`command`] when it is
/// applied, because the permissions may have changed by then.
pub fn request(table: &AuthTable, caller: Option<&Identity>, request: &Request) -> Result<(), Error> {
    if !table.is_enabled() {
        return Ok(());
    }
    let rules = Rules { table, caller };
    match request {
        Request::Range(range) => rules.read(&range.key, &range.range_end),
        Request::Put(put) => rules.put(put),
        Request::DeleteRange(delete) => rules.delete(delete),
        Request::Txn(txn) => rules.txn(txn),
        // Apply or the service checks the keys of the lease.
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) => rules.any_user(),
        Request::LeaseTimeToLive(_) | Request::LeaseLeases(_) => rules.any_user(),
        // Another owner, a chosen id and chosen events would let a user deceive the consumer of another one.
        Request::BookmarkCreate(create) if create.id != 0 || !create.owner.is_empty() => rules.root(),
        Request::BookmarkRewind(_) => rules.root(),
        // Apply or the service checks the existing bookmark.
        Request::BookmarkCreate(create) => rules.read(&create.key, &create.range_end),
        Request::BookmarkAdvance(_) | Request::BookmarkDelete(_) | Request::BookmarkList(_) => rules.any_user(),
        Request::ConsumerCheck(_) | Request::ConsumerList(_) => rules.any_user(),
        Request::MemberList(_) | Request::Status(_) | Request::Times(_) => rules.any_user(),
        Request::Top(top) if !top.tenant.is_empty() => rules.root(),
        // The service leaves out what the caller may not read.
        Request::Top(_) => rules.user().map(|_| ()),
        Request::Alarm(alarm) if alarm.action == AlarmAction::Get as i32 => rules.any_user(),
        Request::Alarm(_) | Request::Compact(_) | Request::Defragment(_) => rules.root(),
        Request::Hash(_) | Request::HashKv(_) | Request::MoveLeader(_) | Request::Downgrade(_) => rules.root(),
        Request::MemberAdd(_) | Request::MemberRemove(_) => rules.root(),
        Request::MemberUpdate(_) | Request::MemberPromote(_) => rules.root(),
        Request::ReplicaAdd(_) | Request::ReplicaDemote(_) => rules.root(),
        Request::TenantCreate(_) | Request::TenantUpdate(_) | Request::TenantDelete(_) => rules.root(),
        Request::TenantList(_) | Request::TenantBranch(_) | Request::TenantFill(_) => rules.root(),
        Request::TenantFence(_) | Request::TenantProxies(_) => rules.root(),
        Request::ExportAuth(_) | Request::TenantAuthStatus(_) => rules.root(),
        Request::ReplicaList(_) | Request::MemberStatus(_) => rules.any_user(),
        // Locks and elections consist of requests that have their own rules.
        Request::Lock(_) | Request::Unlock(_) => Ok(()),
        Request::Campaign(_) | Request::Proclaim(_) | Request::Leader(_) | Request::Resign(_) => Ok(()),
        Request::Authenticate(_) | Request::AuthStatus(_) => Ok(()),
        Request::UserGet(get) => rules.own_user(&get.name),
        Request::RoleGet(get) => rules.own_role(&get.role),
        Request::AuthEnable(_) | Request::AuthDisable(_) => rules.root(),
        Request::UserAdd(_) | Request::UserDelete(_) | Request::UserList(_) => rules.root(),
        Request::UserChangePassword(_) | Request::UserGrantRole(_) | Request::UserRevokeRole(_) => rules.root(),
        Request::RoleAdd(_) | Request::RoleDelete(_) | Request::RoleList(_) => rules.root(),
        Request::RoleGrantPermission(_) | Request::RoleRevokePermission(_) => rules.root(),
    }
}

/// Checks that the caller may make a call, or send a message on a stream.
#[inline]
pub fn any_request(table: &AuthTable, caller: Option<&Identity>, asked: AnyRequest<'_>) -> Result<(), Error> {
    let rules = Rules { table, caller };
    match asked {
        AnyRequest::Unary(unary) => request(table, caller, unary),
        _ if !table.is_enabled() => Ok(()),
        AnyRequest::ServerStream(StreamRequest::RangeStream(range)) => rules.read(&range.key, &range.range_end),
        AnyRequest::ServerStream(StreamRequest::Snapshot(_)) => rules.root(),
        // `Observe` and bidirectional streams consist of requests that have their own rules.
        AnyRequest::ServerStream(StreamRequest::Observe(_)) | AnyRequest::Method(_) => Ok(()),
        AnyRequest::WatchCreate(create) => {
            let (key, range_end) = watched_range(create);
            rules.read(key, range_end)
        }
        // The service checks the keys of the lease.
        AnyRequest::LeaseRenewal(_) => rules.any_user(),
        AnyRequest::BookmarkStart(watched) => bookmark(table, caller, watched),
    }
}

/// Checks a committed command before it is applied. The state machine must also check the keys of the leases that
/// [`leases_of`] returns. Commands that members propose by themselves need no identity.
pub fn command(table: &AuthTable, caller: Option<&Identity>, command: &Command) -> Result<(), Error> {
    if !table.is_enabled() {
        return Ok(());
    }
    let rules = Rules { table, caller };
    match command {
        Command::Put(put) => rules.put(put),
        Command::DeleteRange(delete) => rules.delete(delete),
        Command::Txn(txn) => rules.txn(txn),
        // As in etcd, only the front end checks these requests. Apply still checks the keys of a revoked lease.
        Command::LeaseGrant(_) | Command::LeaseRevoke(_) => Ok(()),
        // Members compact and raise alarms by themselves.
        Command::Compact(_) | Command::Alarm(_) if caller.is_none() => Ok(()),
        Command::Compact(_) | Command::Alarm(_) | Command::MemberUpdate(_) => rules.root(),
        Command::LeaseExpire(_) | Command::LeaseCheckpoint(_) | Command::MemberAttributes(_) | Command::Format(_) => {
            Ok(())
        }
        // Members fill branches by themselves.
        Command::Tenants(_) if caller.is_none() => Ok(()),
        Command::Tenants(_) => rules.root(),
        // The table of that tenant decides.
        Command::InTenant(..) => Err(Error::PermissionDenied),
        // The password has been checked.
        Command::Auth(AuthCommand::AssignToken(_)) => Ok(()),
        Command::Auth(_) => rules.root(),
        Command::Bookmark(BookmarkCommand::Create(create)) => rules.read(&create.key, &create.range_end),
        Command::Bookmark(BookmarkCommand::Advance(_) | BookmarkCommand::Delete(_)) => rules.any_user(),
        Command::Bookmark(BookmarkCommand::Tick(_) | BookmarkCommand::Rewind(_)) => Ok(()),
    }
}

/// Checks that the caller may see, watch, change or delete a bookmark. Root always may. Any other caller must own the
/// bookmark and have read permission for its range. Without the check of the owner, another user could advance the
/// bookmark and make its owner miss events. A bookmark that was created without authentication belongs to every user
/// who may read its range.
pub fn bookmark(table: &AuthTable, caller: Option<&Identity>, bookmark: &Bookmark) -> Result<(), Error> {
    if is_root(table, caller) {
        return Ok(());
    }
    let rules = Rules { table, caller };
    rules.read(&bookmark.key, &bookmark.range_end)?;
    let is_owner = bookmark.owner.is_empty() || bookmark.owner.as_bytes() == rules.name();
    if is_owner { Ok(()) } else { Err(Error::PermissionDenied) }
}

/// Checks that the caller may add, remove or promote members. The leader calls this, because the member that received
/// the request may not know the newest permissions yet.
pub fn change_of_members(table: &AuthTable, caller: Option<&Identity>) -> Result<(), Error> {
    if table.is_enabled() { Rules { table, caller }.root() } else { Ok(()) }
}

/// Returns the ids of the leases that a command revokes, or to which it attaches a key or a bookmark. The command takes
/// effect only if the caller may write all keys that are attached to these leases.
pub fn leases_of(command: &Command) -> SmallVec<i64, 2> {
    let mut leases = SmallVec::new();
    match command {
        Command::Put(put) => leases.push(put.lease),
        Command::Txn(txn) => leases_in(txn, &mut leases),
        Command::LeaseRevoke(revoke) => leases.push(revoke.id),
        Command::Bookmark(BookmarkCommand::Create(create)) => leases.push(create.lease),
        Command::DeleteRange(_) | Command::Compact(_) | Command::LeaseGrant(_) => {}
        Command::Tenants(_) | Command::InTenant(..) => {}
        Command::LeaseExpire(_) | Command::LeaseCheckpoint(_) | Command::Bookmark(_) | Command::Format(_) => {}
        Command::Alarm(_) | Command::MemberAttributes(_) | Command::MemberUpdate(_) | Command::Auth(_) => {}
    }
    leases.retain(|lease| *lease != 0);
    // Without duplicates, the keys of each lease are checked once.
    leases.sort_unstable();
    leases.dedup();
    leases
}

fn leases_in(txn: &pb::TxnRequest, leases: &mut SmallVec<i64, 2>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => leases.push(put.lease),
            Some(Op::RequestTxn(nested)) => leases_in(nested, leases),
            Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => {}
        }
    }
}

/// Whether the member must identify the caller before it serves `request`. A login has no identity yet. Lock and
/// election requests need no identity: the member serves them by making other requests, and checks each of those.
#[inline]
pub fn needs_identity(request: AnyRequest<'_>) -> bool {
    match request.rpc() {
        Rpc::Authenticate | Rpc::Lock | Rpc::Unlock => false,
        Rpc::Campaign | Rpc::Proclaim | Rpc::Leader | Rpc::Resign | Rpc::Observe => false,
        _ => !matches!(request, AnyRequest::Method(_)),
    }
}

/// Whether the caller has the root role, or authentication is disabled. As in etcd, this check accepts an identity with
/// an old auth revision.
pub fn is_root(table: &AuthTable, caller: Option<&Identity>) -> bool {
    !table.is_enabled() || Rules { table, caller }.root().is_ok()
}

/// Checks that the caller may write `key`. Call this only while authentication is enabled.
pub fn write_key(table: &AuthTable, caller: Option<&Identity>, key: &[u8]) -> Result<(), Error> {
    Rules { table, caller }.write(key, &[])
}

/// Checks that the caller may read `key`. Call this only while authentication is enabled.
pub fn read_key(table: &AuthTable, caller: Option<&Identity>, key: &[u8]) -> Result<(), Error> {
    Rules { table, caller }.read(key, &[])
}

/// Checks after a read that the table still has the auth revision of the caller's identity. If the revisions differ,
/// the data may be newer than the permissions that allowed the read.
pub fn confirm(table: &AuthTable, caller: Option<&Identity>) -> Result<(), Error> {
    match caller {
        Some(caller) if caller.auth_revision != table.revision() => Err(Error::OldAuthRevision),
        _ => Ok(()),
    }
}

/// The rules for one caller, with authentication enabled.
struct Rules<'a> {
    table: &'a AuthTable,
    caller: Option<&'a Identity>,
}

impl Rules<'_> {
    /// Allows every caller with an identity.
    fn any_user(&self) -> Result<(), Error> {
        self.caller.map(|_| ()).ok_or(Error::UserNameEmpty)
    }

    fn root(&self) -> Result<(), Error> {
        let caller = self.caller.filter(|caller| !caller.user.is_empty()).ok_or(Error::UserNameEmpty)?;
        let user = self.table.user(&caller.user).ok_or(Error::UserNotFound)?;
        if user.is_root() { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// The user of the caller. It is an error if the identity has an older auth revision than the table.
    fn user(&self) -> Result<&User, Error> {
        // A signed token may have revision 0, which no table ever has.
        let caller = self.caller.filter(|caller| caller.auth_revision != 0).ok_or(Error::UserNameEmpty)?;
        if caller.auth_revision < self.table.revision() {
            return Err(Error::OldAuthRevision);
        }
        self.table.user(&caller.user).ok_or(Error::PermissionDenied)
    }

    fn read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        if self.user()?.may_read(key, range_end) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        if self.user()?.may_write(key, range_end) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn put(&self, put: &pb::PutRequest) -> Result<(), Error> {
        self.write(&put.key, &[])?;
        if put.prev_kv { self.read(&put.key, &[]) } else { Ok(()) }
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Result<(), Error> {
        self.write(&delete.key, &delete.range_end)?;
        if delete.prev_kv { self.read(&delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Checks both branches. If only the branch that runs were checked, an error would reveal the results of the
    /// compares. An empty transaction needs no user. Unlike in etcd, a transaction that only contains empty ones
    /// needs a user, because it becomes a log entry.
    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), Error> {
        if txn.compare.is_empty() && txn.success.is_empty() && txn.failure.is_empty() {
            return Ok(());
        }
        self.user()?;
        txn.compare.iter().try_for_each(|compare| self.read(&compare.key, &compare.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Op::RequestRange(range)) => self.read(&range.key, &range.range_end),
            Some(Op::RequestPut(put)) => self.put(put),
            Some(Op::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Op::RequestTxn(nested)) => self.txn(nested),
            None => Ok(()),
        })
    }

    fn own_user(&self, name: &str) -> Result<(), Error> {
        let refused = self.root();
        if name.as_bytes() == self.name() { Ok(()) } else { refused }
    }

    fn own_role(&self, role: &str) -> Result<(), Error> {
        let refused = self.root();
        let has = |user: &User| user.roles().iter().any(|granted| granted == role);
        if self.table.user(self.name()).is_some_and(has) { Ok(()) } else { refused }
    }

    fn name(&self) -> &[u8] {
        self.caller.map_or(&[], |caller| &caller.user)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use daymark_api::authpb::{Permission, permission::Type};

    use super::*;

    const OLD: u64 = 1;
    const RENEWAL: AnyRequest<'_> = AnyRequest::LeaseRenewal(&pb::LeaseKeepAliveRequest { id: 1 });

    /// Users root, bob (reads a to c, writes b to d) and poor (no role); enabled.
    fn table() -> AuthTable {
        let mut table = AuthTable::default();
        for name in ["root", "bob", "poor"] {
            table.add_user(&pb::AuthUserAddRequest { name: name.into(), ..Default::default() }).expect("new");
        }
        table.grant_role("root", "root").expect("needs no record");
        table.add_role("r").expect("new");
        table.grant_role("bob", "r").expect("both exist");
        for (kind, key, range_end) in [(Type::Read, "a", "c"), (Type::Write, "b", "d")] {
            let perm = Some(Permission { perm_type: kind as i32, key: key.into(), range_end: range_end.into() });
            table.grant_permission(&pb::AuthRoleGrantPermissionRequest { name: "r".into(), perm }).expect("valid");
        }
        table.enable().expect("root is root");
        table
    }

    fn caller(table: &AuthTable, user: &'static str) -> Option<Identity> {
        Some(Identity { user: Bytes::from_static(user.as_bytes()), auth_revision: table.revision() })
    }

    fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
        pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
    }

    fn put(key: &'static str, prev_kv: bool) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), prev_kv, ..Default::default() }
    }

    fn delete(key: &'static str, range_end: &'static str, prev_kv: bool) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv }
    }

    fn op(request: Op) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    fn nested(txn: pb::TxnRequest) -> pb::TxnRequest {
        pb::TxnRequest { failure: vec![op(Op::RequestTxn(txn))], ..Default::default() }
    }

    /// Everything that root alone may do.
    fn for_root() -> Vec<Request> {
        vec![
            Request::Compact(Default::default()),
            Request::Defragment(Default::default()),
            Request::MoveLeader(Default::default()),
            Request::Downgrade(Default::default()),
            Request::MemberAdd(Default::default()),
            Request::MemberRemove(Default::default()),
            Request::MemberUpdate(Default::default()),
            Request::MemberPromote(Default::default()),
            Request::ReplicaAdd(Default::default()),
            Request::ReplicaDemote(Default::default()),
            Request::Alarm(pb::AlarmRequest { action: 1, ..Default::default() }),
            Request::Alarm(pb::AlarmRequest { action: 2, ..Default::default() }),
            Request::AuthEnable(Default::default()),
            Request::AuthDisable(Default::default()),
            Request::UserAdd(Default::default()),
            Request::UserDelete(Default::default()),
            Request::UserList(Default::default()),
            Request::UserChangePassword(Default::default()),
            Request::UserGrantRole(Default::default()),
            Request::UserRevokeRole(Default::default()),
            Request::RoleAdd(Default::default()),
            Request::RoleDelete(Default::default()),
            Request::RoleList(Default::default()),
            Request::RoleGrantPermission(Default::default()),
            Request::RoleRevokePermission(Default::default()),
            Request::UserGet(pb::AuthUserGetRequest { name: "root".into() }),
            Request::RoleGet(pb::AuthRoleGetRequest { role: "other".into() }),
        ]
    }

    /// Everything that any user may do.
    fn for_somebody() -> Vec<Request> {
        vec![
            Request::LeaseGrant(Default::default()),
            Request::LeaseRevoke(Default::default()),
            Request::LeaseTimeToLive(Default::default()),
            Request::LeaseLeases(Default::default()),
            Request::MemberList(Default::default()),
            Request::Status(Default::default()),
            Request::MemberStatus(Default::default()),
            Request::Alarm(pb::AlarmRequest { action: 0, ..Default::default() }),
        ]
    }

    #[test]
    fn every_caller_gets_etcds_answer() {
        let table = table();
        let ask = |caller: Option<Identity>, asked: &Request| request(&table, caller.as_ref(), asked);
        for asked in for_root() {
            assert_eq!(ask(caller(&table, "root"), &asked), Ok(()), "{asked:?}");
            assert_eq!(ask(caller(&table, "bob"), &asked), Err(Error::PermissionDenied), "{asked:?}");
            assert_eq!(ask(caller(&table, "gone"), &asked), Err(Error::UserNotFound), "{asked:?}");
            assert_eq!(ask(caller(&table, ""), &asked), Err(Error::UserNameEmpty), "{asked:?}");
            assert_eq!(ask(None, &asked), Err(Error::UserNameEmpty), "{asked:?}");
            let old = Identity { user: "root".into(), auth_revision: OLD };
            assert_eq!(ask(Some(old), &asked), Ok(()), "root is root: {asked:?}");
        }
        for asked in for_somebody() {
            for user in ["root", "bob", "poor", "gone"] {
                assert_eq!(ask(caller(&table, user), &asked), Ok(()), "{asked:?}");
            }
            assert_eq!(ask(None, &asked), Err(Error::UserNameEmpty), "{asked:?}");
        }
        for asked in [Request::Authenticate(Default::default()), Request::AuthStatus(Default::default())] {
            assert_eq!(ask(None, &asked), Ok(()), "{asked:?}");
        }
    }

    #[test]
    fn everything_is_allowed_while_authentication_is_disabled() {
        let mut table = table();
        table.disable();
        for asked in for_root().into_iter().chain(for_somebody()).chain([Request::Range(range("z", ""))]) {
            assert_eq!(request(&table, None, &asked), Ok(()), "{asked:?}");
        }
        assert_eq!(any_request(&table, None, RENEWAL), Ok(()));
        assert_eq!(command(&table, None, &Command::Put(put("z", true))), Ok(()));
        assert!(is_root(&table, None));
    }

    #[test]
    fn keys_are_looked_at_in_every_part_of_a_request() {
        let table = table();
        let (yes, no) = (Ok(()), Err(Error::PermissionDenied));
        let txn = |compare: &'static str, inner: Op| pb::TxnRequest {
            compare: vec![pb::Compare { key: compare.into(), ..Default::default() }],
            success: vec![op(inner)],
            ..Default::default()
        };
        let get = |key, end| Op::RequestRange(range(key, end));
        let cases = [
            (Request::Range(range("a", "c")), &yes),
            (Request::Range(range("a", "c\0")), &no),
            (Request::Range(range("a", "\0")), &no),
            (Request::Range(range("c", "")), &no),
            (Request::Put(put("b", false)), &yes),
            (Request::Put(put("b", true)), &yes),
            (Request::Put(put("c", false)), &yes),
            (Request::Put(put("c", true)), &no),
            (Request::Put(put("a", false)), &no),
            (Request::DeleteRange(delete("b", "d", false)), &yes),
            (Request::DeleteRange(delete("b", "c", true)), &yes),
            (Request::DeleteRange(delete("b", "d", true)), &no),
            (Request::DeleteRange(delete("a", "d", false)), &no),
            (Request::Txn(pb::TxnRequest::default()), &yes),
            (Request::Txn(txn("a", get("b", ""))), &yes),
            (Request::Txn(txn("c", get("b", ""))), &no),
            (Request::Txn(txn("a", get("a", "d"))), &no),
            (Request::Txn(txn("a", Op::RequestPut(put("c", true)))), &no),
            (Request::Txn(txn("a", Op::RequestDeleteRange(delete("c", "", true)))), &no),
            (Request::Txn(nested(txn("a", Op::RequestPut(put("c", false))))), &yes),
            (Request::Txn(nested(nested(txn("a", Op::RequestPut(put("a", false)))))), &no),
            (Request::Txn(nested(nested(txn("d", get("a", ""))))), &no),
        ];
        for (asked, answer) in &cases {
            assert_eq!(&request(&table, caller(&table, "bob").as_ref(), asked), *answer, "{asked:?}");
            assert_eq!(request(&table, caller(&table, "root").as_ref(), asked), Ok(()), "{asked:?}");
            if matches!(asked, Request::Txn(txn) if *txn == pb::TxnRequest::default()) {
                // An empty transaction needs no user.
                continue;
            }
            assert_eq!(request(&table, caller(&table, "poor").as_ref(), asked), no, "{asked:?}");
            assert_eq!(request(&table, caller(&table, "gone").as_ref(), asked), no, "{asked:?}");
            assert_eq!(request(&table, None, asked), Err(Error::UserNameEmpty), "{asked:?}");
            for user in ["root", "bob"] {
                let old = Identity { user: user.into(), auth_revision: OLD };
                assert_eq!(request(&table, Some(&old), asked), Err(Error::OldAuthRevision), "{asked:?}");
            }
        }
    }

    #[test]
    fn a_transaction_with_an_empty_one_needs_a_user() {
        let table = table();
        let ask = |caller: Option<Identity>| {
            let txn = nested(pb::TxnRequest::default());
            let by_request = request(&table, caller.as_ref(), &Request::Txn(txn.clone()));
            assert_eq!(command(&table, caller.as_ref(), &Command::Txn(txn)), by_request);
            by_request
        };
        assert_eq!(ask(None), Err(Error::UserNameEmpty));
        assert_eq!(ask(caller(&table, "gone")), Err(Error::PermissionDenied));
        assert_eq!(ask(caller(&table, "poor")), Ok(()));
    }

    #[test]
    fn users_see_themselves_and_their_roles() {
        let table = table();
        let user = |name: &str| Request::UserGet(pb::AuthUserGetRequest { name: name.into() });
        let role = |name: &str| Request::RoleGet(pb::AuthRoleGetRequest { role: name.into() });
        let bob = caller(&table, "bob");
        let ask = |asked: Request| request(&table, bob.as_ref(), &asked);
        assert_eq!((ask(user("bob")), ask(user("poor"))), (Ok(()), Err(Error::PermissionDenied)));
        assert_eq!((ask(role("r")), ask(role("root"))), (Ok(()), Err(Error::PermissionDenied)));
        assert_eq!(request(&table, None, &user("bob")), Err(Error::UserNameEmpty));
        assert_eq!(request(&table, None, &role("r")), Err(Error::UserNameEmpty));
    }

    #[test]
    fn streams_have_the_rules_of_their_reads() {
        let table = table();
        let bob = caller(&table, "bob");
        let watch = |key: &'static str, range_end: &'static str| {
            let create = pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
            any_request(&table, bob.as_ref(), AnyRequest::WatchCreate(&create))
        };
        let no = Err(Error::PermissionDenied);
        assert_eq!((watch("a", "c"), watch("a", "\0"), watch("", "c")), (Ok(()), no.clone(), no.clone()));
        let call = |request| any_request(&table, bob.as_ref(), AnyRequest::ServerStream(&request));
        assert_eq!(call(StreamRequest::RangeStream(range("a", "c"))), Ok(()));
        assert_eq!(call(StreamRequest::RangeStream(range("a", "d"))), no);
        assert_eq!(call(StreamRequest::Observe(Default::default())), Ok(()), "its steps are asked for");
        assert_eq!(any_request(&table, bob.as_ref(), RENEWAL), Ok(()));
        assert_eq!(any_request(&table, None, RENEWAL), Err(Error::UserNameEmpty));
    }

    #[test]
    fn commands_are_checked_except_those_of_members() {
        let table = table();
        let bob = caller(&table, "bob");
        let nobody = Err(Error::UserNameEmpty);
        assert_eq!(command(&table, bob.as_ref(), &Command::Put(put("b", false))), Ok(()));
        assert_eq!(command(&table, bob.as_ref(), &Command::Put(put("a", false))), Err(Error::PermissionDenied));
        assert_eq!(command(&table, None, &Command::Put(put("b", false))), nobody);
        assert_eq!(command(&table, None, &Command::DeleteRange(delete("b", "", false))), nobody);
        assert_eq!(command(&table, None, &Command::Auth(AuthCommand::Disable)), nobody);
        assert_eq!(command(&table, bob.as_ref(), &Command::Auth(AuthCommand::Disable)), Err(Error::PermissionDenied));
        let compact = || Command::Compact(Default::default());
        assert_eq!(command(&table, None, &compact()), Ok(()), "a member's own");
        assert_eq!(command(&table, bob.as_ref(), &compact()), Err(Error::PermissionDenied));
        assert_eq!(command(&table, None, &Command::LeaseExpire(Default::default())), Ok(()));
        assert_eq!(command(&table, None, &Command::Auth(AuthCommand::AssignToken(Default::default()))), Ok(()));
    }

    #[test]
    fn leases_are_found_at_any_depth() {
        let lease_put = |lease| op(Op::RequestPut(pb::PutRequest { lease, ..Default::default() }));
        let inner = pb::TxnRequest { success: vec![lease_put(3)], failure: vec![lease_put(4)], ..Default::default() };
        let mut txn = nested(inner);
        txn.success = vec![lease_put(1), lease_put(0)];
        assert_eq!(leases_of(&Command::Txn(txn))[..], [1, 3, 4]);
        assert_eq!(leases_of(&Command::LeaseRevoke(pb::LeaseRevokeRequest { id: 9 }))[..], [9]);
        assert!(leases_of(&Command::Put(put("a", false))).is_empty());
    }

    #[test]
    fn a_read_counts_only_if_the_revision_is_the_same() {
        let mut table = table();
        let bob = caller(&table, "bob");
        assert_eq!((confirm(&table, bob.as_ref()), confirm(&table, None)), (Ok(()), Ok(())));
        table.add_role("s").expect("new");
        assert_eq!(confirm(&table, bob.as_ref()), Err(Error::OldAuthRevision));
        let newer = Identity { user: "bob".into(), auth_revision: table.revision() + 1 };
        assert_eq!(request(&table, Some(&newer), &Request::Range(range("a", "c"))), Ok(()));
        assert_eq!(confirm(&table, Some(&newer)), Err(Error::OldAuthRevision), "as etcd");
    }
}
