//! A checkout that has our scripts and toy suites, for the tests of `./test.sh --long`.

use std::{fs, process::Command};

use tempfile::TempDir;

/// Each suite logs its name, size, seed and cursor, and then runs the bash in `$DURING`.
const SUITES: &str = r#"
[suite.one]
about = "has two sizes and a cursor"
minutes = 1
command = 'echo "one $DAYMARK_SIZE $DAYMARK_SEED $CURSOR" >>"$TOP/log"; eval "${DURING:-}"'
env = { DAYMARK_SIZE = "small" }
full.env = { DAYMARK_SIZE = "large" }

[suite.two]
about = "needs tools"
minutes = 100
command = 'echo "two whole $DAYMARK_SEED" >>"$TOP/log"; eval "${DURING:-}"'
tools = ["some"]
"#;

const SET_UP: &str = r#"mkdir -p tests/long tests/tools
    cp -r "$OURS"/{harness,scripts,test.sh,.gitignore,rust-toolchain.toml} .
    chmod -R u+w . && mv ../suites.toml tests/long
    echo 'install_packages() { :; }' >>scripts/common.sh
    printf '#!/bin/sh\ntest ! -e offline' >tests/tools/install.sh && chmod +x tests/tools/install.sh"#;

/// The directory `$TOP`, with the checkout in `work` and its target directory in `target`.
pub struct ToyCheckout(TempDir);

impl ToyCheckout {
    /// A checkout without a git repository, and with no run on record.
    pub fn create() -> Self {
        let checkout = Self(tempfile::tempdir().expect("a directory"));
        fs::create_dir(checkout.0.path().join("work")).expect("a directory");
        fs::write(checkout.0.path().join("suites.toml"), SUITES).expect("written");
        checkout.passes(SET_UP);
        checkout
    }

    /// Runs bash in the checkout, expects success, and returns all that it has printed.
    #[track_caller]
    pub fn passes(&self, script: &str) -> String {
        self.run(script, true)
    }

    /// Like [`Self::passes`], but expects a failure.
    #[track_caller]
    pub fn fails(&self, script: &str) -> String {
        self.run(script, false)
    }

    /// The suites that are due, with the reasons.
    pub fn due(&self) -> String {
        let printed = self.passes("./test.sh --long --refuse-if-due || true");
        printed.trim().trim_start_matches("These long suites are due: ").to_owned()
    }

    #[track_caller]
    fn run(&self, script: &str, succeeds: bool) -> String {
        let top = self.0.path();
        let mut bash = Command::new("timeout");
        bash.args(["600", "bash", "-ec", &format!("exec 2>&1; {script}")]).current_dir(top.join("work"));
        bash.env("OURS", crate::package().join("..")).env("TOP", top).env("CARGO_TARGET_DIR", top.join("target"));
        let done = bash.env("GIT_CONFIG_GLOBAL", "/dev/null").env_remove("DAYMARK_SEED").output().expect("bash runs");
        let printed = String::from_utf8_lossy(&done.stdout).into_owned();
        assert_eq!(done.status.success(), succeeds, "{script}\n{printed}");
        printed
    }
}
