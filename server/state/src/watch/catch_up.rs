//! Delivers events to watchers that are behind. A watcher is behind if it started at an old revision or its client read
//! too slowly. Each thread that serves client connections has a watch `Engine`, which owns the watchers of those
//! connections. The thread's event loop runs this code in *turns*, each of which does a bounded amount of work.
//! Watchers that are up to date (*live*) are served by [`super::deliver`].
//!
//! Recent events come from the [ring](super::ring), a buffer in memory. For older events, a thread pool reads history
//! from disk. One read serves all watchers that need the same part of history. Such a read is called a *scan* here,
//! even if it looks up single keys. The result of a scan is a [`Chunk`]. A watcher is served only while its stream has
//! *credit*, which is room in the stream's send queue. Otherwise the watcher is *parked* until the client has read
//! more. Watchers with the same key range and options form a *group*. A watcher's *next revision* is the first revision
//! that it still needs.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::rc::Rc;
use std::sync::Arc;

use crossbeam_queue::SegQueue;
use daymark_core::error::Error;
use daymark_core::failure::Failure;
use daymark_core::memory;
use daymark_core::request::Backlog;
use daymark_storage::StorageError;
use daymark_storage::mvcc::{Event, ReadError};
use hashbrown::{HashMap, HashSet};
use prost::Message;

use super::chunk::{Chunk, History, Interests, MATCHES_MAX, Source};
use super::encode::{EventBytes, Payload, Prefixes};
use super::payload_cache::{self, PayloadCache};
use super::watcher::{Flags, WatcherState};
use super::{Engine, SlotKey, large_revision};
use crate::published::mailbox::{Mailbox, lacks_previous};
use crate::query::encoded_event_len;

/// Bounds for one turn, so that live watchers and requests get their next turn soon.
mod bounds {
    /// One turn serves at most this many watchers from the ring and this many from history. The turn also adds at most
    /// this many watchers to the next scan.
    pub const WATCHERS_MAX: usize = 512;
    /// One turn resumes at most this many parked watchers, which is fewer than a turn can serve. Otherwise the resumed
    /// watchers of one slow stream could fill every turn, and starve the watchers that wait at later revisions.
    pub const UNPARKED_MAX: usize = WATCHERS_MAX / 2;
    /// A scan starts once it has about this many watchers, even if more watchers could join it.
    pub const SCAN_WATCHERS_MAX: usize = 1 << 17;
    /// One turn examines about this many bytes of events in the ring, and encodes about as many from history. A scan of
    /// all changes returns about as many.
    pub const EVENT_BYTES_MAX: usize = 1 << 20;
    /// Watchers share a scan if their next revisions are at most this far apart. The allowed distance grows beyond this
    /// value if recent scans have covered more revisions.
    pub const SCAN_REVISIONS: i64 = 1000;
    /// The maximum number of revisions in one response, as in etcd.
    pub const RESPONSE_REVISIONS_MAX: usize = 1000;
    /// No further revision is added to a response if the response would then exceed this size.
    pub const RESPONSE_BYTES: usize = 256 << 10;
}

/// A thread pool for jobs that may wait for a disk. Such jobs must not run on the thread that serves connections.
pub trait BlockingPool {
    /// Runs `job` on another thread, at some later time.
    fn run(&self, job: Box<dyn FnOnce() + Send>);
}

/// The blocking pool of a tokio runtime.
impl BlockingPool for tokio::runtime::Handle {
    fn run(&self, job: Box<dyn FnOnce() + Send>) {
        self.spawn_blocking(job);
    }
}

