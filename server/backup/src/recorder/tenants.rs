//! Keeps a series for each tenant of the cluster that `daymark backup run` backs up.
//!
//! The cluster's recorder lists the tenants once a second, through [`Tenants`]. Two calls show which were created,
//! renamed or deleted, and the revision and the auth version of each. A [`Scheduler`] on its own thread then runs a step
//! for each tenant that has work. Steps and full backups are bounded in number, and no tenant
//! waits for a slow one to end.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use daymark_admin::source;
use daymark_admin::{Error, ErrorKind, Progress, Result, require};
use daymark_api::daymark::v1::{ListedTenant, Tenant, TenantSettings};
use daymark_client::ClientError;
use daymark_state::published::tenancy::is_unfinished;
use parking_lot::Mutex;

use super::follower::{End, Follower, Standing, Step, add_mark};
use super::{Need, PENDING_BYTES_MAX, RETRY_PAUSE_MAX, Source, users};
use crate::error::OrFail;
use crate::event::{Event, RecorderEvent};
use crate::files::changes::Mark;
use crate::files::place::Place;
use crate::files::roster::{DirectoryRecord, Roster, TenantKey, TenantRecord};
use crate::time::Time;

/// Steps at the same time. Most of a step is waiting, for the cluster or the place.
const STEPS_MAX: usize = 32;
/// Full backups of tenants at the same time. A member serves four snapshots, and the cluster's own is one of them.
const FULL_BACKUPS_MAX: usize = 2;
/// With more tenants than this, their files of changes go into bundles.
const UNBUNDLED_MAX: usize = 8;
/// Between two bundles lies at least this part of an interval.
const BUNDLE_PAUSE_PARTS: u32 = 4;
/// The pause if users or settings have changed. It lets the changes of many tenants share a bundle.
const URGENT_BUNDLE_PAUSE: Duration = Duration::from_millis(500);
/// etcd has no tenants, but is asked again after this time, because Daymark may take it over.
const UNKNOWN_PAUSE: Duration = Duration::from_secs(10);
/// The failures of one tenant are reported once in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// At its end, a run waits this long for a member that has just started to open its tenants.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);

/// The backups of the tenants, as the recorder of the cluster sees them.
pub(super) struct Tenants {
    progress: Progress<Event>,
    cluster: Source,
    shared: Arc<Shared>,
    messages: mpsc::Sender<Message>,
    /// When the cluster has last answered that it knows no tenants.
    unknown_at: Cell<Option<Instant>>,
    /// If the last list has failed, when such a failure was last reported.
    failed_at: Cell<Option<Instant>>,
}

struct Shared {
    ledger: Mutex<Ledger>,
    /// Up to when all tenants can be restored, in seconds since 1970. `i64::MAX` if there are none.
    saved_secs: Arc<AtomicI64>,
}

/// The roster of the next file.
#[derive(Default)]
struct Ledger {
    /// The times of the first list since the last file, and of the last list. `None` if tenants are unknown.
    times: Option<(Option<i64>, i64)>,
    current: BTreeMap<TenantKey, TenantRecord>,
    /// The versions that have ended since the last file.
    ended: Vec<TenantRecord>,
    /// The versions of the rest of the directory since the last file.
    directories: Vec<DirectoryRecord>,
}

enum Message {
    /// The cluster had these tenants, with these auth versions by id, at this time.
    Listed(Vec<ListedTenant>, BTreeMap<u64, u64>, Time),
    /// The cluster does not answer.
    Lost,
    /// A step has ended.
    Done(TenantKey, Box<Follower>, Result<()>),
    /// The run ends. The answer has the tenants whose backups are incomplete, each with the reason.
    End(End, mpsc::Sender<Vec<Event>>),
    /// The recorder is gone.
    Dropped,
}

impl Tenants {
    /// Starts the scheduler. Unless `follows` is set, it does nothing before [`Tenants::end`].
    pub fn start(cluster: Source, place: Place, saved_secs: Arc<AtomicI64>, follows: bool) -> Result<Self> {
        let (shared, (messages, received)) =
            (Arc::new(Shared { ledger: Mutex::default(), saved_secs }), mpsc::channel());
        let progress = place.progress.clone();
        let scheduler = Scheduler {
            cluster: Arc::new(cluster.clone()),
            place,
            shared: shared.clone(),
            messages: messages.clone(),
            follows,
            slots: BTreeMap::new(),
            queue: VecDeque::new(),
            waiting: BTreeSet::new(),
            saving: BTreeSet::new(),
            steps: 0,
            pending_bytes: 0,
            is_reachable: false,
            end: None,
            begun: Instant::now(),
            flushed_at: Instant::now(),
            is_flush_urgent: false,
        };
        std::thread::Builder::new().name("tenants".into()).spawn(move || scheduler.run(&received))?;
        Ok(Self { progress, cluster, shared, messages, unknown_at: Cell::new(None), failed_at: Cell::new(None) })
    }

