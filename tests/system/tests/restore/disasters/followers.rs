//! The backup, the mirror and the consumer of a feed that follow a [`Source`], and what each of them must have copied.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use daymark_client::{Client, Entry, Error, Feed};
use daymark_tests::{
    command::{Running, daymark},
    process::{Program, Server},
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::source::{PREFIX, Source, Values, values};
use crate::restore::path;
use crate::restore::running::{client, keys, run};

/// How long a follower may take to catch up.
const DEADLINE: Duration = Duration::from_secs(120);
/// A follower that has skipped a marker never gets it. So the source gets another one after this time.
const MARKER_INTERVAL: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(40);

/// What a follower does during a disaster. One that does not run misses that the revision went back.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Exposure {
    Running,
    Frozen,
    Killed,
}

fn expose(process: &mut Option<Running>, exposure: Exposure) {
    match exposure {
        Exposure::Running => {}
        Exposure::Frozen => process.iter().for_each(|process| process.signal(Signal::STOP)),
        Exposure::Killed => *process = None,
    }
}

pub enum Outcome {
    Right,
    Refused,
    /// The copy is right, but has followed a replaced history. After a compaction, its keys looked like later writes.
    Indistinguishable,
    Wrong(String),
    Destroyed(String),
    /// It has neither copied nor had a reason to refuse.
    Stuck(String),
}

impl Outcome {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Right => "right",
            Self::Refused => "refused",
            Self::Indistinguishable => "right, replacement hidden by a compaction",
            Self::Wrong(_) => "WRONG",
            Self::Destroyed(_) => "DESTROYED",
            Self::Stuck(_) => "STUCK",
        }
    }
}

/// The result of [`keys`].
type Digest = (usize, Vec<u8>);

pub struct Backup {
    home: TempDir,
    is_continuous: bool,
    process: Option<Running>,
    /// The member that is restored.
    restored: Server,
    /// The states that a run has saved with exit code 0.
    saved: Vec<(i64, Digest)>,
}

