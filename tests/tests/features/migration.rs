//! `daymark migrate` and `daymark mirror` between two Daymark clusters.

use daymark_tests::{caller::put, command::Running};

use super::{connect, members, ok, texts};

#[tokio::test]
async fn a_migration_keeps_every_revision_and_stops_the_source() {
    let old = members(1).start();
    let mut new = members(1).build();
    let source = connect(&old, 0).await;
    ok(&old, "bookmark create consumer a");
    let first = source.put("a", "1").await;
    for value in ["1", "2", "3"] {
        source.put("b", value).await;
    }
    ok(&old, &format!("bookmark advance consumer {}", source.header().await.revision));
    let file = old.home().join("snapshot.db").display().to_string();
    let line = format!("migrate --snapshot {file} --to {}", new.endpoint(0));
    let mut migration = Running::start(&mut old.command(0, &line));
    migration.says("Waiting for the new cluster", 1).await;
    source.put("a", "2").await;
    new.restore(0, &["snapshot", "restore", &file]);
    new.spawn(0);
    migration.says("ready: type switch", 1).await;
    let last = source.put("a", "3").await;

    migration.type_line("switch");
    assert!(migration.end().await.success());
    assert!(source.refused(put("a", "lost")).await.message.contains("has moved"));
    let target = connect(&new, 0).await;
    assert_eq!(target.put("a", "4").await, last + 1);
    assert_eq!(texts(&target.watch(first).await.events(7).await), ["a=1", "b=1", "b=2", "b=3", "a=2", "a=3", "a=4"]);
    new.ask(0, &format!("bookmark create consumer a --start-revision {first}")).expect(1, &["has advanced beyond"]);
    ok(&new, &format!("bookmark create consumer a --start-revision {}", first + 1));
}

#[test]
fn a_mirror_copies_and_follows_a_prefix() {
    let [source, target] = [(); 2].map(|()| members(1).start());
    ok(&source, "put app/a 1");
    let _mirror = Running::start(&mut source.command(0, &format!("mirror app/ --to {}", target.endpoint(0))));
    target.until(0, "get a --from-key", |copy| copy.stdout == "app/a\n1\n");
    for line in ["put other 1", "del app/a", "put app/b 2"] {
        ok(&source, line);
    }
    target.until(0, "get a --from-key", |copy| copy.stdout == "app/b\n2\n");
}

#[tokio::test]
async fn a_migration_does_not_switch_to_separate_clusters() {
    let old = members(1).start();
    let mut new = [(); 2].map(|()| members(1).build());
    let file = old.home().join("snapshot.db").display().to_string();
    let line = format!("migrate --switch --snapshot {file} --to {},{}", new[0].endpoint(0), new[1].endpoint(0));
    let mut migration = Running::start(&mut old.command(0, &line));
    migration.says("Waiting for the new cluster", 1).await;
    for (cluster, refusal) in new.iter_mut().zip(["too few members", "not one cluster"]) {
        cluster.restore(0, &["snapshot", "restore", &file]);
        cluster.spawn(0);
        migration.says(refusal, 1).await;
    }
    assert_eq!(migration.end().await.code(), Some(1));
    ok(&old, "put a 1");
}

#[tokio::test]
async fn a_migration_hides_no_loss_of_a_consumer() {
    let old = members(1).start();
    let mut new = members(1).build();
    let watch = |name: &str| format!("bookmark watch {name} --store-position --until-caught-up");
    // These ranges include the positions.
    for name in ["skipped", "kept"] {
        ok(&old, &format!("bookmark create {name} . --from-key"));
        ok(&old, &watch(name));
    }
    let source = connect(&old, 0).await;
    ok(&old, &format!("bookmark advance skipped {}", source.put("a", "1").await));
    for _ in 0..2 {
        ok(&old, &watch("kept"));
    }
    source.put("a", "2").await;
    ok(&old, "compact --yes");
    let file = old.home().join("snapshot.db").display().to_string();
    let line = format!("migrate --switch --snapshot {file} --to {}", new.endpoint(0));
    let mut migration = Running::start(&mut old.command(0, &line));
    migration.says("Waiting for the new cluster", 1).await;
    new.restore(0, &["snapshot", "restore", &file]);
    new.spawn(0);
    assert!(migration.end().await.success());
    new.ask(0, &watch("skipped")).expect(3, &["events are lost"]);
    assert_eq!(new.ask(0, &watch("kept")).expect(0, &[]).stdout, "PUT\na\n2\n");
}
