//! The queues of locks and elections. The services write their keys, so no client can say exactly what it asks for.
//! Instead these rules hold:
//!
//! - Only the first key of a queue holds it.
//! - A key goes with its lease or at its client's request. A waiter whose call has failed may also be withdrawn, but
//!   never the first of a queue.
//! - The fence is the create revision of a holder's key. The fences of the writes that holders make never go back.

use std::collections::BTreeMap;

use bytes::Bytes;
use daymark_storage::mvcc::{Event, EventKind, KeyValue};

use super::Truth;
use crate::journal::fail;
use crate::tally;

/// The prefix of the keys that holders write. Their values begin with the fence, in [`FENCE_DIGITS`] digits.
pub const FENCED: &str = "fenced/";
pub const FENCE_DIGITS: usize = 10;

/// A key with which a client joins a queue.
#[derive(Default)]
pub struct Candidate {
    pub queue: &'static str,
    pub lease: i64,
    /// A call has failed or was canceled.
    pub may_be_withdrawn: bool,
    /// Requests to give the lock up that may still be carried out.
    pub releases: u32,
}

pub type Candidates = BTreeMap<Bytes, Candidate>;

impl Truth {
    /// The first key of a queue at a revision.
    pub fn first_of(&self, queue: &str, revision: i64) -> Option<&KeyValue> {
        let all = self.all_at((&format!("{queue}/"), &format!("{queue}0")), revision);
        all.into_iter().min_by_key(|pair| pair.create_revision)
    }

    /// The revisions at which `key` was deleted.
    pub fn deletions(&self, key: &[u8]) -> impl Iterator<Item = i64> {
        let changes = self.keys.get(key).into_iter().flatten();
        changes.filter(|(_, pair)| pair.is_none()).map(|(revision, _)| *revision)
    }

    /// A client is told that it holds `queue` with the key that `key` was at `revision`. Returns its fence. The key
    /// must be the first now, or have been when it was deleted.
    pub fn note_holder(&self, what: &str, queue: &str, key: &Bytes, revision: i64) -> i64 {
        let Some(own) = self.at(key, revision) else { fail(format_args!("{what} and holds it without a key")) };
        let newest = self.deletions(key).find(|deleted| *deleted > revision).map_or(self.last(), |deleted| deleted - 1);
        let first = self.first_of(queue, newest).expect("its own key is there");
        if first.key != key {
            fail(format_args!("{what}, and {key:?} holds its lock while {first:?} does, at revision {newest}"));
        }
        own.create_revision
    }

    /// Whether the events of `revision` are a change of a candidate. Fails if that change is against the rules.
    pub(super) fn is_of_candidate(&mut self, revision: i64, events: &[Event]) -> bool {
        let [Event { kind, kv, .. }] = events else { return false };
        let Some(queue) = self.candidates.get(&kv.key).map(|candidate| candidate.queue) else { return false };
        let is_first = self.first_of(queue, revision - 1).is_some_and(|first| first.key == kv.key);
        let candidate = self.candidates.get_mut(&kv.key).expect("it was there");
        match kind {
            EventKind::Put if kv.lease == candidate.lease => {}
            EventKind::Put => fail(format_args!("{kv:?} does not have the lease of its candidate")),
            _ if candidate.may_be_withdrawn && !is_first => tally::count("locks", "waiters withdrawn"),
            _ if candidate.releases > 0 => candidate.releases -= 1,
            _ => fail(format_args!("{:?} loses its place at revision {revision}; first: {is_first}", kv.key)),
        }
        true
    }

    pub(super) fn check_fence(&self, revision: i64, written: &KeyValue) {
        if written.key.starts_with(FENCED.as_bytes())
            && let Some(previous) = self.at(&written.key, revision - 1)
            && previous.value[..FENCE_DIGITS] > written.value[..FENCE_DIGITS]
        {
            fail(format_args!("the fence goes back from {previous:?} to {written:?}"));
        }
    }
}
