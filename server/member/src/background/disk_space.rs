//! Monitors the free space on the volumes to which this member writes. A timer thread calls [`DiskSpaceWatch::step`],
//! which rates the space as ok, low or exhausted ([`DiskSpace`]) and stores the result in the member's shared state.
//! While space is low, the member refuses writes that add data. While space is exhausted, it also refuses deletes.
//!
//! The timer thread does no other disk work, so a long RocksDB flush cannot delay a check. This module only measures
//! space; [`super::upkeep`] frees it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use daymark_core::limits;
use daymark_state::published::{DiskSpace, Published};
use daymark_storage::{Result, StorageError};

/// On a volume smaller than this, the member logs a warning, but starts. The log takes nearly all of such a volume, so
/// writes will soon be refused.
pub const VOLUME_BYTES_MIN: u64 = 160 << 20;

/// What an operator can do about a nearly full disk.
const REMEDY: &str = "free space on its volume, or make that larger; or delete keys, and then compact the history";

/// The member stops after its directory was missing at this many checks in a row: five seconds.
const MISSING_CHECKS_MAX: u32 = 50;

/// A directory that this member writes to.
pub struct Directory {
    pub path: PathBuf,
    /// Below this free space, writes that add data are refused.
    pub reserve_bytes: u64,
    /// Below this free space, deletes are refused, too.
    hard_reserve_bytes: u64,
    /// The size of the volume that holds the directory.
    pub volume_bytes: u64,
    /// From the last successful check.
    free_bytes: u64,
    /// Failed checks since then.
    failed_checks: u32,
}

impl Directory {
    /// Describes the directory `path` on a volume of `volume_bytes`. That size determines how much space must stay
    /// free. Pass `u64::MAX` if the size is unknown.
    pub fn on_volume(path: PathBuf, volume_bytes: u64) -> Self {
        let (reserve_bytes, hard_reserve_bytes) = limits::disk_reserves(volume_bytes);
        Self { path, reserve_bytes, hard_reserve_bytes, volume_bytes, free_bytes: u64::MAX, failed_checks: 0 }
    }

    /// Logs a warning if the volume is so small that writes will soon be refused, even if the operator frees space.
    pub fn warn_if_small(&self) {
        if self.volume_bytes < VOLUME_BYTES_MIN {
            let (directory, volume_bytes) = (self.path.display(), self.volume_bytes);
            let remedy = "use a volume of 256 MiB or more";
            tracing::warn!(%directory, volume_bytes, remedy, "the volume is too small: writes will soon be refused");
        }
    }

