//! `daymark demo`: its orders, its ports, and what it leaves behind. `harness/packaging/check_package.py` runs it from
//! the package, as the README says.

use std::{
    fs::{self, File},
    io::Write,
    net::TcpListener,
    path::Path,
    process::{Command, Stdio},
};

use daymark_tests::{
    command::{Run, daymark},
    process::{Process, Program, http_get},
    wait::eventually,
};
use rustix::process::Signal;
use tempfile::{NamedTempFile, TempDir};

/// No other test has the 500 ports from here on.
const PORT: &str = "24001";

struct Demo {
    process: Process,
    output: NamedTempFile,
    /// Its `TMPDIR`.
    temporary: TempDir,
}

impl Demo {
    /// Runs `command` until the demo in it serves.
    fn start(mut command: Command) -> Self {
        let (output, temporary) = (NamedTempFile::new().expect("a file"), tempfile::tempdir().expect("a directory"));
        let file = || File::options().append(true).open(&output).expect("it is there");
        // A member would refuse this variable beside its flag.
        command.env("TMPDIR", temporary.path()).env("ETCD_NAME", "of-this-machine");
        let child = command.stdin(Stdio::piped()).stdout(file()).stderr(file()).spawn().expect("it starts");
        let demo = Self { process: Process(child), output, temporary };
        demo.wait_for(0, "3 of 3 members serve");
        assert_eq!(demo.members_running(), 3);
        demo
    }

    fn with(arguments: &[&str]) -> Self {
        let mut command = daymark(&["demo"]);
        command.args(arguments);
        Self::start(command)
    }

    /// On a terminal, which `script` provides.
    fn on_terminal() -> Self {
        let mut command = Command::new("script");
        command.args(["-qfc", &format!(r#"exec "$DAYMARK" demo --port {PORT}"#), "/dev/null"]);
        command.env("DAYMARK", Program::daymark().binary).env("SHELL", "/bin/sh");
        Self::start(command)
    }

    fn printed(&self) -> String {
        fs::read_to_string(&self.output).expect("UTF-8")
    }

    fn wait_for(&self, since: usize, words: &str) {
        eventually(format_args!("{words:?} in {self}"), || self.printed()[since..].contains(words));
    }

    /// Types `keys`, and waits until the demo has printed each of the `answers`.
    fn order(&mut self, keys: &str, answers: &[&str]) {
        let since = self.printed().len();
        self.process.0.stdin.as_mut().expect("piped").write_all(keys.as_bytes()).expect("it reads");
        answers.iter().for_each(|words| self.wait_for(since, words));
    }

    fn word_after(&self, start: &str) -> String {
        let printed = self.printed();
        printed.split_once(start).and_then(|(_, rest)| rest.split_whitespace().next()).expect("it is printed").into()
    }

    /// The processes whose command line names the demo's directory.
    fn members_running(&self) -> usize {
        let lines =
            fs::read_dir("/proc").expect("Linux").flatten().flat_map(|entry| fs::read(entry.path().join("cmdline")));
        lines
            .filter(|line| String::from_utf8_lossy(line).contains(self.temporary.path().to_str().expect("UTF-8")))
            .count()
    }

    fn assert_leaves_nothing(&self) {
        let is_empty = |directory: &Path| fs::read_dir(directory).expect("a directory").next().is_none();
        eventually(format_args!("the end of {self}"), || {
            self.members_running() == 0 && is_empty(self.temporary.path())
        });
    }
}

impl std::fmt::Display for Demo {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "the demo, which has printed:\n{}", self.printed())
    }
}

#[test]
fn a_demo_shows_a_failover_and_a_lost_quorum() {
    let mut demo = Demo::with(&["--port", PORT, "--load"]);
    let endpoints = demo.word_after("ETCDCTL_ENDPOINTS=");
    let ask = |line: &str| {
        let variables = [("ETCDCTL_ENDPOINTS", endpoints.as_str()), ("ETCDCTL_COMMAND_TIMEOUT", "1m")];
        daymark(&line.split(' ').collect::<Vec<_>>()).envs(variables).run()
    };
    let console = demo.word_after("http://127.0.0.1:").parse().expect("a port");
    assert!(http_get(console, "/").expect("the console").1.contains("<title>"));
    eventually("the load", || ask("get demo/ --prefix").says("demo/jobs/"));
    demo.order("kill leader\n", &["has stopped", "is the leader. 2 of 3 members serve"]);
    let first = demo.word_after("`start ").replace('`', "");
    demo.order(
        &format!("stop {first}\nstop z\nwhat\n"),
        &["does not run", "the members are a, b and c", "load on | off"],
    );
    let second = if first == "a" { "b" } else { "a" };
    demo.order(&format!("stop {second}\n"), &["The quorum is lost", "The writes of the load fail"]);
    demo.order(&format!("start {first}\nstart {second}\n"), &["3 of 3 members serve", "succeed again"]);
    demo.order("quit\n", &["their data is deleted"]);
    assert!(demo.process.0.wait().expect("it ends").success());
    demo.assert_leaves_nothing();
    println!("{demo}");
}

#[test]
fn a_demo_avoids_busy_ports_and_ends_with_sigterm() {
    let _busy = TcpListener::bind("127.0.0.1:24608").expect("no other test has it");
    let mut demo = Demo::with(&["--port", "24601"]);
    assert!(demo.printed().contains("from 24601 on are in use") && demo.printed().contains(":24611,"), "{demo}");
    // In the background of a script, a demo has no input.
    drop(demo.process.0.stdin.take());
    daymark(&["put", "a", "1", "--endpoints=127.0.0.1:24611", "--command-timeout=1m"]).run().expect(0, &["OK"]);
    demo.process.signal(Signal::TERM);
    demo.assert_leaves_nothing();
}

#[test]
fn ctrl_c_leaves_nothing_of_a_demo() {
    let mut demo = Demo::on_terminal();
    demo.order("\x03", &["their data is deleted"]);
    demo.assert_leaves_nothing();
}

#[test]
fn a_closed_terminal_leaves_nothing_of_a_demo() {
    let demo = Demo::on_terminal();
    demo.process.signal(Signal::KILL);
    demo.assert_leaves_nothing();
}

#[test]
fn a_killed_demo_leaves_no_process() {
    let demo = Demo::with(&["--port", PORT]);
    demo.process.signal(Signal::KILL);
    eventually("the end of the members", || demo.members_running() == 0);
}
