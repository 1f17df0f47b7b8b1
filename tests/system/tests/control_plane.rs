//! A whole Kubernetes control plane on three members, of which one after the other is killed. What runs and what has to
//! be true is in `tests/tools/control-plane`; here is only that it runs.

use std::{
    fs::{self, File},
    process::{Command, Stdio},
};

use daymark_tests::{
    etcd,
    process::{Program, clear_settings},
    skip,
};

/// Lines of a failed run that are shown.
const SHOWN_LINES_MAX: usize = 100;

#[test]
fn a_control_plane_loses_nothing_with_members_of_its_store() {
    let test = "a_control_plane_loses_nothing_with_members_of_its_store";
    let program = etcd::tools_directory().join("control-plane/control-plane");
    if !program.exists() {
        return skip::missing_tool(test, &program.display().to_string(), "run ./test.sh --long control-plane");
    }
    let home = tempfile::Builder::new().prefix("daymark-control-plane-").tempdir().expect("a directory");
    let path = home.path().join("log");
    let log = File::create(&path).expect("a log");
    let mut command = Command::new(program);
    clear_settings(&mut command);
    command.args(["-test.v", "-test.timeout=20m"]).stdin(Stdio::null());
    command.env("DAYMARK_BIN", Program::daymark().binary).env("LOGS", home.path()).env("TMPDIR", home.path());
    command.stdout(log.try_clone().expect("the same log")).stderr(log);
    let ended = command.status().expect("it runs");

    let said = fs::read(path).expect("a log");
    let said = String::from_utf8_lossy(&said);
    // Its own lines; the others are those of Kubernetes.
    let own: Vec<_> = said.lines().filter(|line| line.contains("_test.go:") || line.contains("work.go:")).collect();
    println!("{}", own.join("\n"));
    if !ended.success() {
        let lines: Vec<_> = said.lines().collect();
        let shown = lines[lines.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n");
        panic!("{ended}, its log and those of the members are in {}:\n{shown}", home.keep().display());
    }
}
