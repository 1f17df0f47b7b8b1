//! Starts a member's net threads. These threads serve the connections of clients. The member calls [`start`] after its
//! storage and Raft have started. Each net thread gets its own [`Frontend`], the object that answers the thread's
//! requests.
//!
//! The first net thread also runs the tasks of which a member has only one instance. These tasks publish (replicate
//! through Raft) the member's name and client URLs, answer the requests of other members, expire leases, and run
//! automatic compactions and corruption checks.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc as std_mpsc;
use std::time::{Duration, UNIX_EPOCH};

use daymark_core::command::{FounderName, MemberAttributes};
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::limits;
use daymark_core::memory::Use;
use daymark_core::metrics::Metrics;
use daymark_core::status;
use daymark_net::traces::Tracer;
use daymark_net::{NetOptions, NetThreads};
use daymark_raft::Handle;
use daymark_state::apply::registry::Registry;
use daymark_state::auth::password::Passwords;
use daymark_state::published::Published;
use daymark_state::watch::Options as WatchOptions;
use daymark_state::watch::gauges::WatchGauges;
use daymark_storage::disk::Disk;
use daymark_storage::wal::Wal;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::certificates::OwnCertificates;
use super::console::Console;
use super::initial_auth::InitialAuth;
use super::own_address::OwnAddress;
use super::report::Reporter;
use super::sampling;
use super::{LARGE_HOST_CORES, LEASE_CHECKPOINT_INTERVAL, PUBLISH_RETRY_PAUSE};
use super::{cores, metrics, storage, texts};
use crate::background::formats::Formats;
use crate::background::peer_monitor::PeerMonitor;
use crate::background::{full_leader, lessor};
use crate::bootstrap::identity;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;
use crate::config::gates::Gate;
use crate::config::requests::Settings;
use crate::frontend::{Frontend, Shared, SharedWork};
use crate::jobs::supervisor::Supervisor;
use crate::peers::HashSource;
use crate::peers::serve::Question;
use crate::tenants::router::Router;
use crate::tenants::{self, Tenants};

/// What the net threads need from the rest of the member.
pub(super) struct Parts<'a> {
    pub(super) config: &'a Config,
    /// The member's applied state, which all threads can read. It also holds the mailboxes. A mailbox is the queue in
    /// which one net thread receives replies and watch events. `start` starts one net thread for each mailbox.
    pub(super) published: &'a Arc<Published>,
    pub(super) registry: Arc<Registry>,
    pub(super) raft: &'a Handle,
    /// The write-ahead log, for its metrics.
    pub(super) wal: Wal,
    /// How many bytes of recent events are kept in memory for watchers that fall behind.
    pub(super) ring_bytes: u64,
    /// The file system, for the temporary files of snapshots that clients ask for.
    pub(super) disk: Arc<dyn Disk>,
    /// Whether a shutdown gives running calls time to finish.
    pub(super) drains: bool,
    pub(super) certificates: OwnCertificates,
    /// Receives the requests from other members, except Raft messages. The first net thread takes the receiver and
    /// leaves `None`.
    pub(super) asked: Mutex<Option<mpsc::Receiver<Question>>>,
    /// Whether this is the first start of an initial member of a new cluster.
    pub(super) is_new_cluster: bool,
    /// The other members of the initial cluster if this member starts a new cluster; otherwise empty.
    pub(super) founders: Vec<FounderName>,
    /// The task that monitors the other members. The first net thread takes it, leaving `None`, and runs it.
    pub(super) peer_monitor: Mutex<Option<PeerMonitor>>,
    /// Called after a fatal error.
    pub(super) on_fatal: OnFatal,
    /// Called when this member has been removed from the cluster.
    pub(super) on_removed: OnFatal,
}

/// Receives one result: `Ok` once the name and the client URLs of this member are published, or the error that
/// prevented their publication.
pub(super) type Publication = std_mpsc::Receiver<Result<(), Error>>;

