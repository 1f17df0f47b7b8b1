//! [`Copier`], which moves the data of a transfer. The new store starts from a snapshot. Each later revision of the old
//! store is replayed as one transaction, so it gets the same number on both sides.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_api::etcdserverpb::{AlarmType, ResponseHeader};
use daymark_client::tenant::{FenceState, Tenant, is_unknown};
use daymark_client::{ClientError, KeyRange, Refusal};
use daymark_state::published::tenancy::fence_state;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::arrival::{Arrival, check_no_tenants, check_splittable};
use super::backlog::{BACKLOG_BYTES_MAX, Backlog, SHADOW_BACKLOG_BYTES_MAX, WatchedHistory};
use super::compare::Comparison;
use super::leases::Leases;
use super::replay::Replay;
use super::shadow::{Audit, Shadow};
use super::site::Site;
use super::state::{Identity, Phase, Store};
use super::users::Users;
use super::{Event, POLL_INTERVAL, REPORT_INTERVAL, Seed, bookmarks, is_transient, target};
use crate::snapshot::EtcdFile;
use crate::tenants::sieve::{PADDING_KEY, Sieve};
use crate::{Context, Error, ErrorKind, Progress, Remedy, Result, source};

/// The cutover begins only when the new cluster is at most this far behind.
const LAG_MAX: Duration = Duration::from_millis(500);
/// How long the cutover waits for the new cluster to catch up while writes are stopped.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long a freeze lasts at the first attempt, and how much longer at each further one.
const HOLD: Duration = Duration::from_secs(3);
/// How much longer the cutover may take for each lease, whose TTL it compares.
const PAUSE_OF_LEASE: Duration = Duration::from_millis(1);
/// How much longer it may take for each bookmark.
const PAUSE_OF_BOOKMARK: Duration = Duration::from_millis(10);
/// The time that clients get between two attempts at the cutover.
const ATTEMPT_INTERVAL: Duration = Duration::from_secs(5);

/// What is copied, and where to.
pub struct Ends {
    pub old: Site,
    pub new: Site,
    /// The old store when the copy began.
    pub source: Store,
    /// Set if the new store gets only the keys of this part.
    pub prefix: Option<Bytes>,
    pub seed: Seed,
    /// Set if the copy is a shadow.
    pub shadow: Option<Shadow>,
    pub progress: Progress<Event>,
}

/// A copy that follows its source until it is dropped.
pub struct Copier {
    checks: Checks,
    replay: Arc<Mutex<Replay>>,
    /// The task that runs `replay`. It ends only with an error, or when the old store is stopped.
    following: JoinSet<Result<Infallible>>,
    is_first_attempt: bool,
    hold: Duration,
    /// The time that leases and bookmarks add to the cutover.
    extra: Duration,
    /// The comparisons of a shadow.
    audit: Option<Audit>,
}

/// What establishes that the new store equals the old one, while the replay runs.
struct Checks {
    ends: Arc<Ends>,
    copy: Tenant,
    /// The cluster id of the new store.
    cluster_id: u64,
    /// The revision of the new store.
    applied: watch::Receiver<i64>,
    users: Users,
    history: WatchedHistory,
    /// The [epoch](WatchedHistory::epoch) of the last comparison of all keys, if any.
    compared: Option<u64>,
    /// The signal that is still awaited. One is enough, even if the cutover is postponed.
    cutover: Option<Arc<Notify>>,
}

