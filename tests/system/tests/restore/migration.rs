//! `daymark migrate` under load, and `daymark mirror`. `DAYMARK_MIGRATION_KEYS` and `DAYMARK_MIGRATION_RATE` set the size
//! of the store and the writes of a second.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use daymark_api::mvccpb::Event;
use daymark_client::auth::Access;
use daymark_client::bookmark::{Bookmark, BookmarkOptions, Lag, Origin, must_list_again};
use daymark_client::kv::{DeleteOptions, PutOptions};
use daymark_client::txn::{Op, Txn};
use daymark_client::{Client, ClientError, Config, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Dialect, Program, Server};
use daymark_tests::wire::runtime;
use daymark_tests::{etcd, setting, skip};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use tokio::time::{interval, sleep};

use super::path;
use super::running::{client, events, is_fenced, is_frozen, keys, revision, run};

const WRITERS: u64 = 20;
const FLAGS: [&str; 2] = ["--quota-backend-bytes=8000000000", "--bcrypt-cost=4"];

/// Restores the directory of a member, with the tool of its own program.
async fn restore(program: &Program, file: &Path, server: &Server) {
    let peer = format!("http://{}", server.peer_endpoint());
    let mut tool = if program.dialect == Dialect::Daymark { daymark(&[]) } else { Command::new(etcd::tool("etcdutl")) };
    tool.args(["snapshot", "restore", path(file), "--data-dir", path(server.data_dir())]);
    tool.args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")]);
    run(&mut tool).await.expect("restored");
}

/// A Daymark that has moved answers no client. This starts a copy of what it holds. `flags` are for the snapshot.
async fn copy_of_moved(old: &Server, dir: &Path, flags: &[&str]) -> Server {
    let (file, copy) = (dir.join("moved.db"), Server::prepare(&Program::daymark(), &dir.join("moved"), &FLAGS));
    run(daymark(&["snapshot", "save", path(&file), "--endpoints", &old.endpoint()]).args(flags)).await.expect("saved");
    restore(&Program::daymark(), &file, &copy).await;
    start(copy).await
}

/// Checks that `new` has all events of the Daymark `old`, which has moved.
async fn assert_same_history(old: &Server, new: &Client) {
    let dir = tempfile::tempdir().expect("a directory");
    let copy = copy_of_moved(old, dir.path(), &[]).await;
    let (old, last) = (client(&copy), revision(&client(&copy)).await);
    assert_eq!(events(new, 2, last).await, events(&old, 2, last).await);
}

/// Starts a member while the writers go on.
async fn start(mut server: Server) -> Server {
    let start = move || {
        server.restart();
        server
    };
    tokio::task::spawn_blocking(start).await.expect("it starts")
}

async fn put_many(client: &Client, count: u64, put: impl Fn(u64) -> Op) {
    let txn = |first| Txn::new().then((first..count.min(first + 100)).map(&put));
    let send = async |first| drop(client.kv().txn(txn(first)).await.expect("put"));
    stream::iter((0..count).step_by(100)).for_each_concurrent(8, send).await;
}

/// Updates, creates and deletes keys until the store refuses it. Returns the last revision that was acknowledged, and when.
async fn write(client: Client, writer: u64, key_count: u64) -> (i64, Instant) {
    let mut ticks = interval(Duration::from_secs(WRITERS) / setting("DAYMARK_MIGRATION_RATE", 100) as u32);
    let mut last = (0, Instant::now());
    for n in 0_u64.. {
        ticks.tick().await;
        let (kv, short_lived) = (client.kv(), format!("event/{writer}"));
        let header = match n % 10 {
            0 => kv.put(short_lived, "").await.map(|answer| answer.header),
            1 => kv.delete(short_lived).await.map(|answer| answer.header),
            _ => {
                let key = format!("pod/{:07}", (n * WRITERS + writer) * 7919 % key_count);
                kv.put(key, format!("{n:0256}")).await.map(|answer| answer.header)
            }
        };
        match header {
            Ok(header) => last = (header.expect("a header").revision, Instant::now()),
            Err(error) if is_fenced(&error) => break,
            Err(error) if is_frozen(&error) => {}
            // Users have just changed.
            Err(error) => assert!(error.to_string().contains("auth"), "{error}"),
        }
    }
    last
}

