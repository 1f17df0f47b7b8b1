//! Creates, changes, restores and deletes the tenants of a fleet. The directory holds a name before a cell uses it, and
//! lets go of it after the cell has.

use daymark_client::kv::{GetOptions, PutOptions};
use daymark_client::tenant::{self, CreateTenantRequest, Departure, FillTenantRequest, TenantLayout, TenantSettings};
use daymark_client::txn::{Op, Txn};
use daymark_client::{ClientError, KeyRange};
use daymark_core::error::Error as ServerError;
use daymark_core::tenant_settings;
use daymark_proxy::records::{Place, Tenant, USED};
use daymark_state::published::tenancy::settings;
use futures_util::{StreamExt, stream};

use super::cells::{DEFAULT_POOL, WRITES_MAX};
use super::placement::{Load, Pool};
use super::survey::pool_of;
use super::transfer::check_settled;
use super::{Cell, Event, Fleet, check_not_outside, check_parts_listed, is_resident, not_found};
use crate::snapshot::Numbering;
use crate::tenants::{Destination, Profile, with_access_of};
use crate::{Context, Error, ErrorKind, Result, server_error};

/// How far a tenant may get between the look at its revision and its end.
const LATE_REVISIONS: i64 = 1_000_000;
/// How far a tenant may have got in a cell that is lost: 100,000 writes a second for 100 days.
const LOST_REVISIONS: i64 = 1_000_000_000_000;

/// Where a new tenant is to go.
#[derive(Copy, Clone, Default)]
pub struct Wish<'a> {
    /// Default: the only pool, or else [`DEFAULT_POOL`].
    pub pool: Option<&'a str>,
    pub cell: Option<&'a str>,
}

/// A tenant or a part that is about to be restored.
pub(super) struct Restore {
    pub cell: Cell,
    /// Has name, layout and the keys to keep. For a part, also the settings.
    pub destination: Destination,
    /// Whether the cell has a tenant of this name, which the restored one is to replace.
    pub exists: bool,
    /// The last revision that the name has had elsewhere; 0 if it had none.
    pub used: i64,
    whole: String,
    /// Whether the directory has got the name for this restore.
    is_new: bool,
}

impl Restore {
    /// `numbering`, or one that leaves out the revisions that the name has had in other cells.
    pub fn numbering(&self, numbering: Numbering) -> Numbering {
        if self.used > numbering.bump(0) { Numbering::RaiseBy(self.used) } else { numbering }
    }
}

/// The keys that say which revisions these names have shown.
pub(super) fn used_keys(name: Option<&str>, client_names: &[String]) -> Vec<String> {
    let clients = client_names.iter().map(|client| format!("{USED}client/{client}"));
    clients.chain(name.map(|name| format!("{USED}tenant/{name}"))).collect()
}

impl Fleet {
    /// Creates tenants with these `names` as `request` describes them, each in the emptiest cell. Returns for each its
    /// cell and its record.
    pub async fn create(
        &self,
        names: &[String],
        request: &CreateTenantRequest,
        wish: Wish<'_>,
    ) -> Result<Vec<Result<(String, tenant::Tenant)>>> {
        let mut pool = self.choices(wish).await?;
        let placed: Vec<_> =
            names.iter().map(|name| (name.clone(), pool.place(Load::EMPTY_TENANT).unwrap_or_default())).collect();
        let create = |(name, cell): (String, String)| async move {
            create_in(self, &cell, CreateTenantRequest { name, ..request.clone() }).await
        };
        Ok(stream::iter(placed).map(create).buffered(WRITES_MAX).collect().await)
    }

    /// The cells that `wish` allows. There is at least one.
    async fn choices(&self, wish: Wish<'_>) -> Result<Pool> {
        let cells = self.directory.cells().await?;
        let first = cells
            .values()
            .next()
            .ok_or_else(|| not_found("the fleet has no cells: `daymark fleet add-cell` adds one".into()))?;
        let only = cells.values().all(|cell| cell.pool == first.pool).then_some(first.pool.as_str());
        let wanted = wish.pool.or(only).unwrap_or(DEFAULT_POOL);
        let fits = |name: &str, pool: &str| wish.cell.map_or(pool == wanted, |cell| cell == name);
        let open = cells
            .iter()
            .filter(|(name, cell)| !cell.closed && fits(name, &cell.pool))
            .map(|(name, _)| name.clone())
            .collect();
        let pool = pool_of(self.list_cells(open).await.iter(), &self.progress);
        match wish.cell {
            _ if !pool.0.is_empty() => Ok(pool),
            Some(cell) => fail!(FailedPrecondition, "{cell} is no open cell that answers; see `daymark fleet status`"),
            None => {
                fail!(
                    FailedPrecondition,
                    "the pool {wanted} has no open cell that answers: give --pool, or see `daymark fleet status`"
                )
            }
        }
    }

