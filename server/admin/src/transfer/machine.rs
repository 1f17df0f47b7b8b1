//! [`next`], the pure function that chooses every step of every transfer.
//!
//! A step may be executed long after its observation, even after its command has died. So each step either carries a
//! condition that the server checks, or rests on a fact that cannot change any more:
//!
//! | step | why it is safe later |
//! |---|---|
//! | record | compares the directory's revision |
//! | hand over | compares the attempt, the revision and the version |
//! | open | the other side was handed over to this very copy; a take-back first stops the copy |
//! | take back | compares the attempt; of two stores that were handed over to each other, only the first may serve |
//! | delete a copy | it was abandoned or claimed, the source's version was raised afterwards, and the source still served then |
//! | delete the source | it was handed over, and the directory says so |
//!
//! For example, a rollback races with a mover. The mover reads the source's version 7, and *then* observes that the
//! transfer is still wanted. The rollback cancels the transfer, abandons the copy, and *then* raises the version to 8.
//! If the mover's handover arrives after that, it fails on the version. If it arrives earlier, the rollback sees it in
//! its next observation, and opens the copy instead of deleting it.

use std::time::Duration;

use daymark_client::tenant::{Fence, FenceAction, FenceRequest, FenceState};
use daymark_core::messages::SWITCH_MEMBER_ID;
use daymark_proxy::records::{Part, Place, Stage, Tenant as Record};
use daymark_state::published::tenancy::is_split;

use super::Outcome;
use super::state::{Address, Edit, Goal, Intent, Observed, Phase, Run, Side, Step, Store, Target, Transfer};
use crate::{Error, ErrorKind, Remedy, Result};

/// The longest freeze that a cluster grants.
const HOLD_MAX: Duration = Duration::from_secs(300);
/// The destination of an abandoned copy.
const NOWHERE: &str = "nowhere: the transfer was given up";

/// Chooses the step that brings the `seen` state closer to `intent`. An error ends the run.
pub fn next(intent: &Intent, run: &Run, seen: &Observed) -> Result<Step> {
    match intent {
        Intent::Migrate(target) => migrate(*target, run, seen),
        Intent::Shadow(target, _) => shadow(*target, run, seen),
        Intent::TakeBack { is_target_lost } => take_back(*is_target_lost, run, seen),
        Intent::Fleet { whole, goal } => {
            let Some(stored) = &seen.record else { fail!(NotFound, "the tenant {whole} was deleted") };
            match &seen.transfer {
                Some(transfer) if transfer.is_pending => resolve(goal, transfer, &stored.record, run, seen),
                Some(transfer) => clean_up(transfer, &stored.record, run, seen),
                None => begin_or_end(whole, goal, &stored.record, run),
            }
        }
    }
}

fn migrate(kind: Target, run: &Run, seen: &Observed) -> Result<Step> {
    let target = seen.target.as_ref().filter(|target| !target.tenant.filling);
    let Some(source) = seen.source.as_ref().filter(|source| !source.tenant.filling) else {
        return missing_source(target);
    };
    let place = &source.place;
    require!(
        source.state() != FenceState::Arriving,
        FailedPrecondition,
        "{place} is the unfinished copy of another move"
    );
    if let Some(revision) = cutover_revision(source, target, run)? {
        let target = seen.store(Side::Target)?;
        return Ok(open(target)?.unwrap_or(Step::Done { outcome: switched(run), revision }));
    }
    if let Some(failure) = &run.failure {
        return Err(failure.clone().context("not switched"));
    }
    require!(!is_split(&source.tenant), TenantSplit, "{place} has only some of the keys of a split tenant");
    advance(kind, source, run, seen)
}

/// Has no step that changes the source, and never ends by itself.
fn shadow(kind: Target, run: &Run, seen: &Observed) -> Result<Step> {
    let Some(source) = seen.source.as_ref().filter(|source| !source.tenant.filling) else {
        return missing_source(None);
    };
    check_not_stopped(source)?;
    if let Some(failure) = &run.failure {
        return Err(failure.clone());
    }
    require!(!is_split(&source.tenant), TenantSplit, "{} has only some of the keys of a split tenant", source.place);
    // With the sides swapped by mistake, the shadow would renew etcd's leases.
    if let Some(Store { place, .. }) = seen.target.as_ref().filter(|it| !it.has_fence && !it.is_tenant) {
        fail!(FailedPrecondition, "the copy at {place} must be a Daymark cluster, and the caller its root");
    }
    let Some([original, _]) = run.pair else { return Ok(follow(kind, source, seen)) };
    require!(source.identity() == original, FailedPrecondition, "the old tenant was replaced");
    Ok(Step::Audit)
}

