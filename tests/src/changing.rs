//! Clusters of real processes: founded together, members killed, restarted, added and removed. Knows etcd's flags and
//! how to ask members who they are, nothing of what goes wrong between them.

use std::{
    ops::{Deref, DerefMut},
    process::ExitStatus,
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::Value;

use crate::{
    cluster::{Members, POLL, WAIT_MAX, free_url, url},
    ctl::{Answer, Etcdctl},
    ports,
    process::Program,
};

/// Waits for something that takes its time.
///
/// # Panics
/// When it does not happen within a minute.
pub fn eventually(what: &str, mut check: impl FnMut() -> bool) {
    let started = Instant::now();
    while !check() {
        assert!(started.elapsed() < WAIT_MAX, "{what} did not happen");
        thread::sleep(POLL);
    }
}

/// A cluster under test. Its members are numbered in the order of their creation; those that were removed keep their
/// number.
///
/// For tests without a runtime: where a method has the name of one of [`Members`], it blocks, or asks with etcdctl.
pub struct Cluster {
    members: Members,
}

impl Cluster {
    /// Starts that many founders and waits until all are healthy.
    pub fn start(program: &Program, count: usize, extra: &[&str]) -> Self {
        let mut cluster = Self::prepare(program, count, extra);
        cluster.start_all();
        cluster
    }

    /// The same, not started yet.
    pub fn prepare(program: &Program, count: usize, extra: &[&str]) -> Self {
        let ports: Vec<_> = (0..count).map(|_| (ports::free(), ports::free())).collect();
        Self::prepare_on(program, &ports, extra)
    }

    /// The same on given ports: client and peer port of each member.
    pub fn prepare_on(program: &Program, ports: &[(u16, u16)], extra: &[&str]) -> Self {
        let mut cluster = Self { members: Members::new(program, extra) };
        cluster.set_token("etcd-cluster");
        for ports in ports {
            cluster.prepare_member(*ports, "new");
        }
        cluster.found();
        cluster
    }

    fn prepare_member(&mut self, (client_port, peer_port): (u16, u16), state: &str) -> usize {
        let number = self.size();
        let is_secure = self.extra.iter().any(|flag| flag == "--peer-cert-file" || flag == "--peer-auto-tls");
        let peer = url(if is_secure { "https" } else { "http" }, peer_port);
        self.add(&format!("m{number}"), url("http", client_port), peer).state = Some(state.into());
        number
    }

    /// Starts all members that do not run, at the same time, and waits until they are healthy.
    pub fn start_all(&mut self) {
        let resting: Vec<_> = (0..self.size()).filter(|number| !self.is_started(*number)).collect();
        resting.iter().for_each(|number| self.spawn(*number));
        resting.iter().for_each(|number| self.wait_healthy(*number));
    }

    /// A member more, not started: its number. Who else is in the cluster by now is what it is to name.
    pub fn prepare_joiner(&mut self, others: &[usize]) -> usize {
        let number = self.prepare_member((ports::free(), ports::free()), "existing");
        self[number].initial_cluster = Some(self.initial_cluster(&[others, &[number]].concat()));
        number
    }

    /// Gives a member that does not run other founding flags: `--initial-cluster` and its state.
    pub fn found_anew(&mut self, number: usize, initial_cluster: &str, state: &str) {
        self[number].initial_cluster = Some(initial_cluster.to_owned()).filter(|members| !members.is_empty());
        self[number].state = Some(state.into());
    }

    /// Another `--initial-cluster-token` for members that are started from now on.
    pub fn set_token(&mut self, token: &str) {
        self.token = Some(token.into());
    }

    /// It listens for peers with TLS from the next start on: the new peer URL.
    pub fn secure_peer(&mut self, number: usize) -> String {
        self[number].peer = self[number].peer.replace("http://", "https://");
        self.peer_url(number)
    }

    /// Another address for peers, from the next start on: the new peer URL.
    pub fn move_peer(&mut self, number: usize) -> String {
        let (scheme, _) = self[number].peer.split_once("://").expect("a URL");
        self[number].peer = free_url(scheme);
        self.peer_url(number)
    }

    /// Other flags for members that are started from now on.
    pub fn set_extra(&mut self, extra: &[&str]) {
        self.extra = extra.iter().map(ToString::to_string).collect();
    }

    /// Another program for members that are started from now on.
    pub fn set_program(&mut self, program: &Program) {
        self.program = program.clone();
    }

    /// Starts a member and waits until it is healthy; how long that took.
    pub fn restart(&mut self, number: usize) -> Duration {
        let started = Instant::now();
        self.spawn(number);
        self.wait_healthy(number);
        started.elapsed()
    }

    /// Waits until a member answers linearizable reads.
    pub fn wait_healthy(&mut self, number: usize) {
        self.block_until_healthy(number);
    }

    /// Whether its process is there.
    pub fn runs(&mut self, number: usize) -> bool {
        self.is_running(number)
    }

    /// The process of a member that runs.
    pub fn pid(&self, number: usize) -> u32 {
        self.members.pid(number).expect("it runs")
    }

    /// Sends SIGTERM and waits for the end.
    pub fn terminate(&mut self, number: usize) -> ExitStatus {
        self.stop(number, Signal::TERM)
    }

    /// Ends a member as `daymark restart` does: if it leads, `heir` takes over first, and all members learn of that.
    /// Leaders of 0.3.0 and before stop to answer as soon as they have handed over, so a write that another member
    /// forwards in that moment fails.
    pub fn retire(&mut self, ctl: &Etcdctl, number: usize, heir: usize) {
        let all: Vec<_> = (0..self.size()).collect();
        if self.wait_leader(ctl, &all) == number {
            let moved = self.ctl(ctl, &[number], &format!("move-leader {:x}", self.member_id(ctl, heir)));
            assert_eq!(moved.code, Some(0), "{}", moved.stderr);
            self.wait_leader(ctl, &all);
        }
        self.terminate(number);
    }

    /// `host:port` of several members for clients, as a comma list.
    pub fn endpoints(&self, members: &[usize]) -> String {
        members.iter().map(|number| self.endpoint(*number)).collect::<Vec<_>>().join(",")
    }

    /// Waits until the log of a member has a line with all of these words.
    pub fn wait_logged(&self, number: usize, words: &[&str]) {
        let has_line = |log: &str| log.lines().any(|line| words.iter().all(|word| line.contains(word)));
        eventually(&format!("a line with {words:?} of member {number}"), || has_line(&self.log(number)));
    }

    /// Runs etcdctl against some members, once.
    pub fn ctl(&self, ctl: &Etcdctl, members: &[usize], line: &str) -> Answer {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        ctl.run(&self.endpoints(members), &args, "")
    }

    /// The same with an answer in JSON. Panics with what etcdctl said if it fails.
    pub fn ctl_json(&self, ctl: &Etcdctl, members: &[usize], line: &str) -> Value {
        let answer = self.ctl(ctl, members, &format!("{line} -w json"));
        assert_eq!(answer.code, Some(0), "etcdctl {line}: {}", answer.stderr);
        serde_json::from_str(&answer.stdout).unwrap_or_else(|e| panic!("etcdctl {line}: {e}: {}", answer.stdout))
    }

    /// Runs a change of members, as soon as the cluster no longer says that its members have not been up for long
    /// enough.
    ///
    /// # Panics
    /// When it fails for another reason, or is refused for too long.
    pub fn change(&self, ctl: &Etcdctl, asked: &[usize], line: &str) {
        let may_pass = ["unhealthy cluster", "in sync with leader", "not enough started"];
        let started = Instant::now();
        loop {
            let answer = self.ctl(ctl, asked, line);
            if answer.code == Some(0) {
                break;
            }
            let passes = may_pass.iter().any(|text| answer.stderr.contains(text));
            assert!(passes && started.elapsed() < WAIT_MAX, "{line}: {}", answer.stderr);
            thread::sleep(POLL);
        }
        // Whoever joins asks any one of them who takes part, and believes at once that a member has started before. A
        // read through each waits until it knows who was removed.
        if line.starts_with("member add") {
            for number in asked {
                self.ctl(ctl, &[*number], "member list");
            }
        }
    }

    /// Status of each of these members, as `endpoint status` shows them; those that do not answer are left out.
    pub fn status(&self, ctl: &Etcdctl, members: &[usize]) -> Vec<(usize, Value)> {
        let one = |number: &usize| {
            let answer = self.ctl(ctl, &[*number], "endpoint status -w json");
            let status: Value = serde_json::from_str(&answer.stdout).ok()?;
            Some((*number, status.get(0)?.get("Status")?.clone()))
        };
        members.iter().filter_map(one).collect()
    }

    /// Waits until these members know one and the same leader among them; its number.
    pub fn wait_leader(&self, ctl: &Etcdctl, members: &[usize]) -> usize {
        let started = Instant::now();
        loop {
            let status = self.status(ctl, members);
            let leaders: Vec<u64> = status.iter().filter_map(|(_, status)| status["leader"].as_u64()).collect();
            let agreed = leaders.len() == members.len() && leaders.iter().all(|id| *id == leaders[0]);
            let is_leader =
                |status: &&(usize, Value)| status.1["header"]["member_id"].as_u64() == leaders.first().copied();
            if let (true, Some((number, _))) = (agreed, status.iter().find(is_leader)) {
                return *number;
            }
            assert!(started.elapsed() < WAIT_MAX, "no leader: {status:?}\n{}", self.log_tail(members[0]));
            thread::sleep(POLL);
        }
    }

    /// Its id as it says itself.
    pub fn member_id(&self, ctl: &Etcdctl, number: usize) -> u64 {
        let status = self.status(ctl, &[number]);
        status.first().and_then(|(_, status)| status["header"]["member_id"].as_u64()).expect("it answers")
    }
}

impl Deref for Cluster {
    type Target = Members;

    fn deref(&self) -> &Members {
        &self.members
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Members {
        &mut self.members
    }
}
