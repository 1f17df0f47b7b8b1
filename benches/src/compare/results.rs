//! The results of a comparison: its runs, the rows that are computed from them, and their form as text. The names of
//! the fields are the keys of the JSON file.

use std::ops::Range;

use serde::Serialize;

use super::{
    capacity,
    incidents::Incidents,
    machine::Machine,
    plan::{Case, Metric, Pair, Preset, Settings},
    stats::{self, CONFIDENCE_PERCENT, PAIRS_MIN, Ratio},
};
use crate::{
    report::Report,
    stalls::Stalls,
    store::{ClusterSize, Product},
};

/// A smaller difference names no winner, however certain it is: two clusters of one program differ by that much.
const DIFFERENCE_MIN: f64 = 1.05;
/// Less disk traffic than this in a run is that of a server's own log and files, whatever the load is.
const DISK_MEGABYTES_MIN: f64 = 1.0;

/// Everything that a comparison has found. Arrays of two hold the baseline first, and the candidate second.
#[derive(Serialize)]
pub struct Results {
    /// When it began, in UTC.
    pub date: String,
    pub generator_version: &'static str,
    pub machine: Machine,
    pub settings: Settings,
    pub sides: [Contender; 2],
    pub loads: Vec<Case>,
    /// Why it has ended early.
    pub stopped: Option<String>,
    pub rows: Vec<Row>,
    /// What a reader has to know to trust the rows.
    pub notes: Vec<String>,
    pub pairs: Vec<Pair>,
    /// Empty unless the preset is `capacity`.
    pub searches: [capacity::Search; 2],
    /// The results of the preset `incidents`, which has no other rows and pairs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incidents: Option<Incidents>,
}

/// What was compared.
#[derive(Serialize)]
pub struct Contender {
    /// A short name that the other side does not have.
    pub label: String,
    pub product: Option<Product>,
    /// `None` if an existing cluster does not show its member list.
    pub size: Option<ClusterSize>,
    /// Its program and flags, or its endpoints.
    pub source: String,
}

/// One figure of one load.
#[derive(Serialize)]
pub struct Row {
    pub load: &'static str,
    pub metric: Metric,
    /// The values of the rounds in which both sides have one.
    pub values: Vec<[f64; 2]>,
    pub means: [Option<f64>; 2],
    pub ratio: Option<Ratio>,
    /// Whether the load generator was the limit in at least half of the rounds.
    pub generator_limited: [bool; 2],
    /// Whether a capacity is only a lower bound, because no larger size has failed.
    pub at_least: [bool; 2],
    pub finding: Finding,
}

/// What a row shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Finding {
    BaselineIsBetter,
    CandidateIsBetter,
    Noise,
    Negligible,
    /// The load generator has held back the side that does not look better.
    GeneratorLimited,
    /// The side that does not look better has carried the most nodes that were tried.
    LimitNotReached,
    OperationsFailed,
    TooFewRounds,
    /// Neither side has had disk traffic worth comparing.
    NoDiskTraffic,
    /// A value is 0 or missing.
    NoRatio,
}

impl Finding {
    fn of(metric: Metric, ratio: Option<Ratio>, generator_limited: [bool; 2]) -> Self {
        let Some(ratio) = ratio else { return Self::NoRatio };
        let winner = usize::from((ratio.estimate > 1.0) == metric.is_higher_better());
        let is_large = ratio.estimate.max(ratio.estimate.recip()) >= DIFFERENCE_MIN;
        if ratio.interval.is_none() {
            Self::TooFewRounds
        } else if ratio.is_significant() && is_large && !generator_limited[1 - winner] {
            [Self::BaselineIsBetter, Self::CandidateIsBetter][winner]
        } else if generator_limited.contains(&true) {
            Self::GeneratorLimited
        } else if ratio.is_significant() {
            Self::Negligible
        } else {
            Self::Noise
        }
    }

    /// What a ratio cannot tell of the megabytes of disk traffic in each round: that both sides have next to none, or
    /// that only one has any. A ratio needs values above 0, and would hide the clearest of all losses.
    fn of_idle_disks(megabytes: &[[f64; 2]]) -> Option<Self> {
        let is_busy = |round: &[f64; 2], side: usize| round[side] >= DISK_MEGABYTES_MIN;
        let never = |side| !megabytes.iter().any(|round| is_busy(round, side));
        let always = |side| megabytes.len() >= PAIRS_MIN && megabytes.iter().all(|round| is_busy(round, side));
        if never(0) && never(1) {
            return Some(Self::NoDiskTraffic);
        }
        let winner = (0..2).find(|side| never(*side) && always(1 - side) && Ratio::of(megabytes).is_none())?;
        Some([Self::BaselineIsBetter, Self::CandidateIsBetter][winner])
    }

