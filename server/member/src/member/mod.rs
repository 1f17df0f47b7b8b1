//! Starts and stops one member. `main` calls `Member::start` with the parsed settings. That function opens the storage,
//! starts all threads and connects them. [`Member::stop`] ends the threads in the order shown below.
//!
//! ```text
//! start: bind listeners -> discover the founders, if flags say so -> lock the data directory -> log -> backend
//!        -> apply -> raft -> timers -> net threads -> serve metrics -> find a leader -> serve clients
//! stop:  hand over leadership -> net threads -> timers -> release the log, if no other member needs it
//!        -> raft, log and apply -> flush the backend
//! ```
//!
//! The founders are the initial members of a new cluster. The log is Raft's write-ahead log. Releasing the log drops
//! the entries whose effects are durable in the backend. The backend is the database that holds the member's state.
//! Apply is the thread that executes committed entries against the backend. Timers are threads for periodic work, and
//! net threads serve the connections of clients.

pub mod certificates;
mod console;
mod initial_auth;
mod listeners;
mod metrics;
mod net;
mod own_address;
pub mod repair;
mod report;
mod sampling;
mod settings;
mod start_log;
mod storage;
#[cfg(feature = "rocksdb")]
pub mod stored_auth;
#[cfg(feature = "rocksdb")]
pub mod stored_voters;
mod tenant_metrics;
pub mod traffic;

use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daymark_core::failure::{Cause, Failure, OnFatal};
use daymark_core::limits;
use daymark_core::machine;
use daymark_core::memory::Use;
use daymark_core::values::Url;
use daymark_diagnostics::health::remedies;
use daymark_net::listen::listener::{self, Role};
use daymark_net::listen::tls::Tls;
use daymark_raft::{AppliedProgress, Bootstrap, End, Handle, PeerOptions, RaftOptions};
use daymark_state::apply::{self, Applier};
use daymark_state::auth::token::Tokens;
use daymark_state::published::mailbox::Mailbox;
use daymark_state::published::{Published, members};
use daymark_storage::disk::DirLock;
use daymark_storage::mvcc::Keyspace;
use daymark_storage::wal::{self, Wal};
use parking_lot::Mutex;

use crate::background::peer_monitor::PeerMonitor;
use crate::background::timer;
use crate::background::upkeep::Upkeep;
use crate::bootstrap::discovery;
use crate::bootstrap::host_names::HostNames;
use crate::bootstrap::identity::{self, Bootstrapped, FindFounders};
use crate::bootstrap::recovery_request::RecoveryRequests;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::config::gates::Gate;
use crate::config::tls::CertificateSource;
use crate::jobs::memory::MemoryUpkeep;
use crate::jobs::upkeep::StoreUpkeep;
use crate::peers;
use crate::peers::accept::{HttpHandover, PeerAcceptor};
use crate::peers::connect::Addresses;
use crate::peers::dial::PeerDialer;
use crate::peers::tls::PeerTls;
use crate::services::corruption::{self, HashAtStart};
use crate::tenants::store::Store;
use certificates::OwnCertificates;
use listeners::Listeners;
use start_log::StartLog;
use storage::{Medium, Storage};
pub use storage::{create_log, wal_dir};

/// How often the keys that were created and deleted are entered into the key count index. That index divides the
/// keyspace into intervals and stores the number of keys in each, so that the `count` of a Range response does not
/// require reading the whole range.
pub const KEY_COUNTS_INTERVAL: Duration = Duration::from_millis(50);
/// The size of a segment (one file) of the log, which must hold the largest entry. Larger segments would slow down a
/// start, which reads the newest segment. They would also take more disk space, because at least two or three exist at
/// a time.
pub const WAL_SEGMENT_BYTES: u64 = daymark_raft::limits::BATCH_BYTES_MAX as u64 + (1 << 20);
/// Bytes of entries that wait to be written to the log. Raft accepts fewer bytes of proposals than this, so an append
/// is never refused.
pub const WAL_QUEUE_BYTES_MAX: u64 = 256 << 20;
/// How long a stopping member waits until Raft has released (given up) the log entries that are durable in the backend.
/// The next start has to read the entries that are not released.
pub const RELEASE_WAIT_MAX: Duration = Duration::from_millis(250);
/// How often a stopping member checks whether the log is released.
pub const RELEASE_WAIT_INTERVAL: Duration = Duration::from_millis(2);
/// The interval at which the free disk space is checked. The reserve (`DISK_RESERVE_SHARE`) must be enough for all
/// writes between two checks.
pub const DISK_SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval of lease checkpoints if these are enabled, as in etcd.
pub const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// The pause before a member repeats the publication of its name and client URLs.
pub const PUBLISH_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// From so many cores on, Raft's thread serves no clients. That costs each entry two wake-ups, but no list delays it.
const LARGE_HOST_CORES: usize = 8;
/// The most net threads that a smaller host has by default.
const SMALL_HOST_NET_THREADS: usize = 4;
/// The same on a large one. Each takes memory even while the member is idle.
const LARGE_HOST_NET_THREADS: usize = 16;
/// A further one needs this much memory, because each has its own pool and encodes events for itself.
const MEMORY_BYTES_PER_NET_THREAD: u64 = 512 << 20;