/// Revisions that change a key more than once. Their keys sort after all others.
async fn repeated_keys(client: &Client) {
    let put = |key: &'static str| Op::put(key, "", PutOptions::default());
    let delete = |key: &'static str| Op::delete(key, DeleteOptions::default());
    let delete_from = |key: &'static str| Op::delete(KeyRange::From(key.into()), DeleteOptions::default());
    let nested = |op| Op::txn(Txn::new().then([op]));
    for ops in [
        vec![put("z/a"), put("z/b"), put("z/c")],
        vec![delete_from("z/a"), put("z/b"), put("z/d")],
        vec![nested(put("z/b")), nested(delete("z/b"))],
        vec![put("z/e"), delete_from("z/e")],
        vec![delete_from("z/a"), put("z/d"), put("z/a"), delete_from("z/b")],
    ] {
        client.kv().txn(Txn::new().then(ops)).await.expect("accepted");
    }
}

/// Revisions with repeated keys or too many changes for a transaction or a request, and a lease that expires.
async fn unusual_revisions(client: &Client) {
    repeated_keys(client).await;
    let short = client.lease().grant(2, 0).await.expect("granted").id;
    client.kv().put_with("short", "", PutOptions { lease: short, ..PutOptions::default() }).await.expect("put");
    let lease = client.lease().grant(600, 0).await.expect("granted").id;
    let put = |key: String, lease| Op::put(key, "", PutOptions { lease, ..PutOptions::default() });
    put_many(client, 4_000, |n| put(format!("mixed/{n:01000}"), if n % 2 == 0 { lease } else { 0 })).await;
    client.lease().revoke(lease).await.expect("revoked");
    client.kv().delete(KeyRange::prefix("mixed/")).await.expect("deleted");
    put_many(client, 400, |n| put(format!("group/{:02}/{}", n / 4, n % 4), 0)).await;
    let delete = |group| {
        Op::delete(
            KeyRange::between(format!("group/{group:02}/1"), format!("group/{group:02}/9")),
            DeleteOptions::default(),
        )
    };
    client.kv().txn(Txn::new().then((0..100).map(delete).chain([put("done".into(), 0)]))).await.expect("deleted");
    let expiry = async {
        while client.get("short").await.expect("read").is_some() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), expiry).await.expect("the lease expires");
}

async fn leases(client: &Client) -> Vec<(i64, i64, usize)> {
    let mut leases = Vec::new();
    for lease in client.lease().list().await.expect("listed").leases {
        let lease = client.lease().time_to_live(lease.id, true).await.expect("known");
        leases.push((lease.id, lease.granted_ttl, lease.keys.len()));
    }
    leases.sort_unstable();
    leases
}

