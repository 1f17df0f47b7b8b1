//! The plots of the HTML page, as SVG. All have linear axes of `f64`, because each further type of axis compiles much
//! of `plotters` again. A logarithmic axis plots the logarithms.

use std::ops::Range;

use anyhow::Result;
use plotters::{
    coord::types::RangedCoordf64,
    prelude::*,
    style::text_anchor::{HPos, Pos, VPos},
};

use super::{
    incidents::{Run, SLOT},
    plan::{Metric, Pair},
    results::{Results, Row, number},
    stats,
};
use crate::recorder::Latency;

/// The baseline and the candidate. `page.css` has the same colours.
const COLOURS: [RGBColor; 2] = [RGBColor(0xc2, 0x57, 0x1a), RGBColor(0x1f, 0x62, 0xb5)];
const GREY: RGBColor = RGBColor(0x80, 0x80, 0x80);
const GRID: RGBColor = RGBColor(0xe4, 0xe4, 0xe4);
const SMALL_SIZE: (u32, u32) = (300, 220);
/// Narrow enough that a phone shows it at nearly its full size.
const WIDTH_MAX: u32 = 400;
const TIMELINE_SIZE: (u32, u32) = (WIDTH_MAX, 270);
/// The height of the strip above each plot that names the sides.
const NAMES_HEIGHT: u32 = 28;
/// The room for the names of the rows in the overview, and the height of a row.
const ROW_NAME_WIDTH: u32 = 164;
const ROW_HEIGHT: u32 = 17;
/// A shorter run gets no plot over time.
const LONG_RUN_SECONDS: usize = 30;
/// The axis of the overview ends at 2 to this power, in either direction.
const DOUBLINGS_MAX: f64 = 6.0;

type Chart<'a, 'b> = ChartContext<'a, SVGBackend<'b>, Cartesian2d<RangedCoordf64, RangedCoordf64>>;

struct Axis<'a> {
    range: Range<f64>,
    ticks_max: usize,
    label: &'a dyn Fn(&f64) -> String,
}

/// The label of a tick at a whole number. Others get none.
fn whole(label: impl Fn(i32) -> Option<String>) -> impl Fn(&f64) -> String {
    move |at| label(at.round() as i32).filter(|_| (at - at.round()).abs() < 1e-6).unwrap_or_default()
}

/// A plot may be copied out of the page, so each has the `names` of the sides in their colours.
fn plot(
    size: (u32, u32),
    left: u32,
    names: [&str; 2],
    [x, y]: [Axis; 2],
    draw: &dyn Fn(&mut Chart) -> Result<()>,
) -> Result<String> {
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        area.fill(&WHITE)?;
        // The names begin above the axis, unless that would leave them too little room.
        let ends = [(8 + left.min(66), HPos::Left), (size.0 - 20, HPos::Right)];
        for ((name, colour), (at, end)) in names.into_iter().zip(COLOURS).zip(ends) {
            let style = ("sans-serif", 17).into_font().color(&colour).pos(Pos::new(end, VPos::Center));
            area.draw(&Text::new(name, (at as i32, NAMES_HEIGHT as i32 / 2), style))?;
        }
        let mut builder = ChartBuilder::on(&area);
        builder.margin(8).margin_top(NAMES_HEIGHT).margin_right(20).x_label_area_size(22).y_label_area_size(left);
        let mut chart = builder.build_cartesian_2d(x.range, y.range)?;
        let mut mesh = chart.configure_mesh();
        mesh.max_light_lines(0).bold_line_style(GRID).axis_style(GREY).label_style(("sans-serif", 15));
        mesh.x_labels(x.ticks_max)
            .x_label_formatter(x.label)
            .y_labels(y.ticks_max)
            .y_label_formatter(y.label)
            .draw()?;
        draw(&mut chart)?;
        area.present()?;
    }
    Ok(svg)
}

fn line(chart: &mut Chart, points: Vec<(f64, f64)>, colour: RGBColor) -> Result<()> {
    chart.plotting_area().draw(&PathElement::new(points, colour.stroke_width(2)))?;
    Ok(())
}

fn dot(chart: &mut Chart, point: (f64, f64), colour: RGBColor) -> Result<()> {
    chart.plotting_area().draw(&Circle::new(point, 4, colour.filled()))?;
    Ok(())
}

/// A line with dots for each side.
fn curves(chart: &mut Chart, sides: &[Vec<(f64, f64)>; 2]) -> Result<()> {
    for (points, colour) in sides.iter().zip(COLOURS) {
        line(chart, points.clone(), colour)?;
        points.iter().try_for_each(|point| dot(chart, *point, colour))?;
    }
    Ok(())
}