/// Fails unless the `source` of a shadow serves. After a cutover, the copy has clients and must be left alone.
pub fn check_not_stopped(source: &Store) -> Result<()> {
    require!(
        source.is_resident() && source.alarm.is_none(),
        FailedPrecondition,
        "{} does not serve, because of a migration or a CORRUPT alarm, so it cannot have a shadow",
        source.place
    );
    Ok(())
}

/// The next step of letting a copy follow `source` that the operator provides.
fn follow(kind: Target, source: &Store, seen: &Observed) -> Step {
    match seen.target.as_ref().filter(|copy| copy.is_paused_shadow_of(source)) {
        Some(copy) => Step::Open(Side::Target, copy.opening(false)),
        None => Step::Copy { from_snapshot: kind == Target::Awaited },
    }
}

fn missing_source(target: Option<&Store>) -> Result<Step> {
    match target.filter(|target| target.tenant.origin.is_some()) {
        None => fail!(NotFound, "the old cluster has no tenant with this name; `daymark tenant list` shows all"),
        Some(copy) if copy.state() == FenceState::Arriving => fail!(
            NotFound,
            "the old cluster has no tenant of this name, and the copy has not been opened. If the old one was renamed, \
             give its new name and that of the copy. If it is lost for good, `daymark tenant adopt {}` in the new \
             cluster lets the copy serve, with the data that has arrived",
            copy.tenant.name
        ),
        Some(Store { place, .. }) => {
            fail!(
                NotFound,
                "the old cluster has no such tenant, and a move has made {place}: there is nothing left to do"
            )
        }
    }
}

/// The revision at which a migration has cut over to `target`, if it has.
fn cutover_revision(source: &Store, target: Option<&Store>, run: &Run) -> Result<Option<i64>> {
    if let Some(fence @ Fence { revision, destination, .. }) = source.moved() {
        if target.is_some_and(|target| target.is_destination_of(fence)) {
            return Ok(Some(*revision));
        }
        let message = format!("the old store has moved at revision {revision}, to {destination}, and serves no more");
        return Err(Error::new(ErrorKind::FailedPrecondition, message).with_remedy(Remedy::DeclareLost));
    }
    if let Phase::Switched { revision } = run.phase {
        let is_in_force = !source.has_fence && run.pair == target.map(|it| [source.identity(), it.identity()]);
        require!(is_in_force, Canceled, "another command has taken the move back");
        return Ok(Some(revision));
    }
    // With the alarm, only the target shows an earlier cutover: it has been opened, or has got further.
    let may_have_switched = source.alarm.is_some() && run.pair.is_none();
    let Some(target) = target.filter(|it| may_have_switched && it.state() != FenceState::Arriving) else {
        return Ok(None);
    };
    require!(
        target.tenant.origin.is_some() || target.revision <= source.revision,
        FailedPrecondition,
        "the old cluster was stopped at revision {}, and the new one has later ones: if this migration has switched \
         before, it is complete, and only the new cluster has the writes since then",
        source.revision
    );
    Ok(target.is_copy_of(source).then_some(source.revision))
}

fn switched(run: &Run) -> Outcome {
    if run.may_have_switched { Outcome::Switched(run.pause) } else { Outcome::Completed }
}

/// The step that lets the destination of a handover serve, unless it does.
fn open(copy: &Store) -> Result<Option<Step>> {
    match copy.moved() {
        _ if copy.is_unopened() => Ok(Some(Step::Open(Side::Target, copy.opening(false)))),
        Some(Fence { destination, .. }) => {
            fail!(FailedPrecondition, "the move was complete, and the new copy has moved on, to {destination}")
        }
        None => Ok(None),
    }
}

