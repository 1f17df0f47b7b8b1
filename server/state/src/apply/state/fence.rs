//! The fence of a store: the replicated record of where it stands in a move. The directory holds it, for tenants and
//! for tenant zero alike. No clock and no command outside the log is trusted for the switch.
//!
//! ```text
//!  the original   SERVING --freeze--> FROZEN --hand over--> MOVED
//!                    ^  ^------thaw-----'                     |
//!                    '-----------------take back--------------'
//!  the copy       ARRIVING --open--> SERVING
//!                    '----hand over--> MOVED      (to take a move back)
//! ```
//!
//! The hand-over alone decides. It succeeds only while the freeze of its own attempt holds at the revision that the
//! copy has, and the copy is opened only after it. A split is a hand-over of some keys: the original serves on, and
//! refuses these keys for good.

use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::daymark::v1::{Departure, Fence, FenceRequest, Tenant};
use daymark_core::command::{AuthCommand, Command};
use daymark_core::error::Error;
use daymark_core::parts;

use crate::published::tenancy::{departures, fence_state, has_departed, is_part};

/// Fails if `request` hands the tenant `old` over, and names an outdated version of it.
pub fn check_version(old: &Tenant, request: &FenceRequest) -> Result<(), Error> {
    let is_deciding = request.action() == Action::HandOver && fence_state(old) != State::Moved;
    if is_deciding && ![0, old.version].contains(&request.version) { Err(Error::TenantVersion) } else { Ok(()) }
}

/// The fence after `request`, of a store that has `fence` and `revision`. `None` stands for a store that serves.
pub fn step(
    fence: Option<&Fence>,
    request: &FenceRequest,
    revision: i64,
    unix_seconds: i64,
) -> Result<Option<Fence>, Error> {
    let (old, given) = (fence.cloned().unwrap_or_default(), request.fence.clone().unwrap_or_default());
    let is_own = old.attempt == given.attempt;
    let enter = |state: State, fence: Fence| Ok(Some(Fence { state: state.into(), revision, unix_seconds, ..fence }));
    match (request.action(), old.state()) {
        (Action::Freeze, State::Serving) => enter(State::Frozen, given),
        (Action::HandOver, State::Frozen) if is_own && [old.revision, given.revision] == [revision; 2] => {
            enter(State::Moved, old)
        }
        (Action::HandOver, State::Arriving) => enter(State::Moved, given),
        (Action::Thaw, State::Frozen) | (Action::TakeBack, State::Moved) if is_own => Ok(None),
        (Action::Open, State::Arriving) => Ok(None),
        // The caller repeats a call whose answer it has not got.
        (Action::Freeze, State::Frozen) | (Action::HandOver, State::Moved) if is_own => Ok(Some(old)),
        (Action::Open | Action::TakeBack, State::Serving) | (Action::Thaw | Action::Read, _) => Ok(fence.cloned()),
        _ => Err(Error::FenceChanged),
    }
}

/// The tenant `old`, which has `revision`, after the split that `request` asks for. `None` if it was made before.
pub fn split(old: &Tenant, request: &FenceRequest, revision: i64, unix_seconds: i64) -> Result<Option<Tenant>, Error> {
    let (frozen, given) = (old.fence.clone().unwrap_or_default(), request.fence.clone().unwrap_or_default());
    let (prefix, destination_epoch) = (request.key.clone(), given.destination_epoch);
    if departures(old).iter().any(|it| it.prefix == prefix && it.destination_epoch == destination_epoch) {
        return Ok(None);
    }
    if ![0, old.version].contains(&request.version) {
        return Err(Error::TenantVersion);
    }
    let overlaps = |it: &Departure| parts::has_key(&it.prefix, &prefix) || parts::has_key(&prefix, &it.prefix);
    let holds = frozen.state() == State::Frozen && frozen.attempt == given.attempt;
    if !holds
        || [frozen.revision, given.revision] != [revision; 2]
        || is_part(old)
        || departures(old).iter().any(overlaps)
    {
        return Err(Error::FenceChanged);
    }
    let mut layout = old.layout.clone().unwrap_or_default();
    layout.departures.push(Departure { prefix, name: given.destination, revision, destination_epoch, unix_seconds });
    // A move that has begun before must not hand over to a copy that lacks this departure.
    Ok(Some(Tenant { fence: None, layout: Some(layout), version: old.version + 1, ..old.clone() }))
}

