//! What the tests with real processes share: starting and killing servers, finding the etcd that answers are compared
//! with, running etcdctl, calling methods as anybody, remembering acknowledged writes, cutting the power of a file
//! system, naming services in DNS, making certificates, noticing that the machine was held up. No tests here.

pub mod caller;
pub mod certificates;
pub mod cluster;
pub mod command;
pub mod connection;
pub mod ctl;
pub mod etcd;
pub mod foreign;
pub mod forge;
pub mod history;
pub mod liar;
pub mod links;
pub mod names;
pub mod neighbours;
pub mod nemesis;
pub mod normalise;
pub mod pace;
pub mod pki;
pub mod ports;
pub mod powercut;
pub mod process;
pub mod proxy;
pub mod random;
pub mod registers;
pub mod released;
pub mod retry;
pub mod script;
pub mod skip;
pub mod soak;
pub mod syscalls;
pub mod torrent;
pub mod toy_checkout;
pub mod tree;
pub mod wait;
pub mod wire;

use std::path::PathBuf;

pub use daymark_test_support::{seed, setting};

/// The folder `tests` of the checkout that is tested. Cargo runs each test in its package's directory; a path that was
/// compiled in could name another checkout with the same target directory.
pub fn package() -> PathBuf {
    let current = std::env::current_dir().expect("the package's directory");
    let checkout = current.ancestors().find(|folder| folder.join("test.sh").is_file());
    checkout.expect("tests run inside the checkout").join("tests")
}

/// The command that runs a module of the Python package `harness`, such as `models.undos`.
pub fn harness(module: &str) -> std::process::Command {
    let mut python = std::process::Command::new("python3");
    // -B: no compiled copies in the source tree.
    python.args(["-B", "-m"]).arg(format!("harness.{module}")).env("PYTHONPATH", package().join(".."));
    python
}
