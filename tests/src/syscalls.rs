//! Makes the disk of a running member slow or unreadable: `strace` changes its system calls while an [`Injection`]
//! lives.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use crate::{process::Process, skip};

/// A fault in the system calls of a process. It ends when this is dropped.
pub struct Injection(#[expect(dead_code, reason = "only its end matters")] Process);

impl Injection {
    /// Each sync takes that much longer. Nothing after saying that `test` is skipped.
    pub fn slow_syncs(test: &str, pid: u32, delay: Duration) -> Option<Self> {
        let inject = format!("--inject=fsync,fdatasync:delay_enter={}ms", delay.as_millis());
        Self::attach(test, pid, &["--trace=fsync,fdatasync", &inject])
    }

    /// Each read of a data file takes that much longer. Nothing after saying that `test` is skipped.
    pub fn slow_reads(test: &str, pid: u32, delay: Duration) -> Option<Self> {
        Self::attach(test, pid, &["--trace=pread64", &format!("--inject=pread64:delay_enter={}ms", delay.as_millis())])
    }

    /// Each read of `file` fails with `EIO`. Nothing after saying that `test` is skipped.
    pub fn unreadable(test: &str, pid: u32, file: &Path) -> Option<Self> {
        let only = format!("--trace-path={}", file.display());
        Self::attach(test, pid, &[&only, "--trace=pread64", "--inject=pread64:error=EIO"])
    }

    fn attach(test: &str, pid: u32, arguments: &[&str]) -> Option<Self> {
        let mut strace = Command::new("strace");
        strace.args(["--follow-forks", "--output=/dev/null", &format!("--attach={pid}")]).args(arguments);
        let Ok(mut strace) = strace.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().map(Process) else {
            skip::missing_tool(test, "strace", "run ./test.sh --system, which installs it");
            return None;
        };
        let mut lines = BufReader::new(strace.0.stderr.take().expect("piped")).lines();
        let first = lines.next().and_then(Result::ok).unwrap_or_default();
        if !first.contains(" attached") {
            skip::unable(test, &format!("strace cannot attach: {first}"));
            return None;
        }
        // It reports each new thread, and must not block on that.
        std::thread::spawn(move || lines.count());
        Some(Self(strace))
    }
}
