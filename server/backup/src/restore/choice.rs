//! Finds the series, the revision and the version of the users that `--time`, `--revision` and `--series`
//! ask for. Two series may have the same revision with different keys, so a choice that fits both is refused.

use std::time::Duration;

use daymark_admin::source::is_auth_enabled;
use daymark_admin::{Error, ErrorKind, Result, fail, require};

use crate::error::OrFail;
use crate::event::Event;
use crate::files::catalog::{Catalog, Content, Span};
use crate::files::changes::{Changes, Mark, Position};
use crate::files::encryption::Unreadable;
use crate::files::place::Place;
use crate::files::users::UNRECORDED;
use crate::time::Time;

/// Every second, the backup records a mark: the time and the cluster's revision. If the last mark before the wanted
/// time is older than this, no backup was running, and the state at that time is unknown unless the next mark has the
/// same revision and users.
pub const MARK_AGE_MAX: Duration = Duration::from_secs(5);

pub const ALLOW_INCOMPLETE: &str = "backup restore --allow-incomplete restores what is left";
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
    /// Accept a state of which a part is older or missing.
    pub(crate) allows_incomplete: bool,
    /// The caller has no private key, and only checks the newest state.
    pub(crate) lacks_key: bool,
    /// The result gets no settings of a tenant from the backups.
    pub(crate) ignores_settings: bool,
}

/// The state to restore.
#[derive(Copy, Clone, Default)]
pub struct Wanted {
    pub series: u32,
    pub revision: i64,
    /// Whether exactly `revision` is wanted. Otherwise a later revision will do.
    pub is_exact: bool,
    /// A full backup from after this time may have the same revision, but other leases.
    pub time: Option<Time>,
    /// The version of the users and roles.
    pub auth_version: u64,
    /// If a revision was chosen, a time at which the store had these users.
    pub marked_at: Option<Time>,
    pub allows_incomplete: bool,
    /// Whether authentication may have been enabled before the last of these keys was written.
    pub needs_login: bool,
    /// Whether the result is a tenant, which the cluster's root reaches whatever its users are.
    pub is_for_tenant: bool,
}

impl Wanted {
    /// Fails with `lack`, or only reports it if the restore may be incomplete.
    pub fn accept(&self, place: &Place, lack: Error) -> Result<()> {
        if !self.allows_incomplete {
            return Err(Error::new(lack.kind(), format!("{lack}; {ALLOW_INCOMPLETE}")));
        }
        place.progress.report(Event::LackAccepted(lack));
        Ok(())
    }

    /// Takes the users from the last file that ends with the revision, and returns its position, if there is such a file.
    pub fn take_last_users(&mut self, place: &Place, catalog: &Catalog) -> Result<Option<Position>> {
        let Some(file) = catalog.changes(self.series).into_iter().rfind(|file| file.revision() == self.revision) else {
            return Ok(None);
        };
        let position = Position::try_read(place, file).and_then(|position| match position.revision == self.revision {
            true => Ok(position),
            // The note of an encrypted file is damaged.
            false => Ok(Changes::try_read(place, file)?.position),
        });
        let position = match position {
            Err(Unreadable::Damaged(error)) => {
                let mut files = catalog.changes(self.series).into_iter().rev().filter(|it| it.time < file.time);
                let earlier = files.find_map(|file| Position::try_read(place, file).ok());
                let saved = catalog.users(self.series).rfind(|it| it.time <= file.time).map(|it| it.auth_version);
                self.auth_version = saved.max(earlier.map(|it| it.next_auth_version)).unwrap_or(UNRECORDED);
                return self.accept(place, error).map(|()| None);
            }
            position => position.map_err(Unreadable::into_error)?,
        };
        self.marked_at = Some(file.time);
        self.take_users_between(place, position.marked_auth_version, position.next_auth_version)?;
        Ok(Some(position))
    }

    /// Takes the users of the last moment at which the store is known to have had the revision.
    fn take_users_of_revision(&mut self, place: &Place, catalog: &Catalog) -> Result<()> {
        let revision = self.revision;
        let goes_beyond =
            |content| matches!(content, Content::Changes { after, last } if (after..last).contains(&revision));
        let beyond = catalog.changes(self.series).into_iter().find(|file| goes_beyond(file.content));
        let changes = match beyond.map(|file| Changes::try_read(place, file)) {
            Some(Ok(changes)) => changes,
            Some(Err(Unreadable::Failed(error))) => {
                return Err(error.context("the users and the tenants of that time are unknown"));
            }
            // The restore fails later if it needs events of a damaged file.
            _ => return self.take_last_users(place, catalog).map(drop),
        };
        let before = changes.marks.iter().rfind(|mark| mark.revision <= revision);
        if before.is_none() && self.take_last_users(place, catalog)?.is_some() {
            return Ok(());
        }
        let exact = before.filter(|mark| mark.revision == revision);
        let after = exact.or_else(|| changes.marks.iter().find(|mark| mark.revision > revision));
        self.marked_at = before.or(after).map(|mark| Time(mark.unix_millis));
        self.take_users_between(
            place,
            before.map_or(changes.earlier_auth_version, |mark| mark.auth_version),
            after.map_or(changes.position.next_auth_version, |mark| mark.auth_version),
        )
    }

