//! Stores, events, services and feeds do not fall silent: neither after a refusal, nor when the cluster goes back to a
//! copy of its data and uses the same revisions for other writes.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use daymark_client::{
    Change, Client, Config, Error, Feed, KeyRange, auth::Access, bookmark::must_list_again, watch::Update,
};
use daymark_tests::{cluster::Cluster, command::Running, process::Program, wait::eventually_async};

use super::{LONG, client_behind_link, members, pairs, run, set};

against_both!(a_refused_store_says_so_and_recovers, watches_notice_other_writes_at_their_revisions);

/// Copies the data directory of a lone member.
async fn save(cluster: &mut Cluster) {
    let data = cluster.data_dir(0);
    cluster.kill(0);
    assert!(Command::new("cp").arg("-a").args([&data, &data.with_extension("copy")]).status().unwrap().success());
    cluster.restart_async(0).await;
}

/// Goes back to the copy that [`save`] has made.
async fn roll_back(cluster: &mut Cluster) {
    let data = cluster.data_dir(0);
    cluster.kill(0);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(data.with_extension("copy"), &data).unwrap();
    cluster.restart_async(0).await;
}

async fn a_refused_store_says_so_and_recovers(program: Program) {
    let cluster = members(&program, 1).start();
    let auth = cluster.client().auth();
    for user in ["root", "guest"] {
        auth.user_add(user, "secret").await.unwrap();
        auth.role_add(user).await.unwrap();
        auth.user_grant_role(user, user).await.unwrap();
    }
    auth.role_grant_permission("guest", Access::ReadWrite, KeyRange::prefix("web/")).await.unwrap();
    auth.enable().await.unwrap();
    let log_in = |user| Client::new(Config::new(cluster.endpoints()).with_user(user, "secret")).unwrap();
    let (root, refusals) = (log_in("root"), Arc::new(AtomicUsize::new(0)));
    let guest = log_in("guest").check_watches_every(Duration::ZERO);
    let counter = refusals.clone();
    let counted = guest.on_call(move |call| {
        counter.fetch_add(usize::from(matches!(call.error, Some(Error::Denied(_)))), Ordering::Relaxed);
    });
    let _registration = counted.register("web", "a:1", LONG).await.unwrap();
    let web = guest.service("web").await.unwrap();
    let (store, mut changes) = (web.store(), web.store().changes());
    changes.next().await.unwrap();

    root.auth().role_revoke_permission("guest", KeyRange::prefix("web/")).await.unwrap();
    assert!(matches!(changes.next().await, Err(Error::Denied(_))));
    assert!(matches!(store.sync().await, Err(Error::Denied(_))));
    assert!(matches!(store.fresh(Duration::ZERO), Err(Error::Denied(_))));
    assert!(store.fresh(LONG).is_ok());
    eventually_async("the registration is refused", async || refusals.load(Ordering::Relaxed) > 0).await;
    let _other = root.register("web", "b:1", LONG).await.unwrap();

    root.auth().role_grant_permission("guest", Access::ReadWrite, KeyRange::prefix("web/")).await.unwrap();
    eventually_async("the store has recovered", async || web.addresses() == ["a:1", "b:1"]).await;
    assert!(matches!(changes.next().await, Ok(Change::Put { old: None, new }) if new.value == "b:1"));
    store.sync().await.unwrap();
    root.delete("web/a:1").await.unwrap();
    eventually_async("the instance has registered again", async || root.get("web/a:1").await.unwrap().is_some()).await;
}

#[tokio::test]
async fn a_store_outlives_a_panic_of_its_decoder() {
    run(Program::daymark(), async |program| {
        let cluster = members(&program, 1).start();
        let client = cluster.client();
        let store = client.store("k/").decode(|value| Ok(value[0])).await.unwrap();
        let mut changes = store.changes();
        set(&client, "k/empty", "").await;
        set(&client, "k/later", "x").await;
        assert!(matches!(changes.next().await, Ok(Change::Invalid { .. })));
        assert!(matches!(changes.next().await, Ok(Change::Put { new, .. }) if new.value == b'x'));
    })
    .await;
}

