//! Snapshots, and continuous backups with point-in-time recovery and encryption.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use daymark_api::daymark::v1::TenantSettings;
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
};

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

/// A member with enough tenants for bundles, and the place of its backups.
async fn with_bundles() -> (Cluster, String) {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    for number in 0..9 {
        caller.create_tenant(&format!("t{number}"), TenantSettings { open: true, ..Default::default() }).await;
    }
    let backups = cluster.home().join("backups").display().to_string();
    (cluster, backups)
}

/// Changes the tenant `t0`, backs the cluster up, and returns the newest bundle.
async fn next_bundle(cluster: &Cluster, backups: &str, flags: &str) -> PathBuf {
    connect(cluster, 0).await.tenant("t0").put("key", "value").await;
    ok(cluster, &format!("backup run --once --to {backups}{flags}"));
    let bundles = fs::read_dir(format!("{backups}/bundles")).expect("bundles");
    bundles.map(|file| file.expect("an entry").path()).max().expect("a bundle")
}

#[tokio::test]
async fn a_bad_bundle_fails_only_the_restores_that_need_it() {
    let (cluster, backups) = with_bundles().await;
    let name = |path: &PathBuf| path.file_name().expect("a name").display().to_string();
    let restore = |flags: &str| {
        let dir = tempfile::tempdir_in(cluster.home()).expect("a directory");
        daymark(&["backup", "restore", "--from", &backups]).args(flags.split(' ')).arg(dir.path().join("new")).run()
    };
    let old = next_bundle(&cluster, &backups, "").await;
    next_bundle(&cluster, &backups, " --full-every 1ms").await;
    fs::remove_file(&old).and_then(|()| fs::create_dir(&old)).expect("it cannot be read");
    let needed = next_bundle(&cluster, &backups, "").await;
    restore("--data-dir").expect(0, &[&name(&old), "9 of 9 tenants complete"]);
    let one = restore("--tenant t0 --data-dir").expect(0, &["found revision 4"]);
    assert!(!one.says(&name(&old)), "it has opened a bundle from before the last full backup");

    fs::write(&needed, "damaged").expect("written");
    for flags in ["--data-dir", "--tenant t0 --to-snapshot"] {
        restore(flags).expect(1, &[&format!("tenant t0: files are missing ({}", name(&needed))]);
    }
    restore("--tenant t1 --to-snapshot").expect(0, &[]);
    restore("--allow-incomplete --data-dir").expect(0, &["8 of 9 tenants complete"]);
    next_bundle(&cluster, &backups, "").await;
    restore("--tenant t0 --to-snapshot").expect(0, &["found revision 5"]);
}

#[tokio::test]
async fn status_misses_the_files_of_encrypted_tenants() {
    let (cluster, backups) = with_bundles().await;
    let flags = format!(" --encrypt-to {PUBLIC_KEY}");
    next_bundle(&cluster, &backups, &flags).await;
    let last = next_bundle(&cluster, &backups, &flags).await;
    let status = format!("status --backups {backups}");
    assert!(cluster.ask(0, &status).says("The backups reach"));
    fs::remove_file(last).expect("removed");
    cluster.ask(0, &status).expect(1, &["files are missing"]);
}

#[test]
fn a_restore_has_the_latest_defaults_and_client_names() {
    let mut cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups}");
    for line in [
        "tenant create blue --client-name api --allow-unprotected",
        "tenant branch blue green --client-name api",
        &back_up,
        "tenant defaults --requests-per-second 500",
        "tenant update green --remove-client-name api",
        "tenant update blue --remove-client-name api",
        "tenant update green --client-name api",
        "tenant update blue --client-name api",
        &back_up,
    ] {
        ok(&cluster, line);
    }
    let facts = |cluster: &Cluster| {
        let shared = |name| cluster.ask(0, &format!("tenant show {name} -w json")).json()["shared_names"].clone();
        (ok(cluster, "tenant defaults"), ["blue", "green"].map(shared))
    };
    let before = facts(&cluster);
    assert_ne!(before.1[0], before.1[1]);
    cluster.kill(0);
    cluster.restore(0, &["backup", "restore", "--from", &backups]);
    cluster.start(0);
    assert_eq!(facts(&cluster), before);
}

/// The files in `place` and below it with this ending, the oldest first.
fn files(place: impl AsRef<Path>, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(place).expect("a directory").map(|file| file.expect("an entry").path()) {
        if path.is_dir() {
            found.extend(files(&path, ending));
        } else if path.to_string_lossy().ends_with(ending) {
            found.push(path);
        }
    }
    found.sort_by(|a, b| a.file_name().cmp(&b.file_name()));
    found
}

#[test]
fn a_truncated_file_is_reported_and_replaced() {
    let cluster = members(1).start();
    ok(&cluster, "tenant create blue --allow-unprotected");
    for (name, flags) in [("plain", String::new()), ("encrypted", format!(" --encrypt-to {PUBLIC_KEY}"))] {
        let backups = cluster.home().join(name).display().to_string();
        let back_up = |tenant: &str| {
            ok(&cluster, &format!("put key value{tenant}"));
            ok(&cluster, &format!("backup run --once --to {backups}{flags}"));
        };
        let is_damaged = || daymark(&["backup", "list", "--from", &backups]).run().expect(0, &[]).says("is damaged");
        back_up("");
        // A full backup keeps whole sectors, and a file of changes loses a single byte.
        for (tenant, ending, later_runs, lost_bytes) in
            [("", ".db", 0, 512), ("", ".changes", 1, 1), (" --tenant blue", ".changes", 0, 1)]
        {
            back_up(tenant);
            let is_of_store = |file: &PathBuf| (file.parent() == Some(Path::new(&backups))) == tenant.is_empty();
            // The cluster's last file only says how far its tenants are saved.
            let skipped = usize::from(tenant.is_empty() && ending == ".changes");
            let file = files(&backups, ending).into_iter().filter(is_of_store).nth_back(skipped).expect("a file");
            (0..later_runs).for_each(|_| back_up(tenant));
            assert!(!is_damaged(), "{name}: {file:?}");
            let bytes = fs::read(&file).expect("read");
            fs::write(&file, &bytes[..bytes.len() - lost_bytes]).expect("truncated");
            assert!(is_damaged(), "{name}: {file:?}");
            back_up("");
        }
        assert!(!is_damaged(), "{name}");
        daymark(&["backup", "verify", "--from", &backups])
            .env("DAYMARK_BACKUP_IDENTITY", PRIVATE_KEY)
            .run()
            .expect(0, &[]);
    }
}

