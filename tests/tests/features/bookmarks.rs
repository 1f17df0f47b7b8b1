//! The obvious ways to consume a bookmark neither lose events nor get stuck.

use daymark_api::{
    daymark::v1::{self, watch_request::Request},
    etcdserverpb as pb,
};
use daymark_tests::{
    command::{Run, Running},
    wait::eventually_async,
};

use super::{connect, members, ok, texts};

fn watch(start_revision: i64) -> v1::WatchRequest {
    let start = v1::WatchStart { name: "one".into(), start_revision, fragment: true, ..Default::default() };
    v1::WatchRequest { request: Some(Request::Start(start)) }
}

#[tokio::test]
async fn resuming_is_refused_only_if_it_would_skip_an_event() {
    let mut cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    ok(&cluster, "bookmark create one a");
    let stored = caller.put("a", "handled").await;
    for _ in 0..2 {
        ok(&cluster, &format!("bookmark advance one {}", caller.put("other", "").await));
    }
    caller.ok(pb::CompactionRequest { revision: caller.put("a", "missed").await, physical: true }).await;
    cluster.restart_async(0).await;
    let caller = connect(&cluster, 0).await;
    assert_eq!(texts(&caller.stream(watch(stored + 1)).await.expect("a stream").events(1).await), ["a=missed"]);
    ok(&cluster, &format!("bookmark create one a --start-revision {}", stored + 1));
    assert!(caller.refused(watch(stored)).await.message.contains("has advanced beyond"));
    cluster.ask(0, &format!("bookmark create one a --start-revision {stored}")).expect(1, &["has advanced beyond"]);
}

#[tokio::test]
async fn a_fragment_has_the_last_complete_revision() {
    let cluster = members(1).flags(&["--max-request-bytes=110000"]).start();
    let caller = connect(&cluster, 0).await;
    for number in 0..8 {
        caller.put(&format!("a{number}"), &"v".repeat(100_000)).await;
    }
    ok(&cluster, "bookmark create one a --prefix --prev-kv");
    let mut live = caller.stream(watch(0)).await.expect("a stream");
    while live.message().await.created {}
    ok(&cluster, "del a --prefix");
    let deleted = caller.header().await.revision;
    // An unread stream would use up the window of a shared connection.
    let other = connect(&cluster, 0).await;
    let mut late = other.stream(watch(0)).await.expect("a stream");
    assert!(late.message().await.created);
    for mut stream in [live, late] {
        let parts = [stream.message().await, stream.message().await];
        assert_eq!(parts[0].events.len() + parts[1].events.len(), 8);
        let headers = parts.map(|part| (part.fragment, part.header.expect("a header").revision));
        assert_eq!(headers, [(true, deleted - 1), (false, deleted)]);
    }
}

#[test]
fn an_omitted_limit_leaves_room_beyond_the_backlog() {
    const DEFAULT: i64 = 256 << 20;
    let cluster = members(1).start();
    let create = |flags: &str| {
        let created = cluster.ask(0, &format!("bookmark create one a -w json{flags}")).expect(0, &[]).json();
        ["lag", "max_lag"].map(|field| created["bookmarks"][0][field]["bytes"].as_i64().expect("a number"))
    };
    create(" --max-lag-bytes=1000000000");
    assert_eq!(create(""), [0, DEFAULT]);
    ok(&cluster, "put a backlog");
    let [held, _] = create(" --max-lag-bytes=1000000000");
    assert_eq!(create(""), [held, DEFAULT + held]);
    assert_eq!(create(" --max-lag-bytes=1000"), [held, 1000]);
    assert_eq!(create(""), [held, DEFAULT]);
}

#[tokio::test]
async fn events_are_acknowledged_only_if_the_program_succeeds() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    ok(&cluster, "bookmark create one a");
    for value in ["good $(exit 1)", "bad", "good"] {
        caller.put("a", value).await;
    }
    let watch =
        |program: &[&str]| cluster.command(0, "bookmark watch one --until-caught-up").arg("--").args(program).run();
    watch(&["./missing"]).expect(1, &["revision 2 is not acknowledged", "cannot run ./missing"]);
    let failed = watch(&["grep", "good"]).expect(1, &["revision 3 is not acknowledged", "grep failed"]);
    assert_eq!(failed.stdout, "good $(exit 1)\n");
    assert_eq!(watch(&["cat"]).expect(0, &[]).stdout, "PUT\na\nbad\nPUT\na\ngood\n");
    // More than a pipe holds, for programs that do not read it.
    caller.put("a", &"v".repeat(1_200_000)).await;
    watch(&["false"]).expect(1, &["revision 5 is not acknowledged"]);
    watch(&["true"]).expect(0, &[]);
    assert_eq!(ok(&cluster, "bookmark watch one --peek"), "");
}

#[tokio::test]
async fn a_program_is_signalled_and_keeps_its_whole_input() {
    let cluster = members(1).start();
    ok(&cluster, "bookmark create one a");
    connect(&cluster, 0).await.put("a", &"v".repeat(1_200_000)).await;
    let script = "trap 'wc -c; exit' TERM; echo started; for _ in $(seq 600); do sleep 0.1; done";
    let mut watch = Running::start(cluster.command(0, "bookmark watch one").args(["--", "sh", "-c", script]));
    watch.says("started", 1).await;
    watch.terminate();
    eventually_async("the program has read all", async || watch.said().contains("1200007")).await;
}
