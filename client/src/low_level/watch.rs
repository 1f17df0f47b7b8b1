//! The client of etcd's Watch service, which `Client::watch` returns.
//!
//! Each [`Watcher`] owns one gRPC stream. If the stream breaks, the watcher opens a new one from the first revision
//! that it has not yet returned, so no event is lost or repeated. It returns an error if a new stream does not help,
//! for example after a compaction.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use daymark_api::{
    etcdserverpb::{
        RangeRequest, ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        WatchResponse, watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use futures_util::stream;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};
use tonic::{Code, Status, Streaming};

use super::{
    channel::{ANSWER_BYTES_MAX, Pool},
    error::{ClientError, Result},
    key_range::KeyRange,
    member::Channel,
    retry, unary,
};

/// Length of the queue of requests to a stream: one create request and a few progress requests.
const REQUESTS_MAX: usize = 16;

/// Lower bound for the configured `watch_progress_interval`.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// What is watched, and how.
///
/// ```no_run
/// # use daymark_client::{KeyRange, Result, watch::{Watch, WatchOptions}};
/// # async fn example(watch: Watch) -> Result<()> {
/// let deletes = WatchOptions { no_put: true, prev_kv: true, ..Default::default() };
/// let watcher = watch.start(KeyRange::prefix("workers/"), deletes).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// The first revision whose events are wanted; 0 for all events after the watch was created.
    pub start_revision: i64,
    /// Each event also has the previous key-value pair.
    pub prev_kv: bool,
    /// The server reports its revision from time to time while there are no events.
    pub progress_notify: bool,
    /// Leave out put events.
    pub no_put: bool,
    /// Leave out delete events.
    pub no_delete: bool,
}

/// What a watcher returns.
///
/// ```no_run
/// # use daymark_client::{Result, watch::{Update, Watcher}};
/// # async fn example(mut watcher: Watcher) -> Result<()> {
/// match watcher.next().await? {
///     Some(Update::Events(events)) => println!("{} events", events.len()),
///     Some(Update::Progress(revision)) => println!("no more events up to revision {revision}"),
///     None => println!("canceled"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq)]
pub enum Update {
    /// All events of one or several revisions, in order. Never empty.
    Events(Vec<Event>),
    /// Every event up to and including this revision has been returned.
    Progress(i64),
}

/// Starts watches.
///
/// ```no_run
/// # use daymark_client::{Client, KeyRange, Result, watch::WatchOptions};
/// # async fn example(client: Client) -> Result<()> {
/// let jobs = client.kv().get(KeyRange::prefix("jobs/")).await?;
/// let start_revision = jobs.header.unwrap_or_default().revision + 1;
/// let options = WatchOptions { start_revision, ..Default::default() };
/// let watcher = client.watch().start(KeyRange::prefix("jobs/"), options).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Watch {
    pool: Pool,
}

/// One watch of a key or range; ends when dropped.
///
/// ```no_run
/// # use daymark_client::{Result, watch::Watcher};
/// # async fn example(mut watcher: Watcher) -> Result<()> {
/// while let Some(update) = watcher.next().await? {
///     println!("{update:?}; the next revision is {}", watcher.next_revision());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Watcher {
    pool: Pool,
    /// The create request, without the start revision.
    template: WatchCreateRequest,
    /// The start revision that the caller has set; 0 if the watch starts when it is created.
    start_revision: i64,
    /// Every event before this revision has been returned. Never decreases. May be 0 until the first stream is open.
    next_revision: i64,
    open: Option<Open>,
    /// The current attempt to open a stream, if any. Returns the stream, and the revision at which the watch was
    /// created. It is a task, so that it continues if the caller drops the future that waits for it.
    opening: JoinSet<Result<(Open, i64)>>,
    /// Events of a fragmented response whose last fragment has not arrived yet.
    fragments: Vec<Event>,
    /// The header of the last response after the creation.
    header: Option<ResponseHeader>,
    /// Whether the caller has requested progress. Only then does the watcher return the answers to progress requests.
    returns_progress: AtomicBool,
    /// Attempts to open a stream since the last response, or since a stream that lasted longer than `backoff_max`.
    attempts: u32,
    /// How often a stream was opened or has broken.
    epoch: u64,
    /// How many attempts to open a stream have failed.
    failed_opens: u64,
    /// Whether the caller has canceled the watch. Then no new stream is opened.
    is_canceled: bool,
    /// The result with which the watch has ended. Every later call of [`Watcher::next`] returns it again.
    end: Option<Result<Option<Update>>>,
}

