//! Reads the CPU time, memory and disk traffic of a process from Linux's `/proc`. A benchmark reads the [`Usage`] of the
//! servers (`--pid`) and of itself before and after a run, and takes a [`Sample`] of the servers each second.

use std::{
    collections::HashMap,
    fs, io,
    mem::MaybeUninit,
    os::unix::process::ExitStatusExt,
    process::{Child, ExitStatus},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

/// Clock ticks per second in /proc/PID/stat: 100 on every Linux, whatever the kernel's own tick.
const TICKS_PER_SECOND: f64 = 100.0;
/// The unit of the disk traffic that `wait4` reports, whatever the disk's own block size.
const BLOCK_BYTES: u64 = 512;

/// What a process has used since it began.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// CPU time in user mode.
    pub user_seconds: f64,
    /// CPU time in the kernel.
    pub system_seconds: f64,
    /// The current resident memory (RSS).
    pub resident_bytes: u64,
    /// Largest resident memory since the process began.
    pub resident_bytes_peak: u64,
    /// The resident memory without mapped files, which the kernel can evict.
    pub anonymous_bytes: u64,
    /// Bytes that the process wrote to disk; 0 if there is no permission to read this.
    pub written_bytes: u64,
    /// Bytes that it read from disk, and not from the page cache.
    pub read_bytes: u64,
    /// How often a thread gave up its processor to wait. Threads that have ended are not included.
    pub voluntary_switches: u64,
}

impl Usage {
    /// Reads the usage of process `pid`.
    pub fn of(pid: u32) -> Result<Self> {
        Self::read(&pid.to_string()).with_context(|| format!("cannot read the usage of process {pid}"))
    }

    /// Reads the usage of each of `pids`. Refuses a repeated one, which a sum would count twice.
    pub fn of_each(pids: &[u32]) -> Result<Vec<Self>> {
        let read = |(at, pid): (usize, &u32)| {
            ensure!(!pids[..at].contains(pid), "process {pid} is named twice");
            Self::of(*pid)
        };
        pids.iter().enumerate().map(read).collect()
    }

    /// Reads the usage of this process.
    pub fn of_self() -> Result<Self> {
        Self::read("self").context("cannot read the usage of this process")
    }

    /// If `child` has exited, reaps it and returns its status, CPU time and disk writes. It must not be used after that.
    /// Only root can read the disk traffic of a process that has exited from `/proc`.
    pub(crate) fn of_exited(child: &mut Child) -> io::Result<Option<(ExitStatus, Self)>> {
        let mut status = 0;
        let mut usage = MaybeUninit::<libc::rusage>::uninit();
        // SAFETY: both pointers have room for their results.
        match unsafe { libc::wait4(child.id().cast_signed(), &raw mut status, libc::WNOHANG, usage.as_mut_ptr()) } {
            -1 => return Err(io::Error::last_os_error()),
            0 => return Ok(None),
            _ => {}
        }
        // SAFETY: `wait4` fills it when it returns a process.
        let usage = unsafe { usage.assume_init() };
        let seconds = |time: libc::timeval| time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
        let usage = Self {
            user_seconds: seconds(usage.ru_utime),
            system_seconds: seconds(usage.ru_stime),
            written_bytes: usage.ru_oublock as u64 * BLOCK_BYTES,
            ..Self::default()
        };
        Ok(Some((ExitStatus::from_raw(status), usage)))
    }

    fn read(pid: &str) -> Result<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let (user_seconds, system_seconds) = cpu_seconds(&stat).context("unknown form of /proc stat")?;
        let mut voluntary_switches = 0;
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            // A thread may end after it was listed.
            if let Ok(status) = fs::read_to_string(task?.path().join("status")) {
                voluntary_switches += number(&status, "voluntary_ctxt_switches").unwrap_or(0);
            }
        }
        // The I/O of another user's process cannot be read, but everything else can.
        let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        Ok(Self {
            written_bytes: number(&io, "write_bytes").unwrap_or(0),
            read_bytes: number(&io, "read_bytes").unwrap_or(0),
            user_seconds,
            system_seconds,
            resident_bytes: number(&status, "VmRSS").context("no VmRSS")? * 1024,
            resident_bytes_peak: number(&status, "VmHWM").context("no VmHWM")? * 1024,
            anonymous_bytes: number(&status, "RssAnon").unwrap_or(0) * 1024,
            voluntary_switches,
        })
    }

    pub fn cpu_seconds(&self) -> f64 {
        self.user_seconds + self.system_seconds
    }
}