async fn migrates(from: &Program, to: &Program) {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, switched) = (dir.path().join("old.db"), dir.path().join("switched"));
    let old_server = Server::start(from, &FLAGS);
    let auth = client(&old_server).auth();
    for user in ["root", "changed", "gone"] {
        auth.user_add(user, "old").await.expect("added");
    }
    auth.role_add("root").await.expect("added");
    auth.user_grant_role("root", "root").await.expect("granted");
    auth.enable().await.expect("enabled");
    let log_in = |endpoint: String, user, password| {
        Client::new(Config::new([endpoint]).with_user(user, password)).expect("a client")
    };
    let old = log_in(old_server.endpoint(), "root", "old");
    let key_count = setting("DAYMARK_MIGRATION_KEYS", 2_000);
    put_many(&old, key_count, |n| Op::put(format!("pod/{n:07}"), vec![n as u8; 256], PutOptions::default())).await;
    // Its owner renews it only in the old cluster.
    let kept = old.lease().grant(8, 0).await.expect("granted").id;
    let _keeper = old.lease().keep_alive(kept).await.expect("kept");
    old.kv().put_with("kept", "", PutOptions { lease: kept, ..PutOptions::default() }).await.expect("put");
    let (loaded_at, loaded) = (Instant::now(), revision(&old).await);
    let writers: Vec<_> = (0..WRITERS).map(|writer| tokio::spawn(write(old.clone(), writer, key_count))).collect();

    let new_server = Server::prepare(to, &dir.path().join("new"), &FLAGS);
    let mut command =
        daymark(&["migrate", "--user=root:old", "--endpoints", &old_server.endpoint(), "--snapshot", path(&file)]);
    command.args(["--to", &new_server.endpoint(), "--then", &format!("touch {}", path(&switched))]);
    let mut migration = Running::start(&mut command);
    migration.says("Waiting for the new cluster", 1).await;
    // The revisions after the snapshot are gone before the new cluster exists.
    sleep(Duration::from_millis(500)).await;
    let compacted = revision(&old).await - 5;
    old.kv().compact(compacted, true).await.expect("compacted");
    restore(to, &file, &new_server).await;
    let mut new_server = start(new_server).await;
    migration.says("ready: type switch", 1).await;
    unusual_revisions(&old).await;
    new_server.kill();
    let new_server = start(new_server).await;
    old.lease().grant(900, 77).await.expect("granted");
    let auth = old.auth();
    auth.role_add("reader").await.expect("added");
    auth.role_grant_permission("reader", Access::Read, KeyRange::prefix("pod/")).await.expect("granted");
    auth.user_add("added", "new").await.expect("added");
    auth.user_change_password("changed", "new").await.expect("changed");
    for user in ["added", "changed"] {
        auth.user_grant_role(user, "reader").await.expect("granted");
    }
    auth.user_delete("gone").await.expect("deleted");
    let new = log_in(new_server.endpoint(), "root", "old");
    migration.type_line("switch");
    assert!(migration.end().await.success() && switched.exists(), "{}", migration.said());
    let first = new.kv().put("first", "").await.expect("put").header.expect("a header").revision;
    let resumed_at = Instant::now();
    let _keeper = new.lease().keep_alive(kept).await.expect("it has not expired");

    let written = futures_util::future::try_join_all(writers).await.expect("the writers end");
    let (last, stopped_at) = written.into_iter().max().expect("writers");
    let (pause, rate) = (resumed_at - stopped_at, (last - loaded) as f64 / (stopped_at - loaded_at).as_secs_f64());
    println!("{}{key_count} keys, {rate:.0} writes a second: writes paused for {pause:.2?}", migration.said());
    assert!(pause < Duration::from_secs(5), "{pause:?}");
    let copy = match from.dialect {
        Dialect::Daymark => Some(copy_of_moved(&old_server, dir.path(), &["--user=root:old"]).await),
        _ => None,
    };
    let old = copy.as_ref().map_or(old, |copy| log_in(copy.endpoint(), "root", "old"));
    assert_eq!((revision(&old).await, first), (last, last + 1));
    assert_eq!(keys(&new, last).await, keys(&old, last).await);
    assert_eq!(events(&new, compacted + 1, last).await, events(&old, compacted + 1, last).await);
    let gone = new.kv().compact(compacted, false).await.expect_err("it is compacted there, too");
    assert!(gone.to_string().contains("has been compacted"), "{gone}");
    assert_eq!(leases(&new).await, [(77, 900, 0), (kept, 8, 1)]);
    assert_eq!(new.auth().user_list().await.expect("listed"), ["added", "changed", "root"]);
    for user in ["added", "changed"] {
        let reader = log_in(new_server.endpoint(), user, "new").kv();
        reader.get("pod/0000001").await.expect("it may read");
        assert!(matches!(reader.get("kept").await, Err(ClientError::Refused { .. })));
    }
}

#[test]
fn etcd_3_7_moves_to_daymark_under_load() {
    if let Some(oracle) = etcd::oracle_or_skip("etcd_3_7_moves_to_daymark_under_load") {
        runtime().block_on(migrates(&oracle, &Program::daymark()));
    }
}

#[test]
fn etcd_3_4_moves_to_daymark_under_load() {
    let binary = etcd::tools_directory().join("etcd-3.4/etcd");
    if !binary.is_file() {
        return skip::missing_tool("etcd_3_4_moves_to_daymark_under_load", "etcd 3.4", "run ./test.sh --system");
    }
    runtime().block_on(migrates(&Program { binary, dialect: Dialect::Etcd35, mount: None }, &Program::daymark()));
}

