//! Finds how many Kubernetes nodes a store carries. Short probes on a growing store give a first estimate. Long runs on a
//! new cluster then have to pass in every round, or else the estimate is lowered by a step.

use anyhow::{Result, ensure};

use super::{plan::Settings, say};
use crate::{interrupt, report::Report};

/// The factor between two sizes that are tried, and so the precision of the result.
pub const STEP: f64 = 1.25;
const FIRST_NODES: u32 = 500;
/// Where the probes end, because the members then need about 40 GB of disk.
const PROBED_NODES_MAX: u32 = 50_000;
const PROBE_SECONDS_MAX: f64 = 30.0;

/// A new cluster that serves a control plane.
pub trait ControlPlane {
    /// Adds the objects of further nodes, and ages the store in proportion to them.
    fn grow(&self, before: u32, nodes: u32) -> Result<()>;
    /// Runs the load of `nodes`. `backs_up` adds a snapshot.
    fn play(&self, nodes: u32, seconds: f64, backs_up: bool) -> Result<Report>;
}

/// Work that needs a new cluster.
pub type Trial<'a> = &'a mut dyn FnMut(&dyn ControlPlane) -> Result<()>;

/// What a store has carried.
#[derive(Default)]
pub struct Capacity {
    /// One run for each round, all with the same number of nodes.
    pub passed: Vec<Report>,
    /// The run with the fewest nodes that has failed. Without one, the store may carry more.
    pub failed: Option<Report>,
}

/// Begins the long runs with `first` nodes, or else with what the probes find.
pub fn find(settings: &Settings, first: Option<u32>, on_new: impl Fn(Trial) -> Result<()>) -> Result<Capacity> {
    let (mut nodes, mut found) = (first.unwrap_or(FIRST_NODES), Capacity::default());
    let play = |plane: &dyn ControlPlane, nodes, seconds, backs_up| {
        let report = plane.play(nodes, seconds, backs_up)?;
        let p99 = report.latency_micros.p99 / 1e3;
        say(&format!("    {nodes} nodes for {seconds} s, with a p99 of {p99:.1} ms: {}", report.verdict));
        anyhow::Ok(report)
    };
    // A store that stalls or runs out of memory has not carried that size, but may carry a smaller one.
    let on_new = |trial: Trial| match on_new(trial) {
        Err(error) if interrupt::is_requested() => Err(error),
        outcome => Ok(outcome.inspect_err(|error| say(&format!("    {error:#}"))).is_ok()),
    };
    if first.is_none() {
        on_new(&mut |plane| {
            let (mut stored, mut next) = (0, FIRST_NODES);
            while next <= PROBED_NODES_MAX {
                plane.grow(stored, next)?;
                let probe = || play(plane, next, settings.seconds.min(PROBE_SECONDS_MAX), false);
                // One disturbed probe would cap the whole search.
                let report = probe().and_then(|report| if report.verdict.passed { Ok(report) } else { probe() })?;
                if !report.verdict.passed {
                    found.failed = Some(report);
                    break;
                }
                (nodes, stored, next) = (next, next, (f64::from(next) * STEP).ceil() as u32);
            }
            Ok(())
        })?;
    }
    loop {
        found.passed.clear();
        let has_run = on_new(&mut |plane| {
            say(&format!("    storing and ageing the objects of {nodes} nodes"));
            plane.grow(0, nodes)?;
            for _ in 0..settings.rounds {
                let report = play(plane, nodes, settings.seconds, true)?;
                if !report.verdict.passed {
                    found = Capacity { passed: Vec::new(), failed: Some(report) };
                    break;
                }
                found.passed.push(report);
            }
            Ok(())
        })?;
        if has_run && !found.passed.is_empty() {
            return Ok(found);
        }
        nodes = (f64::from(nodes) / STEP) as u32;
        ensure!(nodes > 0, "it does not carry a single node");
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::compare::plan::Preset;

    /// Carries 2,000 nodes in a probe, 1,500 in a long run, and 1,000 in its third long run.
    #[derive(Default)]
    struct Tiring {
        stored: Cell<u32>,
        long_runs: Cell<u32>,
    }

    impl ControlPlane for Tiring {
        fn grow(&self, before: u32, nodes: u32) -> Result<()> {
            assert_eq!(self.stored.replace(nodes), before);
            Ok(())
        }

        fn play(&self, nodes: u32, _: f64, backs_up: bool) -> Result<Report> {
            assert_eq!(self.stored.get(), nodes);
            self.long_runs.update(|runs| runs + u32::from(backs_up));
            let mut report = Report { succeeded: nodes.into(), ..Report::default() };
            report.verdict.passed = nodes <= [2000, 1500, 1500, 1000][self.long_runs.get() as usize];
            Ok(report)
        }
    }

    #[test]
    fn a_capacity_has_passed_every_round() {
        let settings =
            Settings { preset: Preset::Capacity, rounds: 3, seconds: 600.0, members: Some(3), nodes: 0, threads: 1 };
        for (first, carried, failed) in [(None, 978, Some(1223)), (Some(1250), 1000, Some(1250)), (Some(10), 10, None)]
        {
            let found = find(&settings, first, |trial| trial(&Tiring::default())).expect("some nodes");
            assert_eq!(found.passed.iter().map(|run| run.succeeded).collect::<Vec<_>>(), [carried; 3]);
            assert_eq!(found.failed.map(|run| run.succeeded), failed);
        }
    }
}
