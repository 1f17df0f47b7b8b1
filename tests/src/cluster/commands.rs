//! Running `daymark` commands and etcdctl against the members of a [`Cluster`].

use std::{process::Command, time::Duration};

use serde_json::Value;

use super::Cluster;
use crate::{
    command::{Outcome, Run, daymark},
    ctl::Etcdctl,
    wait::{CONDITION_MAX, Deadline, WAIT_MAX},
};

/// The time between two attempts that each start a process.
pub(super) const COMMAND_INTERVAL: Duration = Duration::from_millis(200);

impl Cluster {
    /// The arguments of a command at one member. The words of `line` are separated by spaces.
    pub fn arguments<'a>(&'a self, place: usize, line: &'a str) -> Vec<&'a str> {
        let connection = self.command_flags.iter().map(String::as_str);
        ["--endpoints", &self[place].client].into_iter().chain(connection).chain(line.split(' ')).collect()
    }

    /// A `daymark` command that connects to one member.
    pub fn command(&self, place: usize, line: &str) -> Command {
        daymark(&self.arguments(place, line))
    }

    /// Runs a `daymark` command at one member.
    pub fn ask(&self, place: usize, line: &str) -> Outcome {
        self.command(place, line).run()
    }

    /// Repeats a command until its outcome is the wanted one.
    #[track_caller]
    pub fn until(&self, place: usize, line: &str, is_wanted: impl Fn(&Outcome) -> bool) -> Outcome {
        let deadline = Deadline::after(CONDITION_MAX).every(COMMAND_INTERVAL);
        loop {
            let outcome = self.ask(place, line);
            if is_wanted(&outcome) {
                return outcome;
            }
            deadline.tick(|| format!("another outcome of `{line}` than\n{}{}", outcome.stdout, outcome.stderr));
        }
    }

    /// Repeats `daymark status` until it says these words, and prints its output.
    pub fn status_until(&self, place: usize, words: &str) -> Outcome {
        let status = self.until(place, "status", |status| status.says(words));
        println!("$ daymark status --endpoints {}\n{}", self[place].client, status.stdout);
        status
    }

    /// The place of the leader, according to `daymark status` at the first member.
    pub fn reported_leader(&self) -> usize {
        let status = self.until(0, "status -w json", |status| status.json()["leader"].is_string()).json();
        (0..self.size()).find(|place| status["leader"] == *self.name(*place)).expect("one of them")
    }

    /// Replaces the data of a member that does not run, with `snapshot restore FILE` or `backup restore` in `arguments`.
    #[track_caller]
    pub fn restore(&self, place: usize, arguments: &[&str]) {
        if self[place].data_dir.exists() {
            self.wipe(place);
        }
        let mut command = daymark(arguments);
        command.args(["--name", self.name(place), "--data-dir"]).arg(self.data_dir(place));
        command.args(["--initial-advertise-peer-urls", &self.peer_url(place)]);
        command.args(["--initial-cluster", self[place].initial_cluster.as_ref().expect("initial members")]);
        command.run().expect(0, &[]);
    }

    /// Runs etcdctl against some members, once.
    pub fn ctl(&self, ctl: &Etcdctl, members: &[usize], line: &str) -> Outcome {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        ctl.run(&self.endpoints_of(members), &args, "")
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
        let deadline = Deadline::after(WAIT_MAX);
        loop {
            let answer = self.ctl(ctl, asked, line);
            if answer.code == Some(0) {
                break;
            }
            let passes = may_pass.iter().any(|text| answer.stderr.contains(text));
            assert!(passes, "{line}: {}", answer.stderr);
            deadline.tick(|| format!("{line}: {}", answer.stderr));
        }
        // Whoever joins asks any one of them who takes part, and believes at once that a member has started before. A
        // read through each waits until it knows who was removed.
        if line.starts_with("member add") {
            for place in asked {
                self.ctl(ctl, &[*place], "member list");
            }
        }
    }

    /// Status of each of these members, as `endpoint status` shows them; those that do not answer are left out.
    pub fn ctl_status(&self, ctl: &Etcdctl, members: &[usize]) -> Vec<(usize, Value)> {
        let one = |place: &usize| {
            let answer = self.ctl(ctl, &[*place], "endpoint status -w json");
            let status: Value = serde_json::from_str(&answer.stdout).ok()?;
            Some((*place, status.get(0)?.get("Status")?.clone()))
        };
        members.iter().filter_map(one).collect()
    }

    /// Waits until these members know one and the same leader among them; its place.
    pub fn ctl_leader(&self, ctl: &Etcdctl, members: &[usize]) -> usize {
        let deadline = Deadline::after(WAIT_MAX);
        loop {
            let status = self.ctl_status(ctl, members);
            let leaders: Vec<u64> = status.iter().filter_map(|(_, status)| status["leader"].as_u64()).collect();
            let agreed = leaders.len() == members.len() && leaders.iter().all(|id| *id == leaders[0]);
            let is_leader =
                |status: &&(usize, Value)| status.1["header"]["member_id"].as_u64() == leaders.first().copied();
            if let (true, Some((place, _))) = (agreed, status.iter().find(is_leader)) {
                return *place;
            }
            deadline.tick(|| format!("a common leader in {status:?}"));
        }
    }

    /// Its id as it says itself.
    pub fn member_id(&self, ctl: &Etcdctl, place: usize) -> u64 {
        let status = self.ctl_status(ctl, &[place]);
        status.first().and_then(|(_, status)| status["header"]["member_id"].as_u64()).expect("it answers")
    }
}
