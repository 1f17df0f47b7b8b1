//! Spare files for the write-ahead log. The log consists of files of a fixed size, called segments, and a *spare* is a
//! file that waits to become a segment. A spare is either filled with zeros in advance, or recycled from an old
//! segment. The log therefore overwrites blocks that already exist. This makes each sync faster, because fdatasync need
//! not write any metadata of the file system.
//!
//! The `WalWorker`, which writes the log, calls [`Spares::want`] before the current segment is full, and
//! [`Spares::take`] to begin the next segment. It calls [`Spares::recycle`] for a segment whose entries have all been
//! purged.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::disk::{Disk, OpenMode};
use crate::{Result, StorageError};

/// Name of a spare file while it is being filled with zeros.
pub const SPARE_TMP_FILE: &str = "spare.tmp";

/// Suffix of spare files that are ready.
const SPARE_SUFFIX: &str = ".spare";

/// Maximum number of spare files. Further recycled segments are removed.
const SPARES_MAX: usize = 2;

/// Number of zeros that are written and synced at once. More would delay the log's own syncs.
const FILL_BYTES: u64 = 1 << 20;

/// Zeros that are written by one call. The page cache keeps the pages of a call together, and later treats all of them
/// as changed when the log writes to one.
static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
const PAGE_BYTES: usize = 4096;

/// Pause before the next attempt after the disk was full.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// Number of attempts to make a spare that the log needs to continue. A disk may fail for a moment, or in one place.
const TRIES_MAX: u32 = 3;

/// Name of a spare file. The number only makes the name unique.
fn spare_name(number: u64) -> String {
    format!("{number:016x}{SPARE_SUFFIX}")
}

/// Returns the number in the name of a spare file; `None` if `name` is not such a name.
pub fn spare_number(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(SPARE_SUFFIX)?, 16).ok()?;
    (spare_name(number) == name).then_some(number)
}

/// The stock of spare files. Normally the thread "wal-spare" makes them. Simulations do not start that thread. There,
/// the `WalWorker` makes spares by calling [`Spares::step`].
pub struct Spares {
    maker: Arc<Maker>,
    thread: Option<thread::JoinHandle<()>>,
}

struct Maker {
    // Fixed.
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    sync: bool,
    /// Never locked while a file is filled.
    stock: Mutex<Stock>,
    changed: Condvar,
    /// The disk had no space for a spare at the last attempt.
    is_full: Arc<AtomicBool>,
}

/// Invariant: a spare is wanted only while none is ready.
struct Stock {
    ready: VecDeque<String>,
    next_number: u64,
    is_wanted: bool,
    /// Why the last attempt failed.
    failed: Option<StorageError>,
    has_ended: bool,
}

impl Spares {
    /// Creates the stock for files of `segment_bytes` in `dir`. `ready` names the spare files that already exist there.
    /// New files are synced only if `sync` is true.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, segment_bytes: u64, sync: bool, ready: Vec<String>) -> Self {
        let next_number = ready.iter().filter_map(|name| spare_number(name)).max().map_or(0, |greatest| greatest + 1);
        let stock = Stock { ready: ready.into(), next_number, is_wanted: false, failed: None, has_ended: false };
        let maker = Maker {
            disk,
            dir: dir.into(),
            segment_bytes,
            sync,
            stock: Mutex::new(stock),
            changed: Condvar::new(),
            is_full: Arc::default(),
        };
        Self { maker: Arc::new(maker), thread: None }
    }

    /// Returns a shared flag that is true while the disk has no space for a spare.
    pub fn disk_full_flag(&self) -> Arc<AtomicBool> {
        self.maker.is_full.clone()
    }

    /// Starts a thread that makes the spares from now on.
    pub fn start_thread(&mut self) -> Result<()> {
        let maker = self.maker.clone();
        let started = thread::Builder::new().name("wal-spare".into()).spawn(move || maker.run());
        let failed = |error| StorageError::io("starting the thread for spare segments", &self.maker.dir, error);
        self.thread = Some(started.map_err(failed)?);
        Ok(())
    }

    /// Asks for a spare to be made, unless one is ready. Does not wait.
    pub fn want(&self) {
        let mut stock = self.maker.stock.lock();
        if stock.ready.is_empty() && !stock.is_wanted {
            stock.is_wanted = true;
            self.maker.changed.notify_all();
        }
    }

    /// Makes the spare that [`Spares::want`] has asked for, on the calling thread. Does nothing if the thread
    /// "wal-spare" was started. A full disk is not returned as an error, but sets the flag of
    /// [`Spares::disk_full_flag`].
    pub fn step(&self) -> Result<()> {
        if self.thread.is_some() || !self.maker.stock.lock().is_wanted {
            return Ok(());
        }
        match self.maker.make() {
            Err(StorageError::Full { .. }) => Ok(()),
            made => made,
        }
    }

    /// Takes a spare out of the stock and renames it to `name`. If none is ready, waits until one is made. Fails if the
    /// disk is full or keeps failing.
    pub fn take(&self, name: &str) -> Result<()> {
        let maker = &*self.maker;
        let mut stock = maker.stock.lock();
        // Ignore the error of an earlier attempt, because nobody needed its file.
        stock.failed = None;
        let mut tries = 0;
        while stock.ready.is_empty() {
            if let Some(error) = stock.failed.take() {
                tries += 1;
                if tries == TRIES_MAX || matches!(error, StorageError::Full { .. }) {
                    return Err(error);
                }
            }
            stock.is_wanted = true;
            if self.thread.is_some() {
                maker.changed.notify_all();
                maker.changed.wait(&mut stock);
            } else {
                MutexGuard::unlocked(&mut stock, || maker.make())?;
            }
        }
        let spare = stock.ready.pop_front().expect("checked above");
        maker.disk.rename(&maker.dir.join(&spare), &maker.dir.join(name))
    }

    /// Turns the obsolete segment file `name` into a spare. Removes the file instead if there are enough spares. The
    /// caller must sync the directory.
    pub fn recycle(&self, name: &str) -> Result<()> {
        self.maker.add(&mut self.maker.stock.lock(), name)
    }
}

