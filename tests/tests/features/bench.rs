//! `daymark bench` as a process: beside the keys of an application, and when it is interrupted.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, time::Duration};

use daymark_tests::{
    cluster::Cluster,
    command::{Run, Running, daymark},
    process::Program,
    wait::eventually,
};
use rustix::process::Signal;
use serde_json::Value;

use super::{members, ok};

fn json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("a report")).expect("JSON")
}

fn revision(cluster: &Cluster) -> i64 {
    cluster.ask(0, "get a -w json").expect(0, &[]).json()["header"]["revision"].as_i64().expect("a revision")
}

#[test]
fn a_store_in_use_keeps_its_keys_and_its_room() {
    let cluster = members(1).flags(&["--quota-backend-bytes=8388608"]).start();
    ok(&cluster, "put application 1");
    cluster.ask(0, "bench kubernetes --nodes=100 --compact-every=0").expect(1, &["too large", "80 % of the quota"]);
    for load in ["put", "watch --settle-timeout=120", "watch-latency --put-total=5"] {
        let line = format!("bench {load} --total=20 --stall-timeout=120");
        cluster.ask(0, &line).expect(0, &[": Daymark 0.", "`daymark del --prefix /daymark-bench/`"]);
    }
    cluster.ask(0, "bench put --duration=600 --val-size=100000 --stall-timeout=120").expect(1, &["might exhaust"]);
    cluster.ask(0, "bench lease-keepalive --clients=3 --total=9 --stall-timeout=120").expect(0, &[]);
    cluster.ask(0, "lease list").expect(0, &["found 0 leases"]);
    let empty = members(1).start();
    let mixed = format!("--endpoints={},{}", empty.endpoint(0), cluster.endpoint(0));
    daymark(&["bench", "kubernetes", "--nodes=1", "--duration=0.2", &mixed]).run().expect(1, &["would compact"]);
    ok(&cluster, "put application 2");
    ok(&cluster, "del --prefix /daymark-bench/");
    assert_eq!(ok(&cluster, "get  --prefix"), "application\n2\n");
}

#[test]
fn grants_do_not_use_up_the_leases_of_a_tenant() {
    let cluster = members(1).start();
    ok(&cluster, "tenant create blue --open --allow-unprotected --max-leases 20");
    let in_blue = |line: &str| cluster.ask(0, &format!("{line} --tenant=blue"));
    in_blue("put application 1").expect(0, &[]);
    in_blue("bench lease-grant --total=5 --stall-timeout=120").expect(0, &[]);
    in_blue("bench lease-grant --total=50 --seed=2 --clients=4 --stall-timeout=120").expect(1, &[]);
    in_blue("lease list").expect(0, &["found 5 leases"]);
}

#[tokio::test]
async fn a_run_that_ends_early_reports_what_it_has_measured() {
    let (cluster, directory) = (members(1).start(), tempfile::tempdir().expect("a directory"));
    let file = directory.path().join("report.json");
    for (is_interrupted, code, words) in [(true, 130, "the run was interrupted"), (false, 1, "has ended")] {
        let mut server = std::process::Command::new("sleep").arg("600").spawn().expect("it runs");
        let (before, pid) = (revision(&cluster), server.id());
        let line =
            format!("bench put --rate=100 --duration=600 --stall-timeout=120 --pid={pid} --json={}", file.display());
        let mut bench = Running::start(&mut cluster.command(0, &line));
        eventually("the load runs", || revision(&cluster) > before + 150);
        if is_interrupted {
            bench.signal(Signal::INT);
            bench.says("partial", 1).await;
        }
        server.kill().and_then(|()| server.wait()).expect("it ends");
        assert_eq!(bench.end().await.code(), Some(code), "{}", bench.said());
        assert!(bench.said().contains("throughput") && bench.said().contains(words), "{}", bench.said());
        assert!(json(&file)["succeeded"].as_u64() > Some(0));
    }
}

/// A comparison that writes its files into `directory`.
fn compare(directory: &Path, line: &str) -> std::process::Command {
    let mut command = daymark(&["bench", "compare"]);
    command.args(line.split(' ')).current_dir(directory);
    command
}

