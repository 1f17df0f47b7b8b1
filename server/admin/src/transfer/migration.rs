//! [`Migration`]: the transfer of a cluster or a tenant outside a fleet, from etcd to Daymark or back.

use std::sync::Arc;
use std::time::Duration;

use daymark_client::Client;
use daymark_client::tenant::{FenceState, Tenant, TenantSettings};
use futures_util::future::{BoxFuture, join};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::driver::drive;
use super::session::Session;
use super::shadow::{self, RESPONSE_TIMEOUT, Shadow, ShadowEnd};
use super::site::Site;
use super::state::{Intent, Side, Store, Target};
use super::{Event, Outcome, machine};
use crate::snapshot::EtcdFile;
use crate::{Access, Error, ErrorKind, Progress, Result};

/// How long the last comparison may delay the end of a shadow. systemd kills a service after 90 seconds.
const CONCLUSION_MAX: Duration = Duration::from_secs(20);

/// Copies a running store, follows its writes, and cuts over to the copy. `examples/move_tenant.rs` shows its use.
#[derive(Clone)]
#[non_exhaustive]
pub struct Migration {
    /// The old cluster or tenant.
    pub source: Access,
    /// The new cluster or tenant.
    pub target: Access,
    /// How the target gets its first state.
    pub seed: Seed,
    /// If set, the migration reports [`Event::Ready`], and waits for `notify_one` before its cutover.
    pub cutover: Option<Arc<Notify>>,
    /// Receives the events.
    pub progress: Progress<Event>,
}

/// How the target of a migration gets its first state.
#[derive(Clone)]
#[non_exhaustive]
pub enum Seed {
    /// It already has an earlier revision of the source.
    Existing,
    /// The caller saves a snapshot and restores the target from it, while the migration waits.
    Snapshot(Arc<SaveSnapshot>),
    /// The migration creates it as a tenant, or continues with the copy of an earlier run.
    Tenant(NewTenant),
}

/// Saves a snapshot of the member at the given endpoint, and opens it.
pub type SaveSnapshot = dyn Fn(Client, String) -> BoxFuture<'static, Result<EtcdFile>> + Send + Sync;

/// The tenant that a move creates.
#[derive(Clone)]
#[non_exhaustive]
pub struct NewTenant {
    /// Makes its settings from those of the old tenant, or from the defaults.
    pub settings: Arc<dyn Fn(TenantSettings) -> TenantSettings + Send + Sync>,
    /// Whether the new cluster may have tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Whether an earlier run has filled it. This matters only for a copy that was made in data below format 5, whose
    /// record has no origin.
    pub exists: bool,
}

impl Default for NewTenant {
    fn default() -> Self {
        Self { settings: Arc::new(|settings| settings), allow_unprotected: false, exists: false }
    }
}

/// A finished migration. It keeps the copied leases alive, so hold it until the clients reach the target.
pub struct Completion {
    /// Whether this run or an earlier one has made the cutover.
    pub outcome: Outcome,
    /// The last revision of the source.
    pub revision: i64,
    _session: Session,
}

impl Migration {
    /// A migration that cuts over as soon as the target has caught up.
    pub fn new(source: Access, target: Access, seed: Seed) -> Self {
        Self { source, target, seed, cutover: None, progress: Progress::default() }
    }

    /// Runs or resumes the migration. If the future is dropped during the cutover, a Daymark source accepts writes again
    /// within seconds unless it was handed over. An etcd source keeps its CORRUPT alarm.
    pub async fn run(&self) -> Result<Completion> {
        let intent = Intent::Migrate(match &self.seed {
            Seed::Existing => Target::Existing,
            Seed::Snapshot(_) => Target::Awaited,
            Seed::Tenant(_) if self.target.tenant.is_none() => fail!(InvalidArgument, "the new tenant needs a name"),
            Seed::Tenant(new) => Target::Created { exists: new.exists },
        });
        let mut session = self.session(&intent)?;
        let (outcome, revision) = Box::pin(drive(&mut session, &intent, machine::next, &self.progress)).await?;
        if let Outcome::Switched(_) = outcome {
            let target = session.site(Side::Target)?;
            let listed = target.root.tenants().get(target.name()).await.ok().flatten();
            if listed.and_then(|listed| listed.usage).is_some_and(|usage| usage.compact_revision > revision) {
                self.progress.report(Event::RevisionRaised);
            }
        }
        Ok(Completion { outcome, revision, _session: session })
    }

