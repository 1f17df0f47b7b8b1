//! [`Choice`] says what to take back, and finds the revisions that this stands for in each store.

use std::fmt;
use std::ops::RangeInclusive;

use daymark_admin::{Error, ErrorKind, Remedy, Result, require};

use crate::event::Event;
use crate::stores::Store;
use crate::timeline::Timeline;
use crate::times::{Moment, Second};

/// The changes to take back. The first of `revision`, `since` and `since_revision` that is set decides.
#[derive(Clone, Default)]
pub struct Choice {
    /// These revisions. In a split tenant, each entry names its part.
    pub revision: Vec<(Option<String>, Revisions)>,
    /// All changes from this time on.
    pub since: Option<Second>,
    /// All changes from this revision on.
    pub since_revision: Option<i64>,
    /// The changes after this time are kept.
    pub until: Option<Second>,
}

impl Choice {
    /// Whether this selects the same changes whenever the undo is repeated.
    pub fn has_end(&self) -> bool {
        !self.revision.is_empty() || self.until.is_some()
    }

    /// Fails if it is unclear to which of `stores` a revision belongs. `tenant` is the one that the user has named.
    pub(crate) fn check(&self, stores: &[&Store], tenant: &str) -> Result<()> {
        for name in self.revision.iter().filter_map(|(name, _)| name.as_deref()) {
            require!(
                stores.iter().any(|store| store.name() == name),
                InvalidArgument,
                "{name:?} has no keys of this range"
            );
        }
        let has_bare_revision = self.since_revision.is_some() || self.revision.iter().any(|(name, _)| name.is_none());
        match stores.iter().map(|store| store.name()).find(|name| *name != tenant) {
            Some(part) if has_bare_revision => {
                let message = format!("each part of {tenant} has its own revisions");
                Err(Error::new(ErrorKind::TenantSplit, message)
                    .with_remedy(Remedy::NamePartRevisions)
                    .with_tenant(Some(part)))
            }
            _ => Ok(()),
        }
    }

    /// The revisions that this names in one store. They end no later than the present one. `None` leaves it to the
    /// deletion of the Namespace, if the undo `has_namespace`.
    pub(crate) async fn revisions(
        &self,
        timeline: &Timeline<'_>,
        home: Option<&Timeline<'_>>,
        has_namespace: bool,
    ) -> Result<Option<Revisions>> {
        let now = timeline.now;
        if !self.revision.is_empty() {
            let own =
                self.revision.iter().filter(|(name, _)| name.as_ref().is_none_or(|it| it == timeline.store.name()));
            let given = Revisions::of(own.flat_map(|(_, revisions)| revisions.0.clone()).collect());
            require!(
                given.last() <= now,
                InvalidArgument,
                "revision {} is in the future; the current one is {now}",
                given.last()
            );
            return Ok(Some(given));
        }
        require!(
            self.until.is_none() || self.since <= self.until,
            InvalidArgument,
            "the end of the chosen time is before its beginning"
        );
        let first = match (self.since, self.since_revision) {
            (Some(since), _) => match revision_at(timeline, home, Second(since.0 - 1)).await? {
                Ok(revision) => revision + 1,
                Err(why) if has_namespace && self.until.is_none() && timeline.known_from(1)? == timeline.oldest() => {
                    timeline.report(Event::OnlyDeletion(why));
                    return Ok(None);
                }
                Err(why) if has_namespace => {
                    return Err(why.context("to restore a deleted Namespace, leave out the time"));
                }
                Err(why) => return Err(why),
            },
            (None, Some(first)) => first,
            (None, None) => return Ok(None),
        };
        require!(
            first <= now || self.since.is_some(),
            InvalidArgument,
            "revision {first} is in the future; the current one is {now}"
        );
        let last = match self.until {
            Some(until) => revision_at(timeline, home, until).await??.min(now),
            None => now,
        };
        Ok(Some(Revisions::of(vec![RangeInclusive::new(first, last)])))
    }
}

/// What a store knows about the end of `second`. Before its split, a part had the revisions of its `home`.
pub async fn moment(timeline: &Timeline<'_>, home: Option<&Timeline<'_>>, second: Second) -> Result<Moment> {
    let own = timeline.moment(second).await?;
    if let (Moment::Untimed(first), Some(home)) = (&own, before_split(timeline, home, second))
        && let Moment::At(revision) = home.moment(second).await?
    {
        return Ok(Moment::At(revision.min(first - 1)));
    }
    Ok(own)
}

/// The `home` of the part that `timeline` belongs to, if it still had the part's keys at `second`.
fn before_split<'a, 'b>(
    timeline: &Timeline<'_>,
    home: Option<&'a Timeline<'b>>,
    second: Second,
) -> Option<&'a Timeline<'b>> {
    home.filter(|home| {
        home.store.part.is_none() && timeline.store.part.as_ref().is_some_and(|part| second.0 < part.since)
    })
}

