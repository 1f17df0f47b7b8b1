//! The servers that a comparison starts itself: new clusters on free loopback ports, in a scratch directory. Dropping
//! them kills the processes and removes the files. The incidents also stop, freeze and restart single members.

use std::{
    fs::{self, DirBuilder, File},
    io::ErrorKind,
    net::{Ipv4Addr, TcpListener},
    os::unix::{
        ffi::OsStrExt,
        fs::DirBuilderExt,
        process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use daymark_client::{Config, config::Tls, dial::Dialer};
use daymark_diagnostics::health::finding::size;
use rustix::{
    fs::statvfs,
    process::{Pid, Signal, getpid, getppid, kill_process_group, set_parent_process_death_signal},
};

use super::{disk::Disk, log_pipe::LogPipe, network::Network};
use crate::{grpc::Address, interrupt, proc::Usage, store};

/// Large enough for every preset.
const QUOTA_FLAG: &str = "--quota-backend-bytes=34359738368";
/// Each member makes its own certificates.
const TLS_FLAGS: [&str; 2] = ["--auto-tls", "--peer-auto-tls"];
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_PAUSE: Duration = Duration::from_millis(20);
/// Another process may take a port between the moment at which it is found and the start of the member.
const START_ATTEMPTS: u32 = 2;
const LOG_LINES_SHOWN: usize = 10;
/// With less free space than this, or than a third of a small volume, Daymark may refuse writes.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Members are at rest if each uses less than this share of a core for some time. After a long load that is seconds,
/// because RocksDB's compactions have pauses between them.
const REST_CPU_SHARE: f64 = 0.05;
const REST_PERIOD_MIN: Duration = Duration::from_millis(250);
const REST_PERIOD_MAX: Duration = Duration::from_secs(4);

/// How to start a member.
#[derive(Clone, Debug)]
pub struct Program {
    pub path: PathBuf,
    pub flags: Vec<String>,
    /// Whether clients and peers use TLS.
    pub has_tls: bool,
    pub equipment: Option<Equipment>,
}

/// What each member gets, so that a fault can be caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Equipment {
    /// A [`Disk`] for its data.
    Disk,
    /// A namespace in a [`Network`].
    Network,
    /// A [`LogPipe`] for its output.
    LogPipe,
}

impl Equipment {
    /// Fails unless this machine and user can provide it to members in `directory`, which must not exist.
    pub fn check(self, directory: &Path) -> Result<()> {
        match self {
            Self::Disk => {
                create_directory(directory)?;
                let outcome = Disk::mount(&directory.join("probe")).and_then(|disk| disk.freeze().map(drop));
                fs::remove_dir_all(directory)?;
                outcome
            }
            Self::Network => Network::create(0).map(drop),
            Self::LogPipe => Ok(()),
        }
    }
}

impl Program {
    /// All flags that differ from the defaults, except for names and addresses.
    pub fn settings(&self) -> Vec<&str> {
        let tls = TLS_FLAGS.into_iter().filter(|_| self.has_tls);
        [QUOTA_FLAG].into_iter().chain(tls).chain(self.flags.iter().map(String::as_str)).collect()
    }
}

/// A member has exited.
#[derive(Debug)]
pub struct Ended {
    pub status: ExitStatus,
    log: String,
}

impl std::fmt::Display for Ended {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a member has ended with {}. Its log ends with:\n{}", self.status, self.log)
    }
}

/// A run has failed while the disk was full, or nearly so.
#[derive(Debug)]
pub struct DiskFull {
    free_bytes: u64,
}

impl std::fmt::Display for DiskFull {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the disk has only {} free, so give --dir a larger one", size(self.free_bytes))
    }
}

/// A running cluster.
pub struct Servers {
    directory: PathBuf,
    members: Vec<Member>,
    /// Empty, or one for each member.
    disks: Vec<Disk>,
    /// Empty, or one for each member.
    log_pipes: Vec<LogPipe>,
    network: Option<Network>,
    /// How a client reaches the members.
    pub config: Config,
}

struct Member {
    command: Command,
    /// `None` after it was stopped on purpose.
    process: Option<Child>,
}

impl Servers {
    /// Starts a cluster in `directory`, which must not exist, and waits until each member serves linearizable reads.
    pub fn start(program: &Program, members: u32, directory: &Path) -> Result<Self> {
        let mut attempts = 1;
        loop {
            let mut servers = Self::spawn(program, members, directory)?;
            match servers.wait_until_ready() {
                Ok(()) => return Ok(servers),
                Err(_) if attempts < START_ATTEMPTS && !interrupt::is_requested() => attempts += 1,
                Err(error) => return Err(error.context(format!("{} does not start", program.path.display()))),
            }
        }
    }

