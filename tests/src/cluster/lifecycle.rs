//! Starting, pausing and stopping the members of a [`Cluster`], and waiting until they are healthy.

use std::{
    fs::OpenOptions,
    process::{Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{Cluster, Probe};
use crate::{
    command::Run,
    process::{Ended, Process, STOP_MAX, clear_settings, is_healthy, run_to_end},
    wait::{CONDITION_MAX, Deadline, WAIT_MAX},
};

impl Cluster {
    /// Starts a member that does not run; does not wait for it.
    pub fn spawn(&mut self, place: usize) {
        assert!(!self.is_started(place), "member {place} still runs");
        let log = OpenOptions::new().create(true).append(true).open(self.log_path(place)).expect("open the log");
        let child = self.server_command(place).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let child = child.unwrap_or_else(|e| panic!("start {}: {e}", self.program.binary.display()));
        self[place].process = Some(Process(child));
        self[place].is_paused = false;
    }

    /// Starts a member that does not run, and waits until it is healthy. Returns how long that took.
    pub fn start(&mut self, place: usize) -> Duration {
        let started = Instant::now();
        self.spawn(place);
        self.wait_healthy(place);
        let took = started.elapsed();
        self.register_with_links(place);
        took
    }

    /// Starts all members that do not run, at the same time, and waits until they are healthy.
    pub fn start_all(&mut self) {
        let stopped: Vec<_> = (0..self.size()).filter(|place| !self.is_started(*place)).collect();
        stopped.iter().for_each(|place| self.spawn(*place));
        for place in stopped {
            self.wait_healthy(place);
            self.register_with_links(place);
        }
    }

    /// Kills a member if it runs, starts it, and waits until it is healthy.
    pub fn restart(&mut self, place: usize) {
        self.kill(place);
        self.start(place);
    }

    /// Like [`restart`](Self::restart), but lets the test's other tasks run.
    pub async fn restart_async(&mut self, place: usize) {
        self.kill(place);
        self.spawn(place);
        self.wait_healthy_async(place, WAIT_MAX).await;
    }

    /// Starts a member that refuses to run.
    pub fn refuse(&mut self, place: usize) -> Ended {
        run_to_end(&mut self.server_command(place), WAIT_MAX)
    }

    fn server_command(&self, place: usize) -> Command {
        let mut command = self.program.command();
        clear_settings(&mut command);
        command.args(self.flags(place));
        command
    }

    /// Whether it was started and has been neither killed nor waited for since. It may have ended by itself.
    pub fn is_started(&self, place: usize) -> bool {
        self[place].process.is_some()
    }

    /// Whether the process is there.
    pub fn is_running(&mut self, place: usize) -> bool {
        self.is_started(place) && self.ended(place).is_none()
    }

    /// Whether the process runs and is not paused.
    pub fn is_awake(&self, place: usize) -> bool {
        self.is_started(place) && !self[place].is_paused
    }

    /// The process id of a member that runs.
    pub fn pid(&self, place: usize) -> u32 {
        self[place].process.as_ref().expect("a running member").0.id()
    }

    fn ended(&mut self, place: usize) -> Option<ExitStatus> {
        self[place].process.as_mut().expect("a running member").0.try_wait().expect("wait for the server")
    }

    /// Panics when a member that was started has ended by itself.
    pub fn assert_alive(&mut self, place: usize) {
        let ended = self.ended(place);
        assert!(ended.is_none(), "member {place} ended by itself with {ended:?}:\n{}", self.log_tail(place));
    }

    /// Whether it answers linearizable reads.
    pub fn is_healthy(&self, place: usize) -> bool {
        self.health_check(place)()
    }

    /// One health check, which may run on another thread.
    fn health_check(&self, place: usize) -> impl FnOnce() -> bool + use<> {
        let port = self.client_port(place);
        let command = (self.probe == Probe::Command).then(|| self.command(place, "health"));
        move || command.map_or_else(|| is_healthy(port), |mut command| command.run().code == Some(0))
    }

    /// Waits until a member is healthy. Panics if it ends instead.
    pub fn wait_healthy(&mut self, place: usize) {
        let deadline = match self.probe {
            Probe::Http => Deadline::after(WAIT_MAX),
            Probe::Command => Deadline::after(CONDITION_MAX).every(super::commands::COMMAND_INTERVAL),
        };
        while !self.is_healthy(place) {
            self.assert_alive(place);
            deadline.tick(|| format!("member {place} is healthy"));
        }
    }

    /// Waits until every member is healthy.
    pub fn wait_all_healthy(&mut self) {
        (0..self.size()).for_each(|place| self.wait_healthy(place));
    }

    /// Like [`wait_healthy`](Self::wait_healthy), but lets the test's other tasks run. Returns how long it took, and
    /// panics after `limit`.
    pub async fn wait_healthy_async(&mut self, place: usize, limit: Duration) -> Duration {
        let deadline = Deadline::after(limit);
        while !tokio::task::spawn_blocking(self.health_check(place)).await.expect("it does not panic") {
            self.assert_alive(place);
            deadline.tick_async(|| format!("member {place} is healthy")).await;
        }
        deadline.elapsed()
    }

    /// Sends a signal to a member that runs.
    pub fn signal(&self, place: usize, signal: Signal) {
        self[place].process.as_ref().expect("a running member").signal(signal);
    }

    /// Stops the process' clock.
    pub fn pause(&mut self, place: usize) {
        self.signal(place, Signal::STOP);
        self[place].is_paused = true;
    }

    /// Lets it go on.
    pub fn resume(&mut self, place: usize) {
        self.signal(place, Signal::CONT);
        self[place].is_paused = false;
    }

    /// Ends a member at once, as a crash would.
    pub fn kill(&mut self, place: usize) {
        self[place].process = None;
    }

    /// Sends a signal and blocks until the member has ended.
    pub fn stop(&mut self, place: usize, signal: Signal) -> ExitStatus {
        self.signal(place, signal);
        self.wait_end(place)
    }

    /// Sends SIGTERM and waits for the end.
    pub fn terminate(&mut self, place: usize) -> ExitStatus {
        self.stop(place, Signal::TERM)
    }

    /// Like [`terminate`](Self::terminate), but lets the test's other tasks run.
    pub async fn terminate_async(&mut self, place: usize) {
        self.signal(place, Signal::TERM);
        let deadline = Deadline::after(STOP_MAX).every(Duration::from_millis(1));
        while self.reap(place).is_none() {
            deadline.tick_async(|| format!("member {place} ends")).await;
        }
    }

    /// Waits until the process of a member ends by itself.
    pub fn wait_end(&mut self, place: usize) -> ExitStatus {
        let deadline = Deadline::after(WAIT_MAX);
        loop {
            if let Some(status) = self.reap(place) {
                return status;
            }
            deadline.tick(|| format!("member {place} ends"));
        }
    }

    /// Forgets the process if it has ended, and tells how it did.
    fn reap(&mut self, place: usize) -> Option<ExitStatus> {
        let status = self.ended(place)?;
        self[place].process = None;
        Some(status)
    }
}
