//! The report of a comparison as one HTML page, which needs no script and no other file.

use anyhow::Result;

use super::{
    plan::{Case, Metric, Preset},
    plots,
    results::{Results, number},
    stats,
};

const RESOURCES: [Metric; 4] =
    [Metric::CpuMicros, Metric::PeakMegabytes, Metric::WrittenMegabytes, Metric::ReadMegabytes];

pub fn html(results: &Results) -> Result<String> {
    let [title, conclusion, legend, machine] =
        [results.title(), results.conclusion(), results.legend(), results.machine.to_string()]
            .map(|text| escape(&text));
    let [baseline, candidate] =
        [0, 1].map(|side| format!("<span class=side{side}>{}</span>", escape(&results.sides[side].label)));
    let notes: String = results.notes.iter().map(|note| format!("<li>{}</li>", escape(note))).collect();
    let notes = if notes.is_empty() { notes } else { format!("<ul class=notes>{notes}</ul>") };
    let winners = [None].into_iter().chain(results.rows.iter().map(|row| row.finding.winner()));
    let table = table("results", results.cells().into_iter().map(Vec::from).zip(winners).collect());
    let measured = results.loads.iter().filter(|case| results.pairs_of(case.name).next().is_some());
    let loads = measured.map(|case| load(results, case)).collect::<Result<String>>()?;
    let (style, overview, setup) = (include_str!("page.css"), plots::overview(&results.rows)?, setup(results));
    let (date, interval) = (&results.date, results.interval_name());
    let method = match results.settings.preset {
        Preset::Capacity => "The baseline runs first, and all rounds of a side use the same cluster.",
        _ => {
            "Each round runs each load on both sides, one right after the other, and the side that begins alternates. \
             Intervals come from a paired t-test on the logarithms of the ratios."
        }
    };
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
<figure class=wide>
{overview}
<figcaption>{baseline} is better to the left, and {candidate} to the right. Each line is the
{interval}. Grey rows name no winner.</figcaption></figure>
{table}
<p class=quiet>{legend} More operations and nodes are better; otherwise, less is better.</p>
<h2>Loads</h2>
<p>The plots show {baseline} and {candidate}. Resources are those of all members together.</p>
{loads}
<h2>Setup</h2>
{setup}
<p>{method} Values are geometric means over the rounds. In a load with a fixed rate, latency counts from the time at
which an operation was due.</p>
</html>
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
    let head = [""].into_iter().chain(RESOURCES.map(Metric::name)).chain(["generator busy, %"]);
    let mut rows = vec![(head.map(str::to_owned).collect(), None)];
    for (side, contender) in results.sides.iter().enumerate() {
        let mean = |metric: Metric| stats::mean(&results.values(case.name, side, |report| metric.of(report)));
        let means = RESOURCES.map(|metric| mean(metric).filter(|_| results.settings.measures(metric)));
        let busy = results.values(case.name, side, |report| Some(100.0 * report.cost.harness_busy_share));
        let numbers = means.into_iter().chain([stats::mean(&busy)]).map(number);
        rows.push(([contender.label.clone()].into_iter().chain(numbers).collect(), None));
    }
    let (name, about, resources) = (case.name, escape(&case.about), table("resources", rows));
    Ok(format!("<h3>{name}</h3>\n<p>{about}{commands}</p>\n<div class=plots>{figures}</div>\n{resources}\n"))
}

fn setup(results: &Results) -> String {
    let (settings, machine) = (&results.settings, &results.machine);
    let clusters = settings.members.map_or("existing clusters".to_owned(), |members| {
        let kind = if settings.preset == Preset::Capacity { "size, with" } else { "run, without" };
        format!("a new cluster of {members} for each {kind} TLS, on the machine of the load generator")
    });
    let sides = results.sides.iter().map(|side| [side.name(), side.source.clone()]);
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
