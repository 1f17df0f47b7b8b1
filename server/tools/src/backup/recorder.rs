//! `daymark backup run`: the loop that backs up a running cluster to a directory or bucket (a [`Place`]).
//!
//! The [`Recorder`] watches all keys, and writes the events to a new file at regular intervals. Such a file is called a
//! file of changes. From time to time the recorder also saves a full backup, which is a snapshot. A separate thread
//! saves the snapshot, so that the watch continues without a gap. The files that belong to one unbroken history of
//! revisions are called a series.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use daymark_api::etcdserverpb::ResponseHeader;
use daymark_api::mvccpb::{Event, KeyValue};
use daymark_client::kv::GetOptions;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, ClientError, KeyRange};
use daymark_state::snapshot_writer::Lease;
use prost::Message;
use tokio::signal::unix::{SignalKind, signal};

use super::catalog::{Catalog, Content, Entry, Time};
use super::changes::{Changes, Mark, Position, digest, last_live_put};
use super::place::Place;
use crate::blocking::Background;
use crate::client_flags::ClientFlags;
use crate::etcd_snapshot::save::{self, NEEDS_ROOT};
use crate::etcd_snapshot::status::size;
use crate::source;

/// How often the recorder notes the cluster's revision with the time (a `Mark`). This is the precision of a restore to
/// a time.
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// Once the buffered events reach this size, they are written before the interval has ended. This bounds the memory.
const FILE_BYTES_MAX: usize = 32 << 20;
/// The maximum size of the events that are buffered while writes to the place fail. Later events are fetched from the
/// cluster's history once writes succeed again.
const PENDING_BYTES_MAX: usize = 512 << 20;
/// A restore reads all changes since a full backup. So the next full backup is due when the changes reach half the size
/// of the last full backup, but not before they reach this size.
const BYTES_BETWEEN_FULL_MIN: u64 = 256 << 20;
/// How long a watch may stay silent although it has not reached the cluster's revision.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The longest pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The deletion of expired files gives up after this many failures, because each may take long if the place is down.
const FAILED_DELETES_MAX: usize = 8;

/// The error message for a run that ends before it has saved all changes.
pub const INCOMPLETE: &str = "the last changes may be missing from the backup";

/// When files are written and deleted.
#[derive(Copy, Clone, Debug)]
pub struct Schedule {
    /// The interval between files of changes.
    pub every: Duration,
    /// The longest interval between full backups.
    pub full_every: Duration,
    /// How far back a restore must be possible. Files that are not needed for that are deleted.
    pub keep: Duration,
}

/// Backs up one cluster to one directory or bucket.
pub struct Recorder {
    runtime: Background,
    reach: ClientFlags,
    endpoints: Vec<String>,
    client: Client,
    place: Place,
    schedule: Schedule,
    /// Up to when a restore is possible, in seconds since 1970.
    last_success: Arc<AtomicI64>,
    /// Receives the order to stop: SIGTERM, SIGINT or the end of `--command-timeout`.
    stop: mpsc::Receiver<()>,
    /// Whether that order has arrived. The channel delivers it only once, but it also has to end the retries.
    is_stopped: bool,
    full: Option<FullBackup>,
    /// Deletes expired files, which takes minutes in an object store.
    expiry: Option<JoinHandle<()>>,
}

/// A full backup under way.
struct FullBackup {
    name: String,
    thread: JoinHandle<anyhow::Result<Entry>>,
    /// The auth version of the cluster when the full backup began.
    auth_version: u64,
    /// The value of `Position::bytes_since_full` when the full backup began.
    bytes_since_full: u64,
}

/// The series that is being recorded: its watch, and the changes that are not written yet.
struct Series {
    id: u32,
    watcher: Watcher,
    /// The last revision that has been written to the place.
    written_revision: i64,
    /// The changes that have arrived after `written_revision`.
    pending: Changes,
    pending_leases: BTreeMap<i64, Lease>,
    pending_bytes: usize,
    /// When a write has last failed.
    failed_at: Option<Instant>,
    /// The newest full backup that the changes continue.
    full: Option<Entry>,
}