    /// Calls [`Tenants::observe`]. Its failure must not stop the cluster's own series, so it only stops the metric.
    /// Returns the failure if it is to be reported.
    pub fn follow(&self) -> Result<(), ClientError> {
        let Err(error) = self.observe() else { return Ok(()) };
        self.note_failure();
        let listed_secs = self.shared.ledger.lock().times.map_or(0, |(_, last_millis)| last_millis / 1000);
        self.shared.saved_secs.fetch_min(listed_secs, Ordering::Relaxed);
        if self.failed_at.get().is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return Ok(());
        }
        self.failed_at.set(Some(Instant::now()));
        Err(error)
    }

    /// Lists the tenants, notes them for the next roster, and lets the scheduler follow them. Returns whether the
    /// member knew the revisions of all.
    fn observe(&self) -> Result<bool, ClientError> {
        if self.unknown_at.get().is_some_and(|at| at.elapsed() < UNKNOWN_PAUSE) {
            return Ok(true);
        }
        let listed = self.cluster.runtime.block_on(source::tenant_list(&self.cluster.client))?;
        let is_known = listed.is_some();
        self.unknown_at.set((!is_known).then(Instant::now));
        let (mut listed, defaults) = listed.map(|list| (list.tenants, list.defaults)).unwrap_or_default();
        listed.retain(|listed| listed.tenant.as_ref().is_some_and(|tenant| !is_unfinished(tenant)));
        let versions = self.cluster.runtime.block_on(users::of_tenants(&self.cluster.client, &listed))?;
        // A revision without its users is no state that could be restored.
        for ListedTenant { tenant, usage, .. } in &mut listed {
            usage.take_if(|_| tenant.as_ref().is_none_or(|tenant| !versions.contains_key(&tenant.id)));
        }
        // The time is taken after the answer, so that a restore to a time never includes a later write.
        let now = Time::now();
        self.failed_at.set(None);
        match is_known {
            true => self.shared.ledger.lock().note(&listed, &versions, defaults, now),
            false => *self.shared.ledger.lock() = Ledger::default(),
        }
        let is_complete = listed.iter().all(|listed| listed.usage.is_some());
        self.send(Message::Listed(listed, versions, now));
        Ok(is_complete)
    }

    /// Makes the tenants write their pending changes, because the cluster may be lost.
    pub fn note_failure(&self) {
        self.send(Message::Lost);
    }

    /// The roster for the next file of the cluster. Call [`Tenants::note_written`] once that file is written.
    pub fn roster(&self) -> Option<Roster> {
        let Ledger { times, current, ended, directories } = &*self.shared.ledger.lock();
        let (first_millis, last_millis) = (*times)?;
        let records = ended.iter().chain(current.values()).cloned().collect();
        Some(Roster {
            first_millis: first_millis.unwrap_or(last_millis),
            last_millis,
            records,
            directories: directories.clone(),
        })
    }

    /// Begins the next roster.
    pub fn note_written(&self) {
        let mut ledger = self.shared.ledger.lock();
        ledger.times = ledger.times.map(|(_, last)| (None, last));
        ledger.ended.clear();
        ledger.directories = Vec::from_iter(ledger.directories.pop());
    }

    /// The tenants that exist, or `None` if that is not known.
    pub fn keys(&self) -> Option<BTreeSet<TenantKey>> {
        let ledger = self.shared.ledger.lock();
        ledger.times.filter(|_| self.failed_at.get().is_none()).map(|_| ledger.current.keys().copied().collect())
    }

    /// Whether the run has seen a tenant since its last file, or cannot tell.
    pub fn may_have_any(&self) -> bool {
        let ledger = self.shared.ledger.lock();
        !ledger.current.is_empty() || !ledger.ended.is_empty() || self.failed_at.get().is_some()
    }

    /// Saves the last changes of all tenants, and stops the scheduler. Fails unless all of them can be restored.
    pub fn end(&self, end: End) -> Result<()> {
        let begun = Instant::now();
        let observed = loop {
            match self.observe() {
                Ok(false) if begun.elapsed() < OPENING_TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
                observed => break observed,
            }
        };
        if observed.is_err() {
            self.note_failure();
        }
        let (sender, answer) = mpsc::channel();
        self.send(Message::End(end, sender));
        let failures = answer.recv().or_fail(ErrorKind::Internal, "the backup of the tenants has panicked")?;
        observed?;
        let count = failures.len();
        failures.into_iter().for_each(|failure| self.progress.report(failure));
        require!(count == 0, Incomplete, "the backups of {count} of the tenants are incomplete");
        Ok(())
    }

    fn send(&self, message: Message) {
        // A scheduler that has ended needs no news.
        let _ = self.messages.send(message);
    }
}

