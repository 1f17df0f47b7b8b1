//! `daymark backup run`: the loop that backs up a running cluster to a directory or bucket (a [`Place`]).
//!
//! The [`Recorder`] watches all keys, and writes the events to a new file at regular intervals. Such a file is called a
//! file of changes. From time to time the recorder also saves a full backup, which is a snapshot. A separate thread
//! saves the snapshot, so that the watch continues without a gap. The files that belong to one unbroken history of
//! revisions are called a series. Each tenant of the cluster gets a further recorder, see `tenants.rs`. No watch
//! reports users and roles, so `users.rs` saves them whenever their version changes.

mod audit;
mod cutover;
mod expiry;
mod follower;
mod full;
mod tenants;
mod users;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use daymark_admin::source::{self, is_auth_enabled};
use daymark_admin::{Access, Context, ErrorKind, Result, fail, require};
use daymark_api::mvccpb;
use daymark_client::history::{Fingerprint, Hash, History, Verdict};
use daymark_client::watch::{Update, WatchOptions, Watcher};
use daymark_client::{Client, ClientError, KeyRange};
use daymark_state::snapshot_writer::Lease;
use prost::Message;
use tokio::runtime::Handle;

use self::audit::Audit;
use self::follower::End;
use self::full::{FullBackup, Need};
use self::tenants::Tenants;
use self::users::UserSaver;
use crate::error::OrFail;
use crate::event::{Event, RecorderEvent};
use crate::files::catalog::{Catalog, Content, Entry, SeriesNumber};
use crate::files::changes::{Changes, Mark, Position};
use crate::files::encryption::Unreadable;
use crate::files::place::Place;
use crate::files::users::UNRECORDED;
use crate::location::Location;
use crate::time::Time;

/// How often the recorder notes the cluster's revision with the time (a `Mark`). This is the precision of a restore to
/// a time.
const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// Once the buffered events reach this size, they are written before the interval has ended. This bounds the memory.
const FILE_BYTES_MAX: usize = 32 << 20;
/// The maximum size of the events that are buffered while writes to the place fail. Later events are fetched from the
/// cluster's history once writes succeed again.
const PENDING_BYTES_MAX: usize = 512 << 20;
/// How long a watch may stay silent although it has not reached the cluster's revision.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The longest pause after a failure.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The recorder lists the place after this many files of changes, to see whether they can still be restored.
const FILES_BETWEEN_LISTS: u32 = 5;
/// How long a recorder that was told to stop waits for the full backup and the users that a restore needs.
const LAST_FULL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a run tries to end with a mark whose users it has saved.
const LAST_MARKS_MAX: usize = 5;

/// The error message for a run that ends before it has saved all changes.
pub const INCOMPLETE: &str = "the last changes may be missing from the backup";

/// When files are written and deleted.
#[derive(Copy, Clone, Debug)]
#[non_exhaustive]
pub struct Schedule {
    /// The interval between files of changes.
    pub every: Duration,
    /// The longest interval between full backups.
    pub full_every: Duration,
    /// How far back a restore must be possible. Files that are not needed for that are deleted.
    pub keep: Duration,
}

impl Schedule {
    /// Fails if one of the intervals is zero.
    pub fn new(every: Duration, full_every: Duration, keep: Duration) -> Result<Self> {
        require!(
            !every.is_zero() && !full_every.is_zero(),
            InvalidArgument,
            "--every and --full-every must be above 0"
        );
        Ok(Self { every, full_every, keep })
    }
}

/// The time up to which a restore is possible. The running recorder keeps it up to date.
#[derive(Clone, Debug)]
pub struct Success {
    own_secs: Arc<AtomicI64>,
    tenants_secs: Arc<AtomicI64>,
    audit: Arc<Audit>,
}

impl Success {
    /// In seconds since 1970, for the store that is furthest behind. 0 if a restore of the newest state would fail.
    pub fn unix_secs(&self) -> i64 {
        if !self.audit.has_passed.load(Ordering::Relaxed) {
            return 0;
        }
        self.own_secs.load(Ordering::Relaxed).min(self.tenants_secs.load(Ordering::Relaxed))
    }
}

/// The connection to a cluster, from which recorders are made.
#[derive(Clone)]
struct Source {
    runtime: Handle,
    endpoints: Vec<String>,
    client: Client,
    schedule: Schedule,
    audit: Arc<Audit>,
}

/// How many bytes of events a recorder holds: see [`FILE_BYTES_MAX`] and [`PENDING_BYTES_MAX`].
#[derive(Copy, Clone)]
struct Bounds {
    file_bytes_max: usize,
    pending_bytes_max: usize,
}

