//! The health rules: the alert rules agree with them, and a name in a finding stays a name.

use std::collections::BTreeMap;

use daymark_api::daymark::v1::member_status::TakeOver;
use daymark_api::daymark::v1::{Bookmark, Lag, ListedTenant, MemberStatus, Tenant, bookmark::State};
use daymark_api::etcdserverpb as pb;
use daymark_core::go_duration::parse_nanos;
use daymark_core::metrics::admission::CONNECTIONS_PERCENT_MAX;
use daymark_core::text::is_hidden;
use daymark_diagnostics::health::report::Report;
use daymark_diagnostics::health::survey::{Member, Survey};
use daymark_diagnostics::health::{self, Evidence, certificates, consumers, memory, peers, remedies, space, tenants};
use daymark_member::services::bookmark::LAG_BYTES_DEFAULT;
use saphyr_parser::{Event, Parser};

/// Alerts about a course of time, which one look at a cluster cannot show.
const WITHOUT_FINDING: [&str; 2] = ["DaymarkSlowSyncs", "DaymarkLogLinesDropped"];

/// The fields `expr`, `finding` and `remedy` of each alert, by its name.
fn alerts() -> BTreeMap<String, BTreeMap<String, String>> {
    let text = std::fs::read_to_string("../../monitoring/alerts.yml").unwrap();
    let scalars = Parser::new_from_str(&text).filter_map(|event| match event.unwrap().0 {
        Event::Scalar(text, ..) => Some(text.split_whitespace().collect::<Vec<_>>().join(" ")),
        _ => None,
    });
    let (mut alerts, mut name) = (BTreeMap::<_, BTreeMap<_, _>>::new(), String::new());
    for pair in scalars.collect::<Vec<_>>().windows(2) {
        match pair[0].as_str() {
            "alert" => name = pair[1].clone(),
            "expr" | "finding" | "remedy" => {
                alerts.entry(name.clone()).or_default().insert(pair[0].clone(), pair[1].clone());
            }
            _ => {}
        }
    }
    alerts
}

