//! One voter on a disk that fails or loses power: only durable entries are acknowledged, a restart finds all of them,
//! and the member reports why it ended. The disk is simulated and seeded. Also what continues while a disk or apply
//! hangs.

use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, RwLock, mpsc};
use std::time::Duration;

use daymark_raft::internals::{LogStore, Shared};
use daymark_raft::{ProposeError, limits};
use daymark_storage::disk::{DirLock, Disk, DiskFile, OpenMode, RealDisk};
use daymark_storage::sim_disk::SimDisk;
use daymark_storage::wal::{Done, EntryKind, LogEntry, Wal};
use daymark_storage::{LogId, Result, StorageError};
use daymark_test_support::size;
use futures_util::StreamExt;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use crate::support::{ELECTION, MEMBER, Member, State, WAIT_TIMEOUT, eventually, open_log, wal_options};

const DIR: &str = "/member/wal";
const MARK_FILE: &str = "durable-mark";

fn start(disk: &SimDisk, state: State) -> Member {
    Member::start(Arc::new(disk.clone()), Path::new(DIR), state)
}

/// Has no space for the durable mark. The log writes that on a timer and survives a failure of that write, which would
/// use up the failure that a test has injected.
struct UnmarkedDisk(SimDisk);

impl Disk for UnmarkedDisk {
    fn create_dir_all(&self, dir: &Path) -> Result<()> {
        self.0.create_dir_all(dir)
    }
    fn list(&self, dir: &Path) -> Result<Vec<String>> {
        self.0.list(dir)
    }
    fn exists(&self, path: &Path) -> Result<bool> {
        Ok(!path.ends_with(MARK_FILE) && self.0.exists(path)?)
    }
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
        if path.ends_with(MARK_FILE) { Err(StorageError::Full { path: path.into() }) } else { self.0.open(path, mode) }
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.0.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.0.remove(path)
    }
    fn remove_dir(&self, dir: &Path) -> Result<()> {
        self.0.remove_dir(dir)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.0.sync_dir(dir)
    }
    fn free_bytes(&self, dir: &Path) -> Result<u64> {
        self.0.free_bytes(dir)
    }
    fn lock(&self, dir: &Path) -> Result<DirLock> {
        self.0.lock(dir)
    }
    fn now(&self) -> Duration {
        self.0.now()
    }
}

/// Proposes one batch after the other until one fails; returns the acknowledged ones.
fn propose_until_failure(member: &Member) -> Vec<LogId> {
    let mut acknowledged = Vec::new();
    loop {
        assert!(acknowledged.len() < 1000, "the failure of the disk goes unnoticed");
        member.propose(acknowledged.len() as u64, vec![9; 100]);
        match member.next_told().1 {
            Ok(id) => acknowledged.push(id),
            Err(why) => {
                assert_eq!(why, ProposeError::Stopped);
                return acknowledged;
            }
        }
    }
}

#[test]
fn a_failed_write_or_sync_is_fatal_once_and_never_acknowledged() {
    for distance in 1..=8 {
        let disk = SimDisk::new(distance);
        let mut member = Member::start(Arc::new(UnmarkedDisk(disk.clone())), Path::new(DIR), State::default());
        member.propose(0, vec![1; 100]);
        let first = member.expect_applied(1)[0].1;
        disk.fail_at(disk.operations() + distance);
        let mut acknowledged = propose_until_failure(&member);
        acknowledged.push(first);

        let why = member.fatal.recv_timeout(crate::support::WAIT_TIMEOUT).unwrap();
        assert!(why.contains("simulated") || why.contains(DIR), "the facts are passed on: {why}");
        assert_eq!(member.handle.read_barrier_now(), None, "a stopped member answers no reads");
        assert!(!member.handle.status().is_leader);
        member.propose(99, vec![2; 100]);
        assert_eq!(member.next_told(), (99, Err(ProposeError::Stopped)));
        member.stop();
        assert!(member.fatal.try_recv().is_err(), "told once");
        let applied = member.state.volatile().entries;
        drop(member.wal);

        let mut again = start(&disk.after_power_cut(distance), State::default());
        let survived = again.state.volatile().entries;
        assert!(acknowledged.iter().all(|id| survived.contains(id)), "acknowledged entries survive");
        assert!(applied.iter().all(|id| survived.contains(id)), "nothing was applied that was not durable");
        again.stop();
    }
}

#[test]
fn a_power_cut_loses_no_acknowledged_entry() {
    for distance in 1..=60 {
        let disk = SimDisk::new(distance);
        let member = start(&disk, State::default());
        let term = member.handle.term();
        disk.crash_at(disk.operations() + distance);
        let acknowledged = propose_until_failure(&member);
        assert!(disk.crashed());
        member.fatal.recv_timeout(crate::support::WAIT_TIMEOUT).unwrap();

        let mut again = start(&disk.after_power_cut(distance), State::default());
        let survived = again.state.volatile().entries;
        assert!(acknowledged.iter().all(|id| survived.contains(id)), "cut {distance} operations after the start");
        eventually("a new term", || again.handle.term() > term);
        again.propose(0, vec![3; 100]);
        again.expect_applied(1);
        again.stop();
    }
}

