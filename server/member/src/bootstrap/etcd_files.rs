//! Recognises etcd's files in a data directory. They are either etcd's data, which the module `take_over` converts, or
//! the traces of an etcd that was started on Daymark's directory by mistake and has exited.

use std::path::Path;

use daymark_storage::bbolt::BboltReader;
use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::{Result, snapshot};
use rustix::io::Errno;

use super::start_error::StartError;

/// The file in the data directory that records an unfinished take-over. It has this name because every version of etcd
/// exits if its data directory contains both `member` and `proxy`. So one rename records a step and locks etcd out.
pub const TAKE_OVER_FILE: &str = "proxy";

/// The remedy for etcd's data in the directory of a member that was not asked to take it over.
const ASK_FOR_TAKE_OVER: &str = "to convert it in place, start each member with --daymark-take-over; otherwise choose \
                                 another --data-dir";

/// What etcd has left in a data directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum EtcdFiles {
    Nothing,
    /// A database without keys, beside Daymark's data.
    Traces,
    /// etcd's data, and none of Daymark.
    Data,
    /// Both programs have data here.
    Conflict,
    /// A take-over has locked etcd out, and has not finished.
    TakeOver,
}

impl EtcdFiles {
    /// Looks at `data_dir` without changing it.
    pub fn find(disk: &dyn Disk, data_dir: &Path) -> Result<Self> {
        let record = data_dir.join(TAKE_OVER_FILE);
        if disk.exists(&record)? && !is_directory(disk, &record)? {
            return Ok(Self::TakeOver);
        }
        let member = data_dir.join("member");
        let snap = member.join("snap");
        if !is_directory(disk, &snap)? {
            return Ok(Self::Nothing);
        }
        // During a repair there may be no state.
        if !snapshot::exists(disk, &member)? && !disk.exists(&member.join(super::pairing::STATE_FILE))? {
            return Ok(Self::Data);
        }
        let has_log = !log_files(disk, &member.join("wal"))?.is_empty();
        Ok(if has_log || has_keys(disk, &snap.join("db"))? { Self::Conflict } else { Self::Traces })
    }

    /// Fails unless a member can start beside these files.
    pub fn refuse(self, data_dir: &Path) -> std::result::Result<(), StartError> {
        let dir = data_dir.display();
        match self {
            Self::Nothing => Ok(()),
            Self::Traces => {
                let remedy = format!("find out what has started etcd, and remove {dir}/member/snap");
                tracing::warn!(remedy, "etcd was started on this data directory; it stored no keys, and did no harm");
                Ok(())
            }
            Self::Data => Err(StartError::new(format!("{dir} is a data directory of etcd"), ASK_FOR_TAKE_OVER)),
            Self::Conflict => Err(StartError::new(
                format!("{dir} holds both Daymark's data and etcd's, and either may be the newer one"),
                "to keep Daymark's, move member/snap and member/wal/*-*.wal away; to keep etcd's, move them into a new \
                 data directory",
            )),
            Self::TakeOver => Err(StartError::new(
                format!("the take-over of etcd's data in {dir} has not finished"),
                "start the member, which continues it",
            )),
        }
    }
}

/// The sequence numbers and names of etcd's log files in `wal_dir`, in order. Those of Daymark have no dash.
pub fn log_files(disk: &dyn Disk, wal_dir: &Path) -> Result<Vec<(u64, String)>> {
    let numbered = |name: String| {
        let (sequence, _first_index) = name.strip_suffix(".wal")?.split_once('-')?;
        Some((u64::from_str_radix(sequence, 16).ok()?, name))
    };
    let names = if disk.exists(wal_dir)? { disk.list(wal_dir)? } else { Vec::new() };
    Ok(names.into_iter().filter_map(numbered).collect())
}

fn is_directory(disk: &dyn Disk, path: &Path) -> Result<bool> {
    if !disk.exists(path)? {
        return Ok(false);
    }
    match disk.list(path) {
        Err(error) if error.errno() == Some(Errno::NOTDIR) => Ok(false),
        // An etcd that ran as root leaves a directory that the member's user cannot read.
        Err(error) if error.errno() == Some(Errno::ACCESS) => Ok(true),
        listed => listed.map(|_| true),
    }
}

/// Whether there are keys in the database at `path`, which has no log beside it. An etcd that was killed at once
/// leaves no valid database, and one that ran as root leaves none that this user could take over.
fn has_keys(disk: &dyn Disk, path: &Path) -> Result<bool> {
    let read = || {
        let reader = BboltReader::open(disk, path, disk.open(path, OpenMode::Read)?.len()?)?;
        let keys = reader.buckets()?.into_iter().find(|bucket| bucket.name == b"key");
        Result::Ok(keys.map(|keys| reader.last_key(&keys)).transpose()?.flatten().is_some())
    };
    match read() {
        Err(error) if matches!(error.errno(), None | Some(Errno::NOENT | Errno::ACCESS)) => Ok(false),
        read => read,
    }
}