    /// Holds the names of a new tenant in the directory. Returns its cell, which is `cell` unless an earlier run has
    /// chosen another one, and whether there was such a run.
    async fn reserve(&self, name: &str, cell: &str, settings: &TenantSettings) -> Result<(Cell, bool)> {
        require!(tenant_settings::is_name(name), InvalidArgument, "{}", tenant_settings::NAME_RULE);
        let (mut settings, mut is_repeated) = (settings.clone(), false);
        tenant_settings::check(&mut settings).map_err(|rule| Error::new(ErrorKind::InvalidArgument, rule))?;
        let reserve = |record: &mut Option<Tenant>| -> Result<()> {
            is_repeated = record.is_some();
            let home = Place { cell: cell.to_owned(), ..Place::default() };
            let record = record.get_or_insert(Tenant { home, ..Tenant::default() });
            require!(
                record.home.store == 0 && record.parts.is_empty(),
                AlreadyExists,
                "the fleet has a tenant {name} already"
            );
            record.client_names.clone_from(&settings.client_names);
            Ok(())
        };
        let record = self.directory.update(name, reserve).await?.unwrap_or_default();
        Ok((self.cell(&record.home.cell).await?, is_repeated))
    }

    /// Undoes [`Fleet::reserve`].
    async fn release(&self, name: &str) -> Result<()> {
        let release = |record: &mut Option<Tenant>| {
            record.take_if(|record| record.home.store == 0);
            Ok(())
        };
        self.directory.update(name, release).await.map(drop)
    }

    /// The greatest revision in these keys, or 0. A cell keeps a name from using a revision twice only within itself.
    pub(super) async fn used(&self, keys: Vec<String>) -> Result<i64> {
        let mut used = 0;
        for key in keys {
            let found = self.directory.client.kv().get_with(KeyRange::key(key), GetOptions::default()).await?.kvs.pop();
            used = found.and_then(|pair| std::str::from_utf8(&pair.value).ok()?.parse().ok()).unwrap_or(0).max(used);
        }
        Ok(used)
    }

    /// Records in these keys how far the tenant `whole` has got.
    pub(super) async fn mark_used(&self, keys: Vec<String>, whole: &str, record: &Tenant) -> Result<()> {
        let mut used = 0;
        for (name, place) in Vec::from_iter(record.places(whole).filter(|(_, place)| place.store != 0)) {
            if place.cell.is_empty() {
                used = used.max(used_by_lost(self, whole, record).await?);
            } else if let Some(usage) = self.cell(&place.cell).await?.find(name).await?.and_then(|listed| listed.usage)
            {
                used = used.max(usage.revision + LATE_REVISIONS);
            }
        }
        self.raise_used(keys, used).await
    }

    pub(super) async fn raise_used(&self, keys: Vec<String>, revision: i64) -> Result<()> {
        let used = self.used(keys.clone()).await?.max(revision);
        let puts = keys.into_iter().map(|key| Op::put(key, used.to_string(), PutOptions::default()));
        if used > 0 {
            self.directory.client.kv().txn(Txn::new().then(puts)).await?;
        }
        Ok(())
    }

