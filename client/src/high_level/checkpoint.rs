//! [`Checkpoint`] lets a `Store` start without a list. It keeps the store's keys in a local file, and a bookmark makes
//! the cluster keep the changes that the file lacks. The store's task calls it.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt,
    future::pending,
    io, mem,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use daymark_api::{
    Method,
    daymark::v1::{AdvanceRequest, CreateRequest, DeleteRequest, ListRequest},
    etcdserverpb::LeaseGrantRequest,
    mvccpb::{self, KeyValue, event::EventType},
};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{
    attempt::Effect,
    checkpoint_file::{Directory, Log},
    entry::{Entry, Key},
    events::{Event, verify},
    failure::Error,
    feed::SILENCE_MAX,
    namespace::{Namespace, revision_of},
    position::{bookmark_name, find_bookmark},
    read::Listing,
    task::lock,
};
use crate::low_level::{
    bookmark::{Bookmark, Bookmarks, Lag, State, must_list_again},
    key_range::KeyRange,
    lease::Lease,
    watch::Update,
};

/// The changes of this time share one sync of the file and one acknowledgement.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The bookmark of a store that does not return is deleted with its lease: a day after the last renewal was due.
const LEASE_TTL_SECS: i64 = 25 * 3600;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a failed save grows up to this, because each new attempt may list all keys.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The changes that may wait for a hung disk. The bookmark holds no more either.
const UNSAVED_BYTES_MAX: usize = 256 << 20;

/// Why a [`Store`](crate::Store) has listed its keys instead of resuming. Its text is a clause for a message.
///
/// ```no_run
/// # fn example(jobs: daymark_client::Store) {
/// if let Some(reason) = jobs.list_reason() {
///     println!("listed all jobs, because {reason}");
/// }
/// # }
/// ```
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListReason {
    /// The store keeps no checkpoint, or has not completed one yet.
    NoCheckpoint,
    /// The checkpoint cannot be read, or its checksum is wrong.
    Damaged,
    /// The checkpoint belongs to another history, prefix or bookmark, or another store has advanced the bookmark.
    OtherHistory,
    /// The bookmark has exceeded its maximum lag, has expired or was deleted, or the cluster was restored.
    BookmarkLost,
    /// The cluster refuses the bookmark, for example because another user owns it.
    BookmarkRefused,
    /// The server has no bookmarks, as with etcd.
    Unsupported,
}

impl fmt::Display for ListReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoCheckpoint => "there is no checkpoint",
            Self::Damaged => "the checkpoint is damaged",
            Self::OtherHistory => "the checkpoint belongs to another history, prefix or store",
            Self::BookmarkLost => "the bookmark is lost, expired or deleted, or the cluster was restored",
            Self::BookmarkRefused => "the cluster refuses the bookmark",
            Self::Unsupported => "the server does not support bookmarks",
        })
    }
}

/// The file and the bookmark of a store.
///
/// A save appends a commit to the file, syncs it, and only then advances the bookmark to that commit. So the bookmark
/// always names a commit, and a store resumes from exactly that one. Later commits are discarded: a crash came before
/// their acknowledgement, or the cluster went back to a copy of its data and no longer has their history. Each list
/// creates a bookmark with a new random id, which ties the file to one cluster and tenant.
pub(super) struct Checkpoint {
    namespace: Namespace,
    prefix: Key,
    /// The name of the bookmark.
    name: String,
    /// Work on the disk holds this lock to its end, even if its caller is dropped.
    directory: Arc<tokio::sync::Mutex<Directory>>,
    /// Where the next save continues, or why there is none before the next load.
    saved: Result<Saved, Error>,
    unsaved: Arc<Mutex<Unsaved>>,
    retry_pause: Duration,
}

/// A log, and the bookmark that names its last commit.
struct Saved {
    log: Log,
    bookmark: Bookmark,
}

/// The events that the store has applied since the last save.
#[derive(Default)]
pub(super) struct Unsaved {
    events: Vec<Event>,
    /// Above [`UNSAVED_BYTES_MAX`], the events have been dropped.
    bytes: usize,
}

