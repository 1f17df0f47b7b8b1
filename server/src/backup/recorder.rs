//! `daymark backup run`: watches all keys, and writes their changes to a place. Full backups are made beside that, on
//! a thread of their own, so the changes have no gap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use daymark_api::etcdserverpb::ResponseHeader;
use daymark_api::mvccpb::{Event, event::EventType};
use daymark_client::kv::GetOptions;
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, ClientError, KeyRange};
use prost::Message;
use tokio::signal::unix::{SignalKind, signal};

use super::catalog::{Catalog, Content, Entry, Time};
use super::changes::{Changes, Mark, Position, digest};
use super::place::Place;
use crate::blocking::Background;
use crate::client_flags::ClientFlags;
use crate::etcd_snapshot::save::{self, NEEDS_ROOT};
use crate::etcd_snapshot::status::size;
use crate::etcd_snapshot::writer::Lease;
use crate::source;

/// Time between two marks, which is how exact a restore to a time is.
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// Events of this size are written before their time, which bounds the memory.
const FILE_BYTES_MAX: usize = 32 << 20;
/// A restore reads all changes since a full backup. So the next one is due when they reach half its size, or this.
const BYTES_BETWEEN_FULL_MIN: u64 = 256 << 20;
/// How long a watch may stay silent although it has not reached the cluster's revision.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The longest pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// When files are written and deleted.
#[derive(Copy, Clone, Debug)]
pub struct Schedule {
    pub every: Duration,
    pub full_every: Duration,
    pub keep: Duration,
}

/// Backs up one cluster to one place.
pub struct Recorder {
    runtime: Background,
    reach: ClientFlags,
    endpoints: Vec<String>,
    client: Client,
    place: Place,
    schedule: Schedule,
    /// Up to when a restore is possible, in seconds since 1970.
    last_success: Arc<AtomicI64>,
    /// Receives SIGTERM and SIGINT.
    stop: mpsc::Receiver<()>,
    full: Option<FullBackup>,
}

/// A full backup under way.
struct FullBackup {
    thread: JoinHandle<anyhow::Result<Entry>>,
    /// The position's fields of the same names when it began.
    auth_revision: u64,
    bytes_since_full: u64,
}

/// A series that is being continued.
struct Series {
    id: u32,
    watcher: Watcher,
    /// The last revision in the place.
    written_revision: i64,
    /// What has arrived after that.
    pending: Changes,
    pending_leases: BTreeMap<i64, Lease>,
    pending_bytes: usize,
    /// The newest full backup that the changes continue.
    full: Option<Entry>,
}

impl Recorder {
    /// Checks that the place can be read.
    pub fn new(runtime: &Background, reach: &ClientFlags, place: Place, schedule: Schedule) -> anyhow::Result<Self> {
        let newest = Catalog::read(&place)?.spans().iter().map(|span| span.to_time).max();
        let last_success = Arc::new(AtomicI64::new(newest.map_or(0, |time| time.0 / 1000)));
        let (config, token) = reach.settings()?;
        let endpoints = config.endpoints.clone();
        let client = runtime.wait(async { source::connect(config, token) })?;
        let (runtime, reach, stop) = (runtime.clone(), reach.clone(), mpsc::channel().1);
        Ok(Self { runtime, reach, endpoints, client, place, schedule, last_success, stop, full: None })
    }

    /// Up to when a restore is possible, in seconds since 1970.
    pub fn last_success(&self) -> Arc<AtomicI64> {
        self.last_success.clone()
    }

    /// Saves everything up to now.
    pub fn run_once(mut self) -> anyhow::Result<()> {
        let mut run = || {
            let mut series = self.open_series()?;
            self.catch_up(&mut series)?;
            self.begin_full_if_due(&series)?;
            let full = self.end_full(&mut series);
            // The changes are written even if the full backup has failed.
            self.catch_up(&mut series)?;
            self.write(&mut series)?;
            full?;
            println!("backed up to revision {} in {}", series.written_revision, self.place);
            self.delete_expired()
        };
        run().map_err(|error| self.explain(error))
    }

