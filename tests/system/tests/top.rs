//! `daymark top` names who and what loads a cluster, and shows a caller only what it may read.

use std::{
    io::{Read, Write},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes, BytesMut};
use daymark_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use daymark_client::{Client, Config, KeyRange, auth::Access};
use daymark_tests::{
    cluster::Cluster,
    command::{Run, daymark},
    connection::{Connection, Shape},
    process::{Program, Server, clear_settings},
    wait::eventually,
    wire::{frame, runtime},
};
use futures_util::future::join_all;
use prost::Message;
use serde_json::{Value, json};
use tokio::net::TcpStream;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const FLOODED: &str = "/app/617/";

/// Runs `daymark top` once. Returns what it prints, or its error.
fn top(endpoint: &str, flags: &[&str]) -> Result<String, String> {
    let outcome = daymark(&["top", "--endpoints", endpoint, "--command-timeout=30s"]).args(flags).run();
    if outcome.code == Some(0) { Ok(outcome.stdout) } else { Err(outcome.stderr) }
}

fn top_json(endpoint: &str, flags: &[&str]) -> Value {
    serde_json::from_str(&top(endpoint, &[flags, &["-w", "json"]].concat()).expect("it succeeds")).expect("JSON")
}

/// The field of each item of a list.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().expect("a list").iter().map(|row| row[field].as_str().expect("a text")).collect()
}

/// A socket, and the address by which the member knows it.
async fn connect(endpoint: &str) -> (TcpStream, String) {
    let socket = TcpStream::connect(endpoint).await.expect("the member is up");
    socket.set_nodelay(true).expect("a socket");
    let address = socket.local_addr().expect("an address").to_string();
    (socket, address)
}

async fn calling(socket: TcpStream) -> Connection {
    let mut connection = Connection::over(socket).await;
    connection.patience = Duration::from_secs(60);
    connection
}

async fn put(connection: &Connection, key: String, value_bytes: usize) {
    let put = pb::PutRequest { key: key.into(), value: vec![b'v'; value_bytes].into(), ..Default::default() };
    connection.ask("/etcdserverpb.KV/Put", Shape::Unary, &[], &put.encode_to_vec()).await.expect("a put");
}

fn range_of(prefix: &str) -> (Bytes, Bytes) {
    (prefix.to_owned().into(), format!("{}0", prefix.trim_end_matches('/')).into())
}

async fn list(connection: &Connection, prefix: &str) {
    let (key, range_end) = range_of(prefix);
    let range = pb::RangeRequest { key, range_end, ..Default::default() };
    connection.ask("/etcdserverpb.KV/Range", Shape::Unary, &[], &range.encode_to_vec()).await.expect("a list");
}

fn watch_of(prefix: &str) -> Vec<u8> {
    let (key, range_end) = range_of(prefix);
    let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
}

/// Opens a stream with `count` watchers of `prefix`, and waits for its first response.
async fn watchers(socket: TcpStream, prefix: &str, count: usize) -> (h2::RecvStream, h2::SendStream<Bytes>) {
    let (sender, connection) = h2::client::handshake(socket).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = http::Request::post(format!("http://localhost{WATCH}")).header("content-type", "application/grpc");
    let mut sender = sender.ready().await.expect("a connection");
    let (response, mut requests) = sender.send_request(request.body(()).expect("a request"), false).expect("a stream");
    requests.send_data(frame(0, &watch_of(prefix)).repeat(count).into(), false).expect("sent");
    let mut responses = response.await.expect("a response").into_body();
    let first = responses.data().await.expect("created").expect("created");
    responses.flow_control().release_capacity(first.len()).expect("a window");
    (responses, requests)
}

