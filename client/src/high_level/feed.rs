//! [`Feed`], a durable consumer of the changes under a prefix, which [`Namespace::feed`] opens. The consumer commits
//! its own writes in one transaction with its new position, so they happen exactly once for each change.
//!
//! A feed is built on a bookmark: a named watch position, for which Daymark keeps the unacknowledged events even
//! through compactions. The module `bookmark` has the calls of that service.

use std::{
    collections::{HashSet, VecDeque},
    time::Duration,
};

use daymark_api::{
    daymark::v1::{CreateRequest, DeleteRequest, ListRequest},
    etcdserverpb::RangeRequest,
};
use tonic::Code;

use super::{
    attempt::Effect,
    entry::{Entry, Key},
    events::Event,
    failure::Error,
    namespace::{Namespace, revision_of},
    write::{PutLease, Write},
};
use crate::low_level::{
    bookmark::{Bookmark, BookmarkWatcher, Bookmarks, State, must_list_again},
    history::{Fingerprint, History, Verdict},
    key_range::KeyRange,
    watch::Update,
};

/// Where a namespace keeps the positions of its feeds. No feed returns their changes.
const POSITIONS: &str = ".feed/";
/// The most events in a batch. Three writes for each event still fit into the server's default limit of 128 operations
/// in a transaction.
const BATCH_EVENTS_MAX: usize = 32;
/// The most bytes of keys and values in a batch of several events, so that copies of them fit into one request.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The search for a missed change reads this many changed keys, because some may be positions.
const CHANGED_KEYS_MAX: i64 = 1000;
/// Time without a response after which the feed opens another stream, because its member may be frozen.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A quiet range has a response at this interval, so that its stream stays open.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// What the position key holds: the id of the bookmark, and the [`EventId`] of the last handled event.
type Position = (i64, EventId);
/// The revision of an event, and its number among the feed's events of that revision, counted from 1.
type EventId = (i64, u64);
/// The position of a feed that has handled nothing yet.
const UNSTARTED: EventId = (0, 0);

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

    /// Deletes a feed, if it exists, and the events that the cluster keeps for it. See [`Feed`] for an example.
    ///
    /// # Errors
    /// As [`delete`](Self::delete). The call may be repeated after any error.
    pub fn delete_feed(&self, name: &str) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let (caller, request) = (self.caller.clone(), DeleteRequest { name: bookmark_name(self, name) });
        let position = self.delete(format!("{POSITIONS}{name}"));
        async move {
            // The position goes first, because only that write is fenced.
            position.await?;
            match caller.call("BookmarkDelete", Effect::Write, request).await {
                Ok(_) | Err(Error::Refused { code: Code::NotFound, .. }) => Ok(()),
                Err(error) => Err(error),
            }
        }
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
/// The feed then logs a warning, drops the events that it has received, and continues at that position.
///
/// A consumer that also needs the keys that exist already begins with [`start`](Self::start).
///
/// ```no_run
/// # use daymark_client::{Client, Error};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut feed = client.feed("billing", "jobs/").await?;
/// loop {
///     let batch = match feed.next().await {
///         Err(Error::Compacted) => return client.delete_feed("billing").await,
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
    position_key: Key,
    /// The `create_revision` of the position; 0 before its first read. Another value means that somebody has deleted
    /// the feed and created it again.
    create_revision: i64,
    bookmark: Bookmark,
    watcher: BookmarkWatcher,
    /// The events that the watcher has returned, from the stored position on. It acknowledges only when this is empty.
    received: VecDeque<(EventId, Event)>,
    /// Identifies the last events that were received. Its revision is 0 if there were none.
    seen: Fingerprint,
    /// The last revision that this copy of the consumer has acknowledged.
    acknowledged: i64,
    /// The id of the cluster at the last read of the position.
    cluster_id: u64,
    /// The end of the last batch that was returned.
    returned: Option<EventId>,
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
    namespace: Namespace,
    position_key: Key,
    /// The `mod_revision` of the position before the batch.
    guard: i64,
    end: Position,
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
        // With the lease of the consumer's own puts, the position would vanish when that lease ends.
        self.namespace.put_json(&self.position_key, &self.end).if_mod_revision(self.guard).with_lease(PutLease::Never)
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
    /// A batch without events that ends after this revision.
    skip: Batch,
}

