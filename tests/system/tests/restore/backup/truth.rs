//! Restore, `verify`, the metric, `daymark status` and exit codes claim no more than the backups hold.

use std::fs;
use std::path::Path;
use std::time::Duration;

use daymark_client::auth::Access;
use daymark_client::kv::PutOptions;
use daymark_client::{Client, Config, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Program, Server, http_get};
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, ports};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::{sleep, timeout};

use super::{Backups, change, damage, now_as_text};
use crate::restore::path;
use crate::restore::running::{client, keys, run};

/// Starts the member again without data. It keeps its cluster id.
fn rebuild(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).expect("removed");
    server.restart();
}

#[test]
fn a_revision_of_two_histories_needs_its_series() {
    let (backups, mut server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let last = change(&client(&server), 0).await.to_string();
        let lost = keys(&client(&server), 0).await;
        backups.once(&server, &[]).await;
        rebuild(&mut server);
        let lost_at = now_as_text();
        backups.once(&server, &[]).await;
        change(&client(&server), 1).await;
        change(&client(&server), 2).await;
        backups.once(&server, &[]).await;

        let series = backups.spans().await[0]["series"].as_str().expect("a name").to_owned();
        let refused = backups.restore(&["--revision", &last]).await.err().expect("refused");
        assert!(refused.contains(&series) && refused.contains("choose one with --series"), "{refused}");
        let refused = backups.restore(&["--time", &lost_at]).await.err().expect("refused");
        assert!(refused.contains(&format!("--series {series} --revision {last}")), "{refused}");
        let restored = backups.restore(&["--series", &series]).await.expect("restored");
        assert_eq!(keys(&client(&restored), 0).await, lost);
        let refused = backups.restore(&["--series", "0"]).await.err().expect("refused");
        assert!(refused.contains("no series 00000000"), "{refused}");
    });
}

#[test]
fn a_time_gets_the_users_of_that_time() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let auth = client(&server).auth();
        auth.user_add("early", "secret").await.expect("added");
        let mut recorder = Running::start(&mut backups.command(&["run", "--endpoints", &server.endpoint()]));
        recorder.says("saved the full backup", 1).await;
        let before = now_as_text();
        auth.user_delete("early").await.expect("deleted");
        // The next file is a minute away, so it is the stop that has to save the users.
        recorder.terminate();
        assert!(recorder.end().await.success());
        for (flags, users) in [(&["--time", &before][..], 1), (&[], 0)] {
            let restored = backups.restore(flags).await.expect("restored");
            assert_eq!(client(&restored).auth().user_list().await.expect("listed").len(), users, "{flags:?}");
        }
    });
}

#[test]
fn a_local_time_needs_a_zone_in_which_it_occurs_once() {
    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        backups.once(&server, &[]).await;
        // The zones of the system would be used in place of an empty directory.
        fs::write(backups.dir.path().join("Other"), "").expect("written");
        for (zone, time, expected) in [
            ("Europe/Berlin", "2020-07-01 14:05", "does not know the zone"),
            ("Europe/Berlin", "2020-07-01 14:05Z", "begin after 2020-07-01T14:05:00Z"),
            ("UTC", "2020-07-01 14:05", "begin after 2020-07-01T14:05:00Z"),
            (BERLIN, "2020-07-01 14:05", "begin after 2020-07-01T12:05:00Z"),
            (BERLIN, "2020-10-25 02:30", "skip or repeat"),
        ] {
            let mut restore = backups.command(&["restore", "--time", time, "--data-dir"]);
            restore.arg(backups.dir.path().join("data")).env("TZ", zone).env("TZDIR", backups.dir.path());
            let said = run(&mut restore).await.expect_err("refused");
            assert!(said.contains(expected), "{zone}, {time}: {said}");
        }
    });
}

#[test]
fn restored_leases_begin_anew_and_ended_ones_stay_ended() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let original = client(&server);
        let hold = async |lease: i64, ttl| {
            original.lease().grant(ttl, lease).await.expect("granted");
            let options = PutOptions { lease, ..PutOptions::default() };
            original.kv().put_with(format!("held/{lease}"), "", options).await.expect("put");
        };
        hold(1, 1 << 21).await;
        backups.once(&server, &[]).await;
        hold(2, 9_000).await;
        hold(3, 9_000).await;
        original.lease().revoke(3).await.expect("revoked");
        backups.once(&server, &[]).await;

        // A checkpoint takes minutes. So lease 1 gets a record of the same length with a TTL of 8192, and 1 left.
        let (file, old, new) = (&backups.files("db")[0], [8, 1, 16, 128, 128, 128, 1], [8, 1, 16, 128, 64, 24, 1]);
        let mut bytes = fs::read(file).expect("a file");
        bytes.truncate(bytes.len() - 32);
        let at = bytes.windows(old.len()).position(|found| found == old).expect("the record of the lease");
        bytes[at..at + new.len()].copy_from_slice(&new);
        fs::write(file, [&bytes[..], &Sha256::digest(&bytes)].concat()).expect("written");

        let restored = backups.restore(&[]).await.expect("restored");
        for (lease, exists) in [(1, true), (2, true), (3, false)] {
            let left = client(&restored).lease().time_to_live(lease, false).await.expect("asked").ttl;
            assert!(if exists { left > 7_000 } else { left < 0 }, "lease {lease} has {left} s");
        }
    });
}

