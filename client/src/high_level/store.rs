//! [`Store`], a local cache of the keys under a prefix, like an informer in Kubernetes. [`Namespace::store`] opens it.
//! A background task lists the keys, watches them from that revision, and lists them again if the history is gone.
//! Callers read the cache without a request to the cluster, or subscribe to its [`Changes`]. With a [`Checkpoint`],
//! the task gets the keys from there instead of listing them.

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map},
    fmt,
    future::pending,
    panic::catch_unwind,
    path::PathBuf,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_core::de::DeserializeOwned;
use tokio::{sync::Notify, time::Instant};

use super::{
    checkpoint::{Checkpoint, ListReason, Unsaved},
    entry::{Decoder, Entry, Key, from_json},
    events::Events,
    failure::Error,
    namespace::Namespace,
    observe::Observation,
    read::{Listing, is_bookkeeping},
    task::{Lazy, Lifetime, lifetime, lock},
};
use crate::low_level::{
    history::{Hash, digest},
    key_range::KeyRange,
};

/// Changes by which a subscriber may fall behind before they are merged: over a minute at 1,000 writes a second.
const BACKLOG_MAX: usize = 1 << 16;
/// After a broken stream, a store of up to this many keys compares all of them with the cluster. A larger one compares
/// their number and the newest ones, so that the restart of a member does not make all its clients list again.
const COMPARED_KEYS_MAX: usize = 1000;

impl Namespace {
    /// Opens a cache of all keys with a prefix. See [`Store`] for an example.
    pub fn store(&self, prefix: impl AsRef<[u8]>) -> OpenStore {
        OpenStore {
            namespace: self.clone(),
            prefix: Key::new(prefix),
            decoder: Ok,
            checkpoint: None,
            future: Lazy::new(),
        }
    }
}

/// The future that [`Namespace::store`] returns. It yields the [`Store`] once all keys have been listed. See [`Store`]
/// for an example.
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited"]
pub struct OpenStore<T = Bytes> {
    namespace: Namespace,
    prefix: Key,
    decoder: Decoder<T>,
    /// Its name and its directory.
    checkpoint: Option<(String, PathBuf)>,
    future: Lazy<Store<T>>,
}

impl<T> OpenStore<T> {
    /// Decodes the values as JSON.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let replicas = client.store("replicas/").json::<u32>().await?;
    /// # Ok(()) }
    /// ```
    pub fn json<U: DeserializeOwned>(self) -> OpenStore<U> {
        self.decode(from_json)
    }

    /// Decodes the values with `decoder`, which returns the reason as its error if a value is invalid.
    ///
    /// ```no_run
    /// # use bytes::Bytes;
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let as_text = |value: Bytes| String::from_utf8(value.into()).map_err(|error| error.to_string());
    /// let names = client.store("names/").decode(as_text).await?;
    /// # Ok(()) }
    /// ```
    pub fn decode<U>(self, decoder: fn(Bytes) -> Result<U, String>) -> OpenStore<U> {
        OpenStore {
            namespace: self.namespace,
            prefix: self.prefix,
            decoder,
            checkpoint: self.checkpoint,
            future: Lazy::new(),
        }
    }

    /// Keeps a copy of the keys in `directory`, so that the store receives only the changes that it has missed when it
    /// is opened again, even after a compaction. If that is not possible, it lists the keys and logs a [`ListReason`].
    ///
    /// The cluster keeps the missed changes in the [bookmark](crate::bookmark) `.store/NAME`, for a day and up to
    /// 256 MiB. Each running store needs its own name and directory. The copy is not encrypted, but only the user of
    /// this process can read it.
    ///
    /// Opening fails with [`Error::Local`] if the directory cannot be created, is writable by all users, or is in use.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error};
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let jobs = client.store("jobs/").checkpoint("scheduler-1", "/var/lib/scheduler/jobs").await?;
    /// # Ok(()) }
    /// ```
    pub fn checkpoint(mut self, name: &str, directory: impl Into<PathBuf>) -> Self {
        self.checkpoint = Some((name.to_owned(), directory.into()));
        self
    }
}

