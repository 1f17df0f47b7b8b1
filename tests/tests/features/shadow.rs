//! `daymark migrate --shadow` between two Daymark clusters. The long suite `shadow` follows a real etcd.

use std::io::{Read, Write};
use std::net::TcpStream;

use daymark_tests::{cluster::Cluster, command::Running, ports};

use super::{connect, members, ok};

fn start(old: &Cluster, new: &Cluster, flags: &str) -> Running {
    Running::start(&mut old.command(0, format!("migrate --to {} {flags}", new.endpoint(0)).trim_end()))
}

/// Starts a shadow of `old`, and its copy from the snapshot that `change` has edited.
async fn shadow_of(old: &Cluster, flags: &str, change: impl FnOnce(&mut [u8])) -> (Running, Cluster) {
    let mut new = members(1).build();
    let file = old.home().join("snapshot.db").display().to_string();
    let mut shadow = start(old, &new, &format!("--shadow --compare-every 1s --snapshot {file} {flags}"));
    shadow.says("Waiting for the new cluster", 1).await;
    let mut snapshot = std::fs::read(&file).expect("the snapshot");
    change(&mut snapshot);
    // The command may still be reading its own file.
    let file = format!("{file}.edited");
    std::fs::write(&file, snapshot).expect("it is written");
    new.restore(0, &["snapshot", "restore", &file, "--skip-hash-check"]);
    new.spawn(0);
    shadow.says("compared: ", 1).await;
    (shadow, new)
}

async fn ends_with(mut command: Running, code: i32, texts: &[&str]) {
    assert_eq!(command.end().await.code(), Some(code));
    assert!(texts.iter().all(|text| command.said().contains(text)), "{texts:?}");
}

#[tokio::test]
async fn a_shadow_pauses_its_copy_and_becomes_a_migration() {
    let old = members(1).start();
    let lease = ok(&old, "lease grant 3600").split(' ').nth(1).expect("an id").to_owned();
    ok(&old, &format!("put leased 1 --lease {lease}"));
    let (mut shadow, new) = shadow_of(&old, "", |_| {}).await;
    ok(&old, "put a 1");
    shadow.type_line("switch");
    shadow.says("all 2 keys are equal", 1).await;
    shadow.terminate();
    ends_with(shadow, 0, &["all 2 keys were equal", "paused the copy", "MEMORY", "MiB"]).await;
    new.ask(0, "put stray 1").expect(1, &["has moved"]);

    let again = format!("--shadow --snapshot {}", old.home().join("again.db").display());
    ends_with(start(&old, &new, &again), 1, &["omit --snapshot"]).await;

    ok(&old, "put b 1");
    let mut shadow = start(&old, &new, "--shadow --compare-every 1s");
    shadow.says("all 3 keys are equal", 1).await;
    shadow.terminate();
    ends_with(shadow, 0, &["paused the copy"]).await;

    let last = connect(&old, 0).await.put("c", "1").await;
    ends_with(start(&old, &new, "--switch"), 0, &["switched at revision"]).await;
    // A service manager may start the shadow once more.
    ends_with(start(&old, &new, "--shadow"), 1, &["cannot have a shadow"]).await;
    assert_eq!(connect(&new, 0).await.put("d", "1").await, last + 1);
    assert!(ok(&new, &format!("lease timetolive {lease}")).contains("TTL(3600s)"));
}

#[tokio::test]
async fn a_shadow_reports_a_damaged_value_and_goes_on() {
    let old = members(1).start();
    ok(&old, "put damaged the-original-value");
    let address = format!("127.0.0.1:{}", ports::free());
    let damage = |snapshot: &mut [u8]| {
        let at = snapshot.windows(18).position(|bytes| bytes == b"the-original-value").expect("the value");
        snapshot[at] = b'T';
    };
    let (mut shadow, _new) = shadow_of(&old, &format!("--listen-metrics {address}"), damage).await;
    ok(&old, "put later 1");
    shadow.says("1 of 2 keys differ", 1).await;
    let mut connection = TcpStream::connect(&address).expect("it listens");
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("it reads");
    let mut page = String::new();
    connection.read_to_string(&mut page).expect("the page");
    assert!(page.contains("\ndaymark_shadow_differences 1\n"), "{page}");
    shadow.terminate();
    ends_with(shadow, 1, &["differ in the key damaged", "1 of 2 keys differed"]).await;
}

#[tokio::test]
async fn a_shadow_names_a_key_that_was_written_to_its_copy() {
    let old = members(1).start();
    let (shadow, new) = shadow_of(&old, "", |_| {}).await;
    ok(&new, "put stray 1");
    ends_with(shadow, 1, &["the key stray has changed in the copy", "MEMORY", "with --snapshot"]).await;
}

#[tokio::test]
async fn a_shadow_that_has_missed_a_compaction_says_what_to_do() {
    let old = members(1).start();
    let (shadow, new) = shadow_of(&old, "", |_| {}).await;
    drop(shadow);
    for line in ["put a 1", "put a 2", "compact --yes"] {
        ok(&old, line);
    }
    ends_with(start(&old, &new, "--shadow"), 1, &["compacted", "with --snapshot"]).await;
    for flag in ["--switch", "--then true", "--take-back"] {
        ends_with(start(&old, &new, &format!("--shadow {flag}")), 2, &["cannot be used with"]).await;
    }
}
