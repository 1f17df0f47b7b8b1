//! The client of the Bookmarks service, which Daymark has and etcd does not.
//!
//! A bookmark is a named position in the events of a key range, stored in the cluster. The program that handles these
//! events, the consumer, acknowledges them and so advances the bookmark. The cluster keeps all unacknowledged events,
//! even through compactions, so the consumer can resume by name after a restart. If the consumer lags too far behind,
//! the bookmark is *lost*: the cluster drops its events.

use daymark_api::{
    daymark::v1::{
        AdvanceRequest, CreateRequest, DeleteRequest, ListConsumersRequest, ListConsumersResponse, RewindRequest,
    },
    mvccpb::Event,
};
use tonic::Code;

pub use daymark_api::daymark::v1::{Bookmark, Lag, bookmark::State};

pub use super::bookmark_watch::{BookmarkWatcher, Peek};
use super::{
    bookmark_watch::find,
    channel::Pool,
    error::{ClientError, Result},
    key_range::KeyRange,
    unary,
};

/// Creates, advances, watches and deletes bookmarks. `Client::bookmarks` returns it.
///
/// ```no_run
/// # async fn example(client: daymark_client::Client) -> daymark_client::Result<()> {
/// use daymark_client::{KeyRange, watch::Update};
///
/// let bookmark = client.bookmarks().create("scheduler", KeyRange::prefix("jobs/"), Default::default()).await?;
/// let mut watcher = client.bookmarks().watch(&bookmark);
/// loop {
///     if let Update::Events(events) = watcher.next().await? {
///         println!("{events:?}");
///     }
///     watcher.acknowledge();
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Bookmarks {
    pool: Pool,
}

/// What a bookmark keeps, and for how long.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, bookmark::{BookmarkOptions, Bookmarks, Lag}};
/// # async fn example(bookmarks: Bookmarks) -> Result<()> {
/// let max_lag = Lag { seconds: 7 * 24 * 3600, ..Default::default() };
/// let options = BookmarkOptions { prev_kv: true, max_lag, ..Default::default() };
/// bookmarks.create("audit", KeyRange::All, options).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct BookmarkOptions {
    /// Each event also has the previous key-value pair.
    pub prev_kv: bool,
    /// The bookmark is deleted when this lease ends; 0 for no lease.
    pub lease: i64,
    /// Bounds on the unacknowledged events. The bookmark is lost when it exceeds one of them. A field of 0 sets no
    /// bound, except for `bytes`, where 0 means 256 MiB. A higher bound of an existing bookmark is then lowered
    /// only to 256 MiB more than the bookmark holds.
    pub max_lag: Lag,
}

/// Where a bookmark begins, and whose it is. The default is the current revision and the caller.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, bookmark::{Bookmarks, Origin}};
/// # async fn example(bookmarks: Bookmarks) -> Result<()> {
/// let mut origin = Origin::default();
/// origin.owner = "ann".to_owned();
/// bookmarks.create_with("audit", KeyRange::All, Default::default(), origin).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Origin {
    /// Unless it is 0, the first revision that the consumer needs. See [`Bookmarks::create_from`].
    pub start_revision: i64,
    /// The user who owns the bookmark. Only root may name one.
    pub owner: String,
    /// The id of the bookmark in the cluster from which it is copied. An empty `owner` then stays empty. Only root may
    /// name one.
    pub id: i64,
}

impl Bookmarks {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Creates a bookmark at the current revision, or returns the existing one with this name and these options. A lost
    /// bookmark is replaced, and the result then has its `lost_reason`. If the returned state is [`State::New`], the
    /// bookmark has never been advanced: a consumer that needs the existing keys reads the range first, and then calls [`advance`](Self::advance).
    pub async fn create(&self, name: &str, range: impl Into<KeyRange>, options: BookmarkOptions) -> Result<Bookmark> {
        self.create_with(name, range, options, Origin::default()).await
    }

