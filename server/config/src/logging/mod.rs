//! The member's log output. The program logs with the macros of the `tracing` crate. At the start, `main` calls
//! [`init`] to install a subscriber. The subscriber formats each event as etcd does: as one JSON object or one line of
//! text. The lines go into a queue, from which a separate thread writes them to stderr, stdout or files (`sink.rs`).

mod rotation;
mod sink;

use std::fmt::Write as _;
use std::io::{self, Write};
use std::sync::{OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use daymark_core::text;
use hashbrown::HashMap;
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use crate::config::{LogLevel, LogOptions, LogOutput};
use sink::Sink;

/// Each place in the code may log this many lines a second. Of further lines, every hundredth is logged, as in etcd.
const SAMPLED_LINES: u64 = 100;
/// How long an exiting process waits for its log lines to be written. [`fatal`] may wait up to three times as long.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The sink of the process, and whether it writes to stderr.
static SINK: OnceLock<(Sink, bool)> = OnceLock::new();

/// Starts logging for the whole process. Fails if a log file cannot be opened or logging has been started before.
pub fn init(options: &LogOptions) -> io::Result<()> {
    let sink = Sink::start(&options.outputs, options.rotation.as_ref())?;
    let (level, sampler) = (level_filter(options.level), Sampler::default());
    let layer = LogLayer { level, json: options.json, sampler, sink: sink.clone() };
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer))
        .map_err(|error| io::Error::other(error.to_string()))?;
    // A second call has failed above.
    let _ = SINK.set((sink, options.outputs.contains(&LogOutput::Stderr)));
    Ok(())
}

/// Waits until all queued lines are written, for at most two seconds. Call it before the process exits.
pub fn flush() {
    if let Some((sink, _)) = SINK.get() {
        sink.flush(FLUSH_TIMEOUT);
    }
}

/// The number of lines that were dropped since the start, because the outputs were too slow or because one place in the
/// code logged too often.
pub fn dropped_lines() -> u64 {
    SINK.get().map_or(0, |(sink, _)| sink.dropped())
}

/// Logs why the process is about to exit, as one JSON line of the level `fatal`. `error` has the details, and `remedy`
/// has advice for the operator; either may be empty. The line goes to the configured outputs and always to stderr, even
/// before [`init`]. The function waits a few seconds at most for the line to be written, and then returns. The caller
/// must end the process.
pub fn fatal(message: &str, error: &str, remedy: &str) {
    let mut line = format!("{{\"level\":\"fatal\",\"ts\":\"{}\",\"msg\":", timestamp(SystemTime::now()));
    push_json(&mut line, message);
    for (name, value) in [("error", error), ("remedy", remedy)] {
        if !value.is_empty() {
            let _ = write!(line, ",\"{name}\":");
            push_json(&mut line, value);
        }
    }
    line.push_str("}\n");
    let is_on_stderr = SINK.get().is_some_and(|(sink, on_stderr)| sink.push_last(&line, FLUSH_TIMEOUT) && *on_stderr);
    if !is_on_stderr {
        write_on_stderr(line);
    }
}

/// Writes on another thread, for which it waits a bounded time: a blocked stderr must not keep the process from ending.
fn write_on_stderr(line: String) {
    let (done, written) = mpsc::channel();
    let again = line.clone();
    let write = move || {
        // If stderr is closed, no output is left for the error.
        let _ = io::stderr().write_all(line.as_bytes());
        let _ = done.send(());
    };
    match thread::Builder::new().name("fatal".into()).spawn(write) {
        Ok(_) => _ = written.recv_timeout(FLUSH_TIMEOUT),
        // The fatal error may be that no thread can be started.
        Err(_) => _ = io::stderr().write_all(again.as_bytes()),
    }
}

/// Formats a time as in log lines: in UTC, like `2006-01-02T15:04:05.000000Z`.
pub fn timestamp(time: SystemTime) -> String {
    let time = time::OffsetDateTime::from(time);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, micros) = time.to_hms_micro();
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z", u8::from(month))
}

fn level_filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
        // [`fatal`] writes its line without a tracing event.
        LogLevel::Fatal => LevelFilter::OFF,
    }
}

struct LogLayer {
    level: LevelFilter,
    json: bool,
    sampler: Sampler,
    sink: Sink,
}

