//! The data directory as installers treat it: etcd's data and traces in it, copies of it, and etcd's program names.
//! `harness/models/take_overs.py` takes over whole clusters of a real etcd.

use std::os::unix::{fs::symlink, net::UnixListener};
use std::{fs, path::Path, process::Command};

use daymark_tests::{
    cluster::Cluster,
    command::{Outcome, Run, daymark},
};

use super::{connect, members, ok, texts};

/// Unpacks files of a lone etcd 3.7.1 into the cluster's home. `snapshot.db` has three keys, and etcdutl has made
/// `restored` from it. `killed` has a fourth key that is only in the log. The unused space of the logs is shortened.
fn unpack(cluster: &Cluster) {
    Command::new("tar").args(["-xzf", "fixtures/etcd/3.7.1.tar.gz", "-C"]).arg(cluster.home()).run().expect(0, &[]);
}

fn copy(from: &Path, to: &Path) {
    Command::new("cp").arg("-rT").args([from, to]).run().expect(0, &[]);
}

fn on_data_of_etcd(name: &str) -> Cluster {
    let cluster = members(1).build();
    unpack(&cluster);
    copy(&cluster.home().join(name), &cluster.data_dir(0));
    cluster
}

#[track_caller]
fn assert_refused(cluster: &mut Cluster, words: &str) {
    let said = cluster.refuse(0).stderr;
    assert!(said.contains(words), "{said}");
}

/// Flips a bit of the first occurrence of `text`.
fn damage(file: &Path, text: &str) {
    let mut bytes = fs::read(file).expect("a file");
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).expect("the text");
    bytes[at] ^= 1;
    fs::write(file, bytes).expect("written");
}

#[tokio::test]
async fn a_take_over_keeps_the_writes_in_etcds_log() {
    let mut cluster = on_data_of_etcd("killed");
    assert_refused(&mut cluster, "--daymark-take-over");
    cluster.add_flag("--daymark-take-over");
    for _ in 0..2 {
        cluster.start(0);
        assert_eq!(texts(&connect(&cluster, 0).await.all(6).await), ["a=3", "b=2", "c=4", "d=only-in-the-log"]);
        cluster.kill(0);
    }
    assert!(cluster.data_dir(0).join("member/snap").is_file());
}

#[test]
fn a_member_warns_if_it_has_nothing_to_take_over() {
    let mut empty = members(1).build();
    empty.add_flag("--daymark-take-over");
    empty.start(0);
    empty.wait_logged(0, &["warn", "found no data of etcd to take over"]);

    let mut cluster = on_data_of_etcd("killed");
    cluster.add_flag("--daymark-take-over");
    cluster.start(0);
    assert!(!cluster.log(0).contains("to take over"), "{}", cluster.log(0));
    cluster.kill(0);
    cluster.start(0);
    cluster.wait_logged(0, &["warn", "an earlier take-over has converted this directory"]);
}

#[test]
fn a_member_that_joins_records_the_take_over_too() {
    let mut cluster = on_data_of_etcd("restored");
    cluster.start(0);
    let notice = cluster.data_dir(0).join("member/snap");
    let original = fs::read(&notice).expect("written by the take-over");
    cluster.kill(0);
    // This is all that the directory of such a member lacks.
    fs::remove_file(&notice).expect("removed");
    cluster.start(0);
    daymark_tests::wait::eventually("the notice", || fs::read(&notice).is_ok_and(|found| found == original));
}

fn go_back(cluster: &Cluster, way: &str, new: &str) -> Outcome {
    daymark(&["go-back", "--data-dir"]).arg(cluster.data_dir(0)).arg(way).arg(cluster.home().join(new)).run()
}

