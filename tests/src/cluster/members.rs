//! The processes of a cluster's members: their flags, directories and logs, and how they are started, stopped and waited
//! for. Every cluster of the tests is built on this. Knows nothing of what is between members.

use std::{
    fs::{self, OpenOptions},
    ops::{Index, IndexMut},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::{
    ports,
    process::{Ended, Process, Program, STOP_MAX, clear_settings, is_healthy, run_to_end},
};

/// How long anything may take on a slow machine before a test fails.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
pub(crate) const POLL: Duration = Duration::from_millis(20);
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);
/// Last bytes of a log that are shown when a test fails.
const LOG_TAIL_BYTES: usize = 2500;
const SHARED_MEMORY: &str = "/dev/shm";

/// The members of one cluster, indexed by place: the order in which they were added. They are killed when this is
/// dropped. A test that fails shows the ends of their logs and keeps their files, unless those are in memory.
pub struct Members {
    /// What runs as a member, from its next start on.
    pub program: Program,
    /// Flags for every member, from its next start on.
    pub extra: Vec<String>,
    /// `--initial-cluster-token`, for members that are given `--initial-cluster`.
    pub token: Option<String>,
    all: Vec<Member>,
    home: TempDir,
}

/// One member. A change of a field counts from its next start on.
pub struct Member {
    /// `--name`.
    pub name: String,
    /// The URL on which it listens for clients.
    pub client: String,
    /// The URL on which it listens for peers.
    pub peer: String,
    /// The URL that it advertises to peers, if they reach it through a relay.
    pub relay: Option<String>,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// `--initial-cluster`. Without it, neither the state nor the token is given.
    pub initial_cluster: Option<String>,
    /// `--initial-cluster-state`.
    pub state: Option<String>,
    /// Flags of its own, which come last. Of two flags with one name, the later one counts.
    pub flags: Vec<String>,
    process: Option<Process>,
    is_paused: bool,
}

/// What a member says of itself.
#[derive(Copy, Clone, Debug)]
pub struct Status {
    /// Its id.
    pub id: u64,
    /// The leader it knows of; 0: none.
    pub leader: u64,
    /// Its term.
    pub term: u64,
}

/// The URL of a port on the loopback interface.
pub fn url(scheme: &str, port: u16) -> String {
    format!("{scheme}://127.0.0.1:{port}")
}

/// A URL on the loopback interface on which nobody listens.
pub fn free_url(scheme: &str) -> String {
    url(scheme, ports::free())
}

impl Members {
    /// No members yet. Their files will be in a temporary directory.
    pub fn new(program: &Program, extra: &[&str]) -> Self {
        Self::below(&std::env::temp_dir(), program, extra)
    }

    /// The same with the files in memory if there is room, so that a busy disk does not cause elections.
    pub fn in_memory(program: &Program, extra: &[&str]) -> Self {
        let memory = Path::new(SHARED_MEMORY);
        if has_room(memory) { Self::below(memory, program, extra) } else { Self::new(program, extra) }
    }

    fn below(parent: &Path, program: &Program, extra: &[&str]) -> Self {
        let home = tempfile::Builder::new().prefix("daymark-cluster-").tempdir_in(parent);
        let home = home.expect("a temporary directory");
        let extra = extra.iter().map(ToString::to_string).collect();
        Self { program: program.clone(), extra, token: None, all: Vec::new(), home }
    }

    /// Adds a member that listens on these URLs. It does not run yet and knows of no others.
    pub fn add(&mut self, name: &str, client: String, peer: String) -> &mut Member {
        self.all.push(Member {
            name: name.to_owned(),
            client,
            peer,
            relay: None,
            data_dir: self.home.path().join(name),
            initial_cluster: None,
            state: None,
            flags: Vec::new(),
            process: None,
            is_paused: false,
        });
        self.all.last_mut().expect("just added")
    }

    /// Makes all members founders: each gets an `--initial-cluster` that names them all.
    pub fn found(&mut self) {
        let founders = self.initial_cluster(&Vec::from_iter(0..self.size()));
        self.all.iter_mut().for_each(|member| member.initial_cluster = Some(founders.clone()));
    }

    /// The value of `--initial-cluster` for these members.
    pub fn initial_cluster(&self, places: &[usize]) -> String {
        let part = |place: &usize| format!("{}={}", self[*place].name, self.peer_url(*place));
        places.iter().map(part).collect::<Vec<_>>().join(",")
    }

    /// Leaves the founding flags of a member out from its next start on, as they count for the first one only.
    pub fn forget_founding(&mut self, place: usize) {
        self[place].initial_cluster = None;
    }

    /// How many members there are.
    pub fn size(&self) -> usize {
        self.all.len()
    }

