//! [`Event`], the progress of an operation on a fleet.

use std::fmt;

use super::placement::Move;
use crate::{Error, transfer};

/// What the operations on a fleet report. `Display` gives a line for a log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The progress of a move or a split of `tenant`.
    Transfer { tenant: String, event: transfer::Event },
    /// A move of a drain or a balance is complete.
    Moved(Move),
    /// Such a move has failed. The others continue.
    NotMoved(Move, Error),
    /// A member of a cell does not respond.
    MemberSilent { endpoint: String },
    /// A cell does not respond, and gets no tenants.
    CellSkipped(Error),
    /// A tenant of a cell was not registered in the directory.
    TenantSkipped(Error),
    /// The directory has no authentication, although a cell has.
    DirectoryUnprotected,
    /// The source of a transfer is lost, and its unopened copy is kept.
    CopyKept { name: String, cell: String },
    /// A new client name has led to another tenant before.
    ClientNameReused,
    /// A restored `tenant` has client names that the directory no longer had.
    ClientNamesRevived { tenant: String, names: Vec<String> },
    /// The limits of a home have changed, but not those of these parts.
    PartsKeepLimits(Vec<String>),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Transfer { tenant, event } => write!(f, "{tenant}: {event}"),
            Self::Moved(Move { tenant, from, to }) => write!(f, "moved {tenant} from {from} to {to}"),
            Self::NotMoved(Move { tenant, from, to }, error) => {
                write!(f, "cannot move {tenant} from {from} to {to}: {error}")
            }
            Self::MemberSilent { endpoint } => write!(f, "warning: {endpoint} does not answer"),
            Self::CellSkipped(error) => write!(f, "warning: left out {error}"),
            Self::TenantSkipped(error) => write!(f, "warning: left out: {error}; see `daymark fleet status`"),
            Self::DirectoryUnprotected => f.write_str(
                "warning: the directory has no authentication, so any client can change routes; see `daymark fleet status`",
            ),
            Self::CopyKept { name, cell } => {
                write!(f, "note: {cell} has a copy of {name}; `daymark tenant adopt {name} --cell {cell}` lets it serve")
            }
            Self::ClientNameReused => f.write_str(
                "warning: one of these client names has led to another tenant; restart the clients that have it",
            ),
            Self::ClientNamesRevived { tenant, names } => write!(
                f,
                "warning: the restored tenant {tenant} admits the client names {names:?}, which the fleet did not; revoke \
                 each with `daymark tenant update {tenant} --remove-client-name NAME --fleet`"
            ),
            Self::PartsKeepLimits(parts) => {
                write!(f, "note: each part has its own limits, so update these separately: {}", parts.join(", "))
            }
        }
    }
}
