//! Writes the Prometheus metrics that describe the member as a whole: raft, cluster, data, disk, watchers and
//! bookmarks. A bookmark stores how far a client has processed the events of a key range. Each value is read from the
//! component that maintains it when `/metrics` is scraped. The metrics of requests and connections are not here: the
//! threads that serve clients count those themselves.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::{Bookmark, Lag, bookmark::State};
use daymark_core::machine::unix_secs;
use daymark_core::metrics::exposition::{Exposition, Labels};
use daymark_core::metrics::{HistogramSample, MemberMetrics, memory};
use daymark_core::version::{CLUSTER_VERSION, ETCD_VERSION};
use daymark_diagnostics::health::peers;
use daymark_diagnostics::health::root_password;
use daymark_diagnostics::health::survey::TAKING_OVER;
use daymark_state::apply::state::bookmarks::rows::Listing;
use daymark_state::published::members::Role;
use daymark_state::published::{DiskSpace, Published};
use daymark_state::watch::gauges::WatchGauges;
use daymark_storage::wal::{Wal, WalStats};

use super::certificates::OwnCertificates;
use super::own_address::OwnAddress;
use super::{sampling, tenant_metrics, traffic};
use crate::config::gates::FeatureGates;
use crate::frontend::Shared;
use crate::tenants::Tenants;

/// Returns the function that writes all of these metrics at each scrape. `watched` has the watch statistics of each
/// thread that serves clients, and `gates` are the settings of `--feature-gates`.
pub(super) fn source(
    shared: Arc<Shared>,
    tenants: Arc<Tenants>,
    wal: Wal,
    watched: Arc<[Arc<WatchGauges>]>,
    address: OwnAddress,
    gates: FeatureGates,
    certificates: OwnCertificates,
) -> MemberMetrics {
    Arc::new(move |metrics, out| {
        let published = &shared.published;
        raft(&shared, out);
        cluster(&shared, out);
        // If there are users, only they may know the addresses of members. Causes and remedies contain addresses, too.
        diagnosis(&shared, &address, !published.auth.load().is_enabled(), out);
        features(&gates, out);
        data(published, out);
        disk(&shared, &wal, out);
        let tenants = tenant_metrics::list(&tenants);
        watchers(&watched, tenant_metrics::watchers(&tenants), out);
        let records = published.keyspace.history_records_read();
        out.counter("daymark_watch_records_read_total", "records read for watchers that were behind", records);
        caches(published, out);
        bookmarks(published, out);
        tenant_metrics::expose(&tenants, published.is_auth_enabled(), out);
        published.counters.expose(metrics, out);
        published.failures.expose(out);
        published.promotions.expose(out);
        out.gauge("etcd_server_quota_backend_bytes", "size limit of the data", shared.settings.quota_bytes);
        out.counter("etcd_debugging_server_lease_expired_total", "expired leases", shared.lessor.expired());
        out.counter("etcd_debugging_lease_renewed_total", "renewed leases", shared.lessor.renewed());
        certificates.expose(out);
        certificates.expose_refusals(out);
        out.counter("daymark_log_lines_dropped_total", "dropped log lines", crate::logging::dropped_lines());
    })
}

fn caches(published: &Published, out: &mut Exposition) {
    let usage = published.keyspace.caches().usage();
    out.gauge("daymark_key_index_bytes", "memory of the key indexes of all stores", usage.index_bytes);
    out.gauge(
        "daymark_key_index_too_large",
        "stores whose key index exceeds the memory budget",
        usage.stores_too_large,
    );
    out.gauge("daymark_value_cache_bytes", "memory of the cached values of all stores", usage.value_bytes);
}