/// Backs up one cluster, or one of its tenants, to one directory or bucket.
pub struct Recorder {
    runtime: Handle,
    endpoints: Vec<String>,
    /// Empty unless this recorder is that of a tenant, in the backup of a whole cluster.
    tenant_name: String,
    includes_tenants: bool,
    /// The backups of the cluster's tenants, if this recorder has to keep them.
    tenants: Option<Tenants>,
    /// Up to when all tenants can be restored, in seconds since 1970. `i64::MAX` if there are none.
    tenants_saved_secs: Arc<AtomicI64>,
    bounds: Bounds,
    client: Client,
    history: History,
    place: Place,
    schedule: Schedule,
    /// Up to when a restore is possible, in seconds since 1970.
    last_success: Arc<AtomicI64>,
    audit: Arc<Audit>,
    /// Tells the thread of `audit` about each new file of a continuous run.
    auditor: Option<mpsc::SyncSender<()>>,
    /// Receives the order to stop.
    stop: mpsc::Receiver<()>,
    /// Whether that order has arrived. The channel delivers it only once, but it also has to end the retries.
    is_stopped: bool,
    full: Option<FullBackup>,
    /// Deletes expired files, which takes minutes in an object store.
    expiry: Option<JoinHandle<()>>,
    /// The name of the last file of changes of this run, and its position. An encrypted file shows only a part of that.
    last_written: RefCell<Option<(String, Position)>>,
}

/// The series that is being recorded: its watch, and the changes that are not written yet.
struct Series {
    id: u32,
    /// The number of the series, until it is written to the place.
    unwritten_number: Option<u64>,
    watcher: Watcher,
    /// The epoch of `watcher` in which the cluster was last seen to have the history of the series.
    checked_epoch: Option<u64>,
    /// Events that `watcher` has returned, and that are not in `pending` yet.
    received: Vec<mvccpb::Event>,
    /// The state after the pending changes.
    fingerprint: Fingerprint,
    /// The last revision that has been written to the place.
    written_revision: i64,
    /// The changes that have arrived after `written_revision`.
    pending: Changes,
    pending_leases: BTreeMap<i64, Lease>,
    /// The leases whose TTL was read since the last mark. Later, the same id may belong to a new lease.
    asked_leases: BTreeSet<i64>,
    pending_bytes: usize,
    /// When a write has last failed.
    failed_at: Option<Instant>,
    /// The newest full backup that the changes continue.
    full: Option<Entry>,
    users: UserSaver,
    /// Whether users or settings have changed since the last file of changes.
    has_new_access: bool,
}

impl Series {
    /// Notes the auth version of a new mark.
    fn note_users(&mut self, version: u64) {
        let position = &mut self.pending.position;
        self.has_new_access |= position.marked_auth_version != version;
        position.marked_auth_version = version;
        position.next_auth_version = version;
    }

    /// The auth version of the last mark.
    fn auth_version(&self) -> u64 {
        self.pending.position.marked_auth_version
    }
}

impl Recorder {
    /// Creates a recorder for the cluster with all its tenants, or for the one tenant that `access` names. Creates a
    /// missing directory. Fails if `to` cannot be listed.
    pub fn new(access: &Access, to: &Location, schedule: Schedule) -> Result<Self> {
        let place = to.place()?;
        place.create()?;
        let client = to.runtime.block_on(async { source::connect(access.config.clone(), access.caller()) })?;
        let source = Source {
            runtime: to.runtime.clone(),
            endpoints: access.config.endpoints.clone(),
            client,
            schedule,
            audit: Arc::default(),
        };
        Ok(Self { includes_tenants: access.tenant.is_none(), ..Self::with(source, place)? })
    }

    /// Does not record the changes of tenants. Only the full backups then have them.
    pub fn exclude_tenants(&mut self) {
        self.includes_tenants = false;
    }

    fn with(Source { runtime, endpoints, client, schedule, audit }: Source, place: Place) -> Result<Self> {
        let catalog = Catalog::read(&place)?;
        let newest_first = catalog.series_in_order().into_iter().rev().flat_map(|id| catalog.series(id).rev());
        place.check_stays_encrypted(newest_first.map(|entry| (entry.name(), entry.bytes)))?;
        let last_success = Arc::new(AtomicI64::new(restorable_secs(&catalog)));
        Ok(Self {
            runtime,
            endpoints,
            tenant_name: String::new(),
            includes_tenants: false,
            tenants: None,
            tenants_saved_secs: Arc::new(AtomicI64::new(i64::MAX)),
            bounds: Bounds { file_bytes_max: FILE_BYTES_MAX, pending_bytes_max: PENDING_BYTES_MAX },
            history: client.history(KeyRange::All),
            client,
            place,
            schedule,
            last_success,
            audit,
            auditor: None,
            stop: mpsc::channel().1,
            is_stopped: false,
            full: None,
            expiry: None,
            last_written: RefCell::default(),
        })
    }