impl Recorder {
    /// Creates a recorder that connects to a cluster with the client flags in `reach`. Fails if `place` cannot be
    /// listed.
    pub fn new(runtime: &Background, reach: &ClientFlags, place: Place, schedule: Schedule) -> anyhow::Result<Self> {
        let catalog = Catalog::read(&place)?;
        catalog.entries().last().map_or(Ok(()), |newest| place.check_stays_encrypted(&newest.name()))?;
        let newest = catalog.spans().iter().map(|span| span.to_time).max();
        let last_success = Arc::new(AtomicI64::new(newest.map_or(0, |time| time.0 / 1000)));
        let (config, token) = reach.settings()?;
        let endpoints = config.endpoints.clone();
        let client = runtime.wait(async { source::connect(config, token) })?;
        let (runtime, reach, stop) = (runtime.clone(), reach.clone(), mpsc::channel().1);
        Ok(Self {
            runtime,
            reach,
            endpoints,
            client,
            place,
            schedule,
            last_success,
            stop,
            is_stopped: false,
            full: None,
            expiry: None,
        })
    }

    /// Returns a shared value that holds the time up to which a restore is possible, in seconds since 1970. The value
    /// is 0 if there is no backup. Once the series has a full backup, the recorder updates the value after each file of
    /// changes.
    pub fn last_success(&self) -> Arc<AtomicI64> {
        self.last_success.clone()
    }

    /// Makes one pass, for `--once`: saves the changes since the last run, makes a full backup if one is due, and
    /// deletes expired files.
    pub fn run_once(mut self) -> anyhow::Result<()> {
        let mut run = || {
            // Delete expired files first, because the place may be full. A failure must not keep the changes from being
            // saved, so only the second attempt, at the end, can fail the run.
            try_to_delete_expired(&self.place, self.schedule.keep);
            let mut series = self.open_series()?;
            let fetched = self.fetch_once(&mut series);
            // Write even after a failure: if the cluster is lost, these are its last changes.
            fetched.and(self.write(&mut series))?;
            println!("backed up to revision {} in {}", series.written_revision, self.place);
            delete_expired(&self.place, self.schedule.keep)
        };
        run().map_err(|error| self.explain(error))
    }

    /// Fetches the changes since the last run, and makes a full backup if one is due. The caller writes the changes
    /// that are still pending afterwards.
    fn fetch_once(&mut self, series: &mut Series) -> anyhow::Result<()> {
        self.catch_up(series)?;
        // A full backup takes long, and the run may be killed meanwhile.
        if !series.pending.events.is_empty() {
            self.write_or_keep(series)?;
        }
        self.begin_full_if_due(series)?;
        if self.full.is_none() {
            return Ok(());
        }
        let full = self.end_full(series);
        full.and(self.catch_up(series))
    }

    /// Records until `stopped` receives a message. `stop` is the other end of that channel, and the recorder sends a
    /// message through it on SIGTERM or SIGINT. Until a message arrives, the recorder retries after any failure of the
    /// cluster or the place. Fails if the last changes cannot be saved.
    pub fn run(mut self, stop: mpsc::Sender<()>, stopped: mpsc::Receiver<()>) -> anyhow::Result<()> {
        self.stop = stopped;
        self.watch_signals(stop)?;
        eprintln!("backing up to {}; stop it with Ctrl-C", self.place);
        self.begin_expiry();
        let mut series = None;
        let outcome = loop {
            let Err(error) = self.resume(&mut series) else { break Ok(()) };
            let error = self.explain(error);
            if self.is_stopped_within(Duration::ZERO) {
                break Err(error.context(INCOMPLETE));
            }
            eprintln!("{} the backup is interrupted, and tries again: {error:#}", Time::now());
            if self.is_stopped_within(self.schedule.every.min(RETRY_PAUSE_MAX)) {
                let written = series.as_mut().map_or(Ok(()), |series| self.write(series));
                break written.and(Err(error)).context(INCOMPLETE);
            }
        };
        if let Some(full) = &self.full {
            // If this fails, the next expiry deletes it.
            let _ = self.place.delete(&format!("{}.part", full.name));
        }
        outcome
    }

    /// Records until the order to stop or a failure. `current` holds the series from one attempt to the next. The
    /// series is replaced only after its pending changes are written, because the cluster may have lost or compacted
    /// them.
    fn resume(&mut self, current: &mut Option<Series>) -> anyhow::Result<()> {
        if let Some(series) = current
            && let Err(error) = self.write(series)
        {
            // The place may be full.
            self.begin_expiry();
            let position = &series.pending.position;
            if series.pending_bytes >= PENDING_BYTES_MAX
                || self.runtime.wait(obstacle(&self.client, position))?.is_some()
            {
                return Err(error);
            }
            // Collect more changes in memory. The old watch may have ended, or returned events that were not added.
            series.watcher = self.watch_after(position.revision)?;
            return self.record(series);
        }
        *current = None;
        let series = current.insert(self.open_series()?);
        self.record(series)
    }

