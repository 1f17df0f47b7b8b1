//! Reads a member's own data of etcd, and refuses what a take-over could not complete. The take-over and its preflight
//! both call these functions.

use std::fmt::Display;
use std::path::Path;

use daymark_api::etcdserverpb as pb;
use daymark_core::limits;
use daymark_etcd_files::{Checksum, Error, EtcdData, EtcdFile, log_files};
use daymark_storage::StorageError;
use daymark_storage::disk::OpenMode;
use daymark_storage::wal::Wal;
use rustix::fs::Access;

use super::directory::Directory;
use super::mounts::Mounts;
use crate::bootstrap::etcd_files::EtcdFiles;
use crate::bootstrap::identity;
use crate::bootstrap::start_error::StartError;
use crate::config::Config;

/// The remedy for a log whose end only etcd can interpret.
pub(super) const LET_ETCD_SETTLE: &str = "etcd's files are unchanged: start etcd again, write any key, and stop etcd \
                                          with SIGTERM before the next attempt";

/// Reads the data of a stopped etcd, with the members that it will have.
pub(super) fn read(config: &Config, directory: &Directory) -> Result<EtcdData, StartError> {
    let open = |path: &Path| directory.disk.open(path, OpenMode::Read);
    let mut data =
        read_with(config, directory, &|path| Ok(EtcdFile::of([open(path)?, open(path)?], path, Checksum::Ignored)?.0))?;
    if config.force_new_cluster {
        if data.members.current.len() > 1 {
            tracing::warn!("--force-new-cluster removes all other members, which must never run again");
        }
        data.members.keep_only(data.log.identity.member_id);
    }
    Ok(data)
}

/// Reads etcd's data as it is, and opens its database with `open`.
pub(super) fn read_with(
    config: &Config,
    directory: &Directory,
    open: &dyn Fn(&Path) -> daymark_etcd_files::Result<EtcdFile>,
) -> Result<EtcdData, StartError> {
    let Directory { disk, data_dir, wal_dir, .. } = directory;
    if log_files(&**disk, wal_dir)?.is_empty() {
        return Err(StartError::new(
            format!(
                "{} is a data directory of etcd, but etcd's log is not in {}",
                data_dir.display(),
                wal_dir.display()
            ),
            "give the --wal-dir that etcd had; if etcd has never served from this directory, empty it; if the log is \
             lost, `daymark snapshot restore --skip-hash-check` reads member/snap/db",
        ));
    }
    let data = EtcdData::read(&**disk, data_dir, wal_dir, config.learners_max, open)?;
    let id = data.log.identity.member_id;
    if data.members.removed.contains(&id) {
        return Err(identity::removed(id));
    }
    Ok(data)
}

/// Reads the data of a stopped etcd, if the operator has asked for a take-over or has just restored the directory.
pub(super) fn read_if_wanted(config: &Config, directory: &Directory) -> Result<EtcdData, StartError> {
    let data = read(config, directory);
    if !config.takes_over && !data.as_ref().is_ok_and(EtcdData::is_restored) {
        EtcdFiles::Data.refuse(&config.data_dir)?;
    }
    data
}

impl From<Error> for StartError {
    fn from(error: Error) -> Self {
        match error {
            Error::Storage(error) if error.errno().is_some() => error.into(),
            Error::Changing(_) => Self::new(error, "try again with less load, or while this member is stopped"),
            _ => unusable(&error),
        }
    }
}

/// The refusal of files that cannot be read or converted.
pub(super) fn unusable(error: &dyn Display) -> StartError {
    StartError::new(
        format!("etcd's data cannot be taken over: {error}"),
        "etcd's files are unchanged, so etcd can be started again; if they are damaged, take over the other members and \
         then replace this one, or restore a snapshot",
    )
}

/// Fails if a take-over would lose keys of the v2 API without the operator's consent.
pub(super) fn v2_keys(data: &EtcdData, config: &Config) -> Result<(), StartError> {
    let Some(key) = data.v2_key.as_ref().filter(|_| !config.discards_v2_keys) else { return Ok(()) };
    Err(StartError::new(
        format!("etcd's data has keys of the v2 API, such as {key:?}, which Daymark does not serve"),
        "etcd's files are unchanged: start etcd again, and move these clients to the v3 API; if the keys are no longer \
         needed, add --daymark-discard-v2-keys",
    ))
}