    /// As [`create`](Self::create), for a consumer that has handled everything before `start_revision`, by a list or by
    /// an ordinary watch. The returned bookmark is active, and holds all events from `start_revision` on.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, KeyRange, Result};
    /// # async fn example(client: Client) -> Result<()> {
    /// let jobs = client.kv().get(KeyRange::prefix("jobs/")).await?;
    /// let next = jobs.header.unwrap_or_default().revision + 1;
    /// client.bookmarks().create_from("scheduler", KeyRange::prefix("jobs/"), Default::default(), next).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// One for which [`must_list_again`] holds if these events are compacted, exceed the maximum lag, or were
    /// acknowledged already. After a timeout, a repetition continues where this call has stopped.
    pub async fn create_from(
        &self,
        name: &str,
        range: impl Into<KeyRange>,
        options: BookmarkOptions,
        start_revision: i64,
    ) -> Result<Bookmark> {
        self.create_with(name, range, options, Origin { start_revision, ..Origin::default() }).await
    }

    /// As [`create`](Self::create), with a start revision, an owner or an id. Fails if the returned bookmark lacks one
    /// of them. See [`Origin`] for an example.
    pub async fn create_with(
        &self,
        name: &str,
        range: impl Into<KeyRange>,
        options: BookmarkOptions,
        origin: Origin,
    ) -> Result<Bookmark> {
        let ((key, range_end), BookmarkOptions { prev_kv, lease, max_lag }) = (range.into().into_wire(), options);
        let (Origin { start_revision, owner, id }, name, max_lag) = (origin, name.to_owned(), Some(max_lag));
        let message = CreateRequest { name, key, range_end, prev_kv, lease, max_lag, start_revision, owner, id };
        // A repetition has no further effect. The future is boxed, because it is large.
        let answer = unary::read(&self.pool, message.clone());
        let bookmark = answer.await?.bookmark.ok_or(ClientError::Protocol("no bookmark"))?;
        if !bookmark.lost_reason.is_empty() {
            tracing::warn!(bookmark = bookmark.name, reason = bookmark.lost_reason, "a lost bookmark was replaced");
        }
        if (id != 0 && bookmark.id != id) || !(message.owner.is_empty() || bookmark.owner == message.owner) {
            let message = "the bookmark already exists with another owner or id: delete it first";
            return Err(ClientError::Refused { code: Code::FailedPrecondition, message: message.to_owned() });
        }
        Ok(bookmark)
    }

    /// Acknowledges the events up to and including `revision`, and returns the updated bookmark. The cluster has stored
    /// the new position when this returns.
    ///
    /// A bookmark in the state [`State::New`] also moves back to `revision`, so the list may be older than the
    /// bookmark. If the events in between cannot be had, the call fails, and [`must_list_again`] holds for its error.
    ///
    /// ```no_run
    /// # use daymark_client::{Client, KeyRange, Result, bookmark::Bookmark};
    /// # async fn example(client: Client, bookmark: Bookmark) -> Result<()> {
    /// let jobs = client.kv().get(KeyRange::prefix("jobs/")).await?;
    /// println!("{:?}", jobs.kvs);
    /// client.bookmarks().advance(&bookmark, jobs.header.unwrap_or_default().revision).await?;
    /// # Ok(()) }
    /// ```
    pub async fn advance(&self, bookmark: &Bookmark, revision: i64) -> Result<Bookmark> {
        let message = AdvanceRequest { name: bookmark.name.clone(), id: bookmark.id, revision };
        // A repetition has no further effect.
        let answer = unary::read(&self.pool, message);
        answer.await?.bookmark.ok_or(ClientError::Protocol("no bookmark"))
    }

