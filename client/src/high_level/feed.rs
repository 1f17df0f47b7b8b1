//! [`Feed`], a durable consumer of the changes under a prefix, which [`Namespace::feed`] opens. The consumer commits
//! its own writes in one transaction with its new position, so they happen exactly once for each change.
//!
//! A feed is built on a bookmark: a named watch position, for which Daymark keeps the unacknowledged events even
//! through compactions. The module `bookmark` has the calls of that service.

use std::{
    cmp::Ordering,
    collections::{HashSet, VecDeque},
    time::Duration,
};

use super::{
    entry::{Entry, Key},
    events::Event,
    failure::Error,
    namespace::Namespace,
    position::{Commit, Consumer, EventId, LastEvent, POSITIONS, Position, Stored, WHOLE, next_id},
    write::Write,
};
use crate::low_level::{
    bookmark::{Bookmark, BookmarkWatcher, Bookmarks, must_list_again},
    history::{Fingerprint, History, Verdict},
    key_range::KeyRange,
    watch::Update,
};

/// The most events in a batch. Three writes for each event still fit into the server's default limit of 128 operations
/// in a transaction.
const BATCH_EVENTS_MAX: usize = 32;
/// The most bytes of keys and values in a batch of several events, so that copies of them fit into one request.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// A batch that is returned again more often than this is delayed.
const REPETITIONS_WITHOUT_PAUSE: u32 = 2;
/// Time without a response after which the feed opens another stream, because its member may be frozen.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A quiet range has a response at this interval, so that its stream stays open.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

impl Namespace {
    /// Opens the feed `name`, which returns the changes of the keys with `prefix`. A feed that does not exist yet is
    /// created, and begins with the next change. This needs a Daymark cluster; etcd has no bookmarks. See [`Feed`] for
    /// an example.
    ///
    /// # Errors
    /// As [`Feed::next`], or [`Error::Refused`] if the feed already exists with another prefix.
    pub fn feed<P: AsRef<[u8]>>(
        &self,
        name: &str,
        prefix: P,
    ) -> impl Future<Output = Result<Feed, Error>> + Send + use<P> {
        Feed::open(self.clone(), name.to_owned(), Key::new(prefix))
    }

    /// Lets a feed that has lost events begin again: once it is opened, [`Feed::start`] returns the existing keys. Any
    /// number of replicas may call this at once, and it does nothing to a feed that can continue. Returns whether the
    /// feed was lost. The bookmark keeps its options. See [`Feed`] for an example.
    ///
    /// # Errors
    /// If the server refuses a call. It waits out outages and a full quota.
    pub fn recover_feed(&self, name: &str) -> impl Future<Output = Result<bool, Error>> + Send + use<> {
        let consumer = Consumer::new(self, name);
        async move { consumer.recover().await }
    }

    /// Deletes a feed, if it exists, and the events that the cluster keeps for it. The first call after this client has
    /// reported a loss of the feed does nothing if another replica has recovered from it.
    ///
    /// ```no_run
    /// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
    /// client.delete_feed("billing").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`delete`](Self::delete). The call may be repeated after any error.
    pub fn delete_feed(&self, name: &str) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let consumer = Consumer::new(self, name);
        async move { consumer.delete().await }
    }
}

