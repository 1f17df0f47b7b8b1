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
use serde_json::{Value, json};

use crate::member::report::id_text;
use crate::services::maintenance::alarm_text;

/// What asking a member has yielded: its report, or why there is none. `Err(None)`: it was not asked.
pub(super) type Answer = Result<Value, Option<Failure>>;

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

fn read(member_id: u64, endpoint: String, report: &Value, alarms: &[pb::AlarmMember]) -> Report {
    let number = |name: &str, radix| u64::from_str_radix(report[name].as_str()?, radix).ok();
    let mut metrics = Metrics::parse(report["diagnosis"].as_str().unwrap_or_default());
    for (field, metric) in [
        ("quotaBytes", "etcd_server_quota_backend_bytes"),
        ("freeBytes", "daymark_disk_free_bytes"),
        ("reserveBytes", "daymark_disk_reserve_bytes"),
        ("slowWatchers", "etcd_debugging_mvcc_slow_watcher_total"),
    ] {
        report[field].as_f64().into_iter().for_each(|value| metrics.add(metric, &[], value));
    }
    metrics.add("daymark_disk_writes_refused", &[], f64::from(report["refusesWrites"] == true));
    for certificate in report["certificates"].as_array().into_iter().flatten() {
        if let Some((usage, end)) = certificate["use"].as_str().zip(certificate["expires"].as_f64()) {
            metrics.add(EXPIRY, &[("use", usage)], end);
        }
    }
    for id in report["connected"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        metrics.add("etcd_network_active_peers", &[("Remote", id)], 1.0);
    }
    let status = pb::StatusResponse {
        header: Some(pb::ResponseHeader { member_id, ..Default::default() }),
        leader: number("leader", 16).unwrap_or(0),
        raft_term: number("term", 10).unwrap_or(0),
        raft_applied_index: number("appliedIndex", 10).unwrap_or(0),
        db_size: report["dataBytes"].as_i64().unwrap_or(0),
        errors: alarms.iter().map(alarm_text).collect(),
        ..Default::default()
    };
    let failure = (metrics.value("daymark_member_serving") == Some(0.0)).then_some(Failure::Waiting);
    Report { endpoint, metrics, status: Some(status), failure, ..Report::default() }
}

/// A member for the page. `answer` is what it has said.
pub(super) fn member_json(survey: &Survey, member: &Member, answer: Answer) -> Value {
    json!({
        "id": id_text(member.listed.id),
        "name": member.label(),
        "role": survey.role(member),
        "state": survey.state(member),
        "lagEntries": member.answer().and_then(|report| survey.lag(report)),
        "peerUrls": member.listed.peer_ur_ls,
        "clientUrls": member.listed.client_ur_ls,
        "report": answer.ok(),
    })
}

/// A bookmark for the page.
pub(super) fn bookmark_json(bookmark: &Bookmark) -> Value {
    let lag = bookmark.lag.unwrap_or_default();
    json!({
        "name": bookmark.name,
        "id": bookmark.id.to_string(),
        "owner": bookmark.owner,
        "key": BASE64_STANDARD.encode(&bookmark.key),
        "range_end": BASE64_STANDARD.encode(&bookmark.range_end),
        "state": bookmark.state().as_str_name(),
        "lostReason": bookmark.lost_reason,
        "lag": { "revisions": lag.revisions, "bytes": lag.bytes, "seconds": lag.seconds },
        "lagPercent": consumers::lag_percent(bookmark),
        "lags": consumers::lags(bookmark, LAG_TIME),
    })
}
