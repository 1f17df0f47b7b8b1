//! Finds the settings that belong to the keys of a tenant. Each of its files of changes has the tenant's record. The files
//! of 0.6.0 have only its version and earlier ones have nothing, so their records come from the cluster's rosters.

use daymark_admin::{Error, ErrorKind, Result};
use daymark_api::daymark::v1::Tenant;

use super::choice::Wanted;
use crate::files::catalog::{Catalog, Entry};
use crate::files::changes::{Changes, Position};
use crate::files::encryption::Unreadable;
use crate::files::place::Place;
use crate::files::roster::TenantKey;
use crate::files::users::UNRECORDED;
use crate::time::Time;

/// The position in a tenant's `file`, or `None` if the file is damaged. Without the private key, its record has only a
/// version.
pub fn position_in(place: &Place, file: &Entry) -> Result<Option<Position>> {
    let position = match Changes::try_read(place, file) {
        Err(Unreadable::NoKey(_)) => Position::try_read(place, file),
        changes => changes.map(|changes| changes.position),
    };
    match position {
        Err(Unreadable::Failed(error)) => Err(error.context("the settings of the tenant are unknown")),
        position => Ok(position.ok()),
    }
}

/// Gives `tenant` the settings of the earlier state `wanted`. Together with earlier keys and users, its last settings
/// could give access that no state gave.
pub fn rewind(tenant: &mut Tenant, cluster: &Place, catalog: &Catalog, wanted: &Wanted) -> Result<()> {
    let key = TenantKey::of(tenant);
    let records = match wanted.time {
        Some(time) => vec![listed_near(cluster, key, time, None)?],
        None => records_around(cluster, key, catalog, wanted)?,
    };
    let access = |record: &Option<Tenant>| record.clone()?.settings.map(|it| (it.open, it.client_names));
    // Backups of 0.4.0 and 0.5.0 may have no roster near that time.
    let is_known = records.iter().all(|record| access(record) == access(&records[0]))
        && (records.iter().any(Option::is_some) || wanted.auth_version == UNRECORDED);
    if let Some(record) = records.into_iter().flatten().next() {
        tenant.settings = record.settings;
    }
    if !is_known {
        let lack = format!(
            "tenant {}: the backups do not show its settings at revision {}, so it could only be restored closed and \
             without client names",
            tenant.name, wanted.revision
        );
        wanted.accept(cluster, Error::new(ErrorKind::NotBackedUp, lack))?;
        tenant.settings.iter_mut().for_each(|it| (it.open, it.client_names) = (false, Vec::new()));
    }
    Ok(())
}

/// The record in the file that ends with the state `wanted`, or else in the two files between which it lies.
fn records_around(cluster: &Place, key: TenantKey, catalog: &Catalog, wanted: &Wanted) -> Result<Vec<Option<Tenant>>> {
    let place = key.place(cluster);
    let files = catalog.changes(wanted.series);
    let after = files.partition_point(|file| file.revision() <= wanted.revision);
    let mut records = Vec::new();
    for file in files.iter().take(after + 1).skip(after.saturating_sub(1)) {
        let Some(position) = position_in(&place, file)? else {
            records.push(None);
            continue;
        };
        records.push(match (&position.tenant, position.tenant_version) {
            (Some(_), _) => position.record().cloned(),
            (None, 0) => listed_near(cluster, key, wanted.marked_at.unwrap_or(file.time), None)?,
            (None, version) => listed_near(cluster, key, file.time, Some(version))?,
        });
        if position.revision == wanted.revision && position.marked_auth_version == wanted.auth_version {
            break;
        }
    }
    Ok(records)
}

/// The record of the tenant `key` in the rosters, at `time` or else next to it, with `version` if that is given.
fn listed_near(cluster: &Place, key: TenantKey, time: Time, version: Option<i64>) -> Result<Option<Tenant>> {
    let catalog = Catalog::read(cluster)?;
    let files: Vec<_> = catalog.entries().iter().filter(|entry| !entry.is_full()).collect();
    let after = files.partition_point(|entry| entry.time < time);
    let mut records = Vec::new();
    for file in files.iter().take(after + 2).skip(after.saturating_sub(1)) {
        match Changes::try_read(cluster, file) {
            Ok(changes) => records.extend(changes.roster()?.unwrap_or_default().records),
            Err(Unreadable::Failed(error)) => return Err(error.context("the settings of the tenant are unknown")),
            Err(_) => {}
        }
    }
    records.retain(|record| record.key() == key && version.is_none_or(|version| record.tenant.version == version));
    let nearest = records.into_iter().min_by_key(|it| (it.since_millis > time.0, it.since_millis.abs_diff(time.0)));
    Ok(nearest.map(|record| record.tenant))
}