#[test]
fn going_back_copies_the_originals_and_locks_the_directory() {
    let mut cluster = on_data_of_etcd("killed");
    cluster.add_flag("--daymark-take-over");
    cluster.start(0);
    go_back(&cluster, "--originals-to", "back").expect(1, &["a running member uses"]);
    cluster.kill(0);
    go_back(&cluster, "--originals-to", "restored").expect(1, &["is not empty"]);
    fs::create_dir_all(cluster.home().join("by-hand/member/snap")).expect("created");
    copy(&cluster.home().join("snapshot.db"), &cluster.home().join("by-hand/member/snap/db"));
    go_back(&cluster, "--restored", "by-hand").expect(1, &["an incomplete one"]);
    let (old, other_log) = (cluster.data_dir(0), cluster.home().join("restored/member/wal"));
    let mut with_other_log = daymark(&["go-back", "--originals-to"]);
    with_other_log.arg(cluster.home().join("back")).arg("--data-dir").arg(old).arg("--wal-dir").arg(other_log);
    with_other_log.run().expect(1, &["omit --wal-dir"]);
    // No failure has locked the directory.
    cluster.start(0);
    cluster.kill(0);
    for _ in 0..2 {
        go_back(&cluster, "--originals-to", "back").expect(0, &["lack all writes since the take-over"]);
    }
    let dirs = ["killed", "back"].map(|name| cluster.home().join(name));
    Command::new("diff").args(["-r", "-x", "*.tmp"]).args(dirs).run().expect(0, &[]);
    assert_refused(&mut cluster, "gone back to etcd");
    // As if the command had been killed before its last step, and etcd had founded an empty store there.
    copy(&cluster.home().join("restored"), &cluster.home().join("back/member.copying"));
    for _ in 0..2 {
        go_back(&cluster, "--originals-to", "back").expect(1, &["is not empty"]);
    }
    go_back(&cluster, "--originals-to", "again").expect(1, &["already locked"]);
    fs::remove_file(cluster.data_dir(0).join("member/abandoned")).expect("removed");
    cluster.start(0);
}

#[test]
fn going_back_by_an_old_snapshot_warns_and_locks() {
    let mut cluster = on_data_of_etcd("killed");
    cluster.add_flag("--daymark-take-over");
    cluster.start(0);
    cluster.terminate(0);
    go_back(&cluster, "--restored", "restored").expect(0, &["has revision 5, but Daymark had reached 6"]);
    assert_refused(&mut cluster, "gone back to etcd");
}

#[test]
fn going_back_before_a_conversion_locks_etcd_out_too() {
    let cluster = on_data_of_etcd("killed");
    go_back(&cluster, "--originals-to", "new/back").expect(0, &[]);
    assert!(cluster.data_dir(0).join("proxy").is_file());
    let parent = fs::metadata(cluster.home().join("new")).expect("created");
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&parent) & 0o777, 0o755);
}

#[test]
fn going_back_by_snapshot_doubts_a_killed_member() {
    let mut cluster = on_data_of_etcd("restored");
    cluster.start(0);
    ok(&cluster, "put later 1");
    cluster.kill(0);
    go_back(&cluster, "--restored", "restored").expect(0, &["Warning"]);
}

#[test]
fn a_damaged_log_of_etcd_is_refused_without_a_change() {
    let mut cluster = on_data_of_etcd("killed");
    let original = cluster.home().join("killed");
    damage(&original.join("member/wal/0000000000000000-0000000000000000.wal"), "only-in-the-log");
    copy(&original, &cluster.data_dir(0));
    cluster.add_flag("--daymark-take-over");
    assert_refused(&mut cluster, "the record is damaged");
    Command::new("diff").arg("-r").args([original, cluster.data_dir(0)]).run().expect(0, &[]);
}

#[test]
fn a_member_does_not_start_empty_beside_a_log_of_etcd() {
    let mut cluster = on_data_of_etcd("killed");
    fs::remove_dir_all(cluster.data_dir(0).join("member/snap")).expect("removed");
    cluster.add_flag("--daymark-take-over");
    assert_refused(&mut cluster, "holds a log of etcd");
}

#[tokio::test]
async fn a_directory_that_etcdutl_restored_needs_no_flag() {
    let mut cluster = on_data_of_etcd("restored");
    cluster.start(0);
    assert_eq!(texts(&connect(&cluster, 0).await.all(0).await), ["a=3", "b=2", "c=4"]);
}

#[test]
fn files_of_etcd_stop_a_member_only_if_they_have_keys() {
    let mut cluster = members(1).start();
    ok(&cluster, "put own key");
    cluster.kill(0);
    unpack(&cluster);
    let snap = cluster.data_dir(0).join("member/snap");
    copy(&cluster.home().join("killed/member/snap"), &snap);
    assert_refused(&mut cluster, "both Daymark's data and etcd's");
    fs::write(snap.join("db"), "").expect("written");
    cluster.start(0);
    assert_eq!(ok(&cluster, "get own"), "own\nkey\n");
}