/// The changes of a prefix for a named consumer, whose writes happen exactly once for each change.
///
/// The position of the consumer is the key `.feed/NAME`. [`Batch::done`] moves it, in the same transaction as the
/// writes that the batch causes. [`next`](Self::next) always continues at the stored position. So after a crash, a lost
/// answer or a conflict with a second copy, the consumer calls `next` again and gets what is still to do.
///
/// The feed's [bookmark](crate::bookmark) makes the cluster keep up to 256 MiB of unhandled events, even if their
/// revisions are compacted. A bookmark that exists already keeps its options.
///
/// If the cluster goes back to a copy of its data directory, the position and the consumer's writes go back with it.
/// The feed then logs a warning, drops the events that it has received, and continues at that position. If a batch of
/// the old history has been committed in the new one, it reports a loss.
///
/// A consumer that also needs the keys that exist already begins with [`start`](Self::start).
///
/// ```no_run
/// # use daymark_client::{Client, Error};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut feed = client.feed("billing", "jobs/").await?;
/// loop {
///     let batch = match feed.next().await {
///         Err(Error::Compacted) => {
///             println!("some invoices may be missing");
///             client.recover_feed("billing").await?;
///             feed = client.feed("billing", "jobs/").await?;
///             continue;
///         }
///         batch => batch?,
///     };
///     let mut write = batch.done();
///     for event in batch.events.iter().filter(|event| event.entry.is_none()) {
///         write = write.and(client.put(format!("invoices/{}", event.key.name()), "open"));
///     }
///     if let Err(error) = write.await {
///         println!("trying again: {error}");
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Feed {
    namespace: Namespace,
    prefix: Key,
    position: Position,
    watcher: BookmarkWatcher,
    /// The events that the watcher has returned, from the stored position on. It acknowledges only when this is empty.
    received: VecDeque<(EventId, Event)>,
    /// Identifies the last events that were received. Its revision is 0 if there were none.
    seen: Fingerprint,
    /// The id of the cluster at the last read of the position.
    cluster_id: u64,
    /// The end and the last event of the batch that was returned last.
    returned: Option<(EventId, LastEvent)>,
    /// The position after the last batch that was committed from this stream, and the last event of that batch.
    committed: Option<(Stored, LastEvent)>,
    /// How often in a row a batch was not committed.
    repetitions: u32,
    /// Whether `watcher` has returned a response. Until then, it has nothing to acknowledge.
    has_response: bool,
    /// Broken streams since the last response.
    failures: u32,
    /// How long the next response may take. It begins at [`SILENCE_MAX`], and doubles with each timeout until a
    /// response arrives. A revision may have 64 MiB, and each new stream sends it from its beginning.
    silence_max: Duration,
}

/// The events that one call of [`Feed::next`] returns. See [`Feed`] for an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Batch {
    /// Between 1 and 32 events, in order. Their keys differ, because a transaction may write a key only once.
    /// Several events have at most 256 KiB of keys and values together.
    pub events: Vec<Event>,
    commit: Commit,
}

impl Batch {
    /// Returns the write that marks the batch as handled. Add the consumer's own writes to it with [`Write::and`], and
    /// await it. It fails with [`Error::Conflict`] if the feed's position has moved meanwhile.
    ///
    /// ```no_run
    /// # use daymark_client::{Batch, Client, Error};
    /// # async fn example(client: Client, batch: Batch) -> Result<(), Error> {
    /// batch.done().and(client.put_json("batch-size", &batch.events.len())).await?;
    /// # Ok(()) }
    /// ```
    pub fn done(&self) -> Write {
        self.commit.write()
    }
}

/// The keys of a feed's prefix at one revision, with which its consumer begins. See [`Feed::start`] for an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FeedStart {
    /// The entries, in the order of their keys.
    pub entries: Vec<Entry>,
    /// The revision that was read.
    pub revision: i64,
    commit: Commit,
}

impl FeedStart {
    /// Returns the write that marks the entries as handled. The feed then continues with the first change after
    /// [`revision`](Self::revision). Otherwise it is like [`Batch::done`]. See [`Feed::start`] for an example.
    pub fn done(&self) -> Write {
        self.commit.write()
    }
}

impl Feed {
    async fn open(namespace: Namespace, name: String, prefix: Key) -> Result<Self, Error> {
        let position = Position::open(&namespace, &name, Some(&prefix)).await?;
        Ok(Self {
            watcher: watch(&namespace, position.bookmark(), 0),
            namespace,
            prefix,
            position,
            received: VecDeque::new(),
            seen: Fingerprint::default(),
            cluster_id: 0,
            returned: None,
            committed: None,
            repetitions: 0,
            has_response: false,
            failures: 0,
            silence_max: SILENCE_MAX,
        })
    }

