//! Turns the status reports that members send each other into what the health rules read, so that the console has the
//! findings of `daymark status`. A member of version 0.2.0 sends fewer fields, and the rules do without them.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use daymark_api::daymark::v1::Bookmark;
use daymark_api::etcdserverpb as pb;
use daymark_diagnostics::health::certificates::EXPIRY;
use daymark_diagnostics::health::consumers::{self, LAG_TIME};
use daymark_diagnostics::health::metrics::Metrics;
use daymark_diagnostics::health::report::{Failure, Report};
use daymark_diagnostics::health::survey::{Member, Survey};

use super::responses::{BookmarkRow, Lag, MemberRow};
use crate::member::report::{StatusReport, id_text};
use crate::services::maintenance::alarm_text;

/// What asking a member has yielded: its report, or why there is none. `Err(None)`: it was not asked.
pub(super) type Answer = Result<StatusReport, Option<Failure>>;

/// The member `listed` as the health rules see it. `alarms` are those of the cluster.
pub(super) fn member(listed: pb::Member, answer: &Answer, alarms: &[pb::AlarmMember]) -> Member {
    let has_served = !listed.client_ur_ls.is_empty();
    let endpoint = listed.peer_ur_ls.join(",");
    let report = match answer {
        Ok(report) => Some(read(listed.id, endpoint, report, alarms)),
        // As for `daymark status`, which has no address for such a member.
        Err(_) if !has_served => None,
        Err(failure) => failure.clone().map(|failure| Report { endpoint, failure: Some(failure), ..Report::default() }),
    };
    Member { listed, has_served, report, peer_certificate_expiry: None }
}

fn read(member_id: u64, endpoint: String, report: &StatusReport, alarms: &[pb::AlarmMember]) -> Report {
    let mut metrics = Metrics::parse(&report.diagnosis);
    for (metric, value) in [
        ("etcd_server_quota_backend_bytes", Some(report.quota_bytes as f64)),
        ("daymark_disk_free_bytes", report.free_bytes.map(|bytes| bytes as f64)),
        ("daymark_disk_reserve_bytes", report.reserve_bytes.map(|bytes| bytes as f64)),
        ("etcd_debugging_mvcc_slow_watcher_total", Some(report.slow_watchers as f64)),
        ("daymark_disk_writes_refused", Some(f64::from(report.refuses_writes))),
    ] {
        value.into_iter().for_each(|value| metrics.add(metric, &[], value));
    }
    for certificate in &report.certificates {
        metrics.add(EXPIRY, &[("use", &certificate.usage)], certificate.expires as f64);
    }
    for id in &report.connected {
        metrics.add("etcd_network_active_peers", &[("Remote", id)], 1.0);
    }
    let status = pb::StatusResponse {
        header: Some(pb::ResponseHeader { member_id, ..Default::default() }),
        leader: report.leader.as_ref().and_then(|id| u64::from_str_radix(id, 16).ok()).unwrap_or(0),
        raft_term: report.term.parse().unwrap_or(0),
        raft_applied_index: report.applied_index.parse().unwrap_or(0),
        db_size: i64::try_from(report.data_bytes).unwrap_or(0),
        errors: alarms.iter().map(alarm_text).collect(),
        ..Default::default()
    };
    let failure = (metrics.value("daymark_member_serving") == Some(0.0)).then_some(Failure::Waiting);
    Report { endpoint, metrics, status: Some(status), failure, ..Report::default() }
}

/// A member for the page. `answer` is what it has said.
pub(super) fn member_row(survey: &Survey, member: &Member, answer: Answer) -> MemberRow {
    MemberRow {
        id: id_text(member.listed.id),
        name: member.label(),
        role: survey.role(member),
        state: survey.state(member),
        lag_entries: member.answer().and_then(|report| survey.lag(report)),
        peer_urls: member.listed.peer_ur_ls.clone(),
        client_urls: member.listed.client_ur_ls.clone(),
        report: answer.ok(),
    }
}

/// A bookmark for the page.
pub(super) fn bookmark_row(bookmark: &Bookmark) -> BookmarkRow {
    let lag = bookmark.lag.unwrap_or_default();
    BookmarkRow {
        name: bookmark.name.clone(),
        id: bookmark.id.to_string(),
        owner: bookmark.owner.clone(),
        key: BASE64_STANDARD.encode(&bookmark.key),
        range_end: BASE64_STANDARD.encode(&bookmark.range_end),
        state: bookmark.state().as_str_name(),
        lost_reason: bookmark.lost_reason.clone(),
        lag: Lag { revisions: lag.revisions, bytes: lag.bytes, seconds: lag.seconds },
        lag_percent: consumers::lag_percent(bookmark),
        lags: consumers::lags(bookmark, LAG_TIME),
    }
}