impl FeedStart {
    /// Returns the write that marks the entries as handled. The feed then continues with the first change after
    /// [`revision`](Self::revision). Otherwise it is like [`Batch::done`]. See [`Feed::start`] for an example.
    pub fn done(&self) -> Write {
        self.skip.done()
    }
}

impl Feed {
    async fn open(namespace: Namespace, name: String, prefix: Key) -> Result<Self, Error> {
        let range = KeyRange::Prefix(namespace.full_key(&prefix));
        let ((key, range_end), position_key) = (range.into_wire(), Key::new(format!("{POSITIONS}{name}")));
        let name = bookmark_name(&namespace, &name);
        let has_position = namespace.get(&position_key).await?.is_some();
        let existing = find_bookmark(&namespace, &name).await?;
        // A backup has the position but no bookmarks, and in Daymark 0.2.0 ids count from 1 again after a restore. So a
        // new bookmark could get the id of the missing one, and a running copy of the consumer would take it for its
        // own.
        if has_position && existing.is_none() {
            return Err(Error::Compacted);
        }
        let Bookmark { prev_kv, lease, max_lag, .. } = existing.unwrap_or_default();
        let request = CreateRequest { name, key, range_end, prev_kv, lease, max_lag, ..Default::default() };
        // A repetition has no further effect, so it is sent as a read.
        let created = namespace.caller.call("BookmarkCreate", Effect::Read, request).await?;
        let bookmark = created.bookmark.unwrap_or_default();
        // The position names the bookmark from the start. So a lost bookmark is noticed although it was just replaced.
        let start: Position = (bookmark.id, UNSTARTED);
        match namespace.caller.persist(|| namespace.put_json(&position_key, &start).if_absent()).await {
            Ok(_) | Err(Error::Conflict(_)) => {}
            Err(error) => return Err(error),
        }
        let watcher = watch(&namespace, &bookmark, 0);
        let mut feed = Self {
            namespace,
            prefix,
            position_key,
            create_revision: 0,
            bookmark,
            watcher,
            received: VecDeque::new(),
            seen: Fingerprint::default(),
            acknowledged: 0,
            cluster_id: 0,
            returned: None,
            has_response: false,
            failures: 0,
            silence_max: SILENCE_MAX,
        };
        feed.read_position().await?;
        Ok(feed)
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
        let (guard, handled) = self.read_position().await?;
        if handled != UNSTARTED {
            return Ok(None);
        }
        // The bookmark exists already, so it keeps every change after this list.
        let listing = self.namespace.caller.persist(|| self.namespace.list(&self.prefix)).await?;
        let revision = listing.revision;
        let entries = listing.into_iter().filter(|entry| !entry.key.starts_with(POSITIONS.as_bytes())).collect();
        let (namespace, position_key) = (self.namespace.clone(), self.position_key.clone());
        let end = (self.bookmark.id, (revision, u64::MAX));
        let skip = Batch { events: Vec::new(), namespace, position_key, guard, end };
        Ok(Some(FeedStart { entries, revision, skip }))
    }

