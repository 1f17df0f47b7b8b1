//! [`Session`], which executes the steps of a transfer in real clusters.

use std::sync::Arc;
use std::time::Duration;

use daymark_client::tenant::TenantSettings;
use daymark_core::tenant_settings::with_defaults;
use daymark_state::apply::state::auth::StoredAuth;
use tokio::sync::Notify;

use super::copier::{Copier, Ends};
use super::driver::{Clusters, Reply};
use super::site::Site;
use super::state::{Intent, Observed, Phase, Side, Step, Store, Transfer};
use super::{Event, POLL_INTERVAL, Seed};
use crate::tenants::Profile;
use crate::{Context, Progress, Result, source};

/// Each retry observes the source, which should not notice that the copy of a shadow is down.
const SHADOW_RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The connections and the running copy of one operation.
pub struct Session {
    /// The source and the target. A fleet sets them as it learns where they are.
    pub sites: [Option<Site>; 2],
    pub seed: Seed,
    pub cutover: Option<Arc<Notify>>,
    intent: Intent,
    progress: Progress<Event>,
    copier: Option<Copier>,
    /// For a take-back: the users of both sides, and the target's auth version before they were read.
    users: Option<([StoredAuth; 2], Option<u64>)>,
}

impl Session {
    pub fn new(intent: Intent, seed: Seed, progress: Progress<Event>) -> Self {
        Self { sites: [None, None], seed, cutover: None, intent, progress, copier: None, users: None }
    }

    pub fn site(&self, side: Side) -> Result<&Site> {
        let Some(site) = &self.sites[side as usize] else { fail!(Internal, "a step needs a store that is lost") };
        Ok(site)
    }

    /// Stops following the source, and renewing the leases of the copy.
    pub fn stop_copying(&mut self) {
        self.copier = None;
    }

    pub fn copier(&mut self) -> Result<&mut Copier> {
        let Some(copier) = &mut self.copier else { fail!(Canceled, "another command has ended this transfer") };
        Ok(copier)
    }

    async fn start_copying(&mut self, from_snapshot: bool, seen: &Observed) -> Result<Reply> {
        self.stop_copying();
        let ends = Ends {
            old: self.site(Side::Source)?.clone(),
            new: self.site(Side::Target)?.clone(),
            source: seen.store(Side::Source)?.clone(),
            prefix: seen.transfer.as_ref().and_then(|transfer| transfer.prefix.clone()).map(Into::into),
            seed: self.seed.clone(),
            shadow: if let Intent::Shadow(_, shadow) = self.intent { Some(shadow) } else { None },
            progress: self.progress.clone(),
        };
        let existing = seen.target.clone().map(|target| target.tenant);
        let copier = Box::pin(Copier::start(ends, from_snapshot, existing, self.cutover.clone())).await?;
        Ok(Reply::Following(self.copier.insert(copier).identity()))
    }

    /// Reads the users of both sides, unless they are known. That may take long, so it precedes the freeze.
    async fn read_users(&mut self) -> Result<()> {
        let target = self.site(Side::Target)?;
        let version = source::auth_version(&target.store).await.context("the new cluster")?;
        if self.users.as_ref().is_none_or(|(_, known)| *known != version) {
            let old = self.site(Side::Source)?.read_auth(&self.progress).await.context("the old cluster")?;
            let new = target.read_auth(&self.progress).await.context("the new cluster")?;
            self.users = Some(([old, new], version));
        }
        Ok(())
    }

