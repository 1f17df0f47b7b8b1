//! The scripts that measure run to their end against real servers, write the figures that they promise, and leave
//! nothing behind. The loads are too small to say anything about speed.

use std::{
    fs,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::Path,
    process::{Command, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use daymark_tests::{
    command::{Run, Running, daymark},
    etcd,
    powercut::LoopDisk,
    process::{Program, cpu_time, http_get},
    wait::eventually,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Seconds until a script is interrupted.
const SCRIPT_SECONDS_MAX: &str = "600";

/// A script with these arguments that makes its files in `data`.
fn command(name: &str, arguments: &[&str], data: &Path) -> Command {
    let mut command = Command::new("timeout");
    // A script that SIGINT interrupts still stops its servers. -B: no compiled copies in the source tree.
    command.args(["--signal=INT", "--kill-after=60", SCRIPT_SECONDS_MAX, "python3", "-B", "-m"]);
    command.arg(format!("harness.bench.{name}")).args(arguments).stdin(Stdio::null());
    command.env("PYTHONPATH", daymark_tests::package().join(".."));
    command.arg("--dir").arg(data).arg("--daymark").arg(Program::daymark().binary);
    command
}

/// Runs a script to its end. Returns its standard output and its JSON.
fn script(name: &str, arguments: &[&str]) -> (String, Value) {
    let dir = tempfile::tempdir().expect("a directory");
    let (data, report) = (dir.path().join("data"), dir.path().join("report.json"));
    fs::create_dir(&data).expect("made");
    let ended = command(name, arguments, &data).arg("--json").arg(&report).output().expect("timeout and python3");
    let (printed, errors) = (String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    assert!(ended.status.success(), "{name}: {printed}\n{errors}");
    assert_empty(name, &data);
    let json = fs::read(&report).expect("a report");
    (printed.into_owned(), serde_json::from_slice(&json).expect("JSON"))
}

fn assert_empty(name: &str, data: &Path) {
    let left: Vec<_> = fs::read_dir(data).expect("readable").collect();
    assert!(left.is_empty(), "{name} left {left:?}");
}

/// The running child processes.
fn children(of: u32) -> Vec<u32> {
    let children = fs::read_to_string(format!("/proc/{of}/task/{of}/children")).unwrap_or_default();
    children.split_whitespace().map(|child| child.parse().expect("a number")).collect()
}

fn signal(process: u32, signal: Signal) {
    let process = Pid::from_raw(process as i32).expect("never 0");
    kill_process(process, signal).expect("it is there");
}

fn first(report: &Value, load: &str, figure: &str, side: &str) -> f64 {
    let value = &report["loads"][load][figure][side][0];
    value.as_f64().unwrap_or_else(|| panic!("no {figure} of {side} in {load}: {}", report["loads"][load]))
}

#[test]
fn a_used_store_is_compared_with_etcd() {
    if etcd::oracle_or_skip("a_used_store_is_compared_with_etcd").is_none() {
        return;
    }
    let (_, costs) = script("steady", &["--pods=400", "--rounds=1", "--load=past", "--load=idle"]);
    let (_, reads) = script("reads", &["--pods=1600", "--rounds=1", "--load=pods", "--load=leases"]);
    let (_, serial) = script("serial", &["--nodes=20", "--rounds=1", "--seconds=1"]);
    let (_, generators) = script("generators", &["--puts=3000", "--rounds=1"]);
    for side in ["etcd", "daymark"] {
        assert!(first(&reads, "leases", "catch_up", side) > 0.0 && first(&serial, "mix", "busiest_us", side) > 0.0);
        assert!(first(&costs, "past", "snapshot", side) > 0.0 && first(&costs, "idle", "resident_mb", side) > 0.0);
        assert!(first(&generators, side, "cpu_us", "benchmark") > 0.0);
    }
}

#[test]
fn distant_members_are_compared_with_etcd() {
    if etcd::oracle_or_skip("distant_members_are_compared_with_etcd").is_none() {
        return;
    }
    let (_, report) = script("distance", &["--millis=100", "--seconds=1"]);
    for side in ["etcd", "daymark"] {
        assert!(first(&report, "100 ms; each second 200 puts of 1 KiB, leader", "p50, ms", side) >= 100.0);
        assert!(first(&report, "100 ms; each second 3 puts of 1 MB, leader, distant client", "p50, ms", side) >= 200.0);
        assert!(first(&report, "100 ms; 4,000 clients, 1 KiB, leader", "puts a second", side) > 0.0);
    }
}

#[test]
fn bench_compare_runs_its_presets_beside_etcd() {
    let Some(etcd) = etcd::oracle_or_skip("bench_compare_runs_its_presets_beside_etcd") else { return };
    for (flags, rows) in [("--preset=quick", 41), ("--preset=steady", 9), ("--preset=capacity", 1)] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut compare = daymark(&["bench", "compare", flags, "--rounds=1", "--seconds=0.5", "--nodes=10", "--dir=."]);
        let outcome = compare.arg("--etcd").arg(&etcd.binary).current_dir(&dir).run();
        outcome.expect(0, &["compared with etcd 3.7.5"]);
        let json = fs::read(dir.path().join("daymark-compare.json")).expect("a report");
        let results: Value = serde_json::from_slice(&json).expect("JSON");
        assert_eq!(results["rows"].as_array().map(Vec::len), Some(rows), "{}", results["rows"]);
        assert_eq!(fs::read_dir(&dir).expect("readable").count(), 2, "only the reports are left");
    }
}

fn mounts_below(dir: &Path) -> Vec<String> {
    let mounts = fs::read_to_string("/proc/mounts").expect("readable");
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    points.filter(|point| Path::new(point).starts_with(dir)).map(str::to_owned).collect()
}

#[test]
fn incidents_delay_etcd_and_leave_nothing_behind() {
    let test = "incidents_delay_etcd_and_leave_nothing_behind";
    let Some(etcd) = etcd::oracle_or_skip(test) else { return };
    let Some(_) = LoopDisk::mount_or_skip(test, 64 << 20) else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let mut compare = daymark(&["bench", "compare", "--preset=incidents", "--dir=.", "--seconds=1", "--megabytes=2"]);
    compare.arg("--loads=defrag,own-disk-hang,rolling-restart").arg("--etcd").arg(&etcd.binary).current_dir(&dir);
    compare.run().expect(0, &["etcd: late", "none was applied twice"]);
    let json = fs::read(dir.path().join("daymark-compare.json")).expect("a report");
    let results: Value = serde_json::from_slice(&json).expect("JSON");
    let hang = &results["incidents"]["rows"][1];
    assert!(hang["name"] == "own-disk-hang" && hang["sides"][0]["late"].as_u64() > Some(40), "{hang}");
    assert_eq!(fs::read_dir(&dir).expect("readable").count(), 2, "only the reports are left");
}

#[tokio::test]
async fn no_disk_stays_frozen_after_a_signal_or_a_kill() {
    let Some(_) = LoopDisk::mount_or_skip("no_disk_stays_frozen_after_a_signal_or_a_kill", 64 << 20) else { return };
    for signal in [Signal::INT, Signal::KILL] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut compare =
            daymark(&["bench", "compare", "--preset=incidents", "--loads=own-disk-hang", "--seconds=600"]);
        compare.args(["--dir=.", "--etcd"]).arg(Program::daymark().binary).current_dir(&dir);
        let mut running = Running::start(&mut compare);
        // A write to the frozen file system returns only after the thaw.
        let mut writers = Vec::new();
        eventually("a write hangs", || {
            writers.retain(|(_, writer): &(Instant, JoinHandle<()>)| !writer.is_finished());
            if writers.is_empty() {
                let write =
                    |point| (Instant::now(), thread::spawn(move || _ = fs::write(format!("{point}/probe"), "a")));
                let of_members = mounts_below(dir.path()).into_iter().filter(|point| !point.ends_with("/probe"));
                writers.extend(of_members.map(write));
            }
            writers.iter().any(|(begun, _)| begun.elapsed() > Duration::from_secs(2))
        });
        running.signal(signal);
        running.end().await;
        eventually("the disk thaws", || writers.iter().all(|(_, writer)| writer.is_finished()));
        eventually("all is unmounted", || mounts_below(dir.path()).is_empty());
    }
}

#[tokio::test]
async fn incidents_of_disks_and_links_are_skipped_without_root() {
    const NOBODY: u32 = 65_534;
    let dir = tempfile::tempdir().expect("a directory");
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)).expect("writable");
    // The user may have no access to the directory of the build.
    let program = dir.path().join("daymark");
    fs::copy(Program::daymark().binary, &program).expect("copied");
    let compare = |flag: &str| {
        let mut command = Command::new(&program);
        command.args(["bench", "compare", "--preset=incidents", "--dir=.", "--etcd=./daymark", flag]).current_dir(&dir);
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    };
    compare("--loads=own-disk-hang").run().expect(1, &["own-disk-hang cannot be carried out", "needs root"]);
    let mut running = Running::start(&mut compare("--megabytes=1"));
    running.says("[1/7,", 1).await;
    running.signal(Signal::INT);
    running.end().await;
    for file in ["daymark-compare.json", "daymark-compare.html"] {
        let report = fs::read_to_string(dir.path().join(file)).expect("a report");
        assert!(report.contains("all-disks-hang, which were skipped: mounting a file system needs root"), "{report}");
        assert!(report.contains("cut-off, which were skipped: creating a network namespace needs root"), "{report}");
    }
}

