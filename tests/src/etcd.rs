//! Where the etcds are that answers are compared with, and the etcdctls that are run against them and Daymark.
//! `tests/tools/install.sh` puts etcd 3.5 and 3.7 into cache directories; etcdctl 3.4 is Debian's package.

use std::{
    env,
    path::{Path, PathBuf},
};

use crate::{
    ctl::Etcdctl,
    process::{Dialect, Program},
    skip,
};

const REMEDY: &str = "run ./test.sh --system, which builds it";

/// The etcd 3.7 that Daymark must not be told from, or nothing after saying that `test` is skipped.
pub fn oracle_or_skip(test: &str) -> Option<Program> {
    let binary = tool("etcd");
    if binary.is_file() {
        return Some(Program { binary, dialect: Dialect::Etcd, mount: None });
    }
    report_missing(test, &binary);
    None
}

/// The etcd 3.5, or nothing after saying that `test` is skipped.
pub fn old_oracle_or_skip(test: &str) -> Option<Program> {
    let binary = tools_directory().join("etcd-3.5/etcd");
    if !binary.is_file() {
        report_missing(test, &binary);
        return None;
    }
    Some(Program { binary, dialect: Dialect::Etcd35, mount: None })
}

/// An etcd with the etcdctls that are run against it and Daymark.
pub struct Setting {
    /// What is compared with.
    pub oracle: Program,
    /// What asks.
    pub ctls: Vec<Etcdctl>,
}

/// Each etcd that is installed with the etcdctls of its time: 3.5 with 3.5 and Debian's 3.4, 3.7 with 3.7. The
/// missing ones are reported as skipped.
pub fn settings(test: &str) -> Vec<Setting> {
    let ctls = etcdctls(test);
    let of = |oracle: Option<Program>, versions: &[&str]| {
        let ctls: Vec<_> = ctls.iter().filter(|ctl| versions.contains(&ctl.version)).cloned().collect();
        oracle.map(|oracle| Setting { oracle, ctls })
    };
    let new = oracle_or_skip(&format!("{test} (against etcd 3.7)"));
    [of(old_oracle_or_skip(test), &["3.4", "3.5"]), of(new, &["3.7"])].into_iter().flatten().collect()
}

/// Every etcdctl that is installed: 3.7, 3.5 and Debian's 3.4. The missing ones are reported as skipped.
pub fn etcdctls(test: &str) -> Vec<Etcdctl> {
    let mut found = Vec::new();
    let older = [
        ("3.5", tools_directory().join("etcd-3.5/etcdctl"), REMEDY),
        ("3.4", "/usr/bin/etcdctl".into(), "apt-get install etcd-client"),
    ];
    for (version, binary, remedy) in older {
        if binary.is_file() {
            found.push(Etcdctl { binary, version });
        } else {
            skip::missing_tool(test, &format!("etcdctl {version} ({})", binary.display()), remedy);
        }
    }
    let binary = tool("etcdctl");
    if binary.is_file() {
        found.push(Etcdctl { binary, version: "3.7" });
    } else {
        report_missing(test, &binary);
    }
    found
}

/// A program of etcd 3.7: `etcd`, `etcdctl` or `etcdutl`. It may not be there.
pub fn tool(name: &str) -> PathBuf {
    tools_directory().join("etcd-3.7").join(name)
}

/// Where `tests/tools/install.sh` puts what the tests need: `DAYMARK_TOOLS_DIR`, by default `~/.cache/daymark-tools`.
pub fn tools_directory() -> PathBuf {
    if let Some(directory) = env::var_os("DAYMARK_TOOLS_DIR") {
        return directory.into();
    }
    let home = env::var_os("HOME").unwrap_or_else(|| "/root".into());
    Path::new(&home).join(".cache/daymark-tools")
}

fn report_missing(test: &str, binary: &Path) {
    skip::missing_tool(test, &binary.display().to_string(), REMEDY);
}