/// The watchers that are behind, and the history that is read for them.
///
/// ```text
///   queue -> gathered -> scan on the pool -> served -> live, or queue again
/// ```
///
/// One scan serves all watchers whose next revision lies in the part of history that the scan will probably cover. It
/// may take several turns to gather these watchers and to deliver what was read. The chunk is kept for a while, because
/// parked watchers may need it when they resume.
pub struct CatchUp {
    pub(super) pool: Rc<dyn BlockingPool>,
    /// Watchers that wait for their turn, ordered by next revision.
    queue: BTreeSet<(i64, SlotKey)>,
    /// The next scan, while it gathers watchers.
    gathered: Option<Scan>,
    /// Whether a scan runs. There is at most one.
    is_scanning: bool,
    results: Arc<SegQueue<Scan>>,
    /// The result of the last scan.
    chunk: Chunk,
    /// Watchers that wait for events of `chunk`: first those for which it was read, then those that were queued later.
    served: VecDeque<SlotKey>,
    /// How many watchers that the chunk was read for have not been served yet. The next scan waits for
    /// them, because some need more than the chunk and should join it.
    unserved: usize,
    /// Whether the chunk was used since the last tick.
    is_used: bool,
    /// How many revisions the next scan will probably cover.
    reach: i64,
    /// The revision at which the round-robin scans have arrived, see [`CatchUp::choose_scan`].
    scanned_to: i64,
    /// Whether the next scan is a round-robin scan.
    continues_round: bool,
    /// Encoded events that other watchers of the same group will probably need soon.
    payload_cache: PayloadCache,
}

/// One read of history.
struct Scan {
    /// The scan gathers watchers from this revision on.
    start: i64,
    /// The lowest next revision of its watchers.
    from: i64,
    watchers: VecDeque<SlotKey>,
    /// What they watch; taken by the read.
    interests: Interests,
    /// False if one of the watchers has [`Flags::SCANS`].
    may_read_by_key: bool,
    result: Result<Chunk, ReadError>,
}

impl Scan {
    fn new(start: i64) -> Self {
        Self {
            start,
            from: i64::MAX,
            watchers: VecDeque::new(),
            interests: Interests::default(),
            may_read_by_key: true,
            result: Err(ReadError::Storage(StorageError::Stopped)),
        }
    }
}

impl CatchUp {
    pub(super) fn new(pool: Rc<dyn BlockingPool>) -> Self {
        Self {
            pool,
            queue: BTreeSet::new(),
            gathered: None,
            is_scanning: false,
            results: Arc::default(),
            chunk: Chunk::default(),
            served: VecDeque::new(),
            unserved: 0,
            is_used: false,
            reach: bounds::SCAN_REVISIONS,
            scanned_to: 0,
            continues_round: false,
            payload_cache: PayloadCache::default(),
        }
    }

    /// Queues a watcher of `group` that needs all events from `next_revision` on. Returns the watcher's new state:
    /// `Scanned` if the chunk of the last scan has the watcher's next events, otherwise `Queued`.
    pub(super) fn enqueue(&mut self, next_revision: i64, group: SlotKey, watcher: SlotKey) -> WatcherState {
        if self.chunk.has_next_events(group, next_revision) {
            self.served.push_back(watcher);
            return WatcherState::Scanned;
        }
        self.queue.insert((next_revision, watcher));
        WatcherState::Queued
    }

    /// Removes a watcher in the state `Queued`. `next_revision` must be the revision with which the watcher was queued.
    pub(super) fn dequeue(&mut self, next_revision: i64, watcher: SlotKey) {
        let found = self.queue.remove(&(next_revision, watcher));
        assert!(found, "a queued watcher is in the queue under its next revision");
    }

