//! Bookmarks that begin in the past. `DAYMARK_PAST_REVISIONS` sets how far the long start goes back.

use std::{cell::Cell, time::Instant};

use daymark_api::mvccpb::Event;
use daymark_client::{
    Client, Config, KeyRange,
    bookmark::{BookmarkOptions, Lag, State, must_list_again},
    kv::PutOptions,
    txn::{Op, Txn},
    watch::{Update, WatchOptions},
};
use daymark_tests::{cluster::Cluster, setting};
use futures_util::{StreamExt, stream};

use super::{WAIT_MAX, compact_all, missed, put, revisions, start};

/// The events that an ordinary watch of `jobs/` gets from `first` on. The last one must have the revision `last`.
async fn watched(client: &Client, first: i64, last: i64) -> Vec<Event> {
    let options = WatchOptions { start_revision: first, prev_kv: true, ..Default::default() };
    let mut watcher = client.watch().start(KeyRange::prefix("jobs/"), options).await.expect("a watch");
    let mut all = Vec::new();
    while watcher.next_revision() <= last {
        if let Some(Update::Events(events)) = watcher.next().await.expect("events") {
            all.extend(events);
        }
    }
    all
}

#[tokio::test]
async fn a_long_past_is_adopted_under_writes_on_every_member() {
    let cluster = Cluster::builder(3).relays().start();
    let connect = |place| {
        let config = Config { request_timeout: Some(WAIT_MAX), ..Config::new([cluster.endpoint(place)]) };
        Client::new(config).expect("an endpoint")
    };
    let (client, first) = (connect(0), 10);
    let write = async |number: u64| {
        // Some stretches are dense, some have large values, and some have nothing of the range.
        let (prefix, keys, bytes) =
            [("jobs", 50, 1), ("other", 1, 20_000), ("jobs", 1, 20_000)][number as usize / 200 % 3];
        let put = |key| Op::put(format!("{prefix}/{key}"), vec![number as u8; bytes], PutOptions::default());
        client.kv().txn(Txn::new().then((0..keys).map(put))).await.expect("written");
    };
    stream::iter(0..setting("DAYMARK_PAST_REVISIONS", 600)).for_each_concurrent(16, write).await;
    client.kv().delete(KeyRange::prefix("jobs/")).await.expect("deleted");
    let (bookmarks, is_created) = (connect(1).bookmarks(), Cell::new(false));
    let create = async {
        let (options, begun) = (BookmarkOptions { prev_kv: true, ..Default::default() }, Instant::now());
        let created = bookmarks.create_from("one", KeyRange::prefix("jobs/"), options, first).await.expect("created");
        println!("{:?} in {:?}", created.lag, begun.elapsed());
        is_created.set(true);
        created
    };
    let write = async {
        let (mut last, mut slowest) = (0, Default::default());
        while last == 0 || !is_created.get() {
            let begun = Instant::now();
            last = put(&client, "jobs/meanwhile", "").await;
            slowest = begun.elapsed().max(slowest);
        }
        println!("the slowest put meanwhile took {slowest:?}");
        last
    };
    let (bookmark, last) = tokio::join!(create, write);
    assert_eq!((bookmark.state(), bookmark.revision), (State::Active, first - 1));
    let expected = watched(&client, first, last).await;
    compact_all(&client).await;
    for place in 0..3 {
        assert!(missed(&mut connect(place).bookmarks().watch(&bookmark)).await == expected, "member {place}");
    }
    assert_eq!(bookmarks.advance(&bookmark, last).await.expect("advanced").lag, Some(Lag::default()));
}

#[tokio::test]
async fn a_list_before_the_creation_leaves_no_gap() {
    let (_server, client) = start();
    let bookmarks = client.bookmarks();
    let listed = put(&client, "a", "listed").await;
    let between = put(&client, "a", "between").await;
    let bookmark = bookmarks.create("one", "a", Default::default()).await.expect("created");
    let too_late = bookmarks.create("two", "a", Default::default()).await.expect("created");
    let after = put(&client, "a", "after").await;
    assert_eq!(bookmarks.advance(&bookmark, listed).await.expect("advanced").state(), State::Active);
    assert_eq!(revisions(&missed(&mut bookmarks.watch(&bookmark)).await), [between, after]);
    compact_all(&client).await;
    assert!(bookmarks.advance(&too_late, listed).await.is_err_and(|error| must_list_again(&error)));
}

#[tokio::test]
async fn a_start_that_cannot_be_kept_is_refused() {
    let (_server, client) = start();
    let bookmarks = client.bookmarks();
    let mut written = Vec::new();
    for _ in 0..5 {
        written.push(put(&client, "a", "").await);
    }
    client.kv().compact(written[1], true).await.expect("compacted");
    let create = async |start_revision, revisions| {
        let options = BookmarkOptions { max_lag: Lag { revisions, ..Default::default() }, ..Default::default() };
        bookmarks.create_from("one", "a", options, start_revision).await
    };
    for (start_revision, lag_max, reason) in
        [(written[1], 0, "compacted"), (written[4] + 2, 0, "future"), (written[2], 2, "exceed the maximum lag")]
    {
        let refused = create(start_revision, lag_max).await.expect_err(reason);
        assert!(refused.to_string().contains(reason) && must_list_again(&refused), "{refused}");
        assert_eq!(bookmarks.list().await.expect("listed"), [], "{reason}");
    }
    assert!(create(-1, 0).await.is_err_and(|error| error.to_string().contains("not negative")));
    let bookmark = create(written[2], 3).await.expect("it just fits");
    let again = create(written[3], 3).await.expect("the consumer has gone on");
    assert_eq!((again.id, again.revision), (bookmark.id, written[2]));
    assert!(create(written[2], 3).await.is_err_and(|error| error.to_string().contains("has advanced beyond")));
    assert_eq!(revisions(&missed(&mut bookmarks.watch(&bookmark)).await), written[3..]);
}