impl Copier {
    /// Lets the new store follow the old one. It is either made `from_snapshot`, or is the `existing` one.
    pub async fn start(
        ends: Ends,
        from_snapshot: bool,
        mut existing: Option<Tenant>,
        cutover: Option<Arc<Notify>>,
    ) -> Result<Self> {
        let Ends { old, new, source, progress, .. } = &ends;
        check_no_tenants(&old.store).await?;
        if let Some(arrival) = ends.arrival() {
            arrival.profile().await?;
            if source.is_tenant && !source.has_fence {
                progress.report(Event::DefaultSettings);
            }
            if !from_snapshot {
                progress.report(Event::Resuming { name: new.name().to_owned() });
            }
        }
        let mut users = Users::default();
        let mut saved = None;
        if from_snapshot {
            // The watch begins first, so a compaction during the restore does no harm.
            let backlog = ends.backlog_after(source.revision).await?;
            let file = ends.snapshot().await?;
            users = Users::copied(file.auth()?);
            saved = Some((backlog, file.revision()?));
            if let Some(arrival) = ends.arrival() {
                existing = Some(arrival.fill(file).await?);
            }
        }
        let found = ends.wait_for_new(from_snapshot).await?;
        let copy = match existing {
            Some(tenant) => tenant,
            None if new.name().is_empty() => Tenant::default(),
            None => new.observe().await.context("the new cluster")?.unwrap_or_default().tenant,
        };
        let is_arriving = fence_state(&copy) == FenceState::Arriving;
        // The copy of a tenant has its cluster id.
        require!(
            found.cluster_id != source.cluster_id || is_arriving,
            InvalidArgument,
            "both sides are the same cluster"
        );
        require!(
            !is_arriving || ends.arrival().is_some(),
            FailedPrecondition,
            "the new tenant is the copy of a `daymark tenant move`: repeat that"
        );
        let leases = Leases::keep(&old.store, &new.store).await?;
        let alarms = new.store.maintenance().alarm_list().await?.alarms;
        require!(alarms.is_empty(), FailedPrecondition, "the new cluster has an alarm: see daymark alarm list");
        if source.alarm.is_some() {
            progress.report(Event::AlreadyStopped);
        }
        // Nothing is written before it is certain that the new store is a copy.
        let (backlog, compared) = match saved {
            Some((backlog, revision)) if revision == found.revision => (backlog, None),
            Some((_, revision)) => fail!(
                FailedPrecondition,
                "the new cluster is at revision {}, the snapshot at {revision}: to continue an earlier copy, omit \
                 --snapshot; to begin one, restore it from this snapshot with daymark snapshot restore, without \
                 --bump-revision",
                found.revision
            ),
            None => {
                let backlog = ends.backlog_after(found.revision).await?;
                let epoch = backlog.history.epoch();
                (backlog, ends.compare_unwritten(found.revision).await?.then_some(epoch))
            }
        };
        let (position, applied) = watch::channel(found.revision);
        let history = backlog.history.clone();
        let mut replay = Replay::new(&old.store, new.members(&found).await?, backlog, leases, position);
        if is_arriving {
            replay.append_to(new.root.tenants(), copy.id);
        }
        if let Some(prefix) = &ends.prefix {
            let padding = new.store.kv().get(KeyRange::Key(PADDING_KEY)).await?.kvs.pop();
            replay.sift(Sieve::new(prefix.clone(), padding));
        }
        Ok(Self {
            audit: ends.shadow.map(|shadow| Audit::new(shadow, compared.is_some())),
            checks: Checks {
                ends: Arc::new(ends),
                copy,
                cluster_id: found.cluster_id,
                applied,
                users,
                history,
                compared,
                cutover,
            },
            replay: Arc::new(Mutex::new(replay)),
            following: JoinSet::new(),
            is_first_attempt: true,
            hold: HOLD,
            extra: Duration::ZERO,
        })
    }

    pub fn identity(&self) -> Identity {
        (self.checks.copy.id, self.checks.copy.epoch)
    }

    /// The last revision that was replayed.
    pub fn revision(&self) -> i64 {
        *self.checks.applied.borrow()
    }

    /// Starts the replay, unless it runs.
    fn follow(&mut self) {
        if self.following.is_empty() {
            let replay = self.replay.clone();
            let ends = self.checks.ends.clone();
            let applied = self.checks.applied.clone();
            self.following.spawn(async move {
                let mut replay = replay.lock().await;
                tokio::select! {
                    ended = replay.follow(&ends.progress) => ended,
                    never = ends.report(applied) => match never {},
                }
            });
        }
    }

    /// Lets a shadow follow and compare for a few seconds. If this `is_last`, it compares all keys once more instead.
    pub async fn audit(&mut self, is_last: bool) -> Result<()> {
        self.follow();
        let Some(audit) = &mut self.audit else { fail!(Internal, "the copy is not a shadow") };
        let Checks { ends, applied, .. } = &self.checks;
        if is_last {
            beside(&mut self.following, audit.conclude(ends, applied.clone())).await
        } else {
            beside(&mut self.following, audit.advance(ends, applied)).await
        }
    }

