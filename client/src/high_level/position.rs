//! [`Position`], how far the named consumer of a bookmark has come. It is stored in the key `.feed/NAME`, together with
//! the id of the bookmark; `docs/formats/checkpoint.md` has the encoding. A [`Feed`](crate::Feed) and
//! `daymark bookmark watch` use it, and the Go module and the Python example follow the same rules.
//!
//! A consumer stores its position before it acknowledges. So it has lost events if its bookmark is lost or missing, has
//! another id, or has dropped an event after the position. The member decides the last, in `Consumers.Check`.
//!
//! Recovery deletes no bookmark, because that could be the new one of another replica. It has the member replace a
//! lost bookmark, which does nothing to a live one, and then deletes the position unless that has changed. A replica
//! that is still running learns of the loss from the `create_revision` of the next position.

use std::time::Duration;

use bytes::Bytes;
use daymark_api::{
    daymark::v1::{CheckPositionRequest, CreateRequest, DeleteRequest, ListRequest, check_position_response::Verdict},
    etcdserverpb::{RangeRequest, ResponseHeader},
    mvccpb::KeyValue,
};
use serde_json::Value;
use tokio::time::timeout;
use tonic::Code;

use super::{
    attempt::Effect,
    entry::{Entry, Key},
    events::Event,
    failure::Error,
    namespace::Namespace,
    task::lock,
    write::{PutLease, Write},
};
use crate::low_level::{
    bookmark::{Bookmark, Bookmarks, State},
    error::ClientError,
    key_range::KeyRange,
    refusal::Refusal,
    unary,
    watch::{Update, Watch, WatchOptions},
};

/// Where a namespace keeps the positions of its consumers. No consumer handles their changes.
pub(super) const POSITIONS: &str = ".feed/";
/// A search for skipped puts looks past so many positions.
const POSITIONS_MAX: i64 = 4096;
/// A watch of history that is silent for this long is asked how far it has come.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// The revision of an event, and its number among the consumer's events of that revision, counted from 1.
pub(super) type EventId = (i64, u64);
/// The number in a position after all events of its revision.
pub(super) const WHOLE: u64 = u64::MAX;
/// The position of a consumer that has handled nothing yet.
const UNSTARTED: EventId = (0, 0);
/// The bookmark id in a position that follows events of a replaced history. No bookmark has it.
const INVALID_ID: i64 = 0;

/// Why a consumer cannot continue. See [`Position`] for an example.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PositionError {
    /// Events are missing, for this reason.
    #[error("{0}")]
    Lost(String),
    /// A call has failed.
    #[error(transparent)]
    Failed(#[from] Error),
}

impl From<PositionError> for Error {
    fn from(error: PositionError) -> Self {
        match error {
            PositionError::Lost(_) => Self::Compacted,
            PositionError::Failed(error) => error,
        }
    }
}

/// The position key as it was read.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    bookmark_id: i64,
    pub(super) handled: EventId,
    /// Set while a Go consumer is in the middle of its list: the revision of that list, or 0 if it is not stored.
    list_revision: Option<i64>,
    create_revision: i64,
    pub(super) mod_revision: i64,
}

impl Stored {
    fn parse(entry: &Entry) -> Result<Self, Error> {
        let fields = entry.clone().json::<Vec<Value>>()?.value;
        let parse = || {
            Some(Self {
                bookmark_id: fields.first()?.as_i64()?,
                handled: serde_json::from_value(fields.get(1)?.clone()).ok()?,
                list_revision: fields.get(2).map(|_| fields.get(3).and_then(Value::as_i64).unwrap_or(0)),
                create_revision: entry.create_revision,
                mod_revision: entry.mod_revision,
            })
        };
        parse().ok_or_else(|| Error::InvalidValue { key: entry.key.clone(), reason: "it is not a position".to_owned() })
    }

