//! Finds the users and roles of the state that is restored. A mark names their version, and either the full backup or a
//! file of users has that version.

use daymark_admin::snapshot::EtcdFile;
use daymark_admin::{Error, ErrorKind, Progress, Result};
use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::auth::StoredAuth;

use super::choice::Wanted;
use crate::event::Event;
use crate::files::catalog::{Catalog, Entry};
use crate::files::place::Place;
use crate::files::users::{INITIAL, UNRECORDED, UsersFile, version_of};
use crate::snapshot::tenants::TenantImport;

/// The file with the users of `wanted`, or `None` if there is nothing to save. Fails if it is missing.
pub fn file_of<'a>(catalog: &'a Catalog, wanted: &Wanted) -> Result<Option<&'a UsersFile>> {
    let Wanted { series, auth_version, .. } = *wanted;
    let file = catalog.users(series).rfind(|file| file.auth_version == auth_version);
    if file.is_some() || auth_version <= INITIAL {
        return Ok(file);
    }
    let lack = format!("the users and roles of this state are missing (the file *-{series:08x}-{auth_version}.users)");
    Err(Error::new(ErrorKind::Incomplete, lack))
}

/// The users of `wanted`, which is restored from the full backup `full` with the content `file`.
pub fn read(place: &Place, catalog: &Catalog, wanted: &Wanted, full: &Entry, file: &EtcdFile) -> Result<StoredAuth> {
    let of_full = file.auth()?;
    if wanted.auth_version == UNRECORDED {
        place.progress.report(Event::UsersFromFull { location: place.to_string(), time: full.time });
        return Ok(of_full);
    }
    let full_version = version_of(&of_full);
    // A full backup may be newer than the last mark.
    if full_version == wanted.auth_version || (full_version > wanted.auth_version && !wanted.is_exact) {
        return Ok(of_full);
    }
    let none = StoredAuth { is_enabled: false, revision: 1, users: Default::default(), roles: Default::default() };
    let error = match file_of(catalog, wanted).and_then(|file| file.map_or(Ok(none), |file| file.read(place))) {
        Err(error) if matches!(error.kind(), ErrorKind::Incomplete | ErrorKind::Corrupt) => error,
        read => return read,
    };
    let earlier =
        catalog.users(wanted.series).rfind(|file| (full_version..wanted.auth_version).contains(&file.auth_version));
    let time = earlier.map_or(full.time, |file| file.time);
    wanted.accept(place, Error::new(error.kind(), format!("{error}; the last known ones are of {time}")))?;
    earlier.map_or(Ok(of_full), |file| file.read(place))
}

/// An incomplete restore may combine earlier users with later settings. If `tenant`, which was imported as `id`, was
/// open only behind passwords, it must not become open to anonymous clients. Its settings belong to `auth_version`.
pub fn close_if_unprotected(
    import: &mut TenantImport,
    id: u64,
    tenant: &mut Tenant,
    auth_version: u64,
    progress: &Progress<Event>,
) -> Result<()> {
    let was_auth_enabled = auth_version % 2 == 1;
    if let Some(settings) = tenant.settings.as_mut().filter(|settings| settings.open && was_auth_enabled)
        && !import.tables(id)?.0.is_enabled
    {
        settings.open = false;
        progress.report(Event::TenantClosed { name: tenant.name.clone() });
    }
    Ok(())
}