#[test]
fn daymark_moves_back_to_etcd_under_load() {
    if let Some(oracle) = etcd::oracle_or_skip("daymark_moves_back_to_etcd_under_load") {
        runtime().block_on(migrates(&Program::daymark(), &oracle));
    }
}

#[test]
fn only_an_untouched_copy_is_switched_to() {
    let [old_server, new_server, other_server] = [(); 3].map(|()| Server::start(&Program::daymark(), &[]));
    let migrate = |to: &Server| daymark(&["migrate", "--endpoints", &old_server.endpoint(), "--to", &to.endpoint()]);
    runtime().block_on(async {
        let (old, new, other) = (client(&old_server), client(&new_server), client(&other_server));
        for key in ["a", "b", "c"] {
            old.kv().put(key, "old").await.expect("put");
        }
        other.kv().put("a", "other").await.expect("put");
        let refused = run(migrate(&other_server).arg("--switch")).await.expect_err("another history");
        assert!(refused.contains("the clusters differ in the key a") && revision(&other).await == 2, "{refused}");
        let refused = run(migrate(&old_server).arg("--switch")).await.expect_err("itself");
        assert!(refused.contains("the same cluster"), "{refused}");

        // An empty cluster is a copy of revision 1. A second run continues where the first one was killed.
        for key in ["d", "e"] {
            let mut migration = Running::start(&mut migrate(&new_server));
            old.kv().put(key, "old").await.expect("put");
            migration.says("ready", 1).await;
            assert_eq!(events(&new, 2, revision(&old).await).await, events(&old, 2, revision(&old).await).await);
        }
        let mut migration = Running::start(&mut migrate(&new_server));
        migration.says("ready", 1).await;
        new.kv().put("too early", "").await.expect("put");
        migration.type_line("switch");
        assert!(!migration.end().await.success());
        assert!(migration.said().contains("a client has written to it"));
        old.kv().put("f", "old").await.expect("the old cluster takes writes again");
    });
}

#[test]
fn revisions_that_change_a_key_twice_are_replayed() {
    let [old_server, new_server] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let (old, new) = (client(&old_server), client(&new_server));
        repeated_keys(&old).await;
        let mut migrate = daymark(&["migrate", "--switch", "--endpoints", &old_server.endpoint()]);
        run(migrate.args(["--to", &new_server.endpoint()])).await.expect("switched");
        assert_same_history(&old_server, &new).await;
    });
}

/// Each bookmark, and the events that wait for its consumer.
async fn bookmarks(client: &Client) -> Vec<(Bookmark, Vec<Event>)> {
    let mut all = Vec::new();
    for mut bookmark in client.bookmarks().list().await.expect("listed") {
        let (mut waiting, mut events) = (client.bookmarks().peek(&bookmark), Vec::new());
        while bookmark.lost_reason.is_empty()
            && let Some(more) = waiting.next().await.expect("events")
        {
            events.extend(more);
        }
        bookmark.lag.as_mut().expect("a lag").seconds = 0;
        all.push((bookmark, events));
    }
    all
}