/// Starts the net threads. The first one publishes the name and client URLs of this member as soon as there is a
/// leader. Returns the threads, the receiver for [`wait_published`], and the web console if it is enabled.
pub(super) fn start(parts: Parts<'_>) -> std::io::Result<(NetThreads, Publication, Option<Arc<Console>>)> {
    let Parts { config, published, raft, asked, peer_monitor, on_removed, certificates, .. } = parts;
    let net_threads = published.mailboxes.len();
    let settings = Settings {
        max_request_bytes: config.max_request_bytes,
        response_bytes_max: limits::RESPONSE_BYTES_MAX,
        max_txn_ops: config.max_txn_ops,
        // Only the memory limit of the moment applies.
        delete_memory_bytes_max: u64::MAX,
        election: config.election,
        quota_bytes: config.quota_backend_bytes.map_or(-1, |bytes| bytes as i64),
        bcrypt_cost: config.bcrypt_cost,
        revokes_first: config.gates.is_enabled(Gate::PriorityRequest),
        learners_max: config.learners_max,
        strict_changes: config.strict_changes,
    };
    let checkpoints = config.gates.is_enabled(Gate::LeaseCheckpoint).then_some(LEASE_CHECKPOINT_INTERVAL);
    let lessor = lessor::Lessor::with_checkpoints(published.clone(), config.election, checkpoints);
    let shared = Arc::new(Shared {
        published: published.clone(),
        raft: raft.clone(),
        settings: Arc::new(settings),
        lessor,
        passwords: Passwords::for_cores(cores(config)),
        snapshots: Arc::new(storage::snapshots(config, parts.disk.clone(), parts.registry.clone())),
        work: SharedWork::default(),
        on_fatal: parts.on_fatal.clone(),
    });
    let auto_compaction = config.auto_compaction;
    let of_records = config.corrupt_check_interval.map(|interval| (interval, HashSource::Records));
    let of_kept = config
        .gates
        .is_enabled(Gate::CompactHashCheck)
        .then_some((config.compact_hash_check_interval, HashSource::Kept));
    let corruption_checks: Vec<_> = of_records.into_iter().chain(of_kept).collect();
    let trusts_proxies = !config.tenants.proxy_names.is_empty();
    let of_tenants = tenants::Options { checkpoints, kamaji: config.tenants.kamaji, trusts_proxies };
    let initial_auth = config.root_password.clone().map(|password| InitialAuth {
        password,
        tenants: parts.registry.clone(),
        is_founding: parts.is_new_cluster,
    });
    let tenants = Tenants::new(shared.clone(), parts.registry, of_tenants);
    let watched: Arc<[Arc<WatchGauges>]> = (0..net_threads).map(|_| Arc::default()).collect();
    let reporter = Reporter {
        address: OwnAddress::of(config),
        shared: shared.clone(),
        tenants: tenants.clone(),
        watched: watched.clone(),
        certificates: certificates.clone(),
        start_unix_secs: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(),
    };
    let status: Arc<status::Source> = {
        let reporter = reporter.clone();
        Arc::new(move |audience| reporter.status(audience))
    };
    published.diagnosis.follow_status(&status);
    let source = metrics::source(reporter.clone(), parts.wal.clone(), config.gates);
    let admission = shared.work.top.admission.clone();
    let metrics = Metrics::of_member(net_threads, config.metrics_extensive, source, admission, Some(status));
    let console = (!config.listen_console.is_empty()).then(|| Console::new(reporter.clone()));
    let sampled = (metrics.clone(), parts.wal.clone());
    let attributes = MemberAttributes {
        id: published.member_id,
        name: config.name.clone(),
        client_urls: texts(&config.advertise_client),
        founders: parts.founders,
    };
    let is_new_cluster = parts.is_new_cluster;
    let (joined, publication) = std_mpsc::sync_channel(1);
    let watch = WatchOptions {
        ring_bytes_max: parts.ring_bytes as usize,
        fragment_bytes: config.max_request_bytes + limits::MESSAGE_OVERHEAD_BYTES,
        backlog_bytes_max: Use::UnreadEvents.bytes_per_thread(net_threads),
        progress_interval: config.watch_progress_interval,
    };
    let options = NetOptions {
        answers: published.responses.clone(),
        tenant_domains: config.tenants.domains.clone().into(),
        proxy_names: config.tenants.proxy_names.clone(),
        threads: net_threads,
        host: raft.host().filter(|_| config.shares_core && cores(config) < LARGE_HOST_CORES),
        adapts_policy: config.shares_core,
        transport: config.transport,
        txn_ops_max: config.max_txn_ops,
        warning_unary_request: config.warning_unary_request,
        warning_apply: config.warning_apply,
        cors: config.cors.clone(),
        host_whitelist: config.host_whitelist.clone(),
        gateway: config.gateway,
        console: console.as_ref().map(|console| console.options(config)),
        grace: if parts.drains { shared.settings.request_timeout() } else { Duration::ZERO },
        tls: certificates.clients.clone(),
        tracer: config.tracing.is_enabled.then(|| Tracer::start(&config.tracing.options, &config.name)).transpose()?,
    };
    let net = NetThreads::start(options, metrics, move |number| {
        let frontend = Frontend::new(shared.clone(), number, watch.clone(), Rc::new(daymark_core::threads::pool()));
        tokio::task::spawn_local(frontend.clone().run());
        tokio::task::spawn_local(frontend.clone().check_streams(watched[number].clone()));
        let router = Router::new(frontend.clone(), tenants.clone());
        tokio::task::spawn_local(router.clone().run());
        if number == 0 {
            let supervisor = Supervisor { router: router.clone(), auto_compaction, is_supervised: |_| true };
            tokio::task::spawn_local(join_and_maintain(
                supervisor.clone(),
                attributes.clone(),
                is_new_cluster,
                initial_auth.clone(),
                joined.clone(),
            ));
            if let Some(asked) = asked.lock().take() {
                tokio::task::spawn_local(router.clone().answer_members(asked));
            }
            tokio::task::spawn_local(sampling::keep_samples(reporter.clone(), sampled.0.clone(), sampled.1.clone()));
            tokio::task::spawn_local(daymark_core::metrics::memory::time_waits());
            tokio::task::spawn_local(sampling::note_leaders(shared.clone(), attributes.name.clone()));
            if let Some(peer_monitor) = peer_monitor.lock().take() {
                tokio::task::spawn_local(peer_monitor.run());
            }
            tokio::task::spawn_local(full_leader::run(shared.published.clone(), shared.raft.clone()));
            tokio::task::spawn_local(certificates.clone().watch_expiry());
            tokio::task::spawn_local(end_when_removed(shared.published.clone(), on_removed.clone()));
            for (interval, source) in corruption_checks.iter().copied() {
                tokio::task::spawn_local(supervisor.clone().compare_regularly(interval, source));
            }
        }
        router
    })?;
    Ok((net, publication, console))
}

