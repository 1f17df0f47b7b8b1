//! The front end passes every client request through the [admission](crate::admission) to a service (KV, lease and so
//! on). A net thread is a thread that serves client connections. Each net thread has one [`Frontend`] for each
//! store, which gets the decoded requests from the submodule `transport`. The submodule `call` has the path of a unary
//! call, and `streams` that of a stream.

mod audit;
mod call;
mod event_loop;
pub mod leaderless;
pub mod meter;
mod peer_requests;
mod streams;
mod transport;

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use daymark_api::etcdserverpb as pb;
use daymark_core::command::{Kind, MemberAttributes};
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::memory::Use;
use daymark_core::request::Context;
use daymark_diagnostics::load::recorder::Recorder;
use daymark_diagnostics::load::samples::Samples;
use daymark_raft::Handle;
use daymark_state::auth::password::Passwords;
use daymark_state::published::Published;
use daymark_state::watch::{Engine, Options as WatchOptions, catch_up, tenant};
use tokio::sync::{Mutex, Notify};

use crate::access::Access;
use crate::admission::Admission;
use crate::admission::quota::Quota;
use crate::background::lessor::Lessor;
use crate::config::requests::Settings;
use crate::pool::Pool;
use crate::pool::long_work::LongWork;
use crate::pool::pieces::PoolReader;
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
use crate::services::queue::Queues;
use crate::services::snapshot::Snapshots;
use crate::services::top::{SharedTop, Top};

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
    /// Set once the start has done what it can with a configured root password.
    pub is_root_password_applied: Arc<AtomicBool>,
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
    /// The samples and the happenings of this member, for the console of any member.
    pub fn last_hour(&self) -> serde_json::Value {
        let mut json = self.work.samples.to_json();
        json["happenings"] = self.published.happenings.to_json();
        json
    }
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
    pub admission: Admission,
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
        let watch =
            WatchOptions { ring_bytes_max: Use::AppliedEvents.bytes() / 32, ..self.engine.borrow().options.clone() };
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
        let term_and_leader = {
            let raft = raft.clone();
            move || raft.term_and_leader()
        };
        let (keyspace, mailbox) = (published.keyspace.clone(), published.mailboxes[thread].clone());
        let engine =
            Engine::new(keyspace, mailbox, published.responder(), term_and_leader, watch, history_pool.clone());
        engine.borrow_mut().on_fatal(shared.on_fatal.clone());
        let recorder = zero.map(|zero| zero.recorder.clone()).unwrap_or_default();
        engine.borrow_mut().on_events = meter::count_events(recorder.clone());

        let pool = zero.map(|zero| zero.pool.for_tenant(published.tenant_id())).unwrap_or_default();
        let (reader, proposer) = match zero {
            Some(zero) => {
                (zero.reader.for_tenant(published.clone(), pool.clone()), zero.proposer.for_tenant(published.clone()))
            }
            None => (
                Reader::new(published.clone(), raft.clone(), settings.clone(), pool.clone(), thread),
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
            admission: Admission {
                published: published.clone(),
                raft: raft.clone(),
                settings: settings.clone(),
                reader: reader.clone(),
                access: access.clone(),
                quota: Quota {
                    published: published.clone(),
                    raft: raft.clone(),
                    settings: settings.clone(),
                    proposer: proposer.clone(),
                    writes_at_alarm: shared.work.writes_at_alarm.clone(),
                },
            },
            kv: Kv {
                reader: reader.clone(),
                published: published.clone(),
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
            engine,
        })
    }

    /// Stops the member after an internal error: the backend could not be read, so its later answers cannot be trusted
    /// either.
    pub fn stop_if_broken(&self, error: &Error) {
        if let Error::Internal(failure) = error {
            (self.shared.on_fatal)((**failure).clone());
        }
    }

    fn piece_reader(&self, context: &Context) -> Arc<PoolReader> {
        Arc::new(PoolReader { pool: self.pool.clone(), payer: context.payer(), on_fatal: self.shared.on_fatal.clone() })
    }

    /// Announces the name and the client URLs of this member to the cluster, through Raft.
    pub async fn publish_attributes(&self, attributes: &MemberAttributes) -> Result<(), Error> {
        self.proposer.propose(&Context::default(), Kind::MemberAttributes, None, attributes).await.map(|_| ())
    }

    /// Revokes expired leases while this member leads. Only one net thread runs this task.
    pub async fn run_lessor(&self) {
        let error = self.leases.run_lessor().await;
        (self.shared.on_fatal)(error.into());
    }

    /// Raises the alarm NOSPACE if writes that other members have received take the data beyond this member's quota.
    /// Only one net thread runs this task.
    pub async fn follow_quota(&self) {
        self.admission.quota.follow_writes().await;
    }

    /// Reads one key for a health check, without authorization. The key need not exist. The read is linearizable unless
    /// `serializable` is set.
    pub async fn probe(&self, serializable: bool) -> Result<(), Error> {
        let request = pb::RangeRequest { key: "a".into(), limit: 1, serializable, ..Default::default() };
        let context = &Context::default();
        if !serializable {
            self.reader.read_barrier(context).await?;
            // A load balancer has to send clients elsewhere.
            self.admission.check_not_moved(context)?;
        }
        self.reader.range(context, &request).await.map(|_| ())
    }
}