impl Unsaved {
    pub(super) fn extend(&mut self, events: &[Event]) {
        let bytes = |event: &Event| event.key.len() + event.entry.as_ref().map_or(0, |entry| entry.value.len());
        self.bytes = events.iter().map(bytes).fold(self.bytes, usize::saturating_add);
        if self.bytes > UNSAVED_BYTES_MAX {
            self.events = Vec::new();
        } else {
            self.events.extend_from_slice(events);
        }
    }
}

impl Checkpoint {
    pub(super) async fn open(namespace: &Namespace, prefix: &Key, name: &str, path: PathBuf) -> Result<Self, Error> {
        let locked = blocking(move || {
            let explain = |error| io::Error::other(format!("cannot use the directory {path:?}: {error}"));
            Directory::lock(&path).map_err(explain)
        });
        Ok(Self {
            namespace: namespace.clone(),
            prefix: prefix.clone(),
            // A store deletes the bookmark that it finds, which must not be that of a feed.
            name: bookmark_name(namespace, &format!(".store/{name}")),
            directory: Arc::new(locked.await?.into()),
            saved: Err(Error::Compacted),
            unsaved: Arc::default(),
            retry_pause: SAVE_INTERVAL,
        })
    }

    /// Returns the current keys, and why they had to be listed. `is_replaced` says that the store has seen another
    /// history. A failure to save does not keep the store from working: [`Self::keep_saving`] reports it.
    pub(super) async fn load(&mut self, is_replaced: bool) -> Result<(Listing, Option<ListReason>), Error> {
        self.unsaved = Arc::default();
        let mut failures = 0;
        let mut reason = loop {
            let (bookmark, current) = match self.find().await {
                Ok(_) if is_replaced => break ListReason::OtherHistory,
                Ok(found) => found,
                Err(error) if error.is_fault() => return Err(error),
                Err(Error::Refused { code: Code::Unimplemented, .. }) => break ListReason::Unsupported,
                Err(Error::Refused { code: Code::NotFound, .. }) => {
                    break self.unless_missing(ListReason::BookmarkLost).await?;
                }
                Err(_) => break ListReason::BookmarkRefused,
            };
            match self.resume(bookmark, current, SILENCE_MAX.saturating_mul(failures + 1)).await {
                Ok(Ok(listing)) => return Ok((listing, None)),
                Ok(Err(reason)) => break reason,
                Err(error) if error.is_fault() => self.namespace.caller.pause(&mut failures, &error).await,
                Err(error) => return Err(error),
            }
        };
        // The bookmark comes first, so that it holds every change after the list.
        let created = match self.create_bookmark().await {
            Err(invalid @ Error::Refused { code: Code::InvalidArgument, .. }) => return Err(invalid),
            created => created,
        };
        if reason == ListReason::BookmarkLost && matches!(created, Err(Error::Refused { .. })) {
            reason = ListReason::BookmarkRefused;
        }
        if reason == ListReason::NoCheckpoint {
            tracing::info!(prefix = %self.prefix, bookmark = self.name, "listing all keys, because {reason}");
        } else {
            tracing::warn!(prefix = %self.prefix, bookmark = self.name, "listing all keys, because {reason}");
        }
        let listing = self.namespace.list(&self.prefix).await?;
        self.saved = async { self.save_all(created?, listing.clone()).await }.await;
        Ok((listing, Some(reason)))
    }

    async fn unless_missing(&self, reason: ListReason) -> Result<ListReason, Error> {
        self.on_disk(move |directory| Ok(if directory.has_log() { reason } else { ListReason::NoCheckpoint })).await
    }