    /// Each capacity is only known to within a step, which takes the place of a confidence interval.
    fn of_capacities(nodes: [f64; 2], has_limit: [bool; 2], generator_limited: [bool; 2]) -> (Ratio, Self) {
        // The sizes are rounded to whole nodes.
        let (estimate, margin) = (nodes[1] / nodes[0], capacity::STEP * 1.01);
        let ratio = Ratio { estimate, interval: Some([estimate / margin, estimate * margin]) };
        let finding = Self::of(Metric::Nodes, Some(ratio), generator_limited);
        let is_known = (0..2).all(|side| has_limit[side] || finding.winner() == Some(side));
        (ratio, if is_known { finding } else { Self::LimitNotReached })
    }

    /// The side that is better.
    pub fn winner(self) -> Option<usize> {
        [Self::BaselineIsBetter, Self::CandidateIsBetter].iter().position(|finding| *finding == self)
    }
}

impl Results {
    /// Whether there is nothing to report.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
            && self.searches.iter().all(|it| it.failed.is_empty() && it.unpaired.is_empty())
            && self.incidents.iter().all(|it| it.pairs.is_empty())
    }

    pub fn labels(&self) -> [&str; 2] {
        self.sides.each_ref().map(|side| side.label.as_str())
    }

    /// A title and the lines of the stalls for each run that has some, including the runs that did not carry their size.
    pub fn stalls(&self) -> Vec<(String, Vec<String>)> {
        let mut runs: Vec<(String, &Option<Stalls>)> = Vec::new();
        for (side, label) in self.labels().into_iter().enumerate() {
            let search = &self.searches[side];
            let paired = self.pairs.iter().map(|pair| (pair.round, &pair.reports[side]));
            for (round, report) in paired.chain((1..).zip(&search.unpaired)) {
                let mix = if report.settings["realistic"] == true { " in the realistic mix" } else { "" };
                let title = format!("{label} with {} nodes{mix}, round {round}", report.settings["nodes"]);
                runs.push((title, &report.stalls));
            }
            let failed = search.failed.iter();
            runs.extend(failed.map(|run| (format!("{label} with {} nodes, not carried", run.nodes), &run.stalls)));
        }
        let lines = |(title, stalls): (String, &Option<Stalls>)| {
            Some((title, stalls.as_ref().filter(|stalls| stalls.count > 0)?.lines()))
        };
        runs.into_iter().filter_map(lines).collect()
    }

    pub fn pairs_of(&self, load: &str) -> impl Iterator<Item = &Pair> {
        self.pairs.iter().filter(move |pair| pair.load == load)
    }

    /// The values of one side in all rounds.
    pub fn values(&self, load: &str, side: usize, of: impl Fn(&Report) -> Option<f64>) -> Vec<f64> {
        self.pairs_of(load).filter_map(|pair| of(&pair.reports[side])).collect()
    }

    fn count(&self, load: &str, side: usize, holds: fn(&Report) -> bool) -> usize {
        self.pairs_of(load).filter(|pair| holds(&pair.reports[side])).count()
    }

    /// Computes the rows from the runs, and adds notes about those.
    pub fn conclude(&mut self) {
        if let Some(incidents) = &mut self.incidents {
            let labels = self.sides.each_ref().map(|side| side.label.as_str());
            self.notes.extend(incidents.conclude(&self.loads, labels));
        }
        let cases = self
            .loads
            .iter()
            .flat_map(|case| self.settings.metrics(case).into_iter().map(|metric| (case.name, metric)));
        self.rows = cases.filter_map(|(load, metric)| self.row(load, metric)).collect();
        for load in self.loads.iter().map(|case| case.name) {
            for (side, Contender { label, .. }) in self.sides.iter().enumerate() {
                let rounds = self.pairs_of(load).count();
                let reports = self.pairs_of(load).map(|pair| &pair.reports[side]);
                let failed: Vec<_> = reports.filter(|report| !report.verdict.passed).collect();
                if let Some(worst) = failed.iter().max_by_key(|report| report.failed) {
                    let (count, mut reasons) = (failed.len(), worst.verdict.reasons.clone());
                    reasons
                        .extend(worst.errors.iter().max_by_key(|(_, count)| **count).map(|(error, _)| error.clone()));
                    let reasons = reasons.join("; ");
                    self.notes.push(format!("{label} did not carry {load} in {count} of {rounds} rounds: {reasons}."));
                }
            }
        }
        for (side, Contender { label, .. }) in self.sides.iter().enumerate() {
            self.notes.extend(self.searches[side].notes(label));
            let mut loads: Vec<_> =
                self.rows.iter().filter(|row| row.generator_limited[side]).map(|row| row.load).collect();
            loads.dedup();
            if !loads.is_empty() {
                self.notes.push(format!(
                    "The load generator was the limit for {label} in {}, so the figures with * understate it. Give the \
                     load generator idle cores, or more --threads.",
                    loads.join(", ")
                ));
            }
        }
    }

    fn row(&self, load: &'static str, metric: Metric) -> Option<Row> {
        let values_of = |metric: Metric| {
            let both = |pair: &Pair| Some([metric.of(&pair.reports[0])?, metric.of(&pair.reports[1])?]);
            self.pairs_of(load).filter_map(both).collect::<Vec<_>>()
        };
        let (values, rounds) = (values_of(metric), self.pairs_of(load).count());
        if rounds == 0 || (values.is_empty() && metric.is_of_processes()) {
            return None;
        }
        let means = [0, 1].map(|side| stats::mean(&self.values(load, side, |report| metric.of(report))));
        if metric == Metric::Nodes {
            let beyond = self.searches.each_ref().map(|search| search.failed.last());
            let generator_limited = beyond.map(|run| run.is_some_and(|run| run.generator_limited));
            let (ratio, finding) =
                Finding::of_capacities(*values.first()?, beyond.map(|run| run.is_some()), generator_limited);
            let at_least = beyond.map(|run| run.is_none());
            return Some(Row { load, metric, values, means, ratio: Some(ratio), generator_limited, at_least, finding });
        }
        let generator_limited = [0, 1].map(|side| {
            !metric.is_of_processes() && 2 * self.count(load, side, |report| report.generator_limited) >= rounds
        });
        let of_disks = metric.disk_total().and_then(|total| Finding::of_idle_disks(&values_of(total)));
        let ratio = Ratio::of(&values).filter(|_| of_disks.is_none());
        let has_failures = [0, 1].iter().any(|side| self.count(load, *side, |report| report.failed > 0) > 0);
        let finding = if has_failures {
            Finding::OperationsFailed
        } else {
            of_disks.unwrap_or(Finding::of(metric, ratio, generator_limited))
        };
        Some(Row { load, metric, values, means, ratio, generator_limited, at_least: [false; 2], finding })
    }

    pub fn title(&self) -> String {
        let differ = self.sides[0].size != self.sides[1].size;
        let [baseline, candidate] = self.sides.each_ref().map(|side| match side.size {
            Some(size) if differ => format!("{} ({size})", side.name()),
            _ => side.name(),
        });
        format!("{candidate} compared with {baseline}")
    }

    pub fn interval_name(&self) -> String {
        match self.settings.preset {
            Preset::Capacity => "interval of one step".to_owned(),
            _ => format!("{CONFIDENCE_PERCENT} % interval"),
        }
    }

    /// The head of the table and its rows.
    pub fn cells(&self) -> Vec<[String; 7]> {
        let [baseline, candidate] = self.sides.each_ref().map(|side| side.label.as_str());
        let interval = self.interval_name();
        let head = ["load", "measurement", baseline, candidate, "ratio", &interval, "better"].map(str::to_owned);
        let cells = |row: &Row| {
            let mean = |side: usize| {
                let bound = if row.at_least[side] { "at least " } else { "" };
                format!("{bound}{}{}", number(row.means[side]), if row.generator_limited[side] { "*" } else { "" })
            };
            let [ratio, interval] = row.ratio_cells();
            let finding = match row.finding {
                Finding::BaselineIsBetter => baseline,
                Finding::CandidateIsBetter => candidate,
                Finding::Noise => "(noise)",
                Finding::Negligible => "(within 5 %)",
                Finding::GeneratorLimited => "(generator limit)",
                Finding::LimitNotReached => "(limit not reached)",
                Finding::OperationsFailed => "(calls failed)",
                Finding::TooFewRounds => "(too few rounds)",
                Finding::NoDiskTraffic => "(under 1 MB)",
                Finding::NoRatio => "(no ratio)",
            };
            [row.load.to_owned(), row.metric.name().to_owned(), mean(0), mean(1), ratio, interval, finding.to_owned()]
        };
        [head].into_iter().chain(self.rows.iter().map(cells)).collect()
    }

    /// How many rows each side has won.
    pub fn conclusion(&self) -> String {
        let [baseline, candidate] = self.sides.each_ref().map(|side| &side.label);
        if self.rows.is_empty() {
            return "No load has run to its end on both sides.".to_owned();
        }
        let [lost, won] = [0, 1].map(|side| self.rows.iter().filter(|row| row.finding.winner() == Some(side)).count());
        let (all, open) = (self.rows.len(), self.rows.len() - won - lost);
        format!("{candidate} is better in {won} of {all} measurements, {baseline} in {lost}, and neither in {open}.")
    }

    /// How to read the table.
    pub fn legend(&self) -> String {
        let [baseline, candidate] = self.sides.each_ref().map(|side| &side.label);
        let has_puts = self.loads.iter().any(|case| matches!(case.name, "put" | "lone-put"));
        let interval = match self.settings.preset {
            Preset::Capacity => "The sizes that are tried differ by steps of 25 %.".to_owned(),
            Preset::Quick if self.settings.members.is_some() && has_puts => format!(
                "An interval needs {PAIRS_MIN} rounds, and more rounds narrow it.\n\
                 In put and lone-put, the faster server stores more keys, which takes more memory."
            ),
            _ => format!("An interval needs {PAIRS_MIN} rounds, and more rounds narrow it."),
        };
        format!(
            "The ratio is {candidate} divided by {baseline}. A difference is noise if its interval includes 1.\n{interval}"
        )
    }

    pub fn text(&self) -> String {
        let mut text = format!("{}\n{}\n\n", self.title(), self.machine);
        for (title, lines) in self.stalls() {
            text += &format!("Stalls of {title}: {}\n\n", lines.join("\n  "));
        }
        match &self.incidents {
            Some(incidents) => text += &self.incidents_text(incidents),
            None => {
                let cells: Vec<_> = self.cells().into_iter().map(Vec::from).collect();
                text += &format!("{}\n{}\n{}\n", aligned(&cells, 2..6), self.conclusion(), self.legend());
            }
        }
        self.notes.iter().fold(text, |text, note| format!("{text}Note: {note}\n"))
    }

    fn incidents_text(&self, incidents: &Incidents) -> String {
        let labels = self.labels();
        let mut text = aligned(&incidents.cells(labels), 1..8) + "\n";
        if let Some(rounds) = incidents.cells_by_round(labels) {
            let mut slowest = Vec::new();
            for row in &incidents.rows {
                let cells = |side: usize| {
                    vec![row.name.clone(), labels[side].to_owned(), incidents.slowest_by_round(&row.name, side)]
                };
                slowest.extend([0, 1].map(cells));
            }
            text += &format!(
                "{}\nThe slowest request of each round, sorted:\n{}\n",
                aligned(&rounds, 1..8),
                aligned(&slowest, 0..0)
            );
        }
        format!("{text}{}\n{}\n", incidents.conclusion(labels), incidents.legend(labels))
    }
}

