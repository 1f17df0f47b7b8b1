//! The inputs and the output of the state machine: [`Intent`], [`Observed`], [`Run`] and [`Step`].

use std::time::Duration;

use daymark_client::tenant::{Fence, FenceAction, FenceRequest, FenceState, MoveOrigin, Tenant};
use daymark_proxy::directory::Stored;
use daymark_proxy::records::{Part, Place, Stage, Tenant as Record};
use daymark_state::published::tenancy::{departures, fence_state};

use super::{Outcome, Shadow};
use crate::{Error, Result};

/// What the caller wants.
#[derive(Clone, Debug)]
pub enum Intent {
    /// Copy a store to another cluster, and cut over to the copy.
    Migrate(Target),
    /// Copy a store to another cluster, and keep comparing the two. The source is only read.
    Shadow(Target, Shadow),
    /// Let the source of a migration serve again.
    TakeBack { is_target_lost: bool },
    /// Reach `goal` for the tenant `whole` of a fleet.
    Fleet { whole: String, goal: Goal },
}

/// Where the copy of a migration comes from.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Target {
    /// It exists.
    Existing,
    /// The operator restores it from a snapshot that this run saves.
    Awaited,
    /// It is a tenant that the migration creates. See [`NewTenant::exists`](super::NewTenant::exists).
    Created { exists: bool },
}

#[derive(Clone, Debug)]
pub enum Goal {
    /// Move the home or the part `name` to the cell `to`. With a `prefix`, split these keys off as the part `name`.
    Place { name: String, to: String, prefix: Option<String> },
    /// Complete a transfer that has cut over, and roll back any other.
    Settle,
    /// Settle a transfer from or to this cell, without contacting it.
    Lose(String),
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Side {
    Source,
    Target,
}

/// A tenant in a cell.
#[derive(Clone, Debug, PartialEq)]
pub struct Address {
    pub name: String,
    pub cell: String,
}

/// A move or a split, as the fleet directory records it.
#[derive(Clone, Debug, PartialEq)]
pub struct Transfer {
    pub source: Address,
    pub target: Address,
    /// The keys of a split.
    pub prefix: Option<String>,
    /// False once the cutover is recorded, and only the source's old data is left to delete.
    pub is_pending: bool,
}

/// A tenant or a whole cluster, at one moment.
#[derive(Clone, Debug, Default)]
pub struct Store {
    /// For a whole cluster, this has only the fence. It is empty if the caller may not read it.
    pub tenant: Tenant,
    pub is_tenant: bool,
    /// Whether the caller can use its fence. Otherwise only the CORRUPT alarm stops it.
    pub has_fence: bool,
    /// The cluster id in its headers.
    pub cluster_id: u64,
    pub revision: i64,
    /// The member id of its CORRUPT alarm.
    pub alarm: Option<u64>,
    /// Whether an unfinished tenant waits to replace it. See [`Step::Claim`].
    pub is_claimed: bool,
    /// Where it is, for people.
    pub place: String,
}

/// The state of the clusters. It may be outdated by the time that a step is executed.
#[derive(Debug, Default)]
pub struct Observed {
    /// The record in the fleet directory. It has not changed while the stores were read.
    pub record: Option<Stored<Record>>,
    /// The transfer in `record` that the stores belong to.
    pub transfer: Option<Transfer>,
    /// `None` if it does not exist, or [is not read](Intent::reads).
    pub source: Option<Store>,
    pub target: Option<Store>,
}

/// What one run has done so far. Losing it is always safe.
#[derive(Debug, Default)]
pub struct Run {
    pub phase: Phase,
    /// The identities of the source and of the copy that follows it.
    pub pair: Option<[Identity; 2]>,
    /// The random number of the next or current freeze.
    pub attempt: u64,
    /// It has sent a handover, whatever the response was.
    pub may_have_switched: bool,
    /// It has asked the source to serve again.
    pub may_have_reopened: bool,
    /// Why it rolls back.
    pub failure: Option<Error>,
    /// The directory's revision and the abandoned or claimed copy that were observed before the last [`Step::Invalidate`].
    pub invalidated: Option<(i64, Option<Identity>)>,
    pub has_checked: bool,
    /// Its changes of the directory.
    pub edits: Vec<Edit>,
    /// It may have created a copy that no rollback has seen.
    pub has_stray_copy: bool,
    /// The part whose keys it has deleted in the home.
    pub purged: Option<String>,
    /// How long it has stopped writes.
    pub pause: Duration,
}

/// The id and the epoch of a store.
pub type Identity = (u64, u64);

/// How far the current attempt at a cutover has got.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub enum Phase {
    #[default]
    Unprepared,
    /// The rest should take less than `hold`.
    Prepared {
        hold: Duration,
    },
    Stopped,
    /// The other side has this `revision` of the stopped store, and this `version` of its settings.
    Synchronized {
        revision: i64,
        version: i64,
    },
    Switched {
        revision: i64,
    },
}

