//! The front end checks every client request and passes it to a service (KV, lease, auth and so on). A net thread is a
//! thread that serves client connections. Each net thread has one [`Frontend`], which gets the decoded requests from
//! the submodule `transport`. The front end checks the storage quota, validates the request, authenticates and
//! authorizes the caller, and returns the reply of the service. If the reply must be current, the request also waits at
//! the read barrier, until this member has applied the entries up to Raft's read index.
//!
//! ```text
//! transport -> quota -> validate -> read barrier, if the reply must be current -> identify and authorize -> service
//! ```

mod audit;
mod event_loop;
pub mod leaderless;
pub mod meter;
mod peer_requests;
mod quota;
mod transport;

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{Identity, Kind, MemberAttributes};
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::memory::Use;
use daymark_core::parts::WireRange;
use daymark_core::request::{Context, Reply, Request, Sink, StreamRequest};
use daymark_core::response::ResponseMemory;
use daymark_core::rpc::{Rpc, Scope};
use daymark_diagnostics::load::recorder::Recorder;
use daymark_diagnostics::load::samples::Samples;
use daymark_raft::Handle;
use daymark_state::auth::authorize::Streaming;
use daymark_state::auth::password::Passwords;
use daymark_state::check;
use daymark_state::published::Published;
use daymark_state::published::fence::FenceState;
use daymark_state::published::members::Role;
use daymark_state::published::tenancy::is_split;
use daymark_state::watch::{Engine, Options as WatchOptions, catch_up, tenant};
use futures_util::future::LocalBoxFuture;
use tokio::sync::{Mutex, Notify};

use crate::access::Access;
use crate::background::lessor::Lessor;
use crate::config::requests::Settings;
use crate::pool::long_work::LongWork;
use crate::pool::pieces::PoolReader;
use crate::pool::{Payer, Pool};
use crate::propose::Proposer;
use crate::propose::combiner::Combiner;
use crate::propose::deletes::{Deletes, Reserved};
use crate::read::Reader;
use crate::services::auth::Auth;
use crate::services::bookmark::Bookmarks;
use crate::services::bookmark_watch::BookmarkWatches;
use crate::services::cluster::Cluster;
use crate::services::kv::Kv;
use crate::services::lease::Leases;
use crate::services::maintenance::Maintenance;
use crate::services::queue::{Execute, Queues};
use crate::services::snapshot::Snapshots;
use crate::services::top::{SharedTop, Top};
use quota::Quota;

/// What the front ends of one tenant, or of tenant zero, share over all net threads.
pub struct Shared {
    /// The member's applied state, which all threads can read: keyspace, users, members and alarms.
    pub published: Arc<Published>,
    pub raft: Handle,
    pub settings: Arc<Settings>,
    /// Tracks the deadlines of leases while this member leads.
    pub lessor: Arc<Lessor>,
    /// Hashes and checks passwords outside the net threads.
    pub passwords: Passwords,
    /// Limits the memory of replies to reads.
    pub answers: Arc<ResponseMemory>,
    /// Serves the snapshots that clients request through the maintenance API.
    pub snapshots: Arc<Snapshots>,
    pub work: SharedWork,
    /// Stops the member after a fatal error, which the argument describes. May be called more than once.
    pub on_fatal: OnFatal,
}

/// The locks and limits through which the net threads coordinate expensive work. Each [`LongWork`] runs one kind of
/// slow job outside the net threads.
#[derive(Clone, Default)]
pub struct SharedWork {
    /// The disk space and memory that are reserved for deletes in progress.
    pub reserved: Arc<Reserved>,
    /// Joins the command batches of the net threads, if there are several.
    pub combiner: Arc<OnceLock<Arc<Combiner>>>,
    /// Held while this member, as leader, changes the member list.
    pub member_changes: Arc<Mutex<()>>,
    /// How many writes that add data were applied when this member last raised the alarm about its quota.
    pub writes_at_alarm: Arc<AtomicU64>,
    pub defragmentations: LongWork,
    /// Runs compactions that a client has requested with `physical`.
    pub compactions: LongWork,
    /// Runs jobs that read the whole state: snapshots and hashes.
    pub exports: LongWork,
    /// Runs the reads that measure the keys of expired leases before these keys are deleted.
    pub expired_leases: LongWork,
    /// Collects the load of the net threads.
    pub top: Arc<SharedTop>,
    /// The member's statistics of the last hour.
    pub samples: Arc<Samples>,
    /// Bounds the log lines about destructive calls.
    pub audit: Arc<audit::AuditBudget>,
}

