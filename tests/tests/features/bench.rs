//! `daymark bench` as a process: beside the keys of an application, and when it is interrupted.

use std::{fs, path::Path};

use daymark_tests::{cluster::Cluster, command::Running, wait::eventually};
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
    ok(&cluster, "put application 2");
    ok(&cluster, "del --prefix /daymark-bench/");
    assert_eq!(ok(&cluster, "get  --prefix"), "application\n2\n");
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