/// What a member waits for while it checks `--initial-cluster`.
const PEERS: &str = "the addresses and the answers of the other members";

/// One running member.
pub struct Member {
    net: daymark_net::NetThreads,
    timers: Vec<timer::Running>,
    raft: Handle,
    wal_thread: JoinHandle<()>,
    apply_thread: JoinHandle<()>,
    keyspace: Arc<Keyspace>,
    /// Held as long as any thread may use the data directory.
    _lock: DirLock,
}

impl Member {
    /// Starts a member and returns after it has begun to serve clients. `find_founders` asks a discovery service or DNS
    /// for the initial members, if the flags say so. The member binds its ports and checks its flags before it calls
    /// that function or changes the data directory. `on_fatal` is called if the running member fails, and `on_removed`
    /// is called if the member is removed from its cluster. A removal is not a failure.
    #[cfg(feature = "rocksdb")]
    pub fn start(
        config: &Config,
        find_founders: FindFounders,
        on_fatal: OnFatal,
        on_removed: OnFatal,
    ) -> Result<Self, StartError> {
        Self::start_on(Medium::Disk, config, find_founders, on_fatal, on_removed)
    }

    /// Starts a one-member cluster for tests. The member keeps its log and its state in memory and has no port for
    /// other members. Stopping this member does not wait for running client calls.
    pub fn start_in_memory(mut config: Config, on_fatal: OnFatal) -> Result<Self, StartError> {
        if config.discovery.is_some() || !config.cluster_is_new || config.initial_cluster.len() > 1 {
            return Err(StartError::new("a member in memory is always alone", "remove the flags of a cluster"));
        }
        (config.listen_peer, config.peer_tls) = (Vec::new(), None);
        Self::start_on(Medium::Memory, &config, discovery::find_founders, on_fatal.clone(), on_fatal)
    }

