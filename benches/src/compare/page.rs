//! The report of a comparison as one HTML page, which needs no script and no other file.

use std::collections::BTreeMap;

use anyhow::Result;

use super::{
    incidents::Incidents,
    plan::{Case, Metric, Preset},
    plots,
    results::{Results, number},
    stats,
};
use crate::report::Report;

const RESOURCES: [Metric; 6] = [
    Metric::CpuMicros,
    Metric::PeakMegabytes,
    Metric::AnonymousMegabytes,
    Metric::WrittenKilobytesPerOp,
    Metric::WrittenMegabytes,
    Metric::ReadMegabytes,
];

pub fn html(results: &Results) -> Result<String> {
    let (conclusion, body) = match &results.incidents {
        Some(incidents) => (incidents.conclusion(results.labels()), incidents_body(results, incidents)?),
        None => (results.conclusion(), loads_body(results)?),
    };
    let [title, conclusion, machine] =
        [results.title(), conclusion, results.machine.to_string()].map(|text| escape(&text));
    let notes: String = results.notes.iter().map(|note| format!("<li>{}</li>", escape(note))).collect();
    let notes = if notes.is_empty() { notes } else { format!("<ul class=notes>{notes}</ul>") };
    let style = include_str!("page.css");
    let date = &results.date;
    Ok(format!(
        r#"<!doctype html>
<html lang=en>
<meta charset=utf-8>
<meta name=viewport content="width=device-width, initial-scale=1">
<title>{title}</title>
<style>{style}</style>
<h1>{title}</h1>
<p class=quiet>{date} · {machine}</p>
<p class=conclusion>{conclusion}</p>
{notes}
{body}</html>
"#
    ))
}

/// The labels of the sides in their colours.
fn coloured_labels(results: &Results) -> [String; 2] {
    [0, 1].map(|side| format!("<span class=side{side}>{}</span>", escape(&results.sides[side].label)))
}

fn incidents_body(results: &Results, incidents: &Incidents) -> Result<String> {
    let labels = results.labels();
    let counts = |cells: Vec<Vec<String>>| table("incidents", cells.into_iter().map(|row| (row, None)).collect());
    let by_incident = counts(incidents.cells(labels));
    let by_round = incidents.cells_by_round(labels).map(counts).unwrap_or_default();
    let legend = escape(&incidents.legend(labels));
    let timelines = results.loads.iter().map(|case| incident(results, incidents, case)).collect::<Result<String>>()?;
    let setup = setup(results);
    Ok(format!(
        r#"{by_incident}
<p class=quiet>{legend}</p>
{by_round}
<h2>Timelines</h2>
<p>Each line shows the slowest request that was due at that time, in any round. Requests above the grey line are late, and
dots mark failures. The bars at the top show when the fault lasted in the first round.</p>
<div class=timelines>{timelines}</div>
<h2>Setup</h2>
{setup}
<p>The client retries as etcd's Go client does. Latency counts from the time at which a request was due. The load goes on
after each fault until requests are served in time again, so the number of requests differs between the sides.</p>
"#
    ))
}

fn incident(results: &Results, incidents: &Incidents, case: &Case) -> Result<String> {
    let pairs: Vec<_> = incidents.pairs_of(case.name).collect();
    if pairs.is_empty() {
        return Ok(String::new());
    }
    let mut html = format!("<section><h3>{}</h3>\n<p>{}</p>\n", case.name, escape(&case.about));
    html += &plots::timeline(&pairs, results.labels())?;
    for (side, label) in coloured_labels(results).iter().enumerate() {
        let mut errors = BTreeMap::<&str, u64>::new();
        for (error, count) in pairs.iter().flat_map(|pair| &pair.reports[side].errors) {
            *errors.entry(error).or_default() += count;
        }
        html +=
            &format!("<p class=quiet>{label}, slowest of each round: {}", incidents.slowest_by_round(case.name, side));
        html.extend(errors.iter().map(|(error, count)| format!("<br>{count} × {}", escape(error))));
        html += "</p>\n";
    }
    Ok(html + "</section>\n")
}

fn stalls(results: &Results) -> String {
    let run = |(title, lines): (String, Vec<String>)| {
        let [summary, details] = [format!("{title}: {}", lines[0]), lines[1..].join("\n")].map(|text| escape(&text));
        format!("<details><summary>{summary}</summary><pre>{details}</pre></details>\n")
    };
    let runs: String = results.stalls().into_iter().map(run).collect();
    if runs.is_empty() {
        return runs;
    }
    format!(
        "<h2>Stalls</h2>\n<p>A stall is a span in which writes were slow. Each is shown with the background work of the \
         load, the slowest sync of each member, and the threads that were busy.</p>\n{runs}"
    )
}

