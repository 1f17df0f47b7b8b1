//! The options with which a [`Cluster`] is created.

use std::path::{Path, PathBuf};

use super::{Cluster, SHARED_MEMORY, strings};
use crate::{links::Links, pki::Authority, ports, process::Program};

/// How a cluster checks the health of a member.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// `GET /health` on the client port, without TLS.
    Http,
    /// `daymark health` with the cluster's command flags. It costs a process, but works wherever a client does.
    Command,
}

/// Describes a cluster. By default its members are named `m0`, `m1` and so on, run the Daymark under test with its
/// default settings, listen on free ports without TLS, and connect to each other directly.
#[must_use]
pub struct Builder {
    members: Vec<MemberOptions>,
    program: Option<Program>,
    flags: Vec<String>,
    command_flags: Vec<String>,
    token: String,
    probe: Probe,
    parent_dir: PathBuf,
    has_relays: bool,
    has_tls: bool,
}

#[derive(Default)]
struct MemberOptions {
    name: String,
    ports: Option<(u16, u16)>,
    data_dir: Option<PathBuf>,
    flags: Vec<String>,
}

impl Builder {
    pub(super) fn new(size: usize) -> Self {
        Self {
            members: (0..size).map(|place| MemberOptions { name: format!("m{place}"), ..Default::default() }).collect(),
            program: None,
            flags: Vec::new(),
            command_flags: Vec::new(),
            token: "etcd-cluster".into(),
            probe: Probe::Http,
            parent_dir: std::env::temp_dir(),
            has_relays: false,
            has_tls: false,
        }
    }

    /// Runs another server, such as etcd or an earlier release.
    pub fn program(self, program: &Program) -> Self {
        Self { program: Some(program.clone()), ..self }
    }

    /// Adds flags for every member. With `--peer-cert-file` or `--peer-auto-tls`, the peer URLs use `https`.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(strings(flags));
        self
    }

    /// Adds flags for each command that [`Cluster::ask`] runs.
    pub fn command_flags(mut self, flags: &[&str]) -> Self {
        self.command_flags.extend(strings(flags));
        self
    }

    /// Sets `--initial-cluster-token`.
    pub fn token(self, token: &str) -> Self {
        Self { token: token.into(), ..self }
    }

    /// Selects the health check.
    pub fn probe(self, probe: Probe) -> Self {
        Self { probe, ..self }
    }

    /// Names the members, in order.
    pub fn names(mut self, names: impl IntoIterator<Item: ToString>) -> Self {
        self.members.iter_mut().zip(names).for_each(|(member, name)| member.name = name.to_string());
        self
    }

    /// Sets the client port and the peer port of each member.
    pub fn ports(mut self, ports: &[(u16, u16)]) -> Self {
        assert_eq!(ports.len(), self.members.len(), "each member needs its ports");
        self.members.iter_mut().zip(ports).for_each(|(member, ports)| member.ports = Some(*ports));
        self
    }

    /// Sets the data directories of some members, by place.
    pub fn data_dirs(mut self, directories: &[(usize, PathBuf)]) -> Self {
        for (place, directory) in directories {
            self.members[*place].data_dir = Some(directory.clone());
        }
        self
    }

    /// Keeps the files in memory if there is room, so that a busy disk does not cause elections.
    pub fn in_memory(self) -> Self {
        if has_room(Path::new(SHARED_MEMORY)) { Self { parent_dir: SHARED_MEMORY.into(), ..self } } else { self }
    }

    /// Puts a relay in front of each peer port, so that the test can cut [`Cluster::links`].
    pub fn relays(self) -> Self {
        Self { has_relays: true, ..self }
    }

    /// Serves clients and peers over TLS. Issues `NAME.pem` and `NAME-peer.pem` for each member, so call
    /// [`names`](Self::names) first. Commands present `operator.pem`.
    pub fn tls(mut self, authority: &Authority) -> Self {
        for member in &mut self.members {
            for (side, file) in [("", member.name.clone()), ("peer-", format!("{}-peer", member.name))] {
                authority.issue(&file, &member.name);
                member.flags.extend([
                    format!("--{side}cert-file={}", authority.file(&format!("{file}.pem"))),
                    format!("--{side}key-file={}", authority.file(&format!("{file}.key"))),
                    format!("--{side}trusted-ca-file={}", authority.file("ca.pem")),
                ]);
            }
        }
        authority.issue("operator", "operator");
        let files = [("cacert", "ca.pem"), ("cert", "operator.pem"), ("key", "operator.key")];
        self.command_flags.extend(files.map(|(flag, file)| format!("--{flag}={}", authority.file(file))));
        Self { has_tls: true, probe: Probe::Command, ..self }
    }

    /// Creates the cluster without starting a member.
    pub fn build(self) -> Cluster {
        let home = tempfile::Builder::new().prefix("daymark-cluster-").tempdir_in(self.parent_dir);
        let mut cluster = Cluster {
            command_flags: self.command_flags,
            program: self.program.unwrap_or_else(Program::daymark),
            flags: self.flags,
            token: self.token,
            probe: self.probe,
            links: self.has_relays.then(Links::new),
            members: Vec::new(),
            home: home.expect("a temporary directory"),
        };
        for options in self.members {
            let ports = options.ports.unwrap_or_else(|| (ports::free(), ports::free()));
            let place = cluster.add_on(&options.name, ports, self.has_tls);
            cluster[place].flags = options.flags;
            if let Some(directory) = options.data_dir {
                cluster[place].data_dir = directory;
            }
        }
        cluster.found();
        cluster
    }

    /// Creates the cluster, starts all members, and waits until they are healthy.
    pub fn start(self) -> Cluster {
        let mut cluster = self.build();
        cluster.start_all();
        cluster
    }
}

/// Whether a file system has room for the logs of several clusters, which members allocate in advance.
fn has_room(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| disk.f_bavail * disk.f_frsize > 4 << 30)
}
