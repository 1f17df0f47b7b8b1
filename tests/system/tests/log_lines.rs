//! Members log the lines of etcd that runbooks and scripts search for.

use daymark_api::etcdserverpb::{AlarmMember, AlarmType};
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::{
    cluster::{Cluster, free_url},
    process::{Program, Server},
    wait::eventually,
    wire::runtime,
};
use serde_json::Value;

const CONNECTED: &str = "established TCP streaming connection with remote peer";
const REMOVED: &str = "the member has been permanently removed from the cluster";
const REPLACED: &str = "ignored streaming request; ID mismatch";
const OTHER_CLUSTER: &str = r#""error":"cluster ID mismatch""#;
const FATAL: &str = r#""level":"fatal""#;

/// The entry script of Bitnami's image starts a member on trial, and waits without a limit for one of these texts.
/// After any but the first, it deletes the member's data.
const VERDICTS: [&str; 5] = [CONNECTED, REMOVED, REPLACED, OTHER_CLUSTER, FATAL];

fn verdicts(log: &str) -> Vec<&'static str> {
    VERDICTS.into_iter().filter(|verdict| log.contains(verdict)).collect()
}

/// Starts a member and stops it at the first verdict, as the script does. Returns all verdicts of that run.
fn start_on_trial(cluster: &mut Cluster, member: usize) -> Vec<&'static str> {
    let earlier = cluster.log(member).len();
    cluster.spawn(member);
    eventually("a verdict", || !verdicts(&cluster.log(member)[earlier..]).is_empty());
    cluster.terminate(member);
    verdicts(&cluster.log(member)[earlier..])
}

fn client(cluster: &Cluster, member: usize) -> Client {
    Client::new(Config::new([cluster.endpoint(member)])).expect("a client")
}

fn id_of(cluster: &Cluster, member: usize) -> u64 {
    let status = runtime().block_on(async { client(cluster, member).kv().get(KeyRange::prefix("none")).await });
    status.expect("a read").header.expect("a header").member_id
}

/// Returns once each of `members` has applied all that is committed.
fn wait_current(cluster: &mut Cluster, members: &[usize]) {
    members.iter().for_each(|member| cluster.wait_healthy(*member));
}

#[test]
fn a_trial_start_tells_a_member_from_a_removed_one() {
    let mut cluster = Cluster::builder(3).flags(&["--strict-reconfig-check=false"]).start();
    let id = id_of(&cluster, 2);
    cluster.terminate(2);
    assert_eq!(start_on_trial(&mut cluster, 2), [CONNECTED]);
    wait_current(&mut cluster, &[0, 1]);
    runtime().block_on(async { client(&cluster, 0).cluster().member_remove(id).await }).expect("removed");
    wait_current(&mut cluster, &[0, 1]);
    assert_eq!(start_on_trial(&mut cluster, 2).first(), Some(&REMOVED));
    assert_eq!([0, 1].map(|member| verdicts(&cluster.log(member))), [[CONNECTED]; 2]);
}

#[test]
fn only_the_stranger_logs_a_mismatch_of_cluster_ids() {
    let mut cluster = Cluster::builder(3).start();
    (0..3).for_each(|member| cluster.kill(member));
    cluster.set_token("another");
    [0, 1].into_iter().for_each(|member| cluster.wipe(member));
    [0, 1].into_iter().for_each(|member| cluster.spawn(member));
    wait_current(&mut cluster, &[0, 1]);
    assert_eq!(start_on_trial(&mut cluster, 2), [OTHER_CLUSTER]);
    cluster.spawn(2);
    for member in [0, 1] {
        cluster.wait_logged(member, &["cannot reach a member", "belongs to another cluster"]);
        assert_eq!(verdicts(&cluster.log(member)), [CONNECTED]);
    }
}

#[test]
fn a_stranger_at_a_learners_address_is_no_mismatch() {
    let [mut cluster, stranger] =
        ["one", "other"].map(|token| Cluster::builder(1).flags(&[&format!("--initial-cluster-token={token}")]).start());
    let urls = [stranger.peer_url(0)];
    runtime().block_on(async { client(&cluster, 0).cluster().member_add(&urls, true).await }).expect("added");
    cluster.terminate(0);
    let earlier = cluster.log(0).len();
    cluster.start(0);
    eventually("it has met the stranger", || cluster.log(0)[earlier..].contains("belongs to another cluster"));
    cluster.terminate(0);
    assert_eq!(verdicts(&cluster.log(0)), [""; 0]);
}

#[test]
fn a_member_logs_that_another_id_has_its_peer_url() {
    let mut cluster = Cluster::builder(1).flags(&["--strict-reconfig-check=false"]).start();
    let (first, second) = (id_of(&cluster, 0), cluster.prepare_joiner(&[0]));
    let add = |cluster: &Cluster, asked: usize, added: usize, is_learner: bool| {
        let urls = [cluster.peer_url(added)];
        runtime()
            .block_on(async { client(cluster, asked).cluster().member_add(&urls, is_learner).await })
            .expect("added");
    };
    add(&cluster, 0, second, false);
    cluster.start(second);
    cluster.wait_logged(0, &["a new member has its vote"]);
    runtime().block_on(async { client(&cluster, 0).cluster().member_remove(first).await }).expect("removed");
    cluster.wait_end(0);
    cluster.wait_healthy(second);
    add(&cluster, second, 0, true);
    // With its old flags it has its old ids, and knows nobody who could tell it of its removal.
    cluster.wipe(0);
    assert_eq!(start_on_trial(&mut cluster, 0), [REPLACED]);
    assert_eq!(verdicts(&cluster.log(second)), [CONNECTED]);
}

#[test]
fn an_outdated_address_is_no_mismatch_of_member_ids() {
    let mut cluster = Cluster::builder(3).start();
    [1, 2].into_iter().for_each(|member| cluster.kill(member));
    // Member 2 returns at the address that member 1 had.
    cluster[2].peer = cluster.peer_url(1);
    cluster.forget_founding(2);
    cluster.spawn(2);
    cluster.wait_logged(2, &["refused a connection of a member", "OtherTarget"]);
    cluster.wait_logged(2, &[CONNECTED]);
    cluster.terminate(2);
    assert_eq!(verdicts(&cluster.log(2)), [CONNECTED]);
}

#[test]
fn each_member_logs_what_changes_in_the_cluster() {
    let mut cluster = Cluster::builder(3).flags(&["--bcrypt-cost=4", "--strict-reconfig-check=false"]).start();
    let (leader, id, revision, learner) = runtime().block_on(async {
        let leader = cluster.wait_leader().await;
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