#[test]
fn a_file_named_proxy_matters_only_during_a_take_over() {
    let mut cluster = on_data_of_etcd("restored");
    let file = cluster.data_dir(0).join("proxy");
    fs::write(&file, "notes").expect("written");
    assert_refused(&mut cluster, "move it away");
    fs::remove_file(&file).expect("removed");
    cluster.start(0);
    cluster.kill(0);
    fs::write(&file, "notes").expect("written");
    cluster.start(0);
    assert_eq!(ok(&cluster, "get a"), "a\n3\n");
    assert_eq!(fs::read(&file).expect("kept"), b"notes");
}

#[test]
fn the_program_answers_to_the_names_of_etcds_tools() {
    let mut cluster = members(1).start();
    ok(&cluster, "put own key");
    unpack(&cluster);
    let hash = daymark(&["/usr/local/bin/etcdutl", "hashkv"]).arg(cluster.home().join("snapshot.db")).run();
    assert_eq!(hash.stdout, "2788028894, 5, 4\n", "the output of etcdutl");
    daymark(&["etcdutl", "-w", "json", "snapshot", "status"])
        .arg(cluster.home().join("snapshot.db"))
        .run()
        .expect(0, &["totalKey"]);
    daymark(&["etcd", "--version"]).run().expect(0, &["etcd Version"]);
    let defrag = |cluster: &Cluster| daymark(&["etcdutl", "defrag", "--data-dir"]).arg(cluster.data_dir(0)).run();
    defrag(&cluster).expect(1, &["in use"]);
    cluster.terminate(0);
    defrag(&cluster).expect(0, &[]);
    cluster.start(0);
    assert_eq!(ok(&cluster, "get own"), "own\nkey\n");
}

#[test]
fn a_salvage_does_not_overlook_a_missing_log() {
    let mut cluster = members(1).start();
    ok(&cluster, "put own key");
    cluster.terminate(0);
    let paths = [cluster.data_dir(0), cluster.home().join("salvaged.db")];
    let mistyped = cluster.home().join("mistyped");
    daymark(&["snapshot", "salvage", "--wal-dir"]).arg(mistyped).args(&paths).run().expect(1, &["correct --wal-dir"]);
    fs::remove_dir_all(cluster.data_dir(0).join("member/wal")).expect("removed");
    daymark(&["snapshot", "salvage"]).args(&paths).run().expect(0, &["no log was found"]);
}

#[tokio::test]
async fn a_salvage_recovers_everything_before_the_first_gap() {
    let mut cluster = members(1).start();
    ok(&cluster, "tenant create blue --open --allow-unprotected");
    ok(&cluster, "put --tenant blue its key");
    cluster.terminate(0);
    let copied = cluster.home().join("copied");
    copy(&cluster.data_dir(0), &copied);
    cluster.start(0);
    for line in ["put a intact", "put b damaged-value", "put c behind-the-gap"] {
        ok(&cluster, line);
    }
    cluster.terminate(0);
    // The copy gets the later manifest and log, but not the later tables.
    let remove_tables = ["-name", "*.sst", "-delete"];
    Command::new("find").arg(cluster.data_dir(0)).args(remove_tables).run().expect(0, &[]);
    copy(&cluster.data_dir(0), &copied);
    damage(&copied.join("member/wal/0000000000000001.wal"), "damaged-value");
    fs::remove_file(copied.join("member/wal/superblock")).expect("removed");

    let file = cluster.home().join("salvaged.db").display().to_string();
    let faults = ["superblock", "latest version of the database", "are lost", "up to revision 2 "];
    daymark(&["snapshot", "salvage"]).arg(&copied).arg(&file).run().expect(0, &faults);
    cluster.restore(0, &["snapshot", "restore", &file]);
    cluster.start(0);
    assert_eq!(texts(&connect(&cluster, 0).await.all(0).await), ["a=intact"]);
    assert_eq!(ok(&cluster, "get --tenant blue its"), "its\nkey\n");
}

#[test]
fn the_take_over_flag_counts_beside_a_configuration_file() {
    let cluster = on_data_of_etcd("killed");
    let file = cluster.home().join("etcd.yml");
    let urls =
        "listen-peer-urls: http://127.0.0.1:0\nlisten-client-urls: unix://c:0\nadvertise-client-urls: unix://c:0";
    fs::write(&file, format!("data-dir: {}\n{urls}\n", cluster.data_dir(0).display())).expect("written");
    let mut check = daymark(&["check", "-w", "json", "--daymark-take-over", "--config-file"]);
    check.arg(file).current_dir(cluster.home()).run().expect(0, &["which the member will take over"]);
}

