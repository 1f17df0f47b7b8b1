//! [`BookmarkWatcher`] and [`Peek`], which receive the events of a bookmark. The module `bookmark` exports them.

use std::{collections::VecDeque, mem, time::Duration};

use daymark_api::{
    daymark::v1::{
        Bookmark, ListRequest, WatchRequest, WatchStart, bookmarks_client::BookmarksClient, watch_request::Request,
    },
    etcdserverpb::WatchResponse,
    mvccpb::Event,
};
use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tonic::{Code, Streaming, metadata::MetadataValue};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    history::digest,
    member::Channel,
    refusal::Refusal,
    retry, unary,
    watch::{Update, end_of_stream},
};

/// A watcher remembers this many revisions with events. A new stream repeats at most these.
const REMEMBERED_MAX: usize = 256;

/// A watch of the events of one bookmark. If its stream breaks, it resumes at any member, without missing or repeating
/// an event.
///
/// A cluster that goes back to a copy of its data has the same bookmark, but other events at the same revisions. So a
/// new stream first repeats the last events that the bookmark still holds. Only if they are the same does the watcher
/// go on, and send acknowledgements again.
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
    /// The revision that the caller has acknowledged; 0 for none.
    acknowledged: watch::Sender<i64>,
    open: Option<OpenStream>,
    /// What was returned; `None` before the first stream.
    returned: Option<Returned>,
    /// Attempts to open a stream since the last update.
    attempts: u32,
}

#[derive(Debug)]
struct OpenStream {
    responses: Streaming<WatchResponse>,
    /// The stream sends the changes of this revision.
    acknowledged: watch::Sender<i64>,
    /// The events of a response whose last fragment has not arrived.
    fragments: Vec<Event>,
    /// The digests that the stream has yet to repeat; `None` once it has reached the revision of the watcher.
    expected: Option<VecDeque<RevisionDigest>>,
}

/// A revision, and a hash of its events.
type RevisionDigest = (i64, u64);

/// The last events that a watcher has returned.
#[derive(Debug)]
struct Returned {
    /// `digests` has all revisions with events after this one.
    after: i64,
    digests: VecDeque<RevisionDigest>,
    /// A revision that the bookmark is known to have reached.
    bookmark_revision: i64,
}

impl BookmarkWatcher {
    pub(super) fn new(pool: Pool, bookmark: &Bookmark, start_revision: i64) -> Self {
        let (name, id) = (bookmark.name.clone(), bookmark.id);
        let start = WatchStart { name, id, start_revision, fragment: true, ..Default::default() };
        Self {
            pool: pool.for_transfer(),
            start,
            acknowledged: watch::Sender::new(0),
            open: None,
            returned: None,
            attempts: 0,
        }
    }

