//! The stores that hold a key range, for a history or an undo. There is one, unless the range belongs to
//! a split tenant. Its home and each of its parts count revisions independently.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use daymark_admin::{Access, Progress, Result, fail, require};
use daymark_api::mvccpb::KeyValue;
use daymark_core::parts::{self, Overlap};
use daymark_proxy::directory::Directory;
use daymark_proxy::records::{Part, Stage};
use daymark_storage::mvcc::KeyRange;
use futures_util::FutureExt;

use crate::changes::{self, WireRange};
use crate::event::Event;
use crate::session::Session;
use crate::times::Second;

/// How to reach the keys.
#[non_exhaustive]
pub struct Source {
    /// The cluster or the tenant.
    pub access: Access,
    /// How long one call may take, with its login and its retries.
    pub timeout: Duration,
    /// If set, the tenant and its parts are looked up in this directory of a fleet.
    pub directory: Option<Directory>,
    /// Without a directory: the name of the cluster as a cell, by which its backups are found.
    pub cell: Option<String>,
    /// Receives the events.
    pub progress: Progress<Event>,
}

impl Source {
    /// A cluster or a tenant outside a fleet.
    pub fn new(access: Access, timeout: Duration) -> Self {
        Self { access, timeout, directory: None, cell: None, progress: Progress::default() }
    }

    fn session(&self, access: &Access) -> Result<Session> {
        let progress = self.progress.clone();
        Ok(Session { client: access.client()?, tenant: access.tenant.clone(), timeout: self.timeout, progress })
    }
}

/// A cluster, a tenant, or the home or a part of a split tenant.
pub struct Store {
    pub session: Session,
    /// The range that the caller names. [`Store::has`] says which of its keys are here.
    pub range: WireRange,
    /// The cells that it has been in.
    pub cells: Vec<String>,
    /// When a move or a split brought it to its cell. Earlier revisions have no time there.
    pub arrival: Option<Second>,
    /// Set for a part.
    pub part: Option<Part>,
    /// For a home, the prefixes of its parts. Its history has their keys until the split deleted them.
    departed: Vec<String>,
    keys: KeyRange,
}

impl Store {
    /// The stores of `source`. The home comes first.
    pub async fn all(source: &Source, range: &WireRange) -> Result<Vec<Self>> {
        let session = source.session(&source.access)?;
        let plain = |session| Self {
            session,
            range: range.clone(),
            cells: source.cell.iter().cloned().collect(),
            arrival: None,
            part: None,
            departed: Vec::new(),
            keys: KeyRange::from_wire(&range.0, &range.1),
        };
        let (Some(name), Some(directory)) = (source.access.tenant.as_deref(), &source.directory) else {
            return Ok(vec![plain(session)]);
        };
        let found = session.in_time(directory.whole_of(name).map(Ok)).await??;
        let Some((whole, record)) = found else { fail!(NotFound, "the fleet has no tenant {name:?}") };
        require!(
            record.parts.iter().all(|part| part.stage != Stage::Splitting),
            Conflict,
            "{whole} is being split; wait for that to finish, or run `daymark fleet settle`"
        );
        let mut stores = Vec::new();
        for (own, place) in record.places(&whole).filter(|(own, _)| name == whole || name == *own) {
            let cell = session.in_time(directory.cell(&place.cell).map(Ok)).await??;
            let Some(cell) = cell else { fail!(NotFound, "{own} is in no cell; see `daymark fleet status`") };
            let mut in_cell = source.session(&source.access.at(&cell.record.endpoints).in_tenant(own))?;
            in_cell.client = in_cell.client.as_host().aware_of_parts();
            let part = record.part(own);
            let cells: BTreeSet<_> = place.stays.iter().map(|stay| &stay.cell).chain([&place.cell]).collect();
            let arrival = place.stays.last().map(|stay| stay.until).or(part.map(|part| part.since));
            stores.push(Self {
                cells: cells.into_iter().cloned().collect(),
                arrival: arrival.filter(|secs| *secs > 0).map(Second),
                part: part.cloned(),
                departed: record.parts.iter().filter(|_| part.is_none()).map(|part| part.prefix.clone()).collect(),
                ..plain(in_cell)
            });
        }
        Ok(stores)
    }

    /// The name of its tenant, or an empty text.
    pub fn name(&self) -> &str {
        self.session.tenant().unwrap_or_default()
    }

    /// Whether parts have been split off it.
    pub fn is_home(&self) -> bool {
        !self.departed.is_empty()
    }

    /// Whether any key of the range can be here.
    pub fn meets_range(&self) -> bool {
        let overlap = |prefix: &String| parts::overlap(prefix.as_bytes(), (&self.range.0, &self.range.1));
        self.part.as_ref().is_none_or(|part| overlap(&part.prefix) != Overlap::Outside)
            && self.departed.iter().all(|prefix| overlap(prefix) != Overlap::Inside)
    }

    /// Whether `key` is stored here.
    pub fn owns(&self, key: &[u8]) -> bool {
        let has = |prefix: &String| parts::has_key(prefix.as_bytes(), key);
        self.part.as_ref().is_none_or(|part| has(&part.prefix)) && !self.departed.iter().any(has)
    }

    /// Whether `key` is in the range, and stored here.
    pub fn has(&self, key: &[u8]) -> bool {
        self.keys.contains(key) && self.owns(key)
    }
}

/// The present state of a key outside the undo. The outer `None` means that the caller cannot see it.
pub async fn read(stores: &[Store], key: &Bytes) -> Result<Option<Option<KeyValue>>> {
    let Some(store) = stores.iter().find(|store| store.owns(key)) else { return Ok(None) };
    match changes::read(&store.session, key, 0).await {
        Ok(mut found) => Ok(Some(found.kvs.pop())),
        // The user has no right to it, or a split has taken it.
        Err(error) if !error.is_retryable() => Ok(None),
        Err(error) => Err(error.into()),
    }
}