/// `daymark check` with ports that no other test uses.
fn check(cluster: &Cluster, flags: &[&str]) -> Command {
    let mut check = daymark(&["check", "-w", "json", "--listen-peer-urls=http://127.0.0.1:0"]);
    check.args(["--listen-client-urls=unix://c:0", "--advertise-client-urls=unix://c:0"]).args(flags);
    check.current_dir(cluster.home());
    check
}

#[test]
fn a_preflight_converts_a_copy_and_leaves_nothing_behind() {
    let cluster = on_data_of_etcd("killed");
    let scratch = cluster.home().join("scratch");
    fs::create_dir(&scratch).expect("created");
    let run = |data_dir: &Path| {
        let mut check = check(&cluster, &["--for-restart", "--daymark-take-over", "--data-dir"]);
        check.arg(data_dir).env("TMPDIR", &scratch).run()
    };
    run(&cluster.data_dir(0)).expect(0, &["up to revision 6 was converted", "Writes will pause"]);
    let database = fs::File::open(cluster.data_dir(0).join("member/snap/db")).expect("opened");
    database.lock().expect("locked, as by etcd");
    run(&cluster.data_dir(0)).expect(0, &["up to revision 6 was converted"]);
    run(&cluster.home().join("mistyped")).expect(1, &["no data of etcd"]);
    assert_eq!(fs::read_dir(&scratch).expect("listed").count(), 0);
    Command::new("diff").arg("-r").args([cluster.home().join("killed"), cluster.data_dir(0)]).run().expect(0, &[]);
}

#[test]
fn a_check_for_a_restart_accepts_a_socket_in_use() {
    let cluster = members(1).build();
    let _socket = UnixListener::bind(cluster.home().join("c:0")).expect("bound");
    check(&cluster, &["--for-restart"]).run().expect(0, &["c:0 is in use now"]);
    check(&cluster, &["--socket-reuse-port"]).run().expect(1, &["c:0 is in use;"]);
}

#[test]
fn a_preflight_sees_paths_as_the_pod_does() {
    let cluster = members(1).build();
    unpack(&cluster);
    let home = cluster.home();
    fs::create_dir_all(home.join("base/default.etcd")).expect("created");
    fs::rename(home.join("killed/member/snap/db"), home.join("killed/db")).expect("moved");
    for (link, target) in [("base/default.etcd/member", "/volume/member"), ("killed/member/snap/db", "/volume/db")] {
        symlink(target, home.join(link)).expect("linked");
    }
    let pod = format!(
        "kind: Pod\nspec:\n  containers:\n  - command: [etcd, '--log-outputs=stderr,logs/etcd.log']\n    workingDir: /base\n    \
         volumeMounts: [{{name: a, mountPath: /base}}, {{name: b, mountPath: /volume}}, {{name: c, mountPath: /base/logs}}]\n  \
         volumes:\n  - {{name: a, hostPath: {{path: {0}/base}}}}\n  - {{name: b, hostPath: {{path: {0}/killed}}}}\n  \
         - {{name: c, emptyDir: {{}}}}\n",
        home.display()
    );
    fs::write(home.join("etcd.yaml"), pod).expect("written");
    let printed = [r#""/base/default.etcd""#, r#""/base/default.etcd/member/wal""#, r#""stderr,/base/logs/etcd.log""#];
    check(&cluster, &["--from-etcd=etcd.yaml"]).run().expect(0, &[&printed[..], &["was converted"]].concat());
}

#[test]
fn a_preflight_finds_the_data_of_a_static_pod() {
    let cluster = on_data_of_etcd("killed");
    let manifest = cluster.home().join("etcd.yaml");
    for (mount_path, code, words) in [("/var/lib/etcd", 0, "was converted"), ("/elsewhere", 1, "not on a hostPath")] {
        let pod = format!(
            "kind: Pod\nspec:\n  containers:\n  - command: [etcd, --data-dir=/var/lib/etcd]\n    volumeMounts:\n    \
             - {{name: data, mountPath: {mount_path}}}\n  volumes:\n  - {{name: data, hostPath: {{path: {}}}}}\n",
            cluster.data_dir(0).display()
        );
        fs::write(&manifest, pod).expect("written");
        let sockets =
            ["listen", "advertise"].map(|kind| format!("--{kind}-client-urls=unix://{}/c:0", cluster.home().display()));
        check(&cluster, &["--from-etcd=etcd.yaml"]).args(sockets).run().expect(code, &[words]);
    }
}