    /// Asks for an [`Update::Progress`] at this interval while the watcher has caught up. So a consumer of a quiet
    /// range can tell it from a frozen member. Call it before the first [`next`](Self::next).
    ///
    /// ```no_run
    /// # use daymark_client::{Result, bookmark::{Bookmark, Bookmarks}};
    /// # async fn example(bookmarks: Bookmarks, bookmark: Bookmark) -> Result<()> {
    /// let mut watcher = bookmarks.watch(&bookmark).with_progress(std::time::Duration::from_secs(5));
    /// println!("{:?}", watcher.next().await?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_progress(mut self, interval: Duration) -> Self {
        self.start.progress_interval_ms = interval.as_millis().try_into().unwrap_or(i64::MAX).max(1);
        self
    }

    /// Waits for the next events, also while no member is reachable. [`Update::Progress`] says that the watcher has
    /// caught up. The future may be dropped: the next call continues without loss.
    ///
    /// # Errors
    /// The error with which the server refuses the watch, or one that says that its history was replaced.
    /// [`must_list_again`](super::bookmark::must_list_again) tells whether events are missing.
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
    async fn next_of_stream(&mut self) -> Result<Option<Update>> {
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
                    tracing::warn!(bookmark = self.start.name, %error, "the watch is interrupted; trying again");
                    return Ok(None);
                }
            }
        }
    }

    /// As [`Self::next_of_stream`], but returns `None` once nothing has arrived for `limit`.
    pub(crate) async fn next_unless_silent(&mut self, limit: Duration) -> Option<Result<Option<Update>>> {
        let pool = self.pool.clone();
        retry::within(&pool, limit, Box::pin(async { Ok(self.next_of_stream().await) })).await.ok()
    }

    async fn receive(&mut self) -> Result<Option<Update>> {
        let reached = self.revision();
        let Some(open) = &mut self.open else { return Box::pin(self.open_stream()).await.map(|()| None) };
        let is_repeating = open.expected.is_some();
        let mut response = next_response(&mut open.responses).await.map_err(|error| overtaken(error, is_repeating))?;
        open.fragments.append(&mut response.events);
        if response.fragment {
            return Ok(None);
        }
        let (revision, mut events) = (revision_of(&response)?, mem::take(&mut open.fragments));
        if let Some(expected) = &mut open.expected {
            let is_progress = events.is_empty();
            let later = events.split_off(events.partition_point(|event| revision_of_event(event) <= reached));
            let is_same = digests(&events).all(|found| expected.pop_front() == Some(found));
            let is_missing = expected.front().is_some_and(|(next, _)| *next <= revision);
            // A member has caught up with the cluster before it opens a stream.
            if !is_same || is_missing || (is_progress && revision < reached) {
                return Err(replaced());
            }
            if revision < reached {
                return Ok(None);
            }
            open.expected = None;
            self.send_acknowledgement();
            if later.is_empty() && !is_progress {
                return Ok(None);
            }
            events = later;
        }
        if let Some(returned) = &mut self.returned {
            returned.add(&events);
        }
        (self.start.start_revision, self.attempts) = (revision + 1, 0);
        Ok(Some(if events.is_empty() { Update::Progress(revision) } else { Update::Events(events) }))
    }

    /// Opens a stream. After an earlier one, it begins with the events that both the bookmark and `returned` have.
    async fn open_stream(&mut self) -> Result<()> {
        let (mut start, mut expected) = (self.start.clone(), None);
        if let Some(returned) = &self.returned {
            let found = find(&self.pool, &start.name).await?;
            // For another id, the stream has the right error.
            if let Some(bookmark) = found.iter().find(|bookmark| bookmark.id == start.id || start.id == 0) {
                if bookmark.revision < returned.bookmark_revision {
                    return Err(replaced());
                }
                let after = bookmark.revision.max(returned.after);
                if after < self.revision() {
                    start.start_revision = after + 1;
                    expected = Some(returned.digests.iter().copied().filter(|(of, _)| *of > after).collect());
                }
            }
        }
        let (pool, acknowledged) = (&self.pool.preferring_replicas(), watch::Sender::new(0));
        let open = || retry::hedged(pool, |channel| open(channel, pool, &start, acknowledged.subscribe()));
        let opened = retry::in_time(pool, retry::with_token(pool, open)).await;
        let (responses, created) = opened.map_err(|error| overtaken(error, expected.is_some()))?;
        if self.returned.is_none() {
            let after = revision_of(&created)?;
            let bookmark_revision = if start.start_revision == 0 { after } else { 0 };
            self.returned = Some(Returned { after, digests: VecDeque::new(), bookmark_revision });
            self.start.start_revision = after + 1;
        }
        self.open = Some(OpenStream { responses, acknowledged, fragments: Vec::new(), expected });
        // The previous stream may have lost the last acknowledgement.
        self.send_acknowledgement();
        Ok(())
    }

    /// The revision up to which all events have been returned; 0 if that is not known yet.
    pub fn revision(&self) -> i64 {
        (self.start.start_revision - 1).max(0)
    }

    /// Acknowledges all events that [`next`](Self::next) has returned. It does not wait for the cluster, so a consumer
    /// that stops right afterwards may get these events again. Use
    /// [`Bookmarks::advance`](super::bookmark::Bookmarks::advance) to wait.
    pub fn acknowledge(&self) {
        self.acknowledged.send_replace(self.revision());
        self.send_acknowledgement();
    }

    /// Sends the acknowledged revision, if the stream is known to have the events that were acknowledged.
    fn send_acknowledgement(&self) {
        if let Some(open) = self.open.as_ref().filter(|open| open.expected.is_none()) {
            let revision = *self.acknowledged.borrow();
            open.acknowledged.send_if_modified(|sent| mem::replace(sent, revision) != revision);
        }
    }
}

