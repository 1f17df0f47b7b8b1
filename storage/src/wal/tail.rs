//! The in-memory part of the write-ahead log. [`Tail`] records where each raft entry is on disk, and caches the newest
//! entries, so that reads rarely need a file. Despite its name, a `Tail` covers the whole log. It does no I/O. Recovery
//! fills it when the log is opened. `Wal`, the log's public interface, updates it with each append, truncation and
//! release. The `WalWorker` writes the entries to disk and then records their positions here.
//!
//! To *release* entries is to purge them from the front of the log. The remaining entries are *live*. A *position* is a
//! byte offset into the whole log, as if all its files were one.

use std::collections::VecDeque;

use crate::{LogId, Result};

use super::frame::frame_bytes;
use super::{LogEntry, invariant};

/// Marks a slot whose entry is not on disk yet. The other bits are the serial number of the entry.
const QUEUED: u64 = 1 << 63;

/// Where a live entry is stored.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum EntryLocation {
    /// The entry waits to be written, and is only in memory.
    Queued,
    /// The entry has been written at this position.
    At(u64),
}

/// The term and the position of every live entry, and a cache of the newest entries.
///
/// Invariants: the newest released entry precedes all live entries; live indexes are consecutive and end with `last`;
/// terms never decrease; the cache is a suffix of the live entries and includes every entry that is not on disk yet.
#[derive(Debug)]
pub struct Tail {
    released: Option<LogId>,
    last: Option<LogId>,
    /// Index of the entry in the first slot.
    first: u64,
    /// For each live entry its position on disk, or `QUEUED` and a serial number. 8 bytes per entry.
    slots: VecDeque<u64>,
    /// For each run of entries with the same term its first index and the term.
    terms: VecDeque<(u64, u64)>,
    /// The newest entries, which are in memory.
    entries: VecDeque<LogEntry>,
    entry_bytes: u64,
    entry_bytes_max: u64,
    next_serial: u64,
}

impl Tail {
    /// Creates the tail of an empty log. It will cache about `entry_bytes_max` bytes of entries.
    pub fn new(entry_bytes_max: u64) -> Self {
        Self {
            released: None,
            last: None,
            first: 0,
            slots: VecDeque::new(),
            terms: VecDeque::new(),
            entries: VecDeque::new(),
            entry_bytes: 0,
            entry_bytes_max,
            next_serial: 0,
        }
    }

    /// Sets the starting point of the log: the next appended entry follows `last`. `None` means that no entry precedes
    /// it. Recovery calls this before it reads the oldest remaining log file. Panics if there are live entries.
    pub fn begin_after(&mut self, last: Option<LogId>) {
        assert!(self.slots.is_empty(), "only an empty log can begin");
        self.last = last;
    }

    /// Returns the newest entry, or the newest released one if no entry is live. `None` for an empty log.
    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// The newest released entry.
    pub fn released(&self) -> Option<LogId> {
        self.released
    }

    /// Index of the oldest live entry, if there is one.
    pub fn first_index(&self) -> Option<u64> {
        (!self.slots.is_empty()).then_some(self.first)
    }