    /// Starts the backups of the tenants, if they are included. `is_once` says which kind of run follows.
    fn start_tenants(&mut self, is_once: bool) -> Result<()> {
        if !self.includes_tenants {
            return Ok(());
        }
        let (runtime, client) = (self.runtime.clone(), self.client.clone());
        let cluster = Source {
            runtime,
            endpoints: self.endpoints.clone(),
            client,
            schedule: self.schedule,
            audit: self.audit.clone(),
        };
        self.tenants = Some(Tenants::start(cluster, self.place.clone(), self.tenants_saved_secs.clone(), !is_once)?);
        Ok(())
    }

    /// Makes all further calls go to the tenant `name` of `cluster`.
    fn select(&mut self, cluster: &Source, name: &str) -> Result<(), ClientError> {
        self.client = users::in_tenant(&cluster.client, name)?;
        (self.history, self.tenant_name) = (self.client.history(KeyRange::All), name.to_owned());
        Ok(())
    }

    /// Returns the time up to which a restore is possible. Once the series has a full backup, the recorder updates the
    /// value after each file of changes.
    pub fn last_success(&self) -> Success {
        Success {
            own_secs: self.last_success.clone(),
            tenants_secs: self.tenants_saved_secs.clone(),
            audit: self.audit.clone(),
        }
    }

    /// Makes one pass: saves the changes since the last run, makes a full backup if one is due, and
    /// deletes expired files.
    pub fn run_once(mut self) -> Result<()> {
        self.save_once().inspect_err(|error| cutover::note(&self, error))
    }

    fn save_once(&mut self) -> Result<()> {
        self.start_tenants(true)?;
        // Delete expired files first, because the place may be full. A failure must not keep the changes from being
        // saved, so only the second attempt, at the end, can fail the run.
        expiry::try_to_delete(&self.place, self.schedule.keep, None);
        let mut series = self.open_series()?;
        let fetched = self.fetch_once(&mut series);
        let fetched = fetched.and(self.finish_users(&mut series, None));
        // Write even after a failure: if the cluster is lost, these are its last changes.
        let written = fetched.and(self.write(&mut series));
        written.and(self.end_tenants(Some(&mut series), End::Complete))?;
        self.audit.has_passed.store(true, Ordering::Relaxed);
        let tenants = self.tenants.as_ref().and_then(Tenants::keys);
        self.report(RecorderEvent::Saved {
            revision: series.written_revision,
            location: self.place.to_string(),
            tenants: tenants.as_ref().map_or(0, BTreeSet::len),
        });
        expiry::delete(&self.place, self.schedule.keep, tenants.as_ref())
    }

    /// Fetches the changes since the last run, and makes a full backup if one is due. The caller writes the changes
    /// that are still pending afterwards.
    fn fetch_once(&mut self, series: &mut Series) -> Result<()> {
        self.catch_up(series, true)?;
        // A full backup takes long, and the run may be killed meanwhile.
        if !series.pending.events.is_empty() {
            self.write_or_keep(series)?;
        }
        self.begin_full_if_due(series)?;
        if self.full.is_none() {
            return Ok(());
        }
        let full = self.end_full(series);
        full.and(self.catch_up(series, true))
    }

    /// Records until `stop` receives a message or loses its sender. Until then, the recorder retries after any failure of
    /// the cluster or the place. Fails if the last changes cannot be saved. It does not wait for the threads of an expiry,
    /// or of a full backup that no restore needs.
    pub fn run(mut self, stop: mpsc::Receiver<()>) -> Result<()> {
        self.stop = stop;
        self.start_tenants(false)?;
        self.auditor = Some(self.audit.clone().start(self.place.clone(), self.schedule.every)?);
        self.report(RecorderEvent::Started { location: self.place.to_string() });
        self.begin_expiry();
        let mut series = None;
        let outcome = loop {
            let Err(error) = self.resume(&mut series) else { break Ok(()) };
            self.tenants.iter().for_each(Tenants::note_failure);
            cutover::note(&self, &error);
            if self.is_stopped_within(Duration::ZERO) {
                break Err(error);
            }
            self.report(RecorderEvent::Interrupted(error.clone()));
            if self.is_stopped_within(self.schedule.every.min(RETRY_PAUSE_MAX)) {
                let written = series.as_mut().map_or(Ok(()), |series| self.write(series));
                break written.and(Err(error));
            }
        };
        if let Some(full) = &self.full {
            // If this fails, the next expiry deletes it.
            let _ = self.place.delete(&format!("{}.part", full.entry.name()));
        }
        let tenants = self.end_tenants(series.as_mut(), End::By(Instant::now() + LAST_FULL_TIMEOUT));
        // The end may have written another file.
        let outcome = outcome.inspect_err(|error| cutover::note(&self, error));
        outcome.map_err(|error| error.context(INCOMPLETE).with_kind(ErrorKind::Incomplete)).and(tenants)
    }

