//! Saves and restores a tenant of a fleet as a whole, whether or not it is split. Its *pieces* are its home and its
//! parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use daymark_client::tenant;
use daymark_core::parts;
use daymark_proxy::records::Tenant;
use daymark_state::published::tenancy::{is_part, settings};
use futures_util::future::try_join_all;

use super::tenants::{Restore, Wish, used_keys};
use super::transfer::check_settled;
use super::{Cell, Fleet, check_parts_listed, describe, has_part, is_resident, unfenced_part, whole_name};
use crate::snapshot::{self, EtcdFile, Joined, Numbering};
use crate::tenants::{self, Destination, Event, Profile, Staged, with_access_of};
use crate::{Context, Error, Progress, Result, source};

/// How far the parts may get while the tenant that joins them is filled.
const JOIN_REVISIONS: i64 = 1_000_000_000;

/// What a tenant or a piece is restored from.
#[derive(Clone)]
#[non_exhaustive]
pub struct Image {
    /// The name that it gets.
    pub name: String,
    pub file: Arc<EtcdFile>,
    pub numbering: Numbering,
    /// Applies unless it replaces another one.
    pub profile: Profile,
    /// Whether `profile` has the client names that the tenant had together with the users of `file`.
    pub has_saved_names: bool,
}

impl Image {
    /// See the fields.
    pub fn new(name: &str, file: Arc<EtcdFile>, numbering: Numbering, profile: Profile) -> Self {
        Self { name: name.to_owned(), file, numbering, profile, has_saved_names: false }
    }
}

/// What a restore may do.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct RestoreOptions<'a> {
    /// Whether existing data is replaced.
    pub replace: bool,
    /// Whether a cell may get tenants although its authentication is off.
    pub allow_unprotected: bool,
    /// Whether a new or lost tenant gets no client names. A tenant that is replaced keeps its own.
    pub without_client_names: bool,
    /// Where a tenant or piece goes that has no cell.
    pub wish: Wish<'a>,
    pub progress: Progress<Event>,
}

/// A tenant or a piece after a restore.
#[non_exhaustive]
pub struct Restored {
    pub tenant: tenant::Tenant,
    pub revision: i64,
    pub cell: Cell,
}

impl Fleet {
    /// One snapshot of all pieces of the split tenant `name`. They are downloaded at the same time, into `$TMPDIR`.
    pub async fn joined_snapshot(&self, name: &str) -> Result<Joined> {
        let (whole, record) = self.find(name).await?;
        check_settled(&whole, &record)?;
        let mut downloads = Vec::new();
        for (own, place) in record.places(&whole) {
            downloads.push(async move {
                let cell = self.cell(&place.cell).await.context(own)?;
                let client = cell.root.in_tenant(own)?.as_host();
                let endpoint = source::member_with(&client, &cell.endpoints, &source::header(&client).await?).await?;
                let file = snapshot::download(&client, &endpoint).await.context(own)?;
                Ok::<_, Error>((file, cell.expect(own, place).await?))
            });
        }
        let mut files = try_join_all(downloads).await?;
        let (home, tenant) = files.remove(0);
        check_parts_listed(&record, &tenant)?;
        let prefixes = record.parts.iter().map(|part| Bytes::from(part.prefix.clone()));
        let parts: Vec<_> = prefixes.zip(files).map(|(prefix, (file, _))| (prefix, file)).collect();
        tokio::task::spawn_blocking(move || Joined::new(&home, &parts, &std::env::temp_dir())).await?
    }

    /// Restores a tenant from one file with all its keys. Replacing a split tenant joins its parts. Without that option,
    /// its missing pieces are restored. The name may also be that of one part.
    pub async fn restore(&self, image: Image, options: &RestoreOptions<'_>) -> Result<Vec<Restored>> {
        let name = &image.name;
        let known = self.directory.whole_of(name).await?;
        let Some((whole, record)) = known.filter(|(_, record)| !record.parts.is_empty()) else {
            return self.restore_pieces(vec![image], options).await;
        };
        if whole != *name {
            if options.replace {
                check_complete(&image, &whole, &record, std::slice::from_ref(name)).await?;
            }
            return self.restore_pieces(vec![image], options).await;
        }
        check_settled(name, &record)?;
        let wanted = self.pieces_to_restore(name, &record, options.replace).await?;
        check_complete(&image, &whole, &record, &wanted).await?;
        if options.replace {
            return Ok(vec![join(self, image, options).await?]);
        }
        let pieces = wanted.into_iter().map(|name| Image { name, ..image.clone() }).collect();
        self.restore_pieces(pieces, options).await
    }

