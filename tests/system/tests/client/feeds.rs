//! Feeds, which only Daymark has: each event has its effect once.

use daymark_client::{Error, Feed, KeyRange, Namespace};
use daymark_tests::{
    command::{Run, daymark},
    process::Program,
    wait::eventually_async,
};

use super::{LONG, client_behind_link, members, pairs, restore, run, set};

/// Adds the number of events to the key `total`, for one batch.
async fn count(feed: &mut Feed, namespace: &Namespace) -> Result<(), Error> {
    let batch = feed.next().await.unwrap();
    let total = namespace.get("total").json::<usize>().await?.map_or(0, |total| total.value);
    batch.done().and(namespace.put_json("total", &(total + batch.events.len()))).await.map(drop)
}

#[tokio::test]
async fn each_event_has_its_effect_once() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        let (far, link) = client_behind_link(&cluster);
        let (far, near) = (far.namespace("team/"), cluster.client().namespace("team/"));
        set(&near, "jobs/before", "").await;
        drop(far.feed("count", "jobs/").await.unwrap());
        // Each of these revisions needs four batches.
        let puts = (0..100).map(|job| near.put(format!("jobs/{job}"), ""));
        puts.reduce(|all, put| all.and(put)).unwrap().await.unwrap();
        assert_eq!(near.delete_prefix("jobs/").await.unwrap().deleted, 101);
        cluster.client().kv().compact(set(&near, "other", "").await, true).await.unwrap();
        cluster.restart_async(0).await;

        let mut feed = far.feed("count", "jobs/").await.unwrap();
        let (lost, delayed) = (link.lose_answer("effect"), link.delay_write("effect"));
        for total in [32, 999] {
            feed.next().await.unwrap();
            let batch = feed.next().await.unwrap();
            let write = batch.done().and(far.put_json("total", &total));
            assert!(write.and(far.put("effect", "")).await.unwrap_err().outcome_unknown());
        }
        count(&mut feed, &far).await.unwrap();
        tokio::join!(lost, delayed.deliver());
        assert_eq!(pairs(&near, "total").await, ["total=64"]);

        // Two copies begin in the middle of a revision, and compete.
        drop(feed);
        let copies = [far, near.clone()].map(|namespace| {
            tokio::spawn(async move {
                let mut feed = namespace.feed("count", "jobs/").await.unwrap();
                while let Ok(()) | Err(Error::Conflict(_)) = count(&mut feed, &namespace).await {}
            })
        });
        for _ in 0..20 {
            set(&near, "jobs/busy", "").await;
        }
        let bookmarks = cluster.client().bookmarks();
        eventually_async("all is acknowledged", async || {
            bookmarks.get("team/count").await.unwrap().lag.unwrap().revisions == 0
        })
        .await;
        assert_eq!(pairs(&near, "total").await, ["total=221"]);
        assert!(copies.iter().all(|copy| !copy.is_finished()));
    })
    .await;
}

#[tokio::test]
async fn a_feed_that_has_lost_events_says_so() {
    run(Program::daymark(), async |program| {
        let cluster = members(&program, 1).start();
        let client = cluster.client();
        let mut feed = client.feed("all", "").await.unwrap();
        client.bookmarks().delete("all").await.unwrap();
        set(&client, "missed", "").await;
        assert!(matches!(feed.next().await, Err(Error::Compacted)));
        assert!(matches!(client.feed("all", "").await, Err(Error::Compacted)));
        client.delete_feed("all").await.unwrap();
        let mut feed = client.feed("all", "").await.unwrap();
        set(&client, "new", "").await;
        assert_eq!(feed.next().await.unwrap().events[0].key, "new", "its own position is no event");
    })
    .await;
}