    /// Whether no watcher waits for a turn.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.served.is_empty()
    }

    /// Called periodically. Drops the chunk of the last scan if no watcher has used it since the previous call. Does
    /// the same for the cache of encoded events.
    pub(super) fn on_tick(&mut self) {
        self.payload_cache.on_tick();
        if !mem::take(&mut self.is_used) && self.served.is_empty() {
            self.chunk = Chunk::default();
        }
    }

    /// Delivers `chunk` from now on, first to `watchers`. Returns the watchers that still waited
    /// for the previous chunk.
    fn adopt(&mut self, chunk: Chunk, watchers: VecDeque<SlotKey>) -> VecDeque<SlotKey> {
        if !matches!(chunk.source, Source::Keys(_)) {
            self.scanned_to = self.scanned_to.max(chunk.next_revision);
            // `reach` grows slowly: otherwise busy watchers further on would soon fill the scan with
            // events that only they want.
            self.reach = (chunk.next_revision - chunk.from).clamp(bounds::SCAN_REVISIONS, 2 * self.reach);
        }
        self.unserved = watchers.len();
        self.chunk = chunk;
        mem::replace(&mut self.served, watchers)
    }

    /// Takes watchers from the queue whose next revisions lie in `from..to`, at most as many as one turn serves.
    fn take(&mut self, from: i64, to: i64) -> Vec<SlotKey> {
        let taken: Vec<_> = self
            .queue
            .range((from, SlotKey::least())..(to, SlotKey::least()))
            .take(bounds::WATCHERS_MAX)
            .copied()
            .collect();
        taken.iter().for_each(|entry| _ = self.queue.remove(entry));
        taken.into_iter().map(|(_, key)| key).collect()
    }

    /// Returns the revision at which the next scan begins, or `None` if no watcher needs a scan. Two strategies
    /// alternate. One starts at the watcher that is furthest behind, so that it catches up with others and can share
    /// their scans. The other is round-robin: it starts at the first watcher after the end of the previous scan, so
    /// that a watcher that is far behind does not block the rest. `ring` holds the first and last revision of the ring,
    /// which need no scan.
    fn choose_scan(&self, ring: Option<(i64, i64)>) -> Option<i64> {
        let (first, last) = ring.unwrap_or((i64::MAX, i64::MAX - 1));
        let outside_ring = |from: i64| self.first(from, first).or_else(|| self.first(from.max(last + 1), i64::MAX));
        let next = if self.continues_round { outside_ring(self.scanned_to + 1) } else { None };
        next.or_else(|| outside_ring(i64::MIN))
    }

    /// Watchers with a lower next revision than this share a scan that begins at `start`.
    fn scan_end(&self, start: i64, ring: Option<(i64, i64)>) -> i64 {
        let end = start + self.reach;
        ring.filter(|(first, _)| start < *first).map_or(end, |(first, _)| end.min(first))
    }

    /// Starts a read of history up to `to`.
    fn run_scan(&mut self, scan: Scan, history: History, mailbox: Arc<Mailbox>, to: i64) {
        if self.continues_round {
            self.scanned_to = scan.from;
        }
        self.continues_round = !self.continues_round;
        self.is_scanning = true;
        let job = ScanJob { scan: Some(scan), results: self.results.clone(), mailbox };
        self.pool.run(Box::new(move || job.read(history, to)));
    }

    /// The lowest revision that a queued watcher needs and the ring has. `ring` is its span.
    fn first_in_ring(&self, ring: Option<(i64, i64)>) -> Option<i64> {
        ring.and_then(|(first, last)| self.first(first, last + 1))
    }

    /// The lowest next revision in `from..to`.
    fn first(&self, from: i64, to: i64) -> Option<i64> {
        if from >= to {
            return None;
        }
        self.queue.range((from, SlotKey::least())..(to, SlotKey::least())).next().map(|(revision, _)| *revision)
    }
}

/// Whether `engine` counts ticks for kept history or for stalled clients. An idle member has fewer ticks.
pub fn needs_ticks(engine: &Engine) -> bool {
    super::kept_history::is_kept(engine) || !engine.stalls.is_empty()
}

impl Engine {
    /// Serves watchers that are behind for one turn. If work remains, wakes the event loop for another turn.
    pub(super) fn catch_up(&mut self) {
        // This comes first: watchers that are done with the chunk may continue in the ring.
        self.serve_from_chunk();
        self.serve_from_ring();
        self.start_scan();
        let CatchUp { served, gathered, .. } = &self.catch_up;
        if !served.is_empty()
            || gathered.is_some()
            || self.catch_up.first_in_ring(self.ring.span(self.cursor)).is_some()
        {
            self.mailbox.wake();
        }
    }

    /// Resumes watchers that were parked for lack of credit, if their streams have credit again. The streams are served
    /// round-robin.
    pub(super) fn unpark(&mut self) {
        let mut unparked = 0;
        while unparked < bounds::UNPARKED_MAX
            && let Some(stream) = self.unparking.pop_front()
        {
            let Some(state) = self.streams.get_mut(stream) else { continue };
            // If the credit is used up again, the sink will signal its return.
            let next = if state.sink.credit() > 0 { state.parked.pop_front() } else { None };
            state.is_unparking = next.is_some();
            if state.parked.is_empty() {
                state.parked = VecDeque::new();
            }
            let Some(key) = next else { continue };
            self.unparking.push_back(stream);
            if self.watchers.get(key).is_some_and(|watcher| watcher.state == WatcherState::Parked) {
                self.send_cached(key);
                self.update_state(key);
                unparked += 1;
            }
        }
        if !self.unparking.is_empty() {
            self.mailbox.wake();
        }
    }