    /// Reads the file, and applies the events of the bookmark at least up to the revision `current`.
    async fn resume(
        &mut self,
        bookmark: Bookmark,
        current: i64,
        silence_max: Duration,
    ) -> Result<Result<Listing, ListReason>, Error> {
        match bookmark.state() {
            State::New => return Ok(Err(ListReason::NoCheckpoint)),
            State::Lost => return Ok(Err(ListReason::BookmarkLost)),
            State::Active => {}
        }
        if self.range().into_wire() != (bookmark.key.clone(), bookmark.range_end.clone()) {
            return Ok(Err(ListReason::OtherHistory));
        }
        let (log, listing) = match self.read(&bookmark).await {
            Ok(Some(read)) => read,
            Ok(None) => return Ok(Err(ListReason::OtherHistory)),
            Err(error) => {
                tracing::warn!(bookmark = self.name, %error, "cannot read the checkpoint");
                return self.unless_missing(ListReason::Damaged).await.map(Err);
            }
        };
        // An acknowledgement that was under way may have reached a cluster that went back to a copy of its data.
        match verify(&self.namespace.caller, self.range(), listing.fingerprint()).await {
            Err(Error::Compacted) => return Ok(Err(ListReason::OtherHistory)),
            verified => verified?,
        }
        let bookmarks = Bookmarks::new(self.namespace.caller.pool.clone());
        let mut watcher = bookmarks.watch_from(&bookmark, bookmark.revision + 1);
        let mut missed = Vec::new();
        while watcher.revision() < current {
            match watcher.next_unless_silent(silence_max).await.and_then(Result::transpose) {
                Some(Ok(Update::Events(events))) => {
                    missed.extend(events.iter().filter_map(|event| Event::from_wire(event, &self.namespace)))
                }
                Some(Ok(Update::Progress(_))) => {}
                Some(Err(error)) if must_list_again(&error) => return Ok(Err(ListReason::BookmarkLost)),
                Some(Err(error)) => return Err(Error::of_read(error)),
                None => return Err(Error::Unavailable("the watch of the bookmark was interrupted".to_owned())),
            }
        }
        let mut entries = listing.entries;
        let changes = missed.iter().map(|event| (event.key.clone(), event.entry.clone())).collect();
        apply(&mut entries, changes);
        let revision = watcher.revision();
        drop(watcher);
        tracing::info!(bookmark = self.name, missed = missed.len(), "resumed from the checkpoint");
        self.saved = self.save(Saved { log, bookmark }, missed, async { Ok(()) }).await;
        Ok(Ok(Listing { entries, revision }))
    }

    /// Reads the keys at the revision of `bookmark` from the file, if that has them.
    async fn read(&self, bookmark: &Bookmark) -> Result<Option<(Log, Listing)>, Error> {
        let Bookmark { id, revision, .. } = *bookmark;
        let namespace = self.namespace.clone();
        let read = self.on_disk(move |directory| {
            let mut entries = Vec::<Entry>::new();
            let mut changes = BTreeMap::new();
            let log = directory.read(id, revision, |event| {
                let Event { key, entry, .. } =
                    Event::from_wire(&event, &namespace).ok_or(io::ErrorKind::InvalidData)?;
                match entry {
                    // Most of the file is a sorted list, which needs no map.
                    Some(entry) if changes.is_empty() && entries.last().is_none_or(|last| last.key < key) => {
                        entries.push(entry)
                    }
                    entry => drop(changes.insert(key, entry)),
                }
                Ok(())
            })?;
            apply(&mut entries, changes);
            Ok(log.map(|log| (log, Listing { entries, revision })))
        });
        read.await
    }

    /// Replaces any bookmark of this name with a new one, which takes over its lease.
    async fn create_bookmark(&self) -> Result<Bookmark, Error> {
        let old = self.namespace.caller.persist(|| find_bookmark(&self.namespace, &self.name)).await?;
        match self.write("BookmarkDelete", DeleteRequest { name: self.name.clone() }).await {
            Ok(_) | Err(Error::Refused { code: Code::NotFound, .. }) => {}
            Err(error) => return Err(error),
        }
        let (key, range_end) = self.range().into_wire();
        // A refused bookmark must not leave a lease behind, so that comes second. This limit covers a crash in between.
        let max_lag = Some(Lag { seconds: 2 * LEASE_TTL_SECS, ..Lag::default() });
        let mut request = CreateRequest { name: self.name.clone(), key, range_end, max_lag, ..Default::default() };
        self.write("BookmarkCreate", request.clone()).await?;
        request.lease = old.map_or(0, |old| old.lease);
        // The old lease may have ended meanwhile.
        if request.lease != 0
            && let Ok(created) = self.write("BookmarkCreate", request.clone()).await
        {
            return Ok(created.bookmark.unwrap_or_default());
        }
        request.lease = self.write("LeaseGrant", LeaseGrantRequest { ttl: LEASE_TTL_SECS, id: 0 }).await?.id;
        Ok(self.write("BookmarkCreate", request).await?.bookmark.unwrap_or_default())
    }