    /// Lets `change` edit the settings of the tenant or part `name`. Who may enter is the same in all parts of a tenant;
    /// each has limits of its own.
    pub async fn update(&self, name: &str, change: &(dyn Fn(&mut TenantSettings) + Sync)) -> Result<tenant::Tenant> {
        let (whole, record) = self.find(name).await?;
        check_settled(&whole, &record)?;
        let cell = self.cell(&record.place(name).cell).await?;
        let before = cell.expect(name, record.place(name)).await?;
        check_parts_listed(&record, &before)?;
        let (old, mut new) = (settings(&before), settings(&before).clone());
        change(&mut new);
        tenant_settings::check(&mut new).map_err(|rule| Error::new(ErrorKind::InvalidArgument, rule))?;
        require!(
            name == whole || with_access_of(old, &new) == *old,
            InvalidArgument,
            "only its limits are a part's own: change {whole}"
        );
        let missing_in = |one: &TenantSettings, other: &TenantSettings| -> Vec<String> {
            other.client_names.iter().filter(|client| !one.client_names.contains(client)).cloned().collect()
        };
        let (added, removed) = (missing_in(old, &new), missing_in(&new, old));
        if !removed.is_empty() && self.mark_used(used_keys(None, &removed), &whole, &record).await.is_err() {
            // A part that does not respond must not keep a certificate from being revoked.
            self.raise_used(used_keys(None, &removed), used_by_lost(self, &whole, &record).await?).await?;
        }
        let hold = |record: &mut Tenant| {
            let lacking: Vec<_> =
                added.iter().filter(|client| !record.client_names.contains(client)).cloned().collect();
            record.client_names.extend(lacking);
            check_settled(&whole, record)
        };
        self.edit(&whole, hold).await?;
        let updated = cell.root.tenants().update(name, change).await;
        // After a refusal this lets go of the new names.
        let current = match &updated {
            Ok(tenant) => tenant.clone(),
            Err(_) => cell.expect(name, record.place(name)).await?,
        };
        require!(is_resident(&current), Conflict, "{name} has just moved: repeat this command");
        self.register(&cell, &current).await?;
        let tenant = updated?;
        let mut all_followed = Ok(());
        // A lost part gets the home's access when it returns.
        for part in Vec::from_iter(record.parts.iter().filter(|part| name == whole && !part.place.cell.is_empty())) {
            let follow = |own: &mut TenantSettings| *own = with_access_of(own, settings(&tenant));
            let followed = async {
                Ok::<_, Error>(self.cell(&part.place.cell).await?.root.tenants().update(&part.name, follow).await?)
            };
            let unchanged = || format!("the part {} has its old settings: repeat this command", part.name);
            all_followed = all_followed.and(followed.await.map(drop).with_context(unchanged));
        }
        all_followed?;
        if self.used(used_keys(None, &added)).await? > 0 {
            self.progress.report(Event::ClientNameReused);
        }
        if name == whole && !record.parts.is_empty() && with_access_of(settings(&tenant), old) != *old {
            self.progress.report(Event::PartsKeepLimits(record.parts.iter().map(|part| part.name.clone()).collect()));
        }
        Ok(tenant)
    }

    /// Deletes the tenant `name` with all its parts. Returns its record in its cell, if it had one.
    pub async fn delete(&self, name: &str) -> Result<Option<tenant::Tenant>> {
        let (whole, record) = self.find(name).await?;
        require!(whole == name, InvalidArgument, "{name} is a part of {whole}, which cannot do without it");
        check_settled(name, &record)?;
        if record.places(name).any(|(_, place)| place.left.is_some()) {
            self.settle(name).await?;
        }
        self.mark_used(used_keys(Some(name), &record.client_names), name, &record).await?;
        let mut home = None;
        // The home comes first, and its protection holds for all.
        for (own, place) in Vec::from_iter(record.places(name).filter(|(_, place)| !place.cell.is_empty())) {
            let cell = self.cell(&place.cell).await?;
            let Some(tenant) = cell.find_at(own, place).await? else { continue };
            require!(
                is_resident(&tenant) || !self.find(name).await?.1.is_changing(),
                Conflict,
                "{own} has just begun to move"
            );
            check_parts_listed(&record, &tenant)?;
            let deleted = cell.delete(&tenant).await?;
            home = home.or(deleted.filter(|_| own == name));
        }
        let is_same =
            |now: &Tenant| now.places(name).map(|(_, at)| &at.cell).eq(record.places(name).map(|(_, at)| &at.cell));
        let forget = |now: &mut Option<Tenant>| {
            require!(now.take().as_ref().is_none_or(is_same), Conflict, "{name} has just moved: repeat this command");
            Ok(())
        };
        self.directory.update(name, forget).await.map(|_| home)
    }

