//! The `Watch` method of the Bookmarks service, Daymark's extension of etcd's API. A bookmark is a named, replicated
//! position in the events of a key range. A call sends the events after that position, and advances the bookmark as the
//! client acknowledges them. The front end (`Frontend`), which routes client requests to the services, passes each call
//! to [`BookmarkWatches::serve`].
//!
//! Past events come from the bookmark's journal, a page (a run of consecutive events) at a time. The journal is a
//! stored copy of the events of the bookmark's key range. Compactions do not touch the journal. Live events come from
//! the watch [`Engine`], which also serves ordinary watches.
//!
//! ```text
//!   journal pages, on the thread pool  ->  the last page, on this thread  ->  live events from the engine
//!               ^                                                                       |
//!               `------------------------- the client has fallen behind ----------------'
//! ```
//!
//! The call registers with the engine and then reads the last page. It does not yield between these two steps, so no
//! event is missed between the journal and the live events.

use std::cell::RefCell;
use std::future::pending;
use std::ops::ControlFlow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daymark_api::daymark::v1::{self as pb, watch_request::Request as Message};
use daymark_api::etcdserverpb::WatchResponse;
use daymark_core::error::Error;
use daymark_core::request::{Backlog, Context, Reply, Request, RequestStream, Sink};
use daymark_core::response::Piece;
use daymark_state::apply::state::bookmarks::live;
use daymark_state::apply::state::bookmarks::rows::{self, Page};
use daymark_state::published::Published;
use daymark_state::watch::bookmark::{BookmarkWatcher, share_backlog};
use daymark_state::watch::catch_up::BlockingPool;
use daymark_state::watch::large_revision::EventSpan;
use daymark_state::watch::{Engine, encode};
use daymark_storage::mvcc::{KeyRange, Keyspace, OwnedTables, Pin, PinnedTables, layout};
use futures_util::StreamExt;
use tokio::sync::{Semaphore, oneshot, watch};

use super::queue::Execute;
use crate::admission::{Admission, Admitted};
use crate::read::Reader;

/// Size of a page that the net thread reads itself. It is also the size of all pages while memory is short.
const SMALL_PAGE_BYTES: usize = 32 << 10;
/// Size of a page that the pool reads.
const PAGE_BYTES: usize = 256 << 10;
/// Pages that the pool reads at a time for one net thread.
const READS_MAX: usize = 2;
/// The acknowledgements that a stream receives in this time become one command.
const ADVANCE_PAUSE: Duration = Duration::from_millis(50);
/// The shortest interval of progress responses that a client can ask for.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Serves the bookmark watches of one net thread (a thread that serves client connections).
pub struct BookmarkWatches {
    reader: Rc<Reader>,
    published: Arc<Published>,
    engine: Rc<RefCell<Engine>>,
    pool: Rc<dyn BlockingPool>,
    reads: Semaphore,
}

/// How far a stream has come.
#[derive(Clone)]
struct Position {
    /// The start request, with the id of the bookmark.
    start: pb::WatchStart,
    range: KeyRange,
    /// The first revision that has not been sent.
    next_revision: i64,
}

impl BookmarkWatches {
    /// Creates the service. Live events come from `engine`, and large pages of journals are read on `pool`.
    pub fn new(
        reader: Rc<Reader>,
        published: Arc<Published>,
        engine: Rc<RefCell<Engine>>,
        pool: Rc<dyn BlockingPool>,
    ) -> Self {
        Self { reader, published, engine, pool, reads: Semaphore::new(READS_MAX) }
    }

