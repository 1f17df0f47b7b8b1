//! Finds which times and revisions can be restored, of the cluster and of each tenant. It needs
//! no private key.

use daymark_admin::{Error, Result};

use crate::files::catalog::{Catalog, Span};
use crate::files::changes::Changes;
use crate::files::place::Place;
use crate::files::roster::{Roster, TenantKey, in_parallel};
use crate::location::Location;
use crate::newest::newest_in;
use crate::restore::tenants::name_in;
use crate::time::Time;

/// What can be restored from one location.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Listing {
    /// The ranges of the cluster itself, the oldest first.
    pub spans: Vec<Span>,
    /// The tenants, sorted by name.
    pub tenants: Vec<TenantBackups>,
    /// Why a restore of the newest state would fail, if there are any backups.
    pub problem: Option<Error>,
}

/// The backups of one tenant.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TenantBackups {
    pub id: u64,
    /// Its last name, or `?` if no file has it.
    pub name: String,
    pub is_deleted: bool,
    pub spans: Vec<Span>,
}

/// Lists the backups in `location`.
pub fn list(location: &Location) -> Result<Listing> {
    let place = location.place()?;
    let catalog = Catalog::read(&place)?;
    let problem = if catalog.entries().is_empty() { None } else { newest_in(&place).err() };
    Ok(Listing { spans: catalog.spans(), tenants: tenants(&place, &catalog)?, problem })
}

/// The tenants that have files or are in the last roster, by name.
fn tenants(cluster: &Place, catalog: &Catalog) -> Result<Vec<TenantBackups>> {
    let mut keys = TenantKey::all_in(cluster)?;
    let last = catalog.series_in_order().pop().and_then(|series| catalog.last_changes(series));
    // An encrypted file does not show it.
    let roster = last.and_then(|last| Changes::read(cluster, last).and_then(|changes| changes.roster()).ok()).flatten();
    let current = || roster.iter().flat_map(|roster| roster.at(None));
    keys.extend(current().map(|record| record.key()));
    keys.sort_unstable();
    keys.dedup();
    let read = |key: &TenantKey| {
        let place = key.place(cluster);
        let (catalog, record) = (Catalog::read(&place)?, current().find(|record| record.key() == *key));
        let mut spans = catalog.spans();
        // An idle tenant writes no files.
        if let (Some(span), Some(record), Some(Roster { last_millis, .. })) = (spans.last_mut(), record, &roster)
            && (Some(span.series), span.to_revision) == (record.series, record.revision)
        {
            span.to_time = span.to_time.max(Time(*last_millis));
        }
        let name = record.map(|record| record.tenant.name.clone()).or_else(|| name_in(&place, &catalog).ok()?);
        let is_deleted = if roster.is_some() { record.is_none() } else { !catalog.deletions().is_empty() };
        Ok(TenantBackups { id: key.id, name: name.unwrap_or_else(|| "?".into()), is_deleted, spans })
    };
    let mut tenants = in_parallel(&keys, read)?;
    tenants.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tenants)
}