    /// The names of all pieces of the tenant `whole`, or without `replace` of the missing ones. Fails if there are none.
    pub async fn pieces_to_restore(&self, whole: &str, record: &Tenant, replace: bool) -> Result<Vec<String>> {
        let mut wanted = Vec::new();
        for (own, place) in Vec::from_iter(record.places(whole)) {
            if replace || place.cell.is_empty() || !self.cell(&place.cell).await?.serves(own).await? {
                wanted.push(own.to_owned());
            }
        }
        require!(!wanted.is_empty(), DataExists, "the tenant {whole} exists with all its parts");
        Ok(wanted)
    }

    /// Restores a tenant that is not split, or some pieces of one that is. Nothing is replaced before all their cells
    /// have all data.
    pub async fn restore_pieces(&self, images: Vec<Image>, options: &RestoreOptions<'_>) -> Result<Vec<Restored>> {
        if let Some(first) = images.first().filter(|_| options.without_client_names) {
            check_names_removable(self, &first.name).await?;
        }
        let mut all = Vec::<(Restore, Staged)>::new();
        for image in images {
            let wish = Wish { cell: options.wish.cell.filter(|_| all.is_empty()), ..options.wish };
            match stage_piece(self, image, wish, options).await {
                Ok(staged) => all.push(staged),
                Err(mut error) => {
                    for (_, staged) in all {
                        error = staged.abandon(error).await;
                    }
                    return Err(error);
                }
            }
        }
        let mut restored = Vec::new();
        for (restore, staged) in all {
            let ended = self.end_restore(&restore, staged.finish().await).await;
            let (tenant, revision) = match restored.is_empty() {
                true => ended?,
                false => ended.context("only some parts are restored: repeat this command")?,
            };
            restored.push(Restored { tenant, revision, cell: restore.cell });
        }
        Ok(restored)
    }

    /// What the cells have at the places of `record`, complete or not. The home comes first.
    async fn pieces(&self, whole: &str, record: &Tenant) -> Result<Vec<(Cell, tenant::Tenant)>> {
        let mut pieces = Vec::new();
        for (own, place) in Vec::from_iter(record.places(whole).filter(|(_, place)| !place.cell.is_empty())) {
            let cell = self.cell(&place.cell).await?;
            let found = cell.root.tenants().get(own).await?.and_then(|listed| listed.tenant);
            pieces.extend(found.filter(|found| whole_name(found) == whole).map(|found| (cell, found)));
        }
        Ok(pieces)
    }

    /// Whether the home or part `piece` in `cell` is an old copy that the fleet does not need, as after that cell was
    /// restored. The cells that serve have to confirm it, because the directory may be the outdated one.
    pub async fn is_stray(&self, cell: &str, piece: &tenant::Tenant) -> Result<bool> {
        let whole = whole_name(piece);
        let Some(record) = self.directory.tenant(whole).await?.map(|found| found.record) else { return Ok(false) };
        let place = record.place(&piece.name);
        if place.cell.is_empty() || record.is_changing() {
            return Ok(false);
        }
        let there = self.cell(&place.cell).await?;
        if is_part(piece) && record.part(&piece.name).is_none() {
            let home = there.expect(whole, place).await?;
            return Ok(is_resident(&home) && !has_part(&home, &piece.name));
        }
        if place.cell == cell { Ok(unfenced_part(&record, piece).is_some()) } else { there.serves(&piece.name).await }
    }
}

async fn stage_piece(
    fleet: &Fleet,
    mut image: Image,
    wish: Wish<'_>,
    options: &RestoreOptions<'_>,
) -> Result<(Restore, Staged)> {
    // A backup must not bring back access that the other pieces have lost since.
    if let Some(other) = serving_piece(fleet, &image.name).await? {
        image.profile.settings = with_access_of(&image.profile.settings, settings(&other));
    } else if fleet.directory.whole_of(&image.name).await?.is_some_and(|(_, record)| !record.parts.is_empty()) {
        // A split tenant gets no users, and they alone may have kept anonymous clients out.
        image.profile.settings.open &= !image.file.auth()?.is_enabled;
    }
    if options.without_client_names {
        image.profile.settings.client_names.clear();
    }
    let mut restore = fleet.begin_restore(&image.name, &image.profile, wish).await?;
    if !restore.exists {
        let removed = withheld_names(&restore, &image, options)?;
        restore.destination.profile.settings.client_names.retain(|name| !removed.contains(name));
        if !removed.is_empty() {
            fleet.raise_used(used_keys(None, &removed), restore.used).await?;
        }
    }
    match stage(&restore, image, options).await {
        Ok(staged) => Ok((restore, staged)),
        Err(error) => Err(fleet.end_restore(&restore, Err(error.clone())).await.err().unwrap_or(error)),
    }
}

