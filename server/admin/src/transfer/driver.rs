//! [`drive`], the loop of a transfer: observe, choose a step, execute it. A step whose outcome is unknown is never
//! resent blindly; the next observation shows what has happened.

use std::time::{Duration, Instant};

use daymark_client::tenant::{FenceAction, FenceRequest, FenceState, TenantResponse};
use daymark_core::error::Error as ServerError;
use daymark_proxy::directory::Stored;
use daymark_proxy::records::Tenant as Record;

use super::state::{Edit, Identity, Intent, Observed, Phase, Run, Side, Step, Store, Target, Transfer};
use super::{Event, Outcome, POLL_INTERVAL};
use crate::{Context, Error, ErrorKind, Progress, Remedy, Result};

/// How long calls are retried without any progress, for example during an election.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The clusters of a transfer, real or simulated. All reads are linearizable.
pub trait Clusters: Send {
    /// The tenant's record in the fleet directory.
    fn read_record(&mut self) -> impl Future<Output = Result<Option<Stored<Record>>>> + Send {
        async { Ok(None) }
    }

    fn read_store(&mut self, side: Side, of: Option<&Transfer>) -> impl Future<Output = Result<Option<Store>>> + Send;

    fn execute(&mut self, step: &Step, seen: &Observed) -> impl Future<Output = Result<Reply>> + Send;

    /// Waits before a retry.
    fn back_off(&mut self) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(POLL_INTERVAL)
    }

    /// A number that no other freeze has.
    fn new_attempt(&mut self) -> u64 {
        rand::random_range(2..=u64::MAX)
    }
}

/// The result of a step.
pub enum Reply {
    Done,
    /// This copy follows the source.
    Following(Identity),
    Reached(Phase),
    Fence(Box<TenantResponse>),
}

/// The type of [`next`](super::machine::next). Tests pass faulty variants.
pub type Decide = fn(&Intent, &Run, &Observed) -> Result<Step>;

/// Runs `intent` to its end. Returns the values of [`Step::Done`].
pub async fn drive<C: Clusters>(
    clusters: &mut C,
    intent: &Intent,
    decide: Decide,
    progress: &Progress<Event>,
) -> Result<(Outcome, i64)> {
    let run = Run { attempt: clusters.new_attempt(), ..Run::default() };
    let seen = Observed::default();
    let mut driver = Driver { clusters, intent, progress, run, seen, undo: None, stopped_at: None, outage: None };
    let result = driver.finish(decide).await;
    match (driver.release().await, result) {
        (Err(stuck), Err(error)) => Err(stuck.context(error)),
        (released, result) => released.and(result),
    }
}

struct Driver<'a, C> {
    clusters: &'a mut C,
    intent: &'a Intent,
    progress: &'a Progress<Event>,
    run: Run,
    seen: Observed,
    /// The step that allows the writes again which this run has stopped.
    undo: Option<Step>,
    stopped_at: Option<Instant>,
    /// When the first failure since the last progress occurred.
    outage: Option<Instant>,
}

