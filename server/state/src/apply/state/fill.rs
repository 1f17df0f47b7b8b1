//! Applies one part of the data of a tenant that is being filled. An empty tenant, a restore, a move and a branch all
//! begin this way. The parts are inside the commands, so every member builds the same rows, and a crash or a Raft
//! snapshot between two parts needs nothing special.

use std::sync::Arc;

use daymark_api::daymark::v1;
use daymark_core::error::Error;
use daymark_storage::StorageError;
use daymark_storage::backend::{Backend, WriteBatch};
use daymark_storage::mvcc::Revision;
use daymark_storage::mvcc::import::{Import, Imported};
use prost::Message;

use super::auth::{self, StoredAuth};
use super::{Failure, Outcome, lease};
use crate::auth::table::AuthTable;

/// Adds `part` to the tenant whose earlier parts are in `scope`. The caller suspends or completes the result.
pub(super) fn import(scope: Arc<dyn Backend>, part: &v1::FillTenantRequest) -> Outcome<Import> {
    let mut import = Import::resume(scope.clone())?;
    let changes =
        part.compacted.iter().map(|change| (change, true)).chain(part.changes.iter().zip(std::iter::repeat(false)));
    for (change, is_compacted) in changes {
        let kv = change.kv.as_ref().ok_or_else(|| Error::TenantInvalid("a change has no key".into()))?;
        let at = Revision { main: kv.mod_revision, sub: change.sub };
        let (create_revision, version, lease) = (kv.create_revision, kv.version, kv.lease);
        let put = Imported::Put { value: &kv.value, create_revision, version, lease };
        let change = if change.deleted { Imported::Delete } else { put };
        let added = match is_compacted {
            true => import.compacted_change(at, &kv.key, change),
            false => import.change(at, &kv.key, change),
        };
        added.map_err(refusal)?;
    }
    lease::import_staged(&mut import, &*scope, &part.leases)?;
    let auth = StoredAuth {
        is_enabled: part.auth_enabled,
        revision: part.auth_revision.max(AuthTable::default().revision()),
        users: part.users.iter().map(|user| (user.name.to_vec(), user.encode_to_vec())).collect(),
        roles: part.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect(),
    };
    auth::import(&mut import, &auth)?;
    if part.finish {
        lease::detach_orphans(&mut import, &*scope)?;
        let (revision, bump) = (import.position().0, part.bump_revision);
        if revision.saturating_add(bump) == i64::MAX {
            return Err(Error::TenantInvalid(format!("revision {revision} cannot be raised by {bump}")).into());
        }
    }
    Ok(import)
}

/// The last rows of a tenant. Its revision is raised by `bump`, and further if that does not leave all revisions below
/// `first_revision` compacted.
pub(super) fn complete(import: Import, bump: i64, first_revision: Option<i64>) -> Outcome<WriteBatch> {
    let (revision, compact_revision) = import.position();
    let compact_revision = if bump > 0 { revision + bump } else { compact_revision };
    let needed = first_revision.filter(|first| compact_revision < *first && revision < i64::MAX - 1);
    Ok(import.complete(needed.map_or(bump, |first| (first - revision).max(1)))?)
}

/// An import reports data that cannot be as a wrong format. That is the client's mistake, and must not stop the member.
fn refusal(error: StorageError) -> Failure {
    match error {
        StorageError::Format { what, .. } => Error::TenantInvalid(what).into(),
        error => error.into(),
    }
}