impl<T: Send + Sync + 'static> Future for OpenStore<T> {
    type Output = Result<Store<T>, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { namespace, prefix, decoder, checkpoint, future } = self.get_mut();
        future.poll(cx, || Store::open(namespace.clone(), prefix.clone(), *decoder, checkpoint.take()))
    }
}

/// A cache of all keys with a prefix. It always holds their state at one revision. A background task keeps it current
/// through lost members, compactions and restores, until the last clone is dropped.
///
/// A value that cannot be decoded does not stop the store. Its key is left out, and reported as [`Change::Invalid`].
///
/// Nothing else stops it either. If the cluster refuses its calls, for example for a missing permission, it tries again
/// with pauses. Meanwhile, as during an outage, [`get`](Self::get) and [`entries`](Self::entries) return what it last
/// knew. Read through [`fresh`](Self::fresh) where old data would do harm.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> Result<(), daymark_client::Error> {
/// let offers = client.store("offers/").json::<u32>().await?;
/// client.put_json("offers/a", &8).await?;
/// offers.sync().await?;
/// assert!(offers.get("offers/a").is_some());
/// let free: u32 = offers.entries().iter().map(|offer| offer.value).sum();
/// println!("{free} free at revision {}, at most {:?} ago", offers.revision(), offers.age());
/// # Ok(()) }
/// ```
pub struct Store<T = Bytes> {
    reflector: Arc<Reflector<T>>,
    task: Arc<Lifetime>,
}

/// One change of a [`Store`]. See [`Changes`] for an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change<T = Bytes> {
    /// A key was created or changed.
    Put {
        /// The entry before, if the store had one.
        old: Option<Arc<Entry<T>>>,
        /// The entry now.
        new: Arc<Entry<T>>,
    },
    /// A key was deleted.
    Deleted {
        /// Its last entry.
        old: Arc<Entry<T>>,
    },
    /// A key got a value that cannot be decoded, so the store leaves it out.
    Invalid {
        /// The entry before, if the store had one.
        old: Option<Arc<Entry<T>>>,
        /// An [`Error::InvalidValue`], which names the key.
        error: Error,
    },
}

/// A subscription to a [`Store`]. It first returns the entries that the store had when the subscription began, as puts,
/// and then each later change once.
///
/// The `old` entry of a change is always the last `new` one of its key. Several changes of a key become one in two
/// cases: their history was compacted during an outage, or the subscriber is 65,536 changes behind.
/// [`Events`](crate::Events) never merges changes.
///
/// ```no_run
/// # use daymark_client::{Change, Error, Store};
/// # async fn example(offers: Store<u32>) -> Result<(), Error> {
/// let mut changes = offers.changes();
/// loop {
///     match changes.next().await? {
///         Change::Put { old, new } => println!("{}: {:?} to {}", new.key, old.map(|old| old.value), new.value),
///         Change::Deleted { old } => println!("{} is gone", old.key),
///         other => println!("{other:?}"),
///     }
/// }
/// # }
/// ```
pub struct Changes<T = Bytes> {
    store: Store<T>,
    backlog: Arc<Mutex<Backlog<T>>>,
    /// The number of the last refusal that was returned.
    refusals: u64,
}

impl<T: Send + Sync + 'static> Store<T> {
    async fn open(
        namespace: Namespace,
        prefix: Key,
        decoder: Decoder<T>,
        checkpoint: Option<(String, PathBuf)>,
    ) -> Result<Self, Error> {
        let mut checkpoint = match checkpoint {
            Some((name, directory)) => Some(Checkpoint::open(&namespace, &prefix, &name, directory).await?),
            None => None,
        };
        let complete_at = Instant::now();
        let (listing, list_reason) = load(&namespace, &prefix, checkpoint.as_mut(), false).await?;
        let cache = Cache {
            items: BTreeMap::new(),
            digest_sum: 0,
            revision: 0,
            complete_at,
            list_reason,
            refusal: None,
            refusals: 0,
            backlogs: Vec::new(),
        };
        let (cache, changed, wanted) = (Mutex::new(cache), Notify::new(), Notify::new());
        let reflector = Arc::new(Reflector { namespace, prefix, decoder, cache, changed, wanted });
        let events = reflector.replace(listing, complete_at);
        let ((task, end), running) = (lifetime(), reflector.clone());
        tokio::spawn(async move { end.limit(running.run(events, checkpoint)).await });
        Ok(Self { reflector, task: Arc::new(task) })
    }
}

