//! What the tests of backups and migrations share: a command that runs beside the test, and the history of a store.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use daymark_client::kv::GetOptions;
use daymark_client::watch::{Update, WatchOptions};
use daymark_client::{Client, ClientError, Config, KeyRange};
use daymark_tests::process::{Program, Server, clear_settings};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

/// Long enough for the largest stores that the tests are run with.
const PATIENCE: Duration = Duration::from_secs(300);

/// The program with these arguments.
pub fn daymark(args: &[&str]) -> Command {
    let mut command = Command::new(Program::daymark().binary);
    clear_settings(&mut command);
    command.args(args);
    command
}

pub fn client(server: &Server) -> Client {
    Client::new(Config::new([server.endpoint()])).expect("a client")
}

pub async fn revision(client: &Client) -> i64 {
    client.kv().get("none").await.expect("read").header.expect("a header").revision
}

/// Whether a store refuses a write because a migration has switched, by the alarm or by the fence.
pub fn is_fenced(error: &ClientError) -> bool {
    ["corrupt cluster", "has moved to another cluster"].iter().any(|words| error.to_string().contains(words))
}

/// Whether it does so for the time of the switch.
pub fn is_frozen(error: &ClientError) -> bool {
    error.to_string().contains("is being moved")
}

/// A process whose output goes to a file. It is killed when dropped.
pub struct Running {
    child: Child,
    log: NamedTempFile,
}

impl Running {
    pub fn start(command: &mut Command) -> Self {
        let log = NamedTempFile::new().expect("a file");
        let output = || File::options().append(true).open(log.path()).expect("the log");
        let child = command.stdin(Stdio::piped()).stdout(output()).stderr(output()).spawn().expect("it runs");
        Self { child, log }
    }

    pub fn said(&self) -> String {
        fs::read_to_string(self.log.path()).expect("the log")
    }

    /// Waits until it has said a text this many times.
    pub async fn says(&mut self, text: &str, times: usize) {
        let begun = Instant::now();
        loop {
            let has_ended = self.child.try_wait().expect("a child").is_some();
            if self.said().matches(text).count() >= times {
                return;
            }
            assert!(!has_ended && begun.elapsed() < PATIENCE, "it has not said {text:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn type_line(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}").expect("it reads");
    }

    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    pub fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_some()
    }

    pub async fn end(&mut self) -> ExitStatus {
        let begun = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return status;
            }
            assert!(begun.elapsed() < PATIENCE, "it does not end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- it said ---\n{}", self.said());
        }
    }
}

/// Runs a command to its end. Returns what it said if it has succeeded, and as an error if not.
pub async fn run(command: &mut Command) -> Result<String, String> {
    let mut running = Running::start(command);
    if running.end().await.success() { Ok(running.said()) } else { Err(running.said()) }
}

/// The number of keys at a revision (0: now), and a digest of their values, revisions, versions and leases.
pub async fn keys(client: &Client, revision: i64) -> (usize, Vec<u8>) {
    let (mut start, mut count, mut hash) = (vec![0], 0, Sha256::new());
    loop {
        let options = GetOptions { revision, limit: 20_000, ..GetOptions::default() };
        let page = client.kv().get_with(KeyRange::From(start.into()), options).await.expect("read");
        page.kvs.iter().for_each(|kv| hash.update(kv.encode_length_delimited_to_vec()));
        count += page.kvs.len();
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => start = [&last.key[..], &[0]].concat(),
            None => return (count, hash.finalize().to_vec()),
        }
    }
}

/// The number of events of these revisions, and a digest of them with their previous values.
pub async fn events(client: &Client, first: i64, last: i64) -> (usize, Vec<u8>) {
    let options = WatchOptions { start_revision: first, prev_kv: true, ..WatchOptions::default() };
    let mut watcher = client.watch().start(KeyRange::All, options).await.expect("a watch");
    let (mut count, mut hash) = (0, Sha256::new());
    while watcher.next_revision() <= last {
        let Some(Update::Events(events)) = watcher.next().await.expect("events") else { continue };
        for event in events.iter().filter(|event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= last)) {
            hash.update(event.encode_length_delimited_to_vec());
            count += 1;
        }
    }
    (count, hash.finalize().to_vec())
}