#[test]
fn alerts_have_the_thresholds_and_remedies_of_the_rules() {
    let member = "{{ $labels.instance }}";
    let secs = |text| parse_nanos(text).unwrap() as u64 / 1_000_000_000;
    assert_eq!(secs(consumers::LAG_TIME_TEXT), consumers::LAG_TIME.as_secs());
    assert_eq!(health::lateness::WINDOW_SECS, daymark_raft::LATENESS_SECS);
    let certificate = remedies::certificate("the {{ $labels.use }} certificate", member);
    let quorum = format!("{} {}", remedies::bring_back("a majority of the voters"), remedies::QUORUM_GONE);
    let reserves = space::FREE_RESERVES_MIN;
    let lag_mib = (LAG_BYTES_DEFAULT * consumers::LAG_PERCENT_MAX / 100) >> 20;
    let expected: [(&str, &str, String); _] = [
        ("MemberDown", "member-down", remedies::MEMBER_DOWN.into()),
        ("MemberLost", "member-down", remedies::MEMBER_DISCONNECTED.into()),
        ("NoLeader", "quorum-lost", quorum),
        ("MemberLagging", "member-lags", remedies::catch_up(member)),
        ("ReplicaBehind", "replica-behind", remedies::replica_behind(member)),
        ("CallsFail", "calls-fail", remedies::CALLS_FAIL.into()),
        ("CallsSlow", "calls-slow", remedies::CALLS_FAIL.into()),
        ("HandshakesRejected", "handshakes-rejected", remedies::HANDSHAKES_REJECTED.into()),
        ("LoginsRejected", "logins-rejected", remedies::LOGINS_REJECTED.into()),
        ("ConnectionLimitNear", "connection-limit-near", remedies::CONNECTION_LIMIT.into()),
        ("ConnectionLimitReached", "connection-limit", remedies::CONNECTION_LIMIT.into()),
        ("FrequentElections", "frequent-elections", remedies::FREQUENT_ELECTIONS.into()),
        ("LinkDown", "link-down", remedies::LINK_DOWN.into()),
        ("SlowLink", "slow-link", remedies::SLOW_LINK.into()),
        ("MemberPauses", "member-pauses", remedies::member_pauses(member)),
        ("ClockJumped", "clock-jumped", remedies::set_clock(member)),
        ("ClockDiffers", "clock-differs", remedies::set_clock(member)),
        ("RootPasswordIgnored", "root-password-ignored", remedies::ROOT_PASSWORD_IGNORED.into()),
        ("MemoryLow", "memory-low", remedies::MEMORY_LOW.into()),
        ("LogHangs", "log-hangs", remedies::log_hangs(member)),
        ("DataCorrupt", "corrupt", remedies::corrupt("")),
        ("DiskNearlyFull", "disk-low", remedies::disk_low(member)),
        ("DiskFull", "disk-full", remedies::disk_full(member)),
        ("QuotaNearlyReached", "quota-near", remedies::quota_near()),
        ("QuotaReached", "quota-reached", remedies::quota_reached()),
        ("CertificateExpiresSoon", "certificate-expires", certificate.clone()),
        ("CertificateExpires", "certificate-expired", certificate),
        ("CertificateRefused", "certificate-refused", remedies::CERTIFICATE_REFUSED.into()),
        ("BookmarkLagging", "consumer-lags", remedies::consumer_lags("NAME")),
        ("BookmarkLost", "bookmark-lost", remedies::bookmark_lost("NAME")),
        ("SlowWatchers", "slow-watchers", remedies::SLOW_WATCHERS.into()),
        ("TenantQuotaNearlyReached", "tenant-quota-near", remedies::tenant_quota_near("NAME")),
        ("TenantQuotaReached", "tenant-quota-reached", remedies::tenant_quota_reached("NAME")),
        ("TenantDataCorrupt", "tenant-corrupt", remedies::corrupt(" --tenant NAME")),
        ("TenantBookmarkLost", "tenant-bookmark-lost", remedies::TENANT_BOOKMARK_LOST.into()),
        ("TenantFillStuck", "tenant-fill-stuck", remedies::TENANT_FILL_STUCK.into()),
        ("BackupStale", "backup-stale", remedies::RUN_BACKUP.into()),
    ];
    let thresholds = [
        ("DiskNearlyFull", format!("< {reserves} * daymark_disk_reserve_bytes ")),
        ("ReplicaBehind", format!("> {} ", health::survey::REPLICA_LAG_SECS_MAX)),
        ("CallsSlow", format!(">= {} ", health::calls::SLOW_PERCENT_MIN as f64 / 100.0)),
        ("ConnectionLimitNear", format!(">= {} ", CONNECTIONS_PERCENT_MAX as f64 / 100.0)),
        ("FrequentElections", format!("[{}m]) > {} ", peers::ELECTIONS_SECS / 60, peers::ELECTIONS_MAX)),
        ("SlowLink", format!(">= {} ", health::lateness::LATE_SECS_MIN)),
        ("MemberPauses", format!(">= {} ", health::lateness::LATE_SECS_MIN)),
        ("ClockJumped", format!("> {} ", health::clocks::DIFFERENCE_SECS_MAX)),
        ("ClockDiffers", format!("> bool {}) ", health::clocks::DIFFERENCE_SECS_MAX)),
        ("MemoryLow", format!("_bytes >= {} ", memory::USED_PERCENT_MAX as f64 / 100.0)),
        ("MemoryLow", format!("_seconds >= {} ", memory::WAITING_SECS_MAX)),
        ("LogHangs", format!(">= {} ", health::report::LOG_STALL_SECS_MAX)),
        ("QuotaNearlyReached", format!(">= {} ", space::QUOTA_PERCENT_MAX as f64 / 100.0)),
        ("CertificateExpiresSoon", format!("< {} * 86400 ", certificates::NOTICE_SECS / 86_400)),
        ("BookmarkLagging", format!("_seconds[10m])) >= {} ", consumers::LAG_TIME.as_secs())),
        ("BookmarkLagging", format!("_bytes) >= {lag_mib} * 2^20 ")),
        ("TenantFillStuck", format!(">= {} ", tenants::FILL_SECS_MAX)),
        ("BackupStale", format!("> {} ", secs(health::BACKUP_AGE_TEXT))),
    ];
    let mut alerts = alerts();
    for (name, threshold) in thresholds {
        let expr = &alerts[&format!("Daymark{name}")]["expr"];
        assert!(format!("{expr} ").contains(&threshold), "{name} lacks `{threshold}`: {expr}");
    }
    for (name, kind, remedy) in expected {
        let alert = alerts.remove(&format!("Daymark{name}")).expect(name);
        assert_eq!((alert["finding"].as_str(), &alert["remedy"]), (kind, &remedy), "{name}");
    }
    alerts.retain(|name, _| !WITHOUT_FINDING.contains(&name.as_str()) && !name.starts_with("DaymarkProxy"));
    assert!(alerts.is_empty(), "alerts without a health rule: {alerts:?}");
}

