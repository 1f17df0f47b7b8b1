//! Named bookmarks as their users meet them: through the client library, the command line and JSON, across restarts,
//! compactions and faults.

mod faults;
mod past;
mod streams;

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Stdio,
    time::{Duration, Instant},
};

use daymark_api::{
    etcdserverpb::{AlarmMember, AlarmType},
    mvccpb::Event,
};
use daymark_client::{
    Client, ClientError, Config, KeyRange,
    auth::Access,
    bookmark::{BookmarkOptions, BookmarkWatcher, Lag, Origin, State, must_list_again},
    kv::PutOptions,
    txn::{Op, Txn},
    watch::{Update, WatchOptions},
};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    process::{Program, Server, http_get},
    wait::eventually_async,
};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

/// A test that waits this long hangs.
const WAIT_MAX: Duration = Duration::from_secs(60);

fn start() -> (Server, Client) {
    let server = Server::start(&Program::daymark(), &[]);
    let client = Client::new(Config::new([server.endpoint()])).expect("an endpoint");
    (server, client)
}

async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let answer = client.kv().put(key.to_owned(), value.to_owned()).await.expect("a healthy cluster");
    answer.header.expect("a header").revision
}

async fn compact_all(client: &Client) {
    client.kv().compact(put(client, "other", "").await, true).await.expect("a healthy cluster");
}

async fn next(watcher: &mut BookmarkWatcher) -> Result<Update, ClientError> {
    timeout(WAIT_MAX, watcher.next()).await.expect("an update or an error")
}

/// The events until the watcher has caught up.
async fn missed(watcher: &mut BookmarkWatcher) -> Vec<Event> {
    let mut all = Vec::new();
    while let Update::Events(events) = next(watcher).await.expect("a live bookmark") {
        all.extend(events);
    }
    all
}

fn revisions(events: &[Event]) -> Vec<i64> {
    events.iter().map(|event| event.kv.as_ref().expect("a pair").mod_revision).collect()
}

fn origin(owner: &str, id: i64) -> Origin {
    let mut origin = Origin::default();
    (origin.owner, origin.id) = (owner.to_owned(), id);
    origin
}

#[tokio::test]
async fn a_thousand_consumers_resume_after_restart_and_compaction() {
    const CONSUMERS: usize = 1000;
    const ROUNDS: usize = 100;
    let mut cluster = Cluster::builder(3).relays().start();
    let config = Config { request_timeout: Some(WAIT_MAX), ..Config::new(cluster.endpoints()) };
    let client = Client::new(config.clone()).expect("endpoints");
    let bookmarks = client.bookmarks();
    let create = async |number| {
        let range = KeyRange::prefix(format!("{number}/"));
        bookmarks.create(&format!("consumer {number}"), range, Default::default()).await.expect("created")
    };
    create(0).await;
    let created = join_all((0..CONSUMERS).map(create)).await;
    let mut written = vec![Vec::new(); CONSUMERS];
    for round in 0..ROUNDS {
        for (part, written) in written.chunks_mut(100).enumerate() {
            let put =
                |number| Op::put(format!("{}/{}", part * 100 + number, round % 7), "value", PutOptions::default());
            let answer = client.kv().txn(Txn::new().then((0..100).map(put))).await.expect("written");
            written.iter_mut().for_each(|written| written.push(answer.header.expect("a header").revision));
        }
    }
    compact_all(&client).await;
    (0..3).for_each(|place| cluster.kill(place));
    (0..3).for_each(|place| cluster.spawn(place));
    for place in 0..3 {
        cluster.wait_healthy_async(place, WAIT_MAX).await;
    }
    let client = Client::new(config).expect("endpoints");
    compact_all(&client).await;
    let begun = Instant::now();
    let resume = async |bookmark| revisions(&missed(&mut client.bookmarks().watch(bookmark)).await);
    assert!(join_all(created.iter().map(resume)).await == written);
    println!("{CONSUMERS} consumers got {ROUNDS} events each in {:?}", begun.elapsed());
}

#[tokio::test]
async fn a_member_serves_bookmarks_that_it_got_in_a_snapshot() {
    let mut cluster = Cluster::builder(3).relays().start();
    let client = Client::new(Config::new([cluster.endpoint(0)])).expect("an endpoint");
    let bookmark = client.bookmarks().create("one", "a", Default::default()).await.expect("created");
    let mut written = vec![put(&client, "a", "before").await];
    compact_all(&client).await;
    // A member releases its log when it stops.
    for place in 0..3 {
        cluster.terminate_async(place).await;
        cluster.spawn(place);
        cluster.wait_healthy_async(place, WAIT_MAX).await;
    }
    cluster.kill(2);
    cluster.wait_leader().await;
    cluster.replace(2).await;
    cluster.wait_healthy_async(2, WAIT_MAX).await;
    let (_, metrics) =
        http_get(cluster.endpoint(2).rsplit_once(':').expect("a port").1.parse().expect("a port"), "/metrics")
            .expect("metrics");
    assert!(metrics.contains("etcd_network_snapshot_receive_success"), "no snapshot: {}", cluster.log_tail(2));
    let client = Client::new(Config::new([cluster.endpoint(2)])).expect("an endpoint");
    written.push(put(&client, "a", "after").await);
    assert_eq!(revisions(&missed(&mut client.bookmarks().watch(&bookmark)).await), written);
}

