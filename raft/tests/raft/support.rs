//! A member for tests: a log in a directory with its worker thread, a state that keeps what was flushed over a restart,
//! and waiters that report over a channel. Everything under test is real.

use std::any::Any;
use std::sync::mpsc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use daymark_test_support::HANG_TIMEOUT;

use daymark_raft::{
    Applied, AppliedProgress, Apply, Bootstrap, CommandBatch, Committed, End, EntryBody, Handle, MemberInfo,
    PeerOptions, ProposeError, RaftOptions, Waiter,
};
use daymark_storage::disk::Disk;
use daymark_storage::wal::{self, Identity, Recovered, Wal, WalOptions};
use daymark_storage::{LogId, StorageError};

pub const MEMBER: u64 = 0x5a;
pub const IDENTITY: Identity = Identity { cluster_id: 0xc1, member_id: MEMBER };

/// Deadline of everything that a test waits for.
pub const WAIT_TIMEOUT: Duration = HANG_TIMEOUT;

/// etcd's defaults, so that a pause of some tens of milliseconds on a busy machine does not end a leadership.
pub const HEARTBEAT: Duration = Duration::from_millis(100);
pub const ELECTION: Duration = Duration::from_millis(1000);

/// The result of a waiter: the number of its batch, and the entry or the error.
pub type Told = (u64, Result<LogId, ProposeError>);

/// What a [`Client`] reports if its batch is handed back. Raft itself fails no batch with this error.
pub const HANDED_BACK: ProposeError = ProposeError::LeaderChanged;

pub struct Client {
    pub number: u64,
    pub tell: mpsc::Sender<Told>,
}

impl Waiter for Client {
    fn fail(self: Box<Self>, why: ProposeError) {
        // An error means that the test has ended.
        let _ = self.tell.send((self.number, Err(why)));
    }

    fn hand_back(self: Box<Self>, _commands: Bytes) {
        self.fail(HANDED_BACK);
    }
}

/// The content of a state. A restart begins with the durable one.
#[derive(Clone, Default)]
pub struct Contents {
    pub applied: Applied,
    pub commands: Vec<(LogId, Bytes)>,
    pub entries: Vec<LogId>,
}

#[derive(Clone, Default)]
pub struct State {
    inner: Arc<Mutex<(Contents, Contents)>>,
    pub progress: AppliedProgress,
    /// Set to not report progress.
    pub lazy: Arc<std::sync::atomic::AtomicBool>,
}

impl State {
    pub fn volatile(&self) -> Contents {
        self.inner.lock().unwrap().0.clone()
    }

    /// Makes everything that is applied durable, and returns the last entry.
    pub fn flush(&self) -> LogId {
        let mut inner = self.inner.lock().unwrap();
        inner.1 = inner.0.clone();
        inner.1.applied.id.expect("something was applied")
    }

    /// The content after a restart.
    pub fn after_crash(&self) -> Self {
        let durable = self.inner.lock().unwrap().1.clone();
        Self { inner: Arc::new(Mutex::new((durable.clone(), durable))), ..Self::default() }
    }

    /// Payloads in the order of the log.
    pub fn payloads(&self) -> Vec<Bytes> {
        self.volatile().commands.into_iter().map(|(_, bytes)| bytes).collect()
    }
}

impl Apply for State {
    fn applied(&mut self) -> Result<Applied, StorageError> {
        Ok(self.inner.lock().unwrap().1.applied.clone())
    }

    fn submit(&mut self, entries: Vec<Committed>) -> Result<(), StorageError> {
        let mut inner = self.inner.lock().unwrap();
        let contents = &mut inner.0;
        for Committed { id, body } in entries {
            assert!(contents.applied.id < Some(id), "entries arrive in log order, each once");
            contents.applied.id = Some(id);
            contents.entries.push(id);
            match body {
                EntryBody::Blank => {}
                EntryBody::Membership(bytes) => contents.applied.membership = Some(bytes),
                EntryBody::Commands { bytes, waiter } => {
                    contents.commands.push((id, bytes));
                    if let Some(waiter) = waiter {
                        let client =
                            (waiter as Box<dyn Any>).downcast::<Client>().expect("all waiters here are clients");
                        let _ = client.tell.send((client.number, Ok(id)));
                    }
                }
            }
            if !self.lazy.load(std::sync::atomic::Ordering::Relaxed) {
                self.progress.set(id.index);
            }
        }
        Ok(())
    }
}

/// A running member.
pub struct Member {
    pub handle: Handle,
    pub wal: Wal,
    pub worker: Option<JoinHandle<()>>,
    pub state: State,
    pub fatal: mpsc::Receiver<String>,
    pub clients: mpsc::Sender<Told>,
    pub told: mpsc::Receiver<Told>,
    pub runtime: tokio::runtime::Runtime,
}

