//! [`Finding`], a problem or warning that `daymark status` and the console report. The checks in the neighbouring
//! files create findings. The functions here format lists, counts, sizes and durations for the text of a finding.

use daymark_core::text;
use serde_json::{Value, json};

/// Something that is wrong with the cluster, or soon will be.
pub struct Finding {
    pub severity: Severity,
    /// A stable identifier for programs, such as `disk-full`. `docs/reference/commands.md` lists all these identifiers.
    pub kind: &'static str,
    /// What is wrong, in a sentence or two.
    pub summary: String,
    /// The cause, or the symptoms.
    pub cause: String,
    /// What the operator should do.
    pub remedy: String,
    /// The id of the member that it is about, if it is about one.
    pub member_id: Option<u64>,
}

impl Finding {
    /// Says which member the finding is about.
    pub fn about(self, member_id: u64) -> Self {
        Self { member_id: Some(member_id), ..self }
    }

    /// The form in `daymark status -w json`.
    pub fn to_json(&self) -> Value {
        let Self { kind, summary, cause, remedy, .. } = self;
        let severity = if self.severity == Severity::Problem { "problem" } else { "warning" };
        json!({ "severity": severity, "kind": kind, "summary": summary, "cause": cause, "remedy": remedy })
    }
}

/// How serious a finding is. Problems sort before warnings.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Something is wrong now. `daymark status` exits with 1.
    Problem,
    /// Something needs attention, but does not change the exit code.
    Warning,
}

impl Severity {
    /// Creates a finding of this severity. Its texts may hold messages of members, so hidden characters are escaped.
    pub fn of(
        self,
        kind: &'static str,
        summary: String,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        let [summary, cause, remedy] = [summary, cause.into(), remedy.into()].map(text::lines);
        Finding { severity: self, kind, summary, cause, remedy, member_id: None }
    }
}

/// Joins names as in a sentence: `a, b and c`.
pub fn listing(names: impl IntoIterator<Item = String>) -> String {
    let mut names: Vec<_> = names.into_iter().collect();
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

/// Formats a number with a noun in the singular or plural: `1 voter`, `2 voters`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a number of seconds in a convenient unit, rounded down: `90 seconds`, `5 minutes`, `3 days`.
pub fn span(secs: u64) -> String {
    match secs {
        ..120 => count(secs, "second"),
        120..7200 => count(secs / 60, "minute"),
        7200..172_800 => count(secs / 3600, "hour"),
        _ => count(secs / 86_400, "day"),
    }
}

/// Formats a short time: `0.4 ms`, `1230 ms`.
pub fn millis(time: std::time::Duration) -> String {
    let millis = time.as_secs_f64() * 1000.0;
    format!("{millis:.*} ms", usize::from(millis < 10.0))
}

/// Formats a number of bytes: `512 B`, `1.50 GiB`.
pub fn size(bytes: u64) -> String {
    match bytes.checked_ilog2().unwrap_or(0) / 10 {
        0 => format!("{bytes} B"),
        unit => {
            let prefix = ["K", "M", "G", "T", "P", "E"][unit as usize - 1];
            format!("{:.2} {prefix}iB", bytes as f64 / (1u64 << (10 * unit)) as f64)
        }
    }
}

/// Formats a name as the last argument of an advised command.
pub fn argument(name: &str) -> String {
    format!("{}{}", if name.starts_with('-') { "-- " } else { "" }, text::shell_word(name))
}
