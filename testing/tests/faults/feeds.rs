//! Feeds with large values, and with a bookmark that others have touched.

use daymark_client::{
    Error, KeyRange,
    bookmark::{BookmarkOptions, Lag},
};
use daymark_testing::Server;

use crate::run;

#[tokio::test]
async fn a_feed_reports_events_that_others_acknowledged() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        let bookmarks = client.bookmarks();
        for (name, prefix) in [("put", "jobs/"), ("delete", "jobs/"), ("compacted", "jobs/"), ("all", "")] {
            client.feed(name, prefix).await.unwrap();
            let bookmark = bookmarks.get(name).await.unwrap();
            // Acknowledging only handled events and positions is harmless.
            for _ in 0..2 {
                client.put("jobs/1", "handled").await.unwrap();
                let batch = client.feed(name, prefix).await.unwrap().next().await.unwrap();
                bookmarks.advance(&bookmark, batch.done().await.unwrap().revision).await.unwrap();
            }
            let missed = if name == "delete" { client.delete("jobs/1") } else { client.put("jobs/1", "missed") };
            bookmarks.advance(&bookmark, missed.await.unwrap().revision).await.unwrap();
            client.put("jobs/2", "later").await.unwrap();
            if name == "compacted" {
                server.compact().await.unwrap();
            }
            let mut feed = client.feed(name, prefix).await.unwrap();
            assert!(matches!(feed.next().await, Err(Error::Compacted)), "{name}");
        }
    })
    .await;
}

#[tokio::test]
async fn the_member_knows_each_acknowledged_event() {
    run(async {
        let server = Server::start().await.unwrap();
        let bookmarks = server.client().bookmarks();
        // With the empty prefix, the feed's own position is in its range.
        for (name, prefix, batches) in [("part", "jobs/", 1), ("all", "jobs/", 2), ("part", "", 1), ("all", "", 2)] {
            let namespace = format!("{}-{name}/", prefix.len());
            let team = server.client().namespace(&namespace);
            (0..40)
                .map(|job| team.put(format!("jobs/{job}"), ""))
                .reduce(|all, put| all.and(put))
                .unwrap()
                .await
                .unwrap();
            let mut feed = team.feed(name, prefix).await.unwrap();
            team.delete_prefix("jobs/").await.unwrap();
            for _ in 0..batches {
                feed.next().await.unwrap().done().await.unwrap();
            }
            drop(feed);
            // A feed of 0.6.0 has stored the number of the last event instead.
            let position = team.get(format!(".feed/{name}")).await.unwrap().unwrap();
            let old = String::from_utf8_lossy(&position.value).replace(&u64::MAX.to_string(), "40");
            let revision = team.put(&position.key, old).await.unwrap().revision;
            bookmarks.advance(&bookmarks.get(&format!("{namespace}{name}")).await.unwrap(), revision).await.unwrap();
            team.put("jobs/later", "").await.unwrap();
            server.compact().await.unwrap();
            match team.feed(name, prefix).await.unwrap().next().await {
                Ok(batch) => assert!(name == "all" && batch.events[0].key == "jobs/later", "{namespace}"),
                Err(error) => assert!(name == "part" && matches!(error, Error::Compacted), "{namespace}: {error}"),
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_late_recovery_leaves_the_new_feed_alone() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        let late = daymark_client::Client::new(daymark_client::Config::new(client.endpoints())).unwrap();
        let options = BookmarkOptions { max_lag: Lag { revisions: 1, ..Lag::default() }, ..Default::default() };
        client.bookmarks().create("one", KeyRange::prefix("jobs/"), options).await.unwrap();
        let mut old = late.feed("one", "jobs/").await.unwrap();
        for _ in 0..2 {
            client.put("jobs/1", "missed").await.unwrap();
        }
        assert!(matches!(old.next().await, Err(Error::Compacted)));
        assert!(matches!(client.feed("one", "jobs/").await, Err(Error::Compacted)));
        assert!(client.recover_feed("one").await.unwrap());
        let mut feed = client.feed("one", "jobs/").await.unwrap();
        feed.start().await.unwrap().expect("it begins again").done().await.unwrap();

        assert!(!late.recover_feed("one").await.unwrap());
        late.delete_feed("one").await.unwrap();
        client.delete("jobs/1").await.unwrap();
        assert!(feed.next().await.unwrap().events[0].entry.is_none());
        assert_eq!(client.bookmarks().get("one").await.unwrap().max_lag.unwrap().revisions, 1);
    })
    .await;
}

#[tokio::test]
async fn a_feed_keeps_the_options_of_its_bookmark() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        let max_lag = Lag { bytes: 1 << 30, ..Lag::default() };
        let options = BookmarkOptions { prev_kv: true, max_lag, ..Default::default() };
        client.bookmarks().create("one", KeyRange::prefix("jobs/"), options).await.unwrap();
        client.feed("one", "jobs/").await.unwrap();
        assert_eq!(client.bookmarks().get("one").await.unwrap().max_lag, Some(max_lag));
    })
    .await;
}

#[tokio::test]
async fn large_values_make_small_batches() {
    run(async {
        let server = Server::start().await.unwrap();
        let client = server.client();
        let mut feed = client.feed("one", "jobs/").await.unwrap();
        let put = |key: &str| client.put(key, vec![7; 300_000]);
        put("jobs/1").and(put("jobs/2")).await.unwrap();
        assert_eq!(feed.next().await.unwrap().events.len(), 1);
    })
    .await;
}