    /// Where the store has to put the events that follow the last load. `None` if they cannot be saved.
    pub(super) fn unsaved(&self) -> Option<Arc<Mutex<Unsaved>>> {
        self.saved.is_ok().then(|| self.unsaved.clone())
    }

    /// Saves the store's events. Returns some time after that has failed; the store must then [load](Self::load) again.
    /// `sync` waits until the store has compared its history with that of the cluster.
    pub(super) async fn keep_saving<F: Future<Output = Result<(), Error>>>(&mut self, sync: impl Fn() -> F) {
        let begun = Instant::now();
        let saved = mem::replace(&mut self.saved, Err(Error::Compacted));
        let is_refused = matches!(saved, Err(Error::Refused { .. } | Error::Denied(_) | Error::NoSpace));
        let Err(mut error) = Box::pin(async { self.save_regularly(saved?, sync).await }).await;
        *lock(&self.unsaved) = Unsaved { events: Vec::new(), bytes: usize::MAX };
        if begun.elapsed() > 2 * RETRY_PAUSE_MAX {
            self.retry_pause = SAVE_INTERVAL;
        }
        while !matches!(error, Error::Refused { code: Code::Unimplemented, .. }) {
            tracing::warn!(bookmark = self.name, %error, retry_in = ?self.retry_pause, "cannot save the checkpoint");
            sleep(self.retry_pause).await;
            self.retry_pause = RETRY_PAUSE_MAX.min(4 * self.retry_pause);
            // Another list is of no use while the cluster refuses to create the bookmark.
            if !is_refused || self.find().await.is_ok() {
                return;
            }
            let Err(refusal) = Box::pin(self.create_bookmark()).await else { return };
            error = refusal;
        }
        pending().await
    }

    async fn save_regularly<F: Future<Output = Result<(), Error>>>(
        &self,
        mut saved: Saved,
        sync: impl Fn() -> F,
    ) -> Result<Infallible, Error> {
        let caller = &self.namespace.caller;
        let leases = Lease::new(caller.pool.clone());
        let mut renew_at = Instant::now();
        loop {
            let lease = saved.bookmark.lease;
            if lease != 0 && Instant::now() >= renew_at {
                caller.persist(|| async { leases.renew(lease).await.map_err(Error::of_read) }).await?;
                renew_at = Instant::now() + RENEWAL_INTERVAL;
            }
            sleep(SAVE_INTERVAL).await;
            let Unsaved { events, bytes } = mem::take(&mut *lock(&self.unsaved));
            if bytes > UNSAVED_BYTES_MAX {
                return Err(Error::Local("the keys change faster than they are saved".to_owned()));
            }
            saved = self.save(saved, events, sync()).await?;
        }
    }

    async fn save_all(&self, bookmark: Bookmark, listing: Listing) -> Result<Saved, Error> {
        let Listing { entries, revision } = listing;
        let id = bookmark.id;
        let write = self.on_disk(move |directory| {
            directory.replace(id, revision, |commit| entries.iter().try_for_each(|entry| commit.push(&put(entry))))
        });
        let log = write.await?;
        Ok(Saved { log, bookmark: self.acknowledge(&bookmark, revision).await? })
    }

