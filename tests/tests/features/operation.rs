//! The commands of an operator: `check`, `status`, `top`, `history`, `undo`, `etcdctl`, `bench` and `demo`.

use std::fs;

use daymark_tests::{
    command::{Run, Running, daymark},
    process::http_get,
    wait::eventually,
};
use rustix::process::{Pid, getpriority_process};

use super::{members, ok};

#[test]
fn check_tells_whether_a_member_would_start() {
    let mut cluster = members(1).build();
    let mut check = daymark(&["check"]);
    check.args(cluster.flags(0)).run().expect(0, &["The member would start."]);
    cluster.start(0);
    check.run().expect(1, &["a running member uses"]);
}

/// The manual recommends the flag for seccomp filters that kill a process which changes its priority.
#[test]
fn priorities_stay_unchanged_without_the_shared_core() {
    let own = getpriority_process(None).expect("its own");
    for (flag, expected) in [("--daymark-share-core=true", own.max(10)), ("--daymark-share-core=false", own)] {
        let cluster = members(1).flags(&[flag, "--daymark-scrub-interval=1s"]).start();
        let has_scrubbed = |line: &str| line.strip_prefix("daymark_scrubs_total ").is_some_and(|passes| passes != "0");
        eventually("the scrub has run", || {
            http_get(cluster.client_port(0), "/metrics").is_ok_and(|(_, metrics)| metrics.lines().any(has_scrubbed))
        });
        let scrub = fs::read_dir(format!("/proc/{}/task", cluster.pid(0)))
            .expect("its threads")
            .flatten()
            .find(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "scrub\n"));
        let id = scrub.expect("the scrub's thread").file_name().to_string_lossy().parse().expect("a number");
        assert_eq!(getpriority_process(Pid::from_raw(id)), Ok(expected), "{flag}");
    }
}

#[test]
fn status_finds_an_exceeded_quota_and_its_remedy_works() {
    let cluster = members(1).flags(&["--quota-backend-bytes=1000000"]).start();
    let put = || cluster.command(0, "put key").run_with_input(&[b'x'; 300_000]);
    (0..20).map(|_| put()).find(|put| put.code != Some(0)).expect("a refusal").expect(1, &["database space exceeded"]);
    cluster.status_until(0, "has reached its quota").expect(1, &["daymark compact", "daymark alarm disarm"]);
    for line in ["compact", "defrag", "alarm disarm"] {
        ok(&cluster, line);
    }
    put().expect(0, &[]);
    cluster.until(0, "status", |status| status.code == Some(0)).expect(0, &["leader ok"]);
}

#[test]
fn top_names_the_busy_prefix() {
    let cluster = members(1).start();
    eventually("top shows the writes", || {
        ok(&cluster, "put jobs/1 x");
        let top = cluster.ask(0, "top -w json --seconds=60").expect(0, &[]).json();
        top["prefixes"][0]["name"].as_str().is_some_and(|name| name.starts_with("jobs/"))
    });
}

#[test]
fn history_shows_a_deletion_and_undo_reverts_it() {
    let cluster = members(1).start();
    for line in ["put jobs/1 a", "put jobs/2 b", "del jobs/ --prefix"] {
        ok(&cluster, line);
    }
    cluster.ask(0, "history jobs/1").expect(0, &["revision 2: created", "revision 4: deleted"]);
    ok(&cluster, "undo jobs/ --prefix --revision=4");
    assert_eq!(ok(&cluster, "get jobs/ --prefix"), "", "only --apply writes");
    cluster.ask(0, "undo jobs/ --prefix --revision=4 --apply").expect(0, &["2 keys came back"]);
    assert_eq!(ok(&cluster, "get jobs/ --prefix --print-value-only"), "a\nb\n");
}

#[test]
fn copied_revisions_have_no_time_and_say_so() {
    let (cluster, file) = (members(1).start(), tempfile::tempdir().expect("a directory"));
    let file = file.path().join("blue.db").display().to_string();
    for line in [
        "tenant create blue --open --allow-unprotected",
        "put jobs/1 old --tenant=blue",
        &format!("tenant save blue {file}"),
        &format!("tenant restore copy {file}"),
        "put jobs/1 new --tenant=copy",
    ] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let history = ok(&cluster, "history jobs/ --prefix -w json --tenant=copy");
    let changes = history.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).expect("JSON"));
    let times: Vec<_> = changes.map(|change| change["time"].is_string()).collect();
    assert_eq!(times, [false, true]);
    cluster
        .ask(0, "history jobs/1 --times --tenant=copy")
        .expect(0, &["revision 2: created, time not known", ", at 2"]);
    cluster.ask(0, "undo jobs/1 --since=1h --tenant=copy").expect(1, &["those before 3 have no time"]);
    cluster.ask(0, "undo jobs/1 --since-revision=3 --tenant=copy --apply").expect(0, &["--revision 4 --tenant copy"]);
}

