//! The results of the incidents, and their tables. The names of the fields are the keys of the JSON file. Arrays of two
//! hold the baseline first, and the candidate second.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use serde::Serialize;

use super::{
    leases::LeaseCounts,
    load::{LATENCY_MAX, Sample},
    plan::{Incident, IncidentSettings},
};
use crate::compare::plan::{Case, Pair};

/// The resolution of a timeline.
pub const SLOT: Duration = Duration::from_millis(100);

/// Everything that the incidents have shown.
#[derive(Serialize)]
pub struct Incidents {
    pub settings: IncidentSettings,
    pub skipped: Vec<Skipped>,
    /// The sums of each incident over the rounds. They only count rounds in which it was carried out on both sides.
    pub rows: Vec<Sum>,
    /// The sums of each round over the incidents.
    pub rounds: Vec<Sum>,
    pub total: Sum,
    pub pairs: Vec<Pair<Run>>,
}

/// An incident that this machine or user cannot cause.
#[derive(Serialize)]
pub struct Skipped {
    pub load: &'static str,
    pub why: String,
}

/// Counts of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Counts {
    pub requests: u64,
    /// Includes those that have failed.
    pub late: u64,
    pub failed: u64,
    /// The longest time until a response or a failure.
    pub slowest_millis: f64,
}

/// The counts of several runs.
#[derive(Default, Serialize)]
pub struct Sum {
    pub name: String,
    pub sides: [Counts; 2],
    /// The candidate's late requests divided by the baseline's; `None` if that has none.
    pub late_ratio: Option<f64>,
}

/// One incident on one store. Times count from one second before the fault.
#[derive(Default, Serialize)]
pub struct Run {
    /// Why it could not be carried out. All other fields are then empty.
    pub error: Option<String>,
    #[serde(flatten)]
    pub counts: Counts,
    /// The number of failed requests for each error text.
    pub errors: BTreeMap<String, u64>,
    pub steps: Vec<Step>,
    /// Whether requests were served in time again when the load ended.
    pub has_recovered: bool,
    /// Writes that are missing or were applied twice, and stale reads.
    pub violations: Vec<String>,
    /// All zero in an incident without leases.
    pub leases: LeaseCounts,
    /// The slowest of the requests that were due in each 100 ms, or 0.
    pub slowest_millis_by_slot: Vec<f64>,
    pub failed_by_slot: Vec<u64>,
}

/// Something that was done to a member, which is named by its role before the incident, or to the whole cluster.
#[derive(Serialize)]
pub struct Step {
    pub action: &'static str,
    pub member: &'static str,
    pub start_seconds: f64,
    pub end_seconds: f64,
}

impl Counts {
    fn add(&mut self, more: Self) {
        self.requests += more.requests;
        self.late += more.late;
        self.failed += more.failed;
        self.slowest_millis = self.slowest_millis.max(more.slowest_millis);
    }
}

impl Run {
    /// Counts the requests that were due from `origin` on.
    pub fn of(samples: &[Sample], origin: Duration) -> Self {
        let samples = samples.iter().filter(|sample| sample.due >= origin);
        let slot = |sample: &Sample| ((sample.due - origin).as_nanos() / SLOT.as_nanos()) as usize;
        let slots = samples.clone().map(|sample| slot(sample) + 1).max().unwrap_or(0);
        let mut run =
            Self { slowest_millis_by_slot: vec![0.0; slots], failed_by_slot: vec![0; slots], ..Self::default() };
        for sample in samples {
            let slowest_millis = sample.latency.as_micros() as f64 / 1e3;
            let failed = sample.error.is_some().into();
            run.counts.add(Counts { requests: 1, late: sample.is_late().into(), failed, slowest_millis });
            let slowest = &mut run.slowest_millis_by_slot[slot(sample)];
            *slowest = slowest.max(slowest_millis);
            run.failed_by_slot[slot(sample)] += failed;
            if let Some(error) = &sample.error {
                *run.errors.entry(error.clone()).or_default() += 1;
            }
        }
        run
    }