fn raft(shared: &Shared, out: &mut Exposition) {
    let (raft, applied) = (shared.raft.status(), shared.published.applied_index());
    let committed = raft.committed_index.unwrap_or(0);
    out.gauge("etcd_server_has_leader", "whether a leader exists", u8::from(raft.leader.is_some()));
    out.gauge("etcd_server_is_leader", "whether this member is the leader", u8::from(raft.is_leader));
    out.gauge(
        "etcd_server_is_learner",
        "whether this member is a learner",
        u8::from(shared.published.role() != Role::Voter),
    );
    out.counter("etcd_server_leader_changes_seen_total", "leader changes seen", raft.leader_changes_seen);
    out.gauge("etcd_server_proposals_committed_total", "committed log index", committed);
    out.gauge("etcd_server_proposals_applied_total", "applied log index", applied);
    out.gauge("daymark_raft_last_index", "index of the newest log entry", applied.max(raft.last_index.unwrap_or(0)));
    let pending = committed.saturating_sub(applied);
    out.gauge("etcd_server_proposals_pending", "committed log entries that are not applied yet", pending);
    let installing = u8::from(shared.raft.is_installing());
    out.gauge("etcd_server_snapshot_apply_in_progress_total", "snapshots that are being installed", installing);
    traffic::expose(shared.published.member_id, &shared.raft.peer_traffic(), out);
}

fn cluster(shared: &Shared, out: &mut Exposition) {
    let published = &shared.published;
    let id = format!("{:x}", published.member_id);
    out.gauges("etcd_server_id", "id of this member").row(&[("server_id", &id)], 1);
    out.gauges("etcd_server_version", "version of the API").row(&[("server_version", &ETCD_VERSION)], 1);
    out.gauges("etcd_cluster_version", "version of the cluster").row(&[("cluster_version", &CLUSTER_VERSION)], 1);
    // As in etcd, this member is one of them.
    let mut known = out.gauges("etcd_network_known_peers", "members of the cluster");
    let list = published.members.load();
    // Replicas do not connect to each other, and alerts compare this with the connected peers.
    let is_apart = |other: u64| {
        other != published.member_id && published.role() == Role::Replica && list.replicas.contains(&other)
    };
    for member in list.members.iter().filter(|member| !is_apart(member.id)) {
        known.row(&[("Local", &id), ("Remote", &format_args!("{:x}", member.id))], 1);
    }
    let mut alarms = out.gauges("etcd_debugging_server_alarms", "active alarms");
    for alarm in published.alarms.load().iter() {
        let member_id = format!("{:x}", alarm.member_id);
        alarms.row(&[("alarm_type", &alarm.alarm().as_str_name()), ("server_id", &member_id)], 1);
    }
}

/// A replica tells its own lag. The leader tells what each replica lacks, which also covers those that are down.
fn replicas(shared: &Shared, out: &mut Exposition) {
    let (published, raft) = (&shared.published, &shared.raft);
    let is_replica = published.role() == Role::Replica;
    out.gauge("daymark_member_is_replica", "whether this member is a replica", u8::from(is_replica));
    if is_replica {
        let daymark_raft::Lag { entries, time } = raft.lag();
        out.gauge(
            "daymark_replica_lag_seconds",
            "how long ago this replica was last known to be current",
            time.as_secs_f64(),
        );
        out.gauge(
            "daymark_replica_lag_entries",
            "committed log entries that this replica knows it has not applied",
            entries,
        );
    }
    let committed = raft.status().committed_index.unwrap_or(0);
    let mut lacking =
        out.gauges("daymark_replica_missing_entries", "on the leader: committed log entries that a replica lacks");
    for id in &published.members.load().replicas {
        if let Some(matched) = raft.matched_index(*id) {
            lacking.row(&[("id", &format_args!("{id:x}"))], committed.saturating_sub(matched));
        }
    }
}

