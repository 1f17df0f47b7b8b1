//! Reads the past of some keys from backups or from a snapshot, for `daymark history` and `daymark undo`. Unlike a
//! restore, this builds no database: it goes through the files, and keeps what is asked for. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use daymark_admin::snapshot::{Change, Checksum, EtcdFile, Integrity, TemporaryFile};
use daymark_admin::source::owned;
use daymark_admin::{Error, ErrorKind, Result, require};
use daymark_api::mvccpb::{self, KeyValue, event::EventType};
use daymark_client::history::Fingerprint;
use parking_lot::Mutex;

use crate::error::OrFail;
use crate::event::Event;
use crate::files::catalog::{Catalog, Content, Entry, Span};
use crate::files::changes::{Changes, Mark, Position};
use crate::files::place::Place;
use crate::files::roster::TenantKey;
use crate::location::{CELL, Location};
use crate::restore::choice::{MARK_AGE_MAX, Wanted, marks_around};
use crate::restore::replay::{Checks, Later, replay};
use crate::restore::scratch::Scratch;
use crate::restore::tenants::State;
use crate::snapshot::import::LaterChanges;
use crate::snapshot::input::Input;
use crate::snapshot::tenants::TenantImport;
use crate::time::Time;

/// Selects keys.
pub type KeyFilter<'a> = &'a (dyn Fn(&[u8]) -> bool + Sync);

/// Consecutive revisions of one store, from a series of backups or from a snapshot.
pub struct Recording {
    /// Where it is, for messages.
    pub name: String,
    /// It has the state at each of these revisions.
    pub revisions: RangeInclusive<i64>,
    /// What identifies its history, at its end. A snapshot has neither.
    pub cluster_id: Option<u64>,
    pub fingerprint: Option<Fingerprint>,
    files: Files,
}

enum Files {
    Series(Box<Series>),
    Snapshot(Box<EtcdFile>),
}

struct Series {
    place: Place,
    catalog: Catalog,
    span: Span,
    /// The files of changes of `span`, by their last revision.
    changes: Vec<Entry>,
    /// The marks of the files that have been read, by their index in `changes`.
    marks: Mutex<BTreeMap<usize, Vec<Mark>>>,
    scratch_parent: PathBuf,
}

impl Recording {
    /// All that `location` has of `tenant`, or of the store outside the tenants, oldest first. In a fleet, the tenant has
    /// been in these `cells`.
    pub fn all_in(
        location: &Location,
        tenant: Option<&str>,
        series: Option<u32>,
        cells: &[String],
    ) -> Result<Vec<Self>> {
        if !location.has_cells() {
            return Self::of_cluster(location, tenant, series);
        }
        require!(!cells.is_empty(), InvalidArgument, "{CELL} in --from needs --fleet or --cell");
        let mut all = Vec::new();
        for cell in cells {
            match Self::of_cluster(&location.in_cell(cell), tenant, series) {
                Ok(found) => all.extend(found),
                // Those of an earlier stay may have expired. If they are needed, the caller finds a gap.
                Err(error) if cells.len() > 1 => {
                    location.progress.report(Event::CellUnreadable { cell: cell.clone(), error })
                }
                Err(error) => return Err(error),
            }
        }
        all.sort_by_key(|recording| *recording.revisions.start());
        Ok(all)
    }