    /// Moves a bookmark in the state [`State::New`] back to `revision`, or as far as history reaches. It stays in that
    /// state. Only root may do this; it serves to copy a bookmark from another cluster with the same revisions.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, api::mvccpb::Event, bookmark::{Bookmark, Bookmarks}};
    /// # async fn example(bookmarks: Bookmarks, copy: Bookmark, compacted: Vec<Event>) -> Result<()> {
    /// let copy = bookmarks.rewind(&copy, 7).await?;
    /// if copy.revision > 7 {
    ///     bookmarks.rewind_with(&copy, 7, compacted).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn rewind(&self, bookmark: &Bookmark, revision: i64) -> Result<Bookmark> {
        self.send_rewind(bookmark, RewindRequest { revision, ..Default::default() }).await
    }

    /// As [`rewind`](Self::rewind), but without history. `events` are all events of the range after `revision`, up to
    /// the revision of `bookmark`. They must fit into one request. See [`rewind`](Self::rewind) for an example.
    pub async fn rewind_with(&self, bookmark: &Bookmark, revision: i64, events: Vec<Event>) -> Result<Bookmark> {
        let last_revision = bookmark.revision;
        self.send_rewind(bookmark, RewindRequest { revision, last_revision, events, ..Default::default() }).await
    }

    async fn send_rewind(&self, bookmark: &Bookmark, message: RewindRequest) -> Result<Bookmark> {
        let message = RewindRequest { name: bookmark.name.clone(), id: bookmark.id, ..message };
        // A repetition has no further effect. The future is boxed, because it is large.
        let answer = unary::read(&self.pool, message);
        answer.await?.bookmark.ok_or(ClientError::Protocol("no bookmark"))
    }

    /// Returns the bookmark with this name, or an error if there is none.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::{Bookmarks, State}};
    /// # async fn example(bookmarks: Bookmarks) -> Result<()> {
    /// let is_lost = bookmarks.get("scheduler").await?.state() == State::Lost;
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, name: &str) -> Result<Bookmark> {
        let found = find(&self.pool, name).await?.into_iter().find(|bookmark| bookmark.name == name);
        found.ok_or_else(|| ClientError::Config("a bookmark needs a name".to_owned()))
    }

    /// All bookmarks that the user may use, ordered by name.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::Bookmarks};
    /// # async fn example(bookmarks: Bookmarks) -> Result<()> {
    /// for bookmark in bookmarks.list().await? {
    ///     println!("{} is at revision {}", bookmark.name, bookmark.revision);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn list(&self) -> Result<Vec<Bookmark>> {
        find(&self.pool, "").await
    }

    /// Who is watching the bookmarks that the user may use.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::Bookmarks};
    /// # async fn example(bookmarks: Bookmarks) -> Result<()> {
    /// for consumer in bookmarks.consumers().await?.consumers {
    ///     println!("{} watches bookmark {}", consumer.address, consumer.bookmark_id);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn consumers(&self) -> Result<ListConsumersResponse> {
        unary::read(&self.pool, ListConsumersRequest::default()).await
    }

    /// Deletes a bookmark.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::Bookmarks};
    /// # async fn example(bookmarks: Bookmarks) -> Result<()> {
    /// bookmarks.delete("scheduler").await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete(&self, name: &str) -> Result<()> {
        let answer = unary::write(&self.pool, DeleteRequest { name: name.to_owned() });
        answer.await.map(drop)
    }

    /// Watches the events that are not acknowledged. The stream is opened by the first [`BookmarkWatcher::next`].
    pub fn watch(&self, bookmark: &Bookmark) -> BookmarkWatcher {
        self.watch_from(bookmark, 0)
    }

    /// As [`Bookmarks::watch`], for a consumer that stores its own position. The watch fails if an event from
    /// `start_revision` on has been acknowledged.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::Bookmarks};
    /// # async fn example(bookmarks: Bookmarks, stored_revision: i64) -> Result<()> {
    /// let bookmark = bookmarks.get("scheduler").await?;
    /// let watcher = bookmarks.watch_from(&bookmark, stored_revision + 1);
    /// # Ok(()) }
    /// ```
    pub fn watch_from(&self, bookmark: &Bookmark, start_revision: i64) -> BookmarkWatcher {
        BookmarkWatcher::new(self.pool.clone(), bookmark, start_revision)
    }

    /// Reads the events that are not acknowledged, and leaves them to their consumer. See [`Peek`] for an example.
    pub fn peek(&self, bookmark: &Bookmark) -> Peek {
        Peek::new(self.watch(bookmark))
    }
}

/// Whether `error` says that events which the consumer needs are gone: the bookmark is lost, was deleted, or has
/// advanced past the consumer's position. The consumer must then create the bookmark again and read the whole range.
///
/// ```no_run
/// # use daymark_client::{Result, bookmark::{BookmarkWatcher, must_list_again}};
/// # async fn example(mut watcher: BookmarkWatcher) -> Result<()> {
/// match watcher.next().await {
///     Err(error) if must_list_again(&error) => println!("events are missing: {error}"),
///     update => println!("{:?}", update?),
/// }
/// # Ok(()) }
/// ```
pub fn must_list_again(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { code: Code::NotFound | Code::OutOfRange, .. })
}
