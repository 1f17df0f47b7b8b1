//! One member as the operating system sees it: disks that stay, and a process that runs, stands still or is gone. The
//! process is one future, with everything in it that is threads in the real one: log, raft, apply, upkeep and a net
//! thread without sockets.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, pending, poll_fn};
use std::path::Path;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use daymark_api::daymark::v1;
use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_raft::{
    Applied, AppliedProgress, Apply, Bootstrap, Committed, End, Handle, Installed, MemberInfo, PeerOptions, RaftOptions,
};
use daymark_server::apply::Applier;
use daymark_server::apply::registry::Registry;
use daymark_server::apply::state::members::MEMBERSHIP;
use daymark_server::auth::password::Passwords;
use daymark_server::background::disk_space::{Directory, DiskSpaceWatch};
use daymark_server::background::full_leader;
use daymark_server::background::lessor::Lessor;
use daymark_server::background::upkeep::Upkeep;
use daymark_server::command::MemberAttributes;
use daymark_server::config::requests::Settings;
use daymark_server::error::Error;
use daymark_server::frontend::{Frontend, Shared, SharedWork};
use daymark_server::limits;
use daymark_server::net::handler::Handler;
use daymark_server::peers;
use daymark_server::published::Published;
use daymark_server::published::mailbox::Mailbox;
use daymark_server::request::{Context, NextMessage, Reply, Request, Route, Sink};
use daymark_server::services::snapshot::Snapshots;
use daymark_server::tenants::Tenants;
use daymark_server::tenants::router::Router;
use daymark_server::tenants::upkeep::TenantUpkeep;
use daymark_server::watch::{Options as WatchOptions, catch_up};
use daymark_storage::StorageError;
use daymark_storage::disk::Disk;
use daymark_storage::mvcc::Keyspace;
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::snapshot::{self, Received, SnapshotStore};
use daymark_storage::wal::{Identity, StepOutcome, Wal, WalOptions, WalWorker};
use futures_util::stream;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::journal::{self, fail};
use super::machine;
use super::net::Net;
use super::rows::Rows;
use super::truth::Truth;

const CLUSTER: u64 = 0xc1;
const DIR: &str = "/member";
const HEARTBEAT: Duration = Duration::from_millis(100);
/// Small, so that there are many.
const SEGMENT_BYTES: u64 = 64 << 10;
const LOG_KEPT_BYTES: u64 = 64 << 10;
/// Of the disks, for what is kept in reserve.
const VOLUME_BYTES: u64 = 1 << 30;

/// A member.
pub struct Node {
    pub id: u64,
    /// Empty if a cluster has added it.
    founders: Vec<u64>,
    /// Somebody has asked for that.
    may_be_removed: Cell<bool>,
    net: Net,
    truth: Arc<Mutex<Truth>>,
    passwords: Passwords,
    random: RefCell<StdRng>,
    disk: RefCell<SimDisk>,
    pace: Rc<Pace>,
    process: RefCell<Option<Rc<Process>>>,
}

/// How long the disk of the log takes.
#[derive(Default)]
struct Pace {
    /// Each write takes that much longer.
    slowness: Cell<Duration>,
    /// It does nothing until then.
    hangs_until: Cell<Option<Instant>>,
}

/// For what a member may end by itself: its disk fails, or it is removed.
struct Fault {
    member: u64,
    disk: SimDisk,
    /// By the disk's count of operations.
    at: AtomicU64,
    may_be_removed: AtomicBool,
    has_ended_it: AtomicBool,
}

impl Fault {
    fn has_happened(&self) -> bool {
        self.disk.operations() >= self.at.load(Ordering::Relaxed)
    }

    /// The member hears that it was removed.
    fn remove(&self, facts: &str) {
        match self.may_be_removed.load(Ordering::Relaxed) {
            true => self.has_ended_it.store(true, Ordering::Relaxed),
            false => fail(format_args!("member {} ends, and nobody has removed it: {facts}", self.member)),
        }
    }

    /// The member must not go on.
    fn end(&self, facts: &str) {
        if self.has_happened() {
            self.has_ended_it.store(true, Ordering::Relaxed);
        } else if !self.disk.crashed() {
            fail(format_args!("member {} has to stop: {facts}", self.member));
        }
    }
}