    /// Sends a watcher the responses that were built for others of its group, as far as its stream has credit.
    fn send_cached(&mut self, key: SlotKey) {
        let (watcher, compact_revision) = (&mut self.watchers[key], self.kept.floor(&self.keyspace, &self.mailbox));
        let sink = &self.streams[watcher.stream].sink;
        let fragment_bytes = self.groups.fragment_bytes(watcher.group, &self.options);
        while !watcher.flags.has(Flags::BOOKMARK)
            && sink.credit() > 0
            && let Some((payload, next)) =
                self.catch_up.payload_cache.get(watcher.group, watcher.next_revision, compact_revision)
        {
            let prefix = self.headers.progress(next - 1, watcher.watch_id).encode_to_vec().into();
            payload.fragments(prefix, fragment_bytes, |parts| sink.push(parts));
            self.events_sent += payload.len() as u64;
            (self.on_events)(sink, payload.byte_len(), false, &|| self.groups.rows[watcher.group].interest.range());
            watcher.flags.set(Flags::QUIET, false);
            watcher.flags.set(Flags::FUTURE, false);
            watcher.next_revision = next;
        }
    }

    fn serve_from_ring(&mut self) {
        let ring = self.ring.span(self.cursor);
        let (Some(from), Some((_, last))) = (self.catch_up.first_in_ring(ring), ring) else { return };
        let watchers = self.catch_up.take(from, last + 1);
        let watchers = self.start_serving(watchers);
        if watchers.is_empty() {
            return;
        }
        let mut interests = Interests::default();
        for key in &watchers {
            let group = self.watchers[*key].group;
            interests.add(group, &self.groups.rows[group].interest);
        }
        let mut batches = Vec::new();
        let mut bytes = 0;
        for batch in self.ring.from(from).into_iter().flatten() {
            bytes += batch.bytes;
            batches.push(batch.clone());
            if bytes >= bounds::EVENT_BYTES_MAX {
                break;
            }
        }
        let up_to = batches.last().map_or(from - 1, |batch| batch.last_revision.min(last));
        let in_span = |event: &&Event| (from..=up_to).contains(&event.kv.mod_revision);
        let events: Vec<&Event> = batches.iter().flat_map(|batch| &batch.events).filter(in_span).collect();
        // Many matches are useless while each watcher gets only one revision.
        let matches_max = if self.backlog.room() == 0 { bounds::WATCHERS_MAX } else { MATCHES_MAX };
        let (matches, covered) = interests.match_events(&events, matches_max);
        let up_to = events.get(covered).map_or(up_to, |event| event.kv.mod_revision - 1);
        let needs_history = |(group, index): &&(SlotKey, u32)| {
            lacks_previous(events[*index as usize]) && self.groups.rows[*group].interest.flags.has(Flags::PREV_KV)
        };
        let revisions = events[..covered].chunk_by(|one, next| one.kv.mod_revision == next.kv.mod_revision);
        let mut large = revisions.filter(|events| large_revision::lacks_room(events.iter().copied(), &self.backlog));
        let incomplete = matches.iter().find(needs_history).map(|(_, index)| events[*index as usize]);
        match incomplete.or_else(|| Some(large.next()?[0])) {
            Some(event) => self.ring.remove_through(event.kv.mod_revision),
            None => self.send_matches(&watchers, &events, &matches, up_to),
        }
        watchers.into_iter().for_each(|key| self.update_state(key));
    }

    /// Takes watchers that are in no list, and returns those that can be served. The others are parked or cancelled.
    fn start_serving(&mut self, watchers: Vec<SlotKey>) -> Vec<SlotKey> {
        let compact_revision = self.kept.floor(&self.keyspace, &self.mailbox);
        let mut servable = Vec::with_capacity(watchers.len());
        for key in watchers {
            let watcher = &mut self.watchers[key];
            let has_credit = self.streams[watcher.stream].sink.credit() > 0;
            if has_credit && watcher.next_revision >= compact_revision {
                watcher.state = WatcherState::Scanned;
                servable.push(key);
            } else {
                self.update_state(key);
            }
        }
        servable
    }