    /// Records until a signal comes, through all failures of the cluster and the place.
    pub fn run(mut self) -> anyhow::Result<()> {
        self.stop = self.watch_signals()?;
        eprintln!("backing up to {}; stop it with Ctrl-C", self.place);
        loop {
            let Err(error) = self.open_series().and_then(|series| self.record(series)) else { return Ok(()) };
            let error = self.explain(error);
            eprintln!("{} the backup is interrupted, and tries again: {error:#}", Time::now());
            if self.is_stopped_within(self.schedule.every.min(RETRY_PAUSE_MAX)) {
                return Err(error);
            }
        }
    }

    fn record(&mut self, mut series: Series) -> anyhow::Result<()> {
        let mut follow = || {
            let mut written_at = None::<Instant>;
            loop {
                self.catch_up(&mut series)?;
                let has_full_ended = self.full.as_ref().is_some_and(|full| full.thread.is_finished());
                if has_full_ended || written_at.is_none_or(|at| at.elapsed() >= self.schedule.every) {
                    written_at = Some(Instant::now());
                    // Neither failure stops the changes, which continue the older backups.
                    let upkeep = match has_full_ended {
                        true => self.end_full(&mut series).and_then(|()| self.delete_expired()),
                        false => self.begin_full_if_due(&series),
                    };
                    if let Err(error) = upkeep {
                        eprintln!("{} {:#}", Time::now(), self.explain(error));
                    }
                    self.write(&mut series)?;
                }
                if self.is_stopped_within(MARK_INTERVAL.min(self.schedule.every)) {
                    return self.catch_up(&mut series);
                }
            }
        };
        let followed = follow();
        // If the cluster is lost, these are its last changes.
        followed.and(self.write(&mut series))
    }

