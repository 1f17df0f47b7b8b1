//! [`Events`], the watch of the high-level API, which [`Namespace::events`] returns. Caches, locks and mirrors are
//! built on it.
//!
//! It wraps a [`Watcher`], which already resumes a broken stream. This file adds a periodic *check*, which detects a
//! member that keeps the stream open but no longer delivers events: it reads the revision of the cluster, and moves the
//! watch to another member if the watch does not reach that revision. It also *verifies* each resumed stream, which may
//! come from a cluster whose history was replaced.

use std::time::Duration;

use bytes::Bytes;
use daymark_api::{
    etcdserverpb::RangeRequest,
    mvccpb::{self, event::EventType},
};
use tokio::{task::JoinSet, time::Instant};

use super::{
    attempt::Caller,
    entry::{Entry, Key},
    failure::Error,
    namespace::{Namespace, revision_of},
};
use crate::low_level::{
    history::{Fingerprint, Hash, History, Summary, Verdict},
    key_range::KeyRange,
    watch::{Update, Watcher},
};

/// Time between two checks.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Time between two progress requests while the watch is behind.
const TICK: Duration = Duration::from_millis(100);
/// Ticks without progress after which the watch leaves its member. The number doubles each time, because a member may
/// need long to search its history, and the next one would begin again.
const STALL_TICKS_MIN: u32 = 10;
const STALL_TICKS_MAX: u32 = 640;

impl Namespace {
    /// Watches the keys with `prefix`, and returns every change after `after_revision`. That is usually the revision of
    /// a [`Listing`](crate::Listing) or of a write. See [`Events`] for an example.
    pub fn events(&self, prefix: impl AsRef<[u8]>, after_revision: i64) -> Events {
        Events::new(self, KeyRange::Prefix(self.full_key(prefix)), after_revision)
    }

    /// Returns a copy of this namespace whose stores, [`Events`], locks and registrations check their watches after
    /// each `interval`, instead of each second. A check is one linearizable read. With a longer interval, idle programs
    /// cost the cluster less, but need longer to leave a silent member, and [`Store::age`](crate::Store::age) grows up
    /// to that interval. The interval is at least 100 ms and at most a day.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
    /// let settings = client.check_watches_every(Duration::from_secs(30)).store("settings/").await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn check_watches_every(&self, interval: Duration) -> Self {
        Self { check_interval: interval.clamp(TICK, CHECK_INTERVAL_MAX), ..self.clone() }
    }
}

/// One change of a key. See [`Events`] for an example.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key.
    pub key: Key,
    /// The revision of the change.
    pub revision: i64,
    /// The entry that was put, or `None` if the key was deleted.
    pub entry: Option<Entry>,
}