/// For each row with a ratio or a winner: by which factor a side is better, with the interval. The candidate is on the
/// right. A winner without a ratio, and an interval that is open, reach the edge.
pub fn overview(rows: &[Row], labels: [&str; 2]) -> Result<String> {
    let doublings = |row: &Row, ratio: f64| if row.metric.is_higher_better() { ratio.log2() } else { -ratio.log2() };
    let edges = [f64::NEG_INFINITY, f64::INFINITY];
    let estimate = |row: &Row| match row.ratio {
        Some(ratio) => (row.at_least != [true; 2]).then(|| doublings(row, ratio.estimate)),
        None => row.finding.winner().map(|side| edges[side]),
    };
    let rows: Vec<_> = rows.iter().filter_map(|row| Some((row, estimate(row)?))).collect();
    let loads = || rows.chunk_by(|a, b| a.0.load == b.0.load);
    let [left, right] = [-1.0, 1.0].map(|sign: f64| {
        let widest = rows.iter().map(|(_, at)| sign * at).fold(0.75, f64::max);
        sign * (widest + 0.3).min(DOUBLINGS_MAX)
    });
    let factor = whole(|power| Some(if power == 0 { "1".to_owned() } else { format!("{}×", 1 << power.abs()) }));
    // Each load has a line for its name.
    let lines = (rows.len() + loads().count()) as u32;
    let top = f64::from(lines) + 0.5;
    let x = Axis { range: left..right, ticks_max: ((right - left) as usize + 2).min(8), label: &factor };
    let y = Axis { range: 0.0..top, ticks_max: 0, label: &|_| String::new() };
    let names = [format!("← {} is better", labels[0]), format!("{} is better →", labels[1])];
    let size = (WIDTH_MAX, NAMES_HEIGHT + 40 + ROW_HEIGHT * lines);
    plot(size, ROW_NAME_WIDTH, [&names[0], &names[1]], [x, y], &|chart| {
        let name = |chart: &mut Chart, text: String, height: f64, indent: i32, weight: FontStyle| {
            let style = ("sans-serif", 15, weight).into_font().color(&BLACK).pos(Pos::new(HPos::Left, VPos::Center));
            let text = Text::new(text, (indent - ROW_NAME_WIDTH as i32, 0), style);
            chart.plotting_area().draw(&(EmptyElement::at((left, height)) + text))
        };
        line(chart, vec![(0.0, 0.0), (0.0, top)], GREY)?;
        let mut height = top + 0.25;
        for load in loads() {
            height -= 1.0;
            name(chart, load[0].0.load.to_owned(), height, 0, FontStyle::Bold)?;
            for (row, estimate) in load {
                height -= 1.0;
                name(chart, row.metric.name().to_owned(), height, 8, FontStyle::Normal)?;
                let point = |at: f64| (at.clamp(left, right), height);
                chart.plotting_area().draw(&PathElement::new(edges.map(point), GRID))?;
                let colour = row.finding.winner().map_or(GREY, |side| COLOURS[side]);
                if let Some(ends) = row.ratio.and_then(|ratio| ratio.interval) {
                    let end = |side: usize| if row.at_least[side] { edges[side] } else { doublings(row, ends[side]) };
                    line(chart, vec![point(end(0)), point(end(1))], colour)?;
                }
                dot(chart, point(*estimate), colour)?;
            }
        }
        Ok(())
    })
}

/// The value of each round, on an axis that begins at 0.
pub fn rounds(results: &Results, load: &str, metric: Metric) -> Result<String> {
    let sides = [0, 1].map(|side| {
        let points = results.pairs_of(load).map(|pair| Some((pair.round.into(), metric.of(&pair.reports[side])?)));
        points.flatten().collect::<Vec<(f64, f64)>>()
    });
    let highest = sides.iter().flatten().map(|(_, value)| *value).fold(0.0, f64::max);
    let rounds = results.pairs_of(load).count();
    let round = whole(|round| Some(round.to_string()));
    let x = Axis { range: 0.5..rounds as f64 + 0.5, ticks_max: rounds.min(10) + 1, label: &round };
    let y = Axis { range: 0.0..if highest > 0.0 { highest * 1.1 } else { 1.0 }, ticks_max: 6, label: &tick };
    plot(SMALL_SIZE, 52, results.labels(), [x, y], &|chart| curves(chart, &sides))
}

/// The percentiles of the latency in milliseconds, as means over the rounds, on a logarithmic axis.
pub fn latencies(results: &Results, load: &str) -> Result<String> {
    const NAMES: [&str; 5] = ["p50", "p90", "p99", "p99.9", "max"];
    let micros = |Latency { p50, p90, p99, p999, max, .. }| [p50, p90, p99, p999, max];
    let sides = [0, 1].map(|side| {
        let point = |at: usize| {
            let mean = stats::mean(&results.values(load, side, |report| Some(micros(report.latency_micros)[at])))?;
            (mean > 0.0).then(|| (at as f64, (mean / 1e3).log10()))
        };
        (0..NAMES.len()).filter_map(point).collect::<Vec<_>>()
    });
    let name = whole(|at| Some((*NAMES.get(usize::try_from(at).ok()?)?).to_owned()));
    let x = Axis { range: -0.3..4.3, ticks_max: NAMES.len() + 1, label: &name };
    plot(SMALL_SIZE, 52, results.labels(), [x, decades(&sides)], &|chart| curves(chart, &sides))
}

