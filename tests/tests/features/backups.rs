//! Snapshots, and continuous backups with point-in-time recovery and encryption.

use std::{fs, process::Command, time::Duration};

use daymark_tests::command::{Run, daymark};

use super::{connect, members, ok};

/// An age key pair for tests. The private key is 32 bytes of 0x42.
const PUBLIC_KEY: &str = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
const PRIVATE_KEY: &str = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";

#[tokio::test]
async fn a_snapshot_restores_keys_with_their_revisions() {
    let source = members(1).start();
    let caller = connect(&source, 0).await;
    caller.put("a", "1").await;
    let saved = caller.put("b", "2").await;
    let file = source.home().join("snapshot.db").display().to_string();
    ok(&source, &format!("snapshot save {file}"));
    caller.put("a", "too late").await;
    assert_eq!(daymark(&["snapshot", "status", &file, "-w", "json"]).run().expect(0, &[]).json()["revision"], saved);

    let mut restored = members(1).build();
    restored.restore(0, &["snapshot", "restore", &file]);
    restored.start(0);
    assert_eq!(connect(&restored, 0).await.all(0).await, caller.all(saved).await);
}

#[tokio::test]
async fn a_backup_restores_an_earlier_revision_or_time() {
    let source = members(1).start();
    let caller = connect(&source, 0).await;
    let backups = source.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups}");
    ok(&source, &back_up);
    let first = caller.put("a", "1").await;
    let second = caller.put("a", "2").await;
    ok(&source, &back_up);
    // Times have a resolution of one second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let time = Command::new("date").args(["-u", "+%FT%TZ"]).run().expect(0, &[]).stdout;
    tokio::time::sleep(Duration::from_secs(1)).await;
    ok(&source, "del a");
    ok(&source, &back_up);

    for (point, revision) in [(format!("--revision={first}"), first), (format!("--time={}", time.trim()), second)] {
        let mut restored = members(1).build();
        restored.restore(0, &["backup", "restore", "--from", &backups, &point]);
        restored.start(0);
        assert_eq!(connect(&restored, 0).await.all(0).await, caller.all(revision).await, "{point}");
    }
}

#[test]
fn an_encrypted_backup_needs_its_private_key() {
    let mut cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    for key in ["in-the-full-backup", "in-the-changes"] {
        ok(&cluster, &format!("put {key} secret"));
        ok(&cluster, &format!("backup run --once --to {backups} --encrypt-to {PUBLIC_KEY}"));
    }
    for file in fs::read_dir(&backups).expect("the backups") {
        let bytes = fs::read(file.expect("an entry").path()).expect("a file");
        assert!(bytes.starts_with(b"age-encryption.org/v1") && !String::from_utf8_lossy(&bytes).contains("secret"));
    }
    daymark(&["backup", "verify", "--from", &backups]).run().expect(1, &["--identity"]);

    let identity = cluster.home().join("identity").display().to_string();
    fs::write(&identity, PRIVATE_KEY).expect("a file");
    cluster.kill(0);
    cluster.restore(0, &["backup", "restore", "--from", &backups, "--identity", &identity]);
    cluster.start(0);
    assert_eq!(ok(&cluster, "get in- --prefix --print-value-only"), "secret\nsecret\n");
}
