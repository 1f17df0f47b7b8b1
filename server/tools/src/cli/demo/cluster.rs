//! The ports, processes and files of `daymark demo`.

use std::ffi::OsStr;
use std::fmt::{self, Display};
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use daymark_admin::cluster::http;
use daymark_client::dial::Dialer;
use futures_util::future::join_all;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// A demo has three ports for clients, then three for consoles, then three for peers.
const PORTS: u16 = 9;
/// The distance between the ranges of ports that are tried, and their number.
const PORTS_STEP: u16 = 10;
const PORTS_ATTEMPTS: u16 = 50;
/// A member that has not stopped after this time is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// The ports and the temporary directory of a demo. If the demo itself is killed, the kernel kills its processes, and
/// the directory stays.
pub struct Site {
    pub first_port: u16,
    directory: PathBuf,
    /// Keeps other demos from these ports, also while no member listens on them.
    _claim: UdpSocket,
}

/// Three members. When this is dropped, they are killed and their directory is removed.
pub struct Cluster {
    pub members: [Member; 3],
    site: Site,
}

/// One member, which may be running.
pub struct Member {
    pub name: &'static str,
    pub client_port: u16,
    pub log: PathBuf,
    process: Option<Child>,
}

impl Site {
    /// Finds free ports from `wanted_port` on, and creates the directory.
    pub fn create(wanted_port: u16) -> anyhow::Result<Self> {
        let (claim, first_port) = claim_ports(wanted_port)?;
        let directory = std::env::temp_dir().join(format!("daymark-demo-{:08x}", rand::random::<u32>()));
        DirBuilder::new().mode(0o700).create(&directory).with_context(|| {
            format!("cannot create {}; set TMPDIR to a directory that you can write to", directory.display())
        })?;
        Ok(Self { first_port, directory, _claim: claim })
    }

    /// The log of the process `name`.
    pub fn log(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.log"))
    }

    /// The command that starts the member `name` of the cluster of `founders`.
    pub fn member(&self, name: &str, client_url: &str, peer_url: &str, founders: &str) -> anyhow::Result<Command> {
        let mut command = this_program()?;
        command.args(["--name", name, "--data-dir"]).arg(self.directory.join(name));
        command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
        command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
        command.args(["--initial-cluster", founders]);
        command.arg("--initial-cluster-token").arg(self.directory.file_name().unwrap_or_default());
        // A forgotten load must not fill the disk.
        command.arg("--auto-compaction-retention=1h");
        Ok(command)
    }

    /// Starts the process `name`, without waiting for it. It lives at most as long as the calling thread.
    pub fn spawn(&self, name: &str, mut command: Command) -> anyhow::Result<Child> {
        let log = File::options().create(true).append(true).open(self.log(name)).context("cannot open the log")?;
        // In a group of its own, it gets no Ctrl-C from the terminal.
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        let demo = getpid();
        let die_with_demo = move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The demo may have been killed before that call.
            if getppid() == Some(demo) { Ok(()) } else { Err(ErrorKind::Interrupted.into()) }
        };
        // SAFETY: between fork and exec, the closure makes two system calls, and neither allocates nor locks.
        unsafe { command.pre_exec(die_with_demo) };
        command.spawn().with_context(|| format!("cannot start {name}"))
    }

    /// Removes the directory. Its processes must have ended.
    pub fn remove(&self) -> anyhow::Result<()> {
        match fs::remove_dir_all(&self.directory) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                bail!("cannot remove {}: {error}", self.directory.display())
            }
            _ => Ok(()),
        }
    }
}

/// The last lines of a log.
pub fn tail(log: &Path) -> String {
    let log = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(3)..].join("\n")
}

impl Cluster {
    /// Finds free ports from `wanted_port` on, and creates the directory. Starts no member.
    pub fn create(wanted_port: u16) -> anyhow::Result<Self> {
        let site = Site::create(wanted_port)?;
        let members = std::array::from_fn(|place| Member {
            name: NAMES[place],
            client_port: site.first_port + place as u16,
            log: site.log(NAMES[place]),
            process: None,
        });
        Ok(Self { members, site })
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(Member::endpoint).collect()
    }

    /// Starts a member, without waiting for it. It lives at most as long as the calling thread.
    pub fn start(&mut self, place: usize) -> anyhow::Result<()> {
        let founders = self.members.each_ref().map(|member| format!("{}={}", member.name, member.peer_url()));
        let member = &mut self.members[place];
        ensure!(member.process.is_none(), "{} runs already", member.name);
        let client_url = format!("http://{}", member.endpoint());
        let mut command = self.site.member(member.name, &client_url, &member.peer_url(), &founders.join(","))?;
        command.args(["--listen-console-urls", &member.console_url(), "--console-allow-writes"]);
        member.process = Some(self.site.spawn(member.name, command)?);
        Ok(())
    }

    /// Asks each member for its role.
    pub async fn observe(&self) -> Observation {
        Observation(join_all(self.members.iter().map(Member::role)).await)
    }