#[derive(Debug)]
struct Open {
    channel: Channel,
    since: Instant,
    /// When the last response arrived, or the last progress request was sent.
    quiet_since: Instant,
    requests: mpsc::Sender<WatchRequest>,
    answers: Streaming<WatchResponse>,
    watch_id: i64,
    /// The revision in the last answer to a progress request that the watcher sent by itself.
    progress_revision: i64,
}

impl Watch {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { pool }
    }

    /// Makes watches leave a member that has no leader, whatever the configuration says. Such a member may be cut off,
    /// and would send no more events.
    ///
    /// ```no_run
    /// # async fn example(client: daymark_client::Client) -> daymark_client::Result<()> {
    /// let watcher = client.watch().requiring_leader().start("jobs/1", Default::default()).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn requiring_leader(self) -> Self {
        Self { pool: self.pool.requiring_leader() }
    }

    /// Starts a watch. The server has created it when this returns.
    ///
    /// # Errors
    /// If the server refuses it, or if no member is reachable after as many attempts as a read gets.
    pub async fn start(&self, range: impl Into<KeyRange>, options: WatchOptions) -> Result<Watcher> {
        let mut watcher = Watcher::new(self.pool.clone(), range.into(), &options);
        while let Err(error) = watcher.open().await {
            if !error.is_transient() || watcher.attempts > self.pool.config().read_retries {
                return Err(error);
            }
        }
        Ok(watcher)
    }
}

impl Watcher {
    fn new(pool: Pool, range: KeyRange, options: &WatchOptions) -> Self {
        Self {
            pool: pool.for_transfer(),
            start_revision: options.start_revision,
            next_revision: options.start_revision,
            template: create_request(range, options),
            open: None,
            opening: JoinSet::new(),
            fragments: Vec::new(),
            header: None,
            returns_progress: AtomicBool::new(false),
            attempts: 0,
            epoch: 0,
            failed_opens: 0,
            is_canceled: false,
            end: None,
        }
    }

    /// A watcher of the events after a revision that the cluster is known to have had. It returns all progress
    /// responses, and opens its stream when it is first polled.
    pub(crate) fn after(pool: Pool, range: KeyRange, revision: i64) -> Self {
        let mut watcher = Self::new(pool, range, &WatchOptions::default());
        watcher.next_revision = revision.saturating_add(1);
        watcher.returns_progress = AtomicBool::new(true);
        watcher
    }

    /// Sends a progress request without waiting. Does nothing if no stream is open, or if its queue of requests is
    /// full.
    pub(crate) fn try_request_progress(&self) {
        if let Some(open) = &self.open {
            let _ = open.requests.try_send(progress_request());
        }
    }

    /// Whether a piece of an incomplete response has arrived in the last `period`.
    pub(crate) fn is_receiving(&self, period: Duration) -> bool {
        self.pool.transfer().is_some_and(|transfer| transfer.is_recent(period))
    }

    /// Closes the stream and marks its member as one to avoid, so that the watcher resumes at another member.
    pub(crate) fn leave_member(&mut self) {
        if let Some(open) = &self.open {
            open.channel.report_silence();
        }
        self.opening = JoinSet::new();
        self.handle_break();
    }

