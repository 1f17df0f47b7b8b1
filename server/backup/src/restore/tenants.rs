//! Restores tenants from a continuous backup, for `daymark backup restore` and `verify`.
//!
//! The [`Roster`] of the cluster says which tenants existed. Each comes from its own series. If that has no state of
//! the time, the tenant comes from the cluster's full backup, which has all tenants of its moment. A tenant that would be
//! older than asked for, or missing, fails the restore, unless the user accepts that.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use daymark_admin::snapshot::{EtcdFile, Numbering};
use daymark_admin::{Context, Error, ErrorKind, Result, fail, require};
use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::directory::Listed;

use super::choice::{Choice, MARK_AGE_MAX, Wanted, marks_around};
use super::replay::{Checks, Later, REVISION_GAP, raised, replay};
use crate::error::OrFail;
use crate::event::{Compared, Event};
use crate::files::catalog::{Catalog, Entry, Span};
use crate::files::changes::{Changes, Position};
use crate::files::encryption::Unreadable;
use crate::files::place::Place;
use crate::files::roster::{Roster, TenantKey, TenantRecord, in_parallel};
use crate::snapshot::tenants::TenantImport;
use crate::time::Time;

/// The tenants of a cluster at the moment that is restored.
pub struct Tenants<'a> {
    cluster: &'a Place,
    /// `None` if the backup did not follow them.
    roster: Option<Roster>,
    /// `None` for the end of the cluster's series.
    time: Option<Time>,
    /// The time of the last list, if the backup could not list the tenants any more at that moment.
    lost_at: Option<Time>,
    /// When the roster was written. It says nothing about the files in later bundles.
    written_at: Time,
}

/// How the tenants are restored.
pub struct Options<'a> {
    /// `None` raises each revision far above the backups.
    pub numbering: Option<Numbering>,
    pub checks: Checks,
    /// The names of the tenants to leave out.
    pub left_out: &'a [String],
    /// Whether a tenant may be older than was asked for, or missing.
    pub allows_incomplete: bool,
}

/// A state in the backups of one tenant.
pub struct State {
    pub place: Place,
    pub catalog: Catalog,
    pub wanted: Wanted,
    /// The tenant at that time, or as it was last; `None` if the backup does not say.
    pub tenant: Option<Tenant>,
    /// What it lacks of the state that was asked for.
    lack: Option<String>,
}

impl<'a> Tenants<'a> {
    /// Finds the tenants that `cluster` had in the state `wanted`.
    pub fn find(cluster: &'a Place, catalog: &Catalog, wanted: Wanted) -> Result<Self> {
        let mut files: Vec<_> = catalog.series(wanted.series).filter(|entry| !entry.is_full()).collect();
        files.sort_by_key(|entry| (entry.revision(), !catalog.is_future(entry.time), entry.time));
        // The moment is in the first file that goes beyond it, or in the one before.
        let beyond = match wanted.time {
            Some(time) => files.iter().position(|entry| entry.time > time),
            None => files.iter().position(|entry| entry.revision() > wanted.revision),
        };
        let end = beyond.map_or(files.len(), |beyond| beyond + 1);
        let has_tenants = !TenantKey::all_in(cluster)?.is_empty();
        let mut found = Self { cluster, roster: None, time: wanted.time, lost_at: None, written_at: Time(0) };
        for (place, file) in files.iter().enumerate().take(end).rev().take(2) {
            let changes = match Changes::try_read(cluster, file) {
                Ok(changes) => changes,
                // A restore goes up to a damaged file, and needs none without events.
                Err(Unreadable::Damaged(_) | Unreadable::NoKey(_)) if Some(place) == beyond => continue,
                Err(_) if !has_tenants => continue,
                Err(error) => {
                    return Err(error
                        .into_error()
                        .context("the tenants of that time are unknown: choose another --time"));
                }
            };
            found.roster = changes.roster()?;
            found.written_at = file.time;
            if wanted.time.is_none() && beyond.is_some() {
                // A revision of the cluster stands for the last moment at which it is known to have been current.
                let mark = changes.marks.iter().rfind(|mark| mark.revision <= wanted.revision);
                let Some(mark) = mark else {
                    found.time = found.roster.as_ref().map(|roster| Time(roster.first_millis));
                    continue;
                };
                found.time = Some(Time(mark.unix_millis));
            }
            let marks = changes.marks.iter().map(|mark| Time(mark.unix_millis));
            let marked = marks.filter(|at| found.time.is_none_or(|time| *at <= time)).max();
            let listed = found.roster.as_ref().map(|roster| Time(roster.last_millis));
            found.lost_at = listed.filter(|listed| marked.is_some_and(|marked| marked.since(*listed) > MARK_AGE_MAX));
            if found.time.zip(found.roster.as_ref()).is_none_or(|(time, roster)| roster.first_millis <= time.0) {
                break;
            }
        }
        Ok(found)
    }