/// `daymark status` reads these metrics when gRPC fails: before the member serves, or if a login finds no quorum.
/// `is_open` says whether the reader may know the addresses of members.
pub(super) fn diagnosis(shared: &Shared, address: &OwnAddress, is_open: bool, out: &mut Exposition) {
    let published = &shared.published;
    let cluster_id = format!("{:x}", published.cluster_id);
    out.gauges("daymark_member_info", "this member")
        .row(&[("name", &address.name), ("version", &daymark_core::version::VERSION), ("cluster_id", &cluster_id)], 1);
    replicas(shared, out);
    super::repair::expose(out);
    let is_ignored =
        shared.work.is_root_password_applied.load(Ordering::Relaxed) && !published.auth.load().is_enabled();
    out.gauge(root_password::IGNORED, "1: a root password is set, but the store is open", u8::from(is_ignored));
    let log = published.diagnosis.log_health(Instant::now());
    out.gauge("daymark_log_is_full", "1: the disk has no space for the next segment of the log", u8::from(log.is_full));
    out.gauge("daymark_log_unsynced_entries", "entries and votes that are not durable yet", log.unsynced_entries);
    let stalled = log.stalled_for.as_secs_f64();
    out.gauge("daymark_log_stalled_seconds", "how long these have waited while none became durable", stalled);
    let is_blocked = u8::from(shared.raft.is_blocked_by_disk());
    out.gauge("daymark_blocked_by_disk", "1: this member refuses requests because a disk hangs", is_blocked);
    let sync_secs = shared.work.samples.recent_sync_secs().unwrap_or(0.0);
    out.gauge(
        "daymark_log_recent_sync_seconds",
        "mean duration of the syncs of the log in 5 recent seconds",
        sync_secs,
    );
    shared.work.top.troubles.expose(tokio::time::Instant::now(), out);
    shared.work.top.admission.expose(Instant::now(), out);
    memory::expose(out);
    out.gauge(
        peers::RECENT_ELECTIONS,
        "new leaders seen in the last 15 minutes",
        sampling::recent_elections(published),
    );
    // With more members, the others report that they cannot connect.
    if let [only] = &published.known_members()[..] {
        let is_unserved = u8::from(!only.peer_ur_ls.iter().any(|url| address.may_serve(url)));
        out.gauge(peers::PEER_URL_UNSERVED, "1: this lone member does not listen at its listed peer URLs", is_unserved);
    }
    let serving = u8::from(published.diagnosis.is_serving());
    out.gauge("daymark_member_serving", "0: this member still waits for its cluster", serving);
    if address.has_taken_over {
        out.gauge(TAKING_OVER, "1: this member is taking over etcd's data; 0: it has finished", 0);
    }
    let asked = published.diagnosis.asked_for(Instant::now()).as_secs();
    out.gauge("daymark_peer_strangers_asking_seconds", "how long non-members have kept asking for the members", asked);
    let mut members = out.gauges("daymark_cluster_member", "members of the cluster; 0: it has never served");
    for member in published.known_members() {
        let (id, role) = (format!("{:x}", member.id), published.members.load().role(&member).name());
        let urls = if is_open { member.client_ur_ls.join(",") } else { String::new() };
        let labels: Labels<'_> = &[("id", &id), ("name", &member.name), ("role", &role), ("client_urls", &urls)];
        members.row(labels, u8::from(!member.client_ur_ls.is_empty()));
    }
    let mut unreachable = out.gauges("daymark_peer_unreachable", "members that this one failed to reach, and why");
    for peer in shared.raft.unreachable().into_iter().filter(|peer| published.member_name(peer.member_id).is_some()) {
        let (kind, (cause, remedy)) = match peer.is_of_other_cluster {
            true => ("other-cluster", published.diagnosis.other_cluster(peer.member_id).unwrap_or_default()),
            false if peer.is_one_way => ("one-way", (peer.why, String::new())),
            false => ("no-connection", (peer.why, String::new())),
        };
        let (cause, remedy) = if is_open { (cause, remedy) } else { Default::default() };
        let id = format!("{:x}", peer.member_id);
        unreachable.row(&[("id", &id), ("kind", &kind), ("cause", &cause), ("remedy", &remedy)], 1);
    }
    let mut too_far =
        out.gauges("daymark_quorum_too_far_seconds", "a round trip that is too long for the election timeout");
    if let Some(found) = shared.raft.too_far() {
        too_far.row(&[("cause", &found.to_string())], found.round_trip.as_secs_f64());
    }
}

