//! Records the series of one tenant, in steps that `tenants.rs` schedules. A [`Follower`] has a [`Recorder`] of its
//! own, but no thread and no timer. An idle tenant costs no call, and gets no files of changes.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use daymark_admin::{ErrorKind, Result, require, source};
use daymark_api::daymark::v1::Tenant;

use super::{Bounds, Need, Recorder, Series, Source};
use crate::error::OrFail;
use crate::event::RecorderEvent;
use crate::files::changes::Mark;
use crate::files::place::Place;
use crate::files::roster::TenantKey;

/// A step waits this long for the full backup that it has begun. So a small tenant passes its turn on at once.
const FULL_WAIT: Duration = Duration::from_millis(500);
/// The place of a tenant is listed after this many intervals, to see whether its files are still there.
const INTERVALS_BETWEEN_LISTS: u32 = 60;
/// The bounds of one tenant.
const BOUNDS: Bounds = Bounds { file_bytes_max: 16 << 20, pending_bytes_max: 64 << 20 };
/// Its bounds while all tenants together hold too many changes in memory.
const TIGHT_BOUNDS: Bounds = Bounds { file_bytes_max: 128 << 10, pending_bytes_max: 256 << 10 };

/// What one step is to do.
pub(super) struct Step {
    /// The name that selects the tenant now.
    pub name: String,
    /// The cluster id of the tenant's responses. It shows whether the name has passed to another tenant.
    pub cluster_id: u64,
    /// Its record in the list of the last mark.
    pub tenant: Tenant,
    /// The revisions that the cluster has listed for the tenant since the last step.
    pub marks: Vec<Mark>,
    /// Whether the tenant can be reached. Otherwise the step only writes what is pending.
    pub fetches: bool,
    /// Whether an interval has ended.
    pub ends_file: bool,
    /// Whether it is this tenant's turn for a full backup.
    pub may_begin_full: bool,
    /// Whether all tenants together hold too many changes in memory.
    pub is_tight: bool,
    /// Set if the run is ending.
    pub end: Option<End>,
}

/// How a run ends.
#[derive(Copy, Clone)]
pub(super) enum End {
    /// With all full backups that are due.
    Complete,
    /// With the full backups that a restore needs, as far as they are saved by this time.
    By(Instant),
}

impl End {
    pub fn deadline(self) -> Option<Instant> {
        match self {
            Self::Complete => None,
            Self::By(deadline) => Some(deadline),
        }
    }
}

/// Where the backup of a tenant stands after a step.
#[derive(Copy, Clone, Default)]
pub(super) struct Standing {
    pub series: Option<u32>,
    /// The last revision that has arrived.
    pub revision: i64,
    /// The last revision that the series restores, or 0 if it has no full backup.
    pub saved_revision: i64,
    /// The time of that state, in seconds since 1970, or 0.
    pub saved_secs: i64,
    pub pending_bytes: usize,
    /// The auth version of the last mark, and the version of the settings then.
    pub versions: (u64, i64),
    /// Whether the users or the marks of these versions are not saved yet.
    pub has_unsaved_access: bool,
    pub need: Need,
    /// Whether a full backup is under way.
    pub is_saving: bool,
}

/// The recorder of one tenant, with what it keeps between steps.
pub(super) struct Follower {
    place: Place,
    recorder: Option<Recorder>,
    series: Option<Series>,
    /// Whether the series has to be opened or resumed.
    is_interrupted: bool,
    /// The last mark of the series.
    marked: Mark,
    intervals: u32,
    /// The losses that the audit had counted when the place was last listed.
    losses: u32,
    need: Need,
}

impl Follower {
    pub fn new(place: Place) -> Self {
        let (marked, need) = (Mark::default(), Need::None);
        Self { place, recorder: None, series: None, is_interrupted: true, marked, intervals: 0, losses: 0, need }
    }

    /// Makes a step. `cluster` is the connection outside the tenants.
    pub fn step(&mut self, cluster: &Source, step: &Step) -> Result<()> {
        if !step.fetches {
            return self.write_changes();
        }
        let fetched = self.fetch(cluster, step);
        if fetched.is_err() {
            (self.is_interrupted, self.need) = (true, Need::None);
        }
        // If the cluster is lost, these are the tenant's last changes.
        if fetched.is_err() || step.end.is_some() { fetched.and(self.write_changes()) } else { fetched }
    }

    pub fn standing(&self) -> Standing {
        let Some(recorder) = &self.recorder else { return Standing::default() };
        let (saved_secs, is_saving) = (recorder.last_success.load(Ordering::Relaxed), recorder.full.is_some());
        let standing = Standing { saved_secs, is_saving, need: self.need, ..Standing::default() };
        self.series.as_ref().map_or(standing, |series| Standing {
            series: Some(series.id),
            revision: series.fingerprint.revision,
            saved_revision: if series.full.is_some() { series.written_revision } else { 0 },
            pending_bytes: series.pending_bytes,
            versions: (series.auth_version(), series.pending.position.tenant_version),
            has_unsaved_access: series.has_new_access || !series.users.is_saved(series.auth_version()),
            ..standing
        })
    }

    fn write_changes(&mut self) -> Result<()> {
        let (Some(recorder), Some(series)) = (&self.recorder, &mut self.series) else { return Ok(()) };
        if series.pending_bytes > 0 || series.failed_at.is_some() || series.has_new_access {
            recorder.write(series)?;
        }
        series.users.write(recorder)
    }