    /// Whether the cluster is known to have had tenants.
    pub fn has_any(&self) -> bool {
        self.records().next().is_some()
    }

    fn records(&self) -> impl Iterator<Item = &TenantRecord> {
        self.roster.iter().flat_map(|roster| roster.at(self.time))
    }

    /// Adds the tenants to a restored member. `full` is the full backup that the member was restored from. `report`
    /// gets the name and the state of each tenant, and what its keys were compared with.
    pub fn restore(
        &self,
        full: &EtcdFile,
        import: &mut TenantImport,
        options: &Options<'_>,
        report: &dyn Fn(String, Wanted, Compared),
    ) -> Result<()> {
        let progress = &self.cluster.progress;
        if let Some(time) = self.lost_at.filter(|_| self.time.is_some() && !options.allows_incomplete) {
            fail!(Incomplete, "the backup could not list tenants after {time}; {ALLOW_INCOMPLETE}");
        }
        let stored = full.tenants()?;
        let unfollowed = stored.iter().map(|tenant| TenantRecord { tenant: tenant.clone(), ..TenantRecord::default() });
        let mut records: Vec<_> =
            if self.roster.is_some() { self.records().cloned().collect() } else { unfollowed.collect() };
        let mut absent = Vec::new();
        for name in options.left_out {
            let place = records.iter().position(|record| record.tenant.name == *name);
            let place = place
                .or_fail_with(ErrorKind::NotFound, || format!("--without-tenant: there was no tenant {name:?}"))?;
            absent.push(records.remove(place).tenant);
            progress.report(Event::TenantLeftOut { name: name.clone() });
        }
        let stored: BTreeSet<_> = stored.iter().map(TenantKey::of).collect();
        let (mut restored, mut copied, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut stored_revisions = None;
        let used = if options.numbering.is_none() { revisions_of_names(self.cluster, None)? } else { BTreeMap::new() };
        for record in &records {
            let Tenant { id, name, .. } = &record.tenant;
            let failed = |error| of_tenant(name, &error);
            let place = record.key().place(self.cluster);
            let catalog = Catalog::read(&place).map_err(failed)?;
            let newest = catalog.newest_revision().max(record.revision).max(used.get(name).copied().unwrap_or(0));
            let saved_until =
                catalog.entries().iter().filter(|file| Some(file.series) == record.series && !file.is_full());
            let expected = saved_until.map(Entry::revision).fold(record.saved_revision, i64::max);
            let state = self.state_of(record, place, catalog).map_err(failed)?;
            let shortfall = self.shortfall(record, state.as_ref(), expected);
            let saved = state.as_ref().map_or(0, |state| state.wanted.revision);
            if let Some(shortfall) = shortfall.as_ref().filter(|_| options.checks == Checks::Everything) {
                fail!(Incomplete, "tenant {name}: {shortfall}");
            }
            let is_stored = stored.contains(&record.key());
            if options.checks == Checks::Everything && is_stored && state.is_none() && self.roster.is_some() {
                fail!(
                    Incomplete,
                    "tenant {name}: its own backup has no state of this time, only the cluster's full backup has it"
                );
            }
            // If the tenant's own backup has failed for long, the cluster's full backup may be newer.
            if is_stored && stored_revisions.is_none() && state.as_ref().is_none_or(|state| state.lack.is_some()) {
                stored_revisions = Some(full.tenant_revisions()?);
            }
            let stored_revision = stored_revisions.as_ref().and_then(|all| all.get(id).copied()).filter(|_| is_stored);
            let is_stored_newer = stored_revision > Some(saved);
            let is_stored_complete =
                is_stored_newer && record.revision > 0 && stored_revision >= Some(expected.max(record.revision));
            if let Some(shortfall) = shortfall.as_ref().filter(|_| !is_stored_complete && !options.allows_incomplete) {
                fail!(
                    Incomplete,
                    "tenant {name}: {shortfall}; --without-tenant {name} restores all others, and {ALLOW_INCOMPLETE}"
                );
            }
            match state.filter(|state| state.lack.is_none() || !is_stored_newer) {
                Some(state) => {
                    let numbering = options.numbering.unwrap_or(raised(newest));
                    let compared = state.import(import, *id, numbering, options.checks).map_err(failed)?;
                    report(name.clone(), state.wanted, compared);
                    warnings.extend(
                        state.lack.or(shortfall).map(|lack| Event::TenantOlder { name: name.clone(), reason: lack }),
                    );
                }
                None if is_stored => copied.push((&record.tenant, newest)),
                None => {
                    warnings.push(Event::TenantMissing { name: name.clone() });
                    absent.push(record.tenant.clone());
                    continue;
                }
            }
            restored.push(record.tenant.clone());
        }
        import.copy(full, &copied.iter().map(|(tenant, _)| tenant.id).collect())?;
        for (Tenant { id, name, .. }, newest) in copied {
            let revision = import.revision(*id)?;
            import.renumber(*id, options.numbering.unwrap_or(raised(newest.max(revision))))?;
            warnings.push(Event::TenantFromFull { name: name.clone(), revision });
        }
        let bump = options.numbering.map_or(REVISION_GAP, |numbering| numbering.bump(0));
        let used = used.into_iter().map(|(name, newest)| (name, raised(newest).bump(0))).collect();
        let directory = self.roster.as_ref().and_then(|roster| roster.directory_at(self.time));
        let listed = directory.map(|it| Listed { defaults: it.defaults.as_ref(), first_tenants: &it.first_tenants });
        import.finish(full, &restored, &absent, bump, &used, listed)?;
        let incomplete = warnings.len();
        warnings.into_iter().for_each(|warning| progress.report(warning));
        if self.roster.is_none() && !stored.is_empty() {
            progress.report(Event::TenantsNotFollowed);
        }
        if let Some(time) = self.lost_at {
            progress.report(Event::TenantsUnknown { after: time });
        } else if !records.is_empty() {
            progress.report(Event::TenantsRestored { count: records.len(), incomplete });
        }
        Ok(())
    }

    /// Why `state` is older than was asked for. The newest state is the last one that was saved, at the revision
    /// `expected`: a continuous backup always lags a little behind its cluster.
    fn shortfall(&self, record: &TenantRecord, state: Option<&State>, expected: i64) -> Option<String> {
        self.roster.as_ref()?;
        let bundles = self.cluster.bundles();
        let Some(State { catalog, wanted, lack, .. }) = state else {
            return match self.time {
                Some(time) => Some(format!("its own backup has no state of {time}")),
                None => (record.saved_revision > 0).then(|| missing_files(self.cluster, None, record.saved_revision)),
            };
        };
        let ended =
            catalog.series(wanted.series).rfind(|file| file.revision() <= wanted.revision).map(|file| file.time);
        if self.time.is_some() {
            let fault = bundles.fault_in(&|time| Some(time) >= ended).map(|fault| format!(" ({fault})"));
            return lack.clone().map(|lack| lack + &fault.unwrap_or_default());
        }
        // A new series has changes before its first full backup is complete.
        let expected = if record.series == Some(wanted.series) { expected } else { record.saved_revision };
        match wanted.revision < expected {
            true => Some(missing_files(self.cluster, ended, expected)),
            false => bundles.fault_in(&|time| time > self.written_at && Some(time) >= ended),
        }
    }

    /// The last state that the backups of a tenant have at this moment.
    fn state_of(&self, record: &TenantRecord, place: Place, catalog: Catalog) -> Result<Option<State>> {
        let Some(roster) = &self.roster else { return Ok(None) };
        // A later series may be of a cluster that was restored from this one.
        let span = catalog.spans().into_iter().rfind(|span| {
            (Some(span.series) == record.series || span.from_time.0 <= roster.last_millis)
                && self.time.is_none_or(|time| span.from_time <= time)
        });
        let Some(span) = span else { return Ok(None) };
        let Some(time) = self.time else {
            let (revision, reached) = (span.to_revision, record.revision.max(record.saved_revision));
            let lack = format!("the CHANGES AFTER {} ARE MISSING, from revision {revision} to {reached}", span.to_time);
            let wanted = Wanted { series: span.series, revision, is_exact: false, time: None };
            return Ok(Some(State {
                place,
                catalog,
                wanted,
                tenant: Some(record.tenant.clone()),
                lack: (revision < reached).then_some(lack),
            }));
        };
        let (before, after) = marks_around(&place, &catalog, &span, time)?;
        let at = Time(before.unix_millis);
        let revision = before.revision.clamp(span.from_revision, span.to_revision);
        // An idle tenant writes no files, but the roster shows that it has not changed.
        let is_idle = record.revision == revision && time.since(Time(roster.last_millis)) <= MARK_AGE_MAX;
        let is_current = time.since(at) <= MARK_AGE_MAX || after.is_some_and(|after| after.revision == revision);
        let is_cut = Some(span.series) == record.series
            && span.to_revision < record.saved_revision
            && span.to_time < time
            && after.is_none_or(|after| after.revision > revision);
        let lack = match (before.revision > revision || is_cut, is_idle || is_current) {
            (true, _) => Some(format!("a file is missing, so the CHANGES AFTER REVISION {revision} ARE MISSING")),
            (false, false) => Some(format!("its revision {revision} is of {at}; CHANGES UP TO {time} MAY BE MISSING")),
            (false, true) => None,
        };
        let wanted = Wanted { series: span.series, revision, is_exact: true, time: Some(time) };
        Ok(Some(State { place, catalog, wanted, tenant: Some(record.tenant.clone()), lack }))
    }
}

impl State {
    /// Like [`State::find`], but returns `None` if the backups do not have the tenant, or begin after the chosen time.
    pub fn find_if_present(cluster: &Place, name: &str, choice: &Choice) -> Result<Option<Self>> {
        let catalog = Catalog::read(cluster)?;
        if catalog.entries().iter().all(|entry| choice.time.is_some_and(|time| time < entry.time)) {
            cluster.progress.report(Event::NoBackupOfTime { location: cluster.to_string() });
            return Ok(None);
        }
        match Self::find(cluster, name, choice) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// The place of the tenant that has the name `name`, or had it last. With `series`, of the one that has that series.
    pub fn place_of(cluster: &Place, name: &str, series: Option<u32>) -> Result<Place> {
        let choice = Choice { time: None, revision: None, series };
        Ok(Self::identify(cluster, &Catalog::read(cluster)?, name, &choice)?.0.place(cluster))
    }

    /// The tenant that `name` means for `choice`, and all tenants of that moment.
    fn identify<'a>(
        cluster: &'a Place,
        catalog: &Catalog,
        name: &str,
        choice: &Choice,
    ) -> Result<(TenantKey, Option<Tenants<'a>>)> {
        let newest =
            |span: Span| Wanted { series: span.series, revision: span.to_revision, is_exact: false, time: None };
        let moment = match (choice.series, choice.time) {
            (Some(_), _) => None,
            (None, Some(_)) => Some(choice.find(cluster, catalog)?),
            (None, None) => catalog.spans().pop().map(newest),
        };
        let tenants = moment.map(|moment| Tenants::find(cluster, catalog, moment)).transpose()?;
        let record = tenants.iter().flat_map(Tenants::records).find(|record| record.tenant.name == name);
        let key = match (record, choice.time.filter(|_| moment.is_some())) {
            (Some(record), _) => record.key(),
            (None, Some(time)) => {
                fail!(NotFound, "there was no tenant {name:?} at {time}; daymark backup list shows the tenants")
            }
            (None, None) => last_with_name(cluster, name, choice.series)?,
        };
        Ok((key, tenants))
    }