    /// Saves the last changes of the tenants, and then a file of `series` that says how far they are saved.
    fn end_tenants(&self, series: Option<&mut Series>, end: End) -> Result<()> {
        let Some(tenants) = self.tenants.as_ref().filter(|tenants| tenants.may_have_any()) else { return Ok(()) };
        let ended = tenants.end(end);
        let Some(series) = series else { return ended };
        // The tenants may have taken long, and a cluster without authentication would open their later keys.
        let ended = ended.and_then(|()| {
            if is_auth_enabled(series.auth_version()) || !is_auth_enabled(self.auth_version()?) {
                return Ok(());
            }
            self.catch_up(series, true)?;
            self.finish_users(series, end.deadline())
        });
        ended.and(self.write_file(series))
    }

    /// Records until the order to stop or a failure. `current` holds the series from one attempt to the next.
    fn resume(&mut self, current: &mut Option<Series>) -> Result<()> {
        self.recover(current)?;
        current.as_mut().map_or(Ok(()), |series| self.record(series))
    }

    /// Leaves a series with a working watch in `current`. The series is replaced only after its pending changes are
    /// written, because the cluster may have lost or compacted them.
    fn recover(&mut self, current: &mut Option<Series>) -> Result<()> {
        if let Some(series) = current
            && let Err(error) = self.write(series).and_then(|()| series.users.write(self))
        {
            // The place may be full.
            self.begin_expiry();
            if series.pending_bytes >= self.bounds.pending_bytes_max || self.obstacle_to(series)?.is_some() {
                return Err(error);
            }
            // Collect more changes in memory. The old watch may have ended, or returned events that were not added.
            series.watcher = self.watch_after(series.fingerprint.revision)?;
            (series.checked_epoch, series.received) = (None, Vec::new());
            return Ok(());
        }
        *current = None;
        *current = Some(self.open_series()?);
        Ok(())
    }

    fn record(&mut self, series: &mut Series) -> Result<()> {
        let mut follow = || {
            let (mut written_at, mut files) = (None::<Instant>, 0_u32);
            let mut known_losses = self.audit.losses.load(Ordering::Relaxed);
            loop {
                let has_full_ended = self.full.as_ref().is_some_and(|full| full.thread.is_finished());
                // Tenants save their keys on their own, and those must not be restored with outdated users of the cluster.
                let is_urgent = series.has_new_access && series.failed_at.is_none();
                let is_due =
                    has_full_ended || is_urgent || written_at.is_none_or(|at| at.elapsed() >= self.schedule.every);
                self.catch_up(series, is_due)?;
                if is_due {
                    written_at = Some(Instant::now());
                    // Neither failure stops the changes, which continue the older backups.
                    let upkeep = match has_full_ended {
                        true => self.end_full(series),
                        false => self.begin_full_if_due(series),
                    };
                    if let Err(error) = upkeep {
                        self.report(RecorderEvent::UpkeepFailed(error));
                    }
                    self.write_or_keep(series)?;
                    if has_full_ended || series.failed_at.is_some() {
                        self.begin_expiry();
                    }
                    files = (files + 1) % FILES_BETWEEN_LISTS;
                    let losses = self.audit.losses.load(Ordering::Relaxed);
                    if (files == 0 || losses != known_losses) && series.failed_at.is_none() {
                        known_losses = losses;
                        self.check_place(series);
                    }
                }
                if self.is_stopped_within(MARK_INTERVAL.min(self.schedule.every)) {
                    self.catch_up(series, true)?;
                    return self.finish(series);
                }
            }
        };
        let followed = follow();
        // If the cluster is lost, these are its last changes.
        followed.and(self.write(series))
    }

