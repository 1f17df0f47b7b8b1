//! The files in `fixtures/released`, which the released program has written.

use std::{fs, path::PathBuf, process::Command};

use daymark_tests::{changing::Cluster, package, process::Program};
use tempfile::TempDir;

/// Client and peer port of each member of the recorded cluster, whose log names them. [`daymark_tests::ports`] leaves
/// them free.
const CLUSTER_PORTS: [(u16, u16); 3] = [(22010, 22011), (22020, 22021), (22030, 22031)];

pub fn fixture(name: &str) -> String {
    let path = package().join("fixtures/released").join(name);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// A directory or file of the recorded data, unpacked.
pub fn unpack(name: &str) -> (TempDir, PathBuf) {
    let directory = tempfile::Builder::new().prefix("daymark-released-").tempdir().expect("a directory");
    let archive = package().join("fixtures/released/data.tar.gz");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(&archive).arg("-C").arg(directory.path()).args(["--no-same-owner", name]);
    assert!(tar.status().expect("tar runs").success(), "{} has no {name}", archive.display());
    let path = directory.path().join(name);
    (directory, path)
}

/// Three members on the recorded data directories, not started. Their ports are fixed, so only one such cluster can
/// run at a time.
pub fn recorded_cluster(program: &Program) -> Cluster {
    let (_directory, recorded) = unpack("cluster");
    let mut cluster = Cluster::prepare_on(program, &CLUSTER_PORTS, &[]);
    for (number, name) in ["a", "b", "c"].into_iter().enumerate() {
        fs::rename(recorded.join(name), cluster.data_dir(number)).expect("on the same file system");
        cluster.forget_founding(number);
    }
    cluster
}
