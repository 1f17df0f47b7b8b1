//! Checks the state that a restore would give now, for `daymark status --backups`, `daymark backup list` and the metric.
//! This reads the names and sizes of all files, the indexes of the bundles, and each store's last file of changes and of users.

use daymark_admin::{Context, ErrorKind, Progress, Result, fail, require};
use daymark_client::history::Fingerprint;

use crate::error::OrFail;
use crate::files::catalog::Catalog;
use crate::files::changes::{NOTED_TENANTS_MAX, Position};
use crate::files::place::Place;
use crate::files::roster::{TenantKey, TenantRecord, in_parallel};
use crate::files::sizes::Sizes;
use crate::location::Location;
use crate::restore::choice::Wanted;
use crate::restore::moment::Moment;
use crate::restore::{Choice, users};
use crate::time::Time;

/// The newest state that can be restored.
#[non_exhaustive]
pub struct NewestBackup {
    /// The name of its series.
    pub series: String,
    pub revision: i64,
    /// When it was recorded, as text.
    pub time: String,
    /// How long ago that was; `None` if the time is in the future.
    pub age: Option<std::time::Duration>,
    /// `None` if version 0.2.0 has recorded it, or if it is encrypted and has no hash.
    pub fingerprint: Option<Fingerprint>,
    /// The number of tenants that were checked.
    pub(crate) tenants: usize,
}

/// Finds the newest state in `location`. Fails if a restore of it would be refused.
pub fn newest(location: &Location) -> Result<NewestBackup> {
    newest_in(&location.place()?)
}

pub(crate) fn newest_in(place: &Place) -> Result<NewestBackup> {
    let mut place = place.clone();
    place.progress = Progress::default();
    let Moment { catalog, wanted, tenants } = Moment::find(&place, &Choice { lacks_key: true, ..Choice::default() })?;
    check_files(&place, &catalog, &wanted)?;
    let check = |record: &TenantRecord| -> Result<()> {
        let plan = tenants.plan(record)?;
        if let Some(shortfall) = plan.shortfall {
            fail!(Incomplete, "{shortfall}");
        }
        plan.state.map_or(Ok(()), |state| check_files(&state.place, &state.catalog, &state.wanted))
    };
    let records: Vec<_> = tenants.records().collect();
    in_parallel(&records, |record| check(record).with_context(|| format!("tenant {}", record.tenant.name)))?;

    let span = catalog.newest(None)?.or_fail(ErrorKind::Internal, "the chosen series has no full backup")?;
    let file = catalog.last_changes(span.series);
    let last = file.map(|file| Position::read(&place, file)).transpose()?;
    // A restore is as old as the tenant that is furthest behind.
    let saved_secs = last.as_ref().and_then(|last| last.tenants_saved_secs);
    if let Some(file) = file.filter(|_| saved_secs.is_some() && !(1..NOTED_TENANTS_MAX).contains(&records.len()))
        && place.envelope(file)?.is_some()
    {
        check_folders(&place)?;
    }
    let time = saved_secs.map_or(span.to_time, |secs| span.to_time.min(Time(secs.saturating_mul(1000))));
    Ok(NewestBackup {
        series: format!("{:08x}", span.series),
        revision: span.to_revision,
        time: time.to_string(),
        age: (!catalog.is_future(span.to_time)).then(|| Time::now().since(time)),
        fingerprint: last.and_then(|last| last.fingerprint()),
        tenants: records.len(),
    })
}

/// Finds the damage that shows without reading the keys of one store.
fn check_files(place: &Place, catalog: &Catalog, wanted: &Wanted) -> Result<()> {
    let mut sizes = Sizes::default();
    if let Some(last) = catalog.last_changes(wanted.series) {
        sizes = Position::read(place, last)?.sizes;
        sizes.add_changes(last);
    }
    catalog.full_backups(wanted.series).last().map_or(Ok(()), |full| sizes.check(place, catalog, full))?;
    users::check(place, catalog, wanted)
}

/// What the names of the files show about the tenants that an encrypted file does not name in its note.
fn check_folders(cluster: &Place) -> Result<()> {
    let has_backup = in_parallel(&TenantKey::all_in(cluster)?, |key| {
        let catalog = Catalog::read(&key.place(cluster))?;
        if !catalog.deletions().is_empty() {
            return Ok(false);
        }
        let newest = catalog.newest(None).map_err(|error| error.context(format!("tenant with the id {}", key.id)))?;
        Ok(newest.is_some_and(|span| catalog.last_changes(span.series).is_some()))
    })?;
    require!(has_backup.contains(&true), Incomplete, "the cluster had tenants, and their files are missing");
    Ok(())
}
