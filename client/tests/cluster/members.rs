//! Clusters of real processes on the loopback interface, and how tests wait for them.

use std::{
    env,
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    io::Write,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use daymark_client::{
    Client, Config, Namespace,
    api::etcdserverpb::{AlarmMember, AlarmType},
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::link::Link;

/// How long a test may take on a loaded machine.
const TEST_MAX: Duration = Duration::from_secs(180);
/// How long a condition may take.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// A TTL that no load of the machine lets expire.
pub const LONG: Duration = Duration::from_secs(300);

/// A server binary.
#[derive(Clone)]
pub struct Program(PathBuf);

impl Program {
    /// `DAYMARK_BIN`, else the build beside the tests.
    pub fn daymark() -> Self {
        let binary = env::var_os("DAYMARK_BIN").map_or_else(|| profile_directory().join("daymark"), PathBuf::from);
        assert!(binary.is_file(), "no server binary at {}: run ./test.sh, or set DAYMARK_BIN", binary.display());
        Self(binary)
    }

    /// etcd 3.7.1, or nothing after saying that the test is skipped. `test.sh` counts these lines. The gate builds etcd
    /// wherever Go is installed, so its absence is a failure there.
    pub fn etcd_or_skip(test: &str) -> Option<Self> {
        let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
        let tools = env::var_os("DAYMARK_TOOLS_DIR").map_or(home.join(".cache/daymark-tools"), PathBuf::from);
        let binary = tools.join("etcd-3.7.1/etcd");
        if binary.is_file() {
            return Some(Self(binary));
        }
        let why = format!("{} is missing: install Go and run ./test.sh, which builds it", binary.display());
        let path = env::var_os("PATH").unwrap_or_default();
        let has_go = env::split_paths(&path).chain(["/usr/local/go/bin".into()]).any(|bin| bin.join("go").is_file());
        assert!(!has_go || env::var("CI").as_deref() != Ok("true"), "{test}: {why}");
        // One write to the descriptor itself, because libtest captures the print macros.
        let _ = std::io::stderr().write_all(format!("\nskipped: {test} (against etcd): {why}\n").as_bytes());
        None
    }
}

/// The directory above `deps`, in which the test binary is.
pub fn profile_directory() -> PathBuf {
    env::current_exe().expect("a path").ancestors().nth(2).expect("two levels").to_owned()
}

pub async fn run(program: Program, test: impl AsyncFnOnce(Program)) {
    tokio::time::timeout(TEST_MAX, test(program)).await.expect("the test ends");
}

/// Waits until a condition holds.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, wait).await.unwrap_or_else(|_| panic!("waited in vain until {what}"));
}

/// Whether a future is still pending after a time in which it would usually have finished.
pub async fn stays_pending(future: impl Future) -> bool {
    tokio::time::timeout(Duration::from_millis(300), future).await.is_err()
}

pub fn connect<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> Client {
    Client::new(Config { request_timeout: Some(WAIT_MAX), ..Config::new(endpoints) }).expect("valid endpoints")
}

/// The keys with a prefix and their values, as `key=value`.
pub async fn pairs(namespace: &Namespace, prefix: &str) -> Vec<String> {
    let listing = namespace.list(prefix).await.expect("a list");
    listing.iter().map(|entry| format!("{}={}", entry.key, entry.value.escape_ascii())).collect()
}

/// Sets a key, whatever happens to the first attempts. Returns the revision.
pub async fn set(namespace: &Namespace, key: &str, value: &str) -> i64 {
    loop {
        match namespace.put(key, value).await {
            Ok(written) => return written.revision,
            Err(error) => assert!(error.outcome_unknown() || error.is_transient(), "{error}"),
        }
    }
}

/// A port below those of the kernel's outgoing connections and of the other tests, so that it stays free.
pub fn free_port() -> u16 {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(0) % 9000));
    let candidates = std::iter::repeat_with(|| 12_000 + (NEXT.fetch_add(1, Ordering::Relaxed) % 9000) as u16);
    candidates.take(9000).find(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err()).expect("a free port")
}

