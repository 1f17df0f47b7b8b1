//! Take-overs of a real etcd cluster, and their preflight. `harness/models/take_overs.py` generates many more.

use std::fs;
use std::path::Path;
use std::process::Command;

use daymark_tests::cluster::Cluster;
use daymark_tests::command::{Outcome, Run, daymark};
use daymark_tests::etcd::{oracle_or_skip, tool, tools_directory};
use daymark_tests::process::{Dialect, Program};
use daymark_tests::wait::eventually;
use daymark_tests::wire::runtime;
use daymark_tests::{released, skip};

const VALUE: &str = "the-intact-value";

/// Three members of etcd, each with [`VALUE`] in its database.
fn etcd_cluster(test: &str) -> Option<Cluster> {
    let cluster = Cluster::builder(3).program(&oracle_or_skip(test)?).start();
    cluster.until(0, &format!("put key {VALUE}"), |put| put.code == Some(0));
    for place in 0..3 {
        eventually("the value is in the database", || !offsets_of_value(&database(&cluster, place)).is_empty());
    }
    Some(cluster)
}

fn database(cluster: &Cluster, place: usize) -> Vec<u8> {
    fs::read(cluster.data_dir(place).join("member/snap/db")).expect("etcd's database")
}

fn offsets_of_value(bytes: &[u8]) -> Vec<usize> {
    (0..bytes.len()).filter(|at| bytes[*at..].starts_with(VALUE.as_bytes())).collect()
}

fn damage_the_value(cluster: &Cluster, place: usize) {
    let mut bytes = database(cluster, place);
    offsets_of_value(&bytes).into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(cluster.data_dir(place).join("member/snap/db"), bytes).expect("written");
}

/// The places in the order of the ids. Among equal logs, the last one becomes the source.
fn by_rank(cluster: &Cluster) -> [usize; 3] {
    let mut places = [0, 1, 2];
    places.sort_by_cached_key(|place| runtime().block_on(cluster.wait_status(*place)).id);
    places
}

fn preflight(cluster: &Cluster, place: usize) -> Outcome {
    daymark(&["check", "-w", "json", &format!("--from-etcd={}", cluster.pid(place))]).run()
}

fn spawn_taking_over(cluster: &mut Cluster, program: &Program, place: usize) {
    cluster.kill(place);
    cluster.set_program(program);
    cluster.set_flags(&["--daymark-take-over"]);
    cluster.spawn(place);
}

/// Replaces the data of a stopped member, with one of etcd's own programs.
fn restore_with(program: &Path, snapshot: &Path, cluster: &Cluster, place: usize) {
    fs::remove_dir_all(cluster.data_dir(place)).expect("removed");
    let names = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-cluster-token=", "--initial-advertise"];
    let flags = cluster.flags(place).into_iter().filter(|flag| names.iter().any(|name| flag.starts_with(name)));
    Command::new(program).args(["snapshot", "restore"]).arg(snapshot).args(flags).run().expect(0, &[]);
}

fn assert_all_serve_the_value(cluster: &mut Cluster) {
    cluster.wait_all_healthy();
    for place in 0..3 {
        cluster.until(place, "get key", |get| get.code == Some(0)).expect(0, &[VALUE]);
    }
}

#[test]
fn a_damaged_value_does_not_replace_the_majoritys() {
    let Some(mut cluster) = etcd_cluster("a_damaged_value_does_not_replace_the_majoritys") else { return };
    preflight(&cluster, 0).expect(0, &["equals that of member", "Writes will pause"]);
    let places = by_rank(&cluster);
    let [last, intact, damaged] = places;
    cluster.kill(damaged);
    damage_the_value(&cluster, damaged);
    cluster.start(damaged);
    preflight(&cluster, damaged).expect(1, &["this member's data differs"]);
    preflight(&cluster, intact).expect(0, &["a take-over will replace it"]);

    (0..3).for_each(|place| cluster.kill(place));
    for place in [damaged, intact] {
        spawn_taking_over(&mut cluster, &Program::daymark(), place);
    }
    eventually("a tie", || [damaged, intact].iter().any(|place| cluster.log(*place).contains("data differs")));
    assert!(places.iter().all(|place| !cluster.data_dir(*place).join("proxy").exists()), "etcd is locked out");
    spawn_taking_over(&mut cluster, &Program::daymark(), last);
    assert_all_serve_the_value(&mut cluster);
}