/// Fails if `command` names a key that a split has taken from the tenant of `record`. It may have been proposed before.
#[inline]
pub fn permits_keys(record: &Tenant, command: &Command) -> Result<(), Error> {
    // A copy repeats all that its original has done.
    if departures(record).is_empty() || fence_state(record) == State::Arriving {
        return Ok(());
    }
    let mut has_left = false;
    match command {
        Command::Put(put) => has_left = has_departed(record, (&put.key, &[])),
        Command::DeleteRange(delete) => has_left = has_departed(record, (&delete.key, &delete.range_end)),
        Command::Txn(txn) => parts::visit_ranges_of_txn(txn, &mut |range| has_left |= has_departed(record, range)),
        // The parts would keep their keys of the lease.
        Command::LeaseRevoke(_) => has_left = true,
        _ => {}
    }
    if has_left { Err(Error::Moved) } else { Ok(()) }
}

/// Fails if a store with `fence` must not apply `command`. What a copy lacks must not change any more: keys, leases,
/// users and bookmarks. Logins go on, or root could not end the state.
pub fn permits(fence: &Fence, command: &Command) -> Result<(), Error> {
    let refusal = match fence.state() {
        State::Serving | State::Arriving => return Ok(()),
        State::Frozen => Error::Frozen,
        State::Moved => Error::Moved,
    };
    match command {
        Command::Auth(AuthCommand::AssignToken(_)) | Command::LeaseCheckpoint(_) | Command::Alarm(_) => Ok(()),
        Command::MemberAttributes(_) | Command::MemberUpdate(_) | Command::Format(_) => Ok(()),
        Command::Tenants(_) | Command::InTenant(..) => Ok(()),
        Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_) | Command::Compact(_) => Err(refusal),
        Command::LeaseGrant(_) | Command::LeaseRevoke(_) | Command::LeaseExpire(_) => Err(refusal),
        Command::Auth(_) | Command::Bookmark(_) => Err(refusal),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The state after `steps`, each with its attempt and the revision that it names, of a store at revision 7.
    fn after(steps: &[(Action, u64, i64)]) -> Result<State, Error> {
        let mut fence = None;
        for (action, attempt, revision) in steps.iter().copied() {
            let given = Some(Fence { attempt, revision, ..Default::default() });
            let request = FenceRequest { action: action.into(), fence: given, ..Default::default() };
            fence = step(fence.as_ref(), &request, 7, 0)?;
        }
        Ok(fence.unwrap_or_default().state())
    }

    #[test]
    fn only_the_attempt_that_holds_the_freeze_hands_over() {
        let (freeze, thaw, hand_over) = ((Action::Freeze, 1, 0), (Action::Thaw, 1, 0), (Action::HandOver, 1, 7));
        assert_eq!(after(&[freeze, freeze, hand_over, hand_over, thaw]), Ok(State::Moved));
        assert_eq!(after(&[freeze, (Action::Thaw, 2, 0)]), Ok(State::Frozen));
        assert_eq!(after(&[freeze, hand_over, (Action::TakeBack, 1, 0)]), Ok(State::Serving));
        for refused in [
            &[hand_over][..],
            &[freeze, thaw, hand_over],
            &[freeze, (Action::HandOver, 1, 6)],
            &[freeze, (Action::HandOver, 2, 7)],
            &[freeze, (Action::Freeze, 2, 0)],
            &[freeze, hand_over, freeze],
            &[freeze, hand_over, (Action::Open, 1, 0)],
            &[freeze, hand_over, (Action::TakeBack, 2, 0)],
        ] {
            assert_eq!(after(refused), Err(Error::FenceChanged), "{refused:?}");
        }
    }
}