/// What the backups know about `second`, for which [`moment`] has found no revision. Those of a part begin at its split.
pub fn recorded_at(
    timeline: &Timeline<'_>,
    home: Option<&Timeline<'_>>,
    second: Second,
    moment: &Moment,
) -> Result<Option<RangeInclusive<i64>>> {
    let (Moment::Untimed(first), Some(home)) = (moment, before_split(timeline, home, second)) else {
        return timeline.recorded_at(second);
    };
    let last_shared = first - 1;
    Ok(home.recorded_at(second)?.map(|it| last_shared.min(*it.start())..=last_shared.min(*it.end())))
}

/// The revision at the end of `second`, or why that is unknown.
async fn revision_at(timeline: &Timeline<'_>, home: Option<&Timeline<'_>>, second: Second) -> Result<Result<i64>> {
    let moment = moment(timeline, home, second).await?;
    if let Moment::At(revision) = moment {
        return Ok(Ok(revision));
    }
    let time = Second(second.0 + 1);
    Ok(match (recorded_at(timeline, home, second, &moment)?.map(RangeInclusive::into_inner), moment) {
        (Some((first, last)), _) if first == last => {
            timeline.report(Event::InexactTime);
            Ok(first)
        }
        (Some((first, _)), _) => Err(only_state(first, format!("no backup was running at {time}"))),
        (None, Moment::Compacted(_)) => Err(match timeline.snapshot_revision()? {
            Some(revision) => only_state(revision, format!("{time} is compacted, and a snapshot has no times")),
            None => timeline.beginning().await?.context(format!("{time} is too early")),
        }),
        (None, moment) => moment.revision(time).map_err(|why| why.with_remedy(Remedy::NameRevisions)),
    })
}

/// Why only all of a gap can be undone, and how.
pub fn partial_gap(gap: &RangeInclusive<i64>) -> Error {
    let (first, last) = gap.clone().into_inner();
    let why = "are compacted and in no backup, so they can only be undone together";
    only_state(first - 1, format!("the revisions {first} to {last} {why}"))
}

/// An error that offers the state of `saved_revision` instead.
fn only_state(saved_revision: i64, why: String) -> Error {
    Error::new(ErrorKind::NotBackedUp, why).with_remedy(Remedy::UndoSince(saved_revision + 1))
}

/// A set of revisions: ascending spans that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Revisions(Vec<RangeInclusive<i64>>);

impl Revisions {
    /// Reads a list such as `7,10-20`.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        let span = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            (2..=last).contains(&first).then_some(first..=last)
        };
        let spans: Option<Vec<_>> = text.split(',').map(span).collect();
        spans.map(Self::of).ok_or("revisions from 2 on are expected, as in 48211 or 7,10-20")
    }

    /// The union of `spans`.
    pub fn of(mut spans: Vec<RangeInclusive<i64>>) -> Self {
        spans.retain(|span| !span.is_empty());
        spans.sort_by_key(|span| *span.start());
        spans.dedup_by(|next, joined| {
            let touches = *next.start() <= joined.end().saturating_add(1);
            if touches {
                *joined = *joined.start()..=*joined.end().max(next.end());
            }
            touches
        });
        Self(spans)
    }

    /// The first one, unless there is none.
    pub fn first(&self) -> Option<i64> {
        self.0.first().map(|span| *span.start())
    }

    /// The last one; 0 if there is none.
    pub fn last(&self) -> i64 {
        self.0.last().map_or(0, |span| *span.end())
    }

    /// These and `others`.
    #[must_use]
    pub fn with(&self, others: &Self) -> Self {
        Self::of([&self.0[..], &others.0].concat())
    }

    /// Whether `revision` is among them.
    pub fn has(&self, revision: i64) -> bool {
        self.meets(revision..=revision)
    }

    /// Whether all of `revisions` are among them.
    pub fn covers(&self, revisions: &RangeInclusive<i64>) -> bool {
        self.0.iter().any(|span| span.contains(revisions.start()) && span.contains(revisions.end()))
    }

    /// Whether any of them is among `revisions`.
    pub fn meets(&self, revisions: RangeInclusive<i64>) -> bool {
        let next = self.0.get(self.0.partition_point(|span| span.end() < revisions.start()));
        !revisions.is_empty() && next.is_some_and(|span| span.start() <= revisions.end())
    }
}

impl fmt::Display for Revisions {
    /// As [`Revisions::parse`] reads them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |span: &RangeInclusive<i64>| match span.start() == span.end() {
            true => span.start().to_string(),
            false => format!("{}-{}", span.start(), span.end()),
        };
        f.write_str(&self.0.iter().map(text).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_joined_and_printed_as_they_are_read() {
        let revisions = Revisions::parse("20, 7,10-12,13,11-15,7").unwrap();
        assert_eq!(revisions.to_string(), "7,10-15,20");
        assert_eq!(
            [6..=6, 7..=7, 8..=9, 8..=10, 21..=30].map(|span| revisions.meets(span)),
            [false, true, false, true, false]
        );
        for text in ["", "1", "0", "-5", "5-", "9-3", "5,,6", "x"] {
            assert!(Revisions::parse(text).is_err(), "{text}");
        }
    }
}
