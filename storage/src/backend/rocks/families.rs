//! The column families of a database: which ones a directory must have, and the handles of an open one.
//!
//! [`Family::Tenants`] is created only when it is first written. Earlier versions refuse a database with a family that
//! they do not know, so creating it any sooner would end the way back, and snapshots for older members.

use std::fs;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rocksdb::{BoundColumnFamily, DBWithThreadMode, MultiThreaded, Options};

use super::errors::explain;
use crate::backend::Family;
use crate::error::{Result, StorageError};

/// The kind of database that can get a family while it is open.
pub(super) type Db = DBWithThreadMode<MultiThreaded>;

/// The handle of a family.
pub(super) type Handle<'a> = Arc<BoundColumnFamily<'a>>;

/// An open database, with the handles of its families. The library would look each one up by name, under a lock.
pub(super) struct Database {
    /// Declared before `db`, so that they are dropped before it is closed.
    handles: [OnceLock<Handle<'static>>; Family::STORED.len()],
    db: Db,
}

impl Database {
    pub fn new(db: Db) -> Self {
        let database = Self { handles: Default::default(), db };
        Family::STORED.into_iter().for_each(|family| database.remember(family));
        database
    }

    /// Keeps the handle of `family`, if the database has that family.
    pub fn remember(&self, family: Family) {
        let Some(handle) = self.db.cf_handle(family.name()) else { return };
        // SAFETY: the lifetime only keeps a handle from outliving its database; the handle does not point into `Db`.
        // These handles are dropped first, and `handle` lends them for no longer than `self` lives.
        let handle = unsafe { std::mem::transmute::<Handle<'_>, Handle<'static>>(handle) };
        self.handles[family as usize].get_or_init(|| handle);
    }

    /// The handle of `family`; `None` if the database does not have it yet.
    pub fn handle(&self, family: Family) -> Option<&Handle<'_>> {
        self.handles[family as usize].get()
    }

    /// Drops every family with its memtables. Otherwise closing the database would write them to disk.
    pub fn drop_families(&mut self) {
        // RocksDB does not drop its default family.
        for family in Family::STORED.into_iter().filter(|family| *family != Family::Large) {
            if self.handles[family as usize].take().is_some()
                && let Err(error) = self.db.drop_cf(family.name())
            {
                tracing::debug!(%error, "a replaced state is closed like any other");
            }
        }
    }
}

impl std::ops::Deref for Database {
    type Target = Db;

    fn deref(&self) -> &Db {
        &self.db
    }
}

/// Checks the families before opening, and returns those to open. RocksDB creates an empty database if CURRENT is
/// missing, and an empty family if one is missing. Both would lose keys silently.
pub(super) fn check(dir: &Path) -> Result<&'static [Family]> {
    let format = |what: String| Err(StorageError::Format { path: dir.into(), what });
    let lost = |what: String| Err(StorageError::Lost { path: dir.into(), what });
    let list = fs::read_dir(dir).map_err(|source| StorageError::io("listing the directory", dir, source))?;
    let mut has_current = false;
    let mut has_tables = false;
    for entry in list {
        let entry = entry.map_err(|source| StorageError::io("listing the directory", dir, source))?;
        has_current |= entry.file_name() == "CURRENT";
        has_tables |= entry.path().extension().is_some_and(|extension| extension == "sst");
    }
    match (has_current, has_tables) {
        (false, false) => Ok(&Family::ALL),
        (false, true) => lost("the file CURRENT is missing; restore the member from its peers or a snapshot".into()),
        (true, _) => {
            let found = Db::list_cf(&Options::default(), dir).map_err(|error| explain(dir, error))?;
            let known = |name: &str| Family::STORED.iter().any(|family| family.name() == name);
            if let Some(unknown) = found.iter().find(|name| !known(name)) {
                return format(format!("it has a family {unknown}, which this version does not know"));
            }
            let has = |family: Family| found.iter().any(|name| name == family.name());
            match Family::ALL.into_iter().find(|family| !has(*family)) {
                // RocksDB creates one family after the other. Without tables, the creation was
                // interrupted before anything was written.
                Some(family) if has_tables => lost(format!("it has no family {}", family.name())),
                _ if has(Family::Tenants) => Ok(&Family::STORED),
                _ => Ok(&Family::ALL),
            }
        }
    }
}
