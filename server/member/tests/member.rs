//! A whole member without sockets: a log on a simulated disk, raft, apply and the front end. Its backend is in memory,
//! and loses unflushed data at a crash.

use std::cell::RefCell;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::mpsc;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_core::command::MemberAttributes;
use daymark_core::error::Error;
use daymark_core::failure::Failure;
use daymark_core::request::{Context, Reply, Request};
use daymark_core::response::ResponseMemory;
use daymark_member::background::lessor::Lessor;
use daymark_member::config::requests::Settings;
use daymark_member::frontend::{Frontend, Shared, SharedWork};
use daymark_member::services::snapshot::Snapshots;
use daymark_raft::{Applied, AppliedProgress, Apply, Bootstrap, Committed, End, MemberInfo, PeerOptions, RaftOptions};
use daymark_state::apply::registry::Registry;
use daymark_state::apply::{self, Applier, ApplyQueue};
use daymark_state::auth::password::Passwords;
use daymark_state::auth::token::{TokenSpec, Tokens};
use daymark_state::published::Published;
use daymark_state::published::mailbox::Mailbox;
use daymark_state::watch::{Engine, Options as WatchOptions};
use daymark_storage::backend::{Family, MemBackend, Span, for_each};
use daymark_storage::mvcc::Keyspace;
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{self, Identity, Wal, WalOptions};
use daymark_test_support::HANG_TIMEOUT;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

pub const CLUSTER: u64 = 0xc1;
pub const MEMBER: u64 = 0xa1;
const IDENTITY: Identity = Identity { cluster_id: CLUSTER, member_id: MEMBER };

/// The running member.
pub struct TestMember {
    disk: SimDisk,
    /// Its backend, which can be made to fail.
    pub backend: Arc<MemBackend>,
    pub frontend: Rc<Frontend>,
    /// The watch engine, which locks and elections use, too.
    pub engine: Rc<RefCell<Engine>>,
    /// The directory of its tenants.
    pub registry: Arc<Registry>,
    /// Taken by raft until the member stops.
    gate: Weak<Mutex<Gate>>,
    threads: Vec<JoinHandle<()>>,
    fatal: mpsc::Receiver<String>,
    runtime: Runtime,
    net: LocalSet,
}

/// A gate before apply. A test closes it to simulate a busy apply.
struct Gate {
    queue: ApplyQueue,
    /// Entries that wait while it is closed.
    held: Option<Vec<Committed>>,
}

/// Raft's side of the gate.
struct GatedApply(Arc<Mutex<Gate>>);

impl Apply for GatedApply {
    fn applied(&mut self) -> daymark_storage::Result<Applied> {
        self.0.lock().queue.applied()
    }

    fn submit(&mut self, entries: Vec<Committed>) -> daymark_storage::Result<()> {
        let mut guard = self.0.lock();
        let gate = &mut *guard;
        match &mut gate.held {
            Some(held) => held.extend(entries),
            None => gate.queue.submit(entries)?,
        }
        Ok(())
    }
}

fn usual_tokens() -> Tokens {
    Tokens::new(TokenSpec::default(), Duration::ZERO)
}

/// Settings for requests that are much work, so that they do not time out on a busy machine. The request timeout
/// follows from the election timeout, which also raises the shortest TTL.
pub fn long_timeout() -> Settings {
    Settings { election: HANG_TIMEOUT / 2, ..Settings::default() }
}

impl TestMember {
    /// A new, empty member.
    pub fn new() -> Self {
        Self::with_settings(Settings::default())
    }

    /// As [`TestMember::new`], with other settings.
    pub fn with_settings(settings: Settings) -> Self {
        Self::start(SimDisk::new(1), MemBackend::new(), settings)
    }

    /// As [`TestMember::new`], with another kind or lifetime of tokens.
    pub fn with_tokens(tokens: Tokens) -> Self {
        Self::start_with(SimDisk::new(1), MemBackend::new(), Settings::default(), tokens)
    }

    fn start(disk: SimDisk, backend: Arc<MemBackend>, settings: Settings) -> Self {
        Self::start_with(disk, backend, settings, usual_tokens())
    }

