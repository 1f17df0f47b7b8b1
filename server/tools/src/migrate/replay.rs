//! The core of `daymark migrate`: applies each revision of the old cluster to the new cluster, in order and exactly
//! once.
//!
//! A [`Backlog`] watches the old cluster and buffers its revisions. [`Replay`] sends each of them to the new cluster as
//! one transaction. The transaction must get the same revision number in the new cluster as in the old one. So if any
//! other client writes to the new cluster, the migration ends with an error.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use daymark_client::kv::GetOptions;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, ClientError, KeyRange};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::is_transient;
use super::leases::Leases;
use super::pace::{Pace, WINDOW_MAX};
use super::transaction::Revision;
use crate::source;

/// The advice in the error message when the new cluster is not a copy of the old one.
pub const START_AGAIN: &str = "the new cluster cannot follow: remove its data, and start again with --snapshot";

/// The memory for buffered revisions: a quarter of an hour at 1,000 writes of 1 KiB a second. When it is full, the
/// watch is no longer read, and later revisions stay in the history of the old cluster.
const BACKLOG_BYTES_MAX: u32 = 1 << 30;
/// A batch of transactions ends once its keys and values exceed this size.
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// How often the set of leases and the compact revision are copied to the new cluster.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A queue of revisions that have arrived from the old cluster but are not replayed yet. Its memory is bounded.
pub struct Backlog(mpsc::UnboundedReceiver<Result<(Revision, OwnedSemaphorePermit), ClientError>>);

impl Backlog {
    /// Starts a task that watches all keys of the cluster `old` and queues every revision after `revision`.
    pub async fn after(old: &Client, revision: i64) -> anyhow::Result<Self> {
        let options = WatchOptions { start_revision: revision + 1, ..WatchOptions::default() };
        let mut watcher: Watcher = old.watch().start(KeyRange::All, options).await.context("the old cluster")?;
        let (sender, receiver) = mpsc::unbounded_channel();
        let memory = Arc::new(Semaphore::new(BACKLOG_BYTES_MAX as usize));
        tokio::spawn(async move {
            loop {
                let events = match watcher.next().await {
                    Ok(Some(Update::Events(events))) => events,
                    Ok(_) => continue,
                    Err(error) => return sender.send(Err(error)).ok(),
                };
                for revision in Revision::split(events) {
                    let bytes = u32::try_from(revision.bytes()).unwrap_or(u32::MAX).min(BACKLOG_BYTES_MAX);
                    sender.send(Ok((revision, memory.clone().acquire_many_owned(bytes).await.ok()?))).ok()?;
                }
            }
        });
        Ok(Self(receiver))
    }
}

/// Applies the revisions of a [`Backlog`] to the new cluster. Also copies the leases and the compact revision of the
/// old cluster.
pub struct Replay {
    old: Client,
    /// The members of the new cluster. The first one is used until it fails.
    members: VecDeque<Client>,
    backlog: Backlog,
    leases: Leases,
    /// The revision of the new cluster. `next` begins right after it.
    position: watch::Sender<i64>,
    /// The revisions that have been taken from the backlog but are not known to be applied.
    next: VecDeque<Revision>,
    pace: Pace,
    /// Whether transactions may have been applied beyond `position`.
    is_in_doubt: bool,
    /// The compact revision that was copied last.
    compacted: i64,
}

impl Replay {
    /// Creates a replay. `members` has one client for each member of the new cluster. `position` must hold the current
    /// revision of the new cluster. The replay updates `position` after each revision, so the receivers of that channel
    /// see the progress.
    pub fn new(
        old: &Client,
        members: VecDeque<Client>,
        backlog: Backlog,
        leases: Leases,
        position: watch::Sender<i64>,
    ) -> Self {
        let (old, next) = (old.clone(), VecDeque::new());
        Self { old, members, backlog, leases, position, next, pace: Pace::default(), is_in_doubt: false, compacted: 1 }
    }