#[test]
fn names_are_escaped_and_quoted_in_findings() {
    let member = |id, name: &str, report: Option<Report>| {
        let listed = pb::Member { id, name: name.into(), ..Default::default() };
        Member { listed, has_served: report.is_some(), report, peer_certificate_expiry: None }
    };
    let facts = MemberStatus { member_id: 1, has_leader: true, is_disk_full: true, ..Default::default() };
    let full = Report { facts, ..Report::default() };
    let members = vec![member(1, "a\x1b[2J\n", Some(full)), member(2, "b; echo", None)];
    let lag = Some(Lag { revisions: 1, bytes: 1, seconds: 30 });
    let bookmarks = [
        Bookmark { name: "x; echo it's".into(), state: State::Lost.into(), ..Default::default() },
        Bookmark { name: "-\u{202e}".into(), lag, ..Default::default() },
    ];
    let survey = &Survey { cluster_id: None, members, strays: Vec::new() };
    let lag_time = consumers::LAG_TIME;
    let evidence = Evidence {
        survey,
        earlier: None,
        top: None,
        tenant: None,
        bookmarks: &bookmarks,
        tenants: None,
        bookmarks_of_tenants: &[],
        lag_time,
        now_secs: 0,
    };
    let findings = health::findings(&evidence, Vec::new());
    let text: String = findings.iter().map(|it| [&*it.summary, &it.cause, &it.remedy].concat()).collect();
    assert!(!text.contains(is_hidden), "{text:?}");
    for part in [
        r"The disk of a\x1b[2J\x0a is full",
        "`daymark member remove 'b; echo'`",
        r"`daymark bookmark delete 'x; echo it'\''s'`",
        r"`daymark bookmark delete -- $'-\342\200\256'`",
    ] {
        assert!(text.contains(part), "{part} is missing: {text}");
    }
}

#[test]
fn only_a_member_that_is_known_as_damaged_is_to_be_deleted() {
    for (members, damaged, words, deletes) in [
        (3, 2, "Stop m2, and run `daymark alarm disarm`. Then run `daymark member remove 2`, delete", true),
        (3, 0, "Delete nothing yet", false),
        (1, 1, "keep the data directory", false),
    ] {
        let member = |id| {
            let alarms = vec![pb::AlarmMember { member_id: damaged, alarm: pb::AlarmType::Corrupt.into() }];
            let facts = MemberStatus { member_id: id, has_leader: true, alarms, ..Default::default() };
            let report = Some(Report { facts, ..Report::default() });
            let listed = pb::Member { id, name: format!("m{id}"), ..Default::default() };
            Member { listed, has_served: true, report, peer_certificate_expiry: None }
        };
        let survey = Survey { cluster_id: None, members: (1..=members).map(member).collect(), strays: Vec::new() };
        let remedy = space::of_store(&survey).remove(0).remedy;
        assert!(remedy.contains(words) && remedy.contains("delete the data") == deletes, "{remedy}");
    }
}

#[test]
fn a_fill_is_reported_after_an_hour() {
    let tenant = |name: &str, filling, created_unix_seconds| {
        let tenant = Tenant { name: name.into(), filling, created_unix_seconds, ..Default::default() };
        ListedTenant { tenant: Some(tenant), ..Default::default() }
    };
    let list = [tenant("done", false, 0), tenant("stuck", true, 100), tenant("young", true, 3000)];
    let survey = Survey { cluster_id: None, members: Vec::new(), strays: Vec::new() };
    let at =
        |now_secs| Vec::from_iter(tenants::findings(&survey, Some(&list), now_secs).into_iter().map(|it| it.summary));
    assert_eq!(at(3699), [""; 0]);
    assert_eq!(at(3700), ["The fill of a tenant has not ended after 60 minutes: stuck."]);
}

