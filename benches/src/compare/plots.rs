//! The plots of the HTML page, as SVG. All have linear axes of `f64`, because each further type of axis compiles much
//! of `plotters` again. A logarithmic axis plots the logarithms.

use std::ops::Range;

use anyhow::Result;
use plotters::{coord::types::RangedCoordf64, prelude::*};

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
const SMALL_SIZE: (u32, u32) = (300, 200);
/// Narrow enough that a phone shows it at nearly its full size.
const TIMELINE_SIZE: (u32, u32) = (400, 250);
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

fn plot(size: (u32, u32), left: u32, [x, y]: [Axis; 2], draw: &dyn Fn(&mut Chart) -> Result<()>) -> Result<String> {
    let mut svg = String::new();
    {
        let area = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        area.fill(&WHITE)?;
        let mut builder = ChartBuilder::on(&area);
        builder.margin(8).margin_right(20).x_label_area_size(22).y_label_area_size(left);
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

/// For each row with a ratio: by which factor a side is better, with the interval. The candidate is on the right.
pub fn overview(rows: &[Row]) -> Result<String> {
    let rows: Vec<_> = rows.iter().rev().filter_map(|row| Some((row, row.ratio?))).collect();
    let doublings = |row: &Row, ratio: f64| if row.metric.is_higher_better() { ratio.log2() } else { -ratio.log2() };
    let widest = rows.iter().map(|(_, ratio)| ratio.estimate.log2().abs()).fold(1.0, f64::max);
    let end = (widest + 0.5).ceil().min(DOUBLINGS_MAX);
    let factor = whole(|power| Some(if power == 0 { "equal".to_owned() } else { format!("{}×", 1 << power.abs()) }));
    let name =
        whole(|at| rows.get(usize::try_from(at).ok()?).map(|(row, _)| format!("{}: {}", row.load, row.metric.name())));
    let top = rows.len() as f64;
    let x = Axis { range: -end..end, ticks_max: 2 * end as usize + 1, label: &factor };
    let y = Axis { range: -1.0..top, ticks_max: rows.len() + 2, label: &name };
    plot((920, 64 + 26 * rows.len() as u32), 210, [x, y], &|chart| {
        line(chart, vec![(0.0, -1.0), (0.0, top)], GREY)?;
        for (at, (row, ratio)) in rows.iter().enumerate() {
            let colour = row.finding.winner().map_or(GREY, |side| COLOURS[side]);
            let point = |ratio| (doublings(row, ratio).clamp(-end, end), at as f64);
            line(chart, ratio.interval.into_iter().flatten().map(point).collect(), colour)?;
            dot(chart, point(ratio.estimate), colour)?;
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
    plot(SMALL_SIZE, 52, [x, y], &|chart| curves(chart, &sides))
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
    plot(SMALL_SIZE, 52, [x, decades(&sides)], &|chart| curves(chart, &sides))
}

/// The highest latency in each second of the first round, in milliseconds on a logarithmic axis. `None` for a short run.
pub fn slowest(results: &Results, load: &str) -> Result<Option<String>> {
    let Some(pair) = results.pairs_of(load).next() else { return Ok(None) };
    let sides = pair.reports.each_ref().map(|report| {
        let seconds = report.slowest_micros_by_second.iter().enumerate().filter(|(_, micros)| **micros > 0.0);
        seconds.map(|(second, micros)| (second as f64, (micros / 1e3).log10())).collect::<Vec<_>>()
    });
    let seconds = pair.reports.iter().map(|report| report.slowest_micros_by_second.len()).max().unwrap_or(0);
    let x = Axis { range: 0.0..seconds as f64, ticks_max: 12, label: &|second| format!("{second} s") };
    let draw =
        |chart: &mut Chart| sides.iter().zip(COLOURS).try_for_each(|(side, colour)| line(chart, side.clone(), colour));
    (seconds >= LONG_RUN_SECONDS).then(|| plot((920, 260), 52, [x, decades(&sides)], &draw)).transpose()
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
    // The axis includes the limit of 100 ms, and has room for the names and the bars.
    let top = top.max(2.0);
    let bottom = bottom.min(1.0);
    let room = (top - bottom) / 4.0;
    let label = whole(|power| (f64::from(power) <= top).then(|| format!("{} ms", tick(&10_f64.powi(power)))));
    let y = Axis { range: bottom..top + room, ticks_max: (top + room - bottom) as usize + 2, label: &label };
    plot(TIMELINE_SIZE, 66, [x, y], &|chart| {
        chart.plotting_area().draw(&PathElement::new(vec![(0.0, 2.0), (seconds, 2.0)], GREY))?;
        for (side, colour) in COLOURS.into_iter().enumerate() {
            let style = ("sans-serif", 17).into_font().color(&colour);
            let corner = (seconds * (0.02 + 0.5 * side as f64), top + room);
            chart.plotting_area().draw(&Text::new(labels[side], corner, style))?;
            let height = top + room * (0.4 - 0.2 * side as f64);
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
