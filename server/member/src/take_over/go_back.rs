//! `daymark go-back`: gives a stopped member back to etcd, and locks both programs out of the old directory, which
//! keeps all its files.
//!
//! Whatever can fail comes before the lock, except for renames. An interrupted run is repeated with the same arguments.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_etcd_files::{Checksum, EtcdData, EtcdFile, log_files};
use daymark_storage::StorageError;
use daymark_storage::disk::{LOCK_FILE, RealDisk, replace_file};
use daymark_storage::mvcc::layout;
use daymark_storage::wal::{SalvagedLog, Wal};

use super::directory::Directory;
use super::lock;
use crate::bootstrap::etcd_files::TAKE_OVER_FILE;
use crate::bootstrap::pairing::Pairing;
use crate::bootstrap::start_error::StartError;
use crate::member::WAL_SEGMENT_BYTES;

/// The directory in the new data directory that becomes `member` once the copy is complete.
const COPYING_DIR: &str = "member.copying";
const RESTORE_FIRST: &str = "restore the snapshot there first, with etcd's own etcdutl";

/// Where etcd's data comes from. Each path is etcd's new data directory.
#[derive(Copy, Clone)]
pub enum Way<'a> {
    /// etcd's own tool has restored a snapshot there.
    Restored(&'a Path),
    /// The files that etcd had at the take-over are copied there.
    Originals(&'a Path),
}

/// What etcd gets, and what it does not.
pub struct Handover {
    /// The revision of etcd's database. Its log may have later ones.
    pub of_etcd: i64,
    /// The revision of Daymark's state, if there is a readable one.
    pub of_daymark: Option<i64>,
    /// Whether Daymark's log has entries after that state, as it does after a kill.
    pub may_be_later: bool,
    /// The number of tenants in a restored snapshot. etcd serves none of them.
    pub tenants: usize,
}

/// `data_dir` and `wal_dir` are the settings with which Daymark has run.
pub fn run(data_dir: &Path, wal_dir: Option<&Path>, way: Way<'_>) -> Result<Handover, StartError> {
    let old = Directory {
        disk: Arc::new(RealDisk::new()),
        data_dir: data_dir.into(),
        wal_dir: wal_dir.map_or_else(|| data_dir.join("member/wal"), Into::into),
        segment_bytes: WAL_SEGMENT_BYTES,
    };
    let (Way::Restored(new) | Way::Originals(new)) = way;
    if !old.member().is_dir() {
        return Err(StartError::new(format!("{} is no data directory", data_dir.display()), "correct --data-dir"));
    }
    if resolved(new)?.starts_with(resolved(&old.member())?) || resolved(new)? == resolved(data_dir)? {
        let cause = format!("{} is the old data directory, or a part of it", new.display());
        return Err(StartError::new(cause, "etcd needs a data directory of its own"));
    }
    let _locks = lock_all(&old)?;
    check_log(&old)?;
    let why = format!("its member has gone back to etcd, with the data directory {}", resolved(new)?.display());
    let is_repeated = match old.why_abandoned()? {
        Some(earlier) if earlier != why => {
            return Err(StartError::new(
                format!("{} is already locked, because {earlier}", data_dir.display()),
                format!(
                    "give the --data-dir with which Daymark has run last; if etcd has not served since, remove {} to \
                     choose another directory",
                    old.member().join("abandoned").display()
                ),
            ));
        }
        earlier => earlier.is_some(),
    };
    let position = old.row_of_state(layout::POSITION_KEY).and_then(|row| layout::decode_position(&row));
    let logged = SalvagedLog::read(&*old.disk, &old.wal_dir).ok().and_then(|log| log.last());
    let may_be_later = position.as_ref().is_some_and(|it| logged > it.applied);
    let of_daymark = position.map(|it| it.current_revision);
    let copying = new.join(COPYING_DIR);
    let is_copied = is_repeated && new.join("member").exists() && !copying.join("member").exists();
    let needs_copy = matches!(way, Way::Originals(_)) && !is_copied;
    // A locked directory without a copy under way means that the copy was complete, and is gone with etcd's later writes.
    if needs_copy && is_repeated && !copying.exists() {
        return Err(StartError::new(
            format!("{} is already locked, because {why}, but that directory has no data", data_dir.display()),
            format!("mount it; to copy the originals again, remove {}", old.member().join("abandoned").display()),
        ));
    }
    if matches!(way, Way::Restored(_)) && !is_complete(new) {
        return Err(StartError::new(
            format!("{} is no data directory of etcd, or an incomplete one", new.display()),
            RESTORE_FIRST,
        ));
    }
    let of_etcd = if needs_copy {
        // After the lock, that directory is what shows that the job is unfinished.
        copy_originals(&old, new).inspect_err(|_| _ = (!is_repeated).then(|| fs::remove_dir_all(&copying)))?
    } else {
        revision_of_etcd(new)?
    };
    old.abandon(&why)?;
    // An etcd that ran on here would make this directory the current one again.
    if !old.record_path().exists() && old.member().join("snap").is_dir() {
        replace_file(
            &*old.disk,
            data_dir,
            TAKE_OVER_FILE,
            format!("This file locks etcd out, because {why}.\n").as_bytes(),
        )?;
    }
    let tenants = EtcdFile::open(&new.join("member/snap/db"), Checksum::Ignored).and_then(|(file, _)| file.tenants());
    if needs_copy {
        old.disk.rename(&copying.join("member"), &new.join("member"))?;
        old.disk.remove_dir(&copying)?;
        old.disk.sync_dir(new)?;
    }
    Ok(Handover { of_etcd, of_daymark, may_be_later, tenants: tenants.map_or(0, |all| all.len()) })
}

/// An absolute path without links, as far as it exists.
fn resolved(path: &Path) -> Result<PathBuf, StartError> {
    let path = std::path::absolute(path).map_err(|error| StorageError::io("resolving", path, error))?;
    let existing = path.ancestors().find_map(|part| Some((part.canonicalize().ok()?, path.strip_prefix(part).ok()?)));
    Ok(existing.map_or_else(|| path.clone(), |(real, rest)| real.components().chain(rest.components()).collect()))
}

/// Fails if `--wal-dir` is that of another member or an earlier attempt. etcd would accept its log, and misbehave.
fn check_log(old: &Directory) -> Result<(), StartError> {
    let (disk, inner) = (&*old.disk, old.member().join("wal"));
    let has_log = |dir: &Path| log_files(disk, dir).is_ok_and(|files| !files.is_empty());
    if resolved(&inner)? != resolved(&old.wal_dir)? && (has_log(&inner) || has_log(&inner.join("etcd-wal"))) {
        return Err(StartError::new(
            format!("{} has a log of etcd, although --wal-dir is {}", inner.display(), old.wal_dir.display()),
            "omit --wal-dir if Daymark has run without it; otherwise move that unused log away",
        ));
    }
    match Wal::identity_on_disk(disk, &old.wal_dir) {
        Ok(Some(identity)) => Pairing::new(disk, &old.data_dir, &old.wal_dir).check(identity),
        // A damaged log of Daymark may be the reason to go back.
        Ok(None) | Err(_) => Ok(()),
    }
}

/// The locks of a take-over, of a member and of etcd. No file is created, because it might belong to the wrong user.
fn lock_all(old: &Directory) -> Result<Vec<File>, StartError> {
    let paths = [old.data_dir.clone(), old.data_dir.join(LOCK_FILE), old.member().join("snap/db")];
    let locked = paths.iter().filter(|path| path.exists()).map(|path| lock(path)).collect();
    match locked {
        Err(StorageError::InUse { .. }) => Err(StartError::new(
            format!("a running member uses {}", old.data_dir.display()),
            "stop all members first, and keep their supervisor from starting them again",
        )),
        locked => Ok(locked?),
    }
}

/// Whether a restore has written more than the database. Its log may be anywhere, but it also saves a Raft snapshot.
fn is_complete(dir: &Path) -> bool {
    let mut files = fs::read_dir(dir.join("member/snap")).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|it| it == "snap"))
}