    /// The result in a few words.
    pub fn summary(&self) -> String {
        let Counts { late, failed, slowest_millis, .. } = self.counts;
        match self.error {
            Some(_) => "not carried out".to_owned(),
            None => format!("{late} late ({failed} failed, slowest {slowest_millis:.0} ms)"),
        }
    }
}

impl Sum {
    /// `None` without pairs.
    fn of<'a>(name: String, pairs: impl Iterator<Item = &'a Pair<Run>>) -> Option<Self> {
        let sides = pairs.map(|pair| pair.reports.each_ref().map(|run| run.counts)).reduce(|mut sum, counts| {
            sum.iter_mut().zip(counts).for_each(|(sum, counts)| sum.add(counts));
            sum
        })?;
        let late_ratio = (sides[0].late > 0).then(|| sides[1].late as f64 / sides[0].late as f64);
        Some(Self { name, sides, late_ratio })
    }

    fn cells(&self) -> Vec<String> {
        let side = |it: &Counts| [it.late.to_string(), it.failed.to_string(), format!("{:.0}", it.slowest_millis)];
        let ratio = self.late_ratio.map_or("-".to_owned(), |ratio| format!("{ratio:.2}"));
        [self.name.clone()].into_iter().chain(self.sides.iter().flat_map(side)).chain([ratio]).collect()
    }
}

impl Incidents {
    pub fn new(settings: IncidentSettings, skipped: Vec<Skipped>) -> Self {
        Self { settings, skipped, rows: Vec::new(), rounds: Vec::new(), total: Sum::default(), pairs: Vec::new() }
    }

    /// The pairs in which the incident was carried out on both sides.
    fn complete(&self) -> impl Iterator<Item = &Pair<Run>> {
        self.pairs.iter().filter(|pair| pair.reports.iter().all(|run| run.error.is_none()))
    }

    pub fn pairs_of(&self, load: &str) -> impl Iterator<Item = &Pair<Run>> {
        self.complete().filter(move |pair| pair.load == load)
    }

    /// Computes the sums, and returns what they do not tell.
    pub fn conclude(&mut self, cases: &[Case], labels: [&str; 2]) -> Vec<String> {
        self.rows = cases.iter().filter_map(|case| Sum::of(case.name.to_owned(), self.pairs_of(case.name))).collect();
        let round = |round| Sum::of(format!("round {round}"), self.complete().filter(|pair| pair.round == round));
        self.rounds = (1..=self.pairs.last().map_or(0, |pair| pair.round)).filter_map(round).collect();
        self.total = Sum::of("total".to_owned(), self.complete()).unwrap_or_default();
        let mut notes = Vec::new();
        for alike in self.skipped.chunk_by(|one, next| one.why == next.why) {
            let names: Vec<_> = alike.iter().map(|skipped| skipped.load).collect();
            notes.push(format!("The total leaves out {}, which were skipped: {}.", names.join(", "), alike[0].why));
        }
        for Pair { load, round, reports } in &self.pairs {
            for (run, label) in reports.iter().zip(labels) {
                let place = format!("{load} on {label} in round {round}");
                notes.extend(run.violations.iter().map(|violation| format!("After {place}: {violation}.")));
                match &run.error {
                    Some(error) => {
                        notes.push(format!("{place} could not be carried out, and is not counted: {error}."))
                    }
                    None if run.has_recovered => {}
                    None => notes.push(format!("Requests were still late when the load of {place} ended.")),
                }
            }
        }
        notes
    }

    /// Fails if an incident could not be carried out, or a store has broken its guarantees.
    pub fn check(&self) -> Result<()> {
        let count =
            |holds: fn(&Run) -> bool| self.pairs.iter().flat_map(|pair| &pair.reports).filter(|run| holds(run)).count();
        let wrong = count(|run| !run.violations.is_empty());
        ensure!(wrong == 0, "in {wrong} runs, a write was lost or applied twice, or a read was stale");
        let broken = count(|run| run.error.is_some());
        ensure!(broken == 0, "{broken} incidents could not be carried out");
        Ok(())
    }

