//! What the tests of backups and migrations share: a command that runs beside the test, and the history of a store.

use std::process::Command;

use daymark_client::kv::GetOptions;
use daymark_client::watch::{Update, WatchOptions};
use daymark_client::{Client, ClientError, Config, KeyRange};
use daymark_tests::{command::Running, process::Server};
use prost::Message;
use sha2::{Digest, Sha256};

pub fn client(server: &Server) -> Client {
    Client::new(Config::new([server.endpoint()])).expect("a client")
}

pub async fn revision(client: &Client) -> i64 {
    client.kv().get("none").await.expect("read").header.expect("a header").revision
}

/// Whether a store refuses a write because a migration has switched, by the alarm or by the fence.
pub fn is_fenced(error: &ClientError) -> bool {
    ["corrupt cluster", "has moved to another cluster"].iter().any(|words| error.to_string().contains(words))
}

/// Whether it does so for the time of the switch.
pub fn is_frozen(error: &ClientError) -> bool {
    error.to_string().contains("is being moved")
}

/// Runs a command to its end. Returns what it said if it has succeeded, and as an error if not.
pub async fn run(command: &mut Command) -> Result<String, String> {
    let mut running = Running::start(command);
    if running.end().await.success() { Ok(running.said()) } else { Err(running.said()) }
}

/// The number of keys at a revision (0: now), and a digest of their values, revisions, versions and leases.
pub async fn keys(client: &Client, revision: i64) -> (usize, Vec<u8>) {
    let (mut start, mut count, mut hash) = (vec![0], 0, Sha256::new());
    loop {
        let options = GetOptions { revision, limit: 20_000, ..GetOptions::default() };
        let page = client.kv().get_with(KeyRange::From(start.into()), options).await.expect("read");
        page.kvs.iter().for_each(|kv| hash.update(kv.encode_length_delimited_to_vec()));
        count += page.kvs.len();
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => start = [&last.key[..], &[0]].concat(),
            None => return (count, hash.finalize().to_vec()),
        }
    }
}

/// The number of events of these revisions, and a digest of them with their previous values.
pub async fn events(client: &Client, first: i64, last: i64) -> (usize, Vec<u8>) {
    let options = WatchOptions { start_revision: first, prev_kv: true, ..WatchOptions::default() };
    let mut watcher = client.watch().start(KeyRange::All, options).await.expect("a watch");
    let (mut count, mut hash) = (0, Sha256::new());
    while watcher.next_revision() <= last {
        let Some(Update::Events(events)) = watcher.next().await.expect("events") else { continue };
        for event in events.iter().filter(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= last)) {
            hash.update(event.encode_length_delimited_to_vec());
            count += 1;
        }
    }
    (count, hash.finalize().to_vec())
}
