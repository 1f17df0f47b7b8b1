//! Finds the state that a restore would give now, for `daymark status --backups`. This reads the names of all files,
//! the indexes of the bundles, and the last file of changes.

use daymark_admin::{Error, ErrorKind, Result, fail, require};
use daymark_client::history::Fingerprint;

use crate::files::catalog::{Catalog, Entry};
use crate::files::changes::{Changes, NOTED_TENANTS_MAX, Position};
use crate::files::place::Place;
use crate::files::roster::{SavedTenant, TenantKey, in_parallel};
use crate::location::Location;
use crate::restore::tenants::missing_files;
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
}

/// Finds the newest state in `location`. Fails if a restore of it would be refused.
pub fn newest(location: &Location) -> Result<NewestBackup> {
    let place = location.place()?;
    let catalog = Catalog::read(&place)?;
    let Some(span) = catalog.newest(None)? else { fail!(NotBackedUp, "{place} has no backups") };
    let last = catalog.last_changes(span.series).map(|last| Position::read(&place, last)).transpose()?;
    // A restore is as old as the tenant that is furthest behind.
    let tenants = last.as_ref().and_then(|last| last.tenants_saved_secs);
    if let Some(last) = catalog.last_changes(span.series).filter(|_| tenants.is_some()) {
        check_tenants(&place, last)?;
    }
    let time = tenants.map_or(span.to_time, |secs| span.to_time.min(Time(secs.saturating_mul(1000))));
    Ok(NewestBackup {
        series: format!("{:08x}", span.series),
        revision: span.to_revision,
        time: time.to_string(),
        age: (!catalog.is_future(span.to_time)).then(|| Time::now().since(time)),
        fingerprint: last.and_then(|last| last.fingerprint()),
    })
}

/// Fails if a tenant lacks files that the cluster's file `last` counts on.
fn check_tenants(cluster: &Place, last: &Entry) -> Result<()> {
    let expected: Vec<_> = if cluster.note(&last.name())?.is_some() {
        let noted = Position::read(cluster, last)?.saved_tenants;
        if !(1..NOTED_TENANTS_MAX).contains(&noted.len()) {
            check_folders(cluster)?;
        }
        noted.into_iter().map(|saved| (format!("with the id {}", saved.id), saved)).collect()
    } else {
        let roster = Changes::read(cluster, last)?.roster()?.unwrap_or_default();
        roster.at(None).map(|record| (record.tenant.name.clone(), record.saved())).collect()
    };
    in_parallel(&expected, |(name, saved)| {
        let SavedTenant { id, created_unix_secs, series, revision } = *saved;
        let place = TenantKey { id, created_unix_secs }.place(cluster);
        let span = Catalog::read(&place)?.spans().into_iter().rfind(|span| Some(span.series) == series);
        let has = span.map_or(0, |span| span.to_revision);
        require!(
            has >= revision,
            Incomplete,
            "tenant {name}: {}",
            missing_files(&place, span.map(|span| span.to_time), revision)
        );
        Ok(())
    })?;
    cluster
        .bundles()
        .fault_in(&|time| time > last.time)
        .map_or(Ok(()), |fault| Err(Error::new(ErrorKind::Incomplete, fault)))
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