    /// One past the newest live index.
    fn next_index(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    /// Log id of the entry with that index, if it is live or the newest released one.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        if let Some(released) = self.released.filter(|released| released.index == index) {
            return Some(released);
        }
        if self.slots.is_empty() || index < self.first || index >= self.next_index() {
            return None;
        }
        let run = self.terms.partition_point(|(first, _)| *first <= index);
        Some(LogId { term: self.terms[run - 1].1, index })
    }

    /// Checks that the entry `next` may follow `last`. The index of `next` must be greater by one, and its term must
    /// not be lower.
    pub fn check_next(last: Option<LogId>, next: LogId) -> Result<()> {
        match last {
            Some(last) if next.index != last.index + 1 || next.term < last.term => {
                Err(invariant(format!("entry {next} cannot follow {last}")))
            }
            _ => Ok(()),
        }
    }

    /// Appends an entry that is not on disk yet and has passed [`check_next`](Self::check_next). Returns a serial
    /// number for [`place`](Self::place). The number distinguishes this entry from one that replaces it after a
    /// truncation.
    pub fn push_queued(&mut self, entry: LogEntry) -> u64 {
        let serial = self.next_serial;
        self.next_serial += 1;
        self.push_slot(entry.id, QUEUED | serial);
        self.entry_bytes += entry_cost(&entry);
        self.entries.push_back(entry);
        serial
    }

    /// Appends an entry that recovery has found on disk at `position`. The entry itself is not cached.
    pub fn push_placed(&mut self, id: LogId, position: u64) {
        debug_assert!(self.entries.is_empty());
        self.push_slot(id, position);
    }

    fn push_slot(&mut self, id: LogId, slot: u64) {
        if self.slots.is_empty() {
            self.first = id.index;
            self.terms.clear();
        }
        if self.terms.back().is_none_or(|(_, term)| *term != id.term) {
            self.terms.push_back((id.index, id.term));
        }
        self.slots.push_back(slot);
        self.last = Some(id);
    }

    /// Records that the queued entry `index` has been written at `position`. `serial` comes from
    /// [`push_queued`](Self::push_queued). Does nothing if the entry was truncated or released meanwhile.
    pub fn place(&mut self, index: u64, serial: u64, position: u64) {
        let Some(at) = index.checked_sub(self.first) else { return };
        if let Some(slot) = self.slots.get_mut(at as usize).filter(|slot| **slot == QUEUED | serial) {
            *slot = position;
        }
    }

    /// Drops the oldest entries from the cache until its size is at most `entry_bytes_max`. Keeps the entries that are
    /// not on disk yet.
    pub fn evict(&mut self) {
        while self.entry_bytes > self.entry_bytes_max {
            let oldest = self.slots.len() - self.entries.len();
            if self.slots.get(oldest).is_none_or(|slot| slot & QUEUED != 0) {
                return;
            }
            self.drop_oldest_entry();
        }
    }

    /// Drops the entries up to `index` from the cache. Keeps those that are not on disk yet.
    pub fn evict_up_to(&mut self, index: u64) {
        loop {
            let oldest = self.slots.len() - self.entries.len();
            let is_wanted = |entry: &LogEntry| entry.id.index > index;
            if self.entries.front().is_none_or(is_wanted) || self.slots[oldest] & QUEUED != 0 {
                return;
            }
            self.drop_oldest_entry();
        }
    }

    fn drop_oldest_entry(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.entry_bytes -= entry_cost(&entry);
        }
    }

    /// Checks that the log may be truncated after `last_kept`, which must be a live entry or the newest released one.
    /// `None` removes all entries, which is allowed only if none has been released.
    pub fn check_truncate(&self, last_kept: Option<LogId>) -> Result<()> {
        let known = match last_kept {
            Some(kept) => self.log_id(kept.index) == Some(kept),
            None => self.released.is_none(),
        };
        if known {
            return Ok(());
        }
        let kept = last_kept.map_or("nothing".to_string(), |kept| kept.to_string());
        Err(invariant(format!("cannot truncate the log after {kept}: not in the log, or released")))
    }

    /// As [`Tail::check_truncate`], for a truncation that recovery has read. That may also keep an entry from before
    /// the oldest remaining file. Such an entry was released later, which [`Tail::check_start`] confirms.
    pub fn allows_recovered_truncate(&self, last_kept: Option<LogId>) -> bool {
        let is_in_removed_file = |kept: LogId| {
            self.log_id(kept.index).is_none()
                && self.last.is_some_and(|last| kept.index <= last.index)
                && self.released.is_none_or(|released| released.index < kept.index)
        };
        self.check_truncate(last_kept).is_ok() || last_kept.is_some_and(is_in_removed_file)
    }

    /// Removes the entries after `last_kept`, or all entries for `None`.
    pub fn truncate_after(&mut self, last_kept: Option<LogId>) {
        let keep = last_kept.map_or(0, |kept| (kept.index + 1).saturating_sub(self.first)) as usize;
        while self.slots.len() > keep {
            self.slots.pop_back();
            if let Some(entry) = self.entries.pop_back() {
                self.entry_bytes -= entry_cost(&entry);
            }
        }
        let next = self.next_index();
        while self.terms.back().is_some_and(|(first, _)| *first >= next) {
            self.terms.pop_back();
        }
        self.last = last_kept;
    }

    /// Releases the entries up to and including `up_to`. After a snapshot was installed, `up_to` may be beyond the last
    /// entry.
    pub fn release(&mut self, up_to: LogId) {
        if self.released.is_some_and(|released| released.index >= up_to.index) {
            return;
        }
        self.released = Some(up_to);
        while !self.slots.is_empty() && self.first <= up_to.index {
            if self.entries.len() == self.slots.len() {
                self.drop_oldest_entry();
            }
            self.slots.pop_front();
            self.first += 1;
        }
        while self.terms.len() > 1 && self.terms[1].0 <= self.first {
            self.terms.pop_front();
        }
        if self.last.is_none_or(|last| last.index < up_to.index) {
            self.last = Some(up_to);
        }
    }

    /// Returns where the entry `index` is stored; `None` if it is not live.
    pub fn find(&self, index: u64) -> Option<EntryLocation> {
        let slot = *self.slots.get(index.checked_sub(self.first)? as usize)?;
        Some(if slot & QUEUED != 0 { EntryLocation::Queued } else { EntryLocation::At(slot) })
    }

    /// Returns where the first live entry after `index` is stored; `None` if there is no such entry.
    pub fn find_after(&self, index: u64) -> Option<EntryLocation> {
        self.find(self.first.max(index + 1))
    }

    /// Returns the newest live entry whose successor starts at or before `position`. Releasing up to that entry keeps
    /// all of the log from `position` on. `None` if there is no such entry.
    pub fn last_before(&self, position: u64) -> Option<LogId> {
        // Slots of queued entries are greater than any position.
        let count = self.slots.partition_point(|slot| *slot <= position);
        self.log_id(self.first + count.checked_sub(2)? as u64)
    }

    /// The entry with that index, if it is in the cache.
    pub fn entry(&self, index: u64) -> Option<&LogEntry> {
        let at = index.checked_sub(self.first + (self.slots.len() - self.entries.len()) as u64)?;
        self.entries.get(at as usize)
    }

    /// Checks after recovery that no entry is missing between the released entries and the live ones, or the end.
    pub fn check_start(&self) -> std::result::Result<(), String> {
        match (self.released, self.first_index(), self.last) {
            (Some(released), Some(first), _) if first != released.index + 1 => {
                Err(format!("the log begins with index {first}, but was released only up to {released}"))
            }
            (released, None, Some(last)) if released.is_none_or(|released| released.index != last.index) => {
                Err(format!("the log ends with the entry {last}, which it neither holds nor has released"))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the size of an entry on disk in bytes, including header and padding. This size is what an entry counts
/// toward the byte limits of the cache and of reads.
pub fn entry_cost(entry: &LogEntry) -> u64 {
    frame_bytes(entry.payload.len()) as u64
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::EntryKind;
    use super::*;

    fn entry(term: u64, index: u64) -> LogEntry {
        LogEntry { id: LogId { term, index }, kind: EntryKind::Blank, payload: Bytes::new() }
    }

    fn tail_of(entries: &[(u64, u64)]) -> Tail {
        let mut tail = Tail::new(96);
        for (term, index) in entries {
            tail.push_queued(entry(*term, *index));
        }
        tail
    }

    #[test]
    fn terms_are_found_after_truncate_and_release() {
        let mut tail = tail_of(&[(1, 0), (1, 1), (2, 2), (2, 3), (5, 4)]);
        tail.truncate_after(Some(LogId { term: 2, index: 3 }));
        assert_eq!(tail.log_id(4), None);
        tail.push_queued(entry(6, 4));
        tail.release(LogId { term: 1, index: 1 });
        assert_eq!(tail.log_id(0), None);
        assert_eq!(tail.log_id(1), Some(LogId { term: 1, index: 1 }));
        assert_eq!(tail.log_id(2), Some(LogId { term: 2, index: 2 }));
        assert_eq!(tail.log_id(4), Some(LogId { term: 6, index: 4 }));
        assert!(tail.check_truncate(Some(LogId { term: 1, index: 2 })).is_err(), "wrong term");
        assert!(tail.check_truncate(None).is_err(), "below what is released");
        assert!(tail.check_truncate(Some(LogId { term: 1, index: 1 })).is_ok());
    }

    #[test]
    fn only_entries_on_disk_leave_memory() {
        let mut tail = tail_of(&[(1, 0), (1, 1), (1, 2), (1, 3)]);
        tail.evict();
        assert!(tail.entry(0).is_some(), "not on disk yet");
        for index in 0..3 {
            tail.place(index, index, 512 + 48 * index);
        }
        tail.evict();
        assert!(tail.entry(1).is_none());
        assert_eq!(tail.find(1), Some(EntryLocation::At(560)));
        assert_eq!(tail.find(3), Some(EntryLocation::Queued));
        assert!(tail.entry(2).is_some());
    }

    #[test]
    fn dropped_entries_leave_memory_once_they_are_on_disk() {
        let mut tail = tail_of(&[(1, 3), (1, 4), (1, 5), (1, 6)]);
        let in_memory = |tail: &Tail| (3..7).filter(|index| tail.entry(*index).is_some()).collect::<Vec<_>>();
        tail.evict_up_to(5);
        assert_eq!(in_memory(&tail), [3, 4, 5, 6], "not on disk yet");
        tail.place(3, 0, 512);
        tail.place(4, 1, 560);
        tail.place(6, 3, 656);
        tail.evict_up_to(2);
        assert_eq!(in_memory(&tail), [3, 4, 5, 6]);
        tail.evict_up_to(3);
        assert_eq!(in_memory(&tail), [4, 5, 6]);
        tail.evict_up_to(9);
        assert_eq!(in_memory(&tail), [5, 6], "they are a suffix of the log");
        tail.place(5, 2, 608);
        tail.evict_up_to(9);
        assert_eq!((in_memory(&tail), tail.entry_bytes), (vec![], 0));
        assert_eq!((tail.find(3), tail.find(6)), (Some(EntryLocation::At(512)), Some(EntryLocation::At(656))));
    }

    #[test]
    fn a_replaced_entry_does_not_pass_on_its_position() {
        let mut tail = tail_of(&[(1, 0), (1, 1)]);
        tail.truncate_after(Some(LogId { term: 1, index: 0 }));
        tail.push_queued(entry(2, 1));
        tail.place(1, 1, 560);
        assert_eq!(tail.find(1), Some(EntryLocation::Queued));
        tail.place(1, 2, 700);
        assert_eq!(tail.find(1), Some(EntryLocation::At(700)));
    }

    #[test]
    fn release_beyond_the_end_leaves_an_empty_log() {
        let mut tail = tail_of(&[(1, 0), (1, 1)]);
        tail.release(LogId { term: 3, index: 9 });
        assert_eq!((tail.last(), tail.first_index()), (Some(LogId { term: 3, index: 9 }), None));
        assert!(Tail::check_next(tail.last(), LogId { term: 3, index: 2 }).is_err());
        tail.push_queued(entry(3, 10));
        assert_eq!(tail.first_index(), Some(10));
    }
}