#[test]
fn a_damaged_value_is_compared_with_the_logs_of_killed_voters() {
    let Some(etcd) = oracle_or_skip("a_damaged_value_is_compared_with_the_logs_of_killed_voters") else { return };
    let mut cluster = Cluster::builder(3).program(&etcd).flags(&["--backend-batch-interval=1h"]).start();
    let [first, second, damaged] = by_rank(&cluster);
    // The later entries record in each log that the first one is committed.
    for put in [&format!("put key {VALUE}"), "put later 1", "put later 2"] {
        (0..3).for_each(|place| _ = cluster.until(place, put, |put| put.code == Some(0)));
    }
    (0..3).for_each(|place| _ = cluster.until(place, "get later", |get| get.code == Some(0)));
    // A snapshot makes etcd write its database.
    cluster.ask(damaged, &format!("snapshot save {}", cluster.home().join("saved.db").display())).expect(0, &[]);
    (0..3).for_each(|place| cluster.kill(place));
    let has_value = [first, second, damaged].map(|place| !offsets_of_value(&database(&cluster, place)).is_empty());
    assert_eq!(has_value, [false, false, true]);
    damage_the_value(&cluster, damaged);
    for place in [damaged, first] {
        spawn_taking_over(&mut cluster, &Program::daymark(), place);
    }
    eventually("a tie", || [damaged, first].iter().any(|place| cluster.log(*place).contains("data differs")));
    spawn_taking_over(&mut cluster, &Program::daymark(), second);
    assert_all_serve_the_value(&mut cluster);
}

#[test]
fn a_stale_voter_does_not_confirm_a_damaged_value() {
    let Some(etcd) = oracle_or_skip("a_stale_voter_does_not_confirm_a_damaged_value") else { return };
    let mut cluster = Cluster::builder(3).program(&etcd).start();
    let [stale, intact, damaged] = by_rank(&cluster);
    cluster.kill(stale);
    cluster.until(intact, &format!("put key {VALUE}"), |put| put.code == Some(0));
    for place in [intact, damaged] {
        eventually("the value is in the database", || !offsets_of_value(&database(&cluster, place)).is_empty());
    }
    cluster.kill(damaged);
    damage_the_value(&cluster, damaged);
    // The intact member still runs etcd, and is then stopped.
    for place in [stale, damaged] {
        spawn_taking_over(&mut cluster, &Program::daymark(), place);
    }
    cluster.wait_logged(damaged, &["this member's data differs"]);
    spawn_taking_over(&mut cluster, &Program::daymark(), intact);
    cluster.wait_logged(intact, &["this member's data differs"]);
    assert!((0..3).all(|place| !cluster.data_dir(place).join("proxy").exists()), "etcd is locked out");
}

#[test]
fn a_member_on_an_empty_directory_does_not_hold_up_the_others() {
    let Some(mut cluster) = etcd_cluster("a_member_on_an_empty_directory_does_not_hold_up_the_others") else { return };
    (0..3).for_each(|place| cluster.kill(place));
    cluster.wipe(0);
    spawn_taking_over(&mut cluster, &Program::daymark(), 0);
    cluster.wait_logged(0, &["serving peer traffic"]);
    (1..3).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
    cluster.wait_healthy(1);
    cluster.until(1, "get key", |get| get.code == Some(0)).expect(0, &[VALUE]);
}

#[test]
fn a_leftover_force_new_cluster_fails_the_preflight() {
    let Some(cluster) = etcd_cluster("a_leftover_force_new_cluster_fails_the_preflight") else { return };
    let check = |flag| daymark(&["check", "-w", "json", &format!("--from-etcd={}", cluster.pid(0)), flag]).run();
    check("--force-new-cluster").expect(1, &["split the cluster"]);
    check("--root-password=secret").expect(0, &["the store stays open"]);
}

#[test]
fn the_preflight_fails_on_a_directory_that_the_process_does_not_use() {
    let Some(mut cluster) = etcd_cluster("the_preflight_fails_on_a_directory_that_the_process_does_not_use") else {
        return;
    };
    cluster.kill(1);
    let other = format!("--data-dir={}", cluster.data_dir(1).display());
    daymark(&["check", &format!("--from-etcd={}", cluster.pid(0)), &other]).run().expect(1, &["an outdated copy"]);
}