    /// Appends `events`, which are whole revisions, waits for `verified`, and acknowledges them.
    async fn save(
        &self,
        saved: Saved,
        events: Vec<Event>,
        verified: impl Future<Output = Result<(), Error>>,
    ) -> Result<Saved, Error> {
        let Some(revision) = events.last().map(|event| event.revision) else { return Ok(saved) };
        let Saved { log, bookmark } = saved;
        let namespace = self.namespace.clone();
        let write = self.on_disk(move |directory| {
            let mut log = directory.compact_if_due(log)?;
            log.append(revision, |commit| {
                events.iter().try_for_each(|event| commit.push(&to_wire(event, &namespace)))
            })?;
            Ok(log)
        });
        let log = write.await?;
        verified.await?;
        Ok(Saved { log, bookmark: self.acknowledge(&bookmark, revision).await? })
    }

    /// Advances `bookmark` to `revision`, unless something else has moved it.
    async fn acknowledge(&self, bookmark: &Bookmark, revision: i64) -> Result<Bookmark, Error> {
        let caller = &self.namespace.caller;
        let attempt = || async {
            let (found, _) = self.find().await?;
            if found.id != bookmark.id || ![bookmark.revision, revision].contains(&found.revision) {
                let cause = "another store uses the same name, or the cluster went back to a copy of its data";
                return Err(Error::HistoryReplaced(format!("the bookmark has changed: {cause}")));
            }
            let request = AdvanceRequest { name: self.name.clone(), id: bookmark.id, revision };
            caller.call("BookmarkAdvance", Effect::Write, request).await?;
            Ok(Bookmark { revision, ..found })
        };
        Box::pin(caller.persist(attempt)).await
    }

    /// Returns the bookmark, and the revision of the cluster.
    async fn find(&self) -> Result<(Bookmark, i64), Error> {
        let request = ListRequest { name: self.name.clone() };
        let mut found = self.namespace.caller.call("BookmarkList", Effect::Read, request).await?;
        Ok((found.bookmarks.pop().unwrap_or_default(), revision_of(found.header.as_ref())))
    }

    /// Sends a write that is safe to repeat, until it gets a response.
    async fn write<M: Method + Clone>(&self, method: &'static str, request: M) -> Result<M::Response, Error> {
        let caller = &self.namespace.caller;
        caller.persist(|| caller.call(method, Effect::Write, request.clone())).await
    }

    async fn on_disk<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> io::Result<R> + Send + 'static,
    ) -> Result<R, Error> {
        let directory = self.directory.clone().lock_owned().await;
        blocking(move || work(&directory)).await
    }

    fn range(&self) -> KeyRange {
        KeyRange::Prefix(self.namespace.full_key(&self.prefix))
    }
}

async fn blocking<R: Send + 'static>(work: impl FnOnce() -> io::Result<R> + Send + 'static) -> Result<R, Error> {
    let outcome = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    outcome.map_err(|error| Error::Local(format!("checkpoint: {error}")))
}

/// Applies `changes` to `entries`, which are ordered by key. `None` deletes a key.
fn apply(entries: &mut Vec<Entry>, changes: BTreeMap<Key, Option<Entry>>) {
    let mut changes = changes.into_iter().peekable();
    for entry in mem::replace(entries, Vec::with_capacity(entries.len() + changes.len())) {
        while let Some((_, earlier)) = changes.next_if(|(key, _)| *key < entry.key) {
            entries.extend(earlier);
        }
        entries.extend(changes.next_if(|(key, _)| *key == entry.key).map_or(Some(entry), |(_, changed)| changed));
    }
    entries.extend(changes.filter_map(|(_, later)| later));
}

fn put(entry: &Entry) -> mvccpb::Event {
    mvccpb::Event { r#type: EventType::Put.into(), kv: Some(entry.to_wire()), prev_kv: None }
}

fn to_wire(event: &Event, namespace: &Namespace) -> mvccpb::Event {
    event.entry.as_ref().map(put).unwrap_or_else(|| {
        let pair = KeyValue { key: namespace.full_key(&event.key), mod_revision: event.revision, ..Default::default() };
        mvccpb::Event { r#type: EventType::Delete.into(), kv: Some(pair), prev_kv: None }
    })
}