/// Whether this user may read the disk traffic of process `pid`. Otherwise its [`Usage`] has none.
pub fn shows_disk_traffic(pid: u32) -> bool {
    fs::read(format!("/proc/{pid}/io")).is_ok()
}

/// The usage of all servers together at one moment of a run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Sample {
    /// The time of the sample, since the start of the run.
    pub at_seconds: f64,
    /// User and system CPU time since the processes began.
    pub cpu_seconds: f64,
    /// The current resident memory (RSS).
    pub resident_bytes: u64,
    /// Bytes written to disk since the processes began.
    pub written_bytes: u64,
}

impl Sample {
    /// Sums the usage of the servers. `at` is the time since the start of the run.
    pub fn sum(servers: &[Usage], at: Duration) -> Self {
        let mut sample = Self { at_seconds: at.as_secs_f64(), ..Self::default() };
        for usage in servers {
            sample.cpu_seconds += usage.cpu_seconds();
            sample.resident_bytes += usage.resident_bytes;
            sample.written_bytes += usage.written_bytes;
        }
        sample
    }
}

/// For each thread of this process that sends a load or receives events: the seconds in which it was running or waiting
/// for a core. The rest of the time it has waited for the servers.
pub fn busy_seconds_by_thread() -> HashMap<u32, f64> {
    let busy_seconds = |thread: fs::DirEntry| {
        let name = fs::read_to_string(thread.path().join("comm")).ok()?;
        let times = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let nanos: u64 = times.split(' ').take(2).filter_map(|nanos| nanos.parse::<u64>().ok()).sum();
        let is_of_load = name.starts_with("load") || name.starts_with("watchers");
        is_of_load.then_some((thread.file_name().to_str()?.parse().ok()?, nanos as f64 / 1e9))
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(busy_seconds).collect()
}

/// User and system time in a line of /proc/PID/stat. The command in it may hold spaces and parentheses.
fn cpu_seconds(stat: &str) -> Option<(f64, f64)> {
    let (_, after_command) = stat.rsplit_once(')')?;
    // Fields 14 and 15 of the line; the one after the command is field 3.
    let mut fields = after_command.split_ascii_whitespace().skip(11);
    let mut seconds = || Some(fields.next()?.parse::<u64>().ok()? as f64 / TICKS_PER_SECOND);
    Some((seconds()?, seconds()?))
}

/// The number in the line `name:   number ...`.
pub fn number(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_found_behind_any_command() {
        let stat = "812 (a b) c) S 1 812 812 0 -1 4194560 45 0 3 0 250 75 0 0 20 0 12 0 5300 1 2 3";
        assert_eq!(cpu_seconds(stat), Some((2.5, 0.75)));
        assert_eq!(cpu_seconds("812 (etcd) S 1 812"), None);
    }

    #[test]
    fn numbers_are_found_by_their_whole_name() {
        let status = "Name:\tetcd\nVmHWM:\t  20480 kB\nVmRSS:\t 10240 kB\nvoluntary_ctxt_switches:\t77\nnonvoluntary_ctxt_switches:\t5\n";
        assert_eq!(number(status, "VmRSS"), Some(10_240));
        assert_eq!(number(status, "voluntary_ctxt_switches"), Some(77));
        assert_eq!(number(status, "VmSwap"), None);
    }

    #[test]
    fn this_process_uses_time_and_memory() {
        let before = Usage::of_self().expect("this process");
        let mut sum = 0_u64;
        while Usage::of_self().expect("this process").cpu_seconds() < before.cpu_seconds() + 0.02 {
            sum = sum.wrapping_mul(31).wrapping_add(std::hint::black_box(1));
        }
        assert!(before.resident_bytes > 0 && before.resident_bytes <= before.resident_bytes_peak);
        assert!(before.anonymous_bytes > 0 && before.anonymous_bytes < before.resident_bytes);
        assert!(Usage::of(u32::MAX).is_err());
    }
}