#[tokio::test]
async fn acknowledged_events_are_not_sent_again() {
    let (_server, client) = start();
    let bookmarks = client.bookmarks();
    let bookmark = bookmarks.create("one", KeyRange::prefix("a"), Default::default()).await.expect("created");
    let mut watcher = bookmarks.watch(&bookmark);
    assert_eq!((bookmark.state(), missed(&mut watcher).await), (State::New, Vec::new()));
    let first = put(&client, "a1", "").await;
    assert!(matches!(next(&mut watcher).await, Ok(Update::Events(events)) if revisions(&events) == [first]));
    watcher.acknowledge();
    eventually_async("advanced", async || bookmarks.get("one").await.expect("found").revision == first).await;
    let later = [put(&client, "a2", "").await, put(&client, "a3", "").await];
    let found = bookmarks.create("one", KeyRange::prefix("a"), Default::default()).await.expect("found");
    assert_eq!((found.state(), found.id, found.lag.map(|lag| lag.revisions)), (State::Active, bookmark.id, Some(2)));
    assert_eq!(revisions(&missed(&mut bookmarks.watch(&found)).await), later);
    assert_eq!(revisions(&missed(&mut bookmarks.watch_from(&found, later[1])).await), later[1..]);
    for gone in [first, later[1] + 2] {
        assert!(must_list_again(&next(&mut bookmarks.watch_from(&found, gone)).await.expect_err("not kept")));
    }
}

#[tokio::test]
async fn a_consumer_resumes_under_the_alarm_nospace() {
    let (_server, client) = start();
    let bookmarks = client.bookmarks();
    let bounded =
        |revisions| BookmarkOptions { max_lag: Lag { revisions, ..Default::default() }, ..Default::default() };
    let created = bookmarks.create("one", "a", bounded(10)).await.expect("created");
    bookmarks.create("lost", "a", bounded(1)).await.expect("created");
    let written = [put(&client, "a", "1").await, put(&client, "a", "2").await];
    let member_id = client.kv().get("a").await.expect("read").header.expect("a header").member_id;
    let alarm = AlarmMember { member_id, alarm: AlarmType::Nospace.into() };
    client.maintenance().alarm_activate(alarm).await.expect("raised");
    for name in ["new", "lost"] {
        let refused = bookmarks.create(name, "a", bounded(10)).await.expect_err("it adds data");
        assert!(refused.to_string().contains("database space exceeded"), "{name}: {refused}");
    }
    let found = bookmarks.create("one", "a", bounded(20)).await.expect("it adds nothing");
    assert_eq!((found.id, found.max_lag.map(|lag| lag.revisions)), (created.id, Some(20)));
    let mut watcher = bookmarks.watch(&found);
    assert_eq!(revisions(&missed(&mut watcher).await), written);
    watcher.acknowledge();
    eventually_async("advanced", async || bookmarks.get("one").await.expect("found").revision == written[1]).await;
}

#[tokio::test]
async fn a_slow_consumer_outlives_compactions() {
    let (_server, client) = start();
    let options = BookmarkOptions { prev_kv: true, ..Default::default() };
    let mut watcher = client.bookmarks().watch(&client.bookmarks().create("one", "a", options).await.expect("created"));
    let mut plain = client.watch().start("a", WatchOptions::default()).await.expect("a watch");
    missed(&mut watcher).await;
    let mut written = Vec::new();
    for _ in 0..200 {
        written.push(put(&client, "a", &"v".repeat(100_000)).await);
    }
    compact_all(&client).await;
    // A member keeps compacted history until its watchers have read nothing for ten seconds. Asking would be reading.
    sleep(Duration::from_secs(25)).await;
    let mut events = Vec::new();
    while events.len() < written.len() {
        let Ok(Update::Events(more)) = next(&mut watcher).await else { panic!("more events") };
        events.extend(more);
    }
    assert_eq!(revisions(&events), written);
    assert!(events[1..].iter().all(|event| event.prev_kv.is_some()));
    let ended = async { while plain.next().await.is_ok() {} };
    timeout(WAIT_MAX, ended).await.expect("the control: a plain watcher is compacted");
}