/// The next step towards the handover of `source`.
fn advance(kind: Target, source: &Store, run: &Run, seen: &Observed) -> Result<Step> {
    let Some([original, copy]) = run.pair else {
        return match kind {
            Target::Created { exists } => claim_name(exists, source, run, seen),
            Target::Existing | Target::Awaited => Ok(follow(kind, source, seen)),
        };
    };
    require!(source.identity() == original, FailedPrecondition, "the old tenant was replaced");
    let is_usable = |target: &&Store| match kind {
        Target::Created { .. } if target.tenant.origin.is_some() => target.state() == FenceState::Arriving,
        _ => target.is_resident(),
    };
    let Some(target) = seen.target.as_ref().filter(|target| target.identity() == copy).filter(is_usable) else {
        fail!(Canceled, "the copy in the new cluster was deleted, renamed or opened");
    };
    let mut destination = target.as_destination(run.attempt);
    if kind == Target::Awaited {
        // A restored tenant has a cluster id of its own, by which a move back recognizes the remains.
        destination.destination_epoch = target.cluster_id;
    }
    cut_over(Side::Source, source, destination, run, seen.transfer.as_ref())
}

/// Creates the new tenant, continues with an earlier copy, or removes what is safe to remove under its name.
fn claim_name(exists: bool, source: &Store, run: &Run, seen: &Observed) -> Result<Step> {
    let refuse = |kind, message: &str, remedy| Err(Error::new(kind, message).with_remedy(remedy));
    let Some(found) = seen.target.as_ref().filter(|target| !target.tenant.filling) else {
        if exists {
            return refuse(ErrorKind::NotFound, "the new cluster has no complete copy", Remedy::DoNotResume);
        }
        return Ok(Step::Copy { from_snapshot: true });
    };
    let name = &found.tenant.name;
    let is_related = source.is_tenant && found.cluster_id == source.cluster_id;
    let went_to_source = found.moved().is_some_and(|fence| fence.destination_epoch == source.cluster_id);
    let occupant = match found.state() {
        FenceState::Arriving if found.is_copy_of(source) => return Ok(Step::Copy { from_snapshot: false }),
        _ if is_related && found.is_unopened() && seen.transfer.is_some() => return Ok(discard(found, run, seen)),
        FenceState::Moved if is_related || went_to_source => return remove_remains(source, found, run, seen),
        FenceState::Serving if exists && found.tenant.origin.is_none() => {
            return Ok(Step::Copy { from_snapshot: false });
        }
        FenceState::Arriving => format!(
            "an unfinished copy of another store under the name {name}: end that move, or remove the copy there with \
             `daymark tenant delete {name} --unfinished`"
        ),
        FenceState::Moved => format!("the remains of another tenant {name}, which has moved away: delete them"),
        _ if found.is_copy_of(source) => fail!(
            FailedPrecondition,
            "{name} has been moved before, and the old store takes writes again; compare the two, because each may \
             have writes that the other lacks"
        ),
        _ => {
            let message = format!("the new cluster has a tenant {name} already");
            return refuse(ErrorKind::AlreadyExists, &message, Remedy::RenameOrResume);
        }
    };
    refuse(ErrorKind::AlreadyExists, &format!("the new cluster has {occupant}"), Remedy::Rename)
}

/// The next step of deleting the `remains` of an earlier move, which a concurrent take-back could reactivate.
///
/// A take-back stops `source`, and *then* observes that the remains are unclaimed. This claims them, and *then* ends
/// every attempt that has stopped `source` before. So one of the two notices the other.
fn remove_remains(source: &Store, remains: &Store, run: &Run, seen: &Observed) -> Result<Step> {
    // The directory of a fleet allows one transfer at a time.
    if seen.transfer.is_some() {
        return Ok(Step::Delete(Side::Target));
    }
    require!(
        source.alarm != Some(SWITCH_MEMBER_ID),
        FailedPrecondition,
        "another migration or a take-back has stopped {}: finish that first",
        source.place
    );
    let has_version = source.tenant.id != 0;
    Ok(match &source.tenant.fence {
        _ if !remains.is_claimed => Step::Claim,
        Some(frozen) => Step::Thaw(Side::Source, source.request(FenceAction::Thaw, frozen.clone())),
        None if has_version && run.invalidated != Some(seen.cancellation()) => Step::Invalidate,
        None => Step::Delete(Side::Target),
    })
}

/// The number of an attempt to take the `handover` back. Its upper half is that of the handover plus one, and its lower
/// half is `random`. This orders two fences that name each other, without a clock.
fn attempt_after(handover: &Fence, random: u64) -> u64 {
    const LOWER_HALF: u64 = u32::MAX as u64;
    (handover.attempt | LOWER_HALF).wrapping_add(1) | (random & LOWER_HALF)
}

