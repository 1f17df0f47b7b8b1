//! Makes the directory say what a cell has. The two differ if the cell is new, if a tenant was changed in its cell, and
//! if either was restored.

use std::collections::BTreeMap;

use daymark_client::tenant;
use daymark_proxy::directory::Contents;
use daymark_proxy::records::{Place, Tenant};
use daymark_state::published::tenancy::{is_part, settings};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::cells::WRITES_MAX;
use super::tenants::used_keys;
use super::{Cell, Event, Fleet, describe, has_part, is_resident, now, whole_name};
use crate::tenants::with_access_of;
use crate::{Context, Error, ErrorKind, Result};

/// What has to change in the directory for one cell.
#[derive(Default)]
pub(super) struct Takeover<'a> {
    outdated: Vec<Outdated>,
    /// The tenants that the directory lacks, or has with other settings.
    changed: Vec<&'a tenant::Tenant>,
    /// For each tenant that cannot be taken over, the reason.
    pub clashes: Vec<Error>,
    /// For each part that neither the directory nor its home is known to have, why it is left out.
    pub strays: Vec<Error>,
    warnings: Vec<Event>,
    /// The parts whose access differs from that of their home, each with that home.
    other_access: Vec<(&'a tenant::Tenant, tenant::Tenant)>,
}

/// A place in the directory whose cell is known not to have the home or the part `name`.
struct Outdated {
    whole: String,
    name: String,
    place: Place,
    fate: Fate,
}

/// What has become of a home or a part.
enum Fate {
    MovedTo(String),
    RenamedTo(String),
    /// The part is gone, and its home serves its keys again.
    Joined,
}

impl Outdated {
    /// Does nothing if another command has changed the place since.
    fn correct(&self, record: &mut Option<Tenant>) {
        let Some(known) = record.as_mut().filter(|it| *it.place(&self.name) == self.place) else { return };
        match &self.fate {
            Fate::MovedTo(cell) => known.place_mut(&self.name).go_to(cell, now()),
            Fate::RenamedTo(_) => *record = None,
            Fate::Joined => known.parts.retain(|part| part.name != self.name),
        }
    }
}

impl Fleet {
    /// Compares the `contents` of the directory with the `tenants` that `cell` serves.
    pub(super) async fn plan_takeover<'a>(
        &self,
        contents: Contents,
        cell: &Cell,
        tenants: &'a [tenant::Tenant],
    ) -> Takeover<'a> {
        let mut records: BTreeMap<_, _> = contents.tenants.into_iter().map(|(name, it)| (name, it.record)).collect();
        let mut takeover = Takeover { outdated: self.outdated(&records, cell, tenants).await, ..Takeover::default() };
        for outdated in &takeover.outdated {
            let mut record = records.remove(&outdated.whole);
            outdated.correct(&mut record);
            records.extend(record.map(|record| (outdated.whole.clone(), record)));
        }
        let mut holders = BTreeMap::new();
        for (whole, record) in &records {
            holders.extend(record.client_names.iter().map(|client| (client.clone(), whole.clone())));
        }
        for tenant in tenants {
            let record = records.get(whole_name(tenant));
            let is_listed = record.is_some_and(|record| record.part(&tenant.name).is_some());
            let home = match home_of(self, tenant, record, cell, tenants).await {
                Ok(Some(home)) if has_part(&home, &tenant.name) => Some(home),
                Ok(None) => None,
                _ if is_listed => None,
                unconfirmed => {
                    let denial = || Error::new(ErrorKind::NotFound, format!("{} has no such part", whole_name(tenant)));
                    takeover.strays.push(unconfirmed.err().unwrap_or_else(denial).context(&tenant.name));
                    continue;
                }
            };
            match is_changed(record, &mut holders, cell, tenant) {
                Ok(is_changed) => {
                    takeover.changed.extend(is_changed.then_some(tenant));
                    takeover.warnings.extend(record.and_then(|record| revived_names(record, cell, tenant)));
                    let home =
                        home.filter(|home| with_access_of(settings(tenant), settings(home)) != *settings(tenant));
                    takeover.other_access.extend(home.map(|home| (tenant, home)));
                }
                Err(error) => takeover.clashes.push(error),
            }
        }
        takeover
    }

    pub(super) async fn take_over(&self, cell: &Cell, takeover: &Takeover<'_>) -> Result<()> {
        // A restored part must lose revoked access before proxies reach it.
        for (part, home) in &takeover.other_access {
            cell.root.tenants().update(&part.name, |own| *own = with_access_of(own, settings(home))).await?;
        }
        for outdated in &takeover.outdated {
            if let Fate::RenamedTo(present) = &outdated.fate {
                let usage = cell.find(present).await?.and_then(|listed| listed.usage).unwrap_or_default();
                self.raise_used(used_keys(Some(&outdated.name), &[]), usage.revision).await?;
            }
            let correct = |record: &mut Option<Tenant>| {
                outdated.correct(record);
                Ok::<_, Error>(())
            };
            self.directory.update(&outdated.whole, correct).await?;
        }
        takeover.warnings.iter().for_each(|warning| self.progress.report(warning.clone()));
        let registered: Vec<_> = takeover.changed.iter().map(|tenant| self.register(cell, tenant)).collect();
        stream::iter(registered).buffer_unordered(WRITES_MAX).try_collect().await
    }

    /// The places at which `records` have one of the `tenants` of `cell`, although it is not there.
    async fn outdated(
        &self,
        records: &BTreeMap<String, Tenant>,
        cell: &Cell,
        tenants: &[tenant::Tenant],
    ) -> Vec<Outdated> {
        let mut found = Vec::new();
        let homes = tenants.iter().filter(|tenant| !is_part(tenant));
        let names: BTreeMap<_, _> = homes.map(|tenant| (cell.store_of(tenant), &tenant.name)).collect();
        for (name, record) in records.iter().filter(|(_, it)| it.home.cell == cell.name && it.parts.is_empty()) {
            if let Some(&present) = names.get(&record.home.store).filter(|present| **present != name) {
                let place = record.home.clone();
                found.push(Outdated {
                    whole: name.clone(),
                    name: name.clone(),
                    place,
                    fate: Fate::RenamedTo(present.clone()),
                });
            }
        }
        for tenant in tenants {
            let (whole, name) = (whole_name(tenant), &tenant.name);
            let Some(record) = records.get(whole).filter(|it| whole == name || it.part(name).is_some()) else {
                continue;
            };
            let is_home = whole == name && !record.is_changing();
            for part in Vec::from_iter(record.parts.iter().filter(|part| is_home && !has_part(tenant, &part.name))) {
                let asked = async {
                    match part.place.cell == cell.name {
                        true => cell.find(&part.name).await,
                        false => self.cell(&part.place.cell).await?.find(&part.name).await,
                    }
                };
                // An old copy of the home in another cell proves nothing.
                let is_old_copy = record.home.cell != cell.name
                    && async { self.cell(&record.home.cell).await?.serves(name).await }.await.unwrap_or(true);
                if !is_old_copy && matches!(asked.await, Ok(None)) {
                    let place = part.place.clone();
                    found.push(Outdated { whole: name.clone(), name: part.name.clone(), place, fate: Fate::Joined });
                }
            }
            let place = record.place(name);
            if place.cell.is_empty() || place.cell == cell.name || place.store == 0 {
                continue;
            }
            let asked = async { self.cell(&place.cell).await?.find(name).await };
            let Ok(there) = asked.await.map(|listed| listed.and_then(|listed| listed.tenant)) else { continue };
            // What a move has left behind is that move's to clean up.
            if there.is_none_or(|there| !is_resident(&there) && !record.is_changing()) {
                let fate = Fate::MovedTo(cell.name.clone());
                found.push(Outdated { whole: whole.to_owned(), name: name.clone(), place: place.clone(), fate });
            }
        }
        found
    }
}