struct Process {
    /// Gone once it has ended.
    work: RefCell<Option<Pin<Box<dyn Future<Output = ()>>>>>,
    disk: SimDisk,
    /// When it was at work last.
    worked: Cell<Duration>,
    is_stopped: Cell<bool>,
    fault: Arc<Fault>,
    /// To be woken when it may go on.
    waker: RefCell<Option<Waker>>,
    log: RefCell<Option<Wal>>,
    log_has_work: Notify,
    serving: RefCell<Option<Serving>>,
}

/// What there is once it serves clients.
#[derive(Clone)]
pub struct Serving {
    pub published: Arc<Published>,
    pub raft: Handle,
    pub registry: Arc<Registry>,
    /// The tenant whose answers are checked.
    tenant: Option<&'static str>,
    calls: mpsc::UnboundedSender<Call>,
}

enum Call {
    Ask(Option<&'static str>, Request, oneshot::Sender<Result<Reply, Error>>),
    /// All keys, from that revision on.
    Watch(i64, mpsc::UnboundedSender<pb::WatchResponse>),
    /// The events of a bookmark.
    Resume(v1::WatchStart, mpsc::UnboundedSender<pb::WatchResponse>),
}

impl Node {
    /// Takes away all that is on its disks, and with it what it has promised.
    pub fn forget_all(&self) {
        journal::tell(format_args!("{} loses its disks", self.id));
        *self.disk.borrow_mut() = SimDisk::new(self.random.borrow_mut().random());
    }

    /// A member that has never run. The threads of `passwords` have nothing to do, and never come or go with a process:
    /// that would be seen.
    pub fn new(
        id: u64,
        founders: Vec<u64>,
        net: Net,
        truth: Arc<Mutex<Truth>>,
        passwords: Passwords,
        seed: u64,
    ) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let disk = SimDisk::new(random.random());
        net.know(id);
        Self {
            id,
            founders,
            may_be_removed: Cell::new(false),
            net,
            truth,
            passwords,
            random: RefCell::new(random),
            disk: RefCell::new(disk),
            pace: Rc::default(),
            process: RefCell::default(),
        }
    }

    /// Starts its process.
    pub fn start(&self) {
        journal::tell(format_args!("{} starts", self.id));
        self.net.begin(self.id, self.disk.borrow().clone());
        let disk = self.disk.borrow().clone();
        let (at, has_ended_it) = (AtomicU64::new(u64::MAX), AtomicBool::new(false));
        let may_be_removed = AtomicBool::new(self.may_be_removed.get());
        let fault = Fault { member: self.id, disk: disk.clone(), at, may_be_removed, has_ended_it };
        let process = Rc::new(Process {
            work: RefCell::default(),
            disk,
            worked: Cell::new(machine::elapsed()),
            is_stopped: Cell::new(false),
            fault: Arc::new(fault),
            waker: RefCell::default(),
            log: RefCell::default(),
            log_has_work: Notify::new(),
            serving: RefCell::default(),
        });
        let start = Start {
            id: self.id,
            founders: self.founders.clone(),
            net: self.net.clone(),
            truth: self.truth.clone(),
            passwords: self.passwords.clone(),
            pace: self.pace.clone(),
            process: process.clone(),
            seed: self.random.borrow_mut().random(),
        };
        *process.work.borrow_mut() = Some(Box::pin(start.run()));
        spawn_local(Turns { id: self.id, process: process.clone() });
        *self.process.borrow_mut() = Some(process);
    }

    /// From now on it may say that it has been removed.
    pub fn may_be_removed(&self) {
        self.may_be_removed.set(true);
        if let Some(process) = &*self.process.borrow() {
            process.fault.may_be_removed.store(true, Ordering::Relaxed);
        }
    }

    /// Whether there is a process.
    pub fn is_running(&self) -> bool {
        self.process.borrow().as_ref().is_some_and(|process| process.work.borrow().is_some())
    }

    /// Ends the process at once. Its machine keeps what was written.
    pub fn kill(&self) {
        journal::tell(format_args!("{} is killed", self.id));
        self.net.down(self.id, false);
        self.end(SimDisk::after_process_exit);
    }

    /// Takes the power away: what was not synced is lost, or a part of it.
    pub fn cut_power(&self) {
        journal::tell(format_args!("{} loses its power", self.id));
        self.net.down(self.id, true);
        let seed = self.random.borrow_mut().random();
        self.end(|disk| disk.after_power_cut(seed));
    }