/// The next step of stopping `store` for good, in favour of `destination`.
fn cut_over(side: Side, store: &Store, destination: Fence, run: &Run, transfer: Option<&Transfer>) -> Result<Step> {
    Ok(match run.phase {
        Phase::Unprepared => Step::Prepare,
        Phase::Prepared { hold } if store.has_fence => {
            let fence = Fence { hold_millis: hold.min(HOLD_MAX).as_millis() as i64, ..destination };
            Step::Freeze(side, store.request(FenceAction::Freeze, fence))
        }
        // An earlier alarm may be that of a complete migration, so this run must never disarm it.
        Phase::Prepared { .. } if store.alarm.is_none() => Step::RaiseAlarm(side),
        Phase::Prepared { .. } | Phase::Stopped => Step::Synchronize,
        Phase::Synchronized { revision, version } if store.has_fence => {
            let fence = Fence { revision, ..destination };
            let request = match transfer {
                Some(Transfer { prefix: Some(prefix), target, .. }) => FenceRequest {
                    key: prefix.clone().into(),
                    ..store.request(FenceAction::Split, Fence { destination: target.name.clone(), ..fence })
                },
                _ => store.request(FenceAction::HandOver, fence),
            };
            Step::HandOver(side, FenceRequest { version, ..request })
        }
        Phase::Synchronized { revision, .. } if store.alarm.is_some() && store.revision == revision => Step::KeepAlarm,
        Phase::Synchronized { .. } | Phase::Switched { .. } => {
            fail!(Canceled, "somebody has allowed writes to {} again", store.place)
        }
    })
}

/// The next step of deleting an unopened `copy` whose source serves.
fn discard(copy: &Store, run: &Run, seen: &Observed) -> Step {
    if copy.tenant.filling {
        Step::DeleteUnfilled
    } else if !copy.is_abandoned() {
        let nowhere = Fence { attempt: 1, destination: NOWHERE.into(), ..Fence::default() };
        Step::Abandon(copy.request(FenceAction::HandOver, nowhere))
    } else if run.invalidated != Some(seen.cancellation()) {
        Step::Invalidate
    } else {
        Step::Delete(Side::Target)
    }
}

/// A cutover in the opposite direction, which copies nothing and therefore requires that nothing has changed.
fn take_back(is_target_lost: bool, run: &Run, seen: &Observed) -> Result<Step> {
    let Some(source) = &seen.source else { return missing_source(None) };
    // Any other such alarm reports damage.
    if source.moved().is_none() && source.alarm != Some(SWITCH_MEMBER_ID) {
        require!(
            run.may_have_reopened,
            FailedPrecondition,
            "the old store has not been moved, so there is nothing to take back"
        );
        return Ok(Step::Done { outcome: Outcome::GivenUp, revision: source.revision });
    }
    if let Some(failure) = &run.failure {
        return Err(failure.clone());
    }
    let reopen = match source.moved() {
        Some(_) => Step::Open(Side::Source, source.opening(is_target_lost)),
        None => Step::DisarmAlarm(Side::Source),
    };
    if is_target_lost {
        return Ok(reopen);
    }
    let revision = source.moved().map_or(source.revision, |fence| fence.revision);
    let is_copy = |target: &&Store| match source.moved() {
        _ if target.tenant.filling => false,
        Some(fence) => target.is_destination_of(fence),
        None if target.tenant.origin.is_some() => target.is_copy_of(source),
        None => target.revision >= revision,
    };
    let Some(target) = seen.target.as_ref().filter(is_copy) else {
        let to = source.moved().map(|fence| format!(", which went to {}", fence.destination)).unwrap_or_default();
        let message = format!("the new store is not the copy of the old store{to}");
        return Err(Error::new(ErrorKind::FailedPrecondition, message).with_remedy(Remedy::DeclareLost));
    };
    let destination = source.as_destination(source.moved().map_or(run.attempt, |it| attempt_after(it, run.attempt)));
    if target.state() == FenceState::Arriving {
        return Ok(Step::Abandon(target.request(FenceAction::HandOver, destination)));
    }
    if let Some(fence) = target.moved().filter(|fence| !source.is_destination_of(fence)) {
        fail!(FailedPrecondition, "the new copy has moved on, to {}", fence.destination);
    }
    require!(
        source.moved().zip(target.moved()).is_none_or(|(own, other)| own.attempt != attempt_after(other, own.attempt)),
        FailedPrecondition,
        "a take-back in the opposite direction is not complete: repeat it, with the two sides swapped"
    );
    require!(
        target.revision == revision || (target.moved().is_some() && target.revision < revision),
        TargetChanged,
        "the new store has taken writes since the switch, has ended a lease, or had to skip revisions. The old one \
         lacks these: move it back with the two sides swapped"
    );
    if target.moved().is_some() || (matches!(run.phase, Phase::Switched { .. }) && !target.has_fence) {
        return Ok(reopen);
    }
    require!(
        !source.is_claimed,
        FailedPrecondition,
        "a move or a restore has begun to replace the old store: move the tenant back with the two sides swapped"
    );
    cut_over(Side::Target, target, destination, run, None)
}