impl Backup {
    pub fn new(is_continuous: bool) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let restored = Server::prepare(&Program::daymark(), &home.path().join("restored"), &[]);
        Self { home, is_continuous, process: None, restored, saved: Vec::new() }
    }

    fn place(&self) -> PathBuf {
        self.home.path().join("backups")
    }

    fn names(&self) -> BTreeSet<String> {
        let files = fs::read_dir(self.place()).into_iter().flatten();
        files.map(|file| file.expect("listed").file_name().into_string().expect("UTF-8")).collect()
    }

    fn run_command(&self, source: &Source, flag: &str) -> Command {
        daymark(&["backup", "run", flag, "--to", path(&self.place()), "--endpoints", &source.server.endpoint()])
    }

    fn restore_command(&self, server: &Server, flags: &[&str]) -> Command {
        let mut command = daymark(&["backup", "restore", "--from", path(&self.place())]);
        let peer = format!("http://{}", server.peer_endpoint());
        command.args(["--data-dir", path(server.data_dir()), "--initial-advertise-peer-urls", &peer]);
        command.arg(format!("--initial-cluster=default={peer}")).args(flags);
        command
    }

    pub fn expose(&mut self, exposure: Exposure) {
        expose(&mut self.process, exposure);
    }

    pub fn resume(&mut self, source: &Source) {
        self.process = self.is_continuous.then(|| Running::start(&mut self.run_command(source, "--every=100ms")));
    }

    /// If the restore is refused, the source starts without data.
    pub async fn restore_into(&self, source: &mut Source, keeps_revision: bool) {
        source.wipe();
        let flags = if keeps_revision { &["--keep-revision"][..] } else { &[] };
        let _ = run(&mut self.restore_command(&source.server, flags)).await;
        source.restart();
    }

    async fn restore(&mut self, flags: &[&str]) -> Result<Digest, String> {
        let _ = fs::remove_dir_all(self.restored.data_dir());
        run(&mut self.restore_command(&self.restored, flags)).await?;
        self.restored.restart();
        let digest = keys(&client(&self.restored), 0).await;
        self.restored.kill();
        Ok(digest)
    }

    /// Backs up the source, and restores the newest state. The clock of the backup is wrong by `years`.
    pub async fn check(&mut self, source: &Source, years: i32) -> Outcome {
        let (revision, earlier) = (source.revision().await, self.names());
        let mut has_saved = false;
        if let Some(mut process) = self.process.take() {
            process.signal(Signal::CONT);
            let (ending, begun) = (format!("-{revision}.changes"), Instant::now());
            while !self.names().difference(&earlier).any(|name| name.ends_with(&ending)) {
                if begun.elapsed() > DEADLINE {
                    return Outcome::Stuck(process.said());
                }
                sleep(POLL).await;
            }
            process.terminate();
            has_saved = process.end().await.success();
        }
        if !has_saved && let Err(said) = run(&mut self.run_command(source, "--once")).await {
            return Outcome::Stuck(said);
        }
        for name in self.names().difference(&earlier).filter(|_| years != 0) {
            let year = name[..4].parse::<i32>().expect("a year") + years;
            // Not every year has the 29th of February.
            let moved = format!("{year}{}{}", name[4..8].replace("0229", "0228"), &name[8..]);
            fs::rename(self.place().join(name), self.place().join(moved)).expect("renamed");
        }
        let expected = keys(&source.client, 0).await;
        self.saved.push((revision, expected.clone()));
        match self.restore(&[]).await {
            Ok(found) if found == expected => Outcome::Right,
            Ok(found) => Outcome::Wrong(format!("the newest state has other keys: {} for {}", found.0, expected.0)),
            Err(said) if said.contains("a clock was wrong") => self.find(revision, &expected, said).await,
            Err(said) => Outcome::Stuck(said),
        }
    }

    /// Restores a state that was saved before later disasters.
    pub async fn check_earlier(&mut self, rng: &mut StdRng) -> Outcome {
        let Some((revision, expected)) = self.saved.choose(rng).cloned() else { return Outcome::Refused };
        match self.restore(&["--revision", &revision.to_string()]).await {
            Ok(found) if found == expected => Outcome::Right,
            Ok(_) => Outcome::Wrong(format!("revision {revision} has other keys than those that were saved")),
            Err(said) => self.find(revision, &expected, said).await,
        }
    }

    /// After a refusal, one of the series must still have the state.
    async fn find(&mut self, revision: i64, expected: &Digest, refusal: String) -> Outcome {
        let listed = run(&mut daymark(&["backup", "list", "-wjson", "--from", path(&self.place())])).await;
        let listed: Value = serde_json::from_str(&listed.expect("listed")).expect("JSON");
        for series in listed["spans"].as_array().expect("spans").iter().filter_map(|span| span["series"].as_str()) {
            if self.restore(&["--series", series, "--revision", &revision.to_string()]).await.as_ref() == Ok(expected) {
                return Outcome::Refused;
            }
        }
        Outcome::Destroyed(format!("no series has revision {revision} as it was saved: {refusal}"))
    }
}

pub struct Mirror {
    target: Server,
    process: Option<Running>,
    /// The entries of the source when the copy was last found right, and the position of the mirror then.
    good: Vec<Entry>,
    position: i64,
}

impl Mirror {
    pub fn new() -> Self {
        Self { target: Server::start(&Program::daymark(), &[]), process: None, good: Vec::new(), position: 0 }
    }

    pub fn expose(&mut self, exposure: Exposure) {
        expose(&mut self.process, exposure);
    }

    fn start(&self, source: &Source, flags: &[&str]) -> Running {
        let mut command = daymark(&["mirror", PREFIX, "--endpoints", &source.server.endpoint()]);
        Running::start(command.args(["--to", &self.target.endpoint()]).args(flags))
    }

    pub fn resume(&mut self, source: &Source) {
        match &self.process {
            Some(process) => process.signal(Signal::CONT),
            None => self.process = Some(self.start(source, &[])),
        }
    }

    /// Waits until the mirror has caught up. Fails with its words if it ends or takes too long.
    async fn catch_up(&mut self, source: &mut Source, target: &Client) -> Result<(), String> {
        let (process, begun) = (self.process.as_mut().expect("it was resumed"), Instant::now());
        loop {
            let (marker, marked) = (format!("{PREFIX}{}", source.mark().await), Instant::now());
            while marked.elapsed() < MARKER_INTERVAL {
                if target.get(&marker).await.expect("read").is_some() {
                    return Ok(());
                }
                if process.has_ended() || begun.elapsed() > DEADLINE {
                    return Err(process.said());
                }
                sleep(POLL).await;
            }
        }
    }