    /// Compares the stores, waits for the caller's signal, and copies what can be copied before writes stop.
    pub async fn prepare(&mut self) -> Result<Phase> {
        self.follow();
        if !std::mem::take(&mut self.is_first_attempt) {
            sleep(ATTEMPT_INTERVAL).await;
        }
        self.extra = beside(&mut self.following, self.checks.prepare()).await?;
        Ok(Phase::Prepared { hold: self.hold + self.extra })
    }

    /// Copies the last revisions of the stopped store, and all that has no revision.
    pub async fn synchronize(&mut self) -> Result<Phase> {
        self.hold += HOLD;
        beside(&mut self.following, self.checks.drain()).await?;
        self.following.shutdown().await;
        let ends = &*self.checks.ends;
        let late = |message| Error::new(ErrorKind::Unavailable, message).with_remedy(Remedy::Rerun);
        let finished = timeout(PAUSE_MAX + self.extra, self.replay.lock().await.finish()).await;
        finished.map_err(|_| late("the new cluster does not answer"))??;
        let copied = timeout(2 * PAUSE_MAX + self.extra, bookmarks::finish(ends)).await;
        copied.map_err(|_| late("the bookmarks were not copied in time"))??;
        let version = match ends.arrival() {
            Some(arrival) => arrival.copy_settings(&self.checks.copy).await?,
            None => 0,
        };
        if ends.prefix.is_some() {
            check_splittable(&ends.old.store).await?;
        }
        Ok(Phase::Synchronized { revision: *self.checks.applied.borrow(), version })
    }
}

/// Runs `work` unless the replay fails first. A transient failure of `work` only postpones the cutover.
async fn beside<T>(following: &mut JoinSet<Result<Infallible>>, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        biased;
        Some(ended) = following.join_next() => match ended?? {},
        done = work => done.map_err(|error| if is_transient(&error) { error.with_kind(ErrorKind::Conflict) } else { error }),
    }
}

impl Checks {
    /// Returns the time that leases and bookmarks add to the cutover.
    async fn prepare(&mut self) -> Result<Duration> {
        let ends = self.ends.clone();
        self.survey_target().await?;
        self.compare_if_due().await?;
        self.check_limits().await?;
        if let Some(signal) = self.cutover.take() {
            ends.progress.report(Event::Ready);
            signal.notified().await;
            self.survey_target().await?;
            self.check_limits().await?;
            self.compare_if_due().await?;
        }
        check_no_tenants(&ends.old.store).await?;
        self.users.copy(&ends).await?;
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let extra = PAUSE_OF_BOOKMARK.saturating_mul(count(bookmarks::prepare(&ends).await?))
            + PAUSE_OF_LEASE.saturating_mul(count(ends.old.store.lease().list().await?.leases.len()));
        while !self.catches_up(LAG_MAX).await? {}
        Ok(extra)
    }

    /// Waits for the last revision of the stopped store, and checks that the preparation still holds.
    async fn drain(&mut self) -> Result<()> {
        require!(self.catches_up(PAUSE_MAX).await?, Conflict, "the new cluster has not caught up in time");
        require!(self.users.are_current(&self.ends.old.store).await?, Conflict, "users or roles have just changed");
        self.history.check().await?;
        require!(self.compared == Some(self.history.epoch()), Conflict, "the watch of the old cluster was interrupted");
        Ok(())
    }

    async fn survey_target(&mut self) -> Result<()> {
        // The copy is then ahead of every other store that was restored from its snapshot.
        while !self.catches_up(LAG_MAX).await? {}
        let revision = *self.applied.borrow();
        let Ends { new, seed, progress, .. } = &*self.ends;
        Box::pin(target::check(new, self.cluster_id, revision, matches!(seed, Seed::Snapshot(_)), progress)).await
    }

    async fn check_limits(&self) -> Result<()> {
        let Some(arrival) = self.ends.arrival() else { return Ok(()) };
        arrival.check_limits(&self.copy).await
    }

