//! The reader of metrics, with faults that a healthy member does not show. `server/tests/status.rs` has a real member.

#![allow(clippy::disallowed_methods, reason = "any instant serves")]

use std::time::{Duration, Instant};

use daymark_api::daymark::v1::MemberStatus;
use daymark_api::daymark::v1::member_status::unreachable::Kind;
use daymark_api::daymark::v1::member_status::{Certificate, KnownMember, Memory, TakeOver, TooFar, Unreachable};
use daymark_core::metrics::admission::{Admission, Stage};
use daymark_core::metrics::exposition::Exposition;
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::{exposition, from_metrics};

#[test]
fn the_faults_of_a_member_survive_its_metrics() {
    let admission = Admission::default();
    let start = Instant::now();
    let now = start + Duration::from_secs(10);
    admission.set_limit(9);
    for (stage, attempts) in Stage::ALL.into_iter().zip([1, 4, 10]) {
        (0..attempts).rev().for_each(|ago| admission.reject(stage, None, "api", "why", now - Duration::from_secs(ago)));
    }
    let member = |id, is_learner, is_replica| KnownMember {
        id,
        name: format!("m{id}"),
        is_learner,
        is_replica,
        has_served: !is_replica,
        client_urls: if is_replica { Vec::new() } else { vec!["http://a".into(), "http://b".into()] },
    };
    let unreachable = |kind: Kind| Unreachable { id: 26, kind: kind.into(), cause: "why".into(), remedy: "how".into() };
    let status = MemberStatus {
        member_id: 17,
        cluster_id: 18,
        name: "m17".into(),
        version: "0.7.0".into(),
        is_waiting: true,
        take_over: Some(TakeOver { is_under_way: true, activity: "waiting".into() }),
        has_leader: true,
        recent_elections: 2,
        replica_lag_seconds: Some(0.5),
        members: vec![member(17, false, false), member(26, true, false), member(27, true, true)],
        unreachable: [Kind::NoConnection, Kind::OneWay, Kind::OtherCluster].map(unreachable).into(),
        too_far: Some(TooFar { round_trip_seconds: 1.5, cause: "far".into(), remedy: "wait".into() }),
        strangers_asking_seconds: 3,
        is_peer_url_unserved: Some(true),
        is_blocked_by_disk: true,
        is_log_full: true,
        log_unsynced_entries: 4,
        log_stalled_seconds: 2.5,
        log_sync_seconds: 3.5,
        last_repair_unix_seconds: 5,
        certificates: vec![Certificate { usage: "peer".into(), expires_unix_seconds: 6, refusal: "unknown".into() }],
        is_root_password_ignored: true,
        memory: Some(Memory {
            limit_bytes: 7,
            used_bytes: Some(8),
            waiting_seconds: 4.5,
            waiting_requests: 9,
            waiting_responses: 10,
            waiting_deletes: 11,
        }),
        admission: Some(admission.status(now)),
        ..Default::default()
    };
    let mut page = Exposition::default();
    exposition::expose(&status, &mut page);
    admission.expose(now, &mut page);
    let page = page.finish() + "daymark_certificate_expiry_timestamp_seconds{use=\"peer\"} 6\n";
    assert_eq!(from_metrics::status(&page), status);
}

#[test]
fn etcd_is_recognized_with_its_members_and_alarms() {
    let page = r#"
etcd_server_id{server_id="a"} 1
etcd_server_version{server_version="3.5.21"} 1
etcd_network_known_peers{Local="a",Remote="b"} 1
etcd_network_known_peers{Local="a",Remote="c"} 0
etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="a"} 0
etcd_debugging_server_alarms{alarm_type="CORRUPT",server_id="b"} 1
etcd_mvcc_db_total_size_in_bytes 2.048e+04
"#;
    let report = Report { facts: from_metrics::status(page), ..Report::default() };
    assert_eq!(report.version().as_deref(), Some("etcd 3.5.21"));
    assert_eq!(Vec::from_iter(report.members().iter().map(|(member, _)| member.id)), [11, 10]);
    assert_eq!(Vec::from_iter(report.alarms()), [(11, "CORRUPT")]);
    assert_eq!(report.facts.file_bytes, Some(20480));
}