fn edit(kind: Edit, record: &Record, change: impl FnOnce(&mut Record)) -> Step {
    let mut record = record.clone();
    record.canceled = matches!(kind, Edit::Cancel | Edit::Sweep);
    change(&mut record);
    Step::Record(kind, Box::new(record))
}

/// Fails if a transfer of the tenant `whole` is under way.
pub fn check_settled(whole: &str, record: &Record) -> Result<()> {
    let Some(Transfer { target: Address { name, cell }, prefix, .. }) = Transfer::pending(whole, record) else {
        return Ok(());
    };
    let what = if prefix.is_some() { "split" } else { "move" };
    fail!(
        Conflict,
        "the {what} of {name} to {cell} is not complete: wait for its command, repeat it, or run `daymark fleet settle \
         {whole}`"
    )
}

/// The directory has no transfer that concerns `goal`.
fn begin_or_end(whole: &str, goal: &Goal, record: &Record, run: &Run) -> Result<Step> {
    let done = |outcome| Ok(Step::Done { outcome, revision: 0 });
    let has = |edit| run.edits.contains(&edit);
    let Goal::Place { name, to, prefix } = goal else {
        return done(match (has(Edit::Switch), has(Edit::Withdraw)) {
            (true, _) => Outcome::Completed,
            (false, true) => Outcome::GivenUp,
            (false, false) => Outcome::Unneeded,
        });
    };
    let exists = name == whole || record.part(name).is_some();
    let place = record.place(name);
    let has_started = has(Edit::Begin) || has(Edit::Sweep) || run.pair.is_some() || run.failure.is_some();
    if has(Edit::Switch) || (exists && place.cell == *to && place.next.is_none()) {
        return done(if has_started || has(Edit::Switch) { switched(run) } else { Outcome::Unneeded });
    }
    check_settled(whole, record)?;
    require!(exists || prefix.is_some(), NotFound, "the fleet has no tenant {name:?}");
    require!(!exists || prefix.is_none(), AlreadyExists, "another command has just split {name} off");
    require!(place.store != 0, FailedPrecondition, "{name} is still being created: repeat that command");
    require!(!place.cell.is_empty(), FailedPrecondition, "its cell is lost: restore it, or see `daymark fleet status`");
    let announce = |record: &mut Record| match prefix.clone() {
        None => record.place_mut(name).next = Some(to.clone()),
        Some(prefix) => {
            let place = Place { cell: to.clone(), store: record.home.store, ..Place::default() };
            record.parts.push(Part { name: name.clone(), prefix, stage: Stage::Splitting, since: 0, place });
        }
    };
    match run.failure.clone().filter(|_| has(Edit::Cancel)) {
        _ if run.has_stray_copy => Ok(edit(Edit::Sweep, record, announce)),
        Some(failure) if has(Edit::Begin) => Err(failure.context("nothing has changed")),
        // The source may have compacted what the copy of the earlier run lacks.
        Some(failure) => Ok(Step::Restart(failure)),
        None if has_started => fail!(Canceled, "another command has ended this transfer; see `daymark fleet status`"),
        None if run.has_checked => Ok(edit(Edit::Begin, record, announce)),
        None => Ok(Step::Check),
    }
}