    /// After the order to stop, saves the full backup and the users that a restore needs. Fails if that takes too long.
    fn finish(&mut self, series: &mut Series) -> Result<()> {
        self.write(series)?;
        self.check_place(series);
        let deadline = Instant::now() + LAST_FULL_TIMEOUT;
        let lack = "this series cannot be restored";
        while series.full.is_none() {
            self.begin_full_if_due(series)?;
            let has_ended = Instant::now() < deadline && self.wait_for_full(Some(deadline));
            require!(has_ended, Incomplete, "it was stopped before the end of a full backup, so {lack}");
            self.end_full(series).context(lack)?;
            self.catch_up(series, true)?;
        }
        self.finish_users(series, Some(deadline))
    }

    /// Waits until the users of the last mark are saved. If they have changed again meanwhile, that takes a new mark.
    fn finish_users(&self, series: &mut Series, deadline: Option<Instant>) -> Result<()> {
        for _ in 0..LAST_MARKS_MAX {
            let marked = series.auth_version();
            series.users.finish(self, marked, deadline)?;
            if series.users.is_saved(marked) {
                return Ok(());
            }
            self.catch_up(series, true)?;
        }
        fail!(Incomplete, "users and roles change faster than they can be read")
    }

    /// Makes a full backup due if the files of `series` are truncated or gone, for example with their volume. The
    /// pending changes must have been written.
    fn check_place(&self, series: &mut Series) {
        let catalog = match Catalog::read(&self.place) {
            Ok(catalog) => catalog,
            Err(error) => return self.report(RecorderEvent::UpkeepFailed(error)),
        };
        if let Err(error) = series.users.note_files(&self.place, &catalog, series.auth_version()) {
            self.report(RecorderEvent::UpkeepFailed(error));
        }
        if catalog.number_of(series.id).is_none() {
            series.unwritten_number = Some(catalog.next_number());
        }
        // A restore takes the version of the users from the last file, which an idle tenant does not follow with another.
        let is_damaged = |last: &Entry| match Position::try_read(&self.place, last) {
            Ok(position) => position.revision != last.revision(),
            Err(error) => matches!(error, Unreadable::Damaged(_)),
        };
        let sizes = &mut series.pending.position.sizes;
        let full = self.full_leading_to(&catalog, series.id, series.written_revision, sizes);
        if series.full.is_some()
            && (full.is_none() || self.place.is_inner() && catalog.last_changes(series.id).is_some_and(is_damaged))
        {
            self.report(RecorderEvent::FilesLost { location: self.place.to_string() });
            series.full = None;
            self.last_success.store(restorable_secs(&catalog), Ordering::Relaxed);
        }
    }

    /// Continues the newest series, or begins one.
    fn open_series(&mut self) -> Result<Series> {
        let catalog = Catalog::read(&self.place)?;
        if let Some(entry) = catalog.entries().last().filter(|entry| catalog.is_future(entry.time)) {
            self.place.progress.report(Event::FileInFuture { name: entry.name() });
        }
        let mut continued = None;
        if let Some(&id) = catalog.series_in_order().last() {
            let mut last = catalog
                .last_changes(id)
                .or_fail(ErrorKind::FailedPrecondition, "it has no changes")
                .and_then(|last| self.end_of(last));
            let obstacle = match &mut last {
                Ok((fingerprint, _)) if self.place.encrypts() && fingerprint.samples.is_empty() => {
                    self.obstacle_without_samples(fingerprint)?
                }
                Ok((fingerprint, _)) => self.obstacle(fingerprint)?,
                Err(error) => Some(error.to_string()),
            };
            let mut users = UserSaver::new(id);
            let obstacle = match (obstacle, &last) {
                (None, Ok((_, position))) => {
                    users.note_files(&self.place, &catalog, position.marked_auth_version)?;
                    users.obstacle(self, position)?
                }
                (obstacle, _) => obstacle,
            };
            match obstacle {
                Some(why) => self.report(RecorderEvent::SeriesEnded { series: id, reason: why }),
                None => continued = Some((id, last?, users)),
            }
        }
        let (id, (fingerprint, mut position), users) = match continued {
            Some(continued) => continued,
            None => {
                self.check_not_handed_over()?;
                let (id, fingerprint) = (rand::random(), self.runtime.block_on(self.history.fingerprint(0))?);
                self.report(RecorderEvent::SeriesBegan { series: id, revision: fingerprint.revision });
                let mut position = Position::default();
                position.is_cluster_protected = self.auth_version()? == UNRECORDED && self.needs_login()?;
                (id, (fingerprint, position), UserSaver::new(id))
            }
        };
        position.set_fingerprint(&fingerprint);
        if position.marked_auth_version == UNRECORDED {
            position.marked_auth_version = position.full_auth_version;
        }
        let full = self.full_leading_to(&catalog, id, position.revision, &mut position.sizes);
        Ok(Series {
            id,
            unwritten_number: catalog.number_of(id).is_none().then(|| catalog.next_number()),
            watcher: self.watch_after(position.revision)?,
            checked_epoch: None,
            received: Vec::new(),
            fingerprint,
            written_revision: position.revision,
            // A full backup that is dated in the future would not become due again.
            full: full.filter(|full| !catalog.is_future(full.time)),
            pending: Changes::after(position),
            pending_leases: BTreeMap::new(),
            asked_leases: BTreeSet::new(),
            pending_bytes: 0,
            failed_at: None,
            users,
            has_new_access: false,
        })
    }

