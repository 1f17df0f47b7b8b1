//! Reads from Linux's `/proc` what the threads of the servers do, and what the machine lacks. The name of a thread tells
//! its work: in Daymark, `rocksdb:high` flushes, `rocksdb:low` and `merge` merge files, and `scrub` scrubs.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    path::PathBuf,
};

use serde::Serialize;

use crate::proc::number;

/// A thread is reported if it has run for this share of the time, has waited for a core for that share, or has read or
/// written so much.
const RUNNING_SHARE_MIN: f64 = 0.03;
const WAITING_SHARE_MIN: f64 = 0.2;
const DISK_BYTES_MIN: u64 = 1_000_000;

/// What threads have used.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct ThreadUsage {
    pub running_millis: f64,
    /// The time in which they were ready to run, but had no core.
    pub waiting_millis: f64,
    pub read_bytes: u64,
    pub written_bytes: u64,
}

/// What has happened on the machine in a span of time.
#[derive(Clone, Debug, Default, Serialize)]
pub struct HostActivity {
    pub between_seconds: [f64; 2],
    /// For how long some task has waited for `cpu`, `io` or `memory`, and how much CPU time the hypervisor has taken
    /// (`steal`). What the kernel does not tell is missing.
    pub pressure_millis: BTreeMap<&'static str, f64>,
    /// The threads of all servers by name. Those of the load generator begin with `generator`.
    pub threads: BTreeMap<String, ThreadUsage>,
}

/// Turns the kernel's counters into the activity since the last reading.
pub struct HostReader {
    pids: Vec<u32>,
    threads: HashMap<PathBuf, ThreadUsage>,
    pressure_millis: BTreeMap<&'static str, f64>,
}

impl HostReader {
    /// Begins to count for the servers `pids` and this process.
    pub fn new(pids: &[u32]) -> Self {
        let mut reader = Self { pids: pids.to_vec(), threads: HashMap::new(), pressure_millis: BTreeMap::new() };
        reader.read();
        reader
    }

    pub fn read(&mut self) -> HostActivity {
        let mut activity = HostActivity::default();
        let before = std::mem::take(&mut self.threads);
        let servers = self.pids.iter().map(|pid| (*pid, ""));
        for (pid, prefix) in servers.chain([(std::process::id(), "generator ")]) {
            for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
                let path = thread.path();
                let read = |name| fs::read_to_string(path.join(name)).unwrap_or_default();
                let Some((running_millis, waiting_millis)) = scheduled_millis(&read("schedstat")) else { continue };
                let earlier = before.get(&path).copied().unwrap_or_default();
                let mut usage = ThreadUsage { running_millis, waiting_millis, ..earlier };
                // Most threads sleep, which saves two reads for each.
                if running_millis > earlier.running_millis {
                    let io = read("io");
                    usage.read_bytes = number(&io, "read_bytes").unwrap_or(earlier.read_bytes);
                    usage.written_bytes = number(&io, "write_bytes").unwrap_or(earlier.written_bytes);
                    let name = format!("{prefix}{}", read("comm").trim());
                    activity.threads.entry(name).or_default().add(usage.since(earlier));
                }
                self.threads.insert(path, usage);
            }
        }
        for (name, millis) in pressure_millis() {
            let earlier = self.pressure_millis.insert(name, millis).unwrap_or(millis);
            activity.pressure_millis.insert(name, millis - earlier);
        }
        activity
    }
}

fn scheduled_millis(schedstat: &str) -> Option<(f64, f64)> {
    let mut millis = schedstat.split(' ').map(|nanos| Some(nanos.parse::<f64>().ok()? / 1e6));
    Some((millis.next()??, millis.next()??))
}