#[tokio::test]
async fn no_feed_misses_the_restore_of_a_snapshot() {
    run(Program::daymark(), async |program| {
        for flags in [&[][..], &["--bump-revision=1000", "--mark-compacted"]] {
            let mut cluster = members(&program, 1).start();
            let client = cluster.client();
            let mut first = client.feed("count", "jobs/").await.unwrap();
            set(&client, "jobs/handled", "").await;
            count(&mut first, &client).await.unwrap();
            drop(first);
            let mut running = client.feed("count", "jobs/").await.unwrap();
            set(&client, "jobs/missed", "").await;
            let snapshot = cluster.data_dir(0).with_extension("db").display().to_string();
            daymark(&["snapshot", "save", &snapshot, "--endpoints", &cluster.endpoint(0)]).run().expect(0, &[]);
            restore(&mut cluster, &snapshot, flags).await;

            for start in ["first", "second"] {
                let opened = client.feed("count", "jobs/").await;
                assert!(matches!(opened, Err(Error::Compacted)), "at the {start} start, with {flags:?}");
            }
            set(&client, "jobs/later", "").await;
            assert!(matches!(running.next().await, Err(Error::Compacted)), "with {flags:?}");
            // This bookmark gets the id of the missing one.
            client.bookmarks().create("count", KeyRange::prefix("jobs/"), Default::default()).await.unwrap();
            assert!(matches!(client.feed("count", "jobs/").await, Err(Error::Compacted)), "with {flags:?}");

            client.delete_feed("count").await.unwrap();
            let mut feed = client.feed("count", "jobs/").await.unwrap();
            set(&client, "jobs/new", "").await;
            assert_eq!(feed.next().await.unwrap().events[0].key, "jobs/new");
        }
    })
    .await;
}

/// The new feed has the same name, and its bookmark has the same id.
#[tokio::test]
async fn an_old_copy_does_not_join_a_feed_after_a_restore() {
    run(Program::daymark(), async |program| {
        let mut cluster = members(&program, 1).start();
        let client = cluster.client();
        let mut old = client.feed("count", "jobs/").await.unwrap();
        set(&client, "jobs/handled", "").await;
        count(&mut old, &client).await.unwrap();
        let snapshot = cluster.data_dir(0).with_extension("db").display().to_string();
        daymark(&["snapshot", "save", &snapshot, "--endpoints", &cluster.endpoint(0)]).run().expect(0, &[]);
        restore(&mut cluster, &snapshot, &[]).await;
        set(&client, "other", "").await;
        client.delete_feed("count").await.unwrap();
        client.feed("count", "jobs/").await.unwrap();
        assert!(matches!(old.next().await, Err(Error::Compacted)));
    })
    .await;
}

#[tokio::test]
async fn a_change_is_in_the_first_list_or_in_a_batch() {
    run(Program::daymark(), async |program| {
        let cluster = members(&program, 1).start();
        let team = cluster.client().namespace("team/");
        set(&team, "jobs/before", "").await;
        let mut feed = team.feed("count", "").await.unwrap();
        set(&team, "jobs/between", "").await;
        // The consumer fails before it has handled its list, and the history is compacted meanwhile.
        let unhandled = feed.start().await.unwrap().expect("the feed is new");
        drop(feed);
        cluster.client().kv().compact(set(&team, "jobs/away", "").await, true).await.unwrap();

        let mut feed = team.feed("count", "").await.unwrap();
        let start = feed.start().await.unwrap().expect("the list is still missing");
        let listed: Vec<_> = start.entries.iter().map(|entry| entry.key.name()).collect();
        assert_eq!(listed, ["away", "before", "between"]);
        let after = set(&team, "jobs/after", "").await;
        start.done().await.unwrap();
        assert!(matches!(unhandled.done().await, Err(Error::Conflict(_))));
        for feed in [&mut team.feed("count", "").await.unwrap(), &mut feed] {
            assert!(feed.start().await.unwrap().is_none());
            let events = feed.next().await.unwrap().events;
            assert_eq!(events.iter().map(|event| event.revision).collect::<Vec<_>>(), [after]);
        }
    })
    .await;
}

#[tokio::test]
async fn the_position_takes_no_lease_of_the_consumer() {
    run(Program::daymark(), async |program| {
        let cluster = members(&program, 1).start();
        let client = cluster.client();
        let (mut feed, session) = (client.feed("claim", "jobs/").await.unwrap(), client.session(LONG).await.unwrap());
        set(&client, "jobs/1", "").await;
        feed.next().await.unwrap().done().and(client.put("claims/1", "")).lease(&session).await.unwrap();
        session.close().await.unwrap();
        assert!(pairs(&client, "claims/").await.is_empty());
        set(&client, "jobs/2", "").await;
        assert_eq!(feed.next().await.unwrap().events[0].key, "jobs/2");
    })
    .await;
}