fn revision_of_etcd(dir: &Path) -> Result<i64, StartError> {
    EtcdFile::open(&dir.join("member/snap/db"), Checksum::Ignored).and_then(|(file, _)| file.revision()).map_err(
        |error| StartError::new(format!("{} is no data directory of etcd: {error}", dir.display()), RESTORE_FIRST),
    )
}

/// Makes a durable data directory of etcd in [`COPYING_DIR`], wherever the take-over has left the files. Returns its revision.
fn copy_originals(old: &Directory, new: &Path) -> Result<i64, StartError> {
    let disk = &*old.disk;
    let [kept_snap, kept_log] = old.originals();
    // Beside the complete originals, `member/snap` can only be what an installer has copied back.
    let snaps = if kept_snap.exists() { vec![kept_snap] } else { vec![old.member().join("snap"), old.partly_moved()] };
    let (mut database, mut log) = (Vec::new(), Vec::new());
    for dir in snaps.iter().filter(|dir| dir.is_dir()) {
        database.extend(disk.list(dir)?.into_iter().map(|name| dir.join(name)).filter(|path| path.is_file()));
    }
    for dir in [&old.wal_dir, &kept_log].into_iter().filter(|dir| dir.is_dir()) {
        log.extend(log_files(disk, dir)?.into_iter().map(|(_, name)| dir.join(name)));
    }
    if !database.iter().any(|path| path.ends_with("db")) {
        return Err(StartError::new(
            format!("{} has no original files of etcd", old.data_dir.display()),
            "they were deleted, or this member has never run etcd: go back by snapshot",
        ));
    }
    if log.is_empty() {
        let cause = format!("etcd's original log is not in {}", old.wal_dir.display());
        return Err(StartError::new(
            cause,
            "give the --wal-dir that Daymark had; if the log was deleted, go back by snapshot",
        ));
    }
    let is_harmless = |name: &String| ["lost+found", COPYING_DIR].contains(&name.as_str());
    if new.exists() && !disk.list(new)?.iter().all(is_harmless) {
        return Err(StartError::new(
            format!("{} is not empty", new.display()),
            "choose a new directory, or move its content away",
        ));
    }

    let failed = |doing: &'static str, path: &Path| {
        let path = path.to_owned();
        move |error| StorageError::io(doing, &path, error)
    };
    let owner = old.member().metadata().map_err(failed("reading", &old.member()))?;
    let hand_over = |path: &Path, mode: u32| {
        let changed = fs::set_permissions(path, Permissions::from_mode(mode));
        let changed = changed.and_then(|()| chown(path, Some(owner.uid()), None));
        // A user need not be in the group of its own files.
        _ = chown(path, None, Some(owner.gid()));
        changed.and_then(|()| File::open(path)?.sync_all()).map_err(failed("handing to etcd's user", path))
    };
    let copying = new.join(COPYING_DIR);
    old.discard(&copying)?;
    let missing: Vec<_> = new.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect();
    disk.create_dir_all(new)?;
    for parent in missing {
        hand_over(parent, 0o755)?;
    }
    for (name, files) in [("member/snap", database), ("member/wal", log)] {
        let dir = copying.join(name);
        disk.create_dir_all(&dir)?;
        for file in files {
            let copy = dir.join(file.file_name().unwrap_or_default());
            fs::copy(&file, &copy).map_err(failed("copying to", &copy))?;
            hand_over(&copy, 0o600)?;
        }
        hand_over(&dir, 0o700)?;
    }
    for dir in [&copying.join("member"), &copying, new] {
        hand_over(dir, 0o700)?;
    }
    let open = |path: &Path| Ok(EtcdFile::open(path, Checksum::Ignored)?.0);
    let read = EtcdData::read(disk, &copying, &copying.join("member/wal"), usize::MAX, &open);
    read.and_then(|data| data.database.file.revision()).map_err(|error| {
        StartError::new(
            format!("etcd's original files are not usable: {error}"),
            "check --wal-dir; otherwise go back with the other members, and then replace this one",
        )
    })
}
