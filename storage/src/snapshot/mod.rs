//! Raft snapshots on disk. A member may need entries that the leader has already purged. That member then receives the
//! whole *state*, that is, the files of the leader's backend (RocksDB). (The snapshot file that clients save is a
//! different thing, in bbolt's format.)
//!
//! A snapshot is a directory with a RocksDB checkpoint and a [`Manifest`]. The raft crate moves the bytes between
//! members, and uses [`SnapshotStore`] to make, read and receive snapshots. The directories that hold a member's state
//! are numbered, and each is called a *generation*. To install a received snapshot is to rename its directory to the
//! next generation. At startup, [`recover`] finds the newest generation.
//!
//! ```text
//! member/db                the state, generation 0
//! member/db-<generation>   a later generation; the greatest one is in use
//! member/snapshot-out-<n>  a snapshot that this member has made, to be sent
//! member/snapshot-in-<n>   a snapshot that is being received
//! ```
//! The format is described in `docs/formats/snapshot.md`.

mod manifest;
mod replacement;
mod store;
mod transfer;

use std::path::{Path, PathBuf};

use crate::backend::{Backend, Family};
use crate::disk::Disk;
use crate::mvcc::{Keyspace, layout};
use crate::{LogId, Result, StorageError};

pub use manifest::{MANIFEST_BYTES_MAX, MANIFEST_FILE, Manifest, SnapshotFile};
pub use replacement::Replacement;
pub use store::{KEPT_FOR, OUTGOING_MAX, OutgoingSnapshot, SnapshotStore};
pub use transfer::{Received, SnapshotPosition};

const STATE_DIR: &str = "db";
const INCOMING_PREFIX: &str = "snapshot-in-";
const OUTGOING_PREFIX: &str = "snapshot-out-";
/// Name prefixes of transfers. The first one has no dash, because older versions named the
/// directory just `snapshot-in`.
const TRANSFERS: [&str; 2] = ["snapshot-in", OUTGOING_PREFIX];

const REMEDY: &str = "restore the member from its peers or a snapshot";

/// The result of [`recover`]: where the member's state is, and which snapshot that state came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateDir {
    /// The directory of the backend. It does not exist yet if the member is new.
    pub dir: PathBuf,
    /// The last log entry of the snapshot that this directory was installed from; `None` if the directory does not come
    /// from a snapshot. After a crash during the installation, the member's log may still end before this entry.
    pub installed: Option<LogId>,
}

/// Finds the newest generation in the directory `member`. Call this at startup. Removes older generations and the
/// remains of interrupted transfers. An installation is one rename, so the newest generation is always complete.
pub fn recover(disk: &dyn Disk, member: &Path) -> Result<StateDir> {
    if !disk.exists(member)? {
        return Ok(StateDir { dir: member.join(STATE_DIR), installed: None });
    }
    let (states, leftovers) = sort_names(disk.list(member)?);
    let newest = states.last().copied().unwrap_or(0);
    let dir = state_dir(member, newest);
    let installed = match newest {
        0 => None,
        _ => Some(installed_manifest(disk, &dir)?.applied),
    };
    let old = states.iter().filter(|generation| **generation < newest).map(|generation| state_dir(member, *generation));
    for dir in leftovers.into_iter().map(|name| member.join(name)).chain(old) {
        tracing::info!(path = %dir.display(), "removing the files of an interrupted snapshot");
        disk.remove_dir(&dir)?;
    }
    disk.sync_dir(member)?;
    Ok(StateDir { dir, installed })
}

/// Whether the directory `member` contains a state directory of any generation.
pub fn exists(disk: &dyn Disk, member: &Path) -> Result<bool> {
    Ok(disk.exists(member)? && !sort_names(disk.list(member)?).0.is_empty())
}

/// The state directories in `member`, oldest first. Unlike [`recover`], this changes nothing.
pub fn generations(disk: &dyn Disk, member: &Path) -> Result<Vec<PathBuf>> {
    Ok(sort_names(disk.list(member)?).0.into_iter().map(|generation| state_dir(member, generation)).collect())
}

/// Whether `path` is or lies in a state directory of `member`, or in an outgoing snapshot, which shares its files.
pub fn is_in_state(member: &Path, path: &Path) -> bool {
    let name = path.strip_prefix(member).ok().and_then(|inside| inside.iter().next()?.to_str()).unwrap_or_default();
    name.starts_with(OUTGOING_PREFIX) || !sort_names(vec![name.to_owned()]).0.is_empty()
}

fn installed_manifest(disk: &dyn Disk, dir: &Path) -> Result<Manifest> {
    let missing = || StorageError::corrupt(&dir.join(MANIFEST_FILE), 0, format!("it is missing; {REMEDY}"));
    Manifest::read(disk, dir)?.ok_or_else(missing)
}

/// Returns the generations of the state, ascending, and the names of the directories of transfers.
fn sort_names(names: Vec<String>) -> (Vec<u64>, Vec<String>) {
    let (mut states, mut leftovers) = (Vec::new(), Vec::new());
    for name in names {
        match name.strip_prefix(STATE_DIR) {
            Some("") => states.push(0),
            Some(rest) => states.extend(rest.strip_prefix('-').and_then(generation)),
            None if TRANSFERS.iter().any(|prefix| name.starts_with(prefix)) => leftovers.push(name),
            None => {}
        }
    }
    states.sort_unstable();
    (states, leftovers)
}

fn generation(digits: &str) -> Option<u64> {
    let number = u64::from_str_radix(digits, 16).ok().filter(|number| *number > 0)?;
    (format!("{number:016x}") == digits).then_some(number)
}

fn state_dir(member: &Path, generation: u64) -> PathBuf {
    match generation {
        0 => member.join(STATE_DIR),
        number => member.join(format!("{STATE_DIR}-{number:016x}")),
    }
}

fn read_position(backend: &dyn Backend, membership_row: &[u8]) -> Result<(layout::Position, Option<Vec<u8>>)> {
    let mut bytes = Vec::new();
    if !backend.get(Family::Meta, layout::POSITION_KEY, &mut bytes)? {
        return Ok((Keyspace::EMPTY, None));
    }
    let unreadable = || StorageError::corrupt(backend.path(), 0, "its position cannot be read");
    let position = layout::decode_position(&bytes).ok_or_else(unreadable)?;
    let has_membership = backend.get(Family::Meta, membership_row, &mut bytes)?;
    Ok((position, has_membership.then_some(bytes)))
}