    /// Records the result of a check. If it fails, the last known free space counts. Only a directory that no longer
    /// exists is an error, because everything written there would be lost with the process.
    fn note(&mut self, checked: Result<u64>) -> Result<()> {
        match checked {
            Ok(free_bytes) => (self.free_bytes, self.failed_checks) = (free_bytes, 0),
            Err(error) => {
                self.failed_checks += 1;
                if self.failed_checks == 1 {
                    tracing::warn!(%error, "the free space of the disk is not known: the last figure counts");
                }
                if is_gone(&error) && self.failed_checks >= MISSING_CHECKS_MAX {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    fn disk_space(&self) -> DiskSpace {
        if self.free_bytes < self.hard_reserve_bytes {
            DiskSpace::Exhausted
        } else if self.free_bytes < self.reserve_bytes {
            DiskSpace::Low
        } else {
            DiskSpace::Ok
        }
    }
}

fn is_gone(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { cause, .. } if cause.kind() == io::ErrorKind::NotFound)
}

/// A function that returns the free bytes on the volume of a directory.
pub type FreeBytes = Box<dyn Fn(&Path) -> Result<u64> + Send>;

/// Checks the free disk space, so that writes are refused before the Raft log or RocksDB runs out of space.
pub struct DiskSpaceWatch {
    /// The member's shared state, which receives the results.
    pub published: Arc<Published>,
    /// The directories to check. The first holds the database and the last holds the Raft log; one may hold both.
    pub directories: Vec<Directory>,
    pub free_bytes: FreeBytes,
    /// Returns whether the Raft log has its next segment file or can create it. If not, space counts as exhausted.
    pub log_has_space: Box<dyn Fn() -> bool + Send>,
}

impl DiskSpaceWatch {
    /// Measures the free space of each directory once, and stores the worst rating in `published`. Fails only if a
    /// directory has been missing for several seconds.
    pub fn step(&mut self) -> Result<()> {
        let has_space = (self.log_has_space)() && !self.published.keyspace.backend().is_waiting_for_space();
        let mut worst = if has_space { DiskSpace::Ok } else { DiskSpace::Exhausted };
        let mut at = None;
        let count = self.directories.len();
        for (place, directory) in self.directories.iter_mut().enumerate() {
            directory.note((self.free_bytes)(&directory.path))?;
            if place == 0 {
                self.published.set_volume_bytes(directory.volume_bytes);
                self.published.set_free_bytes(directory.free_bytes);
            }
            if place + 1 == count {
                self.published.set_log_volume(directory.volume_bytes, directory.free_bytes);
            }
            if directory.disk_space() > worst {
                (worst, at) = (directory.disk_space(), Some(&*directory));
            }
        }
        if self.published.set_disk_space(worst) != worst {
            report(worst, at);
        }
        if worst != DiskSpace::Ok || self.directories.iter().any(|directory| directory.failed_checks > 0) {
            self.published.activity.note();
        }
        Ok(())
    }
}

fn report(space: DiskSpace, at: Option<&Directory>) {
    let directory = at.map(|directory| directory.path.display().to_string());
    let (free_bytes, reserve_bytes) = (at.map(|at| at.free_bytes), at.map(|at| at.reserve_bytes));
    match space {
        DiskSpace::Ok => tracing::info!("the disk has enough free space again: all writes are served"),
        DiskSpace::Low => tracing::warn!(
            directory,
            free_bytes,
            reserve_bytes,
            remedy = REMEDY,
            "the disk is nearly full: writes that add data are refused"
        ),
        DiskSpace::Exhausted => tracing::warn!(
            directory,
            free_bytes,
            reserve_bytes,
            remedy = REMEDY,
            "the disk is full: all writes but compactions are refused"
        ),
    }
}

/// Returns a message for the `errors` of a `Status` response if this member refuses writes for lack of disk space.
pub fn trouble(published: &Published) -> Option<String> {
    let refused = match published.disk_space() {
        DiskSpace::Ok => return None,
        DiskSpace::Low => daymark_core::messages::DISK_LOW,
        DiskSpace::Exhausted => daymark_core::messages::DISK_FULL,
    };
    let free_mib = published.free_bytes().min(published.log_free_bytes()) >> 20;
    Some(format!("memberID:{} {refused} ({free_mib} MiB free)", published.member_id))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use daymark_storage::backend::MemBackend;
    use daymark_storage::mvcc::Keyspace;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_reserve_is_a_share_of_the_volume_within_bounds() {
        for (volume_mib, reserve_mib, hard_mib) in [
            (192, 64, 32),
            (768, 256, 128),
            (5120, 256, 128),
            (10_240, 512, 128),
            (20_480, 1024, 128),
            (1 << 22, 1024, 128),
        ] {
            let directory = Directory::on_volume("/data".into(), volume_mib * MIB);
            let reserves = (directory.reserve_bytes, directory.hard_reserve_bytes);
            assert_eq!(reserves, (reserve_mib * MIB, hard_mib * MIB), "of {volume_mib} MiB");
        }
    }

    #[test]
    fn the_directory_with_the_least_free_space_decides() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        let (data, log) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        let log_has_space = Arc::new(AtomicBool::new(true));
        let (data_free, log_free, log_answer) = (data.clone(), log.clone(), log_has_space.clone());
        let mut watch = DiskSpaceWatch {
            published: published.clone(),
            directories: ["/data", "/log"].map(|path| Directory::on_volume(path.into(), 10_240 * MIB)).into(),
            free_bytes: Box::new(move |path| {
                let free = if path == Path::new("/log") { &log_free } else { &data_free };
                Ok(free.load(Ordering::SeqCst))
            }),
            log_has_space: Box::new(move || log_answer.load(Ordering::SeqCst)),
        };
        for (data_mib, log_mib, space) in [
            (512, 512, DiskSpace::Ok),
            (511, 512, DiskSpace::Low),
            (512, 511, DiskSpace::Low),
            (128, 128, DiskSpace::Low),
            (127, 600, DiskSpace::Exhausted),
            (600, 127, DiskSpace::Exhausted),
            (127, 300, DiskSpace::Exhausted),
            (512, 512, DiskSpace::Ok),
        ] {
            data.store(data_mib * MIB, Ordering::SeqCst);
            log.store(log_mib * MIB, Ordering::SeqCst);
            watch.step().expect("a check");
            assert_eq!(published.disk_space(), space, "data {data_mib} MiB, log {log_mib} MiB");
            assert_eq!((published.free_bytes(), published.log_free_bytes()), (data_mib * MIB, log_mib * MIB));
            let text = trouble(&published);
            assert_eq!(text.is_some(), space != DiskSpace::Ok, "{text:?}");
            assert!(text.is_none_or(|text| text.contains(&format!("({} MiB free)", data_mib.min(log_mib)))));
        }
        log_has_space.store(false, Ordering::SeqCst);
        watch.step().expect("a check");
        assert_eq!(published.disk_space(), DiskSpace::Exhausted, "the log has no next segment");
    }

    /// The free space is only a hint and is read ten times a second.
    #[test]
    fn a_failed_check_matters_only_if_the_directory_is_gone() {
        let (keyspace, _writer) = Keyspace::open(MemBackend::new()).expect("an empty keyspace");
        let published = Published::new(keyspace, 1, 1, Vec::new());
        let answers = Arc::new(parking_lot::Mutex::new(Ok(100 * MIB)));
        let answer = answers.clone();
        let mut watch = DiskSpaceWatch {
            published: published.clone(),
            directories: vec![Directory::on_volume("/data".into(), 10_240 * MIB)],
            free_bytes: Box::new(move |path| {
                let answer: std::result::Result<u64, io::ErrorKind> = *answer.lock();
                answer.map_err(|kind| StorageError::io("asking for space", path, kind.into()))
            }),
            log_has_space: Box::new(|| true),
        };
        watch.step().expect("a check");
        assert_eq!(published.disk_space(), DiskSpace::Exhausted);
        *answers.lock() = Err(io::ErrorKind::Other);
        (0..10 * MISSING_CHECKS_MAX).for_each(|_| watch.step().expect("the member continues"));
        assert_eq!(
            (published.disk_space(), published.free_bytes()),
            (DiskSpace::Exhausted, 100 * MIB),
            "the last known figures count"
        );
        *answers.lock() = Ok(u64::MAX);
        watch.step().expect("a check");
        assert_eq!(published.disk_space(), DiskSpace::Ok, "a file system of unknown size is not full");
        *answers.lock() = Err(io::ErrorKind::NotFound);
        (1..MISSING_CHECKS_MAX).for_each(|_| watch.step().expect("the directory may come back"));
        watch.step().expect_err("new data would be lost with the process");
    }
}
