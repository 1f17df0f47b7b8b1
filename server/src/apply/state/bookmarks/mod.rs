//! The replicated table of named bookmarks, and what each of their commands does. It uses no clock: the leader proposes
//! ticks that carry the time.
//!
//! Reading order: [`rows`] (what is stored), `journal`, this file.

mod journal;
pub mod rows;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use daymark_api::daymark::v1::{self as pb, Bookmark, bookmark::State};
use daymark_storage::Result;
use daymark_storage::backend::Family;
use daymark_storage::mvcc::{Event, KeyRange, Keyspace, Writer};
use prost::Message;
use smallvec::SmallVec;

use super::Outcome;
use super::rows::undecodable;
use crate::error::Error;
use crate::matcher::Matcher;
use journal::{Journal, TRIM_BYTES_MAX};
use rows::{JournalRecord, Listing, Record, Totals};

// All members must decide alike, so these bounds are part of the format.

/// Most bookmarks, including lost ones: two for each node of the largest Kubernetes cluster.
const BOOKMARKS_MAX: usize = 10_000;
/// Most journals that contain one key. Each one costs a write of that key another row.
const JOURNALS_OF_KEY_MAX: usize = 8;
/// A revision that adds more bytes to a journal loses its bookmarks. Its events would be in memory together, in the
/// write batch and in each response.
const REVISION_BYTES_MAX: i64 = 64 << 20;

/// The bookmarks, and the journals that hold their events.
///
/// ```text
///   journal of jobs/      [ 12 ][ 15 ][ 16 ][ 31 ]  <- each change of a key in jobs/
///                          ^           ^
///   bookmarks              audit       scheduler
/// ```
///
/// Apply copies each event into the journals whose range contains its key, in the write batch of the change. So a
/// journal does not depend on history, and a consumer reads nothing but its own events. Bookmarks with the same range
/// share a journal.
///
/// Invariants: a bookmark is among the readers of its journal unless it is lost; a journal is in `matcher` while it has
/// readers.
#[derive(Default)]
pub struct Bookmarks {
    records: BTreeMap<String, Record>,
    journals: BTreeMap<i64, Journal>,
    matcher: Matcher<i64>,
    /// Lease and name of each bookmark that has a lease.
    leased: BTreeSet<(i64, String)>,
    last_id: i64,
    /// Whether a bookmark was lost or deleted since [`Bookmarks::take_ended`].
    has_ended: bool,
}

impl Bookmarks {
    /// Reads the table from `keyspace`.
    pub fn open(keyspace: &Keyspace) -> Result<Self> {
        let Some(last_id) = keyspace.meta(rows::LAST_ID)? else { return Ok(Self::default()) };
        let last_id = last_id.try_into().map(i64::from_be_bytes).map_err(|_| undecodable(rows::LAST_ID))?;
        let Listing { records, journals } = Listing::read(keyspace)?;
        let journals = journals.into_iter().map(|record| (record.id, Journal::new(record))).collect();
        let mut table = Self { journals, last_id, ..Self::default() };
        for record in records {
            if !record.is_lost() && !table.journals.contains_key(&record.journal) {
                return Err(undecodable(&rows::journal_key(record.journal)));
            }
            table.index(record);
        }
        Ok(table)
    }

    /// Whether changes of keys have to be passed to [`Bookmarks::append`].
    pub fn wants_events(&self) -> bool {
        !self.journals.is_empty()
    }

    /// Whether a bookmark was lost or deleted since the last call.
    pub fn take_ended(&mut self) -> bool {
        mem::take(&mut self.has_ended)
    }

    /// The bookmark with this name, without its lag.
    pub fn get(&self, name: &str) -> Option<&Bookmark> {
        self.records.get(name).map(|record| &record.bookmark)
    }

    /// The bookmarks that end with a lease.
    pub fn of_lease(&self, lease: i64) -> impl Iterator<Item = &Bookmark> {
        let attached = self.leased.range((lease, String::new())..).take_while(move |(of, _)| *of == lease);
        attached.filter_map(|(_, name)| self.get(name))
    }