/// A child process, which is killed when this is dropped.
pub struct Process(pub Child);

impl Process {
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("the process exists");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Member {
    process: Option<Process>,
    endpoint: String,
    peer_address: String,
    /// The way of its peers to it.
    peer_link: Link,
}

pub struct Cluster {
    program: Program,
    members: Vec<Member>,
    directory: TempDir,
}

impl Cluster {
    pub async fn start(program: &Program, size: usize) -> Self {
        let mut members = Vec::new();
        for _ in 0..size {
            let [endpoint, peer_address] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
            let peer_link = Link::to(&peer_address).expect("a link");
            members.push(Member { process: None, endpoint, peer_address, peer_link });
        }
        // In memory, so that a busy disk does not cause elections.
        let directory = tempfile::tempdir_in("/dev/shm").ok().filter(|shm| has_room(shm.path()));
        let directory = directory.unwrap_or_else(|| tempfile::tempdir().expect("a directory"));
        let mut cluster = Self { program: program.clone(), members, directory };
        (0..size).for_each(|member| cluster.spawn(member));
        for member in 0..size {
            cluster.wait_for(member).await;
        }
        cluster
    }

    fn spawn(&mut self, number: usize) {
        let peer = |(number, member): (usize, &Member)| format!("m{number}=http://{}", member.peer_link.endpoint());
        let peers: Vec<_> = self.members.iter().enumerate().map(peer).collect();
        let Member { endpoint, peer_address, peer_link, .. } = &self.members[number];
        let log = File::options().create(true).append(true).open(self.log(number)).expect("a log");
        let mut command = Command::new(&self.program.0);
        command.arg(format!("--name=m{number}")).arg("--data-dir").arg(self.data(number));
        command.arg(format!("--listen-client-urls=http://{endpoint}"));
        command.arg(format!("--advertise-client-urls=http://{endpoint}"));
        command.arg(format!("--listen-peer-urls=http://{peer_address}"));
        command.arg(format!("--initial-advertise-peer-urls=http://{}", peer_link.endpoint()));
        command.arg(format!("--initial-cluster={}", peers.join(","))).arg("--bcrypt-cost=4");
        let child = command.stdout(Stdio::null()).stderr(log).spawn().expect("the server starts");
        self.members[number].process = Some(Process(child));
    }

    async fn wait_for(&self, member: usize) {
        let config = Config { request_timeout: Some(Duration::from_secs(1)), ..Config::new([self.endpoint(member)]) };
        let client = Client::new(Config { backoff_max: Duration::from_millis(50), ..config }).expect("valid");
        until("the member serves", async || client.get("ready").await.is_ok()).await;
    }

    pub fn data(&self, member: usize) -> PathBuf {
        self.directory.path().join(format!("m{member}"))
    }

    fn log(&self, member: usize) -> PathBuf {
        self.data(member).with_extension("log")
    }

    pub fn endpoint(&self, member: usize) -> String {
        self.members[member].endpoint.clone()
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.endpoint.clone()).collect()
    }

    pub fn client(&self) -> Client {
        connect(self.endpoints())
    }

    /// A client of the first member, and the link between them.
    pub fn client_behind_link(&self) -> (Client, Link) {
        let link = Link::to(&self.endpoint(0)).expect("a link");
        (connect([link.endpoint()]), link)
    }