impl Drop for Tenants {
    fn drop(&mut self) {
        self.send(Message::Dropped);
    }
}

impl Ledger {
    fn note(
        &mut self,
        listed: &[ListedTenant],
        versions: &BTreeMap<u64, u64>,
        defaults: Option<TenantSettings>,
        now: Time,
    ) {
        let shared = listed.iter().flat_map(|listed| &listed.shared_names);
        let first_tenants = shared.map(|name| (name.client_name.clone(), name.reaches.clone())).collect();
        if self.directories.last().is_none_or(|last| last.defaults != defaults || last.first_tenants != first_tenants) {
            self.directories.push(DirectoryRecord { since_millis: now.0, defaults, first_tenants });
        }
        self.times = Some((self.times.and_then(|(first, _)| first).or(Some(now.0)), now.0));
        let mut before = std::mem::take(&mut self.current);
        for (tenant, usage) in listed.iter().filter_map(|listed| Some((listed.tenant.as_ref()?, &listed.usage))) {
            let last = before.remove(&TenantKey::of(tenant)).unwrap_or_default();
            let mut record = TenantRecord {
                tenant: tenant.clone(),
                auth_version: versions.get(&tenant.id).copied().unwrap_or(last.auth_version),
                is_switched: usage.as_ref().map_or(last.is_switched, |it| it.alarms.contains(&source::SWITCH_ALARM)),
                ..last
            };
            if !record.is_same_version(&last) {
                record.since_millis = now.0;
                if last.since_millis != 0 {
                    self.ended.push(TenantRecord { until_millis: now.0, ..last });
                }
            }
            record.revision = usage.as_ref().map_or(0, |usage| usage.revision);
            self.current.insert(record.key(), record);
        }
        self.ended.extend(before.into_values().map(|record| TenantRecord { until_millis: now.0, ..record }));
    }
}

/// What the scheduler knows of one tenant.
struct Slot {
    name: String,
    /// 0 until a member has listed it.
    cluster_id: u64,
    /// Its record and its auth version, in the last list that had its revision.
    tenant: Tenant,
    auth_version: u64,
    /// The marks for the next step.
    marks: Vec<Mark>,
    /// `None` during a step.
    follower: Option<Box<Follower>>,
    standing: Standing,
    /// Up to when the tenant can be restored, in seconds since 1970. `None` before the first step has ended.
    saved_secs: Option<i64>,
    is_queued: bool,
    is_deleted: bool,
    /// Whether a step has begun since the run was told to end.
    has_last_step: bool,
    /// When the interval ends.
    file_due: Instant,
    /// The failure of the last step, and when to try again.
    failure: Option<(Error, Instant)>,
    failures_in_a_row: u32,
    reported_at: Option<Instant>,
}

impl Slot {
    fn new(follower: Follower) -> Self {
        Self {
            name: String::new(),
            cluster_id: 0,
            tenant: Tenant::default(),
            auth_version: 0,
            marks: Vec::new(),
            follower: Some(Box::new(follower)),
            standing: Standing::default(),
            saved_secs: None,
            is_queued: false,
            is_deleted: false,
            has_last_step: false,
            file_due: Instant::now(),
            failure: None,
            failures_in_a_row: 0,
            reported_at: None,
        }
    }