#[test]
fn a_power_cut_during_the_first_start_is_harmless() {
    let whole = {
        let disk = SimDisk::new(0);
        let mut member = start(&disk, State::default());
        member.stop();
        disk.operations()
    };
    let mut cut_before_ready = 0;
    // Most operations only fill the first segment with zeros.
    for operation in
        (1..=whole).filter(|number| *number < 20 || number + 50 > whole || number.is_multiple_of(size(10, 1)))
    {
        let disk = SimDisk::new(operation);
        disk.crash_at(operation);
        // If the log itself cannot be opened, there is no member to check.
        if let Some(mut member) = Member::try_start(Arc::new(disk.clone()), Path::new(DIR), State::default()) {
            // The reason may be reported a moment later.
            cut_before_ready += u64::from(member.runtime.block_on(member.handle.wait_ready()).is_err());
            member.stop();
        }
        let mut again = start(&disk.after_power_cut(operation), State::default());
        again.propose(0, vec![4; 100]);
        again.expect_applied(1);
        again.stop();
    }
    assert!(cut_before_ready > 0, "some cuts must fall between the log's opening and the first leadership");
}

/// The task that waits for apply must not be the one that sends heartbeats and votes.
#[test]
fn the_log_continues_while_apply_hangs() {
    let mut member = start(&SimDisk::new(1), State::default());
    member.state.lazy.store(true, Ordering::Relaxed);
    let large = vec![1u8; 1_000_000];
    let handed_over = limits::QUEUE_BYTES_MAX / large.len() as u64 + 1;
    for number in 0..handed_over {
        member.propose(number, large.clone());
        member.expect_applied(1);
    }
    for number in 0..1500 {
        let end = member.wal.durable_end();
        member.propose(number, vec![2; 100]);
        eventually("one more is in the log", || member.wal.durable_end() > end);
    }
    assert_eq!(member.state.payloads().len() as u64, handed_over, "the rest stays in the log");
    member.stop();
}

/// A disk whose reads, syncs and removals of directories can be paused, to see the moment before one has ended.
pub struct HeldDisk {
    pub disk: Arc<dyn Disk>,
    /// While it is locked for writing, the operations pause. Otherwise it is the additional duration of a sync.
    pub held: Arc<RwLock<Duration>>,
}

struct HeldFile {
    file: Arc<dyn DiskFile>,
    held: Arc<RwLock<Duration>>,
}

impl Disk for HeldDisk {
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
        Ok(Arc::new(HeldFile { file: self.disk.open(path, mode)?, held: self.held.clone() }))
    }
    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.disk.rename(from, to)
    }
    fn remove(&self, path: &Path) -> Result<()> {
        self.disk.remove(path)
    }
    fn remove_dir(&self, dir: &Path) -> Result<()> {
        let _held = self.held.read().unwrap();
        self.disk.remove_dir(dir)
    }
    fn sync_dir(&self, dir: &Path) -> Result<()> {
        self.disk.sync_dir(dir)
    }
    fn free_bytes(&self, dir: &Path) -> Result<u64> {
        self.disk.free_bytes(dir)
    }
    fn lock(&self, dir: &Path) -> Result<DirLock> {
        self.disk.lock(dir)
    }
    fn now(&self) -> Duration {
        self.disk.now()
    }
}

impl DiskFile for HeldFile {
    fn len(&self) -> Result<u64> {
        self.file.len()
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize> {
        let _held = self.held.read().unwrap();
        self.file.read_at(buf, offset)
    }
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<()> {
        self.file.write_at(bytes, offset)
    }
    fn sync_data(&self) -> Result<()> {
        let longer = self.held.read().unwrap();
        std::thread::sleep(*longer);
        self.file.sync_data()
    }
    fn sync_all(&self) -> Result<()> {
        let longer = self.held.read().unwrap();
        std::thread::sleep(*longer);
        self.file.sync_all()
    }
    fn allocate(&self, len: u64) -> Result<()> {
        self.file.allocate(len)
    }
}

/// A disk whose clock is set by the test.
#[derive(Default)]
pub struct ClockedDisk {
    disk: RealDisk,
    pub seconds: AtomicU64,
}

impl Disk for ClockedDisk {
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
        self.disk.open(path, mode)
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
        self.disk.free_bytes(dir)
    }
    fn lock(&self, dir: &Path) -> Result<DirLock> {
        self.disk.lock(dir)
    }
    fn now(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Ordering::Relaxed))
    }
}

