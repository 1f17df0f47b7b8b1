//! `daymark mirror` in the cases that the generated disasters do not reach.

use std::fs;
use std::time::Duration;

use daymark_client::kv::{DeleteOptions, PutOptions};
use daymark_client::txn::{Op, Txn};
use daymark_client::{Client, KeyRange};
use daymark_tests::command::{Running, daymark};
use daymark_tests::process::{Program, Server};
use daymark_tests::wire::runtime;
use tokio::time::{sleep, timeout};

use super::running::client;

const DEADLINE: Duration = Duration::from_secs(60);

fn start(source: &Server, target: &Server, flags: &[&str]) -> Running {
    Running::start(
        daymark(&["mirror", "app/", "--endpoints", &source.endpoint(), "--to", &target.endpoint()]).args(flags),
    )
}

async fn pairs(client: &Client) -> Vec<String> {
    let listing = client.list("app/").await.expect("listed");
    listing.iter().map(|entry| format!("{}={}", entry.key.name(), entry.value.escape_ascii())).collect()
}

async fn becomes(target: &Server, expected: &[&str]) {
    let target = client(target);
    let equal = async {
        while pairs(&target).await != expected {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(DEADLINE, equal).await.unwrap_or_else(|_| panic!("the target does not become {expected:?}"));
}

async fn refuses(mut mirror: Running, why: &str) {
    assert_eq!(timeout(DEADLINE, mirror.end()).await.expect("it ends").code(), Some(1));
    assert!(mirror.said().contains(why) && mirror.said().contains("--overwrite"));
}

fn rebuild(server: &mut Server) {
    server.kill();
    fs::remove_dir_all(server.data_dir()).expect("removed");
    server.restart();
}

#[test]
fn a_key_may_change_twice_in_a_revision() {
    let [source, target] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        client(&source).put("app/a", "1").and(client(&source).put("app/b", "1")).await.expect("put");
        let _mirror = start(&source, &target, &[]);
        becomes(&target, &["a=1", "b=1"]).await;
        let delete = Op::delete(KeyRange::From("app/".into()), DeleteOptions::default());
        let twice = Txn::new().then([delete, Op::put("app/a", "2", PutOptions::default())]);
        client(&source).kv().txn(twice).await.expect("written");
        becomes(&target, &["a=2"]).await;
    });
}

#[test]
fn overwrite_holds_only_for_the_start() {
    let [mut source, mut target] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        client(&source).put("app/a", "1").await.expect("put");
        client(&target).put("app/own", "1").await.expect("put");
        let mirror = start(&source, &target, &["--overwrite"]);
        becomes(&target, &["a=1"]).await;
        // The source is idle, so no write fails.
        rebuild(&mut target);
        becomes(&target, &["a=1"]).await;
        rebuild(&mut source);
        refuses(mirror, "the revision has gone back").await;
        becomes(&target, &["a=1"]).await;
    });
}

#[test]
fn a_compacted_source_needs_one_of_the_old_keys() {
    let [source, target] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let original = client(&source);
        original.put("app/a", "1").await.expect("put");
        let mirror = start(&source, &target, &[]);
        becomes(&target, &["a=1"]).await;
        drop(mirror);
        original.delete("app/a").await.expect("deleted");
        original.kv().compact(original.put("app/b", "1").await.expect("put").revision, true).await.expect("compacted");
        refuses(start(&source, &target, &[]), "has none of the old keys").await;
        becomes(&target, &["a=1"]).await;
    });
}

#[test]
fn a_position_without_a_fingerprint_is_checked_by_the_copy() {
    let [source, target] = [(); 2].map(|()| Server::start(&Program::daymark(), &[]));
    runtime().block_on(async {
        let (original, copy) = (client(&source), client(&target));
        let position = original.put("app/a", "1").await.expect("put").revision;
        original.put("app/a", "2").await.expect("put");
        copy.put_json(".mirror/app/", &position).and(copy.put("app/a", "other")).await.expect("put");
        refuses(start(&source, &target, &[]), "the same revision has other keys").await;
        copy.put("app/a", "1").await.expect("put");
        let _mirror = start(&source, &target, &[]);
        becomes(&target, &["a=2"]).await;
    });
}