    /// Serves one call. The first message in `requests` names the bookmark, and the later messages acknowledge events.
    /// This method pushes events into `sink`, even after the client has closed its side of the stream. The bookmark is
    /// looked up and advanced through `executor`, which checks the client's permissions.
    pub async fn serve(
        &self,
        executor: &dyn Execute,
        admission: &Admission,
        context: &Context,
        requests: Admitted<RequestStream<pb::WatchRequest>>,
        sink: &Sink,
    ) -> Result<(), Error> {
        let mut requests = requests.into_request();
        let start = match requests.next().await.transpose()?.and_then(|request| request.request) {
            Some(Message::Start(start)) if !start.name.is_empty() => start,
            _ => return Err(Error::BookmarkWatchOrder),
        };
        let find = Request::BookmarkList(pb::ListRequest { name: start.name.clone() });
        let Reply::BookmarkList(mut found) = executor.execute(context, find).await? else { unreachable!("its reply") };
        let bookmark = found.bookmarks.pop().filter(|bookmark| start.id == 0 || start.id == bookmark.id);
        let admitted = admission.admit(context, bookmark.ok_or(Error::BookmarkNotFound)?).await?;
        let bookmark = admitted.request();
        let current = self.published.keyspace.current_revision();
        let next_revision = match start.start_revision {
            // The bookmark may have been advanced by a write batch that is not published yet.
            0 => bookmark.revision.min(current) + 1,
            revision if revision > current + 1 => return Err(Error::FutureRevision),
            revision => revision.max(1),
        };
        let is_peek = start.peek;
        let _attached = (!is_peek).then(|| self.published.consumers.attach(bookmark.id, context.caller.peer));
        let range = KeyRange::from_wire(&bookmark.key, &bookmark.range_end);
        let position = Position { start: pb::WatchStart { id: bookmark.id, ..start }, range, next_revision };
        let (acknowledge, acknowledged) = watch::channel(0);
        tokio::select! {
            biased;
            end = self.send_events(context, &admitted, position, sink) => end,
            error = receive(requests, &acknowledge, is_peek) => Err(error),
            error = advance(executor, context, bookmark, acknowledged) => Err(error),
        }
    }

    async fn send_events(
        &self,
        context: &Context,
        bookmark: &Admitted<pb::Bookmark>,
        mut position: Position,
        sink: &Sink,
    ) -> Result<(), Error> {
        let bookmark = bookmark.request();
        let (keyspace, range) = (&*self.published.keyspace, position.range.clone());
        let backlog = share_backlog(&self.engine.borrow(), sink);
        let mut ended = self.published.bookmark_ended.subscribe();
        self.load_small_page(context, &position).await?;
        // A bookmark that cannot be resumed gets no first response.
        position.read(keyspace, position.next_revision - 1, 0)?;
        sink.push(encode::message(&WatchResponse { created: true, ..self.progress(position.next_revision - 1) }));
        let mut has_caught_up = false;
        loop {
            sink.wait_for_credit().await;
            if sink.is_closed() {
                return Ok(());
            }
            self.load_small_page(context, &position).await?;
            let watcher = BookmarkWatcher::start(&self.engine, sink, &range, bookmark.prev_kv);
            let page = position.read(keyspace, watcher.after, SMALL_PAGE_BYTES)?;
            self.send(page, &mut position, sink, &backlog);
            if position.next_revision <= watcher.after {
                drop(watcher);
                self.send_journal_pages(&mut position, sink, &backlog).await?;
                continue;
            }
            if !std::mem::replace(&mut has_caught_up, true) {
                sink.push(encode::message(&self.progress(watcher.after)));
            }
            if position.start.peek {
                return Ok(());
            }
            position.next_revision = loop {
                tokio::select! {
                    biased;
                    _ = ended.changed() => {
                        let name = bookmark.name.clone();
                        let record = self.reader.rows(context, move |keyspace| Ok(rows::record(keyspace, &name)?)).await?;
                        live(record.as_ref(), bookmark.id)?;
                    }
                    behind = watcher.fall_behind() => match behind {
                        Some(next_revision) => break next_revision,
                        None => return Ok(()),
                    },
                    () = position.progress_due() => watcher.send_progress(),
                }
            };
        }
    }

