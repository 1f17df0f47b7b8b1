//! The report at the end of a benchmark. A sub-command builds a [`Report`] from the driver's [`Outcome`], and publishes
//! it as text and, with `--json`, as a file. The names of the fields are the keys in that file. The report includes the
//! resource use ([`Cost`]) of the servers and of the load generator, which it calls the harness.

use std::{
    collections::{BTreeMap, HashMap},
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result, bail};
use serde::Serialize;
use serde_json::Value;

use crate::{
    cli::CommonArgs,
    driver::Outcome,
    proc::{self, Sample, Usage},
    recorder::{KindLatency, Latency},
    stalls::Stalls,
    store::Product,
    target::{self, Member},
    verdict::Verdict,
};

/// A thread of the load generator that is busy for this share of a run limits the results.
const BUSY_SHARE_MAX: f64 = 0.9;

/// The CPU time, memory and disk traffic that a run has cost.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Cost {
    /// One entry for each process of `--pid`.
    pub servers: Vec<ProcessCost>,
    /// The cost of the load generator itself.
    pub harness: ProcessCost,
    /// The share of the time in which its busiest thread was running or waiting for a core.
    pub harness_busy_share: f64,
}

/// The resources that one process has used during a run.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct ProcessCost {
    pub pid: u32,
    pub user_seconds: f64,
    pub system_seconds: f64,
    /// CPU time in microseconds for each successful operation.
    pub cpu_micros_per_op: f64,
    /// How often a thread of the process gave up its processor to wait.
    pub voluntary_switches: u64,
    pub voluntary_switches_per_op: f64,
    /// Bytes that the process wrote to disk.
    pub written_bytes: u64,
    /// Those of them that it wrote while it stopped, if a comparison has stopped it after the run.
    pub written_bytes_at_stop: u64,
    /// Bytes that it read from disk, and not from the page cache.
    pub read_bytes: u64,
    pub resident_bytes_before: u64,
    pub resident_bytes_after: u64,
    /// The largest resident memory since the process began, which may have been before the run.
    pub resident_bytes_peak: u64,
    /// The largest resident memory without mapped files among the samples of the run. The kernel keeps no such peak.
    pub anonymous_bytes_peak: u64,
}

/// The resource usage at the start of a run, from which [`Meter::finish`] computes the [`Cost`].
pub struct Meter {
    pids: Vec<u32>,
    servers_before: Vec<Usage>,
    /// The last reading, but with the largest anonymous memory. It stays if a server ends.
    servers: Vec<Usage>,
    harness_before: Usage,
    busy_seconds_before: HashMap<u32, f64>,
    begun: Instant,
}

impl Cost {
    /// CPU time of all servers.
    pub fn server_cpu_seconds(&self) -> f64 {
        // `sum` would return -0.0 if there are no servers.
        self.servers.iter().fold(0.0, |total, server| total + server.user_seconds + server.system_seconds)
    }
}

impl Meter {
    /// Begins a measurement: reads the current usage of the servers `pids` and of this process.
    pub fn start(pids: &[u32]) -> Result<Self> {
        let servers = Usage::of_each(pids)?;
        Ok(Self {
            pids: pids.to_vec(),
            servers_before: servers.clone(),
            servers,
            harness_before: Usage::of_self()?,
            busy_seconds_before: proc::busy_seconds_by_thread(),
            begun: Instant::now(),
        })
    }

    /// Reads the usage of the servers again. The error is the id of a process that has ended.
    pub fn read_servers(&mut self) -> Result<&[Usage], u32> {
        let mut ended = None;
        for (&pid, last) in self.pids.iter().zip(&mut self.servers) {
            match Usage::of(pid) {
                Ok(usage) => {
                    *last = Usage { anonymous_bytes: usage.anonymous_bytes.max(last.anonymous_bytes), ..usage }
                }
                Err(_) => ended = Some(pid),
            }
        }
        ended.map_or(Ok(&self.servers), Err)
    }

    /// Returns what was used up to the last reading of the servers. `ops` is the number of successful operations.
    pub fn finish(self, ops: u64) -> Result<Cost> {
        let harness = ProcessCost::between(std::process::id(), self.harness_before, Usage::of_self()?, ops);
        let server = |at: usize| ProcessCost::between(self.pids[at], self.servers_before[at], self.servers[at], ops);
        let since_start = |(thread, seconds)| seconds - self.busy_seconds_before.get(&thread).unwrap_or(&0.0);
        let busiest = proc::busy_seconds_by_thread().into_iter().map(since_start).fold(0.0, f64::max);
        let harness_busy_share = (busiest / self.begun.elapsed().as_secs_f64()).min(1.0);
        Ok(Cost { servers: (0..self.pids.len()).map(server).collect(), harness, harness_busy_share })
    }
}

