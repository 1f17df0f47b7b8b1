//! Replicas, as real processes: they serve every call, help no quorum, harm no voter, say when they are cut off, and
//! change their role without a new copy. `chaos`, `differential` and the simulation have them, too.

use std::time::{Duration, Instant};

use daymark_client::{
    Client, Config, KeyRange,
    bookmark::BookmarkOptions,
    kv::{GetOptions, PutOptions},
    watch::{Update, WatchOptions},
};
use daymark_tests::{
    cluster::{Builder, Cluster, free_url},
    command::{Run, daymark},
    etcd,
    links::Cut,
    process::http_get,
    registers::Registers,
    wait::{WAIT_MAX, eventually_async},
};
use tokio::time::{sleep, timeout};

use crate::partitions::{expect_streams_end, patient, watch};

fn voters(size: usize) -> Builder {
    Cluster::builder(size).command_flags(&["--command-timeout=30s"])
}

/// The role of each member, in the order of their names.
fn roles(members: &Cluster, place: usize) -> Vec<String> {
    let list = members.ask(place, "member list -w json").expect(0, &[]).json();
    let role = |member: &serde_json::Value| member["role"].as_str().expect("a role").to_owned();
    list["members"].as_array().expect("members").iter().map(role).collect()
}

/// The sum of the series whose name and labels begin like this.
fn sum(members: &Cluster, place: usize, series: &str) -> f64 {
    let (_, metrics) = http_get(members.client_port(place), "/metrics").expect("metrics");
    let values = metrics.lines().filter(|line| line.starts_with(series)).filter_map(|line| line.rsplit(' ').next());
    values.map(|value| value.parse::<f64>().expect("a number")).sum()
}

#[tokio::test]
async fn a_replica_serves_every_call_and_a_learner_does_not() {
    let Some(ctl) = etcd::etcdctls("a_replica_serves_every_call_and_a_learner_does_not").pop() else { return };
    let mut cluster = voters(1).flags(&["--bcrypt-cost=4"]).start();
    // The settings that the command prints leave other replicas out.
    for role in ["replica", "replica", "learner"] {
        let place = cluster.prepare_joiner(&[0]);
        let line = format!("member add m{place} --peer-urls {} --{role} -w json", cluster.peer_url(place));
        let added = cluster.ask(0, &line).expect(0, &[]).json();
        assert_eq!(added["environment"]["ETCD_INITIAL_CLUSTER"].as_str(), cluster[place].initial_cluster.as_deref());
        cluster.spawn(place);
        cluster.wait_logged(place, &["ready to serve client requests"]);
    }
    assert_eq!(roles(&cluster, 0), ["voter", "replica", "replica", "learner"]);
    let line = format!("member add more --peer-urls {} --learner", free_url("http"));
    cluster.ask(0, &line).expect(1, &["too many learner members"]);
    assert!(cluster.ctl(&ctl, &[3], "put k v").stderr.contains("rpc not supported for learner"));
    assert_eq!([1, 3].map(|place| http_get(cluster.client_port(place), "/readyz").expect("an answer").0), [200, 503]);

    let listed = cluster.ctl_json(&ctl, &[1], "member list");
    let learners = listed["members"].as_array().expect("members").iter().filter(|member| member["isLearner"] == true);
    assert_eq!(learners.count(), 3, "as etcd's clients see them");

    let (client, other) = (patient(&cluster.endpoint(1)), patient(&cluster.endpoint(2)));
    let bookmark =
        client.bookmarks().create("b", KeyRange::prefix("k"), BookmarkOptions::default()).await.expect("made");
    let mut watcher = other.watch().start(KeyRange::prefix("k"), WatchOptions::default()).await.expect("a watch");
    let lease = client.lease().grant(600, 0).await.expect("granted").id;
    for round in 0..50 {
        let value = round.to_string();
        client.kv().put_with("key", value.clone(), PutOptions { lease, ..Default::default() }).await.expect("written");
        assert_eq!(other.kv().get("key").await.expect("read").kvs[0].value, value, "the other replica is current");
    }
    let Ok(Some(Update::Events(events))) = watcher.next().await else { panic!("no events") };
    assert_eq!(events[0].kv.as_ref().map(|kv| kv.mod_revision), Some(bookmark.revision + 1));
    assert_eq!(other.bookmarks().get("b").await.expect("listed").lag.map(|lag| lag.revisions), Some(50));
    for line in [
        &format!("lease keep-alive --once {lease:x}")[..],
        &format!("lease timetolive {lease:x}"),
        "lock door true",
        "compact 2",
        "endpoint health",
        "endpoint hashkv",
        "alarm list",
        "user add root:secret",
        "auth enable",
        "--user root:secret get key",
    ] {
        let answer = cluster.ctl(&ctl, &[1], line);
        assert_eq!(answer.code, Some(0), "{line}: {}", answer.stderr);
    }
    cluster.ask(1, "member demote m3").expect(1, &["user"]);
    cluster.ask(1, "member demote m3 --user=root:secret").expect(0, &["Demoted m3"]);
    eventually_async("the former learner serves", async || {
        cluster.ctl(&ctl, &[3], "--user root:secret put k v").code == Some(0)
    })
    .await;
    cluster.ask(1, "member demote m0 --user=root:secret").expect(1, &["the last voter cannot become a replica"]);
}

