//! Records when the background work of a load runs: compactions, full lists, snapshots and scrapes.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use serde::Serialize;

/// The chores of one run. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ChoreLog(Arc<Mutex<Vec<Entry>>>);

#[derive(Debug)]
struct Entry {
    name: &'static str,
    start: Instant,
    end: Option<Instant>,
}

/// One chore. Times count from the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Chore {
    pub name: &'static str,
    pub start_seconds: f64,
    pub end_seconds: f64,
}

impl ChoreLog {
    /// Awaits `work`, and records when it has run.
    pub async fn record<T>(&self, name: &'static str, work: impl Future<Output = T>) -> T {
        let index = {
            let mut entries = self.0.lock().expect("no chore panicked");
            entries.push(Entry { name, start: Instant::now(), end: None });
            entries.len() - 1
        };
        let outcome = work.await;
        self.0.lock().expect("no chore panicked")[index].end = Some(Instant::now());
        outcome
    }

    /// All chores of the run that began at `origin`. One that is still running ends now.
    pub fn since(&self, origin: Instant) -> Vec<Chore> {
        let chore = |entry: &Entry| Chore {
            name: entry.name,
            start_seconds: super::seconds_since(origin, entry.start),
            end_seconds: super::seconds_since(origin, entry.end.unwrap_or_else(Instant::now)),
        };
        self.0.lock().expect("no chore panicked").iter().map(chore).collect()
    }
}
