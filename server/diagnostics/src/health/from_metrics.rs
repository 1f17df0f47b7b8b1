//! Converts the metrics of etcd, or of Daymark 0.7.0 during an upgrade, into a [`MemberStatus`]. A new field of the
//! status needs nothing here, unless etcd reports the same fact.

use daymark_api::daymark::v1::member_status::{
    Admission, BookmarkTotals, Certificate, KnownMember, Memory, Peer, Rejections, TakeOver, TenantTotals, TooFar,
    TroubledCalls, Unreachable,
};
use daymark_api::daymark::v1::{Bookmark, Lag, MemberStatus};
use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_core::metrics::admission::{CONNECTIONS_AVAILABLE, CONNECTIONS_LIMIT, ONGOING, Stage};
use daymark_core::metrics::memory::{LIMIT_BYTES, USED_BYTES, WAITING_CALLS, WAITING_SECS};

use super::exposition::UNREACHABLE_KINDS;
use super::metrics::{Metrics, Series};
use crate::load::troubles::{OUTCOMES, RECENT, STORES};

/// Converts a `/metrics` page. Facts that it lacks keep their defaults.
pub fn status(page: &str) -> MemberStatus {
    let metrics = &Metrics::parse(page);
    let number = |name| metrics.value(name).map(|value| value as u64);
    let count = |name| number(name).unwrap_or(0);
    let text = |name, label| metrics.label(name, label).unwrap_or_default().to_owned();
    let id = |name, label| u64::from_str_radix(&text(name, label), 16).unwrap_or(0);
    let waiting = |need| sum(metrics, WAITING_CALLS, &[("need", need)]);
    let [connections, handshakes, logins] = Stage::ALL.map(|stage| {
        let attempts = sum(metrics, ONGOING, &[("stage", stage.label())]);
        let locked_out_attempts = sum(metrics, ONGOING, &[("stage", stage.label()), ("locked_out", "true")]);
        Some(Rejections { attempts, locked_out_attempts })
    });
    let peer = |it: &Series| Some(Peer { id: it.id("Remote")?, is_connected: it.value > 0.0, ..Peer::default() });
    MemberStatus {
        member_id: id("etcd_server_id", "server_id"),
        cluster_id: id("daymark_member_info", "cluster_id"),
        name: text("daymark_member_info", "name"),
        version: text("daymark_member_info", "version"),
        api_version: text("etcd_server_version", "server_version"),
        start_unix_seconds: metrics.value("process_start_time_seconds"),
        is_waiting: number("daymark_member_serving") == Some(0),
        take_over: number("daymark_taking_over")
            .map(|value| TakeOver { is_under_way: value > 0, activity: text("daymark_taking_over", "activity") }),
        has_leader: count("etcd_server_has_leader") > 0,
        is_leader: count("etcd_server_is_leader") > 0,
        committed_index: number("etcd_server_proposals_committed_total"),
        applied_index: number("etcd_server_proposals_applied_total"),
        recent_elections: count("daymark_recent_elections"),
        replica_lag_seconds: metrics.value("daymark_replica_lag_seconds"),
        members: members(metrics),
        peers: metrics.series("etcd_network_active_peers").filter_map(peer).collect(),
        unreachable: metrics.series("daymark_peer_unreachable").filter_map(unreachable).collect(),
        too_far: metrics.series("daymark_quorum_too_far_seconds").find_map(|it| too_far(it.label("cause"), it.value)),
        strangers_asking_seconds: count("daymark_peer_strangers_asking_seconds"),
        is_peer_url_unserved: number("daymark_peer_url_unserved").map(|value| value > 0),
        revision: number("etcd_debugging_mvcc_current_revision"),
        data_bytes: number("etcd_mvcc_db_total_size_in_bytes"),
        quota_bytes: metrics.value("etcd_server_quota_backend_bytes").map(|bytes| bytes as i64),
        // Only etcd's size is that of a file.
        file_bytes: number("daymark_state_files_bytes").or(number("etcd_mvcc_db_total_size_in_bytes")),
        alarms: metrics.series("etcd_debugging_server_alarms").filter_map(alarm).collect(),
        disk_free_bytes: number("daymark_disk_free_bytes"),
        disk_reserve_bytes: count("daymark_disk_reserve_bytes"),
        is_disk_full: count("daymark_disk_writes_refused") > 0,
        is_blocked_by_disk: count("daymark_blocked_by_disk") > 0,
        is_log_full: count("daymark_log_is_full") > 0,
        log_unsynced_entries: count("daymark_log_unsynced_entries"),
        log_stalled_seconds: metrics.value("daymark_log_stalled_seconds").unwrap_or(0.0),
        log_sync_seconds: metrics.value("daymark_log_recent_sync_seconds").unwrap_or(0.0),
        last_repair_unix_seconds: count("daymark_last_repair_timestamp_seconds"),
        certificates: certificates(metrics),
        is_root_password_ignored: count("daymark_root_password_ignored") > 0,
        memory: number(LIMIT_BYTES).map(|limit_bytes| Memory {
            limit_bytes,
            used_bytes: number(USED_BYTES),
            waiting_seconds: metrics.value(WAITING_SECS).unwrap_or(0.0),
            waiting_requests: waiting("request"),
            waiting_responses: waiting("response"),
            waiting_deletes: waiting("delete"),
        }),
        resident_bytes: number("process_resident_memory_bytes"),
        admission: number(CONNECTIONS_LIMIT).map(|connections_limit| {
            let connections_available = count(CONNECTIONS_AVAILABLE);
            Admission { connections_limit, connections_available, connections, handshakes, logins }
        }),
        troubled_calls: metrics.series(RECENT).filter_map(troubled_calls).collect(),
        slow_watchers: count("etcd_debugging_mvcc_slow_watcher_total"),
        bookmarks: number("daymark_bookmarks").map(|_| bookmarks(metrics)),
        tenants: number("daymark_tenants").map(|tenants| TenantTotals {
            count: tenants,
            suspended: count("daymark_tenants_suspended"),
            at_quota: count("daymark_tenants_at_quota"),
            corrupt: count("daymark_tenants_corrupt"),
            lost_bookmarks: count("daymark_tenants_lost_bookmarks"),
            near_quota: count("daymark_tenants_near_quota"),
            bytes: count("daymark_tenants_bytes"),
            quota_bytes: count("daymark_tenants_quota_bytes"),
            fill_seconds: count("daymark_tenants_oldest_fill_seconds"),
        }),
        ..MemberStatus::default()
    }
}