    /// The consumer needs all events after this one.
    fn needs_after(&self) -> EventId {
        match (self.handled, self.list_revision) {
            (UNSTARTED, None | Some(0)) => (self.create_revision, WHOLE),
            (UNSTARTED, Some(revision)) => (revision, WHOLE),
            (handled, _) => handled,
        }
    }
}

/// Returns `found` if a consumer with the position `stored` can use it, and otherwise why not.
fn own_bookmark(found: Option<Bookmark>, stored: Option<&Stored>) -> Result<Bookmark, String> {
    let found = found.ok_or("the bookmark was deleted, its lease has ended, or the cluster was restored")?;
    // The ids that 0.2.0 stored are counted, and repeat after a restore. But a consumer's own bookmark is older than
    // its position.
    let is_newer = |stored: &Stored| found.state() == State::New && found.revision >= stored.create_revision;
    match stored {
        _ if found.state() == State::Lost => Err(found.lost_reason),
        Some(stored) if stored.bookmark_id == INVALID_ID => Err(REPLACED_HISTORY.to_owned()),
        Some(stored) if stored.bookmark_id != found.id || is_newer(stored) => {
            Err("the bookmark was replaced by another one of the same name".to_owned())
        }
        _ => Ok(found),
    }
}

const REPLACED_HISTORY: &str = "the cluster has gone back to a copy of its data, which lacks events that were handled";
const SKIPPED: &str = "another program has acknowledged unhandled events";

/// The stored position of a consumer, and its bookmark.
///
/// ```no_run
/// # use daymark_client::{Client, position::{Position, PositionError}};
/// # async fn example(client: Client) -> Result<(), PositionError> {
/// let mut position = Position::open(&client, "indexer", None).await?;
/// let after = position.resume().await?;
/// let watcher = client.bookmarks().watch_from(position.bookmark(), after + 1);
/// if !position.is_started() || !position.has_handled(7) {
///     position.store(7).await?;
/// }
/// # Err(position.invalidate().await) }
/// ```
#[derive(Debug)]
pub struct Position {
    consumer: Consumer,
    bookmark: Bookmark,
    pub(super) stored: Stored,
}