#[tokio::test]
async fn replicas_make_no_quorum_and_say_so() {
    let mut cluster = voters(3).relays().start();
    let replicas = [cluster.add_replica(&[]).await, cluster.add_replica(&[]).await];
    let leader = cluster.wait_leader().await;
    patient(&cluster.endpoint(replicas[0])).kv().put("key", "old").await.expect("written");
    let mut wants = watch(&cluster.endpoint(replicas[0]), true).await;

    // Three of five members still reach each other.
    (0..3).filter(|place| *place != leader).for_each(|place| cluster.kill(place));
    let once =
        |place| Client::new(Config { read_retries: 0, ..Config::new([cluster.endpoint(place)]) }).expect("valid").kv();
    let (leading, replica) = (once(leader), once(replicas[0]));
    let (put, read, other) = tokio::join!(leading.put("key", "new"), leading.get("key"), replica.get("key"));
    assert!(put.is_err() && read.is_err() && other.is_err(), "without a quorum: {put:?}, {read:?}, {other:?}");
    let end = timeout(WAIT_MAX, wants.message()).await.expect("in time").expect_err("it ends without an event");
    assert_eq!(end.message(), "etcdserver: no leader");
    let stale = replica.get_with("key", GetOptions { serializable: true, ..Default::default() }).await.expect("read");
    assert_eq!(stale.kvs[0].value, "old");
    assert!(!cluster.is_healthy(replicas[0]));
    // The leader's heartbeats would keep this near zero.
    eventually_async("the lag grows", async || sum(&cluster, replicas[0], "daymark_replica_lag_seconds") > 7.0).await;
}

#[tokio::test]
async fn a_replica_that_is_cut_off_is_honest_and_comes_back() {
    let mut cluster = voters(3).relays().start();
    let replica = cluster.add_replica(&[]).await;
    expect_streams_end(&mut cluster, replica, Cut::Silent).await;

    cluster.isolate(replica, Cut::Loud);
    patient(&cluster.endpoint(0)).kv().put("missed", "v").await.expect("written");
    eventually_async("status tells the lag", async || cluster.ask(0, "status").says("replica m3 is cut off")).await;
    let status = cluster.ask(0, "status -w json").json();
    let row =
        status["members"].as_array().expect("members").iter().find(|member| member["name"] == "m3").expect("listed");
    assert!(row["role"] == "replica" && row["lag_seconds"].as_f64() > Some(1.0), "{row}");
    let leader = cluster.wait_leader().await;
    assert!(sum(&cluster, leader, "daymark_replica_missing_entries") >= 1.0);
    cluster.links().heal_all();
    eventually_async("all is well", async || cluster.ask(0, "status").code == Some(0)).await;
}

#[tokio::test]
async fn roles_change_under_load_without_a_new_copy() {
    let mut cluster = voters(3).relays().start();
    let replica = cluster.add_replica(&[]).await;
    let registers = Registers::start(&cluster.endpoints(), 4).await;
    let run = async |cluster: &Cluster, line: String| {
        let endpoints = format!("--endpoints={}", cluster.endpoint(replica));
        let running = move || daymark(&[&line.split(' ').collect::<Vec<_>>()[..], &[&endpoints]].concat()).run();
        tokio::task::spawn_blocking(running).await.expect("no panic").expect(0, &[]);
    };
    run(&cluster, format!("member promote m{replica}")).await;
    let leader = cluster.wait_leader().await;
    run(&cluster, format!("member demote m{leader}")).await;
    let mut expected = ["voter"; 4];
    expected[leader] = "replica";
    assert_eq!(roles(&cluster, replica), expected);
    assert_ne!(cluster.wait_leader().await, leader);

    // The role is in its data.
    cluster.terminate_async(leader).await;
    cluster.spawn(leader);
    cluster.wait_healthy_async(leader, WAIT_MAX).await;
    assert_eq!(sum(&cluster, leader, "daymark_member_is_replica"), 1.0);
    run(&cluster, format!("member promote m{leader}")).await;
    assert_eq!(roles(&cluster, replica), ["voter"; 4]);
    let verdict = registers.finish().await;
    assert!(verdict.wrong.is_empty() && verdict.checked > 100, "{} checked: {:#?}", verdict.checked, verdict.wrong);
    assert!((0..4).all(|place| !cluster.log(place).contains("receiving a snapshot")));
}