#[test]
fn bookmarks_move_with_their_events() {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, old_server) = (dir.path().join("old.db"), Server::start(&Program::daymark(), &[]));
    let new_server = Server::prepare(&Program::daymark(), &dir.path().join("new"), &[]);
    runtime().block_on(async {
        let old = client(&old_server);
        let create = async |name: &str, options, owner: &str| {
            let mut origin = Origin::default();
            origin.owner = owner.to_owned();
            old.bookmarks().create_with(name, KeyRange::prefix("jobs/"), options, origin).await.expect("created")
        };
        let write = async || {
            for number in 0..20 {
                old.kv().put(format!("jobs/{}", number % 7), vec![number; 30_000]).await.expect("put");
            }
            old.kv().delete(KeyRange::prefix("jobs/")).await.expect("deleted");
            revision(&old).await
        };
        let lease = old.lease().grant(600, 0).await.expect("granted").id;
        let bounded = |revisions| Lag { revisions, ..Lag::default() };
        create("away", BookmarkOptions { prev_kv: true, lease, max_lag: bounded(100) }, "ann").await;
        create("lost", BookmarkOptions { max_lag: bounded(1), ..Default::default() }, "").await;
        let slow = create("slow", Default::default(), "").await;
        let mut feed = old.feed("feed", "jobs/").await.expect("opened");
        let compacted = write().await;
        old.bookmarks().advance(&slow, compacted - 15).await.expect("advanced");
        let handled = feed.next().await.expect("a batch");
        handled.done().await.expect("written");
        let unhandled = feed.next().await.expect("a batch").events;
        old.kv().compact(compacted, true).await.expect("compacted");

        let mut migration = Running::start(migration(&old_server, &new_server).args(["--snapshot", path(&file)]));
        migration.says("Waiting for the new cluster", 1).await;
        restore(&Program::daymark(), &file, &new_server).await;
        let new_server = start(new_server).await;
        migration.says("ready", 1).await;
        create("late", Default::default(), "").await;
        let busy = create("busy", Default::default(), "").await;
        write().await;
        migration.type_line("switch");
        // This consumer keeps up until the old cluster stops.
        while !migration.has_ended()
            && let Ok(answer) = old.kv().put("busy", "").await
        {
            let _ = old.bookmarks().advance(&busy, answer.header.expect("a header").revision).await;
        }
        assert!(migration.end().await.success());
        let new = client(&new_server);
        let moved = bookmarks(&new).await;
        let mut feed = new.feed("feed", "jobs/").await.expect("opened");
        let first = &feed.next().await.expect("a batch").events[0];
        assert_eq!((&first.key, first.revision), (&unhandled[0].key, unhandled[0].revision));

        // Only so does the old cluster show its own again.
        run(self::migration(&old_server, &new_server).arg("--take-back")).await.expect("nobody has written");
        let mut expected = bookmarks(&old).await;
        expected.retain(|(bookmark, _)| bookmark.name != "lost");
        assert_eq!(expected.iter().map(|(_, events)| events.len()).filter(|count| *count > 0).count(), 4);
        assert!(moved == expected, "{:?}", moved.iter().map(|(bookmark, _)| bookmark).collect::<Vec<_>>());
    });
}

#[test]
fn no_restore_repeats_the_id_of_a_bookmark() {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, first) = (dir.path().join("backup.db"), Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let create = async |server| client(server).bookmarks().create("one", "a", Default::default()).await;
        let mut earlier = vec![create(&first).await.expect("created")];
        run(&mut daymark(&["snapshot", "save", path(&file), "--endpoints", &first.endpoint()])).await.expect("saved");
        for name in ["once", "twice"] {
            let server = Server::prepare(&Program::daymark(), &dir.path().join(name), &[]);
            restore(&Program::daymark(), &file, &server).await;
            let server = start(server).await;
            let bookmarks = client(&server).bookmarks();
            let created = bookmarks.create("one", "a", Default::default()).await.expect("created");
            for old in &earlier {
                assert!(bookmarks.advance(old, 1).await.is_err_and(|error| must_list_again(&error)), "{name}");
            }
            earlier.push(created);
        }
    });
}

/// A migration from one lone member into another one that is empty, and so a copy of revision 1.
fn migration(old: &Server, new: &Server) -> Command {
    daymark(&["migrate", "--endpoints", &old.endpoint(), "--to", &new.endpoint()])
}