impl Position {
    /// Reads the position of the consumer `name`, or creates it. If there is a `prefix`, a new consumer also gets a
    /// bookmark for it. See [`Position`] for an example.
    pub async fn open(namespace: &Namespace, name: &str, prefix: Option<&[u8]>) -> Result<Self, PositionError> {
        let consumer = Consumer::new(namespace, name);
        // Only this first call fails during an outage.
        let stored = namespace.get(&consumer.key).await?.as_ref().map(Stored::parse).transpose()?;
        let mut found = consumer.find_bookmark().await?;
        let may_create = found.as_ref().map_or(stored.is_none(), |found| found.state() != State::Lost);
        if let Some(prefix) = prefix.filter(|_| may_create) {
            let (key, range_end) = KeyRange::Prefix(namespace.full_key(prefix)).into_wire();
            let wanted = Bookmark { key, range_end, ..found.unwrap_or_default() };
            found = Some(consumer.create_bookmark(&wanted).await?);
        }
        if found.is_none() && stored.is_none() {
            return Err(
                Error::Refused { code: Code::NotFound, message: "daymark: bookmark not found".to_owned() }.into()
            );
        }
        let bookmark = own_bookmark(found, stored.as_ref()).map_err(|reason| consumer.lost(&reason))?;
        if stored.is_none() {
            match consumer.persist(|| consumer.write(bookmark.id, UNSTARTED, 0)).await {
                Ok(_) | Err(Error::Conflict(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let mut position = Self { consumer, bookmark, stored: stored.unwrap_or_default() };
        position.read().await?;
        lock(&namespace.lost_feeds).remove(&position.consumer.name);
        Ok(position)
    }

    /// The bookmark, as it was when the position was opened. See [`Position`] for an example.
    pub fn bookmark(&self) -> &Bookmark {
        &self.bookmark
    }

    /// Whether the consumer has completed its list, or has begun without one. See [`Position`] for an example.
    pub fn is_started(&self) -> bool {
        self.stored.handled != UNSTARTED
    }

    /// Whether all events of `revision` are handled. See [`Position`] for an example.
    pub fn has_handled(&self, revision: i64) -> bool {
        self.stored.handled >= (revision, WHOLE)
    }

    /// Fails if a Go consumer is in the middle of its list, which only Go can continue.
    fn require_no_list(&self) -> Result<(), Error> {
        let Some(_) = self.stored.list_revision else { return Ok(()) };
        let reason = "a Go consumer has not completed its list".to_owned();
        Err(Error::InvalidValue { key: self.consumer.key.clone(), reason })
    }

    /// Reads the position again, and returns the header of that read.
    pub(super) async fn read(&mut self) -> Result<ResponseHeader, PositionError> {
        let (header, stored) = self.consumer.read().await?;
        let is_same = |stored: &Stored| [0, stored.create_revision].contains(&self.stored.create_revision);
        let stored = stored.filter(is_same);
        let stored =
            stored.ok_or_else(|| self.consumer.lost("its position was deleted, or another replica has recovered"))?;
        own_bookmark(Some(self.bookmark.clone()), Some(&stored)).map_err(|reason| self.consumer.lost(&reason))?;
        self.stored = stored;
        self.require_no_list()?;
        Ok(header)
    }

    /// Returns the revision of the bookmark, after which it holds all events that the consumer needs. See [`Position`]
    /// for an example.
    pub async fn resume(&mut self) -> Result<i64, PositionError> {
        let mut skipped_at = 0;
        loop {
            // Another replica moves the position before the bookmark, so they are read in the opposite order.
            let found = self.consumer.find_bookmark().await?;
            self.read().await?;
            let bookmark = own_bookmark(found, Some(&self.stored)).map_err(|reason| self.consumer.lost(&reason))?;
            if self.stored.mod_revision == skipped_at {
                return Err(self.consumer.lost(SKIPPED));
            }
            match self.consumer.verdict(&bookmark, self.stored.needs_after()).await? {
                Verdict::Complete => return Ok(bookmark.revision),
                Verdict::Skipped => skipped_at = self.stored.mod_revision,
                Verdict::Unknown => {}
            }
        }
    }

    /// Returns the write that moves the position to `handled`, unless it has changed since it was last read.
    pub(super) fn commit(&self, handled: EventId) -> Commit {
        Commit { consumer: self.consumer.clone(), id: self.bookmark.id, handled, guard: self.stored.mod_revision }
    }

    /// Stores that all events up to `revision` are handled, unless another replica has. It waits out outages and a full
    /// quota. See [`Position`] for an example.
    pub async fn store(&mut self, revision: i64) -> Result<(), PositionError> {
        let before = self.stored.handled;
        let mut failures = 0;
        while !self.has_handled(revision) {
            match self.commit((revision, WHOLE)).write().await {
                Ok(written) => {
                    self.stored.handled = (revision, WHOLE);
                    self.stored.mod_revision = written.revision;
                    break;
                }
                Err(Error::Conflict(_)) => {}
                Err(error) if is_passing(&error) => self.consumer.namespace.caller.pause(&mut failures, &error).await,
                Err(error) => return Err(error.into()),
            }
            self.read().await?;
            if self.stored.handled < before {
                return Err(self.invalidate().await);
            }
        }
        Ok(())
    }

    /// Records that the consumer has handled events of a history that was replaced, so that all replicas report a loss
    /// until one recovers. Returns that loss. See [`Position`] for an example.
    pub async fn invalidate(&mut self) -> PositionError {
        loop {
            // The loss may have another cause, or another replica may have recorded it.
            if let Err(error) = self.resume().await {
                return error;
            }
            match self.consumer.persist(|| self.consumer.write(INVALID_ID, UNSTARTED, self.stored.mod_revision)).await {
                Ok(_) => return self.consumer.lost(REPLACED_HISTORY),
                Err(Error::Conflict(_)) => {}
                Err(error) => return error.into(),
            }
        }
    }

    /// Whether the cluster is known to have another history than the one in which `last` has happened.
    pub(super) async fn lacks(&self, last: &LastEvent) -> Result<bool, Error> {
        let event = &last.event;
        let consumer = &self.consumer;
        let found = consumer.entry_at(&event.key, event.revision).await?;
        Ok(match (found, &event.entry) {
            (Past::Compacted, _) => false,
            (Past::Found(found), Some(put)) => found.to_wire() != put.to_wire(),
            (Past::Absent, None) if last.is_split => false,
            (Past::Absent, None) => matches!(consumer.entry_at(&event.key, event.revision - 1).await?, Past::Absent),
            _ => true,
        })
    }

    /// Whether the history of the cluster has the write that has stored `earlier`.
    pub(super) async fn was_written(&self, earlier: &Stored) -> Result<bool, Error> {
        let Past::Found(found) = self.consumer.entry_at(&self.consumer.key, earlier.mod_revision).await? else {
            return Ok(false);
        };
        Ok(found.mod_revision == earlier.mod_revision && Stored::parse(&found)?.handled == earlier.handled)
    }
}

/// A change of a position that has not been sent yet.
#[derive(Clone, Debug)]
pub(super) struct Commit {
    consumer: Consumer,
    /// The id of the bookmark.
    id: i64,
    handled: EventId,
    /// The `mod_revision` that the position must have.
    guard: i64,
}

impl Commit {
    pub(super) fn write(&self) -> Write {
        self.consumer.write(self.id, self.handled, self.guard)
    }
}

/// The last event of the revision in which a batch ends. An earlier one may have left no trace in history.
#[derive(Clone, Debug)]
pub(super) struct LastEvent {
    pub(super) event: Event,
    /// Whether the revision needs several batches. Only then may it have created the key that it deletes.
    pub(super) is_split: bool,
}

/// A key at a past revision.
enum Past {
    Found(Entry),
    Absent,
    Compacted,
    /// The cluster has not reached the revision.
    Future,
}

/// The calls about one named consumer. They wait out outages and a full quota.
#[derive(Clone, Debug)]
pub(super) struct Consumer {
    namespace: Namespace,
    /// The name of its bookmark.
    name: String,
    /// The key of its position.
    key: Key,
}

impl Consumer {
    pub(super) fn new(namespace: &Namespace, name: &str) -> Self {
        let key = Key::new(format!("{POSITIONS}{name}"));
        Self { namespace: namespace.clone(), name: bookmark_name(namespace, name), key }
    }

    /// Lets a consumer that has lost events begin again. Returns whether it had lost any.
    pub(super) async fn recover(&self) -> Result<bool, Error> {
        let mut was_lost = false;
        while let Some((found, stored)) = self.find_loss().await? {
            was_lost = true;
            if let Some(lost) = found.filter(|found| found.state() == State::Lost) {
                self.create_bookmark(&lost).await?;
            }
            self.delete_position(stored).await?;
        }
        Ok(was_lost)
    }

    /// Deletes the bookmark and the position. After this client has reported a loss, it deletes only what is still lost.
    pub(super) async fn delete(&self) -> Result<(), Error> {
        if !lock(&self.namespace.lost_feeds).contains(&self.name) {
            // The position goes first, because only that write is fenced.
            self.namespace.delete(&self.key).await?;
            return self.delete_bookmark().await;
        }
        if let Some((found, stored)) = self.find_loss().await? {
            // The bookmark goes first, or another replica would begin with it.
            if found.is_some() {
                self.delete_bookmark().await?;
            }
            self.delete_position(stored).await?;
        }
        lock(&self.namespace.lost_feeds).remove(&self.name);
        Ok(())
    }

    /// Returns the bookmark and the position, as far as they exist, if the consumer cannot continue with them.
    async fn find_loss(&self) -> Result<Option<(Option<Bookmark>, Option<Stored>)>, Error> {
        let read = || async {
            match self.read().await {
                // A consumer of this user has no position.
                Err(Error::Denied(_)) => Ok(None),
                read => read.map(|(_, stored)| stored),
            }
        };
        loop {
            let stored = read().await?;
            let found = self.find_bookmark().await?;
            let verdict = match (own_bookmark(found.clone(), stored.as_ref()), &stored) {
                (Ok(bookmark), Some(stored)) => self.verdict(&bookmark, stored.needs_after()).await?,
                (Err(_), _) if found.is_some() || stored.is_some() => Verdict::Skipped,
                _ => Verdict::Complete,
            };
            let version = |stored: &Option<Stored>| stored.as_ref().map(|stored| stored.mod_revision);
            match verdict {
                Verdict::Complete => return Ok(None),
                Verdict::Skipped if version(&read().await?) == version(&stored) => {
                    return Ok(Some((found, stored)));
                }
                // Another replica has moved or recovered meanwhile.
                _ => {}
            }
        }
    }

    /// Asks the member whether `bookmark` has dropped events after `handled`. Returns [`Verdict::Unknown`] only if the
    /// bookmark has ended since it was read.
    async fn verdict(&self, bookmark: &Bookmark, handled: EventId) -> Result<Verdict, Error> {
        let (revision, number) = handled;
        if (bookmark.revision, WHOLE) <= handled {
            return Ok(Verdict::Complete);
        }
        let request = CheckPositionRequest { name: self.name.clone(), id: bookmark.id, revision, number };
        let check = || self.namespace.caller.call("ConsumerCheck", Effect::Read, request.clone());
        match self.persist(check).await {
            Ok(response) if response.verdict() != Verdict::Unknown => Ok(response.verdict()),
            Ok(_) => {
                self.persist(|| async {
                    Box::pin(self.verdict_of_history(bookmark, handled)).await.map_err(Error::of_read)
                })
                .await
            }
            Err(Error::Refused { code: Code::NotFound | Code::OutOfRange, .. }) => Ok(Verdict::Unknown),
            Err(error) => Err(error),
        }
    }

    /// As [`Self::verdict`], for a bookmark whose last acknowledgement was stored by 0.6.0 or earlier. Its row does not
    /// name the last acknowledged event, so this reads the changes from history.
    async fn verdict_of_history(&self, bookmark: &Bookmark, handled: EventId) -> Result<Verdict, ClientError> {
        let pool = &self.namespace.caller.pool;
        let start_revision = handled.0 + i64::from(handled.1 == WHOLE);
        match Bookmarks::new(pool.clone()).watch_from(bookmark, start_revision).next().await {
            Ok(_) => return Ok(Verdict::Complete),
            Err(error) if error.refusal() == Some(Refusal::BookmarkAhead) => {}
            Err(ClientError::Refused { code: Code::NotFound | Code::OutOfRange, .. }) => return Ok(Verdict::Unknown),
            Err(error) => return Err(error),
        }
        let positions = self.namespace.full_key(POSITIONS);
        let history = async {
            let options = WatchOptions { start_revision, ..Default::default() };
            let mut watcher = Watch::new(pool.clone()).start(range_of(bookmark), options).await?;
            let mut id = UNSTARTED;
            // Another replica may acknowledge more meanwhile, which the caller finds out by the position.
            while watcher.next_revision() <= bookmark.revision {
                let Ok(update) = timeout(PROGRESS_PAUSE, watcher.next()).await else {
                    watcher.request_progress().await;
                    continue;
                };
                let Some(Update::Events(events)) = update? else { continue };
                for pair in events.iter().filter_map(|event| event.kv.as_ref()) {
                    if !pair.key.starts_with(&positions) && pair.mod_revision <= bookmark.revision {
                        id = next_id(id, pair.mod_revision);
                    }
                }
                if id > handled {
                    return Ok(Verdict::Skipped);
                }
            }
            Ok(Verdict::Complete)
        };
        match history.await {
            // The refusal above proves nothing if the changes may be those of positions, or if the position is
            // inside a revision. A feed of 0.6.0 stored the end of a revision in that form, too.
            Err(ClientError::Compacted { .. }) if handled.1 != WHOLE || overlaps(bookmark, &positions) => {
                self.verdict_of_keys(bookmark, handled, &positions).await
            }
            Err(ClientError::Compacted { .. }) => Ok(Verdict::Skipped),
            verdict => verdict,
        }
    }

    /// Without history, only the puts that are still current can prove that events were skipped.
    async fn verdict_of_keys(
        &self,
        bookmark: &Bookmark,
        handled: EventId,
        positions: &[u8],
    ) -> Result<Verdict, ClientError> {
        let (min_mod_revision, handled_keys) = if handled.1 == WHOLE { (handled.0 + 1, 0) } else { handled };
        let request = RangeRequest {
            key: bookmark.key.clone(),
            range_end: bookmark.range_end.clone(),
            keys_only: true,
            limit: handled_keys as i64 + POSITIONS_MAX,
            min_mod_revision,
            max_mod_revision: bookmark.revision,
            ..Default::default()
        };
        let mut pairs = unary::read(&self.namespace.caller.pool, request).await?.kvs;
        pairs.retain(|pair| !pair.key.starts_with(positions));
        if pairs.len() as u64 > handled_keys || pairs.iter().any(|pair| pair.mod_revision > handled.0) {
            return Ok(Verdict::Skipped);
        }
        tracing::warn!(feed = self.name, "the member has no record of the last acknowledged event");
        Ok(Verdict::Complete)
    }

    /// Logs a loss, and remembers it for [`Self::delete`].
    fn lost(&self, reason: &str) -> PositionError {
        tracing::warn!(feed = self.name, reason, "events are lost");
        lock(&self.namespace.lost_feeds).insert(self.name.clone());
        PositionError::Lost(reason.to_owned())
    }

    async fn read(&self) -> Result<(ResponseHeader, Option<Stored>), Error> {
        let request = RangeRequest { key: self.namespace.full_key(&self.key), ..Default::default() };
        let response = self.persist(|| self.namespace.caller.range(request.clone())).await?;
        let stored = response.kvs.first().map(|pair| Stored::parse(&self.namespace.entry(pair))).transpose()?;
        Ok((response.header.unwrap_or_default(), stored))
    }

    async fn entry_at(&self, key: &Key, revision: i64) -> Result<Past, Error> {
        match self.persist(|| self.namespace.get(key).at(revision)).await {
            Ok(found) => Ok(found.map_or(Past::Absent, Past::Found)),
            Err(Error::Compacted) => Ok(Past::Compacted),
            Err(Error::Refused { message, .. }) if Refusal::from_message(&message) == Some(Refusal::FutureRevision) => {
                Ok(Past::Future)
            }
            Err(error) => Err(error),
        }
    }

    fn write(&self, bookmark_id: i64, handled: EventId, guard: i64) -> Write {
        // With the lease of the consumer's own puts, the position would vanish when that lease ends.
        self.namespace.put_json(&self.key, &(bookmark_id, handled)).if_mod_revision(guard).with_lease(PutLease::Never)
    }

    /// Deletes the position, unless it has changed since it was `stored`.
    async fn delete_position(&self, stored: Option<Stored>) -> Result<(), Error> {
        let Some(stored) = stored else { return Ok(()) };
        match self.persist(|| self.namespace.delete(&self.key).if_mod_revision(stored.mod_revision)).await {
            Ok(_) | Err(Error::Conflict(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn find_bookmark(&self) -> Result<Option<Bookmark>, Error> {
        self.persist(|| find_bookmark(&self.namespace, &self.name)).await
    }

    /// Creates the bookmark with the range and the options of `wanted`, or returns the live one.
    async fn create_bookmark(&self, wanted: &Bookmark) -> Result<Bookmark, Error> {
        let Bookmark { key, range_end, prev_kv, lease, max_lag, .. } = wanted.clone();
        let name = self.name.clone();
        let request = CreateRequest { name, key, range_end, prev_kv, lease, max_lag, ..Default::default() };
        // A repetition has no further effect, so it is sent as a read.
        let created =
            self.persist(|| self.namespace.caller.call("BookmarkCreate", Effect::Read, request.clone())).await?;
        Ok(created.bookmark.unwrap_or_default())
    }

    async fn delete_bookmark(&self) -> Result<(), Error> {
        let request = DeleteRequest { name: self.name.clone() };
        match self.namespace.caller.call("BookmarkDelete", Effect::Write, request).await {
            Ok(_) | Err(Error::Refused { code: Code::NotFound, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Repeats `call`, which must be safe to execute twice, while its error passes.
    async fn persist<T, F: IntoFuture<Output = Result<T, Error>>>(&self, call: impl Fn() -> F) -> Result<T, Error> {
        let mut failures = 0;
        loop {
            match call().await {
                Err(error) if is_passing(&error) => self.namespace.caller.pause(&mut failures, &error).await,
                outcome => return outcome,
            }
        }
    }
}

fn is_passing(error: &Error) -> bool {
    error.is_transient() || error.outcome_unknown()
}

/// Whether the member knows that `bookmark` has dropped events after the position in the key `position`. That is false
/// for the position in another bookmark.
///
/// ```no_run
/// # use daymark_client::{Client, Result, bookmark::Bookmark, position::has_skipped};
/// # async fn example(client: Client, bookmark: Bookmark) -> Result<()> {
/// for position in client.kv().get(".feed/indexer").await?.kvs {
///     println!("{}", has_skipped(&client, &bookmark, &position).await?);
/// }
/// # Ok(()) }
/// ```
pub async fn has_skipped(client: &Namespace, bookmark: &Bookmark, position: &KeyValue) -> Result<bool, ClientError> {
    let stored = Stored::parse(&client.entry(position)).ok().filter(|stored| stored.bookmark_id == bookmark.id);
    let Some((revision, number)) = stored.map(|stored| stored.needs_after()) else { return Ok(false) };
    let request = CheckPositionRequest { name: bookmark.name.clone(), id: bookmark.id, revision, number };
    Ok(unary::read(&client.caller.pool, request).await?.verdict() == Verdict::Skipped)
}

/// The id of the event after `previous`, which has this `revision`.
pub(super) fn next_id(previous: EventId, revision: i64) -> EventId {
    (revision, if revision == previous.0 { previous.1 + 1 } else { 1 })
}

/// The key range of `bookmark`.
///
/// ```
/// # use daymark_client::{KeyRange, bookmark::Bookmark, position::range_of};
/// assert!(matches!(range_of(&Bookmark { key: "a".into(), ..Default::default() }), KeyRange::Key(_)));
/// ```
pub fn range_of(bookmark: &Bookmark) -> KeyRange {
    match &bookmark.range_end[..] {
        [] => KeyRange::Key(bookmark.key.clone()),
        [0] => KeyRange::From(bookmark.key.clone()),
        _ => KeyRange::Between(bookmark.key.clone(), bookmark.range_end.clone()),
    }
}

/// Whether the range of `bookmark` has a key with `prefix`.
fn overlaps(bookmark: &Bookmark, prefix: &Bytes) -> bool {
    let Bookmark { key, range_end, .. } = bookmark;
    key.starts_with(prefix) || (key <= prefix && (range_end[..] == [0] || prefix < range_end))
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
