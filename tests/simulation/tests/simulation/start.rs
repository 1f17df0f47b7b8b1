//! Starts a member from the product's parts, each as a task in the place of its thread: log, Raft, apply, upkeep and a
//! net thread without sockets.

use std::cell::Cell;
use std::future::pending;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use daymark_core::command::MemberAttributes;
use daymark_core::limits;
use daymark_member::background::disk_space::{Directory, DiskSpaceWatch};
use daymark_member::background::full_leader;
use daymark_member::background::lessor::Lessor;
use daymark_member::background::upkeep::Upkeep;
use daymark_member::config::AutoCompaction;
use daymark_member::config::requests::Settings;
use daymark_member::frontend::{Frontend, Shared, SharedWork};
use daymark_member::jobs::supervisor::Supervisor;
use daymark_member::jobs::upkeep::StoreUpkeep;
use daymark_member::member::{DISK_SPACE_INTERVAL, PUBLISH_RETRY_PAUSE};
use daymark_member::peers;
use daymark_member::services::snapshot::Snapshots;
use daymark_member::tenants::router::Router;
use daymark_member::tenants::store::Store;
use daymark_member::tenants::{self, Tenants};
use daymark_raft::{AppliedProgress, Bootstrap, End, Handle, MemberInfo, PeerOptions, RaftOptions};
use daymark_state::apply::Applier;
use daymark_state::apply::state::members::MEMBERSHIP;
use daymark_state::auth::password::Passwords;
use daymark_state::auth::token::Tokens;
use daymark_state::published::Published;
use daymark_state::published::mailbox::Mailbox;
use daymark_state::published::members::Role;
use daymark_state::watch::{Options as WatchOptions, catch_up};
use daymark_storage::disk::Disk;
use daymark_storage::mvcc::{Caches, Keyspace};
use daymark_storage::snapshot::{self, SnapshotStore};
use daymark_storage::wal::{Identity, StepOutcome, Wal, WalOptions, WalWorker};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::applying::Applying;
use super::net::Net;
use super::process::{Process, StopProcess};
use super::rows::Rows;
use super::serving::Serving;
use super::setup::{BCRYPT_COST, Setup};
use super::truth::Truth;
use super::{journal, lies, machine};

const CLUSTER: u64 = 0xc1;
pub const DIR: &str = "/member";
pub const HEARTBEAT: Duration = Duration::from_millis(100);
const LOG_KEPT_BYTES: u64 = 64 << 10;
/// Of the disks, for what is kept in reserve.
const VOLUME_BYTES: u64 = 1 << 30;

/// How long the disks take. That of the state can only hang.
#[derive(Default)]
pub struct Pace {
    /// Each write of the log takes that much longer.
    pub slowness: Cell<Duration>,
    /// The log does nothing until then.
    pub hangs_until: Cell<Option<Instant>>,
    /// No entry is applied until then.
    pub state_hangs_until: Cell<Option<Instant>>,
}

/// What a process begins with.
pub struct Start {
    pub id: u64,
    pub founders: Vec<u64>,
    pub net: Net,
    pub truth: Arc<Mutex<Truth>>,
    pub setup: Rc<Setup>,
    pub pace: Rc<Pace>,
    pub process: Rc<Process>,
    pub seed: u64,
}

impl Start {
    pub async fn run(self) {
        let fault = self.process.fault.clone();
        let tasks = LocalSet::new();
        if let Err(why) = tasks.run_until(self.live()).await {
            fault.end(&why.to_string());
        }
        pending().await
    }

