//! Restores tenants from a continuous backup, for `daymark backup restore` and `verify`.
//!
//! The [`Roster`] of the cluster says which tenants existed. Each comes from its own series. If that has no state of
//! the time, the tenant comes from the cluster's full backup, which has all tenants of its moment. A tenant that would be
//! older than asked for, or missing, fails the restore, unless the user accepts that.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use daymark_admin::snapshot::{EtcdFile, Numbering};
use daymark_admin::source::{SWITCH_ALARM, is_auth_enabled};
use daymark_admin::{Context, Error, ErrorKind, Result, fail, require};
use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::directory::Listed;

use super::choice::{ALLOW_INCOMPLETE, Choice, MARK_AGE_MAX, Wanted, marks_around};
use super::replay::{Checks, Later, REVISION_GAP, raised, replay};
use super::settings;
use super::users::close_if_unprotected;
use crate::error::OrFail;
use crate::event::{Compared, Event};
use crate::files::catalog::{Catalog, Entry};
use crate::files::changes::{Changes, Mark, Position};
use crate::files::encryption::Unreadable;
use crate::files::place::Place;
use crate::files::roster::{Roster, SavedTenant, TenantKey, TenantRecord, in_parallel};
use crate::files::users::{UNRECORDED, version_of};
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
    /// The roster of the following file, if the moment is before its first list.
    next: Option<Roster>,
    /// The state of the cluster itself.
    wanted: Wanted,
    /// When the next series of the cluster began, if there is one.
    superseded_at: Option<Time>,
}

/// What the backups of one tenant have of the moment.
pub struct Plan {
    pub state: Option<State>,
    /// Why that is less than was asked for.
    pub shortfall: Option<String>,
    /// The revision up to which it is known to have been saved.
    expected_revision: i64,
    newest_revision: i64,
}

/// How the tenants are restored.
pub struct Options<'a> {
    /// `None` raises each revision far above the backups.
    pub numbering: Option<Numbering>,
    pub checks: Checks,
    /// The names of the tenants to leave out.
    pub left_out: &'a [String],
}

/// A state in the backups of one tenant.
pub struct State {
    /// The auth version that the tenant had together with its settings.
    pub auth_version_of_settings: u64,
    pub place: Place,
    pub catalog: Catalog,
    pub wanted: Wanted,
    /// The tenant at that time, or as it was last; `None` if the backup does not say.
    pub tenant: Option<Tenant>,
    /// What it lacks of the state that was asked for.
    lack: Option<String>,
    /// Why its keys do not belong to the users and settings of the roster.
    mismatch: Option<&'static str>,
    /// Whether its keys are from after authentication was enabled in the cluster, and the cluster's users from before.
    is_exposed: bool,
    /// Whether the alarm of a cutover had stopped it.
    pub is_switched: bool,
}

impl<'a> Tenants<'a> {
    fn none(cluster: &'a Place) -> Self {
        let (roster, time, lost_at, next, wanted, superseded_at) = Default::default();
        Self { cluster, roster, time, lost_at, written_at: Time(0), next, wanted, superseded_at }
    }