impl ProcessCost {
    fn between(pid: u32, before: Usage, after: Usage, ops: u64) -> Self {
        let per_op = |sum: f64| if ops == 0 { 0.0 } else { sum / ops as f64 };
        // The sum shrinks when a thread ends, because only running threads are counted.
        let voluntary_switches = after.voluntary_switches.saturating_sub(before.voluntary_switches);
        Self {
            pid,
            user_seconds: after.user_seconds - before.user_seconds,
            system_seconds: after.system_seconds - before.system_seconds,
            cpu_micros_per_op: per_op((after.cpu_seconds() - before.cpu_seconds()) * 1e6),
            voluntary_switches,
            voluntary_switches_per_op: per_op(voluntary_switches as f64),
            written_bytes: after.written_bytes.saturating_sub(before.written_bytes),
            written_bytes_at_stop: 0,
            read_bytes: after.read_bytes.saturating_sub(before.read_bytes),
            resident_bytes_before: before.resident_bytes,
            resident_bytes_after: after.resident_bytes,
            resident_bytes_peak: after.resident_bytes_peak,
            anonymous_bytes_peak: after.anonymous_bytes,
        }
    }

    /// Adds the CPU time and the disk writes between the beginning and the end of the process's graceful stop.
    pub(crate) fn add_stop(&mut self, [before, after]: [Usage; 2], ops: u64) {
        let stop = Self::between(self.pid, before, after, ops);
        self.user_seconds += stop.user_seconds;
        self.system_seconds += stop.system_seconds;
        self.cpu_micros_per_op += stop.cpu_micros_per_op;
        self.written_bytes += stop.written_bytes;
        self.written_bytes_at_stop = stop.written_bytes;
    }
}

/// The settings and results of one run.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(Default))]
pub struct Report {
    /// The name of the sub-command, such as "put".
    pub command: &'static str,
    /// When the report was made.
    pub unix_seconds: u64,
    pub endpoints: Vec<String>,
    pub conns: u32,
    pub clients: u32,
    pub threads: u32,
    /// The `--rate` in operations per second (open loop); 0 if each client sent as fast as it was answered (closed
    /// loop).
    pub rate: f64,
    pub seed: u64,
    /// The flags that only this sub-command has.
    pub settings: Value,
    pub elapsed_seconds: f64,
    pub succeeded: u64,
    pub failed: u64,
    /// The throughput: successful operations per second.
    pub per_second: f64,
    pub latency_micros: Latency,
    /// The number of failures for each error text.
    pub errors: BTreeMap<String, u64>,
    /// The total size of the response messages of successful unary calls.
    pub answer_bytes: u64,
    /// The number of keys in the responses, for the loads that count them.
    pub answer_keys: u64,
    /// How often operations were repeated before they succeeded.
    pub retries: u64,
    /// Operations of an open loop that were due but had not begun at the end. `latency_micros` includes the time that
    /// they waited.
    pub never_begun: u64,
    /// The number of successful operations that ended in each second.
    pub succeeded_by_second: Vec<u64>,
    /// The longest latency among the operations that ended in each second.
    pub slowest_micros_by_second: Vec<f64>,
    /// Latencies by kind of operation, for loads that have several kinds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kinds: BTreeMap<&'static str, KindLatency>,
    /// The usage of all servers of --pid together, at the end of each second.
    pub samples: Vec<Sample>,
    #[serde(flatten)]
    pub cost: Cost,
    /// The results of the watchers, for loads that have some.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watch: Option<WatchReport>,
    /// The spans in which operations were slow, for `kubernetes` with a latency limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stalls: Option<Stalls>,
    /// The servers after the run; empty if they could not be asked.
    pub members: Vec<Member>,
    /// The program of the servers, if that is known.
    pub product: Option<Product>,
    /// What was put before each key, because the store is in use.
    pub key_prefix: String,
    /// Why the run has ended early.
    pub stopped: Option<String>,
    /// Whether the results show the speed of the load generator instead of that of the servers.
    pub generator_limited: bool,
    #[serde(skip)]
    pub max_p99: Option<Duration>,
    #[serde(skip)]
    pub max_event_p99: Option<Duration>,
    /// [`Report::judged`] fills this in.
    pub verdict: Verdict,
}

