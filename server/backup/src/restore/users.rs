//! Finds the users and roles of the state that is restored. A mark names their version, and either the full backup or a
//! file of users has that version.

use daymark_admin::snapshot::EtcdFile;
use daymark_admin::source::is_auth_enabled;
use daymark_admin::tenants::gives_access;
use daymark_admin::{Error, ErrorKind, Progress, Result};
use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::auth::StoredAuth;

use super::choice::Wanted;
use crate::event::Event;
use crate::files::catalog::{Catalog, Entry};
use crate::files::place::Place;
use crate::files::users::{INITIAL, UNRECORDED, UsersFile, version_of};
use crate::snapshot::tenants::TenantImport;

/// The files with the users of `wanted`, the newest first. A damaged one is followed by its replacement.
fn files_of<'a>(catalog: &'a Catalog, wanted: &'a Wanted) -> impl Iterator<Item = &'a UsersFile> {
    catalog.users(wanted.series).rev().filter(|file| file.auth_version == wanted.auth_version)
}

fn missing(Wanted { series, auth_version, .. }: &Wanted) -> Error {
    let lack =
        format!("the users and roles of this state are missing (the file *-{series:08x}-{auth_version}-*.users)");
    Error::new(ErrorKind::Incomplete, lack)
}

/// Fails unless the users of `wanted` have an intact file, or need none. This needs no private key.
pub fn check(place: &Place, catalog: &Catalog, wanted: &Wanted) -> Result<()> {
    if wanted.auth_version <= INITIAL {
        return Ok(());
    }
    let mut failure = missing(wanted);
    for file in files_of(catalog, wanted) {
        if file.is_intact(place)? {
            return Ok(());
        }
        failure = Error::new(ErrorKind::Corrupt, format!("{} is damaged", file.name()));
    }
    Err(failure)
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
    if full_version > wanted.auth_version && !wanted.is_exact {
        return Ok(of_full);
    }
    if wanted.auth_version <= INITIAL && full_version != wanted.auth_version {
        return Ok(StoredAuth { is_enabled: false, revision: 1, users: Default::default(), roles: Default::default() });
    }
    // These come first, because the recorder has compared only them with the store.
    let mut error = missing(wanted);
    for file in files_of(catalog, wanted) {
        match file.read(place) {
            Err(damage) if damage.kind() == ErrorKind::Corrupt => error = damage,
            read => return read,
        }
    }
    if full_version == wanted.auth_version {
        if error.kind() == ErrorKind::Corrupt {
            place.progress.report(Event::FileSkipped(error.context("the users come from the full backup")));
        }
        return Ok(of_full);
    }
    let earlier =
        catalog.users(wanted.series).rfind(|file| (full_version..wanted.auth_version).contains(&file.auth_version));
    let time = earlier.map_or(full.time, |file| file.time);
    let danger = danger_of(earlier.map_or(full_version, |it| it.auth_version), wanted.auth_version);
    wanted.accept(place, Error::new(error.kind(), format!("{error}; the last known ones are of {time}{danger}")))?;
    earlier.map_or(Ok(of_full), |file| file.read(place))
}

/// What a warning adds if a restore takes the users of the auth version `earlier` instead of `later`.
pub fn danger_of(earlier: u64, later: u64) -> &'static str {
    match is_auth_enabled(later) && !is_auth_enabled(earlier) {
        true => {
            "; the earlier users HAVE AUTHENTICATION DISABLED, which opens a cluster and all its tenants to every client"
        }
        false => "",
    }
}

/// An incomplete restore may combine earlier users with later settings. `tenant`, which was imported as `id`, must not
/// keep a way in that relied on the later users. Its settings belong to `auth_version`.
pub fn close_if_unprotected(
    import: &mut TenantImport,
    id: u64,
    tenant: &mut Tenant,
    auth_version: u64,
    progress: &Progress<Event>,
) -> Result<()> {
    let Some(settings) = tenant.settings.as_mut().filter(|it| it.open || !it.client_names.is_empty()) else {
        return Ok(());
    };
    // Without authentication, the later users gave everything to everybody.
    if !is_auth_enabled(auth_version) {
        return Ok(());
    }
    let users = import.tables(id)?.0;
    if settings.open && !users.is_enabled {
        settings.open = false;
        progress.report(Event::TenantClosed { name: tenant.name.clone() });
    }
    if version_of(&users) < auth_version {
        let mut client_names = Vec::new();
        for name in std::mem::take(&mut settings.client_names) {
            if gives_access(&users, &name)? { &mut client_names } else { &mut settings.client_names }.push(name);
        }
        if !client_names.is_empty() {
            progress.report(Event::ClientNamesWithheld { name: tenant.name.clone(), client_names });
        }
    }
    Ok(())
}