impl Returned {
    fn add(&mut self, events: &[Event]) {
        self.digests.extend(digests(events));
        let forgotten = self.digests.drain(..self.digests.len().saturating_sub(REMEMBERED_MAX)).next_back();
        self.after = forgotten.map_or(self.after, |(revision, _)| revision);
    }
}

/// The events that wait for the consumer of a bookmark. Reading them acknowledges nothing.
///
/// ```no_run
/// # use daymark_client::{Result, bookmark::Bookmarks};
/// # async fn example(bookmarks: Bookmarks) -> Result<()> {
/// let mut waiting = bookmarks.peek(&bookmarks.get("scheduler").await?);
/// while let Some(events) = waiting.next().await? {
///     println!("{events:?}");
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Peek {
    /// `None` once it has caught up.
    watcher: Option<BookmarkWatcher>,
}

impl Peek {
    pub(super) fn new(mut watcher: BookmarkWatcher) -> Self {
        watcher.start.peek = true;
        Self { watcher: Some(watcher) }
    }

    /// Returns the next events, which are whole revisions, or `None` after the last ones. Events that the consumer
    /// acknowledges meanwhile may be left out.
    ///
    /// # Errors
    /// As [`BookmarkWatcher::next`].
    pub async fn next(&mut self) -> Result<Option<Vec<Event>>> {
        let Some(watcher) = &mut self.watcher else { return Ok(None) };
        match watcher.next().await? {
            Update::Events(events) => Ok(Some(events)),
            Update::Progress(_) => {
                self.watcher = None;
                Ok(None)
            }
        }
    }
}

/// The digest of each revision of `events`.
fn digests(events: &[Event]) -> impl Iterator<Item = RevisionDigest> {
    events.chunk_by(|one, next| revision_of_event(one) == revision_of_event(next)).map(|events| {
        let pairs = events.iter().filter_map(|event| event.kv.as_ref());
        (revision_of_event(&events[0]), pairs.map(digest).fold(0, u64::wrapping_add))
    })
}

fn revision_of_event(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

fn revision_of(response: &WatchResponse) -> Result<i64> {
    Ok(response.header.ok_or(ClientError::Protocol("no header"))?.revision)
}

fn replaced() -> ClientError {
    let message = "the history of the cluster was replaced, and lacks what this watcher has returned: list again";
    ClientError::Refused { code: Code::OutOfRange, message: message.to_owned() }
}

/// An acknowledgement of the previous stream may advance the bookmark beyond the events that a stream repeats. That is
/// no failure of the watcher: the next stream begins later.
fn overtaken(error: ClientError, is_repeating: bool) -> ClientError {
    if is_repeating && error.refusal() == Some(Refusal::BookmarkAhead) {
        // Not with the server's message, by which the error would still be that refusal.
        return ClientError::Unavailable("an acknowledgement has overtaken the stream".to_owned());
    }
    error
}

/// Opens a stream, and returns it with its first response.
async fn open(
    channel: Channel,
    pool: &Pool,
    start: &WatchStart,
    acknowledged: watch::Receiver<i64>,
) -> Result<(Streaming<WatchResponse>, WatchResponse)> {
    let acknowledgements = stream::unfold(acknowledged, |mut acknowledged| async move {
        acknowledged.changed().await.ok()?;
        let revision = *acknowledged.borrow_and_update();
        Some((Request::Acknowledge(revision), acknowledged))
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

/// The bookmark with this name, or all for the empty name.
pub(super) async fn find(pool: &Pool, name: &str) -> Result<Vec<Bookmark>> {
    let answer = unary::read(pool, ListRequest { name: name.to_owned() });
    Ok(answer.await?.bookmarks)
}

fn client(channel: Channel) -> BookmarksClient<Channel> {
    BookmarksClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bookmark::must_list_again;

    #[test]
    fn a_stream_that_is_overtaken_while_it_repeats_events_is_opened_again() {
        let ahead = || ClientError::Refused {
            code: Code::OutOfRange,
            message: "daymark: the bookmark has advanced beyond the start revision".to_owned(),
        };
        assert!(overtaken(ahead(), true).is_transient());
        // Otherwise the events that the stream would skip were never returned.
        let error = overtaken(ahead(), false);
        assert!(!error.is_transient() && must_list_again(&error));
    }
}