/// Waits until `new` has the current revision of `old`.
async fn caught_up(migration: &Running, old: &Client, new: &Client) {
    let (wanted, begun) = (revision(old).await, Instant::now());
    while revision(new).await < wanted {
        assert!(begun.elapsed() < Duration::from_secs(60), "{}", migration.said());
        sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_lease_that_is_granted_again_gets_its_new_ttl() {
    let old_server = Server::start(&Program::daymark(), &[]);
    // This cluster grants no TTL below 15 s.
    let new_server = Server::start(&Program::daymark(), &["--election-timeout=10000"]);
    runtime().block_on(async {
        let (old, new) = (client(&old_server), client(&new_server));
        let take = async |id, ttl_secs, keys: &[&str]| {
            old.lease().grant(ttl_secs, id).await.expect("granted");
            for key in keys {
                let options = PutOptions { lease: id, ..PutOptions::default() };
                old.kv().put_with(format!("{id}/{key}"), "", options).await.expect("put");
            }
        };
        let mut migration = Running::start(&mut migration(&old_server, &new_server));
        for id in 1..=4 {
            take(id, 600, &["a"]).await;
        }
        old.kv().delete("3/a").await.expect("deleted");
        migration.says("ready", 1).await;
        caught_up(&migration, &old, &new).await;
        // Longer, shorter, without a delete that shows its end, and without a put that shows its return.
        for (id, ttl_secs, keys) in [(1, 3600, &["a", "b"][..]), (2, 300, &["b"]), (3, 900, &["a"]), (4, 700, &[])] {
            old.lease().revoke(id).await.expect("revoked");
            take(id, ttl_secs, keys).await;
        }
        take(5, 14, &["a"]).await;
        let _keeper = old.lease().keep_alive(5).await;
        caught_up(&migration, &old, &new).await;
        migration.type_line("switch");
        assert!(migration.end().await.success());
        let mut found = leases(&new).await;
        // The short lease may have expired since the switch.
        found.retain(|lease| lease.0 != 5);
        assert_eq!(found, [(1, 3600, 2), (2, 300, 1), (3, 900, 1), (4, 700, 0)]);
        assert_same_history(&old_server, &new).await;
    });
}

const REQUEST_LIMIT: &str = "--max-request-bytes=50000";

/// Makes small requests with large revisions, and requests that are as large as the limit allows.
async fn write_at_the_limit(client: &Client) {
    let kv = client.kv();
    let lease = client.lease().grant(600, 0).await.expect("granted").id;
    let long_key = |group: &str, n| format!("{group}/{n:020000}");
    for n in 0..30 {
        kv.put(format!("moved/{n}"), vec![n; 40_000]).await.expect("put");
    }
    let options = PutOptions { lease, ignore_value: true, ..PutOptions::default() };
    // The first exceeds only the limit of requests, the second also that of gRPC.
    for keys in [0..3, 3..30] {
        kv.txn(Txn::new().then(keys.map(|n| Op::put(format!("moved/{n}"), "", options.clone())))).await.expect("moved");
    }
    let ending = client.lease().grant(600, 0).await.expect("granted").id;
    for n in 0..5 {
        kv.put(long_key("range", n), "").await.expect("put");
        kv.put_with(long_key("leased", n), "", PutOptions { lease: ending, ..PutOptions::default() })
            .await
            .expect("put");
    }
    kv.delete(KeyRange::prefix("range/")).await.expect("deleted");
    client.lease().revoke(ending).await.expect("revoked");

    let largest = async |send: &dyn Fn(usize) -> BoxFuture<'static, bool>| {
        for bytes in (49_000..50_000).rev() {
            if send(bytes).await {
                return;
            }
        }
        panic!("no size is accepted");
    };
    for (key, ignore_lease) in [("full", false), ("moved/0", true)] {
        let put = |bytes| {
            let (kv, options) = (kv.clone(), PutOptions { ignore_lease, ..PutOptions::default() });
            async move { kv.put_with(key, vec![b'v'; bytes], options).await.is_ok() }.boxed()
        };
        largest(&put).await;
    }
    let both = |bytes| {
        let puts =
            [("one", bytes), ("two", 0)].map(|(key, bytes)| Op::put(key, vec![b'v'; bytes], PutOptions::default()));
        let kv = kv.clone();
        async move { kv.txn(Txn::new().then(puts)).await.is_ok() }.boxed()
    };
    largest(&both).await;
    kv.put("after", "").await.expect("put");
}

#[test]
fn equal_limits_of_requests_are_enough() {
    let [old_server, new_server] = [(); 2].map(|()| Server::start(&Program::daymark(), &[REQUEST_LIMIT]));
    let small_server = Server::start(&Program::daymark(), &["--max-request-bytes=45000"]);
    runtime().block_on(async {
        let (old, new) = (client(&old_server), client(&new_server));
        write_at_the_limit(&old).await;
        let refused = run(migration(&old_server, &small_server).arg("--switch")).await.expect_err("too small");
        assert!(refused.contains("needs a higher --max-request-bytes"), "{refused}");
        run(migration(&old_server, &new_server).arg("--switch")).await.expect("switched");
        assert_same_history(&old_server, &new).await;
    });
}

/// The old cluster goes back to a copy of its directory, in which other writes have taken the same revisions.
///
/// Each case has the value of the first key in the copy, that of 20 later keys, and the number of further writes. The
/// old cluster had "v" in all keys.
fn notices_a_replaced_history(program: &Program, cases: &[(&'static str, &'static str, u32)]) {
    const QUICK_START: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];
    for &(first, others, extra_writes) in cases {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
        let write = async |server: &Server, first: &'static str, others: &'static str, extra_writes| {
            let client = client(server);
            client.kv().put("first", first).await.expect("put");
            put_many(&client, 20, |n| Op::put(format!("key/{n}"), others, PutOptions::default())).await;
            for _ in 0..extra_writes {
                client.kv().put("extra", "").await.expect("put");
            }
        };
        let mut old_server = Server::start_on(program, &data, &QUICK_START);
        old_server.kill();
        assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().expect("it runs").success());
        old_server.restart();
        let (copy_server, new_server) =
            (Server::start_on(program, &copy, &QUICK_START), Server::start(&Program::daymark(), &[]));
        runtime().block_on(async {
            write(&copy_server, first, others, extra_writes).await;
            drop(copy_server);
            write(&old_server, "v", "v", 0).await;
            let mut migration = Running::start(&mut migration(&old_server, &new_server));
            migration.says("ready", 1).await;
            caught_up(&migration, &client(&old_server), &client(&new_server)).await;
            old_server.kill();
            std::fs::remove_dir_all(&data).expect("removed");
            std::fs::rename(&copy, &data).expect("renamed");
            let old_server = start(old_server).await;
            if others == "v" {
                migration.type_line("switch");
            }
            assert_eq!(migration.end().await.success(), first == "v", "{}", migration.said());
            if first != "v" {
                let cause = if others == "v" { "differ in the key first" } else { "was replaced" };
                assert!([cause, "start again with --snapshot"].iter().all(|text| migration.said().contains(text)));
                client(&old_server).kv().put("later", "").await.expect("the old cluster serves on");
            }
        });
    }
}

