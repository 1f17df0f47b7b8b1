//! Delivers events to watchers. Each net thread (a thread that serves client connections) has one [`Engine`], which
//! owns the watchers of its connections. The Watch service passes the requests of clients to the engine, and the
//! thread's event loop hands the engine the events of committed writes through [`WatchTurn`]. Each watch stream has a
//! send queue, its [`Sink`]. The engine pushes encoded responses into the sink, and the transport sends them.
//!
//! Reading order: [`ring`] (recent events) and [`watcher`] (the state of a watcher), [`encode`] (from events to bytes),
//! [`Engine`] (streams and requests), [`deliver`] (watchers that are up to date), [`chunk`] and [`catch_up`] (watchers
//! that are behind), [`progress`] (progress notifications), [`bookmark`] (watchers for bookmarks, which are stored
//! positions from which clients resume).

pub mod bookmark;
pub mod catch_up;
pub mod chunk;
pub mod deliver;
pub mod encode;
pub mod gauges;
pub mod kept_history;
pub mod large_revision;
pub mod load;
pub mod moving;
mod payload_cache;
pub mod progress;
pub mod ring;
mod stalls;
pub mod tenant;
pub mod watcher;

#[cfg(test)]
#[allow(clippy::disallowed_types, reason = "a model for tests")]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use daymark_api::etcdserverpb as pb;
use daymark_api::etcdserverpb::watch_request::RequestUnion;
use daymark_core::budget::{Budget, Share};
use daymark_core::error::Error;
use daymark_core::failure::OnFatal;
use daymark_core::memory::{self, Use};
use daymark_core::request::{Backlog, Context, Sink};
use daymark_storage::mvcc::Keyspace;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use slotmap::{KeyData, SlotMap};
use tokio::sync::Notify;

use crate::published::headers::{Responder, TermAndLeader};
use crate::published::mailbox::{AppliedBatch, Mailbox, UNWANTED_REVISIONS_MAX};

use catch_up::{BlockingPool, CatchUp};
use encode::Headers;
use kept_history::KeptHistory;
use load::OnEvents;
use progress::Readers;
use ring::Ring;
use watcher::{Flags, Groups, Interest, Watcher, WatcherState};

/// Before a net thread answers a progress request or cancels a watcher, it delivers the events that are applied but not
/// delivered yet. The thread pauses after this many revisions, because new ones may arrive all the time. The thread
/// delivers the rest after its other tasks have run.
pub const REVISIONS_AT_ONCE_MAX: i64 = 2 * UNWANTED_REVISIONS_MAX;
/// Memory for the watchers of one stream. Each needs `WATCHER_BYTES` and its key range, so there is enough for some
/// 240,000 with usual keys. Further ones are refused.
pub const WATCHERS_OF_STREAM_BYTES_MAX: usize = 256 << 20;
/// Memory for the watchers of all streams of one net thread. It is enough for about a million, or 200 for each of 5,000
/// nodes.
pub const WATCHERS_OF_THREAD_BYTES_MAX: usize = 1 << 30;

/// The memory of the watchers of all engines.
static WATCHERS: LazyLock<Arc<Budget>> = LazyLock::new(|| Budget::new(Use::Watchers.bytes()));

/// The methods with which the event loop of a net thread drives the [`Engine`].
///
/// The apply thread applies committed writes to the store in batches. It puts the events of each batch, as an
/// [`AppliedBatch`], into the net thread's queue, the [`Mailbox`], and wakes the loop. The loop calls
/// [`WatchTurn::handle_applied`] for as many batches as it has time for, and then [`WatchTurn::turn`] once. When the
/// periodic timer fires, the loop calls [`WatchTurn::on_tick`] before `turn`. A `turn` that leaves work undone wakes
/// the loop again, so the loop must let other tasks run between two calls of `turn`.
pub trait WatchTurn {
    /// Delivers a batch to the watchers that are up to date, and advances the engine to the batch's last revision.
    fn handle_applied(&mut self, batch: Arc<AppliedBatch>);
    /// Does a bounded amount of work for the watchers that are behind. One such call is a "turn".
    fn turn(&mut self);
    /// Tells the engine that [`NET_TICK`](daymark_core::limits::NET_TICK) has passed. These ticks are the engine's only measure of
    /// time, because turns come at no fixed rate.
    fn on_tick(&mut self);
}

slotmap::new_key_type! {
    /// Identifies a stream, a watcher or a group of watchers within one engine. This is a slot map key, not a key of
    /// the store. The key of a removed entry never finds a later entry that reuses its slot.
    pub struct SlotKey;
}