    /// Replays revisions as they arrive, and retries through restarts and elections of both clusters. Returns only with
    /// an error that a retry cannot fix, for example because the clusters have diverged.
    pub async fn follow(&mut self) -> anyhow::Result<Infallible> {
        let (mut aligned_at, mut last_failure) = (Instant::now(), String::new());
        loop {
            self.receive().await?;
            let mut step = self.send().await;
            if step.is_ok() && !self.is_in_doubt && aligned_at.elapsed() >= UPKEEP_INTERVAL {
                step = self.align().await;
                aligned_at = Instant::now();
            }
            match step {
                Ok(()) => last_failure.clear(),
                Err(error) if is_transient(&error) => {
                    let failure = format!("{error:#}");
                    if failure != last_failure {
                        eprintln!("trying again: {failure}");
                    }
                    (last_failure, self.is_in_doubt) = (failure, true);
                    self.members.rotate_left(1);
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Completes the replay. Call this after the writes to the old cluster have been stopped and its last revision has
    /// been replayed. Copies the leases and the compact revision once more, and checks that both clusters are at the
    /// same revision.
    pub async fn finish(&mut self) -> anyhow::Result<()> {
        loop {
            match self.try_to_finish().await {
                Err(error) if is_transient(&error) => self.members.rotate_left(1),
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_to_finish(&mut self) -> anyhow::Result<()> {
        self.align().await?;
        let (old, new) =
            (source::header(&self.old).await?.revision, source::header(self.new_cluster()).await?.revision);
        ensure!(old == self.revision(), "the old cluster has taken writes again");
        self.check_revision(new, old)
    }

    fn new_cluster(&self) -> &Client {
        &self.members[0]
    }

    fn revision(&self) -> i64 {
        *self.position.borrow()
    }

    /// Fills `next`. Waits a while if that is empty.
    async fn receive(&mut self) -> anyhow::Result<()> {
        while self.next.len() < WINDOW_MAX {
            let received = match self.next.is_empty() {
                true => tokio::time::timeout(UPKEEP_INTERVAL, self.backlog.0.recv()).await.ok().flatten(),
                false => self.backlog.0.try_recv().ok(),
            };
            let Some(received) = received else { break };
            let (revision, _) = received.context("the watch of the old cluster has ended").context(START_AGAIN)?;
            let expected = self.next.back().map_or(self.revision(), |last| last.number) + 1;
            // The snapshot has the first few already.
            if revision.number >= expected {
                ensure!(revision.number == expected, "the old cluster has not sent revision {expected}");
                self.next.push_back(revision);
            }
        }
        Ok(())
    }

    /// Sends the next revisions, and takes those out of `next` that were applied.
    async fn send(&mut self) -> anyhow::Result<()> {
        if self.is_in_doubt {
            self.settle().await?;
        }
        let count = self.batch_len();
        let batch = || self.next.iter().take(count);
        let leases = batch().flat_map(|revision| &revision.changes).map(|change| change.kv.lease);
        self.leases.grant(leases.filter(|id| *id != 0)).await?;
        let transactions = match self.next.front() {
            None => return Ok(()),
            Some(complex) if complex.is_complex() => match complex.ended_lease(self.new_cluster()).await? {
                Some(id) => {
                    self.leases.revoke(id).await?;
                    return self.settle().await;
                }
                None => vec![complex.complex_transaction(self.new_cluster()).await?],
            },
            Some(_) => {
                let previous = [None].into_iter().chain(batch().map(Some));
                batch().zip(previous).map(|(revision, previous)| revision.transaction(previous)).collect()
            }
        };
        let kv = self.new_cluster().kv();
        let answers = self.pace.send(transactions.into_iter().map(|transaction| kv.txn(transaction))).await;
        let before = self.revision();
        for (applied, answer) in answers.into_iter().enumerate() {
            let expected = self.revision() + 1;
            let answer = answer.with_context(|| format!("the new cluster has not taken revision {expected}"))?;
            if !answer.succeeded {
                self.pace.adapt(count, applied);
                if applied == 0 {
                    // An earlier attempt may have arrived late.
                    self.settle().await?;
                }
                ensure!(self.revision() > before, "the clusters differ before revision {expected}; {START_AGAIN}");
                return Ok(());
            }
            self.check_revision(answer.header.map_or(0, |header| header.revision), expected)?;
            self.advance();
        }
        self.pace.adapt(count, count);
        Ok(())
    }

    /// How many of the next revisions can be under way together.
    fn batch_len(&self) -> usize {
        let (mut bytes, mut touched) = (0, BTreeSet::new());
        let candidates = || self.next.iter().take(self.pace.window);
        for (before, revision) in candidates().enumerate() {
            if revision.is_complex() || bytes > WINDOW_BYTES_MAX {
                return before.max(1);
            }
            // The next transaction would check that this key is missing. But the key is also missing if its put in this
            // batch has not been applied yet. So the batch ends here.
            let witness = revision.witness();
            if witness.is_delete && touched.contains(&witness.kv.key) {
                return before + 1;
            }
            touched.extend(revision.changes.iter().map(|change| &change.kv.key));
            bytes += revision.bytes();
        }
        candidates().count()
    }

    /// Reads the new cluster to find out which revisions were applied although no response said so, and advances past
    /// them.
    async fn settle(&mut self) -> anyhow::Result<()> {
        let found = source::header(self.new_cluster()).await?.revision;
        while let Some(revision) = self.next.front().filter(|revision| revision.number <= found) {
            let (witness, options) =
                (revision.witness(), GetOptions { revision: revision.number, ..GetOptions::default() });
            let stored = self.new_cluster().kv().get_with(KeyRange::Key(witness.kv.key.clone()), options).await?.kvs;
            if stored.first() != Some(&witness.kv).filter(|_| !witness.is_delete) {
                break;
            }
            self.advance();
        }
        self.is_in_doubt = false;
        self.check_revision(found, self.revision())
    }

    fn advance(&mut self) {
        self.next.pop_front();
        self.position.send_modify(|revision| *revision += 1);
    }

    fn check_revision(&self, found: i64, expected: i64) -> anyhow::Result<()> {
        if found != expected {
            bail!(
                "the new cluster is at revision {found} instead of {expected}, because a client has written to it or a \
                 lease has expired there; {START_AGAIN}"
            );
        }
        Ok(())
    }

    /// Copies the leases and the compact revision.
    async fn align(&mut self) -> anyhow::Result<()> {
        self.leases.align().await?;
        let compacted = self.compact_revision_of_old().await?.min(self.revision());
        if compacted > self.compacted {
            match self.new_cluster().kv().compact(compacted, false).await {
                Err(error) if !source::is_compacted(&error) => return Err(error.into()),
                _ => self.compacted = compacted,
            }
        }
        Ok(())
    }

    /// Returns the compact revision of the old cluster. The API reveals it only when it refuses a watch. So this first
    /// checks with a read that the watch will be refused, because an accepted watch would read history.
    async fn compact_revision_of_old(&self) -> Result<i64, ClientError> {
        let (key, revision) = (KeyRange::Key(source::ANY_KEY), self.compacted);
        match self.old.kv().get_with(key.clone(), GetOptions { revision, ..GetOptions::default() }).await {
            Err(error) if source::is_compacted(&error) => {}
            outcome => return outcome.map(|_| revision),
        }
        let options = WatchOptions { start_revision: revision, ..WatchOptions::default() };
        let refused = async { self.old.watch().start(key, options).await?.next().await };
        match tokio::time::timeout(UPKEEP_INTERVAL, refused).await {
            Ok(Err(ClientError::Compacted { compact_revision })) => Ok(compact_revision),
            Ok(outcome) => outcome.map(|_| revision),
            Err(_) => Err(ClientError::TimedOut(UPKEEP_INTERVAL)),
        }
    }
}