    /// Takes in what the cluster has listed at `time`. A failure is reported only now, because a tenant that was
    /// renamed or deleted has not failed.
    fn note(
        &mut self,
        tenant: &Tenant,
        listed: &ListedTenant,
        auth_version: u64,
        time: Time,
        progress: &Progress<Event>,
    ) {
        self.is_deleted = false;
        if self.name != tenant.name {
            (self.name, self.file_due, self.failure) = (tenant.name.clone(), Instant::now(), None);
        }
        if let Some((error, _)) = &self.failure
            && self.failures_in_a_row > 1
            && self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL)
        {
            progress.report(Event::Recorder {
                tenant: Some(self.name.clone()),
                event: RecorderEvent::Interrupted(error.clone()),
            });
            self.reported_at = Some(Instant::now());
        }
        let Some(usage) = &listed.usage else { return };
        self.cluster_id = usage.cluster_id;
        self.auth_version = auth_version;
        if self.tenant != *tenant {
            self.tenant = tenant.clone();
        }
        add_mark(&mut self.marks, Mark { unix_millis: time.0, revision: usage.revision, auth_version });
        if self.failure.is_none() && self.standing.saved_revision == usage.revision && !self.has_unsaved_access() {
            self.saved_secs = Some(time.0 / 1000);
        }
    }

    fn has_unsaved_access(&self) -> bool {
        self.standing.versions != (self.auth_version, self.tenant.version)
            || (self.standing.has_unsaved_access && self.standing.saved_revision > 0)
    }

    fn has_work(&self, is_reachable: bool, now: Instant) -> bool {
        let fetches = is_reachable && !self.is_deleted && self.cluster_id != 0;
        match &self.failure {
            Some((_, retry_at)) if now < *retry_at => false,
            _ if !fetches => self.standing.pending_bytes > 0,
            Some(_) => true,
            None => {
                let is_behind = self.marks.last().is_some_and(|mark| mark.revision > self.standing.revision);
                is_behind || self.has_unsaved_access() || self.standing.is_saving || now >= self.file_due
            }
        }
    }
}

/// Decides which tenant makes a step next.
struct Scheduler {
    cluster: Arc<Source>,
    place: Place,
    shared: Arc<Shared>,
    messages: mpsc::Sender<Message>,
    /// Whether steps run before the end.
    follows: bool,
    slots: BTreeMap<TenantKey, Slot>,
    /// The tenants that wait for a step, each once.
    queue: VecDeque<TenantKey>,
    /// The tenants that wait for a full backup. Those that have none come first, or the routine ones of the others
    /// could keep them waiting for ever.
    waiting: BTreeSet<(Reverse<Need>, TenantKey)>,
    /// The tenants whose turn it is; `saving.len() <= FULL_BACKUPS_MAX`.
    saving: BTreeSet<TenantKey>,
    /// The steps under way; `steps <= STEPS_MAX`.
    steps: usize,
    /// The changes that all tenants held in memory after their last steps.
    pending_bytes: usize,
    is_reachable: bool,
    end: Option<End>,
    /// The intervals of tenants whose files are bundled count from here, so that they end together.
    begun: Instant,
    /// When the last bundle was written or tried.
    flushed_at: Instant,
    /// Whether a staged file has new users or settings, which the cluster's last file may already count on.
    is_flush_urgent: bool,
}

impl Scheduler {
    fn run(mut self, messages: &mpsc::Receiver<Message>) {
        let mut answer = None;
        for message in messages {
            match message {
                Message::Listed(listed, versions, time) => {
                    self.note_list(&listed, &versions, time);
                    self.plan(true);
                }
                Message::Dropped => return,
                Message::Lost => self.plan(false),
                Message::Done(key, follower, outcome) => self.note_step(key, follower, outcome),
                Message::End(end, sender) => {
                    (self.end, answer) = (Some(end), Some(sender));
                    self.waiting.clear();
                    self.plan(self.is_reachable);
                }
            }
            while self.steps < STEPS_MAX && self.begin_step() {}
            if let Some(answer) = answer.as_ref().filter(|_| self.steps == 0) {
                let unwritten = self.place.bundles().flush().err().map(|error| Event::Recorder {
                    tenant: None,
                    event: RecorderEvent::Incomplete(error.context("all tenants")),
                });
                self.publish();
                // The recorder waits for it.
                let _ = answer.send(self.failures().into_iter().chain(unwritten).collect());
                return;
            }
            self.flush_if_due();
        }
    }