    /// Where the file of changes `last` ends. An error says why its series cannot be continued.
    fn end_of(&self, last: &Entry) -> Result<(Fingerprint, Position)> {
        self.place.check_same_keys(&last.name())?;
        let known =
            self.last_written.borrow().clone().filter(|(name, _)| self.place.encrypts() && *name == last.name());
        // This fails if the file is truncated, so its listed size is the right one.
        let stored = Position::read(&self.place, last)?;
        let mut position = known.map_or(stored, |(_, position)| position);
        position.sizes.add_changes(last);
        let lack = match self.place.encrypts() {
            true => "it is encrypted, and has no hash of all keys to recognise the cluster by",
            false => "another version of Daymark has written it",
        };
        Ok((position.fingerprint().or_fail(ErrorKind::FailedPrecondition, lack)?, position))
    }

    /// Like [`Self::obstacle`] for the fingerprint in a note, which gets samples again. Its hash is the only evidence,
    /// so a cluster that cannot compute the hash counts as another one.
    fn obstacle_without_samples(&self, fingerprint: &mut Fingerprint) -> Result<Option<String>, ClientError> {
        if let Some(why) = self.obstacle(fingerprint)? {
            return Ok(Some(why));
        }
        match self.runtime.block_on(self.history.fingerprint(fingerprint.revision)) {
            Ok(found) if found.summary == fingerprint.summary => *fingerprint = found,
            Ok(_) | Err(ClientError::TimedOut(_)) => {
                return Ok(Some("the cluster does not confirm its hash".to_owned()));
            }
            Err(error) => return Err(error),
        }
        Ok(None)
    }

    /// Returns why the backup cannot continue from `fingerprint` with this cluster, or `None` if it can.
    fn obstacle(&self, fingerprint: &Fingerprint) -> Result<Option<String>, ClientError> {
        Ok(match self.runtime.block_on(self.history.check(fingerprint))? {
            Verdict::Same => None,
            Verdict::Compacted { .. } => Some("the changes since then are compacted".to_owned()),
            Verdict::Replaced(how) => Some(format!("it is of another cluster, or this one was restored since ({how})")),
        })
    }

    /// Like [`Self::obstacle`], for the keys and the users of `series`.
    fn obstacle_to(&self, series: &Series) -> Result<Option<String>> {
        match self.obstacle(&series.fingerprint)? {
            None => series.users.obstacle(self, &series.pending.position),
            obstacle => Ok(obstacle),
        }
    }

    fn watch_after(&self, revision: i64) -> Result<Watcher, ClientError> {
        let options = WatchOptions { start_revision: revision + 1, ..WatchOptions::default() };
        self.runtime.block_on(self.client.watch().start(KeyRange::All, options))
    }

    /// Receives all events up to the cluster's current revision, and records that revision with the current time.
    /// `ends_file` says that a file follows, which should have a summary of all keys.
    fn catch_up(&self, series: &mut Series, ends_file: bool) -> Result<()> {
        let now = self.runtime.block_on(source::header(&self.client))?;
        let is_same = now.cluster_id == series.fingerprint.cluster_id && now.revision >= series.fingerprint.revision;
        require!(is_same, Conflict, "the endpoints lead to another cluster now");
        let auth_version = self.auth_version()?;
        let older = users::if_older(auth_version, series.auth_version());
        if let Some(why) = older.or(self.if_newly_protected(auth_version, &series.pending.position)?) {
            fail!(Conflict, "the series {:08x} ends: {why}", series.id);
        }
        let auth_version = series.users.follow(self, auth_version);
        series.pending.position.next_auth_version = auth_version;
        // The time is taken after the answer, so that a restore to a time never includes a later write.
        let mark = Mark { unix_millis: Time::now().0, revision: now.revision, auth_version };
        if let Some(Err(error)) = self.tenants.as_ref().map(Tenants::follow) {
            self.report(RecorderEvent::TenantsUnlisted(error.into()));
        }
        self.receive_up_to(series, now.revision)?;
        // Daymark's hash is cheap. It is kept current, because the cluster may be lost before the next file.
        let mut summarized = series.fingerprint.clone();
        if (ends_file || summarized.summary.is_some_and(|it| matches!(it.hash, Some(Hash::Keyspace(_)))))
            && let Err(error) = self.runtime.block_on(self.history.summarize(&mut summarized))
        {
            self.report(RecorderEvent::HashMissing { revision: summarized.revision, error: error.into() });
        }
        // Mark and summary are of this history only if the stream has lasted, which even an idle watch must show.
        self.receive(series, Duration::ZERO)?;
        series.fingerprint = summarized;
        series.note_users(auth_version);
        // The last events before a cutover are saved, but no later time.
        self.check_not_handed_over()?;
        series.pending.marks.push(mark);
        series.asked_leases.clear();
        Ok(())
    }

