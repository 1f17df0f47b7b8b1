//! The client library against real members of Daymark and of etcd, with faults between them and the client.

/// Runs each of these functions as a test against Daymark, and as one against etcd.
macro_rules! against_both {
    ($($test:ident),* $(,)?) => {
        mod daymark {
            $(#[tokio::test]
            async fn $test() {
                crate::client::run(daymark_tests::process::Program::daymark(), super::$test).await;
            })*
        }

        mod etcd {
            $(#[tokio::test]
            async fn $test() {
                let name = concat!(stringify!($test), " (against etcd)");
                if let Some(etcd) = daymark_tests::etcd::oracle_or_skip(name) {
                    crate::client::run(etcd, super::$test).await;
                }
            })*
        }
    };
}

mod calls;
mod examples;
mod feeds;
mod followers;
mod guards;
mod isolation;
mod recipes;
mod stores;
mod terms;

use std::time::Duration;

use daymark_client::{
    Client, Config, Namespace,
    api::etcdserverpb::{AlarmMember, AlarmType},
};
use daymark_tests::{
    cluster::{Builder, Cluster},
    process::Program,
    wait::WAIT_MAX,
};

use crate::link::Link;

/// How long a test may take on a loaded machine.
const TEST_MAX: Duration = Duration::from_secs(180);
/// A TTL that no load of the machine lets expire.
const LONG: Duration = Duration::from_secs(300);

async fn run(program: Program, test: impl AsyncFnOnce(Program)) {
    tokio::time::timeout(TEST_MAX, test(program)).await.expect("the test ends");
}

/// Whether a future is still pending after a time in which it would usually have finished.
async fn stays_pending(future: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(300), future).await.is_err()
}

fn connect<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> Client {
    Client::new(Config { request_timeout: Some(WAIT_MAX), ..Config::new(endpoints) }).expect("valid endpoints")
}

/// The keys with a prefix and their values, as `key=value`.
async fn pairs(namespace: &Namespace, prefix: &str) -> Vec<String> {
    let listing = namespace.list(prefix).await.expect("a list");
    listing.iter().map(|entry| format!("{}={}", entry.key, entry.value.escape_ascii())).collect()
}

/// Sets a key, whatever happens to the first attempts. Returns the revision.
async fn set(namespace: &Namespace, key: &str, value: &str) -> i64 {
    loop {
        match namespace.put(key, value).await {
            Ok(written) => return written.revision,
            Err(error) => assert!(error.outcome_unknown() || error.is_transient(), "{error}"),
        }
    }
}

/// Members of Daymark or etcd, with the options of these tests.
fn members(program: &Program, size: usize) -> Builder {
    Cluster::builder(size).program(program).in_memory().flags(&["--bcrypt-cost=4"])
}

/// A client of the first member, and the link between them.
fn client_behind_link(cluster: &Cluster) -> (Client, Link) {
    let link = Link::to(&cluster.endpoint(0)).expect("a link");
    (connect([link.endpoint()]), link)
}

/// The id of the leader that a member knows; 0 for none.
async fn leader_known_to(cluster: &Cluster, member: usize) -> u64 {
    cluster.client().maintenance().status(&cluster.endpoint(member)).await.expect("a status").leader
}

/// Raises the alarm NOSPACE, and returns it.
async fn raise_no_space(cluster: &Cluster) -> AlarmMember {
    let alarm = AlarmMember { member_id: leader_known_to(cluster, 0).await, alarm: AlarmType::Nospace.into() };
    cluster.client().maintenance().alarm_activate(alarm).await.expect("the alarm is raised");
    alarm
}

/// Replaces the data of a lone member with a snapshot file, and starts the member again. Only for Daymark.
async fn restore(cluster: &mut Cluster, snapshot: &str, flags: &[&str]) {
    cluster.kill(0);
    cluster.restore(0, &[&["snapshot", "restore", snapshot], flags].concat());
    cluster.restart_async(0).await;
}