    /// Adds the events of one revision to their journals.
    pub fn append(&mut self, writer: &mut Writer, events: &[Event]) {
        let mut touched = BTreeSet::new();
        for event in events {
            let mut found = SmallVec::<[i64; JOURNALS_OF_KEY_MAX]>::new();
            self.matcher.find(&event.kv.key, |id| {
                if self.journals[&id].range.contains(&event.kv.key) {
                    found.push(id);
                }
            });
            for id in found {
                let journal = self.journals.get_mut(&id).expect("it was found");
                journal.append(writer, event);
                let (totals, max) = (journal.record.totals, journal.totals_max);
                if totals.revisions > max.revisions
                    || totals.bytes > max.bytes
                    || journal.revision_bytes > REVISION_BYTES_MAX
                {
                    self.lose_lagging(writer, id);
                }
                touched.insert(id);
            }
        }
        touched.into_iter().for_each(|id| self.store_journal(writer, id));
    }

    /// Creates a bookmark, or updates the existing one. The front end has checked the request and filled in defaults.
    pub(super) fn create(&mut self, writer: &mut Writer, request: pb::CreateRequest, user: &[u8]) -> Outcome<Bookmark> {
        let existing = self.records.get(&request.name);
        let mut record = match existing.filter(|record| !record.is_lost()) {
            Some(record) => {
                let Bookmark { key, range_end, prev_kv, .. } = &record.bookmark;
                if (key, range_end, *prev_kv) != (&request.key, &request.range_end, request.prev_kv) {
                    return Err(Error::BookmarkExists.into());
                }
                record.clone()
            }
            None if existing.is_none() && self.records.len() >= BOOKMARKS_MAX => {
                return Err(Error::TooManyBookmarks.into());
            }
            None => self.new_record(writer, &request)?,
        };
        if record.bookmark.owner.is_empty() {
            record.bookmark.owner = String::from_utf8_lossy(user).into_owned();
        }
        (record.bookmark.lease, record.bookmark.max_lag) = (request.lease, request.max_lag);
        let journal = record.journal;
        self.put(writer, record);
        self.store_journal(writer, journal);
        Ok(self.shown(&request.name))
    }

    /// A bookmark at the current revision. Its journal exists afterwards, but may have no reader yet.
    fn new_record(&mut self, writer: &mut Writer, request: &pb::CreateRequest) -> Outcome<Record> {
        // The keys are copied, because a slice would keep its whole log entry in memory.
        let [key, range_end] = [&request.key, &request.range_end].map(|bytes| Bytes::copy_from_slice(bytes));
        let (range, prev_kv, revision) =
            (KeyRange::from_wire(&key, &range_end), request.prev_kv, writer.latest_revision());
        let is_same = |id: &i64| self.journals[id].range == range && self.journals[id].record.prev_kv == prev_kv;
        let shared = self.matcher.similar(&range).find(is_same);
        if shared.is_none() && self.most_journals_of_a_key(&range) >= JOURNALS_OF_KEY_MAX {
            return Err(Error::BookmarksOverlap.into());
        }
        if self.last_id == 0 {
            writer.raise_format();
        }
        self.last_id += 1;
        let id = self.last_id;
        writer.table_put(Family::Meta, rows::LAST_ID, &id.to_be_bytes());
        let journal = self.journals.entry(shared.unwrap_or(id)).or_insert_with(|| {
            let (key, range_end, last_revision, first_revision) =
                (key.clone(), range_end.clone(), revision, revision + 1);
            Journal::new(JournalRecord {
                id,
                key,
                range_end,
                prev_kv,
                last_revision,
                first_revision,
                ..Default::default()
            })
        });
        let bookmark =
            Bookmark { name: request.name.clone(), id, key, range_end, prev_kv, revision, ..Default::default() };
        Ok(Record { bookmark, journal: journal.record.id, acknowledged: journal.record.totals, ..Default::default() })
    }