    fn start_on(
        medium: Medium,
        config: &Config,
        find_founders: FindFounders,
        on_fatal: OnFatal,
        on_removed: OnFatal,
    ) -> Result<Self, StartError> {
        if !config.shares_core {
            daymark_storage::priority::disable();
        }
        let (for_clients, for_operators) = (Listeners::of_clients(config)?, Listeners::of_operators(config)?);
        let for_peers = listener::bind(&config.listen_peer, Role::Peer, config.socket)?;
        let mut tls = open_tls(config, |source| matches!(source, CertificateSource::Files { .. }))?;
        let disk = medium.disk();
        let mut ask = |urls: &[String], members| peers::ask::cluster_info(urls, members, config);
        let mut names = HostNames::of_system();
        let mut resolve = |urls: &[String]| names.resolve(urls);
        let start_log = StartLog::begin();
        let founders_or_peers = source_of_members(config);
        start_log.wait_for(&founders_or_peers);
        let discovered = identity::discover(config, &*disk, &wal_dir(config), find_founders)?;
        let config = discovered.as_ref().unwrap_or(config);
        let mut ask_founders = |urls: &[String], cluster_id| peers::ask::founders(urls, cluster_id, config);
        let is_initialized = Wal::identity_on_disk(&*disk, &wal_dir(config))?.is_some();
        start_log.wait_for(PEERS);
        let start = identity::bootstrap(config, &*disk, &wal_dir(config), &mut ask, &mut ask_founders, &mut resolve)?;
        let identity = start.identity;
        start_log.wait_for(format!("the disk, to open log and state in {}", config.data_dir.display()));
        let lock = storage::lock_data_dir(&*disk, &config.data_dir)?;
        let net_threads = net_threads(config);
        let memory = limits::split_memory(memory_budget(config));
        settings::log(config, is_initialized);
        if tls.is_none() {
            tls = open_tls(config, |source| matches!(source, CertificateSource::SelfMade { .. }))?;
        }
        let peer_tls = config.peer_tls.as_ref().map(PeerTls::open).transpose()?;
        let storage = Storage::open(config, medium, disk.clone(), identity, &memory)?;
        start_log.wait_for(founders_or_peers);
        let start = identity::discover_again(start, config, &storage.recovered, find_founders)?;
        let Bootstrapped { raft: bootstrap, members: known, .. } =
            identity::join_again(start, config, &storage.recovered, &mut ask)?;
        let founders = identity::names_of_others(&bootstrap, identity.member_id);

        start_log.wait_for(format!("the disk, to read the state in {}", config.data_dir.display()));
        let applied_bytes_max = Use::AppliedEvents.bytes();
        let mailboxes: Vec<_> = (0..net_threads).map(|_| Mailbox::new(applied_bytes_max)).collect();
        let (cluster_id, member_id) = (identity.cluster_id, identity.member_id);
        let tokens = Tokens::new(config.auth_token.clone(), config.auth_token_ttl);
        let published = Published::with_tokens(storage.keyspace.clone(), cluster_id, member_id, mailboxes, tokens);
        let progress = AppliedProgress::default();
        let mut applier = Applier::open(storage.writer, published.clone(), progress.clone())?;
        let registry = applier.registry();
        applier.warn_above(config.warning_apply);
        applier.set_installed_snapshot(storage.installed);
        applier.follow_log(storage.wal.clone());
        refuse_if_removed(&published)?;
        let checks_at_start = config.gates.is_enabled(Gate::InitialCorruptCheck);
        let held = checks_at_start.then(|| hashes_at_start(&Store::all(&published, &registry))).transpose()?;
        let members_on_disk = published.members.load_full();
        let thread_failed = |error: std::io::Error| StartError::new(error, "raise the limit of threads of this user");
        let (queue, apply_thread) = apply::start(applier, fatal(&on_fatal, "apply")).map_err(thread_failed)?;
        let wal_fatal = fatal(&on_fatal, "log");
        let wal_thread = wal::run(storage.worker, move |error| wal_fatal(error.into()));
        let recovery = RecoveryRequests::new(&*disk, &config.data_dir);
        let forces_new_cluster = config.force_new_cluster || recovery.is_due()?;
        let bootstrap = identity::raft_bootstrap(forces_new_cluster, &storage.recovered, bootstrap);
        let is_new_cluster = matches!(bootstrap, Bootstrap::New { .. });
        let (calls, asked) = peers::serve::calls(published.clone(), is_new_cluster);
        let dialer = Arc::new(PeerDialer::new(addresses(&published), peer_tls.clone()));
        let options = RaftOptions {
            identity,
            wal: storage.wal.clone(),
            heartbeat: config.heartbeat,
            election: config.election,
            queue_bytes: Use::RaftQueue.bytes() as u64,
            bootstrap,
            applied: progress,
            peers: PeerOptions { dialer, calls, version: daymark_core::version::VERSION.into() },
            snapshots: Some(storage::state_snapshots(config, &disk, published.clone(), on_fatal.clone())),
        };
        let raft = daymark_raft::start(options, Box::new(queue), raft_ended(&on_fatal, &on_removed))?;
        raft.set_clock(daymark_raft::Clock { unix_secs: machine::unix_secs, stamp: daymark_core::command::stamp });
        recovery.finish()?;
        storage::renew_pairing(config, &*disk, identity);
        if is_initialized {
            identity::warn_of_ignored_flags(config, identity, &raft.members());
        }
        // After a crash, the state may be older than the log. Only other members know which entries of the log are
        // committed.
        published.set_initial_members(identity::members_at_start(known, &raft.members()));
        let peer_monitor = PeerMonitor {
            published: published.clone(),
            raft: raft.clone(),
            tls: peer_tls.clone(),
            me: identity::local_member(config),
            election: config.election,
            on_left_behind: on_fatal.clone(),
        };
        let peer_http = HttpHandover::default();
        let certificates = OwnCertificates::of_member(tls, peer_tls.clone(), published.clone());
        // From here on, other members can connect.
        PeerAcceptor::new(raft.clone(), peer_tls, peer_http.clone()).listen(for_peers);
        let repeat = |name, interval, step: Box<dyn FnMut() -> daymark_storage::Result<()> + Send>| {
            timer::start(name, interval, published.clone(), step, fatal(&on_fatal, name)).map_err(thread_failed)
        };
        let mut disk_space = storage::disk_space_watch(config, &published, disk.clone(), storage.wal.clone());
        // The free space must be known before the first request.
        disk_space.step()?;
        let disk_space = repeat("disk-space", DISK_SPACE_INTERVAL, Box::new(move || disk_space.step()))?;
        // The size of the data must be known, too. The upkeep also measures it, but its first step may take long,
        // because of work that the last run has left.
        published.size.measure(&storage.keyspace)?;
        let mut upkeep = Upkeep::new(published.clone(), raft.clone(), members_on_disk);
        let upkeep = repeat("upkeep", limits::UPKEEP_INTERVAL, Box::new(move || upkeep.step()))?;
        let mut of_memory = MemoryUpkeep::new(published.keyspace.clone(), config.memory_budget_bytes);
        // The first list must know whether the files fit into memory.
        of_memory.step()?;
        let mut of_stores = StoreUpkeep::new(published.clone(), registry.clone());
        let step = move || of_memory.step().and_then(|()| of_stores.step());
        let key_counts = repeat("key-counts", KEY_COUNTS_INTERVAL, Box::new(step))?;
        let mut scrub = repair::Scrub::new(config, published.clone(), raft.clone());
        let scrub = (medium != Medium::Memory)
            .then(|| repeat("scrub", repair::SCRUB_STEP_INTERVAL, Box::new(move || scrub.step())))
            .transpose()?;
        let parts = net::Parts {
            config,
            published: &published,
            registry,
            raft: &raft,
            wal: storage.wal.clone(),
            ring_bytes: memory.ring_bytes,
            disk: disk.clone(),
            drains: medium != Medium::Memory,
            certificates,
            asked: Mutex::new(Some(asked)),
            is_new_cluster,
            founders,
            peer_monitor: Mutex::new(Some(peer_monitor)),
            on_fatal: on_fatal.clone(),
            on_removed,
        };
        let (net, publication, console) = net::start(parts).map_err(thread_failed)?;
        // This cannot fail: nobody else sets it.
        let _ = peer_http.set(Box::new(net.connection_handover()));
        // As in etcd, a member that waits for others answers health checks, so that nobody restarts it.
        for_operators.open(&net);
        start_log.follow(catching_up(raft.clone(), published.clone()));
        let serve_clients = for_clients.open_early(&net);
        net::wait_published(config, &published, &publication)?;
        if published.role() != members::Role::Voter {
            start_log.wait_for("the disk, to take the log of the leader");
            wait_for_raft(raft.wait_promotable());
        }
        // A majority of members runs by now, which this comparison needs.
        if let Some(held) = held {
            start_log.wait_for("the hashes of the other members, for the initial corruption check");
            compare_at_start(held, &published, &raft, config.election)?;
        }
        let timers = scrub.into_iter().chain([key_counts, upkeep, disk_space]).collect();
        drop(start_log);
        tracing::info!("ready to serve client requests");
        published.diagnosis.note_serving();
        serve_clients();
        // Testcontainers waits for this line of etcd.
        tracing::info!(service = "", status = "SERVING", "grpc service status changed");
        if let Some(console) = console {
            console.set_ready();
        }
        tracing::info!(
            "local-member-id" = format!("{member_id:x}"),
            "listen-peer-urls" = ?texts(&config.listen_peer),
            "advertise-client-urls" = ?texts(&config.advertise_client),
            "listen-client-urls" = ?texts(&config.listen_client),
            "listen-metrics-urls" = ?texts(&config.listen_metrics),
            "now serving peer/client/metrics"
        );
        Ok(Self { net, timers, raft, wal_thread, apply_thread, keyspace: storage.keyspace, _lock: lock })
    }