    /// Takes the users of a state between two marks with these auth versions.
    fn take_users_between(&mut self, place: &Place, before: u64, after: u64) -> Result<()> {
        self.auth_version = before;
        self.needs_login = is_auth_enabled(after);
        // Backups of 0.5.0 record no version, so their users come from a full backup.
        if before == after || before == UNRECORDED {
            return Ok(());
        }
        let state = self.time.map_or_else(|| format!("revision {}", self.revision), |time| time.to_string());
        // The earlier users would open keys that have always needed a login.
        if self.needs_login && !is_auth_enabled(before) {
            self.auth_version = after;
        }
        let lack = format!("users or roles have changed, and the backups do not show whether before or after {state}");
        self.accept(place, Error::new(ErrorKind::NotBackedUp, lack))
    }
}

impl Choice {
    /// Whether any field is set.
    pub fn is_given(&self) -> bool {
        self.time.is_some() || self.revision.is_some() || self.series.is_some()
    }

    /// Finds the selected state.
    pub(crate) fn find(&self, place: &Place, catalog: &Catalog) -> Result<Wanted> {
        let (mut wanted, marked) = self.find_keys(place, catalog)?;
        match marked {
            Some([before, after]) => wanted.take_users_between(place, before, after)?,
            None => wanted.take_users_of_revision(place, catalog)?,
        }
        Ok(wanted)
    }

    /// Finds the selected state without its users. For a time, also returns the auth versions between which it lies.
    pub(crate) fn find_keys(&self, place: &Place, catalog: &Catalog) -> Result<(Wanted, Option<[u64; 2]>)> {
        let mut spans = catalog.spans();
        require!(!spans.is_empty(), NotBackedUp, "{place} has no backups");
        if let Some(series) = self.series {
            spans.retain(|span| span.series == series);
            require!(!spans.is_empty(), NotBackedUp, "the backups have no series {series:08x}; {SEE_LIST}");
        }
        let (series, revision, marked) = match (self.revision, self.time) {
            (Some(_), Some(_)) => fail!(InvalidArgument, "choose a time or a revision, not both"),
            (Some(revision), None) => {
                spans.retain(|span| (span.from_revision..=span.to_revision).contains(&revision));
                require!(!spans.is_empty(), NotBackedUp, "the backups do not have revision {revision}; {SEE_LIST}");
                (only_series(&spans, &format!("revision {revision}"))?, revision, None)
            }
            (None, Some(time)) => {
                let (series, revision, marked) = at_time(place, catalog, &spans, time)?;
                (series, revision, Some(marked))
            }
            (None, None) => {
                let newest = catalog
                    .newest(self.series)?
                    .or_fail_with(ErrorKind::NotBackedUp, || format!("{place} has no backups"))?;
                place.progress.report(Event::NewestChosen { time: newest.to_time, revision: newest.to_revision });
                (newest.series, newest.to_revision, None)
            }
        };
        let Self { time, allows_incomplete, .. } = *self;
        let is_exact = time.is_some() || self.revision.is_some();
        Ok((Wanted { series, revision, is_exact, time, allows_incomplete, ..Wanted::default() }, marked))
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

/// The series and the revision that the cluster had at `time`, and the auth versions between which that lies.
fn at_time(place: &Place, catalog: &Catalog, spans: &[Span], time: Time) -> Result<(u32, i64, [u64; 2])> {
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
        let confirmed = if time.since(at) <= MARK_AGE_MAX { Some(before) } else { after };
        if let Some(confirmed) = confirmed.filter(|mark| mark.revision == revision) {
            known.push((*span, at, revision, [before.auth_version, confirmed.auth_version]));
            continue;
        }
        let (next_at, last) = after.map_or((span.to_time, span.to_revision), |it| (Time(it.unix_millis), it.revision));
        let series = span.series;
        refusals.push(format!("--series {series:08x} and --revision, from {revision} ({at}) to {last} ({next_at})"));
    }
    let Some(&(span, at, revision, marked)) = known.last() else {
        fail!(NotBackedUp, "no backup was running at {time}; give {}", refusals.join(", or "));
    };
    only_series(&known.iter().map(|(span, ..)| *span).collect::<Vec<_>>(), &time.to_string())?;
    place.progress.report(Event::TimeResolved { wanted: time, time: at, revision });
    Ok((span.series, revision.max(span.from_revision), marked))
}

/// Returns the last mark up to `time`, and the first one after it, if there is one. The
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
    let auth_version = before.map_or(UNRECORDED, |mark| mark.auth_version);
    let start = Mark { unix_millis: span.from_time.0, revision: span.from_revision, auth_version };
    Ok((before.filter(|mark| mark.unix_millis >= start.unix_millis).unwrap_or(start), after))
}