/// Limits the lines from each place in the code. Otherwise clients could fill the disk with some of them. For each
/// place it has the start of the current second and the number of lines since then.
#[derive(Default)]
struct Sampler(Mutex<HashMap<CodePlace, (Instant, u64)>>);

/// File and line.
type CodePlace = (Option<&'static str>, Option<u32>);

impl Sampler {
    fn takes(&self, place: CodePlace, now: Instant) -> bool {
        let mut places = self.0.lock();
        let (begun, lines) = places.entry(place).or_insert((now, 0));
        if now.saturating_duration_since(*begun) >= Duration::from_secs(1) {
            (*begun, *lines) = (now, 0);
        }
        *lines += 1;
        *lines <= SAMPLED_LINES || lines.is_multiple_of(SAMPLED_LINES)
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LogLayer {
    /// Libraries log their internals at info, so only their warnings and errors are logged, unless the level is
    /// debug. Warnings of openraft are left out: several times a second, it warns of messages that did not reach a
    /// member, and the connections log that once. Errors of openraft's API are left out, too, because the caller gets
    /// them. When a member stops, they are normal.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let target = metadata.target();
        let level = match () {
            () if target.starts_with("daymark") || self.level == LevelFilter::DEBUG => self.level,
            () if target.starts_with("openraft") => self.level.min(LevelFilter::ERROR),
            () => self.level.min(LevelFilter::WARN),
        };
        let is_its_api = target.strip_prefix("openraft").is_some_and(|module| module.starts_with("::raft::"));
        let is_returned = is_its_api && *metadata.level() == Level::ERROR;
        metadata.is_event() && !is_returned && *metadata.level() <= level
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.level)
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        if !self.sampler.takes((metadata.file(), metadata.line()), Instant::now()) {
            return self.sink.count_dropped();
        }
        let now = timestamp(SystemTime::now());
        self.sink.push(if self.json { json_line(event, &now) } else { console_line(event, &now) });
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// File and line. The file keeps only its last directory, as in zap.
fn caller(metadata: &Metadata<'_>) -> String {
    let file = metadata.file().unwrap_or("unknown");
    let start = file.rmatch_indices('/').nth(1).map_or(0, |(position, _)| position + 1);
    format!("{}:{}", &file[start..], metadata.line().unwrap_or(0))
}

fn json_line(event: &Event<'_>, now: &str) -> String {
    let metadata = event.metadata();
    let mut fields = Fields::default();
    event.record(&mut fields);
    let level = level_name(*metadata.level());
    let mut line = format!("{{\"level\":\"{level}\",\"ts\":\"{now}\",\"caller\":");
    push_json(&mut line, &caller(metadata));
    line.push_str(",\"msg\":");
    push_json(&mut line, &fields.message);
    line.push_str(&fields.json);
    line.push_str("}\n");
    line
}

fn console_line(event: &Event<'_>, now: &str) -> String {
    let metadata = event.metadata();
    let mut fields = Fields::default();
    event.record(&mut fields);
    let rest = fields.json.strip_prefix(',').map(|json| format!("\t{{{json}}}")).unwrap_or_default();
    let message = text::lines(fields.message.replace(['\n', '\t'], " "));
    format!("{now}\t{}\t{}\t{message}{rest}\n", level_name(*metadata.level()), caller(metadata))
}

/// Also escapes the characters that JSON allows but a terminal would act on.
fn push_json(line: &mut String, value: &str) {
    // Every string can be written as JSON.
    line.push_str(&text::json(&serde_json::to_string(value).unwrap_or_default()));
}

/// The message of an event, and its other fields as `,"name":value`.
#[derive(Default)]
struct Fields {
    message: String,
    json: String,
}

impl Fields {
    fn raw(&mut self, field: &Field, value: impl std::fmt::Display) {
        let _ = write!(self.json, ",\"{}\":{value}", field.name());
    }

    fn text(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            self.message = value.to_owned();
        } else {
            let _ = write!(self.json, ",\"{}\":", field.name());
            push_json(&mut self.json, value);
        }
    }
}

impl Visit for Fields {
    /// The debug output of a list of texts is JSON, so it is logged as a list.
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let text = format!("{value:?}");
        match serde_json::from_str::<Vec<String>>(&text) {
            Ok(list) => self.raw(field, text::json(&serde_json::Value::from(list).to_string())),
            Err(_) => self.text(field, &text),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.text(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.raw(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.raw(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.raw(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        if value.is_finite() {
            self.raw(field, value);
        } else {
            self.text(field, &value.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn times_are_civil() {
        for (seconds, expected) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000Z"),
            (1_709_164_799, "2024-02-28T23:59:59.000000Z"),
            (4_102_444_800, "2100-01-01T00:00:00.000000Z"),
        ] {
            assert_eq!(timestamp(UNIX_EPOCH + Duration::from_secs(seconds)), expected);
        }
        assert!(timestamp(UNIX_EPOCH + Duration::from_micros(1_000_042)).ends_with(":01.000042Z"));
    }

    fn lines(json: bool, level: LogLevel, log: impl FnOnce()) -> Vec<String> {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("log");
        let sink = Sink::start(&[LogOutput::File(path.clone())], None).expect("starts");
        let layer = LogLayer { level: level_filter(level), json, sampler: Sampler::default(), sink: sink.clone() };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), log);
        assert!(sink.flush(Duration::from_secs(10)), "written");
        std::fs::read_to_string(path).expect("log").lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_line_is_one_json_object_with_typed_fields() {
        let lines = lines(true, LogLevel::Info, || {
            tracing::info!(target: "daymark_server", count = 3_u64, on = true, error = %"a \"b\"\nc", urls = ?["a", "b"], "it \"works\"");
        });
        assert_eq!(lines.len(), 1);
        let value: serde_json::Value = serde_json::from_str(&lines[0]).expect("JSON");
        assert_eq!(value["level"], "info");
        assert_eq!(value["msg"], "it \"works\"");
        assert_eq!(value["count"], 3);
        assert_eq!(value["on"], true);
        assert_eq!(value["urls"], serde_json::json!(["a", "b"]));
        assert_eq!(value["error"], "a \"b\"\nc");
        assert!(value["caller"].as_str().expect("caller").starts_with("logging/mod.rs:"), "{value}");
        let order: Vec<_> =
            ["level", "ts", "caller", "msg"].iter().map(|key| lines[0].find(&format!("\"{key}\""))).collect();
        assert!(order.is_sorted(), "{}", lines[0]);
    }

    #[test]
    fn names_stay_text_in_both_formats() {
        let name = "a\u{1b}[2J\r\u{9b}\u{202e}\u{7f}";
        let log = || tracing::warn!(name, shown = %name, "about {name}");
        for json in [true, false] {
            let line = lines(json, LogLevel::Info, log).concat();
            assert!(!line.contains(|character| character != '\t' && text::is_hidden(character)), "{line:?}");
        }
        let value: serde_json::Value = serde_json::from_str(&lines(true, LogLevel::Info, log)[0]).expect("JSON");
        assert_eq!(value["name"], name);
    }

    #[test]
    fn one_place_does_not_fill_the_disk() {
        let lines = lines(false, LogLevel::Info, || {
            for number in 0..10_000 {
                tracing::warn!(number, "a stranger asks for nonsense");
                if number % 1000 == 0 {
                    tracing::warn!("something else");
                }
            }
        });
        let others = lines.iter().filter(|line| line.ends_with("\tsomething else")).count();
        assert_eq!(others, 10);
        assert!((199..1000).contains(&(lines.len() - others)), "{}", lines.len());
        assert!(lines[99].ends_with("{\"number\":98}"), "the first ones are all there: {}", lines[99]);
    }

    #[test]
    fn levels_filter_and_libraries_are_heard_from_warnings_on() {
        let lines = lines(false, LogLevel::Info, || {
            tracing::debug!(target: "daymark_server", "too low");
            tracing::info!(target: "openraft", "a library's inner life");
            tracing::warn!(target: "openraft", "a peer that was not reached once more");
            tracing::error!(target: concat!("openraft", "::raft::stream_append"), "raft stopped");
            tracing::warn!(target: "rustls", "a library's warning");
            tracing::error!(target: "daymark_raft", code = 7, "ours");
        });
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].ends_with("\ta library's warning"));
        assert!(lines[1].contains("\terror\t") && lines[1].ends_with("\tours\t{\"code\":7}"), "{}", lines[1]);
    }
}
