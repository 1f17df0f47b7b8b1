//! Recognises etcd's files in a data directory. They are either etcd's data, which the module `take_over` converts, or
//! the traces of an etcd that was started on Daymark's directory by mistake and has exited.

use std::path::Path;

use daymark_etcd_files::log_files;
use daymark_storage::bbolt::BboltReader;
use daymark_storage::codec::crc32c;
use daymark_storage::disk::{Disk, OpenMode};
use daymark_storage::{Result, snapshot};
use rustix::io::Errno;

use super::start_error::StartError;

/// The file in the data directory that records an unfinished take-over. It has this name because every version of etcd
/// exits if its data directory contains both `member` and `proxy`. So one rename records a step and locks etcd out.
pub const TAKE_OVER_FILE: &str = "proxy";
/// The directory in `member` that holds the new state until a take-over has installed it.
pub const TAKE_OVER_DIR: &str = "take-over";
/// A record takes about 70 bytes for each voter.
const RECORD_BYTES_MAX: usize = 64 << 10;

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
        let member = data_dir.join("member");
        let found = Self::in_member(disk, &member)?;
        if !is_file(disk, &data_dir.join(TAKE_OVER_FILE))? {
            return Ok(found);
        }
        // Where a take-over may be unfinished, an unreadable file may be its damaged record, and ignoring it could break
        // a pledge. Anywhere else it is somebody else's file.
        let may_be_unfinished = found == Self::Data || disk.exists(&member.join(TAKE_OVER_DIR))?;
        let is_record = may_be_unfinished || matches!(record_line(disk, data_dir), Ok(Some(_)));
        Ok(if is_record { Self::TakeOver } else { found })
    }

    fn in_member(disk: &dyn Disk, member: &Path) -> Result<Self> {
        let snap = member.join("snap");
        if !is_directory(disk, &snap)? {
            return Ok(Self::Nothing);
        }
        // During a repair there may be no state.
        if !snapshot::exists(disk, member)? && !disk.exists(&member.join(super::pairing::STATE_FILE))? {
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

/// Whether a take-over has set etcd's files aside.
pub fn was_taken_over(disk: &dyn Disk, data_dir: &Path) -> Result<bool> {
    is_file(disk, &data_dir.join("member/snap"))
}

/// The first line of [`TAKE_OVER_FILE`], or `None` unless the second line is its checksum.
pub fn record_line(disk: &dyn Disk, data_dir: &Path) -> Result<Option<String>> {
    let mut bytes = vec![0; RECORD_BYTES_MAX];
    let length = disk.open(&data_dir.join(TAKE_OVER_FILE), OpenMode::Read)?.read_at(&mut bytes, 0)?;
    let lines = str::from_utf8(&bytes[..length]).ok().and_then(|text| text.split_once('\n'));
    let intact = lines.filter(|(line, checksum)| checksum.trim().parse() == Ok(crc32c(line.as_bytes())));
    Ok(intact.map(|(line, _)| line.to_owned()))
}

fn is_file(disk: &dyn Disk, path: &Path) -> Result<bool> {
    Ok(disk.exists(path)? && !is_directory(disk, path)?)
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