    /// The greatest number of journals that contain one key of `range`. That key is the start of one of the ranges.
    fn most_journals_of_a_key(&self, range: &KeyRange) -> usize {
        let starts = self.journals.values().map(|journal| &journal.range.start).filter(|start| range.contains(start));
        let journals_of = |key: &Bytes| {
            let mut count = 0;
            self.matcher.find(key, |id| count += usize::from(self.journals[&id].range.contains(key)));
            count
        };
        starts.chain([&range.start]).map(journals_of).max().unwrap_or(0)
    }

    /// Acknowledges the events up to a revision.
    pub(super) fn advance(&mut self, writer: &mut Writer, request: &pb::AdvanceRequest) -> Outcome<Bookmark> {
        let pb::AdvanceRequest { name, id, revision } = request;
        let mut record = live(self.records.get(name), *id)?.clone();
        if *revision > writer.latest_revision() {
            return Err(Error::FutureRevision.into());
        }
        if *revision >= record.bookmark.revision {
            let journal = record.journal;
            record.acknowledged = self.journals[&journal].totals_at(writer, *revision)?;
            record.bookmark.revision = *revision;
            record.bookmark.set_state(State::Active);
            if *revision >= record.behind_revision {
                (record.behind_revision, record.behind_unix_secs) = (0, 0);
            }
            self.put(writer, record);
            self.trim(writer, journal, &mut { TRIM_BYTES_MAX })?;
        }
        Ok(self.shown(name))
    }

    /// Deletes a bookmark, and returns whether it existed. Ticks delete its events.
    pub fn delete(&mut self, writer: &mut Writer, name: &str) -> bool {
        let Some(record) = self.unindex(name) else { return false };
        writer.table_delete(Family::Meta, &rows::name_key(name));
        self.store_journal(writer, record.journal);
        self.has_ended = true;
        true
    }

