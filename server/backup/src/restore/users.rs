//! Finds the users and roles of the state that is restored. A mark names their version, and either the full backup or a
//! file of users has that version.

use daymark_admin::snapshot::EtcdFile;
use daymark_admin::source::is_auth_enabled;
use daymark_admin::tenants::gives_access;
use daymark_admin::{Error, ErrorKind, Progress, Result};
use daymark_api::authpb;
use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::auth::StoredAuth;
use daymark_state::auth::table::{ROOT_ROLE, ROOT_USER};
use prost::Message;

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
        if wanted.needs_login && !of_full.is_enabled {
            let lack = Error::new(ErrorKind::NotBackedUp, "authentication was enabled after the full backup");
            return with_login(place, wanted, of_full, &lack);
        }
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
    let lack = Error::new(error.kind(), format!("{error}; the last known ones are of {time}"));
    let users = earlier.map_or(Ok(of_full), |file| file.read(place))?;
    if users.is_enabled || !is_auth_enabled(wanted.auth_version) {
        return wanted.accept(place, lack).map(|()| users);
    }
    let is_later = |file: &&UsersFile| file.auth_version > wanted.auth_version && is_auth_enabled(file.auth_version);
    let Some(later) = catalog.users(wanted.series).find(is_later) else {
        return with_login(place, wanted, users, &lack);
    };
    let lack = format!("{error}; the next ones with authentication are of {}", later.time);
    wanted.accept(place, Error::new(error.kind(), lack))?;
    later.read(place)
}

/// Enables authentication for `users`, which stand in for users that had it enabled. Otherwise they would open keys that
/// have always needed a login.
fn with_login(place: &Place, wanted: &Wanted, mut users: StoredAuth, lack: &Error) -> Result<StoredAuth> {
    let has_root = has_root(&users)?;
    if !has_root && !wanted.is_for_tenant {
        let advice = "choose an earlier --time or --revision, or use --into-tenant with --allow-incomplete, and add users \
                      as the cluster's root";
        return Err(Error::new(
            lack.kind(),
            format!("{lack}; these keys need a login, and there is no root user: {advice}"),
        ));
    }
    wanted.accept(place, Error::new(lack.kind(), format!("{lack}; they are restored with authentication enabled")))?;
    if !has_root {
        users.users.insert(ROOT_USER.into(), root_without_password());
    }
    Ok(StoredAuth { is_enabled: true, ..users })
}

/// The cluster's root acts as this user in a tenant, and nobody can log in as it.
fn root_without_password() -> Vec<u8> {
    let options = Some(authpb::UserAddOptions { no_password: true });
    authpb::User { name: ROOT_USER.into(), roles: vec![ROOT_ROLE.into()], options, ..Default::default() }
        .encode_to_vec()
}

/// Whether `users` have the administrator that authentication needs.
fn has_root(users: &StoredAuth) -> Result<bool> {
    let root = users.users.get(ROOT_USER.as_bytes()).map(|user| authpb::User::decode(&user[..])).transpose()?;
    Ok(root.is_some_and(|root| root.roles.iter().any(|role| role == ROOT_ROLE)))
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
    let is_older = version_of(&users) < auth_version;
    let lacks_root = is_older && users.users.get(ROOT_USER.as_bytes()) == Some(&root_without_password());
    let is_protected = users.is_enabled && !lacks_root;
    if settings.open && !is_protected {
        settings.open = false;
        progress.report(Event::TenantClosed { name: tenant.name.clone() });
    }
    if is_older {
        let mut client_names = Vec::new();
        for name in std::mem::take(&mut settings.client_names) {
            let is_withheld = !is_protected || gives_access(&users, &name)?;
            if is_withheld { &mut client_names } else { &mut settings.client_names }.push(name);
        }
        if !client_names.is_empty() {
            progress.report(Event::ClientNamesWithheld { name: tenant.name.clone(), client_names });
        }
    }
    Ok(())
}
