//! Keys, transactions, watches, compaction, leases and bookmarks on one member, and their durability.

use daymark_api::etcdserverpb as pb;
use daymark_tests::{
    caller::{put, watch_all},
    command::Run,
    history::History,
    process::http_get_within,
    wait::{WAIT_MAX, eventually_async},
};

use super::{connect, members, ok, texts};

#[test]
fn keys_are_written_read_and_deleted() {
    let cluster = members(1).start();
    for line in ["put jobs/1 waiting", "put jobs/2 waiting", "put jobs/1 running", "put other 1"] {
        assert_eq!(ok(&cluster, line), "OK\n");
    }
    assert_eq!(ok(&cluster, "get jobs/ --prefix"), "jobs/1\nrunning\njobs/2\nwaiting\n");
    assert_eq!(ok(&cluster, "del jobs/ --prefix"), "2\n");
    assert_eq!(ok(&cluster, "get a --from-key"), "other\n1\n");
    assert_eq!(ok(&cluster, "get jobs/ --prefix --rev=2"), "jobs/1\nwaiting\n");
}

#[test]
fn a_transaction_takes_the_branch_of_its_comparison() {
    let cluster = members(1).start();
    let claim = b"create(\"owner\") = \"0\"\n\nput owner me\n\nget owner\n\n";
    for expected in ["SUCCESS\n\nOK\n", "FAILURE\n\nowner\nme\n"] {
        assert_eq!(cluster.command(0, "txn").run_with_input(claim).expect(0, &[]).stdout, expected);
    }
}

#[tokio::test]
async fn a_watch_replays_history_until_it_is_compacted() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    let first = caller.put("a", "1").await;
    let mut watch = caller.watch(first).await;
    let last = caller.put("a", "2").await;
    assert_eq!(texts(&watch.events(2).await), ["a=1", "a=2"]);

    ok(&cluster, &format!("compaction {last}"));
    cluster.ask(0, &format!("get a --rev={first}")).expect(1, &["compacted"]);
    let mut late = caller.stream(watch_all(first)).await.expect("a stream");
    assert!(late.message().await.created);
    assert_eq!(late.message().await.compact_revision, last);
}

#[tokio::test]
async fn a_lease_survives_a_restart_and_is_revoked_with_its_keys() {
    let mut cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    caller.ok(pb::LeaseGrantRequest { id: 7, ttl: 3600 }).await;
    caller.ok(pb::PutRequest { lease: 7, ..put("leased", "1") }).await;
    cluster.restart(0);
    cluster.ask(0, "lease keep-alive --once 7").expect(0, &["TTL(3600)"]);
    cluster.ask(0, "lease timetolive --keys 7").expect(0, &["[leased]"]);
    ok(&cluster, "lease revoke 7");
    assert_eq!(ok(&cluster, "get leased"), "");
}

#[tokio::test]
async fn an_expired_lease_deletes_its_keys() {
    // The shortest TTL is one and a half election timeouts.
    let cluster = members(1).flags(&["--election-timeout=2500"]).start();
    let caller = connect(&cluster, 0).await;
    let mut watch = caller.watch(0).await;
    // On a stalled machine, a lease can expire before it gets its key.
    eventually_async("a key has the lease", async || {
        let lease = caller.ok(pb::LeaseGrantRequest { id: 0, ttl: 1 }).await.id;
        let written = caller.call(pb::PutRequest { lease, ..put("leased", "1") }).await;
        written.inspect_err(|refusal| assert!(refusal.message.contains("lease not found"), "{refusal:?}")).is_ok()
    })
    .await;
    assert_eq!(texts(&watch.events(2).await), ["leased=1", "leased="]);
    assert_eq!(caller.value("leased").await, None);
}

#[tokio::test]
async fn acknowledged_writes_survive_kill_9() {
    let mut cluster = members(1).start();
    let endpoint = cluster.endpoint(0);
    let history = History::new(4);
    for _ in 0..2 {
        let enough = history.acknowledged().await + 50;
        let crash = async {
            eventually_async("writes are acknowledged", async || history.acknowledged().await >= enough).await;
            cluster.kill(0);
        };
        history.write_until(&endpoint, || crash).await;
        cluster.start(0);
        assert_eq!(history.violations(&endpoint, true).await, [""; 0]);
    }
}

#[tokio::test]
async fn a_bookmark_resumes_after_compaction_and_shows_its_lag() {
    let cluster = members(1).start();
    let caller = connect(&cluster, 0).await;
    let run = |line: &str| ok(&cluster, &format!("bookmark {line}"));
    run("create scheduler jobs/ --prefix --max-lag-revisions 5");
    caller.put("jobs/1", "waiting").await;
    cluster.client().kv().delete("jobs/1").await.expect("deleted");
    caller.ok(pb::CompactionRequest { revision: caller.put("other", "").await, physical: true }).await;
    let listed = run("list");
    assert!(
        listed.lines().nth(1).is_some_and(|line| line.starts_with("scheduler  jobs/*  1         2 of 5")),
        "{listed}"
    );
    let (_, metrics) = http_get_within(cluster.client_port(0), "/metrics", WAIT_MAX).expect("metrics");
    assert!(metrics.contains("daymark_bookmark_lag_revisions{name=\"scheduler\"} 2\n"), "{metrics}");
    assert_eq!(run("watch scheduler --peek"), "PUT\njobs/1\nwaiting\nDELETE\njobs/1\n\n");
    assert_eq!(run("watch scheduler --until-caught-up"), "PUT\njobs/1\nwaiting\nDELETE\njobs/1\n\n");
    assert_eq!(run("watch scheduler --until-caught-up"), "");
    let skipped = caller.put("jobs/2", "").await;
    let advanced = run(&format!("advance scheduler {skipped} -w json"));
    let advanced: serde_json::Value = serde_json::from_str(&advanced).expect("JSON");
    assert_eq!(advanced["bookmarks"][0]["revision"], skipped);
    run("delete scheduler");
    run(&format!("create late jobs/ --prefix --start-revision {skipped}"));
    assert_eq!(run("watch late --peek"), "PUT\njobs/2\n\n");
    for (line, error) in [
        ("watch scheduler", "bookmark not found"),
        ("create one a --start-revision 2", "has been compacted"),
        ("create one b a", "range of a bookmark"),
        ("create one\ttwo a", "name of a bookmark"),
        ("create one a --max-lag-bytes=-1", "not negative"),
        ("create one a --lease 7b", "lease not found"),
    ] {
        let refused = cluster.ask(0, &format!("bookmark {line}"));
        assert!(refused.code != Some(0) && refused.stderr.contains(error), "{line}: {refused:?}");
    }
}