    fn end(&self, found: impl FnOnce(&SimDisk) -> SimDisk) {
        let disk = found(&self.disk.borrow());
        *self.disk.borrow_mut() = disk;
        if let Some(process) = self.process.borrow_mut().take() {
            process.end();
        }
        self.pace.slowness.take();
        self.pace.hangs_until.take();
    }

    /// The power goes during one of the next operations of the disk; see [`Node::has_lost_power`].
    pub fn cut_power_soon(&self, operations: u64) {
        journal::tell(format_args!("{} is going to lose its power", self.id));
        let disk = self.disk.borrow();
        disk.crash_at(disk.operations() + operations);
    }

    /// One of the next operations of the disk fails. The member may have to end for it, which [`Node::has_failed`]
    /// tells.
    pub fn fail_disk_soon(&self, operations: u64) {
        let Some(process) = self.process.borrow().clone() else { return };
        let at = process.disk.operations() + operations;
        journal::tell(format_args!("the disk of {} is going to fail", self.id));
        process.fault.at.store(at, Ordering::Relaxed);
        process.disk.fail_at(at);
    }

    /// Whether the process has ended for a fault of its disk. [`Node::kill`] has to follow.
    pub fn has_failed(&self) -> bool {
        let process = self.process.borrow();
        process.as_ref().is_some_and(|process| process.fault.has_ended_it.load(Ordering::Relaxed))
    }

    /// Whether it went by itself. [`Node::cut_power`] has to follow.
    pub fn has_lost_power(&self) -> bool {
        self.disk.borrow().crashed()
    }

    /// Stops the process as SIGSTOP does, or lets it go on.
    pub fn pause(&self, is_stopped: bool) {
        let process = self.process.borrow().clone();
        let Some(process) = process else { return };
        journal::tell(format_args!("{} {}", self.id, if is_stopped { "stands still" } else { "goes on" }));
        process.is_stopped.set(is_stopped);
        if !is_stopped && let Some(waker) = process.waker.take() {
            waker.wake();
        }
    }

    /// From now on each write of the log takes that much longer.
    pub fn slow_disk(&self, slowness: Duration) {
        journal::tell(format_args!("the disk of {} takes {slowness:?} longer", self.id));
        self.pace.slowness.set(slowness);
    }

    /// The log's disk does nothing for so long.
    pub fn hang_disk(&self, time: Duration) {
        journal::tell(format_args!("the disk of {} hangs for {time:?}", self.id));
        self.pace.hangs_until.set(Some(Instant::now() + time));
    }

    /// From now on so much is free on its disks, which is little: what is kept in reserve would be needed for the next
    /// write.
    pub fn fill_disk(&self, free_bytes: u64) {
        journal::tell(format_args!("{} has {free_bytes} bytes free", self.id));
        let disk = self.disk.borrow();
        disk.set_capacity(u64::MAX);
        let used_bytes = u64::MAX - disk.free_bytes(Path::new(DIR)).unwrap_or(u64::MAX);
        disk.set_capacity(used_bytes + free_bytes);
    }

    /// From now on it does all that it is asked for, and quickly.
    pub fn mend_disk(&self) {
        self.pace.slowness.take();
        self.pace.hangs_until.take();
        self.disk.borrow().crash_at(0);
        self.disk.borrow().set_capacity(u64::MAX);
        let Some(process) = self.process.borrow().clone() else { return };
        if process.fault.has_happened() {
            // It may have to end for it even now. Whoever looks after it does not wait for that.
            self.kill();
            return self.start();
        }
        process.disk.fail_at(0);
        process.fault.at.store(u64::MAX, Ordering::Relaxed);
    }

    /// Makes the state durable, as its backend does when it likes.
    pub fn flush(&self) {
        let can_work = self.process.borrow().as_ref().is_some_and(|process| !process.is_stopped.get());
        let Some(Serving { published, .. }) = self.serving().filter(|_| can_work) else { return };
        journal::tell(format_args!("{} flushes revision {}", self.id, published.keyspace.current_revision()));
        if let Err(error) = published.keyspace.flush() {
            let process = self.process.borrow();
            process.as_ref().expect("it serves").fault.end(&error.to_string());
        }
    }

    /// What it is while it serves clients.
    pub fn serving(&self) -> Option<Serving> {
        let process = self.process.borrow().clone()?;
        process.serving.borrow().clone()
    }
}