    /// Continues the newest series, or begins one.
    fn open_series(&mut self) -> anyhow::Result<Series> {
        let catalog = Catalog::read(&self.place)?;
        let (now, mut continued) = (self.runtime.wait(source::header(&self.client))?, None);
        if let Some(newest) = catalog.entries().last() {
            let last =
                catalog.series(newest.series).filter(|entry| !entry.is_full()).max_by_key(|e| (e.revision(), e.time));
            let position = last.context("it has no changes").and_then(|last| Changes::read(&self.place, last));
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
                let options = GetOptions { limit: 1, revision: now.revision, ..GetOptions::default() };
                let first = self.runtime.wait(self.client.kv().get_with(KeyRange::All, options))?.kvs.pop();
                let position = Position {
                    cluster_id: now.cluster_id,
                    revision: now.revision,
                    witness_key: first.as_ref().map_or(source::ANY_KEY, |kv| kv.key.clone()),
                    witness_digest: digest(first.as_ref()),
                    ..Position::default()
                };
                (rand::random(), position)
            }
        };
        let options = WatchOptions { start_revision: position.revision + 1, ..WatchOptions::default() };
        let full = catalog.series(id).rfind(|entry| entry.is_full());
        Ok(Series {
            id,
            watcher: self.runtime.wait(self.client.watch().start(KeyRange::All, options))?,
            written_revision: position.revision,
            full: full.copied().filter(|full| catalog.span_of(full).to_revision >= position.revision),
            pending: Changes::after(position),
            pending_leases: BTreeMap::new(),
            pending_bytes: 0,
        })
    }

    /// Takes all events up to now, and marks the time.
    fn catch_up(&self, series: &mut Series) -> anyhow::Result<()> {
        let now = self.runtime.wait(source::header(&self.client))?;
        // After the answer, so that a restore to a time never has a later write.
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
                self.write(series)?;
            }
        }
        series.pending.marks.push(mark);
        Ok(())
    }

    /// Adds all of the events, or none.
    fn add(&self, series: &mut Series, events: Vec<Event>) -> anyhow::Result<()> {
        let unknown = source::leases_of(&events).filter(|id| !series.pending_leases.contains_key(id));
        for (id, ttl) in self.runtime.wait(source::granted_ttls(&self.client, unknown.collect()))? {
            series.pending_leases.insert(id, Lease { id, ttl, remaining_ttl: 0 });
        }
        let position = &mut series.pending.position;
        if let Some((last, kv)) = events.last().and_then(|last| Some((last, last.kv.as_ref()?))) {
            position.revision = kv.mod_revision;
            position.witness_key = kv.key.clone();
            position.witness_digest = digest((last.r#type() == EventType::Put).then_some(kv));
        }
        let bytes: usize = events.iter().map(Message::encoded_len).sum();
        position.bytes_since_full += bytes as u64;
        series.pending_bytes += bytes;
        series.pending.events.extend(events);
        Ok(())
    }

    /// Writes a file of changes. One without events still shows that nothing has changed until its time.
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
        let Position { auth_revision: saved_auth_revision, bytes_since_full, revision, .. } = series.pending.position;
        // Only a snapshot has the hashes of passwords.
        let auth_revision = self.runtime.wait(source::auth_revision(&self.client))?.unwrap_or_default();
        let is_due = series.full.is_none_or(|full| {
            Time::now().since(full.time) >= self.schedule.full_every
                || auth_revision != saved_auth_revision
                || bytes_since_full >= BYTES_BETWEEN_FULL_MIN.max(full.bytes / 2)
        });
        if !is_due {
            return Ok(());
        }
        let mut entry = Entry { time: Time::now(), series: series.id, content: Content::Full { revision }, bytes: 0 };
        let (runtime, client, place) = (self.runtime.clone(), self.client.clone(), self.place.clone());
        let (endpoints, cluster_id) = (self.endpoints.clone(), series.pending.position.cluster_id);
        let header = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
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
        self.full = Some(FullBackup { thread, auth_revision, bytes_since_full });
        Ok(())
    }

    /// Waits for the full backup that is under way.
    fn end_full(&mut self, series: &mut Series) -> anyhow::Result<()> {
        let Some(FullBackup { thread, auth_revision, bytes_since_full }) = self.full.take() else { return Ok(()) };
        let entry = thread.join().map_err(|_| anyhow!("its thread has panicked")).flatten();
        let entry = entry.context("the full backup has failed")?;
        eprintln!("{} saved the full backup {} ({})", Time::now(), entry.name(), size(entry.bytes));
        if entry.series == series.id {
            let position = &mut series.pending.position;
            position.auth_revision = auth_revision;
            position.bytes_since_full = position.bytes_since_full.saturating_sub(bytes_since_full);
            series.full = Some(entry);
        }
        Ok(())
    }

    fn delete_expired(&self) -> anyhow::Result<()> {
        let expired = Catalog::read(&self.place)?.expired(Time::now(), self.schedule.keep);
        expired.iter().try_for_each(|name| self.place.delete(name))
    }

    fn watch_signals(&self) -> anyhow::Result<mpsc::Receiver<()>> {
        let (sender, stop) = mpsc::channel();
        for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
            let (mut signals, sender) = (self.runtime.wait(async { signal(kind) })?, sender.clone());
            self.runtime.spawn(async move { while signals.recv().await.is_some() && sender.send(()).is_ok() {} });
        }
        Ok(stop)
    }

    fn is_stopped_within(&self, pause: Duration) -> bool {
        self.stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout)
    }

    fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        match error.downcast_ref::<ClientError>() {
            Some(cause) => self.reach.explain(cause.clone(), NEEDS_ROOT),
            None => error,
        }
    }
}

/// Why the cluster does not continue a series; `None` if it does.
async fn obstacle(client: &Client, position: &Position) -> Result<Option<&'static str>, ClientError> {
    const OTHER: Option<&str> = Some("it is of another cluster, or this one was restored since");
    let options = GetOptions { revision: position.revision, ..GetOptions::default() };
    match client.kv().get_with(KeyRange::Key(position.witness_key.clone()), options).await {
        Ok(answer) if answer.header.is_none_or(|header| header.cluster_id != position.cluster_id) => Ok(OTHER),
        Ok(answer) => Ok(OTHER.filter(|_| digest(answer.kvs.first()) != position.witness_digest)),
        Err(error) if source::is_compacted(&error) => Ok(Some("the changes since then are compacted")),
        Err(error) if source::says(&error, "future revision") => Ok(OTHER),
        Err(error) => Err(error),
    }
}