fn files(directory: &Path) -> Vec<String> {
    let names = fs::read_dir(directory).expect("a directory").flatten().map(|file| file.file_name());
    let mut names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

const REPORTS: [&str; 2] = ["daymark-compare.html", "daymark-compare.json"];

#[tokio::test]
async fn an_interrupted_comparison_reports_and_leaves_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let line =
        format!("--etcd={} --dir=. --loads=lone-put --seconds=0.2 --rounds=1000", Program::daymark().binary.display());
    // A setting of a real member must not reach the servers.
    let mut running = Running::start(compare(directory.path(), &line).env("ETCD_CONFIG_FILE", "missing.yaml"));
    running.says("min left]", 3).await;
    running.signal(Signal::INT);
    assert_eq!(running.end().await.code(), Some(130), "{}", running.said());
    assert!(running.said().contains("The results are partial"), "{}", running.said());
    assert_eq!(files(directory.path()), REPORTS);
    let results = json(&directory.path().join(REPORTS[1]));
    assert!(results["rows"][0]["values"][2].is_array(), "{}", results["rows"]);
    let page = fs::read_to_string(directory.path().join(REPORTS[0])).expect("the page");
    assert!(page.contains("<svg") && page.contains("Daymark B") && !page.contains("src="), "{page}");
}

#[test]
fn a_comparison_counts_the_flush_of_what_a_load_has_written() {
    // /tmp may be in memory, where nothing counts as written.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let line =
        format!("--etcd={} --dir=. --loads=put,get --seconds=0.2 --rounds=1", Program::daymark().binary.display());
    compare(directory.path(), &line).run().expect(0, &["disk writes"]);
    let results = json(&directory.path().join(REPORTS[1]));
    let [puts, gets] = [0, 1].map(|load| &results["pairs"][load]["reports"][1]);
    let bytes = |run: &Value, name: &str| run["servers"][0][name].as_u64().expect(name);
    // Each value has 256 random bytes, which go into the log during the run, and into a table at the stop.
    let values = 256 * puts["succeeded"].as_u64().expect("a number");
    assert!(bytes(puts, "written_bytes") >= 2 * values, "{puts}");
    assert!((values..bytes(puts, "written_bytes")).contains(&bytes(puts, "written_bytes_at_stop")), "{puts}");
    assert_eq!(bytes(gets, "written_bytes_at_stop"), 0, "{gets}");
}