impl SlotKey {
    /// A key that no other one precedes, for bounds of ordered sets.
    fn least() -> Self {
        KeyData::from_ffi(0).into()
    }
}

/// Identifies a watch stream, which is one call of the Watch RPC, within one engine.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub struct StreamId(SlotKey);

/// The settings of an [`Engine`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The maximum size of the [`Ring`], which keeps recent events in memory for watchers that fall slightly behind.
    pub ring_bytes_max: usize,
    /// Responses of at least this size are split if the watcher has asked for fragments. The server sets this to its
    /// request size limit, `max_request_bytes`, plus 512 KiB.
    pub fragment_bytes: usize,
    /// The limit on the total size of the responses that wait in all streams. Above this limit, a stream gets its next
    /// response only after the transport has taken the previous ones.
    pub backlog_bytes_max: usize,
    /// The time between periodic progress responses. Each stream adds a random jitter of up to a tenth of this time.
    pub progress_interval: Duration,
}

/// The counts of one [`Engine`], for metrics.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub streams: usize,
    pub watchers: usize,
    /// The number of groups. Watchers with the same key range and options form one group.
    pub groups: usize,
    /// Watchers that are not up to date. Each waits for the engine, for a read of history, or for a slow client.
    pub behind: usize,
    /// The number of revisions that are already visible to reads, but that the engine has not delivered yet.
    pub pending: u64,
    /// Events handed to streams since the start, counted once per watcher.
    pub events_sent: u64,
    /// The size of the responses that wait in all streams. A buffer that several streams share counts once.
    pub backlog_bytes: usize,
}

/// Owns the watch streams and watchers of one net thread, and delivers events to them.
///
/// The *cursor* is the last revision that the engine has processed. A watcher is *live* if it has received all of its
/// events up to the cursor. A live watcher gets new events as they arrive. A stream has *credit* while its [`Sink`] has
/// room for more responses. A watcher whose stream has no credit is *parked* and falls *behind*. It catches up later
/// from the [`Ring`] of recent events, or from history on disk. A thread pool reads that history.
///
/// ```text
///   mailbox -> handle_applied -> ring
///                    |            |
///                  live        behind, recent          behind, old
///                    |            |                        |
///                    v            v                        v
///                  sink  <-  served from the ring  <-  scans of history on the pool
/// ```
///
/// One thread owns the cursor and the watchers. A watcher becomes live in the same call that hands its stream the last
/// events up to the cursor. It falls behind in the same call that finds its stream without credit. No event can arrive
/// in the middle of such a call, so none is lost or repeated.
///
/// Invariants:
/// - `cursor <= current revision`, and the cursor only grows while there are watchers;
/// - a live watcher's stream has been given every matching event up to the cursor;
/// - the engine asks the apply thread for events, through the [`Mailbox`], if and only if there are watchers.
pub struct Engine {
    // These fields never change.
    keyspace: Arc<Keyspace>,
    mailbox: Arc<Mailbox>,
    headers: Headers,
    pub options: Options,
    /// Counts the unread bytes of all streams.
    backlog: Arc<Backlog>,
    /// Stops the member and reports the reason.
    on_fatal: OnFatal,
    /// Counts the events that are sent. The owner sets it before the first stream.
    pub on_events: OnEvents,
    // The net thread changes these fields.
    cursor: i64,
    ring: Ring,
    streams: SlotMap<SlotKey, StreamState>,
    watchers: SlotMap<SlotKey, Watcher>,
    groups: Groups,
    /// Watchers that begin at a later revision than the next one, ordered by that revision. They
    /// become live once it comes next.
    future: BTreeSet<(i64, SlotKey)>,
    catch_up: CatchUp,
    kept: KeptHistory,
    stalls: HashMap<SlotKey, stalls::Stall>,
    readers: Readers,
    /// Streams that have credit again and still have parked watchers.
    unparking: VecDeque<SlotKey>,
    /// A published revision above the cursor whose batch has not arrived, and for how many ticks.
    missing: Option<(i64, u32)>,
    /// Memory of all watchers, as `limits` counts it.
    watchers_memory: Share,
    /// Events handed to streams, counted once per watcher.
    events_sent: u64,
    // Shared with the callbacks of the sinks, on the same thread.
    signals: Rc<Signals>,
}