    fn record(&mut self, series: &mut Series) -> anyhow::Result<()> {
        let mut follow = || {
            let mut written_at = None::<Instant>;
            loop {
                self.catch_up(series)?;
                let has_full_ended = self.full.as_ref().is_some_and(|full| full.thread.is_finished());
                if has_full_ended || written_at.is_none_or(|at| at.elapsed() >= self.schedule.every) {
                    written_at = Some(Instant::now());
                    // Neither failure stops the changes, which continue the older backups.
                    let upkeep = match has_full_ended {
                        true => self.end_full(series),
                        false => self.begin_full_if_due(series),
                    };
                    if let Err(error) = upkeep {
                        eprintln!("{} {:#}", Time::now(), self.explain(error));
                    }
                    self.write_or_keep(series)?;
                    if has_full_ended || series.failed_at.is_some() {
                        self.begin_expiry();
                    }
                }
                if self.is_stopped_within(MARK_INTERVAL.min(self.schedule.every)) {
                    return self.catch_up(series);
                }
            }
        };
        let followed = follow();
        // If the cluster is lost, these are its last changes.
        followed.and(self.write(series))
    }

    /// Continues the newest series, or begins one.
    fn open_series(&mut self) -> anyhow::Result<Series> {
        let catalog = Catalog::read(&self.place)?;
        let (now, mut continued) = (self.runtime.wait(source::header(&self.client))?, None);
        if let Some(newest) = catalog.entries().last() {
            let last =
                catalog.series(newest.series).filter(|entry| !entry.is_full()).max_by_key(|e| (e.revision(), e.time));
            let position = last.context("it has no changes").and_then(|last| {
                anyhow::ensure!(self.place.note(&last.name())?.is_none(), "its witness is encrypted");
                Changes::read(&self.place, last)
            });
            let obstacle = match &position {
                Ok(changes) => self.runtime.wait(obstacle(&self.client, &changes.position))?.map(str::to_owned),
                Err(error) => Some(format!("{error:#}")),
            };
            match obstacle {
                Some(why) => eprintln!("the last backup cannot be continued, so a full one follows: {why}"),
                None => continued = Some((newest.series, position?.position)),
            }
        }
        let (id, position) = match continued {
            Some(continued) => continued,
            None => {
                let mut position =
                    Position { cluster_id: now.cluster_id, revision: now.revision, ..Position::default() };
                position.set_witness(self.first_key(now.revision)?.as_ref());
                (rand::random(), position)
            }
        };
        let full = catalog.series(id).rfind(|entry| entry.is_full());
        Ok(Series {
            id,
            watcher: self.watch_after(position.revision)?,
            written_revision: position.revision,
            full: full.copied().filter(|full| catalog.span_of(full).to_revision >= position.revision),
            pending: Changes::after(position),
            pending_leases: BTreeMap::new(),
            pending_bytes: 0,
            failed_at: None,
        })
    }

    fn watch_after(&self, revision: i64) -> Result<Watcher, ClientError> {
        let options = WatchOptions { start_revision: revision + 1, ..WatchOptions::default() };
        self.runtime.wait(self.client.watch().start(KeyRange::All, options))
    }

    /// Receives all events up to the cluster's current revision, and records that revision with the current time.
    fn catch_up(&self, series: &mut Series) -> anyhow::Result<()> {
        let now = self.runtime.wait(source::header(&self.client))?;
        // The time is taken after the answer, so that a restore to a time never includes a later write.
        let mark = Mark { unix_millis: Time::now().0, revision: now.revision };
        let position = &series.pending.position;
        let is_same = now.cluster_id == position.cluster_id && now.revision >= position.revision;
        anyhow::ensure!(is_same, "the endpoints lead to another cluster now");
        while series.pending.position.revision < now.revision {
            let update = self.runtime.wait(async { tokio::time::timeout(SILENCE_MAX, series.watcher.next()).await });
            if let Some(Update::Events(events)) = update.context("the cluster sends no events")?? {
                self.add(series, events)?;
            }
            if series.pending_bytes >= FILE_BYTES_MAX {
                self.write_or_keep(series)?;
            }
        }
        series.pending.marks.push(mark);
        Ok(self.replace_deleted_witness(&mut series.pending)?)
    }