    fn head(first: &str, labels: [&str; 2]) -> Vec<String> {
        let side = |label| [format!("{label}: late"), "failed".to_owned(), "slowest, ms".to_owned()];
        [first.to_owned()].into_iter().chain(labels.into_iter().flat_map(side)).chain(["ratio".to_owned()]).collect()
    }

    /// The head of the table and its rows.
    pub fn cells(&self, labels: [&str; 2]) -> Vec<Vec<String>> {
        let skipped =
            |skipped: &Skipped| [skipped.load, "skipped", "", "", "skipped", "", "", ""].map(str::to_owned).into();
        let mut cells = vec![Self::head("incident", labels)];
        cells.extend(self.rows.iter().map(Sum::cells));
        cells.extend(self.skipped.iter().map(skipped));
        cells.extend((!self.rows.is_empty()).then(|| self.total.cells()));
        cells
    }

    /// The same for the rounds; `None` if there is only one.
    pub fn cells_by_round(&self, labels: [&str; 2]) -> Option<Vec<Vec<String>>> {
        let rows = self.rounds.iter().map(Sum::cells);
        (self.rounds.len() > 1).then(|| [Self::head("all incidents", labels)].into_iter().chain(rows).collect())
    }

    /// The slowest request of each round of an incident on one side, in ascending order.
    pub fn slowest_by_round(&self, load: &str, side: usize) -> String {
        let mut millis: Vec<_> = self.pairs_of(load).map(|pair| pair.reports[side].counts.slowest_millis).collect();
        millis.sort_by(f64::total_cmp);
        millis.iter().map(|millis| format!("{millis:.0}")).collect::<Vec<_>>().join(", ") + " ms"
    }

    pub fn conclusion(&self, [baseline, candidate]: [&str; 2]) -> String {
        if self.rows.is_empty() {
            return "No incident was carried out on both sides.".to_owned();
        }
        let [theirs, ours] = self.total.sides;
        let mut conclusion = format!(
            "With {candidate}, {} requests were late, of which {} failed. With {baseline}, {} were late, of which {} failed.",
            ours.late, ours.failed, theirs.late, theirs.failed
        );
        for (side, label) in [(1, candidate), (0, baseline)] {
            let leases: LeaseCounts = self.complete().map(|pair| pair.reports[side].leases).sum();
            if leases.granted > 0 {
                conclusion += &format!("\nWith {label}, {leases}.");
            }
        }
        conclusion
    }

