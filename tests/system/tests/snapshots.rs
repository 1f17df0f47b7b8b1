//! Whole states on their way between real processes: an empty member gets a snapshot under load, also when it is killed
//! again and again meanwhile; a cluster of three is restored from a file; and a member that holds something else than
//! the others is found.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use daymark_client::{Client, Config, kv::Kv};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    ctl::Etcdctl,
    etcd,
    process::{Program, Server},
    wait::eventually,
    wire::runtime,
};

fn etcdctl(test: &str) -> Option<Etcdctl> {
    etcd::etcdctls(test).pop()
}

fn snapshot_command(args: &[&str]) {
    daymark(&["snapshot"]).args(args).run().expect(0, &[]);
}

fn ok(cluster: &Cluster, ctl: &Etcdctl, members: &[usize], line: &str) -> String {
    let answer = cluster.ctl(ctl, members, line);
    assert_eq!(answer.code, Some(0), "{line}: {}", answer.stderr);
    answer.stdout
}

/// The hashes of the keyspace, which must be the same on all these members.
fn same_hashes(cluster: &Cluster, ctl: &Etcdctl, members: &[usize]) -> bool {
    let hashes: Vec<_> = members.iter().map(|member| cluster.ctl(ctl, &[*member], "endpoint hashkv")).collect();
    // Of the lines "endpoint, hash, revision" everything but the first.
    let tails: Vec<_> = hashes.iter().map(|answer| answer.stdout.split_once(", ").map(|(_, tail)| tail)).collect();
    tails.iter().all(|tail| tail.is_some() && *tail == tails[0])
}

async fn put(kv: &Kv, key: String, value: Vec<u8>) {
    kv.put(key.clone(), value).await.unwrap_or_else(|error| panic!("{key} is not taken: {error}"));
}

#[test]
fn an_empty_member_gets_a_snapshot_under_load_however_often_it_is_killed() {
    let Some(ctl) = etcdctl("an_empty_member_gets_a_snapshot_under_load") else { return };
    // Every write must be taken, so nobody is to be elected only because the machine was held up.
    let mut cluster = Cluster::builder(3).flags(&["--election-timeout=5000"]).start();
    let present = [0, 1, 2];
    let endpoint = format!("http://{}", cluster.endpoint(0));
    runtime().block_on(async {
        let kv = Client::new(Config::new([&endpoint])).expect("a client").kv();
        for number in 0..6000_u32 {
            put(&kv, format!("key {number:05}"), vec![number as u8; 2000]).await;
        }
    });
    // Flushed, so that the log is released, and with it what a new member would need of it.
    ok(&cluster, &ctl, &present, "defrag --command-timeout=50s");
    thread::sleep(Duration::from_secs(2));
    let stop = Arc::new(AtomicBool::new(false));
    let stopping = stop.clone();
    let load = thread::spawn(move || {
        runtime().block_on(async {
            let (kv, mut written) = (Client::new(Config::new([&endpoint])).expect("a client").kv(), 0_u32);
            while !stopping.load(Ordering::Relaxed) {
                put(&kv, format!("load {:03}", written % 500), written.to_string().into()).await;
                written += 1;
            }
            written
        })
    });
    thread::sleep(Duration::from_secs(1));
    let joiner = cluster.prepare_joiner(&present);
    let (name, url) = (cluster.name(joiner).to_owned(), cluster.peer_url(joiner));
    cluster.change(&ctl, &present, &format!("member add {name} --peer-urls={url}"));
    for pause in [40, 90, 150, 230, 320] {
        cluster.spawn(joiner);
        thread::sleep(Duration::from_millis(pause));
        cluster.kill(joiner);
    }
    cluster.start(joiner);
    thread::sleep(Duration::from_secs(1));
    stop.store(true, Ordering::Relaxed);
    let written = load.join().expect("every write is taken");
    let all = [0, 1, 2, joiner];
    eventually("all have the same", || same_hashes(&cluster, &ctl, &all));
    let state = cluster.data_dir(joiner).join("member");
    let names = || std::fs::read_dir(&state).expect("a directory").flatten().map(|entry| entry.file_name());
    // A later generation is there: the log does not always say so, as the kill may come between.
    assert!(names().any(|name| name.to_string_lossy().starts_with("db-")), "no snapshot was installed");
    let is_leftover = |name: OsString| name == "db" || name.to_string_lossy().starts_with("snapshot-in");
    // It goes when nobody reads it any more.
    eventually("the removal of what the snapshot has replaced", || !names().any(is_leftover));
    let newest = ok(
        &cluster,
        &ctl,
        &[joiner],
        "get load --prefix --print-value-only --sort-by=MODIFY --order=DESCEND --limit=1",
    );
    assert_eq!(newest.trim(), (written - 1).to_string());
    // It serves watches over the history that came with the snapshot.
    let first = ok(&cluster, &ctl, &[joiner], "get key --prefix --keys-only --limit=1 --rev=2");
    assert_eq!(first.trim(), "key 00000");
}