    /// Passes for the tenants of a cluster, because the roster says which of them have moved.
    fn check_not_handed_over(&self) -> Result<()> {
        if !self.tenant_name.is_empty() {
            return Ok(());
        }
        self.runtime.block_on(source::check_not_handed_over(&self.client))
    }

    /// Adds the events up to `revision` to the pending changes. Later ones wait, because the users or the settings may
    /// have changed before them.
    fn receive_up_to(&self, series: &mut Series, revision: i64) -> Result<()> {
        while series.fingerprint.revision < revision {
            if series.received.is_empty() {
                require!(self.receive(series, SILENCE_MAX)?, Unavailable, "the cluster sends no events");
            }
            let is_wanted = |event: &mvccpb::Event| event.kv.as_ref().is_none_or(|kv| kv.mod_revision <= revision);
            // Revisions without an event, as after a restore, must not stop the loop.
            let wanted = Some(series.received.partition_point(is_wanted)).filter(|count| *count > 0);
            let later = series.received.split_off(wanted.unwrap_or(series.received.len()));
            let events = std::mem::replace(&mut series.received, later);
            self.add(series, events)?;
            if series.pending_bytes >= self.bounds.file_bytes_max {
                self.write_or_keep(series)?;
            }
        }
        Ok(())
    }

    /// Waits up to `limit` for the watch, and returns whether it has answered. Fails if the watch has moved to a stream
    /// of another history.
    fn receive(&self, series: &mut Series, limit: Duration) -> Result<bool> {
        let update = self.runtime.block_on(async { tokio::time::timeout(limit, series.watcher.next()).await }).ok();
        let update = update.transpose()?;
        if series.checked_epoch != Some(series.watcher.epoch()) {
            // The users were compared just before the first stream began.
            let obstacle = match series.checked_epoch {
                None => self.obstacle(&series.fingerprint)?,
                Some(_) => self.obstacle_to(series)?,
            };
            if let Some(why) = obstacle {
                fail!(Conflict, "the series {:08x} ends: {why}", series.id);
            }
            series.checked_epoch = Some(series.watcher.epoch());
        }
        let has_answered = update.is_some();
        if let Some(Some(Update::Events(events))) = update {
            series.received.extend(events);
        }
        Ok(has_answered)
    }

    /// Adds `events` and the TTLs of their leases to the pending changes. After an error, none of the events is added.
    fn add(&self, series: &mut Series, events: Vec<mvccpb::Event>) -> Result<()> {
        let unknown = source::leases_of(&events).filter(|id| !series.asked_leases.contains(id));
        for (id, ttl) in self.runtime.block_on(source::granted_ttls(&self.client, unknown.collect()))? {
            let lease = series.pending_leases.entry(id).or_insert(Lease { id, ttl, remaining_ttl: 0 });
            lease.ttl = if ttl > 0 { ttl } else { lease.ttl };
            series.asked_leases.insert(id);
        }
        series.fingerprint.advance(&events);
        let bytes: usize = events.iter().map(Message::encoded_len).sum();
        series.pending.position.bytes_since_full += bytes as u64;
        series.pending_bytes += bytes;
        series.pending.events.extend(events);
        Ok(())
    }

