//! Reads the resource usage of the member's process: memory, CPU time, threads, open files and network traffic. The
//! values come from `/proc` and from system calls. `/metrics` shows them as the standard `process_*` metrics of
//! Prometheus, and `/debug/vars` shows some of them. If the operating system does not report a value, that value is 0.

use std::time::{SystemTime, UNIX_EPOCH};

use super::exposition::Exposition;

/// A directory with an entry for each open file.
const OPEN_FILES: &str = "/proc/self/fd";

/// The resource usage and the limits of this process at one moment.
#[derive(Debug, Default)]
pub struct Process {
    pub resident_bytes: u64,
    pub virtual_bytes: u64,
    /// The limit of virtual memory, or `u64::MAX` if there is none, as in Prometheus' client libraries.
    pub virtual_bytes_max: f64,
    /// The CPU time, user and system, since the process started.
    pub cpu_seconds: f64,
    pub threads: u64,
    pub open_files: u64,
    /// The soft limit of open files.
    pub files_max: u64,
    /// The bytes that all processes in the network namespace have received, as in Prometheus' client libraries.
    pub received_bytes: u64,
    /// The bytes that all processes in the network namespace have sent.
    pub sent_bytes: u64,
}

impl Process {
    /// Asks the operating system for the current values.
    pub fn read() -> Self {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        // Lines like `VmRSS:      1234 kB`: see proc(5).
        let field = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
        };
        use rustix::process::{Resource, getrlimit};
        let netstat = std::fs::read_to_string("/proc/self/net/netstat").unwrap_or_default();
        Self {
            resident_bytes: field("VmRSS:") * 1024,
            virtual_bytes: field("VmSize:") * 1024,
            virtual_bytes_max: getrlimit(Resource::As).current.unwrap_or(u64::MAX) as f64,
            cpu_seconds: cpu_seconds(),
            threads: field("Threads:"),
            open_files: open_files(),
            files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
            received_bytes: octets(&netstat, "InOctets"),
            sent_bytes: octets(&netstat, "OutOctets"),
        }
    }
}

/// The fields 14 and 15 of `stat`, in hundredths of a second. rustix's clock would crash a member under valgrind, which
/// has no vDSO.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the program's name, in parentheses.
    let from_third = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    from_third.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
}

/// Since Linux 6.2 the size of the directory is the number of open files. To count thousands of entries would
/// block a net thread for milliseconds.
fn open_files() -> u64 {
    match std::fs::metadata(OPEN_FILES).map_or(0, |directory| directory.len()) {
        0 => count_open_files(),
        told => told,
    }
}

fn count_open_files() -> u64 {
    std::fs::read_dir(OPEN_FILES).map_or(0, |entries| entries.count() as u64)
}

/// A column of the block `IpExt`: a line of names, then a line of numbers.
fn octets(netstat: &str, column: &str) -> u64 {
    let mut lines = netstat.lines().filter_map(|line| line.strip_prefix("IpExt:"));
    let (Some(names), Some(numbers)) = (lines.next(), lines.next()) else { return 0 };
    let position = names.split_whitespace().position(|name| name == column);
    position.and_then(|position| numbers.split_whitespace().nth(position)?.parse().ok()).unwrap_or(0)
}

/// Writes the metrics of the process, which has run since `start`.
pub(super) fn expose(start: SystemTime, out: &mut Exposition) {
    let process = Process::read();
    out.gauge("process_resident_memory_bytes", "resident memory", process.resident_bytes);
    out.gauge("process_virtual_memory_bytes", "virtual memory", process.virtual_bytes);
    out.gauge("process_virtual_memory_max_bytes", "limit of virtual memory", process.virtual_bytes_max);
    let (received, sent) = (process.received_bytes, process.sent_bytes);
    out.counter("process_network_receive_bytes_total", "bytes received in this network namespace", received);
    out.counter("process_network_transmit_bytes_total", "bytes sent in this network namespace", sent);
    for [used, limit] in [["process_open_fds", "process_max_fds"], ["os_fd_used", "os_fd_limit"]] {
        out.gauge(used, "open files", process.open_files);
        out.gauge(limit, "limit of open files", process.files_max);
    }
    out.counter("process_cpu_seconds_total", "CPU time in seconds", process.cpu_seconds);
    out.gauge("process_threads", "threads", process.threads);
    let start = start.duration_since(UNIX_EPOCH).unwrap_or_default();
    out.gauge("process_start_time_seconds", "start time in seconds since 1970", start.as_secs_f64());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_says_what_it_uses() {
        let process = Process::read();
        assert!(process.resident_bytes > 1 << 20 && process.virtual_bytes >= process.resident_bytes, "{process:?}");
        assert!(process.threads >= 1 && process.open_files >= 3 && process.files_max >= process.open_files);
        assert!(process.virtual_bytes_max >= process.virtual_bytes as f64);
    }

    /// The directory is open, too, while its entries are counted.
    #[test]
    fn open_files_are_as_many_as_can_be_counted() {
        // Other tests open and close files meanwhile.
        assert!((0..1000).any(|_| count_open_files().abs_diff(open_files()) <= 1));
    }

    #[test]
    fn columns_are_found_by_name() {
        let text = "TcpExt: A InOctets\nTcpExt: 1 2\nIpExt: X InOctets OutOctets\nIpExt: 3 4 5\n";
        assert_eq!((octets(text, "InOctets"), octets(text, "OutOctets"), octets(text, "Y")), (4, 5, 0));
        assert_eq!(octets("", "InOctets"), 0);
    }
}
