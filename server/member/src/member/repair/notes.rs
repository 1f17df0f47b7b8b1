//! The small text files beside the state that a repair needs, because it cannot rely on the database: the other
//! members, the damage that was found, and the times of earlier repairs. See `docs/formats/snapshot.md`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use daymark_storage::disk::{Disk, RealDisk, replace_file};
use daymark_storage::wal::Wal;
use daymark_storage::{Result, StorageError};

use crate::bootstrap::identity;
use crate::config::Config;
use crate::member::wal_dir;

const PEERS_FILE: &str = "peers";
pub(super) const DAMAGE_FILE: &str = "repair-due";
const REPAIRS_FILE: &str = "repairs";

/// The id of another member, and one of its peer URLs.
pub(crate) type Peer = (u64, String);

/// The notes of one member.
pub(crate) struct Notes {
    dir: PathBuf,
}

impl Notes {
    pub(super) fn of(config: &Config) -> Self {
        Self::in_dir(config.data_dir.join("member"))
    }

    pub(crate) fn in_dir(dir: PathBuf) -> Self {
        Self { dir }
    }

    /// The directory of the notes and of the state.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The other members, as the last run knew them, the best source for a snapshot first. `None` if the file is
    /// missing or cannot be read.
    pub(crate) fn peers(&self) -> Option<Vec<Peer>> {
        let peer = |line: &str| {
            let (id, url) = line.split_once(' ')?;
            Some((u64::from_str_radix(id, 16).ok()?, url.to_owned()))
        };
        self.read(PEERS_FILE).ok()??.lines().map(peer).collect()
    }

    pub(super) fn set_peers(&self, peers: &[Peer]) -> Result<()> {
        self.write(PEERS_FILE, &peers.iter().map(|(id, url)| format!("{id:x} {url}\n")).collect::<String>())
    }

    /// The members to ask for a snapshot: those of the last run, or else the other initial members.
    pub(crate) fn sources(&self, config: &Config) -> Vec<Peer> {
        self.peers().unwrap_or_else(|| {
            let Ok(Some(own)) = Wal::identity_on_disk(&RealDisk::new(), &wal_dir(config)) else { return Vec::new() };
            let others = identity::founders(config).into_iter().filter(|founder| founder.id != own.member_id);
            let peers = others.flat_map(|other| other.peer_urls.into_iter().map(move |url| (other.id, url)));
            peers.filter(|(_, url)| config.advertise_peer.iter().all(|own| own.to_string() != *url)).collect()
        })
    }

    /// The error for which a repair is due.
    pub(super) fn damage(&self) -> Result<Option<String>> {
        self.read(DAMAGE_FILE)
    }

    pub(super) fn set_damage(&self, facts: &str) -> Result<()> {
        self.write(DAMAGE_FILE, facts)
    }

    pub(super) fn clear_damage(&self) -> Result<()> {
        let disk = RealDisk::new();
        disk.remove(&self.dir.join(DAMAGE_FILE))?;
        disk.sync_dir(&self.dir)
    }

    /// The times of all repairs in seconds since 1970, oldest first.
    pub(super) fn repairs(&self) -> Result<Vec<u64>> {
        Ok(self.read(REPAIRS_FILE)?.unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect())
    }

    pub(super) fn add_repair(&self, now_secs: u64) -> Result<()> {
        let times = self.repairs()?.into_iter().chain([now_secs]);
        self.write(REPAIRS_FILE, &times.map(|at| format!("{at}\n")).collect::<String>())
    }

    /// Only a file that is missing gives `None`. Otherwise a failing disk would let a member serve a state that it knows
    /// to be damaged, or replace its state without a limit.
    fn read(&self, name: &str) -> Result<Option<String>> {
        let path = self.dir.join(name);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(StorageError::io("reading", &path, error)),
        }
    }

    /// Replaces a file durably. A crash leaves either the old one or the new one.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        replace_file(&RealDisk::new(), &self.dir, name, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_that_cannot_be_read_is_not_missing() {
        let dir = tempfile::tempdir().expect("a directory");
        let notes = Notes { dir: dir.path().into() };
        assert_eq!((notes.damage().expect("missing"), notes.repairs().expect("missing")), (None, Vec::new()));
        for name in [DAMAGE_FILE, REPAIRS_FILE] {
            std::os::unix::fs::symlink(name, dir.path().join(name)).expect("a link to itself");
        }
        assert!(notes.damage().is_err() && notes.repairs().is_err() && notes.add_repair(1).is_err());
    }
}