    /// The state that `choice` asks for of the tenant `name`. With `--time`, that is the tenant which had the name
    /// then. Otherwise it is the one that has it now, or else the one that had it last.
    pub fn find(cluster: &Place, name: &str, choice: &Choice) -> Result<Self> {
        let of_cluster = Catalog::read(cluster)?;
        let (key, tenants) = Self::identify(cluster, &of_cluster, name, choice)?;
        let place = key.place(cluster);
        let listed = tenants.as_ref().and_then(|all| Some((all, all.records().find(|it| it.tenant.name == name)?)));
        if listed.is_none() {
            let state = Self::choose(&place, Catalog::read(&place)?, name, choice, None)?;
            return Ok(Self { tenant: last_record(cluster, &of_cluster, key, &state.catalog)?, ..state });
        }
        let fits = |full: &Entry| {
            choice.time.is_none_or(|time| full.time <= time) && choice.revision.is_none_or(|at| full.revision() <= at)
        };
        // The roster shows whether a few bundles have been enough. Only all of them show that one series alone has a revision.
        let near = Catalog::read_near(&place, fits)?;
        if (choice.revision.is_none() || near.series_in_order().len() == 1)
            && let Ok(state) = Self::choose(&place, near, name, choice, listed)
        {
            return Ok(state);
        }
        Self::choose(&place, Catalog::read(&place)?, name, choice, listed)
    }

