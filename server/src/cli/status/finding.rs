//! One thing that `daymark status` has found.

use serde::Serialize;

/// Something that is wrong, or soon will be.
#[derive(Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A stable name for programs. docs/commands.md lists them.
    pub kind: &'static str,
    pub summary: String,
    pub cause: String,
    pub remedy: String,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// It makes the exit code 1.
    Problem,
    Warning,
}

impl Severity {
    /// A finding of this severity.
    pub fn of(
        self,
        kind: &'static str,
        summary: String,
        cause: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Finding {
        Finding { severity: self, kind, summary, cause: cause.into(), remedy: remedy.into() }
    }
}

/// Names as in a sentence: `a, b and c`.
pub fn listing(names: impl IntoIterator<Item = String>) -> String {
    let mut names: Vec<_> = names.into_iter().collect();
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

/// A number with its noun: `1 voter`, `2 voters`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A span of time in its largest unit.
pub fn span(secs: u64) -> String {
    match secs {
        ..120 => count(secs, "second"),
        120..7200 => count(secs / 60, "minute"),
        7200..172_800 => count(secs / 3600, "hour"),
        _ => count(secs / 86_400, "day"),
    }
}
