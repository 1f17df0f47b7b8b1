//! Finds how many Kubernetes nodes a store carries. Short probes on a growing store give a first estimate. Long runs on a
//! new cluster then have to pass in every round, or else the estimate is lowered by a step.

use anyhow::{Result, bail, ensure};
use serde::Serialize;

use super::{
    plan::Settings,
    say,
    servers::{DiskFull, Ended},
};
use crate::{interrupt, report::Report, stalls::Stalls};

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

/// What is known about the capacity of a store, also if the search has ended early.
#[derive(Default, Serialize)]
pub struct Search {
    /// The nodes that have passed every round.
    pub carried: Option<u32>,
    /// In the order of the runs, so the last one has the fewest nodes. Without any, the store may carry more.
    pub failed: Vec<Failure>,
    /// The runs that have passed with the latest size. They move into pairs once both sides have a capacity.
    pub unpaired: Vec<Report>,
}

/// A size that a store has not carried.
#[derive(Serialize)]
pub struct Failure {
    pub nodes: u32,
    pub why: String,
    pub generator_limited: bool,
    /// Whether something other than a verdict has ended it, such as a crash or a failed snapshot.
    pub is_error: bool,
    /// Those of the run that has not passed.
    pub stalls: Option<Stalls>,
}

/// A run that has ended, but has not passed.
#[derive(Debug)]
struct Missed {
    reasons: Vec<String>,
    generator_limited: bool,
    stalls: Option<Stalls>,
}

impl std::fmt::Display for Missed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reasons.join("; "))
    }
}

impl std::error::Error for Missed {}

/// Fails unless the run passes.
fn carry(plane: &dyn ControlPlane, nodes: u32, seconds: f64, backs_up: bool) -> Result<Report> {
    let report = plane.play(nodes, seconds, backs_up)?;
    let p99 = report.latency_micros.p99 / 1e3;
    say(&format!("    {nodes} nodes for {seconds} s, with a p99 of {p99:.1} ms: {}", report.verdict));
    ensure!(
        report.verdict.passed,
        Missed { reasons: report.verdict.reasons, generator_limited: report.generator_limited, stalls: report.stalls }
    );
    Ok(report)
}

/// A store that stalls or crashes has not carried that size either, but may carry a smaller one. A full disk says
/// nothing about the store, so it ends the search.
fn failure(nodes: u32, error: anyhow::Error) -> Result<Failure> {
    if interrupt::is_requested() || error.is::<DiskFull>() {
        return Err(error);
    }
    let (missed, why) = (error.downcast_ref::<Missed>(), format!("{error:#}"));
    if missed.is_none() {
        say(&format!("    {nodes} nodes: {why}"));
    }
    let why = error.downcast_ref::<Ended>().map_or(why, |ended| format!("a member has ended with {}", ended.status));
    let generator_limited = missed.is_some_and(|missed| missed.generator_limited);
    let stalls = missed.and_then(|missed| missed.stalls.clone());
    Ok(Failure { nodes, why, generator_limited, is_error: missed.is_none(), stalls })
}

impl Search {
    /// Begins the long runs with `first` nodes, or else with what the probes find.
    pub fn run(&mut self, settings: &Settings, first: Option<u32>, on_new: impl Fn(Trial) -> Result<()>) -> Result<()> {
        let mut nodes = first.unwrap_or(FIRST_NODES);
        if first.is_none() {
            let (mut stored, mut next) = (0, FIRST_NODES);
            let probed = on_new(&mut |plane| {
                while next <= PROBED_NODES_MAX {
                    plane.grow(stored, next)?;
                    let probe = || carry(plane, next, settings.seconds.min(PROBE_SECONDS_MAX), false);
                    // One disturbed probe would cap the whole search.
                    probe().or_else(|error| if error.is::<Missed>() { probe() } else { Err(error) })?;
                    (nodes, stored, next) = (next, next, (f64::from(next) * STEP).ceil() as u32);
                }
                Ok(())
            });
            self.failed.extend(probed.err().map(|error| failure(next, error)).transpose()?);
        }
        while nodes > 0 {
            let confirmed = on_new(&mut |plane| {
                say(&format!("    storing and ageing the objects of {nodes} nodes"));
                plane.grow(0, nodes)?;
                for _ in 0..settings.rounds {
                    self.unpaired.push(carry(plane, nodes, settings.seconds, true)?);
                }
                Ok(())
            });
            let Err(error) = confirmed else {
                say(&format!("    it carries {nodes} nodes"));
                self.carried = Some(nodes);
                return Ok(());
            };
            self.failed.push(failure(nodes, error)?);
            self.unpaired.clear();
            nodes = (f64::from(nodes) / STEP) as u32;
        }
        bail!("it does not carry a single node")
    }

    /// What the table does not tell about the store with this label.
    pub fn notes(&self, label: &str) -> Vec<String> {
        let failed = self.failed.iter().map(|it| format!("{label} did not carry {} nodes: {}.", it.nodes, it.why));
        let passed = self.unpaired.first().map(|run| {
            let (nodes, rounds) = (&run.settings["nodes"], self.unpaired.len());
            match self.carried {
                Some(_) => format!("{label} carried {nodes} nodes in every round."),
                None => {
                    format!("{label} carried {nodes} nodes in its first {rounds} rounds, and the others did not end.")
                }
            }
        });
        let open = self.carried.filter(|_| self.failed.is_empty());
        let open = open
            .map(|nodes| format!("{label} carries at least {nodes} nodes, the most that were tried. Raise --nodes."));
        failed.chain(passed).chain(open).collect()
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

    fn settings() -> Settings {
        Settings::example(Preset::Capacity, Some(3))
    }

    #[test]
    fn a_crash_is_a_limit_that_later_failures_do_not_hide() {
        let (has_crashed, mut search) = (Cell::new(false), Search::default());
        let outcome = search.run(&settings(), Some(1500), |trial| {
            ensure!(has_crashed.replace(true), "a member has ended");
            trial(&Tiring::default())
        });
        outcome.expect("fewer nodes");
        let failed: Vec<_> = search.failed.iter().map(|it| (it.nodes, it.is_error)).collect();
        assert_eq!((search.carried, &failed[..]), (Some(960), &[(1500, true), (1200, false)][..]));
        assert_eq!(search.notes("etcd")[0], "etcd did not carry 1500 nodes: a member has ended.");
    }

    #[test]
    fn a_capacity_has_passed_every_round() {
        for (first, carried, failed) in [(None, 978, Some(1223)), (Some(1250), 1000, Some(1250)), (Some(10), 10, None)]
        {
            let mut search = Search::default();
            search.run(&settings(), first, |trial| trial(&Tiring::default())).expect("some nodes");
            assert_eq!(search.unpaired.iter().map(|run| run.succeeded).collect::<Vec<_>>(), [carried; 3]);
            assert_eq!(search.failed.last().map(|failure| failure.nodes), failed);
        }
    }
}