fn loads_body(results: &Results) -> Result<String> {
    let legend = escape(&results.legend());
    let [baseline, candidate] = coloured_labels(results);
    let winners = [None].into_iter().chain(results.rows.iter().map(|row| row.finding.winner()));
    let table = table("results", results.cells().into_iter().map(Vec::from).zip(winners).collect());
    let measured = results.loads.iter().filter(|case| results.pairs_of(case.name).next().is_some());
    let loads = measured.map(|case| load(results, case)).collect::<Result<String>>()?;
    let overview = plots::overview(&results.rows, results.labels())?;
    let stalls = stalls(results);
    let setup = setup(results);
    let interval = results.interval_name();
    let at_stop = match results.settings.members.is_some() && results.settings.preset != Preset::Capacity {
        true => " After a load that writes, CPU time and disk writes include a graceful stop, which flushes all data.",
        false => "",
    };
    let method = match results.settings.preset {
        Preset::Capacity => "The baseline runs first, and all rounds of a side use the same cluster.",
        _ => {
            "Each round runs each load on both sides, one right after the other, and the side that begins alternates. \
             Intervals come from a paired t-test on the logarithms of the ratios."
        }
    };
    Ok(format!(
        r#"<figure class=overview>
{overview}
<figcaption>The factor by which {baseline} or {candidate} is better. Each line is the
{interval}. Grey rows name no winner.</figcaption></figure>
{table}
<p class=quiet>{legend} More operations and nodes are better; otherwise, less is better.</p>
<h2>Loads</h2>
<p>Resources are those of all members together.{at_stop}</p>
{loads}
{stalls}<h2>Setup</h2>
{setup}
<p>{method} Values are geometric means over the rounds. In a load with a fixed rate, latency counts from the time at
which an operation was due.</p>
"#
    ))
}

fn load(results: &Results, case: &Case) -> Result<String> {
    let figure = |svg: String, caption: &str| format!("<figure>{svg}<figcaption>{caption}</figcaption></figure>");
    let mut figures = String::new();
    for row in results.rows.iter().filter(|row| row.load == case.name) {
        figures += &figure(plots::rounds(results, case.name, row.metric)?, &format!("{}, by round", row.metric.name()));
    }
    figures += &figure(plots::latencies(results, case.name)?, "latency, ms");
    if let Some(svg) = plots::slowest(results, case.name)? {
        figures += &figure(svg, "the slowest operation in each second of the first round, ms");
    }
    let commands = case.prepare.iter().chain([&case.command]);
    let commands: String = commands.map(|line| format!("<br><code>daymark bench {}</code>", escape(line))).collect();
    let row = |name: &str, of: &dyn Fn(&Report) -> Option<f64>| {
        let means = [0, 1].map(|side| number(stats::mean(&results.values(case.name, side, of))));
        ([name.to_owned()].into_iter().chain(means).collect(), None)
    };
    let mut rows = vec![([""].into_iter().chain(results.labels()).map(str::to_owned).collect(), None)];
    for metric in RESOURCES {
        rows.push(row(metric.name(), &|report| metric.of(report).filter(|_| results.settings.measures(metric))));
    }
    rows.push(row("generator busy, %", &|report| Some(100.0 * report.cost.harness_busy_share)));
    let (name, about, resources) = (case.name, escape(&case.about), table("resources", rows));
    Ok(format!("<h3>{name}</h3>\n<p>{about}{commands}</p>\n<div class=plots>{figures}</div>\n{resources}\n"))
}

fn setup(results: &Results) -> String {
    let (settings, machine) = (&results.settings, &results.machine);
    let clusters = settings.members.map_or("existing clusters".to_owned(), |members| {
        let kind = if settings.preset == Preset::Capacity { "size, with" } else { "run, without" };
        format!("a new cluster of {members} for each {kind} TLS, on the machine of the load generator")
    });
    let sides = results.sides.iter().map(|side| {
        let size = side.size.map(|size| format!("; {size}")).unwrap_or_default();
        [side.name(), side.source.trim_end().to_owned() + &size]
    });
    let others = [
        ("Clusters", clusters),
        ("Rounds", settings.rounds.to_string()),
        ("Load generator", format!("daymark bench {}, --threads {}", results.generator_version, settings.threads)),
        ("Its machine", format!("{machine}; load average {} at the start", machine.load_average)),
    ];
    let rows = [["Setting", "Value"].map(str::to_owned)].into_iter().chain(sides);
    let rows = rows.chain(others.map(|(name, value)| [name.to_owned(), value]));
    table("setup", rows.map(|row| (row.into(), None)).collect())
}

/// The first row is the head. A row may have the colour of a side.
fn table(class: &str, rows: Vec<(Vec<String>, Option<usize>)>) -> String {
    let mut html = format!("<div class=wide><table class={class}>\n");
    for (at, (cells, side)) in rows.iter().enumerate() {
        let tag = if at == 0 { "th" } else { "td" };
        html += &side.map_or("<tr>".to_owned(), |side| format!("<tr class=side{side}>"));
        html.extend(cells.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell))));
        html += "</tr>\n";
    }
    html + "</table></div>"
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