pub fn wal_options(dir: &std::path::Path) -> WalOptions {
    WalOptions {
        dir: dir.to_path_buf(),
        segment_bytes: 1 << 20,
        tail_bytes_max: 4 << 20,
        queue_bytes_max: 64 << 20,
        identity: IDENTITY,
        unsafe_no_fsync: false,
        salt: 0,
    }
}

pub fn open_log(disk: Arc<dyn Disk>, options: WalOptions) -> (Wal, JoinHandle<()>, Recovered) {
    let (wal, worker, recovered) = Wal::open(disk, options).unwrap();
    // Raft must notice a failure of the log by itself.
    (wal, wal::run(worker, |_| ()), recovered)
}

impl Member {
    /// Opens the log in `dir` and starts a member, new or restarted as the log says.
    pub fn start(disk: Arc<dyn Disk>, dir: &std::path::Path, state: State) -> Self {
        let member = Self::start_unready(disk, dir, state);
        member.runtime.block_on(async {
            tokio::time::timeout(WAIT_TIMEOUT, member.handle.wait_ready()).await.expect("ready in time").unwrap();
        });
        member
    }

    /// Starts a member on a disk that may fail. Returns when it is ready or has reported an error.
    pub fn try_start(disk: Arc<dyn Disk>, dir: &std::path::Path, state: State) -> Option<Self> {
        let (wal, worker, recovered) = Wal::open(disk, wal_options(dir)).ok()?;
        let member = Self::start_on(wal, wal::run(worker, |_| ()), recovered, state);
        // The test checks whether it is ready or stopped.
        let _ = member.runtime.block_on(async {
            tokio::time::timeout(WAIT_TIMEOUT, member.handle.wait_ready()).await.expect("an answer in time")
        });
        Some(member)
    }

    pub fn start_unready(disk: Arc<dyn Disk>, dir: &std::path::Path, state: State) -> Self {
        let (wal, worker, recovered) = open_log(disk, wal_options(dir));
        Self::start_on(wal, worker, recovered, state)
    }

    fn start_on(wal: Wal, worker: JoinHandle<()>, recovered: Recovered, state: State) -> Self {
        let me = MemberInfo {
            id: MEMBER,
            name: "default".into(),
            peer_urls: vec!["http://127.0.0.1:2380".into()],
            client_urls: vec![],
            is_learner: false,
            is_replica: false,
            has_vote: true,
        };
        let options = RaftOptions {
            identity: IDENTITY,
            wal: wal.clone(),
            heartbeat: HEARTBEAT,
            election: ELECTION,
            queue_bytes: daymark_raft::limits::QUEUE_BYTES_MAX,
            bootstrap: Bootstrap::from_recovered(&recovered, Bootstrap::New { members: vec![me] }),
            applied: state.progress.clone(),
            peers: PeerOptions::none(),
            snapshots: None,
        };
        let (fatal_out, fatal) = mpsc::channel();
        let on_end = move |end: End| fatal_out.send(end.to_string()).unwrap();
        let handle = daymark_raft::start(options, Box::new(state.clone()), Box::new(on_end)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (clients, told) = mpsc::channel();
        Self { handle, wal, worker: Some(worker), state, fatal, clients, told, runtime }
    }

    pub fn propose(&self, number: u64, bytes: impl Into<Bytes>) {
        let waiter = Box::new(Client { number, tell: self.clients.clone() });
        let commands: Bytes = bytes.into();
        self.handle.propose(CommandBatch::copy_of(&commands, waiter));
    }

    pub fn next_told(&self) -> Told {
        self.told.recv_timeout(WAIT_TIMEOUT).expect("somebody is told in time")
    }

    /// The entries of `count` batches, by number.
    pub fn expect_applied(&self, count: usize) -> Vec<(u64, LogId)> {
        let applied = |(number, outcome): Told| (number, outcome.expect("applied"));
        (0..count).map(|_| applied(self.next_told())).collect()
    }

    pub fn stop(&mut self) {
        self.runtime.block_on(async {
            tokio::time::timeout(WAIT_TIMEOUT, self.handle.stop()).await.expect("stops in time");
        });
        if let Some(worker) = self.worker.take() {
            worker.join().unwrap();
        }
    }
}

/// Waits for the effect of another thread, without a fixed sleep.
pub fn eventually(what: &str, mut check: impl FnMut() -> bool) {
    let give_up = Instant::now() + WAIT_TIMEOUT;
    while !check() {
        assert!(Instant::now() < give_up, "{what} did not happen");
        // Spinning would take a core from the members, and from the tests that run beside this one.
        std::thread::sleep(Duration::from_micros(200));
    }
}