/// The serving home of `tenant`, if that is a part. `cell` serves `tenants`, and may not be in the directory yet.
async fn home_of(
    fleet: &Fleet,
    tenant: &tenant::Tenant,
    record: Option<&Tenant>,
    cell: &Cell,
    tenants: &[tenant::Tenant],
) -> Result<Option<tenant::Tenant>> {
    let whole = whole_name(tenant);
    Ok(match record.map(|record| &record.home.cell).filter(|name| !name.is_empty() && **name != cell.name) {
        _ if !is_part(tenant) => None,
        Some(other) => fleet.cell(other).await?.find(whole).await?.and_then(|listed| listed.tenant).filter(is_resident),
        None => tenants.iter().find(|home| home.name == whole).cloned(),
    })
}

/// A warning if `tenant` was restored with client names that its `record` lacks. They are not removed, because the
/// directory may be the older of the two.
fn revived_names(record: &Tenant, cell: &Cell, tenant: &tenant::Tenant) -> Option<Event> {
    let is_restored = !is_part(tenant) && ![0, cell.store_of(tenant)].contains(&record.home.store);
    let mut names = settings(tenant).client_names.clone();
    names.retain(|name| is_restored && !record.client_names.contains(name));
    (!names.is_empty()).then(|| Event::ClientNamesRevived { tenant: tenant.name.clone(), names })
}

/// Whether `record` lacks something of `tenant`. Fails if one of its names is taken. `holders` has the tenant of each
/// client name.
fn is_changed(
    record: Option<&Tenant>,
    holders: &mut BTreeMap<String, String>,
    cell: &Cell,
    tenant: &tenant::Tenant,
) -> Result<bool> {
    let mut described = record.cloned().unwrap_or_default();
    describe(&mut described, cell, tenant).with_context(|| format!("rename or delete {} there", tenant.name))?;
    for client in settings(tenant).client_names.iter().filter(|_| !is_part(tenant)) {
        let holder = holders.entry(client.clone()).or_insert_with(|| tenant.name.clone());
        require!(
            *holder == tenant.name,
            AlreadyExists,
            "the tenants {holder} and {} have the client name {client:?}, and in a fleet only one may: remove it with \
             `daymark tenant update --remove-client-name`",
            tenant.name
        );
    }
    Ok(record != Some(&described))
}