#[test]
fn a_failed_stop_is_not_counted_as_a_flush() {
    let directory = tempfile::tempdir().expect("a directory");
    let program = directory.path().join("member");
    let script =
        format!("#!/bin/sh\ntrap 'wait; exit 3' TERM\n'{}' \"$@\" &\nwait\n", Program::daymark().binary.display());
    fs::write(&program, script).expect("written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("executable");
    let line = "--etcd=./member --dir=. --loads=lone-put --seconds=0.1 --rounds=1";
    compare(directory.path(), line).run().expect(1, &["cannot stop a member", "exit status: 3"]);
}

#[tokio::test]
async fn an_interrupted_search_reports_the_capacity_that_it_has_found() {
    let directory = tempfile::tempdir().expect("a directory");
    // The second side is too large to finish. On a busy machine, the first one may need a smaller size.
    let sizes = "--preset=capacity --members=1 --rounds=1 --seconds=0.2 --nodes=3,5000";
    let line = format!("--etcd={} --dir=. {sizes}", Program::daymark().binary.display());
    let mut running = Running::start(&mut compare(directory.path(), &line));
    eventually("a search ends", || running.said().contains("of 5000 nodes") || running.has_ended());
    if !running.has_ended() {
        running.signal(Signal::INT);
    }
    assert!(!running.end().await.success(), "{}", running.said());
    assert_eq!(files(directory.path()), REPORTS, "{}", running.said());
    let page = fs::read_to_string(directory.path().join(REPORTS[0])).expect("the page");
    assert!(page.contains("Daymark A carries at least 3 nodes") || page.contains("Daymark A did not carry"), "{page}");
}

#[test]
fn requests_wait_for_an_own_member_that_restarts() {
    let directory = tempfile::tempdir().expect("a directory");
    let line = format!("--etcd={} --dir=. --preset=incidents --loads=own-kill", Program::daymark().binary.display());
    compare(directory.path(), &line).run().expect(0, &["Daymark B: late", "none was applied twice"]);
    assert_eq!(files(directory.path()), REPORTS);
    let results = json(&directory.path().join(REPORTS[1]));
    for side in 0..2 {
        let run = &results["incidents"]["pairs"][0]["reports"][side];
        // The client connects again after a second. Only writes that were under way fail.
        assert!(run["slowest_millis"].as_f64() > Some(900.0) && run["late"].as_u64() > Some(60), "{run}");
        assert!(run["failed"].as_u64().map(|failed| 2 * failed) < run["late"].as_u64(), "{run}");
        assert!(!run["errors"].to_string().contains("read:"), "{run}");
    }
    let page = fs::read_to_string(directory.path().join(REPORTS[0])).expect("the page");
    let timeline = page.split("<svg").nth(1).and_then(|rest| rest.split("</svg>").next()).expect("a timeline");
    assert!(timeline.contains("Daymark A") && timeline.contains("Daymark B"), "{timeline}");
}

#[test]
fn a_stall_is_reported_beside_chores_syncs_and_threads() {
    let cluster = members(1).start();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("report.json");
    // Each write misses this limit, and waits for the one before, so that the run has a long stall.
    let limits = "--max-p99=0.000001 --rate=20000 --clients=1 --conns=1 --stall-timeout=120";
    let line =
        format!("bench kubernetes --nodes=2 --duration=1 {limits} --pid={} --json={}", cluster.pid(0), file.display());
    cluster.ask(0, &line).expect(0, &["during the compaction", "during the full list", "slowest sync", "machine, "]);
    let stall = &json(&file)["stalls"]["largest"][0];
    assert!(stall["slow_operations"].as_u64() > Some(1000) && stall["members"][0]["is_leader"] == true, "{stall}");
    assert!(stall["host"]["threads"].as_object().is_some_and(|threads| !threads.is_empty()), "{stall}");
}

#[test]
fn one_side_runs_alone_with_its_snapshot_elsewhere() {
    let [directory, elsewhere] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let modified = || fs::metadata(&elsewhere).and_then(|it| it.modified()).expect("a time");
    let line =
        format!("--preset=steady --alone --nodes=3 --seconds=1 --dir=. --snapshot-dir={}", elsewhere.path().display());
    let before = modified();
    compare(directory.path(), &line).run().expect(0, &["stalls", "verdict"]);
    assert_eq!(files(directory.path()), REPORTS[1..]);
    assert!(files(elsewhere.path()).is_empty() && modified() > before + Duration::from_millis(100));
    let chores = json(&directory.path().join(REPORTS[1]))[0]["stalls"]["chores"].to_string();
    assert!(chores.contains("\"snapshot\"") && chores.contains("full list"), "{chores}");
}

#[tokio::test]
async fn a_comparison_leaves_existing_clusters_as_they_were() {
    let (clusters, directory) = ([(); 2].map(|()| members(1).start()), tempfile::tempdir().expect("a directory"));
    let both = format!("--endpoints={} --to={}", clusters[0].endpoint(0), clusters[1].endpoint(0));
    let assert_untouched = || {
        for cluster in &clusters {
            assert_eq!(ok(cluster, "get  --prefix"), "application\n2\n");
            assert_eq!(ok(cluster, "get application --rev=2"), "application\n1\n", "nothing was compacted");
            cluster.ask(0, "lease list").expect(0, &["found 0 leases"]);
        }
    };
    for cluster in &clusters {
        ok(cluster, "put application 1");
        ok(cluster, "put application 2");
    }
    compare(directory.path(), &format!("{both} --rounds=1000")).run().expect(1, &["too large", "80 % of the quota"]);
    assert!(files(directory.path()).is_empty() && revision(&clusters[0]) == 3);

    let mixed = format!(
        "--endpoints={0},{1} --to={0} --loads=get --rounds=1 --seconds=0.1",
        clusters[0].endpoint(0),
        clusters[1].endpoint(0)
    );
    compare(directory.path(), &mixed).run().expect(1, &["different clusters"]);
    let pids = format!("--pid={0} --to-pid={0}", std::process::id());
    compare(directory.path(), &format!("{mixed} {pids}")).run().expect(1, &["the process of every member"]);

    let small = format!("{both} --nodes=2 --rounds=1 --seconds=0.2 --loads=lone-put,watch,kubernetes");
    compare(directory.path(), &format!("{small} {pids}")).run().expect(0, &["kubernetes", "(too few rounds)"]);
    let rows = json(&directory.path().join(REPORTS[1]))["rows"].to_string();
    assert!(rows.contains("cpu_micros") && !rows.contains("peak_megabytes"), "the peak may be from any time: {rows}");
    assert_untouched();

    let before = revision(&clusters[0]);
    let mut running =
        Running::start(&mut compare(directory.path(), &format!("{both} --loads=update --rounds=1 --seconds=300")));
    eventually("the updates run", || revision(&clusters[0]) > before + 100);
    running.terminate();
    assert_eq!(running.end().await.code(), Some(143), "{}", running.said());
    assert_untouched();
}

#[tokio::test]
async fn a_comparison_counts_the_members_behind_an_endpoint() {
    let ([three, one], directory) =
        ([3, 1].map(|count| members(count).start()), tempfile::tempdir().expect("a directory"));
    three.leader().await.expect("a leader");
    let line =
        format!("--endpoints={} --to={} --loads=lone-put --rounds=1 --seconds=0.1", three.endpoint(0), one.endpoint(0));
    let pids = format!("--pid={} --to-pid={}", three.pid(0), one.pid(0));
    compare(directory.path(), &format!("{line} {pids}"))
        .run()
        .expect(1, &["the process of every member", "has 3 members"]);
    let repeated = format!("--pid={0},{0},{0} --to-pid={1}", three.pid(0), one.pid(0));
    compare(directory.path(), &format!("{line} {repeated}")).run().expect(1, &["is named twice"]);
    compare(directory.path(), &line).run().expect(0, &["Daymark A has 3 members, and Daymark B has 1 member."]);
    assert_eq!(json(&directory.path().join(REPORTS[1]))["sides"][0]["size"]["voters"], 3);
}

#[tokio::test]
async fn a_comparison_cleans_up_as_a_user_after_the_leader_has_died() {
    let (mut cluster, directory) = (members(3).start(), tempfile::tempdir().expect("a directory"));
    let (leader, all) = (cluster.leader().await.expect("a leader"), cluster.endpoints().join(","));
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    let keys = |cluster: &Cluster| {
        let line = "get /daymark-bench/ --prefix --limit=1 --keys-only --user=root:secret";
        cluster.ask((leader + 1) % 3, line).expect(0, &[]).stdout.trim().to_owned()
    };
    let line = format!("--endpoints={all} --to={all} --user=root:secret --loads=watch --rounds=1 --seconds=100");
    let mut running = Running::start(&mut compare(directory.path(), &line));
    eventually("the load runs", || !keys(&cluster).is_empty());
    cluster.kill(leader);
    running.terminate();
    assert_eq!(running.end().await.code(), Some(143), "{}", running.said());
    assert_eq!(keys(&cluster), "", "{}", running.said());
}

#[test]
fn a_comparison_rejects_what_it_cannot_do() {
    let directory = tempfile::tempdir().expect("a directory");
    for (line, words) in [
        ("--etcd=./missing --dir=.", "--etcd and --daymark name the programs"),
        // `ls` refuses the first flag of a member.
        ("--etcd=ls --dir=.", "--name"),
        ("--dir=missing", "give --dir a directory"),
        ("--html=missing/page.html", "cannot write missing/page.html"),
        ("--json=./same --html=same", "name the same file"),
        ("--loads=puts", "choose from put, lone-put"),
        ("--endpoints=127.0.0.1:1", "name the second one with --to"),
        ("--endpoints=127.0.0.1:1 --to=127.0.0.1:1 --members=3", "do not apply to existing clusters"),
        ("--endpoints=127.0.0.1:1 --to=127.0.0.1:1 --preset=steady", "compacts the store"),
        ("--endpoints=127.0.0.1:1 --to=127.0.0.1:1 --preset=incidents", "only on servers that this command starts"),
        ("--endpoints=127.0.0.1:1 --preset=incidents", "is for existing clusters"),
        ("--preset=incidents --members=2", "at least three --members"),
        ("--preset=incidents --loads=put", "choose from defrag, leader-disk-hang"),
        ("--rate=100", "need --preset incidents"),
        ("--alone", "need --preset steady or capacity"),
        ("--preset=capacity --alone", "one number in --nodes"),
        ("--preset=steady --snapshot-dir=missing", "--snapshot-dir needs a directory"),
    ] {
        compare(directory.path(), line).run().expect(1, &[words]);
        assert!(files(directory.path()).is_empty(), "{line}");
    }
}