    fn of_cluster(location: &Location, tenant: Option<&str>, series: Option<u32>) -> Result<Vec<Self>> {
        if let Some(input) = location.snapshot() {
            require!(series.is_none(), InvalidArgument, "a single snapshot has no --series");
            return Ok(vec![Self::of_snapshot(&input, tenant, location)?]);
        }
        let place = location.place()?;
        // What `backup run --tenant` has written looks like the backup of a cluster.
        let place = match tenant {
            Some(name) if !TenantKey::all_in(&place)?.is_empty() => State::place_of(&place, name, series)?,
            _ => place,
        };
        let catalog = Catalog::read(&place)?;
        let mut all = Vec::new();
        for span in catalog.spans().into_iter().filter(|span| series.is_none_or(|series| series == span.series)) {
            let revisions = span.from_revision..=span.to_revision;
            let is_of_span = |file: &&Entry| !file.is_full() && revisions.contains(&file.revision());
            let mut changes: Vec<_> = catalog.series(span.series).filter(is_of_span).copied().collect();
            changes.sort_by_key(|file| (file.revision(), file.time));
            let end = catalog.last_changes(span.series).map(|last| Position::read(&place, last));
            // The recording is then used only if the user vouches for it.
            let end = end
                .and_then(|end| end.inspect_err(|error| place.progress.report(Event::FileSkipped(error.clone()))).ok());
            all.push(Self {
                name: place.to_string(),
                revisions,
                cluster_id: end.as_ref().map(|end| end.cluster_id),
                fingerprint: end.and_then(|end| end.fingerprint()),
                files: Files::Series(Box::new(Series {
                    place: place.clone(),
                    catalog: catalog.clone(),
                    span,
                    changes,
                    marks: Mutex::default(),
                    scratch_parent: location.scratch_dir.clone(),
                })),
            });
        }
        require!(
            !all.is_empty(),
            NotBackedUp,
            "{place} has no backups{}",
            if series.is_some() { " of that series" } else { "" }
        );
        Ok(all)
    }

    /// The snapshot `input`. If that is one of a cluster with tenants, `tenant` selects one of them.
    fn of_snapshot(input: &Input, tenant: Option<&str>, location: &Location) -> Result<Self> {
        let Location { scratch_dir, progress, .. } = location;
        let (mut file, integrity) = input.open(scratch_dir, Checksum::IfPresent, progress)?;
        require!(
            integrity != Integrity::Unknown,
            Corrupt,
            "{location} has no checksum, so it is truncated or comes from a data directory; `daymark backup restore \
             --from FILE --skip-hash-check --to-snapshot NEW` makes a snapshot of such a copy"
        );
        let tenants = file.tenants()?;
        if let Some(name) = tenant.filter(|_| !tenants.is_empty()) {
            let found = tenants.iter().find(|tenant| tenant.name == name);
            let id = found.or_fail_with(ErrorKind::NotFound, || format!("the snapshot has no tenant {name:?}"))?.id;
            let scratch = Scratch::create(scratch_dir, progress)?;
            let mut import = TenantImport::new(&scratch.path().join("db"), progress);
            import.copy(&file, &BTreeSet::from([id]))?;
            let copy = TemporaryFile::create(scratch_dir)?;
            import.export(id, &mut |piece, _| copy.write(piece))?;
            file = copy.open(Checksum::Required)?.0;
        }
        Ok(Self {
            name: input.path.display().to_string(),
            revisions: file.compact_revision()?.max(1)..=file.revision()?,
            cluster_id: None,
            fingerprint: None,
            files: Files::Snapshot(Box::new(file)),
        })
    }