async fn watches_notice_other_writes_at_their_revisions(program: Program) {
    let mut cluster = members(&program, 1).start();
    let ((far, link), near) = (client_behind_link(&cluster), cluster.client());
    for part in 0..11 {
        let puts = (0..100).map(|number| near.put(format!("large/{part:02}{number:02}"), ""));
        puts.reduce(|all, put| all.and(put)).unwrap().await.unwrap();
    }
    // More keys than a fingerprint has samples. `quiet/0` is the oldest.
    set(&near, "quiet/0", "old").await;
    let puts = (1..40).map(|number| near.put(format!("quiet/{number}"), ""));
    let saved = puts.reduce(|all, put| all.and(put)).unwrap().await.unwrap().revision;
    save(&mut cluster).await;
    let (mut events, mut untouched) = (far.events("k/", saved), far.events("same/", saved - 1));
    let lost = near.put("k/a", "lost").and(near.put("large/0000", "lost")).await.unwrap().revision;
    assert_eq!(events.next().await.unwrap()[0].revision, lost);
    let (small, quiet, large) = tokio::try_join!(far.store("k/"), far.store("quiet/"), far.store("large/")).unwrap();

    // A restart alone is no reason to fail.
    cluster.restart_async(0).await;
    let end = set(&cluster.client(), "k/b", "lost").await;
    assert_eq!(events.next().await.unwrap()[0].revision, end);
    tokio::try_join!(small.sync(), quiet.sync(), large.sync()).unwrap();

    link.cut();
    roll_back(&mut cluster).await;
    let near = cluster.client();
    set(&near, "k/a", "new").await;
    assert_eq!(set(&near, "quiet/0", "new").await, end, "the cluster is at the revision of the watches again");
    link.restore();
    tokio::try_join!(small.sync(), quiet.sync(), large.sync()).unwrap();
    assert_eq!(small.entries().iter().map(|entry| &entry.value[..]).collect::<Vec<_>>(), [b"new"]);
    assert_eq!(quiet.get("quiet/0").unwrap().value, "new");
    assert_eq!(large.get("large/0000").unwrap().value, "");
    near.put("k/c", "new").and(near.put("same/a", "new")).await.unwrap();
    assert!(matches!(events.next().await, Err(Error::Compacted)));
    assert_eq!(untouched.next().await.unwrap()[0].key, "same/a");
}

/// Copies the events of one batch to `done/`, and returns them as `key=value`.
async fn handle(feed: &mut Feed, client: &Client) -> Vec<String> {
    let batch = feed.next().await.unwrap();
    let entries = || batch.events.iter().filter_map(|event| event.entry.as_ref());
    let copies = entries().map(|entry| client.put(format!("done/{}", entry.key.name()), &entry.value));
    copies.fold(batch.done(), |all, put| all.and(put)).await.unwrap();
    entries().map(|entry| format!("{}={}", entry.key, entry.value.escape_ascii())).collect()
}

#[tokio::test]
async fn a_feed_drops_the_events_of_a_replaced_history() {
    run(Program::daymark(), async |program| {
        // The feed either still holds an event of the lost history, or has handled it.
        for is_committed in [false, true] {
            let mut cluster = members(&program, 1).start();
            let mut feed = cluster.client().feed("copy", "jobs/").await.unwrap();
            save(&mut cluster).await;
            set(&cluster.client(), "jobs/a", "lost").await;
            if is_committed {
                handle(&mut feed, &cluster.client()).await;
            } else {
                feed.next().await.unwrap();
            }
            roll_back(&mut cluster).await;
            let client = cluster.client();
            for key in ["jobs/a", "other", "other"] {
                set(&client, key, "new").await;
            }
            assert_eq!(handle(&mut feed, &client).await, ["jobs/a=new"], "committed: {is_committed}");
            assert_eq!(pairs(&client, "done/").await, ["done/a=new"]);
        }
    })
    .await;
}

#[tokio::test]
async fn a_waiting_feed_skips_nothing_of_a_replaced_history() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        let (far, link) = client_behind_link(&cluster);
        let mut feed = far.feed("copy", "jobs/").await.unwrap();
        save(&mut cluster).await;
        set(&cluster.client(), "jobs/a", "lost").await;
        handle(&mut feed, &cluster.client()).await;
        let replace = async {
            let bookmarks = cluster.client().bookmarks();
            eventually_async("the feed waits", async || {
                bookmarks.get("copy").await.unwrap().lag.unwrap().revisions == 0
            })
            .await;
            link.cut();
            roll_back(&mut cluster).await;
            for key in ["jobs/b", "jobs/c", "jobs/d"] {
                set(&cluster.client(), key, "new").await;
            }
            link.restore();
        };
        let (batch, ()) = tokio::join!(feed.next(), replace);
        assert_eq!(batch.unwrap().events[0].key, "jobs/b");
    })
    .await;
}