    /// How to read the table.
    pub fn legend(&self, [baseline, candidate]: [&str; 2]) -> String {
        let mut legend = format!(
            "One follower, the own member, got {} requests a second, half of them writes. A request is late if it fails or\n\
             takes more than {LATENCY_MAX:?}. The ratio is the late requests of {candidate} divided by those of {baseline}.",
            self.settings.rate
        );
        for load in self.rows.iter().map(|row| &row.name).filter(|name| Incident::named(name).uses_all_endpoints()) {
            legend += &format!("\nIn {load}, the requests were spread over all members.");
        }
        if self.rounds.len() > 1 {
            legend += &format!("\nThe counts are sums over {} rounds.", self.rounds.len());
        }
        if !self.rows.is_empty() && self.complete().flat_map(|pair| &pair.reports).all(|run| run.violations.is_empty())
        {
            legend += "\nNo acknowledged write was missing afterwards, and none was applied twice.";
        }
        legend
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: IncidentSettings = IncidentSettings { rate: 80, hang_seconds: 8.0, megabytes: 400 };
    const LABELS: [&str; 2] = ["etcd", "Daymark"];

    /// Requests that are 60 ms apart, each with its latency and whether it fails.
    fn run(requests: &[(u64, bool)]) -> Run {
        let sample = |(&(millis, fails), number): (&(u64, bool), u64)| Sample {
            due: Duration::from_millis(60 * number),
            latency: Duration::from_millis(millis),
            error: fails.then(|| "no leader".to_owned()),
        };
        Run {
            has_recovered: true,
            ..Run::of(&requests.iter().zip(0..).map(sample).collect::<Vec<_>>(), Duration::ZERO)
        }
    }

    #[test]
    fn a_request_is_late_if_it_fails_or_is_slow() {
        let run = run(&[(100, false), (101, false), (2, true), (700, true), (3, false)]);
        assert_eq!(run.counts, Counts { requests: 5, late: 3, failed: 2, slowest_millis: 700.0 });
        assert_eq!(run.slowest_millis_by_slot, [101.0, 700.0, 3.0]);
        assert_eq!(run.failed_by_slot, [0, 2, 0]);
    }

    #[test]
    fn requests_of_the_warm_up_are_not_counted() {
        let sample = |millis| Sample { due: Duration::from_millis(millis), latency: 2 * LATENCY_MAX, error: None };
        let run = Run::of(&[0, 499, 500, 650].map(sample), Duration::from_millis(500));
        assert_eq!((run.counts.late, run.slowest_millis_by_slot), (2, vec![200.0; 2]));
    }

    #[test]
    fn totals_leave_out_what_only_one_side_went_through() {
        let skipped = Skipped { load: "own-disk-hang", why: "it needs root".to_owned() };
        let mut incidents = Incidents::new(SETTINGS, vec![skipped]);
        let pair = |load, round, reports| Pair { load, round, reports };
        incidents.pairs.push(pair("defrag", 1, [run(&[(200, false); 3]), run(&[(1, false)])]));
        incidents.pairs.push(pair("defrag", 2, [run(&[(900, true)]), run(&[(150, false)])]));
        incidents.check().expect("failed requests are a result");
        let broken = Run { error: Some("a member has ended".to_owned()), ..Run::default() };
        incidents.pairs.push(pair("own-kill", 2, [run(&[(5000, true)]), broken]));
        let notes = incidents.conclude(&SETTINGS.cases(), LABELS);
        let rows: Vec<_> = incidents.cells(LABELS)[1..].iter().map(|row| row.join("|")).collect();
        assert_eq!(
            rows,
            ["defrag|4|1|900|1|0|150|0.25", "own-disk-hang|skipped|||skipped|||", "total|4|1|900|1|0|150|0.25"]
        );
        assert_eq!(incidents.rounds.iter().map(|round| round.late_ratio).collect::<Vec<_>>(), [Some(0.0), Some(1.0)]);
        assert!(notes[0].contains("needs root") && notes[1].starts_with("own-kill on Daymark in round 2"), "{notes:?}");
        assert!(incidents.check().is_err());
    }

    #[test]
    fn the_conclusion_sums_the_leases_of_all_rounds() {
        let mut incidents = Incidents::new(SETTINGS, Vec::new());
        let losing = |lost| Run {
            leases: LeaseCounts { granted: 20, lost, renewals: 50, failed_renewals: 2 * lost },
            ..run(&[(1, false)])
        };
        incidents.pairs.extend([1, 2].map(|round| Pair { load: "all-disks-hang", round, reports: [3, 0].map(losing) }));
        incidents.conclude(&SETTINGS.cases(), LABELS);
        let conclusion = incidents.conclusion(LABELS);
        assert!(conclusion.contains("With Daymark, 0 of 40 leases were lost"), "{conclusion}");
        assert!(conclusion.ends_with("With etcd, 6 of 40 leases were lost, and 12 of 100 renewals failed."));
    }

    #[test]
    fn a_violation_fails_the_comparison() {
        let mut incidents = Incidents::new(SETTINGS, Vec::new());
        let wrong = Run { violations: vec!["a write is missing".to_owned()], ..run(&[(1, false)]) };
        incidents.pairs.push(Pair { load: "defrag", round: 1, reports: [run(&[(1, false)]), wrong] });
        assert!(incidents.conclude(&SETTINGS.cases(), LABELS)[0].contains("a write is missing"));
        assert!(incidents.check().is_err() && !incidents.legend(LABELS).contains("No acknowledged write"));
    }
}
