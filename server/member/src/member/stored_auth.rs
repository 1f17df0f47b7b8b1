//! Reads from the files of a member whether its store needs a login, so that `daymark check` can say what the root
//! password will do. The member may be running: nothing is locked, copied or written.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use daymark_core::command::{self, Command};
use daymark_core::messages::contains_put;
use daymark_raft::BATCH_HEADER_BYTES;
use daymark_state::apply::state::auth::Auth;
use daymark_state::auth::authorize;
use daymark_storage::backend::mem::MemBackend;
use daymark_storage::backend::{Backend, Family, Span, for_each};
use daymark_storage::disk::RealDisk;
use daymark_storage::mvcc::Keyspace;
use daymark_storage::wal::{EntryKind, SalvagedLog};
use daymark_storage::{Result, snapshot};

use super::initial_auth::never_had_users;
use super::repair::sources;

/// What a root password finds in a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredAuth {
    /// Authentication is enabled.
    Enabled,
    /// The store never had keys, users or tenants, so the password will enable authentication.
    Unused,
    /// The store is in use without authentication, and stays so.
    Open,
}

/// The database lags behind the log, so the rest of the log is read, too. Of its commands only those about users are
/// applied, in memory. Any attempt to write a key or a tenant counts as a use.
pub fn read(data_dir: &Path, wal_dir: &Path) -> Result<StoredAuth> {
    let disk = RealDisk::new();
    let mut backend: Arc<dyn Backend> = MemBackend::new();
    if let Some(state) = snapshot::generations(&disk, &data_dir.join("member"))?.pop() {
        let stored = sources::open(&state)?;
        // A database that was never flushed has no format yet, which `Keyspace::open` would try to write.
        if has_rows(&*stored, Family::Meta)? {
            backend = stored;
        }
    }
    let has_tenants = has_rows(&*backend, Family::Tenants)?;
    let (keyspace, _) = Keyspace::open(backend)?;
    let mut is_used = has_tenants || keyspace.current_revision() > 1;
    let mut auth = Auth::open(&keyspace)?;
    let (_, mut discarded) = Keyspace::open(MemBackend::new())?;
    SalvagedLog::read(&disk, wal_dir)?.replay(keyspace.applied(), &mut |entry| {
        if entry.kind != EntryKind::Commands {
            return Ok(());
        }
        for (caller, command) in command::commands(entry.payload.slice(BATCH_HEADER_BYTES..)).flatten() {
            let is_allowed = authorize::command(auth.table(), caller.as_ref(), &command).is_ok();
            match command {
                Command::Put(_) | Command::Tenants(_) => is_used = true,
                Command::Txn(txn) => is_used |= contains_put(&txn),
                Command::Auth(change) if is_allowed => {
                    // A refused command changes nothing.
                    let _ = auth.apply(&mut discarded, change, entry.id.index, &mut Vec::new());
                }
                _ => {}
            }
        }
        Ok(())
    })?;
    Ok(match auth.table() {
        table if table.is_enabled() => StoredAuth::Enabled,
        table if never_had_users(table) && !is_used => StoredAuth::Unused,
        _ => StoredAuth::Open,
    })
}

fn has_rows(backend: &dyn Backend, family: Family) -> Result<bool> {
    let mut found = false;
    for_each(backend, family, Span::ALL, &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    Ok(found)
}
