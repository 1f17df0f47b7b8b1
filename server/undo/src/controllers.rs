//! Keeps an undo from reporting success for objects that Kubernetes then deletes again.
//!
//! The garbage collector remembers the UIDs of deleted owners, and watches each resource separately. If it sees a
//! restored object before its restored owner, it may trust that memory, whatever the order of the writes. Only a restart
//! of kube-controller-manager clears it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_admin::{Error, ErrorKind, Progress, Remedy, Result};
use daymark_api::mvccpb::KeyValue;

use crate::changes;
use crate::event::Event;
use crate::objects::{self, Phase, Relations};
use crate::plan::{Fate, Plan, Step};
use crate::stores::{Store, read};

/// By default, the controller manager renews its Lease every two seconds.
const LEASE_SILENCE: Duration = Duration::from_secs(6);
/// A kubelet may take 20 seconds to notice that a static Pod's manifest is gone.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The namespace controller acts after five seconds, and the garbage collector at once.
const OBSERVATION: Duration = Duration::from_secs(7);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The readable objects that an undo is about to bring back, by their keys.
pub struct Revived(Vec<(Bytes, Relations)>);

impl Revived {
    pub fn of(plans: &[Plan<'_>]) -> Self {
        let steps = plans.iter().flat_map(|plan| &plan.steps).filter(|step| step.fate == Fate::Due && step.revives());
        let relations = |step: &Step| Some((step.key.clone(), Relations::of(&step.key, &step.before.as_ref()?.value)?));
        Self(steps.filter_map(relations).collect())
    }

    /// Warns of each Namespace, definition and owner that the objects need, and that will be missing.
    pub async fn warn_of_orphans(
        &self,
        stores: &[Store],
        plans: &[Plan<'_>],
        progress: &Progress<Event>,
    ) -> Result<()> {
        let due = plans.iter().flat_map(|plan| &plan.steps).filter(|step| step.fate == Fate::Due);
        let planned: BTreeMap<_, _> = due.map(|step| (&step.key, &step.before)).collect();
        let afterwards = async |key: &Bytes| match planned.get(key) {
            Some(pair) => Ok(Some((*pair).clone())),
            None => read(stores, key).await,
        };
        let is_active = |pair: &KeyValue| Phase::of(&pair.value) != Phase::Terminating;
        let mut seen_containers = BTreeSet::new();
        let mut seen_owners: BTreeSet<_> = self.0.iter().map(|(_, relations)| &relations.uid).collect();
        for (key, Relations { containers, owners, .. }) in &self.0 {
            for container in containers.iter().map(|it| it.key()).filter(|it| seen_containers.insert(it.clone())) {
                if afterwards(&container).await?.is_some_and(|found| !found.as_ref().is_some_and(is_active)) {
                    progress.report(Event::ContainerMissing { key: key.clone(), container });
                }
            }
            for owner in owners.iter().filter(|owner| seen_owners.insert(&owner.uid)) {
                let is_owner = |pair: KeyValue| {
                    is_active(&pair) && Relations::of(&pair.key, &pair.value).is_none_or(|it| it.uid == owner.uid)
                };
                let mut may_exist = false;
                for key in &owner.keys {
                    may_exist = may_exist || afterwards(key).await?.is_none_or(|found| found.is_some_and(is_owner));
                }
                if !may_exist {
                    progress.report(Event::OwnerMissing { key: key.clone(), owner: owner.title.clone() });
                }
            }
        }
        Ok(())
    }
}

/// Fails if the garbage collector may delete what the undo writes, and the controller manager keeps renewing its Lease.
pub async fn wait_for_stop(stores: &[Store], plans: &[Plan<'_>], progress: &Progress<Event>) -> Result<()> {
    let steps = || plans.iter().flat_map(|plan| &plan.steps);
    // A key that is already back may be an owner that an earlier run has restored.
    let may_restore_owners = steps().any(|step| step.revives() || step.fate == Fate::Same);
    let at_risk = steps().filter(|step| step.fate == Fate::Due && may_regain_owner(step, may_restore_owners));
    let roots: BTreeSet<_> = at_risk.flat_map(|step| objects::possible_roots(&step.key)).collect();
    let mut is_checked = roots.is_empty();
    for root in roots {
        let key = Bytes::from([root, b"/leases/kube-system/kube-controller-manager"].concat());
        let Some(mut lease @ Some(_)) = read(stores, &key).await? else { continue };
        progress.report(Event::AwaitingControllers);
        let begun = Instant::now();
        let mut renewed = begun;
        while renewed.elapsed() < LEASE_SILENCE {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = read(stores, &key).await?.flatten();
            if now != lease {
                if begun.elapsed() >= STOP_TIMEOUT {
                    let message = "kube-controller-manager is running, so nothing was written";
                    return Err(Error::new(ErrorKind::FailedPrecondition, message).with_remedy(Remedy::StopControllers));
                }
                lease = now;
                renewed = Instant::now();
            }
        }
        is_checked = true;
    }
    if !is_checked {
        progress.report(Event::ControllersUnknown);
    }
    Ok(())
}

/// Whether `step` may write an owner reference that the object does not have now. An owner that exists is not safe
/// either: an earlier undo may have restored it, after the garbage collector had noted its absence.
fn may_regain_owner(step: &Step, may_restore_owners: bool) -> bool {
    let Some(before) = &step.before else { return false };
    let now = step.now.as_ref().filter(|now| now.create_revision == before.create_revision && !step.is_missing());
    if Phase::of(&before.value) == Phase::Encrypted {
        // If it still exists, the deletion of its owner may have orphaned it, or left it terminating.
        return now.is_none() || may_restore_owners;
    }
    let owners = |pair: &KeyValue| -> BTreeSet<_> {
        Relations::of(&step.key, &pair.value).into_iter().flat_map(|it| it.owners).map(|owner| owner.uid).collect()
    };
    !owners(before).is_subset(&now.map(owners).unwrap_or_default())
}

/// Gives the controllers time to act, and then marks the restored objects that are gone or terminating again.
pub async fn observe(plans: &mut [Plan<'_>], progress: &Progress<Event>) -> Result<()> {
    let is_observed = |step: &Step| matches!(step.fate, Fate::Written(_)) && !step.has_lease() && step.revives();
    if !plans.iter().flat_map(|plan| &plan.steps).any(is_observed) {
        return Ok(());
    }
    progress.report(Event::Observing(OBSERVATION));
    tokio::time::sleep(OBSERVATION).await;
    for plan in plans {
        let steps: Vec<_> = plan.steps.iter_mut().filter(|step| is_observed(step)).collect();
        let keys: Vec<_> = steps.iter().map(|step| (step.key.clone(), 0)).collect();
        for (step, now) in steps.into_iter().zip(changes::read_all(&plan.timeline.store.session, &keys).await?) {
            if now.is_none_or(|pair| Phase::of(&pair.value) == Phase::Terminating) {
                step.fate = Fate::DeletedAgain;
            }
        }
    }
    Ok(())
}