impl Event {
    /// Converts an event from a watch response, and removes the prefix of `namespace` from its key. Returns `None` if
    /// the event has no key-value pair.
    pub(crate) fn from_wire(event: &mvccpb::Event, namespace: &Namespace) -> Option<Self> {
        let entry = namespace.entry(event.kv.as_ref()?);
        let (key, revision) = (entry.key.clone(), entry.mod_revision);
        Some(Self { key, revision, entry: (event.r#type() == EventType::Put).then_some(entry) })
    }
}

/// A watch that returns every change of a key range once and in order, even if members or connections fail.
///
/// A member that is frozen or has lost its peers sends nothing, which looks the same as a range without changes. So
/// each second a linearizable read gets the revision of the cluster. If the watch does not reach that revision, it
/// continues at another member. If the revision is lower than that of the watch, the cluster was restored from a
/// backup.
///
/// A restored cluster may have passed that revision again. So after each broken stream, the last changes that the watch
/// has returned are [compared](crate::history::Fingerprint) with the history of the cluster. The cluster id may change,
/// as it does in a migration.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let jobs = client.list("jobs/").await?;
/// let mut events = client.events("jobs/", jobs.revision);
/// loop {
///     for event in events.next().await? {
///         println!("{} {}", if event.entry.is_some() { "put" } else { "deleted" }, event.key);
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Events {
    namespace: Namespace,
    /// The first key of the range. Checks read it, because the user may have no permission for others.
    first_key: Bytes,
    range: KeyRange,
    watcher: Watcher,
    /// What has been returned. Its revision is that of the watcher, unless an update is `held`.
    seen: Fingerprint,
    /// The [number](Watcher::stream_number) of the last stream that is known to continue `seen`.
    verified_stream: Option<u64>,
    /// The verification that is under way. It is a task for the same reason as `reading`.
    verifying: JoinSet<Result<(), Error>>,
    /// An update that waits for the verification of its stream.
    held: Option<Update>,
    /// The read of the current check. It is a task, so that it continues if the caller drops its future.
    reading: JoinSet<Result<Check, Error>>,
    /// The check whose revision the watch has yet to reach.
    target: Option<Check>,
    /// When the next check begins, or the next tick if there is a target.
    wake_at: Instant,
    /// Ticks since the watch last advanced or received data. Ticks pass only while the caller waits,
    /// so a slow caller does not look like a silent member.
    stalled_ticks: u32,
    stall_ticks_max: u32,
    /// Every change that was acknowledged before this time has been returned.
    complete_at: Option<Instant>,
    failure: Option<Error>,
    /// Whether a verification has found another history.
    is_replaced: bool,
}

/// The result of a check's read: at the time `begun`, the revision of the cluster was at most `revision`.
#[derive(Copy, Clone, Debug)]
struct Check {
    begun: Instant,
    round_trip: Duration,
    revision: i64,
}

impl Events {
    /// Watches `range` for changes after `after_revision`. The keys of `range` must already include the prefix of
    /// `namespace`.
    pub(crate) fn new(namespace: &Namespace, range: KeyRange, after_revision: i64) -> Self {
        Self::continuing(namespace, range, Fingerprint::of(0, after_revision.max(0), &[]))
    }

    /// Watches `range` for changes after `seen`, which has just been read.
    pub(crate) fn continuing(namespace: &Namespace, range: KeyRange, seen: Fingerprint) -> Self {
        Self {
            namespace: namespace.clone(),
            first_key: range.clone().into_wire().0,
            watcher: Watcher::after(namespace.caller.pool.clone(), range.clone(), seen.revision),
            range,
            seen,
            verified_stream: Some(1),
            verifying: JoinSet::new(),
            held: None,
            reading: JoinSet::new(),
            target: None,
            wake_at: Instant::now() + namespace.check_interval,
            stalled_ticks: 0,
            stall_ticks_max: STALL_TICKS_MIN,
            complete_at: None,
            failure: None,
            is_replaced: false,
        }
    }

    /// A watch that continues this one, for another attempt after an error.
    pub(crate) fn resumed(&self) -> Self {
        Self { verified_stream: None, ..Self::continuing(&self.namespace, self.range.clone(), self.seen.clone()) }
    }

    /// Tells the watch what the whole range holds at its revision, so that it verifies more than its last changes.
    pub(crate) fn summarize(&mut self, key_count: i64, hash: Option<Hash>) {
        self.seen.summary = Some(Summary { revision: self.seen.revision, key_count, hash });
    }

    /// Waits for all events of one or more revisions, also while no member is reachable. The future may be dropped: the
    /// next call continues without loss.
    ///
    /// # Errors
    /// [`Error::Compacted`] if events are missing from the history or that history was replaced, or the error with
    /// which the server refuses the watch. Later calls return the same error.
    pub async fn next(&mut self) -> Result<Vec<Event>, Error> {
        loop {
            let events = self.advance().await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// The revision up to which all events have been returned.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error, Events};
    /// # async fn example(client: Client, mut events: Events) -> Result<(), Error> {
    /// println!("{:?}", events.next().await?);
    /// let same_place = client.events("jobs/", events.revision());
    /// # Ok(()) }
    /// ```
    pub fn revision(&self) -> i64 {
        self.seen.revision
    }

    /// When the last passed check began. Every change that the cluster had acknowledged by then has been returned.
    /// `None` until the first check has passed.
    pub(crate) fn complete_at(&self) -> Option<Instant> {
        self.complete_at
    }

    /// Whether the watch has failed because the cluster has other events than those that were returned.
    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// Rises whenever a stream of the watch opens or breaks.
    pub(crate) fn epoch(&self) -> u64 {
        self.watcher.epoch()
    }

    /// Begins a check of whether the watch is up to date, unless one is under way.
    pub(crate) fn check_now(&mut self) {
        if self.target.is_none() && self.reading.is_empty() {
            self.begin_check();
        }
    }

    /// As [`next`](Self::next), but also returns an empty list when a check has found the watch up to date.
    pub(crate) async fn advance(&mut self) -> Result<Vec<Event>, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        self.receive().await.inspect_err(|error| self.failure = Some(error.clone()))
    }

    async fn receive(&mut self) -> Result<Vec<Event>, Error> {
        loop {
            let revision = self.revision();
            if self.held.is_some() || self.target.is_some_and(|check| check.revision <= revision) {
                self.verify().await?;
            }
            if let Some(update) = self.held.take() {
                let events = self.accept(update);
                if events.is_empty() {
                    continue;
                }
                return Ok(events);
            }
            if let Some(check) = self.target.take_if(|check| check.revision <= revision) {
                (self.complete_at, self.wake_at) = (Some(check.begun), check.begun + self.namespace.check_interval);
                self.stall_ticks_max = STALL_TICKS_MIN;
                return Ok(Vec::new());
            }
            // The watcher comes last, because a busy range would starve the checks.
            tokio::select! {
                biased;
                Some(read) = self.reading.join_next() => {
                    self.handle_read(read.map_err(|error| Error::Local(error.to_string()))?)?;
                }
                () = tokio::time::sleep_until(self.wake_at), if self.reading.is_empty() => self.handle_timer(),
                update = self.watcher.next() => {
                    let ended = || Error::Unavailable("the server has ended the watch".to_owned());
                    self.held = Some(update.map_err(Error::of_read)?.ok_or_else(ended)?);
                }
            }
        }
    }

    /// Moves the watch past an update of a verified stream, and returns its events.
    fn accept(&mut self, update: Update) -> Vec<Event> {
        let revision = self.watcher.next_revision() - 1;
        if revision > self.revision() {
            self.stalled_ticks = 0;
        }
        let events = if let Update::Events(events) = update { events } else { Vec::new() };
        self.seen.advance(&events);
        self.seen.revision = revision;
        events.iter().filter_map(|it| Event::from_wire(it, &self.namespace)).collect()
    }

    /// Fails with [`Error::Compacted`] if the cluster no longer has the history that was returned. Makes no call if the
    /// current stream has been verified, or if there is nothing to compare.
    async fn verify(&mut self) -> Result<(), Error> {
        let stream = Some(self.watcher.stream_number());
        let has_evidence = !self.seen.samples.is_empty() || self.seen.summary.is_some();
        if has_evidence && stream != self.verified_stream {
            if self.verifying.is_empty() {
                let (caller, range, seen) = (self.namespace.caller.clone(), self.range.clone(), self.seen.clone());
                self.verifying
                    .spawn(async move { caller.persist(|| verify(&caller, range.clone(), seen.clone())).await });
            }
            let verified = self.verifying.join_next().await.expect("there is one verification");
            self.is_replaced = matches!(verified, Ok(Err(Error::Compacted)));
            verified.map_err(|error| Error::Local(error.to_string()))??;
        }
        self.verified_stream = stream;
        Ok(())
    }

    fn begin_check(&mut self) {
        let (caller, key, seen) = (self.namespace.caller.clone(), self.first_key.clone(), self.revision());
        self.reading.spawn(async move {
            let begun = Instant::now();
            let answer = caller.range(RangeRequest { key, keys_only: true, ..Default::default() }).await?;
            let revision = revision_of(answer.header.as_ref());
            if revision < seen {
                Err(Error::Compacted)
            } else {
                Ok(Check { begun, round_trip: begun.elapsed(), revision })
            }
        });
    }

    fn handle_read(&mut self, read: Result<Check, Error>) -> Result<(), Error> {
        match read {
            Ok(check) => (self.target, self.stalled_ticks, self.wake_at) = (Some(check), 0, Instant::now()),
            Err(error) if error.is_transient() => {
                tracing::warn!(key = ?self.first_key, %error, "the watch may be behind");
                self.wake_at = Instant::now() + CHECK_INTERVAL;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn handle_timer(&mut self) {
        let Some(check) = self.target else { return self.begin_check() };
        self.wake_at = Instant::now() + TICK;
        if self.watcher.is_receiving(2 * TICK) {
            self.stalled_ticks = 0;
            return;
        }
        self.stalled_ticks += 1;
        // On a slow link, the response to a progress request takes as long as the read did.
        if TICK * self.stalled_ticks < TICK * self.stall_ticks_max + check.round_trip {
            return self.watcher.try_request_progress();
        }
        tracing::info!(key = ?self.first_key, "the watch is behind; continuing at another member");
        self.watcher.leave_member();
        (self.target, self.stalled_ticks) = (None, 0);
        self.stall_ticks_max = (self.stall_ticks_max * 2).min(STALL_TICKS_MAX);
    }
}

/// Fails with [`Error::Compacted`] if `range` has another history than `seen`, whatever the id of its cluster is.
pub(super) async fn verify(caller: &Caller, range: KeyRange, mut seen: Fingerprint) -> Result<(), Error> {
    let key = range.clone().into_wire().0;
    let answer = caller.range(RangeRequest { key: key.clone(), keys_only: true, ..Default::default() }).await?;
    seen.cluster_id = answer.header.unwrap_or_default().cluster_id;
    let verdict = History::new(caller.pool.clone(), range).check(&seen).await.map_err(Error::of_read)?;
    let Verdict::Replaced(difference) = verdict else { return Ok(()) };
    tracing::warn!(?key, %difference, "the history of the cluster was replaced");
    Err(Error::Compacted)
}
