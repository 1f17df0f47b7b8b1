//! Counts what a run has done and checked, by kind. The process of a seed prints its counts as one line, and the test
//! adds them up.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;

/// The milliseconds for which things went wrong.
pub const FAULT_MILLIS: &str = "milliseconds under faults";
pub const CLUSTERS: &str = "clusters";

thread_local! {
    static COUNTS: RefCell<BTreeMap<(&'static str, &'static str), u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Counts one of `kind` in `group`.
pub fn count(group: &'static str, kind: &'static str) {
    add(group, kind, 1);
}

pub fn add(group: &'static str, kind: &'static str, number: u64) {
    COUNTS.with_borrow_mut(|counts| *counts.entry((group, kind)).or_default() += number);
}

/// The counts of this thread, for [`Tally::add_line`].
pub fn line() -> String {
    let item = |((group, kind), number): (&(&str, &str), &u64)| format!("{group}={kind}={number};");
    COUNTS.with_borrow(|counts| counts.iter().map(item).collect())
}

/// The sum of many runs.
#[derive(Default)]
pub struct Tally(BTreeMap<String, BTreeMap<String, u64>>);

impl Tally {
    pub fn add_line(&mut self, line: &str) {
        for item in line.split_terminator(';') {
            let [group, kind, number] = item.split('=').collect::<Vec<_>>()[..] else { panic!("no count: {item}") };
            let sum = self.0.entry(group.into()).or_default().entry(kind.into()).or_default();
            *sum += number.parse::<u64>().expect("it was a number");
        }
    }

    pub fn of(&self, group: &str, kind: &str) -> u64 {
        self.0.get(group).and_then(|kinds| kinds.get(kind)).copied().unwrap_or(0)
    }

    /// The simulated time under faults.
    pub fn hours(&self) -> f64 {
        self.of("runs", FAULT_MILLIS) as f64 / 3_600_000.0
    }

    /// A table of all groups and kinds.
    pub fn table(&self) -> String {
        let mut table = String::new();
        for (group, kinds) in &self.0 {
            let sum = if group == "runs" { String::new() } else { kinds.values().sum::<u64>().to_string() };
            writeln!(table, "{group:<44}{sum:>12}").expect("a string takes all");
            for (kind, number) in kinds.iter().filter(|(kind, _)| *kind != FAULT_MILLIS) {
                writeln!(table, "  {kind:<42}{number:>12}").expect("a string takes all");
            }
        }
        table
    }
}