/// Runs a program for the event of `jobs/a`, which does not end until the file `hold` is removed.
async fn hold_program(cluster: &Cluster, hold: &Path) -> Running {
    fs::write(hold, "").unwrap();
    let script = r#"cat; while [ -e "$0" ]; do sleep 0.1; done"#;
    let mut command = cluster.command(0, "bookmark watch copy");
    let mut watch = Running::start(command.args(["--", "sh", "-c", script]).arg(hold));
    watch.says("jobs/a", 1).await;
    watch
}

#[tokio::test]
async fn a_program_acknowledges_only_its_own_history() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        cluster.ask(0, "bookmark create copy jobs/ --prefix").expect(0, &[]);
        save(&mut cluster).await;
        set(&cluster.client(), "jobs/a", "lost").await;
        let hold = cluster.data_dir(0).with_extension("hold");
        let mut watch = hold_program(&cluster, &hold).await;
        roll_back(&mut cluster).await;
        set(&cluster.client(), "jobs/b", "new").await;
        fs::remove_file(hold).unwrap();
        assert_eq!(watch.end().await.code(), Some(3));
        cluster.ask(0, "bookmark watch copy --peek").expect(0, &["jobs/b"]);
    })
    .await;
}

#[tokio::test]
async fn a_program_may_end_during_an_outage() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        cluster.ask(0, "bookmark create copy jobs/ --prefix").expect(0, &[]);
        set(&cluster.client(), "jobs/a", "").await;
        let hold = cluster.data_dir(0).with_extension("hold");
        let mut watch = hold_program(&cluster, &hold).await;
        cluster.kill(0);
        fs::remove_file(hold).unwrap();
        // The outage outlasts the retries of a single request.
        tokio::time::sleep(Duration::from_secs(12)).await;
        cluster.restart_async(0).await;
        set(&cluster.client(), "jobs/b", "").await;
        watch.says("jobs/b", 1).await;
    })
    .await;
}

#[tokio::test]
async fn a_bookmark_watcher_acknowledges_only_its_own_history() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        let bookmarks = cluster.client().bookmarks();
        let bookmark = bookmarks.create("copy", KeyRange::prefix("jobs/"), Default::default()).await.unwrap();
        let mut watcher = bookmarks.watch(&bookmark);
        set(&cluster.client(), "jobs/a", "kept").await;
        while !matches!(watcher.next().await.unwrap(), Update::Progress(_)) {}
        // A restart with the same history repeats nothing.
        save(&mut cluster).await;
        set(&cluster.client(), "jobs/b", "lost").await;
        let events = loop {
            if let Update::Events(events) = watcher.next().await.unwrap() {
                break events;
            }
        };
        assert_eq!(events.iter().map(|event| &event.kv.as_ref().unwrap().key[..]).collect::<Vec<_>>(), [b"jobs/b"]);
        watcher.acknowledge();
        roll_back(&mut cluster).await;
        for key in ["jobs/b", "jobs/c"] {
            set(&cluster.client(), key, "new").await;
        }
        let error = loop {
            match watcher.next().await {
                Ok(update) => assert!(matches!(update, Update::Progress(_)), "{update:?}"),
                Err(error) => break error,
            }
        };
        assert!(must_list_again(&error), "{error}");
        assert_eq!(cluster.client().bookmarks().get("copy").await.unwrap().lag.unwrap().revisions, 3);
    })
    .await;
}

#[tokio::test]
async fn an_idle_store_reads_at_the_chosen_interval() {
    run(Program::daymark(), async |program| {
        let cluster = members(&program, 1).start();
        let open = async |interval| {
            let calls = Arc::new(AtomicUsize::new(0));
            let counter = calls.clone();
            let counted = cluster.client().on_call(move |_| _ = counter.fetch_add(1, Ordering::Relaxed));
            (counted.check_watches_every(interval).store("k/").await.unwrap(), calls)
        };
        let (rare, rare_calls) = open(Duration::MAX).await;
        let (_frequent, frequent_calls) = open(Duration::from_millis(100)).await;
        eventually_async("one store has checked often", async || frequent_calls.load(Ordering::Relaxed) > 15).await;
        assert_eq!(rare_calls.load(Ordering::Relaxed), 1, "only its list");
        assert!(matches!(rare.fresh(Duration::from_secs(1)), Err(Error::Unavailable(_))));
        rare.sync().await.unwrap();
    })
    .await;
}