    /// Waits for the events after the stored position, also while no member is reachable. The future may be dropped
    /// without loss.
    ///
    /// # Errors
    /// [`Error::Compacted`] if events are missing: the consumer lagged too far, the feed was deleted, another
    /// program has acknowledged them, or the cluster was restored from a backup. Call [`Namespace::delete_feed`] to
    /// begin again. Other errors mean that the server refuses the feed.
    pub async fn next(&mut self) -> Result<Batch, Error> {
        loop {
            let (guard, handled) = self.read_position().await?;
            // The stream is not read while events wait, so it cannot show that the cluster was replaced. But a position
            // at the end of the last batch was written after these events had arrived, and so vouches for them.
            let is_vouched_for = self.returned.is_none_or(|end| end == handled);
            if (!is_vouched_for || self.failures > 0) && !self.has_same_history().await {
                self.reopen();
            }
            self.returned = None;
            loop {
                while self.received.pop_front_if(|(id, _)| *id <= handled).is_some() {}
                if let Some(batch) = self.batch(guard) {
                    self.returned = Some(batch.end.1);
                    return Ok(batch);
                }
                if self.has_response {
                    self.watcher.acknowledge();
                    self.acknowledged = self.watcher.revision();
                } else {
                    Box::pin(self.resume()).await?;
                }
                if !self.receive().await? {
                    break self.reopen();
                }
            }
        }
    }

    /// Starts the watcher after the bookmark, unless that would skip a change.
    async fn resume(&mut self) -> Result<(), Error> {
        let found = self.namespace.caller.persist(|| find_bookmark(&self.namespace, &self.bookmark.name)).await?;
        let live = found.filter(|found| found.id == self.bookmark.id && found.state() != State::Lost);
        let revision = live.ok_or(Error::Compacted)?.revision;
        // A second copy moves the position before the bookmark, so they are read in the opposite order.
        let (_, handled) = self.read_position().await?;
        let after = if handled == UNSTARTED { self.create_revision } else { handled.0 };
        if revision > after.max(self.acknowledged) && self.has_dropped_changes(after, revision).await? {
            tracing::warn!(feed = self.bookmark.name, "another program has acknowledged unhandled events");
            return Err(Error::Compacted);
        }
        // A call of `next` that was dropped may have opened this stream already.
        if self.watcher.revision() != revision {
            self.watcher = watch(&self.namespace, &self.bookmark, revision + 1);
        }
        Ok(())
    }

