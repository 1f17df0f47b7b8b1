//! A cluster of servers as child processes. The members get etcd's flags, so they may be etcd as well as Daymark.
//!
//! This file has the members' settings and logs. [`Builder`] creates a cluster, `lifecycle` starts and stops its members,
//! `membership` changes them, `status` queries them, and `commands` runs `daymark` and etcdctl against them.

mod builder;
mod commands;
mod lifecycle;
mod membership;
mod status;

use std::{
    fs,
    ops::{Index, IndexMut},
    path::{Path, PathBuf},
    thread,
};

use daymark_client::{Client, Config};
use tempfile::TempDir;

pub use self::{
    builder::{Builder, Probe},
    status::Status,
};
use crate::{
    links::{Cut, Links},
    ports,
    process::{Process, Program},
    wait::{WAIT_MAX, eventually},
};

/// Last bytes of a log that are shown when a test fails.
const LOG_TAIL_BYTES: usize = 2500;
const SHARED_MEMORY: &str = "/dev/shm";

/// The members of one cluster, indexed by place: the order in which they were added. They are killed when this is
/// dropped. A test that fails shows the ends of their logs and keeps their files, unless those are in memory.
///
/// | method | kills a running member | launches it | waits until it is healthy |
/// |---|---|---|---|
/// | [`spawn`](Self::spawn) | no | yes | no |
/// | [`start`](Self::start) | no | yes | yes |
/// | [`restart`](Self::restart) | yes | yes | yes |
///
/// These methods block the thread. A test whose tasks must run meanwhile uses the variants that end in `_async`.
pub struct Cluster {
    /// Flags for each command that [`ask`](Self::ask) runs, such as credentials.
    pub command_flags: Vec<String>,
    program: Program,
    /// Flags for every member.
    flags: Vec<String>,
    /// `--initial-cluster-token`, for members that are given `--initial-cluster`.
    token: String,
    probe: Probe,
    links: Option<Links>,
    members: Vec<Member>,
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
    pub state: String,
    /// Flags of its own, which come last. Of two flags with one name, the later one counts.
    pub flags: Vec<String>,
    process: Option<Process>,
    is_paused: bool,
}

/// The URL of a port on the loopback interface.
pub fn url(scheme: &str, port: u16) -> String {
    format!("{scheme}://127.0.0.1:{port}")
}

/// A URL on the loopback interface on which nobody listens.
pub fn free_url(scheme: &str) -> String {
    url(scheme, ports::free())
}

impl Cluster {
    /// Begins to describe a cluster of `size` initial members.
    pub fn builder(size: usize) -> Builder {
        Builder::new(size)
    }

    /// Another program for members that are started from now on.
    pub fn set_program(&mut self, program: &Program) {
        self.program = program.clone();
    }

    /// Replaces the common flags of members that are started from now on.
    pub fn set_flags(&mut self, flags: &[&str]) {
        self.flags = strings(flags);
    }

    /// Adds a common flag for members that are started from now on.
    pub fn add_flag(&mut self, flag: &str) {
        self.flags.push(flag.to_owned());
    }

    /// Another `--initial-cluster-token` for members that are started from now on.
    pub fn set_token(&mut self, token: &str) {
        self.token = token.into();
    }

    /// How many members there are.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// `host:port` of each member, for clients.
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.size()).map(|place| self.endpoint(place)).collect()
    }

    /// `host:port` of several members for clients, as a comma list.
    pub fn endpoints_of(&self, members: &[usize]) -> String {
        members.iter().map(|place| self.endpoint(*place)).collect::<Vec<_>>().join(",")
    }

    /// `host:port` of one member, for clients.
    pub fn endpoint(&self, place: usize) -> String {
        format!("127.0.0.1:{}", self.client_port(place))
    }

    /// Client port of a member.
    pub fn client_port(&self, place: usize) -> u16 {
        self[place].client.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a URL that ends in a port")
    }

    /// A client of all members, without TLS or a user, whose calls may take [`WAIT_MAX`]. Needs a runtime.
    pub fn client(&self) -> Client {
        Client::new(Config { request_timeout: Some(WAIT_MAX), ..Config::new(self.endpoints()) })
            .expect("valid endpoints")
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
            flags.push(format!("--initial-cluster-state={}", member.state));
            flags.push(format!("--initial-cluster-token={}", self.token));
        }
        flags.extend(self.flags.iter().chain(&member.flags).cloned());
        flags
    }

    /// The network between the members. Panics unless the cluster was built with [`Builder::relays`].
    pub fn links(&self) -> &Links {
        self.links.as_ref().expect("a cluster with relays")
    }

    /// Cuts a member off from all others, in both directions.
    pub fn isolate(&self, place: usize, how: Cut) {
        for other in (0..self.size()).filter(|other| *other != place) {
            self.links().cut(place, other, how);
            self.links().cut(other, place, how);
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

    /// Waits until the log of a member has a line with all of these words.
    pub fn wait_logged(&self, place: usize, words: &[&str]) {
        let has_line = |log: &str| log.lines().any(|line| words.iter().all(|word| line.contains(word)));
        eventually(format!("a line with {words:?} of member {place}"), || has_line(&self.log(place)));
    }

    fn log_path(&self, place: usize) -> PathBuf {
        self.home().join(format!("{}.log", self[place].name))
    }
}

impl Index<usize> for Cluster {
    type Output = Member;

    fn index(&self, place: usize) -> &Member {
        &self.members[place]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, place: usize) -> &mut Member {
        &mut self.members[place]
    }
}

impl Drop for Cluster {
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

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}