    /// Finds `choice` among the files of one tenant, which may be `listed` in a roster.
    fn choose(
        place: &Place,
        catalog: Catalog,
        name: &str,
        choice: &Choice,
        listed: Option<(&Tenants<'_>, &TenantRecord)>,
    ) -> Result<Self> {
        let elsewhere = "a full backup of the cluster may have it: give that file to --from";
        require!(!catalog.spans().is_empty(), NotBackedUp, "the tenant {name} has no backups of its own; {elsewhere}");
        let state = if let (Some((tenants, record)), Some(time)) = (listed, choice.time) {
            let state = tenants.state_of(record, place.clone(), catalog)?;
            state.or_fail_with(ErrorKind::NotBackedUp, || {
                format!("the backups of the tenant {name} begin after {time}")
            })?
        } else {
            let wanted = choice.find(place, &catalog)?;
            let tenant = listed.map(|(_, record)| record.tenant.clone());
            Self { place: place.clone(), catalog, wanted, tenant, lack: None }
        };
        let Wanted { series, revision, is_exact, .. } = state.wanted;
        let shortfall = match listed {
            _ if choice.revision.is_some() => None,
            Some((tenants, record)) => tenants.shortfall(record, Some(&state), record.saved_revision),
            None if is_exact => None,
            None => later_fault(place, &state.catalog),
        };
        if let Some(shortfall) = shortfall {
            fail!(
                Incomplete,
                "tenant {name}: {shortfall}; --series {series:08x} --revision {revision} restores what is left"
            );
        }
        if let Some((_, record)) = listed.filter(|(_, record)| !choice.is_given() && revision < record.revision) {
            place.progress.report(Event::TenantBehind { name: name.into(), reached_revision: record.revision });
        }
        Ok(state)
    }

    /// The state that `choice` asks for of the cluster itself. Fails if the cluster had tenants.
    pub fn of_plain_cluster(place: Place, choice: &Choice) -> Result<Self> {
        let catalog = Catalog::read(&place)?;
        let wanted = choice.find(&place, &catalog)?;
        require!(!Tenants::find(&place, &catalog, wanted)?.has_any(), FailedPrecondition, "{CHOOSE_ONE}");
        Ok(Self { place, catalog, wanted, tenant: None, lack: None })
    }

    /// Writes this state as the tenant `id`. Returns what the result was compared with.
    pub fn import(&self, import: &mut TenantImport, id: u64, numbering: Numbering, checks: Checks) -> Result<Compared> {
        let dir = import.dir().to_owned();
        let mut build = |file: &EtcdFile, later: &Later<'_>| {
            require!(file.tenants()?.is_empty(), FailedPrecondition, "{CHOOSE_ONE}");
            import.import(id, file, Some(later), numbering)
        };
        let replayed = replay(&self.place, &self.catalog, self.wanted, checks, &dir, &mut build).or_else(|error| {
            // An older full backup needs bundles that `Catalog::read_near` has left out.
            match Catalog::read(&self.place) {
                Ok(all) if all.entries() != self.catalog.entries() => {
                    replay(&self.place, &all, self.wanted, checks, &dir, &mut build)
                }
                _ => Err(error),
            }
        });
        match replayed {
            // The first full backup of a tenant began by that time, but has a few later revisions.
            Err(error)
                if error.kind() == ErrorKind::BackupTooNew && self.wanted.time.is_some() && self.place.is_inner() =>
            {
                self.place.progress.report(Event::LaterStateUsed(error));
                replay(&self.place, &self.catalog, Wanted { is_exact: false, ..self.wanted }, checks, &dir, &mut build)
            }
            replayed => replayed,
        }
    }
}

/// The failure of one tenant, as that of the whole restore. An older full backup of the cluster would not help, so it
/// has none of the kinds after which [`replay`] tries one.
fn of_tenant(name: &str, error: &Error) -> Error {
    let kind = match error.kind() {
        ErrorKind::StateMismatch => ErrorKind::Corrupt,
        ErrorKind::BackupTooNew => ErrorKind::NotBackedUp,
        kind => kind,
    };
    Error::new(kind, format!("tenant {name}: {error}; --without-tenant {name} restores all others"))
}

const ALLOW_INCOMPLETE: &str = "--allow-incomplete restores what is left";

/// Says that a tenant's files stop at the time `ended`, before `revision`. Names a bundle that may have the others.
pub fn missing_files(place: &Place, ended: Option<Time>, revision: i64) -> String {
    let fault =
        ended.and_then(|ended| place.bundles().fault_in(&|time| time >= ended)).map(|fault| format!(" ({fault})"));
    format!("files are missing{}; it was saved up to revision {revision}", fault.unwrap_or_default())
}

/// An unreadable bundle that may have later files of a tenant than its `catalog`.
fn later_fault(place: &Place, catalog: &Catalog) -> Option<String> {
    let written = catalog.entries().last()?.time;
    let deleted = catalog.deletions().iter().filter(|deleted| **deleted > written).min();
    place.bundles().fault_in(&|time| time >= written && deleted.is_none_or(|deleted| time <= *deleted))
}

/// The refusal to take a whole cluster for one tenant.
pub const CHOOSE_ONE: &str = "this is the backup of a cluster with tenants: choose one with --tenant, or restore \
                              all of them into a --data-dir";

/// The last name that the backups of a tenant have for it. This needs no private key. Damaged files are passed over, so
/// that they stop no restore of another tenant. A file that cannot be fetched is an error, because it may have any name.
pub fn name_in(place: &Place, catalog: &Catalog) -> Result<Option<String>> {
    for series in catalog.series_in_order().into_iter().rev() {
        let last = catalog.last_changes(series);
        let earlier = catalog.series(series).rev().filter(|file| !file.is_full() && Some(*file) != last);
        for file in last.into_iter().chain(earlier) {
            match Position::try_read(place, file) {
                Ok(position) if !position.tenant_name.is_empty() => return Ok(Some(position.tenant_name)),
                Err(Unreadable::Failed(error)) => return Err(error),
                _ => {}
            }
        }
    }
    Ok(None)
}

/// The newest revision in the backups of each name. Several tenants may have had it, one after the other, and its
/// clients may have seen the revisions of all of them.
///
/// A caller that already `knows` of some revision gets only the names that would raise a restore further.
pub fn revisions_of_names(cluster: &Place, knows: Option<i64>) -> Result<BTreeMap<String, i64>> {
    const UNKNOWN: &str = "the revisions that tenants have used are unknown: try again, or give --bump-revision";
    // Long before this many changes, their size has caused a full backup.
    const REVISIONS_BETWEEN_FULL_MAX: i64 = REVISION_GAP / 2;
    let matters = |catalog: &Catalog| {
        (catalog.newest_revision() + REVISIONS_BETWEEN_FULL_MAX) / REVISION_GAP > knows.unwrap_or(0) / REVISION_GAP
    };
    let look = |key: &TenantKey| {
        let place = key.place(cluster);
        if knows.is_some() && !matters(&Catalog::read_within(&place, &|_| false)?) {
            return Ok(None);
        }
        let mut catalog = Catalog::read_near(&place, |_| true)?;
        if catalog.entries().iter().all(Entry::is_full) {
            catalog = Catalog::read(&place)?;
        }
        let name = name_in(&place, &catalog).context(UNKNOWN)?;
        if let Some(fault) = later_fault(&place, &catalog).filter(|_| name.is_none() && matters(&catalog)) {
            fail!(Incomplete, "{UNKNOWN}: {fault}");
        }
        Ok(name.map(|name| (name, catalog.newest_revision())))
    };
    let mut newest = BTreeMap::new();
    for (name, revision) in in_parallel(&TenantKey::all_in(cluster)?, look)?.into_iter().flatten() {
        newest.entry(name).and_modify(|newest: &mut i64| *newest = revision.max(*newest)).or_insert(revision);
    }
    Ok(newest)
}

/// The last record of the deleted tenant `key`, whose files are those of `own`. The rosters of the cluster have it from
/// before its last file until its deletion, so a bisection finds the last one.
fn last_record(cluster: &Place, of_cluster: &Catalog, key: TenantKey, own: &Catalog) -> Result<Option<Tenant>> {
    let files: Vec<_> = of_cluster.entries().iter().filter(|entry| !entry.is_full()).collect();
    let failure = OnceCell::new();
    let record = |place: usize| {
        let changes = match Changes::try_read(cluster, files.get(place)?) {
            // An earlier record would bring back client names that were removed since.
            Err(Unreadable::Failed(error)) => {
                failure.get_or_init(|| error);
                return None;
            }
            changes => changes.ok()?,
        };
        let records = changes.roster().ok()??.records;
        records.into_iter().filter(|record| record.key() == key).max_by_key(|record| record.since_millis)
    };
    let Some(written) = own.entries().last().map(|entry| entry.time) else { return Ok(None) };
    let after = files.partition_point(|entry| entry.time < written);
    let later = Vec::from_iter(after..files.len()).partition_point(|place| record(*place).is_some());
    let found = (after + later).checked_sub(1).and_then(record).map(|record| record.tenant);
    failure.into_inner().map_or(Ok(found), |error| Err(error.context("the last settings of the tenant are unknown")))
}

/// Of the tenants whose last name was `name`, and that have `series`, the one that was backed up last.
fn last_with_name(cluster: &Place, name: &str, series: Option<u32>) -> Result<TenantKey> {
    let look = |key: &TenantKey| {
        let place = key.place(cluster);
        let catalog = Catalog::read(&place)?;
        let fits = series.is_none_or(|series| catalog.series(series).next().is_some())
            && name_in(&place, &catalog)?.is_some_and(|found| found == name);
        Ok(catalog.entries().last().filter(|_| fits).map(|last| (last.time, *key)))
    };
    let found = in_parallel(&TenantKey::all_in(cluster)?, look)?.into_iter().flatten().max();
    let series = series.map(|series| format!(" with the series {series:08x}")).unwrap_or_default();
    found.map(|(_, key)| key).or_fail_with(ErrorKind::NotFound, || {
        format!(
            "{cluster} has no tenant {name:?}{series}; daymark backup list shows its tenants. What backup run \
             --tenant has written is restored without --tenant"
        )
    })
}