    /// Follows and compares until `stop` is ready, without a cutover and without changing the source. Another shadow or
    /// [`run`](Self::run) can continue with the copy, unless the source has compacted the revisions that it lacks.
    pub async fn shadow(&self, shadow: Shadow, stop: impl Future<Output = ()>) -> Result<ShadowEnd> {
        let intent = match &self.seed {
            Seed::Existing => Intent::Shadow(Target::Existing, shadow),
            Seed::Snapshot(_) => Intent::Shadow(Target::Awaited, shadow),
            Seed::Tenant(_) => fail!(InvalidArgument, "a shadow needs a snapshot, or an existing copy"),
        };
        let mut session = self.session(&intent)?;
        let old = session.site(Side::Source)?.clone();
        let new = session.site(Side::Target)?.clone();
        let mut failure = tokio::select! {
            ended = Box::pin(drive(&mut session, &intent, machine::next, &self.progress)) => ended.err(),
            () = stop => None,
        };
        let Ok(copier) = session.copier() else {
            return Err(failure.unwrap_or(Error::new(ErrorKind::Canceled, "stopped before the shadow had begun")));
        };
        if failure.is_none() {
            let at_stop = within(RESPONSE_TIMEOUT, shadow::revision(&old)).await;
            match within(CONCLUSION_MAX, Box::pin(copier.audit(true))).await {
                // A large store needs longer for a comparison. But earlier ones prove nothing if the copy has stopped since.
                Err(error) if error.is_retryable() => {
                    self.progress.report(Event::NotConcluded(error));
                    let checked = within(RESPONSE_TIMEOUT, shadow::check_current(&new, at_stop)).await;
                    failure = checked.err().map(|error| error.context("the copy is not known to be current"));
                }
                concluded => failure = concluded.err(),
            }
        }
        let applied = copier.revision();
        session.stop_copying();
        match failure.take() {
            Some(error) => failure = Some(shadow::with_stray_change(error, &new, applied).await),
            None => match within(2 * RESPONSE_TIMEOUT, shadow::pause(&old, &new)).await {
                Ok(true) => self.progress.report(Event::Paused),
                Ok(false) => {}
                Err(error) => self.progress.report(Event::NotPaused(error)),
            },
        }
        let (source, target) = join(shadow::footprints(&old), shadow::footprints(&new)).await;
        Ok(ShadowEnd { failure, source, target })
    }

    /// Lets the source serve again after the cutover, and returns its revision. The target is stopped first, and must be
    /// unchanged. If it is lost for good, it is not contacted, and the source continues at a far higher revision.
    pub async fn take_back(&self, is_target_lost: bool) -> Result<i64> {
        let intent = Intent::TakeBack { is_target_lost };
        Ok(Box::pin(drive(&mut self.session(&intent)?, &intent, machine::next, &self.progress)).await?.1)
    }

    fn session(&self, intent: &Intent) -> Result<Session> {
        let mut session = Session::new(intent.clone(), self.seed.clone(), self.progress.clone());
        let mut target = Site::new(self.target.clone(), false)?;
        target.needs_root = matches!(intent, Intent::Migrate(Target::Created { .. }));
        let mut source = Site::new(self.source.clone(), false)?;
        source.is_read_only = matches!(intent, Intent::Shadow(..));
        session.sites = [Some(source), Some(target)];
        session.cutover = self.cutover.clone();
        Ok(session)
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let Ok(result) = timeout(limit, work).await else { fail!(Unavailable, "it has taken more than {limit:?}") };
    result
}

/// Lets the copy of a tenant serve that is arriving or has moved, because the other side of its move is lost for good.
/// Returns the revision at which it continues.
pub async fn adopt(root: &Client, tenant: &Tenant) -> Result<i64> {
    let store = Store { tenant: tenant.clone(), ..Store::default() };
    let is_stopped = matches!(store.state(), FenceState::Arriving | FenceState::Moved);
    require!(is_stopped, FailedPrecondition, "the tenant {} has neither moved nor is it arriving", tenant.name);
    Ok(root.tenants().fence(store.opening(true)).await?.revision)
}
