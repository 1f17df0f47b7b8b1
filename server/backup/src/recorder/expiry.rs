//! Deletes the files that `--keep` of `daymark backup run` does not ask for any more: those of the cluster, those of
//! each tenant, and in the end all files of a deleted tenant.

use std::collections::BTreeSet;
use std::time::Duration;

use daymark_admin::Result;

use crate::event::{Event, RecorderEvent};
use crate::files::catalog::Catalog;
use crate::files::place::Place;
use crate::files::roster::{TenantKey, in_parallel};
use crate::time::Time;

/// The deletion gives up after this many failures, because each may take long if the place is down.
const FAILED_DELETES_MAX: usize = 8;

/// Deletes the expired files. `existing` has the tenants of the cluster, if they are known. Returns the first error.
pub fn delete(place: &Place, keep: Duration, existing: Option<&BTreeSet<TenantKey>>) -> Result<()> {
    let catalog = Catalog::read(place)?;
    let expired = catalog.expired(keep);
    let own = delete_all(place, &expired);
    let tenants = || {
        let expired: BTreeSet<_> = expired.iter().collect();
        let oldest = catalog.entries().iter().find(|entry| !expired.contains(&entry.name())).map(|entry| entry.time);
        let expire = |key: &TenantKey| {
            let exists = existing.map(|existing| existing.contains(key));
            delete_of_tenant(&key.place(place), keep, exists, oldest)
        };
        let first_full_backup =
            in_parallel(&TenantKey::all_in(place)?, expire)?.into_iter().flatten().fold(Time::now(), Time::min);
        // The cluster's oldest file says what has expired, so that a wrong clock deletes nothing here either.
        let store =
            |key: TenantKey, name: &str, bytes: &[u8]| key.place(place).store(name, |write| Ok(write(bytes, 0)?));
        oldest.map_or(Ok(()), |oldest| {
            place.bundles().delete_expired(&TenantKey::all_in(place)?, oldest, first_full_backup, store)
        })
    };
    own.and(tenants())
}

/// Like [`delete`], but only reports the error.
pub fn try_to_delete(place: &Place, keep: Duration, existing: Option<&BTreeSet<TenantKey>>) {
    if let Err(error) = delete(place, keep, existing) {
        place.progress.report(Event::Recorder { tenant: None, event: RecorderEvent::UpkeepFailed(error) });
    }
}

/// A deleted tenant keeps its files while a restore of the cluster can name it: until the time `oldest` of the
/// cluster's first file is after its deletion. An idle tenant writes no files, so a further one notes that time.
/// Returns the time of the oldest full backup that is left.
fn delete_of_tenant(place: &Place, keep: Duration, exists: Option<bool>, oldest: Option<Time>) -> Result<Option<Time>> {
    let catalog = Catalog::read(place)?;
    let (mut names, written) = (catalog.expired(keep), catalog.entries().last().map(|entry| entry.time));
    match (exists, catalog.deletions().iter().max().filter(|deleted| Some(**deleted) > written)) {
        (Some(false), Some(deleted)) if Some(*deleted) < oldest => {
            delete_all(place, &catalog.names())?;
            place.remove_if_empty();
            return Ok(None);
        }
        (Some(false), None) => place.write(&Catalog::deletion_name(Time::now()), |write| Ok(write(b"\n", 0)?))?,
        // A restore has brought it back.
        (Some(true), _) => names.extend(catalog.deletions().iter().map(|time| Catalog::deletion_name(*time))),
        _ => {}
    }
    delete_all(place, &names)?;
    Ok(catalog.entries().iter().find(|entry| entry.is_full() && !names.contains(&entry.name())).map(|entry| entry.time))
}

/// A file that cannot be deleted is skipped, so that the place does not fill up behind it.
fn delete_all(place: &Place, names: &[String]) -> Result<()> {
    let names = place.forget_bundled(names);
    let errors: Vec<_> = names.iter().filter_map(|name| place.delete(name).err()).take(FAILED_DELETES_MAX).collect();
    errors.into_iter().next().map_or(Ok(()), Err)
}