impl Shared {
    /// Who pays for the long reads of a call. In a tenant, the router has said so.
    fn payer(&self, context: &Context) -> Payer {
        match self.published.tenant {
            Some(_) => Payer::current(),
            None => Payer { connection: context.peer, ..Payer::default() },
        }
    }

    /// Fails if the store has moved, unless the host looks at what a tenant has left.
    #[inline]
    fn check_not_moved(&self, context: &Context) -> Result<(), Error> {
        let has_moved = self.published.fence.state() == FenceState::Moved;
        if has_moved && !context.reads_remains() { Err(Error::Moved) } else { Ok(()) }
    }

    /// Fails if a split has taken a key of `range` from this tenant, unless the host looks at what is left.
    fn check_not_split_off(&self, context: &Context, range: WireRange<'_>) -> Result<(), Error> {
        let tenancy = self.published.tenant.as_ref();
        tenancy.map_or(Ok(()), |tenancy| tenancy.check_range(range).or_else(|_| context.check_split_off()))
    }

    /// The samples and the happenings of this member, for the console of any member.
    pub fn last_hour(&self) -> serde_json::Value {
        let mut json = self.work.samples.to_json();
        json["happenings"] = self.published.happenings.to_json();
        json
    }
}

/// For a stream that needs the whole tenant.
const ALL_KEYS: WireRange<'static> = (&[0], &[0]);

/// Whether the quota has space for what a request may add.
enum Space {
    Fits { added_bytes: u64 },
    OverQuota,
}

/// Answers the requests that one net thread receives.
pub struct Frontend {
    pub shared: Arc<Shared>,
    /// Reads the keyspace. Also provides the read barrier.
    pub reader: Rc<Reader>,
    /// Proposes writes to Raft.
    pub proposer: Rc<Proposer>,
    /// Authenticates and authorizes callers.
    pub access: Rc<Access>,
    deletes: Rc<Deletes>,
    quota: Quota,
    kv: Kv,
    pub leases: Leases,
    auth: Auth,
    pub cluster: Cluster,
    pub maintenance: Rc<Maintenance>,
    queues: Rc<Queues>,
    bookmarks: Bookmarks,
    bookmark_watches: BookmarkWatches,
    top: Top,
    /// Samples this thread's requests and events.
    recorder: Rc<Recorder>,
    /// Where long reads run.
    pub pool: Pool,
    /// Where watchers that are behind read history.
    history_pool: Rc<dyn catch_up::BlockingPool>,
    /// The number of the net thread.
    thread: usize,
    /// The watch engine, which holds the watchers of this thread and sends them their events.
    pub engine: Rc<RefCell<Engine>>,
    /// Notified when streams that require a leader have to end.
    leaderless: Rc<Notify>,
    /// The version of the store's fence that this thread has acted on.
    fence_seen: Cell<u64>,
    /// Notified when the store has moved, so that its streams end.
    moved: Notify,
}

impl Frontend {
    /// Creates the front end of the net thread with the index `thread`. `watch` configures the watch engine. The
    /// threads of `history_pool` read the history for watchers that are behind. The caller must spawn [`Frontend::run`] on the
    /// same net thread.
    pub fn new(
        shared: Arc<Shared>,
        thread: usize,
        watch: WatchOptions,
        history_pool: Rc<dyn catch_up::BlockingPool>,
    ) -> Rc<Self> {
        Self::build(shared, thread, watch, history_pool, None)
    }