    /// Brings into the cache what [`Position::read`] needs for a small page. This thread has to read that page without
    /// yielding, and should not wait for the disk then.
    async fn load_small_page(&self, context: &Context, position: &Position) -> Result<(), Error> {
        let (name, next_revision) = (position.start.name.clone(), position.next_revision);
        let load = move |keyspace: &Keyspace| {
            keyspace.meta(layout::POSITION_KEY)?;
            if let Some(record) = rows::record(keyspace, &name)? {
                let revisions = next_revision.max(record.bookmark.revision + 1)..=keyspace.current_revision();
                Page::read(keyspace, record.journal, revisions, SMALL_PAGE_BYTES)?;
            }
            Ok(())
        };
        self.reader.rows(context, load).await
    }

    /// Sends pages until one has reached the revision that was current when it was read, or the call has ended.
    async fn send_journal_pages(
        &self,
        position: &mut Position,
        sink: &Sink,
        backlog: &Arc<Backlog>,
    ) -> Result<(), Error> {
        loop {
            sink.wait_for_credit().await;
            if sink.is_closed() {
                return Ok(());
            }
            let turn = self.reads.acquire().await.map_err(|_| Error::Stopped)?;
            let (keyspace, from, (answer, answered)) =
                (self.published.keyspace.clone(), position.clone(), oneshot::channel());
            let (to, bytes_max) = (keyspace.current_revision(), backlog.room().clamp(SMALL_PAGE_BYTES, PAGE_BYTES));
            // The call may have ended meanwhile.
            self.pool.run(Box::new(move || drop(answer.send(from.read_any(&keyspace, to, bytes_max)))));
            let (page, large) = answered.await.map_err(|_| Error::Stopped)??;
            drop(turn);
            self.send(page, position, sink, backlog);
            if !large.is_empty() {
                self.send_large(large, position, sink);
                sink.wait_for_reader().await;
            }
            if position.next_revision > to {
                return Ok(());
            }
        }
    }

    fn send(&self, page: Page, position: &mut Position, sink: &Sink, backlog: &Arc<Backlog>) {
        position.next_revision = page.last_revision + 1;
        if page.events.is_empty() {
            return;
        }
        let (mut response, events) = (encode::message(&self.progress(page.last_revision)), backlog.count(page.events));
        (self.engine.borrow().on_events)(sink, events.len(), false, &|| position.range.clone());
        response.push(events);
        sink.push(response);
    }

    /// Sends the `events` of the next revision. Only the last fragment has that revision in its header, because a
    /// consumer may acknowledge any header.
    fn send_large(&self, events: Vec<Piece>, position: &mut Position, sink: &Sink) {
        let engine = self.engine.borrow();
        let revision = position.next_revision;
        let prefix = |complete| encode::message(&self.progress(complete)).remove(0);
        let bytes_max = if position.start.fragment { engine.options.fragment_bytes } else { usize::MAX };
        for message in encode::long_fragments(prefix(revision - 1), prefix(revision), &events, bytes_max) {
            (engine.on_events)(sink, message.byte_len(), false, &|| position.range.clone());
            sink.push_long(message);
        }
        position.next_revision += 1;
    }

    /// A response that says that all events up to `revision` have been sent.
    fn progress(&self, revision: i64) -> WatchResponse {
        WatchResponse { header: Some(self.reader.full_header(revision)), ..Default::default() }
    }
}

impl Position {
    /// Waits for one interval of progress responses; for ever if the client has asked for none.
    async fn progress_due(&self) {
        match u64::try_from(self.start.progress_interval_ms).unwrap_or(1) {
            0 => pending().await,
            millis => tokio::time::sleep(Duration::from_millis(millis).max(PROGRESS_INTERVAL_MIN)).await,
        }
    }

    /// Reads the next page, up to the published revision `to`. It reads the bookmark and its events at one moment, so a
    /// page never lacks events that were deleted meanwhile.
    fn read(&self, keyspace: &Keyspace, to: i64, bytes_max: usize) -> Result<Page, Error> {
        Ok(self.read_from(&keyspace.pin().tables()?, to, bytes_max)?.0)
    }

