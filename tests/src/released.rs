//! The program of the last release, and the files in `fixtures/released` that all releases have written.

pub mod bookmarks;
mod contents;

use std::{
    fs,
    io::ErrorKind,
    net::{Ipv4Addr, UdpSocket},
    path::PathBuf,
    process::Command,
    thread,
    time::Duration,
};

use tempfile::TempDir;

pub use self::contents::{after_restore, client_config, contents, held};
use crate::{
    cluster::Cluster,
    etcd, package,
    process::{Dialect, Program},
    skip,
};

/// What was recorded of one release.
pub struct Release {
    /// Also the name of its folder.
    pub version: &'static str,
    /// Client and peer port of each member of the recorded cluster, whose log names them: three voters, and then its
    /// replica if it has one. [`crate::ports`] leaves them free.
    cluster_ports: &'static [(u16, u16)],
}

/// Format 1.
pub const V0_1_0: Release =
    Release { version: "0.1.0", cluster_ports: &[(22010, 22011), (22020, 22021), (22030, 22031)] };
/// Format 2, with bookmarks.
pub const V0_2_0: Release =
    Release { version: "0.2.0", cluster_ports: &[(22010, 25011), (22020, 25021), (22030, 25031)] };
/// Formats 3 and 4, with large values, replicas and tenants.
pub const V0_3_0: Release =
    Release { version: "0.3.0", cluster_ports: &[(22010, 25011), (22020, 25021), (22030, 25031), (22040, 25041)] };
/// Format 5, with fleets.
pub const V0_4_0: Release = Release { version: "0.4.0", ..V0_3_0 };
/// Format 5, with members that have taken over from etcd.
pub const V0_5_0: Release = Release { version: "0.5.0", ..V0_3_0 };
/// Format 5, with users in incremental backups, and checkpoints of the Rust client.
pub const V0_6_0: Release = Release { version: "0.6.0", ..V0_3_0 };
/// Format 5, with the positions of consumers.
pub const V0_7_0: Release = Release { version: "0.7.0", ..V0_3_0 };
/// The only release whose programs work together with today's.
pub const LAST_RELEASE: Release = V0_7_0;
/// The commit of [`LAST_RELEASE`], as `tests/tools/install.sh` abbreviates it in the name of the program's directory.
const LAST_COMMIT: &str = "bef8fa5";

/// Client and peer port of each member of the recorded fleet, whose directory names them.
const FLEET_PORTS: [(u16, u16); 3] = [(25060, 25061), (25070, 25071), (25080, 25081)];

/// Where `tests/tools/install.sh` puts the program of the last release.
pub fn binary() -> PathBuf {
    etcd::tools_directory().join(format!("daymark-{LAST_COMMIT}/daymark"))
}

/// The program of the last release, if it is installed.
pub fn program_or_skip(test: &str) -> Option<Program> {
    let binary = binary();
    if !binary.is_file() {
        skip::missing_tool(test, &binary.display().to_string(), "run ./test.sh --system in a full clone");
        return None;
    }
    Some(Program { binary, dialect: Dialect::Daymark, mount: None })
}

impl Release {
    /// The path of a recorded file.
    pub fn path(&self, name: &str) -> PathBuf {
        package().join("fixtures/released").join(self.version).join(name)
    }

    /// The content of a recorded text file.
    pub fn fixture(&self, name: &str) -> String {
        let path = self.path(name);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// A directory or file of the recorded data, unpacked.
    pub fn unpack(&self, name: &str) -> (TempDir, PathBuf) {
        let directory = tempfile::Builder::new().prefix("daymark-released-").tempdir().expect("a directory");
        let archive = self.path("data.tar.gz");
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(&archive).arg("-C").arg(directory.path()).args(["--no-same-owner", name]);
        assert!(tar.status().expect("tar runs").success(), "{} has no {name}", archive.display());
        let path = directory.path().join(name);
        (directory, path)
    }

    /// The members of the recorded cluster, not started.
    pub fn cluster(&self, _reserved: &FixedPorts, program: &Program, flags: &[&str]) -> Cluster {
        let ports = self.cluster_ports;
        let cluster = Cluster::builder(ports.len()).program(program).ports(ports).flags(flags).build();
        self.with_data(cluster, "cluster", &["a", "b", "c", "r"][..ports.len()])
    }

    /// The recorded fleet, not started: its directory, and the cells `c1` and `c2`. Each is a cluster of one member.
    pub fn fleet(&self, _reserved: &FixedPorts, program: &Program, flags: &[&str]) -> Cluster {
        let names = ["directory", "c1", "c2"];
        let builder = Cluster::builder(names.len()).program(program).names(names).ports(&FLEET_PORTS);
        self.with_data(builder.flags(&["--daymark-proxy-names=*"]).flags(flags).build(), "fleet", &names)
    }

    /// Asserts that each member still has all that was recorded of the cluster, beside what was written since.
    pub fn assert_is_kept(&self, cluster: &Cluster) {
        let recorded = self.fixture("cluster.txt");
        for member in 0..cluster.size() {
            let held = held(&cluster.endpoint(member), &recorded);
            let mut found = held.lines();
            // In their order, so that each line is looked for in its own section.
            for line in recorded.lines().filter(|line| !line.starts_with("revision ")) {
                assert!(found.any(|found| found == line), "member {member} has lost {line}");
            }
        }
    }

    fn with_data(&self, mut cluster: Cluster, folder: &str, names: &[&str]) -> Cluster {
        let (_directory, recorded) = self.unpack(folder);
        for (number, name) in names.iter().enumerate() {
            fs::rename(recorded.join(name), cluster.data_dir(number)).expect("on the same file system");
            cluster.forget_founding(number);
        }
        cluster
    }
}

/// The right to use the ports of the recorded clusters. Keep it until the cluster has been dropped.
///
/// The lock is a UDP socket. Like the ports that it guards, it is exclusive across threads, processes and users, and
/// the kernel releases it when its process ends.
pub struct FixedPorts {
    _lock: UdpSocket,
}

impl FixedPorts {
    const LOCK_PORT: u16 = 25011;

    /// Waits until no other test uses the ports.
    pub fn reserve() -> Self {
        println!("locking UDP port {}", Self::LOCK_PORT);
        loop {
            match UdpSocket::bind((Ipv4Addr::LOCALHOST, Self::LOCK_PORT)) {
                Ok(lock) => return Self { _lock: lock },
                Err(error) if error.kind() == ErrorKind::AddrInUse => thread::sleep(Duration::from_millis(20)),
                Err(error) => panic!("UDP port {}: {error}", Self::LOCK_PORT),
            }
        }
    }
}