#[test]
fn a_migration_notices_a_replaced_history() {
    // The copy differs in all keys, in only one that no sample shows, or in none.
    notices_a_replaced_history(&Program::daymark(), &[("other", "other", 0), ("other", "v", 3), ("v", "v", 3)]);
}

#[test]
fn a_migration_notices_a_replaced_history_of_etcd() {
    if let Some(oracle) = etcd::oracle_or_skip("a_migration_notices_a_replaced_history_of_etcd") {
        notices_a_replaced_history(&oracle, &[("other", "other", 3)]);
    }
}

#[test]
fn a_repeated_migration_leaves_the_old_cluster_stopped() {
    let [old_server, new_server] = [(); 2].map(|()| Server::start(&Program::daymark(), &FLAGS));
    let to = format!("127.0.0.1:{},{}", daymark_tests::ports::free(), new_server.endpoint());
    let migrate = || daymark(&["migrate", "--switch", "--endpoints", &old_server.endpoint(), "--to", &to]);
    runtime().block_on(async {
        // The first member of the new cluster is down, and no write shows that before the switch.
        run(&mut migrate()).await.expect("switched");
        client(&new_server).kv().put("new", "").await.expect("put");
        assert!(run(&mut migrate()).await.expect("nothing is left to do").contains("the move is complete"));
        let dir = tempfile::tempdir().expect("a directory");
        let refused = run(migrate().arg("--snapshot").arg(dir.path().join("file"))).await.expect_err("refused");
        assert!(refused.contains("has moved"), "{refused}");
        client(&old_server).kv().put("old", "").await.expect_err("it stays stopped");
    });
}

