//! Compares a restored database with the fingerprint that `daymark backup run` has taken of the cluster. The summary in
//! a fingerprint comes from the cluster itself, not from the recorded events. So it also shows a fault of the backup.

use std::fmt;
use std::ops::ControlFlow;

use anyhow::ensure;
use daymark_api::mvccpb;
use daymark_client::history::{Fingerprint, Hash, Summary, digest};
use daymark_storage::mvcc::hash::KeyspaceHash;
use daymark_storage::mvcc::{KeyRange, KeyValue, Keyspace};

/// What a restored state was found to agree with.
#[derive(Copy, Clone, Debug, Default)]
pub struct Compared {
    /// The number of single keys.
    pub samples: usize,
    pub summary: Option<Summary>,
    /// The revision of a summary that the backup has near this state, if it has none of the state itself.
    pub other_summary_revision: Option<i64>,
}

/// A restored state is not the one that the cluster had.
#[derive(Debug)]
pub struct Mismatch {
    revision: i64,
    what: String,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the restored revision {} differs from what the cluster had, in {}. The files mix two histories, or were \
             changed: choose another state, or restore this one with --skip-hash-check",
            self.revision, self.what
        )
    }
}

/// Compares `restored`, the state of `revision`, with those parts of `fingerprint` that describe this revision. Notes
/// them in `compared`, or fails with a [`Mismatch`].
pub fn compare(
    restored: &Keyspace,
    revision: i64,
    fingerprint: &Fingerprint,
    compared: &mut Compared,
) -> anyhow::Result<()> {
    let (state, mismatch) = (restored.read(0)?, |what: String| Mismatch { revision, what });
    if fingerprint.revision == revision {
        for sample in &fingerprint.samples {
            let found = state.get(&sample.key)?.map(to_wire);
            ensure!(sample.matches(found.as_ref()), mismatch(format!("the key {}", sample.key.escape_ascii())));
        }
        compared.samples = fingerprint.samples.len();
    }
    let Some(summary) = fingerprint.summary.filter(|summary| summary.revision == revision) else {
        compared.other_summary_revision = fingerprint.summary.map(|summary| summary.revision);
        return Ok(());
    };
    let (count, expected) = (state.count(&KeyRange::all())?, summary.key_count);
    ensure!(count == expected, mismatch(format!("the number of keys ({count} for {expected})")));
    let found = match summary.hash {
        // The restore may have raised the revision, which is part of the hash.
        Some(Hash::Keyspace(_)) => {
            restored.hash(0, &|| false)?.map(|hash| Hash::Keyspace(KeyspaceHash { revision, ..hash }.to_u32()))
        }
        Some(Hash::Sum(_)) => {
            let mut sum = 0_u64;
            state.for_each(&KeyRange::all(), &mut |key, pair| {
                sum = sum.wrapping_add(digest(&to_wire(pair.to_pair(key))));
                ControlFlow::Continue(())
            })?;
            Some(Hash::Sum(sum))
        }
        _ => None,
    };
    ensure!(found == summary.hash, mismatch("the hash of all keys".to_owned()));
    compared.summary = Some(summary);
    Ok(())
}

fn to_wire(KeyValue { key, create_revision, mod_revision, version, lease, value }: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease }
}
