//! The obvious ways to consume a bookmark neither lose events nor get stuck.

use daymark_api::{
    daymark::v1::{self, watch_request::Request},
    etcdserverpb as pb,
};
use daymark_client::{Client, Error};
use daymark_tests::{
    command::{Run, Running},
    process::{Program, Server},
    released::{V0_6_0, client_config},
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

/// The recorded bookmark has acknowledged a put of `jobs/1` and a delete, but its row does not name the last event.
#[tokio::test]
async fn a_feed_finds_what_a_bookmark_of_0_6_0_has_skipped() {
    const NAME: &str = ".store/cache";
    for is_compacted in [false, true] {
        let (_directory, recorded) = V0_6_0.unpack("consumer");
        let server = Server::start_on(&Program::daymark(), &recorded.join("member"), &[]);
        let client = Client::new(client_config(&server.endpoint())).expect("a valid endpoint");
        let bookmark = client.bookmarks().get(NAME).await.expect("recorded");
        let changed = client.get("jobs/1").await.expect("read").expect("recorded").mod_revision;
        let later = client.put("jobs/4", "later").await.expect("put").revision;
        if is_compacted {
            client.kv().compact(later, true).await.expect("compacted");
        }
        let next_after = async |handled: (i64, u64)| {
            client.put_json(format!(".feed/{NAME}"), &(bookmark.id, handled)).await.expect("stored");
            client.feed(NAME, "jobs/").await?.next().await
        };
        assert!(matches!(next_after((changed - 1, u64::MAX)).await, Err(Error::Compacted)), "{is_compacted}");
        // A feed of 0.6.0 stored the number of the last event of a revision.
        assert_eq!(next_after((bookmark.revision, 1)).await.expect("nothing is skipped").events[0].key, "jobs/4");
    }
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

#[test]
fn a_replaced_bookmark_is_reported_by_its_exit_code() {
    let cluster = members(1).start();
    let create = "bookmark create one a --max-lag-revisions 1";
    for line in [create, "put a 1", "put a 2"] {
        ok(&cluster, line);
    }
    cluster
        .ask(0, "bookmark watch one")
        .expect(3, &["events are lost", "more than 1 revisions", "bookmark recover one"]);
    cluster.ask(0, create).expect(3, &["events are lost", "more than 1 revisions"]);
    ok(&cluster, create);
    assert_eq!(ok(&cluster, "bookmark watch one --existing --until-caught-up"), "PUT\na\n2\n");
    assert_eq!(ok(&cluster, "bookmark watch one --existing --until-caught-up"), "");
}

#[tokio::test]
async fn create_says_that_it_has_replaced_a_lost_bookmark() {
    let cluster = members(1).start();
    for line in ["bookmark create one a --max-lag-bytes 1", "put a 1"] {
        ok(&cluster, line);
    }
    let bookmarks = cluster.client().bookmarks();
    for reason in ["it lagged by more than 1 bytes", ""] {
        assert_eq!(bookmarks.create("one", "a", Default::default()).await.expect("created").lost_reason, reason);
    }
}

#[test]
fn a_script_with_a_position_notices_each_loss() {
    let cluster = members(1).start();
    let watch = || cluster.ask(0, "bookmark watch one --store-position --existing --until-caught-up -- cat");
    let revision = || cluster.ask(0, "get a -w json").json()["header"]["revision"].clone();
    let create = "bookmark create one --from-key .";
    ok(&cluster, "put a 0");
    ok(&cluster, create);
    assert_eq!(watch().expect(0, &[]).stdout, "PUT\na\n0\n");
    for (value, reason) in [(1, "acknowledged unhandled events"), (2, "replaced by another one")] {
        // The position is in the range. Acknowledging its change is no loss, and looking acknowledges nothing.
        ok(&cluster, &format!("bookmark advance one {}", revision()));
        ok(&cluster, "put a seen");
        cluster.ask(0, "bookmark watch one --until-caught-up").expect(0, &["seen", "Not acknowledging"]);
        cluster.ask(0, "bookmark watch one -- true").expect(1, &["--store-position"]);
        cluster.ask(0, "bookmark recover one").expect(0, &["nothing to recover"]);
        ok(&cluster, "compact --yes");
        assert_eq!(watch().expect(0, &[]).stdout, "PUT\na\nseen\n");

        ok(&cluster, &format!("put a {value}"));
        let touch =
            if value == 1 { format!("bookmark advance one {}", revision()) } else { "bookmark delete one".into() };
        for line in [&touch, create, "compact --yes"] {
            ok(&cluster, line);
        }
        for _ in 0..2 {
            watch().expect(3, &[reason]);
        }
        cluster.ask(0, "bookmark recover one").expect(0, &["can begin again"]);
        assert_eq!(watch().expect(0, &[]).stdout, format!("PUT\na\n{value}\n"));
    }
}

#[test]
fn a_program_sees_each_event_in_variables_or_its_input() {
    let cluster = members(1).start();
    let variables = r#"echo "$ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY""#;
    let each = "4 \"DELETE\" \"a1\"\n4 \"DELETE\" \"a2\"\n";
    let runs = [
        ("", variables.to_owned(), each),
        ("", format!("cat >/dev/null; {variables}"), each),
        (" --per-event", "grep -c DELETE".to_owned(), "1\n1\n"),
        ("", "grep -c DELETE".to_owned(), "2\n"),
        ("", "grep -c DELETE /dev/stdin".to_owned(), "2\n"),
    ];
    ok(&cluster, "put a1 v");
    ok(&cluster, "put a2 v");
    for number in 0..runs.len() {
        ok(&cluster, &format!("bookmark create {number} a --prefix"));
    }
    ok(&cluster, "del a --prefix");
    for (number, (flags, script, expected)) in runs.iter().enumerate() {
        let mut watch = cluster.command(0, &format!("bookmark watch {number} --until-caught-up{flags} -- sh -c"));
        assert_eq!(watch.arg(script).run().expect(0, &[]).stdout, *expected, "{script}");
    }
}

#[tokio::test]
async fn the_list_names_the_consumers_at_all_members() {
    let mut cluster = members(3).start();
    ok(&cluster, "bookmark create one a");
    cluster.ask(0, "bookmark list").expect(0, &["CONSUMERS", "none"]);
    let mut watch = Running::start(&mut cluster.command(1, "bookmark watch one"));
    let count = || cluster.ask(0, "bookmark list -w json").json()["bookmarks"][0]["consumers"].as_array().map(Vec::len);
    eventually_async("it is attached", async || count() == Some(1)).await;
    cluster.ask(2, "bookmark list").expect(0, &["127.0.0.1:"]);
    cluster.kill(1);
    watch.says("trying again", 1).await;
    cluster.ask(0, "bookmark list").expect(0, &["unknown", "have not named their consumers"]);
}

#[test]
fn a_list_that_is_not_complete_hides_no_loss() {
    let cluster = members(1).start();
    let watch = |program| {
        cluster.ask(0, &format!("bookmark watch one --store-position --existing --until-caught-up -- {program}"))
    };
    watch("true").expect(1, &["not found"]);
    ok(&cluster, "put a listed");
    ok(&cluster, "bookmark create one a");
    watch("false").expect(1, &["not complete"]);
    ok(&cluster, "del a");
    ok(&cluster, "bookmark advance one 4");
    watch("true").expect(3, &["acknowledged unhandled events"]);
    // Only Go can continue its own list.
    let id = cluster.ask(0, "bookmark list -w json").json()["bookmarks"][0]["id"].clone();
    ok(&cluster, &format!(r#"put .feed/one [{id},[0,0],"YQ==",4]"#));
    watch("true").expect(1, &["a Go consumer has not completed its list"]);
}

#[tokio::test]
async fn a_script_does_not_run_without_the_variable_that_it_uses() {
    let cluster = members(1).start();
    ok(&cluster, "bookmark create one a");
    connect(&cluster, 0).await.put("a", &"v".repeat(200_000)).await;
    let mut watch = cluster.command(0, "bookmark watch one --until-caught-up -- sh -c");
    assert_eq!(watch.arg("echo ran $ETCD_WATCH_VALUE").run().expect(1, &["too large for ETCD_WATCH_VALUE"]).stdout, "");
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("handler"), "#!/bin/sh\necho $ETCD_WATCH_VALUE\n").expect("written");
    let mut watch = cluster.command(0, "bookmark watch one --until-caught-up -- handler");
    watch.env("PATH", dir.path()).run().expect(1, &["too large for ETCD_WATCH_VALUE"]);
}

#[test]
fn the_consumer_keeps_its_bookmark_whoever_recovers_it() {
    let cluster = members(1).start();
    let setup = "bookmark create one a --max-lag-bytes 1|role add r|role grant-permission r read a|user add ann:secret|\
                 user grant-role ann r|user add root:secret|auth enable";
    for line in setup.split('|') {
        ok(&cluster, line);
    }
    for user in ["root", "ann"] {
        ok(&cluster, "put a 1 --user root:secret");
        cluster.ask(0, &format!("bookmark recover one --user {user}:secret")).expect(0, &["can begin again"]);
        ok(&cluster, "bookmark watch one --until-caught-up --user ann:secret");
    }
}

#[tokio::test]
async fn a_feed_in_a_namespace_is_recovered_without_its_bookmark() {
    let cluster = members(1).start();
    let team = cluster.client().namespace("team/");
    team.feed("count", "jobs/").await.expect("opened");
    ok(&cluster, "bookmark delete team/count");
    cluster.ask(0, "bookmark recover team/count").expect(0, &["can begin again"]);
    team.feed("count", "jobs/").await.expect("it begins again");
}
