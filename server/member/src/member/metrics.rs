//! Writes the Prometheus metrics that describe the member as a whole: raft, cluster, data, disk, watchers and
//! bookmarks. A bookmark stores how far a client has processed the events of a key range. Each value is read from the
//! component that maintains it when `/metrics` is scraped. The metrics of requests and connections are not here: the
//! threads that serve clients count those themselves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use daymark_api::daymark::v1::{Lag, MemberStatus, bookmark::State};
use daymark_core::machine::unix_secs;
use daymark_core::metrics::exposition::Exposition;
use daymark_core::metrics::{HistogramSample, MemberMetrics};
use daymark_core::status::Audience;
use daymark_core::version::{CLUSTER_VERSION, ETCD_VERSION};
use daymark_diagnostics::health::exposition;
use daymark_state::published::Published;
use daymark_state::published::members::Role;
use daymark_storage::wal::{Wal, WalStats};

use super::report::{self, Reporter};
use super::{repair, tenant_metrics, traffic};
use crate::config::gates::FeatureGates;
use crate::frontend::Shared;

/// Returns the function that writes all of these metrics at each scrape. `gates` are the settings of `--feature-gates`.
pub(super) fn source(reporter: Reporter, wal: Wal, gates: FeatureGates) -> MemberMetrics {
    Arc::new(move |metrics, out| {
        let shared = &reporter.shared;
        let published = &shared.published;
        let tenants = tenant_metrics::list(&reporter.tenants);
        let status = reporter.without_totals(Audience::Clients, &tenants);
        exposition::expose(&status, out);
        raft(shared, out);
        cluster(shared, out);
        replicas(shared, out);
        repair::expose(out);
        shared.work.top.troubles.expose(tokio::time::Instant::now(), out);
        shared.work.top.admission.expose(Instant::now(), out);
        features(&gates, out);
        data(published, out);
        disk(shared, &status, &wal, out);
        watchers(&reporter, &status, out);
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
        reporter.certificates.expose(out);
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
        let help = "committed log entries that this replica knows it has not applied";
        out.gauge("daymark_replica_lag_entries", help, raft.lag().entries);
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

fn disk(shared: &Shared, status: &MemberStatus, wal: &Wal, out: &mut Exposition) {
    let (published, stats) = (&shared.published, wal.stats());
    if let Some(free) = status.disk_free_bytes {
        out.gauge("daymark_disk_free_bytes", "free disk space", free);
    }
    out.gauge(
        "daymark_disk_reserve_bytes",
        "free disk space below which writes are refused",
        status.disk_reserve_bytes,
    );
    let refused = u8::from(status.is_disk_full);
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

fn watchers(reporter: &Reporter, status: &MemberStatus, out: &mut Exposition) {
    let streams = reporter.watch_total(|thread| &thread.streams);
    out.gauge("etcd_debugging_mvcc_watch_stream_total", "watch streams", streams);
    out.gauge("etcd_debugging_mvcc_watcher_total", "watchers", status.watchers);
    out.gauge("etcd_debugging_mvcc_slow_watcher_total", "watchers that are behind", status.slow_watchers);
    let events = reporter.watch_total(|thread| &thread.events_sent);
    out.counter("etcd_debugging_mvcc_events_total", "events sent to watchers", events);
    let pending = reporter.watch_total(|thread| &thread.pending);
    out.gauge("etcd_debugging_mvcc_pending_events_total", "revisions that watchers have not seen yet", pending);
}

fn bookmarks(published: &Published, out: &mut Exposition) {
    let Some(listing) = report::list_bookmarks(published) else { return };
    let states: Vec<_> = listing.bookmarks(unix_secs() as i64).map(|bookmark| bookmark.state()).collect();
    let mut counts = out.gauges("daymark_bookmarks", "bookmarks by state");
    for (state, label) in [(State::New, "new"), (State::Active, "active"), (State::Lost, "lost")] {
        counts.row(&[("state", &label)], states.iter().filter(|it| **it == state).count());
    }
    out.gauge("daymark_bookmarks_held_bytes", "size of the events that bookmarks hold", listing.held_bytes());
    let lagging = report::bookmark_totals(&listing).lagging;
    let mut named = |name: &str, help: &str, value: fn(Lag) -> i64| {
        let mut rows = out.gauges(name, help);
        lagging.iter().for_each(|it| rows.row(&[("name", &it.name)], value(it.lag.unwrap_or_default())));
    };
    named("daymark_bookmark_lag_revisions", "revisions with events that are not acknowledged", |lag| lag.revisions);
    named("daymark_bookmark_lag_bytes", "size of the events that are not acknowledged", |lag| lag.bytes);
    named("daymark_bookmark_lag_seconds", "how long the oldest of these events has waited", |lag| lag.seconds);
}

/// Converts the write-ahead log's counts of durations to a histogram with etcd's buckets, which begin at 1 ms. The
/// log's finer buckets below that are merged into the first.
fn bucket_histogram(buckets: &[u64], total: Duration) -> HistogramSample {
    const FIRST_BOUND: Duration = Duration::from_millis(1);
    let bounds: Vec<_> = (0..).map_while(WalStats::bucket_bound).collect();
    let mut sample = traffic::sample(&bounds, buckets, total);
    sample.cumulative.retain(|(bound, _)| *bound >= FIRST_BOUND.as_secs_f64());
    sample
}
