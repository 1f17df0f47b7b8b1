//! Running `daymark` commands: [`daymark`] prepares one, [`Run`] runs it to its end, and [`Running`] runs it in the
//! background.

use std::{
    fs::{self, File},
    io::{Read, Write},
    process::{Child, Command, ExitStatus, Output, Stdio},
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::{
    process::{Process, Program, clear_settings},
    wait::Deadline,
};

/// Long enough for the largest stores that the tests are run with.
const COMMAND_MAX: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(5);

/// The program under test with these arguments. It inherits no settings from the test's environment.
pub fn daymark(arguments: &[&str]) -> Command {
    let mut command = Program::daymark().command();
    clear_settings(&mut command);
    command.args(arguments);
    command
}

/// Runs a command to its end. The test fails if the command hangs, or prints something that is not UTF-8.
pub trait Run {
    /// Runs it without input.
    fn run(&mut self) -> Outcome;

    /// Runs it with `input` on a pipe.
    fn run_with_input(&mut self, input: &[u8]) -> Outcome;
}

impl Run for Command {
    fn run(&mut self) -> Outcome {
        output_within(self.stdin(Stdio::null()), &[], COMMAND_MAX).into()
    }

    fn run_with_input(&mut self, input: &[u8]) -> Outcome {
        output_within(self.stdin(Stdio::piped()), input, COMMAND_MAX).into()
    }
}

/// Like [`Command::output`], but kills the process and panics after `limit`. If its input is a pipe, that gets `input`.
pub(crate) fn output_within(command: &mut Command, input: &[u8], limit: Duration) -> Output {
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut process = Process(child.unwrap_or_else(|error| panic!("start {command:?}: {error}")));
    let stdout = collect(process.0.stdout.take().expect("piped"));
    let stderr = collect(process.0.stderr.take().expect("piped"));
    if let Some(mut pipe) = process.0.stdin.take() {
        // A command that does not read its input may close it early.
        let _ = pipe.write_all(input);
    }
    let deadline = Deadline::after(limit).every(POLL);
    loop {
        if let Some(status) = process.0.try_wait().expect("wait for the command") {
            let [stdout, stderr] = [stdout, stderr].map(|bytes| bytes.join().expect("the collector does not panic"));
            return Output { status, stdout, stderr };
        }
        deadline.tick(|| format!("{command:?} ends"));
    }
}

/// Reads a pipe to its end on another thread.
pub(crate) fn collect(mut from: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        bytes
    })
}

/// How a command has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Exit code; `None` when a signal ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl From<Output> for Outcome {
    fn from(output: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
        Self { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }
}

impl Outcome {
    /// Its standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Whether it has printed these words, however the lines are broken.
    pub fn says(&self, words: &str) -> bool {
        [&self.stdout, &self.stderr]
            .iter()
            .any(|text| text.split_whitespace().collect::<Vec<_>>().join(" ").contains(words))
    }

    /// Asserts the exit code, and that it has printed all of these phrases.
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

/// A process whose output goes to a file. It is killed when dropped.
pub struct Running {
    child: Child,
    log: NamedTempFile,
}

impl Running {
    /// Starts the command, with a pipe as its input.
    pub fn start(command: &mut Command) -> Self {
        let log = NamedTempFile::new().expect("a file");
        let output = || File::options().append(true).open(log.path()).expect("the log");
        let child = command.stdin(Stdio::piped()).stdout(output()).stderr(output()).spawn().expect("it runs");
        Self { child, log }
    }

    /// Its standard output and standard error so far.
    pub fn said(&self) -> String {
        fs::read_to_string(self.log.path()).expect("the log")
    }

    /// Waits until it has said a text this many times.
    pub async fn says(&mut self, text: &str, times: usize) {
        let deadline = Deadline::after(COMMAND_MAX).every(2 * POLL);
        loop {
            let has_ended = self.child.try_wait().expect("a child").is_some();
            if self.said().matches(text).count() >= times {
                return;
            }
            assert!(!has_ended, "it has ended without saying {text:?}");
            deadline.tick_async(|| text).await;
        }
    }

    /// Writes a line to its input.
    pub fn type_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}").expect("it reads");
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_some()
    }

    /// Waits until the process exits.
    pub async fn end(&mut self) -> ExitStatus {
        let deadline = Deadline::after(COMMAND_MAX).every(2 * POLL);
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return status;
            }
            deadline.tick_async(|| "the command ends").await;
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("--- it said ---\n{}", self.said());
        }
    }
}