/// Returns all keys, and why they had to be listed. It is boxed, so that it is compiled once and not for each store.
fn load<'a>(
    namespace: &'a Namespace,
    prefix: &'a Key,
    checkpoint: Option<&'a mut Checkpoint>,
    is_replaced: bool,
) -> BoxFuture<'a, Result<(Listing, Option<ListReason>), Error>> {
    Box::pin(async move {
        match checkpoint {
            Some(checkpoint) => checkpoint.load(is_replaced).await,
            None => Ok((namespace.list(prefix).await?, Some(ListReason::NoCheckpoint))),
        }
    })
}

impl<T> Store<T> {
    /// Returns the cached entry of `key`, which must include the store's prefix. `None` if the key does not exist, or
    /// if its value cannot be decoded.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Arc<Entry<T>>> {
        lock(&self.reflector.cache).items.get(key.as_ref())?.entry.clone().ok()
    }

    /// As [`get`](Self::get), but the result names the key even if it is missing, so that a write can depend on it.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, Error, Store};
    /// # async fn example(client: Client, flags: Store) -> Result<(), Error> {
    /// let freeze = flags.observe("flags/freeze");
    /// if freeze.entry.is_none() {
    ///     client.put("deploy", "v2").if_unchanged(&freeze).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn observe(&self, key: impl AsRef<[u8]>) -> Observation<Arc<Entry<T>>> {
        Observation::new(self.namespace().prefix.clone(), Key::new(&key), self.get(&key))
    }

    /// Returns this store if its [age](Self::age) is at most `age_max`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use daymark_client::{Error, Store};
    /// # fn example(grants: Store) -> Result<(), Error> {
    /// let is_allowed = grants.fresh(Duration::from_secs(10))?.get("grants/alice").is_some();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error with which the cluster refuses the store, such as [`Error::Denied`], or else [`Error::Unavailable`].
    pub fn fresh(&self, age_max: Duration) -> Result<&Self, Error> {
        let cache = lock(&self.reflector.cache);
        let age = cache.complete_at.elapsed();
        if age <= age_max {
            return Ok(self);
        }
        let outage = || Error::Unavailable(format!("the store of {:?} may be {age:.1?} old", self.reflector.prefix));
        Err(cache.refusal.clone().unwrap_or_else(outage))
    }

    /// All entries, in the order of their keys.
    pub fn entries(&self) -> Vec<Arc<Entry<T>>> {
        lock(&self.reflector.cache).items.values().filter_map(|item| item.entry.clone().ok()).collect()
    }

    /// The revision whose state the store holds.
    pub fn revision(&self) -> i64 {
        lock(&self.reflector.cache).revision
    }

    /// Why the store had to list its keys when it last loaded them, or `None` if it resumed from its
    /// [checkpoint](OpenStore::checkpoint). See [`ListReason`] for an example.
    pub fn list_reason(&self) -> Option<ListReason> {
        lock(&self.reflector.cache).list_reason
    }

    /// An upper bound on how stale the cache is: it contains every write that was acknowledged longer ago than this.
    /// The age stays near one second while the cluster is reachable, and grows otherwise.
    pub fn age(&self) -> Duration {
        lock(&self.reflector.cache).complete_at.elapsed()
    }

    /// Waits until the store has every write that was acknowledged before this call.
    ///
    /// # Errors
    /// The error with which the cluster refuses the store's next attempt, such as [`Error::Denied`]. A later call may
    /// succeed.
    pub async fn sync(&self) -> Result<(), Error> {
        self.reflector.sync().await
    }

    /// Subscribes to the store. See [`Changes`] for an example.
    pub fn changes(&self) -> Changes<T> {
        let mut cache = lock(&self.reflector.cache);
        let put = |(key, item): (&Key, &Item<T>)| Delta { key: key.clone(), old: None, new: Some(item.entry.clone()) };
        let deltas: VecDeque<_> = cache.items.iter().map(put).collect();
        let backlog = Arc::new(Mutex::new(Backlog { merge_at: deltas.len() + BACKLOG_MAX, deltas }));
        cache.backlogs.retain(|backlog| backlog.strong_count() > 0);
        cache.backlogs.push(Arc::downgrade(&backlog));
        Changes { store: self.clone(), backlog, refusals: 0 }
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.reflector.namespace
    }
}

