//! The bad night: the advice of status, undo, the times of revisions, and the log of destructive calls. The long suites
//! `incidents` and `undos` generate more cases.

use std::io::Write;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use daymark_tests::cluster::Cluster;
use daymark_tests::etcd;
use daymark_tests::process::{Program, clear_settings};
use daymark_tests::wait::eventually;
use serde_json::{Value, json};

use crate::commands::lettered;

fn script_passes(name: &str, arguments: &[&str]) {
    let mut command = daymark_tests::harness(name);
    let done = command.args(arguments).arg("--program").arg(Program::daymark().binary).output().expect("Python runs");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&[done.stdout, done.stderr].concat()));
}

#[test]
fn the_walk_knows_each_command_and_all_advice_parses() {
    script_passes("models.tenant_walk", &["--states"]);
}

#[test]
fn a_jump_of_the_leaders_clock_is_reported_and_loses_no_bookmark() {
    script_passes("models.clock_jump", &[]);
}

/// The time at the end of the present second, after that has passed.
fn end_of_second() -> String {
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("after 1970");
    let second = now().as_secs();
    sleep(Duration::from_secs(second + 1).saturating_sub(now()));
    let date = Command::new("date").args(["-u", "+%FT%TZ", &format!("--date=@{second}")]).output().expect("date runs");
    String::from_utf8(date.stdout).expect("text").trim().to_owned()
}