    fn spawn(program: &Program, members: u32, directory: &Path) -> Result<Self> {
        create_directory(directory)?;
        let mut config = Config::new([""; 0]);
        config.tls = program.has_tls.then(|| Tls { insecure_skip_verify: true, ..Tls::default() });
        let mut servers = Self {
            directory: directory.to_owned(),
            members: Vec::new(),
            disks: Vec::new(),
            log_pipes: Vec::new(),
            network: None,
            config,
        };
        let scheme = if program.has_tls { "https" } else { "http" };
        let urls = if program.equipment == Some(Equipment::Network) {
            servers.network = Some(Network::create(members as usize)?);
            namespace_urls(scheme, members)
        } else {
            free_urls(scheme, 2 * members)?
        };
        let (client_urls, peer_urls) = urls.split_at(members as usize);
        let founders: Vec<_> = peer_urls.iter().enumerate().map(|(place, url)| format!("m{place}={url}")).collect();
        for (place, (client_url, peer_url)) in client_urls.iter().zip(peer_urls).enumerate() {
            let mut data = directory.join(format!("m{place}"));
            if program.equipment == Some(Equipment::Disk) {
                servers.disks.push(Disk::mount(&data)?);
                data.push("data");
            }
            let mut command = Command::new(&program.path);
            command.args(["--name", &format!("m{place}"), "--data-dir"]).arg(data);
            command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
            command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
            command.args(["--initial-cluster", &founders.join(",")]).args(program.settings());
            // They may describe a real member on this machine, with its data directory.
            let settings =
                std::env::vars_os().map(|(name, _)| name).filter(|name| name.as_bytes().starts_with(b"ETCD_"));
            settings.filter(|name| name != "ETCD_UNSUPPORTED_ARCH").for_each(|name| _ = command.env_remove(name));
            // The log is outside the member's disk, so that a frozen disk does not block it.
            let log = File::create(servers.log(place))?;
            if program.equipment == Some(Equipment::LogPipe) {
                let pipe = LogPipe::to(log)?;
                command.stdout(pipe.writer()?).stderr(pipe.writer()?);
                servers.log_pipes.push(pipe);
            } else {
                command.stdout(log.try_clone()?).stderr(log);
            }
            if let Some(network) = &servers.network {
                network.attach(place, &mut command)?;
            }
            // In a group of its own, it gets no Ctrl-C from the terminal.
            command.stdin(Stdio::null()).process_group(0);
            die_with_thread(&mut command);
            let process = command.spawn().with_context(|| {
                format!("cannot run {}; --etcd and --daymark name the programs", program.path.display())
            })?;
            servers.members.push(Member { command, process: Some(process) });
            servers.config.endpoints.push(client_url.clone());
        }
        Ok(servers)
    }

    fn log(&self, place: usize) -> PathBuf {
        self.directory.join(format!("m{place}.log"))
    }

    fn log_tail(&self, place: usize) -> String {
        let log = fs::read(self.log(place)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }

    /// Fails with the end of its log if a member has exited.
    pub fn check_running(&mut self) -> Result<()> {
        for place in self.running() {
            if let Some(status) = self.process(place)?.try_wait()? {
                bail!(Ended { status, log: self.log_tail(place) });
            }
        }
        Ok(())
    }

    /// Adds [`DiskFull`] to the error of a run if that applies.
    pub fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let Ok(volume) = statvfs(&self.directory) else { return error };
        let [free_bytes, bytes] = [volume.f_bavail, volume.f_blocks].map(|blocks| blocks * volume.f_frsize);
        // A member that refuses writes also frees space, so some is back by now.
        if free_bytes < 2 * FREE_BYTES_MIN.min(bytes / 3) { error.context(DiskFull { free_bytes }) } else { error }
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        for place in 0..self.len() {
            let has_keys = self.probe(place)?;
            ensure!(!has_keys, "the new member at {} already has keys", self.config.endpoints[place]);
        }
        Ok(())
    }

    /// Waits until the member serves linearizable reads.
    pub fn wait_until_serving(&mut self, place: usize) -> Result<()> {
        self.probe(place).map(drop)
    }

    /// Repeats a linearizable read until it succeeds. Returns whether the member has keys that no load is known to write.
    fn probe(&mut self, place: usize) -> Result<bool> {
        let begun = Instant::now();
        let address = self.address(place)?;
        let probe = async || Ok(store::has_other_keys(&mut store::connect(&address, PROBE_TIMEOUT).await?).await?);
        loop {
            let outcome = interrupt::block_on(probe());
            self.check_running()?;
            ensure!(!interrupt::is_requested(), "interrupted");
            match outcome {
                Ok(has_keys) => return Ok(has_keys),
                Err(_) if begun.elapsed() < START_TIMEOUT => thread::sleep(PROBE_PAUSE),
                Err(error) => bail!("{error:#}. The log ends with:\n{}", self.log_tail(place)),
            }
        }
    }

