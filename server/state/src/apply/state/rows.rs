//! Helpers that read and decode the rows of the replicated tables: leases, alarms, members, auth and bookmarks. These
//! rows are stored in the backend (the database) beside the keys of clients, but the rows have no history. Each table
//! has its own module, which reads the rows through [`Tables`]. So the same code works on the live [`Keyspace`] and on
//! [`PinnedTables`], a point-in-time view.

use std::ops::ControlFlow;

use daymark_storage::backend::{Family, VisitRow};
use daymark_storage::mvcc::{Keyspace, PinnedTables};
use daymark_storage::{Result, StorageError};

/// Read access to the rows of the replicated tables. It sees only changes that are committed to the backend.
pub trait Tables {
    /// Returns the value of the row `key` in the column family `meta`; `None` if there is no such row.
    fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Calls `visit` with the key and the value of each row in `start..end`, in key order, until `visit` breaks.
    fn scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()>;

    /// Like [`Tables::scan`], but passes the key and the value of each row through `decode` first. Fails if `decode`
    /// returns `None` for a row.
    fn visit_decoded<T>(
        &self,
        family: Family,
        [start, end]: [&[u8]; 2],
        decode: impl Fn(&[u8], &[u8]) -> Option<T>,
        visit: &mut dyn FnMut(T) -> ControlFlow<()>,
    ) -> Result<()> {
        let mut broken = None;
        self.scan(family, start, end, &mut |key, value| match decode(key, value) {
            Some(row) => visit(row),
            None => {
                broken = Some(undecodable(key));
                ControlFlow::Break(())
            }
        })?;
        broken.map_or(Ok(()), Err)
    }

    /// Like [`Tables::visit_decoded`], but returns all decoded rows of `range`.
    fn decoded<T>(
        &self,
        family: Family,
        range: [&[u8]; 2],
        decode: impl Fn(&[u8], &[u8]) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut rows = Vec::new();
        self.visit_decoded(family, range, decode, &mut |row| {
            rows.push(row);
            ControlFlow::Continue(())
        })?;
        Ok(rows)
    }
}

/// Returns the error which reports that the row `key` cannot be decoded.
pub fn undecodable(key: &[u8]) -> StorageError {
    StorageError::Invariant { what: format!("the table row \"{}\" cannot be decoded", key.escape_ascii()) }
}

impl Tables for Keyspace {
    fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.meta(key)
    }

    fn scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()> {
        self.table_scan(family, start, end, visit)
    }
}

impl Tables for PinnedTables<'_> {
    fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.meta(key)
    }

    fn scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()> {
        self.scan(family, start, end, visit)
    }
}