    /// Calls `visit` with changes, oldest first, that add up to the state at each of `revisions`. It may begin again from
    /// an older full backup, with a new `T`.
    pub fn fold<T: Default>(&self, revisions: RangeInclusive<i64>, visit: impl Fn(&mut T, &Change)) -> Result<T> {
        let mut result = T::default();
        let mut read = |file: &EtcdFile, later: Option<&Later<'_>>| {
            result = T::default();
            let mut apply = |change: Change| {
                if change.at.main <= *revisions.end() {
                    visit(&mut result, &change);
                }
                Ok::<_, Error>(())
            };
            file.changes(&mut apply)?;
            later.map_or(Ok(()), |later| later.up_to(*revisions.end()).visit(file.revision()?, &mut apply).map(drop))
        };
        match &self.files {
            Files::Snapshot(file) => read(file, None)?,
            Files::Series(series) => {
                let Series { place, catalog, span, scratch_parent, .. } = &**series;
                let scratch = Scratch::create(scratch_parent, &place.progress)?;
                // A full backup that has a few later revisions also has the history that leads to them.
                let wanted = Wanted { series: span.series, revision: *revisions.start(), ..Wanted::default() };
                replay(place, catalog, wanted, Checks::Nothing, scratch.path(), &mut |file, later| {
                    let oldest = file.compact_revision()?;
                    require!(
                        oldest <= wanted.revision,
                        NotBackedUp,
                        "the full backup in {place} is compacted at revision {oldest}"
                    );
                    read(file, Some(later))
                })?;
            }
        }
        Ok(result)
    }

    /// The changes of the first few of `revisions`, and the last revision that these cover.
    pub fn changes(&self, revisions: RangeInclusive<i64>, keys: KeyFilter<'_>) -> Result<(Vec<mvccpb::Event>, i64)> {
        let Files::Series(series) = &self.files else {
            let events = self.fold(revisions.clone(), |events: &mut Vec<mvccpb::Event>, change| {
                if revisions.contains(&change.at.main) && keys(&change.kv.key) {
                    let kind = if change.is_delete { EventType::Delete } else { EventType::Put };
                    let kv = Some(KeyValue { mod_revision: change.at.main, ..owned(&change.kv) });
                    events.push(mvccpb::Event { r#type: kind.into(), kv, prev_kv: None });
                }
            })?;
            return Ok((events, *revisions.end()));
        };
        let first = *revisions.start();
        let lack = |revision| format!("the backup in {} lacks revision {revision}", self.name);
        let mut reached = first - 1;
        let mut events = Vec::new();
        for event in series.read(series.file_with(first).or_fail_with(ErrorKind::Incomplete, || lack(first))?)?.events {
            let Some(pair) = event.kv.as_ref().filter(|pair| revisions.contains(&pair.mod_revision)) else { continue };
            require!(pair.mod_revision <= reached + 1, Incomplete, "{}", lack(reached + 1));
            reached = pair.mod_revision;
            if keys(&pair.key) {
                events.push(event);
            }
        }
        require!(reached >= first, Incomplete, "{}", lack(first));
        Ok((events, reached))
    }

    /// A revision before `revision` from which to search, unless that is the first one. Repeated calls go back in
    /// growing steps, so that the search for a recent change does not read a week of files.
    pub fn step_back(&self, revision: i64) -> i64 {
        const FILES_MIN: usize = 16;
        let Files::Series(series) = &self.files else { return *self.revisions.start() };
        let earlier = series.changes.partition_point(|file| file.revision() < revision);
        let step = FILES_MIN.max(3 * (series.changes.len() - earlier));
        earlier.checked_sub(step).map_or(*self.revisions.start(), |index| series.changes[index].revision())
    }

    /// When it begins and ends. A snapshot has no times.
    pub fn times(&self) -> Option<RangeInclusive<Time>> {
        let Files::Series(series) = &self.files else { return None };
        Some(series.span.from_time..=series.span.to_time)
    }

    /// The revisions that may have been current at `time`: only one, if the backup was running then.
    pub fn revisions_at(&self, time: Time) -> Result<RangeInclusive<i64>> {
        let Files::Series(series) = &self.files else { return Ok(self.revisions.clone()) };
        let (before, after) = marks_around(&series.place, &series.catalog, &series.span, time)?;
        let first = before.revision.max(*self.revisions.start());
        if time.since(Time(before.unix_millis)) <= MARK_AGE_MAX {
            return Ok(first..=first);
        }
        Ok(first..=after.map_or(*self.revisions.end(), |after| after.revision.max(first)))
    }

    /// The times between which `revision` was written.
    pub fn time_of(&self, revision: i64) -> Result<Option<RangeInclusive<Time>>> {
        let Files::Series(series) = &self.files else { return Ok(None) };
        let Some(index) = series.file_with(revision) else { return Ok(None) };
        let mut earliest = series.span.from_time;
        for index in index.saturating_sub(1)..series.changes.len() {
            if !series.marks.lock().contains_key(&index) {
                series.read(index)?;
            }
            for mark in &series.marks.lock()[&index] {
                if mark.revision >= revision {
                    return Ok(Some(earliest..=Time(mark.unix_millis)));
                }
                earliest = Time(mark.unix_millis);
            }
        }
        Ok(Some(earliest..=series.span.to_time))
    }
}

impl Series {
    /// The index of the first file that has the changes of `revision`. Files may overlap.
    fn file_with(&self, revision: i64) -> Option<usize> {
        let begins_before =
            |index: &usize| matches!(self.changes[*index].content, Content::Changes { after, .. } if after < revision);
        (self.changes.partition_point(|file| file.revision() < revision)..self.changes.len()).find(begins_before)
    }

    fn read(&self, index: usize) -> Result<Changes> {
        let changes = Changes::read(&self.place, &self.changes[index])?;
        self.marks.lock().insert(index, changes.marks.clone());
        Ok(changes)
    }
}