    /// The number of members, including those that are stopped.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// The members that were not stopped.
    pub fn running(&self) -> Vec<usize> {
        (0..self.len()).filter(|place| self.members[*place].process.is_some()).collect()
    }

    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| member.process.as_ref()).map(Child::id).collect()
    }

    pub fn address(&self, place: usize) -> Result<Address> {
        let dialer = Dialer::new(&self.config.endpoints[place], self.config.tls.as_ref())?;
        Ok(Address { dialer, headers: Default::default() })
    }

    pub fn disk(&self, place: usize) -> Result<&Disk> {
        self.disks.get(place).context("the member has no file system of its own")
    }

    pub fn log_pipe(&self, place: usize) -> Result<&LogPipe> {
        self.log_pipes.get(place).context("the member does not log to a pipe")
    }

    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("the members have no network of their own")
    }

    fn process(&mut self, place: usize) -> Result<&mut Child> {
        self.members[place].process.as_mut().context("the member is stopped")
    }

    pub fn signal(&mut self, place: usize, signal: Signal) -> Result<()> {
        // The id of a process that has ended may belong to another one by now.
        self.check_running()?;
        Ok(kill_process_group(Pid::from_child(self.process(place)?), signal)?)
    }

    /// Sends `signal` to a member, and waits until it has exited. Returns what it has used since its start.
    pub fn stop(&mut self, place: usize, signal: Signal) -> Result<Usage> {
        self.signal(place, signal)?;
        let begun = Instant::now();
        loop {
            if let Some((status, usage)) = Usage::of_exited(self.process(place)?)? {
                self.members[place].process = None;
                // After a graceful stop, etcd raises the signal again.
                let is_as_asked = status.success() || status.signal() == Some(signal.as_raw());
                ensure!(is_as_asked, Ended { status, log: self.log_tail(place) });
                return Ok(usage);
            }
            ensure!(!interrupt::is_requested(), "interrupted");
            ensure!(begun.elapsed() < STOP_TIMEOUT, "it has not stopped within {STOP_TIMEOUT:?}");
            thread::sleep(PROBE_PAUSE);
        }
    }

    /// Stops the members gracefully, one after the other. Returns the usage of each before the first stop, and after its own.
    pub fn stop_all(&mut self) -> Result<Vec<[Usage; 2]>> {
        self.check_running()?;
        // The others go on working while one stops.
        let members = self.running().into_iter().zip(Usage::of_each(&self.pids())?);
        let stop = |(place, before)| Ok([before, self.stop(place, Signal::TERM).context("cannot stop a member")?]);
        members.map(stop).collect()
    }

    /// Starts a stopped member again, and waits until it serves.
    pub fn restart(&mut self, place: usize) -> Result<()> {
        let member = &mut self.members[place];
        ensure!(member.process.is_none(), "the member is running");
        member.process = Some(member.command.spawn()?);
        self.wait_until_serving(place)
    }
}

fn create_directory(directory: &Path) -> Result<()> {
    DirBuilder::new()
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("cannot create {}; give --dir a directory that you can write to", directory.display()))
}

impl Drop for Servers {
    fn drop(&mut self) {
        // The data is thrown away, so there is no reason for an orderly stop.
        for process in self.members.iter_mut().filter_map(|member| member.process.as_mut()) {
            if matches!(process.try_wait(), Ok(None)) {
                let _ = kill_process_group(Pid::from_child(process), Signal::KILL);
                let _ = process.wait();
            }
        }
        self.disks.clear();
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            super::say(&format!("warning: cannot remove {}: {error}", self.directory.display()));
        }
    }
}

/// Lets the kernel kill the process when the thread that starts it ends, as it does if this process is killed.
pub fn die_with_thread(command: &mut Command) {
    let parent = getpid();
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(parent) { Ok(()) } else { Err(ErrorKind::Interrupted.into()) }
    };
    // SAFETY: between fork and exec, the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(prepare) };
}

fn free_urls(scheme: &str, count: u32) -> Result<Vec<String>> {
    let listeners = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<Result<Vec<_>, _>>()?;
    listeners.iter().map(|listener| Ok(format!("{scheme}://{}", listener.local_addr()?))).collect()
}

/// The client URLs of the members of a [`Network`], and then their peer URLs.
fn namespace_urls(scheme: &str, members: u32) -> Vec<String> {
    let urls =
        |port| (0..members as usize).map(move |member| format!("{scheme}://{}:{port}", Network::address(member)));
    urls(2379).chain(urls(2380)).collect()
}

/// Waits for the background work that earlier writes have caused in these processes, for at most `limit`.
pub fn wait_for_rest(pids: &[u32], limit: Duration) {
    let cpu_seconds = || pids.iter().flat_map(|pid| Usage::of(*pid)).map(|usage| usage.cpu_seconds()).sum::<f64>();
    let (begun, period) = (Instant::now(), (limit / 20).clamp(REST_PERIOD_MIN, REST_PERIOD_MAX));
    while begun.elapsed() < limit && !interrupt::is_requested() {
        let before = cpu_seconds();
        thread::sleep(period);
        if cpu_seconds() - before <= REST_CPU_SHARE * period.as_secs_f64() * pids.len() as f64 {
            return;
        }
    }
}
