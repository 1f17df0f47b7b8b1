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