fn features(gates: &FeatureGates, out: &mut Exposition) {
    let mut features = out.gauges("etcd_server_feature_enabled", "feature gates: 1 is open");
    let groups = [("AllAlpha", "ALPHA", false), ("AllBeta", "BETA", false)];
    for (name, stage, open) in groups.into_iter().chain(gates.all().map(|(gate, open)| (gate.name, gate.stage, open))) {
        features.row(&[("name", &name), ("stage", &stage)], u8::from(open));
    }
}

fn data(published: &Published, out: &mut Exposition) {
    let keyspace = &published.keyspace;
    out.gauge("etcd_debugging_mvcc_current_revision", "current revision", keyspace.current_revision());
    out.gauge("etcd_debugging_mvcc_compact_revision", "compact revision", keyspace.compact_revision());
    out.gauge("etcd_debugging_auth_revision", "revision of users and roles", published.auth.load().revision());
    // The keys are counted after the start, so their number may not be known yet.
    if let Some(keys) = keyspace.key_count() {
        out.gauge("etcd_debugging_mvcc_keys_total", "keys", keys);
    }
    let data_bytes = published.size.data_bytes();
    out.gauge("etcd_mvcc_db_total_size_in_bytes", "size that counts against the quota", data_bytes);
    out.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "size in use", data_bytes);
    out.gauge("daymark_history_bytes", "size that a compaction would free", keyspace.usage().history_bytes);
    out.gauge("daymark_state_files_bytes", "size of the database's files", published.size.file_bytes(keyspace));
    out.gauge("daymark_format_version", "format of the keyspace", u64::from(keyspace.format()));
    let durations = &published.durations;
    out.histogram("etcd_mvcc_hash_duration_seconds", "duration of hashing all data", &durations.hash.lock().sample());
    let sample = durations.hash_rev.lock().sample();
    out.histogram("etcd_mvcc_hash_rev_duration_seconds", "duration of hashing the keys at a revision", &sample);
}

fn disk(shared: &Shared, wal: &Wal, out: &mut Exposition) {
    let (published, stats) = (&shared.published, wal.stats());
    // Not every file system reports its free space.
    if let Some(free) = Some(published.free_bytes()).filter(|bytes| *bytes < u64::MAX) {
        out.gauge("daymark_disk_free_bytes", "free disk space", free);
    }
    out.gauge("daymark_disk_reserve_bytes", "free disk space below which writes are refused", reserve_bytes(published));
    let refused = u8::from(published.disk_space() != DiskSpace::Ok);
    out.gauge("daymark_disk_writes_refused", "1: this member refuses writes because the disk is full", refused);
    let syncs = bucket_histogram(&stats.sync_buckets, stats.sync_total);
    out.histogram("etcd_disk_wal_fsync_duration_seconds", "duration of syncs of the log", &syncs);
    let writes = bucket_histogram(&stats.write_buckets, stats.write_total);
    out.histogram("etcd_disk_wal_write_duration_seconds", "duration of writes to the log", &writes);
    out.gauge("etcd_disk_wal_write_bytes_total", "bytes written to the log", stats.bytes_written_total);
    let (defrag, snapshot) = (published.durations.defrag.lock().sample(), published.durations.snapshot.lock().sample());
    out.gauge(
        "etcd_disk_defrag_inflight",
        "whether a defragmentation runs",
        u8::from(shared.work.defragmentations.is_busy()),
    );
    out.histogram("etcd_disk_backend_defrag_duration_seconds", "duration of defragmentations", &defrag);
    out.histogram("etcd_disk_backend_snapshot_duration_seconds", "duration of snapshots for clients", &snapshot);
}

