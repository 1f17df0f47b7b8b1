//! [`Finding`], a problem or warning that `daymark status` reports. The checks in the neighbouring files create
//! findings, and `daymark status` prints the findings below its table of members. The functions here format lists,
//! counts and durations for the text of a finding.

use serde::Serialize;

/// Something that is wrong with the cluster, or soon will be.
#[derive(Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A stable identifier for programs, such as `disk-full`. `docs/commands.md` lists all these identifiers.
    pub kind: &'static str,
    /// What is wrong, in a sentence or two.
    pub summary: String,
    /// The cause, or the symptoms.
    pub cause: String,
    /// What the operator should do.
    pub remedy: String,
}

/// How serious a finding is. Problems sort before warnings.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something is wrong now. `daymark status` exits with 1.
    Problem,
    /// Something needs attention, but does not change the exit code.
    Warning,
}

impl Severity {
    /// Creates a finding of this severity.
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