#[test]
fn no_batch_is_acknowledged_before_its_sync() {
    let dir = tempfile::tempdir().unwrap();
    let held = Arc::new(RwLock::new(Duration::ZERO));
    let disk = HeldDisk { disk: Arc::new(RealDisk::new()), held: held.clone() };
    let mut member = Member::start(Arc::new(disk), dir.path(), State::default());
    member.propose(0, vec![1; 100]);
    member.expect_applied(1);
    let (applied, syncs) = (member.state.volatile().applied, member.wal.stats().sync_count);

    let hold = held.write().unwrap();
    (1..=100).for_each(|number| member.propose(number, vec![2; 100]));
    // If raft's own thread waits for the disk, the others are not in the log yet.
    eventually("the first is in the log", || member.wal.last().unwrap().index > applied.id.unwrap().index);
    // A thread is in the sync or will be; in both cases no sync has ended since.
    assert!(member.told.recv_timeout(Duration::from_millis(50)).is_err(), "told without a sync");
    assert_eq!((member.state.volatile().applied, member.wal.stats().sync_count), (applied, syncs));
    assert!(member.handle.status().is_leader && member.handle.read_barrier_now().is_some(), "reads go on");
    drop(hold);

    assert_eq!(member.expect_applied(100).len(), 100);
    let shared = member.wal.stats().sync_count - syncs;
    assert!(shared < 50, "what has gathered meanwhile shares syncs, {shared}");
    member.stop();
}

/// A log with three durable entries, and the switch that pauses its disk.
fn log_on_a_held_disk(dir: &Path) -> (Wal, LogStore, Arc<RwLock<Duration>>) {
    let held = Arc::new(RwLock::new(Duration::ZERO));
    let disk = HeldDisk { disk: Arc::new(RealDisk::new()), held: held.clone() };
    let (wal, _worker, _recovered) = open_log(Arc::new(disk), wal_options(dir));
    let entry =
        |index| LogEntry { id: LogId { term: 1, index }, kind: EntryKind::Commands, payload: vec![1; 100].into() };
    let (tell, told) = mpsc::channel();
    wal.append((1..=3).map(entry).collect(), Box::new(move |appended| tell.send(appended).unwrap())).unwrap();
    told.recv_timeout(WAIT_TIMEOUT).unwrap().unwrap();
    let shared = Arc::new(Shared::new(MEMBER, ELECTION, State::default().progress.clone()));
    (wal.clone(), LogStore::new(wal, shared), held)
}

/// The disk still has the dropped entries. The entries that replace them must not be acknowledged on that account.
#[test]
fn truncated_entries_do_not_count_as_durable() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, mut log, held) = log_on_a_held_disk(dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let entry =
        |term, index| LogEntry { id: LogId { term, index }, kind: EntryKind::Blank, payload: [].as_slice().into() };
    let (tell, told) = mpsc::channel();
    let report_end = || -> Done {
        let (wal, tell) = (wal.clone(), tell.clone());
        Box::new(move |_| tell.send(wal.durable_end()).unwrap())
    };
    let hold = held.write().unwrap();
    wal.append(vec![entry(1, 4)], report_end()).unwrap();
    eventually("the log's thread has taken the append", || wal.queued().0 == 0);
    runtime.block_on(log.truncate_after(None)).unwrap();
    wal.append(vec![entry(2, 1)], report_end()).unwrap();
    assert_eq!(wal.durable_end(), 0);
    drop(hold);
    assert_eq!([(); 2].map(|()| told.recv_timeout(WAIT_TIMEOUT).unwrap()), [0, 2]);
}

/// After a power cut the member could otherwise vote for a second candidate of that term. The simulation checks the votes
/// for other members.
#[test]
fn a_candidates_own_vote_is_durable_before_it_counts() {
    let dir = tempfile::tempdir().unwrap();
    let (_wal, mut log, held) = log_on_a_held_disk(dir.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    for vote in [openraft::Vote::new(2, MEMBER), openraft::Vote::new(3, MEMBER)] {
        let hold = held.write().unwrap();
        let mut saved = Box::pin(log.save_vote(&vote));
        let early = runtime.block_on(async { tokio::time::timeout(Duration::from_millis(50), &mut saved).await });
        drop(hold);
        assert!(early.is_err(), "{vote} is saved without a sync");
        runtime.block_on(saved).unwrap();
    }
}

/// As after a start, when apply may lack more entries than fit into memory.
#[test]
fn heartbeats_do_not_wait_for_reads_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, mut log, held) = log_on_a_held_disk(dir.path());
    wal.evict_up_to(3);
    assert!(!wal.is_in_memory(1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let mut reader = runtime.block_on(log.get_log_reader());
    let (tell, told) = mpsc::channel();
    let hold = held.write().unwrap();
    std::thread::scope(|scope| {
        let read = scope.spawn(|| {
            runtime.block_on(async {
                let heartbeat = async {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    tell.send(()).unwrap();
                };
                let mut entries = pin!(reader.entries_stream(1..4).await);
                tokio::join!(entries.next(), heartbeat).0
            })
        });
        let sent = told.recv_timeout(WAIT_TIMEOUT);
        drop(hold);
        assert!(sent.is_ok(), "it waits for the disk");
        assert_eq!(read.join().unwrap().unwrap().unwrap().log_id.index, 1);
    });
}
