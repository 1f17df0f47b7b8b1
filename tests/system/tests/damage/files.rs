//! The files of a member, and the ways in which a disk or an operator damages them.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

const SECTOR_BYTES: u64 = 512;

/// A kind of file.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The newest segment of the log.
    Log,
    Superblock,
    /// The largest SST file.
    Table,
    Manifest,
    Current,
    /// The manifest of the snapshot from which the state was installed.
    Snapshot,
}

/// A place among the bytes of a file that are in use.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Head,
    Middle,
    End,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    FlippedBit(Part),
    ZeroedSector(Part),
    Truncated(Part),
    Deleted,
    /// It has the content of such a file of another member.
    Swapped,
    /// It has the content of such a file from before the member's last start.
    Stale,
}

impl Target {
    pub const ALL: [Self; 6] =
        [Self::Log, Self::Superblock, Self::Table, Self::Manifest, Self::Current, Self::Snapshot];

    pub fn is_of_log(self) -> bool {
        matches!(self, Self::Log | Self::Superblock)
    }

    /// The file in this data directory.
    pub fn find(self, data_dir: &Path) -> PathBuf {
        let named = |dir: &Path, part: &'static str| {
            let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
            paths.filter(move |path| path.file_name().expect("a name").to_string_lossy().contains(part))
        };
        let (log, state) = (data_dir.join("member/wal"), named(&data_dir.join("member"), "db").max().expect("a state"));
        match self {
            Self::Log => named(&log, ".wal").max().expect("a segment"),
            Self::Superblock => log.join("superblock"),
            Self::Table => {
                named(&state, ".sst").max_by_key(|path| path.metadata().map_or(0, |of| of.len())).expect("a table")
            }
            Self::Manifest => state.join(fs::read_to_string(state.join("CURRENT")).expect("CURRENT").trim()),
            Self::Current => state.join("CURRENT"),
            Self::Snapshot => state.join("SNAPSHOT"),
        }
    }
}

impl Fault {
    pub fn all() -> Vec<Self> {
        let at = |part| [Self::FlippedBit(part), Self::ZeroedSector(part), Self::Truncated(part)];
        let within = [Part::Head, Part::Middle, Part::End].into_iter().flat_map(at);
        within.chain([Self::Deleted, Self::Swapped, Self::Stale]).collect()
    }

    /// Damages the file at `path` in place. `other` is the content for [`Fault::Swapped`] and [`Fault::Stale`].
    pub fn apply(self, path: &Path, other: Option<&Path>) {
        let (bytes, file) =
            (fs::read(path).expect("the file"), OpenOptions::new().write(true).open(path).expect("open"));
        // Segments and the superblock end in zeros.
        let pages = bytes.chunks(4096).rposition(|page| page != &[0; 4096][..page.len()]).expect("content") + 1;
        let last = bytes[..bytes.len().min(pages * 4096)].iter().rposition(|byte| *byte != 0).expect("content") as u64;
        let offset = |part| match part {
            Part::Head => 0,
            Part::Middle => last / 2,
            Part::End => last,
        };
        match self {
            Self::FlippedBit(part) => file.write_all_at(&[bytes[offset(part) as usize] ^ 4], offset(part)),
            Self::ZeroedSector(part) => {
                let start = offset(part) / SECTOR_BYTES * SECTOR_BYTES;
                file.write_all_at(&vec![0; SECTOR_BYTES.min(bytes.len() as u64 - start) as usize], start)
            }
            Self::Truncated(part) => file.set_len(offset(part)),
            Self::Deleted => fs::remove_file(path),
            Self::Swapped | Self::Stale => fs::copy(other.expect("another file"), path).map(drop),
        }
        .expect("the damage is done");
    }
}

/// Makes `to` a copy of the directory `from`.
pub fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("removed");
    }
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs").success());
}
