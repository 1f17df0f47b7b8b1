//! Finds the series and the revision that `--time`, `--revision` and `--series` of `daymark backup restore` and
//! `verify` ask for. Two series may have the same revision with different keys, so a choice that fits both is refused.

use std::time::Duration;

use daymark_admin::{ErrorKind, Result, fail, require};

use crate::error::OrFail;
use crate::event::Event;
use crate::files::catalog::{Catalog, Span};
use crate::files::changes::{Changes, Mark};
use crate::files::place::Place;
use crate::time::Time;

/// Every second, the backup records a mark: the time and the cluster's revision. If the last mark before the wanted
/// time is older than this, no backup was running, and the state at that time is unknown unless the next mark has the
/// same revision.
pub const MARK_AGE_MAX: Duration = Duration::from_secs(5);

const SEE_LIST: &str = "daymark backup list shows what they have";

/// Selects a state of the backups. The default is the newest one.
#[derive(Copy, Clone, Debug, Default)]
#[non_exhaustive]
pub struct Choice {
    /// The state at this time.
    pub time: Option<Time>,
    /// The state at this revision. It cannot be combined with `time`.
    pub revision: Option<i64>,
    /// Look only at this series. Each restore or rebuild of a cluster begins a new one.
    pub series: Option<u32>,
}

/// The state to restore.
#[derive(Copy, Clone)]
pub struct Wanted {
    pub series: u32,
    pub revision: i64,
    /// Whether exactly `revision` is wanted. Otherwise a later revision will do.
    pub is_exact: bool,
    /// A full backup from after this time may have the same revision, but other users.
    pub time: Option<Time>,
}

impl Choice {
    /// Whether any field is set.
    pub fn is_given(&self) -> bool {
        self.time.is_some() || self.revision.is_some() || self.series.is_some()
    }

    /// Finds the selected state.
    pub(crate) fn find(&self, place: &Place, catalog: &Catalog) -> Result<Wanted> {
        let mut spans = catalog.spans();
        require!(!spans.is_empty(), NotBackedUp, "{place} has no backups");
        if let Some(series) = self.series {
            spans.retain(|span| span.series == series);
            require!(!spans.is_empty(), NotBackedUp, "the backups have no series {series:08x}; {SEE_LIST}");
        }
        let (series, revision) = match (self.revision, self.time) {
            (Some(_), Some(_)) => fail!(InvalidArgument, "choose a time or a revision, not both"),
            (Some(revision), None) => {
                spans.retain(|span| (span.from_revision..=span.to_revision).contains(&revision));
                require!(!spans.is_empty(), NotBackedUp, "the backups do not have revision {revision}; {SEE_LIST}");
                (only_series(&spans, &format!("revision {revision}"))?, revision)
            }
            (None, Some(time)) => at_time(place, catalog, &spans, time)?,
            (None, None) => {
                let newest = catalog
                    .newest(self.series)?
                    .or_fail_with(ErrorKind::NotBackedUp, || format!("{place} has no backups"))?;
                let later = catalog.series_in_order().pop().filter(|last| *last != newest.series);
                if let (Some(later), None) = (later, self.series) {
                    place.progress.report(Event::SeriesUnusable { series: later });
                }
                place.progress.report(Event::NewestChosen { time: newest.to_time, revision: newest.to_revision });
                (newest.series, newest.to_revision)
            }
        };
        Ok(Wanted { series, revision, is_exact: self.time.is_some() || self.revision.is_some(), time: self.time })
    }
}

/// The series of `spans`, which must not be empty and which all have `what`. Fails if they belong to several.
fn only_series(spans: &[Span], what: &str) -> Result<u32> {
    if spans.iter().all(|span| span.series == spans[0].series) {
        return Ok(spans[0].series);
    }
    let name = |span: &Span| format!("{:08x} ({} to {})", span.series, span.from_time, span.to_time);
    let names: Vec<_> = spans.iter().map(name).collect();
    fail!(
        FailedPrecondition,
        "several series have {what}, and their keys may differ: {}; choose one with --series",
        names.join(", ")
    )
}

/// The series and the revision that the cluster had at `time`.
fn at_time(place: &Place, catalog: &Catalog, spans: &[Span], time: Time) -> Result<(u32, i64)> {
    let before = spans.iter().filter(|span| span.from_time <= time).max_by_key(|span| span.to_time);
    let before =
        before.or_fail_with(ErrorKind::NotBackedUp, || format!("the backups begin after {time}; {SEE_LIST}"))?;
    let (end, flags) = (before.to_time, catalog.flags_for(before.series, before.to_revision));
    let may_arrive = spans.iter().all(|span| span.to_time < time);
    let advice = if may_arrive { "; if a backup is still running, wait for its next save and try again" } else { "" };
    require!(
        time <= end,
        NotBackedUp,
        "the backups do not have {time}; the last one before it is of {end}: {flags}{advice}"
    );
    // Ranges overlap if a clock was wrong, or if two backups have written to the place.
    let (mut known, mut refusals) = (Vec::new(), Vec::new());
    for span in spans.iter().filter(|span| (span.from_time..=span.to_time).contains(&time)) {
        let (before, after) = marks_around(place, catalog, span, time)?;
        let after = after.filter(|after| !catalog.is_future(Time(after.unix_millis)));
        let (at, revision) = (Time(before.unix_millis), before.revision);
        if time.since(at) <= MARK_AGE_MAX || after.is_some_and(|after| after.revision == revision) {
            known.push((*span, at, revision));
            continue;
        }
        let (next_at, last) = after.map_or((span.to_time, span.to_revision), |it| (Time(it.unix_millis), it.revision));
        let series = span.series;
        refusals.push(format!("--series {series:08x} and --revision, from {revision} ({at}) to {last} ({next_at})"));
    }
    let Some(&(span, at, revision)) = known.last() else {
        fail!(NotBackedUp, "no backup was running at {time}; give {}", refusals.join(", or "));
    };
    only_series(&known.iter().map(|(span, ..)| *span).collect::<Vec<_>>(), &time.to_string())?;
    place.progress.report(Event::TimeResolved { wanted: time, time: at, revision });
    Ok((span.series, revision.max(span.from_revision)))
}

/// Returns the last mark (a pair of time and revision) up to `time`, and the first one after it, if there is one. The
/// start of `span` counts as a mark.
pub fn marks_around(place: &Place, catalog: &Catalog, span: &Span, time: Time) -> Result<(Mark, Option<Mark>)> {
    // A file has the marks that were made since the previous file. It has none if it was written while a run was still
    // fetching older changes, so the search may need several files in both directions.
    let files: Vec<_> = catalog.series(span.series).filter(|entry| !entry.is_full()).collect();
    let (earlier, later) = files.split_at(files.partition_point(|entry| entry.time <= time));
    let is_before = |mark: &Mark| mark.unix_millis <= time.0;
    let (mut before, mut after) = (None, None);
    for file in later {
        let marks = Changes::read(place, file)?.marks;
        before = marks.iter().copied().rfind(is_before).or(before);
        after = marks.into_iter().find(|mark| !is_before(mark));
        if after.is_some() {
            break;
        }
    }
    for file in earlier.iter().rev() {
        if before.is_some() || file.time < span.from_time {
            break;
        }
        before = Changes::read(place, file)?.marks.into_iter().rfind(is_before);
    }
    let start = Mark { unix_millis: span.from_time.0, revision: span.from_revision };
    Ok((before.filter(|mark| mark.unix_millis >= start.unix_millis).unwrap_or(start), after))
}