#[test]
fn lost_files_stop_the_metric_until_a_new_full_backup() {
    let (backups, server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let (auth, port) = (client(&server).auth(), ports::free());
        auth.user_add("root", "secret").await.expect("added");
        auth.user_add("backup", "secret").await.expect("added");
        auth.role_add("reader").await.expect("added");
        auth.role_grant_permission("reader", Access::Read, KeyRange::All).await.expect("granted");
        for (user, role) in [("root", "root"), ("backup", "root"), ("backup", "reader")] {
            auth.user_grant_role(user, role).await.expect("granted");
        }
        auth.enable().await.expect("enabled");
        let root = Config::new([server.endpoint()]).with_user("root", "secret");
        let auth = Client::new(root).expect("a client").auth();
        let metric_becomes = async |is_zero: bool| {
            let becomes = async {
                while http_get(port, "/metrics").is_ok_and(|(_, text)| text.ends_with(" 0\n") != is_zero) {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            timeout(Duration::from_secs(60), becomes).await.expect("the metric changes");
        };
        let mut command = backups.command(&["run", "--every=100ms", "--user=backup:secret", "--endpoints"]);
        let mut recorder =
            Running::start(command.arg(server.endpoint()).arg(format!("--listen-metrics=127.0.0.1:{port}")));
        recorder.says("saved the full backup", 1).await;
        metric_becomes(false).await;
        fs::remove_file(&backups.files("db")[0]).expect("removed");
        timeout(Duration::from_secs(60), recorder.says("saved the full backup", 2)).await.expect("another one follows");

        // Only root gets a snapshot.
        auth.user_revoke_role("backup", "root").await.expect("revoked");
        recorder.says("role root", 1).await;
        backups.files("db").iter().for_each(|file| fs::remove_file(file).expect("removed"));
        metric_becomes(true).await;
        recorder.terminate();
        assert_eq!(recorder.end().await.code(), Some(1), "nothing can be restored");
    });
}

async fn verify_compares_with_the_cluster(program: &Program) {
    let (backups, other, mut server) = (Backups::in_directory(), Backups::in_directory(), Server::start(program, &[]));
    let scratch = tempfile::tempdir().expect("a directory");
    let verify = async |flags: &[&str]| {
        let said = run(backups.command(&["verify", "--scratch-dir", path(scratch.path())]).args(flags)).await;
        assert_eq!(fs::read_dir(scratch.path()).expect("listed").count(), 0, "the scratch directory is removed");
        said
    };
    // Two histories that differ in one old value, which no sample has.
    for (place, value) in [(&other, "other"), (&backups, "own")] {
        rebuild(&mut server);
        client(&server).put("old", value).await.expect("put");
        place.once(&server, &[]).await;
    }
    change(&client(&server), 1).await;
    let last = change(&client(&server), 4).await;
    backups.once(&server, &[]).await;
    let said = verify(&[]).await.expect("verified");
    assert!(said.contains(&format!("revision {last} of")) && said.contains("the hash that the cluster had"), "{said}");
    let said = verify(&["--revision", "5"]).await.expect("verified");
    assert!(said.contains("no hash of it") && said.contains("the hash that the cluster had"), "{said}");

    fs::copy(&other.files("db")[0], &backups.files("db")[0]).expect("copied");
    for said in [verify(&[]).await.err(), backups.restore(&[]).await.err()] {
        assert!(said.as_ref().is_some_and(|said| said.contains("in the hash of all keys")), "{said:?}");
    }
    backups.restore(&["--skip-hash-check"]).await.expect("restored as it is");

    // A restore would pass over the damaged file.
    backups.once(&server, &["--full-every=1ms"]).await;
    backups.once(&server, &["--full-every=1ms"]).await;
    verify(&[]).await.expect("verified");
    let newest = backups.files("db").pop().expect("a file");
    damage(&newest);
    let said = verify(&[]).await.expect_err("damaged");
    assert!(
        said.contains(&format!("{} cannot be used", path(Path::new(newest.file_name().expect("a name"))))),
        "{said}"
    );
}

#[test]
fn verify_compares_with_the_hash_of_daymark() {
    runtime().block_on(verify_compares_with_the_cluster(&Program::daymark()));
}

#[test]
fn verify_compares_with_the_keys_of_etcd() {
    let Some(oracle) = etcd::oracle_or_skip("verify_compares_with_the_keys_of_etcd") else { return };
    runtime().block_on(verify_compares_with_the_cluster(&oracle));
}

#[test]
fn status_says_whether_this_cluster_can_be_restored() {
    let (backups, mut server) = (Backups::in_directory(), Server::start(&Program::daymark(), &[]));
    let endpoint = server.endpoint();
    let findings = async |age: &str| {
        let mut status = daymark(&["status", "-wjson", "--backups", &backups.place, "--max-backup-age", age]);
        let said = run(status.args(["--endpoints", &endpoint, "--command-timeout=60s"])).await;
        let status: Value = serde_json::from_str(said.as_ref().unwrap_or_else(|said| said)).expect("JSON");
        let kinds = status["findings"].as_array().expect("findings").iter().filter_map(|found| found["kind"].as_str());
        let kinds: Vec<_> = kinds.filter(|kind| kind.contains("backup")).map(str::to_owned).collect();
        assert!(kinds.is_empty() || said.is_err(), "{said:?}");
        kinds
    };
    runtime().block_on(async {
        assert_eq!(findings("1h").await, ["no-backup"]);
        change(&client(&server), 0).await;
        backups.once(&server, &[]).await;
        assert_eq!(findings("1h").await, [""; 0]);
        assert_eq!(findings("1ms").await, ["backup-stale"]);
        rebuild(&mut server);
        change(&client(&server), 1).await;
        change(&client(&server), 2).await;
        assert_eq!(findings("1h").await, ["backup-other-history"]);
        for round in 0..3 {
            change(&client(&server), round).await;
            backups.once(&server, &[]).await;
        }
        assert_eq!(findings("1h").await, [""; 0]);
        fs::remove_file(&backups.files("changes")[2]).expect("removed");
        assert_eq!(findings("1h").await, ["no-backup"]);
    });
}