    /// Returns only if it fails.
    async fn live(self) -> Result<(), Box<dyn std::error::Error>> {
        let Self { id, founders, net, truth, setup, pace, process, seed } = self;
        let identity = Identity { cluster_id: CLUSTER, member_id: id };
        let mut random = StdRng::seed_from_u64(seed);
        let disk = Arc::new(process.disk.clone());
        let (fault, of_raft) = (process.fault.clone(), process.fault.clone());
        let on_fatal: StopProcess = Arc::new(move |facts: &str| fault.end(facts));

        let options = WalOptions {
            segment_bytes: setup.segment_bytes,
            salt: random.random(),
            ..WalOptions::new(Path::new(DIR).join("wal"), identity)
        };
        let (log, worker, recovered) = Wal::open(disk.clone(), options)?;
        *process.log.borrow_mut() = Some(log.clone());
        spawn_local(write_log(worker, log.clone(), process.clone(), pace.clone(), random.random(), on_fatal.clone()));

        let place = snapshot::recover(&*disk, Path::new(DIR))?;
        // Members differ: one has no key index, one soon gives it up, and one has all in memory.
        let caches = [(1 << 20, false), (48 << 10, true), (16 << 20, true)][id as usize % 3];
        let rows = Rows::open_to_write(&disk, &place.dir, &process.fault.rot)?;
        let (keyspace, writer) = Keyspace::open_with(rows, Caches::new(caches.0, caches.1))?;
        let mailboxes = vec![Mailbox::new(32 << 20)];
        let tokens = Tokens::new(setup.tokens.clone(), Duration::ZERO);
        let published = Published::with_tokens(keyspace.clone(), CLUSTER, id, mailboxes, tokens);
        let progress = AppliedProgress::default();
        let mut applier = Applier::open(writer, published.clone(), progress.clone())?;
        let registry = applier.registry();
        applier.set_installed_snapshot(place.installed);
        applier.follow_log(log.clone());
        let members_on_disk = published.members.load_full();
        // Mostly quick.
        let slowness = Duration::from_millis(random.random_range(0..40_u64).saturating_sub(30));
        let (tenant, loaded_at) = (setup.tenant, Rc::new(Cell::new(machine::elapsed())));
        let applying = Applying {
            applier,
            published: published.clone(),
            tenant,
            slowness,
            pace,
            loaded_at: loaded_at.clone(),
            truth,
            on_fatal: on_fatal.clone(),
        };
        let entrance = applying.start()?;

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
        let settings = Settings { bcrypt_cost: BCRYPT_COST, ..Settings::default() };
        let snapshots = SnapshotStore::new(disk.clone(), DIR, CLUSTER, keyspace.clone(), MEMBERSHIP, 0);
        let damaged = process.fault.clone();
        snapshots.on_damage(move |error| damaged.repair(&error.to_string()));
        let options = RaftOptions {
            identity,
            wal: log,
            heartbeat: HEARTBEAT,
            election: settings.election,
            queue_bytes: setup.queue_bytes,
            bootstrap,
            applied: progress,
            peers: PeerOptions { dialer: net.dialer(id), calls, version: "simulated".into() },
            snapshots: Some(snapshots),
        };
        let on_end = Box::new(move |end: End| match end {
            End::Removed { .. } => of_raft.remove(&end.to_string()),
            End::Failed { facts, .. } => of_raft.end(&facts),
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
            StoreUpkeep::new(published.clone(), registry.clone()),
            raft.clone(),
            on_fatal.clone(),
        ));

        let shared = Shared {
            published: published.clone(),
            raft: raft.clone(),
            lessor: Lessor::with_checkpoints(published.clone(), settings.election, setup.checkpoints),
            passwords: Passwords::with_threads(1),
            settings: Arc::new(settings),
            snapshots: Arc::new(Snapshots::new(disk, DIR.into(), 0, registry.clone())),
            work: SharedWork::default(),
            on_fatal: Arc::new(move |failure| on_fatal(&failure.facts)),
        };
        let watching = WatchOptions {
            ring_bytes_max: 1 << 20,
            fragment_bytes: 2 << 20,
            backlog_bytes_max: 64 << 20,
            progress_interval: Duration::from_secs(600),
        };
        let frontend = Frontend::new(Arc::new(shared), 0, watching, Rc::new(SomeTime));
        spawn_local(frontend.clone().run());
        let options = tenants::Options { checkpoints: setup.checkpoints, ..Default::default() };
        let tenants = Tenants::new(frontend.shared.clone(), registry.clone(), options);
        let router = Router::new(frontend.clone(), tenants);
        spawn_local(router.clone().run());
        // Tenant zero gets a lessor that may lie.
        let (auto_compaction, is_supervised) = (AutoCompaction::Off, |store: &Store| store.id() != 0);
        spawn_local(Supervisor { router: router.clone(), auto_compaction, is_supervised }.run());
        spawn_local(router.clone().answer_members(asked));

        frontend.reader.wait_joined().await?;
        let attributes = MemberAttributes { id, name: format!("m{id}"), ..Default::default() };
        while frontend.publish_attributes(&attributes).await.is_err() {
            sleep(PUBLISH_RETRY_PAUSE).await;
        }
        if published.role() != Role::Voter {
            raft.wait_promotable().await;
        }
        journal::tell(format_args!("{id} serves, at revision {}", published.keyspace.current_revision()));
        spawn_local(lies::run_lessor(frontend, setup.lie));
        let (calls, mut called) = mpsc::unbounded_channel();
        *process.serving.borrow_mut() = Some(Serving { published, raft, registry, loaded_at, tenant, calls });
        while let Some(call) = called.recv().await {
            spawn_local(call(router.clone()));
        }
        Err("nobody can ask it anything any more".into())
    }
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

/// The thread "upkeep".
async fn keep_up(mut upkeep: Upkeep, mut of_stores: StoreUpkeep, raft: Handle, on_fatal: StopProcess) {
    loop {
        if let Err(error) = upkeep.step().and_then(|()| of_stores.step()) {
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
        sleep(DISK_SPACE_INTERVAL).await;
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