    /// Writes the pending changes. If that fails, keeps them in memory for a later attempt, because the cluster may
    /// compact them meanwhile. Returns the error only if the buffer is full.
    fn write_or_keep(&self, series: &mut Series) -> Result<()> {
        if series.pending_bytes >= self.bounds.pending_bytes_max {
            return self.write(series);
        }
        if series.failed_at.is_none_or(|at| at.elapsed() >= RETRY_PAUSE_MAX.min(self.schedule.every)) {
            let failure = self.write(series).err();
            series.failed_at = failure.is_some().then(Instant::now);
            if let Some(error) = failure {
                self.report(RecorderEvent::WriteDelayed(error));
            }
        }
        Ok(())
    }

    /// Writes a file of changes. A file without events is useful, too: it shows that nothing has changed.
    fn write(&self, series: &mut Series) -> Result<()> {
        if series.pending.marks.is_empty() && series.pending.events.is_empty() {
            return Ok(());
        }
        self.write_file(series)
    }

    fn write_file(&self, series: &mut Series) -> Result<()> {
        // Before the marks that need them. `UserSaver::follow` reports a failure, which must not hold back the keys.
        let _ = series.users.write(self);
        let is_restorable = series.full.is_some() && series.users.is_saved(series.auth_version());
        let pending = &mut series.pending;
        if let Some(number) = series.unwritten_number {
            let name = SeriesNumber { time: Time::now(), series: series.id, number }.name();
            self.place.write(&name, |write| Ok(write(b"\n", 0)?))?;
            series.unwritten_number = None;
        }
        pending.position.set_fingerprint(&series.fingerprint);
        pending.position.tenant_name.clone_from(&self.tenant_name);
        let roster = self.tenants.as_ref().and_then(Tenants::roster);
        // Until this run has looked at the tenants, they are as old as in its predecessor.
        let earlier =
            pending.position.tenants_saved_secs.filter(|_| roster.iter().any(|it| it.at(None).next().is_some()));
        let tenants_saved_secs = self.tenants_saved_secs.load(Ordering::Relaxed);
        pending.position.tenants_saved_secs = Some(tenants_saved_secs).filter(|secs| *secs < i64::MAX).or(earlier);
        pending.set_roster(roster);
        if self.tenants.is_some() {
            // The roster says how far each tenant is saved.
            self.place.bundles().flush()?;
        }
        pending.leases = series.pending_leases.values().cloned().collect();
        let content = Content::Changes { after: series.written_revision, last: pending.position.revision };
        let (entry, bytes) = (Entry { time: Time::now(), series: series.id, content, bytes: 0 }, pending.pack()?);
        let note = pending.position.to_note(bytes.len() as u64);
        let bytes = self.place.write_with_note(&entry.name(), &note, |write| Ok(write(&bytes, 0)?))?;
        self.tenants.iter().for_each(Tenants::note_written);
        self.last_written.replace(Some((entry.name(), pending.position.clone())));
        if let Some(mark) = pending.marks.last().filter(|_| is_restorable) {
            self.last_success.store(mark.unix_millis / 1000, Ordering::Relaxed);
        }
        pending.position.sizes.add_changes(&Entry { bytes, ..entry });
        *pending = Changes::after(pending.position.clone());
        (series.written_revision, series.pending_bytes, series.failed_at) = (entry.revision(), 0, None);
        series.has_new_access = false;
        if let Some(auditor) = &self.auditor {
            // It may know of a new file already.
            let _ = auditor.try_send(());
        }
        series.pending_leases.clear();
        series.asked_leases.clear();
        Ok(())
    }

    fn auth_version(&self) -> Result<u64, ClientError> {
        Ok(self.runtime.block_on(source::auth_version(&self.client))?.unwrap_or(UNRECORDED))
    }

    fn begin_expiry(&mut self) {
        // The recorder of the cluster does this for its tenants.
        if self.tenant_name.is_empty() && self.expiry.as_ref().is_none_or(JoinHandle::is_finished) {
            let (place, keep) = (self.place.clone(), self.schedule.keep);
            let tenants = self.tenants.as_ref().and_then(Tenants::keys);
            self.expiry = Some(std::thread::spawn(move || expiry::try_to_delete(&place, keep, tenants.as_ref())));
        }
    }

    fn report(&self, event: RecorderEvent) {
        let tenant = Some(self.tenant_name.clone()).filter(|name| !name.is_empty());
        self.place.progress.report(Event::Recorder { tenant, event });
    }

    /// Waits up to `pause` for the order to stop. Returns immediately if it has arrived before.
    fn is_stopped_within(&mut self, pause: Duration) -> bool {
        self.is_stopped = self.is_stopped || self.stop.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
        self.is_stopped
    }
}

/// The value of the metric, by the names of the files.
fn restorable_secs(catalog: &Catalog) -> i64 {
    catalog.restorable_until().map_or(0, |time| time.0 / 1000)
}