/// A table whose columns `numbers` are aligned to the right.
fn aligned(rows: &[Vec<String>], numbers: Range<usize>) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let cell = |(column, cell): (usize, &String)| match numbers.contains(&column) {
        true => format!("{cell:>0$}  ", width(column)),
        false => format!("{cell:<0$}  ", width(column)),
    };
    rows.iter().map(|row| row.iter().enumerate().map(cell).collect::<String>().trim_end().to_owned() + "\n").collect()
}

impl Row {
    /// The ratio and its interval. A capacity that is only a lower bound leaves them open at one end.
    fn ratio_cells(&self) -> [String; 2] {
        let Some(Ratio { estimate, interval }) = self.ratio else { return ["-", "-"].map(str::to_owned) };
        let estimate = factor(estimate);
        let Some([low, high]) = interval.map(|ends| ends.map(factor)) else { return [estimate, "-".to_owned()] };
        match self.at_least {
            [false, false] => [estimate, format!("{low} to {high}")],
            [false, true] => [format!("at least {estimate}"), format!("{low} or more")],
            [true, false] => [format!("at most {estimate}"), format!("{high} or less")],
            [true, true] => ["-", "-"].map(str::to_owned),
        }
    }
}

impl Contender {
    /// A warning, unless both clusters are known to have the same size.
    pub fn note_on_sizes(sides: &[Self; 2]) -> Option<String> {
        let [baseline, candidate] = sides.each_ref().map(|Self { label, size, .. }| match size {
            Some(size) => format!("{label} has {size}"),
            None => format!("{label} does not show its member list"),
        });
        let verb = match [sides[0].size, sides[1].size] {
            [Some(first), Some(second)] if first == second => return None,
            [Some(_), Some(_)] => "differ",
            _ => "may differ",
        };
        Some(format!(
            "The clusters {verb} in size: {baseline}, and {candidate}. More members make writes more expensive."
        ))
    }