    /// Kills the members and removes the directory. The data is thrown away, so there is no reason for an orderly stop.
    pub fn remove(&mut self) -> anyhow::Result<()> {
        for mut process in self.members.iter_mut().filter_map(|member| member.process.take()) {
            // It may have ended already.
            let _ = process.kill().and_then(|()| process.wait());
        }
        self.site.remove()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // This has work only after a panic.
        let _ = self.remove();
    }
}

impl Member {
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    pub fn console_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port + 3)
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port + 6)
    }

    /// Returns the exit status, once, if the process has ended.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.try_wait().ok()??;
        self.process = None;
        Some(status)
    }

    /// Sends a signal, and waits until the process has ended.
    pub async fn stop(&mut self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_child(self.process.as_ref().with_context(|| format!("{} does not run", self.name))?);
        let begun = Instant::now();
        kill_process(pid, signal)?;
        while self.reap().is_none() {
            if begun.elapsed() > STOP_TIMEOUT {
                kill_process(pid, Signal::KILL)?;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }

    /// Reads the metrics, because they need no login, even after the user has turned authentication on.
    async fn role(&self) -> Role {
        if self.process.is_none() {
            return Role::Down;
        }
        let read = async {
            let dialer = Dialer::new(&self.endpoint(), None)?;
            anyhow::Ok(http::get(&dialer, dialer.connect().await?, "/metrics", "daymark-demo").await?)
        };
        let Ok(Ok((_, page))) = tokio::time::timeout(METRICS_TIMEOUT, read).await else { return Role::Waiting };
        let has = |sample: &str| page.lines().any(|line| line == sample);
        if has("daymark_member_serving 0") || !has("etcd_server_has_leader 1") {
            Role::Waiting
        } else if has("etcd_server_is_leader 1") {
            Role::Leader
        } else {
            Role::Follower
        }
    }
}

#[derive(Copy, Clone, PartialEq)]
enum Role {
    Down,
    /// The member starts, has no leader, or does not respond.
    Waiting,
    Follower,
    Leader,
}

/// The roles of the members at one moment. Its text is a line for the user.
pub struct Observation(Vec<Role>);

impl Observation {
    fn count(&self, role: Role) -> usize {
        self.0.iter().filter(|other| **other == role).count()
    }

    /// The leader, if it has a follower, and so a quorum.
    pub fn leader(&self) -> Option<&'static str> {
        let place = self.0.iter().position(|role| *role == Role::Leader)?;
        (self.count(Role::Follower) > 0).then_some(NAMES[place])
    }

    pub fn is_complete(&self) -> bool {
        (self.count(Role::Leader), self.count(Role::Follower)) == (1, 2)
    }
}

impl Display for Observation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let serving = self.count(Role::Leader) + self.count(Role::Follower);
        match self.leader() {
            Some(leader) => write!(formatter, "{leader} is the leader. {serving} of 3 members serve."),
            None if self.count(Role::Down) >= 2 => {
                formatter.write_str("The quorum is lost: writes wait until 2 of 3 members run.")
            }
            None => formatter.write_str("There is no leader. The members elect one."),
        }
    }
}

/// Returns the first of [`PORTS`] free ports, and a UDP socket on it. The kernel gives that socket to one demo only.
fn claim_ports(wanted: u16) -> anyhow::Result<(UdpSocket, u16)> {
    let claim = |first: u16| {
        let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, first))?;
        (first..first + PORTS).try_for_each(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(drop))?;
        Ok::<_, std::io::Error>(claim)
    };
    for first in (0..PORTS_ATTEMPTS).map(|attempt| wanted + attempt * PORTS_STEP) {
        match claim(first) {
            Ok(claim) => return Ok((claim, first)),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => bail!("cannot listen on 127.0.0.1:{first}: {error}; choose another --port"),
        }
    }
    bail!("there are no {PORTS} free ports in a row from {wanted} on; choose another --port")
}

/// A command that runs this program. `daymark-portable` starts it through a dynamic loader. The executable is then that
/// loader, and only the kernel's copy of the command line still has the loader's arguments.
pub fn this_program() -> anyhow::Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("cannot find this program; is /proc mounted?")?);
    let line = fs::read("/proc/self/cmdline").context("cannot read /proc/self/cmdline")?;
    let words: Vec<_> = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0).collect();
    let of_loader = words.len().saturating_sub(std::env::args_os().len());
    command.args(words.iter().skip(1).take(of_loader).map(|word| OsStr::from_bytes(word)));
    // These are meant for a real member of this machine, or a real cluster.
    let is_foreign = |name: &[u8]| {
        [&b"ETCD_"[..], b"ETCDCTL_", b"DAYMARK_TENANT", b"NOTIFY_SOCKET"].iter().any(|it| name.starts_with(it))
    };
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_foreign(name.as_bytes())) {
        command.env_remove(name);
    }
    Ok(command)
}