impl<T> Changes<T> {
    /// Waits for the next change, which the store has already applied. Dropping the future loses no change.
    ///
    /// # Errors
    /// Each error with which the cluster refuses the store, such as [`Error::Denied`]. The store tries again, so a
    /// later call continues without loss. Outages and compactions are no errors.
    pub async fn next(&mut self) -> Result<Change<T>, Error> {
        let take = |_: &Cache<T>| {
            let mut backlog = lock(&self.backlog);
            std::iter::from_fn(|| backlog.deltas.pop_front()).find_map(Delta::into_change)
        };
        self.store.reflector.wait_for(&mut self.refusals, take).await
    }
}

impl<T> Clone for Store<T> {
    fn clone(&self) -> Self {
        Self { reflector: self.reflector.clone(), task: self.task.clone() }
    }
}

impl<T> fmt::Debug for Store<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("prefix", &self.reflector.prefix).field("revision", &self.revision()).finish()
    }
}

impl<T> fmt::Debug for Changes<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("store", &self.store).finish_non_exhaustive()
    }
}

/// What the task and the readers of a store share. Only the task changes the items.
struct Reflector<T> {
    namespace: Namespace,
    prefix: Key,
    decoder: Decoder<T>,
    cache: Mutex<Cache<T>>,
    /// Wakes readers after each change of the cache.
    changed: Notify,
    /// Asks the task to check at once how current the cache is.
    wanted: Notify,
}

struct Cache<T> {
    items: BTreeMap<Key, Item<T>>,
    /// The wrapping sum of the fingerprints of all items.
    digest_sum: u64,
    revision: i64,
    complete_at: Instant,
    list_reason: Option<ListReason>,
    /// Why the cluster has refused the last attempt, until the store makes progress again.
    refusal: Option<Error>,
    /// The number of refused attempts, by which a reader tells a new refusal from one that it knows.
    refusals: u64,
    backlogs: Vec<Weak<Mutex<Backlog<T>>>>,
}

struct Item<T> {
    fingerprint: u64,
    entry: Result<Arc<Entry<T>>, Error>,
}

/// Tells two states of a key apart. The revision is not enough, because a restored cluster uses revisions again.
fn fingerprint(entry: &Entry) -> u64 {
    digest(&entry.to_wire())
}