/// Adds up the series of the metric `name` that have all these labels.
fn sum(metrics: &Metrics, name: &str, labels: &[(&str, &str)]) -> u64 {
    let series = metrics.series(name).filter(|it| labels.iter().all(|(label, value)| it.label(label) == *value));
    series.map(|it| it.value).sum::<f64>() as u64
}

fn members(metrics: &Metrics) -> Vec<KnownMember> {
    let of_daymark = |it: &Series| {
        Some(KnownMember {
            id: it.id("id")?,
            name: it.label("name").to_owned(),
            is_learner: it.label("role") != "voter",
            is_replica: it.label("role") == "replica",
            has_served: it.value > 0.0,
            client_urls: it.label("client_urls").split_terminator(',').map(str::to_owned).collect(),
        })
    };
    let members: Vec<_> = metrics.series("daymark_cluster_member").filter_map(of_daymark).collect();
    let ids = metrics.series("etcd_network_known_peers").filter(|it| it.value > 0.0).filter_map(|it| it.id("Remote"));
    let of_etcd = ids.map(|id| KnownMember { id, has_served: true, ..KnownMember::default() });
    if members.is_empty() { of_etcd.collect() } else { members }
}

fn unreachable(series: &Series) -> Option<Unreachable> {
    let (kind, _) = UNREACHABLE_KINDS.into_iter().find(|(_, label)| *label == series.label("kind"))?;
    let [cause, remedy] = ["cause", "remedy"].map(|label| series.label(label).to_owned());
    Some(Unreachable { id: series.id("id")?, kind: kind.into(), cause, remedy })
}

fn too_far(text: &str, round_trip_seconds: f64) -> Option<TooFar> {
    let (cause, remedy) = text.split_once(": ")?;
    Some(TooFar { round_trip_seconds, cause: cause.to_owned(), remedy: remedy.to_owned() })
}

fn alarm(series: &Series) -> Option<AlarmMember> {
    let alarm = AlarmType::from_str_name(series.label("alarm_type")).filter(|_| series.value > 0.0)?;
    Some(AlarmMember { member_id: series.id("server_id")?, alarm: alarm.into() })
}

fn certificates(metrics: &Metrics) -> Vec<Certificate> {
    let certificate = |series: &Series| {
        let usage = series.label("use").to_owned();
        let refused = metrics.series("daymark_certificate_refused").find(|it| it.label("use") == usage);
        let refusal = refused.map_or("", |it| it.label("reason")).to_owned();
        Certificate { usage, expires_unix_seconds: series.value as i64, refusal }
    };
    metrics.series("daymark_certificate_expiry_timestamp_seconds").map(certificate).collect()
}

fn troubled_calls(series: &Series) -> Option<TroubledCalls> {
    let (outcome, _) = OUTCOMES.into_iter().find(|(_, label)| *label == series.label("outcome"))?;
    let is_in_tenants = series.label("store") != STORES[0];
    (series.value > 0.0).then_some(TroubledCalls { outcome: outcome.into(), is_in_tenants, calls: series.value as u64 })
}

fn bookmarks(metrics: &Metrics) -> BookmarkTotals {
    let bookmark = |series: &Series| {
        let name = series.label("name");
        let [bytes, seconds] = ["daymark_bookmark_lag_bytes", "daymark_bookmark_lag_seconds"]
            .map(|metric| sum(metrics, metric, &[("name", name)]) as i64);
        let lag = Some(Lag { revisions: series.value as i64, bytes, seconds });
        Bookmark { name: name.to_owned(), lag, ..Bookmark::default() }
    };
    BookmarkTotals {
        count: sum(metrics, "daymark_bookmarks", &[]),
        lost: sum(metrics, "daymark_bookmarks", &[("state", "lost")]),
        lagging: metrics.series("daymark_bookmark_lag_revisions").map(bookmark).collect(),
    }
}