    /// Finds the tenants that `cluster` had in the state `wanted`. A caller that `lacks_key` gets what the note of an
    /// encrypted file says about them.
    pub fn find(cluster: &'a Place, catalog: &Catalog, wanted: Wanted, lacks_key: bool) -> Result<Self> {
        let files = catalog.changes(wanted.series);
        // The moment is in the first file that goes beyond it, or in the one before.
        let beyond = match wanted.time {
            Some(time) => files.iter().position(|entry| entry.time > time),
            None => files.iter().position(|entry| entry.revision() > wanted.revision),
        };
        let end = beyond.map_or(files.len(), |beyond| beyond + 1);
        let next_series = catalog.series_in_order().into_iter().skip_while(|series| *series != wanted.series).nth(1);
        let has_tenants = !TenantKey::all_in(cluster)?.is_empty();
        let superseded_at = next_series.and_then(|series| catalog.series(series).next()).map(|file| file.time);
        let mut found = Self { time: wanted.time, wanted, superseded_at, ..Self::none(cluster) };
        for (place, file) in files.iter().enumerate().take(end).rev().take(2) {
            let changes = match Changes::try_read(cluster, file) {
                Ok(changes) => changes,
                Err(Unreadable::NoKey(_)) if lacks_key => {
                    let records =
                        Position::read(cluster, file)?.saved_tenants.iter().map(SavedTenant::record).collect();
                    let roster = Roster { last_millis: file.time.0, records, ..Roster::default() };
                    return Ok(Self { roster: Some(roster), written_at: file.time, ..found });
                }
                // A restore goes up to a damaged file, and needs none without events.
                Err(Unreadable::Damaged(_) | Unreadable::NoKey(_)) if Some(place) == beyond => continue,
                Err(_) if !has_tenants => continue,
                Err(error) => {
                    return Err(error
                        .into_error()
                        .context("the tenants of that time are unknown: choose another --time"));
                }
            };
            found.next = std::mem::replace(&mut found.roster, changes.roster()?);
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

    /// The tenants of the moment.
    pub fn records(&self) -> impl Iterator<Item = &TenantRecord> {
        self.roster.iter().flat_map(|roster| roster.at(self.time))
    }

    /// Whether the chosen time is long after the last list, because no backup was running or a file is missing.
    fn is_in_gap(&self) -> bool {
        self.wanted
            .time
            .zip(self.roster.as_ref())
            .is_some_and(|(time, it)| time.since(Time(it.last_millis)) > MARK_AGE_MAX)
    }

    /// The tenants in the first list after the moment.
    fn next_records(&self) -> impl Iterator<Item = &TenantRecord> {
        self.next.iter().flat_map(|next| next.at(Some(Time(next.first_millis))))
    }

    /// Whether a tenant is known not to have gone beyond the revision in its `record` by the moment.
    fn is_listed_last(&self, record: &TenantRecord) -> bool {
        !self.is_in_gap()
            || self.next_records().any(|next| next.key() == record.key() && next.revision == record.revision)
    }

    /// Fails unless the tenant is known to have had the settings and the users of `record` at the chosen time.
    fn check_record(&self, record: &TenantRecord, ignores_settings: bool) -> Result<()> {
        let Some(time) = self.wanted.time.filter(|_| self.roster.is_some()) else { return Ok(()) };
        let is_same = |next: &TenantRecord| {
            let mut next = next.clone();
            if ignores_settings {
                next.tenant.settings.clone_from(&record.tenant.settings);
                next.tenant.version = record.tenant.version;
            }
            match record.auth_version {
                // Backups of 0.5.0 have only the settings. The restore says how old the users are.
                UNRECORDED => next.tenant == record.tenant,
                _ => next.is_same_version(record),
            }
        };
        if record.since_millis <= time.0 && (!self.is_in_gap() || self.next_records().any(is_same)) {
            return Ok(());
        }
        let lack = format!("tenant {}: the backups do not show its settings and users at {time}", record.tenant.name);
        self.wanted.accept(self.cluster, Error::new(ErrorKind::NotBackedUp, lack))
    }

    /// Fails if tenants may have been created, or their defaults changed, between the last list and the chosen time.
    fn check_directory(&self) -> Result<()> {
        let Some((roster, next)) = self.roster.as_ref().zip(self.next.as_ref()).filter(|_| self.is_in_gap()) else {
            return Ok(());
        };
        let known: BTreeSet<_> = self.records().map(TenantRecord::key).collect();
        let is_later = |key: TenantKey| Some(Time(key.created_unix_secs.saturating_mul(1000))) > self.time;
        let directories = roster.directory_at(None).zip(next.directory_at(Some(Time(next.first_millis))));
        if self.next_records().all(|next| known.contains(&next.key()) || is_later(next.key()))
            && directories.is_none_or(|(last, next)| last.defaults == next.defaults)
        {
            return Ok(());
        }
        let lack = format!(
            "tenants or their defaults have changed between {} and {}, and the backups have no state in between",
            Time(roster.last_millis),
            Time(next.first_millis)
        );
        self.wanted.accept(self.cluster, Error::new(ErrorKind::NotBackedUp, lack))
    }

    /// Finds what the tenant of `record` would be restored from.
    pub fn plan(&self, record: &TenantRecord) -> Result<Plan> {
        let place = record.key().place(self.cluster);
        let catalog = Catalog::read(&place)?;
        let newest_revision = catalog.newest_revision().max(record.revision);
        let saved = record.series.and_then(|series| catalog.last_changes(series));
        let expected_revision = saved.map_or(0, Entry::revision).max(record.saved_revision);
        let state = self.state_of(record, place, catalog)?;
        let shortfall = self.shortfall(record, state.as_ref(), expected_revision);
        Ok(Plan { state, shortfall, expected_revision, newest_revision })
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
        if let Some(time) = self.lost_at.filter(|_| self.time.is_some() && !self.wanted.allows_incomplete) {
            fail!(Incomplete, "the backup could not list tenants after {time}; {ALLOW_INCOMPLETE}");
        }
        self.check_directory()?;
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
        let stored: BTreeMap<_, _> = stored.iter().map(|tenant| (TenantKey::of(tenant), tenant.version)).collect();
        let mut auth_versions = Vec::new();
        let (mut restored, mut copied, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut stored_revisions = None;
        let used = if options.numbering.is_none() { revisions_of_names(self.cluster, None)? } else { BTreeMap::new() };
        for record in &records {
            let Tenant { id, name, .. } = &record.tenant;
            let failed = |error| of_tenant(name, &error);
            self.check_record(record, false)?;
            let Plan { state, shortfall, expected_revision, newest_revision } = self.plan(record).map_err(failed)?;
            let newest = newest_revision.max(used.get(name).copied().unwrap_or(0));
            let saved = state.as_ref().map_or(0, |state| state.wanted.revision);
            if let Some(shortfall) = shortfall.as_ref().filter(|_| options.checks == Checks::Everything) {
                fail!(Incomplete, "tenant {name}: {shortfall}");
            }
            require!(
                state.as_ref().is_none_or(|state| !state.is_exposed),
                Incomplete,
                "tenant {name}: it was saved only after authentication was enabled in the cluster, whose own backup ends \
                 before that; --without-tenant {name} restores all others"
            );
            let is_stored = stored.contains_key(&record.key());
            // If the tenant's own backup has failed for long, the cluster's full backup may be newer.
            if is_stored && stored_revisions.is_none() && state.as_ref().is_none_or(|state| state.lack.is_some()) {
                stored_revisions = Some(full.tenant_revisions()?);
            }
            let stored_revision = stored_revisions.as_ref().and_then(|all| all.get(id).copied()).filter(|_| is_stored);
            let is_stored_newer = stored_revision > Some(saved);
            let is_stored_complete = is_stored_newer
                && record.revision > 0
                && stored_revision >= Some(expected_revision.max(record.revision))
                && self.is_listed_last(record)
                && stored.get(&record.key()) <= Some(&record.tenant.version)
                && state.as_ref().is_none_or(|state| state.lack.is_some());
            if let Some(shortfall) =
                shortfall.as_ref().filter(|_| !is_stored_complete && !self.wanted.allows_incomplete)
            {
                fail!(
                    Incomplete,
                    "tenant {name}: {shortfall}; --without-tenant {name} restores all others, and {ALLOW_INCOMPLETE}"
                );
            }
            let mut listed = (record.tenant.clone(), record.auth_version);
            match state.filter(|state| state.lack.is_none() || !is_stored_newer) {
                Some(mut state) => {
                    state.wanted.is_for_tenant = true;
                    listed = (state.tenant.take().unwrap_or(listed.0), state.auth_version_of_settings);
                    let numbering = options.numbering.unwrap_or(raised(newest));
                    let compared = state.import(import, *id, numbering, options.checks).map_err(failed)?;
                    import.replace_alarms(*id, &[], record.is_switched.then_some(SWITCH_ALARM))?;
                    report(name.clone(), state.wanted, compared);
                    warnings.extend(
                        state.lack.or(shortfall).map(|lack| Event::TenantOlder { name: name.clone(), reason: lack }),
                    );
                }
                None if is_stored => copied.push((record, newest)),
                None => {
                    warnings.push(Event::TenantMissing { name: name.clone() });
                    absent.push(record.tenant.clone());
                    continue;
                }
            }
            restored.push(listed.0);
            auth_versions.push(listed.1);
        }
        import.copy(full, &copied.iter().map(|(record, _)| record.tenant.id).collect())?;
        for (record, newest) in copied {
            let Tenant { id, name, .. } = &record.tenant;
            let (users, alarms) = import.tables(*id)?;
            if version_of(&users) < record.auth_version {
                let lack = format!("tenant {name}: only the cluster's full backup has it, with older users and roles");
                self.wanted.accept(self.cluster, Error::new(ErrorKind::Incomplete, lack))?;
            }
            let is_switched =
                record.is_switched || (record.auth_version == UNRECORDED && alarms.contains(&SWITCH_ALARM));
            import.replace_alarms(*id, &alarms, is_switched.then_some(SWITCH_ALARM))?;
            let revision = import.revision(*id)?;
            import.renumber(*id, options.numbering.unwrap_or(raised(newest.max(revision))))?;
            warnings.push(Event::TenantFromFull { name: name.clone(), revision });
        }
        for (tenant, version) in restored.iter_mut().zip(auth_versions) {
            close_if_unprotected(import, tenant.id, tenant, version, progress)?;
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
        let Some(State { catalog, wanted, lack, mismatch, .. }) = state else {
            return match self.time {
                Some(time) => Some(format!("its own backup has no state of {time}")),
                None if record.saved_revision > 0 => Some(missing_files(self.cluster, None, record.saved_revision)),
                None => Some("it has no full backup of its own".to_owned()),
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
        if wanted.revision < expected && !wanted.is_exact {
            return Some(missing_files(self.cluster, ended, expected));
        }
        let is_unusable = |series: &u32| wanted.revision < record.revision && catalog.full_backups(*series).is_empty();
        if let Some(series) = record.series.filter(is_unusable) {
            return Some(format!("its newest series, {series:08x}, has no full backup"));
        }
        bundles.fault_in(&|time| time > self.written_at && Some(time) >= ended).or(mismatch.map(str::to_owned))
    }

    /// Makes one moment of the newest `state` of a tenant and of its `record` in the roster. The files of the tenant and
    /// of the cluster are written independently, so either may be the later one.
    fn align(&self, record: &TenantRecord, mut state: State) -> Result<State> {
        let State { place, catalog, wanted, mismatch, .. } = &mut state;
        let position = wanted.take_last_users(place, catalog)?.unwrap_or_default();
        let Some(roster) = self.roster.as_ref().filter(|_| record.auth_version != UNRECORDED) else { return Ok(state) };
        let revision = record.revision.max(record.saved_revision);
        let has_listed = catalog
            .spans()
            .iter()
            .any(|span| span.series == wanted.series && (span.from_revision..=span.to_revision).contains(&revision));
        let last = catalog.series(wanted.series).next_back();
        // A full backup does not say which settings the tenant had.
        let ends_with_full =
            record.saved_revision > 0 && last.is_some_and(|it| it.is_full() && it.time.0 > roster.last_millis);
        // The tenant's series may outlast the chosen revision or series of the cluster.
        // So may keys that needed a login, if the cluster's files end before authentication was enabled.
        let is_open = self.wanted.auth_version != UNRECORDED && !is_auth_enabled(self.wanted.auth_version);
        let is_exposed = is_open && position.is_cluster_protected;
        let end = if self.wanted.is_exact || is_exposed { Some(self.written_at) } else { self.superseded_at };
        let outlasts = last.zip(end).is_some_and(|(last, end)| last.time > end) && wanted.revision >= revision;
        let has_later_settings = position.tenant_version > record.tenant.version;
        let own = match catalog.last_changes(wanted.series).filter(|file| file.revision() == wanted.revision) {
            Some(file) if has_later_settings => settings::position_in(place, file)?.filter(|it| it.record().is_some()),
            _ => None,
        };
        let is_later = outlasts || (has_later_settings && own.is_none());
        if has_listed && (is_later || ends_with_full) {
            *wanted = Wanted { revision, auth_version: record.auth_version, is_exact: true, ..*wanted };
        } else if is_later {
            *mismatch = Some("its own backup has only later states than the cluster's");
            state.is_exposed = is_exposed;
        } else if let Some(own) = own {
            state.take_settings(&own);
        } else if position.tenant_version < record.tenant.version || wanted.auth_version < record.auth_version {
            wanted.auth_version = wanted.auth_version.max(record.auth_version);
            *mismatch =
                (wanted.revision < record.revision).then_some("its saved keys are older than its users or settings");
        }
        Ok(state)
    }

    /// The last state that the backups of a tenant have at this moment.
    fn state_of(&self, record: &TenantRecord, place: Place, catalog: Catalog) -> Result<Option<State>> {
        let Some(roster) = &self.roster else { return Ok(None) };
        // A later series may be of a cluster that was restored from this one.
        let is_first = record.series.is_none() && self.superseded_at.is_none();
        let span = catalog.spans().into_iter().rfind(|span| {
            (Some(span.series) == record.series || span.from_time.0 <= roster.last_millis || is_first)
                && self.time.is_none_or(|time| span.from_time <= time)
        });
        let Some(span) = span else { return Ok(None) };
        let wanted =
            Wanted { series: span.series, allows_incomplete: self.wanted.allows_incomplete, ..Wanted::default() };
        let Some(time) = self.time else {
            let (revision, reached) = (span.to_revision, record.revision.max(record.saved_revision));
            let lack = format!("the CHANGES AFTER {} ARE MISSING, from revision {revision} to {reached}", span.to_time);
            let state = State::new(place, catalog, Wanted { revision, ..wanted }, Some(record));
            return self.align(record, State { lack: (revision < reached).then_some(lack), ..state }).map(Some);
        };
        let (mut before, after) = marks_around(&place, &catalog, &span, time)?;
        // The last list is a mark, too. A single run makes those of its tenants only afterwards.
        if (before.unix_millis..=time.0).contains(&roster.last_millis)
            && record.series == Some(span.series)
            && (before.revision..=span.to_revision).contains(&record.revision)
        {
            before = Mark { unix_millis: roster.last_millis, revision: record.revision, ..before };
        }
        let at = Time(before.unix_millis);
        let revision = before.revision.clamp(span.from_revision, span.to_revision);
        // An idle tenant writes no files, but the roster shows that it has not changed.
        let is_idle = record.revision == revision && self.lost_at.is_none() && self.is_listed_last(record);
        // A mark from before the record would combine older keys with its settings and users.
        let is_recent = time.since(at) <= MARK_AGE_MAX && at.0 >= record.since_millis.min(time.0);
        let is_current = is_recent || after.is_some_and(|after| after.revision == revision);
        let is_cut = Some(span.series) == record.series
            && span.to_revision < record.saved_revision
            && span.to_time < time
            && after.is_none_or(|after| after.revision > revision);
        let lack = match (before.revision > revision || is_cut, is_idle || is_current) {
            (true, _) => Some(format!("a file is missing, so the CHANGES AFTER REVISION {revision} ARE MISSING")),
            (false, false) => Some(format!("its revision {revision} is of {at}; CHANGES UP TO {time} MAY BE MISSING")),
            (false, true) => None,
        };
        let auth_version = before.auth_version.max(record.auth_version);
        let wanted = Wanted { revision, auth_version, is_exact: true, time: Some(time), ..wanted };
        // No list covers such a mark, so the settings may have changed before it.
        let unlisted =
            catalog.changes(span.series).into_iter().find(|file| at.0 > roster.last_millis && file.time >= at);
        let own = unlisted.map(|file| settings::position_in(&place, file)).transpose()?.flatten();
        let mut state = State { lack, ..State::new(place, catalog, wanted, Some(record)) };
        if let Some(own) = own.filter(|own| own.tenant_version > record.tenant.version) {
            state.take_settings(&own);
        }
        Ok(Some(state))
    }
}

impl State {
    pub fn new(place: Place, catalog: Catalog, wanted: Wanted, record: Option<&TenantRecord>) -> Self {
        let tenant = record.map(|record| record.tenant.clone());
        let is_switched = record.is_some_and(|record| record.is_switched);
        let auth_version_of_settings = record.map_or(wanted.auth_version, |record| record.auth_version);
        Self {
            auth_version_of_settings,
            place,
            catalog,
            wanted,
            tenant,
            lack: None,
            mismatch: None,
            is_exposed: false,
            is_switched,
        }
    }

    /// Takes the record of one of the tenant's own files, which is later than the roster's. The name stays, because only
    /// the names of one list are unique.
    fn take_settings(&mut self, own: &Position) {
        if let Some((tenant, record)) = self.tenant.as_mut().zip(own.record()) {
            *tenant = Tenant { name: std::mem::take(&mut tenant.name), ..record.clone() };
            self.auth_version_of_settings = own.marked_auth_version;
        }
    }

    /// Like [`State::find`], but returns `None` if the backups do not have the tenant, or begin after the chosen time.
    pub fn find_if_present(cluster: &Place, name: &str, choice: &Choice) -> Result<Option<Self>> {
        let catalog = Catalog::read(cluster)?;
        if catalog.entries().iter().all(|entry| choice.time.is_some_and(|time| time < entry.time)) {
            cluster.progress.report(Event::NoBackupOfTime { location: cluster.to_string() });
            return Ok(None);
        }
        match Self::find(cluster, name, &Choice { ignores_settings: true, ..*choice }) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// The place of the tenant that has the name `name`, or had it last. With `series`, of the one that has that series.
    pub fn place_of(cluster: &Place, name: &str, series: Option<u32>) -> Result<Place> {
        let choice = Choice { series, ..Choice::default() };
        Ok(Self::identify(cluster, &Catalog::read(cluster)?, name, &choice)?.0.place(cluster))
    }

    /// The tenant that `name` means for `choice`, and all tenants of that moment.
    fn identify<'a>(
        cluster: &'a Place,
        catalog: &Catalog,
        name: &str,
        choice: &Choice,
    ) -> Result<(TenantKey, Option<Tenants<'a>>)> {
        // The roster needs no full backup of the cluster.
        let newest = |series| {
            let revision = catalog.last_changes(series)?.revision();
            Some(Wanted { series, revision, allows_incomplete: choice.allows_incomplete, ..Wanted::default() })
        };
        let moment = match (choice.series, choice.time) {
            (Some(_), _) => None,
            (None, Some(_)) => Some(choice.find_keys(cluster, catalog)?.0),
            (None, None) => catalog.series_in_order().into_iter().rev().find_map(newest),
        };
        let tenants = moment.map(|moment| Tenants::find(cluster, catalog, moment, false)).transpose()?;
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
        let mut state = Self::find_with_last_settings(cluster, &of_cluster, name, choice)?;
        let is_earlier = choice.revision.is_some() || choice.series.is_some();
        if let Some(tenant) = state.tenant.as_mut().filter(|_| is_earlier && !choice.ignores_settings) {
            settings::rewind(tenant, cluster, &state.catalog, &state.wanted)?;
            if state.wanted.auth_version != UNRECORDED {
                state.auth_version_of_settings = state.wanted.auth_version;
            }
        }
        Ok(state)
    }

    fn find_with_last_settings(cluster: &Place, of_cluster: &Catalog, name: &str, choice: &Choice) -> Result<Self> {
        let (key, tenants) = Self::identify(cluster, of_cluster, name, choice)?;
        let place = key.place(cluster);
        let listed = tenants.as_ref().and_then(|all| Some((all, all.records().find(|it| it.tenant.name == name)?)));
        if listed.is_none() {
            let state = Self::choose(&place, Catalog::read(&place)?, name, choice, None)?;
            let Some((tenants, record)) = last_record(cluster, of_cluster, key, &state.catalog)? else {
                return Ok(state);
            };
            return state.with_last_record(&tenants, record, name, choice);
        }
        let fits = |full: &Entry| {
            choice.time.is_none_or(|time| full.time <= time) && choice.revision.is_none_or(|at| full.revision() <= at)
        };
        // The roster shows whether a few bundles have been enough. Only all of them show that one series alone has a revision.
        let near = Catalog::read_near(&place, fits)?;
        if !choice.allows_incomplete
            && (choice.revision.is_none() || near.series_in_order().len() == 1)
            && let Ok(state) = Self::choose(&place, near, name, choice, listed)
        {
            return Ok(state);
        }
        Self::choose(&place, Catalog::read(&place)?, name, choice, listed)
    }

    /// Completes the state of a deleted tenant from its last `record`, which is in the roster of `tenants`.
    fn with_last_record(
        mut self,
        tenants: &Tenants<'_>,
        record: TenantRecord,
        name: &str,
        choice: &Choice,
    ) -> Result<Self> {
        self.auth_version_of_settings = record.auth_version.max(self.wanted.auth_version);
        self.tenant = Some(record.tenant.clone());
        if !choice.is_given() {
            self = tenants.align(&record, self)?;
            let is_cut = self.wanted.revision < record.saved_revision;
            let missing = is_cut.then(|| missing_files(&self.place, None, record.saved_revision));
            if let Some(shortfall) = missing.or(self.mismatch.map(str::to_owned)) {
                self.accept(name, choice, shortfall)?;
            }
        }
        Ok(self)
    }

    /// Fails with `shortfall`, or only reports it if the restore may be incomplete.
    fn accept(&self, name: &str, choice: &Choice, shortfall: String) -> Result<()> {
        let Wanted { series, revision, .. } = self.wanted;
        require!(
            choice.allows_incomplete,
            Incomplete,
            "tenant {name}: {shortfall}; --series {series:08x} --revision {revision} restores what is left"
        );
        self.place.progress.report(Event::TenantOlder { name: name.into(), reason: shortfall });
        Ok(())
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
            tenants.check_record(record, choice.ignores_settings)?;
            let state = tenants.state_of(record, place.clone(), catalog)?;
            state.or_fail_with(ErrorKind::NotBackedUp, || {
                format!("the backups of the tenant {name} begin after {time}")
            })?
        } else if let Some((tenants, record)) = listed.filter(|_| !choice.is_given()) {
            let (wanted, _) = choice.find_keys(place, &catalog)?;
            tenants.align(record, Self::new(place.clone(), catalog, wanted, Some(record)))?
        } else {
            let wanted = choice.find(place, &catalog)?;
            Self::new(place.clone(), catalog, wanted, listed.map(|(_, record)| record))
        };
        let Wanted { revision, is_exact, .. } = state.wanted;
        let shortfall = match listed {
            _ if choice.revision.is_some() => None,
            Some((tenants, record)) => tenants.shortfall(record, Some(&state), record.saved_revision),
            None if is_exact => None,
            None => later_fault(place, &state.catalog),
        };
        if let Some(shortfall) = shortfall {
            state.accept(name, choice, shortfall)?;
        }
        if let Some((_, record)) = listed.filter(|(_, record)| !choice.is_given() && revision < record.revision) {
            place.progress.report(Event::TenantBehind { name: name.into(), reached_revision: record.revision });
        }
        Ok(state)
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

/// Says that a tenant's files stop at the time `ended`, before `revision`. Names a bundle that may have the others.
fn missing_files(place: &Place, ended: Option<Time>, revision: i64) -> String {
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
fn last_record<'a>(
    cluster: &'a Place,
    of_cluster: &Catalog,
    key: TenantKey,
    own: &Catalog,
) -> Result<Option<(Tenants<'a>, TenantRecord)>> {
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
        let roster = changes.roster().ok()??;
        let record = roster.records.iter().filter(|it| it.key() == key).max_by_key(|it| it.since_millis)?.clone();
        Some((Tenants { roster: Some(roster), written_at: files[place].time, ..Tenants::none(cluster) }, record))
    };
    let Some(written) = own.entries().last().map(|entry| entry.time) else { return Ok(None) };
    let after = files.partition_point(|entry| entry.time < written);
    let later = Vec::from_iter(after..files.len()).partition_point(|place| record(*place).is_some());
    let found = (after + later).checked_sub(1).and_then(record);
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