fn history(cluster: &Cluster, place: usize, flags: &str) -> Vec<Value> {
    let lines = cluster.ask(place, &format!("history jobs/ --prefix -w json{flags}")).expect(0, &[]).stdout;
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

#[test]
fn revisions_have_the_same_time_on_all_members() {
    let mut cluster = lettered(3).start();
    cluster.ask(0, "tenant create blue --open --allow-unprotected").expect(0, &[]);
    for store in ["", " --tenant=blue"] {
        let seconds: Vec<_> = (0..3)
            .map(|place| {
                cluster.ask(place, &format!("put jobs/1 {place}{store}")).expect(0, &[]);
                end_of_second()
            })
            .collect();
        let before = history(&cluster, 0, store);
        for (place, (change, second)) in before.iter().zip(&seconds).enumerate() {
            let time = change["time"].as_str().expect("a time");
            assert!(
                time <= second.as_str() && seconds[..place].iter().all(|earlier| earlier.as_str() < time),
                "{time}"
            );
            let value = cluster.ask(0, &format!("get jobs/1 --print-value-only --time={second}{store}")).stdout;
            assert_eq!(value.trim(), place.to_string());
        }
        let leader = cluster.reported_leader();
        cluster.kill(leader);
        cluster.spawn(leader);
        cluster.wait_all_healthy();
        (0..3).for_each(|place| assert_eq!(history(&cluster, place, store), before));
        let since = before[1]["time"].as_str().expect("a time");
        assert_eq!(history(&cluster, 1, &format!(" --since={since}{store}")), before[1..]);
        cluster
            .ask(2, &format!("undo jobs/1 --since={since} --apply{store}"))
            .expect(0, &["1 key got the earlier value"]);
        assert_eq!(cluster.ask(0, &format!("get jobs/1 --print-value-only{store}")).stdout, "0\n");
        cluster.ask(0, &format!("compact{store}")).expect(0, &[]);
        cluster.ask(0, &format!("get jobs/1 --time={}{store}", seconds[0])).expect(1, &["compacted"]);
    }
}

#[test]
fn an_undo_works_with_etcd_but_has_no_times_there() {
    let Some(program) = etcd::oracle_or_skip("an_undo_works_with_etcd_but_has_no_times_there") else { return };
    let cluster = lettered(1).program(&program).start();
    for line in ["put jobs/1 a", "put jobs/2 b", "del jobs/ --prefix", "put jobs/2 theirs"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    cluster.ask(0, "undo jobs/ --prefix --since=1h").expect(1, &["keeps no times"]);
    cluster.ask(0, "undo jobs/ --prefix --revision=4 --apply").expect(1, &["1 key came back", "jobs/2, in revision 5"]);
    assert_eq!(cluster.ask(0, "get jobs/ --prefix --print-value-only").stdout, "a\ntheirs\n");
}

#[test]
fn an_undo_takes_times_from_a_backup_of_the_same_store() {
    let (cluster, other, dir) = (lettered(1).start(), lettered(1).start(), tempfile::tempdir().expect("a directory"));
    let back_up = format!("backup run --once --to={}", dir.path().display());
    for line in ["put jobs/1 a", &back_up] {
        cluster.ask(0, line).expect(0, &[]);
    }
    end_of_second();
    let since = end_of_second();
    for line in ["del jobs/1", "put beside 1", &back_up, "compact"] {
        cluster.ask(0, line).expect(0, &[]);
        other.ask(0, "put jobs/1 foreign").expect(0, &[]);
    }
    cluster.ask(0, "undo jobs/1 --revision=3").expect(1, &["is compacted; give --from"]);
    let from = format!("--from={} --apply", dir.path().display());
    other.ask(0, "compact").expect(0, &[]);
    other.ask(0, &format!("undo jobs/1 --revision=3 --force {from}")).expect(1, &["history of another store"]);
    cluster.ask(0, &format!("undo jobs/1 --since={since} {from}")).expect(0, &["1 key came back"]);
}

#[test]
fn an_undo_doubts_a_backup_that_ends_before_the_history() {
    let (cluster, dir) = (lettered(1).start(), tempfile::tempdir().expect("a directory"));
    let back_up = format!("backup run --once --to={}", dir.path().display());
    for line in ["put k first", &back_up, "put k bad", &back_up, "put k good", "put beside 1", "compact", "put k bad"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let undo = format!("undo k --revision=3,6 --from={} --apply", dir.path().display());
    cluster.ask(0, &undo).expect(1, &["cannot be compared with this store", "--trust-backup"]);
    cluster.ask(0, &format!("{undo} --trust-backup")).expect(1, &["1 key changed afterwards", "k, in revision 4"]);
}

#[test]
fn a_lease_with_foreign_keys_holds_up_no_other_key() {
    let cluster = lettered(1).start();
    let lease = cluster.ask(0, "lease grant 600").stdout.split(' ').nth(1).expect("an id").to_owned();
    for line in [
        "put jobs/a x",
        &format!("put jobs/b x --lease={lease}"),
        &format!("put secret x --lease={lease}"),
        "del jobs/ --prefix",
        "role add jobs",
        "role grant-permission jobs readwrite jobs/ --prefix",
        "user add al:secret",
        "user grant-role al jobs",
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let undone = cluster.ask(0, "undo jobs/ --prefix --revision=5 --apply --user=al:secret");
    undone.expect(1, &["1 key came back", "1 key not permitted"]);
}

#[test]
fn slow_calls_of_an_ordinary_client_are_no_overload() {
    let cluster = lettered(1).flags(&["--warning-unary-request-duration=1ns"]).start();
    cluster.ask(0, "bench put --clients=40 --total=0 --duration=8").expect(0, &[]);
    let status = cluster.ask(0, "status");
    assert!(status.says("slow calls") && !status.says("overloads"), "{}", status.stdout);
}

#[test]
fn the_rate_of_a_tenant_is_no_overload_of_the_cluster() {
    let cluster = lettered(1).start();
    cluster.ask(0, "tenant create blue --open --allow-unprotected --requests-per-second=20").expect(0, &[]);
    let load = "bench put --tenant=blue --clients=60 --total=0 --duration=3 --call-timeout=1 --allow-errors";
    cluster.ask(0, load).expect(0, &[]);
    let inside = cluster.ask(0, "status --tenant=blue").expect(1, &["A limit of the tenant"]);
    assert!(!inside.says("overloads"), "{}", inside.stdout);
    let calls = cluster.ask(0, "status -w json").json()["calls"].clone();
    assert_eq!(json!([calls["failed"], calls["refused"]]), json!([0, 0]));
    cluster.ask(0, "tenant suspend blue").expect(0, &[]);
    assert_eq!(cluster.ask(0, "status -w json --tenant=blue").json()["findings"][0]["kind"], "tenant-not-served");
}

#[test]
fn destructive_calls_are_logged_with_their_caller() {
    let cluster = lettered(1).start();
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let ask = |line: &str| cluster.ask(0, &format!("{line} --user=root:secret")).expect(0, &[]).stdout;
    let lease = ask("lease grant 600").split(' ').nth(1).expect("an id").to_owned();
    (0..12).for_each(|number| drop(ask(&format!("put jobs/{number} x --lease={lease}"))));
    for line in ["del jobs/0", "del jobs/1 --prefix", "put jobs/a x", "del jobs/a --prefix"] {
        ask(line);
    }
    (0..4).for_each(|number| drop(ask(&format!("put more/{number} x --lease={lease}"))));
    ask(&format!("lease revoke {lease}"));
    ask("compaction 5");
    eventually("the last line is written", || cluster.log(0).contains("compacted the history"));
    let log = cluster.log(0);
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let lines: Vec<_> = lines.filter(|line| line["remote"].is_string() && line["method"].is_string()).collect();
    assert!(lines.iter().all(|line| line["user"] == "root" && line["remote"].to_string().contains("127.0.0.1:")));
    let told: Vec<_> = lines.iter().map(|it| json!([it["msg"], it["range"], it["count"], it["revision"]])).collect();
    let expected = [
        json!(["deleted keys", "key:\"jobs/1\" range_end:\"jobs/2\"", 3, 15]),
        json!(["revoked a lease with many keys", "key:\"jobs/2\"", 12, 22]),
        json!(["compacted the history", null, null, 22]),
    ];
    assert_eq!(told, expected);
}

#[test]
fn a_compaction_on_a_terminal_asks_first() {
    let cluster = lettered(1).start();
    (0..3).for_each(|_| drop(cluster.ask(0, "put jobs/1 x").expect(0, &[])));
    let compact = |answer: &str| {
        let line = format!("{} compact --endpoints={}", Program::daymark().binary.display(), cluster[0].client);
        let mut command = Command::new("script");
        clear_settings(&mut command);
        let command = command.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("script runs");
        child.stdin.take().expect("a pipe").write_all(answer.as_bytes()).expect("it is read");
        let said = String::from_utf8(child.wait_with_output().expect("it ends").stdout).expect("text");
        assert!(
            said.contains("gives up the history from revision 1 (2") && said.contains("up to revision 4 (2"),
            "{said}"
        );
        cluster.ask(0, "get jobs/1 --rev=2").code
    };
    assert_eq!([compact("\n"), compact("y\n")], [Some(0), Some(1)]);
}

#[test]
fn status_and_top_look_into_a_tenant() {
    let cluster = lettered(1).start();
    for line in [
        "tenant create blue --open --allow-unprotected --quota-bytes=64MiB",
        "bookmark create outside jobs/ --prefix",
        "put outside/1 x",
        "put jobs/1 x --tenant=blue",
        "put jobs/1 y --tenant=blue",
    ] {
        cluster.ask(0, line).expect(0, &[]);
    }
    let status = cluster.ask(0, "status -w json --tenant=blue").expect(0, &[]).json();
    let member = &status["members"][0];
    assert_eq!(json!([member["revision"], member["quota_bytes"], status["bookmarks"]]), json!([3, 64 << 20, []]));
    assert!(member["commit"]["seconds"].is_f64(), "{member}");
    assert_eq!(cluster.ask(0, "status -w json").json()["members"][0]["revision"], 2, "a trial makes no revision");
    let top = cluster.ask(0, "top -w json --seconds=60 --tenant=blue").expect(0, &[]).json();
    let prefixes: Vec<_> = top["prefixes"].as_array().expect("a list").iter().map(|row| &row["name"]).collect();
    assert!(prefixes.iter().all(|name| name.to_string().starts_with("\"jobs/")) && !prefixes.is_empty(), "{top}");
    cluster.ask(0, "top --tenant=bleu").expect(1, &["no such tenant"]);
}
