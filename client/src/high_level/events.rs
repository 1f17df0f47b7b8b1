//! [`Events`], the watch of the high-level API, which [`Namespace::events`] returns. Caches, locks and mirrors are
//! built on it.
//!
//! It wraps a [`Watcher`], which already resumes a broken stream. This file adds a periodic *check*, which detects a
//! member that keeps the stream open but no longer delivers events: it reads the revision of the cluster, and moves the
//! watch to another member if the watch does not reach that revision.

use std::time::Duration;

use bytes::Bytes;
use daymark_api::{
    etcdserverpb::RangeRequest,
    mvccpb::{self, event::EventType},
};
use tokio::{task::JoinSet, time::Instant};

use super::{
    entry::{Entry, Key},
    failure::Error,
    namespace::{Namespace, revision_of},
};
use crate::low_level::{
    key_range::KeyRange,
    watch::{Update, Watcher},
};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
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
    watcher: Watcher,
    /// The read of the current check. It is a task, so that it continues if the caller drops its future.
    reading: JoinSet<Result<Check, Error>>,
    /// The check whose revision the watch has yet to reach.
    target: Option<Check>,
    /// When the next check begins, or the next tick if there is a target.
    wake_at: Instant,
    /// Ticks since the watch last advanced; `stalled_ticks < stall_ticks_max`. Ticks pass only while the caller waits,
    /// so a slow caller does not look like a silent member.
    stalled_ticks: u32,
    stall_ticks_max: u32,
    /// Every change that was acknowledged before this time has been returned.
    complete_at: Option<Instant>,
    failure: Option<Error>,
}

/// The result of a check's read: at the time `begun`, the revision of the cluster was at most `revision`.
#[derive(Copy, Clone, Debug)]
struct Check {
    begun: Instant,
    revision: i64,
}

impl Events {
    /// Watches `range` for changes after `after_revision`. The keys of `range` must already include the prefix of
    /// `namespace`.
    pub(crate) fn new(namespace: &Namespace, range: KeyRange, after_revision: i64) -> Self {
        Self {
            namespace: namespace.clone(),
            first_key: range.clone().into_wire().0,
            watcher: Watcher::after(namespace.caller.pool.clone(), range, after_revision.max(0)),
            reading: JoinSet::new(),
            target: None,
            wake_at: Instant::now() + CHECK_INTERVAL,
            stalled_ticks: 0,
            stall_ticks_max: STALL_TICKS_MIN,
            complete_at: None,
            failure: None,
        }
    }

    /// Waits for all events of one or more revisions, also while no member is reachable. The future may be dropped: the
    /// next call continues without loss.
    ///
    /// # Errors
    /// [`Error::Compacted`] if events are missing from the history, or the error with which the server refuses the
    /// watch. Later calls return the same error.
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
        self.watcher.next_revision() - 1
    }

    /// When the last passed check began. Every change that the cluster had acknowledged by then has been returned.
    /// `None` until the first check has passed.
    pub(crate) fn complete_at(&self) -> Option<Instant> {
        self.complete_at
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
            if let Some(check) = self.target.take_if(|check| check.revision <= revision) {
                (self.complete_at, self.wake_at) = (Some(check.begun), check.begun + CHECK_INTERVAL);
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
                    if self.revision() > revision {
                        self.stalled_ticks = 0;
                    }
                    match update.map_err(Error::of_read)? {
                        Some(Update::Events(events)) => {
                            return Ok(events.iter().filter_map(|it| Event::from_wire(it, &self.namespace)).collect());
                        }
                        Some(Update::Progress(_)) => {}
                        None => return Err(Error::Unavailable("the server has ended the watch".to_owned())),
                    }
                }
            }
        }
    }

    fn begin_check(&mut self) {
        let (caller, key, seen) = (self.namespace.caller.clone(), self.first_key.clone(), self.revision());
        self.reading.spawn(async move {
            let begun = Instant::now();
            let answer = caller.range(RangeRequest { key, keys_only: true, ..Default::default() }).await?;
            let revision = revision_of(answer.header.as_ref());
            if revision < seen { Err(Error::Compacted) } else { Ok(Check { begun, revision }) }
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
        if self.target.is_none() {
            return self.begin_check();
        }
        self.wake_at = Instant::now() + TICK;
        self.stalled_ticks += 1;
        if self.stalled_ticks < self.stall_ticks_max {
            return self.watcher.try_request_progress();
        }
        tracing::info!(key = ?self.first_key, "the watch is behind; continuing at another member");
        self.watcher.leave_member();
        (self.target, self.stalled_ticks) = (None, 0);
        self.stall_ticks_max = (self.stall_ticks_max * 2).min(STALL_TICKS_MAX);
    }
}
