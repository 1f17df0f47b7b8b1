//! [`Directory`], which reads and changes the [`records`](crate::records) of a fleet. Each change is one transaction
//! that compares what was read, so commands may run side by side. The directory makes names unique; it decides nothing
//! about who owns a key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use daymark_api::mvccpb::KeyValue;
use daymark_client::kv::{DeleteOptions, GetOptions, PutOptions};
use daymark_client::txn::{Compare, Is, Op, Txn};
use daymark_client::{Client, ClientError, KeyRange};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::records::{CELLS, CLIENTS, Cell, PARTS, TENANTS, Tenant};

/// Records in one response: about a megabyte.
const PAGE_KEYS: i64 = 5_000;

/// Why the directory was not read or changed.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("the fleet directory")]
    Call(#[from] ClientError),
    #[error("the fleet directory has a damaged record at {0}")]
    Damaged(String),
    /// Another record stands in the way. Contains the reason.
    #[error("{0}")]
    Refused(String),
}

type Result<T> = std::result::Result<T, DirectoryError>;

/// A record, and the revision of its last change.
#[derive(Clone, Debug)]
pub struct Stored<T> {
    pub record: T,
    pub revision: i64,
}

/// All cells and tenants at one revision.
#[derive(Debug, Default)]
pub struct Contents {
    pub cluster_id: u64,
    pub revision: i64,
    pub cells: BTreeMap<String, Cell>,
    pub tenants: BTreeMap<String, Stored<Tenant>>,
    /// The keys whose values are no records. One of them must not stop a whole fleet.
    pub damaged: Vec<String>,
}

/// The client of a fleet directory.
#[derive(Clone, Debug)]
pub struct Directory {
    pub client: Client,
}

/// Decodes the value of `pair`.
pub(crate) fn decode<T: DeserializeOwned>(pair: &KeyValue) -> Result<Stored<T>> {
    let damaged = |_| DirectoryError::Damaged(pair.key.escape_ascii().to_string());
    Ok(Stored { record: serde_json::from_slice(&pair.value).map_err(damaged)?, revision: pair.mod_revision })
}

/// What follows `prefix` in `key`.
pub(crate) fn name_in<'a>(key: &'a [u8], prefix: &str) -> Option<&'a str> {
    std::str::from_utf8(key.strip_prefix(prefix.as_bytes())?).ok()
}

fn key(prefix: &str, name: &str) -> Bytes {
    format!("{prefix}{name}").into()
}

fn put(key: Bytes, record: &impl Serialize) -> Op {
    Op::put(key, serde_json::to_vec(record).expect("records have only texts and numbers"), PutOptions::default())
}

fn delete(key: Bytes) -> Op {
    Op::delete(KeyRange::Key(key), DeleteOptions::default())
}

/// Holds if `key` is as it was read. The revision of a missing key is 0.
fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare::mod_revision(KeyRange::Key(key), Is::Equal, revision)
}

/// The names that a tenant holds beside its own, each with the prefix of its key.
fn claims(tenant: Option<&Tenant>) -> BTreeSet<(&'static str, &str)> {
    let clients = tenant.iter().flat_map(|it| &it.client_names).map(|name| (CLIENTS, name.as_str()));
    clients.chain(tenant.iter().flat_map(|it| &it.parts).map(|part| (PARTS, part.name.as_str()))).collect()
}

fn cells(tenant: Option<&Tenant>) -> BTreeSet<&String> {
    tenant.iter().flat_map(|it| it.places("")).flat_map(|(_, place)| place.cells()).collect()
}

impl Directory {
    /// Reads everything. With `serializable`, a member answers also without a quorum.
    pub async fn read(&self, serializable: bool) -> Result<Contents> {
        let mut contents = Contents::default();
        for prefix in [CELLS, TENANTS] {
            let (mut start, end) = KeyRange::prefix(prefix).into_wire();
            loop {
                let options =
                    GetOptions { limit: PAGE_KEYS, revision: contents.revision, serializable, ..Default::default() };
                let page = self.client.kv().get_with(KeyRange::Between(start, end.clone()), options).await?;
                if let Some(header) = page.header.filter(|_| contents.revision == 0) {
                    (contents.cluster_id, contents.revision) = (header.cluster_id, header.revision);
                }
                page.kvs.iter().for_each(|pair| contents.add(pair));
                let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
                start = [&last.key[..], &[0]].concat().into();
            }
        }
        Ok(contents)
    }

    async fn pair(&self, key: Bytes) -> Result<Option<KeyValue>> {
        Ok(self.client.kv().get(KeyRange::Key(key)).await?.kvs.pop())
    }

    /// The cell with this name.
    pub async fn cell(&self, name: &str) -> Result<Option<Stored<Cell>>> {
        self.pair(key(CELLS, name)).await?.as_ref().map(decode).transpose()
    }

    /// All cells, by name.
    pub async fn cells(&self) -> Result<BTreeMap<String, Cell>> {
        let mut contents = Contents::default();
        self.client.kv().get(KeyRange::prefix(CELLS)).await?.kvs.iter().for_each(|pair| contents.add(pair));
        contents.damaged.pop().map_or(Ok(contents.cells), |key| Err(DirectoryError::Damaged(key)))
    }

    /// The tenant with this name.
    pub async fn tenant(&self, name: &str) -> Result<Option<Stored<Tenant>>> {
        self.pair(key(TENANTS, name)).await?.as_ref().map(decode).transpose()
    }