    /// The label and the version.
    pub fn name(&self) -> String {
        let version = self.product.as_ref().and_then(|product| product.version.as_ref());
        version.map_or(self.label.clone(), |version| format!("{} {version}", self.label))
    }
}

/// Three significant digits, or all before the point.
pub fn number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(0.0) => "0".to_owned(),
        Some(value) => format!("{value:.*}", (2.0 - value.log10().floor()).clamp(0.0, 4.0) as usize),
    }
}

fn factor(value: f64) -> String {
    if (0.1..1.0).contains(&value) { format!("{value:.2}") } else { number(Some(value)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{compare::page, report::ProcessCost};

    /// Three rounds of each load, in which the server of each side has had this cost.
    fn concluded(preset: Preset, costs: [ProcessCost; 2]) -> Results {
        let settings = Settings::example(preset, Some(1));
        let loads = settings.cases("");
        let report = |side: usize| {
            let mut report = Report { succeeded: [1000, 4000][side], ..Report::default() };
            report.settings = serde_json::json!({"nodes": report.succeeded});
            report.cost.servers.push(costs[side]);
            report
        };
        let rounds = |case: &Case| [1, 2, 3].map(|round| Pair { load: case.name, round, reports: [0, 1].map(report) });
        let size = Some(ClusterSize { voters: 1, learners: 0 });
        let side = |label: &str| Contender { label: label.to_owned(), product: None, size, source: String::new() };
        let mut results = Results {
            date: String::new(),
            generator_version: "",
            machine: Machine::describe(None),
            sides: ["etcd", "Daymark"].map(side),
            pairs: loads.iter().flat_map(rounds).collect(),
            settings,
            loads,
            stopped: None,
            rows: Vec::new(),
            notes: Vec::new(),
            searches: Default::default(),
            incidents: None,
        };
        results.conclude();
        results
    }

    fn cost(cpu_micros_per_op: f64, resident_bytes_peak: u64, written_bytes: u64) -> ProcessCost {
        ProcessCost { cpu_micros_per_op, resident_bytes_peak, written_bytes, ..ProcessCost::default() }
    }

    fn findings(results: &Results, metrics: &[Metric]) -> Vec<Finding> {
        results.rows.iter().filter(|row| metrics.contains(&row.metric)).map(|row| row.finding).collect()
    }

    #[test]
    fn every_load_counts_cpu_memory_and_disk_writes() {
        for preset in [Preset::Quick, Preset::Million, Preset::Steady] {
            let results = concluded(preset, [cost(1.0, 30 << 20, 2 << 20), cost(2.0, 50 << 20, 16 << 20)]);
            let disk = [Metric::WrittenKilobytesPerOp, Metric::WrittenMegabytes];
            for metrics in [&[Metric::CpuMicros][..], &[Metric::PeakMegabytes], &disk] {
                assert_eq!(findings(&results, metrics), vec![Finding::BaselineIsBetter; results.loads.len()]);
            }
            assert!(results.conclusion().contains(&format!("etcd in {},", 3 * results.loads.len())));
        }
    }

    #[test]
    fn disk_writes_count_by_operation_and_against_none() {
        let finding = |bytes: [u64; 2]| {
            let results = concluded(Preset::Quick, bytes.map(|bytes| cost(1.0, 1, bytes)));
            findings(&results, &[Metric::WrittenKilobytesPerOp])[0]
        };
        assert_eq!(finding([2 << 20, 4 << 20]), Finding::CandidateIsBetter, "it has done four times the work");
        assert_eq!(finding([0, 4 << 20]), Finding::BaselineIsBetter);
        assert_eq!(finding([4096, 400_000]), Finding::NoDiskTraffic);
    }

    #[test]
    fn clusters_of_unequal_size_are_named() {
        let mut results = concluded(Preset::Million, [cost(1.0, 1, 1); 2]);
        assert_eq!(
            (results.title().as_str(), Contender::note_on_sizes(&results.sides)),
            ("Daymark compared with etcd", None)
        );
        results.sides[0].size = Some(ClusterSize { voters: 3, learners: 1 });
        assert_eq!(results.title(), "Daymark (1 member) compared with etcd (3 voting members and 1 learner)");
        assert!(Contender::note_on_sizes(&results.sides).is_some_and(|note| note.contains("Daymark has 1 member")));
        results.sides.iter_mut().for_each(|side| side.size = None);
        assert!(Contender::note_on_sizes(&results.sides).is_some_and(|note| note.contains("may differ")));
    }

    #[test]
    fn a_capacity_without_a_limit_is_a_lower_bound() {
        let mut results = concluded(Preset::Capacity, Default::default());
        assert_eq!(results.cells()[1][2..], ["at least 1000", "at least 4000", "-", "-", "(limit not reached)"]);
        let why = String::new();
        let limit = capacity::Failure { nodes: 1250, why, generator_limited: false, is_error: false, stalls: None };
        results.searches[0].failed.push(limit);
        results.conclude();
        assert_eq!(results.cells()[1][2..], ["1000", "at least 4000", "at least 4.00", "3.17 or more", "Daymark"]);
    }

    #[test]
    fn every_plot_names_both_sides_and_fits_a_phone() {
        let mut results = concluded(Preset::Steady, [cost(1.0, 1, 1), cost(2.0, 2, 2)]);
        results.pairs[0].reports[0].slowest_micros_by_second = vec![1000.0; 60];
        let html = page::html(&results).expect("a page");
        let plots: Vec<_> = html.split("<svg width=\"").skip(1).flat_map(|rest| rest.split("</svg>").next()).collect();
        assert!(plots.len() > 3, "{html}");
        for plot in plots {
            let width = plot.split('"').next().and_then(|width| width.parse::<u32>().ok());
            assert!(
                width.is_some_and(|width| width <= 400) && plot.contains("etcd") && plot.contains("Daymark"),
                "{plot}"
            );
        }
    }

    #[test]
    fn a_winner_needs_a_certain_and_real_difference() {
        let finding = |metric, [low, estimate, high]: [f64; 3], limited| {
            Finding::of(metric, Some(Ratio { estimate, interval: Some([low, high]) }), limited)
        };
        let (free, double) = ([false; 2], [1.5, 2.0, 2.7]);
        assert_eq!(finding(Metric::PerSecond, double, free), Finding::CandidateIsBetter);
        assert_eq!(finding(Metric::P99Millis, double, free), Finding::BaselineIsBetter);
        assert_eq!(finding(Metric::P99Millis, [0.4, 0.5, 0.6], free), Finding::CandidateIsBetter);
        assert_eq!(finding(Metric::PerSecond, [0.9, 2.0, 4.4], free), Finding::Noise);
        assert_eq!(finding(Metric::PerSecond, [1.01, 1.02, 1.03], free), Finding::Negligible);
        // A side that wins although it was held back has won. One that loses may not have lost.
        assert_eq!(finding(Metric::PerSecond, double, [false, true]), Finding::CandidateIsBetter);
        assert_eq!(finding(Metric::PerSecond, double, [true, false]), Finding::GeneratorLimited);
        assert_eq!(finding(Metric::PerSecond, [0.9, 1.0, 1.1], [true; 2]), Finding::GeneratorLimited);
    }

    #[test]
    fn a_capacity_wins_by_more_than_a_step_over_a_known_limit() {
        let finding = |nodes, has_limit| Finding::of_capacities(nodes, has_limit, [false; 2]).1;
        assert_eq!(finding([782.0, 978.0], [true; 2]), Finding::Noise);
        assert_eq!(finding([782.0, 1223.0], [true, false]), Finding::CandidateIsBetter);
        assert_eq!(finding([782.0, 1223.0], [false, true]), Finding::LimitNotReached);
    }

    #[test]
    fn numbers_have_three_digits() {
        let texts = [12345.6, 123.4, 1.234, 0.012_34, 0.0].map(|value| number(Some(value)));
        assert_eq!(texts, ["12346", "123", "1.23", "0.0123", "0"]);
    }
}
