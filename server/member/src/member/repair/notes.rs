//! The small text files beside the state that a repair needs, because it cannot rely on the database: the other
//! members, the damage that was found, and the times of earlier repairs. See `docs/formats/snapshot.md`.

use std::path::{Path, PathBuf};

use daymark_storage::Result;
use daymark_storage::disk::{Disk, OpenMode, RealDisk};
use daymark_storage::wal::Wal;

use crate::bootstrap::identity;
use crate::config::Config;
use crate::member::wal_dir;

const PEERS_FILE: &str = "peers";
pub(super) const DAMAGE_FILE: &str = "repair-due";
const REPAIRS_FILE: &str = "repairs";

/// The id of another member, and one of its peer URLs.
pub(super) type Peer = (u64, String);

/// The notes of one member. A file that cannot be read counts as missing.
pub(super) struct Notes {
    dir: PathBuf,
}

impl Notes {
    pub(super) fn of(config: &Config) -> Self {
        Self { dir: config.data_dir.join("member") }
    }

    /// The directory of the notes and of the state.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The other members, as the last run knew them, the best source for a snapshot first.
    pub(super) fn peers(&self) -> Option<Vec<Peer>> {
        let peer = |line: &str| {
            let (id, url) = line.split_once(' ')?;
            Some((u64::from_str_radix(id, 16).ok()?, url.to_owned()))
        };
        self.read(PEERS_FILE)?.lines().map(peer).collect()
    }

    pub(super) fn set_peers(&self, peers: &[Peer]) -> Result<()> {
        self.write(PEERS_FILE, &peers.iter().map(|(id, url)| format!("{id:x} {url}\n")).collect::<String>())
    }

    /// The members to ask for a snapshot: those of the last run, or else the other initial members.
    pub(super) fn sources(&self, config: &Config) -> Vec<Peer> {
        self.peers().unwrap_or_else(|| {
            let Ok(Some(own)) = Wal::identity_on_disk(&RealDisk::new(), &wal_dir(config)) else { return Vec::new() };
            let others = identity::founders(config).into_iter().filter(|founder| founder.id != own.member_id);
            let peers = others.flat_map(|other| other.peer_urls.into_iter().map(move |url| (other.id, url)));
            peers.filter(|(_, url)| config.advertise_peer.iter().all(|own| own.to_string() != *url)).collect()
        })
    }

    /// The error for which a repair is due.
    pub(super) fn damage(&self) -> Option<String> {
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
    pub(super) fn repairs(&self) -> Vec<u64> {
        self.read(REPAIRS_FILE).unwrap_or_default().lines().filter_map(|line| line.parse().ok()).collect()
    }

    pub(super) fn add_repair(&self, now_secs: u64) -> Result<()> {
        let times = self.repairs().into_iter().chain([now_secs]);
        self.write(REPAIRS_FILE, &times.map(|at| format!("{at}\n")).collect::<String>())
    }

    fn read(&self, name: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&std::fs::read(self.dir.join(name)).ok()?).into_owned())
    }

    /// Replaces a file durably. A crash leaves either the old one or the new one.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        let (disk, unfinished) = (RealDisk::new(), self.dir.join(format!("{name}.tmp")));
        if disk.exists(&unfinished)? {
            disk.remove(&unfinished)?;
        }
        let file = disk.open(&unfinished, OpenMode::CreateNew)?;
        file.write_at(text.as_bytes(), 0)?;
        file.sync_all()?;
        disk.rename(&unfinished, &self.dir.join(name))?;
        disk.sync_dir(&self.dir)
    }
}
