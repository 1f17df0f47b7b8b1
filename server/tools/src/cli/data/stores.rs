//! The stores that hold a key range, for `daymark history` and `daymark undo`. There is one, unless the range belongs to
//! a split tenant. Its home and each of its parts count revisions independently.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use daymark_core::parts::{self, Overlap};
use daymark_proxy::directory::Directory;
use daymark_proxy::records::{Part, Stage};
use daymark_storage::mvcc::KeyRange;
use futures_util::FutureExt;

use super::changes::WireRange;
use super::session::Session;
use crate::times::Second;

/// A cluster, a tenant, or the home or a part of a split tenant.
pub struct Store {
    pub session: Session,
    /// The range that the command names. [`Store::has`] says which of its keys are here.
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
    /// The stores of the command's tenant. The home comes first.
    pub async fn all(session: &Session, range: &WireRange) -> anyhow::Result<Vec<Self>> {
        let flags = session.flags();
        let plain = |session| Self {
            session,
            range: range.clone(),
            cells: flags.cell().map(str::to_owned).into_iter().collect(),
            arrival: None,
            part: None,
            departed: Vec::new(),
            keys: KeyRange::from_wire(&range.0, &range.1),
        };
        let Some(name) = flags.tenant().filter(|_| flags.is_fleet() && flags.cell().is_none()) else {
            return Ok(vec![plain(session.clone())]);
        };
        let directory = Directory { client: flags.for_directory().client()? };
        let found = session.in_time(directory.whole_of(name).map(Ok)).await??;
        let (whole, record) = found.with_context(|| format!("the fleet has no tenant {name:?}"))?;
        ensure!(
            record.parts.iter().all(|part| part.stage != Stage::Splitting),
            "{whole} is being split; wait for that to finish, or run `daymark fleet settle`"
        );
        let mut stores = Vec::new();
        for (own, place) in record.places(&whole).filter(|(own, _)| name == whole || name == *own) {
            let cell = session.in_time(directory.cell(&place.cell).map(Ok)).await??;
            let cell = cell.with_context(|| format!("{own} is in no cell; see `daymark fleet status`"))?;
            let part = record.part(own);
            let cells: BTreeSet<_> = place.stays.iter().map(|stay| &stay.cell).chain([&place.cell]).collect();
            let arrival = place.stays.last().map(|stay| stay.until).or(part.map(|part| part.since));
            stores.push(Self {
                cells: cells.into_iter().cloned().collect(),
                arrival: arrival.filter(|secs| *secs > 0).map(Second),
                part: part.cloned(),
                departed: record.parts.iter().filter(|_| part.is_none()).map(|part| part.prefix.clone()).collect(),
                ..plain(session.in_cell(cell.record.endpoints, own)?)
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