    /// Waits for the next update, also while no member is reachable. Returns `None` after [`Watcher::cancel`], once it
    /// has returned everything that the server had sent. The future may be dropped: the next call continues without
    /// loss.
    ///
    /// # Errors
    /// [`ClientError::Compacted`] if events that were not yet returned have been compacted, or the error with which the
    /// server refuses the watch. Both end the watch, and later calls return the same error.
    pub async fn next(&mut self) -> Result<Option<Update>> {
        if let Some(end) = &self.end {
            return end.clone();
        }
        let news = self.receive().await;
        if !matches!(news, Ok(Some(_))) {
            self.open = None;
            self.end = Some(news.clone());
        }
        news
    }

    async fn receive(&mut self) -> Result<Option<Update>> {
        loop {
            let Some(open) = &mut self.open else {
                if self.is_canceled {
                    return Ok(None);
                }
                match self.open().await {
                    Err(error) if error.is_transient() => {}
                    outcome => outcome?,
                }
                continue;
            };
            let interval = self.pool.config().watch_progress_interval.max(PROGRESS_INTERVAL_MIN);
            let time_left = interval.saturating_sub(open.quiet_since.elapsed());
            // A timeout loses nothing: the stream keeps a message that has arrived in part.
            let answer = tokio::time::timeout(time_left, open.answers.message()).await;
            open.quiet_since = Instant::now();
            let Ok(answer) = answer else {
                // The queue is full only if the stream is broken. Servers that do not know progress requests ignore
                // them.
                let _ = open.requests.try_send(progress_request());
                continue;
            };
            match answer.map_err(end_of_stream) {
                Ok(Some(answer)) => match self.handle_answer(answer)? {
                    Received::Nothing => {}
                    Received::Update(update) => return Ok(Some(update)),
                    Received::End => return Ok(None),
                },
                Ok(None) => self.handle_break(),
                Err(error) if error.is_transient() => self.handle_break(),
                Err(error) => return Err(error),
            }
        }
    }

    /// The first revision that has not been returned. Another watch that starts here continues this one.
    pub fn next_revision(&self) -> i64 {
        self.next_revision
    }

    /// The header of the response that brought the last update, or the end. Its revision may be ahead of the events.
    ///
    /// ```no_run
    /// # fn example(watcher: daymark_client::watch::Watcher) {
    /// let sender = watcher.header().map(|header| header.member_id);
    /// # }
    /// ```
    pub fn header(&self) -> Option<ResponseHeader> {
        self.header
    }

    /// A number that rises whenever a stream opens or breaks. The next stream may come from a cluster whose history was
    /// replaced meanwhile. See [`Fingerprint`](crate::history::Fingerprint) for an example.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// As [`epoch`](Self::epoch), but failed attempts to open a stream count, too. It is 1 until something has failed.
    pub(crate) fn stream_number(&self) -> u64 {
        self.epoch.max(1) + self.failed_opens
    }

    /// Requests an [`Update::Progress`]. The server does not answer while the watcher is behind, and the answer is lost
    /// if the stream breaks: then request it again. The watcher may return further progress updates later.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use daymark_client::{Result, watch::Watcher};
    /// # async fn example(mut watcher: Watcher) -> Result<()> {
    /// watcher.request_progress().await;
    /// let update = tokio::time::timeout(Duration::from_secs(1), watcher.next()).await;
    /// # Ok(()) }
    /// ```
    pub async fn request_progress(&self) {
        self.returns_progress.store(true, Ordering::Relaxed);
        if let Some(open) = &self.open {
            // A closed queue means a broken stream, which next() replaces.
            let _ = open.requests.send(progress_request()).await;
        }
    }