#[test]
fn resting_members_must_have_one_revision() {
    // etcd has no version of Daymark.
    ["", "0.8.0"].into_iter().for_each(compare_resting_members);
}

fn compare_resting_members(version: &str) {
    // Each member has an applied index, a revision in its facts, and a later one in its status.
    for (positions, is_reported) in [
        ([(9, 5, 5), (9, 5, 5)], false),
        ([(9, 5, 5), (9, 2, 2)], true),
        ([(9, 5, 5), (8, 4, 4)], false),
        ([(9, 5, 5), (9, 3, 4)], false),
    ] {
        let member = |(id, (index, earlier, revision)): (u64, (u64, i64, i64))| {
            let facts = MemberStatus {
                member_id: id,
                version: version.into(),
                applied_index: Some(index),
                revision: Some(earlier as u64),
                ..Default::default()
            };
            let header = Some(pb::ResponseHeader { member_id: id, revision, ..Default::default() });
            let status = pb::StatusResponse {
                header,
                leader: 1,
                raft_index: index,
                raft_applied_index: index,
                ..Default::default()
            };
            let report = Some(Report { facts, status: Some(status), ..Report::default() });
            let listed = pb::Member { id, name: id.to_string(), ..Default::default() };
            Member { listed, has_served: true, report, peer_certificate_expiry: None }
        };
        let survey =
            Survey { cluster_id: None, members: (1..).zip(positions).map(member).collect(), strays: Vec::new() };
        let findings = peers::findings(&survey, false, 0);
        assert_eq!(findings.iter().any(|finding| finding.kind == "diverged"), is_reported, "{positions:?}");
    }
}

#[test]
fn a_take_over_is_not_mistaken_for_a_network_fault() {
    let facts = |version: &str, has_leader, is_under_way: Option<bool>| {
        let take_over = is_under_way.map(|is_under_way| TakeOver { is_under_way, ..Default::default() });
        MemberStatus { version: version.into(), has_leader, take_over, ..Default::default() }
    };
    let waits = Some(&facts("0.8.0", false, Some(true)));
    let serves = Some(&facts("0.8.0", true, Some(false)));
    let has_no_leader = Some(&facts("0.8.0", false, Some(false)));
    let founder = Some(&facts("0.8.0", true, None));
    let etcd = Some(&facts("", true, None));
    let lone_etcd = Some(&facts("", false, None));
    for (answers, expected, last_state) in [
        ([etcd, etcd, waits], "taking-over", "taking over"),
        ([waits, None, None], "taking-over", "not asked"),
        ([waits, waits, lone_etcd], "taking-over taking-over not-taken-over", "not taken over"),
        ([serves, serves, lone_etcd], "not-taken-over", "not taken over"),
        ([serves, serves, None], "not-taken-over", "not taken over"),
        ([has_no_leader, None, lone_etcd], "quorum-lost not-taken-over not-taken-over", "not taken over"),
        ([founder, founder, None], "never-started", "not joined"),
        ([etcd, etcd, lone_etcd], "cut-off", "no leader"),
    ] {
        let member = |(id, facts): (u64, Option<&MemberStatus>)| {
            let facts = facts.map(|facts| MemberStatus { member_id: id, ..facts.clone() });
            let report = facts.map(|facts| Report { facts, ..Report::default() });
            let listed = pb::Member { id, name: id.to_string(), ..Default::default() };
            Member { listed, has_served: report.is_some(), report, peer_certificate_expiry: None }
        };
        let survey = Survey { cluster_id: None, members: (1..).zip(answers).map(member).collect(), strays: Vec::new() };
        let kinds: Vec<_> = peers::findings(&survey, false, 0).iter().map(|finding| finding.kind).collect();
        assert_eq!((kinds.join(" ").as_str(), survey.state(&survey.members[2])), (expected, last_state), "{answers:?}");
    }
}