fn pressure_millis() -> impl Iterator<Item = (&'static str, f64)> {
    let pressure = |name| {
        let text = fs::read_to_string(format!("/proc/pressure/{name}")).ok()?;
        Some((name, text.lines().next()?.rsplit_once("total=")?.1.parse::<f64>().ok()? / 1e3))
    };
    let steal = || {
        // The eighth number of the first line, in ticks of 10 ms.
        let ticks: f64 = fs::read_to_string("/proc/stat").ok()?.split_whitespace().nth(8)?.parse().ok()?;
        Some(("steal", ticks * 10.0))
    };
    ["cpu", "io", "memory"].into_iter().filter_map(pressure).chain(steal())
}

impl ThreadUsage {
    fn since(self, earlier: Self) -> Self {
        Self {
            running_millis: self.running_millis - earlier.running_millis,
            waiting_millis: self.waiting_millis - earlier.waiting_millis,
            read_bytes: self.read_bytes.saturating_sub(earlier.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(earlier.written_bytes),
        }
    }

    fn add(&mut self, more: Self) {
        self.running_millis += more.running_millis;
        self.waiting_millis += more.waiting_millis;
        self.read_bytes += more.read_bytes;
        self.written_bytes += more.written_bytes;
    }
}

impl HostActivity {
    /// The sum of consecutive readings, without the threads that have done little.
    pub fn sum<'a>(readings: impl Iterator<Item = &'a Self>, between_seconds: [f64; 2]) -> Self {
        let mut sum = Self { between_seconds, ..Self::default() };
        for reading in readings {
            for (name, millis) in &reading.pressure_millis {
                *sum.pressure_millis.entry(name).or_default() += millis;
            }
            for (name, usage) in &reading.threads {
                sum.threads.entry(name.clone()).or_default().add(*usage);
            }
        }
        let millis = (between_seconds[1] - between_seconds[0]) * 1e3;
        sum.threads.retain(|_, usage| {
            usage.running_millis >= RUNNING_SHARE_MIN * millis
                || usage.waiting_millis >= WAITING_SHARE_MIN * millis
                || usage.read_bytes.max(usage.written_bytes) >= DISK_BYTES_MIN
        });
        sum
    }

    /// A line for the machine, and one for each thread, of which the busiest is first.
    pub fn lines(&self) -> Vec<String> {
        let [from, to] = self.between_seconds;
        let pressure: Vec<_> =
            self.pressure_millis.iter().map(|(name, millis)| format!("{name} {millis:.0} ms")).collect();
        let mut threads: Vec<_> = self.threads.iter().collect();
        threads.sort_by(|a, b| b.1.running_millis.total_cmp(&a.1.running_millis));
        let thread = |(name, usage): (&String, &ThreadUsage)| {
            let ThreadUsage { running_millis, waiting_millis, read_bytes, written_bytes } = *usage;
            let mut line = format!("  {name}: ran {running_millis:.0} ms, waited {waiting_millis:.0} ms for a core");
            for (verb, bytes) in [("read", read_bytes), ("wrote", written_bytes)] {
                if bytes >= DISK_BYTES_MIN / 10 {
                    line += &format!(", {verb} {:.1} MB", bytes as f64 / 1e6);
                }
            }
            line
        };
        let machine = format!("machine, {from:.1} to {to:.1} s: pressure on {}", pressure.join(", "));
        [machine].into_iter().chain(threads.into_iter().map(thread)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        thread,
    };

    use super::*;

    #[test]
    fn a_busy_thread_is_named_and_its_past_is_not_counted() {
        let is_done = AtomicBool::new(false);
        let mut reader = HostReader::new(&[]);
        let running =
            |activity: HostActivity| activity.threads.get("generator spinner").map_or(0.0, |it| it.running_millis);
        thread::scope(|scope| {
            let spin = || {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop()
                }
            };
            thread::Builder::new().name("spinner".to_owned()).spawn_scoped(scope, spin).expect("a thread");
            let begun = std::time::Instant::now();
            let mut millis = 0.0;
            while millis < 100.0 && begun.elapsed().as_secs() < 60 {
                millis += running(reader.read());
            }
            is_done.store(true, Ordering::Relaxed);
            assert!(millis >= 100.0 && millis <= begun.elapsed().as_secs_f64() * 1e3 + 50.0, "{millis} ms");
        });
    }
}