    /// Reads history for watchers that the ring does not reach, once all watchers that can share the scan are gathered.
    fn start_scan(&mut self) {
        while !self.catch_up.is_scanning && self.catch_up.unserved == 0 {
            let gathered = self.catch_up.gathered.take();
            let ring = self.ring.span(self.cursor);
            let Some(mut scan) = gathered.or_else(|| self.catch_up.choose_scan(ring).map(Scan::new)) else { return };
            // The next tick tries again, and ends the streams whose unread responses hold the memory.
            if scan.watchers.is_empty() && memory::is_short(bounds::EVENT_BYTES_MAX) && self.backlog.room() == 0 {
                return;
            }
            let end = self.catch_up.scan_end(scan.start, ring);
            let watchers = self.catch_up.take(scan.start, end);
            let is_complete = watchers.len() < bounds::WATCHERS_MAX || scan.watchers.len() >= bounds::SCAN_WATCHERS_MAX;
            for key in self.start_serving(watchers) {
                let watcher = &self.watchers[key];
                scan.from = scan.from.min(watcher.next_revision);
                scan.interests.add(watcher.group, &self.groups.rows[watcher.group].interest);
                scan.may_read_by_key &= !watcher.flags.has(Flags::SCANS);
                scan.watchers.push_back(key);
            }
            if !is_complete {
                self.catch_up.gathered = Some(scan);
                return;
            }
            if !scan.watchers.is_empty() {
                let pin = self.kept.pin(&self.keyspace, &self.mailbox);
                let history = History { keyspace: self.keyspace.clone(), pin, has_room: self.backlog.room() > 0 };
                self.catch_up.run_scan(scan, history, self.mailbox.clone(), self.cursor);
            }
        }
    }

    /// Takes the results of finished scans from the thread pool and schedules their delivery. If a scan has failed
    /// because the history was compacted, the watchers of that scan are cancelled or queued again. Any other failure
    /// ends the streams of those watchers and stops the member.
    pub(super) fn handle_scans(&mut self) {
        while let Some(Scan { from, mut watchers, result, .. }) = self.catch_up.results.pop() {
            self.catch_up.is_scanning = false;
            let chunk = match result {
                Ok(chunk) => chunk,
                Err(ReadError::Compacted) => Chunk { from, next_revision: from, ..Chunk::default() },
                Err(error) => {
                    self.fail(watchers, &error);
                    continue;
                }
            };
            let mut left_out = Vec::new();
            watchers.retain(|key| {
                let Some(watcher) = self.watchers.get_mut(*key) else { return false };
                match &chunk.source {
                    Source::Keys(groups) if !groups.contains_key(&watcher.group) => {
                        left_out.push(*key);
                        return false;
                    }
                    Source::ScanInstead => watcher.flags.set(Flags::SCANS, true),
                    Source::Keys(_) | Source::Scan => {}
                }
                true
            });
            for key in self.catch_up.adopt(chunk, watchers).into_iter().chain(left_out) {
                if self.watchers.get(key).is_some() {
                    self.update_state(key);
                }
            }
        }
    }

    /// Delivers the chunk to the next watchers that wait for it.
    fn serve_from_chunk(&mut self) {
        if self.catch_up.chunk.needs_room && self.backlog.room() == 0 {
            // It covers no revision, so its watchers queue again.
            self.catch_up.chunk = Chunk::default();
        }
        let CatchUp { served, unserved, is_used, chunk, .. } = &mut self.catch_up;
        let (mut groups, mut bytes) = (HashSet::new(), 0);
        let fits = |key: &&SlotKey| {
            let Some(group) = self.watchers.get(**key).map(|watcher| watcher.group) else { return true };
            let own_bytes = chunk.own_bytes(group);
            let is_new = own_bytes > 0 && groups.insert(group);
            let fits = !is_new || bytes < bounds::EVENT_BYTES_MAX;
            bytes += if is_new { own_bytes } else { 0 };
            fits
        };
        let count = served.iter().take(bounds::WATCHERS_MAX).take_while(fits).count();
        if count == 0 {
            return;
        }
        *unserved = unserved.saturating_sub(count);
        *is_used = true;
        let watchers: Vec<SlotKey> = served.drain(..count).filter(|key| self.watchers.get(*key).is_some()).collect();
        let watchers = self.start_serving(watchers);
        let chunk = mem::take(&mut self.catch_up.chunk);
        let events: Vec<_> = chunk.events.iter().collect();
        for key in &watchers {
            let watcher = &self.watchers[*key];
            if let Some(events) = chunk.large.get(&watcher.group).filter(|_| watcher.next_revision == chunk.from) {
                events.send(self, *key);
            }
        }
        self.send_matches(&watchers, &events, &chunk.matches, chunk.next_revision - 1);
        self.catch_up.chunk = chunk;
        watchers.into_iter().for_each(|key| self.update_state(key));
    }