/// Unlike other commands, a restore takes no timeout.
fn restore_at(cluster: &daymark_tests::cluster::Cluster, line: &str) -> daymark_tests::command::Outcome {
    daymark(&["--dial-timeout=1m", "--endpoints", &cluster.endpoint(0)]).args(line.split(' ')).run()
}

#[test]
fn a_tenant_has_the_settings_of_its_own_files() {
    let cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups}");
    let restore = format!("backup restore --from {backups} --tenant blue");
    for line in ["tenant create blue --allow-unprotected", &back_up] {
        ok(&cluster, line);
    }
    let first = files(&backups, ".changes");
    for line in ["put a 2 --tenant blue", "put a 3 --tenant blue", "tenant update blue --client-name app", &back_up] {
        ok(&cluster, line);
    }
    // Only a new tenant needs the settings of a revision between two runs.
    restore_at(&cluster, &format!("{restore} --revision 2 --into-tenant copy"))
        .expect(1, &["do not show its settings"]);
    restore_at(&cluster, &format!("{restore} --revision 2 --to-snapshot {backups}.db")).expect(0, &[]);
    restore_at(&cluster, &format!("{restore} --revision 2 --into-tenant blue --replace")).expect(0, &[]);

    // As if the second run had been killed before it wrote the cluster's files.
    let later = files(&backups, ".changes").into_iter().filter(|file| !first.contains(file));
    later
        .filter(|file| file.parent() == Some(Path::new(&backups)))
        .for_each(|file| fs::remove_file(file).expect("removed"));
    ok(&cluster, "tenant delete blue");
    restore_at(&cluster, &format!("{restore} --into-tenant blue")).expect(0, &["found revision 3", "[\"app\"]"]);
}

#[test]
fn a_restore_never_opens_keys_that_needed_a_login() {
    let cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups} --user root:secret");
    for line in ["tenant create blue --allow-unprotected", &back_up] {
        ok(&cluster, line);
    }
    let first = files(&backups, ".changes");
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    for line in ["put a secret", "put b secret", "put a secret --tenant blue"] {
        ok(&cluster, &format!("{line} --user root:secret"));
    }
    ok(&cluster, &back_up);
    let restored = |flags: &[&str]| {
        let mut restored = members(1).build();
        restored.restore(0, &[&["backup", "restore", "--from", &backups, "--allow-incomplete"], flags].concat());
        restored.start(0);
        restored
    };
    let between = restored(&["--revision=2"]);
    between.ask(0, "get a").expect(1, &["user name is empty"]);
    between.ask(0, "get a --user root:secret").expect(0, &["secret"]);

    files(&backups, ".users").iter().for_each(|file| fs::remove_file(file).expect("removed"));
    let mut restore = daymark(&["backup", "restore", "--from", &backups, "--allow-incomplete", "--data-dir"]);
    restore.arg(cluster.home().join("refused")).run().expect(1, &["these keys need a login"]);

    // The tenant's files outlast those that show the cluster's authentication.
    let later = files(&backups, ".changes").into_iter().filter(|file| !first.contains(file));
    later
        .filter(|file| file.parent() == Some(Path::new(&backups)))
        .for_each(|file| fs::remove_file(file).expect("removed"));
    assert_eq!(ok(&restored(&[]), "get a --tenant blue"), "");
}

#[test]
fn a_tenant_whose_users_are_lost_keeps_its_authentication() {
    let cluster = members(1).start();
    let backups = cluster.home().join("backups").display().to_string();
    let back_up = format!("backup run --once --to {backups} --user root:secret");
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        ok(&cluster, line);
    }
    let as_root = |line: &str| ok(&cluster, &format!("{line} --user root:secret"));
    as_root("tenant create blue --open");
    ok(&cluster, &back_up);
    for line in ["user add root:own", "user grant-role root root", "auth enable", "put a secret"] {
        as_root(&format!("{line} --tenant blue"));
    }
    ok(&cluster, &back_up);
    files(format!("{backups}/tenants"), ".users").iter().for_each(|file| fs::remove_file(file).expect("removed"));
    let restore = format!("backup restore --from {backups} --tenant blue --allow-incomplete");
    restore_at(&cluster, &format!("{restore} --to-snapshot {backups}.db")).expect(1, &["these keys need a login"]);
    // The replaced tenant passes on that it is open.
    restore_at(&cluster, &format!("{restore} --into-tenant blue --replace --user root:secret")).expect(0, &[]);
    cluster.ask(0, "get a --tenant blue").expect(1, &[]);
    assert_eq!(as_root("get a --tenant blue --print-value-only"), "secret\n");
    as_root("user add ann:new --tenant blue");
}