#[tokio::test]
async fn a_watching_consumer_learns_that_its_bookmark_has_ended() {
    let (_server, client) = start();
    let (bookmarks, lease) = (client.bookmarks(), client.lease().grant(600, 0).await.expect("a lease").id);
    let bounded = |max_lag| BookmarkOptions { max_lag, ..Default::default() };
    let mut watchers = Vec::new();
    for (name, options) in [
        ("bytes", bounded(Lag { bytes: 1, ..Default::default() })),
        ("deleted", BookmarkOptions::default()),
        ("leased", BookmarkOptions { lease, ..Default::default() }),
        ("revisions", bounded(Lag { revisions: 1, ..Default::default() })),
        ("seconds", bounded(Lag { seconds: 1, ..Default::default() })),
    ] {
        watchers.push(bookmarks.watch(&bookmarks.create(name, "a", options).await.expect("created")));
        missed(watchers.last_mut().expect("it was added")).await;
    }
    for _ in 0..2 {
        put(&client, "a", "").await;
    }
    bookmarks.delete("deleted").await.expect("deleted");
    client.lease().revoke(lease).await.expect("revoked");
    for watcher in &mut watchers {
        let error = loop {
            if let Err(error) = next(watcher).await {
                break error;
            }
        };
        assert!(must_list_again(&error), "{error}");
    }
    let lost = bookmarks.list().await.expect("listed");
    assert_eq!(lost.len(), 3);
    assert!(lost.iter().all(|lost| lost.state() == State::Lost && lost.lost_reason.ends_with(&lost.name)), "{lost:?}");
}

#[tokio::test]
async fn only_the_owner_and_root_use_a_bookmark() {
    let (server, open) = start();
    let (auth, jobs) = (open.auth(), || KeyRange::prefix("jobs/"));
    let shared = open.bookmarks().create("shared", jobs(), Default::default()).await.expect("created");
    auth.role_add("reader").await.expect("added");
    auth.role_grant_permission("reader", Access::Read, jobs()).await.expect("granted");
    for (user, role) in [("root", "root"), ("ann", "reader"), ("bob", "reader")] {
        auth.user_add(user, "secret").await.expect("added");
        auth.user_grant_role(user, role).await.expect("granted");
    }
    auth.enable().await.expect("enabled");
    let login = |user| Client::new(Config::new([server.endpoint()]).with_user(user, "secret")).expect("an endpoint");
    let [root, ann, bob] = ["root", "ann", "bob"].map(login);
    let options = BookmarkOptions { lease: ann.lease().grant(600, 0).await.expect("a lease").id, ..Default::default() };
    let own = ann.bookmarks().create("own", jobs(), options).await.expect("created");
    let revision = put(&root, "jobs/1", "").await;
    let others = bob.bookmarks();
    for refused in [
        others.create("all", KeyRange::All, Default::default()).await.map(drop),
        others.create("own", jobs(), Default::default()).await.map(drop),
        others.get("own").await.map(drop),
        others.create_from("all", KeyRange::All, Default::default(), 2).await.map(drop),
        others.create_with("other", jobs(), Default::default(), origin("ann", 0)).await.map(drop),
        others.create_with("other", jobs(), Default::default(), origin("", 7)).await.map(drop),
        others.peek(&own).next().await.map(drop),
        ann.bookmarks().rewind(&own, 1).await.map(drop),
        others.advance(&own, revision).await.map(drop),
        next(&mut others.watch(&own)).await.map(drop),
        others.delete("own").await,
        bob.lease().revoke(own.lease).await.map(drop),
    ] {
        assert!(refused.expect_err("denied").to_string().contains("permission denied"));
    }
    assert!(next(&mut open.bookmarks().watch(&shared)).await.is_err() && open.bookmarks().list().await.is_err());
    let mut watching = ann.bookmarks().watch(&own);
    missed(&mut watching).await;
    for (client, visible) in [(&root, 1), (&bob, 0)] {
        assert_eq!(client.bookmarks().consumers().await.expect("listed").consumers.len(), visible);
    }
    for (client, visible) in [(&root, 2), (&ann, 2), (&bob, 1)] {
        assert_eq!(client.bookmarks().list().await.expect("listed").len(), visible);
    }
    assert_eq!(revisions(&missed(&mut ann.bookmarks().watch(&own)).await), [revision]);
    let given = root.bookmarks().create_with("given", jobs(), Default::default(), origin("bob", 0)).await;
    others.advance(&given.expect("created"), revision - 1).await.expect("the owner moves it back");
    let copied = root.bookmarks().create_with("copied", jobs(), Default::default(), origin("", 7)).await;
    assert_eq!(copied.map(|copied| (copied.id, copied.owner)).expect("created"), (7, String::new()));
    root.auth().user_revoke_role("ann", "reader").await.expect("revoked");
    assert!(next(&mut ann.bookmarks().watch(&own)).await.is_err());
    root.bookmarks().delete("own").await.expect("deleted");
}