    /// Ends the streams of `watchers`, because their history cannot be read and no event may be
    /// skipped silently. It also stops the member, because the clients would come back and fail
    /// again. If the pool has stopped, the member is already stopping.
    fn fail(&mut self, watchers: VecDeque<SlotKey>, error: &ReadError) {
        tracing::error!(%error, watchers = watchers.len(), "history for watchers cannot be read");
        let failure = match error {
            ReadError::Storage(error) => Failure::from(error.clone()),
            other => other.to_string().into(),
        };
        if !matches!(error, ReadError::Storage(StorageError::Stopped)) {
            (self.on_fatal)(failure.clone());
        }
        for key in watchers {
            if let Some(watcher) = self.watchers.get(key) {
                let stream = watcher.stream;
                self.end(stream, Err(Error::internal(failure.clone())));
            }
        }
    }

    /// Delivers to each watcher the events that `matches` lists for it, from its next revision up to
    /// `up_to`, as far as its stream has credit.
    fn send_matches(&mut self, watchers: &[SlotKey], events: &[&Event], matches: &[(SlotKey, u32)], up_to: i64) {
        let backlog = self.backlog.clone();
        let prev_floor = self.kept.floor(&self.keyspace, &self.mailbox);
        let encoded = (watchers.len() > 1).then(HashMap::new);
        let mut responses = Responses { events, backlog: &backlog, prev_floor, encoded };
        let mut prefixes = self.headers.prefixes(up_to);
        let needs = |key: &SlotKey| (self.watchers[*key].group, self.watchers[*key].next_revision, *key);
        let mut needs: Vec<(SlotKey, i64, SlotKey)> = watchers.iter().map(needs).collect();
        needs.sort_unstable();
        for run in needs.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
            let (group, next_revision, _) = run[0];
            let start = matches.partition_point(|found| (found.0, responses.revision(found)) < (group, next_revision));
            let matches = &matches[start..];
            let matches = &matches[..matches.partition_point(|(of, _)| *of == group)];
            let run = run.iter().map(|(.., key)| *key).collect();
            self.send_to_group(run, matches, up_to, &mut responses, &mut prefixes);
        }
    }

    /// Sends `matches` to watchers of one group that need the same revisions. `prefixes` are those of `up_to`, for
    /// the last response.
    fn send_to_group(
        &mut self,
        mut run: Vec<SlotKey>,
        mut matches: &[(SlotKey, u32)],
        up_to: i64,
        responses: &mut Responses<'_>,
        prefixes: &mut Prefixes,
    ) {
        let group = self.watchers[run[0]].group;
        let with_prev = self.groups.rows[group].interest.flags.has(Flags::PREV_KV);
        let fragment_bytes = self.groups.fragment_bytes(group, &self.options);
        let receivers = self.groups.rows[group].watchers as usize;
        while let Some(found) = matches.first() {
            let revision = responses.revision(found);
            let end = self.catch_up.payload_cache.start_after(group, revision);
            let before_end = &matches[..matches.partition_point(|found| responses.revision(found) < end)];
            // The payload is built for the first watcher with credit. There may be none.
            let mut payload = Payload::default();
            let mut earlier_prefixes = None;
            run.retain(|key| {
                let watcher = &mut self.watchers[*key];
                let sink = &self.streams[watcher.stream].sink;
                if sink.credit() == 0 {
                    watcher.next_revision = revision;
                    return false;
                }
                if payload.is_empty() {
                    payload = responses.pack(before_end, with_prev, receivers);
                    let unsent = matches.get(payload.len());
                    earlier_prefixes = unsent.map(|found| self.headers.prefixes(responses.revision(found) - 1));
                }
                watcher.flags.set(Flags::QUIET, false);
                self.events_sent += payload.len() as u64;
                (self.on_events)(sink, payload.byte_len(), false, &|| self.groups.rows[group].interest.range());
                let prefix = earlier_prefixes.as_mut().unwrap_or(prefixes).get(watcher.watch_id);
                payload.fragments(prefix, fragment_bytes, |parts| sink.push(parts));
                true
            });
            if run.is_empty() {
                return;
            }
            matches = &matches[payload.len()..];
            let fits =
                self.backlog.room() >= payload_cache::ROOM_BYTES_MIN && payload.byte_len() <= bounds::RESPONSE_BYTES;
            if run.len() < receivers && fits {
                let next_revision = matches.first().map_or(up_to + 1, |found| responses.revision(found));
                self.catch_up.payload_cache.insert((group, revision), payload, next_revision, responses.prev_floor);
            }
        }
        for key in run {
            let watcher = &mut self.watchers[key];
            watcher.next_revision = watcher.next_revision.max(up_to + 1);
        }
    }
}

