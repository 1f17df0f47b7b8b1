//! The core of `daymark migrate`: applies each revision of the old cluster to the new cluster, in order and exactly
//! once.
//!
//! A [`Backlog`] watches the old cluster and buffers its revisions. [`Replay`] sends each of them to the new cluster as
//! one transaction. The transaction must get the same revision number in the new cluster as in the old one. So if any
//! other client writes to the new cluster, the migration ends with an error.
//!
//! A tenant that is arriving takes many revisions in one call, as a restore sends them. Only unusual ones become
//! transactions there.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use daymark_client::kv::GetOptions;
use daymark_client::tenant::{FillChange, Tenants};
use daymark_client::watch::WatchOptions;
use daymark_client::{Client, ClientError, KeyRange, Refusal};
use tokio::sync::watch;

use super::backlog::Backlog;
use super::leases::Leases;
use super::pace::{Pace, WINDOW_MAX};
use super::transaction::{Form, Revision};
use super::{Event, is_transient};
use crate::tenants::sieve::Sieve;
use crate::{Context, Error, ErrorKind, Progress, Remedy, Result, source};

/// A batch of transactions ends once its keys and values exceed this size.
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// One call appends at most this many revisions and bytes. Larger ones would delay the writes of other tenants.
const APPENDED_MAX: usize = 1_000;
const APPENDED_BYTES_MAX: usize = 512 << 10;
/// How often the set of leases and the compact revision are copied to the new cluster.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long an unguarded revision without an answer may take to appear in the new cluster.
const UNGUARDED_WAIT_MAX: Duration = Duration::from_secs(15);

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
    /// When the first of `next` was sent [unguarded](Form::Unguarded), if that may have been executed.
    unguarded_since: Option<Instant>,
    /// The compact revision that was copied last.
    compacted: i64,
    /// The id of the new tenant, if it is arriving, and the service of its cluster.
    arriving: Option<(Tenants, u64)>,
    /// Set if the new tenant gets only the keys of a part.
    sieve: Option<Sieve>,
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
        Self {
            old,
            members,
            backlog,
            leases,
            position,
            next,
            pace: Pace::default(),
            is_in_doubt: false,
            unguarded_since: None,
            compacted: 1,
            arriving: None,
            sieve: None,
        }
    }

    /// Lets the replay append to the new tenant, which has this `id` and is arriving.
    pub fn append_to(&mut self, tenants: Tenants, id: u64) {
        self.arriving = Some((tenants, id));
    }

    /// Replays only what `sieve` keeps.
    pub fn sift(&mut self, sieve: Sieve) {
        self.sieve = Some(sieve);
    }

    /// Replays revisions as they arrive, and retries through restarts and elections of both clusters. Returns only with
    /// an error that a retry cannot fix, for example because the clusters have diverged.
    pub async fn follow(&mut self, progress: &Progress<Event>) -> Result<Infallible> {
        let mut aligned_at = Instant::now();
        let mut is_failing = false;
        // An earlier call may have been dropped while it was sending.
        self.is_in_doubt |= !self.next.is_empty();
        loop {
            self.receive().await?;
            let mut step = self.send().await;
            if step.is_ok() && !self.is_in_doubt && aligned_at.elapsed() >= UPKEEP_INTERVAL {
                step = self.align().await;
                aligned_at = Instant::now();
            }
            match step {
                Ok(()) => is_failing = false,
                Err(error) if is_transient(&error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        progress.report(Event::Retrying(error));
                    }
                    self.is_in_doubt = true;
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
    pub async fn finish(&mut self) -> Result<()> {
        loop {
            match self.try_to_finish().await {
                Err(error) if is_transient(&error) => self.members.rotate_left(1),
                outcome => return outcome,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn try_to_finish(&mut self) -> Result<()> {
        self.align().await?;
        self.leases.finish().await?;
        let (old, new) =
            (source::header(&self.old).await?.revision, source::header(self.new_cluster()).await?.revision);
        require!(old == self.revision(), Conflict, "the old cluster has taken writes again");
        self.check_revision(new, old)
    }

    fn new_cluster(&self) -> &Client {
        &self.members[0]
    }

    fn revision(&self) -> i64 {
        *self.position.borrow()
    }

    /// Fills `next`. Waits a while if that is empty.
    async fn receive(&mut self) -> Result<()> {
        while self.next.len() < if self.arriving.is_some() { APPENDED_MAX } else { WINDOW_MAX } {
            let received = match self.next.is_empty() {
                true => tokio::time::timeout(UPKEEP_INTERVAL, self.backlog.revisions.recv()).await.ok().flatten(),
                false => self.backlog.revisions.try_recv().ok(),
            };
            let Some(received) = received else { break };
            let (mut revision, _) = received.map_err(|error| error.with_kind(ErrorKind::Diverged))?;
            let expected = self.next.back().map_or(self.revision(), |last| last.number) + 1;
            // The snapshot has the first few already.
            if revision.number >= expected {
                require!(revision.number == expected, Internal, "the old cluster has not sent revision {expected}");
                self.sieve.iter_mut().for_each(|sieve| revision.sift(sieve));
                self.next.push_back(revision);
            }
        }
        Ok(())
    }

    /// Sends the next revisions, and takes those out of `next` that were applied.
    async fn send(&mut self) -> Result<()> {
        if self.is_in_doubt {
            self.settle().await?;
        }
        if let Some(since) = self.unguarded_since {
            let revision = self.revision() + 1;
            if since.elapsed() >= UNGUARDED_WAIT_MAX {
                return Err(needs_headroom(revision, "got no answer"));
            }
            self.is_in_doubt = true;
            tokio::time::sleep(RETRY_PAUSE).await;
            return Ok(());
        }
        if let Some((tenants, id)) = self.arriving.clone().filter(|_| self.appended_len() > 0) {
            return self.append(&tenants, id).await;
        }
        let count = self.grant_leases(self.batch_len()).await?;
        let batch = || self.next.iter().take(count);
        let transactions = match self.next.front() {
            None => return Ok(()),
            Some(complex) if complex.is_complex() => match complex.ended_lease(self.new_cluster()).await? {
                Some(id) => {
                    self.leases.revoke(id).await?;
                    return self.settle().await;
                }
                None if complex.form == Form::Unguarded => return self.send_unguarded().await,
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
            if answer.as_ref().is_err_and(is_too_large) {
                self.next[0].form = if self.next[0].form == Form::Full { Form::Short } else { Form::Unguarded };
                // The revisions after it have failed their comparisons, unless an earlier attempt has arrived late.
                return self.settle().await;
            }
            let answer = answer.with_context(|| format!("the new cluster has not taken revision {expected}"))?;
            if !answer.succeeded {
                self.pace.adapt(count, applied);
                if applied == 0 {
                    // An earlier attempt may have arrived late.
                    self.settle().await?;
                }
                require!(self.revision() > before, Diverged, "the clusters differ before revision {expected}");
                return Ok(());
            }
            self.check_revision(answer.header.map_or(0, |header| header.revision), expected)?;
            self.advance();
        }
        self.pace.adapt(count, count);
        Ok(())
    }

    /// How many of the next revisions fit into one call that appends.
    fn appended_len(&self) -> usize {
        let mut bytes = 0;
        let fits = |revision: &&Revision| {
            bytes += revision.bytes();
            bytes <= APPENDED_BYTES_MAX && revision.form == Form::Full && !revision.repeats_a_key()
        };
        self.next.iter().take_while(fits).count()
    }

    /// Appends the next revisions to the tenant `id`.
    async fn append(&mut self, tenants: &Tenants, id: u64) -> Result<()> {
        let count = self.grant_leases(self.appended_len()).await?;
        let changes = self.next.iter().take(count).flat_map(|revision| (0..).zip(&revision.changes));
        let changes = changes
            .map(|(sub, change)| FillChange { kv: Some(change.kv.clone()), sub, deleted: change.is_delete })
            .collect();
        let found = match tenants.append(id, changes).await {
            Err(error) if is_too_large(&error) => {
                // The new cluster has a small --max-request-bytes.
                self.arriving = None;
                return Ok(());
            }
            found => found.with_context(|| format!("the new tenant has not taken revision {}", self.revision() + 1))?,
        };
        self.check_revision(found, self.revision() + count as i64)?;
        (0..count).for_each(|_| self.advance());
        Ok(())
    }

    /// Provides the leases of the next `count` revisions. Returns how many of these revisions may be sent now: an
    /// outdated lease can only be replaced right before the revision that uses it.
    async fn grant_leases(&self, count: usize) -> Result<usize, ClientError> {
        let batch = || self.next.iter().take(count);
        let mut outdated = self.leases.grant(batch().flat_map(Revision::leases).collect()).await?;
        for id in batch().take(1).flat_map(Revision::leases).collect::<BTreeSet<_>>() {
            if outdated.contains(&id) && self.leases.replace(id).await? {
                outdated.remove(&id);
            }
        }
        let later = batch().skip(1).position(|revision| revision.leases().any(|id| outdated.contains(&id)));
        Ok(later.map_or(count, |position| position + 1))
    }

    /// Sends the next revision without a comparison.
    async fn send_unguarded(&mut self) -> Result<()> {
        let (revision, cluster) = (&self.next[0], self.new_cluster());
        let (number, request) = (revision.number, revision.unguarded_request(cluster).await?);
        match request.send(cluster).await {
            Ok(()) => (self.unguarded_since, self.is_in_doubt) = (Some(Instant::now()), true),
            Err(error) if is_too_large(&error) => return Err(needs_headroom(number, "is too large")),
            Err(error) => {
                self.unguarded_since = error.outcome_unknown().then(Instant::now);
                return Err(error).with_context(|| format!("the new cluster has not taken revision {number}"));
            }
        }
        self.settle().await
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
    async fn settle(&mut self) -> Result<()> {
        let found = source::header(self.new_cluster()).await?.revision;
        while let Some(revision) = self.next.front().filter(|revision| revision.number <= found) {
            let (witness, options) =
                (revision.witness(), GetOptions { revision: revision.number, ..GetOptions::default() });
            let stored = self.new_cluster().kv().get_with(KeyRange::Key(witness.kv.key.clone()), options).await?.kvs;
            if stored.first() != (!witness.is_delete).then_some(&witness.kv) {
                break;
            }
            self.advance();
        }
        self.is_in_doubt = false;
        self.check_revision(found, self.revision())
    }

    fn advance(&mut self) {
        self.next.pop_front();
        self.unguarded_since = None;
        self.position.send_modify(|revision| *revision += 1);
    }

    fn check_revision(&self, found: i64, expected: i64) -> Result<()> {
        if found != expected {
            fail!(
                Diverged,
                "the new cluster is at revision {found} instead of {expected}, because a client has written to it or a \
                 lease has expired there"
            );
        }
        Ok(())
    }

    /// Copies the leases and the compact revision.
    async fn align(&mut self) -> Result<()> {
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

/// Whether the server or its gRPC layer has refused a request for its size.
pub fn is_too_large(error: &ClientError) -> bool {
    error.refusal() == Some(Refusal::TooLarge)
}

/// The error for a revision that does not fit into a request together with its comparison.
fn needs_headroom(revision: i64, symptom: &str) -> Error {
    let message = format!(
        "revision {revision} {symptom}, and needs a higher --max-request-bytes in the new cluster: restart its members \
         with that"
    );
    Error::new(ErrorKind::FailedPrecondition, message).with_remedy(Remedy::Rerun)
}