    /// Catches up and compares all keys, unless that was done since the watch last broke.
    async fn compare_if_due(&mut self) -> Result<()> {
        // First, because a watch that is behind may not have noticed its break yet.
        while !self.catches_up(LAG_MAX).await? {}
        let epoch = self.history.epoch();
        if self.compared != Some(epoch) {
            let revision = *self.applied.borrow();
            self.history.check().await?;
            self.ends.compare(revision).await?;
            self.compared = Some(epoch);
        }
        Ok(())
    }

    /// Whether the new cluster gets the current revision of the old one within `limit`.
    async fn catches_up(&mut self, limit: Duration) -> Result<bool> {
        let revision = source::header(&self.ends.old.store).await?.revision;
        Ok(timeout(limit, self.applied.wait_for(|applied| *applied >= revision)).await.is_ok())
    }
}

impl Ends {
    fn arrival(&self) -> Option<Arrival<'_>> {
        if let Seed::Tenant(options) = &self.seed { Some(Arrival { ends: self, options }) } else { None }
    }

    async fn backlog_after(&self, revision: i64) -> Result<Backlog> {
        let bytes_max = if self.shadow.is_some() { SHADOW_BACKLOG_BYTES_MAX } else { BACKLOG_BYTES_MAX };
        Backlog::after(&self.old.store, self.source.cluster_id, revision, bytes_max).await
    }

    async fn snapshot(&self) -> Result<EtcdFile> {
        let alarms = self.old.alarms().await?;
        // A tenant is filled without alarms, and may be on its way to more space.
        require!(
            alarms.iter().all(|alarm| self.arrival().is_some() && alarm.alarm() == AlarmType::Nospace),
            FailedPrecondition,
            "the old cluster has an alarm, which a snapshot would copy: see daymark alarm list{}",
            if self.source.is_tenant { format!(" --tenant {}", self.old.name()) } else { String::new() }
        );
        match &self.seed {
            Seed::Snapshot(save) => save(self.old.store.clone(), self.old.current_member().await?).await,
            Seed::Existing | Seed::Tenant(_) => self.old.download(&self.progress).await,
        }
    }

    /// Returns the header of the new store's first response. With `may_wait`, retries until its cluster is up, and until
    /// the operator has restored it.
    async fn wait_for_new(&self, may_wait: bool) -> Result<ResponseHeader> {
        let mut reported_at = Instant::now();
        let is_awaited = |error: &Error| self.arrival().is_none() && error.client_error().is_some_and(is_unknown);
        loop {
            match source::header(&self.new.store).await.context("the new cluster") {
                Err(error) if may_wait && (is_transient(&error) || is_awaited(&error)) => {
                    if reported_at.elapsed() >= 6 * REPORT_INTERVAL {
                        self.progress.report(Event::Waiting(error));
                        reported_at = Instant::now();
                    }
                    sleep(POLL_INTERVAL).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Compares all keys that the new cluster gets, at `revision`.
    async fn compare(&self, revision: i64) -> Result<()> {
        let keys = self.prefix.as_ref().map_or(KeyRange::All, |prefix| KeyRange::prefix([&prefix[..], b"/"].concat()));
        let comparison = Comparison::new(keys, self.shadow.map(|shadow| shadow.compare_rate));
        comparison.require_equal(&self.old.store, &self.new.store, revision, &self.progress).await
    }

    /// Compares the clusters before anything is written. Returns false if a compaction has ended the comparison.
    async fn compare_unwritten(&self, revision: i64) -> Result<bool> {
        loop {
            let Err(error) = self.compare(revision).await else { return Ok(true) };
            match error.client_error().and_then(ClientError::refusal) {
                Some(Refusal::Compacted) => return Ok(false),
                Some(Refusal::FutureRevision) => return Err(error.with_kind(ErrorKind::Diverged)),
                _ if error.is_retryable() => self.progress.report(Event::Retrying(error)),
                _ => return Err(error),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    /// Reports regularly how far the new cluster is behind.
    async fn report(&self, applied: watch::Receiver<i64>) -> Infallible {
        loop {
            let revision = *applied.borrow();
            let source_revision = source::header(&self.old.store).await.map(|it| it.revision).map_err(Error::from);
            self.progress.report(Event::Following { revision, source_revision });
            sleep(REPORT_INTERVAL).await;
        }
    }
}