    /// Whether a key is known to have changed in the acknowledged revisions `after + 1..=through`.
    async fn has_dropped_changes(&self, after: i64, through: i64) -> Result<bool, Error> {
        let probe = watch(&self.namespace, &self.bookmark, after + 1).next_unless_silent(SILENCE_MAX).await;
        if matches!(probe, Some(Ok(Some(_)))) {
            return Ok(false);
        }
        // A refusal proves nothing. The events may be those of positions, and Daymark 0.5.0 does not record that
        // acknowledged revisions were empty. So the keys decide.
        let caller = &self.namespace.caller;
        let prefix = self.namespace.full_key(&self.prefix);
        let positions = self.namespace.full_key(POSITIONS);
        let has_positions = positions.starts_with(&prefix) || prefix.starts_with(&positions);
        let (key, range_end) = KeyRange::Prefix(prefix).into_wire();
        let request = RangeRequest {
            key,
            range_end,
            keys_only: true,
            limit: CHANGED_KEYS_MAX,
            min_mod_revision: after + 1,
            max_mod_revision: through,
            ..Default::default()
        };
        let mut count_before = 0;
        // The current state comes last, for the case that the other two are compacted.
        for revision in [after, through, 0] {
            let request = RangeRequest { revision, count_only: revision == after, ..request.clone() };
            match caller.persist(|| caller.range(request.clone())).await {
                Ok(before) if revision == after => count_before = before.count,
                Ok(changed) => {
                    let has_deletion = revision == through && changed.count < count_before && !has_positions;
                    return Ok(has_deletion || changed.kvs.iter().any(|pair| !pair.key.starts_with(&positions)));
                }
                Err(Error::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Whether the cluster is known to have the events that were received. Logs a warning if it has others.
    async fn has_same_history(&mut self) -> bool {
        if self.seen.revision == 0 {
            return true;
        }
        let range = KeyRange::Prefix(self.namespace.full_key(&self.prefix));
        let verdict = History::new(self.namespace.caller.pool.clone(), range).check(&self.seen).await;
        if let Ok(Verdict::Replaced(difference)) = verdict {
            let feed = &self.bookmark.name;
            tracing::warn!(feed, %difference, "the history of the cluster was replaced; continuing at its position");
            self.seen = Fingerprint::default();
        }
        matches!(verdict, Ok(Verdict::Same))
    }

    /// Returns the `mod_revision` of the position, and the last handled event.
    async fn read_position(&mut self) -> Result<(i64, EventId), Error> {
        let caller = &self.namespace.caller;
        let request = RangeRequest { key: self.namespace.full_key(&self.position_key), ..Default::default() };
        let answer = caller.persist(|| caller.range(request.clone())).await?;
        // The cluster was restored to an older state, so the received events are invalid. A new stream shows whether
        // the bookmark still exists.
        if revision_of(answer.header.as_ref()) < self.watcher.revision() {
            self.reopen();
        }
        self.cluster_id = answer.header.unwrap_or_default().cluster_id;
        let pair = answer.kvs.first().ok_or(Error::Compacted)?;
        let (bookmark_id, handled) = self.namespace.entry(pair).json::<Position>()?.value;
        if self.create_revision == 0 {
            self.create_revision = pair.create_revision;
        }
        // The feed's own bookmark is older than its position. One that was made after a restore may have the same id.
        let is_newer = self.bookmark.state() == State::New && self.bookmark.revision >= pair.create_revision;
        if bookmark_id != self.bookmark.id || is_newer || pair.create_revision != self.create_revision {
            return Err(Error::Compacted);
        }
        Ok((pair.mod_revision, handled))
    }

    fn batch(&self, guard: i64) -> Option<Batch> {
        let mut keys = HashSet::new();
        let mut bytes = 0;
        let fitting = self.received.iter().take(BATCH_EVENTS_MAX).take_while(|(_, event)| {
            bytes += event.key.len() + event.entry.as_ref().map_or(0, |entry| entry.value.len());
            (keys.is_empty() || bytes <= BATCH_BYTES_MAX) && keys.insert(&event.key)
        });
        let (ids, events): (Vec<_>, _) = fitting.cloned().unzip();
        let (namespace, position_key) = (self.namespace.clone(), self.position_key.clone());
        Some(Batch { events, namespace, position_key, guard, end: (self.bookmark.id, *ids.last()?) })
    }

    /// Receives one response. Returns `false` if that needs another stream.
    async fn receive(&mut self) -> Result<bool, Error> {
        let Some(update) = self.watcher.next_unless_silent(self.silence_max).await else {
            // One timeout is normal for a quiet range in Daymark 0.2.0. But a new stream has a response at once.
            if self.silence_max > SILENCE_MAX {
                tracing::warn!(feed = self.bookmark.name, waited = ?self.silence_max, "no response; trying again");
            }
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
            id = (event.revision, if event.revision == id.0 { id.1 + 1 } else { 1 });
            self.received.push_back((id, event));
        }
        Ok(true)
    }

    fn reopen(&mut self) {
        self.watcher = watch(&self.namespace, &self.bookmark, 0);
        self.has_response = false;
        self.received.clear();
    }
}

fn watch(namespace: &Namespace, bookmark: &Bookmark, start_revision: i64) -> BookmarkWatcher {
    Bookmarks::new(namespace.caller.pool.clone()).watch_from(bookmark, start_revision).with_progress(PROGRESS_INTERVAL)
}

/// Returns the bookmark with this name, even a lost one.
pub(super) async fn find_bookmark(namespace: &Namespace, name: &str) -> Result<Option<Bookmark>, Error> {
    match namespace.caller.call("BookmarkList", Effect::Read, ListRequest { name: name.to_owned() }).await {
        Ok(mut found) => Ok(found.bookmarks.pop()),
        Err(Error::Refused { code: Code::NotFound, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The names of bookmarks are global, so they begin with the prefix of the namespace.
pub(super) fn bookmark_name(namespace: &Namespace, name: &str) -> String {
    format!("{}{name}", namespace.prefix.escape_ascii())
}