/// Why the fleet directory is changed.
#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Edit {
    /// Announces a transfer, so that proxies know where to try next.
    Begin,
    /// Forbids its cutover.
    Cancel,
    /// Removes a canceled transfer.
    Withdraw,
    /// Adds a canceled transfer, under which a stray copy can be deleted safely.
    Sweep,
    /// Records the cutover.
    Switch,
    /// Records that the old data is gone.
    Finish,
}

/// What to do next.
#[derive(Clone, Debug)]
pub enum Step {
    /// Check the preconditions of a fleet's transfer.
    Check,
    /// Replace the directory's record, unless it has changed since it was observed.
    Record(Edit, Box<Record>),
    /// Let the target follow the source. With `from_snapshot`, first create it.
    Copy {
        from_snapshot: bool,
    },
    /// Go on following and comparing for a few seconds.
    Audit,
    /// Do all that need not wait until writes are stopped.
    Prepare,
    /// Stop the writes of a store, until the freeze expires.
    Freeze(Side, FenceRequest),
    /// Stop the writes of a store without a fence.
    RaiseAlarm(Side),
    /// Make sure that the other side has everything that the stopped store has.
    Synchronize,
    /// Stop the frozen store for good. This is the commit point.
    HandOver(Side, FenceRequest),
    /// The commit point of a store without a fence.
    KeepAlarm,
    /// Let a store serve whose counterpart was handed over.
    Open(Side, FenceRequest),
    Thaw(Side, FenceRequest),
    DisarmAlarm(Side),
    /// Keep the arriving copy from being opened.
    Abandon(FenceRequest),
    /// Keep a take-back from beginning to reactivate the target, which has moved. A moved fence accepts no further
    /// mark, so the claim is an empty, unfinished replacement. The creation of the new copy removes it.
    Claim,
    /// Raise the source's version, so that every handover fails that was decided earlier.
    Invalidate,
    /// Delete exactly the observed tenant.
    Delete(Side),
    /// Delete the target only if it is still being filled.
    DeleteUnfilled,
    /// Delete the split-off keys in the source.
    Purge,
    /// Roll back because of this error.
    Abort(Error),
    /// Forget this run, which has rolled back the transfer of an earlier one.
    Restart(Error),
    /// `revision` is that of the cutover, or the one at which a source serves again. It is 0 in a fleet.
    Done {
        outcome: Outcome,
        revision: i64,
    },
}

impl Intent {
    /// Whether the store on `side` can be read.
    pub fn reads(&self, side: Side, transfer: Option<&Transfer>, run: &Run) -> bool {
        match self {
            Self::Migrate(target) | Self::Shadow(target, _) => {
                side == Side::Source || *target != Target::Awaited || run.pair.is_some()
            }
            Self::TakeBack { is_target_lost } => side == Side::Source || !is_target_lost,
            Self::Fleet { goal, .. } => transfer.is_some_and(|transfer| !goal.has_lost(transfer.address(side))),
        }
    }
}

impl Goal {
    /// The transfer in `record` that has to be worked on next.
    pub fn subject(&self, whole: &str, record: &Record) -> Option<Transfer> {
        let Some(pending) = Transfer::pending(whole, record) else {
            return Transfer::unfinished(whole, record).filter(|_| !matches!(self, Self::Lose(_)));
        };
        let is_concerned = match self {
            Self::Place { name, to, .. } => pending.target.name == *name && pending.target.cell == *to,
            Self::Settle => true,
            Self::Lose(_) => self.has_lost(&pending.source) || self.has_lost(&pending.target),
        };
        is_concerned.then_some(pending)
    }

    pub fn has_lost(&self, address: &Address) -> bool {
        matches!(self, Self::Lose(cell) if *cell == address.cell)
    }
}

impl Transfer {
    /// The transfer whose cutover is not recorded. A tenant has at most one.
    pub fn pending(whole: &str, record: &Record) -> Option<Self> {
        let moving = |(name, place): (&str, &Place)| Some(Self::of_move(name, &place.cell, place.next.as_ref()?, true));
        Self::of_split(whole, record, Stage::Splitting).or_else(|| record.places(whole).find_map(moving))
    }

    fn unfinished(whole: &str, record: &Record) -> Option<Self> {
        let moved = |(name, place): (&str, &Place)| Some(Self::of_move(name, place.left.as_ref()?, &place.cell, false));
        record.places(whole).find_map(moved).or_else(|| Self::of_split(whole, record, Stage::Purging))
    }

    fn of_move(name: &str, from: &str, to: &str, is_pending: bool) -> Self {
        let at = |cell: &str| Address { name: name.to_owned(), cell: cell.to_owned() };
        Self { source: at(from), target: at(to), prefix: None, is_pending }
    }