impl Drop for Spares {
    fn drop(&mut self) {
        self.maker.stock.lock().has_ended = true;
        self.maker.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // The thread has reported its own panic.
            let _ = thread.join();
        }
    }
}

impl Maker {
    /// The thread "wal-spare".
    fn run(&self) {
        let mut stock = self.stock.lock();
        while !stock.has_ended {
            if !stock.is_wanted {
                self.changed.wait(&mut stock);
                continue;
            }
            let Err(error) = MutexGuard::unlocked(&mut stock, || self.make()) else { continue };
            let is_full = matches!(error, StorageError::Full { .. });
            stock.failed = Some(error);
            self.changed.notify_all();
            if is_full && !stock.has_ended {
                self.changed.wait_for(&mut stock, FULL_RETRY);
            } else {
                // The next attempt begins when the worker asks again.
                stock.is_wanted = false;
            }
        }
    }

    /// Makes a spare. If a recycled segment arrives meanwhile, the new file is removed and a failure is ignored.
    fn make(&self) -> Result<()> {
        let tmp = self.dir.join(SPARE_TMP_FILE);
        let made = self.create(&tmp);
        let mut stock = self.stock.lock();
        if made.is_ok() && stock.is_wanted {
            return self.add(&mut stock, SPARE_TMP_FILE);
        }
        // An error does not matter, because the next attempt removes the file first.
        let _ = self.disk.remove(&tmp);
        if !stock.is_wanted {
            return Ok(());
        }
        self.is_full.store(matches!(made, Err(StorageError::Full { .. })), Ordering::Relaxed);
        made
    }

    /// Creates a durable file of zeros. Stops early when it is no longer needed.
    fn create(&self, path: &Path) -> Result<()> {
        if self.disk.exists(path)? {
            self.disk.remove(path)?;
        }
        if !self.disk.has_space(&self.dir, self.segment_bytes) {
            return Err(StorageError::Full { path: path.into() });
        }
        let file = self.disk.open(path, OpenMode::CreateNew)?;
        file.allocate(self.segment_bytes)?;
        for at in (0..self.segment_bytes).step_by(PAGE_BYTES) {
            let filled = at + PAGE_BYTES as u64;
            file.write_at(&ZEROS[..ZEROS.len().min((self.segment_bytes - at) as usize)], at)?;
            if filled.is_multiple_of(FILL_BYTES) {
                if !self.is_needed() {
                    return Err(StorageError::Stopped);
                }
                if self.sync {
                    file.sync_data()?;
                }
            }
        }
        if self.sync { file.sync_all() } else { Ok(()) }
    }

    fn is_needed(&self) -> bool {
        let stock = self.stock.lock();
        stock.is_wanted && !stock.has_ended
    }