/// Builds responses from events. An event is encoded once, when the first watcher gets it.
struct Responses<'a> {
    events: &'a [&'a Event],
    backlog: &'a Arc<Backlog>,
    /// Previous values of revisions at or below this one are left out.
    prev_floor: i64,
    /// By index in `events`. `None` for a lone watcher, which has nobody to share them with.
    encoded: Option<HashMap<u32, EventBytes<'a>>>,
}

impl<'a> Responses<'a> {
    fn revision(&self, (_, index): &(SlotKey, u32)) -> i64 {
        self.events[*index as usize].kv.mod_revision
    }

    /// The events of the next response, taken from `matches`: whole revisions, and only one if the backlog is full.
    fn pack(&mut self, matches: &[(SlotKey, u32)], with_prev: bool, receivers: usize) -> Payload {
        let (events, bytes_max) = (self.events, self.backlog.room().min(bounds::RESPONSE_BYTES));
        let event = |found: &(SlotKey, u32)| events[found.1 as usize];
        let of_revision = matches.chunk_by(|one, next| event(one).kv.mod_revision == event(next).kv.mod_revision);
        let has_prev = |event: &Event| with_prev && event.kv.mod_revision > self.prev_floor;
        let prev = |event: &'a Event| event.prev.as_ref().filter(|_| has_prev(event));
        let (mut count, mut packed_bytes) = (0, 0);
        for matches in of_revision.take(bounds::RESPONSE_REVISIONS_MAX) {
            packed_bytes += matches.iter().map(event).map(|it| encoded_event_len(it, prev(it))).sum::<usize>();
            if count > 0 && packed_bytes > bytes_max {
                break;
            }
            count += matches.len();
        }
        let Some(encoded) = &mut self.encoded else {
            let events: Vec<_> = matches[..count].iter().map(event).map(|event| (event, prev(event))).collect();
            return Payload::unshared(&events, self.backlog);
        };
        let mut payload = Payload::default();
        for found in &matches[..count] {
            let bytes = encoded.entry(found.1).or_insert_with(|| EventBytes::new(event(found), self.backlog));
            payload.push(bytes.get(has_prev(event(found))));
        }
        payload.join(receivers, self.backlog);
        payload
    }
}

/// A scan that was handed to the pool. Dropping the job passes its result to the engine, so there always is one. If the
/// job is dropped before it has run, the result says that the pool has stopped.
struct ScanJob {
    scan: Option<Scan>,
    results: Arc<SegQueue<Scan>>,
    mailbox: Arc<Mailbox>,
}

impl ScanJob {
    fn read(mut self, history: History, to: i64) {
        if let Some(scan) = &mut self.scan {
            let interests = mem::take(&mut scan.interests);
            let revisions = (scan.from, to);
            scan.result = Chunk::read(&history, revisions, &interests, scan.may_read_by_key, bounds::EVENT_BYTES_MAX);
        }
    }
}

impl Drop for ScanJob {
    fn drop(&mut self) {
        if let Some(mut scan) = mem::take(&mut self.scan) {
            if std::thread::panicking() {
                let what = "reading history has panicked".into();
                scan.result = Err(StorageError::Invariant { what }.into());
            }
            self.results.push(scan);
            self.mailbox.wake();
        }
    }
}
