//! The options of a bookmark's watch: fragments, progress responses and a peek.

use std::time::Duration;

use daymark_api::{
    daymark::v1::{WatchRequest, WatchStart, bookmarks_client::BookmarksClient, watch_request::Request},
    etcdserverpb::WatchResponse,
};
use daymark_client::{
    KeyRange,
    bookmark::{BookmarkOptions, State},
    watch::Update,
};
use daymark_tests::process::Server;
use futures_util::stream;
use tokio::time::timeout;
use tonic::{Streaming, transport::Endpoint};

use super::{WAIT_MAX, missed, next, put, revisions, start};

/// Watches with the generated client, which accepts messages of up to 4 MiB, as most clients of gRPC do.
async fn watch(server: &Server, start: WatchStart) -> Streaming<WatchResponse> {
    let endpoint = Endpoint::from_shared(format!("http://{}", server.endpoint())).expect("a URL");
    let mut client = BookmarksClient::new(endpoint.connect().await.expect("a connection"));
    let requests = stream::iter([WatchRequest { request: Some(Request::Start(start)) }]);
    let mut responses = client.watch(requests).await.expect("a stream").into_inner();
    assert!(receive(&mut responses).await.is_some_and(|first| first.created));
    responses
}

async fn receive(responses: &mut Streaming<WatchResponse>) -> Option<WatchResponse> {
    timeout(WAIT_MAX, responses.message()).await.expect("in time").expect("a response")
}

#[tokio::test]
async fn a_large_revision_comes_in_fragments() {
    let (server, client) = start();
    for number in 0..12 {
        put(&client, &format!("a{number}"), &"v".repeat(500_000)).await;
    }
    let options = BookmarkOptions { prev_kv: true, ..Default::default() };
    let bookmark = client.bookmarks().create("one", KeyRange::prefix("a"), options).await.expect("created");
    let start = WatchStart { name: "one".into(), fragment: true, ..Default::default() };
    let mut live = watch(&server, start.clone()).await;
    assert!(receive(&mut live).await.is_some_and(|caught_up| caught_up.events.is_empty()));
    client.kv().delete(KeyRange::prefix("a")).await.expect("deleted");
    let Ok(Update::Events(whole)) = next(&mut client.bookmarks().watch(&bookmark)).await else { panic!("events") };
    assert_eq!(whole.len(), 12);
    for mut responses in [live, watch(&server, start).await] {
        let (mut events, mut has_more) = (Vec::new(), true);
        while has_more {
            let response = receive(&mut responses).await.expect("a fragment");
            has_more = response.fragment;
            events.extend(response.events);
        }
        assert!(events == whole);
    }
}

#[tokio::test]
async fn a_quiet_range_gets_progress() {
    let (_server, client) = start();
    let bookmark = client.bookmarks().create("one", "a", Default::default()).await.expect("created");
    let mut watcher = client.bookmarks().watch(&bookmark).with_progress(Duration::from_millis(1));
    missed(&mut watcher).await;
    for _ in 0..2 {
        let written = [put(&client, "a", "").await, put(&client, "other", "").await];
        let mut events = Vec::new();
        while watcher.revision() < written[1] {
            events.extend(missed(&mut watcher).await);
        }
        assert_eq!(revisions(&events), written[..1]);
    }
}

#[tokio::test]
async fn a_peek_ends_and_leaves_the_events() {
    let (server, client) = start();
    let bookmark = client.bookmarks().create("one", "a", Default::default()).await.expect("created");
    let written = [put(&client, "a", "").await, put(&client, "a", "").await];
    let mut responses = watch(&server, WatchStart { name: "one".into(), peek: true, ..Default::default() }).await;
    let mut events = Vec::new();
    while let Some(response) = receive(&mut responses).await {
        events.extend(response.events);
    }
    assert_eq!(revisions(&events), written);
    let mut waiting = client.bookmarks().peek(&bookmark);
    assert_eq!(waiting.next().await.expect("events"), Some(events));
    for _ in 0..2 {
        assert_eq!(waiting.next().await.expect("the end"), None);
    }
    let after = client.bookmarks().get("one").await.expect("found");
    assert_eq!((after.state(), after.revision), (State::New, bookmark.revision));
}