#[test]
fn an_undo_does_not_fill_the_quota() {
    let cluster = members(1).start();
    cluster.ask(0, "tenant create blue --open --allow-unprotected --quota-bytes=100000").expect(0, &[]);
    let ask = |line: &str| cluster.ask(0, &format!("{line} --tenant=blue"));
    (0..6).for_each(|number| drop(ask(&format!("put k/{number} {}", "x".repeat(10_000))).expect(0, &[])));
    ask("del k/ --prefix").expect(0, &[]);
    ask("undo k/ --prefix --revision=8").expect(0, &["Warning: the undo needs"]);
    ask("undo k/ --prefix --revision=8 --apply").expect(1, &["nothing was written", "tenant update blue"]);
    cluster.ask(0, "tenant update blue --quota-bytes=125000").expect(0, &[]);
    ask("undo k/ --prefix --revision=8 --apply").expect(0, &["6 keys came back"]);
}

#[test]
fn etcdctl_commands_work_without_etcdctl() {
    let cluster = members(1).start();
    let etcdctl = |line| daymark(&["etcdctl"]).args(cluster.arguments(0, line)).run().expect(0, &[]);
    assert_eq!(etcdctl("put a 1").stdout, "OK\n");
    assert_eq!(etcdctl("endpoint status -w json").json()[0]["Status"]["header"]["revision"], 2);
    assert!(etcdctl("member list").says(", started, m0, "));
    assert_eq!(etcdctl("lock door --ttl=3600 echo inside").stdout, "inside\n");
}

#[tokio::test]
async fn etcdctl_lock_reports_a_loss_while_its_program_runs() {
    let cluster = members(1).start();
    let directory = tempfile::tempdir().expect("a directory");
    let program = format!("echo inside; while [ -d {} ]; do sleep 0.1; done", directory.path().display());
    let mut command = daymark(&["etcdctl"]);
    let mut holder =
        Running::start(command.args(cluster.arguments(0, "lock door --ttl=3600")).args(["--", "sh", "-c", &program]));
    holder.says("inside", 1).await;
    ok(&cluster, "del door/ --prefix");
    holder.says("the lock is lost", 1).await;
}

#[tokio::test]
async fn etcdctl_snapshot_save_waits_for_a_starting_member() {
    let mut cluster = members(1).build();
    let directory = tempfile::tempdir().expect("a directory");
    let line = format!("snapshot save {}/saved.db --command-timeout=2m", directory.path().display());
    let mut save = Running::start(daymark(&["etcdctl"]).args(cluster.arguments(0, &line)));
    cluster.ask(0, "get a").expect(1, &["Connection refused"]);
    cluster.start_all();
    assert!(save.end().await.success(), "{}", save.said());
}

#[test]
fn bench_sends_the_requested_load() {
    let cluster = members(1).start();
    ok(&cluster, "bench put --clients=4 --total=200 --stall-timeout=120");
    assert_eq!(cluster.ask(0, "get a -w json").expect(0, &[]).json()["header"]["revision"], 201);
}

#[test]
fn bench_reports_the_cpu_time_of_events_only_if_it_was_measured() {
    let cluster = members(1).start();
    let watch = "bench watch --total=20 --stall-timeout=120 --settle-timeout=120";
    assert!(!cluster.ask(0, watch).expect(0, &["0 repeated"]).says("CPU per event"));
    cluster.ask(0, &format!("{watch} --pid={}", cluster.pid(0))).expect(0, &["us server CPU per event"]);
}

#[tokio::test]
async fn the_demo_runs_three_members_and_cleans_up() {
    let directory = tempfile::tempdir().expect("a directory");
    let entries = || fs::read_dir(&directory).expect("a directory").count();
    // Below the range of `ports::free`. If these ports are in use, the demo takes the next ones.
    let mut demo = Running::start(daymark(&["demo", "--port=24401"]).env("TMPDIR", directory.path()));
    demo.says("3 of 3 members serve", 1).await;
    assert_eq!(entries(), 1);
    demo.type_line("stop c");
    demo.says("2 of 3 members serve", 1).await;
    demo.type_line("quit");
    assert!(demo.end().await.success());
    assert_eq!(entries(), 0);
}