    /// Fails if a take-back would undo a change that has no revision. Returns the version of the target.
    async fn compare_profiles(&self, seen: &Observed) -> Result<i64> {
        let target = self.site(Side::Target)?;
        let version = source::auth_version(&target.store).await.context("the new cluster")?;
        let Some(([old_users, new_users], _)) = self.users.clone().filter(|(_, known)| *known == version) else {
            fail!(Conflict, "users or roles have just changed");
        };
        let original = &seen.store(Side::Source)?.tenant;
        let copy = target.listed(&seen.store(Side::Target)?.tenant).await?.tenant.unwrap_or_default();
        let new = Profile::of(&copy).with_users(new_users);
        let Profile { settings, kamaji, layout, shared_names, used_revision, users: _ } = Profile::of(original);
        let old = if original.id == 0 || copy.id == 0 {
            // Only tenants have settings.
            new.clone()
        } else {
            let settings = self.expected_settings(settings, &new.settings, copy.origin.is_some());
            // A copy with another name is not Kamaji's.
            Profile { settings, kamaji: kamaji && new.kamaji, layout, shared_names, used_revision, users: None }
        };
        let mut differences: Vec<_> =
            old.with_users(old_users).differences(&new).iter().map(ToString::to_string).collect();
        // A lease without keys may have expired since, with its bookmarks. It then expires again.
        if let Some((old_leases, old_bookmarks)) = self.site(Side::Source)?.leases_and_bookmarks().await?
            && let Some((leases, bookmarks)) = target.leases_and_bookmarks().await?
        {
            differences.extend((!leases.is_subset(&old_leases)).then(|| "leases".to_owned()));
            differences.extend((!bookmarks.is_subset(&old_bookmarks)).then(|| "bookmarks".to_owned()));
        }
        require!(
            differences.is_empty(),
            TargetChanged,
            "the new store has other {} than the old one, which a take-back would revert: move it back with the two \
             sides swapped",
            differences.join(", ")
        );
        Ok(copy.version)
    }

    /// The settings that the migration of a tenant with the `original` ones has given to a copy that has `current` ones.
    fn expected_settings(&self, original: TenantSettings, current: &TenantSettings, was_moved: bool) -> TenantSettings {
        match &self.seed {
            Seed::Tenant(_) if with_defaults(&original, current) == *current => current.clone(),
            Seed::Tenant(new) => with_defaults(&(new.settings)(original), current),
            _ if was_moved => with_defaults(&original, current),
            // The operator has restored the copy with settings of its own.
            _ => current.clone(),
        }
    }
}

impl Clusters for Session {
    async fn read_store(&mut self, side: Side, _: Option<&Transfer>) -> Result<Option<Store>> {
        self.site(side)?.observe().await.context(cluster_of(side))
    }

    async fn back_off(&mut self) {
        let is_shadowing = matches!(self.intent, Intent::Shadow(..)) && self.copier.is_some();
        tokio::time::sleep(if is_shadowing { SHADOW_RETRY_PAUSE } else { POLL_INTERVAL }).await;
    }

    async fn execute(&mut self, step: &Step, seen: &Observed) -> Result<Reply> {
        let is_take_back = matches!(self.intent, Intent::TakeBack { .. });
        let side = match step {
            Step::Copy { from_snapshot } => return self.start_copying(*from_snapshot, seen).await,
            Step::Prepare if is_take_back => {
                self.read_users().await?;
                self.compare_profiles(seen).await?;
                return Ok(Reply::Reached(Phase::Prepared { hold: Duration::from_secs(10) }));
            }
            Step::Synchronize if is_take_back => {
                let version = self.compare_profiles(seen).await?;
                let revision = seen.store(Side::Target)?.revision;
                return Ok(Reply::Reached(Phase::Synchronized { revision, version }));
            }
            Step::Prepare => return Box::pin(self.copier()?.prepare()).await.map(Reply::Reached),
            Step::Synchronize => return Box::pin(self.copier()?.synchronize()).await.map(Reply::Reached),
            Step::Audit => return Box::pin(self.copier()?.audit(false)).await.map(|()| Reply::Done),
            Step::KeepAlarm => return Ok(Reply::Done),
            Step::Freeze(side, _) | Step::HandOver(side, _) | Step::Open(side, _) | Step::Thaw(side, _) => *side,
            Step::RaiseAlarm(side) | Step::DisarmAlarm(side) | Step::Delete(side) => *side,
            Step::Invalidate => Side::Source,
            Step::Abandon(_) | Step::Claim | Step::DeleteUnfilled => Side::Target,
            Step::Check | Step::Record(..) | Step::Purge | Step::Abort(_) | Step::Restart(_) | Step::Done { .. } => {
                fail!(Internal, "{step:?} is no step of a session")
            }
        };
        if matches!((&self.intent, step), (Intent::TakeBack { is_target_lost: true }, Step::DisarmAlarm(_))) {
            self.progress.report(Event::RevisionNotRaised);
        }
        self.site(side)?.execute(step, seen.store(side), &self.progress).await.context(cluster_of(side))
    }
}

fn cluster_of(side: Side) -> &'static str {
    if side == Side::Source { "the old cluster" } else { "the new cluster" }
}