    /// The take-over from which the state comes.
    #[cfg(feature = "rocksdb")]
    pub(crate) fn origin(&self) -> daymark_storage::Result<Option<members::Origin>> {
        let row = self.keyspace.meta(daymark_state::apply::state::members::ORIGIN)?;
        Ok(row.and_then(|row| members::Origin::decode(&row)))
    }

    /// Stops the member. Running client calls get a limited time to finish, and new ones are refused. The backend is
    /// flushed, so that the next start has nothing to replay.
    pub fn stop(self) {
        tracing::info!("closing etcd server");
        self.keyspace.backend().stop_waiting();
        let linger = wait_for_raft(self.raft.retire());
        let retired = Instant::now();
        let mut fine = self.net.stop();
        std::thread::sleep(linger.saturating_sub(retired.elapsed()));
        self.timers.into_iter().for_each(timer::Running::stop);
        // Another member may need the log to catch up. Without the log, that member would need the whole state.
        if self.raft.is_alone()
            && let Err(error) = release_log(&self.keyspace, &self.raft)
        {
            tracing::error!(%error, "the log is not released; the next start reads more of it");
        }
        wait_for_raft(self.raft.stop());
        for thread in [self.apply_thread, self.wal_thread] {
            fine &= thread.join().is_ok();
        }
        if let Err(error) = self.keyspace.flush() {
            tracing::error!(%error, "the state is not flushed; the next start replays the log");
        }
        self.keyspace.merges().stop();
        // The data directory must still be locked.
        self.keyspace.close_replaced();
        if !fine {
            tracing::error!("a thread had panicked");
        }
        tracing::info!("closed etcd server");
    }
}

