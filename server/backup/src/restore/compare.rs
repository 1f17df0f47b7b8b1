//! Compares a restored database with the fingerprint that `daymark backup run` has taken of the cluster. The summary in
//! a fingerprint comes from the cluster itself, not from the recorded events. So it also shows a fault of the backup.

use std::ops::ControlFlow;

use daymark_admin::{ErrorKind, Result, fail};
use daymark_api::mvccpb;
use daymark_client::history::{Fingerprint, Hash, digest};
use daymark_storage::mvcc::hash::KeyspaceHash;
use daymark_storage::mvcc::{KeyRange, KeyValue, Keyspace};

use crate::error::OfKind;
use crate::event::Compared;

/// The error for a restored state that differs in `what` from the one that the cluster had.
fn mismatch(revision: i64, what: &str) -> Result<()> {
    fail!(
        StateMismatch,
        "the restored revision {revision} differs from what the cluster had, in {what}. The files mix two histories, \
         or were changed: choose another state, or restore this one with --skip-hash-check"
    )
}

/// Compares `restored`, the state of `revision`, with those parts of `fingerprint` that describe this revision. Notes
/// them in `compared`, or fails with [`ErrorKind::StateMismatch`].
pub fn compare(restored: &Keyspace, revision: i64, fingerprint: &Fingerprint, compared: &mut Compared) -> Result<()> {
    let state = restored.read(0).of_kind(ErrorKind::Corrupt)?;
    if fingerprint.revision == revision {
        for sample in &fingerprint.samples {
            let found = state.get(&sample.key).of_kind(ErrorKind::Corrupt)?.map(to_wire);
            if !sample.matches(found.as_ref()) {
                return mismatch(revision, &format!("the key {}", sample.key.escape_ascii()));
            }
        }
        compared.samples = fingerprint.samples.len();
    }
    let Some(summary) = fingerprint.summary.filter(|summary| summary.revision == revision) else {
        compared.other_summary_revision = fingerprint.summary.map(|summary| summary.revision);
        return Ok(());
    };
    let (count, expected) = (state.count(&KeyRange::all()).of_kind(ErrorKind::Corrupt)?, summary.key_count);
    if count != expected {
        return mismatch(revision, &format!("the number of keys ({count} for {expected})"));
    }
    let found = match summary.hash {
        // The restore may have raised the revision, which is part of the hash.
        Some(Hash::Keyspace(_)) => restored
            .hash(0, &|| false)
            .of_kind(ErrorKind::Corrupt)?
            .map(|hash| Hash::Keyspace(KeyspaceHash { revision, ..hash }.to_u32())),
        Some(Hash::Sum(_)) => {
            let mut sum = 0_u64;
            state
                .for_each(&KeyRange::all(), &mut |key, pair| {
                    sum = sum.wrapping_add(digest(&to_wire(pair.to_pair(key))));
                    ControlFlow::Continue(())
                })
                .of_kind(ErrorKind::Corrupt)?;
            Some(Hash::Sum(sum))
        }
        _ => None,
    };
    if found != summary.hash {
        return mismatch(revision, "the hash of all keys");
    }
    compared.summary = Some(summary);
    Ok(())
}

fn to_wire(KeyValue { key, create_revision, mod_revision, version, lease, value }: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}