    /// `host:port` of each member, for clients.
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.size()).map(|place| self.endpoint(place)).collect()
    }

    /// `host:port` of one member, for clients.
    pub fn endpoint(&self, place: usize) -> String {
        format!("127.0.0.1:{}", self.client_port(place))
    }

    /// Client port of a member.
    pub fn client_port(&self, place: usize) -> u16 {
        self[place].client.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a URL that ends in a port")
    }

    /// Its name.
    pub fn name(&self, place: usize) -> &str {
        &self[place].name
    }

    /// The URL at which its peers reach it.
    pub fn peer_url(&self, place: usize) -> String {
        self[place].relay.as_ref().unwrap_or(&self[place].peer).clone()
    }

    /// Its data directory.
    pub fn data_dir(&self, place: usize) -> PathBuf {
        self[place].data_dir.clone()
    }

    /// The directory with the logs, and with the data directories that are not elsewhere.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Throws away what a member that does not run has on disk.
    pub fn wipe(&self, place: usize) {
        fs::remove_dir_all(&self[place].data_dir).expect("remove its directory");
    }

    /// All flags with which a member is started.
    pub fn flags(&self, place: usize) -> Vec<String> {
        let member = &self[place];
        let mut flags = vec![
            format!("--name={}", member.name),
            format!("--data-dir={}", member.data_dir.display()),
            format!("--listen-client-urls={}", member.client),
            format!("--advertise-client-urls={}", member.client),
            format!("--listen-peer-urls={}", member.peer),
            format!("--initial-advertise-peer-urls={}", self.peer_url(place)),
        ];
        if let Some(initial_cluster) = &member.initial_cluster {
            flags.push(format!("--initial-cluster={initial_cluster}"));
            flags.extend(member.state.iter().map(|state| format!("--initial-cluster-state={state}")));
            flags.extend(self.token.iter().map(|token| format!("--initial-cluster-token={token}")));
        }
        flags.extend(self.extra.iter().chain(&member.flags).cloned());
        flags
    }

    fn server_command(&self, place: usize) -> Command {
        let mut command = self.program.command();
        clear_settings(&mut command);
        command.args(self.flags(place));
        command
    }

    /// Starts a member that does not run; does not wait for it.
    pub fn spawn(&mut self, place: usize) {
        assert!(!self.is_started(place), "member {place} still runs");
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(place)).expect("open the log");
        let child = self.server_command(place).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.unwrap_or_else(|e| panic!("start {}: {e}", self.program.binary.display()));
        self[place].process = Some(Process(child));
        self[place].is_paused = false;
    }

    /// Starts a member that refuses to run.
    pub fn refuse(&mut self, place: usize) -> Ended {
        run_to_end(&mut self.server_command(place), WAIT_MAX)
    }

    /// Whether it was started and has been neither killed nor waited for since. It may have ended by itself.
    pub fn is_started(&self, place: usize) -> bool {
        self[place].process.is_some()
    }

    /// Whether the process is there.
    pub fn is_running(&mut self, place: usize) -> bool {
        self.is_started(place) && self.ended(place).is_none()
    }

    /// Whether the process runs and is not paused.
    pub fn is_awake(&self, place: usize) -> bool {
        self.is_started(place) && !self[place].is_paused
    }

    /// Its process id, while it runs.
    pub fn pid(&self, place: usize) -> Option<u32> {
        self[place].process.as_ref().map(|process| process.0.id())
    }

    fn ended(&mut self, place: usize) -> Option<ExitStatus> {
        self[place].process.as_mut().expect("a running member").0.try_wait().expect("wait for the server")
    }

    /// Panics when a member that was started has ended by itself.
    pub fn assert_alive(&mut self, place: usize) {
        let ended = self.ended(place);
        assert!(ended.is_none(), "member {place} ended by itself with {ended:?}:\n{}", self.log_tail(place));
    }

    /// Whether it answers linearizable reads.
    pub fn is_healthy(&self, place: usize) -> bool {
        is_healthy(self.client_port(place))
    }

    /// Waits until a member says that it is healthy; how long that took.
    ///
    /// # Panics
    /// When it ends, or takes longer than `limit`.
    pub async fn wait_healthy(&mut self, place: usize, limit: Duration) -> Duration {
        let (started, port) = (Instant::now(), self.client_port(place));
        // Asked aside: a test's other tasks go on meanwhile.
        while !tokio::task::spawn_blocking(move || is_healthy(port)).await.expect("it does not panic") {
            self.assert_may_get_healthy(place, started, limit);
            tokio::time::sleep(POLL).await;
        }
        started.elapsed()
    }

    /// The same for a test without a runtime, within [`WAIT_MAX`].
    pub fn block_until_healthy(&mut self, place: usize) {
        let started = Instant::now();
        while !self.is_healthy(place) {
            self.assert_may_get_healthy(place, started, WAIT_MAX);
            thread::sleep(POLL);
        }
    }

    fn assert_may_get_healthy(&mut self, place: usize, started: Instant, limit: Duration) {
        self.assert_alive(place);
        assert!(started.elapsed() < limit, "member {place} is not healthy after {limit:?}:\n{}", self.log_tail(place));
    }

    /// Sends a signal to a member that runs.
    pub fn signal(&self, place: usize, signal: Signal) {
        self[place].process.as_ref().expect("a running member").signal(signal);
    }

    /// Stops the process' clock.
    pub fn pause(&mut self, place: usize) {
        self.signal(place, Signal::STOP);
        self[place].is_paused = true;
    }

    /// Lets it go on.
    pub fn resume(&mut self, place: usize) {
        self.signal(place, Signal::CONT);
        self[place].is_paused = false;
    }

    /// Ends a member at once, as a crash would.
    pub fn kill(&mut self, place: usize) {
        self[place].process = None;
    }

    /// Sends a signal and blocks until the member has ended.
    pub fn stop(&mut self, place: usize, signal: Signal) -> ExitStatus {
        self.signal(place, signal);
        self.wait_end(place)
    }

    /// Waits until the process of a member ends by itself.
    pub fn wait_end(&mut self, place: usize) -> ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.reap(place, started, WAIT_MAX) {
                return status;
            }
            thread::sleep(POLL);
        }
    }

    /// Sends SIGTERM and waits until it is gone.
    ///
    /// # Panics
    /// When that takes too long.
    pub async fn terminate(&mut self, place: usize) {
        self.signal(place, Signal::TERM);
        let started = Instant::now();
        while self.reap(place, started, STOP_MAX).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Forgets the process if it has ended, and tells how it did. Panics when it is still there after `limit`.
    fn reap(&mut self, place: usize, started: Instant, limit: Duration) -> Option<ExitStatus> {
        let ended = self.ended(place);
        if ended.is_some() {
            self[place].process = None;
        } else {
            assert!(started.elapsed() < limit, "member {place} still runs after {limit:?}:\n{}", self.log_tail(place));
        }
        ended
    }

    /// What a member says of itself; nothing if it does not answer.
    pub async fn status(&self, place: usize) -> Option<Status> {
        let endpoint = self.endpoint(place);
        let config = Config { request_timeout: Some(STATUS_TIMEOUT), read_retries: 0, ..Config::new([&endpoint]) };
        let config = Config { connect_timeout: STATUS_TIMEOUT, ..config };
        let answer = Client::new(config).expect("a valid endpoint").maintenance().status(&endpoint).await.ok()?;
        let id = answer.header.map_or(0, |header| header.member_id);
        Some(Status { id, leader: answer.leader, term: answer.raft_term })
    }

    /// The same of a member that is there and may take its time to answer.
    ///
    /// # Panics
    /// When it does not answer for too long.
    pub async fn wait_status(&self, place: usize) -> Status {
        let started = Instant::now();
        loop {
            if let Some(status) = self.status(place).await {
                return status;
            }
            assert!(started.elapsed() < WAIT_MAX, "member {place} does not tell its status");
            tokio::time::sleep(POLL).await;
        }
    }

    /// The place of the member that leads in the newest term that is known.
    pub async fn leader(&self) -> Option<usize> {
        let mut best = None;
        for place in (0..self.size()).filter(|place| self.is_awake(*place)) {
            let Some(status) = self.status(place).await else { continue };
            if status.id == status.leader && best.is_none_or(|(term, _)| term < status.term) {
                best = Some((status.term, place));
            }
        }
        best.map(|(_, place)| place)
    }

    /// Waits for a leader.
    ///
    /// # Panics
    /// When there is none for too long.
    pub async fn wait_leader(&self) -> usize {
        let started = Instant::now();
        loop {
            if let Some(leader) = self.leader().await {
                return leader;
            }
            assert!(started.elapsed() < WAIT_MAX, "no leader after {WAIT_MAX:?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// What a member has written to standard error since its first start.
    pub fn log(&self, place: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(place)).unwrap_or_default()).into_owned()
    }

    /// Last lines of a member's log.
    pub fn log_tail(&self, place: usize) -> String {
        let log = self.log(place);
        String::from_utf8_lossy(&log.as_bytes()[log.len().saturating_sub(LOG_TAIL_BYTES)..]).into_owned()
    }

    fn log_path(&self, place: usize) -> PathBuf {
        self.home().join(format!("{}.log", self[place].name))
    }
}

impl Index<usize> for Members {
    type Output = Member;

    fn index(&self, place: usize) -> &Member {
        &self.all[place]
    }
}

impl IndexMut<usize> for Members {
    fn index_mut(&mut self, place: usize) -> &mut Member {
        &mut self.all[place]
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        (0..self.size()).for_each(|place| self.kill(place));
        if thread::panicking() {
            for place in 0..self.size() {
                eprintln!("--- end of the log of {} ---\n{}", self[place].name, self.log_tail(place));
            }
            if !self.home().starts_with(SHARED_MEMORY) {
                self.home.disable_cleanup(true);
                eprintln!("--- kept for inspection: {} ---", self.home().display());
            }
        }
    }
}

/// Whether a file system has room for the logs of several clusters, which members allocate in advance.
fn has_room(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| disk.f_bavail * disk.f_frsize > 4 << 30)
}