    /// Notes since when consumers lag, loses those that lag for too long, and deletes events that nobody needs.
    pub fn tick(&mut self, writer: &mut Writer, unix_secs: i64) -> Result<()> {
        let is_due = |record: &&Record| {
            let due = self.journals.get(&record.journal).and_then(|journal| record.tick_due(&journal.record));
            due.is_some_and(|due| due <= unix_secs)
        };
        let due: Vec<Record> = self.records.values().filter(is_due).cloned().collect();
        for mut record in due {
            let journal = record.journal;
            if record.behind_revision == 0 {
                (record.behind_revision, record.behind_unix_secs) =
                    (self.journals[&journal].record.last_revision, unix_secs);
                self.put(writer, record);
            } else {
                let reason = format!("it lagged by more than {} seconds", record.max_lag().seconds);
                self.lose(writer, record, reason);
                self.store_journal(writer, journal);
            }
        }
        let mut budget = TRIM_BYTES_MAX;
        let untrimmed: Vec<i64> =
            self.journals.iter().filter(|(_, journal)| journal.record.has_garbage()).map(|(id, _)| *id).collect();
        for id in untrimmed {
            self.trim(writer, id, &mut budget)?;
            if budget == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Loses the bookmarks of a journal that exceed their maximum lag.
    fn lose_lagging(&mut self, writer: &mut Writer, id: i64) {
        let journal = &self.journals[&id];
        let (totals, mut lost) = (journal.record.totals, Vec::new());
        let mut lowest = Totals { revisions: i64::MAX, bytes: i64::MAX };
        for record in journal.readers.iter().map(|(_, name)| &self.records[name]) {
            let (max, max_lag) = (totals_max(record), record.max_lag());
            if totals.revisions > max.revisions {
                lost.push((record.clone(), format!("it lagged by more than {} revisions", max_lag.revisions)));
            } else if totals.bytes > max.bytes {
                lost.push((record.clone(), format!("it lagged by more than {} bytes", max_lag.bytes)));
            } else if journal.revision_bytes > REVISION_BYTES_MAX {
                lost.push((record.clone(), format!("one revision had more than {REVISION_BYTES_MAX} bytes of events")));
            } else {
                lowest = lower(lowest, max);
            }
        }
        lost.into_iter().for_each(|(record, reason)| self.lose(writer, record, reason));
        self.journals.get_mut(&id).expect("it is not stored yet").totals_max = lowest;
    }

    /// Marks a bookmark as lost. The caller stores its journal.
    fn lose(&mut self, writer: &mut Writer, record: Record, lost_reason: String) {
        tracing::warn!(bookmark = record.bookmark.name, reason = lost_reason, "a bookmark is lost");
        let bookmark = Bookmark { state: State::Lost as i32, lost_reason, ..record.bookmark };
        self.put(writer, Record { bookmark, ..Default::default() });
        self.has_ended = true;
    }

    fn trim(&mut self, writer: &mut Writer, id: i64, budget: &mut usize) -> Result<()> {
        self.journals.get_mut(&id).expect("the caller has seen it").trim(writer, budget)?;
        self.store_journal(writer, id);
        Ok(())
    }

    /// Stores a journal, if there is one with this id.
    fn store_journal(&mut self, writer: &mut Writer, id: i64) {
        if self.journals.get_mut(&id).is_some_and(|journal| !journal.store(writer)) {
            self.journals.remove(&id);
        }
    }

    /// Stores a bookmark, in place of the one with its name.
    fn put(&mut self, writer: &mut Writer, record: Record) {
        writer.table_put(Family::Meta, &rows::name_key(&record.bookmark.name), &record.encode_to_vec());
        self.unindex(&record.bookmark.name);
        self.index(record);
    }

    fn index(&mut self, record: Record) {
        let Bookmark { name, lease, revision, .. } = &record.bookmark;
        if let Some(journal) = self.journals.get_mut(&record.journal) {
            if journal.readers.is_empty() {
                self.matcher.insert(&journal.range, record.journal);
                journal.totals_max = totals_max(&record);
            }
            journal.readers.insert((*revision, name.clone()));
            journal.totals_max = lower(journal.totals_max, totals_max(&record));
        }
        if *lease != 0 {
            self.leased.insert((*lease, name.clone()));
        }
        self.records.insert(name.clone(), record);
    }

    fn unindex(&mut self, name: &str) -> Option<Record> {
        let record = self.records.remove(name)?;
        if let Some(journal) = self.journals.get_mut(&record.journal) {
            journal.readers.remove(&(record.bookmark.revision, name.to_owned()));
            if journal.readers.is_empty() {
                self.matcher.remove(&journal.range, record.journal);
            }
        }
        self.leased.remove(&(record.bookmark.lease, name.to_owned()));
        Some(record)
    }

    /// An existing bookmark for a reply. Its lag has no seconds, which only a clock could tell.
    fn shown(&self, name: &str) -> Bookmark {
        let record = &self.records[name];
        record.with_lag(self.journals.get(&record.journal).map(|journal| &journal.record), 0)
    }
}

/// A bookmark that a consumer can resume. Unless `id` is 0, it must have this id.
pub fn live(record: Option<&Record>, id: i64) -> std::result::Result<&Record, Error> {
    let record = record.filter(|record| id == 0 || id == record.bookmark.id).ok_or(Error::BookmarkNotFound)?;
    if record.is_lost() { Err(Error::BookmarkLost) } else { Ok(record) }
}

/// The totals of its journal above which a bookmark is lost.
fn totals_max(record: &Record) -> Totals {
    let max =
        |acknowledged: i64, lag_max: i64| if lag_max > 0 { acknowledged.saturating_add(lag_max) } else { i64::MAX };
    let (Totals { revisions, bytes }, max_lag) = (record.acknowledged, record.max_lag());
    Totals { revisions: max(revisions, max_lag.revisions), bytes: max(bytes, max_lag.bytes) }
}

fn lower(one: Totals, other: Totals) -> Totals {
    Totals { revisions: one.revisions.min(other.revisions), bytes: one.bytes.min(other.bytes) }
}

#[cfg(test)]
mod tests;