impl Serving {
    /// Asks it something. None if its process is gone before it answers.
    pub async fn call(&self, request: Request) -> Option<Result<Reply, Error>> {
        self.call_in(self.tenant, request).await
    }

    /// The state whose answers are checked. The member must have served a call in it.
    pub fn checked(&self) -> Arc<Published> {
        state_of(self.tenant, &self.published, &self.registry).expect("it has served")
    }

    /// The same in any tenant, or outside the tenants.
    pub async fn call_in(&self, tenant: Option<&'static str>, request: Request) -> Option<Result<Reply, Error>> {
        let (answer, answered) = oneshot::channel();
        self.calls.send(Call::Ask(tenant, request, answer)).ok()?;
        answered.await.ok()
    }

    /// Watches all keys from a revision on, until the receiver is dropped. None if its process is gone.
    pub fn watch(&self, from: i64) -> Option<mpsc::UnboundedReceiver<pb::WatchResponse>> {
        let (told, responses) = mpsc::unbounded_channel();
        self.calls.send(Call::Watch(from, told)).ok()?;
        Some(responses)
    }

    /// Watches a bookmark, until the receiver is dropped. None if its process is gone.
    pub fn resume(&self, start: v1::WatchStart) -> Option<mpsc::UnboundedReceiver<pb::WatchResponse>> {
        let (told, responses) = mpsc::unbounded_channel();
        self.calls.send(Call::Resume(start, told)).ok()?;
        Some(responses)
    }
}

impl Process {
    /// As it is, in the middle of whatever it does.
    fn end(&self) {
        self.serving.take();
        let work = self.work.take();
        drop(work);
        self.log.take();
    }
}

/// Has a process do its work whenever there is some.
struct Turns {
    id: u64,
    process: Rc<Process>,
}

impl Future for Turns {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut TaskContext<'_>) -> Poll<()> {
        let process = &self.process;
        if process.is_stopped.get() {
            *process.waker.borrow_mut() = Some(context.waker().clone());
            return Poll::Pending;
        }
        // Nobody else looks at it meanwhile: whoever ends it is another task.
        let mut work = process.work.borrow_mut();
        let Some(running) = work.as_mut() else { return Poll::Ready(()) };
        let now = machine::elapsed();
        process.disk.pass(now - process.worked.replace(now));
        journal::count(&[self.id]);
        let polled = journal::as_member(self.id, || running.as_mut().poll(context));
        if process.disk.crashed() || process.fault.has_ended_it.load(Ordering::Relaxed) {
            // Nothing that it would do now happens. The world looks for it soon.
            process.is_stopped.set(true);
            return Poll::Pending;
        }
        if process.log.borrow().as_ref().is_some_and(|log| log.stats().queue_depth > 0) {
            process.log_has_work.notify_one();
        }
        polled
    }
}

type StopProcess = Arc<dyn Fn(&str) + Send + Sync>;

/// What a process begins with.
struct Start {
    id: u64,
    founders: Vec<u64>,
    net: Net,
    truth: Arc<Mutex<Truth>>,
    passwords: Passwords,
    pace: Rc<Pace>,
    process: Rc<Process>,
    seed: u64,
}

impl Start {
    async fn run(self) {
        let fault = self.process.fault.clone();
        let tasks = LocalSet::new();
        if let Err(why) = tasks.run_until(self.live()).await {
            fault.end(&why.to_string());
        }
        pending().await
    }

