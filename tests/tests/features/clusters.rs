//! Clusters of several members: failover, membership changes, catch-up by snapshot, self-repair and replicas.

use std::{
    fs,
    time::{Duration, Instant},
};

use daymark_api::etcdserverpb as pb;
use daymark_test_support::HANG_TIMEOUT;
use daymark_tests::{cluster::Cluster, links::Cut, wait::eventually, wire};

use super::{connect, members, ok, texts};

/// Changes the membership, once the cluster considers its members connected and up to date.
#[track_caller]
fn reconfigure(cluster: &Cluster, line: &str) {
    let too_early = ["unhealthy cluster", "in sync with leader", "not enough started"];
    cluster.until(0, line, |outcome| !too_early.iter().any(|words| outcome.says(words))).expect(0, &[]);
}

fn roles(cluster: &Cluster) -> Vec<String> {
    let list = cluster.ask(0, "member list -w json").expect(0, &[]).json();
    let members = list["members"].as_array().expect("members");
    members.iter().map(|member| member["role"].as_str().expect("a role").to_owned()).collect()
}

#[tokio::test]
async fn a_cluster_survives_the_loss_of_its_leader() {
    let mut cluster = members(3).start();
    let leader = cluster.wait_leader().await;
    let survivor = (leader + 1) % 3;
    let caller = connect(&cluster, survivor).await;
    let mut watch = caller.watch(0).await;
    caller.put("a", "before").await;

    cluster.kill(leader);
    let successor = cluster.wait_leader().await;
    connect(&cluster, successor).await.put("b", "after").await;
    assert_eq!(texts(&watch.events(2).await), ["a=before", "b=after"]);
    cluster.status_until(survivor, &format!("m{leader} is down")).expect(1, &[]);

    cluster.start(leader);
    assert_eq!(connect(&cluster, leader).await.all(0).await, caller.all(0).await);
}

#[tokio::test]
async fn a_member_that_is_cut_off_gives_its_clients_back() {
    let cluster = members(3).relays().start();
    let away = cluster.follower().await;
    let kv = cluster.client().kv();
    cluster.isolate(away, Cut::Silent);
    let endpoint = cluster.endpoint(away);
    let as_go_client = |call: wire::Call| call.header("client-api-version", "3.7").header("grpc-timeout", "1S");
    // The member gives a call back long before its deadline, or it counts as not given back.
    let is_given_back = async |call: &wire::Call| {
        let outcome = tokio::time::timeout(Duration::from_millis(900), wire::call(&endpoint, call)).await;
        outcome.is_ok_and(|outcome| outcome.code == Some(4))
    };
    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let put = pb::PutRequest { key: "given back".into(), ..Default::default() };
    for call in [wire::Call::new("KV.Range", &range), wire::Call::new("KV.Put", &put)].map(as_go_client) {
        let begun = Instant::now();
        while !is_given_back(&call).await {
            assert!(begun.elapsed() < HANG_TIMEOUT, "{} is not given back", call.path);
        }
    }
    let stale = wire::Call::new("KV.Range", &pb::RangeRequest { serializable: true, ..range });
    assert_eq!(wire::call(&endpoint, &as_go_client(stale)).await.code, Some(0));

    // Each member gets its turn.
    for _ in 0..6 {
        kv.put("a", "1").await.expect("a member with a leader takes it");
    }
}

#[test]
fn a_learner_is_added_promoted_and_removed() {
    let mut cluster = members(1).start();
    ok(&cluster, "put a 1");
    let joiner = cluster.prepare_joiner(&[0]);
    reconfigure(&cluster, &format!("member add m1 --learner --peer-urls {}", cluster.peer_url(joiner)));
    cluster.spawn(joiner);
    cluster.until(0, "member list", |list| list.says("m1"));
    assert_eq!(roles(&cluster), ["voter", "learner"]);

    reconfigure(&cluster, "member promote m1");
    assert_eq!(roles(&cluster), ["voter", "voter"]);
    cluster.until(joiner, "get a", |read| !read.says("not supported for learner")).expect(0, &["a 1"]);

    reconfigure(&cluster, "member remove m1");
    assert!(cluster.wait_end(joiner).success());
    assert_eq!(roles(&cluster), ["voter"]);
    ok(&cluster, "put a 2");
}

/// A learner takes no logins, which says nothing about the password.
#[test]
fn the_status_accepts_a_login_beside_a_learner() {
    let mut cluster = members(1).start();
    let joiner = cluster.prepare_joiner(&[0]);
    reconfigure(&cluster, &format!("member add m1 --learner --peer-urls {}", cluster.peer_url(joiner)));
    cluster.spawn(joiner);
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    // A learner serves serializable reads, so this shows that it has applied the last command.
    cluster.until(joiner, "etcdctl get a --consistency=s", |read| read.says("user name is empty"));
    cluster.until(0, "member list --user=root:secret", |list| list.says("m1"));
    let status = cluster.ask(0, "status --user=root:secret -w json");
    assert!(status.says("learner") && !status.says("no-login"), "{}", status.stdout);
}

#[tokio::test]
async fn a_new_member_catches_up_from_a_snapshot() {
    let mut cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    let first = caller.put("a", "1").await;
    caller.put("a", "2").await;
    // After a restore, the keys are in no log.
    let file = cluster.home().join("snapshot.db").display().to_string();
    ok(&cluster, &format!("snapshot save {file}"));
    cluster.kill(0);
    cluster.restore(0, &["snapshot", "restore", &file]);
    cluster.start(0);

    let joiner = cluster.prepare_joiner(&[0]);
    reconfigure(&cluster, &format!("member add m1 --peer-urls {}", cluster.peer_url(joiner)));
    cluster.start(joiner);
    cluster.wait_logged(joiner, &["receiving a snapshot"]);
    let mut history = connect(&cluster, joiner).await.watch(first).await;
    assert_eq!(texts(&history.events(2).await), ["a=1", "a=2"]);
}

#[tokio::test]
async fn a_member_repairs_its_damaged_database() {
    let mut cluster = members(3).start();
    let damaged = cluster.follower().await;
    connect(&cluster, damaged).await.put("a", "1").await;
    cluster.terminate_async(damaged).await;
    fs::remove_file(cluster.data_dir(damaged).join("member/db/CURRENT")).expect("the database has this file");
    cluster.start(damaged);
    cluster.wait_logged(damaged, &["repaired the state"]);
    assert_eq!(texts(&connect(&cluster, damaged).await.all(0).await), ["a=1"]);
}

#[tokio::test]
async fn a_replica_serves_clients_and_is_no_part_of_the_quorum() {
    let mut cluster = members(1).relays().start();
    let replica = cluster.add_replica(&[]).await;
    assert_eq!(roles(&cluster), ["voter", "replica"]);
    let at_voter = connect(&cluster, 0).await;
    let at_replica = connect(&cluster, replica).await;
    at_replica.put("a", "forwarded").await;
    at_voter.put("b", "direct").await;
    assert_eq!(texts(&at_replica.all(0).await), ["a=forwarded", "b=direct"]);
    cluster.isolate(replica, Cut::Silent);
    at_voter.put("c", "without the replica").await;
    eventually("the partition holds back a message", || cluster.links().held() > 0);
    cluster.links().heal_all();
    cluster.until(replica, "get c", |read| read.code == Some(0)).expect(0, &["without the replica"]);
}