    pub async fn check(&mut self, source: &mut Source, is_replaced: bool, has_compacted: bool) -> Outcome {
        let target = client(&self.target);
        let good: Values = self.good.iter().map(|entry| (entry.key.to_string(), entry.value.clone())).collect();
        let caught_up = self.catch_up(source, &target).await;
        let mut outcome = Outcome::Right;
        if let Err(said) = &caught_up {
            if !said.contains("--overwrite") || !(is_replaced || has_compacted) {
                return Outcome::Stuck(said.clone());
            }
            let kept = values(&target, PREFIX).await;
            // It may have followed for a while, and then have missed a compaction.
            if kept != good && !source.states.contains(&kept) {
                return Outcome::Destroyed(format!("it has changed the copy, and then said: {said}"));
            }
            self.process = Some(self.start(source, &["--overwrite"]));
            if let Err(said) = self.catch_up(source, &target).await {
                return Outcome::Stuck(said);
            }
            outcome = Outcome::Refused;
        }
        let now = source.client.namespace(PREFIX).list("").await.expect("listed").entries;
        let (copy, original) = (values(&target, PREFIX).await, values(&source.client, PREFIX).await);
        if copy != original {
            return Outcome::Wrong(format!("it has caught up with {copy:?}, but the source has {original:?}"));
        }
        // A history that has had all keys of the copy may change them afterwards.
        let has_good = |state: &Values| good.iter().all(|(key, value)| state.get(key) == Some(value));
        if caught_up.is_ok() && is_replaced && !source.states.iter().any(has_good) {
            let old = |entry: &Entry| self.good.iter().find(|old| old.key == entry.key);
            let is_possible = |entry: &Entry| {
                entry.mod_revision > self.position || old(entry).is_some_and(|old| old.value == entry.value)
            };
            let is_shared = |entry: &Entry| entry.create_revision <= self.position && old(entry).is_some();
            if !(has_compacted && now.iter().all(is_possible) && now.iter().any(is_shared)) {
                return Outcome::Destroyed(format!("it has replaced {good:?} by {copy:?} unasked"));
            }
            outcome = Outcome::Indistinguishable;
        }
        self.position = now.iter().map(|entry| entry.mod_revision).max().expect("a marker");
        self.good = now;
        outcome
    }
}

/// Keeps `VIEW` in the source equal to `PREFIX`, by the events of a feed.
pub struct Consumer {
    client: Client,
    feed: Option<Feed>,
}

const VIEW: &str = "view/";

impl Consumer {
    pub fn new(source: &Source) -> Self {
        Self { client: client(&source.server), feed: None }
    }

    /// Creates the feed and the view anew.
    async fn list(&self, source: &Source) -> Feed {
        source.client.delete_feed("view").await.expect("deleted");
        source.client.delete_prefix(VIEW).await.expect("deleted");
        // Unlike a write, a read is repeated if the member has restarted.
        self.client.get(VIEW).await.expect("read");
        let feed = self.client.feed("view", PREFIX).await.expect("opened");
        for (key, value) in values(&source.client, PREFIX).await {
            source.client.put(format!("{VIEW}{key}"), value).await.expect("put");
        }
        feed
    }

    pub async fn check(&mut self, source: &mut Source) -> Outcome {
        let Some(feed) = &mut self.feed else {
            self.feed = Some(self.list(source).await);
            return Outcome::Right;
        };
        let (mut marker, begun) = (source.mark().await, Instant::now());
        while source.client.get(format!("{VIEW}{marker}")).await.expect("read").is_none() {
            match timeout(MARKER_INTERVAL, feed.next()).await {
                Ok(Ok(batch)) => {
                    let write = batch.events.iter().fold(batch.done(), |write, event| {
                        let key = [VIEW.as_bytes(), &event.key[PREFIX.len()..]].concat();
                        write.and(match &event.entry {
                            Some(entry) => self.client.put(key, &entry.value),
                            None => self.client.delete(key),
                        })
                    });
                    write.await.expect("written");
                }
                Ok(Err(Error::Compacted)) => {
                    self.feed = Some(self.list(source).await);
                    return Outcome::Refused;
                }
                Ok(Err(error)) => return Outcome::Stuck(error.to_string()),
                Err(_) if begun.elapsed() > DEADLINE => return Outcome::Stuck("no events come".to_owned()),
                Err(_) => marker = source.mark().await,
            }
        }
        let (view, original) = (values(&source.client, VIEW).await, values(&source.client, PREFIX).await);
        if view == original { Outcome::Right } else { Outcome::Wrong(format!("it has made {view:?} of {original:?}")) }
    }
}
