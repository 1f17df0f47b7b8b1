//! The released programs, and the files in `fixtures/released` that they have written.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::Command,
};

use daymark_tests::{
    changing::Cluster,
    etcd, package,
    process::{Dialect, Program},
    skip,
};
use tempfile::TempDir;

/// What was recorded of one release.
pub struct Release {
    /// Also the name of its folder.
    pub version: &'static str,
    /// As short as `tests/tools/install.sh` has it in the name of the program's directory.
    commit: &'static str,
    /// Client and peer port of each member of the recorded cluster, whose log names them: three voters, and then its
    /// replica if it has one. [`daymark_tests::ports`] leaves them free.
    cluster_ports: &'static [(u16, u16)],
}

pub const V0_1_0: Release =
    Release { version: "0.1.0", commit: "8353608", cluster_ports: &[(22010, 22011), (22020, 22021), (22030, 22031)] };
pub const V0_2_0: Release =
    Release { version: "0.2.0", commit: "b8c4fd5", cluster_ports: &[(22010, 25011), (22020, 25021), (22030, 25031)] };
pub const V0_3_0: Release = Release {
    version: "0.3.0",
    commit: "1eadf87",
    cluster_ports: &[(22010, 25011), (22020, 25021), (22030, 25031), (22040, 25041)],
};
pub const RELEASES: [Release; 3] = [V0_1_0, V0_2_0, V0_3_0];

impl Release {
    /// Where `tests/tools/install.sh` puts the program.
    pub fn binary(&self) -> PathBuf {
        etcd::tools_directory().join(format!("daymark-{}/daymark", self.commit))
    }

    /// The gate has only the program of the newest release. A test that needs an earlier one has that version in its
    /// name or module, as in `0_2_0`, which selects it for the long level.
    pub fn program_or_skip(&self, test: &str) -> Option<Program> {
        let binary = self.binary();
        if !binary.is_file() {
            let remedy = "run ./test.sh, for an earlier release with --long, in a clone that has that commit; \
                          `git fetch --unshallow` gets it";
            skip::missing_tool(test, &binary.display().to_string(), remedy);
            return None;
        }
        Some(Program { binary, dialect: Dialect::Daymark, mount: None })
    }

    fn path(&self, name: &str) -> PathBuf {
        package().join("fixtures/released").join(self.version).join(name)
    }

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

    /// The members on the recorded data directories, not started. Their ports are fixed, so only one such cluster can
    /// run at a time.
    pub fn cluster(&self, _reserved: &FixedPorts, program: &Program, extra: &[&str]) -> Cluster {
        let (_directory, recorded) = self.unpack("cluster");
        let mut cluster = Cluster::prepare_on(program, self.cluster_ports, extra);
        for (number, name) in ["a", "b", "c", "r"].into_iter().take(cluster.size()).enumerate() {
            fs::rename(recorded.join(name), cluster.data_dir(number)).expect("on the same file system");
            cluster.forget_founding(number);
        }
        cluster
    }
}

/// The right to use the ports of the recorded clusters. Keep it until the cluster has been dropped.
pub struct FixedPorts {
    _lock: File,
}

impl FixedPorts {
    /// Waits until no other test uses the ports, in this process or in another one.
    pub fn reserve() -> Self {
        let name = format!("daymark-released-ports-{}.lock", rustix::process::getuid().as_raw());
        let lock = File::create(env::temp_dir().join(name)).expect("a file to lock");
        lock.lock().expect("the lock");
        Self { _lock: lock }
    }
}
