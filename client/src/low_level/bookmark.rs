//! The client of the Bookmarks service, which Daymark has and etcd does not.
//!
//! A bookmark is a named position in the events of a key range, stored in the cluster. The program that handles these
//! events, the consumer, acknowledges them and so advances the bookmark. The cluster keeps all unacknowledged events,
//! even through compactions, so the consumer can resume by name after a restart. If the consumer lags too far behind,
//! the bookmark is *lost*: the cluster drops its events.

use daymark_api::{
    daymark::v1::{
        AdvanceRequest, CreateRequest, DeleteRequest, ListRequest, WatchRequest, WatchStart,
        bookmarks_client::BookmarksClient, watch_request::Request,
    },
    etcdserverpb::WatchResponse,
};
use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tonic::{Code, Streaming, metadata::MetadataValue, transport::Channel};

pub use daymark_api::daymark::v1::{Bookmark, Lag, bookmark::State};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    key_range::KeyRange,
    retry,
    watch::{Update, end_of_stream},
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
    /// bound, except for `bytes`, where 0 means 256 MiB.
    pub max_lag: Lag,
}

impl Bookmarks {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Creates a bookmark at the current revision, or returns the existing one with this name and these options. A lost
    /// bookmark is replaced. If the returned state is [`State::New`], the bookmark has never been advanced: a consumer
    /// that needs the existing keys reads the range first, and then calls [`advance`](Self::advance).
    pub async fn create(&self, name: &str, range: impl Into<KeyRange>, options: BookmarkOptions) -> Result<Bookmark> {
        let ((key, range_end), BookmarkOptions { prev_kv, lease, max_lag }) = (range.into().into_wire(), options);
        let message = CreateRequest { name: name.to_owned(), key, range_end, prev_kv, lease, max_lag: Some(max_lag) };
        // A repetition has no further effect.
        let answer = retry::read(&self.pool, |channel| {
            let request = self.pool.request(message.clone());
            async move { client(channel).create(request).await }
        });
        answer.await?.bookmark.ok_or(ClientError::Protocol("no bookmark"))
    }

    /// Acknowledges the events up to and including `revision`, and returns the updated bookmark. The cluster has stored
    /// the new position when this returns.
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
        let answer = retry::read(&self.pool, |channel| {
            let request = self.pool.request(message.clone());
            async move { client(channel).advance(request).await }
        });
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
        let found = self.find(name).await?.into_iter().find(|bookmark| bookmark.name == name);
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
        self.find("").await
    }

    async fn find(&self, name: &str) -> Result<Vec<Bookmark>> {
        let answer = retry::read(&self.pool, |channel| {
            let request = self.pool.request(ListRequest { name: name.to_owned() });
            async move { client(channel).list(request).await }
        });
        Ok(answer.await?.bookmarks)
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
        let answer = retry::write(&self.pool, |channel| {
            let request = self.pool.request(DeleteRequest { name: name.to_owned() });
            async move { client(channel).delete(request).await }
        });
        answer.await.map(drop)
    }

    /// Watches the events that are not acknowledged. The stream is opened by the first [`BookmarkWatcher::next`].
    pub fn watch(&self, bookmark: &Bookmark) -> BookmarkWatcher {
        self.watch_from(bookmark, 0)
    }

    /// As [`Bookmarks::watch`], for a consumer that stores its own position. `start_revision` must be above the
    /// revision of the bookmark.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::Bookmarks};
    /// # async fn example(bookmarks: Bookmarks, stored_revision: i64) -> Result<()> {
    /// let bookmark = bookmarks.get("scheduler").await?;
    /// let watcher = bookmarks.watch_from(&bookmark, stored_revision + 1);
    /// # Ok(()) }
    /// ```
    pub fn watch_from(&self, bookmark: &Bookmark, start_revision: i64) -> BookmarkWatcher {
        let start = WatchStart { name: bookmark.name.clone(), id: bookmark.id, start_revision };
        BookmarkWatcher { pool: self.pool.clone(), start, acknowledged: watch::Sender::new(0), open: None, attempts: 0 }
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

/// A watch of the events of one bookmark. If its stream breaks, it resumes at any member, without missing or repeating
/// an event.
///
/// ```no_run
/// # use daymark_client::{Result, bookmark::BookmarkWatcher, watch::Update};
/// # async fn example(mut watcher: BookmarkWatcher) -> Result<()> {
/// while let Update::Events(events) = watcher.next().await? {
///     println!("{events:?}");
///     watcher.acknowledge();
/// }
/// println!("caught up at revision {}", watcher.revision());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct BookmarkWatcher {
    pool: Pool,
    /// Its start revision is the first one that was not returned, or 0 before the first stream.
    start: WatchStart,
    /// The revision that the caller has acknowledged; 0 for none. Each stream sends its changes.
    acknowledged: watch::Sender<i64>,
    open: Option<Streaming<WatchResponse>>,
    /// Attempts to open a stream since the last update.
    attempts: u32,
}