/// 199 clients of three members write and list 1,000 prefixes. Then one more client runs `flood`. Another member than
/// its own must name it and its prefix first within ten seconds.
fn names_the_flood(method: &str, flood: impl AsyncFnOnce(TcpStream, &Connection)) {
    let cluster = Cluster::builder(3).flags(&["--daymark-net-threads=2", "--unsafe-no-fsync"]).start();
    runtime().block_on(async {
        let mut clients = Vec::new();
        for number in 0..199 {
            clients.push(calling(connect(&cluster.endpoint(number % 3)).await.0).await);
        }
        let turn = async |number: usize| {
            let (client, prefix) = (&clients[number % 199], format!("/app/{}/", number % 1000));
            if number.is_multiple_of(2) { put(client, prefix + "key", 200).await } else { list(client, &prefix).await }
        };
        join_all((0..1000).map(&turn)).await;
        let usual = async {
            for round in 0..usize::MAX {
                join_all((0..20).map(|number| turn(round * 20 + number))).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let ((socket, address), asked, method) =
            (connect(&cluster.endpoint(2)).await, cluster.endpoint(0), method.to_owned());
        let look = move || {
            let (begun, expected) = (Instant::now(), json!([FLOODED, address, FLOODED, address, method]));
            loop {
                // Only a look that begins in time counts as a failure, however long the program takes to start.
                let (is_last, top) = (begun.elapsed() > Duration::from_secs(9), top_json(&asked, &[]));
                let (prefix, client) = (&top["prefixes"][0], &top["clients"][0]);
                let mostly = &client["mostly"];
                let named = [
                    &prefix["name"],
                    &client["name"],
                    &mostly["prefix"],
                    &prefix["mostly"]["client"],
                    &mostly["method"],
                ];
                if json!(named) == expected {
                    return println!("{method}: named after {:?}", begun.elapsed());
                }
                assert!(!is_last, "{expected} is not first in {top:#}");
                thread::sleep(Duration::from_millis(200));
            }
        };
        tokio::select! {
            () = usual => unreachable!(),
            () = flood(socket, &clients[0]) => unreachable!(),
            looked = tokio::task::spawn_blocking(look) => looked.expect("it is named"),
        }
    });
}

/// Makes eight calls at a time, for ever.
async fn without_end(socket: TcpStream, call: impl AsyncFn(&Connection, usize)) {
    let connection = calling(socket).await;
    for round in 0..usize::MAX {
        join_all((0..8).map(|number| call(&connection, round * 8 + number))).await;
    }
}

#[test]
fn a_flood_of_writes_is_named() {
    let write = async |connection: &Connection, number| put(connection, format!("{FLOODED}{number}"), 200).await;
    names_the_flood("Put", async |socket, _| without_end(socket, write).await);
}

#[test]
fn a_flood_of_lists_is_named() {
    let read = async |connection: &Connection, _| list(connection, FLOODED).await;
    names_the_flood("Range", async |socket, _| without_end(socket, read).await);
}

#[test]
fn a_flood_of_new_watches_is_named() {
    names_the_flood("Watch", async |socket, _| {
        let (mut responses, mut requests) = watchers(socket, "elsewhere/", 1).await;
        let mut received = BytesMut::new();
        // Each watcher gets the next id, and is cancelled at once.
        for first_id in (1..).step_by(8) {
            let pairs = (first_id..first_id + 8).flat_map(|watch_id| {
                let request_union = Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
                [frame(0, &watch_of(FLOODED)), frame(0, &pb::WatchRequest { request_union }.encode_to_vec())]
            });
            requests.send_data(pairs.collect::<Vec<_>>().concat().into(), false).expect("sent");
            for _ in 0..16 {
                while received.len() < 5 || received.len() < 5 + (&received[1..]).get_u32() as usize {
                    let data = responses.data().await.expect("a response").expect("a response");
                    responses.flow_control().release_capacity(data.len()).expect("a window");
                    received.extend_from_slice(&data);
                }
                received.advance(5 + (&received[1..]).get_u32() as usize);
            }
        }
    });
}

/// The client that writes the events must not get the blame.
#[test]
fn a_flood_of_watchers_with_events_is_named() {
    names_the_flood("WatchEvents", async |socket, writer| {
        let (mut responses, _requests) = watchers(socket, FLOODED, 200).await;
        let read = async {
            while let Some(Ok(data)) = responses.data().await {
                responses.flow_control().release_capacity(data.len()).expect("a window");
            }
        };
        let write = async {
            loop {
                put(writer, format!("{FLOODED}key"), 1000).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            () = read => {}
            () = write => {}
        }
    });
}

#[test]
fn slow_requests_and_watchers_are_named_as_text() {
    let flags = ["--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns", "--unsafe-no-fsync"];
    let server = Server::start(&Program::daymark(), &flags);
    let (runtime, endpoint) = (runtime(), server.endpoint());
    let (_stream, watcher, writer) = runtime.block_on(async {
        let ((idle, watcher), (socket, writer)) = (connect(&endpoint).await, connect(&endpoint).await);
        let (stream, connection) = (watchers(idle, "big/", 1).await, calling(socket).await);
        list(&connection, "e\x1b[2J\u{202e}/").await;
        for _ in 0..6 {
            put(&connection, "big/key".into(), 200_000).await;
        }
        (stream, watcher, writer)
    });
    let shown = top_json(&endpoint, &["--seconds=60"]);
    let slow = &shown["slow_watchers"][0];
    assert_eq!(json!([slow["client"], slow["key"], slow["blocked"]]), json!([watcher, "big/", true]), "{shown:#}");
    assert!((1..6).contains(&slow["revisions_behind"].as_i64().expect("a number")), "{slow}");
    let slow = shown["slow_requests"].as_array().expect("a list").iter().find(|slow| slow["method"] == "Put");
    assert_eq!(slow.map(|slow| json!([slow["client"], slow["key"]])), Some(json!([writer, "big/key"])), "{shown:#}");

    // At a low rate, the sums are exact.
    let own = top_json(&endpoint, &["--seconds=60", "--prefix=big/", "--client", &writer, "--by-host"]);
    assert_eq!(
        (own["total"]["requests_per_second"].as_f64(), column(&own["clients"], "name")),
        (Some(0.1), vec!["127.0.0.1"])
    );
    let page = top(&endpoint, &["--seconds=60"]).expect("a page");
    assert!(page.contains(r"e\x1b[2J\xe2\x80\xae/") && page.contains("its client"), "{page}");
    assert!(!page.contains(['\x1b', '\u{202e}']), "{page:?}");
    assert!(top(&endpoint, &["--client=web-1"]).expect_err("a name").contains("IP:port"));
}

#[test]
fn a_caller_sees_only_what_it_may_read() {
    let server = Server::start(&Program::daymark(), &["--bcrypt-cost=4", "--warning-unary-request-duration=1ns"]);
    let endpoint = server.endpoint();
    runtime().block_on(async {
        let auth = Client::new(Config::new([&endpoint])).expect("a client").auth();
        auth.role_add("reader").await.expect("a role");
        auth.role_grant_permission("reader", Access::Read, KeyRange::prefix("open/")).await.expect("granted");
        for (user, role) in [("root", "root"), ("eve", "reader")] {
            auth.user_add(user, "pw").await.expect("a user");
            auth.user_grant_role(user, role).await.expect("granted");
        }
        auth.enable().await.expect("enabled");
        let login = |user| Client::new(Config::new([&endpoint]).with_user(user, "pw")).expect("a client").kv();
        let (root, eve) = (login("root"), login("eve"));
        for key in ["open/a/1", "hidden/1"] {
            root.put(key, "value").await.expect("a put");
        }
        // This range begins within her rights.
        root.get(KeyRange::prefix("open")).await.expect("a list");
        eve.get(KeyRange::prefix("open/b/")).await.expect("a list");
    });
    assert!(top(&endpoint, &[]).expect_err("nobody").contains("user"));
    let ask = |user: &str, flag: &str| top_json(&endpoint, &["--seconds=60", "--limit=99", "--user", user, flag]);
    let all = ask("root:pw", "--once");
    assert!(column(&all["prefixes"], "name").contains(&"hidden/") && all["restricted"] == false, "{all:#}");
    assert!(["root", "eve"].iter().all(|user| column(&all["users"], "name").contains(user)), "{all:#}");
    let of_root = ask("root:pw", "--of-user=root");
    let address = column(&of_root["clients"], "name")[0].to_owned();

    let own = ask("eve:pw", "--once");
    let mut prefixes = column(&own["prefixes"], "name");
    prefixes.sort_unstable();
    assert_eq!((prefixes, column(&own["users"], "name")), (vec!["open/a/", "open/b/"], vec!["eve"]), "{own:#}");
    let text = own.to_string();
    assert!(own["restricted"] == true && ["hidden", "root", &address].iter().all(|it| !text.contains(it)), "{own:#}");
    for filter in ["--of-user=root", "--prefix=hidden/", &format!("--client={address}")] {
        let found = ask("eve:pw", filter);
        assert_eq!(
            json!([found["total"]["requests_per_second"], found["slow_requests"]]),
            json!([0.0, []]),
            "{filter}"
        );
    }
}

#[test]
fn members_that_are_down_are_named() {
    let mut cluster = Cluster::builder(3).start();
    let survivor = cluster.endpoint(1);
    cluster.kill(2);
    let states = || column(&top_json(&survivor, &[])["members"], "state").join(" ");
    eventually("all are named", || states() == "counted counted unreachable");
    // It needs no leader.
    cluster.kill(0);
    assert_eq!(states(), "unreachable counted unreachable");
    assert!(top(&survivor, &[]).expect("a page").contains("m0 NOT COUNTED (no response)"));
}

#[test]
fn a_terminal_is_updated_and_restored() {
    let server = Server::start(&Program::daymark(), &[]);
    let line = r#"stty rows 30 cols 100; stty -g; "$BIN" top --seconds=60 --endpoints "$AT"; echo "code $?"; stty -g"#;
    let mut script = Command::new("script");
    clear_settings(&mut script);
    script.args(["-qc", line, "/dev/null"]).env("BIN", Program::daymark().binary).env("AT", server.endpoint());
    let mut script =
        script.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("script");
    let (mut keys, mut screen) = (script.stdin.take().expect("a pipe"), script.stdout.take().expect("a pipe"));
    let shown = Arc::new(Mutex::new(String::new()));
    let (reading, mut bytes) = (shown.clone(), [0; 4096]);
    let reader = thread::spawn(move || {
        while let Ok(count @ 1..) = screen.read(&mut bytes) {
            *reading.lock().expect("no panic") += &String::from_utf8_lossy(&bytes[..count]);
        }
    });
    let shows = |words: &str| eventually(words, || shown.lock().expect("no panic").contains(words));
    shows("By share");
    runtime().block_on(async { put(&Connection::open(&server.endpoint()).await, "later/key".into(), 1).await });
    shows("later/");
    for (key, words) in [(b"b", "By bytes"), (b"q", "code 0")] {
        keys.write_all(key).expect("a key");
        shows(words);
    }
    assert!(script.wait().expect("it ends").success() && reader.join().is_ok());
    let shown = shown.lock().expect("no panic");
    assert!(shown.rsplit_once("\x1b[?1049l").is_some_and(|(_, left)| left.contains("later/")), "{shown}");
    assert_eq!(shown.lines().next(), shown.lines().last(), "the modes before and after");
}
