//! Reads and decodes rows of the lease, alarm, member, auth and bookmark tables, either the committed rows or those of
//! a pinned view.

use std::ops::ControlFlow;

use daymark_storage::backend::{Family, VisitRow};
use daymark_storage::mvcc::{Keyspace, PinnedTables};
use daymark_storage::{Result, StorageError};

/// A source of rows.
pub trait Tables {
    /// The value of a row in the family `meta`.
    fn meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Calls `visit` for each row from `start` up to `end`, in key order until it breaks.
    fn scan(&self, family: Family, start: &[u8], end: &[u8], visit: &mut VisitRow<'_>) -> Result<()>;

    /// Calls `visit` for each decoded row of a range, in key order until it breaks. A row that `decode` rejects is an
    /// error.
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

    /// All decoded rows of a range.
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

/// The error for a row that cannot be decoded.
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