/// The results of the watchers that a benchmark runs beside its operations.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct WatchReport {
    pub watchers: u32,
    pub streams: u32,
    pub connections: u32,
    /// The number of different key prefixes that were watched.
    pub prefixes: u32,
    /// How long it took to create the watchers, if that was done before the load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_in_seconds: Option<f64>,
    /// The time from their creation to the last event, if they started at an old revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caught_up_in_seconds: Option<f64>,
    /// The events that all watchers together have received, without repetitions.
    pub events: u64,
    pub events_expected: u64,
    pub events_missing: u64,
    /// Events that a watcher received twice or out of order.
    pub events_repeated: u64,
    pub events_per_second: f64,
    /// CPU time of the servers for each event received, including the CPU time of the puts; 0 without --pid.
    pub server_cpu_micros_per_event: f64,
    /// What `latency_micros` measures, for example "put to event".
    pub latency_is: &'static str,
    pub latency_micros: Latency,
}

impl Report {
    /// Builds the report of the sub-command `command`, whose own flags are `settings`. This also asks the servers for
    /// their status.
    pub fn new(command: &'static str, args: &CommonArgs, settings: &impl Serialize, outcome: Outcome) -> Self {
        let Outcome { recorder, elapsed, cost, samples, stopped, .. } = outcome;
        Self {
            command,
            unix_seconds: SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |now| now.as_secs()),
            endpoints: args.target.config.endpoints.clone(),
            conns: args.conns,
            clients: args.clients,
            threads: args.threads,
            rate: args.rate,
            seed: args.seed,
            settings: serde_json::to_value(settings).expect("flags are plain values"),
            elapsed_seconds: elapsed.as_secs_f64(),
            succeeded: recorder.succeeded,
            failed: recorder.failed(),
            per_second: recorder.succeeded as f64 / elapsed.as_secs_f64(),
            latency_micros: recorder.latency(),
            kinds: recorder.by_kind(),
            slowest_micros_by_second: recorder.slowest.iter().map(|nanos| *nanos as f64 / 1e3).collect(),
            retries: recorder.retries,
            never_begun: recorder.never_begun,
            samples,
            errors: recorder.errors,
            answer_bytes: recorder.answer_bytes,
            answer_keys: recorder.answer_keys,
            succeeded_by_second: recorder.seconds,
            generator_limited: cost.harness_busy_share >= BUSY_SHARE_MAX,
            cost,
            watch: None,
            stalls: None,
            members: target::status(args).unwrap_or_default(),
            product: None,
            key_prefix: args.scope.prefix.clone(),
            stopped,
            max_p99: args.max_p99,
            max_event_p99: args.max_event_p99,
            verdict: Verdict::default(),
        }
    }

    /// Adds the verdict to a complete report.
    pub fn judged(self) -> Self {
        Self { verdict: Verdict::of(&self), ..self }
    }

    /// Prints the report, and writes it to the file of `--json`. Fails if the run has ended early, if operations
    /// have failed without `--allow-errors`, or if the verdict is negative with `--check`.
    pub fn publish(&self, args: &CommonArgs) -> Result<()> {
        // The terminal may be gone, and the file is still wanted then.
        let printed = io::stdout().write_all(self.text().as_bytes());
        if let Some(path) = &args.json {
            let json = serde_json::to_vec_pretty(self)?;
            fs::write(path, json).with_context(|| format!("cannot write {}", path.display()))?;
        }
        printed.context("cannot print the report")?;
        if let Some(why) = &self.stopped {
            bail!("the results are partial: {why}");
        }
        if self.failed > 0 && !args.allow_errors {
            bail!("{} of {} operations failed", self.failed, self.failed + self.succeeded);
        }
        if args.check && !self.verdict.passed {
            bail!("{}", self.verdict.reasons.join("; "));
        }
        Ok(())
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, words: String| writeln!(text, "{name:<13}{words}").expect("a String takes all");
        let mode = if self.rate > 0.0 { format!("open loop at {}/s", self.rate) } else { "closed loop".to_owned() };
        line("load", format!("{}, {} connections, {} clients, {mode}", self.command, self.conns, self.clients));
        for m in &self.members {
            line(
                "server",
                format!(
                    "{}: {}, revision {}, database {} ({} in use)",
                    m.endpoint,
                    self.product.as_ref().map_or_else(|| format!("API version {}", m.version), Product::to_string),
                    m.revision,
                    mebibytes(m.db_size_bytes.unsigned_abs()),
                    mebibytes(m.db_size_in_use_bytes.unsigned_abs()),
                ),
            );
        }
        line("done", format!("{} operations in {:.2} s", self.succeeded, self.elapsed_seconds));
        line("throughput", format!("{:.0}/s", self.per_second));
        line("latency", self.latency_micros.text());
        for (kind, of_kind) in &self.kinds {
            line(kind, format!("{}: {}", of_kind.succeeded, of_kind.latency_micros.text()));
        }
        if self.retries > 0 {
            line(
                "retries",
                format!("{} ({:.3} per operation)", self.retries, self.retries as f64 / self.succeeded.max(1) as f64),
            );
        }
        if self.never_begun > 0 {
            let words = "operations that were due: their latency is how long they had waited at the end";
            line("never begun", format!("{} {words}", self.never_begun));
        }
        if let Some(w) = &self.watch {
            let took = |what: &str, seconds: Option<f64>| seconds.map(|seconds| format!(", {what} in {seconds:.2} s"));
            let took = took("created", w.created_in_seconds).or(took("caught up", w.caught_up_in_seconds));
            line(
                "watch",
                format!(
                    "{} watchers of {} prefixes, {} streams, {} connections{}",
                    w.watchers,
                    w.prefixes,
                    w.streams,
                    w.connections,
                    took.unwrap_or_default()
                ),
            );
            let cpu = if self.cost.servers.is_empty() {
                String::new()
            } else {
                format!(", {:.1} us server CPU per event", w.server_cpu_micros_per_event)
            };
            line(
                "events",
                format!(
                    "{} of {} ({:.0}/s), {} missing, {} repeated{cpu}",
                    w.events, w.events_expected, w.events_per_second, w.events_missing, w.events_repeated,
                ),
            );
            line(w.latency_is, w.latency_micros.text());
        }
        if self.answer_keys > 0 {
            line("answers", format!("{} keys, {}", self.answer_keys, mebibytes(self.answer_bytes)));
        }
        for (index, words) in self.stalls.iter().flat_map(Stalls::lines).enumerate() {
            line(if index == 0 { "stalls" } else { "" }, words);
        }
        line("errors", self.failed.to_string());
        for (error, count) in &self.errors {
            line("", format!("{count} x {error}"));
        }
        for server in &self.cost.servers {
            line("server", server.text());
        }
        line("harness", self.cost.harness.text());
        if let Some(warning) = self.warning() {
            line("note", warning);
        }
        if self.generator_limited {
            line("note", "the load generator was the limit: give it more --threads, or cores of its own".to_owned());
        }
        if !self.key_prefix.is_empty() {
            let prefix = &self.key_prefix;
            line(
                "keys",
                format!(
                    "under {prefix}, beside other keys; remove them with `daymark del --prefix {prefix}` and the same connection flags"
                ),
            );
        }
        line("verdict", self.verdict.to_string());
        text
    }

    /// A warning if the load generator used more CPU than the servers, which share the machine with it.
    fn warning(&self) -> Option<String> {
        let server: f64 = self.cost.servers.iter().map(|server| server.cpu_micros_per_op).sum();
        let harness = self.cost.harness.cpu_micros_per_op;
        (!self.cost.servers.is_empty() && harness > server).then(|| {
            format!("the harness used more CPU per operation ({harness:.1} us) than the server ({server:.1} us)")
        })
    }
}

