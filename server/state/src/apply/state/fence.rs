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
//! copy has, and the copy is opened only after it.

use daymark_api::daymark::v1::fence::State;
use daymark_api::daymark::v1::fence_request::Action;
use daymark_api::daymark::v1::{Fence, FenceRequest};
use daymark_core::command::{AuthCommand, Command};
use daymark_core::error::Error;

/// The fence after `request`, of a store that has `fence` and `revision`. `None` stands for a store that serves.
pub(super) fn step(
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