/// What a member without a log waits for, to learn who the other members are.
fn source_of_members(config: &Config) -> String {
    match &config.discovery {
        Some(Discovery::Service(service)) => {
            format!("all founders to register with {}", service.client.endpoints.join(","))
        }
        Some(Discovery::Dns(records)) => format!("the SRV records of {} and their addresses", records.domain),
        None => PEERS.to_owned(),
    }
}

/// Describes how far a member with a leader has caught up. Without a leader, `PeerMonitor` logs whom it waits for.
fn catching_up(raft: Handle, published: Arc<Published>) -> impl Fn() -> Option<String> + Send {
    move || {
        let status = raft.status();
        let leader = status.leader?;
        let leader = published.member_name(leader).unwrap_or_else(|| format!("{leader:x}"));
        let (applied, last) = (published.applied_index(), status.last_index.unwrap_or(0));
        Some(format!(
            "this member to catch up with the leader {leader}: entry {applied} is applied, {last} is in the log"
        ))
    }
}

/// Flushes the state, and waits for a moment until raft has released the log up to that point.
fn release_log(keyspace: &Keyspace, raft: &Handle) -> daymark_storage::Result<()> {
    keyspace.flush()?;
    let Some(durable) = keyspace.durable_applied()? else { return Ok(()) };
    let begun = Instant::now();
    while raft.released_log() < Some(durable) && begun.elapsed() < RELEASE_WAIT_MAX {
        // This repeats, because raft ignores the request while it is busy with an earlier one.
        raft.release_log(durable);
        std::thread::sleep(RELEASE_WAIT_INTERVAL);
    }
    Ok(())
}

/// The first half of the check behind the gate `InitialCorruptCheck`, before any entry is applied.
fn hashes_at_start(stores: &[Store]) -> Result<Vec<HashAtStart>, StartError> {
    tracing::info!(
        revision = stores[0].open()?.keyspace.current_revision(),
        tenants = stores.len() - 1,
        "starting initial corruption check; reading all records, which takes a while if there are many"
    );
    let hash = |store: &Store| {
        let published = store.open()?;
        corruption::hash_at_start(&published).map_err(|error| {
            let failure = Failure::from(error);
            StartError { kind: failure.cause, ..check_failed(published.member_id, failure.facts) }
        })
    };
    stores.iter().map(hash).collect()
}