struct StreamState {
    sink: Sink,
    /// Notified when credit returns and when the stream ends.
    changed: Rc<Notify>,
    watchers: HashMap<i64, SlotKey>,
    /// The memory of these watchers, as `limits` counts it.
    watchers_bytes: usize,
    next_id: i64,
    /// Watchers that wait for credit, the longest waiting first. Some of the keys may be stale.
    parked: VecDeque<SlotKey>,
    /// Whether the stream is in `unparking`.
    is_unparking: bool,
    requires_leader: bool,
    /// Whether the client has ever sent a progress request on this stream.
    has_requested_progress: bool,
    /// The client's end of the connection, if it has an address.
    peer: Option<SocketAddr>,
}

impl StreamState {
    /// The id of a new watcher: the requested one, or the next free one. `None` if it is taken.
    fn choose_id(&mut self, requested: i64) -> Option<i64> {
        if requested != 0 {
            return (!self.watchers.contains_key(&requested)).then_some(requested);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }
}

/// Streams whose sinks have called back since the last turn.
struct Signals {
    mailbox: Arc<Mailbox>,
    streams: RefCell<Vec<SlotKey>>,
}

impl Signals {
    fn raise(&self, stream: SlotKey) {
        let mut streams = self.streams.borrow_mut();
        if streams.is_empty() {
            self.mailbox.wake();
        }
        streams.push(stream);
    }
}

impl Engine {
    /// Creates an engine without streams. `term_and_leader` is called for each response header. `pool` runs the
    /// reads of history, which may wait for a disk.
    pub fn new(
        keyspace: Arc<Keyspace>,
        mailbox: Arc<Mailbox>,
        responder: Responder,
        term_and_leader: impl Fn() -> TermAndLeader + 'static,
        options: Options,
        pool: Rc<dyn BlockingPool>,
    ) -> Rc<RefCell<Self>> {
        let engine = Self {
            headers: Headers { responder, term_and_leader: Rc::new(term_and_leader) },
            cursor: keyspace.current_revision(),
            ring: Ring::new(options.ring_bytes_max),
            streams: SlotMap::default(),
            watchers: SlotMap::default(),
            groups: Groups::default(),
            future: BTreeSet::new(),
            catch_up: CatchUp::new(pool),
            kept: KeptHistory::default(),
            stalls: HashMap::new(),
            readers: Readers::default(),
            unparking: VecDeque::new(),
            missing: None,
            watchers_memory: WATCHERS.share(),
            events_sent: 0,
            signals: Rc::new(Signals { mailbox: mailbox.clone(), streams: RefCell::default() }),
            keyspace,
            mailbox,
            backlog: Backlog::new(options.backlog_bytes_max),
            on_fatal: Arc::new(|_| {}),
            on_events: Rc::new(|_, _, _, _| {}),
            options,
        };
        Rc::new(RefCell::new(engine))
    }

    /// Sets the callback that stops the member if history cannot be read. The callback receives the reason.
    pub fn on_fatal(&mut self, call: OnFatal) {
        self.on_fatal = call;
    }

    /// Adds a stream without watchers. Its responses go to `sink`. The engine sets the sink's callback, to learn when
    /// the stream has credit again or is closed.
    pub fn open(&mut self, sink: Sink) -> StreamId {
        sink.join_backlog(&self.backlog);
        let changed = Rc::new(Notify::new());
        let stream = self.streams.insert(StreamState {
            sink: sink.clone(),
            changed: changed.clone(),
            watchers: HashMap::new(),
            watchers_bytes: 0,
            next_id: 0,
            parked: VecDeque::new(),
            is_unparking: false,
            requires_leader: false,
            has_requested_progress: false,
            peer: None,
        });
        let signals = self.signals.clone();
        sink.on_credit(Rc::new(move || {
            changed.notify_one();
            signals.raise(stream);
        }));
        StreamId(stream)
    }

    /// Records the client's address, for [`Engine::on_read`], and whether the client requires a leader, for
    /// [`Engine::cut_leaderless`]. The stream must not have watchers yet.
    pub fn set_caller(&mut self, stream: StreamId, context: &Context) {
        if let Some(state) = self.streams.get_mut(stream.0) {
            (state.requires_leader, state.peer) = (context.caller.requires_leader, context.caller.peer);
        }
    }

    /// Returns a `Notify` that fires when the stream has credit again and when it ends. Returns `None` if the stream
    /// has already ended.
    pub fn changed(&self, stream: StreamId) -> Option<Rc<Notify>> {
        Some(self.streams.get(stream.0)?.changed.clone())
    }

