//! Members whose flags a test can change one by one, and calls of the commands.

use std::{
    ops::{Deref, DerefMut},
    process::{Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use daymark_client::{Client, Config};
use daymark_tests::{
    cluster::{Members, free_url},
    pki::Authority,
    process::{Program, clear_settings},
};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(90);

/// The members `a`, `b` and so on of one cluster. They are killed when this is dropped.
pub struct Fleet {
    members: Members,
    /// The flags of the connection for [`Fleet::ask`].
    pub connection: Vec<String>,
    scheme: &'static str,
}

/// How a command has ended.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Whether it has printed these words, however the lines are broken.
    pub fn says(&self, words: &str) -> bool {
        [&self.stdout, &self.stderr]
            .iter()
            .any(|text| text.split_whitespace().collect::<Vec<_>>().join(" ").contains(words))
    }

    #[track_caller]
    pub fn expect(self, code: i32, all: &[&str]) -> Self {
        let missing: Vec<_> = all.iter().filter(|words| !self.says(words)).collect();
        assert!(
            self.code == Some(code) && missing.is_empty(),
            "{:?}, without {missing:?}:\n{}{}",
            self.code,
            self.stdout,
            self.stderr
        );
        self
    }
}

/// Runs `daymark` to its end.
pub fn daymark(arguments: &[&str], variables: &[(&str, &str)]) -> Outcome {
    let mut command = Program::daymark().command();
    clear_settings(&mut command);
    let output =
        command.args(arguments).envs(variables.iter().copied()).stdin(Stdio::null()).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    Outcome { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

impl Fleet {
    /// Members that do not run yet.
    pub fn plan(program: &Program, size: usize, scheme: &'static str) -> Self {
        let members = Members::new(program, &["--bcrypt-cost=4"]);
        let mut fleet = Self { members, connection: Vec::new(), scheme };
        (0..size).for_each(|_| fleet.plan_one());
        fleet.found();
        fleet
    }

    /// One more member, without `--initial-cluster`.
    pub fn plan_one(&mut self) {
        let name = char::from(b'a' + self.size() as u8).to_string();
        self.members.add(&name, free_url(self.scheme), free_url(self.scheme));
    }

    /// Members with certificates for clients and peers, which do not run yet. The files are `a.pem`, `a-peer.pem` and
    /// so on.
    pub fn plan_secure(program: &Program, size: usize, authority: &Authority) -> Self {
        let mut fleet = Self::plan(program, size, "https");
        for place in 0..size {
            let node = &mut fleet[place];
            for (side, file) in [("", node.name.clone()), ("peer-", format!("{}-peer", node.name))] {
                authority.issue(&file, &node.name);
                node.flags.extend([
                    format!("--{side}cert-file={}", authority.file(&format!("{file}.pem"))),
                    format!("--{side}key-file={}", authority.file(&format!("{file}.key"))),
                    format!("--{side}trusted-ca-file={}", authority.file("ca.pem")),
                ]);
            }
        }
        authority.issue("operator", "operator");
        let files = [("cacert", "ca.pem"), ("cert", "operator.pem"), ("key", "operator.key")];
        fleet.connection = files.map(|(flag, file)| format!("--{flag}={}", authority.file(file))).into();
        fleet
    }

    /// A cluster of Daymark that serves.
    pub fn running(size: usize) -> Self {
        Self::plan(&Program::daymark(), size, "http").started()
    }

    pub fn started(mut self) -> Self {
        (0..self.size()).for_each(|place| self.spawn(place));
        self.wait_healthy();
        self
    }

    pub fn wait_healthy(&self) {
        (0..self.size()).for_each(|place| drop(self.until(place, "health", |health| health.code == Some(0))));
    }

    pub fn give_all(&mut self, flag: &str) {
        self.extra.push(flag.to_owned());
    }

    /// The arguments of a command at one member. The words of `line` are separated by spaces.
    pub fn arguments<'a>(&'a self, place: usize, line: &'a str) -> Vec<&'a str> {
        let connection = self.connection.iter().map(String::as_str);
        ["--endpoints", &self[place].client].into_iter().chain(connection).chain(line.split(' ')).collect()
    }

    /// Runs a command at one member.
    pub fn ask(&self, place: usize, line: &str) -> Outcome {
        daymark(&self.arguments(place, line), &[])
    }

    /// Repeats a command until its outcome is the wanted one.
    pub fn until(&self, place: usize, line: &str, is_wanted: impl Fn(&Outcome) -> bool) -> Outcome {
        let begun = Instant::now();
        loop {
            let outcome = self.ask(place, line);
            if is_wanted(&outcome) {
                return outcome;
            }
            let log = || self.log(place).lines().rev().take(8).collect::<Vec<_>>().join("\n");
            assert!(begun.elapsed() < DEADLINE, "{line}:\n{}{}\n{}", outcome.stdout, outcome.stderr, log());
            sleep(Duration::from_millis(200));
        }
    }

    /// Repeats `daymark status` until it says these words, and prints its output.
    pub fn status_until(&self, place: usize, words: &str) -> Outcome {
        let status = self.until(place, "status", |status| status.says(words));
        println!("$ daymark status --endpoints {}\n{}", self[place].client, status.stdout);
        status
    }

    /// The place of the leader.
    pub fn leader(&self) -> usize {
        let status = self.until(0, "status -w json", |status| status.json()["leader"].is_string()).json();
        (0..self.size()).find(|place| status["leader"] == *self.name(*place)).expect("one of them")
    }

    /// A client of all members, without TLS and users.
    pub fn client(&self) -> Client {
        Client::new(Config::new((0..self.size()).map(|place| &self[place].client))).expect("valid endpoints")
    }

    /// Enables users: `root` with the password `secret`, and `guest` with `guest`.
    pub fn enable_users(&self, etcdctl: &std::path::Path) {
        for line in ["user add root:secret", "user grant-role root root", "user add guest:guest", "auth enable"] {
            let mut command = Command::new(etcdctl);
            clear_settings(&mut command);
            let output =
                command.args(self.arguments(0, line)).arg("--command-timeout=60s").output().expect("etcdctl runs");
            assert!(output.status.success(), "{line}: {output:?}");
        }
    }
}

impl Deref for Fleet {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

impl DerefMut for Fleet {
    fn deref_mut(&mut self) -> &mut Members {
        &mut self.members
    }
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// Waits for a condition. `what` is formatted only when the deadline has passed.
#[track_caller]
pub fn eventually(what: impl std::fmt::Display, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < DEADLINE, "waited in vain for {what}");
        sleep(Duration::from_millis(20));
    }
}