/// Fails if the voters are not known for certain, so that no majority of them can be counted. Also fails if etcd has
/// found this member corrupt, because its data could replace the intact data of the others.
pub(super) fn may_vote(data: &EtcdData, config: &Config) -> Result<(), StartError> {
    if config.force_new_cluster {
        return Ok(());
    }
    let id = data.log.identity.member_id;
    if is_marked_corrupt(&data.database.alarms, id, data.members.current.len()) && !data.is_restored() {
        return Err(StartError::new(
            format!("etcd has raised the CORRUPT alarm for this member, {id:x}"),
            "etcd's files are unchanged: take over a majority without this member, then start it again to fetch their \
             data; or start etcd again and resolve the alarm",
        ));
    }
    let pending = data.log.after(data.committed()).iter().find(|entry| entry.is_membership_change);
    let Some(entry) = pending else { return Ok(()) };
    let cause = format!("etcd's log has a membership change, entry {}, that may not be committed", entry.id);
    Err(StartError::new(cause, LET_ETCD_SETTLE))
}

fn is_marked_corrupt(alarms: &[pb::AlarmMember], id: u64, cluster_size: usize) -> bool {
    cluster_size > 1 && alarms.iter().any(|it| it.member_id == id && it.alarm == pb::AlarmType::Corrupt as i32)
}

/// Fails unless etcd's files can be set aside, and the state and the log fit beside them, with the reserve below which
/// a member refuses writes.
pub(super) fn volumes(directory: &Directory, mounts: &Mounts, database_bytes: u64) -> Result<(), StartError> {
    let disk = &*directory.disk;
    let snap = mounts.resolve(&directory.member()).join("snap");
    if is_mount_point(&snap) {
        return Err(StartError::new(
            format!("{} is a mount point, which a take-over cannot rename", snap.display()),
            "etcd's files are unchanged: stop etcd, and move the files of that volume into an ordinary directory of \
             this name; or use `daymark migrate`",
        ));
    }
    for kept in directory.originals() {
        if disk.exists(&kept)? {
            return Err(StartError::new(
                format!("{} is left from an earlier take-over", kept.display()),
                "move it away",
            ));
        }
    }
    // Its entries would be applied to the new state.
    match Wal::identity_on_disk(disk, &directory.wal_dir) {
        Ok(None) => {}
        Err(error) if error.errno().is_some() => return Err(error.into()),
        _ => {
            return Err(StartError::new(
                format!(
                    "{} has a log of Daymark, which is left from an earlier take-over",
                    directory.wal_dir.display()
                ),
                "keep only etcd's files there, whose names have two numbers, and move all others away",
            ));
        }
    }
    for (dir, state_bytes) in [(directory.member(), database_bytes), (directory.wal_dir.clone(), 0)] {
        rustix::fs::access(mounts.resolve(&dir), Access::WRITE_OK)
            .map_err(|error| StorageError::io("writing", &dir, error.into()))?;
        let (reserve, _) = limits::disk_reserves(disk.volume_bytes(&dir)?);
        let needed = state_bytes + 2 * directory.segment_bytes + reserve;
        let free = disk.free_bytes(&dir)?;
        if free < needed {
            let (needed, free, dir) = (needed.div_ceil(1 << 20), free >> 20, dir.display());
            return Err(StartError::new(
                format!("too little space to take over etcd's data: {dir} needs {needed} MiB, and has {free} MiB free"),
                "etcd's files are unchanged: free space, enlarge the volume, or compact and defragment etcd",
            ));
        }
    }
    Ok(())
}

/// Linux compares the mounts of a rename before it looks for the file, so this probe changes nothing. Device numbers
/// would not show a bind mount.
fn is_mount_point(dir: &Path) -> bool {
    let missing = format!("missing-{:x}", rand::random::<u128>());
    !dir.is_symlink()
        && rustix::fs::rename(dir.join(&missing), dir.with_file_name(&missing)) == Err(rustix::io::Errno::XDEV)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_member_cannot_become_the_source_of_others() {
        for (size, member_id, alarm, may_vote) in [
            (3, 1, pb::AlarmType::Corrupt, false),
            (3, 2, pb::AlarmType::Corrupt, true),
            (3, 1, pb::AlarmType::Nospace, true),
            (1, 1, pb::AlarmType::Corrupt, true),
        ] {
            assert_eq!(is_marked_corrupt(&[pb::AlarmMember { member_id, alarm: alarm as i32 }], 1, size), !may_vote);
        }
    }
}