/// The second half of that check, before clients are served.
fn compare_at_start(
    held: Vec<HashAtStart>,
    zero: &Published,
    raft: &Handle,
    election: Duration,
) -> Result<(), StartError> {
    let runtime = current_thread_runtime().map_err(|error| StartError::new(error, "start the member again"))?;
    let timeout = limits::HASH_WAIT + 2 * election;
    let compared = runtime.block_on(corruption::compare_at_start(held, zero, raft, timeout));
    compared.map_err(|why| check_failed(zero.member_id, why))
}

fn check_failed(member_id: u64, why: impl fmt::Display) -> StartError {
    let replace = remedies::replace_members(&[("this member".into(), format!("{member_id:x}"))]);
    let remedy = format!(
        "start the other members, too. Only if they serve without this one, {replace}. Otherwise keep all data \
         directories"
    );
    StartError::new(format!("the initial corruption check failed: {why}"), remedy)
}

/// Blocks until raft has done a step of the start or the stop. The step is skipped if the system refuses a runtime.
fn wait_for_raft<T: Default>(step: impl Future<Output = T>) -> T {
    let runtime = current_thread_runtime().inspect_err(|error| tracing::error!(%error, "cannot wait for raft"));
    runtime.map(|runtime| runtime.block_on(step)).unwrap_or_default()
}

/// The addresses of members in the replicated list.
fn addresses(published: &Arc<Published>) -> Addresses {
    let published = published.clone();
    Arc::new(move || published.peer_urls())
}

/// Opens TLS for clients, if a listener needs it and `is_due` accepts the source of the certificate. Certificate
/// files are read before the data directory is changed. A certificate that the member creates itself comes later,
/// because it is stored in that directory.
fn open_tls(config: &Config, is_due: impl Fn(&CertificateSource) -> bool) -> Result<Option<Arc<Tls>>, StartError> {
    let options = config.client_tls.as_ref().filter(|options| config.needs_tls() && is_due(&options.certificate));
    Ok(options.map(Tls::open).transpose()?)
}

fn refuse_if_removed(published: &Published) -> Result<(), StartError> {
    if published.was_removed() { Err(identity::removed(published.member_id)) } else { Ok(()) }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// The number of cores in effect: the configured one, or else that of the machine.
pub fn cores(config: &Config) -> usize {
    config.cores.map_or_else(daymark_storage::cores::count, usize::from)
}

/// Applies the configured number of cores to the whole process, including a take-over or a repair before the start.
pub fn assume_cores(config: &Config) {
    if let Some(cores) = config.cores {
        daymark_storage::cores::assume(cores);
    }
}

/// The number of net threads: the configured one, or else one for two cores. A small host has one for each core but one.
pub fn net_threads(config: &Config) -> usize {
    match config.net_threads {
        0 => {
            let of_memory = (machine::memory_bytes() / MEMORY_BYTES_PER_NET_THREAD) as usize;
            let of_small_host = (cores(config) - 1).clamp(1, SMALL_HOST_NET_THREADS);
            (cores(config) / 2).min(of_memory).clamp(of_small_host, LARGE_HOST_NET_THREADS)
        }
        given => given,
    }
}

/// The memory budget in effect, in bytes: the configured one, or else a default that depends on the machine's memory.
pub fn memory_budget(config: &Config) -> u64 {
    limits::memory_budget(config.memory_budget_bytes, machine::memory_bytes())
}

fn fatal(on_fatal: &OnFatal, part: &'static str) -> Box<dyn FnOnce(Failure) + Send> {
    let on_fatal = on_fatal.clone();
    Box::new(move |failure| on_fatal(failure.in_part(part)))
}

/// Raft also ends when another member reports that this one was removed.
fn raft_ended(on_fatal: &OnFatal, on_removed: &OnFatal) -> Box<dyn FnOnce(End) + Send> {
    let (failed, removed) = (fatal(on_fatal, "raft"), on_removed.clone());
    Box::new(move |end| match end {
        End::Removed { .. } => removed(end.to_string().into()),
        End::Failed { facts, storage } => {
            failed(Failure { facts, cause: storage.map_or(Cause::Other, |error| Failure::from(error).cause) });
        }
    })
}

pub(crate) fn current_thread_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}