#[test]
fn the_log_of_an_earlier_take_over_is_refused() {
    let Some(mut cluster) = etcd_cluster("the_log_of_an_earlier_take_over_is_refused") else { return };
    let mut earlier = Cluster::builder(1).start();
    earlier.terminate(0);
    let superblock = |cluster: &Cluster| cluster.data_dir(0).join("member/wal/superblock");
    fs::copy(superblock(&earlier), superblock(&cluster)).expect("copied");
    preflight(&cluster, 0).expect(1, &["has a log of Daymark"]);
    cluster.kill(0);
    cluster.set_program(&Program::daymark());
    cluster.set_flags(&["--daymark-take-over"]);
    assert!(cluster.refuse(0).stderr.contains("has a log of Daymark"));
}

#[test]
fn an_old_member_does_not_undo_the_restore_of_the_others() {
    let Some(mut cluster) = etcd_cluster("an_old_member_does_not_undo_the_restore_of_the_others") else { return };
    let snapshot = cluster.home().join("saved.db");
    cluster.ask(0, &format!("snapshot save {}", snapshot.display())).expect(0, &[]);
    cluster.until(2, "put key later", |put| put.code == Some(0));
    (0..3).for_each(|place| cluster.kill(place));
    (0..2).for_each(|place| restore_with(&tool("etcdutl"), &snapshot, &cluster, place));
    for place in [2, 0, 1] {
        spawn_taking_over(&mut cluster, &Program::daymark(), place);
    }
    cluster.wait_healthy(0);
    cluster.until(0, "get key", |get| get.code == Some(0)).expect(0, &[VALUE]);
}

#[test]
fn a_restored_etcd_that_has_not_written_its_database_is_taken_over() {
    let test = "a_restored_etcd_that_has_not_written_its_database_is_taken_over";
    let (binary, etcdctl) = (tools_directory().join("etcd-3.4/etcd"), Path::new("/usr/bin/etcdctl"));
    if !binary.is_file() || !etcdctl.is_file() {
        return skip::missing_tool(test, "etcd and etcdctl 3.4", "run ./test.sh --system");
    }
    let saved = Cluster::builder(1).start();
    let snapshot = saved.home().join("saved.db");
    saved.until(0, &format!("put key {VALUE}"), |put| put.code == Some(0));
    saved.ask(0, &format!("snapshot save {}", snapshot.display())).expect(0, &[]);

    let etcd = Program { binary, dialect: Dialect::Etcd35, mount: None };
    let mut cluster = Cluster::builder(3).program(&etcd).flags(&["--backend-batch-interval=1h"]).start();
    (0..3).for_each(|place| cluster.kill(place));
    (0..3).for_each(|place| restore_with(etcdctl, &snapshot, &cluster, place));
    (0..3).for_each(|place| cluster.spawn(place));
    cluster.until(0, "put later only-in-the-log", |put| put.code == Some(0));
    (0..3).for_each(|place| cluster.kill(place));

    (0..3).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
    assert_all_serve_the_value(&mut cluster);
    cluster.ask(0, "get later").expect(0, &["only-in-the-log"]);
}

/// Moves the data directory of a stopped member aside as `out`, and puts the directory `back` in its place.
fn swap(cluster: &Cluster, place: usize, out: &str, back: &str) {
    let aside = |name: &str| cluster.home().join(format!("{name}-{place}"));
    fs::rename(cluster.data_dir(place), aside(out)).expect("moved");
    fs::rename(aside(back), cluster.data_dir(place)).expect("moved");
}

#[test]
fn a_directory_of_an_earlier_take_over_does_not_serve() {
    let test = "a_directory_of_an_earlier_take_over_does_not_serve";
    let (Some(mut cluster), Some(etcd)) = (etcd_cluster(test), oracle_or_skip(test)) else { return };
    for place in 0..3 {
        cluster.kill(place);
        let copy = cluster.home().join(format!("copy-{place}"));
        Command::new("cp").args(["-a", "--sparse=always"]).args([cluster.data_dir(place), copy]).run().expect(0, &[]);
    }
    (0..3).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
    assert_all_serve_the_value(&mut cluster);
    // A replica that is left running has the old data too, but must not vouch for it.
    let replica = cluster.prepare_joiner(&[0, 1, 2]);
    let add = format!("member add {} --peer-urls {} --replica", cluster.name(replica), cluster.peer_url(replica));
    cluster.until(0, &add, |added| added.code == Some(0));
    (0..3).for_each(|place| _ = cluster.ask(place, "member list").expect(0, &[]));
    cluster.start(replica);
    // The operator goes back with own copies, which locks nothing.
    (0..3).for_each(|place| cluster.kill(place));
    cluster.set_program(&etcd);
    cluster.set_flags(&[]);
    (0..3).for_each(|place| swap(&cluster, place, "old", "copy"));
    (0..3).for_each(|place| cluster.spawn(place));
    (0..3).for_each(|place| cluster.wait_healthy(place));

    cluster.kill(0);
    swap(&cluster, 0, "copy", "old");
    spawn_taking_over(&mut cluster, &Program::daymark(), 0);
    assert!(!cluster.wait_end(0).success());
    cluster.wait_logged(0, &["locked as outdated", "gone back to etcd"]);
    swap(&cluster, 0, "old", "copy");
    cluster.kill(replica);

    // Both take-overs begin at the same revision, so only their ids differ.
    cluster.kill(2);
    swap(&cluster, 2, "copy", "old");
    (0..2).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
    cluster.wait_healthy(0);
    spawn_taking_over(&mut cluster, &Program::daymark(), 2);
    cluster.wait_logged(2, &["the data of another take-over"]);
    assert!(!cluster.is_healthy(2));
}