impl<C: Clusters> Driver<'_, C> {
    async fn finish(&mut self, decide: Decide) -> Result<(Outcome, i64)> {
        let mut is_current = false;
        loop {
            if !is_current && let Err(error) = self.observe().await {
                self.recover(None, error).await?;
                continue;
            }
            is_current = false;
            match decide(self.intent, &self.run, &self.seen)? {
                Step::Done { outcome, revision } => return Ok((outcome, revision)),
                Step::Abort(error) => {
                    self.release().await?;
                    self.run.failure = Some(error);
                }
                Step::Restart(error) => {
                    self.progress.report(Event::Restarting(error));
                    self.run = Run { attempt: self.clusters.new_attempt(), ..Run::default() };
                }
                step => {
                    self.before(&step);
                    match self.clusters.execute(&step, &self.seen).await {
                        Ok(reply) => is_current = self.after(&step, reply),
                        Err(error) => self.recover(Some(&step), error).await?,
                    }
                }
            }
        }
    }

    /// Reads the directory, the source and the target. Reading the first two again shows that all three had these
    /// states at one moment.
    async fn observe(&mut self) -> Result<()> {
        let mut record = self.clusters.read_record().await?;
        loop {
            let transfer = match (self.intent, &record) {
                (Intent::Fleet { whole, goal }, Some(stored)) => goal.subject(whole, &stored.record),
                _ => None,
            };
            let source = self.read(Side::Source, transfer.as_ref()).await?;
            let target = self.read(Side::Target, transfer.as_ref()).await?;
            // Nothing final follows from an arriving copy beside an outdated source, and writes may be waiting.
            if target.as_ref().is_some_and(|target| target.state() != FenceState::Arriving) {
                let again = self.read(Side::Source, transfer.as_ref()).await?;
                if again.as_ref().map(|it| &it.tenant) != source.as_ref().map(|it| &it.tenant) {
                    continue;
                }
            }
            if transfer.is_some() {
                let before = std::mem::replace(&mut record, self.clusters.read_record().await?);
                if before.map(|it| it.revision) != record.as_ref().map(|it| it.revision) {
                    continue;
                }
            }
            self.seen = Observed { record, transfer, source, target };
            return Ok(());
        }
    }

    async fn read(&mut self, side: Side, transfer: Option<&Transfer>) -> Result<Option<Store>> {
        if self.intent.reads(side, transfer, &self.run) {
            self.clusters.read_store(side, transfer).await
        } else {
            Ok(None)
        }
    }

    /// Notes what `step` may do even if it fails.
    fn before(&mut self, step: &Step) {
        match step {
            Step::Copy { .. } => self.run.has_stray_copy = true,
            Step::Freeze(side, request) => {
                self.undo =
                    Some(Step::Thaw(*side, FenceRequest { action: FenceAction::Thaw.into(), ..request.clone() }));
                self.stopped_at = Some(Instant::now());
            }
            Step::RaiseAlarm(side) => {
                self.undo = Some(Step::DisarmAlarm(*side));
                self.stopped_at = Some(Instant::now());
            }
            Step::HandOver(..) | Step::KeepAlarm => self.run.may_have_switched = true,
            Step::Open(Side::Source, _) | Step::DisarmAlarm(Side::Source) => self.run.may_have_reopened = true,
            _ => {}
        }
    }

    /// Notes what `step` has done. Returns whether the next step needs no new observation, which keeps a cutover short.
    fn after(&mut self, step: &Step, reply: Reply) -> bool {
        let run = &mut self.run;
        // A migration retries its cutover for as long as it runs, but a take-back does not.
        if !matches!((self.intent, step), (Intent::TakeBack { .. }, Step::Prepare)) {
            self.outage = None;
        }
        match (step, run.phase) {
            (Step::Check, _) => run.has_checked = true,
            (Step::Record(edit, _), _) => {
                run.edits.push(*edit);
                run.has_stray_copy &= !matches!(edit, Edit::Withdraw | Edit::Sweep);
            }
            (Step::Freeze(..) | Step::RaiseAlarm(_), _) => run.phase = Phase::Stopped,
            (Step::HandOver(..) | Step::KeepAlarm, Phase::Synchronized { revision, .. }) => {
                run.phase = Phase::Switched { revision };
                self.undo = None;
            }
            (Step::Invalidate, _) => run.invalidated = Some(self.seen.cancellation()),
            (Step::Purge, _) => run.purged = self.seen.transfer.as_ref().map(|it| it.target.name.clone()),
            _ => {}
        }
        if let (Step::HandOver(..) | Step::KeepAlarm | Step::Open(..), Some(since)) = (step, self.stopped_at) {
            run.pause = since.elapsed();
        }
        match (reply, step) {
            (Reply::Following(copy), _) => run.pair = self.seen.source.as_ref().map(|it| [it.identity(), copy]),
            (Reply::Reached(phase), _) => run.phase = phase,
            (Reply::Fence(response), Step::Freeze(side, _) | Step::HandOver(side, _) | Step::Open(side, _)) => {
                let store = if *side == Side::Source { &mut self.seen.source } else { &mut self.seen.target };
                if let (Some(store), Some(tenant)) = (store, response.tenant) {
                    store.tenant = tenant;
                    store.revision = response.revision;
                    return true;
                }
            }
            _ => {}
        }
        matches!(step, Step::RaiseAlarm(_) | Step::KeepAlarm)
    }

    /// Handles the failure of `step`, or of an observation. An error ends the run.
    async fn recover(&mut self, step: Option<&Step>, error: Error) -> Result<()> {
        let error = step.zip(error.server_error()).and_then(lost_race).unwrap_or(error);
        self.release().await.with_context(|| error.to_string())?;
        let is_cutover = matches!(
            step,
            Some(Step::Prepare | Step::Freeze(..) | Step::RaiseAlarm(_) | Step::Synchronize | Step::HandOver(..))
        );
        let is_conflict = error.kind() == ErrorKind::Conflict;
        let is_following = self.run.pair.is_some() && self.run.failure.is_none();
        // A shadow that is continued may start before its clusters, as after a reboot.
        let is_continued_shadow = matches!(self.intent, Intent::Shadow(Target::Existing, _));
        let is_retried = match step {
            Some(Step::Check) => return Err(error),
            _ if is_continued_shadow => error.is_retryable(),
            Some(Step::Copy { .. }) => false,
            Some(Step::Prepare | Step::Synchronize) => is_conflict,
            Some(_) => error.is_retryable(),
            None => is_conflict || (error.is_retryable() && (is_following || self.run.may_have_switched)),
        };
        // A copy may have taken hours, and waits for either cluster while nothing is in doubt.
        let is_patient = match self.intent {
            Intent::Migrate(_) => is_following && !self.run.may_have_switched,
            Intent::Shadow(..) => true,
            Intent::TakeBack { .. } | Intent::Fleet { .. } => false,
        };
        let is_first = self.outage.is_none();
        if is_retried && (self.outage.get_or_insert_with(Instant::now).elapsed() < OUTAGE_MAX || is_patient) {
            if is_cutover && (is_first || is_following) {
                self.progress.report(Event::Postponed(error));
            } else if is_first && !is_conflict {
                self.progress.report(Event::Retrying(error));
            }
            self.clusters.back_off().await;
            return Ok(());
        }
        if is_cutover || matches!(step, Some(Step::Copy { .. })) {
            self.run.failure = Some(error);
            return Ok(());
        }
        Err(self.interrupted(error))
    }

    /// Adds to `error` in which state it leaves the transfer.
    fn interrupted(&mut self, error: Error) -> Error {
        let error = self.run.failure.take().unwrap_or(error);
        let state = match self.intent {
            _ if self.run.edits.contains(&Edit::Switch) => "the switch is made, but the old copy is left".into(),
            Intent::Fleet { whole, .. } if !self.run.edits.is_empty() || self.run.has_stray_copy => {
                format!("the transfer is unfinished, and `daymark fleet settle {whole}` ends it")
            }
            _ if self.run.may_have_switched => "one store may have stopped, and the other may not serve yet".into(),
            _ => return error,
        };
        error.context(state).with_remedy(Remedy::Rerun)
    }

    /// Ends the current attempt at a cutover, unless it is committed. This needs no observation, so an unreachable
    /// cluster cannot keep the other one stopped.
    async fn release(&mut self) -> Result<()> {
        if !matches!(self.run.phase, Phase::Switched { .. }) {
            self.run.phase = Phase::Unprepared;
            self.run.attempt = self.clusters.new_attempt();
        }
        let Some(step) = self.undo.take() else { return Ok(()) };
        let begun = Instant::now();
        loop {
            match self.clusters.execute(&step, &self.seen).await {
                // The leader ends a freeze by itself.
                _ if matches!(step, Step::Thaw(..)) => return Ok(()),
                Err(error) if error.is_retryable() && begun.elapsed() < OUTAGE_MAX => self.clusters.back_off().await,
                result => return result.map(drop).context("writes may be refused until you run daymark alarm disarm"),
            }
        }
    }
}

/// The conflict that a refusal stands for, if the state has changed since the step was chosen.
fn lost_race((step, refusal): (&Step, ServerError)) -> Option<Error> {
    let message = match (step, refusal) {
        (Step::Check | Step::Copy { .. } | Step::Prepare | Step::Synchronize, _) => return None,
        (Step::Freeze(..), ServerError::FenceChanged) => "another attempt has frozen the store",
        (Step::HandOver(..), ServerError::FenceChanged) => "the switch has taken longer than the store may stay frozen",
        (_, ServerError::TenantVersion) => "the settings of the tenant have just changed",
        (_, ServerError::FenceChanged | ServerError::TenantNotFound | ServerError::TenantExists) => {
            "another command has just changed the tenant"
        }
        _ => return None,
    };
    Some(Error::new(ErrorKind::Conflict, message))
}