    /// Creates the front end of the tenant of `shared`, on the thread of this one, which must be that of tenant zero.
    /// The two share their command batches. The caller must spawn [`Frontend::run_for_tenant`].
    pub fn for_tenant(&self, shared: Arc<Shared>) -> Rc<Self> {
        let watch = WatchOptions { ring_bytes_max: Use::TenantEvents.bytes(), ..self.engine.borrow().options.clone() };
        let frontend = Self::build(shared, self.thread, watch, self.history_pool.clone(), Some(self));
        tenant::join_backlog(&mut frontend.engine.borrow_mut(), &self.engine.borrow());
        frontend
    }

    fn build(
        shared: Arc<Shared>,
        thread: usize,
        watch: WatchOptions,
        history_pool: Rc<dyn catch_up::BlockingPool>,
        zero: Option<&Self>,
    ) -> Rc<Self> {
        let (published, raft, settings) = (&shared.published, &shared.raft, &shared.settings);
        let term = {
            let raft = raft.clone();
            move || raft.term()
        };
        let (keyspace, mailbox) = (published.keyspace.clone(), published.mailboxes[thread].clone());
        let engine = Engine::new(keyspace, mailbox, published.responder(), term, watch, history_pool.clone());
        engine.borrow_mut().on_fatal(shared.on_fatal.clone());
        let recorder = zero.map(|zero| zero.recorder.clone()).unwrap_or_default();
        engine.borrow_mut().on_events = meter::count_events(recorder.clone());

        let (answers, pool) =
            (&shared.answers, zero.map(|zero| zero.pool.for_tenant(published.tenant_id())).unwrap_or_default());
        let (reader, proposer) = match zero {
            Some(zero) => (
                zero.reader.for_tenant(published.clone(), answers.clone(), pool.clone()),
                zero.proposer.for_tenant(published.clone()),
            ),
            None => (
                Reader::new(published.clone(), raft.clone(), settings.clone(), answers.clone(), pool.clone(), thread),
                Proposer::new(published.clone(), raft.clone(), settings.clone(), thread, &shared.work.combiner),
            ),
        };
        let (reader, proposer) = (Rc::new(reader), Rc::new(proposer));
        let access = Rc::new(Access::new(reader.clone(), published.clone(), settings.clone(), pool.clone()));
        let deletes = Rc::new(Deletes {
            published: published.clone(),
            settings: settings.clone(),
            pool: pool.clone(),
            member_memory_bytes: zero.map_or(settings, |zero| &zero.shared.settings).delete_memory_bytes_max,
            batcher: proposer.batcher.clone(),
            key_weight: Default::default(),
            reserved: shared.work.reserved.clone(),
            expired: shared.work.expired_leases.clone(),
        });
        Rc::new_cyclic(|this: &Weak<Self>| Self {
            quota: Quota {
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                proposer: proposer.clone(),
                writes_at_alarm: shared.work.writes_at_alarm.clone(),
            },
            kv: Kv {
                reader: reader.clone(),
                published: published.clone(),
                answers: answers.clone(),
                pool: pool.clone(),
                proposer: proposer.clone(),
                access: access.clone(),
                deletes: deletes.clone(),
                compactions: shared.work.compactions.clone(),
            },
            leases: Leases {
                reader: reader.clone(),
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                pool: pool.clone(),
                proposer: proposer.clone(),
                access: access.clone(),
                deletes: deletes.clone(),
                lessor: shared.lessor.clone(),
            },
            auth: Auth {
                reader: reader.clone(),
                published: published.clone(),
                settings: settings.clone(),
                proposer: proposer.clone(),
                passwords: shared.passwords.clone(),
            },
            cluster: Cluster {
                reader: reader.clone(),
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                proposer: proposer.clone(),
                changes: shared.work.member_changes.clone(),
            },
            maintenance: Rc::new(Maintenance {
                reader: reader.clone(),
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                pool: pool.clone(),
                proposer: proposer.clone(),
                snapshots: shared.snapshots.clone(),
                defragmentations: shared.work.defragmentations.clone(),
                exports: shared.work.exports.clone(),
            }),
            queues: Queues::new(reader.clone(), settings.clone(), access.clone(), engine.clone(), this.clone()),
            bookmarks: Bookmarks {
                reader: reader.clone(),
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                pool: pool.clone(),
                proposer: proposer.clone(),
            },
            bookmark_watches: BookmarkWatches::new(
                reader.clone(),
                published.clone(),
                engine.clone(),
                history_pool.clone(),
            ),
            top: Top {
                reader: reader.clone(),
                published: published.clone(),
                raft: raft.clone(),
                shared: shared.work.top.clone(),
            },
            recorder,
            leaderless: zero.map(|zero| zero.leaderless.clone()).unwrap_or_default(),
            fence_seen: Cell::new(published.fence.version()),
            moved: Notify::new(),
            history_pool,
            pool,
            thread,
            shared: shared.clone(),
            reader,
            proposer,
            access,
            deletes,
            engine,
        })
    }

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
        let error = match self.answer(context, request).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        self.stop_if_broken(&error);
        if let Error::InvalidAuthToken = error {
            // The request was dropped before this delay, because it may take a hundred times the memory of its message.
            Box::pin(self.access.delay_refusal(context)).await;
        }
        Err(error)
    }

    /// Stops the member after an internal error: the backend could not be read, so its later answers cannot be trusted
    /// either.
    pub fn stop_if_broken(&self, error: &Error) {
        if let Error::Internal(failure) = error {
            (self.shared.on_fatal)((**failure).clone());
        }
    }

    async fn answer(&self, context: &Context, request: Box<Request>) -> Result<Reply, Error> {
        let added_bytes = match self.check(context, &request) {
            Ok(Space::Fits { added_bytes }) => added_bytes,
            Ok(Space::OverQuota) => {
                if !Box::pin(self.resumes_bookmark(context, &request)).await? {
                    return Err(Box::pin(self.refuse_for_quota(context, &request)).await);
                }
                0
            }
            Err(Error::NoSpace) => {
                if !Box::pin(self.resumes_bookmark(context, &request)).await? {
                    return Err(Error::NoSpace);
                }
                0
            }
            Err(error) => return Err(error),
        };
        // The rights of the caller are part of the state that must be current.
        if check::needs_read_barrier(&request) {
            self.reader.read_barrier().await?;
            // After the barrier, because this member may have learned of the hand-over within it. Root has to log in
            // to take a move back.
            let is_login = matches!(*request, Request::Authenticate(_) | Request::AuthStatus(_));
            if !is_login && request.rpc().scope() == Scope::Store {
                self.shared.check_not_moved(context)?;
            }
        }
        let identity = self.access.admit(context, &request).await?;
        let mut reply = match &*request {
            call if audit::may_destroy(call) => {
                Box::pin(self.shared.payer(context).pays_for(self.audited(context, identity, request))).await?
            }
            write if check::is_write_to_keys(write) => self.kv.write(identity, request).await?,
            Request::Range(range) => {
                let read = Box::pin(self.kv.range(identity, range));
                // One key is no long read, and naming a payer would cost it 1 %.
                let reply = match range.range_end.is_empty() {
                    true => read.await?,
                    false => Box::pin(self.shared.payer(context).pays_for(read)).await?,
                };
                // A client that reads and watches the same keys may wait for its watch to reach this revision.
                if let Some(peer) = context.peer {
                    self.engine.borrow_mut().on_read(peer, range);
                }
                reply
            }
            _ => {
                Box::pin(self.shared.payer(context).pays_for(self.answer_infrequent(context, identity, *request)))
                    .await?
            }
        };
        if added_bytes > 0 && !self.quota.fits(0) {
            // The write is kept, but its caller learns that the data now exceeds the quota.
            Box::pin(self.quota.report_refusal(0)).await;
            return Err(Error::NoSpace);
        }
        if let Reply::Long(long) = &mut reply {
            long.body.reader = Some(self.piece_reader(context));
        }
        // The revision came with the reply; ids and term are those of this member.
        if let Some(header) = reply.header_mut() {
            *header = self.reader.full_header(header.revision);
        }
        Ok(reply)
    }

    fn piece_reader(&self, context: &Context) -> Arc<PoolReader> {
        let (payer, on_fatal) = (self.shared.payer(context), self.shared.on_fatal.clone());
        Arc::new(PoolReader { pool: self.pool.clone(), payer, on_fatal })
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
            Request::Txn(txn) => self.kv.read_only_txn(identity, txn).await,
            Request::Times(times) => self.kv.times(times).await.map(Reply::Times),
            Request::LeaseGrant(grant) => self.leases.grant(identity, grant).await,
            Request::LeaseTimeToLive(request) => {
                self.leases.time_to_live(caller, &request).await.map(Reply::LeaseTimeToLive)
            }
            Request::LeaseLeases(_) => self.leases.list(caller).await.map(Reply::LeaseLeases),
            Request::MemberAdd(request) => self.cluster.member_add(caller, request).await,
            Request::MemberRemove(request) => self.cluster.member_remove(caller, &request).await,
            Request::MemberUpdate(request) => self.cluster.member_update(identity, request).await,
            Request::MemberPromote(request) => self.cluster.member_promote(caller, &request).await,
            Request::MemberList(request) => self.cluster.member_list(&request).await.map(Reply::MemberList),
            Request::ReplicaAdd(request) => self.cluster.replica_add(caller, &request).await.map(Reply::ReplicaAdd),
            Request::ReplicaDemote(request) => self.cluster.demote(caller, &request).await.map(Reply::ReplicaDemote),
            Request::ReplicaList(request) => self.cluster.replica_list(&request).await.map(Reply::ReplicaList),
            Request::Alarm(alarm) => self.maintenance.alarm(identity, alarm).await,
            Request::Status(_) => Ok(Reply::Status(self.maintenance.status())),
            Request::Defragment(_) => self.maintenance.defragment().await.map(Reply::Defragment),
            Request::Hash(_) => self.maintenance.hash_all().await.map(Reply::Hash),
            Request::HashKv(request) => self.maintenance.hash_kv(&request).await.map(Reply::HashKv),
            Request::MoveLeader(request) => self.maintenance.move_leader(&request).await.map(Reply::MoveLeader),
            Request::Downgrade(request) => self.maintenance.downgrade(&request).await.map(Reply::Downgrade),
            Request::BookmarkCreate(request) => self.bookmarks.create(identity, request).await,
            Request::BookmarkAdvance(request) => self.bookmarks.advance(identity, &request).await,
            Request::BookmarkDelete(request) => self.bookmarks.delete(identity, &request).await,
            Request::BookmarkRewind(request) => self.bookmarks.rewind(request).await.map(Reply::BookmarkRewind),
            Request::BookmarkList(request) => self.bookmarks.list(caller, &request).await.map(Reply::BookmarkList),
            Request::ConsumerCheck(request) => {
                self.bookmarks.check_position(caller, &request).await.map(Reply::ConsumerCheck)
            }
            Request::ConsumerList(request) => {
                self.bookmarks.list_consumers(caller, request).await.map(Reply::ConsumerList)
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
            | Request::RoleRevokePermission(_) => self.auth.answer(identity, request).await,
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

    /// Checks and authorizes a request that adds nothing to this tenant, and that the caller serves itself.
    pub async fn admit(&self, context: &Context, request: &Request) -> Result<Option<Identity>, Error> {
        self.check(context, request)?;
        if check::needs_read_barrier(request) {
            self.reader.read_barrier().await?;
        }
        self.access.admit(context, request).await
    }

    /// The checks that need no identity, in the order of etcd.
    fn check(&self, context: &Context, request: &Request) -> Result<Space, Error> {
        if self.shared.published.role() == Role::Learner && !check::is_for_learners(request) {
            return Err(Error::NotForLearners);
        }
        self.check_context(context)?;
        check::disk_space(request, self.shared.published.disk_space())?;
        let added_bytes = quota::added_bytes(request);
        if added_bytes > 0 && !self.quota.fits(added_bytes) {
            return Ok(Space::OverQuota);
        }
        check::request(request, self.shared.settings.max_txn_ops)?;
        Ok(Space::Fits { added_bytes })
    }

    /// Fails if the client's API version is invalid, or if the call requires a leader and there is none. While a majority
    /// is changing its leader, the call waits for the new one like any other.
    pub fn check_context(&self, context: &Context) -> Result<(), Error> {
        if matches!(context.client_api_version, Some(Err(_))) {
            return Err(Error::InvalidClientApiVersion);
        }
        if context.requires_leader && !self.shared.raft.is_changing_leader() && !self.reader.has_leader() {
            return Err(Error::NoLeader);
        }
        Ok(())
    }

    /// Like `check_context`, but also fails if this member is a learner, or if the store has moved. Use it for streams
    /// that are served in neither case.
    pub fn check_stream_context(&self, context: &Context) -> Result<(), Error> {
        if self.shared.published.role() == Role::Learner {
            Err(Error::NotForLearners)
        } else {
            self.shared.check_not_moved(context)?;
            self.check_context(context)
        }
    }

    /// Whether the request is a valid `Create` of a bookmark that exists and is not lost. It adds no data, so neither
    /// the quota nor a full disk refuses it. A consumer begins with this request, and frees space only afterwards, when
    /// it acknowledges events.
    ///
    /// Fails if the caller may not send this `Create`, so that it does not learn whether the bookmark exists.
    async fn resumes_bookmark(&self, context: &Context, request: &Request) -> Result<bool, Error> {
        let Request::BookmarkCreate(create) = request else { return Ok(false) };
        if check::request(request, self.shared.settings.max_txn_ops).is_err() {
            return Ok(false);
        }
        self.access.admit(context, request).await?;
        self.bookmarks.is_live(&create.name).await
    }

    /// Refuses a request that exceeds the quota. The alarm stops all writes of the cluster, so it is raised only if the
    /// request would have been served otherwise.
    async fn refuse_for_quota(&self, context: &Context, request: &Request) -> Error {
        let is_valid = check::request(request, self.shared.settings.max_txn_ops).is_ok();
        if is_valid && self.access.admit(context, request).await.is_ok() {
            self.quota.report_refusal(quota::added_bytes(request)).await;
        }
        Error::NoSpace
    }

    /// Serves a server-streaming call. Writes the replies and the final status to `sink`.
    pub async fn serve_stream(&self, context: Context, request: StreamRequest, sink: Sink) {
        // As in etcd, a snapshot is sent to its end even if the leader is lost: it is the state of this member.
        let (is_snapshot, requires_leader) = (matches!(request, StreamRequest::Snapshot(_)), context.requires_leader);
        let is_range = matches!(request, StreamRequest::RangeStream(_));
        let served = self.shared.payer(&context).pays_for(self.answer_with_stream(context, request, &sink));
        let served = std::pin::pin!(served);
        let end = if is_snapshot { served.await } else { self.while_served(served, requires_leader).await };
        if let Some((outcome, error)) = end.as_ref().err().and_then(|error| Some((error.outcome()?, error)))
            && is_range
        {
            meter::count_refusal(&self.shared, Rpc::RangeStream, sink.client(), outcome, &error.text());
        }
        self.finish(end, &sink);
    }

    /// Ends as `serving` does, or with an error if the store moves, or if it `requires_leader` and there has been none
    /// for a while.
    async fn while_served(
        &self,
        serving: impl Future<Output = Result<(), Error>>,
        requires_leader: bool,
    ) -> Result<(), Error> {
        tokio::select! {
            served = serving => served,
            () = self.leaderless.notified(), if requires_leader => Err(Error::NoLeader),
            () = self.moved.notified() => Err(Error::Moved),
        }
    }

    /// Ends a stream.
    fn finish(&self, end: Result<(), Error>, sink: &Sink) {
        if let Err(error) = &end {
            self.stop_if_broken(error);
        }
        sink.finish(end);
    }

    async fn answer_with_stream(&self, context: Context, request: StreamRequest, sink: &Sink) -> Result<(), Error> {
        match &request {
            StreamRequest::Snapshot(_) => self.check_context(&context)?,
            _ => self.check_stream_context(&context)?,
        }
        check::stream(&request)?;
        if check::stream_needs_read_barrier(&request) {
            self.reader.read_barrier().await?;
            self.shared.check_not_moved(&context)?;
        }
        let caller = self.access.admit_stream(&context, Streaming::Call(&request)).await?;
        match request {
            StreamRequest::RangeStream(request) => {
                let (key, range_end) = (request.key.clone(), request.range_end.clone());
                self.shared.check_not_split_off(&context, (&key, &range_end))?;
                self.kv.range_stream(caller, request, sink).await?;
                self.shared.check_not_split_off(&context, (&key, &range_end))
            }
            StreamRequest::Snapshot(_) => {
                let is_forwarded = context.route.as_ref().is_some_and(|route| route.forwarded_to.is_some());
                let check_whole = || match &self.shared.published.tenant {
                    Some(tenant) if is_split(&tenant.record()) && !context.aware.parts => {
                        Err(if is_forwarded { Error::Moved } else { Error::TenantSplit })
                    }
                    _ => Ok(()),
                };
                check_whole()?;
                self.maintenance.snapshot(sink, context.is_host).await?;
                // The tenant may have been split while the snapshot waited for its turn.
                check_whole()
            }
            StreamRequest::Observe(request) => {
                self.shared.check_not_split_off(&context, ALL_KEYS)?;
                let observing = self.queues.observe(&context, request, sink);
                self.access.with_token_in_use(&context, observing).await.map_err(Error::inside)
            }
        }
    }

    /// Announces the name and the client URLs of this member to the cluster, through Raft.
    pub async fn publish_attributes(&self, attributes: &MemberAttributes) -> Result<(), Error> {
        self.proposer.propose(Kind::MemberAttributes, None, attributes).await.map(|_| ())
    }

    /// Revokes expired leases while this member leads. Only one net thread runs this task.
    pub async fn run_lessor(&self) {
        let error = self.leases.run_lessor().await;
        (self.shared.on_fatal)(error.into());
    }

    /// Raises the alarm NOSPACE if writes that other members have received take the data beyond this member's quota.
    /// Only one net thread runs this task.
    pub async fn follow_quota(&self) {
        self.quota.follow_writes().await;
    }

    /// Reads one key for a health check, without authorization. The key need not exist. The read is linearizable unless
    /// `serializable` is set.
    pub async fn probe(&self, serializable: bool) -> Result<(), Error> {
        let request = pb::RangeRequest { key: "a".into(), limit: 1, serializable, ..Default::default() };
        if !serializable {
            self.reader.read_barrier().await?;
            // A load balancer has to send clients elsewhere.
            self.shared.check_not_moved(&Context::default())?;
        }
        self.reader.range(&request).await.map(|_| ())
    }
}

impl Execute for Frontend {
    fn execute<'a>(&'a self, context: &'a Context, request: Request) -> LocalBoxFuture<'a, Result<Reply, Error>> {
        Box::pin(async move {
            self.answer(context, Box::new(request))
                .await
                .inspect_err(|error| self.stop_if_broken(error))?
                .into_whole()
                .await
        })
    }
}
