//! `daymark member`, `alarm`, `compact` and `defrag`, against Daymark and against etcd. Also `--command-timeout` of the
//! commands that run for long.

use daymark_tests::{
    command::{Run, daymark},
    etcd, ports,
    process::Program,
    random,
    wire::runtime,
};

use super::lettered;

/// The remedy that `daymark status` gives for the quota works as written.
fn quota_is_found_and_cleared(program: &Program) {
    let cluster = lettered(1).program(program).flags(&["--quota-backend-bytes=8000000"]).start();
    cluster.ask(0, "alarm list").expect(0, &["No alarms"]);
    let runtime = runtime();
    let client = runtime.block_on(async { cluster.client() });
    let put = || {
        let value = random::bytes(200_000);
        runtime.block_on(async { client.put("key", value).await })
    };
    assert!((0..2000).any(|_| put().is_err()), "the quota has no effect");

    let steps = ["daymark compact", "daymark defrag --cluster", "daymark alarm disarm", "allows 7.63 MiB"];
    cluster.status_until(0, "has reached its quota").expect(1, &steps);
    cluster.ask(0, "health").expect(1, &["quota"]);
    cluster.ask(0, "alarm list").expect(0, &["a NOSPACE"]);
    cluster.ask(0, "compact 1000000").expect(1, &["future revision"]);
    let revision = cluster.ask(0, "status -w json").json()["members"][0]["revision"].clone();
    assert_eq!(cluster.ask(0, "compact -w json").expect(0, &[]).json()["revision"], revision);
    cluster.ask(0, "compact").expect(0, &["compacted already"]);
    let defrag = cluster.ask(0, "defrag --cluster -w json").expect(0, &[]).json();
    assert!(defrag["members"][0]["size_bytes"].as_u64() < Some(4_000_000), "{defrag}");
    cluster.ask(0, "alarm disarm").expect(0, &["Disarmed NOSPACE of a"]);
    put().expect("there is room again");
    cluster.ask(0, "status").expect(0, &[]);
}

fn members_change_by_name(program: &Program) {
    let mut cluster = lettered(1).program(program).start();
    cluster.add("b");
    let peer = cluster[1].peer.clone();
    cluster.ask(0, &format!("member add a --peer-urls {peer}")).expect(1, &["has a member a already"]);
    cluster.ask(0, "member add b --peer-urls nonsense").expect(2, &["--peer-urls"]);
    let added = cluster.ask(0, &format!("member add b --peer-urls {peer} --learner -w json")).expect(0, &[]).json();
    let id = added["member"]["id"].as_str().expect("an id");
    cluster.ask(0, "member list").expect(0, &[&format!("- {id} learner never {peer}")]);
    cluster.ask(0, "status").expect(1, &[&format!("{id} has never joined")]);
    cluster.ask(0, "health --cluster").expect(1, &["never started"]);

    for (variable, value) in added["environment"].as_object().expect("settings") {
        let flag = variable["ETCD_".len()..].to_lowercase().replace('_', "-");
        cluster[1].flags.push(format!("--{flag}={}", value.as_str().expect("a text")));
    }
    cluster.spawn(1);
    cluster.status_until(0, "learner ok").expect(0, &[]);
    cluster.ask(0, "member promote b").expect(0, &["Promoted b"]);
    cluster.ask(0, "member promote b").expect(1, &["voter already"]);
    let urls = format!("{peer},http://127.0.0.1:{}", ports::free());
    cluster.ask(0, &format!("member update {id} --peer-urls {urls}")).expect(0, &["Updated b"]);
    let list = cluster.ask(0, "member list -w json").json();
    assert_eq!(list["members"][1]["peer_urls"].as_array().map(Vec::len), Some(2), "{list}");
    assert_eq!(list["members"][1]["is_learner"], false);
    cluster.ask(0, "member remove z").expect(1, &["the members are a, b"]);
    cluster.ask(0, "member remove b").expect(0, &["Removed b"]);
    cluster.status_until(0, "1 member,").expect(0, &[]);
}

#[test]
fn the_quota_is_found_and_cleared() {
    quota_is_found_and_cleared(&Program::daymark());
}

#[test]
fn members_are_changed_by_name() {
    members_change_by_name(&Program::daymark());
}

#[test]
fn the_commands_maintain_etcd_too() {
    let test = "the_commands_maintain_etcd_too";
    std::thread::scope(|scope| {
        for program in [etcd::oracle_or_skip(test), etcd::old_oracle_or_skip(test)].into_iter().flatten() {
            scope.spawn(move || {
                quota_is_found_and_cleared(&program);
                members_change_by_name(&program);
            });
        }
    });
}

#[test]
fn health_checks_a_port_without_pages() {
    let cluster =
        lettered(1).flags(&[&format!("--listen-client-http-urls=http://127.0.0.1:{}", ports::free())]).start();
    assert_eq!(cluster.ask(0, "health -w json").expect(0, &[]).json()["healthy"], true);
    cluster.ask(0, "status").expect(0, &["leader ok"]);
}

#[test]
fn the_timeout_ends_commands_that_wait_for_a_member() {
    // It never answers.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("an address").to_string();
    let (address, dir) = (address.as_str(), tempfile::tempdir().expect("a directory"));
    let place = dir.path().to_str().expect("UTF-8");
    for (line, to) in [("backup run --once", place), ("migrate", address), ("mirror app/", address)] {
        let flags = ["--to", to, "--endpoints", address, "--dial-timeout=1m", "--command-timeout=100ms"];
        let arguments: Vec<&str> = line.split(' ').chain(flags).collect();
        daymark(&arguments).run().expect(1, &["the 100ms of --command-timeout have passed"]);
    }
}

#[test]
fn a_backup_writes_its_changes_after_the_timeout() {
    let cluster = lettered(1).start();
    let dir = cluster.home().join("backups");
    let (place, endpoint) = (dir.to_str().expect("UTF-8"), cluster[0].client.as_str());
    daymark(&["backup", "run", "--to", place, "--endpoints", endpoint, "--command-timeout=1ms"])
        .run()
        .expect(1, &["the 1ms of --command-timeout have passed"]);
    let names: Vec<_> =
        std::fs::read_dir(&dir).expect("created").map(|file| file.expect("listed").file_name()).collect();
    assert!(names.iter().any(|name| name.to_string_lossy().ends_with(".changes")), "{names:?}");
}