impl ProcessCost {
    fn text(&self) -> String {
        format!(
            "pid {}: {:.1} us CPU per operation ({:.2} s user, {:.2} s system), {:.3} voluntary switches per operation, \
             resident {} -> {}, peak {}, {} written, {} read, anonymous peak {}",
            self.pid,
            self.cpu_micros_per_op,
            self.user_seconds,
            self.system_seconds,
            self.voluntary_switches_per_op,
            mebibytes(self.resident_bytes_before),
            mebibytes(self.resident_bytes_after),
            mebibytes(self.resident_bytes_peak),
            mebibytes(self.written_bytes),
            mebibytes(self.read_bytes),
            mebibytes(self.anonymous_bytes_peak),
        )
    }
}

impl Latency {
    fn text(&self) -> String {
        let Self { mean, p50, p90, p99, p999, max } = *self;
        let parts = [("mean", mean), ("p50", p50), ("p90", p90), ("p99", p99), ("p99.9", p999), ("max", max)];
        parts.map(|(name, micros)| format!("{name} {:.3} ms", micros / 1e3)).join(", ")
    }
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_time_of_no_servers_has_no_minus_sign() {
        assert_eq!(Cost::default().server_cpu_seconds().to_string(), "0");
    }

    #[test]
    fn cost_is_the_usage_at_the_end_minus_that_at_the_start() {
        let before = Usage { user_seconds: 1.0, system_seconds: 0.5, voluntary_switches: 10, ..Usage::default() };
        let after = Usage { user_seconds: 3.0, system_seconds: 1.5, voluntary_switches: 510, ..before };
        let cost = ProcessCost::between(7, before, after, 100_000);
        assert!((cost.cpu_micros_per_op - 30.0).abs() < 1e-9);
        assert_eq!(cost.voluntary_switches, 500);
        assert_eq!(ProcessCost::between(7, before, after, 0).cpu_micros_per_op, 0.0);
    }
}
