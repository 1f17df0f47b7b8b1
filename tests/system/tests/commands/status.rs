//! `daymark status` names cause and remedy of the five troubles that operators meet most.

use std::{
    fs::{self, File},
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};

use daymark_api::etcdserverpb::{
    WatchCreateRequest, WatchRequest, watch_client::WatchClient, watch_request::RequestUnion,
};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    etcd,
    pki::Authority,
    ports,
    powercut::LoopDisk,
    process::clear_settings,
    wire::runtime,
};
use futures_util::{StreamExt, stream};
use rustix::{
    fs::{FallocateFlags, fallocate, statvfs},
    process::Signal,
};

use super::lettered;

/// Enables users: `root` with the password `secret`, and `guest` with `guest`.
fn enable_users(cluster: &Cluster, etcdctl: &Path) {
    for line in ["user add root:secret", "user grant-role root root", "user add guest:guest", "auth enable"] {
        let mut command = Command::new(etcdctl);
        clear_settings(&mut command);
        let output =
            command.args(cluster.arguments(0, line)).arg("--command-timeout=60s").output().expect("etcdctl runs");
        assert!(output.status.success(), "{line}: {output:?}");
    }
}

/// Waits until this is the only problem.
fn only_problem(cluster: &Cluster, place: usize, kind: &str) {
    cluster.until(place, "status -w json", |status| {
        let status = status.json();
        let problems =
            status["findings"].as_array().into_iter().flatten().filter(|found| found["severity"] == "problem");
        problems.map(|found| &found["kind"]).eq([kind])
    });
}

#[test]
fn status_tells_a_wrong_port_from_a_member_that_is_down() {
    let cluster = lettered(1).start();
    let status = |url: &str| daymark(&["status", "--endpoints", url]).run();
    status(&cluster[0].peer).expect(1, &["is not the client port of a running member"]);
    status(&format!("127.0.0.1:{}", ports::free())).expect(1, &["is down"]);
}

#[test]
fn status_finds_a_full_disk() {
    let Some(disk) = LoopDisk::mount_or_skip("status_finds_a_full_disk", 768 << 20) else { return };
    let mut cluster = lettered(3).build();
    cluster[1].flags.push(format!("--data-dir={}", disk.root().join("data").display()));
    cluster.start_all();
    assert!(!cluster.ask(0, "status").expect(0, &[]).says("The disk of b"), "a small disk is not a full one");

    // The reserve is a third of this volume.
    let ballast = disk.root().join("ballast");
    let leave = |free_bytes: u64| {
        let file = File::options().create(true).append(true).open(&ballast).expect("a file");
        let (volume, taken) = (statvfs(disk.root()).expect("it is mounted"), file.metadata().expect("its size").len());
        let bytes = volume.f_bavail * volume.f_frsize - free_bytes;
        fallocate(file, FallocateFlags::empty(), taken, bytes).expect("there is room");
    };
    leave(400 << 20);
    cluster.status_until(0, "Warning: The disk of b is nearly full").expect(0, &[]);
    leave(96 << 20);
    cluster.status_until(0, "The disk of b is full").expect(1, &["enlarge that volume"]);
    cluster.ask(1, "health").expect(1, &["its disk is full"]);
    cluster.ask(1, "compact").expect(0, &["Compacted"]);
    fs::remove_file(ballast).expect("it is there");
    cluster.until(0, "status", |status| status.code == Some(0));
}

