//! The cluster that disasters happen to: one member, and a client that writes random changes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use daymark_client::kv::PutOptions;
use daymark_client::{Client, KeyRange, Namespace};
use daymark_tests::process::{Program, Server};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::restore::running::{client, revision};

/// The keys that mirror and feed follow. There are more of them than a fingerprint has samples.
pub const PREFIX: &str = "app/";
const KEYS: u32 = 40;
const LEASE: i64 = 7;

/// An election takes most of the time of a start of etcd.
const QUICK_START: [&str; 2] = ["--heartbeat-interval=10", "--election-timeout=100"];

/// Keys without their prefix, and values.
pub type Values = BTreeMap<String, Bytes>;

pub async fn values(namespace: &Namespace, prefix: &str) -> Values {
    let listing = namespace.namespace(prefix).list("").await.expect("listed");
    listing.into_iter().map(|entry| (entry.key.to_string(), entry.value)).collect()
}

#[derive(Clone)]
enum Write {
    Put { key: String, value: String, is_leased: bool },
    DeletePrefix(String),
}

pub struct Source {
    pub server: Server,
    pub client: Client,
    /// The writes of this history, and of the one in the copy of the data directory.
    writes: Vec<Write>,
    copied_writes: Vec<Write>,
    /// The states of `PREFIX` that this history has had since the last disaster.
    pub states: Vec<Values>,
    markers: u32,
}

impl Source {
    pub fn start(program: &Program, is_etcd: bool) -> Self {
        let server = Server::start(program, if is_etcd { &QUICK_START } else { &[] });
        let client = client(&server);
        Self { server, client, writes: Vec::new(), copied_writes: Vec::new(), states: Vec::new(), markers: 0 }
    }

    pub async fn revision(&self) -> i64 {
        revision(&self.client).await
    }

    /// Starts the member on whatever its data directory has. A new client has no broken connection.
    pub fn restart(&mut self) {
        self.server.restart();
        self.client = client(&self.server);
    }

    /// Kills the member and removes its data.
    pub fn wipe(&mut self) {
        self.server.kill();
        fs::remove_dir_all(self.server.data_dir()).expect("removed");
    }

    pub fn crash(&mut self) {
        self.server.kill();
        copy_directory(self.server.data_dir(), &self.copy());
        self.copied_writes.clone_from(&self.writes);
        self.restart();
    }

    pub fn roll_back(&mut self) {
        self.server.kill();
        copy_directory(&self.copy(), self.server.data_dir());
        self.writes.clone_from(&self.copied_writes);
        self.restart();
    }

    pub fn rebuild(&mut self) {
        self.wipe();
        self.writes.clear();
        self.restart();
    }

    pub async fn replay(&mut self, rng: &mut StdRng) {
        let mut writes = self.writes.clone();
        self.rebuild();
        let changed = rng.random_range(0..writes.len().max(1));
        if let Some(Write::Put { value, .. }) = writes.get_mut(changed) {
            value.push('!');
        }
        for write in writes {
            self.apply(write).await;
        }
    }

    pub async fn compact(&self) {
        // It fails if this revision is compacted already.
        let _ = self.client.kv().compact(self.revision().await, true).await;
    }

    /// Begins the list of states anew.
    pub async fn note_state(&mut self) {
        self.states = vec![values(&self.client, PREFIX).await];
    }

    /// Few values are used, so that two histories often make the same write.
    pub async fn write_some(&mut self, rng: &mut StdRng, count: i64) {
        for _ in 0..count {
            let key =
                format!("{}{:02}", if rng.random_ratio(1, 5) { "other/" } else { PREFIX }, rng.random_range(0..KEYS));
            self.apply(match rng.random_range(0..20) {
                0 => Write::DeletePrefix(key[..key.len() - 1].to_owned()),
                1..4 => Write::DeletePrefix(key),
                kind => Write::Put { key, value: rng.random_range(0..3).to_string(), is_leased: kind == 4 },
            })
            .await;
            self.states.push(values(&self.client, PREFIX).await);
        }
    }

    /// Puts a key that no history has had, and returns it without the prefix. A follower that has it has caught up.
    pub async fn mark(&mut self) -> String {
        self.markers += 1;
        let name = format!("marker/{}", self.markers);
        self.apply(Write::Put { key: format!("{PREFIX}{name}"), value: String::new(), is_leased: false }).await;
        self.states.push(values(&self.client, PREFIX).await);
        name
    }

    async fn apply(&mut self, write: Write) {
        match write.clone() {
            Write::Put { key, value, is_leased } => {
                if is_leased && self.client.lease().time_to_live(LEASE, false).await.expect("asked").ttl < 0 {
                    self.client.lease().grant(86_400, LEASE).await.expect("granted");
                }
                let options = PutOptions { lease: if is_leased { LEASE } else { 0 }, ..PutOptions::default() };
                self.client.kv().put_with(key, value, options).await.expect("put");
            }
            Write::DeletePrefix(prefix) => {
                drop(self.client.kv().delete(KeyRange::prefix(prefix)).await.expect("deleted"))
            }
        }
        self.writes.push(write);
    }

    fn copy(&self) -> PathBuf {
        self.server.data_dir().with_extension("copy")
    }
}

/// Replaces `to`. The unused part of the log takes neither time nor space.
fn copy_directory(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("removed");
    }
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status().expect("cp runs").success());
}