    /// If the witness of `pending` has been deleted, chooses a key that exists instead.
    fn replace_deleted_witness(&self, pending: &mut Changes) -> Result<(), ClientError> {
        if !pending.position.is_witness_deleted() {
            return Ok(());
        }
        let live = match last_live_put(&pending.events) {
            Some(kv) => Some(kv.clone()),
            None => match self.first_key(pending.position.revision) {
                // The next call tries again at a later revision.
                Err(error) if source::is_compacted(&error) => return Ok(()),
                first => first?,
            },
        };
        pending.position.set_witness(live.as_ref());
        Ok(())
    }

    /// Reads the smallest key that exists at `revision`.
    fn first_key(&self, revision: i64) -> Result<Option<KeyValue>, ClientError> {
        let options = GetOptions { limit: 1, revision, ..GetOptions::default() };
        Ok(self.runtime.wait(self.client.kv().get_with(KeyRange::All, options))?.kvs.pop())
    }

    /// Adds `events` and the TTLs of their leases to the pending changes. After an error, none of the events is added.
    fn add(&self, series: &mut Series, events: Vec<Event>) -> anyhow::Result<()> {
        let unknown = source::leases_of(&events).filter(|id| !series.pending_leases.contains_key(id));
        for (id, ttl) in self.runtime.wait(source::granted_ttls(&self.client, unknown.collect()))? {
            series.pending_leases.insert(id, Lease { id, ttl, remaining_ttl: 0 });
        }
        let position = &mut series.pending.position;
        position.advance(&events);
        let bytes: usize = events.iter().map(Message::encoded_len).sum();
        position.bytes_since_full += bytes as u64;
        series.pending_bytes += bytes;
        series.pending.events.extend(events);
        Ok(())
    }

    /// Writes the pending changes. If that fails, keeps them in memory for a later attempt, because the cluster may
    /// compact them meanwhile. Returns the error only if the buffer is full.
    fn write_or_keep(&self, series: &mut Series) -> anyhow::Result<()> {
        if series.pending_bytes >= PENDING_BYTES_MAX {
            return self.write(series);
        }
        if series.failed_at.is_none_or(|at| at.elapsed() >= RETRY_PAUSE_MAX.min(self.schedule.every)) {
            let failure = self.write(series).err();
            series.failed_at = failure.is_some().then(Instant::now);
            if let Some(error) = failure {
                eprintln!("{} the changes wait in memory: {error:#}", Time::now());
            }
        }
        Ok(())
    }

    /// Writes a file of changes. A file without events is useful, too: it shows that nothing has changed.
    fn write(&self, series: &mut Series) -> anyhow::Result<()> {
        let pending = &mut series.pending;
        if pending.marks.is_empty() && pending.events.is_empty() {
            return Ok(());
        }
        pending.leases = series.pending_leases.values().cloned().collect();
        let content = Content::Changes { after: series.written_revision, last: pending.position.revision };
        let (entry, bytes) = (Entry { time: Time::now(), series: series.id, content, bytes: 0 }, pending.pack()?);
        self.place.write(&entry.name(), |write| Ok(write(&bytes, 0)?))?;
        if let Some(mark) = pending.marks.last().filter(|_| series.full.is_some()) {
            self.last_success.store(mark.unix_millis / 1000, Ordering::Relaxed);
        }
        *pending = Changes::after(pending.position.clone());
        (series.written_revision, series.pending_bytes) = (entry.revision(), 0);
        series.pending_leases.clear();
        Ok(())
    }

    fn begin_full_if_due(&mut self, series: &Series) -> anyhow::Result<()> {
        if self.full.is_some() {
            return Ok(());
        }
        let Position { auth_version: saved_auth_version, bytes_since_full, revision, .. } = series.pending.position;
        // Only a snapshot has the hashes of passwords.
        let auth_version = self.runtime.wait(source::auth_version(&self.client))?.unwrap_or_default();
        let is_due = series.full.is_none_or(|full| {
            Time::now().since(full.time) >= self.schedule.full_every
                || auth_version != saved_auth_version
                || bytes_since_full >= BYTES_BETWEEN_FULL_MIN.max(full.bytes / 2)
        });
        if !is_due {
            return Ok(());
        }
        let mut entry = Entry { time: Time::now(), series: series.id, content: Content::Full { revision }, bytes: 0 };
        let (runtime, client, place) = (self.runtime.clone(), self.client.clone(), self.place.clone());
        let (endpoints, cluster_id) = (self.endpoints.clone(), series.pending.position.cluster_id);
        let header = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
        let name = entry.name();
        let thread = std::thread::Builder::new().name("full backup".into()).spawn(move || {
            let endpoint = runtime.wait(source::member_with(&client, &endpoints, &header))?;
            let mut bytes = 0;
            place.write(&entry.name(), |write| {
                let mut count = |piece: &[u8], remaining| {
                    bytes += piece.len() as u64;
                    write(piece, remaining)
                };
                runtime.wait(save::receive(&client, &endpoint, &mut count)).map(drop)
            })?;
            entry.bytes = bytes;
            Ok(entry)
        })?;
        self.full = Some(FullBackup { name, thread, auth_version, bytes_since_full });
        Ok(())
    }