    fn of_split(whole: &str, record: &Record, stage: Stage) -> Option<Self> {
        let Part { name, prefix, place, .. } = record.parts.iter().find(|part| part.stage == stage)?;
        Some(Self {
            source: Address { name: whole.to_owned(), cell: record.home.cell.clone() },
            target: Address { name: name.clone(), cell: place.cell.clone() },
            prefix: Some(prefix.clone()),
            is_pending: stage == Stage::Splitting,
        })
    }

    pub fn address(&self, side: Side) -> &Address {
        if side == Side::Source { &self.source } else { &self.target }
    }

    /// The handover of `source` in this transfer: the epoch of the copy, and the time.
    pub fn receipt(&self, source: &Store) -> Option<(u64, i64)> {
        if self.prefix.is_none() {
            return source.moved().map(|fence| (fence.destination_epoch, fence.unix_seconds));
        }
        let departure = departures(&source.tenant).iter().find(|it| it.name == self.target.name)?;
        Some((departure.destination_epoch, departure.unix_seconds))
    }
}

impl Observed {
    /// The store that a step refers to.
    pub fn store(&self, side: Side) -> Result<&Store> {
        let Some(store) = (if side == Side::Source { &self.source } else { &self.target }) else {
            fail!(NotFound, "the tenant was deleted or renamed");
        };
        Ok(store)
    }

    /// What a [`Step::Invalidate`] that follows this observation makes final.
    pub fn cancellation(&self) -> (i64, Option<Identity>) {
        let abandoned = self.target.as_ref().filter(|copy| copy.is_abandoned() || copy.is_claimed);
        (self.record.as_ref().map_or(0, |stored| stored.revision), abandoned.map(Store::identity))
    }
}

impl Store {
    pub fn identity(&self) -> Identity {
        (self.tenant.id, self.tenant.epoch)
    }

    pub fn state(&self) -> FenceState {
        fence_state(&self.tenant)
    }

    /// Its fence, if it was handed over.
    pub fn moved(&self) -> Option<&Fence> {
        self.tenant.fence.as_ref().filter(|fence| fence.state() == FenceState::Moved)
    }

    /// Whether it serves clients, now or after a freeze.
    pub fn is_resident(&self) -> bool {
        !self.tenant.filling && matches!(self.state(), FenceState::Serving | FenceState::Frozen)
    }

    /// Whether it is a copy that a rollback has handed over to nowhere.
    pub fn is_abandoned(&self) -> bool {
        self.moved().is_some_and(|fence| fence.destination_epoch == 0)
    }

    /// Whether it is a copy that has never served.
    pub fn is_unopened(&self) -> bool {
        self.tenant.filling || self.state() == FenceState::Arriving || self.is_abandoned()
    }

    /// The fence of a paused shadow of this store. `daymark status` shows its destination.
    pub fn pause_of_shadow(&self) -> Fence {
        let destination = "nowhere: this shadow is paused until `daymark migrate` continues it".into();
        Fence { attempt: self.cluster_id, destination, ..Fence::default() }
    }

    pub fn is_paused_shadow_of(&self, source: &Self) -> bool {
        self.is_abandoned() && self.moved().is_some_and(|fence| fence.attempt == source.cluster_id)
    }

    pub fn is_copy_of(&self, source: &Self) -> bool {
        let origin = self.tenant.origin.as_ref();
        origin.is_some_and(|origin| origin.cluster_id == source.cluster_id && origin.epoch == source.tenant.epoch)
    }

    /// Whether the store with `fence` was handed over to this one.
    pub fn is_destination_of(&self, fence: &Fence) -> bool {
        fence.destination_epoch != 0 && [self.tenant.epoch, self.cluster_id].contains(&fence.destination_epoch)
    }

    /// A fence that names this store as its destination.
    pub fn as_destination(&self, attempt: u64) -> Fence {
        let destination_epoch = if self.tenant.epoch == 0 { self.cluster_id } else { self.tenant.epoch };
        Fence { attempt, destination_epoch, destination: self.place.clone(), ..Fence::default() }
    }

    pub fn as_origin(&self, in_fleet: bool) -> MoveOrigin {
        let Self { cluster_id, is_tenant, .. } = *self;
        MoveOrigin { cluster_id, is_tenant, epoch: self.tenant.epoch, source: self.place.clone(), in_fleet }
    }

    pub fn request(&self, action: FenceAction, fence: Fence) -> FenceRequest {
        FenceRequest { id: self.tenant.id, action: action.into(), fence: Some(fence), ..FenceRequest::default() }
    }

    /// The request that lets it serve, if it is arriving or was handed over.
    pub fn opening(&self, other_is_lost: bool) -> FenceRequest {
        let action = if self.moved().is_some() { FenceAction::TakeBack } else { FenceAction::Open };
        FenceRequest { other_is_lost, ..self.request(action, self.tenant.fence.clone().unwrap_or_default()) }
    }
}