#[test]
fn status_finds_expired_certificates() {
    let authority = Authority::new();
    let mut cluster = lettered(3).tls(&authority).build();
    authority.issue_until("b-peer", "b", SystemTime::now() + Duration::from_secs(10 * 86_400 + 3600));
    cluster.start_all();
    cluster.ask(0, "status").expect(0, &["Warning: The peer certificate of b expires in 10 days", "--peer-cert-file"]);
    authority.issue("b-peer", "b");
    cluster.stop(1, Signal::KILL);
    cluster.spawn(1);
    cluster.wait_all_healthy();

    // The handshake with c fails, whether c is the endpoint or another member names it.
    authority.issue_expired("c", "c");
    for place in [0, 2] {
        cluster
            .status_until(place, "certificate for clients of c has expired")
            .expect(1, &["2021-01-01", "--cert-file on c"]);
    }
    only_problem(&cluster, 0, "certificate-expired");
    authority.issue("c", "c");
    cluster.wait_all_healthy();

    // With this certificate c cannot reach its cluster, and so it serves no client. It names the others from its disk,
    // where a member that is killed within half a second of the cluster's start does not have their client URLs yet.
    cluster.stop(2, Signal::TERM);
    authority.issue_expired("c-peer", "c");
    cluster.spawn(2);
    for place in [0, 2] {
        cluster.status_until(place, "The peer certificate of c has expired").expect(1, &["--peer-cert-file on c"]);
        cluster.status_until(place, "c runs, but is cut off from the leader");
    }

    authority.issue_expired("operator", "operator");
    cluster.status_until(0, "Your own certificate").expect(1, &["operator.pem) has expired"]);
}