/// Makes a data directory for one of three members out of a file.
fn restore(cluster: &Cluster, number: usize, file: &Path, data_dir: &Path) {
    let (everybody, url) = (cluster.initial_cluster(&[0, 1, 2]), cluster.peer_url(number));
    let [file, data_dir] = [file, data_dir].map(|path| path.to_str().expect("UTF-8"));
    let args = ["restore", file, "--data-dir", data_dir, "--name", cluster.name(number)];
    let member = ["--initial-cluster", &everybody, "--initial-advertise-peer-urls", &url];
    snapshot_command(&[&args[..], &member, &["--initial-cluster-token", "restored"]].concat());
}

fn restore_three(cluster: &Cluster, file: &Path) {
    (0..3).for_each(|number| restore(cluster, number, file, &cluster.data_dir(number)));
}

/// Puts the state of another file under the log that a member was restored with.
fn replace_state(cluster: &Cluster, number: usize, file: &Path) {
    let data_dir = cluster.data_dir(number);
    let other = data_dir.with_extension("other");
    restore(cluster, number, file, &other);
    let [old, new] = [&data_dir, &other].map(|dir| dir.join("member/db"));
    std::fs::remove_dir_all(&old).expect("it was restored");
    std::fs::rename(new, old).expect("on the same file system");
}

fn saved(ctl: &Etcdctl, file: &Path, values: &[&str]) {
    let server = Server::start(&Program::daymark(), &[]);
    for (number, value) in values.iter().enumerate() {
        let put = ["put".to_owned(), format!("k{number}"), value.to_string()];
        assert_eq!(ctl.run(&server.endpoint(), &put, "").code, Some(0));
    }
    snapshot_command(&["save", file.to_str().expect("UTF-8"), "--endpoints", &server.endpoint()]);
}

#[test]
fn three_members_are_restored_from_one_file() {
    let Some(ctl) = etcdctl("three_members_are_restored_from_one_file") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    saved(&ctl, &file, &["a", "b", "c"]);
    let mut cluster = Cluster::builder(3).build();
    cluster.set_token("restored");
    restore_three(&cluster, &file);
    cluster.start_all();
    for member in 0..3 {
        assert_eq!(ok(&cluster, &ctl, &[member], "get k --prefix --print-value-only"), "a\nb\nc\n");
        ok(&cluster, &ctl, &[member], &format!("put new{member} x"));
    }
    assert!(ok(&cluster, &ctl, &[0], "member list").lines().count() == 3);
    eventually("all have the same", || same_hashes(&cluster, &ctl, &[0, 1, 2]));
}

/// Their flags and members are the same, and their logs begin alike.
#[test]
fn a_restored_member_stays_apart_from_founders_that_begin_with_nothing() {
    let Some(ctl) = etcdctl("a_restored_member_stays_apart") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    saved(&ctl, &file, &["a"]);
    let mut cluster = Cluster::builder(3).build();
    cluster.set_token("restored");
    restore(&cluster, 0, &file, &cluster.data_dir(0));
    [1, 2].iter().for_each(|number| cluster.spawn(*number));
    [1, 2].iter().for_each(|number| cluster.wait_healthy(*number));
    cluster.spawn(0);
    eventually("all say why", || {
        (0..3).all(|number| cluster.log(number).contains("not restored from the same snapshot"))
    });
    ok(&cluster, &ctl, &[1, 2], "put k v");
    assert!(!cluster.is_healthy(0));
}

/// A member whose data is another's, though its log says the same: what nothing but a comparison can find.
#[test]
fn a_member_that_holds_something_else_is_found_and_named() {
    let Some(ctl) = etcdctl("a_member_that_holds_something_else_is_found_and_named") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let [right, wrong] = ["right", "wrong"].map(|name| dir.path().join(name));
    saved(&ctl, &right, &["a", "b", "c"]);
    saved(&ctl, &wrong, &["a", "x", "c"]);
    let checks: [&[&str]; 2] =
        [&["--corrupt-check-time=1s"], &["--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"]];
    for check in checks {
        let mut cluster = Cluster::builder(3).flags(check).build();
        cluster.set_token("restored");
        restore_three(&cluster, &right);
        replace_state(&cluster, 2, &wrong);
        cluster.start_all();
        let corrupt = cluster.member_id(&ctl, 2);
        eventually("the alarm", || {
            let listed = cluster.ctl(&ctl, &[0], "alarm list").stdout;
            // If one was silent when two differed, there is an alarm for nobody in particular, too.
            let was_silent = (0..3).any(|number| cluster.log(number).contains("a member's hash is not known"));
            let is_named = |line: &&str| line.contains("memberID:") || !was_silent;
            let named: Vec<_> = listed.lines().filter(is_named).collect();
            named.len() == 1 && named[0].contains(&corrupt.to_string()) && named[0].contains("CORRUPT")
        });
        let refused = cluster.ctl(&ctl, &[0], "put k v");
        assert!(refused.stderr.contains("etcdserver: corrupt cluster"), "{}", refused.stderr);
        assert_eq!(ok(&cluster, &ctl, &[1], "get k1 --print-value-only"), "b\n", "reads are served");

        cluster.terminate(2);
        cluster.set_flags(&["--feature-gates=InitialCorruptCheck=true"]);
        let refused = cluster.refuse(2);
        assert_eq!(refused.status.code(), Some(1));
        assert!(refused.stderr.contains("found data inconsistency with peers"), "{}", refused.stderr);
        // The others start with the same check, and the one that differs is replaced.
        ok(&cluster, &ctl, &[0], "alarm disarm");
        // As soon as the two that are left have seen each other for a while.
        let remove = format!("member remove {corrupt:x}");
        eventually("it is removed", || cluster.ctl(&ctl, &[0], &remove).code == Some(0));
        cluster.terminate(1);
        cluster.start(1);
        ok(&cluster, &ctl, &[0, 1], "put k v");
    }
}

