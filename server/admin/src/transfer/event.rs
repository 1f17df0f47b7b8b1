//! [`Event`], the progress of a transfer.

use std::fmt;

use bytes::Bytes;

use crate::{Error, tenants};

/// What a transfer reports while it runs. `Display` gives a line for a log.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The copy of an earlier run is used.
    Resuming { name: String },
    /// The copy of an earlier run was unusable, so the transfer starts over.
    Restarting(Error),
    /// A copy that no longer serves is deleted.
    DeletingCopy { place: String },
    /// The caller may not read the old tenant's settings.
    DefaultSettings,
    /// `bytes` more of a snapshot have arrived, and `remaining_bytes` will follow.
    Downloading { bytes: u64, remaining_bytes: u64 },
    /// The new tenant is being filled.
    Filling(tenants::Event),
    /// The new tenant has the snapshot.
    Created { name: String, revision: i64 },
    /// The new cluster does not respond yet.
    Waiting(Error),
    /// The copy is at `revision`.
    Following { revision: i64, source_revision: Result<i64, Error> },
    /// A call has failed, and is retried.
    Retrying(Error),
    /// The first `keys` are equal on both sides.
    Comparing { keys: i64, total: i64 },
    /// All keys are equal on both sides.
    Compared { keys: usize, revision: i64 },
    /// A shadow has found that `key` differs. It names only the first few keys of each comparison.
    KeyDiffers { key: Bytes, revision: i64 },
    /// A shadow has compared all keys, and found this many `differences`.
    ComparedUnequal { keys: usize, differences: usize, revision: i64 },
    /// A shadow was stopped, but could not compare all keys once more.
    NotConcluded(Error),
    /// A shadow has paused its copy, so that no lease expires there.
    Paused,
    /// It could not do that.
    NotPaused(Error),
    /// Users or roles have changed since the first snapshot.
    CopyingUsers,
    /// This many bookmarks were copied.
    BookmarksCopied(usize),
    /// The new cluster cannot store this many bookmarks.
    BookmarksLeft(usize),
    /// A member of the new cluster has not responded to the survey before the cutover.
    MemberSilent { name: String },
    /// An endpoint does not respond, and the new cluster has too few members to account for it.
    EndpointUnknown(Error),
    /// The transfer waits for the [signal](super::Migration::cutover).
    Ready,
    /// The cutover was not made, and is retried.
    Postponed(Error),
    /// The old cluster had the CORRUPT alarm before this run.
    AlreadyStopped,
    /// A store without a fence is stopped with the CORRUPT alarm.
    RaisingAlarm { place: String },
    /// A store that was stopped accepts writes again.
    Released { place: String },
    /// The new tenant had to skip revisions that its name had used.
    RevisionRaised,
    /// The old cluster will reuse revisions of its lost copy.
    RevisionNotRaised,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Resuming { name } => write!(f, "continuing the move of {name}"),
            Self::Restarting(error) => write!(f, "cannot continue, so starting over: {error}"),
            Self::DeletingCopy { place } => write!(f, "deleting a copy that no longer serves: {place}"),
            Self::DefaultSettings => f.write_str(
                "warning: the new tenant gets default settings, because only root of the cluster can read the old ones",
            ),
            Self::Downloading { remaining_bytes, .. } => write!(f, "downloading: {remaining_bytes} bytes remain"),
            Self::Filling(_) => f.write_str("filling the new tenant"),
            Self::Created { name, revision } => {
                write!(f, "created tenant {name} at revision {revision}; no client reaches it until the switch")
            }
            Self::Waiting(error) => write!(f, "still waiting for {error}"),
            Self::Following { revision, source_revision: Ok(last) } => {
                write!(f, "following: revision {revision} of {last}, {} behind", last - revision)
            }
            Self::Following { revision, source_revision: Err(error) } => {
                write!(f, "following: revision {revision}; the old cluster does not answer: {error}")
            }
            Self::Retrying(error) => write!(f, "trying again: {error}"),
            Self::Comparing { keys, total } => write!(f, "comparing: {keys} of {total} keys"),
            Self::Compared { keys, revision } => {
                write!(f, "compared: all {keys} keys are equal at revision {revision}")
            }
            Self::KeyDiffers { key, revision } => {
                write!(f, "the clusters differ in the key {} at revision {revision}", key.escape_ascii())
            }
            Self::ComparedUnequal { keys, differences, revision } => {
                write!(f, "compared: {differences} of {keys} keys differ at revision {revision}")
            }
            Self::NotConcluded(error) => write!(f, "warning: the final comparison is incomplete: {error}"),
            Self::Paused => f.write_str(
                "paused the copy, so that its leases do not expire: it serves only serializable reads until `daymark \
                 migrate` continues it",
            ),
            Self::NotPaused(error) => {
                write!(
                    f,
                    "warning: the copy is not paused, and cannot be continued once a lease expires there: {error}"
                )
            }
            Self::CopyingUsers => f.write_str("reading users and roles from another snapshot"),
            Self::BookmarksCopied(count) => write!(f, "copied {count} bookmarks"),
            Self::BookmarksLeft(count) => write!(f, "{count} bookmarks stay behind, because the new cluster is etcd"),
            Self::MemberSilent { name } => write!(f, "warning: the member {name} of the new cluster does not respond"),
            Self::EndpointUnknown(error) => {
                write!(f, "warning: this endpoint may not belong to the new cluster: {error}")
            }
            Self::Ready => f.write_str("ready for the cutover"),
            Self::Postponed(error) => write!(f, "not switched: {error}"),
            Self::AlreadyStopped => {
                f.write_str("the old cluster refuses writes already; that ends only with daymark alarm disarm")
            }
            Self::RaisingAlarm { place } => {
                write!(f, "stopping the writes of {place}; daymark alarm disarm would allow them again")
            }
            Self::Released { place } => write!(f, "{place} takes writes again"),
            Self::RevisionRaised => f.write_str(
                "its name has used later revisions in the new cluster, so the tenant continues above them; clients \
                 list again",
            ),
            Self::RevisionNotRaised => f.write_str(
                "warning: this cluster cannot raise its revision, so restart the clients that have reached the new one",
            ),
        }
    }
}