    /// As [`Self::read`]. If the page is empty because the revision after it is too large, also returns the events of
    /// that revision. They stay readable even if they are acknowledged while they are sent.
    fn read_any(&self, keyspace: &Keyspace, to: i64, bytes_max: usize) -> Result<(Page, Vec<Piece>), Error> {
        let tables = Arc::new(OwnedTables::try_new(keyspace.pin(), Pin::tables)?);
        let (page, journal) = self.read_from(tables.borrow_dependent(), to, bytes_max)?;
        let (revision, mut spans) = (page.last_revision + 1, Vec::new());
        if page.events.is_empty() && revision <= to {
            rows::for_each_event(tables.borrow_dependent(), journal, [(revision, 0), (revision + 1, 0)], |row| {
                EventSpan::add(&mut spans, row.sub, row.event.len());
                ControlFlow::Continue(())
            })?;
        }
        let piece = |span: EventSpan| {
            let (tables, positions) = (tables.clone(), [(revision, span.first_sub), (revision, span.last_sub + 1)]);
            Piece::stored(span.bytes, move |range| {
                let mut events = Vec::with_capacity(span.bytes);
                rows::for_each_event(tables.borrow_dependent(), journal, positions, |row| {
                    events.extend_from_slice(row.event);
                    ControlFlow::Continue(())
                })?;
                // A part must not keep the memory of the whole.
                Ok(events
                    .get(range.clone())
                    .filter(|_| range.len() < span.bytes)
                    .map(Bytes::copy_from_slice)
                    .unwrap_or_else(|| events.into()))
            })
        };
        Ok((page, spans.into_iter().map(piece).collect()))
    }

    /// Also returns the id of the journal.
    fn read_from(&self, tables: &PinnedTables<'_>, to: i64, bytes_max: usize) -> Result<(Page, i64), Error> {
        let record = rows::record(tables, &self.start.name)?;
        let record = live(record.as_ref(), self.start.id)?;
        // A watch without a start revision skips acknowledged events. A watch with one must not skip any.
        if !record.holds_events_from(self.next_revision) && self.start.start_revision != 0 {
            return Err(Error::BookmarkAhead);
        }
        let from = self.next_revision.max(record.bookmark.revision + 1);
        Ok((Page::read(tables, record.journal, from..=to, bytes_max)?, record.journal))
    }
}

/// Passes on the highest acknowledged revision. Returns only if a request is wrong.
async fn receive(
    mut requests: RequestStream<pb::WatchRequest>,
    acknowledge: &watch::Sender<i64>,
    is_peek: bool,
) -> Error {
    while let Some(request) = requests.next().await {
        match request.map(|request| request.request) {
            Ok(Some(Message::Acknowledge(_))) if is_peek => return Error::BookmarkPeekAcknowledged,
            Ok(Some(Message::Acknowledge(revision))) => {
                // A consumer of an idle cluster acknowledges the same revision after each progress response.
                acknowledge.send_if_modified(|highest| std::mem::replace(highest, revision.max(*highest)) < revision);
            }
            Ok(_) => return Error::BookmarkWatchOrder,
            Err(error) => return error,
        }
    }
    pending().await
}

/// Advances the bookmark to the acknowledged revisions, until that fails.
async fn advance(
    executor: &dyn Execute,
    context: &Context,
    bookmark: &pb::Bookmark,
    mut acknowledged: watch::Receiver<i64>,
) -> Error {
    while acknowledged.changed().await.is_ok() {
        let revision = *acknowledged.borrow_and_update();
        let request = pb::AdvanceRequest { name: bookmark.name.clone(), id: bookmark.id, revision };
        if let Err(error) = executor.execute(context, Request::BookmarkAdvance(request)).await {
            return error;
        }
        tokio::time::sleep(ADVANCE_PAUSE).await;
    }
    pending().await
}