/// Fails unless `found` is the tenant that `record` has at `address`.
fn expect<'a>(found: Option<&'a Store>, Address { name, cell }: &Address, record: &Record) -> Result<&'a Store> {
    let Some(store) = found.filter(|store| !store.tenant.filling) else {
        fail!(NotFound, "the cell {cell} has no tenant {name}; see `daymark fleet status`");
    };
    require!(
        store.cluster_id == record.place(name).store,
        FailedPrecondition,
        "the cell {cell} has another {name} than the directory knows, as after a restore: `daymark fleet add-cell \
         {cell}` takes it over"
    );
    Ok(store)
}

/// Takes a pending transfer forward or back.
fn resolve(goal: &Goal, transfer: &Transfer, record: &Record, run: &Run, seen: &Observed) -> Result<Step> {
    let Address { name, cell } = &transfer.target;
    let store = record.place(&transfer.source.name).store;
    let copy = seen.target.as_ref().filter(|it| it.tenant.origin.is_some() && it.tenant.cluster_id == store);
    let switch = |unix_secs| {
        edit(Edit::Switch, record, |record| match record.parts.iter_mut().find(|it| it.stage == Stage::Splitting) {
            Some(part) => {
                part.stage = Stage::Purging;
                part.since = unix_secs;
            }
            None => {
                let place = record.place_mut(name);
                place.left = Some(place.cell.clone());
                place.go_to(cell, unix_secs);
            }
        })
    };
    let withdraw = || {
        edit(Edit::Withdraw, record, |record| {
            record.place_mut(name).next = None;
            record.parts.retain(|part| part.stage != Stage::Splitting);
        })
    };
    if goal.has_lost(&transfer.source) {
        return Ok(match copy {
            // Only a handover opens a copy, and that was soon after its creation.
            Some(copy) if copy.is_resident() => switch(copy.tenant.created_unix_seconds),
            Some(copy) if copy.moved().is_none() => discard(copy, run, seen),
            // An abandoned copy is kept, because it may be all that is left.
            _ => withdraw(),
        });
    }
    let source = expect(seen.source.as_ref(), &transfer.source, record)?;
    if let Some((epoch, unix_secs)) = transfer.receipt(source) {
        let opening = copy.filter(|copy| copy.tenant.epoch == epoch).map(open).transpose()?;
        return Ok(opening.flatten().unwrap_or_else(|| switch(unix_secs)));
    }
    if !record.canceled {
        return Ok(match goal {
            Goal::Place { .. } if run.failure.is_none() => {
                advance(Target::Created { exists: false }, source, run, seen).unwrap_or_else(Step::Abort)
            }
            _ => edit(Edit::Cancel, record, |_| {}),
        });
    }
    Ok(match (copy, &source.tenant.fence) {
        (_, Some(fence)) if fence.state() == FenceState::Frozen => {
            Step::Thaw(Side::Source, source.request(FenceAction::Thaw, fence.clone()))
        }
        (Some(copy), _) if copy.is_resident() => {
            fail!(FailedPrecondition, "both {} and {cell} serve {name}: compare them", transfer.source.cell)
        }
        (Some(copy), _) if copy.is_unopened() => discard(copy, run, seen),
        _ if run.invalidated.is_none_or(|(revision, _)| revision != seen.cancellation().0) => Step::Invalidate,
        _ => withdraw(),
    })
}

/// Deletes the old data of a transfer whose cutover is recorded.
fn clean_up(transfer: &Transfer, record: &Record, run: &Run, seen: &Observed) -> Result<Step> {
    let Address { name, cell } = &transfer.target;
    let deletion = match transfer.prefix {
        None => seen.source.as_ref().and_then(Store::moved).map(|_| Step::Delete(Side::Source)),
        Some(_) if run.purged.as_ref() == Some(name) => None,
        Some(_) => expect(seen.source.as_ref(), &transfer.source, record).map(|_| Some(Step::Purge))?,
    };
    let Some(deletion) = deletion else {
        return Ok(edit(Edit::Finish, record, |record| match transfer.prefix {
            None => record.place_mut(name).left = None,
            Some(_) => record.parts.iter_mut().filter(|it| it.name == *name).for_each(|it| it.stage = Stage::Done),
        }));
    };
    let successor = expect(seen.target.as_ref(), &transfer.target, record);
    let successor = successor.map_err(|error| error.context("the old copy is kept"))?;
    require!(
        successor.is_resident(),
        FailedPrecondition,
        "the old copy is kept, because {name} does not serve in {cell}"
    );
    Ok(deletion)
}