#[test]
fn status_finds_a_lost_quorum() {
    let mut cluster = lettered(3).start();
    let healthy = cluster.ask(0, "status -w json").expect(0, &[]).json();
    assert_eq!(healthy["members"].as_array().map(Vec::len), Some(3));
    assert_eq!(healthy["members"][2]["version"], format!("Daymark {}", env!("CARGO_PKG_VERSION")));

    cluster.stop(2, Signal::KILL);
    cluster.until(0, "status", |status| status.says("leader ok") && status.says("c is down"));
    only_problem(&cluster, 0, "member-down");
    cluster.stop(1, Signal::KILL);
    let all = ["It needs 2 of its 3 voters, and has 1", "Missing: b and c", "at least 1 of b and c"];
    cluster.status_until(0, "has no quorum").expect(1, &all);
    cluster.ask(0, "health").expect(1, &["no leader"]);
    cluster.ask(0, "member list").expect(0, &[&cluster[2].peer]);

    // After a restart, the survivor does not serve clients at all.
    cluster.stop(0, Signal::KILL);
    cluster.ask(0, "status").expect(1, &["No member answers", "connection refused"]);
    cluster.spawn(0);
    cluster.status_until(0, "has no quorum").expect(1, &all);

    // Other clients get no byte until it serves, and then their answer.
    let mut early = TcpStream::connect(cluster[0].client.trim_start_matches("http://")).expect("the port is bound");
    early.write_all(b"GET /version HTTP/1.0\r\n\r\n").expect("a request");
    cluster.ask(0, "status").expect(1, &["waiting"]);
    early.set_nonblocking(true).expect("a socket");
    assert_eq!(early.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    cluster.spawn(1);
    let mut answer = String::new();
    early.set_nonblocking(false).and(early.set_read_timeout(Some(Duration::from_secs(90)))).expect("a socket");
    early.read_to_string(&mut answer).expect("an answer");
    assert!(answer.contains("etcdserver"), "{answer}");
}

#[test]
fn status_finds_a_lost_quorum_without_a_login() {
    let Some(ctl) = etcd::etcdctls("status_finds_a_lost_quorum_without_a_login").into_iter().next() else { return };
    let authority = Authority::new();
    let mut cluster = lettered(3).tls(&authority).start();
    enable_users(&cluster, &ctl.binary);
    cluster.ask(0, "health").expect(0, &["is healthy"]);
    cluster.ask(0, "status").expect(0, &["not asked", "Give --user"]);
    cluster.ask(0, "compact").expect(1, &["give --user"]);
    cluster.ask(0, "compact --user guest:guest").expect(1, &["the role root"]);
    cluster.ask(0, "restart --user guest:guest --command {name} --dry-run").expect(1, &["the role root"]);
    cluster.ask(0, "health --cluster --user guest:guest").expect(0, &["c (https"]);
    assert!(!cluster.ask(0, "status --user guest:guest").expect(0, &["3 members"]).says("not asked"));

    cluster.stop(1, Signal::KILL);
    cluster.stop(2, Signal::KILL);
    cluster.command_flags.push("--user=root:secret".into());
    let status = cluster.status_until(0, "has no quorum").expect(1, &["Missing: b and c", "were not asked"]);
    assert!(!status.says("--force-new-cluster"), "b and c may still serve: {status:?}");
    for url in [&cluster[1].peer, &cluster[1].client] {
        assert!(!status.says(url), "only users may know the addresses: {status:?}");
    }
}

#[test]
fn status_finds_lagging_consumers() {
    let cluster = lettered(3).start();
    for line in ["billing orders/ --prefix", "mailer mails/ --prefix", "audit audit/ --prefix --max-lag-revisions 5"] {
        cluster.ask(0, &format!("bookmark create {line}")).expect(0, &[]);
    }
    let runtime = runtime();
    let client = runtime.block_on(async { cluster.client() });
    let put = |key: &'static str, count: usize, bytes: usize| {
        for _ in 0..count {
            runtime.block_on(async { client.put(key, vec![b'x'; bytes]).await }).expect("a put");
        }
    };
    put("orders/1", 40, 100);
    cluster
        .ask(0, "status --max-lag-time 1h")
        .expect(0, &["3 bookmarks; \"billing\" is furthest behind, by 40 revisions"]);
    let status = cluster.until(0, "status --max-lag-time 2s", |status| status.code == Some(1));
    println!("$ daymark status --endpoints {} --max-lag-time 2s\n{}", cluster[0].client, status.stdout);
    assert!(
        !status.expect(1, &["bookmark \"billing\" lags by 40 revisions", "bookmark delete billing"]).says("mailer")
    );

    put("audit/1", 10, 100);
    cluster.status_until(0, "\"audit\" has lagged too far").expect(1, &[]);

    // A watcher that never reads.
    let create = WatchCreateRequest { key: "large".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let _watch = runtime.block_on(async {
        let endpoint = tonic::transport::Endpoint::from_shared(cluster[1].client.clone()).expect("a URL");
        let mut watch = WatchClient::new(endpoint.connect_lazy());
        let mut answers =
            watch.watch(stream::iter([request]).chain(stream::pending())).await.expect("a watch").into_inner();
        answers.message().await.expect("it is created");
        answers
    });
    put("large", 24, 1 << 20);
    cluster.status_until(0, "b has 1 slow watcher");
}

#[test]
fn status_finds_a_wrong_initial_cluster() {
    let mut cluster = lettered(3).build();
    let [a, b, c] = [0, 1, 2].map(|place| cluster[place].peer.clone());
    // The test holds the mistyped address, so that no other program is called.
    let typo = std::net::TcpListener::bind(("127.0.0.1", ports::free())).expect("a free port");
    let wrong = format!("b=http://{}", typo.local_addr().expect("an address"));
    cluster[2].flags.push(format!("--initial-cluster=a={a},{wrong},c={c}"));
    cluster.spawn(2);
    cluster.status_until(2, "has no quorum").expect(1, &["They have never served"]);
    cluster.spawn(0);
    cluster.spawn(1);
    let remedy = format!("--initial-cluster-state=existing --initial-cluster=a={a},b={b},c={c}");
    for place in [0, 2] {
        let status = cluster.until(place, "status", |status| status.says("Remedy: Stop c") && status.says(&wrong));
        println!("$ daymark status --endpoints {}\n{}", cluster[place].client, status.stdout);
        status
            .clone()
            .expect(1, &["Wrong --initial-cluster", "remove its data directory", "--initial-cluster-state=existing"]);
        assert!([&a, &b, &c].iter().all(|url| status.says(url)), "{status:?}");
        only_problem(&cluster, place, "other-cluster");
    }

    // Once the cluster runs, c refuses to start, and `check` says so before.
    let reset = |cluster: &mut Cluster| {
        cluster.stop(2, Signal::KILL);
        fs::remove_dir_all(cluster.home().join("c")).expect("it is there");
    };
    reset(&mut cluster);
    cluster.status_until(0, "c has never joined").expect(1, &["wrong --initial-cluster", "daymark check"]);
    let flags = cluster.flags(2);
    let check: Vec<_> = ["check"].into_iter().chain(flags.iter().map(String::as_str)).collect();
    daymark(&check).run().expect(1, &["the cluster runs already", &wrong]);

    // A member that names only itself serves at once.
    cluster[2].flags.push(format!("--initial-cluster=c={c}"));
    cluster.spawn(2);
    cluster.status_until(0, "it serves as a cluster of its own").expect(1, &["Remedy: Stop c"]);
    cluster.status_until(2, "c is a cluster of its own").expect(1, &["Wrong --initial-cluster"]);

    // The remedy works.
    reset(&mut cluster);
    cluster[2].flags.extend(remedy.split(' ').map(str::to_owned));
    cluster.spawn(2);
    cluster.until(0, "status", |status| status.code == Some(0));
}

#[test]
fn no_command_hangs_on_a_frozen_member() {
    let mut cluster = lettered(3).start();
    let (leader, frozen) = (cluster.reported_leader(), (cluster.reported_leader() + 1) % 3);
    let name = cluster[frozen].name.clone();
    cluster.signal(frozen, Signal::STOP);
    cluster.command_flags.push("--command-timeout=1s".into());
    cluster.until(leader, "status", |status| status.says("leader ok")).expect(1, &[&format!("{name} does not answer")]);
    std::thread::scope(|scope| {
        for line in [
            "status",
            "health",
            "member list",
            "member remove a",
            "alarm list",
            "compact",
            "defrag",
            "restart --command {name}",
        ] {
            let cluster = &cluster;
            scope.spawn(move || cluster.ask(frozen, line).expect(1, &["answer"]));
        }
    });
    // A second is too short for a defragmentation on a busy disk.
    cluster.command_flags = vec!["--command-timeout=10s".into()];
    let defrag = cluster.ask(leader, "defrag --cluster").expect(1, &["Failed"]);
    assert_eq!(defrag.stdout.matches("Defragmented").count(), 2, "{defrag:?}");
    let both = format!("{},{}", cluster[frozen].client, cluster[leader].client);
    daymark(&["member", "list"]).envs([("ETCDCTL_ENDPOINTS", &both)]).run().expect(0, &[&cluster[0].peer]);
}

#[test]
fn status_reads_etcd_with_tls_and_users() {
    let test = "status_reads_etcd_with_tls_and_users";
    let (Some(program), Some(ctl)) = (etcd::oracle_or_skip(test), etcd::etcdctls(test).into_iter().next()) else {
        return;
    };
    let authority = Authority::new();
    let mut cluster = lettered(3).program(&program).tls(&authority).start();
    enable_users(&cluster, &ctl.binary);
    cluster.ask(0, "health").expect(0, &["is healthy"]);
    cluster.command_flags.push("--user=root:secret".into());
    cluster.status_until(0, "No problems found").expect(0, &["leader ok etcd 3.", "of 2.00 GiB"]);
    cluster.ask(0, "restart --command {name} --dry-run").expect(0, &["would move the leadership"]);
    authority.issue_expired("b", "b");
    authority.issue_expired("c-peer", "c");
    cluster
        .status_until(0, "certificate for clients of b has expired")
        .expect(1, &["peer certificate of c has expired"]);
    cluster.stop(1, Signal::KILL);
    cluster.stop(2, Signal::KILL);
    cluster.status_until(0, "has no quorum").expect(1, &["It needs 2 of its 3 voters, and has 1"]);
}

#[test]
fn a_waiting_member_keeps_the_rules_of_its_port() {
    let mut cluster = lettered(2).build();
    cluster.add_flag("--host-whitelist=allowed.example");
    cluster.spawn(0);
    cluster.until(0, "status", |status| !status.says("refused"));
    let address = cluster[0].client.trim_start_matches("http://").to_owned();
    let send = |path: &str, host: &str| {
        let mut stream = TcpStream::connect(&address).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).expect("sent");
        stream
    };
    let status_line = |mut stream: TcpStream| {
        let mut line = [0; 12];
        stream.read_exact(&mut line).expect("an answer");
        String::from_utf8_lossy(&line).into_owned()
    };
    let half_closed = send("/version", "allowed.example");
    half_closed.shutdown(std::net::Shutdown::Write).expect("closed");
    assert_eq!(status_line(send("/metrics?daymark-status", "other.example")), "HTTP/1.1 421");
    let mut page = String::new();
    send("/metrics?daymark-status", "allowed.example").read_to_string(&mut page).expect("it closes the connection");
    assert!(page.contains("daymark_member_serving 0"), "{page}");
    cluster.spawn(1);
    assert_eq!(status_line(half_closed), "HTTP/1.1 200");
}