/// The highest latency in each second of the first round, in milliseconds on a logarithmic axis. `None` for a short run.
pub fn slowest(results: &Results, load: &str) -> Result<Option<String>> {
    let Some(pair) = results.pairs_of(load).next() else { return Ok(None) };
    let sides = pair.reports.each_ref().map(|report| {
        let seconds = report.slowest_micros_by_second.iter().enumerate().filter(|(_, micros)| **micros > 0.0);
        seconds.map(|(second, micros)| (second as f64, (micros / 1e3).log10())).collect::<Vec<_>>()
    });
    let seconds = pair.reports.iter().map(|report| report.slowest_micros_by_second.len()).max().unwrap_or(0);
    let x = Axis { range: 0.0..seconds as f64, ticks_max: 7, label: &|second| format!("{second} s") };
    let draw =
        |chart: &mut Chart| sides.iter().zip(COLOURS).try_for_each(|(side, colour)| line(chart, side.clone(), colour));
    (seconds >= LONG_RUN_SECONDS)
        .then(|| plot(TIMELINE_SIZE, 52, results.labels(), [x, decades(&sides)], &draw))
        .transpose()
}

/// The slowest request that was due in each slot of an incident in any round, in milliseconds on a logarithmic axis. Dots
/// mark failures, and bars at the top show when the fault lasted in the first round.
pub fn timeline(pairs: &[&Pair<Run>], labels: [&str; 2]) -> Result<String> {
    let runs = |side: usize| pairs.iter().map(move |pair| &pair.reports[side]);
    let slots = |side| runs(side).map(|run| run.failed_by_slot.len()).max().unwrap_or(0);
    let point = |side, slot: usize| {
        let millis = runs(side).filter_map(|run| run.slowest_millis_by_slot.get(slot)).fold(0.0, |a, b| b.max(a));
        (millis > 0.0).then(|| (slot as f64 * SLOT.as_secs_f64(), millis.log10()))
    };
    let has_failed = |side, slot: usize| runs(side).any(|run| run.failed_by_slot.get(slot) > Some(&0));
    let sides = [0, 1].map(|side| (0..slots(side)).filter_map(|slot| point(side, slot)).collect::<Vec<_>>());
    let seconds = slots(0).max(slots(1)).max(1) as f64 * SLOT.as_secs_f64();
    let x = Axis { range: 0.0..seconds, ticks_max: 7, label: &|second| format!("{} s", tick(second)) };
    let Range { start: bottom, end: top } = decades(&sides).range;
    // The axis includes the limit of 100 ms, and has room for the bars.
    let top = top.max(2.0);
    let bottom = bottom.min(1.0);
    let room = (top - bottom) / 8.0;
    let label = whole(|power| (f64::from(power) <= top).then(|| format!("{} ms", tick(&10_f64.powi(power)))));
    let y = Axis { range: bottom..top + room, ticks_max: (top + room - bottom) as usize + 2, label: &label };
    plot(TIMELINE_SIZE, 66, labels, [x, y], &|chart| {
        chart.plotting_area().draw(&PathElement::new(vec![(0.0, 2.0), (seconds, 2.0)], GREY))?;
        for (side, colour) in COLOURS.into_iter().enumerate() {
            let height = top + room * (0.8 - 0.4 * side as f64);
            for step in runs(side).take(1).flat_map(|run| &run.steps) {
                // A kill takes no time, and still needs a mark.
                let end = step.end_seconds.max(step.start_seconds + seconds / 100.0);
                let bar = vec![(step.start_seconds, height), (end, height)];
                chart.plotting_area().draw(&PathElement::new(bar, colour.stroke_width(5)))?;
            }
            line(chart, sides[side].clone(), colour)?;
            let mut failures =
                (0..slots(side)).filter(|slot| has_failed(side, *slot)).filter_map(|slot| point(side, slot));
            failures.try_for_each(|point| dot(chart, point, colour))?;
        }
        Ok(())
    })
}

/// The vertical axis for points that are powers of ten.
fn decades(sides: &[Vec<(f64, f64)>; 2]) -> Axis<'static> {
    let powers = || sides.iter().flatten().map(|(_, power)| *power);
    let low = powers().reduce(f64::min).unwrap_or(0.0).floor();
    let high = powers().fold(low + 1.0, f64::max).ceil();
    let label = &|at: &f64| whole(|power| Some(tick(&10_f64.powi(power))))(at);
    Axis { range: low..high, ticks_max: (high - low) as usize + 1, label }
}

/// A number without zeros at the end of its fraction.
fn tick(value: &f64) -> String {
    let text = number(Some(*value));
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}
