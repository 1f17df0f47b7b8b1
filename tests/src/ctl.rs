//! Running etcdctl: one command to its end, or a watch in the background; and what of an answer may differ between two
//! servers that agree (ids, terms, sizes, durations).

use std::{
    io::{BufRead, BufReader, Write},
    path::PathBuf,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::Duration,
};

use crate::{
    command::{Outcome, collect, output_within},
    process::clear_settings,
};

/// Longer than etcdctl's own limit of 5 s a command, which some commands do not have.
const COMMAND_MAX: Duration = Duration::from_secs(60);

/// One installed etcdctl.
#[derive(Clone, Debug)]
pub struct Etcdctl {
    /// Where it is.
    pub binary: PathBuf,
    /// Its version, for messages.
    pub version: &'static str,
}

impl Etcdctl {
    /// Runs one command to its end.
    ///
    /// # Panics
    /// When it does not end within a minute.
    pub fn run(&self, endpoint: &str, args: &[String], stdin: &str) -> Outcome {
        let output = output_within(&mut self.command(endpoint, args), stdin.as_bytes(), COMMAND_MAX);
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Outcome { code: output.status.code(), stdout, stderr }
    }

    /// Starts a command that runs until it is stopped.
    pub fn start(&self, endpoint: &str, args: &[String]) -> Background {
        let child = self.command(endpoint, args).spawn();
        let mut child = child.unwrap_or_else(|e| panic!("start {}: {e}", self.binary.display()));
        let lines = Arc::new(Mutex::new(String::new()));
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let stderr = collect(child.stderr.take().expect("piped"));
        let sink = Arc::clone(&lines);
        let reader = thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let mut lines = sink.lock().expect("no panic while held");
                lines.push_str(&line);
                lines.push('\n');
            }
        });
        Background { input: child.stdin.take(), child, lines, reader: Some(reader), stderr: Some(stderr) }
    }

    fn command(&self, endpoint: &str, args: &[String]) -> Command {
        let mut command = Command::new(&self.binary);
        clear_settings(&mut command);
        command.env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoint}")).args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// A command that runs until it is stopped; killed when dropped.
pub struct Background {
    child: Child,
    input: Option<ChildStdin>,
    lines: Arc<Mutex<String>>,
    reader: Option<JoinHandle<()>>,
    stderr: Option<JoinHandle<Vec<u8>>>,
}

impl Background {
    /// Types a line.
    pub fn say(&mut self, line: &str) {
        let input = self.input.as_mut().expect("open until stopped");
        writeln!(input, "{line}").expect("the command still reads");
    }

    /// Whether this is in what it has printed so far, in whole lines.
    pub fn has_said(&self, text: &str) -> bool {
        self.lines.lock().expect("no panic while held").contains(text)
    }

    /// What it has printed to standard output so far, in whole lines.
    pub fn printed(&self) -> String {
        self.lines.lock().expect("no panic while held").clone()
    }

    /// Whether it has ended by itself.
    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("wait for etcdctl").is_some()
    }

    /// Ends it at once. The answer has an exit code only if it had ended by itself.
    pub fn stop(mut self) -> Outcome {
        let code = self.child.try_wait().expect("wait for etcdctl").and_then(|status| status.code());
        let _ = self.child.kill();
        let _ = self.child.wait();
        self.reader.take().expect("joined once").join().expect("the reader ends with the output");
        let stdout = std::mem::take(&mut *self.lines.lock().expect("no panic while held"));
        Outcome { code, stdout, stderr: text(self.stderr.take().expect("joined once")) }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn text(handle: JoinHandle<Vec<u8>>) -> String {
    String::from_utf8_lossy(&handle.join().expect("the collector does not panic")).into_owned()
}