    fn start_with(disk: SimDisk, backend: Arc<MemBackend>, settings: Settings, tokens: Tokens) -> Self {
        let (fatal_out, fatal) = mpsc::channel();
        let on_fatal = || {
            let out = fatal_out.clone();
            // The test may have dropped the member already.
            Box::new(move |failure: Failure| drop(out.send(failure.facts)))
        };
        let options = WalOptions { segment_bytes: 4 << 20, ..WalOptions::new("/data/log", IDENTITY) };
        let (log, worker, recovered) = Wal::open(Arc::new(disk.clone()), options).expect("the log opens");
        let log_fatal = on_fatal();
        let log_thread = wal::run(worker, move |error| log_fatal(error.to_string().into()));
        let (keyspace, writer) = Keyspace::open(backend.clone()).expect("the keyspace opens");
        let published = Published::with_tokens(keyspace, CLUSTER, MEMBER, vec![Mailbox::new(1 << 20)], tokens);
        let progress = AppliedProgress::default();
        let applier = Applier::open(writer, published.clone(), progress.clone()).expect("the state opens");
        let registry = applier.registry();
        let (queue, apply_thread) = apply::start(applier, on_fatal()).expect("a thread");
        let me = MemberInfo {
            id: MEMBER,
            name: String::new(),
            peer_urls: vec!["http://peer:2380".into()],
            client_urls: Vec::new(),
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let options = RaftOptions {
            identity: IDENTITY,
            wal: log,
            heartbeat: Duration::from_millis(100),
            election: settings.election,
            queue_bytes: daymark_raft::limits::QUEUE_BYTES_MAX,
            bootstrap: Bootstrap::from_recovered(&recovered, Bootstrap::New { members: vec![me] }),
            applied: progress,
            peers: PeerOptions::none(),
            snapshots: None,
        };
        let gate = Arc::new(Mutex::new(Gate { queue, held: None }));
        let entrance = Arc::downgrade(&gate);
        let raft_fatal = on_fatal();
        let on_end = Box::new(move |end: End| raft_fatal(end.to_string().into()));
        let raft = daymark_raft::start(options, Box::new(GatedApply(gate)), on_end).expect("raft starts");
        let mut snapshots = Snapshots::new(Arc::new(disk.clone()), "/data".into(), 0, registry.clone());
        // Tests would have to wait for this.
        snapshots.low_space_max = Duration::from_millis(300);
        let lessor = Lessor::new(published.clone(), settings.election);
        let passwords = Passwords::default();
        let facts_out = fatal_out.clone();
        let on_fatal = Arc::new(move |failure: Failure| drop(facts_out.send(failure.facts)));
        let shared = Shared {
            published,
            raft,
            settings: Arc::new(settings),
            lessor,
            passwords,
            snapshots: Arc::new(snapshots),
            work: SharedWork::default(),
            on_fatal,
        };
        // The pool has one thread, so that a test can occupy it.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .expect("a runtime");
        let watch = WatchOptions {
            ring_bytes_max: 1 << 20,
            fragment_bytes: 2 << 20,
            backlog_bytes_max: 64 << 20,
            progress_interval: Duration::from_secs(600),
        };
        let frontend = Frontend::new(Arc::new(shared), 0, watch, Rc::new(runtime.handle().clone()));
        let engine = frontend.engine.clone();
        let net = LocalSet::new();
        net.spawn_local(frontend.clone().run());
        let threads = vec![log_thread, apply_thread];
        let member = Self { disk, backend, frontend, engine, registry, gate: entrance, threads, fatal, runtime, net };
        member.wait(async |frontend| frontend.reader.wait_joined().await.expect("it leads"));
        member
    }

    /// Applies no further entries until [`TestMember::release_apply`].
    pub fn hold_apply(&self) {
        self.gate.upgrade().expect("raft runs").lock().held = Some(Vec::new());
    }

    /// As above, and waits until this request is committed.
    pub async fn hold_request(&self, context: Context, request: Request) {
        self.hold_apply();
        let frontend = self.frontend.clone();
        tokio::task::spawn_local(async move { frontend.call(&context, request).await.map(|_| ()) });
        let is_behind = || {
            let committed = self.frontend.shared.raft.status().committed_index;
            committed > Some(self.frontend.shared.published.applied_index())
        };
        while !is_behind() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Applies the entries that have waited.
    pub fn release_apply(&self) {
        let entrance = self.gate.upgrade().expect("raft runs");
        let mut gate = entrance.lock();
        let held = gate.held.take().expect("it is held");
        gate.queue.submit(held).expect("apply runs");
    }

    /// Publishes the attributes of a member.
    pub fn publish(&self, name: &str) -> Result<(), Error> {
        let client_urls = vec!["http://client:2379".into()];
        let attributes = MemberAttributes { id: MEMBER, name: name.into(), client_urls, ..Default::default() };
        self.wait(async |frontend| frontend.publish_attributes(&attributes).await)
    }

    /// Calls the front end.
    pub fn call(&self, request: Request) -> Result<Reply, Error> {
        self.call_as(Context::default(), request)
    }

    /// As [`TestMember::call`], with a caller.
    pub fn call_as(&self, context: Context, request: Request) -> Result<Reply, Error> {
        self.wait(async |frontend| frontend.call(&context, request).await?.into_whole().await)
    }

    /// Runs `work` together with the loop of the net thread.
    pub fn wait<T>(&self, work: impl AsyncFnOnce(Rc<Frontend>) -> T) -> T {
        let work = async { tokio::time::timeout(HANG_TIMEOUT, work(self.frontend.clone())).await };
        let done = self.runtime.block_on(self.net.run_until(work));
        done.unwrap_or_else(|_| panic!("no answer; the member said {:?}", self.fatal.try_recv()))
    }

    /// The bytes of all log files and backend rows.
    pub fn everything_written(&self) -> Vec<u8> {
        let mut bytes = self.disk.contents().into_values().flatten().collect::<Vec<u8>>();
        for family in Family::ALL {
            let visit = &mut |key: &[u8], value: &[u8]| {
                bytes.extend([key, value].concat());
                ControlFlow::Continue(())
            };
            for_each(&*self.backend, family, Span { start: b"", end: None }, visit).expect("maps can be read");
        }
        bytes
    }

    /// Flushes the backend.
    pub fn flush(&self) {
        self.frontend.shared.published.keyspace.flush().expect("the model backend flushes");
    }

    /// Kills the process and starts it again. The backend loses unflushed data, the log loses nothing.
    pub fn kill(self) -> Self {
        let (disk, backend) = (self.disk.after_process_exit(), self.backend.crash());
        let settings = self.frontend.shared.settings.as_ref().clone();
        self.stop();
        Self::start(disk, backend, settings)
    }

    /// Cuts the power and starts the member again.
    pub fn cut_power(self, seed: u64) -> Self {
        let (disk, backend) = (self.disk.after_power_cut(seed), self.backend.crash());
        let settings = self.frontend.shared.settings.as_ref().clone();
        self.stop();
        Self::start(disk, backend, settings)
    }

    /// The reason why the member has stopped.
    pub fn last_words(&self) -> String {
        self.fatal.recv_timeout(HANG_TIMEOUT).expect("it has to stop")
    }

    /// Stops all threads.
    pub fn stop(self) {
        self.wait(async |frontend| frontend.shared.raft.stop().await);
        for thread in self.threads {
            thread.join().expect("threads end well");
        }
        assert_eq!(self.fatal.try_recv().ok(), None);
    }
}

/// Renews a lease, as a message on a keep-alive stream does.
pub async fn keep_alive(
    frontend: &Frontend,
    context: &Context,
    request: pb::LeaseKeepAliveRequest,
) -> Result<pb::LeaseKeepAliveResponse, Error> {
    frontend.leases.keep_alive(context, frontend.admission.admit(context, request).await?).await
}

/// A call whose responses count in `memory`.
pub fn counted_in(memory: &Arc<ResponseMemory>) -> Context {
    daymark_core::request::Caller { connection_responses: Some(memory.of_connection()), ..Default::default() }.into()
}