/// Of the client names that the directory has for a lost tenant, those that it does not get. A name may have been added
/// in reliance on later users, which are lost with the tenant. A split tenant has no users, now or after the restore.
fn withheld_names(restore: &Restore, image: &Image, options: &RestoreOptions<'_>) -> Result<Vec<String>> {
    let Profile { settings, layout, .. } = &restore.destination.profile;
    if options.without_client_names {
        return Ok(settings.client_names.clone());
    }
    let saved = &image.profile.settings.client_names;
    let mut client_names = Vec::new();
    let auth = image.file.auth()?;
    for name in settings.client_names.iter().filter(|name| layout.is_none() && !saved.contains(name)) {
        if tenants::gives_access(&auth, name)? {
            client_names.push(name.clone());
        }
    }
    let name = image.name.clone();
    if client_names.is_empty() {
        Ok(Vec::new())
    } else if image.has_saved_names {
        options.progress.report(Event::ClientNamesWithheld { name, client_names: client_names.clone() });
        Ok(client_names)
    } else {
        options.progress.report(Event::ClientNamesUnchecked { name, client_names });
        Ok(Vec::new())
    }
}

/// Fails if a restore that begins with the piece `name` cannot leave a split tenant without client names.
async fn check_names_removable(fleet: &Fleet, name: &str) -> Result<()> {
    let Some((whole, record)) = fleet.directory.whole_of(name).await? else { return Ok(()) };
    let Some(client) = record.client_names.first().filter(|_| !record.parts.is_empty()) else { return Ok(()) };
    require!(
        whole == name && serving_piece(fleet, name).await?.is_none(),
        FailedPrecondition,
        "all pieces of {whole} keep its current client names: restore it with them, and remove each with `daymark \
         tenant update {whole} --remove-client-name {client} --fleet`"
    );
    Ok(())
}

/// The profile of the tenant that joins `home`, which is in `cell`, with `parts`.
async fn joined_profile(cell: &Cell, home: &tenant::Tenant, parts: &[(Cell, tenant::Tenant)]) -> Result<Profile> {
    let mut profile = parts.iter().fold(Profile::of(home), |profile, (_, part)| profile.with_part(&Profile::of(part)));
    // An interrupted join may have deleted parts. Its unfinished tenant still has their quota.
    let request = tenant::ListTenantsRequest { name: home.name.clone(), ..Default::default() };
    for earlier in cell.root.tenants().list_with(request).await?.tenants.into_iter().filter_map(|it| it.tenant) {
        let quotas = [profile.settings.quota_bytes, settings(&earlier).quota_bytes];
        profile.settings.quota_bytes = if quotas.contains(&-1) { -1 } else { quotas[0].max(quotas[1]) };
    }
    Ok(profile)
}