    /// Lists the feed's prefix if the consumer has not begun yet, and returns `None` otherwise. The consumer has begun
    /// once a [`FeedStart::done`] or a [`Batch::done`] has been written. So call this after each open: a consumer that
    /// has failed before that write gets a list again. Each change is either in the list or in a batch, never in both.
    ///
    /// Writes for the entries that do not fit into the transaction of `done` go before it, and must be safe to repeat.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut feed = client.feed("census", "jobs/").await?;
    /// while let Some(start) = feed.start().await? {
    ///     if let Err(error) = start.done().and(client.put_json("job-count", &start.entries.len())).await {
    ///         println!("trying again: {error}");
    ///     }
    /// }
    /// let first_changes = feed.next().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn start(&mut self) -> Result<Option<FeedStart>, Error> {
        self.read_position().await?;
        if self.position.is_started() {
            return Ok(None);
        }
        // An earlier list may have been handled in part, and the next one does not show what was deleted since.
        Box::pin(self.position.resume()).await?;
        if self.position.is_started() {
            return Ok(None);
        }
        // The bookmark exists already, so it keeps every change after this list.
        let listing = self.namespace.caller.persist(|| self.namespace.list(&self.prefix)).await?;
        let revision = listing.revision;
        let entries = listing.into_iter().filter(|entry| !entry.key.starts_with(POSITIONS.as_bytes())).collect();
        Ok(Some(FeedStart { entries, revision, commit: self.position.commit((revision, WHOLE)) }))
    }

    /// Waits for the events after the stored position, also while no member is reachable. The future may be dropped
    /// without loss. If a batch is not committed, such as during a full quota, this returns it again after a pause.
    ///
    /// # Errors
    /// [`Error::Compacted`] if events are missing: the consumer lagged too far, the feed was deleted, another
    /// program has acknowledged them, or the cluster was restored from a backup. The reason is logged. Call
    /// [`Namespace::recover_feed`] to begin again. Other errors mean that the server refuses the feed.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            self.read_position().await?;
            // The stream is not read while events wait, so it cannot show that the cluster was replaced. A batch that
            // is committed needs no comparison yet, because `resume` checks the last one.
            let is_committed = Box::pin(self.settle_returned()).await?;
            if (!is_committed || self.failures > 0) && !self.has_same_history().await {
                self.reopen();
            }
            self.returned = None;
            loop {
                while self.received.pop_front_if(|(id, _)| *id <= self.position.stored.handled).is_some() {}
                if let Some(batch) = self.take_batch() {
                    return Ok(batch);
                }
                if self.has_response {
                    self.watcher.acknowledge();
                } else {
                    Box::pin(self.resume()).await?;
                }
                if !self.receive().await? {
                    break self.reopen();
                }
            }
        }
    }

    /// Finds out what has become of the batch that was returned last. Returns whether the position is at its end, or
    /// there is none.
    async fn settle_returned(&mut self) -> Result<bool, Error> {
        let Some((end, last)) = &self.returned else { return Ok(true) };
        match self.position.stored.handled.cmp(end) {
            Ordering::Equal => {
                self.committed = Some((self.position.stored.clone(), last.clone()));
                self.repetitions = 0;
                return Ok(true);
            }
            // Another replica has gone on, perhaps after this batch was committed.
            Ordering::Greater if self.position.lacks(last).await? => {
                return Err(self.position.invalidate().await.into());
            }
            Ordering::Greater => self.repetitions = 0,
            Ordering::Less => {
                self.repetitions = self.repetitions.saturating_add(1);
                if self.repetitions > REPETITIONS_WITHOUT_PAUSE {
                    tracing::warn!(feed = self.position.bookmark().name, "a batch is not committed; trying again");
                    let pause = self.namespace.caller.pool.backoff(self.repetitions - REPETITIONS_WITHOUT_PAUSE);
                    tokio::time::sleep(pause).await;
                }
            }
        }
        Ok(false)
    }

    /// Starts the watcher after the bookmark, unless that would skip a change.
    async fn resume(&mut self) -> Result<(), Error> {
        let revision = self.position.resume().await?;
        // The cluster may have gone back to a copy of its data while a batch was handled. Its commit has then moved the
        // position past events of the new history.
        if let Some((stored, last)) = &self.committed
            && self.position.lacks(last).await?
            && self.position.was_written(stored).await?
        {
            return Err(self.position.invalidate().await.into());
        }
        self.committed = None;
        // A call of `next` that was dropped may have opened this stream already.
        if self.watcher.revision() != revision {
            self.watcher = watch(&self.namespace, self.position.bookmark(), revision + 1);
        }
        Ok(())
    }

    /// Whether the cluster is known to have the events that were received. Logs a warning if it has others.
    async fn has_same_history(&mut self) -> bool {
        if self.seen.revision == 0 {
            return true;
        }
        let range = KeyRange::Prefix(self.namespace.full_key(&self.prefix));
        let verdict = History::new(self.namespace.caller.pool.clone(), range).check(&self.seen).await;
        if let Ok(Verdict::Replaced(difference)) = verdict {
            let feed = &self.position.bookmark().name;
            tracing::warn!(feed, %difference, "the history of the cluster was replaced; continuing at its position");
            self.seen = Fingerprint::default();
        }
        matches!(verdict, Ok(Verdict::Same))
    }

    async fn read_position(&mut self) -> Result<(), Error> {
        let header = self.position.read().await?;
        // The cluster was restored to an older state, so the received events are invalid. A new stream shows whether
        // the bookmark still exists.
        if header.revision < self.watcher.revision() {
            self.reopen();
        }
        self.cluster_id = header.cluster_id;
        Ok(())
    }

    /// Returns the first events that were received, and notes them as returned.
    fn take_batch(&mut self) -> Option<Batch> {
        let mut keys = HashSet::new();
        let mut bytes = 0;
        let fitting = self.received.iter().take(BATCH_EVENTS_MAX).take_while(|(_, event)| {
            bytes += event.key.len() + event.entry.as_ref().map_or(0, |entry| entry.value.len());
            (keys.is_empty() || bytes <= BATCH_BYTES_MAX) && keys.insert(&event.key)
        });
        let events: Vec<_> = fitting.map(|(_, event)| event.clone()).collect();
        let (id, _) = self.received.get(events.len().checked_sub(1)?)?;
        // Responses have whole revisions.
        let is_partial = self.received.get(events.len()).is_some_and(|(next, _)| next.0 == id.0);
        let end = if is_partial { *id } else { (id.0, WHOLE) };
        let (_, last) = self.received.get(self.received.partition_point(|(other, _)| other.0 <= id.0) - 1)?;
        let is_split = is_partial || self.position.stored.handled.0 == id.0;
        self.returned = Some((end, LastEvent { event: last.clone(), is_split }));
        Some(Batch { events, commit: self.position.commit(end) })
    }

    /// Receives one response. Returns `false` if that needs another stream.
    async fn receive(&mut self) -> Result<bool, Error> {
        let Some(update) = self.watcher.next_unless_silent(self.silence_max).await else {
            let feed = &self.position.bookmark().name;
            tracing::warn!(feed, waited = ?self.silence_max, "no response; trying again");
            self.silence_max = self.silence_max.saturating_mul(2);
            return Ok(false);
        };
        // The watcher must not resume by itself. In a replaced history it would skip events, and acknowledge them.
        let Some(update) = update.transpose() else {
            self.reopen();
            self.failures = self.failures.saturating_add(1);
            tokio::time::sleep(self.namespace.caller.pool.backoff(self.failures)).await;
            return Ok(false);
        };
        if update.is_ok() {
            (self.silence_max, self.failures) = (SILENCE_MAX, 0);
            self.has_response = true;
        }
        let events = match update {
            Ok(Update::Events(events)) => events,
            Ok(Update::Progress(_)) => return Ok(true),
            Err(error) if !must_list_again(&error) => return Err(Error::of_read(error)),
            // A second copy may have acknowledged more. `resume` finds out whether events are missing.
            Err(_) => return Ok(false),
        };
        self.seen = Fingerprint::of(self.cluster_id, 0, &[]);
        self.seen.advance(&events);
        let events = events.iter().filter_map(|event| Event::from_wire(event, &self.namespace));
        // A response has whole revisions, so each stream gives an event the same id.
        let mut id = (0, 0);
        for event in events.filter(|event| !event.key.starts_with(POSITIONS.as_bytes())) {
            id = next_id(id, event.revision);
            self.received.push_back((id, event));
        }
        Ok(true)
    }

    fn reopen(&mut self) {
        self.watcher = watch(&self.namespace, self.position.bookmark(), 0);
        self.has_response = false;
        self.received.clear();
    }
}

fn watch(namespace: &Namespace, bookmark: &Bookmark, start_revision: i64) -> BookmarkWatcher {
    Bookmarks::new(namespace.caller.pool.clone()).watch_from(bookmark, start_revision).with_progress(PROGRESS_INTERVAL)
}