    pub async fn leader(&self) -> usize {
        let (maintenance, mut leader) = (self.client().maintenance(), None);
        until("a member leads", async || {
            for (number, member) in self.members.iter().enumerate().filter(|(_, member)| member.process.is_some()) {
                let Ok(status) = maintenance.status(&member.endpoint).await else { continue };
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    leader = Some(number);
                }
            }
            leader.is_some()
        })
        .await;
        leader.expect("found")
    }

    /// The id of the leader that a member knows; 0 for none.
    pub async fn leader_known_to(&self, member: usize) -> u64 {
        self.client().maintenance().status(&self.endpoint(member)).await.expect("a status").leader
    }

    pub async fn follower(&self) -> usize {
        (self.leader().await + 1) % self.members.len()
    }

    /// Raises the alarm NOSPACE, and returns it.
    pub async fn raise_no_space(&self) -> AlarmMember {
        let alarm = AlarmMember { member_id: self.leader_known_to(0).await, alarm: AlarmType::Nospace.into() };
        self.client().maintenance().alarm_activate(alarm).await.expect("the alarm is raised");
        alarm
    }

    pub fn kill(&mut self, member: usize) {
        self.members[member].process = None;
    }

    pub async fn restart(&mut self, member: usize) {
        self.kill(member);
        self.spawn(member);
        self.wait_for(member).await;
    }

    pub fn freeze(&self, member: usize) {
        self.process(member).signal(Signal::STOP);
    }

    pub fn thaw(&self, member: usize) {
        self.process(member).signal(Signal::CONT);
    }

    /// Cuts a member off from its peers, in both directions. Its clients still reach it.
    pub fn isolate(&self, member: usize) {
        self.members[member].peer_link.cut();
        for Member { peer_link, .. } in &self.members {
            let (pid, to) = (self.process(member).0.id(), peer_link.endpoint().parse().expect("an address"));
            peer_link.cut_if(move |from| owns(pid, from, to));
        }
    }

    /// Ends the isolation of a member, and waits until it serves again.
    pub async fn rejoin(&self, member: usize) {
        self.members.iter().for_each(|member| member.peer_link.restore());
        self.wait_for(member).await;
    }

    /// Runs a sub-command of the server binary.
    pub fn command(&self, arguments: &[&str]) {
        let output = Command::new(&self.program.0).args(arguments).output().expect("the command starts");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Replaces the data of a lone member with a snapshot file, and starts the member again. Only for Daymark.
    pub async fn restore(&mut self, snapshot: &str, flags: &[&str]) {
        self.kill(0);
        fs::remove_dir_all(self.data(0)).expect("the data is removed");
        let peer_url = format!("http://{}", self.members[0].peer_link.endpoint());
        let data = format!("--data-dir={}", self.data(0).display());
        let (own, all) =
            (format!("--initial-advertise-peer-urls={peer_url}"), format!("--initial-cluster=m0={peer_url}"));
        self.command(&[&["snapshot", "restore", snapshot, "--name=m0", &data, &own, &all], flags].concat());
        self.restart(0).await;
    }

    fn process(&self, member: usize) -> &Process {
        self.members[member].process.as_ref().expect("the member runs")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for member in 0..self.members.len() {
                let log = fs::read(self.log(member)).unwrap_or_default();
                println!("member {member}: {}", String::from_utf8_lossy(&log[log.len().saturating_sub(1500)..]));
            }
        }
    }
}

/// Whether a process has the socket that is connected from one address to another.
fn owns(pid: u32, from: SocketAddr, to: SocketAddr) -> bool {
    let ports = [from, to].map(|address| format!(":{:04X}", address.port()));
    let inode = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        (fields[1].ends_with(&ports[0]) && fields[2].ends_with(&ports[1])).then(|| format!("socket:[{}]", fields[9]))
    };
    // The table is read in pieces, and may skip a row while it changes.
    let found = (0..5).find_map(|_| fs::read_to_string("/proc/net/tcp").ok()?.lines().skip(1).find_map(inode));
    let (Some(socket), Ok(files)) = (found, fs::read_dir(format!("/proc/{pid}/fd"))) else { return true };
    files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str()))
}

/// Whether a file system has room for the logs of several clusters, which members allocate in advance.
fn has_room(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| disk.f_bavail * disk.f_frsize > 4 << 30)
}