/// The first piece that serves, of the tenant that `name` belongs to. The home comes first.
async fn serving_piece(fleet: &Fleet, name: &str) -> Result<Option<tenant::Tenant>> {
    let Some((whole, record)) = fleet.directory.whole_of(name).await? else { return Ok(None) };
    for (own, place) in Vec::from_iter(record.places(&whole).filter(|(_, place)| !place.cell.is_empty())) {
        let found = fleet.cell(&place.cell).await?.find(own).await?.and_then(|listed| listed.tenant);
        if found.as_ref().is_some_and(is_resident) {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Replaces a split tenant by one that is not split, in the cell of its home.
///
/// The old pieces serve until the new tenant has all data, and are deleted before it serves, so no key ever has two
/// writers. The directory changes last. After an interruption the same call thus finds what is left, and completes
/// the join.
async fn join(fleet: &Fleet, mut image: Image, options: &RestoreOptions<'_>) -> Result<Restored> {
    let name = image.name.clone();
    let mut record = fleet.find(&name).await?.1;
    if record.places(&name).any(|(_, place)| place.left.is_some()) {
        fleet.settle(&name).await?;
        record = fleet.find(&name).await?.1;
    }
    let pieces = fleet.pieces(&name, &record).await?;
    // After an interruption, the unfinished tenant in the place of the home has the settings.
    match pieces.first() {
        Some((cell, home)) if home.name == name => image.profile = joined_profile(cell, home, &pieces[1..]).await?,
        Some((_, part)) => image.profile.settings = with_access_of(&image.profile.settings, settings(part)),
        None => {}
    }
    require!(
        pieces.iter().all(|(_, piece)| !settings(piece).protected),
        FailedPrecondition,
        "the tenant {name} is protected: `daymark tenant update {name} --protected=false --fleet` ends that"
    );
    let names = used_keys(Some(&name), &record.client_names);
    fleet.mark_used(names.clone(), &name, &record).await?;
    image.profile.used_revision = fleet.used(names.clone()).await?.saturating_add(JOIN_REVISIONS);
    let mut restore = fleet.begin_restore(&name, &image.profile, options.wish).await?;
    restore.destination.profile.layout = None;
    let staged = stage(&restore, image, options).await?;

    let complete = |pieces: &[(Cell, tenant::Tenant)]| {
        Vec::from_iter(pieces.iter().map(|(_, piece)| piece.clone()).filter(is_resident))
    };
    let unchanged = async {
        let now = fleet.pieces(&name, &record).await?;
        let is_same = fleet.find(&name).await?.1 == record && complete(&now) == complete(&pieces);
        require!(is_same, Conflict, "{name} was changed during the restore: repeat this command");
        Ok::<_, Error>(())
    };
    if let Err(error) = unchanged.await {
        return Err(staged.abandon(error).await);
    }
    let switched = async {
        // A tenant that replaced its home would inherit the home's departures, so the home goes, too.
        for (cell, piece) in pieces.iter().rev() {
            cell.delete(piece).await?;
        }
        let (tenant, revision) = staged.finish().await?;
        fleet.raise_used(names, revision).await?;
        let join = |record: &mut Tenant| {
            record.parts.clear();
            describe(record, &restore.cell, &tenant)
        };
        fleet.edit(&name, join).await?;
        Ok::<_, Error>(Restored { tenant, revision, cell: restore.cell.clone() })
    };
    switched.await.with_context(|| format!("{name} may not serve until this command is repeated"))
}

async fn stage(restore: &Restore, image: Image, options: &RestoreOptions<'_>) -> Result<Staged> {
    require!(options.replace || !restore.exists, DataExists, "the tenant {} exists", image.name);
    let allow_unprotected = options.allow_unprotected || restore.destination.allow_unprotected;
    let mut destination = Destination { replace: restore.exists, allow_unprotected, ..restore.destination.clone() };
    if destination.profile.layout.is_some() {
        // The users of an older backup were deleted for the split, and nobody could delete them again.
        destination.profile.users = Some(tenants::no_users());
    }
    let numbering = restore.numbering(image.numbering);
    tenants::stage(&restore.cell.root, &destination, image.file, numbering, &options.progress).await
}

/// Fails if `image` has no key of one of the `wanted` pieces. It may be the snapshot of a single piece, which is what
/// Daymark 0.4.0 saved of a split tenant.
async fn check_complete(image: &Image, whole: &str, record: &Tenant, wanted: &[String]) -> Result<()> {
    if snapshot::is_joined(&image.file) {
        return Ok(());
    }
    let (name, file) = (whole.to_owned(), image.file.clone());
    let remedy = if image.name == whole { "the tenant first" } else { "the part's keys instead" };
    let all = record.parts.clone();
    let mut missing = BTreeSet::from_iter(wanted.iter().cloned());
    let check = move || {
        snapshot::current_keys(&file, |change| {
            if change.kv.key != tenants::sieve::PADDING_KEY {
                let part = all.iter().find(|part| parts::has_key(part.prefix.as_bytes(), &change.kv.key));
                missing.remove(part.map_or(&name, |part| &part.name));
            }
            Ok(())
        })?;
        require!(
            missing.is_empty(),
            FailedPrecondition,
            "the snapshot has no keys of {}, so it may be incomplete, and nothing was restored. If it is complete, delete \
             {remedy}",
            Vec::from_iter(missing).join(" or ")
        );
        Ok(())
    };
    tokio::task::spawn_blocking(check).await?
}