    /// Writes the staged files of changes once the steps that end an interval are done, or have taken long. If the cluster
    /// is lost, they are its last changes.
    fn flush_if_due(&mut self) {
        let pause = self.cluster.schedule.every / BUNDLE_PAUSE_PARTS;
        if !self.place.bundles().has_staged() {
            self.is_flush_urgent = false;
            // The wait for the steps begins with the first file.
            self.flushed_at = Instant::now().checked_sub(pause).map_or(self.flushed_at, |at| at.max(self.flushed_at));
            return;
        }
        let wait = match (self.steps, self.is_reachable) {
            (0, false) => Duration::ZERO,
            _ if self.is_flush_urgent => pause.min(URGENT_BUNDLE_PAUSE),
            (0, true) => pause,
            _ => 2 * pause,
        };
        if self.flushed_at.elapsed() >= wait {
            match self.place.bundles().flush() {
                Ok(()) => self.publish_saved(),
                Err(error) => self
                    .place
                    .progress
                    .report(Event::Recorder { tenant: None, event: RecorderEvent::BundleDelayed(error) }),
            }
            (self.flushed_at, self.is_flush_urgent) = (Instant::now(), false);
        }
    }

    fn note_list(&mut self, listed: &[ListedTenant], versions: &BTreeMap<u64, u64>, time: Time) {
        self.place.bundles().is_collecting.store(listed.len() > UNBUNDLED_MAX, Ordering::Relaxed);
        self.slots.values_mut().for_each(|slot| slot.is_deleted = true);
        for (tenant, listed) in listed.iter().filter_map(|listed| Some((listed.tenant.as_ref()?, listed))) {
            let key = TenantKey::of(tenant);
            let slot = self.slots.entry(key).or_insert_with(|| Slot::new(Follower::new(key.place(&self.place))));
            slot.note(
                tenant,
                listed,
                versions.get(&tenant.id).copied().unwrap_or_default(),
                time,
                &self.place.progress,
            );
        }
        let is_over = |slot: &Slot| slot.is_deleted && slot.follower.is_some() && slot.standing.pending_bytes == 0;
        self.slots.retain(|_, slot| !is_over(slot));
        let exists = |key: &TenantKey| self.slots.get(key).is_some_and(|slot| !slot.is_deleted);
        self.waiting.retain(|(_, key)| exists(key));
        self.saving.retain(exists);
        self.publish();
    }

    /// Updates the metric, unless the slots count files as saved that are only staged.
    fn publish(&self) {
        if !self.place.bundles().has_staged() {
            self.publish_saved();
        }
    }

    fn publish_saved(&self) {
        let times = self.slots.values().filter(|slot| !slot.is_deleted).filter_map(|slot| slot.saved_secs);
        self.shared.saved_secs.store(times.min().unwrap_or(i64::MAX), Ordering::Relaxed);
    }

    /// Queues the tenants that have work.
    fn plan(&mut self, is_reachable: bool) {
        self.is_reachable = is_reachable;
        let now = Instant::now();
        for (key, slot) in self.slots.iter_mut().filter(|(_, slot)| !slot.is_queued && slot.follower.is_some()) {
            if self.end.is_some() || (self.follows && slot.has_work(is_reachable, now)) {
                slot.is_queued = true;
                self.queue.push_back(*key);
            }
        }
    }

    /// The tenant that may begin its full backup now.
    fn next_turn(&self) -> Option<TenantKey> {
        let is_late = matches!(self.end, Some(End::By(deadline)) if Instant::now() >= deadline);
        let is_free = self.is_reachable && !is_late && self.saving.len() < FULL_BACKUPS_MAX;
        let is_ready = |key: &TenantKey| self.slots.get(key).is_some_and(|slot| slot.follower.is_some());
        is_free.then(|| self.waiting.iter().map(|(_, key)| *key).find(is_ready))?
    }