/// How many transactions each member of the latest cluster has received, given the command lines of all members.
fn transactions(command_lines: &str) -> Vec<f64> {
    let ports = command_lines.split("--listen-client-urls http://127.0.0.1:").skip(1);
    let ports: Vec<u16> = ports.filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect();
    let received = |port: &u16| {
        let (_, metrics) = http_get(*port, "/metrics").unwrap_or_default();
        let lines = metrics.lines().filter(|it| it.starts_with("grpc_server_started_total") && it.contains("\"Txn\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    ports.iter().rev().take(3).map(received).collect()
}

/// A follower of etcd that has fallen behind refuses writes, which would pass for the limit of its capacity.
#[tokio::test]
async fn a_store_is_aged_through_its_leader() {
    let dir = tempfile::tempdir().expect("a directory");
    let (program, command_lines) = (dir.path().join("member"), dir.path().join("command-lines"));
    let binary = Program::daymark().binary;
    let script =
        format!("#!/bin/sh\necho \"$@\" >>'{}'\nexec '{}' \"$@\"\n", command_lines.display(), binary.display());
    fs::write(&program, script).expect("written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("executable");
    let mut compare = daymark(&["bench", "compare", "--preset=steady", "--members=3", "--nodes=40", "--dir=."]);
    let mut running = Running::start(compare.arg("--etcd").arg(&program).current_dir(&dir));
    let mut counts = Vec::new();
    // Ageing makes 1,500 updates. The run that follows makes five per second, at all members.
    eventually("the store has aged", || {
        counts = transactions(&fs::read_to_string(&command_lines).unwrap_or_default());
        counts.iter().sum::<f64>() >= 1500.0 || running.has_ended()
    });
    assert!(!running.has_ended(), "{}", running.said());
    running.signal(Signal::INT);
    running.end().await;
    assert!(counts.iter().any(|count| *count >= 1400.0), "{counts:?}");
}

#[test]
fn a_full_disk_is_not_taken_for_a_capacity() {
    let Some(disk) = LoopDisk::mount_or_skip("a_full_disk_is_not_taken_for_a_capacity", 384 << 20) else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let mut compare = daymark(&["bench", "compare", "--preset=capacity", "--members=1", "--nodes=5000", "--seconds=1"]);
    compare.arg("--etcd").arg(Program::daymark().binary).arg("--dir").arg(disk.root()).current_dir(&dir);
    let outcome = compare.run().expect(1, &["give --dir a larger one"]);
    assert!(!outcome.says("4000 nodes"), "it has tried a smaller size");
}

#[test]
fn a_small_database_is_aged_and_measured() {
    let arguments = "--size 150M --seconds 1 --rounds 1 --keys 5000 --reads 2000 --hot-keys 1000 --settle 4";
    let (printed, report) = script("aged", &arguments.split_whitespace().collect::<Vec<_>>());
    assert!(report["aged"]["deleted"].as_f64() > Some(0.0), "{printed}");
    let (empty, aged) = (first(&report, "memory", "disk_mb", "empty"), first(&report, "memory", "disk_mb", "aged"));
    assert!(aged > 40.0 && aged > empty, "the aged one takes {aged} MB, the empty one {empty}");
    for side in ["empty", "aged"] {
        assert!(first(&report, "full-load", "p999_us", side) > 0.0);
        assert!(first(&report, "new-keys", "seconds", side) > 0.0);
        assert!(first(&report, "restart", "after_kill_seconds", side) > 0.0);
        assert!(first(&report, "memory", "peak_mb", side) > 0.0);
    }
}

#[test]
fn the_log_of_a_server_that_does_not_start_is_shown() {
    let dir = tempfile::tempdir().expect("a directory");
    let ended = command("generators", &["--etcd", "/bin/ls"], dir.path()).output().expect("it runs");
    let errors = String::from_utf8_lossy(&ended.stderr);
    // `ls` refuses the first flag.
    assert!(!ended.status.success() && errors.contains("--name"), "{errors}");
}

#[test]
fn a_script_that_is_terminated_leaves_nothing_behind() {
    let binary = Program::daymark().binary;
    let compared = ["--etcd", binary.to_str().expect("plain path")];
    for (name, arguments) in [("generators", &compared[..]), ("aged", &["--size", "1G"][..])] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut bounded = command(name, arguments, dir.path()).stdout(Stdio::null()).spawn().expect("it runs");
        let (mut script, mut started) = (0, Vec::new());
        eventually("a server under load", || {
            script = children(bounded.id()).first().copied().unwrap_or(0);
            started = children(script);
            started.get(1).is_some_and(|load| cpu_time(*load) > Duration::from_millis(50))
        });
        signal(script, Signal::TERM);
        let status = bounded.wait().expect("it ends");
        started.retain(|process| Path::new(&format!("/proc/{process}")).exists());
        started.iter().for_each(|process| signal(*process, Signal::KILL));
        assert!(started.is_empty() && !status.success(), "{name}: {status}, and {} processes are left", started.len());
        assert_empty(name, dir.path());
    }
}

#[test]
fn the_guard_fails_above_five_percent_and_without_a_record() {
    let program = "from harness.bench import guard
recorded = {'put': {'less': 100, 'within': 100, 'above': 100}}
print(guard.compare(recorded, 'put', {'less': 50, 'within': 104.9, 'above': 105.1, 'new': 1}))
print(guard.compare(recorded, 'read', {'less': 50}))";
    let root = daymark_tests::package().join("..");
    let ended = Command::new("python3").args(["-B", "-c", program]).current_dir(root).output().expect("python3");
    assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stderr));
    let printed = String::from_utf8_lossy(&ended.stdout);
    let failed: Vec<_> = printed.lines().filter(|line| line.starts_with('[')).collect();
    assert_eq!(failed, ["['above of put', 'new of put']", "['less of read']"], "{printed}");
}