impl<T> Reflector<T> {
    /// Keeps the cache and the checkpoint current, and never returns.
    async fn run(&self, mut events: Events, mut checkpoint: Option<Checkpoint>) {
        let mut failures = 0;
        loop {
            let unsaved = checkpoint.as_ref().and_then(Checkpoint::unsaved);
            let saving = async {
                match &mut checkpoint {
                    Some(checkpoint) => checkpoint.keep_saving(|| self.sync()).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                () = self.follow_while_possible(&mut events, &mut failures, unsaved.as_deref()) => {}
                () = saving => {}
            }
            events = loop {
                let begun = Instant::now();
                match load(&self.namespace, &self.prefix, checkpoint.as_mut(), events.is_replaced()).await {
                    Ok((listing, reason)) => {
                        lock(&self.cache).list_reason = reason;
                        break self.replace(listing, begun);
                    }
                    Err(error) => {
                        self.report(&error);
                        self.namespace.caller.pause(&mut failures, &error).await;
                    }
                }
            };
        }
    }

    /// Applies events until their history is gone.
    async fn follow_while_possible(&self, events: &mut Events, failures: &mut u32, unsaved: Option<&Mutex<Unsaved>>) {
        loop {
            let error = self.follow(events, failures, unsaved).await;
            if matches!(error, Error::Compacted) {
                return tracing::info!(prefix = %self.prefix, "the history is gone; loading the keys again");
            }
            self.report(&error);
            self.namespace.caller.pause(failures, &error).await;
            *events = events.resumed();
        }
    }

    /// See [`Store::sync`].
    async fn sync(&self) -> Result<(), Error> {
        let asked = Instant::now();
        let mut refusals = lock(&self.cache).refusals;
        let is_synced = |cache: &Cache<T>| {
            if cache.complete_at >= asked {
                return Some(());
            }
            self.wanted.notify_one();
            None
        };
        self.wait_for(&mut refusals, is_synced).await
    }

    /// Passes a failed attempt on to the readers, unless its cause is an outage.
    fn report(&self, error: &Error) {
        if error.is_fault() {
            return;
        }
        let mut cache = lock(&self.cache);
        cache.refusals += 1;
        let is_first = cache.refusal.replace(error.clone()).is_none();
        drop(cache);
        if is_first {
            tracing::error!(prefix = %self.prefix, %error, "the store is refused; its data grows old");
        }
        self.changed.notify_waiters();
    }

    async fn follow(&self, events: &mut Events, failures: &mut u32, unsaved: Option<&Mutex<Unsaved>>) -> Error {
        loop {
            {
                let cache = lock(&self.cache);
                let hash = (cache.items.len() <= COMPARED_KEYS_MAX).then_some(Hash::Sum(cache.digest_sum));
                events.summarize(cache.items.len() as i64, hash);
            }
            let batch = tokio::select! {
                batch = events.advance() => batch,
                () = self.wanted.notified() => {
                    events.check_now();
                    continue;
                }
            };
            if let (Some(unsaved), Ok(batch)) = (unsaved, &batch) {
                lock(unsaved).extend(batch);
            }
            let items = match batch {
                Ok(batch) => batch.into_iter().map(|event| (event.key, event.entry.map(|entry| self.item(entry)))),
                Err(error) => return error,
            };
            *failures = 0;
            self.apply(items.collect(), events.revision(), events.complete_at());
        }
    }

    /// Applies the difference between the cache and a list that was begun at `begun`.
    ///
    /// Returns the watch that continues the list.
    fn replace(&self, listing: Listing, begun: Instant) -> Events {
        let seen = listing.fingerprint();
        let mut known: BTreeMap<Key, u64> =
            lock(&self.cache).items.iter().map(|(key, item)| (key.clone(), item.fingerprint)).collect();
        let changed = listing.entries.into_iter().filter(|entry| known.remove(&entry.key) != Some(fingerprint(entry)));
        let puts: Vec<_> = changed.map(|entry| (entry.key.clone(), Some(self.item(entry)))).collect();
        self.apply(known.into_keys().map(|key| (key, None)).chain(puts).collect(), listing.revision, Some(begun));
        Events::continuing(&self.namespace, KeyRange::Prefix(self.namespace.full_key(&self.prefix)), seen)
    }

    fn item(&self, entry: Entry) -> Item<T> {
        let fingerprint = fingerprint(&entry);
        let (key, decoder) = (entry.key.clone(), self.decoder);
        // A panic would end the task, and leave a cache that never changes again.
        let entry = catch_unwind(move || entry.decode(decoder)).unwrap_or_else(|_| {
            Err(Error::InvalidValue { key: key.clone(), reason: "the decoder has panicked".to_owned() })
        });
        if let Err(error) = &entry
            && !is_bookkeeping(&key, &self.prefix)
        {
            tracing::warn!(%error, "the store omits a key");
        }
        Item { fingerprint, entry: entry.map(Arc::new) }
    }

    /// Applies all changes under one lock, so that no reader sees a part of a revision.
    fn apply(&self, items: Vec<(Key, Option<Item<T>>)>, revision: i64, complete_at: Option<Instant>) {
        let mut cache = lock(&self.cache);
        let backlogs: Vec<_> = cache.backlogs.iter().filter_map(Weak::upgrade).collect();
        for (key, item) in items {
            let new = item.as_ref().map(|item| item.entry.clone());
            let added = item.as_ref().map_or(0, |item| item.fingerprint);
            let old = match item {
                Some(item) => cache.items.insert(key.clone(), item),
                None => cache.items.remove(&key),
            };
            let removed = old.as_ref().map_or(0, |item| item.fingerprint);
            cache.digest_sum = cache.digest_sum.wrapping_add(added).wrapping_sub(removed);
            let old = old.and_then(|item| item.entry.ok());
            for backlog in &backlogs {
                lock(backlog).push(Delta { key: key.clone(), old: old.clone(), new: new.clone() });
            }
        }
        cache.revision = revision;
        cache.refusal = None;
        cache.complete_at = complete_at.unwrap_or(cache.complete_at);
        drop(cache);
        self.changed.notify_waiters();
    }

    /// Waits until `find` finds something, or until there is a refusal with a higher number than `refusals`.
    async fn wait_for<R>(&self, refusals: &mut u64, mut find: impl FnMut(&Cache<T>) -> Option<R>) -> Result<R, Error> {
        loop {
            // Created before the cache is read, so that a change in between is not missed.
            let changed = self.changed.notified();
            {
                let cache = lock(&self.cache);
                if let Some(found) = find(&cache) {
                    return Ok(found);
                }
                if let Some(refusal) = cache.refusal.as_ref().filter(|_| cache.refusals > *refusals) {
                    *refusals = cache.refusals;
                    return Err(refusal.clone());
                }
            }
            changed.await;
        }
    }
}

/// The changes that one subscriber has not taken yet. A slow subscriber neither delays the cache nor fills the memory.
struct Backlog<T> {
    /// `deltas.len() <= merge_at`.
    deltas: VecDeque<Delta<T>>,
    merge_at: usize,
}

struct Delta<T> {
    key: Key,
    old: Option<Arc<Entry<T>>>,
    new: Option<Result<Arc<Entry<T>>, Error>>,
}

impl<T> Backlog<T> {
    fn push(&mut self, delta: Delta<T>) {
        self.deltas.push_back(delta);
        if self.deltas.len() <= self.merge_at {
            return;
        }
        let (mut merged, mut positions) = (VecDeque::<Delta<T>>::new(), HashMap::<Key, usize>::new());
        for delta in self.deltas.drain(..) {
            match positions.entry(delta.key.clone()) {
                hash_map::Entry::Occupied(position) => merged[*position.get()].new = delta.new,
                hash_map::Entry::Vacant(position) => {
                    position.insert(merged.len());
                    merged.push_back(delta);
                }
            }
        }
        merged.retain(|delta| delta.old.is_some() || delta.new.is_some());
        (self.merge_at, self.deltas) = (merged.len() + BACKLOG_MAX, merged);
    }
}

impl<T> Delta<T> {
    fn into_change(self) -> Option<Change<T>> {
        let old = self.old;
        match self.new {
            Some(Ok(new)) => Some(Change::Put { old, new }),
            Some(Err(error)) => Some(Change::Invalid { old, error }),
            None => old.map(|old| Change::Deleted { old }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delta(key: &str, old: Option<usize>, new: Option<usize>) -> Delta<usize> {
        let key = Key::new(key);
        let entry = |value| {
            Arc::new(Entry {
                key: key.clone(),
                value,
                create_revision: 1,
                mod_revision: 1,
                version: 1,
                lease: None,
                origin: Default::default(),
            })
        };
        Delta { old: old.map(entry), new: new.map(entry).map(Ok), key }
    }

    #[test]
    fn a_full_backlog_keeps_the_first_old_and_last_new_value() {
        let mut backlog = Backlog { deltas: VecDeque::new(), merge_at: BACKLOG_MAX };
        backlog.push(delta("brief", None, Some(1)));
        backlog.push(delta("gone", Some(7), None));
        backlog.push(delta("brief", Some(1), None));
        (0..BACKLOG_MAX - 2).for_each(|value| backlog.push(delta("busy", Some(value), Some(value + 1))));
        let changes: Vec<_> = backlog.deltas.into_iter().map(Delta::into_change).collect();
        let [Some(Change::Deleted { old: gone }), Some(Change::Put { old: Some(old), new })] = &changes[..] else {
            panic!("{} changes", changes.len())
        };
        assert_eq!((gone.value, old.value, new.value), (7, 0, BACKLOG_MAX - 2));
    }
}