    /// Begins the next step. Returns false if no tenant waits.
    fn begin_step(&mut self) -> bool {
        let turn = self.next_turn();
        let Some(key) = turn.or_else(|| self.queue.pop_front()) else { return false };
        let Some(slot) = self.slots.get_mut(&key) else { return true };
        slot.is_queued &= turn.is_some();
        let Some(mut follower) = slot.follower.take() else { return true };
        if turn.is_some() {
            self.waiting.remove(&(Reverse(slot.standing.need), key));
            self.saving.insert(key);
        }
        let (now, fetches) = (Instant::now(), self.is_reachable && !slot.is_deleted && slot.cluster_id != 0);
        let ends_file = self.end.is_some() || (turn.is_none() && now >= slot.file_due);
        if ends_file && fetches {
            let every = self.cluster.schedule.every;
            let elapsed = Duration::from_nanos(((now - self.begun).as_nanos() % every.as_nanos().max(1)) as u64);
            let is_bundled = self.place.bundles().is_collecting.load(Ordering::Relaxed);
            slot.file_due = now + if is_bundled { every - elapsed } else { every };
        }
        slot.has_last_step = self.end.is_some();
        let step = Step {
            name: slot.name.clone(),
            cluster_id: slot.cluster_id,
            tenant: slot.tenant.clone(),
            marks: if fetches { std::mem::take(&mut slot.marks) } else { Vec::new() },
            fetches,
            ends_file,
            may_begin_full: turn.is_some(),
            is_tight: self.pending_bytes >= PENDING_BYTES_MAX,
            end: self.end,
        };
        let (cluster, messages) = (self.cluster.clone(), self.messages.clone());
        let work = move || {
            let outcome = catch_unwind(AssertUnwindSafe(|| follower.step(&cluster, &step)));
            let outcome = outcome.unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "its thread has panicked")));
            // The scheduler waits for every step.
            let _ = messages.send(Message::Done(key, follower, outcome));
        };
        self.steps += 1;
        if let Err(error) = std::thread::Builder::new().name("tenant".into()).spawn(work) {
            // The next step reads the pending changes from the cluster again.
            self.note_step(key, Box::new(Follower::new(key.place(&self.place))), Err(error.into()));
        }
        true
    }

    fn note_step(&mut self, key: TenantKey, follower: Box<Follower>, outcome: Result<()>) {
        self.steps -= 1;
        let Some(slot) = self.slots.get_mut(&key) else { return };
        let standing = follower.standing();
        self.pending_bytes = self.pending_bytes - slot.standing.pending_bytes + standing.pending_bytes;
        // A tenant without a backup counts from its creation, so that a new one raises no alert at once.
        let earlier = slot.saved_secs.filter(|_| standing.saved_secs > 0).unwrap_or(0);
        slot.saved_secs = Some(standing.saved_secs.max(earlier).max(key.created_unix_secs));
        self.is_flush_urgent |= self.end.is_none() && slot.standing.versions != standing.versions;
        self.waiting.remove(&(Reverse(slot.standing.need), key));
        (slot.follower, slot.standing) = (Some(follower), standing);
        slot.failures_in_a_row = if outcome.is_ok() { 0 } else { slot.failures_in_a_row.saturating_add(1) };
        let pause = RETRY_PAUSE_MAX.saturating_mul(slot.failures_in_a_row.saturating_sub(1));
        slot.failure = outcome.err().map(|error| (error, Instant::now() + pause.min(self.cluster.schedule.every)));
        if let Some(record) = self.shared.ledger.lock().current.get_mut(&key).filter(|_| standing.series.is_some()) {
            // A restore of this roster's moment combines this revision with the settings of the record.
            let last = if standing.versions.1 > record.tenant.version { record.revision } else { i64::MAX };
            (record.series, record.saved_revision) = (standing.series, standing.saved_revision.min(last));
        }
        // A tenant that fails might not come to collect its full backup.
        if !standing.is_saving || slot.failure.is_some() {
            self.saving.remove(&key);
        }
        let least = if matches!(self.end, Some(End::By(_))) { Need::ForRestore } else { Need::Routine };
        if standing.need >= least && !standing.is_saving && !slot.is_deleted {
            self.waiting.insert((Reverse(standing.need), key));
        }
        if self.end.is_some() && !slot.has_last_step && !std::mem::replace(&mut slot.is_queued, true) {
            self.queue.push_back(key);
        }
    }

    /// The tenants whose backups are incomplete at the end, each with the reason.
    fn failures(&self) -> Vec<Event> {
        let incomplete = |reason| Error::new(ErrorKind::Incomplete, reason);
        let failure = |slot: &Slot| {
            let reason = match &slot.failure {
                Some((error, _)) => error.clone(),
                None if slot.is_deleted => return None,
                None if slot.cluster_id == 0 => incomplete("the member has not opened it yet"),
                None if slot.standing.saved_revision == 0 => incomplete("it has no full backup yet"),
                None => return None,
            };
            Some(Event::Recorder { tenant: Some(slot.name.clone()), event: RecorderEvent::Incomplete(reason) })
        };
        self.slots.values().filter_map(failure).collect()
    }
}