/// Runs `daymark bookmark`. Returns what it has printed, or its error.
fn command(server: &Server, line: &str) -> Result<String, String> {
    let mut command = daymark(&["bookmark"]);
    command.args(line.split(' ')).env("ETCDCTL_ENDPOINTS", server.endpoint());
    let outcome = command.arg("--command-timeout=1m").run();
    if outcome.code == Some(0) { Ok(outcome.stdout) } else { Err(outcome.stderr) }
}

#[tokio::test]
async fn the_timeout_ends_a_watch_whose_output_is_not_read() {
    let (server, client) = start();
    command(&server, "create scheduler jobs/ --prefix").expect("created");
    // More than a pipe holds.
    put(&client, "jobs/1", &"v".repeat(1_200_000)).await;
    let mut watch = daymark(&["bookmark", "watch", "scheduler", "--command-timeout=2s"]);
    watch.env("ETCDCTL_ENDPOINTS", server.endpoint());
    let mut child = watch.stdout(Stdio::piped()).spawn().expect("it starts");
    let begun = Instant::now();
    while child.try_wait().expect("a child").is_none() && begun.elapsed() < WAIT_MAX {
        sleep(Duration::from_millis(50)).await;
    }
    let _ = child.kill();
    assert_eq!(child.wait().expect("it ends").code(), Some(1));
}

/// Posts JSON, and reads until the answer contains `expected`.
fn post(server: &Server, path: &str, body: &str, expected: &str) {
    let mut stream = TcpStream::connect(server.endpoint()).expect("a connection");
    stream.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let head =
        format!("POST /v3/bookmark/{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all([head, body.to_owned()].concat().as_bytes()).expect("sent");
    let (mut answer, mut piece) = (String::new(), [0; 4096]);
    while !answer.contains(expected) {
        let length = stream.read(&mut piece).unwrap_or(0);
        assert!(length > 0, "{path}: no {expected} in {answer}");
        answer += &String::from_utf8_lossy(&piece[..length]);
    }
}

#[tokio::test]
async fn every_method_has_a_json_form() {
    let (server, client) = start();
    post(&server, "create", r#"{"name": "one", "key": "YQ==", "max_lag": {"seconds": 600}}"#, r#""revision":"1""#);
    put(&client, "a", "b").await;
    post(&server, "watch", r#"{"start": {"name": "one"}}"#, r#""value":"Yg==""#);
    post(&server, "watch", r#"{"acknowledge": 2}"#, "the first request of a watch");
    post(&server, "advance", r#"{"name": "one", "revision": 2}"#, r#""state":"ACTIVE""#);
    post(&server, "create", r#"{"name": "two", "key": "YQ==", "start_revision": 2}"#, r#""state":"ACTIVE""#);
    post(&server, "watch", r#"{"start": {"name": "two", "peek": true, "fragment": true}}"#, "\r\n0\r\n\r\n");
    post(&server, "watch", r#"{"start": {"name": "two", "peek": true}}"#, r#""value":"Yg==""#);
    post(&server, "create", r#"{"name": "three", "key": "YQ=="}"#, r#""revision":"2""#);
    post(&server, "rewind", r#"{"name": "three", "revision": 1}"#, r#""revisions":"1""#);
    post(&server, "check", r#"{"name": "one", "revision": 2}"#, r#""verdict":"SKIPPED""#);
    post(&server, "consumers", "{}", "200 OK");
    post(&server, "list", "{}", r#""name":"one""#);
    post(&server, "delete", r#"{"name": "one"}"#, "200 OK");
    post(&server, "delete", r#"{"name": "one"}"#, "404 Not Found");
}

/// This is what the watch cache of a Kubernetes API server does before a consistent list.
#[tokio::test]
async fn a_linearizable_read_brings_progress_unasked() {
    let server = Server::start(&Program::daymark(), &[]);
    let config = Config { watch_progress_interval: 2 * WAIT_MAX, ..Config::new([server.endpoint()]) };
    let client = Client::new(config).expect("an endpoint");
    let options = WatchOptions { progress_notify: true, ..Default::default() };
    let mut watcher = client.watch().start(KeyRange::prefix("/registry/pods/"), options).await.expect("a watch");
    // Only a stream that has once asked for progress gets it unasked.
    watcher.request_progress().await;
    let asked = timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("no error");
    assert!(matches!(asked, Some(Update::Progress(_))), "{asked:?}");
    let revision = put(&client, "/registry/nodes/1", "").await;
    client.kv().get("/registry/pods").await.expect("read");
    assert_eq!(
        timeout(WAIT_MAX, watcher.next()).await.expect("in time").expect("no error"),
        Some(Update::Progress(revision))
    );
}