    /// Finds the cell for a restore of the tenant or part `name`: its own, or for a new one the emptiest. A new one gets
    /// `profile`. Call [`Fleet::end_restore`] afterwards.
    pub(super) async fn begin_restore(&self, name: &str, profile: &Profile, wish: Wish<'_>) -> Result<Restore> {
        let new = &profile.settings;
        // The directory decides the layout.
        let profile = Profile { layout: None, ..profile.clone() };
        let mut destination = Destination { name: name.to_owned(), profile, ..Destination::default() };
        let choose =
            || async { Ok::<_, Error>(self.choices(wish).await?.place(Load::EMPTY_TENANT).unwrap_or_default()) };
        let known = self.directory.whole_of(name).await?;
        let Some((whole, record)) = known.filter(|(_, record)| record.home.store != 0 || !record.parts.is_empty())
        else {
            let (cell, _) = self.reserve(name, &choose().await?, new).await?;
            let (exists, used) =
                (cell.find(name).await?.is_some(), self.used(used_keys(Some(name), &new.client_names)).await?);
            destination.allow_unprotected = cell.allow_unprotected;
            return Ok(Restore { cell, destination, exists, used, whole: name.to_owned(), is_new: true });
        };
        check_settled(&whole, &record)?;
        let place = record.place(name);
        require!(
            place.cell.is_empty() || wish.cell.is_none_or(|cell| cell == place.cell),
            FailedPrecondition,
            "{name} is restored where it is, in {}; move it afterwards",
            place.cell
        );
        let cell = self.cell(&if place.cell.is_empty() { choose().await? } else { place.cell.clone() }).await?;
        destination.allow_unprotected = cell.allow_unprotected;
        destination.profile.settings.client_names.clone_from(&record.client_names);
        let departure = |part: &daymark_proxy::records::Part| Departure {
            prefix: part.prefix.clone().into(),
            name: part.name.clone(),
            unix_seconds: part.since,
            ..Departure::default()
        };
        destination.only = record.part(name).map(|part| part.prefix.clone().into());
        destination.profile.layout = match destination.only.clone() {
            Some(prefix) => Some(TenantLayout { whole: whole.clone(), prefix, departures: Vec::new() }),
            None if record.parts.is_empty() => None,
            None => {
                Some(TenantLayout { departures: record.parts.iter().map(departure).collect(), ..Default::default() })
            }
        };
        if let Some(prefix) = destination.only.clone() {
            destination.profile = destination.profile.for_part(&whole, prefix);
        }
        let mut found = cell.find(name).await?.and_then(|listed| listed.tenant);
        // A restore in its place would not serve.
        if let Some(remains) = found.take_if(|tenant| !is_resident(tenant)) {
            check_not_outside(place, &cell.name, &remains).map_err(|error| {
                let message = format!(
                    "{error}, and a restore would make a second copy serve: restore it there. If that cluster is lost \
                     for good, run `daymark tenant adopt {name} --cell {}` first",
                    cell.name
                );
                Error::new(error.kind(), message)
            })?;
            cell.delete(&remains).await?;
        }
        found.iter().try_for_each(|found| check_parts_listed(&record, found))?;
        let used = if found.is_some() { 0 } else { used_by_lost(self, &whole, &record).await? };
        Ok(Restore { cell, destination, exists: found.is_some(), used, whole, is_new: false })
    }

    /// Leads the proxies to the tenant that `restore` has `filled`, or lets go of a new name if that has failed.
    pub(super) async fn end_restore<E: From<Error>>(
        &self,
        restore: &Restore,
        filled: Result<(tenant::Tenant, i64), E>,
    ) -> Result<(tenant::Tenant, i64), E> {
        let Restore { cell, whole, is_new, .. } = restore;
        match &filled {
            Ok((tenant, revision)) => {
                // If this cell is lost, too, the next restore has to know how far this one has raised the revision.
                let registered = async {
                    self.raise_used(used_keys(Some(whole), &[]), *revision).await?;
                    self.register(cell, tenant).await
                };
                registered.await.with_context(|| {
                    format!("it is restored, but proxies do not reach it before `daymark fleet add-cell {}`", cell.name)
                })?;
            }
            Err(_) if *is_new => self.release(whole).await?,
            Err(_) => {}
        }
        filled
    }
}

/// A bound for the revisions of a home or a part that no cell can be asked about any more.
async fn used_by_lost(fleet: &Fleet, whole: &str, record: &Tenant) -> Result<i64> {
    Ok(fleet.used(used_keys(Some(whole), &record.client_names)).await?.saturating_add(LOST_REVISIONS))
}

async fn create_in(fleet: &Fleet, cell: &str, request: CreateTenantRequest) -> Result<(String, tenant::Tenant)> {
    let (name, wanted) = (request.name.clone(), request.settings.clone().unwrap_or_default());
    let (cell, is_repeated) = fleet.reserve(&name, cell, &wanted).await?;
    let (tenants, bump_revision) =
        (cell.root.tenants(), fleet.used(used_keys(Some(&name), &wanted.client_names)).await?);
    let created = async {
        let (fill, allow_unprotected) = (bump_revision > 0, request.allow_unprotected || cell.allow_unprotected);
        let tenant = tenants.create_with(CreateTenantRequest { fill, allow_unprotected, ..request }).await?;
        let (id, version) = (tenant.id, tenant.version);
        let finish = FillTenantRequest { id, version, finish: true, bump_revision, ..Default::default() };
        if tenant.filling { tenants.fill(finish).await } else { Ok::<_, ClientError>(tenant) }
    };
    let tenant = match created.await {
        Ok(tenant) => tenant,
        Err(error) if is_repeated && server_error(&error) == Some(ServerError::TenantExists) => {
            cell.find(&name).await?.and_then(|listed| listed.tenant).filter(is_resident).ok_or(error)?
        }
        Err(error) if error.outcome_unknown() && server_error(&error) != Some(ServerError::NoSpace) => {
            return Err(error).context("repeat this command");
        }
        Err(error) => {
            fleet.release(&name).await?;
            return Err(error).with_context(|| format!("the cell {}", cell.name));
        }
    };
    fleet.register(&cell, &tenant).await.map(|()| (cell.name, tenant))
}
