//! The queue through which the writer of the keyspace reports created and deleted keys to the key count index. (The
//! index stores the number of keys in each of many intervals, so a count need not read every key of its range.) The
//! writer collects the changes of a write batch in [`KeyChanges`], and pushes them to the [`ChangeFeed`] once the batch
//! is committed.
//!
//! The queue is bounded, and the writer never waits. Changes that do not fit are dropped, and the index reads them from
//! the history on disk instead.

use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use crossbeam_queue::SegQueue;

use crate::mvcc::range::KeyRange;

/// Maximum size of the queue: more than a second of new keys under full load. The deletion of a
/// whole store does not fit.
const FEED_BYTES_MAX: usize = 4 << 20;

/// A list of created and deleted keys, in the order of their revisions. Updates of existing keys are not listed.
#[derive(Default)]
pub(in crate::mvcc) struct KeyChanges {
    /// The keys, one after the other.
    keys: Vec<u8>,
    changes: Vec<KeyChange>,
}

#[derive(Copy, Clone)]
struct KeyChange {
    revision: i64,
    key_end: usize,
    /// 1 for a created key, -1 for a deleted one.
    change: i64,
}

impl KeyChanges {
    /// Records that `key` was created (`change` is 1) or deleted (-1) at `revision`.
    pub fn note(&mut self, revision: i64, key: &[u8], change: i64) {
        self.keys.extend_from_slice(key);
        self.changes.push(KeyChange { revision, key_end: self.keys.len(), change });
    }

    /// Keeps only the first `len` changes.
    pub fn truncate(&mut self, len: usize) {
        self.changes.truncate(len);
        self.keys.truncate(self.changes.last().map_or(0, |last| last.key_end));
    }

    /// Returns the number of keys created in `range` minus the number deleted, up to and including `revision`.
    pub fn sum(&self, range: &KeyRange, revision: i64) -> i64 {
        let changes = self.iter().take_while(|(at, ..)| *at <= revision);
        changes.filter(|(_, key, _)| range.contains(key)).map(|(.., change)| change).sum()
    }

    /// Yields each change: its revision, its key, and 1 for a created key or -1 for a deleted one.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &[u8], i64)> {
        let mut start = 0;
        self.changes.iter().map(move |change| {
            let key = &self.keys[start..change.key_end];
            start = change.key_end;
            (change.revision, key, change.change)
        })
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Returns the memory that the changes take, in bytes.
    pub fn byte_len(&self) -> usize {
        self.keys.len() + size_of_val(&self.changes[..])
    }
}

/// One item of the queue: the keys that one committed write batch has created and deleted.
pub(super) struct PublishedChanges {
    /// The last revision of the previous batch that created or deleted keys. If the index has not reached this
    /// revision, the changes of an earlier batch were dropped.
    pub after: i64,
    /// The last revision of the batch.
    pub last: i64,
    pub changes: KeyChanges,
    /// The number of created keys minus the number of deleted keys.
    pub growth: i64,
}

/// The queue between the writer and the key count index.
///
/// Invariant: the changes of every committed write batch have been queued or dropped, and none of them has a revision
/// above `last`.
#[derive(Default)]
pub(in crate::mvcc) struct ChangeFeed {
    batches: SegQueue<PublishedChanges>,
    bytes: AtomicUsize,
    /// Last revision of the newest write batch that created or deleted keys.
    last: AtomicI64,
}

impl ChangeFeed {
    /// Sets the revision at which the keyspace was opened. Must be called before the first push.
    pub fn begin(&self, revision: i64) {
        self.last.store(revision, Ordering::Release);
    }

    /// Queues the changes in `noted`, or drops them if the queue is full, and empties `noted`. `last` is the newest
    /// revision of their write batch. The writer calls this after the batch is in the database, and before readers can
    /// see the revisions of the batch.
    pub fn push(&self, last: i64, noted: &mut KeyChanges) {
        if noted.changes.is_empty() {
            return;
        }
        let (bytes, after) = (noted.byte_len(), self.last.load(Ordering::Relaxed));
        if self.bytes.load(Ordering::Relaxed) + bytes <= FEED_BYTES_MAX {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            // Copied, so that the writer keeps its buffers.
            let changes = KeyChanges { keys: noted.keys.clone(), changes: noted.changes.clone() };
            let growth = changes.changes.iter().map(|change| change.change).sum();
            self.batches.push(PublishedChanges { after, last, changes, growth });
        }
        // This comes after the push, so that a thread that sees the new revision finds the batch,
        // or knows that it was dropped.
        self.last.store(last, Ordering::Release);
        noted.truncate(0);
        // The next batch is probably like this one.
        let kept_bytes = (2 * bytes).min(FEED_BYTES_MAX / 16);
        noted.keys.shrink_to(kept_bytes);
        noted.changes.shrink_to(kept_bytes / size_of::<KeyChange>());
    }

    /// Returns the last revision of the newest write batch that created or deleted keys, whether its changes were
    /// queued or dropped.
    pub fn last(&self) -> i64 {
        self.last.load(Ordering::Acquire)
    }

    /// Removes and returns the oldest queued batch; `None` if the queue is empty.
    pub(super) fn pop(&self) -> Option<PublishedChanges> {
        let batch = self.batches.pop()?;
        self.bytes.fetch_sub(batch.changes.byte_len(), Ordering::Relaxed);
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_changes_are_not_published() {
        let (feed, mut noted) = (ChangeFeed::default(), KeyChanges::default());
        feed.begin(5);
        noted.note(6, b"a", 1);
        let len = noted.len();
        noted.note(7, b"b", 1);
        noted.truncate(len);
        noted.note(7, b"", -1);
        feed.push(8, &mut noted);
        feed.push(9, &mut noted);
        assert_eq!(feed.last(), 8, "nothing came or went in the second");
        let batch = feed.pop().unwrap();
        assert_eq!((batch.after, batch.last), (5, 8));
        assert_eq!(batch.changes.iter().collect::<Vec<_>>(), [(6, &b"a"[..], 1), (7, &b""[..], -1)]);
        assert!(feed.pop().is_none());
    }

    #[test]
    fn changes_that_do_not_fit_leave_a_gap() {
        let (feed, mut noted) = (ChangeFeed::default(), KeyChanges::default());
        let key = vec![b'k'; FEED_BYTES_MAX / 2];
        for revision in 1..4 {
            noted.note(revision, &key, 1);
            feed.push(revision, &mut noted);
        }
        assert_eq!(feed.last(), 3);
        let first = feed.pop().unwrap();
        assert_eq!((first.after, first.last), (0, 1));
        noted.note(4, b"k", 1);
        let len = noted.len();
        (0..2).for_each(|_| noted.note(5, &key, 1));
        noted.truncate(len);
        feed.push(5, &mut noted);
        let next = feed.pop().unwrap();
        assert_eq!((next.after, next.last, next.changes.len()), (3, 5, 1), "what came between was left out");
        (0..2).for_each(|_| noted.note(6, &key, -1));
        feed.push(6, &mut noted);
        assert!(feed.pop().is_none() && feed.last() == 6, "one that is too large by itself");
    }
}