    /// Cancels the watch on the server. [`Watcher::next`] returns what the server had already sent, and then `None`.
    ///
    /// ```no_run
    /// # use daymark_client::{Result, watch::Watcher};
    /// # async fn example(mut watcher: Watcher) -> Result<()> {
    /// watcher.cancel().await;
    /// while let Some(update) = watcher.next().await? {
    ///     println!("{update:?}");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn cancel(&mut self) {
        self.is_canceled = true;
        self.opening = JoinSet::new();
        if let Some(open) = &self.open {
            let request = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: open.watch_id });
            let _ = open.requests.send(WatchRequest { request_union: Some(request) }).await;
        }
    }

    /// Makes one attempt to open a stream and to create the watch on it, or waits for the attempt that is under way.
    async fn open(&mut self) -> Result<()> {
        if self.opening.is_empty() {
            let pause = (self.attempts > 0).then(|| self.pool.backoff(self.attempts));
            self.attempts = self.attempts.saturating_add(1);
            // A start revision may lie in the future. Only events that were returned prove that their revisions exist.
            let seen_revision = if self.next_revision > self.start_revision { self.next_revision - 1 } else { 0 };
            self.opening.spawn(open_after(pause, self.pool.clone(), self.create_request(), seen_revision));
        }
        let opened = self.opening.join_next().await.expect("there is one attempt");
        self.failed_opens += u64::from(!matches!(opened, Ok(Ok(_))));
        let (open, created_at) = opened.map_err(|error| ClientError::Local(error.to_string()))??;
        if self.next_revision == 0 {
            self.next_revision = created_at + 1;
        }
        self.open = Some(open);
        self.epoch += 1;
        Ok(())
    }

    fn create_request(&self) -> WatchCreateRequest {
        WatchCreateRequest { start_revision: self.next_revision, ..self.template.clone() }
    }

    fn handle_break(&mut self) {
        self.epoch += 1;
        // A stream that lasted for long has worked, even if it had no events.
        if self.open.take().is_some_and(|open| open.since.elapsed() > self.pool.config().backoff_max) {
            self.attempts = 0;
        }
        self.fragments.clear();
    }

    fn handle_answer(&mut self, answer: WatchResponse) -> Result<Received> {
        self.attempts = 0;
        self.header = answer.header;
        if answer.canceled {
            return match refusal(&answer) {
                Some(error) => Err(error),
                None => Ok(Received::End),
            };
        }
        let revision = answer.header.map_or(0, |header| header.revision);
        self.fragments.extend(answer.events);
        if answer.fragment || answer.created {
            return Ok(Received::Nothing);
        }
        if let Some(transfer) = self.pool.transfer() {
            transfer.clear();
        }
        let events = std::mem::take(&mut self.fragments);
        let Some(last) = events.last() else {
            // A response without events reports progress. The revision in the header of other responses may be ahead of
            // their events. Without the id of a watch it answers a progress request; otherwise the server has sent it
            // by itself.
            if answer.watch_id >= 0 || self.returns_progress.load(Ordering::Relaxed) {
                self.next_revision = self.next_revision.max(revision + 1);
                return Ok(Received::Update(Update::Progress(revision)));
            }
            if let Some(open) = &mut self.open {
                // Before version 3.5.8 of etcd, the answer may arrive before older events. They have arrived by the
                // next answer.
                let noted = std::mem::replace(&mut open.progress_revision, revision);
                self.next_revision = self.next_revision.max(noted + 1);
            }
            return Ok(Received::Nothing);
        };
        let last = last.kv.as_ref().ok_or(ClientError::Protocol("event without a key"))?;
        self.next_revision = self.next_revision.max(last.mod_revision + 1);
        Ok(Received::Update(Update::Events(events)))
    }
}

enum Received {
    Nothing,
    Update(Update),
    End,
}

/// One attempt to open a stream, after a pause.
async fn open_after(
    pause: Option<Duration>,
    pool: Pool,
    create: WatchCreateRequest,
    seen_revision: i64,
) -> Result<(Open, i64)> {
    if let Some(pause) = pause {
        tokio::time::sleep(pause).await;
    }
    let opened = retry::in_time(&pool, retry::with_token(&pool, || open_stream(&pool, create.clone()))).await?;
    // A single member may be behind. If the whole cluster is, it was restored from a backup, and its next revisions
    // differ from those that the watcher has already returned.
    if opened.1 < seen_revision {
        let revision = current_revision(&pool, &create).await?;
        if revision < seen_revision {
            return Err(ClientError::Compacted { compact_revision: revision + 1 });
        }
    }
    Ok(opened)
}