/// It catches up with what the others have compacted as soon as raft runs, and none of them can say what it should
/// hold.
#[test]
fn a_member_that_was_away_looks_at_its_records_before_it_catches_up() {
    let Some(ctl) = etcdctl("a_member_that_was_away_looks_at_its_records_before_it_catches_up") else { return };
    let mut cluster = Cluster::builder(3).flags(&["--feature-gates=InitialCorruptCheck=true"]).start();
    ok(&cluster, &ctl, &[0, 1, 2], "put k 0");
    cluster.terminate(2);
    for value in 1..4 {
        ok(&cluster, &ctl, &[0, 1], &format!("put k {value}"));
        let revision = cluster.ctl_status(&ctl, &[0])[0].1["header"]["revision"].as_i64().expect("a revision");
        ok(&cluster, &ctl, &[0, 1], &format!("compact {revision}"));
    }
    // Its first start has logged the same.
    let before = cluster.log(2).len();
    cluster.start(2);
    assert_eq!(ok(&cluster, &ctl, &[2], "get k --print-value-only"), "3\n");
    let log = cluster.log(2).split_off(before);
    let place = |words: &str| log.find(words).unwrap_or_else(|| panic!("{words}: not in {log}"));
    assert!(place("starting initial corruption check") < place("serving peer traffic"), "{log}");
    let passed = log.lines().find(|line| line.contains("no corruption")).expect("it has passed");
    assert!(passed.contains("\"compared\":0") && passed.contains("has been compacted"), "{passed}");
}

/// As after a power cut: what a member holds is asked for while none of them serves clients yet.
#[test]
fn members_that_start_at_the_same_time_answer_each_other() {
    let Some(ctl) = etcdctl("members_that_start_at_the_same_time_answer_each_other") else { return };
    let mut cluster = Cluster::builder(3).flags(&["--feature-gates=InitialCorruptCheck=true"]).start();
    ok(&cluster, &ctl, &[0, 1, 2], "put k v");
    // Flushed, so that each has something to compare at its next start.
    ok(&cluster, &ctl, &[0, 1, 2], "defrag --command-timeout=50s");
    (0..3).for_each(|number| cluster.kill(number));
    let before: Vec<_> = (0..3).map(|number| cluster.log(number).len()).collect();
    cluster.start_all();
    for (number, before) in before.into_iter().enumerate() {
        let log = cluster.log(number).split_off(before);
        // One that was not there yet is no reason to wait, and asks itself later.
        let has_waited =
            |line: &&str| line.contains("corruption checking passed") && line.contains("request timed out");
        assert_eq!(log.lines().find(has_waited), None, "member {number}");
    }
}

/// Also if a good member hears at first only of the one that differs.
#[test]
fn a_member_that_differs_does_not_keep_the_others_from_starting_with_it() {
    let Some(ctl) = etcdctl("a_member_that_differs_does_not_keep_the_others_from_starting_with_it") else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let [right, wrong] = ["right", "wrong"].map(|name| dir.path().join(name));
    saved(&ctl, &right, &["a", "b", "c"]);
    saved(&ctl, &wrong, &["a", "x", "c"]);
    let mut cluster = Cluster::builder(3).flags(&["--feature-gates=InitialCorruptCheck=true"]).build();
    cluster.set_token("restored");
    restore_three(&cluster, &right);
    replace_state(&cluster, 2, &wrong);
    for one_is_late in [true, false] {
        [0, 2].into_iter().for_each(|number| cluster.spawn(number));
        if one_is_late {
            let differs = |number| cluster.log(number).contains("found different hash values from remote peer");
            eventually("both know that they differ", || differs(0) && differs(2));
        }
        cluster.spawn(1);
        assert_eq!(cluster.wait_end(2).code(), Some(1));
        [0, 1].into_iter().for_each(|number| cluster.wait_healthy(number));
        if one_is_late {
            assert!(cluster.log(2).contains("found data inconsistency with peers"));
            assert!(cluster.log(0).contains("differs from that of the majority"));
            [0, 1].into_iter().for_each(|number| cluster.kill(number));
        }
    }
    ok(&cluster, &ctl, &[0, 1], "put k v");
}