    fn fetch(&mut self, cluster: &Source, step: &Step) -> Result<()> {
        let recorder = match &mut self.recorder {
            Some(recorder) => recorder,
            None => self.recorder.insert(Recorder::with(cluster.clone(), self.place.clone())?),
        };
        if recorder.tenant_name != step.name {
            recorder.select(cluster, &step.name)?;
            self.is_interrupted = true;
        }
        recorder.bounds = if step.is_tight { TIGHT_BOUNDS } else { BOUNDS };
        let is_opened = std::mem::take(&mut self.is_interrupted);
        if is_opened {
            recorder.recover(&mut self.series)?;
        }
        let series = self.series.as_mut().or_fail(ErrorKind::Internal, "it has no series")?;
        require!(series.fingerprint.cluster_id == step.cluster_id, Conflict, "its name leads to another tenant now");

        let marks = &step.marks[step.marks.partition_point(|mark| mark.unix_millis <= self.marked.unix_millis)..];
        // Earlier marks may be of another history. So may a revision that goes back, which a read then shows.
        let continues =
            |mark: &Mark| mark.revision >= self.marked.revision && mark.auth_version >= self.marked.auth_version;
        let position = &mut series.pending.position;
        if is_opened || step.tenant.version > position.tenant_version {
            position.tenant = Some(step.tenant.clone());
        }
        if is_opened || !marks.iter().all(continues) {
            catch_up(cluster, recorder, series, false)?;
        } else if let Some(last) = marks.last() {
            series.users.follow(recorder, last.auth_version);
            series.pending.position.next_auth_version = last.auth_version;
            recorder.receive_up_to(series, last.revision)?;
            recorder.receive(series, Duration::ZERO)?;
            marks.iter().for_each(|mark| add_mark(&mut series.pending.marks, *mark));
            series.note_users(last.auth_version);
            series.asked_leases.clear();
        }
        note_settings(series);
        self.marked = series.pending.marks.last().copied().unwrap_or(self.marked);

        if step.may_begin_full {
            recorder.begin_full_if_due(series)?;
        }
        let deadline = match step.end {
            Some(end) => end.deadline(),
            None => Some(Instant::now() + if step.may_begin_full { FULL_WAIT } else { Duration::ZERO }),
        };
        let has_full_ended = recorder.full.is_some() && recorder.wait_for_full(deadline);
        if has_full_ended || (step.may_begin_full && recorder.full.is_none()) {
            self.need = Need::None;
        }
        if has_full_ended && let Err(error) = recorder.end_full(series) {
            if step.end.is_some() {
                return Err(error);
            }
            // The changes continue the older backups.
            recorder.report(RecorderEvent::UpkeepFailed(error));
        }

        let fingerprint = &series.fingerprint;
        let has_news = fingerprint.revision > series.written_revision
            || fingerprint.summary.is_none_or(|summary| summary.revision != fingerprint.revision)
            || series.failed_at.is_some()
            || (series.full.is_some() && series.pending.position.tenant_name != step.name);
        // The cluster's next file has the new users and settings, and a restore must not combine them with older keys.
        let is_urgent = series.has_new_access && series.full.is_some();
        if has_full_ended || is_urgent || (step.ends_file && has_news) {
            catch_up(cluster, recorder, series, true)?;
            self.marked = series.pending.marks.last().copied().unwrap_or(self.marked);
            recorder.write_or_keep(series)?;
        }
        self.intervals += u32::from(step.ends_file);
        let losses = cluster.audit.losses.load(Ordering::Relaxed);
        let is_listed =
            self.intervals >= INTERVALS_BETWEEN_LISTS || self.losses != losses || (step.end.is_some() && !is_opened);
        if is_listed && !step.may_begin_full && series.failed_at.is_none() {
            self.intervals = 0;
            self.losses = losses;
            recorder.check_place(series);
        }
        if (step.ends_file || is_opened) && !step.may_begin_full && recorder.full.is_none() {
            self.need = recorder.need_of_full(series);
        }
        if step.end.is_some() {
            recorder.finish_users(series, deadline)?;
        }
        Ok(())
    }
}

/// Like [`Recorder::catch_up`], and then reads what protects the keys. The list may be minutes old, and a restore must not
/// combine later keys with its settings.
fn catch_up(cluster: &Source, recorder: &Recorder, series: &mut Series, ends_file: bool) -> Result<()> {
    recorder.catch_up(series, ends_file)?;
    let current = cluster.runtime.block_on(cluster.client.tenants().get(&recorder.tenant_name))?;
    let auth_version = cluster.runtime.block_on(source::auth_version(&cluster.client))?;
    let position = &mut series.pending.position;
    let key = position.tenant.as_ref().map(TenantKey::of);
    if let Some(current) = current.and_then(|it| it.tenant).filter(|it| Some(TenantKey::of(it)) == key) {
        position.tenant = Some(current);
    }
    position.is_cluster_protected = auth_version.is_some_and(source::is_auth_enabled);
    note_settings(series);
    Ok(())
}

/// Notes that the keys have reached the record in the position.
fn note_settings(series: &mut Series) {
    let position = &mut series.pending.position;
    let version = position.tenant.as_ref().map_or(0, |tenant| tenant.version);
    series.has_new_access |= position.tenant_version != version;
    position.tenant_version = version;
}

/// Adds `mark`. Of several marks in a row with one state, the first and the last are enough.
pub(super) fn add_mark(marks: &mut Vec<Mark>, mark: Mark) {
    if marks.last_chunk::<2>().is_some_and(|last| {
        last.iter().all(|last| (last.revision, last.auth_version) == (mark.revision, mark.auth_version))
    }) {
        marks.pop();
    }
    marks.push(mark);
}