/// The current revision of the cluster. Reads the watched range, because the user may have no permission for other
/// keys.
async fn current_revision(pool: &Pool, watched: &WatchCreateRequest) -> Result<i64> {
    let (key, range_end) = (watched.key.clone(), watched.range_end.clone());
    let answer = unary::read(pool, RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() });
    Ok(answer.await?.header.map_or(0, |header| header.revision))
}

/// Opens a stream with one watch on it; also returns the revision at which the watch was created.
async fn open_stream(pool: &Pool, create: WatchCreateRequest) -> Result<(Open, i64)> {
    retry::hedged(&pool.preferring_replicas(), |channel| open_stream_on(channel, pool, create.clone())).await
}

async fn open_stream_on(channel: Channel, pool: &Pool, create: WatchCreateRequest) -> Result<(Open, i64)> {
    let (requests, mut queue) = mpsc::channel(REQUESTS_MAX);
    // Queued before the call: a server may send its headers only with its first response, which needs this request.
    let first = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.try_send(first).map_err(|_| ClientError::Protocol("no room for the first request"))?;
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
    let outgoing = pool.request(stream::poll_fn(move |cx| queue.poll_recv(cx)));
    let opened = async {
        let mut answers = client.watch(outgoing).await?.into_inner();
        let created = answers.message().await?;
        Ok::<_, Status>((answers, created))
    };
    let (answers, created) = opened.await.map_err(end_of_stream)?;
    let created = created.ok_or_else(|| ClientError::Unavailable("watch stream ended at its start".to_owned()))?;
    if created.canceled {
        let reason = || ClientError::WatchCanceled(created.cancel_reason.clone());
        return Err(refusal(&created).unwrap_or_else(reason));
    }
    if !created.created {
        return Err(ClientError::Protocol("the first watch response does not confirm the creation"));
    }
    let revision = created.header.map_or(0, |header| header.revision);
    let (now, watch_id) = (Instant::now(), created.watch_id);
    Ok((Open { channel, since: now, quiet_since: now, requests, answers, watch_id, progress_revision: 0 }, revision))
}

fn progress_request() -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) }
}

/// Why the server canceled the watch; `None` if the client had asked for it.
fn refusal(answer: &WatchResponse) -> Option<ClientError> {
    if answer.compact_revision > 0 {
        return Some(ClientError::Compacted { compact_revision: answer.compact_revision });
    }
    (!answer.cancel_reason.is_empty()).then(|| ClientError::WatchCanceled(answer.cancel_reason.clone()))
}

/// Converts the status with which a watch stream has ended. If a new stream may succeed, the result is a transient
/// error, such as [`ClientError::Unavailable`]. Other errors end the watch.
pub(crate) fn end_of_stream(status: Status) -> ClientError {
    const PASSING: [Code; 5] = [Code::Unknown, Code::Internal, Code::Cancelled, Code::DeadlineExceeded, Code::Aborted];
    match ClientError::from(status) {
        ClientError::Refused { code, message } if PASSING.contains(&code) => ClientError::Unavailable(message),
        error => error,
    }
}

fn create_request(range: KeyRange, options: &WatchOptions) -> WatchCreateRequest {
    let (key, range_end) = range.into_wire();
    let mut filters = Vec::new();
    if options.no_put {
        filters.push(FilterType::Noput.into());
    }
    if options.no_delete {
        filters.push(FilterType::Nodelete.into());
    }
    WatchCreateRequest {
        key,
        range_end,
        progress_notify: options.progress_notify,
        prev_kv: options.prev_kv,
        filters,
        // The server splits large revisions, and next() joins the fragments.
        fragment: true,
        ..Default::default()
    }
}