    /// Removes a stream and its watchers. Responses that are queued in the sink stay there.
    pub fn close(&mut self, stream: StreamId) {
        let Some(state) = self.streams.get_mut(stream.0) else { return };
        state.changed.notify_one();
        let watchers = std::mem::take(&mut state.watchers);
        for watcher in watchers.into_values() {
            self.drop_watcher(watcher);
        }
        self.streams.remove(stream.0);
    }

    /// Ends the streams whose clients require a leader, with [`Error::NoLeader`]. Called when the member has had no
    /// leader for three election timeouts.
    pub fn cut_leaderless(&mut self) {
        let streams: Vec<SlotKey> = self.streams.keys().filter(|key| self.streams[*key].requires_leader).collect();
        for stream in streams {
            self.end(stream, Err(Error::NoLeader));
        }
    }

    /// Returns the current counts, for metrics.
    pub fn stats(&self) -> Stats {
        let ahead = self.keyspace.current_revision() - self.cursor;
        Stats {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            groups: self.groups.rows.len(),
            behind: self.watchers.len() - self.groups.live - self.future.len(),
            // Without watchers the cursor does not move.
            pending: if self.watchers.is_empty() { 0 } else { ahead.max(0) as u64 },
            events_sent: self.events_sent,
            backlog_bytes: self.backlog.bytes(),
        }
    }

    /// Handles a create, cancel or progress request. The response is queued even if the stream has no credit. The
    /// caller must read no further requests until there is credit again, so that the queue stays bounded.
    pub fn handle_request(&mut self, stream: StreamId, request: pb::WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.handle_create(stream, &create),
            Some(RequestUnion::CancelRequest(cancel)) => self.handle_cancel(stream, cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.handle_progress(stream),
            None => {}
        }
    }

    /// Refuses a create request as etcd does: with a response that has both `created` and `canceled` set, and `reason`
    /// as its `cancel_reason`. The stream stays open.
    pub fn refuse(&mut self, stream: StreamId, reason: impl Into<String>) {
        let header = self.headers.at(self.keyspace.current_revision());
        self.respond(
            stream.0,
            pb::WatchResponse {
                header: Some(header),
                watch_id: NO_ID,
                created: true,
                canceled: true,
                cancel_reason: reason.into(),
                ..Default::default()
            },
        );
    }

    fn handle_create(&mut self, stream: StreamId, create: &pb::WatchCreateRequest) {
        if create.start_revision < 0 {
            return self.refuse(stream, Error::Compacted.text());
        }
        let Ok(interest) = Interest::from_request(create) else {
            return self.refuse(stream, "mvcc: watcher range is empty");
        };
        let Some(state) = self.streams.get_mut(stream.0) else { return };
        let Some(watch_id) = state.choose_id(create.watch_id) else {
            return self.refuse(stream, "mvcc: duplicate watch ID provided on the WatchStream");
        };
        let bytes = interest.bytes();
        if state.watchers_bytes + bytes > WATCHERS_OF_STREAM_BYTES_MAX
            || self.watchers_memory.bytes() + bytes > WATCHERS_OF_THREAD_BYTES_MAX
            || memory::is_exhausted(WATCHERS.used() + bytes, WATCHERS.bytes_max(), bytes)
        {
            let error = Error::TooManyWatchers;
            return self.refuse(stream, format!("rpc error: code = {:?} desc = {error}", error.code()));
        }
        // Events that nobody wanted may still wait in the mailbox. For the new watcher they are the past.
        if create.start_revision != 0 {
            self.take_applied();
            kept_history::release_passed(self);
        }
        self.subscribe();
        let current = self.keyspace.current_revision();
        // The caller may have checked the range before a split, and `current` may be from after it.
        if self.mailbox.last_allowed().is_some() {
            self.mailbox.set_wants_events(!self.watchers.is_empty());
            return self.end(stream.0, Err(Error::Moved));
        }
        let header = self.headers.at(current);
        let created = pb::WatchResponse { header: Some(header), watch_id, created: true, ..Default::default() };
        self.respond(stream.0, created);

        let mut flags = Flags::default();
        flags.set(Flags::PROGRESS, create.progress_notify);
        flags.set(Flags::QUIET, true);
        flags.set(Flags::FUTURE, create.start_revision > current);
        let next_revision = if create.start_revision == 0 { current + 1 } else { create.start_revision };
        let watcher = self.add_watcher(stream.0, watch_id, interest, next_revision, flags);
        if next_revision < self.keyspace.compact_revision() {
            self.cancel_compacted(watcher);
        } else {
            self.update_state(watcher);
        }
        if !self.catch_up.is_idle() {
            self.mailbox.wake();
        }
    }

