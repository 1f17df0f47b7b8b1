//! Imports the tenants of a snapshot that Daymark has saved. The file has their rows in one bucket, as a member stores
//! them. etcd and etcdutl keep that bucket, so it may also be in a data directory of etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use daymark_api::daymark::v1::Tenant;
use daymark_state::apply::state::directory;
use daymark_storage::backend::scope::{self, DIRECTORY, Scope};
use daymark_storage::backend::{Backend, Family, WriteBatch};
use daymark_storage::mvcc::{self, Keyspace, layout};

use crate::{Error, EtcdFile, Numbering, Result};

/// Rows are written in batches of this size.
pub const BATCH_BYTES: usize = 4 << 20;
/// The prefix of all rows of bookmarks, see `docs/formats/tables.md`.
const BOOKMARK_PREFIX: &[u8] = b"bookmark/";

/// Writes all tenants of `file`, which is the database in a data directory of etcd.
pub fn import_from_data_directory(file: &EtcdFile, backend: &Arc<dyn Backend>) -> Result<()> {
    if !has_directory(file)? {
        return Ok(());
    }
    let tenants = file.tenants()?;
    // etcdutl keeps the tenants of a snapshot, but raises only the revision outside them, with an empty key.
    let mut numbering = Numbering::Keep;
    if !tenants.is_empty() {
        let mut previous = 1;
        file.changes(|change| {
            let step = change.at.main - std::mem::replace(&mut previous, change.at.main);
            numbering = if change.kv.key.is_empty() && step > 0 { Numbering::RaiseBy(step) } else { Numbering::Keep };
            Ok::<_, Error>(())
        })?;
    }
    copy_rows(file, &**backend, &tenants.iter().map(|tenant| tenant.id).collect(), &drop)?;
    tenants.iter().try_for_each(|tenant| renumber(backend, tenant.id, numbering))?;
    restore_directory(file, &**backend, &tenants, &[], numbering.bump(0), &BTreeMap::new(), None).map(drop)
}

/// Whether `file` has a directory of tenants, which may be empty by now.
pub fn has_directory(file: &EtcdFile) -> Result<bool> {
    let mut has_rows = false;
    file.tenant_rows(|_, _| {
        has_rows = true;
        Ok::<_, Error>(ControlFlow::Break(()))
    })?;
    Ok(has_rows)
}

/// Writes the rows that `file` has for `ids`, and passes the size of each to `count`. As outside the tenants, bookmarks
/// are left out: their consumers may have seen later events.
pub fn copy_rows(file: &EtcdFile, backend: &dyn Backend, ids: &BTreeSet<u64>, count: &dyn Fn(u64)) -> Result<()> {
    let (mut batch, mut found) = (WriteBatch::default(), BTreeSet::from([DIRECTORY]));
    file.tenant_rows(|row, value| {
        let Some((id, family, key)) = scope::split(row) else { damaged!("{row:02x?} is no row of a tenant") };
        if ids.last().is_none_or(|last| id > *last) {
            return Ok(ControlFlow::Break(()));
        }
        if ids.contains(&id) && !(family == Family::Meta && key.starts_with(BOOKMARK_PREFIX)) {
            found.insert(id);
            batch.put(Family::Tenants, row, value);
            count((row.len() + value.len()) as u64);
        }
        if batch.byte_len() >= BATCH_BYTES {
            backend.write(&mut batch)?;
        }
        Ok::<_, Error>(ControlFlow::Continue(()))
    })?;
    require!(ids.is_subset(&found), "the snapshot names a tenant, but has no data for it");
    if batch.is_empty() { Ok(()) } else { Ok(backend.write(&mut batch)?) }
}

/// Raises the revision of a tenant that was copied.
pub fn renumber(backend: &Arc<dyn Backend>, id: u64, numbering: Numbering) -> Result<()> {
    let revision = Keyspace::open(Scope::new(backend.clone(), id))?.0.current_revision();
    Ok(mvcc::tenants::bump(backend.clone(), id, numbering.bump(revision))?)
}

/// Copies the directory of `file`, passes the other arguments to [`directory::restore`], and makes all rows durable.
/// Returns the result of that function.
pub fn restore_directory(
    file: &EtcdFile,
    backend: &dyn Backend,
    tenants: &[Tenant],
    absent: &[Tenant],
    bump: i64,
    used: &BTreeMap<String, i64>,
    listed: Option<directory::Listed<'_>>,
) -> Result<Vec<(String, String)>> {
    copy_rows(file, backend, &BTreeSet::from([DIRECTORY]), &drop)?;
    let guessed = directory::restore(backend, tenants, absent, bump, used, listed)?;
    let mut batch = WriteBatch::default();
    batch.put(Family::Meta, layout::FORMAT_KEY, &layout::FORMAT_FENCES.to_le_bytes());
    backend.write(&mut batch)?;
    backend.flush()?;
    Ok(guessed)
}