impl BookmarkWatcher {
    /// Waits for the next events, also while no member is reachable. [`Update::Progress`] says that the watcher has
    /// caught up. The future may be dropped: the next call continues without loss.
    ///
    /// # Errors
    /// The error with which the server refuses the watch. [`must_list_again`] tells whether events are missing.
    pub async fn next(&mut self) -> Result<Update> {
        loop {
            if let Some(update) = self.next_of_stream().await? {
                return Ok(update);
            }
            self.attempts = self.attempts.saturating_add(1);
            tokio::time::sleep(self.pool.backoff(self.attempts)).await;
        }
    }

    /// As [`next`](Self::next), but returns `None` instead of opening another stream after a failure.
    pub(crate) async fn next_of_stream(&mut self) -> Result<Option<Update>> {
        loop {
            match self.receive().await {
                Ok(Some(update)) => return Ok(Some(update)),
                Ok(None) => {}
                Err(error) => {
                    let was_open = self.open.take().is_some();
                    // The token of a running stream may have expired. A new stream logs in again.
                    if !(error.is_transient() || was_open && super::login::is_token_refused(&error)) {
                        return Err(error);
                    }
                    return Ok(None);
                }
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<Update>> {
        let response = match &mut self.open {
            Some(open) => next_response(open).await?,
            None => {
                let (pool, start, acknowledged) = (&self.pool, &self.start, &self.acknowledged);
                let open = || retry::reach(pool, |route| open(route.channel, pool, start, acknowledged.subscribe()));
                let (open, created) = retry::in_time(pool, retry::with_token(pool, open)).await?;
                self.open = Some(open);
                created
            }
        };
        let revision = response.header.ok_or(ClientError::Protocol("no header"))?.revision;
        self.start.start_revision = revision + 1;
        if response.created {
            return Ok(None);
        }
        self.attempts = 0;
        Ok(Some(if response.events.is_empty() { Update::Progress(revision) } else { Update::Events(response.events) }))
    }

    /// The revision up to which all events have been returned; 0 if that is not known yet.
    pub fn revision(&self) -> i64 {
        (self.start.start_revision - 1).max(0)
    }

    /// Acknowledges all events that [`next`](Self::next) has returned. It does not wait for the cluster, so a consumer
    /// that stops right afterwards may get these events again. Use [`Bookmarks::advance`] to wait.
    pub fn acknowledge(&self) {
        self.acknowledged.send_replace(self.revision());
    }
}

/// Opens a stream, and returns it with its first response.
async fn open(
    channel: Channel,
    pool: &Pool,
    start: &WatchStart,
    mut acknowledged: watch::Receiver<i64>,
) -> Result<(Streaming<WatchResponse>, WatchResponse)> {
    // The previous stream may have lost the last acknowledgement.
    acknowledged.mark_changed();
    let acknowledgements = stream::unfold(acknowledged, |mut acknowledged| async move {
        loop {
            acknowledged.changed().await.ok()?;
            let revision = *acknowledged.borrow_and_update();
            if revision > 0 {
                return Some((Request::Acknowledge(revision), acknowledged));
            }
        }
    });
    let requests = stream::iter([Request::Start(start.clone())]).chain(acknowledgements);
    let mut request = pool.request(requests.map(watch_request));
    // A member that has lost its leader then closes the stream, and the watcher reconnects to another member.
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let mut responses = client(channel).watch(request).await.map_err(end_of_stream)?.into_inner();
    let created = next_response(&mut responses).await?;
    Ok((responses, created))
}

fn watch_request(request: Request) -> WatchRequest {
    WatchRequest { request: Some(request) }
}

async fn next_response(responses: &mut Streaming<WatchResponse>) -> Result<WatchResponse> {
    let response = responses.message().await.map_err(end_of_stream)?;
    response.ok_or_else(|| ClientError::Unavailable("the stream has ended".to_owned()))
}

fn client(channel: Channel) -> BookmarksClient<Channel> {
    BookmarksClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}
