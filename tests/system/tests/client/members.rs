//! Clusters of real processes on the loopback interface, and how tests wait for them.

use std::{
    env, fs,
    io::{Read, Write},
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::PathBuf,
    time::Duration,
};

use daymark_client::{
    Client, Config, Namespace,
    api::etcdserverpb::{AlarmMember, AlarmType},
};
use daymark_tests::cluster::{Members, WAIT_MAX, free_url};
pub use daymark_tests::process::{Process, Program};
use rustix::net::{self, AddressFamily, SocketType, netlink};

use crate::link::Link;

/// How long a test may take on a loaded machine.
const TEST_MAX: Duration = Duration::from_secs(180);
/// A TTL that no load of the machine lets expire.
pub const LONG: Duration = Duration::from_secs(300);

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

/// Members with a [`Link`] in front of each peer port.
pub struct Cluster {
    members: Members,
    /// For each member, the way of its peers to it.
    peer_links: Vec<Link>,
}

impl Cluster {
    pub async fn start(program: &Program, size: usize) -> Self {
        let (mut members, mut peer_links) = (Members::in_memory(program, &["--bcrypt-cost=4"]), Vec::new());
        for number in 0..size {
            let member = members.add(&format!("m{number}"), free_url("http"), free_url("http"));
            let link = Link::to(member.peer.trim_start_matches("http://")).expect("a link");
            member.relay = Some(format!("http://{}", link.endpoint()));
            peer_links.push(link);
        }
        members.found();
        (0..size).for_each(|member| members.spawn(member));
        for member in 0..size {
            members.wait_healthy(member, WAIT_MAX).await;
        }
        Self { members, peer_links }
    }

    pub fn client(&self) -> Client {
        connect(self.endpoints())
    }

    /// A client of the first member, and the link between them.
    pub fn client_behind_link(&self) -> (Client, Link) {
        let link = Link::to(&self.endpoint(0)).expect("a link");
        (connect([link.endpoint()]), link)
    }

    /// The id of the leader that a member knows; 0 for none.
    pub async fn leader_known_to(&self, member: usize) -> u64 {
        self.client().maintenance().status(&self.endpoint(member)).await.expect("a status").leader
    }

    pub async fn follower(&self) -> usize {
        (self.wait_leader().await + 1) % self.size()
    }

    /// Raises the alarm NOSPACE, and returns it.
    pub async fn raise_no_space(&self) -> AlarmMember {
        let alarm = AlarmMember { member_id: self.leader_known_to(0).await, alarm: AlarmType::Nospace.into() };
        self.client().maintenance().alarm_activate(alarm).await.expect("the alarm is raised");
        alarm
    }

    pub async fn restart(&mut self, member: usize) {
        self.kill(member);
        self.spawn(member);
        self.wait_healthy(member, WAIT_MAX).await;
    }

    /// Cuts a member off from its peers, in both directions. Its clients still reach it.
    pub fn isolate(&self, member: usize) {
        self.peer_links[member].cut();
        for peer_link in &self.peer_links {
            let (pid, to) =
                (self.pid(member).expect("the member runs"), peer_link.endpoint().parse().expect("an address"));
            peer_link.cut_if(move |from| owns(pid, from, to));
        }
    }

    /// Ends the isolation of a member, and waits until it serves again.
    pub async fn rejoin(&mut self, member: usize) {
        self.peer_links.iter().for_each(Link::restore);
        self.wait_healthy(member, WAIT_MAX).await;
    }

    /// Runs a sub-command of the server binary.
    pub fn command(&self, arguments: &[&str]) {
        let output = self.program.command().args(arguments).output().expect("the command starts");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Replaces the data of a lone member with a snapshot file, and starts the member again. Only for Daymark.
    pub async fn restore(&mut self, snapshot: &str, flags: &[&str]) {
        self.kill(0);
        self.wipe(0);
        let peer_url = self.peer_url(0);
        let data = format!("--data-dir={}", self.data_dir(0).display());
        let (own, all) =
            (format!("--initial-advertise-peer-urls={peer_url}"), format!("--initial-cluster=m0={peer_url}"));
        self.command(&[&["snapshot", "restore", snapshot, "--name=m0", &data, &own, &all], flags].concat());
        self.restart(0).await;
    }
}

impl Deref for Cluster {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Members {
        &mut self.members
    }
}

/// Whether a process has the socket that is connected from one address to another.
fn owns(pid: u32, from: SocketAddr, to: SocketAddr) -> bool {
    let (Some(inode), Ok(files)) = (inode_of(from, to), fs::read_dir(format!("/proc/{pid}/fd"))) else { return true };
    let socket = format!("socket:[{inode}]");
    files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == socket.as_str()))
}

/// Asks the kernel for the inode of one TCP socket, see sock_diag(7). `None` if the socket is gone.
///
/// A link forwards nothing meanwhile. Reading `/proc/net/tcp` instead would take so long after tests with many
/// connections that the redials of the isolated member cut off the others, too.
fn inode_of(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    let address = |of: SocketAddr| match of {
        SocketAddr::V4(of) => [of.ip().octets(), [0; 4], [0; 4], [0; 4]].concat(),
        SocketAddr::V6(_) => unreachable!("links use IPv4"),
    };
    // nlmsghdr: length, type, NLM_F_REQUEST, sequence and sender.
    let header = [&72_u32.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 8]];
    // inet_diag_req_v2: AF_INET, IPPROTO_TCP, all states, the ports and addresses, any interface, no cookie.
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    let body = [&[2, 6, 0, 0][..], &[0xff; 4], &ports, &address(from), &address(to), &[0; 4], &[0xff; 8]];
    let kernel = net::socket(AddressFamily::NETLINK, SocketType::DGRAM, Some(netlink::SOCK_DIAG)).expect("sock_diag");
    let (mut kernel, mut answer) = (fs::File::from(kernel), [0; 512]);
    kernel.write_all(&[header.concat(), body.concat()].concat()).expect("the kernel takes the request");
    let length = kernel.read(&mut answer).expect("the kernel answers");
    // The inode ends the inet_diag_msg that follows the header.
    let inode = answer[..length].get(84..88).filter(|_| answer[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes())?;
    Some(u32::from_ne_bytes(inode.try_into().expect("four bytes")))
}