    /// Adds a watcher and returns its key. The watcher is not in the list of any state yet, so the caller must call
    /// `update_state` or cancel it.
    fn add_watcher(
        &mut self,
        stream: SlotKey,
        watch_id: i64,
        interest: Interest,
        next_revision: i64,
        flags: Flags,
    ) -> SlotKey {
        let (state, bytes) = (&mut self.streams[stream], interest.bytes());
        state.watchers_bytes += bytes;
        self.watchers_memory.grow_unchecked(bytes);
        let reader = self.readers.of_watcher(state.peer, flags, &interest);
        self.mailbox.watch(&interest.range(), interest.flags.has(Flags::PREV_KV));
        let group = self.groups.join(interest);
        // `Parked` is a placeholder: it is a state that the watcher can leave without being removed from a list.
        let key = self.watchers.insert(Watcher {
            stream,
            group,
            watch_id,
            next_revision,
            state: WatcherState::Parked,
            live_index: 0,
            flags,
        });
        state.watchers.insert(watch_id, key);
        self.readers.watchers.extend(reader.map(|reader| (reader, key)));
        key
    }

    fn handle_cancel(&mut self, stream: StreamId, watch_id: i64) {
        // As in etcd, the client first gets everything that was acknowledged before it cancelled.
        self.take_applied();
        let Some(state) = self.streams.get_mut(stream.0) else { return };
        let Entry::Occupied(watcher) = state.watchers.entry(watch_id) else { return };
        let watcher = watcher.remove();
        let complete = match &self.watchers[watcher] {
            Watcher { state: WatcherState::Live, .. } => self.cursor,
            Watcher { next_revision, .. } => self.keyspace.current_revision().min(next_revision - 1),
        };
        self.drop_watcher(watcher);
        let header = self.headers.at(complete);
        let canceled = pb::WatchResponse { header: Some(header), watch_id, canceled: true, ..Default::default() };
        self.respond(stream.0, canceled);
    }

    /// Tells a watcher that the history it needs is compacted. As in etcd, its id stays taken until
    /// the client cancels it. The watcher must be in no list.
    fn cancel_compacted(&mut self, key: SlotKey) {
        let watcher = &mut self.watchers[key];
        watcher.state = WatcherState::Compacted;
        let response = pb::WatchResponse {
            header: Some(self.headers.at(0)),
            watch_id: watcher.watch_id,
            canceled: true,
            compact_revision: self.keyspace.compact_revision(),
            ..Default::default()
        };
        let stream = watcher.stream;
        self.respond(stream, response);
    }

    fn respond(&self, stream: SlotKey, response: pb::WatchResponse) {
        if let Some(state) = self.streams.get(stream) {
            state.sink.push(encode::message(&response));
        }
    }

    /// Ends a call and removes its stream.
    fn end(&mut self, stream: SlotKey, end: Result<(), Error>) {
        if let Some(state) = self.streams.get(stream) {
            state.sink.finish(end);
            self.close(StreamId(stream));
        }
    }

    /// Gives a watcher that is in no list its state, and puts it into the list of that state: live,
    /// future, parked or queued. It may also turn out to be compacted.
    fn update_state(&mut self, key: SlotKey) {
        let watcher = &mut self.watchers[key];
        if watcher.next_revision > self.cursor + 1 {
            watcher.state = WatcherState::Future;
            self.future.insert((watcher.next_revision, key));
            return;
        }
        if watcher.next_revision > self.cursor {
            watcher.flags.set(Flags::SCANS, false);
            let live = &mut self.groups.rows[watcher.group].live;
            (watcher.state, watcher.live_index) = (WatcherState::Live, live.len() as u32);
            live.push(key);
            self.groups.live += 1;
            return;
        }
        watcher.flags.set(Flags::FUTURE, false);
        let stream = &mut self.streams[watcher.stream];
        if watcher.flags.has(Flags::BOOKMARK) {
            watcher.state = WatcherState::HandedBack;
            stream.changed.notify_one();
        } else if stream.sink.credit() == 0 {
            watcher.state = WatcherState::Parked;
            stream.parked.push_back(key);
        } else if watcher.next_revision < self.kept.floor(&self.keyspace, &self.mailbox) {
            self.cancel_compacted(key);
        } else {
            watcher.state = self.catch_up.enqueue(watcher.next_revision, watcher.group, key);
        }
    }