    /// Waits for the full backup that is under way.
    fn end_full(&mut self, series: &mut Series) -> anyhow::Result<()> {
        let Some(FullBackup { thread, auth_version, bytes_since_full, .. }) = self.full.take() else { return Ok(()) };
        let entry = thread.join().map_err(|_| anyhow!("its thread has panicked")).flatten();
        if entry.is_err() {
            // The member may refuse snapshots, for example because its disk is nearly full.
            self.endpoints.rotate_left(1);
        }
        let entry = entry.context("the full backup has failed")?;
        eprintln!("{} saved the full backup {} ({})", Time::now(), entry.name(), size(entry.bytes));
        if entry.series == series.id {
            let position = &mut series.pending.position;
            position.auth_version = auth_version;
            position.bytes_since_full = position.bytes_since_full.saturating_sub(bytes_since_full);
            series.full = Some(entry);
        }
        Ok(())
    }

    fn begin_expiry(&mut self) {
        if self.expiry.as_ref().is_none_or(JoinHandle::is_finished) {
            let (place, keep) = (self.place.clone(), self.schedule.keep);
            self.expiry = Some(std::thread::spawn(move || try_to_delete_expired(&place, keep)));
        }
    }

    fn watch_signals(&self, sender: mpsc::Sender<()>) -> anyhow::Result<()> {
        for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
            let (mut signals, sender) = (self.runtime.wait(async { signal(kind) })?, sender.clone());
            self.runtime.spawn(async move { while signals.recv().await.is_some() && sender.send(()).is_ok() {} });
        }
        Ok(())
    }

    /// Waits up to `pause` for the order to stop. Returns immediately if it has arrived before.
    fn is_stopped_within(&mut self, pause: Duration) -> bool {
        self.is_stopped = self.is_stopped || self.stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
        self.is_stopped
    }

    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        match error.downcast_ref::<ClientError>() {
            Some(cause) => self.reach.explain(cause.clone(), NEEDS_ROOT),
            None => error,
        }
    }
}

/// Deletes the expired files. One that cannot be deleted is skipped, so that the place does not fill up behind it.
/// Returns the first error.
fn delete_expired(place: &Place, keep: Duration) -> anyhow::Result<()> {
    let expired = Catalog::read(place)?.expired(Time::now(), keep);
    let errors: Vec<_> = expired.iter().filter_map(|name| place.delete(name).err()).take(FAILED_DELETES_MAX).collect();
    errors.into_iter().next().map_or(Ok(()), Err)
}

/// Like [`delete_expired`], but only prints the error.
fn try_to_delete_expired(place: &Place, keep: Duration) {
    if let Err(error) = delete_expired(place, keep) {
        eprintln!("{} {error:#}", Time::now());
    }
}

/// Returns why the backup cannot continue from `position` with this cluster, or `None` if it can.
async fn obstacle(client: &Client, position: &Position) -> Result<Option<&'static str>, ClientError> {
    const OTHER: Option<&str> = Some("it is of another cluster, or this one was restored since");
    let options = GetOptions { limit: 1, revision: position.revision, ..GetOptions::default() };
    // If the cluster had no keys, any key shows another history.
    let key = position.witness_key.clone();
    let range = if key == source::ANY_KEY { KeyRange::All } else { KeyRange::Key(key) };
    match client.kv().get_with(range, options).await {
        Ok(answer) if answer.header.is_none_or(|header| header.cluster_id != position.cluster_id) => Ok(OTHER),
        Ok(answer) => Ok(OTHER.filter(|_| digest(answer.kvs.first()) != position.witness_digest)),
        Err(error) if source::is_compacted(&error) => Ok(Some("the changes since then are compacted")),
        Err(error) if source::says(&error, "future revision") => Ok(OTHER),
        Err(error) => Err(error),
    }
}