#[test]
fn a_user_gains_or_loses_the_password_in_the_copy() {
    runtime().block_on(async {
        let [old_server, new_server] = [(); 2].map(|()| Server::start(&Program::daymark(), &FLAGS));
        let log_in = |server: &Server, user| {
            Client::new(Config::new([server.endpoint()]).with_user(user, "secret")).expect("a client")
        };
        // As if these users had been deleted and added again in the old cluster while the migration was stopped.
        for (server, with, without) in [(&old_server, "gains", "loses"), (&new_server, "loses", "gains")] {
            let auth = client(server).auth();
            auth.role_add("reader").await.expect("added");
            auth.role_grant_permission("reader", Access::Read, KeyRange::All).await.expect("granted");
            auth.user_add_without_password(without).await.expect("added");
            for user in ["root", with] {
                auth.user_add(user, "secret").await.expect("added");
            }
            for (user, role) in [("root", "root"), (with, "reader"), (without, "reader")] {
                auth.user_grant_role(user, role).await.expect("granted");
            }
            auth.enable().await.expect("enabled");
        }
        let mut migrate = daymark(&["migrate", "--switch", "--user=root:secret"]);
        migrate.args(["--endpoints", &old_server.endpoint(), "--to", &new_server.endpoint()]);

        let auth = log_in(&new_server, "root").auth();
        auth.user_grant_role("loses", "root").await.expect("granted");
        let refused = run(&mut migrate).await.expect_err("it deletes no administrator");
        assert!(refused.contains("loses has the role root"), "{refused}");
        auth.user_revoke_role("loses", "root").await.expect("revoked");

        run(&mut migrate).await.expect("switched");
        log_in(&new_server, "gains").kv().get("any").await.expect("it has a password");
        log_in(&new_server, "loses").kv().get("any").await.expect_err("it has no password");
        assert_eq!(auth.user_get("loses").await.expect("it exists"), ["reader"]);
    });
}

/// Enabling it changes no user, and no revision of etcd.
#[test]
fn authentication_that_is_enabled_meanwhile_is_copied() {
    let Some(oracle) = etcd::oracle_or_skip("authentication_that_is_enabled_meanwhile_is_copied") else { return };
    let (dir, old_server) = (tempfile::tempdir().expect("a directory"), Server::start(&oracle, &FLAGS));
    let (file, program) = (dir.path().join("old.db"), Program::daymark());
    let new_server = Server::prepare(&program, &dir.path().join("new"), &FLAGS);
    runtime().block_on(async {
        let auth = client(&old_server).auth();
        auth.user_add("root", "secret").await.expect("added");
        auth.user_grant_role("root", "root").await.expect("granted");
        let mut command = daymark(&["migrate", "--user=root:secret", "--snapshot", path(&file)]);
        let mut migration =
            Running::start(command.args(["--endpoints", &old_server.endpoint(), "--to", &new_server.endpoint()]));
        migration.says("Waiting for the new cluster", 1).await;
        restore(&program, &file, &new_server).await;
        let new_server = start(new_server).await;
        migration.says("ready", 1).await;
        auth.enable().await.expect("enabled");
        migration.type_line("switch");
        assert!(migration.end().await.success());
        client(&new_server).kv().get("any").await.expect_err("it needs a user");
    });
}

#[test]
fn a_mirror_deletes_no_keys_unasked() {
    let [source_server, target_server] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    let mirror =
        |to: &Server| daymark(&["mirror", "app/", "--endpoints", &source_server.endpoint(), "--to", &to.endpoint()]);
    runtime().block_on(async {
        let (source, target) = (client(&source_server), client(&target_server));
        source.put("app/1", "copied").await.expect("put");
        target.put("app/own", "").await.expect("put");
        assert!(run(&mut mirror(&target_server)).await.expect_err("refused").contains("--overwrite"));
        assert!(run(&mut mirror(&source_server)).await.expect_err("refused").contains("the same keys"));
        // The second run finds the keys of the first one.
        for key in ["app/2", "app/3"] {
            let mut running = Running::start(mirror(&target_server).args(["--to-namespace", "east/"]));
            running.says("mirroring", 1).await;
            source.put(key, "followed").await.expect("put");
            let arrives = async {
                while target.get(format!("east/{key}")).await.expect("read").is_none() {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            tokio::time::timeout(Duration::from_secs(60), arrives).await.expect("it arrives");
        }
        assert_eq!(target.list("east/app/").await.expect("listed").into_iter().count(), 3);
        assert!(target.get("app/own").await.expect("read").is_some());
    });
}
