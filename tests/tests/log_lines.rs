//! Members log the lines of etcd that runbooks search for.

use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    changing::{Cluster, eventually},
    cluster::free_url,
    process::{Program, Server},
    wire::runtime,
};
use serde_json::Value;

#[test]
fn each_member_logs_what_changes_in_the_cluster() {
    let mut cluster = Cluster::start(&Program::daymark(), 3, &["--bcrypt-cost=4", "--strict-reconfig-check=false"]);
    let (leader, id, revision, learner) = runtime().block_on(async {
        let leader = (*cluster).wait_leader().await;
        let client = Client::new(Config::new([cluster.endpoint(leader)])).expect("a client");
        let header = client.kv().put("key", "value").await.expect("a put").header.expect("a header");
        client.kv().compact(header.revision, false).await.expect("compacted");
        let alarm = AlarmMember { member_id: header.member_id, alarm: AlarmType::Nospace.into() };
        client.maintenance().alarm_activate(alarm).await.expect("raised");
        client.maintenance().alarm_disarm(alarm).await.expect("disarmed");
        client.auth().user_add("eve\u{202e}", "hunter2").await.expect("a user");
        client.auth().user_delete("nobody").await.expect_err("there is no such user");
        let added = client.cluster().member_add(&[free_url("http")], true).await.expect("a learner");
        let learner = added.member.expect("a member").id;
        client.cluster().member_remove(learner).await.expect("removed");
        (leader, format!("{:x}", header.member_id), header.revision, format!("{learner:x}"))
    });
    for member in 0..3 {
        for words in [
            &["finished scheduled compaction", &format!("\"compact-revision\":{revision},"), "\"took\""][..],
            &["alarm raised", "NOSPACE", &id],
            &["alarm disarmed", "NOSPACE", &id],
            &["added a user", r#""user-name":"eve\u202e""#],
            &["added member", &learner],
            &["removed member", &learner],
            &["raft.node: ", &format!("{id} at term ")],
        ] {
            cluster.wait_logged(member, words);
        }
        let log = cluster.log(member);
        assert!(!log.contains("deleted a user") && !log.contains("hunter2"), "{log}");
        assert_eq!(log.matches("finished scheduled compaction").count(), 1);
    }
    cluster.wait_logged(leader, &[&format!("{id} became leader at term")]);
    cluster.kill(leader);
    cluster.kill((leader + 1) % 3);
    cluster.wait_logged((leader + 2) % 3, &["raft.node: ", " lost leader "]);
    cluster.wait_logged((leader + 2) % 3, &["raft.node: ", " elected leader "]);
}

#[test]
fn a_slow_request_is_logged_with_client_user_and_range() {
    let flags = ["--bcrypt-cost=4", "--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns"];
    let server = Server::start(&Program::daymark(), &flags);
    runtime().block_on(async {
        let auth = Client::new(Config::new([server.endpoint()])).expect("a client").auth();
        auth.user_add("root", "hunter2").await.expect("a user");
        auth.user_grant_role("root", "root").await.expect("granted");
        auth.enable().await.expect("enabled");
        let kv = Client::new(Config::new([server.endpoint()]).with_user("root", "hunter2")).expect("a client").kv();
        kv.put(&b"jobs/\xff\""[..], "hunter2").await.expect("a put");
        kv.get(KeyRange::prefix("jobs/")).await.expect("a list");
    });
    let range = r#"key:"jobs/" range_end:"jobs0""#;
    for (message, field, content) in [
        ("request stats", "request content", r#"key:"jobs/\xff\"""#),
        ("apply request took too long", "request", range),
        ("request stats", "request content", range),
    ] {
        let find = || {
            let log = server.log();
            let mut lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.find(|line| line["msg"] == message && line[field] == content)
        };
        eventually(content, || find().is_some());
        let line = find().expect("it is logged");
        assert!(
            line["remote"].as_str().is_some_and(|it| it.starts_with("127.0.0.1:")) && line["user"] == "root",
            "{line}"
        );
    }
    assert!(server.log().contains("range_response_count:1 ") && !server.log().contains("hunter2"));
}