    /// Returns only if it fails.
    async fn live(self) -> Result<(), Box<dyn std::error::Error>> {
        let Self { id, founders, net, truth, passwords, pace, process, seed } = self;
        let identity = Identity { cluster_id: CLUSTER, member_id: id };
        let mut random = StdRng::seed_from_u64(seed);
        let disk = Arc::new(process.disk.clone());
        let (fault, of_raft) = (process.fault.clone(), process.fault.clone());
        let on_fatal: StopProcess = Arc::new(move |facts: &str| fault.end(facts));

        let options = WalOptions {
            segment_bytes: SEGMENT_BYTES,
            salt: random.random(),
            ..WalOptions::new(Path::new(DIR).join("wal"), identity)
        };
        let (log, worker, recovered) = Wal::open(disk.clone(), options)?;
        *process.log.borrow_mut() = Some(log.clone());
        spawn_local(write_log(worker, log.clone(), process.clone(), pace, random.random(), on_fatal.clone()));

        let place = snapshot::recover(&*disk, Path::new(DIR))?;
        let (keyspace, writer) = Keyspace::open(Rows::open_to_write(&disk, &place.dir)?)?;
        let published = Published::new(keyspace.clone(), CLUSTER, id, vec![Mailbox::new(limits::APPLIED_BYTES_MAX)]);
        let progress = AppliedProgress::default();
        let mut applier = Applier::open(writer, published.clone(), progress.clone())?;
        let registry = applier.registry();
        applier.set_installed_snapshot(place.installed);
        applier.follow_log(log.clone());
        let members_on_disk = published.members.load_full();
        let queue = Arc::new(Queue::default());
        let entrance = Entrance { member: id, queue: queue.clone(), applied: applier.applied(), truth: truth.clone() };
        // Mostly quick.
        let slowness = Duration::from_millis(random.random_range(0..40_u64).saturating_sub(30));
        let tenant = truth.lock().expect("not held over a panic").tenant;
        open_tenants(&registry)?;
        spawn_local(apply(applier, published.clone(), queue, slowness, (id, truth), on_fatal.clone()));

        let founder = |id: &u64| MemberInfo {
            id: *id,
            name: format!("m{id}"),
            peer_urls: vec![format!("http://m{id}:2380")],
            client_urls: Vec::new(),
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let anew = match founders.is_empty() {
            true => Bootstrap::Joining,
            false => Bootstrap::New { members: founders.iter().map(founder).collect() },
        };
        let bootstrap = Bootstrap::from_recovered(&recovered, anew);
        let (calls, asked) = peers::serve::calls(published.clone(), matches!(bootstrap, Bootstrap::New { .. }));
        let settings = Settings::default();
        let options = RaftOptions {
            identity,
            wal: log,
            heartbeat: HEARTBEAT,
            election: settings.election,
            bootstrap,
            applied: progress,
            peers: PeerOptions { dialer: net.dialer(id), calls, version: "simulated".into() },
            snapshots: Some(SnapshotStore::new(disk.clone(), DIR, CLUSTER, keyspace.clone(), MEMBERSHIP, 0)),
        };
        let on_end = Box::new(move |end: End| match end {
            End::Removed { .. } => of_raft.remove(&end.to_string()),
            End::Failed(facts) => of_raft.end(&facts),
        });
        let (work, opened) = daymark_raft::simulate(options, Box::new(entrance), on_end)?;
        spawn_local(work);
        let raft = loop {
            match opened.try_recv() {
                Ok(opened) => break opened?,
                Err(_) => sleep(Duration::from_millis(1)).await,
            }
        };
        net.up(id, raft.clone());
        published.size.measure(&keyspace)?;
        let (free, of_log) = (disk.clone(), process.log.borrow().clone().expect("it is open"));
        let mut room = DiskSpaceWatch {
            published: published.clone(),
            directories: vec![Directory::on_volume(DIR.into(), VOLUME_BYTES)],
            free_bytes: Box::new(move |path| free.free_bytes(path)),
            log_has_space: Box::new(move || of_log.check_space().is_ok()),
        };
        room.step()?;
        spawn_local(watch_room(room, on_fatal.clone()));
        spawn_local(full_leader::run(published.clone(), raft.clone()));
        let upkeep = Upkeep::new(published.clone(), raft.clone(), members_on_disk);
        spawn_local(keep_up(
            upkeep,
            TenantUpkeep::new(published.clone(), registry.clone()),
            raft.clone(),
            on_fatal.clone(),
        ));

        let shared = Shared {
            published: published.clone(),
            raft: raft.clone(),
            lessor: Lessor::new(published.clone(), settings.election),
            passwords,
            settings: Arc::new(settings),
            answers: Arc::default(),
            snapshots: Arc::new(Snapshots::new(disk, DIR.into(), 0)),
            work: SharedWork::default(),
            on_fatal,
        };
        let watching = WatchOptions {
            ring_bytes_max: 1 << 20,
            fragment_bytes: 2 << 20,
            backlog_bytes_max: limits::WATCH_BACKLOG_BYTES_MAX,
            progress_interval: Duration::from_secs(600),
        };
        let frontend = Frontend::new(Arc::new(shared), 0, watching, Rc::new(SomeTime));
        spawn_local(frontend.clone().run());
        let tenants = Tenants::new(frontend.shared.clone(), registry.clone(), Default::default());
        let router = Router::new(frontend.clone(), tenants);
        spawn_local(router.clone().run());
        spawn_local(router.clone().answer_members(asked, Rc::new(String::new)));

        frontend.reader.wait_joined().await?;
        let attributes = MemberAttributes { id, name: format!("m{id}"), ..Default::default() };
        while frontend.publish_attributes(&attributes).await.is_err() {
            sleep(limits::PUBLISH_RETRY_PAUSE).await;
        }
        journal::tell(format_args!("{id} serves, at revision {}", published.keyspace.current_revision()));
        let (calls, mut called) = mpsc::unbounded_channel();
        *process.serving.borrow_mut() = Some(Serving { published, raft, registry, tenant, calls });
        while let Some(call) = called.recv().await {
            match call {
                Call::Ask(tenant, request, answer) => {
                    let router = router.clone();
                    spawn_local(async move {
                        let answered = router.call(&context_in(tenant), request).await;
                        // Its client may have given up.
                        let _ = answer.send(answered);
                    });
                }
                Call::Watch(from, told) => drop(spawn_local(watch_all(router.clone(), context_in(tenant), from, told))),
                Call::Resume(start, told) => drop(spawn_local(resume(router.clone(), context_in(tenant), start, told))),
            }
        }
        Err("nobody can ask it anything any more".into())
    }
}

fn context_in(tenant: Option<&str>) -> Context {
    let route = tenant.map(|name| Arc::new(Route { name: Some(name.into()), ..Route::default() }));
    Context { route, ..Context::default() }
}

/// Otherwise the first call would open a tenant on a real thread.
fn open_tenants(registry: &Registry) -> Result<(), StorageError> {
    registry.all().iter().try_for_each(|slot| slot.open().map(drop))
}

fn state_of(tenant: Option<&str>, zero: &Arc<Published>, registry: &Registry) -> Option<Arc<Published>> {
    match tenant {
        Some(name) => registry.index().by_name.get(name)?.opened().cloned(),
        None => Some(zero.clone()),
    }
}

/// Tells of all events from a revision on, as long as somebody listens.
async fn watch_all(router: Rc<Router>, context: Context, from: i64, told: mpsc::UnboundedSender<pb::WatchResponse>) {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let create = pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let sink = Sink::new(64 << 10);
    let serving = router.watch(context, Box::pin(stream::iter([Ok(request)])), sink.clone());
    tokio::join!(serving, pass_on(&sink, told));
}

/// Tells of the events of a bookmark, as long as somebody listens.
async fn resume(
    router: Rc<Router>,
    context: Context,
    start: v1::WatchStart,
    told: mpsc::UnboundedSender<pb::WatchResponse>,
) {
    let request = v1::WatchRequest { request: Some(v1::watch_request::Request::Start(start)) };
    // It is small, so that the stream falls behind now and then.
    let sink = Sink::new(200);
    let serving = router.watch_bookmark(context, Box::pin(stream::iter([Ok(request)])), sink.clone());
    tokio::join!(serving, pass_on(&sink, told));
}

/// Passes the responses of a stream on. Closes it when it has ended or nobody listens.
async fn pass_on(sink: &Sink, told: mpsc::UnboundedSender<pb::WatchResponse>) {
    let telling = async {
        loop {
            let parts = match poll_fn(|context| match sink.take(context.waker()) {
                NextMessage::Pending => Poll::Pending,
                taken => Poll::Ready(taken),
            })
            .await
            {
                NextMessage::Message(parts) => parts,
                _ => return,
            };
            let response = pb::WatchResponse::decode(&parts.concat()[..]).unwrap_or_else(|error| fail(error));
            if told.send(response).is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = telling => {}
        () = told.closed() => {}
    }
    sink.close();
}

/// The thread "wal".
async fn write_log(
    mut worker: WalWorker,
    log: Wal,
    process: Rc<Process>,
    pace: Rc<Pace>,
    seed: u64,
    on_fatal: StopProcess,
) {
    let mut random = StdRng::seed_from_u64(seed);
    loop {
        while log.stats().queue_depth == 0 {
            process.log_has_work.notified().await;
        }
        let usual = Duration::from_micros(random.random_range(100..3_000));
        sleep(usual + pace.slowness.get()).await;
        while let Some(until) = pace.hangs_until.take() {
            sleep_until(until).await;
        }
        match worker.step() {
            Ok(StepOutcome::Stopped) => return,
            Ok(_) => {}
            Err(error) => return on_fatal(&error.to_string()),
        }
    }
}

/// On the way to apply.
enum Work {
    Entries(Vec<Committed>),
    Install(Received, Installed),
}

#[derive(Default)]
struct Queue {
    work: Mutex<VecDeque<Work>>,
    has_work: Notify,
}

impl Queue {
    /// All entries that are there together, or a snapshot.
    fn take(&self) -> Option<Work> {
        let mut work = self.work.lock().expect("not held over a panic");
        let mut taken = work.pop_front()?;
        if let Work::Entries(entries) = &mut taken {
            while let Some(Work::Entries(more)) = work.pop_front_if(|next| matches!(next, Work::Entries(_))) {
                entries.extend(more);
            }
        }
        Some(taken)
    }
}

/// Raft's end of it.
struct Entrance {
    member: u64,
    queue: Arc<Queue>,
    applied: Applied,
    truth: Arc<Mutex<Truth>>,
}

impl Entrance {
    fn push(&self, work: Work) {
        self.queue.work.lock().expect("not held over a panic").push_back(work);
        self.queue.has_work.notify_one();
    }
}

impl Apply for Entrance {
    fn applied(&mut self) -> Result<Applied, StorageError> {
        Ok(self.applied.clone())
    }

    fn submit(&mut self, entries: Vec<Committed>) -> Result<(), StorageError> {
        self.truth.lock().expect("not held over a panic").note_entries(self.member, &entries);
        self.push(Work::Entries(entries));
        Ok(())
    }

    fn install(&mut self, snapshot: Received, done: Installed) -> Result<(), StorageError> {
        self.push(Work::Install(snapshot, done));
        Ok(())
    }
}

/// The thread "apply".
async fn apply(
    mut applier: Applier,
    published: Arc<Published>,
    queue: Arc<Queue>,
    slowness: Duration,
    (member, truth): (u64, Arc<Mutex<Truth>>),
    on_fatal: StopProcess,
) {
    let (registry, tenant) = (applier.registry(), truth.lock().expect("not held over a panic").tenant);
    let mut seen = state_of(tenant, &published, &registry).map_or(1, |checked| checked.keyspace.current_revision());
    loop {
        if !slowness.is_zero() {
            sleep(slowness).await;
        }
        let next = queue.take();
        let worked = match next {
            None => {
                queue.has_work.notified().await;
                continue;
            }
            Some(Work::Entries(entries)) => {
                let mut entries = entries.into();
                applier
                    .step_at_once(&mut entries)
                    .and_then(|is_done| if is_done { Ok(()) } else { applier.step(entries) })
            }
            Some(Work::Install(received, done)) => {
                let installed = applier.install(received);
                done(installed.clone());
                installed
            }
        };
        if let Err(error) = worked.and_then(|()| open_tenants(&registry)) {
            return on_fatal(&error.to_string());
        }
        if let Some(checked) = state_of(tenant, &published, &registry) {
            truth.lock().expect("not held over a panic").note_history(member, &checked.keyspace, seen);
            seen = checked.keyspace.current_revision();
        }
    }
}

/// The thread "upkeep".
async fn keep_up(mut upkeep: Upkeep, mut of_tenants: TenantUpkeep, raft: Handle, on_fatal: StopProcess) {
    loop {
        if let Err(error) = upkeep.step().and_then(|()| of_tenants.step()) {
            return on_fatal(&error.to_string());
        }
        // Far less than the real one: who is away for long gets a snapshot.
        raft.set_log_retention(LOG_KEPT_BYTES, u64::MAX);
        sleep(limits::UPKEEP_INTERVAL).await;
    }
}

/// The thread "disk-space".
async fn watch_room(mut room: DiskSpaceWatch, on_fatal: StopProcess) {
    loop {
        sleep(limits::DISK_SPACE_INTERVAL).await;
        if let Err(error) = room.step() {
            return on_fatal(&error.to_string());
        }
    }
}

/// The pool that reads history for watchers.
struct SomeTime;

impl catch_up::BlockingPool for SomeTime {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        spawn_local(async move { job() });
    }
}