#[test]
fn an_etcd_that_has_missed_a_restore_locks_nothing() {
    let Some(mut cluster) = etcd_cluster("an_etcd_that_has_missed_a_restore_locks_nothing") else { return };
    let snapshot = cluster.home().join("saved.db");
    cluster.ask(0, &format!("snapshot save {}", snapshot.display())).expect(0, &[]);
    cluster.until(2, "put later 1", |put| put.code == Some(0));
    (0..2).for_each(|place| cluster.kill(place));
    (0..2).for_each(|place| restore_with(&tool("etcdutl"), &snapshot, &cluster, place));
    for _ in 0..2 {
        (0..2).for_each(|place| cluster.kill(place));
        (0..2).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
        (0..2).for_each(|place| cluster.wait_healthy(place));
    }
}

#[test]
fn an_etcd_at_the_url_of_a_new_member_locks_nothing() {
    let Some(mut cluster) = etcd_cluster("an_etcd_at_the_url_of_a_new_member_locks_nothing") else { return };
    cluster.kill(0);
    cluster.until(1, "put later 1", |put| put.code == Some(0));
    cluster.kill(2);
    cluster.set_program(&Program::daymark());
    cluster.set_flags(&["--daymark-take-over", "--force-new-cluster"]);
    cluster.start(0);
    cluster.ask(0, &format!("member add again --peer-urls {}", cluster.peer_url(1))).expect(0, &[]);
    cluster.terminate(0);
    cluster.set_flags(&[]);
    cluster.start(0);
}

#[test]
fn one_member_without_a_user_does_not_overrule_the_others() {
    let Some(mut cluster) = etcd_cluster("one_member_without_a_user_does_not_overrule_the_others") else { return };
    let [first, second, source] = by_rank(&cluster);
    let [early, late] = ["early.db", "late.db"].map(|name| cluster.home().join(name));
    cluster.ask(0, &format!("snapshot save {}", early.display())).expect(0, &[]);
    cluster.ask(0, "user add later --no-password").expect(0, &[]);
    cluster.ask(0, &format!("snapshot save {}", late.display())).expect(0, &[]);
    (0..3).for_each(|place| cluster.kill(place));
    let etcdutl = tool("etcdutl");
    for (place, snapshot) in [(first, &late), (second, &late), (source, &early)] {
        restore_with(&etcdutl, snapshot, &cluster, place);
    }
    (0..3).for_each(|place| spawn_taking_over(&mut cluster, &Program::daymark(), place));
    assert_all_serve_the_value(&mut cluster);
    cluster.ask(source, "user list").expect(0, &["later"]);
}

#[test]
fn members_take_over_together_with_the_last_release() {
    let test = "members_take_over_together_with_the_last_release";
    let Some(released) = released::program_or_skip(test) else { return };
    // The member with the higher id becomes the source: first an old one, then a new one.
    for programs in [[Program::daymark(), released.clone()], [released, Program::daymark()]] {
        let Some(mut cluster) = etcd_cluster(test) else { return };
        let places = by_rank(&cluster);
        (0..3).for_each(|place| cluster.kill(place));
        for (program, place) in programs.iter().zip(places) {
            spawn_taking_over(&mut cluster, program, place);
        }
        places[..2].iter().for_each(|place| cluster.wait_healthy(*place));
        spawn_taking_over(&mut cluster, &Program::daymark(), places[2]);
        assert_all_serve_the_value(&mut cluster);
    }
}