    /// Adds a file to the stock, or removes it if there are enough.
    fn add(&self, stock: &mut Stock, name: &str) -> Result<()> {
        let path = self.dir.join(name);
        if stock.ready.len() >= SPARES_MAX {
            return self.disk.remove(&path);
        }
        let spare = spare_name(stock.next_number);
        self.disk.rename(&path, &self.dir.join(&spare))?;
        stock.next_number += 1;
        stock.ready.push_back(spare);
        (stock.is_wanted, stock.failed) = (false, None);
        self.is_full.store(false, Ordering::Relaxed);
        self.changed.notify_all();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;
    use crate::disk::{DirLock, DiskFile};
    use crate::sim_disk::SimDisk;

    /// A simulated disk on which the query for free space waits for an answer of the test. An answer that is an error
    /// makes the next creation of a file fail, because free space is only a hint.
    struct AskedForSpace {
        disk: SimDisk,
        asked: Sender<()>,
        answers: Mutex<Receiver<io::Result<u64>>>,
        refusal: Mutex<Option<io::Error>>,
    }

    impl Disk for AskedForSpace {
        fn create_dir_all(&self, dir: &Path) -> Result<()> {
            self.disk.create_dir_all(dir)
        }
        fn list(&self, dir: &Path) -> Result<Vec<String>> {
            self.disk.list(dir)
        }
        fn exists(&self, path: &Path) -> Result<bool> {
            self.disk.exists(path)
        }
        fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
            match self.refusal.lock().take() {
                Some(error) => Err(StorageError::io("opening", path, error)),
                None => self.disk.open(path, mode),
            }
        }
        fn rename(&self, from: &Path, to: &Path) -> Result<()> {
            self.disk.rename(from, to)
        }
        fn remove(&self, path: &Path) -> Result<()> {
            self.disk.remove(path)
        }
        fn remove_dir(&self, dir: &Path) -> Result<()> {
            self.disk.remove_dir(dir)
        }
        fn sync_dir(&self, dir: &Path) -> Result<()> {
            self.disk.sync_dir(dir)
        }
        fn free_bytes(&self, dir: &Path) -> Result<u64> {
            self.asked.send(()).expect("the test waits");
            match self.answers.lock().recv().expect("the test answers") {
                Ok(free_bytes) => Ok(free_bytes),
                Err(error) => {
                    *self.refusal.lock() = Some(error);
                    self.disk.free_bytes(dir)
                }
            }
        }
        fn lock(&self, dir: &Path) -> Result<DirLock> {
            self.disk.lock(dir)
        }
        fn now(&self) -> Duration {
            self.disk.now()
        }
    }

    /// An empty stock whose thread has just asked for free space, and the channels to answer it.
    fn asked_for_space() -> (Spares, Receiver<()>, Sender<io::Result<u64>>) {
        let sim = SimDisk::new(1);
        let dir = Path::new("/log");
        sim.create_dir_all(dir).unwrap();
        sim.set_content(&dir.join("segment"), Some(vec![7; 4096]));
        let (asked, was_asked) = channel();
        let (answer, answers) = channel();
        let disk =
            Arc::new(AskedForSpace { disk: sim, asked, answers: Mutex::new(answers), refusal: Mutex::default() });
        let mut spares = Spares::new(disk, dir, 4096, true, Vec::new());
        spares.want();
        spares.start_thread().unwrap();
        was_asked.recv().unwrap();
        (spares, was_asked, answer)
    }

    /// Runs `meanwhile`, then lets the maker find a full disk. Returns whether the stock reports it.
    fn full_after(meanwhile: impl FnOnce(&Spares)) -> bool {
        let (spares, _was_asked, answer) = asked_for_space();
        meanwhile(&spares);
        answer.send(Ok(0)).unwrap();
        let full = spares.disk_full_flag();
        // Ends the thread, after it has handled the answer.
        drop(spares);
        full.load(Ordering::Relaxed)
    }

    #[test]
    fn a_full_disk_is_reported() {
        assert!(full_after(|_| {}));
    }

    #[test]
    fn a_full_disk_is_not_reported_if_a_recycled_segment_came_meanwhile() {
        assert!(!full_after(|spares| spares.recycle("segment").unwrap()));
    }

    /// Makes the first attempts fail with these errors while the log waits for the spare.
    fn take_after(errors: Vec<io::ErrorKind>) -> Result<()> {
        let (spares, _was_asked, answer) = asked_for_space();
        errors.into_iter().for_each(|error| answer.send(Err(error.into())).unwrap());
        (0..10).for_each(|_| answer.send(Ok(u64::MAX)).unwrap());
        spares.take("next")
    }

    #[test]
    fn creating_a_needed_spare_is_retried() {
        take_after(vec![io::ErrorKind::Other; TRIES_MAX as usize - 1]).unwrap();
        let error = take_after(vec![io::ErrorKind::Other; 2 * TRIES_MAX as usize]).unwrap_err();
        assert!(matches!(error, StorageError::Io { .. }), "{error}");
        // The first attempt may fail before the spare is needed.
        let full = take_after(vec![io::ErrorKind::StorageFull; 2]);
        assert!(matches!(full, Err(StorageError::Full { .. })), "{full:?}");
    }

    /// The log must not stop because of an earlier attempt while the next one succeeds.
    #[test]
    fn an_earlier_failure_is_not_reported() {
        let (spares, was_asked, answer) = asked_for_space();
        answer.send(Err(io::ErrorKind::Other.into())).unwrap();
        let maker = spares.maker.clone();
        let mut stock = maker.stock.lock();
        while stock.failed.is_none() {
            maker.changed.wait(&mut stock);
        }
        drop(stock);
        spares.want();
        was_asked.recv().unwrap();
        answer.send(Ok(u64::MAX)).unwrap();
        spares.take("next").unwrap();
    }
}