    /// Makes watchers live whose first revision comes next. Must be called whenever the cursor has moved.
    fn start_future_watchers(&mut self) {
        while let Some(&(next_revision, key)) = self.future.first()
            && next_revision <= self.cursor + 1
        {
            self.future.pop_first();
            self.update_state(key);
        }
    }

    /// Handles batches that were published but not taken by the loop yet. The number of revisions
    /// is bounded, because more may arrive all the time.
    fn take_applied(&mut self) {
        let soon = self.cursor.saturating_add(REVISIONS_AT_ONCE_MAX);
        let published = self.keyspace.current_revision().min(soon);
        while self.cursor < published
            && let Some(batch) = self.mailbox.pop_applied()
        {
            self.handle_applied(batch);
        }
    }

    fn drop_watcher(&mut self, key: SlotKey) {
        let Some(watcher) = self.watchers.get(key) else { return };
        match watcher.state {
            WatcherState::Live => deliver::leave_live(&mut self.groups, &mut self.watchers, key),
            WatcherState::Future => {
                let found = self.future.remove(&(watcher.next_revision, key));
                assert!(found, "a watcher that waits for its revision is named under it");
            }
            WatcherState::Queued => self.catch_up.dequeue(watcher.next_revision, key),
            // Scans and parked lists skip keys that are no longer in use.
            WatcherState::Scanned | WatcherState::Parked | WatcherState::Compacted | WatcherState::HandedBack => {}
        }
        let watcher = self.watchers.remove(key).expect("it was there");
        let (interest, stream) = (&self.groups.rows[watcher.group].interest, &mut self.streams[watcher.stream]);
        self.watchers_memory.shrink(interest.bytes());
        stream.watchers_bytes -= interest.bytes();
        if let Some(reader) = self.readers.of_watcher(stream.peer, watcher.flags, interest) {
            self.readers.watchers.remove(&(reader, key));
        }
        self.mailbox.unwatch(&interest.range(), interest.flags.has(Flags::PREV_KV));
        self.groups.leave(watcher.group);
        if self.watchers.is_empty() {
            self.mailbox.set_wants_events(false);
            self.ring.clear();
        }
    }

    /// Asks the apply thread for applied batches, before the first watcher is added. A batch that is published after
    /// that arrives through the mailbox; the revision loaded here covers those published before. A batch that both
    /// cover is at or below the cursor and is skipped.
    fn subscribe(&mut self) {
        if !self.watchers.is_empty() {
            return;
        }
        self.mailbox.set_wants_events(true);
        self.cursor = self.cursor.max(self.keyspace.current_revision());
        self.ring.clear();
        self.missing = None;
    }

    /// Handles streams whose sinks have called back: they are closed, or have credit again.
    fn handle_signals(&mut self) {
        let streams = std::mem::take(&mut *self.signals.streams.borrow_mut());
        for stream in streams {
            let Some(state) = self.streams.get_mut(stream) else { continue };
            if state.sink.is_closed() {
                self.close(StreamId(stream));
            } else if !state.is_unparking && !state.parked.is_empty() {
                state.is_unparking = true;
                self.unparking.push_back(stream);
            }
        }
    }
}

impl WatchTurn for Engine {
    fn handle_applied(&mut self, batch: Arc<AppliedBatch>) {
        if self.watchers.is_empty() || batch.first_revision > batch.last_revision {
            return;
        }
        if self.mailbox.last_allowed().is_some_and(|last| batch.last_revision > last) {
            return;
        }
        self.missing = None;
        self.ring.push(batch.clone());
        if batch.first_revision > self.cursor + 1 {
            self.skip_to(batch.first_revision - 1);
        }
        self.deliver(&batch);
        self.cursor = self.cursor.max(batch.last_revision);
        self.start_future_watchers();
    }

    fn turn(&mut self) {
        self.handle_signals();
        self.unpark();
        self.detect_gap();
        self.handle_scans();
        self.catch_up();
        kept_history::release_passed(self);
    }

    fn on_tick(&mut self) {
        if let Some((_, ticks)) = &mut self.missing {
            *ticks += 1;
        }
        self.catch_up.on_tick();
        stalls::on_tick(self);
        kept_history::on_tick(self);
    }
}

/// The watch id in refusals, and in progress responses for a whole stream.
const NO_ID: i64 = -1;
