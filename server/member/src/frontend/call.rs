//! The path of a unary call through the front end: the [admission](crate::admission), and then its service.

use daymark_core::command::Identity;
use daymark_core::error::Error;
use daymark_core::request::{Context, Reply, Request};
use daymark_state::check;
use futures_util::future::LocalBoxFuture;

use super::{Frontend, audit};
use crate::admission::Admitted;
use crate::services::queue::Execute;

impl Frontend {
    /// Answers a unary call. A write is refused with [`Error::NoSpace`] if its estimated size does not fit into the
    /// quota. If the quota is exceeded only after the write, the write stays applied, but the call fails with the same
    /// error. After an [`Error::Internal`], the member stops.
    pub fn call<'a>(
        &'a self,
        context: &'a Context,
        request: Request,
    ) -> impl Future<Output = Result<Reply, Error>> + use<'a> {
        // Each async function on the way would keep two copies of an unboxed request in the future of the call.
        self.call_boxed(context, Box::new(request))
    }

    async fn call_boxed(&self, context: &Context, request: Box<Request>) -> Result<Reply, Error> {
        let error = 'call: {
            let request = match self.admission.admit(context, request).await {
                Ok(request) => request,
                Err(error) => break 'call error,
            };
            match self.answer(context, request).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            }
        };
        self.stop_if_broken(&error);
        if let Error::InvalidAuthToken = error {
            // The request was dropped before this delay, because it may take a hundred times the memory of its message.
            Box::pin(self.access.delay_refusal(context)).await;
        }
        Err(error)
    }

    /// Passes a call to its service.
    async fn answer(&self, context: &Context, request: Admitted<Box<Request>>) -> Result<Reply, Error> {
        let adds_data = request.adds_data();
        let (request, identity) = request.into_parts();
        let mut reply = match &*request {
            call if audit::may_destroy(call) => Box::pin(self.audited(context, identity, request)).await?,
            write if check::is_write_to_keys(write) => self.kv.write(context, identity, request).await?,
            Request::Range(range) => {
                let reply = Box::pin(self.kv.range(context, identity, range)).await?;
                // A client that reads and watches the same keys may wait for its watch to reach this revision.
                context.caller.peer.into_iter().for_each(|peer| self.engine.borrow_mut().on_read(peer, range));
                reply
            }
            _ => Box::pin(self.answer_infrequent(context, identity, *request)).await?,
        };
        if adds_data && !self.admission.quota.fits(0) {
            // The write is kept, but its caller learns that the data now exceeds the quota.
            Box::pin(self.admission.quota.report_refusal(0)).await;
            return Err(Error::NoSpace);
        }
        self.complete(context, &mut reply);
        Ok(reply)
    }

    /// Adds what a service does not know. The revision came with the reply; ids and term are those of this member.
    #[inline]
    fn complete(&self, context: &Context, reply: &mut Reply) {
        if let Reply::Long(long) = reply {
            long.body.reader = Some(self.piece_reader(context));
        }
        if let Some(header) = reply.header_mut() {
            *header = self.reader.full_header(header.revision);
        }
    }

    /// Answers less frequent requests. Their futures are large, and would make the future of every call as large.
    /// The match names every request, so a new RPC does not compile until it has a service.
    #[deny(clippy::wildcard_enum_match_arm)]
    async fn answer_infrequent(
        &self,
        context: &Context,
        identity: Option<Identity>,
        request: Request,
    ) -> Result<Reply, Error> {
        let caller = identity.as_ref();
        match request {
            Request::Txn(txn) => self.kv.read_only_txn(context, identity, txn).await,
            Request::Times(times) => self.kv.times(context, times).await.map(Reply::Times),
            Request::LeaseGrant(grant) => self.leases.grant(context, identity, grant).await,
            Request::LeaseTimeToLive(request) => {
                self.leases.time_to_live(context, caller, &request).await.map(Reply::LeaseTimeToLive)
            }
            Request::LeaseLeases(_) => self.leases.list(context, caller).await.map(Reply::LeaseLeases),
            Request::MemberAdd(request) => self.cluster.member_add(caller, request).await,
            Request::MemberRemove(request) => self.cluster.member_remove(caller, &request).await,
            Request::MemberUpdate(request) => self.cluster.member_update(context, identity, request).await,
            Request::MemberPromote(request) => self.cluster.member_promote(caller, &request).await,
            Request::MemberList(request) => self.cluster.member_list(context, &request).await.map(Reply::MemberList),
            Request::ReplicaAdd(request) => self.cluster.replica_add(caller, &request).await.map(Reply::ReplicaAdd),
            Request::ReplicaDemote(request) => self.cluster.demote(caller, &request).await.map(Reply::ReplicaDemote),
            Request::ReplicaList(request) => self.cluster.replica_list(context, &request).await.map(Reply::ReplicaList),
            Request::Alarm(alarm) => self.maintenance.alarm(context, identity, alarm).await,
            Request::Status(_) => Ok(Reply::Status(self.maintenance.status())),
            Request::MemberStatus(_) => Ok(Reply::MemberStatus(Box::new(self.maintenance.member_status()))),
            Request::Defragment(_) => self.maintenance.defragment().await.map(Reply::Defragment),
            Request::Hash(_) => self.maintenance.hash_all(context).await.map(Reply::Hash),
            Request::HashKv(request) => self.maintenance.hash_kv(context, &request).await.map(Reply::HashKv),
            Request::MoveLeader(request) => self.maintenance.move_leader(&request).await.map(Reply::MoveLeader),
            Request::Downgrade(request) => self.maintenance.downgrade(context, &request).await.map(Reply::Downgrade),
            Request::BookmarkCreate(request) => self.bookmarks.create(context, identity, request).await,
            Request::BookmarkAdvance(request) => self.bookmarks.advance(context, identity, &request).await,
            Request::BookmarkDelete(request) => self.bookmarks.delete(context, identity, &request).await,
            Request::BookmarkRewind(request) => {
                self.bookmarks.rewind(context, request).await.map(Reply::BookmarkRewind)
            }
            Request::BookmarkList(request) => {
                self.bookmarks.list(context, caller, &request).await.map(Reply::BookmarkList)
            }
            Request::ConsumerCheck(request) => {
                self.bookmarks.check_position(context, caller, &request).await.map(Reply::ConsumerCheck)
            }
            Request::ConsumerList(request) => {
                self.bookmarks.list_consumers(context, caller, request).await.map(Reply::ConsumerList)
            }
            Request::Top(request) => self.top.answer(identity, *request).await.map(|top| Reply::Top(Box::new(top))),
            // As in etcd, these services are clients of the others, and hide the codes of their errors.
            Request::Lock(request) => self.queues.lock(context, request).await.map(Reply::Lock).map_err(Error::inside),
            Request::Unlock(request) => {
                self.queues.unlock(context, request).await.map(Reply::Unlock).map_err(Error::inside)
            }
            Request::Campaign(request) => {
                self.queues.campaign(context, request).await.map(Reply::Campaign).map_err(Error::inside)
            }
            Request::Proclaim(request) => {
                self.queues.proclaim(context, request).await.map(Reply::Proclaim).map_err(Error::inside)
            }
            Request::Leader(request) => {
                self.queues.leader(context, request).await.map(Reply::Leader).map_err(Error::inside)
            }
            Request::Resign(request) => {
                self.queues.resign(context, request).await.map(Reply::Resign).map_err(Error::inside)
            }
            Request::Authenticate(_)
            | Request::AuthStatus(_)
            | Request::ExportAuth(_)
            | Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::UserAdd(_)
            | Request::UserChangePassword(_)
            | Request::UserDelete(_)
            | Request::UserGet(_)
            | Request::UserList(_)
            | Request::UserGrantRole(_)
            | Request::UserRevokeRole(_)
            | Request::RoleAdd(_)
            | Request::RoleDelete(_)
            | Request::RoleGet(_)
            | Request::RoleList(_)
            | Request::RoleGrantPermission(_)
            | Request::RoleRevokePermission(_) => self.auth.answer(context, identity, request).await,
            // The router serves these outside the tenants.
            Request::TenantCreate(_)
            | Request::TenantUpdate(_)
            | Request::TenantDelete(_)
            | Request::TenantList(_)
            | Request::TenantBranch(_)
            | Request::TenantProxies(_)
            | Request::TenantAuthStatus(_)
            | Request::TenantFence(_)
            | Request::TenantFill(_) => Err(Error::NotInTenant),
            Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Range(_)
            | Request::Compact(_)
            | Request::LeaseRevoke(_) => unreachable!("`answer` serves these"),
        }
    }
}

impl Execute for Frontend {
    fn execute<'a>(&'a self, context: &'a Context, request: Request) -> LocalBoxFuture<'a, Result<Reply, Error>> {
        Box::pin(async move {
            let request = self.admission.admit(context, Box::new(request)).await;
            let request = request.inspect_err(|error| self.stop_if_broken(error))?;
            self.answer(context, request).await.inspect_err(|error| self.stop_if_broken(error))?.into_whole().await
        })
    }
}