    /// The name of the tenant that holds `name`, which is one of [`CLIENTS`] or of [`PARTS`].
    pub async fn holder(&self, prefix: &str, name: &str) -> Result<Option<String>> {
        Ok(self.pair(key(prefix, name)).await?.map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
    }

    /// The tenant that has this name, or a part with this name, and its own name.
    pub async fn whole_of(&self, name: &str) -> Result<Option<(String, Tenant)>> {
        if let Some(found) = self.tenant(name).await? {
            return Ok(Some((name.to_owned(), found.record)));
        }
        let Some(whole) = self.holder(PARTS, name).await? else { return Ok(None) };
        Ok(self.tenant(&whole).await?.map(|found| (whole, found.record)))
    }

    /// Stores the cell `name`, if its record still has `revision`. Returns whether it had.
    pub async fn put_cell(&self, name: &str, cell: &Cell, revision: i64) -> Result<bool> {
        let txn = Txn::new().when([unchanged(key(CELLS, name), revision)]).then([put(key(CELLS, name), cell)]);
        Ok(self.client.kv().txn(txn).await?.succeeded)
    }

    /// Deletes the cell `name`, unless a tenant has changed after `revision`. Returns whether it has.
    pub async fn delete_cell(&self, name: &str, revision: i64) -> Result<bool> {
        let as_read = Compare::mod_revision(KeyRange::prefix(TENANTS), Is::Less, revision + 1);
        Ok(self.client.kv().txn(Txn::new().when([as_read]).then([delete(key(CELLS, name))])).await?.succeeded)
    }

    /// Lets `change` edit the record of the tenant `name`, which is `None` if there is none, and stores the result. If
    /// somebody else changes the record meanwhile, `change` runs again. Returns the record as it is then.
    pub async fn update<E: From<DirectoryError>>(
        &self,
        name: &str,
        mut change: impl FnMut(&mut Option<Tenant>) -> std::result::Result<(), E>,
    ) -> std::result::Result<Option<Tenant>, E> {
        loop {
            let (old, revision) = self.tenant(name).await?.map_or((None, 0), |it| (Some(it.record), it.revision));
            let mut new = old.clone();
            change(&mut new)?;
            if new == old || self.replace(name, revision, old.as_ref(), new.as_ref()).await? {
                return Ok(new);
            }
        }
    }

    /// Replaces the record `old` of the tenant `name`. Returns false if it no longer has `revision`.
    pub async fn replace(&self, name: &str, revision: i64, old: Option<&Tenant>, new: Option<&Tenant>) -> Result<bool> {
        let (before, after, own) = (claims(old), claims(new), key(TENANTS, name));
        // Tenants and parts share their names, because a part is a tenant in its cell.
        let mut free: Vec<_> = after.difference(&before).copied().collect();
        free.extend(free.clone().into_iter().filter(|(prefix, _)| *prefix == PARTS).map(|(_, part)| (TENANTS, part)));
        free.extend(old.is_none().then_some((PARTS, name)));
        let needed = &cells(new) - &cells(old);
        let exists = |cell: &&String| Compare::version(KeyRange::Key(key(CELLS, cell)), Is::Greater, 0);
        let claim = |(prefix, held): &(&str, &str)| Op::put(key(prefix, held), name.to_owned(), PutOptions::default());
        let txn = Txn::new()
            .when([unchanged(own.clone(), revision)])
            .when(free.iter().map(|(prefix, held)| Compare::missing(key(prefix, held))))
            .when(needed.iter().map(exists))
            .then([new.map_or_else(|| delete(own.clone()), |new| put(own.clone(), new))])
            .then(after.difference(&before).map(claim))
            .then(before.difference(&after).map(|(prefix, held)| delete(key(prefix, held))));
        if self.client.kv().txn(txn).await?.succeeded {
            return Ok(true);
        }
        for (prefix, held) in free {
            let reason = match (prefix, self.holder(prefix, held).await?) {
                (TENANTS, Some(_)) => format!("the fleet has a tenant {held} already"),
                (_, Some(holder)) if holder == name && held != name => continue,
                (CLIENTS, Some(holder)) => format!("the client name {held:?} leads to the tenant {holder}"),
                (_, Some(holder)) => format!("{held} is the name of a part of the tenant {holder}"),
                (_, None) => continue,
            };
            return Err(DirectoryError::Refused(reason));
        }
        for cell in needed {
            if self.cell(cell).await?.is_none() {
                return Err(DirectoryError::Refused(format!("the fleet has no cell {cell}")));
            }
        }
        match self.tenant(name).await?.map_or(0, |found| found.revision) == revision && old.is_some() {
            true => Err(DirectoryError::Refused(format!("a name of {name} was taken just now: try again"))),
            false => Ok(false),
        }
    }
}

impl Contents {
    fn add(&mut self, pair: &KeyValue) {
        let added = match (name_in(&pair.key, CELLS), name_in(&pair.key, TENANTS)) {
            (Some(name), _) => decode(pair).map(|cell| drop(self.cells.insert(name.to_owned(), cell.record))),
            (_, Some(name)) => decode(pair).map(|tenant| drop(self.tenants.insert(name.to_owned(), tenant))),
            (None, None) => Ok(()),
        };
        self.damaged.extend(added.err().map(|_| pair.key.escape_ascii().to_string()));
    }
}