/// Waits until the name and client URLs of this member are published. There is no timeout, because the cluster may lack
/// a quorum until other members start.
pub(super) fn wait_published(
    config: &Config,
    published: &Published,
    publication: &Publication,
) -> Result<(), StartError> {
    match publication.recv() {
        Ok(Ok(())) => {
            let (member, cluster) = (format!("{:x}", published.member_id), format!("{:x}", published.cluster_id));
            let (name, client_urls) = (&config.name, texts(&config.advertise_client));
            tracing::info!(member, cluster, name, ?client_urls, "published local member to cluster through raft");
            Ok(())
        }
        Ok(Err(error)) => Err(StartError::new(format!("publishing this member failed: {error}"), "start it again")),
        Err(_) => Err(StartError::new("a net thread ended while it started", "see the log lines above")),
    }
}

/// Joins the cluster, and then does the periodic work that needs the services.
async fn join_and_maintain(
    supervisor: Supervisor,
    attributes: MemberAttributes,
    is_new_cluster: bool,
    initial_auth: Option<InitialAuth>,
    joined: std_mpsc::SyncSender<Result<(), Error>>,
) {
    let frontend = supervisor.router.zero.clone();
    let Shared { published, raft, settings, on_fatal, .. } = &*frontend.shared;
    let Frontend { reader, pool, proposer, .. } = &*frontend;
    let formats = Formats { published, raft, reader, pool, proposer, election: settings.election };
    let publication = join_cluster(&frontend, &attributes, initial_auth).await;
    if is_new_cluster
        && publication.is_ok()
        && let Err(error) = formats.begin_with_newest().await
    {
        tracing::info!(%error, "the format of the data will be raised when a feature needs it");
    }
    // The receiver is gone only if the start was given up.
    let _ = joined.send(publication);
    tokio::join!(supervisor.run(), frontend.follow_quota(), async { on_fatal(formats.run().await.into()) });
}

/// Stops a member that has applied its own removal, after its clients have had time to receive the answer.
async fn end_when_removed(published: Arc<Published>, on_removed: OnFatal) {
    while !published.was_removed() {
        published.activity.pause(limits::STREAM_CHECK_INTERVAL).await;
    }
    tokio::time::sleep(daymark_raft::limits::REMOVED_GRACE).await;
    on_removed(identity::removed(published.member_id).to_string().into());
}

/// Waits until this member has applied what the cluster knows, and publishes its name and client URLs. Tries as often
/// as needed.
async fn join_cluster(
    frontend: &Frontend,
    attributes: &MemberAttributes,
    initial_auth: Option<InitialAuth>,
) -> Result<(), Error> {
    frontend.reader.wait_joined().await?;
    if let Some(initial_auth) = initial_auth {
        initial_auth.establish(frontend).await?;
    }
    loop {
        match frontend.publish_attributes(attributes).await {
            Err(error) if error != Error::Stopped => {
                tracing::warn!(%error, "failed to publish local member to cluster through raft, to be tried again");
                tokio::time::sleep(PUBLISH_RETRY_PAUSE).await;
            }
            joined => return joined,
        }
    }
}