/// The free space of the data directory below which writes are refused.
pub(super) fn reserve_bytes(published: &Published) -> u64 {
    daymark_core::limits::disk_reserves(published.volume_bytes()).0
}

/// `in_tenants` and `behind_in_tenants` count watchers that `watched` lacks.
fn watchers(watched: &[Arc<WatchGauges>], [in_tenants, behind_in_tenants]: [u64; 2], out: &mut Exposition) {
    let sum = |gauge: fn(&WatchGauges) -> &AtomicU64| -> u64 {
        watched.iter().map(|thread| gauge(thread).load(Ordering::Relaxed)).sum()
    };
    out.gauge("etcd_debugging_mvcc_watch_stream_total", "watch streams", sum(|thread| &thread.streams));
    out.gauge("etcd_debugging_mvcc_watcher_total", "watchers", sum(|thread| &thread.watchers) + in_tenants);
    let behind = sum(|thread| &thread.behind) + behind_in_tenants;
    out.gauge("etcd_debugging_mvcc_slow_watcher_total", "watchers that are behind", behind);
    out.counter("etcd_debugging_mvcc_events_total", "events sent to watchers", sum(|thread| &thread.events_sent));
    let pending = sum(|thread| &thread.pending);
    out.gauge("etcd_debugging_mvcc_pending_events_total", "revisions that watchers have not seen yet", pending);
}

pub(super) fn bookmarks(published: &Published, out: &mut Exposition) {
    /// Only the bookmarks that lag most have series of their own.
    const NAMED_MAX: usize = 100;
    // A storage error is skipped here. The next request that meets it reports it and stops the member.
    let Ok(listing) = published.keyspace.pin().tables().and_then(|tables| Listing::read(&tables)) else { return };
    let mut bookmarks: Vec<Bookmark> = listing.bookmarks(unix_secs() as i64).collect();
    let mut counts = out.gauges("daymark_bookmarks", "bookmarks by state");
    for (state, label) in [(State::New, "new"), (State::Active, "active"), (State::Lost, "lost")] {
        counts.row(&[("state", &label)], bookmarks.iter().filter(|bookmark| bookmark.state() == state).count());
    }
    out.gauge("daymark_bookmarks_held_bytes", "size of the events that bookmarks hold", listing.held_bytes());
    let lag = |bookmark: &Bookmark| bookmark.lag.unwrap_or_default();
    bookmarks.retain(|bookmark| bookmark.state() != State::Lost);
    bookmarks.sort_by_key(|bookmark| Reverse(lag(bookmark).bytes));
    let mut named = |name: &str, help: &str, value: fn(Lag) -> i64| {
        let mut rows = out.gauges(name, help);
        bookmarks
            .iter()
            .take(NAMED_MAX)
            .for_each(|bookmark| rows.row(&[("name", &bookmark.name)], value(lag(bookmark))));
    };
    named("daymark_bookmark_lag_revisions", "revisions with events that are not acknowledged", |lag| lag.revisions);
    named("daymark_bookmark_lag_bytes", "size of the events that are not acknowledged", |lag| lag.bytes);
    named("daymark_bookmark_lag_seconds", "how long the oldest of these events has waited", |lag| lag.seconds);
}

/// Converts the write-ahead log's counts of durations to a histogram with etcd's buckets, which begin at 1 ms. The
/// log's finer buckets below that are merged into the first.
fn bucket_histogram(buckets: &[u64], total: Duration) -> HistogramSample {
    const FIRST_BOUND: Duration = Duration::from_millis(1);
    let mut count = 0;
    let mut cumulative = Vec::new();
    for (bucket, seen) in buckets.iter().enumerate() {
        count += seen;
        if let Some(bound) = WalStats::bucket_bound(bucket).filter(|bound| *bound >= FIRST_BOUND) {
            cumulative.push((bound.as_secs_f64(), count));
        }
    }
    HistogramSample { cumulative, count, sum: total.as_secs_f64() }
}