#[tokio::test]
async fn only_the_leaders_quota_raises_the_alarm() {
    let mut cluster = voters(1).relays().flags(&["--quota-backend-bytes=1000000"]).start();
    let (small, same) = (cluster.add_replica(&["--quota-backend-bytes=1000"]).await, cluster.add_replica(&[]).await);
    let put = async |place, bytes| patient(&cluster.endpoint(place)).kv().put("key", vec![1; bytes]).await;
    put(0, 2000).await.expect("it fits");
    assert!(put(small, 1).await.expect_err("refused").to_string().contains("database space exceeded"));
    eventually_async("it has applied the put", async || {
        sum(&cluster, small, "etcd_mvcc_db_total_size_in_bytes") > 1000.0
    })
    .await;
    // A voter would have raised the alarm with the refusal.
    put(same, 2000).await.expect("the others go on");
    put(same, 1_000_000).await.expect_err("it fits nowhere");
    eventually_async("the leader raises the alarm", async || cluster.ask(0, "alarm list").says("NOSPACE")).await;
}

#[tokio::test]
async fn the_client_reads_and_watches_at_replicas_while_they_answer() {
    let mut cluster = voters(1).relays().start();
    let replica = cluster.add_replica(&[]).await;
    let ids = [cluster.wait_status(0).await.id, cluster.wait_status(replica).await.id];
    let config = Config { request_timeout: Some(WAIT_MAX), ..Config::new([cluster.endpoint(0)]) };
    let client = Client::builder(config).replicas([cluster.endpoint(replica)]).build().expect("valid");
    let served_by = async || {
        let (put, get) =
            (client.kv().put("key", "v").await.expect("written"), client.kv().get("key").await.expect("read"));
        [put.header, get.header].map(|header| header.expect("a header").member_id)
    };
    let mut watcher = client.watch().start("key", WatchOptions::default()).await.expect("a watch");
    for _ in 0..4 {
        assert_eq!(served_by().await, ids);
    }
    eventually_async("the replica has the watcher", async || {
        sum(&cluster, replica, "etcd_debugging_mvcc_watcher_total") == 1.0
    })
    .await;

    cluster.kill(replica);
    assert_eq!(served_by().await, [ids[0]; 2]);
    let mut events = 0;
    while events < 5 {
        if let Some(Update::Events(more)) =
            timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("it resumes")
        {
            events += more.len();
        }
    }
    cluster.spawn(replica);
    let begun = Instant::now();
    while served_by().await != ids {
        assert!(begun.elapsed() < WAIT_MAX, "the reads do not return");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn a_replica_stops_when_another_founds_a_new_cluster() {
    let mut cluster = voters(1).relays().start();
    let (founder, other) = (cluster.add_replica(&[]).await, cluster.add_replica(&[]).await);
    cluster.wait_healthy_async(founder, WAIT_MAX).await;
    cluster.kill(0);
    cluster.terminate_async(founder).await;
    cluster[founder].flags.push("--force-new-cluster".into());
    cluster.spawn(founder);
    assert_eq!(cluster.wait_end(other).code(), Some(0));
    assert!(cluster.log_tail(other).contains("removed"), "{}", cluster.log_tail(other));
}

/// The second restore gives the same cluster id as the first one, after which the replica has joined again.
#[tokio::test]
async fn a_replica_stops_when_its_voters_are_restored() {
    let mut cluster = voters(1).token("before-the-restore").relays().start();
    let file = cluster.home().join("backup.db").display().to_string();
    cluster.ask(0, &format!("snapshot save {file}")).expect(0, &[]);
    for _ in 0..2 {
        let replica = cluster.add_replica(&[]).await;
        cluster.kill(0);
        cluster.wipe(0);
        let (data, url) = (cluster.data_dir(0).display().to_string(), cluster.peer_url(0));
        let member = ["--name=m0", "--initial-cluster", &format!("m0={url}"), "--initial-advertise-peer-urls", &url];
        daymark(&[&["snapshot", "restore", &file, "--data-dir", &data], &member[..]].concat()).run().expect(0, &[]);
        cluster.spawn(0);
        cluster.wait_healthy_async(0, WAIT_MAX).await;
        assert_eq!(cluster.wait_end(replica).code(), Some(1), "a supervisor has to try again");
        assert!(cluster.log_tail(replica).contains("a cluster without this replica"), "{}", cluster.log_tail(replica));
        let (data, url) = (cluster.data_dir(replica).display().to_string(), cluster.peer_url(replica));
        cluster
            .ask(0, &format!("member ensure-replica --peer-urls {url} --data-dir {data}"))
            .expect(1, &["does not have", "empty"]);
    }
}
